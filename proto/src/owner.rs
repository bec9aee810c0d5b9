//! Reads a node's answer to its owner, in the same way for `gpun status` and the dashboard.

use crate::pb::OwnerAnswer;

/// Jobs' files of less than this size are not worth a mention in a forecast.
const NOTABLE_FILE_BYTES: u64 = 1 << 30;

impl OwnerAnswer {
    /// Returns how many seconds a drain would take now. Returns `None` if no job would delay it, and while a drain
    /// dumps jobs.
    pub fn drain_forecast_s(&self) -> Option<u64> {
        if self.guests.iter().any(|guest| guest.has_released_gpus || guest.dumped_bytes > 0) {
            return None;
        }
        self.drain_ms.filter(|ms| *ms > 0).map(|ms| ms.div_ceil(1000))
    }

    /// Returns the size of the jobs' files that would be stored after a drain, unless it is small.
    pub fn notable_file_bytes(&self) -> Option<u64> {
        let bytes = self.guests.iter().map(|guest| guest.file_bytes).fold(0, u64::saturating_add);
        if bytes >= NOTABLE_FILE_BYTES { Some(bytes) } else { None }
    }
}
