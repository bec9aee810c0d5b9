//! The conversation with the nodes that run a step: streams both ways, signals, and the end.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    os::fd::AsFd,
    time::{Duration, Instant},
};

use gpun_compat::text::moment;
use gpun_proto::{
    core::job::ExitStatus,
    pb::{StepLaunch, StepSignal, TaskBytes, WindowSize, from_step::Message as Heard, to_step::Message as Say},
    step::{INPUT_WINDOW, PIECE_BYTES},
};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::{SigSet, Signal},
        signalfd::{SfdFlags, SignalFd},
    },
};

use super::{
    ends::{End, Ends, named},
    link::{Link, Mended},
    streams::{Streams, Which},
    terminal,
};
use crate::{job::allocation::Allocation, out::complain, slurm};

/// Another Ctrl-C within this time counts as the next.
const AGAIN: Duration = Duration::from_secs(1);

/// Ends of tasks within this time are told together.
const GATHER: Duration = Duration::from_millis(300);

/// How long the end of a step may take to be recorded while srun waits for it.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

/// When a job is cancelled, each node tells its tasks itself. When it reaches its limit or its script ends, only the first node does.
/// srun waits this long before it tells the others, so that no task is told twice.
const ORDER_WAIT: Duration = Duration::from_millis(400);

/// How soon a node that is away is looked for again.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// An SSH connection says that its job waits for a node only after so long: the line may land in an editor's screen.
const TELL_WAIT_AFTER: Duration = Duration::from_secs(5);

/// The exit status of a step that a drain has ended, if its tasks exit with 0: as after SIGTERM.
const TERMINATED: u8 = 143;

/// What the session does on its own.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    /// Text before the step's number: `StepId=7.0`.
    pub step: String,
    /// Number of tasks.
    pub tasks: u32,
    /// The step ends when a task ends badly.
    pub kill_on_bad_exit: bool,
    /// So long after the first task's end the others are ended.
    pub wait: Option<Duration>,
    /// Ctrl-C goes to the tasks at once.
    pub hand_on_interrupts: bool,
    /// Ctrl-C ends the step at once.
    pub quit_on_interrupt: bool,
    /// The first task has a terminal.
    pub pty: bool,
    /// No messages but errors.
    pub quiet: bool,
    /// Tells of tasks that ended badly.
    pub tells_ends: bool,
    /// The other nodes' tasks go on when a node is lost.
    pub no_kill: bool,
    /// Between SIGTERM and SIGKILL to a step that is ended.
    pub kill_wait: Duration,
    /// The allocation does not end with the step by itself.
    pub releases: bool,
    /// How long the tasks may run; `None`: as long as the job.
    pub limit: Option<Duration>,
    /// It carries an SSH connection: the terminal is another program's, and any signal ends it.
    pub is_connection: bool,
    /// This process runs in a container of the step's job, and gets SIGTERM when that ends.
    pub is_in_its_job: bool,
}

/// Where the tasks' input comes from.
pub enum Input {
    /// Nowhere.
    None,
    /// From here, to these tasks.
    From(File, Vec<u32>),
}

/// A session with the nodes of a step.
pub struct Session {
    links: Vec<Link>,
    rules: Rules,
    /// The allocation that was made for the step.
    allocation: Option<Allocation>,
    /// This process's terminal, while all keys go to the task's.
    raw: Option<terminal::Raw>,
}

impl Session {
    /// A session over these connections.
    pub fn new(links: Vec<Link>, rules: Rules, allocation: Option<Allocation>) -> Self {
        Self { links, rules, allocation, raw: None }
    }

    /// Starts the tasks and stays until all have ended; gives the exit status. There is a launch for each connection.
    pub fn run(mut self, launches: Vec<StepLaunch>, signals: &SignalFd, mut streams: Streams, input: Input) -> u8 {
        for (link, launch) in self.links.iter_mut().zip(launches) {
            if let Err(error) = link.say(Say::Launch(Box::new(launch))) {
                complain(&format!("srun: error: {}: {error}", link.node));
                return 1;
            }
        }
        self.raw = self.rules.pty.then(terminal::Raw::enter).flatten();
        let mut live = Live::new(input, self.links.len());
        let result = self.converse(&mut live, signals, &mut streams);
        if result.is_ok() {
            let until = Instant::now() + CLOSE_WAIT;
            let whole = self.links.iter_mut().zip(&live.gone).filter(|(_, gone)| **gone != Some(Gone::Lost));
            whole.for_each(|(link, _)| link.wait_closed(until));
        }
        self.raw = None;
        let finished = streams.finish();
        self.tell(&mut live);
        let lost = live.gone.contains(&Some(Gone::Lost));
        if live.ends.any_killed() && !self.rules.quiet && !lost && !live.forced {
            complain(&format!("srun: Force Terminated {}", self.rules.step));
        }
        if let Some(allocation) = self.allocation.as_mut().filter(|_| !self.rules.quiet && !live.forced)
            && (live.ends.any_signalled() || live.sent_away || lost || allocation.is_unsaved())
        {
            allocation.say_taken_back();
        }
        if live.sent_away && !live.forced && self.rules.is_in_its_job {
            wait_for_job_end(signals);
        }
        let status = match result.and(finished) {
            _ if self.rules.is_connection && live.forced => 0,
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => crate::out::GONE,
            Err(error) => {
                complain(&format!("srun: error: the tasks' output can't be written: {error}"));
                1
            }
            Ok(()) if live.aborted => live.ends.own_fault().max(1),
            Ok(()) if lost => live.ends.status().max(1),
            Ok(()) if live.sent_away && live.ends.status() == 0 && !self.rules.is_connection => TERMINATED,
            Ok(()) => live.ends.status(),
        };
        if let Some(allocation) = self.allocation.filter(|allocation| self.rules.releases && !allocation.is_over()) {
            allocation.finish(ExitStatus { code: status, signal: 0 });
        }
        status
    }

    fn converse(&mut self, live: &mut Live, signals: &SignalFd, streams: &mut Streams) -> io::Result<()> {
        loop {
            for at in 0..self.links.len() {
                self.hear_all(at, live, streams)?;
                if live.gone[at].is_none() {
                    self.mend(at, live);
                }
                // A new connection may have brought the step's last words with its greeting.
                self.hear_all(at, live, streams)?;
            }
            if live.gone.iter().all(Option::is_some) {
                return Ok(());
            }
            let now = Instant::now();
            self.on_time(live, now);
            let take_input = live.may_take_input();
            let there: Vec<usize> = (0..self.links.len()).filter(|at| live.gone[*at].is_none()).collect();
            let (open, away): (Vec<usize>, Vec<usize>) = there.into_iter().partition(|at| self.links[*at].is_open());
            let watch = |fd| PollFd::new(fd, PollFlags::POLLIN);
            let mut fds = vec![watch(signals.as_fd())];
            fds.extend(open.iter().map(|at| watch(self.links[*at].as_fd())));
            let news = self.allocation.as_ref().filter(|_| !live.revoked).map(|allocation| watch(allocation.as_fd()));
            let news_at = news.map(|news| {
                fds.push(news);
                fds.len() - 1
            });
            let input_at = live.input.as_ref().filter(|_| take_input).map(|file| {
                fds.push(watch(file.as_fd()));
                fds.len() - 1
            });
            let look_again = (!away.is_empty()).then_some(now + LOOK_AGAIN);
            let due = [live.next_due(&self.rules, now), look_again].into_iter().flatten().min();
            let wait = due.map_or(PollTimeout::NONE, |due| {
                PollTimeout::try_from(due.saturating_duration_since(now) + Duration::from_millis(1))
                    .unwrap_or(PollTimeout::MAX)
            });
            match poll(&mut fds, wait) {
                Err(nix::errno::Errno::EINTR) | Ok(0) => continue,
                Err(error) => return Err(error.into()),
                Ok(_) => {}
            }
            let ready: Vec<bool> = fds.iter().map(|fd| fd.any().unwrap_or(true)).collect();
            let is_ready = |at: Option<usize>| at.and_then(|at| ready.get(at)).copied().unwrap_or(false);
            drop(fds);
            if is_ready(Some(0)) {
                while let Ok(Some(info)) = signals.read_signal() {
                    self.on_signal(live, info.ssi_signo as i32, info.ssi_pid);
                }
            }
            if is_ready(news_at) {
                self.on_news(live);
            }
            if is_ready(input_at) {
                self.take_input(live);
            }
            for (place, at) in open.into_iter().enumerate() {
                if is_ready(Some(place + 1)) && !self.links[at].read()? {
                    self.lose(at, live);
                }
            }
        }
    }

    fn hear_all(&mut self, at: usize, live: &mut Live, streams: &mut Streams) -> io::Result<()> {
        while live.gone[at].is_none()
            && let Some(message) = self.links[at].waiting()?
        {
            self.hear(at, message, live, streams)?;
        }
        Ok(())
    }

    /// Looks after a connection that is not open, and tells where the job is.
    fn mend(&mut self, at: usize, live: &mut Live) {
        let link = &mut self.links[at];
        // Who has given the step up does not wait until it has a node.
        if link.is_following() && (live.forced || live.terminated.is_some()) {
            self.allocation.iter().for_each(Allocation::cancel);
            return live.gone[at] = Some(Gone::Lost);
        }
        let (mended, step) = (link.mend(), &self.rules.step);
        if self.rules.is_connection && mended != Mended::Lost {
            live.waits_since =
                (mended == Mended::Waits).then(Instant::now).or(live.waits_since.filter(|_| link.is_following()));
            if live.waits_since.take_if(|since| since.elapsed() > TELL_WAIT_AFTER).is_some() {
                eprint!(
                    "\r\ngpun: {step} had to leave its node, and waits for another. This connection goes on then.\r\n"
                );
            }
            return;
        }
        let news = match mended {
            Mended::Same => return,
            Mended::Lost => return self.lose(at, live),
            Mended::Waits => format!("{step} had to leave {}, and waits for a node; Ctrl-C twice gives up", link.node),
            Mended::Moved => format!("{step} continues on {}", link.node),
        };
        // While it waits, Ctrl-C is this process's.
        let line_end = if self.raw.take().is_some() { "\n" } else { "" };
        if !self.rules.quiet {
            complain(&format!("{line_end}srun: {news}"));
        }
        if mended == Mended::Moved {
            self.raw = self.rules.pty.then(terminal::Raw::enter).flatten();
        }
    }

    /// A node closed before its tasks had ended.
    fn lose(&mut self, at: usize, live: &mut Live) {
        live.gone[at] = Some(Gone::Lost);
        if !self.rules.is_connection {
            complain(&format!("srun: error: {}: the connection ended before the step did", self.links[at].node));
        }
        for task in &self.links[at].tasks {
            live.room.remove(task);
        }
        // The others would wait for these tasks.
        if !self.rules.no_kill && live.terminated.is_none() && live.gone.contains(&None) {
            self.say_aborted();
            self.signal(nix::libc::SIGCONT);
            self.signal(nix::libc::SIGTERM);
            live.terminated = Some(Instant::now());
        }
    }

    fn hear(&mut self, at: usize, message: Heard, live: &mut Live, streams: &mut Streams) -> io::Result<()> {
        match message {
            Heard::Done(_) => live.gone[at] = Some(Gone::Done),
            Heard::Refused(why) => {
                complain(&format!("srun: error: {why}"));
                let first = self.links[at].tasks.first().copied().unwrap_or(0);
                live.ends.add(first, End { code: 1, signal: 0, oom: false });
                live.gone[at] = Some(Gone::Done);
                // Tasks of other nodes would wait for these for ever.
                self.signal(nix::libc::SIGKILL);
            }
            Heard::Output(piece) => streams.write(piece.task, Which::Output, &piece.bytes)?,
            Heard::Error(piece) => streams.write(piece.task, Which::Error, &piece.bytes)?,
            Heard::InputTaken(task) => {
                if let Some(room) = live.room.get_mut(&task) {
                    *room += 1;
                }
            }
            Heard::Fence(put) => {
                live.fences[at] = Some(put);
                self.look_at_fence(live);
            }
            Heard::Aborted(why) => self.abort_program(live, &why),
            Heard::Ended(ended) => {
                let byte = |n: u32| u8::try_from(n).unwrap_or(u8::MAX);
                let end = End { code: byte(ended.code), signal: byte(ended.signal), oom: ended.out_of_memory };
                live.ends.add(ended.task, end);
                live.sent_away |= ended.sent_away;
                live.room.remove(&ended.task);
                live.untold_since.get_or_insert_with(Instant::now);
                live.first_end.get_or_insert_with(Instant::now);
                self.look_at_fence(live);
            }
            _ => {}
        }
        Ok(())
    }

    /// The tasks of an MPI program wait for each other. Once all nodes have said what theirs put, all are told everything.
    fn look_at_fence(&mut self, live: &mut Live) {
        if live.fences.iter().all(Option::is_some) {
            let joined = live.fences.iter_mut().filter_map(Option::take).flatten().collect();
            return self.say_all(&Say::Fenced(joined));
        }
        let missing = self.links.iter().zip(&live.fences).filter(|(_, fence)| fence.is_none());
        let ended = missing.flat_map(|(link, _)| &link.tasks).find(|task| live.ends.has(**task)).copied();
        if let Some(task) = ended.filter(|_| live.fences.iter().any(Option::is_some)) {
            self.abort_program(live, &format!("task {task} ended before MPI_Init, and the others wait for it"));
        }
    }

    /// An MPI program can't go on without one of its tasks.
    fn abort_program(&mut self, live: &mut Live, why: &str) {
        if live.terminated.is_none() {
            complain(&format!("srun: error: {}: {why}", self.rules.step));
            live.aborted = true;
            self.terminate(live, Instant::now());
        }
    }

    /// Tells of tasks that ended badly.
    fn tell(&self, live: &mut Live) {
        if !self.rules.tells_ends {
            return;
        }
        for link in &self.links {
            live.ends.tell(&link.node, &link.tasks).iter().for_each(|line| complain(line));
        }
    }

    /// What is to be done because time passed.
    fn on_time(&mut self, live: &mut Live, now: Instant) {
        let others = live.ends.count() < self.rules.tasks as usize;
        if others && live.untold_since.is_some_and(|since| now >= since + GATHER) {
            live.untold_since = None;
            self.tell(live);
        }
        if self.rules.kill_on_bad_exit && others && live.ends.any_bad() && live.terminated.is_none() {
            self.tell(live);
            self.terminate(live, now);
        }
        let waited = self.rules.wait.zip(live.first_end).filter(|(wait, first)| now >= *first + *wait);
        if let Some((wait, _)) = waited.filter(|_| others && live.terminated.is_none()) {
            complain(&format!("srun: First task exited {}s ago", wait.as_secs()));
            self.show_states(live);
            self.terminate(live, now);
        }
        if self.rules.limit.is_some_and(|limit| now >= live.begun + limit) && live.terminated.is_none() {
            live.terminated = Some(now);
            self.say_aborted();
            self.say_cancelled(" DUE TO TIME LIMIT");
            self.signal(nix::libc::SIGCONT);
            self.say_all(&Say::Signal(StepSignal { signal: nix::libc::SIGTERM, timed_out: true, job_ends: false }));
        }
        if live.job_ends.take_if(|due| now >= *due).is_some() {
            self.say_all(&Say::Signal(StepSignal { signal: nix::libc::SIGTERM, timed_out: false, job_ends: true }));
        }
        if live.terminated.is_some_and(|since| now >= since + self.rules.kill_wait) {
            live.terminated = Some(now);
            self.signal(nix::libc::SIGKILL);
        }
    }

    /// Which tasks run, and which have ended.
    fn show_states(&self, live: &Live) {
        let (ended, running): (Vec<u32>, Vec<u32>) = (0..self.rules.tasks).partition(|task| live.ends.has(*task));
        for (tasks, state) in [(running, "running"), (ended, "exited")] {
            if !tasks.is_empty() {
                complain(&format!("srun: {} {}: {state}", self.rules.step, named(&tasks)));
            }
        }
    }

    fn terminate(&mut self, live: &mut Live, now: Instant) {
        live.terminated = Some(now);
        complain(&format!("srun: Terminating {}", self.rules.step));
        self.say_cancelled("");
        self.signal(nix::libc::SIGCONT);
        self.signal(nix::libc::SIGTERM);
    }

    fn say_all(&mut self, message: &Say) {
        for link in &mut self.links {
            // A node that is gone is noticed when it is read from.
            let _ = link.say(message.clone());
        }
    }

    fn signal(&mut self, signal: i32) {
        self.say_all(&Say::Signal(StepSignal { signal, ..StepSignal::default() }));
    }

    fn on_signal(&mut self, live: &mut Live, number: i32, sender: u32) {
        match Signal::try_from(number) {
            _ if self.rules.is_connection => {
                live.forced = true;
                self.signal(nix::libc::SIGKILL);
            }
            Ok(Signal::SIGWINCH) => {
                if let Some((rows, columns)) = terminal::window_size().filter(|_| self.rules.pty) {
                    self.say_all(&Say::Resize(WindowSize { rows, columns }));
                }
            }
            Ok(Signal::SIGCONT) => complain("srun: got SIGCONT"),
            Ok(Signal::SIGINT) if self.rules.quit_on_interrupt => self.force(live),
            Ok(Signal::SIGINT) if self.links.iter().any(Link::is_following) => self.interrupted(live),
            Ok(Signal::SIGINT) if !self.rules.hand_on_interrupts => self.interrupted(live),
            // From process 1 of the container: the job ends, and the tasks have their time to save their work.
            Ok(Signal::SIGTERM) if sender == 1 => {
                self.say_forced(live);
                live.job_ends = Some(Instant::now() + ORDER_WAIT);
                live.terminated.get_or_insert_with(Instant::now);
            }
            Ok(Signal::SIGTERM | Signal::SIGHUP) => self.force(live),
            Ok(_) => self.signal(number),
            Err(_) => {}
        }
    }

    fn force(&mut self, live: &mut Live) {
        self.say_forced(live);
        self.signal(nix::libc::SIGKILL);
    }

    fn say_forced(&self, live: &mut Live) {
        live.forced = true;
        complain("srun: forcing job termination");
        self.say_aborted();
        self.say_cancelled("");
    }

    /// Once tells; twice within a second hands it on, and kills what takes no heed of it.
    fn interrupted(&mut self, live: &mut Live) {
        let now = Instant::now();
        if live.interrupted.replace(now).is_none_or(|before| now > before + AGAIN) {
            complain("srun: interrupt (one more within 1 sec to abort)");
            return self.show_states(live);
        }
        complain(&format!("srun: sending Ctrl-C to {}", self.rules.step));
        complain("srun: forcing job termination");
        self.say_aborted();
        self.signal(nix::libc::SIGINT);
        live.terminated = Some(now);
    }

    /// The allocation may have ended from outside: what is said of it goes before the ends of the tasks.
    fn on_news(&mut self, live: &mut Live) {
        let Some(allocation) = &mut self.allocation else { return };
        allocation.look();
        let ended_here = live.ends.count() > 0 || live.terminated.is_some();
        if !allocation.is_over() || live.revoked {
            return;
        }
        live.revoked = true;
        if ended_here {
            return;
        }
        let why = if allocation.is_timed_out() { " DUE TO TIME LIMIT" } else { "" };
        self.say_aborted();
        self.say_cancelled(why);
    }

    /// What srun says when a step is ended before its time.
    fn say_aborted(&self) {
        let seconds = self.rules.kill_wait.as_secs() + 2;
        complain(&format!("srun: Job step aborted: Waiting up to {seconds} seconds for job step to finish."));
    }

    /// What Slurm's nodes write into the output of a step that is ended from outside.
    fn say_cancelled(&self, why: &str) {
        let now = slurm::now_s();
        let at = moment::show(now, now, &crate::zone::local(), &moment::Style::Standard);
        let step = self.rules.step.trim_start_matches("StepId=");
        for link in &self.links {
            let (by, node) = (link.signature(), &link.node);
            complain(&format!("{by}: error: *** STEP {step} ON {node} CANCELLED AT {at}{why} ***"));
        }
    }

    fn take_input(&mut self, live: &mut Live) {
        let mut buffer = vec![0; PIECE_BYTES];
        let Some(file) = &mut live.input else { return };
        let read = match file.read(&mut buffer) {
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => return,
            // A terminal that is not ours to read from has nothing for us.
            Ok(0) | Err(_) => 0,
            Ok(read) => read,
        };
        if read == 0 {
            live.input = None;
        }
        buffer.truncate(read);
        if self.rules.pty && read > 0 && !std::mem::replace(&mut live.has_read, true) {
            // An end that was typed before the terminal handed on every key.
            buffer.retain(|byte| *byte != 0);
            if buffer.is_empty() {
                return;
            }
        }
        for link in &mut self.links {
            for task in link.tasks.clone() {
                let Some(room) = live.room.get_mut(&task) else { continue };
                *room = room.saturating_sub(1);
                let bytes = || TaskBytes { task, bytes: buffer.clone() };
                let message = if read == 0 { Say::InputEnd(task) } else { Say::Input(bytes()) };
                // As with signals.
                let _ = link.say(message);
            }
        }
    }
}

/// How a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Gone {
    /// All was said.
    Done,
    /// Before all was said.
    Lost,
}

/// What changes during a session.
struct Live {
    ends: Ends,
    input: Option<File>,
    /// How many pieces of input each task takes yet.
    room: BTreeMap<u32, u32>,
    untold_since: Option<Instant>,
    first_end: Option<Instant>,
    terminated: Option<Instant>,
    /// When the tasks on other nodes are told that the job ends.
    job_ends: Option<Instant>,
    interrupted: Option<Instant>,
    /// srun itself ended the step at once.
    forced: bool,
    /// Input was read before.
    has_read: bool,
    begun: Instant,
    /// How each connection ended; none: it is open.
    gone: Vec<Option<Gone>>,
    /// It was said that the allocation ended.
    revoked: bool,
    /// What the tasks of each node put before the fence of an MPI program.
    fences: Vec<Option<Vec<u8>>>,
    /// An MPI program was ended for the sake of one of its tasks.
    aborted: bool,
    /// A task ended because the job had to leave its node.
    sent_away: bool,
    /// Since when the job of an SSH connection waits for a node, until that is told.
    waits_since: Option<Instant>,
}

impl Live {
    fn new(input: Input, links: usize) -> Self {
        let (input, tasks) = match input {
            Input::None => (None, Vec::new()),
            Input::From(file, tasks) => (Some(file), tasks),
        };
        Self {
            ends: Ends::default(),
            input,
            room: tasks.into_iter().map(|task| (task, INPUT_WINDOW)).collect(),
            untold_since: None,
            first_end: None,
            terminated: None,
            job_ends: None,
            interrupted: None,
            forced: false,
            has_read: false,
            begun: Instant::now(),
            gone: vec![None; links],
            revoked: false,
            fences: vec![None; links],
            aborted: false,
            sent_away: false,
            waits_since: None,
        }
    }

    /// The slowest of the tasks decides how fast input is read.
    fn may_take_input(&self) -> bool {
        !self.room.is_empty() && self.room.values().all(|room| *room > 0)
    }

    fn next_due(&self, rules: &Rules, now: Instant) -> Option<Instant> {
        let told = self.untold_since.map(|since| since + GATHER);
        let waited = rules.wait.zip(self.first_end).filter(|_| self.terminated.is_none());
        let waited = waited.map(|(wait, first)| first + wait);
        let killed = self.terminated.map(|since| since + rules.kill_wait);
        let late = rules.limit.filter(|_| self.terminated.is_none()).map(|limit| self.begun + limit);
        [told, waited, killed, late, self.job_ends].into_iter().flatten().filter(|due| *due >= now).min()
    }
}

/// Keeps a batch script from going on to its next line after a drain has ended a step. The script's own SIGTERM follows, and process 1
/// sends one here too; without a controller that may take long.
fn wait_for_job_end(signals: &SignalFd) {
    while sleep_unless_ended(signals, Duration::MAX).is_none() {}
}

/// Sleeps, unless a signal arrives that asks this process to end. That signal is returned, and stays pending.
pub fn sleep_unless_ended(signals: &SignalFd, pause: Duration) -> Option<i32> {
    let pause = PollTimeout::try_from(pause).unwrap_or(PollTimeout::MAX);
    let _ = poll(&mut [PollFd::new(signals.as_fd(), PollFlags::POLLIN)], pause);
    let mut arrived = std::iter::from_fn(|| Signal::try_from(signals.read_signal().ok()??.ssi_signo as i32).ok());
    let ends = |signal: &Signal| matches!(signal, Signal::SIGINT | Signal::SIGTERM | Signal::SIGHUP | Signal::SIGQUIT);
    let signal = arrived.find(ends)?;
    let _ = nix::sys::signal::raise(signal);
    Some(signal as i32)
}

/// Signals that are taken from here on, instead of ending the process.
///
/// # Errors
/// There are no more file descriptors.
pub fn watched() -> nix::Result<SignalFd> {
    watched_and(&[])
}

/// The same, with others besides.
///
/// # Errors
/// There are no more file descriptors.
pub fn watched_and(others: &[Signal]) -> nix::Result<SignalFd> {
    let usual = [
        Signal::SIGINT,
        Signal::SIGTERM,
        Signal::SIGQUIT,
        Signal::SIGHUP,
        Signal::SIGUSR1,
        Signal::SIGUSR2,
        Signal::SIGALRM,
        Signal::SIGWINCH,
        Signal::SIGCONT,
    ];
    watched_only(&[others, &usual].concat())
}

/// These alone.
///
/// # Errors
/// There are no more file descriptors.
pub fn watched_only(signals: &[Signal]) -> nix::Result<SignalFd> {
    let set: SigSet = signals.iter().copied().collect();
    set.thread_block()?;
    SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}
