//! Lets a simulator run a store on virtual time, and impair its disk.

use std::fmt::Debug;

use futures_util::future::BoxFuture;

/// The behaviour of the disk under [`crate::Store::open_simulated`]. The files themselves are real.
pub trait SimulatedDisk: Debug + Send + Sync + 'static {
    fn free_bytes(&self) -> u64;

    /// Completes when the disk takes the log's next write.
    fn wait(&self) -> BoxFuture<'_, ()>;

    /// Says that all that has been written so far would survive a power cut.
    fn note_sync(&self);
}
