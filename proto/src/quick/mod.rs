//! A blocking client for commands that start, ask the controller on this machine, and exit.
//!
//! The client starts no thread. If the cluster has several controllers, it connects to the first that speaks.
//!
//! A call that a busy controller turned away is retried for a few seconds. If the cluster has other controllers, so is a
//! call that reached no leader, and one whose connection broke if it is harmless to do twice. Otherwise the error is
//! returned, and [`BlockingClient::is_in_doubt`] tells the caller to find out what became of it.

mod call;
mod connection;
mod error;

use std::{
    fmt, io,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream};
use gpun_host::{folders, sockets::HangWatch};
use prost::Message;

use crate::pb;
use call::{Call, encode_message};
use connection::{Connection, WaitLimits, first_readable};

pub use error::{CallError, denial, refusal};
pub use tonic::Code;

/// Most calls of [`BlockingClient::acts`] in progress at a time. This is fewer than the streams that servers allow.
const IN_FLIGHT_MAX: usize = 100;
/// How long a call is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two attempts begins at this value, and grows by half each time.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long a controller may be silent before it is pinged or another one is tried.
const GREETING_WAIT: Duration = Duration::from_millis(500);
/// How long to wait for any controller to speak. This is somewhat longer than an election takes.
const LEADER_WAIT: Duration = Duration::from_secs(8);
/// How long a node's daemon may need to take over the socket of this machine's controller.
const STAND_IN_WAIT: Duration = Duration::from_secs(3);

/// A blocking connection to the controller on this machine.
pub struct BlockingClient {
    /// The stream's read timeout is the longest wait for each part of an answer.
    stream: UnixStream,
    /// The socket to reconnect to. `None` if the client was created from a stream.
    socket: Option<PathBuf>,
    /// The cluster has other controllers, on this machine or elsewhere.
    has_others: bool,
    /// The first call opens the HTTP/2 connection.
    connection: Option<Connection>,
    is_in_doubt: bool,
}

impl fmt::Debug for BlockingClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Quick").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// Says whether a request may be sent again when it may have been carried out already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repetition {
    /// The request only reads, or it has an id by which the controller recognises it.
    Harmless,
    /// The caller must first find out what became of the request.
    Unsafe,
}

impl BlockingClient {
    /// Connects to the controller behind a Unix socket. If that one is not running or stays silent, connects to another
    /// controller of the cluster on this machine.
    pub fn connect(socket: &Path) -> Result<Self, CallError> {
        let others = sockets_beside(socket);
        let has_others = has_others(socket);
        let connected = connect_to_any(socket, &others, has_others);
        let stream = connected.map_err(|source| CallError::Connect { at: socket.to_owned(), source })?;
        Ok(Self { socket: Some(socket.to_owned()), has_others, ..Self::over(stream) })
    }

    /// Creates a client on a connected stream, which never reconnects. Nothing is sent before the first call.
    pub fn over(stream: UnixStream) -> Self {
        Self { stream, socket: None, has_others: false, connection: None, is_in_doubt: false }
    }

    /// Returns whether an attempt of the last call may have been carried out without an answer. The call's error
    /// describes only its last attempt.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Sets how long later calls wait for each part of an answer. `None` means no limit.
    pub fn set_timeout(&self, longest: Option<Duration>) -> io::Result<()> {
        self.stream.set_read_timeout(longest)
    }

    fn connection(&mut self) -> Result<(&mut Connection, WaitLimits), CallError> {
        let limits = WaitLimits { longest: self.stream.read_timeout()?, pings: self.has_others };
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(&self.stream)?,
        };
        Ok((self.connection.insert(connection), limits))
    }

    fn unary<Q: Message, R: Message + Default>(
        &mut self,
        method: &str,
        request: &Q,
        repetition: Repetition,
    ) -> Result<R, CallError> {
        let body = encode_message(request);
        self.with_retries(|this| {
            let reply = this.connection().and_then(|(connection, limits)| {
                let call = Call::start(connection.sender.clone(), method, body.clone());
                connection.wait(limits, async { call.await?.single_reply().await })
            });
            (reply, repetition)
        })
    }

    /// Makes a call of the service `Lists`.
    fn call_in_pieces<Q: Message, R: Message + Default>(&mut self, method: &str, request: &Q) -> Result<R, CallError> {
        let method = format!("Lists/{method}");
        let joined = self.with_retries(|this| (this.join_pieces(&method, request), Repetition::Harmless))?;
        R::decode(joined.as_slice()).map_err(CallError::unreadable)
    }

    fn join_pieces(&mut self, method: &str, request: &impl Message) -> Result<Vec<u8>, CallError> {
        let (connection, limits) = self.connection()?;
        let mut call =
            connection.wait(limits, Call::start(connection.sender.clone(), method, encode_message(request)))?;
        let mut joined = Vec::new();
        while let Some(piece) = connection.wait(limits, call.next::<pb::ReplyPiece>())? {
            joined.extend(piece.bytes);
        }
        Ok(joined)
    }

    /// Makes a call whose answer is a stream, and passes each message to `each`.
    fn call_streaming<Q: Message, R: Message + Default>(
        &mut self,
        method: &str,
        request: &Q,
        repetition: Repetition,
        mut each: impl FnMut(R),
    ) -> Result<(), CallError> {
        let body = encode_message(request);
        self.with_retries(|this| {
            let mut repetition = repetition;
            let result = this.connection().and_then(|(connection, limits)| {
                let mut call = connection.wait(limits, Call::start(connection.sender.clone(), method, body.clone()))?;
                while let Some(message) = connection.wait(limits, call.next())? {
                    // A retry would deliver the first messages again.
                    repetition = Repetition::Unsafe;
                    each(message);
                }
                Ok(())
            });
            (result, repetition)
        })
    }

    /// Runs `attempt`, and retries it on a new connection as the module's documentation describes.
    fn with_retries<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> (Result<T, CallError>, Repetition),
    ) -> Result<T, CallError> {
        let started = Instant::now();
        let mut pause = RETRY_PAUSE_MIN;
        self.is_in_doubt = false;
        loop {
            let (result, repetition) = attempt(self);
            self.is_in_doubt |= result.as_ref().is_err_and(CallError::leaves_doubt);
            let (Err(error), Some(socket)) = (&result, &self.socket) else { return result };
            if !should_retry(error, repetition, socket) || started.elapsed() >= RETRY_TIMEOUT {
                return result;
            }
            thread::sleep(pause);
            pause = (pause * 3 / 2).min(RETRY_PAUSE_MAX);
            let fresh = Self::reconnect(socket)?;
            fresh.set_timeout(self.stream.read_timeout()?)?;
            *self = Self { is_in_doubt: self.is_in_doubt, ..fresh };
        }
    }

    /// Connects again. With several controllers, waits for a node's daemon to take over the socket of one that died.
    fn reconnect(socket: &Path) -> Result<Self, CallError> {
        let started = Instant::now();
        loop {
            match Self::connect(socket) {
                Err(_) if has_others(socket) && started.elapsed() < STAND_IN_WAIT => thread::sleep(RETRY_PAUSE_MIN),
                connected => return connected,
            }
        }
    }

    /// Sends many acts, up to a hundred at a time, so that they share the controller's writes to disk. `each` gets a
    /// request's index and its answer, in the order in which the answers arrive.
    ///
    /// # Errors
    /// If the connection fails, requests without an answer may have been carried out.
    pub fn acts(
        &mut self,
        requests: &[pb::ActRequest],
        mut each: impl FnMut(usize, Result<pb::ActReply, CallError>),
    ) -> Result<(), CallError> {
        self.with_retries(|this| (this.acts_once(requests, &mut each), Repetition::Unsafe))
    }

    fn acts_once(
        &mut self,
        requests: &[pb::ActRequest],
        mut each: impl FnMut(usize, Result<pb::ActReply, CallError>),
    ) -> Result<(), CallError> {
        let (connection, limits) = self.connection()?;
        let sender = connection.sender.clone();
        let calls: Vec<_> = requests
            .iter()
            .enumerate()
            .map(|(index, request)| {
                let call = Call::start(sender.clone(), "Act", encode_message(request));
                async move { (index, async { call.await?.single_reply().await }.await) }
            })
            .collect();
        let mut answers = stream::iter(calls).buffer_unordered(IN_FLIGHT_MAX);
        loop {
            let next = async {
                match answers.next().await {
                    // An error without a status concerns the connection, and so all remaining calls.
                    Some((_, Err(error))) if error.code().is_none() => Err(error),
                    answer => Ok(answer),
                }
            };
            let Some((index, answer)) = connection.wait(limits, next)? else { return Ok(()) };
            each(index, answer);
        }
    }
}

fn should_retry(error: &CallError, repetition: Repetition, socket: &Path) -> bool {
    if matches!(error, CallError::Busy(_)) {
        return true;
    }
    let is_safe = error.is_for_another() || (error.is_unreachable() && repetition == Repetition::Harmless);
    is_safe && has_others(socket)
}

/// Connects to `socket` or one of the `others`, whichever speaks first. A controller that hangs still has its socket,
/// but says nothing. Fails at once if none listens, so that a caller can retry while a controller restarts.
fn connect_to_any(socket: &Path, others: &[PathBuf], has_others: bool) -> io::Result<UnixStream> {
    let mut silent = Vec::new();
    let mut watch = has_others.then(|| HangWatch::of(socket));
    match UnixStream::connect(socket) {
        Ok(stream) if !has_others || first_readable(&[&stream], GREETING_WAIT).is_some() => return Ok(stream),
        Ok(stream) => silent.push(stream),
        Err(error) => {
            let is_down = matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
            if others.is_empty() || !is_down {
                return Err(error);
            }
        }
    }
    silent.extend(others.iter().filter_map(|other| UnixStream::connect(other).ok()));
    if silent.is_empty() {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    let started = Instant::now();
    while started.elapsed() < LEADER_WAIT {
        // The socket of a controller that has just exited is readable too. The call then finds that out.
        if let Some(first) = first_readable(&Vec::from_iter(&silent), GREETING_WAIT) {
            return Ok(silent.swap_remove(first));
        }
        if watch.as_ref().is_some_and(HangWatch::is_set_aside)
            && let Ok(stand_in) = UnixStream::connect(socket)
        {
            watch = None;
            silent.insert(0, stand_in);
        }
    }
    Ok(silent.swap_remove(0))
}

fn has_others(socket: &Path) -> bool {
    socket.parent().is_some_and(folders::has_several_controllers)
}

/// Returns the sockets of the cluster's other controllers on this machine.
fn sockets_beside(socket: &Path) -> Vec<PathBuf> {
    let (Some(cluster), Some(name)) = (socket.parent(), socket.file_name()) else { return Vec::new() };
    folders::other_controllers(cluster).into_iter().map(|(_, folder)| folder.join(name)).collect()
}

/// Defines the method for a call with one request and one reply. By default it is harmless to repeat.
macro_rules! unary {
    ($(#[$doc:meta])* $name:ident, $rpc:literal, $request:ident, $reply:ident) => {
        unary!($(#[$doc])* $name, $rpc, $request, $reply, Repetition::Harmless);
    };
    ($(#[$doc:meta])* $name:ident, $rpc:literal, $request:ident, $reply:ident, $repetition:expr) => {
        $(#[$doc])*
        pub fn $name(&mut self, request: &pb::$request) -> Result<pb::$reply, CallError> {
            self.unary($rpc, request, $repetition)
        }
    };
}

impl BlockingClient {
    unary!(
        /// Submits a job.
        submit,
        "Submit",
        SubmitRequest,
        SubmitReply
    );
    unary!(
        /// Changes jobs, nodes or partitions.
        act,
        "Act",
        ActRequest,
        ActReply,
        Repetition::Unsafe
    );
    /// Returns nodes, sorted by name.
    pub fn list_nodes(&mut self, request: &pb::ListNodesRequest) -> Result<pb::ListNodesReply, CallError> {
        self.call_in_pieces("ListNodes", request)
    }
    /// Returns partitions.
    pub fn list_partitions(
        &mut self,
        request: &pb::ListPartitionsRequest,
    ) -> Result<pb::ListPartitionsReply, CallError> {
        self.call_in_pieces("ListPartitions", request)
    }
    /// Returns the reservations, oldest first.
    pub fn list_reservations(
        &mut self,
        request: &pb::ListReservationsRequest,
    ) -> Result<pb::ListReservationsReply, CallError> {
        self.call_in_pieces("ListReservations", request)
    }
    unary!(
        /// Returns the cluster's settings and facts about the controller.
        show_cluster,
        "ShowCluster",
        ShowClusterRequest,
        ShowClusterReply
    );
    /// Returns the accounts, users, associations and qualities of service.
    pub fn show_accounting(
        &mut self,
        request: &pb::ShowAccountingRequest,
    ) -> Result<pb::ShowAccountingReply, CallError> {
        self.call_in_pieces("ShowAccounting", request)
    }
    /// Explains why a job waits.
    pub fn why(&mut self, request: &pb::WhyRequest) -> Result<pb::WhyReply, CallError> {
        self.call_in_pieces("Why", request)
    }
    unary!(
        /// Returns a job's batch script or its environment.
        show_script,
        "ShowScript",
        ShowScriptRequest,
        ShowScriptReply
    );
    unary!(
        /// Creates a step in a running job.
        create_step,
        "CreateStep",
        CreateStepRequest,
        CreateStepReply
    );
    unary!(
        /// Returns where a step runs.
        find_step,
        "FindStep",
        FindStepRequest,
        FindStepReply
    );
    /// Returns what running jobs use at this moment.
    pub fn measure_jobs(&mut self, request: &pb::MeasureJobsRequest) -> Result<pb::MeasureJobsReply, CallError> {
        self.call_in_pieces("MeasureJobs", request)
    }
    unary!(
        /// Copies the whole state into a folder on the leader's machine.
        backup,
        "Backup",
        BackupRequest,
        BackupReply,
        Repetition::Unsafe
    );
    /// Returns the cluster's controllers and machines.
    pub fn show_members(&mut self, request: &pb::ShowMembersRequest) -> Result<pb::ShowMembersReply, CallError> {
        self.call_in_pieces("ShowMembers", request)
    }
    unary!(
        /// Adds or removes a controller.
        change_member,
        "ChangeMember",
        ChangeMemberRequest,
        ChangeMemberReply
    );
    unary!(
        /// Returns the controller's statistics.
        show_stats,
        "ShowStats",
        ShowStatsRequest,
        ShowStatsReply
    );
    unary!(
        /// Admits a machine to the cluster.
        admit,
        "Admit",
        AdmitRequest,
        AdmitReply
    );
    /// Returns what the leader has heard of the other controllers and of the nodes.
    pub fn show_contact(&mut self, request: &pb::ShowContactRequest) -> Result<pb::ShowContactReply, CallError> {
        self.call_in_pieces("ShowContact", request)
    }
    unary!(
        /// Reserves a number for a new controller.
        take_number,
        "Members/TakeNumber",
        TakeNumberRequest,
        TakeNumberReply
    );
    unary!(
        /// Compares the controllers' own settings.
        compare_settings,
        "Members/CompareSettings",
        CompareSettingsRequest,
        CompareSettingsReply
    );
    unary!(
        /// Records settings.
        configure,
        "Members/Configure",
        ConfigureRequest,
        ConfigureReply
    );
    unary!(
        /// Makes a controller the leader.
        hand_over,
        "Members/HandOver",
        HandOverRequest,
        HandOverReply
    );
    unary!(
        /// Returns what one daemon has logged about a job.
        show_job_log,
        "Members/ShowJobLog",
        ShowJobLogRequest,
        JobLog
    );
    unary!(
        /// Tests what a student's notebook needs.
        check_campus,
        "Members/CheckCampus",
        CheckCampusRequest,
        CampusFindings
    );
    unary!(
        /// Replaces the cluster's key.
        rekey,
        "Members/Rekey",
        RekeyRequest,
        RekeyReply
    );
    unary!(
        /// Changes what the leader logs.
        set_log_level,
        "Members/SetLogLevel",
        SetLogLevelRequest,
        SetLogLevelReply
    );

    /// Fetches a copy of the whole state, one part of a file at a time.
    pub fn fetch_backup(&mut self, each: impl FnMut(pb::BackupPart)) -> Result<(), CallError> {
        self.call_streaming("Members/FetchBackup", &pb::BackupRequest {}, Repetition::Harmless, each)
    }

    /// Lists entries of the audit trail, a chunk at a time.
    pub fn list_audit(
        &mut self,
        request: &pb::ListAuditRequest,
        each: impl FnMut(pb::AuditChunk),
    ) -> Result<(), CallError> {
        self.call_streaming("Audit/ListAudit", request, Repetition::Harmless, each)
    }

    /// Lists the runs of jobs on a machine, a chunk at a time.
    pub fn list_guests(
        &mut self,
        request: &pb::ListAuditRequest,
        each: impl FnMut(pb::AuditChunk),
    ) -> Result<(), CallError> {
        self.call_streaming("Audit/ListGuests", request, Repetition::Harmless, each)
    }

    /// Lists the periods in which nodes were out of service, a chunk at a time.
    pub fn list_node_events(
        &mut self,
        request: &pb::ListAuditRequest,
        each: impl FnMut(pb::AuditChunk),
    ) -> Result<(), CallError> {
        self.call_streaming("Audit/ListNodeEvents", request, Repetition::Harmless, each)
    }

    unary!(
        /// Adds a call that this controller has served to the audit trail.
        report_call,
        "Audit/ReportCall",
        ReportCallRequest,
        ReportCallReply
    );

    /// Lists the priorities of waiting jobs, a chunk at a time.
    pub fn list_priorities(&mut self, each: impl FnMut(pb::ListPrioritiesReply)) -> Result<(), CallError> {
        self.call_streaming("Queue/ListPriorities", &pb::ListPrioritiesRequest {}, Repetition::Harmless, each)
    }

    /// Lists the fair-share tree, a chunk at a time.
    pub fn list_shares(&mut self, each: impl FnMut(pb::ListSharesReply)) -> Result<(), CallError> {
        self.call_streaming("Queue/ListShares", &pb::ListSharesRequest {}, Repetition::Harmless, each)
    }

    unary!(
        /// Returns the measured use of each lab's GPUs in two periods.
        show_gpu_use,
        "Queue/ShowGpuUse",
        ShowGpuUseRequest,
        ShowGpuUseReply
    );
    unary!(
        /// Raises a job's time limit.
        extend,
        "Queue/Extend",
        ExtendRequest,
        ExtendReply
    );
    unary!(
        /// Returns a user's table of recurring jobs.
        show_crontab,
        "Queue/ShowCrontab",
        ShowCrontabRequest,
        ShowCrontabReply
    );
    unary!(
        /// Replaces a user's table of recurring jobs.
        set_crontab,
        "Queue/SetCrontab",
        SetCrontabRequest,
        SetCrontabReply
    );

    unary!(
        /// Returns a new token for the REST interface.
        make_token,
        "Web/MakeToken",
        MakeTokenRequest,
        MakeTokenReply
    );
    unary!(
        /// Has a token refused from now on.
        revoke_token,
        "Web/RevokeToken",
        RevokeTokenRequest,
        RevokeTokenReply
    );
    unary!(
        /// Returns the names of the barred users.
        list_barred,
        "Web/ListBarred",
        ListBarredRequest,
        ListBarredReply
    );
    unary!(
        /// Returns the people of whom the cluster has something.
        list_people,
        "Web/ListPeople",
        ListPeopleRequest,
        ListPeopleReply
    );
    unary!(
        /// Returns the SSH keys with which the caller may log in now.
        list_ssh_keys,
        "Web/ListSshKeys",
        ListSshKeysRequest,
        ListSshKeysReply
    );
    unary!(
        /// Returns as whom the caller's account on a desk acts.
        show_sign_in,
        "Desks/ShowSignIn",
        ShowSignInRequest,
        SignInState
    );
    unary!(
        /// Returns a code for the caller's account, or signs it in under a new name.
        begin_sign_in,
        "Desks/BeginSignIn",
        BeginSignInRequest,
        SignInState
    );
    unary!(
        /// Ends the sign-in of the caller's account.
        sign_out,
        "Desks/SignOut",
        SignOutRequest,
        SignIns
    );
    unary!(
        /// Lets the account that has a code act as the caller.
        confirm_sign_in,
        "Desks/ConfirmSignIn",
        ConfirmSignInRequest,
        SignIns
    );
    unary!(
        /// Returns the caller's sign-ins, or all for an operator.
        list_sign_ins,
        "Desks/ListSignIns",
        ListSignInsRequest,
        SignIns
    );
    unary!(
        /// Ends the caller's sign-ins on a machine.
        end_sign_ins,
        "Desks/EndSignIns",
        EndSignInsRequest,
        SignIns
    );
    unary!(
        /// Returns the accounts and the open jobs of a machine, for its root.
        show_desk,
        "Desks/ShowDesk",
        ShowDeskRequest,
        DeskState
    );
    unary!(
        /// Returns the key that signs tokens.
        show_token_key,
        "Web/ShowTokenKey",
        ShowTokenKeyRequest,
        ShowTokenKeyReply
    );
    unary!(
        /// Returns a link that logs a browser in to the dashboard.
        make_link,
        "Web/MakeLink",
        MakeLinkRequest,
        MakeLinkReply
    );

    /// Holds an allocation for as long as this call lasts, and passes each change of the job to `each`.
    pub fn hold(&mut self, request: &pb::HoldRequest, each: impl FnMut(pb::HoldReply)) -> Result<(), CallError> {
        self.call_streaming("Hold", request, Repetition::Unsafe, each)
    }

    /// Lists jobs by id, a chunk at a time.
    pub fn list_jobs(
        &mut self,
        request: &pb::ListJobsRequest,
        each: impl FnMut(pb::ListJobsReply),
    ) -> Result<(), CallError> {
        self.call_streaming("ListJobs", request, Repetition::Harmless, each)
    }

    /// Lists records of jobs in the order of submission, a chunk at a time.
    pub fn list_records(
        &mut self,
        request: &pb::ListRecordsRequest,
        each: impl FnMut(pb::ListRecordsReply),
    ) -> Result<(), CallError> {
        self.call_streaming("ListRecords", request, Repetition::Harmless, each)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_refused_when_no_controller_listens() {
        let dir = tempfile::tempdir().unwrap();
        let error = connect_to_any(&dir.path().join("first"), &[dir.path().join("second")], true).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
