//! Figures as tables for a terminal.

use gpun_compat::text::{printable::printable, time};

use crate::{
    arms::Run,
    figures::{Figures, Lab, ratio},
};

/// Milliseconds as hours.
pub(crate) fn hours(ms: u64) -> f64 {
    ms as f64 / 3_600_000.0
}

fn shown_hours(ms: u64) -> String {
    format!("{:.*}", if ms < 36_000_000 && ms > 0 { 2 } else { 0 }, hours(ms))
}

fn percent(part: Option<f64>) -> String {
    part.map_or_else(|| "-".to_owned(), |part| format!("{:.1} %", part * 100.0))
}

fn wait(lab: &Lab, part: f64) -> String {
    lab.wait_s(part).map_or_else(|| "-".to_owned(), time::short)
}

/// The first column to the left, the others to the right.
fn table(rows: &[Vec<String>]) -> String {
    let width =
        |at: usize| rows.iter().filter_map(|row| row.get(at)).map(|cell| cell.chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();
    let line = |row: &Vec<String>| {
        let cell = |(at, (cell, width)): (usize, (&String, &usize))| {
            if at == 0 { format!("{cell:<width$}") } else { format!("  {cell:>width$}") }
        };
        row.iter().zip(&widths).enumerate().map(cell).collect::<String>() + "\n"
    };
    rows.iter().map(line).collect()
}

/// A row for each lab, and what there is to say of the moves.
pub fn labs(figures: &Figures) -> String {
    let unit = figures.unit();
    let head =
        ["LAB", &format!("{unit}S"), "UTILISATION", "USED", "LENT", "BORROWED", "STARTED", "WAIT", "MOVES", "LOST"];
    let row = |name: &str, lab: &Lab| {
        vec![
            printable(name).into_owned(),
            lab.owned.to_string(),
            percent(figures.utilisation(lab)),
            shown_hours(lab.used_ms),
            shown_hours(lab.lent_ms),
            shown_hours(lab.borrowed_ms),
            lab.waits_s.len().to_string(),
            wait(lab, 0.5),
            lab.moves.count().to_string(),
            shown_hours(lab.lost_ms),
        ]
    };
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(figures.labs.iter().map(|(name, lab)| row(name, lab)));
    rows.push(row("total", &figures.total));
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

/// A column for each arm.
pub fn arms(runs: &[Run]) -> String {
    let unit = runs.first().map_or("GPU", |run| run.figures.unit());
    let row = |name: &str, cell: &dyn Fn(&Run, &Lab) -> String| {
        std::iter::once(name.to_owned()).chain(runs.iter().map(|run| cell(run, &run.figures.total))).collect()
    };
    table(&[
        row("SIMULATED", &|run, _| run.name.to_owned()),
        row(&format!("{unit} utilisation"), &|run, all| percent(run.figures.utilisation(all))),
        row("  without lost work and checkpoints", &|run, _| percent(run.useful())),
        row("jobs completed", &|_, all| all.completed.to_string()),
        row("jobs still waiting", &|_, all| all.waiting.to_string()),
        row("jobs refused", &|run, _| run.outcome.refused.to_string()),
        row("median wait", &|_, all| wait(all, 0.5)),
        row("95th percentile of waits", &|_, all| wait(all, 0.95)),
        row("interactive sessions served", &|run, _| {
            format!("{} of {}", run.outcome.sessions_served, run.outcome.sessions)
        }),
        row("moves", &|_, all| all.moves.count().to_string()),
        row("  with notice", &|_, all| all.moves.with_notice.to_string()),
        row("  of those, without loss", &|_, all| percent(ratio(all.moves.continued, all.moves.with_notice))),
        row(&format!("{unit} hours lost"), &|_, all| shown_hours(all.lost_ms)),
        row(&format!("{unit} hours for checkpoints"), &|run, _| shown_hours(run.outcome.saving_ms)),
    ])
}
