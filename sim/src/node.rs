//! A simulated machine: the real decisions of `gpund` ([`gpun_node`]) over simulated processes and an in-memory disk.
//!
//! The machine has three layers that fail separately. The daemon's memory is lost when the daemon is killed. Processes
//! and their supervisors outlive the daemon, but not a loss of power. The attempts' folders and the owner's decision
//! are on disk and survive both.
//!
//! The world calls [`SimNode::hear`] for each message and [`SimNode::turn`] whenever something may be due, and then
//! collects the outgoing messages from [`SimNode::says`].

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    IndexSet, JobId, NodeId, TimeMs,
    checkpoint::EvictionNotice,
    command::{EndKind, JobEvent, JobReport, StepEnded},
    job::{ExitStatus, Usage},
    node::Inventory,
};
use gpun_node::{
    Act, Event, Node, Now,
    agent::{Eviction, Key},
    ledger::{Arrived, Notices, Record, Saved},
    phase::{ExitKind, ExitRecord, Leaving},
    shimlink::{ShimCommand, Target},
    told::{StepKey, Told},
};

use crate::{
    Break,
    fits::Fits,
    leave::{self, Progress, SaveOutcome},
    load::Script,
    message::{FromNode, Launch, Ms, Session, ToNode},
    supervisor::{Effect, SimSupervisor, node_events},
};

/// The time between two heartbeats, and the longest time between two turns.
const HEARTBEAT_INTERVAL: Ms = 5_000;
/// A stream on which the controller has not answered for this long is closed.
const STREAM_TIMEOUT: Ms = 15_000;
/// The time between two attempts to open a stream.
const DIAL_INTERVAL: Ms = 3_000;
/// How long SIGKILL takes.
const KILL_DELAY: Ms = 100;
/// How long a periodic checkpoint takes.
const CHECKPOINT_DURATION: Ms = 200;
/// How long it takes to fetch an image ahead.
const FETCH_DURATION: Ms = 4_000;
/// The most launches that may be in progress at once.
const LAUNCHES_MAX: usize = 4;

pub(crate) const SIGKILL: u8 = 9;
pub(crate) const SIGTERM: u8 = 15;

/// A container with a script in it.
#[derive(Debug, Clone)]
pub struct Process {
    pub cpus: IndexSet,
    /// When the container was created.
    pub made: Ms,
    /// When the script starts.
    pub starts: Ms,
    /// When the script ends, unless it is frozen.
    ends: Ms,
    kind: ExitKind,
    /// The exit code and signal with which the script ends.
    exit: (u8, u8),
    script: Script,
    /// Since when the container is frozen.
    pub frozen: Option<Ms>,
    /// Whether the container was killed while it was frozen, so that its script never runs again.
    killed_while_frozen: bool,
    /// The progress from which this attempt resumed.
    resumed_from: Progress,
    /// False if the job's client is outside, or other nodes have a part of the job.
    can_be_saved: bool,
    supervisor: SimSupervisor,
    /// Whether the restore of the checkpoint fails on this node.
    restore_fails: bool,
    /// Set for a job with `--checkpoint=training`.
    fits: Option<Fits>,
}

impl Process {
    /// Returns true if the script is running and not frozen.
    pub fn is_live(&self, now: Ms) -> bool {
        self.starts <= now && now < self.ends && self.frozen.is_none() && !self.killed_while_frozen && !self.script.held
    }

    /// Returns the script's progress, which is its total run time less the time that it has left.
    fn progress(&self, now: Ms) -> Progress {
        let left = self.ends.saturating_sub(self.frozen.unwrap_or(now));
        Progress { ran: self.script.runs.max(1).saturating_sub(left), ..self.resumed_from }
    }

    fn freeze(&mut self, on: bool, now: Ms) {
        match (on, self.frozen) {
            (true, None) => self.frozen = Some(now),
            (false, Some(since)) => {
                // The time spent frozen does not count as run time.
                self.frozen = None;
                self.ends += now - since;
            }
            _ => {}
        }
    }
}

/// An attempt's folder on the node's disk.
#[derive(Debug, Clone)]
struct AttemptFolder {
    record: Record,
    /// When the script started.
    started: Option<TimeMs>,
    exit: Option<ExitRecord>,
    /// The launch, kept for [`Break::LaunchesAgain`].
    launch: Option<Launch>,
}

/// A simulated machine with its daemon, processes and disk.
#[derive(Debug)]
pub struct SimNode {
    pub name: String,
    pub inventory: Inventory,
    /// Whether the network works.
    pub plugged: bool,
    /// Whether the daemon is running.
    pub daemon: bool,
    /// The containers that exist.
    pub processes: BTreeMap<Key, Process>,
    /// The stream, once it is open.
    pub session: Option<Session>,
    /// The stream that is being opened.
    pub dialled: Option<Session>,
    /// Whether the power is on.
    powered: bool,
    booted: Ms,
    /// How far the wall clock is off, in milliseconds.
    skew: i64,
    /// The daemon's decision logic, which is lost with the daemon.
    node: Node<Launch>,
    /// The attempts' folders, which survive every fault.
    folders: BTreeMap<Key, AttemptFolder>,
    /// The latest time as of which an attempt was forgotten. It is on disk.
    floor: TimeMs,
    /// When each step that was started here ends.
    steps: BTreeMap<StepKey, Ms>,
    /// When the fetch of each job's image ends. This is lost with the daemon.
    fetches: BTreeMap<JobId, Ms>,
    /// The ends of steps that were reported. This is lost with the daemon.
    told: Told,
    /// The attempts that are never reported, for [`Break::ForgetsReports`].
    unreported: BTreeSet<Key>,
    /// When the latest message that the controller has answered was sent.
    answered: Ms,
    /// How and when the owner took the machine back. It is on disk. `None` means that the machine is lent.
    owner: Option<(Option<Eviction>, Ms)>,
    /// When the daemon was last started.
    daemon_since: Ms,
    /// When the last [`FromNode::Hello`] was sent.
    hello_sent: Ms,
    next_beat: Ms,
    next_dial: Ms,
    /// Outgoing messages that the world has not collected yet.
    pub says: Vec<FromNode>,
    /// How many scripts resumed from a checkpoint here.
    pub moves: u64,
    /// The launches that the invariants have not collected yet, each with its [`Launch::held`].
    pub launched: Vec<(Key, Option<NodeId>)>,
    /// The true ends that the invariants have not collected yet: attempt, kind, exit code and signal, and run time.
    pub ended: Vec<(Key, ExitKind, (u8, u8), Ms)>,
    /// The parts without a script that the node has sent away, and that the world has not collected yet.
    pub(crate) sent_away: Vec<Key>,
    broken: Option<Break>,
    /// The run's seed, from which the scripts are derived.
    seed: u64,
}

impl SimNode {
    /// Creates a node that is switched on at the start of the run.
    pub fn new(name: String, inventory: Inventory, skew: i64, broken: Option<Break>, seed: u64) -> Self {
        Self {
            name,
            inventory,
            plugged: true,
            daemon: true,
            processes: BTreeMap::new(),
            session: None,
            dialled: None,
            powered: true,
            booted: 0,
            skew,
            node: Node::new(LAUNCHES_MAX, TimeMs(0), Vec::new(), 0),
            folders: BTreeMap::new(),
            floor: TimeMs(0),
            steps: BTreeMap::new(),
            fetches: BTreeMap::new(),
            told: Told::default(),
            unreported: BTreeSet::new(),
            answered: 0,
            owner: None,
            daemon_since: 0,
            hello_sent: 0,
            next_beat: 0,
            next_dial: 0,
            says: Vec::new(),
            moves: 0,
            launched: Vec::new(),
            ended: Vec::new(),
            sent_away: Vec::new(),
            broken,
            seed,
        }
    }

    /// Returns true if nothing of any attempt is left.
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.node.ledger.keys().is_empty()
    }

    fn clock(&self, now: Ms) -> Now {
        Now { boot_ms: now - self.booted, wall: self.wall(now) }
    }

    fn wall(&self, now: Ms) -> TimeMs {
        TimeMs((crate::START.0 + now).saturating_add_signed(self.skew))
    }

    // Faults and recovery

    /// Closes the stream and drops the messages that were not sent yet.
    pub fn unlink(&mut self) {
        self.session = None;
        self.dialled = None;
        self.says.clear();
        self.told.nothing_taken();
        // This event needs no action, so its time does not matter.
        self.node.on(Event::Unlinked, Now { boot_ms: 0, wall: TimeMs(0) });
    }

    /// Kills the daemon. Containers and their supervisors keep running.
    pub(crate) fn kill_daemon(&mut self) {
        self.daemon = false;
        self.fetches.clear();
        self.unlink();
    }

    /// Cuts the power, which ends the daemon and all containers.
    pub fn crash(&mut self) {
        self.kill_daemon();
        self.powered = false;
        self.processes.clear();
    }

    /// Boots the machine if it is off, and starts the daemon if it is not running.
    pub fn back(&mut self, now: Ms) {
        if !self.powered {
            self.powered = true;
            self.booted = now;
        }
        if self.daemon {
            return;
        }
        self.daemon = true;
        self.daemon_since = now;
        self.next_dial = now;
        self.told = Told::default();
        let saved = self.load(now);
        self.node = Node::new(LAUNCHES_MAX, self.floor, saved, now);
        self.node.ledger.view.answered_ms = self.answered.saturating_sub(self.booted);
        self.node.ledger.view.leave = self.owner.and_then(|(leave, _)| leave);
        if self.broken == Some(Break::LaunchesAgain) {
            self.relaunch_ended(now);
        }
    }

    /// Returns the attempts that a starting daemon finds on disk.
    fn load(&mut self, now: Ms) -> Vec<Saved> {
        let wall = self.wall(now);
        let broken = self.broken;
        if broken == Some(Break::ForgetsLedger) {
            self.folders.retain(|_, folder| folder.exit.is_some());
        }
        let mut saved = Vec::new();
        for (key, folder) in &mut self.folders {
            if folder.exit.is_none() && !self.processes.contains_key(key) {
                // The attempt's supervisor died with the machine.
                folder.exit = Some(exit_record(*key, ExitKind::NodeFailed, (0, 0), folder.started, wall));
            }
            if folder.exit.is_some() && broken == Some(Break::ForgetsReports) {
                self.unreported.insert(*key);
            }
            let is_relaunched = folder.exit.is_some() && broken == Some(Break::LaunchesAgain);
            if !is_relaunched {
                saved.push(Saved { key: *key, record: folder.record.clone(), exit: folder.exit.clone() });
            }
        }
        saved
    }

    /// Launches every attempt that has ended a second time, for [`Break::LaunchesAgain`].
    fn relaunch_ended(&mut self, now: Ms) {
        let over: Vec<Key> =
            self.folders.iter().filter(|(_, folder)| folder.exit.is_some()).map(|(key, _)| *key).collect();
        for key in over {
            if let Some(launch) = self.folders.remove(&key).and_then(|folder| folder.launch) {
                self.launch(key, launch, Record::default(), now);
            }
        }
    }

    /// Returns how the owner took the machine back, and since when a daemon has been running to obey.
    pub fn taken_back(&self) -> Option<(Option<Eviction>, Ms)> {
        self.owner.map(|(leave, since)| (leave, since.max(self.daemon_since)))
    }

    /// Takes the machine back (`Some`) or lends it again (`None`). With `Some(None)`, the running jobs may stay.
    ///
    /// The node then dials again, because the controller learns of the change from the registration.
    pub(crate) fn hear_owner(&mut self, decision: Option<Option<Eviction>>, now: Ms) {
        self.owner = decision.map(|leave| (leave, now));
        let ignores_owner = self.broken == Some(Break::IgnoresOwner);
        self.node.ledger.view.leave = if ignores_owner { None } else { decision.flatten() };
        self.inventory.taken_back = decision.is_some().then(|| eviction_notice(TimeMs(now)));
        self.unlink();
        self.next_dial = now;
    }

    // Messages from the controller

    /// Handles a message from the controller.
    pub fn hear(&mut self, message: ToNode, now: Ms) {
        match message {
            ToNode::Welcome => {
                self.answered = self.answered.max(now.saturating_sub(1));
                self.next_beat = now;
                self.handle(Event::Answered(self.hello_sent.saturating_sub(self.booted)), now);
                self.handle(Event::Linked, now);
            }
            ToNode::Echo { sent } => {
                self.answered = self.answered.max(sent);
                self.handle(Event::Answered(sent.saturating_sub(self.booted)), now);
            }
            ToNode::Taken(number) => self.handle(Event::Taken(number), now),
            ToNode::Sync(desired, launches) => {
                let arrived = launches
                    .into_iter()
                    .map(|launch| Arrived { key: launch.key, warning: None, notices: Notices::default(), launch })
                    .collect();
                self.handle(Event::Sync(desired, arrived), now);
                self.update_fetches(now);
            }
        }
    }

    /// Starts the desired fetches that do not run, and ends all others.
    fn update_fetches(&mut self, now: Ms) {
        let running = std::mem::take(&mut self.fetches);
        for fetch in self.node.desired().into_iter().flat_map(|desired| &desired.fetches) {
            self.fetches.insert(fetch.job, running.get(&fetch.job).copied().unwrap_or(now + FETCH_DURATION));
        }
    }

    /// Reports the fetches that are over, and returns when the next one ends.
    fn advance_fetches(&mut self, now: Ms) -> Ms {
        for (job, end) in std::mem::take(&mut self.fetches) {
            if end <= now {
                self.node.report_fetch(job);
            } else {
                self.fetches.insert(job, end);
            }
        }
        self.fetches.values().copied().min().unwrap_or(Ms::MAX)
    }

    /// Passes an event to the decision logic and carries out the resulting actions, as `gpund` does.
    fn handle(&mut self, event: Event<Launch>, now: Ms) {
        let acts = self.node.on(event, self.clock(now));
        for act in acts {
            self.carry_out(act, now);
        }
    }

    // Turns

    /// Does whatever is due, and returns the time of the next turn.
    pub fn turn(&mut self, now: Ms) -> Ms {
        self.advance_processes(now);
        let mut next = now + HEARTBEAT_INTERVAL;
        if self.daemon {
            next = next.min(self.run_agent(now)).min(self.advance_steps(now)).min(self.advance_fetches(now));
            self.serve_stream(now);
        }
        for process in self.processes.values() {
            let save_done = process.supervisor.dump_end().unwrap_or(0);
            let fits_change = process.fits.as_ref().and_then(Fits::next_change).map_or(0, |at| at + self.booted);
            for moment in [process.starts, process.ends, save_done, fits_change] {
                if moment > now {
                    next = next.min(moment);
                }
            }
        }
        next
    }

    /// Starts, saves and ends the processes whose time has come. A daemon that is not running finds the ends in the
    /// folders later.
    fn advance_processes(&mut self, now: Ms) {
        let keys: Vec<Key> = self.processes.keys().copied().collect();
        for key in keys {
            if let Some(Process { fits: Some(fits), frozen, starts, .. }) = self.processes.get_mut(&key)
                && now >= *starts
            {
                fits.advance(frozen.is_some(), now - self.booted);
            }
            let Some(process) = self.processes.get(&key).cloned() else { continue };
            if process.supervisor.dump_end().is_some_and(|end| end <= now) {
                self.finish_save(key, now);
                continue;
            }
            let started = now >= process.starts && process.starts < process.ends;
            let at = self.wall(process.starts);
            if started && let Some(folder) = self.folders.get_mut(&key) {
                folder.started.get_or_insert(at);
            }
            if started && let Some(process) = self.processes.get_mut(&key) {
                process.supervisor.start(now);
            }
            if now >= process.ends && process.frozen.is_none() {
                self.record_exit(key, &process, now);
            }
            if self.daemon {
                self.report_phase(key, &process, started, now);
            }
        }
    }

    /// Removes a process that has ended, and writes its exit record into its folder.
    fn record_exit(&mut self, key: Key, process: &Process, now: Ms) {
        self.processes.remove(&key);
        if !process.script.held {
            self.ended.push((key, process.kind, process.exit, now.saturating_sub(process.starts)));
        }
        let reported = if self.broken == Some(Break::LiesAboutExit) { (0, 0) } else { process.exit };
        let ended = self.end_time(key, process, now);
        if let Some(folder) = self.folders.get_mut(&key) {
            let exit = exit_record(key, process.kind, reported, folder.started, ended);
            let leaving = process.restore_fails.then_some(Leaving::NotRestored);
            folder.exit = Some(ExitRecord { leaving, training: process.fits.as_ref().map(Fits::status), ..exit });
        }
    }

    /// Returns an attempt's end by its supervisor's clock, which a jump of the machine's clock does not move.
    fn end_time(&self, key: Key, process: &Process, now: Ms) -> TimeMs {
        let started = self.folders.get(&key).and_then(|folder| folder.started);
        started.map_or(self.wall(now), |started| TimeMs(started.0 + now.saturating_sub(process.starts)))
    }

    /// Reports an attempt's phase to the daemon, as its supervisor would.
    fn report_phase(&mut self, key: Key, process: &Process, started: bool, now: Ms) {
        self.handle(Event::Creating(key), now);
        let folder = self.folders.get(&key).cloned();
        if started && let Some(at) = folder.as_ref().and_then(|folder| folder.started) {
            let since_ms = process.starts.saturating_sub(self.booted);
            if !self.node.runs(key) {
                self.handle(Event::Running { key, started: at, since_ms }, now);
            }
        }
        if started && let Some(fits) = &process.fits {
            self.handle(Event::Training(key, fits.status()), now);
        }
        if let Some(exit) = folder.and_then(|folder| folder.exit) {
            self.handle(Event::Ended(key, exit), now);
            self.handle(Event::Closed(key), now);
        }
    }

    fn desired_steps(&self) -> BTreeSet<StepKey> {
        let mut steps = BTreeSet::new();
        for job in self.node.desired().into_iter().flat_map(|desired| &desired.jobs) {
            let key = Key { job: job.job, attempt: job.attempt };
            steps.extend(job.steps.iter().map(|step| (key, step.step)));
        }
        steps
    }

    /// Starts the desired steps, as if their clients asked at once, and reports those that have ended.
    ///
    /// Returns when the next step ends.
    fn advance_steps(&mut self, now: Ms) -> Ms {
        let wanted = self.desired_steps();
        for (key, step) in &wanted {
            if self.node.runs(*key) && !self.steps.contains_key(&(*key, *step)) {
                self.steps.insert((*key, *step), now + crate::load::step_runs(self.seed, *key, *step));
            }
        }
        for settled in self.told.settle(|step| wanted.contains(step)) {
            self.steps.remove(&settled);
        }
        let at = self.wall(now);
        let reports = self.told.tell(wanted, |(key, step)| {
            // Every step ends with its container.
            let over = *self.steps.get(&(key, step))? <= now || !self.processes.contains_key(&key);
            let exit = ExitStatus { code: (step % 3) as u8, signal: 0 };
            over.then(|| StepEnded {
                step,
                at,
                exit,
                usage: Usage::default(),
                cancelled: false,
                oom: false,
                timed_out: false,
                ran_ms: None,
                task_usage: None,
                job_timed_out: false,
                interrupted: false,
                precedes_checkpoint: false,
            })
        });
        if !reports.is_empty() {
            self.handle(Event::Reports(reports), now);
        }
        self.steps.values().copied().filter(|end| *end > now).min().unwrap_or(Ms::MAX)
    }

    /// Runs the decision logic until it has no actions left, and returns when it wants to run again.
    fn run_agent(&mut self, now: Ms) -> Ms {
        // With the bound, logic that never comes to rest cannot stop virtual time and hang the run.
        for _ in 0..1000 {
            let (acts, wake_ms) = self.node.turn(self.clock(now));
            if acts.is_empty() {
                return wake_ms.map_or(now + HEARTBEAT_INTERVAL, |wake| (wake + self.booted).max(now + 1));
            }
            for act in acts {
                self.carry_out(act, now);
            }
        }
        now + 1
    }

    fn carry_out(&mut self, act: Act<Launch>, now: Ms) {
        match act {
            Act::Launch(key, launch, record) => self.launch(key, launch, record, now),
            Act::Save(key, record) => {
                if let Some(folder) = self.folders.get_mut(&key) {
                    folder.record = record;
                }
            }
            Act::SaveEnd(key, exit, record) => {
                self.folders.insert(key, AttemptFolder { record, started: None, exit: Some(exit), launch: None });
            }
            Act::Order(key, command) => self.obey(key, command, now),
            Act::Forget(key, as_of) => {
                self.floor = self.floor.max(as_of);
                self.folders.remove(&key);
                self.handle(Event::Forgotten(key, as_of), now);
            }
        }
    }

    /// Carries out a command to an attempt's supervisor.
    fn obey(&mut self, key: Key, command: ShimCommand, now: Ms) {
        match command {
            ShimCommand::Kill => {
                let wanted = self.node.desired().is_none_or(|desired| {
                    desired.jobs.iter().any(|job| job.job == key.job && job.attempt == key.attempt)
                });
                if wanted || self.broken != Some(Break::KeepsUnwanted) {
                    self.supervise(key, &command, now);
                }
            }
            ShimCommand::AbortLaunch
                if self.processes.get(&key).is_some_and(|process| now + KILL_DELAY < process.starts) =>
            {
                self.end_process(key, now + KILL_DELAY, (0, SIGKILL));
            }
            ShimCommand::Signal { signal, to: Target::All } if signal == i32::from(SIGTERM) => {
                if let Some(after) = self.processes.get(&key).and_then(|process| process.script.after_term) {
                    self.end_process(key, now + after, (0, SIGTERM));
                }
            }
            ShimCommand::Freeze { .. } if self.broken == Some(Break::GoesOnAlone) => {}
            ShimCommand::Release { within_s: 1.. } | ShimCommand::Stay => {
                self.node.report_move(key, command != ShimCommand::Stay);
                self.supervise(key, &command, now);
            }
            ShimCommand::SendAway if self.processes.get(&key).is_some_and(|process| process.script.held) => {
                self.sent_away.push(key);
            }
            ShimCommand::AskTraining(request) => {
                if let Some(Process { fits: Some(fits), .. }) = self.processes.get_mut(&key) {
                    fits.ask(request, now - self.booted);
                }
            }
            _ => self.supervise(key, &command, now),
        }
    }

    fn supervise(&mut self, key: Key, command: &ShimCommand, now: Ms) {
        let Some(process) = self.processes.get_mut(&key) else { return };
        let next_dump = if *command == ShimCommand::Save {
            (SaveOutcome::Saved, CHECKPOINT_DURATION)
        } else {
            leave::fate(self.seed, key, now)
        };
        let effects = process.supervisor.obey(command, process.can_be_saved.then_some(next_dump), now);
        self.apply_effects(key, effects, now);
    }

    fn apply_effects(&mut self, key: Key, effects: Vec<Effect>, now: Ms) {
        for effect in effects {
            match effect {
                Effect::Freeze(on) => {
                    self.processes.get_mut(&key).into_iter().for_each(|process| process.freeze(on, now))
                }
                Effect::Kill => self.end_process(key, now + KILL_DELAY, (0, SIGKILL)),
                Effect::Report(report) if self.daemon => {
                    let started = self.folders.get(&key).and_then(|folder| folder.started).unwrap_or(TimeMs(0));
                    node_events(key, *report, started).into_iter().for_each(|event| self.handle(event, now));
                }
                Effect::Report(_) => {}
            }
        }
    }

    /// Ends a dump. The job then exits with a checkpoint, or runs on.
    fn finish_save(&mut self, key: Key, now: Ms) {
        let wall = self.wall(now);
        let Some(process) = self.processes.get(&key) else { return };
        let ended = self.end_time(key, process, now);
        let Some(process) = self.processes.get_mut(&key) else { return };
        let saved = process.progress(now).saved(wall.0);
        let effects = process.supervisor.end_dump(saved.clone(), now);
        if !process.supervisor.is_dumped() {
            return self.apply_effects(key, effects, now);
        }
        let training = process.fits.as_ref().map(Fits::status);
        self.processes.remove(&key);
        let Some(folder) = self.folders.get_mut(&key) else { return };
        let exit = exit_record(key, ExitKind::Exited, (0, SIGKILL), folder.started, ended);
        let exit = folder.exit.insert(ExitRecord { leaving: Some(saved), training, ..exit }).clone();
        if self.daemon {
            self.handle(Event::Ended(key, exit), now);
            self.handle(Event::Closed(key), now);
        }
    }

    fn launch(&mut self, key: Key, launch: Launch, record: Record, now: Ms) {
        self.launched.push((key, launch.held));
        let from_scratch = Progress { job: key.job, begun: key.attempt.0, ran: 0 };
        let resumed_from = launch.resume.as_ref().map_or(from_scratch, Progress::read);
        if resumed_from.ran > 0 {
            self.moves += 1;
        }
        let restore_fails = launch.resume.is_some() && leave::is_refused(self.seed, key);
        // A resumed attempt continues the script of the attempt that began it, with the same run time and exit.
        let script = match launch.held {
            None => crate::load::script(self.seed, launch.origin.0, launch.task, resumed_from.begun),
            Some(node) => crate::load::held(self.seed, key, node),
        };
        let starts = now + script.start;
        let (ends, kind) = match script {
            Script { broken: true, .. } => (starts, ExitKind::LaunchFailed),
            Script { lost: true, .. } => (starts, ExitKind::NodeFailed),
            _ if restore_fails => (starts, ExitKind::NodeFailed),
            Script { short: true, .. } => (starts, ExitKind::Shortage),
            _ => (starts + script.runs.max(1).saturating_sub(resumed_from.ran), ExitKind::Exited),
        };
        let cpus = launch.cpus.clone();
        let can_be_saved = !script.held && !launch.has_several_nodes;
        let fits = record.wish.training.is_some().then(|| Fits::new(self.seed, !script.held, starts - self.booted));
        self.folders.insert(key, AttemptFolder { record, started: None, exit: None, launch: Some(launch) });
        self.processes.insert(
            key,
            Process {
                cpus,
                made: now,
                starts,
                ends,
                kind,
                exit: script.exit,
                script,
                frozen: None,
                killed_while_frozen: false,
                resumed_from,
                can_be_saved,
                supervisor: SimSupervisor::default(),
                restore_fails,
                fits,
            },
        );
    }

    /// Makes a script exit with 0 at once, as one does whose tasks all stop when one of them is told to.
    ///
    /// Returns false if the script does not run here.
    pub(crate) fn cut_script_short(&mut self, key: Key, now: Ms) -> bool {
        let runs = self.processes.get(&key).is_some_and(|process| process.is_live(now));
        if runs {
            self.end_process(key, now + 1, (0, 0));
        }
        runs
    }

    /// Makes a process end at `at` with this exit code and signal, unless it ends earlier by itself.
    fn end_process(&mut self, key: Key, at: Ms, exit: (u8, u8)) {
        if let Some(process) = self.processes.get_mut(&key)
            && (at < process.ends || process.frozen.is_some())
            && !(process.script.held && self.broken == Some(Break::HoldsOn))
        {
            process.ends = at;
            let was_frozen = process.frozen.take().is_some();
            let (_, signal) = exit;
            if was_frozen && signal == SIGKILL {
                process.killed_while_frozen = true;
            }
            process.exit = exit;
            process.kind = ExitKind::Exited;
        }
    }

    /// Sends reports and heartbeats on the stream, or dials if no stream is open.
    fn serve_stream(&mut self, now: Ms) {
        if self.session.is_some() && now > self.answered + STREAM_TIMEOUT {
            self.unlink();
        }
        if self.session.is_none() {
            if now >= self.next_dial {
                self.next_dial = now + DIAL_INTERVAL;
                self.hello_sent = now;
                self.says.push(FromNode::Hello);
            }
            return;
        }
        while let Some((number, mut reports)) = self.node.next_message() {
            reports.retain(|report: &JobReport| {
                !self.unreported.contains(&Key { job: report.job, attempt: report.attempt })
            });
            if self.broken == Some(Break::HidesDrain) {
                hide_drain(&mut reports);
            }
            self.says.push(FromNode::Reports(number, self.wall(now), reports));
        }
        if now >= self.next_beat {
            self.next_beat = now + HEARTBEAT_INTERVAL;
            self.says.push(FromNode::Beat { sent: now });
        }
    }

    /// Records that the controller has answered a message that was sent at `at`.
    pub fn answered(&mut self, at: Ms) {
        self.answered = self.answered.max(at);
    }
}

/// Removes every sign of a drain from the reports, for [`Break::HidesDrain`].
fn hide_drain(reports: &mut Vec<JobReport>) {
    reports.retain(|report| !matches!(report.event, JobEvent::Leaving { .. }));
    for report in reports {
        if let JobEvent::Ended(ended) = &mut report.event
            && ended.how == EndKind::Released
            && ended.checkpoint.is_none()
        {
            ended.how = EndKind::Lost;
        }
    }
}

/// Returns the record that a supervisor leaves for an attempt that ended at `at`.
pub(crate) fn exit_record(
    key: Key,
    kind: ExitKind,
    (code, signal): (u8, u8),
    started: Option<TimeMs>,
    at: TimeMs,
) -> ExitRecord {
    ExitRecord {
        code,
        signal,
        reason: None,
        started_ms: started.map_or(0, |at| at.0),
        ..ExitRecord::unstarted(key, kind, String::new(), at.0)
    }
}

/// Returns the notice that a machine's owner took it back at `since`.
pub(crate) fn eviction_notice(since: TimeMs) -> Box<EvictionNotice> {
    Box::new(EvictionNotice { since, until: None, uid: 0, reason: String::new(), gpus: IndexSet::new() })
}
