//! Divides the depot's link and disk among the open transfers, max-min fairly.
//!
//! Links carry their full rate in each direction, and the disk serves both directions together. So the limits form a
//! tree: a node's link, one direction of the depot's link, and the disk. Each of them lowers its fastest transfers to one
//! rate, at which it is just full. Rates are bytes per second.

/// Seen from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    Up,
    Down,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct DepotRates {
    pub link: u64,
    pub disk: u64,
}

/// A number of transfers that have the same direction and the same rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RateGroup {
    pub direction: Direction,
    pub count: u64,
    pub rate: u64,
}

/// The part of the depot that slows transfers down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Bottlenecks {
    pub is_link_full: bool,
    pub is_disk_full: bool,
}

/// Lowers the rates of `groups` from what their nodes' links allow to what the depot allows too.
pub(super) fn share(groups: &mut [RateGroup], depot: DepotRates) -> Bottlenecks {
    let up = highest_rate(depot.link, groups.iter().filter(|group| group.direction == Direction::Up));
    let down = highest_rate(depot.link, groups.iter().filter(|group| group.direction == Direction::Down));
    for group in groups.iter_mut() {
        let limit = if group.direction == Direction::Up { up } else { down };
        group.rate = group.rate.min(limit.unwrap_or(u64::MAX));
    }
    let disk = highest_rate(depot.disk, groups.iter());
    let disk_limit = disk.unwrap_or(u64::MAX);
    for group in groups.iter_mut() {
        group.rate = group.rate.min(disk_limit);
    }
    let is_link_full = up.into_iter().chain(down).any(|limit| limit <= disk_limit);
    Bottlenecks { is_link_full, is_disk_full: disk.is_some() }
}

/// Returns the rate to which the fastest transfers must fall so that all fit into `capacity`, or `None` if they fit.
fn highest_rate<'a>(capacity: u64, groups: impl Iterator<Item = &'a RateGroup>) -> Option<u64> {
    let mut groups: Vec<&RateGroup> = groups.collect();
    groups.sort_unstable_by_key(|group| group.rate);
    let mut capacity_left = capacity;
    let mut count_left: u64 = groups.iter().map(|group| group.count).sum();
    for group in groups {
        let equal_share = capacity_left.checked_div(count_left)?;
        if group.rate > equal_share {
            return Some(equal_share);
        }
        capacity_left -= group.rate * group.count;
        count_left -= group.count;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{
        Direction::{Down, Up},
        *,
    };
    use crate::dice::Dice;

    #[test]
    fn what_slow_transfers_leave_goes_to_the_others() {
        // The depot's link and disk, the groups, their rates, and whether the link and the disk are full.
        let rows: [(u64, u64, &[(Direction, u64, u64)], &[u64], (bool, bool)); 5] = [
            (100, 900, &[(Up, 3, 10)], &[10], (false, false)),
            (100, 900, &[(Up, 2, 10), (Up, 2, 70)], &[10, 40], (true, false)),
            (100, 900, &[(Up, 4, 70), (Down, 1, 70)], &[25, 70], (true, false)),
            (100, 150, &[(Up, 4, 70), (Down, 1, 70)], &[25, 50], (true, true)),
            (100, 50, &[(Up, 4, 70), (Down, 1, 70)], &[10, 10], (false, true)),
        ];
        for (link, disk, wanted, rates, full) in rows {
            let mut groups: Vec<_> =
                wanted.iter().map(|&(direction, count, rate)| RateGroup { direction, count, rate }).collect();
            let found = share(&mut groups, DepotRates { link, disk });
            assert_eq!(groups.iter().map(|group| group.rate).collect::<Vec<_>>(), rates, "{wanted:?}");
            assert_eq!((found.is_link_full, found.is_disk_full), full, "{wanted:?}");
        }
    }

    /// Returns whether no capacity is exceeded, and whether `group` is among the fastest in one that is used up.
    fn judge(group: &RateGroup, sharers: &[&RateGroup], capacity: u64) -> (bool, bool) {
        let used: u64 = sharers.iter().map(|other| other.count * other.rate).sum();
        let rounding: u64 = sharers.iter().map(|other| other.count).sum();
        let is_fastest = sharers.iter().all(|other| other.rate <= group.rate);
        (used <= capacity, is_fastest && used + rounding >= capacity)
    }

    #[test]
    fn no_transfer_can_be_faster_without_slowing_a_slower_one() {
        for seed in 0..500 {
            let mut dice = Dice::new(seed);
            let depot = DepotRates { link: dice.range(1_000, 500_000), disk: dice.range(1_000, 900_000) };
            let mut wanted = Vec::new();
            for _ in 0..dice.range(1, 6) {
                let direction = if dice.percent(50) { Up } else { Down };
                wanted.push(RateGroup { direction, count: dice.range(1, 9), rate: dice.range(100, 50_000) });
            }
            let mut groups = wanted.clone();
            share(&mut groups, depot);
            let on_disk: Vec<&RateGroup> = groups.iter().collect();
            for (group, wanted) in groups.iter().zip(&wanted) {
                let on_link: Vec<_> = groups.iter().filter(|other| other.direction == group.direction).collect();
                let (fits_link, is_held_by_link) = judge(group, &on_link, depot.link);
                let (fits_disk, is_held_by_disk) = judge(group, &on_disk, depot.disk);
                assert!(fits_link && fits_disk && group.rate <= wanted.rate, "seed {seed}");
                assert!(is_held_by_link || is_held_by_disk || group.rate == wanted.rate, "seed {seed}");
            }
        }
    }
}
