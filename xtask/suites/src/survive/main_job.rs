//! Takes students' programs through all that a long training meets, as sealed jobs with `--checkpoint=best`.
//!
//! Each job is drained once and passes its time limit at least twice. A second job then trains more epochs. The files
//! that arrive at home must equal those of the same two commands run at home. The jobs run side by side, and take
//! PyTorch from a folder that the labs offer.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell;
use xtask::context::Context;

use super::gpu_cluster::{GpuCluster, LabMachine, remove_earlier_run};
use super::sealed_job::SealedJob;
use super::training::PROGRAMS_DIR;
use super::{STEPS_BEFORE_DRAIN, TestSite, USER, link_usual_libraries, make_python_image};

const OPTIONS: [&str; 3] = ["--workspace=sync", "--checkpoint=best,total=30:00", "--time=1"];

/// With `--slow`, a program takes a second for each of an epoch's 20 steps until its job has started again three times.
/// The drain accounts for at most one of these. The epochs are too many to end earlier.
const FIRST_ARGUMENTS: [&str; 2] = ["12", "--slow"];
const SECOND_ARGUMENTS: [&str; 1] = ["14"];
const SECOND_JOB_STEPS: usize = 40;
const LAST_RUN: u32 = 3;

/// `PACKAGES` is the folder with PyTorch. At home, `PYTHONPATH` has the package that a job gets from its node.
const JOB_SCRIPT: &str = r#"#!/bin/sh
#SBATCH --mem=2G
echo "run ${SLURM_RESTART_COUNT:-0} begins"
export OMP_NUM_THREADS=1 PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
PYTHONPATH=$PYTHONPATH:${PACKAGES:-/offers/torch} /usr/bin/python3 train.py "$@"
"#;

/// The files that the programs import.
const SHARED_FILES: [&str; 2] = ["student_parts.py", "trainer_parts.py"];

pub(super) struct Student {
    /// Begins with `main job: `, so that this filter selects all.
    description: &'static str,
    program: &'static str,
    /// The variable that cannot be saved. The output must name it, and the files are not compared.
    lost_variable: Option<&'static str>,
}

static STUDENTS: [Student; 4] = [
    Student { description: "main job: a best loss and a prefetched batch", program: "globals", lost_variable: None },
    Student { description: "main job: a global step and a halved rate", program: "functions", lost_variable: None },
    Student { description: "main job: Trainer", program: "trainer", lost_variable: None },
    Student { description: "main job: an object that is not saved", program: "simulator", lost_variable: Some("env") },
];

/// Returns the students whose description contains `filter`.
pub(super) fn select(filter: &str) -> Vec<&'static Student> {
    STUDENTS.iter().filter(|student| student.description.contains(filter)).collect()
}

/// Runs the rows in a cluster of its own, prints a table, and fails unless all hold. `dir` is emptied first.
pub(super) fn run(context: &Context, site: &TestSite, students: &[&Student], dir: &Path) -> Result<()> {
    println!("\n==> main job");
    remove_earlier_run(&site.cluster.gpun, dir)?;
    let image_root = dir.join("image-root");
    let image = dir.join("python.tar");
    link_usual_libraries(&image_root)?;
    make_python_image(&image, Some(&image_root))?;
    shell::run(Command::new("cp").arg("-r").arg(context.root.join("python/gpunion")).arg(dir))?;

    let cluster = GpuCluster::without_gpus(&site.cluster.gpun, dir);
    let campus = Campus { cluster, repository: &context.root, dir, image, packages: site.import_folder()? };
    let result = campus.cluster.run(|| campus.run_rows(students));
    result.with_context(|| format!("not all hold; their folders and logs are in {}", dir.display()))
}

struct Campus<'a> {
    cluster: GpuCluster,
    repository: &'a Path,
    dir: &'a Path,
    image: PathBuf,
    /// The folder with PyTorch and transformers.
    packages: PathBuf,
}

impl Campus<'_> {
    fn run_rows(&self, students: &[&Student]) -> Result<()> {
        let (first_lab, second_lab) = (&self.cluster.labs[0], &self.cluster.labs[1]);
        self.offer_packages(first_lab)?;
        let mut jobs = Vec::new();
        for student in students {
            jobs.push(self.submit(&self.create_project(student, "sealed")?, &FIRST_ARGUMENTS)?);
        }
        // The second lab has no PyTorch until now, so all jobs have started on the first.
        for job in &jobs {
            job.wait_until("takes steps", || count_steps(&job.output()) >= STEPS_BEFORE_DRAIN)?;
        }
        self.offer_packages(second_lab)?;
        first_lab.drain()?;

        let outcomes: Vec<Result<String>> = std::thread::scope(|scope| {
            let rows = students.iter().zip(&jobs);
            let threads: Vec<_> = rows.map(|(student, job)| scope.spawn(|| self.finish_row(student, job))).collect();
            threads.into_iter().map(|thread| thread.join().ok().context("the row has panicked")?).collect()
        });
        println!("\n| program | result |\n| --- | --- |");
        for (student, outcome) in students.iter().zip(&outcomes) {
            println!("| {} | {} |", student.description, outcome.as_deref().unwrap_or("fails"));
        }
        let failures: Vec<String> =
            outcomes.iter().filter_map(|row| Some(format!("{:#}", row.as_ref().err()?))).collect();
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }

    /// Follows a drained job to its end, runs the second job, and returns what the table says of them.
    fn finish_row(&self, student: &Student, first: &SealedJob) -> Result<String> {
        // The script does not begin again after the drain if the job's memory was restored.
        for run in 2..=LAST_RUN {
            first.wait_until("starts again", || first.output().contains(&format!("run {run} begins")))?;
        }
        first.wait_until_completed()?;
        let second = self.submit(&first.folder, &SECOND_ARGUMENTS)?;
        second.wait_until_completed()?;
        let steps = count_steps(&second.output());
        ensure!(steps == SECOND_JOB_STEPS, "job {} has taken {steps} steps instead of those of two epochs", second.id);

        let output = first.output();
        let limits = output.matches("it reached its time limit ***").count();
        ensure!(limits >= 2, "job {} has passed its time limit {limits} times instead of twice", first.id);
        let resumptions: Vec<&str> = output.lines().filter(|line| line.contains("training resumes at step")).collect();
        ensure!(!resumptions.is_empty(), "job {} has never resumed", first.id);
        if let Some(name) = student.lost_variable {
            let is_named = resumptions.iter().all(|line| line.contains(&format!(" without {name};")));
            ensure!(is_named, "job {} does not name {name}: {resumptions:?}", first.id);
            return Ok(format!("each of {} resumptions names `{name}`", resumptions.len()));
        }
        ensure!(!resumptions.concat().contains(" without "), "job {} lacks something: {resumptions:?}", first.id);
        let is_same = read_results(&first.folder)? == self.run_at_home(student)?;
        ensure!(is_same, "{} differs from the run at home", first.folder.display());
        Ok(format!("the same files, bit for bit, after {} resumptions", resumptions.len()))
    }

    fn offer_packages(&self, lab: &LabMachine) -> Result<()> {
        self.cluster.offer(lab, &[("torch", &self.packages)])
    }

    fn create_project(&self, student: &Student, place: &str) -> Result<PathBuf> {
        let folder = self.dir.join(format!("{}-{place}", student.program));
        let programs = self.repository.join(PROGRAMS_DIR);
        fs::create_dir(&folder)?;
        fs::copy(programs.join(format!("student_{}.py", student.program)), folder.join("train.py"))?;
        for name in SHARED_FILES {
            fs::copy(programs.join(name), folder.join(name))?;
        }
        fs::write(folder.join("train.sh"), JOB_SCRIPT)?;
        fs::write(folder.join(".gitignore"), "results/\n")?;
        shell::run(Command::new("chown").args(["-R", &format!("{USER}:{USER}")]).arg(&folder))?;
        Ok(folder)
    }

    fn run_at_home(&self, student: &Student) -> Result<BTreeMap<OsString, Vec<u8>>> {
        let folder = self.create_project(student, "at-home")?;
        for arguments in [&FIRST_ARGUMENTS[..], &SECOND_ARGUMENTS] {
            let mut script = Command::new("/bin/sh");
            script.arg("train.sh").args(arguments).current_dir(&folder).uid(USER).gid(USER).env_clear();
            script.env("HOME", &folder).env("PYTHONPATH", self.dir).env("PACKAGES", &self.packages);
            let output = script.output()?;
            ensure!(output.status.success(), "it fails at home: {}", String::from_utf8_lossy(&output.stderr));
        }
        read_results(&folder)
    }

    fn submit(&self, folder: &Path, arguments: &[&str]) -> Result<SealedJob<'_>> {
        let mut sbatch = self.cluster.home.command(&["sbatch", "--parsable", "--constraint=torch"])?;
        sbatch.current_dir(folder).uid(USER).gid(USER).env_remove("HOME");
        sbatch.arg("--container-image").arg(&self.image).args(OPTIONS).arg("train.sh").args(arguments);
        SealedJob::submit(&self.cluster.home, &mut sbatch)
    }
}

/// A progress bar may stand before a step's line.
fn count_steps(output: &str) -> usize {
    output.lines().filter(|line| line.contains("step ") && !line.contains("gpun")).count()
}

/// Returns the files in `results`. Its folders hold Trainer's checkpoints, which record times.
fn read_results(project: &Path) -> Result<BTreeMap<OsString, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(project.join("results"))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            files.insert(entry.file_name(), fs::read(entry.path())?);
        }
    }
    ensure!(!files.is_empty(), "{} has no results", project.display());
    Ok(files)
}
