//! The wire: services, messages, conversions and versions.
//!
//! Nothing else in gpunion knows how bytes look between machines. [`pb`] is generated from `proto/gpunion/v1/*.proto`;
//! [`client`] dials controllers, [`quick`] does so for a command that asks once; [`trust`] tells machines from each other;
//! [`step`] frames what srun and a step's node say, [`outbox`] keeps it for another connection, [`seal`] keeps it from others;
//! [`admission`] limits who may hold how many connections, [`meter`] how much memory; [`folders`] says where controllers are found, [`errand`] what others want of them.
//! [`peers`] asks the leader in the name of a controller's machine. [`pieces`] keeps messages small.
//! [`sockets`] passes users' sockets between a controller and a node's daemon.
//! [`mod@file`], [`log`] and [`gres`] are what the daemons and the commands have to do in the same way.

pub mod admission;
pub mod caller;
pub mod client;
pub mod errand;
pub mod file;
pub mod folders;
mod former;
pub mod gate;
pub mod gres;
pub mod http;
pub mod known;
pub mod log;
pub mod meter;
pub mod outbox;
pub mod peers;
pub mod pieces;
pub mod quick;
pub mod relay;
pub mod seal;
pub mod sockets;
pub mod step;
pub mod token;
pub mod trust;

/// The messages and services, generated from the schema.
pub mod pb {
    #![allow(clippy::all, clippy::pedantic)]
    tonic::include_proto!("gpunion.v1");
}

#[doc(hidden)]
pub use former::*;
pub use gpun_core as core;
pub use gpun_core::mirror::{decode, encode};

/// The names of the methods of the services `Controller`, `Members` and `Queue`.
pub const CONTROLLER_CALLS: &[&str] = include!(concat!(env!("OUT_DIR"), "/controller_calls.rs"));

/// This machine's name up to the first dot.
pub fn host_name() -> String {
    let name = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    name.split('.').next().filter(|name| !name.is_empty()).unwrap_or("localhost").to_owned()
}

/// True for a path of a sealed job's output that stands for no file at home.
pub fn is_device(path: &[u8]) -> bool {
    path.starts_with(b"/dev/") && !path.starts_with(b"/dev/shm/")
}

/// The version of the conversation between node and controller. A node of another version is told so, in words.
pub const WIRE_VERSION: u32 = 3;

/// Largest message, in bytes: a submission's script and environment, or a chunk of a listing.
pub const MESSAGE_MAX_BYTES: usize = 16 << 20;

/// How long saving a job may take when its machine is taken back, unless the owner says otherwise; in seconds.
pub const EVICTION_GRACE_S: u64 = 60;

/// The Unix socket of a controller, below its cluster's folder.
pub const CONTROLLER_SOCKET: &str = "ctl.sock";

/// The Unix socket that leads to the depot, below a cluster's folder.
pub const DEPOT_SOCKET: &str = "depot.sock";

/// The Unix socket of the REST interface, below a cluster's folder.
pub const REST_SOCKET: &str = "rest.sock";

/// Where a sealed job has its commands and sockets, in the place of the cluster's folder.
pub const SEALED_DIR: &str = "/opt/gpunion";

/// Begins the comment behind the names in `/etc/hosts` that `gpun up` writes for nodes on its own machine. Containers replace them.
pub const HOSTS_MARK: &str = "# gpunion in ";
