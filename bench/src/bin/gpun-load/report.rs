//! The results of `compare` as a table and as a plot. Pure.

/// One row, measured on both sides.
pub struct Measured {
    /// Markdown, with code as its only markup.
    pub name: String,
    /// Given: the times are those of so many jobs, and are shown as a rate.
    pub jobs: Option<usize>,
    /// Seconds of gpunion and of Slurm.
    pub rounds: Vec<[f64; 2]>,
}

/// The middle value; 0 of none.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let at = |index: usize| sorted.get(index).copied().unwrap_or(0.0);
    f64::midpoint(at(sorted.len().saturating_sub(1) / 2), at(sorted.len() / 2))
}

impl Measured {
    /// How many times as fast gpunion was: the lowest, the median and the highest of the rounds.
    fn ratios(&self) -> [f64; 3] {
        let all: Vec<f64> = self.rounds.iter().map(|[ours, slurm]| slurm / ours).collect();
        [all.iter().copied().fold(f64::INFINITY, f64::min), median(&all), all.iter().copied().fold(0.0, f64::max)]
    }

    fn shown(&self, side: usize) -> String {
        let seconds = median(&self.rounds.iter().map(|round| round[side]).collect::<Vec<_>>());
        match self.jobs {
            Some(jobs) => format!("{:.0}/s", jobs as f64 / seconds),
            None => format!("{:.1} ms", seconds * 1000.0),
        }
    }
}

pub fn table(rows: &[Measured]) -> String {
    let line = |row: &Measured| {
        let [low, middle, high] = row.ratios();
        format!("| {} | {} | {} | {middle:.1} | {low:.1} to {high:.1} |\n", row.name, row.shown(0), row.shown(1))
    };
    let head = "| what | gpunion | Slurm | times as fast | range of the rounds |\n| --- | --- | --- | --- | --- |\n";
    head.to_owned() + &rows.iter().map(line).collect::<String>()
}

/// A bar for each median, with the range as a line.
pub fn plot(rows: &[Measured]) -> String {
    const LEFT: f64 = 330.0;
    const WIDE: f64 = 420.0;
    const LINE: usize = 26;
    let most = rows.iter().map(|row| row.ratios()[2]).fold(2.0, f64::max).ceil();
    let (x, bottom) = (|ratio: f64| (LEFT + ratio / most * WIDE).round(), 10 + rows.len() * LINE);
    let mut parts = vec![r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned()];
    for (row, y) in rows.iter().zip((10 + LINE / 2..).step_by(LINE)) {
        let (name, [low, middle, high]) = (row.name.replace('`', ""), row.ratios().map(x));
        parts.push(format!(r#"<text x="{}" y="{}" text-anchor="end">{name}</text>"#, LEFT - 8.0, y + 4));
        parts.push(format!(r##"<path d="M{LEFT} {y}H{middle}" stroke="#56b4e9" stroke-width="16"/>"##));
        parts.push(format!(r#"<path d="M{low} {y}H{high}" stroke="black"/>"#));
        parts.push(format!(r#"<text x="{}" y="{}">{:.1}</text>"#, high + 6.0, y + 4, row.ratios()[1]));
    }
    for (ratio, label) in [(1.0, "Slurm"), (2.0, "2×")] {
        parts.push(format!(r#"<path d="M{} 5V{bottom}" stroke="gray" stroke-dasharray="3"/>"#, x(ratio)));
        parts.push(format!(r#"<text x="{}" y="{}" text-anchor="middle">{label}</text>"#, x(ratio), bottom + 16));
    }
    let (size, font) =
        (format!(r#"width="800" height="{}""#, bottom + 26), r#"font-family="sans-serif" font-size="13""#);
    format!("<svg xmlns=\"http://www.w3.org/2000/svg\" {size} {font}>\n{}\n</svg>\n", parts.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_taken_within_each_round() {
        let rounds = vec![[1.0, 4.0], [4.0, 8.0], [2.0, 3.0]];
        let rows = [
            Measured { name: "`a`".into(), jobs: Some(400), rounds },
            Measured { name: "b".into(), jobs: None, rounds: vec![[0.002, 0.002], [0.004, 0.012]] },
        ];
        let table = table(&rows);
        let lines: Vec<&str> = table.lines().skip(2).collect();
        assert_eq!(lines, ["| `a` | 200/s | 100/s | 2.0 | 1.5 to 4.0 |", "| b | 3.0 ms | 7.0 ms | 2.0 | 1.0 to 3.0 |"]);
        assert!(plot(&rows).contains("M330 23H540") && plot(&rows).contains("M488 23H750"));
    }
}
