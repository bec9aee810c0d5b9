//! Tests where jobs with data folders run, what they wait for, and what their users are told.

use gpun_core::{
    Command, Digest, JobId, Outcome, Refusal,
    checkpoint::CheckpointOptions,
    client::Client,
    command::{JobEvent, JobReport},
    depot::{DataAccess, DataFolder, PinnedImage, Workspace},
    desired::desired,
    interval::INTERVAL_MIN_S,
    job::{Job, Owner},
    node::Inventory,
    partition::Partition,
    prefetch::ATTEMPT_AHEAD,
    spec::JobSpec,
};
use gpun_sched::Shortage;

use crate::build::*;

/// Returns a node with one GPU that runs sealed jobs with data.
fn node() -> Inventory {
    Inventory { has_depot: true, seals: true, fetches_ahead: true, runs_projects: true, ..gpu_node(4, &[("rtx", 1)]) }
}

fn gpu_job() -> JobSpec {
    with_gpus(task_job(1, 3600), None, 1)
}

/// Returns a sealed job with a folder `/N` for each number and size in MiB. Its image is tiny.
pub(crate) fn with_data(spec: JobSpec, folders: &[(u8, u64)]) -> JobSpec {
    let digest = Digest([0; 32]);
    let image = PinnedImage { digest, bytes: 1, architectures: Vec::new(), is_sent: true, is_there: true, cuda: None };
    let mut workspace = Workspace { porter: "n1".into(), list: Some(digest), ..Workspace::default() };
    for &(number, mib) in folders {
        let path = format!("/{number}");
        let list = Digest([number; 32]);
        workspace.folders.push(DataFolder { path, list, bytes: mib << 20, access: DataAccess::ReadOnly });
    }
    JobSpec {
        nodes_max: Some(1),
        container_image: Some("/image".into()),
        image: Some(Box::new(image)),
        workspace: Some(Box::new(workspace)),
        ..spec
    }
}

/// Runs a job with these folders on a node, to its end.
fn bring_data(cluster: &mut Cluster, name: &str, folders: &[(u8, u64)]) {
    let job = cluster.submit(on_nodes(with_data(task_job(1, 60), folders), &[name]));
    assert_eq!(placed_jobs(&cluster.run_plan()), [job]);
    cluster.launch(job);
    cluster.end(job);
}

/// Makes and applies a plan, and returns the nodes of its placements.
fn next_nodes(cluster: &mut Cluster) -> Vec<String> {
    let plan = cluster.run_plan();
    plan.placements.iter().map(|placement| cluster.node_name(placement.allocs[0].node).to_owned()).collect()
}

fn report_fetched(cluster: &mut Cluster, job: JobId) {
    let node = cluster.state.node_named("n1").unwrap().id;
    let reports = vec![JobReport { job, attempt: ATTEMPT_AHEAD, event: JobEvent::ImageFetched }];
    cluster.apply_ok(Command::Report { node, reports });
}

#[test]
fn among_equal_nodes_the_one_with_most_of_the_data_is_preferred() {
    type Prepare = fn(&mut Cluster);
    let rows: [(&str, Prepare, &str); 7] = [
        ("all are equal", |_| {}, "n3"),
        ("the best is heavier", |cluster| cluster.register_node("n3", Inventory { weight: 5, ..node() }), "n2"),
        ("the best is too small", |cluster| cluster.register_node("n3", Inventory { cpus: 1, ..node() }), "n2"),
        ("another is apart", |cluster| cluster.register_node("n4", Inventory { apart: true, ..node() }), "n4"),
        ("the data is another user's", |cluster| cluster.uid = 1001, "n1"),
        ("the data was there long ago", |cluster| cluster.advance(86_400), "n1"),
        ("other data has displaced it", displace_data_of_n3, "n2"),
    ];
    for (what, prepare, expected) in rows {
        let mut cluster = Cluster::uniform(3, node());
        bring_data(&mut cluster, "n2", &[(1, 10)]);
        bring_data(&mut cluster, "n3", &[(2, 20)]);
        prepare(&mut cluster);
        cluster.submit(with_data(task_job(2, 60), &[(1, 10), (2, 20)]));
        assert_eq!(next_nodes(&mut cluster), [expected], "{what}");
    }
}

fn displace_data_of_n3(cluster: &mut Cluster) {
    let folders: Vec<(u8, u64)> = (100..164).map(|number| (number, 1)).collect();
    bring_data(cluster, "n3", &folders);
}

#[test]
fn no_job_waits_for_the_node_that_has_its_data() {
    let mut cluster = Cluster::uniform(3, node());
    bring_data(&mut cluster, "n3", &[(1, 10)]);
    cluster.submit(as_array(with_data(task_job(4, 60), &[(1, 10)]), 1, 3, None));
    assert_eq!(next_nodes(&mut cluster), ["n3", "n1", "n2"]);
}

#[test]
fn a_gpu_job_waits_only_for_data_that_its_node_lacks() {
    let mut cluster = Cluster::uniform(1, node());
    bring_data(&mut cluster, "n1", &[(1, 100)]);
    let n1 = cluster.state.node_named("n1").unwrap().id;
    // Each row runs after those before it, and the last folder of a row is new if the job waits.
    let rows: [(&[(u8, u64)], bool); 5] = [
        (&[(1, 100)], false),
        (&[(1, 100), (2, 100)], true),
        (&[(2, 100)], false),
        (&[(2, 100), (3, 1)], false),
        (&[(4, 100)], true),
    ];
    for (folders, waits) in rows {
        let job = cluster.submit(with_data(gpu_job(), folders));
        if waits {
            // The second plan must not repeat the order of the first.
            for orders in [1, 0] {
                let plan = cluster.run_plan();
                assert_eq!((plan.placements.len(), plan.fetches.len()), (0, orders), "{folders:?}");
            }
            let lists: Vec<Digest> = folders.iter().map(|(number, _)| Digest([*number; 32])).collect();
            assert_eq!(desired(&cluster.state, n1).fetches[0].lists, lists);
            report_fetched(&mut cluster, job);
        }
        assert_eq!(placed_jobs(&cluster.run_plan()), [job], "{folders:?}");
        cluster.end(job);
    }
}

#[test]
fn a_node_that_is_too_old_or_has_a_small_cache_gets_no_such_job() {
    let mut cluster = Cluster::uniform(3, node());
    cluster.register_node("n1", Inventory { runs_projects: false, ..node() });
    cluster.register_node("n2", Inventory { data_bytes_max: Some(9 << 20), ..node() });
    let mut with_interval = with_data(task_job(4, 60), &[]);
    with_interval.workspace.as_mut().unwrap().every_s = Some(60);
    cluster.submit(with_data(task_job(4, 60), &[(1, 10)]));
    let waiting = cluster.submit(with_data(task_job(4, 60), &[(1, 10)]));
    assert_eq!(next_nodes(&mut cluster), ["n3"]);
    let why = gpun_sched::why(&cluster.state, &cluster.plan(), waiting).unwrap();
    let shortages: Vec<Shortage> = why.shortages.into_iter().map(|(shortage, _)| shortage).collect();
    assert_eq!(shortages, [Shortage::Cpus, Shortage::Projects, Shortage::DataCap]);

    cluster.submit(with_interval);
    cluster.submit(with_data(task_job(4, 60), &[]));
    assert_eq!(next_nodes(&mut cluster), ["n2", "n1"]);
}

#[test]
fn a_refusal_shows_the_way() {
    let login = Inventory { gres: Vec::new(), ..node() };
    let lab = Inventory { apart: true, data_bytes_max: Some(25 << 20), ..node() };
    let old = Inventory { runs_projects: false, ..lab.clone() };
    let unsealing = Inventory { seals: false, ..lab.clone() };
    let shell = JobSpec { client: Some(Client::Srun), ..gpu_job() };
    let rows = [
        (&lab, gpu_job(), Some("add --workspace=sync")),
        (&lab, shell, Some("gpun session start")),
        (&lab, with_gpus(task_job(1, 60), None, 2), None),
        (&lab, with_node_count(2, with_gpus(task_job(2, 60), None, 1)), None),
        (&unsealing, gpu_job(), None),
        (&old, with_data(gpu_job(), &[(1, 10)]), Some("upgrade")),
        (&lab, with_data(gpu_job(), &[(1, 10), (2, 20)]), Some("at most 25 MiB")),
        (&lab, with_data(gpu_job(), &[(1, 10), (2, 20)]), Some("/2 (20 MiB), /1 (10 MiB)")),
        (&lab, with_data(with_gpus(task_job(1, 60), None, 2), &[(1, 30)]), None),
    ];
    for (row, (second, spec, expected)) in rows.into_iter().enumerate() {
        let mut cluster = Cluster::with_nodes(vec![("n1", login.clone()), ("n2", second.clone())]);
        let refusal = Refusal::NodeConfigUnavailable;
        assert_eq!(cluster.try_submit(spec.clone()), Outcome::Refused(refusal.clone()), "row {row}");
        let advice = cluster.state.advice(&Owner { uid: 1000, ..Owner::default() }, &spec, &refusal);
        assert_eq!(advice.is_some(), expected.is_some(), "row {row}: {advice:?}");
        assert!(advice.unwrap_or_default().contains(expected.unwrap_or_default()), "row {row}");
    }
}

#[test]
fn a_job_that_nothing_else_saves_on_a_lent_machine_sends_its_workspace() {
    let lent = Inventory { lab: Some("vision".into()), ..node() };
    let signal = Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() });
    let periodic = Some(CheckpointOptions { every_s: 600, ..CheckpointOptions::default() });
    // The node, the job's checkpoints, the intervals of job and partition, and the result with whether it comes home.
    let rows = [
        (node(), signal, None, None, None),
        (lent.clone(), signal, None, None, Some((INTERVAL_MIN_S, false))),
        (lent.clone(), periodic, None, None, None),
        (lent.clone(), signal, None, Some(0), None),
        (lent.clone(), signal, Some(0), Some(90), None),
        (node(), periodic, None, Some(90), Some((90, true))),
        (node(), None, Some(30), Some(90), Some((30, true))),
        (Inventory { runs_projects: false, ..lent }, signal, None, Some(90), None),
    ];
    for (row, (inventory, checkpoint, every_s, workspace_every_s, expected)) in rows.into_iter().enumerate() {
        let partition = Partition { workspace_every_s, ..Partition::all_nodes("batch") };
        let mut cluster = Cluster::new(vec![("n1", inventory)], vec![partition]);
        let mut spec = with_data(JobSpec { checkpoint, ..task_job(1, 3600) }, &[]);
        spec.workspace.as_mut().unwrap().every_s = every_s;
        cluster.submit(spec);
        let n1 = cluster.run_plan().placements[0].allocs[0].node;
        let job = cluster.state.jobs().next().unwrap();
        let interval = cluster.state.workspace_interval_on(job, cluster.state.node(n1).unwrap());
        assert_eq!(interval.map(|interval| (interval.every_s, interval.comes_home)), expected, "row {row}");
    }
}

#[test]
fn a_job_that_cannot_be_saved_sends_its_workspace_at_the_interval_of_its_checkpoints() {
    let lent = Inventory { lab: Some("vision".into()), ..node() };
    let mut cluster = Cluster::new(vec![("n1", lent)], vec![Partition::all_nodes("batch")]);
    let checkpoint = Some(CheckpointOptions { every_s: 600, ..CheckpointOptions::default() });
    cluster.submit(with_data(JobSpec { checkpoint, ..gpu_job() }, &[]));
    let n1 = cluster.run_plan().placements[0].allocs[0].node;
    let node = cluster.state.node(n1).unwrap();
    let job = Job::clone(cluster.state.jobs().next().unwrap());
    assert_eq!(cluster.state.workspace_interval_on(&job, node), None);
    let failed = Job { unsaved: Some("it uses NCCL".into()), ..job.clone() };
    let on_unsavable_gpu = Job { gpu_unsavable: true, ..job };
    for job in [failed, on_unsavable_gpu] {
        assert_eq!(cluster.state.workspace_interval_on(&job, node).map(|interval| interval.every_s), Some(600));
    }
}
