//! The cores and sockets to which a node's CPUs belong.
//!
//! The controller numbers a node's CPUs from 0 without gaps. The kernel's numbers have gaps if CPUs are offline or only
//! some are lent. A CPU keeps the kernel's number wherever that is low enough, and the others fill the gaps. So a
//! number means the same CPU to nodes of all versions, and a job that runs through an upgrade keeps its CPUs to itself.

use minicbor::{Decode, Encode};

use crate::{IndexSet, node::Inventory};

/// The most CPUs of a node whose cores and sockets are told apart. Linux supports no more.
pub const CPUS_MAX: u32 = 8192;

/// The smallest part of a node's processors that a job gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum CpuUnit {
    /// Jobs may share a core.
    #[n(0)]
    #[default]
    Thread,
    #[n(1)]
    Core,
    #[n(2)]
    Socket,
}

impl CpuUnit {
    pub fn is_thread(&self) -> bool {
        *self == Self::Thread
    }
}

/// A CPU and its place in the machine. Sorting puts the CPUs that share most next to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CpuPlace {
    #[n(0)]
    pub socket: u32,
    /// `None` if the kernel knows no NUMA nodes.
    #[n(1)]
    pub numa: Option<u32>,
    /// A number that is equal for the threads of one core.
    #[n(2)]
    pub core: u32,
    /// The kernel's number.
    #[n(3)]
    pub number: u32,
}

impl CpuPlace {
    pub fn shares_core_with(&self, other: &Self) -> bool {
        (self.socket, self.numa, self.core) == (other.socket, other.numa, other.core)
    }
}

/// Neighbouring cores that have the same socket, NUMA node and number of threads.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
struct CoreGroup {
    #[n(0)]
    socket: u32,
    #[n(1)]
    numa: Option<u32>,
    #[n(2)]
    threads: u32,
    /// The controller's numbers, core after core.
    #[n(3)]
    cpus: Vec<u32>,
}

impl CoreGroup {
    fn cores(&self) -> impl Iterator<Item = &[u32]> {
        self.cpus.chunks(self.threads.max(1) as usize)
    }
}

/// The real CPUs of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct CpuLayout {
    /// Ordered by socket.
    #[n(0)]
    groups: Vec<CoreGroup>,
    /// The controller's and the kernel's number of each CPU for which they differ.
    #[cbor(n(1), default, skip_if = "Vec::is_empty")]
    pub renumbered: Vec<(u32, u32)>,
}

/// The numbers of sockets, of cores per socket and of threads per core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuShape {
    pub sockets: u32,
    pub cores: u32,
    pub threads: u32,
}

/// A core or a socket of a node.
#[derive(Debug, Clone, Copy)]
pub struct CpuBlock<'a> {
    pub socket: u32,
    /// `None` for a socket, and where NUMA nodes are not known.
    pub numa: Option<u32>,
    /// The controller's numbers.
    pub cpus: &'a [u32],
}

/// Returns the kernel's number of a CPU, given [`CpuLayout::renumbered`].
pub fn to_kernel(renumbered: &[(u32, u32)], cpu: u32) -> u32 {
    renumbered.iter().find(|(ours, _)| *ours == cpu).map_or(cpu, |(_, kernels)| *kernels)
}

/// Returns the controller's number of a CPU, given [`CpuLayout::renumbered`].
pub fn from_kernel(renumbered: &[(u32, u32)], number: u32) -> u32 {
    renumbered.iter().find(|(_, kernels)| *kernels == number).map_or(number, |(ours, _)| *ours)
}

impl CpuLayout {
    /// Describes a node that has these CPUs, which must have different numbers.
    pub fn of_machine(cpus: &[CpuPlace]) -> Self {
        let mut cpus = cpus.to_vec();
        cpus.sort_unstable();
        let count = cpus.len() as u32;
        let numbers: IndexSet = cpus.iter().map(|cpu| cpu.number).collect();
        let gaps = (0..count).filter(|number| !numbers.contains(*number));
        let renumbered: Vec<(u32, u32)> = gaps.zip(numbers.iter().filter(|number| *number >= count)).collect();
        let mut layout = Self::default();
        for core in cpus.chunk_by(CpuPlace::shares_core_with) {
            let threads: Vec<u32> = core.iter().map(|cpu| from_kernel(&renumbered, cpu.number)).collect();
            layout.push_core(core[0].socket, core[0].numa, &threads);
        }
        Self { renumbered, ..layout }
    }

    fn push_core(&mut self, socket: u32, numa: Option<u32>, cpus: &[u32]) {
        let threads = cpus.len() as u32;
        match self.groups.last_mut() {
            Some(last) if (last.socket, last.numa, last.threads) == (socket, numa, threads) => last.cpus.extend(cpus),
            _ => self.groups.push(CoreGroup { socket, numa, threads, cpus: cpus.to_vec() }),
        }
    }

    /// Returns the layout of the CPUs that the controller numbers below `count`.
    pub(crate) fn below(&self, count: u32) -> Self {
        let mut layout = Self::default();
        for group in &self.groups {
            for core in group.cores() {
                let kept: Vec<u32> = core.iter().copied().filter(|cpu| *cpu < count).collect();
                if !kept.is_empty() {
                    layout.push_core(group.socket, group.numa, &kept);
                }
            }
        }
        layout.renumbered = self.renumbered.iter().copied().filter(|(ours, _)| *ours < count).collect();
        layout
    }

    /// Returns true if the layout has each of `count` CPUs once, in whole cores. A node may send anything.
    pub(crate) fn describes(&self, count: u32) -> bool {
        let has_whole_cores = self
            .groups
            .iter()
            .all(|group| !group.cpus.is_empty() && group.cpus.len().is_multiple_of(group.threads as usize));
        let mut cpus: Vec<u32> = self.groups.iter().flat_map(|group| &group.cpus).copied().collect();
        cpus.sort_unstable();
        count <= CPUS_MAX
            && has_whole_cores
            && cpus.into_iter().eq(0..count)
            && self.groups.is_sorted_by_key(|group| group.socket)
            && self.renumbered.len() <= count as usize
    }

    /// Returns the shape. If sockets or cores differ in size, each CPU counts as a socket with one core.
    pub fn shape(&self) -> CpuShape {
        let sizes: Vec<u32> = self.socket_sizes().collect();
        let per_socket = sizes.first().copied().unwrap_or(0);
        let threads = self.groups.first().map_or(1, |group| group.threads.max(1));
        if sizes.iter().all(|size| *size == per_socket) && self.groups.iter().all(|group| group.threads == threads) {
            CpuShape { sockets: sizes.len() as u32, cores: per_socket / threads, threads }
        } else {
            CpuShape { sockets: sizes.iter().sum(), cores: 1, threads: 1 }
        }
    }

    fn cores(&self) -> impl Iterator<Item = &[u32]> {
        self.groups.iter().flat_map(CoreGroup::cores)
    }

    fn sockets(&self) -> impl Iterator<Item = &[CoreGroup]> {
        self.groups.chunk_by(|a, b| a.socket == b.socket)
    }

    fn socket_sizes(&self) -> impl Iterator<Item = u32> {
        self.sockets().map(|groups| groups.iter().map(|group| group.cpus.len() as u32).sum())
    }

    /// Returns the socket of a NUMA node, or `None` if the node has none of its CPUs.
    pub fn socket_of(&self, numa: u32) -> Option<u32> {
        self.groups.iter().find(|group| group.numa == Some(numa)).map(|group| group.socket)
    }

    /// Returns true if any choice of CPUs is as good as any other.
    pub fn is_flat(&self) -> bool {
        matches!(self.groups.as_slice(), [only] if only.threads == 1)
    }

    /// Returns the places of these CPUs, sorted.
    pub(crate) fn places(&self, cpus: &IndexSet) -> Vec<CpuPlace> {
        let mut places = Vec::new();
        let mut core = 0;
        for group in &self.groups {
            for threads in group.cores() {
                for &cpu in threads.iter().filter(|cpu| cpus.contains(**cpu)) {
                    let number = to_kernel(&self.renumbered, cpu);
                    places.push(CpuPlace { socket: group.socket, numa: group.numa, core, number });
                }
                core += 1;
            }
        }
        places
    }

    /// Removes and returns `count` of the `free` CPUs, core after core, or all if there are fewer. Threads of a core
    /// beyond its first `threads_max` come last.
    pub(crate) fn take_by_cores(&self, free: &mut IndexSet, count: u64, threads_max: Option<u32>) -> IndexSet {
        let threads_max = threads_max.map_or(usize::MAX, |max| max.max(1) as usize);
        let preferred = self.cores().flat_map(|core| core.iter().take(threads_max));
        let spare = self.cores().flat_map(|core| core.iter().skip(threads_max));
        let candidates = preferred.chain(spare).copied().filter(|cpu| free.contains(*cpu));
        let mut taken: IndexSet = candidates.take(count as usize).collect();
        free.remove_all(&taken);
        // The job may hold CPUs that the node no longer offers.
        let others = free.take_first(count - taken.len());
        taken.insert_all(&others);
        taken
    }
}

impl Inventory {
    /// Returns the shape that the node reports, if it accounts for all its CPUs.
    fn regular_shape(&self) -> Option<CpuShape> {
        let product = self.sockets.saturating_mul(self.cores_per_socket).saturating_mul(self.threads_per_core);
        let shape = CpuShape { sockets: self.sockets, cores: self.cores_per_socket, threads: self.threads_per_core };
        (product == self.cpus && (1..=CPUS_MAX).contains(&self.cpus)).then_some(shape)
    }

    /// Returns true if this inventory offers one of the `held` CPUs under another number than the one `before` it.
    pub(crate) fn renumbers_any(&self, before: &Self, held: &IndexSet) -> bool {
        let Some(layout) = &self.cpu_layout else { return false };
        let renumbered_before = before.cpu_layout.as_ref().map_or(&[][..], |layout| layout.renumbered.as_slice());
        if layout.renumbered == renumbered_before {
            return false;
        }
        held.iter().any(|cpu| {
            let number = to_kernel(renumbered_before, cpu);
            let offered = from_kernel(&layout.renumbered, number);
            offered != cpu && offered < self.cpus && to_kernel(&layout.renumbered, offered) == number
        })
    }

    /// Returns the number of which every allocation of whole units is a multiple.
    pub fn cpu_grain(&self, unit: CpuUnit) -> u32 {
        self.fold_unit_sizes(unit, greatest_common_divisor)
    }

    /// Returns the most by which whole units exceed a multiple of [`Self::cpu_grain`] that they cover. It is 0 unless
    /// the units differ in size.
    pub fn cpu_surplus_max(&self, unit: CpuUnit) -> u32 {
        self.fold_unit_sizes(unit, u32::max) - self.cpu_grain(unit)
    }

    fn fold_unit_sizes(&self, unit: CpuUnit, join: fn(u32, u32) -> u32) -> u32 {
        let size = match (unit, &self.cpu_layout) {
            (CpuUnit::Thread, _) => 1,
            (CpuUnit::Core, Some(layout)) => layout.groups.iter().map(|group| group.threads).fold(0, join),
            (CpuUnit::Socket, Some(layout)) => layout.socket_sizes().fold(0, join),
            (CpuUnit::Core, None) => self.regular_shape().map_or(1, |shape| shape.threads),
            (CpuUnit::Socket, None) => self.regular_shape().map_or(1, |shape| shape.cores * shape.threads),
        };
        size.max(1)
    }

    /// Calls `visit` for each socket if that is the `unit`, and otherwise for each core.
    ///
    /// A node without a layout is taken to number its CPUs core after core. Nothing is visited if it reports no shape
    /// either.
    pub fn visit_cpu_blocks(&self, unit: CpuUnit, mut visit: impl FnMut(CpuBlock<'_>)) {
        let Some(layout) = &self.cpu_layout else {
            let Some(shape) = self.regular_shape() else { return };
            let per_socket = shape.cores * shape.threads;
            let size = if unit == CpuUnit::Socket { per_socket } else { shape.threads };
            let all: Vec<u32> = (0..self.cpus).collect();
            for cpus in all.chunks(size as usize) {
                visit(CpuBlock { socket: cpus[0] / per_socket, numa: None, cpus });
            }
            return;
        };
        if unit == CpuUnit::Socket {
            for groups in layout.sockets() {
                let cpus: Vec<u32> = groups.iter().flat_map(|group| &group.cpus).copied().collect();
                visit(CpuBlock { socket: groups[0].socket, numa: None, cpus: &cpus });
            }
            return;
        }
        for group in &layout.groups {
            for cpus in group.cores() {
                visit(CpuBlock { socket: group.socket, numa: group.numa, cpus });
            }
        }
    }
}

fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a machine such as `0,2 1,3 | 4 5`: sockets between bars, and cores between spaces.
    fn layout(machine: &str) -> CpuLayout {
        let mut cpus = Vec::new();
        for (socket, cores) in (0..).zip(machine.split('|')) {
            for (core, threads) in (0..).zip(cores.split_whitespace()) {
                for number in threads.split(',') {
                    cpus.push(CpuPlace { socket, numa: Some(socket), core, number: number.parse().unwrap() });
                }
            }
        }
        CpuLayout::of_machine(&cpus)
    }

    fn node(layout: CpuLayout) -> Inventory {
        Inventory { cpus: layout.socket_sizes().sum(), cpu_layout: Some(Box::new(layout)), ..Inventory::default() }
    }

    #[test]
    fn a_cpu_keeps_the_kernels_number_unless_that_is_too_high() {
        let rows: [(&str, &[u32]); 4] =
            [("0,2 1,3", &[0, 1, 2, 3]), ("0,4 1,5", &[0, 1, 4, 5]), ("0 2 3 4", &[0, 4, 2, 3]), ("6 | 7", &[6, 7])];
        for (machine, expected) in rows {
            let layout = layout(machine);
            let count = expected.len() as u32;
            let numbers: Vec<u32> = (0..count).map(|cpu| to_kernel(&layout.renumbered, cpu)).collect();
            assert_eq!(numbers, expected, "{machine}");
            assert!(numbers.iter().map(|number| from_kernel(&layout.renumbered, *number)).eq(0..count), "{machine}");
            assert!(layout.describes(count), "{machine}");
        }
    }

    #[test]
    fn shapes_and_grains_follow_the_machine() {
        // Columns: the machine, its shape, and the grain and surplus of its cores and of its sockets.
        let rows = [
            ("0 1", (1, 2, 1), [(1, 0), (2, 0)]),
            ("0,4 1,5 | 2,6 3,7", (2, 2, 2), [(2, 0), (4, 0)]),
            ("0,1 | 2,3", (2, 1, 2), [(2, 0), (2, 0)]),
            ("0,1 2,3 4 5", (6, 1, 1), [(1, 1), (6, 0)]),
            ("0,4 1,5 | 2,6", (6, 1, 1), [(2, 0), (2, 2)]),
        ];
        for (machine, shape, grains) in rows {
            let found = layout(machine).shape();
            assert_eq!((found.sockets, found.cores, found.threads), shape, "{machine}");
            let node = node(layout(machine));
            let found = [CpuUnit::Core, CpuUnit::Socket].map(|unit| (node.cpu_grain(unit), node.cpu_surplus_max(unit)));
            assert_eq!(found, grains, "{machine}");
        }
    }

    #[test]
    fn an_owners_cap_keeps_the_lowest_numbers() {
        let whole = layout("0,4 1,5 | 2,6 3,7");
        assert_eq!(whole.below(4), layout("0 1 | 2 3"));
        assert_eq!(whole.below(5), layout("0,4 1 | 2 3"));
    }

    #[test]
    fn a_layout_that_does_not_add_up_is_recognised() {
        let group = |socket, threads, cpus: &[u32]| CoreGroup { socket, numa: None, threads, cpus: cpus.to_vec() };
        let rows = [
            vec![],
            vec![group(0, 1, &[0])],
            vec![group(0, 1, &[0, 0])],
            vec![group(0, 1, &[0, 2])],
            vec![group(0, 0, &[0, 1])],
            vec![group(0, 3, &[0, 1])],
            vec![group(0, 1, &[0, 1]), group(0, 9, &[])],
            vec![group(1, 1, &[0]), group(0, 1, &[1])],
        ];
        for groups in rows {
            let layout = CpuLayout { groups, renumbered: Vec::new() };
            assert!(!layout.describes(2), "{layout:?}");
        }
    }

    #[test]
    fn a_step_takes_the_threads_of_a_core_together_unless_its_job_uses_fewer() {
        let rows: [(u64, Option<u32>, &[u32]); 4] =
            [(2, None, &[0, 4]), (2, Some(1), &[0, 1]), (3, Some(1), &[0, 1, 4]), (9, None, &[0, 1, 4, 5, 99])];
        for (count, threads_max, expected) in rows {
            let mut free: IndexSet = [0, 1, 4, 5, 99].into_iter().collect();
            let taken = layout("0,4 1,5 2,6 3,7").take_by_cores(&mut free, count, threads_max);
            assert_eq!(taken.iter().collect::<Vec<_>>(), expected, "{count} {threads_max:?}");
            assert_eq!(free.len() + taken.len(), 5);
        }
    }
}
