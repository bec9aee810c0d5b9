//! Parses and edits a lending policy: the TOML file in which a machine's owner sets the terms for guests.
//!
//! The node daemon receives the parsed [`LendingPolicy`], which also keeps the text. Values are first deserialised as strings
//! with their positions and are interpreted afterwards, so that an error names its line and says what to write.

use std::{collections::BTreeMap, net::Ipv4Addr};

use gpun_core::{
    MemoryMib,
    lending::{GRACE_MAX_S, LendingPolicy, LendingTerms, SealedAccess},
    machine::is_name,
};
use serde::Deserialize;
use toml::Spanned;

use crate::text::{memory, time};

/// The initial policy of a machine that joins. It means the same as an empty policy.
pub const TEMPLATE: &str = r#"# The terms on which this machine is lent. Every key may be left out.

# The account of the lab that owns the machine. That lab's jobs displace guests here, and lending raises their priority.
# lab = "physics"

# When it is lent, in this machine's local time. Default: always.
# hours = ["Mon-Fri 19:00-08:00", "Sat-Sun", "Mon 00:00-08:00"]

# How much is lent: which GPUs, the CPUs and memory of all jobs together, and each job's disk space and --time.
# caps = { gpus = [1, 2], cpus = 16, memory = "64G", disk = "200G", job_time = "2-0" }

# Who may run jobs: these users, and these accounts with their sub-accounts. Default: everybody.
# users = ["alice"]
# accounts = ["physics"]
# not_users = ["mallory"]

# "gpu": take a GPU back when a local program computes on it. "login": take the machine back while somebody is using it.
reclaim = ["gpu"]
# Lending resumes after this long without such use.
quiet = "15m"
# `reclaim` spares a job for this long after it starts, and no job starts this close to the end of the hours.
# promise = "30m"
# A job that is sent away has this long to be saved. Saving begins this long before the hours end. Default: 1m.
# grace = "3m"

# The cluster keeps daily totals of the GPUs' use and energy, yours included, without names or programs. To stop that:
# record_use = false

# Only root can set the rest.
# The network of sealed jobs: "internet", "none", or IPv4 ranges to allow besides the internet.
# network = ["10.1.0.0/16"]
# Folders that a job with --constraint=NAME can read as /offers/NAME.
# offer = { imagenet = "/data/imagenet" }
# Lets sealed jobs profile their processes with perf or Nsight Systems. That opens a large part of the kernel to them.
# profiling = true
"#;

/// The largest size of a policy, in bytes.
const TEXT_MAX: usize = 8 << 10;

const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const HOURS_ADVICE: &str = "expected days, times or both, such as Mon-Fri 19:00-08:00";
const MINUTES_PER_DAY: u32 = 24 * 60;

/// The value of `quiet` if the policy has none.
const DEFAULT_QUIET_S: u64 = 15 * 60;

/// A string with its position in the policy.
type Text = Spanned<String>;

/// The keys of a policy, before their values are interpreted. [`TEMPLATE`] explains them.
///
/// An unknown key is an error, because a misspelt restriction would otherwise lend more than the owner meant to.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct PolicyFile {
    hours: Option<Spanned<Vec<Text>>>,
    lab: Option<Text>,
    caps: Caps,
    users: Vec<Text>,
    accounts: Vec<Text>,
    not_users: Vec<Text>,
    reclaim: Option<Spanned<StringOrList>>,
    quiet: Option<Text>,
    promise: Option<Text>,
    grace: Option<Text>,
    record_use: Option<bool>,
    network: Option<Spanned<StringOrList>>,
    offer: BTreeMap<String, Text>,
    profiling: bool,
}

/// The table `caps`. serde shows this type's name to an owner who writes something other than a table.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Caps {
    #[serde(deserialize_with = "gpu_numbers")]
    gpus: Option<Vec<u16>>,
    cpus: Option<std::num::NonZeroU32>,
    #[serde(deserialize_with = "memory_size")]
    memory: Option<Text>,
    #[serde(deserialize_with = "disk_size")]
    disk: Option<Text>,
    job_time: Option<Text>,
}

/// Reads `caps.gpus`, with a message for owners who write a count instead of a list.
fn gpu_numbers<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u16>>, D::Error> {
    Option::deserialize(deserializer)
        .map_err(|_| serde::de::Error::custom("`caps.gpus` is a list of GPU numbers, such as `[0, 1]`"))
}

/// Reads `caps.memory`, with a message for owners who write a bare number.
fn memory_size<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Text>, D::Error> {
    Option::deserialize(deserializer)
        .map_err(|_| serde::de::Error::custom("`caps.memory` is a size in quotes, such as \"64G\""))
}

/// Reads `caps.disk`, with a message for owners who write a bare number.
fn disk_size<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Text>, D::Error> {
    Option::deserialize(deserializer)
        .map_err(|_| serde::de::Error::custom("`caps.disk` is a size in quotes, such as \"200G\""))
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
enum StringOrList {
    One(String),
    Many(Vec<String>),
}

/// An error in a policy, before its position is turned into a line number.
struct Mistake {
    /// The position in the policy's text, in bytes.
    offset: usize,
    message: String,
}

impl Mistake {
    /// Returns a mistake that quotes the refused value and says what to write instead.
    fn in_value(value: &Text, advice: &str) -> Self {
        Self { offset: value.span().start, message: format!("{:?}: {advice}", value.get_ref()) }
    }
}

/// Returns a value without the white space around it.
fn trimmed(value: &Text) -> &str {
    value.get_ref().trim()
}

/// Reads names of users or accounts. Several names in one string are refused, because they would match nobody.
fn read_names(values: &[Text]) -> Result<Vec<String>, Mistake> {
    let mut names = Vec::new();
    for value in values {
        let name = trimmed(value);
        if name.contains([',', ';']) {
            return Err(Mistake::in_value(value, "put each name in its own quotes, as in [\"bob\", \"carol\"]"));
        }
        names.push(name.to_owned());
    }
    Ok(names)
}

/// Returns the strings of a value in lower case. Each has the position of the whole value.
fn lowercase_words(value: Spanned<StringOrList>) -> Vec<Text> {
    let span = value.span();
    let words = match value.into_inner() {
        StringOrList::One(word) => vec![word],
        StringOrList::Many(words) => words,
    };
    words.into_iter().map(|word| Spanned::new(span.clone(), word.to_lowercase())).collect()
}

/// Parses one entry of `hours`, such as `Mon-Fri 19:00-08:00`, `Sat,Sun` or `22:00-06:00`.
///
/// Returns one `(from, until)` for each day, in minutes since Monday 00:00. A range of days may wrap around the end of
/// the week.
fn parse_hours(text: &str) -> Option<Vec<(u32, u32)>> {
    // An en dash counts as a hyphen.
    let text = text.to_lowercase().replace('\u{2013}', "-");
    let first_digit = text.find(|character: char| character.is_ascii_digit()).unwrap_or(text.len());
    let (days, times) = text.split_at(first_digit);
    let (from, until) = parse_time_range(times)?;
    let days = if days.trim().is_empty() && !times.is_empty() { "mon-sun" } else { days };
    let mut periods = Vec::new();
    for range in days.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first = parse_weekday(first)?;
        let last = parse_weekday(last)?;
        let further_days = (last + 7 - first) % 7;
        for day in first..=first + further_days {
            let midnight = day % 7 * MINUTES_PER_DAY;
            periods.push((midnight + from, midnight + until));
        }
    }
    Some(periods)
}

/// Returns the number of a day, 0 for Monday, from at least three letters of its name in lower case.
fn parse_weekday(name: &str) -> Option<u32> {
    let name = name.trim();
    if name.len() < 3 {
        return None;
    }
    let index = DAYS.iter().position(|day| day.starts_with(name))?;
    u32::try_from(index).ok()
}

/// Parses `HH:MM-HH:MM` into minutes since midnight. An empty text means the whole day. An end that is not after the
/// start belongs to the next day.
fn parse_time_range(text: &str) -> Option<(u32, u32)> {
    if text.is_empty() {
        return Some((0, MINUTES_PER_DAY));
    }
    let (from, until) = text.split_once('-')?;
    let from = parse_time_of_day(from)?;
    let mut until = parse_time_of_day(until)?;
    if until <= from {
        until += MINUTES_PER_DAY;
    }
    // Only `24:00-00:00` is still empty here.
    if until > from { Some((from, until)) } else { None }
}

/// Parses `HH:MM`, up to `24:00`, into minutes since midnight.
fn parse_time_of_day(text: &str) -> Option<u32> {
    let (hour, minute) = text.trim().split_once(':')?;
    let hour = u32::from(hour.parse::<u8>().ok()?);
    let minute = u32::from(minute.parse::<u8>().ok()?);
    let total = hour * 60 + minute;
    if minute < 60 && total <= MINUTES_PER_DAY { Some(total) } else { None }
}

/// Parses an IPv4 address or a range such as `10.1.0.0/16` into the network's address and the length of its prefix.
fn parse_ip_range(text: &str) -> Option<(u32, u32)> {
    let (address, length) = text.split_once('/').unwrap_or((text, "32"));
    let length: u32 = length.parse().ok()?;
    if length > 32 {
        return None;
    }
    let address: Ipv4Addr = address.parse().ok()?;
    let mask = u32::MAX.checked_shl(32 - length).unwrap_or(0);
    Some((address.to_bits() & mask, length))
}

/// Reads the keys `network` and `offer`.
fn read_opening(
    network: Option<Spanned<StringOrList>>,
    offers: &BTreeMap<String, Text>,
) -> Result<SealedAccess, Mistake> {
    let mut opening = SealedAccess::default();
    let network = network.map(lowercase_words).unwrap_or_default();
    for word in &network {
        match word.get_ref().as_str() {
            "internet" => {}
            "none" if network.len() == 1 => opening.no_network = true,
            _ => {
                let Some(range) = parse_ip_range(trimmed(word)) else {
                    return Err(Mistake::in_value(
                        word,
                        "expected \"internet\", \"none\", or ranges such as 10.1.0.0/16",
                    ));
                };
                opening.ranges.push(range);
            }
        }
    }
    for (name, folder) in offers {
        let path = trimmed(folder);
        if !is_offer_name(name) || !path.starts_with('/') {
            let advice = "an offer must be an absolute path, with a name made of letters, digits, - and _";
            return Err(Mistake::in_value(folder, advice));
        }
        opening.offers.push((name.clone(), path.to_owned()));
    }
    Ok(opening)
}

fn is_offer_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|character| character.is_ascii_alphanumeric() || "_-".contains(character))
}

/// Reads the key `hours`. The result is empty, which means always, only if the key is missing.
fn read_hours(list: Option<Spanned<Vec<Text>>>) -> Result<Vec<(u32, u32)>, Mistake> {
    let Some(list) = list else {
        return Ok(Vec::new());
    };
    let mut periods = Vec::new();
    for entry in list.get_ref() {
        let Some(entry_periods) = parse_hours(trimmed(entry)) else {
            return Err(Mistake::in_value(entry, HOURS_ADVICE));
        };
        periods.extend(entry_periods);
    }
    if periods.is_empty() {
        let message = "the list of hours is empty: leave the key out to lend at all times".to_owned();
        return Err(Mistake { offset: list.span().start, message });
    }
    Ok(periods)
}

/// The kinds of the owner's activity that take a GPU or the machine back.
struct ReclaimTriggers {
    gpu: bool,
    login: bool,
}

fn read_reclaim(value: Option<Spanned<StringOrList>>) -> Result<ReclaimTriggers, Mistake> {
    let Some(value) = value else {
        return Ok(ReclaimTriggers { gpu: true, login: false });
    };
    let mut triggers = ReclaimTriggers { gpu: false, login: false };
    for word in lowercase_words(value) {
        match trimmed(&word) {
            "gpu" => triggers.gpu = true,
            "login" => triggers.login = true,
            _ => return Err(Mistake::in_value(&word, "expected \"gpu\" or \"login\"")),
        }
    }
    Ok(triggers)
}

/// Reads a length of time such as `15m`, in seconds.
fn read_duration(value: &Text) -> Result<u64, Mistake> {
    time::span(trimmed(value))
        .ok_or_else(|| Mistake::in_value(value, "expected a number above 0 followed by s, m, h or d, such as 15m"))
}

fn read_grace(value: &Text) -> Result<u64, Mistake> {
    match time::span(trimmed(value)) {
        Some(seconds @ 1..=GRACE_MAX_S) => Ok(seconds),
        _ => Err(Mistake::in_value(value, "expected a time from 1s to 1h, such as 90s or 3m")),
    }
}

fn read_size(value: &Text) -> Result<MemoryMib, Mistake> {
    match memory::parse_mib(trimmed(value)) {
        Ok(mib) if mib > 0 => Ok(MemoryMib(mib)),
        _ => Err(Mistake::in_value(value, "expected a size above 0, such as 64G")),
    }
}

/// Reads a finite time limit in seconds. It is written as for `--time`, or with a unit.
fn read_time_limit(value: &Text) -> Result<u64, Mistake> {
    let text = trimmed(value);
    let seconds = match time::Limit::parse(text) {
        Ok(limit) => limit.seconds(),
        Err(_) => time::span(text),
    };
    match seconds {
        Some(seconds) if seconds > 0 => Ok(seconds),
        _ => Err(Mistake::in_value(value, "expected a time in the format of --time, such as 2-0")),
    }
}

fn read_account(value: &Text) -> Result<String, Mistake> {
    let name = trimmed(value);
    if !is_name(name) {
        return Err(Mistake::in_value(value, "expected the name of an account, as `sshare` lists it"));
    }
    // Accounts are stored in lower case.
    Ok(name.to_lowercase())
}

/// Interprets the text of a policy. Stops at the first mistake.
fn read_policy(text: &str) -> Result<LendingPolicy, Mistake> {
    let file = toml::from_str::<PolicyFile>(text).map_err(|error| Mistake {
        offset: error.span().map_or(0, |span| span.start),
        message: error.message().to_owned(),
    })?;
    let hours = read_hours(file.hours)?;
    let reclaim = read_reclaim(file.reclaim)?;
    let caps = file.caps;
    let job_time_s = caps.job_time.as_ref().map(read_time_limit).transpose()?;
    Ok(LendingPolicy {
        text: text.to_owned(),
        lab: file.lab.as_ref().map(read_account).transpose()?,
        hours,
        terms: LendingTerms {
            users: read_names(&file.users)?,
            accounts: read_names(&file.accounts)?,
            not_users: read_names(&file.not_users)?,
            job_time_s,
            ..LendingTerms::default()
        },
        gpus: caps.gpus.map(|gpus| gpus.into_iter().map(u32::from).collect()),
        cpus: caps.cpus.map(u32::from),
        memory: caps.memory.as_ref().map(read_size).transpose()?,
        disk: caps.disk.as_ref().map(read_size).transpose()?,
        reclaims_gpu: reclaim.gpu,
        reclaims_login: reclaim.login,
        quiet_s: file.quiet.as_ref().map(read_duration).transpose()?.unwrap_or(DEFAULT_QUIET_S),
        promise_s: file.promise.as_ref().map(read_duration).transpose()?.unwrap_or(0),
        grace_s: file.grace.as_ref().map(read_grace).transpose()?,
        hides_use: file.record_use == Some(false),
        opening: SealedAccess { profiling: file.profiling, ..read_opening(file.network, &file.offer)? },
    })
}

/// A message for the owner that says what is wrong with a policy and, if possible, in which line.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PolicyError(String);

/// Parses the contents of a policy file. A byte order mark is ignored.
pub fn parse(bytes: &[u8]) -> Result<LendingPolicy, PolicyError> {
    if bytes.len() > TEXT_MAX {
        return Err(PolicyError(format!("a policy may have at most {TEXT_MAX} bytes")));
    }
    let text = str::from_utf8(bytes).map_err(|_| PolicyError("the file is not UTF-8: save it as UTF-8".to_owned()))?;
    let text = text.trim_start_matches('\u{feff}');
    read_policy(text).map_err(|mistake| {
        let line = 1 + text.bytes().take(mistake.offset).filter(|byte| *byte == b'\n').count();
        PolicyError(format!("line {line}: {}", mistake.message))
    })
}

/// Returns the value of `hours` with its position, or `None` if the key is missing or the text is invalid.
fn find_hours(text: &str) -> Option<Spanned<Vec<Text>>> {
    toml::from_str::<PolicyFile>(text).ok()?.hours
}

/// Returns the lending hours of a policy as its owner wrote them.
pub fn hours_of(policy: &LendingPolicy) -> Vec<String> {
    match find_hours(&policy.text) {
        Some(list) => list.into_inner().into_iter().map(Spanned::into_inner).collect(),
        None => Vec::new(),
    }
}

/// Returns a copy of the policy with other hours. An empty list means always. The rest of the text, including its
/// comments, is kept.
///
/// The dashboard changes the hours this way, without losing what the owner wrote by hand.
pub fn with_hours(policy: &LendingPolicy, entries: &[String]) -> Result<LendingPolicy, PolicyError> {
    if let Some(invalid) = entries.iter().find(|entry| parse_hours(entry.trim()).is_none()) {
        let shortened = format!("{invalid:.80}");
        return Err(PolicyError(format!("{shortened:?}: {HOURS_ADVICE}")));
    }
    let line =
        if entries.is_empty() { String::new() } else { format!("hours = {}", toml::Value::from(entries.to_vec())) };
    let mut text = policy.text.clone();
    if let Some(old_list) = find_hours(&text) {
        let span = old_list.span();
        let line_start = text[..span.start].rfind('\n').map_or(0, |newline| newline + 1);
        text.replace_range(line_start..span.end, &line);
    } else if !line.is_empty() {
        // At the end of the text, the key could become part of a table such as `[caps]`.
        text.insert_str(0, &format!("{line}\n"));
    }
    let changed = parse(text.as_bytes())?;
    Ok(LendingPolicy { text: changed.text, hours: changed.hours, ..policy.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_example_of_the_template_is_read_as_people_save_it() {
        let example = |line: &'static str| line.strip_prefix("# ").filter(|rest| rest.contains(" = ")).unwrap_or(line);
        let text = TEMPLATE.lines().map(example).collect::<Vec<_>>().join("\r\n");
        let policy = parse(format!("\u{feff}{text}").as_bytes()).unwrap();
        assert_eq!((policy.hours.len(), policy.cpus, policy.memory), (8, Some(16), Some(MemoryMib(65_536))));
        assert_eq!((policy.terms.job_time_s, policy.quiet_s, policy.promise_s), (Some(2 * 86_400), 900, 1800));
        assert_eq!((policy.grace_s, policy.opening.profiling), (Some(180), true));
        assert_eq!((policy.opening.ranges, policy.opening.offers.len()), (vec![(0x0a01_0000, 16)], 1));
        assert_eq!(LendingPolicy { text: String::new(), ..parse(TEMPLATE.as_bytes()).unwrap() }, parse(b"").unwrap());
    }

    #[test]
    fn other_hours_leave_the_rest_of_the_text() {
        let rows: [(&str, &[&str], &str); 4] = [
            ("", &["Sat"], "hours = [\"Sat\"]\n"),
            ("[caps]\ncpus = 2\n", &["Sat", "Sun"], "hours = [\"Sat\", \"Sun\"]\n[caps]\ncpus = 2\n"),
            ("# Ours\r\nhours = [\r\n'Mon',\r\n] # why\r\n", &["Tue"], "# Ours\r\nhours = [\"Tue\"] # why\r\n"),
            ("lab = 'a'\nhours = ['Mon']\n", &[], "lab = 'a'\n\n"),
        ];
        for (before, hours, after) in rows {
            let hours: Vec<String> = hours.iter().map(|one| (*one).to_owned()).collect();
            let changed = with_hours(&parse(before.as_bytes()).unwrap(), &hours).unwrap();
            assert_eq!((hours_of(&changed), &changed), (hours, &parse(after.as_bytes()).unwrap()));
        }
        with_hours(&parse(b"").unwrap(), &["Sat\"]\nusers = [\"x".to_owned()]).unwrap_err();
    }

    #[test]
    fn hours_are_minutes_of_the_week() {
        let rows: [(&str, &[(u32, u32)]); 4] = [
            ("MONDAY", &[(0, MINUTES_PER_DAY)]),
            (
                "Sun-Mon 19:00-8:00",
                &[(6 * MINUTES_PER_DAY + 1140, 7 * MINUTES_PER_DAY + 480), (1140, MINUTES_PER_DAY + 480)],
            ),
            (
                "tue, thu 00:30 - 24:00",
                &[(MINUTES_PER_DAY + 30, 2 * MINUTES_PER_DAY), (3 * MINUTES_PER_DAY + 30, 4 * MINUTES_PER_DAY)],
            ),
            ("Mon 08:00-08:00", &[(480, MINUTES_PER_DAY + 480)]),
        ];
        for (text, expected) in rows {
            assert_eq!(parse_hours(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(parse_hours("22:00-06:00").map(|all| all.len()), Some(7));
    }

    #[test]
    fn a_mistake_is_told_with_its_line() {
        let rows = [
            ("hour = []", "unknown field `hour`"),
            ("not_users = ['bob, carol']", "each name in its own quotes"),
            ("hours = []", "hours is empty"),
            ("hours = [\"\"]", "expected days"),
            ("hours = [\"Mon 25:00-26:00\"]", "Mon 25:00-26:00"),
            ("hours = [\"Mo\"]", "expected days"),
            ("caps = { gpus = 2 }", "a list of GPU numbers"),
            ("caps = { cpus = 0 }", "nonzero"),
            ("caps = { memory = \"much\" }", "such as 64G"),
            ("caps = { memory = 64 }", "`caps.memory` is a size in quotes, such as \"64G\""),
            ("caps = { disk = 200 }", "`caps.disk` is a size in quotes"),
            ("reclaim = \"mouse\"", "\"login\""),
            ("network = [\"none\", \"10.0.0.0/8\"]", "such as 10.1.0.0/16"),
            ("network = \"10.0.0.0/33\"", "such as 10.1.0.0/16"),
            ("offer = { \"../x\" = \"/data\" }", "with a name made of"),
            ("quiet = 15m", ""),
            ("grace = \"2h\"", "from 1s to 1h"),
            ("grace = \"0s\"", "from 1s to 1h"),
            ("quiet = \"0s\"", "above 0"),
        ];
        for (line, words) in rows {
            let message = parse(format!("# mine\n\n{line}\n").as_bytes()).unwrap_err().to_string();
            assert!(message.starts_with("line 3: ") && message.contains(words), "{line}: {message}");
        }
    }
}
