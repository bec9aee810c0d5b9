//! Warns the machine's owner if the vault is full or nearly so, because a job that does not fit into it is not saved.
//!
//! Only a folder's free space is known. The checkpoints of sealed jobs go to the depot, so only their dumps count here.

use std::path::Path;
use std::time::Duration;

use gpun_depot::size;
use gpun_node::agent::Key;
use gpun_proto::pb::Guest;

use super::Daemon;

/// A vault with less room is full, even if no job needs it now.
const FULL_BYTES: u64 = 16 << 20;

/// A vault is nearly full if it would have less room after the jobs were saved.
const SPARE_BYTES: u64 = 2 << 30;

/// The daemon waits this long for a file server. A later answer serves the owner's next request.
const MEASUREMENT_WAIT: Duration = Duration::from_millis(50);

const CONSEQUENCE: &str = "A job that does not fit loses its work since its last checkpoint. Make room on that disk.";

impl Daemon {
    /// Measures the vault's free space if the node saves jobs into a folder.
    pub(super) fn measure_vault(&mut self) {
        let folder = Path::new(&self.site.means.vault.at);
        // Only the jobs of its own accounts use the vault of a machine that is apart.
        let has_own_jobs = self.desk.as_ref().is_some_and(|desk| desk.has_permits());
        if (!self.site.apart || has_own_jobs) && self.site.means.criu.is_some() && folder.is_absolute() {
            self.vault_room.refresh(folder, free_bytes, MEASUREMENT_WAIT);
        }
    }

    /// Returns the warning for the owner, if one is due. `guests` must have the forecast of their dumps.
    pub(super) fn vault_warning(&self, guests: &[Guest]) -> Option<String> {
        self.checkpoint_warning(guests).or_else(|| self.dump_warning(guests))
    }

    /// Every dump is first written to the node's own disk.
    fn dump_warning(&self, guests: &[Guest]) -> Option<String> {
        let undumped = guests.iter().filter(|guest| guest.dumped_bytes == 0);
        let needed_bytes = undumped.map(|guest| guest.save_bytes).fold(0, u64::saturating_add);
        let room = free_bytes(&self.site.node_dir).filter(|room| *room < needed_bytes)?;
        Some(format!(
            "This machine's disk has room for {}, and saving the jobs here needs about {}. {CONSEQUENCE}",
            size(room),
            size(needed_bytes)
        ))
    }

    fn checkpoint_warning(&self, guests: &[Guest]) -> Option<String> {
        let free_bytes = self.vault_room.bytes()?;
        let mut needed_bytes: u64 = 0;
        for guest in guests.iter().filter(|guest| self.has_yet_to_enter_vault(guest)) {
            needed_bytes = needed_bytes.saturating_add(guest.save_bytes).saturating_add(guest.file_bytes);
        }
        warning(&self.site.means.vault.at, free_bytes, needed_bytes)
    }

    /// Returns whether a drain would save a job into this node's vault, and has not begun to.
    fn has_yet_to_enter_vault(&self, guest: &Guest) -> bool {
        if guest.save_bytes == 0 || guest.dumped_bytes > 0 {
            return false;
        }
        let dir = self.disk.job_dir(Key::new(guest.job_id, guest.attempt));
        dir.read_launch_outline().is_ok_and(|spec| spec.means.vault.job.is_none())
    }
}

fn free_bytes(folder: &Path) -> Option<u64> {
    Some(gpun_disk::account_of(folder).ok()?.room(gpun_disk::Need::Leave))
}

/// Returns the warning for a vault with `free_bytes`, into which a drain would save `needed_bytes`.
fn warning(folder: &str, free_bytes: u64, needed_bytes: u64) -> Option<String> {
    let level = if free_bytes < needed_bytes.max(FULL_BYTES) {
        "full"
    } else if free_bytes - needed_bytes < needed_bytes.max(SPARE_BYTES) {
        "nearly full"
    } else {
        return None;
    };
    let mut text = format!("The vault {folder} is {level}: it has room for {}", size(free_bytes));
    if needed_bytes > 0 {
        text.push_str(&format!(", and saving the jobs here needs about {}", size(needed_bytes)));
    }
    Some(format!("{text}. {CONSEQUENCE}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_depends_on_what_the_jobs_need() {
        const GIB: u64 = 1 << 30;
        let rows = [
            (0, 0, Some("The vault /v is full: it has room for 0 bytes")),
            (GIB, 0, Some("The vault /v is nearly full: it has room for 1.0 GiB")),
            (2 * GIB, 0, None),
            (
                9 * GIB,
                10 * GIB,
                Some("The vault /v is full: it has room for 9.0 GiB, and saving the jobs here needs about 10.0 GiB"),
            ),
            (
                19 * GIB,
                10 * GIB,
                Some(
                    "The vault /v is nearly full: it has room for 19.0 GiB, and saving the jobs here needs about \
                     10.0 GiB",
                ),
            ),
            (20 * GIB, 10 * GIB, None),
        ];
        for (free_bytes, needed_bytes, expected) in rows {
            let text = warning("/v", free_bytes, needed_bytes);
            let first_sentence = text.as_deref().and_then(|text| text.split(". ").next());
            assert_eq!(first_sentence, expected, "{free_bytes} {needed_bytes}");
        }
    }
}
