//! Converts a policy's hours of the week into moments, by the machine's clock and time zone.

use gpun_core::TimeMs;
use gpun_core::lending::WEEK;
use gpun_node::policy::Hours;
use jiff::civil::DateTime;
use jiff::{Timestamp, ToSpan, tz::TimeZone};

/// An open period that lasts a whole week lasts for ever. The extra day allows for changes of summer time.
const ENDLESS_AFTER_S: u64 = WEEK as u64 * 60 + 86_400;

/// Returns whether the machine is lent at `now`, and when that changes. `hours` are those of a
/// `LendingPolicy`: ranges of minutes since Monday 00:00, or none for always.
pub(crate) fn state_at(hours: &[(u32, u32)], zone: &TimeZone, now: TimeMs) -> Hours {
    if hours.is_empty() {
        return Hours::Open(None);
    }
    let periods = open_periods(hours, zone, now);
    let Some(&(first_start, mut end)) = periods.first() else { return Hours::Closed(None) };
    if first_start > now {
        return Hours::Closed(Some(first_start));
    }
    // Periods that touch or overlap count as one.
    for &(start, next_end) in &periods {
        if start <= end {
            end = end.max(next_end);
        }
    }
    if end.since_s(now) < ENDLESS_AFTER_S { Hours::Open(Some(end)) } else { Hours::Open(None) }
}

/// Returns the start and end of the open periods that end after `now`, in order. They cover last week, whose hours may
/// reach into this one, and up to two weeks ahead.
fn open_periods(hours: &[(u32, u32)], zone: &TimeZone, now: TimeMs) -> Vec<(TimeMs, TimeMs)> {
    let mut periods = Vec::new();
    let Some(monday) = start_of_week(zone, now) else { return periods };
    for week in -1..=2 {
        for &(from, until) in hours {
            if let Some(start) = moment_of(zone, monday, week, from)
                && let Some(end) = moment_of(zone, monday, week, until)
                && end > now
            {
                periods.push((start, end));
            }
        }
    }
    periods.sort_unstable();
    periods
}

/// Returns Monday 00:00 of the week of `now`, in local time.
fn start_of_week(zone: &TimeZone, now: TimeMs) -> Option<DateTime> {
    let now = Timestamp::from_millisecond(now.0.try_into().ok()?).ok()?;
    let today = zone.to_datetime(now).date();
    let monday = today.checked_sub(today.weekday().to_monday_zero_offset().days()).ok()?;
    Some(monday.at(0, 0, 0, 0))
}

/// Returns when local clocks show this minute of the week that begins `week` weeks after `monday`.
fn moment_of(zone: &TimeZone, monday: DateTime, week: i64, minute: u32) -> Option<TimeMs> {
    let local = monday.checked_add((week * i64::from(WEEK) + i64::from(minute)).minutes()).ok()?;
    let timestamp = zone.to_timestamp(local).ok()?;
    Some(TimeMs(timestamp.as_millisecond().try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_go_over_midnight_the_end_of_the_week_and_summer_time() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let moment = |text: &str| TimeMs(text.parse::<Timestamp>().unwrap().as_millisecond() as u64);
        let open = |text| Hours::Open(Some(moment(text)));
        let closed = |text| Hours::Closed(Some(moment(text)));
        // Each day from 19:00 to 08:00, and all of Saturday.
        let mut nights: Vec<(u32, u32)> = (0..7).map(|day| (day * 1440 + 19 * 60, day * 1440 + 32 * 60)).collect();
        nights.push((5 * 1440, 6 * 1440));
        // Summer time begins on Sunday, 2027-03-28, and ends on Sunday, 2027-10-31.
        let rows = [
            ("2027-03-24T18:59+01:00", closed("2027-03-24T19:00+01:00")),
            ("2027-03-24T19:00+01:00", open("2027-03-25T08:00+01:00")),
            ("2027-03-25T00:00+01:00", open("2027-03-25T08:00+01:00")),
            ("2027-03-25T08:00+01:00", closed("2027-03-25T19:00+01:00")),
            ("2027-03-26T20:00+01:00", open("2027-03-28T08:00+02:00")),
            ("2027-03-29T07:59+02:00", open("2027-03-29T08:00+02:00")),
            ("2027-10-31T02:30+02:00", open("2027-10-31T08:00+01:00")),
        ];
        for (now, expected) in rows {
            assert_eq!(state_at(&nights, &zone, moment(now)), expected, "{now}");
            assert_eq!([&[][..], &[(0, WEEK)]].map(|all| state_at(all, &zone, moment(now))), [Hours::Open(None); 2]);
        }
    }
}
