//! Divides a step's CPUs on one node among its tasks, and finds the GPUs that are closest to each task.
//!
//! The node binds the tasks by this rule, and `srun` uses the same rule to tell each task its GPUs.

use minicbor::{Decode, Encode};

use crate::{IndexSet, cpus::CpuPlace, node::Inventory};

/// How the tasks of a step are bound to its CPUs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuBinding<'a> {
    /// The type of binding, as `StepBind` names it on the wire.
    pub kind: &'a str,
    /// The CPUs for each task. 0 means an equal share of all.
    pub each: u32,
    /// For `map_cpu` and `mask_cpu`, the kernel's numbers for each task in turn.
    pub listed: Vec<&'a [u32]>,
}

impl CpuBinding<'_> {
    /// Returns the kernel's numbers of the CPUs for the `local`th of `tasks` tasks, ascending, or `None` if it is not
    /// bound. `cpus` are the step's, sorted.
    ///
    /// By default, tasks get CPUs of their own if each can have as many as it asked for.
    pub fn cpus_of_task(&self, cpus: &[CpuPlace], tasks: usize, local: usize) -> Option<Vec<u32>> {
        let mut bound = match self.kind {
            "none" => return None,
            "map_cpu" | "mask_cpu" => round_robin(&self.listed, local)?.to_vec(),
            "rank" => {
                let mut all = numbers(cpus);
                all.sort_unstable();
                vec![*round_robin(&all, local)?]
            }
            "cores" => self.whole_units(cpus, tasks, local, CpuPlace::shares_core_with)?,
            "ldoms" => self.whole_units(cpus, tasks, local, |a, b| (a.socket, a.numa) == (b.socket, b.numa))?,
            "sockets" => self.whole_units(cpus, tasks, local, |a, b| a.socket == b.socket)?,
            _ => numbers(self.own_share(cpus, tasks, local)?),
        };
        bound.sort_unstable();
        if bound.is_empty() { None } else { Some(bound) }
    }

    /// Divides the step's CPUs among its tasks, and returns one task's part. Returns `None` if there are too few.
    fn own_share<'c>(&self, cpus: &'c [CpuPlace], tasks: usize, local: usize) -> Option<&'c [CpuPlace]> {
        let needed = (self.each as usize).max(1);
        if cpus.len() < tasks.checked_mul(needed)? {
            return None;
        }
        // Spare CPUs are shared out too, unless the user gave a number for each task.
        let each = if self.each == 0 { cpus.len() / tasks.max(1) } else { needed };
        cpus.get(local * each..(local + 1) * each)
    }

    /// Divides units, such as cores, into shares that are each enough for one of `tasks` tasks.
    fn divide_units(&self, units: &[&[CpuPlace]], tasks: usize) -> Vec<Vec<CpuPlace>> {
        let units_min = if self.each == 0 { units.len() / tasks.max(1) } else { 1 };
        let mut shares = Vec::new();
        let mut first = 0;
        let mut cpu_count = 0;
        for (last, unit) in units.iter().enumerate() {
            cpu_count += unit.len();
            if cpu_count >= self.each as usize && last + 1 - first >= units_min {
                shares.push(units[first..=last].concat());
                first = last + 1;
                cpu_count = 0;
            }
        }
        shares
    }

    /// Returns a task's CPUs in whole units, as far as the step has them. Tasks share a unit only if there are too few.
    fn whole_units(
        &self,
        cpus: &[CpuPlace],
        tasks: usize,
        local: usize,
        share_unit: fn(&CpuPlace, &CpuPlace) -> bool,
    ) -> Option<Vec<u32>> {
        let units: Vec<&[CpuPlace]> = cpus.chunk_by(share_unit).collect();
        let mut shares = self.divide_units(&units, tasks);
        if shares.len() >= tasks && local < tasks {
            return Some(numbers(&shares.swap_remove(local)));
        }
        let share = self.own_share(cpus, tasks, local)?;
        Some(cpus.iter().filter(|cpu| share.iter().any(|own| share_unit(own, cpu))).map(|cpu| cpu.number).collect())
    }
}

fn numbers(cpus: &[CpuPlace]) -> Vec<u32> {
    cpus.iter().map(|cpu| cpu.number).collect()
}

fn round_robin<T>(items: &[T], index: usize) -> Option<&T> {
    items.get(index.checked_rem(items.len())?)
}

/// The place of a GPU in its machine. `None` means that it is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
struct GpuPlace {
    #[n(0)]
    socket: Option<u32>,
    #[n(1)]
    numa: Option<u32>,
}

/// The places of a step's CPUs and GPUs on one node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StepLocality {
    #[n(0)]
    cpus: Vec<CpuPlace>,
    #[n(1)]
    gpus: Vec<GpuPlace>,
}

impl StepLocality {
    /// Describes a step with these CPUs and the GPUs at these positions. Returns `None` if no GPU is known to be closer
    /// to a CPU than another.
    pub fn of(node: &Inventory, cpus: &IndexSet, gpus: &[u32]) -> Option<Self> {
        let layout = node.cpu_layout.as_ref()?;
        let mut places = Vec::new();
        for &position in gpus {
            let numa = node.gpus.get(position as usize)?.numa;
            places.push(GpuPlace { socket: numa.and_then(|numa| layout.socket_of(numa)), numa });
        }
        if places.windows(2).all(|pair| pair[0] == pair[1]) {
            return None;
        }
        Some(Self { cpus: layout.places(cpus), gpus: places })
    }

    /// Returns those of the step's `gpus` that are in a NUMA node of the task's CPUs, or else on one of their sockets,
    /// or else all. `gpus` must be in the order that [`Self::of`] was given.
    pub fn closest_gpus(&self, gpus: &[u32], binding: &CpuBinding<'_>, tasks: usize, local: usize) -> Vec<u32> {
        let mut cpus = self.cpus.clone();
        if let Some(bound) = binding.cpus_of_task(&self.cpus, tasks, local) {
            cpus.retain(|cpu| bound.contains(&cpu.number));
        }
        let rules: [fn(&GpuPlace, &CpuPlace) -> bool; 2] =
            [|gpu, cpu| gpu.numa.is_some() && gpu.numa == cpu.numa, |gpu, cpu| gpu.socket == Some(cpu.socket)];
        for is_close in rules {
            let close = gpus.iter().zip(&self.gpus).filter(|(_, gpu)| cpus.iter().any(|cpu| is_close(gpu, cpu)));
            let close: Vec<u32> = close.map(|(number, _)| *number).collect();
            if !close.is_empty() {
                return close;
            }
        }
        gpus.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cpus::CpuLayout, gpu::Gpu};

    /// Returns a machine with two sockets, two NUMA nodes in each and one core in each of those. The threads of core N
    /// are N and N + 4.
    fn machine() -> Vec<CpuPlace> {
        let place = |number: u32| CpuPlace { socket: number % 4 / 2, numa: Some(number % 4), core: number % 4, number };
        let mut cpus: Vec<CpuPlace> = (0..8).map(place).collect();
        cpus.sort_unstable();
        cpus
    }

    fn binding(kind: &str, each: u32) -> CpuBinding<'_> {
        CpuBinding { kind, each, listed: Vec::new() }
    }

    #[test]
    fn tasks_get_whole_cores_numa_nodes_and_sockets() {
        // Columns: the type of binding, the CPUs for each task, the step's CPUs, and those of each task.
        let rows: [(&str, u32, &[u32], &[&[u32]]); 8] = [
            ("", 2, &[0, 1, 4, 5], &[&[0, 4], &[1, 5]]),
            ("threads", 1, &[0, 1, 4, 5], &[&[0], &[4], &[1], &[5]]),
            ("cores", 0, &[0, 1, 2, 4, 5, 6], &[&[0, 4], &[1, 5]]),
            ("cores", 0, &[0, 1, 2, 4], &[&[0, 4], &[1], &[2]]),
            ("cores", 0, &[0, 1, 4, 5], &[&[0, 4], &[0, 4], &[1, 5], &[1, 5]]),
            ("cores", 1, &[0, 1, 4, 5], &[&[0, 4], &[1, 5]]),
            ("ldoms", 2, &[0, 1, 4, 5], &[&[0, 4], &[1, 5]]),
            ("sockets", 0, &[0, 1, 2, 4, 5], &[&[0, 1, 4, 5], &[2]]),
        ];
        for (kind, each, of_step, expected) in rows {
            let mut cpus = machine();
            cpus.retain(|cpu| of_step.contains(&cpu.number));
            for (local, of_task) in expected.iter().enumerate() {
                let found = binding(kind, each).cpus_of_task(&cpus, expected.len(), local);
                assert_eq!(found.as_deref(), Some(*of_task), "{kind} {each} of {of_step:?}, task {local}");
            }
        }
    }

    #[test]
    fn a_task_sees_the_gpus_that_are_closest_to_its_cpus() {
        let node = Inventory {
            cpus: 8,
            cpu_layout: Some(Box::new(CpuLayout::of_machine(&machine()))),
            gpus: [0, 0, 1, 3].map(|numa| Gpu { numa: Some(numa), ..Gpu::default() }).to_vec(),
            ..Inventory::default()
        };
        let all = IndexSet::first_n(8);
        let rows: [(&str, &[u32], &[&[u32]]); 4] = [
            ("", &[0, 1, 2, 3], &[&[0, 1], &[2], &[3], &[3]]),
            ("", &[0, 1, 2, 3], &[&[0, 1, 2], &[3]]),
            ("", &[0, 2], &[&[0], &[2], &[0, 2], &[0, 2]]),
            ("none", &[0, 3], &[&[0, 3], &[0, 3]]),
        ];
        for (kind, gpus, expected) in rows {
            let locality = StepLocality::of(&node, &all, gpus).unwrap();
            for (local, of_task) in expected.iter().enumerate() {
                let found = locality.closest_gpus(gpus, &binding(kind, 0), expected.len(), local);
                assert_eq!(found, *of_task, "{kind} {gpus:?}, task {local}");
            }
        }
        assert_eq!(StepLocality::of(&node, &all, &[0, 1]), None);
    }
}
