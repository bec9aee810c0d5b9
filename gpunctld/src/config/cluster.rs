//! The `[cluster]` and `[accounting]` tables of `gpunion.toml`.

use std::num::NonZeroU32;

use anyhow::{Context, bail};
use gpun_core::{
    IndexSet,
    cpus::CpuUnit,
    local_folder::LocalFolderRule,
    settings::{Enforce, GpuDefaults, License, PartitionCheck, PrivateData, Settings, StayDown, StepDefaults},
};
use serde::Deserialize;
use toml::Spanned;

use super::value::{SourceText, TextOrNumber, parse_memory};
use crate::users::UserDirectory;

const DEFAULT_KEEP_DAYS: u32 = 365;

/// How much of the controller's memory and disk one user's jobs may take by default.
const DEFAULT_USER_MIB: u64 = 1024;

/// Nodes send a heartbeat every 5 seconds. A silence shorter than two of those means nothing.
const NODE_DOWN_MIN_S: u64 = 10;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ClusterTable {
    pub name: Option<String>,
    first_job_id: Option<u32>,
    max_job_count: Option<u32>,
    /// Zero means unlimited.
    max_user_mib: Option<u64>,
    /// Zero means unlimited.
    max_user_checkpoint_gib: Option<u64>,
    max_array_size: Option<u32>,
    min_job_age_s: Option<u64>,
    kill_wait_s: Option<u64>,
    node_down_s: Option<Spanned<u64>>,
    def_mem_per_cpu: Option<Spanned<TextOrNumber>>,
    def_mem_per_node: Option<Spanned<TextOrNumber>>,
    def_mem_per_gpu: Option<Spanned<TextOrNumber>>,
    def_cpus_per_gpu: Option<NonZeroU32>,
    count_memory: Option<bool>,
    requeue: Option<bool>,
    requeue_exit: Option<Spanned<TextOrNumber>>,
    requeue_exit_hold: Option<Spanned<TextOrNumber>>,
    append_output: bool,
    limit_gpu_memory: Option<bool>,
    local_folders: LocalFoldersValue,
    open_sign_in: bool,
    session_idle_s: Option<u64>,
    session_yield_s: Option<u64>,
    operators: Vec<Spanned<String>>,
    /// A list such as `matlab:10,ansys:2`.
    licenses: Option<Spanned<String>>,
    private_data: Vec<Spanned<String>>,
    enforce_partition_limits: EnforcedPartitions,
    return_to_service: ReturnToService,
    mpi: MpiValue,
    kill_on_bad_exit: bool,
    step_wait_s: u32,
    job_submit: Option<String>,
    allocate: AllocateValue,
}

#[derive(Debug, Default, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum LocalFoldersValue {
    #[default]
    Warn,
    Stay,
    Ignore,
}

#[derive(Debug, Default, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum AllocateValue {
    #[default]
    Threads,
    Cores,
    Sockets,
}

#[derive(Debug, Default, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EnforcedPartitions {
    #[default]
    No,
    Any,
    All,
}

#[derive(Debug, Default, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ReturnToService {
    #[default]
    Always,
    Silent,
    Never,
}

#[derive(Debug, Default, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum MpiValue {
    #[default]
    None,
    Pmi2,
    Pmix,
}

impl ClusterTable {
    /// Returns the settings that this table makes, except the operators. All others have their defaults.
    pub(super) fn settings(&self, source: SourceText<'_>) -> anyhow::Result<Settings> {
        let defaults = Settings::default();
        if let Some(seconds) = &self.node_down_s
            && (1..NODE_DOWN_MIN_S).contains(seconds.get_ref())
        {
            bail!(
                "{}: cluster.node_down_s is {}: nodes report every 5 seconds, so use at least {NODE_DOWN_MIN_S}, or 0 \
                 for never",
                source.line_of(seconds),
                seconds.get_ref()
            );
        }
        Ok(Settings {
            cluster_name: self.name.clone().unwrap_or(defaults.cluster_name),
            first_job_id: self.first_job_id.unwrap_or(defaults.first_job_id),
            max_job_count: self.max_job_count.unwrap_or(defaults.max_job_count),
            user_bytes_max: match self.max_user_mib.unwrap_or(DEFAULT_USER_MIB) {
                0 => None,
                mib => Some(mib.saturating_mul(1 << 20)),
            },
            user_saved_max: self.max_user_checkpoint_gib.filter(|gib| *gib > 0).map(|gib| gib.saturating_mul(1 << 30)),
            max_array_size: self.max_array_size.unwrap_or(defaults.max_array_size),
            min_job_age_s: self.min_job_age_s.unwrap_or(defaults.min_job_age_s),
            kill_wait_s: self.kill_wait_s.unwrap_or(defaults.kill_wait_s),
            node_down_s: self.node_down_s.as_ref().map_or(defaults.node_down_s, |seconds| *seconds.get_ref()),
            def_mem_per_cpu: source.parse(&self.def_mem_per_cpu, "cluster.def_mem_per_cpu", parse_memory)?,
            def_mem_per_node: source.parse(&self.def_mem_per_node, "cluster.def_mem_per_node", parse_memory)?,
            for_gpus: GpuDefaults {
                cpus: self.def_cpus_per_gpu.map(NonZeroU32::get),
                memory: source.parse(&self.def_mem_per_gpu, "cluster.def_mem_per_gpu", parse_memory)?,
            },
            memory_uncounted: self.count_memory == Some(false),
            no_requeue: self.requeue == Some(false),
            requeue_exit: source
                .parse(&self.requeue_exit, "cluster.requeue_exit", parse_exit_codes)?
                .unwrap_or_default(),
            requeue_exit_hold: source
                .parse(&self.requeue_exit_hold, "cluster.requeue_exit_hold", parse_exit_codes)?
                .unwrap_or_default(),
            append_output: self.append_output,
            limit_gpu_memory: self.limit_gpu_memory == Some(true),
            open_sign_in: self.open_sign_in,
            local_folders: match self.local_folders {
                LocalFoldersValue::Warn => LocalFolderRule::Warn,
                LocalFoldersValue::Stay => LocalFolderRule::Stay,
                LocalFoldersValue::Ignore => LocalFolderRule::Ignore,
            },
            session_idle_s: self.session_idle_s,
            session_yield_s: self.session_yield_s,
            licenses: source.parse(&self.licenses, "cluster.licenses", parse_licenses)?.unwrap_or_default(),
            private_data: self.private_data(source)?,
            enforce_partition_limits: match self.enforce_partition_limits {
                EnforcedPartitions::No => None,
                EnforcedPartitions::Any => Some(PartitionCheck::Any),
                EnforcedPartitions::All => Some(PartitionCheck::All),
            },
            stay_down: match self.return_to_service {
                ReturnToService::Always => None,
                ReturnToService::Silent => Some(StayDown::Marked),
                ReturnToService::Never => Some(StayDown::All),
            },
            step_defaults: self.step_defaults(),
            job_submit: self.job_submit.clone(),
            cpu_unit: match self.allocate {
                AllocateValue::Threads => CpuUnit::Thread,
                AllocateValue::Cores => CpuUnit::Core,
                AllocateValue::Sockets => CpuUnit::Socket,
            },
            ..defaults
        })
    }

    /// Returns the operators' uids, and the name and the line of those who have none. [`crate::person`] restores the
    /// rights of such an operator once the directory knows her again.
    pub(super) fn operators(&self, source: SourceText<'_>) -> (Vec<u32>, Vec<(String, String)>) {
        let (mut uids, mut unknown) = (Vec::new(), Vec::new());
        for name in &self.operators {
            match UserDirectory::default().uid_of_user(name.get_ref()) {
                Some(uid) => uids.push(uid),
                None => unknown.push((name.get_ref().clone(), source.line_of(name))),
            }
        }
        (uids, unknown)
    }

    fn private_data(&self, source: SourceText<'_>) -> anyhow::Result<Vec<PrivateData>> {
        let mut kinds = Vec::new();
        for word in &self.private_data {
            let Some(kind) = PrivateData::named(word.get_ref()) else {
                bail!(
                    "{}: cluster.private_data names `{}`: use {}",
                    source.line_of(word),
                    word.get_ref(),
                    PrivateData::ALL.map(PrivateData::name).join(", ")
                );
            };
            kinds.push(kind);
        }
        kinds.sort_unstable();
        kinds.dedup();
        Ok(kinds)
    }

    fn step_defaults(&self) -> StepDefaults {
        let mpi = match self.mpi {
            MpiValue::None => None,
            MpiValue::Pmi2 => Some("pmi2".to_owned()),
            MpiValue::Pmix => Some("pmix".to_owned()),
        };
        StepDefaults { mpi, kill_on_bad_exit: self.kill_on_bad_exit, wait_s: self.step_wait_s.into() }
    }
}

fn parse_exit_codes(text: &str) -> anyhow::Result<IndexSet> {
    gpun_compat::text::count::exit_codes(text).context("expected exit codes from 0 to 255, such as \"1-9,18\"")
}

fn parse_licenses(text: &str) -> anyhow::Result<Vec<License>> {
    Ok(gpun_compat::text::license::parse_totals(text)?)
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct AccountingTable {
    /// How long the records of ended jobs are kept. Zero means for ever.
    keep_days: Option<u32>,
    /// The rules that are enforced once there are accounts.
    enforce: Vec<EnforcedRule>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EnforcedRule {
    Associations,
    Limits,
    Qos,
    Safe,
}

impl AccountingTable {
    /// Returns the number of days for which records are kept, or `None` if they are kept for ever.
    pub(super) fn history_days(&self) -> Option<u32> {
        match self.keep_days.unwrap_or(DEFAULT_KEEP_DAYS) {
            0 => None,
            days => Some(days),
        }
    }

    pub(super) fn enforce(&self) -> Enforce {
        let safe = self.enforce.contains(&EnforcedRule::Safe);
        let limits = self.enforce.contains(&EnforcedRule::Limits) || safe;
        let qos = self.enforce.contains(&EnforcedRule::Qos);
        // Limits and qualities of service belong to an association, so a job without one would escape them.
        let associations = self.enforce.contains(&EnforcedRule::Associations) || limits || qos;
        Enforce { associations, limits, qos, safe }
    }
}
