//! The controller: the real state and the real leader, and around them what `gpunctld` is in truth: a mirror on disk, streams of
//! nodes, a clock.

use std::collections::BTreeMap;

use gpun_control::{Leader, LogClock, Now};
use gpun_core::{
    Attempt, Command, Entry, JobId, NodeId, Outcome, State, TimeMs,
    command::ENTRY_VERSION,
    history::{AttemptEnd, Record},
    job::Job,
    mirror::{MirrorSink, Table, decode, encode},
};
use gpun_node::agent::Key;

use crate::{
    Break, START,
    message::{Launch, Ms, Session},
};

/// A mirror in memory.
#[derive(Debug, Clone, Default)]
pub struct Mirror {
    records: BTreeMap<(u8, Vec<u8>), (Table, Vec<u8>)>,
    /// Records of jobs go astray.
    misses: bool,
}

impl MirrorSink for Mirror {
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        if !(self.misses && table == Table::Job) {
            self.records.insert((table as u8, key.to_vec()), (table, value));
        }
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.records.remove(&(table as u8, key.to_vec()));
    }
}

impl Mirror {
    /// The state that a restart reads.
    ///
    /// # Errors
    /// A record that can't be read.
    pub fn load(&self) -> Result<State, String> {
        let mut state = State::default();
        let loaded = self.records.iter().filter(|(_, (table, _))| Table::LOADED.contains(table));
        for ((_, key), (table, value)) in loaded {
            state.load_record(*table, key, value).map_err(|error| error.to_string())?;
        }
        state.index();
        Ok(state)
    }

    /// How many steps have a record.
    pub fn step_records(&self) -> usize {
        self.records.values().filter(|(table, _)| *table == Table::StepRecord).count()
    }

    /// Jobs that have ended.
    ///
    /// # Errors
    /// A record that can't be read.
    pub fn history(&self) -> Result<Vec<Job>, String> {
        let values = self.records.values().filter(|(table, _)| *table == Table::Record);
        let records = values.map(|(_, value)| decode::<Record>(value).map_err(|error| error.to_string()));
        let ended = |record: Record| (record.end == AttemptEnd::WithJob).then(|| (*record.view.job).clone());
        records.filter_map(|record| record.map(ended).transpose()).collect()
    }
}

/// A node's stream.
#[derive(Debug, Clone, Copy)]
pub struct Attached {
    /// Which of the simulated nodes.
    pub at: usize,
    /// The stream.
    pub session: Session,
}

/// A plan whose placements are on their way into the log.
#[derive(Debug, Clone)]
pub struct Planned {
    /// Its number.
    pub number: u64,
    /// Jobs that took too much work.
    pub costly: Vec<JobId>,
    /// It did not look at all jobs.
    pub unfinished: bool,
}

/// The controller and what it keeps.
#[derive(Debug, Default)]
pub struct Controller {
    /// The state.
    pub state: State,
    /// A second replica, fed the same encoded entries.
    pub replica: State,
    /// The mirror on disk.
    pub mirror: Mirror,
    /// Runs now.
    pub up: bool,
    /// Since when.
    pub up_since: Ms,
    /// How often it was started.
    pub life: u64,
    /// Nodes' streams.
    pub attached: BTreeMap<NodeId, Attached>,
    /// What decides.
    pub leader: Leader,
    /// When the leader is woken.
    pub wake: Option<Ms>,
    /// The plan under way.
    pub planned: Option<Planned>,
    /// The plan before, for its promises.
    pub last_plan: gpun_sched::Plan,
    /// How far the wall clock is off, in milliseconds.
    pub clock_off: i64,
    /// What stamps entries.
    pub log_clock: LogClock,
    broken: Option<Break>,
}

impl Controller {
    /// A controller that has not been started yet.
    pub fn new(broken: Option<Break>) -> Self {
        Self { broken, ..Self::default() }
    }

    /// What its clock says.
    pub fn wall(&self, now: Ms) -> TimeMs {
        TimeMs((START.0 + now).saturating_add_signed(self.clock_off))
    }

    /// Its clocks.
    pub fn clock(&self, now: Ms) -> Now {
        Now { ms: now, wall: self.wall(now) }
    }

    /// The second replica starts again from the mirror.
    ///
    /// # Errors
    /// The mirror can't be read or does not hold the state.
    pub fn restart_replica(&mut self) -> Result<(), String> {
        self.replica = self.mirror.load()?;
        if self.replica == self.state { Ok(()) } else { Err("the mirror does not hold the state".to_owned()) }
    }

    /// Applies one entry to both replicas and the mirror.
    ///
    /// # Errors
    /// An entry that does not survive the way through bytes, or outcomes that differ.
    pub fn apply(&mut self, stamp: TimeMs, command: Command) -> Result<Outcome, String> {
        let bytes = encode(&Entry { version: ENTRY_VERSION, stamp, commands: vec![command] });
        let read = || decode::<Entry>(&bytes).map_err(|error| format!("an entry can't be read: {error}"));
        self.mirror.misses = self.broken == Some(Break::LosesRecords) && stamp.0.is_multiple_of(16);
        let outcomes = self.state.apply(read()?, &mut self.mirror);
        let mut again = read()?;
        if self.broken == Some(Break::ReplicaClock) {
            again.stamp.0 += 1;
        }
        let other = self.replica.apply(again, &mut Mirror::default());
        if outcomes != other {
            return Err(format!("replicas answer differently: {outcomes:?} and {other:?}"));
        }
        outcomes.into_iter().next().ok_or_else(|| "no outcome".to_owned())
    }

    /// What is only in memory is gone.
    pub fn die(&mut self) {
        self.up = false;
        self.life += 1;
        self.attached.clear();
        self.last_plan = gpun_sched::Plan::default();
        (self.planned, self.wake) = (None, None);
    }

    /// Starts from the mirror.
    ///
    /// # Errors
    /// The mirror can't be read or does not hold the state.
    pub fn start(&mut self, now: Ms) -> Result<(), String> {
        let loaded = self.mirror.load()?;
        if loaded != self.state {
            return Err("the mirror does not hold the state".to_owned());
        }
        self.state = loaded;
        (self.up, self.up_since) = (true, now);
        self.leader = Leader::new(self.clock(now));
        self.log_clock = LogClock::new(self.state.now(), self.clock(now));
        Ok(())
    }

    /// The node of a stream, if that is its present one.
    pub fn node_of(&self, at: usize, session: Session) -> Option<NodeId> {
        self.attached.iter().find(|(_, have)| have.at == at && have.session == session).map(|(node, _)| *node)
    }

    /// What a node needs to start its part of an attempt.
    pub fn launch(&self, job: JobId, attempt: Attempt, node: NodeId) -> Option<Launch> {
        let job = self.state.job(job)?;
        let run = job.run.as_ref()?;
        let alloc = run.allocs.iter().find(|alloc| alloc.node == node)?;
        let held = (run.script_node() != Some(node) || job.spec.client.is_some()).then_some(node);
        let origin = job.array_id().unwrap_or(job.id);
        let key = Key { job: job.id, attempt };
        let resume = job.checkpoint.as_ref().filter(|_| run.script_node() == Some(node)).map(|saved| saved.manifest);
        Some(Launch { resume, key, cpus: alloc.cpus.clone(), task: job.array_task().unwrap_or(0), origin, held })
    }
}
