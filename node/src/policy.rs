//! What an owner's policy means at one moment: what takes no new job, and which jobs leave.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::TimeMs;
use gpun_core::lending::InForce;

use crate::agent::Key;

/// How long saving a job may take. It begins so long before the hours end.
pub const GRACE_S: u64 = 60;

/// Why a machine is closed that a login has taken back.
pub const WORKED_AT: &str = "somebody works at it";

/// A cause counts for so long at least: the next look is not later.
const LASTS_S: u64 = 5;

/// Where a moment lies in the machine's hours, and when that changes; none: never.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hours {
    /// Within them.
    Open(Option<TimeMs>),
    /// Outside.
    Closed(Option<TimeMs>),
}

/// What the node has seen of its owner.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sight {
    /// How many GPUs it has.
    pub gpus: u32,
    /// By position: when a process outside of the jobs last computed there.
    pub computed: BTreeMap<u32, TimeMs>,
    /// When a person last worked at the machine.
    pub worked: Option<TimeMs>,
}

/// A job on the machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenant {
    /// When it came.
    pub came: TimeMs,
    /// Its user's name.
    pub user: String,
    /// How many CPUs it has.
    pub cpus: u32,
    /// The highest number of one, where they are the machine's own.
    pub last_cpu: Option<u32>,
    /// Its memory, in MiB.
    pub memory: u64,
    /// Positions of its GPUs.
    pub gpus: BTreeSet<u32>,
    /// The offered folders that it has, by name.
    pub offers: Vec<(String, String)>,
}

/// What is to be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Why the whole machine takes no new job.
    pub closed: Option<&'static str>,
    /// The GPUs that take none.
    pub withheld: BTreeSet<u32>,
    /// The jobs that are saved and go.
    pub leaving: BTreeSet<Key>,
}

/// Decides.
pub fn decide(force: &InForce, now: TimeMs, hours: Hours, sight: &Sight, tenants: &BTreeMap<Key, Tenant>) -> Decision {
    let policy = &force.policy;
    let is_recent = |seen: &TimeMs| now < seen.plus_s(policy.quiet_s.max(LASTS_S));
    let is_worked_at = policy.reclaims_login && sight.worked.as_ref().is_some_and(is_recent);
    let is_used = |gpu: &u32| policy.reclaims_gpu && sight.computed.get(gpu).is_some_and(is_recent);
    let is_kept = |gpu: &u32| policy.gpus.as_ref().is_some_and(|lent| !lent.contains(*gpu));
    let ends_within = |seconds: u64| match hours {
        Hours::Open(end) => end.is_some_and(|end| now.plus_s(seconds) >= end),
        Hours::Closed(_) => true,
    };
    let closed = match () {
        () if matches!(hours, Hours::Closed(_)) => Some("outside of its hours"),
        () if ends_within(GRACE_S.saturating_add(policy.promise_s)) => Some("its hours end soon"),
        () => is_worked_at.then_some(WORKED_AT),
    };
    let fits = |cpus: u32, memory: u64| {
        policy.cpus.is_none_or(|most| cpus <= most) && policy.memory.is_none_or(|most| memory <= most.0)
    };
    // The controller answers for accounts, and for the sum of the jobs that it has placed under these caps.
    let is_welcome = |one: &Tenant| {
        policy.terms.takes(&one.user, true)
            && fits(one.cpus.max(one.last_cpu.map_or(0, |last| last.saturating_add(1))), one.memory)
            && !one.gpus.iter().any(is_kept)
            && one.offers.iter().all(|offer| policy.opening.offers.contains(offer))
            && policy.terms.job_time_s.is_none_or(|most| now < one.came.plus_s(most).plus_s(GRACE_S))
    };
    let mut oldest_first: Vec<_> = tenants.iter().collect();
    oldest_first.sort_by_key(|(_, one)| one.came);
    let (mut leaving, mut staying) = (BTreeSet::new(), (0_u32, 0_u64));
    for (key, one) in oldest_first {
        let is_reclaimed = (is_worked_at || one.gpus.iter().any(is_used)) && now >= one.came.plus_s(policy.promise_s);
        let with_it = (staying.0.saturating_add(one.cpus), staying.1.saturating_add(one.memory));
        let is_too_much = one.came < force.since && !fits(with_it.0, with_it.1);
        if ends_within(GRACE_S) || is_reclaimed || is_too_much || !is_welcome(one) {
            leaving.insert(*key);
        } else {
            staying = with_it;
        }
    }
    Decision { closed, withheld: (0..sight.gpus).filter(|gpu| is_used(gpu) || is_kept(gpu)).collect(), leaving }
}

#[cfg(test)]
mod tests {
    use gpun_core::MemoryMib;
    use gpun_core::lending::{Policy, Terms};

    use super::*;

    fn at(minute: u64) -> TimeMs {
        TimeMs(minute * 60_000)
    }

    /// Job 1 came at minute 10, with GPU 0; job 2 at minute 20, with GPU 1. The policy holds since minute 25.
    fn decided(
        policy: &Policy,
        minute: u64,
        hours: Hours,
        sight: &Sight,
    ) -> (Option<&'static str>, Vec<u32>, Vec<u32>) {
        let tenant = |job: u32, user: &str| {
            let (came, user, gpus) = (at(u64::from(job) * 10), user.to_owned(), [job - 1].into());
            let one = Tenant { came, user, cpus: 2, last_cpu: Some(job * 2 - 1), memory: 100, gpus, offers: vec![] };
            (Key::new(job, 1), one)
        };
        let force = InForce { policy: policy.clone(), since: at(25), promises_broken: 0 };
        let sight = Sight { gpus: 3, ..sight.clone() };
        let made = decide(&force, at(minute), hours, &sight, &[tenant(1, "alice"), tenant(2, "bob")].into());
        (made.closed, made.withheld.into_iter().collect(), made.leaving.iter().map(|key| key.job.0).collect())
    }

    #[test]
    fn no_job_comes_that_could_not_have_its_promised_time_and_all_are_saved_before_the_end() {
        let policy = Policy { promise_s: 1800, ..Policy::default() };
        let soon = Some("its hours end soon");
        for (minute, closed, leaving) in [(68, None, 0), (69, soon, 0), (98, soon, 0), (99, soon, 2)] {
            let made = decided(&policy, minute, Hours::Open(Some(at(100))), &Sight::default());
            assert_eq!((made.0, made.2.len()), (closed, leaving), "{minute}");
        }
        let made = decided(&policy, 26, Hours::Closed(None), &Sight::default());
        assert_eq!(made, (Some("outside of its hours"), vec![], vec![1, 2]));
    }

    #[test]
    fn the_owners_work_takes_back_what_it_needs_after_the_promise_and_until_it_is_quiet() {
        let policy =
            Policy { reclaims_gpu: true, reclaims_login: true, quiet_s: 1800, promise_s: 1200, ..Policy::default() };
        let computes = Sight { computed: [(1, at(30))].into(), ..Sight::default() };
        let works = Sight { worked: Some(at(30)), ..Sight::default() };
        let busy = Some("somebody works at it");
        let rows = [
            (&computes, 39, (None, vec![1], vec![])),
            (&computes, 40, (None, vec![1], vec![2])),
            (&computes, 60, (None, vec![], vec![])),
            (&works, 30, (busy, vec![], vec![1])),
            (&works, 59, (busy, vec![], vec![1, 2])),
            (&works, 60, (None, vec![], vec![])),
        ];
        for (sight, minute, right) in rows {
            assert_eq!(decided(&policy, minute, Hours::Open(None), sight), right, "{minute}");
            assert_eq!(decided(&Policy::default(), minute, Hours::Open(None), sight), Default::default());
        }
    }

    #[test]
    fn of_the_jobs_that_no_longer_fit_the_latest_leave() {
        let terms = |terms| Policy { terms, ..Policy::default() };
        let rows = [
            (Policy { cpus: Some(4), memory: Some(MemoryMib(200)), ..Policy::default() }, vec![], vec![]),
            (Policy { cpus: Some(3), ..Policy::default() }, vec![], vec![2]),
            (Policy { memory: Some(MemoryMib(199)), ..Policy::default() }, vec![], vec![2]),
            (Policy { memory: Some(MemoryMib(99)), ..Policy::default() }, vec![], vec![1, 2]),
            (Policy { gpus: Some([1].into_iter().collect()), ..Policy::default() }, vec![0, 2], vec![1]),
            (terms(Terms { not_users: vec!["alice".into()], ..Terms::default() }), vec![], vec![1]),
            (terms(Terms { users: vec!["alice".into()], ..Terms::default() }), vec![], vec![2]),
            (terms(Terms { accounts: vec!["physics".into()], ..Terms::default() }), vec![], vec![]),
            (terms(Terms { job_time_s: Some(600), ..Terms::default() }), vec![], vec![1]),
        ];
        for (policy, withheld, leaving) in rows {
            assert_eq!(
                decided(&policy, 26, Hours::Open(None), &Sight::default()),
                (None, withheld, leaving),
                "{policy:?}"
            );
        }
    }
}
