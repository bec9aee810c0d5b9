//! Decides from a sample, without I/O, whether a GPU has failed or should get no new job.
//!
//! Most of the driver's error codes (XIDs) are a program's own fault, and the owner's programs raise them too. So the
//! driver's own verdict, its *recovery action*, counts where there is one, and NVIDIA's catalogue of XIDs elsewhere.

use super::sample::GpuSample;

/// The XIDs for which the catalogue's immediate action is a reset, a reboot or a repair. 109 is left out, because games
/// raise it on healthy cards.
const FATAL_XIDS: [u64; 18] = [46, 48, 54, 62, 64, 74, 79, 95, 110, 119, 120, 136, 140, 143, 151, 155, 156, 158];

// The values of `nvmlDeviceGpuRecoveryAction_t`.
const GPU_RESET: u32 = 1;
const NODE_REBOOT: u32 = 2;
const DRAIN_P2P: u32 = 3;
const DRAIN_AND_RESET: u32 = 4;
const BUS_RESET: u32 = 6;
const SYSTEM_REBOOT: u32 = 7;

/// Why a GPU has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    #[error("its driver asks for a reset of the GPU")]
    NeedsReset,
    #[error("its driver asks for a reboot")]
    NeedsReboot,
    /// Only one sample shows it, unlike the others.
    #[error("its driver reported XID {0}")]
    Xid(u64),
    #[error("it has disappeared")]
    Lost,
}

/// Returns why no job may run on a GPU, or `None` if the sample shows no fault.
pub(super) fn fault(sample: &GpuSample, has_failed_probe: bool) -> Option<Fault> {
    match sample.recovery_action {
        Some(GPU_RESET | BUS_RESET) => return Some(Fault::NeedsReset),
        Some(NODE_REBOOT | SYSTEM_REBOOT) => return Some(Fault::NeedsReboot),
        Some(_) => return None,
        None => {}
    }
    if let Some(xid) = sample.xids.iter().find(|xid| FATAL_XIDS.contains(xid)) {
        return Some(Fault::Xid(*xid));
    }
    // An error of NVML alone must not cost a job that runs well.
    (sample.is_lost || (sample.has_unknown_error && has_failed_probe)).then_some(Fault::Lost)
}

/// Returns why a GPU gets no new job for now, although its present jobs may finish.
pub(super) fn reason_to_withhold(sample: &GpuSample) -> Option<&'static str> {
    if sample.has_unknown_error {
        return Some("its driver answers \"Unknown Error\"; see `nvidia-smi`");
    }
    match sample.recovery_action? {
        DRAIN_P2P => Some("its driver asks that its traffic with other GPUs stops"),
        DRAIN_AND_RESET => Some("its driver asks for a reset of the GPU once its jobs have ended"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hardwares_errors_are_faults() {
        // Each row has the XIDs, the recovery action, whether the GPU is lost, and the fault.
        let rows = [
            (&[8, 13, 31, 32, 63, 69, 94, 109, 154][..], None, false, None),
            (&[43, 79], None, false, Some("its driver reported XID 79")),
            (&[], None, true, Some("it has disappeared")),
            (&[48], Some(0), false, None),
            (&[109], Some(GPU_RESET), false, Some("its driver asks for a reset of the GPU")),
            (&[], Some(NODE_REBOOT), false, Some("its driver asks for a reboot")),
        ];
        for (xids, recovery_action, is_lost, expected) in rows {
            let sample = GpuSample { xids: xids.to_vec(), recovery_action, is_lost, ..GpuSample::default() };
            assert_eq!(fault(&sample, true).map(|fault| fault.to_string()).as_deref(), expected, "{sample:?}");
            assert_eq!(reason_to_withhold(&sample), None, "{sample:?}");
        }
    }

    #[test]
    fn an_unknown_error_evicts_jobs_only_if_cuda_fails_too() {
        let sample = GpuSample { has_unknown_error: true, ..GpuSample::default() };
        assert_eq!([false, true].map(|has_failed_probe| fault(&sample, has_failed_probe)), [None, Some(Fault::Lost)]);
        assert!(reason_to_withhold(&sample).is_some());
    }

    #[test]
    fn a_gpu_that_is_to_be_drained_keeps_its_jobs() {
        for action in [DRAIN_P2P, DRAIN_AND_RESET] {
            let sample = GpuSample { xids: vec![48], recovery_action: Some(action), ..GpuSample::default() };
            assert!(fault(&sample, true).is_none() && reason_to_withhold(&sample).is_some(), "{sample:?}");
        }
    }
}
