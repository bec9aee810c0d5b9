//! Types for points in time, amounts of memory and time limits, so that each number carries its unit.

use std::fmt;

use minicbor::{Decode, Encode};

/// A point in time, in milliseconds since 1970-01-01T00:00:00Z. The state's time is the one that the leader stamps into
/// log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct TimeMs(#[n(0)] pub u64);

impl TimeMs {
    /// Returns this time plus `seconds`. Saturates instead of wrapping.
    pub fn plus_s(self, seconds: u64) -> Self {
        Self(self.0.saturating_add(seconds.saturating_mul(1000)))
    }

    /// Returns the whole seconds since 1970.
    pub fn as_s(self) -> u64 {
        self.0 / 1000
    }

    /// Returns the whole seconds from `earlier` to this time, or 0 if `earlier` is later.
    pub fn since_s(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1000
    }

    /// Returns the time as a key for the store. It is big-endian, so keys sort as times do.
    pub fn key(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

/// An amount of memory in mebibytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct MemoryMib(#[n(0)] pub u64);

impl fmt::Display for MemoryMib {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB", self.0)
    }
}

/// The longest time that a job may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum TimeLimit {
    #[n(0)]
    Seconds(#[n(0)] u64),
    /// No limit. This must be the last variant, so that the derived order compares limits by length.
    #[n(1)]
    Infinite,
}

impl TimeLimit {
    /// Returns the limit in seconds, or `None` if it is infinite.
    pub fn seconds(self) -> Option<u64> {
        match self {
            Self::Seconds(seconds) => Some(seconds),
            Self::Infinite => None,
        }
    }

    /// Returns when a run that began at `start` reaches this limit, or `None` if it is infinite.
    pub fn end_after(self, start: TimeMs) -> Option<TimeMs> {
        self.seconds().map(|seconds| start.plus_s(seconds))
    }
}
