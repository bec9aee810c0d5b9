//! The SSH server in a job (ADR 0017). It is static, so that it runs in any image, and runs as the job's user.
//!
//! | role | what it does |
//! | --- | --- |
//! | `start` | started by process 1, outside of every step: starts the server unless it runs |
//! | `serve` | the server |
//! | `join` | the task of a connection's step: hands its streams to the server, and ends with the connection |
//! | `run` | gives a user's command a session and perhaps a terminal, and becomes it |
//! | `sftp` | the subsystem, on its standard streams |

mod command;
mod connection;
mod editors;
mod files;
mod forward;
mod home;
mod join;
mod news;
mod server;
mod signals;
mod terminal;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    let done = match args.next().as_ref().and_then(|role| role.to_str()) {
        Some("start") => server::start(),
        Some("serve") => run(server::serve()),
        Some("join") => join::join(),
        Some("run") => Err(command::become_it(args)),
        Some("sftp") => run(files::serve()),
        _ => Err(io::Error::other("the node starts this program; use `gpun ssh JOB`")),
    };
    done.map_or_else(
        |error| {
            eprintln!("gpun ssh: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn run(work: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(work);
    runtime.shutdown_background();
    done
}

/// A file that the node has put into the job.
fn of_node(name: &str) -> PathBuf {
    Path::new(gpun_init::RUN_DIR).join(name)
}

/// A file in the folder that only the job's user can open.
fn private(name: &str) -> PathBuf {
    of_node(gpun_init::door::FOLDER).join(name)
}
