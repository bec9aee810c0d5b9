//! Carries out `gpun reload` on the controller of the machine where it was run, whether or not that one leads.

use std::{fs, sync::Arc};

use anyhow::Context;
use gpun_compat::cluster_keys::{ClusterKeys, Difference, is_machine_key};
use gpun_core::{
    audit::Action,
    authz::{Call, Caller},
    command::Identity,
    settings::{Settings, SettingsSource},
    view::{ClusterView, PartitionView},
};
use gpun_host::{file::replace, folders, log::Discard as _};
use gpun_proto::{caller::ReloadOptions, decode, host_name, pb, trust::Tls};
use tokio::task::spawn_blocking;

use super::{
    Config,
    compare::needs_restart,
    live::LiveConfig,
    offer::{FileStatus, cluster_keys},
    references::empty_partition,
};
use crate::{
    audit,
    log::app::version_to_write,
    membership::{addresses, ask_leader, configure_request},
};

/// Written and removed again, to learn whether the disk has room for the base.
const TRIAL_FILE: &str = "gpunion.toml.trial";

impl LiveConfig {
    /// Reads the file again, and applies all of it that needs no restart.
    pub(crate) async fn reload(&self, options: ReloadOptions, tls: &Tls) -> pb::Reloaded {
        let result = self.try_reload(options, tls).await;
        result.unwrap_or_else(|error| pb::Reloaded { error: format!("{error:#}"), ..pb::Reloaded::default() })
    }

    async fn try_reload(&self, options: ReloadOptions, tls: &Tls) -> anyhow::Result<pb::Reloaded> {
        let dir = self.dir.clone();
        let file = spawn_blocking(move || Config::read_for_restart(&dir)).await??;
        file.check_name(&self.started.settings.cluster_name)?;
        // The base moves after the cluster's settings do, so it is read before them.
        let base = folders::settings_base(&self.dir);
        let cluster = self.settings_of_leader().await?;
        let mut keys = file.keys(&cluster);
        let mut reply = self.check_references(&file, &cluster).await?;
        if !reply.error.is_empty() {
            return Ok(reply);
        }
        match file.compare(&self.dir, base.as_ref(), &cluster) {
            FileStatus::Outdated(undone) if !options.force => {
                reply.lacking = undone.iter().map(Difference::to_string).collect();
                reply.is_refused = base.and_then(|base| keys.parse_base(&base.text)).as_ref() != Some(&keys);
            }
            FileStatus::NothingNew if !options.force && keys != cluster_keys(&cluster) => {
                let why = if cluster.source.is_some() {
                    "the order of tables"
                } else {
                    "unknown, because an earlier version has recorded the settings"
                };
                reply.lacking = vec![why.to_owned()];
            }
            _ => {
                if !keys.has_services() && self.may_share_services(&file, options, tls).await {
                    keys = ClusterKeys::of_file(&file.table, true);
                }
                reply.cluster_changes = self.cluster_changes(&file, &keys, &cluster).await?;
                if !options.dry_run && (!reply.cluster_changes.is_empty() || keys != cluster_keys(&cluster)) {
                    self.record(&file, SettingsSource { text: keys.to_string(), ..file.source_after(&cluster) })
                        .await?;
                }
            }
        }
        reply.need_restart = file.changed_keys(&self.started, needs_restart);
        reply.machine_changes = file.changed_keys(&self.file(), |table, key, value| {
            (is_machine_key(table, key, value) || !keys.has_services()) && !needs_restart(table, key, value)
        });
        if !options.dry_run && !reply.is_refused {
            self.audit_machine_changes(&reply.machine_changes).await?;
            tracing::info!(cluster = ?reply.cluster_changes, machine = ?reply.machine_changes, "gpunion.toml reloaded");
            self.file.send_replace(Arc::new(file));
        }
        Ok(reply)
    }

    /// A machine's own keys may hold secrets, so the trail gets only their names.
    async fn audit_machine_changes(&self, keys: &[String]) -> anyhow::Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let action = Action::new("change setting", format!("machine {}", host_name())).with_change(keys.join(", "));
        let request = audit::report(&Caller::User(Identity::ROOT), Call::ManageCluster, &host_name(), &action);
        let sent = ask_leader(&self.dir, addresses(&self.store), move |client| client.report_call(&request).map(drop));
        sent.await.context("this machine's own keys are not applied; run `gpun reload` again")
    }

    /// Returns a reply with the warnings about `file`, and with an error if an edit has caused one of its problems.
    async fn check_references(&self, file: &Config, cluster: &Settings) -> anyhow::Result<pb::Reloaded> {
        let empty_partitions = file
            .partitions
            .iter()
            .filter_map(|partition| empty_partition(partition, &self.store.view().view))
            .collect();
        let (file, running, cluster, dir) = (file.clone(), self.file(), cluster.clone(), self.dir.clone());
        let checked = spawn_blocking(move || {
            let mut reply = pb::Reloaded { problems: file.problems(&dir), empty_partitions, ..pb::Reloaded::default() };
            let new = file.new_problems(&dir, &running, &cluster);
            if !new.is_empty() {
                reply.error = format!("nothing was changed: {}", new.join("\n"));
                reply.problems.extend(running.why_not_applied(&dir, &cluster));
            }
            reply
        });
        Ok(checked.await?)
    }

    /// This member's own state may lag.
    async fn settings_of_leader(&self) -> anyhow::Result<Settings> {
        let request = pb::ShowClusterRequest::default();
        let reply = ask_leader(&self.dir, addresses(&self.store), move |client| client.show_cluster(&request)).await;
        Ok(decode::<ClusterView>(&reply.context("cannot read the cluster's settings")?.cluster)?.settings)
    }

    /// Returns whether a cluster of an earlier version can take its service keys from `file` now. No controller may
    /// lose a value by that, unless this machine had the same one before the edit.
    async fn may_share_services(&self, file: &Config, options: ReloadOptions, tls: &Tls) -> bool {
        if options.force {
            return true;
        }
        let known = [file.service_digests(), self.file().service_digests()];
        for answer in self.ask_controllers(tls).await.into_values() {
            let Some(answer) = answer else { return false };
            if answer.service_keys.iter().any(|(key, value)| known.iter().all(|keys| keys.get(key) != Some(value))) {
                return false;
            }
        }
        true
    }

    async fn cluster_changes(
        &self,
        file: &Config,
        keys: &ClusterKeys,
        cluster: &Settings,
    ) -> anyhow::Result<Vec<String>> {
        let before = cluster_keys(cluster);
        let mut changes: Vec<String> = keys.differences(&before).iter().map(Difference::as_change).collect();
        if changes.is_empty() && file.keys(cluster) != before {
            changes.push("the order of tables".to_owned());
        }
        let configured = spawn_blocking(move || Config::parse(&before.to_string())).await?;
        // The cluster's text may be invalid here if another version has recorded it.
        let configured = configured.as_ref().unwrap_or(file);
        let request = pb::ListPartitionsRequest::default();
        let listed =
            ask_leader(&self.dir, addresses(&self.store), move |client| client.list_partitions(&request)).await?;
        let views = listed.partitions.iter().map(|bytes| decode(bytes)).collect::<Result<Vec<PartitionView>, _>>()?;
        for partition in &configured.partitions {
            if views.iter().all(|view| view.partition != *partition) {
                changes.push(format!(
                    "[[partition]] {}: set as in the file, which ends changes by scontrol",
                    partition.name
                ));
            }
        }
        Ok(changes)
    }

    async fn record(&self, file: &Config, source: SettingsSource) -> anyhow::Result<()> {
        let request = configure_request(&file.settings, &file.partitions, &source, version_to_write(&self.store))?;
        // With an outdated base, this change would later count as another machine's.
        let trial = self.dir.join(TRIAL_FILE);
        replace(&trial, source.text.as_bytes(), 0o600).with_context(|| {
            format!("nothing was changed: make room in {}, or use another controller's machine", self.dir.display())
        })?;
        fs::remove_file(trial).log_err();
        let recorded = ask_leader(&self.dir, addresses(&self.store), move |client| client.configure(&request)).await;
        recorded.context("the leader has not confirmed the settings; run `gpun reload` again")?;
        folders::set_settings_base(&self.dir, &source).with_context(|| {
            format!(
                "the cluster has the new settings, but this machine cannot record that: make room in {}, and run \
                 `gpun reload --pull && gpun reload` before the next edit",
                self.dir.display()
            )
        })
    }
}
