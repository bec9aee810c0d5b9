//! Tables of named fields, as `sacct` and `sstat` print them.

use super::MAX_WIDTH;
use crate::text::printable::printable;

/// A field's name and default width. A negative width aligns the field to the left.
pub type FieldSpec = (&'static str, i16);

/// A column of the output.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Column {
    /// The index into the command's table of fields.
    field: usize,
    name: &'static str,
    width: usize,
    left_aligned: bool,
}

impl Column {
    fn with_default_width(field: usize, &(name, width): &FieldSpec) -> Self {
        Self { field, name, width: width.unsigned_abs().into(), left_aligned: width < 0 }
    }

    /// Applies the text after `%` in `NAME%WIDTH`. A text without digits means a width of 0.
    fn set_width(&mut self, text: &str) {
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let digits: String = unsigned.chars().take_while(char::is_ascii_digit).collect();
        self.width = digits.parse::<usize>().unwrap_or(0).min(MAX_WIDTH);
        self.left_aligned = text.starts_with('-');
    }

    /// Pads a value to the column's width. A value that is too long is cut and ends with `+`.
    fn cell(&self, value: &str) -> String {
        let width = self.width;
        if value.chars().count() > width {
            let kept: String = value.chars().take(width.saturating_sub(1)).collect();
            return if width == 0 { String::new() } else { format!("{kept}+") };
        }
        if self.left_aligned { format!("{value:<width$}") } else { format!("{value:>width$}") }
    }
}

/// A table that collects its text line by line, either in aligned columns or with delimiters.
pub struct Table {
    columns: Vec<Column>,
    parsable: Option<LineEnding>,
    delimiter: String,
    out: String,
}

impl Table {
    /// Creates a table with the columns that `format` lists, separated by commas.
    ///
    /// Each entry is a prefix of a field's name in any case, optionally followed by `%WIDTH`, or by `%-WIDTH` to
    /// align it to the left. The error is Slurm's message for the first entry that matches no field.
    pub fn new(
        fields: &[FieldSpec],
        format: &str,
        parsable: Option<LineEnding>,
        delimiter: Option<&str>,
    ) -> Result<Self, String> {
        let columns = parse_columns(fields, format)?;
        Ok(Self { columns, parsable, delimiter: delimiter.unwrap_or("|").to_owned(), out: String::new() })
    }

    /// Appends the column names and, unless the output is parsable, a line of dashes.
    pub fn header(&mut self) {
        let names: Vec<String> = self.columns.iter().map(|column| column.name.to_owned()).collect();
        if self.parsable.is_some() {
            return self.print(&names);
        }
        let heads: Vec<String> =
            self.columns.iter().map(|column| column.name.chars().take(column.width).collect()).collect();
        self.print(&heads);
        let lines: Vec<String> = self.columns.iter().map(|column| "-".repeat(column.width)).collect();
        self.print(&lines);
    }

    /// Appends a line. `value` is called with the index of each column's field.
    pub fn line(&mut self, value: impl Fn(usize) -> String) {
        let values: Vec<String> =
            self.columns.iter().map(|column| printable(&value(column.field)).into_owned()).collect();
        self.print(&values);
    }

    fn print(&mut self, values: &[String]) {
        match self.parsable {
            Some(ending) => {
                self.out.push_str(&values.join(&self.delimiter));
                if ending == LineEnding::Delimiter {
                    self.out.push_str(&self.delimiter);
                }
            }
            None => {
                for (column, value) in self.columns.iter().zip(values) {
                    self.out.push_str(&column.cell(value));
                    self.out.push(' ');
                }
            }
        }
        self.out.push('\n');
    }

    /// Removes and returns the text collected so far. More lines can be appended afterwards. This lets `sacct` print a
    /// long history while its records arrive.
    pub fn take(&mut self) -> String {
        std::mem::take(&mut self.out)
    }
}

fn parse_columns(fields: &[FieldSpec], format: &str) -> Result<Vec<Column>, String> {
    let mut columns = Vec::new();
    for entry in format.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let (name, width) = match entry.split_once('%') {
            Some((name, width)) => (name, Some(width)),
            None => (entry, None),
        };
        if name.eq_ignore_ascii_case("all") {
            columns.extend(fields.iter().enumerate().map(|(index, field)| Column::with_default_width(index, field)));
            continue;
        }
        // An ambiguous prefix is not an error: the order of the table decides what it means.
        let Some(index) = fields.iter().position(|(field, _)| starts_with_ignore_case(field, name)) else {
            return Err(format!("Invalid field requested: \"{name}\""));
        };
        let mut column = Column::with_default_width(index, &fields[index]);
        if let Some(width) = width {
            column.set_width(width);
        }
        columns.push(column);
    }
    Ok(columns)
}

fn starts_with_ignore_case(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Lays out names in lines of `in_line` names, each padded to `width` and separated by a space.
pub(crate) fn name_grid(names: impl Iterator<Item = String>, in_line: usize, width: usize) -> String {
    let cells: Vec<String> = names.map(|name| format!("{name:<width$}")).collect();
    cells.chunks(in_line).map(|line| format!("{}\n", line.join(" "))).collect()
}

/// How a line of parsable output ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineEnding {
    /// The last value is followed by a delimiter (`-p`).
    Delimiter,
    /// The last value ends the line (`-P`).
    Nothing,
}
