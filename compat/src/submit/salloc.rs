//! The option table of `salloc`, with every option of Slurm 24.11, and the parser that turns them into a request for an
//! allocation.

use super::{
    gpus,
    hosts::ReadFile,
    layout,
    project::ONLY_FOR_BATCH_JOBS,
    size::Purpose,
    submission::{Submission, set},
};
use crate::{
    option::{
        Command, Context, GivenOption, OptionError, Row, SetResult, Source,
        Support::{Done, Harmless},
        Takes::{Nothing, Optional, Value},
        ValueError, VariableLookup, man,
        rows::{NO_EQUIVALENT, NOT_YET, ONLY_FOR_STEPS, common, define_refused, define_row, ignore, of_job},
    },
    text::signal,
    x11::X11Nodes,
};

/// The options of `salloc`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The options that `salloc` shares with `sbatch`.
    pub job: Submission,
    /// Whether to ring the terminal's bell when the allocation is granted. `None` rings it only after a long wait.
    pub bell: Option<bool>,
    /// Exit as soon as the allocation is granted.
    pub no_shell: bool,
    /// The signal to send to the command if the allocation ends first.
    pub kill_command: Option<i32>,
    /// Give up if the allocation is not granted within this many seconds.
    pub immediate_s: Option<u64>,
    /// The value of `--x11` that the allocation's steps inherit.
    pub x11: Option<X11Nodes>,
}

define_row!(Options, man::ALLOCATION, man::SUBMISSION);
define_refused!(Options);

fn immediate(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.immediate_s =
        Some(if given.value.is_empty() { 1 } else { given.value.parse().map_err(|_| ValueError::Value)? });
    Ok(())
}

fn kill_command(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    const SIGTERM: i32 = 15;
    let signal = if given.value.is_empty() { Some(SIGTERM) } else { signal::parse(given.value) };
    options.kill_command = Some(signal.ok_or(ValueError::Value)?);
    Ok(())
}

/// The command-line syntax of `salloc`.
pub const COMMAND: Command<Options> =
    Command { program: "salloc", rows: ROWS, bad_option_status: 255, options_first: true };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("account", Some('A'), Value("name"), &["SALLOC_ACCOUNT"], Done, of_job!(set::account), "account to charge"),
    row("acctg-freq", None, Value("freq"), &["SALLOC_ACCTG_FREQ"], Harmless("usage is always measured by the kernel"), ignore, "how often usage is sampled"),
    row("bb", None, Value("spec"), &["SALLOC_BURST_BUFFER"], Harmless("there are no burst buffers"), ignore, "burst buffer"),
    row("bbf", None, Value("file"), &[], Harmless("there are no burst buffers"), ignore, "burst buffer, from a file"),
    row("begin", Some('b'), Value("time"), &[], Done, of_job!(set::begin), "do not start before this time (16:00, tomorrow, now+2hours, 2030-01-02T03:04)"),
    row("bell", None, Nothing, &["SALLOC_BELL"], Done, |o, _| { o.bell = Some(true); Ok(()) }, "ring the terminal's bell when the allocation is granted"),
    row("chdir", Some('D'), Value("directory"), &[], Done, of_job!(set::chdir), "run the script in this folder"),
    row("checkpoint", None, Value("how"), &[], Done, of_job!(set::interactive_checkpoint), "none: the job is not saved when its machine is taken back, and may use io_uring"),
    row("cluster-constraint", None, Value("list"), &["SALLOC_CLUSTER_CONSTRAINT"], Harmless("there is one cluster"), ignore, "features of the cluster to submit to"),
    row("clusters", Some('M'), Value("names"), &["SALLOC_CLUSTERS", "SLURM_CLUSTERS"], Done, of_job!(set::clusters), "cluster to submit to; only this one's own name"),
    row("comment", None, Value("text"), &[], Done, of_job!(set::comment), "free text, shown by squeue and scontrol"),
    row("constraint", Some('C'), Value("features"), &["SALLOC_CONSTRAINT"], Done, of_job!(set::constraint), "features that every node must have, joined by & and |"),
    refused("container", None, Value("path"), &["SALLOC_CONTAINER"], "OCI bundle to run in", "use --container-image with an OCI layout or archive, or the output of docker save"),
    common!(entrypoint),
    common!(entrypoint_log),
    refused("container-env", None, Value("names"), &[], "variables to take from the caller instead of the image", ONLY_FOR_STEPS),
    refused("container-id", None, Value("id"), &["SALLOC_CONTAINER_ID"], "id of the container", "the name is made of the job's id; leave it out"),
    row("container-image", None, Value("image"), &["SALLOC_CONTAINER_IMAGE"], Done, of_job!(set::container_image), "image to run in: its name in a registry, a .sqsh or SIF file, an OCI layout or archive, or the output of docker save"),
    refused("container-mount-home", None, Nothing, &[], "mount the user's home in the container", "name it in --container-mounts"),
    row("container-mounts", None, Value("list"), &["SALLOC_CONTAINER_MOUNTS"], Done, of_job!(set::container_mounts), "what to mount in the container, SOURCE:TARGET[:ro], comma separated"),
    refused("container-name", None, Value("name"), &[], "name of a container to keep", ONLY_FOR_STEPS),
    refused("container-readonly", None, Nothing, &[], "files of the container can't be changed", ONLY_FOR_STEPS),
    refused("container-remap-root", None, Nothing, &[], "be root inside the container", ONLY_FOR_STEPS),
    refused("container-save", None, Value("path"), &[], "save the container as an image", NOT_YET),
    row("container-workdir", None, Value("directory"), &["SALLOC_CONTAINER_WORKDIR"], Done, of_job!(set::container_workdir), "folder inside the container to start in"),
    common!(@usual "container-writable", "containers are writable", "let the job change the image's files"),
    row("contiguous", None, Nothing, &[], Done, of_job!(set::contiguous), "neighbouring nodes only"),
    row("core-spec", Some('S'), Value("cores"), &["SALLOC_CORE_SPEC"], Done, of_job!(layout::core_spec), "cores kept for the system: ignored with a message, as AllowSpecResourcesUsage is not offered"),
    row("cores-per-socket", None, Value("n"), &[], Done, of_job!(layout::cores_per_socket), "least cores of a socket"),
    row("cpu-freq", None, Value("spec"), &["SLURM_CPU_FREQ_REQ"], Harmless("frequencies are left alone"), ignore, "CPU frequency"),
    row("cpus-per-gpu", None, Value("n"), &["SALLOC_CPUS_PER_GPU"], Done, of_job!(gpus::cpus_per_gpu), "CPUs for each GPU"),
    row("cpus-per-task", Some('c'), Value("n"), &[], Done, of_job!(set::cpus_per_task), "CPUs for each task"),
    refused("data", None, Value("folder"), &[], "a folder that a sealed job brings", ONLY_FOR_BATCH_JOBS),
    row("deadline", None, Value("time"), &[], Done, of_job!(set::deadline), "give the job up if it cannot end by this time"),
    row("delay-boot", None, Value("minutes"), &["SALLOC_DELAY_BOOT"], Harmless("nodes are not booted for a job"), ignore, "how long to wait for nodes with the features"),
    row("dependency", Some('d'), Value("list"), &[], Done, of_job!(set::dependency), "wait for other jobs: after, afterany, afterok, afternotok or aftercorr:ID[_TASK][:ID...], singleton; joined by , for all or ? for any"),
    row("distribution", Some('m'), Value("method"), &["SALLOC_DISTRIBUTION"], Done, of_job!(layout::distribution), "how tasks are laid over nodes"),
    refused("env", None, Optional("folder"), &[], "the environment that a sealed job brings", ONLY_FOR_BATCH_JOBS),
    row("exclude", Some('x'), Value("nodes"), &[], Done, of_job!(set::exclude), "nodes that are not to be used"),
    row("exclusive", None, Optional("user|mcs|topo"), &["SALLOC_EXCLUSIVE"], Done, of_job!(set::exclusive), "whole nodes; with user, nodes shared only with your own jobs"),
    row("extra", None, Value("text"), &[], Done, of_job!(layout::extra), "free text for scheduling plugins"),
    row("extra-node-info", Some('B'), Value("s[:c[:t]]"), &[], Done, of_job!(layout::extra_node_info), "least sockets, cores and threads of a node"),
    row("gpu-bind", None, Value("type"), &["SALLOC_GPU_BIND"], Done, of_job!(layout::gpu_bind), "how tasks are bound to GPUs"),
    row("gpu-freq", None, Value("spec"), &["SALLOC_GPU_FREQ"], Harmless("frequencies are left alone"), ignore, "GPU frequency"),
    row("gpus", Some('G'), Value("[type:]n"), &["SALLOC_GPUS"], Done, of_job!(gpus::gpus), "GPUs for the whole job"),
    row("gpus-per-node", None, Value("[type:]n"), &["SALLOC_GPUS_PER_NODE"], Done, of_job!(gpus::gpus_per_node), "GPUs on each node"),
    row("gpus-per-socket", None, Value("[type:]n"), &[], Done, of_job!(gpus::gpus_per_socket), "GPUs for each socket"),
    row("gpus-per-task", None, Value("[type:]n"), &["SALLOC_GPUS_PER_TASK"], Done, of_job!(gpus::gpus_per_task), "GPUs for each task"),
    row("gres", None, Value("list"), &["SALLOC_GRES"], Done, of_job!(gpus::gres), "generic resources on each node, such as gpu:a100:2"),
    row("gres-flags", None, Value("flags"), &["SALLOC_GRES_FLAGS"], Harmless("it does not change which CPUs or GPUs are given"), of_job!(layout::gres_flags), "how generic resources are bound"),
    common!(help, Some('h'), job.show),
    row("hint", None, Value("type"), &["SALLOC_HINT", "SLURM_HINT"], Done, of_job!(layout::hint), "what the job needs most: compute_bound, memory_bound, multithread, nomultithread"),
    row("hold", Some('H'), Nothing, &[], Done, of_job!(set::hold), "submit held; scontrol release lets it run"),
    row("immediate", Some('I'), Optional("seconds"), &["SALLOC_IMMEDIATE"], Done, immediate, "give up if the allocation cannot start within this many seconds (default 1)"),
    row("job-name", Some('J'), Value("name"), &["SALLOC_JOB_NAME"], Done, of_job!(set::job_name), "name of the job"),
    row("kill-command", Some('K'), Optional("signal"), &["SALLOC_KILL_CMD"], Done, kill_command, "end the command when the allocation ends; with this signal, by default SIGTERM"),
    row("licenses", Some('L'), Value("names"), &[], Done, of_job!(set::licenses), "licences that the job needs, NAME[:COUNT], comma separated"),
    row("mail-type", None, Value("events"), &[], Done, of_job!(set::mail_type), "when to send mail: BEGIN, END, FAIL, REQUEUE, ALL, TIME_LIMIT_80 and others"),
    row("mail-user", None, Value("address"), &[], Done, of_job!(set::mail_user), "whom to send mail; yourself if not given"),
    row("mcs-label", None, Value("label"), &[], Harmless("there are no security labels"), ignore, "security label"),
    row("mem", None, Value("size"), &["SALLOC_MEM_PER_NODE"], Done, of_job!(set::mem), "memory on each node, with K, M, G or T; 0 is all of it"),
    row("mem-bind", None, Value("type"), &["SALLOC_MEM_BIND"], Done, of_job!(layout::mem_bind), "how tasks are bound to memory"),
    row("mem-per-cpu", None, Value("size"), &["SALLOC_MEM_PER_CPU"], Done, of_job!(set::mem_per_cpu), "memory for each CPU"),
    row("mem-per-gpu", None, Value("size"), &["SALLOC_MEM_PER_GPU"], Done, of_job!(gpus::mem_per_gpu), "memory for each GPU"),
    row("mincpus", None, Value("n"), &[], Done, of_job!(layout::mincpus), "least CPUs of a node"),
    row("network", None, Value("spec"), &["SALLOC_NETWORK"], Harmless("all of the network may be used"), ignore, "network to use"),
    row("nice", None, Optional("value"), &[], Done, of_job!(set::nice), "lower the priority by this (default 100)"),
    row("no-bell", None, Nothing, &["SALLOC_NO_BELL"], Done, |o, _| { o.bell = Some(false); Ok(()) }, "never ring the terminal's bell"),
    common!(no_entrypoint),
    common!(@usual "no-container-mount-home", "the home is mounted only by --container-mounts", "do not mount the user's home in the container"),
    common!(@usual "no-container-remap-root", "a job runs as its user", "be yourself in the container"),
    row("no-kill", Some('k'), Optional("off"), &["SALLOC_NO_KILL"], Done, of_job!(layout::no_kill), "keep running if a node other than the first is lost"),
    row("no-shell", None, Nothing, &[], Done, |o, _| { o.no_shell = true; Ok(()) }, "leave when the allocation is granted; it lasts until it is cancelled"),
    row("nodefile", Some('F'), Value("file"), &[], Done, of_job!(set::nodefile), "nodes to use, from a file"),
    row("nodelist", Some('w'), Value("nodes"), &[], Done, of_job!(set::nodelist), "nodes that must be among those used"),
    row("nodes", Some('N'), Value("min[-max]"), &[], Done, of_job!(set::nodes), "number of nodes"),
    row("ntasks", Some('n'), Value("n"), &[], Done, of_job!(set::ntasks), "number of tasks"),
    row("ntasks-per-core", None, Value("n"), &[], Done, of_job!(layout::ntasks_per_core), "most tasks on a core"),
    row("ntasks-per-gpu", None, Value("n"), &[], Done, of_job!(gpus::ntasks_per_gpu), "tasks for each GPU"),
    row("ntasks-per-node", None, Value("n"), &[], Done, of_job!(set::ntasks_per_node), "tasks on each node"),
    row("ntasks-per-socket", None, Value("n"), &[], Done, of_job!(layout::ntasks_per_socket), "most tasks on a socket"),
    refused("oom-kill-step", None, Optional("0|1"), &["SALLOC_OOM_KILL_STEP"], "end the whole step when one task is out of memory", NOT_YET),
    row("overcommit", Some('O'), Nothing, &["SALLOC_OVERCOMMIT"], Done, of_job!(set::overcommit), "more tasks than CPUs are fine"),
    row("oversubscribe", Some('s'), Nothing, &[], Harmless("a job always has its CPUs to itself"), of_job!(set::oversubscribe), "CPUs may be shared with jobs that say the same"),
    row("partition", Some('p'), Value("names"), &["SALLOC_PARTITION"], Done, of_job!(set::partition), "partition to run in; the first of several that can"),
    row("prefer", None, Value("features"), &[], Done, of_job!(layout::prefer), "features that nodes should have; others are used where none is free"),
    row("priority", None, Value("value"), &[], Done, of_job!(set::priority), "a fixed priority, for operators; or TOP"),
    row("profile", None, Value("type"), &["SALLOC_PROFILE"], Harmless("no profile is recorded"), ignore, "record a profile"),
    row("qos", Some('q'), Value("name"), &["SALLOC_QOS"], Done, of_job!(set::qos), "quality of service"),
    row("quiet", Some('Q'), Nothing, &[], Done, of_job!(set::quiet), "print nothing but errors"),
    refused("reboot", None, Nothing, &[], "reboot the nodes first", NO_EQUIVALENT),
    row("reservation", None, Value("name"), &["SALLOC_RESERVATION"], Done, of_job!(set::reservation), "reservation to run in"),
    refused("resv-ports", None, Optional("n"), &[], "reserve ports", NO_EQUIVALENT),
    row("segment", None, Value("n"), &[], Harmless("only a tree of switches is supported"), ignore, "nodes of one block of the topology"),
    row("signal", None, Value("[B:]sig[@seconds]"), &["SALLOC_SIGNAL"], Done, of_job!(set::signal), "send a signal before the time is over (default 60 seconds)"),
    row("sockets-per-node", None, Value("n"), &[], Done, of_job!(layout::sockets_per_node), "least sockets of a node"),
    row("spread-job", None, Nothing, &["SALLOC_SPREAD_JOB"], Done, of_job!(layout::spread_job), "use as many nodes as possible"),
    row("stepmgr", None, Nothing, &[], Harmless("steps are always managed on the nodes"), ignore, "manage steps on the first node"),
    row("switches", None, Value("n[@time]"), &["SALLOC_REQ_SWITCH", "SALLOC_WAIT4SWITCH"], Harmless("a job gets the fewest switches that are free, and does not wait for fewer"), ignore, "most switches between the nodes"),
    row("test-only", None, Nothing, &[], Done, of_job!(set::test_only), "say whether the job would be accepted, and submit nothing"),
    row("thread-spec", None, Value("n"), &["SALLOC_THREAD_SPEC"], Done, of_job!(layout::core_spec), "threads kept for the system: ignored with a message, like --core-spec"),
    row("threads-per-core", None, Value("n"), &["SALLOC_THREADS_PER_CORE"], Done, of_job!(layout::threads_per_core), "least threads of a core; no more are used"),
    row("time", Some('t'), Value("limit"), &["SALLOC_TIMELIMIT"], Done, of_job!(set::time), "limit of the run time: minutes, M:S, H:M:S, D-H, D-H:M, D-H:M:S"),
    row("time-min", None, Value("limit"), &[], Done, of_job!(set::time_min), "the shortest limit that is of use"),
    row("tmp", None, Value("size"), &[], Done, of_job!(set::tmp), "least temporary disk of a node"),
    row("tres-bind", None, Value("spec"), &["SALLOC_TRES_BIND"], Done, of_job!(layout::tres_bind), "how tasks are bound to resources"),
    row("tres-per-task", None, Value("list"), &["SALLOC_TRES_PER_TASK"], Done, of_job!(gpus::tres_per_task), "resources for each task"),
    common!(usage, None, job.show),
    row("use-min-nodes", None, Nothing, &["SALLOC_USE_MIN_NODES"], Harmless("the fewest nodes that fit are always preferred"), ignore, "prefer fewer nodes"),
    row("verbose", Some('v'), Nothing, &["SALLOC_DEBUG"], Done, of_job!(set::verbose), "say more; may be repeated"),
    common!(version, job.show),
    row("vram", None, Value("size"), &[], Done, of_job!(gpus::vram), "memory that each GPU has at least; the smallest such are taken"),
    row("wait-all-nodes", None, Value("0|1"), &["SALLOC_WAIT_ALL_NODES"], Harmless("a job always starts when all its nodes are ready"), ignore, "start when all nodes are ready"),
    row("wckey", None, Value("key"), &["SALLOC_WCKEY"], Done, of_job!(set::wckey), "workload characterization key"),
    refused("workspace", None, Value("sync"), &[], "work on a copy of this folder", ONLY_FOR_BATCH_JOBS),
    refused("workspace-every", None, Value("time"), &[], "how often a sealed job's files come home", ONLY_FOR_BATCH_JOBS),
    row("x11", None, Optional("all|first|last"), &[], Done, |o, given| { o.x11 = Some(X11Nodes::parse(given.value)?); Ok(()) }, "let the tasks of its steps open windows on your display"),
];

/// A parsed command line of `salloc`.
#[derive(Debug, Clone)]
pub struct Line {
    pub options: Options,
    /// The command and its arguments. If empty, a shell is run.
    pub operands: Vec<String>,
    /// Text for standard error, with prefixes and line ends. May be empty.
    pub warning: String,
}

/// Parses the environment and then the command line, which overrides it. Files of node names are not read.
pub fn parse(args: &[String], env: VariableLookup<'_>, context: &Context<'_>) -> Result<Line, OptionError> {
    parse_with_files(args, env, context, None)
}

/// Does what [`parse`] does, and reads files of node names with `read_file`.
pub fn parse_with_files(
    args: &[String],
    env: VariableLookup<'_>,
    context: &Context<'_>,
    read_file: Option<ReadFile<'_>>,
) -> Result<Line, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut options = Options::default();
    COMMAND.apply_job_env(&mut options, env, context)?;
    COMMAND.apply(&mut options, &parsed.options, Source::CommandLine, context)?;
    options.job.read_node_files(env, read_file).map_err(|error| COMMAND.report_combination(error))?;
    let finished = options.job.finish(COMMAND.program, Purpose::Script);
    let mut warning = finished.map_err(|error| COMMAND.report_combination(error))?;
    if options.job.verbose > 0 {
        warning.push_str(&COMMAND.without_effect(&parsed.options, env));
    }
    Ok(Line { options, operands: parsed.operands, warning })
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn the_table_is_sorted_and_no_letter_stands_twice() {
        assert!(ROWS.is_sorted_by_key(|row| row.flag.long));
        let mut letters: Vec<char> = ROWS.iter().filter_map(|row| row.flag.short).collect();
        letters.sort_unstable();
        let count = letters.len();
        letters.dedup();
        assert_eq!(letters.len(), count);
    }

    #[test]
    fn options_become_an_allocation() {
        let args: Vec<String> = ["-N2", "-n3", "-K", "--gres=gpu:1", "-J", "x", "bash", "-l"].map(String::from).into();
        let env = |name: &str| (name == "SALLOC_PARTITION").then(|| "gpu".to_owned());
        let line = parse(&args, &env, &Context { now_s: 0, zone: &TimeZone::UTC, is_root: false }).unwrap();
        let spec = &line.options.job.spec;
        assert_eq!(
            (spec.nodes_min, spec.ntasks, spec.name.as_str(), line.options.kill_command),
            (Some(2), Some(3), "x", Some(15))
        );
        assert_eq!(
            (spec.partitions.join(","), spec.gres.len(), line.operands.join(" ")),
            ("gpu".into(), 1, "bash -l".into())
        );
    }

    #[test]
    fn options_without_effect_are_named_with_verbose_and_still_kept() {
        let context = Context { now_s: 0, zone: &TimeZone::UTC, is_root: false };
        let env = |name: &str| (name == "SALLOC_GRES_FLAGS").then(|| "enforce-binding".to_owned());
        let line = |args: &[&str]| {
            parse(&args.iter().map(|arg| (*arg).to_owned()).collect::<Vec<_>>(), &env, &context).unwrap()
        };
        assert_eq!((line(&["-s"]).warning.as_str(), line(&["-s"]).options.job.spec.oversubscribe), ("", Some(true)));
        let expected = "salloc: --gres-flags has no effect: it does not change which CPUs or GPUs are given\n\
                        salloc: --oversubscribe has no effect: a job always has its CPUs to itself\n";
        assert_eq!(line(&["-s", "-v", "-s"]).warning, expected);
    }

    fn parse_line(line: &str) -> Result<Line, OptionError> {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        parse(&args, &|_| None, &Context { now_s: 0, zone: &TimeZone::UTC, is_root: false })
    }

    #[test]
    fn ignored_options_are_reported() {
        let cores =
            "salloc: error: Ignoring -S since it's not allowed by configuration (AllowSpecResourcesUsage = No)\n";
        let flag = "salloc: the R of --signal has no effect: reservations have no MaxStartDelay\n";
        let rows = [
            ("-S 1", cores),
            ("--thread-spec=1", cores),
            ("-v --signal=R:USR1", flag),
            ("--signal=br:USR1@5 -v", flag),
            ("--signal=R:USR1", ""),
            ("-v --signal=B:USR1", ""),
            ("-v --signal=R:USR1 --signal=USR2", ""),
        ];
        for (line, expected) in rows {
            assert_eq!(parse_line(line).unwrap().warning, expected, "{line}");
        }
    }

    #[test]
    fn an_arbitrary_distribution_needs_a_list_and_no_node_count() {
        let rows = [
            ("-w n1 -m arbitrary -N1", "--nodes is incompatible"),
            ("-m arbitrary -w n1 -n2", "Too few NodeNames"),
            ("-m arbitrary", "you need to specify a nodelist"),
        ];
        for (line, expected) in rows {
            let text = parse_line(line).unwrap_err().text;
            assert!(text.contains(expected), "{line}: {text}");
        }
        assert!(parse_line("-m arbitrary -m block").is_ok());
    }
}
