//! Long parts of requests: the state has their digest, and whoever needs the whole job reads them from the store.

use gpun_core::{
    Digest, Shared,
    job::Job,
    long::LongParts,
    mirror::{Table, decode},
};
use gpun_raft_store::{MirrorError, MirrorRead};

/// Reads long parts. `None` if the store does not have them.
///
/// # Errors
/// The store or the record can't be read.
pub fn read(store: &dyn MirrorRead, digest: &Digest) -> Result<Option<LongParts>, MirrorError> {
    let bytes = store.get(Table::Blob as u8, &digest.0)?;
    let parts = bytes.map(|bytes| decode(&bytes)).transpose();
    parts.map_err(|error| MirrorError(format!("the long parts of a request do not decode: {error}")))
}

/// Puts the long parts of its request into a job that is about to be shown. Where the history has forgotten them meanwhile, the
/// job is shown without.
///
/// # Errors
/// As [`read`].
pub fn put_back(store: &dyn MirrorRead, job: &mut Shared<Job>) -> Result<(), MirrorError> {
    let Some(digest) = job.spec.long else { return Ok(()) };
    if let Some(parts) = read(store, &digest)? {
        job.make_mut().put_back(parts);
    }
    Ok(())
}
