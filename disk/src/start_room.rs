//! Sets a little room aside in a node's folder, so that its daemon can start on a full disk. The machine's owner needs
//! the daemon to take the machine back, and only the daemon can free what guests have left.

use std::path::Path;
use std::{fs, io};

use crate::{Need, account_of};

const FILE: &str = "start.room";
const BYTES: usize = 256 << 10;

/// Sets the room aside, unless that has been done or the disk is nearly full.
pub fn keep(node_dir: &Path) -> io::Result<()> {
    let file = node_dir.join(FILE);
    if file.exists() || account_of(node_dir)?.room(Need::Ahead) < BYTES as u64 {
        return Ok(());
    }
    // A file system that compresses would give zeros no room.
    fs::write(file, rand::random_iter().take(BYTES).collect::<Vec<u8>>())
}

/// Gives the room to whatever is written next, if the disk has less than that.
pub fn release_if_full(node_dir: &Path) {
    if account_of(node_dir).is_ok_and(|disk| disk.free < BYTES as u64)
        && let Err(error) = fs::remove_file(node_dir.join(FILE))
    {
        tracing::debug!(%error, "the disk is full, and no room was set aside for the start");
    }
}
