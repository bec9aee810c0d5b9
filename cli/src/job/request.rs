//! A submission: what this process adds to it, how it is sent, and what the reply means.

use std::{
    io::IsTerminal,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_compat::text::{hostlist, moment};
use gpun_proto::{
    core::{Refusal, partition::Partition, spec::JobSpec},
    decode,
    pb::{self, submit_reply},
    quick::{CallError, Code, Quick},
};
use nix::sys::resource::{Resource, getrlimit};

use crate::{cluster, controller, slurm};

/// A controller that is being restarted or elects a leader is waited for this long; the same request id goes along each time.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

/// Between two tries.
pub(crate) const PAUSE: Duration = Duration::from_millis(50);

/// Longest wait for the answer of one try.
pub(crate) const ANSWER_WAIT: Duration = Duration::from_secs(30);

/// Resource limits that are carried over, as Slurm does by default.
pub(crate) const LIMITS: [Resource; 10] = [
    Resource::RLIMIT_CPU,
    Resource::RLIMIT_FSIZE,
    Resource::RLIMIT_DATA,
    Resource::RLIMIT_STACK,
    Resource::RLIMIT_CORE,
    Resource::RLIMIT_RSS,
    Resource::RLIMIT_NPROC,
    Resource::RLIMIT_NOFILE,
    Resource::RLIMIT_MEMLOCK,
    Resource::RLIMIT_AS,
];

/// What any request says of the process that makes it.
pub fn describe(spec: &mut JobSpec, program: &str, args: &[String], dir: &Path, host: &str) {
    spec.work_dir = dir.join(&spec.work_dir).to_string_lossy().trim_end_matches('/').to_owned();
    if spec.work_dir.is_empty() {
        spec.work_dir.push('/');
    }
    spec.submit_line =
        Some(std::iter::once(program).chain(args.iter().map(String::as_str)).collect::<Vec<_>>().join(" "));
    spec.umask = Some(umask());
    spec.submit_host = Some(host.to_owned());
    spec.submit_sid = nix::unistd::getsid(None).ok().and_then(|sid| u32::try_from(sid.as_raw()).ok());
    spec.rlimits = own_limits().collect();
}

/// This process's umask. The system call could only tell it by changing it, also for other threads.
pub(crate) fn umask() -> u32 {
    // It is the second line.
    let mut start = [0; 256];
    let read = std::fs::File::open("/proc/self/status").and_then(|mut file| std::io::Read::read(&mut file, &mut start));
    let status = String::from_utf8_lossy(&start[..read.unwrap_or(0)]);
    let mask = status.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok());
    mask.unwrap_or(0o022)
}

/// This process's soft limits, which hold for what it has started on a node: each one's number and value.
pub fn own_limits() -> impl Iterator<Item = (u32, u64)> {
    LIMITS.iter().filter_map(|limit| Some((*limit as u32, getrlimit(*limit).ok()?.0)))
}

/// The line of `--test-only`.
pub fn would_start(program: &str, estimate: &pb::StartEstimate) -> String {
    let seconds = i64::try_from(estimate.start_ms / 1000).unwrap_or(i64::MAX);
    let start = moment::show(seconds, seconds, &crate::zone::local(), &moment::Style::Standard);
    let place = match hostlist::compress(&estimate.nodes) {
        none if none.is_empty() => String::new(),
        nodes => format!(" on nodes {nodes}"),
    };
    let pb::StartEstimate { job_id, cpus, partition, .. } = estimate;
    format!("{program}: Job {job_id} to start at {start} using {cpus} processors{place} in partition {partition}")
}

pub(crate) fn connect(dir: &Path) -> Result<Quick, CallError> {
    let quick = Quick::connect(&cluster::socket(dir))?;
    quick.set_timeout(Some(ANSWER_WAIT))?;
    Ok(quick)
}

/// Why a submission got no answer.
pub enum Failure {
    /// The call failed.
    Call(CallError),
    /// Lines for standard error.
    Text(String),
}

/// Sends a job; while nobody answers, again and again with the same request id, so that it becomes one job.
///
/// # Errors
/// [`Failure::Text`] if the job may exist all the same. After [`Failure::Call`] it does not.
pub fn send(
    program: &str,
    clusters: Option<&str>,
    request: &pb::SubmitRequest,
    dir: &Path,
) -> Result<(Quick, pb::SubmitReply), Failure> {
    let started = Instant::now();
    let mut may_exist = false;
    loop {
        let error = match connect(dir) {
            Ok(mut quick) => {
                // After a try that may have made the job, the name has been checked.
                if !may_exist {
                    slurm::check_clusters(&mut quick, program, clusters).map_err(Failure::Text)?;
                }
                match quick.submit(request) {
                    Ok(reply) => return Ok((quick, reply)),
                    Err(error) => {
                        may_exist |= quick.is_in_doubt() && !request.test_only;
                        error
                    }
                }
            }
            Err(error) => error,
        };
        if error.is_unreachable() && started.elapsed() < PATIENCE && dir.exists() {
            thread::sleep(PAUSE);
        } else if may_exist {
            controller::hint(&error);
            return Err(Failure::Text(unconfirmed(program, request, &error)));
        } else {
            return Err(Failure::Call(error));
        }
    }
}

/// Returns the lines for a submission that may have made a job. `error` is that of the last try.
fn unconfirmed(program: &str, request: &pb::SubmitRequest, error: &CallError) -> String {
    // The controller's own words for these advise another try, which could make a second job.
    let is_leaderless =
        matches!(error, CallError::Busy(_)) || matches!(error.code(), Some(Code::Aborted | Code::Unavailable));
    let cause = if is_leaderless { "No controller answered in time".to_owned() } else { controller::words(error) };
    let name = decode::<JobSpec>(&request.spec).map(|spec| spec.name).unwrap_or_default();
    let owner = request.user.map_or_else(|| "--me".to_owned(), |uid| format!("--user={uid}"));
    format!(
        "{program}: error: The submission is not confirmed: {cause}\n\
         {program}: error: The job may exist. Before you submit it again, look for {name:?} in `squeue {owner} --states=all`"
    )
}

/// Which part of a refused request no node has: for people, so only on a terminal.
pub fn lacking(specs: &[JobSpec], refusal: &Refusal) -> Option<String> {
    use Refusal::{CpusPerNode, Feature, Gres, Layout, Memory, NodeConfigUnavailable};
    let is_of_nodes = matches!(refusal, NodeConfigUnavailable | Memory | CpusPerNode | Layout | Feature | Gres);
    if !is_of_nodes || !std::io::stderr().is_terminal() {
        return None;
    }
    let mut quick = controller::connect_to(&cluster::dir(), Duration::ZERO).ok()?;
    let (nodes, _) = controller::list_nodes(&mut quick, Vec::new()).ok()?;
    let partitions = controller::list_partitions(&mut quick, Vec::new()).ok()?;
    specs.iter().find_map(|spec| {
        let is_meant = |one: &Partition| match spec.partitions.as_slice() {
            [] => one.is_default,
            named => named.contains(&one.name),
        };
        let meant: Vec<&Partition> =
            partitions.iter().map(|view| &view.partition).filter(|one| is_meant(one)).collect();
        let nodes = nodes.iter().map(|view| &view.node);
        let nodes: Vec<_> = nodes.filter(|node| meant.iter().any(|partition| partition.has_node(&node.name))).collect();
        gpun_compat::submit::lacking::lacking(spec, &nodes)
    })
}

/// What came of a submission.
pub(crate) enum Reply {
    Job(u32),
    /// The answer to `--test-only`.
    Estimate(pb::StartEstimate),
    Refused(Refusal),
}

/// Sends a job by [`send`], and reads the reply.
pub(crate) fn submit(
    program: &str,
    clusters: Option<&str>,
    request: &pb::SubmitRequest,
    dir: &Path,
) -> Result<Reply, Failure> {
    let unreadable = |why: String| Failure::Call(CallError::Protocol(why));
    match send(program, clusters, request, dir)?.1.result {
        Some(submit_reply::Result::JobId(id)) => Ok(Reply::Job(id)),
        Some(submit_reply::Result::Estimate(estimate)) => Ok(Reply::Estimate(estimate)),
        Some(submit_reply::Result::Refusal(refusal)) => {
            decode(&refusal).map(Reply::Refused).map_err(|error| unreadable(error.to_string()))
        }
        None => Err(unreadable("it is empty".to_owned())),
    }
}
