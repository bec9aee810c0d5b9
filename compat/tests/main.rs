//! The tests of Slurm's options, formats and REST objects. They are one program, because each program takes
//! seconds to check and to link.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "helpers fail their test in these ways")]

mod audit;
mod budgets;
mod common;
mod configuration;
mod format;
mod import;
mod job_parts;
mod load;
mod rest_accounts;
mod rest_book;
mod rest_jobs;
mod rest_objects;
mod rest_shapes;
mod sacct;
mod scancel;
mod shares;
mod sizes;
mod srun_variables;
mod values;
