//! `srun`: every option of Slurm 24.11, and how they become a step of a job.

use gpun_core::{job_ref::JobRef, step::Distribution};

use super::bind::CpuBind;
use crate::{
    option::{
        Bad, Command, Context, Given, OptionError, Row, Source,
        Support::{Done, Harmless, Refused},
        Takes::{self, Nothing, Optional, Value},
        getopt, man,
        rows::{common, define_row},
    },
    submit::{
        gpus, layout,
        submission::{Submission, set},
    },
    text::jobid,
};

/// How the tasks of an MPI program find each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mpi {
    /// PMI-1 and PMI-2, which MPICH speaks.
    Pmi2,
    /// PMIx, which Open MPI speaks.
    Pmix,
}

/// What Pyxis offers for the container of a step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Container {
    /// It stays for later steps of the job that name it.
    pub name: Option<String>,
    /// Variables for which the caller's value counts, not the image's.
    pub environment: Vec<String>,
    /// Its files can't be changed.
    pub read_only: bool,
    /// The tasks are root in it.
    pub remap_root: bool,
    /// The user's home is there.
    pub mount_home: bool,
}

/// What `srun` is asked for.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// What is the same as for a job.
    pub job: Submission,
    /// The step's name; the program's if not given.
    pub name: Option<String>,
    /// The job to run in.
    pub job_id: Option<u32>,
    /// The task of an array or the component that is meant by `job_id`. Only the controller knows its number.
    pub job_part: Option<JobRef>,
    /// The variables that count nodes and tasks stay as srun has them.
    pub preserve_env: bool,
    /// Only the CPUs that the tasks need.
    pub exact: bool,
    /// CPUs are shared with other steps.
    pub overlap: bool,
    /// Lines carry their task's number.
    pub label: bool,
    /// Output is handed on as it comes, not line by line.
    pub unbuffered: bool,
    /// The first task has a terminal.
    pub pty: bool,
    /// The operand is a file that says which task runs what.
    pub multi_prog: bool,
    /// The step ends when a task ends badly.
    pub kill_on_bad_exit: bool,
    /// So long after the first task's end the others are ended, in seconds; 0: never.
    pub wait_s: u64,
    /// Give up if it cannot start within so many seconds.
    pub immediate_s: Option<u64>,
    /// One Ctrl-C ends the step.
    pub quit_on_interrupt: bool,
    /// Ctrl-C is handed on at once.
    pub disable_status: bool,
    /// Number of tasks, where it was given.
    pub ntasks: Option<u32>,
    /// CPUs of each task, where they were given here or to the job.
    pub cpus_per_task: Option<u32>,
    /// Number of nodes, where it was given.
    pub nodes: Option<u32>,
    /// The upper end of a range of nodes.
    pub nodes_max: Option<u32>,
    /// So many of the job's nodes are passed over.
    pub relative: Option<u32>,
    /// How ranks are laid over the nodes.
    pub distribution: Distribution,
    /// A program to run before the step, where srun is.
    pub prolog: Option<String>,
    /// A program to run after it.
    pub epilog: Option<String>,
    /// A program to run before each task.
    pub task_prolog: Option<String>,
    /// A program to run after each task.
    pub task_epilog: Option<String>,
    /// Where the program is copied to on each node; empty: a place of srun's choice.
    pub bcast: Option<String>,
    /// The tasks have the nodes' resource limits, not the caller's.
    pub own_limits: bool,
    /// How tasks are bound to CPUs.
    pub cpu_bind: CpuBind,
    /// GPUs and other generic resources were asked for here: a step has them for itself. What its job asked for stands in the
    /// environment and is shared.
    pub gres_said: bool,
    /// Memory was asked for here.
    pub memory_said: bool,
    /// A container of the step's own, beside what `job` says of one.
    pub container: Container,
    /// The tasks are one MPI program, which finds itself in this way.
    pub mpi: Option<Mpi>,
    /// The components of a heterogeneous job to run in.
    components: Option<Vec<u32>>,
    /// Only says which kinds of MPI there are.
    pub lists_mpi: bool,
    /// The size of a plane, where only that is said.
    plane: Option<u32>,
    /// No other job on the nodes, or no other step on the CPUs.
    exclusive: bool,
    /// The number of tasks was said here, not taken from the job.
    ntasks_said: bool,
    /// The tasks are the daemons of an MPI launcher.
    external_launcher: bool,
}

type Set = Result<(), Bad>;

define_row!(Options, man::STEP, man::SUBMISSION);

const fn refused(
    long: &'static str,
    short: Option<char>,
    takes: Takes,
    env: &'static [&'static str],
    help: &'static str,
    why: &'static str,
) -> Row<Options> {
    row(long, short, takes, env, Refused(why), nothing, help)
}

fn nothing(_: &mut Options, _: &Given<'_>) -> Set {
    Ok(())
}

/// An option that means for a step what it means for a job.
macro_rules! of_job {
    ($set:path) => {
        |o, g| $set(&mut o.job, g)
    };
}

/// A switch.
macro_rules! on {
    ($($field:ident).+) => {
        |o, _| {
            o.$($field).+ = true;
            Ok(())
        }
    };
}

const LATER: &str = "it comes in a later release; leave it out";
const NEVER: &str = "there is nothing like it here; leave it out";

/// Options that a step of an existing job refuses.
const NOT_FOR_STEPS: [&str; 2] = ["gid", "uid"];

/// Options that shape an allocation. A step of an existing job runs without them, as in Slurm.
const OF_ALLOCATION: &[&str] = &[
    "begin",
    "cores-per-socket",
    "deadline",
    "dependency",
    "extra-node-info",
    "gpus-per-socket",
    "hold",
    "licenses",
    "mincpus",
    "ntasks-per-core",
    "ntasks-per-socket",
    "prefer",
    "priority",
    "signal",
    "sockets-per-node",
    "threads-per-core",
    "time-min",
    "tmp",
];

fn seconds(g: &Given<'_>) -> Result<u64, Bad> {
    g.value.parse().map_err(|_| Bad::Value)
}

fn name(o: &mut Options, g: &Given<'_>) -> Set {
    o.name = Some(g.value.to_owned());
    set::job_name(&mut o.job, g)
}

fn job_id(o: &mut Options, g: &Given<'_>) -> Set {
    let named = jobid::parse_one(g.value).ok_or(Bad::Value)?;
    (o.job_id, o.job_part) = (Some(named.job), named.part());
    Ok(())
}

fn components(o: &mut Options, g: &Given<'_>) -> Set {
    const MOST: u32 = 128;
    let mut groups = Vec::new();
    for part in g.value.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        match (first.parse::<u32>(), last.parse::<u32>()) {
            (Ok(first), Ok(last)) if first <= last && last < MOST => groups.extend(first..=last),
            _ => {
                let text = format!(
                    "srun: error: _parse_single_range: Invalid range: `{part}'\nsrun: error: Invalid --het-group value: {}\n",
                    g.value
                );
                return Err(Bad::Raw(text));
            }
        }
    }
    groups.sort_unstable();
    groups.dedup();
    o.components = Some(groups);
    Ok(())
}

fn exclusive(o: &mut Options, g: &Given<'_>) -> Set {
    // For a step it says that its CPUs are its own.
    if !g.value.is_empty() && !matches!(g.value, "user" | "mcs" | "topo") {
        return Err(Bad::Value);
    }
    o.exclusive = true;
    Ok(())
}

fn epilog(o: &mut Options, g: &Given<'_>) -> Set {
    o.epilog = Some(g.value.to_owned());
    Ok(())
}

fn prolog(o: &mut Options, g: &Given<'_>) -> Set {
    o.prolog = Some(g.value.to_owned());
    Ok(())
}

fn task_prolog(o: &mut Options, g: &Given<'_>) -> Set {
    o.task_prolog = Some(g.value.to_owned()).filter(|program| !program.is_empty());
    Ok(())
}

fn task_epilog(o: &mut Options, g: &Given<'_>) -> Set {
    o.task_epilog = Some(g.value.to_owned()).filter(|program| !program.is_empty());
    Ok(())
}

fn bcast(o: &mut Options, g: &Given<'_>) -> Set {
    o.bcast = Some(g.value.to_owned());
    Ok(())
}

fn propagate(o: &mut Options, g: &Given<'_>) -> Set {
    o.own_limits = match g.value.to_ascii_uppercase().as_str() {
        "" | "ALL" => false,
        "NONE" => true,
        _ => {
            let text = format!("--propagate={}: all limits are carried over, or none: say ALL or NONE", g.value);
            return Err(Bad::Plain(text));
        }
    };
    Ok(())
}

fn relative(o: &mut Options, g: &Given<'_>) -> Set {
    o.relative = Some(g.value.parse().map_err(|_| Bad::Value)?);
    Ok(())
}

fn distribution(o: &mut Options, g: &Given<'_>) -> Set {
    // In a job the size of a plane has a variable of its own.
    if !(g.source == Source::Environment && g.value == "plane") {
        layout::distribution(&mut o.job, g)?;
    }
    let method = g.value.split([':', ',']).next().unwrap_or_default().to_ascii_lowercase();
    o.distribution = match method.split_once('=') {
        Some(("plane", size)) => Distribution::Plane(size.parse().map_err(|_| Bad::Value)?),
        None if method == "plane" => Distribution::Plane(o.plane.unwrap_or(1)),
        None if method == "cyclic" => Distribution::Cyclic,
        None if method == "arbitrary" => {
            let text = "-m arbitrary: name the nodes in order with --nodelist, or use block, cyclic or plane=N";
            return Err(Bad::Plain(text.to_owned()));
        }
        _ => Distribution::Block,
    };
    Ok(())
}

fn ntasks(o: &mut Options, g: &Given<'_>) -> Set {
    set::ntasks(&mut o.job, g)?;
    o.ntasks = o.job.spec.ntasks;
    o.ntasks_said = g.source == Source::CommandLine;
    Ok(())
}

fn cpus_per_task(o: &mut Options, g: &Given<'_>) -> Set {
    set::cpus_per_task(&mut o.job, g)?;
    o.cpus_per_task = o.job.spec.cpus_per_task;
    o.exact = true;
    Ok(())
}

fn nodes(o: &mut Options, g: &Given<'_>) -> Set {
    set::nodes(&mut o.job, g)?;
    (o.nodes, o.nodes_max) = (o.job.spec.nodes_min, o.job.spec.nodes_max);
    Ok(())
}

fn overcommit(o: &mut Options, _: &Given<'_>) -> Set {
    o.job.spec.overcommit = true;
    Ok(())
}

fn wait(o: &mut Options, g: &Given<'_>) -> Set {
    o.wait_s = seconds(g)?;
    Ok(())
}

fn immediate(o: &mut Options, g: &Given<'_>) -> Set {
    o.immediate_s = Some(if g.value.is_empty() { 1 } else { seconds(g)? });
    Ok(())
}

fn kill_on_bad_exit(o: &mut Options, g: &Given<'_>) -> Set {
    o.kill_on_bad_exit = match g.value {
        "" | "1" => true,
        "0" => false,
        _ => return Err(Bad::Value),
    };
    Ok(())
}

fn mpi(o: &mut Options, g: &Given<'_>) -> Set {
    o.mpi = match g.value {
        "none" => None,
        "pmi2" => Some(Mpi::Pmi2),
        // The library knows clients of other versions.
        "pmix" | "pmix_v2" | "pmix_v3" | "pmix_v4" | "pmix_v5" => Some(Mpi::Pmix),
        "list" => {
            o.lists_mpi = true;
            None
        }
        other => {
            let lines = [
                format!("Couldn't find the specified plugin name for mpi/{other} looking at all files"),
                format!("cannot find mpi plugin for mpi/{other}"),
                format!("MPI: Cannot create context for mpi/{other}"),
                "MPI: Unable to load any plugin".to_owned(),
                format!("Invalid MPI type '{other}', --mpi=list for acceptable types"),
            ];
            return Err(Bad::Raw(lines.map(|line| format!("srun: error: {line}\n")).concat()));
        }
    };
    Ok(())
}

fn container_name(o: &mut Options, g: &Given<'_>) -> Set {
    // Pyxis takes flags behind the name: what they ask for happens anyway.
    let (name, flags) = g.value.split_once(':').unwrap_or((g.value, "auto"));
    if name.is_empty() || !matches!(flags, "auto" | "create" | "exec" | "no_exec") {
        return Err(Bad::Value);
    }
    o.container.name = Some(name.to_owned());
    Ok(())
}

fn container_env(o: &mut Options, g: &Given<'_>) -> Set {
    o.container.environment = crate::submit::submission::list(g.value);
    Ok(())
}

fn cpu_bind(o: &mut Options, g: &Given<'_>) -> Set {
    o.cpu_bind = CpuBind::parse(g.value)?;
    Ok(())
}

fn pty(o: &mut Options, g: &Given<'_>) -> Set {
    if !g.value.is_empty() {
        return Err(Bad::Plain("--pty takes no descriptor here".to_owned()));
    }
    o.pty = true;
    Ok(())
}

/// How `srun` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "srun", rows: ROWS, bad_option_status: 255, options_first: true };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("accel-bind", None, Value("flags"), &[], Harmless("--gpu-bind says it"), nothing, "how tasks are bound to GPUs, in old versions"),
    row("account", Some('A'), Value("name"), &["SLURM_ACCOUNT"], Done, of_job!(set::account), "account to charge"),
    row("acctg-freq", None, Value("freq"), &["SLURM_ACCTG_FREQ"], Harmless("usage is always measured by the kernel"), nothing, "how often usage is sampled"),
    row("bb", None, Value("spec"), &["SLURM_BURST_BUFFER"], Harmless("there are no burst buffers"), nothing, "burst buffer"),
    row("bbf", None, Value("file"), &[], Harmless("there are no burst buffers"), nothing, "burst buffer, from a file"),
    row("bcast", None, Optional("path"), &["SLURM_BCAST"], Done, bcast, "copy the program to the nodes first, and run the copy"),
    row("bcast-exclude", None, Value("paths"), &["SLURM_BCAST_EXCLUDE"], Harmless("libraries are not copied"), nothing, "libraries that are not copied"),
    row("begin", Some('b'), Value("time"), &[], Done, of_job!(set::begin), "do not start before this time (16:00, tomorrow, now+2hours, 2030-01-02T03:04)"),
    row("chdir", Some('D'), Value("directory"), &["SLURM_WORKING_DIR"], Done, of_job!(set::chdir), "start the tasks in this folder"),
    row("checkpoint", None, Value("how"), &[], Done, of_job!(set::checkpoint), "none: the job is not saved when its machine is taken back, and may use io_uring"),
    row("cluster-constraint", None, Value("list"), &["SLURM_CLUSTER_CONSTRAINT"], Harmless("there is one cluster"), nothing, "features of the cluster"),
    row("clusters", Some('M'), Value("names"), &["SLURM_CLUSTERS"], Done, of_job!(set::clusters), "cluster of the job; only this one's own name"),
    row("comment", None, Value("text"), &[], Done, of_job!(set::comment), "free text, shown by squeue and scontrol"),
    row("compress", None, Optional("library"), &["SLURM_COMPRESS"], Harmless("it is copied as it is"), nothing, "compress what is copied"),
    row("constraint", Some('C'), Value("features"), &["SLURM_CONSTRAINT"], Done, of_job!(set::constraint), "features that every node must have, joined by & and |"),
    refused("container", None, Value("path"), &["SLURM_CONTAINER"], "OCI bundle to run in", "say --container-image to sbatch: a job has one container"),
    common!(entrypoint),
    common!(entrypoint_log),
    row("container-env", None, Value("names"), &[], Done, container_env, "variables of the image that are replaced by the caller's, comma separated"),
    refused("container-id", None, Value("id"), &["SLURM_CONTAINER_ID"], "id of the container", NEVER),
    row("container-image", None, Value("image"), &["SLURM_CONTAINER_IMAGE"], Done, of_job!(set::container_image), "image to run in: its name in a registry, an OCI layout or a tarball"),
    row("container-mount-home", None, Nothing, &[], Done, on!(container.mount_home), "mount the user's home in the container"),
    row("container-mounts", None, Value("list"), &["SLURM_CONTAINER_MOUNTS"], Done, of_job!(set::container_mounts), "what to mount in the container, SOURCE:TARGET[:ro], comma separated"),
    row("container-name", None, Value("name"), &[], Done, container_name, "keep the container for later steps of the job, or run in the one that was kept"),
    row("container-readonly", None, Nothing, &[], Done, on!(container.read_only), "files of the container can't be changed"),
    row("container-remap-root", None, Nothing, &[], Done, on!(container.remap_root), "be root in the container, and change the image's files there"),
    refused("container-save", None, Value("path"), &[], "save the container as an image", LATER),
    row("container-workdir", None, Value("directory"), &["SLURM_CONTAINER_WORKDIR"], Done, of_job!(set::container_workdir), "folder inside the container to start in"),
    row("container-writable", None, Nothing, &[], Harmless("containers are writable"), nothing, "files of the container can be changed"),
    row("contiguous", None, Nothing, &[], Done, of_job!(set::contiguous), "neighbouring nodes only"),
    row("core-spec", Some('S'), Value("cores"), &[], Harmless("cores are not kept for the system"), nothing, "cores kept for the system"),
    row("cores-per-socket", None, Value("n"), &[], Done, of_job!(layout::cores_per_socket), "least cores of a socket"),
    row("cpu-bind", None, Value("type"), &["SLURM_CPU_BIND"], Done, cpu_bind, "how tasks are bound to CPUs: none, threads, cores, sockets, map_cpu:LIST or mask_cpu:LIST, behind verbose, if wanted"),
    row("cpu-freq", None, Value("spec"), &["SLURM_CPU_FREQ_REQ"], Harmless("frequencies are left alone"), nothing, "CPU frequency"),
    row("cpus-per-gpu", None, Value("n"), &["SLURM_CPUS_PER_GPU"], Done, of_job!(gpus::cpus_per_gpu), "CPUs for each GPU"),
    row("cpus-per-task", Some('c'), Value("n"), &["SRUN_CPUS_PER_TASK", "SLURM_CPUS_PER_TASK"], Done, cpus_per_task, "CPUs for each task; implies --exact"),
    row("deadline", None, Value("time"), &[], Done, of_job!(set::deadline), "give the job up if it cannot end by this time"),
    row("delay-boot", None, Value("minutes"), &["SLURM_DELAY_BOOT"], Harmless("nodes are not booted for a job"), nothing, "how long to wait for nodes with the features"),
    row("dependency", Some('d'), Value("list"), &["SLURM_DEPENDENCY"], Done, of_job!(set::dependency), "wait for other jobs: after, afterany, afterok, afternotok or aftercorr:ID[_TASK][:ID...], singleton; joined by , for all or ? for any"),
    row("disable-status", Some('X'), Nothing, &["SLURM_DISABLE_STATUS"], Done, on!(disable_status), "hand Ctrl-C on at once instead of showing the tasks' states"),
    row("distribution", Some('m'), Value("method"), &["SLURM_DISTRIBUTION"], Done, distribution, "how ranks are laid over the nodes: block, cyclic or plane=N"),
    row("epilog", None, Value("program"), &["SLURM_EPILOG"], Done, epilog, "program to run here after the step"),
    row("error", Some('e'), Value("file"), &["SLURM_STDERRMODE"], Done, of_job!(set::error), "file for standard error; follows --output if not given"),
    row("exact", None, Nothing, &["SLURM_EXACT"], Done, on!(exact), "only the CPUs that the tasks need, so that other steps can run beside"),
    row("exclude", Some('x'), Value("nodes"), &[], Done, of_job!(set::exclude), "nodes that are not to be used"),
    row("exclusive", None, Optional("user|mcs|topo"), &["SLURM_EXCLUSIVE"], Done, exclusive, "for a step the same as --exact"),
    row("export", None, Value("names"), &["SLURM_EXPORT_ENV"], Done, of_job!(set::export), "variables for the tasks: ALL, NONE, or names and NAME=VALUE, comma separated"),
    row("external-launcher", None, Nothing, &[], Done, on!(external_launcher), "start the daemons of an MPI launcher such as mpirun"),
    row("extra", None, Value("text"), &[], Done, of_job!(layout::extra), "free text for scheduling plugins"),
    row("extra-node-info", Some('B'), Value("s[:c[:t]]"), &[], Done, of_job!(layout::extra_node_info), "least sockets, cores and threads of a node"),
    row("gid", None, Value("group"), &[], Done, of_job!(set::gid), "group to run as, for root"),
    row("gpu-bind", None, Value("type"), &[], Done, of_job!(layout::gpu_bind), "how tasks are bound to GPUs"),
    row("gpu-freq", None, Value("spec"), &["SLURM_GPU_FREQ"], Harmless("frequencies are left alone"), nothing, "GPU frequency"),
    row("gpus", Some('G'), Value("[type:]n"), &["SLURM_GPUS"], Done, of_job!(gpus::gpus), "GPUs for the whole job"),
    row("gpus-per-node", None, Value("[type:]n"), &["SLURM_GPUS_PER_NODE"], Done, of_job!(gpus::gpus_per_node), "GPUs on each node"),
    row("gpus-per-socket", None, Value("[type:]n"), &[], Done, of_job!(gpus::gpus_per_socket), "GPUs for each socket"),
    row("gpus-per-task", None, Value("[type:]n"), &["SLURM_GPUS_PER_TASK"], Done, of_job!(gpus::gpus_per_task), "GPUs for each task"),
    row("gres", None, Value("list"), &["SLURM_GRES"], Done, of_job!(gpus::gres), "generic resources on each node, such as gpu:a100:2"),
    row("gres-flags", None, Value("flags"), &[], Harmless("it does not change which CPUs or GPUs are given"), of_job!(layout::gres_flags), "how generic resources are bound"),
    common!(help, Some('h'), job.show),
    row("het-group", None, Value("list"), &[], Done, components, "components of a heterogeneous job to run in"),
    row("hint", None, Value("type"), &["SLURM_HINT"], Harmless("tasks run on any CPU of their job"), nothing, "what the tasks need most: compute_bound, memory_bound, multithread, nomultithread"),
    row("hold", Some('H'), Nothing, &[], Done, of_job!(set::hold), "submit held; scontrol release lets it run"),
    row("immediate", Some('I'), Optional("seconds"), &["SLURM_IMMEDIATE"], Done, immediate, "give up if the step cannot start within this many seconds (default 1)"),
    row("input", Some('i'), Value("file|task|none"), &["SLURM_STDINMODE"], Done, of_job!(set::input), "file for standard input; or the number of the task that reads ours; or none"),
    row("interactive", None, Nothing, &[], Done, on!(overlap), "a step for an allocation's shell, which takes nothing from other steps"),
    row("job-name", Some('J'), Value("name"), &[], Done, name, "name of the step; the program's if not given"),
    row("jobid", None, Value("id"), &["SLURM_JOB_ID", "SLURM_JOBID"], Done, job_id, "the job to run in"),
    row("kill-on-bad-exit", Some('K'), Optional("0|1"), &["SLURM_KILL_BAD_EXIT"], Done, kill_on_bad_exit, "end the step when a task ends with an error"),
    row("label", Some('l'), Nothing, &["SLURM_LABELIO"], Done, on!(label), "begin every line of output with the number of its task"),
    row("licenses", Some('L'), Value("names"), &[], Done, of_job!(set::licenses), "licences that the job needs, NAME[:COUNT], comma separated"),
    row("mail-type", None, Value("events"), &[], Done, of_job!(set::mail_type), "when to send mail: BEGIN, END, FAIL, REQUEUE, ALL, TIME_LIMIT_80 and others"),
    row("mail-user", None, Value("address"), &[], Done, of_job!(set::mail_user), "whom to send mail; yourself if not given"),
    row("mcs-label", None, Value("label"), &[], Harmless("there are no security labels"), nothing, "security label"),
    row("mem", None, Value("size"), &["SLURM_MEM_PER_NODE"], Done, of_job!(set::mem), "memory on each node, with K, M, G or T; 0 is all of it"),
    row("mem-bind", None, Value("type"), &["SLURM_MEM_BIND"], Harmless("memory is not bound"), nothing, "how tasks are bound to memory"),
    row("mem-per-cpu", None, Value("size"), &["SLURM_MEM_PER_CPU"], Done, of_job!(set::mem_per_cpu), "memory for each CPU"),
    row("mem-per-gpu", None, Value("size"), &["SLURM_MEM_PER_GPU"], Done, of_job!(gpus::mem_per_gpu), "memory for each GPU"),
    row("mincpus", None, Value("n"), &[], Done, of_job!(layout::mincpus), "least CPUs of a node"),
    row("mpi", None, Value("type"), &["SLURM_MPI_TYPE"], Done, mpi, "how MPI programs find each other: pmix (Open MPI), pmi2 (MPICH) or none; list shows them"),
    row("msg-timeout", None, Value("seconds"), &[], Harmless("a node that falls silent is given up after a minute"), nothing, "how long a message may take"),
    row("multi-prog", None, Nothing, &["SLURM_MULTI_PROG"], Done, on!(multi_prog), "the operand is a file that says which task runs what"),
    row("network", None, Value("spec"), &["SLURM_NETWORK"], Harmless("all of the network may be used"), nothing, "network to use"),
    row("nice", None, Optional("value"), &[], Done, of_job!(set::nice), "lower the priority by this (default 100)"),
    refused("no-allocate", Some('Z'), Nothing, &["SLURM_NO_ALLOCATE"], "run without a job", NEVER),
    common!(no_entrypoint),
    row("no-container-mount-home", None, Nothing, &[], Done, |o, _| { o.container.mount_home = false; Ok(()) }, "do not mount the user's home in the container, as without it"),
    row("no-container-remap-root", None, Nothing, &[], Done, |o, _| { o.container.remap_root = false; Ok(()) }, "be yourself in the container, as without it"),
    row("no-kill", Some('k'), Optional("off"), &[], Done, of_job!(layout::no_kill), "keep running if a node other than the first is lost"),
    row("nodefile", Some('F'), Value("file"), &[], Done, of_job!(set::nodefile), "nodes to use, from a file"),
    row("nodelist", Some('w'), Value("nodes"), &[], Done, of_job!(set::nodelist), "nodes that must be among those used"),
    row("nodes", Some('N'), Value("min[-max]"), &["SLURM_JOB_NUM_NODES", "SLURM_NNODES"], Done, nodes, "number of nodes"),
    row("ntasks", Some('n'), Value("n"), &["SLURM_NTASKS", "SLURM_NPROCS"], Done, ntasks, "number of tasks"),
    row("ntasks-per-core", None, Value("n"), &[], Done, of_job!(layout::ntasks_per_core), "most tasks on a core"),
    row("ntasks-per-gpu", None, Value("n"), &[], Done, of_job!(gpus::ntasks_per_gpu), "tasks for each GPU"),
    row("ntasks-per-node", None, Value("n"), &["SLURM_NTASKS_PER_NODE"], Done, of_job!(set::ntasks_per_node), "tasks on each node"),
    row("ntasks-per-socket", None, Value("n"), &[], Done, of_job!(layout::ntasks_per_socket), "most tasks on a socket"),
    refused("oom-kill-step", None, Optional("0|1"), &[], "end the whole step when one task is out of memory", LATER),
    row("open-mode", None, Value("append|truncate"), &["SLURM_OPEN_MODE"], Done, of_job!(set::open_mode), "how output files that exist are opened"),
    row("output", Some('o'), Value("file"), &["SLURM_STDOUTMODE"], Done, of_job!(set::output), "file for standard output; or the number of the only task to be seen; or none"),
    row("overcommit", Some('O'), Nothing, &["SLURM_OVERCOMMIT"], Done, overcommit, "more tasks than CPUs are fine"),
    row("overlap", None, Nothing, &["SLURM_OVERLAP"], Done, on!(overlap), "share CPUs with other steps"),
    row("oversubscribe", Some('s'), Nothing, &[], Harmless("a job always has its CPUs to itself"), of_job!(set::oversubscribe), "CPUs may be shared with jobs that say the same"),
    row("partition", Some('p'), Value("names"), &["SLURM_PARTITION"], Done, of_job!(set::partition), "partition to run in; the first of several that can"),
    row("prefer", None, Value("features"), &[], Done, of_job!(layout::prefer), "features that nodes should have; others are used where none is free"),
    row("preserve-env", Some('E'), Nothing, &["SLURM_PRESERVE_ENV"], Done, on!(preserve_env), "keep SLURM_NNODES and SLURM_NTASKS as they are"),
    row("priority", None, Value("value"), &[], Done, of_job!(set::priority), "a fixed priority, for operators; or TOP"),
    row("profile", None, Value("type"), &["SLURM_PROFILE"], Harmless("no profile is recorded"), nothing, "record a profile"),
    row("prolog", None, Value("program"), &["SLURM_PROLOG"], Done, prolog, "program to run here before the step"),
    row("propagate", None, Optional("limits"), &["SLURM_PROPAGATE"], Done, propagate, "resource limits that are carried over: ALL or NONE"),
    row("pty", None, Optional("fd"), &[], Done, pty, "run the first task in a terminal"),
    row("qos", Some('q'), Value("name"), &["SLURM_QOS"], Done, of_job!(set::qos), "quality of service"),
    row("quiet", Some('Q'), Nothing, &[], Done, of_job!(set::quiet), "print nothing but errors"),
    row("quit-on-interrupt", None, Nothing, &["SLURM_QUIT_ON_INTERRUPT"], Done, on!(quit_on_interrupt), "one Ctrl-C ends the step"),
    refused("reboot", None, Nothing, &[], "reboot the nodes first", NEVER),
    row("relative", Some('r'), Value("n"), &[], Done, relative, "skip this many of the job's nodes"),
    row("reservation", None, Value("name"), &["SLURM_RESERVATION"], Done, of_job!(set::reservation), "reservation to run in"),
    refused("resv-ports", None, Optional("n"), &[], "reserve ports", NEVER),
    row("segment", None, Value("n"), &[], Harmless("nodes have no topology"), nothing, "nodes of one block of the topology"),
    row("send-libs", None, Optional("yes|no"), &["SLURM_SEND_LIBS"], Harmless("libraries are not copied"), nothing, "copy libraries with the program"),
    row("signal", None, Value("[B:]sig[@seconds]"), &[], Done, of_job!(set::signal), "send a signal before the time is over (default 60 seconds)"),
    row("slurmd-debug", None, Value("level"), &["SLURMD_DEBUG"], Harmless("nodes log what goes wrong"), nothing, "log level of the step's daemon"),
    row("sockets-per-node", None, Value("n"), &[], Done, of_job!(layout::sockets_per_node), "least sockets of a node"),
    row("spread-job", None, Nothing, &[], Done, of_job!(layout::spread_job), "use as many nodes as possible"),
    row("stepmgr", None, Nothing, &[], Harmless("steps are always managed on the nodes"), nothing, "manage steps on the first node"),
    row("switches", None, Value("n[@time]"), &[], Harmless("nodes have no topology"), nothing, "most switches between the nodes"),
    row("task-epilog", None, Value("program"), &["SLURM_TASK_EPILOG"], Done, task_epilog, "program to run after each task, where it ran"),
    row("task-prolog", None, Value("program"), &["SLURM_TASK_PROLOG"], Done, task_prolog, "program to run before each task; its output sets variables"),
    row("tasks-per-node", None, Value("n"), &[], Done, of_job!(set::ntasks_per_node), "the same as --ntasks-per-node"),
    row("test-only", None, Nothing, &[], Done, of_job!(set::test_only), "say whether the step would be accepted, and start nothing"),
    row("thread-spec", None, Value("n"), &[], Harmless("threads are not kept for the system"), nothing, "threads kept for the system"),
    row("threads", Some('T'), Value("n"), &["SLURM_THREADS"], Harmless("nodes are reached at the same time"), nothing, "how many nodes are reached at once"),
    row("threads-per-core", None, Value("n"), &[], Done, of_job!(layout::threads_per_core), "least threads of a core; no more are used"),
    row("time", Some('t'), Value("limit"), &["SLURM_TIMELIMIT"], Done, of_job!(set::time), "limit of the run time: minutes, M:S, H:M:S, D-H, D-H:M, D-H:M:S"),
    row("time-min", None, Value("limit"), &[], Done, of_job!(set::time_min), "the shortest limit that is of use"),
    row("tmp", None, Value("size"), &[], Done, of_job!(set::tmp), "least temporary disk of a node"),
    row("treewidth", None, Value("n"), &["SLURM_TREE_WIDTH"], Harmless("each node is reached from here"), nothing, "width of the message tree"),
    row("tres-bind", None, Value("spec"), &["SLURM_TRES_BIND"], Done, of_job!(layout::tres_bind), "how tasks are bound to resources, such as gres/gpu:single:1"),
    row("tres-per-task", None, Value("list"), &[], Done, of_job!(gpus::tres_per_task), "resources for each task"),
    row("uid", None, Value("user"), &[], Done, of_job!(set::uid), "user to run as, for root"),
    row("unbuffered", Some('u'), Nothing, &["SLURM_UNBUFFEREDIO"], Done, on!(unbuffered), "hand output on as it comes, not line by line"),
    common!(usage, None, job.show),
    row("use-min-nodes", None, Nothing, &["SLURM_USE_MIN_NODES"], Harmless("the nodes are those of the job"), nothing, "prefer fewer nodes"),
    row("verbose", Some('v'), Nothing, &["SLURM_DEBUG"], Done, of_job!(set::verbose), "say more; may be repeated"),
    common!(version, job.show),
    row("vram", None, Value("size"), &[], Done, of_job!(gpus::vram), "memory that each GPU has at least; the smallest such are taken"),
    row("wait", Some('W'), Value("seconds"), &["SLURM_WAIT"], Done, wait, "so long after the first task's end the others are ended; 0: never"),
    row("wckey", None, Value("key"), &["SLURM_WCKEY"], Done, of_job!(set::wckey), "workload characterization key"),
    refused("x11", None, Optional("all|first|last"), &["SLURM_X11"], "forward X11", NEVER),
];

/// A command line of `srun`, understood.
#[derive(Debug, Clone)]
pub struct Line {
    /// The options.
    pub options: Options,
    /// The program and its arguments.
    pub operands: Vec<String>,
    /// For standard error, complete with prefix and line end; empty if there is nothing to say.
    pub warning: String,
}

/// The components of a heterogeneous job that `--het-group` names. Each has an environment of its own, so they are known first.
///
/// # Errors
/// What is refused, as `srun` prints it.
pub fn het_group(args: &[String]) -> Result<Option<Vec<u32>>, OptionError> {
    let mut found = COMMAND.split(args)?.options;
    found.retain(|found| ROWS.get(found.index).is_some_and(|row| row.flag.long == "het-group"));
    let mut options = Options::default();
    let context = Context { now_s: 0, zone: &jiff::tz::TimeZone::UTC, is_root: false };
    COMMAND.apply(&mut options, &found, Source::CommandLine, &context)?;
    Ok(options.components)
}

/// Settles what the command line and the job's variables together ask of a step. `given` are the options of the command line.
/// Returns the warnings.
fn fit_into_job(options: &mut Options, given: &[&str]) -> String {
    let said = |names: &[&str]| given.iter().any(|long| names.contains(long));
    let mut warning = String::new();
    options.exact |= options.exclusive;
    options.gres_said = said(&["gres", "gpus", "gpus-per-node", "gpus-per-task", "tres-per-task"]);
    options.memory_said = said(&["mem", "mem-per-cpu", "mem-per-gpu"]);
    if !said(&["time"]) {
        // The job's own limit may stand in the environment.
        options.job.spec.time_limit = None;
    }
    if options.pty && !options.ntasks_said {
        // The tasks that the job was made for have no use for a terminal.
        (options.ntasks, options.nodes, options.nodes_max) = (Some(1), Some(1), None);
    } else if said(&["nodes"]) && !options.ntasks_said && options.job.spec.ntasks_per_node.is_some() {
        // The job's number of tasks is for all its nodes.
        options.ntasks = None;
    }
    if let (Some(tasks), Some(nodes)) = (options.ntasks, options.nodes)
        && tasks < nodes
    {
        (options.nodes, options.nodes_max) = (Some(tasks), None);
        warning = format!("srun: warning: can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}\n");
    }
    let nodes = options.nodes.max(options.nodes_max);
    if options.external_launcher {
        // One daemon on each node, which may use all that the job has there.
        options.ntasks = options.ntasks.filter(|tasks| nodes.is_none_or(|nodes| *tasks <= nodes));
        (options.job.spec.ntasks_per_node, options.job.spec.tres_bind) = (Some(1), None);
        options.job.spec.gres_per_task.clear();
        (options.overlap, options.exact, options.cpus_per_task) = (true, false, None);
        (options.gres_said, options.memory_said, options.mpi) = (false, false, None);
        options.cpu_bind = CpuBind { kind: "none".to_owned(), ..CpuBind::default() };
    }
    if let (Some(tasks), Some(each), Some(nodes)) = (options.ntasks, options.job.spec.ntasks_per_node, nodes)
        && tasks > each.saturating_mul(nodes)
    {
        options.job.spec.ntasks_per_node = None;
        warning.push_str(&format!(
            "srun: warning: can't honor --ntasks-per-node set to {each} which doesn't match the requested tasks {tasks} with the \
             maximum number of requested nodes {nodes}. Ignoring --ntasks-per-node.\n"
        ));
    }
    // Slurm warns of these two. The others are common in scripts that pass all their options to srun.
    let is_told = |long: &str| options.job.verbose > 0 || matches!(long, "begin" | "gpus-per-socket");
    for long in given.iter().filter(|long| OF_ALLOCATION.contains(long) && is_told(long)) {
        warning.push_str(&format!("srun: warning: --{long} is ignored because nodes are already allocated\n"));
    }
    warning
}

/// Puts environment and command line together.
///
/// # Errors
/// The first thing that is refused, as `srun` prints it.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &Context<'_>,
) -> Result<Line, OptionError> {
    let parsed: getopt::Parsed = COMMAND.split(args)?;
    let mut options =
        Options { plane: env("SLURM_DIST_PLANESIZE").and_then(|size| size.parse().ok()), ..Options::default() };
    COMMAND.apply_env(&mut options, env, context)?;
    COMMAND.apply(&mut options, &parsed.options, Source::CommandLine, context)?;
    let mut warning = String::new();
    if options.job_id.is_some() {
        let given: Vec<&str> =
            parsed.options.iter().filter_map(|found| Some(ROWS.get(found.index)?.flag.long)).collect();
        if let Some(long) = NOT_FOR_STEPS.iter().find(|long| given.contains(long)) {
            let text = format!("--{long} is not supported: srun runs inside a job here: say it to sbatch or salloc");
            return Err(OptionError::new(COMMAND.program, &text, 1));
        }
        warning = fit_into_job(&mut options, &given);
    } else {
        options.job.spec.exclusive |= options.exclusive;
        if let Some(name) = env("SLURM_JOB_NAME").filter(|_| options.name.is_none()) {
            (options.name, options.job.spec.name) = (Some(name.clone()), name);
        }
        let said = options.job.finish().map_err(|bad| COMMAND.report(&COMMAND.rows[0].flag, bad))?;
        warning.extend(said.map(|text| format!("srun: warning: {text}\n")));
    }
    if options.job.verbose > 0 {
        warning.push_str(&COMMAND.without_effect(&parsed.options, env));
    }
    Ok(Line { options, operands: parsed.operands, warning })
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    fn parsed(args: &[&str], env: &[(&str, &str)]) -> Result<Line, OptionError> {
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let lookup = |name: &str| env.iter().find(|(have, _)| *have == name).map(|(_, value)| (*value).to_owned());
        parse(&args, &lookup, &Context { now_s: 0, zone: &TimeZone::UTC, is_root: false })
    }

    #[test]
    fn the_table_is_sorted_and_no_letter_stands_twice() {
        assert!(ROWS.is_sorted_by_key(|row| row.flag.long.replace("reboot", "reboo").replace("relative", "rel")));
        let mut letters: Vec<char> = ROWS.iter().filter_map(|row| row.flag.short).collect();
        letters.sort_unstable();
        let count = letters.len();
        letters.dedup();
        assert_eq!(letters.len(), count);
    }

    #[test]
    fn the_command_line_goes_before_the_environment() {
        let line = parsed(&["-n2", "-l", "prog", "-n9"], &[("SLURM_NTASKS", "4"), ("SLURM_JOB_ID", "17")]).unwrap();
        let o = &line.options;
        assert_eq!((o.ntasks, o.job_id, o.label, o.exact), (Some(2), Some(17), true, false));
        assert_eq!(line.operands, ["prog", "-n9"]);
        let line = parsed(&["-c", "2", "-K", "--exclusive", "x"], &[("SLURM_CPUS_PER_TASK", "8")]).unwrap();
        let o = &line.options;
        assert_eq!((o.cpus_per_task, o.exact, o.kill_on_bad_exit), (Some(2), true, true));
    }

    #[test]
    fn what_is_not_there_is_refused() {
        for (args, text, status) in [
            (&["--bad"][..], "srun: unrecognized option '--bad'\nTry \"srun --help\" for more information\n", 255),
            (&["--cpu-bind=q,boards", "x"], "srun: error: unrecognized --cpu-bind argument \"q,boards\"\n", 255),
            (&["--jobid=x", "y"], "srun: error: Invalid --jobid specification\n", 255),
            (
                &["--het-group=0,x", "y"],
                "srun: error: _parse_single_range: Invalid range: `x'\nsrun: error: Invalid --het-group value: 0,x\n",
                1,
            ),
        ] {
            let error = parsed(args, &[("SLURM_JOB_ID", "1")]).unwrap_err();
            assert_eq!((error.text.as_str(), error.status), (text, status), "{args:?}");
        }
    }
}
