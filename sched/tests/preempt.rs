//! Tests which jobs preempt which, and what happens to the preempted ones.

use crate::build::*;
use gpun_core::{
    Command, JobId, NodeId, Outcome,
    accounting::{PreemptMode, QosChange, QosListChange},
    command::{Act, EndKind},
    desired::desired,
    job::JobState,
    node::Inventory,
    partition::Partition,
    preempt::{PreemptRules, PreemptType},
    spec::JobSpec,
};

/// Returns a cluster of identical nodes in which the quality of service `high` preempts `low`.
pub(crate) fn cluster_with_qos_preemption(
    node_count: u32,
    node: Inventory,
    mode: PreemptMode,
    grace_s: u32,
) -> Cluster {
    let mut cluster = Cluster::uniform(node_count, node);
    cluster.configure(|settings| settings.preempt = Some(PreemptRules { by: PreemptType::Qos, mode, exempt_s: 0 }));
    cluster.add_qos("low", QosChange { grace_s: Some(grace_s), ..QosChange::default() });
    cluster.add_qos("high", QosChange { preempt: QosListChange::Exactly(vec!["low".into()]), ..QosChange::default() });
    cluster
}

/// Submits and launches a job, and lets it run for ten seconds.
pub(crate) fn start_job(cluster: &mut Cluster, uid: u32, spec: JobSpec) -> JobId {
    let job = cluster.submit_as(uid, spec);
    cluster.run_plan();
    cluster.launch(job);
    cluster.advance(10);
    job
}

/// Runs a plan, and returns the jobs that it preempts.
pub(crate) fn plan_victims(cluster: &mut Cluster) -> Vec<JobId> {
    let plan = cluster.run_plan();
    plan.preemptions.iter().flat_map(|preemption| &preemption.victims).map(|(job, ..)| *job).collect()
}

#[test]
fn each_mode_frees_the_room_and_does_its_own_to_the_victim() {
    // Each row has the mode, the victim's `requeue` option, its state afterwards, and the run time that it loses.
    let rows = [
        (PreemptMode::Cancel, None, JobState::Preempted, None),
        (PreemptMode::Requeue, None, JobState::Pending, Some(10)),
        (PreemptMode::Requeue, Some(false), JobState::Preempted, None),
        (PreemptMode::Checkpoint, Some(false), JobState::Pending, Some(0)),
        (PreemptMode::Suspend, None, JobState::Suspended, None),
    ];
    for (mode, requeue, state, lost_s) in rows {
        let mut cluster = cluster_with_qos_preemption(1, Inventory { cpus: 1, ..cpu_node(2) }, mode, 0);
        let low = start_job(&mut cluster, 1, in_qos("low", JobSpec { requeue, ..task_job(1, 1000) }));
        let high = cluster.submit_as(1, in_qos("high", task_job(1, 100)));
        assert_eq!(plan_victims(&mut cluster), [low], "{mode:?}");

        // The victim's node receives its orders and carries them out.
        let orders = desired(&cluster.state, NodeId(1)).jobs.remove(0);
        match mode {
            PreemptMode::Suspend => assert!(orders.suspended),
            PreemptMode::Checkpoint => {
                assert_eq!((orders.leaves_s, orders.end), (Some(120), None));
                cluster.end_with_checkpoint(low, &[]);
            }
            _ => {
                assert!(orders.is_preempted && orders.end.is_some());
                cluster.end_as(low, EndKind::Ordered, None);
            }
        }

        cluster.run_plan();
        assert_eq!((cluster.job(high).state, cluster.job(low).state), (JobState::Running, state), "{mode:?}");
        if let Some(lost_s) = lost_s {
            let moved = cluster.job(low).moved.as_deref().unwrap();
            assert_eq!((moved.lost_s, moved.why.as_str()), (lost_s, "it was preempted by job 2"));
        }

        // A victim that has not ended runs again after the preemptor.
        cluster.end(high);
        cluster.run_plan();
        assert_eq!(cluster.job(low).state == JobState::Running, !state.is_final(), "{mode:?}");
    }
}

#[test]
fn nobody_is_preempted_in_vain_or_twice_for_one_job() {
    let mut cluster = cluster_with_qos_preemption(2, cpu_node(4), PreemptMode::Requeue, 60);
    let old = start_job(&mut cluster, 1, in_qos("low", task_job(3, 1000)));
    start_job(&mut cluster, 1, in_qos("low", task_job(1, 1000)));
    start_job(&mut cluster, 1, in_qos("normal", task_job(2, 1000)));
    start_job(&mut cluster, 1, in_qos("low", task_job(1, 1000)));
    let youngest = start_job(&mut cluster, 1, in_qos("low", task_job(1, 1000)));

    let too_large = cluster.submit(in_qos("high", task_job(7, 100)));
    assert_eq!(
        plan_victims(&mut cluster),
        [],
        "the job in `normal` cannot be preempted, and the others free too little"
    );
    cluster.cancel(too_large);

    cluster.submit(in_qos("high", JobSpec { nodes_max: Some(1), ..task_job(3, 100) }));
    assert_eq!(plan_victims(&mut cluster), [old], "the younger jobs free too little, and the small one is not needed");
    cluster.advance(30);
    assert_eq!(plan_victims(&mut cluster), [], "the victim is still in its grace time");

    cluster.submit(in_qos("high", JobSpec { nodes_max: Some(1), ..task_job(1, 100) }));
    assert_eq!(plan_victims(&mut cluster), [youngest], "the first victim's CPUs are already claimed");

    // The first victim keeps running for the remaining half of its grace time.
    assert!(cluster.job(old).end_order.is_none());
    assert_eq!(cluster.state.next_due(), Some(cluster.now.plus_s(30)));
    cluster.advance(30);
    assert!(cluster.job(old).is_requeuing(), "the grace time is over");

    // A job that ends successfully within its grace time is requeued too.
    cluster.end(youngest);
    assert_eq!(cluster.job(youngest).state, JobState::Pending);
}

#[test]
fn a_suspended_job_keeps_its_gpus_and_gets_its_cpus_back_before_anybody_else() {
    let mut cluster =
        cluster_with_qos_preemption(1, Inventory { cpus: 2, ..gpu_node(8, &[("a100", 1)]) }, PreemptMode::Suspend, 0);
    let low = start_job(&mut cluster, 1, in_qos("low", with_gpus(task_job(2, 1000), None, 1)));

    // A suspension would not free the GPU.
    let wants_gpu = cluster.submit(in_qos("high", with_gpus(task_job(1, 100), None, 1)));
    assert_eq!(plan_victims(&mut cluster), []);
    cluster.cancel(wants_gpu);

    let high = cluster.submit(in_qos("high", task_job(1, 100)));
    assert_eq!(plan_victims(&mut cluster), [low]);
    cluster.run_plan();

    // One CPU is idle, but it is kept for the suspended job, which not even root can resume yet.
    cluster.submit(in_qos("normal", task_job(1, 10)));
    assert_eq!(cluster.run_plan().placements, []);
    let resumed = cluster.apply(Command::Act { who: ROOT, act: Act::Resume(job_ref(low)) });
    assert!(matches!(resumed, Outcome::Refused(_)));

    cluster.end(high);
    assert_eq!(cluster.job(low).state, JobState::Running);
}

#[test]
fn a_higher_tier_preempts_a_lower_one_after_the_exempt_time() {
    let urgent = Partition { priority_tier: Some(2), ..partition("urgent", &[]) };
    let usual = Partition { preempt_mode: Some(PreemptMode::Cancel), ..Partition::all_nodes("usual") };
    let mut cluster = Cluster::new(vec![("n1", cpu_node(1))], vec![urgent, usual]);
    let rules = PreemptRules { by: PreemptType::Partition, mode: PreemptMode::Off, exempt_s: 60 };
    cluster.configure(|settings| settings.preempt = Some(rules));
    let low = start_job(&mut cluster, 1, task_job(1, 1000));

    // Neither a higher priority nor a higher tier preempts a job that has run for less than 60 s.
    cluster.submit(JobSpec { nice: -100_000, ..task_job(1, 100) });
    cluster.submit(in_partition("urgent", task_job(1, 100)));
    assert_eq!(plan_victims(&mut cluster), []);

    cluster.advance(50);
    assert_eq!(plan_victims(&mut cluster), [low]);
    assert_eq!(cluster.job(low).state, JobState::Preempted);
}

#[test]
fn a_lab_displaces_guests_from_its_own_machines_unless_there_is_room_elsewhere() {
    let owned = Inventory { lab: Some("lab".into()), ..cpu_node(1) };
    let mut cluster = Cluster::with_nodes(vec![("n1", owned), ("n2", cpu_node(1))]);
    cluster.add_account("lab", 1, None, &[]);
    cluster.add_account("group", 1, Some("lab"), &[(1, 1)]);
    cluster.add_account("other", 100, None, &[(2, 1)]);

    // The guest takes the lab's machine. The lab's first job finds room on the other one.
    let guest = start_job(&mut cluster, 2, task_job(1, 1000));
    start_job(&mut cluster, 1, task_job(1, 1000));
    assert_eq!(cluster.job(guest).preempted, None);

    let naming = |account: &str| JobSpec { account: Some(account.into()), ..task_job(1, 1000) };
    cluster.uid = 3;
    assert_eq!(cluster.try_submit(naming("lab")), gpun_core::Outcome::Refused(gpun_core::Refusal::Account));
    cluster.submit_as(3, naming("group"));
    assert_eq!(plan_victims(&mut cluster), [], "a user who only names the account is not a member of the lab");

    let own = cluster.submit_as(1, JobSpec { nice: 50_000, ..task_job(1, 1000) });
    assert_eq!(plan_victims(&mut cluster), [guest]);
    assert_eq!(plan_victims(&mut cluster), []);

    // The guest's node does not answer, so the guest is requeued.
    cluster.advance(135);
    assert!(cluster.job(guest).is_requeuing());
    cluster.end_as(guest, EndKind::Ordered, None);
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), [format!("{own}=n1:1")], "the lab's job goes first despite its lower priority");
}

/// Returns a lab's machine of three CPUs. User 1 is of the lab, and `high` suspends `low`.
fn labs_machine() -> Cluster {
    let node = Inventory { lab: Some("lab".into()), ..cpu_node(3) };
    let mut cluster = cluster_with_qos_preemption(1, node, PreemptMode::Suspend, 0);
    cluster.add_account("lab", 1, None, &[(1, 1)]);
    cluster
}

/// Starts a job of user 2 on all CPUs of [`labs_machine`], and then one of user 3 on one CPU, which suspends it.
fn suspend_by_preemption(cluster: &mut Cluster) -> [JobId; 2] {
    let low = start_job(cluster, 2, in_qos("low", with_memory(task_job(3, 1000), 1)));
    let high = cluster.submit_as(3, in_qos("high", task_job(1, 1000)));
    assert_eq!(plan_victims(cluster), [low]);
    cluster.run_plan();
    cluster.launch(high);
    cluster.advance(20);
    [low, high]
}

fn bar(cluster: &mut Cluster, uid: u32) {
    cluster.act(Act::Bar { name: format!("u{uid}"), uid: Some(uid) });
}

#[test]
fn every_kind_of_guest_leaves_for_the_lab_in_one_grace_period() {
    let guests: [fn(&mut Cluster) -> Vec<JobId>; 4] = [
        |cluster| {
            cluster.uid = 2;
            let leader = cluster.submit_het(&[task_job(2, 1000), task_job(1, 1000)]);
            cluster.run_plan();
            vec![leader, JobId(leader.0 + 1)]
        },
        |cluster| {
            let job = start_job(cluster, 2, task_job(3, 1000));
            bar(cluster, 2);
            vec![job]
        },
        |cluster| {
            let job = start_job(cluster, 2, task_job(3, 1000));
            cluster.act(Act::Suspend(job_ref(job)));
            vec![job]
        },
        |cluster| suspend_by_preemption(cluster).into(),
    ];
    for (row, start_guests) in guests.into_iter().enumerate() {
        for cpus in [&[1][..], &[3], &[1, 1], &[1, 2]] {
            let mut cluster = labs_machine();
            let guests = start_guests(&mut cluster);
            let own = submit_components(&mut cluster, 1, cpus);
            cluster.run_plan();
            cluster.advance(135);
            for guest in guests {
                if cluster.job(guest).end_order.is_some() {
                    let why = cluster.job(guest).moved.as_ref().map(|moved| moved.why.clone());
                    let is_by = |own| why == Some(format!("it was preempted by job {own}"));
                    assert!(own.iter().any(is_by), "row {row}, {cpus:?} CPUs: {why:?}");
                    cluster.end_as(guest, EndKind::Ordered, None);
                }
            }
            cluster.run_plan();
            assert!(are_running(&cluster, &own), "row {row}, {cpus:?} CPUs");
        }
    }
}

/// Submits a job with a component for each number of CPUs, and returns their ids.
fn submit_components(cluster: &mut Cluster, uid: u32, cpus: &[u32]) -> Vec<JobId> {
    cluster.uid = uid;
    let specs: Vec<_> = cpus.iter().map(|&cpus| with_memory(task_job(cpus, 100), 1)).collect();
    let leader = cluster.submit_het(&specs);
    (leader.0..).take(cpus.len()).map(JobId).collect()
}

fn are_running(cluster: &Cluster, jobs: &[JobId]) -> bool {
    jobs.iter().all(|job| cluster.job(*job).state == JobState::Running)
}

#[test]
fn a_heterogeneous_job_preempts_only_if_all_its_components_then_fit() {
    let mut cluster = labs_machine();
    let own = start_job(&mut cluster, 1, with_memory(task_job(1, 1000), 1));
    let guest = start_job(&mut cluster, 2, with_memory(task_job(1, 1000), 1));
    let components = submit_components(&mut cluster, 1, &[2, 1]);
    assert_eq!(plan_victims(&mut cluster), []);

    // The free CPUs are held while the guest leaves, and no further victim is chosen.
    cluster.end(own);
    assert_eq!(plan_victims(&mut cluster), [guest]);
    let later = cluster.submit_as(3, with_memory(task_job(1, 10), 1));
    assert_eq!(plan_victims(&mut cluster), []);
    assert_eq!(cluster.job(later).state, JobState::Pending);
    cluster.advance(135);
    cluster.end_as(guest, EndKind::Ordered, None);
    cluster.run_plan();
    assert!(are_running(&cluster, &components));
}

#[test]
fn a_labs_heterogeneous_job_displaces_guests_only_if_it_does_not_fit_elsewhere() {
    for (cpus, does_displace) in [([1, 1], false), ([2, 1], true), ([3, 2], true)] {
        let mut cluster = labs_machine();
        let guest = start_job(&mut cluster, 2, task_job(3, 1000));
        cluster.register_node("other", cpu_node(2));
        let components = submit_components(&mut cluster, 1, &cpus);
        assert_eq!(plan_victims(&mut cluster).contains(&guest), does_displace, "{cpus:?}");
        if does_displace {
            cluster.advance(135);
            cluster.end_as(guest, EndKind::Ordered, None);
            cluster.run_plan();
        }
        assert!(are_running(&cluster, &components), "{cpus:?}");
    }
}

#[test]
fn a_labs_heterogeneous_job_displaces_no_guest_in_vain() {
    // Columns: the free CPUs outside the lab, the components' CPUs, and how many guests have to leave.
    for (free, cpus, expected) in [(2, [1, 2], 1), (2, [2, 1], 1), (0, [1, 2], 3), (0, [2, 1], 3), (1, [3, 2], 5)] {
        for leaves_first in 0..expected {
            let mut cluster = labs_machine();
            cluster.register_node("lab2", Inventory { lab: Some("lab".into()), ..cpu_node(2) });
            for _ in 0..5 {
                start_job(&mut cluster, 2, with_memory(task_job(1, 1000), 1));
            }
            if free > 0 {
                cluster.register_node("other", cpu_node(free));
            }
            let components = submit_components(&mut cluster, 1, &cpus);
            let mut victims = plan_victims(&mut cluster);
            assert_eq!(victims.len(), expected, "{free} {cpus:?}");
            victims.rotate_left(leaves_first);
            for victim in victims {
                cluster.end_with_checkpoint(victim, &[]);
                assert_eq!(plan_victims(&mut cluster), [], "{free} {cpus:?} {leaves_first}");
            }
            assert!(are_running(&cluster, &components), "{free} {cpus:?} {leaves_first}");
        }
    }
}

#[test]
fn components_that_never_fit_together_get_no_expected_start() {
    let mut cluster = labs_machine();
    for component in submit_components(&mut cluster, 2, &[2, 2]) {
        assert_eq!(cluster.verdict(component).start_estimate, None);
    }
}

#[test]
fn a_component_leaves_a_later_one_its_only_node() {
    for named in ["n1", "n2"] {
        let mut cluster = cluster_with_qos_preemption(2, cpu_node(2), PreemptMode::Requeue, 0);
        let leader = cluster.submit_het(&[task_job(1, 100), on_nodes(task_job(2, 100), &[named])]);
        cluster.run_plan();
        assert!(are_running(&cluster, &[leader, JobId(leader.0 + 1)]), "{named}");
    }
}

#[test]
fn a_barred_users_job_resumes_only_when_the_bar_is_lifted() {
    let mut cluster = labs_machine();
    let [low, high] = suspend_by_preemption(&mut cluster);
    bar(&mut cluster, 2);
    cluster.end(high);
    let resumed = cluster.apply(Command::Act { who: ROOT, act: Act::Resume(job_ref(low)) });
    assert!(matches!(resumed, Outcome::Refused(_)) && cluster.job(low).state == JobState::Suspended);
    cluster.act(Act::LiftBar { name: "u2".into() });
    assert_eq!(cluster.job(low).state, JobState::Running);

    // A name is barred before it has an account.
    cluster.act(Act::Bar { name: "u2".into(), uid: None });
    cluster.apply_ok(Command::SetUserId { name: "u2".into(), uid: Some(2) });
    assert_eq!(cluster.job(low).state, JobState::Suspended);
}
