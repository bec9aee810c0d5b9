//! Parses the cells of a table of jobs, as spreadsheets, pandas and `sacct` write them.
//!
//! Each parser returns `None` for a cell that it cannot read.

use gpun_compat::text::{moment, time};
use gpun_sim::message::Ms;
use jiff::{Timestamp, tz::TimeZone};

/// The words, in any case, that mean that a cell has no value. `sacct` prints `0?` for an unknown memory request.
const NO_VALUE: [&str; 9] = ["", "none", "unknown", "nan", "n/a", "invalid", "unlimited", "partition_limit", "0?"];

pub(super) fn has_value(cell: &str) -> bool {
    !NO_VALUE.iter().any(|word| cell.eq_ignore_ascii_case(word))
}

/// Converts seconds to milliseconds. Returns `None` for a time that is negative or absurdly large.
pub(super) fn seconds_to_ms(seconds: f64) -> Option<Ms> {
    (0.0..1e11).contains(&seconds).then_some((seconds * 1000.0) as Ms)
}

/// Parses a number that is neither negative nor absurdly large.
pub(super) fn number(cell: &str) -> Option<f64> {
    cell.parse().ok().filter(|number| (0.0..1e9).contains(number))
}

/// Parses a count, which may be written as `2.0`.
pub(super) fn count(cell: &str) -> Option<u32> {
    number(cell).filter(|number| number.fract() == 0.0).map(|number| number as u32)
}

/// Returns whether a cell is a list of resources, such as `cpu=8,gres/gpu=2,mem=64G`.
pub(super) fn is_tres_list(cell: &str) -> bool {
    cell.contains('=')
}

pub(super) fn tres_value<'a>(list: &'a str, name: &str) -> Option<&'a str> {
    list.split(',').find_map(|item| item.strip_prefix(name)?.strip_prefix('='))
}

/// Parses the GPUs of a count or of a list of resources. A list has their total, their types, or both.
pub(super) fn gpus(cell: &str) -> Option<u32> {
    if !is_tres_list(cell) {
        return count(cell);
    }
    if let Some(total) = tres_value(cell, "gres/gpu") {
        return count(total);
    }
    let mut sum = 0_u32;
    for item in cell.split(',').filter(|item| item.starts_with("gres/gpu:")) {
        sum = sum.checked_add(count(item.split_once('=')?.1)?)?;
    }
    Some(sum)
}

/// Parses a size such as `1.50G` into the MiB of the whole job. Before Slurm 21.08, `ReqMem` ends in `c` for a size
/// per CPU and in `n` for one per node.
pub(super) fn memory_mib(cell: &str, cpus: u32, nodes: u32) -> Option<u64> {
    let (size, times) = if let Some(size) = cell.strip_suffix('c') {
        (size, cpus)
    } else if let Some(size) = cell.strip_suffix('n') {
        (size, nodes)
    } else {
        (cell, 1)
    };
    let digits = size.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let unit_mib = match size[digits.len()..].to_ascii_uppercase().as_str() {
        "K" | "KB" => 1.0 / 1024.0,
        "" | "M" | "MB" => 1.0,
        "G" | "GB" => 1024.0,
        "T" | "TB" => 1024.0 * 1024.0,
        _ => return None,
    };
    let mib = number(digits)? * unit_mib * f64::from(times);
    (mib < 1e12).then_some(mib.ceil() as u64)
}

/// Parses a number of seconds, a span such as `90m`, or a time such as `1:30:00`.
pub(super) fn duration(cell: &str) -> Option<Ms> {
    match cell.parse() {
        Ok(seconds) => seconds_to_ms(seconds),
        Err(_) => seconds_to_ms(time::span(cell).or_else(|| clock_time(cell))? as f64),
    }
}

/// Parses `[DAYS-][HOURS:]MINUTES:SECONDS` into seconds.
///
/// Slurm's parser for time limits would round up to whole minutes, so it gets only the forms without seconds.
fn clock_time(cell: &str) -> Option<u64> {
    let (days, rest) = cell.split_once('-').unwrap_or(("0", cell));
    let colons_with_seconds = if cell.contains('-') { 2 } else { 1 };
    if rest.matches(':').count() < colons_with_seconds {
        return time::Limit::parse(cell).ok()?.seconds();
    }
    let seconds = rest.split(':').try_fold(0_u64, |sum, part| sum.checked_mul(60)?.checked_add(part.parse().ok()?))?;
    days.parse::<u64>().ok()?.checked_mul(86_400)?.checked_add(seconds)
}

/// Parses a number of seconds, or a date with an optional time. A time without an offset is in UTC.
pub(super) fn moment(cell: &str) -> Option<Ms> {
    if let Ok(seconds) = cell.parse() {
        return seconds_to_ms(seconds);
    }
    // Without a date, the moment would be relative to the present.
    if !cell.contains('-') {
        return None;
    }
    match cell.parse::<Timestamp>().or_else(|_| format!("{cell}Z").parse::<Timestamp>()) {
        Ok(timestamp) => seconds_to_ms(timestamp.as_second() as f64),
        Err(_) => seconds_to_ms(moment::parse_past(cell.trim_end_matches('Z'), 0, &TimeZone::UTC).ok()? as f64),
    }
}

pub(super) fn yes_or_no(cell: &str) -> Option<bool> {
    match cell.to_lowercase().as_str() {
        "1" | "yes" | "true" => Some(true),
        "0" | "no" | "false" => Some(false),
        _ => None,
    }
}

/// Returns whether an id of `sacct` is that of a step, such as `7.0` or `7_1.batch`.
pub(super) fn is_step(id: &str) -> bool {
    let Some((_, step)) = id.split_once('.') else { return false };
    step.starts_with(|first: char| first.is_ascii_digit()) || matches!(step, "batch" | "extern" | "interactive")
}
