//! What a connection to a controller is for, where it is not a node's own: the first bytes on it. TLS has shown who dials.

use std::{io, time::Duration};

use futures_util::future::select_ok;
use gpun_core::command::Identity;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::{sleep, timeout},
};

use crate::{
    caller::Opening,
    known::User,
    trust::{Far, Tls},
};

/// How long whoever dials may take to say what for.
pub(crate) const ERRAND_WAIT: Duration = Duration::from_secs(2);

/// How much later the next controller is dialled.
const STAGGER: Duration = Duration::from_millis(100);

/// What a connection is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Errand {
    /// Messages of the consensus, each with its answer.
    Messages,
    /// A snapshot.
    Snapshot,
    /// A user's calls.
    Calls(User),
    /// A user's way to a step.
    Relay(User),
    /// A controller hands over the text of the cluster's key file, and hears whether it was taken.
    Keys,
    /// A node waits: whenever the controller begins to lead, it sends its term in 8 bytes.
    Terms,
    /// A user's way to the depot. Root's is also that of the machine's jobs.
    Depot(User),
    /// The calls of a sealed job. See [`crate::caller::sealed_job_as_user`].
    SealedCalls(User),
    /// HTTP: of a user whom the kernel names, or of somebody who has to show a token.
    Http(Option<User>),
}

/// A user as a node passes it on. A controller knows from the certificate whether the node is lent, so the place of [`User::lent`]
/// carries the user's name on that node instead; versions that do not know this ignore it.
pub struct Local {
    /// Who, as the node's kernel says.
    pub who: Identity,
    /// The name of that number there.
    pub name: Option<String>,
}

impl From<Local> for User {
    fn from(Local { who, name }: Local) -> Self {
        Self { who, lent: name }
    }
}

impl From<User> for Local {
    fn from(User { who, lent }: User) -> Self {
        Self { who, name: lent }
    }
}

impl Errand {
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let (kind, user) = match self {
            Self::Messages => (1, None),
            Self::Snapshot => (2, None),
            Self::Calls(user) => (3, Some(user)),
            Self::Relay(user) => (4, Some(user)),
            Self::Keys => (5, None),
            Self::Terms => (6, None),
            Self::Depot(user) => (7, Some(user)),
            Self::SealedCalls(user) => (8, Some(user)),
            Self::Http(Some(user)) => (9, Some(user)),
            Self::Http(None) => (10, None),
        };
        let Some(User { who, lent }) = user else { return vec![kind] };
        let lent = lent.as_deref().unwrap_or_default();
        let lent = &lent.as_bytes()[..lent.floor_char_boundary(u8::MAX.into())];
        [&[kind], &who.uid.to_be_bytes()[..], &who.gid.to_be_bytes(), &[lent.len() as u8], lent].concat()
    }

    pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let kind = from.read_u8().await?;
        match kind {
            1 => return Ok(Self::Messages),
            2 => return Ok(Self::Snapshot),
            5 => return Ok(Self::Keys),
            6 => return Ok(Self::Terms),
            10 => return Ok(Self::Http(None)),
            _ => {}
        }
        let who = Identity { uid: from.read_u32().await?, gid: from.read_u32().await? };
        let mut lent = vec![0; from.read_u8().await?.into()];
        from.read_exact(&mut lent).await?;
        let lent = String::from_utf8(lent).map_err(io::Error::other)?;
        let user = User { who, lent: Some(lent).filter(|lent| !lent.is_empty()) };
        match kind {
            3 => Ok(Self::Calls(user)),
            4 => Ok(Self::Relay(user)),
            7 => Ok(Self::Depot(user)),
            8 => Ok(Self::SealedCalls(user)),
            9 => Ok(Self::Http(Some(user))),
            _ => Err(io::Error::other("it wants what this version does not know")),
        }
    }
}

/// Dials a controller.
///
/// # Errors
/// Nobody is there, or somebody who is no controller of this cluster.
pub async fn dial(address: &str, tls: &Tls, errand: &Errand) -> io::Result<Far> {
    Opening::Errand(errand.clone()).dial(address, tls).await
}

/// Dials the first of the controllers that answers, and says which. One whose machine is gone delays the next by a moment only.
///
/// # Errors
/// The last one's.
pub async fn dial_any<'a>(addresses: &'a [String], tls: &Tls, errand: &Errand) -> io::Result<(&'a String, Far)> {
    let tries = addresses.iter().zip(0..).map(|(address, before)| {
        Box::pin(async move {
            sleep(STAGGER * before).await;
            Ok((address, dial(address, tls, errand).await?))
        })
    });
    if addresses.is_empty() {
        return Err(io::Error::other("no controller's address is known"));
    }
    select_ok(tries).await.map(|(first, _)| first)
}

/// Hears what somebody wants.
///
/// # Errors
/// It says nothing, or something else.
pub async fn errand_of(stream: &mut Far) -> io::Result<Errand> {
    timeout(ERRAND_WAIT, Errand::read(stream)).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn errands_read_back() {
        let user = |lent: Option<&str>| User {
            who: Identity { uid: 7001, gid: 4_000_000_000 },
            lent: lent.map(str::to_owned),
        };
        let all = [Errand::Messages, Errand::Snapshot, Errand::Calls(user(None)), Errand::Relay(user(Some("lab-1")))];
        for errand in all.into_iter().chain([
            Errand::Keys,
            Errand::Terms,
            Errand::Depot(user(None)),
            Errand::SealedCalls(user(None)),
            Errand::Http(Some(user(None))),
            Errand::Http(None),
        ]) {
            assert_eq!(Errand::read(&mut &*errand.to_bytes()).await.unwrap(), errand);
        }
        for wrong in [&[][..], &[29; 40], &[3, 0, 0, 0, 1, 0, 0, 0, 1, 9, b'a']] {
            Errand::read(&mut &*wrong).await.unwrap_err();
        }
    }
}
