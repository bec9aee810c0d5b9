//! Looks at intervals for what bugs have done to the state: broken records, and replicas that differ (ADR 0043).

use std::time::Duration;

use gpun_core::{Command, Outcome, check::BrokenInvariant};
use gpun_raft_store::Store;

use crate::log::{app::StateMachine, propose::Proposer};

const INTERVAL_MIN: Duration = Duration::from_secs(30);
/// An audit takes some microseconds for each job, so this keeps its share of a processor below one percent.
const INTERVAL_PER_JOB: Duration = Duration::from_millis(2);
/// A new leader first has to learn which version of entries the others read.
const FIRST_DELAY: Duration = Duration::from_secs(1);

/// Audits the state until the task is aborted.
pub(crate) async fn run(store: Store<StateMachine>, proposer: Proposer) {
    let mut reported = None;
    let mut pause = FIRST_DELAY;
    loop {
        tokio::time::sleep(pause).await;
        if let Err(error) = audit(&store, &proposer, &mut reported).await {
            tracing::debug!(%error, "cannot audit the state; retrying later");
        }
        pause = INTERVAL_MIN + INTERVAL_PER_JOB * store.view().view.job_count() as u32;
    }
}

/// `reported` is what the last audit has found, which is not logged again.
async fn audit(
    store: &Store<StateMachine>,
    proposer: &Proposer,
    reported: &mut Option<BrokenInvariant>,
) -> anyhow::Result<()> {
    let state = store.linearizable_view().await?.view.clone();
    let (broken, holds) = super::in_background(move || (state.check().err(), state.holds_for_broken_jobs())).await?;
    if let Some(fault) = broken.as_ref().filter(|_| broken != *reported) {
        tracing::error!(%fault, "the state is inconsistent; the cluster keeps working, please report this bug");
    }
    *reported = broken;
    for hold in holds {
        hold_job(proposer, hold).await;
    }
    if store.status().members.len() > 1 {
        proposer.propose(Command::CompareReplicas).await?;
    }
    Ok(())
}

/// Proposes a [`Command::HoldBrokenJob`], and logs the result.
pub(super) async fn hold_job(proposer: &Proposer, hold: Command) {
    let Command::HoldBrokenJob { job, fault } = hold.clone() else { return };
    match proposer.propose(hold).await {
        Ok(Outcome::Done { .. }) => {
            tracing::error!(job = job.0, fault, "a job has met a bug; it does not start until an operator releases it");
        }
        outcome => tracing::warn!(job = job.0, fault, ?outcome, "cannot hold a job that has met a bug; retrying later"),
    }
}
