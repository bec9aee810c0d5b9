//! What is done at home for a user's sealed jobs, as that user: their output is written, their results are merged, and the copy of a
//! workspace is taken once a dependency is met. The depot knows what is left to do, so a porter may be killed at any moment.

use std::{
    ffi::OsStr,
    fs::{DirBuilder, File},
    io::{self, Write},
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    },
    path::Path,
};

use gpun_proto::pb::{DepotDone, DepotDue, DepotOutput, DepotTask, depot_ask::Ask, depot_task::What};

use crate::{
    client::{Depot, is_passing, name},
    list,
    merge::Home,
    send,
    walk::{self, Way, at},
};

/// Asks the depot at that socket for tasks and does them, until it has none. Gives what the user is to read.
///
/// # Errors
/// The depot is away. For a pull, also the first task that fails.
pub fn work(socket: &Path, due: &DepotDue) -> io::Result<Vec<String>> {
    let (mut depot, mut notes) = (Depot::connect(socket)?, Vec::new());
    loop {
        let tasks = depot.ask(Ask::Due(due.clone()))?.tasks;
        if tasks.is_empty() {
            return Ok(notes);
        }
        for mut task in tasks {
            let done = match carry_out(socket, &mut depot, &mut task) {
                Err(error) if is_passing(&error) || due.pull > 0 => return Err(error),
                Err(error) => DepotDone { problem: error.to_string(), ..DepotDone::default() },
                Ok(done) => done,
            };
            notes.extend(done.notes.iter().filter(|_| due.pull > 0).cloned());
            depot.ask(Ask::Done(DepotDone { task: Some(task), ..done }))?;
        }
    }
}

/// So many lines about a job's files are passed on.
const NOTES_MAX: usize = 100;

fn carry_out(socket: &Path, depot: &mut Depot, task: &mut DepotTask) -> io::Result<DepotDone> {
    let path = Path::new(OsStr::from_bytes(&task.path)).to_owned();
    match &mut task.what {
        Some(What::Output(output)) => {
            let (bytes, mut output) = (std::mem::take(&mut output.bytes), output.clone());
            let file = open_output(&path, task.umask, output.append).map_err(at(&path))?;
            if output.append && output.tried_at.is_none() {
                output.tried_at = Some(file.metadata()?.len());
                let task = Some(DepotTask { what: Some(What::Output(output.clone())), ..task.clone() });
                depot.ask(Ask::Done(DepotDone {
                    task,
                    begun: true,
                    bytes: bytes.len() as u64,
                    ..DepotDone::default()
                }))?;
            }
            write_output(&file, &output, &bytes).map_err(at(&path))?;
            Ok(DepotDone { bytes: bytes.len() as u64, ..DepotDone::default() })
        }
        Some(What::Files(files)) => {
            let mut depot = Depot::for_job(socket, task.job_id, 0)?;
            let before = list::fetch(&mut depot, name(&files.before)?)?;
            let after = list::fetch(&mut depot, name(&files.after)?)?;
            let mut notes = Home::open(&path, task.job_id, task.umask)?.merge(&mut depot, &before, &after)?;
            let more = notes.split_off(notes.len().min(NOTES_MAX)).len();
            notes.extend((more > 0).then(|| format!("and the like for {more} more files")));
            Ok(DepotDone { notes, ..DepotDone::default() })
        }
        Some(What::Copy(_)) => {
            let (mut depot, found) = (Depot::connect(socket)?, walk::walk(&path, Way::Out)?);
            walk::check_size(&path, &found, &depot.terms()?)?;
            let bytes = list::bytes(&found);
            let list = send::for_user(&mut depot, &path, found, &mut |_, _| {})?.0.to_vec();
            Ok(DepotDone { list, bytes, ..DepotDone::default() })
        }
        None => Err(io::Error::other("this version of gpunion does not know what the depot asks for")),
    }
}

fn open_output(path: &Path, umask: u32, append: bool) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o777 & !umask).create(path.parent().unwrap_or(path))?;
    let mut options = File::options();
    options.read(append).write(true).append(append).create(true).mode(0o666 & !umask);
    let file = options.custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is no plain file")) }
}

/// A piece that comes twice is written once.
fn write_output(mut file: &File, output: &DepotOutput, bytes: &[u8]) -> io::Result<()> {
    let Some(at) = output.tried_at.filter(|_| output.append) else {
        if output.cut {
            file.set_len(output.offset)?;
        }
        return file.write_all_at(bytes, output.offset);
    };
    let mut there = vec![0; file.metadata()?.len().saturating_sub(at).min(bytes.len() as u64) as usize];
    file.read_exact_at(&mut there, at)?;
    file.write_all(bytes.strip_prefix(there.as_slice()).unwrap_or(bytes))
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
            let file = open_output(&path, 0o022, append).unwrap();
            fs::write(&path, before).unwrap();
            write_output(&file, &DepotOutput { offset, cut, append, tried_at, ..DepotOutput::default() }, b"cd")
                .unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), right, "{before}");
        }
    }
}
