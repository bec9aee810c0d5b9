//! Counts the memory and disk space that each user's jobs take, so that no user can fill the controller.
//!
//! A job is measured when it is submitted or its request changes, and the result is stored in its record. The sums are
//! derived from the records. A blob counts once for each user who has it, however many jobs refer to it.

use minicbor::{Decode, Encode};

use crate::{
    Digest, Refusal, State,
    authz::is_operator,
    command::{Identity, Submit},
    job::Job,
    mirror::encoded_len,
    spec::JobSpec,
    step::Step,
};

/// Roughly the bytes that any job takes in memory.
///
/// These estimates are stored with jobs and decide refusals, so changing one needs a new entry version.
const JOB_BYTES: usize = 2048;
/// Roughly the bytes that any step takes in memory.
const STEP_BYTES: usize = 512;
/// The bytes that an item of a list takes in memory besides its text.
const ITEM_BYTES: usize = 40;
/// Roughly the bytes that the report of one node about its trainings takes in memory, with the text of a problem.
const TRAINING_PART_BYTES: usize = 512;

/// The space that one job takes, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Footprint {
    /// The record in memory. The other fields are blobs in the store.
    #[n(0)]
    pub record: u32,
    #[n(1)]
    pub script: u32,
    #[n(2)]
    pub environment: u32,
    /// The long parts of the request: see [`crate::long_parts`].
    #[n(3)]
    pub long: u32,
}

impl Footprint {
    /// Returns whether the job was accepted by a version that did not measure it.
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// Pairs the digests of a job's blobs with their lengths.
    pub(crate) fn blobs(
        self,
        script: Digest,
        environment: Digest,
        long: Option<Digest>,
    ) -> impl Iterator<Item = (Digest, u32)> {
        let long = long.map(|digest| (digest, self.long));
        [(script, self.script), (environment, self.environment)].into_iter().chain(long)
    }
}

/// A user's use of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlobUse {
    /// The number of the user's jobs that refer to the blob.
    pub jobs: u32,
    /// The length of the blob, which is the same for all users.
    pub bytes: u32,
}

impl JobSpec {
    /// Estimates the bytes that a job with this request takes in memory.
    pub fn footprint(&self) -> u32 {
        let names =
            [&self.partitions, &self.features, &self.node_list, &self.exclude, &self.container_mounts, &self.args];
        let more = [&self.prefer, &self.batch_features];
        let gres = [&self.gres, &self.gres_total, &self.gres_per_task, &self.gres_per_socket];
        let items = names.into_iter().chain(more).map(Vec::len).sum::<usize>()
            + gres.into_iter().map(Vec::len).sum::<usize>()
            + self.feature_sets.iter().map(|set| 1 + set.len()).sum::<usize>()
            + self.licenses.len()
            // A data folder has a path and a digest.
            + 2 * self.data_folders().len()
            // Conditions are stored both in the request and in the job.
            + self.dependency.as_ref().map_or(0, |dependency| 2 * dependency.conditions.len())
            + self.array.as_ref().map_or(0, |array| array.tasks.ranges().len());
        let training_parts = if self.saves_training() { self.nodes_min() as usize } else { 0 };
        clamp_to_u32(JOB_BYTES + encoded_len(self) + ITEM_BYTES * items + TRAINING_PART_BYTES * training_parts)
    }
}

impl Job {
    /// Returns the digests and lengths of the job's blobs.
    pub(crate) fn blob_sizes(&self) -> impl Iterator<Item = (Digest, u32)> {
        self.footprint.blobs(self.script, self.environment, self.spec.long)
    }

    /// Returns the digests of the job's blobs in the store.
    pub fn blobs(&self) -> impl Iterator<Item = Digest> {
        self.blob_sizes().map(|(digest, _)| digest)
    }
}

impl Step {
    /// Estimates the bytes that the step takes in memory.
    pub(crate) fn footprint(&self) -> u64 {
        let line = self.record.submit_line.as_ref().map_or(0, String::len);
        let requests = self.record.gres_per_node.iter().map(|request| ITEM_BYTES + encoded_len(request)).sum::<usize>();
        (STEP_BYTES + self.record.name.len() + line + requests) as u64
    }
}

impl State {
    /// Returns the bytes that a user's jobs take in memory and in the store. Ended jobs count until they are purged.
    pub fn bytes_of(&self, uid: u32) -> u64 {
        self.derived.bytes_of.get(&uid).copied().unwrap_or(0)
    }

    /// Returns whether a job in the state refers to a blob, so that a submission need not include it.
    pub fn has_blob(&self, digest: &Digest) -> bool {
        self.blob_bytes(digest).is_some()
    }

    /// Returns the same as [`State::has_blob`], but faster if this user has a job with the blob.
    pub(crate) fn has_blob_for(&self, uid: u32, digest: &Digest) -> bool {
        self.derived.blob_uses.contains_key(&(*digest, uid)) || self.has_blob(digest)
    }

    fn blob_bytes(&self, digest: &Digest) -> Option<u32> {
        self.derived.blob_uses.range((*digest, 0)..=(*digest, u32::MAX)).next().map(|(_, usage)| usage.bytes)
    }

    /// Returns the footprint of one component of a submission.
    ///
    /// Blobs that the owner does not have yet are added to `new_blobs` with their lengths, each once. That list is
    /// complete only if users have a limit.
    pub(crate) fn measure(&self, submit: &Submit, spec: &JobSpec, new_blobs: &mut Vec<(Digest, u32)>) -> Footprint {
        Footprint {
            record: spec.footprint(),
            script: self.measure_blob(submit, submit.script, new_blobs),
            environment: self.measure_blob(submit, submit.environment, new_blobs),
            long: spec.long.map_or(0, |digest| self.measure_blob(submit, digest, new_blobs)),
        }
    }

    fn measure_blob(&self, submit: &Submit, digest: Digest, new_blobs: &mut Vec<(Digest, u32)>) -> u32 {
        let included =
            submit.blobs.iter().find(|blob| blob.digest == digest).map(|blob| clamp_to_u32(blob.bytes.len()));
        // Without a limit it does not matter whether the blob is new, which saves the look-ups.
        if let Some(size) = included
            && self.settings().user_bytes_max.is_none()
        {
            return size;
        }
        if let Some(usage) = self.derived.blob_uses.get(&(digest, submit.owner.uid)) {
            return usage.bytes;
        }
        let size = included.or_else(|| self.blob_bytes(&digest)).unwrap_or(0);
        if !new_blobs.iter().any(|(known, _)| *known == digest) {
            new_blobs.push((digest, size));
        }
        size
    }

    /// Refuses to add `more` bytes to the jobs of `owner` if that exceeds the limit, unless `who` is an operator.
    pub(crate) fn admit_bytes(&self, who: u32, owner: u32, more: u64) -> Result<(), Refusal> {
        let Some(most) = self.settings().user_bytes_max else { return Ok(()) };
        let has = self.bytes_of(owner);
        // `is_operator` reads only the uid, so the gid grants nothing.
        if has.saturating_add(more) <= most || is_operator(self, &Identity { uid: who, gid: 0 }) {
            return Ok(());
        }
        let text = format!(
            "the user's jobs take {has} bytes, this needs {more} more, and {most} are allowed: try again when some have left the \
             queue, or ask an operator to raise max_user_mib"
        );
        Err(Refusal::UserFull { what: text })
    }

    /// Counts a job's references to its blobs. A user's first reference adds the blob to that user's bytes.
    pub(crate) fn use_blobs(&mut self, job: &Job) {
        let uid = job.owner.uid;
        for (digest, bytes) in job.blob_sizes() {
            let usage = self.derived.blob_uses.entry((digest, uid)).or_insert(BlobUse { jobs: 0, bytes });
            usage.jobs += 1;
            if usage.jobs == 1 {
                self.add_bytes(uid, u64::from(bytes));
            }
        }
    }

    /// Undoes [`State::use_blobs`]. The blobs stay in the store for as long as the history refers to them.
    pub(crate) fn release_blobs(&mut self, job: &Job) {
        let uid = job.owner.uid;
        for digest in job.blobs() {
            let Some(usage) = self.derived.blob_uses.get_mut(&(digest, uid)) else { continue };
            usage.jobs -= 1;
            let BlobUse { jobs, bytes } = *usage;
            if jobs == 0 {
                self.derived.blob_uses.remove(&(digest, uid));
                self.remove_bytes(uid, u64::from(bytes));
            }
        }
    }

    pub(crate) fn add_bytes(&mut self, uid: u32, bytes: u64) {
        if bytes > 0 {
            *self.derived.bytes_of.entry(uid).or_insert(0) += bytes;
        }
    }

    pub(crate) fn remove_bytes(&mut self, uid: u32, bytes: u64) {
        let left = self.bytes_of(uid).saturating_sub(bytes);
        if left == 0 {
            self.derived.bytes_of.remove(&uid);
        } else {
            self.derived.bytes_of.insert(uid, left);
        }
    }
}

fn clamp_to_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
