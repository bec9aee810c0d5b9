//! Freezes a job and has CRIU write the images of its processes.

use std::fmt::Display;
use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use gpun_core::savable::WHY_OWN_NAMESPACES;
use gpun_disk::{Claim, Need};
use gpun_host::log::Discard as _;
use gpun_init::Order;
use gpun_node::supervisor::{DumpTries, FailedTry, NextTry};
use nix::sys::signal::{SIGKILL, killpg};
use nix::unistd::Pid;

use super::timing::DumpSize;
use super::unsavable::ObstacleRemover;
use crate::checkpoint::files::{databases, held::OpenFiles, listings, view::ContainerView, walks};
use crate::checkpoint::gpu::MoveError;
use crate::checkpoint::stages::{Stage, StageTimer, Volume};
use crate::checkpoint::vault::{file_images, received};
use crate::checkpoint::{
    DumpPurpose, IMAGES_FOLDER, criu, files::overlay_watches, gpu, memory::page_server, notes, restoring::masks,
    restoring::mounts, room, saving::fallback, saving::handover, saving::in_depot, saving::sizes, saving::swrk,
    saving::timing, saving::vault_room,
};
use crate::container::{bundle, direct, image};
use crate::launch::attempts::read_record;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::step::away::{self, PausedSteps};
use crate::step::record::StepFiles;
use crate::step::x11;
use crate::sys::cgroup::Cgroups;
use crate::sys::process::{hold_init, is_in_vfork};
use crate::sys::{self, Linux, ProcessHandle, Sys};

/// How long the job runs between two tries.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long one try looks for a moment at which no process is in `vfork`.
const VFORK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long process 1 may take to make itself inspectable.
const OPEN_INIT_TIMEOUT: Duration = Duration::from_millis(200);

/// Freezes a job and dumps it. The job stays frozen, and its steps are paused until the returned value is dropped.
///
/// `stays` says that the job will run on. Its dump then leaves room in the vault for jobs that have to leave.
///
/// # Errors
/// The message tells the job's user why it cannot be saved. The caller must resume the job with `resume_after_dump`.
pub fn dump(dir: &JobDir, within: Duration, stays: bool) -> io::Result<PausedSteps> {
    let purpose = if stays { DumpPurpose::Periodic } else { DumpPurpose::Leaving };
    let spec = dir.read_launch()?;
    let deadline = Instant::now() + dump_time(within);
    let vacates = !stays && read_record(dir).is_some_and(|record| record.done.disk_eviction.is_some());
    let claim = room::dump_claim(dir, &spec, if vacates { Need::Vacate } else { crate::checkpoint::need_of(purpose) });
    let dump_and_claim = || -> io::Result<PausedSteps> {
        let paused_steps = dump_into(&claim, dir, dump_time(within), purpose)?;
        if !stays {
            claim.reserve(0)?;
            vault_room::claim_before_kill(dir, &spec, deadline)?;
        }
        Ok(paused_steps)
    };
    let paused_steps = dump_and_claim().inspect_err(|_| discard_failed_dump(dir))?;
    // The mark matters only if the eviction is withdrawn while the job is off its GPUs.
    handover::mark_whole(dir).warn_err("cannot mark the dump as complete");
    Ok(paused_steps)
}

/// Returns how much of a grace period its dump may take. The node kills the job when the grace is over, so a dump that
/// is too slow is abandoned just before, while it can still say why.
pub(crate) fn dump_time(grace: Duration) -> Duration {
    grace.saturating_sub((grace / 10).min(Duration::from_millis(500)))
}

/// Returns the folder into which a periodic checkpoint copies the job's private folders.
pub(crate) fn copy_folder(dir: &JobDir) -> PathBuf {
    dir.checkpoint().join("all")
}

/// Returns whether the dump lies with a complete copy of the private folders. It then stays usable if the job runs.
pub(crate) fn has_own_files(dir: &JobDir) -> bool {
    copy_folder(dir).join(IMAGES_FOLDER).is_dir()
}

/// Frees the disk space of a dump that has failed. CRIU's log stays.
pub(crate) fn discard_failed_dump(dir: &JobDir) {
    fallback::unmark(&copy_folder(dir)).log_err();
    for folder in [dir.images(), copy_folder(dir)] {
        // The next dump removes whatever is left.
        sys::tree::remove(&folder).warn_err("cannot remove a failed dump");
    }
}

/// Checks that the job can be saved, enlarges `claim` for its dump, pauses the job's steps and dumps it.
pub(crate) fn dump_into(
    claim: &Claim,
    dir: &JobDir,
    within: Duration,
    purpose: DumpPurpose,
) -> io::Result<PausedSteps> {
    let timer = StageTimer::start();
    let deadline = Instant::now() + within;
    let is_periodic = purpose == DumpPurpose::Periodic;
    let spec = dir.read_launch()?;
    let criu = spec.means.criu.as_ref().ok_or_else(|| cannot_save("CRIU is not installed on this node"))?;
    if spec.moves.nodes > 1 {
        return Err(cannot_save("it runs on several nodes"));
    }
    if let Some(why) = image::why_unsavable(dir, &spec).or_else(crate::sys::processor::why_unsavable) {
        return Err(cannot_save(why));
    }
    // A controller of an earlier version would not restore such a job.
    if spec.hold && spec.moves.nodes == 0 {
        return Err(cannot_save("its srun or salloc runs outside the job"));
    }
    let cgroups = Cgroups::detect(&Linux)?;
    let mut obstacles = ObstacleRemover::new(dir, &spec, &cgroups, purpose)?;
    // A job that stays neither has its steps paused nor loses an older checkpoint for a dump that is bound to fail.
    if !obstacles.may_harm() && !obstacles.processes_in_other_namespaces()?.is_empty() {
        return Err(cannot_save(WHY_OWN_NAMESPACES));
    }
    // Unlike a periodic checkpoint, a save to make room is not the user's choice.
    if !is_periodic
        && !obstacles.may_harm()
        && let Some(risk) = gpu::find_risk(&cgroups, &spec)
    {
        return Err(cannot_save(risk));
    }
    if spec.resume.is_some() {
        make_init_inspectable(dir, spec.identity.uid).map_err(cannot_save)?;
    }

    let memory_bytes = cgroups.anonymous_bytes(&Linux, &spec.cgroup());
    // A job that leaves is killed before its private folders are stored, so they need no copy.
    let copy_bytes = if is_periodic { sizes::copy_bytes(dir) } else { 0 };
    let total_bytes = memory_bytes.saturating_add(copy_bytes);
    let time_left = deadline.saturating_duration_since(Instant::now());
    timing::check_write_time(dir, &spec, memory_bytes, time_left).map_err(cannot_save)?;
    reserve_disk(claim, dir, total_bytes)?;
    vault_room::check_before_dump(dir, &spec, purpose, memory_bytes)?;
    if is_periodic {
        in_depot::make_room(dir, &spec, total_bytes).map_err(cannot_save)?;
    } else if in_depot::uses_depot(&spec) && may_stay(dir) {
        in_depot::make_room(dir, &spec, memory_bytes.saturating_add(sizes::private_bytes(dir))).map_err(cannot_save)?;
    }

    await_restorable_files(dir, &spec, &cgroups, deadline)?;
    obstacles.end_processes_in_other_namespaces()?;
    x11::announce_dump(dir, purpose == DumpPurpose::Leaving)?;
    // The steps of a suspended job have to run in order to get ready for the dump.
    if !is_periodic && !StepFiles::begun_steps(dir.path()).is_empty() {
        cgroups.freeze(&Linux, &spec.cgroup(), false)?;
    }
    let mut paused_steps =
        PausedSteps::begin_or(dir, |step, files, error| obstacles.end_stuck_step(step, files, error))
            .map_err(cannot_save)?;
    handover::mark_under_way(dir)?;
    let dumper = Dumper { dir, spec: &spec, cgroups: &cgroups, criu, claim, copy_bytes, purpose, deadline };
    dumper.dump_with_retries(&mut paused_steps, &mut obstacles)?;
    timer.record(&spec, Stage::Dump, Volume { bytes: image_bytes(dir)?, transferred_bytes: written_bytes(dir)? });
    Ok(paused_steps)
}

/// Gives the running job a moment to finish its listings. Fails if it could not continue from its dump, so that it
/// keeps its earlier checkpoint, or gets its signals if it has to leave.
fn await_restorable_files(dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups, deadline: Instant) -> io::Result<()> {
    let view = ContainerView::read(dir, spec)?;
    let pids = || cgroups.processes(&Linux, &spec.cgroup());
    listings::wait_for_ends(&pids, &view, deadline);
    if spec.moves.session {
        return Ok(());
    }
    if let Some(program) = walks::find(&pids()) {
        return Err(cannot_save(walks::explain(program)));
    }
    // The scan of a running job may fail. The frozen one is checked again.
    if let Ok(open) = OpenFiles::scan(&pids(), 0, &view)
        && let Some(database) = databases::find(&open, &view, spec).first()
    {
        return Err(cannot_save(databases::explain(database)));
    }
    Ok(())
}

/// Returns whether the job leaves only to sleep or to return to an earlier node, which is not worth a risk to its work.
fn may_stay(dir: &JobDir) -> bool {
    read_record(dir).is_some_and(|record| record.wish.returns && !record.done.stays)
}

/// Claims disk space for a dump, in place of an earlier one. One that is set aside must not take the room that this one
/// needs, also in a vault on the same disk.
fn reserve_disk(claim: &Claim, dir: &JobDir, bytes: u64) -> io::Result<()> {
    discard_failed_dump(dir);
    if fallback::exists(dir) && claim.room()? < bytes.saturating_mul(2) {
        fallback::discard(dir);
    }
    claim.reserve(bytes).map_err(|error| cannot_save(room::explain("its dump", error)))
}

pub(crate) fn cannot_save(why: impl Display) -> io::Error {
    io::Error::other(format!("the job cannot be saved: {why}"))
}

/// Returns the size of the files that CRIU has written.
pub(crate) fn image_file_bytes(dir: &JobDir) -> io::Result<u64> {
    bytes_of_files(&dir.images())
}

/// Returns the size of the images, as a restore finds them.
pub(crate) fn image_bytes(dir: &JobDir) -> io::Result<u64> {
    Ok(image_file_bytes(dir)? + received::progress(&dir.images()).bytes)
}

/// Returns the size of the dump on the disk, which lacks the memory that the vault has already.
fn written_bytes(dir: &JobDir) -> io::Result<u64> {
    Ok(image_file_bytes(dir)? + bytes_of_files(&received::folder_in(&dir.images())).unwrap_or(0))
}

fn bytes_of_files(folder: &Path) -> io::Result<u64> {
    let entries = fs::read_dir(folder)?.flatten().filter_map(|entry| entry.metadata().ok());
    Ok(entries.filter(Metadata::is_file).map(|metadata| metadata.len()).sum())
}

/// Returns how much a dump that is under way has handled, including unchanged memory.
pub(crate) fn dumped_bytes(dir: &JobDir) -> u64 {
    if handover::is_under_way(dir) { image_bytes(dir).unwrap_or(0) } else { 0 }
}

/// The facts that all tries of one dump share.
struct Dumper<'a> {
    dir: &'a JobDir,
    spec: &'a LaunchSpec,
    cgroups: &'a Cgroups,
    /// The node's `criu` program.
    criu: &'a Path,
    claim: &'a Claim,
    /// The disk space that the copy of the private folders takes, in addition to the images.
    copy_bytes: u64,
    purpose: DumpPurpose,
    deadline: Instant,
}

/// The result of one try of a dump.
enum Try {
    Dumped,
    /// The driver has refused the job. The next try differs, because what was in the way has been ended or now may be.
    Refused,
    Failed {
        error: io::Error,
        has_left_gpus: bool,
    },
}

impl Dumper<'_> {
    fn dump_with_retries(&self, paused_steps: &mut PausedSteps, obstacles: &mut ObstacleRemover<'_>) -> io::Result<()> {
        let mut tries = DumpTries::new(self.purpose, self.spec.moves.session);
        loop {
            let had_page_server_failed = page_server::has_failed(self.dir);
            let (error, has_left_gpus) = match self.try_dump(paused_steps, obstacles)? {
                Try::Dumped => return Ok(()),
                Try::Refused => {
                    tries.restart();
                    continue;
                }
                Try::Failed { error, has_left_gpus } => (error, has_left_gpus),
            };
            let failed = FailedTry {
                has_left_gpus,
                are_gpus_released: gpu::is_released(self.dir),
                has_page_server_failed: page_server::has_failed(self.dir) && !had_page_server_failed,
                is_asked_to_leave: handover::leaving_deadline(self.dir).is_some(),
                is_late: Instant::now() + RETRY_INTERVAL >= self.deadline,
            };
            match tries.after(failed) {
                NextTry::AfterThawing => gpu::thaw_briefly(self.dir, self.deadline).map_err(cannot_save)?,
                NextTry::AfterResuming => self.resume_briefly()?,
                NextTry::None => return Err(cannot_save(error)),
            }
            if obstacles.end_culprits(&criu::read_log(self.dir, criu::DUMP_LOG), &error.to_string())? {
                tries.restart();
            }
        }
    }

    /// Takes the job off its GPUs and dumps it. After an error, no other try can succeed.
    fn try_dump(&self, paused_steps: &mut PausedSteps, obstacles: &ObstacleRemover<'_>) -> io::Result<Try> {
        let failed = |error| Try::Failed { error, has_left_gpus: false };
        // CRIU would refuse the job, and only after it has been copied off its GPUs and frozen.
        if !obstacles.processes_in_other_namespaces()?.is_empty() {
            return Ok(failed(io::Error::other(WHY_OWN_NAMESPACES)));
        }
        if !gpu::is_released(self.dir) {
            let purpose = if obstacles.may_harm() { DumpPurpose::Leaving } else { DumpPurpose::Periodic };
            match gpu::take_off(self.dir, self.spec, self.cgroups, purpose, self.deadline) {
                Ok(()) => self.reserve_for_gpu_memory()?,
                Err(error @ MoveError::MoverKilled(_)) => return Ok(failed(io::Error::other(error))),
                // The job has had to leave since this try began.
                Err(MoveError::Failed(_)) if purpose == DumpPurpose::Periodic && obstacles.may_harm() => {
                    return Ok(Try::Refused);
                }
                Err(MoveError::Failed(error)) => return self.end_gpu_users(obstacles, &error).map(|()| Try::Refused),
            }
        }
        Ok(match self.freeze_and_dump(paused_steps) {
            Ok(()) => Try::Dumped,
            Err(error) => Try::Failed { error, has_left_gpus: gpu::is_off(self.dir) },
        })
    }

    fn resume_briefly(&self) -> io::Result<()> {
        gpu::put_on(self.dir, self.deadline).map_err(cannot_save)?;
        self.cgroups.freeze(&Linux, &self.spec.cgroup(), false)?;
        std::thread::sleep(RETRY_INTERVAL);
        Ok(())
    }

    /// Releases the job's GPUs to an owner who waits for them.
    fn release_gpus(&self) {
        let has_to_leave = self.purpose == DumpPurpose::Leaving || handover::leaving_deadline(self.dir).is_some();
        if has_to_leave && self.spec.gpus.is_some() {
            gpu::release_if_claimed(self.dir);
        }
    }

    /// Ends the processes that could not be taken off the GPUs, so that the rest of the job can be saved. Fails with
    /// `cause` if none was ended.
    fn end_gpu_users(&self, obstacles: &ObstacleRemover<'_>, cause: &io::Error) -> io::Result<()> {
        let may_end = !gpu::is_off(self.dir) && Instant::now() < self.deadline;
        if may_end && obstacles.end_processes(&gpu::user_pids(self.spec, self.cgroups), &cause.to_string())? {
            return Ok(());
        }
        Err(cannot_save(cause))
    }

    /// Finds room on the disk and in the vault again if the job's GPU memory has been moved into host memory.
    fn reserve_for_gpu_memory(&self) -> io::Result<()> {
        if !gpu::is_off(self.dir) {
            return Ok(());
        }
        let memory_bytes = self.cgroups.anonymous_bytes(&Linux, &self.spec.cgroup());
        reserve_disk(self.claim, self.dir, memory_bytes.saturating_add(self.copy_bytes))?;
        vault_room::check_before_dump(self.dir, self.spec, self.purpose, memory_bytes)
    }

    fn freeze_and_dump(&self, paused_steps: &mut PausedSteps) -> io::Result<()> {
        freeze(self.cgroups, &self.spec.cgroup())?;
        self.prepare_folders(paused_steps)?;
        let started = Instant::now();
        let was_alone = !room::has_other_dumps(self.spec);
        self.dump_processes()?;
        if self.spec.sealed.is_some() {
            masks::remove_from_dump(&self.dir.images())?;
            file_images::wrap_archives(&self.dir.images())?;
        }
        if was_alone && !room::has_other_dumps(self.spec) {
            let size = DumpSize {
                bytes: image_bytes(self.dir)?,
                unchanged_bytes: received::progress(&self.dir.images()).unchanged_bytes,
                written_bytes: written_bytes(self.dir)?,
            };
            timing::record_dump(self.spec, size, started.elapsed());
        }
        if self.spec.equipped().is_some() {
            gpu::add_record_to_dump(self.dir)?;
        }
        let pids = self.cgroups.processes(&Linux, &self.spec.cgroup());
        // A job whose GPUs are released does not run on, so nothing that only a rollback needs may fail its dump.
        let purpose = if gpu::is_released(self.dir) { DumpPurpose::Leaving } else { self.purpose };
        notes::record(self.dir, self.spec, &pids, purpose, self.deadline)?;
        // The process that restores the job reads the images without root's privileges.
        make_readable(&self.dir.images())
    }

    /// Replaces the job's checkpoint folder by one that holds the state of the steps and what CRIU needs to run.
    fn prepare_folders(&self, paused_steps: &mut PausedSteps) -> io::Result<()> {
        let folder = self.dir.checkpoint();
        fallback::unmark(&copy_folder(self.dir))?;
        sys::tree::remove(&folder)?;
        for name in ["img", "work"] {
            DirBuilder::new().recursive(true).mode(0o700).create(folder.join(name))?;
        }
        paused_steps.write(&folder.join("img"))?;
        criu::install_wrapper(&Linux, self.dir, self.criu, &self.spec.identity)?;
        let init_pid = self.dir.read_running()?.ok_or_else(|| io::Error::other("it is not running"))?.init_pid;
        let pids = self.cgroups.processes(&Linux, &self.spec.cgroup());
        overlay_watches::write_cache(&folder.join("work"), init_pid, &pids, self.deadline)?;
        let automounts = mounts::dump_options(self.spec, &ContainerView::read(self.dir, self.spec)?, init_pid)?;
        let sockets = crate::checkpoint::sockets::unix_connections::dump_options(&pids)?;
        let options = format!("{}{automounts}{sockets}{}", bundle::CRIU_OPTIONS_TEXT, masks::dump_options(self.spec)?);
        fs::write(self.dir.bundle().join(bundle::CRIU_OPTIONS), options)
    }

    /// Runs CRIU, with a page server if one suits the job.
    fn dump_processes(&self) -> io::Result<()> {
        let memory_bytes = self.cgroups.anonymous_bytes(&Linux, &self.spec.cgroup());
        if !page_server::is_suitable(self.dir, self.criu, memory_bytes) {
            return self.run_criu();
        }
        page_server::receive_during(self.dir, self.spec, self.purpose, memory_bytes, || self.run_criu())
    }

    /// Runs CRIU on the frozen job: through the OCI runtime if that started the job, otherwise directly.
    fn run_criu(&self) -> io::Result<()> {
        let (mut command, _open_files) = if direct::was_used(self.spec) {
            let (command, open_files) = swrk::dump_command(self.dir, self.spec)?;
            (command, Some(open_files))
        } else {
            (self.runtime_command(), None)
        };
        let mut child = command.process_group(0).spawn()?;
        let Some(status) = self.wait_for_criu(&mut child)? else {
            // The whole group is killed, because CRIU would outlive the runtime for a while.
            killpg(Pid::from_raw(child.id() as i32), SIGKILL).log_err();
            child.wait()?;
            return Err(io::Error::other("its memory was not written in time"));
        };
        // Only the exit status says whether the images are complete.
        if !status.success() {
            return Err(io::Error::other(criu::explain_failure(self.dir, criu::DUMP_LOG)));
        }
        Ok(())
    }

    /// Waits for CRIU. Returns `None` at the deadline, or as soon as the job has to leave before CRIU can be done.
    fn wait_for_criu(&self, child: &mut Child) -> io::Result<Option<ExitStatus>> {
        let memory_bytes = self.cgroups.anonymous_bytes(&Linux, &self.spec.cgroup());
        let expected_end = Instant::now() + timing::write_time(self.spec, memory_bytes);
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(Some(status));
            }
            let leaving_deadline = handover::leaving_deadline(self.dir);
            let now = Instant::now();
            if now >= self.deadline || leaving_deadline.is_some_and(|deadline| deadline <= expected_end.max(now)) {
                return Ok(None);
            }
            // A drain may begin at any moment of a periodic dump.
            self.release_gpus();
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn runtime_command(&self) -> Command {
        let mut command = Command::new(&self.spec.runc);
        command.stdin(Stdio::null()).arg("--root").arg(&self.spec.runc_root);
        command.arg("checkpoint").args(criu::folder_arguments(self.dir));
        // The job must survive CRIU: the notes are read from its processes afterwards, and it may have to run on.
        command.args(["--leave-running", "--tcp-established", "--file-locks"]).arg(self.spec.container_id());
        command
    }
}

/// Freezes a job so that CRIU can dump it.
///
/// CRIU hangs on a process that is both stopped, as by Ctrl-Z, and frozen. Such a process is sent SIGCONT and SIGSTOP
/// while frozen: it runs no instruction, and CRIU saves it as stopped.
pub(crate) fn freeze(cgroups: &Cgroups, group: &str) -> io::Result<()> {
    let mut stopped = Vec::new();
    for pid in cgroups.processes(&Linux, group) {
        // This is read before the freeze, because a frozen process does not show that it is stopped.
        if gpu::is_stopped(pid)
            && let Ok(process) = ProcessHandle::open(pid)
        {
            stopped.push((pid, process));
        }
    }
    let members = freeze_outside_vfork(cgroups, group)?;
    for (pid, process) in &stopped {
        if members.contains(pid) && process.signal(libc::SIGCONT).is_ok() {
            process.signal(libc::SIGSTOP).log_err();
        }
    }
    Ok(())
}

/// Freezes a group, and returns its processes.
///
/// CRIU hangs on a parent that waits in `vfork` for a frozen child, and shells start every command that way. So the
/// group is thawed for a moment, again and again, until no process shares its parent's memory or
/// [is between two copies](walks::is_between_copies).
fn freeze_outside_vfork(cgroups: &Cgroups, group: &str) -> io::Result<Vec<i32>> {
    let started = Instant::now();
    loop {
        // The state that the steps report next has to be final. CRIU itself waits longer for a process that is stuck.
        cgroups.freeze_and_wait(&Linux, group)?;
        let members = cgroups.processes(&Linux, group);
        let is_late = started.elapsed() > VFORK_TIMEOUT;
        if !members.iter().any(|pid| is_in_vfork(*pid) || (!is_late && walks::is_between_copies(*pid))) {
            return Ok(members);
        }
        if is_late {
            return Err(io::Error::other("one of its processes is stuck between vfork and exec"));
        }
        cgroups.freeze(&Linux, group, false)?;
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Thaws a job and resumes its steps after a dump, successful or not. Its programs must be back on their GPUs.
pub fn resume_after_dump(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups) -> io::Result<()> {
    // The job is thawed even if a step before that fails.
    let marked = handover::mark_resumed(dir);
    let steps_resumed = away::resume_steps(sys, dir);
    let thawed = cgroups.freeze(sys, &spec.cgroup(), false);
    marked.and(steps_resumed).and(thawed)?;
    if let Some(running) = dir.read_running()?
        && spec.resume.is_some()
    {
        // This undoes `make_init_inspectable`.
        sys.order(running.init_pid, Order::Open(false))?;
    }
    Ok(())
}

/// Orders process 1 of a restored job to let others inspect it. CRIU looks at it from within the job's user namespace,
/// and after a restore the kernel allows that only if anybody may.
fn make_init_inspectable(dir: &JobDir, uid: u32) -> io::Result<()> {
    let running = dir.read_running()?.ok_or_else(|| io::Error::other("it is not running"))?;
    hold_init(&running)?.order(Order::Open(true))?;
    let started = Instant::now();
    // The files of process 1 in `/proc` belong to root until it has obeyed.
    let stat = format!("/proc/{}/stat", running.init_pid);
    while !is_owned_by(&stat, uid) && started.elapsed() < OPEN_INIT_TIMEOUT {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn is_owned_by(path: &str, uid: u32) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.uid() == uid)
}

fn make_readable(folder: &Path) -> io::Result<()> {
    fs::set_permissions(folder, Permissions::from_mode(0o755))?;
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path != received::folder_in(folder) {
            fs::set_permissions(path, Permissions::from_mode(0o644))?;
        }
    }
    Ok(())
}
