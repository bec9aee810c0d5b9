//! Times a project's data and environment on their way to a sealed job, beside `rsync -a` and `sync`.
//!
//! Each round has a new cluster, so neither the depot nor the node has any file. No two files have the same contents.
//! The rounds are run with a tenth of the files too, to show how the time grows.

use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use clap::Args;
use tempfile::TempDir;

use crate::cluster::{MeasuredCluster, output, timed, until};
use crate::memory::with_peak_memory;
use crate::report::median;

/// The uid and gid of `nobody`, who submits the jobs.
const USER: u32 = 65534;

const FILES_PER_FOLDER: usize = 100;
const ENVIRONMENT_FILE_BYTES: usize = 8_000;
const TASKS_AT_ONCE: usize = 8;

/// The size of the project, and how often it is sent.
#[derive(Args, Clone, Copy)]
pub(crate) struct Options {
    /// How often each side is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The number of data files
    #[arg(long, default_value_t = 100_000)]
    files: usize,
    /// The size of each data file
    #[arg(long, default_value_t = 20_000)]
    file_bytes: usize,
    /// The number of files in the environment
    #[arg(long, default_value_t = 30_000)]
    environment_files: usize,
    /// Put the depot into a bucket of Garage, on the same disk
    #[arg(long)]
    bucket: bool,
}

/// The figures of one submission.
struct JobFigures {
    /// The seconds from the submission to the first command of the task that starts last.
    start_s: f64,
    /// The bytes to and from the depot, on all its connections.
    bytes: f64,
}

struct Round {
    rsync_s: f64,
    /// The seconds for which the first `sbatch` runs.
    send_s: f64,
    first: JobFigures,
    without_data: JobFigures,
    second: JobFigures,
    tasks_without_data: JobFigures,
    tasks: JobFigures,
    peak_mb: f64,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    const INSTALL: &str = "the bench needs: apt-get install rsync squashfs-tools busybox-static";
    output(Command::new("rsync").arg("--version")).context(INSTALL)?;
    let shell = fs::read("/bin/busybox").context(INSTALL)?;
    let tenth = Options { files: options.files / 10, environment_files: options.environment_files / 10, ..*options };
    let small = measure_rounds(&tenth, &shell)?;
    let large = measure_rounds(options, &shell)?;

    println!(
        "{} MB of data in {} files, and an environment of {} MB in {} files; {} cores; medians of {} rounds.\n",
        options.files * options.file_bytes / 1_000_000,
        options.files,
        options.environment_files * ENVIRONMENT_FILE_BYTES / 1_000_000,
        options.environment_files,
        std::thread::available_parallelism()?,
        options.rounds
    );
    print_table(&small, &large);
    Ok(())
}

impl Round {
    /// Returns the label and the value of each row of the table.
    fn rows(&self) -> Vec<(&'static str, f64)> {
        let second_delay_s = self.second.start_s - self.without_data.start_s;
        let tasks_delay_s = self.tasks.start_s - self.tasks_without_data.start_s;
        vec![
            ("`rsync -a` and `sync`, s", self.rsync_s),
            ("the first `sbatch`, s", self.send_s),
            ("the ratio of the two", self.send_s / self.rsync_s),
            ("the first job starts after, s", self.first.start_s),
            ("a second job starts later than one without data by, s", second_delay_s),
            ("its bytes, % of the first job's", 100.0 * self.second.bytes / self.first.bytes),
            ("eight tasks start later than eight without data by, s", tasks_delay_s),
            ("their bytes, % of the first job's", 100.0 * self.tasks.bytes / self.first.bytes),
            ("the peak memory of the largest process, MB", self.peak_mb),
        ]
    }
}

fn print_table(small: &[Round], large: &[Round]) {
    println!("| | a tenth of the files | all |\n| --- | --- | --- |");
    for (row, (label, _)) in large[0].rows().into_iter().enumerate() {
        println!("| {label} | {:.2} | {:.2} |", median_of_row(small, row), median_of_row(large, row));
    }
}

fn median_of_row(rounds: &[Round], row: usize) -> f64 {
    let values: Vec<f64> = rounds.iter().map(|round| round.rows()[row].1).collect();
    median(&values)
}

fn measure_rounds(options: &Options, shell: &[u8]) -> Result<Vec<Round>> {
    eprintln!("writing {} files", options.files + options.environment_files);
    let project = Project::create(options, shell)?;
    let mut rounds = Vec::new();
    for number in 1..=options.rounds {
        eprintln!("round {number}");
        rounds.push(measure_round(&project, options.bucket)?);
    }
    Ok(rounds)
}

fn measure_round(project: &Project, in_bucket: bool) -> Result<Round> {
    // The copy stays until the round ends, because ext4 is slow to make files right after many were removed.
    let copy = temporary_folder()?;
    nix::unistd::sync();
    let rsync_s = timed(|| {
        output(Command::new("rsync").arg("-a").arg(project.path("data")).arg(project.path("env")).arg(copy.path()))?;
        nix::unistd::sync();
        Ok(())
    })?;

    let site = Site::start(project, in_bucket)?;
    let with_data = ["--data=../data", "--env=../env"];
    let array = format!("--array=1-{TASKS_AT_ONCE}");
    // This job brings the image to the node.
    site.run_job(&[])?;
    let (without_data, _) = site.run_job(&[])?;
    let (tasks_without_data, _) = site.run_job(&[&array])?;
    let (jobs, peak_mb) = with_peak_memory(|| {
        let first = site.run_job(&with_data)?;
        let (second, _) = site.run_job(&with_data)?;
        let (tasks, _) = site.run_job(&[with_data[0], with_data[1], &array])?;
        Ok((first, second, tasks))
    })?;
    let ((first, send_s), second, tasks) = jobs;
    Ok(Round { rsync_s, send_s, first, without_data, second, tasks_without_data, tasks, peak_mb })
}

fn temporary_folder() -> Result<TempDir> {
    Ok(tempfile::Builder::new().prefix("gpun-data").tempdir_in("/var/tmp")?)
}

/// A folder with `data`, `env`, `image.sqsh` and the working folder `work`.
struct Project {
    folder: TempDir,
}

impl Project {
    fn create(options: &Options, shell: &[u8]) -> Result<Self> {
        let project = Self { folder: temporary_folder()? };
        fs::set_permissions(project.folder.path(), Permissions::from_mode(0o755))?;
        write_files(&project.path("data"), options.files, options.file_bytes)?;
        write_files(&project.path("env/lib"), options.environment_files, ENVIRONMENT_FILE_BYTES)?;
        for folder in ["env/conda-meta", "env/bin", "image/bin", "work"] {
            fs::create_dir_all(project.path(folder))?;
        }
        fs::write(project.path("env/conda-meta/history"), "")?;
        fs::write(project.path("image/bin/sh"), shell)?;
        fs::set_permissions(project.path("image/bin/sh"), Permissions::from_mode(0o755))?;
        output(Command::new("mksquashfs").arg(project.path("image")).arg(project.path("image.sqsh")))?;
        chown(project.path("work"), Some(USER), Some(USER))?;
        Ok(project)
    }

    fn path(&self, relative: &str) -> PathBuf {
        self.folder.path().join(relative)
    }
}

/// Writes `count` files of random bytes below `root`.
fn write_files(root: &Path, count: usize, bytes: usize) -> Result<()> {
    let mut random = fs::File::open("/dev/urandom")?;
    let mut contents = vec![0; bytes];
    for number in 0..count {
        let folder = root.join(format!("folder{}", number / FILES_PER_FOLDER));
        if number.is_multiple_of(FILES_PER_FOLDER) {
            fs::create_dir_all(&folder)?;
        }
        random.read_exact(&mut contents)?;
        fs::write(folder.join(format!("file{number}")), &contents)?;
    }
    Ok(())
}

/// A new cluster to which the project's jobs are submitted.
struct Site<'a> {
    project: &'a Project,
    cluster: MeasuredCluster,
    metrics: SocketAddr,
}

impl<'a> Site<'a> {
    fn start(project: &'a Project, in_bucket: bool) -> Result<Self> {
        let metrics = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let settings = format!("[controller]\nmetrics_address = \"{metrics}\"\n[depot]\n");
        let cpus = TASKS_AT_ONCE.to_string();
        let cluster =
            MeasuredCluster::up_with_depot(&settings, in_bucket, &["--nodes", "1", "--cpus", &cpus, "--mem", "8000"])?;
        Ok(Self { project, cluster, metrics })
    }

    /// Runs a job to its end. Returns its figures, and the seconds for which `sbatch` ran.
    fn run_job(&self, options: &[&str]) -> Result<(JobFigures, f64)> {
        let mut sbatch = Command::new(self.cluster.dir().join("bin/sbatch"));
        sbatch.current_dir(self.project.path("work")).uid(USER).gid(USER).env_remove("HOME");
        sbatch.env("GPUN_DIR", self.cluster.dir()).args(options);
        sbatch.args(["--workspace=sync", "--container-image=../image.sqsh", "--mem=500M", "--output=%j.out"]);
        // The time at which the output comes home is later than the start, so the job leaves a file with its own time.
        sbatch.args(["--wrap", ": > started-$SLURM_JOB_ID"]);

        let bytes_before = self.depot_bytes()?;
        let begun = SystemTime::now();
        let send_s = timed(|| output(&mut sbatch).map(drop))?;
        until("the job ends", || Ok(self.cluster.ask("squeue", &["--noheader"])?.is_empty()))?;
        let start_s = self.take_last_start()?.duration_since(begun)?.as_secs_f64();
        Ok((JobFigures { start_s, bytes: self.depot_bytes()? - bytes_before }, send_s))
    }

    /// Empties the working folder, and returns when the last task started.
    fn take_last_start(&self) -> Result<SystemTime> {
        let mut last = UNIX_EPOCH;
        let mut printed = String::new();
        for entry in fs::read_dir(self.project.path("work"))? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("started-") {
                last = last.max(entry.metadata()?.modified()?);
            } else {
                printed.push_str(&fs::read_to_string(entry.path())?);
            }
            fs::remove_file(entry.path())?;
        }
        ensure!(last > UNIX_EPOCH, "the job did not start: {printed}");
        Ok(last)
    }

    /// Returns the sum of the depot's counters of bytes.
    fn depot_bytes(&self) -> Result<f64> {
        let mut connection = TcpStream::connect(self.metrics)?;
        connection.write_all(b"GET /metrics/depot HTTP/1.0\r\n\r\n")?;
        let mut page = String::new();
        connection.read_to_string(&mut page)?;
        let mut sum = 0.0;
        for line in page.lines().filter(|line| line.starts_with("gpunion_depot_")) {
            if let Some((_, bytes)) = line.split_once("_bytes_total ") {
                sum += bytes.parse::<f64>()?;
            }
        }
        Ok(sum)
    }
}
