//! Finds the folder of the cluster that a command is meant for.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use gpun_proto::step::SOCKET_FOLDER;

/// The environment variable that names the cluster's folder for every command.
pub(crate) const DIR_VARIABLE: &str = "GPUN_DIR";
/// The name of the configuration file in the cluster's folder.
pub(crate) const CONFIG_FILE: &str = "gpunion.toml";
/// The folder of the machine's own cluster, if it contains a configuration file.
const ETC_DIR: &str = "/etc/gpunion";
/// The folder that is used when nothing else names a cluster.
pub(crate) const DEFAULT_DIR: &str = "/var/lib/gpunion";

/// The variable that is set in jobs. It names a file in the cluster's folder.
const SLURM_CONF_VARIABLE: &str = "SLURM_CONF";

/// Returns the cluster's folder, which is the first of these:
///
/// 1. The value of `GPUN_DIR`.
/// 2. The folder of the file that `SLURM_CONF` names.
/// 3. The parent of the `bin` folder in which the command was found.
/// 4. `/etc/gpunion`.
/// 5. `/var/lib/gpunion`.
///
/// The second, third and fourth only count if they contain a `gpunion.toml`.
pub fn dir() -> PathBuf {
    if let Some(dir) = path_variable(DIR_VARIABLE) {
        return dir;
    }
    if let Some(file) = path_variable(SLURM_CONF_VARIABLE)
        && let Some(dir) = file.parent()
        && has_config(dir)
    {
        return dir.to_owned();
    }
    if let Some(dir) = parent_of_own_bin()
        && has_config(&dir)
    {
        return dir;
    }
    PathBuf::from(if has_config(Path::new(ETC_DIR)) { ETC_DIR } else { DEFAULT_DIR })
}

/// Returns the path in an environment variable, unless the variable is unset or empty.
pub(crate) fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn has_config(dir: &Path) -> bool {
    dir.join(CONFIG_FILE).exists()
}

/// Looks this command up by the name under which it was called. If it is in a `bin` folder, returns that folder's
/// parent.
///
/// With this, a command in a cluster's `bin` finds that cluster without any variable.
fn parent_of_own_bin() -> Option<PathBuf> {
    let called = PathBuf::from(std::env::args_os().next()?);
    let command = if called.components().count() > 1 {
        called
    } else {
        let folders = std::env::var_os("PATH")?;
        std::env::split_paths(&folders).map(|folder| folder.join(&called)).find(|path| path.exists())?
    };
    // Only the folder is resolved. The command itself is a link, which may lead out of the cluster's folder.
    let folder = command.parent()?.canonicalize().ok()?;
    if !folder.ends_with("bin") {
        return None;
    }
    folder.parent().map(Path::to_owned)
}

/// Returns the path of the controller's socket for the cluster in `dir`.
pub fn socket(dir: &Path) -> PathBuf {
    dir.join(gpun_proto::CONTROLLER_SOCKET)
}

/// Returns the sorted names of the nodes that have an owner's socket in `dir`, and so a daemon on this machine.
pub(crate) fn local_nodes(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir.join(SOCKET_FOLDER))?.flatten() {
        let Ok(file_name) = entry.file_name().into_string() else { continue };
        if let Some(node) = file_name.strip_prefix("owner-").and_then(|rest| rest.strip_suffix(".sock")) {
            names.push(node.to_owned());
        }
    }
    names.sort();
    Ok(names)
}
