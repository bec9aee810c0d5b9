//! The controller daemon. It keeps the cluster's state, answers clients, plans, and tells nodes what to run.
//!
//! [`serve`] starts the process. [`network`] and [`membership`] run on every member of the Raft group, and
//! [`leadership`] starts [`leader`] and [`api`] on the one that is elected. There, one loop ([`leader::shell`]) carries
//! out what [`gpun_control`] decides. Only an applied entry of the [`log`] changes the cluster's state. One member
//! keeps the [`depot`]. A site's [`filter`] sees each job before it is proposed.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod api;
mod audit;
mod config;
mod depot;
mod filter;
mod holder;
mod keys;
mod leader;
mod leadership;
mod log;
mod membership;
mod network;
mod person;
mod serve;
#[cfg(test)]
mod simulation;
mod users;

use std::{io::Write, path::PathBuf, process::ExitCode};

use anyhow::Context;
use clap::Parser;
use gpun_proto::admission::raise_file_limit;

/// The daemon's nice value. A lower value means a higher priority.
const NICE_VALUE: i32 = -10;

/// The controller of a gpunion cluster.
///
/// Keeps the cluster's state in DIR/state, reads DIR/gpunion.toml, listens for local commands on DIR/ctl.sock and for
/// nodes on the TCP address of the configuration. `gpun up` or a service manager starts it. SIGTERM stops it; jobs keep
/// running.
#[derive(Debug, Parser)]
#[command(version = gpun_host::VERSION)]
struct Args {
    /// The cluster's folder.
    #[arg(long, value_name = "DIR", env = "GPUN_DIR", default_value = "/var/lib/gpunion")]
    dir: PathBuf,
    /// Which of this machine's controllers to run. 1 is the first, whatever its number in the cluster: its state is in
    /// DIR, and that of the others in DIR/controllers/N.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    number: u64,
    /// Continue with the entries before the damage in the log. Everything that was accepted after it is lost. Pass this
    /// once, by hand.
    #[arg(long)]
    cut_damaged_log: bool,
    /// Check DIR/gpunion.toml and exit. If it is invalid, print the error and exit with 1.
    #[arg(long)]
    check_config: bool,
    /// Check only that this cluster's controller would start again with DIR/gpunion.toml, and exit.
    #[arg(long)]
    check_restart: bool,
    /// Write the log as JSON lines.
    #[arg(long)]
    log_json: bool,
}

/// The usual soft limit of open files, which is assumed if the limit cannot be raised.
const DEFAULT_OPEN_FILES_MAX: u64 = 1024;

/// mimalloc keeps records of one size together, so a listing reads the queue in order instead of all over the heap.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if std::env::args_os().next().is_some_and(|name| name == filter::child::NAME) {
        return filter::child::main();
    }
    let args = Args::parse();
    if args.check_config || args.check_restart {
        return check_config(&args);
    }
    gpun_host::log::start(args.log_json);
    // On a machine that also runs jobs, the controller must not wait behind them. Mail programs inherit the priority.
    if let Err(error) = rustix::process::setpriority_process(None, NICE_VALUE) {
        tracing::info!(%error, "cannot raise the priority; running at the normal one");
    }
    let open_files_max = raise_file_limit().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot raise the limit of open files");
        DEFAULT_OPEN_FILES_MAX
    });
    match run(&args, open_files_max) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

fn check_config(args: &Args) -> ExitCode {
    let checked = if args.check_restart {
        config::Config::read_for_restart(&args.dir).map(drop)
    } else {
        config::Config::read(&args.dir).and_then(|config| config.check_as_new(&args.dir))
    };
    let Err(error) = checked else { return ExitCode::SUCCESS };
    #[expect(clippy::let_underscore_must_use, reason = "the exit status reports the failure even if stderr is closed")]
    let _ = writeln!(std::io::stderr(), "{error:#}");
    ExitCode::FAILURE
}

/// Logs the error and exits at once. Closing the store, or work that hangs on a broken disk, could keep the process
/// alive.
#[allow(unsafe_code)] // `process::exit` runs RocksDB's static destructors under its running threads, which then crash.
fn fail(error: &anyhow::Error) -> ! {
    // Commands show the log's last line as the reason, so no other thread may write after it.
    let _stderr = std::io::stderr().lock();
    tracing::error!("{error:#}");
    // SAFETY: `_exit` takes a plain number and does not return.
    unsafe { nix::libc::_exit(1) }
}

fn run(args: &Args, open_files_max: u64) -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().context("cannot start the runtime")?;
    let options = serve::StartOptions {
        cluster: &args.dir,
        number: args.number,
        open_files_max,
        cut_damaged_log: args.cut_damaged_log,
    };
    let result = runtime.block_on(serve::run(&options));
    // Dropping the runtime would wait for its blocking tasks, which may hang on a broken disk.
    if result.is_err() {
        runtime.shutdown_background();
    }
    result
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_manual_page_has_every_option() {
        let mut command = Args::command();
        command.build();
        let options: BTreeSet<String> =
            command.get_arguments().filter_map(|arg| Some(format!("--{}", arg.get_long()?))).collect();
        let page = include_str!("../../man/man8/gpunctld.8").replace("\\-", "-");
        let terms = page.split(".TP\n\\fB--").skip(1).filter_map(|term| term.split(['=', '\\']).next());
        let terms: BTreeSet<String> = terms.map(|term| format!("--{term}")).collect();
        assert_eq!(options, terms, "the page is made from cli/src/man/own.rs");
    }
}
