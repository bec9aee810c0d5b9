//! Parses `format=` and prints tables, aligned in columns or separated by `|`.

use super::EarlyExit;
use crate::text::printable::printable;

/// How tables are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TableStyle {
    /// Aligned in columns.
    #[default]
    Columns,
    /// With `|` after each field.
    Parsable,
    /// With `|` between fields.
    Parsable2,
}

/// A column that `format=` can name.
#[derive(Debug, Clone, Copy)]
pub struct Column<K> {
    /// The name in `format=`. An abbreviation means the first column that it matches.
    pub name: &'static str,
    /// The length of the shortest abbreviation.
    pub least: usize,
    /// The heading.
    pub head: &'static str,
    /// The default width. A negative width aligns the text to the left.
    pub width: i32,
    /// Identifies the column's content to the function that fills the cells.
    pub key: K,
}

/// A [`Column`] that was selected for a table, with the width that it has there.
#[derive(Debug, Clone, Copy)]
pub struct ChosenColumn<K> {
    pub head: &'static str,
    pub width: i32,
    pub key: K,
}

/// The greatest width that `format!` accepts.
const MAX_WIDTH: i32 = 65_535;

/// Returns the columns that `format` names, such as `name,maxjobs%-4`. The number after `%` overrides the width.
pub fn choose<K: Copy>(columns: &[Column<K>], format: &str) -> Result<Vec<ChosenColumn<K>>, EarlyExit> {
    format.split(',').filter(|field| !field.is_empty()).map(|field| choose_column(columns, field)).collect()
}

fn choose_column<K: Copy>(columns: &[Column<K>], field: &str) -> Result<ChosenColumn<K>, EarlyExit> {
    let (name, width) = field.split_once('%').unwrap_or((field, ""));
    let name = name.to_lowercase();
    let exact = columns.iter().find(|column| column.name.to_lowercase() == name);
    let column = exact.or_else(|| {
        columns.iter().find(|column| name.len() >= column.least && column.name.to_lowercase().starts_with(&name))
    });
    let Some(column) = column else { return Err(EarlyExit::err(format!("Unknown field '{field}'\n"))) };
    let width = match width.parse::<i32>() {
        Ok(width) => width.clamp(-MAX_WIDTH, MAX_WIDTH),
        Err(_) => column.width,
    };
    Ok(ChosenColumn { head: column.head, width, key: column.key })
}

/// Pads or truncates `text` to `width`. A truncated text ends with `+`.
fn fit_to_width(text: &str, width: i32) -> String {
    let length = width.unsigned_abs() as usize;
    let cut: String = if text.chars().count() > length && length > 0 {
        text.chars().take(length - 1).chain(std::iter::once('+')).collect()
    } else {
        text.to_owned()
    };
    if width < 0 { format!("{cut:<length$}") } else { format!("{cut:>length$}") }
}

/// Formats a table. `value` returns the cell of a row in the column with the given key.
pub fn print<K: Copy, R>(
    columns: &[ChosenColumn<K>],
    rows: impl IntoIterator<Item = R>,
    style: TableStyle,
    with_headings: bool,
    value: impl Fn(&R, K) -> String,
) -> String {
    let headings: Vec<_> = columns.iter().map(|column| (column.head, column.width)).collect();
    let rows = rows.into_iter().map(|row| {
        let mut cells = Vec::new();
        for column in columns {
            let text = value(&row, column.key);
            // Parsable output drops the indentation of a tree.
            cells.push(if style == TableStyle::Columns { text } else { printable(&text).trim_start().to_owned() });
        }
        cells
    });
    print_cells(&headings, rows, style, with_headings)
}

/// Formats a table from the heading and width of each column, and rows of finished cells.
pub(crate) fn print_cells(
    columns: &[(&str, i32)],
    rows: impl Iterator<Item = Vec<String>>,
    style: TableStyle,
    with_headings: bool,
) -> String {
    let mut out = String::new();
    if with_headings {
        push_line(&mut out, columns.iter().map(|(head, width)| heading(head, *width, style)), style);
        if style == TableStyle::Columns {
            push_line(&mut out, columns.iter().map(|(_, width)| "-".repeat(width.unsigned_abs() as usize)), style);
        }
    }
    for row in rows {
        let cells = row.iter().zip(columns).map(|(text, (_, width))| {
            let text = printable(text);
            if style == TableStyle::Columns { fit_to_width(&text, *width) } else { text.into_owned() }
        });
        push_line(&mut out, cells, style);
    }
    out
}

/// Formats a heading. Unlike a cell, it is truncated without a `+`.
fn heading(head: &str, width: i32, style: TableStyle) -> String {
    if style != TableStyle::Columns {
        return head.to_owned();
    }
    let truncated: String = head.chars().take(width.unsigned_abs() as usize).collect();
    fit_to_width(&truncated, width)
}

fn push_line(out: &mut String, cells: impl Iterator<Item = String>, style: TableStyle) {
    match style {
        TableStyle::Columns => out.extend(cells.map(|cell| cell + " ")),
        TableStyle::Parsable => out.extend(cells.map(|cell| cell + "|")),
        TableStyle::Parsable2 => out.push_str(&cells.collect::<Vec<_>>().join("|")),
    }
    out.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column<char>] = &[
        Column { name: "Name", least: 1, head: "Name", width: 5, key: 'n' },
        Column { name: "MaxJobs", least: 4, head: "MaxJobs", width: 7, key: 'j' },
    ];

    #[test]
    fn tables_are_printed_in_three_ways() {
        let columns = choose(COLUMNS, "name,maxj%-4").unwrap();
        let value = |row: &(&str, u32), key| if key == 'n' { row.0.to_owned() } else { row.1.to_string() };
        let rows = [("ab", 3), ("abcdefg", 12345)];
        for (style, with_headings, want) in [
            (TableStyle::Columns, true, " Name MaxJ \n----- ---- \n   ab 3    \nabcd+ 123+ \n"),
            (TableStyle::Parsable, false, "ab|3|\nabcdefg|12345|\n"),
            (TableStyle::Parsable2, true, "Name|MaxJobs\nab|3\nabcdefg|12345\n"),
        ] {
            assert_eq!(print(&columns, rows, style, with_headings, value), want);
        }
    }

    #[test]
    fn fields_that_are_not_known_are_refused() {
        assert_eq!(choose(COLUMNS, "foo").err().map(|stop| stop.err), Some("Unknown field 'foo'\n".to_owned()));
    }
}
