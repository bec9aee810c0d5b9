//! Asks the controller to create a step, and waits while other steps hold the resources that it needs.

use std::time::{Duration, Instant};

use gpun_compat::{
    names::error,
    step::srun::COMMAND,
    submit::hosts::{ranks_on_node, tasks_on_nodes},
};
use gpun_proto::{
    core::{
        Refusal, TimeLimit,
        spec::{GresRequest, MemoryRequest},
        step::{self, StepSpec},
    },
    decode, encode,
    pb::{CreateStepRequest, StepMade, StepNode, create_step_reply},
    quick::{BlockingClient, CallError},
};
use nix::sys::signalfd::SignalFd;

use super::parse::ProgramPart;
use crate::{controller, out::complain, slurm, step::signals::sleep_unless_ended};

/// The interval between two requests for a step that has to wait grows from the first of these to the second.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_millis(3);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The creation of a step is reported if other steps kept it waiting for longer than this. A shorter wait only means
/// that the end of the previous step was still on its way to the controller.
const CREATED_NOTICE_DELAY: Duration = Duration::from_millis(500);

/// The user is told that a step waits once it has waited this long.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// The inputs of a step's creation that do not come from the command line.
pub(super) struct StepRequest {
    /// The id of the job, or of the component in a heterogeneous job.
    pub job: u32,
    /// Whether the job was allocated for this step.
    pub is_own_job: bool,
    /// Whether the program has no other part.
    pub is_only_part: bool,
    /// The step of the program's first part, unless this is the first part.
    pub first_step: Option<u32>,
    /// The nodes that earlier parts have taken in the same job.
    pub taken_nodes: Vec<String>,
    /// The request id, by which the controller recognises a repeated request.
    pub id: [u8; 16],
    /// The secret with which this process will authenticate to the step's nodes.
    pub token: [u8; 32],
}

impl ProgramPart {
    /// Creates the step, retrying while other steps hold its resources. Returns `None` with `--test-only`.
    pub(super) fn create_step(&self, request: &StepRequest, signals: &SignalFd) -> Result<Option<StepMade>, String> {
        let options = &self.options;
        let job = request.job;
        let message = CreateStepRequest {
            request_id: request.id.to_vec(),
            job_id: job,
            spec: encode(&self.step_spec(request)),
            token: request.token.to_vec(),
            ssh: false,
        };
        let mut client = connect(job)?;
        slurm::check_clusters(&mut client, COMMAND.program, options.job.clusters.as_deref())?;
        if options.job.test_only {
            complain("srun: The step would be requested; nothing was started");
            return Ok(None);
        }
        let started = Instant::now();
        let mut interval = FIRST_RETRY_INTERVAL;
        let mut is_wait_reported = false;
        let mut first_refused_at: Option<Instant> = None;
        let mut waited = Duration::ZERO;
        loop {
            let refusal = match call_create_step(&mut client, &message)? {
                create_step_reply::Result::Made(mut step) => {
                    step.environment = crate::desk::trusted_variables(step.environment);
                    if waited > CREATED_NOTICE_DELAY && !options.job.quiet {
                        complain(&format!("srun: Step created for StepId={job}.{}", step.step));
                    }
                    return Ok(Some(step));
                }
                create_step_reply::Result::Refusal(refusal) => {
                    decode::<Refusal>(&refusal).map_err(|error| creation_error(job, &error.to_string()))?
                }
            };
            let reason = error::of(&refusal, error::Operation::Other);
            if refusal == Refusal::UnknownJob {
                return Err(format!(
                    "srun: error: Unable to confirm allocation for job {job}: {reason}\n\
                     srun: Check SLURM_JOB_ID environment variable. Expired or invalid job {job}"
                ));
            }
            let is_late = options.immediate_s.is_some_and(|limit_s| started.elapsed() >= Duration::from_secs(limit_s));
            if refusal != Refusal::StepBusy || is_late {
                return Err(creation_error(job, &reason));
            }
            // The time of a slow controller's first and last answers is no wait for resources.
            waited = first_refused_at.get_or_insert_with(Instant::now).elapsed();
            if !is_wait_reported && waited > WAIT_NOTICE_DELAY && !options.job.quiet {
                is_wait_reported = true;
                complain(&format!("srun: Job {job} step creation temporarily disabled, retrying ({reason})"));
            }
            // No connection is held during the pause, because a script may start hundreds of steps that all wait.
            drop(client);
            if let Some(signal) = sleep_unless_ended(signals, interval) {
                let error_line = creation_error(job, &error::of(&Refusal::AlreadyDone, error::Operation::Other));
                return Err(format!("srun: Cancelled pending job step with signal {signal}\n{error_line}"));
            }
            interval = (interval * 3 / 2).min(MAX_RETRY_INTERVAL);
            client = connect(job)?;
        }
    }

    /// Returns the ranks on each node of the created step, counted from this part's first.
    pub(super) fn ranks(&self, nodes: &[StepNode]) -> Vec<Vec<u32>> {
        let task_counts: Vec<u32> = nodes.iter().map(|node| node.tasks).collect();
        let task_hosts = &self.options.task_hosts;
        // A single node has all ranks, and in a job that has moved it may have been named by another name.
        if task_hosts.is_empty() || self.options.job.spec.node_list.len() == 1 {
            return step::ranks(&task_counts, self.options.distribution);
        }
        nodes.iter().map(|node| ranks_on_node(&node.name, task_hosts)).collect()
    }

    fn step_spec(&self, request: &StepRequest) -> StepSpec {
        let options = &self.options;
        let job_spec = &options.job.spec;
        let ends_job = if !request.is_only_part {
            Some(false)
        } else if self.ends_job.is_none() && options.bcast.is_some() {
            // The copy of the program was the job's first step, so the controller must be told which one is the last.
            Some(true)
        } else {
            self.ends_job
        };
        let mut spec = StepSpec {
            name: self.name.clone(),
            ntasks: options.ntasks,
            cpus_per_task: options.cpus_per_task.or(options.cpus_for_gpus),
            overcommit: job_spec.overcommit,
            submit_line: Some(self.submit_line.clone()),
            ntasks_per_node: job_spec.ntasks_per_node,
            ends_job,
            beside: request.first_step,
            layout: options.task_hosts.is_empty().then_some(options.distribution),
            ..StepSpec::default()
        };
        if !options.task_hosts.is_empty() {
            spec.node_list.clone_from(&job_spec.node_list);
            spec.tasks_on_nodes = tasks_on_nodes(&job_spec.node_list, &options.task_hosts);
        }
        // The options below have already shaped a job that was allocated for the step.
        if request.is_own_job {
            spec.exact = options.is_exact_in_own_job;
            return spec;
        }
        spec.exact = options.exact;
        spec.overlap = options.overlap;
        spec.nodes = options.nodes;
        spec.nodes_max = options.nodes_max;
        spec.relative = options.relative;
        spec.limit_s = job_spec.time_limit.and_then(TimeLimit::seconds);
        spec.node_list.clone_from(&job_spec.node_list);
        spec.exclude = [job_spec.exclude.as_slice(), request.taken_nodes.as_slice()].concat();
        if options.gres_said {
            spec.gres = without_zero_counts(&job_spec.gres);
            spec.gres_total = without_zero_counts(&job_spec.gres_total);
            spec.gres_per_task = without_zero_counts(&job_spec.gres_per_task);
            // A step that names no resources gets the job's, so a request for none needs a flag of its own.
            spec.no_gres = spec.gres.is_empty() && spec.gres_total.is_empty() && spec.gres_per_task.is_empty();
        }
        if options.memory_said {
            spec.memory = job_spec.memory;
        } else if job_spec.memory != MemoryRequest::Default
            && !options.external_launcher
            && has_variables_of(request.job)
        {
            spec.inherited_memory = Some(job_spec.memory);
        }
        spec.needs_gpus = options.needs_gpus;
        spec
    }
}

/// Returns whether this process's variables describe `job`, and not another job or component.
fn has_variables_of(job: u32) -> bool {
    slurm::variable("SLURM_JOB_ID") == Some(job.to_string()) && slurm::variable("SLURM_HET_SIZE").is_none()
}

/// Sends the request, and repeats it on a new connection if the controller goes away.
fn call_create_step(
    client: &mut BlockingClient,
    request: &CreateStepRequest,
) -> Result<create_step_reply::Result, String> {
    let job = request.job_id;
    loop {
        match client.create_step(request) {
            Ok(reply) => return reply.result.ok_or_else(|| creation_error(job, "the controller gave no answer")),
            // The request id stays the same, so a controller that comes back creates the step only once.
            // `Busy` is not retried here, because the client has done that already.
            Err(error) if error.is_unreachable() && !matches!(error, CallError::Busy(_)) => *client = connect(job)?,
            Err(error) => return Err(creation_error(job, &controller::error_message(&error))),
        }
    }
}

fn connect(job: u32) -> Result<BlockingClient, String> {
    controller::connect().map_err(|error| creation_error(job, &controller::error_message(&error)))
}

fn creation_error(job: u32, reason: &str) -> String {
    format!("srun: error: Unable to create step for job {job}: {reason}")
}

fn without_zero_counts(requests: &[GresRequest]) -> Vec<GresRequest> {
    requests.iter().filter(|request| request.count > 0).cloned().collect()
}
