//! Runs the linters for languages other than Rust: shellcheck for shell scripts, ruff and mypy for Python, cppcheck for
//! C, and Biome and TypeScript for the dashboard. It also runs pytest, which is installed with the Python linters.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use gpun_testkit::shell;

use crate::context::Context;
use crate::{clients, tidy};

const PYTHON_TOOLS: [&str; 3] = ["ruff==0.17.8", "mypy==2.5.0", "pytest==9.2.0"];

/// The tests of the Python package. They have no type annotations, so mypy does not check them.
const PYTHON_TESTS_DIR: &str = "python/tests/";

const DASHBOARD_DIR: &str = "gpunctld/web";

/// Files that are not linted: test data, and scripts that are older than the linters. Do not add new scripts. An entry
/// that ends with `/` exempts a whole folder.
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
pub(crate) fn check(context: &Context) -> Result<()> {
    let files = tidy::read(context)?;

    let shell_files = paths_in_language(&files, Language::Shell);
    run_linter(context, Path::new("shellcheck"), &[], &shell_files)?;

    let c_files = paths_in_language(&files, Language::C);
    let cppcheck_options = ["--quiet", "--enable=warning,portability", "--error-exitcode=1"];
    run_linter(context, Path::new("cppcheck"), &cppcheck_options, &c_files)?;

    let python_files = paths_in_language(&files, Language::Python);
    if !python_files.is_empty() {
        let tools = install_python_tools(context)?;
        run_linter(context, &tools.join("ruff"), &["check", "--no-cache"], &python_files)?;
        let mypy_options = ["--strict", "--scripts-are-modules", "--cache-dir=/dev/null"];
        let typed_files: Vec<&str> =
            python_files.iter().copied().filter(|path| !path.starts_with(PYTHON_TESTS_DIR)).collect();
        run_linter(context, &tools.join("mypy"), &mypy_options, &typed_files)?;
    }

    lint_dashboard(context)?;
    println!("scripts: {} in shell, {} in Python, {} in C", shell_files.len(), python_files.len(), c_files.len());
    Ok(())
}

/// Runs the tests of the Python package, which need no PyTorch.
pub(crate) fn test_python_package(context: &Context) -> Result<()> {
    let mut command = Command::new(install_python_tools(context)?.join("pytest"));
    command.current_dir(&context.root).env("PYTHONDONTWRITEBYTECODE", "1");
    let cache = context.target.join("pytest");
    command.args(["--quiet", "--cache-clear", "-o", &format!("cache_dir={}", cache.display()), PYTHON_TESTS_DIR]);
    // The run's summary names the failed tests, because their output is far above it.
    shell::run(&mut command).map_err(|error| match fs::read_to_string(cache.join("v/cache/lastfailed")) {
        Ok(failed) => error.context(failed.replace(": true", "")),
        Err(_) => error,
    })
}

fn run_linter(context: &Context, program: &Path, options: &[&str], files: &[&str]) -> Result<()> {
    shell::run(Command::new(program).current_dir(&context.root).args(options).args(files))
}

fn lint_dashboard(context: &Context) -> Result<()> {
    let tools = install_dashboard_tools(context)?;
    let dashboard = context.root.join(DASHBOARD_DIR);
    shell::run(Command::new(tools.join("biome")).current_dir(&dashboard).args(["ci", "--error-on-warnings"]))?;
    shell::run(Command::new(tools.join("tsc")).current_dir(&dashboard))
}

fn paths_in_language(files: &tidy::Files, wanted: Language) -> Vec<&str> {
    let matching = files.iter().filter(|(path, text)| language(path, text) == Some(wanted));
    matching.map(|(path, _)| path.as_str()).collect()
}

/// Returns a file's language, judged by its extension and then by its `#!` line. Returns `None` for exempt files.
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

/// Installs ruff, mypy and pytest into the cache if necessary, and returns the folder that contains them.
fn install_python_tools(context: &Context) -> Result<PathBuf> {
    let environment = context.cache.join("python-linters");
    let bin = environment.join("bin");
    if !bin.join("pip").is_file() {
        shell::run(Command::new(clients::PYTHON).args(["-m", "venv"]).arg(&environment))?;
    }
    shell::run(Command::new(bin.join("pip")).args(["install", "--quiet", "--no-input"]).args(PYTHON_TOOLS))?;
    Ok(bin)
}

/// Installs Biome, TypeScript and axe-core into the cache if their pins have changed. Returns the folder of programs.
pub(crate) fn install_dashboard_tools(context: &Context) -> Result<PathBuf> {
    let source = context.root.join(DASHBOARD_DIR);
    let folder = context.cache.join("dashboard-linters");
    let pins = fs::read(source.join("package-lock.json"))?;
    let stamp = folder.join("installed");
    if fs::read(&stamp).ok().as_ref() != Some(&pins) {
        fs::create_dir_all(&folder)?;
        for name in ["package.json", "package-lock.json"] {
            fs::copy(source.join(name), folder.join(name))?;
        }
        shell::run(Command::new("npm").current_dir(&folder).args([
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
        for (path, text, expected) in [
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
            assert_eq!(language(path, text), expected, "{path}");
        }
    }
}
