//! Reads the long parts of jobs' requests ([`LongParts`]) from the store. The state holds only their digest.

use gpun_core::{
    Digest, Shared,
    job::Job,
    long_parts::LongParts,
    mirror::{Table, decode},
};
use gpun_raft_store::{MirrorError, MirrorRead};

/// Returns the long parts with this digest, or `None` if the store does not have them.
pub(crate) fn read(store: &dyn MirrorRead, digest: &Digest) -> Result<Option<LongParts>, MirrorError> {
    let Some(bytes) = store.get(Table::Blob as u8, &digest.0)? else { return Ok(None) };
    match decode(&bytes) {
        Ok(parts) => Ok(Some(parts)),
        Err(error) => Err(MirrorError(format!("cannot decode the long parts of a request: {error}"))),
    }
}

/// Puts the long parts of its request into a job that is about to be shown. If they have been deleted with the history
/// meanwhile, the job stays without them.
pub(crate) fn restore_long_parts(store: &dyn MirrorRead, job: &mut Shared<Job>) -> Result<(), MirrorError> {
    let Some(digest) = job.spec.long else { return Ok(()) };
    if let Some(parts) = read(store, &digest)? {
        job.make_mut().put_back(parts);
    }
    Ok(())
}
