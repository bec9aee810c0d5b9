//! The end-to-end tests. They are one program, because each program takes seconds to check and to link.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "helpers fail their test in these ways")]

mod cluster;
mod containers;
mod depot;
mod desks;
mod guides;
mod interactive;
mod moves;
mod rights;
mod security;
mod slurm;
mod training;
