//! Starts JupyterLab or VS Code's server in a job, for `gpun notebook` and for the dashboard.

use std::{
    io::{Read, Write},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use gpun_proto::{gate, pb::Publish};

use super::ssh;

/// A shell script that starts an app unless it is running, and prints the path of its socket.
const START_SCRIPT: &str = include_str!("app.sh");
/// The exit status of [`START_SCRIPT`] in a job that does not have the app.
const MISSING_STATUS: i32 = 3;
/// The most output that is read from the job.
const OUTPUT_MAX_BYTES: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A sealed job has a home of its own, which moves with it.
#[derive(Clone, Copy)]
pub(crate) enum JobHome {
    Private,
    Shared,
}

/// The result of [`start`].
pub(crate) enum AppStart {
    /// The app listens, and this request publishes it.
    Listening(Publish),
    /// The job has no such program.
    Missing,
    /// The script or ssh has failed, and has printed the reason.
    Failed,
}

/// Starts the app `jupyter` or `vscode` in a job unless it runs there, and waits at most `patience` until it listens.
pub(crate) fn start(
    job_id: u32,
    app: &str,
    home: JobHome,
    ssh_options: &[&str],
    patience: Duration,
) -> anyhow::Result<AppStart> {
    let home = match home {
        JobHome::Private => "private",
        JobHome::Shared => "shared",
    };
    let mut command = ssh::command(job_id, None, &[&["-T"], ssh_options].concat())?;
    command.args(["/bin/sh", "-s", app, home]);
    run_script(command, job_id, patience)
}

/// Feeds [`START_SCRIPT`] to a command that runs a shell in the job.
fn run_script(mut command: Command, job_id: u32, patience: Duration) -> anyhow::Result<AppStart> {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().with_context(ssh::missing_ssh_message)?;
    if let Some(mut input) = child.stdin.take() {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the write fails only if ssh has exited, and then ssh has printed the reason"
        )]
        let _ = input.write_all(START_SCRIPT.as_bytes());
    }
    let stdout = child.stdout.take().context("ssh has no output")?;
    let reader = thread::spawn(move || {
        let mut bytes = Vec::new();
        #[expect(clippy::let_underscore_must_use, reason = "the script's exit status says why it failed")]
        let _ = stdout.take(OUTPUT_MAX_BYTES).read_to_end(&mut bytes);
        bytes
    });
    let begun = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if begun.elapsed() >= patience {
            child.kill()?;
            child.wait()?;
            bail!("the app in job {job_id} has not started within {} s: try again", patience.as_secs());
        }
        thread::sleep(POLL_INTERVAL);
    };
    let output = reader.join().unwrap_or_default();
    if status.code() == Some(MISSING_STATUS) {
        return Ok(AppStart::Missing);
    }
    // The shell's start-up files may have printed other lines first.
    Ok(match String::from_utf8_lossy(&output).lines().last() {
        Some(socket) if status.success() => {
            let name = gate::notebook_name(job_id);
            AppStart::Listening(Publish { name, job_id, target: socket.to_owned(), ..Publish::default() })
        }
        _ => AppStart::Failed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a shell line in place of ssh, and describes the result.
    fn outcome_of(line: &str, patience: Duration) -> String {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", line]);
        match run_script(command, 7, patience) {
            Ok(AppStart::Listening(request)) => format!("{} at {}", request.name, request.target),
            Ok(AppStart::Missing) => "missing".to_owned(),
            Ok(AppStart::Failed) => "failed".to_owned(),
            Err(_) => "given up".to_owned(),
        }
    }

    #[test]
    fn the_last_line_is_the_socket_and_a_job_that_never_names_one_is_given_up() {
        let rows = [
            ("echo welcome; echo /run/socket", "lab7 at /run/socket"),
            ("exec env -i PATH=/nowhere /bin/sh -s vscode", "missing"),
            ("echo /run/socket; exit 1", "failed"),
            ("true", "failed"),
            ("exec yes", "failed"),
        ];
        for (line, expected) in rows {
            assert_eq!(outcome_of(line, Duration::MAX), expected, "{line}");
        }
        assert_eq!(outcome_of("exec sleep 1000", Duration::ZERO), "given up");
    }
}
