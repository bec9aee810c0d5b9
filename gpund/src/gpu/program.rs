//! The CUDA program that `gpun doctor --gpu` saves and restores.
//!
//! The program fills GPU memory, and then repeats two things for ever: it advances every word by one step of a linear
//! congruential generator, and verifies every word. It keeps no copy in host memory, because the expected value of a
//! word follows from the number of steps.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::nvidia;
use crate::launch::error::is_shortage;
use crate::sys::cuda::{self, Cuda, CudaError};

/// The file to which the program appends a byte for each verified step.
pub(crate) const STEPS_FILE: &str = "/tmp/steps";
/// The file into which the program writes the UUID of its GPU before the first step.
pub(crate) const UUID_FILE: &str = "/tmp/uuid";
/// The file into which the program writes why it cannot continue.
pub(crate) const PROBLEM_FILE: &str = "/tmp/problem";
/// The file that the program creates before [`PROBLEM_FILE`] if its problem is a lack of memory.
pub(crate) const SHORTAGE_FILE: &str = "/tmp/shortage";
/// The file that lists the program's first call of each function of libcuda, and each call that failed.
pub(crate) const CALLS_FILE: &str = "/tmp/calls";
/// The file to which the monitor appends a byte for each answer of NVML.
pub(crate) const MONITOR_STEPS_FILE: &str = "/tmp/monitor-steps";
/// The file into which the monitor writes its first error.
pub(crate) const MONITOR_PROBLEM_FILE: &str = "/tmp/monitor-problem";

/// The `WHAT` of `gpund-shim gpu WHAT PATH` for the monitor's process.
const POLL_WORD: &str = "poll";

/// The program writes this file at each step, because data loaders and NCCL need its folder.
const SHARED_MEMORY_FILE: &str = "/dev/shm/trial";

const KERNEL: &str = concat!(include_str!("step.ptx"), "\0");
// The generator's constants. They must equal those in the kernel.
const FACTOR: u32 = 1_664_525;
const ADDEND: u32 = 1_013_904_223;

/// The program is killed after this time, in case the trial is broken off.
const LIFETIME_S: u32 = 600;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgramMode {
    Compute,
    /// The program also forks a child, which inherits the GPU and does nothing.
    Fork,
    /// The program also starts a process that polls NVML, as `nvidia-smi -l` does.
    Monitor,
}

impl ProgramMode {
    /// Returns the `WHAT` of `gpund-shim gpu WHAT PATH`.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Compute => "compute",
            Self::Fork => "fork",
            Self::Monitor => "monitor",
        }
    }
}

/// Runs the program in the mode that `what` names, with `mib` MiB of GPU memory.
pub(super) fn run(what: &str, mib: &Path) -> io::Result<()> {
    nix::unistd::alarm::set(LIFETIME_S);
    if what == POLL_WORD {
        let Err(error) = poll_nvml();
        return report_and_stay(MONITOR_PROBLEM_FILE, &error);
    }
    let modes = [ProgramMode::Compute, ProgramMode::Fork, ProgramMode::Monitor];
    let mode = modes.into_iter().find(|mode| mode.word() == what);
    let mib: Option<u64> = mib.to_str().and_then(|text| text.parse().ok());
    let (Some(mode), Some(mib)) = (mode, mib) else {
        return Err(io::Error::other("usage: gpund-shim gpu WHAT PATH"));
    };
    // A MiB holds 2^18 words of four bytes.
    let Err(error) = compute(mib << 18, mode);
    if is_lack_of_memory(&error) {
        File::create(SHORTAGE_FILE)?;
    }
    report_and_stay(PROBLEM_FILE, &error)
}

/// Returns whether an error is a passing shortage, or the driver's own report that memory has run out.
pub(crate) fn is_lack_of_memory(error: &io::Error) -> bool {
    is_shortage(error) || CudaError::code_of(error) == Some(cuda::OUT_OF_MEMORY)
}

/// Writes an error into a file, and never exits: the job's `/tmp` would be removed before the trial has read it.
fn report_and_stay(file: &str, error: &io::Error) -> io::Result<()> {
    fs::write(file, error.to_string())?;
    loop {
        std::thread::park();
    }
}

fn count_step(file: &str) -> io::Result<()> {
    File::options().create(true).append(true).open(file)?.write_all(b".")
}

fn poll_nvml() -> io::Result<Infallible> {
    let nvml = nvidia::load_nvml(Path::new("/")).map_err(io::Error::other)?;
    loop {
        match nvml.device_by_index(0).and_then(|gpu| gpu.memory_info()) {
            // The error is the answer of a GPU without memory of its own.
            Ok(_) | Err(nvml_wrapper::error::NvmlError::NotSupported) => count_step(MONITOR_STEPS_FILE)?,
            Err(error) => return Err(io::Error::other(error)),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn compute(words: u64, mode: ProgramMode) -> io::Result<Infallible> {
    if mode == ProgramMode::Monitor {
        // The monitor starts before CUDA does, so that it inherits no device.
        Command::new(std::env::current_exe()?).args(["gpu", POLL_WORD, "0"]).spawn()?;
    }
    let mut cuda = Cuda::load(Path::new("/"))?;
    cuda.trace_into(Path::new(CALLS_FILE));
    cuda.init()?;
    let (count, uuid) = cuda.first_gpu()?;
    if count != 1 {
        return Err(io::Error::other(format!("the job has one GPU but sees {count}")));
    }
    fs::write(UUID_FILE, uuid)?;
    let mut work = cuda.prepare(KERNEL, c"gpun_step", words)?;
    if mode == ProgramMode::Fork {
        cuda::fork_idle_child()?;
    }
    let seed = rand::random::<u32>() | 1;
    // All steps so far amount to one multiplication by `factor` and one addition of `addend`.
    let mut factor = 1u32;
    let mut addend = 0u32;
    // A seed other than 0 makes the kernel fill the memory before the step.
    let mut unused_seed = Some(seed);
    loop {
        work.launch(unused_seed.take().unwrap_or(0))?;
        factor = factor.wrapping_mul(FACTOR);
        addend = addend.wrapping_mul(FACTOR).wrapping_add(ADDEND);
        let mut index = 0;
        while index < words {
            for word in work.read(index)? {
                if *word != (index as u32 ^ seed).wrapping_mul(factor).wrapping_add(addend) {
                    return Err(io::Error::other(format!("word {index} of its GPU memory is wrong")));
                }
                index += 1;
            }
        }
        fs::write(SHARED_MEMORY_FILE, factor.to_ne_bytes())
            .map_err(|error| io::Error::other(format!("the job cannot write {SHARED_MEMORY_FILE}: {error}")))?;
        count_step(STEPS_FILE)?;
        std::thread::sleep(Duration::from_millis(20));
    }
}
