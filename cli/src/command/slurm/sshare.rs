//! `sshare`: shows the shares and the usage of accounts and users.

use gpun_compat::{
    format::json,
    sshare::{
        options::{COMMAND, Options, parse},
        report,
    },
};
use gpun_proto::quick::{BlockingClient, CallError};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    slurm,
};

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &[String]) -> u8 {
    let mut options = match parse(args, &slurm::context(&TimeZone::UTC)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    crate::desk::use_cluster_name(&mut options.users);
    match options.show {
        Some(show) => slurm::show(show, &COMMAND, "[OPTIONS...]", ""),
        None if options.list => slurm::print(&report::fields()),
        None => slurm::ask("sshare", options.clusters.as_deref(), |client, out| print_shares(client, &options, out)),
    }
}

fn print_shares(client: &mut BlockingClient, options: &Options, out: &mut Out) -> Result<u8, CallError> {
    let accounting = controller::show_accounting(client)?;
    let views = controller::list_shares(client)?;
    if let Some(syntax) = options.document {
        let meta = slurm::meta("sshare", &accounting.cluster);
        out.text(&json::wrapped("shares", report::value(options, &views, &accounting), &meta, syntax));
        return Ok(0);
    }
    match report::text(options, &views, &accounting) {
        Ok(text) => out.text(&text),
        Err(message) => {
            complain(&format!("sshare: error: {message}"));
            return Ok(1);
        }
    }
    Ok(0)
}
