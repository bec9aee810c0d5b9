//! Takes GROMACS, OpenMM and a training through a drain and a power cut, and an open listing through a drain.
//!
//! The programs are in `e2e/programs/science.py`, and run side by side as sealed jobs. The drain moves them from the lab
//! with ext4 to the one with XFS, which then loses its power. Their results at home must equal those of undisturbed jobs
//! on the first lab.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use gpun_testkit::shell;

use super::gpu_cluster::{GpuCluster, LabMachine, remove_earlier_run};
use super::sealed_job::SealedJob;
use super::{USER, install_from_conda_forge, link_usual_libraries, make_python_image};

pub(super) const CONDA_PACKAGES: [&str; 3] = ["python=3.12", "gromacs=2026.3", "openmm=8.6"];

const PROGRAM_FILE: &str = "science.py";

/// Without periodic checkpoints, as by default with GPUs, a job starts again from its files after a power cut.
const JOB_SCRIPT: &str = r#"#!/bin/sh
#SBATCH --mem=1G
#GPUN --workspace=sync --workspace-every=2s --checkpoint=best,every=never
OMP_NUM_THREADS=1 PYTHONUNBUFFERED=1 python science.py "$@"
"#;

/// A job has made progress on a lab once this many new versions of its state have come home. The first may be of the
/// lab before, and the first round on a lab does not know yet which files stay open.
const VERSIONS_OF_PROGRESS: usize = 4;

pub(super) struct Row {
    /// Begins with `own disks: `, so that this filter selects all.
    description: &'static str,
    /// The program's name in [`PROGRAM_FILE`].
    program: &'static str,
    /// A file that the program replaces every second.
    state_file: &'static str,
    /// The number of lines of its results: one for each frame, row or name, and those for its other files.
    result_lines: usize,
    /// `false` allows a drain to start it again.
    must_continue: bool,
    /// `false` means that it ends before the power cut.
    loses_power: bool,
}

static ROWS: [Row; 4] = [
    Row {
        description: "own disks: GROMACS",
        program: "gromacs",
        state_file: "md.cpt",
        result_lines: 602,
        must_continue: true,
        loses_power: true,
    },
    Row {
        description: "own disks: OpenMM",
        program: "openmm",
        state_file: "md.chk",
        result_lines: 601,
        must_continue: true,
        loses_power: true,
    },
    Row {
        description: "own disks: a split of an unsorted listing, with a log in SQLite",
        program: "training",
        state_file: "weights.bin",
        result_lines: 601,
        must_continue: false,
        loses_power: true,
    },
    Row {
        description: "own disks: a loop over `os.scandir`",
        program: "listing",
        state_file: "waiting",
        result_lines: 5000,
        must_continue: true,
        loses_power: false,
    },
];

/// Returns the rows whose description contains `filter`.
pub(super) fn select(filter: &str) -> Vec<&'static Row> {
    ROWS.iter().filter(|row| row.description.contains(filter)).collect()
}

/// Runs the rows in a cluster of its own, prints a table, and fails unless all hold. `dir` is emptied first. The
/// environment is made in `conda` if it is missing.
pub(super) fn run(gpun: &Path, programs: &Path, rows: &[&Row], conda: &Path, dir: &Path) -> Result<()> {
    println!("\n==> own disks");
    install_from_conda_forge(conda, &CONDA_PACKAGES)?;
    remove_earlier_run(gpun, dir)?;
    let image = make_image(dir)?;
    let researcher =
        Researcher { cluster: GpuCluster::without_gpus(gpun, dir), home: dir.join("researcher"), conda, image };
    for row in rows {
        researcher.create_folders(row, programs)?;
    }
    let result = researcher.cluster.run(|| researcher.compare_runs(rows));
    result.with_context(|| format!("not all hold; their folders and logs are in {}", dir.display()))
}

/// Writes an image with the programs that GROMACS and the activation of its environment call.
fn make_image(dir: &Path) -> Result<PathBuf> {
    let root = dir.join("image-root");
    link_usual_libraries(&root)?;
    fs::create_dir(root.join("bin"))?;
    symlink("/bin/bash", root.join("bin/bash"))?;
    for name in ["cat", "env", "grep", "uname"] {
        symlink("/bin/busybox", root.join("bin").join(name))?;
    }
    let image = dir.join("base.tar");
    make_python_image(&image, Some(&root))?;
    Ok(image)
}

/// The user, whose home has the data and two folders for each row.
struct Researcher<'a> {
    cluster: GpuCluster,
    home: PathBuf,
    conda: &'a Path,
    image: PathBuf,
}

impl Researcher<'_> {
    fn undisturbed_folder(&self, row: &Row) -> PathBuf {
        self.home.join(format!("{}-undisturbed", row.program))
    }

    fn disturbed_folder(&self, row: &Row) -> PathBuf {
        self.home.join(format!("{}-disturbed", row.program))
    }

    fn create_folders(&self, row: &Row, programs: &Path) -> Result<()> {
        let folder = self.undisturbed_folder(row);
        fs::create_dir_all(&folder)?;
        fs::copy(programs.join(PROGRAM_FILE), folder.join(PROGRAM_FILE))?;
        fs::write(folder.join("job.sh"), JOB_SCRIPT)?;
        shell::run(Command::new("chown").args(["-R", &format!("{USER}:{USER}")]).arg(&self.home))?;
        shell::output(self.command(&folder, "python").args([PROGRAM_FILE, row.program, "prepare"]))?;
        shell::run(Command::new("cp").arg("-a").arg(folder).arg(self.disturbed_folder(row)))
    }

    /// Returns a command as the user's shell would run it in `folder`, with the environment active.
    fn command(&self, folder: &Path, program: &str) -> Command {
        let cluster_dir = &self.cluster.home.dir;
        let path = format!("{}/bin:{}/bin:/usr/bin:/bin", self.conda.display(), cluster_dir.display());
        let mut command = Command::new(program);
        command.current_dir(folder).uid(USER).gid(USER).env_clear();
        command.env("PATH", path).env("CONDA_PREFIX", self.conda).env("HOME", &self.home).env("GPUN_DIR", cluster_dir);
        command
    }

    fn submit(&self, folder: &Path, row: &Row, action: &str) -> Result<SealedJob<'_>> {
        let mut sbatch = self.command(folder, "sbatch");
        sbatch.args(["--parsable", "--exclude=home", "--env", "--container-image"]).arg(&self.image);
        let data = self.home.join("samples");
        if data.exists() {
            sbatch.arg("--data").arg(data);
        }
        SealedJob::submit(&self.cluster.home, sbatch.args(["job.sh", row.program, action]))
    }

    fn compare_runs(&self, rows: &[&Row]) -> Result<()> {
        let (first_lab, second_lab) = (&self.cluster.labs[0], &self.cluster.labs[1]);
        second_lab.take_back()?;
        println!("==> undisturbed on {}", first_lab.name);
        let undisturbed = rows.iter().map(|row| self.submit(&self.undisturbed_folder(row), row, "hurry"));
        for job in undisturbed.collect::<Result<Vec<_>>>()? {
            job.wait_until_completed()?;
        }

        println!("==> a drain of {}", first_lab.name);
        let mut jobs = Vec::new();
        for &row in rows {
            jobs.push((row, self.submit(&self.disturbed_folder(row), row, "run")?));
        }
        for (row, job) in &jobs {
            self.wait_for_progress(row, job, first_lab)?;
        }
        second_lab.lend()?;
        first_lab.take_back()?;
        let mut after_drain = Vec::new();
        for (row, job) in &jobs {
            self.wait_for_progress(row, job, second_lab)?;
            after_drain.push(job.last_move()?["course"].as_str().unwrap_or_default().replace('_', " "));
            if !row.loses_power {
                self.finish(job, second_lab)?;
            }
        }

        println!("==> a power cut of {}", second_lab.name);
        first_lab.lend()?;
        second_lab.power_off()?;
        let mut failures = Vec::new();
        println!("\n| program | after the drain | after the power cut | results at home |\n| --- | --- | --- | --- |");
        for ((row, job), course) in jobs.iter().zip(after_drain) {
            match self.check_row(row, job, &course) {
                Ok(after_cut) => println!("| {} | {course} | {after_cut} | the same |", row.description),
                Err(error) => {
                    println!("| {} | {course} | | **fails** |", row.description);
                    failures.push(format!("{}: {error:#}", row.description));
                }
            }
        }
        second_lab.power_on()?;
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }

    fn wait_until_on(&self, job: &SealedJob, lab: &LabMachine) -> Result<()> {
        let is_there = || self.cluster.lab_of(&job.id).is_ok_and(|found| found.name == lab.name);
        job.wait_until(&format!("runs on {}", lab.name), is_there)
    }

    fn wait_for_progress(&self, row: &Row, job: &SealedJob, lab: &LabMachine) -> Result<()> {
        self.wait_until_on(job, lab)?;
        let read_state = || fs::read(job.folder.join(row.state_file)).ok();
        let mut state = read_state();
        for _ in 0..VERSIONS_OF_PROGRESS {
            job.wait_until(&format!("sends a new {} from {}", row.state_file, lab.name), || read_state() != state)?;
            state = read_state();
        }
        Ok(())
    }

    /// Lets a job run at full speed once it is on `lab`, and waits for its end.
    fn finish(&self, job: &SealedJob, lab: &LabMachine) -> Result<()> {
        self.wait_until_on(job, lab)?;
        let mut srun = self.command(&job.folder, "srun");
        srun.args(["--overlap", "--jobid", &job.id, "/bin/sh", "-c", ": > /tmp/hurry"]);
        // No step can start until the job's files are on the lab. The step fails too if the job ends at once.
        job.wait_until("takes a step", || shell::output(&mut srun).is_ok() || job.has_ended().unwrap_or(false))?;
        job.wait_until_completed()
    }

    /// Follows a job to its end, checks its results, and returns how it has recovered from the power cut.
    fn check_row(&self, row: &Row, job: &SealedJob, after_drain: &str) -> Result<String> {
        if row.loses_power {
            self.finish(job, &self.cluster.labs[0])?;
        }
        let expected = self.results(&self.undisturbed_folder(row), row)?;
        let lines = expected.len();
        ensure!(lines == row.result_lines, "the undisturbed job has {lines} results instead of {}", row.result_lines);
        check_equal(&self.results(&job.folder, row)?, &expected)?;
        ensure!(after_drain == "continues" || !row.must_continue, "it did not continue after the drain");
        if !row.loses_power {
            return Ok("has ended before".to_owned());
        }

        // A job that began from nothing, or went back to the drain's checkpoint, would have the same results.
        let last_move = job.last_move()?;
        ensure!(last_move["course"] == "starts_again", "it did not start again from its files: {last_move}");
        let output = job.output();
        let resumption = output.lines().rfind(|line| line.starts_with("resumes after "));
        Ok(resumption.context("it has not found its saved state")?.to_owned())
    }

    fn results(&self, folder: &Path, row: &Row) -> Result<Vec<String>> {
        let printed = shell::output(self.command(folder, "python").args([PROGRAM_FILE, row.program, "results"]))?;
        Ok(printed.lines().map(str::to_owned).collect())
    }
}

fn check_equal(actual: &[String], expected: &[String]) -> Result<()> {
    ensure!(actual.len() == expected.len(), "it has {} results instead of {}", actual.len(), expected.len());
    if let Some(index) = actual.iter().zip(expected).position(|(actual, expected)| actual != expected) {
        bail!("result {index} is `{}` instead of `{}`", actual[index], expected[index]);
    }
    Ok(())
}
