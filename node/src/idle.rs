//! Detects idle sessions. A session is idle while it has no step, uses less than 1 % of a CPU, and does no GPU work.
//!
//! It is *unused* while it does no work and gets no input from a person, whether or not it has steps.

/// The share of a CPU from which a session works, in percent.
const WORK_PERCENT: u64 = 1;

/// The same for a session with a connection, which has to answer the polls of open tabs. JupyterLab takes about
/// 0.35 % for each.
const CONNECTED_WORK_PERCENT: u64 = 5;

/// Counters of an attempt's work since its start. The daemon reads them every [`look_every_ms`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// CPU time, in microseconds.
    pub cpu_us: u64,
    /// A count that grows while its GPUs are used.
    pub gpu: u64,
}

/// Returns the interval between readings of [`Work`]: a quarter of `idle_s`, between a second and a minute.
pub(crate) fn look_every_ms(idle_s: u64) -> u64 {
    idle_s.saturating_mul(250).clamp(1000, 60_000)
}

/// The idle timer of one session. It is not stored on disk, so it starts again when the daemon restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Idleness {
    /// The last reading, and its time.
    last: Option<(Work, u64)>,
    /// When the session was last seen in use.
    used_ms: u64,
    /// Whether the session has had a step since the last reading.
    had_step: bool,
    /// When the session last worked or got input.
    active_ms: u64,
    /// The time of the last reading, if that found no work.
    quiet_ms: Option<u64>,
    /// Saving the session has failed, and nothing has happened in it since.
    is_unsavable: bool,
}

impl Idleness {
    /// Restarts the timer, because the session has a step.
    pub fn in_use(&mut self, now_ms: u64) {
        self.used_ms = now_ms;
        self.had_step = true;
    }

    /// Notes work, or a person's input.
    pub(crate) fn note_activity(&mut self, now_ms: u64) {
        self.active_ms = now_ms;
        self.is_unsavable = false;
    }

    /// An unsavable session is not offered again before it has been used.
    pub(crate) fn set_unsavable(&mut self, is_unsavable: bool) {
        self.is_unsavable = is_unsavable;
    }

    /// Returns true if the readings cover `yield_s` without work or input, up to now.
    pub(crate) fn is_unused(&self, yield_s: u64) -> bool {
        let due_ms = self.active_ms.saturating_add(yield_s.saturating_mul(1000));
        !self.is_unsavable && self.quiet_ms.is_some_and(|quiet_ms| quiet_ms >= due_ms)
    }

    /// Records a reading, and returns true once for each span of `idle_s` without use.
    ///
    /// `saved_ms` is the last time at which a checkpoint was running. If that was since the previous reading, the CPU
    /// time may be the checkpoint's and does not restart the timer.
    pub fn is_over(&mut self, work: Work, saved_ms: Option<u64>, idle_s: u64, now_ms: u64) -> bool {
        let Some((before, at_ms)) = self.last.replace((work, now_ms)) else {
            self.used_ms = now_ms;
            self.note_activity(now_ms);
            return false;
        };
        let was_saved = saved_ms.is_some_and(|saved_ms| saved_ms >= at_ms);
        // 1 % of a CPU is 10 microseconds in each millisecond.
        let percent_us = now_ms.saturating_sub(at_ms).saturating_mul(10);
        let cpu_us = work.cpu_us.abs_diff(before.cpu_us);
        let computes = cpu_us >= percent_us.saturating_mul(WORK_PERCENT);
        let active_percent = if std::mem::take(&mut self.had_step) { CONNECTED_WORK_PERCENT } else { WORK_PERCENT };
        if work.gpu == before.gpu && cpu_us < percent_us.saturating_mul(active_percent) {
            self.quiet_ms = Some(now_ms);
        } else {
            self.quiet_ms = None;
            if !was_saved {
                self.note_activity(now_ms);
            }
        }
        if work.gpu != before.gpu || (computes && !was_saved) {
            self.used_ms = now_ms;
        }
        let is_over = !computes && now_ms.saturating_sub(self.used_ms) >= idle_s.saturating_mul(1000);
        if is_over {
            self.used_ms = now_ms;
        }
        is_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is a minute: `.` nothing, `c` 1 % of a CPU, `l` a little less, `g` GPU work, `s` a step, `k` a
    /// checkpoint.
    #[test]
    fn a_session_is_idle_after_three_minutes_without_any_use() {
        let rows = [
            ("........", vec![3, 6]),
            (".lll", vec![3]),
            ("..c....", vec![5]),
            ("...g...", vec![6]),
            ("..s.s...", vec![7]),
            (".k.k.", vec![4]),
            (".cccccc", vec![]),
        ];
        for (minutes, right) in rows {
            let mut idleness = Idleness::default();
            let mut work = Work::default();
            let mut saved_ms = None;
            let mut found = Vec::new();
            for (minute, activity) in (0_u64..).zip(minutes.chars()) {
                let now_ms = minute * 60_000;
                match activity {
                    'c' => work.cpu_us += 600_000,
                    'l' => work.cpu_us += 599_999,
                    'g' => work.gpu += 1,
                    's' => idleness.in_use(now_ms),
                    'k' => {
                        work.cpu_us += 9_000_000;
                        saved_ms = Some(now_ms - 1);
                    }
                    _ => {}
                }
                if idleness.is_over(work, saved_ms, 180, now_ms) {
                    found.push(minute);
                }
            }
            assert_eq!(found, right, "{minutes}");
        }
    }
}
