//! Runs DeepSpeed's launcher, which starts its ranks through pdsh and `ssh`. The labs have no SSH server and no keys.

use std::fs;

use anyhow::{Result, ensure};
use gpun_testkit::processes;
use xtask::commands::setup;

use super::super::linked_cluster::LinkedCluster;
use super::super::machine::Machine;
use super::LabSite;
use super::job::LabJob;

const PROGRAM: &str = "launched_ranks.py";

/// Runs one job to its end, cancels a second, and drains the second node of a third.
pub(super) fn check(site: &LabSite, cluster: &LinkedCluster) -> Result<String> {
    setup::install_pdsh()?;
    fs::copy(site.repository.join("e2e/programs").join(PROGRAM), cluster.work_folder().join(PROGRAM))?;
    start_ranks(site, cluster, "")?.finish()?;

    let labs = &cluster.network.labs;
    let job = start_ranks(site, cluster, "--stay")?;
    ensure!(labs.iter().all(has_rank), "a lab has no rank");
    cluster.run_at_home(&["scancel", &job.id])?;
    cluster.wait_until_labs_are_idle()?;
    ensure!(!labs.iter().any(has_rank), "a rank has outlived scancel");

    let job = start_ranks(site, cluster, "--stay")?;
    let lab = cluster.other_lab(job.first_lab()?);
    let drain = cluster.drain(lab)?;
    ensure!(!has_rank(lab), "a rank has outlived the drain");
    ensure!(drain.printed.contains(&format!("Job {} ", job.id)), "the owner reads: {}", drain.printed);
    Ok(format!("two ranks meet; none outlives `scancel` or a drain; free after {:.1} s", drain.free_s))
}

/// Submits a job, and waits until its two ranks have found each other.
fn start_ranks<'a>(site: &LabSite, cluster: &'a LinkedCluster<'a>, arguments: &str) -> Result<LabJob<'a>> {
    // The labs' names lead to loopback, so Gloo has to be told the interface.
    let script = format!(
        "export PATH={}/bin:$PATH HOME=$PWD DS_ACCELERATOR=cpu
         printf '%s\\n' HOME=$HOME DS_ACCELERATOR=cpu GLOO_SOCKET_IFNAME=eth0 > .deepspeed_env
         scontrol show hostnames | sed 's/$/ slots=1/' > hostfile
         deepspeed --hostfile hostfile {PROGRAM} {arguments}
         echo result 0",
        site.site.packages.display()
    );
    let job = LabJob::submit(cluster, &["--nodes=2", "--mem=3G"], &script)?;
    let hosts = format!(" of lab1:{0} lab2:{0}\n", job.id);
    job.wait_for_steps(|_| job.output().matches(&hosts).count() == 2)?;
    Ok(job)
}

fn has_rank(lab: &Machine) -> bool {
    lab.pids().into_iter().any(|pid| processes::command_line(pid).iter().any(|word| word == PROGRAM))
}
