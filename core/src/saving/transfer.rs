//! Decides which nodes may send states and results to the depot now. A second queue does that for the downloads of states.
//! See ADR 0075.
//!
//! Transfers that share a link all finish late. So only as many run as keep the depot busy, and the others wait. The
//! queue does not know the depot's link or disk. It finds that number by trying more and fewer, and comparing the rates.
//!
//! The queue is not replicated. Senders repeat their reports, and send without it while it does not answer.

use std::collections::BTreeMap;

use crate::{NodeId, TimeMs};

/// A smaller transfer does not wait for a turn.
pub const QUEUED_BYTES_MIN: u64 = 16 << 20;

/// The time over which one number of transfers is tried.
pub const TRIAL_MS: u64 = 5_000;

/// The bounds of the number of transfers that run at once.
const SLOTS_MIN: usize = 4;
const SLOTS_MAX: usize = 64;

/// A node's transfers share its link. The limit also bounds what a node gains by lying.
const SLOTS_PER_NODE: usize = 2;

/// For this long after its first report, a periodic save waits for all other transfers, even if a slot is free.
const YIELD_MS: u64 = 600_000;

/// A transfer's own rate is known after it has run for this long.
const MEASURED_AFTER_MS: u64 = 1_000;

/// A transfer's own rate is that of between one and two such times.
const WINDOW_MS: u64 = 10_000;

/// Why a transfer is needed, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    Shutdown,
    /// Another node is ready to continue the job.
    NodeIsFree,
    /// The job has left or ended, or its user waits for the save.
    Stopped,
    /// The job runs on.
    Periodic,
}

/// The place of a transfer in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    pub may_send: bool,
    /// The number of transfers that come before it.
    pub ahead: u32,
    /// The expected time until it ends. `None` before a rate has been measured.
    pub remaining_s: Option<u64>,
}

/// A count of bytes at a time.
#[derive(Debug, Clone, Copy)]
struct Reading {
    at: TimeMs,
    bytes: u64,
}

#[derive(Debug)]
struct Transfer {
    node: NodeId,
    urgency: Urgency,
    since: TimeMs,
    left: Reading,
    /// What was left when the last two windows of its present turn began. `None` while it waits.
    granted: Option<[Reading; 2]>,
    ahead: u32,
    bytes_ahead: u64,
}

impl Transfer {
    /// Periodic saves go by age, so that a large one is not passed for ever.
    fn rank(&self) -> (Urgency, u64, TimeMs) {
        (self.urgency, if self.urgency == Urgency::Periodic { 0 } else { self.left.bytes }, self.since)
    }

    fn bytes_per_s(&self) -> Option<u64> {
        let [granted, _] = self.granted?;
        let elapsed_ms = self.left.at.0.saturating_sub(granted.at.0);
        (elapsed_ms >= MEASURED_AFTER_MS).then(|| per_second(granted.bytes.saturating_sub(self.left.bytes), elapsed_ms))
    }
}

fn per_second(bytes: u64, elapsed_ms: u64) -> u64 {
    bytes.saturating_mul(1000) / elapsed_ms
}

/// The rate that a number of transfers has reached together.
#[derive(Debug, Clone, Copy)]
struct Trial {
    slots: usize,
    bytes_per_s: u64,
}

/// Returns true if the further transfers of `more` have added at least half of what each transfer of `fewer` has sent.
fn is_worth_more(fewer: Trial, more: Trial) -> bool {
    let share = fewer.bytes_per_s / fewer.slots as u64;
    more.bytes_per_s >= fewer.bytes_per_s.saturating_add(share.saturating_mul((more.slots - fewer.slots) as u64) / 2)
}

/// The transfers to one depot, under keys of the caller's.
#[derive(Debug)]
pub struct TransferQueue<K> {
    transfers: BTreeMap<K, Transfer>,
    slots: usize,
    running: usize,
    /// The best number so far, while `slots` is a trial of another.
    best: Option<Trial>,
    tries_more: bool,
    /// What the depot had received when the present trial began.
    trial_start: Option<Reading>,
    bytes_per_s: u64,
}

impl<K> Default for TransferQueue<K> {
    fn default() -> Self {
        Self {
            transfers: BTreeMap::new(),
            slots: SLOTS_MIN,
            running: 0,
            best: None,
            tries_more: true,
            trial_start: None,
            bytes_per_s: 0,
        }
    }
}

impl<K: Ord> TransferQueue<K> {
    /// Adds a transfer, or notes how far it is. It gets its turn in [`Self::grant`].
    pub fn report(&mut self, key: K, node: NodeId, urgency: Urgency, left_bytes: u64, now: TimeMs) {
        let left = Reading { at: now, bytes: left_bytes };
        let new = Transfer { node, urgency, since: now, left, granted: None, ahead: 0, bytes_ahead: 0 };
        let transfer = self.transfers.entry(key).or_insert(new);
        if let Some([older, newer]) = &mut transfer.granted {
            // The rate before and during a break says nothing about the rest.
            if now.0.saturating_sub(transfer.left.at.0) >= TRIAL_MS {
                (*older, *newer) = (left, left);
            } else if now.0.saturating_sub(newer.at.0) >= WINDOW_MS {
                (*older, *newer) = (*newer, left);
            }
        }
        transfer.urgency = urgency;
        transfer.left = left;
    }

    pub fn remove(&mut self, key: &K) {
        self.transfers.remove(key);
        if self.transfers.is_empty() {
            self.trial_start = None;
        }
    }

    /// Decides anew which transfers run. `received_bytes` is the sum of all that has ever been transferred.
    pub fn grant(&mut self, received_bytes: u64, now: TimeMs) {
        self.measure(Reading { at: now, bytes: received_bytes });
        let mut order: Vec<&mut Transfer> = self.transfers.values_mut().collect();
        order.sort_by_key(|transfer| transfer.rank());
        let has_urgent = order.first().is_some_and(|first| first.urgency != Urgency::Periodic);
        let mut running_on: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut bytes_ahead = 0_u64;
        self.running = 0;
        for (ahead, transfer) in (0..).zip(order) {
            let is_young = now.0.saturating_sub(transfer.since.0) < YIELD_MS;
            let yields = transfer.urgency == Urgency::Periodic && has_urgent && is_young;
            let on_node = running_on.entry(transfer.node).or_default();
            if self.running < self.slots && *on_node < SLOTS_PER_NODE && !yields {
                *on_node += 1;
                self.running += 1;
                transfer.granted.get_or_insert([Reading { at: now, ..transfer.left }; 2]);
            } else {
                transfer.granted = None;
            }
            transfer.ahead = ahead;
            transfer.bytes_ahead = bytes_ahead;
            bytes_ahead = bytes_ahead.saturating_add(transfer.left.bytes);
        }
    }

    /// Returns what the last [`Self::grant`] has decided for a transfer.
    pub fn standing(&self, key: &K) -> Option<Standing> {
        let transfer = self.transfers.get(key)?;
        let may_send = transfer.granted.is_some();
        let remaining_s = if may_send {
            transfer.bytes_per_s().and_then(|rate| transfer.left.bytes.checked_div(rate))
        } else {
            // It then gets one share of the rate, like those that run now.
            let own_part = transfer.left.bytes.saturating_mul(self.running as u64);
            transfer.bytes_ahead.saturating_add(own_part).checked_div(self.bytes_per_s)
        };
        Some(Standing { may_send, ahead: transfer.ahead, remaining_s })
    }

    /// Ends the present trial if it has lasted long enough, and begins the next.
    fn measure(&mut self, received: Reading) {
        let start = *self.trial_start.get_or_insert(received);
        let elapsed_ms = received.at.0.saturating_sub(start.at.0);
        if elapsed_ms < TRIAL_MS {
            return;
        }
        self.trial_start = Some(received);
        self.bytes_per_s = per_second(received.bytes.saturating_sub(start.bytes), elapsed_ms);
        let tried = Trial { slots: self.slots, bytes_per_s: self.bytes_per_s };
        let best = self.best.take();
        if self.running < self.slots {
            self.slots = best.map_or(self.slots, |best| best.slots);
            return;
        }
        if let Some(best) = best {
            let is_better = if self.tries_more { is_worth_more(best, tried) } else { !is_worth_more(tried, best) };
            if !is_better {
                self.slots = best.slots;
                self.tries_more = !self.tries_more;
                return;
            }
        }
        if self.transfers.len() > self.slots {
            self.tries_more = self.slots == SLOTS_MIN || (self.tries_more && self.slots < SLOTS_MAX);
            let next = if self.tries_more { self.slots + self.slots / 4 } else { self.slots - self.slots / 5 };
            self.slots = next.clamp(SLOTS_MIN, SLOTS_MAX);
            self.best = Some(tried);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Urgency::*, *};

    const MB: u64 = 1_000_000;

    fn running(queue: &TransferQueue<usize>) -> Vec<usize> {
        queue.transfers.keys().copied().filter(|key| queue.standing(key).unwrap().may_send).collect()
    }

    #[test]
    fn the_most_urgent_and_then_the_shortest_transfers_run() {
        // Each transfer has a node, an urgency and a size. The seconds since their reports and those that run follow.
        type Row = (&'static [(u32, Urgency, u64)], u64, &'static [usize]);
        const MIXED: [(u32, Urgency, u64); 6] =
            [(1, Stopped, 3), (2, Stopped, 2), (3, Stopped, 1), (4, NodeIsFree, 8), (5, Shutdown, 9), (6, Periodic, 1)];
        let rows: [Row; 5] = [
            (&MIXED, 0, &[1, 2, 3, 4]),
            (&[(1, Stopped, 3), (1, Stopped, 2), (1, Stopped, 1), (2, Stopped, 9)], 0, &[1, 2, 3]),
            (&[(1, Periodic, 1), (2, Periodic, 2)], 0, &[0, 1]),
            (&[(1, Periodic, 1), (2, Stopped, 2)], 0, &[1]),
            (&[(1, Periodic, 1), (2, Stopped, 2)], 600, &[0, 1]),
        ];
        for (transfers, seconds, expected) in rows {
            let mut queue = TransferQueue::default();
            for (key, &(node, urgency, bytes)) in transfers.iter().enumerate() {
                queue.report(key, NodeId(node), urgency, bytes, TimeMs(0));
            }
            queue.grant(0, TimeMs(seconds * 1000));
            assert_eq!(running(&queue), expected, "{transfers:?} {seconds}");
        }
    }

    #[test]
    fn the_expected_time_follows_the_recent_rate() {
        let mut queue = TransferQueue::default();
        let mut left = 1000;
        let mut now_ms = 0;
        // So many reports come at this interval, each with these bytes. The expected seconds follow.
        for (reports, interval_ms, bytes, expected) in
            [(11, 1000, 10, Some(89)), (1, 20_000, 0, None), (2, 1000, 10, Some(87)), (20, 1000, 5, Some(154))]
        {
            for _ in 0..reports {
                (left, now_ms) = (left - bytes, now_ms + interval_ms);
                queue.report(0, NodeId(1), Stopped, left, TimeMs(now_ms));
                queue.grant(0, TimeMs(now_ms));
            }
            assert_eq!(queue.standing(&0).unwrap().remaining_s, expected, "{now_ms}");
        }
    }

    /// Sends 200 states of 10 to 60 GB that share the depot equally. Returns the second at which each has arrived, and
    /// the second that was expected for it after two minutes.
    fn morning(node_bytes_per_s: u64, depot_bytes_per_s: u64) -> Vec<(u64, u64)> {
        let mut left: BTreeMap<usize, u64> = (0..200).map(|key| (key, (10_000 + 250 * key as u64) * MB)).collect();
        let mut queue = TransferQueue::default();
        let mut expected = BTreeMap::new();
        let mut arrived = Vec::new();
        let mut received = 0;
        for second in 0.. {
            for (key, bytes) in &left {
                queue.report(*key, NodeId(*key as u32), Stopped, *bytes, TimeMs(second * 1000));
            }
            queue.grant(received, TimeMs(second * 1000));
            if second == 120 {
                let remaining_s = |key| queue.standing(key).unwrap().remaining_s.unwrap_or(0);
                expected.extend(left.keys().map(|key| (*key, second + remaining_s(key))));
            }
            let senders = running(&queue);
            let Some(share) = depot_bytes_per_s.checked_div(senders.len() as u64) else { break };
            for key in senders {
                let sent = share.min(node_bytes_per_s).min(left[&key]);
                received += sent;
                left.entry(key).and_modify(|bytes| *bytes -= sent);
                if left[&key] == 0 {
                    left.remove(&key);
                    queue.remove(&key);
                    arrived.push((second, expected.get(&key).copied().unwrap_or(second)));
                }
            }
        }
        arrived
    }

    #[test]
    fn the_queue_finds_what_the_depot_can_take() {
        let (all_bytes, shorter_half_bytes) = (6_975_000 * MB, 2_237_500 * MB);
        for (node_rate, depot_rate) in [(125 * MB, 1250 * MB), (125 * MB, 500 * MB), (125 * MB, 2500 * MB)] {
            let arrived = morning(node_rate, depot_rate);
            let [(median_s, expected_s), (last_s, _)] = [arrived[99], arrived[199]];
            // When the middle one arrives, those that run beside it are half done.
            let least_s = shorter_half_bytes / depot_rate + 35_000 * MB / node_rate / 2;
            assert!(median_s < least_s * 6 / 5, "{depot_rate}: {median_s}");
            assert!(last_s < all_bytes / depot_rate * 6 / 5, "{depot_rate}: {last_s}");
            assert!(expected_s.abs_diff(median_s) < median_s / 3, "{depot_rate}: {expected_s} {median_s}");
        }
    }
}
