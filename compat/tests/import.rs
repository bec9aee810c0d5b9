//! `gpun import`: what becomes of slurm.conf and gres.conf. The right values are what Slurm 24.11 does with the same lines.

use gpun_compat::{
    slurmconf::{ImportOutcome, Imported, Line, import, keys::KEYS, read},
    text::saved::decode,
};
use proptest::{collection::vec, prelude::*, sample::select};

fn lines(file: &str, bytes: &[u8]) -> Vec<Line> {
    read(file, &decode(bytes), &mut |_| Err("none".to_owned())).unwrap()
}

fn made(conf: &str, gres: &str) -> Imported {
    import(&lines("slurm.conf", conf.as_bytes()), &lines("gres.conf", gres.as_bytes()))
}

/// The notes that ask for the operator's attention.
fn warnings(made: &Imported) -> Vec<String> {
    let told = made.notes.iter().filter(|note| matches!(note.fate, ImportOutcome::NotCarried | ImportOutcome::Wrong));
    told.map(|note| format!("{}:{}: {}: {}", note.file, note.line, note.setting, note.text)).collect()
}

/// Checks that the result has this text, and warnings that begin like these.
#[track_caller]
fn check(conf: &str, gres: &str, toml: &str, begins: &[&str]) {
    let made = made(conf, gres);
    let (written, warnings) = (made.to_toml("f"), warnings(&made));
    assert!(written.contains(toml), "{conf}\n{gres}\n{toml}\n{written}");
    assert_eq!(warnings.len(), begins.len(), "{conf}\n{gres}\n{warnings:#?}");
    for (warning, begin) in warnings.iter().zip(begins) {
        assert!(warning.starts_with(begin) && made.report().contains(warning.split(": ").next().unwrap()), "{warning}");
    }
}

const REST: &str =
    "NodeName=a CPUs=8 RealMemory=16000\nNodeName=b CPUs=8 Feature=f\nPartitionName=z Nodes=ALL Default=YES";

#[test]
fn settings_of_the_cluster_are_carried_or_their_difference_is_named() {
    let rows: &[(&str, &str, &[&str])] = &[
        ("SelectTypeParameters=CR_Core", "[cluster]\ncount_memory = false\n\n", &[]),
        (
            "SelectTypeParameters=CR_CPU,CR_LLN",
            "count_memory = false\n",
            &["slurm.conf:1: SelectTypeParameters=CR_CPU,CR_LLN: only"],
        ),
        ("SelectTypeParameters=CR_Core_Memory", "share nodes:\n# def_mem_per_cpu = \"2000M\"\n", &[]),
        ("SelectType=select/linear", "default = true\nexclusive = true\n", &[]),
        ("DefMemPerNode=4000", "[cluster]\ndef_mem_per_node = \"4000M\"\n\n", &[]),
        ("DefMemPerGPU=8k DefCpuPerGPU=2", "def_mem_per_gpu = \"8192M\"\ndef_cpus_per_gpu = 2\n", &[]),
        ("MaxMemPerNode=500", "default = true\nmax_mem_per_node = \"500M\"\n", &[]),
        ("RequeueExit=99 RequeueExitHold=1-9,18", "requeue_exit = \"99\"\nrequeue_exit_hold = \"1-9,18\"\n", &[]),
        ("RequeueExit=256", "[cluster]\n#", &["slurm.conf:1: RequeueExit=256: it has to be exit codes"]),
        ("JobRequeue=0 JobFileAppend=1", "requeue = false\nappend_output = true\n", &[]),
        (
            "AccountingStorageEnforce=safe",
            "enforce = [\"associations\", \"limits\"]",
            &["slurm.conf:1: AccountingStorageEnforce=safe: limits on"],
        ),
        ("AccountingStorageEnforce=QOS,2", "enforce = [\"associations\", \"limits\", \"qos\"]", &[]),
        ("AccountingStorageEnforce=none", "enforce = []", &[]),
        (
            "AccountingStorageEnforce=users",
            "[cluster]",
            &["slurm.conf:1: AccountingStorageEnforce=users: `users` is not"],
        ),
        ("SlurmdTimeout=0", "node_down_s = 0\n", &[]),
        ("SlurmdTimeout=3", "node_down_s = 10\n", &["slurm.conf:1: SlurmdTimeout=3: a node is down after 10"]),
        ("MpiDefault=none SwitchType=switch/none", "[cluster]", &[]),
        ("MpiDefault=pmix", "[cluster]", &["slurm.conf:1: MpiDefault=pmix: users pass --mpi"]),
        ("Prolog=/x", "[cluster]", &["slurm.conf:1: Prolog=/x: set prolog in each node's gpund.toml"]),
        (
            "MailProg=/bin/mail MailDomain=uni.example",
            "[mail]\nprogram = \"/bin/mail\"\ndomain = \"uni.example\"\n",
            &[],
        ),
        ("KillWait=1\nKillWait=0x10", "[cluster]\nkill_wait_s = 16\n", &[]),
    ];
    for (line, toml, begins) in rows {
        check(&format!("{line}\n{REST}"), "", toml, begins);
    }
}

#[test]
fn partitions_have_the_nodes_and_the_defaults_that_they_had() {
    let rows: &[(&str, &str, &[&str])] = &[
        ("NodeSet=s Nodes=a\nPartitionName=p Nodes=s,b", "name = \"p\"\nnodes = \"a,b\"\n", &[]),
        ("NodeSet=s Feature=f\nPartitionName=p Nodes=b,s", "name = \"p\"\nnodes = \"b\"\n", &[]),
        ("NodeSet=s Feature=none\nPartitionName=p Nodes=s", "name = \"p\"\nnodes = []\n", &[]),
        ("PartitionName=q", "name = \"q\"\nnodes = []\n", &[]),
        ("PartitionName=q Nodes=\"\"", "name = \"q\"\nnodes = []\n", &[]),
        ("PartitionName=q Nodes=a[1-", "name = \"q\"\nnodes = []\n", &["slurm.conf:1: Nodes=a[1-: "]),
        ("PartitionName=p Nodes=a Default=YES", "name = \"p\"\nnodes = \"a\"\n\n", &[]),
        (
            "PartitionName=p Priority=7 PriorityTier=2 DefCpuPerGPU=2 DefMemPerCPU=500",
            "priority_job_factor = 7\npriority_tier = 7\ndef_mem_per_cpu = \"500M\"\ndef_cpus_per_gpu = 2\n",
            &[],
        ),
        (
            "PartitionName=p QOS=Low PreemptMode=SUSPEND,GANG GraceTime=30 TRESBillingWeights=\"CPU=1.0,Mem=0.25G\" ReqResv=YES",
            "needs_reservation = true\nqos = \"low\"\npreempt_mode = \"suspend\"\ngrace_s = 30\nbilling = \"CPU=1.0,Mem=0.25G\"\n",
            &[],
        ),
        (
            "PartitionName=p TRESBillingWeights=CPU",
            "nodes = []\n\n",
            &["slurm.conf:1: TRESBillingWeights=CPU: `CPU` is not"],
        ),
        ("PriorityType=priority/basic\nPriorityWeightAge=5", "[priority]\nweight_lent = 0\nweight_age = 0\n", &[]),
        ("PriorityDecayHalfLife=14-0", "[priority]\nhalf_life = \"14-0\"\n\n", &[]),
        (
            "PreemptType=preempt/partition_prio\nPreemptMode=CANCEL",
            "[preempt]\nby = \"partition\"\nmode = \"cancel\"\n",
            &[],
        ),
        ("PreemptMode=OFF", "\"\n\n[[partition]]", &[]),
        (
            "PartitionName=DEFAULT DefMemPerNode=9\nPartitionName=p Nodes=a DefMemPerCPU=5",
            "nodes = \"a\"\ndef_mem_per_cpu = \"5M\"\n\n",
            &[],
        ),
        (
            "PartitionName=p AllowGroups=Lab AllowQos=High OverSubscribe=EXCLUSIVE",
            "allow_groups = [\"Lab\"]\nallow_qos = [\"high\"]\nexclusive = true\n",
            &[],
        ),
        (
            "PartitionName=p OverSubscribe=NO\nPartitionName=q Shared=FORCE:2",
            "",
            &["slurm.conf:2: Shared=FORCE:2: CPUs are not"],
        ),
        ("PartitionName=p MaxTime=soon", "nodes = []\n\n", &["slurm.conf:1: MaxTime=soon: "]),
    ];
    for (line, toml, begins) in rows {
        check(&format!("{line}\n{REST}"), "", toml, begins);
    }
    check(
        "PartitionName=p Nodes=ALL",
        "",
        "node = []\n",
        &["slurm.conf:1: PartitionName=p: no partition is the default"],
    );
}

#[test]
fn device_files_are_carried_or_named() {
    let conf = "NodeName=a,b Gres=gpu:2\nNodeName=c CPUs=1\nPartitionName=p Nodes=ALL Default=YES";
    let both = "name = \"a,b\"\ngres = [\"gpu::2:/dev/nvidia[0-1]\"]\n";
    let rows: &[(&str, &str, &[&str])] = &[
        ("Name=gpu Type=t4 File=/dev/nvidia[0-1]", both, &[]),
        ("NodeName=a AutoDetect=off\nName=gpu File=/dev/nvidia[0-1]", both, &[]),
        ("\u{feff}name=GPU file=/dev/nvidia0\r\nNodeName=a,b Name=gpu File=/dev/nvidia1\r\n", both, &[]),
        (
            "Name=gpu Fiel=/dev/nvidia[0-1]",
            "gres = [\"gpu:2\"]",
            &["gres.conf:1: Fiel=/dev/nvidia[0-1]: gres.conf has no such"],
        ),
        (
            "Name=gpu File=/dev/nvidia0",
            "gres = [\"gpu::1:/dev/nvidia0\"]",
            &["slurm.conf:1: Gres=gpu:2: gres.conf names fewer"],
        ),
        ("Name=gpu File=/dev/nvidia[0-3]", both, &["slurm.conf:1: Gres=gpu:2: gres.conf names more"]),
        (
            "NodeName=a,b,c Name=gpu File=/dev/nvidia[0-1]",
            both,
            &["gres.conf:1: NodeName=a,b,c: a node that it is for has no"],
        ),
        ("Name=gpu File=/dev/nvidia[0-1] Cores=0-3", both, &["gres.conf:1: Cores=0-3: devices are not tied"]),
        ("File=/dev/nvidia0", "gres = [\"gpu:2\"]", &["gres.conf:1: File=/dev/nvidia0: the line has no Name"]),
    ];
    for (gres, toml, begins) in rows {
        check(conf, gres, toml, begins);
    }
    assert!(
        made(conf, "Name=gpu File=/dev/../etc/shadow").report().contains("have to be below /dev:\n    gres.conf:1:")
    );
    let typed = "NodeName=a Gres=gpu:k:1(S:0,1),gpu:v:1,shard:8,bw:no_consume:4K\nPartitionName=p Nodes=a Default=YES";
    let right = "gres = [\"gpu:k:1:/dev/g0\", \"gpu:v:1:/dev/g1\", \"shard:8\", \"bw:4096\"]";
    check(
        typed,
        "Name=gpu File=/dev/g[0-1]",
        right,
        &["slurm.conf:1: Gres=gpu:k:1(S:0,1),gpu:v:1,shard:8,bw:no_consume:4K: no_consume"],
    );
}

#[test]
fn files_as_people_save_them_give_the_same_cluster() {
    let clean = made("ClusterName=c\nNodeName=a CPUs=2\nPartitionName=p Nodes=a Default=YES MaxTime=INFINITE\n", "");
    let saved: [&[u8]; 4] = [
        b"ClusterName=c # caf\xe9\n# a comment \\\nNodeName=a CPUs=2\nPartitionName=p Nodes=a Default=YES MaxTime=INFINITE",
        b"\xef\xbb\xbfClusterName=c\r\n\r\nNodeName=a \\\r\n CPUs=2\r\nPartitionName=p Nodes=a Default=YES MaxTime=INFINITE\r\n",
        b"ClusterName=c\nNodeName=a \\ \t\n\tCPUs = 2\nPartitionName=p Nodes=\"a\" \\ # why\n Default=YES MaxTime=INFINITE",
        b"CLUSTERNAME=C\nnodename=a cpus=2\npartitionname=p nodes=a default=yes maxtime=infinite",
    ];
    for bytes in saved {
        let made = import(&lines("slurm.conf", bytes), &[]);
        assert_eq!((made.to_toml("f"), warnings(&made)), (clean.to_toml("f"), Vec::new()), "{}", decode(bytes));
    }
}

/// A key with two values that mean different things.
type Choice = (&'static str, [&'static str; 2]);

const NUMBER: [&str; 2] = ["20", "30"];
const FLAG: [&str; 2] = ["YES", "NO"];
const NAMES: [&str; 2] = ["x", "y,z"];

#[rustfmt::skip]
const OF_NODE: &[Choice] = &[
    ("CPUs", NUMBER), ("Procs", NUMBER), ("Boards", NUMBER), ("Sockets", NUMBER), ("SocketsPerBoard", NUMBER),
    ("CoresPerSocket", NUMBER), ("ThreadsPerCore", NUMBER), ("RealMemory", NUMBER), ("TmpDisk", NUMBER), ("Weight", NUMBER),
    ("Feature", NAMES), ("Features", NAMES), ("Gres", ["gpu:2", "gpu:t4:1"]), ("State", ["DRAIN", "UNKNOWN"]),
    ("NodeAddr", NAMES), ("MemSpecLimit", NUMBER), ("Typo", NUMBER),
];
#[rustfmt::skip]
const OF_PARTITION: &[Choice] = &[
    ("Nodes", ["n0", "s0,n1"]), ("Default", FLAG), ("MaxTime", NUMBER), ("DefaultTime", NUMBER), ("State", ["DOWN", "UP"]),
    ("MinNodes", NUMBER), ("MaxNodes", NUMBER), ("RootOnly", FLAG), ("AllowAccounts", NAMES), ("DenyAccounts", NAMES),
    ("AllowGroups", NAMES), ("AllowQos", NAMES), ("DenyQos", NAMES), ("Priority", NUMBER), ("PriorityTier", NUMBER),
    ("PriorityJobFactor", NUMBER), ("DefMemPerCPU", NUMBER), ("DefMemPerNode", NUMBER), ("DefMemPerGPU", NUMBER),
    ("DefCpuPerGPU", NUMBER), ("MaxMemPerNode", NUMBER), ("MaxMemPerCPU", NUMBER), ("OverSubscribe", ["EXCLUSIVE", "FORCE"]),
    ("Shared", ["EXCLUSIVE", "NO"]), ("Hidden", FLAG), ("QOS", NAMES), ("Typo", NUMBER),
];
#[rustfmt::skip]
const OF_GRES: &[Choice] = &[
    ("NodeName", ["n0", "n1"]), ("Name", ["gpu", "fpga"]), ("Type", ["t4", "v100"]), ("Count", NUMBER),
    ("File", ["/dev/a[0-1]", "/dev/b[0-1]"]), ("Cores", NUMBER), ("AutoDetect", ["nvml", "off"]), ("Fiel", NAMES),
];

/// A line: its beginning, in which `@` stands for a number of its own, and its settings.
type Generated = (&'static str, Vec<Choice>);

fn slurm_conf() -> impl Strategy<Value = Vec<Generated>> {
    let values = |key: &str| match key {
        "SelectType" => ["select/cons_tres", "select/linear"],
        "SelectTypeParameters" => ["CR_Core", "CR_Core_Memory"],
        "AccountingStorageEnforce" => ["qos", "limits"],
        "JobRequeue" => ["0", "1"],
        "JobFileAppend" => ["1", "0"],
        _ => NUMBER,
    };
    let globals: Vec<Choice> = KEYS.iter().map(|(key, _)| (*key, values(key))).collect();
    let line = prop_oneof![
        (Just(""), vec(select(globals), 1..4)),
        (select(&["NodeName=n@", "NodeName=DEFAULT"][..]), vec(select(OF_NODE), 0..5)),
        (select(&["PartitionName=p@", "PartitionName=DEFAULT"][..]), vec(select(OF_PARTITION), 0..5)),
    ];
    vec(line, 1..12)
}

/// The text, with the second value for the setting at one place.
fn text(lines: &[Generated], other: Option<(usize, usize)>) -> String {
    let mut text = String::new();
    for (number, (begin, settings)) in lines.iter().enumerate() {
        text += &begin.replace('@', &lines[..number].iter().filter(|line| line.0 == *begin).count().to_string());
        for (at, (key, values)) in settings.iter().enumerate() {
            text += &format!(" {key}={}", values[usize::from(other == Some((number, at)))]);
        }
        text.push('\n');
    }
    text
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, rng_seed: proptest::test_runner::RngSeed::Fixed(38), ..ProptestConfig::default() })]

    /// A setting either decides something in the result, or the report names it with its line.
    #[test]
    fn no_setting_vanishes_without_a_note(conf in slurm_conf(), gres in vec((Just(""), vec(select(OF_GRES), 1..5)), 0..4)) {
        let whole = made(&text(&conf, None), &text(&gres, None));
        let report = whole.report();
        for (file, lines) in [("slurm.conf", &conf), ("gres.conf", &gres)] {
            for (number, (_, settings)) in lines.iter().enumerate() {
                for (at, (key, [value, _])) in settings.iter().enumerate() {
                    let place = |of: &str| (of == file).then_some((number, at));
                    let changed = made(&text(&conf, place("slurm.conf")), &text(&gres, place("gres.conf")));
                    let is_named = report.contains(&format!("{file}:{}: {key}={value}\n", number + 1));
                    let decides = changed.to_toml("f") != whole.to_toml("f");
                    prop_assert!(is_named || decides, "{file}:{}: {key}\n{}\n{}\n{report}", number + 1, text(&conf, None), text(&gres, None));
                }
            }
        }
    }
}
