//! A replicated log with a durable state machine, built from openraft and RocksDB.
//!
//! An application implements [`Apply`], which defines the meaning of the log's entries. [`Store::propose`] returns when
//! an entry is on the disks of a majority and has been applied. The application's records are copied into the same
//! database, where they form the *mirror*. They are written atomically with the index of the last applied entry. So a
//! restart loads the mirror and replays the rest of the log, and a snapshot is just the mirror at one moment.
//!
//! No type of openraft or RocksDB appears in this crate's interface.
//!
//! | modules | subject |
//! | --- | --- |
//! | `handle`, `propose`, `members` | [`Store`]: opening, reads and shutdown; proposals; changes of membership |
//! | `apply`, `mirror` | the trait that the application implements, and its access to the mirror |
//! | `network`, `serve` | the sending and the receiving side of a [`Transport`] |
//! | `election` | when a member starts an election, and when a leader has lost its majority |
//! | `peers` | what members tell each other about themselves, and when a leader hands over |
//! | `compare` | finding a member whose state differs, and rebuilding it |
//! | `tasks` | background tasks that publish the role and limit the log's size |
//! | `log`, `writer` | openraft's log storage, and the thread that syncs it |
//! | `machine`, `snapshot` | openraft's state machine, and the transfer of snapshots |
//! | `db` | the database and its layout |
//! | `recovery`, `wal`, `marks` | the checks for damaged and missing files at a start |
//! | `adopt` | making a new cluster from a backup |
//! | `space`, `reserve` | the handling of a full disk |
//! | `simulated` | the disk of a store that runs in a simulator |
//! | `codec`, `types` | the encoding on disk and on the wire, and aliases of openraft's generic types |
//!
//! # Pitfalls of openraft
//!
//! Each item has a pitfall, the remedy here, and where to find it.
//!
//! - *A write is acknowledged before fsync, or votes and entries are reordered.* One queue feeds one write-ahead log,
//!   and callbacks follow the sync. (`writer`)
//! - *Each entry costs an fsync.* All queued entries share one synced write. (`writer`)
//! - *Building a snapshot stalls `apply`.* The mirror is the snapshot, and readers use a RocksDB snapshot. (`snapshot`)
//! - *A snapshot is half installed.* It is written beside the live mirror and activated in one write. (`snapshot`,
//!   `db`)
//! - *The log is purged during a follower's transfer; tombstones slow down seeks.* Thresholds are around 10⁵ entries,
//!   purges are large, and seeks are bounded. (`config`, `log`)
//! - *A restarted leader answers from an older state.* It must be elected again. A sole voter replays its log before
//!   `open` returns. (`config`, `handle`)
//! - *Pre-vote is off by default, or always granted.* It is on, and is sent to the peers. (`config`, `network`)
//! - *A leader without a majority stays leader.* Its [`Role`] says that it does not lead, and it refuses requests.
//!   (`election`, `propose`)
//! - *Timeouts are too short for slow disks.* Heartbeats do not wait for the disk; entries and votes get seconds.
//!   (`serve`, `network`, `election`)
//! - *Membership changes overlap, or ids are reused.* Changes run one at a time and wait for the lease. Ids are never
//!   reused. (`members`, [`Config::node_id`])
//! - *A message exceeds the transport's limit.* It is cut by bytes, and the rest follows. (`network`)
//! - *Metrics that are held across an await block Raft's core.* They are copied out first. (`tasks`, `election`)
//! - *Every storage error is fatal.* Writes wait while the disk is full. Other errors set [`Status::failed`]. (`db`,
//!   `machine`)
//! - *A message reaches the wrong member.* Each message names its cluster and its recipient. (`serve`)
//! - *An upgrade changes the stored format.* The encoding is our own, and tests pin its bytes. (`codec`)

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by a panic"))]

mod adopt;
mod apply;
mod codec;
mod compare;
mod config;
mod db;
mod election;
mod error;
mod handle;
mod log;
mod machine;
mod marks;
mod members;
mod mirror;
mod network;
mod peers;
mod propose;
mod recovery;
mod reserve;
mod serve;
mod simulated;
mod snapshot;
mod space;
#[cfg(test)]
mod suite;
mod tasks;
#[cfg(test)]
mod tests;
mod types;
mod wal;
mod writer;

pub use apply::{Apply, DigestTask, Published};
pub use bytes::Bytes;
pub use config::{Config, OnDamage};
pub use error::{BoxError, MemberError, MirrorError, OpenError, ProposeError, ReadError, ServeError};
pub use handle::{LastAnswer, MemberStatus, Role, Status, Store, is_damage};
pub use mirror::{Change, MemMirror, MirrorBatch, MirrorRead, Table};
pub use network::{Lane, Member, NoTransport, Transport, TransportError, TransportFuture};
pub use peers::Impairment;
pub use simulated::SimulatedDisk;
pub use snapshot::{SnapshotSender, SnapshotStream};
