//! Creates the pipes, sockets and files that a step's tasks need, and connects them to the conversation with srun.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_init::STEP_TASKS;
use gpun_proto::pb::{FromStep, StepLaunch};
use gpun_proto::step::INPUT_WINDOW;
use tokio::net::UnixListener;
use tokio::sync::mpsc::{Sender, channel, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::away::SavedStep;
use super::line::SrunLink;
use super::placed::{ContainerInit, Placement};
use super::pmi::Pmi;
use super::pmi::server::{ProgramInfo, Server};
use super::record::{StepEnd, StepFiles};
use super::run::log;
use super::running::{RunningStep, StepInputs, TrackedTask};
use super::ssh;
use super::status::StatusSocket;
use super::streams::{OutputKind, Valve, forward_input, forward_output};
use super::talk::{Conversation, DRAIN_WAIT};
use super::task::{self, PipeFolder, TaskContext, TaskStreams};
use super::terminal::Terminal;
use super::watchers::Watchers;
use super::x11::Display;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;

/// How long srun may take to read the rest of the output after the job has ended.
const READ_WAIT: Duration = Duration::from_secs(60);

/// The most input messages that may wait for one task: its window, and the end of input. This process is root's, and
/// its memory counts for no job, so an srun that sends more loses its step.
const INPUTS_MAX: usize = INPUT_WINDOW as usize + 1;

/// The key that ends the input on a terminal, Ctrl-D.
const END_OF_TRANSMISSION: u8 = 4;

/// A PMIx server that has been started for the step.
pub(super) struct PmixServer {
    /// The environment variables by which each task finds the server, by the task's number.
    pub variables: BTreeMap<u32, Vec<Vec<u8>>>,
    pub pmi: Pmi,
}

/// A step whose tasks can be started, or are being restored.
pub(super) struct PreparedStep {
    tasks: Vec<TrackedTask>,
    /// The streams of `tasks`, in the same order.
    streams: Vec<TaskStreams>,
    status: StatusSocket,
    /// The pipe at which new tasks wait until all are ready. Restored tasks have none.
    start_pipe: Option<File>,
    folder: PipeFolder,
    pmi: Option<Pmi>,
    display: Option<Display>,
    end: StepEnd,
    /// The reason why the job cannot be saved while this step runs.
    save_obstacle: Option<&'static str>,
    files: StepFiles,
}

impl PreparedStep {
    /// Prepares the tasks that `launch` asks for. `dir` and `spec` are those of the container in which they run.
    pub(super) fn new(
        job_dir: &JobDir,
        dir: &JobDir,
        step: u32,
        spec: &LaunchSpec,
        launch: &StepLaunch,
        init: &ContainerInit,
        mut pmix: Option<PmixServer>,
    ) -> io::Result<Self> {
        check_launch(launch)?;
        let mut folder = PipeFolder::make(&dir.run(), spec)?;
        if !launch.ssh_key.is_empty() {
            ssh::start_server(dir, spec, step, launch, init, &mut folder)?;
        }
        let (status, status_inside) = folder.status(&format!("s{step}"))?;
        let (start_outside, start_inside) = folder.pipe(&format!("g{step}"))?;
        // Opening a named pipe for writing alone would block until a task reads it.
        let start_pipe = OpenOptions::new().read(true).write(true).open(start_outside)?;
        let root = if launch.terminal.is_some() { Some(init.open_root()?) } else { None };
        let context = TaskContext { spec, launch, root: root.as_ref(), status: status_inside, go: start_inside };

        let display = if launch.x11_cookie.is_empty() { None } else { Some(Display::create(spec, init)?) };
        let display_variables = match &display {
            Some(display) => display.publish(&mut folder, step, &launch.x11_cookie)?,
            None => Vec::new(),
        };

        let mut tasks = Vec::new();
        let mut streams = Vec::new();
        let mut pmi_sockets = Vec::new();
        for (request, index) in launch.tasks.iter().zip(0..) {
            let sequence = task::sequence(step, index);
            let mut request = request.clone();
            request.environment.extend_from_slice(&display_variables);
            let mut pmi_path = Vec::new();
            if let Some(pmix) = &mut pmix {
                request.environment.extend(pmix.variables.remove(&request.task).unwrap_or_default());
            } else if launch.mpi.is_some() {
                let (socket, inside) = folder.socket(&format!("{sequence}.pmi"))?;
                pmi_sockets.push((request.task, socket));
                pmi_path = inside;
            }
            let (task_streams, held_open) = task::prepare(&mut folder, &context, &request, sequence, pmi_path)?;
            streams.push(task_streams);
            tasks.push(TrackedTask { number: request.task, sequence, held_open, ..TrackedTask::default() });
        }

        let pmi = match pmix {
            Some(pmix) => Some(pmix.pmi),
            None => start_pmi(launch, pmi_sockets),
        };
        let save_obstacle = if pmi.is_some() {
            Some("its tasks are an MPI program (if they use no MPI, start them with `srun --mpi=none`)")
        } else if spec.part.is_some() {
            Some("it has a container of its own")
        } else {
            None
        };
        Ok(Self {
            tasks,
            streams,
            status,
            start_pipe: Some(start_pipe),
            folder,
            pmi,
            display,
            end: StepEnd::default(),
            save_obstacle,
            files: StepFiles::new(job_dir.path(), step),
        })
    }

    /// Opens the pipes of a step whose job is about to be restored. [`PreparedStep::attach_restored`] must follow.
    pub(super) fn restore(dir: &JobDir, step: u32, spec: &LaunchSpec, saved: &SavedStep) -> io::Result<Self> {
        let mut folder = PipeFolder::make(&dir.run(), spec)?;
        let (status, _) = folder.status(&format!("s{step}"))?;
        let mut tasks = Vec::new();
        let mut streams = Vec::new();
        for task in &saved.tasks {
            // A terminal does not exist until the job is restored.
            if saved.terminal.is_none() {
                streams.push(folder.open(task.sequence, task.input)?);
            }
            tasks.push(TrackedTask::restored(task));
        }
        Ok(Self {
            tasks,
            streams,
            status,
            start_pipe: None,
            folder,
            pmi: None,
            display: saved.display.map(Display::reserve).transpose()?,
            end: saved.end.clone(),
            save_obstacle: None,
            files: StepFiles::new(dir.path(), step),
        })
    }

    /// Completes the streams once the job is restored. `terminal` is the number of the step's terminal, if it has one.
    pub(super) fn attach_restored(&mut self, init: &ContainerInit, terminal: Option<u32>) -> io::Result<()> {
        self.folder.close_unused_outputs();
        if let Some(number) = terminal {
            self.streams.push(TaskStreams::Terminal(Terminal::held_by(init, number)?.0));
        }
        Ok(())
    }

    /// Opens the display of a restored step, if it has one. If that fails, programs cannot connect on this node.
    pub(super) fn restore_display(&mut self, spec: &LaunchSpec, init: &ContainerInit) {
        if let Some(display) = &mut self.display
            && let Err(error) = display.listen_again(spec, init)
        {
            log(&format!("cannot restore the step's X11 display: {error}"));
        }
    }

    /// Runs the tasks until all have ended and srun has their output. `missed` holds the frames that are kept for the
    /// watchers of a restored step.
    pub(super) async fn run(
        mut self,
        placement: Placement<'_>,
        link: SrunLink,
        missed: Option<Vec<Vec<u8>>>,
    ) -> StepEnd {
        let (data_sender, data) = channel(4);
        let (control_sender, control) = unbounded_channel();
        let (srun_sender, from_srun) = channel(4);
        let (watcher_sender, from_watchers) = channel(4);
        let (pause_sender, pause_requests) = channel(1);
        let (tasks_ended_sender, tasks_ended) = oneshot::channel();
        let valve = Valve::default();
        let ranks = self.tasks.iter().map(|task| task.number).collect();
        let conversation = Conversation {
            link,
            watchers: Watchers::new(watcher_sender).of_tasks(ranks).expecting(missed),
            data,
            control,
            from_srun: srun_sender,
            pause_requests: pause_sender,
            valve: valve.clone(),
            files: self.files.clone(),
        };
        let conversation = tokio::spawn(conversation.run(tasks_ended));
        if let Some(display) = &mut self.display {
            display.to_srun = Some(data_sender.clone());
        }
        let terminal = self.forward_streams(data_sender, &valve);

        let mut running = RunningStep {
            tasks: self.tasks,
            start_pipe: self.start_pipe,
            used_start_pipe: None,
            to_srun: control_sender,
            began_after_sending_away: placement.is_sent_away(),
            placement,
            started: Instant::now(),
            end: self.end,
            terminal,
            pmi: self.pmi,
            display: self.display,
            is_in_fence: false,
            valve,
            save_obstacle: self.save_obstacle,
            is_paused: false,
            was_saved: false,
            files: self.files.clone(),
        };
        let mut inputs = StepInputs { from_srun, from_watchers, pause_requests };
        running.run(&self.status, &mut inputs).await;
        // A dump that asks from here on is told to try again, instead of waiting for an answer.
        drop(inputs.pause_requests);
        running.close_streams();
        tasks_ended_sender.send(()).ignore_closed();
        // srun may send more, but no task is left to act on it.
        let mut from_srun = inputs.from_srun;
        tokio::spawn(async move { while from_srun.recv().await.is_some() {} });

        // The job's folder is removed soon after the job has left, and the step's files with it.
        let has_left = self.files.has_left() || (running.was_saved && !self.files.is_begun());
        if has_left {
            self.folder.leave();
        } else {
            wait_for_srun(conversation, &running.placement.init).await;
        }
        running.end
    }

    /// Spawns a forwarder for each stream of each task. Returns the step's terminal, if it has one.
    ///
    /// Only the forwarders of output keep `data` open, so it closes when all output has been read.
    fn forward_streams(&mut self, data: Sender<FromStep>, valve: &Valve) -> Option<Terminal> {
        let mut terminal = None;
        for (task, streams) in self.tasks.iter_mut().zip(std::mem::take(&mut self.streams)) {
            let number = task.number;
            let (input_sender, inputs) = channel(INPUTS_MAX);
            match streams {
                TaskStreams::Pipes { input, output, error } => {
                    tokio::spawn(forward_output(output, number, OutputKind::Stdout, data.clone(), valve.clone()));
                    tokio::spawn(forward_output(error, number, OutputKind::Stderr, data.clone(), valve.clone()));
                    if let Some(pipe) = input {
                        task.input = Some(input_sender);
                        tokio::spawn(forward_input(pipe, None, inputs, number, data.downgrade(), valve.clone()));
                    }
                }
                TaskStreams::Terminal(master) => {
                    task.input = Some(input_sender);
                    match terminal.insert(Terminal(master)).split() {
                        Ok((screen, keys)) => {
                            let end_key = Some(END_OF_TRANSMISSION);
                            tokio::spawn(forward_output(
                                screen,
                                number,
                                OutputKind::Stdout,
                                data.clone(),
                                valve.clone(),
                            ));
                            tokio::spawn(forward_input(keys, end_key, inputs, number, data.downgrade(), valve.clone()));
                        }
                        Err(error) => log(&format!("cannot watch the terminal: {error}")),
                    }
                }
            }
        }
        terminal
    }
}

fn check_launch(launch: &StepLaunch) -> io::Result<()> {
    let count = launch.tasks.len();
    if launch.argv.is_empty() || count == 0 || count > STEP_TASKS as usize {
        return Err(io::Error::other(format!(
            "a step needs a program and 1 to {STEP_TASKS} tasks; this one has {count} tasks"
        )));
    }
    if launch.terminal.is_some() && count > 1 {
        return Err(io::Error::other("a terminal works with one task only"));
    }
    Ok(())
}

/// Starts the server for PMI-1 and PMI-2, if the step is an MPI program.
fn start_pmi(launch: &StepLaunch, sockets: Vec<(u32, UnixListener)>) -> Option<Pmi> {
    let mpi = launch.mpi.as_ref()?;
    let program = ProgramInfo { name: mpi.name.clone(), size: mpi.size, mapping: mpi.mapping.clone() };
    Some(Pmi::start(Server::new(program, launch.tasks.iter().map(|task| task.task)), sockets))
}

/// Waits until srun has read all output. A slow reader has as long as the job lasts, and [`READ_WAIT`] after that.
async fn wait_for_srun(mut conversation: JoinHandle<()>, init: &ContainerInit) {
    while timeout(DRAIN_WAIT, &mut conversation).await.is_err() {
        if !init.is_alive() {
            #[expect(clippy::let_underscore_must_use, reason = "the timeout only ends the wait")]
            let _ = timeout(READ_WAIT, &mut conversation).await;
            conversation.abort();
            return;
        }
    }
}
