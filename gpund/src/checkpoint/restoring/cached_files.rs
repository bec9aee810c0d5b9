//! Brings the files of a sealed job through the node's cache: its workspace, and those that its checkpoint names.

use std::io::{self, Read};

use gpun_core::Digest;
use gpun_depot::client::{Each, Source, is_passing};
use gpun_depot::unpack::{CachedPaths, ContentCache};
use gpun_disk::Need;
use gpun_proto::pb::FileList;
use gpund_store::data::{Cache, Content, fits_cache};

use crate::checkpoint::room::NodeStores;
use crate::launch::spec::{LaunchSpec, UNREACHABLE_TIMEOUT, VaultRateLimit};

/// The way to a job's files. As a [`Source`] it bypasses the cache, and makes a connection for each request.
#[derive(Clone, Copy)]
pub(crate) struct JobContents<'a> {
    spec: &'a LaunchSpec,
    pace: Option<&'a VaultRateLimit>,
}

impl<'a> JobContents<'a> {
    pub(crate) fn of_workspace(spec: &'a LaunchSpec) -> Self {
        Self { spec, pace: None }
    }

    /// Returns the way to a checkpoint's files, to which the vault's rate limit applies.
    pub(crate) fn of_checkpoint(spec: &'a LaunchSpec) -> Self {
        Self { spec, pace: spec.means.vault.pace.as_ref() }
    }

    /// Returns true if the node has room for files of this size, of which the cache lacks `lacking_bytes`.
    pub(crate) fn has_room(&self, bytes: u64, lacking_bytes: u64) -> bool {
        let room = NodeStores::of_job(self.spec).fetch_claim(Need::Start).room();
        room.is_ok_and(|room| fits_cache(bytes, lacking_bytes, self.spec.limits.image_cache, room))
    }
}

impl Source for JobContents<'_> {
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        let pace = self.pace;
        self.spec
            .open_depot()?
            .get(names, &mut |index, size, inner| each(index, size, &mut PacedReader { inner, pace }))
    }
}

impl ContentCache for JobContents<'_> {
    fn list(&self, name: Digest) -> Option<FileList> {
        let cache = Cache::of_job(self.spec);
        cache.fetch_list(name, &|| self.spec.open_depot()).ok().inspect(|files| drop(cache.copy_originals(name, files)))
    }

    fn fetch(&self, contents: &[(Digest, u64)]) -> io::Result<Option<CachedPaths>> {
        let bytes = contents.iter().fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
        let contents: Vec<Content> = contents.iter().map(|&(name, size)| Content { name, size }).collect();
        let cache = Cache::of_job(self.spec);
        if contents.is_empty() || !self.has_room(bytes, cache.lacking_bytes(&contents)) {
            return Ok(None);
        }
        let mut paced_source = *self;
        let fetched = match self.pace {
            Some(_) => cache.fetch_from(&contents, &mut paced_source),
            // With its own connections, the cache can continue a large file after a break.
            None => cache.fetch_patiently(&contents, &|| self.spec.open_depot(), UNREACHABLE_TIMEOUT),
        };
        match fetched {
            Ok(held) => Ok(Some(Box::new(move |name| held.path(name)))),
            Err(error) if is_passing(&error) => Err(error),
            // The job does not depend on the cache. A fault of the depot shows again when the files come from there.
            Err(_) => Ok(None),
        }
    }
}

/// A reader that keeps to the node's rate limit for checkpoints, if there is one.
pub(crate) struct PacedReader<'a, R> {
    pub(crate) inner: R,
    pub(crate) pace: Option<&'a VaultRateLimit>,
}

impl<R: Read> Read for PacedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        if let Some(pace) = self.pace {
            std::thread::sleep(pace.take(count as u64)?);
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_bypass_a_cache_that_has_no_room_for_them() {
        let rows = [(10, None, 20, true), (10, Some(10), 20, true), (10, Some(9), 100, false), (10, None, 19, false)];
        for (bytes, cap, disk_room, expected) in rows {
            assert_eq!(fits_cache(bytes, bytes, cap, disk_room), expected, "{bytes} {cap:?} {disk_room}");
        }
        assert!(fits_cache(10, 0, None, 10), "what was fetched ahead needs no more room");
    }
}
