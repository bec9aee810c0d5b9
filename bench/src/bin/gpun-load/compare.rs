//! One load through gpunion and through Slurm, in turns.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};

use crate::cluster::{Cluster, output};
use crate::report::{self, Measured};
use crate::rows::{CLIENTS, Row, TASKS};

/// Which Slurm, and how much load.
#[derive(Args)]
pub struct Options {
    /// The folder of Slurm's commands. Use an idle cluster on this machine: the load submits and cancels thousands of jobs
    #[arg(long, default_value = "/usr/bin")]
    slurm_bin: PathBuf,
    /// Slurm runs in a chroot in this folder
    #[arg(long, default_value = "/")]
    slurm_root: PathBuf,
    /// Who submits, as this machine knows them
    #[arg(long, default_value = "nobody")]
    user: String,
    /// Who submits to Slurm, if that is somebody else
    #[arg(long)]
    slurm_user: Option<String>,
    /// How often each row is measured on each side
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Jobs in each round of the rows that run or submit them
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// Pending jobs while the queries are measured
    #[arg(long, default_value_t = 10_000)]
    pending: usize,
    /// Also draw the ratios into this SVG file
    #[arg(long)]
    plot: Option<PathBuf>,
}

/// Calls of which a round takes the median.
const CALLS: usize = 25;

struct Side<'a> {
    root: &'a Path,
    bin: PathBuf,
    user: &'a str,
    dir: Option<&'a Path>,
}

impl Side<'_> {
    fn run(&self, row: Row, count: usize) -> Result<String> {
        let name = row.to_possible_value().context("no name")?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["row", name.get_name(), "--user", self.user, "--count", &count.to_string()]);
        command.arg("--root").arg(self.root).arg("--bin").arg(&self.bin).env_clear().env("PATH", "/usr/bin:/bin");
        output(
            command
                .envs(self.dir.map(|dir| ("GPUN_DIR", dir)))
                .envs(std::env::vars_os().filter(|(name, _)| name == "SLURM_CONF")),
        )
    }
}

pub fn run(options: &Options) -> Result<()> {
    let user = options.slurm_user.as_ref().unwrap_or(&options.user);
    let slurm = Side { root: &options.slurm_root, bin: options.slurm_bin.clone(), user, dir: None };
    let said =
        slurm.run(Row::Describe, 0).context("Slurm is not ready; see --slurm-bin, --slurm-root and --slurm-user")?;
    let [version, age, nodes, cpus, memory] = said.split_whitespace().collect::<Vec<_>>()[..] else {
        bail!("Slurm's answers cannot be read: {said}");
    };
    let settings = format!("min_job_age_s = {age}\nmax_job_count = 1000000\n");
    let cluster = Cluster::up(&settings, &["--nodes", nodes, "--cpus", cpus, "--mem", memory])?;
    let ours =
        Side { root: Path::new("/"), bin: cluster.dir().join("bin"), user: &options.user, dir: Some(cluster.dir()) };
    let sides = [ours, slurm];
    let measured = measure(options, &sides);
    sides.iter().try_for_each(|side| side.run(Row::Cancel, 0).map(drop))?;
    let (measured, cores) = (measured?, std::thread::available_parallelism()?);
    println!(
        "Slurm {version} and gpunion each have {nodes} nodes of {cpus} CPUs, on {cores} real cores; {} rounds.\n",
        options.rounds
    );
    print!("{}", report::table(&measured));
    options.plot.iter().try_for_each(|file| Ok(std::fs::write(file, report::plot(&measured))?))
}

fn measure(options: &Options, sides: &[Side<'_>; 2]) -> Result<Vec<Measured>> {
    let (jobs, pending) = (usize::from(options.jobs), options.pending);
    let both = |what: &str, row, count| {
        eprintln!("{what}");
        sides.iter().try_for_each(|side| side.run(row, count).map(drop))
    };
    let mut all = Vec::new();
    let mut add = |row, name: String, jobs: Option<usize>| {
        eprintln!("measuring: {name}");
        let mut rounds = Vec::new();
        for round in 0..usize::from(options.rounds) {
            let mut seconds = [0.0; 2];
            // Neither side is always the first.
            for side in [round % 2, 1 - round % 2] {
                seconds[side] = sides[side].run(row, jobs.unwrap_or(CALLS))?.trim().parse()?;
            }
            rounds.push(seconds);
        }
        all.push(Measured { name, jobs, rounds });
        anyhow::Ok(())
    };
    add(Row::Srun, "`srun -n1 true`".into(), None)?;
    add(Row::Jobs, format!("{jobs} jobs, until the last has ended"), Some(jobs))?;
    add(Row::Array, format!("an array of {jobs}, until its last task has ended"), Some(jobs))?;
    both("waiting until ended jobs are forgotten (MinJobAge)", Row::Settle, 0)?;
    add(Row::Submit, "`sbatch`, one client".into(), Some(jobs))?;
    add(Row::SubmitMany, format!("`sbatch`, {CLIENTS} clients"), Some(jobs))?;
    both("filling the queues", Row::Fill, pending)?;
    add(Row::Squeue, format!("`squeue`, {pending} pending"), None)?;
    add(Row::SqueueOne, format!("`squeue -j JOB`, {pending} pending"), None)?;
    add(Row::Sinfo, format!("`sinfo`, {pending} pending"), None)?;
    add(Row::ShowNode, format!("`scontrol show node`, {pending} pending"), None)?;
    add(Row::SubmitArray, format!("`sbatch --array=1-{TASKS}`, {pending} pending"), None)?;
    Ok(all)
}
