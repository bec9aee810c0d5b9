//! Finds the folders that a sealed job will lack, and the options that bring all of them.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use gpun_depot::{
    list,
    outgoing::{OutgoingFiles, StayReason},
    program_state,
};

use super::{
    Project, has_cache_tag,
    paths::is_system_folder,
    python,
    warnings::{WARNINGS_MAX, quoted},
};

/// A script's paths in these folders are more likely to mean the job's own files than those of this machine.
const JOBS_OWN_FOLDERS: [&str; 5] = ["/opt", "/run", "/tmp", "/var", "/offers"];

/// How much of a folder is searched for links before it is advised.
const SEARCHED_ENTRIES_MAX: usize = 5000;
const ADVISED_FOLDERS_MAX: usize = 20;

/// A path of this machine that the job will not find, and the warning about it.
pub(crate) struct Missing {
    path: PathBuf,
    warning: String,
}

impl Project {
    /// Returns what the files that are sent lead to, and what git's rules hold back of the project's data.
    pub(crate) fn missing_for_files(&self, workspace: &OutgoingFiles) -> Vec<Missing> {
        let root = self.paths.workspace();
        let mut missing = Vec::new();
        let mut add = |path: PathBuf, warning| missing.push(Missing { path, warning });
        let leading_out = list::leading_out(&workspace.list, root);
        for link in leading_out.filter(|link| !self.paths.is_found_in_job(&root.join(link))) {
            let warning = "is a link that points outside the workspace: the job will not find its target";
            add(root.join(link), format!("{} {warning}", link.display()));
        }
        let mut data_sets = BTreeSet::new();
        for (path, reason) in workspace.left_behind.iter().filter(|(_, why)| matches!(why, StayReason::Rule { .. })) {
            let location = root.join(path);
            if location.is_symlink() && location.is_dir() {
                if !self.paths.is_found_in_job(&location) {
                    add(location, format!("neither the link {} nor its target is sent", path.display()));
                }
            } else if let Some(folder) = data_set_of(root, path).filter(|folder| data_sets.insert(*folder)) {
                add(root.join(folder), format!("{} is not sent ({reason})", path.display()));
            }
        }
        for scan in &self.scans {
            let links = list::leading_out(&scan.list, &scan.root).map(|path| scan.root.join(path));
            let mut broken = links.filter(|link| link.exists() && !self.paths.is_found_in_job(link));
            if let Some(link) = broken.next() {
                let more = match broken.count() {
                    0 => String::new(),
                    count => format!(" (and {count} more)"),
                };
                add(link.clone(), format!("{}{more} is a link to what is not sent", self.shown(&link)));
            }
            // The files of git-annex are links into `.git`.
            let objects = scan.root.join(".git/annex/objects");
            if objects.is_dir() && self.scans.iter().all(|other| other.root != objects) {
                add(objects, format!("{} has links into .git, which is not sent", self.shown(&scan.root)));
            }
        }
        for source in &self.editable_sources {
            let is_above = root != source && root.starts_with(source);
            if is_above || !self.paths.is_found_in_job(source) {
                let remedy = if is_above { "; submit from that folder" } else { "" };
                let shown = self.shown(source);
                add(source.clone(), format!("the environment imports from {shown}, which is not sent{remedy}"));
            }
        }
        missing
    }

    /// Returns what the script or its Python may use here. An image that the user has chosen may have it too.
    pub(crate) fn missing_for_script(&self, script: &str) -> Vec<Missing> {
        let mut missing = Vec::new();
        for word in self.outside_paths(script) {
            let Ok(path) = self.submitter.absolute(&word) else { continue };
            let Ok(real) = path.canonicalize() else { continue };
            let is_empty = real.read_dir().is_ok_and(|mut entries| entries.next().is_none());
            if (is_empty && self.submitter.is_in_cache(&path, &real))
                || missing.iter().any(|known: &Missing| known.path == path)
            {
                continue;
            }
            let is_jobs_own = word.starts_with('/')
                && !real.starts_with(&self.submitter.home)
                && JOBS_OWN_FOLDERS.iter().any(|folder| path.starts_with(folder));
            let is_substituted = self.setup.substitutes_path(&path);
            let is_above_own = self.submitter.home.starts_with(&real) || self.paths.workspace().starts_with(&real);
            if !is_jobs_own && !is_above_own && !is_substituted && !is_system_folder(&real) && !has_cache_tag(&real) {
                let shown = if word.starts_with('/') { self.shown(&path) } else { word };
                missing
                    .push(Missing { path, warning: format!("the script names {shown}, which the job will not find") });
            }
        }
        for program in &self.setup.other_programs {
            let remedy = "load its module in the script, or put its folder into the script's PATH";
            let warning = format!("the job will not find {}: {remedy}", self.shown(program));
            missing.push(Missing { path: program.clone(), warning });
        }
        for path in self.setup.user_packages(&self.submitter) {
            let warning = format!("Python finds packages in {} here, which the job will not", self.shown(&path));
            missing.push(Missing { path, warning });
        }
        missing.retain(|missing| !self.paths.is_found_in_job(&missing.path));
        missing
    }

    /// Returns the first warnings, and a last line with the options that bring what all of them name.
    pub(crate) fn warnings_about(&self, missing: Vec<Missing>) -> Vec<String> {
        let mut options = Vec::new();
        for folder in self.folders_that_bring(missing.iter().map(|missing| missing.path.as_path())) {
            let is_environment = self.setup.environments.is_empty() && python::kind_of(&folder).is_some();
            let has_env = options.iter().any(|option: &String| option.starts_with("--env"));
            let name = if is_environment && !has_env { "env" } else { "data" };
            options.push(format!("--{name}={}", quoted(&self.shown(&folder))));
        }
        let mut lines: Vec<String> = missing.into_iter().map(|missing| missing.warning).take(WARNINGS_MAX).collect();
        if !options.is_empty() {
            lines.push(format!("to send that, add {} (nothing comes back from there)", options.join(" ")));
        }
        lines
    }

    /// Returns the outermost folders that have `paths` and the targets of the links in them, and that may be sent.
    fn folders_that_bring<'a>(&self, paths: impl Iterator<Item = &'a Path>) -> Vec<PathBuf> {
        let mut pending: Vec<PathBuf> = paths.map(Path::to_owned).collect();
        pending.reverse();
        // Each folder as it is named, and its real path.
        let mut folders: Vec<(PathBuf, PathBuf)> = Vec::new();
        while folders.len() < ADVISED_FOLDERS_MAX
            && let Some(path) = pending.pop()
        {
            let Some(folder) = folder_with(&path) else { continue };
            let Ok(real) = self.submitter.check_data_folder(&folder) else { continue };
            if folders.iter().any(|(_, other)| real.starts_with(other)) {
                continue;
            }
            let entries = walkdir::WalkDir::new(&real).into_iter().take(SEARCHED_ENTRIES_MAX).flatten();
            let links = entries.filter(walkdir::DirEntry::path_is_symlink).map(walkdir::DirEntry::into_path);
            // An environment's Python comes with it.
            let is_environment = python::kind_of(&real).is_some();
            pending.extend(links.filter(|link| !is_environment && !self.paths.has_target_of(link)));
            folders.retain(|(_, other)| !other.starts_with(&real));
            folders.push((folder, real));
        }
        folders.into_iter().map(|(folder, _)| folder).collect()
    }
}

/// Returns the folder of a data set in the workspace at `root`, if the ignored `path` is a part of one.
pub(super) fn data_set_of<'a>(root: &Path, path: &'a Path) -> Option<&'a Path> {
    let is_noise = path.iter().any(|name| name.as_encoded_bytes().starts_with(b".") || name == "__pycache__");
    let has_files = |folder: &Path| root.join(folder).read_dir().is_ok_and(|mut entries| entries.next().is_some());
    program_state::data_set_of(path).filter(|folder| !is_noise && has_files(folder))
}

/// Returns the folder to name with `--data` for a folder, a file or a link.
fn folder_with(path: &Path) -> Option<PathBuf> {
    let real = path.canonicalize().ok()?;
    if real.is_dir() {
        return Some(path.components().collect());
    }
    Some(if path.is_symlink() { real.parent()? } else { path.parent()? }.to_owned())
}
