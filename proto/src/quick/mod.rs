//! A blocking client for a command that starts, asks the controller on this machine and ends.
//!
//! It starts no thread. Where the cluster has several controllers it finds one that answers, and repeats a request only if that
//! is safe.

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
use prost::Message;

use crate::{folders, pb};
use call::{Call, body_of};
use connection::{Connection, Patience, first_readable};

pub use error::{CallError, denial, refusal};
pub use tonic::Code;

/// Calls of [`Quick::acts`] under way at a time: fewer than the streams that servers allow.
const IN_FLIGHT: usize = 100;
/// How long a call tries to be let in while too many connections are open.
const BUSY_WAIT: Duration = Duration::from_secs(10);
/// Between two tries: the first pause, and the longest.
const BUSY_PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// How long a controller may be silent where another could answer, before it is pinged.
const GREETING_WAIT: Duration = Duration::from_millis(500);
/// An election, and some.
const LEADER_WAIT: Duration = Duration::from_secs(8);
/// How long a node's daemon may take to stand in for this machine's controller.
const STAND_IN_WAIT: Duration = Duration::from_secs(3);

/// A connection to the controller on this machine.
pub struct Quick {
    /// Its read timeout is the longest wait for each part of an answer.
    stream: UnixStream,
    /// Where it was connected; `None` if it was handed a stream.
    socket: Option<PathBuf>,
    /// The cluster has other controllers, here or elsewhere.
    has_others: bool,
    /// Made by the first call.
    connection: Option<Connection>,
    is_in_doubt: bool,
}

impl fmt::Debug for Quick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Quick").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// What happens if a request is done twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Twice {
    /// Nothing more: it only asks, or has an id by which it is known again.
    Harmless,
    /// Who asked has to find out first what became of it.
    Never,
}

impl Quick {
    /// Connects to the controller behind a Unix socket, or to another one of its cluster if it does not run.
    ///
    /// # Errors
    /// [`CallError::Connect`].
    pub fn connect(socket: &Path) -> Result<Self, CallError> {
        let others = sockets_beside(socket);
        let failed = |source| CallError::Connect { at: socket.to_owned(), source };
        let has_others = has_others(socket);
        let over = |stream| Self { socket: Some(socket.to_owned()), has_others, ..Self::over(stream) };
        let mut silent = Vec::new();
        match UnixStream::connect(socket).map(over) {
            Ok(first) => {
                silent.push(first);
                if !has_others || first_to_speak(&silent, GREETING_WAIT).is_some() {
                    return silent.pop().ok_or_else(|| failed(io::ErrorKind::NotConnected.into()));
                }
            }
            Err(error) if others.is_empty() => return Err(failed(error)),
            Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => {}
            Err(error) => return Err(failed(error)),
        }
        silent.extend(others.iter().filter_map(|other| UnixStream::connect(other).ok()).map(over));
        let first = first_to_speak(&silent, LEADER_WAIT).unwrap_or(0);
        if first < silent.len() {
            Ok(silent.swap_remove(first))
        } else {
            Err(failed(io::ErrorKind::ConnectionRefused.into()))
        }
    }

    /// Speaks to whoever is at the stream's other end. Nothing is sent before the first call.
    pub fn over(stream: UnixStream) -> Self {
        Self { stream, socket: None, has_others: false, connection: None, is_in_doubt: false }
    }

    /// True if a try of the last call may have been carried out without an answer. The call's error is only that of its last try.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// The longest wait for the peer, for every later call; `None` for no end.
    ///
    /// # Errors
    /// The system refuses it.
    pub fn set_timeout(&self, longest: Option<Duration>) -> io::Result<()> {
        self.stream.set_read_timeout(longest)
    }

    fn connection(&mut self) -> Result<(&mut Connection, Patience), CallError> {
        let patience = Patience { longest: self.stream.read_timeout()?, pings: self.has_others };
        let connection = self.connection.take().map_or_else(|| Connection::open(&self.stream), Ok)?;
        Ok((self.connection.insert(connection), patience))
    }

    fn unary<Q: Message, R: Message + Default>(
        &mut self,
        method: &str,
        request: &Q,
        twice: Twice,
    ) -> Result<R, CallError> {
        let body = body_of(request);
        self.until_let_in(|this| {
            let reply = this.connection().and_then(|(connection, patience)| {
                let call = Call::start(connection.sender.clone(), method, body.clone());
                connection.wait(patience, async { call.await?.only().await })
            });
            (reply, twice)
        })
    }

    /// Makes the call of the service `Lists` that replaces `method`, or `method` itself if the controller is of an earlier version.
    fn in_pieces<Q: Message, R: Message + Default>(&mut self, method: &str, request: &Q) -> Result<R, CallError> {
        let name = method.rsplit('/').next().unwrap_or(method);
        let streamed = format!("Lists/{name}");
        match self.until_let_in(|this| (this.join_pieces(&streamed, request), Twice::Harmless)) {
            Err(error) if error.code() == Some(Code::Unimplemented) => self.unary(method, request, Twice::Harmless),
            joined => R::decode(joined?.as_slice()).map_err(CallError::unreadable),
        }
    }

    fn join_pieces(&mut self, method: &str, request: &impl Message) -> Result<Vec<u8>, CallError> {
        let (connection, patience) = self.connection()?;
        let mut call = connection.wait(patience, Call::start(connection.sender.clone(), method, body_of(request)))?;
        let mut joined = Vec::new();
        while let Some(piece) = connection.wait(patience, call.next::<pb::ReplyPiece>())? {
            joined.extend(piece.bytes);
        }
        Ok(joined)
    }

    fn call<Q: Message, R: Message + Default>(
        &mut self,
        method: &str,
        request: &Q,
        twice: Twice,
        mut each: impl FnMut(R),
    ) -> Result<(), CallError> {
        let body = body_of(request);
        self.until_let_in(|this| {
            let mut twice = twice;
            let result = this.connection().and_then(|(connection, patience)| {
                let mut call =
                    connection.wait(patience, Call::start(connection.sender.clone(), method, body.clone()))?;
                while let Some(message) = connection.wait(patience, call.next())? {
                    // Half an answer is not begun anew.
                    twice = Twice::Never;
                    each(message);
                }
                Ok(())
            });
            (result, twice)
        })
    }

    /// Calls; while too many connections are open, again on new ones. Where there are several controllers, also when the one
    /// that was asked has died or does not lead any more.
    fn until_let_in<T>(
        &mut self,
        mut call: impl FnMut(&mut Self) -> (Result<T, CallError>, Twice),
    ) -> Result<T, CallError> {
        let started = Instant::now();
        let mut pause = BUSY_PAUSE.0;
        self.is_in_doubt = false;
        loop {
            let (result, twice) = call(self);
            self.is_in_doubt |= result.as_ref().is_err_and(CallError::leaves_doubt);
            let (Err(error), Some(socket)) = (&result, &self.socket) else { return result };
            let may_be_elsewhere = || has_others(socket);
            let again = match error {
                CallError::Busy(_) => true,
                error if error.is_for_another() => may_be_elsewhere(),
                error if error.is_unreachable() => twice == Twice::Harmless && may_be_elsewhere(),
                _ => false,
            };
            if !again || started.elapsed() >= BUSY_WAIT {
                return result;
            }
            thread::sleep(pause);
            pause = (pause * 3 / 2).min(BUSY_PAUSE.1);
            let again = Self::reconnect(socket)?;
            again.set_timeout(self.stream.read_timeout()?)?;
            *self = Self { is_in_doubt: self.is_in_doubt, ..again };
        }
    }

    fn reconnect(socket: &Path) -> Result<Self, CallError> {
        let started = Instant::now();
        loop {
            match Self::connect(socket) {
                Err(_) if has_others(socket) && started.elapsed() < STAND_IN_WAIT => thread::sleep(BUSY_PAUSE.0),
                connected => return connected,
            }
        }
    }

    /// Asks for many changes, up to a hundred at a time, so that they share the controller's writes to the disk. `each` gets
    /// the place of the request and its answer, in the order of the answers.
    ///
    /// # Errors
    /// The connection failed; requests without an answer may have been done.
    pub fn acts(
        &mut self,
        requests: &[pb::ActRequest],
        mut each: impl FnMut(usize, Result<pb::ActReply, CallError>),
    ) -> Result<(), CallError> {
        self.until_let_in(|this| (this.acts_once(requests, &mut each), Twice::Never))
    }

    fn acts_once(
        &mut self,
        requests: &[pb::ActRequest],
        mut each: impl FnMut(usize, Result<pb::ActReply, CallError>),
    ) -> Result<(), CallError> {
        let (connection, patience) = self.connection()?;
        let sender = connection.sender.clone();
        let calls: Vec<_> = requests
            .iter()
            .enumerate()
            .map(|(place, request)| {
                let call = Call::start(sender.clone(), "Act", body_of(request));
                async move { (place, async { call.await?.only().await }.await) }
            })
            .collect();
        let mut answers = stream::iter(calls).buffer_unordered(IN_FLIGHT);
        loop {
            let next = async {
                match answers.next().await {
                    Some((_, Err(error))) if error.code().is_none() => Err(error),
                    answer => Ok(answer),
                }
            };
            let Some((place, answer)) = connection.wait(patience, next)? else { return Ok(()) };
            each(place, answer);
        }
    }
}

/// Which of these controllers speaks first. A process that hangs still has its socket, and says nothing.
fn first_to_speak(all: &[Quick], longest: Duration) -> Option<usize> {
    // One that has gone meanwhile is readable too, and the call finds out.
    first_readable(&all.iter().map(|one| &one.stream).collect::<Vec<_>>(), longest)
}

fn has_others(socket: &Path) -> bool {
    socket.parent().is_some_and(folders::has_several_controllers)
}

/// The sockets of a cluster's other controllers on this machine.
fn sockets_beside(socket: &Path) -> Vec<PathBuf> {
    let (Some(cluster), Some(name)) = (socket.parent(), socket.file_name()) else { return Vec::new() };
    folders::other_controllers(cluster).into_iter().map(|(_, folder)| folder.join(name)).collect()
}

macro_rules! unary {
    ($(#[$doc:meta])* $name:ident, $rpc:literal, $request:ident, $reply:ident) => {
        unary!($(#[$doc])* $name, $rpc, $request, $reply, Twice::Harmless);
    };
    ($(#[$doc:meta])* $name:ident, $rpc:literal, $request:ident, $reply:ident, $twice:expr) => {
        $(#[$doc])*
        ///
        /// # Errors
        /// [`CallError`].
        pub fn $name(&mut self, request: &pb::$request) -> Result<pb::$reply, CallError> {
            self.unary($rpc, request, $twice)
        }
    };
}

impl Quick {
    unary!(
        /// Submits a job.
        submit, "Submit", SubmitRequest, SubmitReply
    );
    unary!(
        /// A change of jobs, nodes or partitions.
        act, "Act", ActRequest, ActReply, Twice::Never
    );
    /// Nodes, by name.
    pub fn list_nodes(&mut self, request: &pb::ListNodesRequest) -> Result<pb::ListNodesReply, CallError> {
        self.in_pieces("ListNodes", request)
    }
    /// Partitions, by name.
    pub fn list_partitions(
        &mut self,
        request: &pb::ListPartitionsRequest,
    ) -> Result<pb::ListPartitionsReply, CallError> {
        self.in_pieces("ListPartitions", request)
    }
    /// Reservations, in the order in which they were made.
    pub fn list_reservations(
        &mut self,
        request: &pb::ListReservationsRequest,
    ) -> Result<pb::ListReservationsReply, CallError> {
        self.in_pieces("ListReservations", request)
    }
    unary!(
        /// Settings and the controller itself.
        show_cluster, "ShowCluster", ShowClusterRequest, ShowClusterReply
    );
    /// Accounts, users, associations and qualities of service.
    pub fn show_accounting(
        &mut self,
        request: &pb::ShowAccountingRequest,
    ) -> Result<pb::ShowAccountingReply, CallError> {
        self.in_pieces("ShowAccounting", request)
    }
    /// Why a job waits.
    pub fn why(&mut self, request: &pb::WhyRequest) -> Result<pb::WhyReply, CallError> {
        self.in_pieces("Why", request)
    }
    unary!(
        /// A job's batch script.
        show_script, "ShowScript", ShowScriptRequest, ShowScriptReply
    );
    unary!(
        /// Makes a step of a running job.
        create_step, "CreateStep", CreateStepRequest, CreateStepReply
    );
    unary!(
        /// Where a step runs.
        find_step, "FindStep", FindStepRequest, FindStepReply
    );
    /// Returns what running jobs use at this moment.
    pub fn measure_jobs(&mut self, request: &pb::MeasureJobsRequest) -> Result<pb::MeasureJobsReply, CallError> {
        self.in_pieces("MeasureJobs", request)
    }
    unary!(
        /// A copy of the whole state.
        backup, "Backup", BackupRequest, BackupReply, Twice::Never
    );
    /// The consensus group.
    pub fn show_members(&mut self, request: &pb::ShowMembersRequest) -> Result<pb::ShowMembersReply, CallError> {
        self.in_pieces("ShowMembers", request)
    }
    unary!(
        /// Another consensus group.
        change_member, "ChangeMember", ChangeMemberRequest, ChangeMemberReply
    );
    unary!(
        /// What the controller has done.
        show_stats, "ShowStats", ShowStatsRequest, ShowStatsReply
    );
    unary!(
        /// Takes in a machine.
        admit, "Admit", AdmitRequest, AdmitReply
    );
    /// Returns what the leader has heard of the other controllers and of the nodes.
    pub fn show_contact(&mut self, request: &pb::ShowContactRequest) -> Result<pb::ShowContactReply, CallError> {
        self.in_pieces("Members/ShowContact", request)
    }
    unary!(
        /// A number for a new controller.
        take_number, "Members/TakeNumber", TakeNumberRequest, TakeNumberReply
    );
    unary!(
        /// Records settings.
        configure, "Members/Configure", ConfigureRequest, ConfigureReply
    );
    unary!(
        /// Gives the cluster a new key.
        rekey, "Members/Rekey", RekeyRequest, RekeyReply
    );

    /// A copy of the whole state, a part of a file at a time.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn fetch_backup(&mut self, each: impl FnMut(pb::BackupPart)) -> Result<(), CallError> {
        self.call("Members/FetchBackup", &pb::BackupRequest {}, Twice::Harmless, each)
    }

    /// The priorities of waiting jobs, a chunk at a time.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn list_priorities(&mut self, each: impl FnMut(pb::ListPrioritiesReply)) -> Result<(), CallError> {
        self.call("Queue/ListPriorities", &pb::ListPrioritiesRequest {}, Twice::Harmless, each)
    }

    /// The fair tree, a chunk at a time.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn list_shares(&mut self, each: impl FnMut(pb::ListSharesReply)) -> Result<(), CallError> {
        self.call("Queue/ListShares", &pb::ListSharesRequest {}, Twice::Harmless, each)
    }

    unary!(
        /// Raises a job's time limit.
        extend, "Queue/Extend", ExtendRequest, ExtendReply
    );

    unary!(
        /// A token for the REST interface.
        make_token, "Web/MakeToken", MakeTokenRequest, MakeTokenReply
    );
    unary!(
        /// The key that signs tokens.
        show_token_key, "Web/ShowTokenKey", ShowTokenKeyRequest, ShowTokenKeyReply
    );
    unary!(
        /// A link that logs a browser into the dashboard.
        make_link, "Web/MakeLink", MakeLinkRequest, MakeLinkReply
    );

    /// Holds an allocation for as long as this call lasts, and hands on what becomes of the job.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn hold(&mut self, request: &pb::HoldRequest, each: impl FnMut(pb::HoldReply)) -> Result<(), CallError> {
        self.call("Hold", request, Twice::Never, each)
    }

    /// Jobs by number, a chunk at a time.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn list_jobs(
        &mut self,
        request: &pb::ListJobsRequest,
        each: impl FnMut(pb::ListJobsReply),
    ) -> Result<(), CallError> {
        self.call("ListJobs", request, Twice::Harmless, each)
    }

    /// Records of jobs by submission, a chunk at a time.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn list_records(
        &mut self,
        request: &pb::ListRecordsRequest,
        each: impl FnMut(pb::ListRecordsReply),
    ) -> Result<(), CallError> {
        self.call("ListRecords", request, Twice::Harmless, each)
    }
}
