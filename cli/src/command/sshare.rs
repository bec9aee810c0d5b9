//! `sshare`: the shares and the usage of accounts and users.

use gpun_compat::{
    format::json,
    sshare::{
        options::{COMMAND, Options, parse},
        report,
    },
};
use gpun_proto::quick::{CallError, Quick};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    slurm,
};

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let asked = match parse(args, &slurm::context(&TimeZone::UTC)) {
        Ok(asked) => asked,
        Err(error) => return slurm::refuse(&error),
    };
    match asked.show {
        Some(show) => slurm::show(show, &COMMAND, "[OPTIONS...]", ""),
        None if asked.list => slurm::print(&report::fields()),
        None => slurm::ask("sshare", asked.clusters.as_deref(), |quick, out| show(quick, &asked, out)),
    }
}

fn show(quick: &mut Quick, asked: &Options, out: &mut Out) -> Result<u8, CallError> {
    let accounting = controller::show_accounting(quick)?;
    let views = controller::list_shares(quick)?;
    if let Some(syntax) = asked.document {
        let meta = slurm::meta("sshare", &accounting.cluster);
        out.text(&json::wrapped("shares", report::value(asked, &views, &accounting), &meta, syntax));
        return Ok(0);
    }
    match report::text(asked, &views, &accounting) {
        Ok(text) => out.text(&text),
        Err(wrong) => {
            complain(&format!("sshare: error: {wrong}"));
            return Ok(1);
        }
    }
    Ok(0)
}
