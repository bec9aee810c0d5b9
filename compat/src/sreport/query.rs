//! The operands of `sreport`: `TYPE REPORT word... key=value...`.

use std::ops::Range;

use jiff::{Timestamp, tz::TimeZone};

use super::options::{Options, Resources};
use crate::{
    option::{Context, list},
    sacctmgr::words::Word,
    text::moment,
};

/// The reports that are implemented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportKind {
    /// `cluster Utilization`.
    Utilization,
    /// `cluster AccountUtilizationByUser`.
    AccountsByUser,
    /// `cluster UserUtilizationByAccount`.
    UsersByAccount,
    /// `user TopUsage`.
    Top,
    /// `job SizesByAccount`.
    Sizes,
}

/// The type and the name of each report. An abbreviated name means the first report that it matches.
const REPORTS: [(&str, &str, ReportKind); 5] = [
    ("cluster", "Utilization", ReportKind::Utilization),
    ("cluster", "AccountUtilizationByUser", ReportKind::AccountsByUser),
    ("cluster", "UserUtilizationByAccount", ReportKind::UsersByAccount),
    ("user", "TopUsage", ReportKind::Top),
    ("job", "SizesByAccount", ReportKind::Sizes),
];

const HOUR_S: i64 = 3600;

/// Returns the names of all reports, separated by commas.
pub fn reports() -> String {
    REPORTS.map(|(report_type, name, _)| format!("{report_type} {name}")).join(", ")
}

/// The parsed operands: the report, its period, its filters and its layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    pub kind: ReportKind,
    /// The period, in seconds since 1970.
    pub period: Range<u64>,
    /// Count only these accounts and their descendants. An empty list means all.
    pub accounts: Vec<String>,
    /// Count only these users. An empty list means all.
    pub users: Vec<String>,
    /// Count only these groups. An empty list means all.
    pub groups: Vec<String>,
    /// Count only these partitions. An empty list means all.
    pub partitions: Vec<String>,
    /// The value of `cluster=` or `--cluster`, unparsed.
    pub clusters: Option<String>,
    /// The value of `format=`, unparsed.
    pub format: Option<String>,
    /// Accounts are indented by their depth.
    pub tree: bool,
    /// Print one line for all accounts of a user.
    pub group: bool,
    /// How many lines `TopUsage` has for each resource.
    pub top_count: usize,
    /// The sizes at which a new column begins, ascending; empty for a column for each size.
    pub grouping: Vec<u64>,
    /// Print numbers of jobs instead of times.
    pub job_count: bool,
    /// Print a line for each account that has jobs of its own.
    pub flat: bool,
    /// Print a line for each account directly below the named ones.
    pub as_parent: bool,
}

impl Query {
    /// Parses the operands. An error is the text for standard error, without a final newline.
    pub fn read(options: &Options, context: &Context<'_>) -> Result<Self, String> {
        let mut query = Self {
            kind: parse_kind(&options.words)?,
            period: 0..0,
            accounts: Vec::new(),
            users: Vec::new(),
            groups: Vec::new(),
            partitions: Vec::new(),
            clusters: options.clusters.clone(),
            format: None,
            tree: false,
            group: false,
            top_count: 10,
            grouping: vec![50, 250, 500, 1000],
            job_count: false,
            flat: false,
            as_parent: false,
        };
        // The default period is yesterday. Twelve hours before midnight is in that day, even if the clocks changed.
        let mut end_s = parse_time("today", context.now_s, context)?;
        let mut start_s = parse_time("today", end_s - 12 * HOUR_S, context)?;
        for word in options.words.iter().skip(2).map(|text| Word::read(text)) {
            if word.is("start", 1) {
                start_s = parse_time(&word.value, context.now_s, context)?;
            } else if word.is("end", 1) {
                end_s = parse_time(&word.value, context.now_s, context)?;
            } else {
                query.apply_word(&word)?;
            }
        }
        let has_several_resources = match &options.resources {
            Resources::Named(named) => named.len() > 1,
            other => *other == Resources::All,
        };
        if query.kind == ReportKind::Sizes && has_several_resources {
            return Err(
                " Job report only supports a single --tres type.\n Generate a separate report for each TRES type."
                    .into(),
            );
        }
        query.period = whole_hours(start_s, end_s, context);
        Ok(query)
    }

    fn apply_word(&mut self, word: &Word) -> Result<(), String> {
        let filters_jobs = self.kind != ReportKind::Utilization;
        match self.kind {
            _ if word.is("clusters", 1) => self.clusters = Some(word.value.clone()),
            _ if is_flag(word, "all_clusters", 3) => {}
            _ if word.is("format", 1) => self.format = Some(word.value.clone()),
            _ if filters_jobs && word.is("accounts", 1) => self.accounts.extend(word.names()),
            _ if filters_jobs && word.is("users", 1) => self.users.extend(list(&word.value)),
            ReportKind::AccountsByUser if is_flag(word, "tree", 1) => self.tree = true,
            ReportKind::Top if is_flag(word, "group", 1) => self.group = true,
            ReportKind::Top if word.is("topcount", 1) => {
                self.top_count = word.value.parse().map_err(|_| bad_value(word))?
            }
            ReportKind::Sizes if is_flag(word, "printjobcount", 2) => self.job_count = true,
            ReportKind::Sizes if is_flag(word, "flatview", 2) => self.flat = true,
            ReportKind::Sizes if is_flag(word, "acctasparent", 2) => self.as_parent = true,
            ReportKind::Sizes if word.is("gid", 2) => self.groups.extend(list(&word.value)),
            ReportKind::Sizes if word.is("partitions", 2) => self.partitions.extend(list(&word.value)),
            ReportKind::Sizes if word.is("grouping", 2) => {
                self.grouping = parse_grouping(&word.value).ok_or_else(|| bad_value(word))?
            }
            _ if ["jobs", "nodes", "qos", "wckeys"].iter().any(|key| word.is(key, 1)) => {
                return Err(format!("sreport: error: the condition {} is not supported", word.text));
            }
            _ => return Err(format!(" Unknown condition: {}", word.text)),
        }
        Ok(())
    }
}

/// Returns whether `word` has no key, and is `name` or a prefix of it with at least `min_len` letters.
fn is_flag(word: &Word, name: &str, min_len: usize) -> bool {
    word.key.is_empty() && word.value.len() >= min_len && name.starts_with(&word.value.to_lowercase())
}

fn bad_value(word: &Word) -> String {
    format!(" Bad value: {}", word.text)
}

fn parse_time(text: &str, now_s: i64, context: &Context<'_>) -> Result<i64, String> {
    moment::parse_past(text, now_s, context.zone).map_err(|error| error.to_string())
}

/// Returns the report that the first two operands name.
fn parse_kind(words: &[String]) -> Result<ReportKind, String> {
    let first = words.first().ok_or_else(|| unsupported("the interactive mode"))?;
    let report_type = ["cluster", "job", "reservation", "user"].into_iter().find(|name| abbreviates(first, name));
    let report_type = report_type.ok_or_else(|| format!("invalid keyword: {first}"))?;
    let second = words.get(1).ok_or_else(|| format!("too few arguments for keyword:{first}"))?;
    match REPORTS.iter().find(|(of_type, name, _)| *of_type == report_type && abbreviates(second, name)) {
        Some((.., kind)) => Ok(*kind),
        None => Err(unsupported(&format!("the report `{report_type} {second}`"))),
    }
}

fn abbreviates(word: &str, name: &str) -> bool {
    !word.is_empty() && name.to_lowercase().starts_with(&word.to_lowercase())
}

fn unsupported(what: &str) -> String {
    format!("sreport: error: {what} is not supported; the reports are {}", reports())
}

/// Parses `grouping=`: positive sizes in ascending order, or `individual`, which becomes the empty list.
fn parse_grouping(text: &str) -> Option<Vec<u64>> {
    if text.eq_ignore_ascii_case("individual") {
        return Some(Vec::new());
    }
    let sizes: Vec<u64> =
        text.split(',').map(|size| size.parse().ok().filter(|size| *size > 0)).collect::<Option<_>>()?;
    sizes.is_sorted_by(|a, b| a < b).then_some(sizes)
}

/// Rounds a period to whole hours of local time.
///
/// As in Slurm, both bounds move to the nearest hour, and the period lasts at least an hour. Unlike in Slurm, an end
/// that is not in the past moves to the end of the current hour, so that the latest jobs always count.
fn whole_hours(start_s: i64, end_s: i64, context: &Context<'_>) -> Range<u64> {
    let zone = context.zone;
    let start_s = nearest_hour(start_s, zone);
    let end_s =
        if end_s < context.now_s { nearest_hour(end_s, zone) } else { start_of_hour(context.now_s, zone) + HOUR_S };
    let end_s = end_s.max(start_s.saturating_add(HOUR_S));
    u64::try_from(start_s).unwrap_or(0)..u64::try_from(end_s).unwrap_or(0)
}

fn start_of_hour(time_s: i64, zone: &TimeZone) -> i64 {
    let offset_s = Timestamp::from_second(time_s).map_or(0, |time| zone.to_offset(time).seconds());
    time_s - time_s.saturating_add(offset_s.into()).rem_euclid(HOUR_S)
}

fn nearest_hour(time_s: i64, zone: &TimeZone) -> i64 {
    start_of_hour(time_s.max(0).saturating_add(HOUR_S / 2), zone)
}
