//! The options and settings that requests are made of, with their weights and values.
//!
//! A weight is about the number of job scripts in a hundred that have the option. In a value, a name in braces stands
//! for one of the site's names. The first value of a term is its simplest.

use super::request::{Entity, Role};

/// An option or a setting.
pub(super) struct Term {
    pub name: &'static str,
    pub short: Option<char>,
    /// The option's variable without `SBATCH_`, `SALLOC_` or `SLURM_`. Empty if it has none.
    pub variable: &'static str,
    pub weight: u32,
    /// Separated by spaces. Empty for an option without a value.
    values: &'static str,
    /// Values that are mistyped or ask for too much, separated by spaces.
    mistakes: &'static str,
    pub scope: Scope,
}

/// The commands that have an option of jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Jobs,
    JobsAndSteps,
    Sbatch,
    Srun,
}

impl Term {
    pub(super) fn values(&self) -> Vec<&'static str> {
        self.values.split(' ').collect()
    }

    pub(super) fn mistakes(&self) -> Vec<&'static str> {
        self.mistakes.split_whitespace().collect()
    }

    const fn short(mut self, letter: char) -> Self {
        self.short = Some(letter);
        self
    }

    const fn variable(mut self, suffix: &'static str) -> Self {
        self.variable = suffix;
        self
    }

    const fn scope(mut self, scope: Scope) -> Self {
        self.scope = scope;
        self
    }

    const fn steps(self) -> Self {
        self.scope(Scope::JobsAndSteps)
    }
}

const fn term(name: &'static str, weight: u32, values: &'static str, mistakes: &'static str) -> Term {
    Term { name, short: None, variable: "", weight, values, mistakes, scope: Scope::Jobs }
}

const TIMES: &str = "10 5 30 10:00 00:10:00 00:30:00 0:45:00 01:00:00 1:00:00 0-00:20 0-1 5:30 0:30 2:00:00 1-00:00:00";
const WRONG_TIMES: &str = "1h 10m 1:2:3:4 -5 0 00:90:00 30-00:00:00 UNLIMITED 1.5";
const ARRAYS: &str = "0-1 1-3 0-2 1-4%2 1,3 0-4:2 5 1-2,7";
const DEPENDENCIES: &str = "afterok:$FIRST afterany:$FIRST afternotok:$FIRST after:$FIRST after:$FIRST+5 \
    aftercorr:$FIRST $FIRST singleton afterok:$FIRST,afterany:$FIRST afterok:$FIRST?afternotok:$FIRST \
    afterok:$FIRST,afternotok:$FIRST";
const WRONG_DEPENDENCIES: &str = "afterok afterok: afterok:9999999 afterok:abc after_ok:$FIRST afterok=$FIRST";
const GRES: &str = "gpu:1 gpu:1 gpu:2 gpu:4 gpu gpu:{gpu}:1 gpu:{gpu}:2 gpu:{gpu} gpu:0 none";

pub(super) const DEPENDENCY: Term = term("dependency", 6, DEPENDENCIES, WRONG_DEPENDENCIES).short('d');

pub(super) const OPTIONS: &[Term] = &[
    term("time", 55, TIMES, WRONG_TIMES).short('t').variable("TIMELIMIT").steps(),
    term("job-name", 40, "train test_1 a.b my-job", "").short('J').variable("JOB_NAME").steps(),
    term("nodes", 40, "1 2 1 1 2 3 4 1-2 2-4 1-1", "0 64 2-1 two 1.5 1,2").short('N').steps(),
    term("ntasks", 35, "1 2 1 2 3 4 4 6 8 12", "0 -1 999 x 2.0").short('n').variable("NTASKS").steps(),
    term("cpus-per-task", 40, "1 2 2 3 4 4 8", "0 -2 128 four").short('c').variable("CPUS_PER_TASK").steps(),
    term("ntasks-per-node", 22, "1 2 1 2 4 8", "0 99 x").variable("NTASKS_PER_NODE").steps(),
    term("mem", 35, "1G 500M 1000 2G 4G 4g 8G 2GB 512mb 0", "999G 1.5G 4GiB -1 G").variable("MEM_PER_NODE").steps(),
    term("mem-per-cpu", 12, "100 500M 1G 2G 1500 4G", "99G 0.5G 0 lots").variable("MEM_PER_CPU").steps(),
    term("mem-per-gpu", 3, "1G 500 2G 4G", "99G x").variable("MEM_PER_GPU").steps(),
    term("gres", 25, GRES, "gpu:99 gpus:1 gpu=1 gpu:nosuch:1 gpu:1:{gpu} 1 gpu:-1").variable("GRES").steps(),
    term("gpus", 10, "1 2 1 4 6 {gpu}:1 {gpu}:2 0", "99 gpu:1 x").short('G').variable("GPUS").steps(),
    term("gpus-per-node", 9, "1 2 4 {gpu}:1 {gpu}:2", "99 0 gpu:1").variable("GPUS_PER_NODE").steps(),
    term("gpus-per-task", 6, "1 1 2 {gpu}:1", "99 0 0.5").variable("GPUS_PER_TASK").steps(),
    term("cpus-per-gpu", 3, "1 2 4", "0 99").variable("CPUS_PER_GPU").steps(),
    term("ntasks-per-gpu", 1, "1 2", "0").variable("NTASKS_PER_GPU").steps(),
    term("partition", 35, "{partition}", "nosuch {partition},{partition}").short('p').variable("PARTITION"),
    term("account", 18, "{account}", "nosuch").short('A').variable("ACCOUNT"),
    term("qos", 8, "{qos}", "nosuch").short('q').variable("QOS"),
    term("output", 35, "out.txt %j.out %x-%j.out %A_%a.out", "").short('o').variable("OUTPUT").scope(Scope::Sbatch),
    term("error", 18, "err.txt %j.err %x-%j.err", "").short('e').variable("ERROR").scope(Scope::Sbatch),
    term("array", 12, ARRAYS, "3-1 1-99999999 a 1-3%a 1- 1..3").short('a').variable("ARRAY_INX").scope(Scope::Sbatch),
    DEPENDENCY,
    term("constraint", 6, "{feature} {feature}|{feature} {feature}&{feature}", "nosuch {feature}&")
        .short('C')
        .variable("CONSTRAINT"),
    term("exclusive", 7, "", "").variable("EXCLUSIVE").steps(),
    term("nodelist", 3, "{node} {node},{node}", "nosuch").short('w').steps(),
    term("exclude", 3, "{node} {node},{node}", "nosuch").short('x'),
    term("mail-type", 8, "END FAIL ALL BEGIN,END,FAIL NONE end", "DONE"),
    term("mail-user", 7, "nobody@localhost", "<nobody@localhost>"),
    term("export", 3, "ALL NONE ALL,A=1", "").variable("EXPORT").scope(Scope::Sbatch),
    term("requeue", 3, "", "").variable("REQUEUE").scope(Scope::Sbatch),
    term("no-requeue", 2, "", "").variable("NO_REQUEUE").scope(Scope::Sbatch),
    term("signal", 3, "USR1@60 B:USR1@90 SIGTERM@30 10", "99 USR1@x").variable("SIGNAL").scope(Scope::Sbatch),
    term("time-min", 1, "5 2:00 20", "x 999:00:00"),
    term("begin", 1, "now now+1hour tomorrow now+600", "soon").short('b'),
    term("deadline", 1, "now+2hours now+20minutes", "now never"),
    term("nice", 1, "10 100 0", "-5 a"),
    term("comment", 1, "note", ""),
    term("licenses", 1, "{license} {license}:2", "nosuch {license}:999").short('L'),
    term("tmp", 1, "100 1G", "999T x"),
    term("mincpus", 1, "1 2 4", "999"),
    term("overcommit", 1, "", "").short('O').variable("OVERCOMMIT").steps(),
    term("oversubscribe", 1, "", "").short('s'),
    term("distribution", 2, "block cyclic block:block", "round").short('m').variable("DISTRIBUTION").steps(),
    term("hint", 2, "nomultithread compute_bound", "fast").variable("HINT").steps(),
    term("threads-per-core", 1, "1", "9").variable("THREADS_PER_CORE").steps(),
    term("ntasks-per-core", 1, "1", "x"),
    term("label", 4, "", "").short('l').variable("LABELIO").scope(Scope::Srun),
    term("unbuffered", 3, "", "").short('u').variable("UNBUFFEREDIO").scope(Scope::Srun),
    term("exact", 5, "", "").variable("EXACT").scope(Scope::Srun),
    term("overlap", 3, "", "").variable("OVERLAP").scope(Scope::Srun),
    term("cpu-bind", 2, "none cores", "fast").variable("CPU_BIND").scope(Scope::Srun),
    // Options that do not exist.
    term("memory", 1, "1G", ""),
    term("ntasks_per_node", 1, "1", ""),
];

pub(super) const UPDATES: &[Term] = &[
    term("TimeLimit", 30, "5 2:00 00:08:00 30 1-00:00:00 +5 -2", "1h UNLIMITED"),
    term("Partition", 14, "{partition}", "nosuch"),
    term("JobName", 8, "renamed", ""),
    term("NumNodes", 6, "1 2 1-2", "0 64 x"),
    term("NumTasks", 4, "1 2 4", "0 x"),
    term("NumCPUs", 4, "1 2 4", "0 999"),
    term("CPUsPerTask", 4, "1 2 4", "0 999"),
    term("MinMemoryNode", 7, "1000 500 2G", "999999 x"),
    term("MinMemoryCPU", 3, "100 500", "x"),
    term("Gres", 5, "gpu:1 gpu:2 gpu:{gpu}:1 gpu:0", "gpu:99 nosuch:1"),
    term("Account", 6, "{account}", "nosuch"),
    term("QOS", 7, "{qos}", "nosuch"),
    term("Dependency", 8, "afterok:$FIRST afterany:$FIRST singleton ", "afterok:9999999 x"),
    term("Features", 3, "{feature} ", "nosuch"),
    term("ExcNodeList", 3, "{node} ", "nosuch"),
    term("ReqNodeList", 2, "{node} ", "nosuch"),
    term("Nice", 4, "10 1000", "-5 a"),
    term("Comment", 2, "note", ""),
    term("Requeue", 2, "0 1", "x"),
    term("ArrayTaskThrottle", 4, "1 2 0", "x"),
    term("StartTime", 3, "now now+1hour", "soon"),
    term("Walltime", 1, "5", ""),
];

pub(super) const SIGNAL: Term = term("signal", 1, "USR1 USR2 SIGUSR1 TERM HUP 10 usr1", "USR3").short('s');
pub(super) const SIGNAL_TARGETS: &[Term] = &[term("batch", 2, "", "").short('b'), term("full", 1, "", "").short('f')];

pub(super) const IMMEDIATE: Term = term("immediate", 1, "", "").short('i');
pub(super) const LISTING_FLAGS: &[Term] = &[
    term("noheader", 3, "", "").short('n'),
    term("parsable2", 3, "", "").short('P'),
    term("parsable", 2, "", "").short('p'),
];

const ASSOCIATION_SETTINGS: &[Term] = &[
    term("Fairshare", 8, "10 100 parent", "x -5"),
    term("MaxJobs", 6, "2 100 -1 0", "x"),
    term("MaxSubmitJobs", 4, "10 -1", "1.5"),
    term("MaxWall", 6, "60 1-00:00:00 02:00:00 -1", "1h"),
    term("GrpTRES", 8, "cpu=8 gres/gpu=2 cpu=16,mem=32G cpu=-1", "gpu=2 cpu"),
    term("GrpTRESMins", 3, "cpu=1000 gres/gpu=600", "cpu=x"),
    term("MaxTRES", 3, "cpu=4 node=1", "nosuch=1"),
    term("QOS", 5, "{qos} {qos},{qos}", "nosuch"),
    term("Priority", 1, "10", "x"),
];

const QOS_SETTINGS: &[Term] = &[
    term("Priority", 8, "10 1000 0", "x"),
    term("MaxWall", 8, "60 1-00:00:00 02:00:00 -1", "1h"),
    term("MaxTRESPerUser", 8, "cpu=8 gres/gpu=2 cpu=16,mem=32G", "gpu=2"),
    term("MaxJobsPerUser", 6, "2 -1", "x"),
    term("MaxSubmitJobsPerUser", 3, "10", "x"),
    term("GrpTRES", 4, "cpu=8 gres/gpu=4", "cpu"),
    term("UsageFactor", 3, "2 0.5 .5 0", "x"),
    term("Flags", 3, "DenyOnLimit denyonlimit NoDecay", "nosuch"),
];

pub(super) fn settings(entity: Entity) -> &'static [Term] {
    if entity == Entity::Qos { QOS_SETTINGS } else { ASSOCIATION_SETTINGS }
}

pub(super) fn find(role: Role, name: &str) -> Option<&'static Term> {
    let tables: [&'static [Term]; 2] = match role {
        Role::Job | Role::Step => [OPTIONS, &[]],
        Role::Update => [UPDATES, &[]],
        Role::Scancel => [&[SIGNAL], SIGNAL_TARGETS],
        Role::Flag => [&[IMMEDIATE], LISTING_FLAGS],
        Role::Setting => [ASSOCIATION_SETTINGS, QOS_SETTINGS],
    };
    tables.into_iter().flatten().find(|term| term.name == name)
}
