//! Finds the software and the variables that a script selects, so that its lines succeed in a sealed job (ADR 0071).
//!
//! The script is read, and the managers are asked. None of the user's lines runs here.

mod activation;
mod finder;
mod managers;
mod modules;
mod selection;
mod shell;
mod substitutes;
#[cfg(test)]
mod tests;
mod variables;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use gpun_compat::submit::project::EnvironmentRequest;
use gpun_depot::git_index::repository_top;

pub(super) use self::substitutes::{SETUP_FILE, quoted};
use self::{
    managers::Managers,
    shell::{Command, Start, UNKNOWN, is_known},
    substitutes::Substitutes,
};
use super::{
    Submitter,
    paths::normalized,
    python::{self, Environment},
    script::only_writes,
};
use crate::job::login::Variables;

/// Each of a script's variables is compared with all its words.
const RESOLVED_VALUES_MAX: usize = 200;

/// The value of `--env` that leaves the script's software to the job's image.
const NO_ENVIRONMENT: &str = "none";

pub(crate) const OVERRIDE_ADVICE: &str = "--env=none submits the job without the software that its script selects";

/// A script, and the options that decide what is looked for in it.
#[derive(Default)]
pub(crate) struct Script<'a> {
    pub text: &'a str,
    pub args: &'a [String],
    /// The user has chosen an image, which may have the software.
    pub has_image: bool,
}

/// What a job needs for the lines of its script that set it up.
#[derive(Debug, Default)]
pub(super) struct Setup {
    /// The one of `--env` comes first.
    pub environments: Vec<Environment>,
    /// An environment that the script selects, and that is left to the job's image.
    pub unsent_environment: Option<PathBuf>,
    /// The folders of modules and of managers.
    pub folders: BTreeSet<PathBuf>,
    pub secrets_files: Vec<SecretsFile>,
    /// The script's commands and variables as lines of a shell, as far as their values are known.
    pub resolved_lines: String,
    /// The words of the commands that may read files, as paths.
    pub named_paths: BTreeSet<PathBuf>,
    /// The programs that the script calls by a path.
    pub programs: BTreeSet<PathBuf>,
    /// The job gets the substitute of git, if it has a repository.
    pub wants_git: bool,
    /// The script runs the Python of this machine's system.
    uses_system_python: bool,
    /// The environment that is active when the script starts: that of `--env`, or the caller's if the script uses it.
    pub active: Option<PathBuf>,
    /// The programs that the script finds here by the caller's `PATH`, outside the system and its software.
    pub other_programs: BTreeSet<PathBuf>,
    /// The caller's variables that the script uses, and that cannot be secrets.
    pub variables: BTreeMap<String, String>,
    /// The names of the others that it uses.
    withheld_variables: Vec<String>,
    /// The values that the script gives its variables, as far as they are known.
    pub assigned: BTreeMap<String, String>,
    pub warnings: Vec<String>,
    substitutes: Substitutes,
}

/// A `.env` file that the script sources, or the workspace's own.
#[derive(Debug)]
pub(super) struct SecretsFile {
    pub path: PathBuf,
    /// The script can do without the line.
    pub is_guarded: bool,
    /// No option has told that the job is to be submitted anyway.
    pub may_refuse: bool,
}

pub(super) fn is_users_secret(name: &str) -> bool {
    variables::suggests_secret(name) && !variables::belongs_to_machine(name) && name != "XAUTHORITY"
}

/// Returns the names of the variables that a file of the shell sets.
pub(super) fn assigned_names(file: &Path) -> Vec<String> {
    activation::assignments_in(file).into_keys().collect()
}

impl Setup {
    pub(super) fn find(
        request: Option<&EnvironmentRequest>,
        script: &Script<'_>,
        submitter: &Submitter,
    ) -> anyhow::Result<Self> {
        let mut variables = submitter.variables.clone();
        variables.insert("HOME".to_owned(), submitter.home.to_string_lossy().into_owned());
        let read_file = |path: &Path| submitter.read_script(path);
        let start = Start {
            folder: &submitter.workspace,
            repository: repository_top(&submitter.workspace),
            args: script.args,
            variables: &variables,
            read_file: &read_file,
        };
        let mut reading = shell::read(script.text, &start);

        let mut setup = Self::default();
        setup.choose_variables(&reading.used, submitter);
        // A search path is of use even if some of its entries are unknown.
        reading.assigned.retain(|name, value| is_known(value) || name == "PATH");
        variables.extend(reading.assigned.iter().map(|(name, value)| (name.clone(), value.replace(UNKNOWN, ""))));
        setup.assigned = std::mem::take(&mut reading.assigned);
        let arguments = reading.commands.iter().filter(|command| !only_writes(&command.words));
        setup.named_paths = arguments
            .flat_map(|command| command.words.iter().map(|word| normalized(&command.folder.join(word))))
            .collect();
        let called = reading.commands.iter().filter(|command| command.words[0].contains('/'));
        setup.programs = called.map(|command| normalized(&command.folder.join(&command.words[0]))).collect();
        setup.resolved_lines = setup.resolve(&reading.commands);
        if request != Some(&EnvironmentRequest::Named(NO_ENVIRONMENT.to_owned())) {
            let managers = Managers { submitter, variables, named_installations: Vec::new() };
            setup = finder::find_software(setup, request, script, managers, &reading)?;
        }
        let path = submitter.workspace.join(".env");
        if reading.mentions_dotenv && setup.secrets_files.is_empty() && path.is_file() {
            setup.secrets_files.push(SecretsFile { path, is_guarded: true, may_refuse: false });
        }
        Ok(setup)
    }

    fn resolve(&self, commands: &[Command]) -> String {
        let own = self.assigned.iter().chain(&self.variables).filter(|(name, _)| !variables::belongs_to_machine(name));
        let values: Vec<&String> = own.map(|(_, value)| value).filter(|value| is_known(value)).collect();
        let words = || commands.iter().flat_map(|command| &command.words).chain(values.iter().copied());
        // A variable such as `SCRATCH` only begins the paths that the script uses.
        let is_whole =
            |value: &&&String| value.starts_with('/') && !words().any(|word| word.contains(&format!("{value}/")));
        let lines =
            values.iter().take(RESOLVED_VALUES_MAX).filter(is_whole).map(|value| format!(": {}\n", quoted(value)));
        let known = |command: &Command| {
            command.words.iter().filter(|word| is_known(word)).map(|word| quoted(word) + " ").collect::<String>() + "\n"
        };
        lines.chain(commands.iter().map(known)).collect()
    }

    pub(super) fn software_folders(&self) -> impl Iterator<Item = &PathBuf> {
        self.environments.iter().map(|environment| &environment.path).chain(&self.folders)
    }

    /// Returns the folders in `~/.local` from which the script's Pythons import packages here.
    pub(super) fn user_packages(&self, submitter: &Submitter) -> BTreeSet<PathBuf> {
        if [&self.assigned, &submitter.variables].iter().any(|variables| variables.contains_key("PYTHONNOUSERSITE")) {
            return BTreeSet::new();
        }
        let own = self.environments.iter().filter(|sent| sent.sees_user_packages()).map(|sent| sent.path.as_path());
        let prefixes = own.chain(self.uses_system_python.then_some(Path::new("/usr")));
        prefixes.filter_map(|prefix| python::user_packages(prefix, &submitter.home)).collect()
    }

    fn choose_variables(&mut self, used: &BTreeSet<String>, submitter: &Submitter) {
        for name in used.iter().filter(|name| !variables::belongs_to_machine(name)) {
            let Some(value) = submitter.variables.get(name) else { continue };
            if variables::is_harmless(name, value, |path| submitter.workspace.join(path).exists()) {
                self.variables.insert(name.clone(), value.clone());
            } else {
                self.withheld_variables.push(name.clone());
            }
        }
    }

    /// Warns of the variables that the script uses, and that stay behind unless `is_exported` holds for them.
    pub(super) fn warning_about_variables(&self, is_exported: impl Fn(&str) -> bool) -> Option<String> {
        let withheld: Vec<&str> =
            self.withheld_variables.iter().map(String::as_str).filter(|name| !is_exported(name)).collect();
        // A second `--export` would replace the first.
        let all = self.withheld_variables.join(",");
        (!withheld.is_empty()).then(|| {
            format!("the script uses {}, but what may be secret is not sent: add --export={all}", withheld.join(", "))
        })
    }

    /// Returns true if the job has a substitute at this path, or below it.
    pub(super) fn substitutes_path(&self, path: &Path) -> bool {
        self.substitutes.files().keys().any(|file| file.starts_with(path))
    }

    /// Returns the text of each substitute by its path in the job. It leaves out those of which `is_sent` holds.
    pub(super) fn substitute_files(
        &self,
        submitter: &Submitter,
        is_sent: impl Fn(&Path) -> bool,
    ) -> BTreeMap<String, String> {
        let mut files = BTreeMap::new();
        for (path, text) in self.substitutes.files().into_iter().filter(|(path, _)| !is_sent(path)) {
            let in_job_home = path.strip_prefix(&submitter.home).map(|inside| submitter.job_home.join(inside));
            let paths =
                in_job_home.into_iter().chain([path]).filter_map(|path| path.into_os_string().into_string().ok());
            files.extend(paths.map(|path| (path, text.clone())));
        }
        files
    }
}

/// Keeps the variables whose names and values are text.
pub(super) fn as_text(variables: Variables) -> BTreeMap<String, String> {
    variables.into_iter().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect()
}
