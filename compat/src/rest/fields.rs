//! Reads the objects of a request's body as leniently as Slurm does.
//!
//! Readers convert between types where they can: a number counts as a string, a string with commas as a list, and
//! `null` as a missing field. A value that cannot be converted is an error. An unknown field is only a warning, which
//! [`Fields`] adds when it is dropped, so the order of drops is the order of the warnings.

use std::cell::RefCell;

use serde_json::{Map, Value};

use super::{
    answer::{Problem, Warning},
    errno,
};

/// The most warnings that one request gets. It keeps many unknown fields from inflating the answer.
const WARNINGS_MAX: usize = 100;

/// The most values that one body may have. A parsed value takes many times its size in memory.
const VALUES_MAX: usize = 200_000;

/// Parses a JSON body. An empty body counts as an empty object. The error is a message for the user.
pub fn parse(bytes: &[u8]) -> Result<Value, String> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    if bytes.trim_ascii().is_empty() {
        return Ok(Map::new().into());
    }
    if count_values(bytes) > VALUES_MAX {
        return Err(format!("the body has more than {VALUES_MAX} values: send several requests"));
    }
    serde_json::from_slice(bytes).map_err(|error| format!("the body is not JSON: {error}"))
}

/// Estimates the number of values in JSON text without parsing it: counts commas and opening brackets outside strings.
fn count_values(bytes: &[u8]) -> usize {
    let mut values = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in bytes {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => values += 1,
            _ => {}
        }
    }
    values
}

/// Collects the warnings of all [`Fields`] of one body.
#[derive(Debug, Default)]
pub struct Warnings(RefCell<Vec<Warning>>);

impl Warnings {
    /// Returns the collected warnings.
    pub fn into_list(self) -> Vec<Warning> {
        self.0.into_inner()
    }
}

/// An integer in a request, which may be infinite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Number {
    Is(i64),
    Infinite,
}

/// An object in a request. Reading a field removes it; fields that are still unread on drop become warnings.
#[derive(Debug)]
pub struct Fields<'a> {
    unread: Map<String, Value>,
    /// The path of the object in the body, such as `#/job/`.
    path: String,
    warnings: &'a Warnings,
}

impl<'a> Fields<'a> {
    /// Starts reading a whole body, which must be an object.
    pub fn of(body: Value, warnings: &'a Warnings) -> Result<Self, Problem> {
        Self::at(body, "#/".to_owned(), warnings)
    }

    fn at(value: Value, path: String, warnings: &'a Warnings) -> Result<Self, Problem> {
        match value {
            Value::Object(unread) => Ok(Self { unread, path, warnings }),
            other => Err(Problem::new(
                errno::EXPECTED_OBJECT,
                format!("Rejecting {} when dictionary expected", type_name(&other)),
            )
            .at(path)),
        }
    }

    /// Returns the path of a field, for [`Problem::at`].
    pub fn source(&self, name: &str) -> String {
        format!("{}{name}/", self.path)
    }

    /// Adds a warning about a field.
    pub fn warn(&self, name: &str, description: String) {
        let mut all = self.warnings.0.borrow_mut();
        if all.len() < WARNINGS_MAX {
            all.push(Warning { description, source: self.source(name) });
        }
    }

    /// Removes a field and returns its raw value. `null` counts as missing.
    pub fn take(&mut self, name: &str) -> Option<Value> {
        self.unread.remove(name).filter(|value| !value.is_null())
    }

    /// Discards the unread fields, so that they cause no warnings.
    pub(crate) fn ignore_rest(&mut self) {
        self.unread.clear();
    }

    /// Reads a nested object. Unlike elsewhere, `null` is an error here.
    pub fn object(&mut self, name: &str) -> Result<Option<Self>, Problem> {
        self.unread.remove(name).map(|value| Self::at(value, self.source(name), self.warnings)).transpose()
    }

    /// Reads a list of objects. A single object counts as a list of one.
    pub fn objects(&mut self, name: &str) -> Result<Vec<Self>, Problem> {
        let items = match self.take(name) {
            Some(Value::Array(items)) => items,
            single => Vec::from_iter(single),
        };
        let mut objects = Vec::new();
        for (index, item) in items.into_iter().enumerate() {
            objects.push(Self::at(item, self.source(&format!("{name}[{index}]")), self.warnings)?);
        }
        Ok(objects)
    }

    /// Reads a string. A number or boolean is converted.
    pub fn text(&mut self, name: &str) -> Result<Option<String>, Problem> {
        self.take(name).map(|value| self.convert_to_text(name, value)).transpose()
    }

    /// Reads a string, and treats an empty one as missing.
    pub(super) fn non_empty_text(&mut self, name: &str) -> Result<Option<String>, Problem> {
        Ok(self.text(name)?.filter(|text| !text.is_empty()))
    }

    /// Reads a list of strings, or one string that is split at its commas.
    pub fn list(&mut self, name: &str) -> Result<Option<Vec<String>>, Problem> {
        let list = match self.take(name) {
            None => return Ok(None),
            Some(Value::Array(items)) => {
                items.into_iter().map(|item| self.convert_to_text(name, item)).collect::<Result<_, _>>()?
            }
            Some(single) => {
                let text = self.convert_to_text(name, single)?;
                text.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
            }
        };
        Ok(Some(list))
    }

    /// Reads a list of words and returns their indexes in `known`, ignoring case. Any other word is an error.
    pub fn words(&mut self, name: &str, known: &[&str]) -> Result<Vec<usize>, Problem> {
        let mut indexes = Vec::new();
        for word in self.list(name)?.unwrap_or_default() {
            match known.iter().position(|candidate| candidate.eq_ignore_ascii_case(&word)) {
                Some(index) => indexes.push(index),
                None => return Err(self.unknown_flag(name, &word)),
            }
        }
        Ok(indexes)
    }

    /// Returns the error for a word that the list `name` does not allow.
    pub(super) fn unknown_flag(&self, name: &str, word: &str) -> Problem {
        Problem::new(errno::INVALID_FLAG, format!("Unknown flag \"{word}\"")).at(self.source(name))
    }

    /// Reads an integer: a JSON number, a string, or Slurm's object `{"set", "infinite", "number"}`.
    ///
    /// An object whose `set` is false counts as missing.
    pub fn number(&mut self, name: &str) -> Result<Option<Number>, Problem> {
        let value = match self.take(name) {
            Some(Value::Object(parts)) if parts.get("infinite") == Some(&Value::Bool(true)) => {
                return Ok(Some(Number::Infinite));
            }
            Some(Value::Object(parts)) if parts.get("set") == Some(&Value::Bool(false)) => None,
            Some(Value::Object(mut parts)) => parts.remove("number"),
            plain => plain,
        };
        let Some(value) = value else { return Ok(None) };
        let number = match &value {
            Value::String(text) if ["infinite", "unlimited"].contains(&text.to_lowercase().as_str()) => {
                return Ok(Some(Number::Infinite));
            }
            Value::String(text) => text.trim().parse().ok(),
            // Going through the text accepts a float only if it has no fraction and is in range.
            other => other.as_i64().or_else(|| other.as_f64()?.to_string().parse().ok()),
        };
        match number {
            Some(number) => Ok(Some(Number::Is(number))),
            None => Err(self.type_error(name, "integer", &value)),
        }
    }

    /// Reads a boolean, which may also be written as `yes`, `no`, `1` or `0`.
    pub fn flag(&mut self, name: &str) -> Result<Option<bool>, Problem> {
        let Some(value) = self.take(name) else { return Ok(None) };
        match self.convert_to_text(name, value.clone())?.to_lowercase().as_str() {
            "true" | "yes" | "1" => Ok(Some(true)),
            "false" | "no" | "0" => Ok(Some(false)),
            _ => Err(self.type_error(name, "boolean", &value)),
        }
    }

    fn convert_to_text(&self, name: &str, value: Value) -> Result<String, Problem> {
        match value {
            Value::String(text) => Ok(text),
            Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
            other => Err(self.type_error(name, "string", &other)),
        }
    }

    fn type_error(&self, name: &str, wanted: &str, got: &Value) -> Problem {
        let got = if got.is_string() { format!("{:.80}", got.to_string()) } else { type_name(got).to_owned() };
        Problem::new(errno::CONVERSION_FAILED, format!("Expected {wanted} but got {got}")).at(self.source(name))
    }
}

impl Drop for Fields<'_> {
    fn drop(&mut self) {
        for (name, value) in self.unread.iter().filter(|(_, value)| !value.is_null()).take(WARNINGS_MAX) {
            let name = format!("{name:.80}");
            self.warn(&name, format!("Ignoring unknown field \"{name}\" of type {}", type_name(value)));
        }
    }
}

/// Returns Slurm's name for the type of a value.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "list",
        Value::Object(_) => "dictionary",
    }
}
