//! Tests the variables that `srun` reads as options, and how a step's options combine with its job's variables.

use gpun_compat::step::srun::{self, Options, ROWS, StepScope};
use gpun_core::spec::GresRequest;

use crate::common::{option_context, words};

/// The variables of srun(1), "INPUT ENVIRONMENT VARIABLES", that stand for an option of Slurm 24.11. The columns are
/// the variable, the option, and a value. An empty value stands for a flag.
const MANUAL: &[(&str, &str, &str)] = &[
    ("SLURM_ACCOUNT", "account", "lab"),
    ("SLURM_ACCTG_FREQ", "acctg-freq", "5"),
    ("SLURM_BCAST", "bcast", "/tmp/a"),
    ("SLURM_BCAST_EXCLUDE", "bcast-exclude", "/lib"),
    ("SLURM_BURST_BUFFER", "bb", "a"),
    ("SLURM_CLUSTERS", "clusters", "ref"),
    ("SLURM_COMPRESS", "compress", "lz4"),
    ("SLURM_CONSTRAINT", "constraint", "ib"),
    ("SLURM_CORE_SPEC", "core-spec", "1"),
    ("SLURM_CPU_BIND", "cpu-bind", "cores"),
    ("SLURM_CPU_FREQ_REQ", "cpu-freq", "low"),
    ("SLURM_CPUS_PER_GPU", "cpus-per-gpu", "2"),
    ("SLURM_CPUS_PER_TASK", "cpus-per-task", "2"),
    ("SLURM_DEBUG", "verbose", ""),
    ("SLURM_DELAY_BOOT", "delay-boot", "1"),
    ("SLURM_DEPENDENCY", "dependency", "afterok:1"),
    ("SLURM_DISABLE_STATUS", "disable-status", ""),
    ("SLURM_DISTRIBUTION", "distribution", "cyclic"),
    ("SLURM_EPILOG", "epilog", "/a"),
    ("SLURM_EXACT", "exact", ""),
    ("SLURM_EXCLUSIVE", "exclusive", ""),
    ("SLURM_EXPORT_ENV", "export", "NONE"),
    ("SLURM_GPU_BIND", "gpu-bind", "closest"),
    ("SLURM_GPU_FREQ", "gpu-freq", "low"),
    ("SLURM_GPUS", "gpus", "2"),
    ("SLURM_GPUS_PER_NODE", "gpus-per-node", "2"),
    ("SLURM_GPUS_PER_TASK", "gpus-per-task", "1"),
    ("SLURM_GRES", "gres", "gpu:1"),
    ("SLURM_GRES_FLAGS", "gres-flags", "enforce-binding"),
    ("SLURM_HINT", "hint", "nomultithread"),
    ("SLURM_IMMEDIATE", "immediate", "3"),
    ("SLURM_JOB_ID", "jobid", "7"),
    ("SLURM_JOB_NUM_NODES", "nodes", "2"),
    ("SLURM_KILL_BAD_EXIT", "kill-on-bad-exit", "1"),
    ("SLURM_LABELIO", "label", ""),
    ("SLURM_MEM_BIND", "mem-bind", "local"),
    ("SLURM_MEM_PER_CPU", "mem-per-cpu", "10"),
    ("SLURM_MEM_PER_GPU", "mem-per-gpu", "10"),
    ("SLURM_MEM_PER_NODE", "mem", "10"),
    ("SLURM_MPI_TYPE", "mpi", "pmi2"),
    ("SLURM_NETWORK", "network", "a"),
    ("SLURM_NNODES", "nodes", "2"),
    ("SLURM_NO_KILL", "no-kill", ""),
    ("SLURM_NPROCS", "ntasks", "3"),
    ("SLURM_NTASKS", "ntasks", "3"),
    ("SLURM_NTASKS_PER_CORE", "ntasks-per-core", "1"),
    ("SLURM_NTASKS_PER_GPU", "ntasks-per-gpu", "2"),
    ("SLURM_NTASKS_PER_NODE", "ntasks-per-node", "2"),
    ("SLURM_NTASKS_PER_SOCKET", "ntasks-per-socket", "2"),
    ("SLURM_OOMKILLSTEP", "oom-kill-step", "1"),
    ("SLURM_OPEN_MODE", "open-mode", "append"),
    ("SLURM_OVERCOMMIT", "overcommit", ""),
    ("SLURM_OVERLAP", "overlap", ""),
    ("SLURM_PARTITION", "partition", "long"),
    ("SLURM_PROFILE", "profile", "all"),
    ("SLURM_PROLOG", "prolog", "/a"),
    ("SLURM_QOS", "qos", "high"),
    ("SLURM_REMOTE_CWD", "chdir", "/a"),
    ("SLURM_REQ_SWITCH", "switches", "1"),
    ("SLURM_RESERVATION", "reservation", "a"),
    ("SLURM_RESV_PORTS", "resv-ports", "1"),
    ("SLURM_SEND_LIBS", "send-libs", "yes"),
    ("SLURM_SIGNAL", "signal", "USR1@9"),
    ("SLURM_SPREAD_JOB", "spread-job", ""),
    ("SLURM_TASK_EPILOG", "task-epilog", "/a"),
    ("SLURM_TASK_PROLOG", "task-prolog", "/a"),
    ("SLURM_THREAD_SPEC", "thread-spec", "1"),
    ("SLURM_THREADS", "threads", "1"),
    ("SLURM_THREADS_PER_CORE", "threads-per-core", "1"),
    ("SLURM_TIMELIMIT", "time", "5"),
    ("SLURM_TRES_BIND", "tres-bind", "gres/gpu:closest"),
    ("SLURM_TRES_PER_TASK", "tres-per-task", "cpu=2"),
    ("SLURM_UNBUFFEREDIO", "unbuffered", ""),
    ("SLURM_USE_MIN_NODES", "use-min-nodes", ""),
    ("SLURM_WAIT", "wait", "3"),
    ("SLURM_WAIT4SWITCH", "switches", "1"),
    ("SLURM_WCKEY", "wckey", "a"),
    ("SLURM_WORKING_DIR", "chdir", "/a"),
    ("SLURMD_DEBUG", "slurmd-debug", "2"),
    ("SRUN_CONTAINER", "container", "/a"),
    ("SRUN_CONTAINER_ID", "container-id", "a"),
    ("SRUN_ERROR", "error", "e"),
    ("SRUN_EXPORT_ENV", "export", "NONE"),
    ("SRUN_INPUT", "input", "i"),
    ("SRUN_OUTPUT", "output", "o"),
];

/// Parses `srun OPTIONS true` under `environment`, which has words of the form `NAME=value`.
fn parse(environment: &str, options: &str) -> Result<Options, String> {
    let entries = words(environment);
    let lookup =
        |name: &str| entries.iter().find_map(|entry| Some(entry.strip_prefix(name)?.strip_prefix('=')?.to_owned()));
    let line = srun::parse(&words(&format!("{options} true")), &lookup, &option_context(0));
    line.map(|line| line.options).map_err(|error| error.text)
}

#[test]
fn each_variable_of_the_manual_requests_what_its_option_does() {
    for &(variable, long, value) in MANUAL {
        let row = ROWS.iter().find(|row| row.flag.long == long).unwrap();
        assert!(row.flag.env.contains(&variable), "--{long} does not read {variable}");

        let option = if value.is_empty() { format!("--{long}") } else { format!("--{long}={value}") };
        let by_option = parse("", &option).map(|options| options.job.spec);
        let by_variable = parse(&format!("{variable}={value}"), "").map(|options| options.job.spec);
        // The refusal of a combination may name the variable instead of the option.
        assert_eq!(by_variable.ok(), by_option.ok(), "{variable}");
    }
}

fn two_node_job_variable(name: &str) -> Option<String> {
    matches!(name, "SLURM_JOB_ID" | "SLURM_JOB_NUM_NODES").then(|| "2".to_owned())
}

#[test]
fn a_part_of_a_step_is_warned_only_of_nodes_that_it_names() {
    let rows = [
        ("-n1 true", StepScope::WholeJob, true),
        ("-n1 true", StepScope::PartOfJob, false),
        ("-N2 -n1 true", StepScope::PartOfJob, true),
    ];
    for (args, scope, warns) in rows {
        let line = srun::parse_in_scope(&words(args), &two_node_job_variable, &option_context(0), None, scope).unwrap();
        assert_eq!((line.options.nodes, !line.warning.is_empty()), (Some(1), warns), "{args} {scope:?}");
    }
}

#[test]
fn variables_have_slurms_precedence() {
    type Read = fn(&Options) -> String;
    let output: Read = |options| options.job.spec.std_out.clone().unwrap_or_default();
    let folder: Read = |options| options.job.spec.work_dir.clone();
    let export: Read = |options| options.job.export_text.clone().unwrap_or_default();
    let verbose: Read = |options| options.job.verbose.to_string();
    let name: Read = |options| options.name.clone().unwrap_or_default();
    let limit: Read = |options| format!("{:?}", options.job.spec.time_limit);
    let rows = [
        ("SRUN_OUTPUT=a SLURM_STDOUTMODE=b", "", output, "a"),
        ("SRUN_OUTPUT=a", "-o c", output, "c"),
        ("SLURM_REMOTE_CWD=/a SLURM_WORKING_DIR=/b", "", folder, "/b"),
        ("SRUN_EXPORT_ENV=A SLURM_EXPORT_ENV=NONE", "", export, "A"),
        ("SLURM_DEBUG=2", "", verbose, "2"),
        ("SLURM_DEBUG=2", "-v", verbose, "1"),
        ("SLURM_DEBUG=0 SLURM_OOMKILLSTEP=0", "", verbose, "0"),
        ("SLURM_JOB_NAME=a", "", name, "a"),
        ("SLURM_JOB_NAME=a SLURM_JOB_ID=7", "", name, ""),
        ("SLURM_TIMELIMIT=1 SLURM_JOB_ID=7", "", limit, "Some(Seconds(60))"),
    ];
    for (environment, options, read, expected) in rows {
        assert_eq!(read(&parse(environment, options).unwrap()), expected, "{environment} {options}");
    }
}

/// Describes a step by its tasks, the CPUs of each, the GPUs that it has to itself, and their binding.
fn describe_step(options: &Options) -> String {
    let spec = &options.job.spec;
    let mut parts = Vec::new();
    parts.extend(options.ntasks.map(|tasks| format!("n{tasks}")));
    parts.extend(options.cpus_per_task.or(options.cpus_for_gpus).map(|cpus| format!("c{cpus}")));
    let lists: [(&str, &[GresRequest]); 3] =
        [("node", &spec.gres), ("total", &spec.gres_total), ("task", &spec.gres_per_task)];
    if options.gres_said {
        for (scope, list) in lists {
            parts.extend(list.iter().map(|request| format!("{scope}={}", request.count)));
        }
    }
    parts.extend(spec.tres_bind.as_deref().map(|bind| bind.replace("gres/gpu:", "")));
    parts.join(" ")
}

#[test]
fn a_steps_options_override_the_gpus_of_its_job() {
    let per_task = "SLURM_NTASKS=4 SLURM_TRES_PER_TASK=gres/gpu=1 SLURM_TRES_BIND=gres/gpu:per_task:1";
    let rows = [
        ("SLURM_GPUS_PER_NODE=2", "-n1", "n1"),
        ("SLURM_GPUS_PER_NODE=2", "-n1 --gpus=1", "n1 total=1"),
        ("SLURM_GPUS_PER_NODE=2 SLURM_GPUS_ON_NODE=2", "-n1", "n1"),
        ("SLURM_GPUS_PER_NODE=1 SLURM_GPUS_ON_NODE=2", "-n1", "n1 node=1"),
        ("SLURM_GPUS=1 SLURM_GPUS_ON_NODE=2", "-n1", "n1 total=1"),
        ("SLURM_GPUS=1 SLURM_GPUS_ON_NODE=2 SLURM_HET_SIZE=2", "-n1", "n1"),
        ("SLURM_GPUS=2 SLURM_GRES=gpu:1", "-n1", "n1 node=1"),
        ("SLURM_GRES=gpu:2", "-n1 --gpus=1", "n1 total=1"),
        ("SLURM_GPUS=4", "-n2 --gpus-per-task=1", "n2 task=1 per_task:1"),
        ("SLURM_GPUS=4", "-n1 --gres=gpu:1", "n1 node=1"),
        ("SLURM_GPUS=4", "-n1 --gres=none", "n1"),
        ("SLURM_GPUS=4 SLURM_STEP_GRES=gpu:1 SLURM_GRES=gpu:2", "-n1", "n1 node=1"),
        ("", "--gpus=2 --gpus-per-task=1", "task=1 per_task:1"),
        ("", "--gpus=2 --ntasks-per-gpu=2", "n4 total=2 single:2"),
        ("", "-n1 --gpus=2 --ntasks-per-gpu=2", "n1 total=2 single:2"),
        ("SLURM_CPUS_PER_TASK=4", "-n1 -G1 --cpus-per-gpu=2", "n1 c2 total=1"),
        ("SLURM_GPUS=2 SLURM_CPUS_PER_GPU=2", "-n1 --gpus=1", "n1 c2 total=1"),
        ("", "-n1 --tres-per-task=cpu=2", "n1 c2"),
        ("SLURM_TRES_PER_TASK=cpu=3", "-n1", "n1 c3"),
        ("SLURM_TRES_PER_TASK=cpu=3 SLURM_CPUS_PER_TASK=2", "-n1", "n1 c2"),
        (per_task, "--gpus=2", "n4 total=2 task=1 per_task:1"),
        (per_task, "-n2 --gpus-per-task=2", "n2 task=2 per_task:2"),
        (per_task, "-n2 --gres=gpu:1", "n2 node=1 per_task:1"),
        (per_task, "-n2 --gpus-per-node=1", "n2 node=1 per_task:1"),
        (per_task, "-n1 --gres=none", "n1 per_task:1"),
        ("SLURM_GPU_BIND=closest SLURM_TRES_BIND=gres/gpu:single:1", "-n1", "n1 closest"),
    ];
    for (environment, options, expected) in rows {
        let step = parse(&format!("SLURM_JOB_ID=7 {environment}"), options).unwrap();
        assert_eq!(describe_step(&step), expected, "{environment} {options}");
    }
}

#[test]
fn a_step_with_whole_nodes_of_its_own_takes_the_cpus_of_the_tasks_that_it_counts() {
    let rows = [
        ("--exclusive -n2", true),
        ("--exclusive --ntasks-per-node=1", true),
        ("--exclusive -N1", false),
        ("--exclusive -c2", false),
        ("--exclusive -n1 -G1 --cpus-per-gpu=2", false),
        ("-n2", false),
    ];
    for (options, expected) in rows {
        assert_eq!(parse("", options).unwrap().is_exact_in_own_job, expected, "{options}");
    }
}

#[test]
fn options_about_threads_and_cores_imply_a_binding() {
    let in_job = "SLURM_JOB_ID=7 SLURM_HINT=compute_bound SLURM_THREADS_PER_CORE=1";
    let rows = [
        ("", "", ""),
        ("", "--hint=compute_bound", "cores"),
        ("", "--hint=memory_bound", "cores"),
        ("", "--hint=nomultithread", "threads"),
        ("", "--hint=multithread", "threads"),
        ("", "--threads-per-core=1", "threads"),
        ("", "--hint=compute_bound --threads-per-core=1", "threads"),
        ("", "--hint=compute_bound --cpu-bind=none", "none"),
        ("", "--hint=compute_bound --cpu-bind=verbose", "cores"),
        ("SLURM_JOB_ID=7", "--ntasks-per-core=1", "cores"),
        (in_job, "", "threads"),
    ];
    for (environment, options, expected) in rows {
        assert_eq!(parse(environment, options).unwrap().cpu_bind.kind, expected, "{environment} {options}");
    }
}

#[test]
fn a_step_cannot_be_both_exclusive_and_overlapping() {
    for environment in ["", "SLURM_JOB_ID=7"] {
        let error = parse(environment, "--exclusive --overlap").unwrap_err();
        assert!(error.contains("--exclusive and --overlap are mutually exclusive"), "{error}");
    }
    assert!(parse("SLURM_OVERLAP=1", "--exclusive").is_ok());
    assert!(parse("", "--exact --overlap").is_ok());
}
