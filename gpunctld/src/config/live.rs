//! The settings in effect on this controller: the cluster's keys from the state, and the machine's from its file.
//! See ADR 0050.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use gpun_compat::cluster_keys::is_machine_key;
use gpun_core::settings::{Settings, SettingsSource};
use gpun_raft_store::Store;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Config, ConfigFile, compare::needs_restart, offer::cluster_keys, rest::RestSettings};
use crate::{leader::mail::Mailer, log::app::StateMachine};

/// The configuration of a running controller.
pub(crate) struct LiveConfig {
    /// The file as it was at the start, for the keys that need a restart.
    pub started: Arc<Config>,
    pub dir: PathBuf,
    pub(super) store: Store<StateMachine>,
    pub(super) file: watch::Sender<Arc<Config>>,
    cache: Mutex<Option<CachedConfig>>,
}

struct CachedConfig {
    file: Arc<Config>,
    source: Option<SettingsSource>,
    current: Arc<Config>,
}

impl LiveConfig {
    pub(crate) fn new(config: Config, dir: &Path, store: Store<StateMachine>) -> Arc<Self> {
        let started = Arc::new(config);
        let file = watch::Sender::new(started.clone());
        Arc::new(Self { started, dir: dir.to_owned(), store, file, cache: Mutex::default() })
    }

    /// Returns the file as it was at the start or at the last reload.
    pub(crate) fn file(&self) -> Arc<Config> {
        self.file.borrow().clone()
    }

    /// Returns the file with the `rest`, `mailer` and `depot` that are in effect.
    pub(crate) fn current(&self) -> Arc<Config> {
        let mut cache = self.cache.lock();
        let file = self.file();
        let state = self.store.view();
        let cluster = state.view.settings();
        if let Some(cached) = &*cache
            && Arc::ptr_eq(&cached.file, &file)
            && cached.source == cluster.source
        {
            return cached.current.clone();
        }
        let mut current = Config::clone(&file);
        if let Err(error) = current.take_service_keys(cluster) {
            tracing::error!(%error, "cannot use some of the cluster's settings; using this machine's instead");
        }
        current.rest.address = self.started.rest.address;
        current.rest.tls.clone_from(&self.started.rest.tls);
        let current = Arc::new(current);
        *cache = Some(CachedConfig { file, source: cluster.source.clone(), current: current.clone() });
        current
    }

    /// Returns the machine's keys whose value on disk is not in effect, each with the command that applies it.
    pub(crate) fn unapplied_keys(&self) -> anyhow::Result<Vec<(String, &'static str)>> {
        let on_disk = Config::read(&self.dir)?;
        let by_reload = on_disk.changed_keys(&self.file(), |table, key, value| {
            is_machine_key(table, key, value) && !needs_restart(table, key, value)
        });
        let by_restart = on_disk.changed_keys(&self.started, needs_restart);
        let mut keys: Vec<_> = by_reload.into_iter().map(|key| (key, "gpun reload")).collect();
        keys.extend(by_restart.into_iter().map(|key| (key, "gpun down --keep-jobs && gpun up")));
        Ok(keys)
    }

    /// Waits until the result of [`Self::current`] meets a condition.
    pub(crate) async fn wait_for(&self, condition: impl Fn(&Arc<Config>) -> bool) {
        let mut applied = self.store.watch_applied();
        let mut file = self.file.subscribe();
        while !condition(&self.current()) {
            tokio::select! {
                Ok(()) = applied.changed() => {}
                _ = file.changed() => {}
            }
        }
    }
}

impl Config {
    fn take_service_keys(&mut self, cluster: &Settings) -> anyhow::Result<()> {
        self.table = cluster_keys(cluster).put_into(&self.table);
        let file: ConfigFile = toml::from_str(&self.table.to_string())?;
        self.depot = file.depot;
        self.rest = RestSettings::from_table(&file.controller, file.login)?;
        self.mailer = Mailer::new(&file.mail, &self.rest)?;
        Ok(())
    }
}
