//! A job's connections and addresses, which differ on the next machine.

pub(super) mod connections;
pub(super) mod first_addresses;
pub(super) mod ports;
pub(super) mod unix_connections;
