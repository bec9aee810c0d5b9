//! Measures how the commands' times and the controller's memory grow with the length of the queue.

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::cluster::{MeasuredCluster, in_parallel, timed};
use crate::report::median;
use crate::rows::CLIENTS;

/// The options of `gpun-load queue`.
#[derive(Args)]
pub(crate) struct Options {
    /// Pending jobs. A tenth of them is measured too, on another controller
    #[arg(long, default_value_t = 100_000)]
    jobs: usize,
    /// Each job has a script and a command line of its own
    #[arg(long)]
    distinct: bool,
}

/// The labels of the values that [`measure`] returns.
const FIGURES: [&str; 4] = ["submitting them, s", "`squeue`, s", "`scancel -u`, s", "the controller's memory, MB"];

pub(crate) fn run(options: &Options) -> Result<()> {
    let few = measure(options.jobs / 10, options.distinct)?;
    let many = measure(options.jobs, options.distinct)?;
    let kind = if options.distinct { "distinct" } else { "equal" };
    println!(
        "| {kind} jobs | {} pending | {} pending | ratio |\n| --- | --- | --- | --- |",
        options.jobs / 10,
        options.jobs
    );
    for ((name, few), many) in FIGURES.into_iter().zip(few).zip(many) {
        let digits = if few < 1.0 { 3 } else { 1 };
        println!("| {name} | {few:.digits$} | {many:.digits$} | {:.1} |", many / few);
    }
    Ok(())
}

/// Measures the [`FIGURES`] on a new controller with `jobs` pending jobs.
///
/// The jobs are not held, so the planner looks at them. They wait for the only CPU, which another job occupies.
fn measure(jobs: usize, distinct: bool) -> Result<[f64; 4]> {
    eprintln!("measuring: {jobs} pending jobs");
    let cluster = MeasuredCluster::up("max_job_count = 10000000\n", &["--nodes", "1", "--cpus", "1"])?;
    submit(&cluster, "sleep 100000")?;
    let submit_s = timed(|| {
        in_parallel(CLIENTS, jobs, |job| {
            let word = if distinct { job } else { 0 };
            submit(&cluster, &format!("echo {word}"))
        })
    })?;
    let mut list_times = Vec::new();
    for _ in 0..5 {
        list_times.push(timed(|| cluster.ask("squeue", &[]).map(drop))?);
    }
    ensure!(count_pending(&cluster)? == jobs, "not all jobs are pending");
    let memory = cluster.memory().context("cannot read the controller's memory")?;
    let cancel_s = timed(|| cluster.ask("scancel", &["-u", "root"]).map(drop))?;
    ensure!(count_pending(&cluster)? == 0, "jobs are still pending after scancel");
    Ok([submit_s, median(&list_times), cancel_s, memory])
}

fn submit(cluster: &MeasuredCluster, script: &str) -> Result<()> {
    cluster.ask("sbatch", &["-D", "/", "-o", "/dev/null", "--wrap", script]).map(drop)
}

fn count_pending(cluster: &MeasuredCluster) -> Result<usize> {
    let listing = cluster.ask("squeue", &["-h"])?;
    Ok(listing.lines().filter(|line| line.contains(" PD ")).count())
}
