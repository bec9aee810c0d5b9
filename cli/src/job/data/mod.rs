//! Turns `--data` and `--env` into the folders that a sealed job brings besides its workspace.
//!
//! This module only reads the disk. [`super::seal`] sends what it has found.

mod paths;
mod python;
mod script;
#[cfg(test)]
mod tests;
mod warnings;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{anyhow, bail};
use gpun_compat::submit::project::ProjectOptions;
use gpun_depot::{
    data::{self, CACHE_VARIABLES, DataScan},
    list,
};
use gpun_proto::{
    core::{
        Digest,
        depot::{DataAccess, DataFolder, ProgramEnvironment},
        project::{SPARE_HOME, check_folder_paths},
    },
    pb::FileList,
};
use nix::unistd::Uid;

pub(super) use self::warnings::warnings_about_ignored_folders;
pub(crate) use self::warnings::warnings_about_unsent_files;
use self::{
    paths::JobPaths,
    python::{Environment, Python, SELF_CONTAINED_ADVICE},
};
use crate::people::People;

/// The variables that say which environment is active.
const ACTIVATION_VARIABLES: [&str; 3] = ["CONDA_DEFAULT_ENV", "CONDA_PREFIX", "VIRTUAL_ENV"];

/// The facts about a user on which the meaning of a path depends.
#[derive(Debug)]
pub(crate) struct Submitter {
    /// The real path of the job's working folder.
    workspace: PathBuf,
    /// The meaning of `~` here.
    home: PathBuf,
    /// The meaning of `~` in the job.
    job_home: PathBuf,
    variables: BTreeMap<&'static str, String>,
}

impl Submitter {
    /// Describes the user of this process. `workspace` is a real path.
    pub(crate) fn current(workspace: &Path) -> Self {
        let account = People::default().find(Uid::current().as_raw()).map(|person| PathBuf::from(&person.home));
        let account_home = account.filter(|home| home.is_absolute() && home != Path::new("/"));
        let job_home = account_home.unwrap_or_else(|| SPARE_HOME.into());
        let home = std::env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
        let mut variables = BTreeMap::new();
        for name in CACHE_VARIABLES.into_iter().chain(ACTIVATION_VARIABLES) {
            if let Ok(value) = std::env::var(name) {
                variables.insert(name, value);
            }
        }
        Self { workspace: workspace.to_owned(), home: home.unwrap_or_else(|| job_home.clone()), job_home, variables }
    }

    fn path_variable(&self, name: &str) -> Option<PathBuf> {
        self.variables.get(name).map(PathBuf::from).filter(|path| path.is_absolute())
    }

    /// Expands `~`, which a shell does neither after `=` nor in a directive, and makes a path absolute.
    fn absolute(&self, typed: &str) -> anyhow::Result<PathBuf> {
        let (first, rest) = typed.split_once('/').unwrap_or((typed, ""));
        let rest = rest.trim_start_matches('/');
        let path = match first {
            "~" | "$HOME" | "${HOME}" => self.home.join(rest),
            _ => match first.strip_prefix('~') {
                Some(user) => home_of(user)?.join(rest),
                None => self.workspace.join(typed),
            },
        };
        Ok(path.components().collect())
    }

    /// Returns the real path of a folder, or the reason why it cannot be a data folder.
    fn check_data_folder(&self, path: &Path) -> Result<PathBuf, String> {
        let real = path.canonicalize().map_err(|error| format!("cannot be read: {error}"))?;
        let problem =
            if let Some(problem) = data::why_refused(path, &real, &[self.home.as_path(), self.job_home.as_path()]) {
                problem
            } else if paths::is_system_folder(&real) {
                "is a folder of the system, which the job takes from its image: see --container-image"
            } else if self.workspace.starts_with(&real) {
                "is or contains the workspace: name the folders in it that the job needs"
            } else {
                return Ok(real);
            };
        Err(problem.to_owned())
    }

    fn is_in_cache(&self, path: &Path, real: &Path) -> bool {
        let named = CACHE_VARIABLES.iter().filter_map(|name| self.path_variable(name));
        let mut caches = named.chain([self.home.join(".cache")]);
        caches.any(|cache| path.starts_with(&cache) || cache.canonicalize().is_ok_and(|cache| real.starts_with(cache)))
    }
}

fn home_of(user: &str) -> anyhow::Result<PathBuf> {
    let home = crate::people::uid_of(user).and_then(|uid| Some(People::default().find(uid)?.home.clone()));
    home.map(PathBuf::from).ok_or_else(|| anyhow!("~{user}: there is no such user"))
}

/// The folders that a job brings besides its workspace, listed but not yet sent.
pub(crate) struct Project {
    submitter: Submitter,
    paths: JobPaths,
    /// The access to each folder, by its real path.
    access: BTreeMap<PathBuf, DataAccess>,
    scans: Vec<DataScan>,
    environment: Option<Environment>,
    editable_sources: Vec<PathBuf>,
}

impl Project {
    /// Resolves the options and lists their folders. `announce` is called before each is listed, which may take long.
    pub(crate) fn scan(
        options: &ProjectOptions,
        submitter: Submitter,
        announce: &mut dyn FnMut(&Path),
    ) -> anyhow::Result<Self> {
        let environment = options.environment.as_ref().map(|request| Environment::find(request, &submitter));
        let environment = environment.transpose()?;
        let mut requested = Vec::new();
        let mut used_paths = Vec::new();
        if let Some(environment) = &environment {
            requested.push(("--env", environment.path.clone(), Some(DataAccess::ReadOnly)));
            used_paths.extend(environment.interpreter_of_scripts().filter(|path| path.is_absolute()));
            if let Python::Installed { folder, home } = &environment.python {
                requested.push(("--env: its Python in", folder.clone(), Some(DataAccess::ReadOnly)));
                used_paths.push(home.clone());
            }
        }
        for request in &options.data {
            requested.push(("--data", submitter.absolute(&request.path)?, request.access));
        }

        let mut access = BTreeMap::new();
        for (option, path, wanted) in requested {
            let checked = submitter.check_data_folder(&path);
            let real =
                checked.map_err(|problem| anyhow!("{option} {} {problem}{}", path.display(), syntax_advice(&path)))?;
            let usual = if submitter.is_in_cache(&path, &real) { DataAccess::Scratch } else { DataAccess::ReadOnly };
            access.insert(real, wanted.unwrap_or(usual));
            used_paths.push(path);
        }
        used_paths.extend(CACHE_VARIABLES.iter().filter_map(|name| submitter.path_variable(name)));

        let mut scans = Vec::new();
        for real in access.keys() {
            announce(real);
            scans.push(data::scan(real, Some(&submitter.home))?);
        }
        let paths = JobPaths::new(&submitter.workspace, access.keys().cloned());
        let mut project = Self { submitter, paths, access, scans, environment, editable_sources: Vec::new() };
        project.find_editable_sources();
        for path in used_paths.iter().chain(&project.editable_sources) {
            project.paths.keep_valid(path);
        }
        Ok(project)
    }

    fn find_editable_sources(&mut self) {
        if self.environment.is_some() {
            for scan in &self.scans {
                self.editable_sources.extend(python::editable_sources(&scan.root, &scan.list));
            }
        }
    }

    pub(crate) fn scans(&self) -> &[DataScan] {
        &self.scans
    }

    /// Returns the real paths of the folders.
    pub(crate) fn roots(&self) -> Vec<PathBuf> {
        self.access.keys().cloned().collect()
    }

    /// Makes the links that travel and the script's paths lead to the data in the job too. Fails if the environment's
    /// Python would not start, or if the folders have too many paths.
    pub(crate) fn settle_paths(&mut self, workspace: &FileList, script: &str) -> anyhow::Result<()> {
        if self.scans.is_empty() {
            return Ok(());
        }
        let data = self.scans.iter().map(|scan| (&scan.list, &scan.root));
        for (files, root) in data.chain([(workspace, &self.submitter.workspace)]) {
            for link in list::leading_out(files, root) {
                self.paths.keep_valid(&root.join(link));
            }
        }
        for word in script::outside_paths(script) {
            self.paths.keep_valid(&self.submitter.absolute(&word)?);
        }
        self.paths.keep_tilde_valid(&self.submitter.home, &self.submitter.job_home);

        if let Some(Environment { path, python: Python::Installed { .. }, .. }) = &self.environment
            && !self.paths.is_found_in_job(&path.join("bin/python"))
        {
            bail!(
                "--env: {}/bin/python leads to its Python through a link that cannot be sent: {SELF_CONTAINED_ADVICE}",
                path.display()
            );
        }
        let mounts = self.paths.mounts().into_keys().map(as_text).collect::<anyhow::Result<Vec<&str>>>()?;
        check_folder_paths(&mounts, &self.submitter.workspace.to_string_lossy()).map_err(|refusal| anyhow!("{refusal}"))
    }

    /// Returns the image for a job that names none. `env_image` is empty if the cluster has no such image.
    pub(crate) fn default_image(&self, usual_image: &str, env_image: &str) -> anyhow::Result<String> {
        let Some(Environment { python: Python::OfSystem(program), .. }) = &self.environment else {
            return Ok(usual_image.to_owned());
        };
        if env_image.is_empty() {
            bail!(
                "--env: the environment uses this machine's {}, which the job would lack: {SELF_CONTAINED_ADVICE}; or \
                 name an image that has that Python, with --container-image (operators: [depot] env_image)",
                program.display()
            );
        }
        Ok(env_image.to_owned())
    }

    /// Returns the job's folders. `lists` has the name of the list of each of [`Self::scans`].
    pub(crate) fn folders(&self, lists: &[Digest]) -> Vec<DataFolder> {
        let mut folders = Vec::new();
        for (path, real) in self.paths.mounts() {
            let Some((scan, name)) = self.scans.iter().zip(lists).find(|(scan, _)| scan.root == real) else { continue };
            folders.push(DataFolder {
                path: path.to_string_lossy().into_owned(),
                list: *name,
                bytes: list::bytes(&scan.list),
                access: self.access.get(real).copied().unwrap_or_default(),
            });
        }
        folders
    }

    pub(crate) fn environment(&self) -> anyhow::Result<Option<ProgramEnvironment>> {
        let Some(environment) = &self.environment else { return Ok(None) };
        let path = as_text(&environment.path.canonicalize()?)?.to_owned();
        Ok(Some(ProgramEnvironment { path, kind: environment.kind }))
    }

    /// Returns the user's variables that name a cache in a data folder. Without them a library would not look there.
    pub(crate) fn cache_variables(&self) -> Vec<(&'static str, String)> {
        let mut variables = Vec::new();
        for name in CACHE_VARIABLES {
            if let Some(path) = self.submitter.path_variable(name)
                && let Ok(real) = path.canonicalize()
                && self.access.keys().any(|folder| real.starts_with(folder))
            {
                variables.push((name, path.to_string_lossy().into_owned()));
            }
        }
        variables
    }
}

/// Returns the end of a refusal, if a folder that does not exist looks like a list or has an unknown mode.
fn syntax_advice(path: &Path) -> &'static str {
    let text = path.to_string_lossy();
    if path.exists() {
        ""
    } else if text.contains(',') {
        "; repeat --data for each folder"
    } else if text.contains(':') {
        "; only :ro and :scratch may follow a folder, and results belong in the workspace"
    } else {
        ""
    }
}

fn as_text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().ok_or_else(|| anyhow!("the path {} is not valid UTF-8: rename it", path.display()))
}
