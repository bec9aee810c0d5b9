//! Points in time: the syntax of `--begin` and `--deadline`, and the formats in which times are printed.
//!
//! The caller supplies the current time and the time zone.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;

/// The text is not a valid point in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Invalid time specification (pos={pos}): {text}")]
pub struct MomentError {
    /// The byte offset at which parsing failed, as Slurm reports it.
    pub pos: usize,
    pub text: String,
}

/// Parses a point in time into whole seconds since 1970.
///
/// Accepted: `now[+-]COUNT[seconds|minutes|hours|days|weeks]`, `utsSECONDS`, and in any order a time of day
/// (`HH:MM[:SS] [AM|PM]`, `midnight`, `noon`, `elevenses`, `fika`, `teatime`) and a date (`YYYY-MM-DD`, `MMDD[YY]`,
/// `MM/DD[/YY]`, `MM.DD[.YY]`, `today`, `tomorrow`), joined by a blank, `T` or `-`. A time of day that is past today is
/// tomorrow's; a date without a year that is past is next year's. A day that does not exist, such as 30 February, is
/// refused.
pub fn parse(text: &str, now_s: i64, zone: &TimeZone) -> Result<i64, MomentError> {
    parse_with(text, now_s, zone, resolve_future)
}

/// Like [`parse`], for queries about the past: a time of day is today's, and a date without a year is this year's.
pub fn parse_past(text: &str, now_s: i64, zone: &TimeZone) -> Result<i64, MomentError> {
    parse_with(text, now_s, zone, resolve_past)
}

/// Fills in the parts of a moment that were left out, given the current local time.
type Resolver = fn(Option<DaySpec>, Option<Time>, DateTime) -> Option<DateTime>;

fn parse_with(text: &str, now_s: i64, zone: &TimeZone, resolve: Resolver) -> Result<i64, MomentError> {
    let mut parser = MomentParser { text, pos: 0 };
    parser.parse_moment(now_s, zone, resolve).map_err(|pos| MomentError { pos, text: text.to_owned() })
}

fn timestamp(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// A day as the user wrote it.
#[derive(Debug, Clone, Copy)]
enum DaySpec {
    Today,
    Tomorrow,
    /// A calendar date, which may not exist.
    Date {
        year: Option<i16>,
        month: i8,
        day: i8,
    },
}

enum MomentPart {
    Day(DaySpec),
    Clock(Time),
}

/// Chooses the next moment that matches: a time that has passed is tomorrow's, a date that has passed next year's.
fn resolve_future(day: Option<DaySpec>, clock: Option<Time>, now: DateTime) -> Option<DateTime> {
    let time = clock.unwrap_or(Time::midnight());
    let date = match day {
        None if time <= now.time() => now.date().tomorrow().ok()?,
        None | Some(DaySpec::Today) => now.date(),
        Some(DaySpec::Tomorrow) => now.date().tomorrow().ok()?,
        Some(DaySpec::Date { year: Some(year), month, day }) => Date::new(year, month, day).ok()?,
        Some(DaySpec::Date { year: None, month, day }) => {
            let mut dates = (now.year()..=now.year() + 1).filter_map(|year| Date::new(year, month, day).ok());
            dates.find(|date| date.to_datetime(time) >= now)?
        }
    };
    Some(date.to_datetime(time))
}

/// Takes a missing day or year from `now`, even if the result has passed.
fn resolve_past(day: Option<DaySpec>, clock: Option<Time>, now: DateTime) -> Option<DateTime> {
    let day = match day {
        None => DaySpec::Today,
        Some(DaySpec::Date { year: None, month, day }) => DaySpec::Date { year: Some(now.year()), month, day },
        Some(day) => day,
    };
    resolve_future(Some(day), clock, now)
}

/// The value for [`MomentError::pos`]. It follows Slurm, so it is not always the offset of the wrong character.
type ErrorOffset = usize;

/// A cursor over the text of a moment.
struct MomentParser<'a> {
    text: &'a str,
    pos: usize,
}

/// The times of day that Slurm knows by name, each with its hour.
const CLOCK_WORDS: &[(&str, i8)] = &[("midnight", 0), ("noon", 12), ("elevenses", 11), ("fika", 15), ("teatime", 16)];
/// The first name that matches is consumed, so each plural must come before its singular.
const UNITS: &[(&str, i64)] = &[
    ("seconds", 1),
    ("second", 1),
    ("minutes", 60),
    ("minute", 60),
    ("hours", 3_600),
    ("hour", 3_600),
    ("days", 86_400),
    ("day", 86_400),
    ("weeks", 604_800),
    ("week", 604_800),
];

impl<'a> MomentParser<'a> {
    fn rest(&self) -> &'a str {
        self.text.get(self.pos..).unwrap_or("")
    }

    fn skip_whitespace(&mut self) {
        self.pos += self.rest().bytes().take_while(u8::is_ascii_whitespace).count();
    }

    /// Skips the characters that may separate a date from a time.
    fn skip_separators(&mut self) {
        self.pos +=
            self.rest().bytes().take_while(|byte| byte.is_ascii_whitespace() || matches!(byte, b'T' | b'-')).count();
    }

    /// Consumes `word`, in any case, if the rest begins with it.
    fn eat_word(&mut self, word: &str) -> bool {
        let found = self.rest().get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
        if found {
            self.pos += word.len();
        }
        found
    }

    /// Consumes at most `max_len` digits. Returns their value and how many there were.
    fn eat_digits(&mut self, max_len: usize) -> Option<(i64, usize)> {
        let len = self.rest().bytes().take_while(u8::is_ascii_digit).count().min(max_len);
        let number = self.rest().get(..len)?.parse().ok()?;
        self.pos += len;
        Some((number, len))
    }

    fn parse_moment(&mut self, now_s: i64, zone: &TimeZone, resolve: Resolver) -> Result<i64, ErrorOffset> {
        if let Some(seconds) = self.parse_relative(now_s)? {
            return Ok(seconds);
        }
        let mut day = None;
        let mut clock = None;
        self.skip_separators();
        while !self.rest().is_empty() {
            let start = self.pos;
            match self.parse_part()? {
                MomentPart::Day(parsed) if day.is_none() => day = Some(parsed),
                MomentPart::Clock(parsed) if clock.is_none() => clock = Some(parsed),
                _ => return Err(start),
            }
            self.skip_separators();
        }
        if day.is_none() && clock.is_none() {
            return Err(0);
        }
        let now = timestamp(now_s).to_zoned_datetime(zone.clone()).datetime();
        let Some(local) = resolve(day, clock, now) else { return Err(0) };
        let Ok(zoned) = local.to_zoned_datetime(zone.clone()) else { return Err(0) };
        Ok(zoned.timestamp().as_second())
    }

    /// Parses `now`, `now+5minutes` or `uts1900000000`. Returns `None` if the text has none of these forms.
    fn parse_relative(&mut self, now_s: i64) -> Result<Option<i64>, ErrorOffset> {
        self.skip_whitespace();
        let at = self.pos;
        if self.eat_word("uts") {
            let (number, _) = self.eat_digits(11).ok_or(at)?;
            return self.expect_end(number).map(Some);
        }
        if !self.eat_word("now") {
            return Ok(None);
        }
        self.skip_whitespace();
        let sign_at = self.pos;
        let sign = match self.rest().bytes().next() {
            None => return Ok(Some(now_s)),
            Some(b'+') => 1,
            Some(b'-') => -1,
            Some(_) => return Err(sign_at),
        };
        self.pos += 1;
        self.skip_whitespace();
        let (count, _) = self.eat_digits(10).ok_or(sign_at)?;
        let count_at = self.pos - 1;
        self.skip_whitespace();
        let unit = if self.rest().is_empty() {
            1
        } else {
            UNITS.iter().find(|(name, _)| self.eat_word(name)).map(|(_, seconds)| *seconds).ok_or(count_at)?
        };
        self.expect_end(now_s.saturating_add(sign * count.saturating_mul(unit))).map(Some)
    }

    /// Returns `value` if only whitespace is left.
    fn expect_end(&mut self, value: i64) -> Result<i64, ErrorOffset> {
        self.skip_whitespace();
        if self.rest().is_empty() { Ok(value) } else { Err(self.pos) }
    }

    /// Parses one day or one time of day.
    fn parse_part(&mut self) -> Result<MomentPart, ErrorOffset> {
        if self.eat_word("today") {
            return Ok(MomentPart::Day(DaySpec::Today));
        }
        if self.eat_word("tomorrow") {
            return Ok(MomentPart::Day(DaySpec::Tomorrow));
        }
        if let Some((_, hour)) = CLOCK_WORDS.iter().find(|(name, _)| self.eat_word(name)) {
            return Ok(MomentPart::Clock(time_of_day(i64::from(*hour), 0, 0).ok_or(self.pos)?));
        }
        let start = self.pos;
        let (first, len) = self.eat_digits(11).ok_or(start)?;
        match (self.rest().bytes().next(), len) {
            (Some(b':'), 1 | 2) => self.parse_clock(first, start).map(MomentPart::Clock),
            (Some(b'-'), 4) => self.parse_iso_date(first).map(MomentPart::Day),
            (Some(separator @ (b'/' | b'.')), 1 | 2) => {
                self.parse_month_day(first, separator, start).map(MomentPart::Day)
            }
            // `MMDD` and `MMDDYY` have no separators.
            (_, 4) => month_day_year(first / 100, first % 100, None).map(MomentPart::Day).ok_or(start),
            (_, 6) => month_day_year(first / 10_000, first / 100 % 100, Some(2000 + first % 100))
                .map(MomentPart::Day)
                .ok_or(start),
            (_, 1 | 2) => Err(self.pos),
            _ => Err(start),
        }
    }

    /// Parses `:MM[:SS] [AM|PM]` after the hour, which began at offset `start`.
    fn parse_clock(&mut self, hour: i64, start: usize) -> Result<Time, ErrorOffset> {
        self.pos += 1;
        let minute_at = self.pos;
        let (minute, _) = self.eat_digits(2).ok_or(minute_at)?;
        if minute > 59 {
            return Err(minute_at);
        }
        let mut second = 0;
        if self.rest().starts_with(':') {
            self.pos += 1;
            let at = self.pos;
            second = self.eat_digits(2).filter(|(second, _)| *second < 60).ok_or(at)?.0;
        }
        if !self.rest().is_empty() && !self.rest().starts_with([' ', '-', 'T', 'a', 'A', 'p', 'P', '\t']) {
            return Err(self.pos);
        }
        let before = self.pos;
        self.skip_whitespace();
        let meridiem_at = self.pos;
        let meridiem_hours = if self.eat_word("am") {
            Some(0)
        } else if self.eat_word("pm") {
            Some(12)
        } else {
            self.pos = before;
            None
        };
        let hour = match meridiem_hours {
            None => hour,
            Some(_) if hour > 12 || hour == 0 => return Err(meridiem_at),
            Some(added) => hour % 12 + added,
        };
        time_of_day(hour, minute, second).ok_or(start)
    }

    /// Parses `-MM-DD` after a year of four digits.
    fn parse_iso_date(&mut self, year: i64) -> Result<DaySpec, ErrorOffset> {
        let start = self.pos - 4;
        let month = self.parse_iso_field(12, start)?;
        if !self.rest().starts_with('-') {
            return Err(self.pos);
        }
        let day = self.parse_iso_field(31, start)?;
        let next = self.rest().bytes().next();
        if next.is_some_and(|byte| !byte.is_ascii_whitespace() && byte != b'T' && byte != b'-') {
            return Err(self.pos);
        }
        month_day_year(month, day, Some(year)).ok_or(start)
    }

    /// Skips a dash, and parses two digits with a value from 1 to `max`. `start` is the offset of the date.
    fn parse_iso_field(&mut self, max: i64, start: usize) -> Result<i64, ErrorOffset> {
        self.pos += 1;
        let field_at = self.pos;
        match self.eat_digits(2) {
            Some((number, 2)) if (1..=max).contains(&number) => Ok(number),
            Some((_, 2)) => Err(field_at),
            _ => Err(start),
        }
    }

    /// Parses `/DD[/YY]` or `.DD[.YY]` after the month, which began at offset `start`. The year may have four digits.
    fn parse_month_day(&mut self, month: i64, separator: u8, start: usize) -> Result<DaySpec, ErrorOffset> {
        self.pos += 1;
        let (day, _) = self.eat_digits(2).ok_or(self.pos)?;
        let mut year = None;
        if self.rest().as_bytes().first() == Some(&separator) {
            self.pos += 1;
            let (number, len) = self.eat_digits(4).ok_or(self.pos)?;
            year = Some(if len <= 2 { 2000 + number } else { number });
        }
        month_day_year(month, day, year).ok_or(start)
    }
}

fn month_day_year(month: i64, day: i64, year: Option<i64>) -> Option<DaySpec> {
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    let year = match year {
        Some(year) => Some(i16::try_from(year).ok()?),
        None => None,
    };
    Some(DaySpec::Date { year, month: i8::try_from(month).ok()?, day: i8::try_from(day).ok()? })
}

fn time_of_day(hour: i64, minute: i64, second: i64) -> Option<Time> {
    Time::new(hour.try_into().ok()?, minute.try_into().ok()?, second.try_into().ok()?, 0).ok()
}

const STANDARD_PATTERN: &str = "%Y-%m-%dT%H:%M:%S";

/// The format in which times are printed, as chosen by `SLURM_TIME_FORMAT`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Style {
    /// `2026-12-01T04:04:44`.
    #[default]
    Standard,
    /// Shorter for times near the present: `04:04:44`, `Tomr 04:04`, `Mon 04:04`, `1 Dec 04:04`, `1 Dec 2027`.
    Relative,
    /// A `strftime` pattern.
    Pattern(String),
}

impl Style {
    /// Returns the style for a value of `SLURM_TIME_FORMAT`.
    pub fn from_env(value: Option<&str>) -> Self {
        match value {
            None | Some("" | "standard") => Self::Standard,
            Some("relative") => Self::Relative,
            Some(pattern) => Self::Pattern(pattern.to_owned()),
        }
    }
}

/// Formats a point in time. Only [`Style::Relative`] uses `now_s`. An invalid pattern yields the standard format.
pub fn show(seconds: i64, now_s: i64, zone: &TimeZone, style: &Style) -> String {
    let at = timestamp(seconds).to_zoned_datetime(zone.clone());
    match style {
        Style::Standard => at.strftime(STANDARD_PATTERN).to_string(),
        Style::Relative => show_relative(&at.datetime(), &timestamp(now_s).to_zoned_datetime(zone.clone()).datetime()),
        Style::Pattern(pattern) => {
            jiff::fmt::strtime::format(pattern, &at).unwrap_or_else(|_| at.strftime(STANDARD_PATTERN).to_string())
        }
    }
}

fn show_relative(at: &DateTime, now: &DateTime) -> String {
    let days = (at.date() - now.date()).get_days();
    let pattern = match days {
        0 => "%H:%M:%S",
        -1 => "Ystday %H:%M",
        1 => "Tomr %H:%M",
        -6..=6 => "%a %H:%M",
        _ if at.year() == now.year() => "%-d %b %H:%M",
        _ => "%-d %b %Y",
    };
    at.strftime(pattern).to_string()
}

/// Formats the date line above long listings: `Tue Dec 01 04:04:52 2026`.
pub fn headline(seconds: i64, zone: &TimeZone) -> String {
    timestamp(seconds).to_zoned_datetime(zone.clone()).strftime("%a %b %d %H:%M:%S %Y").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-01T04:46:10Z, when these answers were taken from Slurm.
    const NOW: i64 = 1_796_100_370;

    #[test]
    fn begin_times_are_read_as_slurm_reads_them() {
        for (text, want) in [
            ("now", "2026-12-01T04:46:10"),
            ("NOW", "2026-12-01T04:46:10"),
            ("now+1hour", "2026-12-01T05:46:10"),
            ("now+2hours", "2026-12-01T06:46:10"),
            ("now+60", "2026-12-01T04:47:10"),
            ("now+5minutes", "2026-12-01T04:51:10"),
            ("now+3weeks", "2026-12-22T04:46:10"),
            ("now+1day", "2026-12-02T04:46:10"),
            ("now-1hour", "2026-12-01T03:46:10"),
            ("now + 1hour", "2026-12-01T05:46:10"),
            ("now+1 hour", "2026-12-01T05:46:10"),
            ("tomorrow", "2026-12-02T00:00:00"),
            ("today", "2026-12-01T00:00:00"),
            ("noon", "2026-12-01T12:00:00"),
            ("midnight", "2026-12-02T00:00:00"),
            ("teatime", "2026-12-01T16:00:00"),
            ("fika", "2026-12-01T15:00:00"),
            ("elevenses", "2026-12-01T11:00:00"),
            ("16:00", "2026-12-01T16:00:00"),
            ("04:00", "2026-12-02T04:00:00"),
            ("4:00PM", "2026-12-01T16:00:00"),
            ("12:30 AM", "2026-12-02T00:30:00"),
            ("4:00 pm", "2026-12-01T16:00:00"),
            ("16:00:30", "2026-12-01T16:00:30"),
            ("2030-01-02", "2030-01-02T00:00:00"),
            ("2030-01-02T03:04", "2030-01-02T03:04:00"),
            ("2030-01-02T03:04:05", "2030-01-02T03:04:05"),
            ("2030-01-02 03:04", "2030-01-02T03:04:00"),
            ("2028-02-29", "2028-02-29T00:00:00"),
            ("2020-01-01", "2020-01-01T00:00:00"),
            ("0102", "2027-01-02T00:00:00"),
            ("1231", "2026-12-31T00:00:00"),
            ("010230", "2030-01-02T00:00:00"),
            ("01/02", "2027-01-02T00:00:00"),
            ("01/02/30", "2030-01-02T00:00:00"),
            ("1/2/30", "2030-01-02T00:00:00"),
            ("01.02.30", "2030-01-02T00:00:00"),
            ("1.2", "2027-01-02T00:00:00"),
            ("uts1900000000", "2030-03-17T17:46:40"),
            ("16:00 0102", "2027-01-02T16:00:00"),
            ("0102 16:00", "2027-01-02T16:00:00"),
            ("010230-16:00", "2030-01-02T16:00:00"),
            ("noon 01/02/30", "2030-01-02T12:00:00"),
        ] {
            let got = parse(text, NOW, &TimeZone::UTC).map(|s| show(s, NOW, &TimeZone::UTC, &Style::Standard));
            assert_eq!(got.as_deref(), Ok(want), "{text}");
        }
    }

    #[test]
    fn junk_is_refused_where_slurm_refuses_it() {
        for (text, pos) in [
            ("now+5min", 4),
            ("now+1d", 4),
            ("now+1h", 4),
            ("now+1x", 4),
            ("now+1month", 4),
            ("now+", 3),
            ("now+x", 3),
            ("4PM", 1),
            ("tomorrow+1hour", 8),
            ("16:00+1hour", 5),
            ("yesterday", 0),
            ("foo", 0),
            ("25:00", 0),
            ("12:60", 3),
            ("2030-13-01", 5),
            ("1900000000", 0),
            ("2030-01-02T16:00PM", 16),
            ("2030-1-2", 0),
            ("2030-01-02T3", 12),
            ("2030-01-02T03:04:05.5", 19),
            ("2030-01-02T03:04:05Z", 19),
            ("20300102", 0),
            ("30-01-02", 2),
            ("", 0),
            ("16:00 17:00", 6),
            ("99/99", 0),
        ] {
            assert_eq!(parse(text, NOW, &TimeZone::UTC).map_err(|e| e.pos), Err(pos), "{text}");
        }
    }

    #[test]
    fn days_that_do_not_exist_are_refused() {
        for text in ["2027-02-30", "2027-02-29", "2027-04-31T12:00", "02/30/27", "02.30", "0431", "023027", "0229"] {
            assert!(parse(text, NOW, &TimeZone::UTC).is_err(), "{text}");
            assert!(parse_past(text, NOW, &TimeZone::UTC).is_err(), "{text}");
        }
        let year_later = NOW + 365 * 86_400;
        assert_eq!(parse("0229", year_later, &TimeZone::UTC), parse("2028-02-29", NOW, &TimeZone::UTC));
    }

    #[test]
    fn zones_and_styles_count() {
        let berlin = TimeZone::get("Europe/Berlin").unwrap();
        let at = parse("16:00", NOW, &berlin).unwrap();
        assert_eq!(show(at, NOW, &TimeZone::UTC, &Style::Standard), "2026-12-01T15:00:00");
        assert_eq!(show(at, NOW, &berlin, &Style::Pattern("%d/%m %H".to_owned())), "01/12 16");
        assert_eq!(show(at, NOW, &berlin, &Style::Pattern("%".to_owned())), "2026-12-01T16:00:00");
        assert_eq!(headline(NOW, &TimeZone::UTC), "Tue Dec 01 04:46:10 2026");
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_answered(text in "[nowutsTAPM0-9:/. +\\-]{0,20}", now in -10_000_000_000i64..300_000_000_000) {
            if let Err(e) = parse(&text, now, &TimeZone::UTC) {
                proptest::prop_assert!(e.pos <= text.len());
            }
        }
    }
}
