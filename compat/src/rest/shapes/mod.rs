//! The operations that are served, and the fields that their bodies and answers have in each version.
//!
//! The table is in the text files of this directory. It fits answers to a version, checks them in tests, and gives the
//! OpenAPI document.

mod document;
mod fit;
mod misfits;
mod parse;

use std::{
    ops::RangeInclusive,
    sync::{Arc, LazyLock},
};

use serde_json::{Map, Value};

pub use self::document::openapi;
use self::fit::Plan;
use super::Version;

static TABLE: LazyLock<Result<Vec<Operation>, String>> = LazyLock::new(|| {
    let schemas = [include_str!("common.txt"), include_str!("slurm.txt"), include_str!("slurmdb.txt")];
    parse::table(&schemas, include_str!("operations.txt"))
});

/// The first and the last version that have something.
type Versions = RangeInclusive<Version>;

/// The type of a field.
#[derive(Debug, Clone)]
enum Kind {
    Text,
    Bool,
    Int32,
    Int64,
    Real,
    Any,
    /// An object with any fields.
    Free,
    /// An `Int32` that is built with 64 bits.
    Capped,
    /// A list of words that begin with `CR_`, and are built without it.
    CrWords,
    /// A list of words that is built as a number.
    BindingWords,
    List(Box<Kind>),
    OrNull(Box<Kind>),
    Inline(Vec<Field>),
    Named(Arc<Schema>),
}

/// A field whose type changes between versions is one of these for each type.
#[derive(Debug, Clone)]
struct Field {
    name: &'static str,
    versions: Versions,
    kind: Kind,
}

/// An object that has a name in the OpenAPI document.
#[derive(Debug)]
struct Schema {
    name: &'static str,
    fields: Vec<Field>,
}

/// The field of that name, if the version has one.
fn field<'a>(fields: &'a [Field], version: Version, name: &str) -> Option<&'a Field> {
    fields.iter().find(|field| field.name == name && field.versions.contains(&version))
}

/// A method on a path.
#[derive(Debug)]
pub struct Operation {
    method: &'static str,
    /// `slurm` or `slurmdb`.
    root: &'static str,
    /// What follows the version, with a slash at its end where Slurm's document has one.
    path: &'static str,
    name: &'static str,
    versions: Versions,
    query: Vec<(String, Versions)>,
    body: Option<Arc<Schema>>,
    answer: Arc<Schema>,
    plans: [(Version, Plan); Version::ALL.len()],
}

impl Operation {
    /// Makes an answer that has the fields of all versions, in the form of v0.0.42, an answer of `version`.
    ///
    /// Fields that the table has in no version stay. The document may be a part of an answer.
    pub fn fit(&self, version: Version, document: &mut Map<String, Value>) {
        if let Some((_, plan)) = self.plans.iter().find(|(one, _)| *one == version) {
            plan.apply(document);
        }
    }

    /// Each field of an answer that the version lacks or has with another type, as `jobs[0].name: what is wrong`.
    pub fn misfits(&self, version: Version, document: &Map<String, Value>) -> Vec<String> {
        misfits::of(&self.answer.fields, version, document)
    }

    fn segments(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.root).chain(self.path.split_terminator('/'))
    }

    fn parameters(&self) -> impl Iterator<Item = &'static str> {
        self.segments().filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
    }

    fn matches(&self, path: &[&str]) -> bool {
        self.segments().count() == path.len()
            && self.segments().zip(path).all(|(own, given)| own == *given || own.starts_with('{'))
    }
}

fn operations(version: Version) -> impl Iterator<Item = &'static Operation> {
    TABLE.iter().flatten().filter(move |one| one.versions.contains(&version))
}

/// The operation for a path without its version and empty segments, such as `["slurm", "job", "17"]`.
///
/// A literal segment is preferred to a parameter.
pub fn operation(version: Version, method: &str, path: &[&str]) -> Option<&'static Operation> {
    operations(version)
        .filter(|one| one.method == method && one.matches(path))
        .min_by_key(|one| one.parameters().count())
}

/// What is wrong with the table's text, for tests. With a flaw there are no operations.
pub fn flaw() -> Option<&'static str> {
    TABLE.as_ref().err().map(String::as_str)
}
