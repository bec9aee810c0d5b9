//! The time between two copies of a running job's workspace: `90`, `10m` or `never`.

use super::time;

/// A word that is not a valid interval.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not never or a time such as 90s, 10m or 2h")]
pub struct BadInterval(pub String);

/// Parses an interval into seconds. `never` is 0.
pub fn parse(text: &str) -> Result<u64, BadInterval> {
    if text.eq_ignore_ascii_case("never") {
        return Ok(0);
    }
    time::span(text).ok_or_else(|| BadInterval(text.to_owned()))
}

/// Formats an interval as one word that [`parse`] accepts.
pub fn show(every_s: u64) -> String {
    if every_s == 0 { "never".to_owned() } else { format!("{every_s}s") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_is_a_time_or_never() {
        let rows = [("90", Some(90)), ("10m", Some(600)), ("NEVER", Some(0)), ("0", None), ("", None), ("1:00", None)];
        for (text, expected) in rows {
            assert_eq!(parse(text).ok(), expected, "{text}");
            if let Some(every_s) = expected {
                assert_eq!(parse(&show(every_s)), Ok(every_s));
            }
        }
    }
}
