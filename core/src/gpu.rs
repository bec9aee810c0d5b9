//! GPUs that a node has found, what jobs need of them, and how they are shared out as generic resources.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use crate::{
    IndexSet, JobId, MemoryMib,
    job::GresAlloc,
    layout::GPU,
    node::{GresInventory, Inventory},
};

/// The generic resource that is a part of a GPU. A GPU is given either whole or in shards.
pub const SHARD: &str = "shard";

/// Most GPUs of a node that are told apart.
pub const GPUS_MAX: u32 = 256;

/// Most entries of generic resources on a node whose GPUs are told apart.
const KINDS_MAX: usize = 64;

/// Who made a GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum Vendor {
    /// Found through NVML.
    #[n(0)]
    #[default]
    Nvidia,
    /// Found through sysfs.
    #[n(1)]
    Amd,
}

/// What has to be equal for a saved CUDA program to continue on another GPU.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(map)]
pub struct Model {
    /// As its driver calls it.
    #[n(0)]
    pub name: String,
    /// Its PCI device id.
    #[n(1)]
    pub device_id: u32,
    /// The driver's version.
    #[n(2)]
    pub driver: String,
}

/// One GPU, or one MIG instance.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Gpu {
    /// Its identity.
    #[n(0)]
    pub uuid: String,
    /// Its PCI address, as sysfs writes it.
    #[n(1)]
    pub pci: String,
    /// Its maker.
    #[n(2)]
    pub vendor: Vendor,
    /// Its model.
    #[n(3)]
    pub model: Model,
    /// Its memory, if it tells.
    #[n(4)]
    pub memory: Option<MemoryMib>,
    /// Its NUMA node.
    #[n(5)]
    pub numa: Option<u32>,
    /// GPUs of a node with the same number are connected by NVLink or XGMI.
    #[n(6)]
    pub link: Option<u32>,
    /// It is a MIG instance.
    #[n(7)]
    pub is_mig: bool,
    /// The node's configuration names its device file.
    #[n(8)]
    pub is_named: bool,
    /// Why programs on it cannot be saved or restored.
    #[n(9)]
    pub unsaved: Option<String>,
    /// Why no job gets it.
    #[n(10)]
    pub fault: Option<String>,
}

/// The GPUs on which the CUDA programs of a checkpoint ran.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct Saved {
    /// Of all of them.
    #[n(0)]
    pub model: Model,
    /// How many the job had.
    #[n(1)]
    pub count: u32,
}

/// What each GPU of a job has to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct GpuNeed<'a> {
    /// `--vram`.
    pub memory: Option<MemoryMib>,
    /// No larger than this: the planner tries small ones first.
    pub memory_max: Option<MemoryMib>,
    /// Where the job's checkpoint was taken.
    pub saved: Option<&'a Saved>,
}

impl GpuNeed<'_> {
    /// True if a GPU will do. One that is only stated does where nothing is asked of it.
    pub fn suits(&self, gpu: Option<&Gpu>) -> bool {
        let has = gpu.and_then(|gpu| gpu.memory);
        // Cards are sold in decimal gigabytes or less what ECC takes: one of "48 GB" has 46,068 MiB.
        let is_enough =
            |asked: MemoryMib| has.is_some_and(|has| u128::from(has.0) << 30 >= u128::from(asked.0) * 1_000_000_000);
        self.memory.is_none_or(is_enough)
            && self.memory_max.is_none_or(|most| has <= Some(most))
            && self.saved.is_none_or(|saved| gpu.is_some_and(|gpu| gpu.unsaved.is_none() && gpu.model == saved.model))
    }

    /// True if a node has enough such GPUs for the job's checkpoint, or one at least.
    pub fn admits(&self, node: &Inventory) -> bool {
        let least = self.saved.map_or(1, |saved| saved.count as usize);
        *self == Self::default() || node.gpus.iter().filter(|gpu| self.suits(Some(gpu))).count() >= least
    }
}

/// Generic resources of a node that are alike in all that a job can ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lot<'a> {
    /// Name and type.
    pub of: &'a GresInventory,
    /// The first position among the node's resources of that name.
    pub from: u32,
    /// How many.
    pub count: u32,
    /// The position of the GPU that it is, or whose shards it is, on a node whose GPUs are told apart.
    pub gpu: Option<u32>,
}

impl Lot<'_> {
    /// The position behind its last.
    pub fn end(&self) -> u32 {
        self.from.saturating_add(self.count)
    }

    /// True if it is of that name, and of that type where one is said.
    pub fn is(&self, name: &str, kind: Option<&str>) -> bool {
        self.of.name == name && (kind.is_none() || self.of.kind.as_deref() == kind)
    }
}

impl Inventory {
    /// Its generic resources in the order of the inventory. Where GPUs were found or have shards, each is a lot, and so are its
    /// shards, which are spread evenly over the GPUs of their type.
    pub fn lots(&self) -> Vec<Lot<'_>> {
        let mut ends: BTreeMap<&str, u32> = BTreeMap::new();
        let whole = self.gres.iter().map(|of| {
            let end = ends.entry(&of.name).or_default();
            Lot { of, from: std::mem::replace(end, end.saturating_add(of.count)), count: of.count, gpu: None }
        });
        let whole: Vec<Lot<'_>> = whole.collect();
        let is_too_many = whole.len() > KINDS_MAX || ends.get(GPU).is_some_and(|count| *count > GPUS_MAX);
        if is_too_many || (self.gpus.is_empty() && !ends.contains_key(SHARD)) {
            return whole;
        }
        let mut lots = Vec::new();
        for lot in &whole {
            let of_kind = whole.iter().filter(|gpus| gpus.is(GPU, lot.of.kind.as_deref()));
            let gpus: Vec<u32> = match lot.of.name.as_str() {
                GPU => (lot.from..lot.end()).collect(),
                SHARD => of_kind.flat_map(|gpus| gpus.from..gpus.end()).collect(),
                _ => Vec::new(),
            };
            let before = |nth: usize| (u64::from(lot.count) * nth as u64).div_ceil(gpus.len() as u64) as u32;
            lots.extend(gpus.iter().enumerate().map(|(nth, gpu)| Lot {
                from: lot.from.saturating_add(before(nth)),
                count: before(nth + 1) - before(nth),
                gpu: Some(*gpu),
                ..*lot
            }));
            lots.extend(gpus.is_empty().then_some(*lot));
        }
        lots
    }

    /// What is known of the GPU of a lot.
    pub fn gpu_of(&self, lot: &Lot<'_>) -> Option<&Gpu> {
        self.gpus.get(lot.gpu? as usize)
    }

    /// Positions of the GPUs that these resources are, or are shards of.
    pub fn gpus_used(&self, gres: &[GresAlloc]) -> IndexSet {
        let mut gpus = IndexSet::new();
        for one in gres {
            match one.name.as_str() {
                GPU => gpus.insert_all(&one.indexes),
                SHARD => gpus.insert_all(&self.gpus_of_shards(&one.indexes)),
                _ => {}
            }
        }
        gpus
    }

    /// Positions of the GPUs to which these shards belong.
    pub fn gpus_of_shards(&self, shards: &IndexSet) -> IndexSet {
        let is_meant = |lot: &Lot<'_>| lot.of.name == SHARD && shards.count_between(lot.from, lot.end()) > 0;
        self.lots().into_iter().filter(is_meant).filter_map(|lot| lot.gpu).collect()
    }
}

/// What a job has used of its GPUs on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct GpuUsage {
    /// The mean over time of the sum over its GPUs, in percent, if they tell.
    #[n(0)]
    pub percent: Option<u32>,
    /// The most memory at once.
    #[n(1)]
    pub memory: MemoryMib,
}

/// How a GPU is used at this moment. Not part of the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Reading {
    /// Its position on its node.
    #[n(0)]
    pub position: u32,
    /// Utilisation, in percent.
    #[n(1)]
    pub percent: Option<u32>,
    /// Memory in use, by anybody.
    #[n(2)]
    pub memory: Option<MemoryMib>,
    /// Temperature, in degrees Celsius.
    #[n(3)]
    pub celsius: Option<u32>,
    /// Power, in watts.
    #[n(4)]
    pub watts: Option<u32>,
    /// The jobs that have it, each with what it uses now.
    #[n(5)]
    pub jobs: Vec<(JobId, GpuUsage)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_spread_over_the_gpus_of_their_type() {
        let rows = [
            ("gpu::2 fpga::3", "gpu 0+2, fpga 0+3"),
            ("shard::4", "shard 0+4"),
            ("gpu::2 shard::5", "gpu 0+1@0, gpu 1+1@1, shard 0+3@0, shard 3+2@1"),
            ("gpu:a:1 gpu:b:1 shard:b:4 shard:a:2", "gpu 0+1@0, gpu 1+1@1, shard 0+4@1, shard 4+2@0"),
            ("gpu::4000000000 shard::2", "gpu 0+4000000000, shard 0+2"),
        ];
        for (stated, right) in rows {
            let gres = stated.split(' ').map(|one| {
                let [name, kind, count] = one.split(':').collect::<Vec<_>>()[..] else { unreachable!() };
                let kind = Some(kind.to_owned()).filter(|kind| !kind.is_empty());
                GresInventory { name: name.to_owned(), kind, count: count.parse().unwrap(), files: Vec::new() }
            });
            let node = Inventory { gres: gres.collect(), ..Inventory::default() };
            let show = |lot: &Lot<'_>| {
                let gpu = lot.gpu.map(|gpu| format!("@{gpu}")).unwrap_or_default();
                format!("{} {}+{}{gpu}", lot.of.name, lot.from, lot.count)
            };
            assert_eq!(node.lots().iter().map(show).collect::<Vec<_>>().join(", "), right);
        }
    }

    #[test]
    fn a_card_has_the_memory_that_it_is_sold_with() {
        for (has_mib, asked_gib, right) in [
            (Some(46_068), 48, true),
            (Some(46_068), 49, false),
            (Some(15_360), 16, true),
            (Some(12_288), 20, false),
            (None, 1, false),
        ] {
            let need = GpuNeed { memory: Some(MemoryMib(asked_gib << 10)), ..GpuNeed::default() };
            assert_eq!(
                need.suits(Some(&Gpu { memory: has_mib.map(MemoryMib), ..Gpu::default() })),
                right,
                "{has_mib:?}"
            );
        }
    }
}
