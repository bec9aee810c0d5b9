//! The commands around a site's own programs: an epilog, a reboot, and the limits that a job inherits.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{Act, JobEvent, JobReport, NodeChange},
    node::Inventory,
    reboot::{NextState, RebootRequest},
    run::PartEnd,
    spec::JobSpec,
};

use crate::build::{ROOT, START, cpus, exit_code, tasks};

fn update(change: NodeChange) -> Command {
    Command::Act { who: ROOT, act: Act::UpdateNode { name: "n1".into(), change } }
}

pub(super) fn commands(submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let inventory = Box::new(Inventory { boot: Some(7), ..cpus(4) });
    let event = JobEvent::InEpilog(PartEnd { at: START, exit: exit_code(3), ..PartEnd::default() });
    let request = RebootRequest { is_asap: true, next_state: Some(NextState::Down), reason: Some("kernel".into()) };
    vec![
        Command::RegisterNode { name: "n1".into(), inventory },
        submit(249, JobSpec { propagate: Some(1 << 3), ..tasks(1) }),
        Command::Report { node: NodeId(1), reports: vec![JobReport { job: JobId(1), attempt: Attempt(1), event }] },
        update(NodeChange::Reboot(Box::new(request))),
        update(NodeChange::CancelReboot),
    ]
}
