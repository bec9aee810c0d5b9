//! Checks an answer against the table, so that tests find fields that a strict client would reject.

use serde_json::{Map, Value};

use super::{Field, FieldType, Version, find_field};

/// Returns a message for each field of `document` that the version lacks or has with another type.
pub(super) fn find(fields: &[Field], version: Version, document: &Map<String, Value>) -> Vec<String> {
    let mut checker = Checker { version, found: Vec::new() };
    checker.object(fields, document, "");
    checker.found
}

struct Checker {
    version: Version,
    found: Vec<String>,
}

impl Checker {
    fn object(&mut self, fields: &[Field], object: &Map<String, Value>, parent: &str) {
        for (name, value) in object {
            let path = if parent.is_empty() { name.clone() } else { format!("{parent}.{name}") };
            match find_field(fields, self.version, name) {
                Some(field) => self.value(&field.kind, value, &path),
                None => self.found.push(format!("{path}: not in {}", self.version)),
            }
        }
    }

    fn list(&mut self, kind: &FieldType, items: &[Value], path: &str) {
        for (index, item) in items.iter().enumerate() {
            self.value(kind, item, &format!("{path}[{index}]"));
        }
    }

    fn value(&mut self, kind: &FieldType, value: &Value, path: &str) {
        let (fits, wanted) = match (kind, value) {
            (FieldType::Any, _) | (FieldType::OrNull(_), Value::Null) => return,
            (FieldType::OrNull(inner), _) => return self.value(inner, value, path),
            (FieldType::Inline(fields), Value::Object(object)) => return self.object(fields, object, path),
            (FieldType::Named(schema), Value::Object(object)) => return self.object(&schema.fields, object, path),
            (FieldType::List(item), Value::Array(items)) => return self.list(item, items, path),
            (FieldType::CrWords | FieldType::BindingWords, Value::Array(items)) => {
                return self.list(&FieldType::Text, items, path);
            }
            (FieldType::List(_) | FieldType::CrWords | FieldType::BindingWords, _) => (false, "a list"),
            (FieldType::Inline(_) | FieldType::Named(_) | FieldType::Free, _) => (value.is_object(), "an object"),
            (FieldType::Text, _) => (value.is_string(), "a text"),
            (FieldType::Bool, _) => (value.is_boolean(), "a boolean"),
            (FieldType::Real, _) => (value.is_number(), "a number"),
            (FieldType::Int64, _) => (value.is_i64(), "an integer of 64 bits"),
            (FieldType::Int32 | FieldType::Capped, _) => {
                (value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()), "an integer of 32 bits")
            }
        };
        if !fits {
            self.found.push(format!("{path}: {value} is not {wanted}"));
        }
    }
}
