//! Draws the requests of users, operators and the depot.

use gpun_core::{
    command::{Act, JobRef},
    depot::{CatalogOwner, DepotEvent, DepotPrimary, ManifestName, StoreClaim},
    handover::HandoverStep,
    job::{Hold, Job, JobState, SignalScope},
    machine::Role,
    people::{PersonChange, SshKey},
};

use super::{Draw, NODES, PARTITIONS, RESERVATIONS};

impl Draw<'_> {
    pub(super) fn act(&self) -> Act {
        let open = || self.job_ref(|job| !job.is_over());
        let placed = || self.job_ref(Job::holds_resources);
        let started = || self.job_ref(|job| job.run.is_some());
        let role = || self.one_of([Role::Controller, Role::Submit, Role::Provider, Role::Apart]);
        let partition_change = || Box::new(self.partition_change());
        variant!(self, Act {
            8 Cancel => Act::Cancel(open()),
            2 Signal => Act::Signal { jobs: placed(), signal: self.one_of([9, 10]), scope: SignalScope::All },
            3 Hold => Act::Hold { jobs: open(), as_user: self.percent(30) },
            5 Release => Act::Release(self.job_ref(|job| job.hold != Hold::None)),
            4 Requeue => Act::Requeue { jobs: started(), hold: self.percent(30) },
            2 RequeueWith => Act::RequeueWith {
                jobs: started(),
                hold: self.percent(50),
                incomplete: self.percent(30),
                special_exit: self.percent(30),
            },
            20 UpdateJob => Act::UpdateJob {
                jobs: self.one_of([open(), self.job_ref(|job| !job.is_over() && job.spec.checkpoint.is_some())]),
                change: Box::new(self.job_change()),
            },
            3 Suspend => Act::Suspend(placed()),
            3 Resume => Act::Resume(self.job_ref(|job| job.state == JobState::Suspended)),
            2 Finish => Act::Finish { jobs: self.job_ref(|job| job.spec.client.is_some()), exit: self.exit() },
            1 SignalStep => Act::SignalStep { jobs: placed(), step: self.below(2), signal: 9 },
            1 Notify => Act::Notify { jobs: placed(), text: self.text() },
            1 Save => Act::Save(placed()),
            2 Restore => Act::Restore { jobs: self.job_ref(|job| job.checkpoint.is_some()), back: self.below(2) },
            6 UpdateNode => Act::UpdateNode { name: self.name(NODES), change: self.node_change() },
            3 UpdatePartition => Act::UpdatePartition { name: self.name(PARTITIONS), change: partition_change() },
            1 CreatePartition => Act::CreatePartition { name: self.name(PARTITIONS), change: partition_change() },
            1 DeletePartition => Act::DeletePartition { name: self.name(["side"]) },
            4 CreateReservation => Act::CreateReservation(Box::new(self.reservation())),
            4 UpdateReservation => Act::UpdateReservation {
                name: self.name(RESERVATIONS),
                change: Box::new(self.reservation_change()),
            },
            2 DeleteReservation => Act::DeleteReservation { name: self.name(RESERVATIONS) },
            1 Invite => Act::Invite { secret: self.digest(), role: role(), valid_s: self.below(9000) },
            1 InviteMany => Act::InviteMany {
                secret: self.digest(),
                role: role(),
                valid_s: 9000,
                machines: self.below(4),
            },
            1 Admit => Act::Admit { name: self.name(NODES), role: role(), key: self.digest() },
            1 Dismiss => Act::Dismiss { name: self.name(NODES) },
            8 Depot => Act::Depot(self.depot_event()),
            20 Account => Act::Account(self.list(100, || self.accounting_change())),
            1 Bar => Act::Bar { name: self.one_of(["amy", "bob"]).to_owned(), uid: self.maybe(60, || self.uid()) },
            1 Announce => Act::Announce(self.one_of(["", "Maintenance on Friday", "two\nlines"]).to_owned()),
            1 RevokeTokens => Act::RevokeTokens { name: self.user() },
            4 ChangePerson => Act::ChangePerson { uid: self.uid(), name: self.user(), change: self.person_change() },
            4 LiftBar => Act::LiftBar { name: self.name(["amy", "bob"]) },
        })
    }

    fn person_change(&self) -> PersonChange {
        match self.below(6) {
            0 => PersonChange::RenameTo(self.user()),
            1 => PersonChange::EndJobs,
            2 => PersonChange::Forget,
            3 => PersonChange::SetSshKey(SshKey {
                fingerprint: self.text(),
                comment: self.text(),
                expires: self.login().expires,
            }),
            _ => PersonChange::Identify,
        }
    }

    fn job_ref(&self, is_wanted: fn(&Job) -> bool) -> JobRef {
        JobRef {
            job: self.job_id(is_wanted),
            tasks: self.maybe(10, || self.list(90, || self.below(3)).into_iter().collect()),
            component: self.maybe(5, || self.below(2)),
        }
    }

    fn depot_event(&self) -> DepotEvent {
        let job = self.job_id(|job| job.spec.is_sealed());
        let previous_term = self.state.depot_primary().map_or(0, |primary| primary.term);
        let primary =
            DepotPrimary { controller: self.below(4).into(), term: previous_term + 1, previous_term, cluster: 1 };
        let claim = StoreClaim::after(self.state.store_claim(), primary.controller, 1, self.state.now());
        let manifest = ManifestName::new(claim.previous_term, self.amount(), claim.epoch, self.digest());
        variant!(self, DepotEvent {
            3 Image => DepotEvent::Image(self.digest()),
            3 Copied => DepotEvent::Copied(job, self.digest(), self.amount()),
            4 Delivered => DepotEvent::Delivered(job),
            1 Kept => DepotEvent::Kept(job, self.text()),
            1 Failed => DepotEvent::Failed(job, self.text()),
            1 Held => DepotEvent::Held(job, self.text()),
            1 Keeper => DepotEvent::Keeper(primary),
            1 FolderLost => DepotEvent::FolderLost(job, self.data_folder(), self.text()),
            1 CheckpointOutdated => DepotEvent::CheckpointOutdated(job, self.digest()),
            1 TrainingDiscarded => DepotEvent::TrainingDiscarded(job),
            1 ClaimStore => DepotEvent::ClaimStore(claim),
            1 Commit => DepotEvent::Commit(CatalogOwner::User(self.below(3)), manifest),
            4 Handover => DepotEvent::Handover(job, self.handover_step()),
        })
    }

    fn handover_step(&self) -> HandoverStep {
        let node = self.name(NODES);
        variant!(self, HandoverStep {
            3 Ask => HandoverStep::Ask(node),
            1 Decline => HandoverStep::Decline(node, self.text()),
            2 Accept => HandoverStep::Accept(node),
            1 End => HandoverStep::End,
        })
    }
}
