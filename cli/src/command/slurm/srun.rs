//! `srun`: runs tasks in a job and connects them to this terminal. Outside a job, it allocates one first.

use crate::{
    job::allocation::with_error_status,
    slurm,
    step::program::{Prepared, prepare},
};

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    match prepare(args, &slurm::variable) {
        Ok(Prepared::Show(status)) => status,
        Ok(Prepared::Step(program)) => program.run(),
        Err(error) => with_error_status(slurm::refuse(&error)),
    }
}
