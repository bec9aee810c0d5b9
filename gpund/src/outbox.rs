//! Sends the pending uploads of ended sealed jobs to the depot, each by a child process, until the depot has all of
//! them. See ADR 0021.
//!
//! A pending upload that the depot cannot take stays for 14 days. It is the only copy of a job's results, so it never
//! gives way. But while all pending uploads together take more of the disk than one job may, their users start no job
//! on this node.
//!
//! Senders run under the owner's caps. The kernel kills a sender whose lists of files exceed that memory. Its pending
//! upload is then sent without a memory limit, one such pending upload at a time, because the results would otherwise
//! be lost on a machine that stays full.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;

use gpun_core::MemoryMib;
use tokio::process::Command;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use crate::container::helpers::HelperGroup;
use crate::launch::pending_upload::{PendingUpload, UploadMark};
use crate::shim::workspace::{SENT_PART, send_command, was_killed};
use crate::sys::{raw, tree};

const SENDERS_MAX: usize = 8;

/// The pause after a round that left something. It doubles while rounds send nothing.
const RETRY_FIRST: Duration = Duration::from_millis(500);

/// The longest pause between two rounds. It is short because a user's `gpun workspace pull` waits for the next round.
const RETRY_LONGEST: Duration = Duration::from_secs(15);

const MEASURE_INTERVAL: Duration = Duration::from_secs(60);

/// A node's outbox.
pub struct Outbox {
    pub node_dir: PathBuf,
    /// The path of the `gpund-shim` program.
    pub shim: PathBuf,
    /// The node's control group.
    pub cgroup_parent: String,
    /// The share of the disk that a job may take.
    pub disk_percent: u32,
    /// Notified when a job has ended.
    pub job_ended: Arc<Notify>,
}

/// The schedule of one pending upload's rounds.
struct UploadTries {
    /// The time of the next round, or `None` while a round runs.
    next: Option<Instant>,
    pause: Duration,
    group: HelperGroup,
    /// The last error, which is logged only once.
    last_error: String,
}

/// How a round ended.
struct RoundEnd {
    has_advanced: bool,
    was_killed: bool,
    /// The sender's error message, or empty.
    error: String,
}

impl Outbox {
    /// Sends pending uploads as they appear, and never returns. `owners_cap` returns `caps.disk` of the policy in
    /// force.
    pub async fn keep_sending(self, owners_cap: impl Fn() -> Option<MemoryMib>) {
        let mut uploads: BTreeMap<PendingUpload, UploadTries> = BTreeMap::new();
        let mut rounds = JoinSet::new();
        let mut measured = Instant::now();
        loop {
            let present = PendingUpload::all(&self.node_dir);
            uploads.retain(|upload, state| state.next.is_none() || upload.path().exists());
            if !present.is_empty() && measured.elapsed() > MEASURE_INTERVAL {
                measured = Instant::now();
                self.limit_size(present.clone(), owners_cap());
            }
            for upload in present {
                uploads.entry(upload).or_insert_with(UploadTries::new);
            }
            for (upload, group) in begin_due_rounds(&mut uploads, Instant::now()) {
                rounds.spawn(run_round(self.shim.clone(), self.cgroup_parent.clone(), upload, group));
            }
            let pause = if uploads.is_empty() { RETRY_LONGEST } else { RETRY_FIRST };
            tokio::select! {
                () = self.job_ended.notified() => {}
                () = sleep(pause) => {}
                Some(Ok((upload, end))) = rounds.join_next() => {
                    if let Some(state) = uploads.get_mut(&upload) {
                        state.note_round(&upload, end);
                    }
                }
            }
        }
    }

    /// Measures the pending uploads in the background, and marks them while they exceed the limit.
    fn limit_size(&self, uploads: Vec<PendingUpload>, owners_cap: Option<MemoryMib>) -> Option<JoinHandle<()>> {
        let disk = gpun_disk::account_of(&self.node_dir).ok()?;
        let share = disk.size / 100 * u64::from(self.disk_percent);
        let limit = share.min(owners_cap.map_or(u64::MAX, |cap| cap.0.saturating_mul(1 << 20)));
        Some(spawn_blocking(move || mark_if_over(&uploads, limit)))
    }
}

/// Marks the rounds that may begin as running, and returns them.
fn begin_due_rounds(
    uploads: &mut BTreeMap<PendingUpload, UploadTries>,
    now: Instant,
) -> Vec<(PendingUpload, HelperGroup)> {
    let mut running: Vec<HelperGroup> =
        uploads.values().filter(|state| state.next.is_none()).map(|state| state.group).collect();
    // The pending upload that has been due longest is first, so those that keep failing do not hold up a new one for
    // long.
    let mut due: Vec<_> = uploads.iter_mut().filter(|(_, state)| state.next.is_some_and(|at| at <= now)).collect();
    due.sort_by_key(|(_, state)| state.next);
    let mut begun = Vec::new();
    for (upload, state) in due {
        let is_second_large = state.group == HelperGroup::Large && running.contains(&HelperGroup::Large);
        if running.len() < SENDERS_MAX && !is_second_large {
            state.next = None;
            running.push(state.group);
            begun.push((upload.clone(), state.group));
        }
    }
    begun
}

impl UploadTries {
    fn new() -> Self {
        Self { next: Some(Instant::now()), pause: RETRY_FIRST, group: HelperGroup::Small, last_error: String::new() }
    }

    /// Schedules the next round after one has ended.
    fn note_round(&mut self, upload: &PendingUpload, end: RoundEnd) {
        let path = upload.path().display();
        let attempt = upload.path().file_name().unwrap_or_default();
        let _transfer = tracing::info_span!("transfer", job = %attempt.display()).entered();
        if end.was_killed && self.group == HelperGroup::Small {
            tracing::warn!(%path, "the sender of a job's files was killed; retrying without a memory limit");
            self.group = HelperGroup::Large;
        }
        if end.has_advanced {
            self.pause = RETRY_FIRST;
        }
        self.next = Some(Instant::now() + self.pause);
        self.pause = RETRY_LONGEST.min(self.pause * 2);
        if !end.error.is_empty() && end.error != self.last_error {
            tracing::warn!(%path, why = end.error, "cannot send a job's files; retrying later");
        }
        self.last_error = end.error;
    }
}

async fn run_round(
    shim: PathBuf,
    cgroup_parent: String,
    upload: PendingUpload,
    group: HelperGroup,
) -> (PendingUpload, RoundEnd) {
    let end = match run_sender(&shim, &cgroup_parent, &upload, group).await {
        Ok(output) => RoundEnd {
            has_advanced: output.status.code() == Some(SENT_PART.into()),
            was_killed: was_killed(output.status),
            error: String::from_utf8_lossy(&output.stderr).trim_end().to_owned(),
        },
        Err(error) => RoundEnd { has_advanced: false, was_killed: false, error: error.to_string() },
    };
    (upload, end)
}

async fn run_sender(
    shim: &Path,
    cgroup_parent: &str,
    upload: &PendingUpload,
    group: HelperGroup,
) -> io::Result<Output> {
    let mut command = send_command(shim, upload, Duration::ZERO, cgroup_parent, group)?;
    raw::die_with_parent(&mut command);
    Command::from(command).output().await
}

fn mark_if_over(uploads: &[PendingUpload], limit: u64) {
    let total = uploads.iter().map(|upload| tree::bytes_below(upload.path())).fold(0, u64::saturating_add);
    for upload in uploads {
        let mark = UploadMark::OverLimit;
        if let Err(error) = if total > limit { upload.set_mark(mark) } else { upload.clear_mark(mark) } {
            tracing::debug!(path = %upload.path().display(), %error, "cannot mark a pending upload; it may have been sent");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::SystemTime;

    use gpun_proto::pb::DepotOccasion;

    use super::*;
    use crate::launch::folder::JobDir;
    use crate::shim::workspace::send_upload;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Returns the pending upload of a job that has written 1 MiB and ended `age` ago. Its depot is out of reach.
    fn upload(node_dir: &Path, job: u32, age: Duration) -> PendingUpload {
        let dir = JobDir::new(node_dir.join(format!("jobs/{job}.1")));
        fs::create_dir_all(dir.workspace()).unwrap();
        fs::create_dir_all(node_dir.join("trash")).unwrap();
        fs::write(dir.workspace().join("result"), vec![1; 1 << 20]).unwrap();
        let mut spec = crate::launch::testing::spec();
        spec.depot = node_dir.join("depot.sock");
        PendingUpload::prepare(&dir, &spec).unwrap();
        let upload = PendingUpload::pack(&dir, DepotOccasion::Ended).unwrap();
        let ending = File::open(upload.path().join(DepotOccasion::Ended.as_str_name())).unwrap();
        ending.set_modified(SystemTime::now() - age).unwrap();
        upload
    }

    fn stays_after_a_round(upload: &PendingUpload) -> bool {
        let _ = send_upload(upload.path(), Duration::ZERO, |_| {});
        upload.path().exists()
    }

    #[test]
    fn unsent_results_stay_for_fourteen_days_and_beyond_the_owners_cap_stop_their_users_jobs() {
        let node = tempfile::tempdir_in("/dev/shm").unwrap();
        let uploads =
            [(1, 14 * 24 + 1), (2, 14 * 24 - 1), (3, 2)].map(|(job, hours)| upload(node.path(), job, HOUR * hours));
        assert_eq!(uploads.each_ref().map(stays_after_a_round), [false, true, true]);

        let outbox = Outbox {
            node_dir: node.path().into(),
            shim: PathBuf::new(),
            cgroup_parent: String::new(),
            disk_percent: 100,
            job_ended: Arc::default(),
        };
        let uid = uploads[1].attempt().unwrap().uid;
        for (cap, is_over) in [(Some(MemoryMib(1)), true), (None, false)] {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async { outbox.limit_size(PendingUpload::all(node.path()), cap).unwrap().await.unwrap() });
            assert_eq!([uid, uid + 1].map(|uid| PendingUpload::is_user_over_limit(node.path(), uid)), [is_over, false]);
            assert!(uploads[1..].iter().all(stays_after_a_round));
        }
    }

    #[test]
    fn uploads_whose_senders_were_killed_go_without_a_memory_limit_one_at_a_time() {
        let upload = |number: usize| PendingUpload::at(format!("/outbox/{number}").into());
        let mut uploads: BTreeMap<_, _> =
            (0..=SENDERS_MAX).map(|number| (upload(number), UploadTries::new())).collect();
        let later = Instant::now() + Duration::from_secs(3600);
        assert_eq!(begin_due_rounds(&mut uploads, later).len(), SENDERS_MAX);
        assert_eq!(begin_due_rounds(&mut uploads, later), []);
        for killed in [upload(0), upload(1)] {
            let end = RoundEnd { has_advanced: false, was_killed: true, error: String::new() };
            uploads.get_mut(&killed).unwrap().note_round(&killed, end);
        }
        let expected = [(upload(SENDERS_MAX), HelperGroup::Small), (upload(0), HelperGroup::Large)];
        assert_eq!(begin_due_rounds(&mut uploads, later), expected);
        uploads.remove(&upload(2));
        assert_eq!(begin_due_rounds(&mut uploads, later), []);
        uploads.remove(&upload(0));
        assert_eq!(begin_due_rounds(&mut uploads, later), [(upload(1), HelperGroup::Large)]);
    }
}
