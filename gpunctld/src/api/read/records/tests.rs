//! Tests that a query reads the part of a long history that it is about.

use std::time::Instant;

use gpun_compat::figures::FiguresBuilder;
use gpun_core::{Command, Entry, TimeMs, command::ENTRY_VERSION, history::LONG_STAY_S, version};
use gpun_raft_store::{Config, NoTransport, Store};

use super::*;
use crate::{
    leader::retention::tests::{setup_commands, submit_and_cancel},
    log::app::StateMachine,
};

const DAY_MS: u64 = 86_400_000;

/// Writes a history in which job 1 waits until the last day, and all others end on the day of their submission.
async fn write_history(store: &Store<StateMachine>, version: u16, days: u32, jobs_per_day: u32) {
    let write = async |version: u16, day: u32, commands: Vec<Command>| {
        store.propose(encode(&Entry { version, stamp: TimeMs(u64::from(day) * DAY_MS), commands })).await.unwrap();
    };
    let [submit_first, cancel_first] = submit_and_cancel(1);
    write(version, 1, [setup_commands(None), vec![submit_first]].concat()).await;
    for day in 0..days {
        let jobs = (0..jobs_per_day).flat_map(|index| submit_and_cancel(2 + day * jobs_per_day + index));
        write(version, day + 1, jobs.chain(vec![Command::Tick; 10]).collect()).await;
    }
    write(version, days, vec![cancel_first]).await;
    write(ENTRY_VERSION, days + 1, vec![Command::Tick]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn soak_only_a_report_of_the_first_week_reads_only_its_records() {
    let jobs_per_day = if std::env::var_os("GPUN_SOAK").is_some() { 2500 } else { 2 };
    let week = TimeMs(DAY_MS)..TimeMs(8 * DAY_MS - 1);
    for (version, days) in [(version::BROWSER, 40), (ENTRY_VERSION, 40), (ENTRY_VERSION, 400)] {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { min_free_mib: 0, reserve_mib: 1, ..Config::new(dir.path(), 1) };
        let store = Store::open(config, StateMachine::default(), Arc::new(NoTransport)).await.unwrap();
        store.initialize_single("here").await.unwrap();
        write_history(&store, version, days, jobs_per_day).await;
        let state = Arc::new(store.view().view.clone());
        assert!(state.now() > week.end.plus_s(LONG_STAY_S));
        let request = pb::ListRecordsRequest::for_report(week.clone());
        let listing =
            RecordListing::new(request, Visibility::All, Arc::default(), state, Arc::default(), store.mirror());

        let time_report = |_| {
            let began = Instant::now();
            let mut sum = FiguresBuilder::new(&[], week.start, week.end);
            let mut ids = Vec::new();
            let visited = listing.visit_unsorted(|record| {
                sum.add(record);
                ids.push(record.view.job.id.0);
            });
            visited.unwrap();
            assert_eq!(ids, Vec::from_iter(1..=1 + 7 * jobs_per_day));
            began.elapsed().as_millis()
        };
        let best_ms = (0..5).map(time_report).min().unwrap();
        println!("soak: ms for a week of {} ended jobs, version {version} = {best_ms}", days * jobs_per_day);
        drop(listing);
        store.shutdown().await;
    }
}

#[test]
fn a_page_reads_only_the_latest_attempts() {
    let key = |job: u32, restarts: u32| RecordKey { job: JobId(job), ended: TimeMs(restarts.into()), restarts };
    let mut batch = gpun_raft_store::MirrorBatch::new();
    for record in [key(1, 9), key(2, 0), key(2, 1), key(2, 2), key(3, 0)] {
        batch.put(gpun_core::mirror::Table::Record as u8, &record.key(), Vec::new());
    }
    let mut mirror = gpun_raft_store::MemMirror::new();
    mirror.write(&batch);
    assert_eq!(history::latest_keys(&mirror, JobId(2), 2).unwrap(), [key(2, 2), key(2, 1)]);
}
