//! Manual texts for the options that describe a job.

use super::Texts;

/// The texts of `sbatch`. `srun` and `salloc` use them for options that have no text of their own.
#[rustfmt::skip]
pub const SUBMISSION: Texts = &[
    ("account", "Default: the user's default account, where there are accounts. With `enforce` of gpunion.toml(5) the user has to belong to it."),
    ("array", "Numbers and ranges with commas between, a step behind `:`, and behind `%` how many may run at the same time. Each task is a job \
        of its own with `SLURM_ARRAY_TASK_ID` in its environment; together they are addressed as JOB, one of them as JOB_TASK. However many \
        they are, waiting tasks are one record. Numbers are below `max_array_size` of gpunion.toml(5)."),
    ("batch", "Names with commas or `&` between; each has to be among those of `--constraint`."),
    ("begin", "A time of day (past ones mean tomorrow), a date, both joined by `T`, or `now` plus a number of seconds or, with the word behind \
        it, of `minutes`, `hours`, `days` or `weeks`; also `midnight`, `noon`, `teatime`, `today`, `tomorrow`. Until then the job waits with \
        reason BeginTime. Default: at once."),
    ("chdir", "File names that do not begin with `/` are taken from there too. Default: the folder of the submission."),
    ("checkpoint", "With `best` the job gets each protection that it can have, and a line of its standard error says which: its PyTorch \
        trainings are saved, its memory is saved where that works, and a sealed job's files come home every five minutes. With `total=3d`, a job \
        whose training, memory or own files hold its progress goes back to the queue at its time limit, until its runs have taken that time together; the time has a unit, or is \
        written as for `--time`. The other words choose one protection. With `auto` the node saves the job's processes when the machine's owner wants it back, and the job goes on elsewhere at the same \
        instruction. With `signal` or `none` the job gets the signal of `--signal` and then SIGTERM instead, and starts again elsewhere; only such a job has \
        io_uring. `every=30m` also saves it that \
        often, so that it can go on after its node is lost. On a lent machine that is done by default, at an interval that follows from \
        the cost of a checkpoint and from how often the machine leaves without notice; `every=auto` asks for this everywhere, and \
        `every=never` nowhere. With `training` the job's PyTorch trainings are saved too, so that they resume on other GPUs, also with several GPUs \
        or nodes: the script starts again, and each training loads its state. Hugging Face's Trainer and Lightning need no change, and a plain \
        loop needs three lines, which docs/users/training.md of the source shows. `training` is refused with `--no-requeue`. Words can be combined, \
        as in `training,every=30m`; `training,signal` saves the training but not the processes. Slurm does not have it: write it as `#GPUN --checkpoint=best`. \
        Default: the partition's setting, which is `best` in a cluster that `gpun up` has configured; else auto."),
    ("clusters", "Any other name is an error, as there is one cluster; `all` means it too. With it the answer names the cluster."),
    ("comment", "Changed later by `scontrol update`. Default: none."),
    ("constraint", "Names of features as `sinfo -o %f` shows them. `a&b`: both on every node. `a|b`: one of them on every node. Counts and \
        brackets are refused. `sm_80+` and `cuda12.4+` mean at least that compute capability or CUDA version. Default: any node."),
    ("container-image", "A name in a registry, such as `ubuntu:24.04`, is resolved at submission, and the job waits with reason ImagePull until \
        the cluster has fetched the image. A name that begins with `/` or `.`, or that exists here, is the path of an OCI layout folder, of an OCI \
        archive or of the output of `docker save`. It may also be the path of a SquashFS file of enroot (`.sqsh`) or of a SIF file of \
        Apptainer. The node has to see that path, unless the job is sealed: then the image is sent with it. \
        Default: the host's programs, for reading; for a sealed job, the cluster's default image."),
    ("container-mounts", "A folder or file of the host, and where it appears in the container; `ro` behind it makes it unwritable. Without a target it \
        appears where it is. A sealed job may name only paths in its workspace."),
    ("container-remap-root", "For programs that insist on root, such as package managers. Outside of its image the job is still the user's, and \
        gains no right. Such a job cannot be saved: when its machine is taken back, it starts again. Without an image the option has no effect."),
    ("container-workdir", "An absolute path. Default: the one that the image names."),
    ("contiguous", "The nodes stand next to each other in the order of the controller's list. Default: any nodes."),
    ("core-spec", "The number is checked, a line on standard error says that it changes nothing, and the job is submitted."),
    ("cores-per-socket", "Nodes with fewer are not used. Default: any."),
    ("cpus-per-gpu", "The job has to ask for GPUs, and cannot have `--cpus-per-task` too. Default: what its tasks need."),
    ("cpus-per-task", "They are all on one node. A job without `--ntasks` has one task on each node. The job sees it as `SLURM_CPUS_PER_TASK`. \
        Default: 1."),
    ("data", "The job finds the folder under the path that you name, and under the path that links on the way lead to. `~` is your home, also \
        in a `#GPUN` line, and a relative path begins in the working folder. The folder is sent at the submission as it is then, whatever git \
        ignores; later only changed files travel, and nodes keep it. A link in the workspace that leads to it is sent even if it is ignored. \
        Known token files stay here. Your home, `.ssh` and the system's folders are refused.\n\n\
        With `:scratch` the job may write there, and what it writes is dropped at its end. That is the default for folders in `~/.cache`, \
        `XDG_CACHE_HOME`, `HF_HOME`, `HF_HUB_CACHE`, `HF_DATASETS_CACHE` and `TORCH_HOME`, where libraries take locks; `:ro` overrides it. \
        The job gets those of these variables that lead into a data folder."),
    ("deadline", "Written as for `--begin`. A job whose limit would go past it is refused. One that waits for too long, or still runs then, \
        ends in state DEADLINE. Default: none."),
    ("dependency", "`after`: the other has started or was cancelled; `+MINUTES` behind the number adds to it. `afterany`: it has ended. `afterok`: \
        it has ended with 0. `afternotok`: it has failed. `aftercorr`: the task of the same number of another array has ended with 0. \
        `singleton`: no other job of the user's with this name has to run first. Several kinds stand with `,` between (all have to hold) or with `?` \
        (one is enough), not mixed. A condition that can never hold leaves the job waiting with reason DependencyNeverSatisfied; see \
        `--kill-on-invalid-dep`."),
    ("distribution", "`block`, `cyclic` or `plane=N` over nodes, then, behind colons, `block`, `cyclic` or `fcyclic` over sockets and cores, and \
        `Pack` or `NoPack` behind a comma. It is handed to the job's steps as `SLURM_DISTRIBUTION`; what a job gets does not change. \
        `arbitrary` takes `--nodelist` or the file in `SLURM_HOSTFILE` as one name for each task, and asks for those nodes."),
    ("env", "A sealed job gets the environments and modules that its script selects, unless it names an image or has `--env=none`. This option adds one. It is sent as with `--data`, and its programs come first in the job's `PATH`. The value needs the `=`. It is a folder \
        or the name of a conda environment. Without it, the active environment is taken, else `.venv`, else conda's active `base`. A venv brings \
        its Python, and the system's is used only if the image lacks that version. To set variables, use `--export`."),
    ("error", "A pattern as for `--output`; `none` is /dev/null."),
    ("exclude", "A host list such as `n[1-4],gpu2`, or a file of names if the value has a `/`. Default: none."),
    ("exclusive", "The job gets all CPUs of its nodes, all their GPUs if it asks for any, and the memory that it asks for. With `user` it gets only what it \
        asked for, on nodes that it shares only with jobs of the same user. `mcs` and `topo` are refused. Default: \
        nodes are shared."),
    ("export", "`ALL`: every variable of the caller. `NONE`: only `SLURM_*`, the rest from a login shell of the user, as with `--get-user-env`. Names: these and \
        `SLURM_*`. `NAME=VALUE` sets one; a value with commas stands in quotes. Default: `ALL`."),
    ("export-file", "They replace those of the caller. A number is that of a file that the caller has open."),
    ("extra", "Kept with the job and shown by `scontrol show job` and `sacct`; nothing here reads it. Default: none."),
    ("extra-node-info", "A `*` stands for any number. The same as `--sockets-per-node`, `--cores-per-socket` and `--threads-per-core`."),
    ("get-user-env", "A login shell of the user is run for it, for at most so many seconds. Default of the value: 120."),
    ("gid", "A name or a number. Refused for others than the superuser."),
    ("gpu-bind", "Handed to the job's steps. The same as `--tres-bind=gres/gpu:TYPE`."),
    ("gpus", "With a type only such GPUs count; several types stand with commas between. They may lie on several nodes: one on each, then those \
        with the least taken first. Default: none."),
    ("gpus-min", "At each start the job gets as many of the GPUs of `--gres` or `--gpus-per-node` as are free and its saved training allows. \
        `SLURM_GPUS_ON_NODE` has the number. Needs `--checkpoint=best` or `training`, and one task on each node. It has no effect in a \
        heterogeneous job or an exclusive partition. Write `#GPUN --gpus-min=1` in a script that Slurm runs too."),
    ("gpus-per-node", "The same as `--gres=gpu:...`. The job's environment has `CUDA_VISIBLE_DEVICES`, and it reaches no other GPU."),
    ("gpus-per-socket", "Needs `--sockets-per-node`."),
    ("gpus-per-task", "Needs `--ntasks`, `--gpus` or an exact `--nodes`; the tasks follow from either of the last two."),
    ("gres", "NAME[:TYPE][:COUNT] with commas between; one where no count is said. `sinfo -o %G` shows what nodes have. Default: none."),
    ("gres-flags", "`enforce-binding` and `disable-binding` are kept with the job and shown, and the words on sharing are only checked."),
    ("hint", "`compute_bound` and `nomultithread`: one thread of each core. `memory_bound`: one core of each socket and one thread of it. \
        `multithread`: all threads, as without it."),
    ("hold", "It waits with priority 0 and reason JobHeldUser."),
    ("ignore-pbs", "Without it those that have a meaning here are read as if they were `#SBATCH` lines, and others refused."),
    ("input", "A pattern as for `--output`. Default: /dev/null."),
    ("job-name", "Default: the script's file name, `wrap` with `--wrap`, `sbatch` for a script from standard input."),
    ("kill-on-invalid-dep", "Default: no; it waits until somebody changes or cancels it."),
    ("licenses", "One where no count is said. `scontrol show licenses` shows which there are. The job waits until they are free. Default: none."),
    ("mail-type", "NONE, BEGIN, END, FAIL, REQUEUE, INVALID_DEPEND, ALL for these, or TIME_LIMIT, TIME_LIMIT_90, TIME_LIMIT_80, TIME_LIMIT_50; several \
        with commas between. Of an array one letter tells of all tasks, with ARRAY_TASKS one of each. REQUEUE includes moves. \
        Without NONE, a job also gets notices when somebody else holds it, when it falls asleep and when its GPUs are idle."),
    ("mail-user", "A user's name or an address, or several with commas between. Angle brackets are removed, and what is not an address is dropped with a warning."),
    ("mem", "In MiB without a unit. It is a limit: a job that uses more is killed with state OUT_OF_MEMORY. Only one of `--mem`, `--mem-per-cpu` and \
        `--mem-per-gpu` may be given in the same place. Default: `def_mem_per_cpu` of the partition or the cluster, else all of the node's."),
    ("mem-bind", "`none`, `rank`, `local`, `map_mem:LIST` or `mask_mem:LIST`, with `quiet` or `verbose` before it; handed to the job's steps as \
        `SLURM_MEM_BIND`."),
    ("mem-per-cpu", "Written as for `--mem`; 0 is all of the node's memory."),
    ("mem-per-gpu", "Written as for `--mem`. The job has to ask for GPUs."),
    ("mincpus", "Nodes that can give the job fewer are not used. Default: what its tasks need."),
    ("nice", "From -2147483645 to 2147483645; below 0 for operators only. Default: 0."),
    ("no-container-remap-root", "Of the two the last one counts."),
    ("no-kill", "`off` or `no` takes it back. Default: a job that loses a node ends, or goes back into the queue."),
    ("no-requeue", "Then it ends with state NODE_FAIL when a node is lost. Default: jobs go back into the queue."),
    ("nodefile", "One name or host list a line, or with commas between. `#` begins a comment, and `n1*3` repeats a name. It is read as if its text stood behind `--nodelist`."),
    ("nodelist", "A host list such as `n[1-4],gpu2`. The job gets all of them, and others where `--nodes`, its tasks or `--gpus` need more. \
        A value with a `/` names a file, as for `--nodefile`."),
    ("nodes", "At least and at most, or exactly. Default: as few as hold the tasks."),
    ("ntasks", "Room is kept for them, and the script's steps start that many; the script itself runs once. Default: one on each node."),
    ("ntasks-per-core", "Default: as many as threads allow."),
    ("ntasks-per-gpu", "With `--gpus` or `--gres` the number of tasks follows from it; with `--ntasks` or `--nodes` alone, that of GPUs."),
    ("ntasks-per-node", "With `--ntasks` the most on a node, otherwise the number of tasks follows from it. Default: as they fit."),
    ("ntasks-per-socket", "Default: as they fit."),
    ("open-mode", "Default: truncate. A job that was put back into the queue and starts again follows the same rule, unless it continues \
        from a checkpoint or a saved training."),
    ("output", "A pattern: `%j` is the job's number, `%A` and `%a` an array's and the task's, `%x` the name, `%u` the user, `%N` the host, `%%` a \
        percent sign. Folders have to be there. `none` is /dev/null. Arrays write slurm-%A_%a.out if not given."),
    ("overcommit", "Each node needs room for the CPUs of one task only. Default: each task has its CPUs."),
    ("oversubscribe", "It is kept with the job and shown."),
    ("parsable", "Default: a whole sentence."),
    ("partition", "Several with commas between: the job starts in the one where it can first. Default: the cluster's default partition."),
    ("prefer", "Names with commas or `&` between. The job does not wait for them. Default: none."),
    ("prefer-home", "It is saved on the machine to which it went, as with `gpun drain --now`, if the one from which it came has room for it. A \
     job that can't be saved stays where it is. Write `#GPUN --prefer-home` in a script that Slurm runs too."),
    ("priority", "A number below 4294967294; it stays as it is. Default: the cluster computes one. From others than operators it has no effect."),
    ("propagate", "The soft limits of this process that are named hold for the script, as far as the node's hard limits allow. The others are the \
        node's. The names are `AS`, `CORE`, `CPU`, `DATA`, `FSIZE`, `MEMLOCK`, `NOFILE`, `NPROC`, `RSS` and `STACK`; without any, all are meant. \
        Default: `propagate_limits` of the node's gpund.toml, else all."),
    ("qos", "`sacctmgr show qos` lists them. Default: that of the user's association, else normal."),
    ("quiet", "Refusals are printed all the same."),
    ("requeue", "It starts again from its script's begin, with `SLURM_RESTART_COUNT` one higher. This is the default."),
    ("reservation", "The user or the account has to be let into it. Default: none; nodes that are reserved for others are not used."),
    ("resume", "The new job takes over the saves of that job of yours, and continues its training with other options, such as a longer time limit \
        or other GPUs. Submit it from the same folder, with the same command in the script. For 14 days, it gets the variables that the earlier job was submitted \
        with. Slurm does not have it."),
    ("signal", "A name, with or without SIG, or a number, and how many seconds before the limit. With `B:` the script alone gets it, otherwise the \
        tasks of the job's steps. `R:` is accepted without effect. Default: no signal."),
    ("sockets-per-node", "Nodes with fewer are not used. Default: any."),
    ("spread-job", "Up to the most that `--nodes` allows. Default: as few as hold the job."),
    ("tasks-per-node", "Kept for scripts that use the old name."),
    ("test-only", "What would be refused is refused as in a submission. When and where the job would start is told from a plan of the queue as it stands, with the job in it."),
    ("thread-spec", "Not together with `--core-spec`."),
    ("threads-per-core", "Nodes with fewer are not used. Default: all threads of a core."),
    ("time", "Seconds count: `0:30` is half a minute. When it is over, processes get SIGTERM and `kill_wait_s` of gpunion.toml(5) later SIGKILL; \
        the state is TIMEOUT. 0 and `UNLIMITED` ask for no limit. More than the partition's `max_time` leaves the job waiting with reason \
        PartitionTimeLimit. Default: the partition's `default_time`, else its `max_time`."),
    ("time-min", "The limit is lowered, at most to this, if the job can then start before nodes are needed for others. Default: none."),
    ("tmp", "In MiB without a unit. Nodes with less are not used. Default: any."),
    ("tres-bind", "Such as `gres/gpu:per_task:1`; handed to the job's steps as `SLURM_TRES_BIND`."),
    ("tres-per-task", "`cpu=N` and `gres/NAME[:TYPE]=N` with commas between. Other resources are refused."),
    ("uid", "A name or a number. Refused for others than the superuser."),
    ("vram", "Written as for `--mem`, so a number below 1024 without a unit gets a warning; `48G` is met by a card that is sold as 48 GB. Alone it asks for one GPU on each node. \
        With `--gres=shard`, the job gets as many shards of a GPU as hold this much. Write \
        `#GPUN --vram=20G` in a script that Slurm runs too."),
    ("wait", "A signal that ends the command leaves the job alone. For an array: the worst of the tasks' exit codes."),
    ("wckey", "Kept with the job, for accounting. Default: none."),
    ("workspace", "With `sync` the job is sealed: it sees its image and a copy of its working folder, and nothing else of the cluster \
        or of its node. Its output grows here while it runs, and new and changed files come back at its end. What git ignores stays \
        here, unless git tracks it or an earlier job has returned it. What `.gpunignore` names stays too; a line with `!` in that file sends what git ignores. `gpun workspace show` lists what \
        would go. Of the environment it gets Slurm's variables, the \
        language and what `--export` names. It has one node. With `shared` it has your home, whatever its partition's default is. \
        Write `#GPUN --workspace=sync` in a script that Slurm runs too."),
    ("workspace-every", "Seconds, or a number with `s`, `m`, `h` or `d`. A program that saves its own state then loses at most this much when its \
        machine is lost. Default: the partition's, or five minutes with `--checkpoint=best`. Otherwise, a job on a lent machine that gets no periodic checkpoints sends its files to the \
        depot regularly, and they come home at its end. `never` turns both off."),
    ("wrap", "It is run by /bin/sh. Not together with a script."),
];
