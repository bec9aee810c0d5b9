//! Takes a job's CUDA programs off their GPUs, into their own memory where CRIU can dump them, and puts them on again.
//!
//! [`off`] and [`on`] each run in a child, the mover, which may be killed at any moment. What it is about to do is in a [`Record`] first;
//! while that exists the job is frozen or held, and only [`on`] lets it run. A thread inside the job does the driver's work, so no call
//! is made while the job is frozen.

mod hold;
mod obstacle;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use gpun_node::phase::Chip;
use serde::{Deserialize, Serialize};

use super::freeze;
use crate::container::bundle;
use crate::container::runtime_error::last_line;
use crate::gpu::{Sampler, child};
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::gpus::{Found, Given};
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::cuda::{Cuda, State};
use crate::sys::{Held, Linux, probe, wait_until};
use hold::{detach, hold};
use obstacle::{Facts, Holder};

pub(crate) use obstacle::is_stopped;

/// In the job's folder, and among the images of its checkpoint.
const RECORD: &str = "gpu.json";

/// The time that the mover has for [`off`], in milliseconds.
const TIME_VARIABLE: &str = "GPUN_WITHIN_MS";

/// How long [`on`] may take, beside four times what the copy took in `gpun doctor --gpu`.
const ON_WITHIN_S: u64 = 120;

/// A restore needs this much more GPU memory than the program had.
const MARGIN_MIB: u64 = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    /// Nothing has left a GPU.
    #[default]
    Locking,
    Copying,
    /// Registers of a forked process are not its own: if the mover dies now, the job is lost.
    Detaching,
    Off,
    /// CRIU restores the job, and leaves it stopped.
    Arriving,
}

/// Processes are named as the job sees them, which holds on any node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    stage: Stage,
    programs: Vec<i32>,
    /// Others that a signal has stopped.
    stopped: Vec<i32>,
    chip: Chip,
    /// Each GPU that the job had, used or not, with the bytes that it had there.
    gpus: Vec<(String, u64)>,
    /// Control groups whose memory limits are raised, with what they were.
    limits: Vec<(String, u64)>,
}

impl Record {
    fn bytes(&self) -> u64 {
        self.gpus.iter().map(|(_, bytes)| bytes).sum()
    }

    fn enter(&mut self, stage: Stage, dir: &JobDir) -> io::Result<()> {
        self.stage = stage;
        write_json(&record_file(dir), self, false)
    }
}

fn record_file(dir: &JobDir) -> PathBuf {
    dir.path().join(RECORD)
}

/// Where each call of the driver is noted, with its result and its time in milliseconds.
pub(crate) fn log_file(dir: &JobDir) -> PathBuf {
    dir.path().join("gpu.log")
}

/// True while a job may not run before [`on`] has.
pub(crate) fn is_off(dir: &JobDir) -> bool {
    record_file(dir).exists()
}

/// The model and number of the GPUs that the checkpoint with these images needs.
pub(crate) fn needs(images: &Path) -> Option<(Chip, u32)> {
    let record: Record = read_json(&images.join(RECORD)).ok()?;
    (!record.programs.is_empty()).then_some((record.chip, record.gpus.len() as u32))
}

/// Adds the record to a dump. It also says that the job's `/dev` is the node's, so a job without a program on its GPUs has one too.
pub(crate) fn note(dir: &JobDir) -> io::Result<()> {
    let record: Record = if is_off(dir) { read_json(&record_file(dir))? } else { Record::default() };
    write_json(&dir.images().join(RECORD), &record, false)
}

/// Has a mover do [`off`], if the job has anything on its GPUs. An error of kind `Interrupted` is worth another try.
pub(crate) fn take_off(dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups, until: Instant) -> io::Result<()> {
    let Some(given) = spec.gpus.as_ref().filter(|given| !holders(cgroups, spec, &given.found).is_empty()) else {
        return Ok(());
    };
    given.permit.clone().map_err(io::Error::other)?;
    // The rest is for CRIU, or for the job's last words.
    supervise(dir, "off", until.saturating_duration_since(Instant::now()) * 3 / 4)
}

/// The job's processes that have anything of its GPUs.
pub(super) fn users(spec: &LaunchSpec, cgroups: &Cgroups) -> Vec<i32> {
    spec.gpus.iter().flat_map(|given| holders(cgroups, spec, &given.found)).map(|holder| holder.pid).collect()
}

/// Has a mover do [`on`], if that is needed.
pub(crate) fn put_on(dir: &JobDir, until: Instant) -> io::Result<()> {
    if is_off(dir) { supervise(dir, "on", until.saturating_duration_since(Instant::now())) } else { Ok(()) }
}

fn supervise(dir: &JobDir, what: &str, within: Duration) -> io::Result<()> {
    let mut command = child(Path::new("/proc/self/exe"), what, dir.path());
    let mut mover = command.env(TIME_VARIABLE, within.as_millis().to_string()).stdout(Stdio::null()).spawn()?;
    let error = match wait_until(&mut mover, Instant::now() + within)? {
        Some(status) if status.success() => return Ok(()),
        Some(status) if status.signal().is_some() => io::Error::new(
            io::ErrorKind::Interrupted,
            format!("the process that calls the GPU's driver ended with {status}"),
        ),
        Some(_) => io::Error::other(last_line(&dir.log_from(0)).trim_start_matches("gpund-shim: ").to_owned()),
        None => io::Error::other("the GPU's driver did not answer in time"),
    };
    // Nothing holds its threads any more.
    if is_off(dir) {
        Cgroups::detect(&Linux)?.freeze(&Linux, &dir.read_launch()?.cgroup(), true)?;
    }
    Err(error)
}

/// Fits the launch of a job that is restored to its checkpoint, which has been fetched. Gives the launch from which its container is
/// made: that has room for the GPUs' memory.
///
/// # Errors
/// Why the job cannot continue here.
pub(crate) fn arrive(dir: &JobDir, spec: &mut LaunchSpec) -> io::Result<LaunchSpec> {
    let file = dir.images().join(RECORD);
    let record: Option<Record> = if file.exists() { Some(read_json(&file)?) } else { None };
    // A container gets the mounts that it had.
    if record.is_some() != spec.gpus.is_some() {
        let mut given = spec.gpus.take().unwrap_or_else(|| Given {
            found: Found { root: "/".into(), ..Found::default() },
            permit: Err(String::new()),
            node_dir: PathBuf::new(),
            is_equipped: true,
        });
        given.permit = Err("it has run on GPUs that their node had not found".to_owned());
        spec.gpus = Some(Given { is_equipped: record.is_some(), ..given });
        write_json(&dir.launch(), spec, false)?;
    }
    let Some((mut record, given)) = record.filter(|record| !record.programs.is_empty()).zip(spec.gpus.as_ref()) else {
        return Ok(spec.clone());
    };
    let units = &given.found.units;
    if units.len() != record.gpus.len() || units.iter().any(|unit| unit.chip != record.chip) {
        let Chip { name, driver, .. } = &record.chip;
        return Err(io::Error::other(format!(
            "its checkpoint needs {} x {name} with driver {driver}",
            record.gpus.len()
        )));
    }
    obstacle::lacks_room(record.bytes(), available()).map_or(Ok(()), |why| Err(io::Error::other(why)))?;
    record.limits = spec.limits.memory_mib.map(|mib| (spec.cgroup(), bundle::memory_bytes(mib))).into_iter().collect();
    record.enter(Stage::Arriving, dir)?;
    let mut roomy = spec.clone();
    roomy.limits.memory_mib =
        spec.limits.memory_mib.map(|mib| mib.saturating_add(obstacle::room(record.bytes()) >> 20));
    Ok(roomy)
}

fn available() -> u64 {
    probe::health().memory_unused_mib << 20
}

fn holders(cgroups: &Cgroups, spec: &LaunchSpec, found: &Found) -> Vec<Holder> {
    cgroups.processes(&Linux, &spec.cgroup()).into_iter().filter_map(|pid| Holder::of(pid, found)).collect()
}

/// A process's number in the job's pid namespace.
fn inner_pid(pid: i32) -> Option<i32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    String::from_utf8_lossy(&status)
        .lines()
        .find_map(|line| line.strip_prefix("NSpid:")?.split_whitespace().nth(1)?.parse().ok())
}

/// The mover.
struct Mover<'a> {
    dir: &'a JobDir,
    spec: LaunchSpec,
    given: Given,
    cgroups: Cgroups,
    cuda: Cuda,
    /// Locked: one that was killed may still be in the driver, and hold threads.
    log: File,
}

impl<'a> Mover<'a> {
    /// Does some work. If that fails, the job is frozen before its threads are let go.
    fn run(dir: &'a JobDir, work: fn(&Self) -> io::Result<()>) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(log_file(dir))?;
        log.lock()?;
        let spec = dir.read_launch()?;
        let given = spec.gpus.clone().ok_or_else(|| io::Error::other("it has no GPU"))?;
        let mover =
            Self { dir, cuda: Cuda::load(&given.found.root)?, cgroups: Cgroups::detect(&Linux)?, given, spec, log };
        work(&mover).inspect_err(|_| drop(is_off(dir).then(|| mover.freeze())))
    }

    fn freeze(&self) -> io::Result<()> {
        freeze(&self.cgroups, &self.spec.cgroup())
    }

    fn call<T>(&self, name: &str, call: impl FnOnce(&Cuda) -> io::Result<T>) -> io::Result<T> {
        let begun = Instant::now();
        let result = call(&self.cuda);
        let said = result.as_ref().map_or_else(ToString::to_string, |_| "ok".to_owned());
        writeln!(&self.log, "{name} {} {said}", begun.elapsed().as_millis())?;
        result
    }

    /// The thread that does the driver's work, for those of these processes that use CUDA.
    fn restore_threads(&self, pids: impl Iterator<Item = i32>) -> io::Result<BTreeMap<i32, i32>> {
        let threads = pids.map(|pid| {
            Ok(self.call("GetRestoreThreadId", |cuda| cuda.restore_thread(pid))?.map(|thread| (pid, thread)))
        });
        threads.filter_map(Result::transpose).collect()
    }

    fn hold(&self, pids: &[i32], threads: &BTreeMap<i32, i32>) -> io::Result<()> {
        hold(&self.cgroups, &self.spec.cgroup(), pids, &threads.values().copied().collect::<Vec<_>>())
    }

    /// Looks at the job, and says why it is not tried or what will be done.
    fn plan(&self, holders: &[Holder], threads: &BTreeMap<i32, i32>, time: Duration) -> io::Result<Record> {
        let (units, group) = (&self.given.found.units, self.spec.cgroup());
        let sample = Sampler::open(&self.given.found)?.sample();
        let members = self.cgroups.processes(&Linux, &group);
        let bytes = sample.iter().map(|seen| crate::gpu::account::share(seen, &members).memory.0 << 20);
        let record = Record {
            stage: Stage::Locking,
            programs: threads.keys().filter_map(|pid| inner_pid(*pid)).collect(),
            stopped: members.iter().filter(|pid| is_stopped(**pid)).filter_map(|pid| inner_pid(*pid)).collect(),
            chip: units.first().map(|unit| unit.chip.clone()).unwrap_or_default(),
            gpus: units.iter().map(|unit| unit.uuid.clone()).zip(bytes).collect(),
            limits: self.cgroups.memory_limits(&Linux, &group),
        };
        let mut listed = sample.iter().flat_map(|seen| seen.processes.iter().flatten());
        let facts = Facts {
            programs: threads.len(),
            children: holders.len() - threads.len(),
            gpus: record.gpus.iter().filter(|(_, bytes)| *bytes > 0).count(),
            bytes: record.bytes(),
            draws: listed.any(|(pid, process)| process.draws && members.contains(pid)),
            available: available(),
            time,
        };
        let permit = self.given.permit.clone().map_err(io::Error::other)?;
        let why = holders.iter().find_map(|holder| holder.flaw.clone()).or_else(|| obstacle::against(&facts, permit));
        why.map_or(Ok(record), |why| Err(io::Error::other(why)))
    }

    fn off(&self) -> io::Result<()> {
        let time =
            Duration::from_millis(std::env::var(TIME_VARIABLE).ok().and_then(|text| text.parse().ok()).unwrap_or(0));
        if is_off(self.dir) {
            self.on()?;
        }
        // It may be suspended.
        self.cgroups.freeze(&Linux, &self.spec.cgroup(), false)?;
        let holders = holders(&self.cgroups, &self.spec, &self.given.found);
        let pids: Vec<i32> = holders.iter().map(|holder| holder.pid).collect();
        let threads = self.restore_threads(pids.iter().copied())?;
        let mut record = self.plan(&holders, &threads, time)?;
        record.enter(Stage::Locking, self.dir)?;
        for (group, bytes) in &record.limits {
            self.cgroups.set_memory(&Linux, group, bytes.saturating_add(obstacle::room(record.bytes())))?;
        }
        threads.keys().try_for_each(|pid| self.call("Lock", |cuda| cuda.lock(*pid, time / 3)))?;
        self.freeze()?;
        self.hold(&pids, &threads)?;
        record.enter(Stage::Copying, self.dir)?;
        for pid in threads.keys() {
            self.call("Checkpoint", |cuda| cuda.checkpoint(*pid)).map_err(|error| {
                io::Error::other(format!(
                    "{error}; the driver cannot save managed memory, or memory that is shared by cuIpc"
                ))
            })?;
            if self.call("GetState", |cuda| cuda.state(*pid))? != State::Checkpointed {
                return Err(io::Error::other("the GPU's driver has not saved its program"));
            }
        }
        // Looked at again: only now they cannot change.
        let children = pids.iter().filter(|pid| !threads.contains_key(pid));
        for child in children.filter_map(|pid| Holder::of(*pid, &self.given.found)) {
            record.enter(Stage::Detaching, self.dir)?;
            detach(&child)?;
        }
        record.enter(Stage::Off, self.dir)?;
        self.freeze()
    }

    fn on(&self) -> io::Result<()> {
        let record: Record = read_json(&record_file(self.dir))?;
        if record.stage == Stage::Detaching {
            return Err(io::Error::other("a forked process of it was damaged while it was made to let go of the GPU"));
        }
        let group = self.spec.cgroup();
        self.cgroups.freeze_and_wait(&Linux, &group)?;
        let members = self.cgroups.processes(&Linux, &group).into_iter().filter_map(|pid| Some((inner_pid(pid)?, pid)));
        let members: BTreeMap<i32, i32> = members.collect();
        let threads = self.restore_threads(record.programs.iter().filter_map(|inner| members.get(inner).copied()))?;
        if record.stage != Stage::Locking {
            if threads.len() < record.programs.len() {
                return Err(io::Error::other("its GPU program has ended while it was off the GPU"));
            }
            self.call("Init", Cuda::init)?;
        }
        if record.stage == Stage::Arriving {
            // While all are frozen, so that no parent sees its child stopped.
            for (_, pid) in members.iter().filter(|(inner, _)| !record.stopped.contains(inner)) {
                Held::open(*pid)?.signal(libc::SIGCONT)?;
            }
        }
        let pids: Vec<i32> = threads.keys().copied().collect();
        self.hold(&pids, &threads)?;
        let states =
            pids.iter().map(|pid| self.call("GetState", |cuda| cuda.state(*pid))).collect::<io::Result<Vec<_>>>()?;
        if states.contains(&State::Failed) {
            return Err(io::Error::other("the GPU's driver has lost its program"));
        }
        if record.stage == Stage::Arriving && states.iter().all(|state| *state == State::Checkpointed) {
            self.check_free(&record)?;
        }
        let now: Vec<&str> = self.given.found.units.iter().map(|unit| unit.uuid.as_str()).collect();
        let pairs = pairs(&record.gpus.iter().map(|(uuid, _)| uuid.as_str()).collect::<Vec<_>>(), &now);
        let that_are = |wanted: &'static [State]| pids.iter().zip(&states).filter(|(_, state)| wanted.contains(state));
        that_are(&[State::Checkpointed])
            .try_for_each(|(pid, _)| self.call("Restore", |cuda| cuda.restore(*pid, &pairs)))?;
        that_are(&[State::Checkpointed, State::Locked])
            .try_for_each(|(pid, _)| self.call("Unlock", |cuda| cuda.unlock(*pid)))?;
        for (group, bytes) in &record.limits {
            // That of a step may be gone.
            if let Err(error) = self.cgroups.lower_memory(&Linux, group, *bytes) {
                writeln!(&self.log, "the memory limit of {group} stays raised: {error}")?;
            }
        }
        fs::remove_file(record_file(self.dir))
    }

    /// The driver allows one try, and somebody else may have the memory.
    fn check_free(&self, record: &Record) -> io::Result<()> {
        let needed_mib = record.gpus.iter().map(|(_, bytes)| bytes >> 20).max().unwrap_or(0) + MARGIN_MIB;
        let sample = Sampler::open(&self.given.found)?.sample();
        let shared = sample.iter().filter(|seen| seen.processes.as_ref().is_some_and(|all| !all.is_empty()));
        match shared.filter_map(|seen| seen.free_mib).find(|free_mib| *free_mib < needed_mib) {
            Some(free_mib) => {
                Err(io::Error::other(format!("it needs {needed_mib} MiB of GPU memory, and {free_mib} MiB are free")))
            }
            None => Ok(()),
        }
    }
}

/// Leaves the job frozen, and off its GPUs.
pub fn off(dir: &JobDir) -> io::Result<()> {
    Mover::run(dir, Mover::off)
}

/// Leaves the job running, from wherever an earlier mover has come. After an error the job is lost.
pub fn on(dir: &JobDir) -> io::Result<()> {
    let (record, given) = (read_json::<Record>(&record_file(dir))?, dir.read_launch()?.gpus);
    let copy_s = given.and_then(|given| record.bytes().checked_div(given.permit.ok()?.bytes_s));
    nix::unistd::alarm::set(u32::try_from(ON_WITHIN_S + 4 * copy_s.unwrap_or(0)).unwrap_or(u32::MAX));
    Mover::run(dir, Mover::on)
}

/// Which GPU takes the place of which: one that stays its own, the others in order. None if all stay.
fn pairs<'a>(before: &[&'a str], now: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    let mut new = now.iter().filter(|uuid| !before.contains(uuid)).peekable();
    if new.peek().is_none() {
        return Vec::new();
    }
    before.iter().filter_map(|old| Some((*old, *if now.contains(old) { old } else { new.next()? }))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gpu_is_paired_and_one_that_stays_with_itself() {
        assert_eq!(pairs(&["a", "b"], &["a", "b"]), []);
        assert_eq!(pairs(&["a", "b"], &["c", "d"]), [("a", "c"), ("b", "d")]);
        assert_eq!(pairs(&["a", "b"], &["b", "c"]), [("a", "c"), ("b", "b")]);
    }
}
