//! Drains a training's nodes, and compares its steps and weights with those of a run without the option.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::super::{DrainOutcome, ProgramRun, STEPS_BEFORE_DRAIN};
use super::{TrainingSite, WITHOUT_MEMORY_CHECKPOINT, batch_line, batch_line_with_own_package, finish, numbers_after};

/// The words before the step in the output of `gpun drain`.
const SAVED_PHRASE: &str = "saved at step ";

/// The words before the step on the job's standard error.
pub(crate) const RESUMED_PHRASE: &str = "training resumes at step ";

/// The way in which a job's script starts its program.
#[derive(Clone, Copy)]
pub(super) enum Launcher {
    OneProcess,
    Torchrun,
    TwoNodes,
}

impl Launcher {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::OneProcess => "as one process",
            Self::Torchrun => "under `torchrun`",
            Self::TwoNodes => "on two nodes",
        }
    }

    /// Returns the script's line that runs `program`.
    pub(super) fn command(self, program: &str) -> String {
        match self {
            Self::OneProcess => format!("python $TRAINING/{program}"),
            Self::Torchrun => format!("torchrun --standalone --nproc-per-node 2 $TRAINING/{program}"),
            // Each node's own shell must expand `SLURM_NODEID`, so that rank 0 is on the first node.
            Self::TwoNodes => format!(
                "srun -u sh -c \"exec torchrun --nnodes 2 --nproc-per-node 1 --node-rank \\$SLURM_NODEID \
                 --master-addr localhost --master-port 29401 $TRAINING/{program}\""
            ),
        }
    }

    fn node_count(self) -> u32 {
        match self {
            Self::OneProcess | Self::Torchrun => 1,
            Self::TwoNodes => 2,
        }
    }

    fn rank_count(self) -> u32 {
        match self {
            Self::OneProcess => 1,
            Self::Torchrun | Self::TwoNodes => 2,
        }
    }
}

/// The checkpoint from which a drained job must continue.
#[derive(Clone, Copy)]
pub(super) enum Resumption {
    FromTraining,
    FromMemory,
}

pub(super) struct DrainedTraining {
    pub program: &'static str,
    pub launcher: Launcher,
    /// The nodes to drain, one after the other.
    pub nodes: &'static [&'static str],
    pub resumption: Resumption,
}

impl DrainedTraining {
    /// Runs the training through its drains, and returns what the table says of it.
    pub(super) fn check(&self, site: &mut TrainingSite) -> Result<String> {
        let expected = self.undisturbed_lines(site)?;
        let checkpoint = match self.resumption {
            Resumption::FromTraining => WITHOUT_MEMORY_CHECKPOINT,
            Resumption::FromMemory => "--checkpoint=training",
        };
        let options = format!("-N{} {checkpoint}", self.launcher.node_count());
        let script = format!("{}; echo ran >> next-line", self.launcher.command(self.program));
        let mut run = site.start("drained", &format!("touch slow; {}", batch_line(&options, &script)))?;

        let reports = self.drain_nodes(site, &mut run)?;
        fs::remove_file(run.folder.join("slow"))?;
        let actual = finish(&mut run)?;
        ensure!(actual == expected, "it has printed {actual:?}, and an undisturbed run {expected:?}");
        let next_line_runs = run.read("next-line").lines().count();
        ensure!(next_line_runs == 1, "the script's next line has run {next_line_runs} times");
        self.check_reports(&reports, &run.read("err"))
    }

    /// Returns the lines of a run without the option. The weights depend on the number of ranks, not on their nodes.
    fn undisturbed_lines(&self, site: &mut TrainingSite) -> Result<Vec<String>> {
        let key = (self.program, self.launcher.rank_count());
        if let Some(lines) = site.undisturbed.get(&key) {
            return Ok(lines.clone());
        }
        let options = format!("-N{}", self.launcher.node_count());
        let line = batch_line_with_own_package(&options, &self.launcher.command(self.program));
        let lines = finish(&mut site.start("undisturbed", &line)?)?;
        site.undisturbed.insert(key, lines.clone());
        Ok(lines)
    }

    /// Drains each node once the training has taken further steps, and returns the output of each `gpun drain`.
    fn drain_nodes(&self, site: &TrainingSite, run: &mut ProgramRun) -> Result<Vec<String>> {
        let mut reports = Vec::new();
        let mut wanted_steps = STEPS_BEFORE_DRAIN;
        for node in self.nodes {
            run.wait_for_output(|output| count_steps(output) >= wanted_steps)?;
            reports.push(site.site.drain_node(node)?.printed);
            wanted_steps = count_steps(&run.output()) + 1;
        }
        Ok(reports)
    }

    /// Checks that the drains and the job's standard error agree.
    fn check_reports(&self, reports: &[String], standard_error: &str) -> Result<String> {
        let resumed = numbers_after(standard_error, RESUMED_PHRASE);
        match self.resumption {
            Resumption::FromMemory => {
                let phrase = DrainOutcome::Continues.drain_phrase();
                ensure!(reports.iter().all(|report| report.contains(phrase)), "the drain says {reports:?}");
                ensure!(resumed.is_empty(), "it has started again, and resumed at the steps {resumed:?}");
                Ok("the same steps and weights; continues from memory".to_owned())
            }
            Resumption::FromTraining => {
                let saved: Vec<usize> = reports.iter().map(|report| saved_step(report)).collect::<Result<_>>()?;
                ensure!(saved == resumed, "the drains name the steps {saved:?}, and standard error {resumed:?}");
                let steps: Vec<String> = saved.iter().map(usize::to_string).collect();
                Ok(format!("the same steps and weights; resumes at step {}", steps.join(" and ")))
            }
        }
    }
}

fn count_steps(output: &str) -> usize {
    output.lines().filter(|line| line.starts_with("step ")).count()
}

pub(crate) fn saved_step(report: &str) -> Result<usize> {
    let steps = numbers_after(report, SAVED_PHRASE);
    steps.first().copied().with_context(|| format!("the drain names no step: {report}"))
}
