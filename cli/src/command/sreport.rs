//! `sreport`: usage over a period, added up from the records of jobs.

use gpun_compat::sreport::{
    options::{COMMAND, Options, parse},
    query::{Query, reports},
    report,
    usage::Usage,
};
use gpun_proto::{
    core::TimeMs,
    pb,
    quick::{CallError, Quick},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    slurm,
};

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let context = slurm::context(&zone);
    let asked = match parse(args, &slurm::variable, &context) {
        Ok(asked) => asked,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = asked.show {
        let operands = "TYPE REPORT [KEY=VALUE...]";
        let synopsis = format!("[OPTIONS...] {operands}\n\nReports:\n  {}", reports().replace(", ", "\n  "));
        return slurm::show(show, &COMMAND, &synopsis, operands);
    }
    match Query::read(&asked, &context) {
        Ok(query) => {
            slurm::ask("sreport", query.clusters.as_deref(), |quick, out| show(quick, &asked, &query, &zone, out))
        }
        Err(wrong) => refuse(&wrong),
    }
}

fn refuse(wrong: &str) -> u8 {
    complain(wrong);
    1
}

fn show(quick: &mut Quick, asked: &Options, query: &Query, zone: &TimeZone, out: &mut Out) -> Result<u8, CallError> {
    let accounting = controller::show_accounting(quick)?;
    let (nodes, now_ms) = controller::list_nodes(quick, Vec::new())?;
    let reservations: Vec<_> = controller::list_reservations(quick)?.0.into_iter().map(|one| one.reservation).collect();
    let mut usage = Usage::new(asked, query, &accounting, TimeMs(now_ms));
    nodes.iter().for_each(|view| usage.add_node(&view.node, &reservations));
    let request = pb::ListRecordsRequest {
        users: query.users.clone(),
        groups: query.groups.clone(),
        partitions: query.partitions.clone(),
        from_ms: query.period.start.saturating_mul(1000),
        until_ms: query.period.end.saturating_mul(1000),
        duplicates: true,
        ..Default::default()
    };
    let mut unknown = Vec::new();
    controller::each_records(quick, &request, |chunk| {
        unknown.extend(chunk.unknown());
        chunk.records.iter().for_each(|record| usage.add(record));
    })?;
    if let Some(wrong) = unknown.first() {
        return Ok(refuse(&format!("sreport: error: {wrong}")));
    }
    match report::text(asked, &usage, zone) {
        Ok(text) => out.text(&text),
        Err(wrong) => return Ok(refuse(&wrong)),
    }
    Ok(0)
}
