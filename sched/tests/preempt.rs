//! Tests which jobs preempt which, and what happens to the preempted ones.

use crate::build::*;
use gpun_core::{
    Command, JobId, NodeId, Outcome,
    accounting::{PreemptMode, QosChange, QosListChange},
    command::{Act, EndKind, JobRef},
    desired::desired,
    job::JobState,
    node::Inventory,
    partition::Partition,
    preempt::{PreemptRules, PreemptType},
    spec::JobSpec,
};

/// Nodes on which the quality of service `high` preempts `low`.
fn by_qos(count: u32, node: Inventory, mode: PreemptMode, grace_s: u32) -> Cluster {
    let mut cluster = Cluster::of(count, node);
    cluster.configure(|settings| settings.preempt = Some(PreemptRules { by: PreemptType::Qos, mode, exempt_s: 0 }));
    cluster.qos("low", QosChange { grace_s: Some(grace_s), ..QosChange::default() });
    cluster.qos("high", QosChange { preempt: QosListChange::Exactly(vec!["low".into()]), ..QosChange::default() });
    cluster
}

fn of(qos: &str, spec: JobSpec) -> JobSpec {
    JobSpec { qos: Some(qos.into()), ..spec }
}

fn run(cluster: &mut Cluster, uid: u32, spec: JobSpec) -> JobId {
    let job = cluster.submit_as(uid, spec);
    cluster.run_plan();
    cluster.launch(job);
    cluster.pass(10);
    job
}

fn victims(cluster: &mut Cluster) -> Vec<JobId> {
    cluster.run_plan().preemptions.iter().flat_map(|one| &one.victims).map(|(job, ..)| *job).collect()
}

#[test]
fn each_mode_frees_the_room_and_does_its_own_to_the_victim() {
    let rows = [
        (PreemptMode::Cancel, None, JobState::Preempted, None),
        (PreemptMode::Requeue, None, JobState::Pending, Some(10)),
        (PreemptMode::Requeue, Some(false), JobState::Preempted, None),
        (PreemptMode::Checkpoint, Some(false), JobState::Pending, Some(0)),
        (PreemptMode::Suspend, None, JobState::Suspended, None),
    ];
    for (mode, requeue, state, lost_s) in rows {
        let mut cluster = by_qos(1, Inventory { cpus: 1, ..cpus(2) }, mode, 0);
        let low = run(&mut cluster, 1, of("low", JobSpec { requeue, ..tasks(1, 1000) }));
        let high = cluster.submit_as(1, of("high", tasks(1, 100)));
        assert_eq!(victims(&mut cluster), [low], "{mode:?}");
        let told = desired(&cluster.state, NodeId(1)).jobs.remove(0);
        match mode {
            PreemptMode::Suspend => assert!(told.suspended),
            PreemptMode::Checkpoint => {
                assert_eq!((told.leaves_s, told.end), (Some(120), None));
                cluster.release(low, &[]);
            }
            _ => {
                assert!(told.is_preempted && told.end.is_some());
                cluster.end_as(low, EndKind::Ordered, None);
            }
        }
        cluster.run_plan();
        assert_eq!((cluster.job(high).state, cluster.job(low).state), (JobState::Running, state), "{mode:?}");
        if let Some(lost_s) = lost_s {
            let moved = cluster.job(low).moved.as_deref().unwrap();
            assert_eq!((moved.lost_s, moved.why.as_str()), (lost_s, "it was preempted by job 2"));
        }
        cluster.end(high);
        cluster.run_plan();
        assert_eq!(cluster.job(low).state == JobState::Running, !state.is_final(), "{mode:?}");
    }
}

#[test]
fn nobody_is_preempted_in_vain_or_twice_for_one_job() {
    let mut cluster = by_qos(2, cpus(4), PreemptMode::Requeue, 60);
    let old = run(&mut cluster, 1, of("low", tasks(3, 1000)));
    run(&mut cluster, 1, of("low", tasks(1, 1000)));
    run(&mut cluster, 1, of("normal", tasks(2, 1000)));
    let young = [(); 2].map(|()| run(&mut cluster, 1, of("low", tasks(1, 1000))));
    let one_node = |count| of("high", JobSpec { nodes_max: Some(1), ..tasks(count, 100) });

    let too_large = cluster.submit(of("high", tasks(7, 100)));
    assert_eq!(victims(&mut cluster), [], "one job cannot give way");
    cluster.act(Act::Cancel(JobRef { job: too_large, tasks: None, component: None }));

    cluster.submit(one_node(3));
    assert_eq!(victims(&mut cluster), [old], "the younger ones would not be enough, and the small one is not needed");
    cluster.pass(30);
    assert_eq!(victims(&mut cluster), [], "it is leaving");
    cluster.submit(one_node(1));
    assert_eq!(victims(&mut cluster), [young[1]], "what is leaving is taken");
    assert!(cluster.job(old).end_order.is_none());
    assert_eq!(cluster.state.next_due(), Some(cluster.now.plus_s(30)));
    cluster.pass(30);
    assert!(cluster.job(old).is_requeuing(), "its grace time is over");
    // A job that ends successfully within its grace time is requeued too.
    cluster.end(young[1]);
    assert_eq!(cluster.job(young[1]).state, JobState::Pending);
}

#[test]
fn a_suspended_job_keeps_its_gpus_and_gets_its_cpus_back_before_anybody_else() {
    let mut cluster = by_qos(1, Inventory { cpus: 2, ..gpus(8, &[("a100", 1)]) }, PreemptMode::Suspend, 0);
    let low = run(&mut cluster, 1, of("low", with_gpus(tasks(2, 1000), None, 1)));
    let jobs = |job| JobRef { job, tasks: None, component: None };
    let wants_gpu = cluster.submit(of("high", with_gpus(tasks(1, 100), None, 1)));
    assert_eq!(victims(&mut cluster), []);
    cluster.act(Act::Cancel(jobs(wants_gpu)));
    let high = cluster.submit(of("high", tasks(1, 100)));
    assert_eq!(victims(&mut cluster), [low]);
    cluster.run_plan();
    cluster.submit(of("normal", tasks(1, 10)));
    assert_eq!(cluster.run_plan().placements, []);
    assert!(matches!(cluster.apply(Command::Act { who: ROOT, act: Act::Resume(jobs(low)) }), Outcome::Refused(_)));
    cluster.end(high);
    assert_eq!(cluster.job(low).state, JobState::Running);
}

#[test]
fn a_higher_tier_preempts_a_lower_one_after_the_exempt_time() {
    let urgent = Partition { priority_tier: Some(2), ..partition("urgent", &[]) };
    let usual = Partition { preempt_mode: Some(PreemptMode::Cancel), ..Partition::all_nodes("usual") };
    let mut cluster = Cluster::new(vec![("n1", cpus(1))], vec![urgent, usual]);
    let rules = PreemptRules { by: PreemptType::Partition, mode: PreemptMode::Off, exempt_s: 60 };
    cluster.configure(|settings| settings.preempt = Some(rules));
    let low = run(&mut cluster, 1, tasks(1, 1000));
    cluster.submit(JobSpec { nice: -100_000, ..tasks(1, 100) });
    cluster.submit(JobSpec { partitions: vec!["urgent".into()], ..tasks(1, 100) });
    assert_eq!(victims(&mut cluster), []);
    cluster.pass(50);
    assert_eq!(victims(&mut cluster), [low]);
    assert_eq!(cluster.job(low).state, JobState::Preempted);
}

#[test]
fn a_lab_displaces_guests_from_its_own_machines_unless_there_is_room_elsewhere() {
    let owned = Inventory { lab: Some("lab".into()), ..cpus(1) };
    let mut cluster = Cluster::new(vec![("n1", owned), ("n2", cpus(1))], vec![Partition::all_nodes("batch")]);
    cluster.account(("lab", 1), None, &[]);
    cluster.account(("group", 1), Some("lab"), &[(1, 1)]);
    cluster.account(("other", 100), None, &[(2, 1)]);
    let guest = run(&mut cluster, 2, tasks(1, 1000));
    run(&mut cluster, 1, tasks(1, 1000));
    assert_eq!(cluster.job(guest).preempted, None);

    cluster.submit_as(3, JobSpec { account: Some("lab".into()), ..tasks(1, 1000) });
    assert_eq!(victims(&mut cluster), [], "naming the account is not being in it");
    let own = cluster.submit_as(1, JobSpec { nice: 50_000, ..tasks(1, 1000) });
    assert_eq!(victims(&mut cluster), [guest]);
    assert_eq!(victims(&mut cluster), []);
    // The guest's node does not answer, so the guest is requeued.
    cluster.pass(135);
    assert!(cluster.job(guest).is_requeuing());
    cluster.end_as(guest, EndKind::Ordered, None);
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), [format!("{own}=n1:1")], "before the guest, whose priority is higher");
}
