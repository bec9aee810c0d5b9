//! What `sreport` prints. `Down`, `Planned`, `Overcommitted` and `Energy` are not measured, and are 0; `Proper` is empty.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use jiff::tz::TimeZone;

use super::{
    options::{Options, Resources, TimeFormat},
    query::Kind,
    usage::{Times, Usage, add_times},
};
use crate::{
    sacctmgr::{
        limit::tres_name,
        table::{Chosen, Column, choose, print_cells},
    },
    text::{moment, printable::printable},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Account,
    Cluster,
    Count,
    Login,
    Proper,
    Resource,
    Time(Time),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Time {
    Used,
    Idle,
    PlannedDown,
    Reported,
    Unmeasured,
}

const fn column(name: &'static str, least: usize, head: &'static str, width: i32, key: Field) -> Column<Field> {
    Column { name, least, head, width, key }
}

/// The width of a column of times is set from its values.
const fn time(name: &'static str, least: usize, head: &'static str, key: Time) -> Column<Field> {
    column(name, least, head, 0, Field::Time(key))
}

const CLUSTER: Column<Field> = column("Clusters", 2, "Cluster", 9, Field::Cluster);
const RESOURCE: Column<Field> = column("TresName", 1, "TRES Name", 14, Field::Resource);

const OF_CLUSTER: &[Column<Field>] = &[
    time("Allocated", 1, "Allocated", Time::Used),
    CLUSTER,
    column("Count", 2, "TRES Count", 10, Field::Count),
    column("TresCount", 5, "TRES Count", 10, Field::Count),
    time("Down", 1, "Down", Time::Unmeasured),
    time("Idle", 1, "Idle", Time::Idle),
    time("Overcommitted", 1, "Over Comm", Time::Unmeasured),
    time("Planned", 1, "Planned", Time::Unmeasured),
    time("PlannedDown", 8, "PLND Down", Time::PlannedDown),
    time("Reported", 3, "Reported", Time::Reported),
    time("Reserved", 3, "Planned", Time::Unmeasured),
    RESOURCE,
];

const OF_USERS: &[Column<Field>] = &[
    column("Accounts", 1, "Account", 15, Field::Account),
    CLUSTER,
    time("Energy", 1, "Energy", Time::Unmeasured),
    column("Login", 1, "Login", 9, Field::Login),
    column("Proper", 1, "Proper Name", 15, Field::Proper),
    RESOURCE,
    time("Used", 1, "Used", Time::Used),
];

const OF_SIZES: &[Column<Field>] = &[column("Accounts", 1, "Account", 9, Field::Account), CLUSTER];

/// What a percentage in brackets adds to a width.
const PERCENT_WIDTH: usize = "(100.00%)".len();

impl TimeFormat {
    fn name(self) -> String {
        let percent = self.percent.then_some("Percentage of Total");
        self.unit.map(|(name, _)| name).into_iter().chain(percent).collect::<Vec<_>>().join("/")
    }

    fn has_both(self) -> bool {
        self.percent && self.unit.is_some()
    }

    fn show(self, seconds: u64, total: u64) -> String {
        let Some((_, unit_s)) = self.unit else { return percent(seconds, total) };
        let amount = seconds as f64 / f64::from(unit_s);
        if self.percent { format!("{amount:.0}({})", percent(seconds, total)) } else { format!("{amount:.0}") }
    }
}

fn percent(part: u64, total: u64) -> String {
    format!("{:.2}%", if total == 0 { 0.0 } else { part as f64 / total as f64 * 100.0 })
}

fn width(characters: usize) -> i32 {
    i32::try_from(characters).unwrap_or(i32::MAX)
}

/// The cluster, an account or a user, with a line for each resource.
#[derive(Default)]
struct Entry {
    account: String,
    login: String,
    used: Times,
}

/// Each account before its users, and those before the accounts below it.
fn accounts(usage: &Usage<'_>) -> Vec<Entry> {
    let query = usage.query;
    let mut tree: BTreeMap<(Vec<String>, &str), Times> = BTreeMap::new();
    for ((account, user), times) in &usage.used {
        let mut path = usage.path(account);
        add_times(tree.entry((path.clone(), user)).or_default(), times);
        let is_asked =
            |path: &[String]| query.accounts.is_empty() || path.iter().any(|one| query.accounts.contains(one));
        while query.users.is_empty() && !path.is_empty() && is_asked(&path) {
            add_times(tree.entry((path.clone(), "")).or_default(), times);
            path.pop();
        }
    }
    let entry = |((mut path, user), used): ((Vec<String>, &str), Times)| {
        let name = path.pop().unwrap_or_default();
        let indent = if query.tree { path.len() + usize::from(!user.is_empty()) } else { 0 };
        Entry { account: " ".repeat(indent) + &name, login: user.to_owned(), used }
    };
    tree.into_iter().map(entry).collect()
}

/// Users, with the greatest usage of the first resource first.
fn users(usage: &Usage<'_>) -> Vec<Entry> {
    let mut all: BTreeMap<(&str, &str), Entry> = BTreeMap::new();
    for ((account, user), times) in &usage.used {
        let entry = all.entry((user, if usage.query.group { "" } else { account })).or_default();
        entry.account =
            if entry.account.is_empty() { account.clone() } else { format!("{}, {account}", entry.account) };
        entry.login.clone_from(user);
        add_times(&mut entry.used, times);
    }
    let mut all: Vec<Entry> = all.into_values().collect();
    all.sort_by_key(|entry| Reverse(entry.used.first().copied()));
    all
}

fn entries(usage: &Usage<'_>) -> Vec<Entry> {
    let mut all = match usage.query.kind {
        Kind::Utilization => {
            let mut used = vec![0; usage.resources.len()];
            usage.used.values().for_each(|times| add_times(&mut used, times));
            return vec![Entry { used, ..Entry::default() }];
        }
        Kind::AccountsByUser => accounts(usage),
        _ => users(usage),
    };
    all.retain(|entry| entry.used.iter().any(|time| *time > 0));
    if usage.query.kind == Kind::Top {
        all.truncate(usage.query.top_count);
    }
    all
}

/// The fields of a report, as `format=` names them or as they usually are.
fn chosen(asked: &Options, usage: &Usage<'_>) -> Result<Vec<Chosen<Field>>, String> {
    let query = usage.query;
    let (name, used) =
        if asked.resources == Resources::Usual { ("", "Used,Energy") } else { ("TresName,", "TresName,Used") };
    let (columns, usual) = match query.kind {
        // Slurm 24.11 has `Planned` twice.
        Kind::Utilization => (OF_CLUSTER, format!("Cluster,{name}Allocated,Down,Planned,Idle,Planned,Reported")),
        Kind::AccountsByUser => {
            (OF_USERS, format!("Cluster,Account{},Login,Proper,{used}", if query.tree { "%-20" } else { "" }))
        }
        Kind::UsersByAccount | Kind::Top => (OF_USERS, format!("Cluster,Login,Proper,Account,{used}")),
        Kind::Sizes => (OF_SIZES, "Cluster,Account".to_owned()),
    };
    choose(columns, query.format.as_ref().unwrap_or(&usual)).map_err(|stop| format!(" {}", stop.err.trim_end()))
}

/// The table of every report but that of sizes.
fn times(asked: &Options, usage: &Usage<'_>, columns: &[Chosen<Field>]) -> String {
    let entries = entries(usage);
    let lines = || entries.iter().flat_map(|entry| (0..entry.used.len()).map(move |at| (entry, at)));
    // Jobs may have run on nodes that are gone.
    let reported = |entry: &Entry, at: usize| usage.capacity[at].reported.max(entry.used[at]);
    let seconds = |entry: &Entry, at: usize, time| {
        let unused = reported(entry, at) - entry.used[at];
        let planned_down = usage.capacity[at].planned_down.min(unused);
        match time {
            Time::Used => entry.used[at],
            Time::Idle => unused - planned_down,
            Time::PlannedDown => planned_down,
            Time::Reported => reported(entry, at),
            Time::Unmeasured => 0,
        }
    };
    let text = |entry: &Entry, at: usize, field| match field {
        Field::Account => entry.account.clone(),
        Field::Cluster => usage.cluster.to_owned(),
        Field::Count => usage.capacity[at].count.to_string(),
        Field::Login => entry.login.clone(),
        Field::Proper => String::new(),
        Field::Resource => tres_name(&usage.resources[at]),
        Field::Time(time) => asked.time.show(seconds(entry, at, time), reported(entry, at)),
    };
    let head = |column: &Chosen<Field>| match column.key {
        Field::Time(time) if column.width == 0 => {
            let digits = lines().map(|(entry, at)| seconds(entry, at, time).to_string().len()).fold(8, usize::max);
            (column.head, width(digits + if asked.time.has_both() { PERCENT_WIDTH } else { 0 }))
        }
        _ => (column.head, column.width),
    };
    let heads: Vec<_> = columns.iter().map(head).collect();
    let rows = lines().map(|(entry, at)| columns.iter().map(|column| text(entry, at, column.key)).collect());
    print_cells(&heads, rows, asked.style, !asked.no_header)
}

/// The account in whose line of the report of sizes the jobs of this one count.
fn line_of(usage: &Usage<'_>, account: &str) -> String {
    let (query, path) = (usage.query, usage.path(account));
    let named = path.iter().rposition(|name| query.accounts.contains(name)).unwrap_or(0);
    let found = path.get(named + usize::from(query.as_parent)).filter(|_| !query.flat);
    found.map_or(account, String::as_str).to_owned()
}

/// The least size and the heading of each column of sizes.
fn size_columns(asked: &Options, usage: &Usage<'_>) -> Vec<(u64, String)> {
    let unit = if asked.resources == Resources::Usual { "CPUs" } else { "TRES" };
    let bounds = &usage.query.grouping;
    let Some(last) = bounds.last() else {
        let found: BTreeSet<u64> = usage.sizes.keys().map(|(_, size)| *size).collect();
        return found.into_iter().map(|size| (size, format!("{size} {unit}"))).collect();
    };
    let ranges = std::iter::once(&0).chain(bounds).zip(bounds);
    let ranges = ranges.map(|(from, next)| (*from, format!("{from}-{} {unit}", next.saturating_sub(1))));
    ranges.chain([(*last, format!(">= {last} {unit}"))]).collect()
}

fn sizes(asked: &Options, usage: &Usage<'_>, columns: &[Chosen<Field>]) -> String {
    let groups = size_columns(asked, usage);
    let mut lines: BTreeMap<String, Times> = BTreeMap::new();
    for ((account, size), amount) in &usage.sizes {
        let sums = lines.entry(line_of(usage, account)).or_insert_with(|| vec![0; groups.len()]);
        let sum = &mut sums[groups.partition_point(|(from, _)| from <= size) - 1];
        *sum = sum.saturating_add(*amount);
    }
    let sum = |sums: &Times| sums.iter().copied().fold(0, u64::saturating_add);
    let all = lines.values().map(sum).fold(0, u64::saturating_add);
    let counts = usage.query.job_count;
    let show = |amount: u64, total| if counts { amount.to_string() } else { asked.time.show(amount, total) };
    let row = |(account, sums): (&String, &Times)| {
        let name = |column: &Chosen<Field>| if column.key == Field::Account { account } else { usage.cluster };
        let total = sum(sums);
        let amounts = sums.iter().map(|amount| show(*amount, total)).chain([show(total, total), percent(total, all)]);
        columns.iter().map(|column| name(column).to_owned()).chain(amounts).collect()
    };
    let (of_group, of_total) = if asked.time.has_both() && !counts { (20, 20) } else { (13, 11) };
    let heads = columns.iter().map(|column| (column.head, column.width));
    let heads = heads.chain(groups.iter().map(|(_, head)| (head.as_str(), width(head.len().max(of_group)))));
    let heads: Vec<_> = heads.chain([("Total Count", of_total), ("% of cluster", 12)]).collect();
    print_cells(&heads, lines.iter().map(row), asked.style, !asked.no_header)
}

fn title(asked: &Options, usage: &Usage<'_>, zone: &TimeZone) -> String {
    let (query, rule) = (usage.query, "-".repeat(80));
    let name = match query.kind {
        Kind::Utilization => "Cluster Utilization",
        Kind::AccountsByUser => "Cluster/Account/User Utilization",
        Kind::UsersByAccount => "Cluster/User/Account Utilization",
        Kind::Top => &format!("Top {} Users", query.top_count),
        Kind::Sizes => "Job Sizes",
    };
    let show = |at_s: u64| moment::show(i64::try_from(at_s).unwrap_or(i64::MAX), 0, zone, &moment::Style::Standard);
    let (start, end) = (show(query.period.start), show(query.period.end.saturating_sub(1)));
    let length = match query.kind {
        Kind::Utilization => String::new(),
        _ => format!(" ({} secs)", query.period.end.saturating_sub(query.period.start)),
    };
    let (is_usual, time) = (asked.resources == Resources::Usual, asked.time.name());
    let resource = usage.resources.first().filter(|_| query.kind == Kind::Sizes && !is_usual);
    let resource = resource.map_or_else(String::new, |tres| format!("TRES type is {}\n", printable(&tres_name(tres))));
    let unit = match query.kind {
        Kind::Sizes if query.job_count => "Units are in number of jobs ran".to_owned(),
        Kind::Sizes => format!("Time reported in {time}"),
        _ if asked.time.unit.is_none() => format!("Usage reported in {time}"),
        _ => format!("Usage reported in {} {time}", if is_usual { "CPU" } else { "TRES" }),
    };
    format!("{rule}\n{name} {start} - {end}{length}\n{resource}{unit}\n{rule}\n")
}

/// The report.
///
/// # Errors
/// The line for a field that does not exist.
pub fn text(asked: &Options, usage: &Usage<'_>, zone: &TimeZone) -> Result<String, String> {
    let columns = chosen(asked, usage)?;
    let table = if usage.query.kind == Kind::Sizes { sizes } else { times };
    let title = if asked.no_header { String::new() } else { title(asked, usage, zone) };
    Ok(title + &table(asked, usage, &columns))
}
