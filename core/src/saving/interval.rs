//! Computes how often a running job is saved, and how often its workspace is sent to the depot.
//!
//! If a checkpoint costs `C`, and a machine leaves without notice every `M` on average, the least time is lost with an
//! interval of √(2·C·M) (J. W. Young, *A first order approximation to the optimum checkpoint interval*, 1974). `C` is
//! the duration of the job's last checkpoint. `M` is estimated from the node's recent departures.

use crate::{
    State, TimeLimit, TimeMs, checkpoint::CheckpointOptions, job::Job, node::Node, run::Run, savable::Unsavable,
};

/// The shortest computed interval. It is also the first: that checkpoint measures the cost, and shows early whether the
/// job can be saved.
pub const INTERVAL_MIN_S: u64 = 300;
/// The longest computed interval.
pub(crate) const INTERVAL_MAX_S: u64 = 4 * 3600;
/// The interval after a checkpoint that failed.
const RETRY_INTERVAL_S: u64 = 3600;
/// Each machine counts as having left once more, after a stay of this length. So a new machine has an estimate too.
const ASSUMED_STAY_S: u64 = 3 * 24 * 3600;
/// The most departures that are remembered for a node.
const DEPARTURES_MAX: usize = 16;
/// Losses within this time of a departure count as the same departure.
const SAME_DEPARTURE_S: u64 = 600;

/// The periodic copies of a running job's workspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkspaceInterval {
    /// The time between two copies. It is never 0.
    pub every_s: u64,
    /// Whether each copy is also delivered to the job's working folder. Otherwise files come home at the job's end.
    pub comes_home: bool,
}

/// Whether a job needs copies of its workspace to outlive a machine that leaves without notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exposure {
    /// The machine is not lent, or the job gets periodic checkpoints, which include its files.
    Covered,
    /// The job would lose all that it has written. `checkpoint_s` is the interval of checkpoints that the job or its
    /// partition names in vain, or 0.
    Uncovered { checkpoint_s: u64 },
}

/// Returns the periodic copies of a sealed job's workspace, given the interval that the job or its partition names.
///
/// By default the copies replace checkpoints, at their interval. A copy hardly pauses the job, so a computed
/// interval is the shortest. Nobody has asked for those copies, so they change nothing in the working folder.
fn workspace_interval(named_s: Option<u64>, exposure: Exposure) -> Option<WorkspaceInterval> {
    match (named_s, exposure) {
        (Some(0), _) | (None, Exposure::Covered) => None,
        (Some(every_s), _) => Some(WorkspaceInterval { every_s, comes_home: true }),
        (None, Exposure::Uncovered { checkpoint_s }) => {
            let every_s = if checkpoint_s > 0 { checkpoint_s } else { INTERVAL_MIN_S };
            Some(WorkspaceInterval { every_s, comes_home: false })
        }
    }
}

impl Node {
    /// Records that the node has left without notice, so that its jobs lost their unsaved work.
    pub(crate) fn note_departure(&mut self, now: TimeMs) {
        if self.departures.last().is_none_or(|last| now.since_s(*last) >= SAME_DEPARTURE_S) {
            self.departures.push(now);
        }
        if self.departures.len() > DEPARTURES_MAX {
            self.watched_since = Some(self.departures.remove(0));
        }
    }

    /// Returns the estimated mean time between the node's departures without notice.
    pub(crate) fn mean_stay_s(&self, now: TimeMs) -> u64 {
        let watched_s = self.watched_since.map_or(0, |since| now.since_s(since));
        (watched_s + ASSUMED_STAY_S) / (self.departures.len() as u64 + 1)
    }
}

/// Returns the interval that loses the least time, within [`INTERVAL_MIN_S`] and [`INTERVAL_MAX_S`].
pub(crate) fn best_s(cost_ms: u64, mean_stay_s: u64) -> u64 {
    (cost_ms.saturating_mul(2).saturating_mul(mean_stay_s) / 1000).isqrt().clamp(INTERVAL_MIN_S, INTERVAL_MAX_S)
}

/// Returns the mean time until the first of several nodes leaves, given the mean stay of each.
pub(crate) fn joint_stay_s(stays_s: impl Iterator<Item = u64>) -> u64 {
    // The rates of departure add up. They are counted for a period that is long enough to make rounding negligible.
    const PERIOD_S: u64 = 1 << 40;
    let departures = stays_s.map(|stay_s| PERIOD_S / stay_s.max(1)).fold(0, u64::saturating_add);
    PERIOD_S / departures.max(1)
}

/// Returns true if a job's time limit leaves room for periodic saves that nobody has asked for.
pub(crate) fn is_long_enough(job: &Job) -> bool {
    job.time_limit > TimeLimit::Seconds(2 * INTERVAL_MIN_S)
}

impl State {
    /// Returns the checkpoint options for a job on one of its nodes, with the interval filled in.
    pub fn checkpoints_on(&self, job: &Job, node: &Node) -> CheckpointOptions {
        let Some(run) = &job.run else { return CheckpointOptions::default() };
        let options = job.spec.checkpoint.or_else(|| self.partition_checkpoints(run, node)).unwrap_or_default();
        let every_s = self.checkpoint_interval_s(job, node, options);
        CheckpointOptions { every_s, timed: None, ..options }
    }

    /// Returns the periodic copies of the workspace of a job that runs on `node`.
    pub fn workspace_interval_on(&self, job: &Job, node: &Node) -> Option<WorkspaceInterval> {
        let workspace = job.spec.workspace.as_ref()?;
        let run = job.run.as_ref()?;
        if !node.inventory.runs_projects {
            return None;
        }
        let partition = self.partition(&run.partition);
        let of_best_s = job.spec.protection().best.then_some(INTERVAL_MIN_S);
        let named_s = workspace.every_s.or_else(|| partition?.workspace_every_s).or(of_best_s);
        if self.is_saved_periodically(job, node) || !self.is_lent(node) {
            return workspace_interval(named_s, Exposure::Covered);
        }
        let checkpoint_s = job.spec.checkpoint.or_else(|| partition?.checkpoint).map_or(0, |wanted| wanted.every_s);
        workspace_interval(named_s, Exposure::Uncovered { checkpoint_s })
    }

    /// Returns true if the files that a job saves on `node` are worth more than a checkpoint from before them.
    ///
    /// Without periodic checkpoints, the last one may be days old. With them, going back costs one interval, whereas
    /// starting again costs a program that does not read its files everything. A session's work is in its memory.
    pub fn relies_on_own_files(&self, job: &Job, node: &Node) -> bool {
        job.may_requeue() && !job.spec.session && !self.is_saved_periodically(job, node)
    }

    fn is_saved_periodically(&self, job: &Job, node: &Node) -> bool {
        // A job that cannot be saved may have an interval all the same, at which its node tries.
        self.checkpoints_on(job, node).every_s > 0 && self.why_unsavable(job, &node.inventory).is_none()
    }

    pub(crate) fn is_lent(&self, node: &Node) -> bool {
        node.inventory.lab.is_some() || self.machines.is_lent(&node.name)
    }

    /// Returns the checkpoint options of the run's partition.
    ///
    /// The partition's interval does not apply to a job with detected GPUs. The driver may lose a program while saving
    /// it, so only the job's user can ask for that.
    fn partition_checkpoints(&self, run: &Run, node: &Node) -> Option<CheckpointOptions> {
        let mut options = CheckpointOptions { training: false, ..self.partition(&run.partition)?.checkpoint? };
        if has_detected_gpus(run, node) {
            options.every_s = 0;
            options.timed = None;
        }
        Some(options)
    }

    /// Returns the time between a job's checkpoints, or 0 if it gets no periodic ones.
    fn checkpoint_interval_s(&self, job: &Job, node: &Node, options: CheckpointOptions) -> u64 {
        if job.spec.client.is_some() || self.is_vault_full(job.owner.uid) {
            return 0;
        }
        let can_be_saved = matches!(self.why_unsavable(job, &node.inventory), None | Some(Unsavable::LastTryFailed));
        // The interval of a job with a saved training may be meant for that alone.
        if options.every_s > 0 && (can_be_saved || !options.training) {
            return options.every_s;
        }
        let is_timed = options.timed.unwrap_or_else(|| self.is_timed_by_default(job, node));
        if !is_timed || !can_be_saved {
            return 0;
        }
        if job.unsaved.is_some() {
            return RETRY_INTERVAL_S;
        }
        let Some(last) = &job.checkpoint else { return INTERVAL_MIN_S };
        let Some(cost_ms) = last.took_ms else { return INTERVAL_MIN_S };
        // The stay is estimated at the time of the last checkpoint, so that the interval does not drift until the next.
        best_s(cost_ms, node.mean_stay_s(last.at))
    }

    /// Returns true if a job that has not said so is saved at a computed interval.
    fn is_timed_by_default(&self, job: &Job, node: &Node) -> bool {
        // The driver destroys some programs when it saves them, such as those with managed memory.
        let is_at_risk = job.run.as_ref().is_some_and(|run| has_detected_gpus(run, node));
        // Going back to a checkpoint repeats work, which only a job that may be requeued has agreed to.
        self.is_lent(node) && is_long_enough(job) && !is_at_risk && job.may_requeue()
    }
}

fn has_detected_gpus(run: &Run, node: &Node) -> bool {
    run.gpus_on(node).first().is_some_and(|position| (position as usize) < node.inventory.gpus.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_nodes_stay_together_for_less_time_than_each() {
        let rows: [(&[u64], u64); 4] = [(&[9000], 9000), (&[9000, 9000], 4500), (&[3000, 6000], 2000), (&[0], 1)];
        for (stays_s, expected) in rows {
            assert_eq!(joint_stay_s(stays_s.iter().copied()), expected, "{stays_s:?}");
        }
    }

    #[test]
    fn a_workspace_is_copied_if_that_is_named_or_nothing_else_saves_it() {
        let uncovered = Exposure::Uncovered { checkpoint_s: 0 };
        let rows = [
            (None, Exposure::Covered, None),
            (None, uncovered, Some((INTERVAL_MIN_S, false))),
            (None, Exposure::Uncovered { checkpoint_s: 90 }, Some((90, false))),
            (Some(0), uncovered, None),
            (Some(60), Exposure::Covered, Some((60, true))),
            (Some(60), uncovered, Some((60, true))),
        ];
        for (named_s, exposure, expected) in rows {
            let interval = workspace_interval(named_s, exposure).map(|found| (found.every_s, found.comes_home));
            assert_eq!(interval, expected, "{named_s:?} {exposure:?}");
        }
    }
}
