//! `gpun publish` assigns an address to a web app in a job, manages its keys, or withdraws it.

use anyhow::{Context, ensure};
use clap::Args;
use gpun_compat::text::{printable::printable, time};
use gpun_proto::pb::{AppKeyRequest, Publish, Published, app_key_request::Change};

use crate::{
    catalog::examples,
    cluster,
    job::{session, web},
    out::Out,
};

/// Give a web app in one of your jobs an address, such as TensorBoard or a model server.
///
/// The app must listen on the job's localhost, or on a Unix socket. A browser needs one of the printed links, so send
/// each colleague a separate one. A program needs a key. Requests wait while the job moves, and wake a sleeping
/// session.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun publish 7 6006", "TensorBoard in job 7"),
    ("gpun publish 7 7860 --name demo", "publish as demo-USER, whichever job runs it"),
    ("gpun publish 7 7860 --name demo --stop", "withdraw it, and shut everybody out"),
    ("gpun publish 7 8000 --key --for=7d", "a key for programs that call the server in job 7"),
    ("gpun publish 7 8000 --revoke 3fa85f64", "end that key"),
]))]
pub(crate) struct Options {
    /// The job's number
    job: String,
    /// The app's port, or the absolute path of its socket
    port: String,
    /// The first part of the host name, in letters and digits (default: derived from the job and the port)
    #[arg(long)]
    name: Option<String>,
    /// Print a new key instead of a link; a program sends it as `Authorization: Bearer KEY`
    #[arg(long, group = "action")]
    key: bool,
    /// How long the key is valid, such as 8h or 90d; at most 365d
    #[arg(long = "for", value_name = "TIME", default_value = "30d", requires = "key")]
    #[arg(conflicts_with_all = ["keys", "revoke", "stop"])]
    lifetime: String,
    /// List the address's keys, with their ids
    #[arg(long, group = "action", conflicts_with = "local")]
    keys: bool,
    /// End a key and its calls; give its id, or the whole key
    #[arg(long, value_name = "ID", group = "action", conflicts_with = "local")]
    revoke: Option<String>,
    /// Withdraw the address, with all its links and keys
    #[arg(long, group = "action", conflicts_with = "local")]
    stop: bool,
    #[command(flatten)]
    publishing: web::PublishOptions,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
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
        let withdrawn = ask_site_proxy(&Publish { name, job_id, ..Publish::default() })?;
        out.line(&format!("{} is withdrawn.", withdrawn.address));
        return Ok(0);
    }
    if let Some(key) = &args.revoke {
        // The id is the middle part of a key.
        let id = key.split('_').nth(1).unwrap_or(key);
        let answer = ask_site_proxy(&about_keys(name, Some(Change::RevokeId(id.to_owned()))))?;
        out.line(&printable(&format!("Key {id} of {} is revoked.", answer.address)));
        return Ok(0);
    }
    if args.keys {
        let Published { address, keys, .. } = ask_site_proxy(&about_keys(name, None))?;
        if keys.is_empty() {
            out.line(&format!("{address} has no key."));
        }
        for key in &keys {
            out.line(&web::describe_key(key, &address));
        }
        return Ok(0);
    }
    // This fails unless the job is the caller's and has not ended.
    session::fetch_own_job(job_id)?;
    let target = args.port.clone();
    if args.key {
        let lifetime_s = time::span(&args.lifetime)
            .filter(|_| args.lifetime.ends_with(char::is_alphabetic))
            .with_context(|| format!("--for={}: expected a time such as 8h or 90d", args.lifetime))?;
        let request = Publish { job_id, target, ..about_keys(name, Some(Change::AddForS(lifetime_s))) };
        return args.publishing.publish_with_key(&request, out);
    }
    args.publishing.publish(&Publish { name, job_id, target, ..Publish::default() }, out)
}

fn about_keys(name: String, change: Option<Change>) -> Publish {
    Publish { keys: Some(AppKeyRequest { name, change }), ..Publish::default() }
}

fn ask_site_proxy(request: &Publish) -> anyhow::Result<Published> {
    gpun_proto::gate::ask(&cluster::dir(), request)?.context("no web proxy is running on this machine")
}
