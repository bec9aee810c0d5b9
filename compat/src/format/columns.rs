//! Tables of named fields, as `sacct` and `sstat` print them.

use crate::text::printable::printable;

/// A field's name and width; negative where it stands on the left.
pub type Named = (&'static str, i16);

/// One field of the output.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Column {
    field: usize,
    name: &'static str,
    width: usize,
    left: bool,
}

/// A table, line by line.
pub struct Table {
    columns: Vec<Column>,
    parsable: Option<Ending>,
    delimiter: String,
    out: String,
}

impl Table {
    /// Reads which of the fields are asked for: beginnings of names in any case, each with `%WIDTH`, on the left with `%-WIDTH`.
    ///
    /// # Errors
    /// The first field that does not exist.
    pub fn new(
        fields: &[Named],
        format: &str,
        parsable: Option<Ending>,
        delimiter: Option<&str>,
    ) -> Result<Self, String> {
        let columns = columns(fields, format)?;
        Ok(Self { columns, parsable, delimiter: delimiter.unwrap_or("|").to_owned(), out: String::new() })
    }

    /// Prints the names, and a line below them.
    pub fn header(&mut self) {
        let names: Vec<String> = self.columns.iter().map(|column| column.name.to_owned()).collect();
        if self.parsable.is_some() {
            return self.print(&names);
        }
        let cut = |column: &Column| column.name.chars().take(column.width).collect::<String>();
        let heads: Vec<String> = self.columns.iter().map(cut).collect();
        self.print(&heads);
        let lines: Vec<String> = self.columns.iter().map(|column| "-".repeat(column.width)).collect();
        self.print(&lines);
    }

    /// Prints a line; `value` gives a field's by its place.
    pub fn line(&mut self, value: impl Fn(usize) -> String) {
        let values: Vec<String> =
            self.columns.iter().map(|column| printable(&value(column.field)).into_owned()).collect();
        self.print(&values);
    }

    fn print(&mut self, values: &[String]) {
        match self.parsable {
            Some(ending) => {
                self.out.push_str(&values.join(&self.delimiter));
                if ending == Ending::Delimiter {
                    self.out.push_str(&self.delimiter);
                }
            }
            None => {
                for (column, value) in self.columns.iter().zip(values) {
                    self.out.push_str(&cell(value, column.width, column.left));
                    self.out.push(' ');
                }
            }
        }
        self.out.push('\n');
    }

    /// What is printed so far; the rest is still to come.
    pub fn take(&mut self) -> String {
        std::mem::take(&mut self.out)
    }
}

/// A value in its column: what is too long ends with `+`.
fn cell(value: &str, width: usize, left: bool) -> String {
    let length = value.chars().count();
    if length > width {
        let kept: String = value.chars().take(width.saturating_sub(1)).collect();
        return if width == 0 { String::new() } else { format!("{kept}+") };
    }
    if left { format!("{value:<width$}") } else { format!("{value:>width$}") }
}

fn columns(fields: &[Named], text: &str) -> Result<Vec<Column>, String> {
    let usual = |(field, (name, width)): (usize, &Named)| Column {
        field,
        name,
        width: width.unsigned_abs().into(),
        left: *width < 0,
    };
    let mut out = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, width) = part.split_once('%').map_or((part, None), |(name, width)| (name, Some(width)));
        if name.eq_ignore_ascii_case("all") {
            out.extend(fields.iter().enumerate().map(usual));
            continue;
        }
        let begins = |field: &str| field.get(..name.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(name));
        let field = fields.iter().enumerate().find(|(_, field)| begins(field.0));
        let mut column = usual(field.ok_or_else(|| format!("Invalid field requested: \"{name}\""))?);
        if let Some(width) = width {
            let digits = width.strip_prefix('-').unwrap_or(width);
            let number: String = digits.chars().take_while(char::is_ascii_digit).collect();
            // A width of nothing is a width of 0; one that no line can have is a mistake.
            column.width = number.parse::<usize>().unwrap_or(0).min(65_535);
            column.left = width.starts_with('-');
        }
        out.push(column);
    }
    Ok(out)
}

/// So many names a line, each in so many columns, with a blank between two.
pub fn rows(names: impl Iterator<Item = String>, in_line: usize, width: usize) -> String {
    let cells: Vec<String> = names.map(|name| format!("{name:<width$}")).collect();
    cells.chunks(in_line).map(|line| format!("{}\n", line.join(" "))).collect()
}

/// What ends a line with delimiters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// A delimiter (`-p`).
    Delimiter,
    /// Nothing (`-P`).
    Nothing,
}
