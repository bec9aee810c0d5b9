//! Writes the files that take the place of conda, Poetry, `module` and the shell's profiles in a sealed job.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use super::{activation, modules::Change, selection::CONDA_PROGRAMS};

/// The file with all functions. Login shells read its folder, and `substitutes.sh` names it too.
pub(in crate::job::data) const SETUP_FILE: &str = "/etc/profile.d/gpun-setup.sh";

/// A folder that every image has in its `PATH`.
const PROGRAM_FOLDER: &str = "/usr/local/bin";

const FUNCTIONS: &str = include_str!("substitutes.sh");

/// What the script's lines need in the job. The paths of environments lead through no links.
#[derive(Debug, Default)]
pub(super) struct Substitutes {
    pub uses_conda: bool,
    pub uses_modules: bool,
    pub conda_installations: BTreeSet<PathBuf>,
    pub conda_base: Option<PathBuf>,
    /// The conda environments that are sent, with the names by which the script may call them.
    pub conda_environments: BTreeSet<(String, PathBuf)>,
    pub poetry_environment: Option<PathBuf>,
    /// The place of the real uv or pixi in the job.
    pub real_programs: BTreeMap<String, PathBuf>,
    /// The environment of `uv run` is sent, so uv must not try to update it.
    pub has_uv_environment: bool,
    /// The paths by which the script may call a manager, besides its name.
    pub program_paths: BTreeSet<PathBuf>,
    pub profiles: BTreeSet<PathBuf>,
    /// The changes that each `module` command makes, by its words.
    pub modules: BTreeMap<String, Vec<Change>>,
}

impl Substitutes {
    /// Returns the text of each file by its path. It is empty if the script needs none.
    pub(super) fn files(&self) -> BTreeMap<PathBuf, String> {
        let mut programs: Vec<&str> = self.real_programs.keys().map(String::as_str).collect();
        programs.extend(self.poetry_environment.as_ref().map(|_| "poetry"));
        let mut profiles = self.profiles.clone();
        let mut program_paths = self.program_paths.clone();
        let mut activators = Vec::new();
        if self.uses_conda {
            programs.extend(CONDA_PROGRAMS);
            activators.push(Path::new(PROGRAM_FOLDER).join("activate"));
            // A script may compute these paths, as with `conda info --base`.
            for folder in &self.conda_installations {
                profiles.extend(CONDA_PROGRAMS.map(|name| folder.join(format!("etc/profile.d/{name}.sh"))));
                program_paths.insert(folder.join("bin/conda"));
                activators.push(folder.join("bin/activate"));
            }
        }
        if programs.is_empty() && profiles.is_empty() && !self.uses_modules {
            return BTreeMap::new();
        }

        let source = format!(". {SETUP_FILE}\n");
        let mut files = BTreeMap::from([(SETUP_FILE.into(), self.functions())]);
        files.extend(profiles.into_iter().map(|path| (path, source.clone())));
        files.extend(activators.into_iter().map(|path| (path, format!("{source}gpun_activate \"$@\"\n"))));
        if self.uses_conda {
            files.insert(Path::new(PROGRAM_FOLDER).join("deactivate"), format!("{source}gpun_conda deactivate\n"));
        }
        for name in programs {
            let command = match name {
                "uv" if !self.has_uv_environment => "exec \"$(gpun_program uv)\"".to_owned(),
                _ if CONDA_PROGRAMS.contains(&name) => "gpun_conda".to_owned(),
                _ => format!("gpun_{name}"),
            };
            let text = format!("#!/bin/sh\n{source}{command} \"$@\"\n");
            let paths = program_paths.iter().filter(|path| path.ends_with(name)).cloned();
            files.extend(paths.chain([Path::new(PROGRAM_FOLDER).join(name)]).map(|path| (path, text.clone())));
        }
        files
    }

    fn functions(&self) -> String {
        let print = |path: &Path| format!("printf '%s\\n' {}", quoted(&path.to_string_lossy()));
        let print_if_any = |path: &Option<PathBuf>| path.as_deref().map_or_else(|| ":".to_owned(), print);
        let locations = self.conda_environments.iter().map(|(name, path)| (name.clone(), print(path)));
        let prefixes: BTreeSet<&PathBuf> = self.conda_environments.iter().map(|(_, path)| path).collect();
        let declarations = prefixes.into_iter().flat_map(|prefix| declarations_of(prefix));
        let programs = self.real_programs.iter().map(|(name, path)| (name.clone(), print(path)));
        let modules =
            self.modules.iter().map(|(words, changes)| (words.clone(), changes.iter().map(line_of).collect()));

        let mut text = FUNCTIONS.to_owned();
        text += &case_function("gpun_locate", locations, ":");
        text += &case_function("gpun_declare", declarations, ":");
        text += &case_function("gpun_program", programs, ":");
        text += &case_function("gpun_module", modules, "gpun_unknown_module \"$@\"");
        text += &format!("gpun_conda_base() {{ {}; }}\n", print_if_any(&self.conda_base));
        text += &format!("gpun_poetry_environment() {{ {}; }}\n", print_if_any(&self.poetry_environment));
        if self.uses_conda {
            text += &CONDA_PROGRAMS.map(|name| format!("{name}() {{ gpun_conda \"$@\"; }}\n")).concat();
        }
        if self.uses_modules {
            text += "module() { gpun_module \"$@\"; }\nml() { gpun_module ml \"$@\"; }\n";
        }
        text
    }
}

/// Returns a function that runs the commands of the case which equals its arguments.
fn case_function(name: &str, cases: impl Iterator<Item = (String, String)>, otherwise: &str) -> String {
    let lines: Vec<String> =
        cases.map(|(words, commands)| format!("        {}) {commands} ;;\n", quoted(&words))).collect();
    format!("{name}() {{\n    case \"$*\" in\n{}        *) {otherwise} ;;\n    esac\n}}\n", lines.concat())
}

fn line_of(change: &Change) -> String {
    match change {
        Change::Set(name, value) => format!("export {}\n", quoted(&format!("{name}={value}"))),
        Change::Unset(name) => format!("unset {}\n", quoted(name)),
        Change::Prepend(name, entry) => format!("gpun_prepend {name} {}\n", quoted(entry)),
        Change::Remove(name, entry) => format!("gpun_remove {name} {}\n", quoted(entry)),
    }
}

/// Returns the cases that set and unset the variables which a conda environment declares.
fn declarations_of(prefix: &Path) -> [(String, String); 2] {
    let declared = activation::declared_variables(prefix);
    let sets = declared.iter().map(|(name, value)| line_of(&Change::Set(name.clone(), value.clone()))).collect();
    let unsets = declared.into_keys().map(|name| line_of(&Change::Unset(name))).collect();
    [(format!("{} export", prefix.display()), sets), (format!("{} unset", prefix.display()), unsets)]
}

pub(in crate::job::data) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
