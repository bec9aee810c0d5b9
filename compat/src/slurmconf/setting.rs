//! Parses the value of one `Key=Value`, and applies `DEFAULT` lines to the lines of nodes and partitions.

use std::collections::BTreeMap;

use super::{ImportNote, ImportOutcome, keys, lines::Line};
use crate::text::hostlist::Hostlist;

/// A `Key=Value`, with the line that contains it. Errors of its methods are texts for the report.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setting<'a> {
    pub line: &'a Line,
    pub key: &'a str,
    pub value: &'a str,
}

/// The note for a setting that has no effect in Slurm either.
pub(super) const REPLACED: &str = "another setting takes its place, or no line uses it";

/// Returns the settings of a line, in order.
pub(super) fn of(line: &Line) -> impl Iterator<Item = Setting<'_>> {
    line.pairs.iter().map(move |(key, value)| Setting { line, key, value })
}

impl Setting<'_> {
    pub(super) fn is(&self, key: &str) -> bool {
        self.key.eq_ignore_ascii_case(key)
    }

    /// Returns whether the value is one of `words`, ignoring case.
    pub(super) fn says(&self, words: &[&str]) -> bool {
        words.iter().any(|word| word.eq_ignore_ascii_case(self.value))
    }

    /// Splits the value at commas.
    pub(super) fn list(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    /// Parses a number of at most 32 bits as Slurm does: decimal or hexadecimal, with an optional `k` for 1024.
    pub(super) fn number<T: TryFrom<u64>>(&self) -> Result<T, String> {
        let text = self.value.to_ascii_lowercase();
        let (digits, factor) = text.strip_suffix('k').map_or((text.as_str(), 1), |digits| (digits, 1024));
        let (digits, radix) = digits.strip_prefix("0x").map_or((digits, 10), |digits| (digits, 16));
        let number = u64::from_str_radix(digits, radix).map_err(|_| "it has to be a number")?;
        let scaled = number.checked_mul(factor).filter(|number| *number <= u64::from(u32::MAX));
        scaled.and_then(|number| number.try_into().ok()).ok_or_else(|| "the number is too large".to_owned())
    }

    /// Parses a limit or a default. Zero and `UNLIMITED` become `None`.
    pub(super) fn amount(&self) -> Result<Option<u64>, String> {
        if self.says(&["UNLIMITED", "INFINITE"]) { Ok(None) } else { Ok(Some(self.number()?).filter(|n| *n > 0)) }
    }

    pub(super) fn flag(&self) -> Result<bool, String> {
        if self.says(&["YES", "TRUE", "UP", "1"]) {
            Ok(true)
        } else if self.says(&["NO", "FALSE", "DOWN", "0"]) {
            Ok(false)
        } else {
            Err("it has to be YES or NO".to_owned())
        }
    }

    /// Expands a host list, and subtracts its length from `budget`. The budget bounds the memory that a short file with
    /// large ranges can take.
    pub(super) fn hosts(&self, budget: &mut u64) -> Result<Vec<String>, String> {
        let hosts = Hostlist::parse(self.value).map_err(|error| error.to_string())?;
        *budget = budget.checked_sub(hosts.len()).ok_or("too many nodes are named")?;
        Ok(hosts.iter().collect())
    }

    pub(super) fn note(&self, fate: ImportOutcome, text: impl Into<String>) -> ImportNote {
        let setting = format!("{}={}", self.key, self.value);
        ImportNote { file: self.line.file.clone(), line: self.line.number, setting, fate, text: text.into() }
    }

    /// Adds a note that the setting became the key `target`, or that it is wrong if `parsed` is an error. Returns the
    /// parsed value.
    pub(super) fn carry<T>(&self, target: &str, parsed: Result<T, String>, notes: &mut Vec<ImportNote>) -> Option<T> {
        match parsed {
            Ok(value) => {
                notes.push(self.note(ImportOutcome::Carried, target));
                Some(value)
            }
            Err(reason) => {
                notes.push(self.note(ImportOutcome::Wrong, reason));
                None
            }
        }
    }

    /// Returns the note for a setting without an equivalent: `advice`, unless the value describes what gpunion does
    /// anyway.
    pub(super) fn left_out(&self, advice: &str) -> ImportNote {
        let is_usual = keys::is_usual(self.key, self.value);
        if is_usual {
            self.note(ImportOutcome::NotNeeded, keys::ANYWAY)
        } else {
            self.note(ImportOutcome::NotCarried, advice)
        }
    }
}

/// Returns the entry of `table` for the setting's key, ignoring case.
pub(super) fn look_up<'t, T>(table: &'t [(&str, T)], setting: &Setting<'_>) -> Option<&'t T> {
    table.iter().find(|(key, _)| setting.is(key)).map(|(_, value)| value)
}

/// A `NodeName` or `PartitionName` line.
pub(super) struct Record<'a> {
    /// The first setting of the line, which holds the name.
    pub name: Setting<'a>,
    /// The line's own settings and the defaults that it inherits, by their target.
    pub settings: BTreeMap<&'static str, Setting<'a>>,
}

/// Returns the lines that begin with the key `kind`, each with the settings of the `DEFAULT` lines before it.
///
/// `target_of` returns the name under which a setting is stored, so that synonyms replace each other, or else the note
/// for a setting that is not converted.
pub(super) fn records<'a>(
    lines: &'a [Line],
    kind: &str,
    target_of: impl Fn(&Setting<'a>) -> Result<&'static str, ImportNote>,
    notes: &mut Vec<ImportNote>,
) -> Vec<Record<'a>> {
    let mut records = Vec::new();
    let mut defaults = BTreeMap::new();
    let mut unused_defaults: BTreeMap<&str, Setting<'a>> = BTreeMap::new();
    for line in lines.iter().filter(|line| line.is(kind)) {
        let mut settings = of(line);
        let Some(name) = settings.next() else { continue };
        let mut own = BTreeMap::new();
        for setting in settings {
            match target_of(&setting) {
                Ok(target) => {
                    if let Some(replaced) = own.insert(target, setting) {
                        notes.push(replaced.note(ImportOutcome::NotNeeded, REPLACED));
                    }
                }
                Err(note) => notes.push(note),
            }
        }
        if name.says(&["DEFAULT"]) {
            notes.push(name.note(ImportOutcome::Carried, "the lines that follow"));
            for (target, setting) in &own {
                if let Some(replaced) = unused_defaults.insert(target, *setting) {
                    notes.push(replaced.note(ImportOutcome::NotNeeded, REPLACED));
                }
            }
            defaults.extend(own);
        } else {
            // This line uses every default that it does not override.
            unused_defaults.retain(|target, _| own.contains_key(target));
            let mut settings = defaults.clone();
            settings.extend(own);
            records.push(Record { name, settings });
        }
    }
    notes.extend(unused_defaults.values().map(|setting| setting.note(ImportOutcome::NotNeeded, REPLACED)));
    records
}
