//! Prints the benchmark's medians as Markdown tables, and compares them with their targets.

use super::bare::BareRound;
use super::measure::{MoveRound, StageRecord};
use super::plan::Case;
use super::training::TrainingRound;
use crate::survive::linked_cluster::JobKind;
use crate::survive::machine::LinkSpeed;

const MIB: f64 = (1 << 20) as f64;
const FIGURE_COLUMNS: &str = "case | figure | median | compared with | ratio | target";

/// A job that is ten times as large may take eleven times as long.
const TIME_GROWTH_TARGET: f64 = 1.1;

/// The daemons' memory must not grow with the job, but it varies by some percent from run to run.
const DAEMON_GROWTH_TARGET: f64 = 1.1;

pub(super) struct SeriesResults {
    pub mib: u64,
    pub link: LinkSpeed,
    pub bare: Vec<BareRound>,
    pub cases: Vec<CaseResults>,
}

pub(super) struct CaseResults {
    pub case: Case,
    pub rounds: Vec<MoveRound>,
}

impl CaseResults {
    fn median(&self, figure: impl Fn(&MoveRound) -> f64) -> f64 {
        median(self.rounds.iter().map(figure))
    }
}

#[derive(Clone, Copy)]
enum Unit {
    Seconds,
    Bytes,
}

impl Unit {
    fn format(self, value: f64) -> String {
        match self {
            Self::Seconds => format!("{value:.2} s"),
            Self::Bytes => format!("{:.1} MiB", value / MIB),
        }
    }
}

/// The reference value by which a figure is divided.
struct Baseline {
    name: String,
    value: f64,
    unit: Unit,
}

impl Baseline {
    fn new(name: &str, value: f64, unit: Unit) -> Self {
        Self { name: name.to_owned(), value, unit }
    }

    /// Returns a row with the [`FIGURE_COLUMNS`]. `target` is the largest ratio that is acceptable.
    fn compare(&self, case: &str, figure: &str, value: f64, target: Option<f64>) -> String {
        let ratio = value / self.value;
        let verdict = match target {
            Some(target) if ratio <= target => format!("{target:.2}: met"),
            Some(target) => format!("{target:.2}: **missed**"),
            None => "–".to_owned(),
        };
        let baseline = format!("{}: {}", self.name, self.unit.format(self.value));
        format!("{case} | {figure} | {} | {baseline} | {ratio:.2} | {verdict}", self.unit.format(value))
    }
}

/// Returns the middle value, or the mean of the two in the middle.
pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count => f64::midpoint(values[(count - 1) / 2], values[count / 2]),
    }
}

/// Returns a table, or nothing if it has no rows. Cells are separated by ` | `.
fn table(columns: &str, rows: &[String]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let rule = " --- |".repeat(columns.split('|').count());
    format!("\n| {columns} |\n|{rule}\n| {} |\n", rows.join(" |\n| "))
}

pub(super) fn tables(results: &[SeriesResults]) -> String {
    let mut bare = Vec::new();
    let mut stages = Vec::new();
    let mut figures = Vec::new();
    let mut measured = Vec::new();
    for series in results.iter().filter(|series| !series.bare.is_empty()) {
        bare.push(bare_row(series));
        for case in series.cases.iter().filter(|case| !case.rounds.is_empty()) {
            stages.extend(stage_rows(case));
            figures.extend(time_rows(case, &series.bare));
            figures.extend(byte_rows(case));
            measured.push(case);
        }
    }
    for case in &measured {
        figures.extend(growth_rows(case, &measured));
    }
    [
        table("without gpunion | rounds | `runc checkpoint` | `sync` | plain copy | `runc restore`", &bare),
        table("case | stage of the drain | begins after | takes | bytes | written or transferred", &stages),
        table(FIGURE_COLUMNS, &figures),
    ]
    .concat()
}

/// Returns the table that compares the pauses of jobs with one file and with many.
pub(super) fn files_table(one_file: &[f64], many_files: &[f64]) -> String {
    let baseline = Baseline::new("one file of 100 MB", median(one_file.iter().copied()), Unit::Seconds);
    let pause_s = median(many_files.iter().copied());
    table(FIGURE_COLUMNS, &[baseline.compare("10,000 files of 10 kB in `/tmp`", "the job's pause", pause_s, Some(3.0))])
}

/// Returns the table of sealed trainings, given the rounds of each size in MiB. Later sizes are compared with the first.
pub(super) fn training_table(link: LinkSpeed, results: &[(u64, Vec<TrainingRound>)]) -> String {
    let of = |rounds: &[TrainingRound], figure: fn(&TrainingRound) -> f64| median(rounds.iter().map(figure));
    let pause_s = |rounds| of(rounds, |round| round.pause_s);
    let daemon_bytes = |rounds| of(rounds, |round| round.daemon_bytes as f64);
    let mut rows = Vec::new();
    for (mib, rounds) in results {
        let case = format!("a save of {mib} MiB, {}", link.label());
        let copy = Baseline::new("plain copy", of(rounds, |round| round.copy_s), Unit::Seconds);
        rows.push(copy.compare(
            &case,
            "the pause at a drain",
            pause_s(rounds),
            (link == LinkSpeed::Slow).then_some(1.15),
        ));
        let save = Baseline::new("the save", *mib as f64 * MIB, Unit::Bytes);
        rows.push(save.compare(
            &case,
            "received by the next node",
            of(rounds, |round| round.received_bytes as f64),
            Some(1.05),
        ));
        if let Some((first_mib, first)) = results.first().filter(|(first_mib, _)| first_mib != mib) {
            let name = format!("{first_mib} MiB");
            let time_target = TIME_GROWTH_TARGET * *mib as f64 / *first_mib as f64;
            let pause = Baseline::new(&name, pause_s(first), Unit::Seconds);
            rows.push(pause.compare(&case, "the pause at a drain", pause_s(rounds), Some(time_target)));
            let memory = Baseline::new(&name, daemon_bytes(first), Unit::Bytes);
            rows.push(memory.compare(
                &case,
                "the daemons' peak memory",
                daemon_bytes(rounds),
                Some(DAEMON_GROWTH_TARGET),
            ));
        }
    }
    table(FIGURE_COLUMNS, &rows)
}

fn bare_row(series: &SeriesResults) -> String {
    let columns: [fn(&BareRound) -> f64; 4] =
        [|round| round.checkpoint_s, |round| round.sync_s, |round| round.copy_s, |round| round.restore_s];
    let times = columns.map(|column| Unit::Seconds.format(median(series.bare.iter().map(column))));
    format!("{} MiB, {} | {} | {}", series.mib, series.link.label(), series.bare.len(), times.join(" | "))
}

fn stage_rows(results: &CaseResults) -> Vec<String> {
    let records: Vec<&StageRecord> = results.rounds.iter().flat_map(|round| &round.stages).collect();
    let mut names: Vec<&str> = Vec::new();
    for record in &records {
        if !names.contains(&record.name.as_str()) {
            names.push(&record.name);
        }
    }
    let columns: [(Unit, fn(&StageRecord) -> f64); 4] = [
        (Unit::Seconds, |stage| stage.start_s),
        (Unit::Seconds, |stage| stage.seconds),
        (Unit::Bytes, |stage| stage.bytes),
        (Unit::Bytes, |stage| stage.transferred_bytes),
    ];
    let mut rows = Vec::new();
    for name in names {
        let of_stage = records.iter().copied().filter(|record| record.name == name);
        let cells = columns.map(|(unit, column)| unit.format(median(of_stage.clone().map(column))));
        rows.push(format!("{} | {name} | {}", results.case, cells.join(" | ")));
    }
    rows
}

/// Faster links have no target, because their pause depends on the cores that all machines share.
fn pause_target(case: Case) -> Option<f64> {
    let target = if case.rewritten_percent == 100 && case.shm_percent == 0 { 1.15 } else { 1.2 };
    (case.link == LinkSpeed::Slow).then_some(target)
}

fn processor_row(results: &CaseResults, bare: &[BareRound]) -> String {
    let gib = results.case.mib as f64 / 1024.0;
    let bare_s = median(bare.iter().map(|round| round.processor_s)) / gib;
    let own_s = results.median(|round| round.processor_s) / gib;
    let target = match results.case.kind {
        JobKind::Plain => 1.5,
        JobKind::Sealed => 2.5,
    };
    let baseline = Baseline::new("bare dump, copy and restore", bare_s, Unit::Seconds);
    baseline.compare(&results.case.to_string(), "processor time for each GiB", own_s, Some(target))
}

fn time_rows(results: &CaseResults, bare: &[BareRound]) -> Vec<String> {
    let case = results.case.to_string();
    let dump = Baseline::new("bare dump", median(bare.iter().map(BareRound::dump_s)), Unit::Seconds);
    let restore_s = median(bare.iter().map(|round| round.restore_s));
    let bare_move = match results.case.link {
        LinkSpeed::Unshaped => Baseline::new("bare dump and restore", dump.value + restore_s, Unit::Seconds),
        LinkSpeed::Slow | LinkSpeed::Gigabit | LinkSpeed::TenGigabit => {
            let copy_s = median(bare.iter().map(|round| round.copy_s));
            Baseline::new("plain copy and restore", copy_s + restore_s, Unit::Seconds)
        }
    };
    let mut rows = vec![
        bare_move.compare(
            &case,
            "the pause at a drain",
            results.median(|round| round.pause_s),
            pause_target(results.case),
        ),
        processor_row(results, bare),
        dump.compare(&case, "until the machine is free", results.median(|round| round.free_s), Some(1.1)),
    ];
    if results.case.has_earlier_checkpoints() {
        let pause_s = median(results.rounds.iter().filter_map(|round| round.periodic).map(|cost| cost.pause_s));
        rows.push(dump.compare(&case, "the pause at a periodic checkpoint", pause_s, None));
    }
    rows
}

fn byte_rows(results: &CaseResults) -> Vec<String> {
    let case = results.case.to_string();
    let job = Baseline::new("the job", results.case.bytes() as f64, Unit::Bytes);
    let mut rows = Vec::new();
    if results.case.has_earlier_checkpoints() {
        let bytes = median(results.rounds.iter().filter_map(|round| round.periodic).map(|cost| cost.bytes as f64));
        let target = (results.case.rewritten_percent == 10).then_some(0.15);
        rows.push(job.compare(&case, "sent by a periodic checkpoint", bytes, target));
    }
    let figures: [(&str, fn(&MoveRound) -> u64, Option<f64>); 3] = [
        ("sent by the source at a drain", |round| round.sent_bytes, None),
        ("peak memory on the destination", |round| round.peak.unreclaimable, Some(1.2)),
        ("the same with the unpacked images", |round| round.peak.with_images, Some(1.2)),
    ];
    for (name, figure, target) in figures {
        rows.push(job.compare(&case, name, results.median(|round| figure(round) as f64), target));
    }
    rows
}

/// Compares a case with the same one at the smallest size, unless it has that size itself.
fn growth_rows(large: &CaseResults, all: &[&CaseResults]) -> Vec<String> {
    let alike = all.iter().filter(|other| Case { mib: large.case.mib, ..other.case } == large.case);
    let Some(small) = alike.min_by_key(|other| other.case.mib).filter(|other| other.case != large.case) else {
        return Vec::new();
    };
    let time_target = TIME_GROWTH_TARGET * large.case.mib as f64 / small.case.mib as f64;
    let figures: [(&str, fn(&MoveRound) -> f64, Unit, f64); 3] = [
        ("the pause at a drain", |round| round.pause_s, Unit::Seconds, time_target),
        ("until the machine is free", |round| round.free_s, Unit::Seconds, time_target),
        ("the daemons' peak memory", |round| round.daemon_bytes as f64, Unit::Bytes, DAEMON_GROWTH_TARGET),
    ];
    let mut rows = Vec::new();
    for (name, figure, unit, target) in figures {
        let baseline = Baseline::new(&format!("{} MiB", small.case.mib), small.median(figure), unit);
        rows.push(baseline.compare(&large.case.to_string(), name, large.median(figure), Some(target)));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survive::bench::measure::MemoryPeak;

    fn round_with_pause(pause_s: f64) -> MoveRound {
        MoveRound {
            periodic: None,
            free_s: 3.0,
            pause_s,
            processor_s: 8.0,
            sent_bytes: 0,
            peak: MemoryPeak::default(),
            daemon_bytes: 1,
            stages: Vec::new(),
        }
    }

    fn series(mib: u64, link: LinkSpeed, pauses: &[f64]) -> SeriesResults {
        let case = Case { mib, link, kind: JobKind::Plain, rewritten_percent: 100, shm_percent: 0 };
        let bare = vec![BareRound { checkpoint_s: 1.0, sync_s: 2.0, copy_s: 9.0, restore_s: 1.0, processor_s: 4.0 }];
        SeriesResults {
            mib,
            link,
            bare,
            cases: vec![CaseResults { case, rounds: pauses.iter().copied().map(round_with_pause).collect() }],
        }
    }

    #[test]
    fn each_median_is_compared_with_its_own_baseline() {
        let printed = tables(&[
            series(1024, LinkSpeed::Unshaped, &[50.0, 6.0, 1.0]),
            series(1024, LinkSpeed::Slow, &[10.0, 12.0]),
            series(8192, LinkSpeed::Unshaped, &[48.0]),
        ]);
        for row in [
            "| 6.00 s | bare dump and restore: 4.00 s | 1.50 | – |",
            "| 1.00 s | bare dump, copy and restore: 0.50 s | 2.00 | 1.50: **missed** |",
            "| 11.00 s | plain copy and restore: 10.00 s | 1.10 | 1.15: met |",
            "| 3.00 s | bare dump: 3.00 s | 1.00 | 1.10: met |",
            "| 48.00 s | 1024 MiB: 6.00 s | 8.00 | 8.80: met |",
        ] {
            assert!(printed.contains(row), "{row} is not in {printed}");
        }
    }
}
