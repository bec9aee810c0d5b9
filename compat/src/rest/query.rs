//! The query of a request.

use jiff::tz::TimeZone;

use super::answer::Problem;
use crate::text::moment;

/// Names and values, decoded, in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Query(pub Vec<(String, String)>);

impl Query {
    /// The last value of a name.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().rfind(|(one, _)| one == name).map(|(_, value)| value.as_str())
    }

    /// All values of a name, which may be repeated or have commas.
    pub fn list(&self, name: &str) -> Vec<String> {
        let values = self.0.iter().filter(|(one, _)| one == name).flat_map(|(_, value)| value.split(','));
        values.filter(|value| !value.is_empty()).map(str::to_owned).collect()
    }

    /// True for `name`, `name=true` and the like.
    pub fn flag(&self, name: &str) -> bool {
        self.text(name).is_some_and(|value| !["false", "no", "0"].contains(&value.to_lowercase().as_str()))
    }

    /// A point in time, in seconds since 1970: that number, or a time as `sacct -S` takes it.
    ///
    /// # Errors
    /// It is neither.
    pub fn time(&self, name: &str, now_s: i64, zone: &TimeZone) -> Result<Option<i64>, Problem> {
        let read = |text: &str| {
            let time = text.strip_prefix("uts").unwrap_or(text).parse().ok();
            let time = time.or_else(|| moment::parse_past(text, now_s, zone).ok());
            let problem = || Problem::new(9202, format!("Parsing of {text} for timestamp failed"));
            time.ok_or_else(|| Problem { status: 422, ..problem().at(format!("#/{name}/")) })
        };
        self.text(name).filter(|text| !text.is_empty()).map(read).transpose()
    }
}
