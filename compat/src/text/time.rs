//! Time limits and elapsed times: the grammar of `--time` and the ways Slurm prints a length of time.
//!
//! A limit is kept in whole seconds, exactly as asked: `-t 0:30` is 30 seconds and is enforced as 30 seconds. Slurm
//! stores minutes and rounds up, so wherever a limit is *shown* it is rounded up to the minute ([`Limit::shown`]).
//! Negative lengths other than `-1`, and lengths beyond [`MAX_LIMIT_S`], wrap around in Slurm; here they are refused.

use std::fmt;

use super::count::parse_digits;

/// The longest limit that may be asked for: 100 years, in seconds. Anything longer is a mistake, not a limit.
pub const MAX_LIMIT_S: u64 = 100 * 366 * 86_400;

/// A length of time that may have no end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Limit {
    Seconds(u64),
    Infinite,
}

/// The text is not a valid time limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a time limit: write minutes, minutes:seconds, hours:minutes:seconds, days-hours[:minutes[:seconds]] or UNLIMITED"
)]
pub struct LimitError(pub String);

impl Limit {
    /// Parses `minutes`, `minutes:seconds`, `hours:minutes:seconds`, `days-hours`, `days-hours:minutes`,
    /// `days-hours:minutes:seconds`, `INFINITE`, `UNLIMITED` or `-1`, in any case. Fields may exceed their usual range
    /// (`100:00:00` is 100 hours). Refuses more than [`MAX_LIMIT_S`].
    pub fn parse(text: &str) -> Result<Self, LimitError> {
        if text == "-1" || text.eq_ignore_ascii_case("infinite") || text.eq_ignore_ascii_case("unlimited") {
            return Ok(Self::Infinite);
        }
        match parse_limit_seconds(text) {
            Some(seconds) if seconds <= MAX_LIMIT_S => Ok(Self::Seconds(seconds)),
            _ => Err(LimitError(text.to_owned())),
        }
    }

    /// Like [`Limit::parse`], but zero means no limit, as in `sbatch --time=0`.
    pub fn parse_zero_infinite(text: &str) -> Result<Self, LimitError> {
        Ok(match Self::parse(text)? {
            Self::Seconds(0) => Self::Infinite,
            other => other,
        })
    }

    /// Returns the seconds, or `None` if there is no limit.
    pub fn seconds(self) -> Option<u64> {
        match self {
            Self::Seconds(seconds) => Some(seconds),
            Self::Infinite => None,
        }
    }

    /// Rounds the limit up to whole minutes, as it is displayed.
    pub fn shown(self) -> Self {
        match self {
            Self::Seconds(seconds) => Self::Seconds(seconds.div_ceil(60) * 60),
            Self::Infinite => Self::Infinite,
        }
    }

    /// Formats the limit as `scontrol show` does: `[D-]HH:MM:SS` rounded up to the minute, or `UNLIMITED`.
    pub fn long(self) -> String {
        match self.shown() {
            Self::Seconds(seconds) => long(seconds),
            Self::Infinite => "UNLIMITED".to_owned(),
        }
    }

    /// Formats the limit as `squeue` does: `[[D-]H:]M:SS` rounded up to the minute, or `UNLIMITED`.
    pub fn short(self) -> String {
        match self.shown() {
            Self::Seconds(seconds) => short(seconds),
            Self::Infinite => "UNLIMITED".to_owned(),
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.long())
    }
}

fn parse_field(text: &str) -> Option<u64> {
    if text.len() <= 12 { parse_digits(text) } else { None }
}

fn parse_limit_seconds(text: &str) -> Option<u64> {
    let (days, rest) = match text.split_once('-') {
        Some((days, rest)) => (Some(parse_field(days)?), rest),
        None => (None, text),
    };
    // `1-` is one day: the hours may be left out after the dash.
    let rest = if days.is_some() && rest.is_empty() { "0" } else { rest };
    let parts: Vec<u64> = rest.split(':').map(parse_field).collect::<Option<_>>()?;
    let (hours, minutes, seconds) = match (days.is_some(), parts.as_slice()) {
        (true, [hours]) => (*hours, 0, 0),
        (true, [hours, minutes]) => (*hours, *minutes, 0),
        (false, [minutes]) => (0, *minutes, 0),
        (false, [minutes, seconds]) => (0, *minutes, *seconds),
        (_, [hours, minutes, seconds]) => (*hours, *minutes, *seconds),
        _ => return None,
    };
    let total = u128::from(days.unwrap_or(0)) * 86_400
        + u128::from(hours) * 3_600
        + u128::from(minutes) * 60
        + u128::from(seconds);
    u64::try_from(total).ok()
}

/// Parses a positive duration of gpunion's own options into seconds: `90`, `30s`, `5m`, `2h` or `1d`.
pub fn span(text: &str) -> Option<u64> {
    let unit_s = match text.chars().last()? {
        'm' => 60,
        'h' => 3_600,
        'd' => 86_400,
        _ => 1,
    };
    let number: u64 = text.strip_suffix(['s', 'm', 'h', 'd']).unwrap_or(text).parse().ok()?;
    number.checked_mul(unit_s).filter(|seconds| *seconds > 0)
}

/// Formats a duration as `scontrol` does: `[D-]HH:MM:SS`.
pub fn long(seconds: u64) -> String {
    match DurationParts::new(seconds) {
        DurationParts { days: 0, hours, minutes, seconds } => format!("{hours:02}:{minutes:02}:{seconds:02}"),
        DurationParts { days, hours, minutes, seconds } => format!("{days}-{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

/// Formats a duration as `squeue` does: `M:SS`, `H:MM:SS` or `D-HH:MM:SS`.
pub fn short(seconds: u64) -> String {
    match DurationParts::new(seconds) {
        DurationParts { days: 0, hours: 0, minutes, seconds } => format!("{minutes}:{seconds:02}"),
        DurationParts { days: 0, hours, minutes, seconds } => format!("{hours}:{minutes:02}:{seconds:02}"),
        _ => long(seconds),
    }
}

struct DurationParts {
    days: u64,
    hours: u64,
    minutes: u64,
    seconds: u64,
}

impl DurationParts {
    fn new(total_s: u64) -> Self {
        Self { days: total_s / 86_400, hours: total_s / 3_600 % 24, minutes: total_s / 60 % 60, seconds: total_s % 60 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_have_a_unit() {
        let rows = [("90", Some(90)), ("30s", Some(30)), ("5m", Some(300)), ("2h", Some(7200)), ("1d", Some(86_400))];
        let bad =
            ["", "0", "s", "-1m", "2w", "99999999999999999999", "1e3", "999999999999999999d"].map(|text| (text, None));
        for (text, right) in rows.into_iter().chain(bad) {
            assert_eq!(span(text), right, "{text}");
        }
    }

    #[test]
    fn limits_are_read_as_slurm_reads_them() {
        let seconds = |count| Some(Limit::Seconds(count));
        for (text, want) in [
            ("4:00", seconds(240)),
            ("0:30", seconds(30)),
            ("2-12", seconds(216_000)),
            ("7", seconds(420)),
            ("0:59:01", seconds(3_541)),
            ("2-3:4", seconds(2 * 86_400 + 3 * 3_600 + 240)),
            ("1-0", seconds(86_400)),
            ("1-2:3:4", seconds(86_400 + 7_384)),
            ("100:00:00", seconds(360_000)),
            ("0", seconds(0)),
            ("00:00:00", seconds(0)),
            ("1:99", seconds(159)),
            ("infinite", Some(Limit::Infinite)),
            ("UNLIMITED", Some(Limit::Infinite)),
            ("-1", Some(Limit::Infinite)),
            (" 5", None),
            ("5 ", None),
            ("banana", None),
            ("", None),
            ("-5", None),
            ("1-", seconds(86_400)),
            ("-", None),
            (":", None),
            ("1:", None),
            ("1:2:3:4", None),
            ("1-2-3", None),
            ("1-2:3:4:5", None),
            ("5m", None),
            ("1.5", None),
            ("+5", None),
            ("99999999999999999999", None),
            ("999999999-0", None),
            ("٣", None),
        ] {
            assert_eq!(Limit::parse(text).ok(), want, "{text}");
        }
        assert_eq!(Limit::parse_zero_infinite("0"), Ok(Limit::Infinite));
    }

    #[test]
    fn lengths_are_printed_as_slurm_prints_them() {
        for (seconds, long_form, short_form) in [
            (0, "00:00:00", "0:00"),
            (59, "00:00:59", "0:59"),
            (600, "00:10:00", "10:00"),
            (3_600, "01:00:00", "1:00:00"),
            (86_399, "23:59:59", "23:59:59"),
            (86_400, "1-00:00:00", "1-00:00:00"),
            (7 * 86_400 + 3_723, "7-01:02:03", "7-01:02:03"),
        ] {
            assert_eq!(long(seconds), long_form);
            assert_eq!(short(seconds), short_form);
        }
        assert_eq!(Limit::Seconds(30).long(), "00:01:00");
        assert_eq!(Limit::Seconds(3_541).short(), "1:00:00");
        assert_eq!(Limit::Infinite.long(), "UNLIMITED");
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_answered(text in ".*") {
            let _ = Limit::parse(&text);
        }

        #[test]
        fn printed_limits_read_back(minutes in 0u64..1_000_000) {
            let limit = Limit::Seconds(minutes * 60);
            proptest::prop_assert_eq!(Limit::parse(&limit.long()).ok(), Some(limit));
        }
    }
}
