//! Slurm's REST interface without I/O: translates requests into commands, and views into answers.
//!
//! The controller handles the connections. An answer is built once, with the fields of all versions, and [`shapes`]
//! then fits it to the version that the client asked for.

pub mod accounts;
pub mod answer;
pub mod book;
mod errno;
pub mod fields;
mod job_fields;
pub mod objects;
pub mod query;
pub mod reservation;
pub mod shapes;
pub mod submit;
pub mod update;

/// A version of the interface: the last number of `v0.0.42`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u8);

impl Version {
    /// The versions that are served, oldest first.
    pub const ALL: [Self; 4] = [Self(42), Self(43), Self(44), Self(45)];

    /// Parses a path segment such as `v0.0.42`. Returns `None` for a version that is not served.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|version| version.to_string() == text)
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "v0.0.{}", self.0)
    }
}
