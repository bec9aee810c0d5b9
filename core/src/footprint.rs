//! How much memory and disk the jobs of each user take, so that no user fills the controller.
//!
//! A job's share is measured once, when it is entered or its request changes, and stands in its record. The sums are derived from
//! the records. A blob counts once for each user who has it, whatever the number of jobs.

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

/// About what any job takes in memory, in bytes.
const JOB_BYTES: usize = 2048;
/// About what any step takes in memory, in bytes.
const STEP_BYTES: usize = 512;
/// What an item of a list takes in memory besides its text, in bytes.
const ITEM_BYTES: usize = 40;

/// What one job takes, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Footprint {
    /// Its record in memory.
    #[n(0)]
    pub record: u32,
    /// Its script.
    #[n(1)]
    pub script: u32,
    /// Its environment.
    #[n(2)]
    pub environment: u32,
    /// The long parts of its request.
    #[n(3)]
    pub long: u32,
}

impl Footprint {
    /// True for jobs that were taken before this was measured.
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// The blobs of a job with their lengths.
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

/// A blob of one user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlobUse {
    /// How many of the user's jobs have it.
    pub jobs: u32,
    /// Its length. The same for all users.
    pub bytes: u32,
}

impl JobSpec {
    /// About what a job with this request takes in memory, in bytes.
    pub fn footprint(&self) -> u32 {
        let names =
            [&self.partitions, &self.features, &self.node_list, &self.exclude, &self.container_mounts, &self.args];
        let more = [&self.prefer, &self.batch_features];
        let gres = [&self.gres, &self.gres_total, &self.gres_per_task, &self.gres_per_socket];
        let items = names.into_iter().chain(more).map(Vec::len).sum::<usize>()
            + gres.into_iter().map(Vec::len).sum::<usize>()
            + self.feature_sets.iter().map(|set| 1 + set.len()).sum::<usize>()
            + self.licenses.len()
            // They stand in the request and in the job.
            + self.dependency.as_ref().map_or(0, |dependency| 2 * dependency.conditions.len())
            + self.array.as_ref().map_or(0, |array| array.tasks.ranges().len());
        bytes(JOB_BYTES + encoded_len(self) + ITEM_BYTES * items)
    }
}

impl Job {
    /// Its blobs with their lengths.
    pub(crate) fn blob_sizes(&self) -> impl Iterator<Item = (Digest, u32)> {
        self.footprint.blobs(self.script, self.environment, self.spec.long)
    }

    /// The digests of what it has in the store.
    pub fn blobs(&self) -> impl Iterator<Item = Digest> {
        self.blob_sizes().map(|(digest, _)| digest)
    }
}

impl Step {
    /// About what it takes in memory, in bytes.
    pub(crate) fn footprint(&self) -> u64 {
        let line = self.record.submit_line.as_ref().map_or(0, String::len);
        (STEP_BYTES + self.record.name.len() + line) as u64
    }
}

impl State {
    /// What the jobs of a user take in memory and in the store, in bytes. Those that ended count until they leave the queue.
    pub fn bytes_of(&self, uid: u32) -> u64 {
        self.derived.bytes_of.get(&uid).copied().unwrap_or(0)
    }

    /// True if the bytes of a blob are kept, so that a submission need not bring them.
    pub fn has_blob(&self, digest: &Digest) -> bool {
        self.blob_bytes(digest).is_some()
    }

    /// The same, quicker where this user has a job with it.
    pub(crate) fn has_blob_for(&self, uid: u32, digest: &Digest) -> bool {
        self.derived.blob_uses.contains_key(&(*digest, uid)) || self.has_blob(digest)
    }

    fn blob_bytes(&self, digest: &Digest) -> Option<u32> {
        self.derived.blob_uses.range((*digest, 0)..=(*digest, u32::MAX)).next().map(|(_, one)| one.bytes)
    }

    /// What a new job takes. Blobs that its owner does not have yet go to `new`, each once, if users have a limit at all.
    pub(crate) fn measure(&self, submit: &Submit, spec: &JobSpec, new: &mut Vec<(Digest, u32)>) -> Footprint {
        let sent = |digest| submit.blobs.iter().find(|blob| blob.digest == digest).map(|blob| bytes(blob.bytes.len()));
        let is_limited = self.settings().user_bytes_max.is_some();
        let mut size = |digest: Digest| {
            if let Some(size) = sent(digest).filter(|_| !is_limited) {
                return size;
            }
            if let Some(has) = self.derived.blob_uses.get(&(digest, submit.owner.uid)) {
                return has.bytes;
            }
            let size = sent(digest).or_else(|| self.blob_bytes(&digest)).unwrap_or(0);
            if !new.iter().any(|(one, _)| *one == digest) {
                new.push((digest, size));
            }
            size
        };
        Footprint {
            record: spec.footprint(),
            script: size(submit.script),
            environment: size(submit.environment),
            long: spec.long.map_or(0, size),
        }
    }

    /// Refuses to let a user have more than the settings allow. Operators may, and may let others.
    pub(crate) fn admit_bytes(&self, who: u32, owner: u32, more: u64) -> Result<(), Refusal> {
        let Some(most) = self.settings().user_bytes_max else { return Ok(()) };
        let has = self.bytes_of(owner);
        if has.saturating_add(more) <= most || is_operator(self, &Identity { uid: who, gid: 0 }) {
            return Ok(());
        }
        let text = format!(
            "the user's jobs take {has} bytes, this needs {more} more, and {most} are allowed: try again when some have left the \
             queue, or ask an operator to raise max_user_mib"
        );
        Err(Refusal::UserFull { what: text })
    }

    /// Enters the blobs of a job.
    pub(crate) fn use_blobs(&mut self, job: &Job) {
        let uid = job.owner.uid;
        for (digest, bytes) in job.blob_sizes() {
            let one = self.derived.blob_uses.entry((digest, uid)).or_insert(BlobUse { jobs: 0, bytes });
            one.jobs += 1;
            if one.jobs == 1 {
                self.add_bytes(uid, u64::from(bytes));
            }
        }
    }

    /// Lets go of the blobs of a job. The bytes stay for as long as the history names them.
    pub(crate) fn release_blobs(&mut self, job: &Job) {
        let uid = job.owner.uid;
        for digest in job.blobs() {
            let Some(one) = self.derived.blob_uses.get_mut(&(digest, uid)) else { continue };
            one.jobs -= 1;
            let BlobUse { jobs, bytes } = *one;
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

fn bytes(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
