//! `srun`: tasks run inside a job, their streams here. Outside of a job it makes one first.

use crate::{
    slurm,
    step::program::{Prepared, prepare},
};

#[doc(hidden)]
pub use crate::former::command::srun::*;

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    match prepare(args, &slurm::variable) {
        Ok(Prepared::Show(status)) => status,
        Ok(Prepared::Step(program)) => program.run(),
        Err(error) => slurm::refuse(&error),
    }
}
