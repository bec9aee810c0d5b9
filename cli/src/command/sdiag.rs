//! `sdiag`: what the controller has done, and how long that took.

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
    quick::{CallError, Quick},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    people::People,
    slurm,
};

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let asked = match parse(args, &slurm::context(&zone)) {
        Ok(asked) => asked,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = asked.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...]", "");
    }
    let mut out = Out::default();
    match controller::connect().and_then(|mut quick| show(&mut quick, &asked, &zone, &mut out)) {
        Ok(status) => out.finish(status),
        Err(error) => slurm::failed("slurm_get_statistics: ", &error),
    }
}

fn show(quick: &mut Quick, asked: &Options, zone: &TimeZone, out: &mut Out) -> Result<u8, CallError> {
    if let Err(wrong) = slurm::check_clusters(quick, "sdiag", asked.cluster.as_deref()) {
        complain(&wrong);
        return Ok(1);
    }
    let reply = quick.show_stats(&pb::ShowStatsRequest { reset: asked.reset })?;
    if asked.reset {
        out.line("Reset scheduling statistics");
        return Ok(0);
    }
    let stats: StatsView = decode(&reply.stats).map_err(|error| CallError::Protocol(error.to_string()))?;
    let mut people = People::default();
    let mut name = |uid| people.name(uid);
    match asked.document {
        Some(syntax) => {
            let meta = slurm::meta("sdiag", &controller::show_cluster(quick)?.settings.cluster_name);
            let value = report::value(&stats, asked.order, &mut name);
            out.text(&json::wrapped("statistics", value, &meta, syntax));
        }
        None => out.text(&report::text(&stats, asked.order, zone, &mut name)),
    }
    Ok(0)
}
