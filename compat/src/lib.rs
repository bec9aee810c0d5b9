//! Slurm as text: hostlists, times, memory, directives, options, output formats. Pure.
//!
//! Nothing here reads a file, the environment, a clock or the network: everything comes as arguments, and what is to be
//! printed goes back as text. Texts that users see are Slurm 24.11's, asked from Slurm itself; where ours differs on purpose,
//! the module says so.
//!
//! | module | what |
//! | --- | --- |
//! | [`submit`], [`step`] | `sbatch` and `salloc`; `srun`, `sattach` and `sbcast` |
//! | [`squeue`], [`sinfo`], [`sacct`], [`sstat`], [`sdiag`], [`scancel`], [`scontrol`], [`sacctmgr`] | one command each |
//! | [`sprio`], [`sshare`], [`sreport`] | priorities, shares and usage |
//! | [`rest`] | requests and answers of `slurmrestd` |
//! | [`slurmconf`] | `slurm.conf` and `gres.conf`, for `gpun import` |
//! | [`cluster_keys`] | how the `gpunion.toml` of two machines differ |
//! | [`option`] | what all option tables share: parser, help, environment, refusals |
//! | [`mod@format`] | what all output shares: columns, templates, JSON |
//! | [`names`] | states of jobs and nodes, reasons, error texts |
//! | [`text`] | notations such as `n[001-128]`, `0-15:4%3` and `B:USR1@60` |
//!
//! A submission, from words to a job:
//!
//! 1. [`submit::sbatch::Line::parse`] cuts the command line; [`submit::sbatch::Line::peek`] finds `--wrap` and `--help`.
//! 2. The command reads the script; [`submit::directive::extract`] checks it and takes its directives out.
//! 3. [`submit::sbatch::resolve`] puts directives, environment and command line together: a
//!    [`submit::submission::Submission`] with the [`gpun_core::spec::JobSpec`] for the controller.
//! 4. [`submit::sbatch::submitted`] or [`names::error::submission`] reports the result.
//!
//! A query: [`squeue::options::parse`], then the controller's views go into [`squeue::report::report`] with a
//! [`format::Shown`]. The other commands have the same shape.

// Documents have more than a hundred names.
#![recursion_limit = "512"]

pub mod cluster_keys;
pub mod format;
mod former;
pub mod names;
pub mod option;
pub mod policy;
pub mod rest;
pub mod sacct;
pub mod sacctmgr;
pub mod scancel;
pub mod scontrol;
pub mod sdiag;
pub mod sinfo;
pub mod slurmconf;
pub mod sprio;
pub mod squeue;
pub mod sreport;
pub mod sshare;
pub mod sstat;
pub mod step;
pub mod submit;
pub mod text;
pub mod why;

#[doc(hidden)]
pub use former::*;

/// The Slurm whose options, output and messages are spoken.
pub const SLURM_SPOKEN: &str = "24.11.5";
