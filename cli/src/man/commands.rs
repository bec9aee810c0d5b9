//! The manual pages of Slurm's commands. This file has their prose; options and fields come from the commands' tables.

use gpun_compat::{format::words, sacct, scontrol, sinfo, sprio, squeue, sshare, sstat::report};

use super::{Page, add_option_variables, add_options, capitalize};
use crate::catalog::Catalog;

/// The parts of a command's page that do not come from its tables.
pub(super) struct CommandProse {
    name: &'static str,
    about: &'static str,
    synopsis: &'static [&'static str],
    description: &'static str,
    /// The environment variables other than those that set options.
    variables: &'static [(&'static str, &'static str)],
    files: &'static [(&'static str, &'static str)],
    /// Each exit status, and when it is returned.
    status: &'static [(&'static str, &'static str)],
    /// Each command line, and what it does.
    examples: &'static [(&'static str, &'static str)],
    see_also: &'static [&'static str],
}

const GPUN_DIR: (&str, &str) = (
    "GPUN_DIR",
    "the cluster's folder. If it is not set, the first of these that holds a `gpunion.toml` is used: the folder of \
     the file that `SLURM_CONF` names, as in jobs; the folder in whose `bin` the command was found; `/etc/gpunion`. \
     The fallback is `/var/lib/gpunion`",
);
const TIME_FORMAT: (&str, &str) = (
    "SLURM_TIME_FORMAT",
    "the format of times: `standard` (2030-01-02T03:04:05), `relative` (shorter for nearby days), or a strftime(3) \
     format",
);
const SOCKET: (&str, &str) = ("DIR/ctl.sock", "the controller's socket, in the cluster's folder");
/// The exit statuses of a command that only sends requests to the controller.
const REQUEST_STATUSES: &[(&str, &str)] =
    &[("0", "done"), ("1", "an option is invalid, or the controller refused or did not answer")];

/// The prose of each of Slurm's commands.
pub(crate) const COMMANDS: &[CommandProse] = &[
    CommandProse {
        name: "sbatch",
        about: "submit a script as a job",
        synopsis: &[
            "sbatch [OPTIONS] SCRIPT [ARGUMENTS]",
            "sbatch [OPTIONS] --wrap=COMMAND",
            "sbatch [OPTIONS] : [OPTIONS] SCRIPT",
        ],
        description: "Sends a script to the controller, and prints the job's number as soon as the job is on disk; \
            from then on it cannot be lost. It runs once the nodes it asks for are free, in a container of its own, \
            as the user who submitted it, on the first of its nodes.\n\nWithout SCRIPT the script is read from \
            standard input. A script begins with `#!` and an interpreter. Lines that begin with `#SBATCH` before \
            its first command hold options in the same form as on the command line. The command line overrides the \
            environment, which overrides the script.\n\nA single `:` between options, or a line `#SBATCH hetjob` in \
            the script, separates the components of a heterogeneous job: each has its own size, and all start \
            together.\n\nFile names may hold `%j` (job), `%A` (array), `%a` (task of the array), `%x` (job name), \
            `%u` (user), `%N` (host), `%n` (node's number), `%s` (step), `%t` (task), and `%%`. A number after `%` \
            pads the value with zeros to that width: `%4j`. A backslash in the name turns these patterns off.",
        variables: &[GPUN_DIR],
        files: &[
            SOCKET,
            ("slurm-JOB.out", "the job's default output file; slurm-ARRAY_TASK.out for an array"),
            (
                "/tmp, /var/tmp",
                "private to the job: empty at its start and removed at its end, unless `private_tmp` in gpund.toml(5) \
                 is false",
            ),
        ],
        status: &[
            ("0", "submitted; with `--wait` the job ended with 0"),
            (
                "1",
                "refused; with `--wait` also the job's own status, or that of its worst task. `SLURM_EXIT_ERROR` sets \
                another status for a refusal",
            ),
            ("255", "an option is unknown or has an invalid value"),
        ],
        examples: &[
            (
                "sbatch --time=10 --mem=4G --gpus=1 train.sh",
                "run train.sh for at most ten minutes with 4 GiB and one GPU",
            ),
            (
                "sbatch --workspace=sync --env=.venv --data=~/datasets/digits train.sh",
                "bring this folder, its environment and its data, so that any lab's machine can run the job",
            ),
            ("sbatch --array=0-99%8 sweep.sh", "one hundred tasks, at most eight at the same time"),
            ("sbatch --dependency=afterok:17 --wrap='make report'", "a single command, once job 17 has succeeded"),
            ("job=$(sbatch --parsable step1.sh) && sbatch -d afterany:$job step2.sh", "a chain in a shell"),
        ],
        see_also: &["squeue(1)", "scancel(1)", "scontrol(1)", "sacct(1)", "gpun-why(1)"],
    },
    CommandProse {
        name: "srun",
        about: "run tasks on the nodes of a job",
        synopsis: &[
            "srun [OPTIONS] PROGRAM [ARGUMENTS]",
            "srun [OPTIONS] --multi-prog FILE",
            "srun [OPTIONS] PROGRAM [ARGUMENTS] : [OPTIONS] PROGRAM [ARGUMENTS] ...",
        ],
        description: "Runs a program as one or more tasks. They write to srun's output and read its standard input, \
            and srun exits when the last task has exited.\n\nInside a job, or with `--jobid`, the tasks are a step \
            of that job, on all its nodes or some. Elsewhere srun creates a job for them first, with the options of \
            sbatch(1), and the job ends with the tasks. It also ends when srun exits for any reason.\n\nEach part \
            between `:` runs in one component of a heterogeneous job, and together they form one program.\n\nEach \
            task finds its number in `SLURM_PROCID`, and the number of tasks in `SLURM_NTASKS`. Processes that are \
            left when the last task exits are killed. Ctrl-C shows which tasks are running; another within a second \
            ends them.",
        variables: &[
            GPUN_DIR,
            (
                "SLURM_PROCID, SLURM_LOCALID, SLURM_NODEID",
                "set for each task: its number in the step, its number on its node, and the node's number",
            ),
            (
                "SLURM_STEP_ID, SLURM_STEP_NUM_TASKS, SLURM_STEP_NODELIST",
                "set for each task: its step, and the step's tasks and nodes",
            ),
            ("SLURM_TASK_PID", "set for each task: its process id"),
        ],
        files: &[SOCKET, ("DIR/run/step-NODE.sock", "the node's socket, in the cluster's folder")],
        status: &[
            ("0", "all tasks ended with 0"),
            ("N", "the highest exit code of a task; 128 plus the signal's number for a task that a signal killed"),
            ("1", "an option is invalid, or no job or step could be created; `SLURM_EXIT_ERROR` sets another status"),
            ("255", "an option is unknown or has an invalid value"),
        ],
        examples: &[
            ("srun --gres=gpu:1 --pty bash", "a shell on a GPU"),
            ("srun -N2 -n8 --label ./solve", "eight tasks on two nodes, with task numbers in the output"),
            ("srun -n1 --exact ./a & srun -n1 --exact ./b & wait", "two programs side by side on a job's CPUs"),
            ("srun --jobid=17 --overlap --pty bash", "a shell inside job 17"),
            ("srun -n2 -o part-%t.txt ./split", "a file for each task"),
        ],
        see_also: &["sbatch(1)", "scancel(1)", "sacct(1)"],
    },
    CommandProse {
        name: "salloc",
        about: "allocate nodes while a command runs",
        synopsis: &["salloc [OPTIONS] [COMMAND [ARGUMENTS]]"],
        description: "Waits until the nodes are allocated, runs a command on this machine, or a shell if none is \
            named, and releases the nodes when it exits. srun(1) inside the command runs on the nodes.\n\nThe \
            allocation ends when salloc exits for any reason. If it ends before the command, by scancel(1) or at \
            its time limit, the command keeps running and salloc waits for it; `--kill-command` ends it.",
        variables: &[
            GPUN_DIR,
            ("SHELL", "the shell to run if no command is given; the login shell if not set"),
            ("SLURM_JOB_ID, SLURM_JOB_NODELIST, SLURM_NTASKS", "set for the command: the job, its nodes and its tasks"),
        ],
        files: &[SOCKET],
        status: &[
            ("N", "the command's exit status; 0 if a signal ended it"),
            ("1", "nothing was allocated; `SLURM_EXIT_ERROR` sets another status"),
            ("255", "an option is unknown or has an invalid value"),
        ],
        examples: &[
            ("salloc -N2 --gres=gpu:1", "a shell here, with a GPU on each of two nodes for what srun starts"),
            ("salloc -n4 ./run-all.sh", "a script of several steps"),
            ("salloc --no-shell -t 60", "an allocation that stays for an hour, or until scancel"),
        ],
        see_also: &["srun(1)", "sbatch(1)", "scancel(1)"],
    },
    CommandProse {
        name: "sattach",
        about: "show the output of a running step",
        synopsis: &["sattach [OPTIONS] JOB.STEP"],
        description: "Shows the recent and the further output of a step, beside the srun(1) that started it, and ends \
            with the step. Ctrl-C ends only sattach. If it reads too slowly it misses the rest, because the tasks \
            do not wait for it.\n\nOnly the job's user and root can attach.",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: &[
            ("N", "the same as for srun(1), for the tasks that ended while attached"),
            ("1", "there is no such step"),
        ],
        examples: &[
            ("sattach -l 7.0", "every line with the number of its task"),
            ("sattach --pty 7.0", "the shell of `srun --pty bash` in another window"),
        ],
        see_also: &["srun(1)", "squeue(1)"],
    },
    CommandProse {
        name: "sbcast",
        about: "copy a file to the nodes of a job",
        synopsis: &["sbcast [OPTIONS] SOURCE DEST"],
        description: "Copies a file to each node of a job, where the job's steps can see it. Use it for a program or \
            data that many tasks read, which is faster from a local folder such as `/tmp`. DEST must name a file, \
            not a folder.\n\nA step of the job writes the copies, with `sh` and `cat` of its container. It takes no \
            CPU from other steps.",
        variables: &[GPUN_DIR, ("SLURM_JOB_ID", "the job, if `--jobid` is not given")],
        files: &[SOCKET],
        status: &[
            ("0", "all nodes have the file"),
            ("N", "the system's error number on a node: 17 if the file already exists"),
            ("255", "the file cannot be read"),
        ],
        examples: &[(
            "sbcast solver /tmp/solver && srun /tmp/solver",
            "in a script: start a program from each node's own disk",
        )],
        see_also: &["srun(1)", "sbatch(1)"],
    },
    CommandProse {
        name: "squeue",
        about: "show pending and running jobs",
        synopsis: &["squeue [OPTIONS]"],
        description: "Lists the jobs that have not ended, with pending ones first, by priority. Jobs that ended \
            recently are listed if `--states` asks for them. The last column of a pending job gives the reason in \
            parentheses; `gpun why JOB` explains it. Pending tasks of an array share a line.",
        variables: &[
            GPUN_DIR,
            TIME_FORMAT,
            (
                "SLURM_BITSTR_LEN",
                "the maximum length of an array's task list in characters, 64 if not set; 0 for no limit",
            ),
        ],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[
            ("squeue --me", "my own jobs"),
            ("squeue --start --states=pending", "when waiting jobs are expected to start"),
            ("squeue -h -o '%i %T %M' -j 17", "number, state and time used of job 17, without a header"),
            ("squeue -O jobid:8,name:30,tres-alloc:60", "columns by name, each with its width"),
        ],
        see_also: &["sbatch(1)", "scancel(1)", "scontrol(1)", "sinfo(1)", "gpun-why(1)"],
    },
    CommandProse {
        name: "sinfo",
        about: "show partitions and nodes",
        synopsis: &["sinfo [OPTIONS]"],
        description: "Lists the partitions with their nodes, those in the same state on one line. A `*` after a \
            partition marks the default one, and a `*` after a state marks a node that is not responding.",
        variables: &[GPUN_DIR, TIME_FORMAT],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[
            ("sinfo -N -l", "a line for each node, with sizes"),
            ("sinfo -R", "why nodes are down or drained"),
            ("sinfo -h -p gpu -t idle -o '%n %G'", "free nodes of a partition and their GPUs"),
        ],
        see_also: &["squeue(1)", "scontrol(1)", "gpun-status(1)"],
    },
    CommandProse {
        name: "scancel",
        about: "end jobs or send them signals",
        synopsis: &["scancel [OPTIONS] [JOB[_TASK]...]"],
        description: "Ends jobs by number, or all jobs that match every filter. Running processes get SIGTERM, and \
            SIGKILL after `kill_wait_s` of gpunion.toml(5); a waiting job is taken out of the queue. With \
            `--signal` the job only gets that signal. `17` means all of an array, `17_3` one task, `17_[1-4]` some. \
            Only a job's owner, operators and the superuser may end it.",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: &[
            ("0", "done, or there was nothing to end"),
            ("1", "a job does not exist or belongs to somebody else, or an option is invalid"),
        ],
        examples: &[
            ("scancel 17 18_3", "end a job and a task"),
            ("scancel --me --state=pending", "take all of my waiting jobs out of the queue"),
            ("scancel --signal=USR1 --batch 17", "send the script of job 17 a signal"),
        ],
        see_also: &["sbatch(1)", "squeue(1)", "gpunion.toml(5)"],
    },
    CommandProse {
        name: "scontrol",
        about: "show and change jobs, nodes, partitions and reservations",
        synopsis: &["scontrol [OPTIONS] [COMMAND]"],
        description: "Runs one command; without one it reads commands from standard input until `exit`. Command names \
            ignore case, and may be abbreviated if they stay unambiguous. Everyone can view; users can change their \
            own jobs, and operators and the superuser can change everything.",
        variables: &[GPUN_DIR, TIME_FORMAT],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[
            ("scontrol show job 17", "all about a job"),
            ("scontrol update jobid=17 timelimit=2:00:00", "change the time limit"),
            ("scontrol update nodename=n[1-4] state=drain reason='new cables'", "no new jobs on four nodes"),
            ("scontrol show assoc_mgr accounts=physics flags=assoc", "an account's limits, with what is used of them"),
            ("scontrol show hostnames 'n[1-3,7]'", "a host list, one name a line"),
            ("scontrol create reservation starttime=now duration=60 users=alice nodes=n1", "a node for alice"),
        ],
        see_also: &["squeue(1)", "sinfo(1)", "sacctmgr(1)", "gpunion.toml(5)"],
    },
    CommandProse {
        name: "sacct",
        about: "show jobs that ended, and what they used",
        synopsis: &["sacct [OPTIONS]"],
        description: "Lists jobs and their steps from the controller's history, running ones too. Without a time or a \
            job's number today's jobs are shown; without a user the caller's own, and for the superuser everyone's. \
            `keep_days` in gpunion.toml(5) sets how far the history goes back. Of a job with more than 10,000 steps \
            the last 10,000 are kept; where their records take more than 4 MiB, later steps are recorded without \
            their command line.",
        variables: &[GPUN_DIR, TIME_FORMAT],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[
            ("sacct -j 17 --format=jobid,state,elapsed,maxrss,exitcode", "how job 17 went"),
            ("sacct -S now-7days -X -P -o jobid,user,state,alloctres", "jobs of a week, for a program to read"),
            ("sacct -j 17 --batch-script", "the script as it was submitted"),
        ],
        see_also: &["squeue(1)", "scontrol(1)", "sacctmgr(1)", "gpunion.toml(5)"],
    },
    CommandProse {
        name: "sdiag",
        about: "show what the controller does and how long that takes",
        synopsis: &["sdiag [OPTIONS]"],
        description: "Shows how many jobs were submitted, started and ended, how long planning takes, and who calls \
            the controller how often. The lines are those of Slurm, for programs that watch a cluster; figures for \
            things that gpunion lacks, such as a separate backfill scheduler, are zero. Prometheus gets the same \
            from the controller itself: see `metrics_address` in gpunion.toml(5).",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[("sdiag", "the controller's statistics"), ("sdiag -t", "which calls cost the most")],
        see_also: &["sinfo(1)", "squeue(1)", "gpunion.toml(5)"],
    },
    CommandProse {
        name: "seff",
        about: "show how much of its CPUs, memory and GPUs a job has used",
        synopsis: &["seff JOB"],
        description: "Compares the CPU time and the memory that a job has used with what it was given, so that the \
            next one can ask for the right amounts. JOB is a number, or a task of an array such as `17_3`.\n\n\
            The memory is the peak of the script or of the largest step. For a step with several tasks it is the sum of \
            their peaks, and called an estimated maximum. GPU efficiency is the mean utilisation of the job's GPUs, and \
            GPU memory the sum of its peaks on all nodes. \
            The figures are complete only when the job has ended. For a job that has moved or was requeued, \
            they cover all its attempts.",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: &[("0", "done"), ("1", "there is no such job, or the controller did not answer")],
        examples: &[("seff 17", "what job 17 has used")],
        see_also: &["sacct(1)", "sstat(1)"],
    },
    CommandProse {
        name: "scrontab",
        about: "manage a table of recurring jobs",
        synopsis: &["scrontab [-u USER] FILE", "scrontab [-u USER] [-e | -l | -r]"],
        description: "Each entry of the table is a batch job that recurs: five fields as in crontab(5), or a word such \
            as `@daily`, and then a command. Lines that begin with `#SCRON` hold options of sbatch for the next entry. \
            `NAME=value` replaces `$NAME` in later commands. The FILE `-` is standard input. A table with an error \
            changes nothing.\n\n\
            Times are in the controller's zone. An entry keeps its job id, and its next start is the first matching \
            time after a run has ended. `scancel` disables the entry, and puts `#DISABLED:` before its lines.",
        variables: &[GPUN_DIR, ("VISUAL", "the editor"), ("EDITOR", "the editor if `VISUAL` is not set; default `vi`")],
        files: &[SOCKET],
        status: &[("0", "done"), ("1", "there is no table to list, it was refused, or the controller did not answer")],
        examples: &[("scrontab -e", "edit your table"), ("scrontab nightly.cron", "replace it by a file")],
        see_also: &["sbatch(1)", "squeue(1)", "scancel(1)"],
    },
    CommandProse {
        name: "sprio",
        about: "show the factors of the priorities of waiting jobs",
        synopsis: &["sprio [OPTIONS]"],
        description: "Shows a line for each waiting job in each of its partitions. Jobs that are held, or wait for a dependency or their \
            begin time, are left out. The priority is the sum of the weighted factors, less the nice value. The factors of a job whose \
            priority was set are 0.\n\n\
            Slurm has no factor `LENT`, which grows with the GPU time that the job's lab has lent to others. It is the last column, also \
            with `--long` and `--weights`, but only if it is above 0 for one of the selected jobs.",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[("sprio -S -y", "waiting jobs, the highest priority first"), ("sprio -w", "the weights")],
        see_also: &["squeue(1)", "sshare(1)", "gpun-why(1)", "gpunion.toml(5)"],
    },
    CommandProse {
        name: "sshare",
        about: "show the shares and the usage of accounts and users",
        synopsis: &["sshare [OPTIONS]"],
        description: "Shows the fair tree: all accounts, and the caller's associations in them. Users without an association, as on a \
            cluster without accounts, are below `root`. Usage decays with the half-life that gpunion.toml(5) sets.\n\n\
            Slurm has no field `Lent`; it is shown only if `--format` names it. `GrpTRESRaw` is what counts against \
            the budget `GrpTRESMins`, and `TRESRunMins` is what running jobs may still use.",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[("sshare -a", "all users"), ("sshare -o account,rawusage,lent", "what each lab has used and lent")],
        see_also: &["sprio(1)", "sreport(1)", "sacctmgr(1)", "gpunion.toml(5)"],
    },
    CommandProse {
        name: "sreport",
        about: "report the usage of a period",
        synopsis: &["sreport [OPTIONS] TYPE REPORT [KEY=VALUE...]"],
        description: "Adds up the records of jobs, so a report reaches back only as far as the history. Each attempt of a requeued or moved \
            job counts, with the part of its run that is in the period. Running jobs count until now. Suspended time does not count; of a \
            resumed job only its sum is known, which is spread evenly over the run.\n\n\
            The history of nodes is not kept. `Reported`, of which percentages are taken, counts the present nodes from the cluster's start \
            to now. `Down`, `Planned` and `Overcommitted` are 0, and that time is part of `Idle`. `PlannedDown` is the time in reservations \
            for maintenance that still exist; it is not part of `Idle`. Unused time in other reservations is idle. `Energy` is 0, and \
            `Proper` is empty.",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[
            ("sreport -t percent -T cpu,gres/gpu cluster utilization", "how busy the cluster was yesterday"),
            ("sreport -t hours -T gres/gpu user top start=now-30days end=now", "who had the most GPU hours in 30 days"),
        ],
        see_also: &["sacct(1)", "sshare(1)", "sacctmgr(1)"],
    },
    CommandProse {
        name: "sstat",
        about: "show the current resource use of running jobs",
        synopsis: &["sstat [OPTIONS] JOB[.STEP]..."],
        description: "Asks the nodes of running jobs for the memory, processor time and disk traffic of their steps. \
            A task counts with all processes that it started. `JOB.batch` is the batch script with all that it runs \
            itself; once a job has ended, sacct(1) shows what it used.\n\nOnly the job's user and operators can see \
            these figures.",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: REQUEST_STATUSES,
        examples: &[
            ("sstat -j 17.batch --format=jobid,maxrss,avecpu", "the memory and time of a script without srun"),
            ("sstat -a 17", "all steps of a job"),
            ("sstat -i 17.0", "its processes on each node"),
        ],
        see_also: &["sacct(1)", "squeue(1)", "srun(1)"],
    },
    CommandProse {
        name: "sacctmgr",
        about: "manage accounts, users, their limits and qualities of service",
        synopsis: &[
            "sacctmgr [OPTIONS] add ENTITY NAMES [KEY=VALUE...]",
            "sacctmgr [OPTIONS] modify ENTITY where KEY=VALUE... set KEY=VALUE...",
            "sacctmgr [OPTIONS] delete ENTITY where KEY=VALUE...",
            "sacctmgr [OPTIONS] show ENTITY [NAMES] [KEY=VALUE...] [format=FIELDS]",
            "sacctmgr [OPTIONS] dump CLUSTER [file=FILE]",
            "sacctmgr [OPTIONS] load FILE",
        ],
        description: "Shows and changes what the controller knows of accounts. Accounts form a tree below `root`; a \
            user's place in an account is an association, and limits are set on associations and qualities of \
            service. `accounting.enforce` in gpunion.toml(5) sets which of these apply to jobs.\n\nENTITY is \
            `account`, `association`, `cluster`, `coordinator`, `event`, `problem`, `qos`, `runawayjobs`, \
            `transaction`, `tres` or `user`. `gpun audit` has more than the transactions. \
            A change is shown first and made once it is confirmed, or at once with `--immediate`. Changes need an \
            operator or the superuser; coordinators may change what is below their accounts, within those accounts' \
            limits.\n\n`archive`, `clear` and `shutdown` are refused: the controller keeps accounting itself.",
        variables: &[GPUN_DIR],
        files: &[SOCKET],
        status: &[
            ("0", "done"),
            ("1", "nothing changed, an argument is invalid, or the controller refused or did not answer"),
        ],
        examples: &[
            ("sacctmgr -i add account physics", "an account"),
            ("sacctmgr -i add user alice account=physics", "a user in it"),
            (
                "sacctmgr -i modify account physics set grptres=gres/gpu=16",
                "at most 16 GPUs at a time for the whole account",
            ),
            ("sacctmgr -i modify account physics set grptresmins=gres/gpu=60000", "a budget of 1,000 GPU hours"),
            ("sacctmgr -i modify account physics set rawusage=0", "set the account's usage to zero"),
            ("sacctmgr dump gpunion file=accounts.cfg", "all records of the cluster `gpunion`, as a file for `load`"),
        ],
        see_also: &["sacct(1)", "scontrol(1)", "gpunion.toml(5)"],
    },
];

/// The variables that a batch job finds in its environment. A test in `gpun-compat` compares the page with the
/// variables that are really set.
#[rustfmt::skip]
const JOB_VARIABLES: &[(&str, &str)] = &[
    ("CUDA_VISIBLE_DEVICES", "its GPUs on the first node, counted from 0; AMD's are in `ROCR_VISIBLE_DEVICES` instead. Those that \
        are named by hand are in both, and in `GPU_DEVICE_ORDINAL` and `ZE_AFFINITY_MASK`"),
    ("ENVIRONMENT", "BATCH"),
    ("HOSTNAME", "the first node; `SLURMD_NODENAME` too. `SLURM_TOPOLOGY_ADDR` puts its switches before it, as in top.s0.n1, \
        with `SLURM_TOPOLOGY_ADDR_PATTERN` switch.switch.node"),
    ("SLURM_ARRAY_JOB_ID", "the array's number"),
    ("SLURM_ARRAY_TASK_ID", "the task's number"),
    ("SLURM_ARRAY_TASK_COUNT", "how many tasks the array has; `SLURM_ARRAY_TASK_MIN`, `SLURM_ARRAY_TASK_MAX` and `SLURM_ARRAY_TASK_STEP` say which"),
    ("SLURM_CLUSTER_NAME", "the cluster's name"),
    ("SLURM_CONF", "a file in the cluster's folder, by which commands in the job find the cluster; its `bin` comes before `/usr/bin` in `PATH`"),
    ("SLURM_CPUS_ON_NODE", "CPUs on the first node"),
    ("SLURM_CPUS_PER_TASK", "`--cpus-per-task`, if given"),
    ("SLURM_EXPORT_ENV", "`--export`, if given and not `ALL`"),
    ("SLURM_GPUS_ON_NODE", "number of GPUs on the first node; `SLURM_SHARDS_ON_NODE` is that of shards"),
    ("SLURM_HET_SIZE", "number of components of a heterogeneous job; NAME_HET_GROUP_N is NAME of component N. `SLURM_PACK_SIZE` and NAME_PACK_GROUP_N are \
        their old names"),
    ("SLURM_JOB_ACCOUNT", "account, if the job has one"),
    ("SLURM_JOB_CPUS_PER_NODE", "CPUs on each node, such as `8(x2),4`"),
    ("SLURM_JOB_DEPENDENCY", "`--dependency`, if given"),
    ("SLURM_JOB_END_TIME", "when the time limit expires, in seconds since 1970; `SLURM_JOB_START_TIME` is when the \
        job started"),
    ("SLURM_JOB_GPUS", "its GPUs on the first node, by the node's own numbers"),
    ("SLURM_JOB_ID", "the job's number; `SLURM_JOBID` too"),
    ("SLURM_JOB_LICENSES", "`--licenses`, if given"),
    ("SLURM_JOB_NAME", "name"),
    ("SLURM_JOB_NODELIST", "its nodes, such as `n[1-3]`; `SLURM_NODELIST` too. `scontrol show hostnames` writes one a line"),
    ("SLURM_JOB_NUM_NODES", "number of nodes; `SLURM_NNODES` too"),
    ("SLURM_JOB_PARTITION", "partition"),
    ("SLURM_JOB_QOS", "quality of service, if the job asked for one"),
    ("SLURM_JOB_RESERVATION", "reservation, if the job is in one"),
    ("SLURM_JOB_USER", "user; `SLURM_JOB_UID` and `SLURM_JOB_GID` are the numbers"),
    ("SLURM_MEM_PER_NODE", "memory in MiB, where it was asked for that way; otherwise `SLURM_MEM_PER_CPU` or `SLURM_MEM_PER_GPU`"),
    ("SLURM_NTASKS", "number of tasks, if the options state or imply it; `SLURM_NPROCS` too"),
    ("SLURM_NTASKS_PER_NODE", "`--ntasks-per-node`, if given"),
    ("SLURM_OVERCOMMIT", "1 with `--overcommit`"),
    ("SLURM_PROCID", "0, as are `SLURM_LOCALID`, `SLURM_NODEID`, `SLURM_GTIDS`, `SLURM_PRIO_PROCESS` and `SLURM_OOM_KILL_STEP`"),
    ("SLURM_RESTART_COUNT", "how often the job was restarted, if at all"),
    ("SLURM_SHARD_MEM_PER_GPU", "GPU memory to which the job is limited, such as `0000:01:00.0=3002M`"),
    ("SLURM_SUBMIT_DIR", "the folder from which the job was submitted"),
    ("SLURM_SUBMIT_HOST", "the machine from which the job was submitted"),
    ("SLURM_TASKS_PER_NODE", "tasks on each node, such as `2(x3),1`"),
    ("SLURM_TMPDIR", "the job's folder on the node's local disk, if `scratch` in gpund.toml(5) is set; it moves with \
        the job, and is removed at its end"),
    ("SLURM_TRES_BIND", "`--tres-bind` or `--gpu-bind`, if given"),
    ("TMPDIR", "the submitter's value, or /tmp if there is none; the folder is created if it is missing. `HOME`, \
        `USER` and `LOGNAME` are the submitter's too"),
];

/// Builds the page of one of Slurm's commands.
pub(crate) fn page(prose: &CommandProse, catalog: &Catalog) -> Page {
    let mut page = Page::new(prose.name, 1, prose.about);
    page.heading("SYNOPSIS");
    page.code(&prose.synopsis.join("\n"));
    page.heading("DESCRIPTION");
    page.text(prose.description);
    page.text(
        "The command is a link to gpun(1); options, output and messages are those of Slurm 24.11, except where this page says \
         otherwise.",
    );
    if prose.name == "scontrol" {
        add_scontrol_commands(&mut page);
    }
    if prose.name == "sreport" {
        add_sreport_commands(&mut page);
    }
    let flags = catalog.flags(prose.name).unwrap_or_default();
    add_options(&mut page, &flags);
    add_fields(&mut page, prose.name);
    page.heading("ENVIRONMENT");
    add_option_variables(&mut page, prose.name, &flags);
    for (name, text) in prose.variables {
        page.item(&format!("`{name}`"), text);
    }
    if prose.name == "sbatch" {
        page.subheading("In the job");
        page.text("The script gets the submitter's variables that `--export` selects, and these:");
        for (name, text) in JOB_VARIABLES {
            page.item(&format!("`{name}`"), text);
        }
    }
    add_list(&mut page, "FILES", prose.files);
    add_list(&mut page, "EXIT STATUS", prose.status);
    examples(&mut page, prose.examples);
    see_also(&mut page, prose.see_also);
    page
}

/// Adds a section that lists terms and their meanings.
pub(crate) fn add_list(page: &mut Page, title: &str, items: &[(&str, &str)]) {
    page.heading(title);
    for (term, text) in items {
        page.item(&format!("`{term}`"), text);
    }
}

/// Adds the EXAMPLES section from pairs of a command line and its description.
pub(crate) fn examples(page: &mut Page, examples: &[(&str, &str)]) {
    page.heading("EXAMPLES");
    for (line, description) in examples {
        page.text(&format!("{}:", capitalize(description)));
        page.code(line);
    }
}

/// Adds the SEE ALSO section from references such as `gpun(1)`.
pub(crate) fn see_also(page: &mut Page, others: &[&str]) {
    page.heading("SEE ALSO");
    let marked = others.iter().map(|other| match other.split_once('(') {
        Some((name, section)) => format!("`{name}`({section}"),
        None => (*other).to_owned(),
    });
    page.text(&marked.collect::<Vec<_>>().join(", "));
}

const LETTER_FIELDS_INTRO: &str = "The letter for `--format`, the name for `--Format`, and what it is:";
const NAMED_FIELDS_INTRO: &str = "The name for `--format`, in any case, the usual width, and what it is:";
const SACCT_FIELDS_INTRO: &str = "The name for `--format`, in any case, the usual width, and what it is. A name may be \
    followed by `%` and another width, negative for text on the left:";
const SPRIO_FIELDS_INTRO: &str = "The letter for `--format` and `--sort`, the heading, and what it is:";

/// Adds the FIELDS section, which lists the columns that `command` can show, if it has any.
fn add_fields(page: &mut Page, command: &str) {
    let mut rows = String::new();
    let intro = match command {
        "squeue" => {
            for field in squeue::fields::FIELDS.iter() {
                rows += &letter_row(field.letter, field.name, words::of(words::SQUEUE, field.name));
            }
            LETTER_FIELDS_INTRO
        }
        "sinfo" => {
            for field in sinfo::fields::FIELDS.iter() {
                rows += &letter_row(field.letter, field.name, words::of(words::SINFO, field.name));
            }
            LETTER_FIELDS_INTRO
        }
        "sacct" => {
            for field in sacct::fields::FIELDS.iter() {
                rows += &width_row(field.name, field.width, words::of(words::SACCT, field.name));
            }
            SACCT_FIELDS_INTRO
        }
        "sstat" => {
            for (name, width) in report::widths() {
                let description = match name {
                    "Nodelist" => "its nodes",
                    "Pids" => "its processes",
                    _ => words::of(words::SACCT, name),
                };
                rows += &width_row(name, width, description);
            }
            NAMED_FIELDS_INTRO
        }
        "sprio" => {
            for (letter, heading, description) in sprio::report::FIELDS.iter() {
                rows += &letter_row(Some(*letter), heading, description);
            }
            SPRIO_FIELDS_INTRO
        }
        "sshare" => {
            for ((name, width), description) in sshare::report::FIELDS.iter() {
                rows += &width_row(name, *width, description);
            }
            NAMED_FIELDS_INTRO
        }
        _ => return,
    };
    page.heading("FIELDS");
    page.text(intro);
    page.code(&rows);
}

fn letter_row(letter: Option<char>, name: &str, description: &str) -> String {
    let specifier = letter.map_or_else(String::new, |letter| format!("%{letter}"));
    format!("{specifier:4}{name:22}{description}\n")
}

/// Formats a field with its default width. The sign of `width` only sets the alignment, and is not shown.
fn width_row(name: &str, width: i16, description: &str) -> String {
    format!("{name:22}{:>4}  {description}\n", width.abs())
}

/// The reports of `sreport`, with the words and the fields of each.
const SREPORT: &[(&str, &str)] = &[
    (
        "cluster Utilization",
        "How much of the cluster was allocated. Fields: Allocated, Cluster, Count, Down, Idle, Overcommitted, Planned, PlannedDown, \
        Reported, TresName.",
    ),
    (
        "cluster AccountUtilizationByUser",
        "The usage of each account, and of its users. `Tree` indents the accounts. Fields: Account, Cluster, Energy, Login, Proper, \
        TresName, Used.",
    ),
    (
        "cluster UserUtilizationByAccount",
        "The usage of each user in each account, the greatest first. The same fields.",
    ),
    (
        "user TopUsage",
        "The first 10 of these lines, or as many as `TopCount=` says. `Group` adds up the accounts of each user. The same fields.",
    ),
    (
        "job SizesByAccount",
        "Usage by the size of jobs, in one line for `root` or for each of `Accounts=`. `AcctAsParent` shows the accounts directly below \
        these, and `FlatView` each account that has jobs. `Grouping=` gives the sizes at which columns begin (default: 50,250,500,1000), \
        or `individual`. `PrintJobCount` counts attempts instead of time. `Partitions=` and `GID=` select jobs. Fields: Account, Cluster.",
    ),
];

fn add_sreport_commands(page: &mut Page) {
    add_list(page, "COMMANDS", SREPORT);
    page.text(
        "All reports take `Start=` and `End=`, written as for sacct(1); the defaults are the start and the end of yesterday. Both are \
         rounded to the nearest hour, and the period is at least an hour. Unlike in Slurm, an end that is not in the past is rounded up to \
         the end of the current hour.\n\n\
         `Format=` names fields, each with an optional `%WIDTH`. All reports but the first take `Users=`, and `Accounts=`, which includes \
         the accounts below the named ones. Jobs without an account count for `root`.\n\n\
         Slurm's other reports, its interactive mode, and `Jobs=`, `Nodes=`, `QOS=` and `Wckeys=` are refused.",
    );
}

/// The commands of `scontrol`, each with its operands and its description.
const SCONTROL: &[(&str, &str, &str)] = &[
    ("completing", "", "Shows the jobs that are still completing, and on which nodes."),
    (
        "create",
        "reservation KEY=VALUE...",
        "Creates a reservation and prints its name. It needs `starttime`; `duration` or `endtime`; `nodes` or \
         `nodecnt`; and `users` or `accounts`.",
    ),
    (
        "create",
        "partitionname=NAME KEY=VALUE...",
        "Creates a partition, with the keys of `update`. It has no nodes unless they are given, and is kept \
         regardless of gpunion.toml.",
    ),
    ("delete", "reservation NAME", "Removes a reservation."),
    ("delete", "partition NAME", "Removes a partition that no job and no reservation uses."),
    ("errnumstr", "NUMBER", "Explains an error number."),
    ("exit", "", "Leaves interactive mode, like `quit`."),
    ("help", "", "Shows the commands."),
    (
        "hold",
        "JOBS",
        "Keeps pending jobs from starting. If an operator or the superuser holds a job, only they can release it.",
    ),
    ("holdu", "JOBS", "Holds jobs so that their owner can release them; `uhold` is the same."),
    (
        "listpids",
        "[JOB[.STEP]|*] [NODE]",
        "Lists the processes of jobs on this machine: your own, or all for root. In a job it lists that job's, with \
         the process ids of its container.",
    ),
    ("notify", "JOB TEXT", "Sends a line to a running job's `srun` or `salloc`, or to its script's standard error."),
    ("pidinfo", "PID", "Shows the job of a process that `listpids` would list, and when that job ends."),
    ("ping", "", "Checks whether the controller answers."),
    ("quit", "", "Leaves interactive mode."),
    (
        "reboot",
        "[ASAP] [nextstate=RESUME|DOWN] [reason=TEXT] NODES|ALL",
        "Reboots each node as soon as it has no job, with `reboot_program` of its gpund.toml. With `ASAP` it takes no \
         new jobs meanwhile. `cancel_reboot NODES` withdraws a reboot that has not begun.",
    ),
    ("reconfigure", "", "Does what gpun-reload(1) does. Only for root, on a controller's machine."),
    ("release", "JOBS", "Lets held jobs start."),
    ("requeue", "JOBS", "Stops running or ended jobs and puts them back into the queue."),
    ("requeuehold", "JOBS", "Like `requeue`, and then holds the jobs."),
    ("resume", "JOBS", "Resumes suspended jobs."),
    (
        "setdebug",
        "LEVEL",
        "Changes what the leading controller logs, until it is restarted. The levels are quiet, fatal, error, info, \
         verbose, debug and debug2 to debug5, or 0 to 9. `update SlurmctldDebug=LEVEL` does the same. Only for root.",
    ),
    (
        "show",
        "ENTITY [NAME]",
        "Shows all about jobs, nodes, partitions, reservations, licenses or the configuration (`config`); \
        `hostnames`, `hostlist` and `hostlistsorted` turn lists of hosts into one name a line and back.",
    ),
    ("suspend", "JOBS", "Freezes running jobs; they keep their nodes."),
    (
        "token",
        "[username=USER] [lifespan=SECONDS|infinite]",
        "Prints SLURM_JWT= and a token for the REST interface, valid for 1,800 seconds by default. Only root may name another user.",
    ),
    ("top", "JOBS", "Moves jobs ahead of their owner's other pending jobs. Only operators may."),
    ("uhold", "JOBS", "The same as `holdu`."),
    (
        "update",
        "KEY=VALUE...",
        "Changes a job (`jobid=`), a node (`nodename=`), a partition (`partitionname=`) or a reservation \
        (`reservationname=`).",
    ),
    ("version", "", "Shows the version."),
    ("wait_job", "JOB", "Returns when a job has its nodes."),
    (
        "write",
        "batch_script JOB [FILE]",
        "Writes a job's script to a file, slurm-JOB.sh if none is named; `-` is standard output.",
    ),
];

/// The commands of scontrol's interactive mode that have the effect of the options with the same names.
const OPTION_KEYWORDS: &[&str] = &["all", "cluster", "details", "hide", "oneliner", "quiet", "verbose"];

fn add_scontrol_commands(page: &mut Page) {
    page.heading("COMMANDS");
    for (word, operands, text) in SCONTROL {
        page.item(format!("`{word}` {operands}").trim_end(), text);
    }
    let keywords = scontrol::options::KEYWORDS.iter().map(|(word, _)| *word);
    let (as_options, unsupported): (Vec<&str>, Vec<&str>) = keywords
        .filter(|word| !SCONTROL.iter().any(|(known, ..)| known == word))
        .partition(|word| OPTION_KEYWORDS.contains(word));
    page.text(&format!("In interactive mode, {} act like the options of the same names.", as_options.join(", ")));
    page.text(&format!("Not supported yet, and refused with a message: {}.", unsupported.join(", ")));
}

#[cfg(test)]
mod tests {
    use gpun_compat::option::{Support, getopt};

    use super::*;
    use crate::command::catalog;

    #[test]
    fn every_command_with_a_table_has_prose_and_scontrols_words_are_known() {
        for name in crate::command::SLURM_NAMES {
            assert!(COMMANDS.iter().any(|prose| prose.name == name), "{name}");
        }
        for word in SCONTROL.iter().map(|(word, ..)| word).chain(OPTION_KEYWORDS) {
            assert!(scontrol::options::KEYWORDS.iter().any(|(known, _)| known == word), "{word}");
        }
    }

    /// Splits a command line at spaces that are outside single quotes.
    fn words(line: &str) -> Vec<String> {
        let mut words = vec![String::new()];
        let mut quoted = false;
        for character in line.chars() {
            match character {
                '\'' => quoted = !quoted,
                ' ' if !quoted => words.push(String::new()),
                character => words.last_mut().unwrap().push(character),
            }
        }
        words
    }

    #[test]
    fn examples_are_lines_that_the_commands_take() {
        for prose in COMMANDS {
            let flags = catalog().flags(prose.name).unwrap();
            for (line, _) in prose.examples {
                let calls = line.split("&&").flat_map(|part| part.split("$("));
                let calls: Vec<_> = calls.filter_map(|call| call.trim().strip_prefix(prose.name)).collect();
                assert!(!calls.is_empty(), "{line}");
                for call in calls {
                    let parsed = getopt::parse(&flags, &words(call.trim().trim_end_matches(')')), false);
                    let refused =
                        |found: &getopt::FoundOption| matches!(flags[found.index].support, Support::Refused(_));
                    assert!(parsed.is_ok_and(|parsed| !parsed.options.iter().any(refused)), "{line}");
                }
            }
        }
    }
}
