//! Manual texts for the options of `salloc`.

use super::Texts;

/// The texts of `salloc` that differ from those of `sbatch`.
#[rustfmt::skip]
pub const ALLOCATION: Texts = &[
    ("bell", "Default: it rings after a wait of more than ten seconds."),
    ("chdir", "The command starts there, on this machine. Default: the present folder."),
    ("checkpoint", "With `none` the job ends when the owner of its machine takes that back, and may use io_uring. Slurm does not have it. \
        `training` is only for sbatch(1). Default: it is saved, waits for another node and continues there."),
    ("immediate", "After that salloc ends with status 1. Default: it waits for ever."),
    ("job-name", "Default: `interactive`, or `no-shell` with that option."),
    ("kill-command", "Without it the command runs on after its allocation has ended, and salloc waits for it."),
    ("no-bell", "Goes before `--bell` where both are said last."),
    ("no-shell", "The allocation's number is printed, and scancel(1) ends it. Steps are started with `srun --jobid`."),
    ("x11", "Each srun(1) that the command starts in the allocation acts as if it had this option, unless `DISPLAY` is unset. With `--no-shell`, \
        give the option to srun."),
];
