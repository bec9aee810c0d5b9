//! Checks a manual page for the faults that `groff -ww` and `mandoc -Tlint` would find, without needing either program.
//! Only the subset of roff that [`super::roff`] writes is understood.

/// The roff requests that a page may use.
const REQUESTS: &[&str] =
    &[".TH", ".nh", ".ad", ".SH", ".SS", ".PP", ".TP", ".IP", ".nf", ".fi", ".RS", ".RE", ".br", ".sp"];
/// The escape sequences that a page may use.
const ESCAPES: &[&str] = &["\\-", "\\e", "\\&", "\\fB", "\\fI", "\\fR", "\\(aq", "\\(ga", "\\(ha", "\\(ti"];
/// The sections that a page may have, in their order. The first three are required.
const SECTIONS: &[&str] = &[
    "NAME",
    "SYNOPSIS",
    "DESCRIPTION",
    "COMMANDS",
    "OPTIONS",
    "FIELDS",
    "KEYS",
    "ENVIRONMENT",
    "FILES",
    "EXIT STATUS",
    "EXAMPLES",
    "SEE ALSO",
];

/// Returns every fault of a page. A fault in a single line has the form `number: fault: line`.
pub(crate) fn faults(page: &str) -> Vec<String> {
    let lines: Vec<&str> = page.lines().collect();
    let mut faults = Vec::new();
    let mut blocks = OpenBlocks::default();
    let mut sections = Vec::new();
    let mut previous = "";
    for (index, line) in lines.iter().enumerate() {
        let next = lines.get(index + 1).copied().unwrap_or_default();
        let request = first_word(line);
        if request == ".SH" {
            sections.push(line.get(4..).unwrap_or_default());
        }
        let mut found = line_faults(line);
        found.extend(blocks.advance(request));
        if begins_empty_part(request, next) {
            found.push("nothing follows");
        }
        if previous == ".TP" && next.starts_with('.') {
            found.push("a term without a meaning");
        }
        for fault in found {
            faults.push(format!("{}: {fault}: {line}", index + 1));
        }
        previous = line;
    }
    if !lines.get(1).is_some_and(|line| line.starts_with(".TH \"")) {
        faults.push("2: no title".to_owned());
    }
    if !are_valid_sections(&sections) {
        faults.push(format!("sections {sections:?} are not {SECTIONS:?}"));
    }
    faults
}

/// The blocks that are open at some line of a page.
#[derive(Default)]
struct OpenBlocks {
    /// Whether the line is between `.nf` and `.fi`.
    is_literal: bool,
    /// The number of `.RS` requests that still lack their `.RE`.
    indent_depth: u32,
}

impl OpenBlocks {
    /// Opens or closes a block as `request` says, and returns a fault if the request is out of place.
    fn advance(&mut self, request: &str) -> Option<&'static str> {
        match request {
            ".nf" if self.is_literal => return Some("nested"),
            ".nf" => self.is_literal = true,
            ".fi" if !self.is_literal => return Some("not opened"),
            ".fi" => self.is_literal = false,
            ".RS" => self.indent_depth += 1,
            ".RE" if self.indent_depth == 0 => return Some("not opened"),
            ".RE" => self.indent_depth -= 1,
            ".SH" if self.is_literal || self.indent_depth != 0 => return Some("opened and not closed"),
            "" if !self.is_literal => return Some("empty line"),
            _ => {}
        }
        None
    }
}

fn first_word(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

/// Returns whether `request` begins a section, a paragraph or an item that the `next` line leaves without content.
fn begins_empty_part(request: &str, next: &str) -> bool {
    let next_ends_part = next.is_empty() || next.starts_with(".SH") || next.starts_with(".PP");
    match request {
        // A section may begin with an item.
        ".SH" => next_ends_part,
        ".PP" | ".IP" | ".TP" => next_ends_part || next.starts_with(".TP"),
        _ => false,
    }
}

/// Returns whether all sections are known and in order, and the required ones are present.
fn are_valid_sections(sections: &[&str]) -> bool {
    let positions: Vec<Option<usize>> =
        sections.iter().map(|name| SECTIONS.iter().position(|known| known == name)).collect();
    let required = SECTIONS.get(..3).unwrap_or_default();
    !positions.contains(&None) && positions.is_sorted() && sections.starts_with(required)
}

/// Returns the faults that a line has by itself. A comment has none.
fn line_faults(line: &str) -> Vec<&'static str> {
    if line.starts_with(".\\\"") {
        return Vec::new();
    }
    let mut faults = Vec::new();
    let request = first_word(line);
    if request.starts_with('.') && !REQUESTS.contains(&request) {
        faults.push("unknown request");
    }
    if line.starts_with('\'') {
        faults.push("a request by accident");
    }
    if !line.is_ascii() || line.contains('\t') {
        faults.push("a sign that not every terminal has");
    }
    if line.ends_with(' ') {
        faults.push("a blank at the end");
    }
    if line.contains('`') {
        faults.push("a backquote without its other");
    }
    if line.matches("\\fB").count() + line.matches("\\fI").count() != line.matches("\\fR").count() {
        faults.push("bold to no end");
    }
    if has_unknown_escape(line) {
        faults.push("unknown escape");
    }
    faults
}

fn has_unknown_escape(line: &str) -> bool {
    line.match_indices('\\').any(|(start, _)| {
        let rest = line.get(start..).unwrap_or_default();
        !ESCAPES.iter().any(|escape| rest.starts_with(escape))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID_START: &str =
        ".\\\" made\n.TH \"X\" 1 \"2026-12-01\" \"g\" \"m\"\n.SH NAME\nx \\- y\n.SH SYNOPSIS\nx\n.SH DESCRIPTION\n";

    #[test]
    fn faults_are_found() {
        for (body, fault) in [
            ("a \\fBb\\fR\n", ""),
            (".TP\n\\fB\\-a\\fR\nmeaning\n.PP\nmore\n.nf\n.RS 4\n\nx\n.RE\n.fi\n", ""),
            (".XX\nb\n", "unknown request"),
            ("a \\x b\n", "unknown escape"),
            ("a \\fBb\n", "bold to no end"),
            ("a\n\nb\n", "empty line"),
            ("a\n.TP\n\\-a\n.TP\n\\-b\nx\n", "a term without a meaning"),
            ("a\n.PP\n", "nothing follows"),
            ("a\n.nf\nx\n.SH EXAMPLES\ny\n", "opened and not closed"),
            ("a\n.fi\n", "not opened"),
            ("a ` b\n", "backquote"),
            ("a\u{2014}b\n", "not every terminal"),
            ("a\n.SH OTHER\nx\n", "sections"),
            ("a\n.SH EXAMPLES\nx\n.SH OPTIONS\ny\n", "sections"),
        ] {
            let found = faults(&format!("{VALID_START}{body}"));
            let is_expected = if fault.is_empty() { found.is_empty() } else { found.iter().any(|f| f.contains(fault)) };
            assert!(is_expected, "{body:?}: {found:?}");
        }
    }
}
