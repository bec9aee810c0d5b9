//! Simulates the way of sealed jobs' states to the depot and back. A *state* is a dump of memory or a training's save.
//!
//! Hosts send [`DepotRequest`]s and get [`DepotReply`]s. A state that fits its user's [`quota`] becomes a transfer on the
//! [`links`], which share their [`rates`]. Uploads wait for their [`turns`]. A node fetches a state ahead when its desired
//! document says so, which can be during the upload. That download pauses with the upload. It could overtake the upload
//! on a faster link, but the job starts only after both.

mod links;
mod quota;
mod rates;
mod spec;
mod turns;

use std::collections::{BTreeMap, VecDeque};

use gpun_core::{JobId, NodeId, prefetch::ATTEMPT_AHEAD};
use gpun_node::agent::Key;

pub use self::spec::{Depot, DepotOutcome, StateSizes};
use self::{
    links::{Links, NodeLink},
    quota::Quotas,
    rates::{DepotRates, Direction},
    turns::Turns,
};
use super::turnaround::percentile;
use crate::message::Ms;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StateKind {
    Dump,
    Save,
}

/// Why a state is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The job runs on.
    Periodic,
    /// The job's processes have ended.
    Leaving,
}

/// A host's message about one attempt.
#[derive(Debug, Clone, Copy)]
pub(super) enum DepotRequest {
    Upload(StateKind, Occasion),
    /// Stops the upload of this kind, if there is one.
    StopUpload(StateKind),
    /// Asks for the job's newest state of this kind. If there is none, the reply comes at once.
    Download(StateKind),
    /// Stops the downloads to this host, and forgets those that are complete.
    StopDownload,
    /// The job was killed while it wrote a state.
    KilledWhileSaving,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DepotReply {
    Stored(StateKind),
    NoRoom(StateKind),
    Downloaded,
    /// A fetch ahead that the planner has ordered is over, with or without the save.
    Fetched,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Transfer {
    Upload(JobId, StateKind),
    Download(JobId, StateKind, NodeId),
}

/// Tells the states of all jobs apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StateId(u64);

#[derive(Debug, Clone, Copy)]
struct Upload {
    key: Key,
    node: NodeId,
    state: StateId,
    occasion: Occasion,
    /// When the machine's owner returned, if she waits for this upload.
    awaited_since: Option<Ms>,
}

#[derive(Debug, Clone, Copy)]
struct Download {
    state: StateId,
    is_complete: bool,
    /// The attempt that waits for it. `None` means that the node fetches ahead.
    launch: Option<Key>,
    /// Whether the planner waits for it.
    is_ordered: bool,
}

#[derive(Debug)]
struct SealedJob {
    uid: u32,
    sizes: StateSizes,
    stored: BTreeMap<StateKind, StateId>,
    uploads: BTreeMap<StateKind, Upload>,
    downloads: BTreeMap<(StateKind, NodeId), Download>,
}

impl SealedJob {
    fn bytes(&self, kind: StateKind) -> u64 {
        match kind {
            StateKind::Dump => self.sizes.dump,
            StateKind::Save => self.sizes.save,
        }
    }

    /// Returns the state that the job is sending after it has left its node.
    fn leaving_state(&self, kind: StateKind) -> Option<StateId> {
        self.uploads.get(&kind).filter(|upload| upload.occasion == Occasion::Leaving).map(|upload| upload.state)
    }
}

/// The depot of one run. A call about a job that it does not know does nothing.
pub(super) struct SimDepot<'a> {
    spec: &'a Depot,
    links: Links<Transfer>,
    turns: Turns,
    quotas: Quotas,
    jobs: BTreeMap<JobId, SealedJob>,
    last_state: StateId,
    /// The machines that their owners have taken back, and since when.
    taken_back: BTreeMap<NodeId, Ms>,
    replies: VecDeque<(NodeId, Key, DepotReply)>,
    until_safe: Vec<Ms>,
    outcome: DepotOutcome,
}

impl<'a> SimDepot<'a> {
    pub(super) fn new(spec: &'a Depot) -> Self {
        Self {
            spec,
            links: Links::new(DepotRates { link: spec.link_rate, disk: spec.disk_rate }),
            turns: Turns::default(),
            quotas: Quotas::new(spec.user_bytes),
            jobs: BTreeMap::new(),
            last_state: StateId(0),
            taken_back: BTreeMap::new(),
            replies: VecDeque::new(),
            until_safe: Vec::new(),
            outcome: DepotOutcome::default(),
        }
    }

    /// Adds the job that has this index in the load.
    pub(crate) fn add_job(&mut self, id: JobId, index: usize, uid: u32) {
        let sizes = self.spec.state_sizes[index];
        self.jobs.insert(
            id,
            SealedJob { uid, sizes, stored: BTreeMap::new(), uploads: BTreeMap::new(), downloads: BTreeMap::new() },
        );
    }

    /// Removes a job that is over, with its states.
    pub(crate) fn remove_job(&mut self, id: JobId, now: Ms) {
        self.stop_upload(id, StateKind::Dump, now);
        self.stop_upload(id, StateKind::Save, now);
        self.stop_downloads(id, now, |_, _| true);
        self.quotas.release(id);
        self.jobs.remove(&id);
    }

    pub(super) fn sizes(&self, id: JobId) -> Option<StateSizes> {
        self.jobs.get(&id).map(|job| job.sizes)
    }

    pub(super) fn handle(&mut self, node: NodeId, key: Key, request: DepotRequest, now: Ms) {
        match request {
            DepotRequest::Upload(kind, occasion) => self.upload(node, key, kind, occasion, now),
            DepotRequest::StopUpload(kind) => self.stop_upload(key.job, kind, now),
            DepotRequest::Download(kind) => self.download(node, key, kind, now),
            DepotRequest::StopDownload => self.stop_downloads(key.job, now, |(_, to), _| to == node),
            DepotRequest::KilledWhileSaving if self.taken_back.contains_key(&node) => {
                self.outcome.given_up_after_grace += 1;
            }
            DepotRequest::KilledWhileSaving => {}
        }
    }

    /// Lets the one node that expects a job download the dump with which that is leaving. Repeating it changes nothing.
    pub(crate) fn fetch_dump(&mut self, id: JobId, node: NodeId, now: Ms) {
        let Some(state) = self.jobs.get(&id).and_then(|job| job.leaving_state(StateKind::Dump)) else { return };
        self.stop_downloads(id, now, |(kind, to), _| kind == StateKind::Dump && to != node);
        self.ensure_download(id, node, StateKind::Dump, state, now);
    }

    /// Carries out the planner's order to fetch the state from which a job starts next. The order may be repeated.
    pub(crate) fn fetch_state(&mut self, id: JobId, node: NodeId, is_dump: bool, now: Ms) {
        let kind = if is_dump { StateKind::Dump } else { StateKind::Save };
        let state = self.jobs.get(&id).and_then(|job| job.leaving_state(kind).or(job.stored.get(&kind).copied()));
        match state.and_then(|state| self.ensure_download(id, node, kind, state, now)) {
            Some(download) if !download.is_complete => download.is_ordered = true,
            _ => self.replies.push_back(fetched(id, node)),
        }
    }

    /// Notes that the owner of a machine has returned, who now waits for the jobs that were leaving it already.
    pub(super) fn take_back(&mut self, node: NodeId, now: Ms) {
        self.taken_back.insert(node, now);
        self.turns.note_change(now);
        for upload in self.jobs.values_mut().flat_map(|job| job.uploads.values_mut()) {
            if upload.node == node && upload.occasion == Occasion::Leaving {
                upload.awaited_since.get_or_insert(now);
            }
        }
        self.stop_downloads_to(node, now);
    }

    pub(super) fn lend(&mut self, node: NodeId) {
        self.taken_back.remove(&node);
    }

    /// Ends the transfers of a machine that has lost its power. Its jobs keep the states that they had before.
    pub(crate) fn power_off(&mut self, node: NodeId, now: Ms) {
        let mut lost = Vec::new();
        for (id, job) in &self.jobs {
            let on_node = job.uploads.iter().filter(|(_, upload)| upload.node == node);
            lost.extend(on_node.map(|(kind, upload)| (*id, *kind, upload.occasion)));
        }
        for (id, kind, occasion) in lost {
            if occasion == Occasion::Leaving {
                self.outcome.given_up_at_power_off += 1;
            }
            self.stop_upload(id, kind, now);
        }
        self.stop_downloads_to(node, now);
    }

    /// Returns when a transfer ends next, or [`Self::grant_turns`] is due.
    pub(super) fn wake(&self) -> Option<Ms> {
        self.links.next_end().into_iter().chain(self.turns.due).min()
    }

    /// Returns the next reply that is due.
    pub(crate) fn next_reply(&mut self, now: Ms) -> Option<(NodeId, Key, DepotReply)> {
        while let Some(transfer) = self.links.take_ended(now) {
            match transfer {
                Transfer::Upload(id, kind) => self.complete_upload(id, kind, now),
                Transfer::Download(id, kind, node) => self.complete_download(id, kind, node),
            }
        }
        self.replies.pop_front()
    }

    pub(super) fn finish(mut self, now: Ms) -> DepotOutcome {
        for job in self.jobs.values() {
            let awaited_since = job.uploads.values().find_map(|upload| upload.awaited_since);
            self.until_safe.extend(awaited_since.map(|since| now - since));
        }
        self.until_safe.sort_unstable();
        let used = self.links.finish(now);
        let link_rate = u128::from(self.spec.link_rate.max(1));
        DepotOutcome {
            sent_after_return: self.until_safe.len() as u64,
            median_until_safe: percentile(&self.until_safe, 50),
            longest_until_safe: self.until_safe.last().copied(),
            upload_ms: (used.uploaded / link_rate) as Ms,
            download_ms: (used.downloaded / link_rate) as Ms,
            link_full_ms: used.link_full_ms,
            disk_full_ms: used.disk_full_ms,
            ..self.outcome
        }
    }

    fn open(&mut self, transfer: Transfer, node: NodeId, bytes: u64, now: Ms) {
        let direction = match transfer {
            Transfer::Upload(..) => Direction::Up,
            Transfer::Download(..) => Direction::Down,
        };
        let rate = self.spec.node_link_rates[super::machine_of(node)];
        self.links.open(transfer, NodeLink { node, direction, rate }, bytes, now);
    }

    fn upload(&mut self, node: NodeId, key: Key, kind: StateKind, occasion: Occasion, now: Ms) {
        let Some(job) = self.jobs.get_mut(&key.job) else { return };
        let bytes = job.bytes(kind);
        if !self.quotas.reserve(key.job, job.uid, bytes, occasion) {
            match occasion {
                Occasion::Periodic => self.outcome.periodic_refused += 1,
                Occasion::Leaving => self.outcome.given_up_for_quota += 1,
            }
            return self.replies.push_back((node, key, DepotReply::NoRoom(kind)));
        }
        self.last_state.0 += 1;
        let awaited_since = if occasion == Occasion::Leaving { self.taken_back.get(&node).copied() } else { None };
        let upload = Upload { key, node, state: self.last_state, occasion, awaited_since };
        job.uploads.insert(kind, upload);
        self.open(Transfer::Upload(key.job, kind), node, bytes, now);
        if !self.spec.skips_queue {
            self.turns.enter(kind, upload, bytes, now);
        }
    }

    fn complete_upload(&mut self, id: JobId, kind: StateKind, now: Ms) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(upload) = job.uploads.remove(&kind) else { return };
        self.turns.leave(id, kind, now);
        job.stored.insert(kind, upload.state);
        if let Some(since) = upload.awaited_since
            && job.uploads.is_empty()
        {
            self.until_safe.push(now - since);
        }
        self.replies.push_back((upload.node, upload.key, DepotReply::Stored(kind)));
    }

    fn stop_upload(&mut self, id: JobId, kind: StateKind, now: Ms) {
        // The host would take a refusal that it has not seen yet for that of its next upload.
        self.replies.retain(|(_, key, reply)| key.job != id || *reply != DepotReply::NoRoom(kind));
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(upload) = job.uploads.remove(&kind) else { return };
        self.links.close(Transfer::Upload(id, kind), now);
        self.turns.leave(id, kind, now);
        if job.stored.is_empty() && job.uploads.is_empty() {
            self.quotas.release(id);
        }
        self.stop_downloads(id, now, |_, download| download.state == upload.state);
    }

    fn download(&mut self, node: NodeId, key: Key, kind: StateKind, now: Ms) {
        let state = self.jobs.get(&key.job).and_then(|job| job.stored.get(&kind).copied());
        self.stop_downloads(key.job, now, |(other, to), _| other == StateKind::Dump && to != node);
        match state.and_then(|state| self.ensure_download(key.job, node, kind, state, now)) {
            Some(download) if !download.is_complete => download.launch = Some(key),
            _ => self.replies.push_back((node, key, DepotReply::Downloaded)),
        }
    }

    /// Returns a node's download of a state. If there is none, one begins in place of that of an earlier state.
    fn ensure_download(
        &mut self,
        id: JobId,
        node: NodeId,
        kind: StateKind,
        state: StateId,
        now: Ms,
    ) -> Option<&mut Download> {
        let job = self.jobs.get_mut(&id)?;
        if job.downloads.get(&(kind, node)).is_none_or(|download| download.state != state) {
            let download = Download { state, is_complete: false, launch: None, is_ordered: false };
            job.downloads.insert((kind, node), download);
            let bytes = job.bytes(kind);
            let is_arriving = job.uploads.get(&kind).is_some_and(|upload| upload.state == state);
            let transfer = Transfer::Download(id, kind, node);
            self.links.close(transfer, now);
            self.open(transfer, node, bytes, now);
            if is_arriving {
                // A node expects the job, so its upload has become more urgent.
                self.turns.note_change(now);
                if self.links.is_paused(Transfer::Upload(id, kind)) {
                    self.links.pause(transfer, now);
                }
            }
        }
        self.jobs.get_mut(&id)?.downloads.get_mut(&(kind, node))
    }

    fn complete_download(&mut self, id: JobId, kind: StateKind, node: NodeId) {
        let Some(download) = self.jobs.get_mut(&id).and_then(|job| job.downloads.get_mut(&(kind, node))) else {
            return;
        };
        download.is_complete = true;
        self.replies.extend(download.launch.take().map(|key| (node, key, DepotReply::Downloaded)));
        if std::mem::take(&mut download.is_ordered) {
            self.replies.push_back(fetched(id, node));
        }
    }

    /// Removes the downloads of a job that `is_stopped` selects. A fetch that fails counts as over.
    fn stop_downloads(&mut self, id: JobId, now: Ms, is_stopped: impl Fn((StateKind, NodeId), &Download) -> bool) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        for ((kind, node), download) in job.downloads.extract_if(.., |key, download| is_stopped(*key, download)) {
            self.links.close(Transfer::Download(id, kind, node), now);
            if download.is_ordered {
                self.replies.push_back(fetched(id, node));
            }
        }
    }

    /// Removes the downloads of a machine that leaves. It gets the planner's orders again when it is back.
    fn stop_downloads_to(&mut self, node: NodeId, now: Ms) {
        for (id, job) in &mut self.jobs {
            for ((kind, _), _) in job.downloads.extract_if(.., |(_, to), _| *to == node) {
                self.links.close(Transfer::Download(*id, kind, node), now);
            }
        }
    }
}

fn fetched(job: JobId, node: NodeId) -> (NodeId, Key, DepotReply) {
    (node, Key { job, attempt: ATTEMPT_AHEAD }, DepotReply::Fetched)
}
