//! `sdiag`: shows how often the controller has planned and answered calls, and how long that took.

use gpun_compat::{
    format::json,
    sdiag::{
        options::{COMMAND, Options, parse},
        report,
    },
};
use gpun_proto::{
    core::stats::StatsView,
    decode, pb,
    quick::{BlockingClient, CallError},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    people::People,
    slurm,
};

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let options = match parse(args, &slurm::context(&zone)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...]", "");
    }
    let mut out = Out::default();
    match controller::connect().and_then(|mut client| print_statistics(&mut client, &options, &zone, &mut out)) {
        Ok(status) => out.finish(status),
        Err(error) => slurm::failed("slurm_get_statistics: ", &error),
    }
}

fn print_statistics(
    client: &mut BlockingClient,
    options: &Options,
    zone: &TimeZone,
    out: &mut Out,
) -> Result<u8, CallError> {
    if let Err(message) = slurm::check_clusters(client, "sdiag", options.cluster.as_deref()) {
        complain(&message);
        return Ok(1);
    }
    let reply = client.show_stats(&pb::ShowStatsRequest { reset: options.reset })?;
    if options.reset {
        out.line("Reset scheduling statistics");
        return Ok(0);
    }
    let stats: StatsView = decode(&reply.stats).map_err(|error| CallError::Protocol(error.to_string()))?;
    let mut people = People::default();
    match options.document {
        Some(syntax) => {
            let meta = slurm::meta("sdiag", &controller::show_cluster(client)?.settings.cluster_name);
            let value = report::value(&stats, options.order, &mut |uid| people.name(uid));
            out.text(&json::wrapped("statistics", value, &meta, syntax));
        }
        None => out.text(&report::text(&stats, options.order, zone, &mut |uid| people.name(uid))),
    }
    Ok(0)
}
