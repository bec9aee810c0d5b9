//! `--json` and `--yaml` of `squeue`, `sinfo` and `scontrol show`, in the shape of Slurm's data parser v0.0.42.

use std::fmt::Write as _;

use gpun_core::{TimeLimit, TimeMs, job::ExitStatus};
use serde_json::{Map, Value, json};

use super::job::NULL;
use crate::text::signal;

#[doc(hidden)]
pub use crate::former::format::json::*;

/// How a document is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    /// `--json`.
    Json,
    /// `--yaml`.
    Yaml,
}

impl Syntax {
    /// A document's text.
    pub fn text(self, document: &Value) -> String {
        match self {
            Self::Json => format!("{document:#}\n"),
            Self::Yaml => {
                let mut out = String::from("---\n");
                yaml(document, 0, &mut out);
                out
            }
        }
    }
}

/// A document with one list.
pub fn document(name: &str, list: Vec<Value>, now: TimeMs, meta: &Meta, syntax: Syntax) -> String {
    let mut all = Map::new();
    all.insert(name.to_owned(), Value::Array(list));
    if name != "sinfo" {
        all.insert("last_update".to_owned(), time(Some(now)));
    }
    if name == "jobs" {
        all.insert("last_backfill".to_owned(), time(Some(now)));
    }
    finish(all, meta, syntax)
}

/// A document with one value.
pub fn wrapped(name: &str, value: Value, meta: &Meta, syntax: Syntax) -> String {
    finish(Map::from_iter([(name.to_owned(), value)]), meta, syntax)
}

fn finish(mut all: Map<String, Value>, meta: &Meta, syntax: Syntax) -> String {
    all.insert("meta".to_owned(), meta.value());
    all.insert("errors".to_owned(), json!([]));
    all.insert("warnings".to_owned(), json!([]));
    syntax.text(&Value::Object(all))
}

/// Writes a value in block style. Texts stand in quotes, where YAML reads them as JSON.
fn yaml(value: &Value, depth: usize, out: &mut String) {
    let gap = "  ".repeat(depth);
    let is_block = |value: &Value| match value {
        Value::Object(map) => !map.is_empty(),
        Value::Array(list) => !list.is_empty(),
        _ => false,
    };
    let mut entry = |head: String, value: &Value| {
        if is_block(value) {
            let _ = writeln!(out, "{gap}{head}");
            yaml(value, depth + 1, out);
        } else {
            let _ = writeln!(out, "{gap}{head} {value}");
        }
    };
    match value {
        Value::Object(map) => map.iter().for_each(|(key, value)| entry(format!("{key}:"), value)),
        Value::Array(list) => list.iter().for_each(|value| entry("-".to_owned(), value)),
        _ => {}
    }
}

pub(crate) fn time(at: Option<TimeMs>) -> Value {
    number(Some(at.map_or(0, TimeMs::as_s)))
}

pub(crate) fn count(value: Option<u32>) -> Value {
    number(value.map(u64::from))
}

pub(crate) fn endless() -> Value {
    json!({"set": false, "infinite": true, "number": 0})
}

/// In minutes.
pub(crate) fn limit(value: TimeLimit) -> Value {
    match value {
        TimeLimit::Seconds(seconds) => number(Some(seconds.div_ceil(60))),
        TimeLimit::Infinite => endless(),
    }
}

/// Nothing where the text formats show `(null)`.
pub(crate) fn bare(text: String) -> String {
    if text == NULL { String::new() } else { text }
}

pub(crate) fn words(list: &[String]) -> String {
    list.join(",")
}

/// The number of a job's association; 0 if it has none.
pub(crate) fn association_id(job: &gpun_core::job::Job) -> u32 {
    job.charge.as_ref().and_then(|charge| charge.association).map_or(0, |id| id.0)
}

/// An object with more fields. Objects that both have are joined in the same way.
pub(crate) fn with(object: Value, more: Value) -> Value {
    match (object, more) {
        (Value::Object(mut all), Value::Object(more)) => {
            for (name, value) in more {
                let field = all.entry(name).or_insert(Value::Null);
                *field = with(field.take(), value);
            }
            Value::Object(all)
        }
        (_, more) => more,
    }
}

/// Who asked what of whom: the `meta` of a document.
#[derive(Debug, Clone, Default)]
pub struct Meta {
    /// The command line, the command's name first.
    pub command: Vec<String>,
    /// The caller.
    pub user: String,
    /// The caller's group.
    pub group: String,
    /// The cluster.
    pub cluster: String,
    /// Slurm's version, such as `24.11.5`.
    pub version: String,
}

impl Meta {
    /// As it stands in every document.
    pub fn value(&self) -> Value {
        let mut parts = self.version.split('.').map(str::to_owned);
        let mut part = || parts.next().unwrap_or_default();
        let (major, minor, micro) = (part(), part(), part());
        json!({
            "plugin": {
                "type": "",
                "name": "",
                "data_parser": "data_parser/v0.0.42",
                "accounting_storage": "accounting_storage/slurmdbd",
            },
            "client": {"source": "", "user": self.user, "group": self.group},
            "command": self.command,
            "slurm": {
                "version": {"major": major, "micro": micro, "minor": minor},
                "release": self.version,
                "cluster": self.cluster,
            },
        })
    }
}

/// A number that may not be set.
pub(crate) fn number(value: Option<u64>) -> Value {
    json!({"set": value.is_some(), "infinite": false, "number": value.unwrap_or(0)})
}

pub(crate) fn exit_value(exit: ExitStatus) -> Value {
    let (code, by) = (u64::from(exit.code), u64::from(exit.signal));
    let status = match (code, by) {
        (0, 0) => "SUCCESS",
        (_, 0) => "ERROR",
        _ => "SIGNALED",
    };
    let name = if by == 0 { String::new() } else { signal::name(i32::from(exit.signal)) };
    json!({
        "status": [status],
        "return_code": number((by == 0).then_some(code)),
        "signal": {"id": number((by > 0).then_some(by)), "name": name},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_says_the_same_in_lines() {
        let mut out = String::new();
        yaml(&json!({"a": [{"b": "x: y", "c": []}, 1], "d": {}, "e": null}), 0, &mut out);
        assert_eq!(out, "a:\n  -\n    b: \"x: y\"\n    c: []\n  - 1\nd: {}\ne: null\n");
    }
}
