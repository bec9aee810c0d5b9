//! Reads a slurm.conf, the files that it includes, and the files beside it.

use std::{collections::BTreeSet, fs, io::ErrorKind, path::Path};

use anyhow::{Context, bail};
use gpun_compat::{
    slurmconf::{self, Imported, Line, SlurmFiles},
    text::{hostlist, saved},
};

/// Converts the slurm.conf at `conf`. Without `gres`, the gres.conf in the same folder is used if there is one. An
/// error names the file and the line.
pub fn import(conf: &Path, gres: Option<&Path>) -> anyhow::Result<Imported> {
    let conf_lines = required_lines(conf)?;
    let gres_lines = match gres {
        Some(path) => required_lines(path)?,
        None => lines(&conf.with_file_name("gres.conf"))?.unwrap_or_default(),
    };
    let cgroup = lines(&conf.with_file_name("cgroup.conf"))?.unwrap_or_default();
    let topology = lines(&conf.with_file_name("topology.conf"))?.unwrap_or_default();
    // The report says if this file was not read. The error is dropped, because it could quote the database's password.
    let dbd = lines(&conf.with_file_name("slurmdbd.conf")).ok().flatten();
    let absolute = std::path::absolute(conf).with_context(|| format!("cannot locate {}", conf.display()))?;
    let folder = absolute.parent().unwrap_or(Path::new("/")).to_string_lossy();
    let files = SlurmFiles {
        folder: &folder,
        conf: &conf_lines,
        gres: &gres_lines,
        cgroup: &cgroup,
        topology: &topology,
        dbd: dbd.as_deref(),
    };
    Ok(slurmconf::import_files(files))
}

fn required_lines(path: &Path) -> anyhow::Result<Vec<Line>> {
    lines(path)?.with_context(|| format!("{} does not exist", path.display()))
}

/// Removes the nodes that are not in the host list `list`. Fails if the list names a node that was not imported.
pub(crate) fn keep_nodes(imported: &mut Imported, list: &str) -> anyhow::Result<()> {
    let mut wanted: BTreeSet<String> = hostlist::expand(list)?.into_iter().collect();
    imported.nodes.retain(|(name, _)| wanted.remove(name));
    if !wanted.is_empty() {
        bail!("slurm.conf has no node {}: use one of its NodeName values", hostlist::compress(wanted));
    }
    Ok(())
}

/// Parses a configuration file and the files that it includes. Returns `None` if the file does not exist.
pub(crate) fn lines(path: &Path) -> anyhow::Result<Option<Vec<Line>>> {
    let text = match fs::read(path) {
        Ok(bytes) => saved::decode(&bytes),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let folder = path.parent().unwrap_or(Path::new(""));
    let lines = slurmconf::read(&path.to_string_lossy(), &text, &mut |name: &str| read_include(&folder.join(name)))?;
    Ok(Some(lines))
}

fn read_include(path: &Path) -> Result<String, String> {
    let bytes = fs::read(path).map_err(|error| error.to_string())?;
    Ok(saved::decode(&bytes))
}
