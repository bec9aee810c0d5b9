//! The text of an owner's policy. The node daemon gets what it means.

use std::{collections::BTreeMap, net::Ipv4Addr};

use gpun_core::{
    MemoryMib,
    lending::{Opening, Policy, Terms},
    machine::is_name,
};
use serde::Deserialize;
use toml::Spanned;

use crate::text::{memory, time};

/// What a machine that joins begins with.
pub const TEMPLATE: &str = r#"# The terms on which this machine is lent. Every key may be left out.

# The account of the lab that owns it. That lab's jobs displace guests here, and what it lends raises their priority.
# lab = "physics"

# When, by this machine's clock. Default: always.
# hours = ["Mon-Fri 19:00-08:00", "Sat-Sun", "Mon 00:00-08:00"]

# How much: which GPUs, the CPUs and memory of all jobs together, what one job may write, and its longest --time.
# caps = { gpus = [1, 2], cpus = 16, memory = "64G", disk = "200G", job_time = "2-0" }

# Who may come: these users, and these accounts with those below them. Default: all.
# users = ["alice"]
# accounts = ["physics"]
# not_users = ["mallory"]

# "gpu": a GPU is taken back when a program of this machine computes on it. "login": the machine, while a person works at it.
reclaim = ["gpu"]
# It is lent again after so long without that.
quiet = "15m"
# `reclaim` spares a job for so long after it came, and none comes so shortly before the hours end.
# promise = "30m"

# For root only, and about sealed jobs. Their network: "internet", "none", or IPv4 ranges that they reach besides the internet.
# network = ["10.1.0.0/16"]
# Folders that a job with --constraint=NAME reads as /offers/NAME.
# offer = { imagenet = "/data/imagenet" }
"#;

/// The longest text, in bytes.
const TEXT_MAX: usize = 8 << 10;

const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const HOURS_ADVICE: &str = "write days, times or both, such as Mon-Fri 19:00-08:00";
const DAY: u32 = 24 * 60;

type Text = Spanned<String>;

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Written {
    hours: Option<Spanned<Vec<Text>>>,
    lab: Option<Text>,
    caps: Caps,
    users: Vec<Text>,
    accounts: Vec<Text>,
    not_users: Vec<Text>,
    reclaim: Option<Spanned<Words>>,
    quiet: Option<Text>,
    promise: Option<Text>,
    network: Option<Spanned<Words>>,
    offer: BTreeMap<String, Text>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Caps {
    #[serde(deserialize_with = "gpu_numbers")]
    gpus: Option<Vec<u16>>,
    cpus: Option<std::num::NonZeroU32>,
    memory: Option<Text>,
    disk: Option<Text>,
    job_time: Option<Text>,
}

/// Reads `caps.gpus`, with a message for owners who write a count instead of a list.
fn gpu_numbers<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u16>>, D::Error> {
    Option::deserialize(deserializer)
        .map_err(|_| serde::de::Error::custom("`caps.gpus` is a list of GPU numbers, such as `[0, 1]`"))
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "a text or a list of texts is expected")]
enum Words {
    One(String),
    Many(Vec<String>),
}

/// Where in the text a mistake is, and what.
type Mistake = (usize, String);

fn read<T>(text: &Text, how: impl Fn(&str) -> Option<T>, advice: &str) -> Result<T, Mistake> {
    how(text.get_ref().trim()).ok_or_else(|| (text.span().start, format!("{:?}: {advice}", text.get_ref())))
}

/// Reads names of users or accounts. Several in one string would match nobody.
fn names(written: &[Text]) -> Result<Vec<String>, Mistake> {
    let advice = "write each name in quotes of its own, as in [\"bob\", \"carol\"]";
    written
        .iter()
        .map(|text| read(text, |name| (!name.contains([',', ';'])).then(|| name.to_owned()), advice))
        .collect()
}

fn words(written: Spanned<Words>) -> Vec<Text> {
    let span = written.span();
    let all = match written.into_inner() {
        Words::One(one) => vec![one],
        Words::Many(all) => all,
    };
    all.into_iter().map(|word| Spanned::new(span.clone(), word.to_lowercase())).collect()
}

/// Such as `Mon-Fri 19:00-08:00`, `Sat,Sun` or `22:00-06:00`. A time that ends before it begins ends on the next day.
fn hours(text: &str) -> Option<Vec<(u32, u32)>> {
    let text = text.to_lowercase().replace('\u{2013}', "-");
    let (days, times) = text.split_at(text.find(|sign: char| sign.is_ascii_digit()).unwrap_or(text.len()));
    let day = |name: &str| (0..).zip(DAYS).find(|(_, day)| name.trim().len() >= 3 && day.starts_with(name.trim()));
    let minute = |clock: &str| {
        let (hour, minute) = clock.trim().split_once(':')?;
        let (hour, minute) = (u32::from(hour.parse::<u8>().ok()?), u32::from(minute.parse::<u8>().ok()?));
        Some(hour * 60 + minute).filter(|all| minute < 60 && *all <= DAY)
    };
    let (from, until) = match times.split_once('-') {
        None if times.is_empty() => (0, DAY),
        both => (minute(both?.0)?, minute(both?.1)?),
    };
    let until = if until > from { until } else { Some(until + DAY).filter(|until| *until > from)? };
    let mut all = Vec::new();
    for part in if days.trim().is_empty() && !times.is_empty() { "mon-sun" } else { days }.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (day(first)?.0, day(last)?.0);
        let starts = (first..=first + (last + 7 - first) % 7).map(|day| day % 7 * DAY);
        all.extend(starts.map(|start| (start + from, start + until)));
    }
    Some(all)
}

fn range(text: &str) -> Option<(u32, u32)> {
    let (address, length) = text.split_once('/').unwrap_or((text, "32"));
    let length = length.parse().ok().filter(|length| *length <= 32)?;
    Some((address.parse::<Ipv4Addr>().ok()?.to_bits() & u32::MAX.checked_shl(32 - length).unwrap_or(0), length))
}

fn opening(network: Option<Spanned<Words>>, offers: &BTreeMap<String, Text>) -> Result<Opening, Mistake> {
    let mut opening = Opening::default();
    let network = network.map(words).unwrap_or_default();
    for word in &network {
        match word.get_ref().as_str() {
            "internet" => {}
            "none" if network.len() == 1 => opening.no_network = true,
            _ => opening.ranges.push(read(word, range, "write \"internet\", \"none\", or ranges such as 10.1.0.0/16")?),
        }
    }
    for (name, folder) in offers {
        let is_word = !name.is_empty() && name.chars().all(|sign| sign.is_ascii_alphanumeric() || "_-".contains(sign));
        let path = |path: &str| (is_word && path.starts_with('/')).then(|| path.to_owned());
        let advice = "an offer is an absolute path, under a name of letters, digits, - and _";
        opening.offers.push((name.clone(), read(folder, path, advice)?));
    }
    Ok(opening)
}

fn meaning(text: &str) -> Result<Policy, Mistake> {
    let written: Written =
        toml::from_str(text).map_err(|error| (error.span().map_or(0, |at| at.start), error.message().to_owned()))?;
    let span = |text: &Option<Text>, usual| {
        text.as_ref().map_or(Ok(usual), |text| read(text, time::span, "write a number with s, m, h or d, such as 15m"))
    };
    let size = |text: &Text| {
        let mib = |text: &str| memory::parse_mib(text).ok().filter(|mib| *mib > 0).map(MemoryMib);
        read(text, mib, "write a size above 0, such as 64G")
    };
    let limit = |text: &Text| {
        let seconds = |text: &str| time::Limit::parse(text).map_or_else(|_| time::span(text), time::Limit::seconds);
        read(text, |text| seconds(text).filter(|seconds| *seconds > 0), "write a time as for --time, such as 2-0")
    };
    let account = |text: &Text| {
        read(
            text,
            |name| is_name(name).then(|| name.to_lowercase()),
            "write the name of an account, as `sshare` lists it",
        )
    };
    let mut all_hours = Vec::new();
    if let Some(list) = written.hours {
        for text in list.get_ref() {
            all_hours.extend(read(text, hours, HOURS_ADVICE)?);
        }
        all_hours.first().ok_or((list.span().start, "no hours: leave the key out to lend always".to_owned()))?;
    }
    let cause = |word: &Text| {
        read(word, |word| ["gpu", "login"].into_iter().find(|one| *one == word), "write \"gpu\" or \"login\"")
    };
    let reclaim = written.reclaim.map_or(Ok(vec!["gpu"]), |all| words(all).iter().map(cause).collect())?;
    let Written { caps, users, accounts, not_users, .. } = written;
    let job_time_s = caps.job_time.as_ref().map(limit).transpose()?;
    Ok(Policy {
        text: text.to_owned(),
        lab: written.lab.as_ref().map(account).transpose()?,
        hours: all_hours,
        terms: Terms {
            users: names(&users)?,
            accounts: names(&accounts)?,
            not_users: names(&not_users)?,
            job_time_s,
            closes: None,
        },
        gpus: caps.gpus.map(|gpus| gpus.into_iter().map(u32::from).collect()),
        cpus: caps.cpus.map(u32::from),
        memory: caps.memory.as_ref().map(size).transpose()?,
        disk: caps.disk.as_ref().map(size).transpose()?,
        reclaims_gpu: reclaim.contains(&"gpu"),
        reclaims_login: reclaim.contains(&"login"),
        quiet_s: span(&written.quiet, 15 * 60)?,
        promise_s: span(&written.promise, 0)?,
        opening: opening(written.network, &written.offer)?,
    })
}

/// What is wrong with a policy, and in which line.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PolicyError(String);

/// Reads a policy.
///
/// # Errors
/// [`PolicyError`].
pub fn parse(bytes: &[u8]) -> Result<Policy, PolicyError> {
    if bytes.len() > TEXT_MAX {
        return Err(PolicyError(format!("a policy has at most {TEXT_MAX} bytes")));
    }
    let text = str::from_utf8(bytes).map_err(|_| PolicyError("it is not UTF-8: save it as that".to_owned()))?;
    let text = text.trim_start_matches('\u{feff}');
    meaning(text).map_err(|(at, what)| {
        PolicyError(format!("line {}: {what}", 1 + text.bytes().take(at).filter(|byte| *byte == b'\n').count()))
    })
}

fn hours_written(text: &str) -> Option<Spanned<Vec<Text>>> {
    toml::from_str::<Written>(text).ok()?.hours
}

/// The lending hours of a policy, as they are written.
pub fn hours_of(policy: &Policy) -> Vec<String> {
    hours_written(&policy.text).into_iter().flat_map(Spanned::into_inner).map(Spanned::into_inner).collect()
}

/// The same policy with other hours; none: always. The rest of its text stays as it is.
///
/// # Errors
/// The hours cannot be read.
pub fn with_hours(policy: &Policy, all: &[String]) -> Result<Policy, PolicyError> {
    if let Some(wrong) = all.iter().find(|text| hours(text.trim()).is_none()) {
        return Err(PolicyError(format!("{:?}: {HOURS_ADVICE}", format!("{wrong:.80}"))));
    }
    let mut text = policy.text.clone();
    let key = if all.is_empty() { String::new() } else { format!("hours = {}", toml::Value::from(all.to_vec())) };
    match hours_written(&text).map(|list| list.span()) {
        Some(list) => text.replace_range(text[..list.start].rfind('\n').map_or(0, |at| at + 1)..list.end, &key),
        None if key.is_empty() => {}
        None => text.insert_str(0, &format!("{key}\n")),
    }
    let changed = parse(text.as_bytes())?;
    Ok(Policy { text: changed.text, hours: changed.hours, ..policy.clone() })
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
        assert_eq!((policy.opening.ranges, policy.opening.offers.len()), (vec![(0x0a01_0000, 16)], 1));
        assert_eq!(Policy { text: String::new(), ..parse(TEMPLATE.as_bytes()).unwrap() }, parse(b"").unwrap());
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
            ("MONDAY", &[(0, DAY)]),
            ("Sun-Mon 19:00-8:00", &[(6 * DAY + 1140, 7 * DAY + 480), (1140, DAY + 480)]),
            ("tue, thu 00:30 - 24:00", &[(DAY + 30, 2 * DAY), (3 * DAY + 30, 4 * DAY)]),
            ("Mon 08:00-08:00", &[(480, DAY + 480)]),
        ];
        for (text, right) in rows {
            assert_eq!(hours(text).as_deref(), Some(right), "{text}");
        }
        assert_eq!(hours("22:00-06:00").map(|all| all.len()), Some(7));
    }

    #[test]
    fn a_mistake_is_told_with_its_line() {
        let rows = [
            ("hour = []", "unknown field `hour`"),
            ("not_users = ['bob, carol']", "each name in quotes of its own"),
            ("hours = []", "no hours"),
            ("hours = [\"\"]", "write days"),
            ("hours = [\"Mon 25:00-26:00\"]", "Mon 25:00-26:00"),
            ("hours = [\"Mo\"]", "write days"),
            ("caps = { gpus = 2 }", "a list of GPU numbers"),
            ("caps = { cpus = 0 }", "nonzero"),
            ("caps = { memory = \"much\" }", "such as 64G"),
            ("reclaim = \"mouse\"", "\"login\""),
            ("network = [\"none\", \"10.0.0.0/8\"]", "such as 10.1.0.0/16"),
            ("network = \"10.0.0.0/33\"", "such as 10.1.0.0/16"),
            ("offer = { \"../x\" = \"/data\" }", "under a name"),
            ("quiet = 15m", ""),
        ];
        for (line, words) in rows {
            let said = parse(format!("# mine\n\n{line}\n").as_bytes()).unwrap_err().to_string();
            assert!(said.starts_with("line 3: ") && said.contains(words), "{line}: {said}");
        }
    }
}
