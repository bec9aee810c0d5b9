//! The cluster's folder on this machine, and the files that users and jobs find in it.

use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::Context;

use super::{links, nodefile};
use crate::{catalog::Catalog, cluster, man};

/// The option `--dir`.
#[derive(clap::Args)]
pub struct Folder {
    /// The cluster's folder (default: GPUN_DIR, else /var/lib/gpunion)
    #[arg(long)]
    dir: Option<String>,
}

impl Folder {
    /// Returns the absolute path of the folder, which need not exist.
    pub fn path(&self) -> anyhow::Result<PathBuf> {
        let dir = self.dir.as_ref().map_or_else(cluster::dir, PathBuf::from);
        std::path::absolute(&dir).with_context(|| format!("cannot resolve {}", dir.display()))
    }
}

/// Atomically replaces a file with one that everybody may read. A power cut leaves either the old file or the new one.
pub(crate) fn write_whole(path: &Path, text: &str) -> std::io::Result<()> {
    // A machine whose disk is full must still start, and only its daemon can free the guests' share.
    if std::fs::read(path).is_ok_and(|present| present == text.as_bytes()) {
        return Ok(());
    }
    gpun_host::file::replace(path, text.as_bytes(), 0o644)
}

/// Writes what users and jobs look for in the cluster's folder: the commands, their manual, and a `slurm.conf`.
pub(crate) fn write_programs(dir: &Path, host: &str, catalog: &Catalog) -> anyhow::Result<()> {
    write_slurm_conf(dir, host)?;
    links::install_for_jobs(&dir.join("bin"), &catalog.slurm_names())?;
    man::write(&dir.join("share/man"), catalog)?;
    Ok(())
}

/// Writes a minimal `slurm.conf` for programs that look for Slurm's configuration. `SLURM_CONF` names it in jobs.
///
/// Slurm has no such `AuthType`, so its own commands fail with this file. Otherwise a job that calls them on a machine
/// with both systems would act on the Slurm job that has its number.
fn write_slurm_conf(dir: &Path, host: &str) -> anyhow::Result<()> {
    let path = dir.join("slurm.conf");
    let name = nodefile::cluster_name(dir).unwrap_or_else(|| "gpunion".to_owned());
    let text = format!(
        "# Written by `gpun up` for programs that look for this file. gpunion reads {} instead.\n\
         ClusterName={name}\nSlurmctldHost={host}\nAuthType=auth/gpunion\n",
        cluster::CONFIG_FILE
    );
    write_whole(&path, &text).with_context(|| format!("cannot write {}", path.display()))
}

/// The name of the file in the cluster's folder that has the node daemon's settings.
pub(crate) const MACHINE_FILE: &str = "gpund.toml";

/// Returns a top-level value from [`MACHINE_FILE`], or `None` if the key is missing or the file cannot be read.
pub(crate) fn machine_key(dir: &Path, key: &str) -> Option<toml::Value> {
    let text = std::fs::read_to_string(dir.join(MACHINE_FILE)).ok()?;
    text.parse::<toml::Table>().ok()?.remove(key)
}

/// Returns whether this machine is configured to run sealed jobs only.
pub(crate) fn is_apart(dir: &Path) -> bool {
    machine_key(dir, "apart") == Some(true.into())
}

/// Sets a top-level key in [`MACHINE_FILE`]. The file's other lines and its permissions are kept.
pub(crate) fn set_machine_key(dir: &Path, key: &str, value: &toml::Value) -> std::io::Result<()> {
    let path = dir.join(MACHINE_FILE);
    let (text, mode) = match std::fs::metadata(&path) {
        Ok(metadata) => (std::fs::read_to_string(&path)?, metadata.mode() & 0o777),
        Err(_) => (String::new(), 0o644),
    };
    // The key goes first, because after a table's header it would belong to that table.
    let mut edited = format!("{key} = {value}\n");
    for line in text.trim_start_matches('\u{feff}').split_inclusive('\n') {
        let line_key = line.split('=').next().unwrap_or_default().trim();
        if line_key != key {
            edited.push_str(line);
        }
    }
    gpun_host::file::replace(&path, edited.as_bytes(), mode)
}
