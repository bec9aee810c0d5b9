//! A sealed job's files and output, between its node and the depot. Each of these is a child of the job's supervisor.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use gpun_depot::client::{Depot, is_passing, name, patiently};
use gpun_depot::{list, send, unpack::unpack, walk::open_plain};
use gpun_proto::pb::{DepotAnswer, DepotAppend, DepotBegin, depot_ask::Ask};

use crate::checkpoint;
use crate::launch::folder::JobDir;
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::{AWAY, LaunchSpec};
use crate::sys::{raw, tree};

/// Between two looks at the job's output.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The most output in one request, in bytes.
const PIECE: u64 = 1 << 20;

/// How long the results of a job that has ended wait for a depot that is away.
const RESULTS_WAIT: Duration = Duration::from_secs(3600);

/// Tells the depot that the attempt has begun, with streams of these lengths. Only the first time counts.
fn begin(spec: &LaunchSpec, lengths: Vec<u64>) -> io::Result<(Depot, DepotAnswer)> {
    let mut depot = spec.open_depot()?;
    let answer = depot.ask(Ask::Begin(DepotBegin { lengths }))?;
    Ok((depot, answer))
}

/// Fetches what a job needs before its container is made: its checkpoint; or, if it is sealed and has none, its workspace.
///
/// # Errors
/// Something of it is missing or damaged, or the depot stays away.
pub fn fetch(dir: &JobDir) -> io::Result<()> {
    checkpoint::fetch(dir)?;
    let spec = dir.read_launch()?;
    let Some(slot) = spec.slot() else { return Ok(()) };
    patiently(AWAY, || {
        if spec.resume.is_some() {
            return begin(&spec, checkpoint::stream_lengths(dir)).map(drop);
        }
        let (mut depot, answer) = begin(&spec, Vec::new())?;
        let files = list::fetch(&mut depot, name(&answer.names)?)?;
        tree::remove(&dir.workspace()).and_then(|()| unpack(&mut depot, &files, &dir.workspace(), slot.user()))
    })
}

/// Sends what the depot lacks of the streams, as far as they are written now. It answers with what it has.
fn send_output(depot: &mut Depot, streams: &[File], mut answer: DepotAnswer) -> io::Result<DepotAnswer> {
    for (number, file) in streams.iter().enumerate() {
        let length = file.metadata()?.len();
        while let Some(offset) = answer.lengths.get(number).copied().filter(|offset| *offset < length) {
            let mut bytes = vec![0; (length - offset).min(PIECE) as usize];
            let got = file.read_at(&mut bytes, offset)?;
            bytes.truncate(got);
            answer = depot.ask(Ask::Append(DepotAppend { stream: number as u32, offset, bytes }))?;
            // The job has cut its file.
            if got == 0 {
                break;
            }
        }
    }
    Ok(answer)
}

fn open_streams(dir: &JobDir) -> io::Result<Vec<File>> {
    dir.streams().iter().map(|path| open_plain(path)).collect()
}

/// Sends the output while the job runs, and its files whenever its user asks for them. It ends only when it is killed.
///
/// # Errors
/// The job's folder cannot be read.
pub fn courier(dir: &JobDir, log: impl Fn(&str)) -> io::Result<()> {
    let (spec, streams) = (dir.read_launch()?, open_streams(dir)?);
    let mut last = String::new();
    loop {
        let Err(error) = carry(dir, &spec, &streams);
        if std::mem::replace(&mut last, error.to_string()) != last {
            log(&last);
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

fn carry(dir: &JobDir, spec: &LaunchSpec, streams: &[File]) -> io::Result<std::convert::Infallible> {
    let (mut depot, mut answer) = begin(spec, Vec::new())?;
    loop {
        if send_output(&mut depot, streams, answer)?.wanted {
            let mut command = std::process::Command::new("/proc/self/exe");
            raw::die_with_parent(&mut command);
            command.arg(ShimMode::Return.word()).arg(dir.path()).status()?;
        }
        std::thread::sleep(LOOK_EVERY);
        answer = depot.ask(Ask::Append(DepotAppend::default()))?;
    }
}

/// Sends the job's files and output as they are now.
///
/// # Errors
/// The depot refuses, or stays away.
pub fn give_back(dir: &JobDir) -> io::Result<()> {
    let (spec, streams, root) = (dir.read_launch()?, open_streams(dir)?, File::open("/")?);
    patiently(RESULTS_WAIT, || {
        let (mut depot, answer) = begin(&spec, Vec::new())?;
        let before = list::fetch(&mut depot, name(&answer.names)?)?;
        // Its files may have room where its output has none.
        let output = send_output(&mut depot, &streams, answer).map(drop);
        if output.as_ref().is_err_and(is_passing) {
            return output;
        }
        // The job may run, and put a link where a folder was a moment ago: none leads out of here.
        std::os::unix::fs::chroot(dir.workspace()).and_then(|()| std::env::set_current_dir("/"))?;
        let files = send::for_job(&mut depot, Path::new("/"), &before);
        nix::unistd::fchdir(&root)?;
        std::os::unix::fs::chroot(".").and(files).and(output)
    })
}

/// Adds a line of the node's to the job's errors, once nothing of the job is left.
pub(super) fn add_line(dir: &JobDir, spec: &LaunchSpec, text: &str) {
    let is_errors = |stream: &&std::path::PathBuf| stream.file_name() == spec.stdio.stderr.as_path().file_name();
    for stream in dir.streams().iter().filter(is_errors) {
        let line = format!("{}: error: {text}\n", spec.signature());
        let _ = File::options()
            .append(true)
            .open(stream)
            .and_then(|mut file| io::Write::write_all(&mut file, line.as_bytes()));
    }
}
