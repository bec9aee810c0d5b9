//! The commands of version 33 about the daily use of GPUs.

use gpun_core::{
    Command, NodeId,
    gpu_use::{Day, GpuUse},
};

use crate::build::START;

pub(super) fn commands() -> Vec<Command> {
    let used = GpuUse { measured_ms: 9, owners_ms: 2, guests_ms: 3, metered_ms: 8, energy_mj: 700, guests_mj: 400 };
    let today = Day::of(START);
    vec![
        Command::RecordGpuUse { node: NodeId(1), days: [(today.minus(1), used), (today, used)].into() },
        Command::ForgetGpuUse(vec![(today.minus(1), "n1".to_owned())]),
    ]
}
