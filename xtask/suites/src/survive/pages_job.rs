//! Submits and follows a job that runs `e2e/programs/pages.c`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use gpun_testkit::wait::wait_until;
use gpun_testkit::{processes, shell};
use serde_json::Value;

use super::USER;
use super::linked_cluster::{JobKind, LinkedCluster};
use super::machine::Machine;

/// The memory that a job requests beyond what it holds, as a share and in MiB. A forked child copies some pages.
const SPARE_MEMORY_DIVISOR: u64 = 4;
const SPARE_MEMORY_MIB: u64 = 256;

/// A line `step` of the job's output. Times are in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Step {
    pub number: usize,
    pub time: f64,
    /// The longest standstill since the previous step.
    pub pause_s: f64,
    pub rewrites: u32,
    /// The time at which the program began. It changes if the job starts again.
    pub start_time: f64,
}

impl Step {
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.strip_prefix("step ")?.strip_suffix('\n')?.split(' ');
        Some(Self {
            number: words.next()?.parse().ok()?,
            time: words.next()?.parse().ok()?,
            pause_s: words.next()?.parse().ok()?,
            rewrites: words.next()?.parse().ok()?,
            start_time: words.next()?.parse().ok()?,
        })
    }
}

fn parse_steps(output: &str) -> Vec<Step> {
    output.split_inclusive('\n').filter_map(Step::parse).collect()
}

/// Checks that a finished job's output has each step once.
fn check_output(output: &str) -> Result<()> {
    let steps = parse_steps(output);
    for (expected, step) in steps.iter().enumerate() {
        ensure!(step.number == expected, "the output has step {} in place of step {expected}", step.number);
    }
    let result = format!("result {}", steps.len());
    ensure!(output.lines().any(|line| line == result), "the output lacks the line `{result}`");
    Ok(())
}

/// Returns the seconds since 1970, as the job counts them.
pub(super) fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Returns the job's command. It has our pid, which tells its processes from those of other runs on this machine.
fn program_name() -> String {
    format!("./pages-{}", std::process::id())
}

/// Returns the number of containers in which the job has processes, whether they run or are frozen.
pub(super) fn count_instances() -> usize {
    let name = program_name();
    let mut containers = BTreeSet::new();
    for pid in processes::all_pids() {
        if processes::command_line(pid).first() == Some(&name) {
            containers.extend(processes::namespace(pid, "pid"));
        }
    }
    containers.len()
}

pub(super) fn sbatch_command(cluster: &LinkedCluster) -> Command {
    let home = cluster.folder(&cluster.network.home);
    let mut sbatch = Command::new(home.join("bin/sbatch"));
    sbatch.current_dir(cluster.work_folder()).uid(USER).gid(USER);
    sbatch.env_clear().env("GPUN_DIR", home).env("PATH", "/usr/bin:/bin");
    if cluster.plan.kind == JobKind::Sealed {
        sbatch.args(["--workspace=sync", "--container-image"]).arg(&cluster.site.image);
    }
    sbatch
}

/// Gives both labs the image of sealed jobs, so that unpacking it is no part of a move.
pub(super) fn fetch_image_on_labs(cluster: &LinkedCluster) -> Result<()> {
    for lab in &cluster.network.labs {
        let options = ["--wait", "--quiet", "--output=/dev/null", "--wrap=:", "--nodelist", lab.name];
        shell::run(sbatch_command(cluster).args(options))?;
    }
    Ok(())
}

pub(super) struct PagesJob<'a> {
    cluster: &'a LinkedCluster<'a>,
    pub id: String,
    /// `None` until the first step.
    start_time: Option<f64>,
}

impl<'a> PagesJob<'a> {
    /// Submits the program with these arguments, with which it holds `mib`, and waits for its first step.
    pub(super) fn start(cluster: &'a LinkedCluster<'a>, arguments: &str, mib: u64) -> Result<Self> {
        if cluster.plan.kind == JobKind::Sealed {
            fetch_image_on_labs(cluster)?;
        }
        fs::copy(&cluster.site.pages, cluster.work_folder().join(program_name()))?;
        let mut sbatch = sbatch_command(cluster);
        sbatch.args(["--parsable", "--exclude=home", "--output=out", "--error=errors", "--checkpoint=every=never"]);
        sbatch.arg(format!("--mem={}", mib + mib / SPARE_MEMORY_DIVISOR + SPARE_MEMORY_MIB));
        sbatch.arg("--wrap").arg(format!("exec {} {arguments}", program_name()));
        let id = shell::read(&mut sbatch)?.trim().to_owned();
        let mut job = Self { cluster, id, start_time: None };
        job.start_time = Some(job.wait_for_step(|_| true)?.start_time);
        Ok(job)
    }

    fn read(&self, name: impl AsRef<Path>) -> String {
        String::from_utf8_lossy(&fs::read(self.cluster.work_folder().join(name)).unwrap_or_default()).into_owned()
    }

    pub(super) fn steps(&self) -> Vec<Step> {
        parse_steps(&self.read("out"))
    }

    /// Returns the answer of `gpun why --json`.
    pub(super) fn why(&self) -> Result<Value> {
        let mut answer: Value = serde_json::from_str(&self.cluster.run_at_home(&["why", "--json", &self.id])?)?;
        Ok(answer["jobs"][0].take())
    }

    /// Returns the job's state in Slurm's words, and its node.
    fn state_and_node(&self) -> Result<(String, String)> {
        let line = self.cluster.run_at_home(&["squeue", "-h", "--states=all", "--format=%T %N", "--jobs", &self.id])?;
        let (state, node) = line.split_once(' ').with_context(|| format!("squeue does not list job {}", self.id))?;
        Ok((state.to_owned(), node.trim().to_owned()))
    }

    fn has_ended(&self) -> Result<bool> {
        Ok(self.cluster.run_at_home(&["squeue", "--noheader"])?.is_empty())
    }

    fn explain_end(&self) -> Result<String> {
        let output = self.read("out");
        let wrong: Vec<&str> = output.lines().filter(|line| line.starts_with("wrong")).collect();
        Ok(format!("{} {} {}", wrong.join("; "), self.why()?["text"], self.read("errors").trim()))
    }

    /// Returns the lab on which the job runs, once it does.
    pub(super) fn lab(&self) -> Result<&'a Machine> {
        wait_until("the job runs in a lab", || {
            let (state, node) = self.state_and_node()?;
            Ok(self.cluster.network.labs.iter().find(|lab| state == "RUNNING" && lab.name == node))
        })
    }

    /// Waits until the latest step satisfies `is_awaited`, and returns it. Fails if the job ends or starts again.
    pub(super) fn wait_for_step(&self, is_awaited: impl Fn(&Step) -> bool) -> Result<Step> {
        let mut polls: u32 = 0;
        wait_until("the job takes a step", || {
            polls += 1;
            // Asking the controller at every poll would slow the measured move down.
            if polls.is_multiple_of(20) && self.has_ended()? {
                bail!("the job has ended: {}", self.explain_end()?);
            }
            let Some(step) = self.steps().pop() else { return Ok(None) };
            if self.start_time.is_some_and(|first| first != step.start_time) {
                bail!("the job has started again: {}", self.read("errors").trim());
            }
            Ok(is_awaited(&step).then_some(step))
        })
    }

    /// Waits for a step that the job takes from now on. A sealed job's output arrives with a delay.
    pub(super) fn wait_until_running(&self) -> Result<Step> {
        let since = now();
        self.wait_for_step(|step| step.time > since)
    }

    /// Runs `action`, waits until the job runs, and returns the longest standstill meanwhile with the action's result.
    pub(super) fn pause_during<T>(&self, action: impl FnOnce() -> Result<T>) -> Result<(f64, T)> {
        let since = now();
        let result = action()?;
        self.wait_until_running()?;
        let mut longest_s: f64 = 0.0;
        for step in self.steps().iter().filter(|step| step.time > since) {
            longest_s = longest_s.max(step.pause_s);
        }
        Ok((longest_s, result))
    }

    fn signal(&self, name: &str) -> Result<String> {
        self.cluster.run_at_home(&["scancel", "--batch", "--signal", name, &self.id])
    }

    /// Has `pages hold` map a page at a low address, and rewrite its share of memory.
    pub(super) fn rewrite(&self) -> Result<()> {
        let before = self.wait_until_running()?.rewrites;
        self.signal("USR1")?;
        self.wait_for_step(|step| step.rewrites > before).map(drop)
    }

    pub(super) fn checkpoint(&self) -> Result<()> {
        self.cluster.run_at_home(&["checkpoint", "--wait", &self.id]).map(drop)
    }

    /// Checks that the job has left `source` and lost no work.
    pub(super) fn check_continued(&self, source: &Machine) -> Result<()> {
        ensure!(self.lab()?.name != source.name, "the job has stayed on {}", source.name);
        let why = self.why()?;
        ensure!(why["last_move"]["course"] == "continues", "the job did not continue: {}", why["text"]);
        Ok(())
    }

    /// Has the job check all its pages and end, and checks its output.
    pub(super) fn finish(&self) -> Result<()> {
        wait_until("the job ends", || {
            // The signal is refused or lost while the job is between two nodes.
            let _ = self.signal("USR2");
            Ok(self.has_ended()?.then_some(()))
        })?;
        ensure!(self.state_and_node()?.0 == "COMPLETED", "the job has failed: {}", self.explain_end()?);
        self.wait_for_step(|_| true)?;
        check_output(&self.read("out"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_counts_only_when_it_is_complete() {
        let first = Step { number: 0, time: 9.5, pause_s: 0.25, rewrites: 1, start_time: 8.125 };
        assert_eq!(parse_steps("step 0 9.500 0.250 1 8.125\nstep 1 9.600 0.005 1 8.1"), [first]);
    }

    #[test]
    fn repeated_and_missing_steps_are_noticed() {
        let cases: [(&[usize], usize, bool); 4] =
            [(&[0, 1, 2], 3, true), (&[0, 1, 1, 2], 3, false), (&[0, 2], 3, false), (&[0, 1], 3, false)];
        for (numbers, result, is_whole) in cases {
            let steps: Vec<String> = numbers.iter().map(|number| format!("step {number} 2 0 0 1\n")).collect();
            assert_eq!(check_output(&format!("{}result {result}\n", steps.concat())).is_ok(), is_whole, "{numbers:?}");
        }
    }
}
