//! The way into the log: commands that wait are put into one entry, so that one fsync serves them all.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use gpun_control::{LogClock, Now};
use gpun_core::{Command, Entry, Outcome, TimeMs, mirror::encode};
use gpun_raft_store::{ProposeError, Store};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::{
    app::{App, version_to_write},
    freeing::frees_resources,
};

/// Entries under way at the same time. The next one is filled while this many are being written.
const ENTRIES_IN_FLIGHT: usize = 4;
/// An entry is closed at about this size, well below what the store takes.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Commands that wait at most; beyond that callers wait to hand theirs in.
const QUEUE_MAX: usize = 16_384;

/// The controller's clock, in the one place that reads it.
pub fn clock_now() -> TimeMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimeMs(since.as_millis() as u64)
}

/// The log's clock, for those who write at the same time.
#[derive(Debug)]
struct Clock {
    started: Instant,
    log: Mutex<LogClock>,
}

impl Clock {
    fn new(time: TimeMs) -> Self {
        let started = Instant::now();
        Self { started, log: Mutex::new(LogClock::new(time, now(started))) }
    }

    fn read(&self) -> TimeMs {
        self.log.lock().unwrap_or_else(PoisonError::into_inner).read(now(self.started))
    }

    fn follow_machine(&self) {
        self.log.lock().unwrap_or_else(PoisonError::into_inner).follow_machine(now(self.started));
    }
}

fn now(started: Instant) -> Now {
    Now { ms: started.elapsed().as_millis() as u64, wall: clock_now() }
}

type Answer = oneshot::Sender<Result<Outcome, ProposeError>>;

struct Waiting {
    command: Command,
    bytes: usize,
    answer: Answer,
}

/// Hands commands to the log.
#[derive(Clone)]
pub struct Proposer {
    queue: mpsc::Sender<Waiting>,
    clock: Arc<Clock>,
}

impl Proposer {
    /// Starts the task that fills entries.
    pub fn start(store: Store<App>, batch_max: usize) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        let clock = Arc::new(Clock::new(store.view().view.now()));
        tokio::spawn(fill(store, clock.clone(), waiting, batch_max));
        Self { queue, clock }
    }

    /// The time that an entry would get now.
    pub fn log_time(&self) -> TimeMs {
        self.clock.read()
    }

    /// The log's clock shows what the machine's does: nothing in the log is ahead of it.
    pub fn follow_machine(&self) {
        self.clock.follow_machine();
    }

    /// Proposes one command. The answer comes when it is on disk and applied.
    ///
    /// # Errors
    /// The store's own; the command may or may not have been applied where the error says so.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        let (answer, outcome) = oneshot::channel();
        let bytes = encode(&command).len();
        self.queue.send(Waiting { command, bytes, answer }).await.map_err(|_| ProposeError::Shutdown)?;
        outcome.await.map_err(|_| ProposeError::Shutdown)?
    }
}

async fn fill(store: Store<App>, clock: Arc<Clock>, mut waiting: mpsc::Receiver<Waiting>, batch_max: usize) {
    let in_flight = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT));
    let mut held: Option<Waiting> = None;
    loop {
        let first = match held.take() {
            Some(first) => first,
            None => match waiting.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        let Ok(permit) = in_flight.clone().acquire_owned().await else { return };
        let mut bytes = first.bytes;
        let mut batch = vec![first];
        while batch.len() < batch_max {
            let Ok(next) = waiting.try_recv() else { break };
            if bytes + next.bytes > ENTRY_BYTES_MAX {
                held = Some(next);
                break;
            }
            bytes += next.bytes;
            batch.push(next);
        }
        // Entries under way may overtake one another: whoever needs an order waits for the outcome of the earlier command.
        let (store, clock) = (store.clone(), clock.clone());
        if store.is_disk_full() {
            // Apart, as the store refuses an ordinary entry whatever else is in it.
            let (freeing, ordinary) = batch.into_iter().partition(|one| frees_resources(&one.command));
            tokio::spawn(async move {
                tokio::join!(write(&store, &clock, ordinary, false), write(&store, &clock, freeing, true));
                drop(permit);
            });
        } else {
            tokio::spawn(async move {
                write(&store, &clock, batch, false).await;
                drop(permit);
            });
        }
    }
}

/// Writes commands as one entry and answers each. `freeing`: all of them free resources.
async fn write(store: &Store<App>, clock: &Clock, waiting: Vec<Waiting>, freeing: bool) {
    let version = version_to_write(store);
    let mut batch = Vec::with_capacity(waiting.len());
    for mut one in waiting {
        match one.command.lower_to(version) {
            Ok(()) => batch.push(one),
            Err(refusal) => drop(one.answer.send(Ok(Outcome::Refused(refusal)))),
        }
    }
    if batch.is_empty() {
        return;
    }
    let (commands, answers): (Vec<_>, Vec<_>) = batch.into_iter().map(|one| (one.command, one.answer)).unzip();
    let stamp = clock.read();
    if commands.iter().any(|command| matches!(command, Command::TurnBack { .. })) {
        clock.follow_machine();
    }
    let entry = Entry { version, stamp, commands };
    let bytes = encode(&entry);
    match if freeing { store.propose_freeing(bytes).await } else { store.propose(bytes).await } {
        Ok((_, outcomes)) => answers.into_iter().zip(outcomes).for_each(|(answer, outcome)| {
            let _ = answer.send(Ok(outcome));
        }),
        // It lies in what one of them holds: each is tried alone, so that a command fails nobody but itself.
        Err(ProposeError::TooLarge { .. }) if answers.len() > 1 => {
            for (command, answer) in entry.commands.into_iter().zip(answers) {
                Box::pin(write(store, clock, vec![Waiting { command, bytes: 0, answer }], freeing)).await;
            }
        }
        Err(error) => answers.into_iter().for_each(|answer| {
            let _ = answer.send(Err(error.clone()));
        }),
    }
}
