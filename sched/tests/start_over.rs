//! Tests the choice between waiting for a machine that can restore a checkpoint and starting again on another.

use gpun_core::{
    IndexSet, JobId,
    checkpoint::Checkpoint,
    command::{EndKind, JobEvent, PartEndReport},
    job::ExitStatus,
    moves::{Course, RestartRisk},
    node::Inventory,
    partition::Partition,
    spec::JobSpec,
};
use gpun_sched::PlanLimits;

use crate::{build::*, data::with_data};

const SAVED_S: u64 = 3600;

fn machine(processor: &str) -> Inventory {
    Inventory {
        processor: strings(&[processor]),
        cpuid: strings(&["cpuid_sm3"]),
        has_depot: true,
        seals: true,
        ..cpu_node(1)
    }
}

fn long_job() -> JobSpec {
    task_job(1, 10 * SAVED_S)
}

/// Runs a job on the AMD machine `name`, whose owner then takes it back for `away_s` seconds or for good.
fn evict(cluster: &mut Cluster, name: &str, spec: JobSpec, away_s: Option<u64>) -> JobId {
    cluster.register_node(name, machine("amd"));
    let job = cluster.submit(spec);
    cluster.run_plan();
    cluster.launch(job);
    let until = away_s.map(|seconds| cluster.now.plus_s(seconds));
    cluster.register_node(name, taken_back(machine("amd"), IndexSet::default(), until));
    let checkpoint = Checkpoint { ran_s: SAVED_S, processor: strings(&["amd"]), ..cluster.checkpoint() };
    cluster.end_as(job, EndKind::Released, Some(checkpoint));
    job
}

/// Adds an AMD machine that another job has for `seconds`.
fn add_busy_amd(cluster: &mut Cluster, seconds: u64) {
    cluster.register_node("busy", machine("amd"));
    let other = cluster.submit(on_nodes(task_job(1, seconds), &["busy"]));
    cluster.run_plan();
    cluster.launch(other);
}

fn course(cluster: &Cluster, job: JobId) -> Option<Course> {
    let job = cluster.job(job);
    job.run.as_ref().and(job.moved.as_ref()).map(|moved| moved.course)
}

#[test]
fn a_job_waits_beside_an_idle_machine_only_if_that_finishes_sooner() {
    // Each row has the time until another AMD machine is free, and until its own is lent again.
    let rows = [
        (None, None, false),
        (Some(SAVED_S - 1), None, true),
        (Some(SAVED_S + 1), None, false),
        (None, Some(SAVED_S - 1), true),
        (None, Some(SAVED_S + 1), false),
    ];
    for (busy_s, away_s, waits) in rows {
        let mut cluster = Cluster::with_nodes(Vec::new());
        if let Some(seconds) = busy_s {
            add_busy_amd(&mut cluster, seconds);
        }
        let job = evict(&mut cluster, "n1", long_job(), away_s);
        cluster.register_node("n2", machine("intel"));
        let plan = cluster.run_plan();
        assert_eq!(course(&cluster, job), (!waits).then_some(Course::StartsAgain), "{busy_s:?} {away_s:?}");
        let expected = plan.verdicts.get(&job).and_then(|verdict| verdict.start_estimate);
        assert_eq!(expected, waits.then(|| cluster.now.plus_s(SAVED_S - 1)), "{busy_s:?} {away_s:?}");
    }
}

#[test]
fn a_machine_that_is_overdue_is_no_longer_expected() {
    let mut cluster = Cluster::with_nodes(Vec::new());
    let job = evict(&mut cluster, "n1", long_job(), Some(60));
    cluster.register_node("n2", machine("intel"));
    for (seconds, expected) in [(0, None), (69, None), (1, Some(Course::StartsAgain))] {
        cluster.advance(seconds);
        cluster.run_plan();
        assert_eq!(course(&cluster, job), expected);
    }
}

#[test]
fn a_checkpoint_is_kept_until_the_job_starts() {
    let mut cluster = Cluster::with_nodes(vec![("n2", machine("intel"))]);
    let other = cluster.submit(long_job());
    cluster.run_plan();
    cluster.launch(other);
    let job = evict(&mut cluster, "n1", long_job(), None);
    cluster.advance(2 * SAVED_S);
    let planned = cluster.run_plan().verdicts[&job].planned_nodes.clone();
    assert_eq!(cluster.node_name(planned[0]), "n2");

    cluster.end(other);
    cluster.register_node("n1", machine("amd"));
    cluster.run_plan();
    assert_eq!(course(&cluster, job), Some(Course::Continues));
}

#[test]
fn a_job_that_cannot_start_again_in_time_or_at_all_waits() {
    let deadline = Some(START.plus_s(10 * SAVED_S + 60));
    for spec in [
        JobSpec { requeue: Some(false), ..long_job() },
        JobSpec { session: true, ..long_job() },
        JobSpec { deadline, ..long_job() },
    ] {
        let mut cluster = Cluster::with_nodes(Vec::new());
        let job = evict(&mut cluster, "n1", spec.clone(), None);
        cluster.advance(600);
        cluster.register_node("n2", machine("intel"));
        cluster.run_plan();
        assert!(cluster.job(job).run.is_none() && cluster.job(job).continues(), "{spec:?}");
    }
}

#[test]
fn two_jobs_do_not_count_on_one_machine() {
    for limits in [PlanLimits::default(), PlanLimits { window_s: 1, reservations_max: 1, ..PlanLimits::default() }] {
        let mut cluster = Cluster::with_nodes(Vec::new());
        add_busy_amd(&mut cluster, 60);
        // The first job does not take the second's machine.
        cluster.register_node("n2", machine("amd"));
        evict(&mut cluster, "n1", JobSpec { exclude: strings(&["n2"]), ..long_job() }, None);
        let second = evict(&mut cluster, "n2", long_job(), None);
        cluster.register_node("n3", machine("intel"));
        let plan = gpun_sched::plan(&cluster.state, cluster.now, &limits);
        assert_eq!(cluster.starts(&plan), [format!("{second}=n3:1")]);
    }
}

#[test]
fn a_failed_restore_is_tried_again_unless_another_machine_is_expected_in_time() {
    for (busy_s, waits) in [(SAVED_S - 1, true), (SAVED_S + 1, false)] {
        let mut cluster = Cluster::with_nodes(Vec::new());
        add_busy_amd(&mut cluster, busy_s);
        let job = evict(&mut cluster, "n1", long_job(), None);
        cluster.register_node("n2", machine("amd"));
        cluster.run_plan();
        cluster.end_as(job, EndKind::RestoreFailed, None);
        cluster.register_node("n3", machine("intel"));
        cluster.run_plan();
        assert_eq!(course(&cluster, job), (!waits).then_some(Course::Continues), "{busy_s}");
    }
}

#[test]
fn a_restore_in_another_partition_comes_before_a_new_start() {
    let first = Partition { priority_tier: Some(2), ..partition("first", &["n1", "n2"]) };
    let mut cluster = Cluster::new(Vec::new(), vec![first, partition("second", &["n3"])]);
    let job = evict(&mut cluster, "n1", JobSpec { partitions: strings(&["first", "second"]), ..long_job() }, None);
    cluster.register_node("n2", machine("intel"));
    cluster.register_node("n3", machine("amd"));
    cluster.run_plan();
    assert_eq!(course(&cluster, job), Some(Course::Continues));
}

/// On its lab's machines the job is planned first, and so expects the machine that an older job gets in the end.
#[test]
fn a_job_takes_the_machine_from_which_it_has_displaced_a_guest() {
    let mut cluster = Cluster::with_nodes(Vec::new());
    cluster.add_account("lab", 1, None, &[(1, 1)]);
    cluster.add_account("other", 100, None, &[(2, 1)]);
    cluster.uid = 2;
    add_busy_amd(&mut cluster, 60);
    cluster.submit(on_nodes(long_job(), &["busy"]));
    cluster.uid = 1;
    let job = evict(&mut cluster, "n1", JobSpec { nice: 50_000, ..long_job() }, None);
    cluster.register_node("own", Inventory { lab: Some("lab".into()), ..machine("intel") });
    let guest = cluster.submit_as(2, long_job());

    assert_eq!(placed_jobs(&cluster.run_plan()), [guest]);
    assert_eq!(cluster.run_plan().preemptions.len(), 1);
    cluster.run_plan();
    cluster.end_as(guest, EndKind::Released, None);
    assert_eq!(placed_jobs(&cluster.run_plan()), [job]);
}

/// Returns a cluster in which a job has left the AMD machine n1, and has started again on the Intel machine n2.
fn started_again(spec: JobSpec) -> (Cluster, JobId) {
    let mut cluster = Cluster::with_nodes(Vec::new());
    let job = evict(&mut cluster, "n1", spec, None);
    cluster.register_node("n2", machine("intel"));
    cluster.run_plan();
    cluster.launch(job);
    (cluster, job)
}

#[test]
fn a_sealed_job_goes_back_to_its_checkpoint_until_it_has_caught_up() {
    // Each row says whether the job is sealed, how long its new run has lasted, and whether that has resumed.
    let rows = [
        (true, 60, false, true),
        (true, SAVED_S - 61, false, true),
        (true, SAVED_S - 60, false, false),
        (true, 60, true, false),
        (false, 60, false, false),
    ];
    for row @ (is_sealed, ran_s, has_resumed, goes_back) in rows {
        let (mut cluster, job) = started_again(if is_sealed { with_data(long_job(), &[]) } else { long_job() });
        cluster.advance(ran_s);
        if has_resumed {
            cluster.report(job, JobEvent::Resumed);
        }
        assert!(cluster.run_plan().go_backs.is_empty());
        cluster.register_node("n1", machine("amd"));
        assert_eq!(cluster.run_plan().go_backs.len(), usize::from(goes_back), "{row:?}");
        if goes_back {
            cluster.submit(long_job());
            assert_eq!(placed_jobs(&cluster.run_plan()), [], "its room is kept");
            cluster.end_as(job, EndKind::Ordered, None);
            cluster.run_plan();
            let (run, moved) = cluster.job(job).run.as_ref().zip(cluster.job(job).moved.as_ref()).unwrap();
            let found = (cluster.node_name(run.allocs[0].node), run.resumed_s, moved.course, moved.lost_s);
            assert_eq!(found, ("n1", Some(SAVED_S), Course::GoesBack, ran_s));
        }
    }
}

#[test]
fn a_job_whose_new_start_fails_waits_for_its_spare() {
    // Each row says how long before its failure the new run has read its files, and whether the job goes back.
    for (read_s, goes_back) in [(None, true), (Some(0), true), (Some(60), false)] {
        let (mut cluster, job) = started_again(with_data(long_job(), &[]));
        if let Some(seconds) = read_s {
            cluster.report(job, JobEvent::Resumed);
            cluster.advance(seconds);
        }
        let exit = ExitStatus { code: 1, signal: 0 };
        cluster.report(job, JobEvent::Ended(PartEndReport { at: cluster.now, exit, ..PartEndReport::default() }));
        assert_eq!(placed_jobs(&cluster.run_plan()), []);
        cluster.register_node("n1", machine("amd"));
        cluster.run_plan();
        let resumed_s = cluster.job(job).run.as_ref().and_then(|run| run.resumed_s);
        assert_eq!(resumed_s, goes_back.then_some(SAVED_S), "{read_s:?}");
    }
}

#[test]
fn a_spare_outlasts_a_shorter_runs_checkpoint_and_delays_no_waiting_job() {
    let (mut cluster, job) = started_again(with_data(long_job(), &[]));
    cluster.advance(600);
    cluster.register_node("n2", taken_back(machine("intel"), IndexSet::default(), None));
    let manifest = gpun_core::Digest([8; 32]);
    let shorter = Checkpoint { manifest, ran_s: 600, processor: strings(&["intel"]), ..cluster.checkpoint() };
    cluster.end_as(job, EndKind::Released, Some(shorter));
    cluster.register_node("n3", machine("third"));
    cluster.run_plan();
    cluster.launch(job);

    let other = cluster.submit(long_job());
    cluster.register_node("n1", machine("amd"));
    let plan = cluster.run_plan();
    assert_eq!((placed_jobs(&plan), plan.go_backs), (vec![other], vec![]));

    // It takes the spare at once if it is placed on a machine that fits.
    cluster.end(other);
    cluster.register_node("n3", taken_back(machine("third"), IndexSet::default(), None));
    cluster.end_as(job, EndKind::Released, None);
    cluster.run_plan();
    assert_eq!(cluster.job(job).run.as_ref().unwrap().resumed_s, Some(SAVED_S));
}

#[test]
fn a_job_is_likely_to_start_again_only_if_all_other_machines_in_service_are_unlike() {
    let no_requeue = JobSpec { requeue: Some(false), ..long_job() };
    let rows: [(_, &[&str], _); 6] = [
        (long_job(), &["intel"], RestartRisk::Likely),
        (long_job(), &["intel", "drained"], RestartRisk::Likely),
        (long_job(), &["intel", "amd"], RestartRisk::Possible),
        (long_job(), &["amd"], RestartRisk::None),
        (long_job(), &[], RestartRisk::None),
        (no_requeue, &["intel"], RestartRisk::None),
    ];
    for (spec, others, expected) in rows {
        let mut cluster = Cluster::with_nodes(vec![("n1", machine("amd"))]);
        let job = cluster.submit(spec);
        cluster.run_plan();
        for processor in others {
            let drained = taken_back(machine("amd"), IndexSet::default(), None);
            cluster.register_node(processor, if *processor == "drained" { drained } else { machine(processor) });
        }
        assert_eq!(cluster.state.restart_risk(cluster.job(job)), expected, "{others:?}");
    }
}
