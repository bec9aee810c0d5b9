//! Checks every text file in the repository for forbidden code and text, and says what to use instead.

mod figures;
mod links;
mod manifests;
mod promises;
mod rings;
mod source;
mod test_programs;
mod text;

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, Result, bail};
use gpun_testkit::shell;

use crate::context::Context;

/// A violation of a rule, with its location and a message that says how to fix it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    path: String,
    line: usize,
    message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.message)
    }
}

/// The contents of the clone's text files, by their path relative to its root.
pub(crate) type Files = BTreeMap<String, String>;

/// Reads every file that git knows or would add, and checks all of them.
pub(crate) fn check(context: &Context) -> Result<()> {
    let files = read(context)?;
    let mut findings = run_checks(&files);
    findings.extend(links::check(&files, &|path| context.root.join(path).exists()));
    for finding in &findings {
        println!("tidy: {finding}");
    }
    if findings.is_empty() {
        println!("tidy: {} files are in order", files.len());
        return Ok(());
    }
    bail!("tidy found {} problems", findings.len())
}

fn run_checks(files: &Files) -> Vec<Finding> {
    let mut found: Vec<Finding> = files.iter().flat_map(|(path, text)| source::check(path, text)).collect();
    found.extend(manifests::check(files));
    found.extend(figures::check(files));
    found.extend(rings::check(files));
    found.extend(promises::check(files));
    found.extend(test_programs::check(files));
    for path in files.keys() {
        if is_build_output(path) {
            let message = "this file is build output; remove it with `git rm --cached`".to_owned();
            found.push(Finding { path: path.clone(), line: 1, message });
        }
    }
    found
}

/// Returns whether any folder in the path is named `target`.
fn is_build_output(path: &str) -> bool {
    path.split('/').rev().skip(1).any(|folder| folder == "target")
}

/// Reads the text files that git tracks or would add.
pub(crate) fn read(context: &Context) -> Result<Files> {
    let mut command = std::process::Command::new("git");
    command.current_dir(&context.root).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let list = shell::read(&mut command).context("the tidy check reads the list of files from git")?;
    let mut files = Files::new();
    for path in list.split('\0').filter(|path| !path.is_empty()) {
        let full = context.root.join(path);
        // git still lists a deleted file until the deletion is staged. The target of a link is listed by itself.
        if !full.is_file() || full.is_symlink() {
            continue;
        }
        let bytes = std::fs::read(&full).with_context(|| format!("cannot read {path}"))?;
        // Binary files, such as golden images, are skipped.
        if let Ok(text) = String::from_utf8(bytes) {
            files.insert(path.to_owned(), text);
        }
    }
    Ok(files)
}
