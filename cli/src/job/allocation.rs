//! An allocation without a script, from the client's side: asked for, waited for, and held for as long as this process lives.
//!
//! A thread keeps a call open on which the controller tells what becomes of the job. If the controller goes away, the thread
//! calls again: the controller gives its clients a minute to come back.

use std::{
    io::{Read, Write},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::{ffi::OsStrExt, net::UnixStream},
    },
    path::Path,
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::{Duration, Instant},
};

use gpun_compat::{names::error, option::OptionError, submit::components};
use gpun_proto::{
    core::{
        Refusal,
        bounds::check_submission,
        command::{Act, JobRef},
        job::{ExitStatus, JobState, Reason},
        run::Part,
        spec::JobSpec,
        view::JobView,
    },
    decode, encode, host_name,
    pb::{self},
    quick::CallError,
};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signalfd::SignalFd,
};

use super::request::{self, Reply, lacking};
use crate::{cluster, controller, out::complain, random, slurm};

/// Waiting for less than this is not worth a word.
const SHORT: Duration = Duration::from_millis(600);
/// As long as the controller waits for a client.
const SILENT: Duration = Duration::from_secs(60);
/// Longest silence on the call: the controller says something every twenty seconds.
const ANSWER_WAIT: Duration = Duration::from_secs(60);
/// Between two calls while nobody answers.
const PAUSE: Duration = Duration::from_millis(100);
/// How long to wait for the reason of an end.
const WHY_WAIT: Duration = Duration::from_secs(5);

/// How long the controller may take to hear of what a node has just done.
const NEWS_WAIT: Duration = Duration::from_secs(2);

/// What the thread hears.
enum News {
    Job(Box<JobView>, Vec<Vec<u8>>),
    /// Nothing of the job is left, or nobody answers any more.
    Over,
}

/// An allocation that this process holds.
pub struct Allocation {
    /// The job's number.
    pub job: u32,
    program: &'static str,
    quiet: bool,
    news: Receiver<News>,
    wake: UnixStream,
    latest: Option<Box<JobView>>,
    environment: Vec<Vec<u8>>,
    over: bool,
}

/// What ended a wait.
#[derive(Debug, PartialEq, Eq)]
pub enum Waited {
    /// What was waited for.
    There,
    /// The job will not come to that.
    Over,
    /// A signal for this process.
    Signal(i32),
    /// The time is over.
    Late,
}

/// How a program asks for an allocation.
pub struct Asked<'a> {
    /// `srun` or `salloc`.
    pub program: &'static str,
    /// What it says before the reason of a refusal.
    pub refused: &'static str,
    /// Clusters that were named.
    pub clusters: Option<&'a str>,
    /// No messages but errors.
    pub quiet: bool,
}

/// Fills in what only this process knows of a request.
pub fn describe(spec: &mut JobSpec, program: &str, args: &[String]) -> Result<(), String> {
    let dir = std::env::current_dir().map_err(|error| format!("getcwd failed: {error}: the present folder is gone"))?;
    request::describe(spec, program, args, &dir, &host_name());
    Ok(())
}

/// Asks for an allocation, of one component or of several; gives the job's number.
///
/// # Errors
/// Lines for standard error.
pub fn submit(asked: &Asked<'_>, mut specs: Vec<JobSpec>, test_only: bool) -> Result<Option<u32>, String> {
    let Asked { program, refused, clusters, .. } = asked;
    let failed = |words: &str| format!("{program}: error: {refused}: {words}");
    components::share(specs.iter_mut().collect());
    specs
        .iter_mut()
        .try_for_each(|spec| super::depot::pin_and_wait(program, spec))
        .map_err(|error| failed(&error.to_string()))?;
    let partitions: Vec<&str> = specs.iter().flat_map(|spec| &spec.partitions).map(String::as_str).collect();
    let refuse = |refusal: &Refusal| {
        let mut text = String::new();
        if *refusal == Refusal::UnknownPartition {
            text = format!("{program}: error: invalid partition specified: {}\n", partitions.join(","));
        }
        text.push_str(error::allocation(program, refused, refusal).trim_end());
        text.extend(lacking(&specs, refusal).map(|what| format!("\nhint: {what}")));
        text
    };
    check_submission(&specs, &[], &[]).map_err(|refusal| refuse(&refusal))?;
    let request_id = random::bytes::<16>().map_err(|error| failed(&error.to_string()))?.into();
    let mut encoded = specs.iter().map(encode);
    let spec = encoded.next().unwrap_or_default();
    let request = pb::SubmitRequest {
        request_id,
        spec,
        components: encoded.collect(),
        test_only,
        ..pb::SubmitRequest::default()
    };
    match request::submit(program, *clusters, &request, &cluster::dir()) {
        Ok(Reply::Job(id)) => Ok(Some(id).filter(|_| !test_only)),
        Ok(Reply::Estimate(estimate)) => {
            complain(&request::would_start(program, &estimate));
            Ok(None)
        }
        Ok(Reply::Refused(refusal)) => Err(refuse(&refusal)),
        Err(request::Failure::Call(error)) => {
            controller::hint(&error);
            Err(failed(&controller::words(&error)))
        }
        Err(request::Failure::Text(text)) => Err(text),
    }
}

impl Allocation {
    /// Holds a job of this process's own.
    ///
    /// # Errors
    /// There are no more file descriptors.
    pub fn hold(asked: &Asked<'_>, job: u32) -> std::io::Result<Self> {
        let (wake, ring) = UnixStream::pair()?;
        wake.set_nonblocking(true)?;
        let (told, news) = channel();
        thread::spawn(move || listen(job, &told, &ring));
        let (program, quiet) = (asked.program, asked.quiet);
        Ok(Self { job, program, quiet, news, wake, latest: None, environment: Vec::new(), over: false })
    }

    /// Readable when there are news.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }

    /// Takes in the news.
    pub fn look(&mut self) {
        let mut buffer = [0; 64];
        while matches!((&self.wake).read(&mut buffer), Ok(1..)) {}
        while let Ok(news) = self.news.try_recv() {
            match news {
                News::Job(job, environment) => {
                    self.latest = Some(job);
                    if !environment.is_empty() {
                        self.environment = environment;
                    }
                }
                News::Over => self.over = true,
            }
        }
    }

    /// What is known of the job.
    pub fn latest(&self) -> Option<&JobView> {
        self.latest.as_deref()
    }

    /// The job's own variables, once it has nodes.
    pub fn environment(&self) -> &[Vec<u8>] {
        &self.environment
    }

    /// True once the job has ended or is being ended.
    pub fn is_over(&self) -> bool {
        self.over || self.latest().is_some_and(|view| view.job.state.is_final())
    }

    /// True if the job ended at its time limit.
    pub fn is_timed_out(&self) -> bool {
        self.latest().is_some_and(|view| view.job.state == JobState::Timeout)
    }

    /// Says so if a machine's owner or another job ended the job. Its tasks may end before the controller knows why.
    pub fn say_taken_back(&mut self) {
        let begun = Instant::now();
        // Its node says first that it can't be saved. Most tasks that are killed are killed for other reasons.
        let patience = |own: &Self| match own.latest() {
            _ if own.is_over() => Duration::ZERO,
            Some(view) if view.job.unsaved.is_some() => WHY_WAIT,
            _ => NEWS_WAIT,
        };
        self.look();
        while begun.elapsed() < patience(self) {
            thread::sleep(PAUSE / 3);
            self.look();
        }
        let Some(view) = self.latest().filter(|view| view.job.state == JobState::Preempted) else { return };
        if let Some(preemption) = view.job.ended_by_preemption() {
            return complain(&format!("{}: job {} was preempted by job {}", self.program, self.job, preemption.to));
        }
        let why = view.job.reason_text.as_ref().or(view.job.unsaved.as_ref()).map_or("the job ended", String::as_str);
        complain(&format!("{}: the owner of {} took the machine back: {why}", self.program, view.nodes.join(",")));
    }

    /// True if its node has said that it cannot be saved.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.latest().is_some_and(|view| view.job.unsaved.is_some())
    }

    /// Says when the job has left its node, and when it is on another. `is_away` is what was last said.
    pub(crate) fn say_moves(&self, is_away: &mut bool) {
        let Some(view) = self.latest() else { return };
        if view.job.is_moving() && !std::mem::replace(is_away, true) {
            let why = view.job.moved.as_ref().map(|moved| moved.cause()).unwrap_or_default();
            self.say(&format!("job {} waits for a node: {}", self.job, gpun_compat::text::printable::printable(&why)));
        } else if self.is_ready() && !view.job.is_moving() && std::mem::take(is_away) {
            self.say(&format!("job {} continues on {}", self.job, view.nodes.join(",")));
        }
    }

    fn has_nodes(&self) -> bool {
        self.latest().is_some_and(|view| view.job.state == JobState::Running)
    }

    /// True if the containers run on all nodes.
    pub fn is_ready(&self) -> bool {
        let run = self.latest().and_then(|view| view.job.run.as_ref());
        self.has_nodes() && run.is_some_and(|run| run.parts.iter().all(|part| matches!(part, Part::Running { .. })))
    }

    /// Waits until something is so. Without signals to watch, they do what they always do.
    pub fn wait(
        &mut self,
        signals: Option<&SignalFd>,
        until: Option<Instant>,
        is_so: impl Fn(&Self) -> bool,
    ) -> Waited {
        loop {
            self.look();
            if is_so(self) {
                return Waited::There;
            }
            if self.is_over() {
                return Waited::Over;
            }
            let left = until.map(|until| until.saturating_duration_since(Instant::now()));
            if left.is_some_and(|left| left.is_zero()) {
                return Waited::Late;
            }
            let mut fds = vec![PollFd::new(self.wake.as_fd(), PollFlags::POLLIN)];
            fds.extend(signals.map(|signals| PollFd::new(signals.as_fd(), PollFlags::POLLIN)));
            let wait = left.map_or(PollTimeout::NONE, |left| {
                PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
            });
            let _ = poll(&mut fds, wait);
            // A hang-up is none of our business here: whoever reads the terminal finds out.
            while let Some(Ok(Some(info))) = signals.map(SignalFd::read_signal) {
                let number = info.ssi_signo as i32;
                if ![nix::libc::SIGWINCH, nix::libc::SIGCONT].contains(&number) {
                    return Waited::Signal(number);
                }
            }
        }
    }

    /// Waits until the job has nodes, and says so where that takes long.
    ///
    /// # Errors
    /// It will have none: what was said, and why is given.
    pub fn wait_for_nodes(&mut self, signals: &SignalFd, immediate_s: Option<u64>) -> Result<(), Waited> {
        let begun = Instant::now();
        let limit = immediate_s.map(|s| begun + Duration::from_secs(s.max(1)));
        let soon = begun + SHORT;
        let waited = self.wait(Some(signals), Some(limit.map_or(soon, |limit| limit.min(soon))), Self::has_nodes);
        let waited = match waited {
            Waited::Late if limit.is_none_or(|limit| limit > soon) => {
                self.say_why();
                let waited = self.wait(Some(signals), limit, Self::has_nodes);
                if waited == Waited::There {
                    self.say(&format!("job {} has been allocated resources", self.job));
                }
                waited
            }
            waited => waited,
        };
        if waited == Waited::There { Ok(()) } else { Err(waited) }
    }

    fn say_why(&self) {
        let why = self.latest().map_or(Reason::None, |view| view.reason);
        let why = match why {
            Reason::HeldUser | Reason::HeldAdmin => Some("Job is in held state, pending scheduler release"),
            Reason::PartitionDown => Some("Partition in DOWN state"),
            _ => None,
        };
        why.iter().for_each(|why| self.say(why));
        if self.program == "salloc" {
            self.say(&format!("Pending job allocation {}", self.job));
        }
        self.say(&format!("job {} queued and waiting for resources", self.job));
    }

    /// Says something, unless nothing is to be said.
    pub fn say(&self, text: &str) {
        if !self.quiet {
            complain(&format!("{}: {text}", self.program));
        }
    }

    /// Cancels the job.
    pub fn cancel(&self) {
        self.act(&Act::Cancel(self.reference()));
    }

    /// Ends the allocation: what it was made for has ended, with this status.
    pub fn finish(&self, exit: ExitStatus) {
        self.act(&Act::Finish { jobs: self.reference(), exit });
    }

    fn reference(&self) -> JobRef {
        let job = gpun_proto::core::JobId(self.job);
        JobRef { job, tasks: None, component: None }
    }

    fn act(&self, act: &Act) {
        // A controller that can't be told finds out by itself: the call that holds the job ends with this process.
        if let Err(error) = controller::connect().and_then(|mut quick| controller::act(&mut quick, act)) {
            complain(&format!("{}: error: job {}: {}", self.program, self.job, controller::words(&error)));
        }
    }
}

/// Keeps the call open until nothing of the job is left.
fn listen(job: u32, told: &Sender<News>, mut ring: &UnixStream) {
    let dir = cluster::dir();
    let mut tell = |news| {
        // The other end goes only with the whole process.
        let _ = told.send(news);
        let _ = ring.write_all(&[1]);
    };
    let mut heard = Instant::now();
    loop {
        let result = controller::connect_to(&dir, Duration::ZERO).and_then(|mut quick| {
            quick.set_timeout(Some(ANSWER_WAIT))?;
            quick.hold(&pb::HoldRequest { job_id: job }, |reply| {
                heard = Instant::now();
                if let Ok(view) = decode::<JobView>(&reply.job) {
                    tell(News::Job(Box::new(view), reply.environment));
                }
            })
        });
        match result {
            Err(error) if may_return(&error) && heard.elapsed() < SILENT => thread::sleep(PAUSE),
            Ok(()) | Err(_) => return tell(News::Over),
        }
    }
}

/// True where another call may be answered.
fn may_return(error: &CallError) -> bool {
    !error.is_refusal()
}

/// The working folder that was asked for, as a path of this machine.
pub fn work_dir(wanted: &str) -> std::path::PathBuf {
    let here = std::env::current_dir().unwrap_or_else(|_| Path::new("/").to_owned());
    if wanted.is_empty() { here } else { here.join(std::ffi::OsStr::from_bytes(wanted.as_bytes())) }
}

/// The exit status for an error of the command's own, as `SLURM_EXIT_ERROR` says.
pub fn error_status() -> u8 {
    slurm::variable("SLURM_EXIT_ERROR").and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// An error of options in the words of the command that was called: some are worded for sbatch.
pub fn reworded(error: OptionError, refused: &str) -> OptionError {
    OptionError { text: error.text.replace("Batch job submission failed", refused), ..error }
}
