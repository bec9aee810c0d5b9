//! The CUDA program of `gpun doctor --gpu`. It fills GPU memory, and then steps and checks every word for ever. It keeps no copy: what
//! must be there follows from the number of steps.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use crate::sys::cuda::{self, Cuda};

/// It appends a byte for each step that was right.
pub(crate) const STEPS: &str = "/tmp/steps";
/// It writes the UUID of its GPU before the first step.
pub(crate) const UUID: &str = "/tmp/uuid";
/// It writes why it cannot go on.
pub(crate) const PROBLEM: &str = "/tmp/problem";

/// The program writes this file at each step: data loaders and NCCL need its folder.
const SHARED_MEMORY: &str = "/dev/shm/trial";

const KERNEL: &str = concat!(include_str!("step.ptx"), "\0");
const FACTOR: u32 = 1_664_525;
const ADDEND: u32 = 1_013_904_223;

/// It ends by itself if the trial is broken off.
const LIFE_S: u32 = 600;

/// `what` is `compute`, or `fork` to have a child too; `mib` says how much memory it takes.
pub(super) fn run(what: &str, mib: &Path) -> io::Result<()> {
    let mib: Option<u64> = mib.to_str().and_then(|text| text.parse().ok());
    let mib = mib
        .filter(|_| matches!(what, "compute" | "fork"))
        .ok_or_else(|| io::Error::other("usage: gpund-shim gpu WHAT PATH"))?;
    nix::unistd::alarm::set(LIFE_S);
    let Err(error) = compute(mib << 18, what == "fork");
    fs::write(PROBLEM, error.to_string())?;
    // The job's files go with it.
    loop {
        std::thread::park();
    }
}

fn compute(words: u64, forks: bool) -> io::Result<std::convert::Infallible> {
    let cuda = Cuda::load(Path::new("/"))?;
    cuda.init()?;
    let (count, uuid) = cuda.first_gpu()?;
    if count != 1 {
        return Err(io::Error::other(format!("the job has one GPU and sees {count}")));
    }
    fs::write(UUID, uuid)?;
    let mut work = cuda.prepare(KERNEL, c"gpun_step", words)?;
    if forks {
        cuda::fork_idle_child()?;
    }
    let seed = rand::random::<u32>() | 1;
    // All steps so far, as one.
    let (mut factor, mut addend) = (1u32, 0u32);
    let mut first = Some(seed);
    loop {
        work.launch(first.take().unwrap_or(0))?;
        (factor, addend) = (factor.wrapping_mul(FACTOR), addend.wrapping_mul(FACTOR).wrapping_add(ADDEND));
        let mut at = 0;
        while at < words {
            for word in work.read(at)? {
                if *word != (at as u32 ^ seed).wrapping_mul(factor).wrapping_add(addend) {
                    return Err(io::Error::other(format!("word {at} of its GPU memory is wrong")));
                }
                at += 1;
            }
        }
        fs::write(SHARED_MEMORY, factor.to_ne_bytes())
            .map_err(|error| io::Error::other(format!("the job cannot write {SHARED_MEMORY}: {error}")))?;
        File::options().create(true).append(true).open(STEPS)?.write_all(b".")?;
        std::thread::sleep(Duration::from_millis(20));
    }
}
