//! Sums up the reports of a job's ranks on one node, and decides when a request counts as answered.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::training::{Comparison, FitId, MapProgress};
use serde::{Deserialize, Serialize};

use super::fit_report::{FitReport, FitState, printable};
use super::{Answer, CommittedSave, Remark, ReportedNeeds, Request, RequestKind, SpoolState, TrainingStatus};

/// The storage that a job's saves must reach before they count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// The job writes them to a folder that its next node has too, or to the spool that stands for that folder.
    SharedFolder,
    /// The job is sealed, and its node has to send them to the depot.
    Depot,
}

/// The newest save of one fit in this attempt.
#[derive(Clone, Copy, Debug)]
struct FitSave {
    save: CommittedSave,
    /// When the node noticed it, by the boot clock.
    at_ms: u64,
}

/// The facts about a fit that its present reports do not show.
#[derive(Clone, Debug, Default)]
struct KnownFit {
    /// A save of at most this step is no news.
    step: u64,
    /// The number of the last request that the fit has answered with a save.
    answered: Option<u64>,
    newest: Option<FitSave>,
    /// The fit began before the checkpoint of memory from which this attempt continues.
    is_inherited: bool,
}

/// The state of the control directory of one attempt on one node. All times are by the boot clock.
#[derive(Clone, Debug)]
pub struct ControlDir {
    status: TrainingStatus,
    storage: Storage,
    /// The fits that had a report at the last observation.
    fits: BTreeMap<String, KnownFit>,
    /// The attempt's start, moved forward by each pause that has ended.
    running_since_ms: u64,
    paused_ms: Option<u64>,
    has_finished_fit: bool,
    /// A rank has died without having reported the end of its fit.
    has_broken_fit: bool,
    /// The fit that an earlier run has left unfinished, until it reports in this one.
    awaited: Option<AwaitedFit>,
}

/// A fit that has saves and has not reported its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AwaitedFit {
    /// The number in its [`FitId`].
    Named(u32),
    /// Several fits were saved together, so any counts.
    Any,
}

impl ControlDir {
    /// Creates the control directory of an attempt that starts now.
    pub fn new(storage: Storage, runs_script: bool, now_ms: u64) -> Self {
        Self {
            status: TrainingStatus { runs_script, ..TrainingStatus::default() },
            storage,
            fits: BTreeMap::new(),
            running_since_ms: now_ms,
            paused_ms: None,
            has_finished_fit: false,
            has_broken_fit: false,
            awaited: None,
        }
    }

    /// Records that earlier runs have left saves, and which of their fits is unfinished.
    pub fn expect_saves(&mut self, awaited: Option<AwaitedFit>) {
        self.status.has_earlier_saves = true;
        self.awaited = awaited;
    }

    pub fn status(&self) -> &TrainingStatus {
        &self.status
    }

    /// Takes in the reports that a checkpoint of memory has brought. Their saves belong to an earlier attempt.
    pub fn inherit(&mut self, reports: &[FitReport]) {
        for report in reports {
            let fit = self.fits.entry(report.fit.clone()).or_default();
            fit.step = fit.step.max(report.saved_step.unwrap_or(0));
            fit.is_inherited = true;
        }
    }

    /// Records that the job's processes are paused or resumed. A pause does not count as run time.
    pub fn set_paused(&mut self, is_paused: bool, now_ms: u64) {
        if is_paused {
            self.paused_ms.get_or_insert(now_ms);
        } else if let Some(paused_ms) = self.paused_ms.take() {
            self.running_since_ms += now_ms.saturating_sub(paused_ms);
        }
    }

    /// Replaces or withdraws the request. Repeating the present one changes nothing.
    pub fn set_request(&mut self, request: Option<Request>) {
        if self.status.request != request {
            self.status.request = request;
            self.status.answer = None;
        }
    }

    /// Returns the request that the ranks must see. A `keep` is shown only until it is answered.
    pub fn shown_request(&self) -> Option<Request> {
        self.status.request.filter(|request| request.kind == RequestKind::Leave || self.status.answer.is_none())
    }

    /// Answers the shown request as failed, because the node cannot show it or cannot read the reports.
    pub fn fail(&mut self, why: &str, now_ms: u64) {
        if self.shown_request().is_some() {
            self.status.failure = Some(printable(why));
            self.set_answer(Some(Answer::Failed), now_ms);
        }
    }

    /// See [`TrainingStatus::record_delivery`].
    pub fn record_delivery(&mut self, save: CommittedSave, result: Result<(), String>) {
        self.status.record_delivery(save, result);
    }

    /// Records that the job's processes have been killed, after which the node sends their spool.
    pub fn record_kill(&mut self) {
        if self.status.spool == Some(SpoolState::Waiting) {
            self.status.spool = Some(SpoolState::Sending);
        }
    }

    /// Returns true if a fit has reported its end here, and no rank has died or is left before the end of its fit.
    pub fn have_all_fits_finished(&self) -> bool {
        self.has_finished_fit && !self.has_broken_fit && self.status.live_fits == 0
    }

    /// Takes in all reports that are in the control directory. `live_pids` are the job's processes, listed after the
    /// reports were read.
    ///
    /// The report of a dead process still tells of its last save, but its fit is not waited for.
    pub fn observe(&mut self, reports: &[FitReport], live_pids: &BTreeSet<u32>, now_ms: u64) {
        let live: Vec<&FitReport> =
            reports.iter().filter(|report| report.state.is_live() && live_pids.contains(&report.pid)).collect();
        let live_fits: BTreeSet<&str> = live.iter().map(|report| report.fit.as_str()).collect();
        self.status.live_fits = u32::try_from(live_fits.len()).unwrap_or(u32::MAX);
        self.status.has_partial_save = live.iter().any(|report| report.partial);
        self.has_finished_fit |= reports.iter().any(|report| report.state == FitState::Done);
        self.has_broken_fit |= reports.iter().filter(|report| report.state.is_live()).count() > live.len();
        self.has_broken_fit |= reports.iter().any(|report| report.unfinished);
        self.awaited.take_if(|awaited| match *awaited {
            AwaitedFit::Named(fit) => reports.iter().any(|report| FitId::of(&report.fit).0 == fit),
            AwaitedFit::Any => !reports.is_empty(),
        });

        let reported: BTreeSet<&str> = reports.iter().map(|report| report.fit.as_str()).collect();
        self.fits.retain(|name, _| reported.contains(name.as_str()));
        let mut newly_saved = BTreeSet::new();
        for report in reports {
            self.note_facts(report);
            if self.note_save(report, now_ms) {
                newly_saved.insert(report.fit.as_str());
                self.note_needs(ReportedNeeds::of(report, reports));
            }
        }
        self.note_progress(reports);
        self.note_comparison(reports, &live);
        let is_spooled = reports.iter().any(|report| report.spooled);
        if !is_spooled {
            self.note_move_by_ranks(reports);
        }
        if !newly_saved.is_empty() {
            self.publish_save(&(&live_fits | &newly_saved), is_spooled);
        }
        self.update_answer(&live, now_ms);
        self.status.count_answer();
    }

    /// Takes in the last reports of a job whose processes are gone. The answer stays as it was while they lived.
    ///
    /// A fit that has not reported its end stays live, because that tells the controller that its last steps may be
    /// lost, and that its saves are still needed.
    pub fn close(mut self, reports: &[FitReport], now_ms: u64) -> Self {
        let answer = self.status.answer;
        let answered_saves = self.status.answered_saves;
        self.observe(reports, &BTreeSet::new(), now_ms);
        let unfinished = reports.iter().filter(|report| report.state.is_live());
        let interrupted: BTreeSet<&str> = unfinished.map(|report| report.fit.as_str()).collect();
        let ended_earlier = u32::from(self.has_broken_fit || self.awaited.is_some());
        self.status.live_fits = u32::try_from(interrupted.len()).unwrap_or(u32::MAX).max(ended_earlier);
        self.status.answer = answer;
        self.status.answered_saves = answered_saves;
        self
    }

    fn note_facts(&mut self, report: &FitReport) {
        self.status.step_ms = self.status.step_ms.max(report.step_ms);
        if report.state == FitState::Declined {
            self.status.remark = Some(Remark::Declined(report.reason_or_none_given()));
        }
        if self.fits.get(&report.fit).is_some_and(|fit| fit.is_inherited) {
            return;
        }
        self.note_resumption(report);
        if report.state == FitState::Training
            && let Some(reason) = &report.reason
            && self.status.remark.is_none()
        {
            let has_loaded = report.saved_step.is_some() && report.resumed_step.is_some_and(|step| step > 0);
            let reason = reason.clone();
            self.status.remark = Some(if has_loaded { Remark::Incomplete(reason) } else { Remark::NotLoaded(reason) });
        }
    }

    /// The last progress stays when the reports are gone.
    fn note_progress(&mut self, reports: &[FitReport]) {
        if !reports.is_empty() {
            let sum = reports.iter().filter_map(FitReport::progress).reduce(MapProgress::plus);
            self.status.progress = sum.map(|sum| (sum.done, sum.total, sum.left_s));
        }
    }

    /// A result outlasts its fit's report. That one is pending holds only while the fit lives.
    fn note_comparison(&mut self, reports: &[FitReport], live: &[&FitReport]) {
        let of = |report: &FitReport| Comparison::from_word(report.comparison.as_deref()?);
        let earlier = self.status.comparison.as_deref().and_then(Comparison::from_word);
        let results = reports.iter().filter_map(of).chain(earlier).filter(|each| *each != Comparison::Pending);
        let greatest = results.chain(live.iter().copied().filter_map(of)).max();
        self.status.comparison = greatest.map(|comparison| comparison.word().to_owned());
    }

    fn note_needs(&mut self, needs: ReportedNeeds) {
        match &mut self.status.needs {
            Some(known) => known.narrow(&needs),
            None => self.status.needs = Some(Box::new(needs)),
        }
    }

    /// Keeps the step at which the latest fit began. A script that starts again first passes its finished fits.
    fn note_resumption(&mut self, report: &FitReport) {
        let fit = Some(FitId::of(&report.fit).0);
        let has_just_begun = report.state.is_live() && !self.fits.contains_key(&report.fit);
        if has_just_begun || self.status.resumed_fit.is_none() {
            self.status.resumed_fit = fit;
            self.status.resumed_step = report.resumed_step;
        } else if self.status.resumed_fit == fit {
            self.status.resumed_step = report.resumed_step.or(self.status.resumed_step);
        }
    }

    /// Returns true if a report tells of a save that was not known. Another node may have asked for it.
    fn note_save(&mut self, report: &FitReport, now_ms: u64) -> bool {
        let ran_s = self.paused_ms.unwrap_or(now_ms).saturating_sub(self.running_since_ms) / 1000;
        let asked = self.status.request.map(|request| request.number);
        let fit = self.fits.entry(report.fit.clone()).or_default();
        fit.step = fit.step.max(report.resumed_step.unwrap_or(0));
        let Some(step) = report.step_of_new_save() else { return false };
        let is_answer = report.state == FitState::Saved && asked.is_some_and(|number| report.answers(number));
        let is_news = step > fit.step || (is_answer && fit.answered != asked);
        if !is_news {
            return false;
        }
        if is_answer {
            fit.answered = asked;
        }
        fit.step = fit.step.max(step);
        let bytes = report.bytes.unwrap_or(0);
        let save = CommittedSave { step, fits: 1, ran_s, bytes, took_ms: report.save_ms.unwrap_or(0) };
        fit.newest = Some(FitSave { save, at_ms: now_ms });
        true
    }

    /// Combines the newest saves of these fits, unless one of them has none.
    fn publish_save(&mut self, names: &BTreeSet<&str>, is_spooled: bool) {
        let saves: Option<Vec<FitSave>> = names.iter().map(|name| self.fits.get(*name)?.newest).collect();
        let Some(FitSave { save, at_ms }) = saves.into_iter().flatten().reduce(combine) else { return };
        self.status.settled_ms = self.status.settled_ms.max(at_ms);
        let only_fit = if names.len() == 1 { names.first() } else { None };
        self.status.last_saved_fit = only_fit.map(|name| (FitId::of(name).0, save.step));
        self.status.spool = (is_spooled && self.storage == Storage::SharedFolder).then_some(SpoolState::Waiting);
        if is_spooled || self.storage == Storage::Depot {
            self.status.undelivered = Some(save);
        } else {
            self.status.undelivered = None;
            self.status.count_save(save);
        }
    }

    /// Takes from reports without `spooled` whether the ranks have moved a spooled save themselves. If they have died
    /// instead, it is left to the node.
    fn note_move_by_ranks(&mut self, reports: &[FitReport]) {
        let (Some(SpoolState::Waiting), Some(save)) = (self.status.spool, self.status.undelivered) else { return };
        if let Some(failed) = reports.iter().find(|report| report.state == FitState::Failed) {
            self.status.record_delivery(save, Err(failed.reason_or_none_given()));
        } else if reports.iter().any(|report| report.saved_step == Some(save.step)) {
            self.status.spool = None;
            self.status.record_delivery(save, Ok(()));
        }
    }

    /// A `leave` is evaluated repeatedly, because a further fit may begin while it stands. A failure is final, and
    /// the death of the ranks changes no answer that they have given.
    fn update_answer(&mut self, live: &[&FitReport], now_ms: u64) {
        let Some(request) = self.shown_request() else { return };
        if self.status.has_failed_to_leave() {
            return;
        }
        let answer = if live.is_empty() {
            self.status.answer.or(Some(Answer::NoFit))
        } else if !live.iter().all(|report| report.answers(request.number)) {
            None
        } else if let Some(failed) = live.iter().find(|report| report.state == FitState::Failed) {
            self.status.failure = Some(failed.reason_or_none_given());
            Some(Answer::Failed)
        } else {
            Some(Answer::Saved)
        };
        self.set_answer(answer, now_ms);
    }

    fn set_answer(&mut self, answer: Option<Answer>, now_ms: u64) {
        if self.status.answer != answer {
            self.status.answer = answer;
            self.status.settled_ms = now_ms;
            self.status.count_answer();
        }
    }
}

/// Joins the saves of fits that run side by side. The oldest says how much work is safe.
fn combine(left: FitSave, right: FitSave) -> FitSave {
    let save = CommittedSave {
        step: left.save.step.min(right.save.step),
        fits: left.save.fits + right.save.fits,
        ran_s: left.save.ran_s.min(right.save.ran_s),
        bytes: left.save.bytes.saturating_add(right.save.bytes),
        took_ms: left.save.took_ms.max(right.save.took_ms),
    };
    FitSave { save, at_ms: left.at_ms.min(right.at_ms) }
}
