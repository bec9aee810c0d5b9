//! Names, numbers and limits in a body.

use gpun_core::accounting::{Edit, Limit, QosListChange, Rule, limit::LimitEdit};
use serde_json::Value;

use crate::{
    rest::{
        answer::Problem,
        fields::{Fields, Number},
    },
    sacctmgr::limit,
    text::printable::printable,
};

/// Longest name, in bytes.
const NAME_MAX: usize = 255;

/// A field that has to be there is not.
pub fn missing(name: &str, source: String) -> Problem {
    let problem = Problem::new(9200, format!("Missing required field '{name}' in dictionary"));
    Problem { error: "Unable to resolve path".to_owned(), ..problem.at(source) }
}

/// A value that makes no sense.
pub fn bad(fields: &Fields<'_>, name: &str, why: &str) -> Problem {
    Problem::new(9202, format!("Invalid {name}: {why}")).at(fields.source(name))
}

/// Refuses a body whose list of records is something else, or is missing though required.
pub fn check_list(body: &Value, name: &str, is_required: bool) -> Result<(), Problem> {
    let source = format!("#/{name}/");
    match body.get(name) {
        None if is_required && body.is_object() => Err(missing(name, source)),
        Some(Value::Object(_)) => {
            let problem = Problem::new(9208, "Expected List but found a dictionary");
            Err(Problem { error: "Data parser expected a list".to_owned(), ..problem.at(source) })
        }
        _ => Ok(()),
    }
}

/// Drops fields that answers have and that mean nothing in a request.
pub fn skip(fields: &mut Fields<'_>, names: &[&str]) {
    names.iter().for_each(|name| drop(fields.take(name)));
}

/// Drops fields that the book does not have, with a warning for each that is set.
pub fn lacking(fields: &mut Fields<'_>, names: &[&str]) {
    for name in names {
        let is_set = match fields.take(name) {
            None => false,
            Some(Value::String(text)) => !text.is_empty(),
            Some(Value::Array(all)) => all.iter().any(|one| one != "NONE"),
            Some(parts @ Value::Object(_)) => parts["infinite"] != true && parts["set"] != false,
            Some(_) => true,
        };
        if is_set {
            fields.warn(name, format!("Ignoring field \"{name}\": gpunion does not keep it"));
        }
    }
}

/// Only names that `sacctmgr` can name, list and dump.
fn checked(fields: &Fields<'_>, field: &str, name: &str) -> Result<String, Problem> {
    let name = name.trim();
    if name.len() > NAME_MAX || name.contains([',', '\'', '"', '|']) || printable(name) != name {
        let why = format!("a name has at most {NAME_MAX} bytes, and no commas, quotes, bars or control characters");
        return Err(bad(fields, field, &why));
    }
    Ok(name.to_owned())
}

/// A name in the case that it has; it may be empty.
pub fn exact_name(fields: &mut Fields<'_>, field: &str) -> Result<Option<String>, Problem> {
    fields.text(field)?.map(|name| checked(fields, field, &name)).transpose()
}

/// A name in lower case; an empty one counts as none.
pub fn name(fields: &mut Fields<'_>, field: &str) -> Result<Option<String>, Problem> {
    Ok(exact_name(fields, field)?.filter(|name| !name.is_empty()).map(|name| name.to_lowercase()))
}

/// A name that has to be there.
pub fn required(fields: &mut Fields<'_>, field: &str) -> Result<String, Problem> {
    name(fields, field)?.ok_or_else(|| missing(field, fields.source(field)))
}

/// The names of a list in the case that they have, without empty ones.
pub fn exact_names(fields: &mut Fields<'_>, field: &str) -> Result<Option<Vec<String>>, Problem> {
    let read = |fields: &Fields<'_>, all: Vec<String>| {
        all.iter().filter(|name| !name.trim().is_empty()).map(|name| checked(fields, field, name)).collect()
    };
    fields.list(field)?.map(|all| read(fields, all)).transpose()
}

/// The same in lower case.
pub fn names(fields: &mut Fields<'_>, field: &str) -> Result<Option<Vec<String>>, Problem> {
    Ok(exact_names(fields, field)?.map(|all| all.iter().map(|name| name.to_lowercase()).collect()))
}

/// A list of qualities of service that replaces the one that is there.
pub fn qos_list(fields: &mut Fields<'_>, field: &str) -> Result<QosListChange, Problem> {
    Ok(names(fields, field)?.map_or(QosListChange::Keep, QosListChange::Exactly))
}

/// A number; infinite and -1 take it away.
pub fn edit<T: TryFrom<i64>>(fields: &mut Fields<'_>, field: &str) -> Result<Edit<T>, Problem> {
    Ok(match fields.number(field)? {
        None => Edit::Keep,
        Some(Number::Infinite | Number::Is(-1)) => Edit::Clear,
        Some(Number::Is(number)) => Edit::To(number.try_into().map_err(|_| bad(fields, field, "out of range"))?),
    })
}

/// A number that is `default` where it is taken away.
pub fn number_or(fields: &mut Fields<'_>, field: &str, default: u32) -> Result<Option<u32>, Problem> {
    Ok(match edit(fields, field)? {
        Edit::Keep => None,
        Edit::Clear => Some(default),
        Edit::To(number) => Some(number),
    })
}

/// The limits of a rule. A list of resources replaces all that the rule has.
pub fn limits(fields: &mut Fields<'_>, field: &str, rule: Rule) -> Result<Vec<LimitEdit>, Problem> {
    let one = |tres, number| {
        let limit = Limit { rule, tres };
        match number {
            Edit::Keep => None,
            Edit::Clear => Some(LimitEdit { limit, value: None }),
            Edit::To(value) => Some(LimitEdit { limit, value: Some(value) }),
        }
    };
    if !rule.of_tres() {
        return Ok(Vec::from_iter(one(None, edit(fields, field)?)));
    }
    let Some(list) = fields.take(field) else { return Ok(Vec::new()) };
    let mut all = Vec::from_iter(one(None, Edit::Clear));
    for item in list.as_array().ok_or_else(|| bad(fields, field, "expected a list of resources"))? {
        let part = |key: &str| item[key].as_str().filter(|text| !text.is_empty());
        let name = [part("type"), part("name")].into_iter().flatten().collect::<Vec<_>>().join("/");
        let name = checked(fields, field, &name)?;
        let tres = limit::tres(&name).ok_or_else(|| bad(fields, field, &format!("unknown resource \"{name}\"")))?;
        let count = item["count"].as_i64().or_else(|| part("count")?.parse().ok()).filter(|count| *count >= -1);
        let count = count.ok_or_else(|| bad(fields, field, &format!("{name} needs a count")))?;
        all.extend(one(Some(tres), u64::try_from(count).map_or(Edit::Clear, Edit::To)));
    }
    Ok(all)
}

/// Calls `visit` with the object that holds each field of `paths`, which have dots between their levels.
pub fn walk<T: Copy>(
    fields: &mut Fields<'_>,
    paths: &[(&str, T)],
    visit: &mut impl FnMut(&mut Fields<'_>, &str, T) -> Result<(), Problem>,
) -> Result<(), Problem> {
    for (path, what) in paths {
        let Some((first, _)) = path.split_once('.') else {
            visit(fields, path, *what)?;
            continue;
        };
        // The first path into an object takes it out, and reads it for the others too.
        if let Some(mut inner) = fields.object(first)? {
            let below =
                paths.iter().filter_map(|(path, what)| Some((path.strip_prefix(first)?.strip_prefix('.')?, *what)));
            walk(&mut inner, &below.collect::<Vec<_>>(), visit)?;
        }
    }
    Ok(())
}

/// The paths of limits, and other paths in the same objects, which have no rule.
pub fn paths<'a>(limits: &[(&'a str, Rule)], others: &[&'a str]) -> Vec<(&'a str, Option<Rule>)> {
    let limits = limits.iter().map(|(path, rule)| (*path, Some(*rule)));
    limits.chain(others.iter().map(|path| (*path, None))).collect()
}
