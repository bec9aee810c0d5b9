//! How often a running job is saved.
//!
//! A checkpoint costs `C`, and a machine leaves without notice every `M` on average. Then the least time is lost with an interval
//! of √(2·C·M) (J. W. Young, *A first order approximation to the optimum checkpoint interval*, 1974).

use crate::{State, TimeLimit, TimeMs, checkpoint::Wanted, job::Job, node::Node, savable::Unsavable};

/// The shortest interval, and the first: it measures the cost, and shows early whether the job can be saved. In seconds.
pub const LEAST_S: u64 = 300;
/// The longest interval, in seconds.
pub const MOST_S: u64 = 4 * 3600;
/// The interval after a checkpoint that failed, in seconds.
const RETRY_S: u64 = 3600;
/// Each machine counts as if it had left once more, after so long, in seconds. So a new one has an estimate too.
const ASSUMED_S: u64 = 3 * 24 * 3600;
/// So many of a node's departures are remembered.
const DEPARTURES_MAX: usize = 16;
/// What happens within this time is one departure, in seconds.
const SAME_S: u64 = 600;

impl Node {
    /// Notes that it took its jobs' unsaved work with it.
    pub(crate) fn note_departure(&mut self, now: TimeMs) {
        if self.departures.last().is_none_or(|last| now.since_s(*last) >= SAME_S) {
            self.departures.push(now);
        }
        if self.departures.len() > DEPARTURES_MAX {
            self.watched_since = Some(self.departures.remove(0));
        }
    }

    /// The mean time between its departures without notice, in seconds.
    pub fn mean_stay_s(&self, now: TimeMs) -> u64 {
        let watched_s = self.watched_since.map_or(0, |since| now.since_s(since));
        (watched_s + ASSUMED_S) / (self.departures.len() as u64 + 1)
    }
}

/// The best interval for a checkpoint of that cost, in seconds.
pub fn best_s(cost_ms: u64, mean_stay_s: u64) -> u64 {
    (cost_ms.saturating_mul(2).saturating_mul(mean_stay_s) / 1000).isqrt().clamp(LEAST_S, MOST_S)
}

impl State {
    /// How a job is saved on one of its nodes, with the interval filled in.
    pub fn checkpoints_on(&self, job: &Job, node: &Node) -> Wanted {
        let Some(run) = &job.run else { return Wanted::default() };
        let alloc = run.allocs.iter().find(|alloc| alloc.node == node.id);
        let used = alloc.map(|alloc| node.inventory.gpus_used(&alloc.gres)).unwrap_or_default();
        let gpus = || (0..).zip(&node.inventory.gpus).filter(|(at, _)| used.contains(*at)).map(|(_, gpu)| gpu);
        // The driver may lose a program in an attempt to save it, and a partition's interval may be long.
        let of_partition = self.partition(&run.partition).and_then(|partition| partition.checkpoint);
        let of_partition = of_partition.map(|wanted| match gpus().next() {
            Some(_) => Wanted { every_s: 0, ..wanted },
            None => wanted,
        });
        let wanted = job.spec.checkpoint.or(of_partition).unwrap_or_default();

        let is_lent = node.inventory.lab.is_some() || self.machines.is_lent(&node.name);
        let is_worth_it = job.time_limit > TimeLimit::Seconds(2 * LEAST_S);
        // Going back repeats work, which only a job that may be requeued has agreed to.
        let is_timed = wanted.timed.unwrap_or(is_lent && is_worth_it && job.may_requeue());
        let can_be_saved = matches!(self.why_unsavable(job, &node.inventory), None | Some(Unsavable::LastTryFailed));
        let every_s = match job.checkpoint.as_ref().and_then(|last| last.took_ms) {
            _ if job.spec.client.is_some() || self.is_vault_full(job.owner.uid) => 0,
            _ if wanted.every_s > 0 || !is_timed || !can_be_saved => wanted.every_s,
            _ if job.unsaved.is_some() => RETRY_S,
            None => LEAST_S,
            // By the time of the last checkpoint, so that the interval changes only with the next.
            Some(cost_ms) => {
                best_s(cost_ms, node.mean_stay_s(job.checkpoint.as_ref().map_or(run.placed, |last| last.at)))
            }
        };
        Wanted { every_s, timed: None, ..wanted }
    }
}
