//! Parses the values of `gpunion.toml` that are written in Slurm's notation, with errors that name their line.

use std::fmt;

use anyhow::Context;
use gpun_compat::text::{memory, preempt, time, weights};
use gpun_core::{MemoryMib, TimeLimit, accounting::PreemptMode, priority::Billing};
use serde::{Deserialize, Deserializer, de};
use toml::Spanned;

/// The text of the whole file, in which the line of a value can be looked up.
#[derive(Clone, Copy)]
pub(super) struct SourceText<'a>(pub &'a str);

impl SourceText<'_> {
    /// Returns the position of a value as `line N`.
    pub(super) fn line_of<T>(self, value: &Spanned<T>) -> String {
        let before = self.0.as_bytes().iter().take(value.span().start);
        format!("line {}", before.filter(|byte| **byte == b'\n').count() + 1)
    }

    /// Parses a value, if the file has it. An error begins with the value's line and `key`.
    pub(super) fn parse<Text: AsRef<str>, T>(
        self,
        value: &Option<Spanned<Text>>,
        key: &str,
        parser: fn(&str) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<T>> {
        let Some(value) = value else { return Ok(None) };
        let parsed = parser(value.get_ref().as_ref()).with_context(|| format!("{}: {key}", self.line_of(value)))?;
        Ok(Some(parsed))
    }
}

/// A value that may be written as a string or a bare integer, such as a size (`"4G"`, or MiB) or a time (`"1:30:00"`,
/// or minutes). An integer is kept as its digits, so that one parser reads both forms.
#[derive(Debug)]
pub(super) struct TextOrNumber(String);

impl AsRef<str> for TextOrNumber {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl<'de> Deserialize<'de> for TextOrNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextOrNumberVisitor)
    }
}

struct TextOrNumberVisitor;

impl de::Visitor<'_> for TextOrNumberVisitor {
    type Value = TextOrNumber;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string or a number")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<TextOrNumber, E> {
        Ok(TextOrNumber(text.to_owned()))
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<TextOrNumber, E> {
        Ok(TextOrNumber(number.to_string()))
    }
}

pub(super) fn parse_memory(text: &str) -> anyhow::Result<MemoryMib> {
    Ok(MemoryMib(memory::parse_mib(text)?))
}

pub(super) fn parse_time_limit(text: &str) -> anyhow::Result<TimeLimit> {
    Ok(match time::Limit::parse(text)?.seconds() {
        Some(seconds) => TimeLimit::Seconds(seconds),
        None => TimeLimit::Infinite,
    })
}

pub(super) fn parse_preempt_mode(text: &str) -> anyhow::Result<PreemptMode> {
    Ok(preempt::parse(text)?)
}

pub(super) fn parse_billing(text: &str) -> anyhow::Result<Billing> {
    Ok(weights::parse_billing(text)?)
}
