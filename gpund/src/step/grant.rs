//! The share of its job's CPUs and memory that a step may use, and the binding of its tasks to those CPUs.

use gpun_core::cpus::{CpuPlace, to_kernel};
use gpun_core::desired::DesiredStep;
use gpun_core::step::CpuBinding;
use gpun_proto::pb::StepBind;
use serde::{Deserialize, Serialize};

use crate::sys::probe::CpuLocation;

/// The environment variable that passes a step's process the key of its first connection, if that crosses a network.
pub(crate) const SESSION_KEY_VARIABLE: &str = "GPUN_STEP_KEY";

/// The resources of a step on this node, which gpund passes to the step's process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepGrant {
    /// The step's CPUs, by the controller's numbers until [`Self::on_machine`] has replaced them.
    pub cpus: Vec<u32>,
    /// The memory limit for all tasks together. `None` means that only the job's limit applies.
    pub memory_mib: Option<u64>,
}

impl From<&DesiredStep> for StepGrant {
    fn from(step: &DesiredStep) -> Self {
        Self { cpus: step.cpus.iter().collect(), memory_mib: step.memory.map(|memory| memory.0) }
    }
}

impl StepGrant {
    /// Returns the grant with the kernel's numbers. `cpu_numbers` are those of the job's launch.
    pub(crate) fn on_machine(self, cpu_numbers: &[(u32, u32)]) -> Self {
        Self { cpus: self.cpus.iter().map(|cpu| to_kernel(cpu_numbers, *cpu)).collect(), ..self }
    }

    /// Returns the CPUs for the `local`th of `tasks` tasks, or `None` if it is not bound. `place` returns the location
    /// of a CPU.
    pub(crate) fn cpus_of(
        &self,
        bind: &StepBind,
        tasks: usize,
        local: usize,
        place: &dyn Fn(u32) -> CpuLocation,
    ) -> Option<Vec<u32>> {
        let mut cpus = Vec::with_capacity(self.cpus.len());
        for &number in &self.cpus {
            let CpuLocation { socket, core, numa } = place(number);
            cpus.push(CpuPlace { socket: socket as u32, numa, core: core as u32, number });
        }
        cpus.sort_unstable();
        let listed = bind.cpus.iter().map(|cpus| cpus.numbers.as_slice()).collect();
        CpuBinding { kind: &bind.kind, each: bind.each, listed }.cpus_of_task(&cpus, tasks, local)
    }
}

/// Formats CPUs as a hexadecimal mask, without a prefix.
pub(crate) fn mask(cpus: &[u32]) -> String {
    let digit_count = cpus.iter().max().map_or(1, |highest| highest / 4 + 1);
    let mut text = String::new();
    for position in (0..digit_count).rev() {
        let digit = (0..4).filter(|bit| cpus.contains(&(position * 4 + bit))).map(|bit| 1 << bit).sum();
        text.push(char::from_digit(digit, 16).unwrap_or('0'));
    }
    text
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::StepCpus;

    use super::*;

    #[test]
    fn masks_are_written_as_slurm_writes_them() {
        for (cpus, right) in [(&[][..], "0"), (&[0], "1"), (&[1, 0, 4], "13"), (&[7, 31], "80000080")] {
            assert_eq!(mask(cpus), right, "{cpus:?}");
        }
    }

    #[test]
    fn tasks_get_the_cpus_that_they_are_bound_to() {
        let list = |cpus: &[&[u32]]| cpus.iter().map(|cpus| StepCpus { numbers: cpus.to_vec() }).collect::<Vec<_>>();
        // Two threads to a core, four cores to a socket.
        let place = |cpu: u32| CpuLocation { socket: cpu as i32 % 8 / 4, core: cpu as i32 % 8, numa: None };
        type Row<'a> = (&'a str, u32, &'a [&'a [u32]], usize, &'a [Option<&'a [u32]>]);
        let rows: [Row<'_>; 12] = [
            ("", 0, &[], 2, &[Some(&[0, 8]), Some(&[1, 2])]),
            ("", 2, &[], 2, &[Some(&[0, 8]), Some(&[1, 2])]),
            ("", 1, &[], 2, &[Some(&[0]), Some(&[8])]),
            ("", 4, &[], 2, &[None, None]),
            ("", 0, &[], 5, &[None, None, None]),
            ("none", 1, &[], 2, &[None, None]),
            ("rank", 1, &[], 6, &[Some(&[0]), Some(&[1]), Some(&[2]), Some(&[8]), Some(&[0])]),
            ("cores", 1, &[], 2, &[Some(&[0, 8]), Some(&[1])]),
            ("sockets", 1, &[], 2, &[Some(&[0, 1, 2, 8]), Some(&[0, 1, 2, 8])]),
            ("map_cpu", 1, &[&[2], &[0]], 3, &[Some(&[2]), Some(&[0]), Some(&[2])]),
            ("mask_cpu", 1, &[&[0, 1]], 2, &[Some(&[0, 1]), Some(&[0, 1])]),
            ("mask_cpu", 1, &[], 1, &[None]),
        ];
        let grant = StepGrant { cpus: vec![0, 1, 2, 3], memory_mib: None }.on_machine(&[(3, 8)]);
        for (kind, each, cpus, tasks, right) in rows {
            let bind = StepBind { kind: kind.to_owned(), each, cpus: list(cpus), verbose: false };
            for (local, right) in right.iter().enumerate() {
                let found = grant.cpus_of(&bind, tasks, local, &place);
                assert_eq!(found.as_deref(), *right, "task {local} of {tasks}, {kind} {each}");
            }
        }
    }
}
