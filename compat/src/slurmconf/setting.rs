//! One `Key=Value` with the line on which it stands, and lines of nodes or partitions with their defaults filled in.

use std::collections::BTreeMap;

use super::{Fate, Note, keys, lines::Line};
use crate::text::hostlist::Hostlist;

/// One pair of a line.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setting<'a> {
    pub line: &'a Line,
    pub key: &'a str,
    pub value: &'a str,
}

/// What is said of a setting that has no effect in Slurm either.
pub(super) const REPLACED: &str = "another setting takes its place, or no line uses it";

/// The settings of a line.
pub(super) fn of(line: &Line) -> impl Iterator<Item = Setting<'_>> {
    line.pairs.iter().map(move |(key, value)| Setting { line, key, value })
}

impl Setting<'_> {
    pub fn is(&self, key: &str) -> bool {
        self.key.eq_ignore_ascii_case(key)
    }

    /// True if the value is one of these words, in any case.
    pub fn says(&self, words: &[&str]) -> bool {
        words.iter().any(|word| word.eq_ignore_ascii_case(self.value))
    }

    /// The parts of a value with commas.
    pub fn list(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    /// A number as Slurm reads it: also in hexadecimal, and with `k` for 1024.
    pub fn number<T: TryFrom<u64>>(&self) -> Result<T, String> {
        let text = self.value.to_ascii_lowercase();
        let (digits, factor) = text.strip_suffix('k').map_or((text.as_str(), 1), |digits| (digits, 1024));
        let (digits, radix) = digits.strip_prefix("0x").map_or((digits, 10), |digits| (digits, 16));
        let number = u64::from_str_radix(digits, radix).map_err(|_| "it has to be a number")?;
        let fits = number.checked_mul(factor).filter(|number| *number <= u64::from(u32::MAX));
        fits.and_then(|number| number.try_into().ok()).ok_or_else(|| "the number is too large".to_owned())
    }

    /// A limit or a default; `None` where there is none.
    pub fn amount(&self) -> Result<Option<u64>, String> {
        if self.says(&["UNLIMITED", "INFINITE"]) { Ok(None) } else { Ok(Some(self.number()?).filter(|n| *n > 0)) }
    }

    pub fn flag(&self) -> Result<bool, String> {
        match () {
            () if self.says(&["YES", "TRUE", "UP", "1"]) => Ok(true),
            () if self.says(&["NO", "FALSE", "DOWN", "0"]) => Ok(false),
            () => Err("it has to be YES or NO".to_owned()),
        }
    }

    /// The names in a host list, taken from how many may still be named.
    pub fn hosts(&self, left: &mut u64) -> Result<Vec<String>, String> {
        let hosts = Hostlist::parse(self.value).map_err(|error| error.to_string())?;
        *left = left.checked_sub(hosts.len()).ok_or("too many nodes are named")?;
        Ok(hosts.iter().collect())
    }

    pub fn note(&self, fate: Fate, text: impl Into<String>) -> Note {
        let setting = format!("{}={}", self.key, self.value);
        Note { file: self.line.file.clone(), line: self.line.number, setting, fate, text: text.into() }
    }

    /// Notes that it goes to this key of ours, or why it cannot.
    pub fn carry<T>(&self, to: &str, read: Result<T, String>, notes: &mut Vec<Note>) -> Option<T> {
        notes.push(read.as_ref().map_or_else(|why| self.note(Fate::Wrong, why), |_| self.note(Fate::Carried, to)));
        read.ok()
    }

    /// The note of a setting that has no counterpart: with this advice, unless its value asks for what happens anyway.
    pub fn left_out(&self, advice: &str) -> Note {
        let is_usual = keys::is_usual(self.key, self.value);
        if is_usual { self.note(Fate::NotNeeded, keys::ANYWAY) } else { self.note(Fate::NotCarried, advice) }
    }
}

/// The row of a table whose key a setting has.
pub(super) fn row<'t, T>(table: &'t [(&str, T)], setting: &Setting<'_>) -> Option<&'t T> {
    table.iter().find(|(key, _)| setting.is(key)).map(|(_, row)| row)
}

/// A line of nodes or of a partition.
pub(super) struct Record<'a> {
    /// Its first setting.
    pub name: Setting<'a>,
    /// Its own settings and the defaults before it, by what they set.
    pub settings: BTreeMap<&'static str, Setting<'a>>,
}

/// Reads the lines that begin with `kind`. `sets` tells what a setting sets, or gives its note if it is not read.
pub(super) fn records<'a>(
    lines: &'a [Line],
    kind: &str,
    sets: impl Fn(&Setting<'a>) -> Result<&'static str, Note>,
    notes: &mut Vec<Note>,
) -> Vec<Record<'a>> {
    let (mut records, mut defaults) = (Vec::new(), BTreeMap::new());
    // Defaults that no line has taken yet.
    let mut unused: BTreeMap<&str, Setting<'a>> = BTreeMap::new();
    for line in lines.iter().filter(|line| line.is(kind)) {
        let (mut settings, mut own) = (of(line), BTreeMap::new());
        let Some(name) = settings.next() else { continue };
        for setting in settings {
            let note = sets(&setting).map(|key| own.insert(key, setting));
            notes.extend(note.map_or_else(Some, |before| Some(before?.note(Fate::NotNeeded, REPLACED))));
        }
        if name.says(&["DEFAULT"]) {
            notes.push(name.note(Fate::Carried, "the lines that follow"));
            let replaced = own.iter().filter_map(|(key, setting)| unused.insert(key, *setting));
            notes.extend(replaced.map(|before| before.note(Fate::NotNeeded, REPLACED)));
            defaults.extend(own);
        } else {
            unused.retain(|key, _| own.contains_key(key));
            records.push(Record { name, settings: defaults.clone().into_iter().chain(own).collect() });
        }
    }
    notes.extend(unused.values().map(|setting| setting.note(Fate::NotNeeded, REPLACED)));
    records
}
