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
    cluster::CONFIG_FILE,
    machine::{imported_keys, slurmconf},
    out::{Out, complain},
};

/// Make a gpunion.toml from a slurm.conf, the files that it includes, and the files beside it.
///
/// Those are gres.conf, cgroup.conf, topology.conf and, for what it keeps private, slurmdbd.conf.
///
/// Prints the result, or writes it with -o. Each line that cannot be carried over is reported on standard error, with
/// what to do instead.
///
/// Prolog, Epilog and the like are settings of each node's gpund.toml. If -o writes a gpunion.toml with nodes, they go
/// into the gpund.toml beside it. Other nodes get them with `gpun join --import`.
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
    let machine_toml = imported_keys::to_text(&imported.machine);
    let reminder = machine_reminder(&machine_toml);
    let mut toml = imported.to_toml(&conf.to_string_lossy());
    if !reminder.is_empty() {
        toml.push('\n');
        toml.extend(reminder.iter().map(|line| format!("# {line}\n")));
    }
    if let Some(file) = &args.output {
        write_files(Path::new(file), &toml, &imported)?;
    }
    if args.json {
        out.line(&json!({ "toml": toml, "machine_toml": machine_toml, "notes": notes_json(&imported) }).to_string());
        return Ok(0);
    }
    if args.output.is_none() {
        out.text(&toml);
    }
    for line in report.lines().chain(reminder.iter().map(String::as_str)) {
        complain(line);
    }
    Ok(0)
}

/// Returns the lines that tell the operator of the settings that a `gpunion.toml` cannot hold, if there are any.
fn machine_reminder(machine_toml: &str) -> Vec<String> {
    if machine_toml.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![
        "These settings hold only on a node whose own gpund.toml has them. Join each node with".to_owned(),
        "`gpun join --import SLURM.CONF`, or put them at the top of its gpund.toml:".to_owned(),
    ];
    lines.extend(machine_toml.lines().map(|line| format!("  {line}")));
    lines
}

/// Writes `toml` to a new `file`. If `gpun up` would start nodes from it, their settings go into the same folder.
fn write_files(file: &Path, toml: &str, imported: &Imported) -> anyhow::Result<()> {
    write_new(file, toml)?;
    match file.parent() {
        Some(dir) if file.ends_with(CONFIG_FILE) && !imported.nodes.is_empty() => {
            imported_keys::write("gpun import", dir, &imported.machine)
        }
        _ => Ok(()),
    }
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

    #[test]
    fn the_sites_programs_are_written_for_this_machines_nodes_and_named_for_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join("slurm.conf");
        fs::write(&conf, "TaskProlog=/etc/tp\nNodeName=n1 CPUs=2\nPartitionName=p Nodes=ALL\n").unwrap();
        let line = "task_prolog = \"/etc/tp\"\n";
        // The file and the nodes that are kept → whether a gpund.toml is written.
        let rows = [("a/gpunion.toml", "n1", true), ("b/gpunion.toml", "", false), ("c/draft.toml", "n1", false)];
        for (name, nodes, is_written) in rows {
            let mut imported = slurmconf::import(&conf, None).unwrap();
            slurmconf::keep_nodes(&mut imported, nodes).unwrap();
            let file = dir.path().join(name);
            write_files(&file, "", &imported).unwrap();
            let written = fs::read_to_string(file.with_file_name("gpund.toml")).ok();
            assert_eq!(written.as_deref(), is_written.then_some(line), "{name}");
            assert_eq!(imported_keys::to_text(&imported.machine), line);
        }
        assert_eq!(machine_reminder(line).last().unwrap().trim(), line.trim());
        assert!(machine_reminder("").is_empty());
    }
}
