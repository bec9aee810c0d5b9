//! Decides whether this machine's `gpunion.toml` replaces the cluster's settings.
//!
//! The state has the text that its settings were read from, with a revision. Each machine keeps the revision that its
//! file last agreed with: the base ([`folders::settings_base`]). A file counts if it has changed since then, and undoes
//! nothing that other machines have changed. Each proposal carries the next revision, so the log refuses one that was
//! decided on an older state.

use std::{fs, path::Path};

use gpun_compat::cluster_keys::{ClusterKeys, Difference, is_machine_key};
use gpun_core::{
    Command, State,
    settings::{Settings, SettingsSource},
};
use gpun_host::folders;

use super::{Config, read_text};

/// Earlier versions kept [`Config::former_digest`] in this file, instead of a base.
const FORMER_DIGEST_FILE: &str = "gpunion.toml.recorded";

/// The result of comparing the file with the cluster's settings.
#[derive(Debug, PartialEq)]
pub(crate) enum FileStatus {
    /// The cluster's settings stay as they are.
    NothingNew,
    /// The keys are those of the base, but the text or a group's id differs from the cluster's. Only a machine that has
    /// all controllers records such a file, which resets what `scontrol` has changed.
    Touched,
    /// The file replaces the cluster's settings.
    Changed,
    /// The file is refused, because it would undo these changes.
    Outdated(Vec<Difference>),
}

impl Config {
    /// Compares this file with the `cluster`'s settings and with the base that is stored in `dir`.
    pub(crate) fn status(&self, dir: &Path, cluster: &Settings) -> FileStatus {
        // A new cluster has no settings yet that the file could undo.
        if cluster.config_digest.is_none() {
            return FileStatus::Changed;
        }
        // A file that was written since this controller read it waits for `gpun reload`, even if its old text is back.
        let was_written = super::modified(dir) != self.modified || table_on_disk(dir).as_ref() != Some(&self.table);
        if cluster.config_digest == self.settings.config_digest
            || was_written
            || self.why_not_applied(dir, cluster).is_some()
        {
            return FileStatus::NothingNew;
        }
        self.compare(dir, folders::settings_base(dir).as_ref(), cluster)
    }

    /// Returns the keys of this file that the cluster's settings cover.
    pub(super) fn keys(&self, cluster: &Settings) -> ClusterKeys {
        ClusterKeys::of_file(&self.table, cluster.config_digest.is_none() || cluster_keys(cluster).has_services())
    }

    pub(super) fn compare(&self, dir: &Path, base: Option<&SettingsSource>, cluster: &Settings) -> FileStatus {
        let keys = self.keys(cluster);
        let base_keys = base.and_then(|base| keys.parse_base(&base.text));
        let is_alone = folders::peers(dir).is_empty();
        // This is the result unless the file would undo a change from another machine.
        let own_change = if base_keys.as_ref() != Some(&keys) {
            FileStatus::Changed
        } else if is_alone {
            FileStatus::Touched
        } else {
            FileStatus::NothingNew
        };
        // Settings that an earlier version recorded cannot be compared.
        let Some(source) = &cluster.source else { return own_change };
        // No other machine has changed anything. A base is ahead of a cluster that was restored from a backup.
        if is_alone && base.is_some_and(|base| base.revision >= source.revision) {
            return own_change;
        }
        let cluster_keys = cluster_keys(cluster);
        if cluster_keys == keys {
            return FileStatus::NothingNew;
        }
        let undone = keys.undone(&cluster_keys, base_keys.as_ref());
        if undone.is_empty() { own_change } else { FileStatus::Outdated(undone) }
    }

    /// Returns this file as the revision that follows the cluster's.
    pub(crate) fn source_after(&self, cluster: &Settings) -> SettingsSource {
        let revision = cluster.source.as_ref().map_or(0, |source| source.revision);
        SettingsSource { revision: revision.saturating_add(1), text: self.keys(cluster).to_string() }
    }

    /// Makes the file as it is the base, with revision 0, so that any revision of the cluster is later.
    pub(crate) fn take_as_base(&self, dir: &Path) {
        set_base(dir, &SettingsSource { revision: 0, text: ClusterKeys::of_file(&self.table, true).to_string() });
    }

    /// Returns the file for a new controller's machine: the cluster's keys, and those of this machine that fit there.
    pub(crate) fn for_new_controller(&self, state: &State) -> String {
        let cluster = state.settings();
        let keys = if cluster.source.is_some() { cluster_keys(cluster) } else { self.keys(cluster) };
        let mut file = keys.put_into(&self.table);
        file.remove("node");
        if let Some(toml::Value::Table(login)) = file.get_mut("login") {
            login.remove("socket");
        }
        if let Some(toml::Value::Table(controller)) = file.get_mut("controller") {
            controller.retain(|key, value| !is_machine_key("controller", key, value));
        }
        file.to_string()
    }

    fn former_digest(&self) -> String {
        let mut tables = self.table.clone();
        tables.retain(|name, _| name != "controller" && name != "node");
        blake3::hash(tables.to_string().as_bytes()).to_string()
    }

    /// Sets the base of a file that an earlier version has recorded.
    pub(crate) fn adopt_former_digest(&self, dir: &Path) {
        let recorded = fs::read_to_string(dir.join(FORMER_DIGEST_FILE)).unwrap_or_default();
        if folders::settings_base(dir).is_none() && recorded == self.former_digest() {
            self.take_as_base(dir);
        }
    }
}

/// Returns the command that records a change of the cluster's settings which comes from no file.
pub(crate) fn amendment(mut settings: Settings) -> Command {
    // The log takes settings only with the next revision, so this cannot undo a change that was made meanwhile.
    if let Some(source) = &mut settings.source {
        source.revision = source.revision.saturating_add(1);
    }
    Command::Configure { settings: Box::new(settings), partitions: Vec::new() }
}

/// Moves the base forward if the file on disk agrees with the cluster, as after a copy from another machine.
///
/// With the old base, a later edit of a copied key would be refused as undoing the other machine's change.
pub(crate) fn follow_cluster(dir: &Path, cluster: &Settings) {
    let Some(source) = &cluster.source else { return };
    let is_behind = folders::settings_base(dir).is_none_or(|base| base.revision < source.revision);
    let keys = cluster_keys(cluster);
    if is_behind && table_on_disk(dir).is_some_and(|file| ClusterKeys::of_file(&file, keys.has_services()) == keys) {
        set_base(dir, source);
    }
}

/// Stores the base. A failure is only logged.
pub(crate) fn set_base(dir: &Path, base: &SettingsSource) {
    if let Err(error) = folders::set_settings_base(dir, base) {
        tracing::warn!(%error, "cannot record which settings gpunion.toml is based on");
    }
}

/// Returns no keys if an earlier version has recorded the settings without their text.
pub(super) fn cluster_keys(cluster: &Settings) -> ClusterKeys {
    cluster.source.as_ref().and_then(|source| source.text.parse().ok()).unwrap_or_default()
}

fn table_on_disk(dir: &Path) -> Option<toml::Table> {
    read_text(dir).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{super::FILE_NAME, *};

    const OLD: &str = "[cluster]\nkill_wait_s = 1\n";
    const NEW: &str = "[cluster]\nkill_wait_s = 7\n";
    const OLD_AND_MORE: &str = "[cluster]\nkill_wait_s = 1\nrequeue = false\n";
    const NEW_AND_MORE: &str = "[cluster]\nkill_wait_s = 7\nrequeue = false\n";

    /// The settings that another machine has recorded as revision 2.
    fn cluster() -> Settings {
        let settings = Config::parse(&format!("# elsewhere\n{NEW}")).unwrap().settings;
        Settings { source: Some(SettingsSource { revision: 2, text: NEW.to_owned() }), ..settings }
    }

    fn machine(file: &str, base: Option<(u64, &str)>, peers: usize) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE_NAME), file).unwrap();
        if let Some((revision, text)) = base {
            set_base(dir.path(), &SettingsSource { revision, text: text.to_owned() });
        }
        folders::set_peers(dir.path(), &vec!["elsewhere".to_owned(); peers]).unwrap();
        dir
    }

    fn status(dir: &Path, cluster: &Settings) -> FileStatus {
        Config::read(dir).unwrap().status(dir, cluster)
    }

    #[test]
    fn a_file_counts_if_it_has_changed_and_undoes_nothing() {
        let rows = [
            (OLD, Some((1, OLD)), 2, "Outdated"),
            (OLD_AND_MORE, Some((1, OLD)), 2, "Outdated"),
            (OLD_AND_MORE, None, 2, "Outdated"),
            (NEW, Some((1, OLD)), 2, "NothingNew"),
            (NEW_AND_MORE, Some((1, OLD)), 2, "Changed"),
            (OLD, Some((2, NEW)), 2, "Changed"),
            // The other controllers were removed.
            (OLD, Some((1, OLD)), 0, "Outdated"),
            (NEW, Some((2, NEW)), 0, "Touched"),
            // The cluster was restored.
            (OLD, Some((3, OLD)), 0, "Touched"),
            (OLD, None, 0, "Outdated"),
        ];
        for (file, base, peers, expected) in rows {
            let found = format!("{:?}", status(machine(file, base, peers).path(), &cluster()));
            assert!(found.starts_with(expected), "{file:?}, {base:?}, {peers} peers: {found}");
        }
    }

    #[test]
    fn service_keys_from_before_they_were_shared_are_not_an_edit() {
        let dir = machine(&format!("{NEW}[depot]\nuser_gib = 1\n"), Some((1, NEW)), 2);
        assert_eq!(status(dir.path(), &cluster()), FileStatus::NothingNew);
        let text = ClusterKeys::of_file(&NEW.parse().unwrap(), true).to_string();
        let shared = Settings { source: Some(SettingsSource { revision: 2, text }), ..cluster() };
        assert!(matches!(status(dir.path(), &shared), FileStatus::Outdated(_)));
    }

    #[test]
    fn a_copied_file_becomes_the_base_and_the_file_read_before_is_not_offered() {
        let dir = machine(OLD, Some((1, OLD)), 0);
        let running = Config::read(dir.path()).unwrap();
        follow_cluster(dir.path(), &cluster());
        assert_eq!(folders::settings_base(dir.path()).unwrap().revision, 1);
        fs::write(dir.path().join(FILE_NAME), NEW).unwrap();
        follow_cluster(dir.path(), &cluster());
        assert_eq!(folders::settings_base(dir.path()), cluster().source);
        assert_eq!(running.status(dir.path(), &cluster()), FileStatus::NothingNew);
    }

    #[test]
    fn a_file_that_an_earlier_version_recorded_is_not_offered_again() {
        let dir = machine(OLD, None, 2);
        let config = Config::read(dir.path()).unwrap();
        let cluster = Settings { source: None, ..cluster() };
        assert_eq!(status(dir.path(), &cluster), FileStatus::Changed);
        fs::write(dir.path().join(FORMER_DIGEST_FILE), config.former_digest()).unwrap();
        config.adopt_former_digest(dir.path());
        assert_eq!(status(dir.path(), &cluster), FileStatus::NothingNew);
    }
}
