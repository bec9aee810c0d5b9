//! Parses and prints a table of recurring jobs.
//!
//! A line is blank, a comment, a variable, `#SCRON` with options of `sbatch` for the next entry, or an entry: times and
//! a command. Lines may end as on Windows, and comments may be in any encoding.

use std::collections::BTreeMap;

use gpun_core::cron::{Crontab, ENTRIES_MAX, Schedule, TEXT_MAX};

use super::schedule;
use crate::{
    option::{Context, OptionError},
    submit::{
        directive::{self, Directives},
        sbatch::{self, Line},
        submission::{Export, Submission},
    },
};

/// The text that the editor shows to a user who has no table.
pub const EXAMPLE: &str = "\
# Each entry is a batch job that recurs: five fields for its times, and a command.
#
#   minute (0-59)  hour (0-23)  day of the month (1-31)  month (1-12)  day of the week (0-7, Sunday is 0 and 7)
#
# A field is *, or a list of values and ranges such as 1,15 or mon-fri or 8-18/2. @hourly, @daily, @weekly, @monthly
# and @yearly replace all five. Times are in the controller's time zone. Lines that begin with #SCRON hold options of
# sbatch for the next entry. For an example, remove the first two characters of each of these lines:
#
# DIR=/data/reports
# #SCRON --time=10 --output=nightly.out --open-mode=append
# 30 2 * * mon-fri $DIR/nightly.sh
";

const OPTIONS_PREFIX: &str = "#SCRON";
const DISABLED_PREFIX: &[u8] = b"#DISABLED: ";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The options of `sbatch` that mean nothing for an entry, or that would keep it from recurring.
const REFUSED_OPTIONS: &[&str] = &[
    "array",
    "begin",
    "clusters",
    "data",
    "env",
    "export-file",
    "gid",
    "help",
    "hold",
    "nodefile",
    "test-only",
    "uid",
    "usage",
    "version",
    "wait",
    "workspace-every",
    "wrap",
];

/// An entry, with the options before it.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The numbers of its `#SCRON` lines and of its own, counted from 1.
    pub lines: Vec<u32>,
    pub schedule: Schedule,
    pub submission: Submission,
    pub script: String,
}

impl Entry {
    /// Returns `line 3` or `lines 1-3`, for a message.
    pub fn place(&self) -> String {
        match self.lines[..] {
            [first, .., last] => format!("lines {first}-{last}"),
            _ => format!("line {}", self.lines.first().unwrap_or(&0)),
        }
    }
}

/// A line that cannot be accepted, or that deserves a warning.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct LineError {
    /// The line's number, counted from 1.
    pub line: u32,
    pub reason: String,
}

/// Returns the entries of a table, or the errors of all its lines.
pub fn parse(text: &[u8], context: &Context<'_>) -> Result<Vec<Entry>, Vec<LineError>> {
    let mut parser = Parser::default();
    let mut errors = Vec::new();
    for (bytes, line) in without_mark(text).split(|byte| *byte == b'\n').zip(1..) {
        if let Err(reason) = parser.read_line(bytes.trim_ascii(), line, context) {
            errors.push(LineError { line, reason });
        }
    }
    if errors.is_empty() { Ok(parser.entries) } else { Err(errors) }
}

/// Returns the lines of a valid table that probably do not do what their author means.
pub fn warnings(text: &[u8]) -> Vec<LineError> {
    let warning = |line: u32, reason: &str| LineError { line, reason: reason.to_owned() };
    let mut found = Vec::new();
    let mut lines_without_entry = Vec::new();
    for (bytes, line) in without_mark(text).split(|byte| *byte == b'\n').zip(1_u32..) {
        let decoded = String::from_utf8_lossy(bytes);
        let content = decoded.trim();
        if let Some(options) = content.strip_prefix(OPTIONS_PREFIX).filter(|rest| begins_options(rest.as_bytes())) {
            lines_without_entry.push(line);
            if options.split([' ', '\t', '=', '"', '\'']).any(|word| word.starts_with('~')) {
                found.push(warning(line, "~ is not expanded: leave it out, because the job starts in your home"));
            }
        } else if content.starts_with("#SBATCH") {
            found.push(warning(line, "#SBATCH is a comment in a table: write #SCRON"));
        } else if !content.is_empty() && !content.starts_with('#') && parse_variable(content).is_none() {
            lines_without_entry.clear();
        }
    }
    for line in lines_without_entry {
        found.push(warning(line, "these options have no effect: put them before their entry"));
    }
    found
}

/// Returns the text of an installed table, in which disabled entries are comments.
pub fn show(table: &Crontab) -> Vec<u8> {
    let mut text = Vec::new();
    for (bytes, line) in without_mark(&table.text).split_inclusive(|byte| *byte == b'\n').zip(1..) {
        if table.disabled_lines.contains(&line) {
            text.extend_from_slice(DISABLED_PREFIX);
        }
        text.extend_from_slice(bytes);
    }
    // Otherwise `(scrontab -l; echo ENTRY) | scrontab -` would join two lines.
    if !text.ends_with(b"\n") {
        text.push(b'\n');
    }
    text
}

fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)
}

#[derive(Default)]
struct Parser {
    variables: BTreeMap<String, String>,
    /// The options for the next entry, and the lines that they are on.
    options: Vec<String>,
    option_lines: Vec<u32>,
    entries: Vec<Entry>,
}

impl Parser {
    fn read_line(&mut self, bytes: &[u8], line: u32, context: &Context<'_>) -> Result<(), String> {
        // A comment is checked too: in a file of another encoding, all may look like one comment.
        if bytes.contains(&0) || bytes.contains(&b'\r') {
            return Err("this is not plain text: save the table as UTF-8, with line feeds".to_owned());
        }
        let has_options = bytes.strip_prefix(OPTIONS_PREFIX.as_bytes()).is_some_and(begins_options);
        if bytes.is_empty() || (bytes.starts_with(b"#") && !has_options) {
            return Ok(());
        }
        let text = std::str::from_utf8(bytes).map_err(|_| "this is not UTF-8: save the table in that encoding")?;
        if let Some(rest) = text.strip_prefix(OPTIONS_PREFIX) {
            self.options.extend(parse_options(rest, context)?);
            self.option_lines.push(line);
        } else if let Some((name, value)) = parse_variable(text) {
            self.variables.insert(name.to_owned(), value.to_owned());
        } else {
            let entry = self.read_entry(text, line, context)?;
            self.entries.push(entry);
        }
        Ok(())
    }

    fn read_entry(&mut self, text: &str, line: u32, context: &Context<'_>) -> Result<Entry, String> {
        let options = std::mem::take(&mut self.options);
        let mut lines = std::mem::take(&mut self.option_lines);
        lines.push(line);
        if self.entries.len() >= ENTRIES_MAX {
            return Err(format!("a table may have at most {ENTRIES_MAX} entries"));
        }
        let (schedule, command) = schedule::parse(text)?;
        let command = expand(command, &self.variables)?;
        let program = command.split_whitespace().next().ok_or("the command is missing after the times")?;

        let options = Line::parse(&options).map_err(reason_of)?;
        let resolved = sbatch::resolve(&options, &Directives::default(), &|_| None, context).map_err(reason_of)?;
        let mut submission = resolved.submission;
        if submission.spec.is_sealed() {
            return Err("--workspace=sync cannot be used, because nobody would copy the folder for each run".to_owned());
        }
        submission.spec.needs_home = true;
        if submission.spec.name.is_empty() {
            program.clone_into(&mut submission.spec.name);
        }
        // A recurring job has the variables of a login, and none of whoever installs the table.
        let (Export::All(assignments) | Export::Only(_, assignments)) = std::mem::take(&mut submission.export);
        submission.export = Export::Only(Vec::new(), assignments);
        let script = format!("#!/bin/sh\n# This job was submitted through scrontab\n{command}\n");
        Ok(Entry { lines, schedule, submission, script })
    }
}

/// Returns whether this follows `#SCRON` in a line of options, and not in a comment such as `#SCRONTAB`.
fn begins_options(rest: &[u8]) -> bool {
    rest.first().is_some_and(|byte| byte.is_ascii_whitespace() || *byte == b'-')
}

/// Splits and checks the options of one `#SCRON` line.
fn parse_options(text: &str, context: &Context<'_>) -> Result<Vec<String>, String> {
    let words = directive::words(text).ok_or("a quote is not closed, or a colon stands alone")?;
    let parsed = sbatch::COMMAND.split(&words).map_err(reason_of)?;
    if let Some(operand) = parsed.operands.first() {
        return Err(format!("Invalid option found in #SCRON line: {operand}"));
    }
    for option in &parsed.options {
        let flag = &sbatch::COMMAND.rows[option.index].flag;
        if REFUSED_OPTIONS.contains(&flag.long) {
            return Err(format!("Invalid option found in #SCRON line: {}", flag.dashed()));
        }
    }
    Line::parse(&words).and_then(|options| options.peek(context)).map_err(reason_of)?;
    Ok(words)
}

/// Returns an error of `sbatch` as one line that does not name that command.
fn reason_of(error: OptionError) -> String {
    let lines: Vec<&str> = error.text.lines().filter(|line| !line.starts_with("Try ")).collect();
    lines.join("; ").replace("sbatch: error: ", "").replace("sbatch: ", "")
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Parses `NAME=value`. Blanks around the sign and quotes around the value are removed.
fn parse_variable(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;
    let name = name.trim_end();
    if name.is_empty() || !name.chars().all(is_name_character) {
        return None;
    }
    let value = value.trim_start();
    let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    Some((name, unquoted.unwrap_or(value)))
}

/// Replaces `$NAME` and `${NAME}` by the table's variables. Other names, and `\$NAME`, are left to the shell.
fn expand(command: &str, variables: &BTreeMap<String, String>) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = command;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let (name, after_name) = split_name(after);
        match variables.get(name) {
            Some(value) if !before.ends_with('\\') => {
                expanded.push_str(value);
                rest = after_name;
            }
            _ => {
                expanded.push('$');
                rest = after;
            }
        }
        if expanded.len() > TEXT_MAX {
            return Err(format!("with its variables the command has more than {TEXT_MAX} bytes: put it into a script"));
        }
    }
    expanded.push_str(rest);
    Ok(expanded)
}

/// Splits the text after a `$` into a variable's name and what follows it.
fn split_name(text: &str) -> (&str, &str) {
    if let Some(parts) = text.strip_prefix('{').and_then(|braced| braced.split_once('}')) {
        return parts;
    }
    text.split_at(text.find(|character| !is_name_character(character)).unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use gpun_core::{TimeLimit, cron::ZoneOffsets};
    use jiff::tz::TimeZone;

    use super::*;

    fn read(text: &[u8]) -> Result<Vec<Entry>, Vec<LineError>> {
        let zone = TimeZone::UTC;
        parse(text, &Context { now_s: 1_000_000, zone: &zone, is_root: false })
    }

    #[test]
    fn options_belong_to_the_next_entry_in_files_of_any_editor() {
        let text = b"\xef\xbb\xbf#SCRON -t 2 # short\r\n# caf\xe9\r\nV = \"b c\"\r\n  #SCRON -J 'a b'\r\n\r\n\
                     @daily echo $V ${V} $VW \\$V 5% $\r\n#SCRONTAB ends\r\nV=z\r\n* * * * * $V/run X=1";
        let entries = read(text).unwrap();
        let [first, second] = &entries[..] else { panic!("{entries:?}") };
        assert_eq!((first.lines.as_slice(), first.place().as_str()), (&[1, 4, 6][..], "lines 1-6"));
        assert_eq!(first.submission.spec.name, "a b");
        assert_eq!(first.submission.spec.time_limit, Some(TimeLimit::Seconds(120)));
        assert!(first.script.ends_with("\necho b c b c $VW \\$V 5% $\n"), "{}", first.script);
        assert_eq!((second.place().as_str(), second.submission.spec.name.as_str()), ("line 9", "z/run"));
        assert_eq!(second.submission.spec.time_limit, None);
        assert!(read(EXAMPLE.as_bytes()).unwrap().is_empty());
    }

    #[test]
    fn each_error_has_its_line() {
        let rows: [(&[u8], &str); 9] = [
            (b"61 * * * * x", "minute"),
            (b"* * * * *", "the command is missing"),
            (b"#SCRON --bogus", "bogus"),
            (b"#SCRON -a 1-3", "Invalid option found in #SCRON line: --array"),
            (b"#SCRON -t never", "--time"),
            (b"#SCRON -J 'a", "quote"),
            (b"@daily caf\xe9", "UTF-8"),
            (b"#\0 \0a\0", "plain text"),
            (b"# a\r@daily x", "plain text"),
        ];
        let errors = read(&rows.map(|(line, _)| line).join(&b'\n')).unwrap_err();
        assert_eq!(errors.len(), rows.len(), "{errors:?}");
        for ((error, (_, wanted)), line) in errors.iter().zip(rows).zip(1..) {
            assert!(error.line == line && error.reason.contains(wanted) && !error.reason.contains("sbatch"), "{error}");
        }
    }

    #[test]
    fn options_that_would_surprise_their_author_get_a_warning() {
        let text = b"#SCRON -o ~/x\n#SBATCH -t 5\n#SCRON -J a~b\n@daily ~/a\n#SCRON -t 5\nV=1\n#SCRONTAB ends\n";
        let lines: Vec<u32> = warnings(text).iter().map(|warning| warning.line).collect();
        assert_eq!(lines, [1, 2, 5]);
        assert!(warnings(EXAMPLE.as_bytes()).is_empty());
    }

    #[test]
    fn refused_options_are_options_of_sbatch() {
        for name in REFUSED_OPTIONS {
            assert!(sbatch::COMMAND.flags().iter().any(|flag| flag.long == *name), "{name}");
        }
    }

    #[test]
    fn a_disabled_entry_is_shown_as_a_comment() {
        let text = b"#SCRON -J a\nV=1\n@daily a\n@daily $V".to_vec();
        let table = Crontab {
            text,
            zone: ZoneOffsets::default(),
            entries: Vec::new(),
            disabled_lines: [1, 3].into(),
            user: None,
        };
        assert_eq!(show(&table), b"#DISABLED: #SCRON -J a\nV=1\n#DISABLED: @daily a\n@daily $V\n");
    }
}
