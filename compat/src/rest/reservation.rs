//! POST `reservation` and `reservations`: each field becomes a word of `scontrol create reservation` or `update`.

use gpun_core::{
    command::Act,
    reservation::{Flag, Reservation},
    view::ReservationView,
};
use serde_json::Value;

use super::{
    answer::Problem,
    fields::{Fields, Number, Warnings},
};
use crate::{
    option::Context,
    scontrol::reservation_keys::{self, flag_names, known_flags},
    text::hostlist::{Hostlist, MAX_HOSTS},
};

/// Most reservations in one request.
const RESERVATIONS_MAX: usize = 100;

/// Fields that gpunion lacks, with their keys. The parser refuses those that are not empty.
const LACKING: [(&str, &str); 7] = [
    ("burst_buffer", "BurstBuffer"),
    ("core_count", "CoreCnt"),
    ("features", "Features"),
    ("groups", "Groups"),
    ("licenses", "Licenses"),
    ("max_start_delay", "MaxStartDelay"),
    ("tres", "TRES"),
];

/// What a body asks for, in its order. It is one reservation, or has a list `reservations`.
///
/// A reservation whose name is among `existing` is changed; another is created.
///
/// # Errors
/// A field is wrong or missing, a name comes twice, or the request is too large.
pub fn acts(
    body: Value,
    existing: &[ReservationView],
    context: &Context<'_>,
    warnings: &Warnings,
) -> Result<Vec<Act>, Problem> {
    let is_list = body.get("reservations").is_some();
    let mut body = Fields::of(body, warnings)?;
    let all = if is_list { body.objects("reservations")? } else { vec![body] };
    if !(1..=RESERVATIONS_MAX).contains(&all.len()) {
        return Err(Problem::invalid(format!("A request must have 1 to {RESERVATIONS_MAX} reservations")));
    }
    let (mut acts, mut names, mut nodes_left) = (Vec::new(), Vec::new(), MAX_HOSTS);
    for mut fields in all {
        let name = fields.text("name")?.filter(|name| !name.is_empty());
        if name.is_some() && names.contains(&name) {
            return Err(Problem::invalid("A reservation is named twice").at(fields.source("name")));
        }
        let before = existing.iter().map(|view| &view.reservation).find(|one| Some(&one.name) == name.as_ref());
        let pairs = [("ReservationName", name.clone()), ("Flags", flags(&mut fields, before)?)];
        let pairs = pairs.into_iter().chain(times(&mut fields)?).chain(nodes(&mut fields, before, &mut nodes_left)?);
        // The parser splits a word at its first `=`, so a value cannot become a key.
        let words: Vec<String> =
            pairs.chain(others(&mut fields)?).filter_map(|(key, value)| Some(format!("{key}={}", value?))).collect();
        let act = match before {
            Some(_) => reservation_keys::update(&words, context).map(|change| change.act(existing)),
            None => reservation_keys::create(&words, context).map(|one| Act::CreateReservation(Box::new(one))),
        };
        let invalid = |text: String| Problem::invalid(format!("{:.200}", text.trim_start_matches("scontrol: error: ")));
        acts.push(act.map_err(invalid)?);
        names.push(name);
    }
    Ok(acts)
}

/// A key, and its value if the request has one.
type Pair = (&'static str, Option<String>);

fn written(number: Number) -> String {
    match number {
        Number::Is(number) => number.to_string(),
        Number::Infinite => "infinite".to_owned(),
    }
}

fn times(fields: &mut Fields<'_>) -> Result<[Pair; 3], Problem> {
    let moment = |number| format!("uts{}", written(number));
    let (end, duration) = match (fields.number("end_time")?, fields.number("duration")?) {
        (Some(Number::Infinite), duration) => (None, duration.or(Some(Number::Infinite))),
        both => both,
    };
    let start = fields.number("start_time")?;
    Ok([("StartTime", start.map(moment)), ("EndTime", end.map(moment)), ("Duration", duration.map(written))])
}

/// `left` is how many more nodes the request may name.
fn nodes(fields: &mut Fields<'_>, before: Option<&Reservation>, left: &mut u64) -> Result<[Pair; 3], Problem> {
    let list = fields.list("node_list")?.map(|list| list.join(",")).filter(|list| !list.is_empty());
    let count = fields.number("node_count")?.map(written);
    let partition = fields.text("partition")?.filter(|name| !name.is_empty());
    let named = list.as_deref().and_then(|list| Hostlist::parse(list).ok()).map_or(0, |hosts| hosts.len());
    let too_many = || Problem::invalid(format!("A request may name {MAX_HOSTS} nodes")).at(fields.source("node_list"));
    *left = left.checked_sub(named).ok_or_else(too_many)?;
    // A change has no place for these, and they must not be lost unnoticed.
    if let Some(before) = before {
        let is_all = list.as_deref().is_some_and(|list| list.eq_ignore_ascii_case("ALL"));
        let other_count = count.as_ref().is_some_and(|count| *count != before.nodes.len().to_string());
        let fixed = [
            ("partition", partition.is_some() && partition != before.partition),
            ("node_count", list.is_none() && other_count),
            ("node_list", is_all && !before.has(Flag::AllNodes)),
        ];
        if let Some((name, _)) = fixed.iter().find(|(_, differs)| *differs) {
            let text = "The nodes of a reservation can be changed only by their names";
            return Err(Problem::invalid(text).at(fields.source(name)));
        }
    }
    Ok([("Nodes", list), ("NodeCnt", count), ("PartitionName", partition)])
}

/// The flags afterwards: `MAINT` adds one to those that it has, and `NO_MAINT` takes it away.
fn flags(fields: &mut Fields<'_>, before: Option<&Reservation>) -> Result<Option<String>, Problem> {
    let both: Vec<String> = known_flags().flat_map(|name| [name.to_owned(), format!("NO_{name}")]).collect();
    let given = fields.words("flags", &both.iter().map(String::as_str).collect::<Vec<_>>())?;
    let had = before.map(|one| flag_names(&one.flags)).unwrap_or_default();
    let is_set = |(index, name): &(usize, &str)| match given.iter().rfind(|position| *position / 2 == *index) {
        Some(position) => position % 2 == 0,
        None => had.split(',').any(|have| have == *name),
    };
    let set: Vec<&str> = known_flags().enumerate().filter(is_set).map(|(_, name)| name).collect();
    Ok((!given.is_empty()).then(|| set.join(",")))
}

fn others(fields: &mut Fields<'_>) -> Result<Vec<Pair>, Problem> {
    let mut pairs = Vec::new();
    for (name, key) in [("users", "Users"), ("accounts", "Accounts")] {
        pairs.push((key, fields.list(name)?.map(|list| list.join(","))));
    }
    for (name, key) in LACKING {
        pairs.push((key, fields.take(name).filter(says_something).map(|_| String::new())));
    }
    for name in ["comment", "purge_completed"] {
        if fields.take(name).is_some_and(|value| says_something(&value)) {
            fields.warn(name, format!("Ignoring field \"{name}\", which gpunion does not keep"));
        }
    }
    Ok(pairs)
}

/// False for what clients send in place of nothing: empty texts and lists, zeros, and numbers that are not set.
fn says_something(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(on) => *on,
        Value::Number(number) => number.as_u64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(parts) if parts.get("set") == Some(&Value::Bool(false)) => false,
        Value::Object(parts) => parts.iter().any(|(name, part)| name != "set" && says_something(part)),
    }
}
