//! The per-job supervisor: starts one container, is its parent, answers gpund, and reports the end when nothing of it
//! is left.
//!
//! [`Supervisor`] knows what to do at each event and acts through [`Sys`]; [`super::socket`] waits for the events.

mod gpus;
mod lease;
mod memory;
mod sealed;

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use gpun_init::{End, Order};
use gpun_node::phase::{ExitKind, ExitRecord, Leaving, Phase, Running, Usage};
use gpun_node::shimlink::{Event, ShimCommand, Target};

use super::hooks;
use crate::checkpoint::{self, gpu};
use crate::container::runtime_error::{self, last_line};
use crate::container::{self, direct, image};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::{JobDir, write_json};
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::{LaunchSpec, Root};
use crate::step::own_container;
use crate::step::record::StepFiles;
use crate::sys::cgroup::Cgroups;
use crate::sys::process::{hold_init, start_ticks};
use crate::sys::{Reaped, Sys};

/// How long a process may resist SIGKILL (in a hung file system) until the supervisor gives its cgroup up.
const KILL_PATIENCE: Duration = Duration::from_secs(30);

/// How often, 5 ms apart, the steps of a job that has ended are asked whether they have recorded their ends.
const STEP_END_LOOKS: u32 = 200;

/// For how long a job may stand still while a checkpoint of it is taken, in seconds.
const KEEP_WITHIN_S: u64 = 120;

/// How `gpund-shim unpack` ends when the fault is the image's. Its last line says what is wrong.
pub const UNPACK_REFUSED: i32 = 65;

/// What a child of the supervisor does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Prolog,
    Unpack,
    /// Takes the job's checkpoint out of the vault.
    Fetch,
    /// The OCI runtime starts or restores the container.
    Create,
    /// Dumps the job, which continues afterwards if `keep`, and is ended otherwise.
    Dump {
        keep: bool,
    },
    /// Puts the job's programs back on their GPUs. `deaths` counts the children that died trying.
    PutOnGpus {
        deaths: u32,
    },
}

/// One launch, from creation to its end.
pub struct Supervisor<'a> {
    sys: &'a dyn Sys,
    dir: JobDir,
    spec: LaunchSpec,
    cgroups: Cgroups,
    phase: Phase,
    /// The child that works for the job, by its pid. There is one at a time.
    child: Option<(i32, Work)>,
    /// Why the node is to take no more jobs.
    drain: Option<String>,
    /// When the runtime was started.
    begun_ms: u64,
    /// Children that ended before it was known what they were.
    early: Vec<Reaped>,
    /// Orders that came before process 1 could take them.
    waiting: VecDeque<Order>,
    killed: bool,
    /// What the job did that it was killed for.
    fault: Option<String>,
    /// The eviction was cancelled: discard the dump and let the job run.
    stays: bool,
    /// Its last checkpoints, the newest behind.
    kept: VecDeque<Leaving>,
    /// What gpund is to be told once.
    pub(super) news: Vec<Event>,
    /// It was dumped and sent away: since when it stands still, in Unix milliseconds.
    left_ms: Option<u64>,
    /// It was to be saved, and why it could not be.
    unsaved: Option<String>,
    /// What it means if a job that was to be restored does not start.
    unrestored: Option<Leaving>,
    /// The machine shuts down, and ends all processes: the job's end is not its own.
    pub(super) shuts_down: bool,
    /// The deadline of an eviction that waits for [`Work::PutOnGpus`].
    leaves_by: Option<Instant>,
    /// When the dump of the latest eviction gives up.
    dump_deadline: Option<Instant>,
    /// The restored container, while it waits for [`Work::PutOnGpus`].
    arrived: Option<Running>,
    /// Why the last checkpoint of the running job failed.
    keep_failure: Option<String>,
    /// It was killed because of its GPUs, and why.
    evicted: Option<(Leaving, String)>,
    lease: lease::Lease,
    beside: sealed::Beside,
    log_start: u64,
}

/// Writes to the supervisor's log.
fn log(line: &str) {
    eprintln!("{line}");
}

impl<'a> Supervisor<'a> {
    /// For the launch in that folder.
    pub fn new(sys: &'a dyn Sys, dir: JobDir, spec: LaunchSpec, cgroups: Cgroups) -> Self {
        Self {
            sys,
            dir,
            spec,
            cgroups,
            phase: Phase::Creating,
            child: None,
            drain: None,
            begun_ms: 0,
            early: Vec::new(),
            waiting: VecDeque::new(),
            killed: false,
            fault: None,
            stays: false,
            kept: VecDeque::new(),
            news: Vec::new(),
            left_ms: None,
            unsaved: None,
            unrestored: Some(Leaving::NotRestored),
            shuts_down: false,
            leaves_by: None,
            dump_deadline: None,
            arrived: None,
            keep_failure: None,
            evicted: None,
            lease: lease::Lease::default(),
            beside: sealed::Beside::default(),
            log_start: 0,
        }
    }

    /// How far it is.
    pub fn phase(&self) -> &Phase {
        &self.phase
    }

    /// Begins the launch. A failure is its end, cleaned up.
    pub fn start(&mut self, log_start: u64) {
        self.log_start = log_start;
        let Some(program) = &self.spec.hooks.prolog else { return self.start_container() };
        let arguments = hooks::arguments(program, "prolog_slurmd", &self.spec);
        match self.sys.spawn(Path::new(hooks::RUNNER), &arguments) {
            Ok(pid) => self.child = Some((pid, Work::Prolog)),
            Err(e) => self.finish(Err(on_node("cannot start", program)(e))),
        }
    }

    fn prolog_ended(&mut self, child: &Reaped) {
        match child.code_signal() {
            (0, 0) if !self.killed => self.start_container(),
            _ if self.killed => self.finish(Err(PrepareError::node("killed"))),
            (code, signal) => {
                self.drain = Some("Prolog error".to_owned());
                let how = if signal > 0 { format!("signal {signal}") } else { format!("exit code {code}") };
                self.finish(Err(PrepareError::node(format!("the node's prolog failed with {how}"))));
            }
        }
    }

    fn start_container(&mut self) {
        match &self.spec.root {
            Root::Image(image) if !image::is_unpacked(self.sys, &self.dir, &self.spec, image) => {
                match self.start_own(ShimMode::Unpack, &[]) {
                    Ok(pid) => self.child = Some((pid, Work::Unpack)),
                    Err(e) => self.finish(Err(e)),
                }
            }
            _ => self.start_runtime(),
        }
    }

    /// Starts another process of this program on the job's folder.
    fn start_own(&self, mode: ShimMode, more: &[String]) -> Result<i32, PrepareError> {
        // Whatever happens to the program's file, this process has it.
        let program = Path::new("/proc/self/exe");
        let mut arguments = vec![mode.word(), self.dir.path().to_string_lossy().into_owned()];
        arguments.extend_from_slice(more);
        self.sys.spawn(program, &arguments).map_err(on_node("cannot start", program))
    }

    fn work(&self) -> Option<Work> {
        self.child.map(|(_, work)| work)
    }

    fn is_put_on_gpus(&self) -> bool {
        matches!(self.work(), Some(Work::PutOnGpus { .. }))
    }

    /// Returns the pid of a dump that is under way. Its end is ignored from now on.
    fn take_dumper(&mut self) -> Option<i32> {
        self.child.take_if(|(_, work)| matches!(work, Work::Dump { .. })).map(|(pid, _)| pid)
    }

    fn start_dump(&mut self, keep: bool, within_s: u64) -> Result<(), String> {
        let mode = if keep { ShimMode::Keep } else { ShimMode::Dump };
        let pid = self.in_network(|| self.start_own(mode, &[within_s.to_string()])).map_err(|e| e.reason)?;
        self.child = Some((pid, Work::Dump { keep }));
        self.dump_deadline = (!keep).then(|| Instant::now() + checkpoint::dump_time(Duration::from_secs(within_s)));
        Ok(())
    }

    /// What a child said last.
    fn last_words(&self) -> String {
        let said = self.dir.log_from(self.log_start);
        let line = last_line(&said);
        line.strip_prefix("gpund-shim: ").unwrap_or(line).to_owned()
    }

    /// Sends the job away: dumps it, and ends it then.
    fn leave(&mut self, within_s: u64) -> Result<(), String> {
        self.stays = false;
        match &self.phase {
            Phase::Ended(_) => Err("the job has ended".into()),
            Phase::Creating => Err("it has not started".into()),
            Phase::Running(_) if self.left_ms.is_some() || self.work() == Some(Work::Dump { keep: false }) => Ok(()),
            Phase::Running(_) if within_s == 0 => {
                self.unsaved = Some("checkpoints are turned off for it".to_owned());
                Ok(())
            }
            Phase::Running(_) => {
                if let Some(dumper) = self.take_dumper() {
                    // A checkpoint that is being taken is not needed any more. Its steps have to run to stand still again.
                    self.sys.kill(dumper, libc::SIGKILL).map_err(|e| e.to_string())?;
                    self.go_on();
                }
                if !self.is_put_on_gpus() {
                    return self.start_dump(false, within_s);
                }
                self.leaves_by = Some(Instant::now() + Duration::from_secs(within_s));
                Ok(())
            }
        }
    }

    /// Takes a checkpoint; the job runs on.
    fn checkpoint(&mut self) -> Result<(), String> {
        match &self.phase {
            Phase::Running(_) if self.child.is_none() && self.left_ms.is_none() => self.start_dump(true, KEEP_WITHIN_S),
            _ => Err("it is being saved already, or does not run".into()),
        }
    }

    fn kept(&mut self, child: &Reaped) {
        if self.is_starved() {
            return;
        }
        let saved = if child.code_signal() == (0, 0) { checkpoint::saved(self.sys, &self.dir) } else { None };
        let Some(saved) = saved else {
            let why = self.last_words();
            self.news.push(Event::NotSaved { why: why.clone() });
            self.keep_failure = Some(why);
            // It may have been killed while the job stood still.
            return self.go_on();
        };
        self.lease.look_again();
        self.kept.push_back(saved.clone());
        // The log may not have the newest yet.
        while self.kept.len() > 2 {
            if let Some(Leaving::Saved { manifest, .. }) = self.kept.pop_front() {
                checkpoint::forget(&self.spec, &manifest);
            }
        }
        let _ = write_json(&self.dir.path().join(checkpoint::KEPT), &self.kept, false);
        self.news.push(Event::Saved(saved));
    }

    fn dumper_ended(&mut self, child: &Reaped, keep: bool) {
        if !matches!(self.phase, Phase::Running(_)) {
            return;
        }
        if keep {
            return self.kept(child);
        }
        if child.code_signal() != (0, 0) || self.stays {
            if !self.stays {
                self.unsaved = Some(self.last_words());
            }
            return self.go_on();
        }
        self.left_ms = Some(self.sys.now_ms());
        if let Err(error) = self.kill() {
            eprintln!("cannot end what was to leave: {error}");
        }
    }

    fn go_on(&mut self) {
        self.lease.look_again();
        if gpu::is_off(&self.dir) {
            return self.start_mover(0);
        }
        if let Err(error) = checkpoint::go_on(self.sys, &self.dir, &self.spec, &self.cgroups) {
            eprintln!("cannot resume the job after the dump: {error}");
        }
    }

    /// What gpund is told when it connects, and when it changes.
    pub(super) fn state(&self) -> Vec<Event> {
        // It gets its signals then, and has to be back on its GPUs to act on them.
        let unsaved = self.unsaved.iter().filter(|_| matches!(self.phase, Phase::Running(_)) && !self.is_put_on_gpus());
        let unsaved = unsaved.map(|why| Event::NotSaved { why: why.clone() });
        let paused = self.lease.paused_ms.map(|since_ms| Event::Paused { since_ms });
        std::iter::once(Event::Phase(self.phase.clone())).chain(unsaved).chain(paused).collect()
    }

    /// Puts a dumped job, of which no process is left, into the vault.
    fn save(&self, at_ms: u64) -> Result<Leaving, String> {
        let arguments = [ShimMode::Save.word(), self.dir.path().to_string_lossy().into_owned(), at_ms.to_string()];
        match self.sys.run(Path::new("/proc/self/exe"), &arguments) {
            Ok((true, _)) => checkpoint::saved(self.sys, &self.dir).ok_or_else(|| "it is not in the vault".to_owned()),
            Ok((false, said)) => Err(last_line(&said).to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    fn unpacker_ended(&mut self, child: &Reaped) {
        let reason = || self.last_words();
        let error = match child.code_signal() {
            (0, 0) if !self.killed => return self.start_runtime(),
            (UNPACK_REFUSED, 0) => PrepareError::request(reason()),
            // It ends itself so when it gets no memory.
            (_, libc::SIGABRT) => PrepareError::request("the image needs too much memory to be unpacked".to_owned()),
            (_, 0) => PrepareError::node(reason()),
            (_, signal) => {
                PrepareError::node(format!("the process that unpacks the image was killed by signal {signal}"))
            }
        };
        self.finish(Err(error));
    }

    /// Makes the container and starts the runtime, once a job that goes on here is out of the vault.
    fn start_runtime(&mut self) {
        if self.spec.resume.is_some() || self.spec.sealed.is_some() {
            return match self.start_own(ShimMode::Fetch, &[]) {
                Ok(pid) => self.child = Some((pid, Work::Fetch)),
                Err(e) => self.finish(Err(e)),
            };
        }
        self.run_container();
    }

    fn fetcher_ended(&mut self, child: &Reaped) {
        match child.code_signal() {
            (0, 0) if !self.killed => self.run_container(),
            _ => {
                let what = if self.spec.resume.is_some() { "checkpoint" } else { "workspace" };
                self.finish(Err(PrepareError::node(format!("its {what} cannot be read: {}", self.last_words()))));
            }
        }
    }

    fn run_container(&mut self) {
        let launch = match self.spec.resume.is_some().then(|| gpu::arrive(&self.dir, &mut self.spec)) {
            Some(Err(error)) => return self.finish(Err(PrepareError::node(error.to_string()))),
            Some(Ok(launch)) => launch,
            None => self.spec.clone(),
        };
        let folder = self.dir.path().to_owned();
        let on_files = || on_node("cannot put back the files of", &folder);
        let furnished = if self.spec.resume.is_some() { checkpoint::furnish(self.sys, &self.dir) } else { Ok(()) };
        let prepared = furnished
            .map_err(on_files())
            .and_then(|()| container::prepare(self.sys, &self.dir, &launch, &self.cgroups))
            .and_then(|()| self.open_network());
        let arguments = prepared.and_then(|()| match self.spec.resume {
            None => Ok(container::runtime_args(&self.dir, &self.spec)),
            Some(_) => checkpoint::put_back(self.sys, &self.dir, &self.spec).map_err(on_files()),
        });
        self.begun_ms = self.sys.now_ms();
        if arguments.is_ok() && direct::suits(&self.spec) {
            match direct::start(&self.dir, &self.cgroups) {
                Ok(pid) => return self.begin_running(self.running(pid)),
                Err(error) => eprintln!("no direct start, so the OCI runtime is used: {error}"),
            }
        }
        let start = |arguments: &[String]| match self.spec.resume {
            None => {
                let spawned = self.sys.spawn(&self.spec.runc, arguments);
                spawned.map_err(on_node("cannot start the OCI runtime", &self.spec.runc))
            }
            Some(_) => self.start_own(ShimMode::Restore, arguments),
        };
        match arguments.and_then(|arguments| self.in_network(|| start(&arguments))) {
            Ok(pid) => self.child = Some((pid, Work::Create)),
            Err(e) => self.finish(Err(e)),
        }
    }

    /// A child ended. Says whether the phase changed.
    pub fn child_ended(&mut self, child: Reaped) -> bool {
        if let Some((_, work)) = self.child.take_if(|(pid, _)| *pid == child.pid) {
            match work {
                Work::Prolog => self.prolog_ended(&child),
                Work::Unpack => self.unpacker_ended(&child),
                Work::Fetch => self.fetcher_ended(&child),
                Work::Create => self.runtime_ended(&child),
                Work::Dump { keep } => self.dumper_ended(&child, keep),
                Work::PutOnGpus { deaths } => self.mover_ended(&child, deaths),
            }
            return true;
        }
        match &self.phase {
            _ if self.beside.ended(child.pid) => false,
            Phase::Running(running) if running.init_pid == child.pid => {
                let started_ms = running.started_ms;
                self.finish(Ok((child.code_signal().1, started_ms)));
                true
            }
            // Only until the runtime has told which child is the container; other orphans are of no interest.
            Phase::Creating => {
                self.early.push(child);
                false
            }
            _ => false,
        }
    }

    fn runtime_ended(&mut self, child: &Reaped) {
        if child.code_signal() != (0, 0) {
            self.unrestored = match child.code_signal() {
                (checkpoint::NOWHERE, 0) => Some(Leaving::Outdated),
                (_, 0) => Some(Leaving::NotRestored),
                // The job may have run for a moment.
                _ => None,
            };
            let error = self.runtime_problem(child);
            return self.finish(Err(error));
        }
        let running = match self.read_running() {
            Ok(running) => running,
            Err(e) => return self.finish(Err(PrepareError::node(format!("the OCI runtime left no pid file: {e}")))),
        };
        if gpu::is_off(&self.dir) {
            self.arrived = Some(running);
            return self.start_mover(0);
        }
        self.begin_running(running);
    }

    fn begin_running(&mut self, running: Running) {
        let pid = running.init_pid;
        // A lost phase.json costs only what a restarted gpund shows meanwhile.
        let _ = write_json(&self.dir.running(), &running, false);
        self.phase = Phase::Running(running);
        if let Some(i) = self.early.iter().position(|c| c.pid == pid) {
            let child = self.early.swap_remove(i);
            self.child_ended(child);
            return;
        }
        self.early.clear();
        if self.killed {
            let _ = self.kill_everything();
        }
        if self.spec.resume.is_some() {
            self.raise_oom_scores();
            // It may have been saved while anybody might look into it.
            self.waiting.push_front(Order::Open(false));
            self.waiting.push_front(Order::Notice);
        }
        while let Some(order) = self.waiting.pop_front() {
            let _ = self.sys.order(pid, order);
        }
    }

    fn read_running(&self) -> io::Result<Running> {
        let text = self.sys.read(&self.dir.pid_file())?;
        Ok(self.running(String::from_utf8_lossy(&text).trim().parse().map_err(io::Error::other)?))
    }

    fn running(&self, pid: i32) -> Running {
        let stat = self.sys.read(Path::new(&format!("/proc/{pid}/stat"))).unwrap_or_default();
        Running {
            init_pid: pid,
            init_start_ticks: start_ticks(&String::from_utf8_lossy(&stat)).unwrap_or(0),
            // What runs there may have begun well before the runtime says so: no job is to look shorter than it was.
            started_ms: self.begun_ms,
        }
    }

    fn runtime_problem(&self, child: &Reaped) -> PrepareError {
        let (code, signal) = child.code_signal();
        if signal != 0 {
            return PrepareError::node(format!("the OCI runtime was killed by signal {signal}"));
        }
        if self.spec.resume.is_some() {
            let is_ours = [checkpoint::NOT_HERE, checkpoint::NOWHERE].contains(&code);
            return PrepareError::node(if is_ours {
                self.last_words()
            } else {
                checkpoint::restore_problem(&self.dir)
            });
        }
        let said = runtime_error::message(&self.dir.log_from(self.log_start));
        let reason = if said.is_empty() { format!("exit code {code}") } else { said };
        PrepareError {
            kind: runtime_error::kind(&reason, &self.spec),
            reason: format!("{}: {reason}", self.spec.runc.display()),
        }
    }

    /// Carries out a request.
    pub fn act(&mut self, act: ShimCommand) -> Result<Option<Usage>, String> {
        match act {
            ShimCommand::Usage => Ok(Some(self.cgroups.usage(self.sys, &self.spec.cgroup()))),
            ShimCommand::Kill => self.kill().map(|()| None),
            ShimCommand::Save => self.checkpoint().map(|()| None),
            ShimCommand::Release { within_s } => self.leave(within_s).map(|()| None),
            ShimCommand::Stay => {
                self.stays = true;
                Ok(None)
            }
            ShimCommand::SendAway => {
                self.mark_sent_away();
                self.order(Order::AwaitAll)
            }
            ShimCommand::Fail { .. } if matches!(self.phase, Phase::Ended(_)) || self.killed => {
                Err("it was ended before".into())
            }
            ShimCommand::Fail { reason } => {
                self.fault = Some(reason);
                self.kill().map(|()| None)
            }
            ShimCommand::Evict { reason } => self.evict(Leaving::GpuFailed, reason).map(|()| None),
            // It would run without its GPU memory.
            ShimCommand::Freeze { on: false } if gpu::is_off(&self.dir) => Ok(None),
            ShimCommand::Freeze { on } => {
                self.lease.take_order(on);
                let frozen = self.cgroups.freeze(self.sys, &self.spec.cgroup(), on);
                frozen.map(|()| None).map_err(|e| format!("it can't be stopped or resumed: {e}"))
            }
            ShimCommand::Signal { signal, to: Target::All } if signal == libc::SIGKILL => self.kill().map(|()| None),
            ShimCommand::Signal { signal, to } => {
                let number = u8::try_from(signal).ok().filter(|n| (1..=64).contains(n));
                let number = number.ok_or_else(|| format!("there is no signal {signal}"))?;
                // An earlier gpund sends no `SendAway`.
                if signal == libc::SIGTERM && to == Target::All && self.unsaved.is_some() && !self.stays {
                    self.mark_sent_away();
                }
                self.order(match to {
                    Target::Script => Order::Script(number),
                    Target::Group => Order::Group(number),
                    Target::Steps => Order::Steps(number),
                    Target::Step(step) => Order::Step(step, number),
                    Target::All => Order::All(number),
                })
            }
            ShimCommand::Notice { text } => {
                self.sys.create(&self.dir.notice(), text.as_bytes(), 0o644, None).map_err(|e| e.to_string())?;
                self.order(Order::Notice)
            }
        }
    }

    /// Leaves the file by which the job's steps know why they end. A full disk must not keep the job from its signal.
    fn mark_sent_away(&self) {
        let _ = self.sys.create(&self.dir.sent_away(), b"", 0o600, None);
    }

    fn order(&mut self, order: Order) -> Result<Option<Usage>, String> {
        match &self.phase {
            Phase::Creating => self.waiting.push_back(order),
            Phase::Running(running) => {
                self.sys.order(running.init_pid, order).map_err(|e| e.to_string())?;
                self.order_others(order);
            }
            Phase::Ended(_) => return Err("the job has ended".into()),
        }
        Ok(None)
    }

    /// What concerns steps goes to those in containers of their own too.
    fn order_others(&self, order: Order) {
        if !matches!(order, Order::Steps(_) | Order::Step(..) | Order::All(_)) {
            return;
        }
        let folder = self.dir.path().join(own_container::FOLDER);
        for name in self.sys.list_dirs(&folder).unwrap_or_default() {
            let running = JobDir::new(folder.join(name)).read_running().ok().flatten();
            if let Some(init) = running.and_then(|running| hold_init(&running).ok()) {
                // One that has just ended needs no signal.
                let _ = init.order(order);
            }
        }
    }

    fn kill(&mut self) -> Result<(), String> {
        self.killed = true;
        let is_late = self.dump_deadline.is_some_and(|deadline| deadline <= Instant::now());
        if is_late && self.work() == Some(Work::Dump { keep: false }) {
            self.unsaved = Some("saving it took too long".to_owned());
        }
        // The child first: a process that CRIU traces does not die.
        if let Some(pid) = self.take_dumper().or(self.child.map(|(pid, _)| pid)) {
            self.sys.kill(pid, libc::SIGKILL).map_err(|e| e.to_string())?;
        }
        self.kill_everything().map_err(|e| e.to_string())
    }

    fn kill_everything(&self) -> io::Result<()> {
        if let Phase::Running(running) = &self.phase {
            // With process 1 the kernel ends the whole pid namespace, against any number of forks. Not yet collected,
            // its pid cannot be another's.
            let _ = self.sys.kill(running.init_pid, libc::SIGKILL);
        }
        self.cgroups.kill(self.sys, &self.spec.cgroup(), KILL_PATIENCE)
    }

    /// The end: takes away processes and cgroups, then puts the record on disk. The files go after that, see
    /// [`Supervisor::remove_files`].
    fn finish(&mut self, how: Result<(i32, u64), PrepareError>) {
        let group = self.spec.cgroup();
        let usage = self.cgroups.usage(self.sys, &group);
        let oom = self.cgroups.oom_kills(self.sys, &group) > 0;
        let end = self.sys.read(&self.dir.run().join("exit")).ok().and_then(|bytes| End::decode(&bytes));
        let mut record = self.record(how, end, usage);
        record.oom = oom;
        if self.is_starved() {
            self.record_starvation(&mut record);
        }
        // It may have ended in order just before.
        if record.signal == libc::SIGKILL as u8 && self.fault.is_some() {
            record.reason = self.fault.take();
        }
        self.leave_gpus(&mut record);
        if let Err(e) = release(self.sys, &self.spec, &self.cgroups) {
            let left = format!("clean-up is incomplete: {e}");
            record.reason = Some(record.reason.map_or(left.clone(), |r| format!("{r}; {left}")));
        }
        // The end of a step has to reach the controller before its job's does.
        let mut looks = 0..if self.killed { 0 } else { STEP_END_LOOKS };
        while looks.next().is_some() && StepFiles::any_alive(self.dir.path()) {
            self.sys.pause(Duration::from_millis(5));
        }
        let unsaved = if self.left_ms.is_some() || self.stays { None } else { self.unsaved.take() };
        record.reason = record.reason.take().or_else(|| self.left_ms.and_then(|_| checkpoint::ended(&self.dir)));
        record.leaving = match self.left_ms.take() {
            Some(at_ms) => Some(self.save(at_ms).unwrap_or_else(|why| {
                record.reason = Some(format!("its checkpoint cannot be kept: {why}"));
                Leaving::Lost
            })),
            None if self.evicted.is_some() => self.evicted.take().map(|(how, why)| {
                record.reason = Some(why);
                how
            }),
            None if self.shuts_down => {
                record.reason = Some(format!("{} shut down before the job was saved", self.spec.node_name));
                Some(Leaving::Lost)
            }
            None if self.spec.resume.is_some() && record.kind == ExitKind::NodeFailed => self.unrestored.take(),
            None => None,
        };
        if self.spec.has_depot() {
            self.give_back(&mut record);
        }
        // Only now: it is no error of the job's, and does not belong in its output as one.
        record.reason = record.reason.take().or(unsaved);
        if let Some(program) = &self.spec.hooks.epilog {
            let arguments = hooks::arguments(program, "epilog_slurmd", &self.spec);
            let succeeded = self.sys.run(Path::new(hooks::RUNNER), &arguments).is_ok_and(|(succeeded, _)| succeeded);
            if !succeeded {
                self.drain.get_or_insert("Epilog error".to_owned());
            }
        }
        record.drain = self.drain.take();
        if let Err(e) = self.dir.write_exit(&record) {
            // gpund still hears it; if that is gone too, the launch counts as lost.
            eprintln!("cannot write {}: {e}", self.dir.exit().display());
        }
        self.phase = Phase::Ended(record);
    }

    /// Removes the job's private files. A job may have left so many that it takes minutes: its end has been told by then.
    pub fn remove_files(&self) {
        if let Err(e) = container::remove_files(self.sys, &self.dir, &self.spec) {
            // gpund moves the folder to its trash and reports what stays there.
            eprintln!("cannot remove all files of {}: {e}", self.dir.path().display());
        }
    }

    fn record(&self, how: Result<(i32, u64), PrepareError>, end: Option<End>, usage: Usage) -> ExitRecord {
        let ended_ms = self.sys.now_ms();
        let mut record = ExitRecord {
            job_id: self.spec.job_id,
            attempt: self.spec.attempt,
            kind: ExitKind::Exited,
            code: 0,
            signal: 0,
            oom: false,
            reason: None,
            started_ms: 0,
            ended_ms,
            usage,
            drain: None,
            leaving: None,
        };
        match (how, end) {
            (Err(_), _) if self.killed => {
                record.signal = libc::SIGKILL as u8;
                record.reason = Some("killed before it started".into());
            }
            (Err(e), _) => {
                record.kind = e.kind;
                record.reason = Some(e.reason);
            }
            (Ok((_, started_ms)), Some(end)) => {
                record.started_ms = started_ms;
                (record.code, record.signal) = (end.code, end.signal);
                record.reason = Some(end.reason).filter(|r| !r.is_empty());
                record.usage.max_rss_kib = Some(end.max_rss_kib).filter(|&k| k > 0).unwrap_or(usage.max_rss_kib);
            }
            // Process 1 was killed before it could write: by us, or for want of memory.
            (Ok((signal, started_ms)), None) => {
                record.started_ms = started_ms;
                record.signal = u8::try_from(signal).ok().filter(|&s| s != 0).unwrap_or(libc::SIGKILL as u8);
            }
        }
        record
    }
}

/// Takes away what a launch left on the node, whatever state it is in: processes, cgroups, the runtime's state, mounts,
/// files. It can be repeated.
pub fn clean(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups) -> io::Result<()> {
    release(sys, spec, cgroups).and(container::remove_files(sys, dir, spec))
}

/// Takes away what others wait for: processes, cgroups, the runtime's state.
fn release(sys: &dyn Sys, spec: &LaunchSpec, cgroups: &Cgroups) -> io::Result<()> {
    let group = spec.cgroup();
    // What `runc delete` does for a stopped container (no hooks are set), without its 4 ms.
    let removed = match cgroups.remove_idle(sys, &group) {
        true => Ok(()),
        false => cgroups.kill(sys, &group, KILL_PATIENCE).and_then(|()| cgroups.remove(sys, &group)),
    };
    checkpoint::unmount_remains(sys, spec);
    let folder = spec.runc_root.join(spec.container_id());
    // A runtime that was killed may have written into it until now, or left its program mounted there.
    let state = sys.remove_tree(&folder).or_else(|_| {
        sys.pause(Duration::from_millis(50));
        super::recover::unmount_below(sys, &[&folder]).and(sys.remove_tree(&folder))
    });
    removed.and(state)
}
