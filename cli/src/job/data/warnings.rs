//! Tells the user how a sealed job will differ from one at home. [`super::missing`] has the folders that it will lack.

use std::{
    io,
    path::{Path, PathBuf},
};

use gpun_depot::{
    list,
    outgoing::{OutgoingFiles, StayReason},
    program_state, size,
    walk::IGNORE_FILE,
};
use gpun_proto::{
    core::depot::DataAccess,
    pb::{FileList, file_entry::Kind},
};

use super::{Project, missing, python, script, setup::is_users_secret};

/// The most warnings of one kind.
pub(super) const WARNINGS_MAX: usize = 10;

impl Project {
    /// Returns the warnings about the script's lines, and about the tokens that stay behind.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.setup.warnings.iter().take(WARNINGS_MAX).cloned().collect();
        for scan in &self.scans {
            let secrets = scan.left_behind.iter().filter(|(_, reason)| *reason == StayReason::Secrets);
            // Git does without its settings.
            let secrets = secrets.filter(|_| !scan.root.ends_with(".git"));
            for (path, _) in secrets.take(WARNINGS_MAX) {
                let secret = self.shown(&scan.root.join(path));
                lines
                    .push(format!("{secret} is not sent, because it may hold a token; --export=NAME sends a variable"));
            }
        }
        lines
    }

    /// Warns of each `:scratch` folder that holds results. `returned_to` tells what jobs have returned to a folder.
    pub(crate) fn warnings_about_scratch(
        &self,
        returned_to: impl Fn(&Path) -> io::Result<FileList>,
    ) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        for (folder, access) in &self.access {
            let is_for_programs = self.submitter.is_in_cache(folder, folder) || self.is_software(folder);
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

    pub(crate) fn warning_about_variables(&self, is_exported: impl Fn(&str) -> bool) -> Option<String> {
        self.setup.warning_about_variables(is_exported)
    }

    /// Returns a line for each ignored file that the script names, except for those that have a warning as a program's state.
    pub(crate) fn warnings_about_ignored_files(&self, workspace: &OutgoingFiles) -> Vec<String> {
        let sent = list::by_path(&workspace.list);
        let mut lines = Vec::new();
        for (path, reason) in workspace.left_behind.iter().filter(|(_, why)| matches!(why, StayReason::Rule { .. })) {
            let location = self.paths.workspace().join(path);
            let has_own_warning = workspace.state_left_behind.contains_key(path)
                || self.setup.secrets_files.iter().any(|file| file.path == location);
            if self.setup.named_paths.contains(&location)
                && location.is_file()
                && !has_own_warning
                && !sent.contains_key(path.as_os_str().as_encoded_bytes())
            {
                lines.push(format!(
                    "{} is not sent ({reason}): if the job reads it, {}",
                    path.display(),
                    advice_to_send(path)
                ));
            }
        }
        lines.truncate(WARNINGS_MAX);
        lines
    }

    /// Names the secrets that `--export=ALL` sends.
    pub(crate) fn warning_about_all_variables(&self) -> Option<String> {
        let names = self.submitter.variables.keys().map(String::as_str).filter(|name| is_users_secret(name));
        let names = names.collect::<Vec<_>>().join(", ");
        (!names.is_empty()).then(|| {
            format!("--export=ALL sends {names} to the job's machine too: remove ALL, and name the variables that the job needs")
        })
    }

    /// Lists the software that the job brings, with its size.
    pub(crate) fn describe_software(&self) -> Vec<String> {
        let paths = self.setup.software_folders();
        let describe = |path: &PathBuf| {
            let scan = self.scans.iter().find(|scan| path.canonicalize().is_ok_and(|real| real == scan.root))?;
            Some(format!("{} ({})", self.shown(path), size(list::bytes(&scan.list))))
        };
        paths.filter_map(describe).chain(self.system_parts.iter().cloned()).collect()
    }

    /// Returns a path as the user would type it.
    pub(super) fn shown(&self, path: &Path) -> String {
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

/// Returns a line for each ignored folder that the script uses, and that is not in the job as the script needs it.
pub(in crate::job) fn warnings_about_ignored_folders(
    root: &Path,
    workspace: &OutgoingFiles,
    script: &str,
) -> Vec<String> {
    let sent = list::by_path(&workspace.list);
    let mut lines = Vec::new();
    for (path, reason) in &workspace.left_behind {
        if let Some(folder) = path.to_str().and_then(|path| path.strip_suffix('/'))
            && lines.len() < WARNINGS_MAX
            && matches!(reason, StayReason::Rule { .. })
            && !workspace.environments.contains(path)
            && missing::data_set_of(root, path).is_none()
        {
            let word = quoted(folder);
            let mut remedies = Vec::new();
            if !sent.contains_key(folder.as_bytes()) && script::expects_folder(script, path) {
                remedies.push(format!("to write there, put `mkdir -p {word}` in the script"));
            }
            // Nothing comes back from a data folder.
            let is_sent = |named: &Path| {
                let file = sent.get(named.strip_prefix(".").unwrap_or(named).as_os_str().as_encoded_bytes());
                file.is_some_and(|file| file.kind() == Kind::File)
            };
            let has_input = |named: &PathBuf| !is_sent(named) && program_state::may_be_input(&root.join(named));
            if script::arguments_in(script, path).iter().any(has_input)
                && !program_state::is_for_results(&root.join(folder))
            {
                remedies.push(format!("to read it, add --data={word}"));
            }
            lines.extend(
                (!remedies.is_empty()).then(|| format!("{folder} is not sent ({reason}): {}", remedies.join("; "))),
            );
        }
    }
    lines
}

/// Quotes a path for a shell if it needs that. A `~` may be quoted too, because the options expand it themselves.
pub(super) fn quoted(path: &str) -> String {
    if path.chars().all(|sign| sign.is_alphanumeric() || "/._-~+,:@%=".contains(sign)) {
        return path.to_owned();
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}
