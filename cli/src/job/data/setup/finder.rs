//! Follows a script's commands in order, and collects the software that each of them selects.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use anyhow::bail;
use gpun_compat::submit::project::EnvironmentRequest;
use gpun_depot::git_index::repository_top;
use gpun_proto::core::depot::EnvironmentKind;

use super::{
    OVERRIDE_ADVICE, Script, SecretsFile, Setup, activation,
    managers::Managers,
    modules::{self, Change, ModuleShell},
    selection::{self, CONDA_PROGRAMS, Selection, classify},
    shell::{Command, Reading, UNKNOWN, file_name, is_known},
    substitutes::Substitutes,
    variables,
};
use crate::job::data::{
    Submitter,
    paths::{is_left_to_the_image, normalized},
    python::{Environment, Python, kind_of},
};

/// The programs with which a script may put an environment in place.
const UNPACKING_PROGRAMS: [&str; 6] = ["cp", "ln", "make", "rsync", "tar", "unzip"];

/// A folder with one of these in its path holds no results.
const TEMPORARY_WORDS: [&str; 4] = ["tmp", "cache", "/dev/shm", "/."];

/// The commands of git that need the repository itself.
const REPOSITORY_COMMANDS: &str =
    "add checkout commit describe diff fetch log ls-files pull show stash status submodule switch";

/// Adds the software of `--env` and of the script to `setup`. Fails for a line that must fail in the job.
pub(super) fn find_software(
    setup: Setup,
    request: Option<&EnvironmentRequest>,
    script: &Script<'_>,
    managers: Managers<'_>,
    reading: &Reading,
) -> anyhow::Result<Setup> {
    let submitter = managers.submitter;
    let mut finder = Finder {
        setup,
        script,
        modules: ModuleShell::new(&managers.variables),
        managers,
        has_option: request.is_some(),
        sends_secrets: request == Some(&EnvironmentRequest::Active),
        created: Vec::new(),
        current: submitter.path_variable("VIRTUAL_ENV").or_else(|| submitter.path_variable("CONDA_PREFIX")),
        outer: Vec::new(),
        values: &reading.values,
        unpacks: false,
        installs_packages: false,
        checked_for_uv: BTreeSet::new(),
    };
    finder.setup.wants_git = !script.has_image;
    let given = request.map(|request| {
        Environment::find(request, submitter).or_else(|error| match request {
            EnvironmentRequest::Named(name) => {
                Environment::at(finder.managers.conda_environment(name, &submitter.workspace).ok_or(error)?)
            }
            EnvironmentRequest::Active => Err(error),
        })
    });
    let mut missing = None;
    match given {
        Some(Ok(environment)) => {
            finder.current = Some(environment.path.clone());
            finder.setup.active = Some(environment.path.clone());
            finder.add(environment);
        }
        // A bare `--env` is content with what the script selects.
        Some(Err(error)) if finder.sends_secrets => missing = Some(error),
        Some(Err(error)) => return Err(error),
        None => {}
    }
    finder.follow(&reading.commands)?;
    missing.filter(|_| finder.setup.environments.is_empty()).map_or_else(|| Ok(finder.finish()), Err)
}

struct Finder<'a> {
    setup: Setup,
    script: &'a Script<'a>,
    managers: Managers<'a>,
    modules: Option<ModuleShell>,
    has_option: bool,
    /// With a bare `--env`, the user has chosen to send her environments with all that is in them.
    sends_secrets: bool,
    /// The names and paths of the environments that the script makes. An empty one may be any.
    created: Vec<PathBuf>,
    /// The active environment. The caller's and conda's `base` are sent only if the script runs one of their programs.
    current: Option<PathBuf>,
    /// The environments to which `deactivate` returns.
    outer: Vec<Option<PathBuf>>,
    /// See [`Reading::values`].
    values: &'a BTreeSet<String>,
    /// The script has run a program that may provide an environment.
    unpacks: bool,
    installs_packages: bool,
    checked_for_uv: BTreeSet<Vec<String>>,
}

impl Finder<'_> {
    fn follow(&mut self, commands: &[Command]) -> anyhow::Result<()> {
        for command in commands {
            let Err(problem) = self.follow_command(command) else { continue };
            let line = format!("`{}` would fail in the job: {problem}", command.words.join(" ").replace(UNKNOWN, "$…"));
            if !command.is_optional && self.may_refuse() {
                bail!("{line}\n{OVERRIDE_ADVICE}");
            }
            self.warn(line);
        }
        Ok(())
    }

    fn may_refuse(&self) -> bool {
        !self.has_option && !self.script.has_image
    }

    fn warn(&mut self, line: String) {
        if !self.setup.warnings.contains(&line) {
            self.setup.warnings.push(line);
        }
    }

    /// The error says why a command cannot work in the job, and what to do.
    fn follow_command(&mut self, command: &Command) -> Result<(), String> {
        let folder = &command.folder;
        match classify(&command.words) {
            // The script makes it only if it is missing.
            Selection::Creation(name) if command.is_optional && self.has_environment(name, folder) => {}
            Selection::Creation(name) => {
                self.created.push(name.into());
                if command.words.first().is_some_and(|program| CONDA_PROGRAMS.contains(&file_name(program))) {
                    self.warn("the script makes a conda environment, so the job's image must have conda".to_owned());
                }
            }
            Selection::Installation => self.installs_packages = true,
            Selection::Profile(file) if is_known(file) => {
                self.note_conda(file.rsplit_once("/etc/profile.d/").map(|(installation, _)| installation), folder);
                self.setup.substitutes.profiles.insert(normalized(&folder.join(file)));
            }
            Selection::SecretsFile(file) if folder.join(file).exists() => {
                let (path, may_refuse) = (normalized(&folder.join(file)), self.may_refuse());
                self.setup.secrets_files.retain(|known| known.path != path);
                self.setup.secrets_files.push(SecretsFile { path, is_guarded: command.is_optional, may_refuse });
            }
            Selection::Profile(_) | Selection::SecretsFile(_) => {}
            Selection::OtherFile(file) => return self.check_sourced_file(file, folder),
            Selection::Deactivation => self.current = self.outer.pop().flatten(),
            Selection::CondaHook { installation } => self.use_conda(installation, command),
            Selection::RealConda { installation, installs } => {
                self.use_conda(installation, command);
                self.installs_packages |= installs;
                self.send_conda();
            }
            Selection::Conda { name, .. } | Selection::Folder(name) if self.is_created(name, folder) => {
                self.activate(None)
            }
            Selection::Conda { name, installation } => {
                self.use_conda(installation, command);
                let result = self.select_conda(name, folder);
                if command.words.get(1).is_some_and(|verb| verb == "run") {
                    self.current = self.outer.pop().flatten();
                }
                return result;
            }
            Selection::Folder(path) => return self.select_folder(path, command),
            Selection::Uv(args) => return self.select_for_uv(args, command),
            Selection::Poetry(args) => return self.select_for_poetry(args, command),
            Selection::Pixi(args) => return self.select_for_pixi(args, command),
            Selection::Git(args) => return self.check_git(args, folder),
            Selection::Module(words) => return self.load_module(&words, command),
            Selection::Program("cd" | "pushd") => self.check_new_folder(command),
            Selection::Program("mkdir") => self.check_made_folders(command),
            Selection::Program(program) => return self.select_for_program(program, folder),
        }
        Ok(())
    }

    fn activate(&mut self, environment: Option<PathBuf>) {
        self.outer.push(std::mem::replace(&mut self.current, environment));
    }

    fn has_environment(&self, name: &str, folder: &Path) -> bool {
        !name.is_empty()
            && (kind_of(&folder.join(name)).is_some() || self.managers.conda_environment(name, folder).is_some())
    }

    fn check_new_folder(&mut self, command: &Command) {
        let Submitter { workspace, home, .. } = self.managers.submitter;
        let Some(folder) = command.words.get(1).map(|word| normalized(&command.folder.join(word))) else { return };
        if *workspace != folder && workspace.starts_with(&folder) && !home.starts_with(&folder) {
            self.warn(format!(
                "the script works in {}, but only the folder from which you submit is sent: submit from there, and remove \
                 that `cd`",
                folder.display()
            ));
        }
    }

    fn check_made_folders(&mut self, command: &Command) {
        let workspace = &self.managers.submitter.workspace;
        let paths = command.words.iter().skip(1).map(|word| normalized(&command.folder.join(word)));
        let is_cache =
            |path: &Path| self.managers.variables.get("HF_HOME").is_some_and(|cache| path.starts_with(cache));
        let outside = paths.filter(|path| path.is_absolute() && !path.starts_with(workspace) && !is_cache(path));
        let shown = outside.map(|path| path.to_string_lossy().replace(UNKNOWN, "$…"));
        let is_temporary = |path: &String| TEMPORARY_WORDS.iter().any(|word| path.to_lowercase().contains(word));
        if let Some(path) = shown.into_iter().find(|path| !is_temporary(path) && !path.contains("/$…/")) {
            self.warn(format!(
                "the script makes {path}, but only results in the workspace come home by themselves; \
                 `gpun workspace pull --all JOB` fetches others"
            ));
        }
    }

    fn check_sourced_file(&mut self, file: &str, folder: &Path) -> Result<(), String> {
        let path = normalized(&folder.join(file));
        if self.managers.submitter.read_script(&path).is_some_and(|text| text.contains("\r\n")) {
            self.warn(format!(
                "{file} has DOS line breaks, which a shell takes as part of each line: run `dos2unix {file}`"
            ));
        }
        let is_sent = |real: &Path| {
            self.managers.submitter.sends(real) || self.setup.software_folders().any(|sent| path.starts_with(sent))
        };
        if path.canonicalize().is_ok_and(|real| !is_sent(&real) && !is_left_to_the_image(&real)) {
            return Err(
                "that file is not sent; name its folder with --data, or for tokens append `|| true` and name them \
                        with --export"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn check_git(&mut self, args: &[String], folder: &Path) -> Result<(), String> {
        let submitter = self.managers.submitter;
        let verb = args.first().map_or("", String::as_str);
        self.unpacks |= verb == "clone";
        self.setup.wants_git |= args.iter().any(|word| word == "rev-parse" || word == "--show-current");
        let Some(top) = repository_top(folder).filter(|_| !self.unpacks) else { return Ok(()) };
        let repository = top.join(".git");
        if REPOSITORY_COMMANDS.split(' ').any(|name| name == verb) && !submitter.data.contains(&repository) {
            let shown = repository.strip_prefix(&submitter.workspace).unwrap_or(&repository).display();
            self.warn(format!(
                "`git {verb}` fails in the job, where only `git rev-parse` answers: remove it, or add --data={shown} to \
                 send your whole history"
            ));
        }
        let has_files_of_top = submitter.sends(top) || submitter.data.iter().any(|data| data.starts_with(top));
        if args.iter().any(|word| word == "--show-toplevel") && !has_files_of_top {
            return Err(format!("only this folder of the repository is sent; submit from {}", top.display()));
        }
        Ok(())
    }

    /// Sends conda's `base`, which has its program.
    fn send_conda(&mut self) {
        let Some(base) = self.managers.conda_installations().into_iter().next() else { return };
        let sent = if base.join("bin/conda").is_file() {
            self.select(&base)
        } else {
            Err("there is no conda here".to_owned())
        };
        if let Err(problem) = sent {
            self.warn(format!("in the job, conda and mamba can only activate and run: {problem}"));
        }
    }

    fn is_created(&self, name: &str, folder: &Path) -> bool {
        let is_it = |made: &PathBuf| made.as_os_str().is_empty() || made.file_name() == folder.join(name).file_name();
        self.created.iter().any(is_it)
    }

    fn note_conda(&mut self, installation: Option<&str>, folder: &Path) {
        let Some(installation) = installation.filter(|path| !path.is_empty()) else { return };
        let installation = normalized(&folder.join(installation));
        self.setup.substitutes.conda_installations.insert(installation.clone());
        self.managers.named_installations.insert(0, installation);
    }

    fn use_conda(&mut self, installation: Option<&str>, command: &Command) {
        self.note_conda(installation, &command.folder);
        self.note_program_path(command);
        self.setup.substitutes.uses_conda = true;
    }

    fn note_program_path(&mut self, command: &Command) {
        if let Some(program) = command.words.first().filter(|word| word.contains('/') && is_known(word)) {
            self.setup.substitutes.program_paths.insert(normalized(&command.folder.join(program)));
        }
    }

    fn select_conda(&mut self, name: &str, folder: &Path) -> Result<(), String> {
        let found = self.managers.conda_environment(name, folder);
        let is_given = |path: &Path| path.ends_with(name) && kind_of(path) == Some(EnvironmentKind::Conda);
        let given = self.setup.environments.first().map(|first| first.path.clone()).filter(|path| is_given(path));
        let found = given.or(found);
        self.activate(found.clone());
        let problem = match found {
            _ if name == "base" => return Ok(()),
            Some(path) => return self.select(&path),
            None if is_known(name) => "there is no such conda environment here; `conda env list` shows yours",
            None => {
                // The name is probably one of those that the script has put into a variable.
                let names = self.values.iter().filter(|value| !["", ".", "..", "base"].contains(&value.as_str()));
                let possible: Vec<PathBuf> =
                    names.filter_map(|name| self.managers.conda_environment(name, folder)).collect();
                if !possible.is_empty() || self.has_option {
                    return possible.iter().try_for_each(|path| self.select(path));
                }
                "only a run can tell the name; add --env=NAME"
            }
        };
        // Without conda here, the script must be meant for an image that has it.
        if self.managers.conda_installations().is_empty() {
            self.warn_of_image("conda");
            return Ok(());
        }
        Err(problem.to_owned())
    }

    fn warn_of_image(&mut self, program: &str) {
        if !self.script.has_image {
            self.warn(format!(
                "the script uses {program}, which is not installed here, so the job's image must have it"
            ));
        }
    }

    fn select_folder(&mut self, typed: &str, command: &Command) -> Result<(), String> {
        let path = normalized(&command.folder.join(typed));
        if !is_known(&path.to_string_lossy()) {
            // With `$(conda info --base)` or `$(poetry env info -p)`, the manager's own command has counted.
            if self.setup.environments.is_empty() && !self.setup.substitutes.uses_conda && !self.script.has_image {
                self.warn("only a run can tell which environment the script activates: add --env=FOLDER".to_owned());
            }
            self.activate(None);
            return Ok(());
        }
        self.activate(Some(path.clone()));
        let submitter = self.managers.submitter;
        if path.join("bin/conda").is_file() || path.join("condabin").is_dir() {
            self.use_conda(Some(typed), command);
        } else if kind_of(&path).is_some() {
            return self.select(&path);
        } else if !self.unpacks && (path.starts_with(&submitter.home) || path.starts_with(&submitter.workspace)) {
            return Err("there is no such environment here; make it, or correct the path".to_owned());
        }
        Ok(())
    }

    /// A program selects the environment that it is in.
    fn select_for_program(&mut self, program: &str, folder: &Path) -> Result<(), String> {
        self.unpacks |= UNPACKING_PROGRAMS.contains(&program);
        if program == "sbatch" {
            self.warn(
                "the script calls sbatch, which a sealed job cannot: to go on past its time limit, add \
                 --checkpoint=total=TIME, and for another script, submit that now with --dependency=afterok:JOB"
                    .to_owned(),
            );
        }
        if program.contains('/') {
            let path = normalized(&folder.join(program));
            if let Some(environment) = environment_of(&path) {
                return self.select(environment);
            }
            if path.extension().is_none_or(|kind| kind != "py") {
                return Ok(());
            }
        }
        // The image may have a program of that name.
        if let Err(problem) = self.select_by_search_path(if program.contains('/') { "python3" } else { program }) {
            self.warn(format!("the job will not have your `{program}`: {problem}"));
        }
        Ok(())
    }

    fn select_by_search_path(&mut self, program: &str) -> Result<(), String> {
        // A conda environment also has tools that every image has.
        let is_of_system = ["/usr/bin", "/bin"].iter().any(|system| Path::new(system).join(program).exists());
        if is_of_system && !program.starts_with("python") {
            return Ok(());
        }
        let has_program = |folder: &Path| folder.join("bin").join(program).is_file();
        let of_script = self.managers.find_in_own_path(program);
        if let Some(environment) = of_script.as_deref().and_then(environment_of) {
            return self.select(environment);
        }
        if let Some(current) = self.current.clone().filter(|current| has_program(current)) {
            // Most shells have `base` without their user's choice, and the cluster's image may have what she needs.
            if self.outer.is_empty() && self.setup.active.is_none() && current.join("bin/conda").is_file() {
                return Err("it is that of conda's `base`; add --env to send that".to_owned());
            }
            self.select(&current)?;
            if self.outer.is_empty() && !self.is_left_to_image() {
                self.setup.active = Some(normalized(&current));
            }
        } else if is_of_system {
            self.setup.uses_system_python |= self.outer.is_empty() && self.setup.environments.is_empty();
        } else if of_script.is_none() && !self.setup.software_folders().any(|folder| has_program(folder)) {
            let found = self.managers.find_program(program, Path::new("/")).filter(|path| !is_left_to_the_image(path));
            // A sealed job has Slurm's commands.
            let is_ours = |path: &PathBuf| path.with_file_name("srun").exists();
            self.setup.other_programs.extend(found.filter(|path| !is_ours(path) && self.created.is_empty()));
        }
        Ok(())
    }

    /// Returns the manager's program, unless it is left to the image.
    fn find_manager(&mut self, command: &Command) -> Option<PathBuf> {
        let word = command.words.first()?;
        let in_environment =
            self.setup.environments.iter().map(|sent| sent.path.join("bin").join(word)).find(|at| at.is_file());
        let found = in_environment.or_else(|| self.managers.find_program(word, &command.folder));
        if found.is_none() && !self.installs_packages {
            self.warn_of_image(file_name(word));
        }
        self.setup.substitutes.program_paths.extend(found.as_deref().map(normalized));
        found
    }

    fn send_manager(&mut self, program: &Path) -> Result<(), String> {
        let name = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if self.is_left_to_image() || self.setup.substitutes.real_programs.contains_key(&name) {
            return Ok(());
        }
        let (folder, path) = self.managers.folder_with(program).map_err(|error| {
            format!("cannot send {}: {error}; install {name} with its own installer", program.display())
        })?;
        self.setup.folders.insert(folder);
        self.setup.substitutes.real_programs.insert(name, path);
        Ok(())
    }

    fn select_for_uv(&mut self, args: &[String], command: &Command) -> Result<(), String> {
        let Some(uv) = self.find_manager(command) else { return Ok(()) };
        let path = self.managers.uv_environment(args, &command.folder);
        match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["venv", ref rest @ ..] => self.created.push(selection::last_operand(rest).unwrap_or(".venv").into()),
            ["pip", "install", ..] => self.installs_packages = true,
            _ => {}
        }
        // Outside a project, uv makes an environment for each run.
        let is_in_project = path.exists() || path.with_file_name("pyproject.toml").exists();
        let needs_environment = is_in_project && args.iter().any(|word| word == "run" || word == "sync");
        if !needs_environment || self.is_created(&path.to_string_lossy(), &command.folder) {
            return self.send_manager(&uv);
        }
        if self.is_left_to_image() {
            return self.select(&path);
        }
        let options = selection::own_options(args).into_iter().flat_map(|(name, value)| [Some(name), value]).flatten();
        let is_new = self.checked_for_uv.insert(options.chain(path.to_str()).map(str::to_owned).collect());
        if kind_of(&path).is_none() {
            return Err(format!("{} does not exist; run `uv sync` first", path.display()));
        }
        self.select(&path)?;
        self.send_manager(&uv)?;
        self.setup.substitutes.has_uv_environment = true;
        if is_new && self.managers.is_uv_environment_outdated(&uv, args, &command.folder) {
            return Err(format!("{} is out of date; run `uv sync` first", path.display()));
        }
        Ok(())
    }

    fn warn_of_skipped_installation(&mut self, args: &[String], command: &Command) {
        if let Some(verb) = args.first().filter(|verb| ["install", "sync"].contains(&verb.as_str())) {
            let program = command.words.first().map_or("", |word| file_name(word));
            self.warn(format!(
                "`{program} {verb}` does nothing in the job: run it here after a change to your packages"
            ));
        }
    }

    fn select_for_poetry(&mut self, args: &[String], command: &Command) -> Result<(), String> {
        self.warn_of_skipped_installation(args, command);
        if self.setup.substitutes.poetry_environment.is_some() && !args.iter().any(|word| word.starts_with("-C")) {
            return Ok(());
        }
        let Some(poetry) = self.find_manager(command) else { return Ok(()) };
        let found = self.managers.poetry_environment(&poetry, args, &command.folder);
        let path = found.map_err(|error| format!("cannot ask Poetry here: {error}; give the project a .venv"))?;
        if !path.is_absolute() || kind_of(&path).is_none() {
            return Err("Poetry names no environment for this project; run `poetry install` first".to_owned());
        }
        if self.setup.substitutes.poetry_environment.as_ref().is_some_and(|first| *first != path) {
            return Err("it is the script's second project; call its programs by their paths".to_owned());
        }
        self.select(&path)?;
        self.setup.substitutes.poetry_environment = (!self.is_left_to_image()).then_some(path);
        Ok(())
    }

    fn select_for_pixi(&mut self, args: &[String], command: &Command) -> Result<(), String> {
        self.warn_of_skipped_installation(args, command);
        let Some(pixi) = self.find_manager(command) else { return Ok(()) };
        if args.iter().any(|word| word == "run" || word == "shell-hook") {
            let path = Managers::pixi_environment(args, &command.folder);
            if kind_of(&path).is_none() {
                return Err(format!("{} does not exist; run `pixi install --all` first", path.display()));
            }
            self.select(&path)?;
            if args.iter().any(|word| word == "shell-hook") {
                self.activate(Some(path));
            }
        }
        self.send_manager(&pixi)
    }

    fn load_module(&mut self, words: &[String], command: &Command) -> Result<(), String> {
        // Such a script was written to do without its modules, which may not fit into the user's quota.
        if self.is_left_to_image() || (self.has_option && command.is_optional) {
            return Ok(());
        }
        let Some(shell) = &mut self.modules else {
            self.warn_of_image("`module`");
            return Ok(());
        };
        if !words.iter().all(|word| is_known(word)) {
            return Err("only a run can tell the module's name; write it out".to_owned());
        }
        let answer = self.managers.submitter.check_may_ask().and_then(|()| shell.run(words));
        let changes = answer.map_err(|error| format!("cannot ask for the module here: {error}"))?;
        let mut changes = changes.ok_or("it fails here too; `module avail` shows the modules")?;
        changes.retain(|change| match change {
            Change::Set(name, value) if !variables::is_harmless(name, value, Path::exists) => {
                self.warn(format!(
                    "the job lacks the variable {name} of a module, which may be secret: add --export={name}=VALUE"
                ));
                false
            }
            _ => true,
        });
        for folder in changes.iter().filter_map(modules::software_folder) {
            if folder.join("bin/conda").is_file() {
                self.note_conda(folder.to_str(), &command.folder);
                self.activate(Some(folder));
            } else if kind_of(&folder).is_some() {
                self.select(&folder)?;
                self.activate(Some(folder));
            } else if let Err(problem) = self.managers.submitter.check_data_folder(&folder) {
                self.warn(format!("a module's software stays here: {} {problem}", folder.display()));
            } else {
                self.setup.folders.insert(folder);
            }
        }
        // What only shows the modules is answered in the job.
        let is_query = words.iter().any(|word| ["list", "avail", "av"].contains(&word.as_str())) || words == ["ml"];
        self.setup.substitutes.uses_modules = true;
        if !is_query {
            self.setup.substitutes.modules.entry(words.join(" ")).or_default().extend(changes);
        }
        Ok(())
    }

    /// An image may have an environment of the same name, so nothing replaces that unasked.
    fn is_left_to_image(&self) -> bool {
        self.script.has_image && !self.has_option
    }

    fn select(&mut self, path: &Path) -> Result<(), String> {
        if self.is_left_to_image() {
            self.setup.unsent_environment.get_or_insert_with(|| path.to_owned());
            return Ok(());
        }
        let environment = Environment::at(normalized(path)).map_err(|error| error.to_string())?;
        self.managers.submitter.check_data_folder(path).map_err(|problem| format!("{} {problem}", path.display()))?;
        let is_chosen = self.sends_secrets || self.setup.environments.iter().any(|sent| sent.path == environment.path);
        if !is_chosen && let Some(name) = activation::find_secret(path) {
            return Err(format!("the environment stays here, because it sets {name}; add --env to send it with that"));
        }
        self.add(environment);
        Ok(())
    }

    fn add(&mut self, environment: Environment) {
        let real = environment.path.canonicalize().unwrap_or_else(|_| environment.path.clone());
        if environment.kind == EnvironmentKind::Conda {
            let name = environment.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            self.setup.substitutes.conda_environments.insert((name, real));
        }
        if matches!(environment.python, Python::OfSystem(_))
            && environment.sees_user_packages()
            && !self.script.has_image
        {
            let path = environment.path.display();
            self.warn(format!(
                "{path} sees the system's packages, which are not sent: install those that it needs there"
            ));
        }
        if self.setup.environments.iter().all(|other| other.path != environment.path) {
            self.setup.environments.push(environment);
        }
    }

    fn finish(mut self) -> Setup {
        if self.is_left_to_image() {
            return Setup { warnings: Vec::new(), substitutes: Substitutes::default(), ..self.setup };
        }
        // The script's own activation sets it.
        if !self.outer.is_empty() {
            self.setup.variables.remove("CONDA_PREFIX");
        }
        let installations = self.managers.conda_installations();
        let substitutes = &mut self.setup.substitutes;
        substitutes.conda_base = installations.first().cloned();
        substitutes.conda_installations.extend(substitutes.conda_base.clone());
        if let Some(base) = substitutes.conda_base.as_ref().and_then(|base| base.canonicalize().ok())
            && substitutes.conda_environments.iter().any(|(_, path)| *path == base)
        {
            substitutes.conda_environments.insert(("base".to_owned(), base));
        }
        // The image's own conda must not be hidden from a script that needs it.
        substitutes.uses_conda &= !substitutes.conda_environments.is_empty();
        self.setup
    }
}

fn environment_of(program: &Path) -> Option<&Path> {
    program.ancestors().nth(2).filter(|above| kind_of(above).is_some() && program.is_file())
}
