//! Generates the manual pages from the tables of options, fields and keys, and from prose.
//!
//! `gpun man DIR` writes the pages. A test checks that those in the repository's `man/` are up to date.

#[cfg(test)]
mod check;
mod cluster_keys;
mod commands;
mod keys;
mod login_keys;
mod own;
mod preset_keys;
mod roff;
mod slurm_options;
pub(crate) mod support;

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::Context;
use gpun_compat::option::{Flag, Support, Takes};

use crate::catalog::Catalog;
use roff::Page;

/// Returns every page as its path below the manual's folder and its text, sorted by path.
pub(crate) fn pages(catalog: &Catalog) -> Vec<(String, String)> {
    let mut pages: Vec<Page> = commands::COMMANDS.iter().map(|prose| commands::page(prose, catalog)).collect();
    pages.extend(own::pages(catalog));
    pages.extend(keys::pages());
    let mut files: Vec<_> = pages.into_iter().map(|page| (page.file(), page.finish())).collect();
    files.sort();
    files
}

/// Writes the pages that are missing from `dir` or out of date, and returns the relative paths of all pages.
pub(crate) fn write(dir: &Path, catalog: &Catalog) -> anyhow::Result<Vec<String>> {
    let mut files = Vec::new();
    for (name, text) in pages(catalog) {
        let file = dir.join(&name);
        let is_up_to_date = fs::read(&file).is_ok_and(|existing| existing == text.as_bytes());
        if !is_up_to_date {
            let folder = file.parent().unwrap_or(dir);
            fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
            fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        }
        files.push(name);
    }
    Ok(files)
}

/// Adds the OPTIONS section for an option table.
fn add_options(page: &mut Page, flags: &[&Flag]) {
    page.heading("OPTIONS");
    for flag in flags {
        page.item(&option_term(flag), &option_description(flag));
    }
}

/// Adds the environment variables that set options of `program` to the current section.
fn add_option_variables(page: &mut Page, program: &str, flags: &[&Flag]) {
    let mut options_by_variable: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for flag in flags.iter().filter(|flag| !matches!(flag.support, Support::Refused(_))) {
        for variable in flag.env {
            options_by_variable.entry(variable).or_default().push(format!("`{}`", flag.dashed()));
        }
    }
    if options_by_variable.is_empty() {
        return;
    }
    page.text(&format!(
        "These set options of `{program}`; the command line overrides them. For an option without a value, any text \
         turns it on, even an empty one."
    ));
    for (variable, options) in options_by_variable {
        page.item(&format!("`{variable}`"), &format!("as {}", options.join(" and ")));
    }
}

/// Formats an option's short name, long name and value for the head of its entry.
fn option_term(flag: &Flag) -> String {
    let short = flag.short.map_or_else(String::new, |letter| format!("`-{letter}`, "));
    let value = match flag.takes {
        Takes::Nothing => String::new(),
        Takes::Value(name) => format!("={name}"),
        Takes::Optional(name) | Takes::Perhaps(name) => format!("[={name}]"),
    };
    format!("{short}`{}`{value}", flag.dashed())
}

/// Describes what an option does, whether it is supported, and which variables set it.
fn option_description(flag: &Flag) -> String {
    let mut text = help_as_sentence(flag.help);
    match flag.support {
        Support::Done => {}
        Support::Harmless(reason) => text.push_str(&format!(" Accepted, but has no effect: {reason}.")),
        Support::Refused(reason) => text.push_str(&format!(" Refused: {reason}.")),
    }
    if !flag.man.is_empty() {
        text.push(' ');
        text.push_str(flag.man);
    }
    if !flag.env.is_empty() && !matches!(flag.support, Support::Refused(_)) {
        let names: Vec<String> = flag.env.iter().map(|name| format!("`{name}`")).collect();
        text.push_str(&format!(" Environment: {}.", names.join(", else ")));
    }
    text
}

/// Turns an option's line of `--help` into a sentence without bold words.
fn help_as_sentence(help: &str) -> String {
    format!("{}.", capitalize(help).trim_end_matches('.')).replace('`', "")
}

fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    match chars.next() {
        Some(first) => first.to_uppercase().chain(chars).collect(),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use super::*;
    use crate::command::catalog;

    fn root() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
    }

    #[test]
    fn pages_have_no_fault() {
        for (file, text) in pages(&catalog()) {
            assert_eq!(check::faults(&text), Vec::<String>::new(), "{file}");
        }
    }

    #[test]
    fn the_pages_in_the_repository_are_these() {
        let folder = root().join("man");
        let expected = pages(&catalog());
        for (file, text) in &expected {
            let actual = std::fs::read_to_string(folder.join(file)).unwrap_or_default();
            assert!(actual == *text, "man/{file} is not what the tables say: run `cargo xtask man`");
        }
        for section in ["man1", "man5", "man8"] {
            for entry in std::fs::read_dir(folder.join(section)).unwrap() {
                let name = format!("{section}/{}", entry.unwrap().file_name().to_string_lossy());
                assert!(expected.iter().any(|(file, _)| *file == name), "man/{name} belongs to nothing: remove it");
            }
        }
    }

    #[test]
    fn the_list_in_the_documentation_is_this() {
        let file = root().join("docs/users/options.md");
        let actual = std::fs::read_to_string(&file).unwrap();
        let expected = support::replace_in(&actual, &catalog()).unwrap();
        assert!(actual == expected, "docs/users/options.md is not what the tables say: run `cargo xtask man`");
    }

    #[test]
    fn every_command_has_a_page_and_what_a_page_names_is_there() {
        let pages = pages(&catalog());
        let has =
            |name: &str, section: u8| pages.iter().any(|(file, _)| *file == format!("man{section}/{name}.{section}"));
        for name in crate::command::SLURM_NAMES {
            assert!(has(name, 1), "{name}");
        }
        for command in catalog().gpun.get_subcommands() {
            assert!(has(&format!("gpun-{command}"), 1), "{command}");
        }
        for (file, text) in &pages {
            let see = text.split(".SH SEE ALSO\n").nth(1).unwrap_or_else(|| panic!("{file} has no SEE ALSO"));
            for word in see.replace("\\fB", "").replace("\\fR", "").replace("\\-", "-").split([',', '\n']) {
                let Some((name, section)) = word.trim().strip_suffix(')').and_then(|word| word.split_once('(')) else {
                    assert!(word.trim().is_empty(), "{file}: {word}");
                    continue;
                };
                assert!(has(name, section.parse().unwrap()), "{file} names {word}");
            }
        }
    }

    #[test]
    fn an_option_says_all_of_itself() {
        let flag = |support, env| Flag {
            long: "mem",
            short: Some('m'),
            takes: Takes::Optional("size"),
            env,
            help: "how `much`",
            man: "More.",
            support,
        };
        assert_eq!(option_term(&flag(Support::Done, &[])), "`-m`, `--mem`[=size]");
        for (support, env, text) in [
            (Support::Done, &["A", "B"][..], "How much. More. Environment: `A`, else `B`."),
            (Support::Harmless("always so"), &[][..], "How much. Accepted, but has no effect: always so. More."),
            (Support::Refused("leave it out"), &["A"][..], "How much. Refused: leave it out. More."),
        ] {
            assert_eq!(option_description(&flag(support, env)), text);
        }
    }

    #[test]
    fn pages_are_written_once_and_mended() {
        use std::os::unix::fs::MetadataExt;
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("share/man");
        let files = write(&dir, &catalog()).unwrap();
        let page = dir.join("man1/sbatch.1");
        let untouched = fs::metadata(dir.join("man1/squeue.1")).unwrap().mtime_nsec();
        fs::write(&page, "old").unwrap();
        assert_eq!(write(&dir, &catalog()).unwrap(), files);
        assert!(fs::read_to_string(&page).unwrap().contains(".SH OPTIONS"));
        assert_eq!(fs::metadata(dir.join("man1/squeue.1")).unwrap().mtime_nsec(), untouched);
    }
}
