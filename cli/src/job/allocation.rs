//! The client's side of a job without a script, as `srun` and `salloc` request it: submits the job, waits for its
//! nodes, and holds it for as long as this process lives.
//!
//! A thread keeps a call open on which the controller reports each change of the job. If the controller goes away, the
//! thread calls again. A new leader waits a minute for its clients to come back before it ends their jobs.

use std::{
    io::{Read, Write},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::{Duration, Instant},
};

use gpun_compat::{names::error, option::OptionError, submit::components, text::printable::printable};
use gpun_host::outage::Outage;
use gpun_proto::{
    core::{
        Attempt, Refusal,
        bounds::check_submission,
        command::Act,
        job::{ExitStatus, Job, JobState, Reason},
        run::PartState,
        spec::JobSpec,
        view::JobView,
    },
    decode, encode, host_name, pb,
};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signalfd::SignalFd,
};

use super::{
    request::{self, Reply, lacking},
    session::reference,
};
use crate::{cluster, controller, out::complain, random, slurm};

/// The user is told that the job is queued once it has waited this long.
const QUEUED_NOTICE_DELAY: Duration = Duration::from_millis(600);
const HOLD_TIMEOUTS: HoldTimeouts =
    HoldTimeouts { update: Duration::from_secs(60), reconnect: Duration::from_secs(60) };
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the end of a job whose node has reported that it cannot be saved.
const UNSAVED_END_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the controller may take to learn what a node has just done.
const NODE_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
struct HoldTimeouts {
    /// The longest silence on the call. The controller sends an update at least every twenty seconds.
    update: Duration,
    /// How long the thread tries to reach a controller after the call has failed.
    reconnect: Duration,
}

/// A message from the thread that holds the call.
enum Update {
    /// The job's current state. `environment` is empty until the job has nodes.
    Job { view: Box<JobView>, environment: Vec<Vec<u8>>, warning: String },
    /// The job has ended completely, or no controller answers any more.
    Closed,
}

/// A job without a script that this process holds. Its methods report the state as of the last call of
/// [`Allocation::apply_updates`].
pub(crate) struct Allocation {
    /// The job's id.
    pub job: u32,
    program: &'static str,
    quiet: bool,
    updates: Receiver<Update>,
    /// Receives one byte for each update, because a channel cannot be polled.
    wakeup: UnixStream,
    latest: Option<Box<JobView>>,
    environment: Vec<Vec<u8>>,
    is_closed: bool,
    is_shortage_reported: bool,
}

/// The reason why a wait for an allocation has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WaitOutcome {
    /// The condition holds.
    There,
    /// The job has ended, so the condition will never hold.
    Over,
    /// This process has received this signal.
    Signal(i32),
    /// The deadline has passed.
    Late,
}

/// The command that requests an allocation, and those of its options that are not part of the job.
pub(crate) struct Requester<'a> {
    /// `srun` or `salloc`.
    pub program: &'static str,
    /// The words that the command prints before the reason for a refusal.
    pub refused: &'static str,
    /// The value of `--clusters`.
    pub clusters: Option<&'a str>,
    /// Whether messages other than errors are suppressed.
    pub quiet: bool,
}

impl Requester<'_> {
    fn error_line(&self, reason: &str) -> String {
        format!("{}: error: {}: {reason}", self.program, self.refused)
    }

    /// Returns Slurm's lines for a refusal, followed by a hint if no node has what the job requests.
    fn refusal_text(&self, specs: &[JobSpec], refusal: &Refusal) -> String {
        let mut text = String::new();
        if *refusal == Refusal::UnknownPartition && specs.iter().any(|spec| !spec.partitions.is_empty()) {
            let partitions: Vec<&str> = specs.iter().flat_map(|spec| &spec.partitions).map(String::as_str).collect();
            text = format!("{}: error: invalid partition specified: {}\n", self.program, partitions.join(","));
        }
        if let Some(reason) = request::hidden_reason(specs, refusal) {
            text = format!("{}: error: {reason}\n", self.program);
        }
        text.push_str(error::allocation(self.program, self.refused, refusal).trim_end());
        if let Some(hint) = lacking(specs, refusal) {
            text.push_str(&format!("\nhint: {hint}"));
        }
        text
    }
}

/// Calls [`request::describe`] with this process's current folder and host.
pub(crate) fn describe(spec: &mut JobSpec, program: &str, args: &[String]) -> Result<(), String> {
    let dir = std::env::current_dir()
        .map_err(|error| format!("getcwd failed: {error}: the current folder no longer exists"))?;
    request::describe(spec, program, args, &dir, &host_name());
    Ok(())
}

/// Submits an allocation with one component for each of `specs`, and returns the job's id.
///
/// With `test_only`, prints when the job would start and returns `None`. The error is the text for standard error.
pub(crate) fn submit(
    requester: &Requester<'_>,
    mut specs: Vec<JobSpec>,
    test_only: bool,
) -> Result<Option<u32>, String> {
    components::carry_over(specs.iter_mut().collect());
    components::share(specs.iter_mut().collect());
    for spec in &mut specs {
        super::depot::pin(requester.program, spec).map_err(|error| requester.error_line(&error.to_string()))?;
    }
    check_submission(&specs, &[], &[]).map_err(|refusal| requester.refusal_text(&specs, &refusal))?;
    let request_id = random::bytes::<16>().map_err(|error| requester.error_line(&error.to_string()))?;
    let request_for = |specs: &[JobSpec], test_only| pb::SubmitRequest {
        request_id: request_id.into(),
        spec: specs.first().map(encode).unwrap_or_default(),
        components: specs.iter().skip(1).map(encode).collect(),
        test_only,
        quiet: requester.quiet,
        ..pb::SubmitRequest::default()
    };
    // An image is fetched only for a job that would be admitted. A trial also fails if no node could run the job now,
    // so the submission follows anyway. If that is accepted, the job waits for the image in the queue.
    let with_images = with_images_fetched(&specs);
    if test_only {
        specs = with_images;
    } else if specs != with_images && is_admitted(requester, &request_for(&with_images, true)) {
        for spec in &specs {
            super::depot::wait_for_image(requester.program, spec)
                .map_err(|error| requester.error_line(&error.to_string()))?;
        }
        specs = with_images;
    }
    let request = request_for(&specs, test_only);
    match request::submit(requester.program, requester.clusters, &request, &cluster::dir()) {
        Ok(Reply::Job(_)) if test_only => Ok(None),
        Ok(Reply::Job(id)) => Ok(Some(id)),
        Ok(Reply::Estimate(estimate)) => {
            complain(&request::would_start(requester.program, &estimate));
            Ok(None)
        }
        Ok(Reply::Refused(refusal)) => Err(requester.refusal_text(&specs, &refusal)),
        Err(request::Failure::Call(error)) => {
            controller::hint(&error);
            Err(requester.error_line(&controller::error_message(&error)))
        }
        Err(request::Failure::Text(text)) => Err(text),
    }
}

/// Returns the jobs as they are once the depot has their images.
fn with_images_fetched(specs: &[JobSpec]) -> Vec<JobSpec> {
    let mut specs = specs.to_vec();
    for image in specs.iter_mut().filter_map(|spec| spec.image.as_mut()) {
        image.is_there = true;
    }
    specs
}

/// Returns true if the controller would admit the job of a trial. Nothing is printed, as the submission follows.
fn is_admitted(requester: &Requester<'_>, trial: &pb::SubmitRequest) -> bool {
    let sent = request::send(requester.program, requester.clusters, trial, &cluster::dir());
    sent.is_ok_and(|(_, reply)| {
        matches!(reply.result, Some(pb::submit_reply::Result::Estimate(_) | pb::submit_reply::Result::JobId(_)))
    })
}

impl Allocation {
    /// Starts the thread that holds a job which this process has submitted.
    pub(crate) fn hold(requester: &Requester<'_>, job: u32) -> std::io::Result<Self> {
        let (wakeup, wakeup_writer) = UnixStream::pair()?;
        wakeup.set_nonblocking(true)?;
        let (sender, updates) = channel();
        thread::spawn(move || hold_call(&cluster::dir(), job, HOLD_TIMEOUTS, &UpdateSender { sender, wakeup_writer }));
        Ok(Self {
            job,
            program: requester.program,
            quiet: requester.quiet,
            updates,
            wakeup,
            latest: None,
            environment: Vec::new(),
            is_closed: false,
            is_shortage_reported: false,
        })
    }

    /// Returns a descriptor that is readable when [`Allocation::apply_updates`] has updates to apply.
    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        self.wakeup.as_fd()
    }

    /// Applies the updates that have arrived, without blocking.
    pub(crate) fn apply_updates(&mut self) {
        let mut buffer = [0; 64];
        while matches!((&self.wakeup).read(&mut buffer), Ok(1..)) {}
        while let Ok(update) = self.updates.try_recv() {
            match update {
                Update::Job { view, environment, warning } => {
                    // A call that is opened again brings the environment and its warning again.
                    if !warning.is_empty() && environment != self.environment {
                        complain(&format!("{}: warning: {}", self.program, printable(&warning)));
                    }
                    self.say_new_messages(&view.job);
                    self.latest = Some(view);
                    if !environment.is_empty() {
                        self.environment = environment;
                    }
                }
                Update::Closed => self.is_closed = true,
            }
        }
    }

    /// Prints the messages of `scontrol notify` that the job did not have at the last update.
    fn say_new_messages(&self, job: &Job) {
        let before = self.latest().filter(|view| view.job.attempt == job.attempt);
        let last_said = before.and_then(|view| view.job.messages.last()).map_or(0, |message| message.number);
        for message in job.messages.iter().filter(|message| message.number > last_said) {
            self.say(&printable(&message.text));
        }
    }

    /// Returns the job's last known state, or `None` before the controller's first answer.
    pub(crate) fn latest(&self) -> Option<&JobView> {
        self.latest.as_deref()
    }

    /// Returns the job's variables as `NAME=value` entries. There are none until the job has nodes.
    pub(crate) fn environment(&self) -> &[Vec<u8>] {
        &self.environment
    }

    /// Returns whether the job has ended or is being ended, or the controller has been unreachable for too long.
    pub(crate) fn is_over(&self) -> bool {
        self.is_closed || self.latest().is_some_and(|view| view.job.state.is_final())
    }

    /// Returns whether the job has ended at its time limit.
    pub(crate) fn is_timed_out(&self) -> bool {
        self.latest().is_some_and(|view| view.job.state == JobState::Timeout)
    }

    /// Tells the user if a machine's owner or another job has ended the job.
    ///
    /// The tasks may end before the controller knows why, so this waits a few seconds for the job's final state.
    pub(crate) fn say_taken_back(&mut self) {
        self.explain_end(false);
    }

    /// Works like [`Self::say_taken_back`]. `is_ended_by_node` says that a node has announced the job's end.
    pub(crate) fn explain_end(&mut self, is_ended_by_node: bool) {
        let started = Instant::now();
        self.apply_updates();
        while started.elapsed() < self.final_state_timeout(is_ended_by_node) {
            thread::sleep(RETRY_INTERVAL / 3);
            self.apply_updates();
        }
        let Some(view) = self.latest() else { return };
        if let (JobState::Failed, Some(reason)) = (view.job.state, &view.job.reason_text) {
            complain(&format!("{}: error: job {} was ended: {}", self.program, self.job, printable(reason)));
        }
        if view.job.state != JobState::Preempted {
            return;
        }
        if let Some(preemption) = view.job.ended_by_preemption() {
            complain(&format!("{}: job {} was preempted by job {}", self.program, self.job, preemption.to));
            return;
        }
        let reason =
            view.job.reason_text.as_ref().or(view.job.unsaved.as_ref()).map_or("the job ended", String::as_str);
        let nodes = view.nodes.join(",");
        let which = match (view.job.het, view.nodes.len()) {
            (Some(_), _) => "one of the components' nodes".to_owned(),
            (None, 2..) => format!("one of {nodes}"),
            (None, _) => nodes,
        };
        if view.job.met_shortage() {
            complain(&format!("{}: job {} had to leave {which}: {reason}", self.program, self.job));
        } else {
            complain(&format!("{}: the owner of {which} took the machine back: {reason}", self.program));
        }
    }

    /// Returns how long it is worth waiting for the job to end after its tasks were killed.
    fn final_state_timeout(&self, is_ended_by_node: bool) -> Duration {
        if self.is_over() {
            Duration::ZERO
        } else if is_ended_by_node || self.is_unsaved() {
            // A node that is taken back reports this first, so the job's end is about to follow.
            UNSAVED_END_TIMEOUT
        } else {
            // Most tasks are killed for other reasons, and their job continues.
            NODE_REPORT_TIMEOUT
        }
    }

    /// Returns whether the job's node has reported that the job cannot be saved.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.latest().is_some_and(|view| view.job.unsaved.is_some())
    }

    pub(crate) fn attempt(&self) -> Option<Attempt> {
        self.latest().map(|view| view.job.attempt)
    }

    /// Tells the user when the job has left its node, and when it runs on another. `known` is the attempt in which the
    /// user believes it to run, or `None` once she was told that it waits. Updates can skip a short wait.
    pub(crate) fn say_moves(&self, known: &mut Option<Attempt>) {
        let Some(view) = self.latest() else { return };
        if view.job.is_moving() {
            if known.take().is_some() {
                let cause = view.job.moved.as_ref().map(|moved| moved.cause()).unwrap_or_default();
                self.say(&format!("job {} is waiting for a node: {}", self.job, printable(&cause)));
            }
        } else if self.is_ready() && known.replace(view.job.attempt) != Some(view.job.attempt) {
            self.say(&format!("job {} continues on {}", self.job, view.nodes.join(",")));
        }
    }

    /// Returns whether the job has been placed. Its containers may not run yet, which `is_ready` waits for.
    fn has_nodes(&self) -> bool {
        self.latest().is_some_and(|view| view.job.state == JobState::Running)
    }

    /// Returns whether the job's containers run on all of its nodes.
    pub(crate) fn is_ready(&self) -> bool {
        let run = self.latest().and_then(|view| view.job.run.as_ref());
        self.has_nodes()
            && run.is_some_and(|run| run.parts.iter().all(|part| matches!(part, PartState::Running { .. })))
    }

    /// Waits until `condition` holds, the job ends, the deadline `until` passes, or one of `signals` arrives.
    ///
    /// SIGWINCH and SIGCONT do not end the wait. Without `signals`, every signal has its usual effect.
    pub(crate) fn wait(
        &mut self,
        signals: Option<&SignalFd>,
        until: Option<Instant>,
        condition: impl Fn(&Self) -> bool,
    ) -> WaitOutcome {
        loop {
            self.apply_updates();
            if condition(self) {
                return WaitOutcome::There;
            }
            if self.is_over() {
                return WaitOutcome::Over;
            }
            self.say_shortage();
            let timeout = match until.map(|until| until.saturating_duration_since(Instant::now())) {
                None => PollTimeout::NONE,
                Some(Duration::ZERO) => return WaitOutcome::Late,
                // `poll` counts whole milliseconds. Rounding up keeps this loop from spinning just before the deadline.
                Some(left) => PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX),
            };
            let mut fds = vec![PollFd::new(self.wakeup.as_fd(), PollFlags::POLLIN)];
            if let Some(signals) = signals {
                fds.push(PollFd::new(signals.as_fd(), PollFlags::POLLIN));
            }
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the caller looks at each source again, also after a signal"
            )]
            let _ = poll(&mut fds, timeout);
            if let Some(number) = signals.and_then(read_interrupting_signal) {
                return WaitOutcome::Signal(number);
            }
        }
    }

    /// Waits until the job has nodes, and tells the user if that takes long. `immediate_s` is the value of
    /// `--immediate`.
    ///
    /// The error is why the wait has ended without nodes. The job is not cancelled.
    pub(crate) fn wait_for_nodes(&mut self, signals: &SignalFd, immediate_s: Option<u64>) -> Result<(), WaitOutcome> {
        let started = Instant::now();
        let deadline = immediate_s.map(|seconds| started + Duration::from_secs(seconds.max(1)));
        // This always comes before the deadline, which is at least a second away.
        let notice_time = started + QUEUED_NOTICE_DELAY;
        let mut outcome = self.wait(Some(signals), Some(notice_time), Self::has_nodes);
        if outcome == WaitOutcome::Late {
            self.say_queued();
            outcome = self.wait(Some(signals), deadline, Self::has_nodes);
            if outcome == WaitOutcome::There {
                self.say(&format!("job {} has been allocated resources", self.job));
            }
        }
        if outcome == WaitOutcome::There { Ok(()) } else { Err(outcome) }
    }

    /// Tells the user once that a node has turned the job away. Such a wait may have no end.
    fn say_shortage(&mut self) {
        if !self.is_shortage_reported
            && let Some(text) = self.latest().and_then(|view| describe_shortage(&view.job))
        {
            self.say(&text);
            self.is_shortage_reported = true;
        }
    }

    /// Prints Slurm's lines for a job that has to wait.
    fn say_queued(&self) {
        match self.latest().map_or(Reason::None, |view| view.reason) {
            Reason::HeldUser | Reason::HeldAdmin => self.say("Job is in held state, pending scheduler release"),
            Reason::PartitionDown => self.say("Partition in DOWN state"),
            _ => {}
        }
        if self.program == "salloc" {
            self.say(&format!("Pending job allocation {}", self.job));
        }
        self.say(&format!("job {} queued and waiting for resources", self.job));
    }

    /// Prints a line to standard error in the command's name, unless `--quiet` was given.
    pub(crate) fn say(&self, text: &str) {
        if !self.quiet {
            complain(&format!("{}: {text}", self.program));
        }
    }

    /// Cancels the job.
    pub(crate) fn cancel(&self) {
        self.request_change(&Act::Cancel(reference(self.job)));
    }

    /// Ends the job, and records `exit` as the status of the command for which it was allocated.
    pub(crate) fn finish(&self, exit: ExitStatus) {
        self.request_change(&Act::Finish { jobs: reference(self.job), exit });
    }

    fn request_change(&self, act: &Act) {
        // A failure is only reported. The controller ends the job anyway once the call ends with this process.
        if let Err(error) = controller::connect().and_then(|mut client| controller::act(&mut client, act)) {
            complain(&format!("{}: error: job {}: {}", self.program, self.job, controller::error_message(&error)));
        }
    }
}

/// Says what the node lacked, if a job waits because of a shortage.
pub(crate) fn describe_shortage(job: &Job) -> Option<String> {
    if !job.met_shortage() {
        return None;
    }
    Some(format!("job {} is waiting: {}", job.id, printable(job.reason_text.as_deref()?)))
}

/// Reads pending signals up to the first that should end a wait, and returns its number.
fn read_interrupting_signal(signals: &SignalFd) -> Option<i32> {
    while let Ok(Some(info)) = signals.read_signal() {
        let number = info.ssi_signo as i32;
        if number != nix::libc::SIGWINCH && number != nix::libc::SIGCONT {
            return Some(number);
        }
    }
    None
}

/// The thread's end of the channel to an [`Allocation`].
struct UpdateSender {
    sender: Sender<Update>,
    wakeup_writer: UnixStream,
}

impl UpdateSender {
    fn send(&self, update: Update) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the receiver is only dropped when the process is about to exit"
        )]
        let _ = self.sender.send(update);
        #[expect(clippy::let_underscore_must_use, reason = "a full pipe wakes its reader too")]
        let _ = (&self.wakeup_writer).write_all(&[1]);
    }
}

/// Keeps the call that holds the job open, and forwards its updates, until the job has ended completely.
fn hold_call(dir: &Path, job: u32, timeouts: HoldTimeouts, updates: &UpdateSender) {
    let mut outage = Outage::default();
    loop {
        let result = controller::connect_to(dir, Duration::ZERO).and_then(|mut client| {
            client.set_timeout(Some(timeouts.update))?;
            client.hold(&pb::HoldRequest { job_id: job }, |reply| {
                outage.end();
                if let Ok(view) = decode::<JobView>(&reply.job) {
                    updates.send(Update::Job {
                        view: Box::new(view),
                        environment: crate::desk::trusted_variables(reply.environment),
                        warning: reply.warning,
                    });
                }
            })
        });
        match result {
            Err(error) if !error.is_refusal() && outage.note_failure() < timeouts.reconnect => {
                thread::sleep(RETRY_INTERVAL)
            }
            Ok(()) | Err(_) => return updates.send(Update::Closed),
        }
    }
}

/// Resolves the value of `--chdir` against the current folder. An empty value means the current folder itself.
pub(crate) fn work_dir(requested: &str) -> PathBuf {
    let current = std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"));
    if requested.is_empty() { current } else { current.join(requested) }
}

/// Returns the exit status for a failure of the command itself: the value of `SLURM_EXIT_ERROR`, or 1.
pub(crate) fn error_status() -> u8 {
    slurm::variable("SLURM_EXIT_ERROR").and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// Replaces the general exit status 1 with [`error_status`].
pub(crate) fn with_error_status(status: u8) -> u8 {
    if status == 1 { error_status() } else { status }
}

/// Returns the exit status for a job that `--immediate` has given up: the value of `SLURM_EXIT_IMMEDIATE`, or 1.
pub(crate) fn immediate_status() -> u8 {
    slurm::variable("SLURM_EXIT_IMMEDIATE").and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// Replaces sbatch's wording in an option error with `refused`, the wording of the command that was called.
pub(crate) fn reworded(error: OptionError, refused: &str) -> OptionError {
    OptionError { text: error.text.replace("Batch job submission failed", refused), ..error }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::net::UnixListener};

    use super::*;

    #[test]
    fn a_call_that_has_been_silent_for_too_long_is_made_again() {
        let update = Duration::from_millis(50);
        for (reconnect, calls) in [(update, 2), (Duration::ZERO, 1)] {
            let dir = tempfile::tempdir().unwrap();
            let socket = cluster::socket(dir.path());
            fs::create_dir_all(socket.parent().unwrap()).unwrap();
            let silent = UnixListener::bind(socket).unwrap();
            let (_wakeup, wakeup_writer) = UnixStream::pair().unwrap();
            let (sender, updates) = channel();

            hold_call(dir.path(), 1, HoldTimeouts { update, reconnect }, &UpdateSender { sender, wakeup_writer });

            assert!(matches!(updates.try_recv(), Ok(Update::Closed)));
            silent.set_nonblocking(true).unwrap();
            assert_eq!(silent.incoming().map_while(Result::ok).count(), calls);
        }
    }
}
