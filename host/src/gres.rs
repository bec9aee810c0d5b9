//! Parses a node's generic resources as the option `--gres` of `gpun up`, `gpun join` and `gpund` states them.

use gpun_core::node::GresInventory;
use thiserror::Error;

/// The reason why a text is not a valid resource.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BadGres {
    #[error("expected NAME:TYPE:COUNT[:FILES], such as gpu:a100:4:/dev/nvidia[0-3]")]
    Shape,
    #[error("{0} is not a device file below /dev")]
    NotDevice(String),
    #[error("it has a count of {count} but names {files} device files")]
    Files { count: u32, files: usize },
}

/// Parses `NAME:COUNT` or `NAME:TYPE:COUNT[:FILES]`. The type may be empty.
pub fn parse(text: &str) -> Result<GresInventory, BadGres> {
    let parts: Vec<&str> = text.splitn(4, ':').collect();
    let (name, kind, count, files) = match *parts.as_slice() {
        [name, count] => (name, None, count, None),
        [name, kind, count] => (name, Some(kind), count, None),
        [name, kind, count, files] => (name, Some(kind), count, Some(files)),
        _ => return Err(BadGres::Shape),
    };
    if !is_word(name) || !kind.is_none_or(|kind| kind.is_empty() || is_word(kind)) {
        return Err(BadGres::Shape);
    }
    let count: u32 = count.parse().map_err(|_| BadGres::Shape)?;
    let files = files.map(file_list).transpose()?.unwrap_or_default();
    if !files.is_empty() && files.len() != count as usize {
        return Err(BadGres::Files { count, files: files.len() });
    }
    let kind = kind.filter(|kind| !kind.is_empty()).map(str::to_owned);
    Ok(GresInventory { name: name.to_owned(), kind, count, files })
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}

/// Parses device files as `gres.conf` writes them: separated by commas, each with at most one pair of brackets for
/// numbers.
pub fn file_list(text: &str) -> Result<Vec<String>, BadGres> {
    let mut files = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (pattern, after) = rest.split_at(first_pattern_length(rest));
        if !is_below_dev(pattern) {
            return Err(BadGres::NotDevice(pattern.to_owned()));
        }
        files.extend(expand_brackets(pattern).ok_or(BadGres::Shape)?);
        rest = after.strip_prefix(',').unwrap_or(after);
    }
    Ok(files)
}

/// Returns the length of the text up to its first comma outside brackets.
fn first_pattern_length(text: &str) -> usize {
    let mut in_brackets = false;
    for (position, character) in text.char_indices() {
        match character {
            '[' => in_brackets = true,
            ']' => in_brackets = false,
            ',' if !in_brackets => return position,
            _ => {}
        }
    }
    text.len()
}

fn is_below_dev(path: &str) -> bool {
    path.strip_prefix("/dev/").is_some_and(|below| below.split('/').all(|part| !matches!(part, "" | "." | "..")))
}

/// Expands a pattern such as `/dev/nvidia[0,2-3]`. Leading zeros are kept.
fn expand_brackets(text: &str) -> Option<Vec<String>> {
    const RANGE_MAX: u32 = 4096;
    let Some((before, rest)) = text.split_once('[') else { return Some(vec![text.to_owned()]) };
    let (numbers, after) = rest.split_once(']')?;
    if after.contains('[') || !numbers.bytes().all(|b| b.is_ascii_digit() || b"-,".contains(&b)) {
        return None;
    }
    let mut files = Vec::new();
    for range in numbers.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let width = first.len();
        let first: u32 = first.parse().ok()?;
        let last: u32 = last.parse().ok()?;
        if last < first || last - first >= RANGE_MAX {
            return None;
        }
        files.extend((first..=last).map(|number| format!("{before}{number:0width$}{after}")));
    }
    Some(files)
}
