//! Manual texts for the options of `srun`, `sattach`, `sstat` and `sbcast`.

use super::Texts;

/// The texts of `srun` that differ from those of `sbatch`.
#[rustfmt::skip]
pub const STEP: Texts = &[
    ("bcast", "Without a path the copy is `slurm_bcast_JOB.0` in the working folder. It stays there, and replaces a file of that name."),
    ("chdir", "Taken from the present folder if it does not begin with `/`. A folder that cannot be entered is `/tmp`, with a word about it on \
        standard error. Default: the present folder."),
    ("checkpoint", "With `none` the job ends when the owner of its machine takes that back, and may use io_uring. Slurm does not have it. \
        `training` is only for sbatch(1). Default: it is saved, waits for another node and continues there."),
    ("clusters", "Any other name is an error, as there is one cluster; `all` means it too."),
    ("container-env", "Else what the image says of a variable counts."),
    ("container-image", "Inside a job the step gets a container of its own for as long as it runs. Outside, it is the job's."),
    ("container-mount-home", "Its path is the same as on the node."),
    ("container-name", "The first step that names it has to say from which image it is made. It ends with the job."),
    ("container-readonly", "What is mounted there can be, unless its flags say `ro`."),
    ("container-remap-root", "As for installing packages. To everybody else the tasks are still the user's, and they gain no right outside. Files of other users than \
        root stay theirs. Not for a container that was made without it."),
    ("cpu-bind", "Default: each task has CPUs of its own where the step has as many as all of them ask for. `none`: any CPU of the step. `map_cpu:0,2`: one CPU for \
        each task, in turn; `mask_cpu:0x3,0xc`: several. `verbose,` before it: each task says what it is bound to. \
        `cores`, `ldoms` and `sockets`: whole cores, NUMA nodes or sockets."),
    ("cpus-per-task", "The step gets no more CPUs than its tasks need, as with `--exact`; the tasks see the number as `SLURM_CPUS_PER_TASK`. The job's own \
        number counts here too. Default: the job's, else 1."),
    ("disable-status", "Without it a first Ctrl-C shows which tasks run, a second within a second is handed on, and a third kills the step."),
    ("distribution", "`block` fills one node after the other, `cyclic` gives each node one task in turn, `plane=N` gives it N. How many tasks a node gets depends on \
        its CPUs, not on this. `arbitrary` starts one task for each name in `--nodelist` or in the file of `SLURM_HOSTFILE`, in that order. \
        What stands behind a `:` is checked and changes nothing. Default: `block`."),
    ("epilog", "A line for the shell. It runs whatever became of the step, and its own end changes nothing. `none`: nothing."),
    ("error", "As for `--output`. With a file for `--output` and no `--error` both streams go there."),
    ("exact", "Without it a step gets all CPUs of the job that no other step has, and a second step waits until it has ended. Several steps at the same \
        time: start each with `--exact` and `&`, then `wait`."),
    ("exclusive", "For a step the value changes nothing. A new allocation gets whole nodes, or with `user` shares them only with \
        jobs of the same user."),
    ("export", "`ALL`: srun's own environment. `NONE`: only what Slurm sets. Names with commas between are added to it; NAME=VALUE sets one. The job's and the \
        step's own variables are always there. Default: `ALL`."),
    ("external-launcher", "One task on each node, which may use all that the job has there and waits for no other step. `mpirun` passes it by itself."),
    ("gpu-bind", "`per_task:N`, `single:TASKS`, `map_gpu:LIST`, `mask_gpu:LIST`, `none` or `closest`: which of the step's GPUs each task sees. Default: all; with \
        `--gpus-per-task` its own."),
    ("gres", "In a job: for this step alone. Without it a step holds all that its job has, and other steps wait unless they have `--overlap`. `none`: nothing."),
    ("het-group", "By their numbers, such as `0,2` or `0-2`. All tasks are one program, with ranks over all of it. Default: the first, or with several \
        programs behind `:` one component for each."),
    ("immediate", "The step is asked for until then; after that srun ends with status 1. Default: it waits for ever."),
    ("input", "A file is given to all tasks. `all`: srun's standard input goes to all tasks. A number: to this task. `none`: to nobody. Default: `all`."),
    ("interactive", "The same as `--overlap`."),
    ("job-name", "Shown by sacct(1)."),
    ("jobid", "Inside a job it is the job's own. From outside, the job has to run and to be the caller's; its CPUs are the script's too, so `--overlap` is mostly \
        wanted."),
    ("kill-on-bad-exit", "The others get SIGTERM, and SIGKILL 30 seconds later. `0` switches it off. Default: each task ends by itself."),
    ("label", "Lines are held back until they are whole. The number is padded to the same width in all lines."),
    ("mem", "In a job: what the tasks of this step may take on each node. Default: as much as the job."),
    ("mpi", "`pmix` needs the host's PMIx library. `list` prints what there is."),
    ("multi-prog", "Each line of the file holds numbers of tasks (`0`, `1-3`, `5,7`, or `*` for those in no other line), a program and its arguments, in which `%t` \
        is the task's number and `%o` its place in the line's list. `#` begins a comment."),
    ("no-container-mount-home", "Of the two the last one counts."),
    ("no-container-remap-root", "Of the two the last one counts."),
    ("nodes", "Of a range, a step gets as many as its job has. Default: all nodes of the job, from `SLURM_JOB_NUM_NODES`; a new job gets as many as its tasks need."),
    ("ntasks", "Default: that of the job, from `SLURM_NTASKS`; else 1."),
    ("ntasks-per-node", "With `--ntasks` it is the most on a node, and is ignored with a warning if the tasks would not fit then."),
    ("open-mode", "Default: they are emptied first."),
    ("output", "`%t` in the name makes a file for each task; `%j`, `%J`, `%s`, `%n`, `%N`, `%u`, `%x`, `%A` and `%a` stand for what they stand for in sbatch(1). \
        A number: only this task's output is shown. `none`: nothing is. Default: `all`, on srun's standard output."),
    ("overcommit", "Without it a step with more tasks than CPUs is refused."),
    ("overlap", "Neither waits for other steps nor lets them wait."),
    ("preserve-env", "So do `SLURM_NPROCS` and `SLURM_TASKS_PER_NODE`. Default: they describe the step."),
    ("prolog", "A line for the shell. It runs beside srun once the job has nodes. `none`: nothing."),
    ("propagate", "The soft limits of this process that are named hold for the tasks, as far as the node's hard limits allow. The others are the \
        node's. The names are `AS`, `CORE`, `CPU`, `DATA`, `FSIZE`, `MEMLOCK`, `NOFILE`, `NPROC`, `RSS` and `STACK`; without any, all are meant. \
        Default: `propagate_limits` of the node's gpund.toml, else all."),
    ("pty", "The keys of srun's terminal go to the task, Ctrl-C and Ctrl-Z too, and the size of the window with them. Standard error goes where standard output \
        does. For one task."),
    ("quiet", "Nor a word while a step waits for its CPUs."),
    ("quit-on-interrupt", "The tasks are killed."),
    ("relative", "Counted from 0 in the order of `SLURM_JOB_NODELIST`."),
    ("task-epilog", "It has the task's environment. Its end changes nothing."),
    ("task-prolog", "Of what it prints, `export NAME=value` sets a variable of the task, `unset NAME` removes one, and `print TEXT` prints the text before the \
        task begins."),
    ("tasks-per-node", "Counts where `--ntasks` is not given."),
    ("test-only", "The options are checked, no step is asked for."),
    ("tres-bind", "`gres/gpu:` and what `--gpu-bind` takes. Default: as the job says."),
    ("unbuffered", "Output without labels always is; with `--label` lines stay whole."),
    ("wait", "They get SIGKILL. Default: each task ends by itself."),
    ("x11", "On `all` nodes of the step, the `first` (also `batch`) or the `last`. It needs `DISPLAY` and its cookie, as after `ssh -X`. The tasks can \
        see and control all your windows. When the job moves, its open windows are closed. Default: `all`."),
];

#[rustfmt::skip]
pub const SATTACH: Texts = &[
    ("error-filter", "`all`: every task's, as without it."),
    ("label", "The number is padded to the same width in all lines."),
    ("layout", "Tasks are shown as with `--distribution=block`."),
    ("output-filter", "`all`: every task's, as without it."),
    ("pty", "The window's size is this one's from then on, and Ctrl-C goes to the task. For a step of `srun --pty`."),
];

#[rustfmt::skip]
pub const SSTAT: Texts = &[
    ("allsteps", "Default: the lowest numbered step that runs, which leaves out the batch script; `JOB.batch` names it."),
    ("format", "Beginnings of names do, in any case. On the left with `%-WIDTH`."),
    ("helpformat", "Those that `--format` takes."),
    ("jobs", "Also without this option: `sstat 17`."),
    ("noconvert", "Times stay as they are."),
    ("noheader", "Lines of data only."),
    ("parsable", "`|` is the delimiter, and nothing is cut."),
    ("parsable2", "`|` is the delimiter, and nothing is cut."),
    ("pidformat", "As the node counts them, not as the job does."),
];

#[rustfmt::skip]
pub const SBCAST: Texts = &[
    ("force", "Without it such a file is an error, and stays as it is."),
    ("jobid", "Default: the job in which sbcast runs. A step or component behind the number changes nothing."),
    ("nodelist", "Default: all of them."),
    ("preserve", "The copies always have its permissions. Default: they are as old as the transfer."),
];
