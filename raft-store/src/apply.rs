//! The trait that the application implements, and a wrapper that hides the application's types from the rest of the
//! crate.

use std::any::Any;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::BoxError;
use crate::mirror::{MirrorBatch, MirrorRead};

/// The application's state machine, which defines the meaning of the log's entries.
pub trait Apply: Send + Sync + 'static {
    /// The result that the proposer of an entry receives.
    type Response: Send + Sync + 'static;

    /// An immutable view of the state. One is published after each batch of applied entries, so it must be cheap to
    /// create and to clone.
    type View: Clone + Send + Sync + 'static;

    /// Replaces the state in memory with the one in the mirror. This is called at the start, and after a snapshot is
    /// installed.
    ///
    /// An error keeps the store from opening, or stops it.
    fn load(&mut self, mirror: &dyn MirrorRead) -> Result<(), BoxError>;

    /// Applies the entry at `index`.
    ///
    /// The result must depend only on the state and the entry, so that every member reaches the same state. Each change
    /// to a record that [`Apply::load`] reads must be written to `mirror`. An entry that no member can understand must
    /// get a response that says so: a panic would stop every member.
    fn apply(&mut self, index: u64, entry: &[u8], mirror: &mut MirrorBatch) -> Self::Response;

    /// Checks that this build can apply an entry. It is called before each entry, and must be fast.
    ///
    /// Return an error if other members may understand the entry and this one does not. The member then stops without
    /// applying it, and tries it again at its next start.
    fn understands(&self, _index: u64, _entry: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    /// Returns the newest version of entries that [`Apply::understands`] accepts. The leader learns it through
    /// [`crate::Store::last_answer`].
    fn version(&self) -> u32 {
        0
    }

    /// Returns a task if the last entry asks the members to compare their states. It is called after each entry.
    ///
    /// Members of one [`Apply::version`] must get equal digests. One that does not is rebuilt from the others.
    fn take_digest_task(&mut self) -> Option<DigestTask> {
        None
    }

    /// Returns a view of the current state.
    fn view(&self) -> Self::View;
}

/// Computes the digest of the state after one entry, while later ones are applied.
pub type DigestTask = Box<dyn FnOnce() -> Vec<u8> + Send>;

/// The latest [`DigestTask`] with its entry's index, until it is run.
pub(crate) type DueDigest = Arc<Mutex<Option<(u64, DigestTask)>>>;

/// A view of the state, with its position in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published<V> {
    /// The index of the last entry that the view includes, or 0 if none has been applied.
    pub applied_index: u64,
    pub view: V,
}

type Response = Box<dyn Any + Send + Sync>;

/// An [`Apply`] without its associated types, so that openraft's generic code is compiled once, in this crate.
pub(crate) trait ErasedApply: Send + Sync + 'static {
    fn load(&mut self, mirror: &dyn MirrorRead) -> Result<(), BoxError>;
    fn apply(&mut self, index: u64, entry: &[u8], mirror: &mut MirrorBatch) -> Result<Response, BoxError>;
    /// Makes the current view available to readers, and then announces its index.
    fn publish(&mut self, applied_index: u64);
}

/// An application together with the channels on which its views are published.
pub(crate) struct Publisher<A: Apply> {
    pub app: A,
    pub published: Arc<ArcSwap<Published<A::View>>>,
    pub applied: watch::Sender<u64>,
    pub due_digest: DueDigest,
}

impl<A: Apply> ErasedApply for Publisher<A> {
    fn load(&mut self, mirror: &dyn MirrorRead) -> Result<(), BoxError> {
        *self.due_digest.lock() = None;
        self.app.load(mirror)
    }

    fn apply(&mut self, index: u64, entry: &[u8], mirror: &mut MirrorBatch) -> Result<Response, BoxError> {
        self.app.understands(index, entry)?;
        let response = self.app.apply(index, entry, mirror);
        if let Some(task) = self.app.take_digest_task() {
            *self.due_digest.lock() = Some((index, task));
        }
        Ok(Box::new(response))
    }

    fn publish(&mut self, applied_index: u64) {
        self.published.store(Arc::new(Published { applied_index, view: self.app.view() }));
        self.applied.send_replace(applied_index);
    }
}
