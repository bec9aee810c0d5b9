//! What every answer has: a status, errors and warnings.

use gpun_core::Refusal;
use serde_json::{Map, Value, json};

use crate::names::error::{self, Doing};

/// Slurm's number for a request that makes no sense.
const QUERY: i32 = 9000;

/// The errors that only this interface has.
const ERRORS: &[(i32, &str)] = &[
    (0, "No error"),
    (1007, "Protocol authentication error"),
    (2166, "Unable to resolve user ID to user name"),
    (2173, "Invalid signal jobs request, at least one job id or filter is required."),
    (QUERY, "Query empty or not RFC7320 compliant"),
    (9202, "Unable to convert Data type"),
    (9207, "Data parser unable to parse invalid flag"),
    (9209, "Data parser expected a dictionary or object"),
];

/// An entry of `errors`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The answer's status, if this is its first error.
    pub status: u16,
    /// Slurm's error number; -1 where it has none.
    pub number: i32,
    /// The text of that number.
    pub error: String,
    /// What failed.
    pub description: String,
    /// The field that is wrong, such as `#/job/tasks/`; else empty.
    pub source: String,
}

impl Problem {
    /// With the status that Slurm gives for the number.
    pub fn new(number: i32, description: impl Into<String>) -> Self {
        let own = ERRORS.iter().find(|(one, _)| *one == number).map(|(_, text)| *text);
        let error = own.or_else(|| error::by_number(number.try_into().ok()?)).unwrap_or("Unspecified error");
        let status = match number {
            0 => 200,
            1007 => 401,
            2017 => 404,
            QUERY => 422,
            _ => 500,
        };
        Self { status, number, error: error.to_owned(), description: description.into(), source: String::new() }
    }

    /// A path, query or body that makes no sense.
    pub fn invalid(description: impl Into<String>) -> Self {
        Self::new(QUERY, description)
    }

    /// The cluster's rules are against it.
    pub fn refused(refusal: &Refusal, doing: Doing, description: impl Into<String>) -> Self {
        Self::worded(error::of(refusal, doing), description)
    }

    /// An error as a command prints it, with its number if it is one of Slurm's.
    pub fn worded(error: String, description: impl Into<String>) -> Self {
        let known = error::ALL.iter().find(|one| error.contains(one.text));
        let number = known.and_then(|one| one.number.try_into().ok()).unwrap_or(-1);
        Self { error, ..Self::new(number, description) }
    }

    /// The same, about a field.
    #[must_use]
    pub fn at(self, source: impl Into<String>) -> Self {
        Self { source: source.into(), ..self }
    }
}

/// An entry of `warnings`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// What is odd.
    pub description: String,
    /// As [`Problem::source`].
    pub source: String,
}

/// An answer without its `meta`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Answer {
    /// Its own fields.
    pub fields: Map<String, Value>,
    /// What failed.
    pub errors: Vec<Problem>,
    /// What is odd.
    pub warnings: Vec<Warning>,
    /// Nothing has changed: it is sent as 304, without a body.
    pub is_unchanged: bool,
}

impl Answer {
    /// With the fields of an object.
    pub fn of(fields: Value) -> Self {
        let fields = if let Value::Object(fields) = fields { fields } else { Map::new() };
        Self { fields, ..Self::default() }
    }

    /// 304.
    pub fn unchanged() -> Self {
        Self { is_unchanged: true, ..Self::default() }
    }

    /// The same with an error.
    #[must_use]
    pub fn failed(mut self, problem: Problem) -> Self {
        self.errors.push(problem);
        self
    }

    /// The same with a warning.
    #[must_use]
    pub fn warned(mut self, description: impl Into<String>) -> Self {
        self.warnings.push(Warning { description: description.into(), source: String::new() });
        self
    }

    /// Its HTTP status.
    pub fn status(&self) -> u16 {
        self.errors.first().map_or(if self.is_unchanged { 304 } else { 200 }, |first| first.status)
    }

    /// Its fields with `meta`, `errors` and `warnings`.
    pub fn document(self, meta: Value) -> Map<String, Value> {
        let error = |one: &Problem| json!({"description": one.description, "error_number": one.number, "error": one.error, "source": one.source});
        let warning = |one: &Warning| json!({"description": one.description, "source": one.source});
        let mut all = self.fields;
        all.insert("meta".to_owned(), meta);
        all.insert("errors".to_owned(), self.errors.iter().map(error).collect());
        all.insert("warnings".to_owned(), self.warnings.iter().map(warning).collect());
        all
    }
}

impl From<Problem> for Answer {
    fn from(problem: Problem) -> Self {
        Self::default().failed(problem)
    }
}
