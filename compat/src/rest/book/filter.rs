//! What a query selects, and warnings about it.

use std::collections::HashSet;

use crate::rest::{answer::Warning, query::Query};

/// Most warnings about one query.
const WARNINGS_MAX: usize = 100;

/// The flags that ask for associations and for coordinators.
pub(super) const DETAILS: [&str; 2] = ["with_assocs", "with_coords"];

/// The values that a query allows for a field, in any case. An empty value means records where the field is empty.
pub(super) struct Filter(Option<HashSet<String>>);

impl Filter {
    /// Allows everything if the query does not have the name.
    pub(super) fn of(query: &Query, name: &str) -> Self {
        let mut values = query.list(name);
        if values.is_empty() {
            values.push(String::new());
        }
        Self(query.text(name).map(|_| values.iter().map(|value| value.trim_matches('"').to_lowercase()).collect()))
    }

    /// True if a record with this value is meant.
    pub(super) fn allows(&self, value: &str) -> bool {
        self.allows_any(|| [value])
    }

    /// True if a record with these values is meant. They are made only if the query has the name.
    pub(super) fn allows_any<I: IntoIterator<Item: AsRef<str>>>(&self, values: impl FnOnce() -> I) -> bool {
        self.0.as_ref().is_none_or(|all| values().into_iter().any(|one| all.contains(&one.as_ref().to_lowercase())))
    }
}

/// The names that a path takes in its query.
pub(super) struct Known {
    /// What Slurm's warnings call the query.
    pub(super) parser: &'static str,
    /// Those that take any value.
    pub(super) names: &'static [&'static str],
    /// Those that Slurm warns about when they come with a value, which counts all the same.
    pub(super) booleans: &'static [&'static str],
}

impl Known {
    /// What is odd in a query.
    pub(super) fn warnings(&self, query: &Query) -> Vec<Warning> {
        let warning = |(name, value): &(String, String)| {
            let is_boolean = self.booleans.contains(&name.as_str());
            if self.names.contains(&name.as_str()) || (is_boolean && value.is_empty()) {
                return None;
            }
            let description = if is_boolean {
                format!(
                    "Expected OpenAPI type=boolean (Slurm type=boolean) but got OpenAPI type=string \
                     (Slurm type=string): \"{value:.80}\""
                )
            } else {
                format!("Ignoring unknown field \"{name:.80}\" of type string in DATA_PARSER_{}", self.parser)
            };
            Some(Warning { description, source: format!("#/{name:.80}/") })
        };
        query.0.iter().filter_map(warning).take(WARNINGS_MAX).collect()
    }
}
