//! Describes applied commands in the daemon's debug messages.
//!
//! Commands hold scripts, environments and the digests of secrets. So a description has only a command's kind, and
//! the fields that are named here.

use std::fmt::Debug;

use gpun_core::{
    Command, NodeId, Outcome, State,
    command::{Act, JobEvent, JobReport, Placement},
};

/// Logs each command with its outcome. Ticks would hide the rest, so they have a lower level.
pub(super) fn log_applied(state: &State, commands: &[Command], outcomes: &[Outcome]) {
    let node_name = |id: NodeId| state.node(id).map_or_else(|| format!("node {id}"), |node| node.name.clone());
    for (command, outcome) in commands.iter().zip(outcomes) {
        if matches!(command, Command::Tick) {
            tracing::trace!("applied a tick");
            continue;
        }
        // These are fields, whose control characters are escaped, because a refusal may repeat a user's text.
        let command = describe_command(command, &node_name);
        let outcome = describe_outcome(outcome);
        tracing::debug!(command, outcome, "applied a command");
    }
}

fn describe_command(command: &Command, node_name: &dyn Fn(NodeId) -> String) -> String {
    let kind = match command {
        Command::Act { act, .. } => variant_name(act),
        _ => variant_name(command),
    };
    match command {
        Command::Submit(submit) => format!("{kind} for uid {}", submit.owner.uid),
        Command::Act { who, act } => match (act, act.jobs()) {
            (_, Some(jobs)) => format!("{kind} job {} by uid {}", jobs.job, who.uid),
            (Act::UpdateNode { name, change }, None) => {
                format!("{kind} {name} to {} by uid {}", variant_name(change), who.uid)
            }
            (_, None) => format!("{kind} by uid {}", who.uid),
        },
        Command::Place(placement) => format!("{kind} {}", describe_placement(placement, node_name)),
        Command::PlaceTogether(placements) => {
            let parts: Vec<String> = placements.iter().map(|part| describe_placement(part, node_name)).collect();
            format!("{kind} {}", parts.join("; "))
        }
        Command::Preempt(preempt) => {
            let victims: Vec<String> = preempt.victims.iter().map(|(job, ..)| job.to_string()).collect();
            format!("{kind} {} for job {}", victims.join(","), preempt.job)
        }
        Command::CreateStep { who, new } => format!("{kind} in job {} by uid {}", new.job, who.uid),
        Command::Report { node, reports } => {
            let events: Vec<String> = reports.iter().map(describe_report).collect();
            format!("{kind} from {}: {}", node_name(*node), events.join("; "))
        }
        Command::RegisterNode { name, .. } | Command::Join { name, .. } => format!("{kind} {name}"),
        Command::NodeLost { node } | Command::ExpectJobs { node, .. } => format!("{kind} {}", node_name(*node)),
        _ => kind,
    }
}

fn describe_placement(placement: &Placement, node_name: &dyn Fn(NodeId) -> String) -> String {
    let task = placement.task.map(|task| format!("_{task}")).unwrap_or_default();
    let nodes: Vec<String> = placement.allocs.iter().map(|alloc| node_name(alloc.node)).collect();
    format!("job {}{task} on {}", placement.job, nodes.join(","))
}

fn describe_report(report: &JobReport) -> String {
    let details = match &report.event {
        JobEvent::Ended(end) => format!(" ({:?}, {}:{})", end.how, end.exit.code, end.exit.signal),
        JobEvent::StepEnded(end) => format!(" (step {}, {}:{})", end.step, end.exit.code, end.exit.signal),
        _ => String::new(),
    };
    format!("job {} attempt {} {}{details}", report.job, report.attempt, variant_name(&report.event))
}

fn describe_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Submitted { job } => format!("job {job}"),
        Outcome::StepMade { step, .. } => format!("step {step}"),
        Outcome::Refused(refusal) | Outcome::EntryRefused { refusal, .. } => format!("refused: {refusal}"),
        Outcome::Done { .. } | Outcome::Registered { .. } | Outcome::Joined { .. } | Outcome::Reserved { .. } => {
            "done".to_owned()
        }
    }
}

/// Returns the name of an enum's variant, with which its derived debug text begins.
fn variant_name(value: &dyn Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        Attempt, JobId, TimeMs,
        command::{Identity, JobRef, NodeChange},
    };

    use super::*;

    #[test]
    fn a_command_is_described_without_its_contents() {
        let jobs = JobRef { job: JobId(7), tasks: None, component: None };
        let act = |act| Command::Act { who: Identity::ROOT, act };
        let drain = NodeChange::Down { reason: "private".into() };
        let launched = JobReport { job: JobId(7), attempt: Attempt(2), event: JobEvent::Launched { at: TimeMs(1) } };
        let rows = [
            (act(Act::Notify { jobs, text: "private".into() }), "Notify job 7 by uid 0"),
            (act(Act::UpdateNode { name: "n1".into(), change: drain }), "UpdateNode n1 to Down by uid 0"),
            (Command::Report { node: NodeId(1), reports: vec![launched] }, "Report from n1: job 7 attempt 2 Launched"),
            (Command::SkipJobNumbers { count: 5 }, "SkipJobNumbers"),
        ];
        for (command, expected) in rows {
            assert_eq!(describe_command(&command, &|id| format!("n{id}")), expected);
        }
    }
}
