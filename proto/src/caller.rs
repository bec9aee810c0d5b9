//! Describes a user's connection that is passed on between machines: which socket it arrived at, and who calls.
//!
//! A node states only the user, in a [`Preamble`], and its certificate determines the kind of [`Caller`]. A controller
//! that passes the connection on states the whole caller.

use std::io;

use gpun_core::{JobId, authz::Caller, command::Identity};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use crate::{
    decode, encode,
    known::User,
    preamble::{PREAMBLE_TIMEOUT, Preamble},
    trust::{Purpose, RemoteStream, Tls},
};

/// The first byte of [`Opening::PassedOn`]. Those of a [`Preamble`] are lower.
const PASSED_ON: u8 = 32;
/// The only byte of [`Opening::LoginSocket`].
const LOGIN_SOCKET: u8 = 33;
/// The first byte of [`Opening::JobLog`].
const JOB_LOG: u8 = 34;
/// The only byte of [`Opening::MachineSettings`].
const MACHINE_SETTINGS: u8 = 35;
/// The first byte of [`Opening::Reload`].
const RELOAD: u8 = 41;
/// The only byte of [`Opening::CampusCheck`].
const CAMPUS_CHECK: u8 = 40;
/// The first byte of [`Opening::OwnUser`].
const OWN_USER: u8 = 42;
/// Begins the name of a connection's origin, which precedes its opening.
const ORIGIN: u8 = 43;

/// The options of `gpun reload`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReloadOptions {
    /// Applies the file even if it undoes changes from other machines.
    pub force: bool,
    /// Only reports what would change.
    pub dry_run: bool,
}

/// The sockets that users have in the cluster's folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserSocket {
    /// The gRPC services.
    Calls = 0,
    /// The relay to a step on a node that `srun` cannot reach.
    Relay = 1,
    /// The depot.
    Depot = 2,
    /// The REST interface.
    Rest = 3,
}

impl UserSocket {
    const ALL: [Self; 4] = [Self::Calls, Self::Relay, Self::Depot, Self::Rest];

    /// Returns the socket and the user of a preamble that passes on a user's connection.
    pub fn of(preamble: Preamble) -> Option<(Self, User)> {
        match preamble {
            Preamble::Calls(user) => Some((Self::Calls, user)),
            Preamble::Relay(user) => Some((Self::Relay, user)),
            Preamble::Depot(user) => Some((Self::Depot, user)),
            Preamble::Http(Some(user)) => Some((Self::Rest, user)),
            _ => None,
        }
    }

    /// The reverse of [`Self::of`].
    pub fn preamble_of(self, user: User) -> Preamble {
        match self {
            Self::Calls => Preamble::Calls(user),
            Self::Relay => Preamble::Relay(user),
            Self::Depot => Preamble::Depot(user),
            Self::Rest => Preamble::Http(Some(user)),
        }
    }
}

/// Returns the user of a [`Preamble::SealedCalls`]. The job's number takes the place of [`User::lent`].
pub fn sealed_job_as_user(who: Identity, job: JobId) -> User {
    User { who, lent: Some(job.0.to_string()) }
}

/// Returns the caller that a node means by the user of a [`Preamble::SealedCalls`].
pub fn sealed_job_from_node(user: User, machine: String) -> Caller {
    let job = user.lent.and_then(|number| number.parse().ok()).map(JobId);
    Caller::SealedJob { user: user.who, machine, job }
}

/// The first bytes on a connection to a controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opening {
    /// The form that nodes use.
    Errand(Preamble),
    /// A controller passes on a caller.
    PassedOn(UserSocket, Caller),
    /// A controller passes on HTTP from the site's login proxy.
    LoginSocket,
    /// The leader asks another controller for its lines about a job, which come as one frame.
    JobLog(JobId),
    /// A controller asks another for one frame with [`crate::pb::MachineSettings`].
    MachineSettings,
    /// A command that has the cluster's key makes a controller read its file. It gets [`crate::pb::Reloaded`].
    Reload(ReloadOptions),
    /// The leader sends a `CheckControllerRequest` in one frame, and gets `CampusFindings` in another.
    CampusCheck,
    /// A controller passes on a user of its own machine with her name there, as a node does.
    OwnUser(Preamble),
}

impl Opening {
    fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Errand(preamble) => preamble.to_bytes(),
            Self::OwnUser(preamble) => [vec![OWN_USER], preamble.to_bytes()].concat(),
            Self::LoginSocket => vec![LOGIN_SOCKET],
            Self::MachineSettings => vec![MACHINE_SETTINGS],
            Self::Reload(options) => vec![RELOAD, options.force.into(), options.dry_run.into()],
            Self::CampusCheck => vec![CAMPUS_CHECK],
            Self::JobLog(job) => [&[JOB_LOG], &job.0.to_be_bytes()[..]].concat(),
            Self::PassedOn(socket, caller) => {
                // The length fits in one byte, because a machine's name has at most 64 bytes.
                let caller = encode(caller);
                [&[PASSED_ON, *socket as u8, caller.len() as u8], &caller[..]].concat()
            }
        }
    }

    async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let kind = from.read_u8().await?;
        Self::read_rest(kind, from).await
    }

    async fn read_with_origin(from: &mut (impl AsyncRead + Unpin)) -> io::Result<(Self, Option<String>)> {
        let kind = from.read_u8().await?;
        if kind != ORIGIN {
            return Ok((Self::read_rest(kind, from).await?, None));
        }
        let mut origin = vec![0; from.read_u8().await?.into()];
        from.read_exact(&mut origin).await?;
        Ok((Self::read(from).await?, Some(String::from_utf8_lossy(&origin).into_owned())))
    }

    async fn read_rest(kind: u8, from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        if kind == LOGIN_SOCKET {
            return Ok(Self::LoginSocket);
        }
        if kind == CAMPUS_CHECK {
            return Ok(Self::CampusCheck);
        }
        if kind == MACHINE_SETTINGS {
            return Ok(Self::MachineSettings);
        }
        if kind == RELOAD {
            return Ok(Self::Reload(ReloadOptions {
                force: from.read_u8().await? != 0,
                dry_run: from.read_u8().await? != 0,
            }));
        }
        if kind == JOB_LOG {
            return Ok(Self::JobLog(JobId(from.read_u32().await?)));
        }
        if kind == OWN_USER {
            return Preamble::read(from).await.map(Self::OwnUser);
        }
        if kind != PASSED_ON {
            return Preamble::read(&mut [kind].as_slice().chain(from)).await.map(Self::Errand);
        }
        let socket = UserSocket::ALL.get(usize::from(from.read_u8().await?));
        let socket =
            *socket.ok_or_else(|| io::Error::other("the peer names a socket that this version does not know"))?;
        let mut caller = vec![0; from.read_u8().await?.into()];
        from.read_exact(&mut caller).await?;
        Ok(Self::PassedOn(socket, decode(&caller).map_err(io::Error::other)?))
    }

    /// Waits for the opening of a connection that TLS has accepted.
    pub async fn receive(stream: &mut RemoteStream) -> io::Result<Self> {
        timeout(PREAMBLE_TIMEOUT, Self::read(stream)).await?
    }

    /// Like [`Self::receive`], and also returns the origin that [`Self::dial_for`] has sent.
    pub async fn receive_with_origin(stream: &mut RemoteStream) -> io::Result<(Self, Option<String>)> {
        timeout(PREAMBLE_TIMEOUT, Self::read_with_origin(stream)).await?
    }

    /// Dials a controller, and sends the opening.
    pub async fn dial(&self, address: &str, tls: &Tls) -> io::Result<RemoteStream> {
        self.dial_for(None, address, tls).await
    }

    /// Like [`Self::dial`], for a connection from the machine `origin`.
    pub async fn dial_for(&self, origin: Option<&str>, address: &str, tls: &Tls) -> io::Result<RemoteStream> {
        let mut stream = tls.dial(address, Purpose::Peer).await?;
        stream.write_all(&[origin.map(origin_to_bytes).unwrap_or_default(), self.to_bytes()].concat()).await?;
        stream.flush().await?;
        Ok(stream)
    }
}

fn origin_to_bytes(origin: &str) -> Vec<u8> {
    let length = origin.floor_char_boundary(u8::MAX.into());
    [&[ORIGIN, length as u8], &origin.as_bytes()[..length]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALICE: Identity = Identity { uid: u32::MAX - 2, gid: 4_000_000_000 };

    #[tokio::test]
    async fn each_opening_has_its_own_first_byte() {
        let reload = Opening::Reload(ReloadOptions { force: true, dry_run: false });
        for opening in
            [Opening::LoginSocket, Opening::JobLog(JobId(1)), Opening::CampusCheck, Opening::MachineSettings, reload]
        {
            for origin in [None, Some("head3")] {
                let bytes = [origin.map(origin_to_bytes).unwrap_or_default(), opening.to_bytes()].concat();
                let read = Opening::read_with_origin(&mut &*bytes).await.unwrap();
                assert_eq!(read, (opening.clone(), origin.map(str::to_owned)));
            }
        }
    }

    #[tokio::test]
    async fn a_caller_keeps_its_kind_between_controllers() {
        let machine = "m".repeat(64);
        let callers = [
            Caller::User(ALICE),
            Caller::LoginNode { user: ALICE, machine: machine.clone() },
            Caller::LentMachine { user: ALICE, machine: machine.clone() },
            Caller::SealedJob { user: ALICE, machine, job: Some(JobId(u32::MAX)) },
        ];
        for caller in callers {
            for socket in UserSocket::ALL {
                let with_preamble = [Opening::Errand, Opening::OwnUser]
                    .map(|form| form(socket.preamble_of(User { who: ALICE, lent: None })));
                for opening in with_preamble.into_iter().chain([Opening::PassedOn(socket, caller.clone())]) {
                    assert_eq!(Opening::read(&mut &*opening.to_bytes()).await.unwrap(), opening);
                }
            }
        }
    }

    #[test]
    fn a_sealed_job_keeps_its_number() {
        for (user, job) in
            [(sealed_job_as_user(ALICE, JobId(7)), Some(JobId(7))), (User { who: ALICE, lent: None }, None)]
        {
            let wanted = Caller::SealedJob { user: ALICE, machine: "lab".to_owned(), job };
            assert_eq!(sealed_job_from_node(user, "lab".to_owned()), wanted);
        }
    }
}
