//! Drains a node that cannot start what it was sent, with the reason, and tries it again later.
//!
//! A node is faulty if [`FAILURES_MAX`] launches in a row are lost before they start, or if it speaks but begins none
//! of its launches for [`STALL_MS`]. A job's own image, mounts or checkpoint can fail in a way that looks like the
//! node's fault, so such failures count only if they hit more than one user. The drain is an ordinary one. Any leader
//! knows it by its reason, and ends it once a job waits and [`RETRY_S`] have passed.

use std::collections::{BTreeMap, BTreeSet};

use gpun_control::Now;
use gpun_core::{
    Command, State,
    command::{Act, EndKind, Identity, JobEvent, JobReport, NodeChange},
    node::Node,
    run::PartState,
};
use gpun_proto::pb;

use super::{
    feed::{attempt_of, wanted_part},
    launch_queue::AttemptId,
};

const REASON_PREFIX: &str = "cannot start jobs: ";
const CAUSE_CHARS_MAX: usize = 240;
const FAILURES_MAX: usize = 3;
pub(super) const STALL_MS: u64 = 120_000;
pub(super) const RETRY_S: u64 = 60;

/// The recent launches of one node, over all its streams.
#[derive(Default)]
pub(super) struct StartWatch {
    /// Launches that went to the node for the first time on its present stream, and have not started.
    sent: BTreeMap<AttemptId, LaunchOrigin>,
    /// The last launches that were lost since one started.
    failures: Vec<LaunchOrigin>,
    /// Attempts of which the node has begun none since `unbegun_since_ms`, by the leader's monotonic clock.
    unbegun: BTreeSet<AttemptId>,
    unbegun_since_ms: u64,
}

struct LaunchOrigin {
    uid: u32,
    /// The job has no image, workspace, mounts or checkpoint of its own.
    is_plain: bool,
}

impl StartWatch {
    /// Forgets the launches of the last stream: a node that was restarted loses them, and may be well again.
    pub(super) fn note_new_stream(&mut self) {
        self.sent.clear();
        self.failures.clear();
    }

    pub(super) fn note_sent(&mut self, launch: &pb::Launch) {
        let uid = launch.user.as_ref().map_or(0, |user| user.uid);
        let has_mounts = launch.mounts.iter().any(|mount| !mount.cluster);
        let is_plain = launch.image.is_none() && launch.resume.is_empty() && !launch.sealed && !has_mounts;
        self.sent.insert(attempt_of(launch), LaunchOrigin { uid, is_plain });
    }

    /// Returns the cause if this report shows that the node is faulty.
    pub(super) fn note_report(&mut self, report: &JobReport) -> Option<String> {
        let attempt = (report.job, report.attempt);
        if let JobEvent::Launched { .. } = report.event {
            self.sent.remove(&attempt);
            self.failures.clear();
        }
        let JobEvent::Ended(ended) = &report.event else { return None };
        let origin = self.sent.remove(&attempt)?;
        // A failed prolog drains the node by itself, until an operator resumes it.
        if ended.how != EndKind::Lost || ended.drain.is_some() {
            return None;
        }
        let uid = origin.uid;
        self.failures.push(origin);
        if self.failures.len() < FAILURES_MAX {
            return None;
        }
        let are_plain = self.failures.iter().all(|failure| failure.is_plain);
        let hit_other_users = self.failures.iter().any(|failure| failure.uid != uid);
        if !are_plain && !hit_other_users {
            self.failures.remove(0);
            return None;
        }
        self.failures.clear();
        Some(ended.text.clone().unwrap_or_else(|| "see the log of its gpund".to_owned()))
    }

    /// Returns the command that drains a node which has stalled, or that tries a drained one again. Call it only for a
    /// node that speaks: a silent one is set down instead.
    pub(super) fn check(&mut self, state: &State, node: &Node, now: Now) -> Option<Command> {
        self.sent.retain(|(job, attempt), _| state.attempt_on(*job, node.id) == Some(*attempt));
        let unbegun = unbegun_attempts(state, node);
        // The wait starts anew when one of the watched attempts has begun or left. New ones do not restart it, or a
        // steady supply of jobs would hide a stall.
        if self.unbegun.is_empty() || !self.unbegun.is_subset(&unbegun) {
            self.unbegun = unbegun;
            self.unbegun_since_ms = now.ms;
        }
        if let Some((job, _)) = self.unbegun.first()
            && now.ms.saturating_sub(self.unbegun_since_ms) >= STALL_MS
        {
            let waited_s = STALL_MS / 1000;
            return drain(node, &format!("job {job} has not started after {waited_s} s; see the log of its gpund"));
        }
        let mark = node.drain.as_ref()?;
        let is_ours = mark.uid == 0 && mark.reason.starts_with(REASON_PREFIX) && !node.failing;
        // While no job waits, nothing could show that the node is well, and operators still see the reason.
        let is_due = now.wall.since_s(mark.since) >= RETRY_S && state.queue_len() > 0;
        if !is_ours || !is_due || !self.unbegun.is_empty() {
            return None;
        }
        tracing::info!(node = node.name, "node could not start jobs; trying it again");
        Some(update(node, NodeChange::Undrain))
    }
}

/// Returns the command that drains a faulty node, unless it is drained already.
pub(super) fn drain(node: &Node, cause: &str) -> Option<Command> {
    if node.drain.is_some() {
        return None;
    }
    tracing::error!(node = node.name, cause, "node cannot start jobs; draining it");
    Some(update(node, NodeChange::Drain { reason: format!("{REASON_PREFIX}{cause:.CAUSE_CHARS_MAX$}") }))
}

fn update(node: &Node, change: NodeChange) -> Command {
    Command::Act { who: Identity::ROOT, act: Act::UpdateNode { name: node.name.clone(), change } }
}

/// Returns the attempts that a node should have begun. There are none while it makes a container, for which the others
/// may wait.
fn unbegun_attempts(state: &State, node: &Node) -> BTreeSet<AttemptId> {
    let mut unbegun = BTreeSet::new();
    for &job in &node.taken.jobs {
        let Some(attempt) = state.attempt_on(job, node.id) else { continue };
        match wanted_part(state, node.id, (job, attempt)) {
            Some(PartState::Launching { .. }) => return BTreeSet::new(),
            Some(PartState::Assigned) => {
                unbegun.insert((job, attempt));
            }
            _ => {}
        }
    }
    unbegun
}
