//! Commands for members of an earlier version, during an upgrade.
//!
//! Such a member cannot decode a later variant and skips a later field, so its state would differ. What only describes something is
//! left out or put in earlier terms; what somebody asks for is refused.

use crate::{
    Command, Refusal,
    accounting::{Change, PreemptMode},
    checkpoint::Wanted,
    command::{Act, Ended, EndedHow, JobEvent, JobReport, PartitionChange},
    depot::News,
    machine::Role,
    partition::Partition,
    settings::Settings,
    version,
};

impl Command {
    /// Makes it a command of an entry of that version: [`version::UNSAID`], or one that a member has said.
    ///
    /// # Errors
    /// It asks for what that version does not have.
    pub fn lower_to(&mut self, version: u16) -> Result<(), Refusal> {
        if let Self::Report { reports, .. } = self {
            for report in reports {
                report.lower_departure(version);
            }
        }
        if version < version::CALLERS && matches!(self, Self::EndLogin { .. }) {
            return Err(Refusal::Upgrading);
        }
        if version < version::DEPARTURES && matches!(self, Self::Act { act: Act::Depot(News::Held(..)), .. }) {
            return Err(Refusal::Upgrading);
        }
        if version < version::SETTINGS_SOURCE
            && let Self::Configure { settings, .. } = self
        {
            settings.source = None;
        }
        if version < version::SESSIONS && self.has_sessions() {
            return Err(Refusal::Upgrading);
        }
        if version < version::SHARES {
            self.without_shares()?;
        }
        if version < version::SEALED {
            self.without_sealing()?;
        }
        if version < version::CONTROLLERS { self.as_unsaid(version) } else { Ok(()) }
    }

    /// No node reports an idle session before there is one.
    fn has_sessions(&self) -> bool {
        match self {
            Self::Submit(submit) => submit.components.iter().chain([&submit.spec]).any(|spec| spec.session),
            Self::Configure { settings, .. } => settings.session_idle_s.is_some(),
            _ => false,
        }
    }

    fn without_shares(&mut self) -> Result<(), Refusal> {
        let mut is_later = false;
        match self {
            Self::Place(placement) => placement.priority = None,
            Self::PlaceTogether(placements) => placements.iter_mut().for_each(|one| one.priority = None),
            Self::RegisterNode { inventory, .. } => inventory.lab = None,
            Self::Report { reports, .. } => reports.iter_mut().for_each(JobReport::without_cost),
            Self::Submit(submit) => {
                is_later = submit.components.iter().chain([&submit.spec]).any(|spec| is_timed(spec.checkpoint));
            }
            Self::Configure { settings, partitions } => {
                is_later =
                    settings.priority.is_some() || settings.preempt.is_some() || partitions.iter().any(has_shares);
            }
            Self::Act { act: Act::UpdatePartition { change, .. }, .. } => is_later = changes_shares(change),
            Self::Act { act: Act::Account(changes), .. } => is_later = changes.iter().any(saves_preempted),
            Self::Act { act: Act::CreatePartition { .. } | Act::DeletePartition { .. }, .. } | Self::Preempt(_) => {
                is_later = true;
            }
            _ => {}
        }
        if is_later { Err(Refusal::Upgrading) } else { Ok(()) }
    }

    fn without_sealing(&mut self) -> Result<(), Refusal> {
        let is_later = match self {
            Self::RegisterNode { inventory, .. } => {
                // The node itself still refuses what it must not run.
                (inventory.has_depot, inventory.seals, inventory.apart) = (false, false, false);
                // Nobody would keep to them.
                inventory.terms.is_some()
            }
            Self::Submit(submit) => {
                submit.spec.needs_home = false;
                submit.components.iter().chain([&submit.spec]).any(|spec| spec.image.is_some() || spec.is_sealed())
            }
            Self::Configure { partitions, .. } => partitions.iter().any(|one| one.seals),
            Self::Act { act, .. } => {
                matches!(
                    act,
                    Act::Depot(_) | Act::Invite { role: Role::Apart, .. } | Act::Admit { role: Role::Apart, .. }
                )
            }
            _ => false,
        };
        if is_later { Err(Refusal::Upgrading) } else { Ok(()) }
    }

    fn as_unsaid(&mut self, version: u16) -> Result<(), Refusal> {
        let is_later = match self {
            Self::Report { reports, .. } => {
                reports.iter_mut().for_each(|report| report.lower_to(version));
                false
            }
            Self::RegisterNode { inventory, .. } => {
                (inventory.gpus, inventory.gpu_problem) = (Vec::new(), None);
                false
            }
            Self::CreateStep { new, .. } => {
                (new.spec.nodes_max, new.spec.limit_s) = (None, None);
                false
            }
            Self::Submit(submit) => submit.components.iter().chain([&submit.spec]).any(|spec| spec.vram.is_some()),
            Self::Configure { settings, partitions } => {
                has_later(settings) || partitions.iter().any(|one| one.no_nodes || !one.for_gpus.is_none())
            }
            Self::Act { act, .. } => {
                matches!(act, Act::RequeueWith { .. } | Act::Invite { role: Role::Controller, .. })
            }
            Self::UseControllerNumber { .. } | Self::SkipJobNumbers { .. } | Self::Preempt(_) => true,
            Self::Place(_)
            | Self::PlaceTogether(_)
            | Self::NodeLost { .. }
            | Self::ForgetHistory(_)
            | Self::Tick
            | Self::Join { .. }
            | Self::TurnBack { .. }
            | Self::EndLogin { .. }
            | Self::TakeLetters { .. } => false,
        };
        if is_later { Err(Refusal::Upgrading) } else { Ok(()) }
    }
}

fn is_timed(wanted: Option<Wanted>) -> bool {
    wanted.is_some_and(|wanted| wanted.timed.is_some())
}

fn has_shares(one: &Partition) -> bool {
    let preempts = one.preempt_mode.is_some() || one.grace_s.is_some();
    preempts
        || one.billing.is_some()
        || one.qos.is_some()
        || one.no_root
        || one.needs_reservation
        || is_timed(one.checkpoint)
}

fn changes_shares(change: &PartitionChange) -> bool {
    let preempts = change.preempt_mode.is_some() || change.grace_s.is_some();
    let admits = change.qos.is_some() || change.no_root.is_some() || change.needs_reservation.is_some();
    let has_defaults = change.for_gpus.is_some() || change.checkpoint.is_some() || change.seals.is_some();
    preempts || admits || has_defaults || change.billing.is_some()
}

fn saves_preempted(change: &Change) -> bool {
    matches!(change, Change::ChangeQos { change, .. } if change.preempt_mode == Some(PreemptMode::Checkpoint))
}

fn has_later(settings: &Settings) -> bool {
    let has_codes = !settings.requeue_exit.is_empty() || !settings.requeue_exit_hold.is_empty();
    let has_defaults = settings.def_mem_per_node.is_some() || !settings.for_gpus.is_none();
    has_codes || has_defaults || settings.memory_uncounted || settings.no_requeue || settings.append_output
}

impl JobReport {
    fn without_cost(&mut self) {
        match &mut self.event {
            JobEvent::Saved(saved) | JobEvent::Ended(Ended { checkpoint: Some(saved), .. }) => saved.took_ms = None,
            _ => {}
        }
    }

    /// An earlier version relays no departure, and learns only why the job is not saved.
    fn lower_departure(&mut self, version: u16) {
        if version < version::DEPARTURES && matches!(self.event, JobEvent::Leaving { .. }) {
            self.event = JobEvent::NotSaved { why: "it runs on several nodes".to_owned() };
        }
    }

    /// Makes it a report that a controller of that version reads.
    pub fn lower_to(&mut self, version: u16) {
        self.lower_departure(version);
        if version >= version::CONTROLLERS {
            return;
        }
        match &mut self.event {
            JobEvent::Ended(ended) => {
                ended.how = match ended.how {
                    EndedHow::OtherUser => EndedHow::LaunchFailed,
                    EndedHow::FilesChanged => EndedHow::RestoreFailed,
                    EndedHow::GpuUnsavable | EndedHow::GpuFailed => EndedHow::Lost,
                    known => known,
                };
                ended.usage.gpu = None;
                ended.checkpoint.iter_mut().for_each(|saved| saved.gpus = None);
            }
            JobEvent::StepEnded(ended) => (ended.usage.gpu, ended.timed_out) = (None, false),
            JobEvent::Saved(saved) => saved.gpus = None,
            JobEvent::Launched { .. }
            | JobEvent::Launching { .. }
            | JobEvent::NotSaved { .. }
            | JobEvent::Idle
            | JobEvent::Leaving { .. } => {}
        }
    }
}
