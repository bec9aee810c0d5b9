//! A node's generic resource as `--gres` of `gpun up`, `gpun join` and `gpund` states it.

use gpun_core::node::GresInventory;
use thiserror::Error;

/// Why a text is not a resource.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BadGres {
    #[error("expected NAME:TYPE:COUNT[:FILES], such as gpu:a100:4:/dev/nvidia[0-3]")]
    Shape,
    #[error("{0} is not a device file below /dev")]
    NotDevice(String),
    #[error("it counts {count} but names {files} device files")]
    Files { count: u32, files: usize },
}

/// Reads `NAME:COUNT` or `NAME:TYPE:COUNT[:FILES]`; the type may be empty.
pub fn parse(text: &str) -> Result<GresInventory, BadGres> {
    let parts: Vec<&str> = text.splitn(4, ':').collect();
    let (name, kind, count, files) = match *parts.as_slice() {
        [name, count] => (name, None, count, None),
        [name, kind, count] => (name, Some(kind), count, None),
        [name, kind, count, files] => (name, Some(kind), count, Some(files)),
        _ => return Err(BadGres::Shape),
    };
    let word = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.".contains(&b));
    if !word(name) || !kind.is_none_or(|kind| kind.is_empty() || word(kind)) {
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

/// Device files as gres.conf writes them: separated by commas, with numbers in one pair of brackets each.
pub fn file_list(text: &str) -> Result<Vec<String>, BadGres> {
    let mut files = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let mut in_brackets = false;
        let end = rest.find(|c| {
            in_brackets = c == '[' || in_brackets && c != ']';
            c == ',' && !in_brackets
        });
        let (one, behind) = rest.split_at(end.unwrap_or(rest.len()));
        if one.strip_prefix("/dev/").is_none_or(|below| below.split('/').any(|part| matches!(part, "" | "." | ".."))) {
            return Err(BadGres::NotDevice(one.to_owned()));
        }
        files.extend(numbered(one).ok_or(BadGres::Shape)?);
        rest = behind.strip_prefix(',').unwrap_or(behind);
    }
    Ok(files)
}

/// The names that `/dev/nvidia[0,2-3]` stands for; zeros in front are kept.
fn numbered(text: &str) -> Option<Vec<String>> {
    const RANGE_MAX: u32 = 4096;
    let Some((before, rest)) = text.split_once('[') else { return Some(vec![text.to_owned()]) };
    let (numbers, behind) = rest.split_once(']')?;
    if behind.contains('[') || !numbers.bytes().all(|b| b.is_ascii_digit() || b"-,".contains(&b)) {
        return None;
    }
    let mut files = Vec::new();
    for range in numbers.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let width = first.len();
        let (first, last): (u32, u32) = (first.parse().ok()?, last.parse().ok()?);
        if last < first || last - first >= RANGE_MAX {
            return None;
        }
        files.extend((first..=last).map(|number| format!("{before}{number:0width$}{behind}")));
    }
    Some(files)
}
