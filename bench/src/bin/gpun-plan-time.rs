//! Prints how long a plan takes. Each line has a load's name, a tab, and the median time in microseconds.
//!
//! `cargo xtask plan-time` builds this file both in this tree and in that of the last release, so it may use only what
//! both have.

use std::{hint::black_box, time::Instant};

use gpun_bench::Load;
use gpun_sched::{PlanLimits, plan};

fn print_median(name: &str, load: &Load) {
    let mut times = Vec::new();
    for _ in 0..21 {
        let start = Instant::now();
        black_box(plan(&load.state, load.now, &PlanLimits::default()));
        times.push(start.elapsed().as_micros());
    }
    times.sort_unstable();
    println!("{name}\t{}", times[times.len() / 2]);
}

fn main() {
    for (nodes, waiting) in [(10, 1_000), (1_000, 10_000), (10_000, 10_000), (10_000, 100_000)] {
        print_median(&format!("{nodes} nodes, {waiting} waiting"), &Load::busy(nodes, waiting));
    }
}
