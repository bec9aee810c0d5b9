//! Holds the published apps in memory, and in a file so that they outlive a restart.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use parking_lot::{Mutex, MutexGuard};

use crate::apps::Apps;

/// The file's name in the cluster's folder.
const APPS_FILE: &str = "gate.json";

/// The published apps, shared by all connections.
#[derive(Default)]
pub(crate) struct AppStore {
    apps: Mutex<Apps>,
    /// `None` keeps the apps in memory only, for a private proxy, which ends with the command that started it.
    file: Option<PathBuf>,
}

impl AppStore {
    /// Reads the apps from their file in the cluster's folder, if it exists. Changes are written there.
    pub(crate) fn load(cluster: &Path) -> anyhow::Result<Self> {
        let file = cluster.join(APPS_FILE);
        let mut apps = Apps::default();
        if file.exists() {
            apps = serde_json::from_slice(&fs::read(&file)?).with_context(|| {
                format!("{} is damaged; remove it, and ask users to publish their apps again", file.display())
            })?;
        }
        Ok(Self { apps: Mutex::new(apps), file: Some(file) })
    }

    /// Locks the apps. For a change that must outlive a restart, use [`AppStore::change`].
    pub(crate) fn lock(&self) -> MutexGuard<'_, Apps> {
        self.apps.lock()
    }

    /// Calls `edit`, which returns whether it has changed the apps, and if so saves them. Returns what `edit` returned.
    pub(crate) fn change(&self, edit: impl FnOnce(&mut Apps) -> bool) -> bool {
        let mut apps = self.lock();
        let is_changed = edit(&mut apps);
        if is_changed && let Err(error) = self.save(&apps) {
            tracing::error!(%error, "cannot write gate.json; this change will be lost at a restart");
        }
        is_changed
    }

    /// Calls `edit`, and saves the apps unless it refuses. Fails if they cannot be saved, since a restart would then
    /// bring a revoked key back.
    pub(crate) fn change_durably(&self, edit: impl FnOnce(&mut Apps) -> Result<(), String>) -> Result<(), String> {
        let mut apps = self.lock();
        edit(&mut apps)?;
        self.save(&apps).map_err(|error| {
            format!(
                "the web proxy cannot write {APPS_FILE}, so its restart may undo this change: {error}; tell an operator"
            )
        })
    }

    fn save(&self, apps: &Apps) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        gpun_host::file::replace(file, &serde_json::to_vec(apps)?, 0o600)
    }
}
