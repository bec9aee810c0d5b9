//! Turns the options and directives of `sbatch` and `salloc` into a job, and builds the job's environment.

pub mod components;
pub mod directive;
pub mod environment;
pub(crate) mod gpus;
pub mod hosts;
pub mod lacking;
pub(crate) mod layout;
pub mod mail;
pub mod project;
pub mod python_path;
pub mod salloc;
pub mod sbatch;
pub(crate) mod size;
pub mod streams;
pub mod submission;
