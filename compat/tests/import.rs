//! Tests how `gpun import` converts slurm.conf and gres.conf. The expected values are those that Slurm 24.11 derives
//! from the same lines.

use gpun_compat::{
    slurmconf::{ImportOutcome, Imported, Line, SlurmFiles, import, import_files, keys::KEYS, read},
    text::saved::decode,
};
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

/// Parses a file that includes no other.
fn parse_file(file: &str, bytes: &[u8]) -> Vec<Line> {
    read(file, &decode(bytes), &mut |_| Err("none".to_owned())).unwrap()
}

fn import_texts(conf: &str, gres: &str) -> Imported {
    import(&parse_file("slurm.conf", conf.as_bytes()), &parse_file("gres.conf", gres.as_bytes()))
}

/// Returns the notes that need the operator's attention, each as `file:line: setting: text`.
fn warnings(imported: &Imported) -> Vec<String> {
    let mut warnings = Vec::new();
    for note in &imported.notes {
        if matches!(note.fate, ImportOutcome::NotCarried | ImportOutcome::Wrong) {
            warnings.push(format!("{}:{}: {}: {}", note.file, note.line, note.setting, note.text));
        }
    }
    warnings
}

/// Imports the two files. Checks that the result contains `toml`, that there is exactly one warning for each of
/// `warning_prefixes`, and that the report names the line of each.
#[track_caller]
fn check(conf: &str, gres: &str, toml: &str, warning_prefixes: &[&str]) {
    let imported = import_texts(conf, gres);
    let written = imported.to_toml("f");
    assert!(written.contains(toml), "{conf}\n{gres}\n{toml}\n{written}");

    let warnings = warnings(&imported);
    assert_eq!(warnings.len(), warning_prefixes.len(), "{conf}\n{gres}\n{warnings:#?}");
    for (warning, prefix) in warnings.iter().zip(warning_prefixes) {
        assert!(warning.starts_with(prefix), "{warning}");
        let location = warning.split(": ").next().unwrap();
        assert!(imported.report().contains(location), "the report lacks {warning}");
    }
}

/// The lines that make a complete slurm.conf of the ones under test.
const NODES_AND_PARTITION: &str =
    "NodeName=a CPUs=8 RealMemory=16000\nNodeName=b CPUs=8 Feature=f\nPartitionName=z Nodes=ALL Default=YES";

#[test]
fn settings_of_the_cluster_are_carried_or_their_difference_is_named() {
    // Each row has lines of slurm.conf, a part of the result, and the beginning of each warning.
    let rows: &[(&str, &str, &[&str])] = &[
        ("SelectTypeParameters=CR_Core", "[cluster]\ncount_memory = false\nallocate = \"cores\"\n\n", &[]),
        ("SelectTypeParameters=CR_Socket_Memory", "[cluster]\nallocate = \"sockets\"\n", &[]),
        ("SelectTypeParameters=CR_CPU_Memory\nNodeName=t ThreadsPerCore=2", "[cluster]\n#", &[]),
        ("NodeName=t ThreadsPerCore=2", "[cluster]\nallocate = \"cores\"\n", &[]),
        ("TopologyPlugin=topology/tree", "", &["slurm.conf:1: TopologyPlugin=topology/tree: topology.conf was not"]),
        ("TopologyPlugin=topology/block", "", &["slurm.conf:1: TopologyPlugin=topology/block: only the tree"]),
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
        ("AccountingStorageEnforce=safe", "\"limits\", \"safe\"]\n\n[priority]\nbilling = \"cpu=1\"\n", &[]),
        ("PriorityWeightTRES=CPU=-5,Mem=.03", "weight_tres = \"CPU=-5,Mem=.03\"\n", &[]),
        ("PriorityFlags=MAX_TRES", "[priority]\nflags = ", &[]),
        ("PriorityUsageResetPeriod=NONE", "\"\n\n[[partition]]", &[]),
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
        ("MpiDefault=pmix_v4", "mpi = \"pmix\"\n", &["slurm.conf:1: MpiDefault=pmix_v4: srun uses it, and a job"]),
        ("MpiDefault=cray_shasta", "[cluster]\n#", &["slurm.conf:1: MpiDefault=cray_shasta: srun has only"]),
        ("KillOnBadExit=1 WaitTime=30", "kill_on_bad_exit = true\nstep_wait_s = 30\n", &[]),
        ("KillOnBadExit=0 WaitTime=0 EnforcePartLimits=NO ReturnToService=2 PrivateData=cloud", "[cluster]\n#", &[]),
        ("EnforcePartLimits=ALL", "enforce_partition_limits = \"all\"\n", &[]),
        ("EnforcePartLimits=YES", "enforce_partition_limits = \"any\"\n", &[]),
        ("ReturnToService=0", "return_to_service = \"never\"\n", &[]),
        ("ReturnToService=1", "return_to_service = \"silent\"\n", &[]),
        ("PrivateData=Usage,job,events,jobs", "private_data = [\"jobs\", \"usage\"]\n", &[]),
        (
            "PrivateData=jobs,jbos",
            "private_data = [\"jobs\"]\n",
            &["slurm.conf:1: PrivateData=jobs,jbos: a word of it"],
        ),
        ("JobSubmitPlugins=lua", "job_submit = \"/etc/slurm/job_submit.lua\"\n", &[]),
        (
            "JobSubmitPlugins=require_timelimit,lua",
            "job_submit = ",
            &["slurm.conf:1: JobSubmitPlugins=require_timelimit,lua: only the plugin lua"],
        ),
        ("Prolog=/x", "[cluster]", &[]),
        ("PrologSlurmctld=/x", "[cluster]", &["slurm.conf:1: PrologSlurmctld=/x: it is not run"]),
        (
            "MailProg=/bin/mail MailDomain=uni.example",
            "[mail]\nprogram = \"/bin/mail\"\ndomain = \"uni.example\"\n",
            &[],
        ),
        ("KillWait=1\nKillWait=0x10", "[cluster]\nkill_wait_s = 16\n", &[]),
    ];
    for (line, toml, warning_prefixes) in rows {
        check(&format!("{line}\n{NODES_AND_PARTITION}"), "", toml, warning_prefixes);
    }
}

#[test]
fn partitions_have_the_nodes_and_the_defaults_that_they_had() {
    // Each row has lines of slurm.conf, a part of the result, and the beginning of each warning.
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
        ("PartitionName=p MaxCPUsPerNode=6", "nodes = []\nmax_cpus_per_node = 6\n", &[]),
        ("PartitionName=p MaxTime=soon", "nodes = []\n\n", &["slurm.conf:1: MaxTime=soon: "]),
    ];
    for (line, toml, warning_prefixes) in rows {
        check(&format!("{line}\n{NODES_AND_PARTITION}"), "", toml, warning_prefixes);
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
    let both_files = "name = \"a,b\"\ngres = [\"gpu::2:/dev/nvidia[0-1]\"]\n";
    // Each row has lines of gres.conf, a part of the result, and the beginning of each warning.
    let rows: &[(&str, &str, &[&str])] = &[
        ("Name=gpu Type=t4 File=/dev/nvidia[0-1]", both_files, &[]),
        ("NodeName=a AutoDetect=off\nName=gpu File=/dev/nvidia[0-1]", both_files, &[]),
        ("\u{feff}name=GPU file=/dev/nvidia0\r\nNodeName=a,b Name=gpu File=/dev/nvidia1\r\n", both_files, &[]),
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
        ("Name=gpu File=/dev/nvidia[0-3]", both_files, &["slurm.conf:1: Gres=gpu:2: gres.conf names more"]),
        (
            "NodeName=a,b,c Name=gpu File=/dev/nvidia[0-1]",
            both_files,
            &["gres.conf:1: NodeName=a,b,c: a node that it is for has no"],
        ),
        ("Name=gpu File=/dev/nvidia[0-1] Cores=0-3", both_files, &["gres.conf:1: Cores=0-3: devices are not tied"]),
        ("File=/dev/nvidia0", "gres = [\"gpu:2\"]", &["gres.conf:1: File=/dev/nvidia0: the line has no Name"]),
    ];
    for (gres, toml, warning_prefixes) in rows {
        check(conf, gres, toml, warning_prefixes);
    }

    assert!(
        import_texts(conf, "Name=gpu File=/dev/../etc/shadow")
            .report()
            .contains("have to be below /dev:\n    gres.conf:1:")
    );

    let typed = "NodeName=a Gres=gpu:k:1(S:0,1),gpu:v:1,shard:8,bw:no_consume:4K\nPartitionName=p Nodes=a Default=YES";
    let expected = "gres = [\"gpu:k:1:/dev/g0\", \"gpu:v:1:/dev/g1\", \"shard:8\", \"bw:4096\"]";
    check(
        typed,
        "Name=gpu File=/dev/g[0-1]",
        expected,
        &["slurm.conf:1: Gres=gpu:k:1(S:0,1),gpu:v:1,shard:8,bw:no_consume:4K: no_consume"],
    );
}

#[test]
fn each_line_of_cgroup_conf_is_reported() {
    let conf = parse_file("slurm.conf", NODES_AND_PARTITION.as_bytes());
    let text = "CgroupPlugin=autodetect\nConstrainCores=yes\nConstrainDevices=no\nAllowedSwapSpace=0\n\
                AllowedRAMSpace=101.5\nConstrainCors=yes\n";
    let cgroup = parse_file("cgroup.conf", text.as_bytes());
    let imported = import_files(SlurmFiles { cgroup: &cgroup, ..SlurmFiles::of(&conf) });
    let notes = imported.notes.iter().filter(|note| note.file == "cgroup.conf");
    assert_eq!(
        notes.map(|note| (note.setting.as_str(), note.fate)).collect::<Vec<_>>(),
        [
            ("CgroupPlugin=autodetect", ImportOutcome::NotNeeded),
            ("ConstrainCores=yes", ImportOutcome::NotNeeded),
            ("ConstrainDevices=no", ImportOutcome::NotCarried),
            ("AllowedSwapSpace=0", ImportOutcome::NotNeeded),
            ("AllowedRAMSpace=101.5", ImportOutcome::NotCarried),
            ("ConstrainCors=yes", ImportOutcome::Wrong),
            ("ConstrainRAMSpace is not set", ImportOutcome::NotCarried),
        ]
    );
}

#[test]
fn what_slurmdbd_hides_stays_private_or_the_report_says_that_it_is_unknown() {
    let text = format!("AccountingStorageType=accounting_storage/slurmdbd\nPrivateData=users\n{NODES_AND_PARTITION}");
    let conf = parse_file("slurm.conf", text.as_bytes());
    assert!(import(&conf, &[]).report().contains("no slurmdbd.conf could be read"));

    let dbd = parse_file("slurmdbd.conf", b"StoragePass=sesame\nPrivateData=users,jobs,events\n");
    let imported = import_files(SlurmFiles { dbd: Some(&dbd), ..SlurmFiles::of(&conf) });
    let written = imported.to_toml("f") + &imported.report();
    assert!(written.contains("private_data = [\"users\", \"jobs\"]\n"), "{written}");
    assert!(written.contains("private in squeue too"), "{written}");
    assert!(!written.contains("sesame") && !written.contains("could be read"), "{written}");
}

#[test]
fn files_as_people_save_them_give_the_same_cluster() {
    let clean =
        import_texts("ClusterName=c\nNodeName=a CPUs=2\nPartitionName=p Nodes=a Default=YES MaxTime=INFINITE\n", "");
    // The variants have Latin-1, a byte order mark, DOS line ends, continued lines, quotes and other capitals.
    let saved: [&[u8]; 4] = [
        b"ClusterName=c # caf\xe9\n# a comment \\\nNodeName=a CPUs=2\nPartitionName=p Nodes=a Default=YES MaxTime=INFINITE",
        b"\xef\xbb\xbfClusterName=c\r\n\r\nNodeName=a \\\r\n CPUs=2\r\nPartitionName=p Nodes=a Default=YES MaxTime=INFINITE\r\n",
        b"ClusterName=c\nNodeName=a \\ \t\n\tCPUs = 2\nPartitionName=p Nodes=\"a\" \\ # why\n Default=YES MaxTime=INFINITE",
        b"CLUSTERNAME=C\nnodename=a cpus=2\npartitionname=p nodes=a default=yes maxtime=infinite",
    ];
    for bytes in saved {
        let imported = import(&parse_file("slurm.conf", bytes), &[]);
        assert_eq!((imported.to_toml("f"), warnings(&imported)), (clean.to_toml("f"), Vec::new()), "{}", decode(bytes));
    }
}

/// A key with two values that mean different things.
type Choice = (&'static str, [&'static str; 2]);

const NUMBER: [&str; 2] = ["20", "30"];
const FLAG: [&str; 2] = ["YES", "NO"];
const NAMES: [&str; 2] = ["x", "y,z"];

#[rustfmt::skip]
const NODE_CHOICES: &[Choice] = &[
    ("CPUs", NUMBER), ("Procs", NUMBER), ("Boards", NUMBER), ("Sockets", NUMBER), ("SocketsPerBoard", NUMBER),
    ("CoresPerSocket", NUMBER), ("ThreadsPerCore", NUMBER), ("RealMemory", NUMBER), ("TmpDisk", NUMBER), ("Weight", NUMBER),
    ("Feature", NAMES), ("Features", NAMES), ("Gres", ["gpu:2", "gpu:t4:1"]), ("State", ["DRAIN", "UNKNOWN"]),
    ("NodeAddr", NAMES), ("MemSpecLimit", NUMBER), ("Typo", NUMBER),
];
#[rustfmt::skip]
const PARTITION_CHOICES: &[Choice] = &[
    ("Nodes", ["n0", "s0,n1"]), ("Default", FLAG), ("MaxTime", NUMBER), ("DefaultTime", NUMBER), ("State", ["DOWN", "UP"]),
    ("MinNodes", NUMBER), ("MaxNodes", NUMBER), ("RootOnly", FLAG), ("AllowAccounts", NAMES), ("DenyAccounts", NAMES),
    ("AllowGroups", NAMES), ("AllowQos", NAMES), ("DenyQos", NAMES), ("Priority", NUMBER), ("PriorityTier", NUMBER),
    ("PriorityJobFactor", NUMBER), ("DefMemPerCPU", NUMBER), ("DefMemPerNode", NUMBER), ("DefMemPerGPU", NUMBER),
    ("DefCpuPerGPU", NUMBER), ("MaxMemPerNode", NUMBER), ("MaxMemPerCPU", NUMBER), ("OverSubscribe", ["EXCLUSIVE", "FORCE"]),
    ("Shared", ["EXCLUSIVE", "NO"]), ("Hidden", FLAG), ("QOS", NAMES), ("Typo", NUMBER),
];
#[rustfmt::skip]
const GRES_CHOICES: &[Choice] = &[
    ("NodeName", ["n0", "n1"]), ("Name", ["gpu", "fpga"]), ("Type", ["t4", "v100"]), ("Count", NUMBER),
    ("File", ["/dev/a[0-1]", "/dev/b[0-1]"]), ("Cores", NUMBER), ("AutoDetect", ["nvml", "off"]), ("Fiel", NAMES),
];

/// A generated line of a configuration file.
#[derive(Debug)]
struct GeneratedLine {
    /// The text before the settings. An `@` is replaced by the number of earlier lines with the same prefix.
    prefix: &'static str,
    settings: Vec<Choice>,
}

/// The position of a setting in a generated file. Both indexes count from 0.
#[derive(Clone, Copy, PartialEq)]
struct SettingPosition {
    line: usize,
    setting: usize,
}

/// Returns two values for a key that applies to the whole cluster.
fn cluster_values(key: &str) -> [&'static str; 2] {
    match key {
        "SelectType" => ["select/cons_tres", "select/linear"],
        "SelectTypeParameters" => ["CR_Core", "CR_Core_Memory"],
        "AccountingStorageEnforce" => ["qos", "limits"],
        "JobRequeue" => ["0", "1"],
        "JobFileAppend" => ["1", "0"],
        _ => NUMBER,
    }
}

fn slurm_conf() -> impl Strategy<Value = Vec<GeneratedLine>> {
    let globals: Vec<Choice> = KEYS.iter().map(|(key, _)| (*key, cluster_values(key))).collect();
    let line = prop_oneof![
        (Just(""), vec(select(globals), 1..4)),
        (select(&["NodeName=n@", "NodeName=DEFAULT"][..]), vec(select(NODE_CHOICES), 0..5)),
        (select(&["PartitionName=p@", "PartitionName=DEFAULT"][..]), vec(select(PARTITION_CHOICES), 0..5)),
    ];
    vec(line.prop_map(|(prefix, settings)| GeneratedLine { prefix, settings }), 1..12)
}

fn gres_conf() -> impl Strategy<Value = Vec<GeneratedLine>> {
    let line = (Just(""), vec(select(GRES_CHOICES), 1..5));
    vec(line.prop_map(|(prefix, settings)| GeneratedLine { prefix, settings }), 0..4)
}

/// Returns the text of a file. Every setting has its first value, except for the one at `changed`.
fn render(lines: &[GeneratedLine], changed: Option<SettingPosition>) -> String {
    let mut text = String::new();
    for (line_index, line) in lines.iter().enumerate() {
        let number = lines[..line_index].iter().filter(|earlier| earlier.prefix == line.prefix).count();
        text += &line.prefix.replace('@', &number.to_string());
        for (setting, (key, [first, second])) in line.settings.iter().enumerate() {
            let is_changed = changed == Some(SettingPosition { line: line_index, setting });
            let value = if is_changed { second } else { first };
            text += &format!(" {key}={value}");
        }
        text.push('\n');
    }
    text
}

/// Checks that the report on `original` names each setting of one file, or else that its second value changes the
/// result. `import_changed` imports both files again, with the argument as the text of this one.
fn check_no_setting_vanishes(
    original: &Imported,
    file: &str,
    lines: &[GeneratedLine],
    import_changed: impl Fn(&str) -> Imported,
) -> Result<(), TestCaseError> {
    let report = original.report();
    let toml = original.to_toml("f");
    for (line_index, line) in lines.iter().enumerate() {
        for (setting, (key, [value, _])) in line.settings.iter().enumerate() {
            let location = format!("{file}:{}: {key}", line_index + 1);
            let is_named = report.contains(&format!("{location}={value}\n"));
            let changed = import_changed(&render(lines, Some(SettingPosition { line: line_index, setting })));
            let has_effect = changed.to_toml("f") != toml || changed.machine != original.machine;
            prop_assert!(is_named || has_effect, "{} has vanished from\n{}\n{}", location, render(lines, None), report);
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, rng_seed: RngSeed::Fixed(38), ..ProptestConfig::default() })]

    /// A setting either has an effect on the result, or the report names it with its line.
    #[test]
    fn no_setting_vanishes_without_a_note(conf in slurm_conf(), gres in gres_conf()) {
        let conf_text = render(&conf, None);
        let gres_text = render(&gres, None);
        let original = import_texts(&conf_text, &gres_text);
        check_no_setting_vanishes(&original, "slurm.conf", &conf, |changed| import_texts(changed, &gres_text))?;
        check_no_setting_vanishes(&original, "gres.conf", &gres, |changed| import_texts(&conf_text, changed))?;
    }
}
