//! `gpun import` converts Slurm's configuration into a `gpunion.toml`.

use std::{
    fs,
    io::{ErrorKind, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use clap::Args;
use gpun_compat::slurmconf::{ImportOutcome, Imported};
use serde_json::{Value, json};

use crate::{
    catalog::examples,
    machine::slurmconf,
    out::{Out, complain},
};

#[doc(hidden)]
pub use crate::former::command::import::*;

/// Make a gpunion.toml from a slurm.conf, the files that it includes, and the files beside it.
///
/// Those are gres.conf, cgroup.conf, topology.conf and, for what it keeps private, slurmdbd.conf.
///
/// Prints the result, or writes it with -o. Each line that cannot be carried over is reported on standard error, with
/// what to do instead.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun import /etc/slurm/slurm.conf", "look at the result"),
    ("gpun import /etc/slurm/slurm.conf --nodes none -o /var/lib/gpunion/gpunion.toml", "for the controller's machine"),
    ("gpun up --dir /tmp/c --import slurm.conf", "try it here, with virtual nodes"),
]))]
pub struct Options {
    /// Slurm's configuration
    #[arg(value_name = "SLURM.CONF")]
    conf: String,
    /// Write the result to this file, which must not exist
    #[arg(short, value_name = "FILE")]
    output: Option<String>,
    /// Read this file instead of the gres.conf beside SLURM.CONF
    #[arg(long, value_name = "FILE")]
    gres: Option<String>,
    /// Write only these nodes, which `gpun up` then starts on this machine; or `none`. Add the others with `gpun join`
    #[arg(long, value_name = "LIST")]
    nodes: Option<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let conf = PathBuf::from(&args.conf);
    let mut imported = slurmconf::import(&conf, args.gres.as_deref().map(Path::new))?;
    // The report covers the whole configuration, so it is made before `--nodes` removes any nodes.
    let report = imported.report();
    if let Some(list) = args.nodes.as_deref() {
        slurmconf::keep_nodes(&mut imported, if list == "none" { "" } else { list })?;
    }
    let toml = imported.to_toml(&conf.to_string_lossy());
    if let Some(file) = &args.output {
        write_new(Path::new(file), &toml)?;
    }
    if args.json {
        out.line(&json!({ "toml": toml, "notes": notes_json(&imported) }).to_string());
        return Ok(0);
    }
    if args.output.is_none() {
        out.text(&toml);
    }
    for line in report.lines() {
        complain(line);
    }
    Ok(0)
}

fn notes_json(imported: &Imported) -> Vec<Value> {
    let mut notes = Vec::new();
    for note in &imported.notes {
        let fate = match note.fate {
            ImportOutcome::Carried => "carried",
            ImportOutcome::NotNeeded => "not needed",
            ImportOutcome::NotCarried => "not carried",
            ImportOutcome::Wrong => "not understood",
        };
        notes.push(json!({
            "file": note.file, "line": note.line, "setting": note.setting, "fate": fate, "text": note.text,
        }));
    }
    notes
}

/// Creates a file and its folder. Fails if the file exists.
fn write_new(path: &Path, text: &str) -> anyhow::Result<()> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    }
    match fs::OpenOptions::new().create_new(true).write(true).open(path) {
        Ok(mut file) => file.write_all(text.as_bytes()).with_context(|| format!("cannot write {}", path.display())),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            bail!("{} already exists: move it away first", path.display())
        }
        Err(error) => Err(error).with_context(|| format!("cannot write {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_beside_and_included_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("slurm.conf", "ClusterName=c\nInclude nodes.conf\nPartitionName=p Nodes=ALL\n");
        write("nodes.conf", "NodeName=n[1-2] CPUs=2 Gres=gpu:x:1\n");
        write("gres.conf", "Name=gpu Type=x File=/dev/x0\n");
        write("cgroup.conf", "ConstrainCores=no\n");
        let report = slurmconf::import(&dir.path().join("slurm.conf"), None).unwrap().report();
        assert!(report.contains("cgroup.conf:1: ConstrainCores=no\n"), "{report}");
        let toml = slurmconf::import(&dir.path().join("slurm.conf"), None).unwrap().to_toml("f");
        assert!(toml.contains("name = \"n[1-2]\"\ncpus = 2\ngres = [\"gpu:x:1:/dev/x0\"]\n"), "{toml}");
        // `gpun up` must be able to read the nodes from the result.
        assert_eq!(crate::machine::nodefile::parse(&toml, "vm").unwrap().len(), 2);
        let error = slurmconf::import(&dir.path().join("none.conf"), None).unwrap_err();
        assert!(error.to_string().ends_with("none.conf does not exist"), "{error}");
        write("bad.conf", "A=1\nhello\n");
        let error = slurmconf::import(&dir.path().join("bad.conf"), None).unwrap_err();
        assert!(error.to_string().ends_with("bad.conf:2: `hello` is not KEY=VALUE"), "{error}");
        let output = dir.path().join("gpunion.toml");
        write_new(&output, "x").unwrap();
        assert!(write_new(&output, "y").unwrap_err().to_string().contains("already exists"));
    }
}
