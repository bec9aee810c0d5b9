//! The simulated controller.
//!
//! The state and the leader are the real ones. The rest imitates `gpunctld`: its mirror on disk, its streams to
//! the nodes and its clock.

use std::collections::BTreeMap;

use gpun_control::{Leader, LogClock, Now};
use gpun_core::{
    Attempt, Command, Entry, JobId, NodeId, Outcome, State, TimeMs,
    command::ENTRY_VERSION,
    history::{AttemptEnd, AttemptRecord},
    job::Job,
    mirror::{MirrorSink, Table, decode, encode},
};
use gpun_node::agent::Key;

use crate::{
    Break, START,
    message::{Launch, Ms, Session},
};

/// An in-memory substitute for the controller's mirror of the state on disk.
#[derive(Debug, Clone, Default)]
pub struct Mirror {
    records: BTreeMap<(u8, Vec<u8>), (Table, Vec<u8>)>,
    /// Whether job records are dropped, for [`Break::LosesRecords`].
    drops_jobs: bool,
}

impl MirrorSink for Mirror {
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        if !(self.drops_jobs && table == Table::Job) {
            self.records.insert((table as u8, key.to_vec()), (table, value));
        }
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.records.remove(&(table as u8, key.to_vec()));
    }
}

impl Mirror {
    /// Loads the state as a restarted controller would.
    pub fn load(&self) -> Result<State, String> {
        let mut state = State::default();
        let loaded = self.records.iter().filter(|(_, (table, _))| Table::LOADED.contains(table));
        for ((_, key), (table, value)) in loaded {
            state.load_record(*table, key, value).map_err(|error| error.to_string())?;
        }
        state.index();
        Ok(state)
    }

    /// Returns the number of steps that have a record.
    pub fn step_records(&self) -> usize {
        self.records.values().filter(|(table, _)| *table == Table::StepRecord).count()
    }

    /// Returns the jobs that have ended, from their history records.
    pub fn history(&self) -> Result<Vec<Job>, String> {
        let mut jobs = Vec::new();
        for (_, value) in self.records.values().filter(|(table, _)| *table == Table::Record) {
            let record = decode::<AttemptRecord>(value).map_err(|error| error.to_string())?;
            if record.end == AttemptEnd::WithJob {
                jobs.push((*record.view.job).clone());
            }
        }
        Ok(jobs)
    }
}

/// The controller's end of a node's stream.
#[derive(Debug, Clone, Copy)]
pub struct NodeStream {
    /// The node's index among the simulated nodes.
    pub at: usize,
    pub session: Session,
}

/// A plan whose placements are on their way into the log.
#[derive(Debug, Clone)]
pub struct PendingPlan {
    /// The number under which the leader asked for the plan.
    pub number: u64,
    /// Jobs that took too much work.
    pub costly: Vec<JobId>,
    /// Whether planning stopped before it had looked at all jobs.
    pub unfinished: bool,
}

/// The controller process, together with its disk and a second replica.
#[derive(Debug, Default)]
pub struct Controller {
    pub state: State,
    /// A second replica, fed the same encoded entries.
    pub replica: State,
    pub mirror: Mirror,
    /// Whether the controller is running.
    pub up: bool,
    /// When the controller was last started.
    pub up_since: Ms,
    /// Counts the controller's deaths. Events that are meant for an earlier life are dropped.
    pub life: u64,
    /// The current stream of each node.
    pub attached: BTreeMap<NodeId, NodeStream>,
    pub leader: Leader,
    /// When the leader's timer fires next.
    pub wake: Option<Ms>,
    /// The plan under way.
    pub planned: Option<PendingPlan>,
    /// The previous plan, whose promises the next one must keep.
    pub last_plan: gpun_sched::Plan,
    /// How far the wall clock is off, in milliseconds.
    pub clock_off: i64,
    /// The clock that stamps log entries.
    pub log_clock: LogClock,
    /// Replaces the version of entries, so that a test can run the rules of an earlier release.
    pub(crate) older_version: Option<u16>,
    broken: Option<Break>,
}

impl Controller {
    /// Creates a controller that has not been started yet.
    pub fn new(broken: Option<Break>) -> Self {
        Self { broken, ..Self::default() }
    }

    /// Returns the controller's wall clock at virtual time `now`.
    pub fn wall(&self, now: Ms) -> TimeMs {
        TimeMs((START.0 + now).saturating_add_signed(self.clock_off))
    }

    /// Returns the controller's monotonic and wall clocks at virtual time `now`.
    pub fn clock(&self, now: Ms) -> Now {
        Now { ms: now, wall: self.wall(now) }
    }

    /// Reloads the second replica from the mirror, and checks that it equals the state.
    pub(crate) fn restart_replica(&mut self) -> Result<(), String> {
        self.replica = self.mirror.load()?;
        if self.replica == self.state { Ok(()) } else { Err("the mirror does not hold the state".to_owned()) }
    }

    /// Applies one entry to both replicas and the mirror, and checks that the outcomes agree.
    ///
    /// The entry is encoded and decoded on the way, as it is in the real log.
    pub fn apply(&mut self, stamp: TimeMs, command: Command) -> Result<Outcome, String> {
        let version = self.older_version.unwrap_or(ENTRY_VERSION);
        let bytes = encode(&Entry { version, stamp, commands: vec![command] });
        self.mirror.drops_jobs = self.broken == Some(Break::LosesRecords) && stamp.0.is_multiple_of(16);
        let outcomes = self.state.apply(decode_entry(&bytes)?, &mut self.mirror);
        let mut replica_entry = decode_entry(&bytes)?;
        if self.broken == Some(Break::ReplicaClock) {
            replica_entry.stamp.0 += 1;
        }
        let replica_outcomes = self.replica.apply(replica_entry, &mut Mirror::default());
        if outcomes != replica_outcomes {
            return Err(format!("replicas answer differently: {outcomes:?} and {replica_outcomes:?}"));
        }
        outcomes.into_iter().next().ok_or_else(|| "no outcome".to_owned())
    }

    /// Stops the controller and forgets its streams, plans and timer.
    ///
    /// The state is kept, so that [`Self::start`] can compare the mirror with it.
    pub(crate) fn die(&mut self) {
        self.up = false;
        self.life += 1;
        self.attached.clear();
        self.last_plan = gpun_sched::Plan::default();
        self.planned = None;
        self.wake = None;
    }

    /// Starts the controller from the mirror, and checks that the mirror holds the state.
    pub fn start(&mut self, now: Ms) -> Result<(), String> {
        let loaded = self.mirror.load()?;
        if loaded != self.state {
            return Err("the mirror does not hold the state".to_owned());
        }
        self.state = loaded;
        self.up = true;
        self.up_since = now;
        self.leader = Leader::new(self.clock(now));
        self.log_clock = LogClock::new(self.state.now(), self.clock(now));
        Ok(())
    }

    /// Returns the id of the node with index `at`, if `session` is its current stream.
    pub(crate) fn node_of(&self, at: usize, session: Session) -> Option<NodeId> {
        self.attached.iter().find(|(_, stream)| stream.at == at && stream.session == session).map(|(node, _)| *node)
    }

    /// Returns the data that `node` needs to start its part of an attempt.
    pub fn launch(&self, job: JobId, attempt: Attempt, node: NodeId) -> Option<Launch> {
        let job = self.state.job(job)?;
        let run = job.run.as_ref()?;
        let alloc = run.allocs.iter().find(|alloc| alloc.node == node)?;
        let runs_script = run.script_node() == Some(node);
        let held = (!runs_script || job.spec.client.is_some()).then_some(node);
        let origin = job.array_id().unwrap_or(job.id);
        let key = Key { job: job.id, attempt };
        let resume = if runs_script { job.checkpoint.as_ref().map(|saved| saved.manifest) } else { None };
        let task = job.array_task().unwrap_or(0);
        let has_several_nodes = run.allocs.len() > 1;
        Some(Launch { resume, key, cpus: alloc.cpus.clone(), task, origin, held, has_several_nodes })
    }
}

fn decode_entry(bytes: &[u8]) -> Result<Entry, String> {
    decode(bytes).map_err(|error| format!("cannot decode a log entry: {error}"))
}
