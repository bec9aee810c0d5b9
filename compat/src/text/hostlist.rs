//! Hostlists: `n[001-128,200],gpu-[1-2]-ib[0-3]` and back.
//!
//! A list keeps its hosts in the order given, duplicates included, as Slurm does; [`Hostlist::sort`] orders them.
//! Hosts are stored as ranges, so a list of a hundred thousand consecutive hosts takes only a few words of memory.

use std::collections::BTreeSet;
use std::fmt;

use super::count::parse_digits;

/// The most hosts that one bracket may name (Slurm's own limit).
pub(crate) const MAX_RANGE_HOSTS: u64 = 65_536;

/// The most hosts that one list may name. Brackets multiply, so the limit on each does not bound memory.
pub const MAX_HOSTS: u64 = 262_144;

/// The most bytes that a name with brackets may have outside them, as for a name in DNS. This bounds memory, since the
/// text is repeated for each host.
const MAX_NAME: usize = 255;

/// The most digits that a host's number may have, so that it fits into a `u64`.
const MAX_DIGITS: usize = 18;

/// The most brackets that one name may have.
const MAX_BRACKETS: usize = 16;

/// Why a hostlist was refused. The text is Slurm's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostlistError {
    /// A bracket holds something other than a number or an ascending range.
    #[error("Invalid range: `{0}'")]
    InvalidRange(String),
    /// A bracket names more than [`MAX_RANGE_HOSTS`].
    #[error("Too many hosts in range `{0}'")]
    RangeTooLarge(String),
    /// The whole list names more than [`MAX_HOSTS`].
    #[error("Too many hosts in hostlist: more than {MAX_HOSTS}")]
    TooManyHosts,
    /// A bracket is opened and never closed.
    #[error("Unclosed bracket in hostlist: `{0}'")]
    Unclosed(String),
    /// A name has more than `MAX_BRACKETS` brackets, or more than `MAX_NAME` bytes outside them.
    #[error("Name too long in hostlist: more than {MAX_NAME} characters or {MAX_BRACKETS} brackets")]
    NameTooLong,
}

/// Hosts with one prefix and consecutive numbers, or one host without a number.
#[derive(Debug, Clone, PartialEq, Eq)]
struct HostRange {
    prefix: String,
    /// The hosts' numbers. `None` means that the prefix is the whole name.
    span: Option<Span>,
}

impl HostRange {
    fn host_count(&self) -> u64 {
        self.span.map_or(1, Span::len)
    }

    fn contains(&self, name: &str) -> bool {
        let Some(Span { first, last, width }) = self.span else { return self.prefix == name };
        let Some(digits) = name.strip_prefix(self.prefix.as_str()) else { return false };
        let Ok(number) = digits.parse::<u64>() else { return false };
        (first..=last).contains(&number) && digits == format!("{number:0width$}")
    }

    fn names(&self) -> impl Iterator<Item = String> + '_ {
        let numbers = self.span.map_or(0..=0, |span| span.first..=span.last);
        numbers.map(|number| match self.span {
            Some(Span { width, .. }) => format!("{}{number:0width$}", self.prefix),
            None => self.prefix.clone(),
        })
    }

    fn with_span(&self, span: Span) -> Self {
        Self { prefix: self.prefix.clone(), span: Some(span) }
    }
}

/// An inclusive range of host numbers, each padded with zeros to `width` digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    first: u64,
    last: u64,
    width: usize,
}

impl Span {
    fn len(self) -> u64 {
        self.last - self.first + 1
    }

    /// Returns true if `next` follows this span directly and writes its numbers in the same way.
    fn is_continued_by(self, next: Span) -> bool {
        self.last.checked_add(1) == Some(next.first) && width_fits(self, next)
    }
}

/// Returns true if the numbers of `b` look the same when padded to the width of `a`, as for `9` and `10`, or `099` and
/// `100`.
fn width_fits(a: Span, b: Span) -> bool {
    a.width == b.width
        || (a.width.max(digit_count(b.first)) == b.width.max(digit_count(b.first))
            && digit_count(b.last) == digit_count(b.first))
}

fn digit_count(number: u64) -> usize {
    number.checked_ilog10().unwrap_or(0) as usize + 1
}

/// A list of host names, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hostlist {
    ranges: Vec<HostRange>,
}

impl Hostlist {
    /// Parses a hostlist. Names are separated by commas or whitespace outside brackets. Zero padding is kept, and
    /// several brackets multiply (`a[1-2]b[3-4]`). An empty text is an empty list.
    pub fn parse(text: &str) -> Result<Self, HostlistError> {
        let mut list = Self::default();
        let mut total = 0u64;
        for token in split_tokens(text) {
            check_size(token)?;
            for range in parse_token(token)? {
                total = total.saturating_add(range.host_count());
                if total > MAX_HOSTS {
                    return Err(HostlistError::TooManyHosts);
                }
                list.push_range(range);
            }
        }
        Ok(list)
    }

    /// Builds a list from plain names. Brackets in them have no special meaning.
    pub(crate) fn from_names<I, S>(names: I) -> Self
    where
        I: IntoIterator<Item = S>,
        S: AsRef<str>,
    {
        let mut list = Self::default();
        for name in names {
            list.push(name.as_ref());
        }
        list
    }

    /// Appends one plain name.
    pub fn push(&mut self, name: &str) {
        self.push_range(split_name(name));
    }

    /// Appends a range, merging it into the last one if it continues that.
    fn push_range(&mut self, range: HostRange) {
        if let (Some(last), Some(new)) = (self.ranges.last_mut(), range.span)
            && last.prefix == range.prefix
            && let Some(old) = &mut last.span
            && old.is_continued_by(new)
        {
            old.last = new.last;
            return;
        }
        self.ranges.push(range);
    }

    /// Returns the number of hosts, counting duplicates.
    pub fn len(&self) -> u64 {
        self.ranges.iter().map(HostRange::host_count).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the host names, in order.
    pub fn iter(&self) -> impl Iterator<Item = String> + '_ {
        self.ranges.iter().flat_map(HostRange::names)
    }

    /// Sorts the hosts by prefix, padding and number. Duplicates are kept.
    pub fn sort(&mut self) {
        // A number counts as padded if any number with its prefix and width has a leading zero, so that `100` sorts
        // next to `099`.
        let mut padded = BTreeSet::new();
        for range in &self.ranges {
            if let Some(span) = range.span
                && span.width > digit_count(span.first)
            {
                padded.insert((range.prefix.as_str(), span.width));
            }
        }
        let mut hosts = Vec::new();
        for range in &self.ranges {
            let Some(span) = range.span else {
                hosts.push(SortableHost { padding: 0, host: range.clone() });
                continue;
            };
            let padding = if padded.contains(&(range.prefix.as_str(), span.width)) { span.width } else { 0 };
            for number in span.first..=span.last {
                hosts.push(SortableHost {
                    padding,
                    host: range.with_span(Span { first: number, last: number, ..span }),
                });
            }
        }
        hosts.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
        self.ranges.clear();
        for sorted in hosts {
            self.push_range(sorted.host);
        }
    }

    /// Sorts the hosts and removes duplicates.
    pub fn sort_unique(&mut self) {
        self.sort();
        let mut names: Vec<String> = self.iter().collect();
        let before = names.len();
        // Duplicates need not be adjacent: `n[215,00-300]` has `n215` among both the unpadded and the padded numbers.
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        if names.len() < before {
            *self = Self::from_names(names);
        }
    }

    /// Returns true if the list names this host.
    pub fn contains(&self, name: &str) -> bool {
        self.ranges.iter().any(|range| range.contains(name))
    }
}

impl fmt::Display for Hostlist {
    /// Prints the ranged form, in the list's order. Neighbours with the same prefix share one pair of brackets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut is_first = true;
        for group in self.ranges.chunk_by(|a, b| a.prefix == b.prefix && a.span.is_some() && b.span.is_some()) {
            if !is_first {
                f.write_str(",")?;
            }
            is_first = false;
            write_group(f, group)?;
        }
        Ok(())
    }
}

fn write_group(f: &mut fmt::Formatter<'_>, group: &[HostRange]) -> fmt::Result {
    let Some(head) = group.first() else { return Ok(()) };
    f.write_str(&head.prefix)?;
    let bare = group.len() == 1 && head.span.is_none_or(|span| span.first == span.last);
    if !bare {
        f.write_str("[")?;
    }
    for (i, span) in group.iter().filter_map(|range| range.span).enumerate() {
        let width = span.width;
        if i > 0 {
            f.write_str(",")?;
        }
        write!(f, "{:0width$}", span.first)?;
        if span.last > span.first {
            write!(f, "-{:0width$}", span.last)?;
        }
    }
    if !bare {
        f.write_str("]")?;
    }
    Ok(())
}

/// A single host, prepared for [`Hostlist::sort`].
struct SortableHost {
    /// The width to which its number is padded, or 0 if it is not padded.
    padding: usize,
    host: HostRange,
}

impl SortableHost {
    /// Within a prefix, the bare name sorts first, then unpadded numbers, then padded ones by their width.
    fn sort_key(&self) -> (&str, Option<(usize, u64)>) {
        (&self.host.prefix, self.host.span.map(|span| (self.padding, span.first)))
    }
}

/// Splits a list at commas and whitespace outside brackets.
fn split_tokens(text: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0u32;
    text.split(move |c: char| {
        match c {
            '[' => depth += 1,
            ']' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth == 0 && (c == ',' || c.is_ascii_whitespace())
    })
    .filter(|token| !token.is_empty())
}

/// Splits a plain name into its prefix and its trailing number.
fn split_name(name: &str) -> HostRange {
    let digits = name.bytes().rev().take_while(u8::is_ascii_digit).count().min(MAX_DIGITS);
    let (prefix, tail) = name.split_at(name.len() - digits);
    match tail.parse::<u64>() {
        Ok(number) => {
            HostRange { prefix: prefix.to_owned(), span: Some(Span { first: number, last: number, width: digits }) }
        }
        Err(_) => HostRange { prefix: name.to_owned(), span: None },
    }
}

/// Refuses a name with brackets that is too long, since expanding it copies the text for each host and each bracket.
fn check_size(token: &str) -> Result<(), HostlistError> {
    let Some((head, rest)) = token.split_once('[') else { return Ok(()) };
    let mut brackets = 0;
    let mut len_outside = head.len();
    for part in rest.split('[') {
        brackets += 1;
        len_outside += part.split_once(']').map_or(part, |(_, outside)| outside).len();
    }
    // If no bracket is closed, the length is not checked, so that `parse_token` reports the unclosed bracket.
    let is_too_long = len_outside > MAX_NAME && token.contains(']');
    if is_too_long || brackets > MAX_BRACKETS { Err(HostlistError::NameTooLong) } else { Ok(()) }
}

fn parse_token(token: &str) -> Result<Vec<HostRange>, HostlistError> {
    let Some((head, rest)) = token.split_once('[') else { return Ok(vec![split_name(token)]) };
    let Some((inner, tail)) = rest.split_once(']') else {
        return Err(HostlistError::Unclosed(token.to_owned()));
    };
    let spans = parse_spans(inner)?;
    if tail.is_empty() {
        return Ok(spans.into_iter().map(|span| HostRange { prefix: head.to_owned(), span: Some(span) }).collect());
    }
    let tails = parse_token(tail)?;
    let tail_hosts: u64 = tails.iter().map(HostRange::host_count).sum();
    let hosts = spans.iter().map(|span| span.len()).sum::<u64>().saturating_mul(tail_hosts);
    if hosts > MAX_HOSTS {
        return Err(HostlistError::TooManyHosts);
    }
    Ok(cross_product(head, &spans, &tails))
}

/// Combines each number of the first bracket with each range in the rest of the name.
fn cross_product(head: &str, spans: &[Span], tails: &[HostRange]) -> Vec<HostRange> {
    let mut ranges = Vec::new();
    for span in spans {
        let width = span.width;
        for number in span.first..=span.last {
            for tail in tails {
                let prefix = format!("{head}{number:0width$}{}", tail.prefix);
                match tail.span {
                    // In `tux[1-2][3-4]` the first number joins the prefix, which keeps it apart from the second.
                    Some(span) => ranges.push(HostRange { prefix, span: Some(span) }),
                    None => ranges.push(split_name(&prefix)),
                }
            }
        }
    }
    ranges
}

fn parse_spans(inner: &str) -> Result<Vec<Span>, HostlistError> {
    let mut total = 0u64;
    let mut spans = Vec::new();
    for part in inner.split(',') {
        let span = parse_span(part)?;
        total = total.saturating_add(span.len());
        if total > MAX_RANGE_HOSTS {
            return Err(HostlistError::RangeTooLarge(part.to_owned()));
        }
        spans.push(span);
    }
    Ok(spans)
}

fn parse_span(part: &str) -> Result<Span, HostlistError> {
    let (first_text, last_text) = part.split_once('-').unwrap_or((part, part));
    match (parse_host_number(first_text), parse_host_number(last_text)) {
        (Some(first), Some(last)) if first <= last => {
            if last - first >= MAX_RANGE_HOSTS {
                return Err(HostlistError::RangeTooLarge(part.to_owned()));
            }
            Ok(Span { first, last, width: first_text.len() })
        }
        _ => Err(HostlistError::InvalidRange(part.to_owned())),
    }
}

fn parse_host_number(text: &str) -> Option<u64> {
    if text.len() <= MAX_DIGITS { parse_digits(text) } else { None }
}

/// Returns the host names in a hostlist, in order.
pub fn expand(text: &str) -> Result<Vec<String>, HostlistError> {
    Ok(Hostlist::parse(text)?.iter().collect())
}

/// Formats plain names as node lists are shown: sorted, in ranges and without duplicates.
pub fn compress<I, S>(names: I) -> String
where
    I: IntoIterator<Item = S>,
    S: AsRef<str>,
{
    let mut list = Hostlist::from_names(names);
    list.sort_unique();
    list.to_string()
}

/// The form in which `scontrol show` prints a hostlist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// `hostnames`: one name a line.
    Names,
    /// `hostlist`: the ranged form, in the order given.
    List,
    /// `hostlistsorted`: the ranged form, sorted.
    Sorted,
}

/// Returns the output of `scontrol show hostnames|hostlist|hostlistsorted TEXT`. The error is the complete text for
/// standard error, and goes with exit status 1.
pub fn show(form: Form, text: &str) -> Result<String, String> {
    let mut list = Hostlist::parse(text).map_err(|error| match error {
        HostlistError::Unclosed(_) => format!("Invalid hostlist: {text}\n"),
        other => format!("scontrol: error: _parse_single_range: {other}\nInvalid hostlist: {text}\n"),
    })?;
    Ok(match form {
        Form::Names => list.iter().map(|name| name + "\n").collect(),
        Form::List => format!("{list}\n"),
        Form::Sorted => {
            list.sort();
            format!("{list}\n")
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scontrol_show_prints_what_slurm_prints() {
        use Form::{List, Names, Sorted};
        for (form, text, want) in [
            (Names, "n[1,3,5-7]", "n1\nn3\nn5\nn6\nn7\n"),
            (Names, "n[001-003,010]", "n001\nn002\nn003\nn010\n"),
            (Names, "n[8-11]", "n8\nn9\nn10\nn11\n"),
            (Names, "n[1-3,07]", "n1\nn2\nn3\nn07\n"),
            (Names, "a[1-2]b[3-4]", "a1b3\na1b4\na2b3\na2b4\n"),
            (Names, "a[1-2]-ib", "a1-ib\na2-ib\n"),
            (Names, "gpu-[1-2]-ib[0-1]", "gpu-1-ib0\ngpu-1-ib1\ngpu-2-ib0\ngpu-2-ib1\n"),
            (Names, "rack[0-1]node[0-2]", "rack0node0\nrack0node1\nrack0node2\nrack1node0\nrack1node1\nrack1node2\n"),
            (Names, "n]1", "n]1\n"),
            (Names, "n[1-2],n[2-3]", "n1\nn2\nn2\nn3\n"),
            (Names, "n[1-2]-[3-4]", "n1-3\nn1-4\nn2-3\nn2-4\n"),
            (Names, "", ""),
            (Names, "tux[1-2][3-4]", "tux13\ntux14\ntux23\ntux24\n"),
            (Names, "n[1-2].cluster", "n1.cluster\nn2.cluster\n"),
            (Names, "n 1", "n\n1\n"),
            (Names, "n[1-1]", "n1\n"),
            (Names, ",n1,,n2,", "n1\nn2\n"),
            (Names, "n[1-003]", "n1\nn2\nn3\n"),
            (Sorted, "n1,n2,n3", "n[1-3]\n"),
            (List, "n3,n1,n2", "n[3,1-2]\n"),
            (Sorted, "n3,n1,n2", "n[1-3]\n"),
            (List, "n01,n02,n03", "n[01-03]\n"),
            (Sorted, "n01,n02,n03", "n[01-03]\n"),
            (Sorted, "n[1-2],n5", "n[1-2,5]\n"),
            (Sorted, "", "\n"),
            (List, "n1,n01", "n[1,01]\n"),
            (Sorted, "n1,n01", "n[1,01]\n"),
            (List, "n1,n2,n4", "n[1-2,4]\n"),
            (Sorted, "n1-ib,n2-ib", "n1-ib,n2-ib\n"),
            (Sorted, "n1,n1,n2", "n[1,1-2]\n"),
            (List, "n9,n10,n11", "n[9-11]\n"),
            (List, "r1c1n1,r1c1n2,r1c2n1", "r1c1n[1-2],r1c2n1\n"),
            (Sorted, "r1c1n1,r1c1n2,r1c2n1", "r1c1n[1-2],r1c2n1\n"),
            (List, "n[1-2],n5", "n[1-2,5]\n"),
            (List, "n0,n00,n000", "n[0,00,000]\n"),
            (Sorted, "n0,n00,n000", "n[0,00,000]\n"),
            (Sorted, "n1 n2", "n[1-2]\n"),
            (List, "n99,n100", "n[99-100]\n"),
            (List, "n099,n100", "n[099-100]\n"),
            (List, "", "\n"),
            (Sorted, "b2,a1,b1,a2", "a[1-2],b[1-2]\n"),
            (List, "n1,n3,n5,n7", "n[1,3,5,7]\n"),
            (List, "a[1-2]b[3-4]", "a1b[3-4],a2b[3-4]\n"),
            (List, "n10,n9,n2,n1", "n[10,9,2,1]\n"),
            (Sorted, "n10,n9,n2,n1", "n[1-2,9-10]\n"),
            (List, "n1,n01,n2,n02", "n[1,01,2,02]\n"),
            (Sorted, "n1,n01,n2,n02", "n[1-2,01-02]\n"),
            (Sorted, "n001,n1,n01", "n[1,01,001]\n"),
            (Sorted, "x,n1,n", "n,n1,x\n"),
            (Sorted, "a1,n[1-3]b,a2", "a[1-2],n1b,n2b,n3b\n"),
            (List, "n[1-3],n[2-5]", "n[1-3,2-5]\n"),
            (Sorted, "n[1-3],n[2-5]", "n[1-2,2-3,3-5]\n"),
            (Sorted, "n9,n010", "n[9,010]\n"),
            (Sorted, "n099,n100,n0101", "n[099-100,0101]\n"),
            (Sorted, "n[1-2,4-5,9]", "n[1-2,4-5,9]\n"),
            (List, "1,2,3", "[1-3]\n"),
            (Sorted, "n[9-11],n[08-09]", "n[9-11,08-09]\n"),
            (List, "n[01-3]", "n[01-03]\n"),
            (Sorted, "n[8-10],n8", "n[8,8-10]\n"),
            (List, "n[1-3]5", "n15,n25,n35\n"),
            (List, "n[1-2]{3}", "n1{3},n2{3}\n"),
            (List, "n18446744073709551615", "n18446744073709551615\n"),
            (List, "n2,n01", "n[2,01]\n"),
            (Sorted, "n2,n01", "n[2,01]\n"),
        ] {
            assert_eq!(show(form, text).as_deref(), Ok(want), "{text}");
        }
        for (text, want) in [
            ("n[3-1]", "scontrol: error: _parse_single_range: Invalid range: `3-1'\nInvalid hostlist: n[3-1]\n"),
            (
                "n[003-001]",
                "scontrol: error: _parse_single_range: Invalid range: `003-001'\nInvalid hostlist: n[003-001]\n",
            ),
            ("n[]", "scontrol: error: _parse_single_range: Invalid range: `'\nInvalid hostlist: n[]\n"),
            ("n[a-b]", "scontrol: error: _parse_single_range: Invalid range: `a-b'\nInvalid hostlist: n[a-b]\n"),
            (
                "n[0-65536]",
                "scontrol: error: _parse_single_range: Too many hosts in range `0-65536'\nInvalid hostlist: n[0-65536]\n",
            ),
            (
                "n[0-2000000]",
                "scontrol: error: _parse_single_range: Too many hosts in range `0-2000000'\nInvalid hostlist: n[0-2000000]\n",
            ),
            ("n[1-2-3]", "scontrol: error: _parse_single_range: Invalid range: `1-2-3'\nInvalid hostlist: n[1-2-3]\n"),
            ("node]1-2[", "Invalid hostlist: node]1-2[\n"),
            ("n[1-3", "Invalid hostlist: n[1-3\n"),
        ] {
            assert_eq!(show(Names, text), Err(want.to_owned()));
        }
    }

    #[test]
    fn lists_know_their_members() {
        let list = Hostlist::parse("n[08-11],gpu-[1-2]-ib0,login").unwrap();
        for name in ["n08", "n11", "gpu-2-ib0", "login"] {
            assert!(list.contains(name), "{name}");
        }
        for name in ["n8", "n12", "n008", "gpu-3-ib0", "log", "n"] {
            assert!(!list.contains(name), "{name}");
        }
        assert_eq!(list.len(), 7);
    }

    #[test]
    fn no_name_is_twice_in_a_sorted_list_without_duplicates() {
        for (text, want) in
            [("n[215,00-300]", 301), ("n[7,07,7,07]", 2), ("n[1-3],n2", 3), ("n[9-11],n[09-11]", 4), ("a,b,a", 2)]
        {
            let mut list = Hostlist::parse(text).unwrap();
            list.sort_unique();
            assert_eq!(list.len(), want, "{text}: {list}");
        }
    }

    #[test]
    fn names_that_would_be_repeated_without_measure_are_refused() {
        let long = "x".repeat(MAX_NAME);
        let short = "x".repeat(MAX_NAME - 1);
        for (text, want) in [
            ("a[1]".repeat(MAX_BRACKETS), Ok(1)),
            ("a[1]".repeat(MAX_BRACKETS + 1), Err(HostlistError::NameTooLong)),
            ("a[1]".repeat(100_000), Err(HostlistError::NameTooLong)),
            ("[".repeat(100_000), Err(HostlistError::NameTooLong)),
            (format!("{short}[1-9]y"), Ok(9)),
            (format!("{long}[1-9]y"), Err(HostlistError::NameTooLong)),
            (format!("n[1-9]y{long}"), Err(HostlistError::NameTooLong)),
            (format!("{long}y"), Ok(1)),
            (format!("n[{}1]", "1,".repeat(1000)), Ok(1001)),
        ] {
            assert_eq!(Hostlist::parse(&text).map(|list| list.len()), want, "{:.40}", text);
        }
    }

    proptest::proptest! {
        #[test]
        fn expand_undoes_compress(names in proptest::collection::btree_set("[a-c]{1,2}-?[0-9]{0,4}", 0..60)) {
            let shown = compress(&names);
            let mut back = expand(&shown).unwrap();
            back.sort();
            let want: Vec<String> = names.into_iter().collect();
            proptest::prop_assert_eq!(back, want, "{}", shown);
        }

        #[test]
        fn the_ranged_form_keeps_order_and_duplicates(names in proptest::collection::vec("n[0-9]{1,3}", 0..40)) {
            let list = Hostlist::from_names(&names);
            proptest::prop_assert_eq!(expand(&list.to_string()).unwrap(), names);
        }

        #[test]
        fn any_text_is_answered(text in "[n\\[\\]0-9,\\- a]{0,24}") {
            let _ = show(Form::Sorted, &text);
        }
    }
}
