//! The main loop of process 1: reaps children, forwards signals and carries out the shim's orders.

use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use gpun_init::{Order, RUN_DIR};

use crate::raw::{self, ReapOutcome};
use crate::step::StepTasks;

/// How long srun may take to write the output of tasks that had to be killed.
const OUTPUT_GRACE: Duration = Duration::from_secs(2);

/// The longest pause between two checks whether the steps have ended. An srun need not be a child of process 1, so its
/// end may send no SIGCHLD.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Supervisor {
    /// The script's pid. `None` if the job has no script, or [`Self::wait_for_steps`] has begun.
    script: Option<i32>,
    /// The script's standard error.
    stderr: RawFd,
    tasks: StepTasks,
    /// True once all processes of the job have been sent SIGTERM.
    has_terminated_all: bool,
    /// True after [`Order::AwaitAll`].
    awaits_all: bool,
    /// Set once the script has ended.
    pub script_usage: Option<raw::ResourceUsage>,
}

/// The result of reaping all children that have ended.
struct ReapSummary {
    /// The script's wait status, if it was among them.
    script_status: Option<i32>,
    has_children: bool,
}

impl Supervisor {
    pub(crate) fn new(script: Option<i32>, stderr: RawFd) -> Self {
        Self {
            script,
            stderr,
            tasks: StepTasks::default(),
            has_terminated_all: false,
            awaits_all: false,
            script_usage: None,
        }
    }

    /// Handles signals until the script ends, and returns its wait status. Without a script, returns 0 once the job has
    /// been told to end and has no processes left.
    pub(crate) fn wait_for_script(&mut self) -> i32 {
        let order_signal = raw::order_signal();
        loop {
            if self.is_ending_without_script() && !self.reap_children().has_children && !signal_whole_job(0) {
                return 0;
            }
            // A step's container is no child of this process, so its end sends no SIGCHLD.
            let patience = self.is_ending_without_script().then_some(POLL_INTERVAL);
            let Some(signal) = raw::next_signal_within(patience) else { continue };
            match signal.number {
                libc::SIGCHLD => {
                    if let Some(status) = self.reap_children().script_status {
                        return status;
                    }
                }
                // The job's own processes can signal process 1 too, but may not give it orders.
                _ if !signal.from_outside => {}
                number if number == order_signal => {
                    let Some(order) = signal.value.and_then(Order::decode) else { continue };
                    self.carry_out(order);
                }
                libc::SIGHUP | libc::SIGINT | libc::SIGQUIT | libc::SIGTERM | libc::SIGUSR1 | libc::SIGUSR2 => {
                    self.carry_out(Order::Group(signal.number as u8));
                }
                _ => {}
            }
        }
    }

    /// Handles signals until the script's epilog ends, and returns its wait status.
    pub(crate) fn wait_for_epilog(&mut self, pid: i32) -> i32 {
        self.script = Some(pid);
        self.wait_for_script()
    }

    fn is_ending_without_script(&self) -> bool {
        self.script.is_none() && self.has_terminated_all
    }

    /// Tells the steps that outlast the script to end, and kills their tasks after `kill_wait`.
    ///
    /// The tasks' output, from this node or others, reaches the job's output through srun, so each srun is waited for
    /// too. After [`Order::AwaitAll`], every process is.
    pub(crate) fn wait_for_steps(&mut self, kill_wait: Duration) {
        // The script's pid may be reused from here on.
        self.script = None;
        if !self.reap_children().has_children {
            return;
        }
        self.tasks.signal(None, Order::TERMINATE);
        if !self.has_terminated_all {
            // A SIGTERM from process 1 tells srun that its job is ending.
            for srun in live_sruns() {
                if raw::kill(srun, libc::SIGCONT as u8) {
                    raw::kill(srun, libc::SIGTERM as u8);
                }
            }
        }
        let started = Instant::now();
        while self.has_processes_to_await() && started.elapsed() < kill_wait + OUTPUT_GRACE {
            if started.elapsed() >= kill_wait {
                self.tasks.signal(None, libc::SIGKILL as u8);
            }
            if let Some(signal) = raw::next_signal_within(Some(POLL_INTERVAL))
                && signal.from_outside
                && signal.number == raw::order_signal()
                && let Some(order) = signal.value.and_then(Order::decode)
            {
                self.carry_out(order);
            }
            if !self.reap_children().has_children {
                return;
            }
        }
    }

    fn has_processes_to_await(&self) -> bool {
        self.awaits_all || self.tasks.any_running() || live_sruns().next().is_some()
    }

    /// Reaps every child that has ended, and reports those that were tasks of steps.
    fn reap_children(&mut self) -> ReapSummary {
        let mut script_status = None;
        loop {
            match raw::try_reap() {
                ReapOutcome::Ended { pid, status, usage } if Some(pid) == self.script => {
                    script_status = Some(status);
                    // The epilog takes the script's place later.
                    self.script_usage = self.script_usage.or(Some(usage));
                }
                ReapOutcome::Ended { pid, status, usage } => self.tasks.report_exit(pid, status, usage),
                ReapOutcome::AllRunning => return ReapSummary { script_status, has_children: true },
                ReapOutcome::NoChildren => return ReapSummary { script_status, has_children: false },
            }
        }
    }

    fn carry_out(&mut self, order: Order) {
        match order {
            Order::Script(signal) => {
                if let Some(script) = self.script {
                    raw::kill(script, signal);
                }
            }
            Order::Group(signal) => {
                if let Some(script) = self.script {
                    raw::kill_group(script, signal);
                }
            }
            Order::All(signal) if signal == libc::SIGTERM as u8 => {
                terminate_whole_job();
                self.has_terminated_all = true;
                self.tasks.mark_all_terminated();
            }
            Order::All(signal) => {
                signal_whole_job(signal);
            }
            Order::Start(number) => self.tasks.start(number, self.has_terminated_all),
            Order::Steps(signal) => self.tasks.signal(None, signal),
            Order::Step(step, signal) => self.tasks.signal(Some(step), signal),
            Order::Open(open) => raw::set_dumpable(open),
            Order::AwaitAll => self.awaits_all = true,
            Order::Notice => write_notice(self.stderr),
        }
    }
}

/// Returns false in a step's container.
pub(crate) fn is_of_job() -> bool {
    raw::own_pid() == 1
}

/// Signals all other processes, also those in steps' containers, and returns whether there are any. Does nothing in
/// such a container, so that no process gets a signal twice.
fn signal_whole_job(signal: u8) -> bool {
    is_of_job() && raw::kill(-1, signal)
}

/// Sends SIGTERM to all other processes but `tee`, which ends with its input. Without it, a program that prints a line
/// before it saves its work or cleans up would die of SIGPIPE.
fn terminate_whole_job() {
    let (tees, others): (Vec<_>, Vec<_>) = live_processes().partition(|(_, name)| name == "tee");
    if tees.is_empty() || !is_of_job() {
        signal_whole_job(libc::SIGTERM as u8);
        return;
    }
    for (pid, _) in others {
        raw::kill(pid, libc::SIGTERM as u8);
    }
}

fn live_sruns() -> impl Iterator<Item = i32> {
    live_processes().filter(|(_, name)| name == "srun").map(|(pid, _)| pid)
}

/// Returns the pids and names of the job's processes that have not ended, without process 1.
fn live_processes() -> impl Iterator<Item = (i32, String)> {
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|process| {
        // The file begins with `PID (NAME) STATE`.
        let stat = std::fs::read(process.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let (pid, rest) = stat.split_once(" (")?;
        let (name, state) = rest.rsplit_once(") ")?;
        let pid = pid.parse().ok()?;
        let is_zombie = state.starts_with('Z');
        (pid > 1 && !is_zombie).then(|| (pid, name.to_owned()))
    })
}

/// Copies `/.gpun/notice` to `stderr`, if that file exists.
pub(crate) fn write_notice(stderr: RawFd) {
    if let Ok(notice) = std::fs::read(format!("{RUN_DIR}/notice")) {
        let _ = raw::write_all(stderr, &notice);
    }
}

/// Kills all other processes, and returns whether there were any. One `kill(-1)` is enough, because the kernel lets no
/// fork finish in a process that has a signal pending.
pub(crate) fn kill_remaining_processes() -> bool {
    if matches!(raw::try_reap(), ReapOutcome::NoChildren) {
        return false;
    }
    signal_whole_job(libc::SIGKILL as u8);
    true
}

/// Waits until all other processes have exited.
pub(crate) fn reap_all() {
    while !matches!(raw::reap(), ReapOutcome::NoChildren) {}
}
