//! Holds back the end of a sealed training that has left, until the depot has its last save.
//!
//! The job's supervisor tries to send the save, and leaves it undelivered in the exit record if that fails. The daemon then
//! waits for its [outbox](crate::outbox) as long as a [dump](super::waiting_dump) would. Until the end is reported, the job
//! does not start again from an older save.

use std::time::{Duration, Instant};

use gpun_depot::turn::transfers_in;
use gpun_node::phase::ExitRecord;
use gpun_node::training::TrainingStatus;
use gpun_proto::pb::DepotOccasion;

use super::waiting_dump::{Obstacle, may_wait, next_pause};
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::pending_upload::PendingUpload;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the reason why a save does not count, given why its files have not arrived.
pub(crate) fn late_reason(why: &str) -> String {
    format!("it counts only if all the job's files reach the depot before its next start, and so far {why}")
}

pub(crate) fn has_left_with_save(dir: &JobDir) -> bool {
    dir.entry(JobEntry::BeforeUpload).exists()
}

/// Returns the state of a job's training if its end has to wait for a save.
pub(crate) fn unsent<'a>(dir: &JobDir, exit: &'a mut ExitRecord) -> Option<&'a mut TrainingStatus> {
    let status = exit.training.as_deref_mut().filter(|status| status.undelivered.is_some());
    status.filter(|_| has_left_with_save(dir))
}

/// Returns true if a job's last save has met an [`Obstacle`], and is not being sent now.
pub(crate) fn awaits_depot(dir: &JobDir) -> bool {
    let upload = PendingUpload::packed(dir);
    has_left_with_save(dir)
        && upload.has_waited()
        && transfers_in(upload.path()).all(|transfer| transfer.turn.is_none())
}

/// Waits until the depot has the [`unsent`] save or it is given up, and records which.
pub(crate) async fn await_delivery(dir: &JobDir, status: &mut TrainingStatus) {
    let Some(save) = status.undelivered else { return };
    let unsaved = Duration::from_secs(save.ran_s.saturating_sub(status.saved.map_or(0, |saved| saved.ran_s)));
    let result = await_upload(dir, unsaved).await;
    status.record_delivery(save, result.map_err(|why| late_reason(&why)));
}

async fn await_upload(dir: &JobDir, unsaved: Duration) -> Result<(), String> {
    let upload = PendingUpload::packed(dir);
    let mut last = (None, Instant::now());
    while upload.path().exists() {
        // The depot takes such files only after the job's end.
        if upload.occasion().is_ok_and(|occasion| occasion != DepotOccasion::Evicted) {
            return Err("they wait on a machine that has restarted before they were safe on its disk".to_owned());
        }
        let refusal = upload.refusal();
        let is_sending = transfers_in(upload.path()).any(|transfer| transfer.turn.is_some());
        let obstacle = (!is_sending).then_some(if refusal.is_some() { Obstacle::NoRoom } else { Obstacle::Absent });
        if obstacle != last.0 {
            last = (obstacle, Instant::now());
        }
        if !may_wait(dir) {
            return Err(refusal.unwrap_or_else(|| "they have not arrived".to_owned()));
        }
        if obstacle.is_some_and(|obstacle| next_pause(obstacle, last.1.elapsed(), unsaved).is_none()) {
            return Err(refusal.unwrap_or_else(|| "the depot has not answered".to_owned()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use gpun_node::training::CommittedSave;

    use super::*;
    use crate::checkpoint::saving::waiting_dump::forbid;
    use crate::launch::testing::spec;

    #[tokio::test]
    async fn a_save_counts_once_its_upload_is_gone_and_is_given_up_only_with_a_reason() {
        type Fate = fn(&JobDir, &PendingUpload);
        let arrives: Fate = |_, upload| fs::remove_dir_all(upload.path()).unwrap();
        let is_forbidden: Fate = |dir, upload| upload.note_refusal(Some("no room")).and_then(|()| forbid(dir)).unwrap();
        let is_torn: Fate =
            |_, upload| fs::remove_file(upload.path().join(DepotOccasion::Evicted.as_str_name())).unwrap();
        for (fate, failure) in [(arrives, None), (is_forbidden, Some("no room")), (is_torn, Some("restarted"))] {
            let node = tempfile::tempdir().unwrap();
            let dir = JobDir::new(node.path().join("jobs/7.2"));
            PendingUpload::prepare(&dir, &spec()).unwrap();
            let upload = PendingUpload::pack(&dir, DepotOccasion::Evicted).unwrap();
            let save = CommittedSave { step: 9, fits: 1, ran_s: 5, bytes: 1, took_ms: 1 };
            let mut status = TrainingStatus { undelivered: Some(save), ..TrainingStatus::default() };
            {
                let mut waiting = std::pin::pin!(await_delivery(&dir, &mut status));
                tokio::time::timeout(Duration::ZERO, &mut waiting).await.unwrap_err();
                fate(&dir, &upload);
                waiting.await;
            }
            assert_eq!((status.saved, status.undelivered), (failure.is_none().then_some(save), None));
            assert!(status.failure.unwrap_or_default().contains(failure.unwrap_or_default()));
        }
    }
}
