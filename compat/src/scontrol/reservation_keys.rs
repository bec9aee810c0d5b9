//! `scontrol create reservation` and `scontrol update reservation`.
//!
//! Source: scontrol(1) of Slurm 24.11 and its answers.

use gpun_core::{
    TimeMs,
    command::Act,
    reservation::{Reservation, ReservationChange, ReservationFlag},
    view::ReservationView,
};

use super::update::abbreviates;
use crate::{
    option::Context,
    text::{hostlist, moment, time::Limit},
};

/// The longest duration. An unlimited reservation lasts a year too.
const YEAR_S: u64 = 365 * 86_400;

/// Slurm's flags, in the order in which it prints them. Those with `None` are not implemented, and are refused.
const FLAGS: &[(&str, Option<ReservationFlag>)] = &[
    ("MAINT", Some(ReservationFlag::Maint)),
    ("IGNORE_JOBS", Some(ReservationFlag::IgnoreJobs)),
    ("OVERLAP", Some(ReservationFlag::Overlap)),
    ("FLEX", Some(ReservationFlag::Flex)),
    ("DAILY", Some(ReservationFlag::Daily)),
    ("WEEKLY", Some(ReservationFlag::Weekly)),
    ("SPEC_NODES", Some(ReservationFlag::SpecNodes)),
    ("ALL_NODES", Some(ReservationFlag::AllNodes)),
    ("ANY_NODES", None),
    ("FIRST_CORES", None),
    ("HOURLY", None),
    ("LICENSE_ONLY", None),
    ("MAGNETIC", None),
    ("NO_HOLD_JOBS_AFTER", None),
    ("PART_NODES", None),
    ("PURGE_COMP", None),
    ("REPLACE", None),
    ("REPLACE_DOWN", None),
    ("STATIC_ALLOC", None),
    ("TIME_FLOAT", None),
    ("USER_DELETE", None),
    ("WEEKDAY", None),
    ("WEEKEND", None),
];

/// Keys that Slurm accepts and gpunion refuses.
const UNIMPLEMENTED_KEYS: &[&str] = &[
    "Features",
    "Licenses",
    "BurstBuffer",
    "CoreCnt",
    "CoreCount",
    "Groups",
    "MaxStartDelay",
    "TRES",
    "TRESPerNode",
    "Watts",
];

/// Returns the names of `flags`, separated by commas, in Slurm's order.
pub(crate) fn flag_names(flags: &[ReservationFlag]) -> String {
    let named = FLAGS.iter().filter(|(_, flag)| flag.is_some_and(|flag| flags.contains(&flag)));
    named.map(|(name, _)| *name).collect::<Vec<_>>().join(",")
}

/// Returns the names of all flags, including those that are refused.
pub(crate) fn known_flags() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().map(|(name, _)| *name)
}

/// A change to a list of users or accounts, written with `=`, `+=` or `-=`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListChange {
    Set(Vec<String>),
    Add(Vec<String>),
    Remove(Vec<String>),
}

impl ListChange {
    /// Returns the list that results from applying the change to `before`.
    pub fn applied(&self, before: &[String]) -> Vec<String> {
        match self {
            Self::Set(list) => list.clone(),
            Self::Add(added) => {
                let new = added.iter().filter(|name| !before.contains(name));
                before.iter().chain(new).cloned().collect()
            }
            Self::Remove(removed) => before.iter().filter(|name| !removed.contains(name)).cloned().collect(),
        }
    }
}

/// A parsed `update reservation`. Its lists may be relative to the reservation's current ones.
///
/// The controller takes only complete lists, so `+=` and `-=` must be resolved before the request is sent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReservationUpdate {
    pub name: String,
    /// All changes except those to users and accounts.
    pub change: ReservationChange,
    pub users: Option<ListChange>,
    pub accounts: Option<ListChange>,
}

impl ReservationUpdate {
    /// Returns the request for the controller. `views` supplies the current lists of users and accounts, and may be
    /// empty if neither changes.
    pub fn act(self, views: &[ReservationView]) -> Act {
        let Self { name, mut change, users, accounts } = self;
        if let Some(view) = views.iter().find(|view| view.reservation.name == name) {
            let names = users.map(|users| users.applied(&view.reservation.users));
            // The controller replaces the 0 with the uid.
            change.users = names.map(|names| names.into_iter().map(|name| (name, 0)).collect());
            change.accounts = accounts.map(|accounts| accounts.applied(&view.reservation.accounts));
        }
        Act::UpdateReservation { name, change: Box::new(change) }
    }
}

/// The settings that a command line names. Those that it omits are `None`.
#[derive(Default)]
struct ReservationKeys {
    name: Option<String>,
    start: Option<TimeMs>,
    end: Option<TimeMs>,
    duration_s: Option<u64>,
    nodes: Option<Vec<String>>,
    all_nodes: bool,
    node_count: Option<u32>,
    partition: Option<String>,
    flags: Option<Vec<ReservationFlag>>,
    users: Option<ListChange>,
    accounts: Option<ListChange>,
}

/// Parses the words after `create reservation`. An error is Slurm's line for standard error; the exit status is 1.
pub fn create(words: &[String], context: &Context<'_>) -> Result<Reservation, String> {
    parse_keys(words, context)
        .and_then(new_reservation)
        .map_err(|reason| format!("scontrol: error: {reason}  No reservation created."))
}

/// Checks that `keys` describe a complete reservation, and builds it.
fn new_reservation(keys: ReservationKeys) -> Result<Reservation, String> {
    let start = keys.start.ok_or("A start time must be given.")?;
    let end = match (keys.end, keys.duration_s) {
        (Some(end), _) => end,
        (None, Some(seconds)) => start.plus_s(seconds),
        (None, None) => return Err("An end time or duration must be given.".to_owned()),
    };
    if end < start {
        return Err("Start time cannot be after end time.".to_owned());
    }
    let users = keys.users.map(|change| change.applied(&[])).unwrap_or_default();
    let accounts = keys.accounts.map(|change| change.applied(&[])).unwrap_or_default();
    if users.is_empty() && accounts.is_empty() {
        return Err("Either Users/Groups and/or Accounts must be specified.".to_owned());
    }
    let mut flags = keys.flags.unwrap_or_default();
    if keys.all_nodes {
        flags.extend([ReservationFlag::AllNodes, ReservationFlag::SpecNodes]);
    }
    if keys.nodes.is_none() && keys.node_count.is_none() && !keys.all_nodes {
        return Err("CoreCnt, Nodes, NodeCnt, TRES or Watts must be specified.".to_owned());
    }
    Ok(Reservation {
        name: keys.name.unwrap_or_default(),
        start,
        end,
        nodes: keys.nodes.unwrap_or_default(),
        users,
        accounts,
        partition: keys.partition,
        flags,
        node_count: keys.node_count,
        ..Reservation::default()
    })
}

/// Parses the words of `update reservation=NAME`. Errors are as in [`create`].
pub fn update(words: &[String], context: &Context<'_>) -> Result<ReservationUpdate, String> {
    parse_keys(words, context)
        .and_then(reservation_change)
        .map_err(|reason| format!("scontrol: error: {reason}  No reservation update."))
}

fn reservation_change(keys: ReservationKeys) -> Result<ReservationUpdate, String> {
    let name = keys.name.ok_or("Reservation must be given.")?;
    let change = ReservationChange {
        start: keys.start,
        end: keys.end,
        duration_s: keys.duration_s,
        nodes: keys.nodes,
        users: None,
        accounts: None,
        flags: keys.flags,
    };
    Ok(ReservationUpdate { name, change, users: keys.users, accounts: keys.accounts })
}

/// Parses `key=value` words. An error is the reason alone, without the text that Slurm puts around it.
fn parse_keys(words: &[String], context: &Context<'_>) -> Result<ReservationKeys, String> {
    let mut keys = ReservationKeys::default();
    for word in words {
        parse_word(&mut keys, word, context)?;
    }
    Ok(keys)
}

fn parse_word(keys: &mut ReservationKeys, word: &str, context: &Context<'_>) -> Result<(), String> {
    let Some((key, value)) = word.split_once('=') else { return Err(format!("Unknown parameter {word}.")) };
    let (key, sign) = match key.strip_suffix(['+', '-']) {
        Some(unsigned) => (unsigned, key.chars().last()),
        None => (key, None),
    };
    if abbreviates(key, "ReservationName", 1) {
        keys.name = Some(value.to_owned());
    } else if abbreviates(key, "StartTime", 1) {
        keys.start = Some(parse_time(value, context)?);
    } else if abbreviates(key, "EndTime", 1) {
        keys.end = Some(parse_time(value, context)?);
    } else if abbreviates(key, "Duration", 1) {
        let limit = Limit::parse(value).map_err(|_| format!("Invalid duration {value}."))?;
        keys.duration_s = Some(limit.seconds().unwrap_or(YEAR_S).min(YEAR_S));
    } else if abbreviates(key, "NodeCnt", 5) || abbreviates(key, "NodeCount", 5) {
        keys.node_count = Some(value.parse().map_err(|_| format!("Invalid node count {value}."))?);
    } else if abbreviates(key, "Nodes", 5) || abbreviates(key, "NodeList", 5) {
        if value.eq_ignore_ascii_case("ALL") {
            keys.all_nodes = true;
        } else {
            keys.nodes = Some(hostlist::expand(value).map_err(|_| format!("Invalid node list {value}."))?);
        }
    } else if abbreviates(key, "PartitionName", 1) {
        keys.partition = Some(value.to_owned());
    } else if abbreviates(key, "Users", 1) {
        keys.users = Some(list_change(value, sign));
    } else if abbreviates(key, "Accounts", 1) {
        keys.accounts = Some(list_change(value, sign));
    } else if abbreviates(key, "Flags", 2) {
        keys.flags = Some(parse_flags(value)?);
    } else if UNIMPLEMENTED_KEYS.iter().any(|name| abbreviates(key, name, 2)) {
        return Err(format!("{key} comes with a later version of gpunion."));
    } else {
        return Err(format!("Unknown parameter {word}."));
    }
    Ok(())
}

fn parse_time(value: &str, context: &Context<'_>) -> Result<TimeMs, String> {
    let seconds = moment::parse(value, context.now_s, context.zone).map_err(|_| format!("Invalid time {value}."))?;
    Ok(TimeMs(u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)))
}

fn list_change(value: &str, sign: Option<char>) -> ListChange {
    let list: Vec<String> = value.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    match sign {
        Some('+') => ListChange::Add(list),
        Some('-') => ListChange::Remove(list),
        _ => ListChange::Set(list),
    }
}

fn parse_flags(value: &str) -> Result<Vec<ReservationFlag>, String> {
    let mut flags = Vec::new();
    for word in value.split(',').filter(|word| !word.is_empty()) {
        match FLAGS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word)) {
            Some((_, Some(flag))) if flags.contains(flag) => {}
            Some((_, Some(flag))) => flags.push(*flag),
            Some((name, None)) => return Err(format!("The flag {name} comes with a later version of gpunion.")),
            None => return Err(format!("Error parsing flags {value}.")),
        }
    }
    Ok(flags)
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    const NOW: TimeMs = TimeMs(1_800_000_000_000);

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    fn context(zone: &TimeZone) -> Context<'_> {
        Context { now_s: (NOW.0 / 1_000) as i64, zone, is_root: false }
    }

    #[test]
    fn what_is_created() {
        let zone = TimeZone::UTC;
        let made = |line: &str| create(&words(line), &context(&zone));
        let one = made(
            "ReservationName=m starttime=now+2hours duration=60 nodes=n[5-6] users=root,alice flags=maint,ignore_jobs",
        )
        .unwrap();
        assert_eq!((one.start, one.end), (NOW.plus_s(7200), NOW.plus_s(10_800)));
        assert_eq!((one.nodes, one.users), (words("n5 n6"), words("root alice")));
        assert_eq!(flag_names(&one.flags), "MAINT,IGNORE_JOBS");
        let year = made("start=now dur=infinite nodecnt=2 accounts=chem part=debug").unwrap();
        assert_eq!((year.end, year.node_count), (NOW.plus_s(YEAR_S), Some(2)));
        assert_eq!((year.accounts, year.partition.as_deref()), (words("chem"), Some("debug")));
        let all = made("start=now end=now+1hour nodes=ALL users=a").unwrap();
        assert_eq!(flag_names(&all.flags), "SPEC_NODES,ALL_NODES");
        assert!(all.nodes.is_empty());
    }

    #[test]
    fn what_is_missing_or_wrong_is_said_as_slurm_says_it() {
        let zone = TimeZone::UTC;
        let rows = [
            ("", "A start time must be given.  No reservation created."),
            ("starttime=now nodes=n1 users=a", "An end time or duration must be given.  No reservation created."),
            (
                "starttime=now endtime=now-1hour users=a nodes=n2",
                "Start time cannot be after end time.  No reservation created.",
            ),
            (
                "starttime=now duration=5 nodes=n1",
                "Either Users/Groups and/or Accounts must be specified.  No reservation created.",
            ),
            (
                "starttime=now duration=5 users=a",
                "CoreCnt, Nodes, NodeCnt, TRES or Watts must be specified.  No reservation created.",
            ),
            (
                "starttime=now duration=5 users=a nodes=n5 flags=foo",
                "Error parsing flags foo.  No reservation created.",
            ),
            (
                "starttime=now duration=5 users=a nodes=n5 foo=bar",
                "Unknown parameter foo=bar.  No reservation created.",
            ),
            (
                "starttime=now duration=5 users=a nodes=n5 flags=weekend",
                "The flag WEEKEND comes with a later version of gpunion.  No reservation created.",
            ),
            (
                "starttime=now duration=5 users=a corecnt=5",
                "corecnt comes with a later version of gpunion.  No reservation created.",
            ),
        ];
        for (line, right) in rows {
            let error = create(&words(line), &context(&zone)).unwrap_err();
            assert_eq!(error, format!("scontrol: error: {right}"), "{line}");
        }
    }

    #[test]
    fn what_is_changed() {
        let zone = TimeZone::UTC;
        let change = update(&words("reservation=r duration=60 users+=alice accounts="), &context(&zone)).unwrap();
        assert_eq!((change.name.as_str(), change.change.duration_s), ("r", Some(3600)));
        let users = change.users.unwrap();
        assert_eq!(users.applied(&words("bob")), words("bob alice"));
        assert_eq!(users.applied(&words("alice bob")), words("alice bob"));
        assert_eq!(change.accounts.unwrap().applied(&words("chem")), words(""));
        assert_eq!(ListChange::Remove(words("bob")).applied(&words("alice bob")), words("alice"));
        assert!(update(&words("duration=60"), &context(&zone)).unwrap_err().contains("Reservation must be given"));
    }
}
