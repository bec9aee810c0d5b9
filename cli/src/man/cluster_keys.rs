//! The keys of `[cluster]` in `gpunion.toml`.

use super::keys::Key;

pub(super) const CLUSTER: &[Key] = &[
    ("name", "text", "gpunion", "The cluster's name, as used by `--clusters` and `SLURM_CLUSTER_NAME`."),
    (
        "first_job_id",
        "number",
        "1",
        "The number of the first job. After 67,043,327 the numbers begin here again, and skip those that are still in use.",
    ),
    (
        "max_job_count",
        "number",
        "1000000",
        "The maximum number of jobs that are pending, running or recently ended. Further submissions are refused, and \
         can be retried later.",
    ),
    (
        "max_user_mib",
        "MiB",
        "1024",
        "How much of the controller's memory and disk one user's pending, running and recently ended jobs may use. \
         Requests, scripts and environments count, identical ones only once. Submissions beyond it are refused, \
         except those of operators. 0 means no limit.",
    ),
    (
        "max_user_checkpoint_gib",
        "GiB",
        "0: no limit",
        "How much space the checkpoints of one user's jobs may use in the vault. Beyond it, they are saved only when \
         they have to leave a node.",
    ),
    ("max_array_size", "number", "1000001", "Task numbers of arrays are below this."),
    (
        "min_job_age_s",
        "seconds",
        "300",
        "How long `squeue` and `scontrol` show a job after it has ended. `sacct` still shows it after that. A job with \
         a saved training stays 14 days longer.",
    ),
    (
        "kill_wait_s",
        "seconds",
        "30",
        "The time between SIGTERM and SIGKILL when a job is ended or reaches its time limit.",
    ),
    (
        "node_down_s",
        "seconds",
        "300",
        "A node that is silent for this long is marked down, and its jobs fail or are requeued. The node pauses them \
         shortly before that. At least 10; 0: never.",
    ),
    (
        "def_mem_per_cpu",
        "size",
        "all of the node's memory",
        "Memory for each CPU of a job that asks for none, such as \"4G\"; in MiB without a unit.",
    ),
    (
        "def_mem_per_node",
        "size",
        "none",
        "Memory on each node of a job that asks for none. It overrides def_mem_per_cpu.",
    ),
    (
        "def_mem_per_gpu",
        "size",
        "none",
        "Memory for each GPU of a job that has GPUs and asks for no memory. It overrides the other two.",
    ),
    (
        "def_cpus_per_gpu",
        "number",
        "none",
        "CPUs for each GPU of a job that has neither --cpus-per-task nor --cpus-per-gpu.",
    ),
    (
        "count_memory",
        "true or false",
        "true",
        "With false, jobs are placed by CPUs and GPUs alone, and together may ask for more memory than their node has. Each is still \
         limited to what it asks for or gets by default.",
    ),
    (
        "allocate",
        "threads, cores or sockets",
        "threads",
        "The smallest part of a node that a job gets. A job's CPUs are rounded up to whole ones, and its memory per \
         CPU grows with them.",
    ),
    ("requeue", "true or false", "true", "With false, only jobs with --requeue may start again from their beginning."),
    (
        "requeue_exit",
        "exit codes",
        "none",
        "A batch script that ends with one of these, such as \"1-9,18\", is requeued and may start again after two minutes.",
    ),
    (
        "requeue_exit_hold",
        "exit codes",
        "none",
        "The same, but the job is held in the state SPECIAL_EXIT until it is released.",
    ),
    (
        "limit_gpu_memory",
        "true or false",
        "false; a new cluster's file says true",
        "A job with shards may use only their part of the GPU's memory. On a GPU without memory of its own, what a job \
         uses counts towards its memory. A change applies from each job's next start.",
    ),
    (
        "local_folders",
        "stay, warn or ignore",
        "warn; a new cluster's file says stay",
        "For a job without --workspace=sync or -w whose folder is on a local disk that its machine does not export. \
         stay: it runs only on that machine. warn: it runs anywhere, with a warning on other machines. ignore: it runs \
         anywhere, for machines with equal copies.",
    ),
    (
        "open_sign_in",
        "true or false",
        "false; `gpun up --lab` writes true",
        "For a lab's own cluster. Each account on a machine that has joined with apart@ may submit jobs, as a new person \
         if its name is free. Sign-ins do not expire, and can be confirmed on those machines. `gpun invite` then means \
         `gpun invite --apart`.",
    ),
    (
        "session_idle_s",
        "seconds",
        "7200",
        "A session with no connections and no computation is saved after this long, and its node is freed. 0: never.",
    ),
    (
        "session_yield_s",
        "seconds",
        "0",
        "A session with no input and no computation for this long is saved and sleeps if a waiting job can then start, \
         even while it has connections. 0: never. gpun up writes 900 into a new cluster's file.",
    ),
    (
        "append_output",
        "true or false",
        "false",
        "A batch job's output files are appended to, unless it has --open-mode=truncate.",
    ),
    (
        "operators",
        "list of users",
        "none",
        "Users who have the superuser's rights: change and end any job, change nodes, partitions and accounts. Names \
         or numbers.",
    ),
    (
        "licenses",
        "text",
        "none",
        "Licences that jobs share, as a comma-separated list of NAME:COUNT, such as \"matlab:10,ansys:2\".",
    ),
    (
        "private_data",
        "list",
        "nothing",
        "What only operators see in full, in commands, the REST interface and the dashboard. \"jobs\": users see their \
         own jobs, past ones too. \"usage\": their own shares and past jobs. \"users\": their own \
         associations. \"accounts\": their own accounts and those above. Coordinators also see what is in their \
         accounts. \"reservations\": those that they may use. \"nodes\", \"partitions\": they cannot be listed. Metrics that \
         would show private data are left out.",
    ),
    (
        "enforce_partition_limits",
        "no, any or all",
        "no",
        "With any, a job is refused unless it keeps to the limits of one of its partitions; with all, to those of \
         each. The limits are time, nodes, memory, accounts and qualities of service. With no, such a job waits.",
    ),
    (
        "return_to_service",
        "always, silent or never",
        "always",
        "Whether a node that is down takes jobs when it connects again. silent: not if an operator has set it down. \
         never: only after `scontrol update nodename=NAME state=resume`, except a lent machine that was only \
         switched off.",
    ),
    (
        "mpi",
        "none, pmi2 or pmix",
        "none",
        "The default of `srun --mpi`, except in sealed jobs. A job cannot be saved while a step with pmi2 or pmix runs.",
    ),
    ("kill_on_bad_exit", "true or false", "false", "The default of `srun --kill-on-bad-exit`."),
    ("step_wait_s", "seconds", "0: for ever", "The default of `srun --wait`."),
    (
        "job_submit",
        "path",
        "none",
        "A job_submit.lua, which checks and changes each submission and each update of a job. A relative path is in \
         the cluster's folder. Every controller's machine needs the file; a leader that cannot run it refuses jobs.",
    ),
];
