//! The tests of the scheduler. They are one program, because each program takes seconds to check and to link.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "helpers fail their test in these ways")]

mod arrival;
mod backfill;
mod budget;
mod build;
mod cpus;
mod data;
mod extend;
mod fit;
mod grace;
mod het;
mod hostile;
mod idle;
mod layout;
mod local_folders;
mod order;
mod preempt;
mod priority;
mod property;
mod recurring;
mod resuming;
mod sessions;
mod shortage;
mod slices;
mod start_over;
mod switches;
mod tenants;
mod training;
