//! Matches the features that a job asks for against those of a node.
//!
//! Features match by their whole names. In addition, `cuda12.4+` and `sm_80+` mean "at least" on a node with NVIDIA
//! GPUs, so that such a node need only list its own versions, such as `cuda13.0` and `sm_86`.

use crate::{cuda::CudaVersion, node::Inventory};

impl Inventory {
    /// Returns true if the node has the feature `wanted`, or a version that is at least the one that it names.
    pub fn has_feature(&self, wanted: &str) -> bool {
        if self.features.iter().any(|own| own == wanted) {
            return true;
        }
        let Some(least) = wanted.strip_suffix('+') else { return false };
        // No GPU has a CUDA version before `version::SHORTAGES`, so older entries replay with whole names only.
        self.gpus.iter().any(|gpu| gpu.cuda.is_some()) && self.features.iter().any(|own| is_at_least(own, least))
    }
}

/// Returns whether two features are versions of the same thing, and `own` is not the lower one.
fn is_at_least(own: &str, least: &str) -> bool {
    // A node with unlike GPUs lists their lowest compute capability as `sm_75+`.
    let own = own.strip_suffix('+').unwrap_or(own);
    if let (Some(own), Some(least)) = (cuda_version(own), cuda_version(least)) {
        return own >= least;
    }
    matches!((compute_capability(own), compute_capability(least)), (Some(own), Some(least)) if own >= least)
}

fn cuda_version(feature: &str) -> Option<CudaVersion> {
    CudaVersion::parse(feature.strip_prefix("cuda")?)
}

fn compute_capability(feature: &str) -> Option<u32> {
    feature.strip_prefix("sm_")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::Gpu;

    fn node(features: &str, cuda: Option<CudaVersion>) -> Inventory {
        let features = features.split(' ').map(str::to_owned).collect();
        Inventory { features, gpus: vec![Gpu { cuda, ..Gpu::default() }], ..Inventory::default() }
    }

    #[test]
    fn a_plus_means_at_least_only_where_a_gpu_has_a_cuda_version() {
        let cuda = CudaVersion::parse("12.4");
        // Each row has a node, features that it has, and features that it lacks.
        let rows = [
            (node("sm_89 cuda12.4", cuda), "sm_89 sm_89+ sm_75+", "sm_80 sm_90+ sm_100+ sm_+ +"),
            (node("sm_89 cuda12.4", cuda), "cuda12.4+ cuda12+ cuda11.8+", "cuda12.0 cuda12.10+ cuda13+ cuda+"),
            (node("sm_75+ ib2 c++", cuda), "sm_75+ sm_70+ c++", "sm_75 sm_80+ ib1+ ib2+ cuda11+"),
            (node("sm_89 cuda12.4 sm_70+", None), "sm_89 sm_70+", "sm_89+ sm_60+ cuda12.0+"),
        ];
        for (node, present, absent) in rows {
            for name in present.split(' ') {
                assert!(node.has_feature(name), "{name}: {:?}", node.features);
            }
            for name in absent.split(' ') {
                assert!(!node.has_feature(name), "{name}: {:?}", node.features);
            }
        }
    }
}
