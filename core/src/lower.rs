//! Commands for members of an earlier version, during an upgrade.
//!
//! Such a member cannot decode a later variant and skips a later field, so its state would differ. What only describes something is
//! left out or put in earlier terms; what somebody asks for is refused.

use crate::{
    Command, Refusal,
    command::{Act, EndedHow, JobEvent, JobReport},
    machine::Role,
    settings::Settings,
    version,
};

impl Command {
    /// Makes it a command of an entry of that version: [`version::UNSAID`], or one that a member has said.
    ///
    /// # Errors
    /// It asks for what that version does not have.
    pub fn lower_to(&mut self, version: u16) -> Result<(), Refusal> {
        if version < version::SEALED {
            self.without_sealing()?;
        }
        if version < version::CONTROLLERS { self.as_unsaid(version) } else { Ok(()) }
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
            Self::UseControllerNumber { .. } | Self::SkipJobNumbers { .. } => true,
            Self::Place(_)
            | Self::PlaceTogether(_)
            | Self::NodeLost { .. }
            | Self::ForgetHistory(_)
            | Self::Tick
            | Self::Join { .. }
            | Self::TurnBack { .. }
            | Self::TakeLetters { .. } => false,
        };
        if is_later { Err(Refusal::Upgrading) } else { Ok(()) }
    }
}

fn has_later(settings: &Settings) -> bool {
    let has_codes = !settings.requeue_exit.is_empty() || !settings.requeue_exit_hold.is_empty();
    let has_defaults = settings.def_mem_per_node.is_some() || !settings.for_gpus.is_none();
    has_codes || has_defaults || settings.memory_uncounted || settings.no_requeue || settings.append_output
}

impl JobReport {
    /// Makes it a report that a controller of that version reads.
    pub fn lower_to(&mut self, version: u16) {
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
            JobEvent::Launched { .. } | JobEvent::Launching { .. } | JobEvent::NotSaved { .. } => {}
        }
    }
}
