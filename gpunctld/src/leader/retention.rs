//! Deletes the records of jobs that ended more than `keep_days` ago, and the totals of GPU use, entries of the
//! audit trail and events of nodes that are as old.
//!
//! The history is in the store only, which `apply` cannot read. So the leader searches the store, and proposes a
//! command that names everything to delete: the records, and the blobs that no remaining record uses.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use gpun_core::{
    Command, Digest, Outcome, TimeMs,
    audit::{AuditDeletion, NodeEvent},
    gpu_use::Day,
    history::{AttemptRecord, KEY_LEN, RecordDeletion, RecordKey},
    mirror::{Table, decode},
    view::HistoryView,
};
use gpun_raft_store::{BoxError, MirrorRead, Store};

use crate::{
    api::read::trail,
    log::{app::StateMachine, propose::Proposer},
};
use gpun_host::log::Discard as _;

const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// Most records that one command deletes, so that no entry takes long to apply.
const FORGET_RECORDS_MAX: usize = 500;
const FORGET_AUDIT_MAX: usize = 2000;
/// A command takes no further record once its records' steps use this many places in the store, for the same reason.
const FORGET_STEPS_MAX: u32 = 10_000;

/// Returns the size of the history on disk and the end of its oldest job.
pub(crate) fn history_size(store: &Store<StateMachine>) -> std::io::Result<HistoryView> {
    let mut oldest = None;
    let scanned = store.mirror().scan(Table::RecordByTime as u8, Bound::Unbounded, Bound::Unbounded, &mut |key, _| {
        oldest = RecordKey::from_time_key(key).map(|record| record.ended);
        false
    });
    scanned.map_err(std::io::Error::other)?;
    Ok(HistoryView { bytes: store.size_of(Table::Record as u8)?, oldest })
}

/// Deletes old records at intervals, until the task is aborted.
pub(crate) async fn run(store: Store<StateMachine>, proposer: Proposer) {
    let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        sweeps.tick().await;
        forget_old(&store, &proposer).await;
        if let Err(error) = forget_old_gpu_use(&store, &proposer).await {
            tracing::warn!(%error, "cannot delete old totals of GPU use; retrying later");
        }
        forget_old_audit(&store, &proposer)
            .await
            .warn_err("cannot delete old entries of the audit trail; retrying later");
    }
}

async fn forget_old_audit(store: &Store<StateMachine>, proposer: &Proposer) -> Result<(), BoxError> {
    while let Some(cutoff) = store.view().view.history_cutoff() {
        let mirror = store.mirror();
        let old = super::in_background(move || find_old_audit(&*mirror, cutoff)).await??;
        if old == AuditDeletion::default() {
            break;
        }
        if let Outcome::Refused(refusal) = proposer.propose(Command::ForgetAudit(Box::new(old))).await? {
            return Err(refusal.into());
        }
    }
    Ok(())
}

fn find_old_audit(mirror: &dyn MirrorRead, cutoff: TimeMs) -> Result<AuditDeletion, BoxError> {
    let mut numbers = Vec::new();
    let mut events = Vec::new();
    let end_key = cutoff.key();
    mirror.scan(Table::AuditByTime as u8, Bound::Unbounded, Bound::Excluded(&end_key), &mut |key, _| {
        numbers.push(trail::number_of(key));
        numbers.len() < FORGET_AUDIT_MAX
    })?;
    mirror.scan(Table::NodeEvent as u8, Bound::Unbounded, Bound::Excluded(&end_key), &mut |_, value| {
        events.push(decode::<NodeEvent>(value));
        events.len() < FORGET_AUDIT_MAX
    })?;
    let mut old = AuditDeletion::default();
    for number in numbers {
        old.entries.extend(trail::entry(mirror, number)?.map(|entry| entry.keys()));
    }
    for event in events {
        old.node_events.push(event?.key());
    }
    Ok(old)
}

/// Deletes one batch. With a batch at each sweep, that keeps up with 70,000 machines.
async fn forget_old_gpu_use(store: &Store<StateMachine>, proposer: &Proposer) -> Result<(), BoxError> {
    let Some(cutoff) = store.view().view.history_cutoff() else { return Ok(()) };
    let mirror = store.mirror();
    let old = super::in_background(move || find_old_gpu_use(&*mirror, cutoff)).await??;
    if !old.is_empty() {
        proposer.propose(Command::ForgetGpuUse(old)).await?;
    }
    Ok(())
}

fn find_old_gpu_use(mirror: &dyn MirrorRead, cutoff: TimeMs) -> Result<Vec<(Day, String)>, BoxError> {
    let mut old = Vec::new();
    mirror.scan(Table::GpuUse as u8, Bound::Unbounded, Bound::Excluded(&Day::of(cutoff).key("")), &mut |key, _| {
        old.extend(Day::from_key(key).map(|(day, machine)| (day, machine.to_owned())));
        old.len() < FORGET_RECORDS_MAX
    })?;
    Ok(old)
}

async fn forget_old(store: &Store<StateMachine>, proposer: &Proposer) {
    // Each scan starts where the last one ended. Otherwise the store would step over all deleted keys again.
    let mut from_key = Vec::new();
    while let Some(batch) = next_batch(store, from_key).await {
        from_key = batch.last().map(|forget| forget.record.time_key()).unwrap_or_default();
        if let Err(error) = proposer.propose(Command::ForgetHistory(batch)).await {
            tracing::warn!(%error, "cannot delete old job records; retrying later");
            break;
        }
    }
}

/// Returns the records for the next command, or `None` if none is too old or the store cannot be read.
async fn next_batch(store: &Store<StateMachine>, from_key: Vec<u8>) -> Option<Vec<RecordDeletion>> {
    let cutoff = store.view().view.history_cutoff()?;
    let mirror = store.mirror();
    match super::in_background(move || find_old(&*mirror, &from_key, cutoff, FORGET_RECORDS_MAX)).await {
        Ok(Ok(batch)) if !batch.is_empty() => Some(batch),
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot read the history of jobs");
            None
        }
        Ok(Ok(_)) | Err(_) => None,
    }
}

/// Returns at most `limit` records that ended before `cutoff`, oldest first, starting at the time key `from_key`.
fn find_old(
    mirror: &dyn MirrorRead,
    from_key: &[u8],
    cutoff: TimeMs,
    limit: usize,
) -> Result<Vec<RecordDeletion>, BoxError> {
    let mut keys = Vec::new();
    let end_key = cutoff.key();
    mirror.scan(Table::RecordByTime as u8, Bound::Included(from_key), Bound::Excluded(&end_key), &mut |key, _| {
        keys.extend(RecordKey::from_time_key(key));
        keys.len() < limit
    })?;
    let mut batch = Vec::new();
    let mut total_step_places = 0;
    for record in keys {
        let Some(bytes) = mirror.get(Table::Record as u8, &record.key())? else { continue };
        let AttemptRecord { view, step_places, .. } = decode(&bytes)?;
        let job = view.job;
        batch.push(RecordDeletion {
            record,
            uid: job.owner.uid,
            uses: job.blobs().collect(),
            last_uses: Vec::new(),
            array: job.array_id(),
            step_places,
            id_round: job.id_round,
        });
        total_step_places += step_places;
        if total_step_places >= FORGET_STEPS_MAX {
            break;
        }
    }
    mark_last_uses(mirror, &mut batch)?;
    Ok(batch)
}

/// Marks each blob that only the batch uses, so that it is deleted with the last of its records.
fn mark_last_uses(mirror: &dyn MirrorRead, batch: &mut [RecordDeletion]) -> Result<(), BoxError> {
    let batch_keys: BTreeSet<RecordKey> = batch.iter().map(|forget| forget.record).collect();
    let mut seen = BTreeSet::new();
    for forget in batch.iter_mut().rev() {
        for digest in &forget.uses {
            if seen.insert(*digest) && !is_used_outside(mirror, digest, &batch_keys)? {
                forget.last_uses.push(*digest);
            }
        }
    }
    Ok(())
}

/// Returns true if a record outside `batch` uses the blob. The scan begins at the newest, which most likely stays.
fn is_used_outside(mirror: &dyn MirrorRead, digest: &Digest, batch: &BTreeSet<RecordKey>) -> Result<bool, BoxError> {
    let first_key = [&digest.0[..], &[0; KEY_LEN]].concat();
    let last_key = [&digest.0[..], &[0xff; KEY_LEN]].concat();
    let mut is_used = false;
    mirror.scan_back(
        Table::RecordBlob as u8,
        Bound::Included(&first_key),
        Bound::Included(&last_key),
        &mut |key, _| {
            let record = key.get(digest.0.len()..).and_then(RecordKey::from_key);
            is_used = record.is_some_and(|record| !batch.contains(&record));
            !is_used
        },
    )?;
    Ok(is_used)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{sync::Arc, time::Instant};

    use gpun_core::{
        MemoryMib, State,
        audit::{Action, Actor, AuditPerson, AuditRecord, AuditedCall},
        authz::{Call, Caller},
        command::{Act, Blob, ENTRY_VERSION, Entry, Identity, JobRef, NodeChange, Submit},
        job::Owner,
        mirror::{MirrorSink, encode},
        node::Inventory,
        partition::Partition,
        settings::Settings,
        spec::JobSpec,
    };
    use gpun_raft_store::{Config, MemMirror, MirrorBatch, NoTransport};
    use nix::sys::resource::{UsageWho, getrusage};

    use super::*;
    use crate::log::propose::clock_now;

    struct Sink(MirrorBatch);

    impl MirrorSink for Sink {
        fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
            self.0.put(table as u8, key, value);
        }

        fn delete(&mut self, table: Table, key: &[u8]) {
            self.0.delete(table as u8, key);
        }
    }

    /// Returns the commands that give a cluster one node and make it move ended jobs into the history at once.
    pub(crate) fn setup_commands(history_days: Option<u32>) -> Vec<Command> {
        let settings = Settings { min_job_age_s: 0, history_days, ..Settings::default() };
        let inventory = Inventory { cpus: 4, memory: MemoryMib(1000), ..Inventory::default() };
        vec![
            Command::Configure { settings: Box::new(settings), partitions: vec![Partition::all_nodes("main")] },
            Command::RegisterNode { name: "n1".to_owned(), inventory: Box::new(inventory) },
        ]
    }

    /// Returns the commands that submit a held job and cancel it. All such jobs share their three blobs.
    pub(crate) fn submit_and_cancel(number: u32) -> [Command; 2] {
        let blob = |byte: u8| Blob { digest: Digest([byte; 32]), bytes: vec![byte] };
        let submit = Submit {
            request: gpun_core::RequestId(u128::from(number).to_be_bytes()),
            owner: Owner { uid: 100, ..Owner::default() },
            spec: JobSpec { hold: true, long: Some(Digest([3; 32])), ..JobSpec::default() },
            script: Digest([1; 32]),
            environment: Digest([2; 32]),
            blobs: vec![blob(1), blob(2), blob(3)],
            components: Vec::new(),
            submitter: None,
        };
        let job = JobRef { job: gpun_core::JobId(number), tasks: None, component: None };
        let who = Identity { uid: 100, gid: 100 };
        [Command::Submit(Box::new(submit)), Command::Act { who, act: Act::Cancel(job) }]
    }

    /// Returns a cluster in which the jobs 1 to `count` were cancelled a second apart.
    fn cluster(count: u32) -> (State, MemMirror) {
        let mut state = State::default();
        let mut mirror = MemMirror::new();
        apply(&mut state, &mut mirror, 1_000, setup_commands(None));
        for number in 1..=count {
            let at = 2_000 + 1_000 * u64::from(number);
            let [submit, cancel] = submit_and_cancel(number);
            apply(&mut state, &mut mirror, at, vec![submit]);
            apply(&mut state, &mut mirror, at, vec![cancel, Command::Tick]);
        }
        (state, mirror)
    }

    pub(crate) fn apply(state: &mut State, mirror: &mut MemMirror, stamp: u64, commands: Vec<Command>) {
        let mut sink = Sink(MirrorBatch::new());
        let outcomes = state.apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(stamp), commands }, &mut sink);
        assert!(!outcomes.iter().any(|one| matches!(one, gpun_core::Outcome::Refused(_))), "{outcomes:?}");
        mirror.write(&sink.0);
    }

    fn count_rows(mirror: &dyn MirrorRead, table: Table) -> u32 {
        let mut rows = 0;
        let scanned = mirror.scan_all(table as u8, &mut |_, _| {
            rows += 1;
            true
        });
        scanned.unwrap();
        rows
    }

    #[test]
    fn a_total_of_gpu_use_is_deleted_once_all_of_its_day_is_too_old() {
        let (mut state, mut mirror) = cluster(0);
        let mut batch = MirrorBatch::new();
        for day in [1, 2] {
            batch.put(Table::GpuUse as u8, &Day(day).key("n1"), Vec::new());
        }
        mirror.write(&batch);
        let old = find_old_gpu_use(&mirror, Day(2).start().plus_s(60)).unwrap();
        apply(&mut state, &mut mirror, 2_000, vec![Command::ForgetGpuUse(old)]);
        assert_eq!(find_old_gpu_use(&mirror, Day(9).start()).unwrap(), [(Day(2), "n1".to_owned())]);
    }

    #[test]
    fn old_entries_of_the_trail_and_events_go_with_all_their_keys() {
        let (mut state, mut mirror) = cluster(0);
        for (stamp, change) in [(2_000, NodeChange::Drain { reason: "fan".to_owned() }), (3_000, NodeChange::Resume)] {
            let act = Command::Act { who: Identity::ROOT, act: Act::UpdateNode { name: "n1".to_owned(), change } };
            let action = Action::new("drain node", "node n1").about(AuditPerson::new("Erik", None));
            let call =
                AuditedCall::new(Actor::of(&state, &Caller::User(Identity::ROOT), ""), Some(Call::ChangeAccounts));
            let record = Command::Audit(Box::new(AuditRecord::new(call, vec![action])));
            apply(&mut state, &mut mirror, stamp, vec![act, record]);
        }
        for (cutoff, rows) in [(2_000, [2, 2, 6, 1]), (3_000, [1, 1, 3, 1]), (4_000, [0; 4])] {
            let old = find_old_audit(&mirror, TimeMs(cutoff)).unwrap();
            apply(&mut state, &mut mirror, 5_000, vec![Command::ForgetAudit(Box::new(old))]);
            let tables = [Table::Audit, Table::AuditByTime, Table::AuditByPerson, Table::NodeEvent];
            assert_eq!(tables.map(|table| count_rows(&mirror, table)), rows, "{cutoff}");
        }
    }

    #[test]
    fn old_records_go_and_their_scripts_with_the_last() {
        let (mut state, mut mirror) = cluster(4);
        assert_eq!(find_old(&mirror, &[], TimeMs(3_000), 10).unwrap(), Vec::new(), "the first ended at 3 s");
        let some = find_old(&mirror, &[], TimeMs(6_000), 2).unwrap();
        assert_eq!(
            some.iter().map(|one| (one.record.job.0, one.last_uses.len())).collect::<Vec<_>>(),
            [(1, 0), (2, 0)]
        );
        apply(&mut state, &mut mirror, 7_000, vec![Command::ForgetHistory(some)]);
        let rest = find_old(&mirror, &[], TimeMs(60_000), 10).unwrap();
        assert_eq!(
            rest.iter().map(|one| (one.record.job.0, one.last_uses.len())).collect::<Vec<_>>(),
            [(3, 0), (4, 3)]
        );
        apply(&mut state, &mut mirror, 8_000, vec![Command::ForgetHistory(rest)]);
        for table in [Table::Record, Table::RecordByTime, Table::RecordByUser, Table::RecordBlob, Table::Blob] {
            assert_eq!(count_rows(&mirror, table), 0, "{table:?}");
        }
    }

    /// With `GPUN_RECORDS=200000`, this test measures the wall time and processor time of a large sweep.
    #[tokio::test(flavor = "multi_thread")]
    async fn all_that_is_old_goes_at_one_look() {
        const DAY_MS: u64 = 86_400_000;
        let count: u32 = std::env::var("GPUN_RECORDS").map_or(2_000, |text| text.parse().unwrap());
        let dir = tempfile::tempdir().unwrap();
        let config = Config { min_free_mib: 0, reserve_mib: 1, ..Config::new(dir.path(), 1) };
        let store = Store::open(config, StateMachine::default(), Arc::new(NoTransport)).await.unwrap();
        store.initialize_single("here").await.unwrap();
        let start = clock_now().0 - 10 * DAY_MS;
        let write = async |stamp: u64, commands: Vec<Command>| {
            let entry = Entry { version: ENTRY_VERSION, stamp: TimeMs(stamp), commands };
            let (_, outcomes) = store.propose(encode(&entry)).await.unwrap();
            assert!(!outcomes.iter().any(|one| matches!(one, gpun_core::Outcome::Refused(_))), "{outcomes:?}");
        };
        write(start, setup_commands(Some(5))).await;
        let numbers: Vec<u32> = (1..=count).collect();
        for some in numbers.chunks(1_000) {
            let mut commands: Vec<_> = some.iter().copied().flat_map(submit_and_cancel).collect();
            commands.push(Command::Tick);
            write(start + u64::from(some[0]), commands).await;
        }
        // The days pass one by one: a leap would count as one of them.
        for day in 1..=4 {
            write(start + day * DAY_MS, vec![Command::Tick]).await;
        }
        let proposer = Proposer::start(store.clone(), 1_000);
        forget_old(&store, &proposer).await;
        assert_eq!(count_rows(&*store.mirror(), Table::Record), count, "they are kept for five days");
        for day in 5..=9 {
            write(start + day * DAY_MS, vec![Command::Tick]).await;
        }
        let processor = || {
            let used = getrusage(UsageWho::RUSAGE_SELF).unwrap();
            used.user_time() + used.system_time()
        };
        let began = Instant::now();
        let before = processor();
        forget_old(&store, &proposer).await;
        println!("{count} records in {:.2?}, processor time {}", began.elapsed(), processor() - before);
        assert_eq!(count_rows(&*store.mirror(), Table::Record), 0);
        store.shutdown().await;
    }
}
