//! The fields of version 33 that say where a training can resume.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{JobEvent, JobReport},
    gpu::{Gpu, Vendor},
    node::Inventory,
    spec::JobSpec,
    training::{FitNeeds, PartTraining, ResumeConditions, Resumption, SavedSize, SupportedGpus},
};

use crate::build::{cpus, tasks};

pub(super) fn commands(submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let inventory = Box::new(Inventory { gpus: vec![Gpu { capability: Some(86), ..Gpu::default() }], ..cpus(4) });
    let size = SavedSize { nodes: 1, gpus_per_node: 2, ranks_per_node: 4, rank_counts: vec![4, 8] };
    let gpus = Some(SupportedGpus {
        vendor: Vendor::Nvidia,
        cuda_major: Some(12),
        capability_min: Some(70),
        capability_max: Some(99),
    });
    let resume = Resumption { conditions: Some(ResumeConditions { size, gpus }), ..Resumption::of(JobId(902)) };
    let needs = FitNeeds {
        ranks: 4,
        ranks_on_node: 2,
        rank_counts: vec![1, 4],
        cuda_major: Some(13),
        capabilities: Some((75, 129)),
    };
    let event = JobEvent::Training(Box::new(PartTraining { needs: Some(Box::new(needs)), ..PartTraining::default() }));
    vec![
        Command::RegisterNode { name: "n33".into(), inventory },
        submit(134, JobSpec { resume: Some(Box::new(resume)), ..tasks(1) }),
        submit(135, JobSpec { gpus_min: Some(1), ..tasks(1) }),
        Command::Report { node: NodeId(1), reports: vec![JobReport { job: JobId(1), attempt: Attempt(1), event }] },
    ]
}
