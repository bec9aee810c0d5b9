//! Benchmarks the planner: `plan/NODESxWAITING` on a busy cluster, and `plan-empty/NODESxWAITING` on an idle one.

use std::{cell::OnceCell, hint::black_box};

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use gpun_bench::Load;
use gpun_sched::{PlanLimits, plan};

/// The numbers of nodes and of waiting jobs.
const SIZES: &[(u32, u64)] = if cfg!(debug_assertions) {
    // The tests only check that the benchmarks run. Without optimisation, a large load takes minutes to build.
    &[(100, 1_000), (1_000, 10_000)]
} else {
    &[(100, 1_000), (1_000, 10_000), (10_000, 100_000), (10_000, 1_000_000)]
};

fn busy(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("plan");
    group.sample_size(10);
    for (nodes, waiting) in SIZES {
        // The load is built lazily, so a benchmark that is filtered out costs nothing.
        let load = OnceCell::new();
        group.bench_function(BenchmarkId::from_parameter(format!("{nodes}x{waiting}")), |bencher| {
            let load = load.get_or_init(|| Load::busy(*nodes, *waiting));
            bencher.iter(|| black_box(plan(&load.state, load.now, &PlanLimits::default())));
        });
    }
    group.finish();
}

fn empty(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("plan-empty");
    group.sample_size(10);
    for (nodes, waiting) in SIZES.iter().take(3) {
        let load = OnceCell::new();
        group.bench_function(BenchmarkId::from_parameter(format!("{nodes}x{waiting}")), |bencher| {
            let load = load.get_or_init(|| {
                let mut load = Load::nodes(*nodes);
                load.submit(*waiting);
                load
            });
            bencher.iter(|| black_box(plan(&load.state, load.now, &PlanLimits::default())));
        });
    }
    group.finish();
}

criterion_group!(benches, busy, empty);
criterion_main!(benches);
