//! What a checkpoint says beside CRIU's images: noted while the job is frozen, and used just before it is restored.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};

use super::carried::{self, Carried};
use super::connections::{self, End};
use super::held::Holdings;
use super::images::{Image, file, plain};
use super::view::View;
use super::written::{self, Written};
use super::{FILES, REMAPS, foreign, labels, ports, watches};
use crate::container::bundle::{CRIU_OPTIONS, CRIU_OPTIONS_TEXT};
use crate::launch::folder::{JobDir, write_json};
use crate::launch::spec::LaunchSpec;

const NAME: &str = "gpun.json";

/// The runtime gives the first descriptors of CRIU to files of its own.
const FIRST_INHERITED: i32 = 32;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Notes {
    written: Vec<Written>,
    carried: Vec<Carried>,
    connections: Vec<End>,
}

/// One descriptor for each of a job's connections is held at once.
fn allow_descriptors() -> io::Result<()> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, most, most)?)
}

/// Adds them to the images of a frozen job, which has these processes.
///
/// # Errors
/// Why the job could not be restored from these images.
pub fn take(dir: &JobDir, spec: &LaunchSpec, pids: &[i32], stays: bool, until: Instant) -> io::Result<()> {
    allow_descriptors()?;
    let (images, view) = (dir.images(), View::of(dir, spec)?);
    let held = Holdings::of(pids, dir.read_running()?.map_or(0, |running| running.init_pid), &view)?;
    let shared = held.files.values().filter(|file| !file.is_deleted && view.is_shared(file.name.as_path()));
    let written = shared.filter(|file| file.uses.is_written()).map(|file| match Instant::now() < until {
        true => Written::note(file, &view, stays),
        false => Err(io::Error::other("the files that it writes to were not read in time")),
    });
    let notes = Notes {
        connections: connections::take(&held, &images)?,
        written: written.collect::<io::Result<_>>()?,
        carried: carried::take(&held, &view, &images)?,
    };
    watches::rename(dir, &view)?;
    write_json(&images.join(NAME), &notes, false)
}

/// Fits the images to this machine, and the job's files to the images. Makes its connections: see [`inherited`].
///
/// # Errors
/// Why the job cannot continue here; with [`written::Changed`], anywhere.
pub fn apply(dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    allow_descriptors()?;
    let (images, view) = (dir.images(), View::of(dir, spec)?);
    if let Some(slot) = spec.slot() {
        foreign::fit(&images, &slot, &view)?;
    }
    labels::remove(&images)?;
    let (mut files, mut remaps) = (Image::read(&images.join(FILES))?, Image::read(&images.join(REMAPS))?);
    let notes = match fs::read(images.join(NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if spec.identity.uid == 0 {
                // Earlier versions had CRIU itself save the connections of root's jobs.
                fs::write(dir.bundle().join(CRIU_OPTIONS), CRIU_OPTIONS_TEXT.replace("tcp-close\n", ""))?;
            }
            Notes { written: streams(&files, spec, &view), ..Notes::default() }
        }
        bytes => serde_json::from_slice(&bytes?)?,
    };
    ports::adapt(&mut files, spec)?;
    if let Some(told) = written::align(&notes.written, &view, spec)? {
        writeln!(append_to(&dir.notice())?, "{}: {told}", spec.signature())?;
    }
    carried::provide(&notes.carried, (&mut files, &mut remaps), (&images, &dir.run()), &view, spec)?;
    let sockets = connections::provide(&notes.connections, &mut files, &images, &view)?;
    files.write(&images.join(FILES))?;
    remaps.write(&images.join(REMAPS))?;
    let mut options = File::create(inherited(dir))?;
    if super::gpu::is_off(dir) {
        writeln!(options, "leave-stopped")?;
    }
    for (name, socket) in &sockets {
        // The copy stays open in the runtime, and in CRIU.
        writeln!(options, "inherit-fd fd[{}]:{name}", fcntl(socket, FcntlArg::F_DUPFD(FIRST_INHERITED))?)?;
    }
    Ok(())
}

/// The options of this restore, which name the sockets for CRIU. They are not among the bundle's: CRIU 4.1 reads those twice, and closes each socket
/// the first time.
pub fn inherited(dir: &JobDir) -> PathBuf {
    dir.checkpoint().join("inherit.conf")
}

fn append_to(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(path)
}

/// What a checkpoint of an earlier version, which has no notes, says of the job's output.
fn streams(files: &Image, spec: &LaunchSpec, view: &View) -> Vec<Written> {
    let size = |name: &[u8]| files.parts(file::PLAIN).find(|file| file.bytes(plain::NAME) == name)?.number(plain::SIZE);
    let names = [&spec.stdio.stdout, &spec.stdio.stderr].into_iter().filter(|name| view.is_shared(name.as_path()));
    names.filter_map(|name| Some(Written::stream(name.clone(), size(name.as_bytes())?))).collect()
}
