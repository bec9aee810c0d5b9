//! Prepares one task of a step: its description for process 1, and its streams. These are either named pipes in the
//! container's `/.gpun/steps`, or one of the container's terminals.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use gpun_init::{RUN_DIR, STEP_TASKS, STEPS, Task};
use gpun_proto::pb::{StepLaunch, StepTask, WindowSize};
use gpun_proto::step::with_short_path;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use tokio::net::UnixListener;
use tokio::net::unix::pipe;

use super::status::StatusSocket;
use super::terminal::Terminal;
use crate::container::{gpus, image};
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;
use crate::sys::{ignore_not_found, raw};

/// Returns the number by which process 1 knows a task, and which names its files. `index` must be below [`STEP_TASKS`].
pub(crate) fn sequence(step: u32, index: u32) -> u32 {
    (step % STEPS) * STEP_TASKS + index
}

/// The folder that holds the pipes and sockets of a job's steps, and is visible inside the container. The entries that
/// were created through this handle are removed when it is dropped.
pub struct PipeFolder {
    /// The folder's path on the host.
    pub outside: PathBuf,
    uid: u32,
    gid: u32,
    created: Vec<PathBuf>,
}

/// Returns the path inside the container of an entry of the [`PipeFolder`].
fn container_path(name: &str) -> Vec<u8> {
    format!("{RUN_DIR}/steps/{name}").into_bytes()
}

impl PipeFolder {
    /// Creates the folder in `run` if it is missing.
    pub fn make(run: &Path, spec: &LaunchSpec) -> io::Result<Self> {
        let outside = run.join("steps");
        if let Err(error) = fs::create_dir(&outside)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(error);
        }
        fs::set_permissions(&outside, fs::Permissions::from_mode(0o755))?;
        Ok(Self { outside, uid: spec.identity.uid, gid: spec.identity.gid, created: Vec::new() })
    }

    /// Returns the host path for a new entry. A checkpoint may have brought along what an earlier step of the same
    /// number left there, so that is removed.
    fn fresh_path(&self, name: &str) -> io::Result<PathBuf> {
        let path = self.outside.join(name);
        ignore_not_found(fs::remove_file(&path))?;
        Ok(path)
    }

    fn give_to_user(&self, path: &Path) -> io::Result<()> {
        chown(path, Some(self.uid), Some(self.gid))
    }

    /// Creates a pipe that only the job's user may open. Returns its paths on the host and inside the container.
    pub fn pipe(&mut self, name: &str) -> io::Result<(PathBuf, Vec<u8>)> {
        let path = self.fresh_path(name)?;
        mkfifo(&path, Mode::from_bits_truncate(0o600))?;
        self.created.push(path.clone());
        self.give_to_user(&path)?;
        Ok((path, container_path(name)))
    }

    /// Creates the socket for reports about the tasks. Returns it with its path inside the container.
    pub fn status(&mut self, name: &str) -> io::Result<(StatusSocket, Vec<u8>)> {
        let path = self.fresh_path(name)?;
        let status = StatusSocket::open(&path, (self.uid, self.gid))?;
        self.created.push(path);
        Ok((status, container_path(name)))
    }

    /// Creates a socket to which only the job's user may connect. Returns it with its path inside the container.
    pub fn socket(&mut self, name: &str) -> io::Result<(UnixListener, Vec<u8>)> {
        let path = self.fresh_path(name)?;
        let socket = with_short_path(&path, UnixListener::bind)?;
        self.created.push(path.clone());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        self.give_to_user(&path)?;
        Ok((socket, container_path(name)))
    }

    /// Creates a file that only the job's user may read.
    pub(super) fn file(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.fresh_path(name)?;
        let mut file = OpenOptions::new().create_new(true).write(true).mode(0o400).open(&path)?;
        self.created.push(path.clone());
        file.write_all(bytes)?;
        self.give_to_user(&path)
    }

    /// Keeps the entries from being removed, because they move to another node with the job.
    pub fn leave(&mut self) {
        self.created.clear();
    }

    /// Opens the existing pipes of a task that is being restored, and takes over the removal of its files.
    pub fn open(&mut self, sequence: u32, has_input: bool) -> io::Result<TaskStreams> {
        let paths = ["out", "err", "in"].map(|stream| self.outside.join(format!("{sequence}.{stream}")));
        self.created.extend_from_slice(&paths);
        self.created.push(self.outside.join(sequence.to_string()));
        let [output, error, input] = paths;
        let input = if has_input { Some(open_input(&input)?) } else { None };
        Ok(TaskStreams::Pipes { input, output: open_output(&output)?, error: open_output(&error)? })
    }

    /// Ends the outputs that no restored task has open. A pipe reports its end only after it has had a writer, so each
    /// is opened for a moment.
    pub(super) fn close_unused_outputs(&self) {
        for path in &self.created {
            if path.extension().is_some_and(|stream| stream == "out" || stream == "err") {
                open_as_writer(path).log_err();
            }
        }
    }
}

impl Drop for PipeFolder {
    fn drop(&mut self) {
        for path in &self.created {
            // The end of the job may have removed the entry already.
            fs::remove_file(path).log_err();
        }
    }
}

fn open_input(path: &Path) -> io::Result<pipe::Sender> {
    // Opening a named pipe for writing alone fails while no task has it open.
    pipe::OpenOptions::new().read_write(true).open_sender(path)
}

fn open_output(path: &Path) -> io::Result<pipe::Receiver> {
    pipe::OpenOptions::new().open_receiver(path)
}

fn open_as_writer(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(path)
}

/// The step's ends of a task's standard streams.
pub enum TaskStreams {
    Pipes {
        /// `None` means that the task reads from `/dev/null`.
        input: Option<pipe::Sender>,
        output: pipe::Receiver,
        error: pipe::Receiver,
    },
    /// The master side of the task's terminal.
    Terminal(OwnedFd),
}

/// The settings that all tasks of a step share.
pub struct TaskContext<'a> {
    pub spec: &'a LaunchSpec,
    pub launch: &'a StepLaunch,
    /// The container's root folder. It is needed only for a terminal.
    pub root: Option<&'a File>,
    /// The path of the status socket inside the container.
    pub status: Vec<u8>,
    /// The path inside the container of the pipe at which the tasks wait before they start.
    pub go: Vec<u8>,
}

/// Creates a task's streams, and writes its description for process 1. `pmi` is the path inside the container of the
/// socket for its MPI library, or empty.
///
/// The caller must hold the returned files until the task has opened its streams. Otherwise its output would seem to
/// have ended.
pub fn prepare(
    folder: &mut PipeFolder,
    context: &TaskContext<'_>,
    request: &StepTask,
    sequence: u32,
    pmi: Vec<u8>,
) -> io::Result<(TaskStreams, Vec<File>)> {
    let TaskContext { spec, launch, .. } = context;
    // The client of an SSH connection would take what a task prolog prints for a part of the protocol.
    let hooks = if launch.ssh_key.is_empty() { spec.task_with_hooks() } else { Task::default() };
    let mut task = Task {
        signature: spec.signature().into_bytes(),
        argv: if request.argv.is_empty() { launch.argv.clone() } else { request.argv.clone() },
        env: task_environment(spec, launch, request),
        work_dir: launch.work_dir.clone(),
        umask: launch.umask,
        rlimits: launch.rlimits.iter().map(|limit| (limit.resource, limit.soft)).collect(),
        status: context.status.clone(),
        go: context.go.clone(),
        pmi,
        is_root: image::remaps_root(spec),
        is_wrapped: launch.is_wrapped,
        ..hooks
    };
    let streams = match &launch.terminal {
        Some(size) => create_terminal(folder, context, &mut task, size, sequence)?,
        None => create_pipes(folder, &mut task, request.input, sequence)?,
    };
    folder.file(&sequence.to_string(), &task.encode())?;
    Ok(streams)
}

fn task_environment(spec: &LaunchSpec, launch: &StepLaunch, request: &StepTask) -> Vec<Vec<u8>> {
    let merged = merge_environments(&launch.environment, &request.environment);
    let mut env: Vec<RawText> = merged.into_iter().map(RawText).collect();
    if let Some(driver) = gpus::driver_folder(spec) {
        gpus::add_to_search_paths(driver, &mut env);
    }
    spec.add_training_variables(&mut env);
    spec.add_slice_variables(&mut env);
    env.into_iter().map(|entry| entry.0).collect()
}

fn create_terminal(
    folder: &mut PipeFolder,
    context: &TaskContext<'_>,
    task: &mut Task,
    size: &WindowSize,
    sequence: u32,
) -> io::Result<(TaskStreams, Vec<File>)> {
    let root = context.root.ok_or_else(|| io::Error::other("the container's terminals are not known"))?;
    let raw::Terminal { number, ours: master, theirs: slave } = raw::open_terminal(root, context.spec.identity.uid)?;
    resize(&master, size)?;
    task.terminal = format!("/dev/pts/{number}").into_bytes();
    let terminal = Terminal(master);
    let (socket, _) = folder.socket(&format!("{sequence}.tty"))?;
    terminal.offer_to_init(socket)?;
    Ok((TaskStreams::Terminal(terminal.0), vec![slave]))
}

fn create_pipes(
    folder: &mut PipeFolder,
    task: &mut Task,
    has_input: bool,
    sequence: u32,
) -> io::Result<(TaskStreams, Vec<File>)> {
    let (output_path, output_inside) = folder.pipe(&format!("{sequence}.out"))?;
    let (error_path, error_inside) = folder.pipe(&format!("{sequence}.err"))?;
    task.stdout = output_inside;
    task.stderr = error_inside;
    let output = open_output(&output_path)?;
    let error = open_output(&error_path)?;
    let mut held_open = vec![open_as_writer(&output_path)?, open_as_writer(&error_path)?];
    task.stdin = b"/dev/null".to_vec();
    let mut input = None;
    if has_input {
        let (input_path, input_inside) = folder.pipe(&format!("{sequence}.in"))?;
        task.stdin = input_inside;
        // The input may have ended before the task opens it.
        held_open.push(OpenOptions::new().read(true).write(true).open(&input_path)?);
        input = Some(open_input(&input_path)?);
    }
    Ok((TaskStreams::Pipes { input, output, error }, held_open))
}

/// Sets the size of a terminal's window.
pub fn resize(master: &OwnedFd, size: &WindowSize) -> io::Result<()> {
    let rows = u16::try_from(size.rows).unwrap_or(u16::MAX);
    let columns = u16::try_from(size.columns).unwrap_or(u16::MAX);
    raw::set_window_size(master.as_fd(), rows, columns)
}

/// Joins two lists of `NAME=value`. The task's variables replace the step's.
pub(super) fn merge_environments(of_step: &[Vec<u8>], of_task: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let kept = of_step.iter().filter(|entry| !of_task.iter().any(|own| variable_name(own) == variable_name(entry)));
    kept.chain(of_task).cloned().collect()
}

fn variable_name(entry: &[u8]) -> Option<&[u8]> {
    entry.iter().position(|byte| *byte == b'=').map(|end| &entry[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_have_numbers_of_their_own() {
        let rows = [
            ((0, 0), 0),
            ((0, 4095), 4095),
            ((1, 0), 4096),
            ((262_143, 4095), (1 << 30) - 1),
            ((262_144, 0), 0),
            ((u32::MAX, 1), (262_143 << 12) + 1),
        ];
        for ((step, index), right) in rows {
            assert_eq!(sequence(step, index), right, "{step}.{index}");
        }
    }

    #[test]
    fn a_tasks_variables_stand_for_the_steps() {
        let entries = |list: &[&str]| list.iter().map(|entry| entry.as_bytes().to_vec()).collect::<Vec<_>>();
        let all = merge_environments(&entries(&["A=1", "B=2", "bare"]), &entries(&["B=3", "C=4"]));
        assert_eq!(all, entries(&["A=1", "bare", "B=3", "C=4"]));
    }
}
