//! Takes an attempt from its launch to a running container. The steps appear here in the order in which they run.

use std::fs::File;
use std::io;
use std::path::Path;

use gpun_host::log::Discard as _;
use gpun_init::Order;
use gpun_node::phase::{ExitCause, Leaving, Phase, Running};
use gpun_node::supervisor::{ChildExit, Event, FailureKind};

use super::finish::Outcome;
use super::{ChildProcess, ChildTask, Supervisor, WorkingChild, log};
use crate::checkpoint::files::write_watch::WriteWatch;
use crate::checkpoint::stages::{Stage, StageTimer, Volume};
use crate::checkpoint::{self, gpu, memory::pages_in_memory};
use crate::container::{self, direct, image, order, runtime_error, training};
use crate::launch::error::{PrepareError, is_shortage, on_node};
use crate::launch::folder::write_json;
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::{LaunchSpec, Root};
use crate::shim::hooks;
use crate::sys::ReapedChild;
use crate::sys::process::start_ticks;

impl Supervisor<'_> {
    /// Begins the launch. If that fails, the attempt is cleaned up and ends. `log_start` is the log's present length.
    pub fn start(&mut self, log_start: u64) {
        self.log_start = log_start;
        if self.spec.hooks.epilog.is_some() {
            match File::open("/proc/self/ns/mnt") {
                Ok(namespace) => self.host_mounts = Some(namespace),
                Err(error) => log(&format!("the epilog will run in the job's mount namespace: {error}")),
            }
        }
        if let Some(why) = self.known_cuda_failure() {
            return self.fail_start(PrepareError::shortage(why));
        }
        self.prologs = hooks::programs(self.spec.hooks.prolog.as_deref()).into();
        self.start_next_prolog();
    }

    fn start_next_prolog(&mut self) {
        let Some(prolog) = self.prologs.front() else { return self.check_task_prolog() };
        let arguments = hooks::arguments(prolog, "prolog_slurmd", &self.spec);
        let spawned = self.sys.spawn(Path::new(hooks::RUNNER), &arguments).map_err(on_node("cannot start", prolog));
        self.await_child(ChildTask::Prolog, spawned.map(|pid| ChildProcess { pid, report: None }));
    }

    /// Drains the node if its task prolog cannot run, because each plain job would fail there. This follows the prolog,
    /// which may mount the program's folder.
    fn check_task_prolog(&mut self) {
        if matches!(self.spec.root, Root::Host { .. })
            && let Some(program) = &self.spec.hooks.task_prolog
            && program.is_absolute()
            && let Some(defect) = hooks::defect(program)
        {
            let reason = format!("the node's task prolog {} {defect}", program.display());
            log(&reason);
            self.drain_reason = Some("TaskProlog error".to_owned());
            return self.fail_start(PrepareError::node(reason));
        }
        self.unpack_image();
    }

    /// Records the child that performs the next step, or ends the attempt if that child could not be started.
    fn await_child(&mut self, task: ChildTask, spawned: Result<ChildProcess, PrepareError>) {
        match spawned {
            Ok(process) => self.child = Some(WorkingChild { process, task }),
            Err(error) => self.fail_start(error),
        }
    }

    pub(super) fn fail_start(&mut self, error: PrepareError) {
        self.fail_start_for(ExitCause::Other, error);
    }

    pub(super) fn fail_start_for(&mut self, cause: ExitCause, error: PrepareError) {
        self.write_watch = None;
        pages_in_memory::release(self.sys, &self.dir);
        self.finish(Outcome::NotStarted(cause, error));
    }

    pub(super) fn on_prolog_exit(&mut self, child: &ReapedChild) {
        if self.is_killed() {
            return self.fail_start(PrepareError::node("killed"));
        }
        let prolog = self.prologs.pop_front().unwrap_or_default();
        let status = match child.code_signal() {
            (0, 0) => return self.start_next_prolog(),
            (code, 0) => format!("exit code {code}"),
            (_, signal) => format!("signal {signal}"),
        };
        log(&hooks::describe_failure("prolog", &prolog, &status));
        self.drain_reason = Some("Prolog error".to_owned());
        self.fail_start(PrepareError::node(format!("the node's prolog failed with {status}")));
    }

    /// Holds the job's image and data folders in the node's store, and has a child fetch what that lacks.
    fn unpack_image(&mut self) {
        let has_data = match gpund_store::data::hold_for_job(&self.spec) {
            Ok(has_data) => has_data,
            Err(error) => return self.fail_start(error),
        };
        match &self.spec.root {
            Root::Image(image) if !image::is_unpacked(self.sys, &self.dir, &self.spec, image) || !has_data => {
                self.await_child(ChildTask::Unpack, self.spawn_shim(ShimMode::Unpack, &[]));
            }
            _ => self.fetch_files(),
        }
    }

    pub(super) fn on_unpack_exit(&mut self, exit: &ChildExit) {
        let is_refused = exit.kind() == Some(FailureKind::Request);
        match exit {
            ChildExit::Succeeded if !self.is_killed() => {
                // This check holds the layers. The child no longer does, and the fetch of the workspace may make room.
                if let Root::Image(image) = &self.spec.root {
                    image::is_unpacked(self.sys, &self.dir, &self.spec, image);
                }
                self.fetch_files();
            }
            _ if is_refused && !self.is_killed() && image::may_outlive_its_path(&self.spec) => self.fetch_files(),
            ChildExit::Failed(failure) if is_refused => self.fail_start(PrepareError::request(&failure.message)),
            // A Rust program aborts when an allocation fails or a stack overflows.
            ChildExit::Signal(libc::SIGABRT) => {
                self.fail_start(PrepareError::request("the image is damaged, or unpacking it needs too much memory"));
            }
            _ => self.fail_with_child(exit, exit.explain("the process that unpacks the image")),
        }
    }

    /// Makes the job's volume, and fetches the checkpoint of a job that is restored, or the workspace of a sealed job.
    fn fetch_files(&mut self) {
        if !self.is_restore() && !order::needs_volume(&self.spec) {
            return self.limit_gpus();
        }
        let spawned = container::enter_mount_namespace(self.sys).and_then(|()| self.spawn_shim(ShimMode::Fetch, &[]));
        self.await_child(ChildTask::Fetch, spawned);
    }

    pub(super) fn on_fetch_exit(&mut self, exit: &ChildExit) {
        if *exit == ChildExit::Succeeded && !self.is_killed() {
            return self.limit_gpus();
        }
        let what = if self.is_restore() { "checkpoint" } else { "workspace" };
        let mut reason = exit.explain(&format!("the process that fetches its {what}"));
        if exit.kind().is_some() && (self.is_restore() || self.spec.sealed.is_some()) {
            reason = format!("cannot read its {what}: {reason}");
        }
        self.fail_with_child(exit, reason);
    }

    /// Ends a start whose child has failed. One that was killed says nothing about the job's checkpoint.
    fn fail_with_child(&mut self, exit: &ChildExit, reason: String) {
        if matches!(exit, ChildExit::Signal(_)) && self.is_restore() {
            self.fail_start_for(ExitCause::RestoreInterrupted, PrepareError::node(reason));
        } else if exit.kind() == Some(FailureKind::Shortage) {
            self.fail_start(PrepareError::shortage(reason));
        } else {
            self.fail_start(PrepareError::node(reason));
        }
    }

    /// Returns true if this attempt continues from a checkpoint.
    pub(super) fn is_restore(&self) -> bool {
        self.spec.resume.is_some()
    }

    fn limit_gpus(&mut self) {
        if self.spec.limits.gpu_slices.is_empty() {
            return self.create_container();
        }
        let arguments = vec![ShimMode::Gpu.word(), "limit".to_owned(), self.folder_argument()];
        self.await_child(ChildTask::LimitGpus, self.spawn_own_program(arguments));
    }

    /// Continues whatever the driver has answered, because the node's monitor watches the slices too.
    pub(super) fn on_gpu_limit_exit(&mut self) {
        if self.is_killed() {
            return self.fail_start(PrepareError::node("killed"));
        }
        self.create_container();
    }

    /// Prepares the container, and starts it: directly if that is possible, and otherwise through the OCI runtime.
    fn create_container(&mut self) {
        let launch = if self.is_restore() {
            match gpu::adapt_launch(&self.dir, &mut self.spec) {
                Ok(launch) => launch,
                Err(error) if is_shortage(&error) => return self.fail_start(PrepareError::shortage(error.to_string())),
                Err(error) => return self.fail_start(PrepareError::node(error.to_string())),
            }
        } else {
            self.spec.clone()
        };
        let arguments = match self.prepare_container(&launch) {
            Ok(arguments) => arguments,
            Err(error) => return self.fail_start(error),
        };
        self.write_watch = WriteWatch::begin(&self.dir, &self.spec).unwrap_or_else(|error| {
            log(&format!("cannot watch for writes to local disks: {error}"));
            None
        });
        self.prepare_file_watches();
        self.runtime_started_ms = self.sys.now_ms();
        if direct::suits(&self.spec) {
            match direct::start(&self.dir, &self.cgroups) {
                Ok(pid) => return self.enter_running(self.describe_init(pid)),
                Err(error) => log(&format!("cannot start the job directly; using the OCI runtime: {error}")),
            }
        }
        self.await_child(ChildTask::Create, self.in_network(|| self.spawn_runtime(&arguments)));
    }

    /// Sets up the bundle, the network and a restored job's files. Returns the arguments for the OCI runtime.
    fn prepare_container(&mut self, launch: &LaunchSpec) -> Result<Vec<String>, PrepareError> {
        const CANNOT_PUT_BACK: &str = "cannot restore the files of";
        if self.is_restore() {
            checkpoint::install_private_folders(self.sys, &self.dir)
                .map_err(on_node(CANNOT_PUT_BACK, self.dir.path()))?;
        }
        container::prepare(self.sys, &self.dir, launch, &self.cgroups)?;
        self.open_network()?;
        if self.is_restore() {
            let arguments = checkpoint::prepare_restore(self.sys, &self.dir, &self.spec)
                .map_err(on_node(CANNOT_PUT_BACK, self.dir.path()))?;
            training::reopen_control_dir(self.sys, &self.dir, &self.spec)
                .map_err(on_node(CANNOT_PUT_BACK, self.dir.path()))?;
            Ok(arguments)
        } else {
            Ok(container::runtime_args(&self.dir, &self.spec))
        }
    }

    fn spawn_runtime(&self, arguments: &[String]) -> Result<ChildProcess, PrepareError> {
        if self.is_restore() {
            return self.spawn_shim(ShimMode::Restore, arguments);
        }
        let spawned = self.sys.spawn(&self.spec.runc, arguments).map(|pid| ChildProcess { pid, report: None });
        spawned.map_err(on_node("cannot start the OCI runtime", &self.spec.runc))
    }

    pub(super) fn on_runtime_exit(&mut self, exit: &ChildExit) {
        pages_in_memory::release(self.sys, &self.dir);
        if *exit != ChildExit::Succeeded {
            let may_have_run = match exit {
                ChildExit::Signal(_) => checkpoint::may_have_resumed(self.sys, &self.dir, &self.spec),
                _ => self.is_restore() && checkpoint::may_have_resumed_before_error(&self.dir),
            };
            self.restore_failure = match exit.kind() {
                Some(FailureKind::Outdated) => Some(Leaving::Outdated),
                _ => (!may_have_run).then_some(Leaving::NotRestored),
            };
            return match *exit {
                ChildExit::Code(code) => self.fail_start(self.explain_runtime_failure(code)),
                _ => self.fail_with_child(exit, exit.explain("the OCI runtime")),
            };
        }
        let running = match self.read_init_pid() {
            Ok(pid) => self.describe_init(pid),
            Err(error) => {
                // The runtime has succeeded, so a restored job has run.
                self.restore_failure = None;
                return self.fail_start(PrepareError::node(format!("the OCI runtime left no pid file: {error}")));
            }
        };
        if self.is_restore() {
            StageTimer { start_ms: self.runtime_started_ms }.record(&self.spec, Stage::Restore, Volume::default());
        }
        if gpu::is_off(&self.dir) {
            self.restored = Some(running);
            return self.put_restored_job_on_gpus(0);
        }
        self.enter_running(running);
    }

    /// The OCI runtime and CRIU tell their failures only in their logs.
    fn explain_runtime_failure(&self, code: i32) -> PrepareError {
        if self.is_restore() {
            return PrepareError::node(checkpoint::restore_problem(&self.dir));
        }
        let message = runtime_error::message(&self.dir.log_from(self.log_start));
        let reason = if message.is_empty() { format!("exit code {code}") } else { message };
        PrepareError {
            kind: runtime_error::kind(&reason, &self.spec),
            reason: format!("{}: {reason}", self.spec.runc.display()),
        }
    }

    fn read_init_pid(&self) -> io::Result<i32> {
        let text = self.sys.read(&self.dir.pid_file())?;
        String::from_utf8_lossy(&text).trim().parse().map_err(io::Error::other)
    }

    fn describe_init(&self, pid: i32) -> Running {
        let stat = self.sys.read(Path::new(&format!("/proc/{pid}/stat"))).unwrap_or_default();
        Running {
            init_pid: pid,
            init_start_ticks: start_ticks(&String::from_utf8_lossy(&stat)).unwrap_or(0),
            // The job may have begun well before the runtime exits, and must not look shorter than it was.
            started_ms: self.runtime_started_ms,
        }
    }

    /// Enters [`Phase::Running`], and catches up on what happened while the container was created.
    pub(super) fn enter_running(&mut self, running: Running) {
        let init_pid = running.init_pid;
        // Without this file, a restarted gpund merely shows the wrong phase until it has reconnected.
        write_json(&self.dir.running(), &running, false).warn_err("cannot record that the job runs");
        self.phase = Phase::Running(running);
        self.open_control_dir(init_pid);
        self.start_file_watches();
        if let Some(index) = self.early_exits.iter().position(|child| child.pid == init_pid) {
            let init = self.early_exits.swap_remove(index);
            self.child_ended(init);
            return;
        }
        self.early_exits.clear();
        if let Some(watch) = self.write_watch.take()
            && let Err(error) = watch.follow(init_pid)
        {
            log(&format!("cannot watch for writes to local disks: {error}"));
        }
        self.handle_or_log(Event::Started);
        if self.is_restore() {
            self.raise_oom_scores();
            self.begin_replication();
            // The job may have been saved while process 1 was open to inspection.
            self.queued_orders.push_front(Order::Open(false));
            self.queued_orders.push_front(Order::Notice);
        }
        while let Some(order) = self.queued_orders.pop_front() {
            self.sys.order(init_pid, order).log_err();
        }
    }
}
