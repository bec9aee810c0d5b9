//! Lets a node fetch a GPU job's image and data folders before the job is placed there, so that the job neither holds
//! its GPUs nor is billed for them during a long download. The same goes for a sealed GPU job's checkpoint, and for the save
//! of any sealed training. A node that [expects](crate::arrival) a training gets the order while the save is being sent.
//!
//! The planner orders the fetch with [`crate::Command::FetchImage`]. The node finds the order in its desired document,
//! and reports [`crate::command::JobEvent::ImageFetched`] when it is over.
//!
//! The record is only advice. A launch fetches whatever its node lacks, and reports what goes wrong with that. So a
//! fetch that fails or takes too long counts as over, and the state need not learn when a node removes an image.

use minicbor::{Decode, Encode};

use crate::{Attempt, Digest, JobId, TimeMs, depot::PinnedImage, job::Job, need::NodeRequirements, node::Node};

/// The attempt by which a node names a job to the depot, and in its report, while it fetches ahead.
pub const ATTEMPT_AHEAD: Attempt = Attempt(u32::MAX);

/// A smaller download is left to the launch, which is quicker than a round through the log.
pub const AHEAD_BYTES_MIN: u64 = 16 << 20;

/// The longest time for which a job waits for a fetch.
const FETCH_MAX_S: u64 = 3600;

/// After this time a node may well have removed an image or a data folder, and is asked to fetch it again.
pub(crate) const REMEMBERED_S: u64 = 86_400;

/// The most fetches that are recorded for a node.
const FETCHES_MAX: usize = 16;

/// An order to a node to fetch a job's image and data folders. Nodes keep those of their users apart.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ImageFetch {
    /// The job by whose right the node asks the depot.
    #[n(0)]
    pub job: JobId,
    #[n(1)]
    pub uid: u32,
    /// See [`PinnedImage::digest`].
    #[n(2)]
    pub digest: Digest,
    /// See [`PinnedImage::is_sent`].
    #[n(3)]
    pub is_sent: bool,
    #[n(4)]
    pub ordered: TimeMs,
    #[n(5)]
    pub is_over: bool,
    /// The [`crate::depot::DataFolder::list`] of each of the job's data folders, without repeats.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub lists: Vec<Digest>,
    /// The attempt whose last save or checkpoint the node fetches too.
    #[n(7)]
    pub save_of: Option<Attempt>,
}

impl Default for ImageFetch {
    fn default() -> Self {
        Self {
            job: JobId(0),
            uid: 0,
            digest: Digest([0; 32]),
            is_sent: false,
            ordered: TimeMs(0),
            is_over: false,
            lists: Vec::new(),
            save_of: None,
        }
    }
}

impl ImageFetch {
    /// Returns true if the fetch includes the save or the checkpoint from which `job` starts next.
    pub fn has_save_of(&self, job: &Job) -> bool {
        self.job == job.id && self.save_of == Some(job.attempt)
    }

    /// Returns true while the node is assumed to have the image, or to be fetching it.
    pub fn is_recent(&self, now: TimeMs) -> bool {
        now.since_s(self.ordered) < REMEMBERED_S
    }

    fn is_awaited(&self, now: TimeMs) -> bool {
        !self.is_over && now.since_s(self.ordered) < FETCH_MAX_S
    }
}

/// The step that a job's image and data need on a node before the job is placed there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchNeed {
    Nothing,
    /// A fetch has to be ordered.
    Order,
    /// The fetch that was ordered at this time has to end.
    Wait(TimeMs),
}

impl Job {
    /// Returns the job's image if nodes fetch it ahead, together with the job's data folders and its save. The components
    /// of a heterogeneous job do not wait for that, and neither does a job whose client would give up meanwhile.
    pub fn image_to_fetch_ahead(&self) -> Option<&PinnedImage> {
        self.fetchable_image().filter(|image| self.has_large_inputs(image) || self.has_state_to_fetch())
    }

    pub(crate) fn fetchable_image(&self) -> Option<&PinnedImage> {
        let can_wait = self.het.is_none() && !self.spec.immediate;
        self.spec.image.as_deref().filter(|image| image.is_there && can_wait)
    }

    fn has_large_inputs(&self, image: &PinnedImage) -> bool {
        let data_bytes = self.spec.workspace.as_ref().map_or(0, |workspace| workspace.data_bytes());
        image.bytes.saturating_add(data_bytes) >= AHEAD_BYTES_MIN && self.spec.wants_gpus()
    }

    /// Returns true if the job is a training whose saves go to the depot.
    pub fn saves_to_depot(&self) -> bool {
        self.spec.is_sealed() && self.is_known_training()
    }

    /// Returns the size of the save from which the job starts next, or 0 unless that is worth fetching ahead.
    pub fn save_bytes_to_fetch(&self) -> u64 {
        let save = self.training_save().filter(|_| self.spec.is_sealed() && self.checkpoint.is_none());
        save.map(|save| save.bytes).filter(|bytes| *bytes >= AHEAD_BYTES_MIN).unwrap_or(0)
    }

    /// Returns the size of the checkpoint with which the job waits, or 0 unless that is worth fetching ahead.
    fn checkpoint_bytes_to_fetch(&self) -> u64 {
        let Some(checkpoint) = self.checkpoint.as_ref().filter(|saved| saved.bytes >= AHEAD_BYTES_MIN) else {
            return 0;
        };
        if self.spec.is_sealed() && self.spec.wants_gpus() && !self.holds_resources() { checkpoint.bytes } else { 0 }
    }

    /// Returns true if the job starts next from a save or a checkpoint that is worth fetching ahead.
    pub fn has_state_to_fetch(&self) -> bool {
        self.save_bytes_to_fetch() > 0 || self.checkpoint_bytes_to_fetch() > 0
    }
}

/// The part of a job's image, data folders and state that a node is not known to have.
#[derive(Default)]
struct Lacking {
    /// The bytes for which no fetch has been ordered.
    unordered_bytes: u64,
    /// The bytes that are being fetched.
    awaited_bytes: u64,
    /// When the last of those fetches was ordered.
    last_ordered: Option<TimeMs>,
}

impl Lacking {
    /// Counts an image or a folder, given the first recent fetch that includes it.
    fn add(&mut self, bytes: u64, fetch: Option<&ImageFetch>, now: TimeMs) {
        match fetch {
            None => self.unordered_bytes = self.unordered_bytes.saturating_add(bytes),
            Some(fetch) if fetch.is_awaited(now) => {
                self.awaited_bytes = self.awaited_bytes.saturating_add(bytes);
                self.last_ordered = self.last_ordered.max(Some(fetch.ordered));
            }
            Some(_) => {}
        }
    }
}

impl Node {
    pub fn fetch_need(&self, job: &Job, now: TimeMs) -> FetchNeed {
        let Some(image) = job.image_to_fetch_ahead() else { return FetchNeed::Nothing };
        if !self.inventory.fetches_ahead || !self.takes_jobs() {
            return FetchNeed::Nothing;
        }
        let lacking = self.lacking(job, image, now);
        if lacking.unordered_bytes >= AHEAD_BYTES_MIN && self.has_room_for_fetch(now) {
            return FetchNeed::Order;
        }
        match lacking.last_ordered {
            Some(ordered) if lacking.awaited_bytes >= AHEAD_BYTES_MIN => FetchNeed::Wait(ordered),
            _ => FetchNeed::Nothing,
        }
    }

    /// Returns true if a fetch for this job includes its checkpoint. A node that expects the job has that already.
    pub fn fetches_checkpoint_of(&self, job: &Job) -> bool {
        job.checkpoint_bytes_to_fetch() > 0
            && self.inventory.fetches_saves
            && self.arrival_of(job.id).is_none()
            && NodeRequirements::of(job).admits(&self.inventory)
    }

    fn state_bytes_to_fetch(&self, job: &Job) -> u64 {
        if self.fetches_checkpoint_of(job) {
            return job.checkpoint_bytes_to_fetch();
        }
        if self.inventory.fetches_saves { job.save_bytes_to_fetch() } else { 0 }
    }

    pub(crate) fn has_room_for_fetch(&self, now: TimeMs) -> bool {
        self.fetches.iter().filter(|fetch| fetch.is_awaited(now)).count() < FETCHES_MAX
    }

    /// Returns the size of the downloads for which a job waits before it is placed on the node.
    pub fn bytes_to_fetch(&self, job: &Job, now: TimeMs) -> u64 {
        let Some(image) = job.image_to_fetch_ahead() else { return 0 };
        let lacking = self.lacking(job, image, now);
        lacking.unordered_bytes.saturating_add(lacking.awaited_bytes)
    }

    fn lacking(&self, job: &Job, image: &PinnedImage, now: TimeMs) -> Lacking {
        let uid = job.owner.uid;
        // Another job's fetch may have brought the image long before it has that job's save.
        let is_of_use = |fetch: &ImageFetch| fetch.job == job.id || fetch.is_over || fetch.save_of.is_none();
        let fetches = self.fetches.iter().filter(|fetch| fetch.uid == uid && fetch.is_recent(now) && is_of_use(fetch));
        let mut lacking = Lacking::default();
        let state_bytes = self.state_bytes_to_fetch(job);
        if state_bytes > 0 {
            lacking.add(state_bytes, fetches.clone().find(|fetch| fetch.has_save_of(job)), now);
        } else if !job.has_large_inputs(image) {
            return lacking;
        }
        lacking.add(image.bytes, fetches.clone().find(|fetch| fetch.digest == image.digest), now);
        for folder in job.spec.distinct_data_folders() {
            if !self.has_cached(uid, folder.list, now) {
                lacking.add(folder.bytes, fetches.clone().find(|fetch| fetch.lists.contains(&folder.list)), now);
            }
        }
        lacking
    }

    /// Returns the fetches that the node must carry out. A node that is drained or taken back has none.
    pub fn open_fetches(&self) -> impl Iterator<Item = &ImageFetch> {
        let takes_jobs = self.takes_jobs();
        self.fetches.iter().filter(move |fetch| takes_jobs && !fetch.is_over)
    }

    /// Records an order, if need be in place of the oldest one for which no job waits.
    pub(crate) fn add_fetch(&mut self, new: ImageFetch) {
        let now = new.ordered;
        self.fetches.retain(|fetch| fetch.is_recent(now));
        if self.fetches.len() >= FETCHES_MAX
            && let Some(oldest) = self.fetches.iter().position(|fetch| !fetch.is_awaited(now))
        {
            self.fetches.remove(oldest);
        }
        self.fetches.push(new);
    }
}
