//! The fields of version 33 that make a shard a slice of memory.

use gpun_core::{Command, MemoryMib, gpu::Gpu, node::Inventory, settings::Settings};

use crate::build::cpus;

pub(super) fn commands() -> Vec<Command> {
    let settings = Box::new(Settings { limit_gpu_memory: true, ..Settings::default() });
    let mut commands = vec![Command::Configure { settings, partitions: Vec::new() }];
    for gpu in [Gpu { reserved: Some(MemoryMib(609)), ..Gpu::default() }, Gpu { is_unified: true, ..Gpu::default() }] {
        let inventory = Box::new(Inventory { gpus: vec![gpu], ..cpus(4) });
        commands.push(Command::RegisterNode { name: "sliced".into(), inventory });
    }
    commands
}
