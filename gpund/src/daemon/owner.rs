//! Handles the requests of the machine's owner: status, drain, resume and shutdown. None of them needs a controller.

use std::io;
use std::path::Path;
use std::time::Duration;

use gpun_core::TimeMs;
use gpun_host::log::Discard as _;
use gpun_node::agent::{Eviction, Held, Key, Stage};
use gpun_proto::pb::owner_ask::Ask;
use gpun_proto::pb::{Guest, OwnerAnswer, OwnerDrain};

use super::{Daemon, gpu_count};
use crate::checkpoint::{dumped_bytes, gpu, saving::waiting_dump, saving::waiting_save};
use crate::event::OwnerRequest;
use crate::eviction::{self, EvictionOrder};
use crate::gpu::faults::GpuFaults;
use crate::launch::pending_upload::{PendingUpload, UploadMark};
use crate::launch::spec::LaunchSpec;
use crate::policy::Lender;
use crate::sys::{Linux, ignore_not_found, probe};
use gpun_depot::turn::transfers_in;

/// How long a controller counts as reachable after a stream's end. Each change of the owner's terms ends the stream.
const RECONNECT_WAIT: Duration = Duration::from_secs(5);

const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Daemon {
    pub(super) fn on_owner_request(&mut self, request: OwnerRequest) {
        // An earlier event of this batch may have changed the order or the policy, and the answer must reflect that.
        self.apply_policy();
        self.measure_vault();
        let uid = request.uid;
        let answer = match request.ask {
            Ask::Look(_) => Ok(self.owner_status()),
            Ask::Policy(policy) => Ok(self.set_policy(&policy, uid)),
            Ask::Drain(drain) => self.drain(drain, uid).map(|()| self.owner_status()),
            Ask::Resume(_) => self.resume(uid).map(|()| self.owner_status()),
            Ask::Fault(fault) => self.set_fault(fault.reason, uid).map(|()| self.owner_status()),
            Ask::Shutdown(drain) => self.shut_down(drain, uid).map(|()| self.owner_status()),
        };
        // The client may have disconnected.
        request.answer.send(answer.unwrap_or_else(|reason| self.refusal(reason))).ignore_closed();
    }

    fn drain(&mut self, drain: OwnerDrain, uid: u32) -> Result<(), String> {
        let previous = self.eviction_order.as_ref();
        let order = EvictionOrder::new(drain, previous, gpu_count(&self.site), uid, probe::now())?;
        if order.leave == Some(Eviction::Killed) && order.gpus.is_empty() {
            self.forbid_waiting();
        }
        self.store_eviction_order(Some(order), uid)
    }

    /// Keeps the dumps and saves of sealed jobs from waiting for the depot on the owner's disk.
    fn forbid_waiting(&self) {
        for key in self.node.ledger.keys() {
            if let Err(error) = waiting_dump::forbid(&self.disk.job_dir(key)) {
                tracing::debug!(job = %key, %error, "cannot tell a job's saver not to wait");
            }
        }
    }

    fn resume(&mut self, uid: u32) -> Result<(), String> {
        // `gpun resume` is also how an owner offers a failed GPU again without a reboot.
        if let Err(error) = GpuFaults::clear(&self.site.node_dir) {
            tracing::error!(%error, "cannot offer failed GPUs again");
        }
        self.store_eviction_order(None, uid)
    }

    fn set_fault(&mut self, reason: Option<String>, uid: u32) -> Result<(), String> {
        let order = EvictionOrder::for_fault(reason, self.eviction_order.as_ref(), uid, probe::now())?;
        self.store_eviction_order(order, uid)
    }

    /// Sends the jobs away. The order is not stored, so it ends when the daemon exits.
    fn shut_down(&mut self, drain: OwnerDrain, uid: u32) -> Result<(), String> {
        tracing::info!(uid, "the machine is shutting down; evicting its jobs");
        let order = EvictionOrder::new(drain, None, gpu_count(&self.site), uid, probe::now())?;
        self.is_order_unstored = false;
        self.set_eviction_order(Some(order));
        for upload in self.uploads() {
            ignore_not_found(upload.set_mark(UploadMark::Shutdown)).warn_err("cannot put a transfer first");
        }
        Ok(())
    }

    /// Returns the pending uploads of the running attempts, whether they have any or not, and those in the outbox.
    fn uploads(&self) -> Vec<PendingUpload> {
        let running = self.node.ledger.keys().into_iter().map(|key| PendingUpload::unpacked(&self.disk.job_dir(key)));
        running.chain(PendingUpload::all(&self.site.node_dir)).collect()
    }

    /// Writes an order to disk, and then puts it in force. One that cannot be written is refused, because a restart
    /// would undo it. But a full disk is a reason to take a machine back, so that order is written later.
    fn store_eviction_order(&mut self, order: Option<EvictionOrder>, uid: u32) -> Result<(), String> {
        tracing::info!(uid, ?order, "received an order from the machine's owner");
        let previous = self.eviction_order.as_ref();
        let recorded = record_order(&self.site.node_dir, &mut self.lender, order.as_ref(), previous);
        self.is_order_unstored = !recorded.map_err(|error| self.cannot_write(&error))?;
        self.set_eviction_order(order);
        Ok(())
    }

    /// Tries again to write an order for which the disk was too full. Returns when to call this again.
    pub(super) fn retry_storing_order(&mut self) -> Option<Duration> {
        if self.is_order_unstored {
            self.is_order_unstored = eviction::write(&self.site.node_dir, self.eviction_order.as_ref()).is_err();
        }
        self.is_order_unstored.then_some(STORE_RETRY_INTERVAL)
    }

    /// Puts an order in force. `None` lends the machine again.
    pub(super) fn set_eviction_order(&mut self, order: Option<EvictionOrder>) {
        let view = &mut self.node.ledger.view;
        view.leave = order.as_ref().and_then(|order| order.leave);
        view.leave_gpus = order.as_ref().map(|order| order.gpus.clone()).unwrap_or_default();
        self.eviction_order = order;
    }

    /// Lends the machine again when the time for which its owner wanted it is over.
    pub(super) fn expire_eviction_order(&mut self) {
        let Some(until_ms) = self.eviction_order.as_ref().and_then(|order| order.until_ms) else { return };
        if until_ms > probe::now().0 {
            return;
        }
        tracing::info!("the owner's order has expired; lending the machine again");
        if let Err(error) = eviction::write(&self.site.node_dir, None) {
            tracing::error!(%error, "cannot remove owner.json");
        }
        self.set_eviction_order(None);
    }

    pub(super) fn cannot_write(&self, error: &io::Error) -> String {
        format!("cannot write to {}: {error}", self.site.node_dir.display())
    }

    pub(super) fn refusal(&self, reason: String) -> OwnerAnswer {
        OwnerAnswer { refused: reason, ..self.owner_status() }
    }

    /// Describes the machine, its guests and the terms in force.
    pub(super) fn owner_status(&self) -> OwnerAnswer {
        let mut answer = OwnerAnswer {
            node: self.site.node_name.clone(),
            guests: self.guests(),
            transfers: self.uploads().iter().flat_map(|upload| transfers_in(upload.path())).collect(),
            is_registering: self.is_registering(),
            former_guests: self.former_guests.to_vec(),
            gpu_uuids: self.site.gpus.nvidia_uuids(),
            disk_bytes: self.disk_use.bytes(),
            cache_bytes: self.cache_use.bytes().unwrap_or(0),
            ..OwnerAnswer::default()
        };
        answer.transfers.extend(self.downloads());
        if let Some(order) = &self.eviction_order {
            answer.taken_ms = order.since_ms;
            answer.until_ms = order.until_ms.unwrap_or(0);
            answer.grace_end_ms = order.grace_end().map_or(0, |end| end.0);
            answer.reason = order.reason.clone();
            answer.gpus = order.gpus.iter().copied().collect();
        }
        self.lender.describe(&mut answer);
        self.describe_drain(&mut answer);
        answer.vault_warning = self.vault_warning(&answer.guests).unwrap_or_default();
        answer
    }

    /// Returns true while a reachable controller still places jobs by the owner's previous order or policy.
    fn is_registering(&self) -> bool {
        let is_reachable = self.link.is_some() || self.link_lost.is_some_and(|lost| lost.elapsed() < RECONNECT_WAIT);
        let registered = self.registered.borrow();
        is_reachable && (registered.taken_back != *self.taken_back.borrow() || registered.offer != *self.offer.borrow())
    }

    /// Lists the attempts that have been launched and have not ended.
    fn guests(&self) -> Vec<Guest> {
        let held = &self.node.ledger.view.held;
        held.iter()
            .filter(|(_, held)| !matches!(held.stage, Stage::Ended { .. } | Stage::Ready))
            .filter_map(|(key, held)| self.guest(*key, held))
            .collect()
    }

    fn guest(&self, key: Key, held: &Held) -> Option<Guest> {
        let gpus = &held.wish.gpus;
        let dir = self.disk.job_dir(key);
        let spec = dir.read_launch().ok()?;
        // A supervisor that is storing a dump tells a new daemon nothing before it has done.
        let started = self.started(key).or_else(|| Some(TimeMs(dir.read_running().ok()??.started_ms)));
        let in_epilog = dir.before_epilog().exists();
        let gone =
            in_epilog || waiting_save::has_left_with_save(&dir) || (started.is_some() && self.has_vacated(&spec));
        let order = self.eviction_order.as_ref();
        let unsent_save = if in_epilog { None } else { held.training.as_ref().and_then(|status| status.undelivered) };
        Some(Guest {
            job_id: key.job.0,
            attempt: key.attempt.0,
            uid: spec.user().0,
            user: spec.identity.user_name,
            since_ms: started.map_or(0, |at| at.0),
            cpus: spec.limits.cpu.map_or(0, |cpu| cpu.count),
            memory_mib: spec.limits.memory_mib.unwrap_or(0),
            devices: spec.limits.devices.iter().map(|path| path.display().to_string()).collect(),
            in_the_way: order.is_some_and(|order| order.gpus.is_empty() || !order.gpus.is_disjoint(gpus)),
            gone,
            sent_away: false,
            in_epilog,
            awaits_depot: waiting_dump::awaits_depot(&dir) || waiting_save::awaits_depot(&dir),
            is_saving_training: held
                .training
                .as_ref()
                .is_some_and(|status| status.is_leaving() && status.answer.is_none()),
            unsent_training_bytes: unsent_save.map(|save| save.bytes),
            gpus: gpus.iter().copied().collect(),
            has_released_gpus: gpu::is_released(&dir),
            dumped_bytes: if held.done.released_ms.is_some() { dumped_bytes(&dir) } else { 0 },
            ..Guest::default()
        })
    }

    /// Returns true if a job that was started no longer occupies the machine.
    fn has_vacated(&self, spec: &LaunchSpec) -> bool {
        let cgroup = spec.cgroup();
        if !self.cgroups.folders(&cgroup).iter().any(|folder| folder.exists()) {
            return true;
        }
        // The cgroups stay until the GPU driver has forgotten the job. The owner waits for that only during the grace
        // period.
        self.eviction_order.as_ref().is_some_and(|order| order.is_grace_over(probe::now()))
            && spec.gpus.is_some()
            && self.cgroups.processes(&Linux, &cgroup).is_empty()
    }
}

/// Writes an order to disk, and counts the promises that it breaks. Returns false if the disk is full. An order that
/// cannot be written for another reason breaks none.
fn record_order(
    node_dir: &Path,
    lender: &mut Lender,
    order: Option<&EvictionOrder>,
    previous: Option<&EvictionOrder>,
) -> io::Result<bool> {
    let is_stored = match eviction::write(node_dir, order) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            tracing::warn!(%error, "cannot store the owner's order; carrying it out, and storing it when there is room");
            false
        }
        written => written.map(|()| true)?,
    };
    if let Some(order) = order {
        lender.count_broken(order, previous);
    }
    Ok(is_stored)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use gpun_core::lending::LendingPolicy;
    use gpun_proto::pb::OwnerLeave;

    use super::*;
    use crate::launch::testing::spec;

    #[test]
    fn a_refused_drain_breaks_no_promise() {
        let dir = tempfile::tempdir().unwrap();
        let node_dir = dir.path();
        let now = TimeMs(1_800_000_000_000);
        let policy = gpun_proto::encode(&LendingPolicy { promise_s: 3600, ..LendingPolicy::default() });
        let mut lender = Lender::open(node_dir, 0).unwrap().under(&policy, 0, now).unwrap();
        lender.admit(&spec(), &BTreeSet::new(), now);
        let drain = OwnerDrain { leave: OwnerLeave::Killed.into(), ..OwnerDrain::default() };
        let order = EvictionOrder::new(drain, None, 0, 0, now).unwrap();

        // A folder in the file's place keeps the order from being written.
        fs::create_dir(eviction::file(node_dir)).unwrap();
        assert!(record_order(node_dir, &mut lender, Some(&order), None).is_err());
        assert_eq!(crate::policy::read(node_dir).unwrap().promises_broken, 0);

        fs::remove_dir(eviction::file(node_dir)).unwrap();
        record_order(node_dir, &mut lender, Some(&order), None).unwrap();
        assert_eq!(crate::policy::read(node_dir).unwrap().promises_broken, 1);
    }
}
