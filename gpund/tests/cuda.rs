//! Our use of libcuda against NVIDIA's header, and against what the real libraries answer on a machine without a GPU.
//!
//! With `GPUN_REAL_DRIVER=ROOT` the libraries below `ROOT/usr/lib` are asked instead of the doubles; see `docs/gpus.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use gpund::launch::gpus::GpuSet;
use gpund::sys::cuda::{self, Cuda, CudaError};

fn doubles() -> tempfile::TempDir {
    let world = tempfile::tempdir().unwrap();
    let built = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../e2e/gpu/build"))
        .arg(world.path())
        .output()
        .unwrap();
    assert!(built.status.success(), "{built:?}");
    world
}

#[test]
fn our_structures_are_laid_out_as_the_headers() {
    let said = Command::new(doubles().path().join("layout")).output().unwrap();
    let header: serde_json::Value = serde_json::from_slice(&said.stdout).unwrap();
    for (name, bytes) in cuda::layout() {
        assert_eq!(header[name], bytes, "{name}");
    }
}

#[test]
fn without_a_gpu_the_libraries_give_their_recorded_answers() {
    let world = doubles();
    let root = std::env::var_os("GPUN_REAL_DRIVER").map(PathBuf::from).unwrap_or_else(|| {
        let root = world.path().join("machines/bare");
        fs::create_dir_all(root.join("usr/lib")).unwrap();
        fs::write(root.join("machine.ini"), "driver = 595.45.04\nnvml_init = 9\n").unwrap();
        for name in ["libcuda.so.1", "libnvidia-ml.so.1"] {
            fs::rename(world.path().join(name), root.join("usr/lib").join(name)).unwrap();
        }
        root
    });
    let said = Command::new(env!("CARGO_BIN_EXE_gpund-shim")).args(["gpu", "find"]).arg(&root).output().unwrap();
    let found: GpuSet = serde_json::from_slice(&said.stdout).unwrap();
    assert!(found.units.is_empty() && found.problem.as_ref().unwrap().contains("driver is not loaded"), "{found:?}");

    let (cuda, mut plain) = (Cuda::load(&root).unwrap(), Command::new("sleep").arg("600").spawn().unwrap());
    let pid = plain.id() as i32;
    let answers = || {
        let calls = [
            cuda.state(pid).map(drop),
            cuda.lock(pid, Duration::from_secs(1)),
            cuda.checkpoint(pid),
            cuda.restore(pid, &[]),
            cuda.unlock(pid),
        ];
        (cuda.restore_thread(pid).ok(), calls.map(|result| CudaError::code_of(&result.unwrap_err())))
    };
    let without_cuda = answers();
    plain.kill().and_then(|()| plain.wait()).unwrap();
    assert_eq!([without_cuda, answers()], [(Some(None), [Some(3); 5]), (Some(None), [Some(304); 5])]);
    assert_eq!(CudaError::code_of(&cuda.init().unwrap_err()), Some(100));
}
