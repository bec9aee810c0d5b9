//! Takes an `srun` command line to running tasks.
//!
//! 1. [`parse`] turns the line into a [`Program`], which has one part for each component of a heterogeneous job.
//! 2. If the line names no job, this module allocates one and waits for its nodes.
//! 3. [`create`] asks the controller for one step for each part.
//! 4. [`connect`] opens a link to each node of those steps.
//! 5. [`stdio`] opens the streams, and [`launch`] builds the request that tells each node what to start.
//!
//! A [`Session`] then sends the requests and runs the step. No task starts before all nodes have accepted their
//! connections, so steps 3 to 5 can be repeated when they fail because the job is moving.

mod connect;
mod create;
mod launch;
mod parse;
mod stdio;
mod verbose;

use std::{io, ops::Range, path::Path, time::Duration};

use gpun_compat::step::srun::COMMAND;
use gpun_proto::{
    core::{TimeLimit, client::Client, job::ExitStatus, spec::JobSpec},
    pb::{StepHello, StepLaunch, StepMade},
};
use nix::sys::signalfd::SignalFd;

pub(super) use self::connect::{NodeFailure, connect_to_nodes};
pub(crate) use self::parse::{Prepared, prepare};
use self::{create::StepRequest, launch::LaunchContext, parse::ProgramPart};
use super::{
    NodeTasks,
    around::{self, LocalHooks},
    components,
    follow::{StartRetry, explain_failed_launch},
    link::Link,
    mpi,
    session::{ExitRule, InputSource, Session, SessionOptions},
    signals,
    streams::Streams,
    x11::X11Forwarding,
};
use crate::{
    job::allocation::{self, Allocation, Requester, WaitOutcome},
    out::complain,
    random, slurm,
};

/// Slurm's srun prints this before the reason why a job was refused.
const REFUSAL_PREFIX: &str = "Unable to allocate resources";

const SEALED_HAS_NO_X11: &str =
    "--x11 is refused for a sealed job, because its machine may be another lab's and could control your display";

const PTY_NEEDS_ONE_TASK: &str = "--pty works with one task only: use -n1";

/// Runs `argv` once on each node of a job, on behalf of `command`, and returns the exit status.
///
/// `nodes` is a host list that limits the nodes. The tasks read this process's standard input. They must explain their
/// own failures, because no line is printed for a task that fails.
pub(crate) fn on_each_node(command: &str, job: u32, nodes: Option<&str>, argv: &[&str]) -> u8 {
    let job_option = format!("--jobid={job}");
    let mut words = Vec::new();
    if let Some(nodes) = nodes {
        words.extend(["-w", nodes]);
    }
    words.extend([&job_option, "--overlap", "--ntasks-per-node=1", "--quiet", "-J", command]);
    // The cluster's defaults are meant for users' own programs.
    words.extend(["--mpi=none", "--kill-on-bad-exit=0", "--wait=0"]);
    words.extend(argv);
    let args: Vec<String> = words.into_iter().map(str::to_owned).collect();
    // The environment is ignored, because the options in it are meant for the job's own steps.
    let mut program = match prepare(&args, &|_| None) {
        Ok(Prepared::Step(program)) => program,
        Ok(Prepared::Show(status)) => return status,
        Err(error) => return slurm::refuse(&error),
    };
    for part in &mut program.parts {
        // With `srun --bcast`, the copy is step 0 of srun's own job, and that job must not end with it.
        part.ends_job = Some(false);
    }
    let signals = match signals::watch() {
        Ok(signals) => signals,
        Err(error) => return fail(&format!("{command}: error: cannot watch signals: {error}"), 1),
    };
    match program.start(job, None, &[], &signals) {
        Ok(Some(mut step)) => {
            step.session_options.reports_failed_tasks = false;
            step.run(None, &signals)
        }
        Ok(None) => 0,
        Err(error) => fail(&error.text.replace("srun: ", &format!("{command}: ")), error.status),
    }
}

/// The tasks that one `srun` starts together, in one component of a job or in several.
pub(crate) struct Program {
    /// There is always at least one part.
    parts: Vec<ProgramPart>,
    /// Whether the parts run on different nodes of one job that has no components.
    divides_job: bool,
}

/// Why no step was started.
struct StartError {
    /// The lines for standard error.
    text: String,
    /// The exit status for this process.
    status: u8,
    /// The job or component whose node has not accepted the step, if that is what has failed.
    failed_job: Option<u32>,
}

impl From<String> for StartError {
    fn from(text: String) -> Self {
        Self { text, status: allocation::error_status(), failed_job: None }
    }
}

/// The step that the controller has created for one part of a program.
struct CreatedStep {
    reply: StepMade,
    /// The greeting for the step's nodes, which contains the step's token.
    hello: StepHello,
    /// The tasks on each of `reply.nodes`. The ranks continue those of the previous part.
    layout: Vec<NodeTasks>,
    ranks: Range<u32>,
}

/// A step whose nodes have all accepted a connection, and whose tasks have yet to be launched.
struct ConnectedStep {
    session_options: SessionOptions,
    links: Vec<Link>,
    launches: Vec<StepLaunch>,
    streams: Streams,
    inputs: Vec<InputSource>,
    x11: Option<X11Forwarding>,
}

impl ConnectedStep {
    fn run(self, allocation: Option<Allocation>, signals: &SignalFd) -> u8 {
        let session = Session::new(self.links, self.session_options, allocation).with_x11(self.x11);
        session.run(self.launches, signals, self.streams, self.inputs)
    }
}

impl Program {
    fn first(&self) -> &ProgramPart {
        &self.parts[0]
    }

    /// Returns the last part. It has inherited the options that apply to the program as a whole from all others.
    fn last(&self) -> &ProgramPart {
        &self.parts[self.parts.len() - 1]
    }

    /// Runs the prolog, the tasks and the epilog, and returns the exit status.
    pub(crate) fn run(&self) -> u8 {
        let status = self.run_tasks();
        // A task whose program is missing exits with the number of that error.
        if i32::from(status) == nix::errno::Errno::ENOENT as i32
            && let Some(program) = self.program_outside_image()
        {
            crate::out::complain(&format!(
                "srun: {program} is in your folder, which the container does not see: to run that file, add \
                 --container-mounts=$PWD:/mnt --container-workdir=/mnt"
            ));
        }
        status
    }

    /// Returns the program if it is a file below srun's folder, and the tasks run in an image with nothing mounted.
    fn program_outside_image(&self) -> Option<&str> {
        let ProgramPart { options, argv, .. } = self.first();
        let spec = &options.job.spec;
        let brings_files = !spec.container_mounts.is_empty()
            || spec.is_sealed()
            || options.container.mount_home
            || options.bcast.is_some();
        if spec.container_image.is_none() || brings_files {
            return None;
        }
        let program = argv.first()?.as_str();
        let path = std::path::Path::new(program);
        (program.contains('/') && path.is_relative() && path.is_file()).then_some(program)
    }

    fn run_tasks(&self) -> u8 {
        if let Some(job) = self.first().options.job_id {
            for part in &self.parts {
                if let Err(error) = crate::job::depot::wait_for_image(COMMAND.program, &part.options.job.spec) {
                    return fail(&format!("srun: error: {error}"), 1);
                }
            }
            return match signals::watch() {
                Ok(signals) => self.run_in_job(job, None, &signals),
                Err(error) => fail(&format!("srun: error: cannot watch signals: {error}"), 1),
            };
        }
        match self.allocate() {
            Ok(Some((allocation, signals))) => self.run_in_job(allocation.job, Some(allocation), &signals),
            Ok(None) => 0,
            Err(error) => fail(&error.text, error.status),
        }
    }

    /// Runs the step between its prolog and its epilog. `allocation` is present if the job was allocated for this step.
    fn run_in_job(&self, job: u32, allocation: Option<Allocation>, signals: &SignalFd) -> u8 {
        let ProgramPart { options, argv, .. } = self.last();
        let job_environment = allocation.as_ref().map(|held| held.environment().to_vec()).unwrap_or_default();
        let hooks = LocalHooks { job, job_environment, command: argv };
        let started = match hooks.run_prolog(options.prolog.as_deref()) {
            Ok(()) => self.start_with_retries(job, allocation.as_ref(), signals),
            Err(text) => Err(StartError::from(text)),
        };
        let status = match started {
            Ok(Some(step)) => step.run(allocation, signals),
            Ok(None) => 0,
            Err(StartError { text, status, .. }) => {
                if let Some(allocation) = allocation
                    && !allocation.is_over()
                {
                    allocation.finish(ExitStatus { code: status, signal: 0 });
                }
                fail(&text, status)
            }
        };
        hooks.run_epilog(options.epilog.as_deref());
        status
    }

    /// Submits a job for the step and waits until it has nodes. Returns `None` with `--test-only`.
    fn allocate(&self) -> Result<Option<(Allocation, SignalFd)>, StartError> {
        let ProgramPart { options, args, .. } = self.last();
        let mut specs: Vec<JobSpec> = self.parts.iter().map(|part| part.options.job.spec.clone()).collect();
        for (spec, part) in specs.iter_mut().zip(&self.parts) {
            spec.name.clone_from(part.options.name.as_ref().unwrap_or(&self.first().name));
            // The files belong to the step, not to the job.
            spec.std_in = None;
            spec.std_out = None;
            spec.std_err = None;
            spec.client = Some(Client::Srun);
            spec.immediate = options.immediate_s.is_some();
            allocation::describe(spec, COMMAND.program, args)?;
        }
        let requester = Requester {
            program: COMMAND.program,
            refused: REFUSAL_PREFIX,
            clusters: options.job.clusters.as_deref(),
            quiet: options.job.quiet,
        };
        let Some(job) = allocation::submit(&requester, specs, options.job.test_only)? else { return Ok(None) };
        // The signals must be blocked before `hold` starts its thread, which inherits the mask.
        let signals = signals::watch().map_err(|error| cannot_hold(job, &error.into()))?;
        let mut allocation = Allocation::hold(&requester, job).map_err(|error| cannot_hold(job, &error))?;
        match allocation.wait_for_nodes(&signals, options.immediate_s) {
            Ok(()) => Ok(Some((allocation, signals))),
            Err(outcome) => {
                let mut error = StartError::from(abandon_allocation(&allocation, &outcome, options.immediate_s));
                if outcome == WaitOutcome::Late {
                    error.status = allocation::immediate_status();
                }
                Err(error)
            }
        }
    }

    /// Copies the program for `--bcast`, and calls [`Program::start`] once more for each node to which the job moves.
    fn start_with_retries(
        &self,
        job: u32,
        allocation: Option<&Allocation>,
        signals: &SignalFd,
    ) -> Result<Option<ConnectedStep>, StartError> {
        let options = &self.last().options;
        // A wrong `--het-group` would name another job.
        self.component_count(allocation.is_some())?;
        let mut program_copies = Vec::new();
        for (index, part) in self.parts.iter().enumerate() {
            program_copies.push(match &part.options.bcast {
                Some(destination) if !options.job.test_only => {
                    let component = job.saturating_add(part.component);
                    Some(around::broadcast_program(component, index, options.job.quiet, &part.argv, destination)?)
                }
                _ => None,
            });
        }
        let mut retry = StartRetry::new(job, signals, options.job.quiet);
        loop {
            let mut error = match self.start(job, allocation, &program_copies, signals) {
                Ok(step) => return Ok(step),
                Err(error) => error,
            };
            // With a duration of zero, this only checks whether a signal was the reason for the failure.
            let is_interrupted = signals::sleep_unless_ended(signals, Duration::ZERO).is_some();
            if is_interrupted || !retry.wait_for_another_try(error.failed_job.is_some()) {
                // The cause is asked for only now, when the controller has it.
                if let Some(failed_job) = error.failed_job {
                    error.text = explain_failed_launch(failed_job, &error.text);
                }
                return Err(error);
            }
        }
    }

    /// Creates the steps and connects to their nodes. Returns `None` with `--test-only`.
    ///
    /// `program_copies` has the path to which `--bcast` has copied each part's program.
    fn start(
        &self,
        job: u32,
        allocation: Option<&Allocation>,
        program_copies: &[Option<String>],
        signals: &SignalFd,
    ) -> Result<Option<ConnectedStep>, StartError> {
        let is_own_job = allocation.is_some();
        let component_count = self.component_count(is_own_job)?;
        let Some(steps) = self.create_steps(job, is_own_job, signals)? else { return Ok(None) };
        let merged = if self.divides_job { join_steps(&steps) } else { merge_steps(&steps, job, component_count) };
        let layout: Vec<NodeTasks> = steps.iter().flat_map(|step| &step.layout).cloned().collect();
        let task_count = steps.iter().flat_map(|step| &step.reply.nodes).map(|node| node.tasks).sum();
        let step_id = format!("{job}.{}", merged.step);

        let options = &self.last().options;
        // The parser has checked the options, but the controller may have created more tasks than they state.
        if self.parts.iter().any(|part| part.options.pty) && task_count > 1 {
            return Err(format!("srun: error: {PTY_NEEDS_ONE_TASK}").into());
        }
        if options.job.verbose > 0 && !options.job.quiet {
            complain(&verbose::describe_launch(job, &merged, &layout));
        }
        let (streams, inputs) = stdio::open(&self.parts, &steps, task_count)?;
        let session_options = self.session_options(job, &steps, task_count, is_own_job);

        let mut links = Vec::new();
        for step in &steps {
            match connect_to_nodes(&step.reply.nodes, &step.layout, &step.hello) {
                Ok(step_links) => links.extend(step_links),
                Err(NodeFailure { node, reason }) => {
                    let text = format!("srun: error: Task launch for {step_id} failed on node {node}: {reason}");
                    return Err(StartError { text, status: 1, failed_job: Some(step.hello.job_id) });
                }
            }
        }

        let mpi = options.mpi_or(&merged.mpi_default).map(|kind| {
            let secret = format!("{:032x}", rand::random::<u128>());
            mpi::describe_program(kind, &step_id, &secret, &layout)
        });
        let tasks_with_input: Vec<u32> = inputs.iter().flat_map(|input| &input.tasks).copied().collect();
        let context = LaunchContext {
            merged_step: &merged,
            mpi: mpi.as_ref(),
            tasks_with_input: &tasks_with_input,
            is_inside_job: runs_inside_job(job),
        };
        let mut launches = Vec::new();
        for (index, (part, step)) in self.parts.iter().zip(&steps).enumerate() {
            // There is one launch for each node, so their number is the id of the next node.
            let first_node_id = launches.len();
            let program_copy = program_copies.get(index).and_then(Option::as_deref);
            launches.extend(part.launches(&context, step, first_node_id, program_copy));
        }
        let x11_nodes = self.parts.iter().find_map(|part| part.options.x11);
        if x11_nodes.is_some() && merged.sealed {
            return Err(format!("srun: error: {SEALED_HAS_NO_X11}").into());
        }
        let x11 = x11_nodes.map(|nodes| X11Forwarding::start(nodes, job, &mut launches)).transpose();
        let x11 = x11.map_err(|error| format!("srun: error: {error}"))?;
        Ok(Some(ConnectedStep { session_options, links, launches, streams, inputs, x11 }))
    }

    /// Returns how many components the job has. Fails if a part names a component beyond them.
    fn component_count(&self, is_own_job: bool) -> Result<u32, String> {
        let count = if is_own_job {
            self.parts.len() as u32
        } else {
            slurm::variable("SLURM_HET_SIZE").and_then(|text| text.parse().ok()).unwrap_or(1)
        };
        let count = count.max(1);
        let highest = self.parts.iter().map(|part| part.component).max().unwrap_or(0);
        if highest >= count {
            let last = count - 1;
            return Err(format!(
                "srun: error: Requested het-group offset exceeds highest hetjob index ({highest} > {last})"
            ));
        }
        Ok(count)
    }

    /// Creates one step for each part. Returns `None` with `--test-only`.
    fn create_steps(&self, job: u32, is_own_job: bool, signals: &SignalFd) -> Result<Option<Vec<CreatedStep>>, String> {
        let mut steps: Vec<CreatedStep> = Vec::new();
        let mut first_rank = 0;
        for part in &self.parts {
            let mut taken_nodes = Vec::new();
            if self.divides_job {
                taken_nodes.extend(steps.iter().flat_map(|step| &step.reply.nodes).map(|node| node.name.clone()));
            }
            let request = StepRequest {
                // The components of a heterogeneous job have consecutive ids.
                job: job.saturating_add(part.component),
                is_own_job,
                is_only_part: self.parts.len() == 1,
                first_step: steps.first().map(|step| step.reply.step),
                taken_nodes,
                id: random_bytes()?,
                token: random_bytes()?,
            };
            let Some(reply) = part.create_step(&request, signals)? else { return Ok(None) };
            let task_counts: Vec<u32> = reply.nodes.iter().map(|node| node.tasks).collect();
            let mut layout = Vec::new();
            for (node, ranks) in reply.nodes.iter().zip(part.ranks(&reply.nodes)) {
                layout.push((node.name.clone(), ranks.into_iter().map(|rank| first_rank + rank).collect()));
            }
            let ranks = first_rank..first_rank + task_counts.iter().sum::<u32>();
            first_rank = ranks.end;
            let hello = StepHello {
                job_id: request.job,
                step: reply.step,
                token: request.token.to_vec(),
                ..StepHello::default()
            };
            steps.push(CreatedStep { reply, hello, layout, ranks });
        }
        Ok(Some(steps))
    }

    fn session_options(&self, job: u32, steps: &[CreatedStep], task_count: u32, is_own_job: bool) -> SessionOptions {
        let options = &self.last().options;
        let step = &steps[0].reply;
        let mut exit_rules = Vec::new();
        for (part, created) in self.parts.iter().zip(steps) {
            let wait_s = part.options.wait_s_or(step.wait_default_s);
            // For a job that was allocated for the step, the controller enforces the limit.
            let limit_s = part.options.job.spec.time_limit.and_then(TimeLimit::seconds).filter(|_| !is_own_job);
            exit_rules.push(ExitRule {
                ranks: created.ranks.clone(),
                kill_on_bad_exit: part.options.kill_on_bad_exit_or(step.kill_on_bad_exit_default),
                wait: (wait_s > 0).then(|| Duration::from_secs(wait_s)),
                time_limit: limit_s.map(Duration::from_secs),
            });
        }
        SessionOptions {
            step: format!("StepId={job}.{}", step.step),
            tasks: task_count,
            exit_rules,
            forwards_interrupts: options.disable_status || options.pty,
            quit_on_interrupt: options.quit_on_interrupt,
            pty: options.pty,
            quiet: options.job.quiet,
            reports_failed_tasks: true,
            omits_repeated_exits: number_in("SLURM_SRUN_REDUCE_TASK_EXIT_MSG").is_some_and(|number| number != 0),
            cancelled_line_node: number_in("SLURM_STEP_KILLED_MSG_NODE_ID"),
            carries_ssh: false,
            is_passive: false,
            is_in_its_job: runs_inside_job(job),
            no_kill: options.job.spec.no_kill == Some(true),
            // No single step of several may end the job, so the session does that when all have ended.
            releases_allocation: is_own_job && self.parts.len() > 1,
            kill_wait: Duration::from_secs(step.kill_wait_s),
        }
    }
}

/// Returns the single step that the tasks of all parts see.
fn merge_steps(steps: &[CreatedStep], job: u32, component_count: u32) -> StepMade {
    if let [step] = steps
        && component_count == 1
    {
        return step.reply.clone();
    }
    let replies: Vec<StepMade> = steps.iter().map(|step| step.reply.clone()).collect();
    let mut merged = components::merge_steps(&replies, job);
    merged.environment.push(format!("SLURM_HET_SIZE={component_count}").into_bytes());
    merged
}

/// Returns the single step that the tasks see whose parts are on different nodes of one job.
fn join_steps(steps: &[CreatedStep]) -> StepMade {
    let mut joined = steps.first().map(|step| step.reply.clone()).unwrap_or_default();
    joined.nodes = steps.iter().flat_map(|step| &step.reply.nodes).cloned().collect();
    joined
}

/// Cancels a job that got no nodes, unless it has ended already, and returns Slurm's message for the case.
fn abandon_allocation(allocation: &Allocation, outcome: &WaitOutcome, immediate_s: Option<u64>) -> String {
    let job = allocation.job;
    match outcome {
        WaitOutcome::There | WaitOutcome::Over => {
            format!(
                "srun: Job has been cancelled\nsrun: error: {REFUSAL_PREFIX}: Job/step already completing or completed"
            )
        }
        WaitOutcome::Signal(_) => {
            allocation.cancel();
            format!("srun: Force Terminated JobId={job}\nsrun: Job allocation {job} has been revoked")
        }
        WaitOutcome::Late => {
            allocation.cancel();
            let reason = if immediate_s.is_some_and(|seconds| seconds <= 1) {
                "Immediate execution impossible, insufficient priority"
            } else {
                "Requested nodes are busy"
            };
            format!("srun: error: {REFUSAL_PREFIX}: {reason}")
        }
    }
}

/// Returns whether this process runs in a container of the job. The variable alone does not tell, because the shell of
/// `salloc` has it too and runs outside.
pub(super) fn runs_inside_job(job: u32) -> bool {
    std::env::var("SLURM_JOB_ID").is_ok_and(|id| id == job.to_string()) && Path::new("/.gpun/task").exists()
}

fn number_in(variable: &str) -> Option<usize> {
    slurm::variable(variable)?.parse().ok()
}

fn random_bytes<const N: usize>() -> Result<[u8; N], String> {
    random::bytes().map_err(|error| format!("srun: error: {error}"))
}

fn cannot_hold(job: u32, error: &io::Error) -> String {
    format!("srun: error: cannot hold the allocation of job {job}: {error}")
}

/// Prints `text` to standard error and returns `status`.
fn fail(text: &str, status: u8) -> u8 {
    complain(text.trim_end());
    status
}
