//! Parses and prints Slurm's text formats: hostlists, times, memory sizes, directives, options and command output.
//!
//! This crate reads no files, environment, clock or network. All input comes as arguments, and output is returned as
//! text. The texts that users see were taken from a running Slurm 24.11. Where ours differ on purpose, the module says
//! so.
//!
//! | module | contents |
//! | --- | --- |
//! | [`submit`], [`step`] | `sbatch` and `salloc`; `srun`, `sattach` and `sbcast` |
//! | [`squeue`], [`sinfo`], [`sacct`], [`seff`], [`sstat`], [`sdiag`] | commands that show jobs, nodes and statistics |
//! | [`scancel`], [`scontrol`], [`sacctmgr`] | commands that change jobs, nodes and accounts |
//! | [`scrontab`] | tables of recurring jobs |
//! | [`sprio`], [`sshare`], [`sreport`] | priorities, shares and usage |
//! | [`figures`] | what labs and users have used, lent and borrowed in a period |
//! | [`gpu_use`] | the measured use and energy of labs' GPUs in two periods |
//! | [`rest`] | requests and answers of `slurmrestd` |
//! | [`slurmconf`] | `slurm.conf` and `gres.conf`, for `gpun import` |
//! | [`cluster_keys`] | how the `gpunion.toml` of two machines differ |
//! | [`option`] | code that all option tables share: parser, help, environment, refusals |
//! | [`mod@format`] | code that all output shares: columns, templates, JSON |
//! | [`names`] | states of jobs and nodes, reasons, error texts |
//! | [`text`] | notations such as `n[001-128]`, `0-15:4%3` and `B:USR1@60` |
//!
//! A command line of `sbatch` becomes a job in four steps:
//!
//! 1. [`submit::sbatch::Line::parse`] splits the command line; [`submit::sbatch::Line::peek`] finds `--wrap` and
//!    `--help`.
//! 2. The command reads the script; [`submit::directive::extract`] checks it and extracts its directives.
//! 3. [`submit::sbatch::resolve`] combines directives, environment and command line into a
//!    [`submit::submission::Submission`] with the [`gpun_core::spec::JobSpec`] for the controller.
//! 4. [`submit::sbatch::submitted`] or [`names::error::submission`] reports the result.
//!
//! A query has two steps: [`squeue::options::parse`] reads the options, and [`squeue::report::report`] formats the
//! controller's views with a `FormatContext`. The other commands follow the same pattern.

// Some `json!` documents have more than a hundred keys, which exceeds the default limit.
#![recursion_limit = "512"]

pub mod audit;
pub mod cluster_keys;
pub mod figures;
pub mod format;
pub mod gpu_use;
pub mod names;
pub mod operators;
pub mod option;
pub mod policy;
pub mod rest;
pub mod sacct;
pub mod sacctmgr;
pub mod scancel;
pub mod scontrol;
pub mod scrontab;
pub mod sdiag;
pub mod seff;
pub mod sinfo;
pub mod slurmconf;
pub mod sprio;
pub mod squeue;
pub mod sreport;
pub mod ssh_config;
pub mod sshare;
pub mod sstat;
pub mod step;
pub mod submit;
pub mod text;
pub mod why;
pub mod x11;

/// The version of Slurm whose options, output and messages this crate reproduces.
pub const SLURM_SPOKEN: &str = "24.11.5";
