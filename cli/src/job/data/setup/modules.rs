//! Asks Lmod or Environment Modules what a script's `module` commands do to its variables.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    process::Command,
};

use super::{managers::ask, variables};
use crate::job::{data::paths::is_left_to_the_image, login};

/// The variables that name the program behind `module`.
const PROGRAM_VARIABLES: [&str; 2] = ["LMOD_CMD", "MODULES_CMD"];

/// Runs the program in `$0`, applies the commands that it prints, and prints the resulting variables.
const APPLY: &str = r#"commands=$("$0" bash "$@") && eval "$commands" >&2 && exec env -0"#;

/// The search paths whose folders hold a module's software.
const SOFTWARE_PATHS: [&str; 4] = ["PATH", "LD_LIBRARY_PATH", "LIBRARY_PATH", "PYTHONPATH"];

/// The variable that lists the loaded modules, like a search path.
const LOADED: &str = "LOADEDMODULES";

const VERBS_OF_ML: [&str; 14] = [
    "load", "add", "unload", "rm", "purge", "use", "unuse", "swap", "switch", "list", "reset", "restore", "av", "avail",
];

/// A change to a variable.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    Set(String, String),
    Unset(String),
    /// This and the next concern one entry of a search path.
    Prepend(String, String),
    Remove(String, String),
}

/// A shell in which no module was loaded, and to which the script's commands are applied in turn.
pub(super) struct ModuleShell {
    program: String,
    variables: BTreeMap<String, String>,
}

impl ModuleShell {
    /// Returns `None` if the caller has no modules.
    pub(super) fn new(of_caller: &BTreeMap<String, String>) -> Option<Self> {
        let program = PROGRAM_VARIABLES.iter().find_map(|name| of_caller.get(*name))?.clone();
        let mut variables = of_caller.clone();
        variables.retain(|name, _| {
            ["HOME", "USER", "MODULEPATH", "MODULESHOME"].contains(&name.as_str())
                || (["LMOD_", "MODULES_"].iter().any(|prefix| name.starts_with(prefix)) && !name.contains("FAMILY"))
        });
        variables.insert("PATH".to_owned(), "/usr/bin:/bin".to_owned());
        Some(Self { program, variables })
    }

    /// Returns the changes that `module WORDS` makes, or `None` if it fails.
    pub(super) fn run(&mut self, words: &[String]) -> io::Result<Option<Vec<Change>>> {
        let args = match words {
            [first, rest @ ..] if first == "ml" => arguments_of_ml(rest),
            _ => words.to_vec(),
        };
        let mut command = Command::new("bash");
        let answer = ask(command.env_clear().envs(&self.variables).args(["-c", APPLY, &self.program]).args(args))?;
        if answer.code != Some(0) {
            return Ok(None);
        }
        let after = super::as_text(login::split(&answer.output));
        let found = changes(&self.variables, &after);
        self.variables = after;
        Ok(Some(found))
    }
}

fn arguments_of_ml(words: &[String]) -> Vec<String> {
    match words.iter().find(|word| !word.starts_with("--")) {
        Some(verb) if VERBS_OF_ML.contains(&verb.as_str()) => words.to_vec(),
        Some(_) => [&["load".to_owned()], words].concat(),
        None => vec!["list".to_owned()],
    }
}

fn changes(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> Vec<Change> {
    let mut found = Vec::new();
    for name in after.keys().chain(before.keys().filter(|name| !after.contains_key(*name))) {
        let (old, new) = (before.get(name), after.get(name));
        let is_name = name.chars().all(|sign| sign.is_ascii_alphanumeric() || sign == '_');
        let is_needed = SOFTWARE_PATHS.contains(&name.as_str()) || name == LOADED;
        if old == new || !is_name || (variables::belongs_to_machine(name) && !is_needed) {
            continue;
        }
        if name.ends_with("PATH") || name == LOADED {
            let [old, new] = [old, new].map(|list| list.map_or(Vec::new(), |list| list.split(':').collect()));
            let (gone, added) = (old.iter().filter(|at| !new.contains(at)), new.iter().filter(|at| !old.contains(at)));
            found.extend(gone.map(|entry| Change::Remove(name.clone(), (*entry).to_owned())));
            found.extend(added.rev().map(|entry| Change::Prepend(name.clone(), (*entry).to_owned())));
        } else {
            found.push(new.map_or_else(|| Change::Unset(name.clone()), |new| Change::Set(name.clone(), new.clone())));
        }
    }
    found
}

/// Returns the folder with the software that a change makes available, unless that is the system's.
pub(super) fn software_folder(change: &Change) -> Option<PathBuf> {
    let Change::Prepend(name, entry) = change else { return None };
    let entry = Path::new(entry);
    if !SOFTWARE_PATHS.contains(&name.as_str()) || !entry.is_absolute() || !entry.is_dir() {
        return None;
    }
    let usual_part =
        entry.ancestors().find(|part| ["bin", "condabin", "lib", "lib64"].iter().any(|to| part.ends_with(to)));
    let folder = usual_part.and_then(Path::parent).unwrap_or(entry);
    let is_in_usr_local = folder.parent() == Some(Path::new("/usr/local")) && usual_part.is_some();
    (is_in_usr_local || !is_left_to_the_image(entry)).then(|| folder.to_owned())
}
