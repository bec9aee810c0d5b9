//! The lines of the files that `load` reads.

use super::{Stop, words::Word};
use crate::text::printable::printable;

/// A line that says something.
pub(super) struct Line {
    /// From 1.
    pub number: usize,
    /// What it is about, in lower case: `user`, `account` and so on.
    pub kind: String,
    pub name: String,
    pub words: Vec<Word>,
}

pub(super) fn failed(number: usize, why: &str) -> Stop {
    Stop::err(format!("sacctmgr: error: line {number}: {}\n", printable(why)))
}

/// Reads lines such as `User - 'bob':MaxJobs=2`, or a table of qualities of service with `|` between its columns.
pub(super) fn read(text: &str) -> Result<Vec<Line>, Stop> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let mut lines = lines.filter(|(_, text)| !text.is_empty() && !text.starts_with('#')).peekable();
    let header = lines.next_if(|(_, text)| text.to_lowercase().starts_with("name|")).map(|(_, text)| text);
    let line = |(number, text): (usize, &str)| {
        let (kind, parts) = match header {
            Some(header) => Some("qos").zip(cells(header, text)),
            None => text.split_once('-').map(|(kind, rest)| (kind, cut(rest.trim()))),
        }
        .ok_or_else(|| failed(number, &format!("misformatted line: {text}")))?;
        let mut parts = parts.iter().map(|part| part.trim());
        let name = parts.next().unwrap_or_default().to_lowercase();
        let words = parts.filter(|part| !part.is_empty()).map(Word::read).collect();
        Ok(Line { number, kind: kind.trim().to_lowercase(), name, words })
    };
    lines.map(line).collect()
}

/// The name, and `COLUMN=VALUE` for each other cell that is filled. `None`: the row does not fit the header.
fn cells(header: &str, row: &str) -> Option<Vec<String>> {
    let (keys, values): (Vec<&str>, Vec<&str>) = (header.split('|').collect(), row.split('|').collect());
    let settings = keys.iter().zip(&values).skip(1).filter(|(_, value)| !value.is_empty());
    let parts = values
        .iter()
        .take(1)
        .map(|name| (*name).to_owned())
        .chain(settings.map(|(key, value)| format!("{key}={value}")));
    (keys.len() == values.len()).then(|| parts.collect())
}

/// Cuts a line at the colons between its settings, and takes the quotes away. Slurm escapes nothing: a text may have an apostrophe
/// in it, and a time or a GPU's type has a colon without any quotes.
fn cut(text: &str) -> Vec<String> {
    let (mut parts, mut part, mut quote) = (Vec::new(), String::new(), None);
    for (at, c) in text.char_indices() {
        let behind = text.get(at + c.len_utf8()..).unwrap_or_default();
        let ends_here = || behind.trim_start().is_empty() || behind.trim_start().starts_with(':');
        match (c, quote) {
            ('\'' | '"', None) if part.trim_start().is_empty() || part.ends_with('=') => quote = Some(c),
            (c, Some(open)) if c == open && ends_here() => quote = None,
            (':', None) if !goes_on(&part, behind) => parts.push(std::mem::take(&mut part)),
            (c, _) => part.push(c),
        }
    }
    parts.push(part);
    parts
}

/// True if a colon between these two belongs to a value: `gres/gpu:a100=2` or `1:00:00`.
fn goes_on(part: &str, behind: &str) -> bool {
    let Some(value) = part.rfind(['=', ',']).and_then(|at| part.get(at + 1..)) else { return false };
    let is_gres = value.get(..5).is_some_and(|front| front.eq_ignore_ascii_case("gres/")) && !value.contains(':');
    is_gres || behind.starts_with(|c: char| c.is_ascii_digit())
}
