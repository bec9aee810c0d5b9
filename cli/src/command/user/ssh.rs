//! `gpun ssh` opens a shell or runs a command in a job.
//!
//! The command replaces itself with OpenSSH's client, which in turn runs `gpun ssh --stdio` to reach the job.

use std::{ffi::OsString, os::unix::process::CommandExt};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_proto::step::NO_SUCH_JOB;

use crate::{
    catalog::examples,
    job::{session, ssh},
    out::{Out, complain},
    step::connection,
};

/// Open a shell in one of your jobs, or run a command there.
///
/// This works in any job and any image, and needs no keys. The connection follows the job to another node, waits for a
/// job that is not running yet, and wakes a sleeping session. Programs that you start with nohup or tmux keep running
/// until the job ends. For scp, rsync, forwarded ports and editors, see `gpun ssh-config`.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun ssh 7", "a shell in job 7"),
    ("gpun ssh 7 nvidia-smi", "one command"),
    ("gpun ssh -t 7 htop", "one that needs a terminal"),
]))]
pub(crate) struct Options {
    /// Give the command a terminal
    #[arg(short, long)]
    tty: bool,
    /// Enter the job on this one of its nodes (default: the first)
    #[arg(short = 'w', long, value_name = "NAME")]
    node: Option<String>,
    /// Carry an SSH connection on the standard streams, as ssh's ProxyCommand
    #[arg(long, conflicts_with_all = ["tty", "command"])]
    stdio: bool,
    /// Only put a sleeping session back into the queue, for the web proxy
    #[arg(long, hide = true, conflicts_with_all = ["tty", "stdio", "command"])]
    wake: bool,
    /// The job's number, or gpun-NUMBER
    job: String,
    /// The command to run; as with ssh, its words are joined and passed to a shell
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// Runs the command. Without `--stdio` or `--wake`, this returns only on an error.
pub(crate) fn run(args: &Options, _: &mut Out) -> anyhow::Result<u8> {
    let id = session::parse_job_name(&args.job)?;
    if args.wake {
        session::wake(id)?;
        return Ok(0);
    }
    let node = args.node.as_deref();
    if args.stdio {
        return run_as_proxy(id, node);
    }
    // Waiting here reports a job that cannot be entered before ssh can add its own errors to the message.
    let nodes = session::wait_until_it_runs(id)?.nodes;
    if let Some(node) = &args.node {
        ensure!(nodes.contains(node), "job {id} does not run on {node}; choose one of {}", nodes.join(","));
    }
    let options: &[&str] = if args.tty { &["-t", "--"] } else { &["--"] };
    let exec_error = ssh::command(id, node, options)?.args(&args.command).exec();
    Err(exec_error).with_context(ssh::missing_ssh_message)
}

/// Carries an SSH connection on the standard streams. A job that cannot be entered has an exit status of its own.
///
/// The web proxy runs this command, and tells by that status a job that has ended from one that is out of reach.
fn run_as_proxy(id: u32, node: Option<&str>) -> anyhow::Result<u8> {
    match connection::connect_stdio(id, node) {
        Ok(status) => Ok(status),
        Err(error) => {
            let no_such_job = error.downcast::<session::NoSuchJob>()?;
            complain(&format!("gpun ssh: {no_such_job}"));
            Ok(NO_SUCH_JOB)
        }
    }
}
