//! Checks our use of libcuda against NVIDIA's header, and against the answers that the real libraries return on a
//! machine without a GPU.
//!
//! With `GPUN_REAL_DRIVER=ROOT`, the libraries below `ROOT/usr/lib` are called instead of the test doubles. Unpack
//! them from the conda package `cuda-compat-impl` and the Debian package `libnvidia-ml1`, and run
//! `cargo test -p gpund --test tests cuda::` as an ordinary user. That has passed with libcuda 595.45.04 and NVML
//! 535.261.03.

use std::ffi::c_int;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use gpund::launch::gpus::GpuSet;
use gpund::sys::cuda::{self, Cuda, CudaError};

const CUDA_ERROR_NOT_INITIALIZED: c_int = 3;
const CUDA_ERROR_NO_DEVICE: c_int = 100;
const CUDA_ERROR_OPERATING_SYSTEM: c_int = 304;

/// Builds the doubles of NVIDIA's libraries and the program `layout` in a temporary folder.
fn build_doubles() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let build_script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../e2e/gpu/build");
    let built = Command::new(build_script).arg(folder.path()).output().unwrap();
    assert!(built.status.success(), "{built:?}");
    folder
}

/// Installs the doubles in the root folder of a machine that has the libraries but no loaded driver. Returns that root.
fn machine_without_gpu(doubles: &Path) -> PathBuf {
    let root = doubles.join("machines/bare");
    fs::create_dir_all(root.join("usr/lib")).unwrap();
    fs::write(root.join("machine.ini"), "driver = 595.45.04\nnvml_init = 9\n").unwrap();
    for name in ["libcuda.so.1", "libnvidia-ml.so.1"] {
        fs::rename(doubles.join(name), root.join("usr/lib").join(name)).unwrap();
    }
    root
}

/// Makes each checkpoint call for a process that does not use CUDA, and returns the error codes.
fn checkpoint_error_codes(cuda: &Cuda, pid: i32) -> [Option<c_int>; 5] {
    let results = [
        cuda.state(pid).map(drop),
        cuda.lock(pid, Duration::from_secs(1)),
        cuda.checkpoint(pid),
        cuda.restore(pid, &[]),
        cuda.unlock(pid),
    ];
    results.map(|result| CudaError::code_of(&result.unwrap_err()))
}

#[test]
fn our_structures_are_laid_out_as_the_headers() {
    let output = Command::new(build_doubles().path().join("layout")).output().unwrap();
    let header: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for (name, bytes) in cuda::layout() {
        assert_eq!(header[name], bytes, "{name}");
    }
}

#[test]
fn without_a_gpu_the_libraries_give_their_recorded_answers() {
    let doubles = build_doubles();
    let root = match std::env::var_os("GPUN_REAL_DRIVER") {
        Some(root) => PathBuf::from(root),
        None => machine_without_gpu(doubles.path()),
    };

    let output = Command::new(env!("CARGO_BIN_EXE_gpund-shim")).args(["gpu", "find"]).arg(&root).output().unwrap();
    let found: GpuSet = serde_json::from_slice(&output.stdout).unwrap();
    assert!(found.units.is_empty() && found.problem.as_ref().unwrap().contains("driver is not loaded"), "{found:?}");

    // The first answers are checked only after the kill, so that a mismatch does not leave the process behind.
    let cuda = Cuda::load(&root).unwrap();
    let mut process = Command::new("sleep").arg("600").spawn().unwrap();
    let pid = process.id() as i32;
    let codes_while_alive = checkpoint_error_codes(&cuda, pid);
    let thread_while_alive = cuda.restore_thread(pid).ok();
    process.kill().unwrap();
    process.wait().unwrap();

    assert_eq!(codes_while_alive, [Some(CUDA_ERROR_NOT_INITIALIZED); 5]);
    assert_eq!(thread_while_alive, Some(None));
    assert_eq!(checkpoint_error_codes(&cuda, pid), [Some(CUDA_ERROR_OPERATING_SYSTEM); 5]);
    assert_eq!(cuda.restore_thread(pid).ok(), Some(None));
    assert_eq!(CudaError::code_of(&cuda.init().unwrap_err()), Some(CUDA_ERROR_NO_DEVICE));
}
