//! Writes commands into the Raft log. Commands that wait at the same time share one entry, and so one fsync.
//!
//! Several entries can be in flight, and they may overtake one another. A caller that needs two commands in order must
//! wait for the outcome of the first before it proposes the second.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use gpun_control::{LogClock, Now};
use gpun_core::{
    Command, Entry, Outcome, State, TimeMs,
    audit::AuditRecord,
    mirror::{encode, encoded_len},
};
use gpun_host::log::Discard as _;
use gpun_raft_store::{ProposeError, Store};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};

use super::{
    app::{StateMachine, version_to_write},
    debug::{log_applied, log_job_events},
    freeing::frees_resources,
};
use crate::audit::{self, Limiter};

/// Most entries that are written at the same time. Meanwhile, commands gather for the next one.
const ENTRIES_IN_FLIGHT: usize = 4;
/// An entry is closed at about this size, which is well below the store's limit.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Most commands in the queue. Beyond that, callers wait to hand theirs in.
const QUEUE_MAX: usize = 16_384;

/// Returns the machine's wall clock. The rest of the controller reads it through this function.
pub(crate) fn clock_now() -> TimeMs {
    #[cfg(test)]
    if let Some(now) = crate::simulation::wall_clock() {
        return now;
    }
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimeMs(since_epoch.as_millis() as u64)
}

/// A [`LogClock`] that is driven by the machine's clocks, and shared by the tasks that write entries.
#[derive(Debug)]
struct SharedLogClock {
    started: Instant,
    clock: Mutex<LogClock>,
}

impl SharedLogClock {
    fn new(log_time: TimeMs) -> Self {
        let started = Instant::now();
        Self { started, clock: Mutex::new(LogClock::new(log_time, machine_now(started))) }
    }

    fn read(&self) -> TimeMs {
        self.clock.lock().read(machine_now(self.started))
    }

    fn follow_machine(&self) {
        self.clock.lock().follow_machine(machine_now(self.started));
    }
}

fn machine_now(started: Instant) -> Now {
    Now { ms: started.elapsed().as_millis() as u64, wall: clock_now() }
}

type OutcomeSender = oneshot::Sender<Result<Outcome, ProposeError>>;

/// A command that waits to be written.
struct Proposal {
    command: Command,
    /// What the audit trail gets if the command succeeds. It is written in the same entry.
    record: Option<AuditRecord>,
    /// The encoded size of both.
    bytes: usize,
    reply: OutcomeSender,
}

/// Whether an entry may be written on a full disk.
#[derive(Clone, Copy)]
enum EntryKind {
    Ordinary,
    /// All of the entry's commands free resources, so the store takes it even on a full disk.
    Freeing,
}

/// A handle with which commands are proposed. Clones share one queue and one clock.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Proposal>,
    clock: Arc<SharedLogClock>,
    store: Store<StateMachine>,
    audit_limiter: Arc<Mutex<Limiter>>,
}

impl Proposer {
    /// Starts the task that writes entries of at most `batch_max` commands. It exits when the last handle is dropped.
    pub(crate) fn start(store: Store<StateMachine>, batch_max: usize) -> Self {
        let (queue, proposals) = mpsc::channel(QUEUE_MAX);
        let clock = Arc::new(SharedLogClock::new(store.view().view.now()));
        tokio::spawn(write_batches(store.clone(), clock.clone(), proposals, batch_max));
        Self { queue, clock, store, audit_limiter: Arc::default() }
    }

    pub(crate) fn state(&self) -> State {
        self.store.view().view.clone()
    }

    pub(crate) fn audit_limiter(&self) -> MutexGuard<'_, Limiter> {
        self.audit_limiter.lock()
    }

    /// Returns the time with which an entry would be stamped now.
    pub(crate) fn log_time(&self) -> TimeMs {
        self.clock.read()
    }

    /// Resets the log's clock to the machine's. Call this only if nothing in the log is ahead of the machine's clock.
    pub(crate) fn follow_machine(&self) {
        self.clock.follow_machine();
    }

    /// Proposes a command with its entries in the audit trail, and returns its outcome once it is on disk and applied.
    ///
    /// # Errors
    /// After some errors the command may have been applied all the same. [`ProposeError`] says which those are.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        audit::propose(self, command).await
    }

    /// Only [`audit`] calls this.
    pub(crate) async fn propose_with_record(
        &self,
        command: Command,
        record: Option<AuditRecord>,
    ) -> Result<Outcome, ProposeError> {
        self.hand_in(command, record).await.outcome().await
    }

    /// Hands in a command of the planner without waiting for its outcome. Commands that share an entry keep the order of
    /// these calls.
    pub(crate) async fn enqueue(&self, command: Command) -> QueuedCommand {
        self.hand_in(command, None).await
    }

    async fn hand_in(&self, command: Command, record: Option<AuditRecord>) -> QueuedCommand {
        let (reply, outcome) = oneshot::channel();
        let bytes = encoded_len(&command) + encoded_len(&record);
        // A closed queue drops the sender of the reply, which the receiver reports.
        self.queue.send(Proposal { command, record, bytes, reply }).await.ignore_closed();
        QueuedCommand(outcome)
    }
}

/// A command that was handed in with [`Proposer::enqueue`].
pub(crate) struct QueuedCommand(oneshot::Receiver<Result<Outcome, ProposeError>>);

impl QueuedCommand {
    /// Waits for the result that [`Proposer::propose`] would return.
    pub(crate) async fn outcome(self) -> Result<Outcome, ProposeError> {
        self.0.await.map_err(|_| ProposeError::Shutdown)?
    }
}

/// Gathers proposals into batches, and writes each batch in a task of its own.
async fn write_batches(
    store: Store<StateMachine>,
    clock: Arc<SharedLogClock>,
    mut proposals: mpsc::Receiver<Proposal>,
    batch_max: usize,
) {
    let in_flight = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT));
    // A proposal that did not fit into the last batch.
    let mut left_over: Option<Proposal> = None;
    loop {
        let first = match left_over.take() {
            Some(first) => first,
            None => match proposals.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        let Ok(permit) = in_flight.clone().acquire_owned().await else { return };
        let mut batch_bytes = first.bytes;
        let mut batch = vec![first];
        while batch.len() < batch_max {
            let Ok(next) = proposals.try_recv() else { break };
            if batch_bytes + next.bytes > ENTRY_BYTES_MAX {
                left_over = Some(next);
                break;
            }
            batch_bytes += next.bytes;
            batch.push(next);
        }
        let is_disk_full = store.is_disk_full();
        let store = store.clone();
        let clock = clock.clone();
        tokio::spawn(async move {
            if is_disk_full {
                write_on_full_disk(&store, &clock, batch).await;
            } else {
                write_entry(&store, &clock, batch, EntryKind::Ordinary).await;
            }
            drop(permit);
        });
    }
}

/// Writes the commands that free resources as a separate entry, because the store refuses an ordinary entry whole.
async fn write_on_full_disk(store: &Store<StateMachine>, clock: &SharedLogClock, batch: Vec<Proposal>) {
    let (freeing, ordinary) = batch.into_iter().partition(|proposal| frees_resources(&proposal.command));
    tokio::join!(
        write_entry(store, clock, ordinary, EntryKind::Ordinary),
        write_entry(store, clock, freeing, EntryKind::Freeing)
    );
}

/// Writes proposals as one entry, and replies to each.
async fn write_entry(store: &Store<StateMachine>, clock: &SharedLogClock, batch: Vec<Proposal>, kind: EntryKind) {
    let version = version_to_write(store);
    let mut commands = Vec::with_capacity(batch.len());
    let mut replies = Vec::with_capacity(batch.len());
    for Proposal { mut command, record, reply, .. } in batch {
        // During an upgrade, a command that the older members cannot read is refused.
        if let Err(refusal) = command.lower_to(version) {
            reply.send(Ok(Outcome::Refused(refusal))).ignore_closed();
            continue;
        }
        commands.push(command);
        replies.push(Some(reply));
        if let Some(mut record) = record {
            record.is_of_previous_command = true;
            commands.push(Command::Audit(Box::new(record)));
            replies.push(None);
        }
    }
    if commands.is_empty() {
        return;
    }
    let stamp = clock.read();
    // This entry sets the log's time back. Later stamps must follow, or they would move it ahead again.
    if commands.iter().any(|command| matches!(command, Command::TurnBack { .. })) {
        clock.follow_machine();
    }
    let entry = Entry { version, stamp, commands };
    let bytes = encode(&entry);
    let written = match kind {
        EntryKind::Ordinary => store.propose(bytes).await,
        EntryKind::Freeing => store.propose_freeing(bytes).await,
    };
    match written {
        Ok((_, outcomes)) => {
            log_job_events(&store.view().view, &entry.commands, &outcomes);
            if tracing::enabled!(tracing::Level::DEBUG) {
                log_applied(&store.view().view, &entry.commands, &outcomes);
            }
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                if let Some(reply) = reply {
                    reply.send(Ok(outcome)).ignore_closed();
                }
            }
        }
        // Each command is tried alone, so that one which is too large does not make the others fail.
        Err(ProposeError::TooLarge { .. }) if replies.iter().flatten().count() > 1 => {
            for proposal in proposals_of(entry, replies) {
                Box::pin(write_entry(store, clock, vec![proposal], kind)).await;
            }
        }
        Err(error) => {
            for reply in replies.into_iter().flatten() {
                reply.send(Err(error.clone())).ignore_closed();
            }
        }
    }
}

/// Takes an entry apart again. A command without a reply is the record of the one before it.
fn proposals_of(entry: Entry, replies: Vec<Option<OutcomeSender>>) -> Vec<Proposal> {
    let mut proposals: Vec<Proposal> = Vec::new();
    for (command, reply) in entry.commands.into_iter().zip(replies) {
        match (reply, command, proposals.last_mut()) {
            (Some(reply), command, _) => proposals.push(Proposal { command, record: None, bytes: 0, reply }),
            (None, Command::Audit(record), Some(previous)) => previous.record = Some(*record),
            (None, ..) => {}
        }
    }
    proposals
}
