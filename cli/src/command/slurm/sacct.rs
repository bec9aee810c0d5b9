//! `sacct`: lists jobs and their steps from the history, including those that have ended.

use gpun_compat::{
    format::job::JobRow,
    names::job_state,
    option::Show,
    sacct::{
        json::Document,
        options::{COMMAND, Options, USAGE, Window, parse},
        report::{Listing, blob_header, list},
    },
    text::{moment, printable::printable},
};
use gpun_proto::{
    core::{history::AttemptRecord, job::JobState},
    pb,
    quick::{BlockingClient, CallError},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    display::Display,
    out::{self, Out, complain},
    slurm,
};

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let options = match parse(args, &slurm::variable, &slurm::context(&zone)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if options.show == Some(Show::Usage) {
        return slurm::print(USAGE);
    }
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...]", "");
    }
    if let Some(topic) = options.list {
        return slurm::print(&list(topic).stdout);
    }
    if let Some(message) = usage_error(&options) {
        complain(message);
        return 1;
    }
    let mut out = Out::default();
    let status = run_query(&options, &zone, &mut out);
    out.finish(status)
}

/// Returns Slurm's message for options that cannot be served.
fn usage_error(options: &Options) -> Option<&'static str> {
    if options.completion {
        Some("Slurm job completion is disabled")
    } else if options.batch_script && options.jobs.is_none() {
        Some("sacct: fatal: When requesting job scripts you must also request specific jobs with the '-j' option.")
    } else if options.env_vars && options.jobs.is_none() {
        Some("sacct: fatal: When requesting job environment you must also request specific jobs with the '-j' option.")
    } else {
        None
    }
}

/// Checks the time window and the format, queries the controller, and returns the exit status.
fn run_query(options: &Options, zone: &TimeZone, out: &mut Out) -> u8 {
    let now_s = slurm::now_s();
    let midnight_s = moment::parse_past("today", now_s, zone).unwrap_or(now_s);
    let window = match options.window(now_s, midnight_s) {
        Ok(window) => window,
        Err(Window { from_s, until_s }) => {
            let from = moment::show(from_s, now_s, zone, &moment::Style::Standard);
            let until = moment::show(until_s, now_s, zone, &moment::Style::Standard);
            complain(&format!("sacct: error: Start time ({from}) requested is after end time ({until})."));
            return 1;
        }
    };
    let mut listing = match Listing::new(options, window) {
        Ok(listing) => listing,
        Err(message) => {
            complain(&format!("sacct: error: {message}"));
            return 1;
        }
    };
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed("sacct: error: ", &error),
    };
    match print_records(&mut client, options, window, &mut listing, zone, out) {
        Ok(status) => status,
        Err(error) => slurm::failed("sacct: error: ", &error),
    }
}

fn print_records(
    client: &mut BlockingClient,
    options: &Options,
    window: Option<Window>,
    listing: &mut Listing<'_>,
    zone: &TimeZone,
    out: &mut Out,
) -> Result<u8, CallError> {
    let cluster = controller::show_cluster(client)?;
    let display = Display::new(&cluster, cluster.now.0, zone);
    let cluster_name = &cluster.settings.cluster_name;
    let names_other_clusters_only = options
        .clusters
        .as_deref()
        .is_some_and(|names| !names.split(',').any(|name| name.eq_ignore_ascii_case("all") || name == cluster_name));
    let mut document = options.json.map(|syntax| (syntax, Document::default()));
    let wants_blobs = options.batch_script || options.env_vars;
    let mut blob_owners = Vec::new();
    let mut unknown_names = Vec::new();
    let mut files_hint = None;
    // The controller takes an empty list of jobs for no filter, and would return jobs that were not named.
    let names_no_valid_job = wants_blobs && options.jobs.as_ref().is_some_and(Vec::is_empty);
    if !names_other_clusters_only && !names_no_valid_job {
        // Everything is read before anything is printed, so that a pager cannot hold up the controller.
        controller::each_records(client, &list_request(options, window), |chunk| {
            unknown_names.extend(chunk.unknown());
            display.with(options.noconvert, |shown| {
                for record in chunk.records.iter().filter(|record| options.selects(&record.view.job)) {
                    files_hint = files_hint.take().or_else(|| missing_files_hint(record));
                    if wants_blobs {
                        blob_owners
                            .push(BlobOwner { id: record.view.job.id.0, label: JobRow::new(&record.view).id(shown) });
                    } else if let Some((_, document)) = &mut document {
                        document.add(record, shown);
                    } else {
                        listing.add(record, shown);
                    }
                }
            });
        })?;
    }
    if let Some(message) = unknown_names.first() {
        complain(&format!("sacct: error: {message}"));
        return Ok(1);
    }
    if wants_blobs {
        print_blobs(client, &blob_owners, options.env_vars, out)?;
        return Ok(0);
    }
    match document {
        Some((syntax, document)) => out.text(&document.finish(&slurm::meta(COMMAND.program, cluster_name), syntax)),
        None => out.text(&listing.take()),
    }
    if let Some(hint) = files_hint {
        out.flush();
        out::hint(&hint);
    }
    Ok(0)
}

/// Returns a hint for a job whose files are missing, which the default fields do not show.
fn missing_files_hint(record: &AttemptRecord) -> Option<String> {
    let text = JobRow::new(&record.view).missing_files()?;
    let id = record.view.job.id;
    Some(printable(&format!("job {id} has ended, but {text}; see `gpun why {id}`")).into_owned())
}

/// A job whose script or environment is printed.
struct BlobOwner {
    id: u32,
    /// The id as it is shown, such as `17_3`.
    label: String,
}

/// Prints the script of each job, or its environment if `environment` is set.
fn print_blobs(
    client: &mut BlockingClient,
    jobs: &[BlobOwner],
    environment: bool,
    out: &mut Out,
) -> Result<(), CallError> {
    for (index, job) in jobs.iter().enumerate() {
        let reply = client.show_script(&pb::ShowScriptRequest { job_id: job.id, environment, ended: true })?;
        if index > 0 {
            out.line("");
        }
        out.text(&blob_header(&job.label, environment));
        if environment {
            for entry in reply.script.split(|byte| *byte == 0).filter(|entry| !entry.is_empty()) {
                out.document(entry);
                out.bytes(b"\n");
            }
        } else {
            out.document(&reply.script);
            if !reply.script.ends_with(b"\n") {
                out.line("");
            }
        }
    }
    Ok(())
}

fn list_request(options: &Options, window: Option<Window>) -> pb::ListRecordsRequest {
    let jobs = options.jobs.as_deref().unwrap_or_default();
    let states = options.states.iter().filter_map(job_state::named).map(JobState::number).collect();
    let requeued = options.states.iter().any(|name| name.compact == "RQ");
    let (nodes_min, nodes_max) = options.nodes_range.unwrap_or_default();
    let (cpus_min, cpus_max) = options.cpus_range.unwrap_or_default();
    let limit_min = options.limit_min.unwrap_or(0);
    // A maximum without a minimum is ignored, and a minimum alone selects exactly that limit.
    let limit_max = if limit_min > 0 { options.limit_max.unwrap_or(limit_min) } else { 0 };
    pb::ListRecordsRequest {
        jobs: jobs.iter().map(|job| gpun_proto::encode(&job.reference())).collect(),
        users: selected_users(options),
        groups: options.groups.clone(),
        accounts: options.accounts.clone(),
        partitions: options.partitions.clone(),
        names: options.names.clone(),
        qos: options.qos.clone(),
        nodes: options.nodes.clone(),
        states,
        requeued,
        from_ms: window.map_or(0, |window| seconds_to_ms(window.from_s)),
        until_ms: window.map_or(0, |window| seconds_to_ms(window.until_s)),
        duplicates: options.duplicates,
        only_eligible: true,
        arrived_by_ms: None,
        latest_max: None,
        nodes_min,
        nodes_max,
        cpus_min,
        cpus_max,
        limit_min,
        limit_max,
        // The default columns need none of the long fields.
        long: options.format.is_some() || options.json.is_some(),
    }
}

fn seconds_to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

/// Returns the users whose jobs are listed, or an empty list for all users.
///
/// By default, a caller other than root sees only their own jobs, unless jobs are named.
fn selected_users(options: &Options) -> Vec<String> {
    if options.all_users {
        return Vec::new();
    }
    if !options.users.is_empty() {
        let mut users = options.users.clone();
        crate::desk::use_cluster_name(&mut users);
        return users;
    }
    let caller = crate::desk::own_uid();
    if options.jobs.is_some() || caller == 0 { Vec::new() } else { vec![caller.to_string()] }
}

#[cfg(test)]
mod tests {
    use gpun_proto::core::{
        State,
        depot::Undelivered,
        history::{self, AttemptEnd},
        job::Job,
        testing,
    };

    use super::*;

    #[test]
    fn only_files_that_are_kept_get_a_hint() {
        let id = testing::job().id;
        let hint = format!("job {id} has ended, but some of its files have not come home: lost; see `gpun why {id}`");
        let rows =
            [(Some(Undelivered::Kept("lost".to_owned())), Some(hint)), (Some(Undelivered::Due), None), (None, None)];
        for (undelivered, expected) in rows {
            let view = history::view(&State::default(), &Job { undelivered, ..testing::job() });
            let record = AttemptRecord { view, end: AttemptEnd::WithJob, steps: Vec::new(), step_places: 0 };
            assert_eq!(missing_files_hint(&record), expected);
        }
    }
}
