//! Reads and writes the `[[node]]` tables of `gpunion.toml`, which list the nodes that `gpun up` starts on this
//! machine.

use std::{fs, io, os::unix::fs::FileTypeExt, path::Path};

use anyhow::{Context, bail, ensure};
use gpun_compat::text::{hostlist::Hostlist, memory};
use gpun_host::gres;
use toml::{Table, Value};

use crate::cluster::CONFIG_FILE;

/// The most nodes that can run on one machine.
const NODES_MAX: usize = 4096;

/// A node in the configuration. Its daemon detects whatever the configuration does not state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    /// The arguments that pass the stated properties to the node's daemon.
    pub args: Vec<String>,
}

/// The nodes that the options of `gpun up` or `gpun join` ask for. A size that is `None` is taken from the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeTemplate {
    /// The number of virtual nodes, which are named n1, n2 and so on. `None` means one node with the machine's name.
    pub nodes: Option<u32>,
    /// The CPUs of each node.
    pub cpus: Option<u32>,
    /// The memory of each node.
    pub memory_mib: Option<u64>,
    /// The generic resources of each node, as `NAME:TYPE:COUNT[:FILES]`.
    pub gres: Vec<String>,
}

impl NodeTemplate {
    /// Returns whether any option was given.
    pub(crate) fn says_something(&self) -> bool {
        *self != Self::default()
    }

    /// Returns the whole configuration of a new cluster.
    pub fn to_toml(&self, host: &str) -> String {
        let mut text =
            "# The cluster's configuration, written by `gpun up`. `gpun reload` applies a change; `gpun up` starts \
             the nodes\n# that it names on this machine.\n\n[cluster]\nname = \"gpunion\"\n"
                .to_owned();
        if let Some(mib) = self.memory_per_cpu_mib() {
            text.push_str("# For jobs that request no memory. With this value, one job can run on each CPU.\n");
            text.push_str(&format!("def_mem_per_cpu = {mib} # MiB\n"));
        }
        text.push_str("# A job that shares a GPU may use only its part of the memory.\nlimit_gpu_memory = true\n");
        text.push_str(
            "# A job that uses its folder in place stays on the machine whose disk has it, unless that is shared.\n",
        );
        text.push_str("local_folders = \"stay\"\n");
        text.push_str(
            "# A session without work or input for this long is saved and sleeps, if a waiting job can then start.\n",
        );
        text.push_str(&format!("session_yield_s = {}\n", gpun_proto::core::session::YIELD_S));
        text.push_str("\n[[partition]]\nname = \"main\"\ndefault = true\n");
        text.push_str(
            "# Batch jobs are saved in each way that they allow, unless they choose one with --checkpoint.\n",
        );
        text.push_str("checkpoint = \"best\"\n\n");
        text.push_str(&self.nodes_toml(host));
        text
    }

    /// Returns a node's memory divided by its CPUs, which is the most that still lets jobs use all CPUs.
    fn memory_per_cpu_mib(&self) -> Option<u64> {
        let cpus = self.cpus.or_else(machine_cpus)?;
        let memory_mib = self.memory_mib.or_else(machine_memory_mib)?;
        // The policy of a real node keeps up to a tenth for the machine's own users.
        let memory_mib = if self.nodes.is_none() { memory_mib - memory_mib / 10 } else { memory_mib };
        let per_cpu = memory_mib / u64::from(cpus.max(1));
        (per_cpu > 0).then_some(per_cpu)
    }

    /// Returns the `[[node]]` table of a configuration.
    pub(crate) fn nodes_toml(&self, host: &str) -> String {
        let name = match self.nodes {
            None => host.to_owned(),
            Some(1) => "n1".to_owned(),
            Some(count) => format!("n[1-{count}]"),
        };
        let mut text = format!("[[node]]\nname = {}\n", toml_string(&name));
        if let Some(cpus) = self.cpus {
            text.push_str(&format!("cpus = {cpus}\n"));
        }
        if let Some(mib) = self.memory_mib {
            text.push_str(&format!("mem = {mib} # MiB\n"));
        }
        if !self.gres.is_empty() {
            let list: Vec<String> = self.gres.iter().map(|gres| toml_string(gres)).collect();
            text.push_str(&format!("gres = [{}]\n", list.join(", ")));
        }
        text
    }
}

fn toml_string(text: &str) -> String {
    Value::from(text).to_string()
}

fn machine_cpus() -> Option<u32> {
    u32::try_from(std::thread::available_parallelism().ok()?.get()).ok()
}

fn machine_memory_mib() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib / 1024)
}

/// Says how a machine gets a name that its node can have.
pub(crate) const RENAME_ADVICE: &str = "name this machine with `hostnamectl set-hostname NAME`";

/// Fails with `remedy` if a new node would be named `localhost`, as a freshly installed Rocky Linux is.
pub(crate) fn refuse_localhost(name: &str, remedy: &str) -> anyhow::Result<()> {
    let first_label = name.split('.').next().unwrap_or_default();
    ensure!(
        !first_label.eq_ignore_ascii_case("localhost"),
        "a node cannot be named {name}, because every machine takes that name for itself: {remedy}"
    );
    Ok(())
}

/// Returns whether a configuration says which nodes run on this machine. Fails if `text` is not valid TOML.
pub fn names_nodes(text: &str) -> anyhow::Result<bool> {
    Ok(text.parse::<Table>()?.contains_key("node"))
}

/// Returns the cluster's name, or `None` if its configuration states none or cannot be read.
pub fn cluster_name(dir: &Path) -> Option<String> {
    let config: Table = fs::read_to_string(dir.join(CONFIG_FILE)).ok()?.parse().ok()?;
    Some(config.get("cluster")?.get("name")?.as_str()?.to_owned())
}

/// Reads the nodes of the cluster in `dir`, as [`parse`] does, and assigns the machine's GPUs to one of them. A missing
/// file counts as empty.
pub fn read(dir: &Path, host: &str) -> anyhow::Result<Vec<Node>> {
    let path = dir.join(CONFIG_FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let mut nodes = parse(&text, host).with_context(|| format!("{} is invalid", path.display()))?;
    // The machine's GPUs belong to the node that has its name, or else to the first node.
    let gpu_owner = nodes.iter().position(|node| node.name == host).unwrap_or(0);
    let shares_machine = nodes.len() > 1;
    for (index, node) in nodes.iter_mut().enumerate() {
        if shares_machine {
            node.args.push("--shares-machine".to_owned());
        }
        if index != gpu_owner {
            node.args.push("--no-gpus".to_owned());
        }
    }
    Ok(nodes)
}

/// Counts the device files in the FILES part of a resource, such as `/dev/nvidia[0-3]`. Fails if one of them is not a
/// device on this machine.
pub(crate) fn devices(files: &str) -> anyhow::Result<u64> {
    let files = gres::file_list(files)?;
    check_devices(&files)?;
    Ok(files.len() as u64)
}

fn check_devices(files: &[String]) -> anyhow::Result<()> {
    for file in files {
        let kind = fs::metadata(file).with_context(|| format!("cannot use {file}"))?.file_type();
        ensure!(kind.is_char_device() || kind.is_block_device(), "{file} is not a device file");
    }
    Ok(())
}

/// Parses the nodes of a configuration. If it lists none, the only node is the machine itself, named `host`.
pub fn parse(text: &str, host: &str) -> anyhow::Result<Vec<Node>> {
    let file: Table = text.parse()?;
    let entries = match file.get("node") {
        None => return Ok(vec![Node { name: host.to_owned(), args: Vec::new() }]),
        Some(Value::Array(entries)) => entries,
        Some(_) => bail!("`node` must be written as [[node]]"),
    };
    let mut nodes: Vec<Node> = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let place = || line_of_node(text, index).map(|line| format!(" at line {line}")).unwrap_or_default();
        let table = entry.as_table().context("`node` must be written as [[node]]")?;
        let name =
            table.get("name").and_then(Value::as_str).with_context(|| format!("a [[node]]{} has no name", place()))?;
        let args = daemon_args(table).with_context(|| format!("[[node]] {name}{}", place()))?;
        let hosts = Hostlist::parse(name).with_context(|| format!("[[node]] {name}{}", place()))?;
        let total = nodes.len() as u64 + hosts.len();
        if total > NODES_MAX as u64 {
            bail!("{total} nodes are too many for one machine: the limit is {NODES_MAX}");
        }
        for name in hosts.iter() {
            if nodes.iter().any(|node| node.name == name) {
                bail!("node {name} is named twice");
            }
            nodes.push(Node { name, args: args.clone() });
        }
    }
    Ok(nodes)
}

fn line_of_node(text: &str, index: usize) -> Option<usize> {
    let file = toml::de::DeTable::parse(text).ok()?;
    let start = file.get_ref().get("node")?.get_ref().as_array()?.get(index)?.span().start;
    Some(text.get(..start)?.matches('\n').count() + 1)
}

/// Translates the keys of a `[[node]]` table into arguments for the node's daemon.
fn daemon_args(table: &Table) -> anyhow::Result<Vec<String>> {
    let mut args = Vec::new();
    for (key, value) in table {
        let (option, values) = match key.as_str() {
            "name" => continue,
            "cpus" | "sockets" | "cores" | "threads" | "weight" => (key.as_str(), vec![number_value(key, value)?]),
            "mem" => ("mem", size_values(key, value)?),
            "tmp_disk" => ("tmp-disk", size_values(key, value)?),
            "gres" => ("gres", text_values(key, value)?),
            "driver_root" => ("driver-root", text_values(key, value)?),
            "address" => ("address", vec![value.as_str().context("`address` must be a string")?.to_owned()]),
            "features" => ("feature", text_values(key, value)?),
            _ => bail!(
                "unknown key `{key}`: a node has name, cpus, sockets, cores, threads, mem, tmp_disk, gres, \
                 driver_root, features, weight and address"
            ),
        };
        for value in values {
            args.extend([format!("--{option}"), value]);
        }
    }
    Ok(args)
}

fn number_value(key: &str, value: &Value) -> anyhow::Result<String> {
    match value {
        Value::Integer(number) if *number >= 0 => Ok(number.to_string()),
        _ => bail!("`{key}` must be a number"),
    }
}

/// Converts a number of MiB, or a text with a unit such as `64G`, to MiB.
fn size_values(key: &str, value: &Value) -> anyhow::Result<Vec<String>> {
    match value {
        Value::Integer(mib) => Ok(vec![mib.to_string()]),
        Value::String(size) => Ok(vec![memory::parse_mib(size)?.to_string()]),
        _ => text_values(key, value),
    }
}

/// Accepts a text or a list of texts.
fn text_values(key: &str, value: &Value) -> anyhow::Result<Vec<String>> {
    match value {
        Value::String(text) => Ok(vec![text.clone()]),
        Value::Array(items) => items
            .iter()
            .map(|item| item.as_str().map(str::to_owned).with_context(|| format!("`{key}` must contain only strings")))
            .collect(),
        _ => bail!("`{key}` must be a string or a list of strings"),
    }
}

/// The options that state the size of a node.
#[derive(clap::Args)]
pub struct NodeSize {
    /// CPUs of a node (default: all of this machine)
    #[arg(long, value_name = "C")]
    cpus: Option<String>,
    /// Memory of a node in MiB, or with a unit such as 64G (default: all of this machine)
    #[arg(long, value_name = "MB")]
    mem: Option<String>,
    /// A resource of a node as NAME:TYPE:COUNT[:FILES], with one device file each; may be repeated
    #[arg(long)]
    gres: Vec<String>,
}

impl NodeSize {
    /// Validates these options together with `nodes`, the value of `--nodes`.
    pub(crate) fn wish(&self, nodes: Option<&str>) -> anyhow::Result<NodeTemplate> {
        for text in &self.gres {
            // The daemon would refuse these too, but only after they have been written to the configuration.
            let stated = gres::parse(text).with_context(|| format!("--gres {text}"))?;
            ensure!(stated.count > 0, "--gres {text}: the count is not a positive number");
            check_devices(&stated.files).with_context(|| format!("--gres {text}"))?;
        }
        Ok(NodeTemplate {
            nodes: nodes.map(|text| parse_positive("--nodes", text)).transpose()?,
            cpus: self.cpus.as_deref().map(|text| parse_positive("--cpus", text)).transpose()?,
            memory_mib: self.mem.as_deref().map(memory::parse_mib).transpose().context("--mem")?,
            gres: self.gres.clone(),
        })
    }
}

fn parse_positive(option: &str, text: &str) -> anyhow::Result<u32> {
    match text.parse() {
        Ok(number) if number > 0 => Ok(number),
        _ => bail!("{option}: {text} is not a positive number"),
    }
}

/// Splits a resource such as `gpu:a100:2:/dev/nvidia[0-1]` into `gpu:a100:2` and its files.
pub(crate) fn split_files(gres: &str) -> Option<(&str, &str)> {
    let (third_colon, _) = gres.match_indices(':').nth(2)?;
    Some((&gres[..third_colon], &gres[third_colon + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> anyhow::Result<Vec<String>> {
        Ok(parse(text, "vm")?.into_iter().map(|node| format!("{} {}", node.name, node.args.join(" "))).collect())
    }

    #[test]
    fn a_new_node_is_not_named_localhost() {
        let rows =
            [("localhost", true), ("LocalHost.localdomain", true), ("localhost2", false), ("a.localhost", false)];
        for (name, is_refused) in rows {
            assert_eq!(refuse_localhost(name, "").is_err(), is_refused, "{name}");
        }
    }

    #[test]
    fn nodes_of_a_configuration() {
        let rows: [(&str, &[&str]); 5] = [
            ("", &["vm "]),
            ("[cluster]\nname = \"x\"\n", &["vm "]),
            (
                "[[node]]\nname = \"n[1-2]\"\ncpus = 4\nmem = 4000\n",
                &["n1 --cpus 4 --mem 4000", "n2 --cpus 4 --mem 4000"],
            ),
            ("[[node]]\nname = \"a\"\nmem = \"4G\"\n[[node]]\nname = \"b\"\n", &["a --mem 4096", "b "]),
            (
                "[[node]]\nname = \"g\"\ngres = [\"gpu:a100:2\", \"ib:1\"]\nfeatures = \"fast,ib\"\nweight = 2\n",
                &["g --feature fast,ib --gres gpu:a100:2 --gres ib:1 --weight 2"],
            ),
        ];
        for (text, expected) in rows {
            assert_eq!(lines(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn what_is_wrong_is_said() {
        let rows = [
            ("[[node]]\ncpus = 4\n", "no name"),
            ("[node]\nname = \"n\"\n", "[[node]]"),
            ("[[node]]\nname = \"n\"\ncpu = 4\n", "at line 1: unknown key `cpu`"),
            ("[[node]]\nname = \"n\"\ncpus = \"4\"\n", "`cpus` must be a number"),
            ("[[node]]\nname = \"n[1-\"\n", "n[1-"),
            ("[[node]]\nname = \"n[1-2]\"\n[[node]]\nname = \"n2\"\n", "named twice"),
            ("[[node]]\nname = \"n[1-5000]\"\n", "too many for one machine"),
            ("[[node\n", "line 1"),
        ];
        for (text, needle) in rows {
            let error = format!("{:#}", lines(text).unwrap_err());
            assert!(error.contains(needle), "{text}: {error}");
        }
    }

    #[test]
    fn device_files_are_counted_if_they_are_there() {
        let rows = [
            ("/dev/null", Ok(1)),
            ("/dev/null,/dev/zero", Ok(2)),
            ("/dev/null,/dev/none[0-1]", Err("cannot use /dev/none0")),
            ("/dev/shm", Err("/dev/shm is not a device file")),
            ("/dev", Err("/dev is not a device file")),
            ("/dev/nvidia[0", Err("expected NAME:TYPE:COUNT[:FILES]")),
        ];
        for (files, expected) in rows {
            match (devices(files), expected) {
                (Ok(count), Ok(expected)) => assert_eq!(count, expected, "{files}"),
                (Err(error), Err(words)) => assert!(format!("{error:#}").contains(words), "{error:#}"),
                (result, _) => panic!("{result:?} for {files}"),
            }
        }
    }

    #[test]
    fn a_written_configuration_reads_back() {
        let gres = vec!["gpu:a100:2:/dev/fakegpu/g[0-1]".to_owned()];
        let template = NodeTemplate { nodes: Some(3), cpus: Some(64), memory_mib: Some(64_000), gres };
        let nodes = parse(&template.to_toml("vm"), "vm").unwrap();
        assert_eq!(nodes.len(), 3);
        assert_eq!(nodes[2].name, "n3");
        assert_eq!(nodes[2].args.join(" "), "--cpus 64 --gres gpu:a100:2:/dev/fakegpu/g[0-1] --mem 64000");
        let plain = parse(&NodeTemplate::default().to_toml("lab-7"), "vm").unwrap();
        assert_eq!(plain, [Node { name: "lab-7".into(), args: vec![] }]);
    }
}
