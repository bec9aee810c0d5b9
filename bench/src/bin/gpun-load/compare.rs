//! Runs one load through gpunion and through Slurm, in turns.
//!
//! The rows that start jobs are also measured on gpunion with `direct_start`, and on Slurm with a container for each
//! job if a bundle is given. Their rates are compared with that of bare runc too, and with `--no-slurm` only with
//! that. With `--filter`, gpunion is compared with itself instead.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};

use crate::bare_runc;
use crate::cluster::{MeasuredCluster, output};
use crate::report::{self, Contender, Measured};
use crate::rows::{CLIENTS, Row, TASKS};

/// Which Slurm, and how much load.
#[derive(Args)]
pub(crate) struct Options {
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
    /// An OCI bundle, as Slurm's nodes see it. Adds a column for Slurm with --container=BUNDLE, which needs its oci.conf
    #[arg(long, value_name = "BUNDLE")]
    slurm_container: Option<PathBuf>,
    /// How often each row is measured on each side
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Jobs in each round of the rows that run or submit them
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// Calls in each round of the rows that time one command; the round's time is their median
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u16).range(1..))]
    calls: u16,
    /// Pending jobs while the queries are measured
    #[arg(long, default_value_t = 10_000)]
    pending: usize,
    /// Also draw the ratios into this SVG file
    #[arg(long)]
    plot: Option<PathBuf>,
    /// Compare gpunion with itself instead, which needs no Slurm: sbatch with and without bench/job_submit.lua. Fails if the filter leaves less than 80 % of the rate
    #[arg(long, conflicts_with = "plot")]
    filter: bool,
    /// Measure only the jobs and the array, beside bare `runc run`
    #[arg(long, conflicts_with_all = ["plot", "filter"])]
    no_slurm: bool,
    /// The build of runc for gpunion's jobs and for bare `runc run` [default: the one that gpund chooses]
    #[arg(long, value_name = "PROGRAM", conflicts_with = "filter")]
    runc: Option<PathBuf>,
}

impl Options {
    /// Returns the `gpund.toml` of the cluster that uses runc.
    fn machine_settings(&self) -> Result<String> {
        let Some(runc) = &self.runc else { return Ok(String::new()) };
        let runc = runc.canonicalize().with_context(|| format!("--runc: cannot find {}", runc.display()))?;
        Ok(format!("runc = {}\n", serde_json::to_string(&runc)?))
    }
}

/// The options of `gpun up` where no Slurm gives the cluster's size.
const DEFAULT_SIZES: [&str; 6] = ["--nodes", "4", "--cpus", "64", "--mem", "64000"];

/// The share of its rate that `sbatch` must keep with the filter.
const FILTERED_RATE_MIN: f64 = 0.8;

/// A cluster under load, and how its commands are called.
#[derive(Clone)]
struct Side<'a> {
    contender: Contender,
    /// The folder that is `/` for the commands.
    root: &'a Path,
    bin: PathBuf,
    user: &'a str,
    cluster: Option<&'a MeasuredCluster>,
    container: Option<&'a Path>,
}

impl<'a> Side<'a> {
    fn of_gpunion(contender: Contender, cluster: &'a MeasuredCluster, user: &'a str) -> Self {
        let bin = cluster.dir().join("bin");
        Self { contender, root: Path::new("/"), bin, user, cluster: Some(cluster), container: None }
    }

    /// Returns the seconds that a row takes.
    fn time(&self, row: Row, count: usize) -> Result<f64> {
        match (self.contender, self.cluster) {
            (Contender::BareRunc, Some(cluster)) => bare_runc::time(cluster, self.user, count),
            _ => Ok(self.run(row, count)?.trim().parse()?),
        }
    }

    /// Runs one row in a child process, which changes its root and user, and returns what it printed.
    fn run(&self, row: Row, count: usize) -> Result<String> {
        let name = row.to_possible_value().context("the row has no name")?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["row", name.get_name(), "--user", self.user, "--count", &count.to_string()]);
        command.arg("--root").arg(self.root).arg("--bin").arg(&self.bin);
        if let Some(bundle) = self.container {
            command.arg("--container").arg(bundle);
        }
        command.env_clear().env("PATH", "/usr/bin:/bin");
        if let Some(cluster) = self.cluster {
            command.env("GPUN_DIR", cluster.dir());
        }
        if let Some(conf) = std::env::var_os("SLURM_CONF") {
            command.env("SLURM_CONF", conf);
        }
        output(&mut command)
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if options.filter {
        return compare_filter(options);
    }
    if options.no_slurm {
        return compare_runc(options);
    }
    let slurm = Side {
        contender: Contender::Slurm,
        root: &options.slurm_root,
        bin: options.slurm_bin.clone(),
        user: options.slurm_user.as_ref().unwrap_or(&options.user),
        cluster: None,
        container: None,
    };
    let description = slurm
        .run(Row::Describe, 0)
        .context("Slurm is not ready; see --slurm-bin, --slurm-root, --slurm-user and --no-slurm")?;
    let [version, age, nodes, cpus, memory] = description.split_whitespace().collect::<Vec<_>>()[..] else {
        bail!("Slurm's answers cannot be read: {description}");
    };

    let settings = format!("min_job_age_s = {age}\nmax_job_count = 1000000\n");
    let sizes = ["--nodes", nodes, "--cpus", cpus, "--mem", memory];
    let cluster = MeasuredCluster::up_with_machine(&settings, &options.machine_settings()?, &sizes)?;
    let runc = bare_runc::describe(&cluster, &options.user)?;
    let direct_cluster = MeasuredCluster::up_with_machine(&settings, "direct_start = true\n", &sizes)?;
    let gpunion = Side::of_gpunion(Contender::Gpunion, &cluster, &options.user);
    let direct = Side::of_gpunion(Contender::DirectStart, &direct_cluster, &options.user);

    let mut starting_sides = vec![gpunion.clone(), slurm.clone(), direct];
    if let Some(bundle) = &options.slurm_container {
        starting_sides.push(Side {
            contender: Contender::SlurmWithContainers,
            container: Some(bundle),
            ..slurm.clone()
        });
    }
    let main_sides = [gpunion, slurm];
    let measured = measure_all(options, &cluster, &starting_sides, &main_sides);
    // Slurm's queue is emptied also after a failure.
    run_on_each(&main_sides, Row::Cancel, 0)?;
    let measured = measured?;

    let cores = std::thread::available_parallelism()?;
    println!(
        "Slurm {version} and gpunion each have {nodes} nodes of {cpus} CPUs, on {cores} real cores; {} rounds.\n",
        options.rounds
    );
    print!("{}", report::table(&measured));
    print!("\nThe runtime is {runc}.\n\n{}", report::runc_table(&measured));
    if let Some(file) = &options.plot {
        std::fs::write(file, report::plot(&measured))?;
    }
    Ok(())
}

fn compare_runc(options: &Options) -> Result<()> {
    let settings = "min_job_age_s = 10\nmax_job_count = 1000000\n";
    let cluster = MeasuredCluster::up_with_machine(settings, &options.machine_settings()?, &DEFAULT_SIZES)?;
    let runc = bare_runc::describe(&cluster, &options.user)?;
    let measured = measure_starts(options, &cluster, &[Side::of_gpunion(Contender::Gpunion, &cluster, &options.user)])?;
    let cores = std::thread::available_parallelism()?;
    println!("The runtime is {runc}, on {cores} real cores; {} rounds.\n", options.rounds);
    print!("{}", report::runc_table(&measured));
    Ok(())
}

/// Measures the rates of jobs on `sides`, in turns with bare runc on a bundle of `cluster`.
fn measure_starts(options: &Options, cluster: &MeasuredCluster, sides: &[Side<'_>]) -> Result<[Measured; 2]> {
    let sides = [sides, &[Side::of_gpunion(Contender::BareRunc, cluster, &options.user)]].concat();
    let jobs = options.jobs;
    Ok([
        measure(options, &sides, Row::Jobs, format!("{jobs} jobs, until the last has ended"))?,
        measure(options, &sides, Row::Array, format!("an array of {jobs}, until its last task has ended"))?,
    ])
}

/// Measures `sbatch` on two clusters that differ only in the filter.
fn compare_filter(options: &Options) -> Result<()> {
    let settings = "max_job_count = 1000000\n";
    let plain_cluster = MeasuredCluster::up(settings, &DEFAULT_SIZES)?;
    let filtered_cluster =
        MeasuredCluster::up(&format!("{settings}job_submit = \"job_submit.lua\"\n"), &DEFAULT_SIZES)?;
    std::fs::write(filtered_cluster.dir().join("job_submit.lua"), include_str!("../../../job_submit.lua"))?;
    let sides = [
        Side::of_gpunion(Contender::Gpunion, &plain_cluster, &options.user),
        Side::of_gpunion(Contender::Filtered, &filtered_cluster, &options.user),
    ];
    // The first submission starts the filter's process, and shows that the filter is in force.
    run_on_each(&sides, Row::Submit, 1)?;
    let limit = filtered_cluster.ask("squeue", &["-h", "-o", "%l"])?;
    ensure!(limit.trim() == "15:00", "the filter has not set the time limit; it exempts root, so name another --user");

    let measured = measure_submissions(options, &sides)?;
    print!("{}", report::filter_table(&measured));
    let is_fast_enough = measured.iter().all(|row| row.rate_kept() >= FILTERED_RATE_MIN);
    ensure!(is_fast_enough, "the filter leaves less than {:.0} % of the rate", FILTERED_RATE_MIN * 100.0);
    Ok(())
}

fn measure_submissions(options: &Options, sides: &[Side<'_>]) -> Result<[Measured; 2]> {
    Ok([
        measure(options, sides, Row::Submit, "`sbatch`, one client".to_owned())?,
        measure(options, sides, Row::SubmitMany, format!("`sbatch`, {CLIENTS} clients"))?,
    ])
}

/// Measures the rows that start jobs on `starting_sides`, and the others on `main_sides`.
fn measure_all(
    options: &Options,
    cluster: &MeasuredCluster,
    starting_sides: &[Side<'_>],
    main_sides: &[Side<'_>],
) -> Result<Vec<Measured>> {
    let pending = options.pending;
    let mut measured = vec![measure(options, starting_sides, Row::Srun, "`srun -n1 true`".to_owned())?];
    measured.extend(measure_starts(options, cluster, starting_sides)?);

    eprintln!("waiting until ended jobs are forgotten (MinJobAge)");
    run_on_each(main_sides, Row::Settle, 0)?;
    measured.extend(measure_submissions(options, main_sides)?);

    eprintln!("filling the queues");
    run_on_each(main_sides, Row::Fill, pending)?;
    let rows_with_queue = [
        (Row::Squeue, "squeue"),
        (Row::SqueueOne, "squeue -j JOB"),
        (Row::Sinfo, "sinfo"),
        (Row::ShowNode, "scontrol show node"),
        (Row::SubmitArray, &format!("sbatch --array=1-{TASKS}")),
    ];
    for (row, command) in rows_with_queue {
        measured.push(measure(options, main_sides, row, format!("`{command}`, {pending} pending"))?);
    }
    Ok(measured)
}

fn measure(options: &Options, sides: &[Side<'_>], row: Row, name: String) -> Result<Measured> {
    eprintln!("measuring: {name}");
    let is_rate = matches!(row, Row::Jobs | Row::Array | Row::Submit | Row::SubmitMany);
    let jobs = is_rate.then_some(usize::from(options.jobs));
    let mut seconds: BTreeMap<Contender, Vec<f64>> = BTreeMap::new();
    for round in 0..usize::from(options.rounds) {
        // Each round begins with another side, so that none is always the first.
        for side in sides.iter().cycle().skip(round).take(sides.len()) {
            let took = side.time(row, jobs.unwrap_or(options.calls.into()))?;
            seconds.entry(side.contender).or_default().push(took);
        }
    }
    Ok(Measured { name, jobs, seconds })
}

fn run_on_each(sides: &[Side<'_>], row: Row, count: usize) -> Result<()> {
    for side in sides {
        side.run(row, count)?;
    }
    Ok(())
}
