//! Tells a node which checkpoints the jobs in its vault still need, so that it can remove the rest.

use gpun_core::{JobId, NodeId, State};
use gpun_proto::pb::{self, to_node::Message};
use gpun_proto::vault::{STORED_JOBS_MAX, public_name};

/// Returns the answer to `asker`. A machine that is apart hears only of its own jobs, and of those that are over.
pub(super) fn answer(state: &State, asker: NodeId, request: &pb::StoredJobs) -> Option<(NodeId, Message)> {
    let node = state.node(asker)?;
    let may_ask = |id: &JobId| {
        let job = state.job(*id).filter(|job| node.inventory.apart && !job.is_over());
        job.is_none_or(|job| job.desk().is_some_and(|account| account.machine == node.name))
    };
    let asked = request.job_ids.iter().take(STORED_JOBS_MAX).map(|id| JobId(*id));
    let jobs = asked.filter(may_ask).filter_map(|id| needed_lists(state, id)).collect();
    Some((asker, Message::NeededLists(pb::NeededLists { as_of: state.count_of_time().0, jobs })))
}

/// Returns `None` for a job that may be storing its first checkpoint, about which nothing is known yet.
fn needed_lists(state: &State, id: JobId) -> Option<pb::JobLists> {
    let mut lists = Vec::new();
    if let Some(job) = state.job(id).filter(|job| !job.is_over()) {
        if job.checkpoint.is_none() && job.holds_resources() {
            return None;
        }
        let checkpoints = std::iter::successors(job.checkpoint.as_ref(), |checkpoint| checkpoint.before.as_deref());
        lists.extend(checkpoints.map(|checkpoint| public_name(&checkpoint.manifest.0).to_vec()));
    }
    Some(pb::JobLists { job_id: id.0, lists })
}
