//! Slurm's commands. Their options and output are in `gpun-compat`.

pub mod sacct;
pub mod sacctmgr;
pub mod salloc;
pub mod sattach;
pub mod sbatch;
pub mod sbcast;
pub mod scancel;
pub mod scontrol;
pub(super) mod scrontab;
pub mod sdiag;
pub(super) mod seff;
pub mod sinfo;
pub(super) mod sprio;
pub mod squeue;
pub(super) mod sreport;
pub mod srun;
pub(super) mod sshare;
pub mod sstat;
