//! The parts that every answer has: an HTTP status, errors and warnings.

use gpun_core::Refusal;
use serde_json::{Map, Value, json};

use super::errno;
use crate::names::error::{self, Operation};

/// The texts of the errors that only this interface has. The others are in [`error`].
const ERRORS: &[(i32, &str)] = &[
    (errno::SUCCESS, "No error"),
    (errno::AUTHENTICATION, "Protocol authentication error"),
    (errno::USER_ID_UNKNOWN, "Unable to resolve user ID to user name"),
    (errno::INVALID_SIGNAL_REQUEST, "Invalid signal jobs request, at least one job id or filter is required."),
    (errno::INVALID_QUERY, "Query empty or not RFC7320 compliant"),
    (errno::CONVERSION_FAILED, "Unable to convert Data type"),
    (errno::INVALID_FLAG, "Data parser unable to parse invalid flag"),
    (errno::EXPECTED_OBJECT, "Data parser expected a dictionary or object"),
];

/// An entry of an answer's `errors`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The HTTP status that the answer gets if this is its first error.
    pub status: u16,
    /// Slurm's error number, or -1 if Slurm has none for this error.
    pub number: i32,
    /// The standard text of the error number.
    pub error: String,
    /// The details of this failure.
    pub description: String,
    /// The path of the offending field, such as `#/job/tasks/`, or empty.
    pub source: String,
}

impl Problem {
    /// Creates a problem with the text and HTTP status that Slurm uses for the error number.
    pub fn new(number: i32, description: impl Into<String>) -> Self {
        let own = ERRORS.iter().find(|(known, _)| *known == number).map(|(_, text)| *text);
        let error = own.or_else(|| error::by_number(number.try_into().ok()?)).unwrap_or("Unspecified error");
        let status = match number {
            errno::SUCCESS => 200,
            errno::AUTHENTICATION => 401,
            errno::INVALID_JOB_ID => 404,
            errno::INVALID_QUERY => 422,
            _ => 500,
        };
        Self { status, number, error: error.to_owned(), description: description.into(), source: String::new() }
    }

    /// Creates the problem for an invalid path, query or body.
    pub fn invalid(description: impl Into<String>) -> Self {
        Self::new(errno::INVALID_QUERY, description)
    }

    /// Creates the problem for a request that the controller refused.
    pub fn refused(refusal: &Refusal, doing: Operation, description: impl Into<String>) -> Self {
        Self::worded(error::of(refusal, doing), description)
    }

    /// Creates a problem from a command's error message. It gets a number if it contains one of Slurm's error texts.
    pub(crate) fn worded(error: String, description: impl Into<String>) -> Self {
        let known = error::ALL.iter().find(|entry| error.contains(entry.text));
        let number = known.and_then(|entry| entry.number.try_into().ok()).unwrap_or(-1);
        Self { error, ..Self::new(number, description) }
    }

    /// Sets the path of the offending field.
    #[must_use]
    pub fn at(self, source: impl Into<String>) -> Self {
        Self { source: source.into(), ..self }
    }
}

/// An entry of an answer's `warnings`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    pub description: String,
    /// The path of the field that the warning is about, as in [`Problem::source`].
    pub source: String,
}

/// The answer to a request, without its `meta`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Answer {
    /// The members that are specific to the operation.
    pub fields: Map<String, Value>,
    pub errors: Vec<Problem>,
    pub warnings: Vec<Warning>,
    /// Whether nothing has changed. Such an answer is sent as 304, without a body.
    pub is_unchanged: bool,
}

impl Answer {
    /// Creates an answer with the members of a JSON object. Any other value yields an answer without members.
    pub fn of(fields: Value) -> Self {
        let fields = if let Value::Object(fields) = fields { fields } else { Map::new() };
        Self { fields, ..Self::default() }
    }

    /// Creates the answer "304 Not Modified".
    pub fn unchanged() -> Self {
        Self { is_unchanged: true, ..Self::default() }
    }

    /// Adds an error.
    #[must_use]
    pub fn failed(mut self, problem: Problem) -> Self {
        self.errors.push(problem);
        self
    }

    /// Adds a warning that refers to no field.
    #[must_use]
    pub fn warned(mut self, description: impl Into<String>) -> Self {
        self.warnings.push(Warning { description: description.into(), source: String::new() });
        self
    }

    /// Returns the HTTP status.
    pub fn status(&self) -> u16 {
        match self.errors.first() {
            Some(first) => first.status,
            None if self.is_unchanged => 304,
            None => 200,
        }
    }

    /// Returns the body: the answer's own members with `meta`, `errors` and `warnings`.
    pub fn document(self, meta: Value) -> Map<String, Value> {
        let mut all = self.fields;
        all.insert("meta".to_owned(), meta);
        all.insert("errors".to_owned(), self.errors.iter().map(problem_json).collect());
        all.insert("warnings".to_owned(), self.warnings.iter().map(warning_json).collect());
        all
    }
}

fn problem_json(problem: &Problem) -> Value {
    json!({
        "description": problem.description,
        "error_number": problem.number,
        "error": problem.error,
        "source": problem.source,
    })
}

fn warning_json(warning: &Warning) -> Value {
    json!({"description": warning.description, "source": warning.source})
}

impl From<Problem> for Answer {
    fn from(problem: Problem) -> Self {
        Self::default().failed(problem)
    }
}
