//! Rewrites commands for controllers of an earlier version, during an upgrade.
//!
//! Such a controller cannot decode a later variant and skips a later field, so its state would diverge. A field that
//! only describes something is therefore removed or put in earlier terms. A command that asks for a later feature is
//! refused with [`Refusal::Upgrading`].

use crate::{
    Command, Refusal,
    accounting::{Change, PreemptMode},
    checkpoint::CheckpointOptions,
    command::{Act, EndKind, JobEvent, JobReport, NodeChange, PartEndReport, PartitionChange, Submit},
    depot::DepotEvent,
    machine::Role,
    own_files::FileUse,
    partition::Partition,
    settings::Settings,
    spec::JobSpec,
    training::ProblemKind,
    version,
};

impl Command {
    /// Rewrites the command for an entry of `version`, or refuses it if it asks for something that version lacks.
    ///
    /// `version` is `ASSUMED_FOR_PEERS` or one that a controller has announced, so it is never between that and
    /// [`version::CONTROLLERS`].
    pub fn lower_to(&mut self, version: u16) -> Result<(), Refusal> {
        if let Self::Report { reports, .. } = self {
            reports.retain(|report| report.is_readable_at(version));
            for report in reports {
                report.lower_departure(version);
                report.lower_task_usage(version);
                report.lower_step_end(version);
                report.lower_gpu_history(version);
                report.lower_end_cause(version);
                report.lower_spool(version);
                report.lower_progress(version);
                report.lower_energy(version);
            }
        }
        if version < version::REQUEST_RULES
            && let Self::CreateStep { new, .. } = self
        {
            if !new.spec.tasks_on_nodes.is_empty() {
                return Err(Refusal::Upgrading);
            }
            new.spec.layout = None;
            new.spec.inherited_memory = None;
            new.spec.needs_gpus = false;
        }
        if version < version::REQUEST_RULES && self.uses_new_user_commands() {
            return Err(Refusal::Upgrading);
        }
        if version < version::SOUND_REPLICAS && self.needs_sound_replicas() {
            return Err(Refusal::Upgrading);
        }
        if version < version::GPU_USE && matches!(self, Self::RecordGpuUse { .. } | Self::ForgetGpuUse(_)) {
            return Err(Refusal::Upgrading);
        }
        if version < version::LOCAL_FOLDERS {
            self.lower_below_local_folders()?;
        }
        if version < version::NOTICES {
            self.lower_below_notices();
        }
        if version < version::SLICES {
            self.lower_below_slices()?;
        }
        if version < version::YIELDING_SESSIONS
            && matches!(self, Self::Configure { settings, .. } if settings.session_yield_s.is_some())
        {
            return Err(Refusal::Upgrading);
        }
        if version < version::HANDOVERS {
            self.lower_below_handovers()?;
        }
        if version < version::RESUME_CONDITIONS {
            self.lower_below_resume_conditions()?;
        }
        if version < version::LASTING_TRAININGS {
            self.lower_below_lasting_trainings()?;
        }
        if version < version::FAST_MOVES {
            self.remove_save_forecast();
            self.lower_expected_moves()?;
        }
        if version < version::TRAINING {
            self.lower_below_training()?;
        }
        if version < version::PROJECTS {
            self.lower_below_projects()?;
        }
        if version < version::SITES {
            self.lower_below_sites()?;
        }
        if version < version::SHORTAGES {
            self.lower_below_shortages()?;
        }
        if version < version::CALLERS && matches!(self, Self::EndLogin { .. }) {
            return Err(Refusal::Upgrading);
        }
        if version < version::DEPARTURES && matches!(self, Self::Act { act: Act::Depot(DepotEvent::Held(..)), .. }) {
            return Err(Refusal::Upgrading);
        }
        if version < version::SETTINGS_SOURCE
            && let Self::Configure { settings, .. } = self
        {
            settings.source = None;
        }
        if version < version::REMAPPED_ROOT
            && let Self::Submit(submit) = self
            && specs(submit).any(|spec| spec.container_remap_root)
        {
            return Err(Refusal::Upgrading);
        }
        if version < version::SESSIONS && self.uses_sessions() {
            return Err(Refusal::Upgrading);
        }
        if version < version::SHARES {
            self.lower_below_shares()?;
        }
        if version < version::SEALED {
            self.lower_below_sealed()?;
        }
        if version < version::CONTROLLERS { self.lower_to_unsaid(version) } else { Ok(()) }
    }

    fn needs_sound_replicas(&self) -> bool {
        matches!(
            self,
            Self::CompareReplicas
                | Self::HoldBrokenJob { .. }
                | Self::SetUserId { .. }
                | Self::RevokeToken { .. }
                | Self::Act { act: Act::ChangePerson { .. } | Act::RevokeTokens { .. }, .. }
                | Self::Act { act: Act::Announce(_), .. }
                | Self::Act { act: Act::Bar { .. } | Act::LiftBar { .. } | Act::InviteMany { .. }, .. }
        )
    }

    fn lower_below_local_folders(&mut self) -> Result<(), Refusal> {
        match self {
            Self::Configure { settings, .. } if !settings.local_folders.is_default() || settings.open_sign_in => {
                return Err(Refusal::Upgrading);
            }
            Self::Submit(submit) if submit.spec.desk.is_some() => return Err(Refusal::Upgrading),
            Self::Audit(_)
            | Self::ForgetAudit(_)
            | Self::Act { act: Act::Depot(DepotEvent::ClaimStore(_) | DepotEvent::Commit(..)), .. } => {
                return Err(Refusal::Upgrading);
            }
            Self::RegisterNode { inventory, .. } => {
                inventory.disks = None;
                inventory.processor_name.clear();
                inventory.cpuid.clear();
                inventory.fetches_saves = false;
                if let Some(terms) = &mut inventory.terms {
                    terms.room = None;
                }
            }
            Self::Place(placement) if placement.starts_over => return Err(Refusal::Upgrading),
            Self::GoBack(_) | Self::SignIn(_) => return Err(Refusal::Upgrading),
            Self::Submit(submit) => {
                for spec in submit.components.iter_mut().chain([&mut submit.spec]) {
                    spec.local_folder = None;
                }
            }
            Self::SetCrontab(table) => {
                for entry in &mut table.entries {
                    entry.submit.spec.local_folder = None;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn lower_below_notices(&mut self) {
        let mut options = Vec::new();
        match self {
            Self::Submit(submit) => {
                options.extend(submit.components.iter_mut().chain([&mut submit.spec]).map(|spec| &mut spec.mail));
            }
            Self::SetCrontab(table) => {
                options.extend(table.entries.iter_mut().map(|entry| &mut entry.submit.spec.mail))
            }
            Self::Act { act: Act::UpdateJob { change, .. }, .. } => options.push(&mut change.mail_events),
            _ => {}
        }
        for mail in options.into_iter().flatten() {
            mail.is_off = false;
        }
    }

    fn lower_below_slices(&mut self) -> Result<(), Refusal> {
        match self {
            Self::Configure { settings, .. } if settings.limit_gpu_memory => return Err(Refusal::Upgrading),
            Self::RegisterNode { inventory, .. } => {
                for gpu in &mut inventory.gpus {
                    gpu.reserved = None;
                    gpu.is_unified = false;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn lower_below_handovers(&mut self) -> Result<(), Refusal> {
        match self {
            Self::Act { act: Act::Depot(DepotEvent::Handover(..)), .. } => return Err(Refusal::Upgrading),
            Self::Submit(submit) => {
                let specs = submit.components.iter_mut().chain([&mut submit.spec]);
                for workspace in specs.filter_map(|spec| spec.workspace.as_mut()) {
                    workspace.location = None;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn remove_save_forecast(&mut self) {
        if let Self::RegisterNode { inventory, .. } = self {
            inventory.saves_max = None;
        }
    }

    /// Returns whether the command is about recurring jobs, sends a message, changes a job's mail, or keeps nodes for
    /// one user.
    fn uses_new_user_commands(&self) -> bool {
        match self {
            Self::Submit(submit) => specs(submit).any(|spec| spec.exclusive_user),
            Self::SetCrontab(_) | Self::RefreshCrontab { .. } | Self::Act { act: Act::Notify { .. }, .. } => true,
            Self::Act { act: Act::UpdateJob { change, .. }, .. } => {
                change.mail_events.is_some() || change.mail_to.is_some()
            }
            _ => false,
        }
    }

    /// Returns whether the command asks for sessions. Reports need no check, since a node reports an idle session only
    /// if one exists.
    fn uses_sessions(&self) -> bool {
        match self {
            Self::Submit(submit) => specs(submit).any(|spec| spec.session),
            Self::Configure { settings, .. } => settings.session_idle_s.is_some(),
            _ => false,
        }
    }

    fn lower_expected_moves(&mut self) -> Result<(), Refusal> {
        match self {
            Self::ExpectJobs { .. } => return Err(Refusal::Upgrading),
            Self::RegisterNode { inventory, .. } => inventory.expects_jobs = false,
            _ => {}
        }
        Ok(())
    }

    fn lower_below_resume_conditions(&mut self) -> Result<(), Refusal> {
        let is_later = |spec: &JobSpec| {
            spec.gpus_min.is_some() || spec.resume.as_ref().is_some_and(|resume| resume.conditions.is_some())
        };
        match self {
            Self::Submit(submit) if specs(submit).any(is_later) => return Err(Refusal::Upgrading),
            Self::SetCrontab(table) if table.entries.iter().any(|entry| is_later(&entry.submit.spec)) => {
                return Err(Refusal::Upgrading);
            }
            Self::RegisterNode { inventory, .. } => {
                for gpu in &mut inventory.gpus {
                    gpu.capability = None;
                }
            }
            Self::Report { reports, .. } => {
                for part in reports.iter_mut().filter_map(JobReport::training_mut) {
                    part.needs = None;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn lower_below_lasting_trainings(&mut self) -> Result<(), Refusal> {
        let needs_later_version = match self {
            Self::Submit(submit) => specs(submit).any(JobSpec::needs_lasting_trainings),
            Self::SetCrontab(table) => table.entries.iter().any(|entry| entry.submit.spec.needs_lasting_trainings()),
            Self::Configure { partitions, .. } => partitions.iter().any(|partition| is_best(partition.checkpoint)),
            Self::Act { act: Act::UpdatePartition { change, .. } | Act::CreatePartition { change, .. }, .. } => {
                is_best(change.checkpoint)
            }
            Self::Act { act: Act::Depot(news), .. } => matches!(news, DepotEvent::TrainingDiscarded(_)),
            Self::RegisterNode { inventory, .. } => {
                inventory.resumes_trainings = false;
                false
            }
            Self::Report { reports, .. } => {
                for part in reports.iter_mut().filter_map(JobReport::training_mut) {
                    part.problem.take_if(|problem| problem.kind == ProblemKind::Incomplete);
                }
                false
            }
            _ => false,
        };
        if needs_later_version { Err(Refusal::Upgrading) } else { Ok(()) }
    }

    fn lower_below_training(&mut self) -> Result<(), Refusal> {
        match self {
            Self::Submit(submit) if specs(submit).any(JobSpec::saves_training) => return Err(Refusal::Upgrading),
            Self::Act { act: Act::UpdatePartition { change, .. } | Act::CreatePartition { change, .. }, .. }
                if change.checkpoint.is_some_and(|options| options.training) =>
            {
                return Err(Refusal::Upgrading);
            }
            Self::Configure { partitions, .. } => {
                for options in partitions.iter_mut().filter_map(|partition| partition.checkpoint.as_mut()) {
                    options.training = false;
                }
            }
            Self::RegisterNode { inventory, .. } => inventory.saves_trainings = false,
            Self::Report { reports, .. } => {
                for report in reports {
                    report.remove_training_of_end();
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn lower_below_projects(&mut self) -> Result<(), Refusal> {
        if let Self::RegisterNode { inventory, .. } = self {
            inventory.runs_projects = false;
            inventory.data_bytes_max = None;
        }
        let needs_projects = match self {
            Self::Submit(submit) => specs(submit).any(uses_project_fields),
            Self::Configure { partitions, .. } => {
                partitions.iter().any(|partition| partition.workspace_every_s.is_some())
            }
            Self::Act { act: Act::UpdatePartition { change, .. } | Act::CreatePartition { change, .. }, .. } => {
                change.workspace_every_s.is_some()
            }
            Self::Act { act: Act::Depot(news), .. } => {
                matches!(news, DepotEvent::Keeper(_) | DepotEvent::FolderLost(..) | DepotEvent::CheckpointOutdated(..))
            }
            _ => false,
        };
        if needs_projects { Err(Refusal::Upgrading) } else { Ok(()) }
    }

    fn lower_below_sites(&mut self) -> Result<(), Refusal> {
        self.lower_hooks()?;
        if let Self::RegisterNode { inventory, .. } = self {
            inventory.cpu_layout = None;
        }
        if let Self::Configure { settings, .. } = self
            && let Some(weights) = &mut settings.priority
        {
            weights.names_default_billing = false;
        }
        let needs_sites = match self {
            Self::Submit(submit) => specs(submit).any(|spec| spec.is_filtered),
            Self::Configure { settings, partitions } => {
                uses_site_settings(settings) || partitions.iter().any(|partition| partition.max_cpus_per_node.is_some())
            }
            Self::Act { act: Act::UpdatePartition { change, .. } | Act::CreatePartition { change, .. }, .. } => {
                change.max_cpus_per_node.is_some()
            }
            Self::Act { act: Act::Account(changes), .. } => changes.iter().any(Change::resets_usage),
            _ => false,
        };
        if needs_sites { Err(Refusal::Upgrading) } else { Ok(()) }
    }

    fn lower_hooks(&mut self) -> Result<(), Refusal> {
        match self {
            Self::Act {
                act: Act::UpdateNode { change: NodeChange::Reboot(_) | NodeChange::CancelReboot, .. }, ..
            } => return Err(Refusal::Upgrading),
            Self::RegisterNode { inventory, .. } => inventory.boot = None,
            Self::Report { reports, .. } => reports.retain(|report| !matches!(report.event, JobEvent::InEpilog(_))),
            Self::Submit(submit) => {
                let Submit { spec, components, .. } = &mut **submit;
                for spec in components.iter_mut().chain([spec]) {
                    spec.rlimits =
                        spec.rlimits.iter().copied().filter(|(number, _)| spec.propagates(*number)).collect();
                    spec.propagate = None;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn lower_below_shortages(&mut self) -> Result<(), Refusal> {
        match self {
            Self::FetchImage { .. } => return Err(Refusal::Upgrading),
            Self::Report { reports, .. } => {
                reports.retain(|report| report.event != JobEvent::ImageFetched);
                for report in reports {
                    report.lower_below_shortages();
                }
            }
            Self::RegisterNode { inventory, .. } => {
                inventory.fetches_ahead = false;
                for gpu in &mut inventory.gpus {
                    gpu.cuda = None;
                    gpu.held_by_others = None;
                }
            }
            Self::Submit(submit) => {
                let Submit { spec, components, .. } = &mut **submit;
                for spec in components.iter_mut().chain([spec]) {
                    spec.immediate = false;
                    if let Some(image) = &mut spec.image {
                        image.cuda = None;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn lower_below_shares(&mut self) -> Result<(), Refusal> {
        match self {
            Self::Place(placement) => placement.priority = None,
            Self::PlaceTogether(placements) => {
                for placement in placements {
                    placement.priority = None;
                }
            }
            Self::RegisterNode { inventory, .. } => inventory.lab = None,
            Self::Report { reports, .. } => {
                for report in reports {
                    report.remove_save_duration();
                }
            }
            _ => {}
        }
        let needs_shares = match self {
            Self::Submit(submit) => specs(submit).any(|spec| is_timed(spec.checkpoint)),
            Self::Configure { settings, partitions } => {
                settings.priority.is_some() || settings.preempt.is_some() || partitions.iter().any(uses_shares_fields)
            }
            Self::Act { act: Act::UpdatePartition { change, .. }, .. } => changes_shares_fields(change),
            Self::Act { act: Act::Account(changes), .. } => changes.iter().any(sets_checkpoint_preemption),
            Self::Act { act: Act::CreatePartition { .. } | Act::DeletePartition { .. }, .. } | Self::Preempt(_) => true,
            _ => false,
        };
        if needs_shares { Err(Refusal::Upgrading) } else { Ok(()) }
    }

    fn lower_below_sealed(&mut self) -> Result<(), Refusal> {
        let needs_later_version = match self {
            Self::RegisterNode { inventory, .. } => {
                // The node itself still refuses what it must not run.
                inventory.has_depot = false;
                inventory.seals = false;
                inventory.apart = false;
                // An earlier controller would not keep to the owner's terms, so such a node cannot register.
                inventory.terms.is_some()
            }
            Self::Submit(submit) => {
                // No partition seals its jobs under these versions, so the job loses nothing by this.
                submit.spec.needs_home = false;
                specs(submit).any(|spec| spec.image.is_some() || spec.is_sealed())
            }
            Self::Configure { partitions, .. } => partitions.iter().any(|partition| partition.seals),
            Self::Act { act, .. } => {
                matches!(
                    act,
                    Act::Depot(_) | Act::Invite { role: Role::Apart, .. } | Act::Admit { role: Role::Apart, .. }
                )
            }
            _ => false,
        };
        if needs_later_version { Err(Refusal::Upgrading) } else { Ok(()) }
    }

    fn lower_to_unsaid(&mut self, version: u16) -> Result<(), Refusal> {
        let needs_later_version = match self {
            Self::Report { reports, .. } => {
                for report in reports {
                    report.lower_to(version);
                }
                false
            }
            Self::RegisterNode { inventory, .. } => {
                inventory.gpus = Vec::new();
                inventory.gpu_problem = None;
                false
            }
            Self::CreateStep { new, .. } => {
                new.spec.nodes_max = None;
                new.spec.limit_s = None;
                false
            }
            Self::Submit(submit) => specs(submit).any(|spec| spec.vram.is_some()),
            Self::Configure { settings, partitions } => {
                uses_later_settings(settings)
                    || partitions.iter().any(|partition| partition.no_nodes || !partition.for_gpus.is_none())
            }
            Self::Act { act, .. } => {
                matches!(act, Act::RequeueWith { .. } | Act::Invite { role: Role::Controller, .. })
            }
            Self::UseControllerNumber { .. } | Self::SkipJobNumbers { .. } | Self::Preempt(_) => true,
            Self::SetCrontab(_) | Self::RefreshCrontab { .. } | Self::Audit(_) | Self::ForgetAudit(_) => true,
            Self::RecordGpuUse { .. } | Self::ForgetGpuUse(_) | Self::GoBack(_) | Self::SignIn(_) => true,
            Self::CompareReplicas | Self::HoldBrokenJob { .. } | Self::SetUserId { .. } | Self::RevokeToken { .. } => {
                true
            }
            Self::Place(_)
            | Self::PlaceTogether(_)
            | Self::NodeLost { .. }
            | Self::ForgetHistory(_)
            | Self::Tick
            | Self::Join { .. }
            | Self::TurnBack { .. }
            | Self::EndLogin { .. }
            | Self::FetchImage { .. }
            | Self::ExpectJobs { .. }
            | Self::TakeLetters { .. } => false,
        };
        if needs_later_version { Err(Refusal::Upgrading) } else { Ok(()) }
    }
}

/// Returns the requests of all components of a submission.
fn specs(submit: &Submit) -> impl Iterator<Item = &JobSpec> {
    submit.components.iter().chain([&submit.spec])
}

/// Returns whether a request uses a field that came with [`version::PROJECTS`].
fn uses_project_fields(spec: &JobSpec) -> bool {
    let Some(workspace) = &spec.workspace else { return false };
    !workspace.folders.is_empty() || workspace.environment.is_some() || workspace.every_s.is_some()
}

fn is_timed(wanted: Option<CheckpointOptions>) -> bool {
    wanted.is_some_and(|wanted| wanted.timed.is_some())
}

/// Returns whether the settings use a field that came with [`version::SITES`]. None can be dropped: an earlier leader
/// would show private data, or let jobs pass that the site refuses.
fn uses_site_settings(settings: &Settings) -> bool {
    !settings.private_data.is_empty()
        || settings.enforce_partition_limits.is_some()
        || settings.stay_down.is_some()
        || !settings.step_defaults.is_none()
        || settings.job_submit.is_some()
        || !settings.cpu_unit.is_thread()
        || !settings.switches.is_empty()
        || settings.enforce.safe
        || settings.priority.as_ref().is_some_and(|weights| weights.has_site_fields())
}

/// Returns whether a partition uses a field that came with [`version::SHARES`].
fn uses_shares_fields(partition: &Partition) -> bool {
    let preempts = partition.preempt_mode.is_some() || partition.grace_s.is_some();
    preempts
        || partition.billing.is_some()
        || partition.qos.is_some()
        || partition.no_root
        || partition.needs_reservation
        || is_timed(partition.checkpoint)
}

/// Returns whether a change uses a field that came with [`version::SHARES`].
fn changes_shares_fields(change: &PartitionChange) -> bool {
    let preempts = change.preempt_mode.is_some() || change.grace_s.is_some();
    let admits = change.qos.is_some() || change.no_root.is_some() || change.needs_reservation.is_some();
    let has_defaults = change.for_gpus.is_some() || change.checkpoint.is_some() || change.seals.is_some();
    preempts || admits || has_defaults || change.billing.is_some()
}

fn is_best(options: Option<CheckpointOptions>) -> bool {
    options.is_some_and(|options| options.best)
}

fn sets_checkpoint_preemption(change: &Change) -> bool {
    matches!(change, Change::ChangeQos { change, .. } if change.preempt_mode == Some(PreemptMode::Checkpoint))
}

/// Returns whether the settings use a field that came after `ASSUMED_FOR_PEERS` and before [`version::CONTROLLERS`].
fn uses_later_settings(settings: &Settings) -> bool {
    let has_codes = !settings.requeue_exit.is_empty() || !settings.requeue_exit_hold.is_empty();
    let has_defaults = settings.def_mem_per_node.is_some() || !settings.for_gpus.is_none();
    has_codes || has_defaults || settings.memory_uncounted || settings.no_requeue || settings.append_output
}

impl JobReport {
    /// Returns false if the report only informs, and a controller of `version` cannot decode it.
    pub fn is_readable_at(&self, version: u16) -> bool {
        match self.event {
            JobEvent::Training(_) | JobEvent::RunsPyTorch => version >= version::TRAINING,
            JobEvent::MoveExpected(_) | JobEvent::SlowSave(_) => version >= version::FAST_MOVES,
            JobEvent::Unused(_) => version >= version::YIELDING_SESSIONS,
            JobEvent::Stalled(_) => version >= version::FULL_DISKS,
            JobEvent::GpusIdle(_) => version >= version::NOTICES,
            JobEvent::Resumed => version >= version::UNLIKE_MACHINES,
            _ => true,
        }
    }

    fn lower_energy(&mut self, version: u16) {
        if version < version::GPU_USE
            && let Some(usage) = self.usage_mut()
        {
            usage.energy_j = None;
        }
    }

    fn lower_spool(&mut self, version: u16) {
        if version < version::SPOOLS
            && let Some(part) = self.training_mut()
        {
            part.spool = None;
        }
    }

    fn lower_progress(&mut self, version: u16) {
        if version < version::MAP_PROGRESS
            && let Some(part) = self.training_mut()
        {
            part.progress = None;
            part.comparison = None;
        }
    }

    fn remove_training_of_end(&mut self) {
        if let JobEvent::Ended(ended) = &mut self.event {
            ended.training = None;
        }
    }

    fn remove_save_duration(&mut self) {
        match &mut self.event {
            JobEvent::Saved(saved) | JobEvent::Ended(PartEndReport { checkpoint: Some(saved), .. }) => {
                saved.took_ms = None
            }
            _ => {}
        }
    }

    fn lower_below_shortages(&mut self) {
        let saved = match &mut self.event {
            JobEvent::Saved(saved) => Some(saved),
            JobEvent::Ended(ended) => {
                // A lost attempt keeps the job's checkpoint, which a failed restore would not.
                if ended.how == EndKind::Shortage {
                    ended.how = EndKind::Lost;
                }
                ended.checkpoint.as_mut()
            }
            _ => None,
        };
        if let Some(gpus) = saved.and_then(|saved| saved.gpus.as_mut()) {
            gpus.memory = None;
        }
    }

    /// Replaces a departure, which an earlier version cannot relay, with the reason why the job is not saved.
    fn lower_departure(&mut self, version: u16) {
        if version < version::DEPARTURES && matches!(self.event, JobEvent::Leaving { .. }) {
            self.event = JobEvent::NotSaved { why: "it runs on several nodes".to_owned() };
        }
    }

    /// An earlier version keeps no ended step, and so drops a later checkpoint that holds one.
    fn lower_step_end(&mut self, version: u16) {
        if version < version::FAST_MOVES
            && let JobEvent::StepEnded(ended) = &mut self.event
        {
            ended.precedes_checkpoint = false;
        }
    }

    fn lower_gpu_history(&mut self, version: u16) {
        if version < version::BROWSER
            && let JobEvent::Ended(ended) = &mut self.event
        {
            ended.gpu_history = None;
        }
    }

    fn lower_end_cause(&mut self, version: u16) {
        if version < version::END_CAUSES
            && let JobEvent::Ended(ended) = &mut self.event
        {
            ended.cause = None;
            ended.files = FileUse::default();
        }
    }

    fn lower_task_usage(&mut self, version: u16) {
        if version >= version::REQUEST_RULES {
            return;
        }
        match &mut self.event {
            JobEvent::Ended(ended) => {
                ended.script_usage = None;
                ended.delivered = None;
                ended.saved_steps.clear();
            }
            JobEvent::StepEnded(ended) => {
                ended.task_usage = None;
                ended.job_timed_out = false;
                ended.interrupted = false;
            }
            _ => {}
        }
    }

    /// Rewrites the report so that a controller of `version` can read it.
    pub fn lower_to(&mut self, version: u16) {
        self.lower_task_usage(version);
        self.lower_departure(version);
        self.lower_step_end(version);
        self.lower_gpu_history(version);
        self.lower_end_cause(version);
        if version < version::TRAINING {
            self.remove_training_of_end();
        }
        if version < version::SHORTAGES {
            self.lower_below_shortages();
        }
        if version >= version::CONTROLLERS {
            return;
        }
        match &mut self.event {
            JobEvent::Ended(ended) => {
                ended.how = match ended.how {
                    EndKind::OtherUser => EndKind::LaunchFailed,
                    EndKind::FilesChanged => EndKind::RestoreFailed,
                    EndKind::GpuUnsavable | EndKind::GpuFailed => EndKind::Lost,
                    known => known,
                };
                ended.usage.gpu = None;
                if let Some(saved) = &mut ended.checkpoint {
                    saved.gpus = None;
                }
            }
            JobEvent::StepEnded(ended) => {
                ended.usage.gpu = None;
                ended.timed_out = false;
            }
            JobEvent::Saved(saved) => saved.gpus = None,
            JobEvent::Launched { .. }
            | JobEvent::Launching { .. }
            | JobEvent::NotSaved { .. }
            | JobEvent::Idle
            | JobEvent::Unused(_)
            | JobEvent::ImageFetched
            | JobEvent::InEpilog(_)
            | JobEvent::Training(_)
            | JobEvent::RunsPyTorch
            | JobEvent::Resumed
            | JobEvent::SlowSave(_)
            | JobEvent::MoveExpected(_)
            | JobEvent::Stalled(_)
            | JobEvent::GpusIdle(_)
            | JobEvent::Leaving { .. } => {}
        }
    }
}
