//! Tests `--checkpoint=training` with the real frameworks. The programs are in `e2e/programs/training`.
//!
//! A job's program prints `step N` after each step and `result DIGEST` at its end. While the file `slow` is in its
//! folder, it pauses between steps, so that a drain comes before the end.

mod drains;
mod overhead;
mod several;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell;
use gpun_testkit::wait::wait_until;

use self::drains::{DrainedTraining, Launcher, Resumption};
use super::{ProgramRun, TestSite};

pub(super) use self::drains::{RESUMED_PHRASE, saved_step};

pub(super) const PROGRAMS_DIR: &str = "e2e/programs/training";

/// Each framework's name, its job's program, and the program that runs its cases without a cluster.
const FRAMEWORKS: [(&str, &str, &str); 3] = [
    ("Trainer", "trainer_job.py", "trainer_cases.py"),
    ("Lightning", "lightning_job.py", "lightning_cases.py"),
    ("a plain loop", "loop_job.py", "loop_cases.py"),
];

const HUB_PROGRAM: &str = "trainer_hub_job.py";

/// The beginnings of the variables that tell a client how to reach the Hugging Face Hub, in capitals.
const HUB_VARIABLES: [&str; 7] =
    ["HF_HUB_", "HF_ENDPOINT", "SSL_CERT_", "REQUESTS_CA_BUNDLE", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];

/// The options of a job that can resume only from the training's own checkpoint.
pub(super) const WITHOUT_MEMORY_CHECKPOINT: &str = "--checkpoint=training,signal";

/// One row of the table of results.
pub(super) struct TrainingRow {
    /// Begins with `training: `, so that the filter `training` selects all rows.
    description: String,
    test: TrainingTest,
}

enum TrainingTest {
    Drained(DrainedTraining),
    /// A drained training whose model is downloaded first.
    FromHub(DrainedTraining),
    SeveralFits,
    Cases(CasesProgram),
    Overhead(Launcher),
    MapCost,
}

/// A program that stops trainings without a cluster, and fails unless all its cases hold.
struct CasesProgram {
    file: &'static str,
    /// The cases to run. Empty means all.
    names: &'static [&'static str],
    variables: &'static [(&'static str, &'static str)],
}

/// The test site, with what the rows share.
struct TrainingSite<'a> {
    site: &'a TestSite,
    repository: &'a Path,
    variables: Vec<(OsString, OsString)>,
    /// The `step` and `result` lines of the undisturbed runs so far, by program and number of ranks.
    undisturbed: BTreeMap<(&'static str, u32), Vec<String>>,
    /// The number of runs so far, with which each run's folder begins.
    run_count: usize,
}

/// Returns the rows whose description contains `filter`.
pub(super) fn select(filter: &str) -> Vec<TrainingRow> {
    let mut rows = all_rows();
    rows.retain(|row| row.description.contains(filter));
    rows
}

fn all_rows() -> Vec<TrainingRow> {
    let mut rows = Vec::new();
    let mut add = |what: &str, test| rows.push(TrainingRow { description: format!("training: {what}"), test });

    // The nodes take turns, so that both the first and the second node of a job are drained.
    for ((name, program, _), drained_of_two) in FRAMEWORKS.into_iter().zip([&["n2"], &["n1"], &["n2"]]) {
        for (launcher, nodes) in
            [(Launcher::OneProcess, &["n1"]), (Launcher::Torchrun, &["n1"]), (Launcher::TwoNodes, drained_of_two)]
        {
            let training = DrainedTraining { program, launcher, nodes, resumption: Resumption::FromTraining };
            add(&format!("{name} {}", launcher.label()), TrainingTest::Drained(training));
        }
    }
    let from_memory = DrainedTraining {
        program: "loop_job.py",
        launcher: Launcher::Torchrun,
        nodes: &["n1"],
        resumption: Resumption::FromMemory,
    };
    add("a memory checkpoint of waiting ranks", TrainingTest::Drained(from_memory));
    add("several fits and programs, and an unseeded split", TrainingTest::SeveralFits);
    let from_hub = DrainedTraining {
        program: HUB_PROGRAM,
        launcher: Launcher::TwoNodes,
        nodes: &["n1", "n2"],
        resumption: Resumption::FromTraining,
    };
    add("distilgpt2 on two nodes, drained once on each", TrainingTest::FromHub(from_hub));
    for (name, _, file) in FRAMEWORKS {
        let cases = CasesProgram { file, names: &[], variables: &[] };
        add(&format!("cases of {name} without a cluster"), TrainingTest::Cases(cases));
    }
    for (what, file) in [
        ("a loop's variables", "variable_cases.py"),
        ("sharded models", "sharded_cases.py"),
        ("large models", "large_cases.py"),
        ("`gpunion.map`", "map_cases.py"),
        ("Keras", "keras_cases.py"),
        ("ultralytics", "ultralytics_cases.py"),
        ("`python -m gpunion`", "epoch_cases.py"),
    ] {
        let cases = CasesProgram { file, names: &[], variables: &[] };
        add(&format!("cases of {what} without a cluster"), TrainingTest::Cases(cases));
    }
    let other_package_name = CasesProgram {
        file: "lightning_cases.py",
        names: &["logged-values", "two-ranks"],
        variables: &[("LIGHTNING_PACKAGE", "pytorch_lightning")],
    };
    add("cases of `pytorch_lightning` without a cluster", TrainingTest::Cases(other_package_name));
    add("cost of a step with one rank", TrainingTest::Overhead(Launcher::OneProcess));
    add("cost of a step with two ranks", TrainingTest::Overhead(Launcher::Torchrun));
    add("cost of `gpunion.map`", TrainingTest::MapCost);
    rows
}

/// Runs the rows, prints a table, and fails unless all hold.
pub(super) fn run(site: &TestSite, repository: &Path, rows: &[TrainingRow]) -> Result<()> {
    let mut training_site = TrainingSite::prepare(site, repository)?;
    print_table(rows.iter().map(|row| (row.description.as_str(), &row.test)), &site.work, |test| {
        let summary = training_site.run_test(test);
        if let Err(error) = &summary {
            training_site.cancel_jobs().with_context(|| format!("{error:#}"))?;
        }
        summary
    })
}

/// Prints a row with the summary of each test, and fails unless all hold. `folder` has what the failed ones have left.
pub(super) fn print_table<'a, T>(
    rows: impl Iterator<Item = (&'a str, T)>,
    folder: &Path,
    mut run_test: impl FnMut(T) -> Result<String>,
) -> Result<()> {
    println!("\n| test | result | time |\n| --- | --- | --- |");
    let mut failures = Vec::new();
    for (description, test) in rows {
        let started = Instant::now();
        let summary = match run_test(test) {
            Ok(summary) => summary,
            Err(error) => {
                eprintln!("{description}: {error:#}");
                failures.push(description);
                "fails".to_owned()
            }
        };
        println!("| {description} | {summary} | {} s |", started.elapsed().as_secs());
    }
    ensure!(failures.is_empty(), "not all hold; their folders are in {}:\n{}", folder.display(), failures.join("\n"));
    Ok(())
}

impl<'a> TrainingSite<'a> {
    /// Copies the programs and the package to where the jobs' user can read them.
    fn prepare(site: &'a TestSite, repository: &'a Path) -> Result<Self> {
        let programs = site.work.join("training");
        let package = site.work.join("package");
        fs::create_dir(&package)?;
        shell::run(Command::new("cp").arg("-r").arg(repository.join(PROGRAMS_DIR)).arg(&programs))?;
        shell::run(Command::new("cp").arg("-r").arg(repository.join("python/gpunion")).arg(&package))?;

        let mut variables: Vec<_> = std::env::vars_os().filter(|(name, _)| is_hub_variable(name)).collect();
        variables.push(("HF_HUB_CACHE".into(), site.models.clone().into()));
        variables.push(("TRAINING".into(), programs.into()));
        variables.push(("PACKAGE".into(), package.into()));
        Ok(Self { site, repository, variables, undisturbed: BTreeMap::new(), run_count: 0 })
    }

    /// Runs a test, and returns what the table says of it.
    fn run_test(&mut self, test: &TrainingTest) -> Result<String> {
        match test {
            TrainingTest::Drained(training) => training.check(self),
            TrainingTest::FromHub(training) => {
                self.download_model(training.program)?;
                training.check(self)
            }
            TrainingTest::SeveralFits => several::check(self),
            TrainingTest::Cases(program) => self.run_cases(program),
            TrainingTest::MapCost => self.output_of(&CasesProgram { file: "map_cost.py", names: &[], variables: &[] }),
            TrainingTest::Overhead(launcher) => overhead::measure(self, *launcher),
        }
    }

    /// Starts a shell line in a new folder whose name ends with `name`.
    fn start(&mut self, name: &str, line: &str) -> Result<ProgramRun> {
        self.run_count += 1;
        self.site.start_with(&format!("training-{}-{name}", self.run_count), line, &self.variables)
    }

    fn download_model(&mut self, program: &str) -> Result<()> {
        let mark = format!("$HF_HUB_CACHE/{program}.downloaded");
        let line = format!("[ -e {mark} ] || {{ python $TRAINING/{program} --download && touch {mark}; }}");
        let mut download = self.start("download", &line)?;
        let status = wait_until("the model is downloaded", || Ok(download.shell.try_wait()?))?;
        ensure!(status.success(), "cannot download the model:\n{}", download.read("log"));
        Ok(())
    }

    fn run_cases(&self, program: &CasesProgram) -> Result<String> {
        let printed = self.output_of(program)?;
        Ok(format!("all {} hold", printed.lines().filter(|line| line.starts_with("ok ")).count()))
    }

    fn output_of(&self, program: &CasesProgram) -> Result<String> {
        let mut python = Command::new(self.site.packages.join("bin/python"));
        python.arg(Path::new(PROGRAMS_DIR).join(program.file)).args(program.names);
        python.current_dir(self.repository).envs(program.variables.iter().copied());
        python.env("OMP_NUM_THREADS", "1").env("PYTHONDONTWRITEBYTECODE", "1");
        // The program writes each failure to standard error as soon as that case has ended.
        let output = python.stderr(Stdio::inherit()).output()?;
        let printed = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "{} has failed:\n{printed}", program.file);
        Ok(printed.trim().to_owned())
    }

    /// Ends what a failed row has left, so that the next row has both nodes.
    fn cancel_jobs(&self) -> Result<()> {
        let cluster = &self.site.cluster;
        wait_until("the failed row's jobs end", || {
            let jobs = cluster.run_gpun(&["squeue", "--noheader", "--format=%i"])?;
            for job in jobs.split_whitespace() {
                // The job may end by itself first, so the next look at the queue decides, not the exit status.
                cluster.command(&["scancel", job])?.output()?;
            }
            Ok(jobs.trim().is_empty().then_some(()))
        })
    }
}

fn is_hub_variable(name: &OsStr) -> bool {
    let name = name.to_string_lossy().to_uppercase();
    HUB_VARIABLES.iter().any(|beginning| name.starts_with(beginning))
}

/// Returns the shell line that runs `script` as a job. Its standard error goes to the file `err`.
fn batch_line(options: &str, script: &str) -> String {
    format!("OPTIONS='-e err {options}' batch '{script}'")
}

/// Like [`batch_line`] for a job without `--checkpoint=training`, to which no node gives the package.
fn batch_line_with_own_package(options: &str, script: &str) -> String {
    format!("PYTHONPATH=$PACKAGE {}", batch_line(options, script))
}

/// Waits for the end of a run that must succeed, and returns its `step` and `result` lines.
fn finish(run: &mut ProgramRun) -> Result<Vec<String>> {
    let lines = run.finish()?;
    lines.with_context(|| format!("{} has failed:\n{}{}", run.folder.display(), run.read("log"), run.read("err")))
}

/// Returns the numbers that follow each occurrence of `phrase`.
pub(super) fn numbers_after(text: &str, phrase: &str) -> Vec<usize> {
    let remainders = text.split(phrase).skip(1);
    remainders.filter_map(|rest| rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_can_be_selected_alone() {
        assert_eq!(select("training").len(), all_rows().len());
        for row in all_rows() {
            assert_eq!(select(&row.description).len(), 1, "{}", row.description);
        }
    }

    #[test]
    fn the_filters_of_other_scenarios_select_no_row() {
        for filter in ["bench", "chain", "main job", "project"] {
            assert!(select(filter).is_empty(), "{filter}");
        }
    }

    #[test]
    fn numbers_are_read_whole() {
        assert_eq!(numbers_after("at step 12.\nat step 7\nat step x, at step 120", "at step "), [12, 7, 120]);
    }
}
