//! slurm.conf and gres.conf as a `gpunion.toml`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use super::{
    Fate, Note, cluster,
    lines::Line,
    nodes::{self, Node},
    partitions::{self, Partition, Value},
    setting::REPLACED,
};
use crate::text::{hostlist, printable::printable};

/// A cluster's shape, as read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Imported {
    /// Keys of the tables of which there is one, such as `[cluster]`, with their values as TOML writes them.
    pub cluster: Vec<(&'static str, String)>,
    /// Partitions in order.
    pub partitions: Vec<Partition>,
    /// Nodes in order.
    pub nodes: Vec<(String, Node)>,
    /// Where a job that asks for no memory takes all of its node's: the default for each CPU that would end this, in MiB.
    pub memory_each: Option<u64>,
    /// What became of each setting.
    pub notes: Vec<Note>,
}

/// Makes a cluster of what slurm.conf and gres.conf say.
pub fn import(conf: &[Line], gres: &[Line]) -> Imported {
    let mut notes = Vec::new();
    let nodes = nodes::nodes(conf, gres, &mut notes);
    let sets = partitions::node_sets(conf, &nodes, &mut notes);
    let mut partitions = partitions::partitions(conf, &|name| sets.get(name).cloned(), &mut notes);
    let keys = cluster::keys(conf, &nodes, &mut notes);
    if partitions.is_empty() {
        let (file, line) = conf.last().map_or(("slurm.conf", 1), |line| (&line.file, line.number));
        let (setting, text) =
            ("PartitionName".to_owned(), "there is none: one partition of all nodes is made".to_owned());
        notes.push(Note { file: file.to_owned(), line, setting, fate: Fate::Wrong, text });
        partitions.push(("main".to_owned(), Vec::new()));
    }
    let (of_partitions, keys): (Vec<_>, Vec<_>) =
        keys.into_iter().partition(|(key, _)| cluster::table(key) == "partition");
    for (key, value) in of_partitions {
        let lacking = partitions.iter_mut().filter(|(_, own)| own.iter().all(|(has, _)| *has != key));
        if lacking.map(|(_, own)| own.push((key, value.clone()))).count() == 0 {
            let unused = notes.iter_mut().filter(|note| note.text == cluster::place(key));
            unused.for_each(|note| (note.fate, note.text) = (Fate::NotNeeded, REPLACED.to_owned()));
        }
    }
    // A default is noted for each line that uses it.
    let mut seen = BTreeSet::new();
    notes.retain(|note| seen.insert(note.clone()));
    notes.sort_by_cached_key(|note| {
        (gres.first().is_some_and(|line| line.file == note.file), note.file.clone(), note.line)
    });
    let memory_each = memory_each(&keys, &partitions, &nodes);
    let cluster = keys.iter().map(|(key, value)| (*key, shown(value))).collect();
    Imported { cluster, partitions, nodes, memory_each, notes }
}

/// See [`Imported::memory_each`].
fn memory_each(keys: &[(&str, Value)], partitions: &[Partition], nodes: &[(String, Node)]) -> Option<u64> {
    let settles = |keys: &[(&str, Value)]| {
        keys.iter()
            .any(|(key, _)| matches!(*key, "def_mem_per_cpu" | "def_mem_per_node" | "count_memory" | "exclusive"))
    };
    let each = |(_, node): &(String, Node)| Some(node.memory_mib? / u64::from(node.cpus?.max(1)));
    let is_settled = settles(keys) || partitions.iter().all(|(_, keys)| settles(keys));
    nodes.iter().filter_map(each).min().filter(|mib| *mib > 0 && !is_settled)
}

impl Imported {
    /// As `gpunion.toml`; `from` names the file that it was made from.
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
            keys.into_iter().for_each(|(key, value)| line(&mut out, key, value));
            if let Some(mib) = self.memory_each.filter(|_| table == "cluster") {
                out.push_str("# As in Slurm, a job that asks for no memory takes all of its node's. This would let jobs share nodes:\n");
                let _ = writeln!(out, "# def_mem_per_cpu = \"{mib}M\"");
            }
        }
        for (name, keys) in &self.partitions {
            out.push_str("\n[[partition]]\n");
            line(&mut out, "name", &text(name));
            for (key, value) in keys {
                line(&mut out, key, &shown(value));
            }
        }
        out + &self.nodes_toml()
    }

    /// Its `[[node]]` tables alone.
    pub fn nodes_toml(&self) -> String {
        let mut out = String::new();
        for (hosts, node) in grouped(&self.nodes) {
            out.push_str("\n[[node]]\n");
            line(&mut out, "name", &text(&hosts));
            write_node(&mut out, node);
        }
        out
    }

    /// What the user is told: what became of each setting, and what to do.
    pub fn report(&self) -> String {
        let mut out = String::new();
        let heads = [
            (Fate::Wrong, "not understood"),
            (Fate::NotCarried, "not carried over"),
            (Fate::NotNeeded, "not needed here"),
        ];
        for (fate, head) in heads {
            let notes: Vec<&Note> = self.notes.iter().filter(|note| note.fate == fate).collect();
            if notes.is_empty() {
                continue;
            }
            let _ = writeln!(out, "{head}:");
            for (text, settings) in by_text(&notes) {
                let _ = writeln!(out, "  {}:", printable(text));
                for setting in settings {
                    let _ = writeln!(out, "    {setting}");
                }
            }
        }
        if let Some(mib) = self.memory_each {
            let _ = writeln!(
                out,
                "as in Slurm, a job without --mem takes all memory of its node; def_mem_per_cpu = \"{mib}M\" would let jobs share nodes"
            );
        }
        let count = |fate: Fate| self.notes.iter().filter(|note| note.fate == fate).count();
        let _ = writeln!(
            out,
            "{} nodes, {} partitions and {} settings carried over; {} settings not carried over, {} not needed, {} not understood",
            self.nodes.len(),
            self.partitions.len(),
            self.cluster.len(),
            count(Fate::NotCarried),
            count(Fate::NotNeeded),
            count(Fate::Wrong),
        );
        out
    }
}

/// Settings of which the same is to be said, each with its place.
fn by_text<'a>(notes: &[&'a Note]) -> Vec<(&'a str, Vec<String>)> {
    let (mut texts, mut places) = (Vec::<(&str, Vec<String>)>::new(), BTreeMap::new());
    for note in notes {
        let at = *places.entry(&note.text).or_insert_with(|| {
            texts.push((&note.text, Vec::new()));
            texts.len() - 1
        });
        let shown = printable(&format!("{}:{}: {}", note.file, note.line, note.setting)).into_owned();
        texts.get_mut(at).into_iter().for_each(|(_, settings)| settings.push(shown.clone()));
    }
    texts
}

/// Neighbours that have the same, as one host list.
fn grouped(nodes: &[(String, Node)]) -> Vec<(String, &Node)> {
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
    let number = |value: Option<u64>| value.map(|value| value.to_string());
    let rows = [
        ("cpus", number(node.cpus.map(u64::from))),
        ("sockets", number(node.sockets.map(u64::from))),
        ("cores", number(node.cores.map(u64::from))),
        ("threads", number(node.threads.map(u64::from))),
        ("mem", number(node.memory_mib)),
        ("tmp_disk", number(node.tmp_disk_mib)),
        ("gres", (!node.gres.is_empty()).then(|| shown(&Value::List(node.gres.clone())))),
        ("features", (!node.features.is_empty()).then(|| shown(&Value::List(node.features.clone())))),
        ("weight", number(node.weight.map(u64::from))),
    ];
    for (key, value) in rows {
        if let Some(value) = value {
            line(out, key, &value);
        }
    }
}

fn line(out: &mut String, key: &str, value: &str) {
    let _ = writeln!(out, "{key} = {value}");
}

fn shown(value: &Value) -> String {
    match value {
        Value::Text(value) => text(value),
        Value::Flag(value) => value.to_string(),
        Value::Count(value) => value.to_string(),
        Value::List(values) => format!("[{}]", values.iter().map(|value| text(value)).collect::<Vec<_>>().join(", ")),
    }
}

/// A text as TOML's basic string.
fn text(value: &str) -> String {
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

    fn made(conf: &str, gres: &str) -> Imported {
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
NodeName=n[3-4] Gres=gpu:v100:2 Feature=v100,gpu Weight=15
NodeName=n7 Feature=cpu Weight=10
NodeSet=fast Feature=gpu
PartitionName=DEFAULT State=UP MaxTime=1:00:00
PartitionName=debug Nodes=n[1-4] Default=YES DefaultTime=10:00 PriorityJobFactor=10
PartitionName=held Nodes=ALL MaxTime=UNLIMITED State=DOWN
PartitionName=priv Nodes=fast AllowAccounts=chem,physics MaxNodes=1 OverSubscribe=YES
";

    #[test]
    fn files_of_a_resource_without_a_type() {
        let made = made("NodeName=n1 Gres=gpu:2,gpu:x:1\n", "Name=gpu File=/dev/g[0-1]\nName=gpu Type=x File=/dev/x\n");
        assert_eq!(made.nodes[0].1.gres, ["gpu::2:/dev/g[0-1]", "gpu:x:1:/dev/x"]);
    }

    #[test]
    fn a_whole_cluster() {
        let made = made(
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
            let toml = made(conf, "").to_toml("slurm.conf");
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
            let report = made(conf, "").report();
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
            let toml = made(conf, "").to_toml("x");
            assert!(toml.contains(needle), "{conf}: {toml}");
        }
    }
}
