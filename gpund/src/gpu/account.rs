//! What samples mean, pure: which GPU has failed, what a job has used, and for how long it has used nothing.

use gpun_core::MemoryMib;
use gpun_core::gpu::GpuUsage;
use serde::{Deserialize, Serialize};

use super::sample::Seen;

/// These are a program's fault, such as an illegal address.
const PROGRAMS_XIDS: [u64; 6] = [13, 31, 43, 45, 68, 109];

/// Why no job is to run on a GPU any more.
pub(super) fn fault(seen: &Seen) -> Option<String> {
    let xid = seen.xids.iter().find(|xid| !PROGRAMS_XIDS.contains(xid));
    xid.map(|xid| format!("its driver reported XID {xid}"))
        .or_else(|| seen.is_lost.then(|| "it has vanished".to_owned()))
}

/// What a job with these processes uses of a GPU. Where the driver does not tell processes apart, all counts as the job's.
pub(crate) fn share(seen: &Seen, pids: &[i32]) -> GpuUsage {
    let Some(all) = &seen.processes else {
        return GpuUsage { percent: seen.percent, memory: MemoryMib(seen.used_mib.unwrap_or(0)) };
    };
    let own = || pids.iter().filter_map(|pid| all.get(pid));
    let percent: Option<u32> = own().map(|process| process.percent).sum();
    let bytes: Option<u64> = own().map(|process| process.bytes).sum();
    GpuUsage {
        // A GPU that has no figure, as in MIG mode, is never idle.
        percent: seen.percent.map(|whole| percent.unwrap_or(whole).min(100)),
        memory: MemoryMib(bytes.map(|bytes| bytes >> 20).or(seen.used_mib).unwrap_or(0)),
    }
}

/// What a job has used of its GPUs so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Used {
    /// The sum of all figures of utilisation.
    percent_sum: u64,
    /// How many there were.
    figures: u64,
    /// The most memory at once.
    memory_mib: u64,
    /// Since when all of them are idle, by the boot clock.
    idle_since_ms: Option<u64>,
    /// That was said.
    is_told: bool,
}

impl Used {
    /// A count that grows while the GPUs compute.
    pub(crate) fn work(&self) -> u64 {
        self.percent_sum
    }

    /// Adds what it uses of each GPU now. True once in each idle time: when that has lasted `limit_s`, which 0 never does.
    pub(super) fn add(&mut self, shares: &[GpuUsage], may_run: bool, now_ms: u64, limit_s: u64) -> bool {
        let percent: Option<u32> = shares.iter().map(|share| share.percent).sum();
        self.percent_sum += u64::from(percent.unwrap_or(0));
        self.figures += u64::from(percent.is_some());
        self.memory_mib = self.memory_mib.max(shares.iter().map(|share| share.memory.0).sum());
        if percent != Some(0) || !may_run {
            (self.idle_since_ms, self.is_told) = (None, false);
            return false;
        }
        let idle_s = now_ms.saturating_sub(*self.idle_since_ms.get_or_insert(now_ms)) / 1000;
        limit_s > 0 && idle_s >= limit_s && !std::mem::replace(&mut self.is_told, true)
    }

    /// See [`gpun_node::phase::Usage::gpu`].
    pub fn figures(&self) -> (Option<u32>, u64) {
        (self.percent_sum.checked_div(self.figures).map(|mean| mean as u32), self.memory_mib)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::sample::Process;

    #[test]
    fn only_the_hardwares_errors_are_faults() {
        for (xids, is_lost, right) in
            [(&[13, 31, 109][..], false, None), (&[43, 79], false, Some("XID 79")), (&[], true, Some("vanished"))]
        {
            let found = fault(&Seen { xids: xids.to_vec(), is_lost, ..Seen::default() });
            assert_eq!(found.is_some(), right.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().contains(right.unwrap_or_default()));
        }
    }

    #[test]
    fn a_job_is_not_charged_with_the_owners_desktop() {
        let process = |mib: u64, percent| Process { bytes: Some(mib << 20), percent, draws: false };
        let seen = |percent, own| Seen {
            percent,
            used_mib: Some(900),
            processes: Some([(1, process(500, Some(30))), (2, process(400, own))].into()),
            ..Seen::default()
        };
        let rows = [
            (seen(Some(30), Some(0)), (Some(0), 400)),
            (seen(Some(70), None), (Some(70), 400)),
            (seen(None, Some(0)), (None, 400)),
            (Seen { processes: None, ..seen(Some(5), None) }, (Some(5), 900)),
        ];
        for (seen, right) in rows {
            let usage = share(&seen, &[2, 3]);
            assert_eq!((usage.percent, usage.memory.0), right, "{seen:?}");
        }
    }

    #[test]
    fn an_idle_hour_is_told_once_and_only_if_it_was_one() {
        // Each half hour: a digit is utilisation, `?` no figure, `s` suspended.
        for (figures, right) in
            [("00000", "..!.."), ("0090000", ".....!."), ("0009000", "..!...!"), ("?????", "....."), ("0ss00", ".....")]
        {
            let mut used = Used::default();
            let told = (0..).zip(figures.chars()).map(|(nth, figure)| {
                let percent = figure.to_digit(10).or((figure == 's').then_some(0));
                let shares = [GpuUsage { percent, ..GpuUsage::default() }];
                if used.add(&shares, figure != 's', nth * 1_800_000, 3600) { '!' } else { '.' }
            });
            assert_eq!(told.collect::<String>(), right, "{figures}");
        }
    }
}
