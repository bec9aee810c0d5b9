//! The events of a campus, one after the other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gpun_control::{self as control, Leader, Now, StreamId};
use gpun_core::{
    Attempt, Command, Entry, IndexSet, JobId, NodeId, Outcome as Answer, State, TimeMs,
    checkpoint::EvictionNotice,
    command::{Act, ENTRY_VERSION, Identity, JobRef},
    history::{self, Record},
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
    Arm, Campus, Outcome, Work,
    cluster::Cluster,
    host::{Host, Launch},
};
use crate::{
    START,
    invariant::{Broken, limits, promises::Promises},
    message::Ms,
};

/// The leader looks at the time so often, where the real one does each second; and whenever something is known to be due.
const TICK: Ms = 600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Happening {
    Arrives(usize),
    Leaves { machine: usize, with_notice: bool },
    Submitted(usize),
    GivesUp(JobId),
    Tick,
    Due,
}

/// Hands on the records of the history, and keeps nothing.
struct Records<'a>(&'a mut dyn FnMut(Record));

impl MirrorSink for Records<'_> {
    fn put(&mut self, table: Table, _: &[u8], value: Vec<u8>) {
        if table == Table::Record {
            decode(&value).into_iter().for_each(&mut *self.0);
        }
    }

    fn delete(&mut self, _: Table, _: &[u8]) {}
}

pub(super) struct Run<'a> {
    campus: &'a Campus,
    cluster: Cluster<'a>,
    records: Records<'a>,
    now: Ms,
    agenda: BTreeSet<(Ms, Happening)>,
    state: State,
    leader: Leader,
    wake: Option<Ms>,
    /// What the leader wants, and is not done yet.
    acts: VecDeque<control::Act>,
    last_plan: Plan,
    promises: Promises,
    /// The machines that have their power. Node numbers follow the order of the machines.
    hosts: BTreeMap<NodeId, Host>,
    work: BTreeMap<JobId, &'a Work>,
    outcome: Outcome,
}

fn node_of(machine: usize) -> NodeId {
    NodeId(machine as u32 + 1)
}

impl<'a> Run<'a> {
    pub fn new(campus: &'a Campus, arm: Arm, each: &'a mut dyn FnMut(Record)) -> Self {
        let mut agenda = BTreeSet::from([(TICK, Happening::Tick)]);
        agenda.extend(campus.work.iter().enumerate().map(|(at, work)| (work.submitted, Happening::Submitted(at))));
        for (machine, one) in campus.machines.iter().enumerate() {
            agenda.insert((0, Happening::Arrives(machine)));
            for absence in &one.absences {
                agenda.insert((absence.from, Happening::Leaves { machine, with_notice: absence.with_notice }));
                agenda.insert((absence.until, Happening::Arrives(machine)));
            }
        }
        Self {
            campus,
            cluster: Cluster::new(campus, arm),
            records: Records(each),
            now: 0,
            agenda,
            state: State::default(),
            leader: Leader::new(Now { ms: 0, wall: START }),
            wake: None,
            acts: VecDeque::new(),
            last_plan: Plan::default(),
            promises: Promises::default(),
            hosts: BTreeMap::new(),
            work: BTreeMap::new(),
            outcome: Outcome::default(),
        }
    }

    pub fn finish(mut self, progress: &mut dyn FnMut(Ms)) -> Result<Outcome, Broken> {
        if let Some(Answer::Refused(why)) =
            self.apply(self.cluster.set_up()).iter().find(|one| matches!(one, Answer::Refused(_)))
        {
            return Err(Broken::new("the campus can be set up", why.to_string()));
        }
        while self.now < self.campus.length {
            while let Some(&(_, happening)) = self.agenda.first().filter(|(when, _)| *when <= self.now) {
                self.agenda.pop_first();
                self.happen(happening, progress);
            }
            if self.wake.is_some_and(|wake| wake <= self.now) {
                self.lead(control::Event::Wake);
            }
            self.settle()?;
            let hosts = self.hosts.values().map(|host| host.wake);
            let next = hosts.chain(self.wake).chain(self.agenda.first().map(|(when, _)| *when)).min();
            self.now = next.unwrap_or(Ms::MAX).max(self.now + 1);
        }
        for job in self.state.jobs().filter(|job| !job.is_over()) {
            let view = history::view(&self.state, job);
            (self.records.0)(Record { view, end: history::AttemptEnd::WithJob, steps: Vec::new(), step_places: 0 });
        }
        Ok(Outcome { promises: self.promises.made, ..self.outcome })
    }

    fn wall(&self) -> TimeMs {
        TimeMs(START.0 + self.now)
    }

    fn happen(&mut self, happening: Happening, progress: &mut dyn FnMut(Ms)) {
        match happening {
            Happening::Arrives(machine) => self.register(machine, None),
            Happening::Leaves { machine, with_notice: true } => {
                self.promises.excuse();
                self.register(machine, Some(Eviction::Saved { within_s: self.campus.grace_s }));
            }
            Happening::Leaves { machine, with_notice: false } => {
                let node = node_of(machine);
                self.promises.excuse();
                self.hosts.remove(&node);
                self.lead(control::Event::Heard { node });
                self.agenda.insert((self.now + self.state.settings().node_down_s * 1000, Happening::Due));
            }
            Happening::Submitted(at) => self.submit(at),
            Happening::GivesUp(job) => {
                if self.state.job(job).is_some_and(|job| job.state == JobState::Pending && job.attempt == Attempt(0)) {
                    let act = Act::Cancel(JobRef { job, tasks: None, component: None });
                    self.apply(vec![Command::Act { who: Identity::ROOT, act }]);
                } else {
                    self.outcome.sessions_served += 1;
                }
            }
            Happening::Tick => {
                progress(self.now);
                self.agenda.extend([(self.now, Happening::Due), (self.now + TICK, Happening::Tick)]);
            }
            Happening::Due => {
                let heard: Vec<NodeId> = self.hosts.keys().copied().collect();
                heard.into_iter().for_each(|node| self.lead(control::Event::Heard { node }));
                self.lead(control::Event::Second);
            }
        }
    }

    /// A machine is switched on, lent again, or taken back.
    fn register(&mut self, machine: usize, leave: Option<Eviction>) {
        let (one, node, now) = (&self.campus.machines[machine], node_of(machine), self.now);
        let notice =
            EvictionNotice { since: self.wall(), until: None, uid: 0, reason: String::new(), gpus: IndexSet::new() };
        let inventory = Inventory { taken_back: leave.map(|_| Box::new(notice)), ..one.inventory() };
        let host = self.hosts.entry(node).or_insert_with(|| Host::new(&one.gpu, now));
        host.node.ledger.view.leave = leave;
        host.tell(Event::Answered(now), now);
        host.tell(Event::Linked, now);
        self.apply(vec![Command::RegisterNode { name: one.name.clone(), inventory: Box::new(inventory) }]);
        self.lead(control::Event::Attached { node, stream: StreamId(now) });
    }

    fn submit(&mut self, at: usize) {
        let work = &self.campus.work[at];
        self.outcome.sessions += u64::from(work.patience.is_some());
        match self.apply(vec![self.cluster.submit(at, work)]).pop() {
            Some(Answer::Submitted { job }) => {
                self.work.insert(job, work);
                self.agenda.extend(work.patience.map(|patience| (self.now + patience, Happening::GivesUp(job))));
            }
            _ => self.outcome.refused += 1,
        }
    }

    fn apply(&mut self, commands: Vec<Command>) -> Vec<Answer> {
        let entry = Entry { version: ENTRY_VERSION, stamp: self.wall(), commands };
        let answers = self.state.apply(entry, &mut self.records);
        let due = self.state.preempted().filter_map(|job| job.preempted).map(|one| one.due().0 - START.0);
        self.agenda.extend(due.filter(|due| *due > self.now).map(|due| (due, Happening::Due)));
        self.lead(control::Event::Applied);
        answers
    }

    fn lead(&mut self, event: control::Event) {
        let step = self.leader.step(&self.state, event, Now { ms: self.now, wall: self.wall() });
        self.wake = step.wake_ms;
        self.acts.extend(step.acts);
    }

    /// Lets leader and nodes go on until neither has anything to do at this time.
    fn settle(&mut self) -> Result<(), Broken> {
        let now = self.now;
        loop {
            while let Some(act) = self.acts.pop_front() {
                self.carry_out(act)?;
            }
            let Some((&node, host)) = self.hosts.iter_mut().find(|(_, host)| host.wake <= now) else { return Ok(()) };
            host.turn(now);
            self.outcome.saving_ms += std::mem::take(&mut host.saving_ms);
            if let Some((number, reports)) = host.node.next_message() {
                host.tell(Event::Taken(number), now);
                self.apply(vec![Command::Report { node, reports }]);
            }
        }
    }

    fn carry_out(&mut self, act: control::Act) -> Result<(), Broken> {
        match act {
            control::Act::Propose(command) => drop(self.apply(vec![*command])),
            control::Act::Plan { number, aside } => {
                let last = std::mem::take(&mut self.last_plan);
                let last = if self.campus.forgets_promises { Plan::default() } else { last };
                let mut plan = gpun_sched::plan_after(
                    &last,
                    &self.state,
                    self.wall(),
                    &PlanLimits::default(),
                    &aside,
                    &mut |_| true,
                );
                let commands = plan.take_commands();
                if !commands.is_empty() {
                    self.apply(commands);
                    limits::hold(&self.state, &self.campus.max_gpus)?;
                }
                if self.hosts.len() < self.campus.machines.len() {
                    // The planner may still count on one that has lost its power.
                    self.promises.excuse();
                }
                self.promises.are_kept(&self.state, &plan)?;
                self.lead(control::Event::Planned { number, costly: plan.costly.clone(), unfinished: plan.unfinished });
                self.last_plan = plan;
            }
            control::Act::Send { node, document, launches, .. } => {
                let launches = launches
                    .iter()
                    .filter_map(|(job, attempt)| self.launch(Key { job: *job, attempt: *attempt }, node));
                let sync = Event::Sync(*document, launches.collect());
                self.hosts.get_mut(&node).into_iter().zip([sync]).for_each(|(host, sync)| host.tell(sync, self.now));
            }
            control::Act::NothingToPlan | control::Act::Post | control::Act::GiveUpPlan { .. } => {}
        }
        Ok(())
    }

    fn launch(&self, key: Key, node: NodeId) -> Option<Arrived<Launch>> {
        let (job, work) = (self.state.job(key.job)?, self.work.get(&key.job)?);
        let run = job.run.as_ref()?;
        let has_gpus = self.campus.machines.iter().any(|machine| machine.gpus > 0);
        let launch = Launch {
            runs: (run.script_node() == Some(node)).then_some(work.runs),
            save_takes: work.save_takes.filter(|_| run.allocs.len() == 1),
            resume: job.checkpoint.as_ref().map(|saved| saved.manifest),
            gpus: work.gpus,
            weight: if has_gpus { work.gpus } else { work.cpus }.into(),
        };
        Some(Arrived { key, warning: None, notices: Notices::default(), launch })
    }
}
