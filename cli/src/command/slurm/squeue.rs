//! `squeue`: lists jobs.

use gpun_compat::{
    format::json,
    names::job_state::{self, Filter},
    option::Show,
    scontrol::step,
    squeue::{
        self,
        options::{COMMAND, Options, USAGE, parse},
        report::{Caller, Lines, Listing, list, matches},
    },
    text::jobid::Selector,
};
use gpun_proto::core::command::Identity;
use gpun_proto::{
    core::{job::JobState, view::ClusterView},
    pb,
    quick::{BlockingClient, CallError},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    display::Display,
    out::{Out, complain},
    slurm, steps,
};

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let mut options = match parse(args, &slurm::variable, &slurm::context(&zone)) {
        Ok(options) => options,
        Err(mut error) => {
            // After a stray word, Slurm prints the usage to standard output and only the error to standard error.
            let mut out = Out::default();
            if let Some(message) = error.text.strip_suffix(USAGE) {
                error.text = message.to_owned();
                out.text(USAGE);
            }
            return out.finish(slurm::refuse(&error));
        }
    };
    if options.show == Some(Show::Usage) {
        return slurm::print(USAGE);
    }
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...]", "");
    }
    if let Some(topic) = options.list {
        let text_for_steps = if options.steps.is_some() { squeue::steps::list(topic) } else { None };
        return slurm::print(&text_for_steps.unwrap_or_else(|| list(topic)));
    }
    // The controller filters by user, because only it can resolve their names.
    let mut users = std::mem::take(&mut options.users);
    crate::desk::use_cluster_name(&mut users);
    slurm::iterate(options.iterate_s, &zone, |out| print_once(&options, &users, &zone, out))
}

/// Queries the controller, prints one listing, and returns the exit status.
fn print_once(options: &Options, users: &[String], zone: &TimeZone, out: &mut Out) -> u8 {
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed("slurm_load_jobs error: ", &error),
    };
    if let Err(text) = slurm::check_clusters(&mut client, COMMAND.program, options.clusters.as_deref()) {
        complain(&text);
        return 1;
    }
    if crate::desk::own_uid() == Identity::STRANGER.uid && controller::show_cluster(&mut client).is_ok() {
        complain("squeue: warning: this account sees no jobs until it has run `gpun signin`");
    }
    if let Some(selectors) = &options.steps {
        return match print_steps(&mut client, options, selectors, users, zone, out) {
            Ok(()) => 0,
            Err(error) => slurm::failed("slurm_load_job_steps error: ", &error),
        };
    }
    if let Err(status) = check_nodes(&mut client, &options.nodes) {
        return status;
    }
    match print_jobs(&mut client, options, users, zone, out) {
        Ok(status) => status,
        Err(error) => slurm::failed("slurm_load_jobs error: ", &error),
    }
}

fn print_steps(
    client: &mut BlockingClient,
    options: &Options,
    selectors: &[Selector],
    users: &[String],
    zone: &TimeZone,
    out: &mut Out,
) -> Result<(), CallError> {
    let jobs = match &options.jobs {
        Some(jobs) if selectors.is_empty() => jobs,
        _ => selectors,
    };
    let mut records = steps::of_running(client, jobs, users)?;
    let own_uid = crate::desk::own_uid();
    records.retain(|record| if record.view.job.owner.uid == own_uid { !options.not_me } else { !options.me });
    let cluster = controller::show_cluster(client)?;
    let display = Display::new(&cluster, slurm::now_ms(), zone);
    let running = step::running(&records, selectors);
    display.with(false, |shown| match options.document {
        Some(syntax) => {
            let values = squeue::steps::values(running, options, shown);
            let meta = slurm::meta(COMMAND.program, shown.cluster);
            out.text(&json::document("steps", values, shown.now(), &meta, syntax));
        }
        None => {
            slurm::print_report(&squeue::steps::report(running, options, shown), out);
        }
    });
    Ok(())
}

/// Prints the jobs that the options select, and returns the exit status.
///
/// The controller applies the filters that shorten its reply the most. The others are applied here, as the jobs arrive.
fn print_jobs(
    client: &mut BlockingClient,
    options: &Options,
    users: &[String],
    zone: &TimeZone,
    out: &mut Out,
) -> Result<u8, CallError> {
    // The default columns need none of the cluster's settings, which saves a round trip.
    let has_default_columns = options.format.is_none()
        && options.long_format.is_none()
        && options.clusters.is_none()
        && options.document.is_none();
    let cluster = if has_default_columns { None } else { Some(controller::show_cluster(client)?) };
    let caller = Caller { uid: crate::desk::own_uid(), users: &[] };
    let mut listing = Listing::new(options, caller);
    if options.by_partition {
        let (priorities, _weights) = controller::list_priorities(client)?;
        listing.set_priorities(priorities);
    }
    let mut display = None;
    let mut values = Vec::new();
    let mut job_count = 0;
    let mut unknown_users = Vec::new();
    // An empty `--jobs` selects nothing, whereas the controller would take an empty list for all jobs.
    if options.jobs.as_ref().is_none_or(|jobs| !jobs.is_empty()) {
        controller::each_jobs(client, &list_request(options, users), |chunk| {
            let display = display.get_or_insert_with(|| display_for(cluster.as_ref(), chunk.now_ms, zone));
            display.with(options.noconvert, |shown| {
                if options.document.is_some() {
                    let selected = chunk.jobs.iter().filter(|job| matches(job, options, caller));
                    values.extend(selected.map(|view| squeue::json::job(view, shown)));
                } else {
                    for job in &chunk.jobs {
                        listing.add(job, shown);
                    }
                }
            });
            if let Some(pb::JobLines { text, keys, ends }) = chunk.lines {
                listing.give(Lines { text, keys, ends });
            }
            job_count += chunk.jobs.len();
            unknown_users.extend(chunk.unknown_users);
        })?;
    }
    for name in &unknown_users {
        complain(&format!("squeue: error: Invalid user: {name}\n"));
    }
    // An unknown id is only an error if it is the only one that was named.
    if job_count == 0 && !options.only_job_state && options.jobs.as_ref().is_some_and(|jobs| jobs.len() == 1) {
        complain("slurm_load_jobs error: Invalid job id specified");
        return Ok(1);
    }
    let display = display
        .unwrap_or_else(|| display_for(cluster.as_ref(), cluster.as_ref().map_or(0, |cluster| cluster.now.0), zone));
    if let Some(syntax) = options.document {
        let meta = slurm::meta(COMMAND.program, display.cluster());
        out.text(&display.with(false, |shown| json::document("jobs", values, shown.now(), &meta, syntax)));
        return Ok(0);
    }
    if options.clusters.is_some() {
        out.line(&format!("CLUSTER: {}", display.cluster()));
    }
    Ok(slurm::print_report(&display.with(options.noconvert, |shown| listing.finish(shown)), out))
}

fn display_for(cluster: Option<&ClusterView>, now_ms: u64, zone: &TimeZone) -> Display {
    match cluster {
        Some(cluster) => Display::new(cluster, now_ms, zone),
        None => Display::plain(now_ms, zone),
    }
}

fn list_request(options: &Options, users: &[String]) -> pb::ListJobsRequest {
    let jobs = options.jobs.as_deref().unwrap_or_default();
    let states = StateQuery::new(&options.states);
    // Whether a single job exists decides between an error and an empty list, so it is requested without these filters.
    let is_single_job = jobs.len() == 1;
    pb::ListJobsRequest {
        jobs: jobs.iter().map(|job| gpun_proto::encode(&job.reference())).collect(),
        users: users.to_vec(),
        names: if is_single_job { Vec::new() } else { options.names.clone() },
        accounts: if is_single_job { Vec::new() } else { options.accounts.clone() },
        states: states.base_states,
        completing: states.completing,
        all_states: states.all || is_single_job,
        mine: options.me,
        // A hidden partition is shown if it, or a job in it, is named.
        no_hidden: !options.all && options.partitions.is_empty() && jobs.is_empty(),
        // The default columns need none of the long fields.
        long: options.format.is_some() || options.long_format.is_some(),
        // The controller cannot format the lines for `--me` with `--user`: it adds the caller to the users, whereas the
        // options require both at once.
        lines: options.has_plain_lines()
            && (users.is_empty() || !options.me)
            && slurm::variable("SLURM_BITSTR_LEN").is_none(),
        ..Default::default()
    }
}

/// The value of `--states` in the terms of the controller, which knows only base states and COMPLETING.
#[derive(Default)]
struct StateQuery {
    base_states: Vec<u32>,
    completing: bool,
    /// Whether jobs in every state must be fetched, because the controller cannot select those that are meant.
    all: bool,
}

impl StateQuery {
    fn new(filter: &Filter) -> Self {
        let names = match filter {
            Filter::Active => return Self::default(),
            Filter::All => return Self { all: true, ..Self::default() },
            Filter::Only(names) => names,
        };
        let mut states: Vec<JobState> = names.iter().filter_map(job_state::named).collect();
        // A saved job that waits for a node or for its restore may be shown as suspended.
        if states.contains(&JobState::Suspended) {
            states.extend([JobState::Pending, JobState::Running]);
        }
        let base_states = states.into_iter().map(JobState::number).collect();
        let has_other_states = names.iter().any(|name| job_state::named(name).is_none() && name.compact != "CG");
        // A job that has been requeued and is still being cleaned up is both pending and completing.
        let completing = names.iter().any(|name| name.compact == "CG");
        Self { base_states, completing, all: has_other_states || completing }
    }
}

/// Checks that the nodes of `--nodelist` exist. The error is the exit status, after the reason has been printed.
fn check_nodes(client: &mut BlockingClient, names: &[String]) -> Result<(), u8> {
    if names.is_empty() {
        return Ok(());
    }
    let (known, _) = controller::list_nodes(client, names.to_vec())
        .map_err(|error| slurm::failed("slurm_load_node error: ", &error))?;
    if let Some(missing) = names.iter().find(|name| !known.iter().any(|view| view.node.name == **name)) {
        complain(&format!("squeue: error: Invalid node name {missing}"));
        return Err(1);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use gpun_compat::text::jobid;

    use super::*;

    #[test]
    fn the_controller_is_asked_for_little() {
        let active = list_request(&Options::default(), &[]);
        assert_eq!((active.all_states, active.states.len(), active.completing), (false, 0, false));
        let parse = |text: &str| Options { states: Filter::parse(text).unwrap(), ..Options::default() };
        let rows = [
            ("all", (true, 0, false)),
            ("PD,R", (false, 2, false)),
            ("CG", (true, 0, true)),
            ("REQUEUE_HOLD", (true, 0, false)),
        ];
        for (text, expected) in rows {
            let got = list_request(&parse(text), &[]);
            assert_eq!((got.all_states, got.states.len(), got.completing), expected, "{text}");
        }
        let jobs = |text: &str| Options { jobs: jobid::split(text).map(jobid::parse).collect(), ..parse("R") };
        assert!(list_request(&jobs("17"), &[]).all_states && !list_request(&jobs("17,18"), &[]).all_states);
    }
}
