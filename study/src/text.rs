//! Renders figures as tables for a terminal.

use gpun_compat::text::{printable::printable, time};

use crate::{
    arms::ArmResult,
    figures::{Figures, LabFigures},
    measures::{Quantity, Spread, measures_of},
    seeds::SeedResult,
};

/// Converts milliseconds to hours.
pub(crate) fn hours(ms: u64) -> f64 {
    ms as f64 / 3_600_000.0
}

/// Formats hours, with two decimals if they are above zero and below ten.
pub(crate) fn format_hours(hours: f64) -> String {
    let decimals = if hours > 0.0 && hours < 10.0 { 2 } else { 0 };
    format!("{hours:.decimals$}")
}

pub(crate) fn percent(part: Option<f64>) -> String {
    part.map_or_else(|| "-".to_owned(), |part| format!("{:.1} %", part * 100.0))
}

fn wait(lab: &LabFigures, part: f64) -> String {
    lab.wait_s(part).map_or_else(|| "-".to_owned(), time::short)
}

/// Lays out a table whose first column is aligned to the left, and the others to the right.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.first().map_or(0, Vec::len);
    let widths: Vec<usize> = (0..columns).map(|column| column_width(rows, column)).collect();
    let mut text = String::new();
    for row in rows {
        for (column, (cell, width)) in row.iter().zip(&widths).enumerate() {
            let padded = if column == 0 { format!("{cell:<width$}") } else { format!("  {cell:>width$}") };
            text.push_str(&padded);
        }
        text.push('\n');
    }
    text
}

fn column_width(rows: &[Vec<String>], column: usize) -> usize {
    rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
}

/// Returns a table with a row for each lab, followed by a legend and a summary of the moves.
pub fn labs(figures: &Figures) -> String {
    let unit = figures.unit();
    let header =
        ["LAB", &format!("{unit}S"), "UTILISATION", "USED", "LENT", "BORROWED", "STARTED", "WAIT", "MOVES", "LOST"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(figures.labs.iter().map(|(name, lab)| lab_row(figures, name, lab)));
    rows.push(lab_row(figures, "total", &figures.total));
    let moves = figures.total.moves;
    let measured = figures
        .measured()
        .map(|part| format!("While jobs had them, the GPUs were busy for {}.\n", percent(Some(part))));
    format!(
        "{}\nUSED, LENT, BORROWED and LOST are {unit} hours. UTILISATION is of the lab's machines. WAIT is the median.\n\
         Moves: {} without loss, {} back to a checkpoint, {} started again.\n{}",
        table(&rows),
        moves.continued,
        moves.went_back,
        moves.restarted,
        measured.unwrap_or_default(),
    )
}

fn lab_row(figures: &Figures, name: &str, lab: &LabFigures) -> Vec<String> {
    vec![
        printable(name).into_owned(),
        lab.owned.to_string(),
        percent(figures.utilisation(lab)),
        format_hours(hours(lab.used_ms)),
        format_hours(hours(lab.lent_ms)),
        format_hours(hours(lab.borrowed_ms)),
        lab.waits_s.len().to_string(),
        wait(lab, 0.5),
        lab.moves.count().to_string(),
        format_hours(hours(lab.lost_ms)),
    ]
}

/// Returns a table that compares the arms of a simulation, with a column for each.
pub fn arms(runs: &[ArmResult]) -> String {
    comparison(&[runs])
}

/// Returns the table of [`arms`] with the means over all seeds. A figure that differs between them also gets a range.
pub fn study(results: &[SeedResult]) -> String {
    comparison(&SeedResult::arms_of_each(results))
}

fn comparison(seeds: &[&[ArmResult]]) -> String {
    let runs = seeds.first().copied().unwrap_or_default();
    let unit = runs.first().map_or("GPU", |run| run.figures.unit());
    let heading =
        if seeds.len() > 1 { format!("SIMULATED, MEAN OF {} SEEDS", seeds.len()) } else { "SIMULATED".to_owned() };
    let mut rows = vec![labelled(heading, runs.iter().map(|run| run.name.to_owned()))];
    for row in measures_of(seeds) {
        let spreads: Vec<Option<Spread>> = (0..runs.len()).map(|index| row.measure.spread(seeds, index)).collect();
        let means = spreads.iter().map(|spread| cell(*spread, row.quantity, format_mean));
        rows.push(labelled(row.label.replace("{unit}", unit), means));
        if spreads.iter().flatten().any(|spread| spread.min < spread.max) {
            let ranges = spreads.iter().map(|spread| cell(*spread, row.quantity, format_range));
            rows.push(labelled("      range".to_owned(), ranges));
        }
    }
    table(&rows)
}

fn labelled(label: String, cells: impl Iterator<Item = String>) -> Vec<String> {
    std::iter::once(label).chain(cells).collect()
}

fn cell(spread: Option<Spread>, quantity: Quantity, format: fn(Spread, Quantity) -> String) -> String {
    spread.map_or_else(|| "-".to_owned(), |spread| format(spread, quantity))
}

pub(crate) fn format_mean(spread: Spread, quantity: Quantity) -> String {
    format_value(spread.mean, quantity)
}

pub(crate) fn format_range(spread: Spread, quantity: Quantity) -> String {
    format!("{} to {}", format_value(spread.min, quantity), format_value(spread.max, quantity))
}

fn format_value(value: f64, quantity: Quantity) -> String {
    match quantity {
        Quantity::Count => format!("{value:.0}"),
        Quantity::Fraction => percent(Some(value)),
        Quantity::Hours => format_hours(value),
        Quantity::Seconds => time::short(value.round() as u64),
    }
}
