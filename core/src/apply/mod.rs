//! The replicated state machine: applies log entries to the [`State`].
//!
//! # Method
//!
//! [`State::apply`] advances the log's clock and hands each command of an entry to an `Applier`, whose methods are
//! spread over the submodules by topic. After each command, `propagate_changes` brings dependent jobs and the other
//! components of heterogeneous jobs up to date. At the end of the entry, each changed record is mirrored once.
//!
//! # Invariants
//!
//! - The result depends only on the state and the entry, so all replicas agree.
//! - A stored entry must replay to the same state and the same outcome in every later release. A rule therefore changes
//!   only behind a comparison with the entry's [`version`]. The order of checks matters too, because it decides which
//!   refusal is returned.
//! - A refused command changes nothing, so a handler runs its checks before its first change.
//! - Jobs are changed through `Applier::change_job`, which updates the indexes and the nodes' resources and marks the
//!   record for the mirror. Only fields that none of these depend on may be changed through `change_job_unindexed`.

mod access;
mod accounting;
mod act;
mod admit;
mod announce;
mod arrival;
mod audit;
mod broken;
mod budget;
mod clock;
mod configure;
mod cron;
mod deadline;
mod departure;
mod depend;
mod depot;
mod desks;
mod dirty;
mod gpu_use;
mod gpu_wait;
mod het;
mod home;
mod idle_fit;
mod job_ids;
mod license;
mod lifecycle;
mod liveness;
mod machine;
mod mail;
mod node;
mod partition;
mod people;
mod place;
mod preempt;
mod prefetch;
mod readmit;
mod record;
mod report;
mod reserve;
mod session;
mod shrink;
mod spare;
mod start_over;
mod step;
pub(crate) mod submit;
mod suspend;
mod tick;
mod time_limit;
mod training;
mod update;

use std::collections::BTreeSet;

use self::{depend::Progress, dirty::DirtyRecords};
use crate::{
    Command, Entry, JobId, NodeId, Outcome, Refusal, Shared, State, TimeMs,
    command::{Act, ENTRY_VERSION},
    job::{ArrayRole, Job},
    mail::MailSnapshot,
    mirror::MirrorSink,
    node::Node,
    share::{Payer, Spent},
    version,
};

impl State {
    /// Applies one entry and returns an outcome for each of its commands.
    ///
    /// A refused command changes nothing. All changed records are written to `mirror`.
    ///
    /// Loading those records gives a state equal to this one, and [`State::check`] still passes. That must hold for any
    /// command, however odd or outdated: it is in the log before it is judged, so a panic here would stop every
    /// controller, again at each start. Each command is therefore checked against the present state, whatever its
    /// proposer saw.
    ///
    /// The entry's version selects the rules, so an old log replays as it was first applied. A stamp earlier than the
    /// state's time counts as that time.
    pub fn apply(&mut self, entry: Entry, mirror: &mut dyn MirrorSink) -> Vec<Outcome> {
        if entry.version > ENTRY_VERSION {
            let refusal = Refusal::NewerVersion { version: entry.version };
            return vec![Outcome::Refused(refusal); entry.commands.len()];
        }
        let previous_version = self.entry_version();
        // Earlier controllers do not record the version, and their entries must replay to the same state.
        if entry.version >= version::CONTROLLERS {
            self.meta.version = self.meta.version.max(Some(entry.version));
        }
        // A job's key in that index depends on the version. A key of the old rule could not be found and removed.
        if previous_version < version::RESTORED_MAIL && entry.version >= version::RESTORED_MAIL {
            self.reindex_letters();
        }
        if previous_version < version::REQUEST_RULES && entry.version >= version::REQUEST_RULES {
            self.reindex_deadlines();
        }
        let previous_now = self.meta.now;
        self.meta.now = self.meta.now.max(entry.stamp);
        self.meta.steady = clock::advance_steady(self.meta.steady, previous_now, self.meta.now);
        if entry.version >= version::SOUND_REPLICAS {
            self.meta.long_stays_since.get_or_insert(self.meta.now);
        }

        let nodes_before = self.nodes.clone();
        let mut applier = Applier::new(self, mirror, entry.version);
        if entry.version >= version::CLOCK_JUMPS {
            applier.keep_requests_over_jump(previous_now);
        }
        let mut outcomes = Vec::with_capacity(entry.commands.len());
        for command in entry.commands {
            outcomes.push(applier.apply_command(command, outcomes.last()));
        }
        applier.follow_reset_period();
        // Any command may free the CPUs of a suspended job, so this is not left to a tick.
        applier.advance_preemptions();
        applier.propagate_changes();
        if entry.version >= version::AUDIT {
            applier.record_ended_events(&nodes_before);
        }
        applier.dirty.flush(applier.state, applier.mirror);
        outcomes
    }
}

/// The context in which one entry is applied.
struct Applier<'a> {
    state: &'a mut State,
    /// The log's time, which may be later than the entry's stamp.
    now: TimeMs,
    mirror: &'a mut dyn MirrorSink,
    dirty: DirtyRecords,
    /// Jobs whose [`Progress`] has changed since the last call of [`Applier::propagate_changes`].
    progressed_jobs: BTreeSet<JobId>,
    /// The entry's version, which selects the rules.
    version: u16,
    /// Users whose checkpoints no longer fill their quota, so that their jobs may be saved again.
    users_back_under_quota: BTreeSet<u32>,
    /// The job as a node's report of its end leaves it, before a requeue clears the run. The next call of
    /// [`Applier::change_job`] takes it for the history.
    ended_attempt: Option<Shared<Job>>,
    /// The uid of the user whose [`Act`] is being applied.
    actor: Option<u32>,
}

impl<'a> Applier<'a> {
    fn new(state: &'a mut State, mirror: &'a mut dyn MirrorSink, version: u16) -> Self {
        Self {
            now: state.meta.now,
            state,
            mirror,
            dirty: DirtyRecords::default(),
            progressed_jobs: BTreeSet::new(),
            version,
            users_back_under_quota: BTreeSet::new(),
            ended_attempt: None,
            actor: None,
        }
    }
}

impl Applier<'_> {
    fn apply_command(&mut self, command: Command, previous: Option<&Outcome>) -> Outcome {
        self.actor = if let Command::Act { who, .. } = &command { Some(who.uid) } else { None };
        let result = match command {
            Command::Submit(submit) => self.submit(*submit).map(|job| Outcome::Submitted { job }),
            Command::Act { who, act } => match &act {
                Act::CreateReservation(wanted) => {
                    self.create_reservation(&who, &act, wanted).map(|name| Outcome::Reserved { name })
                }
                _ => self.act(&who, &act).map(done),
            },
            Command::Place(placement) => self.place(placement).map(|()| done(1)),
            Command::PlaceTogether(placements) => self.place_together(placements).map(done),
            Command::Preempt(order) => self.preempt(&order).map(done),
            Command::SignIn(change) => self.sign_in(*change).map(done),
            Command::GoBack(order) => self.go_back(order).map(done),
            Command::FetchImage { job, node } => self.order_fetch(job, node).map(done),
            Command::ExpectJobs { node, arrivals } => self.expect_jobs(node, arrivals).map(done),
            Command::Report { node, reports } => self.apply_reports(node, reports).map(done),
            Command::RegisterNode { name, inventory } => {
                self.register_node(name, *inventory).map(|node| Outcome::Registered { node })
            }
            Command::NodeLost { node } => self.lose_node(node, None).map(done),
            Command::Configure { settings, partitions } => self.configure(*settings, partitions).map(done),
            Command::ForgetHistory(records) => Ok(done(self.forget_history(&records))),
            Command::RecordGpuUse { node, days } => self.record_gpu_use(node, &days).map(done),
            Command::ForgetGpuUse(records) => Ok(done(self.forget_gpu_use(&records))),
            Command::Audit(record) => Ok(done(self.record_audit(*record, previous))),
            Command::ForgetAudit(old) => Ok(done(self.forget_audit(&old))),
            Command::Tick => Ok(done(self.tick())),
            Command::CreateStep { who, new } => self.create_step(&who, *new),
            Command::TakeLetters { job, through } => self.take_letters(job, through).map(done),
            Command::Join { secret, name, key } => self.join(secret, &name, key).map(|role| Outcome::Joined { role }),
            Command::TurnBack { to } => Ok(done(self.turn_back(to))),
            Command::UseControllerNumber { number } => self.use_controller_number(number).map(|()| done(1)),
            Command::EndLogin { owner, login } => {
                self.end_login(owner, login);
                Ok(done(1))
            }
            Command::SetCrontab(table) => Ok(self.set_crontab(&table)),
            Command::RefreshCrontab { user, zone } => Ok(done(self.refresh_crontab(*user, zone))),
            Command::SkipJobNumbers { count } => {
                self.begin_store_epoch();
                Ok(done(self.skip_job_numbers(count)))
            }
            Command::CompareReplicas => Ok(done(0)),
            Command::HoldBrokenJob { job, fault } => Ok(done(self.hold_broken_job(job, &fault))),
            Command::SetUserId { name, uid } => {
                self.set_user_id(&name, uid);
                Ok(done(1))
            }
            Command::RevokeToken { user, token } => self.revoke_token(user, token).map(|()| done(1)),
        };
        self.propagate_changes();
        self.actor = None;
        result.unwrap_or_else(Outcome::Refused)
    }

    /// Changes a job and everything that follows from it: the indexes, its nodes' resources, usage, history and mail.
    ///
    /// Returns the result of `edit`, or `None` if the job does not exist.
    fn change_job<T>(&mut self, id: JobId, edit: impl FnOnce(&mut Job) -> T) -> Option<T> {
        let mut job = self.state.jobs.remove(&id)?;
        let uid = job.owner.uid;
        let vault_was_full = self.state.is_vault_full(uid);
        self.state.unindex_job(&job);
        self.touch_sync_agent_node(&job);
        if job.holds_resources() {
            self.state.free_nodes(&job);
        }
        let old_progress = Progress::of(&job);
        let old_hold = job.hold;
        let was_over = job.is_over();
        let old_standing = MailSnapshot::of(&job, self.now);
        // This is the job before the edit, if it had a run then.
        let ran = job.holds_resources().then(|| job.clone());

        let result = edit(job.make_mut());

        if let Some(ran) = &ran {
            self.read_meter_on_change(ran, job.make_mut());
        }
        // This comes before `record_history`, which describes the move and removes the step counter.
        self.update_move(id, job.make_mut(), ran.as_deref());
        self.carry_energy(job.make_mut(), ran.as_deref());
        if let Some(ran) = &ran
            && !job.holds_resources()
        {
            self.bill_run(ran);
            // A node reports an end only when it has sent the save, which is no run time.
            let reported =
                self.ended_attempt.as_ref().filter(|ended| ended.id == id && self.version >= version::STREAMED_SAVES);
            job.make_mut().count_towards_total(reported.unwrap_or(ran), self.now);
        }
        self.record_history(&job, was_over, ran.as_deref());
        self.write_letters(&mut job, old_standing);
        // The release of a held job decides its `singleton` condition.
        let is_singleton_due = job.hold != old_hold && depend::has_open_singleton(&job);
        if Progress::of(&job) != old_progress || (is_singleton_due && self.version >= crate::version::REQUEST_RULES) {
            self.progressed_jobs.insert(id);
        }
        self.insert_job(job);
        if vault_was_full && !self.state.is_vault_full(uid) {
            self.users_back_under_quota.insert(uid);
        }
        Some(result)
    }

    /// Changes fields of a job on which no index and no other node depends.
    ///
    /// [`Applier::change_job`] visits all nodes of the job, so its cost is quadratic when each of them reports.
    fn change_job_unindexed(&mut self, id: JobId, edit: impl FnOnce(&mut Job)) {
        if let Some(job) = self.state.jobs.get_mut(&id) {
            edit(job.make_mut());
            self.dirty.jobs.insert(id);
        }
    }

    /// Changes a node, if it exists, and marks it for the mirror.
    fn change_node(&mut self, id: NodeId, edit: impl FnOnce(&mut Node)) {
        if let Some(node) = self.state.nodes.get_mut(&id) {
            edit(node.make_mut());
            self.dirty.nodes.insert(id);
        }
    }

    /// Makes the leader compute a node's desired document again.
    ///
    /// The leader finds changed nodes by comparing pointers with its last view, and `make_mut` copies a shared record.
    fn touch_node(&mut self, id: NodeId) {
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.make_mut();
        }
    }

    /// Adds the usage of a run until now to the records of its payers.
    fn bill_run(&mut self, ran: &Job) {
        for (payer, open) in ran.open_usage() {
            self.add_usage(payer, open.at(self.now));
        }
    }

    /// Decays a payer's recorded usage to the present, and adds `used` to it.
    fn add_usage(&mut self, payer: Payer, used: u64) {
        if used == 0 {
            return;
        }
        let half_life_s = self.state.weights().half_life_s;
        let spent = self.state.spent.entry(payer.clone()).or_default();
        *spent = Spent { amount: spent.left_at(self.now, half_life_s).saturating_add(used), at: self.now };
        self.dirty.spent.insert(payer);
    }

    /// Puts a new or changed job into the state and its indexes.
    fn insert_job(&mut self, job: Shared<Job>) {
        self.state.index_job(&job);
        self.touch_sync_agent_node(&job);
        if job.holds_resources() {
            self.state.take_nodes(&job);
        }
        self.dirty.jobs.insert(job.id);
        self.state.jobs.insert(job.id, job);
    }

    /// Removes a job from the state and releases its blobs.
    fn remove_job(&mut self, id: JobId) {
        let Some(job) = self.state.jobs.remove(&id) else { return };
        self.state.unindex_job(&job);
        if job.holds_resources() {
            self.state.free_nodes(&job);
        }
        self.dirty.jobs.insert(id);
        self.state.release_blobs(&job);
    }
}

fn done(count: u32) -> Outcome {
    Outcome::Done { count }
}

/// Returns the number of tasks that one record of an array represents.
fn task_count(array: &ArrayRole) -> u64 {
    match array {
        ArrayRole::Waiting { tasks } => tasks.len().max(1),
        ArrayRole::Task { .. } => 1,
    }
}
