//! The option table of `srun`, with every option of Slurm 24.11, and the parser that turns them into a request for a
//! step.
//!
//! `srun` has two modes. With a job id, from `--jobid` or the environment, it starts a step in that job, and the job's
//! variables supply the defaults. Without one it first requests an allocation, as `salloc` does.

use gpun_core::{job_ref::JobRef, step::Distribution};

use super::{
    bind::CpuBind,
    size,
    variables::{GivenOptions, Variables},
};
use crate::{
    option::{
        Command, Context, GivenOption, OptionError, Row, SetResult, Source,
        Support::{Done, Harmless},
        Takes::{Nothing, Optional, Value},
        ValueError, VariableLookup, list, man,
        rows::{NO_EQUIVALENT, NOT_YET, common, define_refused, define_row, ignore, of_job},
    },
    submit::{
        gpus,
        hosts::ReadFile,
        layout,
        project::ONLY_FOR_BATCH_JOBS,
        submission::{Submission, non_empty, set},
    },
    text::jobid,
    x11::X11Nodes,
};

/// The protocol by which the tasks of an MPI program find each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mpi {
    /// PMI-1 and PMI-2, which MPICH speaks.
    Pmi2,
    /// PMIx, which Open MPI speaks.
    Pmix,
}

impl Mpi {
    /// Returns the protocol of one of Slurm's plugins. The PMIx library also serves clients of other versions.
    pub(crate) fn named(plugin: &str) -> Option<Self> {
        match plugin {
            "pmi2" => Some(Self::Pmi2),
            "pmix" | "pmix_v2" | "pmix_v3" | "pmix_v4" | "pmix_v5" => Some(Self::Pmix),
            _ => None,
        }
    }
}

/// The options for a step's container, as Pyxis, Slurm's container plugin, defines them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Container {
    /// A named container is kept for later steps of the job that use the same name.
    pub name: Option<String>,
    /// Variables for which the caller's value overrides the image's.
    pub environment: Vec<String>,
    pub read_only: bool,
    /// The tasks run as root inside the container.
    pub remap_root: bool,
    /// The user's home is mounted in the container.
    pub mount_home: bool,
}

/// The options of `srun`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The options that `srun` shares with `sbatch`.
    pub job: Submission,
    /// The step's name. `None` means the name of the program.
    pub name: Option<String>,
    /// The job to run in.
    pub job_id: Option<u32>,
    /// Set if `job_id` names an array task or a component, whose own id only the controller knows.
    pub job_part: Option<JobRef>,
    /// Pass on the variables that count nodes and tasks unchanged.
    pub preserve_env: bool,
    /// Take only the CPUs that the tasks need.
    pub exact: bool,
    /// Take only those CPUs even in a job that was allocated for the step.
    pub is_exact_in_own_job: bool,
    /// Share CPUs with other steps.
    pub overlap: bool,
    /// Begin each line of output with its task's number.
    pub label: bool,
    /// Forward output as it arrives, not line by line.
    pub unbuffered: bool,
    /// Run the first task in a terminal.
    pub pty: bool,
    /// The operand is a file that says which task runs what.
    pub multi_prog: bool,
    /// End the step when a task fails.
    pub kill_on_bad_exit: bool,
    /// Seconds after the first task's exit at which the others are ended. 0 means never.
    pub wait_s: u64,
    /// Give up if the step cannot start within this many seconds.
    pub immediate_s: Option<u64>,
    /// Whether a single Ctrl-C ends the step.
    pub quit_on_interrupt: bool,
    /// Forward Ctrl-C at once, instead of first printing the tasks' states.
    pub disable_status: bool,
    /// The number of tasks, from the command line or the environment.
    pub ntasks: Option<u32>,
    /// The CPUs of each task, from the command line or the environment.
    pub cpus_per_task: Option<u32>,
    /// The CPUs of each task that follow from `--cpus-per-gpu`. The tasks are not told this number.
    pub cpus_for_gpus: Option<u32>,
    /// The number of nodes, or the lower end of a range.
    pub nodes: Option<u32>,
    /// The upper end of a range of nodes.
    pub nodes_max: Option<u32>,
    /// How many of the job's nodes to skip.
    pub relative: Option<u32>,
    /// How ranks are distributed over the nodes.
    pub distribution: Distribution,
    /// The node of each task under `--distribution=arbitrary`, which overrides `distribution`. Otherwise it is empty.
    pub task_hosts: Vec<String>,
    /// A program to run before the step, on the machine of `srun`.
    pub prolog: Option<String>,
    /// A program to run after the step, on the machine of `srun`.
    pub epilog: Option<String>,
    /// A program to run before each task.
    pub task_prolog: Option<String>,
    /// A program to run after each task.
    pub task_epilog: Option<String>,
    /// The path to which the program is copied on each node. If it is empty, `srun` chooses one.
    pub bcast: Option<String>,
    /// The tasks keep the nodes' resource limits instead of inheriting the caller's.
    pub own_limits: bool,
    pub cpu_bind: CpuBind,
    /// Whether the step requests GPUs or other generic resources, which it then has to itself. Variables that only
    /// repeat the job's request do not count.
    pub gres_said: bool,
    /// Whether the command line requests memory. `SLURM_MEM_PER_*` counts only if the controller finds it unlike the
    /// job's memory, so that steps share that instead of each holding all of it.
    pub memory_said: bool,
    /// Whether the command line requests CPUs, memory or tasks for each GPU.
    pub needs_gpus: bool,
    /// The container options that only steps have. The others are in `job`.
    pub container: Container,
    /// Set if the tasks form one MPI program.
    pub mpi: Option<Mpi>,
    /// The nodes whose programs may open windows on the caller's display.
    pub x11: Option<X11Nodes>,
    /// The components of a heterogeneous job to run in.
    components: Option<Vec<u32>>,
    /// Only list the MPI types (`--mpi=list`).
    pub lists_mpi: bool,
    /// The value of `SLURM_DIST_PLANESIZE`, for a plane distribution that comes without a size.
    plane_size: Option<u32>,
    /// For a new allocation, no other job shares the nodes. For a step, no other step shares the CPUs.
    exclusive: bool,
    /// Whether the number of tasks comes from the command line, not from the job's environment.
    ntasks_on_command_line: bool,
    /// The tasks are the daemons of an MPI launcher.
    pub external_launcher: bool,
    /// Whether the command line or the environment decides `mpi`, so that the cluster's default does not.
    mpi_said: bool,
    /// Whether the command line or the environment decides `kill_on_bad_exit`.
    kill_said: bool,
    /// Whether the command line or the environment decides `wait_s`.
    wait_said: bool,
    /// Whether the command line has `--no-container-mount-home`.
    declines_home: bool,
}

impl Options {
    /// Returns the step's MPI protocol, given the name of the cluster's default.
    pub fn mpi_or(&self, default: &str) -> Option<Mpi> {
        if self.mpi_said || self.external_launcher { self.mpi } else { Mpi::named(default) }
    }

    pub fn kill_on_bad_exit_or(&self, default: bool) -> bool {
        if self.kill_said { self.kill_on_bad_exit } else { default }
    }

    /// Returns whether the tasks have root's home in the image instead of the caller's, even if that is mounted.
    pub fn has_roots_home(&self) -> bool {
        let Container { remap_root, mount_home, environment, .. } = &self.container;
        *remap_root && self.declines_home && !mount_home && !environment.iter().any(|name| name == "HOME")
    }

    pub fn wait_s_or(&self, default_s: u64) -> u64 {
        if self.wait_said { self.wait_s } else { default_s }
    }
}

define_row!(Options, man::STEP, man::SUBMISSION);
define_refused!(Options);

/// Builds a setter that sets a boolean field.
macro_rules! on {
    ($($field:ident).+) => {
        |options, _| {
            options.$($field).+ = true;
            Ok(())
        }
    };
}

/// Component numbers in `--het-group` must be lower than this.
const COMPONENTS_MAX: u32 = 128;

/// Options that a step of an existing job refuses.
const NOT_FOR_STEPS: [&str; 2] = ["gid", "uid"];

/// Options that shape an allocation. A step of an existing job runs without them, as in Slurm.
const ALLOCATION_OPTIONS: &[&str] = &[
    "begin",
    "cores-per-socket",
    "deadline",
    "dependency",
    "extra-node-info",
    "gpus-per-socket",
    "hint",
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

fn parse_seconds(given: &GivenOption<'_>) -> Result<u64, ValueError> {
    given.value.parse().map_err(|_| ValueError::Value)
}

fn name(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.name = Some(given.value.to_owned());
    set::job_name(&mut options.job, given)
}

fn job_id(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    let selector = jobid::parse_one(given.value).ok_or(ValueError::Value)?;
    options.job_id = Some(selector.job);
    options.job_part = selector.part();
    Ok(())
}

fn components(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    let mut groups = Vec::new();
    for part in given.value.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        match (first.parse::<u32>(), last.parse::<u32>()) {
            (Ok(first), Ok(last)) if first <= last && last < COMPONENTS_MAX => groups.extend(first..=last),
            _ => {
                let text = format!(
                    "srun: error: _parse_single_range: Invalid range: `{part}'\nsrun: error: Invalid --het-group value: {}\n",
                    given.value
                );
                return Err(ValueError::Raw(text));
            }
        }
    }
    groups.sort_unstable();
    groups.dedup();
    options.components = Some(groups);
    Ok(())
}

fn exclusive(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    // The value matters only to a new allocation. For a step the flag only reserves its CPUs.
    if !given.value.is_empty() && !matches!(given.value, "user" | "mcs" | "topo") {
        return Err(ValueError::Value);
    }
    options.exclusive = true;
    options.job.spec.exclusive_user = given.value == "user";
    Ok(())
}

fn epilog(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.epilog = Some(given.value.to_owned());
    Ok(())
}

fn prolog(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.prolog = Some(given.value.to_owned());
    Ok(())
}

fn task_prolog(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.task_prolog = non_empty(given);
    Ok(())
}

fn task_epilog(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.task_epilog = non_empty(given);
    Ok(())
}

fn bcast(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.bcast = Some(given.value.to_owned());
    Ok(())
}

fn propagate(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    set::propagate(&mut options.job, given)?;
    options.own_limits = options.job.spec.propagate == Some(0);
    Ok(())
}

fn relative(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.relative = Some(given.value.parse().map_err(|_| ValueError::Value)?);
    Ok(())
}

fn distribution(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    // A job's environment has a bare `plane`, which `sbatch` would refuse. The size is in `SLURM_DIST_PLANESIZE`.
    if !(given.source == Source::Environment && given.value == "plane") {
        layout::distribution(&mut options.job, given)?;
    }
    let method = given.value.split([':', ',']).next().unwrap_or_default().to_ascii_lowercase();
    options.distribution = match method.split_once('=') {
        Some(("plane", size)) => Distribution::Plane(size.parse().map_err(|_| ValueError::Value)?),
        None if method == "plane" => Distribution::Plane(options.plane_size.unwrap_or(1)),
        None if method == "cyclic" => Distribution::Cyclic,
        _ => Distribution::Block,
    };
    Ok(())
}

fn ntasks(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    set::ntasks(&mut options.job, given)?;
    options.ntasks = options.job.spec.ntasks;
    options.ntasks_on_command_line = given.source == Source::CommandLine;
    Ok(())
}

fn cpus_per_task(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    set::cpus_per_task(&mut options.job, given)?;
    options.cpus_per_task = options.job.spec.cpus_per_task;
    options.exact = true;
    Ok(())
}

fn tres_per_task(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    let earlier_gres = options.job.spec.gres_per_task.clone();
    gpus::tres_per_task(&mut options.job, given)?;
    if options.job.spec.gres_per_task.is_empty() {
        options.job.spec.gres_per_task = earlier_gres;
    }
    options.cpus_per_task = options.job.spec.cpus_per_task;
    options.exact |= options.cpus_per_task.is_some();
    Ok(())
}

fn verbose(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    // The value of `SLURM_DEBUG` says how often the option is given.
    match given.value.parse() {
        Ok(count) => options.job.verbose = count,
        Err(_) => set::verbose(&mut options.job, given)?,
    }
    Ok(())
}

fn nodes(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    set::nodes(&mut options.job, given)?;
    options.nodes = options.job.spec.nodes_min;
    options.nodes_max = options.job.spec.nodes_max;
    Ok(())
}

fn wait(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.wait_s = parse_seconds(given)?;
    options.wait_said = true;
    Ok(())
}

fn immediate(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.immediate_s = Some(if given.value.is_empty() { 1 } else { parse_seconds(given)? });
    Ok(())
}

fn kill_on_bad_exit(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.kill_said = true;
    options.kill_on_bad_exit = match given.value {
        "" | "1" => true,
        "0" => false,
        _ => return Err(ValueError::Value),
    };
    Ok(())
}

fn mpi(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.mpi_said = true;
    options.mpi = match given.value {
        "none" => None,
        plugin if Mpi::named(plugin).is_some() => Mpi::named(plugin),
        "list" => {
            options.lists_mpi = true;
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
            return Err(ValueError::Raw(lines.map(|line| format!("srun: error: {line}\n")).concat()));
        }
    };
    Ok(())
}

fn container_name(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    // Pyxis accepts a flag after the name. It is ignored, since what it asks for happens anyway.
    let (name, flags) = given.value.split_once(':').unwrap_or((given.value, "auto"));
    if name.is_empty() || !matches!(flags, "auto" | "create" | "exec" | "no_exec") {
        return Err(ValueError::Value);
    }
    options.container.name = Some(name.to_owned());
    Ok(())
}

fn container_env(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.container.environment = list(given.value);
    Ok(())
}

fn cpu_bind(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.cpu_bind = CpuBind::parse(given.value)?;
    Ok(())
}

fn pty(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    if !given.value.is_empty() {
        return Err(ValueError::Plain("--pty takes no descriptor here".to_owned()));
    }
    options.pty = true;
    Ok(())
}

/// The command-line syntax of `srun`.
pub const COMMAND: Command<Options> =
    Command { program: "srun", rows: ROWS, bad_option_status: 255, options_first: true };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("accel-bind", None, Value("flags"), &[], Harmless("--gpu-bind says it"), ignore, "how tasks are bound to GPUs, in old versions"),
    row("account", Some('A'), Value("name"), &["SLURM_ACCOUNT"], Done, of_job!(set::account), "account to charge"),
    row("acctg-freq", None, Value("freq"), &["SLURM_ACCTG_FREQ"], Harmless("usage is always measured by the kernel"), ignore, "how often usage is sampled"),
    row("bb", None, Value("spec"), &["SLURM_BURST_BUFFER"], Harmless("there are no burst buffers"), ignore, "burst buffer"),
    row("bbf", None, Value("file"), &[], Harmless("there are no burst buffers"), ignore, "burst buffer, from a file"),
    row("bcast", None, Optional("path"), &["SLURM_BCAST"], Done, bcast, "copy the program to the nodes first, and run the copy"),
    row("bcast-exclude", None, Value("paths"), &["SLURM_BCAST_EXCLUDE"], Harmless("libraries are not copied"), ignore, "libraries that are not copied"),
    row("begin", Some('b'), Value("time"), &[], Done, of_job!(set::begin), "do not start before this time (16:00, tomorrow, now+2hours, 2030-01-02T03:04)"),
    row("chdir", Some('D'), Value("directory"), &["SLURM_WORKING_DIR", "SLURM_REMOTE_CWD"], Done, of_job!(set::chdir), "start the tasks in this folder"),
    row("checkpoint", None, Value("how"), &[], Done, of_job!(set::interactive_checkpoint), "none: the job is not saved when its machine is taken back, and may use io_uring"),
    row("cluster-constraint", None, Value("list"), &["SLURM_CLUSTER_CONSTRAINT"], Harmless("there is one cluster"), ignore, "features of the cluster"),
    row("clusters", Some('M'), Value("names"), &["SLURM_CLUSTERS"], Done, of_job!(set::clusters), "cluster of the job; only this one's own name"),
    row("comment", None, Value("text"), &[], Done, of_job!(set::comment), "free text, shown by squeue and scontrol"),
    row("compress", None, Optional("library"), &["SLURM_COMPRESS"], Harmless("it is copied as it is"), ignore, "compress what is copied"),
    row("constraint", Some('C'), Value("features"), &["SLURM_CONSTRAINT"], Done, of_job!(set::constraint), "features that every node must have, joined by & and |"),
    refused("container", None, Value("path"), &["SRUN_CONTAINER", "SLURM_CONTAINER"], "OCI bundle to run in", "say --container-image to sbatch: a job has one container"),
    common!(entrypoint),
    common!(entrypoint_log),
    row("container-env", None, Value("names"), &[], Done, container_env, "variables of the image that are replaced by the caller's, comma separated"),
    refused("container-id", None, Value("id"), &["SRUN_CONTAINER_ID", "SLURM_CONTAINER_ID"], "id of the container", NO_EQUIVALENT),
    // SkyPilot uses images only if `--help` has the mark of Pyxis.
    row("container-image", None, Value("image"), &["SLURM_CONTAINER_IMAGE"], Done, of_job!(set::container_image), "[pyxis] image to run in: its name in a registry, a .sqsh or SIF file, an OCI layout or archive, or the output of docker save"),
    row("container-mount-home", None, Nothing, &[], Done, on!(container.mount_home), "mount the user's home in the container"),
    row("container-mounts", None, Value("list"), &["SLURM_CONTAINER_MOUNTS"], Done, of_job!(set::container_mounts), "what to mount in the container, SOURCE:TARGET[:ro], comma separated"),
    row("container-name", None, Value("name"), &[], Done, container_name, "keep the container for later steps of the job, or run in the one that was kept"),
    row("container-readonly", None, Nothing, &[], Done, on!(container.read_only), "files of the container can't be changed"),
    row("container-remap-root", None, Nothing, &[], Done, on!(container.remap_root), "be root in the container, and change the image's files there"),
    refused("container-save", None, Value("path"), &[], "save the container as an image", NOT_YET),
    row("container-workdir", None, Value("directory"), &["SLURM_CONTAINER_WORKDIR"], Done, of_job!(set::container_workdir), "folder inside the container to start in"),
    row("container-writable", None, Nothing, &[], Harmless("containers are writable"), ignore, "files of the container can be changed"),
    row("contiguous", None, Nothing, &[], Done, of_job!(set::contiguous), "neighbouring nodes only"),
    row("core-spec", Some('S'), Value("cores"), &["SLURM_CORE_SPEC"], Harmless("cores are not kept for the system"), ignore, "cores kept for the system"),
    row("cores-per-socket", None, Value("n"), &[], Done, of_job!(layout::cores_per_socket), "least cores of a socket"),
    row("cpu-bind", None, Value("type"), &["SLURM_CPU_BIND"], Done, cpu_bind, "how tasks are bound to CPUs: none, threads, cores, sockets, map_cpu:LIST or mask_cpu:LIST, behind verbose, if wanted"),
    row("cpu-freq", None, Value("spec"), &["SLURM_CPU_FREQ_REQ"], Harmless("frequencies are left alone"), ignore, "CPU frequency"),
    row("cpus-per-gpu", None, Value("n"), &["SLURM_CPUS_PER_GPU"], Done, of_job!(gpus::cpus_per_gpu), "CPUs for each GPU"),
    row("cpus-per-task", Some('c'), Value("n"), &["SRUN_CPUS_PER_TASK", "SLURM_CPUS_PER_TASK"], Done, cpus_per_task, "CPUs for each task; implies --exact"),
    refused("data", None, Value("folder"), &[], "a folder that a sealed job brings", ONLY_FOR_BATCH_JOBS),
    row("deadline", None, Value("time"), &[], Done, of_job!(set::deadline), "give the job up if it cannot end by this time"),
    row("delay-boot", None, Value("minutes"), &["SLURM_DELAY_BOOT"], Harmless("nodes are not booted for a job"), ignore, "how long to wait for nodes with the features"),
    row("dependency", Some('d'), Value("list"), &["SLURM_DEPENDENCY"], Done, of_job!(set::dependency), "wait for other jobs: after, afterany, afterok, afternotok or aftercorr:ID[_TASK][:ID...], singleton; joined by , for all or ? for any"),
    row("disable-status", Some('X'), Nothing, &["SLURM_DISABLE_STATUS"], Done, on!(disable_status), "hand Ctrl-C on at once instead of showing the tasks' states"),
    row("distribution", Some('m'), Value("method"), &["SLURM_DISTRIBUTION"], Done, distribution, "how ranks are laid over the nodes: block, cyclic, plane=N or arbitrary"),
    refused("env", None, Optional("folder"), &[], "the environment that a sealed job brings", ONLY_FOR_BATCH_JOBS),
    row("epilog", None, Value("program"), &["SLURM_EPILOG"], Done, epilog, "program to run here after the step"),
    row("error", Some('e'), Value("file"), &["SRUN_ERROR", "SLURM_STDERRMODE"], Done, of_job!(set::error), "file for standard error; follows --output if not given"),
    row("exact", None, Nothing, &["SLURM_EXACT"], Done, on!(exact), "only the CPUs that the tasks need, so that other steps can run beside"),
    row("exclude", Some('x'), Value("nodes"), &[], Done, of_job!(set::exclude), "nodes that are not to be used"),
    row("exclusive", None, Optional("user|mcs|topo"), &["SLURM_EXCLUSIVE"], Done, exclusive, "for a step the same as --exact"),
    row("export", None, Value("names"), &["SRUN_EXPORT_ENV", "SLURM_EXPORT_ENV"], Done, of_job!(set::export), "variables for the tasks: ALL, NONE, or names and NAME=VALUE, comma separated"),
    row("external-launcher", None, Nothing, &[], Done, on!(external_launcher), "start the daemons of an MPI launcher such as mpirun"),
    row("extra", None, Value("text"), &[], Done, of_job!(layout::extra), "free text for scheduling plugins"),
    row("extra-node-info", Some('B'), Value("s[:c[:t]]"), &[], Done, of_job!(layout::extra_node_info), "least sockets, cores and threads of a node"),
    row("gid", None, Value("group"), &[], Done, of_job!(set::gid), "group to run as, for root"),
    row("gpu-bind", None, Value("type"), &["SLURM_GPU_BIND"], Done, of_job!(layout::gpu_bind), "how tasks are bound to GPUs"),
    row("gpu-freq", None, Value("spec"), &["SLURM_GPU_FREQ"], Harmless("frequencies are left alone"), ignore, "GPU frequency"),
    row("gpus", Some('G'), Value("[type:]n"), &["SLURM_GPUS"], Done, of_job!(gpus::gpus), "GPUs for the whole job"),
    row("gpus-per-node", None, Value("[type:]n"), &["SLURM_GPUS_PER_NODE"], Done, of_job!(gpus::gpus_per_node), "GPUs on each node"),
    row("gpus-per-socket", None, Value("[type:]n"), &[], Done, of_job!(gpus::gpus_per_socket), "GPUs for each socket"),
    row("gpus-per-task", None, Value("[type:]n"), &["SLURM_GPUS_PER_TASK"], Done, of_job!(gpus::gpus_per_task), "GPUs for each task"),
    row("gres", None, Value("list"), &["SLURM_STEP_GRES", "SLURM_GRES"], Done, of_job!(gpus::gres), "generic resources on each node, such as gpu:a100:2"),
    row("gres-flags", None, Value("flags"), &["SLURM_GRES_FLAGS"], Harmless("it does not change which CPUs or GPUs are given"), of_job!(layout::gres_flags), "how generic resources are bound"),
    common!(help, Some('h'), job.show),
    row("het-group", None, Value("list"), &[], Done, components, "components of a heterogeneous job to run in"),
    row("hint", None, Value("type"), &["SLURM_HINT"], Done, of_job!(layout::hint), "what the job needs most: compute_bound, memory_bound, multithread, nomultithread"),
    row("hold", Some('H'), Nothing, &[], Done, of_job!(set::hold), "submit held; scontrol release lets it run"),
    row("immediate", Some('I'), Optional("seconds"), &["SLURM_IMMEDIATE"], Done, immediate, "give up if the step cannot start within this many seconds (default 1)"),
    row("input", Some('i'), Value("file|task|none"), &["SRUN_INPUT", "SLURM_STDINMODE"], Done, of_job!(set::input), "file for standard input; or the number of the task that reads ours; or none"),
    row("interactive", None, Nothing, &[], Done, on!(overlap), "a step for an allocation's shell, which takes nothing from other steps"),
    row("job-name", Some('J'), Value("name"), &[], Done, name, "name of the step; the program's if not given"),
    row("jobid", None, Value("id"), &["SLURM_JOB_ID", "SLURM_JOBID"], Done, job_id, "the job to run in"),
    row("kill-on-bad-exit", Some('K'), Optional("0|1"), &["SLURM_KILL_BAD_EXIT"], Done, kill_on_bad_exit, "end the step when a task ends with an error"),
    row("label", Some('l'), Nothing, &["SLURM_LABELIO"], Done, on!(label), "begin every line of output with the number of its task"),
    row("licenses", Some('L'), Value("names"), &[], Done, of_job!(set::licenses), "licences that the job needs, NAME[:COUNT], comma separated"),
    row("mail-type", None, Value("events"), &[], Done, of_job!(set::mail_type), "when to send mail: BEGIN, END, FAIL, REQUEUE, ALL, TIME_LIMIT_80 and others"),
    row("mail-user", None, Value("address"), &[], Done, of_job!(set::mail_user), "whom to send mail; yourself if not given"),
    row("mcs-label", None, Value("label"), &[], Harmless("there are no security labels"), ignore, "security label"),
    row("mem", None, Value("size"), &["SLURM_MEM_PER_NODE"], Done, of_job!(set::mem), "memory on each node, with K, M, G or T; 0 is all of it"),
    row("mem-bind", None, Value("type"), &["SLURM_MEM_BIND"], Harmless("memory is not bound"), ignore, "how tasks are bound to memory"),
    row("mem-per-cpu", None, Value("size"), &["SLURM_MEM_PER_CPU"], Done, of_job!(set::mem_per_cpu), "memory for each CPU"),
    row("mem-per-gpu", None, Value("size"), &["SLURM_MEM_PER_GPU"], Done, of_job!(gpus::mem_per_gpu), "memory for each GPU"),
    row("mincpus", None, Value("n"), &[], Done, of_job!(layout::mincpus), "least CPUs of a node"),
    row("mpi", None, Value("type"), &["SLURM_MPI_TYPE"], Done, mpi, "how MPI programs find each other: pmix (Open MPI), pmi2 (MPICH) or none; list shows them"),
    row("msg-timeout", None, Value("seconds"), &[], Harmless("a node that falls silent is given up after a minute"), ignore, "how long a message may take"),
    row("multi-prog", None, Nothing, &["SLURM_MULTI_PROG"], Done, on!(multi_prog), "the operand is a file that says which task runs what"),
    row("network", None, Value("spec"), &["SLURM_NETWORK"], Harmless("all of the network may be used"), ignore, "network to use"),
    row("nice", None, Optional("value"), &[], Done, of_job!(set::nice), "lower the priority by this (default 100)"),
    refused("no-allocate", Some('Z'), Nothing, &["SLURM_NO_ALLOCATE"], "run without a job", NO_EQUIVALENT),
    common!(no_entrypoint),
    row("no-container-mount-home", None, Nothing, &[], Done, |o, _| { o.container.mount_home = false; o.declines_home = true; Ok(()) }, "do not mount the user's home in the container; with --container-remap-root, HOME is /root"),
    row("no-container-remap-root", None, Nothing, &[], Done, |o, _| { o.container.remap_root = false; Ok(()) }, "be yourself in the container, as without it"),
    row("no-kill", Some('k'), Optional("off"), &["SLURM_NO_KILL"], Done, of_job!(layout::no_kill), "keep running if a node other than the first is lost"),
    row("nodefile", Some('F'), Value("file"), &[], Done, of_job!(set::nodefile), "nodes to use, from a file"),
    row("nodelist", Some('w'), Value("nodes"), &[], Done, of_job!(set::nodelist), "nodes that must be among those used"),
    row("nodes", Some('N'), Value("min[-max]"), &["SLURM_JOB_NUM_NODES", "SLURM_NNODES"], Done, nodes, "number of nodes"),
    row("ntasks", Some('n'), Value("n"), &["SLURM_NTASKS", "SLURM_NPROCS"], Done, ntasks, "number of tasks"),
    row("ntasks-per-core", None, Value("n"), &["SLURM_NTASKS_PER_CORE"], Done, of_job!(layout::ntasks_per_core), "most tasks on a core"),
    row("ntasks-per-gpu", None, Value("n"), &["SLURM_NTASKS_PER_GPU"], Done, of_job!(gpus::ntasks_per_gpu), "tasks for each GPU"),
    row("ntasks-per-node", None, Value("n"), &["SLURM_NTASKS_PER_NODE"], Done, of_job!(set::ntasks_per_node), "tasks on each node"),
    row("ntasks-per-socket", None, Value("n"), &["SLURM_NTASKS_PER_SOCKET"], Done, of_job!(layout::ntasks_per_socket), "most tasks on a socket"),
    refused("oom-kill-step", None, Optional("0|1"), &["SLURM_OOMKILLSTEP"], "end the whole step when one task is out of memory", NOT_YET),
    row("open-mode", None, Value("append|truncate"), &["SLURM_OPEN_MODE"], Done, of_job!(set::open_mode), "how output files that exist are opened"),
    row("output", Some('o'), Value("file"), &["SRUN_OUTPUT", "SLURM_STDOUTMODE"], Done, of_job!(set::output), "file for standard output; or the number of the only task to be seen; or none"),
    row("overcommit", Some('O'), Nothing, &["SLURM_OVERCOMMIT"], Done, of_job!(set::overcommit), "more tasks than CPUs are fine"),
    row("overlap", None, Optional("force"), &["SLURM_OVERLAP"], Done, on!(overlap), "share CPUs with other steps"),
    row("oversubscribe", Some('s'), Nothing, &[], Harmless("a job always has its CPUs to itself"), of_job!(set::oversubscribe), "CPUs may be shared with jobs that say the same"),
    row("partition", Some('p'), Value("names"), &["SLURM_PARTITION"], Done, of_job!(set::partition), "partition to run in; the first of several that can"),
    row("prefer", None, Value("features"), &[], Done, of_job!(layout::prefer), "features that nodes should have; others are used where none is free"),
    row("preserve-env", Some('E'), Nothing, &["SLURM_PRESERVE_ENV"], Done, on!(preserve_env), "keep SLURM_NNODES and SLURM_NTASKS as they are"),
    row("priority", None, Value("value"), &[], Done, of_job!(set::priority), "a fixed priority, for operators; or TOP"),
    row("profile", None, Value("type"), &["SLURM_PROFILE"], Harmless("no profile is recorded"), ignore, "record a profile"),
    row("prolog", None, Value("program"), &["SLURM_PROLOG"], Done, prolog, "program to run here before the step"),
    row("propagate", None, Optional("limits"), &["SLURM_PROPAGATE"], Done, propagate, "resource limits that are carried over: ALL, NONE, or names such as STACK,NOFILE"),
    row("pty", None, Optional("fd"), &[], Done, pty, "run the first task in a terminal"),
    row("qos", Some('q'), Value("name"), &["SLURM_QOS"], Done, of_job!(set::qos), "quality of service"),
    row("quiet", Some('Q'), Nothing, &[], Done, of_job!(set::quiet), "print nothing but errors"),
    row("quit-on-interrupt", None, Nothing, &["SLURM_QUIT_ON_INTERRUPT"], Done, on!(quit_on_interrupt), "one Ctrl-C ends the step"),
    refused("reboot", None, Nothing, &[], "reboot the nodes first", NO_EQUIVALENT),
    row("relative", Some('r'), Value("n"), &[], Done, relative, "skip this many of the job's nodes"),
    row("reservation", None, Value("name"), &["SLURM_RESERVATION"], Done, of_job!(set::reservation), "reservation to run in"),
    refused("resv-ports", None, Optional("n"), &["SLURM_RESV_PORTS"], "reserve ports", NO_EQUIVALENT),
    row("segment", None, Value("n"), &[], Harmless("only a tree of switches is supported"), ignore, "nodes of one block of the topology"),
    row("send-libs", None, Optional("yes|no"), &["SLURM_SEND_LIBS"], Harmless("libraries are not copied"), ignore, "copy libraries with the program"),
    row("signal", None, Value("[B:]sig[@seconds]"), &["SLURM_SIGNAL"], Done, of_job!(set::signal), "send a signal before the time is over (default 60 seconds)"),
    row("slurmd-debug", None, Value("level"), &["SLURMD_DEBUG"], Harmless("nodes log what goes wrong"), ignore, "log level of the step's daemon"),
    row("sockets-per-node", None, Value("n"), &[], Done, of_job!(layout::sockets_per_node), "least sockets of a node"),
    row("spread-job", None, Nothing, &["SLURM_SPREAD_JOB"], Done, of_job!(layout::spread_job), "use as many nodes as possible"),
    row("stepmgr", None, Nothing, &[], Harmless("steps are always managed on the nodes"), ignore, "manage steps on the first node"),
    row("switches", None, Value("n[@time]"), &["SLURM_REQ_SWITCH", "SLURM_WAIT4SWITCH"], Harmless("a job gets the fewest switches that are free, and does not wait for fewer"), ignore, "most switches between the nodes"),
    row("task-epilog", None, Value("program"), &["SLURM_TASK_EPILOG"], Done, task_epilog, "program to run after each task, where it ran"),
    row("task-prolog", None, Value("program"), &["SLURM_TASK_PROLOG"], Done, task_prolog, "program to run before each task; its output sets variables"),
    row("tasks-per-node", None, Value("n"), &[], Done, of_job!(set::ntasks_per_node), "the same as --ntasks-per-node"),
    row("test-only", None, Nothing, &[], Done, of_job!(set::test_only), "say whether the step would be accepted, and start nothing"),
    row("thread-spec", None, Value("n"), &["SLURM_THREAD_SPEC"], Harmless("threads are not kept for the system"), ignore, "threads kept for the system"),
    row("threads", Some('T'), Value("n"), &["SLURM_THREADS"], Harmless("nodes are reached at the same time"), ignore, "how many nodes are reached at once"),
    row("threads-per-core", None, Value("n"), &["SLURM_THREADS_PER_CORE"], Done, of_job!(layout::threads_per_core), "least threads of a core; no more are used"),
    row("time", Some('t'), Value("limit"), &["SLURM_TIMELIMIT"], Done, of_job!(set::time), "limit of the run time: minutes, M:S, H:M:S, D-H, D-H:M, D-H:M:S"),
    row("time-min", None, Value("limit"), &[], Done, of_job!(set::time_min), "the shortest limit that is of use"),
    row("tmp", None, Value("size"), &[], Done, of_job!(set::tmp), "least temporary disk of a node"),
    row("treewidth", None, Value("n"), &["SLURM_TREE_WIDTH"], Harmless("each node is reached from here"), ignore, "width of the message tree"),
    row("tres-bind", None, Value("spec"), &["SLURM_TRES_BIND"], Done, of_job!(layout::tres_bind), "how tasks are bound to resources, such as gres/gpu:single:1"),
    row("tres-per-task", None, Value("list"), &["SLURM_TRES_PER_TASK"], Done, tres_per_task, "resources for each task"),
    row("uid", None, Value("user"), &[], Done, of_job!(set::uid), "user to run as, for root"),
    row("unbuffered", Some('u'), Nothing, &["SLURM_UNBUFFEREDIO"], Done, on!(unbuffered), "hand output on as it comes, not line by line"),
    common!(usage, None, job.show),
    row("use-min-nodes", None, Nothing, &["SLURM_USE_MIN_NODES"], Harmless("the nodes are those of the job"), ignore, "prefer fewer nodes"),
    row("verbose", Some('v'), Nothing, &["SLURM_DEBUG"], Done, verbose, "say more; may be repeated"),
    common!(version, job.show),
    row("vram", None, Value("size"), &[], Done, of_job!(gpus::vram), "memory that each GPU has at least; the smallest such are taken"),
    row("wait", Some('W'), Value("seconds"), &["SLURM_WAIT"], Done, wait, "so long after the first task's end the others are ended; 0: never"),
    row("wckey", None, Value("key"), &["SLURM_WCKEY"], Done, of_job!(set::wckey), "workload characterization key"),
    refused("workspace", None, Value("sync"), &[], "work on a copy of this folder", ONLY_FOR_BATCH_JOBS),
    refused("workspace-every", None, Value("time"), &[], "how often a sealed job's files come home", ONLY_FOR_BATCH_JOBS),
    row("x11", None, Optional("all|first|last"), &["SLURM_X11"], Done, |o, given| { o.x11 = Some(X11Nodes::parse(given.value)?); Ok(()) }, "let the tasks open windows on your display"),
];

/// A parsed command line of `srun`.
#[derive(Debug, Clone)]
pub struct Line {
    pub options: Options,
    /// The program and its arguments.
    pub operands: Vec<String>,
    /// Text for standard error, with prefixes and line ends. May be empty.
    pub warning: String,
}

/// Returns the components that `--het-group` names. Each has its own environment, so the caller needs them before it
/// can call [`parse`].
pub fn het_group(args: &[String]) -> Result<Option<Vec<u32>>, OptionError> {
    let mut found = COMMAND.split(args)?.options;
    found.retain(|found| ROWS.get(found.index).is_some_and(|row| row.flag.long == "het-group"));
    let mut options = Options::default();
    // The setter of `--het-group` does not use the context, so any will do.
    let context = Context { now_s: 0, zone: &jiff::tz::TimeZone::UTC, is_root: false };
    COMMAND.apply(&mut options, &found, Source::CommandLine, &context)?;
    Ok(options.components)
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
    parse_in_scope(args, env, context, read_file, StepScope::WholeJob)
}

/// How much of its job a step can expect to get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepScope {
    WholeJob,
    /// The step is a part of `srun A : B` in a job without components, and shares the nodes with the other parts.
    PartOfJob,
}

/// Does what [`parse_with_files`] does, for a step in `scope`.
pub fn parse_in_scope(
    args: &[String],
    env: VariableLookup<'_>,
    context: &Context<'_>,
    read_file: Option<ReadFile<'_>>,
    scope: StepScope,
) -> Result<Line, OptionError> {
    let parsed = COMMAND.split(args)?;
    let plane_size = env("SLURM_DIST_PLANESIZE").and_then(|size| size.parse().ok());
    let mut options = Options { plane_size, ..Options::default() };
    let given = GivenOptions::new(&parsed.options, |index| ROWS.get(index).map(|row| &row.flag));
    if given.has("exclusive") && given.has("overlap") {
        let text = "--exclusive and --overlap are mutually exclusive".to_owned();
        return Err(COMMAND.report_combination(ValueError::Plain(text)));
    }
    if given.has("exclusive") && given.has("oversubscribe") {
        let text = crate::submit::submission::EXCLUSIVE_WITH_OVERSUBSCRIBE.to_owned();
        return Err(COMMAND.report_combination(ValueError::Fatal(text)));
    }
    let variables = Variables { lookup: env, given: &given };
    COMMAND.apply_job_env(&mut options, &|name| variables.get(name), context)?;
    COMMAND.apply(&mut options, &parsed.options, Source::CommandLine, context)?;
    options.job.read_node_files(env, read_file).map_err(|error| COMMAND.report_combination(error))?;
    if options.cpu_bind.kind.is_empty() {
        variables.implied_cpu_binding(&options.job.spec).clone_into(&mut options.cpu_bind.kind);
    }
    options.x11 = options.x11.or(options.job_id.and_then(|job| X11Nodes::inherited(job, env)));
    let mut warning = if options.job_id.is_some() {
        options.gres_said = given.has_gres() || variables.has_gres() || variables.reduces_gpus(&options.job.spec);
        size::of_arbitrary_step(&mut options, &given, env).map_err(|error| COMMAND.report_combination(error))?;
        finish_step(&mut options, &given, scope)?
    } else {
        finish_allocation(&mut options, env)?
    };
    if options.job.verbose > 0 {
        warning.push_str(&COMMAND.without_effect(&parsed.options, env));
    }
    Ok(Line { options, operands: parsed.operands, warning })
}

/// Completes the options for a new allocation. Returns the warnings.
fn finish_allocation(options: &mut Options, env: &dyn Fn(&str) -> Option<String>) -> Result<String, OptionError> {
    options.job.spec.exclusive |= options.exclusive && !options.job.spec.exclusive_user;
    let spec = &options.job.spec;
    let counts_tasks = spec.ntasks.is_some() || spec.ntasks_per_node.is_some();
    options.is_exact_in_own_job = spec.exclusive && counts_tasks && spec.cpus_per_gpu.is_none();
    // This variable is not in the table: inside a job it holds the job's name, but a step is named after its program.
    if let Some(name) = env("SLURM_JOB_NAME")
        && options.name.is_none()
    {
        options.name = Some(name.clone());
        options.job.spec.name = name;
    }
    size::of_allocation(options).map_err(|error| COMMAND.report_combination(error))
}

/// Completes the options for a step in an existing job, by reconciling the command line with the job's variables.
/// Returns the warnings.
fn finish_step(options: &mut Options, given: &GivenOptions<'_>, scope: StepScope) -> Result<String, OptionError> {
    if let Some(long) = NOT_FOR_STEPS.iter().find(|long| given.has(long)) {
        let text = format!(
            "--{long} is not supported: srun starts steps inside an existing job; pass the option to sbatch or salloc"
        );
        return Err(OptionError::new(COMMAND.program, &text, 1));
    }
    options.exact |= options.exclusive;
    options.memory_said = given.has("mem") || given.has("mem-per-cpu") || given.has("mem-per-gpu");
    options.needs_gpus = given.has("cpus-per-gpu") || given.has("mem-per-gpu") || given.has("ntasks-per-gpu");
    if !options.ntasks_on_command_line {
        if options.pty {
            // Only one task can use the terminal, however many the job was submitted with.
            options.ntasks = Some(1);
            options.nodes = Some(1);
            options.nodes_max = None;
        } else if given.has("nodes") && options.job.spec.ntasks_per_node.is_some() {
            // The job's task count covers all of its nodes, and this step may use fewer.
            options.ntasks = None;
        }
    }

    super::gpus::finish(options, given);

    let mut warning = String::new();
    fit_nodes_to_tasks(options, &mut warning);
    if scope == StepScope::PartOfJob && !given.has("nodes") {
        // The count was the job's, and a part is expected to take fewer.
        warning.clear();
    }
    if options.external_launcher {
        configure_external_launcher(options);
    }
    drop_conflicting_tasks_per_node(options, &mut warning);
    warn_of_allocation_options(options, given, &mut warning);
    Ok(warning)
}

fn fit_nodes_to_tasks(options: &mut Options, warning: &mut String) {
    if let (Some(tasks), Some(nodes)) = (options.ntasks, options.nodes)
        && tasks < nodes
    {
        options.nodes = Some(tasks);
        options.nodes_max = None;
        warning.push_str(&format!(
            "srun: warning: can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}\n"
        ));
    }
}

/// Sets up a step that runs one daemon of an MPI launcher on each node. The daemon may use all that the job has there.
fn configure_external_launcher(options: &mut Options) {
    if let Some(nodes) = options.nodes.max(options.nodes_max) {
        options.ntasks.take_if(|tasks| *tasks > nodes);
    }
    options.job.spec.ntasks_per_node = Some(1);
    options.job.spec.tres_bind = None;
    options.job.spec.gres_per_task.clear();
    options.overlap = true;
    options.exact = false;
    options.cpus_per_task = None;
    options.cpus_for_gpus = None;
    options.gres_said = false;
    options.memory_said = false;
    options.mpi = None;
    options.cpu_bind = CpuBind { kind: "none".to_owned(), ..CpuBind::default() };
}

/// Drops `--ntasks-per-node` if the tasks would not fit on the nodes with it.
fn drop_conflicting_tasks_per_node(options: &mut Options, warning: &mut String) {
    if let Some(tasks) = options.ntasks
        && let Some(per_node) = options.job.spec.ntasks_per_node
        && let Some(nodes) = options.nodes.max(options.nodes_max)
        && tasks > per_node.saturating_mul(nodes)
    {
        options.job.spec.ntasks_per_node = None;
        warning.push_str(&format!(
            "srun: warning: can't honor --ntasks-per-node set to {per_node} which doesn't match the requested tasks \
             {tasks} with the maximum number of requested nodes {nodes}. Ignoring --ntasks-per-node.\n"
        ));
    }
}

fn warn_of_allocation_options(options: &Options, given: &GivenOptions<'_>, warning: &mut String) {
    for long in ALLOCATION_OPTIONS.iter().filter(|long| given.has(long)) {
        // Slurm warns about these two. The others are common in scripts that pass all their options to srun.
        if options.job.verbose > 0 || matches!(*long, "begin" | "gpus-per-socket") {
            warning.push_str(&format!("srun: warning: --{long} is ignored because nodes are already allocated\n"));
        }
    }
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
    fn a_hint_shapes_the_allocation() {
        let line = parsed(&["--hint=nomultithread", "x"], &[]).unwrap();
        assert_eq!(line.options.job.spec.layout.threads_per_core, Some(1));
        assert!(parsed(&["--hint=fast", "x"], &[]).is_err());
    }

    #[test]
    fn the_clusters_defaults_hold_unless_the_user_says_otherwise() {
        let rows: [(&[&str], &[(&str, &str)], _); 5] = [
            (&["x"], &[], (Some(Mpi::Pmix), true, 7)),
            (&["--mpi=none", "-K0", "-W0", "x"], &[], (None, false, 0)),
            (&["--mpi=pmi2", "-W3", "x"], &[], (Some(Mpi::Pmi2), true, 3)),
            (&["x"], &[("SLURM_MPI_TYPE", "none"), ("SLURM_KILL_BAD_EXIT", "0")], (None, false, 7)),
            (&["--external-launcher", "x"], &[("SLURM_JOB_ID", "1")], (None, true, 7)),
        ];
        for (args, env, expected) in rows {
            let options = parsed(args, env).unwrap().options;
            let found = (options.mpi_or("pmix"), options.kill_on_bad_exit_or(true), options.wait_s_or(7));
            assert_eq!(found, expected, "{args:?} {env:?}");
        }
    }

    #[test]
    fn what_is_not_there_is_refused() {
        for (args, text, status) in [
            (&["--bad"][..], "srun: unrecognized option '--bad'\nTry \"srun --help\" for more information\n", 255),
            (&["--cpu-bind=q,boards", "x"], "srun: error: unrecognized --cpu-bind argument \"q,boards\"\n", 1),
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
