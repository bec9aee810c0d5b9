//! `scontrol listpids` and `pidinfo`: show which processes of this machine belong to which job.
//!
//! Both read `/proc`, so the process ids are those that the caller can use: the container's in a job, and the machine's
//! outside. Root sees all processes there, and other users see their own.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::Read,
    time::Duration,
};

use gpun_compat::{
    scontrol::{
        options::message,
        pids::{self, JobProcess, Membership, TaskIds},
    },
    text::{jobid, moment},
};
use gpun_proto::{core::bounds::ENVIRONMENT_MAX, encode, pb};

use super::fail;
use crate::{
    cluster, controller,
    job::{named, session::reference},
    out::Out,
    slurm,
};

const NO_JOB: &str = "Failed to locate job for requested pid";

/// Runs `scontrol listpids [JOB[.STEP]|*] [NODE]`.
pub(super) fn list(words: &[String], out: &mut Out) -> u8 {
    if words.len() > 2 {
        return fail(&message::too_many("listpids"));
    }
    let mut processes = job_processes();
    if let Some(node) = words.get(1) {
        processes.retain(|process| process.membership.is_on(node));
    }
    let node = words.get(1).cloned().unwrap_or_else(gpun_proto::host_name);
    let mut absence = format!("No job steps exist on node {node}.");
    if let Some(id) = words.first().filter(|id| *id != "*") {
        let Some(selector) = jobid::parse(id) else { return fail(&format!("\"{id}\" does not look like a jobid")) };
        let job = match selector.part() {
            Some(part) => named::id_of_part(&part).ok(),
            None => Some(selector.job),
        };
        processes.retain(|process| Some(process.membership.job) == job);
        absence = format!("There are no steps for job {selector} on node {node}.");
        if let Some(step) = &selector.step {
            processes.retain(|process| process.membership.step_name() == *step);
            absence = format!("StepId={selector}.{step} does not exist on node {node}.");
        }
    }
    if processes.is_empty() {
        return fail(&absence);
    }
    add_missing_ranks(&mut processes);
    out.text(&pids::table(processes));
    0
}

/// Asks the nodes for the tasks of jobs in which none was found. Outside a job, the kernel may show the environment of
/// its processes only to root. Without an answer, the processes are listed without ranks.
fn add_missing_ranks(processes: &mut [JobProcess]) {
    let mut jobs: BTreeSet<u32> = processes.iter().map(|process| process.membership.job).collect();
    for process in processes.iter().filter(|process| process.task.is_some()) {
        jobs.remove(&process.membership.job);
    }
    // The nodes know the machine's process ids, which mean nothing in a container.
    if jobs.is_empty() || job_process(std::process::id()).is_some() {
        return;
    }
    let Ok(mut client) = controller::connect_to(&cluster::dir(), Duration::ZERO) else { return };
    for job in jobs {
        let Ok(reply) = client.measure_jobs(&pb::MeasureJobsRequest { job: encode(&reference(job)) }) else { return };
        let Some(usage) = reply.jobs.iter().find(|usage| usage.job_id == job) else { continue };
        for process in processes.iter_mut().filter(|process| process.membership.job == job) {
            process.task = find_task(usage, process);
        }
    }
}

fn find_task(usage: &pb::JobUse, process: &JobProcess) -> Option<TaskIds> {
    let node = usage.nodes.iter().find(|node| process.membership.is_on(&node.name))?;
    let step = node.steps.iter().find(|step| step.step == process.membership.step)?;
    let (local, task) = (0u32..).zip(&step.tasks).find(|(_, task)| task.pid == process.pid)?;
    Some(TaskIds { local, global: task.task })
}

/// Runs `scontrol pidinfo PID`.
pub(super) fn show_job(words: &[String], out: &mut Out) -> u8 {
    let pid = match words {
        [] => return fail("missing argument for keyword:pidinfo"),
        [pid] => pid,
        _ => return fail(&message::too_many("pidinfo")),
    };
    let Some(process) = pid.parse().ok().and_then(job_process) else { return fail(NO_JOB) };
    let id = process.membership.job;
    let request = controller::request_jobs([&reference(id)]);
    let listed = match controller::connect().and_then(|mut client| controller::list_jobs(&mut client, &request)) {
        Ok(listed) => listed,
        Err(error) => return slurm::failed("Failed to get job end time: ", &error),
    };
    // The process may belong to another cluster on this machine.
    let view = listed.jobs.iter().find(|view| view.job.id.0 == id);
    let Some(view) = view.filter(|view| view.nodes.iter().any(|node| process.membership.is_on(node))) else {
        return fail(NO_JOB);
    };
    let Some(end) = view.job.runs_until() else {
        out.line(&format!("Slurm JobId={id} has no end time: it has no time limit, or is suspended"));
        return 0;
    };
    let end_s = i64::try_from(end.0 / 1000).unwrap_or(i64::MAX);
    out.line(&format!("Slurm JobId={id} ends at {}", moment::headline(end_s, &crate::zone::local())));
    out.line(&format!("Job remaining time is {} seconds", end.0.saturating_sub(listed.now_ms) / 1000));
    0
}

/// Returns the processes of jobs that the caller may see.
fn job_processes() -> Vec<JobProcess> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    entries.flatten().filter_map(|entry| job_process(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// Returns `None` for a process that has exited, that the caller may not see, or that no job has started.
fn job_process(pid: u32) -> Option<JobProcess> {
    let membership = Membership::of_cgroups(&String::from_utf8_lossy(&read_proc(pid, "cgroup")?))?;
    let status = String::from_utf8_lossy(&read_proc(pid, "status")?).into_owned();
    let caller = nix::unistd::Uid::effective();
    if !caller.is_root() && pids::uid_in_status(&status)? != caller.as_raw() {
        return None;
    }
    // Process 1 of a container is gpunion's own.
    let inner_pid = pids::inner_pid_in_status(&status).filter(|inner_pid| *inner_pid != 1)?;
    let task = read_proc(pid, "environ").and_then(|environment| pids::task_ids(&environment, inner_pid));
    Some(JobProcess { pid, membership, task })
}

/// Reads a process's file, up to a limit, since the process decides the size of its environment.
fn read_proc(pid: u32, name: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(format!("/proc/{pid}/{name}")).ok()?.take(ENVIRONMENT_MAX as u64).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}
