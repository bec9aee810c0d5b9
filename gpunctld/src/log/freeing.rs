//! Says which commands free resources. These are recorded even on a full disk, which could not be emptied without them.

use gpun_core::{
    Command,
    audit::AuditOutcome,
    command::{Act, NodeChange},
};

/// Returns true if a command ends jobs, keeps them from starting, reports what became of them, or makes the records
/// smaller.
///
/// Commands that create jobs or records, or start something, would use up the disk space that is held in reserve.
pub(crate) fn frees_resources(command: &Command) -> bool {
    match command {
        Command::Act { act, .. } => match act {
            Act::Cancel(_)
            | Act::Finish { .. }
            | Act::SignalStep { .. }
            | Act::Signal { .. }
            | Act::Hold { .. }
            | Act::Requeue { .. }
            | Act::RequeueWith { .. }
            | Act::Suspend(_)
            | Act::Bar { .. }
            | Act::ChangePerson { .. }
            | Act::RevokeTokens { .. }
            // Nodes of `gpun up` are admitted again at each start.
            | Act::Admit { .. }
            | Act::Depot(_)
            | Act::Dismiss { .. } => true,
            Act::UpdateNode { change, .. } => {
                matches!(change, NodeChange::Drain { .. } | NodeChange::Down { .. } | NodeChange::Fail { .. })
            }
            Act::Release(_)
            | Act::Notify { .. }
            | Act::Resume(_)
            | Act::Save(_)
            | Act::Restore { .. }
            | Act::UpdateJob { .. }
            | Act::UpdatePartition { .. }
            | Act::CreatePartition { .. }
            | Act::DeletePartition { .. }
            | Act::CreateReservation(_)
            | Act::UpdateReservation { .. }
            | Act::DeleteReservation { .. }
            | Act::Account(_)
            | Act::LiftBar { .. }
            | Act::Announce(_)
            | Act::Invite { .. } | Act::InviteMany { .. } => false,
        },
        Command::SignIn(change) => matches!(**change, gpun_core::desks::SignIn::End(_)),
        Command::Audit(record) => record.call.outcome != AuditOutcome::Refused,
        Command::SetCrontab(table) => table.text.is_empty() && table.entries.is_empty(),
        // A node that comes back has to register before it is told which jobs to end.
        Command::Report { .. }
        | Command::TurnBack { .. }
        | Command::RegisterNode { .. }
        | Command::NodeLost { .. }
        | Command::ForgetHistory(_)
        | Command::ForgetGpuUse(_)
        | Command::ForgetAudit(_)
        | Command::EndLogin { .. }
        | Command::HoldBrokenJob { .. }
        | Command::SetUserId { .. }
        | Command::RevokeToken { .. }
        | Command::Tick => true,
        Command::Submit(_)
        | Command::CompareReplicas
        | Command::RecordGpuUse { .. }
        | Command::Join { .. }
        | Command::UseControllerNumber { .. }
        | Command::SkipJobNumbers { .. }
        | Command::RefreshCrontab { .. }
        | Command::Place(_)
        | Command::PlaceTogether(_)
        | Command::Preempt(_)
        | Command::GoBack(_)
        | Command::FetchImage { .. }
        | Command::ExpectJobs { .. }
        | Command::Configure { .. }
        | Command::TakeLetters { .. }
        | Command::CreateStep { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        JobId, NodeId,
        command::{Identity, JobChange, JobRef},
    };

    use super::*;

    #[test]
    fn what_ends_is_taken_and_what_begins_is_not() {
        let jobs = || JobRef { job: JobId(7), tasks: None, component: None };
        let act = |act| Command::Act { who: Identity::ROOT, act };
        let node = |change| act(Act::UpdateNode { name: "n1".into(), change });
        let rows = [
            (act(Act::Cancel(jobs())), true),
            (act(Act::Requeue { jobs: jobs(), hold: false }), true),
            (act(Act::Hold { jobs: jobs(), as_user: false }), true),
            (node(NodeChange::Down { reason: "full".into() }), true),
            (Command::Report { node: NodeId(1), reports: Vec::new() }, true),
            (Command::NodeLost { node: NodeId(1) }, true),
            (Command::Tick, true),
            (act(Act::Release(jobs())), false),
            (act(Act::UpdateJob { jobs: jobs(), change: Box::new(JobChange::default()) }), false),
            (node(NodeChange::Resume), false),
            (Command::PlaceTogether(Vec::new()), false),
        ];
        for (command, expected) in rows {
            assert_eq!(frees_resources(&command), expected, "{command:?}");
        }
    }
}
