//! The SSH server in a job (ADR 0017). It is linked statically so that it runs in any image, and it runs as the job's
//! user. The first argument selects a role.
//!
//! | role | what it does |
//! | --- | --- |
//! | `start` | started by process 1, outside of every step: starts the server unless it runs |
//! | `serve` | the server |
//! | `join` | the task of a connection's step: hands its streams to the server, and ends with the connection |
//! | `run` | starts a session, takes the terminal if there is one, and executes a user's command |
//! | `sftp` | the subsystem, on its standard streams |

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod command;
mod connection;
mod editors;
mod files;
mod forward;
mod home;
mod input;
mod join;
mod last_output;
mod news;
mod server;
mod signals;
mod terminal;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    let result = match args.next().as_ref().and_then(|role| role.to_str()) {
        Some("start") => server::start(),
        Some("serve") => block_on(server::serve()).and_then(|outputs| block_on(last_output::discard(outputs))),
        Some("join") => join::join(),
        Some("run") => Err(command::exec_in_new_session(args)),
        Some("sftp") => block_on(files::serve()),
        _ => Err(io::Error::other("this program is started by the node; use `gpun ssh JOB`")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("gpun ssh: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `work` on a single thread, and does not wait for the tasks that it leaves behind.
fn block_on<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    result
}

/// Returns the path of a file that the node has put into the job.
fn node_file(name: &str) -> PathBuf {
    Path::new(gpun_init::RUN_DIR).join(name)
}

/// Returns the path of a file in the folder that only the job's user can open.
fn private_file(name: &str) -> PathBuf {
    node_file(gpun_init::ssh_files::FOLDER).join(name)
}
