//! Finds another machine to deliver a sealed job's files when the one that does so is away.
//!
//! The depot asks the trusted machines one after the other. The first that finds the job's
//! [`Workspace::location`](crate::depot::Workspace::location) under the same paths replaces the absent one for good.
//! A job is *stranded* while no machine has it. ADR 0049 has the reasons.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use crate::{
    State, TimeMs,
    job::Job,
    node::{Liveness, Node},
    spec::JobSpec,
};

const ANSWER_WAIT_S: u64 = 30;

/// A machine that has declined is asked again after this time, which doubles up to [`RETRY_MAX_S`].
const RETRY_MIN_S: u64 = 60;
const RETRY_MAX_S: u64 = 3600;

/// The search for a job's next delivering machine. It is emptied when the search ends.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Handover {
    /// The delivering machine was removed. One that joins under its name must prove that it has the folder.
    #[n(0)]
    pub(crate) is_removed: bool,
    #[n(1)]
    pub(crate) asked: Option<AskedNode>,
    /// By the node's name.
    #[n(2)]
    pub declined: BTreeMap<String, Decline>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct AskedNode {
    #[n(0)]
    name: String,
    #[n(1)]
    since: TimeMs,
}

/// A machine's last refusal to deliver a job's files.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Decline {
    #[n(0)]
    pub why: String,
    #[n(1)]
    at: TimeMs,
    #[n(2)]
    retry_s: u64,
}

/// A step of the search, which the depot reports. The first field is a node's name.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum HandoverStep {
    #[n(0)]
    Ask(#[n(0)] String),
    /// The node cannot deliver, for this reason.
    #[n(1)]
    Decline(#[n(0)] String, #[n(1)] String),
    /// The node has the same folder and user.
    #[n(2)]
    Accept(#[n(0)] String),
    /// The delivering machine is back.
    #[n(3)]
    End,
}

/// The way in which a job's delivering machine is away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    Silent,
    /// An operator has set it down, and the log does not say whether its daemon still runs.
    SetDown,
    Removed,
}

impl Handover {
    pub(crate) fn ask(&mut self, node: &str, now: TimeMs) {
        self.asked = Some(AskedNode { name: node.to_owned(), since: now });
    }

    pub(crate) fn decline(&mut self, why: String, now: TimeMs) {
        let Some(AskedNode { name, .. }) = self.asked.take() else { return };
        let retry_s = self.declined.get(&name).map_or(RETRY_MIN_S, |last| RETRY_MAX_S.min(2 * last.retry_s));
        self.declined.insert(name, Decline { why, at: now, retry_s });
    }
}

impl JobSpec {
    /// Returns the paths that a sync agent writes: the working folder, and then the patterns of the output files,
    /// which may be relative to it.
    pub fn delivery_paths(&self, user: &str) -> Vec<String> {
        let patterns = [&self.std_out, &self.std_err].into_iter().flatten().filter(|path| *path != "/dev/null");
        let outputs = patterns.map(|path| path.replace("%u", user));
        [self.work_dir.clone()].into_iter().chain(outputs).collect()
    }
}

impl Job {
    /// Returns the node that may write a sealed job's files at home. There is none after that node's removal.
    pub fn delivering_node(&self) -> Option<&str> {
        let is_removed = self.handover.as_ref().is_some_and(|handover| handover.is_removed);
        self.spec.workspace.as_ref().filter(|_| !is_removed).map(|workspace| workspace.porter.as_str())
    }

    /// Returns the node that has to say whether it has the job's folder.
    pub fn asked_node(&self) -> Option<&str> {
        let asked = self.handover.as_ref()?.asked.as_ref()?;
        (!self.is_settled()).then_some(&asked.name)
    }

    fn decline_of(&self, node: &Node) -> Option<&Decline> {
        self.handover.as_ref()?.declined.get(&node.name)
    }
}

impl State {
    /// Returns the sealed jobs that have files to deliver, now or later.
    pub fn unsettled_sealed_jobs(&self) -> impl Iterator<Item = &Job> {
        self.derived.unsettled_sealed.iter().filter_map(|id| self.job(*id)).map(|job| &**job)
    }

    /// Returns the sealed jobs, ended or not, whose machine is away and whose folder no other machine has.
    pub fn stranded_jobs(&self) -> impl Iterator<Item = &Job> {
        self.unsettled_sealed_jobs().filter(|job| self.is_stranded(job))
    }

    pub fn is_stranded(&self, job: &Job) -> bool {
        !job.is_settled()
            && self.delivery_absence(job).is_some()
            && self.delivery_candidates(job).all(|node| job.decline_of(node).is_some())
    }

    /// Returns `None` unless the job is sealed and its delivering machine is away.
    pub fn delivery_absence(&self, job: &Job) -> Option<Absence> {
        job.spec.workspace.as_ref()?;
        match job.delivering_node().and_then(|name| self.node_named(name)).filter(|node| !node.dismissed) {
            None => Some(Absence::Removed),
            Some(node) if node.liveness == Liveness::Up => None,
            Some(node) if node.silent => Some(Absence::Silent),
            Some(_) => Some(Absence::SetDown),
        }
    }

    /// Returns the nodes that may be asked for a job's folder. Without a recorded location, none could prove to have it.
    pub fn delivery_candidates(&self, job: &Job) -> impl Iterator<Item = &Node> {
        let has_location = job.spec.workspace.as_ref().is_some_and(|workspace| workspace.location.is_some());
        self.nodes().map(|node| &**node).filter(move |node| {
            let is_present = node.liveness == Liveness::Up && !node.dismissed;
            has_location && is_present && !node.inventory.apart && self.can_run_sync_agent(node)
        })
    }

    pub fn may_take_over(&self, job: &Job, name: &str) -> bool {
        self.delivery_absence(job).is_some() && self.delivery_candidates(job).any(|node| node.name == name)
    }

    /// Returns the step that is due for one of [`State::unsettled_sealed_jobs`], other than a node's answer.
    pub fn next_handover_step(&self, job: &Job, now: TimeMs) -> Option<HandoverStep> {
        let handover = job.handover.as_deref();
        if self.delivery_absence(job).is_none() {
            return handover.is_some_and(|handover| *handover != Handover::default()).then_some(HandoverStep::End);
        }
        if let Some(asked) = handover.and_then(|handover| handover.asked.as_ref()) {
            let why = "no answer came; the node's log may say why";
            let is_overdue = now.since_s(asked.since) >= ANSWER_WAIT_S;
            return is_overdue.then(|| HandoverStep::Decline(asked.name.clone(), why.to_owned()));
        }
        let is_due = |node: &&Node| job.decline_of(node).is_none_or(|last| now.since_s(last.at) >= last.retry_s);
        let next =
            self.delivery_candidates(job).filter(is_due).min_by_key(|node| job.decline_of(node).map(|last| last.at))?;
        Some(HandoverStep::Ask(next.name.clone()))
    }
}
