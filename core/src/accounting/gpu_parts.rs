//! Counts shards as parts of GPUs, in limits, budgets, fair share and lending.
//!
//! Amounts of resources are whole numbers, so the parts are kept beside the whole GPUs, as a resource named
//! [`MILLIONTHS`]. Whoever compares or weighs an amount reads it with [`millionths`], which adds the two.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use super::Tres;
use crate::{
    NodeId, State,
    gpu::SHARD,
    job::{Job, NodeAlloc},
    layout::GPU,
    partition::Partition,
    priority::ONE,
    version,
};

/// No generic resource can have this name, because a colon separates a name from its type.
pub(super) const MILLIONTHS: &str = "gpu:millionths";

/// The part of one GPU that a run has in shards, as the GPU was divided at the run's start.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GpuPart {
    #[n(0)]
    pub node: NodeId,
    /// The GPU's type.
    #[n(1)]
    pub kind: Option<String>,
    #[n(2)]
    pub millionths: u64,
    /// The lab that owns the GPU, if the job is a guest there.
    #[n(3)]
    pub lender: Option<String>,
}

/// Returns the amount of `tres` among `amounts`, in millionths.
pub(crate) fn millionths(amounts: &BTreeMap<Tres, u64>, tres: &Tres) -> u128 {
    let amount = |tres: &Tres| u128::from(amounts.get(tres).copied().unwrap_or(0));
    let parts = match tres {
        Tres::Gres { name, kind } if name == GPU => {
            amount(&Tres::Gres { name: MILLIONTHS.to_owned(), kind: kind.clone() })
        }
        _ => 0,
    };
    amount(tres) * u128::from(ONE) + parts
}

/// Returns the resource by which limits and reports know an entry of such amounts.
pub(super) fn counted_as(tres: &Tres) -> Tres {
    match tres {
        Tres::Gres { name, kind } if name == MILLIONTHS => Tres::Gres { name: GPU.to_owned(), kind: kind.clone() },
        _ => tres.clone(),
    }
}

/// Returns amounts for a report, in which a part of a GPU counts as a whole one.
pub(super) fn rounded_up(amounts: &BTreeMap<Tres, u64>) -> BTreeMap<Tres, u64> {
    let whole = |tres: &Tres| u64::try_from(millionths(amounts, tres).div_ceil(ONE.into())).unwrap_or(u64::MAX);
    amounts.keys().map(counted_as).map(|tres| (tres.clone(), whole(&tres))).collect()
}

impl Job {
    pub(crate) fn gpu_parts(&self) -> &[GpuPart] {
        self.run.as_ref().and_then(|run| run.bill.as_ref()).map_or(&[], |bill| &bill.gpu_parts)
    }
}

impl State {
    /// Returns the parts of GPUs of a run that starts now.
    pub(crate) fn gpu_parts(&self, job: &Job, allocs: &[NodeAlloc]) -> Vec<GpuPart> {
        let mut parts = Vec::new();
        if self.entry_version() < version::RIGHTS_ON_EVERY_PATH {
            return parts;
        }
        for alloc in allocs.iter().filter(|alloc| alloc.gres.iter().any(|gres| gres.name == SHARD)) {
            let Some(node) = self.node(alloc.node) else { continue };
            let lender = node.inventory.lab.as_ref().filter(|lab| !self.is_of_lab(job, lab));
            let lots = node.inventory.lots();
            for lot in lots.iter().filter(|lot| lot.of.name == SHARD) {
                let millionths = lot.millionths_in(&alloc.gres);
                if millionths > 0 {
                    let gpu =
                        lots.iter().find(|whole| whole.of.name == GPU && lot.gpu.is_some() && whole.gpu == lot.gpu);
                    let kind = gpu.and_then(|gpu| gpu.of.kind.clone());
                    parts.push(GpuPart { node: node.id, kind, millionths, lender: lender.cloned() });
                }
            }
        }
        parts
    }

    /// Returns the fewest millionths of a GPU that the shards among `requested` make in a partition.
    pub(super) fn least_gpu_part(&self, requested: &BTreeMap<Tres, u64>, partition: &Partition) -> u64 {
        let shards = requested.get(&Tres::Gres { name: SHARD.to_owned(), kind: None });
        let Some(&shards) = shards.filter(|_| self.entry_version() >= version::RIGHTS_ON_EVERY_PATH) else { return 0 };
        let layouts = self.nodes_of(partition).flat_map(|node| node.inventory.shard_layout());
        let finest = layouts.map(|(_, _, count)| u64::from(count)).max().unwrap_or(0);
        ONE.checked_div(finest).map_or(0, |of_one| of_one.saturating_mul(shards))
    }
}
