//! Handles the `.env` files that a job may read. They never travel, so their variables must come with `--export`.

use std::path::Path;

use anyhow::bail;
use gpun_depot::list;
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};

use super::{
    Project,
    setup::{SecretsFile, assigned_names},
    warnings::quoted,
};

/// The job's `.env` is a link to this file. An empty one would make `export $(cat .env)` print all variables.
const PLACEHOLDER: &str = "/etc/gpun-dotenv";

/// Returns the path and the text of the file to which a link of [`Project::replace_secrets_files`] leads, if there is one.
pub(super) fn substitute(workspace: &FileList) -> Option<(String, String)> {
    let has_link = workspace.entries.iter().any(|entry| entry.content == PLACEHOLDER.as_bytes());
    has_link.then(|| (PLACEHOLDER.to_owned(), "GPUN_DOTENV_IS_SENT=no\n".to_owned()))
}

impl Project {
    /// Lets the script's lines succeed where the user has exported variables of their file, by a placeholder.
    /// Returns warnings. `is_copied_later` means that the job does not get this list.
    pub(crate) fn replace_secrets_files(
        &self,
        workspace: &mut FileList,
        is_exported: impl Fn(&str) -> bool,
        is_copied_later: bool,
    ) -> anyhow::Result<Vec<String>> {
        let mut lines = Vec::new();
        for SecretsFile { path, is_guarded, may_refuse } in &self.setup.secrets_files {
            let inside = path.strip_prefix(self.paths.workspace()).ok();
            let is_listed = |path: &Path| workspace.entries.iter().any(|entry| list::path(entry) == path);
            if inside.is_some_and(is_listed) {
                continue;
            }
            let place = inside.filter(|path| {
                !is_copied_later && path.parent().is_some_and(|folder| folder == Path::new("") || is_listed(folder))
            });
            let names = assigned_names(path);
            let missing: Vec<&str> = names.iter().map(String::as_str).filter(|name| !is_exported(name)).collect();
            let is_chosen = names.is_empty() || missing.len() < names.len();
            let shown = self.shown(path);
            let mut remedies = Vec::new();
            if !missing.is_empty() {
                let (file, names) = (quoted(&path.to_string_lossy()), missing.join(","));
                remedies.push(format!("pass its variables with `(set -a; . {file}; sbatch --export={names} …)`"));
            }
            let mut would_fail = !is_guarded;
            match place {
                Some(path) if is_chosen => {
                    workspace.entries.push(link_to_placeholder(path));
                    would_fail = false;
                }
                None if would_fail => remedies.push(format!("put `[ ! -e {} ] ||` before that line", quoted(&shown))),
                _ => {}
            }
            let line = format!("{shown} is never sent; if the job reads it, {}", remedies.join(", and "));
            if would_fail && *may_refuse {
                bail!("the script sources {shown}, which is never sent: {}", remedies.join(", and "));
            }
            lines.extend((!remedies.is_empty()).then_some(line));
        }
        Ok(lines)
    }
}

fn link_to_placeholder(path: &Path) -> FileEntry {
    let path = path.as_os_str().as_encoded_bytes().to_vec();
    FileEntry { path, kind: Kind::Link.into(), mode: 0o777, content: PLACEHOLDER.into(), ..FileEntry::default() }
}
