//! Tests that moves are safe, with a job that checks every page while it forks, remaps and frees memory.
//!
//! The job goes through many moves, or through one during which something fails (see [`fault`]). It must never start
//! again, never have processes in two containers, and print each of its steps once.

mod fault;

use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;

use self::fault::Fault;
use super::linked_cluster::{ClusterPlan, JobKind, LinkedCluster, MoveSite, Storage};
use super::machine::LinkSpeed;
use super::pages_job::{PagesJob, count_instances};
use super::sampler::sample_during;

const JOB_MIB: u64 = 128;
const MOVES: u32 = 20;

/// A periodic checkpoint precedes each move whose number is a multiple of this.
const MOVES_PER_CHECKPOINT: u32 = 3;

const WATCH_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
pub(super) struct Trial {
    kind: JobKind,
    /// `None` means [`MOVES`] undisturbed moves.
    fault: Option<Fault>,
}

impl fmt::Display for Trial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.fault {
            Some(fault) => write!(formatter, "fault: {} job, {fault}", self.kind.label()),
            None => write!(formatter, "every page of a {} job through {MOVES} moves", self.kind.label()),
        }
    }
}

/// Returns the trials whose description contains `filter`.
pub(super) fn select(filter: &str) -> Vec<Trial> {
    let mut trials = Vec::new();
    for &kind in JobKind::value_variants() {
        trials.push(Trial { kind, fault: None });
        trials.extend(Fault::all(kind).into_iter().map(|fault| Trial { kind, fault: Some(fault) }));
    }
    trials.retain(|trial| trial.to_string().contains(filter));
    trials
}

/// Runs the trials, prints a table, and fails unless all have passed.
pub(super) fn run(site: &MoveSite, trials: &[Trial]) -> Result<()> {
    if !trials.is_empty() {
        println!("\n| trial | the job |\n| --- | --- |");
    }
    let mut failures = 0;
    for trial in trials {
        match trial.run(site) {
            Ok(outcome) => println!("| {trial} | {outcome} |"),
            Err(error) => {
                println!("| {trial} | **fails**: {} |", format!("{error:#}").replace('\n', " "));
                failures += 1;
            }
        }
    }
    ensure!(failures == 0, "{failures} of {} trials have failed", trials.len());
    Ok(())
}

impl Trial {
    /// Returns what became of the job.
    fn run(self, site: &MoveSite) -> Result<&'static str> {
        // The shaped link makes a transfer last long enough to be disturbed.
        let plan = ClusterPlan { kind: self.kind, link: LinkSpeed::Gigabit, storage: Storage::SmallDisks };
        site.with_cluster(plan, |cluster| {
            let job = PagesJob::start(cluster, &format!("churn {JOB_MIB}"), JOB_MIB)?;
            let mut most_instances = 0;
            let outcome = sample_during(
                WATCH_INTERVAL,
                || most_instances = most_instances.max(count_instances()),
                || self.disturb_and_finish(cluster, &job),
            );
            ensure!(most_instances == 1, "the job had processes in {most_instances} containers at once");
            outcome
        })
    }

    fn disturb_and_finish(self, cluster: &LinkedCluster, job: &PagesJob) -> Result<&'static str> {
        match self.fault {
            Some(fault) => fault.cause(cluster, job)?,
            None => move_repeatedly(cluster, job)?,
        }
        job.finish()?;
        Ok(match job.why()?["last_move"]["course"].as_str() {
            None => "runs on",
            Some("goes_back") => "rolls back",
            Some("continues") => "continues",
            Some(course) => bail!("the job has kept its memory, but gpun why says `{course}`"),
        })
    }
}

fn move_repeatedly(cluster: &LinkedCluster, job: &PagesJob) -> Result<()> {
    for number in 1..=MOVES {
        if number.is_multiple_of(MOVES_PER_CHECKPOINT) {
            job.checkpoint()?;
        }
        let source = job.lab()?;
        cluster.drain(source)?;
        let first = job.wait_until_running()?;
        // All pages are checked between the beginning of one step and that of the next.
        job.wait_for_step(|step| step.number > first.number + 1)?;
        job.check_continued(source)?;
        cluster.run_gpun(source, &["resume"])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_selects_one_trial() {
        for trial in select("") {
            assert_eq!(select(&trial.to_string()).len(), 1, "{trial}");
        }
        for other_scenario in ["bench", "chain", "project", "training"] {
            assert!(select(other_scenario).is_empty(), "{other_scenario}");
        }
    }
}
