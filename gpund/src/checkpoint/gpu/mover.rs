//! The mover: the child process that calls the GPU's driver to take a job off its GPUs, or to put it on again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;

use super::obstacle::{self, GpuHolder, GpuWorkload, ManagedMemory, is_stopped};
use super::ptrace_stop::{detach_from_gpus, stop_and_thaw};
use super::{
    MoveRecord, MoveStage, STAYS_VARIABLE, callers_time, driver_share, find_holders, is_off, log_file, memory,
    pair_gpus, record_file,
};
use crate::checkpoint::handlers::{self, dies_of, read_status};
use crate::checkpoint::saving::dump::{RETRY_INTERVAL, freeze, has_own_files};
use crate::checkpoint::{DumpPurpose, saving::handover, saving::timing};
use crate::container::gpus::kept_libraries;
use crate::gpu::{Sampler, account, nvidia};
use crate::launch::entry::JobEntry;
use crate::launch::error::Shortage;
use crate::launch::folder::{JobDir, read_json};
use crate::launch::gpus::{GpuSet, JobGpus, SavePermit};
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::cuda::{self, Cuda, CudaError, ProcessState};
use crate::sys::{Linux, ProcessHandle};

/// The longest wait for a program's CUDA calls to end if the job runs on. A drain that comes meanwhile has to wait too.
const PERIODIC_LOCK_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest wait for other jobs to free the machine's memory. The streams of the job's steps are paused meanwhile.
const TURN_TIMEOUT: Duration = Duration::from_secs(120);

/// The time between two looks at memory that is short.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The id of the driver's restore thread in each process that uses CUDA, by pid.
type RestoreThreads = BTreeMap<i32, i32>;

/// The time and the purpose of the dump for which a job is taken off its GPUs.
struct DumpTerms {
    purpose: DumpPurpose,
    started: Instant,
    time: Duration,
}

impl DumpTerms {
    fn from_environment() -> Self {
        let stays = std::env::var_os(STAYS_VARIABLE).is_some();
        let purpose = if stays { DumpPurpose::Periodic } else { DumpPurpose::Leaving };
        Self { purpose, started: Instant::now(), time: callers_time().unwrap_or_default() }
    }

    fn time_left(&self) -> Duration {
        self.time.saturating_sub(self.started.elapsed())
    }

    fn driver_time_left(&self) -> Duration {
        driver_share(self.time).saturating_sub(self.started.elapsed())
    }

    fn lock_timeout(&self) -> Duration {
        let timeout = self.driver_time_left() / 3;
        if self.purpose == DumpPurpose::Periodic { timeout.min(PERIODIC_LOCK_TIMEOUT) } else { timeout }
    }
}

/// A move that has passed all checks.
struct MovePlan {
    /// All processes that hold the job's GPUs.
    pids: Vec<i32>,
    threads: RestoreThreads,
    record: MoveRecord,
}

pub(super) struct Mover<'a> {
    dir: &'a JobDir,
    spec: LaunchSpec,
    given: JobGpus,
    /// The job's GPUs, with the root from which the libraries of their driver are loaded.
    driver: GpuSet,
    cgroups: Cgroups,
    cuda: Cuda,
    /// The log is also the movers' lock: one that was killed may still be in the driver, and hold threads.
    log: File,
}

impl<'a> Mover<'a> {
    /// Loads the driver and does `work`. If that fails while the job is off its GPUs, the job is frozen before this
    /// process exits and so releases its threads.
    pub(super) fn run(dir: &'a JobDir, work: impl FnOnce(&Self) -> io::Result<()>) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(log_file(dir))?;
        log.lock()?;
        let has_open_line = fs::read(log_file(dir))?.last().is_some_and(|byte| *byte != b'\n');
        let spec = dir.read_launch()?;
        let given = spec.gpus.clone().ok_or_else(|| io::Error::other("it has no GPU"))?;
        let driver = driver_of_job(&spec, &given.found);
        let cuda = Cuda::load(&driver.root)?;
        let cgroups = Cgroups::detect(&Linux)?;
        let mover = Self { dir, spec, given, driver, cgroups, cuda, log };
        if has_open_line {
            mover.write_log("- did not return\n");
        }
        let result = work(&mover);
        if result.is_err() && is_off(dir) {
            mover.freeze().warn_err("cannot freeze the job again");
        }
        result
    }

    fn freeze(&self) -> io::Result<()> {
        freeze(&self.cgroups, &self.spec.cgroup())
    }

    fn members(&self) -> Vec<i32> {
        self.cgroups.processes(&Linux, &self.spec.cgroup())
    }

    fn permit(&self) -> io::Result<SavePermit> {
        self.given.permit.clone().map_err(io::Error::other)
    }

    /// Appends to the log. A full disk must not keep the job off its GPUs, so errors are ignored.
    fn write_log(&self, text: &str) {
        (&self.log).write_all(text.as_bytes()).log_err();
    }

    /// Calls the driver, and logs the call's name, duration and result. The name comes first, in case the call hangs.
    fn call<T>(&self, name: &str, call: impl FnOnce(&Cuda) -> io::Result<T>) -> io::Result<T> {
        self.write_log(&format!("{name} "));
        let started = Instant::now();
        let result = call(&self.cuda);
        self.write_log(&cuda::call_outcome(started, &result));
        result
    }

    /// Returns the restore threads of those of these processes that use CUDA.
    fn find_restore_threads(&self, pids: impl Iterator<Item = i32>) -> io::Result<RestoreThreads> {
        let mut threads = RestoreThreads::new();
        for pid in pids {
            if let Some(thread) = self.call("GetRestoreThreadId", |cuda| cuda.restore_thread(pid))? {
                threads.insert(pid, thread);
            }
        }
        Ok(threads)
    }

    /// Holds all threads of these processes except the restore threads, and thaws the job.
    fn stop_and_thaw(&self, pids: &[i32], threads: &RestoreThreads) -> io::Result<()> {
        let free_threads: Vec<i32> = threads.values().copied().collect();
        stop_and_thaw(&self.cgroups, &self.spec.cgroup(), pids, &free_threads)
    }

    /// Takes the job off its GPUs, and leaves it frozen.
    pub(super) fn take_off(&self) -> io::Result<()> {
        let terms = DumpTerms::from_environment();
        if is_off(self.dir) {
            // An earlier mover did not finish.
            self.put_on(Duration::ZERO)?;
        }
        // The job may be suspended, but the driver needs it running.
        self.cgroups.freeze(&Linux, &self.spec.cgroup(), false)?;
        let MovePlan { pids, threads, mut record } = self.begin_in_turn(&terms)?;
        self.raise_limits(&record.limits, record.gpu_bytes())?;
        for &pid in threads.keys() {
            self.call("Lock", |cuda| cuda.lock(pid, terms.lock_timeout()))?;
        }
        self.freeze()?;
        self.stop_and_thaw(&pids, &threads)?;

        record.enter(MoveStage::Copying, self.dir)?;
        for &pid in threads.keys() {
            self.copy_to_host(pid)?;
        }

        // Forked processes are inspected again, because only now can their descriptors and mappings not change.
        for &pid in pids.iter().filter(|pid| !threads.contains_key(pid)) {
            if let Some(forked) = GpuHolder::inspect(pid, &self.given.found) {
                record.enter(MoveStage::Detaching, self.dir)?;
                detach_from_gpus(&forked)?;
            }
        }
        record.enter(MoveStage::Off, self.dir)?;
        self.freeze()?;
        // A process may have opened a GPU since the move was planned. NVML is not asked, because it can be late.
        record.is_vacated = find_holders(&self.cgroups, &self.spec, &self.given.found).is_empty();
        record.enter(MoveStage::Off, self.dir)
    }

    /// Lets all processes except the CUDA programs run between two tries of a dump.
    pub(super) fn thaw_briefly(&self) -> io::Result<()> {
        let record: MoveRecord = read_json(&record_file(self.dir))?;
        self.cgroups.freeze_and_wait(&Linux, &self.spec.cgroup())?;
        let mut programs = self.members();
        programs.retain(|pid| pid_in_job(*pid).is_some_and(|job_pid| record.programs.contains(&job_pid)));
        self.stop_and_thaw(&programs, &RestoreThreads::new())?;
        std::thread::sleep(RETRY_INTERVAL);
        self.freeze()
    }

    /// Plans the move, and enters its first stage once the machine has the memory for it. The job runs while it waits
    /// for other jobs to free theirs.
    fn begin_in_turn(&self, terms: &DumpTerms) -> io::Result<MovePlan> {
        loop {
            let mut plan = self.plan(terms)?;
            let claim = memory::claim_host_memory(self.dir, &self.spec, &mut plan.record, MoveStage::Locking)?;
            let Err(mut lack) = claim else { return Ok(plan) };
            loop {
                // A job that waits in vain keeps half of the time to save its own work.
                let is_late = terms.started.elapsed() > TURN_TIMEOUT.min(terms.time / 2)
                    || handover::leaving_deadline(self.dir).is_some();
                if !lack.ends_with_other_moves || is_late {
                    return Err(lack.into());
                }
                std::thread::sleep(POLL_INTERVAL);
                let Err(still) = memory::check_host_memory(&self.spec, plan.record.gpu_bytes(), 0) else { break };
                lack = still;
            }
        }
    }

    /// Inspects the job, and fails with a reason if its move is not tried.
    fn plan(&self, terms: &DumpTerms) -> io::Result<MovePlan> {
        let units = &self.given.found.units;
        let group = self.spec.cgroup();
        let holders = find_holders(&self.cgroups, &self.spec, &self.given.found);
        let pids: Vec<i32> = holders.iter().map(|holder| holder.pid).collect();
        let threads =
            self.find_restore_threads(holders.iter().filter(|holder| !holder.is_nvidia_smi).map(|holder| holder.pid))?;
        let samples = Sampler::open(&self.driver)?.sample();
        let members = self.members();
        let used_bytes: Vec<u64> =
            samples.iter().map(|sample| account::job_share(sample, &members).memory.0 << 20).collect();
        let used_gpus = samples.iter().zip(&used_bytes).filter(|(_, bytes)| **bytes > 0);
        let record = MoveRecord {
            stage: MoveStage::Locking,
            programs: threads.keys().filter_map(|pid| pid_in_job(*pid)).collect(),
            stopped: members.iter().filter(|pid| is_stopped(**pid)).filter_map(|pid| pid_in_job(*pid)).collect(),
            chip: units.first().map(|unit| unit.chip.clone()).unwrap_or_default(),
            gpus: units.iter().map(|unit| unit.uuid.clone()).zip(used_bytes.iter().copied()).collect(),
            limits: self.cgroups.memory_limits(&Linux, &group),
            spare_mib: used_gpus.filter_map(|(sample, _)| sample.free_mib).min().unwrap_or(0),
            arriving_bytes: 0,
            is_vacated: false,
        };

        let (with_cuda, without_cuda): (Vec<&GpuHolder>, Vec<&GpuHolder>) =
            holders.iter().partition(|holder| threads.contains_key(&holder.pid));
        let forked = without_cuda.iter().filter(|holder| holder.has_inherited_from(&with_cuda)).count();
        let with_gpu_memory =
            threads.keys().filter(|pid| samples.iter().any(|sample| account::job_share(sample, &[**pid]).memory.0 > 0));
        let mut gpu_processes = samples.iter().flat_map(|sample| sample.processes.iter().flatten());
        let workload = GpuWorkload {
            programs: with_gpu_memory.count(),
            forked,
            monitors: without_cuda.len() - forked,
            gpus: used_bytes.iter().filter(|bytes| **bytes > 0).count(),
            bytes: record.gpu_bytes(),
            draws: gpu_processes.any(|(pid, process)| process.draws && members.contains(pid)),
            managed: self.judge_managed_memory(&holders),
            purpose: terms.purpose,
            time: terms.driver_time_left(),
        };
        let permit = self.permit()?;
        if let Some(why) = holders.iter().find_map(|holder| holder.obstacle) {
            return Err(io::Error::other(why));
        }
        workload.check(permit).map_err(io::Error::other)?;
        let dump_bytes = self.cgroups.anonymous_bytes(&Linux, &group).saturating_add(workload.bytes);
        let disk_time = terms.time_left().saturating_sub(obstacle::copy_time(workload.bytes, permit));
        timing::check_write_time(self.dir, &self.spec, dump_bytes, disk_time).map_err(io::Error::other)?;
        Ok(MovePlan { pids, threads, record })
    }

    fn judge_managed_memory(&self, holders: &[GpuHolder]) -> ManagedMemory {
        if !holders.iter().any(|holder| holder.seems_managed) {
            return ManagedMemory::Unlikely;
        }
        // A session can be saved without its GPU programs.
        if self.spec.moves.session || holders.iter().any(|holder| obstacle::heeds_warnings(&read_status(holder.pid))) {
            return ManagedMemory::LikelyWithFallback;
        }
        ManagedMemory::Likely
    }

    /// Raises the job's memory limits. The GPU's memory is copied into the job's own, and must not count against them.
    fn raise_limits(&self, limits: &[(String, u64)], gpu_bytes: u64) -> io::Result<()> {
        for (group, bytes) in limits {
            self.cgroups.set_memory(&Linux, group, bytes.saturating_add(memory::host_bytes_for(gpu_bytes)))?;
        }
        Ok(())
    }

    /// Moves the GPU memory of the programs that `signal` will kill into their own, if there is time and room for it.
    pub(super) fn park(&self, signal: i32, within: Duration) -> io::Result<()> {
        let holders = find_holders(&self.cgroups, &self.spec, &self.given.found);
        let victims =
            holders.iter().filter(|holder| holder.obstacle.is_none() && !holder.seems_managed).map(|holder| holder.pid);
        let threads = self.find_restore_threads(victims.filter(|pid| dies_of(&read_status(*pid), signal)))?;
        let pids: Vec<i32> = threads.into_keys().collect();
        if pids.is_empty() {
            return Ok(());
        }
        let samples = Sampler::open(&self.driver)?.sample();
        let gpu_bytes: u64 = samples.iter().map(|sample| account::job_share(sample, &pids).memory.0 << 20).sum();
        obstacle::check_copy_time(gpu_bytes, self.permit()?, driver_share(within)).map_err(io::Error::other)?;
        memory::check_host_memory(&self.spec, gpu_bytes, 0)?;
        self.raise_limits(&self.cgroups.memory_limits(&Linux, &self.spec.cgroup()), gpu_bytes)?;
        for &pid in &pids {
            self.call("Lock", |cuda| cuda.lock(pid, within / 5))?;
        }
        for &pid in &pids {
            self.copy_to_host(pid)?;
        }
        Ok(())
    }

    fn copy_to_host(&self, pid: i32) -> io::Result<()> {
        if let Err(error) = self.call("Checkpoint", |cuda| cuda.checkpoint(pid)) {
            let why = format!("{error}; the driver cannot save managed memory, or memory that is shared by cuIpc");
            return Err(io::Error::other(why));
        }
        if self.call("GetState", |cuda| cuda.state(pid))? != ProcessState::Checkpointed {
            return Err(io::Error::other("the GPU driver did not save its program"));
        }
        Ok(())
    }

    /// Puts the job back on its GPUs from whichever stage its record shows. It runs on when this process exits.
    /// `patience` is the longest wait for memory on the GPUs.
    pub(super) fn put_on(&self, patience: Duration) -> io::Result<()> {
        let record: MoveRecord = read_json(&record_file(self.dir))?;
        if record.stage == MoveStage::Detaching {
            return Err(io::Error::other("one of its forked processes was damaged while being detached from the GPU"));
        }
        let group = self.spec.cgroup();
        self.cgroups.freeze_and_wait(&Linux, &group)?;
        if record.stage != MoveStage::Locking {
            self.wait_for_gpu_memory(&record, patience)?;
        }
        let host_pids: BTreeMap<i32, i32> =
            self.members().into_iter().filter_map(|pid| Some((pid_in_job(pid)?, pid))).collect();
        let threads =
            self.find_restore_threads(record.programs.iter().filter_map(|pid| host_pids.get(pid).copied()))?;
        if record.stage != MoveStage::Locking {
            if threads.len() < record.programs.len() {
                return Err(io::Error::other("its GPU program exited while it was off the GPU"));
            }
            self.call("Init", Cuda::init)?;
        }
        // The job's other processes are about to run, and may change its private folders.
        if !has_own_files(self.dir) {
            handover::forget_whole_dump(self.dir)?;
        }
        let pids: Vec<i32> = threads.keys().copied().collect();
        if record.stage == MoveStage::Arriving {
            self.restore_before_others_run(&pids, &threads, &record)?;
        } else {
            self.stop_and_thaw(&pids, &threads)?;
            self.restore_programs(&pids, &record)?;
        }
        for (group, bytes) in &record.limits {
            // The group of a step may have been removed.
            if let Err(error) = self.cgroups.lower_memory(&Linux, group, *bytes) {
                self.write_log(&format!("cannot restore the memory limit of {group}: {error}\n"));
            }
        }
        fs::remove_file(record_file(self.dir))
    }

    /// Puts the programs of a frozen job that CRIU has left stopped on their GPUs, and only then continues its other
    /// processes. After a failure the job is frozen and has done no work, so its checkpoint still holds all of it.
    fn restore_before_others_run(&self, pids: &[i32], threads: &RestoreThreads, record: &MoveRecord) -> io::Result<()> {
        for &pid in pids {
            ProcessHandle::open(pid)?.signal(libc::SIGCONT)?;
        }
        let restored = self.stop_and_thaw(pids, threads).and_then(|()| self.restore_programs(pids, record));
        let frozen = self.cgroups.freeze_and_wait(&Linux, &self.spec.cgroup());
        restored.and(frozen)?;
        // The processes are continued while frozen, so that no parent notices.
        for pid in self.members() {
            let stays_stopped = pid_in_job(pid).is_some_and(|job_pid| record.stopped.contains(&job_pid));
            if !stays_stopped && !pids.contains(&pid) {
                ProcessHandle::open(pid)?.signal(libc::SIGCONT)?;
            }
        }
        self.cgroups.freeze(&Linux, &self.spec.cgroup(), false)
    }

    /// Copies the memory of the held programs back to the GPUs, and unlocks them. Each may be in another state.
    fn restore_programs(&self, pids: &[i32], record: &MoveRecord) -> io::Result<()> {
        let mut states = Vec::new();
        for &pid in pids {
            states.push(self.call("GetState", |cuda| cuda.state(pid))?);
        }
        if states.contains(&ProcessState::Failed) {
            return Err(io::Error::other("the GPU driver has lost its program"));
        }
        let pairs = self.gpu_pairs(record);
        for (&pid, state) in pids.iter().zip(&states) {
            if *state == ProcessState::Checkpointed {
                self.copy_to_gpus(pid, &pairs)?;
            }
        }
        for (&pid, state) in pids.iter().zip(&states) {
            if matches!(state, ProcessState::Checkpointed | ProcessState::Locked) {
                self.call("Unlock", |cuda| cuda.unlock(pid))?;
            }
        }
        Ok(())
    }

    fn gpu_pairs<'b>(&'b self, record: &'b MoveRecord) -> Vec<(&'b str, &'b str)> {
        let old_uuids: Vec<&str> = record.gpus.iter().map(|(uuid, _)| uuid.as_str()).collect();
        let new_uuids: Vec<&str> = self.given.found.units.iter().map(|unit| unit.uuid.as_str()).collect();
        pair_gpus(&old_uuids, &new_uuids)
    }

    fn copy_to_gpus(&self, pid: i32, pairs: &[(&str, &str)]) -> io::Result<()> {
        // Without this file the program is merely not parked before it is killed.
        fs::write(self.dir.entry(JobEntry::GpusRestored), "").log_err();
        match self.call("Restore", |cuda| cuda.restore(pid, pairs)) {
            Err(error) if CudaError::code_of(&error) == Some(cuda::OUT_OF_MEMORY) => {
                Err(Shortage(format!("its GPU has too little free memory: {error}")).into())
            }
            other => other,
        }
    }

    /// Waits until others leave enough memory on each of the job's GPUs, because the driver allows only one try to
    /// restore. Fails with a [`Shortage`] after `patience`.
    fn wait_for_gpu_memory(&self, record: &MoveRecord, patience: Duration) -> io::Result<()> {
        // Without NVML, the one try is still the job's best chance.
        let Ok(sampler) = Sampler::open(&self.driver) else { return Ok(()) };
        let started = Instant::now();
        loop {
            match self.check_gpu_memory(&sampler, record) {
                Err(_) if started.elapsed() < patience => std::thread::sleep(POLL_INTERVAL),
                result => return Ok(result?),
            }
        }
    }

    fn check_gpu_memory(&self, sampler: &Sampler<'_>, record: &MoveRecord) -> Result<(), Shortage> {
        let members = self.members();
        let pairs = self.gpu_pairs(record);
        for (unit, sample) in self.given.found.units.iter().zip(sampler.sample()) {
            let old_uuid = pairs.iter().find(|(_, new)| *new == unit.uuid).map_or(unit.uuid.as_str(), |(old, _)| *old);
            let Some((_, bytes)) = record.gpus.iter().find(|(uuid, _)| uuid == old_uuid) else { continue };
            let Some(free_mib) = sample.free_mib else { continue };
            // An earlier mover may have left some of the job's memory on the GPU.
            let own_mib = account::job_share(&sample, &members).memory.0;
            memory::check_gpu_memory(bytes >> 20, record.spare_mib, free_mib + own_mib)?;
        }
        Ok(())
    }
}

/// Returns the job's GPUs with a root that has the libraries of the running driver. After an upgrade without a reboot,
/// the machine's own do not match the kernel module, and only the node's copy does.
fn driver_of_job(spec: &LaunchSpec, found: &GpuSet) -> GpuSet {
    let mut driver = found.clone();
    if nvidia::is_driver_replaced(found)
        && let Some(copy) = kept_libraries(spec)
    {
        driver.root = copy;
    }
    driver
}

/// Translates a pid of the machine into the job's PID namespace.
pub(in crate::checkpoint) fn pid_in_job(pid: i32) -> Option<i32> {
    handlers::pid_in_job(&read_status(pid))
}
