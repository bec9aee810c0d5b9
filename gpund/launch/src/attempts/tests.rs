use std::os::unix::fs::PermissionsExt;

use gpun_core::command::{EndKind, JobEvent, JobReport, PartEndReport};
use gpun_core::desired::{Desired, DesiredJob};
use gpun_core::job::{ExitStatus, Usage};
use gpun_core::{Attempt, JobId, TimeLimit};
use gpun_node::agent::{AgentAction, Cause, Instructions, Sent, Stage, Warning};
use gpun_node::ledger::{Arrived, Ledger, Notices};
use gpun_node::phase::ExitKind;

use super::*;

fn key(attempt: u32) -> Key {
    Key::new(7, attempt)
}

fn launch(attempt: u32) -> Arrived<()> {
    let notices = Notices { cancelled: "cancelled {time}".into(), ..Notices::default() };
    let warning = Some(Warning { signal: 10, before_s: 60, batch_only: true });
    Arrived { key: key(attempt), warning, notices, launch: () }
}

fn document(as_of: u64, attempts: &[(u32, Option<u64>)]) -> Desired {
    let jobs = attempts.iter().map(|(attempt, limit_s)| DesiredJob {
        job: JobId(7),
        attempt: Attempt(*attempt),
        time_limit: limit_s.map_or(TimeLimit::Infinite, TimeLimit::Seconds),
        end: None,
        signals: Vec::new(),
        messages: Vec::new(),
        suspended: false,
        steps: Vec::new(),
        checkpoint: Default::default(),
        saves: 0,
        gpus: gpun_core::IndexSet::new(),
        returns: false,
        is_preempted: false,
        is_over_budget: false,
        is_past_deadline: false,
        training: None,
        leaves_s: None,
        idle_s: None,
        yield_s: None,
        is_unused: false,
        gives_way: false,
        relays_departure: false,
        departs_after_s: None,
        script_limit_s: None,
    });
    Desired { as_of: TimeMs(as_of), kill_wait_s: 5, jobs: jobs.collect(), ..Desired::default() }
}

fn exit(attempt: u32) -> ExitRecord {
    ExitRecord {
        code: 3,
        reason: None,
        started_ms: 1_000,
        usage: gpun_node::phase::Usage { max_rss_kib: 10, user_us: 20_999, sys_us: 999, gpu: None, energy_j: None },
        ..ExitRecord::unstarted(key(attempt), ExitKind::Exited, String::new(), 2_000)
    }
}

/// The ledger with its disk, as the daemon keeps them together.
struct StoredLedger {
    disk: AttemptStore,
    ledger: Ledger<()>,
}

impl StoredLedger {
    fn open(dir: &Path) -> (Self, Vec<(Key, bool)>) {
        let disk = AttemptStore::open(dir).unwrap();
        let saved = disk.load().unwrap();
        let found = saved.iter().map(|saved| (saved.key, saved.exit.is_some())).collect();
        let ledger = Ledger::new(4, disk.floor().unwrap(), saved);
        (Self { disk, ledger }, found)
    }

    fn save(&self, attempt: u32) {
        self.disk.write_record(key(attempt), &self.ledger.saved(key(attempt)).unwrap()).unwrap();
    }

    fn record(&mut self, act: &AgentAction, now_ms: u64) {
        if self.ledger.record(act, now_ms) {
            self.save(act.key().attempt.0);
        }
    }

    fn desire(&mut self, document: &Desired, now_ms: u64) -> bool {
        let changed = self.ledger.desire(document, now_ms);
        for key in changed.iter().flatten() {
            if self.ledger.saved(*key).is_some() {
                self.save(key.attempt.0);
            }
        }
        changed.is_some()
    }

    fn forget(&mut self, attempt: u32, as_of: u64) -> Option<PathBuf> {
        let has_folder = self.ledger.forget(key(attempt), TimeMs(as_of));
        self.disk.write_floor(self.ledger.floor());
        has_folder.then(|| self.disk.to_trash(key(attempt)).unwrap()).flatten()
    }

    /// Leaves on disk what a started attempt has: its folder, `agent.json`, and the first trace of a supervisor.
    fn start(&mut self, attempt: u32) {
        assert!(self.ledger.accept(launch(attempt)));
        fs::create_dir_all(self.disk.job_dir(key(attempt)).path()).unwrap();
        self.disk.job_dir(key(attempt)).reserve_exit().unwrap();
        self.ledger.record(&AgentAction::Launch(key(attempt)), 50);
        self.save(attempt);
    }
}

const STARTED: bool = false;
const OVER: bool = true;

#[test]
fn what_was_asked_and_done_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut stored, found) = StoredLedger::open(dir.path());
    assert!(found.is_empty());
    stored.start(1);
    assert!(!stored.ledger.accept(launch(1)), "its launch comes again");
    assert!(stored.desire(&document(9, &[(1, Some(60))]), 100));
    stored.record(&AgentAction::Term { key: key(1), cause: Cause::TimeLimit }, 300);
    stored.record(
        &AgentAction::Signal {
            key: key(1),
            number: 4,
            signal: 10,
            scope: gpun_core::job::SignalScope::All,
            step: None,
        },
        310,
    );
    stored.record(&AgentAction::Kill { key: key(1), cause: Cause::Cancelled }, 400);

    let (mut restarted, found) = StoredLedger::open(dir.path());
    assert_eq!(found, [(key(1), STARTED)]);
    let held = &restarted.ledger.view.held[&key(1)];
    assert_eq!(held.stage, Stage::Found);
    assert_eq!(
        held.wish,
        Instructions {
            limit_s: Some(60),
            end: None,
            kill_wait_s: 5,
            suspended: false,
            node_down_s: 0,
            ..Instructions::default()
        }
    );
    assert_eq!(held.warning, Some(Warning { signal: 10, before_s: 60, batch_only: true }));
    let done = Sent {
        disk_eviction: None,
        term_ms: Some(300),
        kill_ms: Some(400),
        cause: Some(Cause::TimeLimit),
        signals: 4,
        message: None,
        before_release: None,
        warned_ms: None,
        frozen: false,
        released_ms: None,
        unsaved: false,
        cut_off_ms: None,
        was_cut_off_ms: 0,
        saved_ms: None,
        saves: 0,
        stays: false,
        stays_whole: false,
        announced_s: None,
        departure_ms: None,
        warned_grace_s: None,
        aborted_ms: None,
        training: Default::default(),
    };
    assert_eq!(held.done, done);
    assert_eq!(restarted.ledger.entry(key(1)).unwrap().notices.of(Cause::Cancelled), Some("cancelled {time}"));
    assert!(!restarted.ledger.accept(launch(1)), "never started twice");
    restarted.ledger.ended(key(1), exit(1));
    assert!(
        matches!(&restarted.ledger.reports(key(1))[1].event, JobEvent::Ended(ended) if ended.how == EndKind::TimeLimit)
    );
}

#[test]
fn what_was_prepared_but_not_started_is_started_afresh() {
    let dir = tempfile::tempdir().unwrap();
    let (mut stored, _) = StoredLedger::open(dir.path());
    stored.ledger.accept(launch(1));
    let folder = stored.disk.job_dir(key(1));
    fs::create_dir_all(folder.run()).unwrap();
    fs::write(folder.launch(), "{}").unwrap();
    let (mut restarted, found) = StoredLedger::open(dir.path());
    assert!(found.is_empty() && !folder.path().exists());
    assert!(restarted.ledger.accept(launch(1)));
}

#[test]
fn what_no_supervisor_began_is_started_afresh_too() {
    let dir = tempfile::tempdir().unwrap();
    let (mut stored, _) = StoredLedger::open(dir.path());
    stored.ledger.accept(launch(1));
    let folder = stored.disk.job_dir(key(1));
    fs::create_dir_all(folder.run()).unwrap();
    stored.disk.write_record(key(1), &Record::default()).unwrap();
    let supervisor = folder.lock().unwrap().unwrap();
    assert_eq!(StoredLedger::open(dir.path()).1, [(key(1), STARTED)], "one lives and is about to begin");
    drop(supervisor);
    assert_eq!(StoredLedger::open(dir.path()).1, []);
    assert!(!folder.path().exists());
}

#[test]
fn reports_come_again_until_they_are_taken_and_the_folder_stays_so_long() {
    let dir = tempfile::tempdir().unwrap();
    let (mut stored, _) = StoredLedger::open(dir.path());
    stored.start(1);
    let events = |stored: &StoredLedger| {
        stored.ledger.reports(key(1)).into_iter().map(|report| report.event).collect::<Vec<_>>()
    };
    let started = JobEvent::Launched { at: TimeMs(1_000) };
    let over = JobEvent::Ended(PartEndReport {
        at: TimeMs(2_000),
        how: EndKind::Exited,
        exit: ExitStatus { code: 3, signal: 0 },
        text: None,
        usage: Usage { max_rss_kib: 10, user_ms: 20, system_ms: 0, gpu: None, energy_j: None },
        drain: None,
        checkpoint: None,
        ran_ms: Some(1000),
        training: None,
        script_usage: None,
        delivered: Some(gpun_core::delivery::Delivered::default()),
        saved_steps: Vec::new(),
        gpu_history: None,
        cause: Some(gpun_core::moves::PartEndCause::Other),
        files: Default::default(),
    });
    assert!(events(&stored).is_empty());
    stored.ledger.running(key(1), TimeMs(1_000), 60);
    assert_eq!(events(&stored), std::slice::from_ref(&started));
    stored.ledger.start_taken(key(1));
    assert!(events(&stored).is_empty());
    stored.disk.job_dir(key(1)).write_exit(&exit(1)).unwrap();
    assert!(stored.ledger.ended(key(1), exit(1)) && !stored.ledger.ended(key(1), exit(1)));
    assert_eq!(events(&stored), std::slice::from_ref(&over));

    // If the daemon is killed here, the next one reports all events again.
    let (mut restarted, found) = StoredLedger::open(dir.path());
    assert_eq!(found, [(key(1), OVER)]);
    assert_eq!(events(&restarted), [started.clone(), over.clone()]);
    restarted.ledger.exit_taken(key(1));
    assert!(events(&restarted).is_empty());
    assert_eq!(restarted.ledger.view.held[&key(1)].stage, Stage::Ended { settled: true });
    restarted.ledger.nothing_taken();
    assert_eq!(events(&restarted), [started, over], "a new stream");
    assert_eq!(restarted.ledger.view.held[&key(1)].stage, Stage::Ended { settled: false });

    // The first process still waits for its supervisor to leave.
    stored.ledger.exit_taken(key(1));
    assert_eq!(stored.ledger.view.held[&key(1)].stage, Stage::Ended { settled: false });
    stored.ledger.closed(key(1));
    assert_eq!(stored.ledger.view.held[&key(1)].stage, Stage::Ended { settled: true });
}

#[test]
fn a_forgotten_attempt_never_comes_back_by_an_older_document() {
    let dir = tempfile::tempdir().unwrap();
    let (mut stored, _) = StoredLedger::open(dir.path());
    stored.start(2);
    stored.ledger.ended(key(2), exit(2));
    let aside = stored.forget(2, 500).unwrap();
    assert!(aside.exists() && !stored.disk.job_dir(key(2)).path().exists());
    assert!(!stored.ledger.accept(launch(2)) && !stored.ledger.accept(launch(1)), "past");
    assert!(stored.ledger.accept(launch(3)));
    assert!(stored.forget(3, 500).is_none(), "nothing of it was on disk");
    drop(stored);

    let (mut restarted, found) = StoredLedger::open(dir.path());
    assert!(found.is_empty() && aside.exists(), "the trash is emptied apart from the ledger");
    assert!(!restarted.desire(&document(499, &[(2, None)]), 0));
    assert!(restarted.ledger.view.missing.is_empty());
    assert!(restarted.desire(&document(500, &[(3, None)]), 77));
    assert_eq!(restarted.ledger.view.missing[&key(3)], 77);
    assert!(restarted.desire(&document(501, &[(3, None)]), 99));
    assert_eq!(restarted.ledger.view.missing[&key(3)], 77, "since the first time");
    restarted.ledger.defer(&[key(3).job].into());
    assert!(restarted.ledger.view.missing.is_empty(), "a deferred launch has no deadline");
    assert!(restarted.desire(&document(501, &[(3, None)]), 100));
    assert_eq!(restarted.ledger.view.missing[&key(3)], 100, "until a document no longer defers it");
    restarted.ledger.accept(launch(3));
    restarted.desire(&document(502, &[(3, None)]), 100);
    assert!(restarted.ledger.view.missing.is_empty());
}

#[test]
fn an_attempt_without_a_supervisor_is_given_up_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (mut stored, _) = StoredLedger::open(dir.path());
    let cause = Some(Cause::Missing);
    let reason = "nothing here".to_owned();
    let exit = stored.ledger.give_up(key(1), cause, ExitKind::NodeFailed, reason, TimeMs(5));
    stored.disk.write_end(key(1), &exit, &stored.ledger.saved(key(1)).unwrap()).unwrap();
    let told = stored.ledger.reports(key(1));
    assert!(
        matches!(&told[..], [JobReport { event: JobEvent::Ended(e), .. }] if e.how == EndKind::Lost && e.at == TimeMs(5))
    );
    let (restarted, found) = StoredLedger::open(dir.path());
    assert_eq!(found, [(key(1), OVER)]);
    assert_eq!(restarted.ledger.reports(key(1)), told);
    let mode = fs::metadata(restarted.disk.job_dir(key(1)).path()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[test]
fn other_things_in_the_folder_are_left_alone_and_torn_files_do_not_stop_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let (mut stored, _) = StoredLedger::open(dir.path());
    stored.start(1);
    let folder = stored.disk.job_dir(key(1));
    fs::write(folder.path().join("agent.json"), "{\"wish\":").unwrap();
    fs::write(dir.path().join("floor.json"), "").unwrap();
    let other = dir.path().join("jobs/lost+found");
    fs::create_dir(&other).unwrap();
    let (restarted, found) = StoredLedger::open(dir.path());
    assert_eq!(found, [(key(1), STARTED)]);
    assert_eq!(restarted.ledger.view.held[&key(1)].wish, Instructions::default());
    assert!(other.exists());
}
