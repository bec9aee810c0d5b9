//! The times at which a recurring job starts, and the local time in which they are read.
//!
//! The state has no zone files. The controller resolves its zone into [`ZoneOffsets`] when a table is installed, so
//! that all replicas compute the same times. Times in this file are minutes since 1970, in UTC or in local time.

use minicbor::{Decode, Encode};

use crate::{TimeMs, calendar::Date};

const MINUTE_MS: u64 = 60_000;
const DAY_MINUTES: i64 = 24 * 60;

/// Each date recurs within this many days. The rarest is 29 February, which 2100 lacks.
const SEARCH_DAYS: i64 = 8 * 366;

/// The values of one field of a [`Schedule`], with one bit for each. `None` allows any value.
pub type FieldValues = Option<u64>;

/// The local times at which a recurring job may start.
///
/// If both `days` and `weekdays` are set, a date needs to match only one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Schedule {
    #[n(0)]
    pub minutes: FieldValues,
    #[n(1)]
    pub hours: FieldValues,
    /// The days of the month, counted from 1.
    #[n(2)]
    pub days: FieldValues,
    /// January is 1.
    #[n(3)]
    pub months: FieldValues,
    /// Sunday is 0.
    #[n(4)]
    pub weekdays: FieldValues,
}

/// The minutes by which local time is ahead of UTC, now and in the years to come.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
pub struct ZoneOffsets {
    /// The offset before the first change.
    #[n(0)]
    pub first_minutes: i32,
    /// The time of each change and the offset after it, in ascending order of time.
    #[n(1)]
    pub changes: Vec<(TimeMs, i32)>,
}

/// A span of time in which the offset does not change. `end` is not part of it.
struct OffsetSpan {
    start: i64,
    end: i64,
    offset: i64,
    previous_offset: i64,
}

impl ZoneOffsets {
    fn spans(&self) -> Vec<OffsetSpan> {
        let first = i64::from(self.first_minutes);
        let mut spans = Vec::new();
        let mut span = OffsetSpan { start: 0, end: i64::MAX, offset: first, previous_offset: first };
        for &(time, offset) in &self.changes {
            let start = minute_of(time);
            let next = OffsetSpan { start, end: i64::MAX, offset: i64::from(offset), previous_offset: span.offset };
            spans.push(OffsetSpan { end: start, ..span });
            span = next;
        }
        spans.push(span);
        spans
    }
}

impl Schedule {
    /// Returns the first start after `now`, or `None` if no date matches.
    ///
    /// A schedule that names its hours starts once for each of its times when the clocks change: at the change for a
    /// time that is skipped, and at the first occurrence of one that is repeated. One for every hour follows the clock.
    pub fn next_after(&self, now: TimeMs, zone: &ZoneOffsets) -> Option<TimeMs> {
        let earliest = minute_of(now) + 1;
        for span in zone.spans().iter().filter(|span| span.end > earliest) {
            let clock_before_change = span.start + span.previous_offset;
            let from = if self.hours.is_none() {
                earliest.max(span.start) + span.offset
            } else if earliest <= span.start {
                clock_before_change
            } else {
                clock_before_change.max(earliest + span.offset)
            };
            let start = span.start.max(self.first_match(from)? - span.offset);
            if start < span.end {
                return Some(TimeMs(u64::try_from(start).ok()?.checked_mul(MINUTE_MS)?));
            }
        }
        None
    }

    /// Returns whether any date and time match. 30 February never does.
    pub fn is_possible(&self) -> bool {
        self.first_match(0).is_some()
    }

    /// Returns the first matching local time that is not before `from`.
    fn first_match(&self, from: i64) -> Option<i64> {
        let first_day = from.div_euclid(DAY_MINUTES);
        let first_time = self.first_time_of_day(0)?;
        if self.has_day(first_day)
            && let Some(time) = self.first_time_of_day(from.rem_euclid(DAY_MINUTES))
        {
            return Some(first_day * DAY_MINUTES + time);
        }
        let day = (first_day + 1..=first_day + SEARCH_DAYS).find(|day| self.has_day(*day))?;
        Some(day * DAY_MINUTES + first_time)
    }

    fn first_time_of_day(&self, from: i64) -> Option<i64> {
        let mut times = from..DAY_MINUTES;
        times.find(|time| has(self.hours, time.unsigned_abs() / 60) && has(self.minutes, time.unsigned_abs() % 60))
    }

    fn has_day(&self, day: i64) -> bool {
        let Ok(day) = u64::try_from(day) else { return false };
        let date = Date::of_day(day);
        let is_day = has(self.days, date.day);
        let is_weekday = has(self.weekdays, date.weekday);
        let has_both_fields = self.days.is_some() && self.weekdays.is_some();
        let matches = if has_both_fields { is_day || is_weekday } else { is_day && is_weekday };
        matches && has(self.months, date.month)
    }
}

fn has(values: FieldValues, value: u64) -> bool {
    values.is_none_or(|bits| (bits >> value) & 1 == 1)
}

fn minute_of(time: TimeMs) -> i64 {
    // The quotient has fewer than 49 bits.
    (time.0 / MINUTE_MS) as i64
}
