//! Compares an answer with the table.

use serde_json::{Map, Value};

use super::{Field, Kind, Version, field};

pub(super) fn of(fields: &[Field], version: Version, document: &Map<String, Value>) -> Vec<String> {
    let mut check = Check { version, found: Vec::new() };
    check.object(fields, document, "");
    check.found
}

struct Check {
    version: Version,
    found: Vec<String>,
}

impl Check {
    fn object(&mut self, fields: &[Field], object: &Map<String, Value>, above: &str) {
        for (name, value) in object {
            let path = if above.is_empty() { name.clone() } else { format!("{above}.{name}") };
            match field(fields, self.version, name) {
                Some(field) => self.value(&field.kind, value, &path),
                None => self.found.push(format!("{path}: not in {}", self.version)),
            }
        }
    }

    fn list(&mut self, kind: &Kind, items: &[Value], path: &str) {
        for (index, item) in items.iter().enumerate() {
            self.value(kind, item, &format!("{path}[{index}]"));
        }
    }

    fn value(&mut self, kind: &Kind, value: &Value, path: &str) {
        let (fits, wanted) = match (kind, value) {
            (Kind::Any, _) | (Kind::OrNull(_), Value::Null) => return,
            (Kind::OrNull(inner), _) => return self.value(inner, value, path),
            (Kind::Inline(fields), Value::Object(object)) => return self.object(fields, object, path),
            (Kind::Named(schema), Value::Object(object)) => return self.object(&schema.fields, object, path),
            (Kind::List(item), Value::Array(items)) => return self.list(item, items, path),
            (Kind::CrWords | Kind::BindingWords, Value::Array(items)) => return self.list(&Kind::Text, items, path),
            (Kind::List(_) | Kind::CrWords | Kind::BindingWords, _) => (false, "a list"),
            (Kind::Inline(_) | Kind::Named(_) | Kind::Free, _) => (value.is_object(), "an object"),
            (Kind::Text, _) => (value.is_string(), "a text"),
            (Kind::Bool, _) => (value.is_boolean(), "a boolean"),
            (Kind::Real, _) => (value.is_number(), "a number"),
            (Kind::Int64, _) => (value.is_i64(), "an integer of 64 bits"),
            (Kind::Int32 | Kind::Capped, _) => {
                (value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()), "an integer of 32 bits")
            }
        };
        if !fits {
            self.found.push(format!("{path}: {value} is not {wanted}"));
        }
    }
}
