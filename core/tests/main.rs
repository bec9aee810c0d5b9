//! The tests of the state machine. They are one program, because each program takes seconds to check and to link.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "helpers fail their test in these ways")]

mod accounting;
mod allocations;
mod arrays;
mod authz;
mod broken;
mod build;
mod clock;
mod control;
mod cron;
mod depend;
mod desks;
mod footprint;
mod golden;
mod gpu_history;
mod gpu_use;
mod gpus;
mod het;
mod history;
mod hooks;
mod index_set;
mod labs;
mod life;
mod machines;
mod mail;
mod messages;
mod parts;
mod random;
mod reserve;
mod rules;
mod sessions;
mod settings;
mod shortage;
mod ssh_keys;
mod steps;
mod submit;
mod training;
