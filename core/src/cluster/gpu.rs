//! The GPUs that a node has detected, jobs' requirements on them, and their division into generic resources.
//!
//! A GPU is *detected* if the node has found it through its driver, and has described it in [`Inventory::gpus`]. Of a
//! GPU that is only configured, nothing but its type is known. [`Inventory::lots`] relates the generic resources `gpu`
//! and `shard` to individual GPUs.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use crate::{
    IndexSet, JobId, MemoryMib,
    cuda::CudaVersion,
    job::GresAlloc,
    layout::GPU,
    node::{GresInventory, Inventory},
    training::SupportedGpus,
};

/// The name of the generic resource that is a part of a GPU. A GPU is allocated either whole or in shards.
pub const SHARD: &str = "shard";

/// The most GPUs of a node that [`Inventory::lots`] treats individually.
pub const GPUS_MAX: u32 = 256;

/// The most entries of [`Inventory::gres`] with which [`Inventory::lots`] treats GPUs individually.
const GRES_ENTRIES_MAX: usize = 64;

/// [`Gpu::held_by_others`] is a multiple of this.
const HELD_STEP_MIB: u64 = 256;

/// The most by which [`Gpu::held_by_others`] exceeds the measurement.
const HELD_EXCESS_MAX_MIB: u64 = 2 * HELD_STEP_MIB - 1;

/// Less memory than this is not reported as held, because even an idle GPU shows a few MiB in use.
const HELD_MIN_MIB: u64 = 64;

/// The sizes in GB of cards on which ECC takes a sixteenth of the memory.
const ECC_CARD_SIZES: [u64; 6] = [8, 12, 16, 24, 32, 48];

/// The maker of a GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum Vendor {
    /// Detected through NVML.
    #[n(0)]
    #[default]
    Nvidia,
    /// Detected through sysfs.
    #[n(1)]
    Amd,
}

/// The properties that must be equal for a saved CUDA program to continue on another GPU.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(map)]
pub struct GpuModel {
    /// The model's name, as the driver reports it.
    #[n(0)]
    pub name: String,
    /// The PCI device id.
    #[n(1)]
    pub device_id: u32,
    /// The driver's version.
    #[n(2)]
    pub driver: String,
}

/// A GPU or a MIG instance.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Gpu {
    #[n(0)]
    pub uuid: String,
    /// The PCI address, as sysfs writes it.
    #[n(1)]
    pub pci: String,
    #[n(2)]
    pub vendor: Vendor,
    #[n(3)]
    pub model: GpuModel,
    /// `None` if the GPU does not report its memory.
    #[n(4)]
    pub memory: Option<MemoryMib>,
    #[n(5)]
    pub numa: Option<u32>,
    /// A node's GPUs with the same number are connected by NVLink or XGMI.
    #[n(6)]
    pub link: Option<u32>,
    #[n(7)]
    pub is_mig: bool,
    /// Whether the node's configuration names the GPU's device file.
    #[n(8)]
    pub is_named: bool,
    /// The reason why programs on this GPU cannot be saved or restored.
    #[n(9)]
    pub unsaved: Option<String>,
    /// The fault for which the GPU is withheld from jobs.
    #[n(10)]
    pub fault: Option<String>,
    /// The newest CUDA version that the GPU's driver supports. `None` for other vendors, and on nodes of an earlier
    /// version.
    #[n(11)]
    pub cuda: Option<CudaVersion>,
    /// The memory that programs outside of jobs hold, such as a desktop, as [`held_to_report`] rounds it.
    #[n(12)]
    pub held_by_others: Option<MemoryMib>,
    /// The compute capability, with 86 for 8.6. `None` for other vendors, and on nodes of an earlier version.
    #[n(13)]
    pub capability: Option<u32>,
    /// The part of `memory` that the driver keeps for itself.
    #[n(14)]
    pub reserved: Option<MemoryMib>,
    /// Whether the GPU uses its node's memory, as on a DGX Spark. In the state, `memory` is then what the node offers.
    #[cbor(n(15), default, skip_if = "std::ops::Not::not")]
    pub is_unified: bool,
}

/// The [`Gpu::fault`] of a GPU that is withheld only for its node's test.
pub const BEING_TESTED: &str = "`gpun doctor --gpu` is testing it";

impl Gpu {
    pub fn is_being_tested(&self) -> bool {
        self.fault.as_deref() == Some(BEING_TESTED)
    }
}

/// Returns the new value of [`Gpu::held_by_others`], given the one that was `reported` last.
///
/// Each change is an entry of the log, so the value follows a measurement only in coarse steps. It is rounded up, so
/// that a job gets no less memory than it asks for.
pub fn held_to_report(reported: Option<MemoryMib>, measured: MemoryMib) -> Option<MemoryMib> {
    if measured.0 < HELD_MIN_MIB {
        return None;
    }
    let excess_mib = reported.and_then(|reported| reported.0.checked_sub(measured.0));
    if excess_mib.is_some_and(|mib| mib <= HELD_EXCESS_MAX_MIB) {
        return reported;
    }
    Some(MemoryMib(measured.0.div_ceil(HELD_STEP_MIB).saturating_mul(HELD_STEP_MIB)))
}

/// The GPUs on which the CUDA programs of a checkpoint ran.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct SavedGpus {
    /// The model of all these GPUs.
    #[n(0)]
    pub model: GpuModel,
    /// The number of GPUs that the job had.
    #[n(1)]
    pub count: u32,
    /// The memory that the programs held on the GPU where they held the most.
    #[n(2)]
    pub memory: Option<MemoryMib>,
}

/// The requirements that each GPU of a job must meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct GpuNeed<'a> {
    /// The least memory (`--vram`).
    pub memory: Option<MemoryMib>,
    /// Whether any `memory` is read in decimal units, as in entries before [`crate::version::SHORTAGES`].
    pub is_memory_decimal: bool,
    /// The most memory. The planner sets it in order to try small GPUs first.
    pub memory_max: Option<MemoryMib>,
    /// The memory that a job with a saved training has used on one GPU. Unlike `memory` it is exact, and a GPU whose
    /// memory is not known meets it.
    pub memory_used: Option<MemoryMib>,
    /// The GPUs on which the job's checkpoint was taken.
    pub saved: Option<&'a SavedGpus>,
    /// The CUDA version that the job's image asks for.
    pub cuda: Option<CudaVersion>,
    /// The GPUs that can run the job's saved training.
    pub supported: Option<SupportedGpus>,
}

impl GpuNeed<'_> {
    /// Returns true if `gpu` meets the requirements when nobody else uses it. `None` is a GPU that is only configured,
    /// which meets no lower bound on memory and matches no checkpoint.
    pub fn suits(&self, gpu: Option<&Gpu>) -> bool {
        if gpu.is_some_and(|gpu| {
            !self.runs_image_on(gpu) || self.supported.is_some_and(|supported| !supported.includes(gpu))
        }) {
            return false;
        }
        let memory = gpu.and_then(|gpu| gpu.memory);
        if let Some(requested) = self.memory
            && !memory.is_some_and(|memory| self.is_large_enough(memory, requested))
        {
            return false;
        }
        if let Some(max) = self.memory_max
            && memory.is_some_and(|memory| memory > max)
        {
            return false;
        }
        if self.memory_used.zip(memory).is_some_and(|(used, memory)| used > memory) {
            return false;
        }
        match self.saved {
            Some(saved) => gpu.is_some_and(|gpu| gpu.unsaved.is_none() && gpu.model == saved.model),
            None => true,
        }
    }

    /// Returns true unless the job's image needs CUDA that `gpu` is known to lack.
    pub fn runs_image_on(&self, gpu: &Gpu) -> bool {
        let Some(required) = self.cuda else { return true };
        gpu.vendor == Vendor::Nvidia && gpu.cuda.is_none_or(|driver| driver >= required.oldest_driver())
    }

    /// Returns true if `gpu` suits the job, and others leave enough of its memory.
    pub(crate) fn fits_now(&self, gpu: Option<&Gpu>) -> bool {
        self.suits(gpu) && gpu.is_none_or(|gpu| self.has_room_on(gpu))
    }

    /// Returns true if only the memory that others hold keeps the job from `gpu`.
    pub fn is_crowded_out_of(&self, gpu: &Gpu) -> bool {
        !self.has_room_on(gpu) && self.suits(Some(gpu))
    }

    fn is_large_enough(&self, actual: MemoryMib, requested: MemoryMib) -> bool {
        has_decimal_memory(actual, requested) && (self.is_memory_decimal || requested <= nominal_size(actual))
    }

    fn has_room_on(&self, gpu: &Gpu) -> bool {
        let Some((total, held)) = gpu.memory.zip(gpu.held_by_others) else { return true };
        let free_min_mib = total.0.saturating_sub(held.0);
        // Rounding must not keep a checkpoint from a GPU on which it fits, and a restore without room is tried again.
        let free_max_mib = total.0.saturating_sub(held.0.saturating_sub(HELD_EXCESS_MAX_MIB));
        self.memory.is_none_or(|requested| requested.0 <= free_min_mib)
            && self.memory_used.is_none_or(|used| used.0 <= free_max_mib)
            && self.saved.and_then(|saved| saved.memory).is_none_or(|saved| saved.0 <= free_max_mib)
    }

    /// Returns true if there are no requirements, or `node` has enough suitable GPUs: as many as the checkpoint had, or
    /// else one.
    pub fn admits(&self, node: &Inventory) -> bool {
        let needed = self.saved.map_or(1, |saved| saved.count as usize);
        // The driver and the memory of GPUs that are only configured are not known.
        if node.gpus.is_empty() {
            return needed == 0 || Self { cuda: None, memory_used: None, supported: None, ..*self } == Self::default();
        }
        *self == Self::default() || node.gpus.iter().filter(|gpu| self.suits(Some(gpu))).count() >= needed
    }
}

/// Returns true if a card with `actual` memory satisfies a request, when the requested GiB are read as decimal
/// gigabytes.
fn has_decimal_memory(actual: MemoryMib, requested: MemoryMib) -> bool {
    u128::from(actual.0) << 30 >= u128::from(requested.0) * 1_000_000_000
}

/// Returns the size with which a card is sold. That includes what the driver and ECC take: a card of "24 GB" has
/// 24,564 MiB, and one of "48 GB" with ECC has 46,068 MiB.
fn nominal_size(actual: MemoryMib) -> MemoryMib {
    let rounded_up = MemoryMib(actual.0.div_ceil(1024).saturating_mul(1024));
    let ecc_sizes = ECC_CARD_SIZES.into_iter().map(|size| MemoryMib(size << 10));
    ecc_sizes.filter(|size| has_decimal_memory(actual, *size)).fold(rounded_up, MemoryMib::max)
}

/// A range of a node's generic resources that are alike in everything that a job can ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GresLot<'a> {
    /// The inventory's entry, which has the name and the type.
    pub of: &'a GresInventory,
    /// The first position among the node's resources of that name.
    pub from: u32,
    pub count: u32,
    /// The position of the GPU that this lot is, or whose shards it is. `None` if GPUs are not treated individually.
    pub gpu: Option<u32>,
}

impl GresLot<'_> {
    /// Returns the position after the lot's last one.
    pub fn end(&self) -> u32 {
        self.from.saturating_add(self.count)
    }

    /// Returns true if the lot has this name and type. A `kind` of `None` means any type.
    pub fn is(&self, name: &str, kind: Option<&str>) -> bool {
        self.of.name == name && (kind.is_none() || self.of.kind.as_deref() == kind)
    }
}

/// Divides `lot` evenly among the GPUs at these positions, and appends a lot for each of them to `lots`.
fn split_among<'a>(lot: GresLot<'a>, gpus: &[u32], lots: &mut Vec<GresLot<'a>>) {
    let mut start = 0;
    for (done, &gpu) in (1..).zip(gpus) {
        let end = (u64::from(lot.count) * done).div_ceil(gpus.len() as u64) as u32;
        lots.push(GresLot { from: lot.from.saturating_add(start), count: end - start, gpu: Some(gpu), ..lot });
        start = end;
    }
}

impl Inventory {
    /// Returns the node's generic resources as lots, in the order of the inventory.
    ///
    /// Each entry of the inventory is one lot, unless the node has detected GPUs or has shards. Then each GPU is a lot,
    /// and so are the shards of each GPU. Shards are spread evenly over the GPUs of their type.
    pub fn lots(&self) -> Vec<GresLot<'_>> {
        let mut totals: BTreeMap<&str, u32> = BTreeMap::new();
        let mut entries = Vec::with_capacity(self.gres.len());
        for gres in &self.gres {
            let total = totals.entry(&gres.name).or_default();
            entries.push(GresLot { of: gres, from: *total, count: gres.count, gpu: None });
            *total = total.saturating_add(gres.count);
        }
        let is_too_large = entries.len() > GRES_ENTRIES_MAX || totals.get(GPU).is_some_and(|count| *count > GPUS_MAX);
        if is_too_large || (self.gpus.is_empty() && !totals.contains_key(SHARD)) {
            return entries;
        }

        let mut lots = Vec::new();
        for entry in &entries {
            let gpus: Vec<u32> = match entry.of.name.as_str() {
                GPU => (entry.from..entry.end()).collect(),
                SHARD => {
                    let of_same_type = entries.iter().filter(|other| other.is(GPU, entry.of.kind.as_deref()));
                    of_same_type.flat_map(|gpus| gpus.from..gpus.end()).collect()
                }
                _ => Vec::new(),
            };
            if gpus.is_empty() {
                lots.push(*entry);
            } else {
                split_among(*entry, &gpus, &mut lots);
            }
        }
        lots
    }

    /// Returns the description of a lot's GPU, if that was detected.
    pub fn gpu_of(&self, lot: &GresLot<'_>) -> Option<&Gpu> {
        self.gpus.get(lot.gpu? as usize)
    }

    /// Returns the positions of the GPUs that these resources use, whole or in shards.
    pub fn gpus_used(&self, gres: &[GresAlloc]) -> IndexSet {
        let mut gpus = IndexSet::new();
        for alloc in gres {
            match alloc.name.as_str() {
                GPU => gpus.insert_all(&alloc.indexes),
                SHARD => gpus.insert_all(&self.gpus_of_shards(&alloc.indexes)),
                _ => {}
            }
        }
        gpus
    }

    /// Returns the positions of the GPUs to which these shards belong.
    pub fn gpus_of_shards(&self, shards: &IndexSet) -> IndexSet {
        self.lots()
            .into_iter()
            .filter(|lot| lot.of.name == SHARD && shards.count_between(lot.from, lot.end()) > 0)
            .filter_map(|lot| lot.gpu)
            .collect()
    }
}

/// A job's use of its GPUs on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct GpuUsage {
    /// The utilisation, summed over the GPUs and averaged over time. `None` if they do not report it.
    #[n(0)]
    pub percent: Option<u32>,
    /// The peak of GPU memory.
    #[n(1)]
    pub memory: MemoryMib,
}

/// The current measurements of one GPU. They are not part of the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct GpuReading {
    /// The GPU's position on its node.
    #[n(0)]
    pub position: u32,
    /// The utilisation.
    #[n(1)]
    pub percent: Option<u32>,
    /// The memory in use, including that of processes outside of jobs.
    #[n(2)]
    pub memory: Option<MemoryMib>,
    #[n(3)]
    pub celsius: Option<u32>,
    #[n(4)]
    pub watts: Option<u32>,
    /// The jobs that hold the GPU, each with its current use.
    #[n(5)]
    pub jobs: Vec<(JobId, GpuUsage)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a lot as `name from+count@gpu`.
    fn describe(lot: &GresLot<'_>) -> String {
        let gpu = lot.gpu.map(|gpu| format!("@{gpu}")).unwrap_or_default();
        format!("{} {}+{}{gpu}", lot.of.name, lot.from, lot.count)
    }

    #[test]
    fn shards_are_spread_over_the_gpus_of_their_type() {
        let rows = [
            ("gpu::2 fpga::3", "gpu 0+2, fpga 0+3"),
            ("shard::4", "shard 0+4"),
            ("gpu::2 shard::5", "gpu 0+1@0, gpu 1+1@1, shard 0+3@0, shard 3+2@1"),
            ("gpu:a:1 gpu:b:1 shard:b:4 shard:a:2", "gpu 0+1@0, gpu 1+1@1, shard 0+4@1, shard 4+2@0"),
            ("gpu::4000000000 shard::2", "gpu 0+4000000000, shard 0+2"),
        ];
        for (stated, expected) in rows {
            let gres = stated.split(' ').map(|one| {
                let [name, kind, count] = one.split(':').collect::<Vec<_>>()[..] else { unreachable!() };
                let kind = Some(kind.to_owned()).filter(|kind| !kind.is_empty());
                GresInventory { name: name.to_owned(), kind, count: count.parse().unwrap(), files: Vec::new() }
            });
            let node = Inventory { gres: gres.collect(), ..Inventory::default() };
            assert_eq!(node.lots().iter().map(describe).collect::<Vec<_>>().join(", "), expected);
        }
    }

    #[test]
    fn a_shard_counts_as_its_part_of_a_gpu() {
        let offer = |name: &str, count| GresInventory { name: name.to_owned(), kind: None, count, files: Vec::new() };
        let node = Inventory { gres: vec![offer(GPU, 2), offer(SHARD, 7)], ..Inventory::default() };
        for (name, indexes, expected) in [(GPU, 0..2, 0), (SHARD, 0..1, 250_000), (SHARD, 2..7, 1_500_000)] {
            let gres = crate::job::GresAlloc { name: name.to_owned(), kind: None, indexes: indexes.collect() };
            assert_eq!(node.shard_millionths(&[gres]), expected);
        }
    }

    #[test]
    fn what_others_hold_is_reported_in_steps_and_rounded_up() {
        let rows = [
            (None, 63, None),
            (None, 64, Some(256)),
            (None, 3000, Some(3072)),
            (Some(8960), 8960, Some(8960)),
            (Some(8960), 8961, Some(9216)),
            (Some(8960), 8449, Some(8960)),
            (Some(8960), 8448, Some(8448)),
            (Some(8960), 4, None),
        ];
        for (reported, measured, expected) in rows {
            let next = held_to_report(reported.map(MemoryMib), MemoryMib(measured));
            assert_eq!(next, expected.map(MemoryMib), "{reported:?} {measured}");
        }
    }

    #[test]
    fn beside_a_desktop_only_the_free_memory_counts() {
        let held_by_others = held_to_report(None, MemoryMib(3000));
        let gpu = Gpu { memory: Some(MemoryMib(15_360)), held_by_others, ..Gpu::default() };
        for (asked_gib, expected) in [(12, true), (13, false)] {
            let need = GpuNeed { memory: Some(MemoryMib(asked_gib << 10)), ..GpuNeed::default() };
            assert_eq!(need.fits_now(Some(&gpu)), expected, "{asked_gib}");
        }
    }

    #[test]
    fn earlier_entries_read_any_size_as_decimal() {
        let spec = crate::spec::JobSpec { vram: Some(MemoryMib(25 << 10)), ..Default::default() };
        let gpu = Gpu { memory: Some(MemoryMib(24_564)), ..Gpu::default() };
        for (version, expected) in [(crate::version::SHORTAGES - 1, true), (crate::version::SHORTAGES, false)] {
            let need = crate::need::NodeRequirements::new(&spec).at_version(version);
            assert_eq!(need.gpus.suits(Some(&gpu)), expected, "{version}");
        }
    }

    #[test]
    fn a_card_has_the_memory_that_it_is_sold_with() {
        for (has_mib, asked_gib, expected) in [
            (Some(46_068), 48, true),
            (Some(46_068), 49, false),
            (Some(15_360), 16, true),
            (Some(24_564), 24, true),
            (Some(24_564), 25, false),
            (Some(23_034), 24, true),
            (Some(81_559), 80, true),
            (Some(81_920), 81, false),
            (Some(12_288), 20, false),
            (None, 1, false),
        ] {
            let need = GpuNeed { memory: Some(MemoryMib(asked_gib << 10)), ..GpuNeed::default() };
            assert_eq!(
                need.suits(Some(&Gpu { memory: has_mib.map(MemoryMib), ..Gpu::default() })),
                expected,
                "{has_mib:?}"
            );
        }
    }
}
