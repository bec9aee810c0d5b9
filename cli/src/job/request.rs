//! Submits a job: completes its description, sends it at most once, and interprets the reply.

use std::{
    fs::File,
    io::{ErrorKind, IsTerminal, Read},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_compat::{
    submit::lacking,
    text::{hostlist, moment},
};
use gpun_proto::{
    core::{Refusal, TimeMs, advice, local_folder::LocalFolder, node::Node, partition::Partition, spec::JobSpec},
    decode,
    pb::{self, submit_reply},
    quick::{BlockingClient, CallError, Code},
};
use nix::{
    errno::Errno,
    sys::resource::{Resource, getrlimit},
};

use crate::{cluster, controller, desk, slurm};

/// How long a submission waits for a controller that is restarting or electing a leader.
pub(crate) const CONTROLLER_WAIT: Duration = Duration::from_secs(10);

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The longest wait for the reply to one try.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

const NODE_FILE_MAX_BYTES: u64 = 16 << 20;

/// The resource limits that a job inherits from its submitter, as it does by default in Slurm.
const PROPAGATED_LIMITS: [Resource; 10] = [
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

/// Records in `spec` where and how the job was submitted: the command line, host, session, umask and resource limits.
/// Also resolves the working folder against `dir`, and records whether that is on a local disk.
pub(crate) fn describe(spec: &mut JobSpec, program: &str, args: &[String], dir: &Path, host: &str) {
    spec.work_dir = dir.join(&spec.work_dir).to_string_lossy().trim_end_matches('/').to_owned();
    if spec.work_dir.is_empty() {
        spec.work_dir.push('/');
    }
    let words: Vec<&str> = std::iter::once(program).chain(args.iter().map(String::as_str)).collect();
    spec.submit_line = Some(words.join(" "));
    spec.umask = Some(umask());
    spec.submit_host = Some(host.to_owned());
    spec.submit_sid = nix::unistd::getsid(None).ok().and_then(|sid| u32::try_from(sid.as_raw()).ok());
    spec.rlimits = own_limits().collect();
    spec.local_folder = local_folder(Path::new(&spec.work_dir)).map(Box::new);
    spec.desk = desk::origin();
}

/// Returns where a folder is, unless it is shared. One that the caller cannot reach is not hers to compare with.
pub(crate) fn local_folder(folder: &Path) -> Option<LocalFolder> {
    let mount = match gpun_depot::local_folder::unshared_mount(folder) {
        Ok(mount) => mount?,
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotADirectory) => return None,
        Err(error) => {
            crate::out::hint(&format!("cannot tell whether other machines have {}: {error}", folder.display()));
            return None;
        }
    };
    let nodes = cluster::local_nodes(&cluster::dir()).unwrap_or_default();
    Some(LocalFolder::new(nodes.into_iter().next(), mount))
}

/// Returns this process's umask. It is read from `/proc`, because the system call can only return it by changing it,
/// which would affect other threads.
pub(crate) fn umask() -> u32 {
    // The umask is on the second line, so the start of the file is enough.
    let mut start = [0; 256];
    let length = File::open("/proc/self/status").and_then(|mut file| file.read(&mut start)).unwrap_or(0);
    let status = String::from_utf8_lossy(&start[..length]);
    let mask = status.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok());
    mask.unwrap_or(0o022)
}

/// Returns the octal value of `SLURM_UMASK`, which overrides the caller's own mask.
pub(crate) fn umask_variable() -> Option<u32> {
    u32::from_str_radix(&slurm::variable("SLURM_UMASK")?, 8).ok().filter(|mask| *mask <= 0o777)
}

/// Returns the resource number and the soft limit for each limit that jobs and tasks inherit from this process.
pub(crate) fn own_limits() -> impl Iterator<Item = (u32, u64)> {
    PROPAGATED_LIMITS.iter().filter_map(|limit| Some((*limit as u32, getrlimit(*limit).ok()?.0)))
}

/// Reads a file of node names. The error is the reason, in the words of the C library.
pub(crate) fn read_node_file(path: &str) -> Result<String, String> {
    let mut text = String::new();
    match File::open(path).and_then(|file| file.take(NODE_FILE_MAX_BYTES + 1).read_to_string(&mut text)) {
        Ok(length) if length as u64 > NODE_FILE_MAX_BYTES => Err(Errno::EFBIG.desc().to_owned()),
        Ok(_) => Ok(text),
        Err(error) => match error.raw_os_error() {
            Some(number) => Err(Errno::from_raw(number).desc().to_owned()),
            None => Err(error.to_string()),
        },
    }
}

/// Returns the line that `--test-only` prints.
pub(crate) fn would_start(program: &str, estimate: &pb::StartEstimate) -> String {
    let seconds = i64::try_from(estimate.start_ms / 1000).unwrap_or(i64::MAX);
    let start = moment::show(seconds, seconds, &crate::zone::local(), &moment::Style::Standard);
    let nodes = hostlist::compress(&estimate.nodes);
    let on_nodes = if nodes.is_empty() { String::new() } else { format!(" on nodes {nodes}") };
    let pb::StartEstimate { job_id, cpus, partition, .. } = estimate;
    format!("{program}: Job {job_id} to start at {start} using {cpus} processors{on_nodes} in partition {partition}")
}

/// Connects to the controller of the cluster in `dir`, without retrying.
pub(crate) fn connect(dir: &Path) -> Result<BlockingClient, CallError> {
    let client = BlockingClient::connect(&cluster::socket(dir))?;
    client.set_timeout(Some(REPLY_TIMEOUT))?;
    Ok(client)
}

/// Why a submission got no reply.
pub enum Failure {
    /// The call failed, and no job was created.
    Call(CallError),
    /// The text for standard error.
    Text(String),
}

/// Sends a submission, and returns the connection and the reply.
///
/// While no controller answers, the request is repeated with the same request id, so that it creates at most one job.
///
/// # Errors
/// After [`Failure::Text`] the job may exist all the same, and the text then says so. After [`Failure::Call`] it does
/// not.
pub(crate) fn send(
    program: &str,
    clusters: Option<&str>,
    request: &pb::SubmitRequest,
    dir: &Path,
) -> Result<(BlockingClient, pb::SubmitReply), Failure> {
    desk::register(request).map_err(|error| Failure::Text(format!("{program}: error: {error}")))?;
    let started = Instant::now();
    let mut may_exist = false;
    loop {
        let error = match connect(dir) {
            Ok(mut client) => {
                // An earlier try has passed this check, and a failure now would hide that the job may exist.
                if !may_exist {
                    slurm::check_clusters(&mut client, program, clusters).map_err(Failure::Text)?;
                }
                match client.submit(request) {
                    Ok(reply) => return Ok((client, reply)),
                    Err(error) => {
                        may_exist |= client.is_in_doubt() && !request.test_only;
                        error
                    }
                }
            }
            Err(error) => error,
        };
        if error.is_unreachable() && started.elapsed() < CONTROLLER_WAIT && dir.exists() {
            thread::sleep(RETRY_INTERVAL);
        } else if may_exist {
            controller::hint(&error);
            return Err(Failure::Text(unconfirmed_text(program, request, &error)));
        } else {
            return Err(Failure::Call(error));
        }
    }
}

/// Returns the error text for a submission that may have created a job. `error` is that of the last try.
fn unconfirmed_text(program: &str, request: &pb::SubmitRequest, error: &CallError) -> String {
    // The controller's messages for these errors advise another try, which could create a second job.
    let is_leaderless =
        matches!(error, CallError::Busy(_)) || matches!(error.code(), Some(Code::Aborted | Code::Unavailable));
    let cause =
        if is_leaderless { "No controller answered in time".to_owned() } else { controller::error_message(error) };
    let name = decode::<JobSpec>(&request.spec).map(|spec| spec.name).unwrap_or_default();
    let owner = request.user.map_or_else(|| "--me".to_owned(), |uid| format!("--user={uid}"));
    format!(
        "{program}: error: The submission is not confirmed: {cause}\n\
         {program}: error: The job may exist. Before you submit it again, look for {name:?} in `squeue {owner} --states=all`"
    )
}

/// Returns a hint that says which part of a refused request no node can provide. The hint is meant for people, so there
/// is no hint unless standard error is a terminal.
pub(crate) fn lacking(specs: &[JobSpec], refusal: &Refusal) -> Option<String> {
    use Refusal::{CpusPerNode, Feature, Gres, Layout, Memory, NodeConfigUnavailable};
    let is_about_nodes = matches!(refusal, NodeConfigUnavailable | Memory | CpusPerNode | Layout | Feature | Gres);
    if !is_about_nodes || !std::io::stderr().is_terminal() {
        return None;
    }
    compare_with_nodes(specs, |spec, nodes, partitions| {
        lacking::lacking(spec, nodes)
            .or_else(|| partitions.iter().find_map(|partition| lacking::over_cpu_limit(spec, nodes, partition)))
    })
}

/// Returns the reason for a refusal whose message does not lead to it: a deadline that cannot be met, or an image that
/// no driver suits. Unlike a hint, this reason is not limited to terminals.
pub(crate) fn hidden_reason(specs: &[JobSpec], refusal: &Refusal) -> Option<String> {
    if *refusal == Refusal::TimeLimit {
        let now = TimeMs(crate::slurm::now_ms());
        return specs.iter().find_map(|spec| lacking::missed_deadline(spec, now)).map(str::to_owned);
    }
    let needs_cuda = specs.iter().any(|spec| spec.image.as_ref().is_some_and(|image| image.cuda.is_some()));
    if *refusal != Refusal::NodeConfigUnavailable || !needs_cuda {
        return None;
    }
    compare_with_nodes(specs, |spec, nodes, _| lacking::missing_cuda(spec, nodes))
}

/// Returns the reason why no node would take a sealed job's data folders, which need not have been sent yet.
pub(crate) fn why_project_fits_nowhere(spec: &JobSpec) -> Option<String> {
    if spec.hold || !spec.workspace.as_ref().is_some_and(|workspace| workspace.needs_projects()) {
        return None;
    }
    compare_with_nodes(std::slice::from_ref(spec), |spec, nodes, _| advice::why_project_fits_nowhere(spec, nodes))
}

/// Returns the first text that `compare` gives for one of `specs`, the nodes of its partitions, and those partitions.
fn compare_with_nodes(
    specs: &[JobSpec],
    compare: impl Fn(&JobSpec, &[&Node], &[&Partition]) -> Option<String>,
) -> Option<String> {
    let mut client = controller::connect_to(&cluster::dir(), Duration::ZERO).ok()?;
    let (nodes, _) = controller::list_nodes(&mut client, Vec::new()).ok()?;
    let partitions = controller::list_partitions(&mut client, Vec::new()).ok()?;
    for spec in specs {
        let requested: Vec<&Partition> =
            partitions.iter().map(|view| &view.partition).filter(|partition| is_requested(partition, spec)).collect();
        let mut candidates = Vec::new();
        for view in &nodes {
            if requested.iter().any(|partition| partition.has_node(&view.node.name)) {
                candidates.push(&view.node);
            }
        }
        if let Some(hint) = compare(spec, &candidates, &requested) {
            return Some(hint);
        }
    }
    None
}

/// Returns whether one of the job's partitions seals the jobs that do not say `--workspace`.
pub(crate) fn is_sealed_by_default(spec: &JobSpec) -> Result<bool, CallError> {
    let dir = cluster::dir();
    let mut client = controller::connect_to(&dir, if dir.exists() { CONTROLLER_WAIT } else { Duration::ZERO })?;
    let partitions = controller::list_partitions(&mut client, Vec::new())?;
    Ok(partitions.iter().any(|view| view.partition.seals && is_requested(&view.partition, spec)))
}

/// Returns whether the job names the partition. A job that names none asks for the default partition.
fn is_requested(partition: &Partition, spec: &JobSpec) -> bool {
    if spec.partitions.is_empty() { partition.is_default } else { spec.partitions.contains(&partition.name) }
}

/// The controller's decoded reply to a submission.
pub(crate) enum Reply {
    Job(u32),
    /// The answer to `--test-only`.
    Estimate(pb::StartEstimate),
    Refused(Refusal),
}

/// The name under which a session's submission reports. Its errors do not have Slurm's `error:`.
pub(crate) const SESSION_PROGRAM: &str = "gpun session";

/// Calls [`send`], prints the messages of the site's filter, and decodes the reply.
pub(crate) fn submit(
    program: &str,
    clusters: Option<&str>,
    request: &pb::SubmitRequest,
    dir: &Path,
) -> Result<Reply, Failure> {
    let (_, reply) = send(program, clusters, request, dir)?;
    let is_refused = matches!(reply.result, Some(submit_reply::Result::Refusal(_)));
    let prefix =
        if is_refused && program != SESSION_PROGRAM { format!("{program}: error") } else { program.to_owned() };
    match controller::report_filter(&prefix, reply.filter) {
        Ok(()) => {}
        Err(error) if request.test_only => {
            return Err(Failure::Text(format!("allocation failure: {}", controller::error_message(&error))));
        }
        Err(error) => return Err(Failure::Call(error)),
    }
    match reply.result {
        Some(submit_reply::Result::JobId(id)) => Ok(Reply::Job(id)),
        Some(submit_reply::Result::Estimate(estimate)) => Ok(Reply::Estimate(estimate)),
        Some(submit_reply::Result::Refusal(refusal)) => {
            decode(&refusal).map(Reply::Refused).map_err(|error| unreadable_reply(error.to_string()))
        }
        None if request.test_only => Err(unreadable_reply("it is empty".to_owned())),
        // A result that this version does not know also arrives as `None`, and may mean that the job was accepted.
        None => {
            let error = CallError::Protocol("it is empty".to_owned());
            Err(Failure::Text(unconfirmed_text(program, request, &error)))
        }
    }
}

/// Returns the failure for a reply that cannot be read, but after which certainly no job exists.
fn unreadable_reply(reason: String) -> Failure {
    Failure::Call(CallError::Protocol(reason))
}
