//! `gpun session` starts, lists and stops sessions, which are jobs for interactive work.

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use gpun_compat::{names::job_state, text::printable::printable};
use gpun_proto::core::{command::Act, view::JobView};
use serde_json::{Value, json};

use crate::command::slurm::sbatch;
use crate::{
    catalog::examples,
    job::{named, session},
    out::{Out, complain},
};

/// Start, list and stop sessions: long-lived jobs for ssh, editors and notebooks.
///
/// When its machine is taken back, a session moves with everything that runs in it. When nobody is connected and
/// nothing is computing, it is saved after a while (two hours by default) and frees its node; the next connection wakes
/// it. Its time limit counts only the time that it runs. `start` takes sbatch's options.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun session start --gres=gpu:1 -t 8:00:00", "a GPU for eight hours"),
    ("gpun session start --gres=gpu:1 --workspace=sync --env=.venv", "on any lab's machine, with this project"),
    ("gpun session list", "your sessions, and when they end"),
    ("gpun session stop 7", "end it"),
]))]
pub(crate) struct Options {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Start a session, wait until it runs, and show how to enter it
    Start {
        /// Options of sbatch, such as --gres=gpu:1, --mem=16G, -t 8:00:00, --workspace=sync, --env or --data=FOLDER
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<String>,
    },
    /// Show your sessions
    List {
        /// Print JSON; fields are added, never changed
        #[arg(long)]
        json: bool,
    },
    /// End a session and everything that runs in it
    Stop {
        /// The session's number (default: your only session)
        job: Option<String>,
    },
}

const NO_SESSION_MESSAGE: &str = "You have no session. `gpun session start` starts one.";

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    match &args.verb {
        Verb::Start { options } => match start(options)? {
            StartOutcome::Running(view) => print_instructions(&view, out),
            StartOutcome::NotSubmitted { status } => return Ok(status),
        },
        Verb::List { json: true } => {
            let sessions: Vec<Value> = session::own_sessions()?.iter().map(session_json).collect();
            out.line(&json!({ "sessions": sessions }).to_string());
        }
        Verb::List { json: false } => list(out)?,
        Verb::Stop { job } => stop(job.as_deref(), out)?,
    }
    Ok(0)
}

/// The result of [`start`].
pub(crate) enum StartOutcome {
    Running(Box<JobView>),
    /// sbatch has submitted nothing, and has printed the reason. The command should exit with `status`.
    NotSubmitted {
        status: u8,
    },
}

/// Submits a session with sbatch's `options`, and waits until it runs.
pub(crate) fn start(options: &[String]) -> anyhow::Result<StartOutcome> {
    let id = match sbatch::session(options) {
        Ok(id) => id,
        Err(status) => return Ok(StartOutcome::NotSubmitted { status }),
    };
    complain(&format!("gpun: session {id} was submitted; Ctrl-C does not cancel it, `gpun session stop {id}` does"));
    let view = session::wait_until_it_runs(id).with_context(|| format!("see `gpun why {id}`"))?;
    Ok(StartOutcome::Running(Box::new(view)))
}

/// Prints the ways to enter a session that has started.
fn print_instructions(view: &JobView, out: &mut Out) {
    let id = view.job.id;
    let folder = percent_encode(&view.job.spec.work_dir);
    out.line(&format!("Session {id} {}.", session::describe_state(view)));
    if crate::confined::is_confined() {
        out.line(&format!("  shell     ssh gpun-{id}"));
    } else {
        out.line(&format!("  shell     gpun ssh {id}      or, after `gpun ssh-config`: ssh gpun-{id}"));
        out.line(&format!("  notebook  gpun notebook {id}"));
    }
    out.line(&format!("  VS Code   vscode://vscode-remote/ssh-remote+gpun-{id}{folder}"));
    out.line(&format!("  Cursor    cursor://vscode-remote/ssh-remote+gpun-{id}{folder}"));
    out.line(&format!("  more time: gpun extend {id} 2h      end it: gpun session stop {id}"));
}

fn session_json(view: &JobView) -> Value {
    let job = &view.job;
    json!({
        "job": job.id.0,
        "name": job.spec.name,
        "state": job_state::of(job).long,
        "asleep": job.is_asleep(),
        "gave_way": job.gave_way(),
        "nodes": view.nodes,
        "ends_ms": job.runs_until().map(|end| end.0),
    })
}

fn list(out: &mut Out) -> anyhow::Result<()> {
    let sessions = session::own_sessions()?;
    if sessions.is_empty() {
        out.line(NO_SESSION_MESSAGE);
    }
    for view in &sessions {
        let name = printable(&view.job.spec.name);
        out.line(&format!("gpun-{}  {name}  {}", view.job.id, session::describe_state(view)));
    }
    Ok(())
}

fn stop(job: Option<&str>, out: &mut Out) -> anyhow::Result<()> {
    let Some(id) = select_job(job)? else { bail!(NO_SESSION_MESSAGE) };
    if !session::fetch_live_job(id)?.job.spec.session {
        bail!("job {id} is not a session; end it with `scancel {id}`");
    }
    named::request_change(id, &Act::Cancel(session::reference(id)))?;
    out.line(&format!("Session {id} is stopped."));
    Ok(())
}

/// Returns the id of the job that `name` names, or else that of the caller's only session. Returns `None` if the caller
/// has no session, and fails if there are several.
pub(crate) fn select_job(name: Option<&str>) -> anyhow::Result<Option<u32>> {
    if let Some(name) = name {
        return session::parse_job_name(name).map(Some);
    }
    let ids: Vec<u32> = session::own_sessions()?.iter().map(|view| view.job.id.0).collect();
    match ids[..] {
        [] => Ok(None),
        [only] => Ok(Some(only)),
        [first, ..] => {
            bail!("you have {} sessions: name one, such as {first}; `gpun session list` shows them", ids.len())
        }
    }
}

/// Escapes a path for use in a URL.
fn percent_encode(path: &str) -> String {
    let mut encoded = String::new();
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}
