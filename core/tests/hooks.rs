//! Tests what the state does for a site's own programs: the time of a job's epilog, and reboots of nodes.

use crate::build::*;
use gpun_core::{
    Refusal,
    command::{Act, EndKind, JobEvent, NodeChange},
    desired::{Desired, desired},
    job::{JobState, Usage},
    node::Inventory,
    reboot::{NextState, RebootRequest},
    run::PartEnd,
    settings::{Settings, StayDown},
};

fn booted(boot: u64) -> Inventory {
    Inventory { boot: Some(boot), ..cpus(4) }
}

fn reboot(is_asap: bool, next_state: Option<NextState>) -> NodeChange {
    NodeChange::Reboot(Box::new(RebootRequest { is_asap, next_state, reason: None }))
}

fn document(world: &World) -> Desired {
    desired(&world.state, world.node_id("n1"))
}

#[test]
fn a_job_in_its_epilog_has_its_figures_and_keeps_its_cpus() {
    let mut world = World::new();
    let job = world.start_job(tasks(4));
    let end = PartEnd { at: world.now, exit: exit_code(3), usage: Usage { max_rss_kib: 9, ..Usage::default() } };
    world.report("n1", job, 1, JobEvent::InEpilog(end));
    assert_eq!(world.job(job).in_epilog().map(|end| end.exit.code), Some(3));
    assert_eq!(world.job(job).run.as_ref().unwrap().usage.max_rss_kib, 9);
    assert!(document(&world).is_full);

    world.end("n1", job, 1, EndKind::Exited, exit_code(3));
    assert_eq!((world.job_state(job), world.job(job).in_epilog()), (JobState::Failed, None));
}

#[test]
fn the_other_nodes_of_a_job_learn_how_its_script_has_ended() {
    let mut world = World::new();
    let job = world.submit(tasks(8));
    world.place(job, &["n2", "n1"]);
    world.launch("n2", job, 1);
    world.launch("n1", job, 1);
    assert!(document(&world).exits.is_empty());
    world.end("n2", job, 1, EndKind::Exited, exit_code(3));
    assert_eq!(document(&world).exits[0].script, exit_code(3));
}

#[test]
fn a_node_reboots_once_it_has_no_job() {
    for is_asap in [false, true] {
        let mut world = World::new();
        world.register("n1", booted(1));
        let job = world.start_job(tasks(1));
        world.update_node("n1", reboot(is_asap, None)).unwrap();
        assert_eq!((world.node("n1").takes_jobs(), document(&world).reboot), (!is_asap, None));

        world.update_node("n1", NodeChange::CancelReboot).unwrap();
        assert!(world.node("n1").takes_jobs());
        assert_eq!(world.update_node("n1", NodeChange::CancelReboot), Err(Refusal::NodeState));

        world.update_node("n1", reboot(is_asap, None)).unwrap();
        world.end("n1", job, 1, EndKind::Exited, EXIT_OK);
        assert_eq!((world.node("n1").takes_jobs(), document(&world).reboot), (false, Some(1)));
        assert_eq!(world.update_node("n1", NodeChange::CancelReboot), Err(Refusal::NodeState));

        // A restart of the daemon is not a reboot.
        world.register("n1", booted(1));
        assert_eq!(document(&world).reboot, Some(1));
        world.register("n1", booted(2));
        assert_eq!((world.node("n1").takes_jobs(), document(&world).reboot), (true, None));
    }
}

#[test]
fn the_next_state_decides_whether_a_node_returns() {
    // Columns: whether the node was drained before, the request, and the reason of its drain afterwards.
    let rows = [
        (false, reboot(false, None), None),
        (true, reboot(false, None), Some("fan")),
        (true, reboot(true, None), None),
        (true, reboot(false, Some(NextState::Resume)), None),
        (false, reboot(false, Some(NextState::Down)), Some("reboot requested : reboot complete")),
    ];
    for (was_drained, request, reason) in rows {
        let mut world = World::new();
        // The silence during a reboot does not keep a node down, even where any other would.
        let partitions = vec![gpun_core::partition::Partition::all_nodes("batch")];
        world.configure(Settings { stay_down: Some(StayDown::All), ..settings() }, partitions);
        world.register("n1", booted(1));
        if was_drained {
            world.update_node("n1", NodeChange::Drain { reason: "fan".into() }).unwrap();
        }
        world.update_node("n1", request.clone()).unwrap();
        world.lose_node("n1");
        world.register("n1", booted(2));
        let node = world.node("n1");
        assert_eq!(node.drain.as_ref().map(|mark| mark.reason.as_str()), reason, "{request:?}");
        assert_eq!(node.takes_jobs(), reason.is_none(), "{request:?}");
    }
}

#[test]
fn a_reboot_needs_an_operator_the_owners_program_and_an_unused_machine() {
    let mut world = World::new();
    assert_eq!(world.update_node("n1", reboot(false, None)), Err(Refusal::NodeState));
    world.register("n1", Inventory { boot: Some(1), ..taken_back_by(5) });
    let act = Act::UpdateNode { name: "n1".into(), change: reboot(false, None) };
    assert_eq!(world.act(&ALICE, act.clone()), Err(Refusal::AccessDenied));
    world.act(&ROOT, act).unwrap();
    assert_eq!(document(&world).reboot, None);
    world.register("n1", booted(1));
    assert_eq!(document(&world).reboot, Some(1));

    // An operator abandons a reboot that does not happen.
    world.update_node("n1", NodeChange::Resume).unwrap();
    assert!(world.node("n1").takes_jobs());
}
