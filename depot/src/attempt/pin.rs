//! Asks the depot to keep the contents that a checkpoint names, and whether it still has them.

use std::collections::BTreeSet;

use gpun_core::Digest;
use gpun_proto::pb::{DepotHeld, DepotObject, depot_ask::Ask, depot_object::Act};

use crate::{client::Depot, error::DepotError, list};

/// The kind of pins among the objects of a job's checkpoints.
pub const PINS: &str = "holds";

/// Each content of a pin is its name, followed by its size in little-endian order.
const RECORD_BYTES: usize = blake3::OUT_LEN + size_of::<u64>();

/// A set of contents that the depot keeps for a job while it has the pin. Equal sets have the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContentPin(Vec<u8>);

impl ContentPin {
    /// The size of the longest pin, which has as many contents as a list can have.
    pub const BYTES_MAX: u64 = (list::ENTRIES_MAX * RECORD_BYTES) as u64;

    /// Makes the pin of contents with these names and sizes.
    pub fn of(contents: impl IntoIterator<Item = (Digest, u64)>) -> Self {
        let mut bytes = Vec::new();
        for (name, size) in contents.into_iter().collect::<BTreeSet<_>>() {
            bytes.extend(name.0);
            bytes.extend(size.to_le_bytes());
        }
        Self(bytes)
    }

    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    pub fn name(&self) -> Digest {
        Digest(blake3::hash(&self.0).into())
    }

    /// Returns the name and size of each content.
    pub fn contents(&self) -> impl Iterator<Item = (Digest, u64)> {
        self.0.as_chunks::<RECORD_BYTES>().0.iter().filter_map(|record| {
            let (name, size) = record.split_first_chunk::<{ blake3::OUT_LEN }>()?;
            Some((Digest(*name), u64::from_le_bytes(size.try_into().ok()?)))
        })
    }

    /// Asks which of the contents the connection's job cannot fetch. Fails unless the depot has the pin.
    pub fn check(&self, depot: &mut Depot) -> Result<DepotHeld, DepotError> {
        depot.call(Ask::Held(self.name().0.to_vec()))
    }

    /// Like [`ContentPin::check`], but first sends the pin if the depot does not have it.
    pub fn store(&self, depot: &mut Depot) -> Result<DepotHeld, DepotError> {
        match self.check(depot) {
            Err(DepotError::Missing(_)) => {}
            checked => return checked,
        }
        let name = self.name().0.to_vec();
        let object = DepotObject { act: Act::Put.into(), kind: PINS.to_owned(), name, size: self.0.len() as u64 };
        depot.ask_with(Ask::Object(object), &self.0)?;
        self.check(depot)
    }
}
