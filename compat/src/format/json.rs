//! `--json` and `--yaml` of `squeue`, `sinfo` and `scontrol show`, in the shape of Slurm's data parser v0.0.42.

use std::fmt::Write as _;

use gpun_core::{TimeLimit, TimeMs, job::ExitStatus};
use serde_json::{Map, Value, json};

use super::job::NULL;
use crate::text::signal;

/// The syntax of a document: `--json` or `--yaml`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    Json,
    Yaml,
}

impl Syntax {
    /// Serialises a document.
    pub fn text(self, document: &Value) -> String {
        match self {
            Self::Json => format!("{document:#}\n"),
            Self::Yaml => {
                let mut out = String::from("---\n");
                write_yaml(document, 0, &mut out);
                out
            }
        }
    }
}

/// Returns a document that holds `list` under `name`, with the timestamps that Slurm adds to a list of that name.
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

/// Returns a document that holds `value` under `name`.
pub fn wrapped(name: &str, value: Value, meta: &Meta, syntax: Syntax) -> String {
    finish(Map::from_iter([(name.to_owned(), value)]), meta, syntax)
}

/// Adds the members that every document has, and serialises it.
fn finish(mut all: Map<String, Value>, meta: &Meta, syntax: Syntax) -> String {
    all.insert("meta".to_owned(), meta.value());
    all.insert("errors".to_owned(), json!([]));
    all.insert("warnings".to_owned(), json!([]));
    syntax.text(&Value::Object(all))
}

/// Writes an object or array in YAML's block style. Scalars are written as JSON, which YAML reads unchanged.
fn write_yaml(value: &Value, depth: usize, out: &mut String) {
    match value {
        Value::Object(map) => {
            for (key, member) in map {
                write_yaml_entry(&format!("{key}:"), member, depth, out);
            }
        }
        Value::Array(list) => {
            for item in list {
                write_yaml_entry("-", item, depth, out);
            }
        }
        _ => {}
    }
}

fn write_yaml_entry(head: &str, value: &Value, depth: usize, out: &mut String) {
    let indent = "  ".repeat(depth);
    let is_block = match value {
        Value::Object(map) => !map.is_empty(),
        Value::Array(list) => !list.is_empty(),
        _ => false,
    };
    if is_block {
        let _ = writeln!(out, "{indent}{head}");
        write_yaml(value, depth + 1, out);
    } else {
        let _ = writeln!(out, "{indent}{head} {value}");
    }
}

/// Returns a time as a [`number`] of seconds since 1970. As in Slurm, a missing time is 0 with `set` true.
pub(crate) fn time(at: Option<TimeMs>) -> Value {
    number(Some(at.map_or(0, TimeMs::as_s)))
}

pub(crate) fn count(value: Option<u32>) -> Value {
    number(value.map(u64::from))
}

/// Returns the [`number`] that means unlimited.
pub(crate) fn infinite() -> Value {
    json!({"set": false, "infinite": true, "number": 0})
}

/// Returns a time limit as a [`number`] of minutes, rounded up.
pub(crate) fn limit(value: TimeLimit) -> Value {
    match value {
        TimeLimit::Seconds(seconds) => number(Some(seconds.div_ceil(60))),
        TimeLimit::Infinite => infinite(),
    }
}

/// Replaces the `(null)` of the text formats with the empty string that documents use.
pub(crate) fn null_to_empty(text: String) -> String {
    if text == NULL { String::new() } else { text }
}

pub(crate) fn comma_list(list: &[String]) -> String {
    list.join(",")
}

/// Returns the id of a job's association, or 0 if it has none.
pub(crate) fn association_id(job: &gpun_core::job::Job) -> u32 {
    job.charge.as_ref().and_then(|charge| charge.association).map_or(0, |id| id.0)
}

/// Merges `more` into `object`. Nested objects are merged recursively; any other value of `more` wins.
pub(crate) fn merge(object: Value, more: Value) -> Value {
    match (object, more) {
        (Value::Object(mut all), Value::Object(more)) => {
            for (name, value) in more {
                let field = all.entry(name).or_insert(Value::Null);
                *field = merge(field.take(), value);
            }
            Value::Object(all)
        }
        (_, more) => more,
    }
}

/// The `meta` member of a document, which names the command, the caller and the cluster.
#[derive(Debug, Clone, Default)]
pub struct Meta {
    /// The command line, the command's name first.
    pub command: Vec<String>,
    /// The caller's user name.
    pub user: String,
    /// The caller's group name.
    pub group: String,
    pub cluster: String,
    /// Slurm's version, such as `24.11.5`.
    pub version: String,
}

impl Meta {
    /// Returns the member in Slurm's shape.
    pub fn value(&self) -> Value {
        let mut parts = self.version.split('.').map(str::to_owned);
        let major = parts.next().unwrap_or_default();
        let minor = parts.next().unwrap_or_default();
        let micro = parts.next().unwrap_or_default();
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

/// Returns Slurm's object for a number that may be unset or infinite.
pub(crate) fn number(value: Option<u64>) -> Value {
    json!({"set": value.is_some(), "infinite": false, "number": value.unwrap_or(0)})
}

pub(crate) fn exit_value(exit: ExitStatus) -> Value {
    let code = u64::from(exit.code);
    let signal_id = u64::from(exit.signal);
    let status = match (code, signal_id) {
        (0, 0) => "SUCCESS",
        (_, 0) => "ERROR",
        _ => "SIGNALED",
    };
    let name = if signal_id == 0 { String::new() } else { signal::name(i32::from(exit.signal)) };
    json!({
        "status": [status],
        "return_code": number((signal_id == 0).then_some(code)),
        "signal": {"id": number((signal_id > 0).then_some(signal_id)), "name": name},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_says_the_same_in_lines() {
        let mut out = String::new();
        write_yaml(&json!({"a": [{"b": "x: y", "c": []}, 1], "d": {}, "e": null}), 0, &mut out);
        assert_eq!(out, "a:\n  -\n    b: \"x: y\"\n    c: []\n  - 1\nd: {}\ne: null\n");
    }
}
