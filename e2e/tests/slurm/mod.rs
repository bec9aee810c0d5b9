//! Slurm's commands, as their users know them.

mod accounts;
mod allocations;
mod budgets;
mod clients;
mod commands;
mod dependencies;
mod filter;
mod history;
mod hooks;
mod imported;
mod jobs;
mod large_steps;
mod patterns;
mod queue;
mod shares;
mod slurm_usage;
mod step_options;
mod steps;
mod submissions;
mod terminal;
mod usage;
mod x11;
