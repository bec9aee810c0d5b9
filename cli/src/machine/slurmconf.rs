//! Reads a slurm.conf, the files that it includes, and its gres.conf.

use std::{collections::BTreeSet, fs, io::ErrorKind, path::Path};

use anyhow::{Context, bail};
use gpun_compat::{
    slurmconf::{self, Imported, Line},
    text::{hostlist, saved},
};

/// Reads a slurm.conf, what it includes, and its gres.conf.
///
/// # Errors
/// A file can't be read; the message names file and line.
pub fn import(conf: &Path, gres: Option<&Path>) -> anyhow::Result<Imported> {
    let lines = lines(conf)?.with_context(|| format!("{} does not exist", conf.display()))?;
    let beside = conf.with_file_name("gres.conf");
    let gres = match gres {
        Some(named) => {
            crate::machine::slurmconf::lines(named)?.with_context(|| format!("{} does not exist", named.display()))?
        }
        None => crate::machine::slurmconf::lines(&beside)?.unwrap_or_default(),
    };
    Ok(slurmconf::import(&lines, &gres))
}

/// Keeps only the nodes of this host list.
///
/// # Errors
/// One of them is not there.
pub(crate) fn keep_nodes(made: &mut Imported, list: &str) -> anyhow::Result<()> {
    let mut wanted: BTreeSet<String> = hostlist::expand(list)?.into_iter().collect();
    made.nodes.retain(|(name, _)| wanted.remove(name));
    if !wanted.is_empty() {
        bail!("slurm.conf has no node {}: use the name that follows NodeName there", hostlist::compress(wanted));
    }
    Ok(())
}

/// The lines of a file; none: it is not there.
pub(crate) fn lines(path: &Path) -> anyhow::Result<Option<Vec<Line>>> {
    let text = match fs::read(path) {
        Ok(bytes) => saved::decode(&bytes),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let folder = path.parent().unwrap_or(Path::new(""));
    let mut load = |named: &str| {
        fs::read(folder.join(named)).map(|bytes| saved::decode(&bytes)).map_err(|error| error.to_string())
    };
    Ok(Some(slurmconf::read(&path.to_string_lossy(), &text, &mut load)?))
}
