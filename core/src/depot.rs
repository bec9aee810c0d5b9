//! What a job has in the depot: its image, and the workspace that makes it a sealed job. The bytes are not in the state.

use minicbor::{Decode, Encode};

use crate::{
    Digest, JobId, NodeId, State,
    job::{Job, JobState, Owner},
    spec::JobSpec,
};

/// A job's image, fixed at its submission: each task, restart and restore has the same bytes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Pinned {
    /// SHA-256 of its manifest or index. Of an image that was sent: the name of its list of files.
    #[n(0)]
    pub digest: Digest,
    /// Its size for one architecture, as it travels.
    #[n(1)]
    pub bytes: u64,
    /// The architectures that the depot has it for, as `uname` names them; empty: not known.
    #[n(2)]
    pub architectures: Vec<String>,
    /// It is a file or folder that its user has sent, and not of a registry.
    #[n(3)]
    pub is_sent: bool,
    /// The depot has all of it.
    #[n(4)]
    pub is_there: bool,
}

/// The copy of a job's working folder.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Workspace {
    /// The node on whose machine the folder lies. It runs the porter, which brings output and results there.
    #[n(0)]
    pub porter: String,
    /// The name of its list of files; none: the copy is taken when the job's dependency is met.
    #[n(1)]
    pub list: Option<Digest>,
    /// What its files hold.
    #[n(2)]
    pub bytes: u64,
}

/// A sealed job has run, and not all that it wrote is at home.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Undelivered {
    /// The porter brings it. The job is completing meanwhile.
    #[n(0)]
    Due,
    /// Some of it waits, for this reason. The job is over, but those that depend on it still wait. The porter brings what needs no
    /// `gpun workspace pull`.
    #[n(1)]
    Kept(#[n(0)] String),
}

/// What the depot tells the leader.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum News {
    /// An image is there.
    #[n(0)]
    Image(#[n(0)] Digest),
    /// The copy of a workspace is taken: the job, the list and its bytes.
    #[n(1)]
    Copied(#[n(0)] JobId, #[n(1)] Digest, #[n(2)] u64),
    /// A job's files are at home.
    #[n(2)]
    Delivered(#[n(0)] JobId),
    /// They are not brought by themselves, and why.
    #[n(3)]
    Kept(#[n(0)] JobId, #[n(1)] String),
    /// What a job waits for will never come, or its files were never fetched: it has failed, and why.
    #[n(4)]
    Failed(#[n(0)] JobId, #[n(1)] String),
    /// The workspace of a job that is starting is lost, for this reason. The job is held, and takes a new copy when it is released.
    #[n(5)]
    Held(#[n(0)] JobId, #[n(1)] String),
}

impl JobSpec {
    /// True if it needs nothing of a node's files or accounts.
    pub fn is_sealed(&self) -> bool {
        self.workspace.is_some()
    }
}

impl Job {
    /// The image for which it waits.
    pub fn awaited_image(&self) -> Option<&Pinned> {
        self.spec.image.as_deref().filter(|image| !image.is_there && self.state == JobState::Pending)
    }

    /// True if it may start as soon as a copy of its workspace is taken.
    pub fn awaits_copy(&self) -> bool {
        let is_next = self.state == JobState::Pending && self.dependency.is_none();
        is_next && self.spec.workspace.as_ref().is_some_and(|workspace| workspace.list.is_none())
    }

    /// True for a sealed array that runs one task at a time. Each task takes its own copy of the workspace, and so finds the
    /// results of those before it.
    pub fn is_chained_array(&self) -> bool {
        self.spec.is_sealed() && self.array_shape.is_some_and(|shape| shape.max_running == Some(1))
    }

    /// Has the porter take a new copy of the workspace before the job starts.
    pub(crate) fn forget_copy(&mut self) {
        if let Some(workspace) = &mut self.spec.make_mut().workspace {
            workspace.list = None;
        }
    }

    /// True while it cannot start for something that the depot lacks.
    pub fn awaits_depot(&self) -> bool {
        self.awaited_image().is_some() || self.awaits_copy()
    }

    /// True once it has ended, and the porter has still to bring its files.
    pub fn is_returning(&self) -> bool {
        self.state.is_final() && !self.holds_resources() && self.undelivered == Some(Undelivered::Due)
    }

    /// True once jobs that depend on its end may start.
    pub fn is_settled(&self) -> bool {
        self.is_over() && self.undelivered.is_none()
    }

    /// The node whose porter has work for it.
    pub(crate) fn porter(&self) -> Option<&str> {
        let has_work = self.undelivered.is_some() || self.awaits_copy();
        self.spec.workspace.as_ref().filter(|_| has_work).map(|workspace| workspace.porter.as_str())
    }
}

impl State {
    /// The jobs that wait for an image, by its digest.
    pub fn awaiting_images(&self) -> impl Iterator<Item = (Digest, JobId)> {
        self.derived.awaiting_images.iter().copied()
    }

    /// The jobs that have ended with files still in the depot.
    pub fn undelivered(&self) -> impl Iterator<Item = &Job> {
        self.derived.undelivered.iter().filter_map(|id| self.job(*id)).map(|job| &**job)
    }

    /// The jobs of a user for which that node's porter has work.
    pub fn ported(&self, node: &str, uid: u32) -> impl Iterator<Item = &Job> {
        let all = (node.to_owned(), uid, JobId(0))..=(node.to_owned(), uid, JobId(u32::MAX));
        self.derived.ported.range(all).filter_map(|(.., id)| self.job(*id)).map(|job| &**job)
    }

    /// The users for whom a node runs a porter.
    pub(crate) fn porters(&self, node: NodeId) -> Vec<Owner> {
        let mut owners: Vec<Owner> = Vec::new();
        let Some(node) = self.node(node).filter(|_| !self.derived.ported.is_empty()) else { return owners };
        while let Some(uid) = owners.last().map_or(Some(0), |owner| owner.uid.checked_add(1)) {
            let next = self.derived.ported.range((node.name.clone(), uid, JobId(0))..).next();
            let Some(job) = next.filter(|(name, ..)| *name == node.name).and_then(|(.., id)| self.job(*id)) else {
                break;
            };
            owners.push((*job.owner).clone());
        }
        owners
    }
}
