//! Job arrays: `--array=0-15:4%3`, and sets of task numbers as they are printed.

use std::fmt::Write as _;

use gpun_core::IndexSet;
use gpun_core::index_set::Range;

use super::count::parse_digits;

/// The highest task number that may be written; the cluster's own limit is checked at submission.
pub(crate) const MAX_TASK: u32 = 4_000_001;

/// How much of a task list `squeue` prints before `...`, unless `SLURM_BITSTR_LEN` says otherwise.
pub const DEFAULT_SHOWN_LEN: usize = 64;

/// The text is not a valid array. Slurm detects this in its controller, so it is reported as a failed submission.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Invalid job array specification")]
pub struct ArrayError;

/// The parsed value of `--array`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArraySpec {
    pub tasks: IndexSet,
    /// How many tasks may run at the same time. `None` means unlimited.
    pub max_running: Option<u32>,
}

/// The most numbers that stepped ranges may contain together. Overlapping ones are expanded number by number, so this
/// bounds memory.
const STEPPED_MAX: u64 = 4 * (MAX_TASK as u64 + 1);

/// Parses `0-3`, `1,3,5`, `0-15:4`, `[1-7]%2` and the like. `%0` and a bare `%` mean no limit.
///
/// Refuses descending ranges, a step that is 0 or has no range, and numbers above [`MAX_TASK`]. Also refuses stepped
/// ranges that together name more than four times that many numbers.
pub fn parse(text: &str) -> Result<ArraySpec, ArrayError> {
    let (list, throttle) = text.split_once('%').unwrap_or((text, ""));
    let throttle = if throttle.is_empty() { 0 } else { parse_number(throttle)? };
    let list = list.strip_prefix('[').and_then(|list| list.strip_suffix(']')).unwrap_or(list);
    let mut ranges = Vec::new();
    for part in list.split(',').filter(|part| !part.is_empty()) {
        ranges.push(parse_range(part)?);
    }
    let stepped_count: u64 = ranges.iter().filter(|range| range.step > 1).map(|range| range.count()).sum();
    if ranges.is_empty() || stepped_count > STEPPED_MAX {
        return Err(ArrayError);
    }
    Ok(ArraySpec { tasks: IndexSet::from_ranges(ranges), max_running: (throttle > 0).then_some(throttle) })
}

/// Parses the `[1-4,9]` of a job id, where a `%` limit is not allowed.
pub(super) fn parse_bracketed_tasks(text: &str) -> Option<IndexSet> {
    let list = text.strip_prefix('[')?.strip_suffix(']')?;
    if list.contains('%') {
        return None;
    }
    Some(parse(list).ok()?.tasks)
}

fn parse_number(text: &str) -> Result<u32, ArrayError> {
    parse_digits(text).filter(|number| *number <= MAX_TASK).ok_or(ArrayError)
}

fn parse_range(part: &str) -> Result<Range, ArrayError> {
    let (span, step) = match part.split_once(':') {
        Some((span, step)) if span.contains('-') => (span, parse_number(step)?),
        Some(_) => return Err(ArrayError),
        None => (part, 1),
    };
    let (first, last) = span.split_once('-').unwrap_or((span, span));
    Range::new(parse_number(first)?, parse_number(last)?, step).ok_or(ArrayError)
}

/// Evenly spaced numbers are printed as `first-last:step` if their list would be longer than this many bytes.
const LISTED_LEN: usize = 14;

/// Formats a set as Slurm does: consecutive numbers as `a-b`, others one by one (`0,4,8`, `1-3,7`), and a long series
/// of evenly spaced numbers as `0-900:2`.
pub fn show(tasks: &IndexSet) -> String {
    if let Some(range) = as_stepped_range(tasks)
        && show_up_to(tasks, LISTED_LEN).len() > LISTED_LEN
    {
        return format!("{}-{}:{}", range.first, range.last, range.step);
    }
    show_up_to(tasks, usize::MAX)
}

/// Returns the set as one range, if its numbers are evenly spaced by a step above 1.
fn as_stepped_range(tasks: &IndexSet) -> Option<Range> {
    let mut numbers = tasks.iter();
    let first = numbers.next()?;
    let second = numbers.next()?;
    let step = second - first;
    let last = tasks.last()?;
    if step <= 1 || u64::from((last - first) / step) + 1 != tasks.len() {
        return None;
    }
    let expected = std::iter::successors(second.checked_add(step), |number| number.checked_add(step));
    if numbers.zip(expected).any(|(number, expected)| number != expected) {
        return None;
    }
    Range::new(first, last, step)
}

/// Returns how many bytes of a task list are shown, given the value of `SLURM_BITSTR_LEN`. 0 means all.
pub(crate) fn shown_len(env: Option<&str>) -> usize {
    match env {
        None => DEFAULT_SHOWN_LEN,
        Some("") => 0,
        Some(text) => text.parse().unwrap_or(DEFAULT_SHOWN_LEN),
    }
}

/// Like [`show`], but shortens the text to fewer than `len` bytes, ending in `...`. A `len` of 0 means no limit.
pub fn show_short(tasks: &IndexSet, len: usize) -> String {
    let full = show(tasks);
    if len == 0 || full.len() < len {
        return full;
    }
    let dots = 3.min(len - 1);
    let keep = (len - 1).saturating_sub(dots);
    format!("{}{}", full.get(..keep).unwrap_or(""), "...".get(..dots).unwrap_or(""))
}

/// Formats a set without steps, and stops once the text is longer than `enough` bytes. This avoids walking a million
/// tasks to print sixty characters.
fn show_up_to(tasks: &IndexSet, enough: usize) -> String {
    let mut writer = RunWriter::default();
    for range in tasks.ranges() {
        if range.step == 1 || range.first == range.last {
            writer.push(range.first, range.last);
        } else {
            for number in (range.first..=range.last).step_by(range.step.max(1) as usize) {
                writer.push(number, number);
                if writer.text.len() > enough {
                    break;
                }
            }
        }
        if writer.text.len() > enough {
            return writer.text;
        }
    }
    writer.flush();
    writer.text
}

/// Writes ascending numbers as a list such as `1-3,7`, merging consecutive ones into runs.
#[derive(Default)]
struct RunWriter {
    text: String,
    /// The first and last number of the run that is not written yet, because it may still grow.
    pending: Option<(u32, u32)>,
}

impl RunWriter {
    fn push(&mut self, first: u32, last: u32) {
        match &mut self.pending {
            Some((_, end)) if end.checked_add(1) == Some(first) => *end = last,
            _ => {
                self.flush();
                self.pending = Some((first, last));
            }
        }
    }

    fn flush(&mut self) {
        let Some((first, last)) = self.pending.take() else { return };
        let text = &mut self.text;
        let comma = if text.is_empty() { "" } else { "," };
        // Writing to a String cannot fail.
        let _ = if first == last { write!(text, "{comma}{first}") } else { write!(text, "{comma}{first}-{last}") };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrays_are_read_and_shown_as_slurm_does() {
        for (text, want) in [
            ("0-3", Some(("0-3", None))),
            ("0-3%2", Some(("0-3", Some(2)))),
            ("1,3,5", Some(("1,3,5", None))),
            ("1-7:2", Some(("1,3,5,7", None))),
            ("5", Some(("5", None))),
            ("0-0", Some(("0", None))),
            ("0-3%0", Some(("0-3", None))),
            ("1,1", Some(("1", None))),
            ("01-03", Some(("1-3", None))),
            ("[1-3]", Some(("1-3", None))),
            ("1-3,2-4", Some(("1-4", None))),
            ("1,,2", Some(("1-2", None))),
            ("0-15:4%3", Some(("0,4,8,12", Some(3)))),
            ("1-3%", Some(("1-3", None))),
            ("1-5:2,7,9-10", Some(("1,3,5,7,9-10", None))),
            ("0-4:5", Some(("0", None))),
            ("0-10:3,11-20:3", Some(("0,3,6,9,11,14,17,20", None))),
            ("0,2,4,6,7,8,10", Some(("0,2,4,6-8,10", None))),
            ("0-2000000", Some(("0-2000000", None))),
            ("0-10:2", Some(("0,2,4,6,8,10", None))),
            ("0-12:2", Some(("0-12:2", None))),
            ("0-40:10", Some(("0,10,20,30,40", None))),
            ("0-50:10", Some(("0-50:10", None))),
            ("0-1000:200", Some(("0-1000:200", None))),
            ("1,3,5,7,9,11,13,15,17%4", Some(("1-17:2", Some(4)))),
            ("0,2,4,6,8,10,12,14,16,18,20,22,23", Some(("0,2,4,6,8,10,12,14,16,18,20,22-23", None))),
            ("0-4:2,3", Some(("0,2-4", None))),
            ("0-10:2,1-11:2", Some(("0-11", None))),
            ("0-10:2,0-10:5", Some(("0,2,4-6,8,10", None))),
            ("3-1", None),
            ("a", None),
            ("1-", None),
            ("1,a", None),
            ("1:2", None),
            ("1 2", None),
            ("", None),
            ("-1", None),
            ("0-10:0", None),
            ("0-99999999999", None),
            ("%2", None),
            ("1-3%a", None),
            ("1-5%-1", None),
        ] {
            let got = parse(text).ok().map(|a| (show(&a.tasks), a.max_running));
            assert_eq!(got, want.map(|(s, m)| (s.to_owned(), m)), "{text}");
        }
    }

    #[test]
    fn ranges_that_cross_each_other_cost_what_they_name() {
        for (text, want) in [
            ("0-4000000:2,1-4000000:2".to_owned(), Some(4_000_001)),
            ("0-4000000:2,0-4000000:3".to_owned(), Some(2_666_668)),
            ("0-4000000,".repeat(10_000), Some(4_000_001)),
            ((0..4000).map(|n| format!("{n}-{},", n + 4000)).collect(), Some(8000)),
            ((0..20_000).map(|n| format!("{},", n * 2)).collect(), Some(20_000)),
            ("0-4000000:2,".repeat(9), None),
        ] {
            assert_eq!(parse(&text).ok().map(|spec| spec.tasks.len()), want, "{text:.40}");
        }
    }

    #[test]
    fn long_lists_are_cut() {
        let tasks =
            parse(&((0..=300).step_by(3).map(|n| n.to_string()).collect::<Vec<_>>().join(",") + ",500")).unwrap().tasks;
        for (len, want) in [
            (5, "0..."),
            (10, "0,3,6,..."),
            (20, "0,3,6,9,12,15,18..."),
            (22, "0,3,6,9,12,15,18,2..."),
            (64, "0,3,6,9,12,15,18,21,24,27,30,33,36,39,42,45,48,51,54,57,60,6..."),
        ] {
            assert_eq!(show_short(&tasks, len), want);
        }
        assert_eq!(show_short(&parse("2-5").unwrap().tasks, 3), "..");
        assert_eq!(show_short(&tasks, 0).len(), show(&tasks).len());
        let lens = [(None, 64), (Some(""), 0), (Some("0"), 0), (Some("-1"), 64), (Some("9"), 9)];
        assert!(lens.iter().all(|(env, want)| shown_len(*env) == *want));
    }

    proptest::proptest! {
        #[test]
        fn shown_sets_read_back(numbers in proptest::collection::btree_set(0u32..500, 1..60)) {
            let set: IndexSet = numbers.iter().copied().collect();
            let back = parse(&show(&set)).unwrap();
            proptest::prop_assert!(back.tasks.same_members(&set));
        }

        #[test]
        fn any_text_is_answered(text in "[0-9,:%\\-\\[\\] a]{0,20}", len in 0usize..80) {
            if let Ok(a) = parse(&text) {
                let shown = show_short(&a.tasks, len);
                proptest::prop_assert!(len == 0 || shown.len() < len.max(1));
            }
        }
    }
}
