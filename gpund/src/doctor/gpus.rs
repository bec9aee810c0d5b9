//! `gpun doctor --gpu`: a real job of an ordinary user computes on an idle GPU of each model, and is saved, restored and moved.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write, stderr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use gpun_node::phase::Leaving;
use gpun_node::shimlink::ShimCommand;
use serde::Serialize;

use super::Finding;
use super::trial::{self, Job, PATIENCE};
use crate::checkpoint::gpu;
use crate::config::Machine;
use crate::gpu::monitor::guests;
use crate::gpu::proof::{Outcome, Proofs, never_saved};
use crate::gpu::{Gpus, program};
use crate::launch::folder::JobDir;
use crate::launch::gpus::{Found, Given, Permit, Sort, Unit};
use crate::launch::spec::{LaunchSpec, Mount};
use crate::sys::cuda::raw_uuid;
use crate::sys::raw::open_in_root;
use crate::sys::text::to_hex;

/// The job's memory limit: less than what it has on a GPU of 8 GiB or more, so that the limit has to be raised.
const MEMORY_MIB: u64 = 900;

/// Where the job finds the program.
const PROGRAM: &str = "/run/gpunion-trial";

/// What `gpun doctor --gpu` prints.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// What was checked.
    pub checks: Vec<Finding>,
    /// Each checkpoint call of the driver: its name, its time in milliseconds, and its result.
    pub calls: Vec<String>,
}

/// Tries the GPUs of the nodes in a cluster's folder, or of one, and notes there what came of it. `settle` is how long the machine has
/// to stay well after a restored program was killed.
///
/// # Errors
/// There is no GPU to try.
pub fn run(machine: &Machine, cluster_dir: &Path, shim: &Path, node: Option<&str>, settle: Duration) -> Result<Report> {
    ensure!(nix::unistd::geteuid().is_root(), "only root can start containers");
    // So that Ctrl-C ends only who asked, and the trial's job is taken off the GPU.
    crate::sys::become_session_leader();
    let mut report = Report::default();
    let nodes = fs::read_dir(cluster_dir.join("nodes")).into_iter().flatten().flatten();
    let nodes: BTreeMap<_, _> = nodes.map(|entry| (entry.file_name(), entry.path())).collect();
    for (_, node_dir) in nodes.iter().filter(|(name, _)| node.is_none_or(|node| *name == node)) {
        let found = Gpus::of_node(node_dir);
        let models: BTreeMap<_, _> =
            found.units.iter().filter(|unit| unit.sort != Sort::Amd).map(|unit| (&unit.chip, unit)).collect();
        for model in models.into_values() {
            ensure!(!trial::is_abandoned(), "the trial was broken off");
            let one_at_a_time = Proofs::lock_file(node_dir)?;
            one_at_a_time.lock()?;
            let gpus = idle(node_dir, &found, model, shim)?;
            if gpus.is_empty() {
                let advice = "wait until one is, or send its guests away with `gpun drain --now`";
                report.checks.push(Finding::new("use", format!("no {} is idle", model.chip.name), false, advice));
                continue;
            }
            let [mut proofs, before] = [(); 2].map(|()| Proofs::read(node_dir, machine.criu().as_deref()));
            proofs.note(&model.chip, Outcome::Begun)?;
            let outcome = trial::apart(machine, cluster_dir, trial::FOLDER, |machine, dir| {
                let (attempts, calls) = (Cell::new(0), RefCell::default());
                let trial = Trial { machine, dir, shim, found: &found, settle, attempts, calls };
                let outcome = trial.all(&gpus, &mut report.checks);
                report.calls.extend(trial.calls.take());
                Ok(outcome)
            })?;
            if trial::is_abandoned() { before.write() } else { proofs.note(&model.chip, outcome) }?;
        }
    }
    ensure!(
        !report.checks.is_empty(),
        "no node of this machine has a GPU of NVIDIA's; `gpun devices` shows what `gpun up` has found"
    );
    Ok(report)
}

/// The GPUs of a model that no job has and on which nobody computes.
fn idle<'a>(node_dir: &Path, found: &'a Found, model: &Unit, shim: &Path) -> Result<Vec<&'a Unit>> {
    let sample = Gpus::sample_once(shim, node_dir).context("the driver does not answer")?;
    let mut known = BTreeMap::new();
    let taken: Vec<&Unit> = guests(node_dir, &mut known).flat_map(|(.., given)| &given.found.units).collect();
    let units = found.units.iter().zip(sample).filter(|(unit, seen)| {
        let computes = seen.processes.iter().flatten().any(|(_, process)| !process.draws);
        unit.chip == model.chip && !seen.is_lost && !computes && taken.iter().all(|other| other.uuid != unit.uuid)
    });
    Ok(units.map(|(unit, _)| unit).collect())
}

/// The trial of one model.
struct Trial<'a> {
    machine: &'a Machine,
    dir: &'a Path,
    shim: &'a Path,
    found: &'a Found,
    settle: Duration,
    attempts: Cell<u32>,
    calls: RefCell<Vec<String>>,
}

/// 1 GiB, or less of a small GPU.
fn mib_of(gpu: &Unit) -> u64 {
    gpu.memory_mib.map_or(1024, |all| (all / 8).clamp(1, 1024))
}

impl Trial<'_> {
    fn all(&self, gpus: &[&Unit], findings: &mut Vec<Finding>) -> Outcome {
        const ADVICE: &str =
            "programs on this model start again at a drain; report this with `gpun doctor --gpu --json`";
        let gpu = gpus[0];
        let mut step = |check: &'static str, advice: &str, work: &dyn Fn() -> Result<String>| {
            let _ = writeln!(stderr(), "{} at {}: trying `{check}`", gpu.chip.name, gpu.pci);
            let result = work().map_err(|error| format!("{error:#}"));
            let found = format!("{}: {}", gpu.chip.name, result.as_ref().unwrap_or_else(|why| why));
            findings.push(Finding::new(check, found, result.is_ok(), advice));
            result.map(drop)
        };
        if let Err(why) =
            step("use", "no job gets this model until this passes; see whether `nvidia-smi` works", &|| {
                self.compute(gpu)
            })
        {
            return Outcome::Unusable(why);
        }
        let bytes_s = Cell::new(0);
        let saved =
            step("free", ADVICE, &|| self.free(gpu, &bytes_s)).and_then(|()| step("save", ADVICE, &|| self.save(gpu)));
        if let Err(why) = saved {
            return Outcome::Failed(why);
        }
        let with_child =
            || self.travel("fork", &[gpu, gpu]).map(|()| "a program with a forked child was saved".to_owned());
        let forks =
            step("fork", "programs with forked children, such as data loaders, start again at a drain", &with_child)
                .is_ok();
        let moves = || match gpus.get(1) {
            Some(other) => {
                self.travel("compute", &[gpu, other, gpu]).map(|()| format!("it moved to {} and back", other.pci))
            }
            None => Ok("not proven: there is no second idle GPU of this model".to_owned()),
        };
        step("move", ADVICE, &moves)
            .map_or_else(Outcome::Failed, |()| Outcome::Passed(Permit { bytes_s: bytes_s.get(), forks }))
    }

    fn compute(&self, gpu: &Unit) -> Result<String> {
        let job = self.start(gpu, "compute", None)?;
        let uuid = private(&job.dir, program::UUID).unwrap_or_default();
        ensure!(uuid == to_hex(&raw_uuid(&gpu.uuid)?), "the job was given {} and sees another GPU", gpu.uuid);
        job.end_by(ShimCommand::Kill)?;
        Ok("a job sees its GPU and no other, and computes right".to_owned())
    }

    fn free(&self, gpu: &Unit, bytes_s: &Cell<u64>) -> Result<String> {
        never_saved(gpu).map_or(Ok(()), |why| Err(anyhow!(why)))?;
        let mut job = self.start(gpu, "compute", None)?;
        let saved = job.checkpoint();
        self.note_calls(&job.dir);
        saved.and_then(|()| steps_on(&job.dir))?;
        job.end_by(ShimCommand::Kill)?;
        let calls = self.calls.borrow();
        let ms = calls
            .iter()
            .rev()
            .find_map(|call| call.strip_prefix("Checkpoint ")?.split(' ').next()?.parse::<u64>().ok());
        bytes_s.set((mib_of(gpu) << 20) * 1000 / ms.unwrap_or(0).max(1));
        Ok(format!("{} MiB left the GPU at {} MiB/s and came back, every word right", mib_of(gpu), bytes_s.get() >> 20))
    }

    fn save(&self, gpu: &Unit) -> Result<String> {
        self.travel("compute", &[gpu, gpu, gpu])?;
        let _ = writeln!(
            stderr(),
            "a restored program was killed; waiting {} s for the machine to stay well",
            self.settle.as_secs()
        );
        let begun = Instant::now();
        while begun.elapsed() < self.settle && !trial::is_abandoned() {
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok("it was saved twice and continued in a new container, every word right".to_owned())
    }

    /// Starts the program on the first GPU, moves it to each of the others, and kills it while it computes.
    fn travel(&self, what: &str, gpus: &[&Unit]) -> Result<()> {
        let mut job = self.start(gpus[0], what, None)?;
        for gpu in &gpus[1..] {
            let dir = job.dir.clone();
            let exit = job.end_by(ShimCommand::Release { within_s: PATIENCE.as_secs() / 2 });
            self.note_calls(&dir);
            let exit = exit?;
            let Some(Leaving::Saved { manifest, bytes, .. }) = exit.leaving else {
                bail!("the job was not saved: {}", exit.reason.or(exit.drain).unwrap_or_default())
            };
            ensure!(exit.drain.is_none(), "the GPU was not freed: {}", exit.drain.unwrap_or_default());
            ensure!(bytes >> 20 >= mib_of(gpu), "its checkpoint is smaller than its GPU memory");
            // So that nothing can be right only because it was still there.
            self.start(gpu, "compute", None)?.end_by(ShimCommand::Kill)?;
            job = self.start(gpu, what, Some(manifest))?;
        }
        self.note_calls(&job.dir);
        job.end_by(ShimCommand::Kill).map(drop)
    }

    /// A job that has checked its memory since it was started or restored.
    fn start(&self, gpu: &Unit, what: &str, resume: Option<String>) -> Result<Job> {
        self.attempts.set(self.attempts.get() + 1);
        let mut spec = LaunchSpec {
            attempt: self.attempts.get(),
            resume,
            ..trial::spec(self.machine, self.dir, trial::NODES[0])?
        };
        spec.limits.memory_mib = Some(MEMORY_MIB);
        let (source, target) = (self.shim.into(), PROGRAM.into());
        spec.mounts.push(Mount { source, target, read_only: true, optional: false, by_user: false });
        let found = Found { units: vec![gpu.clone()], ..self.found.clone() };
        spec.gpus = Some(Given {
            found,
            permit: Ok(Permit { bytes_s: 0, forks: true }),
            node_dir: self.dir.to_owned(),
            is_equipped: true,
        });
        let mut job =
            Job::start(self.dir, &spec, self.shim, &format!("#!/bin/sh\nexec {PROGRAM} gpu {what} {}\n", mib_of(gpu)))?;
        job.until_running().and_then(|_| steps_on(&job.dir)).inspect_err(|_| self.note_calls(&job.dir))?;
        Ok(job)
    }

    fn note_calls(&self, dir: &JobDir) {
        self.calls
            .borrow_mut()
            .extend(fs::read_to_string(gpu::log_file(dir)).unwrap_or_default().lines().map(str::to_owned));
    }
}

/// The beginning of a file in the job's own `/tmp`.
fn private(dir: &JobDir, path: &str) -> Option<String> {
    let mut text = String::new();
    open_in_root(&dir.path().join("tmp"), Path::new(path).strip_prefix("/tmp").ok()?)
        .ok()?
        .take(1 << 20)
        .read_to_string(&mut text)
        .ok()?;
    Some(text)
}

/// Waits for a step that has begun after now.
fn steps_on(dir: &JobDir) -> Result<()> {
    let steps = || private(dir, program::STEPS).map_or(0, |steps| steps.len());
    let (before, problem) = (steps(), || private(dir, program::PROBLEM).filter(|why| !why.is_empty()));
    trial::wait(dir, "its program does not compute", || steps() >= before + 2 || problem().is_some())?;
    problem().map_or(Ok(()), |why| Err(anyhow!(why)))
}
