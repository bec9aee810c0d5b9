//! The query of a request.

use jiff::tz::TimeZone;

use super::{answer::Problem, errno};
use crate::text::moment;

/// The decoded names and values of a query string, in their original order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Query(pub Vec<(String, String)>);

impl Query {
    /// Returns the last value of a parameter.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns all values of a parameter, which may be repeated or contain commas.
    pub fn list(&self, name: &str) -> Vec<String> {
        let values = self.0.iter().filter(|(key, _)| key == name).flat_map(|(_, value)| value.split(','));
        values.filter(|value| !value.is_empty()).map(str::to_owned).collect()
    }

    /// Returns whether a parameter is present with any value other than `false`, `no` or `0`.
    pub fn flag(&self, name: &str) -> bool {
        self.text(name).is_some_and(|value| !["false", "no", "0"].contains(&value.to_lowercase().as_str()))
    }

    /// Returns a parameter as seconds since 1970. It may be that number, or a time as `sacct -S` accepts it.
    pub fn time(&self, name: &str, now_s: i64, zone: &TimeZone) -> Result<Option<i64>, Problem> {
        let Some(text) = self.text(name).filter(|text| !text.is_empty()) else { return Ok(None) };
        if let Ok(seconds) = text.strip_prefix("uts").unwrap_or(text).parse() {
            return Ok(Some(seconds));
        }
        if let Ok(seconds) = moment::parse_past(text, now_s, zone) {
            return Ok(Some(seconds));
        }
        let problem = Problem::new(errno::CONVERSION_FAILED, format!("Parsing of {text} for timestamp failed"));
        Err(Problem { status: 422, ..problem.at(format!("#/{name}/")) })
    }
}
