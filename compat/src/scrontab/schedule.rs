//! Parses and prints cron's five fields, such as `*/20 8-17 * * mon-fri`, and resolves a time zone for them.

use gpun_core::{
    TimeMs,
    cron::{FieldValues, Schedule, ZoneOffsets},
};
use jiff::{Timestamp, tz::TimeZone};

/// The most changes of the clocks that a table keeps: those of fifty years with daylight saving time.
const ZONE_CHANGES_MAX: usize = 100;

/// The shortcuts, each with the five fields that it replaces.
const SHORTCUTS: [(&str, &str); 10] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
    ("@elevenses", "0 11 * * *"),
    ("@fika", "0 15 * * *"),
    ("@teatime", "0 16 * * *"),
];

/// The values that one of the five fields allows.
struct Field {
    name: &'static str,
    min: u32,
    max: u32,
    /// The names of the values from `min` on, separated by blanks.
    value_names: &'static str,
}

const MINUTE: Field = Field { name: "minute", min: 0, max: 59, value_names: "" };
const HOUR: Field = Field { name: "hour", min: 0, max: 23, value_names: "" };
const DAY: Field = Field { name: "day of the month", min: 1, max: 31, value_names: "" };
const MONTH: Field = Field {
    name: "month",
    min: 1,
    max: 12,
    value_names: "january february march april may june july august september october november december",
};
const WEEKDAY: Field = Field {
    name: "day of the week",
    min: 0,
    max: LATE_SUNDAY,
    value_names: "sunday monday tuesday wednesday thursday friday saturday",
};

/// Sunday is both 0 and this.
const LATE_SUNDAY: u32 = 7;

impl Field {
    /// Parses the first word of `line`, and removes it.
    fn take(&self, line: &mut &str) -> Result<FieldValues, String> {
        let word = take_word(line);
        if word.is_empty() {
            return Err(format!("the {} is missing: an entry has five fields and a command", self.name));
        }
        if word == "*" {
            return Ok(None);
        }
        let mut bits = 0;
        for item in word.split(',') {
            let Self { name, min, max, .. } = self;
            bits |= self.parse_item(item).ok_or_else(|| {
                format!("{word:?} is not a valid {name}: write *, or values or rising ranges within {min}-{max}")
            })?;
        }
        Ok(Some(bits))
    }

    /// Parses a value, or a range or `*` with an optional step.
    fn parse_item(&self, item: &str) -> Option<u64> {
        let (range, step) = match item.split_once('/') {
            Some((range, step)) => (range, step.parse::<usize>().ok().filter(|step| *step > 0)?),
            None => (item, 1),
        };
        let (first, mut last) = match range.split_once('-') {
            Some((first, last)) => (self.parse_value(first)?, self.parse_value(last)?),
            None if range == "*" => (self.min, self.max),
            None if range == item => (self.parse_value(range)?, self.parse_value(range)?),
            None => return None,
        };
        // This allows `fri-sun`.
        if self.max == LATE_SUNDAY && first > 0 && last == 0 {
            last = LATE_SUNDAY;
        }
        if first > last {
            return None;
        }
        Some((first..=last).step_by(step).map(|value| 1_u64 << value).sum())
    }

    /// Parses a number, a name or its first three letters.
    fn parse_value(&self, text: &str) -> Option<u32> {
        if let Ok(number) = text.parse::<u32>() {
            return (self.min..=self.max).contains(&number).then_some(number);
        }
        let text = text.to_ascii_lowercase();
        let mut names = self.value_names.split_whitespace().zip(self.min..);
        names.find(|(name, _)| text.len() >= 3 && name.starts_with(&text)).map(|(_, value)| value)
    }
}

fn take_word<'a>(line: &mut &'a str) -> &'a str {
    let trimmed = line.trim_start();
    let (word, rest) = trimmed.split_once(char::is_whitespace).unwrap_or((trimmed, ""));
    *line = rest;
    word
}

/// Parses the times at the start of an entry, and returns them with the rest of the line. The error is for the user.
pub fn parse(mut line: &str) -> Result<(Schedule, &str), String> {
    if line.starts_with('@') {
        let word = take_word(&mut line);
        let Some((_, fields)) = SHORTCUTS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word)) else {
            return Err(format!("{word:?} is not known: write @hourly, @daily, @weekly, @monthly or @yearly"));
        };
        return Ok((parse(fields)?.0, line.trim_start()));
    }
    let schedule = Schedule {
        minutes: MINUTE.take(&mut line)?,
        hours: HOUR.take(&mut line)?,
        days: DAY.take(&mut line)?,
        months: MONTH.take(&mut line)?,
        weekdays: WEEKDAY.take(&mut line)?.map(|bits| (bits | (bits >> LATE_SUNDAY)) & !(1 << LATE_SUNDAY)),
    };
    if !schedule.is_possible() {
        return Err("none of these months has such a day, so the job would never run".to_owned());
    }
    Ok((schedule, line.trim_start()))
}

/// Formats a schedule as `scontrol show job` does: with numbers and ranges, and without steps or names.
pub fn show(schedule: &Schedule) -> String {
    [schedule.minutes, schedule.hours, schedule.days, schedule.months, schedule.weekdays].map(show_field).join(" ")
}

fn show_field(values: FieldValues) -> String {
    let Some(bits) = values else { return "*".to_owned() };
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for value in (0..u64::BITS).filter(|value| (bits >> value) & 1 == 1) {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == value => *last = value,
            _ => ranges.push((value, value)),
        }
    }
    let mut texts = Vec::new();
    for (first, last) in ranges {
        texts.push(if first == last { first.to_string() } else { format!("{first}-{last}") });
    }
    texts.join(",")
}

/// Returns the offsets of `zone` from a day before `now` on. An hour that is being repeated needs the change before it.
pub fn zone_offsets(zone: &TimeZone, now: TimeMs) -> ZoneOffsets {
    let start_s = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX) - 86_400;
    let start = Timestamp::from_second(start_s).unwrap_or(Timestamp::UNIX_EPOCH);
    let mut changes = Vec::new();
    for change in zone.following(start).take(ZONE_CHANGES_MAX) {
        let time = TimeMs(u64::try_from(change.timestamp().as_second()).unwrap_or(0) * 1000);
        changes.push((time, change.offset().seconds() / 60));
    }
    ZoneOffsets { first_minutes: zone.to_offset(start).seconds() / 60, changes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_read_and_shown() {
        for (line, wanted) in [
            ("*/20 * * * * x", "0,20,40 * * * *"),
            ("1-5,30\t8-17/2  * * wed x", "1-5,30 8,10,12,14,16 * * 3"),
            ("0 0 * * 5-7 x", "0 0 * * 0,5-6"),
            ("0 0 * * fri-sun x", "0 0 * * 0,5-6"),
            ("00 09 1-31 JAN-mar Monday x", "0 9 1-31 1-3 1"),
            ("0 0 29 2 * x", "0 0 29 2 *"),
            ("@weekly   x", "0 0 * * 0"),
            ("@fika x", "0 15 * * *"),
        ] {
            let (schedule, command) = parse(line).unwrap();
            assert_eq!((show(&schedule).as_str(), command), (wanted, "x"), "{line}");
        }
        for (line, wanted) in [
            ("61 * * * * x", "\"61\" is not a valid minute"),
            ("5-1 * * * * x", "minute"),
            ("5/20 * * * * x", "minute"),
            ("*/0 * * * * x", "minute"),
            ("1,,2 * * * * x", "minute"),
            ("* 24 * * * x", "hour"),
            ("* * 0 * * x", "day of the month"),
            ("* * * ma * x", "month"),
            ("* * * * echo", "day of the week"),
            ("* * *", "the month is missing"),
            ("0 0 31 2 * x", "never run"),
            ("@reboot x", "not known"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(wanted), "{line}: {error}");
        }
    }

    fn time(text: &str) -> TimeMs {
        TimeMs(u64::try_from(text.parse::<Timestamp>().unwrap().as_second()).unwrap() * 1000)
    }

    #[test]
    fn starts_follow_the_calendar_and_the_changes_of_the_clocks() {
        // The clocks change at 01:00 UTC on 28 March and 31 October 2027.
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        for (line, now, wanted) in [
            ("* * * * *", "2026-12-29T23:41:00Z", "2026-12-29T23:42:00Z"),
            ("0 0 15 * mon", "2026-12-29T12:00:00Z", "2027-01-04T00:00:00+01:00"),
            ("0 0 */2 * mon", "2026-12-29T12:00:00Z", "2026-12-31T00:00:00+01:00"),
            ("0 0 * * 5-7", "2026-12-29T12:00:00Z", "2027-01-01T00:00:00+01:00"),
            ("0 0 29 2 *", "2026-12-29T12:00:00Z", "2028-02-29T00:00:00+01:00"),
            ("0 9 1 7 *", "2026-12-29T12:00:00Z", "2027-07-01T09:00:00+02:00"),
            ("30 2 * * *", "2027-03-27T12:00:00Z", "2027-03-28T03:00:00+02:00"),
            ("30 2 * * *", "2027-03-28T03:00:00+02:00", "2027-03-29T02:30:00+02:00"),
            ("30 * * * *", "2027-03-28T01:45:00+01:00", "2027-03-28T03:30:00+02:00"),
            ("30 2 * * *", "2027-10-30T12:00:00Z", "2027-10-31T02:30:00+02:00"),
            ("30 2 * * *", "2027-10-31T02:31:00+02:00", "2027-11-01T02:30:00+01:00"),
            ("30 2 * * *", "2027-10-31T02:10:00+01:00", "2027-11-01T02:30:00+01:00"),
            ("30 * * * *", "2027-10-31T02:31:00+02:00", "2027-10-31T02:30:00+01:00"),
        ] {
            let offsets = zone_offsets(&zone, time(now));
            let start = parse(line).unwrap().0.next_after(time(now), &offsets);
            assert_eq!(start, Some(time(wanted)), "{line} after {now}");
        }
    }
}
