//! Reads the objects of a request's body as leniently as Slurm does.

use std::cell::RefCell;

use serde_json::{Map, Value};

use super::answer::{Problem, Warning};

/// Most warnings about one request.
const WARNINGS_MAX: usize = 100;

/// Most values in one body. Each takes many times its bytes in memory.
const VALUES_MAX: usize = 200_000;

/// Parses a body. An empty one is an object without fields.
///
/// # Errors
/// It is not JSON, or has too many values; in words for people.
pub fn parse(bytes: &[u8]) -> Result<Value, String> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    if bytes.trim_ascii().is_empty() {
        return Ok(Map::new().into());
    }
    let (mut values, mut in_text, mut is_escaped) = (0, false, false);
    for byte in bytes {
        match byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' => is_escaped = true,
            b'"' => in_text = !in_text,
            b',' | b'[' | b'{' if !in_text => values += 1,
            _ => {}
        }
    }
    if values > VALUES_MAX {
        return Err(format!("the body has more than {VALUES_MAX} values: send several requests"));
    }
    serde_json::from_slice(bytes).map_err(|error| format!("the body is not JSON: {error}"))
}

/// What was odd in a body.
#[derive(Debug, Default)]
pub struct Warnings(RefCell<Vec<Warning>>);

impl Warnings {
    /// All of them, once the body is read.
    pub fn into_list(self) -> Vec<Warning> {
        self.0.into_inner()
    }
}

/// A number as requests give it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Number {
    /// This one.
    Is(i64),
    /// No limit.
    Infinite,
}

/// An object. Reading a field takes it out; those that are left when it is dropped become warnings.
#[derive(Debug)]
pub struct Fields<'a> {
    left: Map<String, Value>,
    path: String,
    warnings: &'a Warnings,
}

impl<'a> Fields<'a> {
    /// A whole body.
    ///
    /// # Errors
    /// It is no object.
    pub fn of(body: Value, warnings: &'a Warnings) -> Result<Self, Problem> {
        Self::at(body, "#/".to_owned(), warnings)
    }

    fn at(value: Value, path: String, warnings: &'a Warnings) -> Result<Self, Problem> {
        match value {
            Value::Object(left) => Ok(Self { left, path, warnings }),
            other => Err(Problem::new(9209, format!("Rejecting {} when dictionary expected", kind(&other))).at(path)),
        }
    }

    /// Where a field is, for [`Problem::at`].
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

    /// A field as it is; `null` counts as none.
    pub fn take(&mut self, name: &str) -> Option<Value> {
        self.left.remove(name).filter(|value| !value.is_null())
    }

    /// Drops the fields that are left, without warnings.
    pub fn ignore_rest(&mut self) {
        self.left.clear();
    }

    /// An object in this one.
    ///
    /// # Errors
    /// It is something else.
    pub fn object(&mut self, name: &str) -> Result<Option<Self>, Problem> {
        self.left.remove(name).map(|value| Self::at(value, self.source(name), self.warnings)).transpose()
    }

    /// A list of objects; one alone counts as a list.
    ///
    /// # Errors
    /// It is something else.
    pub fn objects(&mut self, name: &str) -> Result<Vec<Self>, Problem> {
        let all = match self.take(name) {
            Some(Value::Array(all)) => all,
            one => Vec::from_iter(one),
        };
        let one = |(index, value)| Self::at(value, self.source(&format!("{name}[{index}]")), self.warnings);
        all.into_iter().enumerate().map(one).collect()
    }

    /// A text; a number counts as one.
    ///
    /// # Errors
    /// It is a list or an object.
    pub fn text(&mut self, name: &str) -> Result<Option<String>, Problem> {
        self.take(name).map(|value| self.as_text(name, value)).transpose()
    }

    /// A list of texts, which may come as one text with commas.
    ///
    /// # Errors
    /// It is something else.
    pub fn list(&mut self, name: &str) -> Result<Option<Vec<String>>, Problem> {
        let value = self.take(name);
        let read = |value| match value {
            Value::Array(all) => all.into_iter().map(|one| self.as_text(name, one)).collect(),
            one => Ok(self.as_text(name, one)?.split(',').filter(|one| !one.is_empty()).map(str::to_owned).collect()),
        };
        value.map(read).transpose()
    }

    /// A list of words out of `known`, in any case: their positions there.
    ///
    /// # Errors
    /// Another word is among them.
    pub fn words(&mut self, name: &str, known: &[&str]) -> Result<Vec<usize>, Problem> {
        let find = |word: &String| known.iter().position(|one| one.eq_ignore_ascii_case(word));
        let all = self.list(name)?.unwrap_or_default();
        let unknown = |word| Problem::new(9207, format!("Unknown flag \"{word}\"")).at(self.source(name));
        all.iter().map(|word| find(word).ok_or_else(|| unknown(word))).collect()
    }

    /// A whole number: plain, as a text of digits, or as `{"set", "infinite", "number"}`. One that is not set counts as none.
    ///
    /// # Errors
    /// It is something else.
    pub fn number(&mut self, name: &str) -> Result<Option<Number>, Problem> {
        let value = match self.take(name) {
            Some(Value::Object(parts)) if parts.get("infinite") == Some(&Value::Bool(true)) => {
                return Ok(Some(Number::Infinite));
            }
            Some(Value::Object(parts)) if parts.get("set") == Some(&Value::Bool(false)) => None,
            Some(Value::Object(mut parts)) => parts.remove("number"),
            plain => plain,
        };
        let read = |value: Value| {
            let number = match &value {
                Value::String(text) if ["infinite", "unlimited"].contains(&text.to_lowercase().as_str()) => {
                    return Ok(Number::Infinite);
                }
                Value::String(text) => text.trim().parse().ok(),
                other => other.as_i64().or_else(|| other.as_f64()?.to_string().parse().ok()),
            };
            number.map(Number::Is).ok_or_else(|| self.mistyped(name, "integer", &value))
        };
        value.map(read).transpose()
    }

    /// True or false.
    ///
    /// # Errors
    /// It is something else.
    pub fn flag(&mut self, name: &str) -> Result<Option<bool>, Problem> {
        let value = self.take(name);
        let read = |value: Value| match self.as_text(name, value.clone())?.to_lowercase().as_str() {
            "true" | "yes" | "1" => Ok(true),
            "false" | "no" | "0" => Ok(false),
            _ => Err(self.mistyped(name, "boolean", &value)),
        };
        value.map(read).transpose()
    }

    fn as_text(&self, name: &str, value: Value) -> Result<String, Problem> {
        match value {
            Value::String(text) => Ok(text),
            Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
            other => Err(self.mistyped(name, "string", &other)),
        }
    }

    fn mistyped(&self, name: &str, wanted: &str, got: &Value) -> Problem {
        let got = if got.is_string() { format!("{:.80}", got.to_string()) } else { kind(got).to_owned() };
        Problem::new(9202, format!("Expected {wanted} but got {got}")).at(self.source(name))
    }
}

impl Drop for Fields<'_> {
    fn drop(&mut self) {
        for (name, value) in self.left.iter().filter(|(_, value)| !value.is_null()).take(WARNINGS_MAX) {
            let name = format!("{name:.80}");
            self.warn(&name, format!("Ignoring unknown field \"{name}\" of type {}", kind(value)));
        }
    }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "list",
        Value::Object(_) => "dictionary",
    }
}
