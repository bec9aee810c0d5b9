//! Tells the user what a sealed job will lack, and which option would bring it.

use std::{
    io,
    path::{Path, PathBuf},
};

use gpun_depot::{
    data::DataScan,
    list,
    outgoing::{OutgoingFiles, StayReason},
    program_state, size,
    walk::IGNORE_FILE,
};
use gpun_proto::{core::depot::DataAccess, pb::FileList};

use super::{Project, paths::is_system_folder, python, script};

/// The most warnings of one kind.
const WARNINGS_MAX: usize = 10;

/// A script's paths in these folders are more likely to mean the job's own files than those of this machine.
const JOBS_OWN_FOLDERS: [&str; 5] = ["/opt", "/run", "/tmp", "/var", "/offers"];

enum SendOption {
    Env,
    Data,
}

impl Project {
    /// Returns a line for each thing that the job certainly lacks.
    pub(crate) fn warnings(&self, workspace: &OutgoingFiles) -> Vec<String> {
        let mut lines: Vec<String> = self.setup.warnings.iter().take(WARNINGS_MAX).cloned().collect();
        for path in list::leading_out(&workspace.list, self.paths.workspace()) {
            let link = self.paths.workspace().join(path);
            if lines.len() < WARNINGS_MAX && !self.paths.is_found_in_job(&link) {
                lines.push(format!(
                    "{} is a link that points outside the workspace: the job will not find its target{}",
                    path.display(),
                    self.advice_for_link(&link)
                ));
            }
        }
        lines.extend(self.ignored_links(workspace).take(WARNINGS_MAX));
        for scan in &self.scans {
            let links = list::leading_out(&scan.list, &scan.root).map(|path| scan.root.join(path));
            let mut broken = links.filter(|link| link.exists() && !self.paths.is_found_in_job(link));
            if let Some(link) = broken.next() {
                let more = match broken.count() {
                    0 => String::new(),
                    count => format!(" (and {count} more)"),
                };
                lines.push(format!("{}{more} is a link to what is not sent{}", self.shown(&link), self.advice(&link)));
            }
            lines.extend(self.link_into_git(scan));
            let secrets = scan.left_behind.iter().filter(|(_, reason)| *reason == StayReason::Secrets);
            for (path, _) in secrets.take(WARNINGS_MAX) {
                let secret = self.shown(&scan.root.join(path));
                lines
                    .push(format!("{secret} is not sent, because it may hold a token; --export=NAME sends a variable"));
            }
        }
        lines.extend(self.editable_sources.iter().filter_map(|source| self.missing_source(source)).take(WARNINGS_MAX));
        lines
    }

    /// Warns of each `:scratch` folder that holds results. `returned_to` tells what jobs have returned to a folder.
    pub(crate) fn warnings_about_scratch(
        &self,
        returned_to: impl Fn(&Path) -> io::Result<FileList>,
    ) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        for (folder, access) in &self.access {
            let is_for_programs = self.submitter.is_in_cache(folder, folder) || python::kind_of(folder).is_some();
            if *access != DataAccess::Scratch || is_for_programs {
                continue;
            }
            if !program_state::is_for_results(folder) && returned_to(folder)?.entries.is_empty() {
                continue;
            }
            let remedy = match folder.strip_prefix(self.paths.workspace()) {
                Ok(inside) => format!("leave the option out, and {}", advice_to_send(&inside.join(""))),
                Err(_) => "let the job write to a folder in the workspace".to_owned(),
            };
            let shown = self.shown(folder);
            lines.push(format!(
                "what the job writes to {shown} is dropped, because of --data={}:scratch; to keep results, {remedy}",
                quoted(&shown)
            ));
        }
        Ok(lines)
    }

    /// Warns of a data folder of git-annex, whose files are links into `.git`.
    fn link_into_git(&self, scan: &DataScan) -> Option<String> {
        let objects = scan.root.join(".git/annex/objects");
        if !objects.is_dir() || self.scans.iter().any(|other| other.root == objects) {
            return None;
        }
        Some(format!("{} has links into .git, which is not sent{}", self.shown(&scan.root), self.advice(&objects)))
    }

    fn missing_source(&self, source: &Path) -> Option<String> {
        let workspace = self.paths.workspace();
        let advice = if workspace != source && workspace.starts_with(source) {
            "; submit from that folder".to_owned()
        } else if self.paths.is_found_in_job(source) {
            return None;
        } else {
            self.advice(source)
        };
        Some(format!("the environment imports from {}, which is not sent{advice}", self.shown(source)))
    }

    /// Warns of ignored links that lead out of the workspace, as a project's link to its data often does.
    fn ignored_links<'a>(&'a self, workspace: &'a OutgoingFiles) -> impl Iterator<Item = String> + 'a {
        workspace.left_behind.iter().filter_map(|(path, reason)| {
            let link = self.paths.workspace().join(path);
            if !matches!(reason, StayReason::Rule { .. }) || !link.is_symlink() || !link.is_dir() {
                return None;
            }
            (!self.paths.is_found_in_job(&link)).then(|| {
                format!("neither the link {} nor its target is sent{}", path.display(), self.advice_for_link(&link))
            })
        })
    }

    /// Names an environment that stays behind, if the job brings none. Its image may have the programs.
    pub(crate) fn warning_about_environment(&self, workspace: &OutgoingFiles) -> Option<String> {
        if !self.setup.environments.is_empty() || !self.setup.warnings.is_empty() {
            return None;
        }
        let in_workspace = workspace.environments.iter().map(|path| self.paths.workspace().join(path));
        let selected = self.setup.unsent_environment.clone().or_else(|| python::activated(&self.submitter));
        let mut candidates = selected.into_iter().chain(in_workspace);
        let path = candidates.find(|path| path.canonicalize().is_ok_and(|real| !self.paths.touches_data(&real)))?;
        let shown = self.shown(&path);
        Some(format!("the environment {shown} is not sent: add --env={} to run in it", quoted(&shown)))
    }

    pub(crate) fn warnings_about_variables(&self, is_exported: impl Fn(&str) -> bool) -> Vec<String> {
        self.setup.warnings_about_variables(is_exported)
    }

    /// Lists the software that the job brings, with its size.
    pub(crate) fn describe_software(&self) -> Vec<String> {
        let paths = self.setup.software_folders();
        let describe = |path: &PathBuf| {
            let scan = self.scans.iter().find(|scan| path.canonicalize().is_ok_and(|real| real == scan.root))?;
            Some(format!("{} ({})", self.shown(path), size(list::bytes(&scan.list))))
        };
        paths.filter_map(describe).collect()
    }

    /// Returns a line for each path in the script that exists here and not in the job. The script may not need it.
    pub(crate) fn warnings_about_paths(&self, script: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for word in script::outside_paths(script) {
            let Ok(path) = self.submitter.absolute(&word) else { continue };
            let Ok(real) = path.canonicalize() else { continue };
            let is_jobs_own = word.starts_with('/')
                && !real.starts_with(&self.submitter.home)
                && JOBS_OWN_FOLDERS.iter().any(|folder| path.starts_with(folder));
            let is_substituted = self.setup.substitutes_path(&path);
            let is_above_own = self.submitter.home.starts_with(&real) || self.paths.workspace().starts_with(&real);
            if !is_jobs_own
                && !is_above_own
                && !is_substituted
                && !is_system_folder(&real)
                && !self.paths.is_found_in_job(&path)
            {
                lines.push(format!("the script names {word}, which the job will not find{}", self.advice(&path)));
            }
        }
        for program in &self.setup.other_programs {
            let remedy = "load its module in the script, or put its folder into the script's PATH";
            lines.push(format!("the job will not find {}: {remedy}{}", self.shown(program), self.advice(program)));
        }
        lines.truncate(WARNINGS_MAX);
        lines
    }

    /// Returns the option that would give the job `path`, and the folder to name with it.
    fn option_that_sends(&self, path: &Path) -> Option<(SendOption, String)> {
        let real = path.canonicalize().ok()?;
        let folder: PathBuf = match path.parent() {
            _ if real.is_dir() => path.to_owned(),
            Some(parent) if !path.is_symlink() => parent.to_owned(),
            _ => real.parent().unwrap_or(&real).to_owned(),
        };
        self.submitter.check_data_folder(&folder).ok()?;
        let is_environment = self.setup.environments.is_empty() && python::kind_of(&folder).is_some();
        Some((
            if is_environment { SendOption::Env } else { SendOption::Data },
            quoted(&self.shown(&folder)).to_string(),
        ))
    }

    /// Returns the end of a message about a path that the job lacks. It is empty if no option would help.
    fn advice(&self, path: &Path) -> String {
        match self.option_that_sends(path) {
            Some((SendOption::Env, folder)) => format!("; add --env={folder}"),
            Some((SendOption::Data, folder)) => format!("; add --data={folder}"),
            None => String::new(),
        }
    }

    /// Like [`Self::advice`], for a link in the workspace. Such a link often leads to the place for results.
    fn advice_for_link(&self, link: &Path) -> String {
        let advice = self.advice(link);
        if let Some((SendOption::Data, _)) = self.option_that_sends(link) {
            return format!("{advice} (that is read-only: results belong in the workspace)");
        }
        advice
    }

    /// Returns a path as the user would type it.
    fn shown(&self, path: &Path) -> String {
        if let Ok(below) = path.strip_prefix(self.paths.workspace()) {
            return below.display().to_string();
        }
        match path.strip_prefix(&self.submitter.home) {
            Ok(below) if self.submitter.home != Path::new("/") => format!("~/{}", below.display()),
            _ => path.display().to_string(),
        }
    }
}

/// Returns lines on the ignored files that the job is likely to miss: a program's own state, and those that git may track.
pub(crate) fn warnings_about_unsent_files(workspace: &OutgoingFiles) -> Vec<String> {
    let mut lines = workspace.git_problems.clone();
    for (ignored, state) in workspace.state_left_behind.iter().take(WARNINGS_MAX) {
        lines.push(format!(
            "{} is not sent, because git ignores it; if the job continues from it, {}",
            state.display(),
            advice_to_send(ignored)
        ));
    }
    if workspace.state_left_behind.len() > WARNINGS_MAX {
        lines.push("more such files are not sent; `gpun workspace show` lists them".to_owned());
    }
    lines
}

/// Names the line that sends a path which git ignores.
fn advice_to_send(ignored: &Path) -> String {
    let mut pattern = String::new();
    for sign in ignored.to_string_lossy().chars() {
        if r"\*?[]{}".contains(sign) {
            pattern.push('\\');
        }
        pattern.push(sign);
    }
    format!("add the line `!{pattern}` to {IGNORE_FILE}")
}

/// Returns a line for each ignored folder that the script uses without making it.
pub(in crate::job) fn warnings_about_ignored_folders(
    root: &Path,
    workspace: &OutgoingFiles,
    script: &str,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (path, reason) in &workspace.left_behind {
        if let Some(folder) = path.to_str().and_then(|path| path.strip_suffix('/'))
            && lines.len() < WARNINGS_MAX
            && matches!(reason, StayReason::Rule { .. })
            && !workspace.environments.contains(path)
            && script::expects_folder(script, path)
        {
            let word = quoted(folder);
            let mut line = format!(
                "the job will not have the folder {folder} ({reason}): to write there, put `mkdir -p {word}` in the \
                 script"
            );
            // Nothing comes back from a data folder.
            if !program_state::is_for_results(&root.join(folder)) {
                line.push_str(&format!("; to read it, add --data={word}"));
            }
            lines.push(line);
        }
    }
    lines
}

/// Quotes a path for a shell if it needs that. A `~` may be quoted too, because the options expand it themselves.
fn quoted(path: &str) -> String {
    if path.chars().all(|sign| sign.is_alphanumeric() || "/._-~+,:@%=".contains(sign)) {
        return path.to_owned();
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}
