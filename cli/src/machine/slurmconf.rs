//! Reads a slurm.conf, the files that it includes, and its gres.conf.

use std::{fs, io::ErrorKind, path::Path};

use anyhow::Context;
use gpun_compat::slurmconf::{self, Imported, Line};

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

/// The lines of a file; none: it is not there.
pub(crate) fn lines(path: &Path) -> anyhow::Result<Option<Vec<Line>>> {
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let folder = path.parent().unwrap_or(Path::new(""));
    let mut load = |named: &str| fs::read_to_string(folder.join(named)).map_err(|error| error.to_string());
    Ok(Some(slurmconf::read(&path.to_string_lossy(), &text, &mut load)?))
}
