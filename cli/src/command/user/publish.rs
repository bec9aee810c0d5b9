//! `gpun publish` assigns an address to a web app in a job, or withdraws that address.

use anyhow::{Context, ensure};
use clap::Args;
use gpun_proto::pb::Publish;

use crate::{
    catalog::examples,
    cluster,
    job::{session, web},
    out::Out,
};

/// Give a web app in one of your jobs an address, such as TensorBoard or a Gradio demo.
///
/// The app must listen on the job's localhost, or on a Unix socket. Only browsers that have opened one of the printed
/// links have access, so send each colleague a separate link. Requests wait while the job moves, and wake a sleeping
/// session.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun publish 7 6006", "TensorBoard in job 7"),
    ("gpun publish 7 7860 --name demo", "publish as demo-USER, whichever job runs it"),
    ("gpun publish 7 7860 --name demo --stop", "withdraw it, and shut all browsers out"),
]))]
pub struct Options {
    /// The job's number
    job: String,
    /// The app's port, or the absolute path of its socket
    port: String,
    /// The first part of the host name, in letters and digits (default: derived from the job and the port)
    #[arg(long)]
    name: Option<String>,
    /// Withdraw the address
    #[arg(long, conflicts_with = "local")]
    stop: bool,
    #[command(flatten)]
    publishing: web::PublishOptions,
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let job_id = session::parse_job_name(&args.job)?;
    let port = args.port.parse::<u16>().ok().filter(|port| *port > 0);
    ensure!(
        port.is_some() || args.port.starts_with('/'),
        "`{}` is neither a port nor the absolute path of a socket",
        args.port
    );
    let name = match (&args.name, port) {
        (Some(name), _) => name.to_lowercase(),
        (None, Some(port)) => format!("job{job_id}port{port}"),
        (None, None) => format!("job{job_id}"),
    };
    if args.stop {
        // A request without a target withdraws the address.
        let request = Publish { name, job_id, ..Publish::default() };
        let withdrawn =
            gpun_proto::gate::ask(&cluster::dir(), &request)?.context("no web proxy is running on this machine")?;
        out.line(&format!("{} is withdrawn.", withdrawn.address));
        return Ok(0);
    }
    // This fails unless the job is the caller's and has not ended.
    session::fetch_own_job(job_id)?;
    args.publishing.publish(&Publish { name, job_id, target: args.port.clone(), again: None }, out)
}
