//! Finds an environment by the conventions of its manager, and asks the manager where only it can tell.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read, Seek},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use super::selection::{option_value, own_options};
use crate::job::data::{
    Submitter,
    python::{kind_of, read_start},
};

/// How long a manager may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The folders in the home into which conda's installers put it.
const USUAL_INSTALLATIONS: [&str; 6] =
    ["miniconda3", "miniforge3", "anaconda3", "mambaforge", "micromamba", ".local/share/mamba"];

/// The options of `uv run` that decide which packages the environment must have.
const UV_PACKAGE_OPTIONS: [&str; 7] =
    ["--extra", "--all-extras", "--group", "--all-groups", "--no-dev", "--package", "--frozen"];

/// What the user's shell has when the script calls a manager.
pub(super) struct Managers<'a> {
    pub submitter: &'a Submitter,
    /// The caller's variables, with those that the script sets.
    pub variables: BTreeMap<String, String>,
    /// The installations of conda that the script has named so far.
    pub named_installations: Vec<PathBuf>,
}

/// A manager's exit code and standard output.
pub(super) struct Answer {
    pub code: Option<i32>,
    pub output: Vec<u8>,
}

impl Managers<'_> {
    fn paths_in(&self, name: &str) -> impl Iterator<Item = PathBuf> {
        self.variables.get(name).into_iter().flat_map(std::env::split_paths).filter(|path| path.is_absolute())
    }

    /// Looks for a program as the script would. Its installer's own folders count, because a profile may add them.
    pub(super) fn find_program(&self, word: &str, folder: &Path) -> Option<PathBuf> {
        if word.contains('/') {
            return Some(folder.join(word)).filter(|path| path.is_file());
        }
        let usual = [".local/bin", ".pixi/bin", ".cargo/bin"].map(|folder| self.submitter.home.join(folder));
        let callers = self.submitter.variables.get("PATH").into_iter().flat_map(std::env::split_paths);
        let mut candidates = self.paths_in("PATH").chain(callers).chain(usual).map(|folder| folder.join(word));
        candidates.find(|path| path.is_absolute() && path.is_file())
    }

    /// Looks for a program in the folders that the script itself adds to `PATH`.
    pub(super) fn find_in_own_path(&self, program: &str) -> Option<PathBuf> {
        let callers: Vec<PathBuf> =
            self.submitter.variables.get("PATH").into_iter().flat_map(std::env::split_paths).collect();
        let own = self.paths_in("PATH").filter(|folder| !callers.contains(folder));
        own.map(|folder| folder.join(program)).find(|path| path.is_file())
    }

    /// Returns the installations of conda, beginning with the one that the script would use.
    pub(super) fn conda_installations(&self) -> Vec<PathBuf> {
        let programs = self.paths_in("CONDA_EXE").chain(self.find_program("conda", Path::new("/")));
        let mut found = self.named_installations.clone();
        found.extend(programs.filter_map(|program| Some(program.parent()?.parent()?.to_owned())));
        found.extend(self.paths_in("MAMBA_ROOT_PREFIX"));
        found.extend(USUAL_INSTALLATIONS.map(|name| self.submitter.home.join(name)));
        found.retain(|folder| folder.join("conda-meta").is_dir() || folder.join("envs").is_dir());
        found
    }

    pub(super) fn conda_environment(&self, name: &str, folder: &Path) -> Option<PathBuf> {
        if name.contains('/') {
            return Some(folder.join(name)).filter(|path| kind_of(path).is_some());
        }
        let installations = self.conda_installations();
        if name == "base" {
            return installations.into_iter().next();
        }
        let folders = self.paths_in("CONDA_ENVS_PATH").chain(self.paths_in("CONDA_ENVS_DIRS"));
        let folders = folders.chain(installations.iter().map(|installation| installation.join("envs")));
        let mut candidates = folders.chain([self.submitter.home.join(".conda/envs")]).map(|folder| folder.join(name));
        candidates.find(|path| kind_of(path).is_some()).or_else(|| self.submitter.noted_conda_environment(name))
    }

    /// Returns the folder in which uv keeps the environment for a command, which may not exist yet.
    pub(super) fn uv_environment(&self, args: &[String], folder: &Path) -> PathBuf {
        let project = project_folder(args, folder, &["--project", "--directory"], &["pyproject.toml"]);
        let is_in_project = project.join("pyproject.toml").is_file();
        if (!is_in_project || args.iter().any(|word| word == "--active"))
            && let Some(active) = self.paths_in("VIRTUAL_ENV").next()
        {
            return active;
        }
        // The members of a workspace share the environment beside its lock file.
        let top = project.ancestors().find(|above| above.join("uv.lock").is_file()).unwrap_or(&project);
        top.join(self.variables.get("UV_PROJECT_ENVIRONMENT").map_or(".venv", String::as_str))
    }

    /// Returns true if `uv run` would first install packages.
    pub(super) fn is_uv_environment_outdated(&self, uv: &Path, args: &[String], folder: &Path) -> bool {
        let options = own_options(args);
        if options.iter().any(|(name, _)| *name == "--no-sync") || self.variables.contains_key("UV_NO_SYNC") {
            return false;
        }
        let mut check = self.command(uv);
        check.args(["sync", "--check", "--inexact", "--offline"]);
        for (name, value) in options.into_iter().filter(|(name, _)| UV_PACKAGE_OPTIONS.contains(name)) {
            check.arg(name).args(value);
        }
        check.current_dir(project_folder(args, folder, &["--project", "--directory"], &["pyproject.toml"]));
        // Any other failure, as of a uv without `--check`, says nothing about the environment.
        self.submitter.check_may_ask().and_then(|()| ask(&mut check)).is_ok_and(|answer| answer.code == Some(1))
    }

    pub(super) fn poetry_environment(&self, poetry: &Path, args: &[String], folder: &Path) -> io::Result<PathBuf> {
        let project = project_folder(args, folder, &["-C", "--directory", "-P", "--project"], &["pyproject.toml"]);
        let own = project.join(".venv");
        // Poetry takes about a second to start.
        if kind_of(&own).is_some() && !self.variables.contains_key("VIRTUAL_ENV") {
            return Ok(own);
        }
        self.submitter.check_may_ask()?;
        let answer = ask(self.command(poetry).args(["env", "info", "--path"]).current_dir(project));
        Ok(String::from_utf8_lossy(&answer?.output).trim().into())
    }

    pub(super) fn pixi_environment(args: &[String], folder: &Path) -> PathBuf {
        let project = project_folder(args, folder, &["--manifest-path"], &["pixi.toml", "pixi.lock"]);
        project.join(".pixi/envs").join(option_value(args, &["-e", "--environment"]).unwrap_or("default"))
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env_clear().envs(&self.variables);
        command
    }

    /// Returns a folder that can be sent to give the job a manager's program, and the program's path in it.
    pub(super) fn folder_with(&self, program: &Path) -> io::Result<(PathBuf, PathBuf)> {
        let real = program.canonicalize()?;
        // Such a program may need the libraries of its environment.
        if let Some(environment) = real.ancestors().nth(2).filter(|folder| kind_of(folder).is_some()) {
            return Ok((environment.to_owned(), real));
        }
        if read_start(&real).starts_with("#!") {
            return Err(io::Error::other("it is a script that starts another program"));
        }
        // Its own folder has other files, which the user has not chosen to send.
        let name = program.file_name().unwrap_or_default();
        let folder = self.submitter.home.join(".cache/gpunion/programs").join(name);
        let (copy, original) = (folder.join(name), real.metadata()?);
        let modified = original.modified()?;
        if !copy.metadata().is_ok_and(|old| old.len() == original.len() && old.modified().ok() == Some(modified)) {
            fs::create_dir_all(&folder)?;
            let new = tempfile::NamedTempFile::new_in(folder.parent().unwrap_or(&folder))?;
            fs::copy(&real, new.path())?;
            new.as_file().set_modified(modified)?;
            new.persist(&copy)?;
        }
        Ok((folder, copy))
    }
}

/// Returns the folder with one of `manifests` that is nearest above the one that `options` name, or else that one.
fn project_folder(args: &[String], folder: &Path, options: &[&str], manifests: &[&str]) -> PathBuf {
    let start = option_value(args, options).map_or_else(|| folder.to_owned(), |named| folder.join(named));
    let found = start.ancestors().find(|above| manifests.iter().any(|name| above.join(name).is_file()));
    found.unwrap_or(&start).to_owned()
}

/// Runs a manager with a time limit, after [`Submitter::check_may_ask`].
///
/// Its output goes to a file, which a process that it leaves behind cannot hold up.
pub(super) fn ask(command: &mut Command) -> io::Result<Answer> {
    let mut file = tempfile::tempfile()?;
    let mut child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(Stdio::null()).spawn()?;
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let code = loop {
        if let Some(status) = child.try_wait()? {
            break status.code();
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::other(format!("it did not answer within {} s", ANSWER_TIMEOUT.as_secs())));
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let mut output = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut output)?;
    Ok(Answer { code, output })
}
