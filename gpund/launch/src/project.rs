//! The data folders and the environment of a sealed job, as its launch records them.

use std::path::PathBuf;

use gpun_core::Digest;
use gpun_core::depot::{DataAccess, EnvironmentKind, Workspace};
use serde::{Deserialize, Serialize};

/// The name of the script in a job's run folder that activates a conda environment.
pub const ACTIVATION_SCRIPT: &str = "activate";

/// The folders that a sealed job has besides its workspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Project {
    /// In the order of mounting.
    pub folders: Vec<DataMount>,
    pub environment: Option<Environment>,
}

/// See [`gpun_core::depot::DataFolder`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataMount {
    pub path: PathBuf,
    list: [u8; 32],
    /// The job may write in the folder, and its changes are dropped when it ends.
    pub is_scratch: bool,
}

/// An environment of programs, by the path of its folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Environment {
    Conda(String),
    Venv(String),
}

impl Project {
    pub fn of(workspace: &Workspace) -> Self {
        let folders = workspace.folders.iter().map(|folder| DataMount {
            path: PathBuf::from(&folder.path),
            list: folder.list.0,
            is_scratch: folder.access == DataAccess::Scratch,
        });
        let environment = workspace.environment.as_ref().map(|environment| match environment.kind {
            EnvironmentKind::Conda => Environment::Conda(environment.path.clone()),
            EnvironmentKind::Venv => Environment::Venv(environment.path.clone()),
        });
        Self { folders: folders.collect(), environment }
    }
}

impl DataMount {
    /// Returns the name of the folder's list of files.
    pub fn list(&self) -> Digest {
        Digest(self.list)
    }
}
