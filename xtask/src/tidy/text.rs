//! Searches Rust source without parsing it.
//!
//! [`mask`] replaces comments and literals by spaces, so that a plain text search finds only code. Masking preserves
//! every byte offset and line break, so a position in the masked text is also valid in the original.

use std::ops::Range;

/// The parts of the source that [`mask`] keeps. Comments are never kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    /// Code alone.
    Code,
    /// Code and the contents of string literals.
    Strings,
}

/// Replaces comments by spaces, and literals too unless they are kept. All offsets stay the same.
pub(crate) fn mask(source: &str, keep: Keep) -> String {
    let mut masker = Masker { rest: source, out: String::with_capacity(source.len()), last: ' ' };
    while !masker.rest.is_empty() {
        masker.step(keep);
    }
    masker.out
}

struct Masker<'a> {
    rest: &'a str,
    out: String,
    /// The character before `rest`. It is needed because an `r` at the end of an identifier does not begin a raw
    /// string.
    last: char,
}

impl<'a> Masker<'a> {
    /// Consumes one comment, one literal or one other character.
    fn step(&mut self, keep: Keep) {
        let rest = self.rest;
        if rest.starts_with("//") {
            return self.blank(rest.find('\n').unwrap_or(rest.len()));
        }
        if rest.starts_with("/*") {
            return self.blank(block_comment_len(rest));
        }
        match self.literal_len() {
            Some(length) if keep == Keep::Code => self.blank(length),
            Some(length) => self.copy(length),
            None => self.copy(rest.chars().next().map_or(0, char::len_utf8)),
        }
    }

    /// Returns the length of the literal at the start of `rest`, if any.
    fn literal_len(&self) -> Option<usize> {
        if !is_identifier(self.last)
            && let Some(length) = raw_string_len(self.rest)
        {
            return Some(length);
        }
        if self.rest.starts_with('"') {
            return Some(string_len(self.rest));
        }
        char_literal_len(self.rest)
    }

    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        self.last = taken.chars().next_back().unwrap_or(self.last);
        taken
    }

    fn copy(&mut self, length: usize) {
        let taken = self.take(length);
        self.out.push_str(taken);
    }

    fn blank(&mut self, length: usize) {
        let blanked = to_spaces(self.take(length));
        self.out.push_str(&blanked);
        self.last = ' ';
    }
}

/// Returns the length of the possibly nested block comment at the start of `text`.
fn block_comment_len(text: &str) -> usize {
    let mut depth = 0_usize;
    let mut offset = 0;
    while offset < text.len() {
        let rest = text.get(offset..).unwrap_or_default();
        if rest.starts_with("/*") {
            depth += 1;
            offset += 2;
        } else if rest.starts_with("*/") {
            depth = depth.saturating_sub(1);
            offset += 2;
        } else {
            offset += 1;
        }
        if depth == 0 {
            break;
        }
    }
    next_char_boundary(text, offset)
}

/// Returns the length of the raw string (`r"…"`, `r#"…"#`, `br"…"` or `cr"…"`) at the start of `text`, if any.
fn raw_string_len(text: &str) -> Option<usize> {
    let prefix = ["r", "br", "cr"]
        .into_iter()
        .find(|prefix| text.strip_prefix(prefix).is_some_and(|rest| rest.trim_start_matches('#').starts_with('"')))?;
    let hashes = text[prefix.len()..].find('"')?;
    let open = prefix.len() + hashes + 1;
    let close = format!("\"{}", "#".repeat(hashes));
    Some(text[open..].find(&close).map_or(text.len(), |offset| open + offset + close.len()))
}

/// Returns the length of the string literal at the start of `text`, including its quotes.
fn string_len(text: &str) -> usize {
    let mut escaped = false;
    for (offset, c) in text.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return offset + 1,
            _ => {}
        }
    }
    text.len()
}

/// Returns the length of the character literal at the start of `text`, or `None` for anything else, such as a lifetime
/// or a label.
fn char_literal_len(text: &str) -> Option<usize> {
    let inner = text.strip_prefix('\'')?;
    let first = inner.chars().next()?;
    if first != '\\' {
        let end = 1 + first.len_utf8();
        return text[end..].starts_with('\'').then_some(end + 1);
    }
    // The search skips the backslash and the escaped character, which may be a quote. The length adds these two bytes
    // and both quotes.
    let close = inner.get(2..)?.find('\'')?;
    Some(close + 4)
}

fn next_char_boundary(text: &str, offset: usize) -> usize {
    (offset..=text.len()).find(|offset| text.is_char_boundary(*offset)).unwrap_or(text.len())
}

/// Replaces every byte except line breaks by a space, which preserves offsets and line numbers.
fn to_spaces(text: &str) -> String {
    text.bytes().map(|byte| if byte == b'\n' { '\n' } else { ' ' }).collect()
}

/// Returns the range of each `#[cfg(test)]` in masked code, together with the item that follows it.
pub(crate) fn test_items(code: &str) -> Vec<Range<usize>> {
    const ATTRIBUTE: &str = "#[cfg(test)]";
    let mut items = Vec::new();
    let mut from = 0;
    while let Some(offset) = code[from..].find(ATTRIBUTE).map(|offset| from + offset) {
        from = offset + ATTRIBUTE.len() + item_len(&code[offset + ATTRIBUTE.len()..]);
        items.push(offset..from);
    }
    items
}

/// Returns the text with these ranges replaced by spaces.
pub(crate) fn blank_ranges(text: &str, ranges: &[Range<usize>]) -> String {
    let mut out = text.to_owned();
    for range in ranges {
        out.replace_range(range.clone(), &to_spaces(&text[range.clone()]));
    }
    out
}

/// Returns the length of the item at the start of `code`: up to its semicolon, or to the brace that closes its body.
fn item_len(code: &str) -> usize {
    let mut depth = 0_usize;
    for (offset, c) in code.char_indices() {
        match c {
            ';' if depth == 0 => return offset + 1,
            '{' => depth += 1,
            '}' if depth <= 1 => return offset + 1,
            '}' => depth -= 1,
            _ => {}
        }
    }
    code.len()
}

/// Returns whether the character can be part of an identifier.
pub(crate) fn is_identifier(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

/// Returns the offsets at which `word` occurs as a whole word.
pub(crate) fn find_word<'a>(code: &'a str, word: &'a str) -> impl Iterator<Item = usize> + 'a {
    code.match_indices(word).map(|(offset, _)| offset).filter(move |offset| {
        let before = code[..*offset].chars().next_back();
        let after = code[offset + word.len()..].chars().next();
        !before.is_some_and(is_identifier) && !after.is_some_and(is_identifier)
    })
}

/// Returns the offsets at which `parent::child` is named, either as a path or in a group (`use parent::{child, …}`).
pub(crate) fn find_module_paths(code: &str, parent: &str, child: &str) -> Vec<usize> {
    let mut found = Vec::new();
    for offset in find_word(code, parent) {
        let Some(rest) = code[offset + parent.len()..].trim_start().strip_prefix("::") else { continue };
        let rest = rest.trim_start();
        let named = match rest.strip_prefix('{') {
            Some(group) => group_contains(group, child),
            None => first_word(rest) == child,
        };
        if named {
            found.push(offset);
        }
    }
    found
}

fn first_word(code: &str) -> &str {
    code.split(|c: char| !is_identifier(c)).next().unwrap_or_default()
}

/// Returns whether an element of a `use` group begins with `word`. `group` starts after the opening brace. Elements of
/// nested groups do not count.
fn group_contains(group: &str, word: &str) -> bool {
    let mut depth = 0_usize;
    let mut element = 0;
    for (offset, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                if first_word(group[element..offset].trim_start()) == word {
                    return true;
                }
                if c == '}' {
                    return false;
                }
                element = offset + 1;
            }
            _ => {}
        }
    }
    false
}

/// Returns the number of the line that contains an offset, counted from 1.
pub(crate) fn line_of(text: &str, offset: usize) -> usize {
    text[..offset].matches('\n').count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_literals_are_blanked() {
        for (source, code) in [
            ("a // b\nc", "a     \nc"),
            ("a /* b /* c */ d */ e", "a                   e"),
            (r#"f("x \" y", 'z')"#, "f(        ,    )"),
            (r##"r#"HashMap "x" "# + b"##, "                  + b"),
            ("for<'a> &'a str", "for<'a> &'a str"),
            (r"'\'' 'é' '\u{1F600}'x", "                     x"),
            ("br\"x\" var\"y\"", "      var   "),
            ("\"never closed", "             "),
            ("/* never closed é", "                 "),
        ] {
            let masked = mask(source, Keep::Code);
            assert_eq!(masked.trim_end(), code.trim_end(), "{source}");
        }
        assert_eq!(mask("a(\"SLURM_X\") // SLURM_Y", Keep::Strings).trim_end(), "a(\"SLURM_X\")");
    }

    #[test]
    fn test_items_are_blanked_and_the_rest_stays() {
        let code = "a\n#[cfg(test)]\nmod tests {\n fn b() { c }\n}\nd #[cfg(test)] use e; f #[cfg(test)] mod g;\nh";
        let left = blank_ranges(code, &test_items(code));
        assert_eq!(left.split_whitespace().collect::<Vec<_>>(), ["a", "d", "f", "h"]);
        assert_eq!(left.lines().count(), code.lines().count());
    }

    #[test]
    fn words_are_whole() {
        assert_eq!(find_word("HashMap MyHashMap HashMaps (HashMap)", "HashMap").collect::<Vec<_>>(), [0, 28]);
    }

    #[test]
    fn modules_are_found_by_path_and_in_groups() {
        for (code, found) in [
            ("std::fs::read(x)", true),
            ("use std::{io, fs};", true),
            ("use std::{collections::{BTreeMap, fs}, io};", false),
            ("use std::{ fs::File, io }", true),
            ("use std :: fs;", true),
            ("tokio::fs::read", false),
            ("std::fss", false),
            ("my_std::fs", false),
        ] {
            assert_eq!(!find_module_paths(code, "std", "fs").is_empty(), found, "{code}");
        }
    }
}
