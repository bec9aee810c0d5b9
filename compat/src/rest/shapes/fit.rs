//! Fits an answer to a version.

use serde_json::{Map, Value};

use super::{Field, Kind, Version, field};

/// What to do to an object for one version. It names only the fields in or below which something changes.
#[derive(Debug)]
pub(super) struct Plan(Vec<(&'static str, Step)>);

#[derive(Debug)]
enum Step {
    Remove,
    Change(Change),
}

#[derive(Debug)]
enum Change {
    Cap,
    Prefix,
    NumberToList,
    Each(Box<Change>),
    Inside(Plan),
}

impl Plan {
    pub(super) fn new(fields: &[Field], version: Version) -> Self {
        let step = |one: &Field| {
            if one.versions.contains(&version) {
                Change::new(&one.kind, version).map(Step::Change)
            } else {
                field(fields, version, one.name).is_none().then_some(Step::Remove)
            }
        };
        Self(fields.iter().filter_map(|one| Some((one.name, step(one)?))).collect())
    }

    pub(super) fn apply(&self, object: &mut Map<String, Value>) {
        for (name, step) in &self.0 {
            match step {
                Step::Remove => drop(object.remove(*name)),
                Step::Change(change) => {
                    if let Some(value) = object.get_mut(*name) {
                        change.apply(value);
                    }
                }
            }
        }
    }
}

impl Change {
    fn new(kind: &Kind, version: Version) -> Option<Self> {
        let inside = |fields| Some(Plan::new(fields, version)).filter(|plan| !plan.0.is_empty()).map(Self::Inside);
        match kind {
            Kind::Text | Kind::Bool | Kind::Int32 | Kind::Int64 | Kind::Real | Kind::Any | Kind::Free => None,
            Kind::Capped => Some(Self::Cap),
            Kind::CrWords => Some(Self::Each(Box::new(Self::Prefix))),
            Kind::BindingWords => Some(Self::NumberToList),
            Kind::List(item) => Some(Self::Each(Box::new(Self::new(item, version)?))),
            Kind::OrNull(inner) => Self::new(inner, version),
            Kind::Inline(fields) => inside(fields),
            Kind::Named(schema) => inside(&schema.fields),
        }
    }

    fn apply(&self, value: &mut Value) {
        match (self, &mut *value) {
            (Self::Cap, Value::Number(number)) if number.as_f64() > Some(i32::MAX.into()) => *number = i32::MAX.into(),
            (Self::Prefix, Value::String(word)) if !word.starts_with("CR_") => word.insert_str(0, "CR_"),
            // Partitions have no binding of their own, so the number is always 0.
            (Self::NumberToList, Value::Number(_)) => *value = Value::Array(Vec::new()),
            (Self::Each(change), Value::Array(items)) => items.iter_mut().for_each(|item| change.apply(item)),
            (Self::Inside(plan), Value::Object(object)) => plan.apply(object),
            _ => {}
        }
    }
}
