//! The cluster's folder on this machine, and the files that users and jobs find in it.

use std::path::{Path, PathBuf};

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
    /// The absolute path; the folder need not exist.
    pub fn path(&self) -> anyhow::Result<PathBuf> {
        let dir = self.dir.as_ref().map_or_else(cluster::dir, PathBuf::from);
        std::path::absolute(&dir).with_context(|| format!("cannot resolve {}", dir.display()))
    }
}

/// Writes a file that everybody may read, so that a power cut leaves the old one or the new one.
///
/// # Errors
/// It can't be written.
pub fn write_whole(path: &Path, text: &str) -> std::io::Result<()> {
    gpun_proto::file::replace(path, text.as_bytes(), 0o644)
}

/// Writes what people and jobs look for in the cluster's folder: commands, their manual, and a `slurm.conf`.
pub(crate) fn write_programs(dir: &Path, host: &str, catalog: &Catalog) -> anyhow::Result<()> {
    write_slurm_conf(dir, host)?;
    links::install_for_jobs(&dir.join("bin"), &catalog.slurm_names())?;
    man::write(&dir.join("share/man"), catalog).map(drop)
}

/// A file for programs that look for Slurm's configuration: `SLURM_CONF` names it in jobs.
fn write_slurm_conf(dir: &Path, host: &str) -> anyhow::Result<()> {
    let path = dir.join("slurm.conf");
    let name = nodefile::cluster_name(dir).unwrap_or_else(|| "gpunion".to_owned());
    let text = format!(
        "# Written by `gpun up` for programs that look for this file. gpunion reads {} instead.\n\
         ClusterName={name}\nSlurmctldHost={host}\n",
        cluster::CONFIG_FILE
    );
    write_whole(&path, &text).with_context(|| format!("cannot write {}", path.display()))
}

/// The node daemon's settings, in the cluster's folder.
pub(crate) const MACHINE_FILE: &str = "gpund.toml";

/// A key of this machine's own settings.
pub(crate) fn machine_key(dir: &Path, key: &str) -> Option<toml::Value> {
    std::fs::read_to_string(dir.join(MACHINE_FILE)).ok()?.parse::<toml::Table>().ok()?.remove(key)
}

/// True if they say that it takes only sealed jobs.
pub(crate) fn is_apart(dir: &Path) -> bool {
    machine_key(dir, "apart") == Some(true.into())
}

/// Sets a key. What else they say stays.
pub(crate) fn set_machine_key(dir: &Path, key: &str, value: &toml::Value) -> std::io::Result<()> {
    use std::os::unix::fs::MetadataExt;
    let path = dir.join(MACHINE_FILE);
    let (text, mode) = match std::fs::metadata(&path) {
        Ok(meta) => (std::fs::read_to_string(&path)?, meta.mode() & 0o777),
        Err(_) => (String::new(), 0o644),
    };
    let is_other = |line: &&str| line.split('=').next().is_none_or(|name| name.trim() != key);
    let others: String = text.trim_start_matches('\u{feff}').split_inclusive('\n').filter(is_other).collect();
    gpun_proto::file::replace(&path, format!("{key} = {value}\n{others}").as_bytes(), mode)
}
