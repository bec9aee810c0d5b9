//! Keeps jobs with `--exclusive=user` and the jobs of other users on different nodes.
//!
//! The share of each job and of each planned use names its [`Tenant`]. So the rule is kept at every time of a plan, and
//! backfill and preemption need no code of their own for it.
//!
//! A suspended job still counts. `scontrol show node` does not name the user in `Owner`.

use gpun_core::tenant::Tenant;

use crate::{
    level::NodeShare,
    table::NodeTable,
    timeline::{NEVER, TimeWindow},
};

impl NodeShare {
    fn excludes(&self, tenant: Tenant) -> bool {
        // A share that counts no job is only a part of one, such as the CPUs that a suspended job lends.
        self.jobs > 0 && self.tenant.excludes(tenant)
    }
}

impl NodeTable<'_> {
    /// Returns true if a job that must not share a node with `tenant` is on it at some time in a window.
    pub(crate) fn is_excluded(&self, tenant: Tenant, slot: u32, window: TimeWindow<'_>) -> bool {
        if !self.has_exclusive_users || window.from == NEVER {
            return false;
        }
        for planned in self.planned_on(slot) {
            let begins_within = window.from < planned.start && planned.start < window.until;
            if (begins_within || planned.covers(window.from)) && planned.share.excludes(tenant) {
                return true;
            }
        }
        if self.returning.get(&slot).into_iter().flatten().any(|other| other.excludes(tenant)) {
            return true;
        }
        let running = self.releases_on(slot).filter(|release| !release.has_happened(window.from, window.gone));
        let victims = window.gone.and_then(|gone| gone.get(&slot)).into_iter().flatten();
        let preempted = victims.filter(|release| window.from < release.end && release.share.excludes(tenant)).count();
        running.filter(|release| release.share.excludes(tenant)).count() > preempted
    }
}
