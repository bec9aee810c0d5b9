//! Records when an attempt was suspended, cut off or paused for a full disk. A checkpoint's run time leaves that out,
//! because it counts against the time limit after a restore.

use gpun_host::log::Discard as _;
use serde::{Deserialize, Serialize};

use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};

/// The start and end of each pause, in Unix milliseconds. A total would not do, because a job can be paused between
/// its dump and the end of the upload.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Pauses(Vec<(u64, Option<u64>)>);

impl Pauses {
    pub(crate) fn read(dir: &JobDir) -> Self {
        read_json(&dir.entry(JobEntry::Pauses)).unwrap_or_default()
    }

    pub(crate) fn record(&mut self, dir: &JobDir, is_paused: bool, now_ms: u64) {
        match (self.0.last_mut(), is_paused) {
            (Some((_, end_ms @ None)), false) => *end_ms = Some(now_ms),
            (None | Some((_, Some(_))), true) => self.0.push((now_ms, None)),
            _ => return,
        }
        write_json(&dir.entry(JobEntry::Pauses), self, false).warn_err("cannot record the job's pause");
    }

    pub(crate) fn total_ms_before(&self, at_ms: u64) -> u64 {
        self.0.iter().map(|(start_ms, end_ms)| end_ms.unwrap_or(at_ms).min(at_ms).saturating_sub(*start_ms)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pauses_before_a_checkpoint_count() {
        let temp = tempfile::tempdir().unwrap();
        let dir = JobDir::new(temp.path().to_owned());
        let mut pauses = Pauses::read(&dir);
        for (is_paused, now_ms) in [(false, 5), (true, 10), (true, 15), (false, 20), (false, 25), (true, 30)] {
            pauses.record(&dir, is_paused, now_ms);
        }
        assert_eq!([9, 12, 29, 35].map(|at_ms| Pauses::read(&dir).total_ms_before(at_ms)), [0, 2, 10, 15]);
    }
}
