//! Calls to the controller, and what is said when one fails.

use std::{
    io,
    os::unix::fs::MetadataExt,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_proto::{
    core::{
        authz::ASK_ELSEWHERE,
        command::{Act, JobRef},
        history::Record,
        outcome::Outcome,
        priority::Weights,
        view::{JobView, NodeView, PartitionView, PriorityView, ReservationView, ShareView},
    },
    decode, encode, pb,
    quick::{CallError, Code, Quick},
    step::AWAY,
};

use crate::cluster;

#[doc(hidden)]
pub use crate::former::controller::*;

/// How long a query waits for a controller that is being restarted.
pub const QUERY_PATIENCE: Duration = Duration::from_secs(3);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(50);
/// Longest wait for an answer.
const ANSWER_WAIT: Duration = Duration::from_secs(60);

/// What Slurm says when nobody answers.
pub const UNREACHABLE: &str = "Unable to contact slurm controller (connect failure)";

/// Connects to the controller of the cluster that is meant.
///
/// # Errors
/// Nobody answers within a few seconds.
pub fn connect() -> Result<Quick, CallError> {
    // In a job that is being saved: a connection out of it could not be.
    while Path::new(AWAY).exists() {
        thread::sleep(PAUSE);
    }
    let quick = connect_to(&cluster::dir(), QUERY_PATIENCE)?;
    quick.set_timeout(Some(ANSWER_WAIT))?;
    Ok(quick)
}

/// Connects to the controller of the cluster in `dir`; while the folder is there, tries again for some time.
///
/// # Errors
/// Nobody answers in that time.
pub fn connect_to(dir: &Path, patience: Duration) -> Result<Quick, CallError> {
    let socket = cluster::socket(dir);
    let started = Instant::now();
    loop {
        match Quick::connect(&socket) {
            Err(error) if may_come(&error) && started.elapsed() < patience && dir.exists() => thread::sleep(PAUSE),
            result => return result,
        }
    }
}

/// True where the controller may only be restarting.
fn may_come(error: &CallError) -> bool {
    match error {
        CallError::Connect { source, .. } => {
            matches!(source.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
        }
        _ => false,
    }
}

/// A failed call in Slurm's words where it has some, else in the controller's.
pub fn words(error: &CallError) -> String {
    match error {
        CallError::Connect { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
            "Access/permission denied".to_owned()
        }
        CallError::Connect { .. } | CallError::Io(_) => UNREACHABLE.to_owned(),
        CallError::Status { message, .. } => match error.code() {
            Some(Code::PermissionDenied) if message.ends_with(ASK_ELSEWHERE) => {
                format!("Access/permission denied ({message})")
            }
            Some(Code::PermissionDenied) => "Access/permission denied".to_owned(),
            Some(Code::NotFound) => "Invalid job id specified".to_owned(),
            Some(Code::Unimplemented) => "The controller is of an older version than this command".to_owned(),
            _ => message.clone(),
        },
        CallError::Busy(_) | CallError::Protocol(_) => error.to_string(),
    }
}

/// What to do about a failed call, for a person on a terminal.
pub fn hint(error: &CallError) {
    if let CallError::Connect { .. } | CallError::Io(_) = error {
        let dir = cluster::dir();
        let state = dir.join("state");
        // Also for scripts: nothing else says it, since the controller's log may be on the same disk.
        if is_read_only(&state) {
            return crate::out::complain(&format!(
                "hint: the controller cannot run, because the disk of {} is read-only: see `dmesg`, repair it, then `gpun up`",
                state.display()
            ));
        }
        crate::out::hint(&format!(
            "no controller answers for {}: start one with `gpun up --dir {}`, or name another cluster with GPUN_DIR",
            dir.display(),
            dir.display()
        ));
    }
}

/// True if the file system itself takes no writes. Jobs see the cluster's folder through a read-only mount, which says nothing.
fn is_read_only(path: &Path) -> bool {
    let Ok(found) = std::fs::metadata(path) else { return false };
    let device = format!("{}:{}", nix::sys::stat::major(found.dev()), nix::sys::stat::minor(found.dev()));
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut own = mounts.lines().filter(|line| line.split(' ').nth(2) == Some(&device));
    // ext4 has the second word since Linux 6.15.
    own.any(|line| {
        line.rsplit(' ').next().unwrap_or_default().split(',').any(|word| matches!(word, "ro" | "emergency_ro"))
    })
}

fn unreadable(error: impl std::fmt::Display) -> CallError {
    CallError::Protocol(error.to_string())
}

/// Jobs, as the controller found them, with its time in milliseconds since 1970.
#[derive(Debug, Default)]
pub struct Jobs {
    /// By number.
    pub jobs: Vec<JobView>,
    /// When they were looked at, in milliseconds since 1970.
    pub now_ms: u64,
    /// Users that were named and that nobody knows.
    pub unknown_users: Vec<String>,
    /// Instead of the jobs, where [`each_jobs`] was asked for them.
    pub lines: Option<pb::JobLines>,
    /// The caller is a sealed job or on a lent machine, so jobs elsewhere are left out.
    pub(crate) is_confined: bool,
}

/// Asks for jobs.
///
/// # Errors
/// [`CallError`].
pub fn list_jobs(quick: &mut Quick, request: &pb::ListJobsRequest) -> Result<Jobs, CallError> {
    let mut all = Jobs::default();
    each_jobs(quick, request, |chunk| {
        if chunk.now_ms > 0 {
            all.now_ms = chunk.now_ms;
        }
        all.unknown_users.extend(chunk.unknown_users);
        all.is_confined |= chunk.is_confined;
        all.jobs.extend(chunk.jobs);
    })?;
    Ok(all)
}

/// Asks for jobs and hands them on as they come, some at a time; the time and the users that nobody knows are in the first.
///
/// # Errors
/// [`CallError`].
pub fn each_jobs(
    quick: &mut Quick,
    request: &pb::ListJobsRequest,
    mut each: impl FnMut(Jobs),
) -> Result<(), CallError> {
    let mut bad = None;
    quick.list_jobs(request, |chunk| match chunk.jobs.iter().map(|job| decode(job)).collect() {
        Ok(_) if !chunk.denial.is_empty() => {
            bad = Some(CallError::Status { code: Code::PermissionDenied as u32, message: chunk.denial });
        }
        Ok(jobs) => each(Jobs {
            jobs,
            now_ms: chunk.now_ms,
            unknown_users: chunk.unknown_users,
            lines: chunk.lines,
            is_confined: chunk.is_confined,
        }),
        Err(error) => bad = Some(unreadable(error)),
    })?;
    bad.map_or(Ok(()), Err)
}

/// Records, with what was named and nobody knows.
#[derive(Debug, Default)]
pub struct Records {
    /// By submission.
    pub records: Vec<Record>,
    /// Users that were named and that nobody knows.
    pub unknown_users: Vec<String>,
    /// Groups that were named and that nobody knows.
    pub unknown_groups: Vec<String>,
}

impl Records {
    /// A message for each user and group that nobody knows.
    pub(crate) fn unknown(&self) -> impl Iterator<Item = String> {
        let users = self.unknown_users.iter().map(|name| format!("Invalid user id: {name}"));
        users.chain(self.unknown_groups.iter().map(|name| format!("Invalid group id: {name}")))
    }
}

/// Asks for records and hands them on as they come, some at a time.
///
/// # Errors
/// [`CallError`].
pub fn each_records(
    quick: &mut Quick,
    request: &pb::ListRecordsRequest,
    mut each: impl FnMut(Records),
) -> Result<(), CallError> {
    let mut bad = None;
    quick.list_records(request, |chunk| match chunk.records.iter().map(|record| decode(record)).collect() {
        Ok(records) => {
            each(Records { records, unknown_users: chunk.unknown_users, unknown_groups: chunk.unknown_groups });
        }
        Err(error) => bad = Some(unreadable(error)),
    })?;
    bad.map_or(Ok(()), Err)
}

/// A request for these jobs in any state.
pub fn request_jobs<'a>(jobs: impl IntoIterator<Item = &'a JobRef>) -> pb::ListJobsRequest {
    pb::ListJobsRequest { jobs: jobs.into_iter().map(encode).collect(), all_states: true, ..Default::default() }
}

/// Asks for nodes; all if none is named.
///
/// # Errors
/// [`CallError`].
pub fn list_nodes(quick: &mut Quick, names: Vec<String>) -> Result<(Vec<NodeView>, u64), CallError> {
    let reply = quick.list_nodes(&pb::ListNodesRequest { names })?;
    let nodes = reply.nodes.iter().map(|node| decode(node).map_err(unreadable)).collect::<Result<_, _>>()?;
    Ok((nodes, reply.now_ms))
}

/// Asks for partitions; all if none is named.
///
/// # Errors
/// [`CallError`].
pub fn list_partitions(quick: &mut Quick, names: Vec<String>) -> Result<Vec<PartitionView>, CallError> {
    let reply = quick.list_partitions(&pb::ListPartitionsRequest { names })?;
    reply.partitions.iter().map(|partition| decode(partition).map_err(unreadable)).collect()
}

/// Asks for reservations, with the controller's time.
///
/// # Errors
/// [`CallError`].
pub fn list_reservations(quick: &mut Quick) -> Result<(Vec<ReservationView>, u64), CallError> {
    let reply = quick.list_reservations(&pb::ListReservationsRequest {})?;
    let all = reply.reservations.iter().map(|one| decode(one).map_err(unreadable)).collect::<Result<_, _>>()?;
    Ok((all, reply.now_ms))
}

/// Asks for the priorities of waiting jobs, with the weights of their factors.
pub(crate) fn list_priorities(quick: &mut Quick) -> Result<(Vec<PriorityView>, Weights), CallError> {
    let (mut views, mut weights) = (Vec::new(), None);
    quick.list_priorities(|chunk| {
        views.extend(chunk.priorities.iter().map(|view| decode(view).map_err(unreadable)));
        weights.get_or_insert(chunk.weights);
    })?;
    Ok((views.into_iter().collect::<Result<_, _>>()?, decode(&weights.unwrap_or_default()).map_err(unreadable)?))
}

/// Asks for the fair tree.
pub(crate) fn list_shares(quick: &mut Quick) -> Result<Vec<ShareView>, CallError> {
    let mut views = Vec::new();
    quick.list_shares(|chunk| views.extend(chunk.shares.iter().map(|view| decode(view).map_err(unreadable))))?;
    views.into_iter().collect()
}

/// Asks for the cluster's settings.
///
/// # Errors
/// [`CallError`].
pub fn show_cluster(quick: &mut Quick) -> Result<gpun_proto::core::view::ClusterView, CallError> {
    ask_cluster(quick, false)
}

/// Asks for the cluster's settings, and how large its history is.
///
/// # Errors
/// [`CallError`].
pub fn show_cluster_and_history(quick: &mut Quick) -> Result<gpun_proto::core::view::ClusterView, CallError> {
    ask_cluster(quick, true)
}

fn ask_cluster(quick: &mut Quick, history: bool) -> Result<gpun_proto::core::view::ClusterView, CallError> {
    decode(&quick.show_cluster(&pb::ShowClusterRequest { history })?.cluster).map_err(unreadable)
}

/// Asks for accounts, users, associations and qualities of service.
///
/// # Errors
/// [`CallError`].
pub fn show_accounting(quick: &mut Quick) -> Result<gpun_proto::core::accounting::book::BookView, CallError> {
    decode(&quick.show_accounting(&pb::ShowAccountingRequest {})?.book).map_err(unreadable)
}

/// Asks for a change.
///
/// # Errors
/// [`CallError`]; that the controller refuses the change is an [`Outcome`].
pub fn act(quick: &mut Quick, act: &Act) -> Result<Outcome, CallError> {
    decode(&quick.act(&pb::ActRequest { act: encode(act) })?.outcome).map_err(unreadable)
}
