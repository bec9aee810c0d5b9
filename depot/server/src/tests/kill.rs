//! Kills the node, the sync agent or the depot with SIGKILL, after a given number of system calls.
//!
//! The victim is this test program, started again with [`VICTIM_VARIABLE`]. One of its threads does the work, and the
//! test counts that thread's system calls with `ptrace`. So no clean-up code runs, and the product needs no hooks.

use std::{
    io::{self, BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
};

use gpun_core::JobId;
use gpun_depot::{attempt::SealedAttempt, sync_agent::PullScope};
use gpun_proto::pb::DepotOccasion;
use nix::{
    sys::{
        ptrace,
        signal::{Signal, kill},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::{Pid, gettid},
};
use serde::{Deserialize, Serialize};

use super::world::{World, serve};

/// The environment variable that holds a [`VictimOrder`] as JSON.
const VICTIM_VARIABLE: &str = "GPUN_TEST_VICTIM";

/// The beginning of the line in which a victim prints the id of the thread to trace.
const THREAD_PREFIX: &str = "thread ";

/// A step that a client of the depot takes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum ClientStep {
    /// The value is a [`DepotOccasion`].
    Deposit(i32),
    /// The sync agent does all its tasks.
    SyncAgent,
    Pull {
        all: bool,
    },
}

/// Tells a victim which [`World`] to work in, and what to do there.
#[derive(Serialize, Deserialize)]
struct VictimOrder {
    folder: std::path::PathBuf,
    job_id: u32,
    attempt: u32,
    /// The step to take. `None` makes the victim the depot.
    step: Option<ClientStep>,
}

impl ClientStep {
    /// Takes the step, and ignores its result. Errors are expected, because the depot may be the victim.
    fn take(self, world: &World, attempt: &SealedAttempt) {
        match self {
            Self::Deposit(occasion) => drop(attempt.deposit(DepotOccasion::try_from(occasion).unwrap())),
            Self::SyncAgent => drop(world.run_sync_agent()),
            Self::Pull { all } => drop(world.pull(attempt, if all { PullScope::All } else { PullScope::Results })),
        }
    }
}

/// Does a victim's work and exits, if this process is one. Every test that starts victims must call this first,
/// because a victim runs the same test as its parent.
pub(crate) fn become_victim_if_ordered() {
    let Ok(order) = std::env::var(VICTIM_VARIABLE) else { return };
    let order: VictimOrder = serde_json::from_str(&order).unwrap();
    let world = World { folder: order.folder };
    let attempt = world.attempt(JobId(order.job_id), order.attempt);
    let worker = thread::spawn(move || match order.step {
        Some(step) => {
            await_tracer();
            step.take(&world, &attempt);
        }
        None => act_as_depot(&world),
    });
    worker.join().unwrap();
    std::process::exit(0);
}

/// Acts as the depot. The traced thread serves the first connection, and other threads serve any further ones.
fn act_as_depot(world: &World) {
    let depot = world.open_depot();
    let listener = world.listen();
    let (first_sender, first_connection) = mpsc::channel();
    let shared_depot = depot.clone();
    thread::spawn(move || {
        first_sender.send(listener.accept().unwrap().0).unwrap();
        for stream in listener.incoming() {
            let depot = shared_depot.clone();
            thread::spawn(move || serve(&depot, &stream.unwrap(), None));
        }
    });
    await_tracer();
    serve(&depot, &first_connection.recv().unwrap(), None);
}

/// Prints this thread's id, and waits for the line by which the parent says that it has attached.
fn await_tracer() {
    writeln!(io::stdout(), "\n{THREAD_PREFIX}{}", gettid()).unwrap();
    io::stdin().read_line(&mut String::new()).unwrap();
}

/// A traced process that is about to do its work.
struct Victim {
    child: Child,
    thread: Pid,
}

impl Victim {
    fn start(world: &World, attempt: &SealedAttempt, step: Option<ClientStep>) -> Self {
        let order = VictimOrder { folder: world.folder.clone(), job_id: attempt.job_id, attempt: attempt.number, step };
        let test_name = thread::current().name().unwrap().to_owned();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", &test_name, "--nocapture"])
            .env(VICTIM_VARIABLE, serde_json::to_string(&order).unwrap());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

        let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
        let thread = lines.find_map(|line| line.unwrap().strip_prefix(THREAD_PREFIX)?.parse().ok()).unwrap();
        let thread = Pid::from_raw(thread);
        ptrace::attach(thread).unwrap();
        waitpid(thread, Some(WaitPidFlag::__WALL)).unwrap();
        child.stdin.as_mut().unwrap().write_all(b"go\n").unwrap();
        Self { child, thread }
    }

    /// Lets the victim make `system_calls` calls, and kills it. Returns false if its thread has ended before that.
    fn kill_after(mut self, system_calls: u32) -> bool {
        let is_killed = self.run_for(system_calls);
        kill(Pid::from_raw(self.child.id() as i32), Signal::SIGKILL).unwrap();
        while matches!(waitpid(self.thread, Some(WaitPidFlag::__WALL)), Ok(WaitStatus::Stopped(..))) {}
        self.child.wait().unwrap();
        is_killed
    }

    /// Lets the traced thread make `system_calls` calls. Returns false if it has ended before that.
    fn run_for(&self, system_calls: u32) -> bool {
        // The thread stops when it enters a call and when it leaves it.
        for _ in 0..2 * system_calls {
            if ptrace::syscall(self.thread, None).is_err() {
                return false;
            }
            if !matches!(waitpid(self.thread, Some(WaitPidFlag::__WALL)), Ok(WaitStatus::Stopped(..))) {
                return false;
            }
        }
        true
    }
}

/// Takes a step whose client is killed. Returns false if the client had finished before the kill.
pub(crate) fn kill_client(world: &World, attempt: &SealedAttempt, step: ClientStep, system_calls: u32) -> bool {
    world.with_depot(|| Victim::start(world, attempt, Some(step)).kill_after(system_calls))
}

/// Takes a step during which the depot is killed. Returns false if its first connection had ended before.
pub(crate) fn kill_depot(world: &World, attempt: &SealedAttempt, step: ClientStep, system_calls: u32) -> bool {
    let victim = Victim::start(world, attempt, None);
    thread::scope(|scope| {
        scope.spawn(|| step.take(world, attempt));
        victim.kill_after(system_calls)
    })
}
