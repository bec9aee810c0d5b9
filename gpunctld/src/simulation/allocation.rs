//! Tests that keep-alives and leases outlast a log that is never at rest.

use std::{cell::Cell, rc::Rc, time::Duration};

use futures_util::StreamExt;
use gpun_core::{
    Command, JobId, Outcome, RequestId,
    authz::Caller,
    client::Client,
    command::{ENTRY_VERSION, Identity},
    job::JobState,
    node::Liveness,
};
use gpun_raft_store::Store;
use gpun_sim::message::Ms;
use tokio::time::timeout;

use super::{
    clients::submission,
    entropy,
    faults::kill,
    network::{CALL_TIMEOUT, call, service_of},
    scenario::{Run, fail_at_any_panic},
    world::{CONTROLLERS, World, machine, now, pause, world},
};
use crate::log::app::StateMachine;

/// An even seed, whose load only submits jobs.
const SEED: u64 = 2;
/// Longer than a client waits for a reply, and than a new leader waits for a client.
const PERIOD_MS: Ms = 70_000;
/// A third of the time that a client waits for a reply, and a little more.
const SILENCE_MAX_MS: Ms = 21_000;

/// What the test and the client of an allocation know of each other.
#[derive(Default)]
struct Holder {
    job: Cell<Option<JobId>>,
    longest_silence_ms: Cell<Ms>,
    /// Calls that a leader has accepted.
    calls: Cell<u32>,
    has_exited: Cell<bool>,
}

/// Submits an allocation that never changes, so that only keep-alives are sent for it.
async fn submit_allocation() -> JobId {
    let Command::Submit(mut submit) = submission(RequestId([1; 16])) else { unreachable!() };
    submit.spec.client = Some(Client::Salloc);
    submit.spec.hold = true;
    loop {
        for number in CONTROLLERS {
            let command = Command::Submit(submit.clone());
            let outcome = call(number, CALL_TIMEOUT, async move |leader| {
                service_of(&leader)?.proposer.propose(command).await.ok()
            });
            if let Some(Some(Outcome::Submitted { job })) = outcome.await {
                return job;
            }
        }
        pause(100).await;
    }
}

async fn hold_allocation(holder: Rc<Holder>) -> turmoil::Result {
    let job = submit_allocation().await;
    holder.job.set(Some(job));
    for number in CONTROLLERS.into_iter().cycle() {
        pause(100).await;
        let opened = call(number, CALL_TIMEOUT, async move |leader| {
            let service = service_of(&leader)?;
            service.keep_allocation(&Caller::User(Identity::ROOT), job).await.ok().map(StreamExt::boxed)
        });
        let Some(Some(mut replies)) = opened.await else { continue };
        holder.calls.update(|calls| calls + 1);
        let mut heard = now();
        loop {
            match timeout(Duration::from_millis(100), replies.next()).await {
                Ok(Some(Ok(_))) => heard = now(),
                Ok(_) => break,
                Err(_) if holder.has_exited.get() => return Ok(()),
                Err(_) => holder.longest_silence_ms.update(|longest| longest.max(now() - heard)),
            }
        }
    }
    Ok(())
}

fn leader() -> Option<(u64, Store<StateMachine>)> {
    CONTROLLERS.into_iter().find_map(|number| {
        let process = machine(number, |machine| machine.process.clone())?;
        service_of(&process).map(|_| (number, process.store.clone()))
    })
}

#[test]
fn keep_alives_and_leases_outlast_a_busy_log() {
    let folder = tempfile::tempdir().unwrap();
    entropy::seed_this_thread(SEED);
    World::create(SEED, None, folder.path());
    world(|world| {
        world.machines.values_mut().for_each(|machine| machine.version = ENTRY_VERSION);
    });
    fail_at_any_panic();
    let mut run = Run::start(SEED);
    let holder = Rc::new(Holder::default());
    run.sim.client("salloc", hold_allocation(holder.clone()));

    for calls in [1, 2] {
        if calls > 1 {
            let (number, _) = leader().unwrap();
            kill(&mut run.sim, number);
        }
        run.wait(PERIOD_MS, "the client reaches no leader", || holder.calls.get() == calls);
        let (_, store) = leader().unwrap();
        let before = store.status();
        for _ in 0..PERIOD_MS / 10_000 {
            let applied = store.status().applied_index;
            run.pass(10_000);
            assert!(store.status().applied_index > applied, "the log is at rest");
            let state = store.view().view.clone();
            assert_eq!(state.nodes().filter(|node| node.liveness == Liveness::Up).count(), 3, "a node is lost");
        }
        assert_eq!(store.status().role.term, before.role.term, "the leader has lost its followers");
        assert!(holder.longest_silence_ms.get() <= SILENCE_MAX_MS, "silent for {} ms", holder.longest_silence_ms.get());
        assert_eq!(holder.calls.get(), calls, "the call broke");
        assert_eq!(store.view().view.job(holder.job.get().unwrap()).unwrap().state, JobState::Pending);
    }

    holder.has_exited.set(true);
    let job = || leader().unwrap().1.view().view.job(holder.job.get().unwrap()).unwrap().clone();
    run.wait(PERIOD_MS, "the allocation outlives its client", || job().state == JobState::Cancelled);
    assert_eq!(job().cancelled_by, None);
    assert_eq!(job().reason_text.as_deref(), Some("its salloc has exited or stopped answering"));
    for number in CONTROLLERS {
        kill(&mut run.sim, number);
    }
}
