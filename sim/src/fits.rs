//! Simulates the ranks of a job with `--checkpoint=training` on one node, behind the real [`ControlDir`].
//!
//! Most parts have one rank from their start. It answers each request after a while, and sometimes fails to save.

use std::collections::BTreeSet;

use gpun_node::training::{ControlDir, FitReport, FitState, Request, Storage, TrainingStatus};

use crate::{dice::Dice, message::Ms};

const PID: u32 = 2;

/// The control directory of one part, and the rank behind it. All times are by the node's boot clock.
#[derive(Debug, Clone)]
pub(crate) struct Fits {
    control_dir: ControlDir,
    /// `None` for a part without a rank.
    report: Option<FitReport>,
    /// The rank's next report, and when it writes that.
    answer: Option<(FitReport, Ms)>,
    /// When the supervisor reads the control directory because of a new request.
    next_reading: Option<Ms>,
    seed: u64,
}

impl Fits {
    pub(crate) fn new(seed: u64, runs_script: bool, starts: Ms) -> Self {
        let has_rank = Dice::new(seed ^ starts).percent(80);
        Self {
            control_dir: ControlDir::new(Storage::SharedFolder, runs_script, starts),
            report: has_rank.then(|| FitReport::new(PID, "fit", FitState::Training)),
            answer: None,
            next_reading: None,
            seed,
        }
    }

    pub(crate) fn status(&self) -> Box<TrainingStatus> {
        Box::new(self.control_dir.status().clone())
    }

    /// Shows or withdraws a request.
    pub(crate) fn ask(&mut self, request: Option<Request>, now: Ms) {
        if self.control_dir.status().request == request {
            return;
        }
        self.control_dir.set_request(request);
        self.next_reading = Some(now + 1);
        self.answer = None;
        let Some(request) = request else { return };
        let mut dice = Dice::new(self.seed ^ request.number ^ now);
        // The longest of these times exceeds every grace of an owner.
        let takes = dice.choose(&[100, 100, 3_000, 50_000]).unwrap_or(100);
        let report = if dice.percent(85) {
            FitReport { saved_step: Some(now), save_ms: Some(takes), ..FitReport::new(PID, "fit", FitState::Saved) }
        } else {
            FitReport::new(PID, "fit", FitState::Failed)
        };
        if self.report.is_some() {
            self.answer = Some((FitReport { request: Some(request.number), ..report }, now + takes));
        }
    }

    /// Lets the rank answer if its time has come and it is not frozen, and reads the control directory.
    pub(crate) fn advance(&mut self, is_frozen: bool, now: Ms) {
        if let Some((report, _)) = self.answer.take_if(|(_, due)| *due <= now && !is_frozen) {
            self.report = Some(report);
        }
        self.next_reading = None;
        self.control_dir.set_paused(is_frozen, now);
        self.control_dir.observe(self.report.as_slice(), &BTreeSet::from([PID]), now);
    }

    /// Returns when [`Fits::advance`] has something to do.
    pub(crate) fn next_change(&self) -> Option<Ms> {
        self.next_reading.or(self.answer.as_ref().map(|(_, due)| *due))
    }
}
