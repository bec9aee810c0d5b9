//! Tests programs that notice a move: by their sockets, by the time that it takes, or by the job's state meanwhile.
//!
//! Each runs between machines with addresses of their own, once undisturbed and once through a drain. It waits halfway
//! for the file `go`, and both runs must print the same steps and result.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use gpun_testkit::shell;
use gpun_testkit::wait::wait_until;
use xtask::clients::PYTHON;

use super::install_from_conda_forge;
use super::linked_cluster::{ClusterPlan, JobKind, LinkedCluster, MoveSite, Storage};
use super::machine::LinkSpeed;
use super::pages_job::sbatch_command;

/// The states in which Nextflow takes a task that has started for alive.
const ACTIVE_STATES: [&str; 4] = ["R", "CG", "S", "ST"];

/// Runs Caddy, whose listeners ask for Multipath TCP as Go's do, and a client that connects anew by the host name.
const CADDY_SCRIPT: &str =
    "XDG_CONFIG_HOME=/tmp XDG_DATA_HOME=/tmp ./caddy respond --listen :8124 answer >/dev/null 2>&1 &
for step in $(seq 0 19); do
    while [ $step = 10 ] && [ ! -e go ]; do sleep 0.1; done
    answer=$(curl --silent --fail --noproxy '*' --retry 10 --retry-connrefused http://$(hostname):8124/) || exit
    echo step $step $answer
done
kill $! && echo result";

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    GoServer,
    Ray,
    Jax,
    NextflowTask,
}

impl Program {
    fn description(self) -> &'static str {
        match self {
            Self::GoServer => "between machines: Caddy, a Go server",
            Self::Ray => "between machines: Ray with new actors after the move",
            Self::Jax => "between machines: JAX with two tasks and a pause of 90 s",
            Self::NextflowTask => "between machines: a task polled as by Nextflow, with a wait of six minutes",
        }
    }

    /// Returns how long the saved job finds no node.
    fn pause(self) -> Duration {
        Duration::from_secs(match self {
            Self::GoServer | Self::Ray => 0,
            Self::Jax => 90,
            Self::NextflowTask => 360,
        })
    }

    fn sbatch_options(self) -> &'static [&'static str] {
        match self {
            Self::GoServer => &["--wrap", CADDY_SCRIPT],
            Self::Ray => &["--wrap=RAY_AUTH_MODE=disabled venv/bin/python ray_actors.py"],
            Self::Jax => &["--ntasks=2", "--wrap=srun venv/bin/python jax_tasks.py"],
            Self::NextflowTask => &[
                "--no-requeue",
                "--signal=B:USR2@30",
                "--wrap=echo step 9; until [ -e go ]; do sleep 0.1; done; echo result",
            ],
        }
    }

    /// Puts the program into `work`. Caddy is kept in `tools`.
    fn install(self, sources: &Path, tools: &Path, work: &Path) -> Result<()> {
        match self {
            Self::GoServer => {
                install_from_conda_forge(tools, &["caddy"])?;
                Ok(fs::copy(tools.join("bin/caddy"), work.join("caddy")).map(drop)?)
            }
            Self::Ray => install_python_program(sources, "ray_actors.py", "ray==2.61.*", work),
            Self::Jax => install_python_program(sources, "jax_tasks.py", "jax==0.10.*", work),
            Self::NextflowTask => Ok(()),
        }
    }
}

fn install_python_program(sources: &Path, script: &str, requirement: &str, work: &Path) -> Result<()> {
    fs::copy(sources.join(script), work.join(script))?;
    shell::run(Command::new(PYTHON).args(["-m", "venv"]).arg(work.join("venv")))?;
    shell::run(Command::new(work.join("venv/bin/pip")).args(["install", "--quiet", requirement]))
}

/// Returns the programs whose description contains `filter`.
pub(super) fn select(filter: &str) -> Vec<Program> {
    let all = [Program::GoServer, Program::Ray, Program::Jax, Program::NextflowTask];
    all.into_iter().filter(|program| program.description().contains(filter)).collect()
}

/// Runs the programs, prints a table, and fails unless all have survived.
pub(super) fn run(site: &MoveSite, programs: &[Program], sources: &Path, tools: &Path) -> Result<()> {
    if !programs.is_empty() {
        println!("\n| program | through a drain |\n| --- | --- |");
    }
    let plan = ClusterPlan { kind: JobKind::Plain, link: LinkSpeed::Gigabit, storage: Storage::OwnDisks };
    let mut failures = 0;
    for &program in programs {
        let outcome = site.with_cluster(plan, |cluster| {
            program.install(sources, tools, &cluster.work_folder())?;
            compare_runs(cluster, program)
        });
        match outcome {
            Ok(outcome) => println!("| {} | {outcome} |", program.description()),
            Err(error) => {
                println!("| {} | **fails**: {} |", program.description(), format!("{error:#}").replace('\n', " "));
                failures += 1;
            }
        }
    }
    ensure!(failures == 0, "{failures} of {} programs have not survived", programs.len());
    Ok(())
}

/// Returns what became of the drained job.
fn compare_runs(cluster: &LinkedCluster, program: Program) -> Result<&'static str> {
    let expected = ProgramJob::start(cluster, program)?.finish()?;
    ensure!(expected.iter().any(|line| line.starts_with("result")), "the undisturbed run has no result");

    let job = ProgramJob::start(cluster, program)?;
    let [first, second] = &cluster.network.labs;
    let source = if job.field("%N")? == first.name { first } else { second };
    let target = cluster.other_lab(source);
    cluster.drain(target)?;
    cluster.drain(source)?;
    let paused = Instant::now();
    while paused.elapsed() < program.pause() {
        let state = job.field("%t")?;
        let is_given_up = program == Program::NextflowTask && !ACTIVE_STATES.contains(&state.as_str());
        ensure!(!is_given_up, "Nextflow would give up a task in the state {state}");
        std::thread::sleep(POLL_INTERVAL);
    }
    cluster.run_gpun(target, &["resume"])?;

    ensure!(job.finish()? == expected, "its output differs from that of the undisturbed run");
    let has_started_again = job.output().contains("starts again");
    // JAX aborts when it finds that its tasks have missed their heartbeats.
    ensure!(!has_started_again || program == Program::Jax, "it has started again");
    Ok(if has_started_again { "starts again" } else { "continues" })
}

struct ProgramJob<'a> {
    cluster: &'a LinkedCluster<'a>,
    id: String,
}

impl<'a> ProgramJob<'a> {
    /// Submits the program, and waits until it is halfway.
    fn start(cluster: &'a LinkedCluster<'a>, program: Program) -> Result<Self> {
        let mut sbatch = sbatch_command(cluster);
        sbatch.args(["--parsable", "--exclude=home", "--output=%j.out", "--mem=2G"]).args(program.sbatch_options());
        let job = Self { cluster, id: shell::read(&mut sbatch)?.trim().to_owned() };
        wait_until("the job is halfway", || {
            ensure!(!job.has_ended()?, "the job has ended early: {}", job.output());
            Ok(job.output().contains("step 9").then_some(()))
        })?;
        Ok(job)
    }

    fn output(&self) -> String {
        fs::read_to_string(self.cluster.work_folder().join(format!("{}.out", self.id))).unwrap_or_default()
    }

    fn field(&self, format: &str) -> Result<String> {
        let line = self.cluster.run_at_home(&["squeue", "--noheader", "-t", "all", "-o", format, "-j", &self.id])?;
        Ok(line.trim().to_owned())
    }

    fn has_ended(&self) -> Result<bool> {
        Ok(self.cluster.run_at_home(&["squeue", "--noheader"])?.is_empty())
    }

    /// Lets the job complete, and returns its steps and its result.
    fn finish(&self) -> Result<Vec<String>> {
        let gate = self.cluster.work_folder().join("go");
        fs::write(&gate, "")?;
        wait_until("the job ends", || Ok(self.has_ended()?.then_some(())))?;
        fs::remove_file(gate)?;
        let output = self.output();
        ensure!(self.field("%T")? == "COMPLETED", "the job has not completed: {output}");
        let lines = output.lines().filter(|line| line.starts_with("step") || line.starts_with("result"));
        Ok(lines.map(str::to_owned).collect())
    }
}
