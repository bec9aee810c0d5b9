//! Claims room on the node's disks for a job, and removes what gives way to it. [`gpun_disk`] has the rules.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gpun_disk::{Claim, Expendable, Need, NoRoom, Stores, is_same_disk};
use gpund_launch::folder::{JobDir, SHARE};
use gpund_launch::spec::LaunchSpec;
use gpund_sys::tree::{self, bytes_below};

use crate::image::{self, collect};
use crate::listing::{candidates_in, or_kept};
use crate::vault::index::JobIndex;
use crate::vault::spool::SPOOLS_FOLDER;
use crate::vault::{Vault, VaultLocation};

// The first word in the owner of a claim.
const DUMP: &str = "dump";
const STORE: &str = "store";
const FETCH: &str = "fetch";

/// What one node keeps on its disks.
#[derive(Clone, Debug)]
pub struct NodeStores {
    pub node_dir: PathBuf,
    /// The job for which room is made.
    pub job: Option<u32>,
}

impl NodeStores {
    pub fn of_job(spec: &LaunchSpec) -> Self {
        Self { node_dir: spec.node_dir().to_owned(), job: Some(spec.job_id) }
    }

    /// Returns a claim on the disk of the node's folder, for what is fetched into it.
    pub fn fetch_claim(self, need: Need) -> Claim {
        let place = self.node_dir.clone();
        self.claim(&place, FETCH, need)
    }

    fn claim(self, place: &Path, kind: &str, need: Need) -> Claim {
        let owner = owner_name(kind, &self.node_dir, self.job.unwrap_or(0));
        Claim::new(place, &owner, need, Arc::new(self))
    }

    fn remove_cache(&self, place: &Path) -> io::Result<bool> {
        if is_same_disk(&self.node_dir, place) {
            // A job's own spool shrinks as fast as its restore writes.
            let own_name = self.job.unwrap_or(0).to_string();
            for spool in candidates_in(&self.node_dir.join(SPOOLS_FOLDER)) {
                if !spool.ends_with(&own_name) && or_kept(&spool, tree::remove(&spool)).is_some() {
                    return Ok(true);
                }
            }
        }
        let store = image::store(&self.node_dir.join(SHARE));
        Ok(is_same_disk(&store, place) && collect::free_least_needed(&store)?)
    }

    /// Removes from the vault what `remove` finds of the first job of which it finds anything.
    fn remove_from_vault(
        &self,
        place: &Path,
        open_index: impl Fn(u32) -> io::Result<Option<JobIndex>>,
        remove: fn(&Vault, &JobIndex) -> io::Result<bool>,
    ) -> io::Result<bool> {
        let folder = JobIndex::vault_folder(&self.node_dir).filter(|folder| is_same_disk(folder, place));
        let Some(folder) = folder else { return Ok(false) };
        let vault = Vault::open(&VaultLocation::folder(folder))?;
        let mut jobs = JobIndex::jobs(&self.node_dir);
        jobs.sort_by_key(|job| (Some(*job) != self.job, *job));
        for job in jobs {
            let Some(index) = open_index(job)? else { continue };
            match remove(&vault, &index) {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                Err(error) => tracing::warn!(job, %error, "cannot make room in the vault; trying the next job"),
            }
        }
        Ok(false)
    }
}

impl Stores for NodeStores {
    fn remove(&self, kind: Expendable, place: &Path) -> bool {
        let removed = match kind {
            Expendable::Leftover => {
                // Between a job's dump and its store, chunks that were written ahead hold the room for its checkpoint.
                let owners = gpun_disk::owners();
                let is_storing = |job| owners.contains(&owner_name(STORE, &self.node_dir, job));
                let open = |job| if is_storing(job) { Ok(None) } else { JobIndex::for_removal(&self.node_dir, job) };
                self.remove_from_vault(place, open, Vault::remove_leftovers)
            }
            Expendable::Cache => self.remove_cache(place),
            Expendable::OlderCheckpoint => {
                self.remove_from_vault(place, |job| JobIndex::beside_writers(&self.node_dir, job), Vault::remove_older)
            }
        };
        removed.inspect_err(|error| tracing::warn!(?kind, %error, "cannot make room on the disk")).unwrap_or(false)
    }

    fn measure(&self, folder: &Path) -> u64 {
        bytes_below(folder)
    }
}

/// A machine may have several nodes, also of different clusters.
fn owner_prefix(kind: &str, node_dir: &Path) -> String {
    format!("{kind}-{}-", &blake3::hash(node_dir.as_os_str().as_encoded_bytes()).to_hex()[..16])
}

fn owner_name(kind: &str, node_dir: &Path, job: u32) -> String {
    format!("{}{job}", owner_prefix(kind, node_dir))
}

/// Returns the claim for a dump, which CRIU writes into the job's folder.
pub fn dump_claim(dir: &JobDir, spec: &LaunchSpec, need: Need) -> Claim {
    NodeStores::of_job(spec).claim(dir.path(), DUMP, need).filling(&dir.checkpoint())
}

/// Returns the claim for a job's chunks, or `None` unless its vault is a folder.
pub fn vault_claim(spec: &LaunchSpec, need: Need) -> Option<Claim> {
    Some(NodeStores::of_job(spec).claim(spec.means.vault.local_folder()?, STORE, need))
}

/// Works like [`vault_claim`], for chunks that are not those of a new checkpoint.
pub fn ahead_claim(spec: &LaunchSpec) -> Option<Claim> {
    Some(NodeStores::of_job(spec).claim(spec.means.vault.local_folder()?, FETCH, Need::Ahead))
}

/// Makes `vault` note what it writes in the job's index, and take the room for that from `claim`.
pub fn for_writing(vault: Vault, spec: &LaunchSpec, claim: Option<Claim>) -> Vault {
    if spec.means.vault.job.is_some() {
        return vault;
    }
    let index = JobIndex::for_writing(spec.node_dir(), spec.job_id)
        .inspect_err(|error| tracing::warn!(%error, "cannot open a job's index; only the sweep removes its chunks"));
    if let Err(error) = JobIndex::set_vault_folder(spec.node_dir(), spec.means.vault.local_folder()) {
        tracing::debug!(%error, "cannot note the vault's folder; the next writer tries again");
    }
    vault.for_job(index.ok(), claim)
}

/// Puts `what` and "needs" before the text of a [`NoRoom`]. Other errors stay as they are.
pub fn explain(what: &str, error: io::Error) -> io::Error {
    if NoRoom::of(&error).is_some() { io::Error::new(error.kind(), format!("{what} needs {error}")) } else { error }
}

/// Replaces the text of a [`NoRoom`] for a single chunk, whose figures say nothing about the whole.
pub fn reword(error: io::Error, text: &str) -> io::Error {
    if NoRoom::of(&error).is_some() { io::Error::new(error.kind(), text) } else { error }
}

/// Returns whether another job of the node is being dumped.
pub fn has_other_dumps(spec: &LaunchSpec) -> bool {
    let prefix = owner_prefix(DUMP, spec.node_dir());
    let own_name = owner_name(DUMP, spec.node_dir(), spec.job_id);
    gpun_disk::owners().iter().any(|owner| owner.starts_with(&prefix) && *owner != own_name)
}

/// Returns whether a dump of the job is being written.
pub fn is_dumping(spec: &LaunchSpec) -> bool {
    gpun_disk::owners().contains(&owner_name(DUMP, spec.node_dir(), spec.job_id))
}
