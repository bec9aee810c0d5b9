//! Estimates when a job would start if it were submitted now, for `sbatch --test-only` and for the advice to seal it.
//!
//! The job is submitted to a copy of the state, and the whole queue is planned with the job in it.

use std::collections::BTreeSet;

use gpun_core::{
    Command, Digest, Entry, JobId, Outcome, Refusal, RequestId, State, TimeMs,
    command::{Blob, ENTRY_VERSION, Submit},
    job::{Job, Owner, Reason},
    mirror::Discard,
    spec::JobSpec,
};
use gpun_sched::{Plan, PlanLimits};

use super::views::node_names;

/// Most waiting jobs of a partition that get room reserved ahead of the job.
const RESERVATIONS_MAX: usize = 500;
/// Most plans per estimate. A plan that stops at its placement limit is applied to the copy of the state, then planning
/// continues.
const PLANS_MAX: u32 = 4;

/// A plain job is advised to become sealed if it would then start at least this much sooner.
const MUCH_SOONER_S: u64 = 15 * 60;

/// A job's request together with its owner.
#[derive(Debug, Clone)]
pub(crate) struct JobRequest {
    pub owner: Owner,
    /// The submitter's uid, if that is not the owner.
    pub submitter: Option<u32>,
    /// The job's request, or that of its first component.
    pub spec: JobSpec,
    /// The requests of the other components.
    pub components: Vec<JobSpec>,
}

/// The time and place at which a job would start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Estimate {
    /// The id that the job would get.
    pub job: JobId,
    pub start: TimeMs,
    /// The sum over all nodes.
    pub cpus: u64,
    /// Empty if only the time is known.
    pub nodes: Vec<String>,
    pub partition: String,
}

/// Tries a submission on a copy of the state. Returns `None` if the job would wait for something whose time is unknown.
///
/// Fails with the submission's refusal, or if the nodes in service could never run the job.
pub(crate) fn estimate(
    state: &State,
    last_plan: &Plan,
    mut wanted: JobRequest,
    now: TimeMs,
) -> Result<Option<Estimate>, Refusal> {
    // A held job is estimated as if it were released.
    wanted.spec.hold = false;
    let begin = wanted.spec.begin.filter(|begin| *begin > now);
    let mut trial = state.clone();
    let job = submit(&mut trial, wanted, now)?;
    let start = begin.unwrap_or(now).max(trial.now());
    let limits = PlanLimits { reservations_max: RESERVATIONS_MAX, window_s: u64::MAX, ..PlanLimits::default() };
    for _ in 0..PLANS_MAX {
        let plan = gpun_sched::plan_after(last_plan, &trial, start, &limits, &BTreeSet::new(), &mut |_| true);
        let placed =
            plan.placements.iter().chain(plan.together.iter().flatten()).find(|placement| placement.job == job);
        if let Some(placed) = placed {
            return Ok(Some(Estimate {
                job,
                start,
                cpus: placed.allocs.iter().map(|alloc| alloc.cpus.len()).sum(),
                nodes: node_names(&trial, placed.allocs.iter().map(|alloc| alloc.node)),
                partition: placed.partition.clone(),
            }));
        }
        if plan.unfinished {
            let commands = plan.placements.into_iter().map(Command::Place).collect();
            trial.apply(Entry { version: ENTRY_VERSION, stamp: start, commands }, &mut Discard);
            continue;
        }
        return estimate_waiting(&trial, &plan, job);
    }
    Ok(None)
}

/// Returns a line for the user of the plain job `wanted`, if it would start much sooner with the request `sealed`.
pub(crate) fn advice_to_seal(
    state: &State,
    last_plan: &Plan,
    wanted: JobRequest,
    sealed: JobSpec,
    now: TimeMs,
) -> Option<String> {
    let start_of = |request| Some(estimate(state, last_plan, request, now).ok()??.start);
    let sealed_start = start_of(JobRequest { spec: sealed, ..wanted.clone() })?;
    let how_much = match start_of(wanted) {
        Some(start) if start < sealed_start.plus_s(MUCH_SOONER_S) => return None,
        Some(start) if start < sealed_start.plus_s(86_400) => {
            format!("up to {} minutes", (start.0 - sealed_start.0) / 60_000)
        }
        _ => "much".to_owned(),
    };
    Some(format!(
        "the job waits for a machine that has your home, and another could start it {how_much} sooner: cancel it, \
         and submit it with --workspace=sync"
    ))
}

/// Reads the estimate from the verdict on a job that a finished plan has not placed.
fn estimate_waiting(state: &State, plan: &Plan, id: JobId) -> Result<Option<Estimate>, Refusal> {
    let Some(job) = state.job(id) else { return Ok(None) };
    let Some(verdict) = plan.verdict(state, job) else { return Ok(None) };
    if let Some(start) = verdict.start_estimate {
        let nodes = node_names(state, verdict.planned_nodes.iter().copied());
        return Ok(Some(reserved_start(state, job, start, nodes)));
    }
    if verdict.needs_down_nodes || !verdict.unavailable_nodes.is_empty() || verdict.reason == Reason::BadConstraints {
        return Err(Refusal::NodeConfigUnavailable);
    }
    Ok(None)
}

/// Submits the job, with an empty script and environment, to the copy of the state.
fn submit(trial: &mut State, wanted: JobRequest, now: TimeMs) -> Result<JobId, Refusal> {
    let JobRequest { owner, submitter, spec, components } = wanted;
    let digest = Digest([0; 32]);
    // The request id must be new, because a known one would be answered with its existing job.
    let mut request = [0xff; 16];
    request[..4].copy_from_slice(&trial.next_job().0.to_be_bytes());
    let submit = Submit {
        request: RequestId(request),
        owner,
        spec,
        script: digest,
        environment: digest,
        blobs: vec![Blob { digest, bytes: Vec::new() }],
        components,
        submitter,
    };
    let commands = vec![Command::Submit(Box::new(submit))];
    let outcomes = trial.apply(Entry { version: ENTRY_VERSION, stamp: now, commands }, &mut Discard);
    match outcomes.into_iter().next() {
        Some(Outcome::Submitted { job }) => Ok(job),
        Some(Outcome::Refused(refusal)) => Err(refusal),
        _ => Err(Refusal::Invalid { what: "the submission".to_owned() }),
    }
}

/// Returns the estimate for a job that the plan has reserved room for.
fn reserved_start(state: &State, job: &Job, start: TimeMs, nodes: Vec<String>) -> Estimate {
    let with_first_node =
        nodes.first().and_then(|node| state.partitions_of(job).find(|partition| partition.has_node(node)));
    let partition = with_first_node.or_else(|| state.partitions_of(job).next());
    let partition = partition.map(|partition| partition.name.clone()).unwrap_or_default();
    Estimate { job: job.id, start, cpus: job.spec.cpus_of_job().max(nodes.len() as u64), nodes, partition }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

    use gpun_core::{
        MemoryMib, TimeLimit, command::Placement, job::NodeAlloc, node::Inventory, partition::Partition,
        settings::Settings,
    };

    use super::*;

    const NOW: TimeMs = TimeMs(1_000_000);

    fn owner() -> Owner {
        Owner { uid: 1000, gid: 1000, ..Owner::default() }
    }

    fn asks(nodes: u32, cpus: u32, limit_s: u64) -> JobSpec {
        JobSpec {
            nodes_min: Some(nodes),
            ntasks: Some(nodes),
            cpus_per_task: Some(cpus),
            time_limit: Some(TimeLimit::Seconds(limit_s)),
            ..JobSpec::default()
        }
    }

    fn wanted(spec: JobSpec) -> JobRequest {
        JobRequest { owner: owner(), submitter: None, spec, components: Vec::new() }
    }

    fn applied(state: &mut State, commands: Vec<Command>) {
        let outcomes = state.apply(Entry { version: ENTRY_VERSION, stamp: NOW, commands }, &mut Discard);
        assert!(!outcomes.iter().any(|outcome| matches!(outcome, Outcome::Refused(_))), "{outcomes:?}");
    }

    fn inventory() -> Inventory {
        Inventory {
            cpus: 4,
            sockets: 1,
            cores_per_socket: 4,
            threads_per_core: 1,
            memory: MemoryMib(1000),
            seals: true,
            has_depot: true,
            ..Inventory::default()
        }
    }

    /// Two nodes of four CPUs, of which a job has all of `n1` for ten minutes.
    fn cluster() -> State {
        let mut state = State::default();
        let settings = Settings { def_mem_per_cpu: Some(MemoryMib(1)), ..Settings::default() };
        let register = |name: &str| Command::RegisterNode { name: name.to_owned(), inventory: Box::new(inventory()) };
        let commands = vec![
            Command::Configure { settings: Box::new(settings), partitions: vec![Partition::all_nodes("main")] },
            register("n1"),
            register("n2"),
        ];
        applied(&mut state, commands);
        fill(&mut state, "n1", 600);
        state
    }

    fn fill(state: &mut State, node: &str, limit_s: u64) {
        let job = submit(state, wanted(asks(1, 4, limit_s)), NOW).expect("accepted");
        let node = state.node_named(node).expect("node").id;
        let alloc = NodeAlloc { node, cpus: (0..4).collect(), memory: MemoryMib(4), tasks: 1, gres: Vec::new() };
        let place = Command::Place(Placement {
            job,
            task: None,
            seen_attempt: gpun_core::Attempt(0),
            partition: "main".to_owned(),
            allocs: vec![alloc],
            time_limit: None,
            priority: None,
            starts_over: false,
        });
        applied(state, vec![place]);
    }

    #[test]
    fn a_plain_job_is_advised_to_become_sealed_if_it_would_start_much_sooner() {
        // The time limit of a job that fills `n2` too, the request, and the words of the advice.
        let rows = [
            (Some(3600), asks(1, 4, 60), None),
            (Some(3600), JobSpec { exclude: vec!["n1".to_owned()], ..asks(1, 4, 60) }, Some("up to 60 minutes sooner")),
            (Some(3600), JobSpec { exclude: vec!["n1".to_owned()], needs_home: true, ..asks(1, 4, 60) }, None),
            (Some(3600), JobSpec { node_list: vec!["n2".to_owned()], ..asks(1, 4, 60) }, None),
            (None, JobSpec { exclude: vec!["n1".to_owned()], ..asks(1, 4, 60) }, None),
        ];
        for (limit_s, spec, words) in rows {
            let mut state = cluster();
            let lab = Inventory { apart: true, ..inventory() };
            applied(&mut state, vec![Command::RegisterNode { name: "lab".to_owned(), inventory: Box::new(lab) }]);
            if let Some(limit_s) = limit_s {
                fill(&mut state, "n2", limit_s);
            }
            let sealed = state.sealed_alternative(&spec);
            let advice = sealed.and_then(|sealed| advice_to_seal(&state, &Plan::default(), wanted(spec), sealed, NOW));
            assert_eq!(advice.is_some(), words.is_some(), "{advice:?}");
            assert!(advice.unwrap_or_default().contains(words.unwrap_or_default()));
        }
    }

    #[test]
    fn a_start_is_told_from_the_plan() {
        let held = JobSpec { hold: true, ..asks(1, 1, 60) };
        let begins = JobSpec { begin: Some(NOW.plus_s(50)), ..asks(1, 1, 60) };
        let on_n1 = JobSpec { node_list: vec!["n1".to_owned()], ..asks(1, 1, 60) };
        // Each row has a job, and its expected start, CPUs and nodes.
        let rows: [(&str, JobSpec, (TimeMs, u64, &[&str])); 5] = [
            ("what is free", asks(1, 2, 60), (NOW, 2, &["n2"])),
            ("held", held, (NOW, 1, &["n2"])),
            ("a begin time", begins, (NOW.plus_s(50), 1, &["n2"])),
            ("both nodes", asks(2, 4, 60), (NOW.plus_s(600), 8, &["n1", "n2"])),
            ("a busy node", on_n1, (NOW.plus_s(600), 1, &["n1"])),
        ];
        for (what, spec, (start, cpus, nodes)) in rows {
            let state = cluster();
            let before = state.fingerprint();
            let got = estimate(&state, &Plan::default(), wanted(spec), NOW).expect("accepted").expect("an estimate");
            assert_eq!((got.start, got.cpus, got.partition.as_str()), (start, cpus, "main"), "{what}");
            assert_eq!(got.nodes, nodes, "{what}");
            assert_eq!(got.job, JobId(2));
            assert_eq!(state.fingerprint(), before, "nothing is submitted");
        }
    }

    #[test]
    fn jobs_that_wait_come_first() {
        let mut state = cluster();
        submit(&mut state, wanted(asks(2, 4, 300)), NOW).expect("accepted");
        let got =
            estimate(&state, &Plan::default(), wanted(asks(2, 1, 60)), NOW).expect("accepted").expect("an estimate");
        assert_eq!(got.start, NOW.plus_s(900));
    }

    #[test]
    fn what_is_refused_is_refused() {
        let unknown = JobSpec { partitions: vec!["none".to_owned()], ..asks(1, 1, 60) };
        for (spec, refusal) in [(asks(3, 1, 60), Refusal::NodeConfigUnavailable), (unknown, Refusal::UnknownPartition)]
        {
            assert_eq!(estimate(&cluster(), &Plan::default(), wanted(spec), NOW), Err(refusal));
        }
    }
}
