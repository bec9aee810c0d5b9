//! Decides which GPUs can run a saved training.
//!
//! A program may say for which CUDA version and compute capabilities it was built. Otherwise only the GPUs on which it
//! has saved are known, and older ones are avoided.

use std::fmt;

use minicbor::{Decode, Encode};

use super::FitNeeds;
use crate::{
    gpu::{Gpu, Vendor},
    job::Job,
};

/// A program that has run on a later GPU is assumed to run from this capability on, which has bf16 and FlashAttention.
const COMMON_CAPABILITY: u32 = 80;

/// The GPUs on which a training runs. `None` means no bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct SupportedGpus {
    #[n(0)]
    pub vendor: Vendor,
    /// The lowest major version of the driver's CUDA.
    #[n(1)]
    pub cuda_major: Option<u32>,
    #[n(2)]
    pub capability_min: Option<u32>,
    #[n(3)]
    pub capability_max: Option<u32>,
}

impl SupportedGpus {
    /// Returns what is known after a save on `gpus`, which the result includes whatever the program says.
    pub(crate) fn after_save(before: Option<Self>, gpus: &[&Gpu], needs: &FitNeeds) -> Option<Self> {
        let vendor = gpus.first()?.vendor;
        if gpus.iter().any(|gpu| gpu.vendor != vendor) {
            return None;
        }
        let before = before.filter(|before| before.vendor == vendor);
        let cuda_major = needs.cuda_major.or_else(|| before?.cuda_major);
        let drivers = gpus.iter().filter_map(|gpu| Some(gpu.cuda?.major));
        let capabilities = gpus.iter().filter_map(|gpu| gpu.capability);
        let (lowest, highest) = needs.capabilities.unzip();
        let lowest = lowest.or_else(|| before?.capability_min).unwrap_or(COMMON_CAPABILITY);
        Some(Self {
            vendor,
            cuda_major: drivers.chain(cuda_major).min(),
            capability_min: capabilities.clone().min().map(|used| used.min(lowest)),
            capability_max: highest.map(|highest| capabilities.fold(highest, u32::max)),
        })
    }

    /// Returns true unless `gpu` is known to be outside the bounds.
    pub fn includes(&self, gpu: &Gpu) -> bool {
        let capabilities = self.capability_min.unwrap_or(0)..=self.capability_max.unwrap_or(u32::MAX);
        gpu.vendor == self.vendor
            && gpu.cuda.is_none_or(|driver| Some(driver.major) >= self.cuda_major)
            && gpu.capability.is_none_or(|capability| capabilities.contains(&capability))
    }
}

impl fmt::Display for SupportedGpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.vendor == Vendor::Amd { "AMD" } else { "NVIDIA" })?;
        if let Some(major) = self.cuda_major {
            write!(f, ", a driver for CUDA {major} or later")?;
        }
        match (self.capability_min, self.capability_max) {
            (Some(min), Some(max)) => write!(f, ", sm_{min} to sm_{max}"),
            (Some(min), None) => write!(f, ", sm_{min} or later"),
            (None, Some(max)) => write!(f, ", at most sm_{max}"),
            (None, None) => Ok(()),
        }
    }
}

impl Job {
    /// Returns the GPUs to which the job's saved training restricts it. A user who names nodes overrides that.
    pub(crate) fn gpus_to_resume(&self) -> Option<SupportedGpus> {
        let supported = self.resume_conditions()?.gpus?;
        (self.spec.node_list.is_empty() && self.spec.wants_gpus()).then_some(supported)
    }
}
