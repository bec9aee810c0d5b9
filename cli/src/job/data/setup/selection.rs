//! Recognises the commands with which a script selects its software.

use super::shell::{file_name, is_known};

pub(super) const CONDA_PROGRAMS: [&str; 3] = ["conda", "mamba", "micromamba"];

/// The files that only prepare a shell for its user, and so for the commands of the managers.
const PROFILES: [&str; 12] = [
    ".bashrc",
    ".bash_profile",
    ".profile",
    ".zshrc",
    "bashrc",
    "bash.bashrc",
    ".local/bin/env",
    "init/bash",
    "init/profile",
    "init/sh",
    "init/zsh",
    "etc/profile",
];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Selection<'a> {
    /// A file of a shell's or a manager's own is sourced.
    Profile(&'a str),
    /// A conda environment by its name or path. `installation` is the folder of the conda that the script names.
    Conda {
        name: &'a str,
        installation: Option<&'a str>,
    },
    /// `conda deactivate` or a venv's `deactivate`.
    Deactivation,
    /// A command that needs the real conda, such as `conda list`.
    RealConda {
        installation: Option<&'a str>,
        installs: bool,
    },
    /// A command that only prepares the shell for conda.
    CondaHook {
        installation: Option<&'a str>,
    },
    /// `source FOLDER/bin/activate` without an argument.
    Folder(&'a str),
    /// A file such as `.env` is sourced, which never travels.
    SecretsFile(&'a str),
    /// Any other file is sourced.
    OtherFile(&'a str),
    /// This and the next three have the words after the program.
    Uv(&'a [String]),
    Poetry(&'a [String]),
    Pixi(&'a [String]),
    Git(&'a [String]),
    /// The words after `module`.
    Module(Vec<String>),
    /// The script makes an environment itself, at this path or of this name.
    Creation(&'a str),
    /// The script installs packages.
    Installation,
    /// Any other command.
    Program(&'a str),
}

pub(super) fn classify(command: &[String]) -> Selection<'_> {
    let words: Vec<&str> = command.iter().map(String::as_str).collect();
    let (program, args) = words.split_first().map_or(("", &[][..]), |(program, args)| (*program, args));
    let after_verb = command.get(2..).unwrap_or_default();
    match (file_name(program), args) {
        ("deactivate", _) | ("source" | ".", ["deactivate"]) => Selection::Deactivation,
        ("source" | ".", [file, args @ ..]) => sourced(file, args),
        (name, _) if CONDA_PROGRAMS.contains(&name) => conda_command(program, args, after_verb),
        ("uv", _) => Selection::Uv(&command[1..]),
        ("virtualenv", args) | (_, ["-m", "venv" | "virtualenv", args @ ..]) => {
            Selection::Creation(last_operand(args).unwrap_or_default())
        }
        ("pip" | "pip3", ["install", ..]) | (_, ["-m", "pip", "install", ..]) => Selection::Installation,
        ("poetry", _) => Selection::Poetry(&command[1..]),
        ("pixi", _) => Selection::Pixi(&command[1..]),
        ("git", _) => Selection::Git(&command[1..]),
        ("module", _) => Selection::Module(command[1..].to_vec()),
        ("ml", _) => Selection::Module(command.to_vec()),
        _ => Selection::Program(program),
    }
}

fn sourced<'a>(file: &'a str, args: &[&'a str]) -> Selection<'a> {
    let folder = file.strip_suffix("/bin/activate").or((file == "bin/activate").then_some("."));
    match (folder, args.first()) {
        (Some(folder), None) => Selection::Folder(folder),
        (Some(folder), Some(name)) => Selection::Conda { name, installation: Some(folder).filter(|at| is_known(at)) },
        (None, name) if file == "activate" => Selection::Conda { name: name.unwrap_or(&"base"), installation: None },
        _ if file_name(file) == ".env" => Selection::SecretsFile(file),
        _ if is_profile(file) => Selection::Profile(file),
        _ => Selection::OtherFile(file),
    }
}

fn is_profile(file: &str) -> bool {
    file.contains("/etc/profile.d/") || PROFILES.iter().any(|name| std::path::Path::new(file).ends_with(name))
}

fn conda_command<'a>(program: &'a str, args: &[&'a str], after_verb: &'a [String]) -> Selection<'a> {
    let folder = program.rsplit_once('/').map(|(folder, _)| folder).filter(|folder| is_known(folder));
    let installation = folder.and_then(|folder| folder.strip_suffix("/bin").or(folder.strip_suffix("/condabin")));
    let named = option_value(after_verb, &["-n", "--name", "-p", "--prefix"]);
    match args {
        ["activate", rest @ ..] => Selection::Conda { name: last_operand(rest).unwrap_or("base"), installation },
        ["create", ..] | ["env", "create", ..] => Selection::Creation(named.unwrap_or_default()),
        ["run", ..] if let Some(name) = named => Selection::Conda { name, installation },
        ["deactivate", ..] => Selection::Deactivation,
        [] | ["init" | "config" | "run", ..] | ["info", "--base"] => Selection::CondaHook { installation },
        [verb, ..] if verb.starts_with("shell") => Selection::CondaHook { installation },
        _ => Selection::RealConda { installation, installs: args.contains(&"install") || args.contains(&"update") },
    }
}

pub(super) fn last_operand<'a>(args: &[&'a str]) -> Option<&'a str> {
    args.iter().rfind(|word| !word.starts_with(|first: char| first == '-' || first.is_ascii_digit())).copied()
}

/// Returns the value of a manager's option. The options of the program that it runs do not count.
pub(super) fn option_value<'a>(args: &'a [String], names: &[&str]) -> Option<&'a str> {
    own_options(args).into_iter().find(|(name, _)| names.contains(name)).and_then(|(_, value)| value)
}

/// The options of conda, uv, Poetry and pixi that take a value.
const OPTIONS_WITH_VALUE: &str = "-C -P -e -n -p -r --cwd --directory --env-file --environment --extra --group \
                                  --manifest-path --name --package --prefix --project --python --root-prefix --with";

/// Returns the options before the program that a manager runs.
pub(super) fn own_options(args: &[String]) -> Vec<(&str, Option<&str>)> {
    let mut options = Vec::new();
    let mut words = args.iter().map(String::as_str);
    while let Some(word) = words.next() {
        match word.split_once('=') {
            _ if ["run", "sync", "install", "shell-hook"].contains(&word) => {}
            _ if !word.starts_with('-') => break,
            Some((name, value)) => options.push((name, Some(value))),
            None if OPTIONS_WITH_VALUE.split(' ').any(|name| name == word) => options.push((word, words.next())),
            None => options.push((word, None)),
        }
    }
    options
}
