//! The first bytes on a connection to a controller, which state its purpose. A node's own gRPC stream has none.
//!
//! TLS has already shown which machine dials. A preamble is one byte for its kind. If it has a user, the uid and the
//! gid follow in four big-endian bytes each, and then [`User::lent`] after one byte for its length.

use std::{io, time::Duration};

use futures_util::future::select_ok;
use gpun_core::command::Identity;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::sleep,
};

use crate::{
    caller::Opening,
    known::User,
    trust::{RemoteStream, Tls},
};

/// How long a peer may take to send its preamble.
pub(crate) const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before [`dial_any`] tries the next controller.
const DIAL_STAGGER: Duration = Duration::from_millis(100);

/// The first byte of each kind of [`Preamble`].
mod tag {
    pub(super) const MESSAGES: u8 = 1;
    pub(crate) const SNAPSHOT: u8 = 2;
    pub(crate) const CALLS: u8 = 3;
    pub(crate) const RELAY: u8 = 4;
    pub(super) const KEYS: u8 = 5;
    pub(crate) const TERMS: u8 = 6;
    pub(super) const DEPOT: u8 = 7;
    pub(crate) const SEALED_CALLS: u8 = 8;
    pub(crate) const HTTP_OF_USER: u8 = 9;
    pub(crate) const HTTP_ANONYMOUS: u8 = 10;
}

/// The purpose of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Preamble {
    /// Raft's messages, each with its answer.
    Messages,
    /// A snapshot of Raft's state.
    Snapshot,
    /// A user's gRPC calls.
    Calls(User),
    /// A user's relayed connection to a step.
    Relay(User),
    /// A controller sends the text of the cluster's key file, and is told whether it was accepted.
    Keys,
    /// A node waits for elections. Whenever the controller becomes leader, it sends its term in 8 bytes.
    Terms,
    /// A user's connection to the depot. The machine's jobs connect as root.
    Depot(User),
    /// The calls of a sealed job. See [`crate::caller::sealed_job_as_user`].
    SealedCalls(User),
    /// HTTP, from a user whom the kernel has identified, or else from someone who must show a token.
    Http(Option<User>),
}

/// A user as a node passes it on.
///
/// The controller knows from the certificate whether the node is lent, so [`User::lent`] carries the user's name on
/// that node instead. Versions that do not know this ignore it.
pub struct NodeUser {
    /// The identity that the node's kernel reports.
    pub who: Identity,
    /// The name of that uid on the node.
    pub name: Option<String>,
}

impl From<NodeUser> for User {
    fn from(NodeUser { who, name }: NodeUser) -> Self {
        Self { who, lent: name }
    }
}

impl From<User> for NodeUser {
    fn from(User { who, lent }: User) -> Self {
        Self { who, name: lent }
    }
}

impl Preamble {
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let (kind, user) = match self {
            Self::Messages => (tag::MESSAGES, None),
            Self::Snapshot => (tag::SNAPSHOT, None),
            Self::Calls(user) => (tag::CALLS, Some(user)),
            Self::Relay(user) => (tag::RELAY, Some(user)),
            Self::Keys => (tag::KEYS, None),
            Self::Terms => (tag::TERMS, None),
            Self::Depot(user) => (tag::DEPOT, Some(user)),
            Self::SealedCalls(user) => (tag::SEALED_CALLS, Some(user)),
            Self::Http(Some(user)) => (tag::HTTP_OF_USER, Some(user)),
            Self::Http(None) => (tag::HTTP_ANONYMOUS, None),
        };
        let Some(User { who, lent }) = user else { return vec![kind] };
        let lent = lent.as_deref().unwrap_or_default();
        let lent = &lent.as_bytes()[..lent.floor_char_boundary(u8::MAX.into())];
        [&[kind], &who.uid.to_be_bytes()[..], &who.gid.to_be_bytes(), &[lent.len() as u8], lent].concat()
    }

    pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let kind = from.read_u8().await?;
        match kind {
            tag::MESSAGES => return Ok(Self::Messages),
            tag::SNAPSHOT => return Ok(Self::Snapshot),
            tag::KEYS => return Ok(Self::Keys),
            tag::TERMS => return Ok(Self::Terms),
            tag::HTTP_ANONYMOUS => return Ok(Self::Http(None)),
            _ => {}
        }
        let user = read_user(from).await?;
        match kind {
            tag::CALLS => Ok(Self::Calls(user)),
            tag::RELAY => Ok(Self::Relay(user)),
            tag::DEPOT => Ok(Self::Depot(user)),
            tag::SEALED_CALLS => Ok(Self::SealedCalls(user)),
            tag::HTTP_OF_USER => Ok(Self::Http(Some(user))),
            _ => Err(io::Error::other("the peer asks for a kind of connection that this version does not know")),
        }
    }
}

async fn read_user(from: &mut (impl AsyncRead + Unpin)) -> io::Result<User> {
    let who = Identity { uid: from.read_u32().await?, gid: from.read_u32().await? };
    let mut lent = vec![0; from.read_u8().await?.into()];
    from.read_exact(&mut lent).await?;
    let lent = String::from_utf8(lent).map_err(io::Error::other)?;
    Ok(User { who, lent: if lent.is_empty() { None } else { Some(lent) } })
}

/// Dials a controller and sends the preamble.
pub async fn dial(address: &str, tls: &Tls, preamble: &Preamble) -> io::Result<RemoteStream> {
    Opening::Errand(preamble.clone()).dial(address, tls).await
}

/// Dials the controllers at short intervals, and returns the first that answers, with its address. An unreachable one
/// delays the next only briefly. If all fail, returns the last error.
pub async fn dial_any<'a>(
    addresses: &'a [String],
    tls: &Tls,
    preamble: &Preamble,
) -> io::Result<(&'a String, RemoteStream)> {
    // `select_ok` panics if it gets no future.
    if addresses.is_empty() {
        return Err(io::Error::other("no controller's address is known"));
    }
    let attempts = addresses.iter().zip(0..).map(|(address, position)| {
        Box::pin(async move {
            sleep(DIAL_STAGGER * position).await;
            Ok((address, dial(address, tls, preamble).await?))
        })
    });
    select_ok(attempts).await.map(|(first, _)| first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(lent: Option<&str>) -> User {
        User { who: Identity { uid: 7001, gid: 4_000_000_000 }, lent: lent.map(str::to_owned) }
    }

    #[tokio::test]
    async fn preambles_read_back() {
        let all =
            [Preamble::Messages, Preamble::Snapshot, Preamble::Calls(user(None)), Preamble::Relay(user(Some("lab-1")))];
        for preamble in all.into_iter().chain([
            Preamble::Keys,
            Preamble::Terms,
            Preamble::Depot(user(None)),
            Preamble::SealedCalls(user(None)),
            Preamble::Http(Some(user(None))),
            Preamble::Http(None),
        ]) {
            assert_eq!(Preamble::read(&mut &*preamble.to_bytes()).await.unwrap(), preamble);
        }
        for wrong in [&[][..], &[29; 40], &[3, 0, 0, 0, 1, 0, 0, 0, 1, 9, b'a']] {
            Preamble::read(&mut &*wrong).await.unwrap_err();
        }
    }
}
