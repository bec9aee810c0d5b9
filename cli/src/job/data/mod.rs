//! Turns `--data`, `--env` and what the script selects into the folders that a sealed job brings besides its workspace.
//! See ADR 0034 and 0071.
//!
//! [`super::seal`] sends what this module has found.

mod git;
mod libraries;
mod missing;
mod paths;
mod python;
mod script;
mod secrets_files;
mod setup;
mod system_python;
#[cfg(test)]
mod tests;
mod warnings;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use anyhow::{anyhow, bail};
use gpun_compat::submit::project::ProjectOptions;
use gpun_depot::{
    data::{self, CACHE_VARIABLES, DataScan},
    list,
    outgoing::{OutgoingFiles, StayReason},
    walk::{self, IGNORE_FILE, ListingPurpose},
};
use gpun_proto::{
    core::{
        Digest,
        depot::{DataAccess, DataFolder, ProgramEnvironment},
        project::{SPARE_HOME, check_folder_paths},
    },
    pb::{FileEntry, FileList, file_entry::Kind},
};
use nix::unistd::Uid;
use serde_json::{Map, Value, json};

pub(crate) use self::warnings::warnings_about_unsent_files;
use self::{
    libraries::SystemFiles,
    paths::JobPaths,
    python::{Environment, Python, SELF_CONTAINED_ADVICE},
    setup::{SETUP_FILE, Setup},
};
pub(super) use self::{
    python::kind_of,
    setup::{OVERRIDE_ADVICE, Script},
    warnings::warnings_about_ignored_folders,
};
use crate::{job::login::Variables, people::People};

/// The folder in the home with copies of the system's libraries and Pythons.
const LIBRARIES_CACHE: &str = ".cache/gpunion/libraries";

/// The facts about a user on which the meaning of a path depends.
#[derive(Debug)]
pub(crate) struct Submitter {
    /// The real path of the job's working folder.
    workspace: PathBuf,
    /// The meaning of `~` here.
    home: PathBuf,
    /// The meaning of `~` in the job.
    job_home: PathBuf,
    variables: BTreeMap<String, String>,
    /// The submission has come over HTTP, from a user who may have no shell here.
    is_remote: bool,
    /// The real paths of the folders of `--data`.
    data: Vec<PathBuf>,
}

impl Submitter {
    /// Describes the user of this process. `workspace` is a real path. A submission over HTTP brings its own variables.
    pub(crate) fn current(workspace: &Path, remote_variables: Option<&Variables>) -> Self {
        let account = People::default().find(Uid::current().as_raw()).map(|person| PathBuf::from(&person.home));
        let account_home = account.filter(|home| home.is_absolute() && home != Path::new("/"));
        let job_home = account_home.unwrap_or_else(|| SPARE_HOME.into());
        let home = std::env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
        let variables = setup::as_text(remote_variables.cloned().unwrap_or_else(|| std::env::vars_os().collect()));
        let is_remote = remote_variables.is_some();
        Self {
            workspace: workspace.to_owned(),
            home: home.unwrap_or_else(|| job_home.clone()),
            job_home,
            variables,
            is_remote,
            data: Vec::new(),
        }
    }

    fn sends(&self, real: &Path) -> bool {
        self.data.iter().chain([&self.workspace]).any(|folder| real.starts_with(folder))
    }

    /// Fails for a user who must not start programs here. She chooses a manager's program and its settings.
    fn check_may_ask(&self) -> io::Result<()> {
        if self.is_remote {
            return Err(io::Error::other("a submission over HTTP starts no programs"));
        }
        crate::confined::check_local_program()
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
        has_cache_tag(real)
            || caches.any(|cache| {
                path.starts_with(&cache) || cache.canonicalize().is_ok_and(|cache| real.starts_with(cache))
            })
    }
}

/// Tools such as uv mark their caches with this file, and make them again.
fn has_cache_tag(folder: &Path) -> bool {
    folder.join("CACHEDIR.TAG").is_file()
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
    setup: Setup,
    editable_sources: Vec<PathBuf>,
    /// The links that the job gets to copies of this machine's system, by their paths.
    system_links: BTreeMap<String, PathBuf>,
    /// Those copies, as the user is told of them.
    system_parts: BTreeSet<String>,
}

impl Project {
    /// Resolves the options and lists their folders. `announce` is called before each is listed, which may take long.
    pub(crate) fn scan(
        options: &ProjectOptions,
        script: &Script<'_>,
        mut submitter: Submitter,
        announce: &mut dyn FnMut(&Path),
    ) -> anyhow::Result<Self> {
        let named =
            options.data.iter().filter_map(|request| submitter.absolute(&request.path).ok()?.canonicalize().ok());
        submitter.data = named.collect();
        let setup = Setup::find(options.environment.as_ref(), script, &submitter)?;
        // A cache that the script names is as writable as one that the caller's variables name.
        let script_caches = setup.assigned.iter().filter(|(name, _)| CACHE_VARIABLES.contains(&name.as_str()));
        submitter.variables.extend(script_caches.map(|(name, value)| (name.clone(), value.clone())));
        let read_only = Some(DataAccess::ReadOnly);
        let mut requested: Vec<_> =
            setup.folders.iter().map(|folder| ("the folder", folder.clone(), read_only)).collect();
        let mut used_paths = Vec::new();
        // Python writes its bytecode there, and would otherwise compile each module again in each process.
        let scratch = Some(DataAccess::Scratch);
        for environment in &setup.environments {
            requested.push(("--env", environment.path.clone(), scratch));
            used_paths.extend(environment.interpreter_of_scripts().filter(|path| path.is_absolute()));
            if let Python::Installed { folder, home } = &environment.python {
                requested.push(("--env: its Python in", folder.clone(), scratch));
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
        let mut project = Self {
            submitter,
            paths,
            access,
            scans,
            setup,
            editable_sources: Vec::new(),
            system_links: BTreeMap::new(),
            system_parts: BTreeSet::new(),
        };
        if let Err(error) = project.add_system_pythons().and_then(|()| project.add_libraries()) {
            project.setup.warnings.push(format!(
                "the job will lack parts of this machine that its software needs, unless its image has them: \
                 cannot copy them to ~/{LIBRARIES_CACHE}: {error}"
            ));
        }
        project.find_editable_sources();
        for path in used_paths.iter().chain(&project.editable_sources) {
            project.paths.keep_valid(path);
        }
        Ok(project)
    }

    /// Takes the real path of one of the job's folders.
    fn is_software(&self, folder: &Path) -> bool {
        let is_named_as_data = self.submitter.data.iter().any(|named| named == folder);
        !is_named_as_data || kind_of(folder).is_some() || folder.ends_with("site-packages")
    }

    fn add_system_pythons(&mut self) -> io::Result<()> {
        for (venv, program) in self.system_pythons() {
            let parts = system_python::parts_of(&program);
            if parts.is_empty() {
                self.setup
                    .warnings
                    .push(format!("the job's image must have {}, which cannot be sent", program.display()));
                continue;
            }
            let copy = self.add_copy(&system_python::files_of(&parts))?;
            let in_job = parts.iter().map(|part| part.to_string_lossy().into_owned());
            self.system_links.extend(in_job.map(|part| (part.clone(), copy.join(part.trim_start_matches('/')))));
            self.system_parts.insert(format!("this machine's {}", program.display()));
            let root = venv.canonicalize()?;
            for scan in self.scans.iter_mut().filter(|scan| scan.root == root) {
                system_python::link_directly(scan, &program);
            }
        }
        Ok(())
    }

    /// Returns each venv that uses a Python of this machine's system, with that program.
    fn system_pythons(&self) -> Vec<(PathBuf, PathBuf)> {
        let with_program = |environment: &Environment| match &environment.python {
            Python::OfSystem(program) => Some((environment.path.clone(), program.clone())),
            _ => None,
        };
        self.setup.environments.iter().filter_map(with_program).collect()
    }

    fn add_libraries(&mut self) -> io::Result<()> {
        let software: Vec<&DataScan> = self.scans.iter().filter(|scan| self.is_software(&scan.root)).collect();
        let found = libraries::find(&software, &libraries::system_folders());
        let told = match Vec::from_iter(found.keys())[..] {
            [] => return Ok(()),
            [only] => format!("this machine's {only}"),
            ref all => format!("{} libraries of this machine", all.len()),
        };
        let copy = self.add_copy(&found)?;
        for name in found.keys() {
            self.system_links
                .extend(libraries::FOLDERS_IN_JOB.map(|folder| (format!("{folder}/{name}"), copy.join(name))));
        }
        self.system_parts.insert(told);
        Ok(())
    }

    /// Makes a copy of these files one of the job's folders, and returns its real path.
    fn add_copy(&mut self, files: &SystemFiles) -> io::Result<PathBuf> {
        let root = libraries::copy(files, &self.submitter.home.join(LIBRARIES_CACHE))?.canonicalize()?;
        if self.access.insert(root.clone(), DataAccess::ReadOnly).is_none() {
            self.scans.push(data::scan(&root, None)?);
            self.paths = JobPaths::new(&self.submitter.workspace, self.access.keys().cloned());
        }
        Ok(root)
    }

    fn find_editable_sources(&mut self) {
        if !self.setup.environments.is_empty() {
            for scan in &self.scans {
                self.editable_sources.extend(python::editable_sources(&scan.root, &scan.list));
            }
        }
    }

    /// Returns the paths outside the workspace that the script names, also through variables and in sourced files.
    fn outside_paths(&self, script: &str) -> BTreeSet<String> {
        script::outside_paths(&format!("{}\n{script}", self.setup.resolved_lines))
    }

    /// Adds the compiled programs that the script calls and that git ignores, such as `build/solver`, to the workspace's
    /// list. An ignored script may hold a token.
    pub(crate) fn add_built_programs(&self, workspace: &mut OutgoingFiles) -> io::Result<()> {
        for program in self.setup.programs.iter().filter(|program| !program.is_symlink()) {
            let Ok(path) = program.strip_prefix(&self.submitter.workspace) else { continue };
            let is_ignored_by_git = workspace.left_behind.iter().any(|(ignored, reason)| {
                path.starts_with(ignored)
                    && matches!(reason, StayReason::Rule { file, .. } if !file.ends_with(IGNORE_FILE))
            });
            let listed = list::by_path(&workspace.list);
            let path = path.as_os_str().as_encoded_bytes();
            let folder = list::split_path(path).0;
            let has_folder = folder.is_empty() || listed.get(folder).is_some_and(|entry| entry.kind() == Kind::Folder);
            if is_ignored_by_git && has_folder && !listed.contains_key(path) && libraries::is_compiled(program) {
                let files = walk::walk(program, ListingPurpose::Whole)?.entries.into_iter();
                workspace.list.entries.extend(files.map(|file| FileEntry { path: path.to_vec(), ..file }));
            }
        }
        Ok(())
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
        for word in self.outside_paths(script) {
            self.paths.keep_valid(&self.submitter.absolute(&word)?);
        }
        let data = self.scans.iter().map(|scan| (&scan.list, &scan.root));
        for (files, root) in [(workspace, &self.submitter.workspace)].into_iter().chain(data) {
            for link in list::leading_out(files, root) {
                self.paths.keep_link_valid(root, link);
            }
        }
        self.paths.keep_tilde_valid(&self.submitter.home, &self.submitter.job_home);

        for Environment { path, python, .. } in &self.setup.environments {
            if matches!(python, Python::Installed { .. }) && !self.paths.is_found_in_job(&path.join("bin/python")) {
                bail!(
                    "{}/bin/python leads to its Python through a link that cannot be sent: {SELF_CONTAINED_ADVICE}",
                    path.display()
                );
            }
        }
        let mounts = self.paths.mounts().into_keys().map(as_text).collect::<anyhow::Result<Vec<&str>>>()?;
        check_folder_paths(&mounts, &self.submitter.workspace.to_string_lossy()).map_err(|refusal| anyhow!("{refusal}"))
    }

    /// Returns the image for a job that names none. `env_image` is empty if the cluster has no such image.
    pub(crate) fn default_image<'a>(&self, usual_image: &'a str, env_image: &'a str) -> &'a str {
        if env_image.is_empty() || self.system_pythons().is_empty() { usual_image } else { env_image }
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

    /// Returns the environment that is active when the script starts.
    pub(crate) fn environment(&self) -> anyhow::Result<Option<ProgramEnvironment>> {
        let active = self.setup.environments.iter().find(|sent| Some(&sent.path) == self.setup.active.as_ref());
        let Some(environment) = active else { return Ok(None) };
        let path = as_text(&environment.path.canonicalize()?)?.to_owned();
        Ok(Some(ProgramEnvironment { path, kind: environment.kind }))
    }

    /// Returns true if the job brings software.
    pub(crate) fn has_software(&self) -> bool {
        self.setup.software_folders().next().is_some()
    }

    /// Returns the caller's variables that the script uses, without those that may be secret.
    pub(crate) fn script_variables(&self) -> &BTreeMap<String, String> {
        &self.setup.variables
    }

    /// Returns the variables with which the script's lines that select software succeed in the job.
    pub(crate) fn substitute_variables(&self, workspace: &FileList) -> Vec<(&'static str, String)> {
        let is_sent = |path: &Path| path.canonicalize().is_ok_and(|real| self.paths.carries(&real));
        let mut texts = self.setup.substitute_files(&self.submitter, is_sent);
        let mut variables = Vec::from_iter(texts.contains_key(SETUP_FILE).then(|| ("BASH_ENV", SETUP_FILE.to_owned())));
        if self.setup.wants_git {
            texts.extend(
                git::substitute(&self.submitter.workspace, workspace).map(|text| (git::PROGRAM.to_owned(), text)),
            );
        }
        texts.extend(secrets_files::substitute(workspace));
        let mut files: Map<String, Value> = texts.into_iter().map(|(path, text)| (path, text.into())).collect();
        files.extend(
            self.system_links.iter().map(|(path, copy)| (path.clone(), json!({ "link": copy.to_string_lossy() }))),
        );
        if !files.is_empty() {
            variables.push((gpun_proto::SUBSTITUTES_VARIABLE, Value::Object(files).to_string()));
        }
        variables
    }

    /// Returns the user's variables that name a cache in a data folder. Without them a library would not look there.
    pub(crate) fn cache_variables(&self) -> Vec<(&'static str, String)> {
        let mut variables = Vec::new();
        for name in CACHE_VARIABLES {
            if let Some(path) = self.submitter.path_variable(name).filter(|_| !self.setup.assigned.contains_key(name))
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
