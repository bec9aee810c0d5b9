//! `[priority]` and `[preempt]` of `gpunion.toml`: who goes first, and who gives way.

use anyhow::Context;
use gpun_compat::text::{preempt, weights};
use gpun_core::{
    accounting::PreemptMode,
    preempt::{By, Rules},
    priority::{Billing, Weights},
};
use serde::Deserialize;
use toml::Spanned;

use super::{Lines, Word, time_limit};

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct PriorityFile {
    weight_age: Option<u32>,
    weight_association: Option<u32>,
    weight_fairshare: Option<u32>,
    weight_job_size: Option<u32>,
    weight_partition: Option<u32>,
    weight_qos: Option<u32>,
    weight_lent: Option<u32>,
    weight_tres: Option<Spanned<String>>,
    favor_small: bool,
    half_life: Option<Spanned<Word>>,
    max_age: Option<Spanned<Word>>,
    billing: Option<Spanned<String>>,
}

impl PriorityFile {
    pub fn weights(&self, lines: Lines<'_>) -> anyhow::Result<Weights> {
        let usual = Weights::default();
        let tres = lines.read(&self.weight_tres, "priority.weight_tres", |text| Ok(weights::parse(text)?))?;
        Ok(Weights {
            age: self.weight_age.unwrap_or(usual.age),
            association: self.weight_association.unwrap_or(usual.association),
            fairshare: self.weight_fairshare.unwrap_or(usual.fairshare),
            job_size: self.weight_job_size.unwrap_or(usual.job_size),
            partition: self.weight_partition.unwrap_or(usual.partition),
            qos: self.weight_qos.unwrap_or(usual.qos),
            lent: self.weight_lent.unwrap_or(usual.lent),
            tres: tres.unwrap_or_default(),
            favor_small: self.favor_small,
            half_life_s: lines.read(&self.half_life, "priority.half_life", seconds)?.unwrap_or(usual.half_life_s),
            max_age_s: lines.read(&self.max_age, "priority.max_age", seconds)?.unwrap_or(usual.max_age_s),
            billing: lines.read(&self.billing, "priority.billing", billing)?.unwrap_or(usual.billing),
        })
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PreemptFile {
    by: ByFile,
    mode: Option<Spanned<String>>,
    exempt_time: Option<Spanned<Word>>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ByFile {
    Qos,
    Partition,
}

impl PreemptFile {
    pub fn rules(&self, lines: Lines<'_>) -> anyhow::Result<Rules> {
        let exempt_s = lines.read(&self.exempt_time, "preempt.exempt_time", seconds)?.unwrap_or(0);
        Ok(Rules {
            by: match self.by {
                ByFile::Qos => By::Qos,
                ByFile::Partition => By::Partition,
            },
            mode: lines.read(&self.mode, "preempt.mode", mode)?.unwrap_or(PreemptMode::Checkpoint),
            exempt_s: u32::try_from(exempt_s).unwrap_or(u32::MAX),
        })
    }
}

fn seconds(text: &str) -> anyhow::Result<u64> {
    time_limit(text)?.seconds().context("write a time as for --time, such as 7-0")
}

pub(super) fn mode(text: &str) -> anyhow::Result<PreemptMode> {
    Ok(preempt::parse(text)?)
}

pub(super) fn billing(text: &str) -> anyhow::Result<Billing> {
    Ok(weights::parse_billing(text)?)
}
