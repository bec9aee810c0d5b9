//! The figures by which arms are compared, and their ranges over seeds. Text, JSON and SVG all use this one list.

use gpun_sim::campus::JobKind;

use crate::{
    arms::{ArmResult, REQUEUE_ARM, SESSION_ARMS},
    figures::{LabFigures, ratio},
    text::hours,
};

/// The kind of number that a measure is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quantity {
    Count,
    Fraction,
    Hours,
    Seconds,
}

/// A figure that each arm has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measure {
    Utilisation,
    UsefulUtilisation,
    Completed,
    Running,
    Waiting,
    Refused,
    MedianWait,
    LongWait,
    MedianTurnaround(JobKind),
    LongTurnaround(JobKind),
    Sessions,
    SessionsServed,
    MoreServed,
    GivenUpAtStart,
    GivenUpAtWake,
    GivenUpAtMove,
    Wakes,
    MedianWake,
    LongWake,
    Moves,
    MovesWithNotice,
    MovesWithoutLoss,
    LostHours,
    LessLost,
    CheckpointHours,
    LessLostWithCheckpoints,
    SentAfterReturn,
    MedianUntilSafe,
    LongestUntilSafe,
    StatesGivenUp,
    GivenUpForQuota,
    GivenUpAtPowerOff,
    GivenUpAfterGrace,
    PeriodicRefused,
    UploadUtilisation,
    DownloadUtilisation,
    LinkFull,
    DiskFull,
}

/// A measure with its names.
pub(crate) struct MeasureRow {
    pub measure: Measure,
    /// The name in JSON, which must not change.
    pub key: &'static str,
    /// The name in a table. `{unit}` stands for GPU or CPU.
    pub label: &'static str,
    pub quantity: Quantity,
}

const fn row(measure: Measure, key: &'static str, label: &'static str, quantity: Quantity) -> MeasureRow {
    MeasureRow { measure, key, label, quantity }
}

/// Returns the measures by which these arms are compared, in the order of the table.
pub(crate) fn measures_of(seeds: &[&[ArmResult]]) -> Vec<&'static MeasureRow> {
    let has_idle_sessions = seeds.iter().copied().flatten().any(|run| run.outcome.idle_sessions.is_some());
    let mut rows = Vec::from_iter(if has_idle_sessions { &SESSION_MEASURES[..] } else { &MEASURES[..] });
    if seeds.iter().copied().flatten().any(|run| run.outcome.depot.is_some()) {
        rows.extend(&DEPOT_MEASURES);
    }
    rows
}

pub(crate) const DEPOT_MEASURES: [MeasureRow; 12] = [
    row(Measure::SentAfterReturn, "sent_after_return", "jobs sent after an owner's return", Quantity::Count),
    row(Measure::MedianUntilSafe, "median_until_safe_s", "  median time until safe", Quantity::Seconds),
    row(Measure::LongestUntilSafe, "max_until_safe_s", "  longest", Quantity::Seconds),
    row(Measure::StatesGivenUp, "states_given_up", "states given up", Quantity::Count),
    row(Measure::GivenUpForQuota, "given_up_for_quota", "  no room in the quota", Quantity::Count),
    row(Measure::GivenUpAtPowerOff, "given_up_at_power_off", "  machine off too early", Quantity::Count),
    row(Measure::GivenUpAfterGrace, "given_up_after_grace", "  not written within the grace", Quantity::Count),
    row(Measure::PeriodicRefused, "periodic_refused", "periodic states without room", Quantity::Count),
    row(Measure::UploadUtilisation, "upload_utilisation", "depot's link, used by uploads", Quantity::Fraction),
    row(Measure::DownloadUtilisation, "download_utilisation", "  by downloads", Quantity::Fraction),
    row(Measure::LinkFull, "link_full_s", "  at its limit for", Quantity::Seconds),
    row(Measure::DiskFull, "disk_full_s", "depot's disk, at its limit for", Quantity::Seconds),
];

const SESSION_MEASURES: [MeasureRow; 13] = [
    row(Measure::Sessions, "sessions", "interactive sessions", Quantity::Count),
    row(Measure::SessionsServed, "sessions_served", "  served", Quantity::Count),
    row(Measure::MoreServed, "more_served_than_neither", "  more than with neither", Quantity::Fraction),
    row(Measure::GivenUpAtStart, "given_up_at_start", "  given up before the start", Quantity::Count),
    row(Measure::GivenUpAtWake, "given_up_at_wake", "  given up at a wake", Quantity::Count),
    row(Measure::GivenUpAtMove, "given_up_at_move", "  given up at a move", Quantity::Count),
    row(Measure::Wakes, "wakes", "wakes in time", Quantity::Count),
    row(Measure::MedianWake, "median_wake_s", "  median wait", Quantity::Seconds),
    row(Measure::LongWake, "p95_wake_s", "  95th percentile", Quantity::Seconds),
    row(Measure::UsefulUtilisation, "useful_utilisation", "useful {unit} time", Quantity::Fraction),
    row(Measure::LongWait, "p95_wait_s", "95th percentile of all jobs' waits", Quantity::Seconds),
    row(Measure::Waiting, "waiting", "jobs still waiting", Quantity::Count),
    row(Measure::Refused, "refused", "jobs refused", Quantity::Count),
];

const MEASURES: [MeasureRow; 25] = [
    row(Measure::Utilisation, "utilisation", "{unit} utilisation", Quantity::Fraction),
    row(Measure::UsefulUtilisation, "useful_utilisation", "  without lost work and checkpoints", Quantity::Fraction),
    row(Measure::Completed, "completed", "jobs completed", Quantity::Count),
    row(Measure::Running, "running", "jobs still running", Quantity::Count),
    row(Measure::Waiting, "waiting", "jobs still waiting", Quantity::Count),
    row(Measure::Refused, "refused", "jobs refused", Quantity::Count),
    row(Measure::MedianWait, "median_wait_s", "median wait", Quantity::Seconds),
    row(Measure::LongWait, "p95_wait_s", "95th percentile of waits", Quantity::Seconds),
    row(
        Measure::MedianTurnaround(JobKind::Training),
        "median_to_result_s_training",
        "to result, trainings",
        Quantity::Seconds,
    ),
    row(Measure::LongTurnaround(JobKind::Training), "p95_to_result_s_training", "  95th percentile", Quantity::Seconds),
    row(
        Measure::MedianTurnaround(JobKind::OwnFiles),
        "median_to_result_s_own_files",
        "to result, jobs with files of their own",
        Quantity::Seconds,
    ),
    row(
        Measure::LongTurnaround(JobKind::OwnFiles),
        "p95_to_result_s_own_files",
        "  95th percentile",
        Quantity::Seconds,
    ),
    row(
        Measure::MedianTurnaround(JobKind::Memory),
        "median_to_result_s_memory",
        "to result, jobs with only memory",
        Quantity::Seconds,
    ),
    row(Measure::LongTurnaround(JobKind::Memory), "p95_to_result_s_memory", "  95th percentile", Quantity::Seconds),
    row(
        Measure::MedianTurnaround(JobKind::Unsavable),
        "median_to_result_s_unsavable",
        "to result, jobs that cannot be saved",
        Quantity::Seconds,
    ),
    row(
        Measure::LongTurnaround(JobKind::Unsavable),
        "p95_to_result_s_unsavable",
        "  95th percentile",
        Quantity::Seconds,
    ),
    row(Measure::Sessions, "sessions", "interactive sessions", Quantity::Count),
    row(Measure::SessionsServed, "sessions_served", "  served", Quantity::Count),
    row(Measure::Moves, "moves", "moves", Quantity::Count),
    row(Measure::MovesWithNotice, "moves_with_notice", "  with notice", Quantity::Count),
    row(Measure::MovesWithoutLoss, "moves_with_notice_without_loss", "  of those, without loss", Quantity::Fraction),
    row(Measure::LostHours, "lost_hours", "{unit} hours lost", Quantity::Hours),
    row(Measure::LessLost, "less_lost_than_requeue", "  less than with requeue", Quantity::Fraction),
    row(Measure::CheckpointHours, "checkpoint_hours", "{unit} hours for checkpoints", Quantity::Hours),
    row(
        Measure::LessLostWithCheckpoints,
        "less_lost_and_checkpoints_than_requeue",
        "  both, less than with requeue",
        Quantity::Fraction,
    ),
];

/// The values that a measure has in one arm, over all seeds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub mean: f64,
    pub min: f64,
    pub max: f64,
}

impl Measure {
    /// Returns the spread in the arm at `index`, or `None` if no seed has a value. `seeds` has the arms of each seed.
    pub(crate) fn spread(self, seeds: &[&[ArmResult]], index: usize) -> Option<Spread> {
        let values: Vec<f64> = seeds.iter().filter_map(|arms| self.value(arms.get(index)?, arms)).collect();
        let min = values.iter().copied().reduce(f64::min)?;
        let max = values.iter().copied().reduce(f64::max)?;
        Some(Spread { mean: values.iter().sum::<f64>() / values.len() as f64, min, max })
    }

    /// Returns the value in `run`, which is one of `arms`.
    pub(crate) fn value(self, run: &ArmResult, arms: &[ArmResult]) -> Option<f64> {
        let total: &LabFigures = &run.figures.total;
        let depot = run.outcome.depot;
        let period_ms = run.figures.until.0 - run.figures.from.0;
        match self {
            Self::Utilisation => run.figures.utilisation(total),
            Self::UsefulUtilisation => run.useful(),
            Self::Completed => Some(total.completed as f64),
            Self::Running => Some(total.running as f64),
            Self::Waiting => Some(total.waiting as f64),
            Self::Refused => Some(run.outcome.refused as f64),
            Self::MedianWait => Some(total.wait_s(0.5)? as f64),
            Self::LongWait => Some(total.wait_s(0.95)? as f64),
            Self::MedianTurnaround(kind) => Some(run.outcome.turnaround.median(kind)? as f64 / 1000.0),
            Self::LongTurnaround(kind) => Some(run.outcome.turnaround.p95(kind)? as f64 / 1000.0),
            Self::Sessions => Some(run.outcome.sessions as f64),
            Self::SessionsServed => Some(run.outcome.sessions_served as f64),
            Self::MoreServed => {
                let neither = arms.iter().find(|arm| arm.name == SESSION_ARMS[0].0 && arm.name != run.name)?;
                Some(ratio(run.outcome.sessions_served, neither.outcome.sessions_served)? - 1.0)
            }
            Self::GivenUpAtStart => Some(run.outcome.idle_sessions?.given_up_at_start as f64),
            Self::GivenUpAtWake => Some(run.outcome.idle_sessions?.given_up_at_wake as f64),
            Self::GivenUpAtMove => Some(run.outcome.idle_sessions?.given_up_at_move as f64),
            Self::Wakes => Some(run.outcome.idle_sessions?.wakes as f64),
            Self::MedianWake => Some(run.outcome.idle_sessions?.median_wake? as f64 / 1000.0),
            Self::LongWake => Some(run.outcome.idle_sessions?.p95_wake? as f64 / 1000.0),
            Self::Moves => Some(total.moves.count() as f64),
            Self::MovesWithNotice => Some(total.moves.with_notice as f64),
            Self::MovesWithoutLoss => ratio(total.moves.continued, total.moves.with_notice),
            Self::LostHours => Some(hours(total.lost_ms)),
            Self::LessLost => less_than_requeue(run, arms, |arm| arm.figures.total.lost_ms),
            Self::CheckpointHours => Some(hours(run.outcome.saving_ms)),
            Self::LessLostWithCheckpoints => {
                less_than_requeue(run, arms, |arm| arm.figures.total.lost_ms + arm.outcome.saving_ms)
            }
            Self::SentAfterReturn => Some(depot?.sent_after_return as f64),
            Self::MedianUntilSafe => Some(depot?.median_until_safe? as f64 / 1000.0),
            Self::LongestUntilSafe => Some(depot?.longest_until_safe? as f64 / 1000.0),
            Self::StatesGivenUp => Some(depot?.given_up() as f64),
            Self::GivenUpForQuota => Some(depot?.given_up_for_quota as f64),
            Self::GivenUpAtPowerOff => Some(depot?.given_up_at_power_off as f64),
            Self::GivenUpAfterGrace => Some(depot?.given_up_after_grace as f64),
            Self::PeriodicRefused => Some(depot?.periodic_refused as f64),
            Self::UploadUtilisation => ratio(depot?.upload_ms, period_ms),
            Self::DownloadUtilisation => ratio(depot?.download_ms, period_ms),
            Self::LinkFull => Some(depot?.link_full_ms as f64 / 1000.0),
            Self::DiskFull => Some(depot?.disk_full_ms as f64 / 1000.0),
        }
    }
}

/// Returns the fraction by which `cost` is lower in `run` than in the arm `requeue` of the same seed. Only the arms
/// that follow `requeue` are compared with it.
fn less_than_requeue(run: &ArmResult, arms: &[ArmResult], cost: impl Fn(&ArmResult) -> u64) -> Option<f64> {
    let requeue = arms.iter().take_while(|arm| arm.name != run.name).find(|arm| arm.name == REQUEUE_ARM.0)?;
    Some(1.0 - ratio(cost(run), cost(requeue))?)
}
