//! The event loop of a campus run.
//!
//! At each point in time the loop handles the events of the agenda, and then lets the leader and the nodes act until
//! neither has anything left to do. Time then jumps to the next event or timer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gpun_control::{self as control, Leader, Now, StreamId};
use gpun_core::{
    Attempt, Command, Entry, JobId, NodeId, Outcome as CommandOutcome, State, TimeMs,
    command::{Act, ENTRY_VERSION, Identity, JobRef},
    depot::DepotEvent,
    gpu::SHARD,
    history::{self, AttemptRecord},
    job::JobState,
    mirror::{MirrorSink, Table, decode},
    node::Inventory,
};
use gpun_node::{
    Event,
    agent::{Eviction, Key},
    ledger::{Arrived, Notices},
};
use gpun_sched::{Plan, PlanLimits};

use super::{
    Arm, Budgets, Campus, CampusJob, CampusOutcome, Depot, FileSaves, Machine, Restart,
    cluster::CommandBuilder,
    depot::SimDepot,
    host::{Host, Launch},
    node_of,
    program::{ProgramSpec, Programs},
    turnaround::Turnaround,
    user::{SessionState, SessionUser, UserAction, WaitCounts},
};
use crate::{
    START,
    invariant::{Violation, budgets::UsedTime, limits, promises::Promises},
    message::Ms,
    node::eviction_notice,
};

/// The time between two checks of the leader's deadlines. The real leader checks every second; to save time, this one
/// checks only this often and whenever something is known to be due.
const TICK: Ms = 600_000;

/// How long a machine that shuts down waits for its uploads.
const SHUTDOWN_WAIT: Ms = 300_000;

/// An entry of the agenda. Entries with the same time are handled in the order of these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CampusEvent {
    /// The machine with this index is switched on or lent again.
    Arrives(usize),
    Leaves {
        machine: usize,
        with_notice: bool,
    },
    /// The job with this index in the load is submitted.
    Submitted(usize),
    /// The user of an interactive session stops waiting for it.
    GivesUp(JobId),
    /// Another [`TICK`] has passed.
    Tick,
    /// The leader hears from all machines that have power, and checks its deadlines.
    Due,
}

/// A mirror that passes history records to a callback, and stores only which jobs have ended.
struct RecordSink<'a> {
    on_record: &'a mut dyn FnMut(AttemptRecord),
    completed: BTreeMap<JobId, Ms>,
    /// The jobs that have got a record in the last entry.
    just_recorded: Vec<JobId>,
}

impl MirrorSink for RecordSink<'_> {
    fn put(&mut self, table: Table, _: &[u8], value: Vec<u8>) {
        if table == Table::Record
            && let Ok(record) = decode::<AttemptRecord>(&value)
        {
            let job = &record.view.job;
            let ended = job.ended.filter(|_| job.state == JobState::Completed);
            self.completed.extend(ended.map(|ended| (job.id, ended.0 - START.0)));
            self.just_recorded.push(job.id);
            (self.on_record)(record);
        }
    }

    fn delete(&mut self, _: Table, _: &[u8]) {}
}

/// The state of one run of a campus.
pub(super) struct CampusRun<'a> {
    campus: &'a Campus,
    budgets: &'a Budgets,
    gpu_time: UsedTime,
    commands: CommandBuilder<'a>,
    records: RecordSink<'a>,
    now: Ms,
    agenda: BTreeSet<(Ms, CampusEvent)>,
    state: State,
    leader: Leader,
    wake: Option<Ms>,
    /// The leader's actions that are not carried out yet.
    acts: VecDeque<control::Act>,
    last_plan: Plan,
    promises: Promises,
    /// The machines whose power is on.
    hosts: BTreeMap<NodeId, Host>,
    programs: Programs,
    depot: Option<SimDepot<'a>>,
    work: BTreeMap<JobId, &'a CampusJob>,
    /// The users of the sessions that idle, until those end.
    users: BTreeMap<JobId, SessionUser<'a>>,
    waits: WaitCounts,
    outcome: CampusOutcome,
}

impl<'a> CampusRun<'a> {
    pub(super) fn new(
        campus: &'a Campus,
        budgets: &'a Budgets,
        depot: Option<&'a Depot>,
        arm: Arm,
        on_record: &'a mut dyn FnMut(AttemptRecord),
    ) -> Self {
        let mut agenda = BTreeSet::from([(TICK, CampusEvent::Tick)]);
        agenda.extend(campus.work.iter().enumerate().map(|(at, work)| (work.submitted, CampusEvent::Submitted(at))));
        for (machine, Machine { absences, .. }) in campus.machines.iter().enumerate() {
            agenda.insert((0, CampusEvent::Arrives(machine)));
            for absence in absences {
                agenda.insert((absence.from, CampusEvent::Leaves { machine, with_notice: absence.with_notice }));
                agenda.insert((absence.until, CampusEvent::Arrives(machine)));
                let off = absence.from + SHUTDOWN_WAIT;
                if off < absence.until && depot.is_some_and(|depot| depot.shutdowns.contains(&(machine, absence.from)))
                {
                    agenda.insert((off, CampusEvent::Leaves { machine, with_notice: false }));
                }
            }
        }
        Self {
            campus,
            budgets,
            gpu_time: UsedTime::default(),
            commands: CommandBuilder::new(campus, arm, depot.is_some()),
            records: RecordSink { on_record, completed: BTreeMap::new(), just_recorded: Vec::new() },
            now: 0,
            agenda,
            state: State::default(),
            leader: Leader::new(Now { ms: 0, wall: START }),
            wake: None,
            acts: VecDeque::new(),
            last_plan: Plan::default(),
            promises: Promises::default(),
            hosts: BTreeMap::new(),
            programs: Programs::default(),
            depot: depot.map(SimDepot::new),
            work: BTreeMap::new(),
            users: BTreeMap::new(),
            waits: WaitCounts::default(),
            outcome: CampusOutcome::default(),
        }
    }

    /// Runs to the end of the period.
    pub(super) fn finish(mut self, progress: &mut dyn FnMut(Ms)) -> Result<(CampusOutcome, Vec<Restart>), Violation> {
        for outcome in self.apply(self.commands.set_up(self.budgets)) {
            if let CommandOutcome::Refused(why) = outcome {
                return Err(Violation::new("the campus can be set up", why.to_string()));
            }
        }
        while self.now < self.campus.length {
            self.count_gpu_time()?;
            while let Some(&(when, event)) = self.agenda.first()
                && when <= self.now
            {
                self.agenda.pop_first();
                self.handle(event, progress);
            }
            if self.wake.is_some_and(|wake| wake <= self.now) {
                self.notify_leader(control::Event::Wake);
            }
            self.settle()?;
            while self.let_users_act() {
                self.settle()?;
            }
            if let Some(depot) = &mut self.depot {
                depot.grant_turns(&self.state, self.now);
            }
            let users = self.users.values().filter_map(SessionUser::next_action);
            let hosts = self.hosts.values().map(|host| host.wake);
            let agenda = self.agenda.first().map(|(when, _)| *when);
            let depot = self.depot.as_ref().and_then(SimDepot::wake);
            let next = hosts.chain(users).chain(self.wake).chain(agenda).chain(depot).min();
            self.now = next.unwrap_or(Ms::MAX).max(self.now + 1);
        }
        // The period may end before the patience of a user whose session has started.
        for &(_, event) in &self.agenda {
            if matches!(event, CampusEvent::GivesUp(job) if !self.has_never_started(job)) {
                self.outcome.sessions_served += 1;
            }
        }
        self.outcome.sessions_served += self.users.values().filter(|user| !user.is_waiting()).count() as u64;
        for job in self.state.jobs().filter(|job| !job.is_over()) {
            let view = history::view(&self.state, job);
            (self.records.on_record)(AttemptRecord {
                view,
                end: history::AttemptEnd::WithJob,
                steps: Vec::new(),
                step_places: 0,
            });
        }
        let (times, restarts) = self.programs.finish(&self.state, self.campus.length);
        let end_of = |id| self.records.completed.get(id).copied().unwrap_or(self.campus.length);
        let outcome = CampusOutcome {
            turnaround: Turnaround::of(self.work.iter().map(|(id, job)| (*job, end_of(id)))),
            saving_ms: self.outcome.saving_ms + times.saving_ms,
            computed_ms: times.computed_ms,
            lost_ms: times.lost_ms,
            idle_sessions: self.campus.has_idle_sessions().then(|| self.waits.finish()),
            promises: self.promises.made,
            depot: self.depot.map(|depot| depot.finish(self.campus.length)),
            ..self.outcome
        };
        Ok((outcome, restarts))
    }

    /// Counts the GPU time since the last point in time, and checks the budgets.
    fn count_gpu_time(&mut self) -> Result<(), Violation> {
        if self.budgets.gpu_minutes.is_empty() {
            return Ok(());
        }
        self.gpu_time.count(&self.state, self.now, |alloc| alloc.gpus().into());
        let gpus = self.campus.machines.iter().map(|machine| u64::from(machine.gpus)).sum();
        self.gpu_time.is_within(&self.state, self.budgets, gpus)
    }

    fn wall(&self) -> TimeMs {
        TimeMs(START.0 + self.now)
    }

    fn handle(&mut self, event: CampusEvent, progress: &mut dyn FnMut(Ms)) {
        match event {
            CampusEvent::Arrives(machine) => self.register(machine, None),
            CampusEvent::Leaves { machine, with_notice: true } => {
                self.promises.excuse();
                self.register(machine, Some(Eviction::Saved { within_s: self.campus.grace_s }));
            }
            CampusEvent::Leaves { machine, with_notice: false } => {
                let node = node_of(machine);
                self.promises.excuse();
                if let Some(host) = self.hosts.remove(&node) {
                    host.lose_power(&mut self.programs, self.now);
                }
                if let Some(depot) = &mut self.depot {
                    depot.power_off(node, self.now);
                }
                // The leader last heard from the machine up to a `TICK` ago, but its silence must count from this time.
                self.notify_leader(control::Event::Heard { node });
                self.agenda.insert((self.now + self.state.settings().node_down_s * 1000, CampusEvent::Due));
            }
            CampusEvent::Submitted(at) => self.submit(at),
            CampusEvent::GivesUp(job) => {
                if self.has_never_started(job) {
                    self.act_on(job, Act::Cancel);
                } else {
                    self.outcome.sessions_served += 1;
                }
            }
            CampusEvent::Tick => {
                progress(self.now);
                self.agenda.extend([(self.now, CampusEvent::Due), (self.now + TICK, CampusEvent::Tick)]);
            }
            CampusEvent::Due => {
                let heard: Vec<NodeId> = self.hosts.keys().copied().collect();
                for node in heard {
                    self.notify_leader(control::Event::Heard { node });
                }
                self.notify_leader(control::Event::Second);
            }
        }
    }

    fn act_on(&mut self, job: JobId, act: fn(JobRef) -> Act) {
        let act = act(JobRef { job, tasks: None, component: None });
        self.apply(vec![Command::Act { who: Identity::ROOT, act }]);
    }

    /// Lets each user look at her session. Returns true if any has changed something.
    fn let_users_act(&mut self) -> bool {
        let jobs: Vec<JobId> = self.users.keys().copied().collect();
        let mut has_acted = false;
        for job in jobs {
            has_acted |= self.let_user_act(job);
        }
        has_acted
    }

    fn let_user_act(&mut self, id: JobId) -> bool {
        let (Some(job), Some(user)) = (self.state.job(id), self.users.get_mut(&id)) else { return false };
        if job.state.is_final() {
            self.outcome.sessions_served += u64::from(job.state == JobState::Completed);
            self.users.remove(&id);
            return false;
        }
        let key = Key { job: id, attempt: job.attempt };
        let session = match self.programs.work(key, self.now) {
            Some(done) => SessionState::Runs { done },
            None if job.is_asleep() => SessionState::Asleep,
            None => SessionState::Away,
        };
        match user.look(session, &mut self.waits, self.now) {
            None => return user.goal().is_some_and(|goal| self.programs.run_to(key, goal, self.now)),
            Some(UserAction::Types) => {
                if let Some(host) = job.run.as_ref().and_then(|run| self.hosts.get_mut(&run.script_node()?)) {
                    host.note_input(key, self.now);
                }
            }
            Some(UserAction::Wakes) => self.act_on(id, Act::Release),
            Some(UserAction::GivesUp) => {
                self.users.remove(&id);
                self.act_on(id, Act::Cancel);
            }
        }
        true
    }

    /// Returns whether a job still waits for its first start. A session that waits again counts as served.
    fn has_never_started(&self, job: JobId) -> bool {
        self.state.job(job).is_some_and(|job| job.state == JobState::Pending && job.attempt == Attempt(0))
    }

    /// Registers a machine that is switched on, lent again or, with an eviction, taken back.
    fn register(&mut self, index: usize, leave: Option<Eviction>) {
        let node = node_of(index);
        let machine = &self.campus.machines[index];
        let now = self.now;
        let taken_back = leave.is_some().then(|| eviction_notice(self.wall()));
        let inventory = Inventory { taken_back, ..self.commands.inventory(machine) };
        match &mut self.depot {
            Some(depot) if leave.is_some() => depot.take_back(node, now),
            Some(depot) => depot.lend(node),
            None => {}
        }
        let host = self.hosts.entry(node).or_insert_with(|| Host::new(node, machine, now));
        host.node.ledger.view.leave = leave;
        host.handle(Event::Answered(now), now);
        host.handle(Event::Linked, now);
        self.apply(vec![Command::RegisterNode { name: machine.name.clone(), inventory: Box::new(inventory) }]);
        self.notify_leader(control::Event::Attached { node, stream: StreamId(now) });
    }

    fn submit(&mut self, at: usize) {
        let work = &self.campus.work[at];
        if work.patience.is_some() {
            self.outcome.sessions += 1;
        }
        match self.apply(vec![self.commands.submit(at, work)]).pop() {
            Some(CommandOutcome::Submitted { job }) => {
                self.work.insert(job, work);
                if let Some(depot) = &mut self.depot {
                    depot.add_job(job, at, self.commands.uid(work));
                }
                let Some(patience) = work.patience else { return };
                if work.cells.is_empty() {
                    self.agenda.insert((self.now + patience, CampusEvent::GivesUp(job)));
                } else {
                    self.users.insert(job, SessionUser::new(&work.cells, patience, self.now));
                }
            }
            _ => self.outcome.refused += 1,
        }
    }

    /// Applies commands as one log entry, and notifies the leader.
    fn apply(&mut self, commands: Vec<Command>) -> Vec<CommandOutcome> {
        let entry = Entry { version: ENTRY_VERSION, stamp: self.wall(), commands };
        let outcomes = self.state.apply(entry, &mut self.records);
        for job in self.records.just_recorded.drain(..) {
            if let Some(depot) = &mut self.depot
                && self.state.job(job).is_none_or(|job| job.state.is_final())
            {
                depot.remove_job(job, self.now);
            }
        }
        // The leader does not check every second, so it needs a check when each preemption is due.
        let due = self.state.preempted().filter_map(|job| job.preempted).map(|preemption| preemption.due().0 - START.0);
        self.agenda.extend(due.filter(|due| *due > self.now).map(|due| (due, CampusEvent::Due)));
        self.notify_leader(control::Event::Applied);
        // A sealed job's results come home at once.
        let returning = self.state.undelivered().find(|job| job.is_returning()).map(|job| job.id);
        if let Some(job) = returning {
            self.apply(vec![Command::Act { who: Identity::ROOT, act: Act::Depot(DepotEvent::Delivered(job)) }]);
        }
        outcomes
    }

    fn notify_leader(&mut self, event: control::Event) {
        let step = self.leader.step(&self.state, event, Now { ms: self.now, wall: self.wall() });
        self.wake = step.wake_ms;
        self.acts.extend(step.acts);
    }

    /// Lets the leader and the nodes act until neither has anything left to do at this time.
    fn settle(&mut self) -> Result<(), Violation> {
        let now = self.now;
        loop {
            while let Some(act) = self.acts.pop_front() {
                self.carry_out(act)?;
            }
            self.pass_on_depot_replies();
            for node in self.programs.take_affected() {
                if let Some(host) = self.hosts.get_mut(&node) {
                    host.wake = now;
                }
            }
            let Some((&node, host)) = self.hosts.iter_mut().find(|(_, host)| host.wake <= now) else { return Ok(()) };
            host.turn(&mut self.programs, now);
            self.outcome.saving_ms += std::mem::take(&mut host.saving_ms);
            if let Some(depot) = &mut self.depot {
                for (key, request) in host.depot_requests.drain(..) {
                    depot.handle(node, key, request, now);
                }
            }
            if let Some((number, reports)) = host.node.next_message() {
                host.handle(Event::Taken(number), now);
                self.apply(vec![Command::Report { node, reports }]);
            }
        }
    }

    /// Passes on all replies that are due. That precedes each turn of a host, which may withdraw what they answer.
    fn pass_on_depot_replies(&mut self) {
        let Some(depot) = &mut self.depot else { return };
        while let Some((node, key, reply)) = depot.next_reply(self.now) {
            if let Some(host) = self.hosts.get_mut(&node) {
                host.on_depot_reply(key, reply, &mut self.programs, self.now);
            }
        }
    }

    fn carry_out(&mut self, act: control::Act) -> Result<(), Violation> {
        match act {
            control::Act::Propose(command) => {
                self.apply(vec![*command]);
            }
            control::Act::Plan { number, aside } => self.make_plan(number, &aside)?,
            control::Act::Send { node, document, launches, .. } => {
                if let Some(depot) = &mut self.depot {
                    for arrival in &document.arrivals {
                        if self.state.open_arrival(node, arrival.expected.job).is_some() {
                            depot.fetch_dump(arrival.expected.job, node, self.now);
                        }
                    }
                    for fetch in &document.fetches {
                        let ordered = self.state.node(node).zip(self.state.job(fetch.job));
                        let is_dump = ordered.is_some_and(|(node, job)| node.fetches_checkpoint_of(job));
                        depot.fetch_state(fetch.job, node, is_dump, self.now);
                    }
                }
                let launches = launches
                    .iter()
                    .filter_map(|(job, attempt)| self.launch(Key { job: *job, attempt: *attempt }, node));
                let sync = Event::Sync(*document, launches.collect());
                if let Some(host) = self.hosts.get_mut(&node) {
                    host.handle(sync, self.now);
                }
            }
            control::Act::NothingToPlan | control::Act::Post | control::Act::GiveUpPlan { .. } => {}
        }
        Ok(())
    }

    /// Makes a plan, applies its placements, and checks the limits and the promises.
    fn make_plan(&mut self, number: u64, aside: &BTreeSet<JobId>) -> Result<(), Violation> {
        if self.state.settings().session_yield_s.is_some() {
            // A woken session is planned before the jobs with a promise, and a session's order to give way can lapse.
            self.promises.excuse();
        }
        let last = std::mem::take(&mut self.last_plan);
        let last = if self.campus.forgets_promises { Plan::default() } else { last };
        let mut plan =
            gpun_sched::plan_after(&last, &self.state, self.wall(), &PlanLimits::default(), aside, &mut |_| true);
        let commands = plan.take_commands();
        if !commands.is_empty() {
            self.apply(commands);
            limits::hold(&self.state, &self.campus.max_gpus)?;
        }
        if self.hosts.len() < self.campus.machines.len() || self.depot.is_some() {
            // The planner may still count on a machine that has lost its power, and cannot know how long transfers take.
            self.promises.excuse();
        }
        self.promises.are_kept(&self.state, &plan)?;
        self.notify_leader(control::Event::Planned {
            number,
            costly: plan.costly.clone(),
            unfinished: plan.unfinished,
        });
        self.last_plan = plan;
        Ok(())
    }

    /// Returns the data that `node` needs to start its part of an attempt.
    fn launch(&self, key: Key, node: NodeId) -> Option<Arrived<Launch>> {
        let job = self.state.job(key.job)?;
        let work = self.work.get(&key.job)?;
        let run = job.run.as_ref()?;
        let has_gpus = self.campus.machines.iter().any(|machine| machine.gpus > 0);
        let training_step = if job.spec.saves_training() { work.files.training_step } else { None };
        let inventory = &self.state.node(node)?.inventory;
        let shards = run.allocs.first()?.gres.iter().find(|gres| gres.name == SHARD);
        let depot = if job.spec.is_sealed() { self.depot.as_ref() } else { None };
        let program = ProgramSpec {
            sealed: depot.and_then(|depot| depot.sizes(key.job)),
            runs: work.runs,
            files: FileSaves { training_step, ..work.files },
            nodes: run.allocs.iter().map(|alloc| alloc.node).collect(),
            weight: if has_gpus { work.gpus } else { work.cpus }.into(),
            has_cells: !work.cells.is_empty(),
            shared_gpu: shards.and_then(|shards| inventory.gpus_of_shards(&shards.indexes).iter().next()),
        };
        let launch = Launch {
            program,
            runs_script: run.script_node() == Some(node),
            saves_training: job.spec.saves_training(),
            // The memory of a job on several nodes cannot be saved.
            save_takes: if run.allocs.len() == 1 { work.save_takes } else { None },
            resume: job.checkpoint.as_ref().map(|saved| saved.manifest),
            gpus: work.gpus,
        };
        Some(Arrived { key, warning: None, notices: Notices::default(), launch })
    }
}
