//! Parses and prints the settings of associations and qualities of service: `fairshare=`, `qos+=`, `flags=` and limits.

use std::str::FromStr;

use gpun_core::accounting::{
    AssociationChange, Book, Edit, Fairshare, Limits, PreemptMode, QosChange, QosFlag, QosListChange, Rule,
    limit::LimitEdit,
};

use super::{
    EarlyExit, limit,
    words::{Sign, Word},
};
use crate::text::time;

/// The names of QOS flags, in the order in which Slurm lists them.
pub const FLAGS: &[(&str, QosFlag)] = &[
    ("DenyOnLimit", QosFlag::DenyOnLimit),
    ("EnforceUsageThreshold", QosFlag::EnforceUsageThreshold),
    ("NoReserve", QosFlag::NoReserve),
    ("PartitionMaxNodes", QosFlag::PartitionMaxNodes),
    ("PartitionMinNodes", QosFlag::PartitionMinNodes),
    ("OverPartQOS", QosFlag::OverPartQos),
    ("PartitionTimeLimit", QosFlag::PartitionTimeLimit),
    ("RequiresReservation", QosFlag::RequiresReservation),
    ("NoDecay", QosFlag::NoDecay),
    ("Relative", QosFlag::Relative),
    ("UsageFactorSafe", QosFlag::UsageFactorSafe),
];

/// The names of preemption modes.
pub(crate) const MODES: &[(&str, PreemptMode)] = &[
    ("cluster", PreemptMode::Cluster),
    ("off", PreemptMode::Off),
    ("cancel", PreemptMode::Cancel),
    ("requeue", PreemptMode::Requeue),
    ("suspend", PreemptMode::Suspend),
    ("gang", PreemptMode::Gang),
    ("within", PreemptMode::Within),
    ("checkpoint", PreemptMode::Checkpoint),
];

/// The result of parsing a word as a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ParsedWord {
    /// The word is a valid setting, and was recorded.
    Yes,
    /// The word's key is not a setting.
    No,
    /// The value is invalid. The string is the message to print.
    Bad(String),
}

impl ParsedWord {
    /// Converts a failure into the end of the command. `unknown` builds the error for a key that is not a setting.
    pub(super) fn or_stop(self, unknown: impl FnOnce() -> EarlyExit) -> Result<(), EarlyExit> {
        match self {
            Self::Yes => Ok(()),
            Self::No => Err(unknown()),
            Self::Bad(text) => Err(EarlyExit::out(text)),
        }
    }
}

fn bad_value(word: &Word) -> String {
    format!(" Bad {} value: {}\n", word.key, word.value)
}

fn parse_number<T: FromStr>(word: &Word) -> Result<T, String> {
    word.value.parse().map_err(|_| bad_value(word))
}

/// Returns whether the word resets its setting, with `-1` or an empty value.
fn is_reset(word: &Word) -> bool {
    matches!(word.value.as_str(), "-1" | "")
}

/// Returns the names in the word's value, which must all be existing qualities of service.
fn existing_qos_names(book: &Book, word: &Word) -> Result<Vec<String>, String> {
    let names = word.names();
    match names.iter().find(|name| book.qos_named(name).is_none()) {
        Some(name) => Err(format!(" You gave a bad qos '{name}'.  Use 'list qos' to get complete list.\n")),
        None => Ok(names),
    }
}

/// Parses `qos=`, `qos+=` or `qos-=`. Each name may carry its own sign, as in `qos=+x,-y`. The names are appended to
/// those of the same kind in `before`, so `qos=x qos=y` means `qos=x,y`.
fn parse_qos_list(book: &Book, word: &Word, before: &QosListChange) -> Result<QosListChange, String> {
    if word.sign == Sign::Is && !word.value.starts_with(['+', '-']) {
        let mut names = match before {
            QosListChange::Exactly(names) => names.clone(),
            _ => Vec::new(),
        };
        for name in existing_qos_names(book, word)? {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        return Ok(QosListChange::Exactly(names));
    }
    let (mut add, mut remove) = match before {
        QosListChange::Differ { add, remove } => (add.clone(), remove.clone()),
        _ => (Vec::new(), Vec::new()),
    };
    for part in word.value.split(',').filter(|part| !part.is_empty()) {
        let (sign, name) = match (part.strip_prefix('+'), part.strip_prefix('-')) {
            (Some(name), _) => (Sign::Plus, name),
            (_, Some(name)) => (Sign::Minus, name),
            _ => (word.sign, part),
        };
        let named = existing_qos_names(book, &Word { value: name.to_owned(), ..word.clone() })?;
        if sign == Sign::Minus { remove.extend(named) } else { add.extend(named) }
    }
    Ok(QosListChange::Differ { add, remove })
}

/// Parses `word` as a setting of an association and records it in `into`, which is unchanged on failure.
pub(crate) fn parse_association_setting(book: &Book, word: &Word, into: &mut AssociationChange) -> ParsedWord {
    try_rule(book, word, into).unwrap_or_else(ParsedWord::Bad)
}

fn try_rule(book: &Book, word: &Word, change: &mut AssociationChange) -> Result<ParsedWord, String> {
    if word.is("fairshare", 1) || word.is("shares", 2) {
        change.fairshare = Some(match word.value.to_lowercase().as_str() {
            // Slurm's dump writes `parent` as this number.
            "parent" | "2147483647" => Fairshare::Parent,
            // `-1` resets a setting, and the default is one share.
            "-1" => Fairshare::Shares(1),
            _ => Fairshare::Shares(parse_number(word)?),
        });
    } else if word.is("priority", 3) {
        change.priority = if is_reset(word) { Edit::Clear } else { Edit::To(parse_number(word)?) };
    } else if word.is("qoslevel", 1) {
        change.qos = parse_qos_list(book, word, &change.qos)?;
    } else if word.is("defaultqos", 8) {
        let names = if is_reset(word) { Vec::new() } else { existing_qos_names(book, word)? };
        change.default_qos = names.into_iter().next().map_or(Edit::Clear, Edit::To);
    } else if let Some(row) = limit::named(limit::ASSOCIATION, &word.key) {
        change.limits.extend(limit::edits(row, &word.text, &word.value)?);
    } else {
        return Ok(ParsedWord::No);
    }
    Ok(ParsedWord::Yes)
}

/// Parses a time such as `00:05:00` into seconds. A bare number means seconds.
fn parse_seconds(word: &Word) -> Result<u32, String> {
    if let Ok(seconds) = word.value.parse() {
        return Ok(seconds);
    }
    let seconds = time::Limit::parse(&word.value).ok().and_then(time::Limit::seconds);
    seconds
        .and_then(|seconds| u32::try_from(seconds).ok())
        .ok_or_else(|| format!(" Invalid time spec for {}: {}\n", word.key, word.value))
}

/// Parses a decimal number into millionths. Digits after the sixth decimal place are dropped.
fn parse_millionths(word: &Word) -> Result<u64, String> {
    let (whole, fraction) = match word.value.split_once('.') {
        Some(("", fraction)) if !fraction.is_empty() => ("0", fraction),
        Some(parts) => parts,
        None => (word.value.as_str(), ""),
    };
    let fraction: String = fraction.chars().chain("000000".chars()).take(6).collect();
    let (Ok(whole), Ok(fraction)) = (whole.parse::<u64>(), fraction.parse::<u64>()) else {
        return Err(bad_value(word));
    };
    whole.checked_mul(1_000_000).and_then(|whole| whole.checked_add(fraction)).ok_or_else(|| bad_value(word))
}

fn parse_preempt_mode(word: &Word) -> Result<PreemptMode, String> {
    let prefix = word.value.to_lowercase();
    match MODES.iter().find(|(name, _)| name.starts_with(&prefix)) {
        Some((_, mode)) if !prefix.is_empty() => Ok(*mode),
        _ => Err(format!(" Bad Preempt Mode given: {}\n", word.value)),
    }
}

fn parse_flags(word: &Word) -> Result<Vec<QosFlag>, String> {
    let mut flags = Vec::new();
    for name in word.names() {
        let found = FLAGS.iter().find(|(full, _)| full.to_lowercase().starts_with(&name));
        let Some((_, flag)) = found else {
            let valid: Vec<&str> = FLAGS.iter().map(|(full, _)| *full).collect();
            return Err(format!(
                " Unknown QOS flag used in:\n  '{}'\n Valid QOS flags are\n  '{}'\n",
                word.value,
                valid.join(",")
            ));
        };
        flags.push(*flag);
    }
    Ok(flags)
}

/// Parses `word` as a setting of a quality of service and records it in `into`, which is unchanged on failure.
pub(crate) fn parse_qos_setting(book: &Book, word: &Word, into: &mut QosChange) -> ParsedWord {
    try_qos(book, word, into).unwrap_or_else(ParsedWord::Bad)
}

fn try_qos(book: &Book, word: &Word, change: &mut QosChange) -> Result<ParsedWord, String> {
    let clears = is_reset(word);
    if word.is("description", 1) {
        change.description = Some(word.value.clone());
    } else if word.is("flags", 2) {
        let named = if clears { Vec::new() } else { parse_flags(word)? };
        match word.sign {
            Sign::Is => change.flags = Some(named),
            Sign::Plus => change.flags_add.extend(named),
            Sign::Minus => change.flags_remove.extend(named),
        }
    } else if word.is("gracetime", 3) {
        change.grace_s = Some(if clears { 0 } else { parse_seconds(word)? });
    } else if word.is("preemptmode", 8) {
        change.preempt_mode = Some(parse_preempt_mode(word)?);
    } else if word.is("preemptexempttime", 8) {
        change.preempt_exempt_s = if clears { Edit::Clear } else { Edit::To(parse_seconds(word)?) };
    } else if word.is("preempt", 3) {
        change.preempt =
            if clears { QosListChange::Exactly(Vec::new()) } else { parse_qos_list(book, word, &change.preempt)? };
    } else if word.is("priority", 3) {
        change.priority = Some(if clears { 0 } else { parse_number(word)? });
    } else if word.is("usagefactor", 6) {
        change.usage_factor_millionths = Some(if clears { 1_000_000 } else { parse_millionths(word)? });
    } else if word.is("usagethreshold", 6) {
        change.usage_threshold_millionths = if clears { Edit::Clear } else { Edit::To(parse_millionths(word)?) };
    } else if let Some(row) = limit::named(limit::QOS, &word.key) {
        change.limits.extend(limit::edits(row, &word.text, &word.value)?);
    } else {
        return Ok(ParsedWord::No);
    }
    Ok(ParsedWord::Yes)
}

/// The labels of an association's limits in the description of a change, in the order of printing.
pub(crate) const ASSOCIATION_LABELS: &[(&str, Rule)] = &[
    ("GrpJobs", Rule::GrpJobs),
    ("GrpJobsAccrue", Rule::GrpJobsAccrue),
    ("GrpSubmitJobs", Rule::GrpSubmit),
    ("GrpTRES", Rule::GrpTres),
    ("GrpTRESMins", Rule::GrpTresMin),
    ("GrpTRESRunMins", Rule::GrpTresRunMin),
    ("GrpWall", Rule::GrpWallMin),
    ("MaxJobs", Rule::MaxJobs),
    ("MaxJobsAccrue", Rule::MaxJobsAccrue),
    ("MaxSubmitJobs", Rule::MaxSubmit),
    ("MaxTRES", Rule::MaxTres),
    ("MaxTRESPerNode", Rule::MaxTresPerNode),
    ("MaxTRESMins", Rule::MaxTresMin),
    ("MaxWall", Rule::MaxWallMin),
    ("MinPrioThresh", Rule::MinPriority),
];

/// The labels of the limits of a quality of service, in the order of printing.
pub(crate) const QOS_LABELS: &[(&str, Rule)] = &[
    ("GrpJobs", Rule::GrpJobs),
    ("GrpJobsAccrue", Rule::GrpJobsAccrue),
    ("GrpSubmitJobs", Rule::GrpSubmit),
    ("GrpTRES", Rule::GrpTres),
    ("GrpTRESMins", Rule::GrpTresMin),
    ("GrpTRESRunMins", Rule::GrpTresRunMin),
    ("GrpWall", Rule::GrpWallMin),
    ("MaxJobsPerAccount", Rule::MaxJobsPerAccount),
    ("MaxJobsPerUser", Rule::MaxJobsPerUser),
    ("MaxJobsAccruePerAccount", Rule::MaxJobsAccruePerAccount),
    ("MaxJobsAccruePerUser", Rule::MaxJobsAccruePerUser),
    ("MaxSubmitJobsPerAccount", Rule::MaxSubmitPerAccount),
    ("MaxSubmitJobsPerUser", Rule::MaxSubmitPerUser),
    ("MaxTRESPerAccount", Rule::MaxTresPerAccount),
    ("MaxTRESPerUser", Rule::MaxTresPerUser),
    ("MaxTRESPerJob", Rule::MaxTres),
    ("MaxTRESPerNode", Rule::MaxTresPerNode),
    ("MaxTRESMinsPerJob", Rule::MaxTresMin),
    ("MaxTRESRunMinsPerAccount", Rule::MaxTresRunMinPerAccount),
    ("MaxTRESRunMinsPerUser", Rule::MaxTresRunMinPerUser),
    ("MaxWall", Rule::MaxWallMin),
    ("MinTRESPerJob", Rule::MinTres),
    ("MinPrioThreshold", Rule::MinPriority),
];

pub(crate) fn show_qos_list(change: &QosListChange) -> Option<String> {
    match change {
        QosListChange::Keep => None,
        QosListChange::Exactly(names) => Some(names.join(",")),
        QosListChange::Differ { add, remove } => {
            let signed = add.iter().map(|name| format!("+{name}")).chain(remove.iter().map(|name| format!("-{name}")));
            Some(signed.collect::<Vec<_>>().join(","))
        }
    }
}

/// Returns the label and the value of each limit that `edits` set, in the order of `labels`.
fn limit_rows(labels: &[(&'static str, Rule)], edits: &[LimitEdit]) -> Vec<(&'static str, String)> {
    let mut limits = Limits::default();
    limits.edit(edits);
    let set = labels.iter().filter(|(_, rule)| limits.of(*rule).next().is_some());
    set.map(|(label, rule)| (*label, limit::show(&limits, *rule))).collect()
}

/// Formats a change to an association as the lines below `Settings`.
pub(crate) fn rule_lines(change: &AssociationChange) -> String {
    let mut rows = Vec::new();
    match change.fairshare {
        Some(Fairshare::Shares(shares)) => rows.push(("Fairshare", shares.to_string())),
        Some(Fairshare::Parent) => rows.push(("Fairshare", "parent".to_owned())),
        None => {}
    }
    rows.extend(limit_rows(ASSOCIATION_LABELS, &change.limits));
    if let Edit::To(priority) = &change.priority {
        rows.push(("Priority", priority.to_string()));
    }
    if let Some(text) = show_qos_list(&change.qos) {
        rows.push(("QOS", text));
    }
    if let Edit::To(name) = &change.default_qos {
        rows.push(("DefQOS", name.clone()));
    }
    rows.iter().map(|(label, value)| format!("  {label:<14}= {value}\n")).collect()
}

/// Formats a change to a quality of service as the lines below `Settings`, without the description.
pub(crate) fn qos_lines(change: &QosChange) -> String {
    let mut rows = Vec::new();
    if let Some(flags) = &change.flags {
        rows.push(("Flags", flag_names(flags)));
    }
    if let Some(grace_s) = change.grace_s {
        rows.push(("GraceTime", time::long(u64::from(grace_s))));
    }
    rows.extend(limit_rows(QOS_LABELS, &change.limits));
    if let Some(text) = show_qos_list(&change.preempt) {
        rows.push(("Preempt", text));
    }
    if let Some(mode) = change.preempt_mode {
        rows.push(("PreemptMode", mode_name(mode).to_owned()));
    }
    if let Some(priority) = change.priority {
        rows.push(("Priority", priority.to_string()));
    }
    if let Some(factor) = change.usage_factor_millionths {
        rows.push(("UsageFactor", decimal(factor)));
    }
    if let Edit::To(threshold) = change.usage_threshold_millionths {
        rows.push(("UsageThreshold", decimal(threshold)));
    }
    rows.iter().map(|(label, value)| format!("  {label:<25}= {value}\n")).collect()
}

/// Returns the names of `flags`, separated by commas, in Slurm's order.
pub(crate) fn flag_names(flags: &[QosFlag]) -> String {
    let names = FLAGS.iter().filter(|(_, flag)| flags.contains(flag)).map(|(name, _)| *name);
    names.collect::<Vec<_>>().join(",")
}

pub(crate) fn mode_name(mode: PreemptMode) -> &'static str {
    MODES.iter().find(|(_, known)| *known == mode).map_or("cluster", |(name, _)| name)
}

/// Formats millionths as a number with six decimal places.
pub(crate) fn decimal(millionths: u64) -> String {
    format!("{}.{:06}", millionths / 1_000_000, millionths % 1_000_000)
}
