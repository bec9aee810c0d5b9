//! Moves the bytes of the open transfers between nodes and the depot, as a fluid: rates change only when a transfer
//! opens, pauses, continues or ends.
//!
//! Transfers with the same direction and the same share of their node's link always have the same rate, and form a
//! *lane*. A lane counts what each of its transfers has moved, and a transfer ends at a certain value of that counter. So
//! a change costs time for each lane, of which there are few, and not for each transfer.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::NodeId;

use super::rates::{self, Bottlenecks, DepotRates, Direction, RateGroup};
use crate::message::Ms;

/// Thousandths of a byte: a rate in bytes per second, multiplied by milliseconds.
type Amount = u128;

/// One direction of a node's link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeLink {
    pub node: NodeId,
    pub direction: Direction,
    /// In bytes per second.
    pub rate: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LaneKey {
    direction: Direction,
    node_share: u64,
}

impl LaneKey {
    fn of(link: NodeLink, transfers: usize) -> Self {
        Self { direction: link.direction, node_share: link.rate / transfers.max(1) as u64 }
    }
}

#[derive(Debug)]
struct Lane<T> {
    rate: u64,
    moved: Amount,
    /// Each transfer, with the value of `moved` at which it ends.
    ends: BTreeSet<(Amount, T)>,
}

/// The use of the depot's link and disk so far.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LinkUse {
    pub uploaded: Amount,
    pub downloaded: Amount,
    pub link_full_ms: Ms,
    pub disk_full_ms: Ms,
}

/// The open transfers, each named by a `T`. No call may be later than [`Self::next_end`].
#[derive(Debug)]
pub(super) struct Links<T> {
    depot: DepotRates,
    /// The transfers that run.
    link_of: BTreeMap<T, NodeLink>,
    /// The others, with what each has left to move.
    paused: BTreeMap<T, (NodeLink, Amount)>,
    /// The transfers on each link, with their entries in [`Lane::ends`].
    on_link: BTreeMap<NodeLink, BTreeMap<T, Amount>>,
    lanes: BTreeMap<LaneKey, Lane<T>>,
    bottlenecks: Bottlenecks,
    /// The time up to which `lanes` and `used` are brought.
    since: Ms,
    used: LinkUse,
}

impl<T: Copy + Ord> Links<T> {
    pub(super) fn new(depot: DepotRates) -> Self {
        Self {
            depot,
            link_of: BTreeMap::new(),
            paused: BTreeMap::new(),
            on_link: BTreeMap::new(),
            lanes: BTreeMap::new(),
            bottlenecks: Bottlenecks::default(),
            since: 0,
            used: LinkUse::default(),
        }
    }

    /// Opens a transfer that is not open yet.
    pub(super) fn open(&mut self, transfer: T, link: NodeLink, bytes: u64, now: Ms) {
        self.run(transfer, link, Amount::from(bytes) * 1000, now);
    }

    /// Closes a transfer, if it is open.
    pub(super) fn close(&mut self, transfer: T, now: Ms) {
        self.pause(transfer, now);
        self.paused.remove(&transfer);
    }

    /// Pauses a transfer, if it runs.
    pub(super) fn pause(&mut self, transfer: T, now: Ms) {
        let Some(link) = self.link_of.remove(&transfer) else { return };
        self.pass_time(now);
        let mut left = self.take_from_lane(link);
        self.paused.extend(left.remove(&transfer).map(|amount| (transfer, (link, amount))));
        self.put_into_lane(link, left);
        self.set_rates();
    }

    /// Continues a transfer, if it is paused.
    pub(super) fn resume(&mut self, transfer: T, now: Ms) {
        if let Some((link, amount)) = self.paused.remove(&transfer) {
            self.run(transfer, link, amount, now);
        }
    }

    pub(crate) fn is_paused(&self, transfer: T) -> bool {
        self.paused.contains_key(&transfer)
    }

    /// Returns the bytes that an open transfer has left to move.
    pub(super) fn left_bytes(&mut self, transfer: T, now: Ms) -> Option<u64> {
        if let Some((_, amount)) = self.paused.get(&transfer) {
            return Some((amount / 1000) as u64);
        }
        self.pass_time(now);
        let link = self.link_of.get(&transfer)?;
        let ends = self.on_link.get(link)?;
        let lane = self.lanes.get(&LaneKey::of(*link, ends.len()))?;
        Some((ends.get(&transfer)?.saturating_sub(lane.moved) / 1000) as u64)
    }

    /// Returns the sum of all that the depot has received.
    pub(crate) fn uploaded_bytes(&mut self, now: Ms) -> u64 {
        self.pass_time(now);
        (self.used.uploaded / 1000) as u64
    }

    /// Returns when the first transfer ends, unless the rates change before.
    pub(crate) fn next_end(&self) -> Option<Ms> {
        self.first_end().map(|(when, _)| when)
    }

    /// Closes and returns a transfer that has ended.
    pub(crate) fn take_ended(&mut self, now: Ms) -> Option<T> {
        let (_, transfer) = self.first_end().filter(|(when, _)| *when <= now)?;
        self.close(transfer, now);
        Some(transfer)
    }

    pub(super) fn finish(mut self, now: Ms) -> LinkUse {
        self.pass_time(now);
        self.used
    }

    fn run(&mut self, transfer: T, link: NodeLink, amount: Amount, now: Ms) {
        self.pass_time(now);
        self.link_of.insert(transfer, link);
        let mut left = self.take_from_lane(link);
        left.insert(transfer, amount);
        self.put_into_lane(link, left);
        self.set_rates();
    }

    fn first_end(&self) -> Option<(Ms, T)> {
        let ends = self.lanes.values().filter_map(|lane| {
            let &(end, transfer) = lane.ends.first()?;
            let takes = end.saturating_sub(lane.moved).div_ceil(lane.rate.into());
            Some((self.since.saturating_add(takes.try_into().unwrap_or(Ms::MAX)), transfer))
        });
        ends.min()
    }

    fn pass_time(&mut self, now: Ms) {
        let elapsed = now - std::mem::replace(&mut self.since, now);
        for (key, lane) in &mut self.lanes {
            let moved = Amount::from(lane.rate) * Amount::from(elapsed);
            lane.moved += moved;
            match key.direction {
                Direction::Up => self.used.uploaded += moved * lane.ends.len() as Amount,
                Direction::Down => self.used.downloaded += moved * lane.ends.len() as Amount,
            }
        }
        if self.bottlenecks.is_link_full {
            self.used.link_full_ms += elapsed;
        }
        if self.bottlenecks.is_disk_full {
            self.used.disk_full_ms += elapsed;
        }
    }

    /// Takes the transfers on a link out of their lane, and returns what each has left to move.
    fn take_from_lane(&mut self, link: NodeLink) -> BTreeMap<T, Amount> {
        let mut transfers = self.on_link.remove(&link).unwrap_or_default();
        if let Some(lane) = self.lanes.get_mut(&LaneKey::of(link, transfers.len())) {
            for (transfer, amount) in &mut transfers {
                lane.ends.remove(&(*amount, *transfer));
                *amount = amount.saturating_sub(lane.moved);
            }
        }
        transfers
    }

    /// Undoes [`Self::take_from_lane`].
    fn put_into_lane(&mut self, link: NodeLink, mut transfers: BTreeMap<T, Amount>) {
        let key = LaneKey::of(link, transfers.len());
        let lane = self.lanes.entry(key).or_insert_with(|| Lane { rate: 0, moved: 0, ends: BTreeSet::new() });
        for (transfer, amount) in &mut transfers {
            *amount += lane.moved;
            lane.ends.insert((*amount, *transfer));
        }
        self.on_link.insert(link, transfers);
    }

    fn set_rates(&mut self) {
        self.lanes.retain(|_, lane| !lane.ends.is_empty());
        let mut groups = Vec::new();
        for (key, lane) in &self.lanes {
            groups.push(RateGroup { direction: key.direction, count: lane.ends.len() as u64, rate: key.node_share });
        }
        self.bottlenecks = rates::share(&mut groups, self.depot);
        for (lane, group) in self.lanes.values_mut().zip(groups) {
            // A share that is rounded down to nothing would never end.
            lane.rate = group.rate.max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dice::Dice;

    fn uplink(node: u32, rate: u64) -> NodeLink {
        NodeLink { node: NodeId(node), direction: Direction::Up, rate }
    }

    /// Returns the transfers in the order of their ends, each with that time.
    fn run_out(links: &mut Links<u32>) -> Vec<(u32, Ms)> {
        let mut ends = Vec::new();
        while let Some(now) = links.next_end() {
            ends.push((links.take_ended(now).unwrap(), now));
        }
        ends
    }

    #[test]
    fn a_transfer_gets_faster_when_another_on_its_node_ends_or_is_closed() {
        let mut links = Links::new(DepotRates { link: 1000, disk: 1000 });
        for (transfer, bytes) in [(1, 100), (2, 400), (3, 900)] {
            links.open(transfer, uplink(1, 120), bytes, 0);
        }
        links.open(4, NodeLink { direction: Direction::Down, ..uplink(1, 120) }, 240, 0);
        links.close(3, 1000);
        assert_eq!(run_out(&mut links), [(1, 2000), (4, 2000), (2, 4500)]);
        let used = links.finish(9000);
        assert_eq!((used.uploaded, used.downloaded, used.link_full_ms), (540_000, 240_000, 0));
    }

    #[test]
    fn a_paused_transfer_leaves_its_share_to_others_and_continues_where_it_stopped() {
        let mut links = Links::new(DepotRates { link: 100, disk: 1000 });
        links.open(1, uplink(1, 100), 200, 0);
        links.open(2, uplink(2, 100), 300, 0);
        links.pause(1, 1000);
        assert_eq!([1, 2].map(|transfer| links.left_bytes(transfer, 2000)), [Some(150), Some(150)]);
        assert_eq!(links.uploaded_bytes(2000), 200);
        assert_eq!(run_out(&mut links), [(2, 3500)]);
        links.resume(1, 4000);
        assert_eq!(run_out(&mut links), [(1, 5500)]);
    }

    #[test]
    fn a_full_link_carries_all_bytes_at_its_rate_and_the_smallest_state_first() {
        for machines in [200_u32, 2000] {
            let mut dice = Dice::new(machines.into());
            let sizes: Vec<u64> = (0..machines).map(|_| dice.range(10, 60) * 1_000_000_000).collect();
            let mut links = Links::new(DepotRates { link: 1_000_000_000, disk: u64::MAX });
            for (node, bytes) in (0..).zip(&sizes) {
                links.open(node, uplink(node, 2_000_000_000), *bytes, 0);
            }
            let ends = run_out(&mut links);
            assert!(ends.is_sorted_by_key(|(node, _)| sizes[*node as usize]));
            let last = ends[ends.len() - 1].1;
            assert!(last.abs_diff(sizes.iter().sum::<u64>() / 1_000_000) < 1000, "{machines}: {last}");
            assert_eq!(links.finish(last).link_full_ms, last);
        }
    }
}
