//! Submits five batch scripts that select their software with conda, pixi, uv, Poetry and Lmod, as students write them.
//!
//! Each gets only `--workspace=sync` and its `--data`, and must give the same result on a lab's machine as at home. The
//! projects are in `e2e/programs/students-scripts`. The scenario also measures what finding an environment costs.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell;

use super::USER;
use super::gpu_cluster::{GpuCluster, remove_earlier_run};
use super::sealed_job::SealedJob;

pub(super) const DESCRIPTION: &str = "students' scripts";

/// Runs its arguments with another `/etc/passwd`, which is `$0`.
const WITH_ACCOUNTS: &str = r#"mount --bind "$0" /etc/passwd && exec "$@""#;

/// Runs a script without the cluster.
const AT_HOME: &str = r#"srun() { "$@"; }; export -f srun; "#;

/// The environment of the first row, relative to the home.
const LARGE_ENVIRONMENT: &str = "miniforge3/envs/eval";
const LARGE_ENVIRONMENT_FILES_MIN: usize = 30_000;

struct Row {
    program: &'static str,
    /// In lower case, also the name of the project's folder.
    manager: &'static str,
    /// The assignments that the student types before `sbatch`.
    variables: &'static str,
    data: &'static str,
    result_file: &'static str,
}

const ROWS: [Row; 5] = [
    Row {
        program: "lm-eval",
        manager: "conda",
        variables: "",
        data: "--data=~/datasets/sums --data=~/hf_cache",
        result_file: "scores.txt",
    },
    Row {
        program: "timm",
        manager: "pixi",
        variables: "",
        data: "--data=~/datasets/images",
        result_file: "output/run/summary.csv",
    },
    Row {
        program: "ultralytics",
        manager: "uv",
        variables: "",
        data: "--data=~/datasets/images",
        result_file: "losses.csv",
    },
    Row {
        program: "Keras",
        manager: "Poetry",
        variables: "EPOCHS=3",
        data: "--data=~/datasets/points",
        result_file: "history.csv",
    },
    Row {
        program: "a PyTorch loop with `torch.compile`",
        manager: "Lmod",
        variables: "LR=0.3",
        data: "--data=~/datasets/points",
        result_file: "logs/train.log",
    },
];

/// Runs the scenario in a cluster of its own. `dir` is emptied first. The home and the image stay in `installation`.
pub(super) fn run(gpun: &Path, programs: &Path, installation: &Path, dir: &Path) -> Result<()> {
    println!("\n==> {DESCRIPTION}");
    remove_earlier_run(gpun, dir)?;
    let mut install = shell::command(programs.join("students-scripts/install"));
    shell::run(install.arg(installation).arg(USER.to_string()))?;
    let student = Student { cluster: GpuCluster::without_gpus(gpun, dir), installation };
    let result = student.cluster.run(|| {
        student.restart_home()?;
        student.run_rows().and(student.measure_second_submission())
    });
    result.with_context(|| format!("not all hold; see {} and {}", student.home().display(), dir.display()))
}

struct Student<'a> {
    cluster: GpuCluster,
    installation: &'a Path,
}

impl Student<'_> {
    fn home(&self) -> PathBuf {
        self.installation.join("student")
    }

    fn project(&self, row: &Row) -> PathBuf {
        self.home().join(row.manager.to_lowercase())
    }

    /// Returns a command that runs its further arguments on a system in which the student's account has this home.
    fn with_account(&self) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation=slave", "sh", "-c", WITH_ACCOUNTS]);
        command.arg(self.installation.join("passwd")).env_clear().env("GPUN_DIR", &self.cluster.home.dir);
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", self.cluster.home.dir.display()));
        command
    }

    /// Starts the controller again, with the default image and the student's account.
    fn restart_home(&self) -> Result<()> {
        let home = &self.cluster.home;
        let mut settings = File::options().append(true).open(home.dir.join("gpunion.toml"))?;
        writeln!(settings, "\n[depot]\ndefault_image = {:?}", self.installation.join("default.tar"))?;
        home.run_gpun(&["down"])?;
        shell::output(self.with_account().arg(&home.gpun).arg("up")).map(drop)
    }

    /// Returns a command that types `line` into the student's shell, in a row's folder.
    fn shell(&self, row: &Row, line: &str) -> Command {
        let mut command = self.with_account();
        command.args(["setpriv", &format!("--reuid={USER}"), &format!("--regid={USER}"), "--clear-groups"]);
        command.args(["bash", "--norc", "-c", &format!("source ~/.bashrc; {line}")]);
        command.current_dir(self.project(row)).env("HOME", self.home());
        command.envs([("USER", "nobody"), ("LANG", "C.UTF-8")]);
        command
    }

    fn run_rows(&self) -> Result<()> {
        let outcomes = ROWS.each_ref().map(|row| self.compare_runs(row));
        println!("\n| program | set-up | first submission |\n| --- | --- | --- |");
        let mut failures = Vec::new();
        for (row, outcome) in ROWS.iter().zip(outcomes) {
            let text = outcome.unwrap_or_else(|error| {
                failures.push(format!("{}: {error:#}", row.program));
                "**fails**".to_owned()
            });
            println!("| {} | {} | {text} |", row.program, row.manager);
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }

    /// Returns what the table says of a row. The job comes first, so that it finds no caches of the run at home.
    fn compare_runs(&self, row: &Row) -> Result<String> {
        let Row { program, variables, data, .. } = row;
        println!("==> {program} on a lab's machine");
        let started = Instant::now();
        let line = format!("{variables} sbatch --parsable --workspace=sync {data} job.sh");
        let job = SealedJob::submit(&self.cluster.home, &mut self.shell(row, &line))?;
        let submission_s = started.elapsed().as_secs_f64();
        job.wait_until_completed()?;
        let total_s = started.elapsed().as_secs_f64();
        let node = self.cluster.home.run_gpun(&["sacct", "-nXP", "--format=NodeList", "--jobs", &job.id])?;
        ensure!(self.cluster.labs.iter().any(|lab| lab.name == node.trim()), "the job has run on {node}");
        let actual = self.take_result(row)?;

        println!("==> {program} at home");
        shell::output(&mut self.shell(row, &format!("{AT_HOME}{variables} ./job.sh")))?;
        let expected = self.take_result(row)?;
        ensure!(actual == expected, "the job's result is\n{actual}\nbut that at home is\n{expected}");
        print!("{actual}");
        Ok(format!("the same result; submitted in {submission_s:.0} s, ended after {total_s:.0} s"))
    }

    /// Reads a row's result, and removes it with the folders in which the programs number their runs.
    fn take_result(&self, row: &Row) -> Result<String> {
        let folder = self.project(row);
        let result = fs::read_to_string(folder.join(row.result_file)).unwrap_or_default();
        ensure!(!result.is_empty(), "{} is missing or empty", row.result_file);
        shell::run(Command::new("rm").args(["-rf", row.result_file, "output", "runs"]).current_dir(folder))?;
        Ok(result)
    }

    /// Prints how long `sbatch` takes for an unchanged project, if it finds the environment and if `--env` names it.
    fn measure_second_submission(&self) -> Result<()> {
        let row = &ROWS[0];
        let environment = self.home().join(LARGE_ENVIRONMENT);
        let files = shell::read(Command::new("find").arg(environment).args(["-type", "f"]))?.lines().count();
        ensure!(files >= LARGE_ENVIRONMENT_FILES_MIN, "{LARGE_ENVIRONMENT} has only {files} files");
        fs::write(self.home().join("nothing.sh"), "#!/bin/sh\ntrue\n")?;
        let mut cases = ["job.sh".to_owned(), format!("--env=~/{LARGE_ENVIRONMENT} ~/nothing.sh")]
            .map(|arguments| (arguments, Vec::new()));
        for _ in 0..4 {
            for (arguments, seconds) in &mut cases {
                let sbatch = format!("sbatch --hold --workspace=sync {} {arguments}", row.data);
                let printed =
                    shell::output(&mut self.shell(row, &format!("TIMEFORMAT=%R; {{ time {sbatch}; }} 2>&1")))?;
                seconds.push(printed.lines().last().unwrap_or_default().parse::<f64>()?);
            }
        }
        println!("\n| second `sbatch`, {files} files | median of 3 |\n| --- | --- |");
        for (arguments, mut seconds) in cases {
            // The first round sends what the run at home has changed.
            seconds.remove(0);
            seconds.sort_by(f64::total_cmp);
            println!("| `{arguments}` | {:.2} s of {seconds:?} |", seconds[1]);
        }
        Ok(())
    }
}
