//! The stages for a lab: its two machines start a cluster, and `n2` then takes its people to a campus and back.
//!
//! Frank on `n1` and Gita on `n2` have the same user id. There is no third machine, so the campus is a second cluster
//! on `n1`, with a virtual node.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::{IMAGE_SCRIPT, install_package, run_stages};
use crate::vm::machine::Machine;

const SEALED: &str = "--workspace=sync --container-image=/opt/sh.tar";
const CAMPUS: &str = "export GPUN_DIR=/var/lib/campus";

pub(super) fn run(n1: &Machine, n2: &Machine, package: &Path) -> Result<()> {
    run_stages(
        [n1, n2],
        &[
            ("one command on each machine", &|| start_lab(n1, n2, package)),
            ("a drain moves a job from a desk", &|| check_move(n1, n2)),
            ("a desk joins a campus, and borrows", &|| check_campus(n1, n2)),
            ("it returns to its lab", &|| check_return(n2)),
            ("the lab's first machine joins last", &|| check_first_machine(n1, n2)),
        ],
    )
}

/// Returns a script that runs `line` in the user's project folder.
fn as_user(user: &str, line: &str) -> String {
    format!("runuser -l {user} <<'END'\nset -e; mkdir -p project; cd project\n{line}\nEND")
}

fn last_line(printed: &str) -> Result<&str> {
    printed.lines().rfind(|line| line.starts_with("  gpun ")).context("no command was printed")
}

/// Checks that a job runs at the user's desk with her account, and returns the name that she has in the cluster.
fn check_in_place(desk: &Machine, user: &str) -> Result<String> {
    let line = "sbatch -Q --wait --mem=100 -o out --wrap 'id -un; squeue -h -j $SLURM_JOB_ID -o %u'; cat out";
    let printed = desk.run(&as_user(user, line))?;
    let name = printed.strip_prefix(&format!("{user}\n"));
    Ok(name.context("the job should have run in place")?.trim().to_owned())
}

fn start_lab(n1: &Machine, n2: &Machine, package: &Path) -> Result<()> {
    for (machine, user) in [(n1, "frank"), (n2, "gita")] {
        install_package(machine, package)?;
        machine.run(&format!("useradd -m -s /bin/bash -u 1010 {user}\n{IMAGE_SCRIPT}"))?;
    }
    n2.run(last_line(&n1.run("gpun up --lab vision --address 10.77.0.1")?)?)?;
    for (machine, user) in [(n1, "frank"), (n2, "gita")] {
        machine.run("systemctl is-enabled gpunion; systemctl is-active gpunion")?;
        ensure!(check_in_place(machine, user)? == user, "{user} should have kept that name");
    }
    Ok(())
}

fn check_move(n1: &Machine, n2: &Machine) -> Result<()> {
    let script =
        "trap \"stop=1\" USR1; until [ $stop ]; do echo $((i += 1)); sleep 0.5; done; cat ../set/file > result";
    let submit = format!("sbatch {SEALED} --data=../set --mem=200 -o count --wrap '{script}'");
    n2.run(&as_user("gita", &format!("mkdir ../set; echo data > ../set/file; {submit}")))?;
    n2.wait_until("grep -qx 3 /home/gita/project/count")?;
    n1.run("test \"$(squeue -h -o %N)\" = n2")?;
    n2.run("gpun drain --now")?;
    n1.wait_until("test \"$(squeue -h -o '%N %t')\" = 'n1 R'")?;
    n1.wait_until("scancel -b -s USR1 -u gita; test -z \"$(squeue -h)\"")?;
    let printed =
        n2.run("gpun resume > /dev/null; cd /home/gita/project; grep -v : count | awk '$0 != NR'; cat result")?;
    ensure!(printed.ends_with("data\n") && printed.lines().count() == 1, "the job should have lost no line");
    Ok(())
}

fn invite(n1: &Machine) -> Result<String> {
    Ok(last_line(&n1.run(&format!("{CAMPUS}; gpun invite --lab vision --coordinator prof"))?)?.to_owned())
}

fn check_campus(n1: &Machine, n2: &Machine) -> Result<()> {
    n1.run(&format!(
        "useradd prof; useradd gpatel; {CAMPUS}; gpun up --nodes 1 --cpus 1 --mem 500 --address 10.77.0.1:7900"
    ))?;
    n2.run(&invite(n1)?)?;
    n2.reboot()?;
    n2.wait_until("sinfo -h -n n2 -o %T | grep -x idle")?;
    ensure!(check_in_place(n2, "gita")? == "gita@vision", "gita should have come along");
    let code = n2.run(&as_user("gita", "gpun signin"))?;
    n1.run(&format!("{CAMPUS}; runuser -u gpatel -- {}", last_line(&code)?))?;
    let borrow = format!(
        "sbatch -Q --wait {SEALED} -x n2 --mem=100 --wrap 'echo $SLURM_CLUSTER_NAME $SLURMD_NODENAME > result'"
    );
    ensure!(
        n2.run(&as_user("gita", &format!("{borrow}; cat result")))?.ends_with("gpunion n1\n"),
        "she should have borrowed"
    );
    Ok(())
}

fn check_return(n2: &Machine) -> Result<()> {
    n2.run("gpun leave; systemctl is-enabled gpunion")?;
    n2.wait_until("sinfo -h -n n2 -o %T | grep -x idle")?;
    ensure!(check_in_place(n2, "gita")? == "gita", "gita should have her name in the lab again");
    Ok(())
}

fn check_first_machine(n1: &Machine, n2: &Machine) -> Result<()> {
    let join = invite(n1)?;
    n2.run(&join)?;
    // The campus's virtual node has this machine's name.
    n1.run(&format!("{join} --name ws1; systemctl is-active gpunion"))?;
    ensure!(check_in_place(n1, "frank")? == "frank@vision", "frank should have come along");
    n1.run("gpun leave; systemctl is-active gpunion")?;
    ensure!(check_in_place(n1, "frank")? == "frank", "the lab's own cluster should run again");
    Ok(())
}
