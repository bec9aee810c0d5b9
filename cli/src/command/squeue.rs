//! `squeue`: lists jobs.

use std::{thread, time::Duration};

use gpun_compat::{
    format::{Report, json},
    names::job_state::{self, Filter},
    option::Show,
    scontrol::step,
    squeue::{
        self,
        options::{COMMAND, Options, USAGE, parse},
        report::{Caller, Lines, Listing, list, matches},
    },
    text::{jobid::Selector, moment},
};
use gpun_proto::{
    core::job::JobState,
    pb,
    quick::{CallError, Quick},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    display::Display,
    out::{Out, complain},
    slurm, steps,
};

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let mut asked = match parse(args, &slurm::variable, &slurm::context(&zone)) {
        Ok(asked) => asked,
        Err(mut error) => {
            // The usage behind a stray word goes to standard output.
            let mut out = Out::default();
            if let Some(said) = error.text.strip_suffix(USAGE) {
                error.text = said.to_owned();
                out.text(USAGE);
            }
            return out.finish(slurm::refuse(&error));
        }
    };
    let mut out = Out::default();
    if asked.show == Some(Show::Usage) {
        out.text(USAGE);
        return out.finish(0);
    }
    if let Some(show) = asked.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...]", "");
    }
    if let Some(what) = asked.list {
        out.text(&asked.steps.as_ref().and_then(|_| squeue::steps::list(what)).unwrap_or_else(|| list(what)));
        return out.finish(0);
    }
    let users = std::mem::take(&mut asked.users);
    loop {
        if asked.iterate_s.is_some() {
            out.line(&moment::headline(slurm::now_s(), &zone));
        }
        let status = once(&asked, &users, &zone, &mut out);
        let Some(pause_s) = asked.iterate_s.filter(|_| status == 0) else { return out.finish(status) };
        out.line("");
        out.flush();
        if out.is_gone() {
            return out.finish(status);
        }
        thread::sleep(Duration::from_secs(u64::from(pause_s)));
    }
}

fn once(asked: &Options, users: &[String], zone: &TimeZone, out: &mut Out) -> u8 {
    let mut quick = match controller::connect() {
        Ok(quick) => quick,
        Err(error) => return slurm::failed("slurm_load_jobs error: ", &error),
    };
    if let Err(text) = slurm::check_clusters(&mut quick, COMMAND.program, asked.clusters.as_deref()) {
        complain(&text);
        return 1;
    }
    if let Some(named) = &asked.steps {
        return match running_steps(&mut quick, asked, named, users, zone, out) {
            Ok(()) => 0,
            Err(error) => slurm::failed("slurm_load_job_steps error: ", &error),
        };
    }
    if let Some(status) = unknown_node(&mut quick, asked) {
        return status;
    }
    match show(&mut quick, asked, users, zone, out) {
        Ok(status) => status,
        Err(error) => slurm::failed("slurm_load_jobs error: ", &error),
    }
}

fn running_steps(
    quick: &mut Quick,
    asked: &Options,
    named: &[Selector],
    users: &[String],
    zone: &TimeZone,
    out: &mut Out,
) -> Result<(), CallError> {
    let of_jobs = asked.jobs.as_deref().filter(|_| named.is_empty()).unwrap_or(named);
    let mut records = steps::of_running(quick, of_jobs, users)?;
    let own = nix::unistd::Uid::effective().as_raw();
    records.retain(|record| if record.view.job.owner.uid == own { !asked.not_me } else { !asked.me });
    let cluster = controller::show_cluster(quick)?;
    let display = Display::new(&cluster, u64::try_from(slurm::now_s()).unwrap_or(0).saturating_mul(1000), zone);
    let found = step::running(&records, named);
    display.with(false, |shown| match asked.document {
        Some(syntax) => {
            let (values, meta) =
                (squeue::steps::values(found, asked, shown), slurm::meta(COMMAND.program, shown.cluster));
            out.text(&json::document("steps", values, shown.now(), &meta, syntax));
        }
        None => _ = print(&squeue::steps::report(found, asked, shown), out),
    });
    Ok(())
}

/// Gives the exit status.
fn print(report: &Report, out: &mut Out) -> u8 {
    if !report.stderr.is_empty() {
        complain(report.stderr.trim_end_matches('\n'));
    }
    out.text(&report.stdout);
    u8::try_from(report.status).unwrap_or(1)
}

/// Asks for what may be shown, and shows it. The controller leaves out what makes the answer long; the rest is chosen from
/// its answer, record by record as they come.
fn show(quick: &mut Quick, asked: &Options, users: &[String], zone: &TimeZone, out: &mut Out) -> Result<u8, CallError> {
    // The usual columns need nothing of the cluster's settings, and to ask for them is a round trip.
    let is_usual =
        asked.format.is_none() && asked.long_format.is_none() && asked.clusters.is_none() && asked.document.is_none();
    let cluster = if is_usual { None } else { Some(controller::show_cluster(quick)?) };
    let caller = Caller { uid: nix::unistd::Uid::effective().as_raw(), users: &[] };
    let mut listing = Listing::new(asked, caller);
    let mut display = None;
    let display_of = |now_ms| match &cluster {
        Some(cluster) => Display::new(cluster, now_ms, zone),
        None => Display::plain(now_ms, zone),
    };
    let mut values = Vec::new();
    let mut found = 0;
    let mut unknown_users = Vec::new();
    if asked.jobs.as_ref().is_none_or(|named| !named.is_empty()) {
        controller::each_jobs(quick, &request(asked, users), |chunk| {
            let display = display.get_or_insert_with(|| display_of(chunk.now_ms));
            display.with(asked.noconvert, |shown| {
                if asked.document.is_some() {
                    let meant = chunk.jobs.iter().filter(|job| matches(job, asked, caller));
                    values.extend(meant.map(|view| squeue::json::job(view, shown)));
                } else {
                    chunk.jobs.iter().for_each(|job| listing.add(job, shown));
                }
            });
            if let Some(pb::JobLines { text, keys, ends }) = chunk.lines {
                listing.give(Lines { text, keys, ends });
            }
            found += chunk.jobs.len();
            unknown_users.extend(chunk.unknown_users);
        })?;
    }
    for name in &unknown_users {
        complain(&format!("squeue: error: Invalid user: {name}\n"));
    }
    // One id that nobody knows is an error; among several, the others are what was asked for.
    if found == 0 && asked.jobs.as_ref().is_some_and(|named| named.len() == 1) {
        complain("slurm_load_jobs error: Invalid job id specified");
        return Ok(1);
    }
    let display = display.unwrap_or_else(|| display_of(cluster.as_ref().map_or(0, |cluster| cluster.now.0)));
    if let Some(syntax) = asked.document {
        let meta = slurm::meta(COMMAND.program, display.cluster());
        out.text(&display.with(false, |shown| json::document("jobs", values, shown.now(), &meta, syntax)));
        return Ok(0);
    }
    if asked.clusters.is_some() {
        out.line(&format!("CLUSTER: {}", display.cluster()));
    }
    Ok(print(&display.with(asked.noconvert, |shown| listing.finish(shown)), out))
}

fn request(asked: &Options, users: &[String]) -> pb::ListJobsRequest {
    let named = asked.jobs.as_deref().unwrap_or_default();
    let (states, completing, all) = match &asked.states {
        Filter::Active => (Vec::new(), false, false),
        Filter::All => (Vec::new(), false, true),
        Filter::Only(names) => states(names),
    };
    // Whether a single job exists decides between an error and an empty list: it is looked for in every state.
    let single = named.len() == 1;
    pb::ListJobsRequest {
        jobs: named.iter().map(|job| gpun_proto::encode(&job.reference())).collect(),
        users: users.to_vec(),
        names: if single { Vec::new() } else { asked.names.clone() },
        accounts: if single { Vec::new() } else { asked.accounts.clone() },
        states,
        completing,
        all_states: all || single,
        mine: asked.me,
        // A partition or a job that is named is shown.
        no_hidden: !asked.all && asked.partitions.is_empty() && named.is_empty(),
        // The usual columns have nothing of them.
        long: asked.format.is_some() || asked.long_format.is_some(),
        // The controller adds the caller to the users, where the options mean both at once.
        lines: asked.has_plain_lines()
            && (users.is_empty() || !asked.me)
            && slurm::variable("SLURM_BITSTR_LEN").is_none(),
        ..Default::default()
    }
}

/// Base states, completing, and whether other names make it necessary to look at all.
fn states(names: &[job_state::Name]) -> (Vec<u32>, bool, bool) {
    let numbers: Vec<u32> = names.iter().filter_map(job_state::named).map(JobState::number).collect();
    let others = names.iter().any(|name| job_state::named(name).is_none() && name.compact != "CG");
    // A job that is put back and still cleaned up is both pending and completing.
    let completing = names.iter().any(|name| name.compact == "CG");
    (numbers, completing, others || completing)
}

/// A node that does not exist is an error.
fn unknown_node(quick: &mut Quick, asked: &Options) -> Option<u8> {
    if asked.nodes.is_empty() {
        return None;
    }
    let (known, _) = match controller::list_nodes(quick, asked.nodes.clone()) {
        Ok(known) => known,
        Err(error) => return Some(slurm::failed("slurm_load_node error: ", &error)),
    };
    let missing = asked.nodes.iter().find(|name| !known.iter().any(|view| view.node.name == **name))?;
    complain(&format!("squeue: error: Invalid node name {missing}"));
    Some(1)
}

#[cfg(test)]
mod tests {
    use gpun_compat::text::jobid;

    use super::*;

    #[test]
    fn the_controller_is_asked_for_little() {
        let active = request(&Options::default(), &[]);
        assert_eq!((active.all_states, active.states.len(), active.completing), (false, 0, false));
        let parse = |text: &str| Options { states: Filter::parse(text).unwrap(), ..Options::default() };
        let rows = [
            ("all", (true, 0, false)),
            ("PD,R", (false, 2, false)),
            ("CG", (true, 0, true)),
            ("REQUEUE_HOLD", (true, 0, false)),
        ];
        for (text, right) in rows {
            let got = request(&parse(text), &[]);
            assert_eq!((got.all_states, got.states.len(), got.completing), right, "{text}");
        }
        let jobs = |text: &str| Options { jobs: jobid::split(text).map(jobid::parse).collect(), ..parse("R") };
        assert!(request(&jobs("17"), &[]).all_states && !request(&jobs("17,18"), &[]).all_states);
    }
}
