//! The measured use and energy of each machine's GPUs, as one total for each day (ADR 0054).
//!
//! A node sends the totals of its last days again and again, and a total replaces the stored one. So a lost or repeated
//! message needs no recovery. The totals are in [`crate::mirror::Table::GpuUse`] only, and never in the state.

use std::{collections::BTreeMap, ops::Range};

use minicbor::{Decode, Encode};

use crate::{State, TimeMs, gpu::GPUS_MAX, node::Node, run::Run};

/// A node keeps this many days, so a controller may be absent for that long.
pub const DAYS_KEPT: usize = 62;

/// The most power that is believed of one GPU. The largest draw about half of it.
pub(crate) const WATTS_MAX: u64 = 3000;

const DAY_MS: u64 = 86_400_000;

/// A day in UTC, counted from 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct Day(#[n(0)] pub u32);

impl Day {
    pub fn of(time: TimeMs) -> Self {
        Self(u32::try_from(time.0 / DAY_MS).unwrap_or(u32::MAX))
    }

    /// Returns the day whose start is nearest to `time`.
    pub fn nearest(time: TimeMs) -> Self {
        Self::of(TimeMs(time.0.saturating_add(DAY_MS / 2)))
    }

    pub fn start(self) -> TimeMs {
        TimeMs(u64::from(self.0) * DAY_MS)
    }

    #[must_use]
    pub fn minus(self, days: u32) -> Self {
        Self(self.0.saturating_sub(days))
    }

    /// Returns the key of a machine's record of this day. That of the empty name precedes all keys of the day.
    pub fn key(self, machine: &str) -> Vec<u8> {
        [&self.0.to_be_bytes()[..], machine.as_bytes()].concat()
    }

    /// Decodes a [`Day::key`].
    pub fn from_key(key: &[u8]) -> Option<(Self, &str)> {
        let (day, machine) = key.split_first_chunk()?;
        Some((Self(u32::from_be_bytes(*day)), str::from_utf8(machine).ok()?))
    }
}

/// The use of some GPUs during some time. Each time is summed over the GPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct GpuUse {
    /// The time in which the load was known.
    #[n(0)]
    pub measured_ms: u64,
    /// The part of `measured_ms` in which the GPUs computed for programs outside of jobs, or for their own lab's jobs.
    #[n(1)]
    pub owners_ms: u64,
    /// The part of `measured_ms` in which they computed for other jobs.
    #[n(2)]
    pub guests_ms: u64,
    /// The time in which the power was known.
    #[n(3)]
    pub metered_ms: u64,
    /// The energy of `metered_ms`, in millijoules.
    #[n(4)]
    pub energy_mj: u64,
    /// The part of `energy_mj` that guests have used.
    #[n(5)]
    pub guests_mj: u64,
}

/// One machine's totals.
pub type GpuUseByDay = BTreeMap<Day, GpuUse>;

impl GpuUse {
    pub fn add(&mut self, more: &Self) {
        self.measured_ms = self.measured_ms.saturating_add(more.measured_ms);
        self.owners_ms = self.owners_ms.saturating_add(more.owners_ms);
        self.guests_ms = self.guests_ms.saturating_add(more.guests_ms);
        self.metered_ms = self.metered_ms.saturating_add(more.metered_ms);
        self.energy_mj = self.energy_mj.saturating_add(more.energy_mj);
        self.guests_mj = self.guests_mj.saturating_add(more.guests_mj);
    }

    pub fn idle_ms(&self) -> u64 {
        self.measured_ms.saturating_sub(self.owners_ms).saturating_sub(self.guests_ms)
    }

    /// Returns whether this total of a day covers more time than `stored`.
    pub fn supersedes(&self, stored: &Self) -> bool {
        (self.measured_ms, self.metered_ms) > (stored.measured_ms, stored.metered_ms)
    }

    /// Returns the total, cut to what is possible in this much time of GPUs.
    fn within(&self, gpu_ms: u64) -> Self {
        let measured_ms = self.measured_ms.min(gpu_ms);
        let owners_ms = self.owners_ms.min(measured_ms);
        let guests_ms = self.guests_ms.min(measured_ms - owners_ms);
        let metered_ms = self.metered_ms.min(gpu_ms);
        let energy_mj = self.energy_mj.min(metered_ms * WATTS_MAX);
        Self { measured_ms, owners_ms, guests_ms, metered_ms, energy_mj, guests_mj: self.guests_mj.min(energy_mj) }
    }
}

/// The stored total of one machine and day.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GpuUseRecord {
    /// The machine's lab at the time of the report.
    #[n(0)]
    pub lab: Option<String>,
    #[n(1)]
    pub used: GpuUse,
}

/// The use of one lab's machines in a period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct LabGpuUse {
    #[n(0)]
    pub used: GpuUse,
    /// The time of the lab's present GPUs for which no load is recorded.
    #[n(1)]
    pub unmeasured_ms: u64,
}

/// The use of all machines in some whole days.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PeriodGpuUse {
    #[n(0)]
    pub days: Range<Day>,
    #[n(1)]
    pub labs: BTreeMap<String, LabGpuUse>,
}

/// Two periods, as a report shows them side by side.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GpuUseView {
    #[n(0)]
    pub period: PeriodGpuUse,
    #[n(1)]
    pub baseline: PeriodGpuUse,
    /// The caller has asked for the present day too, and may not see it.
    #[n(2)]
    pub hides_today: bool,
}

impl State {
    /// Returns as much of a node's totals as can be true at `now`, without the days that are too old to be stored.
    pub fn plausible_gpu_use(&self, node: &Node, reported: &GpuUseByDay, now: TimeMs) -> GpuUseByDay {
        let today = Day::of(now);
        let first = today.minus(DAYS_KEPT as u32).max(self.history_cutoff().map_or(Day(0), Day::of));
        let gpus = (node.inventory.gpus.len() as u64).min(GPUS_MAX.into());
        let mut plausible = GpuUseByDay::new();
        for (day, used) in reported.range(first.min(today)..=today) {
            let elapsed_ms = (now.0 - day.start().0).min(DAY_MS);
            plausible.insert(*day, used.within(gpus * elapsed_ms));
        }
        plausible.retain(|_, used| *used != GpuUse::default());
        plausible
    }
}

/// Adds up the energies that are known. Returns `None` if none is.
pub fn sum_energy(energies: impl IntoIterator<Item = Option<u64>>) -> Option<u64> {
    energies.into_iter().flatten().reduce(u64::saturating_add)
}

impl Run {
    /// Returns the energy of the GPUs on all nodes that have reported their end.
    pub(crate) fn energy_j(&self) -> Option<u64> {
        sum_energy(self.usage_by_node().map(|usage| usage.energy_j))
    }
}
