//! Which cluster a command means.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use gpun_proto::step::SOCKET_FOLDER;

/// Names the cluster's folder for every command.
pub const DIR_VARIABLE: &str = "GPUN_DIR";
/// The configuration's name below the cluster's folder.
pub const CONFIG_FILE: &str = "gpunion.toml";
/// The machine's own cluster, where it has one with a configuration.
const ETC: &str = "/etc/gpunion";
/// The machine's own cluster otherwise.
pub const DEFAULT_DIR: &str = "/var/lib/gpunion";

/// Where jobs find it: the file of that name is in the cluster's folder.
const SLURM_VARIABLE: &str = "SLURM_CONF";

/// The cluster's folder: that of `GPUN_DIR`; else that of the file which `SLURM_CONF` names, as in jobs; else that whose `bin` the
/// command was found in; else the machine's own, `/etc/gpunion` or `/var/lib/gpunion`. The second, third and fourth count if they
/// have a `gpunion.toml`.
pub fn dir() -> PathBuf {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let is_one = |dir: &PathBuf| dir.join(CONFIG_FILE).exists();
    set(DIR_VARIABLE)
        .or_else(|| set(SLURM_VARIABLE)?.parent().map(Path::to_owned).filter(is_one))
        .or_else(|| folder_of_bin().filter(is_one))
        .or_else(|| Some(PathBuf::from(ETC)).filter(is_one))
        .unwrap_or_else(|| PathBuf::from(DEFAULT_DIR))
}

/// The folder above the `bin` in which this command was found, by the name under which it was called.
fn folder_of_bin() -> Option<PathBuf> {
    let called = PathBuf::from(std::env::args_os().next()?);
    let found = if called.components().count() > 1 {
        called
    } else {
        let folders = std::env::var_os("PATH")?;
        std::env::split_paths(&folders).map(|folder| folder.join(&called)).find(|path| path.exists())?
    };
    // The folder itself may be reached through links; the command is one.
    let bin = found.parent()?.canonicalize().ok()?;
    bin.ends_with("bin").then(|| bin.parent().map(Path::to_owned)).flatten()
}

/// The socket of the controller of the cluster in `dir`.
pub fn socket(dir: &Path) -> PathBuf {
    dir.join(gpun_proto::CONTROLLER_SOCKET)
}

/// The nodes of the cluster that have their daemon on this machine.
pub(crate) fn local_nodes(dir: &Path) -> io::Result<Vec<String>> {
    let files = fs::read_dir(dir.join(SOCKET_FOLDER))?.flatten().filter_map(|file| file.file_name().into_string().ok());
    let mut names: Vec<String> =
        files.filter_map(|name| Some(name.strip_prefix("owner-")?.strip_suffix(".sock")?.to_owned())).collect();
    names.sort();
    Ok(names)
}
