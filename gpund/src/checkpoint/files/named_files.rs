//! Lets a sealed job's checkpoint name the contents of its workspace and home instead of holding them.
//!
//! The depot has the files that were sent from home, and a snapshot brings it the others with each checkpoint. So the
//! node sends only what the depot lacks, as plain files of the job, and the snapshot finds them there. A
//! [`ContentPin`] keeps them for as long as the checkpoint exists.
//!
//! Naming only saves bytes. A file that cannot be named goes into the checkpoint's chunks, as does any other.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::Path;

use gpun_core::Digest;
use gpun_depot::attempt::ContentPin;
use gpun_depot::client::{Depot, is_passing, names, patiently};
use gpun_depot::error::DepotError;
use gpun_depot::list::BLOCK_BYTES;
use gpun_depot::upload::Upload;
use gpun_depot::walk::open_plain;
use gpun_depot::{file_count, unpack};
use gpun_proto::background::TrafficClass;
use nix::unistd::{Whence, lseek};

use crate::checkpoint::restoring::cached_files::{JobContents, PacedReader};
use crate::checkpoint::saving::in_depot;
use crate::checkpoint::vault::{NamedFiles, NamedTargets, RETRY_TIMEOUT, open_created};
use crate::launch::folder::JobDir;
use crate::launch::pending_upload::running_attempt;
use crate::launch::spec::LaunchSpec;
use crate::sys::tree::bytes_below;

/// After this many broken connections the files go into chunks, of which a break costs only one.
const CONNECTIONS_MAX: usize = 5;

/// Returns the files that a checkpoint of the trees `trees` in `base` can name, once the depot has their contents. No
/// process may be able to change those trees. Fails only if the depot is unreachable.
pub(crate) fn send(
    dir: &JobDir,
    spec: &LaunchSpec,
    base: &Path,
    trees: &[&str],
    class: TrafficClass,
) -> io::Result<NamedFiles> {
    if !in_depot::uses_depot(spec) {
        return Ok(NamedFiles::new());
    }
    let mut files = NamedFiles::new();
    for path in running_attempt(dir, spec, base).snapshot_paths().unwrap_or_default() {
        if let Ok(Some(content)) = hash_file(&path) {
            files.insert(path, content);
        }
    }
    if files.is_empty() {
        return Ok(files);
    }
    let upload = NamedUpload { spec, base, trees, files: &files };
    let open_depot = || Depot::for_checkpoint(&spec.depot, spec.job_id, spec.attempt, class);
    match try_connected(open_depot, |depot| upload.send_lacking(depot))? {
        Some(lacking) => files.retain(|_, (content, _)| !lacking.contains(content)),
        None => files.clear(),
    }
    Ok(files)
}

/// Runs `act` on a connection to the depot, and on a new one if that breaks. Returns `None` if it does not succeed.
///
/// Fails if the depot stays unreachable. That wait begins anew at each break, however long `act` has run.
fn try_connected<C, T>(
    connect: impl Fn() -> io::Result<C>,
    mut act: impl FnMut(&mut C) -> Result<T, DepotError>,
) -> io::Result<Option<T>> {
    for _ in 0..CONNECTIONS_MAX {
        let mut connection = match patiently(RETRY_TIMEOUT, &connect) {
            Ok(connection) => connection,
            Err(error) if is_passing(&error) => return Err(error),
            Err(_) => break,
        };
        match act(&mut connection) {
            Err(DepotError::Unavailable(_)) => {}
            done => return Ok(done.ok()),
        }
    }
    Ok(None)
}

/// Returns the name and size of a file's contents. Returns `None` if it is empty or has holes, which chunks keep.
///
/// The file is always read. Its times would not show what a program has written through a mapping.
fn hash_file(path: &Path) -> io::Result<Option<(Digest, u64)>> {
    let file = open_plain(path)?;
    let size = file.metadata()?.len();
    if size == 0 || (lseek(&file, 0, Whence::SeekHole)? as u64) < size {
        return Ok(None);
    }
    lseek(&file, 0, Whence::SeekSet)?;
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(&file)?;
    Ok(Some((Digest(hasher.finalize().into()), hasher.count())))
}

/// The files of one checkpoint that could be named.
struct NamedUpload<'a> {
    spec: &'a LaunchSpec,
    base: &'a Path,
    trees: &'a [&'a str],
    files: &'a NamedFiles,
}

impl NamedUpload<'_> {
    /// Has the depot hold the contents, sends those that it lacks if they fit, and returns what it still lacks.
    fn send_lacking(&self, depot: &mut Depot) -> Result<HashSet<Digest>, DepotError> {
        // The pin comes first, because the depot removes contents that nothing names.
        let pin = ContentPin::of(self.files.values().copied());
        let lacking: HashSet<Digest> = names(&pin.store(depot)?.lacking).collect();
        let mut by_content: HashMap<Digest, (&Path, u64)> = HashMap::new();
        for (path, (content, size)) in self.files {
            if lacking.contains(content) {
                by_content.insert(*content, (path.as_path(), *size));
            }
        }
        let to_send: Vec<(&Path, u64)> = by_content.into_values().collect();
        if to_send.is_empty() || !self.has_room_for(&to_send)? {
            return Ok(lacking);
        }
        match self.put(depot, &to_send) {
            // Another job of the user has taken the room.
            Ok(()) | Err(DepotError::NoRoom(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(names(&pin.check(depot)?.lacking).collect())
    }

    /// Returns true if these files leave room for the rest of the checkpoint. If not, they may still fit as chunks,
    /// which are compressed and packed.
    fn has_room_for(&self, to_send: &[(&Path, u64)]) -> io::Result<bool> {
        let all_bytes: u64 =
            self.trees.iter().map(|tree| bytes_below(&JobDir::new(self.base).private_folder(tree))).sum();
        let named_bytes: u64 = self.files.values().map(|(_, size)| *size).sum();
        let sent_bytes: u64 = to_send.iter().map(|(_, size)| (*size).max(BLOCK_BYTES)).sum();
        let wanted = all_bytes.saturating_sub(named_bytes).saturating_add(sent_bytes);
        Ok(wanted <= in_depot::spare_room(self.spec, wanted)?)
    }

    fn put(&self, depot: &mut Depot, to_send: &[(&Path, u64)]) -> Result<(), DepotError> {
        let pace = self.spec.means.vault.pace.as_ref();
        let mut upload = Upload::new(depot);
        for (path, size) in to_send {
            upload.put((), *size, PacedReader { inner: open_plain(path)?, pace })?;
        }
        upload.finish()?;
        Ok(())
    }
}

/// Fills the files whose contents a fetched checkpoint names, from the node's cache as far as that has them.
pub(crate) fn receive(spec: &LaunchSpec, targets: &NamedTargets<'_>) -> Result<(), DepotError> {
    // The cache also has the files of the user's other jobs, so the depot must confirm that all names are this job's.
    let held = ContentPin::of(targets.contents.iter().copied()).check(&mut spec.open_depot()?)?;
    let lacking = names(&held.lacking).count() as u64;
    if lacking > 0 {
        return Err(DepotError::Missing(format!("it names {} that the depot does not have", file_count(lacking))));
    }
    let cache = JobContents::of_checkpoint(spec);
    let mut source = cache;
    unpack::receive(&mut source, Some(&cache), &targets.contents, &mut |index, incoming| {
        incoming.write_to(&open_created(targets.paths[index])?)
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn a_broken_connection_or_a_refusal_does_not_fail_the_checkpoint() {
        // How many connections break, whether the depot then refuses, and the try that succeeds.
        let rows = [(0, false, Some(1)), (2, false, Some(3)), (CONNECTIONS_MAX, false, None), (0, true, None)];
        for (breaks, refuses, expected) in rows {
            let mut tries = 0;
            let outcome = try_connected(
                || Ok(0_u8),
                |_| {
                    tries += 1;
                    if tries <= breaks {
                        return Err(DepotError::Unavailable("it broke".to_owned()));
                    }
                    if refuses { Err(DepotError::UnknownRequest) } else { Ok(tries) }
                },
            );
            assert_eq!(outcome.unwrap(), expected, "{breaks} {refuses}");
        }
    }

    #[test]
    fn a_file_is_named_by_its_bytes_unless_it_has_holes() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("state");
        for text in ["one", "two"] {
            fs::write(&path, text).unwrap();
            File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            assert_eq!(hash_file(&path).unwrap(), Some((Digest(blake3::hash(text.as_bytes()).into()), 3)));
        }
        File::options().write(true).open(&path).unwrap().set_len(64 << 20).unwrap();
        assert_eq!(hash_file(&path).unwrap(), None);
    }
}
