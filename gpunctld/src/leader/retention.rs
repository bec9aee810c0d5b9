//! How long the history of jobs is kept: the leader finds what is too old, and the log forgets it.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use gpun_core::{
    Command, Digest, TimeMs,
    history::{Forget, KEY_LEN, Record, RecordKey},
    mirror::{Table, decode},
    view::HistoryView,
};
use gpun_raft_store::{BoxError, MirrorRead, Store};

use crate::log::{app::App, propose::Proposer};

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(600);
/// Most records that one command forgets, so that no entry takes long.
const FORGET_MAX: usize = 500;
/// One command forgets no further record after this many places of steps, for the same reason.
const FORGET_STEPS_MAX: u32 = 10_000;
const DAY_S: u64 = 86_400;

/// How much is kept.
///
/// # Errors
/// The store is damaged.
pub fn size(store: &Store<App>) -> std::io::Result<HistoryView> {
    let mut oldest = None;
    let mut first = |key: &[u8], _: &[u8]| {
        oldest = RecordKey::from_time_key(key).map(|one| one.ended);
        false
    };
    let read = store.mirror().scan(Table::RecordByTime as u8, Bound::Unbounded, Bound::Unbounded, &mut first);
    read.map_err(std::io::Error::other)?;
    Ok(HistoryView { bytes: store.size_of(Table::Record as u8)?, oldest })
}

/// Looks for old records for as long as the controller runs.
pub async fn keep(store: Store<App>, proposer: Proposer) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    loop {
        looks.tick().await;
        forget_old(&store, &proposer).await;
    }
}

async fn forget_old(store: &Store<App>, proposer: &Proposer) {
    // What was forgotten stands before it: the store would go through all of that again.
    let mut from = Vec::new();
    while let Some(records) = next(store, from).await {
        from = records.last().map(|one| one.record.time_key()).unwrap_or_default();
        if let Err(error) = proposer.propose(Command::ForgetHistory(records)).await {
            tracing::warn!(%error, "old records of jobs are not forgotten yet");
            break;
        }
    }
}

async fn next(store: &Store<App>, from: Vec<u8>) -> Option<Vec<Forget>> {
    let before = {
        let state = &store.view().view;
        let days = state.settings().history_days?;
        TimeMs(state.steady_now().0.saturating_sub(u64::from(days) * DAY_S * 1000))
    };
    let mirror = store.mirror();
    match tokio::task::spawn_blocking(move || old(&*mirror, &from, before, FORGET_MAX)).await {
        Ok(Ok(records)) => (!records.is_empty()).then_some(records),
        Ok(Err(error)) => {
            tracing::warn!(%error, "the history of jobs can't be read");
            None
        }
        Err(_) => None,
    }
}

/// The oldest records that ended before a time, from a place in their order on.
///
/// # Errors
/// The mirror can't be read.
fn old(mirror: &dyn MirrorRead, from: &[u8], before: TimeMs, most: usize) -> Result<Vec<Forget>, BoxError> {
    let mut keys = Vec::new();
    let end = before.key();
    mirror.scan(Table::RecordByTime as u8, Bound::Included(from), Bound::Excluded(&end), &mut |key, _| {
        keys.extend(RecordKey::from_time_key(key));
        keys.len() < most
    })?;
    let (mut records, mut steps): (Vec<Forget>, u32) = (Vec::new(), 0);
    for record in keys {
        let Some(bytes) = mirror.get(Table::Record as u8, &record.key())? else { continue };
        let Record { view, step_places, .. } = decode(&bytes)?;
        let job = view.job;
        let uses = job.blobs().collect();
        records.push(Forget {
            record,
            uid: job.owner.uid,
            uses,
            last_uses: Vec::new(),
            array: job.array_id(),
            step_places,
        });
        steps += step_places;
        if steps >= FORGET_STEPS_MAX {
            break;
        }
    }
    let going: BTreeSet<RecordKey> = records.iter().map(|one| one.record).collect();
    let mut seen = BTreeSet::new();
    // A blob goes with the last of its records.
    for one in records.iter_mut().rev() {
        for digest in &one.uses {
            if seen.insert(*digest) && !is_used_by_others(mirror, digest, &going)? {
                one.last_uses.push(*digest);
            }
        }
    }
    Ok(records)
}

/// True if a record uses a blob that is not among those to be forgotten. The newest is looked at first: it most likely stays.
fn is_used_by_others(mirror: &dyn MirrorRead, digest: &Digest, going: &BTreeSet<RecordKey>) -> Result<bool, BoxError> {
    let (from, to) = ([&digest.0[..], &[0; KEY_LEN]].concat(), [&digest.0[..], &[0xff; KEY_LEN]].concat());
    let mut others = false;
    mirror.scan_back(Table::RecordBlob as u8, Bound::Included(&from), Bound::Included(&to), &mut |key, _| {
        let user = key.get(digest.0.len()..).and_then(RecordKey::from_key);
        others = user.is_some_and(|user| !going.contains(&user));
        !others
    })?;
    Ok(others)
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Instant};

    use gpun_core::{
        MemoryMib, State,
        command::{Act, Blob, ENTRY_VERSION, Entry, Identity, JobRef, Submit},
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

    /// The commands with which a cluster forgets ended jobs at once and has a node.
    fn begin(history_days: Option<u32>) -> Vec<Command> {
        let settings = Settings { min_job_age_s: 0, history_days, ..Settings::default() };
        let inventory = Inventory { cpus: 4, memory: MemoryMib(1000), ..Inventory::default() };
        vec![
            Command::Configure { settings: Box::new(settings), partitions: vec![Partition::all_nodes("main")] },
            Command::RegisterNode { name: "n1".to_owned(), inventory: Box::new(inventory) },
        ]
    }

    /// A job that waits, and its end. All have the same script.
    fn submit_and_cancel(number: u32) -> [Command; 2] {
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

    /// A cluster in which the jobs 1 to `count` were cancelled a second apart.
    fn cluster(count: u32) -> (State, MemMirror) {
        let (mut state, mut mirror) = (State::default(), MemMirror::new());
        apply(&mut state, &mut mirror, 1_000, begin(None));
        for number in 1..=count {
            let at = 2_000 + 1_000 * u64::from(number);
            let [submit, cancel] = submit_and_cancel(number);
            apply(&mut state, &mut mirror, at, vec![submit]);
            apply(&mut state, &mut mirror, at, vec![cancel, Command::Tick]);
        }
        (state, mirror)
    }

    fn apply(state: &mut State, mirror: &mut MemMirror, stamp: u64, commands: Vec<Command>) {
        let mut sink = Sink(MirrorBatch::new());
        let outcomes = state.apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(stamp), commands }, &mut sink);
        assert!(!outcomes.iter().any(|one| matches!(one, gpun_core::Outcome::Refused(_))), "{outcomes:?}");
        mirror.write(&sink.0);
    }

    #[test]
    fn old_records_go_and_their_scripts_with_the_last() {
        let (mut state, mut mirror) = cluster(4);
        assert_eq!(old(&mirror, &[], TimeMs(3_000), 10).unwrap(), Vec::new(), "the first ended at 3 s");
        let some = old(&mirror, &[], TimeMs(6_000), 2).unwrap();
        assert_eq!(
            some.iter().map(|one| (one.record.job.0, one.last_uses.len())).collect::<Vec<_>>(),
            [(1, 0), (2, 0)]
        );
        apply(&mut state, &mut mirror, 7_000, vec![Command::ForgetHistory(some)]);
        let rest = old(&mirror, &[], TimeMs(60_000), 10).unwrap();
        assert_eq!(
            rest.iter().map(|one| (one.record.job.0, one.last_uses.len())).collect::<Vec<_>>(),
            [(3, 0), (4, 3)]
        );
        apply(&mut state, &mut mirror, 8_000, vec![Command::ForgetHistory(rest)]);
        for table in [Table::Record, Table::RecordByTime, Table::RecordByUser, Table::RecordBlob, Table::Blob] {
            let mut left = 0;
            mirror
                .scan_all(table as u8, &mut |_, _| {
                    left += 1;
                    true
                })
                .unwrap();
            assert_eq!(left, 0, "{table:?}");
        }
    }

    /// With `GPUN_RECORDS=200000` it measures: how fast is the history forgotten, and what does that take?
    #[tokio::test(flavor = "multi_thread")]
    async fn all_that_is_old_goes_at_one_look() {
        const DAY_MS: u64 = DAY_S * 1000;
        let count: u32 = std::env::var("GPUN_RECORDS").map_or(2_000, |text| text.parse().unwrap());
        let dir = tempfile::tempdir().unwrap();
        let config = Config { min_free_mib: 0, reserve_mib: 1, ..Config::new(dir.path(), 1) };
        let store = Store::open(config, App::default(), Arc::new(NoTransport)).await.unwrap();
        store.initialize_single("here").await.unwrap();
        let start = clock_now().0 - 10 * DAY_MS;
        let write = async |stamp: u64, commands: Vec<Command>| {
            let entry = Entry { version: ENTRY_VERSION, stamp: TimeMs(stamp), commands };
            let (_, outcomes) = store.propose(encode(&entry)).await.unwrap();
            assert!(!outcomes.iter().any(|one| matches!(one, gpun_core::Outcome::Refused(_))), "{outcomes:?}");
        };
        write(start, begin(Some(5))).await;
        let numbers: Vec<u32> = (1..=count).collect();
        for some in numbers.chunks(1_000) {
            let mut commands: Vec<_> = some.iter().copied().flat_map(submit_and_cancel).collect();
            commands.push(Command::Tick);
            write(start + u64::from(some[0]), commands).await;
        }
        let left = || {
            let mut left = 0;
            let mut one = |_: &[u8], _: &[u8]| {
                left += 1;
                true
            };
            store.mirror().scan_all(Table::Record as u8, &mut one).unwrap();
            left
        };
        // The days pass one by one: a leap would count as one of them.
        for day in 1..=4 {
            write(start + day * DAY_MS, vec![Command::Tick]).await;
        }
        let proposer = Proposer::start(store.clone(), 1_000);
        forget_old(&store, &proposer).await;
        assert_eq!(left(), count, "they are kept for five days");
        for day in 5..=9 {
            write(start + day * DAY_MS, vec![Command::Tick]).await;
        }
        let processor = || {
            let used = getrusage(UsageWho::RUSAGE_SELF).unwrap();
            used.user_time() + used.system_time()
        };
        let (began, before) = (Instant::now(), processor());
        forget_old(&store, &proposer).await;
        println!("{count} records in {:.2?}, processor time {}", began.elapsed(), processor() - before);
        assert_eq!(left(), 0);
        store.shutdown().await;
    }
}
