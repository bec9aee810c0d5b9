//! How time and memory grow with the queue.

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::cluster::{Cluster, in_parallel, timed};
use crate::report::median;
use crate::rows::CLIENTS;

/// How long.
#[derive(Args)]
pub struct Options {
    /// Pending jobs. A tenth of them is measured too, on another controller
    #[arg(long, default_value_t = 100_000)]
    jobs: usize,
    /// Each job has a script and a command line of its own
    #[arg(long)]
    distinct: bool,
}

const FIGURES: [&str; 4] = ["submitting them, s", "`squeue`, s", "`scancel -u`, s", "the controller's memory, MB"];

pub fn run(options: &Options) -> Result<()> {
    let (few, many) = (measure(options.jobs / 10, options.distinct)?, measure(options.jobs, options.distinct)?);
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

/// [`FIGURES`]. The jobs are not held, so the planner looks at them: they wait for the only CPU.
fn measure(jobs: usize, distinct: bool) -> Result<[f64; 4]> {
    eprintln!("measuring: {jobs} pending jobs");
    let cluster = Cluster::up("max_job_count = 10000000\n", &["--nodes", "1", "--cpus", "1"])?;
    let sbatch = |script: &str| cluster.ask("sbatch", &["-D", "/", "-o", "/dev/null", "--wrap", script]).map(drop);
    sbatch("sleep 100000")?;
    let submit =
        timed(|| in_parallel(CLIENTS, jobs, |job| sbatch(&format!("echo {}", if distinct { job } else { 0 }))))?;
    let list = || timed(|| cluster.ask("squeue", &[]).map(drop));
    let listed = median(&(0..5).map(|_| list()).collect::<Result<Vec<_>>>()?);
    let count = || cluster.ask("squeue", &["-h"]).map(|text| text.lines().filter(|line| line.contains(" PD ")).count());
    ensure!(count()? == jobs, "not all jobs are pending");
    let memory = cluster.memory().context("cannot read the controller's memory")?;
    let cancel = timed(|| cluster.ask("scancel", &["-u", "root"]).map(drop))?;
    ensure!(count()? == 0, "scancel has left jobs");
    Ok([submit, listed, cancel, memory])
}
