//! Parsers and printers for Slurm's notations, one in each module: hostlists, times, sizes, job ids and others.

pub mod array;
pub mod checkpoint;
pub mod constraint;
pub mod count;
pub mod dependency;
pub(crate) mod energy;
pub mod gres;
pub mod hostlist;
pub mod jobid;
pub mod license;
pub mod masks;
pub mod memory;
pub mod moment;
pub mod mount;
pub mod pattern;
pub mod preempt;
pub mod printable;
pub(crate) mod rlimits;
pub mod saved;
pub mod shell;
pub mod signal;
pub mod time;
pub mod tres;
pub mod weights;
pub mod workspace_every;
