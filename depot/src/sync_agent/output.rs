//! Writes a sealed job's output into its file at home.
//!
//! As in Slurm, the file is truncated at the start and then only appended to, so nothing that others write to it is
//! overwritten. While the file holds just the job's output, a piece's offset shows whether it has been written.
//! Otherwise the depot records where the file ended before each piece.

use std::{
    fs::{DirBuilder, File},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::Path,
};

use gpun_host::log::Discard as _;
use gpun_proto::pb::{DepotDone, DepotOutput, DepotTask, depot_ask::Ask, depot_task::What};

use super::lease::SharedDepot;
use crate::{
    error::{DepotError, with_path},
    list, merge, sandbox,
    walk::check_plain,
};

/// Writes one piece, and returns when it is on disk. `task` must be without the bytes, because it is sent back.
pub(super) fn deliver(
    depot: &SharedDepot,
    task: &DepotTask,
    mut piece: DepotOutput,
    bytes: &[u8],
    state_folder: Option<&Path>,
) -> Result<DepotDone, DepotError> {
    let path = list::as_path(&task.path);
    let done = DepotDone { bytes: bytes.len() as u64, ..DepotDone::default() };
    let file = open_output(path, task.umask).map_err(sandbox::explain).map_err(with_path(path))?;
    let length = file.metadata()?.len();
    let replaces_file = piece.cut && piece.offset == 0 && !piece.append && length > 0;
    if let (true, Some(state_folder)) = (replaces_file, state_folder) {
        // The user has asked for this file to be overwritten, so a full or closed home must not hold up the output.
        merge::keep_output(path, state_folder, task.job_id).log_err();
    }
    if piece.tried_at.is_none() && (piece.append || !fits_at_offset(&file, &piece, bytes).map_err(with_path(path))?) {
        // The depot remembers where the file ended, so that a sync agent that is killed now does not append the piece
        // twice.
        piece.tried_at = Some(length);
        let task = Some(DepotTask { what: Some(What::Output(piece.clone())), ..task.clone() });
        depot.ask(Ask::Done(DepotDone { task, begun: true, ..done.clone() }))?;
    }
    write_output(&file, &piece, bytes).and_then(|()| file.sync_data()).map_err(with_path(path))?;
    if length == 0 {
        // The file may be new. A folder that its user can only write cannot be opened for flushing.
        File::open(path.parent().unwrap_or(path)).and_then(|folder| folder.sync_all()).log_err();
    }
    Ok(done)
}

fn open_output(path: &Path, umask: u32) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o777 & !umask).create(path.parent().unwrap_or(path))?;
    let mut options = File::options();
    options.read(true).append(true).create(true).mode(0o666 & !umask);
    check_plain(options.custom_flags(nix::libc::O_NONBLOCK).open(path)?)
}

/// False if somebody has removed or shortened the file, or has written something else where the piece belongs.
fn fits_at_offset(file: &File, piece: &DepotOutput, bytes: &[u8]) -> io::Result<bool> {
    if file.metadata()?.len() < piece.offset {
        return Ok(false);
    }
    Ok(piece.cut || bytes.starts_with(&read_at_most(file, piece.offset, bytes.len())?))
}

fn read_at_most(file: &File, offset: u64, most: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.metadata()?.len().saturating_sub(offset).min(most as u64) as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

/// A piece that comes twice is written once.
fn write_output(mut file: &File, piece: &DepotOutput, bytes: &[u8]) -> io::Result<()> {
    if piece.cut && piece.tried_at.is_none() {
        file.set_len(piece.offset)?;
    }
    let written = read_at_most(file, piece.tried_at.unwrap_or(piece.offset), bytes.len())?;
    file.write_all(bytes.strip_prefix(written.as_slice()).unwrap_or(bytes))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_piece_of_output_is_written_once() {
        // The file, where the piece `cd` belongs, whether it is cut there, where an append was tried → the file.
        let rows = [
            ("ab", 2, false, None, "abcd"),
            ("abcd", 2, false, None, "abcd"),
            ("abxyz", 2, true, None, "abcd"),
            ("ab", 0, false, Some(2), "abcd"),
            ("abc", 0, false, Some(2), "abcd"),
            ("abcdxy", 0, false, Some(2), "abcdxy"),
            ("abxy", 0, false, Some(2), "abxycd"),
        ];
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("logs/out");
        for (before, offset, cut, tried_at, right) in rows {
            let append = tried_at.is_some();
            let file = open_output(&path, 0o022).unwrap();
            fs::write(&path, before).unwrap();
            write_output(&file, &DepotOutput { offset, cut, append, tried_at, ..DepotOutput::default() }, b"cd")
                .unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), right, "{before}");
        }
    }
}
