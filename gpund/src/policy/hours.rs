//! Hours of the week as moments, by the machine's clock and time zone.

use gpun_core::TimeMs;
use gpun_core::lending::WEEK;
use gpun_node::policy::Hours;
use jiff::{Timestamp, ToSpan, tz::TimeZone};

/// Where `now` lies in these hours of a [`gpun_core::lending::Policy`].
pub fn at(hours: &[(u32, u32)], zone: &TimeZone, now: TimeMs) -> Hours {
    if hours.is_empty() { Hours::Open(None) } else { find(hours, zone, now).unwrap_or(Hours::Closed(None)) }
}

fn find(hours: &[(u32, u32)], zone: &TimeZone, now: TimeMs) -> Option<Hours> {
    let today = zone.to_datetime(Timestamp::from_millisecond(now.0.try_into().ok()?).ok()?).date();
    let monday = today.checked_sub(today.weekday().to_monday_zero_offset().days()).ok()?.at(0, 0, 0, 0);
    let moment = |week: i64, minute: u32| {
        let shown = monday.checked_add((week * i64::from(WEEK) + i64::from(minute)).minutes()).ok()?;
        Some(TimeMs(zone.to_timestamp(shown).ok()?.as_millisecond().try_into().ok()?))
    };
    let of_week = |week| hours.iter().filter_map(move |(from, until)| moment(week, *from).zip(moment(week, *until)));
    let mut spans: Vec<(TimeMs, TimeMs)> = (-1..=2).flat_map(of_week).filter(|(_, until)| *until > now).collect();
    spans.sort_unstable();
    let (from, first_end) = *spans.first()?;
    if from > now {
        return Some(Hours::Closed(Some(from)));
    }
    let end = spans.iter().fold(first_end, |end, (from, until)| if *from <= end { end.max(*until) } else { end });
    // What lasts for longer than a week lasts for ever.
    Some(Hours::Open(Some(end).filter(|end| end.since_s(now) < u64::from(WEEK) * 60 + 86_400)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_go_over_midnight_the_end_of_the_week_and_summer_time() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let moment = |text: &str| TimeMs(text.parse::<Timestamp>().unwrap().as_millisecond() as u64);
        let (open, closed) = (|text| Hours::Open(Some(moment(text))), |text| Hours::Closed(Some(moment(text))));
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
        for (now, right) in rows {
            assert_eq!(at(&nights, &zone, moment(now)), right, "{now}");
            assert_eq!([&[][..], &[(0, WEEK)]].map(|all| at(all, &zone, moment(now))), [Hours::Open(None); 2]);
        }
    }
}
