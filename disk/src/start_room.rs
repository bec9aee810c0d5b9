//! Sets a little room aside in a node's folder, so that its daemon can start on a full disk. The machine's owner needs
//! the daemon to take the machine back, and only the daemon can free what guests have left.

use std::path::Path;
use std::{fs, io};

use crate::{Need, account_of};

const FILE: &str = "start.room";

/// The room that one start gets.
const START_BYTES: u64 = 256 << 10;
/// The disk may stay full for several starts.
const STARTS: u64 = 4;

/// Sets the room aside, unless that has been done or the disk is nearly full.
pub fn keep(node_dir: &Path) -> io::Result<()> {
    let file = node_dir.join(FILE);
    let bytes = STARTS * START_BYTES;
    if fs::metadata(&file).is_ok_and(|kept| kept.len() == bytes) || account_of(node_dir)?.room(Need::Ahead) < bytes {
        return Ok(());
    }
    // A file system that compresses would give zeros no room.
    let mut random = vec![0_u8; START_BYTES as usize];
    rand::fill(&mut random[..]);
    fs::write(file, random.repeat(STARTS as usize))
}

/// Returns whether the disk of `place` has less than half of the room for a start.
pub fn is_full(place: &Path) -> bool {
    account_of(place).is_ok_and(|disk| disk.free < START_BYTES / 2)
}

/// Frees the room for one start, if the disk is full.
pub fn release_if_full(node_dir: &Path) {
    if is_full(node_dir)
        && let Err(error) = release(&node_dir.join(FILE))
    {
        tracing::debug!(%error, "the disk is full, and no room was set aside for the start");
    }
}

fn release(path: &Path) -> io::Result<()> {
    let file = fs::File::options().write(true).open(path)?;
    file.set_len(file.metadata()?.len().saturating_sub(START_BYTES))
}
