//! Formats the results of `compare` as a table and as a plot. This module does no I/O.

use std::collections::BTreeMap;

/// A system under load, in one configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Contender {
    /// gpunion with its defaults, so that runc starts each job.
    Gpunion,
    /// Slurm without containers. All ratios are relative to it.
    Slurm,
    DirectStart,
    SlurmWithContainers,
    /// gpunion with a `job_submit.lua`.
    Filtered,
    /// `runc run` alone, with the bundle of one of gpunion's jobs.
    BareRunc,
}

/// The share of bare runc's rate that gpunion should reach.
const RUNC_RATE_TARGET: f64 = 0.8;

/// The results of one row.
pub(crate) struct Measured {
    /// Markdown, with code as its only markup.
    pub name: String,
    /// If set, each time is that of this many jobs, and is shown as a rate.
    pub jobs: Option<usize>,
    /// The time of each round, for each contender that was measured.
    pub seconds: BTreeMap<Contender, Vec<f64>>,
}

/// How many times as fast as another a contender was, over the rounds.
struct Speedup {
    lowest: f64,
    median: f64,
    highest: f64,
}

/// Returns the middle value, or 0 if there is none.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    if sorted.is_empty() {
        return 0.0;
    }
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}

/// Returns the results of `compare --filter` as a Markdown table.
pub(crate) fn filter_table(measured: &[Measured]) -> String {
    let mut table = "| | without a filter | with the filter | rate kept |\n| --- | --- | --- | --- |\n".to_owned();
    for row in measured {
        let plain = row.figure(Contender::Gpunion);
        let filtered = row.figure(Contender::Filtered);
        table.push_str(&format!("| {} | {plain} | {filtered} | {:.0} % |\n", row.name, row.rate_kept() * 100.0));
    }
    table
}

impl Measured {
    fn rounds(&self, contender: Contender) -> &[f64] {
        self.seconds.get(&contender).map_or(&[], Vec::as_slice)
    }

    /// Takes the ratio within each round, because the machine's speed varies between rounds.
    fn ratios(&self, baseline: Contender, contender: Contender) -> Vec<f64> {
        self.rounds(baseline).iter().zip(self.rounds(contender)).map(|(baseline, own)| baseline / own).collect()
    }

    /// Returns the share of gpunion's rate that is left with a filter.
    pub(crate) fn rate_kept(&self) -> f64 {
        median(&self.ratios(Contender::Gpunion, Contender::Filtered))
    }

    fn speedup(&self, contender: Contender) -> Speedup {
        self.speedup_over(Contender::Slurm, contender)
    }

    fn speedup_over(&self, baseline: Contender, contender: Contender) -> Speedup {
        let ratios = self.ratios(baseline, contender);
        Speedup {
            lowest: ratios.iter().copied().fold(f64::INFINITY, f64::min),
            median: median(&ratios),
            highest: ratios.iter().copied().fold(0.0, f64::max),
        }
    }

    /// Returns the contender's median, as a rate or as a time.
    fn figure(&self, contender: Contender) -> String {
        let seconds = median(self.rounds(contender));
        match self.jobs {
            Some(jobs) => format!("{:.0}/s", jobs as f64 / seconds),
            None => format!("{:.1} ms", seconds * 1000.0),
        }
    }

    /// Returns the figure with its speedup in brackets, or a dash if the contender was not measured.
    fn figure_with_speedup(&self, contender: Contender) -> String {
        if self.rounds(contender).is_empty() {
            return "–".to_owned();
        }
        format!("{} ({:.1})", self.figure(contender), self.speedup(contender).median)
    }
}

pub(crate) fn table(rows: &[Measured]) -> String {
    let mut table = "| what | gpunion | Slurm | times as fast | range of the rounds | gpunion with `direct_start` \
                     | Slurm with containers |\n| --- | --- | --- | --- | --- | --- | --- |\n"
        .to_owned();
    for row in rows {
        let speedup = row.speedup(Contender::Gpunion);
        let cells = [
            row.name.clone(),
            row.figure(Contender::Gpunion),
            row.figure(Contender::Slurm),
            format!("{:.1}", speedup.median),
            format!("{:.1} to {:.1}", speedup.lowest, speedup.highest),
            row.figure_with_speedup(Contender::DirectStart),
            row.figure_with_speedup(Contender::SlurmWithContainers),
        ];
        table += &format!("| {} |\n", cells.join(" | "));
    }
    table
}

/// Returns the rows that were also measured with bare runc as a Markdown table.
pub(crate) fn runc_table(rows: &[Measured]) -> String {
    let mut table = "| what | gpunion | bare `runc run` | times as fast | range of the rounds | target |\n\
                     | --- | --- | --- | --- | --- | --- |\n"
        .to_owned();
    for row in rows.iter().filter(|row| !row.rounds(Contender::BareRunc).is_empty()) {
        let Speedup { lowest, median, highest } = row.speedup_over(Contender::BareRunc, Contender::Gpunion);
        let figures = [Contender::Gpunion, Contender::BareRunc].map(|contender| row.figure(contender)).join(" | ");
        let verdict = if median >= RUNC_RATE_TARGET { "met" } else { "**missed**" };
        let ratios = format!("{median:.2} | {lowest:.2} to {highest:.2}");
        table += &format!("| {} | {figures} | {ratios} | {RUNC_RATE_TARGET}: {verdict} |\n", row.name);
    }
    table
}

/// The plot's measures, in pixels.
const BARS_LEFT: f64 = 330.0;
const BARS_WIDTH: f64 = 420.0;
const ROW_HEIGHT: usize = 26;
const TOP_MARGIN: usize = 10;

/// Returns the position of `ratio` on an axis that ends at `axis_end`.
fn x_of(ratio: f64, axis_end: f64) -> f64 {
    (BARS_LEFT + ratio / axis_end * BARS_WIDTH).round()
}

/// Draws gpunion's speedups as SVG: a bar for each median, and a line for the range of the rounds.
pub(crate) fn plot(rows: &[Measured]) -> String {
    let axis_end = rows.iter().map(|row| row.speedup(Contender::Gpunion).highest).fold(2.0, f64::max).ceil();
    let bottom = TOP_MARGIN + rows.len() * ROW_HEIGHT;
    let mut shapes = vec![r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned()];
    for (index, row) in rows.iter().enumerate() {
        let y = TOP_MARGIN + index * ROW_HEIGHT + ROW_HEIGHT / 2;
        let name = row.name.replace('`', "");
        let speedup = row.speedup(Contender::Gpunion);
        let [low, middle, high] = [speedup.lowest, speedup.median, speedup.highest].map(|ratio| x_of(ratio, axis_end));
        shapes.push(format!(r#"<text x="{}" y="{}" text-anchor="end">{name}</text>"#, BARS_LEFT - 8.0, y + 4));
        shapes.push(format!(r##"<path d="M{BARS_LEFT} {y}H{middle}" stroke="#56b4e9" stroke-width="16"/>"##));
        shapes.push(format!(r#"<path d="M{low} {y}H{high}" stroke="black"/>"#));
        shapes.push(format!(r#"<text x="{}" y="{}">{:.1}</text>"#, high + 6.0, y + 4, speedup.median));
    }
    for (ratio, label) in [(1.0, "Slurm"), (2.0, "2×")] {
        let x = x_of(ratio, axis_end);
        shapes.push(format!(r#"<path d="M{x} 5V{bottom}" stroke="gray" stroke-dasharray="3"/>"#));
        shapes.push(format!(r#"<text x="{x}" y="{}" text-anchor="middle">{label}</text>"#, bottom + 16));
    }
    let size = format!(r#"width="800" height="{}""#, bottom + ROW_HEIGHT);
    let font = r#"font-family="sans-serif" font-size="13""#;
    format!("<svg xmlns=\"http://www.w3.org/2000/svg\" {size} {font}>\n{}\n</svg>\n", shapes.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_taken_within_each_round() {
        let rate = [
            (Contender::Gpunion, vec![1.0, 4.0, 2.0]),
            (Contender::Slurm, vec![4.0, 8.0, 3.0]),
            (Contender::DirectStart, vec![1.0, 1.0, 1.0]),
            (Contender::SlurmWithContainers, vec![8.0, 8.0, 8.0]),
            (Contender::BareRunc, vec![0.5, 3.0, 2.0]),
        ];
        let time = [(Contender::Gpunion, vec![0.002, 0.004]), (Contender::Slurm, vec![0.002, 0.012])];
        let rows = [
            Measured { name: "`a`".into(), jobs: Some(400), seconds: rate.into() },
            Measured { name: "b".into(), jobs: None, seconds: time.into() },
        ];
        let table = table(&rows);
        let lines: Vec<&str> = table.lines().skip(2).collect();
        assert_eq!(lines[0], "| `a` | 200/s | 100/s | 2.0 | 1.5 to 4.0 | 400/s (4.0) | 50/s (0.5) |");
        assert_eq!(lines[1..], ["| b | 3.0 ms | 7.0 ms | 2.0 | 1.0 to 3.0 | – | – |"]);
        assert!(runc_table(&rows).ends_with("- |\n| `a` | 200/s | 200/s | 0.75 | 0.50 to 1.00 | 0.8: **missed** |\n"));
        assert!(plot(&rows).contains("M330 23H540") && plot(&rows).contains("M488 23H750"));
    }
}
