//! Checks that the README's table of figures says what the page of measurements does.

use super::{Files, Finding};

const README: &str = "README.md";
const MEASUREMENTS: &str = "docs/dev/performance.md";

/// Returns a finding for each row whose two figures are not cells of one row of the measurements.
pub(super) fn check(files: &Files) -> Vec<Finding> {
    let (Some(readme), Some(measurements)) = (files.get(README), files.get(MEASUREMENTS)) else { return Vec::new() };
    let table = (1..).zip(readme.lines()).skip_while(|(_, row)| !row.starts_with("| measurement |")).skip(2);
    let mut found = Vec::new();
    for (line, row) in table.take_while(|(_, row)| row.starts_with('|')) {
        let mut wanted = figures(row).into_iter().rev().take(2);
        let wanted = [wanted.next(), wanted.next()].map(Option::unwrap_or_default);
        if !measurements.lines().map(figures).any(|cells| wanted.iter().all(|figure| cells.contains(figure))) {
            let message = format!("no row of {MEASUREMENTS} has {} and {}; copy them from there", wanted[1], wanted[0]);
            found.push(Finding { path: README.to_owned(), line, message });
        }
    }
    found
}

/// Returns the first word of each cell.
fn figures(row: &str) -> Vec<&str> {
    row.split('|').filter_map(|cell| cell.split_whitespace().next()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_figures_must_be_in_one_row_of_the_measurements() {
        let measurements = "| pause | 11.5 s | 12.1 s | 1.05 |\n| free | 0.4 s | 0.5 s | 1.27 |\n";
        for (row, findings) in [("12.1 s | 11.5 s bare", 0), ("8.7 s | 11.5 s bare", 1), ("12.1 s | 0.4 s bare", 1)] {
            let readme =
                format!("| measurement | a | b |\n| --- | --- | --- |\n| pause | {row} |\n\n| other | 1 | 2 |\n");
            let files = [(README.to_owned(), readme), (MEASUREMENTS.to_owned(), measurements.to_owned())];
            assert_eq!(check(&files.into()).len(), findings, "{row}");
        }
    }
}
