//! The daemon's part in steps: admits srun's connections, starts a process for each step, and reports the steps' ends.
//!
//! The desired document says which steps should exist. The steps' files say what has happened to them, so a restart of
//! the daemon loses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use gpun_core::TimeMs;
use gpun_core::command::{JobReport, StepEnded};
use gpun_core::desired::{Desired, DesiredStep};
use gpun_core::job::{ExitStatus, Usage};
use gpun_host::log::Discard as _;
use gpun_node::agent::Key;
use gpun_node::told::{StepKey, Told};
use gpun_proto::step::{BEING_SAVED, knows_secret};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::Instant;

use super::ahead::GatedProcess;
use super::handover;
use super::record::{StepEnd, StepFiles};
use crate::event::{Event, StepConnection, StepRequest};
use crate::launch::folder::JobDir;
use crate::sys::probe;

/// How long a request waits for the document that lists its step. srun may hear of the step before the node does.
const DOCUMENT_WAIT: Duration = Duration::from_secs(10);

/// A listed step for which no srun has connected is given up after this long.
const SRUN_WAIT: Duration = Duration::from_secs(60);

/// The time between two checks of waiting requests, and of steps whose process is not this daemon's child.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const BEING_STARTED: &str = "the step is being started";

/// The steps that the desired document lists.
type ListedSteps<'a> = BTreeMap<StepKey, &'a DesiredStep>;

/// A request that cannot be answered yet.
struct WaitingRequest {
    since: Instant,
    request: StepRequest,
    /// The process that was started for the request in advance, and the attempt for which it was started.
    process: Option<(Key, GatedProcess)>,
}

/// Tracks the steps of all jobs on this node.
#[derive(Default)]
pub(crate) struct StepManager {
    waiting: Vec<WaitingRequest>,
    /// The time at which each step was first listed while its job was running.
    listed_since: BTreeMap<StepKey, Instant>,
    /// The steps whose processes are this daemon's children, each with a copy of srun's connection.
    children: BTreeMap<StepKey, StepConnection>,
    /// The connections of steps that have ended. They keep srun waiting until the end is in the replicated log, so that
    /// the script's next command finds the step's CPUs free.
    closing: BTreeMap<StepKey, StepConnection>,
    /// The ids of jobs that have recently left the document while they had a step, and when.
    ///
    /// An srun that still asks for such a job here is put off at once, and does not wait for a document.
    departed: BTreeMap<u32, Instant>,
    /// The ends that are on their way to the replicated log.
    told: Told,
    /// The steps whose process died before their tasks ended.
    broken: Vec<StepKey>,
    /// The controller knows each step's secret, and a desk does not trust it.
    is_desk: bool,
}

/// The facts about the node that a [`StepManager`] needs.
pub(crate) struct NodeContext<'a> {
    /// Returns true if an attempt's container runs.
    pub runs: &'a dyn Fn(Key) -> bool,
    /// Returns an attempt's folder.
    pub dir: &'a dyn Fn(Key) -> JobDir,
    /// The program that runs steps.
    pub shim: &'a Path,
    /// The node's name.
    pub node: &'a str,
}

impl NodeContext<'_> {
    fn files(&self, (key, step): StepKey) -> StepFiles {
        StepFiles::new((self.dir)(key).path(), step)
    }

    fn spawn(&self, key: Key, step: &DesiredStep, request: &StepRequest) -> io::Result<GatedProcess> {
        GatedProcess::spawn(self.shim, &(self.dir)(key), step, request)
    }
}

impl StepManager {
    /// Returns a manager that lets only a plain job's own account enter it, and only from this machine.
    pub(crate) fn for_desk() -> Self {
        Self { is_desk: true, ..Self::default() }
    }

    /// Queues a request for the next [`StepManager::look`].
    pub(crate) fn ask(&mut self, request: StepRequest) {
        self.waiting.push(WaitingRequest { since: Instant::now(), request, process: None });
    }

    /// Notes that the process of a step has exited.
    pub(crate) fn over(&mut self, key: Key, step: u32) {
        if let Some(connection) = self.children.remove(&(key, step)) {
            self.closing.insert((key, step), connection);
        }
    }

    /// Notes that an attempt has ended. Its steps that have recorded their ends count as over, even if their processes
    /// have not been collected yet.
    pub(crate) fn attempt_ended(&mut self, key: Key, dir: &JobDir) {
        let steps: Vec<u32> = self.children.range((key, 0)..=(key, u32::MAX)).map(|((_, step), _)| *step).collect();
        for step in steps {
            if StepFiles::new(dir.path(), step).read_end().is_some() {
                self.over(key, step);
            }
        }
    }

    /// Returns the steps whose process has died. Their tasks may still run, and the caller must kill them.
    pub(crate) fn take_broken(&mut self) -> Vec<StepKey> {
        std::mem::take(&mut self.broken)
    }

    /// Makes the manager report all unconfirmed ends again, after the stream to the controller was lost.
    pub(crate) fn nothing_taken(&mut self) {
        self.told.nothing_taken();
    }

    /// Answers the waiting requests that can be answered. Returns the ends to report, and when to call this again.
    pub(crate) fn look(
        &mut self,
        desired: Option<&Desired>,
        context: &NodeContext<'_>,
        events: &UnboundedSender<Event>,
    ) -> (Vec<JobReport>, Option<Duration>) {
        let listed = listed_steps(desired);
        self.update_departed(desired, &listed);
        self.follow_document(&listed, context);
        self.answer_requests(&listed, context, events);
        let reports = self.report_ends(&listed, context);
        // No event announces the end of a step that is not this daemon's child.
        let has_unwatched_step = listed.keys().any(|step| !self.children.contains_key(step) && !self.told.has(step));
        let must_poll = !self.waiting.is_empty() || has_unwatched_step;
        (reports, must_poll.then_some(POLL_INTERVAL))
    }

    fn update_departed(&mut self, desired: Option<&Desired>, listed: &ListedSteps<'_>) {
        for step @ (key, _) in self.listed_since.keys() {
            if !listed.contains_key(step) {
                self.departed.insert(key.job.0, Instant::now());
            }
        }
        self.departed.retain(|job_id, since| {
            since.elapsed() < DOCUMENT_WAIT
                && desired.is_some_and(|desired| desired.jobs.iter().all(|job| job.job.0 != *job_id))
        });
    }

    /// Forgets the steps that the document no longer lists, and notes the new ones.
    fn follow_document(&mut self, listed: &ListedSteps<'_>, context: &NodeContext<'_>) {
        self.listed_since.retain(|step, _| listed.contains_key(step));
        // These ends are in the replicated log. A job may have any number of steps, so their files must not pile up.
        for step in self.told.settle(|step| listed.contains_key(step)) {
            context.files(step).remove();
        }
        self.closing.retain(|step, _| listed.contains_key(step));
        for step in listed.keys().filter(|(key, _)| (context.runs)(*key)) {
            self.listed_since.entry(*step).or_insert_with(Instant::now);
        }
    }

    fn answer_requests(
        &mut self,
        listed: &ListedSteps<'_>,
        context: &NodeContext<'_>,
        events: &UnboundedSender<Event>,
    ) {
        let mut has_process = BTreeSet::new();
        for WaitingRequest { since, request, process } in std::mem::take(&mut self.waiting) {
            let hello = &request.hello;
            let found = listed.iter().find(|((key, number), _)| key.job.0 == hello.job_id && *number == hello.step);
            let Some((&(key, number), &step)) = found else {
                drop(process);
                self.answer_unlisted(since, request);
                continue;
            };
            let process = process.filter(|(attempt, _)| *attempt == key).map(|(_, process)| process);
            if !knows_secret(&step.token, hello, request.nonce.as_ref().map(|nonce| &nonce[..]), context.node) {
                request.refuse("the step belongs to somebody else");
            } else if (context.runs)(key) {
                self.admit(key, step, request, process, context, events);
            } else {
                // The job's container is being created, which takes long for a large image. However many connections
                // ask for a step, only the first gets a process in advance.
                let is_first = !hello.attach && has_process.insert((key, number));
                let process = if is_first { process.or_else(|| context.spawn(key, step, &request).ok()) } else { None };
                self.waiting.push(WaitingRequest { since, request, process: process.map(|process| (key, process)) });
            }
        }
    }

    /// Answers a request for a step that the document does not list, or lets it wait for the next document.
    fn answer_unlisted(&mut self, since: Instant, request: StepRequest) {
        if !request.hello.attach && self.departed.contains_key(&request.hello.job_id) {
            // srun then asks the controller where the job has gone, instead of waiting here.
            request.put_off(BEING_SAVED);
        } else if since.elapsed() > DOCUMENT_WAIT {
            request.refuse("there is no such step on this node");
        } else {
            self.waiting.push(WaitingRequest { since, request, process: None });
        }
    }

    /// Connects an authenticated request to its step's process, which is started if the step has not begun.
    fn admit(
        &mut self,
        key: Key,
        step: &DesiredStep,
        mut request: StepRequest,
        process: Option<GatedProcess>,
        context: &NodeContext<'_>,
        events: &UnboundedSender<Event>,
    ) {
        if self.is_desk && !may_enter_at_desk(&(context.dir)(key), &request) {
            return request
                .refuse("only its own account on its own machine can enter a job that was submitted at a desk");
        }
        let step_key = (key, step.step);
        let files = context.files(step_key);
        if files.is_begun() {
            // An older job's steps were numbered differently, so a new step may find the files of an old one.
            if let Err(error) = (context.dir)(key).check_takes_steps() {
                return request.refuse(&error.to_string());
            }
            request.agree(&step.token);
            return self.hand_over(step_key, &files, request);
        }
        if request.hello.attach {
            return request.put_off(BEING_STARTED);
        }
        match start_step(context, key, step, request, process, events) {
            Ok(connection) => {
                self.children.insert(step_key, connection);
            }
            Err(error) => tracing::warn!(job = %key, step = step.step, %error, "cannot start a step"),
        }
    }

    /// Passes a connection to the process of a running step: that of a watcher, or of an srun that reconnects.
    fn hand_over(&mut self, step: StepKey, files: &StepFiles, request: StepRequest) {
        let is_watcher = request.hello.attach;
        if handover::hand_over(&files.socket(), &request.hello, &request.stream).is_err() {
            if files.is_alive() || (is_watcher && files.read_end().is_none()) {
                return request.put_off(BEING_STARTED);
            }
            return request.refuse("the step has already been started");
        }
        // A watcher need not wait until the step's end is in the replicated log.
        if is_watcher {
            return;
        }
        let Ok((_, connection)) = request.hold() else { return };
        if let Some(held) = self.children.get_mut(&step) {
            *held = connection;
        } else {
            self.closing.insert(step, connection);
        }
    }

    /// Returns the reports for the listed steps that have ended, and notes the broken ones.
    fn report_ends(&mut self, listed: &ListedSteps<'_>, context: &NodeContext<'_>) -> Vec<JobReport> {
        self.told.tell(listed.keys().copied(), |step @ (_, number)| {
            if self.children.contains_key(&step) {
                return None;
            }
            let files = context.files(step);
            let is_overdue = self.listed_since.get(&step).is_some_and(|since| since.elapsed() > SRUN_WAIT);
            let end = match files.read_end() {
                Some(end) => end,
                // The step continues on the job's next node, which reports its end.
                None if files.has_left() => return None,
                None if files.is_begun() && !files.is_alive() => {
                    self.broken.push(step);
                    lost_end(libc::SIGKILL as u8)
                }
                None if !files.is_begun() && is_overdue => lost_end(0),
                None => return None,
            };
            Some(to_report(number, &end))
        })
    }
}

fn may_enter_at_desk(dir: &JobDir, request: &StepRequest) -> bool {
    let Ok(spec) = dir.read_launch_outline() else { return false };
    let is_local = request.nonce.is_none();
    spec.sealed.is_some()
        || (is_local && getsockopt(&request.stream, PeerCredentials).is_ok_and(|peer| peer.uid() == spec.identity.uid))
}

fn listed_steps(desired: Option<&Desired>) -> ListedSteps<'_> {
    let mut listed = BTreeMap::new();
    for job in desired.iter().flat_map(|desired| &desired.jobs) {
        let key = Key { job: job.job, attempt: job.attempt };
        for step in &job.steps {
            listed.insert((key, step.step), step);
        }
    }
    listed
}

/// Lets a step's process begin, and returns the daemon's copy of the connection. [`Event::StepOver`] follows when the
/// process exits.
fn start_step(
    context: &NodeContext<'_>,
    key: Key,
    step: &DesiredStep,
    request: StepRequest,
    process: Option<GatedProcess>,
    events: &UnboundedSender<Event>,
) -> io::Result<StepConnection> {
    let process = match process.and_then(GatedProcess::if_alive) {
        Some(process) => process,
        None => context.spawn(key, step, &request)?,
    };
    let (_, connection) = request.hold()?;
    let mut child = process.release()?;
    let events = events.clone();
    let number = step.step;
    tokio::spawn(async move {
        if let Err(error) = child.wait().await {
            tracing::warn!(job = %key, step = number, %error, "cannot wait for a step's process");
        }
        events.send(Event::StepOver(key, number)).ignore_closed();
    });
    Ok(connection)
}

/// Makes up the end of a step that has no process to record one.
fn lost_end(signal: u8) -> StepEnd {
    StepEnd { ended_ms: probe::now().0, signal, cancelled: true, ..StepEnd::default() }
}

fn to_report(step: u32, end: &StepEnd) -> StepEnded {
    StepEnded {
        step,
        at: TimeMs(end.ended_ms),
        exit: ExitStatus { code: end.code, signal: end.signal },
        usage: Usage {
            max_rss_kib: end.max_rss_kib,
            user_ms: end.user_us / 1000,
            system_ms: end.system_us / 1000,
            gpu: None,
            energy_j: end.energy_j,
        },
        cancelled: end.cancelled,
        oom: end.oom,
        timed_out: end.timed_out,
        ran_ms: (end.ran_ms > 0).then_some(end.ran_ms),
        task_usage: gpun_node::usage::summarize(&end.tasks),
        job_timed_out: end.job_timed_out,
        interrupted: end.interrupted,
        // The daemon fills this in.
        precedes_checkpoint: false,
    }
}
