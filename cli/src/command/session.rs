//! `gpun session`: jobs to work in.

use anyhow::bail;
use clap::{Args, Subcommand};
use gpun_compat::text::printable::printable;
use gpun_proto::core::{command::Act, view::JobView};
use serde_json::json;

use super::sbatch;
use crate::{
    catalog::examples,
    job::{named, session},
    out::{Out, complain},
};

/// Start, list and stop sessions: jobs that stay, for ssh, editors and notebooks.
///
/// A session moves with all that runs in it when its machine is taken back. When nobody is connected and nothing computes, it is
/// saved after a while (two hours, unless the site says otherwise) and frees its node; the next connection wakes it. Its time limit
/// counts only the time that it runs. `start` takes sbatch's options.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun session start --gres=gpu:1 -t 8:00:00", "a GPU for eight hours"),
    ("gpun session list", "yours, and until when they run"),
    ("gpun session stop 7", "end it"),
]))]
pub struct Options {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Start one, wait until it runs, and say how to enter it
    Start {
        /// Options of sbatch, such as --gres=gpu:1, --mem=16G, -t 8:00:00 or --container-image=NAME
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<String>,
    },
    /// Show your sessions
    List {
        /// Print JSON; fields are added, never changed
        #[arg(long)]
        json: bool,
    },
    /// End one, with all that runs in it
    Stop {
        /// Which (default: your only one)
        job: Option<String>,
    },
}

/// Does what the verb says.
///
/// # Errors
/// No controller answers, or there is no such session.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    match &args.verb {
        Verb::Start { options } => {
            let view = match start(options)? {
                Ok(view) => view,
                Err(status) => return Ok(status),
            };
            let (job, id) = (&view.job, view.job.id);
            let folder = in_url(&job.spec.work_dir);
            out.line(&format!("Session {id} {}.", session::standing(&view)));
            out.line(&format!("  shell     gpun ssh {id}      or, after `gpun ssh-config`: ssh gpun-{id}"));
            out.line(&format!("  notebook  gpun notebook {id}"));
            out.line(&format!("  VS Code   vscode://vscode-remote/ssh-remote+gpun-{id}{folder}"));
            out.line(&format!("  Cursor    cursor://vscode-remote/ssh-remote+gpun-{id}{folder}"));
            out.line(&format!("  more time: gpun extend {id} 2h      end it: gpun session stop {id}"));
        }
        Verb::List { json: true } => {
            let described = session::own()?.into_iter().map(|JobView { job, nodes, .. }| {
                let (state, ends_ms) = (gpun_compat::names::job_state::of(&job).long, job.runs_until().map(|end| end.0));
                json!({ "job": job.id.0, "name": job.spec.name, "state": state, "asleep": job.is_asleep(), "nodes": nodes, "ends_ms": ends_ms })
            });
            out.line(&json!({ "sessions": described.collect::<Vec<_>>() }).to_string());
        }
        Verb::List { json: false } => {
            let all = session::own()?;
            for view in &all {
                out.line(&format!(
                    "gpun-{}  {}  {}",
                    view.job.id,
                    printable(&view.job.spec.name),
                    session::standing(view)
                ));
            }
            if all.is_empty() {
                out.line(NONE);
            }
        }
        Verb::Stop { job } => {
            let Some(id) = named_or_only(job.as_deref())? else { bail!(NONE) };
            if !session::look(id)?.job.spec.session {
                bail!("job {id} is no session; `scancel {id}` ends it");
            }
            named::act(id, &Act::Cancel(session::reference(id)))?;
            out.line(&format!("Session {id} is stopped."));
        }
    }
    Ok(0)
}

const NONE: &str = "You have no session. `gpun session start` starts one.";

/// Submits a session and waits until it runs. Instead there may be an exit status: sbatch has said why.
pub(super) fn start(options: &[String]) -> anyhow::Result<Result<JobView, u8>> {
    let id = match sbatch::session(options) {
        Ok(id) => id,
        Err(status) => return Ok(Err(status)),
    };
    complain(&format!("gpun: session {id} is submitted; it stays after Ctrl-C, until `gpun session stop {id}`"));
    session::wait_until_it_runs(id).map(Ok).map_err(|error| error.context(format!("see `gpun why {id}`")))
}

/// The job that is named, or else the caller's session; none: there is none.
pub(super) fn named_or_only(job: Option<&str>) -> anyhow::Result<Option<u32>> {
    if let Some(text) = job {
        return session::number(text).map(Some);
    }
    let all: Vec<u32> = session::own()?.iter().map(|view| view.job.id.0).collect();
    if let [first, _, ..] = all[..] {
        bail!("you have {} sessions: name one, such as {first}; `gpun session list` shows them", all.len());
    }
    Ok(all.first().copied())
}

fn in_url(path: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte);
    path.bytes().map(|byte| if is_plain(byte) { char::from(byte).into() } else { format!("%{byte:02X}") }).collect()
}
