//! Describes applied commands in the daemon's log.
//!
//! Commands hold scripts, environments and the digests of secrets. So a description has only a command's kind, and
//! the fields that are named here.

use std::fmt::Debug;

use gpun_core::{
    Command, NodeId, Outcome, State,
    command::{Act, JobEvent, JobReport, Placement},
    depot::DepotEvent,
    handover::HandoverStep,
};

/// Logs the main events in the life of each job at the default level, where `gpun logs` finds them.
pub(super) fn log_job_events(state: &State, commands: &[Command], outcomes: &[Outcome]) {
    for applied in commands.iter().zip(outcomes) {
        match applied {
            (_, Outcome::Refused(_) | Outcome::EntryRefused { .. }) => {}
            (Command::Submit(submit), Outcome::Submitted { job }) => {
                tracing::info!(%job, uid = submit.owner.uid, "submitted")
            }
            (Command::Act { act: Act::Depot(event), .. }, _) => log_depot_event(event),
            (Command::Act { who, act }, _) => {
                if let Some(jobs) = act.jobs() {
                    tracing::info!(job = %jobs.job, request = variant_name(act), uid = who.uid, "accepted a request");
                }
            }
            (Command::Place(placement), _) => log_placement(state, placement),
            (Command::PlaceTogether(placements), _) => placements.iter().for_each(|part| log_placement(state, part)),
            (Command::Preempt(preempt), _) => {
                for (job, ..) in &preempt.victims {
                    tracing::info!(%job, by = %preempt.job, "preempted");
                }
            }
            (Command::Report { node, reports }, _) => {
                let node = node_name(state, *node);
                reports.iter().for_each(|report| log_report(state, &node, report));
            }
            _ => {}
        }
    }
}

fn log_placement(state: &State, placement: &Placement) {
    // A task of an array gets its own id with its placement.
    let task = placement.task.and_then(|task| state.array_task(placement.job, task));
    let job = task.map_or(placement.job, |task| task.id);
    let nodes: Vec<String> = placement.allocs.iter().map(|alloc| node_name(state, alloc.node)).collect();
    let has_checkpoint = state.job(job).is_some_and(|job| job.checkpoint.is_some());
    tracing::info!(%job, nodes = nodes.join(","), has_checkpoint, "placed");
}

fn log_report(state: &State, node: &str, JobReport { job, attempt, event }: &JobReport) {
    match event {
        JobEvent::Ended(end) => {
            tracing::info!(%job, %attempt, node, how = ?end.how, why = end.text, "a node reports the end");
            if let Some(now) = state.job(*job) {
                tracing::info!(%job, state = ?now.state, hold = ?now.hold, "the job after that report");
            }
        }
        JobEvent::StepEnded(end) if end.exit.code != 0 || end.exit.signal != 0 => {
            tracing::info!(%job, node, step = end.step, code = end.exit.code, signal = end.exit.signal, "a step has failed");
        }
        JobEvent::Saved(_) => tracing::info!(%job, %attempt, node, "a node reports a checkpoint"),
        JobEvent::Stalled(Some(stall)) => {
            tracing::info!(%job, %attempt, node, ?stall, "a node reports that the job waits")
        }
        _ => {}
    }
}

fn log_depot_event(event: &DepotEvent) {
    match event {
        DepotEvent::Delivered(job) => tracing::info!(%job, "its files have been delivered"),
        DepotEvent::Kept(job, why) => tracing::info!(%job, why, "its files cannot come home yet"),
        DepotEvent::Handover(job, HandoverStep::Accept(node)) => {
            tracing::info!(%job, node, "another machine has its folder, and offers to deliver its files")
        }
        DepotEvent::Failed(job, why) => tracing::warn!(%job, why, "the depot has failed the job"),
        DepotEvent::Held(job, why) | DepotEvent::FolderLost(job, _, why) => {
            tracing::warn!(%job, why, "the depot cannot supply the job")
        }
        _ => {}
    }
}

fn node_name(state: &State, id: NodeId) -> String {
    state.node(id).map_or_else(|| format!("node {id}"), |node| node.name.clone())
}

/// Logs each command with its outcome. Ticks would hide the rest, so they have a lower level.
pub(super) fn log_applied(state: &State, commands: &[Command], outcomes: &[Outcome]) {
    for (command, outcome) in commands.iter().zip(outcomes) {
        if matches!(command, Command::Tick) {
            tracing::trace!("applied a tick");
            continue;
        }
        // These are fields, whose control characters are escaped, because a refusal may repeat a user's text.
        let command = describe_command(command, &|id| node_name(state, id));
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
