//! Reads the qualities of service in a body.

use gpun_core::accounting::{Book, Change, PreemptMode, QosChange};
use serde_json::Value;

use super::{draft::Draft, read};
use crate::{
    rest::{
        answer::Problem,
        book::{QOS_FLAGS, limit},
        fields::Fields,
    },
    sacctmgr::{
        settings::{self, ParsedWord},
        words::Word,
    },
};

/// Adds or changes each quality of service. All are added before any is changed, so one may preempt a later one.
pub(super) fn write_all(draft: &mut Draft<'_>, records: Vec<Fields<'_>>) -> Result<(), Problem> {
    let paths = read::paths(limit::QOS, &["limits.grace_time", "limits.factor"]);
    let mut changes = Vec::new();
    for mut record in records {
        let name = read::required(&mut record, "name")?;
        if draft.book.qos_named(&name).is_none() {
            draft.push(Change::AddQos { name: name.clone() })?;
        }
        let mut change = QosChange { description: record.text("description")?, ..QosChange::default() };
        change.priority = read::number_or(&mut record, "priority", 0)?;
        read_factor(&draft.book, &mut record, "usage_factor", &mut change)?;
        read_factor(&draft.book, &mut record, "usage_threshold", &mut change)?;
        read_flags(&mut record, &mut change)?;
        if let Some(mut preempt) = record.object("preempt")? {
            let old = draft.book.qos_named(&name).map(|qos| qos.preempt_mode).unwrap_or_default();
            change.preempt = read::qos_list(&mut preempt, "list")?;
            change.preempt_mode = read_preempt_mode(&mut preempt, old)?;
            change.preempt_exempt_s = read::edit(&mut preempt, "exempt_time")?;
        }
        read::walk(&mut record, &paths, &mut |fields, name, rule| {
            match rule {
                Some(rule) => change.limits.extend(read::limits(fields, name, rule)?),
                None if name == "grace_time" => change.grace_s = read::number_or(fields, name, 0)?,
                None => read::skip_unsupported(fields, &[name]),
            }
            Ok(())
        })?;
        read::skip(&mut record, &["id"]);
        changes.push(Change::ChangeQos { name, change: Box::new(change) });
    }
    changes.into_iter().try_for_each(|change| draft.push(change))
}

/// Reads a decimal number, by the rules of the `sacctmgr` setting with the same name. Infinite clears the setting.
fn read_factor(book: &Book, record: &mut Fields<'_>, field: &str, change: &mut QosChange) -> Result<(), Problem> {
    let number = match record.take(field) {
        Some(parts) if parts["infinite"] == true => Value::from(-1),
        Some(parts) if parts["set"] == false => Value::Null,
        Some(Value::Object(mut parts)) => parts.remove("number").unwrap_or_default(),
        plain => plain.unwrap_or_default(),
    };
    if number.is_null() {
        return Ok(());
    }
    if let Some(number) = number.as_f64().or_else(|| number.as_str()?.parse().ok()) {
        let text = if number == -1.0 { "-1".to_owned() } else { format!("{number:.6}") };
        let word = Word::read(&format!("{}={text}", field.replace('_', "")));
        if matches!(settings::parse_qos_setting(book, &word, change), ParsedWord::Yes) {
            return Ok(());
        }
    }
    Err(read::invalid(record, field, "expected a number that is not negative"))
}

fn contains_word(words: &[String], name: &str) -> bool {
    words.iter().any(|word| word.eq_ignore_ascii_case(name))
}

/// Reads the flags. They replace the current ones, unless `ADD`, `REMOVE` or `NOT_SET` is among them.
fn read_flags(record: &mut Fields<'_>, change: &mut QosChange) -> Result<(), Problem> {
    const OTHERS: [&str; 5] = ["ADD", "REMOVE", "NOT_SET", "DELETED", "PARTITION_QOS"];
    let Some(words) = record.list("flags")? else { return Ok(()) };
    for word in &words {
        let mut known = QOS_FLAGS.iter().map(|(name, _)| *name).chain(OTHERS);
        if !known.any(|name| word.eq_ignore_ascii_case(name)) {
            return Err(record.unknown_flag("flags", word));
        }
    }
    let named = QOS_FLAGS.iter().filter(|(name, _)| contains_word(&words, name)).map(|(_, flag)| *flag).collect();
    if contains_word(&words, "REMOVE") {
        change.flags_remove = named;
    } else if contains_word(&words, "ADD") {
        change.flags_add = named;
    } else if !contains_word(&words, "NOT_SET") {
        change.flags = Some(named);
    }
    Ok(())
}

/// Reads the preemption mode. Returns `None` if it stays as it is.
///
/// Answers show a mode that Slurm lacks as the closest word. Writing that word back keeps the `old` mode.
fn read_preempt_mode(preempt: &mut Fields<'_>, old: PreemptMode) -> Result<Option<PreemptMode>, Problem> {
    use PreemptMode::*;
    const MODES: [(&str, PreemptMode); 5] =
        [("SUSPEND", Suspend), ("REQUEUE", Requeue), ("CANCEL", Cancel), ("GANG", Gang), ("DISABLED", Cluster)];
    let named = preempt.words("mode", &MODES.map(|(name, _)| name))?;
    let Some((name, mode)) = named.iter().min().and_then(|index| MODES.get(*index)) else { return Ok(None) };
    if named.iter().min() != named.iter().max() {
        preempt.warn("mode", format!("Keeping only {name}: a quality of service has one mode in gpunion"));
    }
    match (mode, old) {
        (Cluster, Off | Within) | (Requeue, Checkpoint) => Ok(None),
        _ => Ok(Some(*mode)),
    }
}
