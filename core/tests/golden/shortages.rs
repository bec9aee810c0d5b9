//! The commands that came with version 25.

use gpun_core::{
    Attempt, Command, JobId, MemoryMib, NodeId,
    checkpoint::Checkpoint,
    command::{EndKind, JobEvent, JobReport},
    cuda::CudaVersion,
    depot::PinnedImage,
    gpu::{Gpu, GpuModel, SavedGpus},
    node::{GresInventory, Inventory},
    prefetch::{AHEAD_BYTES_MIN, ATTEMPT_AHEAD},
    spec::{GresRequest, JobSpec},
};

use crate::build::{START, cpus, digest, ended, exit_code, small_checkpoint, tasks};

pub(super) fn commands(submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let cuda = Some(CudaVersion { major: 12, minor: 4 });
    let gpu = Gpu { memory: Some(MemoryMib(24_564)), cuda, held_by_others: Some(MemoryMib(512)), ..Gpu::default() };
    let offered = GresInventory { name: "gpu".into(), kind: None, count: 1, files: Vec::new() };
    let inventory = Inventory { gres: vec![offered], gpus: vec![gpu], has_depot: true, fetches_ahead: true, ..cpus(4) };
    let image = PinnedImage {
        digest: digest(4),
        bytes: AHEAD_BYTES_MIN,
        architectures: Vec::new(),
        is_sent: false,
        is_there: true,
        cuda,
    };
    let in_image = JobSpec {
        gres: vec![GresRequest { name: "gpu".into(), kind: None, count: 1, bare: false }],
        container_image: Some("pytorch".into()),
        image: Some(Box::new(image)),
        ..tasks(1)
    };
    let (job, node) = (JobId(1), NodeId(1));
    let gpus = Some(SavedGpus { model: GpuModel::default(), count: 1, memory: Some(MemoryMib(16)) });
    let reports = vec![
        JobReport { job, attempt: ATTEMPT_AHEAD, event: JobEvent::ImageFetched },
        JobReport { job, attempt: Attempt(1), event: JobEvent::Saved(Checkpoint { gpus, ..small_checkpoint() }) },
        JobReport { job, attempt: Attempt(1), event: JobEvent::Ended(ended(START, EndKind::Shortage, exit_code(0))) },
    ];
    vec![
        Command::RegisterNode { name: "n1".into(), inventory: Box::new(inventory) },
        submit(240, JobSpec { immediate: true, ..in_image.clone() }),
        submit(241, JobSpec { container_remap_root: true, ..in_image }),
        Command::FetchImage { job, node },
        Command::Report { node, reports },
    ]
}
