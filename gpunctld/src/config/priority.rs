//! The `[priority]` and `[preempt]` tables of `gpunion.toml`, which say which jobs start first and which give way.

use anyhow::Context;
use gpun_compat::text::weights;
use gpun_core::{
    accounting::PreemptMode,
    preempt::{PreemptRules, PreemptType},
    priority::Weights,
};
use serde::Deserialize;
use toml::Spanned;

use super::value::{SourceText, TextOrNumber, parse_billing, parse_preempt_mode, parse_time_limit};

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct PriorityTable {
    weight_age: Option<u32>,
    weight_association: Option<u32>,
    weight_fairshare: Option<u32>,
    weight_job_size: Option<u32>,
    weight_partition: Option<u32>,
    weight_qos: Option<u32>,
    weight_lent: Option<u32>,
    weight_tres: Option<Spanned<String>>,
    favor_small: bool,
    half_life: Option<Spanned<TextOrNumber>>,
    max_age: Option<Spanned<TextOrNumber>>,
    billing: Option<Spanned<String>>,
    flags: Option<Spanned<String>>,
    usage_reset: Option<Spanned<String>>,
}

impl PriorityTable {
    pub(super) fn weights(&self, source: SourceText<'_>) -> anyhow::Result<Weights> {
        let defaults = Weights::default();
        let tres = source.parse(&self.weight_tres, "priority.weight_tres", |text| Ok(weights::parse_exact(text)?))?;
        let flags = source
            .parse(&self.flags, "priority.flags", |text| weights::parse_flags(text).map_err(anyhow::Error::msg))?;
        let usage_reset = source.parse(&self.usage_reset, "priority.usage_reset", |text| {
            weights::parse_reset_period(text).map_err(anyhow::Error::msg)
        })?;
        let billing = source.parse(&self.billing, "priority.billing", parse_billing)?;
        let names_default_billing = billing.as_ref() == Some(&defaults.billing);
        let mut parsed = Weights {
            age: self.weight_age.unwrap_or(defaults.age),
            association: self.weight_association.unwrap_or(defaults.association),
            fairshare: self.weight_fairshare.unwrap_or(defaults.fairshare),
            job_size: self.weight_job_size.unwrap_or(defaults.job_size),
            partition: self.weight_partition.unwrap_or(defaults.partition),
            qos: self.weight_qos.unwrap_or(defaults.qos),
            lent: self.weight_lent.unwrap_or(defaults.lent),
            tres: Vec::new(),
            favor_small: self.favor_small,
            half_life_s: source
                .parse(&self.half_life, "priority.half_life", parse_seconds)?
                .unwrap_or(defaults.half_life_s),
            max_age_s: source.parse(&self.max_age, "priority.max_age", parse_seconds)?.unwrap_or(defaults.max_age_s),
            billing: billing.unwrap_or(defaults.billing),
            names_default_billing,
            exact_tres: Vec::new(),
            flags: flags.unwrap_or_default(),
            usage_reset: usage_reset.flatten(),
        };
        parsed.set_tres_weights(tres.unwrap_or_default());
        Ok(parsed)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PreemptTable {
    by: PreemptBy,
    mode: Option<Spanned<String>>,
    exempt_time: Option<Spanned<TextOrNumber>>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum PreemptBy {
    Qos,
    Partition,
}

impl PreemptTable {
    pub(super) fn rules(&self, source: SourceText<'_>) -> anyhow::Result<PreemptRules> {
        let exempt_s = source.parse(&self.exempt_time, "preempt.exempt_time", parse_seconds)?.unwrap_or(0);
        Ok(PreemptRules {
            by: match self.by {
                PreemptBy::Qos => PreemptType::Qos,
                PreemptBy::Partition => PreemptType::Partition,
            },
            mode: source.parse(&self.mode, "preempt.mode", parse_preempt_mode)?.unwrap_or(PreemptMode::Checkpoint),
            exempt_s: u32::try_from(exempt_s).unwrap_or(u32::MAX),
        })
    }
}

/// Parses a finite time.
fn parse_seconds(text: &str) -> anyhow::Result<u64> {
    parse_time_limit(text)?.seconds().context("expected a time in the format of --time, such as 7-0")
}
