//! The output machinery that all commands share: columns, templates, sorting, blocks and JSON.
//!
//! A field is one row of a table: letter, long name, header, and a function from the record to its text. The same row serves
//! `-o`, `-O`, sorting and `--helpformat`.

pub mod columns;
pub mod job;
pub mod json;
pub mod node;
pub mod template;
pub mod words;

use gpun_core::TimeMs;
use jiff::tz::TimeZone;

use crate::text::{
    moment::{self, Style},
    printable::printable,
};

/// The widest column. Widths come from the user and are clamped, because `format!` panics on a larger one.
const MAX_WIDTH: usize = 65_535;

/// Everything besides the records that output depends on. The caller supplies it, so this crate reads no system state.
pub struct FormatContext<'a> {
    /// The cluster's time, in seconds since 1970.
    pub now_s: i64,
    /// The zone in which times are printed.
    pub zone: &'a TimeZone,
    /// How times are printed (`SLURM_TIME_FORMAT`).
    pub style: Style,
    pub cluster: &'a str,
    /// Looks up a user's name by uid.
    pub user_name: &'a dyn Fn(u32) -> Option<String>,
    /// The cluster's default memory per CPU in MiB, for jobs that request no memory.
    pub def_mem_per_cpu_mib: Option<u64>,
    /// The value of `SLURM_BITSTR_LEN`: how much of a task list is shown.
    pub bitstr_len: Option<String>,
    /// Whether `--noconvert` was given, which shows all sizes in MiB.
    pub noconvert: bool,
}

impl FormatContext<'_> {
    /// Formats a point in time in the caller's zone and style.
    pub fn time(&self, at: TimeMs) -> String {
        let seconds = i64::try_from(at.as_s()).unwrap_or(i64::MAX);
        moment::show(seconds, self.now_s, self.zone, &self.style)
    }

    /// Formats a point in time, or returns `none` if it is missing or 0.
    pub(crate) fn time_or(&self, at: Option<TimeMs>, none: &str) -> String {
        at.filter(|at| at.0 > 0).map_or_else(|| none.to_owned(), |at| self.time(at))
    }

    /// Returns the cluster's time.
    pub fn now(&self) -> TimeMs {
        TimeMs(u64::try_from(self.now_s).unwrap_or(0).saturating_mul(1000))
    }

    /// Returns a user's name, or the uid if the user is unknown.
    pub fn user(&self, uid: u32) -> String {
        (self.user_name)(uid).unwrap_or_else(|| uid.to_string())
    }
}

/// The output and exit status of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommandOutput {
    pub stdout: String,
    pub stderr: String,
    pub status: i32,
}

/// Joins the lines of a block. Control characters are escaped, so that no name or comment can break a line.
pub(crate) fn block(lines: &[String], joint: &str, end: &str) -> String {
    let lines: Vec<_> = lines.iter().map(|line| printable(line)).collect();
    lines.join(joint) + end
}

/// A value to sort by.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum SortKey {
    Number(i64),
    Text(String),
    /// Two numbers, such as an array's id and a task.
    Pair(i64, i64),
}

impl SortKey {
    /// Returns the key of an unsigned number, saturating at `i64::MAX`.
    pub(crate) fn unsigned(number: u64) -> Self {
        Self::Number(i64::try_from(number).unwrap_or(i64::MAX))
    }
}

/// An entry of a `--sort` specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SortField {
    /// The field's letter, as in `--format`.
    pub letter: char,
    /// Whether the largest value comes first.
    pub reverse: bool,
    /// Whether to sort in the order of the configuration (`#P`).
    pub natural: bool,
}

/// Parses a sort specification such as `P,t,-p`. A sign or `#` applies to the letter after it.
pub fn sort_fields(text: &str) -> Vec<SortField> {
    let mut out = Vec::new();
    let mut reverse = false;
    let mut natural = false;
    for c in text.chars() {
        match c {
            '-' => reverse = true,
            '+' => reverse = false,
            '#' => natural = true,
            ',' | ' ' => {}
            letter => {
                out.push(SortField { letter, reverse, natural });
                reverse = false;
                natural = false;
            }
        }
    }
    out
}

/// Compares two rows of keys field by field, each field in its own direction.
pub(crate) fn compare_keys(a: &[SortKey], b: &[SortKey], fields: &[SortField]) -> std::cmp::Ordering {
    for ((left, right), field) in a.iter().zip(b).zip(fields) {
        let order = if field.reverse { right.cmp(left) } else { left.cmp(right) };
        if order.is_ne() {
            return order;
        }
    }
    std::cmp::Ordering::Equal
}

/// Lays out letters in rows of eight, as `--helpformat` prints them.
pub(crate) fn letter_list(letters: impl Iterator<Item = char>) -> String {
    let mut out = String::new();
    for (i, c) in letters.enumerate() {
        if i > 0 && i % 8 == 0 {
            out.push('\n');
        }
        out.push_str(&format!("%{c:<5}"));
    }
    out.push('\n');
    out
}

/// Lays out names in rows of four, as `--helpFormat` prints them.
pub(crate) fn name_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut out = String::new();
    for (i, name) in names.enumerate() {
        if i > 0 && i % 4 == 0 {
            out.push('\n');
        }
        out.push_str(&format!("{name:<20}"));
    }
    out.push('\n');
    out
}
