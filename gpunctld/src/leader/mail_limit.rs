//! Keeps jobs and nodes from flooding a user with mail. A new leader counts from zero.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use gpun_core::{JobId, notice::Notice};

const HOUR: Duration = Duration::from_secs(3600);

/// Most messages about Slurm's events that one user's jobs may send in an hour.
const HOURLY_MAX: u32 = 500;

/// The same for each kind of notice. Kinds are counted apart, so that many moves do not hide a warning.
const HOURLY_NOTICES_MAX: u32 = 10;

/// Counts each user's messages in the current hour. All users share the hour, which begins with its first message.
#[derive(Debug, Default)]
pub(super) struct MailLimit {
    hour_start: Option<Instant>,
    counts: BTreeMap<(u32, Option<Notice>), u32>,
    quiet_until: BTreeMap<(JobId, Notice), Instant>,
}

impl MailLimit {
    /// Counts a message, and returns true if it may be sent.
    pub(super) fn admit(&mut self, uid: u32, notice: Option<(JobId, Notice)>, now: Instant) -> bool {
        if self.hour_start.is_none_or(|start| now.duration_since(start) > HOUR) {
            self.hour_start = Some(now);
            self.counts.clear();
            self.quiet_until.retain(|_, until| now < *until);
        }
        if notice.and_then(|key| self.quiet_until.get(&key)).is_some_and(|until| now < *until) {
            return false;
        }
        let kind = notice.map(|(_, kind)| kind);
        let max = if kind.is_some() { HOURLY_NOTICES_MAX } else { HOURLY_MAX };
        let count = self.counts.entry((uid, kind)).or_default();
        *count += 1;
        if *count == max + 1 {
            tracing::warn!(
                uid,
                ?kind,
                "a user's jobs sent {max} mails within an hour; dropping further ones for the rest of the hour"
            );
        }
        if *count > max {
            return false;
        }
        if let Some((job, kind)) = notice {
            self.quiet_until.insert((job, kind), now + quiet_time(kind));
        }
        true
    }
}

/// Returns for how long a job does not repeat a notice. The time is short where a missed notice costs the job.
fn quiet_time(notice: Notice) -> Duration {
    match notice {
        Notice::Held | Notice::IdleGpusEnd => HOUR / 4,
        Notice::Moved | Notice::RolledBack | Notice::Asleep | Notice::IdleGpus => HOUR * 6,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_sends_so_much_and_no_more() {
        let mut limit = MailLimit::default();
        let now = Instant::now();
        let count = (0..HOURLY_MAX + 10).filter(|_| limit.admit(7, None, now)).count();
        assert_eq!(count, HOURLY_MAX as usize);
        assert!(limit.admit(8, None, now), "others may");
        assert!(limit.admit(7, None, now + Duration::from_secs(3601)));
    }

    #[test]
    fn notices_are_few_and_crowd_out_nothing_else() {
        // A notice comes each minute, from some jobs in turn. Each row has the jobs, the minutes and the mails.
        for (kind, jobs, minutes, wanted) in
            [(Notice::Asleep, 1, 24 * 60, 4), (Notice::Held, 1, 60, 4), (Notice::Moved, 60, 60, 10)]
        {
            let mut limit = MailLimit::default();
            let start = Instant::now();
            let at = |minute: u32| start + HOUR / 60 * minute;
            let sent = (0..minutes).filter(|minute| limit.admit(7, Some((JobId(minute % jobs), kind)), at(*minute)));
            assert_eq!(sent.count(), wanted, "{kind:?}");
            assert!(limit.admit(7, None, at(minutes)));
            assert!(limit.admit(7, Some((JobId(0), Notice::IdleGpusEnd)), at(minutes)));
        }
    }
}
