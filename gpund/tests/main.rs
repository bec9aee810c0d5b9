//! Tests the node daemon with real containers.
//!
//! The tests form one program, because each program takes seconds to check and to link.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "helpers fail their test in these ways")]

mod cluster;
mod common;
mod crash;
mod cuda;
mod daemon;
mod direct;
mod image;
mod launch;
mod squashfs;
mod systemd;
mod volume;
mod wait;
