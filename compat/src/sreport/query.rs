//! The operands of `sreport`: `TYPE REPORT word... key=value...`.

use std::ops::Range;

use jiff::Timestamp;

use super::options::{Options, Resources};
use crate::{
    option::{Context, list},
    sacctmgr::words::Word,
    text::moment,
};

/// A report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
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

/// The type and the name of each report. A beginning of a name means the first that fits.
const REPORTS: [(&str, &str, Kind); 5] = [
    ("cluster", "Utilization", Kind::Utilization),
    ("cluster", "AccountUtilizationByUser", Kind::AccountsByUser),
    ("cluster", "UserUtilizationByAccount", Kind::UsersByAccount),
    ("user", "TopUsage", Kind::Top),
    ("job", "SizesByAccount", Kind::Sizes),
];

const HOUR_S: i64 = 3600;

/// The names of all reports, with commas between.
pub fn reports() -> String {
    REPORTS.map(|(of, name, _)| format!("{of} {name}")).join(", ")
}

/// Which report is asked for, and of what.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// The report.
    pub kind: Kind,
    /// The period, in seconds since 1970.
    pub period: Range<u64>,
    /// Only these accounts and those below them; all if empty.
    pub accounts: Vec<String>,
    /// Only these users; all if empty.
    pub users: Vec<String>,
    /// Only these groups; all if empty.
    pub groups: Vec<String>,
    /// Only these partitions; all if empty.
    pub partitions: Vec<String>,
    /// The clusters that are meant.
    pub clusters: Option<String>,
    /// The fields.
    pub format: Option<String>,
    /// Accounts are indented by their depth.
    pub tree: bool,
    /// One line for all accounts of a user.
    pub group: bool,
    /// How many lines `TopUsage` has for each resource.
    pub top_count: usize,
    /// The sizes at which a new column begins, ascending; empty for a column for each size.
    pub grouping: Vec<u64>,
    /// Numbers of jobs instead of times.
    pub job_count: bool,
    /// A line for each account that has jobs of its own.
    pub flat: bool,
    /// A line for each account directly below the named ones.
    pub as_parent: bool,
}

impl Query {
    /// Reads the operands.
    ///
    /// # Errors
    /// The lines for standard error, without the last line end.
    pub fn read(asked: &Options, context: &Context<'_>) -> Result<Self, String> {
        let mut query = Self {
            kind: kind(&asked.words)?,
            period: 0..0,
            accounts: Vec::new(),
            users: Vec::new(),
            groups: Vec::new(),
            partitions: Vec::new(),
            clusters: asked.clusters.clone(),
            format: None,
            tree: false,
            group: false,
            top_count: 10,
            grouping: vec![50, 250, 500, 1000],
            job_count: false,
            flat: false,
            as_parent: false,
        };
        let read = |text: &str| moment::parse_past(text, context.now_s, context.zone).map_err(|e| e.to_string());
        let mut end_s = read("today")?;
        // Noon of the day before is in that day whatever its length.
        let mut start_s = moment::parse_past("today", end_s - 12 * HOUR_S, context.zone).map_err(|e| e.to_string())?;
        for word in asked.words.iter().skip(2).map(|text| Word::read(text)) {
            if word.is("start", 1) {
                start_s = read(&word.value)?;
            } else if word.is("end", 1) {
                end_s = read(&word.value)?;
            } else {
                query.set(&word)?;
            }
        }
        let has_several = match &asked.resources {
            Resources::Named(named) => named.len() > 1,
            other => *other == Resources::All,
        };
        if query.kind == Kind::Sizes && has_several {
            return Err(
                " Job report only supports a single --tres type.\n Generate a separate report for each TRES type."
                    .into(),
            );
        }
        query.period = whole_hours(start_s, end_s, context);
        Ok(query)
    }

    fn set(&mut self, word: &Word) -> Result<(), String> {
        let is_flag = |name: &str, least: usize| {
            word.key.is_empty() && word.value.len() >= least && name.starts_with(&word.value.to_lowercase())
        };
        let bad = || format!(" Bad value: {}", word.text);
        let of_jobs = self.kind != Kind::Utilization;
        match self.kind {
            _ if word.is("clusters", 1) => self.clusters = Some(word.value.clone()),
            _ if is_flag("all_clusters", 3) => {}
            _ if word.is("format", 1) => self.format = Some(word.value.clone()),
            _ if of_jobs && word.is("accounts", 1) => self.accounts.extend(word.names()),
            _ if of_jobs && word.is("users", 1) => self.users.extend(list(&word.value)),
            Kind::AccountsByUser if is_flag("tree", 1) => self.tree = true,
            Kind::Top if is_flag("group", 1) => self.group = true,
            Kind::Top if word.is("topcount", 1) => self.top_count = word.value.parse().map_err(|_| bad())?,
            Kind::Sizes if is_flag("printjobcount", 2) => self.job_count = true,
            Kind::Sizes if is_flag("flatview", 2) => self.flat = true,
            Kind::Sizes if is_flag("acctasparent", 2) => self.as_parent = true,
            Kind::Sizes if word.is("gid", 2) => self.groups.extend(list(&word.value)),
            Kind::Sizes if word.is("partitions", 2) => self.partitions.extend(list(&word.value)),
            Kind::Sizes if word.is("grouping", 2) => self.grouping = grouping(&word.value).ok_or_else(bad)?,
            _ if ["jobs", "nodes", "qos", "wckeys"].iter().any(|key| word.is(key, 1)) => {
                return Err(format!("sreport: error: the condition {} is not supported", word.text));
            }
            _ => return Err(format!(" Unknown condition: {}", word.text)),
        }
        Ok(())
    }
}

fn kind(words: &[String]) -> Result<Kind, String> {
    let unsupported = |what: &str| format!("sreport: error: {what} is not supported; the reports are {}", reports());
    let begins = |name: &str, word: &str| !word.is_empty() && name.to_lowercase().starts_with(&word.to_lowercase());
    let first = words.first().ok_or_else(|| unsupported("the interactive mode"))?;
    let of = ["cluster", "job", "reservation", "user"].into_iter().find(|name| begins(name, first));
    let of = of.ok_or_else(|| format!("invalid keyword: {first}"))?;
    let second = words.get(1).ok_or_else(|| format!("too few arguments for keyword:{first}"))?;
    let found = REPORTS.iter().find(|report| report.0 == of && begins(report.1, second));
    found.map(|report| report.2).ok_or_else(|| unsupported(&format!("the report `{of} {second}`")))
}

fn grouping(text: &str) -> Option<Vec<u64>> {
    if text.eq_ignore_ascii_case("individual") {
        return Some(Vec::new());
    }
    let sizes: Vec<u64> =
        text.split(',').map(|size| size.parse().ok().filter(|size| *size > 0)).collect::<Option<_>>()?;
    sizes.is_sorted_by(|a, b| a < b).then_some(sizes)
}

/// As in Slurm, both bounds go to the nearest hour of local time, and the period is at least an hour. Unlike there, an end that is not
/// in the past goes to the end of the current hour, so that the latest jobs always count.
fn whole_hours(start_s: i64, end_s: i64, context: &Context<'_>) -> Range<u64> {
    let floor = |at_s: i64| {
        let offset_s = Timestamp::from_second(at_s).map_or(0, |at| context.zone.to_offset(at).seconds());
        at_s - at_s.saturating_add(offset_s.into()).rem_euclid(HOUR_S)
    };
    let nearest = |at_s: i64| floor(at_s.max(0).saturating_add(HOUR_S / 2));
    let start_s = nearest(start_s);
    let end_s = if end_s < context.now_s { nearest(end_s) } else { floor(context.now_s) + HOUR_S };
    let unsigned = |at_s: i64| u64::try_from(at_s).unwrap_or(0);
    unsigned(start_s)..unsigned(end_s.max(start_s.saturating_add(HOUR_S)))
}
