//! Detects idle sessions. A session is idle while it has no step, uses less than 1 % of a CPU, and does no GPU work.

/// Counters of an attempt's work since its start. The daemon reads them every [`look_every_ms`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// CPU time, in microseconds.
    pub cpu_us: u64,
    /// A count that grows while its GPUs are used.
    pub gpu: u64,
}

/// Returns the interval between readings of [`Work`]: a quarter of `idle_s`, between a second and a minute.
pub fn look_every_ms(idle_s: u64) -> u64 {
    idle_s.saturating_mul(250).clamp(1000, 60_000)
}

/// The idle timer of one session. It is not stored on disk, so it starts again when the daemon restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Idleness {
    /// The last reading, and its time.
    last: Option<(Work, u64)>,
    /// When the session was last seen in use.
    used_ms: u64,
}

impl Idleness {
    /// Restarts the timer.
    pub fn in_use(&mut self, now_ms: u64) {
        self.used_ms = now_ms;
    }

    /// Records a reading, and returns true once for each span of `idle_s` without use.
    ///
    /// `saved_ms` is the last time at which a checkpoint was running. If that was since the previous reading, the CPU
    /// time may be the checkpoint's and does not restart the timer.
    pub fn is_over(&mut self, work: Work, saved_ms: Option<u64>, idle_s: u64, now_ms: u64) -> bool {
        let Some((before, at_ms)) = self.last.replace((work, now_ms)) else {
            self.used_ms = now_ms;
            return false;
        };
        let was_saved = saved_ms.is_some_and(|saved_ms| saved_ms >= at_ms);
        // 1 % of a CPU is 10 microseconds in each millisecond.
        let idle_cpu_us = now_ms.saturating_sub(at_ms).saturating_mul(10);
        let computes = work.cpu_us.abs_diff(before.cpu_us) >= idle_cpu_us;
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
