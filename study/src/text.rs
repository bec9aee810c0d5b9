//! Renders figures as tables for a terminal.

use gpun_compat::text::{printable::printable, time};

use crate::{
    arms::ArmResult,
    figures::{Figures, LabFigures, ratio},
};

/// Converts milliseconds to hours.
pub(crate) fn hours(ms: u64) -> f64 {
    ms as f64 / 3_600_000.0
}

/// Formats a time in hours, with two decimals if it is above zero and below ten hours.
fn format_hours(ms: u64) -> String {
    let decimals = if ms > 0 && ms < 36_000_000 { 2 } else { 0 };
    format!("{:.decimals$}", hours(ms))
}

fn percent(part: Option<f64>) -> String {
    part.map_or_else(|| "-".to_owned(), |part| format!("{:.1} %", part * 100.0))
}

fn wait(lab: &LabFigures, part: f64) -> String {
    lab.wait_s(part).map_or_else(|| "-".to_owned(), time::short)
}

/// Lays out a table whose first column is aligned to the left, and the others to the right.
fn table(rows: &[Vec<String>]) -> String {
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
        format_hours(lab.used_ms),
        format_hours(lab.lent_ms),
        format_hours(lab.borrowed_ms),
        lab.waits_s.len().to_string(),
        wait(lab, 0.5),
        lab.moves.count().to_string(),
        format_hours(lab.lost_ms),
    ]
}

/// Returns a table that compares the arms of a simulation, with a column for each.
pub fn arms(runs: &[ArmResult]) -> String {
    let unit = runs.first().map_or("GPU", |run| run.figures.unit());
    table(&[
        arm_row(runs, "SIMULATED", |run, _| run.name.to_owned()),
        arm_row(runs, &format!("{unit} utilisation"), |run, total| percent(run.figures.utilisation(total))),
        arm_row(runs, "  without lost work and checkpoints", |run, _| percent(run.useful())),
        arm_row(runs, "jobs completed", |_, total| total.completed.to_string()),
        arm_row(runs, "jobs still running", |_, total| total.running.to_string()),
        arm_row(runs, "jobs still waiting", |_, total| total.waiting.to_string()),
        arm_row(runs, "jobs refused", |run, _| run.outcome.refused.to_string()),
        arm_row(runs, "median wait", |_, total| wait(total, 0.5)),
        arm_row(runs, "95th percentile of waits", |_, total| wait(total, 0.95)),
        arm_row(runs, "interactive sessions served", |run, _| {
            format!("{} of {}", run.outcome.sessions_served, run.outcome.sessions)
        }),
        arm_row(runs, "moves", |_, total| total.moves.count().to_string()),
        arm_row(runs, "  with notice", |_, total| total.moves.with_notice.to_string()),
        arm_row(runs, "  of those, without loss", |_, total| {
            percent(ratio(total.moves.continued, total.moves.with_notice))
        }),
        arm_row(runs, &format!("{unit} hours lost"), |_, total| format_hours(total.lost_ms)),
        arm_row(runs, &format!("{unit} hours for checkpoints"), |run, _| format_hours(run.outcome.saving_ms)),
    ])
}

/// Returns a row with a cell for each arm. `cell` receives the arm and the total of its labs.
fn arm_row(runs: &[ArmResult], name: &str, cell: impl Fn(&ArmResult, &LabFigures) -> String) -> Vec<String> {
    let mut row = vec![name.to_owned()];
    row.extend(runs.iter().map(|run| cell(run, &run.figures.total)));
    row
}
