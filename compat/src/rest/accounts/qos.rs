//! Qualities of service in a body.

use gpun_core::accounting::{Book, Change, PreemptMode, QosChange};
use serde_json::Value;

use super::{draft::Draft, read};
use crate::rest::book::{QOS_FLAGS, limit};
use crate::{
    rest::{answer::Problem, fields::Fields},
    sacctmgr::{
        settings::{self, Taken},
        words::Word,
    },
};

/// Adds or changes each. All are added first, so that one may preempt a later one.
pub fn all(draft: &mut Draft<'_>, all: Vec<Fields<'_>>) -> Result<(), Problem> {
    let paths = read::paths(limit::QOS, &["limits.grace_time", "limits.factor"]);
    let mut changes = Vec::new();
    for mut one in all {
        let name = read::required(&mut one, "name")?;
        if draft.book.qos_named(&name).is_none() {
            draft.push(Change::AddQos { name: name.clone() })?;
        }
        let mut change = QosChange { description: one.text("description")?, ..QosChange::default() };
        change.priority = read::number_or(&mut one, "priority", 0)?;
        factor(&draft.book, &mut one, "usage_factor", &mut change)?;
        factor(&draft.book, &mut one, "usage_threshold", &mut change)?;
        flags(&mut one, &mut change)?;
        if let Some(mut preempt) = one.object("preempt")? {
            let old = draft.book.qos_named(&name).map(|qos| qos.preempt_mode).unwrap_or_default();
            change.preempt = read::qos_list(&mut preempt, "list")?;
            change.preempt_mode = mode(&mut preempt, old)?;
            change.preempt_exempt_s = read::edit(&mut preempt, "exempt_time")?;
        }
        read::walk(&mut one, &paths, &mut |fields, name, rule| {
            match rule {
                Some(rule) => change.limits.extend(read::limits(fields, name, rule)?),
                None if name == "grace_time" => change.grace_s = read::number_or(fields, name, 0)?,
                None => read::lacking(fields, &[name]),
            }
            Ok(())
        })?;
        read::skip(&mut one, &["id"]);
        changes.push(Change::ChangeQos { name, change: Box::new(change) });
    }
    changes.into_iter().try_for_each(|change| draft.push(change))
}

/// A number with a point, read as the setting of `sacctmgr` with the same name.
fn factor(book: &Book, one: &mut Fields<'_>, field: &str, change: &mut QosChange) -> Result<(), Problem> {
    let number = match one.take(field) {
        Some(parts) if parts["infinite"] == true => Value::from(-1),
        Some(parts) if parts["set"] == false => Value::Null,
        Some(Value::Object(mut parts)) => parts.remove("number").unwrap_or_default(),
        plain => plain.unwrap_or_default(),
    };
    if number.is_null() {
        return Ok(());
    }
    let number = number.as_f64().or_else(|| number.as_str()?.parse().ok());
    let text = number.map(|number| if number == -1.0 { "-1".to_owned() } else { format!("{number:.6}") });
    let word = text.map(|text| Word::read(&format!("{}={text}", field.replace('_', ""))));
    match word.map(|word| settings::qos(book, &word, change)) {
        Some(Taken::Yes) => Ok(()),
        _ => Err(read::bad(one, field, "expected a number that is not negative")),
    }
}

/// The flags replace those that are set, unless `ADD` or `REMOVE` is among them.
fn flags(one: &mut Fields<'_>, change: &mut QosChange) -> Result<(), Problem> {
    const OTHERS: [&str; 5] = ["ADD", "REMOVE", "NOT_SET", "DELETED", "PARTITION_QOS"];
    let Some(words) = one.list("flags")? else { return Ok(()) };
    let has = |name: &str| words.iter().any(|word| word.eq_ignore_ascii_case(name));
    let known = || QOS_FLAGS.iter().map(|(name, _)| *name).chain(OTHERS);
    if let Some(word) = words.iter().find(|word| !known().any(|name| word.eq_ignore_ascii_case(name))) {
        return Err(Problem::new(9207, format!("Unknown flag \"{word}\"")).at(one.source("flags")));
    }
    let named = QOS_FLAGS.iter().filter(|(name, _)| has(name)).map(|(_, flag)| *flag).collect();
    if has("REMOVE") {
        change.flags_remove = named;
    } else if has("ADD") {
        change.flags_add = named;
    } else if !has("NOT_SET") {
        change.flags = Some(named);
    }
    Ok(())
}

/// The new mode. One that has no word of its own stays if the word that answers give for it is written back.
fn mode(preempt: &mut Fields<'_>, old: PreemptMode) -> Result<Option<PreemptMode>, Problem> {
    use PreemptMode::*;
    const MODES: [(&str, PreemptMode); 5] =
        [("SUSPEND", Suspend), ("REQUEUE", Requeue), ("CANCEL", Cancel), ("GANG", Gang), ("DISABLED", Cluster)];
    let named = preempt.words("mode", &MODES.map(|(name, _)| name))?;
    let Some((name, mode)) = named.iter().min().and_then(|at| MODES.get(*at)) else { return Ok(None) };
    if named.iter().min() != named.iter().max() {
        preempt.warn("mode", format!("Keeping only {name}: a quality of service has one mode in gpunion"));
    }
    Ok((!matches!((mode, old), (Cluster, Off | Within) | (Requeue, Checkpoint))).then_some(*mode))
}
