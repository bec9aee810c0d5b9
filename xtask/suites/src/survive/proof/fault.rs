//! Kills one party or fills one disk during one stage of a move.
//!
//! Each stage has a process of its own, its *worker*. The worker is stopped while the fault is caused, so that the
//! stage cannot end first. The fault is repaired after [`OUTAGE`], as a service manager or an operator would do it.

use std::fmt;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use gpun_testkit::processes;
use gpun_testkit::wait::{WAIT_LIMIT, wait_until};

use crate::survive::linked_cluster::{JobKind, LinkedCluster, running};
use crate::survive::machine::Machine;
use crate::survive::pages_job::PagesJob;

/// How long a fault lasts. It is shorter than the cluster's `node_down_s`.
const OUTAGE: Duration = Duration::from_secs(5);

/// How far into its stage a worker is stopped. If the stage was shorter, the next delay is tried with another move.
const DELAYS_MS: [u64; 4] = [100, 20, 0, 0];

const SEARCH_INTERVAL: Duration = Duration::from_millis(2);
const SEARCH_AFTER_CLIENT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Periodic,
    Dump,
    Store,
    Fetch,
    Restore,
    /// After the restore, the destination of a plain job stores its own copy of the checkpoint.
    Replicate,
}

impl Stage {
    fn label(self) -> &'static str {
        match self {
            Self::Periodic => "periodic checkpoint",
            Self::Dump => "dump",
            Self::Store => "store",
            Self::Fetch => "fetch",
            Self::Restore => "restore",
            Self::Replicate => "replicate",
        }
    }

    /// Returns the argument by which the worker is recognised: a mode of `gpund-shim`, or a command of runc.
    fn worker_argument(self) -> &'static str {
        match self {
            Self::Periodic => "keep",
            Self::Store => "save",
            Self::Dump | Self::Fetch | Self::Restore | Self::Replicate => self.label(),
        }
    }

    fn place(self) -> Place {
        match self {
            Self::Periodic | Self::Dump | Self::Store => Place::Source,
            Self::Fetch | Self::Restore | Self::Replicate => Place::Destination,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Source,
    Destination,
    Home,
}

impl Place {
    fn label(self) -> &'static str {
        match self {
            Self::Source => "the source",
            Self::Destination => "the destination",
            Self::Home => "the depot",
        }
    }

    fn machine<'a>(self, cluster: &'a LinkedCluster, source: &'a Machine) -> &'a Machine {
        match self {
            Self::Source => source,
            Self::Destination => cluster.other_lab(source),
            Self::Home => &cluster.network.home,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// The stage's worker with its children, such as CRIU.
    Worker,
    /// The job's supervisor on the worker's machine.
    Supervisor,
    Daemon(Place),
    /// All processes of a machine. Unlike a power cut, this loses no unsynced writes.
    Machine(Place),
    /// The controller, which also keeps the depot.
    Controller,
    Disk(Place),
}

#[derive(Clone, Copy)]
pub(super) struct Fault {
    stage: Stage,
    victim: Victim,
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}, ", self.stage.label())?;
        match self.victim {
            Victim::Worker => write!(formatter, "its process is killed"),
            Victim::Supervisor => write!(formatter, "the supervisor is killed"),
            Victim::Daemon(place) => write!(formatter, "the daemon of {} is killed", place.label()),
            Victim::Machine(place) => write!(formatter, "all of {} is killed", place.label()),
            Victim::Controller => write!(formatter, "the controller is killed"),
            Victim::Disk(place) => write!(formatter, "the disk of {} is full", place.label()),
        }
    }
}

impl Fault {
    pub(super) fn all(kind: JobKind) -> Vec<Self> {
        let mut faults = Vec::new();
        let mut stages = vec![Stage::Periodic, Stage::Dump, Stage::Store, Stage::Fetch, Stage::Restore];
        if kind == JobKind::Plain {
            stages.push(Stage::Replicate);
        }
        for stage in stages {
            let mut victims = vec![Victim::Worker, Victim::Supervisor, Victim::Controller];
            let places: &[Place] =
                if stage == Stage::Periodic { &[Place::Source] } else { &[Place::Source, Place::Destination] };
            for &place in places {
                victims.extend([Victim::Daemon(place), Victim::Machine(place), Victim::Disk(place)]);
            }
            if kind == JobKind::Sealed {
                victims.push(Victim::Disk(Place::Home));
            }
            faults.extend(victims.into_iter().map(|victim| Self { stage, victim }));
        }
        faults
    }

    /// Saves the job, so that it can roll back, and disturbs its next move or checkpoint. Returns once it runs again.
    pub(super) fn cause(self, cluster: &LinkedCluster, job: &PagesJob) -> Result<()> {
        for delay_ms in DELAYS_MS {
            job.checkpoint()?;
            job.wait_until_running()?;
            let source = job.lab()?;
            let mut command = match self.stage {
                Stage::Periodic => cluster.gpun(&cluster.network.home, &["checkpoint", "--wait", &job.id]),
                _ => cluster.drain_command(source),
            };
            let mut client = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
            let worker_machine = self.stage.place().machine(cluster, source);
            let worker = self.stop_worker(worker_machine, &mut client, Duration::from_millis(delay_ms))?;
            if let Some(worker) = &worker {
                let broken = self.break_victim(cluster, source, worker);
                processes::signal("CONT", worker);
                broken?;
                thread::sleep(OUTAGE);
                self.repair(cluster, source)?;
            }
            // The client may fail, because the fault has taken its daemon away.
            wait_until("the client exits", || Ok(client.try_wait()?))?;
            cluster.run_gpun(source, &["resume"])?;
            job.wait_until_running()?;
            if worker.is_some() {
                return Ok(());
            }
        }
        bail!("no process with the argument `{}` was found in time", self.stage.worker_argument())
    }

    /// Stops the worker and its descendants `delay` after its start, and returns their pids. Returns `None` if it has
    /// ended by then, or if it has not begun soon after the exit of `client`.
    fn stop_worker(self, machine: &Machine, client: &mut Child, delay: Duration) -> Result<Option<Vec<u32>>> {
        let started = Instant::now();
        let mut client_seen = started;
        while client_seen.elapsed() < SEARCH_AFTER_CLIENT {
            ensure!(started.elapsed() < WAIT_LIMIT, "the stage `{}` does not begin", self.stage.label());
            if client.try_wait()?.is_none() {
                client_seen = Instant::now();
            }
            let Some(worker) = machine.pids().into_iter().find(|pid| self.is_worker(*pid)) else {
                thread::sleep(SEARCH_INTERVAL);
                continue;
            };
            thread::sleep(delay);
            let mut pids = vec![worker];
            pids.extend(processes::descendants(worker));
            // A stopped process of the job would stay stopped in its checkpoint.
            pids.retain(|pid| processes::namespace(*pid, "pid") == processes::namespace(std::process::id(), "pid"));
            processes::signal("STOP", &pids);
            if self.is_worker(worker) {
                return Ok(Some(pids));
            }
            processes::signal("CONT", &pids);
            break;
        }
        Ok(None)
    }

    fn is_worker(self, pid: u32) -> bool {
        // The mode is the first argument of `gpund-shim`. The command of runc follows `--root FOLDER`.
        let words = processes::command_line(pid);
        let position = if words.get(1).is_some_and(|word| word == "--root") { 3 } else { 1 };
        words.get(position).is_some_and(|word| word == self.stage.worker_argument())
    }

    fn break_victim(self, cluster: &LinkedCluster, source: &Machine, worker: &[u32]) -> Result<()> {
        let pids = match self.victim {
            Victim::Disk(place) => return cluster.fill_disk(place.machine(cluster, source)),
            Victim::Worker => worker.to_vec(),
            Victim::Supervisor => running(self.stage.place().machine(cluster, source), "gpund-shim"),
            Victim::Daemon(place) => running(place.machine(cluster, source), "gpund"),
            Victim::Machine(place) => place.machine(cluster, source).pids(),
            Victim::Controller => running(&cluster.network.home, "gpunctld"),
        };
        ensure!(!pids.is_empty(), "the process to kill was not found");
        processes::kill(&pids);
        Ok(())
    }

    fn repair(self, cluster: &LinkedCluster, source: &Machine) -> Result<()> {
        let stopped = match self.victim {
            Victim::Worker | Victim::Supervisor => return Ok(()),
            Victim::Disk(place) => return cluster.free_disk(place.machine(cluster, source)),
            Victim::Daemon(place) | Victim::Machine(place) => place.machine(cluster, source),
            Victim::Controller => &cluster.network.home,
        };
        cluster.run_gpun(stopped, &["up"]).map(drop)
    }
}
