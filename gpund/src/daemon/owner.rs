//! Handles the requests of the machine's owner: status, claims, policy and shutdown. None of them needs a controller.

use std::io;
use std::time::Duration;

use gpun_core::TimeMs;
use gpun_host::log::Discard as _;
use gpun_node::agent::{Held, Key, Stage};
use gpun_proto::pb::owner_ask::Ask;
use gpun_proto::pb::{DepotTransfer, Guest, OwnerAnswer, OwnerLeave};

use super::{Daemon, gpu_count};
use crate::checkpoint::{dumped_bytes, gpu, saving::waiting_dump, saving::waiting_save};
use crate::claims::Claims;
use crate::event::OwnerRequest;
use crate::gpu::faults::GpuFaults;
use crate::launch::pending_upload::{PendingUpload, UploadMark};
use crate::launch::spec::LaunchSpec;
use crate::sys::{Linux, ignore_not_found, probe};
use gpun_depot::turn::transfers_in;

/// How long a controller counts as reachable after a stream's end. Each change of the owner's terms ends the stream.
const RECONNECT_WAIT: Duration = Duration::from_secs(5);

impl Daemon {
    pub(super) fn on_owner_request(&mut self, request: OwnerRequest) {
        // An earlier event of this batch may have changed the claims or the policy, and the answer must reflect that.
        self.refresh_claims();
        self.apply_policy();
        self.measure_vault();
        let uid = request.uid;
        let answer = match request.ask {
            Ask::Look(_) => Ok(self.owner_status()),
            Ask::Policy(policy) => Ok(self.set_policy(&policy, uid)),
            ask => self.change_claims(ask, uid).map(|()| self.owner_status()),
        };
        // The client may have disconnected.
        request.answer.send(answer.unwrap_or_else(|reason| self.refusal(reason))).ignore_closed();
    }

    fn change_claims(&mut self, ask: Ask, uid: u32) -> Result<(), String> {
        let before = self.claims.claims().clone();
        self.claims.apply(ask.clone(), &self.site.gpus.found, gpu_count(&self.site), uid)?;
        self.lender.count_broken_by(self.claims.claims(), &before, probe::now());
        self.forget_work_under_ended(&before);
        match ask {
            Ask::Drain(drain) if drain.leave() == OwnerLeave::Killed && drain.gpus.is_empty() => self.forbid_waiting(),
            Ask::Resume(_) => {
                self.lender.forget_work_on(|_| true);
                // `gpun resume` is also how an owner offers a failed GPU again without a reboot.
                GpuFaults::clear(&self.site.node_dir).warn_err("cannot offer failed GPUs again");
            }
            Ask::Shutdown(_) => {
                for upload in self.uploads() {
                    ignore_not_found(upload.set_mark(UploadMark::Shutdown)).warn_err("cannot put a transfer first");
                }
            }
            _ => {}
        }
        self.apply_policy();
        Ok(())
    }

    /// Follows the claims that have ended, or were changed on disk. Returns when to call this again.
    pub(super) fn refresh_claims(&mut self) -> Option<Duration> {
        let before = self.claims.claims().clone();
        let wait = self.claims.refresh();
        self.forget_work_under_ended(&before);
        wait
    }

    /// The owner has said when she is done with a claimed GPU, so the policy need not wait for more of her work.
    fn forget_work_under_ended(&mut self, before: &Claims) {
        self.lender.forget_work_on(|gpu| before.has_gpu(gpu) && !self.claims.claims().has_gpu(gpu));
    }

    /// Keeps the dumps and saves of sealed jobs from waiting for the depot on the owner's disk.
    fn forbid_waiting(&self) {
        for key in self.node.ledger.keys() {
            if let Err(error) = waiting_dump::forbid(&self.disk.job_dir(key)) {
                tracing::debug!(job = %key, %error, "cannot tell a job's saver not to wait");
            }
        }
    }

    /// Returns the pending uploads of the running attempts, whether they have any or not, and those in the outbox.
    fn uploads(&self) -> Vec<PendingUpload> {
        let running = self.node.ledger.keys().into_iter().map(|key| PendingUpload::unpacked(&self.disk.job_dir(key)));
        running.chain(PendingUpload::all(&self.site.node_dir)).collect()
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
            transfers: self.transfers().collect(),
            is_registering: self.is_registering(),
            former_guests: self.former_guests.to_vec(),
            gpu_uuids: self.site.gpus.found.nvidia_uuids(),
            disk_bytes: self.disk_use.bytes(),
            cache_bytes: self.cache_use.bytes().unwrap_or(0),
            ..OwnerAnswer::default()
        };
        answer.transfers.extend(self.downloads());
        self.claims.claims().describe(&mut answer, &self.displaced_jobs());
        self.lender.describe(&mut answer);
        self.describe_drain(&mut answer);
        answer.vault_warning = self.vault_warning(&answer.guests).unwrap_or_default();
        answer
    }

    /// Returns true while a reachable controller still places jobs by the owner's previous claims or policy.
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
            in_epilog || waiting_save::has_left_with_save(&dir) || (started.is_some() && self.has_vacated(&spec, held));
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
            gone,
            sent_away: false,
            in_epilog,
            awaits_depot: self.awaits_depot(key),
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

    /// Returns whether a job's dump or save has met an absent or full depot, and is not being sent again at present.
    fn awaits_depot(&self, key: Key) -> bool {
        let dir = self.disk.job_dir(key);
        let is_running = |transfer: DepotTransfer| transfer.job_id == key.job.0 && transfer.turn.is_some();
        (waiting_dump::awaits_depot(&dir) || waiting_save::awaits_depot(&dir)) && !self.transfers().any(is_running)
    }

    fn transfers(&self) -> impl Iterator<Item = DepotTransfer> {
        self.uploads().into_iter().flat_map(|upload| transfers_in(upload.path()))
    }

    /// Returns true if a job that was started no longer occupies the machine.
    fn has_vacated(&self, spec: &LaunchSpec, held: &Held) -> bool {
        let cgroup = spec.cgroup();
        if !self.cgroups.folders(&cgroup).iter().any(|folder| folder.exists()) {
            return true;
        }
        // The cgroups stay until the GPU driver has forgotten the job. The owner waits for that only during the grace
        // period.
        self.claims.claims().is_grace_over(&held.wish.gpus, probe::now())
            && spec.gpus.is_some()
            && self.cgroups.processes(&Linux, &cgroup).is_empty()
    }
}
