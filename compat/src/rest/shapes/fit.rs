//! Fits an answer to a version.
//!
//! A [`Plan`] is computed once for each operation and version, so fitting an answer visits only the fields that differ.

use serde_json::{Map, Value};

use super::{Field, FieldType, Version, find_field};

/// The edits that fit an object to one version. It names only the fields in or below which something changes.
#[derive(Debug)]
pub(super) struct Plan(Vec<(&'static str, Step)>);

#[derive(Debug)]
enum Step {
    Remove,
    Change(Change),
}

#[derive(Debug)]
enum Change {
    /// Clamps a number to `i32::MAX`.
    Cap,
    /// Puts `CR_` before a word.
    Prefix,
    /// Replaces a number with an empty list.
    NumberToList,
    /// Changes each item of a list.
    Each(Box<Change>),
    /// Changes the fields of an object.
    Inside(Plan),
}

impl Plan {
    pub(super) fn new(fields: &[Field], version: Version) -> Self {
        let mut steps = Vec::new();
        for field in fields {
            if field.versions.contains(&version) {
                if let Some(change) = Change::new(&field.kind, version) {
                    steps.push((field.name, Step::Change(change)));
                }
            } else if find_field(fields, version, field.name).is_none() {
                steps.push((field.name, Step::Remove));
            }
        }
        Self(steps)
    }

    pub(super) fn apply(&self, object: &mut Map<String, Value>) {
        for (name, step) in &self.0 {
            match step {
                Step::Remove => {
                    object.remove(*name);
                }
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
    /// Returns the change that a value of this type needs, if any.
    fn new(kind: &FieldType, version: Version) -> Option<Self> {
        match kind {
            FieldType::Text
            | FieldType::Bool
            | FieldType::Int32
            | FieldType::Int64
            | FieldType::Real
            | FieldType::Any
            | FieldType::Free => None,
            FieldType::Capped => Some(Self::Cap),
            FieldType::CrWords => Some(Self::Each(Box::new(Self::Prefix))),
            FieldType::BindingWords => Some(Self::NumberToList),
            FieldType::List(item) => Some(Self::Each(Box::new(Self::new(item, version)?))),
            FieldType::OrNull(inner) => Self::new(inner, version),
            FieldType::Inline(fields) => Self::inside(fields, version),
            FieldType::Named(schema) => Self::inside(&schema.fields, version),
        }
    }

    fn inside(fields: &[Field], version: Version) -> Option<Self> {
        let plan = Plan::new(fields, version);
        if plan.0.is_empty() { None } else { Some(Self::Inside(plan)) }
    }

    fn apply(&self, value: &mut Value) {
        match (self, &mut *value) {
            (Self::Cap, Value::Number(number)) if number.as_f64() > Some(i32::MAX.into()) => *number = i32::MAX.into(),
            (Self::Prefix, Value::String(word)) if !word.starts_with("CR_") => word.insert_str(0, "CR_"),
            // Partitions have no binding of their own, so the number is always 0.
            (Self::NumberToList, Value::Number(_)) => *value = Value::Array(Vec::new()),
            (Self::Each(change), Value::Array(items)) => {
                for item in items {
                    change.apply(item);
                }
            }
            (Self::Inside(plan), Value::Object(object)) => plan.apply(object),
            _ => {}
        }
    }
}
