//! The variables by which programs learn which GPUs they have.

use gpun_core::gpu::{Gpu, Vendor};

/// NVIDIA's, OpenCL's, AMD's and Intel's.
pub const ALL: [&str; 4] = ["CUDA_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"];

/// For each GPU of a job on a node, what stands for it in which variable. Programs count the GPUs that they can open from 0. A GPU
/// that was found is in its maker's variable alone, since AMD's runtime applies one after the other; any other is in all, as in Slurm.
pub fn of_job(gpus: &[Option<&Gpu>]) -> Vec<Vec<(&'static str, String)>> {
    let [cuda, _, rocr, _] = ALL;
    let (mut nvidia, mut amd) = (0.., 0..);
    let entries = gpus.iter().enumerate().map(|(nth, gpu)| {
        let Some(gpu) = gpu.filter(|gpu| !gpu.is_named) else {
            return ALL.map(|name| (name, nth.to_string())).to_vec();
        };
        let (name, number): (_, Option<u32>) =
            if gpu.vendor == Vendor::Amd { (rocr, amd.next()) } else { (cuda, nvidia.next()) };
        vec![(name, if gpu.is_mig { gpu.uuid.clone() } else { number.unwrap_or(0).to_string() })]
    });
    entries.collect()
}

/// The variables for those of a job's GPUs that `seen` names by their places in [`of_job`].
pub fn variables<S: AsRef<str>>(of_job: &[Vec<(S, String)>], seen: &[u32]) -> Vec<(&'static str, String)> {
    let entries = |name: &'static str, gpu: usize| {
        of_job.get(gpu).into_iter().flatten().filter(move |(have, _)| have.as_ref() == name)
    };
    let used = ALL.into_iter().filter(|name| (0..of_job.len()).any(|gpu| entries(name, gpu).next().is_some()));
    let list = |name| {
        seen.iter().flat_map(|gpu| entries(name, *gpu as usize)).map(|(_, value)| value.as_str()).collect::<Vec<_>>()
    };
    used.map(|name| (name, list(name).join(","))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gpu_stands_in_the_variable_that_its_runtime_reads() {
        let nvidia = Gpu::default();
        let amd = Gpu { vendor: Vendor::Amd, ..Gpu::default() };
        let mig = Gpu { is_mig: true, uuid: "MIG-1".to_owned(), ..Gpu::default() };
        let rows: [(&[Option<&Gpu>], &[u32], &str); 5] = [
            (&[Some(&nvidia), Some(&nvidia)], &[0, 1], "CUDA=0,1"),
            (&[Some(&amd), Some(&amd)], &[1], "ROCR=1"),
            (&[Some(&amd), Some(&nvidia)], &[1], "CUDA=0 ROCR="),
            (&[Some(&mig)], &[0], "CUDA=MIG-1"),
            (&[None, None], &[1], "CUDA=1 GPU_DEVICE_ORDINAL=1 ROCR=1 ZE_AFFINITY_MASK=1"),
        ];
        for (gpus, seen, right) in rows {
            let set: Vec<String> =
                variables(&of_job(gpus), seen).iter().map(|(name, value)| format!("{name}={value}")).collect();
            assert_eq!(set.join(" ").replace("_VISIBLE_DEVICES", ""), right);
        }
    }
}
