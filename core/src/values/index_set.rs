//! Sets of numbers that are stored as ranges: the CPUs of a node, the devices of a kind, the tasks of an array.
//!
//! Operations on ranges with a step of 1 cost the same however many numbers they hold. Where ranges with larger steps
//! overlap, they are processed number by number.

use minicbor::{Decode, Decoder, Encode, decode};

/// The numbers `first, first + step, …` up to and including `last`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Range {
    #[n(0)]
    pub first: u32,
    /// The highest number, which is `first` plus a multiple of `step`.
    #[n(1)]
    pub last: u32,
    /// The distance between neighbours, at least 1.
    #[n(2)]
    pub step: u32,
}

impl Range {
    /// Returns a range with `last` rounded down to a member, or `None` if it is empty or `step` is 0.
    pub fn new(first: u32, last: u32, step: u32) -> Option<Self> {
        (step > 0 && first <= last).then(|| Self { first, last: last - (last - first) % step, step })
    }

    pub fn count(self) -> u64 {
        u64::from((self.last - self.first) / self.step) + 1
    }

    /// Returns whether the range has no gaps.
    fn is_contiguous(self) -> bool {
        self.step == 1 || self.first == self.last
    }

    /// Returns whether the fields are consistent. A decoded range may hold anything.
    fn is_valid(self) -> bool {
        self.step > 0 && self.first <= self.last && (self.last - self.first).is_multiple_of(self.step)
    }

    fn contains(self, number: u32) -> bool {
        self.first <= number && number <= self.last && (number - self.first).is_multiple_of(self.step)
    }

    fn iter(self) -> impl Iterator<Item = u32> {
        (self.first..=self.last).step_by(self.step as usize)
    }

    /// Returns the parts of the range that lie below `first` and above `last`.
    fn outside(self, first: u32, last: u32) -> [Option<Self>; 2] {
        let below = first.checked_sub(1).and_then(|end| Self::new(self.first, self.last.min(end), self.step));
        let above = match last.checked_sub(self.first) {
            None => Some(self.first),
            // The upper part begins with the first member above `last`, unless that overflows.
            Some(distance) => {
                let offset = (distance - distance % self.step).checked_add(self.step);
                offset.and_then(|offset| self.first.checked_add(offset))
            }
        };
        [below, above.and_then(|start| Self::new(start, self.last, self.step))]
    }

    /// Returns how many members lie from `first` to `last`, inclusive.
    fn count_within(self, first: u32, last: u32) -> u64 {
        let outside = self.outside(first, last).into_iter().flatten().map(Self::count).sum::<u64>();
        self.count() - outside
    }
}

/// A set of numbers, stored as ascending ranges that never interleave. `0-999999` takes as much space as `7`.
///
/// Two sets with the same members may be cut into different ranges, so compare them with [`IndexSet::same_members`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode)]
#[cbor(transparent)]
pub struct IndexSet(#[n(0)] Vec<Range>);

/// Checks the ranges, because a client may send any. The methods search them by their order and divide by their steps.
impl<'b, C> Decode<'b, C> for IndexSet {
    fn decode(d: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, decode::Error> {
        let position = d.position();
        let ranges = Vec::<Range>::decode(d, ctx)?;
        if ranges.iter().all(|range| range.is_valid()) && ranges.windows(2).all(|pair| pair[0].last < pair[1].first) {
            Ok(Self(ranges))
        } else {
            Err(decode::Error::message("ranges of a set out of order").at(position))
        }
    }
}

impl IndexSet {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the set of the numbers from 0 to `count - 1`.
    pub fn first_n(count: u32) -> Self {
        Self(count.checked_sub(1).and_then(|last| Range::new(0, last, 1)).into_iter().collect())
    }

    /// Returns the union of ranges that are given in any order.
    ///
    /// Ranges with a step of 1 that touch or overlap are merged. Other overlapping ranges are expanded number by
    /// number, so the caller must bound their total size.
    pub fn from_ranges(ranges: impl IntoIterator<Item = Range>) -> Self {
        let mut ranges: Vec<Range> = ranges.into_iter().collect();
        ranges.sort_by_key(|range| (range.first, range.last));
        let mut set = Self::new();
        let mut rest = ranges.as_slice();
        while !rest.is_empty() {
            let (group, others) = rest.split_at(overlapping_prefix_len(rest));
            set.append(group);
            rest = others;
        }
        set
    }

    /// Adds a group of overlapping ranges that is above all members of the set.
    fn append(&mut self, ranges: &[Range]) {
        let index = self.0.len();
        match ranges {
            [] => return,
            [only] => self.0.push(*only),
            [first, ..] if ranges.iter().all(|range| range.is_contiguous()) => {
                let last = ranges.iter().map(|range| range.last).fold(first.last, u32::max);
                self.0.push(Range { first: first.first, last, step: 1 });
            }
            _ => {
                let mut numbers: Vec<u32> = ranges.iter().flat_map(|range| range.iter()).collect();
                numbers.sort_unstable();
                numbers.dedup();
                self.0.extend(to_ranges(&numbers));
            }
        }
        self.merge_neighbors(index);
    }

    fn insert_range(&mut self, range: Range) {
        let from = self.0.partition_point(|existing| existing.last < range.first);
        let is_apart = self.0.get(from).is_none_or(|existing| range.last < existing.first);
        if is_apart {
            self.0.insert(from, range);
            self.merge_neighbors(from);
        } else if range.is_contiguous() {
            let index = self.remove_span(range.first, range.last);
            self.0.insert(index, Range { step: 1, ..range });
            self.merge_neighbors(index);
        } else {
            for number in range.iter() {
                self.insert(number);
            }
        }
    }

    pub fn len(&self) -> u64 {
        self.0.iter().map(|range| range.count()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, number: u32) -> bool {
        self.position_of(number).is_some()
    }

    /// Returns the position of the range that holds a number. Ranges never interleave, so only one can.
    fn position_of(&self, number: u32) -> Option<usize> {
        let index = self.0.partition_point(|range| range.first <= number).checked_sub(1)?;
        self.0.get(index).is_some_and(|range| range.contains(number)).then_some(index)
    }

    pub fn first(&self) -> Option<u32> {
        self.0.first().map(|range| range.first)
    }

    /// Returns the lowest member above `number`.
    pub fn first_after(&self, number: u32) -> Option<u32> {
        let ranges = self.ranges();
        let range = ranges.get(ranges.partition_point(|range| range.last <= number))?;
        let passed = number.checked_sub(range.first).map_or(0, |past| past / range.step + 1);
        Some(range.first + passed * range.step)
    }

    pub fn last(&self) -> Option<u32> {
        self.0.last().map(|range| range.last)
    }

    /// Returns the ranges in ascending order.
    pub fn ranges(&self) -> &[Range] {
        &self.0
    }

    /// Returns the members in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        self.0.iter().flat_map(|range| range.iter())
    }

    pub fn insert(&mut self, number: u32) {
        if self.contains(number) {
            return;
        }
        let index = self.0.partition_point(|range| range.first < number);
        // A number in a gap of a range would make the ranges interleave, so that range is cut in two.
        if let Some(before) = index.checked_sub(1)
            && self.0[before].last > number
        {
            let range = self.0[before];
            let low_last = range.first + (number - range.first) / range.step * range.step;
            self.0[before].last = low_last;
            self.0.insert(index, Range { first: low_last + range.step, ..range });
        }
        self.0.insert(index, Range { first: number, last: number, step: 1 });
        self.merge_neighbors(index);
    }

    /// Merges the range at `index` with the ranges before and after it, where they form one without gaps.
    fn merge_neighbors(&mut self, index: usize) {
        self.merge_with_next(index);
        if index > 0 {
            self.merge_with_next(index - 1);
        }
    }

    fn merge_with_next(&mut self, index: usize) {
        let Some(&[low, high]) = self.0.get(index..index + 2) else { return };
        if low.is_contiguous() && high.is_contiguous() && low.last.checked_add(1) == Some(high.first) {
            self.0[index] = Range { first: low.first, last: high.last, step: 1 };
            self.0.remove(index + 1);
        }
    }

    /// Removes a number, and returns whether it was a member.
    pub fn remove(&mut self, number: u32) -> bool {
        let Some(index) = self.position_of(number) else { return false };
        let range = self.0[index];
        let low = (range.first < number).then(|| Range { last: number.wrapping_sub(range.step), ..range });
        let high = (number < range.last).then(|| Range { first: number.wrapping_add(range.step), ..range });
        self.0.splice(index..=index, low.into_iter().chain(high));
        true
    }

    /// Removes and returns the lowest member.
    pub fn pop_first(&mut self) -> Option<u32> {
        let first = self.first()?;
        self.remove(first);
        Some(first)
    }

    /// Removes and returns the `count` lowest members, or all of them if there are fewer.
    pub fn take_first(&mut self, mut count: u64) -> Self {
        let mut taken = Self::new();
        while count > 0 && !self.0.is_empty() {
            let range = self.0.remove(0);
            let size = range.count();
            if size <= count {
                taken.0.push(range);
                count -= size;
                continue;
            }
            // The cast is safe, because `count` is less than the size of the range.
            let last = range.first + (count as u32 - 1) * range.step;
            taken.0.push(Range { last, ..range });
            self.0.insert(0, Range { first: last + range.step, ..range });
            break;
        }
        taken
    }

    /// Removes all numbers from `first` to `last`, and returns the position at which a range of them would belong.
    fn remove_span(&mut self, first: u32, last: u32) -> usize {
        let from = self.0.partition_point(|range| range.last < first);
        let to = self.0.partition_point(|range| range.first <= last).max(from);
        let affected = self.0.get(from..to).unwrap_or_default();
        let remnants: Vec<Range> = affected.iter().flat_map(|range| range.outside(first, last)).flatten().collect();
        let below = remnants.iter().filter(|range| range.last < first).count();
        self.0.splice(from..to, remnants);
        from + below
    }

    /// Removes all members of `other`.
    pub fn remove_all(&mut self, other: &Self) {
        for range in &other.0 {
            if range.is_contiguous() {
                self.remove_span(range.first, range.last);
            } else {
                for number in range.iter() {
                    self.remove(number);
                }
            }
        }
    }

    /// Returns the intersection of the two sets.
    pub fn common(&self, other: &Self) -> Self {
        let mut only_in_self = self.clone();
        only_in_self.remove_all(other);
        let mut common = self.clone();
        common.remove_all(&only_in_self);
        common
    }

    /// Returns how many members lie in `from..end`.
    pub fn count_between(&self, from: u32, end: u32) -> u64 {
        end.checked_sub(1).and_then(|last| Range::new(from, last, 1)).map_or(0, |range| self.count_common(range))
    }

    /// Returns how many numbers of `range` are members.
    fn count_common(&self, range: Range) -> u64 {
        if !range.is_contiguous() {
            return range.iter().filter(|number| self.contains(*number)).count() as u64;
        }
        let from = self.0.partition_point(|existing| existing.last < range.first);
        let reached = self.0.iter().skip(from).take_while(|existing| existing.first <= range.last);
        reached.map(|existing| existing.count_within(range.first, range.last)).sum()
    }

    pub fn insert_all(&mut self, other: &Self) {
        for range in &other.0 {
            self.insert_range(*range);
        }
    }

    pub fn is_disjoint(&self, other: &Self) -> bool {
        self.lies_below(other) || other.lies_below(self) || other.0.iter().all(|range| self.count_common(*range) == 0)
    }

    /// Returns whether all members are less than all members of `other`, and neither set is empty.
    fn lies_below(&self, other: &Self) -> bool {
        self.last().zip(other.first()).is_some_and(|(last, first)| last < first)
    }

    /// Returns whether both sets have the same members, however they are cut into ranges.
    pub fn same_members(&self, other: &Self) -> bool {
        self.len() == other.len() && self.contains_all(other)
    }

    /// Returns whether `other` is a subset. It is fast even if a range without gaps holds billions of numbers.
    pub fn contains_all(&self, other: &Self) -> bool {
        other.0.iter().all(|range| self.count_common(*range) == range.count())
    }
}

/// Returns how many of the first `sorted` ranges form a group in which each overlaps an earlier one.
fn overlapping_prefix_len(sorted: &[Range]) -> usize {
    let mut group_last = sorted.first().map_or(0, |range| range.last);
    for (index, range) in sorted.iter().enumerate() {
        if range.first > group_last {
            return index;
        }
        group_last = group_last.max(range.last);
    }
    sorted.len()
}

/// Converts ascending numbers to ranges. Each range takes its step from its first two numbers.
fn to_ranges(numbers: &[u32]) -> Vec<Range> {
    let mut ranges: Vec<Range> = Vec::new();
    for &number in numbers {
        match ranges.last_mut() {
            Some(range) if range.first == range.last => {
                range.last = number;
                range.step = number - range.first;
            }
            Some(range) if number - range.last == range.step => range.last = number,
            _ => ranges.push(Range { first: number, last: number, step: 1 }),
        }
    }
    ranges
}

impl FromIterator<u32> for IndexSet {
    fn from_iter<I: IntoIterator<Item = u32>>(numbers: I) -> Self {
        let mut set = Self::new();
        for number in numbers {
            set.insert(number);
        }
        set
    }
}
