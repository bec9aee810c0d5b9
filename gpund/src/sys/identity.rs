//! The user as whom a job runs.

use serde::{Deserialize, Serialize};

use super::text::RawText;

/// The submitting user. Numbers, as the submit host authenticated them: no name is looked up here.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Identity {
    /// User id.
    pub uid: u32,
    /// Primary group id.
    pub gid: u32,
    /// Supplementary group ids.
    pub groups: Vec<u32>,
    /// Login name, for messages.
    pub user_name: String,
    /// Home directory.
    pub home: RawText,
}
