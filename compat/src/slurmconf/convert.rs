//! Runs the conversion, and writes its result as a `gpunion.toml` and a report.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use gpun_core::topology::Switch;

use super::{
    ImportNote, ImportOutcome, cgroup,
    cluster::{self, SiteFacts},
    dbd,
    lines::Line,
    nodes::{self, Node},
    partitions::{self, Partition, Value},
    setting::REPLACED,
    topology,
};
use crate::text::{hostlist, printable::printable};

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Imported {
    /// The keys of the tables that occur once, such as `[cluster]`, with their values in TOML syntax.
    pub cluster: Vec<(&'static str, String)>,
    /// The partitions, in the order of slurm.conf.
    pub partitions: Vec<Partition>,
    /// The nodes with their names, in the order of slurm.conf.
    pub nodes: Vec<(String, Node)>,
    /// The switches of topology.conf.
    pub switches: Vec<Switch>,
    /// A suggestion for `def_mem_per_cpu`, in MiB. It is set if a job that asks for no memory would otherwise take all
    /// the memory of its node.
    pub memory_each: Option<u64>,
    /// The keys of each machine's `gpund.toml`.
    pub machine: Vec<(&'static str, Value)>,
    /// The outcome for each setting, sorted by file and line.
    pub notes: Vec<ImportNote>,
}

/// The lines of a site's files. A file that does not exist has none.
#[derive(Debug, Clone, Copy)]
pub struct SlurmFiles<'a> {
    /// The absolute path of the folder that holds slurm.conf.
    pub folder: &'a str,
    pub conf: &'a [Line],
    pub gres: &'a [Line],
    pub cgroup: &'a [Line],
    pub topology: &'a [Line],
    /// The lines of slurmdbd.conf, or `None` if it could not be read.
    pub dbd: Option<&'a [Line]>,
}

impl<'a> SlurmFiles<'a> {
    /// Returns a slurm.conf in its usual folder, with no file beside it.
    pub fn of(conf: &'a [Line]) -> Self {
        Self { folder: "/etc/slurm", conf, gres: &[], cgroup: &[], topology: &[], dbd: None }
    }
}

/// Converts the lines of slurm.conf and gres.conf.
pub fn import(conf: &[Line], gres: &[Line]) -> Imported {
    import_files(SlurmFiles { gres, ..SlurmFiles::of(conf) })
}

/// Converts slurm.conf and the files beside it.
pub fn import_files(files: SlurmFiles<'_>) -> Imported {
    let SlurmFiles { folder, conf, gres, .. } = files;
    let mut notes = Vec::new();
    let nodes = nodes::nodes(conf, gres, &mut notes);
    let sets = partitions::node_sets(conf, &nodes, &mut notes);
    let mut partitions = partitions::partitions(conf, &|name| sets.get(name).cloned(), &mut notes);
    let switches = topology::convert(conf, files.topology, &mut notes);
    let has_threads = nodes.iter().any(|(_, node)| node.threads > Some(1));
    let site = SiteFacts { folder, has_threads, has_switches: !switches.is_empty() };
    let mut keys = cluster::convert(conf, &site, &mut notes);
    dbd::add_private_data(conf, files.dbd, &mut keys, &mut notes);
    let machine = super::machine::convert(conf, folder, &mut notes);
    cgroup::note_all(files.cgroup, &mut notes);
    if partitions.is_empty() {
        notes.push(no_partition_note(conf));
        partitions.push(("main".to_owned(), Vec::new()));
    }
    let (partition_defaults, keys): (Vec<_>, Vec<_>) =
        keys.into_iter().partition(|(key, _)| cluster::table(key) == "partition");
    for (key, value) in partition_defaults {
        apply_partition_default(key, &value, &mut partitions, &mut notes);
    }
    // A setting on a `DEFAULT` line was noted once for each line that uses it.
    let mut seen = BTreeSet::new();
    notes.retain(|note| seen.insert(note.clone()));
    notes.sort_by_cached_key(|note| {
        let beside = [gres, files.cgroup, files.topology, files.dbd.unwrap_or_default()];
        let is_from_file_beside = beside.iter().any(|lines| lines.first().is_some_and(|line| line.file == note.file));
        (is_from_file_beside, note.file.clone(), note.line)
    });
    let memory_each = suggest_memory_per_cpu(&keys, &partitions, &nodes);
    let cluster = keys.iter().map(|(key, value)| (*key, toml_value(value))).collect();
    Imported { cluster, partitions, nodes, switches, memory_each, machine, notes }
}

fn no_partition_note(conf: &[Line]) -> ImportNote {
    let (file, line) = conf.last().map_or(("slurm.conf", 1), |line| (&line.file, line.number));
    ImportNote {
        file: file.to_owned(),
        line,
        setting: "PartitionName".to_owned(),
        fate: ImportOutcome::Wrong,
        text: "there is none: one partition of all nodes is made".to_owned(),
    }
}

/// Copies a setting that is cluster-wide in Slurm into each partition that lacks `key`. If all partitions have their
/// own value, the setting's note is changed to say that it is not needed.
fn apply_partition_default(key: &'static str, value: &Value, partitions: &mut [Partition], notes: &mut [ImportNote]) {
    let mut is_used = false;
    for (_, keys) in partitions {
        if keys.iter().all(|(own_key, _)| *own_key != key) {
            keys.push((key, value.clone()));
            is_used = true;
        }
    }
    if is_used {
        return;
    }
    let location = cluster::key_location(key);
    for note in notes.iter_mut().filter(|note| note.text == location) {
        note.fate = ImportOutcome::NotNeeded;
        note.text = REPLACED.to_owned();
    }
}

/// Computes [`Imported::memory_each`]: the least memory per CPU of any node.
fn suggest_memory_per_cpu(keys: &[(&str, Value)], partitions: &[Partition], nodes: &[(String, Node)]) -> Option<u64> {
    if decides_default_memory(keys) || partitions.iter().all(|(_, keys)| decides_default_memory(keys)) {
        return None;
    }
    let per_cpu = nodes.iter().filter_map(|(_, node)| Some(node.memory_mib? / u64::from(node.cpus?.max(1))));
    per_cpu.min().filter(|mib| *mib > 0)
}

/// Returns whether the keys set a default for memory, or make one unnecessary.
fn decides_default_memory(keys: &[(&str, Value)]) -> bool {
    keys.iter().any(|(key, _)| matches!(*key, "def_mem_per_cpu" | "def_mem_per_node" | "count_memory" | "exclusive"))
}

impl Imported {
    /// Returns the text of `gpunion.toml`. `from` names the source file in the opening comment.
    pub fn to_toml(&self, from: &str) -> String {
        let mut out = format!("# Made from {} by `gpun import`.\n", printable(from));
        if self.nodes.is_empty() {
            out.push_str("\n# No node runs on this machine.\nnode = []\n");
        }
        for table in ["cluster", "accounting", "priority", "preempt", "mail", "controller"] {
            let keys: Vec<_> = self.cluster.iter().filter(|(key, _)| cluster::table(key) == table).collect();
            if table == "cluster" || !keys.is_empty() {
                let _ = writeln!(out, "\n[{table}]");
            }
            for (key, value) in keys {
                write_key(&mut out, key, value);
            }
            if table == "cluster"
                && let Some(mib) = self.memory_each
            {
                out.push_str(
                    "# As in Slurm, a job that asks for no memory takes all of its node's. \
                     This would let jobs share nodes:\n",
                );
                let _ = writeln!(out, "# def_mem_per_cpu = \"{mib}M\"");
            }
        }
        for (name, keys) in &self.partitions {
            out.push_str("\n[[partition]]\n");
            write_key(&mut out, "name", &toml_string(name));
            for (key, value) in keys {
                write_key(&mut out, key, &toml_value(value));
            }
        }
        out + &topology::to_toml(&self.switches) + &self.nodes_toml()
    }

    /// Returns only the `[[node]]` tables.
    pub fn nodes_toml(&self) -> String {
        let mut out = String::new();
        for (hosts, node) in group_equal_nodes(&self.nodes) {
            out.push_str("\n[[node]]\n");
            write_key(&mut out, "name", &toml_string(&hosts));
            write_node(&mut out, node);
        }
        out
    }

    /// Returns the report for the user: the settings that were not carried over with the reasons, then the totals.
    pub fn report(&self) -> String {
        let mut out = String::new();
        let headings = [
            (ImportOutcome::Wrong, "not understood"),
            (ImportOutcome::NotCarried, "not carried over"),
            (ImportOutcome::NotNeeded, "not needed here"),
        ];
        for (fate, heading) in headings {
            let notes: Vec<&ImportNote> = self.notes.iter().filter(|note| note.fate == fate).collect();
            if notes.is_empty() {
                continue;
            }
            let _ = writeln!(out, "{heading}:");
            for (text, settings) in group_by_text(&notes) {
                let _ = writeln!(out, "  {}:", printable(text));
                for setting in settings {
                    let _ = writeln!(out, "    {setting}");
                }
            }
        }
        if !self.machine.is_empty() {
            let keys: Vec<&str> = self.machine.iter().map(|(key, _)| *key).collect();
            let _ = writeln!(
                out,
                "`gpun join --import` and `gpun up --import` write these into each machine's gpund.toml: {}",
                keys.join(", ")
            );
        }
        if let Some((_, path)) = self.cluster.iter().find(|(key, _)| *key == "job_submit") {
            let _ = writeln!(out, "every controller's machine needs the file {path}");
        }
        if let Some(mib) = self.memory_each {
            let _ = writeln!(
                out,
                "as in Slurm, a job without --mem takes all memory of its node; \
                 def_mem_per_cpu = \"{mib}M\" would let jobs share nodes"
            );
        }
        let _ = writeln!(
            out,
            "{} nodes, {} partitions and {} settings carried over; \
             {} settings not carried over, {} not needed, {} not understood",
            self.nodes.len(),
            self.partitions.len(),
            self.cluster.len(),
            self.count_notes(ImportOutcome::NotCarried),
            self.count_notes(ImportOutcome::NotNeeded),
            self.count_notes(ImportOutcome::Wrong),
        );
        out
    }

    fn count_notes(&self, fate: ImportOutcome) -> usize {
        self.notes.iter().filter(|note| note.fate == fate).count()
    }
}

/// Groups notes by their text, in the order of first appearance. Each note becomes `FILE:LINE: SETTING`.
fn group_by_text<'a>(notes: &[&'a ImportNote]) -> Vec<(&'a str, Vec<String>)> {
    let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
    let mut index_of_text = BTreeMap::new();
    for note in notes {
        let index = *index_of_text.entry(&note.text).or_insert(groups.len());
        if index == groups.len() {
            groups.push((&note.text, Vec::new()));
        }
        let (_, settings) = &mut groups[index];
        settings.push(printable(&format!("{}:{}: {}", note.file, note.line, note.setting)).into_owned());
    }
    groups
}

/// Merges each run of consecutive equal nodes into one host list.
fn group_equal_nodes(nodes: &[(String, Node)]) -> Vec<(String, &Node)> {
    let mut groups: Vec<(Vec<&str>, &Node)> = Vec::new();
    for (host, node) in nodes {
        match groups.last_mut() {
            Some((hosts, same)) if *same == node => hosts.push(host),
            _ => groups.push((vec![host], node)),
        }
    }
    groups.into_iter().map(|(hosts, node)| (hostlist::compress(hosts), node)).collect()
}

fn write_node(out: &mut String, node: &Node) {
    write_number(out, "cpus", node.cpus);
    write_number(out, "sockets", node.sockets);
    write_number(out, "cores", node.cores);
    write_number(out, "threads", node.threads);
    write_number(out, "mem", node.memory_mib);
    write_number(out, "tmp_disk", node.tmp_disk_mib);
    write_list(out, "gres", &node.gres);
    write_list(out, "features", &node.features);
    write_number(out, "weight", node.weight);
    if let Some(address) = &node.address {
        write_key(out, "address", &toml_value(&Value::Text(address.clone())));
    }
}

fn write_number(out: &mut String, key: &str, number: Option<impl Into<u64>>) {
    if let Some(number) = number {
        write_key(out, key, &toml_value(&Value::Count(number.into())));
    }
}

fn write_list(out: &mut String, key: &str, items: &[String]) {
    if !items.is_empty() {
        write_key(out, key, &toml_value(&Value::List(items.to_vec())));
    }
}

fn write_key(out: &mut String, key: &str, value: &str) {
    let _ = writeln!(out, "{key} = {value}");
}

fn toml_value(value: &Value) -> String {
    match value {
        Value::Text(value) => toml_string(value),
        Value::Flag(value) => value.to_string(),
        Value::Count(value) => value.to_string(),
        Value::List(values) => {
            format!("[{}]", values.iter().map(|value| toml_string(value)).collect::<Vec<_>>().join(", "))
        }
    }
}

/// Quotes `value` as a basic string of TOML.
pub(super) fn toml_string(value: &str) -> String {
    let mut out = String::from('"');
    for c in value.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => {
                let _ = write!(out, "\\u{:04X}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurmconf::read;

    fn import_texts(conf: &str, gres: &str) -> Imported {
        let lines = |file: &str, text: &str| read(file, text, &mut |_| Err("none".to_owned())).unwrap();
        import(&lines("slurm.conf", conf), &lines("gres.conf", gres))
    }

    const CONF: &str = r"
ClusterName=ref
SlurmUser=root
KillWait=5
MinJobAge=300
FirstJobId=70001
DefMemPerCPU=200
MaxArraySize=1001
SlurmdTimeout=3
Licenses=matlab:4,ansys:2
PriorityWeightAge=1000
NodeName=DEFAULT CPUs=8 Boards=1 SocketsPerBoard=2 CoresPerSocket=4 ThreadsPerCore=1 RealMemory=16000 TmpDisk=10000 State=UNKNOWN
NodeName=n1 NodeHostname=localhost Gres=gpu:a100:4 Feature=a100,gpu,ib Weight=20
NodeName=n2 NodeHostname=localhost Gres=gpu:a100:4 Feature=a100,gpu,ib Weight=20
NodeName=n[3-4] NodeHostname=gpu[3-4] Gres=gpu:v100:2 Feature=v100,gpu Weight=15
NodeName=n7 Feature=cpu Weight=10
NodeSet=fast Feature=gpu
PartitionName=DEFAULT State=UP MaxTime=1:00:00
PartitionName=debug Nodes=n[1-4] Default=YES DefaultTime=10:00 PriorityJobFactor=10
PartitionName=held Nodes=ALL MaxTime=UNLIMITED State=DOWN
PartitionName=priv Nodes=fast AllowAccounts=chem,physics MaxNodes=1 OverSubscribe=YES
";

    #[test]
    fn files_of_a_resource_without_a_type() {
        let made = import_texts(
            "NodeName=n1 Gres=gpu:2,gpu:x:1\n",
            "Name=gpu File=/dev/g[0-1]\nName=gpu Type=x File=/dev/x\n",
        );
        assert_eq!(made.nodes[0].1.gres, ["gpu::2:/dev/g[0-1]", "gpu:x:1:/dev/x"]);
    }

    #[test]
    fn a_whole_cluster() {
        let made = import_texts(
            CONF,
            "NodeName=n[1-2] Name=gpu Type=a100 File=/dev/g[0-3]\nNodeName=n4 Name=gpu Type=v100 File=/dev/v0,/dev/v1\n",
        );
        let right = r#"# Made from slurm.conf by `gpun import`.

[cluster]
name = "ref"
kill_wait_s = 5
min_job_age_s = 300
first_job_id = 70001
def_mem_per_cpu = "200M"
max_array_size = 1001
node_down_s = 10
licenses = "matlab:4,ansys:2"

[priority]
weight_age = 1000
weight_association = 0
weight_fairshare = 0
weight_job_size = 0
weight_partition = 0
weight_qos = 0
billing = "cpu=1"

[[partition]]
name = "debug"
nodes = "n[1-4]"
default = true
max_time = "1:00:00"
default_time = "10:00"
priority_job_factor = 10

[[partition]]
name = "held"
max_time = "UNLIMITED"
state = "down"

[[partition]]
name = "priv"
nodes = "n[1-4]"
max_time = "1:00:00"
max_nodes = 1
allow_accounts = ["chem", "physics"]

[[node]]
name = "n[1-2]"
cpus = 8
sockets = 2
cores = 4
threads = 1
mem = 16000
tmp_disk = 10000
gres = ["gpu:a100:4:/dev/g[0-3]"]
features = ["a100", "gpu", "ib"]
weight = 20
address = "localhost"

[[node]]
name = "n3"
cpus = 8
sockets = 2
cores = 4
threads = 1
mem = 16000
tmp_disk = 10000
gres = ["gpu:v100:2"]
features = ["v100", "gpu"]
weight = 15

[[node]]
name = "n4"
cpus = 8
sockets = 2
cores = 4
threads = 1
mem = 16000
tmp_disk = 10000
gres = ["gpu:v100:2:/dev/v[0-1]"]
features = ["v100", "gpu"]
weight = 15

[[node]]
name = "n7"
cpus = 8
sockets = 2
cores = 4
threads = 1
mem = 16000
tmp_disk = 10000
features = ["cpu"]
weight = 10
"#;
        assert_eq!(made.to_toml("slurm.conf"), right);
        let report = made.report();
        for needle in [
            "  gpunctld and gpund have their own places for files, logs and ports:\n    slurm.conf:3: SlurmUser=root\n",
            "  CPUs are not shared between jobs:\n    slurm.conf:21: OverSubscribe=YES\n",
            "5 nodes, 3 partitions and 15 settings carried over; 2 settings not carried over,",
            "0 not understood",
        ] {
            assert!(report.contains(needle), "{needle}\n{report}");
        }
    }

    #[test]
    fn slurm_user_is_carried_over_where_it_signs_tokens() {
        let rows = [
            ("SlurmUser=slurm\nauthalttypes=auth/jwt", true),
            ("SlurmUser=root\nAuthAltTypes=auth/jwt", false),
            ("SlurmUser=slurm", false),
        ];
        for (conf, is_carried) in rows {
            let toml = import_texts(conf, "").to_toml("slurm.conf");
            assert_eq!(toml.contains("[controller]\nrest_slurm_user = \"slurm\"\n"), is_carried, "{toml}");
            assert_eq!(toml.contains("[controller]"), is_carried, "{toml}");
        }
    }

    #[test]
    fn what_makes_no_sense_is_said_with_its_line() {
        let rows = [
            ("KillWait=x\nPartitionName=p", "  it has to be a number:\n    slurm.conf:1: KillWait=x\n"),
            ("Frob=1\nPartitionName=p", "  there is no such parameter:\n    slurm.conf:1: Frob=1\n"),
            ("NodeName=n[1- CPUs=1\nPartitionName=p", ":\n    slurm.conf:1: NodeName=n[1-\n"),
            (
                "NodeName=n1\nNodeName=n[1-2]\nPartitionName=p",
                "  it is named twice; the first counts:\n    slurm.conf:2: NodeName=n1\n",
            ),
            (
                "NodeName=a[0-65535]\nNodeName=b1\nPartitionName=p",
                "  too many nodes are named:\n    slurm.conf:2: NodeName=b1\n",
            ),
            ("NodeName=n1 CPUs=many\nPartitionName=p", "  it has to be a number:\n    slurm.conf:1: CPUs=many\n"),
            ("NodeName=n1 Frob=1\nPartitionName=p", "  a node has no such parameter:\n    slurm.conf:1: Frob=1\n"),
            ("PartitionName=p Default=MAYBE", "  it has to be YES or NO:\n    slurm.conf:1: Default=MAYBE\n"),
            (
                "PartitionName=p State=SIDEWAYS",
                "  it has to be UP, DOWN, DRAIN or INACTIVE:\n    slurm.conf:1: State=SIDEWAYS\n",
            ),
            (
                "ClusterName=x",
                "  there is none: one partition of all nodes is made:\n    slurm.conf:1: PartitionName\n",
            ),
        ];
        for (conf, needle) in rows {
            let report = import_texts(conf, "").report();
            assert!(report.contains(needle), "{conf}: {report}");
        }
    }

    #[test]
    fn numbers_of_generic_resources_and_cpus() {
        let rows = [
            ("NodeName=a Gres=gpu", "gres = [\"gpu:1\"]"),
            ("NodeName=a Gres=gpu:2,fpga:x:1", "gres = [\"gpu:2\", \"fpga:x:1\"]"),
            ("NodeName=a Gres=gpu:a100:2(S:0-1)", "gres = [\"gpu:a100:2\"]"),
            ("NodeName=a Sockets=2 CoresPerSocket=8 ThreadsPerCore=2", "cpus = 32"),
            ("NodeName=a Boards=2 SocketsPerBoard=2 CPUs=4", "sockets = 4"),
            ("NodeName=a Procs=3", "cpus = 3"),
        ];
        for (conf, needle) in rows {
            let toml = import_texts(conf, "").to_toml("x");
            assert!(toml.contains(needle), "{conf}: {toml}");
        }
    }
}
