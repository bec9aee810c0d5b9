//! The account of a node's disks. Everything that the node writes for a job asks here first. See ADR 0042.
//!
//! [`Account`] says how much room a writer has, and [`make_room`] what gives way if that is too little. Neither does
//! any I/O. A [`Claim`] applies them to a real disk, and shows the machine's other processes what it has been promised.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod account;
mod claim;
mod promises;
pub mod start_room;

pub use account::{Account, Disk, Expendable, Need, NoRoom, make_room, reserve_of};
pub use claim::{Claim, Stores, account_of, is_same_disk};
pub use promises::owners;
