//! Calls NVIDIA's libcuda, which is loaded at run time, and three functions of NVML that `nvml-wrapper` lacks.
//!
//! Types and layouts are those of `cuda.h` and `nvml.h`. A test compares the layouts of the former with that header.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::{CStr, CString, c_char, c_int, c_uint, c_void};
use std::fs::File;
use std::io::{self, Write};
use std::mem::{ManuallyDrop, offset_of};
use std::path::{Path, PathBuf};
use std::ptr::{null, null_mut};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use libloading::Library;

/// The errors that mean that a process does not use CUDA or has exited: `CUDA_ERROR_INVALID_VALUE`,
/// `CUDA_ERROR_NOT_INITIALIZED` and `CUDA_ERROR_OPERATING_SYSTEM`.
const NO_CUDA_ERRORS: [c_int; 3] = [1, 3, 304];

/// `CUDA_ERROR_OUT_OF_MEMORY`.
pub const OUT_OF_MEMORY: c_int = 2;

/// The number of 32-bit words that are copied from a GPU at once.
const CHUNK_WORDS: u64 = 1 << 20;

type Handle = *mut c_void;

#[repr(C)]
#[derive(Default)]
struct LockArgs {
    timeout_ms: c_uint,
    reserved: [u32; 15],
}

#[repr(C)]
struct GpuPair {
    old: [u8; 16],
    new: [u8; 16],
}

#[repr(C)]
struct RestoreArgs {
    pairs: *const GpuPair,
    count: c_uint,
    reserved: [u32; 13],
}

/// Returns the sizes and offsets of the checkpoint calls' structures, under their names in the header.
///
/// It exists for the test that compares them with `cuda.h`.
pub fn layout() -> [(&'static str, usize); 8] {
    [
        ("CUcheckpointLockArgs", size_of::<LockArgs>()),
        ("CUcheckpointLockArgs.timeoutMs", offset_of!(LockArgs, timeout_ms)),
        ("CUcheckpointGpuPair", size_of::<GpuPair>()),
        ("CUcheckpointGpuPair.oldUuid", offset_of!(GpuPair, old)),
        ("CUcheckpointGpuPair.newUuid", offset_of!(GpuPair, new)),
        ("CUcheckpointRestoreArgs", size_of::<RestoreArgs>()),
        ("CUcheckpointRestoreArgs.gpuPairs", offset_of!(RestoreArgs, pairs)),
        ("CUcheckpointRestoreArgs.gpuPairsCount", offset_of!(RestoreArgs, count)),
    ]
}

/// The checkpoint state of a process (`CUprocessState`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessState {
    /// The process can call CUDA.
    Running,
    /// The process's calls of CUDA block.
    Locked,
    /// The process has nothing on a GPU.
    Checkpointed,
    /// The driver has lost the process's state.
    Failed,
}

/// A call of libcuda has returned an error code.
#[derive(Debug, thiserror::Error)]
#[error("{call} returned {code} ({name})")]
pub struct CudaError {
    call: &'static str,
    /// The `CUresult`.
    pub code: c_int,
    name: String,
}

impl CudaError {
    /// Returns the `CUresult` if the error comes from a call of libcuda.
    pub fn code_of(error: &io::Error) -> Option<c_int> {
        Some(error.get_ref()?.downcast_ref::<Self>()?.code)
    }
}

/// Returns the end of a logged call's line: its duration in milliseconds, and `ok` or its error.
pub fn call_outcome<T>(started: Instant, result: &io::Result<T>) -> String {
    let duration_ms = started.elapsed().as_millis();
    match result {
        Ok(_) => format!("{duration_ms} ok\n"),
        Err(error) => format!("{duration_ms} {error}\n"),
    }
}

/// A file with a line for the first call of each function, and for each call that fails.
struct CallTrace {
    file: PathBuf,
    called: Mutex<BTreeSet<&'static str>>,
}

impl CallTrace {
    /// Opens the file anew each time, so that a checkpoint finds no descriptor of it.
    fn append(&self, text: &str) {
        if let Ok(mut file) = File::options().create(true).append(true).open(&self.file) {
            file.write_all(text.as_bytes()).log_err();
        }
    }

    /// Writes the function's name before its first call, which may never return. Returns whether this is that call.
    fn begin(&self, name: &'static str) -> bool {
        let is_first = self.called.lock().is_ok_and(|mut called| called.insert(name));
        if is_first {
            self.append(&format!("{name} "));
        }
        is_first
    }
}

/// Looks up a function of the library by its name and calls it. Each argument is written `value => type in the header`.
macro_rules! call {
    ($cuda:expr, $name:ident($($value:expr => $kind:ty),*)) => {{
        let is_first = $cuda.trace.as_ref().is_some_and(|trace| trace.begin(stringify!($name)));
        let started = Instant::now();
        // SAFETY: the types are those of the header, and each pointer is null or leads to a live value of the size that
        // it names.
        let code = unsafe {
            let function = $cuda.library.get::<unsafe extern "C" fn($($kind),*) -> c_int>(stringify!($name).as_bytes());
            function.map(|function| function($($value),*))
        };
        let result = $cuda.check(stringify!($name), code);
        match &$cuda.trace {
            Some(trace) if is_first => trace.append(&call_outcome(started, &result)),
            Some(trace) if result.is_err() => {
                trace.append(&format!("{} {}", stringify!($name), call_outcome(started, &result)));
            }
            _ => {}
        }
        result
    }};
}

/// The loaded libcuda. It is never unloaded, because it starts threads.
pub struct Cuda {
    library: ManuallyDrop<Library>,
    trace: Option<CallTrace>,
}

impl Cuda {
    /// Loads libcuda from the driver that is installed below `root`.
    pub fn load(root: &Path) -> io::Result<Self> {
        // SAFETY: this is the driver's library, whose initialisers are meant to run in any process.
        match unsafe { Library::new(library_path(root, "libcuda.so.1")) } {
            Ok(library) => Ok(Self { library: ManuallyDrop::new(library), trace: None }),
            Err(error) => Err(io::Error::other(format!("cannot load CUDA: {error}"))),
        }
    }

    /// From now on, appends a line to `file` for the first call of each function and for each call that fails.
    pub fn trace_into(&mut self, file: &Path) {
        self.trace = Some(CallTrace { file: file.to_owned(), called: Mutex::default() });
    }

    /// Converts the outcome of looking up and calling the function `call`.
    fn check(&self, call: &'static str, code: Result<c_int, libloading::Error>) -> io::Result<()> {
        let code = code.map_err(|_| io::Error::other(format!("libcuda has no {call}")))?;
        if code == 0 {
            return Ok(());
        }
        let mut name: *const c_char = null();
        // SAFETY: the type is the header's; the function leaves the pointer null, or sets it to a static string.
        let name = unsafe {
            let function =
                self.library.get::<unsafe extern "C" fn(c_int, *mut *const c_char) -> c_int>(b"cuGetErrorName");
            let is_known = function.is_ok_and(|function| function(code, &raw mut name) == 0) && !name.is_null();
            if is_known { CStr::from_ptr(name) } else { c"unknown" }
        };
        Err(io::Error::other(CudaError { call, code, name: name.to_string_lossy().into_owned() }))
    }

    /// Calls `cuInit`.
    pub fn init(&self) -> io::Result<()> {
        call!(self, cuInit(0 => c_uint))
    }

    /// Returns the id of the thread that does the driver's work in a process, or `None` if the process does not use
    /// CUDA.
    pub fn restore_thread(&self, pid: i32) -> io::Result<Option<i32>> {
        let mut thread = 0;
        match call!(self, cuCheckpointProcessGetRestoreThreadId(pid => c_int, &raw mut thread => *mut c_int)) {
            Err(error) if CudaError::code_of(&error).is_some_and(|code| NO_CUDA_ERRORS.contains(&code)) => Ok(None),
            other => other.map(|()| Some(thread)),
        }
    }

    pub fn state(&self, pid: i32) -> io::Result<ProcessState> {
        let mut state = 0;
        call!(self, cuCheckpointProcessGetState(pid => c_int, &raw mut state => *mut c_uint))?;
        Ok(match state {
            0 => ProcessState::Running,
            1 => ProcessState::Locked,
            2 => ProcessState::Checkpointed,
            _ => ProcessState::Failed,
        })
    }

    /// Waits up to `within` for a process's running CUDA calls to end, and blocks its later ones.
    pub fn lock(&self, pid: i32, within: Duration) -> io::Result<()> {
        // A timeout of 0 would mean no timeout.
        let mut args =
            LockArgs { timeout_ms: within.as_millis().clamp(1, u32::MAX.into()) as c_uint, ..LockArgs::default() };
        call!(self, cuCheckpointProcessLock(pid => c_int, &raw mut args => *mut LockArgs))
    }

    /// Moves a locked process's GPU memory into its main memory. After an error the process is lost.
    pub fn checkpoint(&self, pid: i32) -> io::Result<()> {
        call!(self, cuCheckpointProcessCheckpoint(pid => c_int, null_mut() => Handle))
    }

    /// Moves a process's GPU memory back. Each pair holds the UUIDs of an old GPU and of the GPU that replaces it.
    pub fn restore(&self, pid: i32, pairs: &[(&str, &str)]) -> io::Result<()> {
        let pairs = pairs.iter().map(|(old, new)| Ok(GpuPair { old: raw_uuid(old)?, new: raw_uuid(new)? }));
        let pairs = pairs.collect::<io::Result<Vec<_>>>()?;
        let first = if pairs.is_empty() { null() } else { pairs.as_ptr() };
        let mut args = RestoreArgs { pairs: first, count: pairs.len() as c_uint, reserved: [0; 13] };
        call!(self, cuCheckpointProcessRestore(pid => c_int, &raw mut args => *mut RestoreArgs))
    }

    /// Lets a locked process call CUDA again.
    pub fn unlock(&self, pid: i32) -> io::Result<()> {
        call!(self, cuCheckpointProcessUnlock(pid => c_int, null_mut() => Handle))
    }

    fn first_device(&self) -> io::Result<c_int> {
        let mut device = 0;
        call!(self, cuDeviceGet(&raw mut device => *mut c_int, 0 => c_int)).map(|()| device)
    }

    /// Returns the number of GPUs that this process sees, and the first one's UUID without its prefix and dashes.
    pub fn first_gpu(&self) -> io::Result<(i32, String)> {
        let device = self.first_device()?;
        let mut count = 0;
        let mut uuid = [0; 16];
        call!(self, cuDeviceGetCount(&raw mut count => *mut c_int))?;
        call!(self, cuDeviceGetUuid_v2(&raw mut uuid => *mut [u8; 16], device => c_int))?;
        Ok((count, super::text::to_hex(&uuid)))
    }

    /// Loads a kernel `name(u32 *words, u64 count, u32 seed)` on the first GPU, and allocates `words` words there for
    /// it. `ptx` must end with a NUL.
    pub fn prepare(&self, ptx: &str, name: &CStr, words: u64) -> io::Result<LoadedKernel<'_>> {
        let ptx = CStr::from_bytes_with_nul(ptx.as_bytes()).map_err(io::Error::other)?;
        let device = self.first_device()?;
        let mut context = null_mut();
        let mut module = null_mut();
        let mut work = LoadedKernel { cuda: self, kernel: null_mut(), memory: 0, words, chunk: null_mut() };
        call!(self, cuDevicePrimaryCtxRetain(&raw mut context => *mut Handle, device => c_int))?;
        call!(self, cuCtxSetCurrent(context => Handle))?;
        call!(self, cuMemAlloc_v2(&raw mut work.memory => *mut u64, words as usize * 4 => usize))?;
        call!(self, cuMemAllocHost_v2(&raw mut work.chunk => *mut *mut u32, CHUNK_WORDS as usize * 4 => usize))?;
        call!(self, cuModuleLoadData(&raw mut module => *mut Handle, ptx.as_ptr() => *const c_char))?;
        call!(self, cuModuleGetFunction(&raw mut work.kernel => *mut Handle, module => Handle, name.as_ptr() => *const c_char))?;
        Ok(work)
    }
}

/// A kernel and its GPU memory. Neither is freed before the process ends.
pub struct LoadedKernel<'a> {
    cuda: &'a Cuda,
    kernel: Handle,
    /// The address of the words on the GPU.
    memory: u64,
    words: u64,
    /// A buffer of [`CHUNK_WORDS`] words in pinned host memory.
    chunk: *mut u32,
}

impl LoadedKernel<'_> {
    /// Runs the kernel, with a thread for each word.
    pub fn launch(&mut self, mut seed: u32) -> io::Result<()> {
        const THREADS: c_uint = 256;
        let blocks = self.words.div_ceil(THREADS.into()) as c_uint;
        let mut arguments: [Handle; 3] =
            [(&raw mut self.memory).cast(), (&raw mut self.words).cast(), (&raw mut seed).cast()];
        call!(self.cuda, cuLaunchKernel(
            self.kernel => Handle, blocks => c_uint, 1 => c_uint, 1 => c_uint, THREADS => c_uint, 1 => c_uint, 1 => c_uint,
            0 => c_uint, null_mut() => Handle, arguments.as_mut_ptr() => *mut Handle, null_mut() => *mut Handle
        ))
    }

    /// Copies the next chunk of words from the GPU, beginning at index `from`.
    pub fn read(&mut self, from: u64) -> io::Result<&[u32]> {
        let count = self.words.saturating_sub(from).min(CHUNK_WORDS) as usize;
        call!(self.cuda, cuMemcpyDtoH_v2(self.chunk => *mut u32, self.memory + from * 4 => u64, count * 4 => usize))?;
        // SAFETY: the chunk has room for `count` words, they were just written, and nothing writes it while `self` is
        // borrowed.
        Ok(unsafe { std::slice::from_raw_parts(self.chunk, count) })
    }
}

/// Parses a UUID in NVML's form `GPU-01234567-89ab-...`.
pub fn raw_uuid(text: &str) -> io::Result<[u8; 16]> {
    let digits = text.trim_start_matches("GPU-").trim_start_matches("MIG-").replace('-', "");
    u128::from_str_radix(&digits, 16)
        .map(u128::to_be_bytes)
        .map_err(|_| io::Error::other(format!("{text} is not a UUID")))
}

/// Returns the folder of the libcuda that this process has loaded, with all links resolved.
///
/// The driver's libraries are copied from there for jobs that cannot see the machine's own.
pub fn loaded_library_folder() -> Option<PathBuf> {
    let maps = std::fs::read_to_string("/proc/self/maps").ok()?;
    let line = maps.lines().find(|line| line.contains("/libcuda.so"))?;
    Some(Path::new(&line[line.find('/')?..]).parent()?.to_owned())
}

/// Forks a child that only sleeps. It imitates a data loader's worker, which inherits the GPU but never uses it.
pub fn fork_idle_child() -> io::Result<()> {
    // SAFETY: the child only sleeps, which is safe after a fork.
    if unsafe { nix::unistd::fork() }?.is_child() {
        loop {
            nix::unistd::pause();
        }
    }
    Ok(())
}

/// Returns the ids of a MIG device's GPU instance and compute instance.
pub fn mig_ids(instance: &nvml_wrapper::Device<'_>) -> io::Result<(u32, u32)> {
    let library = instance.nvml().lib();
    let getters = [&library.nvmlDeviceGetGpuInstanceId, &library.nvmlDeviceGetComputeInstanceId];
    let [gpu_instance, compute_instance] = getters.map(|getter| {
        let getter = getter.as_ref().ok()?;
        let mut id = 0;
        // SAFETY: the handle is alive, and the pointer is that of a live number.
        let code = unsafe { getter(instance.handle(), &raw mut id) };
        (code == 0).then_some(id)
    });
    gpu_instance.zip(compute_instance).ok_or_else(|| io::Error::other("cannot read the ids of a MIG instance"))
}

/// `nvmlSetMemoryLimits_v1_t`. The limits are in bytes.
#[repr(C)]
struct MemoryLimits {
    cgroup: *const c_char,
    soft: u64,
    hard: u64,
}

/// Makes the driver refuse allocations beyond `bytes` to the processes in the folder `cgroup`, until that is removed.
/// `root` is the one from which the GPU's NVML was loaded.
pub fn limit_memory(root: &Path, gpu: &nvml_wrapper::Device<'_>, cgroup: &Path, bytes: u64) -> io::Result<()> {
    type SetLimits = unsafe extern "C" fn(*mut c_void, *mut MemoryLimits) -> c_uint;
    // SAFETY: the library is loaded already, so none of its code runs.
    let library = unsafe { Library::new(library_path(root, "libnvidia-ml.so.1")) }.map_err(io::Error::other)?;
    // SAFETY: the type is that of `nvml.h`.
    let Ok(set_limits) = (unsafe { library.get::<SetLimits>(b"nvmlDeviceSetMemoryLimits_v1\0") }) else {
        return Err(io::Error::other("it is older than 615"));
    };
    let cgroup = CString::new(cgroup.as_os_str().as_encoded_bytes())?;
    // A soft limit is a reservation in the parent groups, which would outlive a job whose supervisor dies.
    let mut limits = MemoryLimits { cgroup: cgroup.as_ptr(), soft: 0, hard: bytes };
    // SAFETY: the handle, the structure and its text are alive.
    let code = unsafe { set_limits(gpu.handle().cast(), &raw mut limits) };
    nvml_wrapper::error::nvml_try(code).map_err(io::Error::other)
}

/// Returns the path from which to load one of NVIDIA's libraries. For the machine's own `/` that is the bare name,
/// which the dynamic linker resolves. A root that has no folder for libraries holds them itself.
pub fn library_path(root: &Path, name: &str) -> PathBuf {
    if root == Path::new("/") {
        return name.into();
    }
    let candidates = library_folders().map(|folder| root.join(folder).join(name));
    candidates.into_iter().find(|path| path.exists()).unwrap_or_else(|| root.join(name))
}

/// Returns the folders in which distributions keep libraries, relative to `/`.
pub fn library_folders() -> [String; 3] {
    [format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH), "usr/lib64".to_owned(), "usr/lib".to_owned()]
}
