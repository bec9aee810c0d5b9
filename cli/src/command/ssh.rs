//! `gpun ssh`: a shell or a command in a running job.

use std::{ffi::OsString, os::unix::process::CommandExt};

use anyhow::Context;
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
/// It works in any job and any image, and needs no keys. The connection follows the job to another node, waits for a job that
/// does not run yet, and wakes a session that sleeps. What you start with nohup or tmux stays until the job ends.
/// For scp, rsync, forwarded ports and editors, see `gpun ssh-config`.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun ssh 7", "a shell in job 7"),
    ("gpun ssh 7 nvidia-smi", "one command"),
    ("gpun ssh -t 7 htop", "one that needs a terminal"),
]))]
pub struct Options {
    /// Give the command a terminal
    #[arg(short, long)]
    tty: bool,
    /// Carry an SSH connection on the standard streams, as ssh's ProxyCommand
    #[arg(long, conflicts_with_all = ["tty", "command"])]
    stdio: bool,
    /// The job's number, or gpun-NUMBER
    job: String,
    /// As with ssh, its words are joined and given to a shell
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// Becomes `ssh`, or carries its connection.
///
/// # Errors
/// The job cannot be entered.
pub fn run(args: &Options, _: &mut Out) -> anyhow::Result<u8> {
    let id = session::number(&args.job)?;
    if args.stdio {
        return connection::carry(id).or_else(|error| {
            complain(&format!("gpun ssh: {}", error.downcast::<session::NoSuchJob>()?));
            Ok(NO_SUCH_JOB)
        });
    }
    // Before ssh can add its own words to ours.
    session::wait_until_it_runs(id)?;
    let options: &[&str] = if args.tty { &["-t", "--"] } else { &["--"] };
    Err(ssh::command(id, options)?.args(&args.command).exec()).context(ssh::MISSING)
}
