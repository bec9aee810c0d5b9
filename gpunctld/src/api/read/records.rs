//! Records for accounting: what ended from the history on disk, what has not from the state; chosen here, sent in chunks.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use gpun_core::{
    JobId, Shared, State, TimeLimit, TimeMs,
    authz::{Call, Caller, Subject, authorize},
    history::{AttemptEnd, Record, RecordKey, STEPS_KEPT, StepId, StepRecord, step_key},
    job::{ArrayRole, Job, JobState},
    mirror::Table,
};
use gpun_proto::{decode, encode, pb};
use gpun_raft_store::MirrorRead;
use gpun_sched::Plan;

use super::{
    listing::{CHUNK_BYTES, Chunk},
    selection::{Selection, is_listed},
    views::job_view,
};
use crate::{
    api::Error,
    log::{long, propose::clock_now},
    users::Users,
};

/// What an answer is sorted by: when it was submitted, then arrays behind the others, then numbers.
type Order = (u64, bool, JobId, u32, JobId);

/// Where a chosen record is.
enum Place {
    State(JobId),
    Disk {
        key: RecordKey,
        /// More of it is elsewhere on the disk.
        more: bool,
    },
}

/// The jobs whose records a listing may contain.
pub enum Visibility {
    All,
    Of(Caller),
}

impl Visibility {
    fn includes(&self, state: &State, job: &Job) -> bool {
        match self {
            Self::All => true,
            Self::Of(caller) => authorize(state, caller, Call::ListJobs, Subject::Job(job)).is_ok(),
        }
    }
}

/// What a request asks for, a chunk at a time. Only places are kept until the order is known; records are read again as they
/// are sent.
pub struct Listing {
    request: pb::ListRecordsRequest,
    visibility: Visibility,
    users: Arc<Users>,
    state: Arc<State>,
    plan: Arc<Plan>,
    mirror: Arc<dyn MirrorRead + Send + Sync>,
    places: Option<std::vec::IntoIter<Place>>,
}

impl Listing {
    /// Nothing is looked at before the first chunk.
    pub fn new(
        request: pb::ListRecordsRequest,
        visibility: Visibility,
        users: Arc<Users>,
        state: Arc<State>,
        plan: Arc<Plan>,
        mirror: Arc<dyn MirrorRead + Send + Sync>,
    ) -> Self {
        Self { request, visibility, users, state, plan, mirror, places: None }
    }

    /// The next chunk.
    ///
    /// # Errors
    /// The request or the history can't be read.
    pub fn next(&mut self) -> Result<Chunk<pb::ListRecordsReply>, Error> {
        let (state, plan, mirror) = (&*self.state, &*self.plan, &*self.mirror);
        let mut chunk = pb::ListRecordsReply::default();
        let places = match &mut self.places {
            Some(places) => places,
            none => {
                chunk.now_ms = clock_now().0;
                let filter = Filter::new(&self.request, &self.users, state, &mut chunk)?;
                if !chunk.unknown_users.is_empty() || !chunk.unknown_groups.is_empty() {
                    return Ok(Chunk::Last(chunk));
                }
                none.insert(places(&filter, &self.visibility, state, plan, mirror)?.into_iter())
            }
        };
        let long = self.request.long;
        let whole = |record| whole(record, state, mirror, long);
        let mut bytes = 0;
        for place in places {
            let record = match place {
                Place::State(id) => state.job(id).map(|job| whole(living(state, plan, job))).transpose()?,
                Place::Disk { key, more } => match mirror.get(Table::Record as u8, &key.key())? {
                    Some(bytes) if more => Some(whole(decode::<Record>(&bytes).map_err(broken)?)?),
                    found => found,
                },
            };
            let Some(record) = record else { continue };
            bytes += record.len();
            chunk.records.push(record);
            if bytes >= CHUNK_BYTES {
                return Ok(Chunk::Part(chunk));
            }
        }
        Ok(Chunk::Last(chunk))
    }
}

/// The job of the last record with this number.
///
/// # Errors
/// The history can't be read.
pub fn last_of(mirror: &dyn MirrorRead, job: JobId) -> Result<Option<Shared<Job>>, Error> {
    let (from, to) = ([&job.key()[..], &[0; 12]].concat(), [&job.key()[..], &[0xff; 12]].concat());
    let mut found = None;
    let each = &mut |_: &[u8], value: &[u8]| {
        found = Some(decode::<Record>(value));
        false
    };
    mirror.scan_back(Table::Record as u8, Bound::Included(&from), Bound::Included(&to), each)?;
    found.transpose().map(|record| record.map(|record| record.view.job)).map_err(broken)
}

/// A record on the disk that is none.
fn broken(error: impl std::fmt::Display) -> Error {
    Error::Internal(format!("a record of the history can't be read: {error}"))
}

fn living(state: &State, plan: &Plan, job: &Shared<Job>) -> Record {
    Record { view: job_view(state, plan, job), end: AttemptEnd::WithJob, steps: Vec::new(), step_places: 0 }
}

/// Encodes a record with its steps, and with the long parts of the request if they are asked for.
fn whole(mut record: Record, state: &State, mirror: &dyn MirrorRead, long: bool) -> Result<Vec<u8>, Error> {
    let job = &record.view.job;
    let is_living = record.end == AttemptEnd::WithJob && !job.is_over();
    if is_living || record.step_places > 0 {
        let (from, to) = (step_key(job.id, job.restarts, 0), step_key(job.id, job.restarts, STEPS_KEPT - 1));
        let mut steps: BTreeMap<StepId, StepRecord> = BTreeMap::new();
        if is_living {
            steps.extend(state.step_records(job.id).into_iter().map(|step| (step.id, step)));
        }
        let mut broken = None;
        let each = &mut |_: &[u8], value: &[u8]| {
            // One that ended since the state was looked at is in both: its end is the news.
            match decode::<StepRecord>(value) {
                Ok(step) => drop(steps.insert(step.id, step)),
                Err(error) => broken = Some(error),
            }
            broken.is_none()
        };
        let (from, to) = (Bound::Included(&from[..]), Bound::Included(&to[..]));
        mirror.scan(Table::StepRecord as u8, from, to, each)?;
        if let Some(error) = broken {
            return Err(self::broken(error));
        }
        record.steps = steps.into_values().collect();
    }
    if long {
        long::put_back(mirror, &mut record.view.job)?;
    }
    Ok(encode(&record))
}

/// The places of all records that are asked for, in order.
fn places(
    filter: &Filter,
    visibility: &Visibility,
    state: &State,
    plan: &Plan,
    mirror: &dyn MirrorRead,
) -> Result<Vec<Place>, Error> {
    let mut chosen: BTreeMap<(Order, u64, u32), Place> = BTreeMap::new();
    let mut last: BTreeMap<JobId, (u64, u32)> = BTreeMap::new();
    let mut take = |record: &Record, ended: u64, place: Place| {
        if filter.matches(record) && visibility.includes(state, &record.view.job) {
            let (job, life) = (&record.view.job, (ended, record.view.job.restarts));
            chosen.insert((order(job), life.0, life.1), place);
            let newest = last.entry(job.id).or_insert(life);
            *newest = life.max(*newest);
        }
    };
    for job in filter.living(state) {
        take(&living(state, plan, job), u64::MAX, Place::State(job.id));
    }
    let mut broken = None;
    filter.each_on_disk(mirror, &mut |key, value| match decode::<Record>(value) {
        Ok(record) => {
            let more = record.step_places > 0 || record.view.job.spec.long.is_some();
            take(&record, key.ended.0, Place::Disk { key, more });
        }
        Err(error) => broken = Some(self::broken(error)),
    })?;
    if let Some(error) = broken {
        return Err(error);
    }
    let is_shown = |((order, ended, restarts), _): &(&(Order, u64, u32), _)| {
        filter.duplicates || last.get(&order.4) == Some(&(*ended, *restarts))
    };
    let shown: BTreeSet<_> = chosen.iter().filter(is_shown).map(|(key, _)| *key).collect();
    Ok(chosen.into_iter().filter(|(key, _)| shown.contains(key)).map(|(_, place)| place).collect())
}

fn order(job: &Job) -> Order {
    let group = job.array_id().or(job.het.map(|het| het.leader)).unwrap_or(job.id);
    let within = match &job.array {
        Some(ArrayRole::Waiting { .. }) => u32::MAX,
        Some(ArrayRole::Task { task, .. }) => *task,
        None => 0,
    };
    (job.submitted.as_s(), job.array.is_some(), group, within, job.id)
}

/// A request, understood.
struct Filter {
    selection: Selection,
    gids: BTreeSet<u32>,
    nodes: BTreeSet<String>,
    window: Option<Window>,
    duplicates: bool,
    request: pb::ListRecordsRequest,
    default_partition: Option<String>,
}

/// A span of time, in whole seconds since 1970, and the states that are asked for.
#[derive(Debug, Clone)]
struct Window {
    from_s: u64,
    until_s: u64,
    states: Vec<u32>,
    requeued: bool,
    /// The jobs were asked for by their ids.
    is_named: bool,
}

impl Filter {
    fn new(
        request: &pb::ListRecordsRequest,
        users: &Users,
        state: &State,
        unknown: &mut pb::ListRecordsReply,
    ) -> Result<Self, Error> {
        let mut selection = Selection::new(&request.jobs, &request.users, &request.names, &request.accounts, users)?;
        unknown.unknown_users = std::mem::take(&mut selection.unknown_users);
        let mut gids = BTreeSet::new();
        for name in &request.groups {
            match users.group(name) {
                Some(gid) => drop(gids.insert(gid)),
                None => unknown.unknown_groups.push(name.clone()),
            }
        }
        let asks_states = !request.states.is_empty() || request.requeued;
        let window = (request.until_ms > 0 || asks_states).then(|| Window {
            from_s: request.from_ms / 1000,
            until_s: if request.until_ms > 0 { request.until_ms / 1000 } else { u64::MAX },
            states: request.states.clone(),
            requeued: request.requeued,
            is_named: !request.jobs.is_empty(),
        });
        Ok(Self {
            selection,
            gids,
            nodes: request.nodes.iter().cloned().collect(),
            window,
            duplicates: request.duplicates,
            request: request.clone(),
            default_partition: state.default_partition().map(|partition| partition.name.clone()),
        })
    }

    /// Jobs of the state that have not ended.
    fn living<'a>(&self, state: &'a State) -> Vec<&'a Shared<Job>> {
        self.selection.candidates(state).filter(|job| !job.is_over()).collect()
    }

    /// The records on disk that may match: by number, by user or by time, whichever leads to the fewest.
    fn each_on_disk(&self, mirror: &dyn MirrorRead, each: &mut dyn FnMut(RecordKey, &[u8])) -> Result<(), Error> {
        let mut keys = BTreeSet::new();
        let Selection { jobs, uids, .. } = &self.selection;
        for wanted in jobs {
            of_job(mirror, wanted.job, &mut keys)?;
        }
        let since = TimeMs(self.window.as_ref().map_or(0, |window| window.from_s.saturating_mul(1000)));
        if let Some(uids) = uids.as_ref().filter(|_| jobs.is_empty()) {
            for uid in uids {
                let (from, to) =
                    ([&uid.to_be_bytes()[..], &since.key()].concat(), [&uid.to_be_bytes()[..], &[0xff; 16]].concat());
                scan(mirror, Table::RecordByUser, &from, &to, |key| {
                    keys.extend(key.get(4..).and_then(RecordKey::from_time_key));
                })?;
            }
        } else if jobs.is_empty() {
            scan(mirror, Table::RecordByTime, &since.key(), &[0xff; 16], |key| {
                keys.extend(RecordKey::from_time_key(key));
            })?;
        }
        for key in keys {
            if let Some(value) = mirror.get(Table::Record as u8, &key.key())? {
                each(key, &value);
            }
        }
        Ok(())
    }

    /// True if the record is asked for.
    fn matches(&self, record: &Record) -> bool {
        let job = &record.view.job;
        let between = |value: u64, least: u32, most: u32| {
            (least == 0 && most == 0) || (value >= u64::from(least) && (most == 0 || value <= u64::from(most)))
        };
        let run = job.run.as_ref();
        let nodes = run.map_or(0, |run| run.allocs.len() as u64);
        let limit_min = match job.time_limit {
            TimeLimit::Seconds(seconds) => seconds / 60,
            _ => u64::MAX,
        };
        let asked = &self.request;
        let jobs = &self.selection.jobs;
        (jobs.is_empty() || jobs.iter().any(|wanted| wanted.means(job)))
            && self.selection.matches(job)
            && (self.gids.is_empty() || self.gids.contains(&job.owner.gid))
            && is_listed(&asked.qos, job.spec.qos.as_deref().unwrap_or("normal"))
            && self.partition_matches(record)
            && (self.nodes.is_empty() || record.view.nodes.iter().any(|node| self.nodes.contains(node)))
            && between(nodes, asked.nodes_min, asked.nodes_max)
            && between(run.map_or(0, gpun_core::run::Run::cpus), asked.cpus_min, asked.cpus_max)
            && between(limit_min, asked.limit_min, asked.limit_max)
            && self.window.as_ref().is_none_or(|window| window.matches(record))
    }

    fn partition_matches(&self, record: &Record) -> bool {
        let wanted = &self.request.partitions;
        let default = self.default_partition.iter().filter(|_| record.view.partitions.is_empty());
        wanted.is_empty() || record.view.partitions.iter().chain(default).any(|name| wanted.contains(name))
    }
}

/// The records of a job, of an array's tasks, and of a heterogeneous job's components.
fn of_job(mirror: &dyn MirrorRead, job: JobId, keys: &mut BTreeSet<RecordKey>) -> Result<(), Error> {
    let (from, to) = ([&job.key()[..], &[0; 12]].concat(), [&job.key()[..], &[0xff; 12]].concat());
    let mut size = 0;
    let each = &mut |key: &[u8], value: &[u8]| {
        keys.extend(RecordKey::from_key(key));
        let het = decode::<Record>(value).ok().and_then(|record| record.view.job.het);
        size = het.filter(|het| het.leader == job).map_or(size, |het| het.size.max(size));
        true
    };
    mirror.scan(Table::Record as u8, Bound::Included(&from), Bound::Included(&to), each)?;
    if size > 1 {
        let (first, last) = (JobId(job.0.saturating_add(1)), JobId(job.0.saturating_add(size - 1)));
        let (from, to) = ([&first.key()[..], &[0; 12]].concat(), [&last.key()[..], &[0xff; 12]].concat());
        scan(mirror, Table::Record, &from, &to, |key| keys.extend(RecordKey::from_key(key)))?;
    }
    let (from, to) = ([&job.key()[..], &[0; 16]].concat(), [&job.key()[..], &[0xff; 16]].concat());
    scan(mirror, Table::RecordByArray, &from, &to, |key| keys.extend(key.get(4..).and_then(RecordKey::from_key)))
}

fn scan(
    mirror: &dyn MirrorRead,
    table: Table,
    from: &[u8],
    to: &[u8],
    mut each: impl FnMut(&[u8]),
) -> Result<(), Error> {
    let each = &mut |key: &[u8], _: &[u8]| {
        each(key);
        true
    };
    Ok(mirror.scan(table as u8, Bound::Included(from), Bound::Included(to), each)?)
}

impl Window {
    /// True if the job is in the window: in one of the states at some time of it, or, where none is named, known to the queue.
    fn matches(&self, record: &Record) -> bool {
        let job = &record.view.job;
        let ended_s = ended(record).map(TimeMs::as_s);
        let started_s = job.run.as_ref().map(|run| run.launched.unwrap_or(run.placed).as_s());
        // A held job has been waiting since it was submitted.
        let eligible_s = Some(job.eligible.unwrap_or(job.submitted).as_s());
        let not_ended_before = ended_s.is_none_or(|at| at >= self.from_s);
        // Up to now includes the second that is now: a job may come and go within it.
        let waited = eligible_s.is_some_and(|at| at <= self.until_s);
        if self.states.is_empty() && !self.requeued {
            // One that is named is shown also while it waits for its begin time.
            return (waited || (self.is_named && job.submitted.as_s() <= self.until_s)) && not_ended_before;
        }
        let ended_within = ended_s.is_some_and(|at| (self.from_s..=self.until_s).contains(&at));
        let ran = started_s.is_some_and(|at| at < self.until_s) && not_ended_before;
        let was = |state: JobState| match state {
            JobState::Pending => waited && started_s.map_or(not_ended_before, |at| at > self.from_s),
            JobState::Running => ran,
            JobState::Suspended => ran && job.state == state,
            JobState::NodeFail => ended_within && (job.state == state || record.end == AttemptEnd::NodeFail),
            _ => ended_within && job.state == state && record.end == AttemptEnd::WithJob,
        };
        (self.requeued && ended_within && record.end == AttemptEnd::Requeued)
            || JobState::ALL.into_iter().any(|state| self.states.contains(&state.number()) && was(state))
    }
}

/// When the attempt ended.
fn ended(record: &Record) -> Option<TimeMs> {
    let job = &record.view.job;
    job.ended.filter(|_| job.state.is_final() || record.end != AttemptEnd::WithJob)
}
