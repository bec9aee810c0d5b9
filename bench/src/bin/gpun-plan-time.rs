//! Prints how long a plan takes: on each line a load's name, a tab, and the median in microseconds.
//!
//! `cargo xtask plan-time` builds it in this tree and in that of the last release, so it uses only what both have.

use std::{hint::black_box, time::Instant};

use gpun_bench::Load;
use gpun_sched::{PlanLimits, plan};

fn print(name: &str, load: &Load) {
    let once = |_| {
        let begun = Instant::now();
        black_box(plan(&load.state, load.now, &PlanLimits::default()));
        begun.elapsed().as_micros()
    };
    let mut times: Vec<u128> = (0..21).map(once).collect();
    times.sort_unstable();
    println!("{name}\t{}", times[times.len() / 2]);
}

fn main() {
    for (nodes, waiting) in [(10, 1_000), (1_000, 10_000), (10_000, 10_000), (10_000, 100_000)] {
        print(&format!("{nodes} nodes, {waiting} waiting"), &Load::busy(nodes, waiting));
    }
}
