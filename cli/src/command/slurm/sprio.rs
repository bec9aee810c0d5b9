//! `sprio`: shows the factors that make up the priorities of waiting jobs.

use gpun_compat::sprio::{
    options::{COMMAND, Options, parse},
    report,
};
use gpun_proto::quick::{BlockingClient, CallError};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    people, slurm,
};

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &[String]) -> u8 {
    let mut options = match parse(args, &slurm::variable, &slurm::context(&TimeZone::UTC)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...]", "");
    }
    if options.list {
        return slurm::print(&report::letters());
    }
    crate::desk::use_cluster_name(&mut options.users);
    slurm::ask("sprio", options.clusters.as_deref(), |client, out| print_priorities(client, &options, out))
}

fn print_priorities(client: &mut BlockingClient, options: &Options, out: &mut Out) -> Result<u8, CallError> {
    let cluster = controller::show_cluster(client)?.settings.cluster_name;
    let (views, weights) = controller::list_priorities(client)?;
    for user in &options.users {
        // A user with a waiting job exists, even if this machine does not know the name.
        if !views.iter().any(|view| view.user == *user) && people::uid_of(user).is_none() {
            complain(&format!("sprio: error: Invalid user: {user}"));
        }
    }
    let report = report::report(options, &views, &weights, &cluster);
    for line in report.stderr.lines() {
        complain(line);
    }
    out.text(&report.stdout);
    Ok(0)
}
