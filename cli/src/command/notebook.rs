//! `gpun notebook` starts JupyterLab in a job, and prints a link that opens it in a browser.

use std::{io::Write, process::Stdio};

use anyhow::{Context, bail};
use clap::Args;
use gpun_proto::pb::Publish;

use super::session::{self as session_command, StartOutcome};
use crate::{
    catalog::examples,
    job::{session, ssh, web},
    out::Out,
};

/// Open JupyterLab in one of your jobs.
///
/// If JupyterLab is not running yet, it is started from the job's PATH, so activate your environment before you start
/// the session. Kernels and running cells move with the job. Closing the browser does not stop them.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun notebook", "in your session; one is started if you have none"),
    ("gpun notebook 7", "in job 7"),
    ("gpun notebook --workspace=sync --env=.venv -- --gres=gpu:1", "in a new session, on any lab's machine"),
    ("gpun notebook --local=8899", "without the site's web proxy, for ssh -L 8899:localhost:8899"),
]))]
pub struct Options {
    /// The job's number (default: your only session)
    job: Option<String>,
    #[command(flatten)]
    publishing: web::PublishOptions,
    #[command(flatten)]
    new_session: NewSessionOptions,
}

/// Options of sbatch for the session that is started.
#[derive(Args)]
struct NewSessionOptions {
    /// For a new session; sync: work on a copy of this folder, so that any lab can run it
    #[arg(long, value_name = "sync|shared", conflicts_with = "job")]
    workspace: Option<String>,
    /// With --workspace=sync: use this conda, uv or venv environment, or the active one; it must have JupyterLab
    #[arg(long, value_name = "FOLDER", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    #[arg(conflicts_with = "job")]
    env: Option<String>,
    /// With --workspace=sync: bring this folder too, read-only and under its own path; may be repeated
    #[arg(long, value_name = "FOLDER[:scratch]", conflicts_with = "job")]
    data: Vec<String>,
    /// With --workspace=sync: bring saved notebooks and other files home at this interval, such as 2m
    #[arg(long, value_name = "TIME", conflicts_with = "job")]
    workspace_every: Option<String>,
    /// Other options of sbatch for a new session, such as --gres=gpu:1 or -t 8:00:00
    #[arg(last = true, conflicts_with = "job")]
    sbatch_options: Vec<String>,
}

impl NewSessionOptions {
    fn to_sbatch_options(&self) -> Vec<String> {
        let mut options = Vec::new();
        options.extend(self.workspace.iter().map(|value| format!("--workspace={value}")));
        options.extend(self.env.iter().map(|value| format!("--env={value}")));
        options.extend(self.data.iter().map(|value| format!("--data={value}")));
        options.extend(self.workspace_every.iter().map(|value| format!("--workspace-every={value}")));
        options.extend_from_slice(&self.sbatch_options);
        options
    }
}

/// A shell script that starts JupyterLab unless it is running, and prints the path of its socket.
const START_SCRIPT: &str = include_str!("notebook.sh");

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let options = args.new_session.to_sbatch_options();
    let job_id = match session_command::select_job(args.job.as_deref())? {
        Some(id) if !options.is_empty() => bail!(
            "these options are for a new session, but you have session {id}: `gpun notebook {id}` opens it, and \
             `gpun session start` starts another"
        ),
        Some(id) => session::wait_until_it_runs(id)?.job.id.0,
        None => match session_command::start(&options)? {
            StartOutcome::Running(view) => view.job.id.0,
            StartOutcome::NotSubmitted { status } => return Ok(status),
        },
    };
    let Some(socket) = start_jupyter(job_id)? else { return Ok(1) };
    let request = Publish { name: gpun_proto::gate::notebook_name(job_id), job_id, target: socket, again: None };
    args.publishing.publish(&request, out)
}

/// Runs [`START_SCRIPT`] in the job, and returns the path of JupyterLab's socket. Returns `None` if the script or ssh
/// has failed; they print their own errors.
fn start_jupyter(job_id: u32) -> anyhow::Result<Option<String>> {
    let mut command = ssh::command(job_id, &["-T"])?;
    command.arg("/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().context(ssh::MISSING_SSH_MESSAGE)?;
    if let Some(mut input) = child.stdin.take() {
        // The write fails only if ssh has exited, and then ssh has printed the reason.
        let _ = input.write_all(START_SCRIPT.as_bytes());
    }
    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Ok(None);
    }
    // The shell's start-up files may have printed other lines first.
    Ok(String::from_utf8_lossy(&output.stdout).lines().last().map(str::to_owned))
}
