//! Decides which of rustc's errors only say that a listed type has grown.

use serde_json::Value;

use crate::metadata::{array_field, string_field};

/// A public type that has grown, by its full path.
#[cfg_attr(not(test), allow(dead_code, reason = "the list is empty after a release"))]
#[derive(Clone, Copy)]
pub enum Growth {
    /// A struct with new fields. It must have `Default`, so that a literal can end in `..Default::default()`.
    Fields(&'static str),
    /// An enum with new variants. A variant with new fields is not covered.
    Variants(&'static str),
}

impl Growth {
    fn name(self) -> &'static str {
        let (Self::Fields(path) | Self::Variants(path)) = self;
        last_segment(path)
    }
}

fn last_segment(path: &str) -> &str {
    path.rsplit("::").next().unwrap_or(path).trim()
}

/// Returns whether an error in rustc's JSON is only about fields or variants that types of `grown` have gained.
pub fn explains(grown: &[Growth], error: &Value) -> bool {
    let has_fields = |path: &str| {
        grown.iter().any(|growth| matches!(growth, Growth::Fields(_)) && growth.name() == last_segment(path))
    };
    let has_variants =
        |name: &str| grown.iter().any(|growth| matches!(growth, Growth::Variants(_)) && growth.name() == name);
    let quoted: Vec<&str> = string_field(error, "message").split('`').skip(1).step_by(2).collect();
    match string_field(&error["code"], "code") {
        // missing field `a` in initializer of `Type`
        "E0063" => quoted.last().is_some_and(|path| has_fields(path)),
        // pattern does not mention field `a`
        "E0027" => marked_text(error).is_some_and(|pattern| pattern.split('{').next().is_some_and(has_fields)),
        // non-exhaustive patterns: `Outer::A(Inner::B { .. })` and `Outer::C` not covered
        "E0004" => !quoted.is_empty() && quoted.iter().all(|pattern| innermost_enum(pattern).is_some_and(has_variants)),
        _ => false,
    }
}

/// Returns the first line of the source that an error points at, from the marked column on.
fn marked_text(error: &Value) -> Option<String> {
    let line = &array_field(error, "spans").find(|span| span["is_primary"] == true)?["text"][0];
    let column = usize::try_from(line["highlight_start"].as_u64()?).ok()?;
    Some(string_field(line, "text").chars().skip(column.saturating_sub(1)).collect())
}

fn innermost_enum(pattern: &str) -> Option<&str> {
    let (before_variant, _) = pattern.rsplit_once("::")?;
    before_variant.rsplit(|c: char| !c.is_alphanumeric() && c != '_').next()
}

/// Returns a library that compiles only if each type exists, and each struct has `Default`.
pub fn program_that_needs_defaults(grown: &[Growth]) -> String {
    let lines = grown.iter().map(|growth| match growth {
        Growth::Fields(path) => format!("const _: fn() -> {path} = Default::default;\n"),
        Growth::Variants(path) => format!("use {path} as _;\n"),
    });
    lines.collect()
}

/// Returns a complaint for each type that the changelog's first section does not name.
pub fn missing_from_changelog(grown: &[Growth], changelog: &str) -> Vec<String> {
    let section = changelog.split("\n## ").nth(1).unwrap_or_default();
    let named: Vec<&str> = section.split('`').skip(1).step_by(2).map(last_segment).collect();
    let missing = grown.iter().map(|growth| growth.name()).filter(|name| !named.contains(name));
    missing.map(|name| format!("error: the first section of CHANGELOG.md does not name `{name}`\n")).collect()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::super::errors_of;
    use super::*;

    const GROWN: [Growth; 2] = [Growth::Fields("crate::lib::Record"), Growth::Variants("crate::lib::Command")];

    const LIBRARY: &str = "
        pub mod lib {
            #[derive(Default)]
            pub struct Record { pub old: u8, pub new: u8 }
            pub struct Other { pub old: u8, pub new: u8 }
            pub enum Command { Act(Act), Wide { old: u8, new: u8 }, New }
            pub enum Act { Old, New }
        }
        use lib::*;
    ";

    fn errors_in(program: &str) -> Vec<Value> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a.rs");
        std::fs::write(&file, format!("{LIBRARY}{program}")).unwrap();
        let mut rustc = Command::new("rustc");
        rustc.args(["--edition=2024", "--crate-type=lib", "--emit=metadata", "--error-format=json", "--out-dir"]);
        errors_of(rustc.arg(folder.path()).arg(file)).unwrap()
    }

    #[test]
    fn only_the_growth_of_a_listed_type_is_allowed() {
        for (body, is_allowed) in [
            ("Record { old: 1 };", true),
            ("let lib::Record { old } = record;", true),
            ("match command { Command::Act(_) | Command::Wide { .. } => {} }", true),
            ("Other { old: 1 };", false),
            ("let Other { old } = other;", false),
            ("match command { Command::Act(Act::Old) | Command::Wide { .. } | Command::New => {} }", false),
            ("Command::Wide { old: 1 };", false),
            ("record.removed;", false),
            ("let _: u16 = record.old;", false),
            ("lib::renamed();", false),
        ] {
            let errors = errors_in(&format!("fn f(record: Record, other: Other, command: Command) {{ {body} }}"));
            let [error] = &errors[..] else { panic!("{body}: {errors:?}") };
            assert_eq!(explains(&GROWN, error), is_allowed, "{body}");
            assert!(!explains(&[], error), "{body}");
        }
    }

    #[test]
    fn a_listed_type_exists_and_a_struct_has_a_default() {
        assert_eq!(errors_in(&program_that_needs_defaults(&GROWN)).len(), 0);
        for growth in [Growth::Fields("crate::lib::Other"), Growth::Variants("crate::lib::Missing")] {
            assert_eq!(errors_in(&program_that_needs_defaults(&[growth])).len(), 1);
        }
    }

    #[test]
    fn the_first_section_of_the_changelog_names_each_type() {
        let missing = missing_from_changelog(&GROWN, "# Changelog\n\n## [0.6.0]\n`pb::Record`\n\n## 0.5\n`Command`\n");
        assert!(missing.len() == 1 && missing[0].contains("`Command`"), "{missing:?}");
    }
}
