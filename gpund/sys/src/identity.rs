//! The user as whom a job runs.

use serde::{Deserialize, Serialize};

use super::text::RawText;

/// The user who submitted a job. The ids are those that the submit host authenticated; the node does not derive them
/// from the name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Identity {
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// The supplementary groups.
    pub groups: Vec<u32>,
    /// The login name in the cluster, or the uid in decimal if the user has no name.
    pub user_name: String,
    pub home: RawText,
}
