//! Linters for what is not Rust: shellcheck for shell scripts, ruff and mypy for Python, cppcheck for C, and Biome and
//! TypeScript for the dashboard.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::context::{self, Context};
use crate::{clients, tidy};

const PYTHON_TOOLS: [&str; 2] = ["ruff==0.17.8", "mypy==2.5.0"];

const DASHBOARD: &str = "gpunctld/web";

/// Test data, and scripts that are older than the linters. No new script belongs here.
const EXEMPT: &[&str] = &[
    "fuzz/corpus/",
    "e2e/clients/run_apps.py",
    "e2e/clients/save_itself.py",
    "e2e/clients/scale_workers.py",
    "e2e/clients/submit_functions.py",
    "e2e/clients/submit_scripts.py",
    "e2e/src/clock.c",
    "e2e/patterns/record",
    "e2e/patterns/scripts.sh",
    "examples/hello.sbatch",
    "examples/torchrun.sbatch",
    "packaging/install-criu",
    "packaging/try-package",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Language {
    Shell,
    Python,
    C,
}

/// Lints every script of the clone.
pub fn check(context: &Context) -> Result<()> {
    let files = tidy::read(context)?;
    let written_in = |wanted| -> Vec<&String> {
        files.iter().filter(|(path, text)| language(path, text) == Some(wanted)).map(|(path, _)| path).collect()
    };
    let (shell, python) = (written_in(Language::Shell), written_in(Language::Python));
    let run = |program: PathBuf, options: &[&str], files: &[&String]| {
        context::run(Command::new(program).current_dir(&context.root).args(options).args(files))
    };
    run("shellcheck".into(), &[], &shell)?;
    let c = written_in(Language::C);
    run("cppcheck".into(), &["--quiet", "--enable=warning,portability", "--error-exitcode=1", "-DWORLD=\"/\""], &c)?;
    if !python.is_empty() {
        let tools = python_tools(context)?;
        run(tools.join("ruff"), &["check", "--no-cache"], &python)?;
        run(tools.join("mypy"), &["--strict", "--scripts-are-modules", "--cache-dir=/dev/null"], &python)?;
    }
    let tools = dashboard_tools(context)?;
    for (program, options) in [("biome", &["ci", "--error-on-warnings"][..]), ("tsc", &[])] {
        context::run(Command::new(tools.join(program)).current_dir(context.root.join(DASHBOARD)).args(options))?;
    }
    println!("scripts: {} in shell, {} in Python, {} in C", shell.len(), python.len(), c.len());
    Ok(())
}

/// By the file's extension or its interpreter.
fn language(path: &str, text: &str) -> Option<Language> {
    if EXEMPT.iter().any(|exempt| path == *exempt || (exempt.ends_with('/') && path.starts_with(exempt))) {
        return None;
    }
    let interpreter = text.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
    let extension = path.rsplit_once('.').map(|(_, extension)| extension);
    extension.into_iter().chain(interpreter.split(['/', ' '])).find_map(|word| match word {
        "sh" | "bash" => Some(Language::Shell),
        "py" | "python" | "python3" => Some(Language::Python),
        "c" => Some(Language::C),
        _ => None,
    })
}

/// The folder with ruff and mypy, installed into the cache at their first use.
fn python_tools(context: &Context) -> Result<PathBuf> {
    let environment = context.cache.join("python-linters");
    let bin = environment.join("bin");
    if !bin.join("pip").is_file() {
        context::run(Command::new(clients::PYTHON).args(["-m", "venv"]).arg(&environment))?;
    }
    context::run(Command::new(bin.join("pip")).args(["install", "--quiet", "--no-input"]).args(PYTHON_TOOLS))?;
    Ok(bin)
}

/// The folder with Biome and TypeScript, installed into the cache whenever their pins have changed.
fn dashboard_tools(context: &Context) -> Result<PathBuf> {
    let (source, folder) = (context.root.join(DASHBOARD), context.cache.join("dashboard-linters"));
    let (pins, stamp) = (fs::read(source.join("package-lock.json"))?, folder.join("installed"));
    if fs::read(&stamp).ok().as_ref() != Some(&pins) {
        fs::create_dir_all(&folder)?;
        for name in ["package.json", "package-lock.json"] {
            fs::copy(source.join(name), folder.join(name))?;
        }
        context::run(Command::new("npm").current_dir(&folder).args([
            "ci",
            "--ignore-scripts",
            "--no-audit",
            "--no-fund",
        ]))?;
        fs::write(stamp, pins)?;
    }
    Ok(folder.join("node_modules/.bin"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_known_by_extension_or_interpreter() {
        for (path, text, right) in [
            ("a/new.py", "import os\n", Some(Language::Python)),
            ("a/tool", "#!/usr/bin/env python3\n", Some(Language::Python)),
            ("a/double.c", "", Some(Language::C)),
            ("a/lib.sh", "", Some(Language::Shell)),
            (".ci/run", "#!/bin/bash -e\r\n", Some(Language::Shell)),
            ("e2e/patterns/record-more", "#!/bin/sh\n", Some(Language::Shell)),
            ("e2e/patterns/record", "#!/usr/bin/env python3\n", None),
            ("fuzz/corpus/directive/crlf", "#!/bin/sh\n", None),
            ("src/lib.rs", "#![allow(unused)]\n", None),
        ] {
            assert_eq!(language(path, text), right, "{path}");
        }
    }
}
