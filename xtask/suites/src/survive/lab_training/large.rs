//! Measures how long a large training makes its machine's owner wait, and how long a save stops it. Each round compares
//! both with a `torch.save` of the same state to the local disk, with a sync. A missed aim is no failure.

use std::time::Duration;

use anyhow::{Result, ensure};
use gpun_testkit::shell;
use gpun_testkit::wait::wait_until;

use super::super::bench::{Selection, median, sync_disks};
use super::super::linked_cluster::{JobKind, LinkedCluster, Storage};
use super::super::pages_job::now;
use super::super::training::numbers_after;
use super::LabSite;
use super::job::LabJob;

const PROGRAM: &str = "large_job.py";

/// 2 GB.
const DEFAULT_MIB: u64 = 1908;
const DEFAULT_ROUNDS: u32 = 3;

/// The memory that a job requests besides its state and one copy of it.
const SPARE_MIB: u64 = 2048;

const WARM_UP_STEPS: usize = 20;

struct Round {
    plain_save_s: f64,
    free_s: f64,
    /// How much longer than usual the longest step took during a save.
    pause_s: f64,
    /// The same for all steps of that save together.
    lost_s: f64,
}

/// Returns what the table says: the medians of the rounds.
pub(super) fn measure(site: &LabSite, kind: JobKind, selection: &Selection) -> Result<String> {
    let mib = selection.mib.first().copied().unwrap_or(DEFAULT_MIB);
    let mut rounds = Vec::new();
    for _ in 0..selection.rounds.unwrap_or(DEFAULT_ROUNDS) {
        rounds.push(site.with_cluster(kind, Storage::HostDisk, |cluster| take_round(site, cluster, mib))?);
    }
    let show = |seconds: fn(&Round) -> f64| {
        let ratio = median(rounds.iter().map(|round| seconds(round) / round.plain_save_s));
        format!("{:.2} s, {ratio:.2} times that", median(rounds.iter().map(seconds)))
    };
    Ok(format!(
        "`torch.save` of {mib} MiB takes {:.2} s; the machine is free after {} (aim 1.3); a save stops the training \
         for {} (aim 0.33), and delays it in all by {}",
        median(rounds.iter().map(|round| round.plain_save_s)),
        show(|round| round.free_s),
        show(|round| round.pause_s),
        show(|round| round.lost_s),
    ))
}

fn take_round(site: &LabSite, cluster: &LinkedCluster, mib: u64) -> Result<Round> {
    let mut plain_save = site.python();
    plain_save.arg(site.programs().join(PROGRAM)).arg(mib.to_string());
    let plain_save_s = shell::read(plain_save.arg("--save-to").arg(site.moves.dir.join("plain.pt")))?.trim().parse()?;

    let job = submit(site, cluster, mib)?;
    job.wait_for_steps(|times| times.len() >= WARM_UP_STEPS)?;
    sync_disks()?;
    let warmed_up = now();
    wait_until("the first periodic save has arrived", || {
        // Frequent questions would slow the job down.
        std::thread::sleep(Duration::from_secs(1));
        Ok(cluster.run_at_home(&["why", &job.id])?.contains("saved at step").then_some(()))
    })?;
    wait_for_new_step(&job)?;
    let delays = delays_since(&job.values(), warmed_up);

    sync_disks()?;
    let report = cluster.drain(job.first_lab()?)?;
    eprint!("{}", report.printed);
    wait_for_new_step(&job)?;
    let steps = numbers_after(&format!("\n{}", job.output()), "\nstep ");
    ensure!(steps.iter().copied().eq(1..=steps.len()), "steps are lost or repeated: {steps:?}");

    let pause_s = delays.iter().copied().fold(0.0, f64::max);
    Ok(Round { plain_save_s, free_s: report.free_s, pause_s, lost_s: delays.iter().sum() })
}

fn submit<'a>(site: &LabSite, cluster: &'a LinkedCluster, mib: u64) -> Result<LabJob<'a>> {
    let memory = format!("--mem={}", 2 * mib + SPARE_MIB);
    let mut options = vec!["--checkpoint=best,every=1m", &memory, "--cpus-per-task=2"];
    let python = match cluster.plan.kind {
        JobKind::Plain => format!("{:?}", site.site.packages.join("bin/python")),
        JobKind::Sealed => {
            options.push("--constraint=torch");
            "PYTHONPATH=$PYTHONPATH:/offers/torch /usr/bin/python3".to_owned()
        }
    };
    LabJob::submit(cluster, &options, &format!("{python} training/{PROGRAM} {mib}"))
}

/// Waits for a step that the job takes from now on. A sealed job's output arrives with a delay.
fn wait_for_new_step(job: &LabJob) -> Result<()> {
    let since = now();
    job.wait_for_steps(|times| times.last().is_some_and(|time| *time > since))
}

/// Returns by how much each step that ended after `since` exceeded the median of the earlier ones.
fn delays_since(times: &[f64], since: f64) -> Vec<f64> {
    let (earlier, later): (Vec<_>, Vec<_>) = times.windows(2).partition(|step| step[1] <= since);
    let usual = median(earlier.iter().map(|step| step[1] - step[0]));
    later.iter().map(|step| step[1] - step[0] - usual).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_leaves_out_the_usual_step() {
        assert_eq!(delays_since(&[0.0, 1.0, 2.0, 6.0, 7.5], 2.5), [3.0, 0.5]);
    }
}
