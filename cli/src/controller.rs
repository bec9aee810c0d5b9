//! Calls the controller and decodes its replies, and words the messages for calls that fail.

use std::{
    io,
    os::unix::fs::MetadataExt,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_host::mountinfo;
use gpun_proto::{
    core::{
        accounting::book::BookView,
        authz::has_advice,
        command::{Act, JobRef},
        history::AttemptRecord,
        outcome::Outcome,
        priority::Weights,
        view::{ClusterView, JobView, NodeView, PartitionView, PriorityView, ReservationView, ShareView},
    },
    decode, encode, pb,
    quick::{BlockingClient, CallError, Code},
    step::SAVING_MARKER_FILE,
};

use crate::{cluster, out};

/// How long a query waits for a controller that is being restarted.
pub(crate) const QUERY_PATIENCE: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Slurm's message for a controller that does not answer.
pub(crate) const UNREACHABLE: &str = "Unable to contact slurm controller (connect failure)";

/// Connects to the controller of [`cluster::dir`]. Waits a few seconds for one that is restarting.
pub fn connect() -> Result<BlockingClient, CallError> {
    // This process may run in a job that is being saved, and a connection out of the job would prevent that.
    while Path::new(SAVING_MARKER_FILE).exists() {
        thread::sleep(RETRY_INTERVAL);
    }
    let client = connect_to(&cluster::dir(), QUERY_PATIENCE)?;
    client.set_timeout(Some(REPLY_TIMEOUT))?;
    Ok(client)
}

/// Connects to the controller of the cluster in `dir`. Retries for `timeout`, unless `dir` does not exist.
pub(crate) fn connect_to(dir: &Path, timeout: Duration) -> Result<BlockingClient, CallError> {
    let socket = cluster::socket(dir);
    let started = Instant::now();
    loop {
        match BlockingClient::connect(&socket) {
            Err(error) if may_be_restarting(&error) && started.elapsed() < timeout && dir.exists() => {
                thread::sleep(RETRY_INTERVAL)
            }
            result => return result,
        }
    }
}

fn may_be_restarting(error: &CallError) -> bool {
    match error {
        CallError::Connect { source, .. } => {
            matches!(source.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
        }
        _ => false,
    }
}

/// Returns Slurm's message for a failed call if Slurm has one, and the controller's otherwise.
pub(crate) fn error_message(error: &CallError) -> String {
    match error {
        CallError::Connect { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
            "Access/permission denied".to_owned()
        }
        CallError::Connect { .. } | CallError::Io(_) => UNREACHABLE.to_owned(),
        CallError::Status { message, .. } => match error.code() {
            // The caller may be allowed to do this on another machine, which Slurm's words alone would not say.
            Some(Code::PermissionDenied) if has_advice(message) => {
                format!("Access/permission denied ({message})")
            }
            Some(Code::PermissionDenied) => "Access/permission denied".to_owned(),
            Some(Code::NotFound) => "Invalid job id specified".to_owned(),
            Some(Code::Unimplemented) => "The controller runs an older version than this command".to_owned(),
            _ => message.clone(),
        },
        CallError::Busy(_) | CallError::Protocol(_) => error.to_string(),
    }
}

/// Tells a user at a terminal what to do about a controller that does not answer.
pub(crate) fn hint(error: &CallError) {
    if !matches!(error, CallError::Connect { .. } | CallError::Io(_)) {
        return;
    }
    let dir = cluster::dir();
    let state_dir = dir.join("state");
    if is_on_read_only_disk(&state_dir) {
        // This hint is printed for scripts too. The controller cannot report it, as its log may be on the same disk.
        out::complain(&format!(
            "hint: the controller cannot run, because the disk of {} is read-only: check `dmesg`, repair the disk, \
             then run `gpun up`",
            state_dir.display()
        ));
        return;
    }
    let dir = dir.display();
    out::hint(&format!(
        "no controller answers for {dir}: start one with `gpun up --dir {dir}`, or select another cluster with \
         GPUN_DIR"
    ));
}

/// Returns whether the file system of `path` is itself read-only. A read-only mount does not count, because jobs always
/// see the cluster's folder through one.
fn is_on_read_only_disk(path: &Path) -> bool {
    let Ok(metadata) = std::fs::metadata(path) else { return false };
    let device = format!("{}:{}", nix::sys::stat::major(metadata.dev()), nix::sys::stat::minor(metadata.dev()));
    let table = std::fs::read_to_string(mountinfo::PATH).unwrap_or_default();
    for mount in mountinfo::parse(&table) {
        if mount.device != device {
            continue;
        }
        // Since Linux 6.15, ext4 reports `emergency_ro` after an error.
        if mount.superblock_options.split(',').any(|option| matches!(option, "ro" | "emergency_ro")) {
            return true;
        }
    }
    false
}

pub(crate) fn undecodable(error: impl std::fmt::Display) -> CallError {
    CallError::Protocol(error.to_string())
}

/// The reply to a query for jobs, or one chunk of it.
#[derive(Debug, Default)]
pub struct Jobs {
    /// The jobs, sorted by id.
    pub jobs: Vec<JobView>,
    /// The controller's time, in milliseconds since 1970.
    pub now_ms: u64,
    /// The users in the request that do not exist.
    pub unknown_users: Vec<String>,
    /// Formatted lines in place of `jobs`, if the request to [`each_jobs`] asked for them.
    pub lines: Option<pb::JobLines>,
    /// Whether jobs elsewhere were left out, because the caller is a sealed job or runs on a lent machine.
    pub(crate) is_confined: bool,
}

/// Returns all jobs that match `request`.
pub fn list_jobs(client: &mut BlockingClient, request: &pb::ListJobsRequest) -> Result<Jobs, CallError> {
    let mut listed = Jobs::default();
    each_jobs(client, request, |chunk| {
        if chunk.now_ms > 0 {
            listed.now_ms = chunk.now_ms;
        }
        listed.unknown_users.extend(chunk.unknown_users);
        listed.is_confined |= chunk.is_confined;
        listed.jobs.extend(chunk.jobs);
    })?;
    Ok(listed)
}

/// Passes the jobs that match `request` to `on_chunk` as they arrive. Only the first chunk has the time and the unknown
/// users.
pub(crate) fn each_jobs(
    client: &mut BlockingClient,
    request: &pb::ListJobsRequest,
    mut on_chunk: impl FnMut(Jobs),
) -> Result<(), CallError> {
    let mut failure = None;
    client.list_jobs(request, |chunk| match chunk.jobs.iter().map(|job| decode(job)).collect() {
        Ok(_) if !chunk.denial.is_empty() => {
            failure = Some(CallError::Status { code: Code::PermissionDenied as u32, message: chunk.denial });
        }
        Ok(jobs) => on_chunk(Jobs {
            jobs,
            now_ms: chunk.now_ms,
            unknown_users: chunk.unknown_users,
            lines: chunk.lines,
            is_confined: chunk.is_confined,
        }),
        Err(error) => failure = Some(undecodable(error)),
    })?;
    failure.map_or(Ok(()), Err)
}

/// A chunk of the reply to a query for accounting records.
#[derive(Debug, Default)]
pub struct Records {
    /// The records, in the order of submission.
    pub records: Vec<AttemptRecord>,
    /// The users in the request that do not exist.
    pub unknown_users: Vec<String>,
    /// The groups in the request that do not exist.
    pub unknown_groups: Vec<String>,
}

impl Records {
    /// Returns Slurm's message for each unknown user and group.
    pub(crate) fn unknown(&self) -> impl Iterator<Item = String> {
        let users = self.unknown_users.iter().map(|name| format!("Invalid user id: {name}"));
        users.chain(self.unknown_groups.iter().map(|name| format!("Invalid group id: {name}")))
    }
}

/// Passes the records that match `request` to `on_chunk` as they arrive.
pub(crate) fn each_records(
    client: &mut BlockingClient,
    request: &pb::ListRecordsRequest,
    mut on_chunk: impl FnMut(Records),
) -> Result<(), CallError> {
    let mut failure = None;
    client.list_records(request, |chunk| match chunk.records.iter().map(|record| decode(record)).collect() {
        Ok(records) => {
            on_chunk(Records { records, unknown_users: chunk.unknown_users, unknown_groups: chunk.unknown_groups });
        }
        Err(error) => failure = Some(undecodable(error)),
    })?;
    failure.map_or(Ok(()), Err)
}

/// Returns a request for these jobs, whatever their state.
pub(crate) fn request_jobs<'a>(jobs: impl IntoIterator<Item = &'a JobRef>) -> pb::ListJobsRequest {
    pb::ListJobsRequest { jobs: jobs.into_iter().map(encode).collect(), all_states: true, ..Default::default() }
}

/// Returns the named nodes, or all if `names` is empty, and the controller's time in milliseconds since 1970.
pub fn list_nodes(client: &mut BlockingClient, names: Vec<String>) -> Result<(Vec<NodeView>, u64), CallError> {
    let reply = client.list_nodes(&pb::ListNodesRequest { names })?;
    let nodes = reply.nodes.iter().map(|node| decode(node).map_err(undecodable)).collect::<Result<_, _>>()?;
    Ok((nodes, reply.now_ms))
}

/// Returns the named partitions, or all if `names` is empty.
pub fn list_partitions(client: &mut BlockingClient, names: Vec<String>) -> Result<Vec<PartitionView>, CallError> {
    let reply = client.list_partitions(&pb::ListPartitionsRequest { names })?;
    reply.partitions.iter().map(|partition| decode(partition).map_err(undecodable)).collect()
}

/// Returns all reservations, and the controller's time in milliseconds since 1970.
pub fn list_reservations(client: &mut BlockingClient) -> Result<(Vec<ReservationView>, u64), CallError> {
    let reply = client.list_reservations(&pb::ListReservationsRequest {})?;
    let reservations =
        reply.reservations.iter().map(|view| decode(view).map_err(undecodable)).collect::<Result<_, _>>()?;
    Ok((reservations, reply.now_ms))
}

/// Returns the priorities of the waiting jobs, and the weights of their factors.
pub(crate) fn list_priorities(client: &mut BlockingClient) -> Result<(Vec<PriorityView>, Weights), CallError> {
    let mut views = Vec::new();
    let mut weights = None;
    client.list_priorities(|chunk| {
        views.extend(chunk.priorities.iter().map(|view| decode(view).map_err(undecodable)));
        weights.get_or_insert(chunk.weights);
    })?;
    let views = views.into_iter().collect::<Result<_, _>>()?;
    let weights = decode(&weights.unwrap_or_default()).map_err(undecodable)?;
    Ok((views, weights))
}

/// Returns the rows of the fair-share tree.
pub(crate) fn list_shares(client: &mut BlockingClient) -> Result<Vec<ShareView>, CallError> {
    let mut views = Vec::new();
    client.list_shares(|chunk| views.extend(chunk.shares.iter().map(|view| decode(view).map_err(undecodable))))?;
    views.into_iter().collect()
}

/// Returns the cluster's settings.
pub fn show_cluster(client: &mut BlockingClient) -> Result<ClusterView, CallError> {
    fetch_cluster(client, false)
}

/// Returns the cluster's settings, the extent of its history and the names of its generic resources.
pub(crate) fn show_cluster_and_history(client: &mut BlockingClient) -> Result<ClusterView, CallError> {
    fetch_cluster(client, true)
}

fn fetch_cluster(client: &mut BlockingClient, history: bool) -> Result<ClusterView, CallError> {
    decode(&client.show_cluster(&pb::ShowClusterRequest { history })?.cluster).map_err(undecodable)
}

/// Returns the accounts, users, associations and qualities of service.
pub fn show_accounting(client: &mut BlockingClient) -> Result<BookView, CallError> {
    decode(&client.show_accounting(&pb::ShowAccountingRequest {})?.book).map_err(undecodable)
}

/// Asks the controller for a change. A refusal is an [`Outcome`], not an error.
pub fn act(client: &mut BlockingClient, act: &Act) -> Result<Outcome, CallError> {
    let reply = client.act(&pb::ActRequest { act: encode(act) })?;
    // The filter sees only the acts of `scontrol`, which in Slurm prints even the lines about a success as errors.
    report_filter("scontrol: error", reply.filter)?;
    decode(&reply.outcome).map_err(undecodable)
}

/// Prints the lines that the site's `job_submit.lua` has for the user, each after `prefix`. Fails if it has refused the
/// request.
pub(crate) fn report_filter(prefix: &str, report: Option<pb::FilterReport>) -> Result<(), CallError> {
    let pb::FilterReport { messages, refusal } = report.unwrap_or_default();
    for message in messages {
        out::complain(&format!("{prefix}: {message}"));
    }
    if refusal.is_empty() {
        return Ok(());
    }
    Err(CallError::Status { code: Code::FailedPrecondition as u32, message: refusal })
}
