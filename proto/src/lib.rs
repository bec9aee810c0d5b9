//! The protocols between gpunion's programs. What they share on one machine is in `gpun-host`.
//!
//! No other crate knows what the bytes between machines look like.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`pb`] | messages and services, generated from `proto/gpunion/v1/*.proto` |
//! | [`client`], [`quick`] | clients of a controller: asynchronous, and blocking for short-lived commands |
//! | [`peers`] | asks the leader on behalf of a controller's machine |
//! | [`pieces`] | cuts large values into messages of a bounded size |
//! | [`trust`] | keys, certificates and TLS between machines |
//! | [`preamble`], [`caller`] | the first bytes of a connection to a controller: its purpose and its caller |
//! | [`background`] | makes the connections that carry checkpoints yield to other traffic |
//! | [`known`] | a stream together with the identity of its peer |
//! | [`admission`], [`meter`] | limits on each user's connections and memory |
//! | [`step`] | frames between `srun` and a step's node |
//! | [`resend`], [`encryption`], [`relay`] | resends those frames, encrypts them, and relays them through a controller |
//! | [`x11`] | carries X11 connections in those frames |
//! | [`http`], [`token`], [`gate`] | TLS for browsers, JSON Web Tokens, and the client of the web proxy |
//! | [`desk`] | what the commands of a desk tell its daemon, which does not trust the controller |
//! | [`log`] | the messages that control and read a daemon's log |

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod admission;
pub mod background;
pub mod caller;
mod certificate;
pub mod client;
pub mod desk;
pub mod encryption;
pub mod gate;
pub mod http;
pub mod known;
pub mod log;
pub mod meter;
mod owner;
pub mod peers;
pub mod pieces;
pub mod preamble;
pub mod quick;
pub mod relay;
pub mod resend;
pub mod step;
pub mod token;
pub mod trust;
pub mod vault;
pub mod x11;

/// The messages and services, generated from the schema.
pub mod pb {
    #![allow(clippy::all, clippy::pedantic)]
    tonic::include_proto!("gpunion.v1");
}

pub use gpun_core as core;
pub use gpun_core::mirror::{decode, encode};
pub use gpun_host::sockets::{CONTROLLER_SOCKET, DEPOT_SOCKET, REST_SOCKET};

/// The names of the methods of the services `Controller`, `Members` and `Queue`.
///
/// The controller's statistics count calls only under these names, so that a client cannot add rows by inventing some.
pub const CONTROLLER_CALLS: &[&str] = include!(concat!(env!("OUT_DIR"), "/controller_calls.rs"));

/// Returns this machine's host name up to the first dot, or `localhost` if it has none.
pub fn host_name() -> String {
    let name = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    name.split('.').next().filter(|name| !name.is_empty()).unwrap_or("localhost").to_owned()
}

/// Returns whether the path of a sealed job's output names a device, and so no file that could be delivered.
pub fn is_device(path: &[u8]) -> bool {
    // `/dev/shm` holds ordinary files.
    path.starts_with(b"/dev/") && !path.starts_with(b"/dev/shm/")
}

/// The version of the protocol between node and controller. A node of an incompatible version is refused with a
/// message.
pub const WIRE_VERSION: u32 = 3;

/// Largest message, in bytes: a submission's script and environment, or a chunk of a listing.
pub const MESSAGE_MAX_BYTES: usize = 16 << 20;

/// How long saving a job may take when its machine is taken back, unless the owner says otherwise; in seconds.
pub const EVICTION_GRACE_S: u64 = 60;

/// The name of the claim that `gpun drain` makes unless it is given one.
pub const DRAIN_CLAIM: &str = "drain";

/// The name under which `gpun` does the task of a [`pb::AsUser`].
pub const AS_USER_PROGRAM: &str = "gpun-as-user";

/// The folder with a sealed job's commands and sockets. It takes the place of the cluster's folder.
pub const SEALED_DIR: &str = "/opt/gpunion";

/// The variable in which `sbatch` sends the small files that a sealed job's script needs in place of its user's own.
pub const SUBSTITUTES_VARIABLE: &str = "GPUN_SUBSTITUTES";

/// Begins the comment that marks the lines which `gpun up` writes to `/etc/hosts` for nodes on its own machine.
/// Containers replace those lines.
pub const HOSTS_MARK: &str = "# gpunion in ";

impl pb::ListRecordsRequest {
    /// Asks for the attempts in a period, and for the later ones of the same jobs, which show what became of a move.
    pub fn for_report(period: std::ops::Range<gpun_core::TimeMs>) -> Self {
        let arrived_by_ms = Some(period.end.0);
        Self { from_ms: period.start.0, until_ms: u64::MAX, arrived_by_ms, duplicates: true, ..Self::default() }
    }
}
