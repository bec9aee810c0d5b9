//! A machine of a campus: the real decisions of the daemon and the supervisors, over simulated programs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gpun_core::{Digest, NodeId, TimeMs};
use gpun_node::{
    Act, Event, Node, Now,
    agent::Key,
    idle::Work,
    phase::{Chip, ExitKind, ExitRecord, Leaving},
    shimlink::ShimCommand,
    training::{CommittedSave, ControlDir, Storage, TrainingStatus},
};

use super::{
    Machine,
    departure::{Departure, deliver},
    depot::{DepotReply, DepotRequest, Occasion, StateKind},
    fit::RANK_PID,
    program::{Advanced, ProgramSpec, Programs},
};
use crate::{
    START,
    leave::{Progress, SaveOutcome},
    message::Ms,
    node::{SIGKILL, SIGTERM, exit_record},
    supervisor::{Effect, SimSupervisor, node_events},
};

/// The data from which a container is started.
#[derive(Debug, Clone)]
pub(super) struct Launch {
    pub program: ProgramSpec,
    /// Whether this part starts the program. The job's other parts only take part in it.
    pub runs_script: bool,
    /// Whether the job gets a control directory, which it may have without being a training.
    pub saves_training: bool,
    /// See [`super::CampusJob::save_takes`].
    pub save_takes: Option<Ms>,
    /// The checkpoint of memory from which the job continues.
    pub resume: Option<Digest>,
    pub gpus: u32,
}

#[derive(Debug)]
struct Container {
    launch: Launch,
    /// When the script starts. That takes time only if it is restored, and is not known while its state is downloaded.
    starts: Ms,
    has_started: bool,
    /// Since when the container is being restored or dumped.
    paused: Option<Ms>,
    supervisor: SimSupervisor,
    /// Set from the start of a job with `--checkpoint=training` or `best`.
    control_dir: Option<ControlDir>,
    /// The last status of the control directory that the node has received.
    reported: Option<TrainingStatus>,
    /// The periodic states of a sealed job that are on their way to the depot.
    sent_dump: Option<Leaving>,
    sent_save: Option<CommittedSave>,
}

impl Container {
    fn is_sealed(&self) -> bool {
        self.launch.program.sealed.is_some()
    }

    /// Returns how long the start takes once the job's state is on this machine.
    fn restore_takes(&self) -> Ms {
        self.launch.resume.and(self.launch.save_takes).unwrap_or(0)
    }

    /// Returns how a dump that begins now would end and how long it would take, or `None` if there is to be none.
    fn next_dump(&self) -> Option<(SaveOutcome, Ms)> {
        let status = self.control_dir.as_ref().map(ControlDir::status);
        if status.is_some_and(|status| status.reason_to_skip_sealed_dump().is_some()) {
            return None;
        }
        self.launch.save_takes.map(|takes| (SaveOutcome::Saved, takes))
    }

    /// Returns true if the job is being dumped, or its training has yet to save in order to leave.
    fn is_saving(&self) -> bool {
        let status = self.control_dir.as_ref().map(ControlDir::status);
        let awaits_save = status
            .is_some_and(|status| status.live_fits > 0 && status.is_leaving() && !status.have_ranks_saved_to_leave());
        self.has_started && (self.paused.is_some() || awaits_save)
    }

    /// Begins or stops the upload of a periodic save. The save of a job that leaves is sent after its end.
    fn update_sent_save(&mut self) -> Option<DepotRequest> {
        let status = self.control_dir.as_ref()?.status();
        if status.is_leaving() {
            return self.sent_save.take().map(|_| DepotRequest::StopUpload(StateKind::Save));
        }
        if self.sent_save.is_some() {
            return None;
        }
        self.sent_save = Some(status.undelivered?);
        Some(DepotRequest::Upload(StateKind::Save, Occasion::Periodic))
    }

    /// Returns when the pause ends, or else when the program changes by itself. Only the script's part drives that.
    fn next_change(&self, key: Key, programs: &Programs) -> Option<Ms> {
        match self.supervisor.dump_end() {
            _ if !self.has_started => Some(self.starts),
            Some(end) => Some(end),
            None if self.launch.runs_script => programs.next_change(key),
            None => None,
        }
    }

    fn set_frozen(&mut self, key: Key, is_frozen: bool, programs: &mut Programs, now: Ms) {
        programs.set_frozen(key, is_frozen, now);
        if let Some(control_dir) = &mut self.control_dir {
            control_dir.set_paused(is_frozen, now);
        }
    }

    /// Passes the control directory's request to the rank on `node`, and its report back. Returns the control
    /// directory's status if that is new.
    fn exchange(&mut self, key: Key, node: NodeId, programs: &mut Programs, now: Ms) -> Option<TrainingStatus> {
        let control_dir = self.control_dir.as_mut()?;
        programs.show_request(key, node, control_dir.shown_request(), now);
        control_dir.observe(programs.report(key, node).as_slice(), &BTreeSet::from([RANK_PID]), now);
        if self.reported.as_ref() == Some(control_dir.status()) {
            return None;
        }
        self.reported = Some(control_dir.status().clone());
        self.reported.clone()
    }

    /// Takes this part out of its program.
    fn leave_program(&self, key: Key, programs: &mut Programs, now: Ms) {
        if self.launch.runs_script {
            programs.end(key, now);
        } else {
            programs.stall(key, now);
        }
    }
}

/// A machine whose power is on.
pub(super) struct Host {
    pub node: Node<Launch>,
    id: NodeId,
    chip: Chip,
    containers: BTreeMap<Key, Container>,
    departures: BTreeMap<Key, Departure>,
    /// The requests that the run has not passed to the depot yet.
    pub depot_requests: Vec<(Key, DepotRequest)>,
    /// The node's actions that are not carried out yet.
    acts: VecDeque<Act<Launch>>,
    /// When the machine needs its next turn.
    pub wake: Ms,
    /// When the node next needs to know how much its sessions have worked.
    next_reading: Option<Ms>,
    /// The pauses for checkpoints of memory that the run has not added to [`super::CampusOutcome::saving_ms`] yet.
    pub saving_ms: u64,
}

fn wall(now: Ms) -> TimeMs {
    TimeMs(START.0 + now)
}

impl Host {
    pub(super) fn new(id: NodeId, machine: &Machine, now: Ms) -> Self {
        Self {
            node: Node::new(usize::MAX, TimeMs(0), Vec::new(), now),
            id,
            chip: Chip { name: machine.gpu.clone(), driver: machine.driver.clone(), ..Chip::default() },
            containers: BTreeMap::new(),
            departures: BTreeMap::new(),
            depot_requests: Vec::new(),
            acts: VecDeque::new(),
            wake: now,
            next_reading: None,
            saving_ms: 0,
        }
    }

    /// Passes an event to the node, and asks for a turn in which to carry out the resulting actions.
    pub(super) fn handle(&mut self, event: Event<Launch>, now: Ms) {
        self.acts.extend(self.node.on(event, Now { boot_ms: now, wall: wall(now) }));
        self.wake = now;
    }

    /// Tells the node that a session's user has typed.
    pub(crate) fn note_input(&mut self, key: Key, now: Ms) {
        self.node.note_input(key, Now { boot_ms: now, wall: wall(now) });
        self.wake = now;
    }

    /// Tells the node how much its sessions have worked. A cell keeps one CPU and the GPU busy.
    fn read_sessions(&mut self, programs: &Programs, now: Ms) {
        let keys: Vec<Key> = self.node.sessions().map(|(key, _)| key).collect();
        for key in keys {
            if let Some(done) = programs.work(key, now) {
                self.handle(Event::Worked(key, Work { cpu_us: done * 1000, gpu: done }), now);
            }
        }
    }

    /// Handles the end of a transfer, and asks for a turn.
    pub(crate) fn on_depot_reply(&mut self, key: Key, reply: DepotReply, programs: &mut Programs, now: Ms) {
        self.wake = now;
        match reply {
            DepotReply::Stored(kind) => self.end_upload(key, kind, true, programs, now),
            DepotReply::NoRoom(kind) => self.end_upload(key, kind, false, programs, now),
            DepotReply::Fetched => self.node.report_fetch(key.job),
            DepotReply::Downloaded => {
                if let Some(container) = self.containers.get_mut(&key) {
                    container.starts = now + container.restore_takes();
                }
            }
        }
    }

    fn end_upload(&mut self, key: Key, kind: StateKind, is_stored: bool, programs: &mut Programs, now: Ms) {
        if let Some(mut departure) = self.departures.remove(&key) {
            departure.record(key, kind, is_stored, programs);
            return self.depart(key, departure, now);
        }
        let Some(container) = self.containers.get_mut(&key) else { return };
        match kind {
            StateKind::Dump => {
                let Some(saved) = container.sent_dump.take() else { return };
                let effects = container.supervisor.end_storing(saved, is_stored, now);
                self.apply_effects(key, effects, programs, now);
            }
            StateKind::Save => {
                let Some(save) = container.sent_save.take() else { return };
                let Some(control_dir) = &mut container.control_dir else { return };
                let result = deliver(key, save, control_dir.status(), is_stored, programs);
                control_dir.record_delivery(save, result);
            }
        }
    }

    /// Ends all containers without any report.
    pub(crate) fn lose_power(self, programs: &mut Programs, now: Ms) {
        for (key, container) in self.containers {
            container.leave_program(key, programs, now);
        }
    }

    /// Does everything that is due at `now`, and sets [`Self::wake`].
    pub(super) fn turn(&mut self, programs: &mut Programs, now: Ms) {
        // There are no heartbeats here. Without an answer from the controller, the node would freeze its jobs.
        self.handle(Event::Answered(now), now);
        if self.next_reading.is_some_and(|due| due <= now) {
            self.read_sessions(programs, now);
        }
        loop {
            if let Some(act) = self.acts.pop_front() {
                self.carry_out(act, programs, now);
            } else if let Some((key, status)) = self.changed_training(programs, now) {
                self.handle(Event::Training(key, Box::new(status)), now);
            } else if let Some((_, key)) = self.next_change(programs).filter(|(when, _)| *when <= now) {
                self.advance(key, programs, now);
            } else {
                let (acts, wake) = self.node.turn(Now { boot_ms: now, wall: wall(now) });
                if acts.is_empty() {
                    programs.share_gpus(self.containers.keys().copied(), now);
                    // All machines read at the same times, so that the run has fewer of them.
                    self.next_reading = self.node.sessions().map(|(_, every)| (now + 1).next_multiple_of(every)).min();
                    let next_change = self.next_change(programs).map(|(when, _)| when);
                    // The node's only timers for jobs that have no processes repeat its kills.
                    let is_only_sending = self.containers.is_empty() && !self.departures.is_empty();
                    let wake = if is_only_sending { None } else { wake };
                    self.wake = next_change.into_iter().chain(wake).chain(self.next_reading).min().unwrap_or(Ms::MAX);
                    return;
                }
                self.acts.extend(acts);
            }
        }
    }

    /// Returns the container that changes first, and when.
    fn next_change(&self, programs: &Programs) -> Option<(Ms, Key)> {
        self.containers.iter().filter_map(|(key, container)| Some((container.next_change(*key, programs)?, *key))).min()
    }

    /// Returns a status of a job's trainings that the node does not have yet.
    fn changed_training(&mut self, programs: &mut Programs, now: Ms) -> Option<(Key, TrainingStatus)> {
        for (key, container) in &mut self.containers {
            if let Some(status) = container.exchange(*key, self.id, programs, now) {
                self.depot_requests.extend(container.update_sent_save().map(|request| (*key, request)));
                return Some((*key, status));
            }
        }
        None
    }

    /// Handles a container whose pause is over, or whose program is due to change.
    fn advance(&mut self, key: Key, programs: &mut Programs, now: Ms) {
        let Some(container) = self.containers.get_mut(&key) else { return };
        if !container.has_started {
            return self.start(key, programs, now);
        }
        let Some(paused) = container.paused else {
            if programs.advance(key, now) == Advanced::Complete {
                self.end(key, 0, None, programs, now);
            }
            return;
        };
        let progress = Progress { job: key.job, begun: key.attempt.0, ran: programs.frozen_work(key) };
        let mut saved = progress.saved(wall(paused).0);
        if let Leaving::Saved { gpus, .. } = &mut saved {
            *gpus = (container.launch.gpus > 0).then(|| Box::new((self.chip.clone(), container.launch.gpus)));
        }
        if container.is_sealed()
            && let Some(effects) = container.supervisor.begin_storing()
        {
            container.sent_dump = Some(saved);
            self.depot_requests.push((key, DepotRequest::Upload(StateKind::Dump, Occasion::Periodic)));
            return self.apply_effects(key, effects, programs, now);
        }
        let effects = container.supervisor.end_dump(saved.clone(), now);
        if container.supervisor.is_dumped() {
            return self.end(key, SIGKILL, Some(saved), programs, now);
        }
        self.apply_effects(key, effects, programs, now);
    }

    /// Ends a container's pause, if it has one, and counts its time.
    fn end_pause(&mut self, key: Key, now: Ms) {
        if let Some(container) = self.containers.get_mut(&key)
            && let Some(paused) = container.paused.take()
        {
            self.saving_ms += (now - paused) * container.launch.program.weight;
        }
    }

    fn start(&mut self, key: Key, programs: &mut Programs, now: Ms) {
        self.end_pause(key, now);
        let Some(Container { launch, has_started, supervisor, control_dir, .. }) = self.containers.get_mut(&key) else {
            return;
        };
        *has_started = true;
        supervisor.start(now);
        if launch.runs_script {
            programs.start(key, launch.program.clone(), launch.resume, now);
        }
        if launch.saves_training {
            let storage = if launch.program.sealed.is_some() { Storage::Depot } else { Storage::SharedFolder };
            *control_dir = Some(ControlDir::new(storage, launch.runs_script, now));
        }
        self.handle(Event::Running { key, started: wall(now), since_ms: now }, now);
    }

    fn end(&mut self, key: Key, signal: u8, leaving: Option<Leaving>, programs: &mut Programs, now: Ms) {
        let was_saving = self.containers.get(&key).is_some_and(Container::is_saving);
        self.end_pause(key, now);
        let Some(container) = self.containers.remove(&key) else { return };
        let is_sealed = container.is_sealed();
        let is_cut_short = was_saving && signal != 0 && leaving.is_none();
        let last_report = programs.report(key, self.id);
        container.leave_program(key, programs, now);
        let training = container
            .control_dir
            .map(|control_dir| Box::new(control_dir.close(last_report.as_slice(), now).status().clone()));
        let exit = exit_record(
            key,
            ExitKind::Exited,
            (0, signal),
            container.has_started.then(|| wall(container.starts)),
            wall(now),
        );
        let departure = Departure::new(ExitRecord { leaving, training, ..exit }, is_sealed);
        if is_sealed {
            self.send_last_states(key, &departure, is_cut_short);
        }
        self.depart(key, departure, now);
    }

    /// Replaces the transfers of a sealed job that has ended by the uploads of its last states.
    fn send_last_states(&mut self, key: Key, departure: &Departure, is_cut_short: bool) {
        let mut requests = vec![
            DepotRequest::StopDownload,
            DepotRequest::StopUpload(StateKind::Dump),
            DepotRequest::StopUpload(StateKind::Save),
        ];
        if is_cut_short {
            requests.push(DepotRequest::KilledWhileSaving);
        }
        requests.extend(departure.unsent.iter().map(|kind| DepotRequest::Upload(*kind, Occasion::Leaving)));
        self.depot_requests.extend(requests.into_iter().map(|request| (key, request)));
        if !departure.unsent.is_empty() {
            self.node.report_move(key, true);
        }
    }

    /// Reports a job's end, unless that has to wait for an upload.
    fn depart(&mut self, key: Key, departure: Departure, now: Ms) {
        if departure.unsent.is_empty() {
            self.handle(Event::Ended(key, departure.exit), now);
            self.handle(Event::Closed(key), now);
        } else {
            self.departures.insert(key, departure);
        }
    }

    fn apply_effects(&mut self, key: Key, effects: Vec<Effect>, programs: &mut Programs, now: Ms) {
        for effect in effects {
            let Some(container) = self.containers.get_mut(&key) else { return };
            match effect {
                Effect::Freeze(true) => {
                    container.paused.get_or_insert(now);
                    container.set_frozen(key, true, programs, now);
                }
                Effect::Freeze(false) => {
                    container.set_frozen(key, false, programs, now);
                    self.end_pause(key, now);
                }
                Effect::Kill => self.end(key, SIGKILL, None, programs, now),
                Effect::Report(report) => {
                    node_events(key, *report, wall(container.starts.min(now)))
                        .into_iter()
                        .for_each(|event| self.handle(event, now));
                }
            }
        }
    }

    fn carry_out(&mut self, act: Act<Launch>, programs: &mut Programs, now: Ms) {
        match act {
            Act::Launch(key, launch, _) => {
                let mut container = Container {
                    launch,
                    starts: Ms::MAX,
                    has_started: false,
                    paused: Some(now),
                    supervisor: SimSupervisor::default(),
                    control_dir: None,
                    reported: None,
                    sent_dump: None,
                    sent_save: None,
                };
                if container.is_sealed() {
                    let kind = if container.launch.resume.is_some() { StateKind::Dump } else { StateKind::Save };
                    self.depot_requests.push((key, DepotRequest::Download(kind)));
                } else {
                    container.starts = now + container.restore_takes();
                }
                self.containers.insert(key, container);
            }
            Act::Order(key, command) => self.obey(key, command, programs, now),
            Act::Forget(key, as_of) => self.handle(Event::Forgotten(key, as_of), now),
            Act::Save(..) | Act::SaveEnd(..) => {}
        }
    }

    /// Carries out a command to a container's supervisor.
    fn obey(&mut self, key: Key, command: ShimCommand, programs: &mut Programs, now: Ms) {
        let Some(container) = self.containers.get_mut(&key) else { return };
        match command {
            ShimCommand::AbortLaunch => self.end(key, SIGKILL, None, programs, now),
            ShimCommand::Signal { signal, .. } if signal == i32::from(SIGTERM) => {
                self.end(key, SIGTERM, None, programs, now);
            }
            ShimCommand::AskTraining(request) => {
                if let Some(control_dir) = &mut container.control_dir {
                    control_dir.set_request(request);
                }
            }
            // No job of a campus is suspended or cut off.
            ShimCommand::Freeze { .. } => {}
            _ => {
                let effects = container.supervisor.obey(&command, container.next_dump(), now);
                if !container.supervisor.is_storing() && container.sent_dump.take().is_some() {
                    self.depot_requests.push((key, DepotRequest::StopUpload(StateKind::Dump)));
                }
                self.apply_effects(key, effects, programs, now);
            }
        }
    }
}
