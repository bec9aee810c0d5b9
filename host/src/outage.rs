//! Measures for how long retries have failed, so that a deadline for them counts from the failure.
//!
//! A deadline that counts from the last reply, or from the start of a long transfer, may have passed by the time
//! something breaks. Nothing is then retried at all.

use std::time::{Duration, Instant};

/// A series of failed tries, which begins when the first of them has failed.
#[derive(Debug, Default)]
pub struct Outage {
    since: Option<Instant>,
}

impl Outage {
    /// Notes a failed try, and returns for how long the outage has lasted. That is zero at the first failure.
    pub fn note_failure(&mut self) -> Duration {
        let now = Instant::now();
        now - *self.since.get_or_insert(now)
    }

    /// Notes a reply or other progress. The next failure begins a new outage.
    pub fn end(&mut self) {
        self.since = None;
    }
}

#[cfg(test)]
mod tests {
    use std::thread::sleep;

    use super::*;

    #[test]
    fn an_outage_begins_with_its_first_failure() {
        let pause = Duration::from_millis(2);
        let mut outage = Outage::default();
        for _ in 0..2 {
            sleep(pause);
            assert_eq!(outage.note_failure(), Duration::ZERO);
            sleep(pause);
            assert!(outage.note_failure() >= pause);
            outage.end();
        }
    }
}
