//! Applies the owner's standing policy, which [`crate::policy`] evaluates, to the rest of the daemon.

use std::collections::BTreeSet;
use std::time::Duration;

use gpun_node::agent::{Key, Stage};
use gpun_proto::EVICTION_GRACE_S;
use gpun_proto::pb::{self, OwnerAnswer};

use super::{Daemon, publish};
use crate::claims::machine_size;
use crate::container::helpers::HelperLimits;
use crate::disk_use;
use crate::sys::probe;

impl Daemon {
    /// Evaluates the policy, and passes the result to the agent, the link and the helpers' cgroups. The link also gets
    /// the owner's claims. Returns when the policy has to be evaluated again.
    pub(super) fn apply_policy(&mut self) -> Option<Duration> {
        let wait = self.lender.look(probe::now(), || self.site.gpus.used_by_others());
        self.lender.name_gpu_work(self.site.gpus.work_of_others());
        let displaced = self.displaced_jobs().into_iter().map(|key| (key, EVICTION_GRACE_S));
        let by_policy = self.lender.leaving().iter().map(|key| (*key, self.lender.grace_s()));
        let claims = self.claims.claims();
        let view = &mut self.node.ledger.view;
        let attempts = view.held.iter().filter(|(_, held)| !matches!(held.stage, Stage::Ended { .. }));
        let terms =
            claims.leaving(attempts.map(|(key, held)| (*key, &held.wish.gpus)), by_policy.chain(displaced).collect());
        view.leave = terms.urgent;
        view.leave_gpus = terms.urgent_gpus;
        view.sent_away = terms.others;
        view.policy_grace_s = terms.others_grace_s;
        self.lender.limit_room(claims.room(|| machine_size(self.site.cpus)));
        publish(&self.taken_back, self.lender.notice(claims.notice()));
        self.update_gpu_claims();
        self.end_fetches_if_taken_back();
        self.offer.send_if_modified(|offer| self.lender.update(offer));
        let cpus = self.site.helper_cpus(self.lender.cpu_cap());
        let limits = HelperLimits::new(cpus, self.lender.memory_cap(), &self.lender.memory_of_each_guest());
        publish(&self.helper_limits, limits);

        let cap_wait = self.enforce_cache_cap();
        if self.lender.has_policy() {
            self.disk_use.update(&self.site.node_dir, disk_use::of_folder);
        }
        if self.lender.has_policy() || self.site.apart {
            self.cache_use.update(&self.site.share(), disk_use::of_cache);
        }
        wait.into_iter().chain(cap_wait).min()
    }

    /// Returns the jobs that have to leave for the CPUs and memory of the owner's claims.
    pub(super) fn displaced_jobs(&self) -> BTreeSet<Key> {
        self.claims.claims().displaced(|| machine_size(self.site.cpus), self.lender.tenants())
    }

    /// Keeps the machine awake while it has guests. Returns when to call this again.
    pub(super) fn update_sleep_lock(&mut self) -> Option<Duration> {
        if self.lender.has_guests() {
            return self.sleep_lock.hold();
        }
        self.sleep_lock.release();
        None
    }

    /// Checks a new policy from user `uid`, and puts it in force unless it is only a test. The answer shows its effect.
    pub(super) fn set_policy(&mut self, request: &pb::OwnerPolicy, uid: u32) -> OwnerAnswer {
        let mut lender = match self.lender.under(&request.policy, uid, probe::now()) {
            Ok(lender) => lender,
            Err(reason) => return self.refusal(reason),
        };
        lender.look(probe::now(), || self.site.gpus.used_by_others());
        let mut answer = self.owner_status();
        lender.describe(&mut answer);
        if request.is_test {
            return answer;
        }
        if let Err(error) = lender.keep() {
            return self.refusal(self.cannot_write(&error));
        }
        tracing::info!(uid, "the machine's owner set a policy");
        self.lender = lender;
        answer
    }
}
