//! What a step may use of its node, besides what its job may.

use gpun_core::desired::DesiredStep;
use gpun_proto::pb::StepBind;
use serde::{Deserialize, Serialize};

use crate::sys::probe::Place;

/// In the environment of the step's process: the key of the connection that it begins with, if that comes over a network.
pub const SESSION: &str = "GPUN_STEP_KEY";

/// What gpund tells the step's process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Its CPUs, by their numbers on this machine.
    pub cpus: Vec<u32>,
    /// Memory of all its tasks; `None`: the job's.
    pub memory_mib: Option<u64>,
}

impl From<&DesiredStep> for Grant {
    fn from(step: &DesiredStep) -> Self {
        Self { cpus: step.cpus.iter().collect(), memory_mib: step.memory.map(|memory| memory.0) }
    }
}

impl Grant {
    /// The CPUs to which the `local`th of `tasks` is bound; `None`: to none in particular.
    ///
    /// Where nothing was said, tasks get CPUs of their own if each can have as many as it asked for.
    pub fn cpus_of(
        &self,
        bind: &StepBind,
        tasks: usize,
        local: usize,
        place: &dyn Fn(u32) -> Place,
    ) -> Option<Vec<u32>> {
        let listed = || bind.cpus.get(local % bind.cpus.len().max(1)).map(|cpus| cpus.numbers.clone());
        let around = |is_near: fn(Place, Place) -> bool| {
            let own: Vec<Place> = self.own_share(bind, tasks, local)?.into_iter().map(place).collect();
            let near = |cpu: &u32| own.iter().any(|one| is_near(*one, place(*cpu)));
            Some(self.cpus.iter().copied().filter(near).collect())
        };
        let cpus = match bind.kind.as_str() {
            "none" => None,
            "map_cpu" | "mask_cpu" => listed(),
            "rank" => Some(vec![*self.cpus.get(local % self.cpus.len().max(1))?]),
            "cores" => around(|a, b| a == b),
            "sockets" | "ldoms" => around(|a, b| a.socket == b.socket),
            _ => self.own_share(bind, tasks, local),
        };
        cpus.filter(|cpus| !cpus.is_empty())
    }

    fn own_share(&self, bind: &StepBind, tasks: usize, local: usize) -> Option<Vec<u32>> {
        let each = (bind.each as usize).max(1);
        if self.cpus.len() < tasks.checked_mul(each)? {
            return None;
        }
        // What is left over is shared out too, unless a number was said.
        let each = if bind.each == 0 { self.cpus.len() / tasks.max(1) } else { each };
        self.cpus.get(local * each..(local + 1) * each).map(<[u32]>::to_vec)
    }
}

/// CPUs as a hexadecimal mask.
pub fn mask(cpus: &[u32]) -> String {
    let digits = cpus.iter().max().map_or(1, |last| last / 4 + 1);
    let digit = |place: u32| {
        let bits = (0..4).filter(|bit| cpus.contains(&(place * 4 + bit))).fold(0, |bits, bit| bits | 1 << bit);
        char::from_digit(bits, 16).unwrap_or('0')
    };
    (0..digits).rev().map(digit).collect()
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
        let place = |cpu: u32| Place { socket: cpu as i32 % 8 / 4, core: cpu as i32 % 8 };
        type Row<'a> = (&'a str, u32, &'a [&'a [u32]], usize, &'a [Option<&'a [u32]>]);
        let rows: [Row<'_>; 12] = [
            ("", 0, &[], 2, &[Some(&[0, 1]), Some(&[2, 8])]),
            ("", 2, &[], 2, &[Some(&[0, 1]), Some(&[2, 8])]),
            ("", 1, &[], 2, &[Some(&[0]), Some(&[1])]),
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
        let grant = Grant { cpus: vec![0, 1, 2, 8], memory_mib: None };
        for (kind, each, cpus, tasks, right) in rows {
            let bind = StepBind { kind: kind.to_owned(), each, cpus: list(cpus), verbose: false };
            for (local, right) in right.iter().enumerate() {
                let found = grant.cpus_of(&bind, tasks, local, &place);
                assert_eq!(found.as_deref(), *right, "task {local} of {tasks}, {kind} {each}");
            }
        }
    }
}
