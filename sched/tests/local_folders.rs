//! Tests that a plain job whose folder is on a local disk runs only where that folder is.

use crate::build::*;
use gpun_core::{
    Command, Digest, Outcome, Refusal,
    command::{Act, JobChange, NodeChange},
    depot::{PinnedImage, Workspace},
    desks::{DeskAccount, DeskOrigin},
    local_folder::{
        LocalDisks, LocalFolder,
        LocalFolderRule::{self, Ignore, Stay, Warn},
    },
    node::Inventory,
    spec::JobSpec,
};
use gpun_sched::Shortage;

/// Returns a node of the machine whose namespace and only mount have this number.
fn on_machine(number: u64, cpus: u32) -> Inventory {
    Inventory { disks: Some(Box::new(LocalDisks::new(number, vec![number]))), ..cpu_node(cpus) }
}

/// Returns a cluster in which n1 is one machine, and the smaller n2 and n3 share another.
fn two_machines(rule: LocalFolderRule) -> Cluster {
    let nodes = vec![("n1", on_machine(1, 4)), ("n2", on_machine(2, 2)), ("n3", on_machine(2, 2))];
    let mut cluster = Cluster::with_nodes(nodes);
    cluster.configure(|settings| settings.local_folders = rule);
    cluster
}

fn from(node: Option<&str>, mount: u64, spec: JobSpec) -> JobSpec {
    let local_folder = Some(Box::new(LocalFolder::new(node.map(str::to_owned), mount)));
    JobSpec { work_dir: "/thesis".to_owned(), local_folder, ..spec }
}

#[test]
fn a_desks_plain_job_runs_only_there_and_its_sealed_one_prefers_it() {
    let at_desk = |spec| {
        let origin = DeskOrigin { account: DeskAccount::new("n3", 1000, "ben"), ..DeskOrigin::default() };
        JobSpec { desk: Some(Box::new(origin)), ..spec }
    };
    let plain = || at_desk(node_job(1, 1, 60));
    let sealed = || {
        let workspace = Workspace { porter: "n3".into(), list: Some(Digest([1; 32])), ..Workspace::default() };
        let (digest, architectures) = (Digest([2; 32]), Vec::new());
        let image = PinnedImage { digest, bytes: 0, architectures, is_sent: false, is_there: true, cuda: None };
        JobSpec { workspace: Some(Box::new(workspace)), image: Some(Box::new(image)), nodes_max: Some(1), ..plain() }
    };
    // The job, and whether its desk is drained → its node, or `None` if it is refused.
    let rows = [
        (plain(), false, Some("n3")),
        (plain(), true, Some("")),
        (on_nodes(plain(), &["n1"]), false, None),
        (on_nodes(plain(), &["n2"]), false, None),
        (sealed(), false, Some("n3")),
        (sealed(), true, Some("n2")),
        (on_nodes(sealed(), &["n1"]), false, Some("n1")),
        (JobSpec { exclude: vec!["n3".into()], ..sealed() }, false, Some("n2")),
    ];
    for (row, (spec, is_drained, expected)) in rows.into_iter().enumerate() {
        let node = |apart| Inventory { apart, seals: true, has_depot: true, ..cpu_node(2) };
        let mut cluster = Cluster::with_nodes(vec![("n1", node(false)), ("n2", node(true)), ("n3", node(true))]);
        if is_drained {
            cluster.update_node("n3", NodeChange::Drain { reason: "its owner".to_owned() });
        }
        let is_accepted = matches!(cluster.try_submit(spec), Outcome::Submitted { .. });
        let plan = cluster.run_plan();
        let allocs = plan.placements.iter().flat_map(|placement| &placement.allocs);
        let nodes: String = allocs.map(|alloc| cluster.state.node(alloc.node).unwrap().name.as_str()).collect();
        assert_eq!(is_accepted.then_some(nodes.as_str()), expected, "{row}");
    }
}

#[test]
fn a_job_starts_where_its_folder_is_or_is_warned_or_refused() {
    let one = || node_job(1, 1, 60);
    let at_desk = |spec| from(Some("n2"), 2, spec);
    // The rule and the job → its nodes, which are none if it is refused, and whether it is warned.
    let rows = [
        (Stay, node_job(1, 4, 60), "n1", false),
        (Stay, at_desk(one()), "n2", false),
        (Stay, at_desk(node_job(2, 1, 60)), "n2 n3", false),
        (Stay, at_desk(node_job(3, 1, 60)), "", false),
        (Stay, at_desk(node_job(1, 4, 60)), "", false),
        (Stay, at_desk(on_nodes(one(), &["n1"])), "n1", false),
        // The disk was mounted after the nodes had started.
        (Stay, from(Some("n2"), 9, node_job(2, 1, 60)), "n2 n3", false),
        // The submitter's folder of the cluster has no node.
        (Stay, from(None, 2, one()), "n2", false),
        (Stay, from(None, 9, one()), "", false),
        (Warn, at_desk(node_job(1, 4, 60)), "n1", true),
        (Warn, from(Some("n1"), 1, node_job(1, 4, 60)), "n1", false),
        (Warn, at_desk(on_nodes(one(), &["n1"])), "n1", false),
        (Ignore, at_desk(node_job(1, 4, 60)), "n1", false),
    ];
    for (row, (rule, spec, expected, is_warned)) in rows.into_iter().enumerate() {
        let mut cluster = two_machines(rule);
        let job = match cluster.try_submit(spec) {
            Outcome::Submitted { job } => job,
            Outcome::Refused(Refusal::Sealing { why }) => {
                assert!(expected.is_empty() && why.contains("/thesis is on a local disk"), "{row}: {why}");
                continue;
            }
            other => panic!("{row}: {other:?}"),
        };
        cluster.run_plan();
        let job = cluster.job(job);
        let nodes = job.run.iter().flat_map(|run| &run.allocs).map(|alloc| &**cluster.state.node(alloc.node).unwrap());
        let names: Vec<&str> = nodes.clone().map(|node| node.name.as_str()).collect();
        assert_eq!(names.join(" "), expected, "{row}");
        assert_eq!(cluster.state.folder_warning(&job.spec, nodes).is_some(), is_warned, "{row}");
    }
}

#[test]
fn a_job_that_no_machine_could_run_keeps_slurms_refusal() {
    let outcome = two_machines(Stay).try_submit(from(Some("n2"), 2, node_job(1, 5, 60)));
    assert_eq!(outcome, Outcome::Refused(Refusal::NodeConfigUnavailable));
}

#[test]
fn a_job_finds_its_machine_after_a_reboot() {
    let mut cluster = two_machines(Stay);
    cluster.submit(from(Some("n2"), 2, node_job(2, 1, 60)));
    for node in ["n2", "n3"] {
        cluster.register_node(node, on_machine(7, 2));
    }
    assert_eq!(cluster.starts(&cluster.plan()), ["1=n2:1,n3:1"]);
}

#[test]
fn a_job_waits_for_its_machine_until_its_user_names_other_nodes_or_another_folder() {
    let changes = [
        JobChange { node_list: Some(strings(&["n2"])), ..JobChange::default() },
        JobChange { work_dir: Some("/shared".to_owned()), ..JobChange::default() },
    ];
    for change in changes {
        let mut cluster = two_machines(Stay);
        cluster.submit(on_nodes(node_job(1, 4, 60), &["n1"]));
        cluster.run_plan();
        let job = cluster.submit(from(Some("n1"), 1, task_job(1, 60)));
        let why = gpun_sched::why(&cluster.state, &cluster.plan(), job).unwrap();
        assert!(why.shortages.iter().any(|(shortage, nodes)| *shortage == Shortage::Apart && nodes.len() == 2));
        assert!(cluster.starts(&cluster.plan()).is_empty());
        cluster.act(Act::UpdateJob { jobs: job_ref(job), change: Box::new(change) });
        assert_eq!(cluster.starts(&cluster.plan()), ["2=n2:1"]);
    }
}

#[test]
fn a_plan_from_before_the_rule_is_refused() {
    for (rule, is_refused) in [(Warn, false), (Stay, true)] {
        let mut cluster = two_machines(Warn);
        cluster.submit(from(Some("n2"), 2, node_job(1, 4, 60)));
        let placement = cluster.plan().placements.remove(0);
        cluster.configure(|settings| settings.local_folders = rule);
        assert_eq!(matches!(cluster.apply(Command::Place(placement)), Outcome::Refused(_)), is_refused);
    }
}
