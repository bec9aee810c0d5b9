//! `gpun notebook`: JupyterLab in a job, in the browser.

use std::{io::Write, process::Stdio};

use anyhow::Context;
use clap::Args;
use gpun_proto::pb::Publish;

use super::session::{named_or_only, start};
use crate::{
    catalog::examples,
    job::{session, ssh, web},
    out::Out,
};

/// Open JupyterLab in one of your jobs.
///
/// It is started there unless it runs, from the job's PATH: activate your environment before you start the session. Kernels and
/// running cells move with the job. Closing the browser ends nothing.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun notebook", "in your session; one is started if you have none"),
    ("gpun notebook 7", "in job 7"),
    ("gpun notebook --local=8899", "without the site's web proxy, for ssh -L 8899:localhost:8899"),
]))]
pub struct Options {
    /// The job's number (default: your only session)
    job: Option<String>,
    #[command(flatten)]
    way: web::Way,
}

/// Starts JupyterLab, and prints the path of its socket.
const SCRIPT: &str = include_str!("notebook.sh");

/// Starts it and prints the link.
///
/// # Errors
/// The job cannot be entered, or the proxy refuses.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let job_id = match named_or_only(args.job.as_deref())? {
        Some(id) => session::wait_until_it_runs(id)?.job.id.0,
        None => match start(&[])? {
            Ok(view) => view.job.id.0,
            Err(status) => return Ok(status),
        },
    };
    let mut ssh = ssh::command(job_id, &["-T"])?;
    let mut ssh = ssh.arg("/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context(ssh::MISSING)?;
    // If ssh has ended, it has said why.
    let _ = ssh.stdin.take().map(|mut input| input.write_all(SCRIPT.as_bytes()));
    let ran = ssh.wait_with_output()?;
    // The shell's own files may have printed before.
    let said = String::from_utf8_lossy(&ran.stdout);
    let Some(socket) = said.lines().last().filter(|_| ran.status.success()) else { return Ok(1) };
    args.way.publish(
        &Publish { name: gpun_proto::gate::notebook_name(job_id), job_id, target: socket.to_owned(), again: None },
        out,
    )
}
