//! Targets for the files that an administrator writes.

use gpun_compat::slurmconf;

/// Separates the files of an input that stands for several.
const FILE_SEPARATOR: &str = "\n---\n";

/// Parses the nodes in a `gpunion.toml`.
pub(crate) fn nodefile(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let _ = gpun_cli::machine::nodefile::names_nodes(&text);
    let _ = gpun_cli::machine::nodefile::parse(&text, "host");
}

/// Imports a Slurm configuration, and checks that the result is a readable `gpunion.toml`.
///
/// The input has three parts: `slurm.conf`, the file that every include resolves to, and `gres.conf`.
pub(crate) fn slurmconf(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let mut parts = text.split(FILE_SEPARATOR);
    let conf = parts.next().unwrap_or_default();
    let included = parts.next().unwrap_or_default();
    let gres = parts.next().unwrap_or_default();
    let mut load = |_: &str| Ok(included.to_owned());
    let Ok(conf) = slurmconf::read("slurm.conf", conf, &mut load) else { return };
    let Ok(gres) = slurmconf::read("gres.conf", gres, &mut load) else { return };
    let imported = slurmconf::import(&conf, &gres);
    let _ = imported.report();
    let toml = imported.to_toml("slurm.conf");
    assert!(gpun_cli::machine::nodefile::names_nodes(&toml).is_ok(), "the import is not valid TOML:\n{toml}");
}

/// Parses the input as a trace in either format, and as the description of a campus.
pub(crate) fn trace(data: &[u8]) {
    let text = gpun_compat::text::saved::decode(data);
    let _ = gpun_study::trace::read(&text, false);
    let _ = gpun_study::campus::CampusDescription::parse(&text);
}
