//! Tests the cluster's decisions in the simulator.
//!
//! The tests form one program, because each program takes seconds to check and to link.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "helpers fail their test in these ways")]

mod campus;
mod commands;
mod depot;
mod seeds;
mod sessions;
