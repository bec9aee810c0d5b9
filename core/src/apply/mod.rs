//! How an entry changes the state: a function of the state and the entry, and of nothing else.
//!
//! Every change of a job goes through [`Applying::change`], which keeps the indexes and the nodes' accounts in step and marks
//! the record for the mirror.

mod accounting;
mod act;
mod clock;
mod deadline;
mod departure;
mod depend;
mod depot;
mod het;
mod home;
mod housekeeping;
mod license;
mod machine;
mod mail;
mod node;
mod partition;
mod place;
mod preempt;
mod readmit;
mod report;
mod reserve;
mod shrink;
mod step;
mod stranded;
mod submit;
mod suspend;
mod update;

use std::collections::BTreeSet;

use crate::{
    Command, Entry, JobId, NodeId, Outcome, Refusal, RequestId, Shared, State, TimeMs,
    accounting::Book,
    command::{Act, ENTRY_VERSION},
    history::{self, AttemptEnd, Forget},
    job::{ArrayRole, EndCause, Job, JobState},
    mail::Standing as Heard,
    mirror::{MirrorSink, SINGLE, Table, encode, request_key},
    moves::Left,
    share::{Payer, Spent},
    version,
};

impl State {
    /// Applies one entry. Every command gets an outcome; a refused one changes nothing. All changed records go to `mirror`.
    pub fn apply(&mut self, entry: Entry, mirror: &mut dyn MirrorSink) -> Vec<Outcome> {
        if entry.version > ENTRY_VERSION {
            let refusal = Refusal::NewerVersion { version: entry.version };
            return entry.commands.iter().map(|_| Outcome::Refused(refusal.clone())).collect();
        }
        self.meta.version = self.meta.version.max(Some(entry.version).filter(|one| *one >= version::CONTROLLERS));
        let before = self.meta.now;
        self.meta.now = self.meta.now.max(entry.stamp);
        self.meta.steady = clock::steady(self.meta.steady, before, self.meta.now);
        let mut applying = Applying {
            now: self.meta.now,
            state: self,
            mirror,
            dirty: Dirty::default(),
            moved: BTreeSet::new(),
            version: entry.version,
            relieved: BTreeSet::new(),
            ended_attempt: None,
        };
        if entry.version >= version::CLOCK_JUMPS {
            applying.remember_over_a_jump(before);
        }
        let outcomes = entry.commands.into_iter().map(|command| applying.command(command)).collect();
        applying.follow_preemptions();
        applying.settle();
        applying.flush();
        outcomes
    }
}

/// Records that the entry changed.
#[derive(Default)]
struct Dirty {
    jobs: BTreeSet<JobId>,
    nodes: BTreeSet<NodeId>,
    partitions: BTreeSet<String>,
    requests: BTreeSet<RequestId>,
    settings: bool,
    machines: bool,
    reservations: BTreeSet<String>,
    /// Accounting before the entry, if it changed.
    book: Option<Book>,
    steps: BTreeSet<(JobId, u32)>,
    step_counts: BTreeSet<JobId>,
    array_tallies: BTreeSet<JobId>,
    spent: BTreeSet<Payer>,
}

/// An entry being applied.
struct Applying<'a> {
    state: &'a mut State,
    now: TimeMs,
    mirror: &'a mut dyn MirrorSink,
    dirty: Dirty,
    /// Jobs that others may have waited for and whose standing changed.
    moved: BTreeSet<JobId>,
    /// The entry's version.
    version: u16,
    /// Users who may save their jobs again.
    relieved: BTreeSet<u32>,
    /// An attempt as its node's last report leaves it, for the change that follows.
    ended_attempt: Option<Shared<Job>>,
}

impl Applying<'_> {
    fn command(&mut self, command: Command) -> Outcome {
        let result = match command {
            Command::Submit(submit) => self.submit(*submit).map(|job| Outcome::Submitted { job }),
            Command::Act { who, act: act @ Act::CreateReservation(_) } => {
                self.reserve(&who, &act).map(|name| Outcome::Reserved { name })
            }
            Command::Act { who, act } => self.act(&who, &act).map(|count| Outcome::Done { count }),
            Command::Place(placement) => self.place(placement).map(|_| Outcome::Done { count: 1 }),
            Command::PlaceTogether(placements) => self.place_together(placements).map(|count| Outcome::Done { count }),
            Command::Preempt(order) => self.preempt(&order).map(|count| Outcome::Done { count }),
            Command::Report { node, reports } => self.report(node, reports),
            Command::RegisterNode { name, inventory } => {
                self.register_node(name, *inventory).map(|node| Outcome::Registered { node })
            }
            Command::NodeLost { node } => self.lose_node(node, None).map(|count| Outcome::Done { count }),
            Command::Configure { settings, partitions } => self.configure(*settings, partitions),
            Command::ForgetHistory(records) => Ok(self.forget_history(&records)),
            Command::Tick => Ok(self.tick()),
            Command::CreateStep { who, new } => self.create_step(&who, *new),
            Command::TakeLetters { job, through } => self.take_letters(job, through),
            Command::Join { secret, name, key } => self.join(secret, &name, key).map(|role| Outcome::Joined { role }),
            Command::TurnBack { to } => Ok(self.turn_back(to)),
            Command::UseControllerNumber { number } => self.use_controller_number(number),
            Command::EndLogin { owner, login } => Ok(self.end_login(owner, login)),
            Command::SkipJobNumbers { count } => Ok(self.skip_job_numbers(count)),
        };
        self.settle();
        result.unwrap_or_else(Outcome::Refused)
    }

    /// Changes a job, and with it the indexes and what its nodes have given.
    fn change<T>(&mut self, id: JobId, how: impl FnOnce(&mut Job) -> T) -> Option<T> {
        let mut job = self.state.jobs.remove(&id)?;
        let (uid, was_full) = (job.owner.uid, self.state.is_vault_full(job.owner.uid));
        self.state.unindex_job(&job);
        if job.holds_resources() {
            self.state.free_nodes(&job);
        }
        let before = depend::Standing::of(&job);
        let was_over = job.is_over();
        let heard = Heard::of(&job, self.now);
        let ran = job.holds_resources().then(|| job.clone());
        let result = how(job.make_mut());
        // What a node reports says more.
        if let Some(ran) = ran.as_deref().filter(|_| self.version >= version::MOVES && self.ended_attempt.is_none()) {
            note_order(job.make_mut(), ran, self.now);
        }
        if let Some(ran) = &ran
            && self.version >= version::DEPARTURES
            && let Some(moved) = &mut job.make_mut().moved
            && moved.attempt == ran.attempt
        {
            moved.loss = self.state.loss_of(ran);
        }
        if let Some(count) = self.state.step_counts.get(&id).filter(|_| job.run.is_none())
            && let Some(moved) = &mut job.make_mut().moved
        {
            moved.next_step = count.next;
        }
        if let Some(ran) = ran.as_deref().filter(|_| !job.holds_resources()) {
            self.pay(ran);
        }
        self.record(&job, was_over, ran.as_deref());
        self.write_letters(&mut job, heard);
        if depend::Standing::of(&job) != before {
            self.moved.insert(id);
        }
        self.enter(job);
        if was_full && !self.state.is_vault_full(uid) {
            self.relieved.insert(uid);
        }
        Some(result)
    }

    /// Adds what a run has used to the records of its payers.
    fn pay(&mut self, ran: &Job) {
        for (payer, open) in ran.open() {
            self.add_usage(payer, open.at(self.now));
        }
    }

    fn add_usage(&mut self, payer: Payer, used: u64) {
        if used == 0 {
            return;
        }
        let half_life_s = self.state.weights().half_life_s;
        let spent = self.state.spent.entry(payer.clone()).or_default();
        *spent = Spent { amount: spent.left_at(self.now, half_life_s).saturating_add(used), at: self.now };
        self.dirty.spent.insert(payer);
    }

    /// Writes the history's record where a change ended the job, or an attempt of it.
    fn record(&mut self, job: &Job, was_over: bool, ran: Option<&Job>) {
        let attempt = self.ended_attempt.take();
        if job.is_over() && !was_over {
            let counts = &mut self.state.meta.jobs;
            let count = match job.state {
                JobState::Completed => &mut counts.completed,
                JobState::Cancelled => &mut counts.cancelled,
                _ => &mut counts.failed,
            };
            *count += job.array.as_ref().map_or(1, tasks_of);
            let ended = job.ended.unwrap_or(self.now);
            let steps = self.end_steps(job, job.state);
            return history::write(self.state, job, AttemptEnd::WithJob, ended, steps, self.mirror);
        }
        let (Some(ran), None) = (attempt.as_deref().or(ran), &job.run) else { return };
        let by_request = ran.end_order.is_some_and(|order| matches!(order.cause, EndCause::Requeue { .. }));
        let moved = job.moved.as_ref().filter(|moved| moved.attempt == ran.attempt);
        let own = if ran.ended_by_preemption().is_some() { JobState::Preempted } else { ran.state };
        let (end, state) = match own {
            JobState::Preempted => (AttemptEnd::WithJob, JobState::Preempted),
            _ if by_request || moved.is_some_and(|moved| moved.why != NODE_LOST) => {
                (AttemptEnd::Requeued, JobState::Cancelled)
            }
            _ => (AttemptEnd::NodeFail, JobState::Cancelled),
        };
        let steps = self.end_steps(ran, state);
        let ended = ran.ended.unwrap_or(self.now);
        let reason_text = moved.map(|moved| moved.summary()).or_else(|| why_it_moved(job, ran, end, ended));
        let told = Job { reason_text, state: own, ended: Some(ended), ..ran.clone() };
        history::write(self.state, &told, end, ended, steps, self.mirror);
    }

    fn forget_history(&mut self, records: &[Forget]) -> Outcome {
        records.iter().for_each(|record| history::forget(self.state, record, self.mirror));
        Outcome::Done { count: u32::try_from(records.len()).unwrap_or(u32::MAX) }
    }

    /// Enters a new or changed job.
    fn enter(&mut self, job: Shared<Job>) {
        self.state.index_job(&job);
        self.tell_porter(&job);
        if job.holds_resources() {
            self.state.take_nodes(&job);
        }
        self.dirty.jobs.insert(job.id);
        self.state.jobs.insert(job.id, job);
    }

    /// Takes a job out of the state and lets go of its blobs.
    fn remove(&mut self, id: JobId) -> Option<Shared<Job>> {
        let job = self.state.jobs.remove(&id)?;
        self.state.unindex_job(&job);
        if job.holds_resources() {
            self.state.free_nodes(&job);
        }
        self.dirty.jobs.insert(id);
        self.state.release_blobs(&job);
        Some(job)
    }

    /// A number for a new job.
    fn next_job_id(&mut self) -> Result<JobId, Refusal> {
        let id = self.state.meta.next_job.0.max(self.state.settings.first_job_id).max(1);
        if id >= self.state.settings.max_job_id {
            return Err(Refusal::NoJobIds);
        }
        self.state.meta.next_job = JobId(id + 1);
        Ok(JobId(id))
    }

    /// Skips at most a quarter of the numbers that are left.
    fn skip_job_numbers(&mut self, count: u32) -> Outcome {
        let next = self.state.meta.next_job.0.max(self.state.settings.first_job_id);
        let count = count.min(self.state.settings.max_job_id.saturating_sub(next) / 4);
        self.state.meta.next_job = JobId(next + count);
        Outcome::Done { count }
    }

    /// Hands every changed record to the mirror, once.
    fn flush(self) {
        let Self { state, mirror, dirty, .. } = self;
        mirror.put(Table::Meta, SINGLE, encode(&state.meta));
        if dirty.settings {
            mirror.put(Table::Settings, SINGLE, encode(&*state.settings));
        }
        if dirty.machines {
            mirror.put(Table::Machines, SINGLE, encode(&*state.machines));
        }
        if let Some(before) = dirty.book {
            accounting::mirror_changes(&before, &state.book, mirror);
        }
        for place in dirty.steps {
            write(mirror, Table::Step, &crate::step::key(place.0, place.1), state.steps.get(&place));
        }
        for id in dirty.step_counts {
            write(mirror, Table::StepCount, &id.key(), state.step_counts.get(&id));
        }
        for array in dirty.array_tallies {
            write(mirror, Table::ArrayTally, &array.key(), state.array_tallies.get(&array));
        }
        for payer in dirty.spent {
            write(mirror, Table::Spent, &encode(&payer), state.spent.get(&payer));
        }
        for id in dirty.jobs {
            write(mirror, Table::Job, &id.key(), state.jobs.get(&id));
        }
        for id in dirty.nodes {
            write(mirror, Table::Node, &id.key(), state.nodes.get(&id));
        }
        for name in dirty.partitions {
            write(mirror, Table::Partition, name.as_bytes(), state.partitions.get(&name));
        }
        for name in dirty.reservations {
            write(mirror, Table::Reservation, name.as_bytes(), state.reservations.get(&name));
        }
        for request in dirty.requests {
            write(mirror, Table::Request, &request_key(request), state.requests.get(&request));
        }
    }
}

/// Mirrors a record, or its removal.
fn write(mirror: &mut dyn MirrorSink, table: Table, key: &[u8], value: Option<&impl minicbor::Encode<()>>) {
    match value {
        Some(value) => mirror.put(table, key, encode(value)),
        None => mirror.delete(table, key),
    }
}

/// For how many tasks a record stands.
fn tasks_of(array: &ArrayRole) -> u64 {
    match array {
        ArrayRole::Waiting { tasks } => tasks.len().max(1),
        ArrayRole::Task { .. } => 1,
    }
}

/// Why a job leaves its node.
const RETURNED: &str = "it returned to the machine from which it came";
const SLEPT: &str = "it was idle, and slept";
const TAKEN_BACK: &str = "its machine was taken back by the owner";
const NODE_LOST: &str = "its node was lost";

/// Notes why a job leaves its nodes, if a change from `ran` has ordered that.
fn note_order(job: &mut Job, ran: &Job, now: TimeMs) {
    if ran.end_order.is_some() || !(job.is_requeuing() || job.state == JobState::Pending) {
        return;
    }
    let preempted = job.ended_by_preemption().map(|preemption| preemption.why());
    let why = match job.end_order.map(|order| order.cause) {
        Some(EndCause::Requeue { .. }) if let Some(why) = &preempted => why,
        // As in Slurm, nothing is said to who asks for that.
        Some(EndCause::Requeue { .. }) if job.checkpoint.is_none() => return job.moved = None,
        Some(EndCause::Requeue { .. }) => "it was sent back with gpun restore",
        // Another component of a heterogeneous job was the first to end.
        _ if ran.is_departing() => TAKEN_BACK,
        _ => NODE_LOST,
    };
    job.note_move(ran, Left::Unsaved, (why, ""), now);
}

/// Says of an attempt that has no [`crate::moves::Move`] why the job did not stay, and what that cost. `job` is as it waits now.
fn why_it_moved(job: &Job, ran: &Job, end: AttemptEnd, ended: TimeMs) -> Option<String> {
    let why = match (ran.state, end) {
        (JobState::Preempted, _) if ran.returns => RETURNED,
        (JobState::Preempted, _) => TAKEN_BACK,
        (_, AttemptEnd::NodeFail) => NODE_LOST,
        _ => return None,
    };
    let begun = ran.run.as_ref()?.placed;
    let since = job.checkpoint.as_ref().map_or(begun, |saved| saved.at.max(begun));
    let lost_s = ended.0.saturating_sub(since.0) / 1000;
    Some(format!("{why}; {lost_s} s of its work lost"))
}
