//! `sprio`: the factors of the priorities of waiting jobs.

use gpun_compat::sprio::{
    options::{COMMAND, Options, parse},
    report,
};
use gpun_proto::quick::{CallError, Quick};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    people, slurm,
};

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let asked = match parse(args, &slurm::variable, &slurm::context(&TimeZone::UTC)) {
        Ok(asked) => asked,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = asked.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...]", "");
    }
    if asked.list {
        return slurm::print(&report::letters());
    }
    slurm::ask("sprio", asked.clusters.as_deref(), |quick, out| show(quick, &asked, out))
}

fn show(quick: &mut Quick, asked: &Options, out: &mut Out) -> Result<u8, CallError> {
    let cluster = controller::show_cluster(quick)?.settings.cluster_name;
    let (views, weights) = controller::list_priorities(quick)?;
    for user in &asked.users {
        if !views.iter().any(|view| view.user == *user) && people::uid_of(user).is_none() {
            complain(&format!("sprio: error: Invalid user: {user}"));
        }
    }
    let report = report::report(asked, &views, &weights, &cluster);
    report.stderr.lines().for_each(complain);
    out.text(&report.stdout);
    Ok(0)
}
