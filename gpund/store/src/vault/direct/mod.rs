//! Transfers checkpoints from node to node, where the vault is a folder that the nodes do not share.
//!
//! The node that continues a job asks the node that saved it, on that node's port for steps. Anybody who knows an
//! object's public name may fetch it, because it can be read only with its secret name.
//!
//! Requests are sent as a *series*: on one connection, without waiting for the answers, which come in the same order.
//! A single connection fills a link, and takes less of a busy one than several would.
//!
//! | module | purpose |
//! | --- | --- |
//! | `server` | answers requests |
//! | `peer` | keeps the connection to another node, and sends requests on it |
//! | `route` | opens that connection, directly or through the controller |
//! | `error` | names the failures of `peer` and `route` |

mod error;
mod peer;
mod route;
mod server;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use blake3::Hash;

use super::secret::SecretName;

pub(crate) use self::peer::VaultPeer;
pub use self::server::VaultServer;

/// How long either node may take for one object.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The size of the longest frame, which is a challenge, a refusal or a request.
const FRAME_MAX_BYTES: usize = 1024;

/// The first byte of an answer when the object follows. In a series, its length comes first, in 8 little-endian bytes.
const OBJECT_FOLLOWS: u8 = 1;

/// The whole answer when no object follows.
const NO_OBJECT: u8 = 0;

/// Fetches one object from the node at `at`, on a direct connection of its own.
///
/// Fails with `NotFound` if the node does not have it, and with `TimedOut` if the node does not answer but may later.
pub async fn ask(at: SocketAddr, kind: &str, name: &Hash) -> io::Result<Vec<u8>> {
    VaultPeer::new(at, None).get(kind, name).await
}

/// Tells the node at `at`, on a direct connection of its own, to remove a list that nobody needs any more.
pub async fn forget(at: SocketAddr, list: &SecretName) -> io::Result<()> {
    VaultPeer::new(at, None).forget(list).await
}
