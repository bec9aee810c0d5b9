//! Parses and prints the two kinds of output format: `%[[.]width]letter` (`-o`) and `name[:[.][width][suffix]]` (`-O`).

use super::MAX_WIDTH;
use crate::text::printable::printable;

/// The source of a column's text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The field at this index of the command's table.
    Field(usize),
    /// Text that is printed unchanged.
    Literal(String),
}

/// A column of a [`Template`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    pub source: Source,
    /// The exact width in characters, to which the value is cut or padded. `None` prints the value as it is.
    pub width: Option<usize>,
    /// Whether the value is aligned to the right.
    pub right: bool,
    /// The text after the value.
    pub suffix: String,
}

/// A parsed output format.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Template {
    /// Text before the first column.
    pub prefix: String,
    pub columns: Vec<Column>,
    /// The letters or names that match no field, as the user wrote them.
    pub unknown: Vec<String>,
}

/// The width of a `-O` field that is given without a colon.
const DEFAULT_NAME_WIDTH: usize = 20;

impl Template {
    /// Parses a `-o` format. `find` returns the index of a letter's field. An unknown letter is kept as literal text.
    pub fn letters(text: &str, find: impl Fn(char) -> Option<usize>) -> Self {
        let mut out = Self::default();
        let mut parts = text.split('%');
        out.prefix = parts.next().unwrap_or("").to_owned();
        // As in Slurm, two percent signs in a row count as one.
        for part in parts.filter(|p| !p.is_empty()) {
            let column = letter_column(part, &find, &mut out.unknown);
            out.columns.push(column);
        }
        out
    }

    /// Parses a `-O` format. `find` returns the index of a name's field.
    pub fn names(text: &str, find: impl Fn(&str) -> Option<usize>) -> Self {
        let mut out = Self::default();
        for part in text.split(',').filter(|p| !p.is_empty()) {
            let (name, size) = match part.split_once(':') {
                Some((name, size)) => (name, Some(size)),
                None => (part, None),
            };
            match find(name) {
                Some(index) => out.columns.push(name_column(index, size)),
                None => out.unknown.push(name.to_owned()),
            }
        }
        out
    }

    /// Returns the indexes of the fields that the template prints.
    pub fn fields(&self) -> impl Iterator<Item = usize> + '_ {
        self.columns.iter().filter_map(|column| match column.source {
            Source::Field(index) => Some(index),
            Source::Literal(_) => None,
        })
    }

    /// Appends one line and its newline to `out`. `value` is called with the index of each column's field.
    pub fn line(&self, out: &mut String, value: impl Fn(usize) -> String) {
        self.line_by_width(out, |index, _width| value(index));
    }

    /// Appends a line as [`Self::line`] does. `value` also gets the column's width, to shorten a text in its own way.
    pub(crate) fn line_by_width(&self, out: &mut String, value: impl Fn(usize, Option<usize>) -> String) {
        out.push_str(&self.prefix);
        for column in &self.columns {
            match &column.source {
                Source::Field(index) => push_aligned(out, &printable(&value(*index, column.width)), column),
                Source::Literal(text) => out.push_str(text),
            }
            out.push_str(&column.suffix);
        }
        out.push('\n');
    }
}

/// The `[.][width]` at the start of a column's specification.
struct Alignment {
    width: Option<usize>,
    right: bool,
}

impl Alignment {
    /// Parses the alignment and returns it with the rest of `text`. A width of 0 counts as none.
    fn parse(text: &str) -> (Self, &str) {
        let right = text.starts_with('.');
        let after_dot = text.strip_prefix('.').unwrap_or(text);
        let digit_count = after_dot.bytes().take_while(u8::is_ascii_digit).count();
        let (digits, rest) = after_dot.split_at(digit_count);
        let width = match digits.parse::<usize>() {
            Ok(0) | Err(_) => None,
            Ok(width) => Some(width.min(MAX_WIDTH)),
        };
        (Self { width, right }, rest)
    }
}

/// Parses the text between two percent signs of a `-o` format.
fn letter_column(part: &str, find: impl Fn(char) -> Option<usize>, unknown: &mut Vec<String>) -> Column {
    let (Alignment { width, right }, rest) = Alignment::parse(part);
    let mut chars = rest.chars();
    let letter = chars.next();
    match letter.and_then(&find) {
        Some(index) => Column { source: Source::Field(index), width, right, suffix: chars.as_str().to_owned() },
        None => {
            unknown.extend(letter.map(String::from));
            Column { source: Source::Literal(format!("%{part}")), width: None, right: false, suffix: String::new() }
        }
    }
}

/// Builds a column of a `-O` format. `size` is the text after the name's colon.
fn name_column(index: usize, size: Option<&str>) -> Column {
    let source = Source::Field(index);
    let Some(size) = size else {
        return Column { source, width: Some(DEFAULT_NAME_WIDTH), right: false, suffix: String::new() };
    };
    let (Alignment { width, right }, suffix) = Alignment::parse(size);
    Column { source, width, right, suffix: suffix.to_owned() }
}

fn push_aligned(out: &mut String, value: &str, column: &Column) {
    let Some(width) = column.width else {
        out.push_str(value);
        return;
    };
    let length = if value.is_ascii() { value.len() } else { value.chars().count() };
    if length > width {
        out.extend(value.chars().take(width));
    } else if column.right {
        pad(out, width - length);
        out.push_str(value);
    } else {
        out.push_str(value);
        pad(out, width - length);
    }
}

/// Appends spaces in whole slices, which is faster than one at a time.
fn pad(out: &mut String, count: usize) {
    const SPACES: &str = "                                ";
    for _ in 0..count / SPACES.len() {
        out.push_str(SPACES);
    }
    out.push_str(&SPACES[..count % SPACES.len()]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn letters(text: &str) -> (String, Vec<String>) {
        let template = Template::letters(text, |c| "iju".find(c));
        let mut out = String::new();
        template.line(&mut out, |i| ["71326", "excl", "alice"][i].to_owned());
        (out, template.unknown)
    }

    #[test]
    fn letters_are_printed_as_slurm_prints_them() {
        for (text, want, unknown) in [
            ("%i %j", "71326 excl\n", ""),
            ("%.8i|", "   71326|\n", ""),
            ("%8i|", "71326   |\n", ""),
            ("[%.5i][%-5i][%12i][%.12j][%3u]", "[71326][%-5i][71326       ][        excl][ali]\n", "-"),
            ("a%%j %i\\tx", "aexcl 71326\\tx\n", ""),
            ("", "\n", ""),
            ("x", "x\n", ""),
            ("x%i", "x71326\n", ""),
            ("%.5i%", "71326\n", ""),
            ("%5s|%i|", "%5s|71326|\n", "s"),
            ("%0i", "71326\n", ""),
            ("%.0i", "71326\n", ""),
            ("%3ié", "713é\n", ""),
        ] {
            let (out, missing) = letters(text);
            assert_eq!((out.as_str(), missing.concat().as_str()), (want, unknown), "{text}");
        }
    }

    fn names(text: &str) -> (String, Vec<String>) {
        let template = Template::names(text, |n| ["jobid", "name"].iter().position(|x| x.eq_ignore_ascii_case(n)));
        let mut out = String::new();
        template.line(&mut out, |i| ["70277", "wrap"][i].to_owned());
        (out, template.unknown)
    }

    #[test]
    fn names_are_printed_as_slurm_prints_them() {
        for (text, want, unknown) in [
            ("jobid,name", "70277               wrap                \n", ""),
            ("JobID", "70277               \n", ""),
            ("jobid:8,name:10", "70277   wrap      \n", ""),
            ("jobid:|,name:|", "70277|wrap|\n", ""),
            ("jobid:,name:", "70277wrap\n", ""),
            ("jobid:.8", "   70277\n", ""),
            ("jobid:3x", "702x\n", ""),
            ("jobid:8|,name:\u{1f}", "70277   |wrap\u{1f}\n", ""),
            ("jobid,,name", "70277               wrap                \n", ""),
            ("foo", "\n", "foo"),
            ("jobid:8,cpufreq:40", "70277   \n", "cpufreq"),
            ("", "\n", ""),
        ] {
            let (out, missing) = names(text);
            assert_eq!((out.as_str(), missing.concat().as_str()), (want, unknown), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_format_is_answered(text in "[%.0-9ijuaé:,\\- |]{0,30}") {
            let _ = (letters(&text), names(&text));
        }

        #[test]
        fn widths_are_exact(width in 1usize..40, right in proptest::bool::ANY) {
            let dot = if right { "." } else { "" };
            let (out, _) = letters(&format!("%{dot}{width}j"));
            proptest::prop_assert_eq!(out.chars().count(), width + 1);
        }
    }
}
