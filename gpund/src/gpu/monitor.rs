//! Watches a node's GPUs, in a thread of its own: reads the samples of a child, notes what jobs use, and acts on faults and idle jobs.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use gpun_core::gpu::Reading;
use gpun_core::{JobId, MemoryMib};
use gpun_node::shimlink::ShimCommand;
use serde::{Deserialize, Serialize};

use super::account::{self, Used};
use super::offer::list_file;
use super::proof::Proofs;
use super::sample::{EMPTY_WITHIN, Seen};
use super::{Gpus, child};
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::gpus::{Given, Sort, Unit};
use crate::launch::shim_client::ShimClient;
use crate::launch::spec::LaunchSpec;
use crate::notice;
use crate::sys::cgroup::Cgroups;
use crate::sys::clock::boot_ms;
use crate::sys::{Linux, gone_is_fine, wait_until};

/// A driver that gives no sample for so long hangs.
const SILENCE: Duration = Duration::from_secs(30);

/// Before the child is started again.
const AGAIN: Duration = Duration::from_secs(5);

/// Before `gpun doctor --gpu` is started again, if it found no GPU idle.
const TRIAL_AGAIN: Duration = Duration::from_secs(3600);

/// What is done about a job that leaves its GPUs idle.
#[derive(Clone, Copy, Debug)]
pub struct Idle {
    /// It is told after so many seconds; 0: never.
    pub after_s: u64,
    /// It is ended then.
    pub ends: bool,
}

/// The GPUs that have failed since the machine was started.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Faults {
    boot: String,
    by_uuid: BTreeMap<String, String>,
}

impl Faults {
    fn file(node_dir: &Path) -> PathBuf {
        node_dir.join("gpu-faults.json")
    }

    pub(crate) fn read(node_dir: &Path) -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        read_json(&Self::file(node_dir))
            .ok()
            .filter(|kept: &Self| kept.boot == boot)
            .unwrap_or(Self { boot, ..Self::default() })
    }

    /// Offers all GPUs again.
    pub(crate) fn clear(node_dir: &Path) -> io::Result<()> {
        gone_is_fine(fs::remove_file(Self::file(node_dir)))
    }

    pub(super) fn of(&self, unit: &Unit) -> Option<&str> {
        self.by_uuid.get(&unit.uuid).map(String::as_str)
    }

    /// Why a job with these GPUs cannot stay.
    pub(crate) fn against(&self, given: &Given) -> Option<String> {
        given
            .found
            .units
            .iter()
            .find_map(|unit| Some(format!("{} at {}: {}", unit.chip.name, unit.pci, self.of(unit)?)))
    }
}

/// The jobs of a node that have GPUs that were found. `known` spares reading a launch twice.
pub(crate) fn guests<'a>(
    node_dir: &Path,
    known: &'a mut BTreeMap<PathBuf, Option<LaunchSpec>>,
) -> impl Iterator<Item = (JobDir, &'a LaunchSpec, &'a Given)> + use<'a> {
    let mut before = std::mem::take(known);
    for path in fs::read_dir(node_dir.join("jobs")).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if let Some(spec) = before.remove(&path).or_else(|| read_if_on_gpus(&path).ok()) {
            known.insert(path, spec);
        }
    }
    let all = known
        .iter()
        .filter_map(|(path, spec)| Some((JobDir::new(path), spec.as_ref()?, spec.as_ref()?.gpus.as_ref()?)));
    all.filter(|(dir, ..)| !dir.exit().exists())
}

fn read_if_on_gpus(job_dir: &Path) -> io::Result<Option<LaunchSpec>> {
    let spec = JobDir::new(job_dir).read_launch_outline()?;
    Ok(spec.gpus.is_some().then_some(spec))
}

fn used_file(dir: &JobDir) -> PathBuf {
    dir.path().join("gpu-used.json")
}

/// What a job has used of its GPUs, if they were ever sampled.
pub(crate) fn used(dir: &JobDir) -> Option<Used> {
    read_json(&used_file(dir)).ok()
}

/// Waits until a job that has ended is off its GPUs. False if the driver still lists a process of it; the log says which.
pub(crate) fn wait_until_empty(dir: &JobDir, given: &Given) -> bool {
    if given.found.units.iter().all(|unit| unit.sort == Sort::Amd) {
        return true;
    }
    let started = child(Path::new("/proc/self/exe"), "empty", dir.path()).stdout(Stdio::null()).spawn();
    let ended =
        started.and_then(|mut waiter| wait_until(&mut waiter, Instant::now() + EMPTY_WITHIN + Duration::from_secs(1)));
    !matches!(ended, Ok(Some(status)) if status.code() == Some(1))
}

/// Starts the thread, if the node has GPUs. `trial` is the command that repeats `gpun doctor --gpu`.
///
/// # Errors
/// It cannot be started.
pub fn start(gpus: Arc<Gpus>, shim: PathBuf, idle: Idle, trial: Command) -> io::Result<()> {
    if gpus.found.units.is_empty() {
        return Ok(());
    }
    let mut monitor =
        Monitor { gpus, idle, cgroups: Cgroups::detect(&Linux)?, known: BTreeMap::new(), trial, tried: None };
    let watch = move || loop {
        let Err(error) = monitor.follow(&shim);
        tracing::error!(%error, "the GPUs cannot be watched, and no job gets one meanwhile");
        monitor.gpus.describe(Some(&error.to_string()));
        monitor.publish(Vec::new(), Vec::new());
        std::thread::sleep(AGAIN);
    };
    std::thread::Builder::new().name("gpus".to_owned()).spawn::<_, ()>(watch).map(drop)
}

struct Monitor {
    gpus: Arc<Gpus>,
    idle: Idle,
    cgroups: Cgroups,
    known: BTreeMap<PathBuf, Option<LaunchSpec>>,
    trial: Command,
    /// When it was last started.
    tried: Option<Instant>,
}

impl Monitor {
    /// Takes the samples of one child.
    fn follow(&mut self, shim: &Path) -> io::Result<std::convert::Infallible> {
        let (output, input) = io::pipe()?;
        let mut sampler =
            child(shim, "watch", &list_file(&self.gpus.node_dir)).stdout(input.try_clone()?).stderr(input).spawn()?;
        let (lines, heard) = mpsc::channel();
        std::thread::Builder::new().spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| lines.send(line))
        })?;
        let mut last_words = "the driver does not answer".to_owned();
        while let Ok(line) = heard.recv_timeout(SILENCE) {
            match serde_json::from_str(&line) {
                Ok(sample) => self.take(sample),
                Err(_) => last_words = line.trim_start_matches("gpund-shim: ").to_owned(),
            }
        }
        let _ = sampler.kill();
        reap(sampler);
        Err(io::Error::other(last_words))
    }

    fn take(&mut self, sample: Vec<Seen>) {
        let (gpus, units) = (&self.gpus, &self.gpus.found.units);
        let faults = self.note_faults(&sample);
        gpus.describe(None);
        let readings = (0..).zip(&sample).map(|(position, seen)| Reading {
            position,
            percent: seen.percent,
            memory: seen.used_mib.map(MemoryMib),
            celsius: seen.celsius,
            watts: seen.watts,
            jobs: Vec::new(),
        });
        let mut readings: Vec<Reading> = readings.collect();
        let mut has_guests = false;
        for (dir, spec, given) in guests(&gpus.node_dir, &mut self.known) {
            has_guests = true;
            let pids = self.cgroups.processes(&Linux, &spec.cgroup());
            let mut shares = Vec::new();
            for ((unit, seen), reading) in units.iter().zip(&sample).zip(&mut readings) {
                if given.found.units.iter().any(|own| own.uuid == unit.uuid) {
                    let share = account::share(seen, &pids);
                    reading.jobs.push((JobId(spec.job_id), share));
                    shares.push(share);
                }
            }
            let mut so_far = used(&dir).unwrap_or_default();
            let may_run = !pids.is_empty() && !self.cgroups.is_frozen(&Linux, &spec.cgroup());
            let is_idle = so_far.add(&shares, may_run, boot_ms(), self.idle.after_s);
            // The job may end at any moment.
            let _ = write_json(&used_file(&dir), &so_far, false);
            let acts = match faults.against(given) {
                Some(reason) => vec![ShimCommand::Evict { reason }],
                None if is_idle => on_idle(spec, self.idle),
                None => continue,
            };
            let _ = order(&dir, acts);
        }
        let is_stale = || Proofs::read(&gpus.node_dir, gpus.criu.as_deref()).is_stale(units);
        let is_lent = || matches!(crate::eviction::read(&gpus.node_dir), Ok(None));
        if !has_guests && self.tried.is_none_or(|at| at.elapsed() > TRIAL_AGAIN) && is_stale() && is_lent() {
            self.tried = Some(Instant::now());
            tracing::info!("something was updated since `gpun doctor --gpu` passed; repeating it");
            self.trial.spawn().map_or_else(|error| tracing::error!(%error, "it cannot be repeated"), reap);
        }
        self.publish(sample, readings);
    }

    fn note_faults(&self, sample: &[Seen]) -> Faults {
        let mut faults = Faults::read(&self.gpus.node_dir);
        for (unit, seen) in self.gpus.found.units.iter().zip(sample) {
            let Some(fault) = account::fault(seen).filter(|_| faults.of(unit).is_none()) else { continue };
            tracing::error!(gpu = unit.uuid, fault, "a GPU has failed; a reboot or `gpun resume` offers it again");
            faults.by_uuid.insert(unit.uuid.clone(), fault);
            if let Err(error) = write_json(&Faults::file(&self.gpus.node_dir), &faults, false) {
                tracing::error!(%error, "that cannot be noted");
            }
        }
        faults
    }

    fn publish(&self, sample: Vec<Seen>, readings: Vec<Reading>) {
        if let Ok(mut latest) = self.gpus.latest.lock() {
            *latest = (sample, readings);
        }
    }
}

/// In a thread: one that hangs in the driver never ends.
fn reap(mut child: Child) {
    let _ = std::thread::Builder::new().spawn(move || child.wait());
}

fn on_idle(spec: &LaunchSpec, idle: Idle) -> Vec<ShimCommand> {
    let time =
        if idle.after_s < 120 { format!("{} s", idle.after_s) } else { format!("{} minutes", idle.after_s / 60) };
    let reason = format!("it has not used its GPUs for {time}");
    let then = if idle.ends { "it is ended" } else { "others may be waiting for them" };
    let text =
        notice::line(&format!("{}: *** JOB {} AT {{time}}: {reason}; {then} ***", spec.signature(), spec.job_id));
    if !idle.ends {
        return vec![ShimCommand::Notice { text }];
    }
    // From outside: process 1 may be killed before it has written a notice.
    notice::append_apart(spec, text);
    vec![ShimCommand::Fail { reason }]
}

/// Waits for each answer: a supervisor does not read from one who has left.
fn order(dir: &JobDir, acts: Vec<ShimCommand>) -> io::Result<()> {
    let mut client = ShimClient::connect(dir.path())?;
    client.set_timeout(Duration::from_secs(1))?;
    for act in acts {
        client.send(act)?;
        while client.next_event()?.is_some_and(|event| !matches!(event, gpun_node::shimlink::Event::Done { .. })) {}
    }
    Ok(())
}
