//! A node: gpund's real decisions ([`gpun_node`]) over processes that are only told of, and a disk in memory.
//!
//! A node that is cut off goes on with what it runs, as `gpund` does.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    IndexSet, NodeId, TimeMs,
    checkpoint::EvictionNotice,
    command::{EndedHow, JobEvent, JobReport, StepEnded},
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
    leave::{self, Fate, Progress},
    load::Script,
    message::{FromNode, Launch, Ms, Session, ToNode},
};

/// How often a node shows itself.
const BEAT: Ms = 5_000;
/// A stream on which nothing was heard for this long is given up.
const DEAD_STREAM: Ms = 15_000;
/// How long SIGKILL takes.
const KILL: Ms = 100;
/// Launches in the making at once.
const LAUNCHES_MAX: usize = 4;

/// A container with a script in it.
#[derive(Debug, Clone)]
pub struct Process {
    /// Its CPUs.
    pub cpus: IndexSet,
    /// When it was made.
    pub made: Ms,
    /// When the script starts.
    pub starts: Ms,
    ends: Ms,
    kind: ExitKind,
    exit: (u8, u8),
    script: Script,
    /// Since when it stands still.
    pub frozen: Option<Ms>,
    /// It was killed while it stood still: it does nothing any more.
    dead: bool,
    /// How far it had come when it began here.
    before: Progress,
    /// It is being saved, until then.
    leaving: Option<(Fate, Ms)>,
    /// It could not be saved, and its daemon does not know yet.
    refused: bool,
    /// It can't go on here from its checkpoint.
    is_refused: bool,
}

impl Process {
    /// True if its script is at work.
    pub fn is_live(&self, now: Ms) -> bool {
        self.starts <= now && now < self.ends && self.frozen.is_none() && !self.dead && !self.script.held
    }

    /// How far it is; it has all that is missing still before it.
    fn progress(&self, now: Ms) -> Progress {
        let left = self.ends.saturating_sub(self.frozen.unwrap_or(now));
        Progress { ran: self.script.runs.max(1).saturating_sub(left), ..self.before }
    }

    fn freeze(&mut self, on: bool, now: Ms) {
        match (on, self.frozen) {
            (true, None) => self.frozen = Some(now),
            // It has all its time still before it.
            (false, Some(since)) => (self.frozen, self.ends) = (None, self.ends + (now - since)),
            _ => {}
        }
    }
}

/// An attempt's folder.
#[derive(Debug, Clone)]
struct Folder {
    record: Record,
    /// When the script started.
    started: Option<TimeMs>,
    exit: Option<ExitRecord>,
    /// For a daemon that forgets that it has started it.
    launch: Option<Launch>,
}

/// A node.
#[derive(Debug)]
pub struct SimNode {
    /// Its name.
    pub name: String,
    /// What it has.
    pub inventory: Inventory,
    /// Its network works.
    pub plugged: bool,
    /// Its daemon runs.
    pub daemon: bool,
    /// Containers that live.
    pub processes: BTreeMap<Key, Process>,
    /// The stream, once it is open.
    pub session: Option<Session>,
    /// The stream that is being opened.
    pub dialled: Option<Session>,
    /// Its power is on.
    power: bool,
    booted: Ms,
    /// How far its wall clock is off.
    skew: i64,
    /// What decides; lost with the daemon.
    node: Node<Launch>,
    /// What is not.
    folders: BTreeMap<Key, Folder>,
    floor: TimeMs,
    /// When the steps that were begun here end.
    steps: BTreeMap<StepKey, Ms>,
    /// Which of their ends were told; lost with the daemon.
    told: Told,
    /// Ends that a broken daemon never tells.
    silent: BTreeSet<Key>,
    answered: Ms,
    /// What its owner said last, and when; on disk.
    owner: Option<(Option<Eviction>, Ms)>,
    /// Since when its daemon runs.
    daemon_since: Ms,
    /// When it last asked to be taken in.
    hello: Ms,
    next_beat: Ms,
    next_dial: Ms,
    /// What it said since it was last asked.
    pub says: Vec<FromNode>,
    /// How many scripts went on here from a checkpoint.
    pub moves: u64,
    /// What it started since it was last asked.
    pub launched: Vec<(Key, Option<NodeId>)>,
    /// What ended on it since it was last asked, and how in truth.
    pub ended: Vec<(Key, ExitKind, (u8, u8), Ms)>,
    /// The parts without a script that it has sent away since it was last asked.
    pub(crate) sent_away: Vec<Key>,
    broken: Option<Break>,
    /// The run's, from which scripts are made.
    seed: u64,
}

impl SimNode {
    /// A node that is switched on at the start.
    pub fn new(name: String, inventory: Inventory, skew: i64, broken: Option<Break>, seed: u64) -> Self {
        Self {
            name,
            inventory,
            plugged: true,
            daemon: true,
            processes: BTreeMap::new(),
            session: None,
            dialled: None,
            power: true,
            booted: 0,
            skew,
            node: Node::new(LAUNCHES_MAX, TimeMs(0), Vec::new(), 0),
            folders: BTreeMap::new(),
            floor: TimeMs(0),
            steps: BTreeMap::new(),
            told: Told::default(),
            silent: BTreeSet::new(),
            answered: 0,
            owner: None,
            daemon_since: 0,
            hello: 0,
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

    /// True if nothing of any attempt is left.
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.node.ledger.keys().is_empty()
    }

    fn clock(&self, now: Ms) -> Now {
        Now { boot_ms: now - self.booted, wall: self.wall(now) }
    }

    fn wall(&self, now: Ms) -> TimeMs {
        TimeMs((crate::START.0 + now).saturating_add_signed(self.skew))
    }

    // Breaking and mending

    /// The stream is gone.
    pub fn unlink(&mut self) {
        self.session = None;
        self.dialled = None;
        self.says.clear();
        self.told.nothing_taken();
        // Nothing is to be done for that.
        self.node.on(Event::Unlinked, Now { boot_ms: 0, wall: TimeMs(0) });
    }

    /// The daemon is killed; containers and their supervisors go on.
    pub fn kill_daemon(&mut self) {
        self.daemon = false;
        self.unlink();
    }

    /// The power goes.
    pub fn crash(&mut self) {
        self.kill_daemon();
        self.power = false;
        self.processes.clear();
    }

    /// The machine, if it was off, and the daemon start.
    pub fn back(&mut self, now: Ms) {
        if !self.power {
            self.power = true;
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
            self.start_again(now);
        }
    }

    /// What is found on disk: everything that was started.
    fn load(&mut self, now: Ms) -> Vec<Saved> {
        let wall = self.wall(now);
        let broken = self.broken;
        self.folders.retain(|_, folder| broken != Some(Break::ForgetsLedger) || folder.exit.is_some());
        let mut saved = Vec::new();
        for (key, folder) in &mut self.folders {
            if folder.exit.is_none() && !self.processes.contains_key(key) {
                // Its supervisor died with the machine.
                folder.exit = Some(exit_record(*key, ExitKind::NodeFailed, (0, 0), folder.started, wall));
            }
            if folder.exit.is_some() && broken == Some(Break::ForgetsReports) {
                self.silent.insert(*key);
            }
            let again = folder.exit.is_some() && broken == Some(Break::LaunchesAgain);
            if !again {
                saved.push(Saved { key: *key, record: folder.record.clone(), exit: folder.exit.clone() });
            }
        }
        saved
    }

    /// A daemon that takes what it finds to be over for something that it never started.
    fn start_again(&mut self, now: Ms) {
        let over: Vec<Key> =
            self.folders.iter().filter(|(_, folder)| folder.exit.is_some()).map(|(key, _)| *key).collect();
        for key in over {
            if let Some(launch) = self.folders.remove(&key).and_then(|folder| folder.launch) {
                self.launch(key, launch, Record::default(), now);
            }
        }
    }

    /// What its owner said last, and since when the daemon could obey.
    pub fn taken_back(&self) -> Option<(Option<Eviction>, Ms)> {
        self.owner.map(|(leave, since)| (leave, since.max(self.daemon_since)))
    }

    /// Its owner takes it back, or lends it again.
    pub fn hear_owner(&mut self, word: Option<Option<Eviction>>, now: Ms) {
        self.owner = word.map(|leave| (leave, now));
        self.node.ledger.view.leave = word.flatten().filter(|_| self.broken != Some(Break::IgnoresOwner));
        let taken = |_| EvictionNotice {
            since: TimeMs(now),
            until: None,
            uid: 0,
            reason: String::new(),
            gpus: IndexSet::new(),
        };
        self.inventory.taken_back = word.map(taken).map(Box::new);
        self.unlink();
        self.next_dial = now;
    }

    // Hearing

    /// Takes in what the controller says.
    pub fn hear(&mut self, message: ToNode, now: Ms) {
        match message {
            ToNode::Welcome => {
                self.answered = self.answered.max(now.saturating_sub(1));
                self.next_beat = now;
                self.tell(Event::Answered(self.hello.saturating_sub(self.booted)), now);
                self.tell(Event::Linked, now);
            }
            ToNode::Echo { sent } => {
                self.answered = self.answered.max(sent);
                self.tell(Event::Answered(sent.saturating_sub(self.booted)), now);
            }
            ToNode::Taken(number) => self.tell(Event::Taken(number), now),
            ToNode::Sync(desired, launches) => {
                let arrived = |launch: Launch| {
                    let (key, notices) = (launch.key, Notices::default());
                    Arrived { key, warning: None, notices, launch }
                };
                self.tell(Event::Sync(desired, launches.into_iter().map(arrived).collect()), now);
            }
        }
    }

    /// Tells the node of an event and does what it wants, as `gpund` does.
    fn tell(&mut self, event: Event<Launch>, now: Ms) {
        let acts = self.node.on(event, self.clock(now));
        acts.into_iter().for_each(|act| self.carry_out(act, now));
    }

    // Doing

    /// Does what is due; gives when to look again.
    pub fn turn(&mut self, now: Ms) -> Ms {
        self.processes_go_on(now);
        let mut next = now + BEAT;
        if self.daemon {
            next = next.min(self.act(now)).min(self.steps_go_on(now));
            self.link(now);
        }
        let done = |process: &Process| process.leaving.map_or(0, |(_, done)| done);
        let moments = self.processes.values().flat_map(|process| [process.starts, process.ends, done(process)]);
        moments.filter(|at| *at > now).chain([next]).min().unwrap_or(next)
    }

    fn processes_go_on(&mut self, now: Ms) {
        let keys: Vec<Key> = self.processes.keys().copied().collect();
        for key in keys {
            let Some(process) = self.processes.get(&key).cloned() else { continue };
            if process.leaving.is_some_and(|(_, done)| done <= now) {
                self.leaves(key, now);
                continue;
            }
            let started = now >= process.starts && process.starts < process.ends;
            let at = self.wall(process.starts);
            if started && let Some(folder) = self.folders.get_mut(&key) {
                folder.started.get_or_insert(at);
            }
            if now >= process.ends && process.frozen.is_none() {
                self.processes.remove(&key);
                if !process.script.held {
                    self.ended.push((key, process.kind, process.exit, now.saturating_sub(process.starts)));
                }
                let told = if self.broken == Some(Break::LiesAboutExit) { (0, 0) } else { process.exit };
                let ended = self.end_of(key, &process, now);
                if let Some(folder) = self.folders.get_mut(&key) {
                    let exit = exit_record(key, process.kind, told, folder.started, ended);
                    let leaving = process.is_refused.then_some(Leaving::NotRestored);
                    folder.exit = Some(ExitRecord { leaving, ..exit });
                }
            }
            if self.daemon {
                self.learn(key, &process, started, now);
            }
        }
        // What ended while the daemon was away is found in the folders.
    }

    /// When an attempt ends by its supervisor's clock, which no jump of the machine's moves.
    fn end_of(&self, key: Key, process: &Process, now: Ms) -> TimeMs {
        let started = self.folders.get(&key).and_then(|folder| folder.started);
        started.map_or(self.wall(now), |started| TimeMs(started.0 + now.saturating_sub(process.starts)))
    }

    /// The daemon learns from the supervisor how far an attempt is.
    fn learn(&mut self, key: Key, process: &Process, started: bool, now: Ms) {
        self.tell(Event::Creating(key), now);
        let folder = self.folders.get(&key).cloned();
        if let Some(at) = folder.as_ref().and_then(|folder| folder.started).filter(|_| started) {
            let since_ms = process.starts.saturating_sub(self.booted);
            if !self.node.runs(key) {
                self.tell(Event::Running { key, started: at, since_ms }, now);
            }
        }
        let refused = self.processes.get_mut(&key).map(|process| std::mem::take(&mut process.refused));
        if refused == Some(true) {
            self.tell(Event::NotSaved(key), now);
        }
        if let Some(exit) = folder.and_then(|folder| folder.exit) {
            self.tell(Event::Ended(key, exit), now);
            self.tell(Event::Closed(key), now);
        }
    }

    /// Begins the steps that are wanted, as their clients ask at once, and reports those that ended; gives when the next one does.
    fn steps_go_on(&mut self, now: Ms) -> Ms {
        let jobs = self.node.desired().into_iter().flat_map(|desired| &desired.jobs);
        let wanted: BTreeSet<StepKey> = jobs
            .flat_map(|job| {
                let key = Key { job: job.job, attempt: job.attempt };
                job.steps.iter().map(move |step| (key, step.step))
            })
            .collect();
        for (key, step) in &wanted {
            if self.node.runs(*key) && !self.steps.contains_key(&(*key, *step)) {
                self.steps.insert((*key, *step), now + crate::load::step_runs(self.seed, *key, *step));
            }
        }
        for settled in self.told.settle(|step| wanted.contains(step)) {
            self.steps.remove(&settled);
        }
        let (steps, processes, at) = (&self.steps, &self.processes, self.wall(now));
        let reports = self.told.tell(wanted, |(key, step)| {
            // With its container every step ends.
            let over = *steps.get(&(key, step))? <= now || !processes.contains_key(&key);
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
            })
        });
        if !reports.is_empty() {
            self.tell(Event::Reports(reports), now);
        }
        self.steps.values().copied().filter(|end| *end > now).min().unwrap_or(Ms::MAX)
    }

    fn act(&mut self, now: Ms) -> Ms {
        for _ in 0..1000 {
            let (acts, wake_ms) = self.node.turn(self.clock(now));
            if acts.is_empty() {
                return wake_ms.map_or(now + BEAT, |wake| (wake + self.booted).max(now + 1));
            }
            acts.into_iter().for_each(|act| self.carry_out(act, now));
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
                self.folders.insert(key, Folder { record, started: None, exit: Some(exit), launch: None });
            }
            Act::Order(key, ShimCommand::Kill) => {
                let wanted = self.node.desired().is_none_or(|desired| {
                    desired.jobs.iter().any(|job| job.job == key.job && job.attempt == key.attempt)
                });
                if wanted || self.broken != Some(Break::KeepsUnwanted) {
                    self.end_process(key, now + KILL, (0, 9));
                }
            }
            Act::Order(key, ShimCommand::Signal { signal: 15, to: Target::All }) => {
                if let Some(after) = self.processes.get(&key).and_then(|process| process.script.after_term) {
                    self.end_process(key, now + after, (0, 15));
                }
            }
            Act::Order(_, ShimCommand::Freeze { .. }) if self.broken == Some(Break::GoesOnAlone) => {}
            Act::Order(key, ShimCommand::Freeze { on }) => {
                if let Some(process) = self.processes.get_mut(&key) {
                    process.freeze(on, now);
                }
            }
            Act::Order(key, ShimCommand::Release { within_s }) if within_s > 0 => {
                let seed = self.seed;
                if let Some(process) = self.processes.get_mut(&key).filter(|process| process.leaving.is_none()) {
                    let (fate, long) = leave::fate(seed, key, now);
                    // Its client is outside of it, or other nodes have a part of it.
                    let fate = if process.script.held { Fate::Refused } else { fate };
                    process.freeze(true, now);
                    process.leaving = Some((fate, if fate == Fate::Stuck { Ms::MAX } else { now + long }));
                }
            }
            Act::Order(key, ShimCommand::Stay) => {
                if let Some(process) = self.processes.get_mut(&key)
                    && process.leaving.take().is_some()
                {
                    process.freeze(false, now);
                }
            }
            Act::Order(key, ShimCommand::SendAway) => {
                if self.processes.get(&key).is_some_and(|process| process.script.held) {
                    self.sent_away.push(key);
                }
            }
            Act::Order(key, ShimCommand::Save) => self.keep(key, now),
            // No load of the simulation waits for other signals.
            Act::Order(..) => {}
            Act::Forget(key, as_of) => {
                self.floor = self.floor.max(as_of);
                self.folders.remove(&key);
                self.tell(Event::Forgotten(key, as_of), now);
            }
        }
    }

    /// A job that was to be saved is, and is gone; or it can't be, and goes on.
    fn leaves(&mut self, key: Key, now: Ms) {
        let wall = self.wall(now);
        let Some(process) = self.processes.get(&key) else { return };
        let ended = self.end_of(key, process, now);
        let Some(process) = self.processes.get_mut(&key) else { return };
        if let Some((Fate::Saved, _)) = process.leaving.take() {
            let saved = process.progress(now).saved(wall.0);
            self.processes.remove(&key);
            if let Some(folder) = self.folders.get_mut(&key) {
                let exit = exit_record(key, ExitKind::Exited, (0, 9), folder.started, ended);
                folder.exit = Some(ExitRecord { leaving: Some(saved), ..exit });
            }
        } else {
            process.freeze(false, now);
            process.refused = true;
        }
        if self.daemon
            && let Some(exit) = self.folders.get(&key).and_then(|folder| folder.exit.clone())
        {
            self.tell(Event::Ended(key, exit), now);
            self.tell(Event::Closed(key), now);
        }
    }

    /// Takes a checkpoint of a job that runs on.
    fn keep(&mut self, key: Key, now: Ms) {
        let started = self.folders.get(&key).and_then(|folder| folder.started).map_or(0, |at| at.0);
        let wall = self.wall(now);
        let Some(process) = self.processes.get(&key).filter(|process| process.is_live(now)) else { return };
        let saved = gpun_node::ledger::checkpoint(&process.progress(now).saved(wall.0), started, &[]);
        if let Some(event) = saved.map(JobEvent::Saved) {
            self.tell(Event::Kept(key, event), now);
        }
    }

    fn launch(&mut self, key: Key, launch: Launch, record: Record, now: Ms) {
        self.launched.push((key, launch.held));
        let new = Progress { job: key.job, begun: key.attempt.0, ran: 0 };
        let before = launch.resume.as_ref().map_or(new, Progress::read);
        self.moves += u64::from(before.ran > 0);
        let is_refused = launch.resume.is_some() && leave::is_refused(self.seed, key);
        let script = match launch.held {
            None => crate::load::script(self.seed, launch.origin.0, launch.task, before.begun),
            Some(node) => crate::load::held(self.seed, key, node),
        };
        let starts = now + script.start;
        let (ends, kind) = match script {
            Script { broken: true, .. } => (starts, ExitKind::LaunchFailed),
            Script { lost: true, .. } => (starts, ExitKind::NodeFailed),
            _ if is_refused => (starts, ExitKind::NodeFailed),
            _ => (starts + script.runs.max(1).saturating_sub(before.ran), ExitKind::Exited),
        };
        let cpus = launch.cpus.clone();
        self.folders.insert(key, Folder { record, started: None, exit: None, launch: Some(launch) });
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
                dead: false,
                before,
                leaving: None,
                refused: false,
                is_refused,
            },
        );
    }

    /// Has a script exit with 0 at once, as one does whose tasks all stop when one of them is told to. Returns false if none runs here.
    pub(crate) fn cut_script_short(&mut self, key: Key, now: Ms) -> bool {
        let runs = self.processes.get(&key).is_some_and(|process| process.is_live(now));
        if runs {
            self.end_process(key, now + 1, (0, 0));
        }
        runs
    }

    fn end_process(&mut self, key: Key, at: Ms, exit: (u8, u8)) {
        if let Some(process) = self.processes.get_mut(&key)
            && (at < process.ends || process.frozen.is_some())
            && !(process.script.held && self.broken == Some(Break::HoldsOn))
        {
            process.ends = at;
            process.leaving = None;
            process.dead |= process.frozen.take().is_some() && exit.1 == 9;
            process.exit = exit;
            process.kind = ExitKind::Exited;
        }
    }

    /// Speaks on the stream, or dials.
    fn link(&mut self, now: Ms) {
        if self.session.is_some() && now > self.answered + DEAD_STREAM {
            self.unlink();
        }
        if self.session.is_none() {
            if now >= self.next_dial {
                self.next_dial = now + 3_000;
                self.hello = now;
                self.says.push(FromNode::Hello);
            }
            return;
        }
        while let Some((number, mut reports)) = self.node.next_message() {
            reports
                .retain(|report: &JobReport| !self.silent.contains(&Key { job: report.job, attempt: report.attempt }));
            if self.broken == Some(Break::HidesDrain) {
                hide_drain(&mut reports);
            }
            self.says.push(FromNode::Reports(number, self.wall(now), reports));
        }
        if now >= self.next_beat {
            self.next_beat = now + BEAT;
            self.says.push(FromNode::Beat { sent: now });
        }
    }

    /// Until when the controller has answered.
    pub fn answered(&mut self, at: Ms) {
        self.answered = self.answered.max(at);
    }
}

/// See [`Break::HidesDrain`].
fn hide_drain(reports: &mut Vec<JobReport>) {
    reports.retain(|report| !matches!(report.event, JobEvent::Leaving { .. }));
    for report in reports {
        if let JobEvent::Ended(ended) = &mut report.event
            && ended.how == EndedHow::Released
            && ended.checkpoint.is_none()
        {
            ended.how = EndedHow::Lost;
        }
    }
}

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
