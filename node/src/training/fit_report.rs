//! The report that a rank writes into the control directory. It is the job's word, so all of it is checked or bounded.

use gpun_core::training::{MapProgress, RANK_COUNTS_MAX, REASON_MAX};
use serde::Deserialize;

/// A larger report is ignored.
pub const REPORT_BYTES_MAX: usize = 4096;

const PROTOCOL: u32 = 1;
const FILE_NAME_MAX: usize = 64;
const FIT_NAME_MAX: usize = 80;

/// Longer durations are cut to a week, so that a report cannot move a timer arbitrarily far.
const DURATION_MAX_MS: u64 = 7 * 24 * 3600 * 1000;

/// The state of a fit, as one of its ranks reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FitState {
    Training,
    /// The fit has committed a save in answer to a request.
    Saved,
    /// The fit could not be saved in answer to a request, and trains on.
    Failed,
    /// The fit has ended.
    Done,
    /// The fit runs, but will answer no request.
    Declined,
}

impl FitState {
    /// Returns true if the fit answers requests for as long as its process lives.
    pub fn is_live(self) -> bool {
        matches!(self, Self::Training | Self::Saved | Self::Failed)
    }
}

/// The content of a file `reports/NAME.json` in the control directory. Unknown keys are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct FitReport {
    pub protocol: u32,
    /// The rank's process id in its own namespace. It is only ever compared.
    pub pid: u32,
    /// The fit's name, which all its ranks share.
    pub fit: String,
    pub state: FitState,
    /// The number of the request that [`FitState::Saved`] or [`FitState::Failed`] answers.
    pub request: Option<u64>,
    /// The step of the fit's newest committed save.
    pub saved_step: Option<u64>,
    pub bytes: Option<u64>,
    pub save_ms: Option<u64>,
    /// The longest time between two moments at which the fit could be saved.
    pub step_ms: Option<u64>,
    /// The step at which the fit began in this process.
    pub resumed_step: Option<u64>,
    pub reason: Option<String>,
    /// A fit of this process has stopped before its end, as by an exception.
    #[serde(default)]
    pub unfinished: bool,
    /// Files of the save at `saved_step` are still in the spool of some node.
    #[serde(default)]
    pub spooled: bool,
    /// That save lacks a part of the state, which only a checkpoint of memory keeps.
    #[serde(default)]
    pub partial: bool,
    /// This and the following keys are those of [`gpun_core::training::FitNeeds`]. They count with a new save.
    pub ranks: Option<u32>,
    pub rank_counts: Option<Vec<u32>>,
    pub cuda_major: Option<u32>,
    pub capabilities: Option<(u32, u32)>,
    /// This and the next two keys are those of [`MapProgress`].
    pub items_done: Option<u64>,
    pub items_total: Option<u64>,
    pub items_left_s: Option<u64>,
    /// The word of a [`gpun_core::training::Comparison`]. Other words are ignored.
    pub comparison: Option<String>,
}

impl FitReport {
    /// Creates a report with only the keys that are required.
    pub fn new(pid: u32, fit: &str, state: FitState) -> Self {
        Self {
            protocol: PROTOCOL,
            pid,
            fit: fit.to_owned(),
            state,
            request: None,
            saved_step: None,
            bytes: None,
            save_ms: None,
            step_ms: None,
            resumed_step: None,
            reason: None,
            unfinished: false,
            spooled: false,
            partial: false,
            ranks: None,
            rank_counts: None,
            cuda_major: None,
            capabilities: None,
            items_done: None,
            items_total: None,
            items_left_s: None,
            comparison: None,
        }
    }

    /// Bounds a report that was read from a file. Returns `None` if it does not follow the protocol.
    pub fn checked(mut self) -> Option<Self> {
        if self.protocol != PROTOCOL || !is_name(&self.fit, FIT_NAME_MAX) {
            return None;
        }
        self.reason = self.reason.as_deref().map(printable).filter(|reason| !reason.is_empty());
        self.save_ms = self.save_ms.map(|ms| ms.min(DURATION_MAX_MS));
        self.step_ms = self.step_ms.map(|ms| ms.min(DURATION_MAX_MS));
        if let Some(counts) = &mut self.rank_counts {
            counts.truncate(RANK_COUNTS_MAX);
        }
        if self.state == FitState::Saved && self.saved_step.is_none() {
            self.state = FitState::Failed;
            self.reason = Some("it has answered `saved` without a `saved_step`".to_owned());
        }
        Some(self)
    }

    /// Returns `saved_step`, unless it may name the save of an earlier attempt that the fit has yet to load.
    pub(super) fn step_of_new_save(&self) -> Option<u64> {
        if self.state == FitState::Saved || self.resumed_step.is_some() { self.saved_step } else { None }
    }

    pub(super) fn progress(&self) -> Option<MapProgress> {
        let done = self.items_done?;
        Some(MapProgress::new(done, self.items_total.filter(|total| *total >= done), self.items_left_s))
    }

    pub(super) fn answers(&self, number: u64) -> bool {
        matches!(self.state, FitState::Saved | FitState::Failed) && self.request == Some(number)
    }

    pub(super) fn reason_or_none_given(&self) -> String {
        self.reason.clone().unwrap_or_else(|| "it has given no reason".to_owned())
    }
}

/// Returns true if a file of this name in the control directory's `reports` is a report.
pub fn is_report_file(name: &str) -> bool {
    name.strip_suffix(".json").is_some_and(|stem| is_name(stem, FILE_NAME_MAX))
}

fn is_name(name: &str, length_max: usize) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    is_plain && (1..=length_max).contains(&name.len())
}

/// Replaces control characters by blanks, and cuts a reason to [`REASON_MAX`] characters.
pub(super) fn printable(reason: &str) -> String {
    let characters = reason.chars().map(|character| if character.is_control() { ' ' } else { character });
    characters.take(REASON_MAX).collect::<String>().trim().to_owned()
}
