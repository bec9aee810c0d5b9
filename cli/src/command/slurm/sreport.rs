//! `sreport`: reports the usage over a period, which it adds up from the jobs' records.

use gpun_compat::sreport::{
    options::{COMMAND, Options, parse},
    query::{Query, reports},
    report,
    usage::Usage,
};
use gpun_proto::{
    core::TimeMs,
    pb,
    quick::{BlockingClient, CallError},
};
use jiff::tz::TimeZone;

use crate::{
    controller, history,
    out::{Out, complain},
    slurm,
};

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let context = slurm::context(&zone);
    let options = match parse(args, &slurm::variable, &context) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        let operands = "TYPE REPORT [KEY=VALUE...]";
        let synopsis = format!("[OPTIONS...] {operands}\n\nReports:\n  {}", reports().replace(", ", "\n  "));
        return slurm::show(show, &COMMAND, &synopsis, operands);
    }
    match Query::read(&options, &context) {
        Ok(query) => slurm::ask("sreport", query.clusters.as_deref(), |client, out| {
            print_report(client, &options, &query, &zone, out)
        }),
        Err(message) => refuse(&message),
    }
}

/// Prints an error, and returns the exit status.
fn refuse(message: &str) -> u8 {
    complain(message);
    1
}

fn print_report(
    client: &mut BlockingClient,
    options: &Options,
    query: &Query,
    zone: &TimeZone,
    out: &mut Out,
) -> Result<u8, CallError> {
    let accounting = controller::show_accounting(client)?;
    let (nodes, now_ms) = controller::list_nodes(client, Vec::new())?;
    let (reservation_views, _) = controller::list_reservations(client)?;
    let reservations: Vec<_> = reservation_views.into_iter().map(|view| view.reservation).collect();
    let mut usage = Usage::new(options, query, &accounting, TimeMs(now_ms));
    usage.count_nodes_from(history::start_within(client, &nodes, TimeMs(0)..TimeMs(now_ms))?);
    for view in &nodes {
        usage.add_node(&view.node, &reservations);
    }
    if history::is_partial(client)? {
        complain(&format!("sreport: {}", history::PARTIAL_REPORT));
    }
    let request = pb::ListRecordsRequest {
        users: query.users.clone(),
        groups: query.groups.clone(),
        partitions: query.partitions.clone(),
        from_ms: query.period.start.saturating_mul(1000),
        until_ms: query.period.end.saturating_mul(1000),
        // Every attempt of a job that was requeued or moved has used resources, not only the last.
        duplicates: true,
        ..Default::default()
    };
    let mut unknown = Vec::new();
    controller::each_records(client, &request, |chunk| {
        unknown.extend(chunk.unknown());
        for record in &chunk.records {
            usage.add(record);
        }
    })?;
    if let Some(message) = unknown.first() {
        return Ok(refuse(&format!("sreport: error: {message}")));
    }
    match report::text(options, &usage, zone) {
        Ok(text) => out.text(&text),
        Err(message) => return Ok(refuse(&message)),
    }
    Ok(0)
}
