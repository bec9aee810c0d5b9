//! Counts in options (plain numbers, `-N 1-4`, `2k`), and the condensed lists of the environment (`2(x3),1`).

use std::{fmt::Write as _, str::FromStr};

/// The largest count that an option accepts.
const COUNT_MAX: u32 = i32::MAX as u32;

/// The most counts that [`uncondensed`] returns.
///
/// Its text comes from the environment, and a short group such as `1(x9999999999)` would exhaust memory.
const UNCONDENSED_MAX: usize = 1 << 20;

/// Why a count was refused. The texts are Slurm's, except for `NodeSizes`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CountError {
    /// The text is not a number, or is zero.
    #[error("Invalid numeric value \"{text}\" for {option}.")]
    Invalid {
        text: String,
        /// The option's name, with its dashes.
        option: String,
    },
    #[error("Numeric argument ({text}) too large for {option}.")]
    TooLarge {
        text: String,
        /// The option's name, with its dashes.
        option: String,
    },
    #[error("\"{0}\" is not a valid node count")]
    NoNodeCount(String),
    #[error("Maximum node count {max} is less than minimum node count {min}")]
    NodesReversed { min: i64, max: i64 },
    /// The text allows sizes with gaps between them, such as `1,2,4`.
    #[error("Node count \"{0}\" lists single sizes, which is not supported: write one number or min-max")]
    NodeSizes(String),
}

/// Returns true if `text` consists of one or more ASCII digits.
pub(crate) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses a decimal number. Unlike `str::parse`, it refuses a sign.
pub(crate) fn parse_digits<T: FromStr>(text: &str) -> Option<T> {
    if is_digits(text) { text.parse().ok() } else { None }
}

/// Parses a positive number. `option` is the name that an error shows.
pub fn positive(text: &str, option: &str) -> Result<u32, CountError> {
    let digits = text.strip_prefix('+').unwrap_or(text);
    match digits.parse::<u32>() {
        number if !is_digits(digits) || number == Ok(0) => {
            Err(CountError::Invalid { text: text.to_owned(), option: option.to_owned() })
        }
        Ok(number) if number <= COUNT_MAX => Ok(number),
        _ => Err(CountError::TooLarge { text: text.to_owned(), option: option.to_owned() }),
    }
}

/// The number of nodes that a job accepts. Both ends are inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeRange {
    pub min: u32,
    pub max: u32,
}

/// Parses the value of `-N`: `4`, `1-4`, or `-4` for one to four. The suffixes `k` and `m` multiply by 1024 and 1024².
///
/// A list such as `2,3,4` is accepted if it leaves no gap.
pub fn nodes(text: &str) -> Result<NodeRange, CountError> {
    if text.contains([',', ':']) {
        return join_node_ranges(text).ok_or_else(|| CountError::NodeSizes(text.to_owned()));
    }
    parse_node_range(text)
}

/// Returns the one range that a list of sizes and ranges covers, or `None` if it has a gap or is malformed.
fn join_node_ranges(text: &str) -> Option<NodeRange> {
    let mut ranges: Vec<NodeRange> = text.split(',').map(|part| parse_node_range(part).ok()).collect::<Option<_>>()?;
    ranges.sort_by_key(|range| range.min);
    let mut joined = *ranges.first()?;
    for range in ranges {
        if range.min > joined.max.saturating_add(1) {
            return None;
        }
        joined.max = joined.max.max(range.max);
    }
    Some(joined)
}

fn parse_node_range(text: &str) -> Result<NodeRange, CountError> {
    let Some((min, max)) = text.split_once('-') else {
        let count = parse_node_count(text)?;
        return Ok(NodeRange { min: count, max: count });
    };
    let min = if min.is_empty() { 1 } else { parse_node_count(min)? };
    // Slurm reads a missing upper end as -1.
    let max = if max.is_empty() { -1 } else { i64::from(parse_node_count(max)?) };
    match u32::try_from(max) {
        Ok(max) if max >= min => Ok(NodeRange { min, max }),
        _ => Err(CountError::NodesReversed { min: i64::from(min), max }),
    }
}

fn parse_node_count(text: &str) -> Result<u32, CountError> {
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    let (digits, factor) = if let Some(digits) = unsigned.strip_suffix(['k', 'K']) {
        (digits, 1024)
    } else if let Some(digits) = unsigned.strip_suffix(['m', 'M']) {
        (digits, 1024 * 1024)
    } else {
        (unsigned, 1)
    };
    match parse_digits::<u32>(digits).and_then(|number| number.checked_mul(factor)) {
        Some(count) if count <= COUNT_MAX => Ok(count),
        _ => Err(CountError::NoNodeCount(text.to_owned())),
    }
}

/// Formats 2, 2, 2, 1 as `2(x3),1`, the form of `SLURM_TASKS_PER_NODE` and `SLURM_JOB_CPUS_PER_NODE`.
pub fn condensed(counts: &[u32]) -> String {
    let mut out = String::new();
    for group in counts.chunk_by(|a, b| a == b) {
        let comma = if out.is_empty() { "" } else { "," };
        // Writing to a String cannot fail.
        let _ = match group {
            [n] => write!(out, "{comma}{n}"),
            [n, ..] => write!(out, "{comma}{n}(x{})", group.len()),
            [] => Ok(()),
        };
    }
    out
}

/// Parses the output of [`condensed`]. Stops at the first malformed group.
pub fn uncondensed(text: &str) -> Vec<u32> {
    let groups = text.split(',').map_while(parse_condensed_group);
    groups.flat_map(|(count, repeats)| std::iter::repeat_n(count, repeats)).take(UNCONDENSED_MAX).collect()
}

/// Parses `2` or `2(x3)` into the count and how often it repeats.
fn parse_condensed_group(group: &str) -> Option<(u32, usize)> {
    match group.split_once("(x") {
        Some((count, repeats)) => Some((count.parse().ok()?, repeats.strip_suffix(')')?.parse().ok()?)),
        None => Some((group.parse().ok()?, 1)),
    }
}

/// Parses a list of exit codes such as `1-9,18`.
pub fn exit_codes(text: &str) -> Option<gpun_core::IndexSet> {
    let mut codes = gpun_core::IndexSet::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u8 = first.trim().parse().ok()?;
        let last: u8 = last.trim().parse().ok()?;
        if first > last {
            return None;
        }
        for code in first..=last {
            codes.insert(code.into());
        }
    }
    Some(codes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers() {
        for (text, want) in [
            ("4", Ok(4)),
            ("+4", Ok(4)),
            ("007", Ok(7)),
            ("0", Err("Invalid numeric value \"0\" for --ntasks.")),
            ("-1", Err("Invalid numeric value \"-1\" for --ntasks.")),
            ("a", Err("Invalid numeric value \"a\" for --ntasks.")),
            ("4x", Err("Invalid numeric value \"4x\" for --ntasks.")),
            ("1k", Err("Invalid numeric value \"1k\" for --ntasks.")),
            ("4 ", Err("Invalid numeric value \"4 \" for --ntasks.")),
            ("", Err("Invalid numeric value \"\" for --ntasks.")),
            ("1.5", Err("Invalid numeric value \"1.5\" for --ntasks.")),
            ("99999999999", Err("Numeric argument (99999999999) too large for --ntasks.")),
        ] {
            assert_eq!(positive(text, "--ntasks").map_err(|e| e.to_string()), want.map_err(str::to_owned), "{text}");
        }
    }

    #[test]
    fn node_counts() {
        for (text, want) in [
            ("1", Ok((1, 1))),
            ("1-2", Ok((1, 2))),
            ("-2", Ok((1, 2))),
            ("2k", Ok((2048, 2048))),
            ("1-2k", Ok((1, 2048))),
            ("1m", Ok((1_048_576, 1_048_576))),
            ("+2", Ok((2, 2))),
            ("0-2", Ok((0, 2))),
            ("1k-2k", Ok((1024, 2048))),
            ("2,1", Ok((1, 2))),
            ("1-2,3", Ok((1, 3))),
            ("2-1", Err("Maximum node count 1 is less than minimum node count 2")),
            ("1-", Err("Maximum node count -1 is less than minimum node count 1")),
            ("a", Err("\"a\" is not a valid node count")),
            ("1-a", Err("\"a\" is not a valid node count")),
            ("1 2", Err("\"1 2\" is not a valid node count")),
            ("", Err("\"\" is not a valid node count")),
            ("99999999999", Err("\"99999999999\" is not a valid node count")),
            ("1.5", Err("\"1.5\" is not a valid node count")),
        ] {
            let got = nodes(text).map(|r| (r.min, r.max)).map_err(|e| e.to_string());
            assert_eq!(got, want.map_err(str::to_owned), "{text}");
        }
        for text in ["1-5,7", "1-5:2", "1,", "1,a"] {
            assert_eq!(nodes(text), Err(CountError::NodeSizes(text.to_owned())));
        }
    }

    #[test]
    fn condensed_lists() {
        for (counts, want) in [
            (&[][..], ""),
            (&[1], "1"),
            (&[2, 2, 2, 1], "2(x3),1"),
            (&[1, 1], "1(x2)"),
            (&[1, 2, 1], "1,2,1"),
            (&[72, 72, 36], "72(x2),36"),
        ] {
            assert_eq!(condensed(counts), want);
            assert_eq!(uncondensed(want), counts);
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_answered(text in ".*") {
            let _ = (nodes(&text), positive(&text, "-x"), uncondensed(&text));
        }
    }
}
