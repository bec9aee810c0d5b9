//! Checks the links between Markdown pages, as a clone and as the book show them.

use std::collections::BTreeSet;

use super::{Files, Finding};

const SUMMARY: &str = "docs/SUMMARY.md";

/// Every page in these folders belongs to the book.
const BOOK_FOLDERS: [&str; 4] = ["docs/guides/", "docs/users/", "docs/owners/", "docs/operators/"];

struct Link<'a> {
    line: usize,
    /// From the clone's root.
    path: String,
    anchor: &'a str,
}

/// `exists` also knows folders and images.
pub(super) fn check(files: &Files, exists: &dyn Fn(&str) -> bool) -> Vec<Finding> {
    let summary = files.get(SUMMARY).map_or("", String::as_str);
    let book: BTreeSet<String> = links(SUMMARY, summary).map(|link| link.path).collect();
    let is_in_book = |path: &str| book.contains(path) || (path.starts_with("docs/") && !path.ends_with(".md"));
    let mut found = Vec::new();
    for (page, text) in files.iter().filter(|(page, _)| page.ends_with(".md")) {
        if BOOK_FOLDERS.iter().any(|folder| page.starts_with(folder)) && !book.contains(page) {
            found.push(Finding { path: page.clone(), line: 1, message: format!("add this page to {SUMMARY}") });
        }
        for Link { line, path, anchor } in links(page, text) {
            let message = if !exists(&path) {
                format!("there is no file {path}")
            } else if !anchor.is_empty() && !files.get(&path).is_some_and(|target| has_heading(target, anchor)) {
                format!("{path} has no heading #{anchor}")
            } else if book.contains(page) && !is_in_book(&path) {
                format!("the book does not have {path}; name it without a link")
            } else {
                continue;
            };
            found.push(Finding { path: page.clone(), line, message });
        }
    }
    found
}

/// Returns the lines outside blocks of code, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    })
}

/// Returns a page's links to other files of the clone, and to itself.
fn links<'a>(page: &'a str, text: &'a str) -> impl Iterator<Item = Link<'a>> {
    prose(text).flat_map(move |(line, words)| {
        let targets = words.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        targets.filter(|target| !target.contains(':')).map(move |target| {
            let (relative, anchor) = target.split_once('#').unwrap_or((target, ""));
            Link { line, path: resolve(page, relative), anchor }
        })
    })
}

fn resolve(page: &str, relative: &str) -> String {
    if relative.is_empty() {
        return page.to_owned();
    }
    let mut parts = Vec::new();
    for part in page.split('/').chain([".."]).chain(relative.split('/')) {
        if part != ".." || parts.pop().is_none() {
            parts.push(part);
        }
    }
    parts.join("/")
}

fn has_heading(text: &str, anchor: &str) -> bool {
    prose(text).filter(|(_, line)| line.starts_with('#')).any(|(_, line)| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).eq(anchor.chars())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_needs_its_file_its_heading_and_a_place_in_the_book() {
        for (page, target, problem) in [
            ("README.md", "docs/users/a.md#a-jobs---time", ""),
            ("README.md", "https://example.org/b.md", ""),
            ("README.md", "docs/users/a.md#command", "docs/users/a.md has no heading #command"),
            ("README.md", "../README.md", "there is no file ../README.md"),
            ("docs/users/a.md", "#a-jobs---time", ""),
            ("docs/users/a.md", "../../README.md", "the book does not have README.md; name it without a link"),
            ("docs/users/b.md", "a.md", "add this page to docs/SUMMARY.md"),
        ] {
            let pages = [
                (SUMMARY, "- [A](users/a.md)"),
                ("README.md", ""),
                ("docs/users/a.md", "## A job's `--time`\n```\n# command\n[a](b)\n```\n"),
            ];
            let mut files = Files::from(pages.map(|(path, text)| (path.to_owned(), text.to_owned())));
            files.entry(page.to_owned()).or_default().push_str(&format!("See [it]({target})."));
            let found = check(&files, &|path| files.contains_key(path));
            assert_eq!(found.into_iter().map(|finding| finding.message).collect::<String>(), problem, "{target}");
        }
    }
}
