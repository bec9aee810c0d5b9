//! Reads names, numbers and limits from the records in a body.

use gpun_core::accounting::{Edit, Limit, QosListChange, Rule, limit::LimitEdit};
use serde_json::Value;

use crate::{
    rest::{
        answer::Problem,
        errno,
        fields::{Fields, Number},
    },
    sacctmgr::limit,
    text::printable::printable,
};

/// The longest name, in bytes.
const NAME_MAX: usize = 255;

/// Returns the error for a missing required field.
pub(super) fn missing(name: &str, source: String) -> Problem {
    let problem = Problem::new(errno::PATH_NOT_FOUND, format!("Missing required field '{name}' in dictionary"));
    Problem { error: "Unable to resolve path".to_owned(), ..problem.at(source) }
}

/// Returns the error for an invalid value.
pub(super) fn invalid(fields: &Fields<'_>, name: &str, why: &str) -> Problem {
    Problem::new(errno::CONVERSION_FAILED, format!("Invalid {name}: {why}")).at(fields.source(name))
}

/// Refuses a body whose list `name` is an object, or is missing although it is required.
pub(super) fn check_list(body: &Value, name: &str, is_required: bool) -> Result<(), Problem> {
    let source = format!("#/{name}/");
    match body.get(name) {
        None if is_required && body.is_object() => Err(missing(name, source)),
        Some(Value::Object(_)) => {
            let problem = Problem::new(errno::EXPECTED_LIST, "Expected List but found a dictionary");
            Err(Problem { error: "Data parser expected a list".to_owned(), ..problem.at(source) })
        }
        _ => Ok(()),
    }
}

/// Discards fields that answers contain and that have no meaning in a request.
pub(super) fn skip(fields: &mut Fields<'_>, names: &[&str]) {
    for name in names {
        fields.take(name);
    }
}

/// Discards fields that the book cannot store, with a warning for each that is set.
pub(crate) fn skip_unsupported(fields: &mut Fields<'_>, names: &[&str]) {
    for name in names {
        let is_set = match fields.take(name) {
            None => false,
            Some(Value::String(text)) => !text.is_empty(),
            Some(Value::Array(items)) => items.iter().any(|item| item != "NONE"),
            Some(parts @ Value::Object(_)) => parts["infinite"] != true && parts["set"] != false,
            Some(_) => true,
        };
        if is_set {
            fields.warn(name, format!("Ignoring field \"{name}\": gpunion does not keep it"));
        }
    }
}

/// Trims a name, and refuses one that `sacctmgr` could not address, list or dump.
fn validate_name(fields: &Fields<'_>, field: &str, name: &str) -> Result<String, Problem> {
    let name = name.trim();
    if name.len() > NAME_MAX || name.contains([',', '\'', '"', '|']) || printable(name) != name {
        let why = format!("a name has at most {NAME_MAX} bytes, and no commas, quotes, bars or control characters");
        return Err(invalid(fields, field, &why));
    }
    Ok(name.to_owned())
}

/// Reads a name without changing its case. It may be empty.
pub(crate) fn exact_name(fields: &mut Fields<'_>, field: &str) -> Result<Option<String>, Problem> {
    fields.text(field)?.map(|name| validate_name(fields, field, &name)).transpose()
}

/// Reads a name in lower case. An empty name counts as missing.
pub(super) fn name(fields: &mut Fields<'_>, field: &str) -> Result<Option<String>, Problem> {
    Ok(exact_name(fields, field)?.filter(|name| !name.is_empty()).map(|name| name.to_lowercase()))
}

/// Reads a required name in lower case.
pub(super) fn required(fields: &mut Fields<'_>, field: &str) -> Result<String, Problem> {
    name(fields, field)?.ok_or_else(|| missing(field, fields.source(field)))
}

/// Reads a list of names without changing their case. Empty names are skipped.
pub(crate) fn exact_names(fields: &mut Fields<'_>, field: &str) -> Result<Option<Vec<String>>, Problem> {
    let Some(names) = fields.list(field)? else { return Ok(None) };
    let names = names.iter().filter(|name| !name.trim().is_empty());
    names.map(|name| validate_name(fields, field, name)).collect::<Result<_, _>>().map(Some)
}

/// Reads a list of names in lower case. Empty names are skipped.
pub(super) fn names(fields: &mut Fields<'_>, field: &str) -> Result<Option<Vec<String>>, Problem> {
    Ok(exact_names(fields, field)?.map(|all| all.iter().map(|name| name.to_lowercase()).collect()))
}

/// Reads a list of qualities of service, which replaces the current one.
pub(crate) fn qos_list(fields: &mut Fields<'_>, field: &str) -> Result<QosListChange, Problem> {
    Ok(names(fields, field)?.map_or(QosListChange::Keep, QosListChange::Exactly))
}

/// Reads a change to a numeric setting. Infinite and -1 clear the setting.
pub(super) fn edit<T: TryFrom<i64>>(fields: &mut Fields<'_>, field: &str) -> Result<Edit<T>, Problem> {
    Ok(match fields.number(field)? {
        None => Edit::Keep,
        Some(Number::Infinite | Number::Is(-1)) => Edit::Clear,
        Some(Number::Is(number)) => Edit::To(number.try_into().map_err(|_| invalid(fields, field, "out of range"))?),
    })
}

/// Reads a numeric setting that falls back to `default` when it is cleared. Returns `None` if it is not changed.
pub(super) fn number_or(fields: &mut Fields<'_>, field: &str, default: u32) -> Result<Option<u32>, Problem> {
    Ok(match edit(fields, field)? {
        Edit::Keep => None,
        Edit::Clear => Some(default),
        Edit::To(number) => Some(number),
    })
}

/// Reads the changes to the limits of a rule. A list of resources replaces all limits that the rule has.
pub(super) fn limits(fields: &mut Fields<'_>, field: &str, rule: Rule) -> Result<Vec<LimitEdit>, Problem> {
    let limit = Limit { rule, tres: None };
    if !rule.of_tres() {
        return Ok(match edit(fields, field)? {
            Edit::Keep => Vec::new(),
            Edit::Clear => vec![LimitEdit { limit, value: None }],
            Edit::To(value) => vec![LimitEdit { limit, value: Some(value) }],
        });
    }
    let Some(list) = fields.take(field) else { return Ok(Vec::new()) };
    // Clearing the limit without a resource clears those of all resources.
    let mut edits = vec![LimitEdit { limit, value: None }];
    for item in list.as_array().ok_or_else(|| invalid(fields, field, "expected a list of resources"))? {
        edits.push(tres_limit(fields, field, rule, item)?);
    }
    Ok(edits)
}

/// Reads one entry of a list of resources, such as `{"type": "gres", "name": "gpu", "count": 4}`. A count of -1 clears.
fn tres_limit(fields: &Fields<'_>, field: &str, rule: Rule, item: &Value) -> Result<LimitEdit, Problem> {
    let parts = [item["type"].as_str(), item["name"].as_str()];
    let name = parts.into_iter().flatten().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/");
    let name = validate_name(fields, field, &name)?;
    let tres = limit::tres(&name).ok_or_else(|| invalid(fields, field, &format!("unknown resource \"{name}\"")))?;
    let count = item["count"].as_i64().or_else(|| item["count"].as_str()?.parse().ok());
    let Some(count @ -1..) = count else {
        return Err(invalid(fields, field, &format!("{name} needs a count")));
    };
    Ok(LimitEdit { limit: Limit { rule, tres: Some(tres) }, value: u64::try_from(count).ok() })
}

/// Calls `visit` for each of the dotted `paths`, with the object that holds the field, its name and the path's tag.
pub(super) fn walk<T: Copy>(
    fields: &mut Fields<'_>,
    paths: &[(&str, T)],
    visit: &mut impl FnMut(&mut Fields<'_>, &str, T) -> Result<(), Problem>,
) -> Result<(), Problem> {
    for (path, tag) in paths {
        let Some((first, _)) = path.split_once('.') else {
            visit(fields, path, *tag)?;
            continue;
        };
        // The first path into an object removes it from `fields`, so it must visit the other paths into it too.
        if let Some(mut inner) = fields.object(first)? {
            let below =
                paths.iter().filter_map(|(path, tag)| Some((path.strip_prefix(first)?.strip_prefix('.')?, *tag)));
            walk(&mut inner, &below.collect::<Vec<_>>(), visit)?;
        }
    }
    Ok(())
}

/// Returns the paths for [`walk`]: those of `limits` with their rules, and `others` in the same objects without one.
pub(super) fn paths<'a>(limits: &[(&'a str, Rule)], others: &[&'a str]) -> Vec<(&'a str, Option<Rule>)> {
    let limits = limits.iter().map(|(path, rule)| (*path, Some(*rule)));
    limits.chain(others.iter().map(|path| (*path, None))).collect()
}
