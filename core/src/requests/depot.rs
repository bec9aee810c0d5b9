//! References to a job's data in the depot: its image, and the workspace that makes it a sealed job.
//!
//! The data itself is not in the state. A *sync agent* is the process on the submitting machine that copies a user's
//! workspaces to the depot and delivers the jobs' output and results. The depot reports its progress as [`DepotEvent`].

use minicbor::{Decode, Encode};

use crate::{
    Digest, JobId, NodeId, State,
    cuda::CudaVersion,
    handover::HandoverStep,
    job::{Job, JobState, Owner},
    spec::JobSpec,
};

pub use crate::depot_store::{CatalogOwner, ManifestName, StoreClaim};
pub use crate::primary::DepotPrimary;
pub use crate::project::{DataAccess, DataFolder, EnvironmentKind, ProgramEnvironment};

/// A job's image, resolved at submission, so that every task, restart and restore gets the same bytes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PinnedImage {
    /// The SHA-256 of the image's manifest or index. For an uploaded image, the digest of its list of files.
    #[n(0)]
    pub digest: Digest,
    /// The download size for one architecture.
    #[n(1)]
    pub bytes: u64,
    /// The architectures for which the depot has the image, as `uname` names them. Empty if they are unknown.
    #[n(2)]
    pub architectures: Vec<String>,
    /// Whether the image is a file or folder that its user uploaded, instead of coming from a registry.
    #[n(3)]
    pub is_sent: bool,
    /// Whether the depot has the complete image.
    #[n(4)]
    pub is_there: bool,
    /// The CUDA version that the image asks for, from [`CudaVersion::required_by`].
    #[n(5)]
    pub cuda: Option<CudaVersion>,
}

/// The depot's copy of a job's working folder, and the other folders that the job takes along.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Workspace {
    /// The name of the node whose machine has the folder, and which runs the sync agent.
    #[n(0)]
    pub porter: String,
    /// The digest of the copy's list of files. `None` until the copy is taken, which waits for the job's dependency.
    #[n(1)]
    pub list: Option<Digest>,
    /// The total size of the files.
    #[n(2)]
    pub bytes: u64,
    /// The data folders. They are sent at submission, and stay the same when `list` is taken later or again.
    #[cbor(n(3), default, skip_if = "Vec::is_empty")]
    pub folders: Vec<DataFolder>,
    #[n(4)]
    pub environment: Option<ProgramEnvironment>,
    /// The time between two copies of the running job's workspace. 0 means never, and `None` leaves it to
    /// [`State::workspace_interval_on`].
    #[n(5)]
    pub every_s: Option<u64>,
    /// Identifies the storage behind [`JobSpec::delivery_paths`]. Without it, no other machine can replace `porter`.
    #[n(6)]
    pub location: Option<Digest>,
}

/// The state of a sealed job's files until they have all been delivered to its working folder.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Undelivered {
    /// The sync agent delivers the files. An ended job is completing until then.
    #[n(0)]
    Due,
    /// Some files are kept in the depot, for this reason. The job is over, but jobs that depend on it still wait. The
    /// sync agent delivers the files that do not need `gpun workspace pull`.
    #[n(1)]
    Kept(#[n(0)] String),
}

/// An event that the depot reports to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum DepotEvent {
    /// The depot has the complete image with this digest.
    #[n(0)]
    Image(#[n(0)] Digest),
    /// A job's workspace has been copied. The other fields are [`Workspace::list`] and [`Workspace::bytes`].
    #[n(1)]
    Copied(#[n(0)] JobId, #[n(1)] Digest, #[n(2)] u64),
    /// A job's files have been delivered.
    #[n(2)]
    Delivered(#[n(0)] JobId),
    /// A job's files cannot be delivered automatically, for this reason.
    #[n(3)]
    Kept(#[n(0)] JobId, #[n(1)] String),
    /// A job fails for this reason: its image or workspace will never arrive, or its files were never fetched.
    #[n(4)]
    Failed(#[n(0)] JobId, #[n(1)] String),
    /// The workspace of a starting job is lost, for this reason. The job is held, and takes a new copy when it is
    /// released.
    #[n(5)]
    Held(#[n(0)] JobId, #[n(1)] String),
    /// A controller keeps the depot from now on.
    #[n(6)]
    Keeper(#[n(0)] DepotPrimary),
    /// A data folder of a starting job is lost, for this reason. The job is held, and has the folder as given here when
    /// it is released.
    #[n(7)]
    FolderLost(#[n(0)] JobId, #[n(1)] DataFolder, #[n(2)] String),
    /// A running job has saved its own work since the checkpoint with this manifest, and the depot has those files.
    #[n(8)]
    CheckpointOutdated(#[n(0)] JobId, #[n(1)] Digest),
    /// The user has discarded the saved training of a job that has ended.
    #[n(9)]
    TrainingDiscarded(#[n(0)] JobId),
    /// The search for another machine to deliver a job's files has advanced.
    #[n(10)]
    Handover(#[n(0)] JobId, #[n(1)] HandoverStep),
    /// A controller serves the depot from its object store. The outcome counts 1 if the claim holds.
    #[n(11)]
    ClaimStore(#[n(0)] StoreClaim),
    /// The store has a catalog's next manifest, and all that it names. The outcome counts 1 if that is committed.
    #[n(12)]
    Commit(#[n(0)] CatalogOwner, #[n(1)] ManifestName),
}

impl JobSpec {
    /// Returns true if the job has a workspace, and so uses none of its node's files or accounts.
    pub fn is_sealed(&self) -> bool {
        self.workspace.is_some()
    }
}

impl Job {
    /// Returns the image of a pending job if the depot does not have all of it yet.
    pub fn awaited_image(&self) -> Option<&PinnedImage> {
        if self.state != JobState::Pending {
            return None;
        }
        self.spec.image.as_deref().filter(|image| !image.is_there)
    }

    /// Returns true if the job is pending without an open dependency, and its workspace has yet to be copied.
    pub fn awaits_copy(&self) -> bool {
        self.state == JobState::Pending
            && self.dependency.is_none()
            && self.spec.workspace.as_ref().is_some_and(|workspace| workspace.list.is_none())
    }

    /// Returns true for a sealed array that runs one task at a time.
    ///
    /// Each task takes its own copy of the workspace, and so sees the results of the tasks before it.
    pub fn is_chained_array(&self) -> bool {
        self.spec.is_sealed() && self.array_shape.is_some_and(|shape| shape.max_running == Some(1))
    }

    /// Drops the copy of the workspace, so that the sync agent takes a new one before the job starts.
    pub(crate) fn forget_copy(&mut self) {
        if let Some(workspace) = &mut self.spec.make_mut().workspace {
            workspace.list = None;
        }
    }

    /// Returns true while the job cannot start because the depot lacks its image or its workspace.
    pub fn awaits_depot(&self) -> bool {
        self.awaited_image().is_some() || self.awaits_copy()
    }

    /// Returns true if the job has left its nodes for good, and the sync agent has yet to deliver its files.
    pub fn is_returning(&self) -> bool {
        self.state.is_final() && !self.holds_resources() && self.undelivered == Some(Undelivered::Due)
    }

    /// Returns true once the job is over and its files are delivered, so that jobs that depend on its end may start.
    pub fn is_settled(&self) -> bool {
        self.is_over() && self.undelivered.is_none()
    }

    /// Returns the name of the sync agent's node while the sync agent has to copy or deliver files for this job.
    pub(crate) fn sync_agent(&self) -> Option<&str> {
        self.delivering_node().filter(|_| self.undelivered.is_some() || self.awaits_copy())
    }
}

impl State {
    /// Returns each job that waits for an image, ordered by the image's digest.
    pub fn awaiting_images(&self) -> impl Iterator<Item = (Digest, JobId)> {
        self.derived.awaiting_images.iter().copied()
    }

    /// Returns the jobs that have ended with files still in the depot.
    pub fn undelivered(&self) -> impl Iterator<Item = &Job> {
        self.derived.undelivered.iter().filter_map(|id| self.job(*id)).map(|job| &**job)
    }

    /// Returns a user's jobs for which the sync agent on `node` has work, or is asked for the folder.
    pub fn ported(&self, node: &str, uid: u32) -> impl Iterator<Item = &Job> {
        let keys = (node.to_owned(), uid, JobId(0))..=(node.to_owned(), uid, JobId(u32::MAX));
        self.derived.ported.range(keys).filter_map(|(.., id)| self.job(*id)).map(|job| &**job)
    }

    /// Returns the users for whom `node` must run a sync agent, ordered by uid.
    pub(crate) fn sync_agents(&self, node: NodeId) -> Vec<Owner> {
        let mut owners = Vec::new();
        if self.derived.ported.is_empty() {
            return owners;
        }
        let Some(node) = self.node(node) else { return owners };
        if self.machines.is_apart(&node.name) {
            return self.sync_agents_at_desk(&node.name);
        }
        // Each round seeks to the next user's first job, because one user may have very many.
        let mut uid = 0;
        while let Some((name, _, id)) = self.derived.ported.range((node.name.clone(), uid, JobId(0))..).next()
            && *name == node.name
            && let Some(job) = self.job(*id)
        {
            owners.push((*job.owner).clone());
            let Some(next_uid) = job.owner.uid.checked_add(1) else { break };
            uid = next_uid;
        }
        owners
    }
}
