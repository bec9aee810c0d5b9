//! When a session is idle: it has no step, uses less than 1 % of a CPU, and does no work on a GPU.

/// What an attempt has done since it started. The node's shell reads it every [`look_every_ms`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// CPU time, in microseconds.
    pub cpu_us: u64,
    /// A count that grows while its GPUs are used.
    pub gpu: u64,
}

/// How often [`Work`] is read of a session that sleeps after so many seconds.
pub fn look_every_ms(idle_s: u64) -> u64 {
    idle_s.saturating_mul(250).clamp(1000, 60_000)
}

/// What is known of one session. It is not kept on disk: after a restart the wait begins again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Idleness {
    /// The last reading, and its time.
    last: Option<(Work, u64)>,
    /// When it was last seen to be in use.
    used_ms: u64,
}

impl Idleness {
    /// It has a step.
    pub fn in_use(&mut self, now_ms: u64) {
        self.used_ms = now_ms;
    }

    /// Takes a reading. True once for each span of `idle_s` without use. The time that a checkpoint takes of the job's CPUs, if one
    /// was under way at or after `saved_ms`, is no work.
    pub fn is_over(&mut self, work: Work, saved_ms: Option<u64>, idle_s: u64, now_ms: u64) -> bool {
        let Some((before, at_ms)) = self.last.replace((work, now_ms)) else {
            self.used_ms = now_ms;
            return false;
        };
        let was_saved = saved_ms.is_some_and(|saved_ms| saved_ms >= at_ms);
        let computes = work.cpu_us.abs_diff(before.cpu_us) >= now_ms.saturating_sub(at_ms).saturating_mul(10);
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

    /// One reading a minute: `.` nothing, `c` 1 % of a CPU, `l` a little less, `g` GPU work, `s` a step, `k` a checkpoint.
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
            let (mut idleness, mut work, mut saved_ms) = (Idleness::default(), Work::default(), None);
            let is_over = |(minute, what): &(u64, char)| {
                let now_ms = minute * 60_000;
                match what {
                    'c' => work.cpu_us += 600_000,
                    'l' => work.cpu_us += 599_999,
                    'g' => work.gpu += 1,
                    's' => idleness.in_use(now_ms),
                    'k' => (work.cpu_us, saved_ms) = (work.cpu_us + 9_000_000, Some(now_ms - 1)),
                    _ => {}
                }
                idleness.is_over(work, saved_ms, 180, now_ms)
            };
            let found: Vec<u64> = (0..).zip(minutes.chars()).filter(is_over).map(|(minute, _)| minute).collect();
            assert_eq!(found, right, "{minutes}");
        }
    }
}
