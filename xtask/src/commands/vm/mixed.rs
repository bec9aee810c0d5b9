//! The stages for unlike systems: `n1` is a Debian 13, and `n2` a Debian 12 that shares nothing with it.
//!
//! They differ in kernel, glibc and their own runc and CRIU, and only on Debian 13 do jobs have an AppArmor label.

use anyhow::{Context as _, Result, ensure};

use super::{IMAGE_SCRIPT, install_package, run_stages, start_controller};
use crate::commands::package::Packages;
use crate::vm::machine::Machine;

/// Prints the AppArmor label of process 1 of the machine's only job.
const PRINT_LABEL: &str = "cat /proc/$(pgrep -f '^/.gpun/init')/attr/current";

pub(super) fn run(n1: &Machine, n2: &Machine, packages: &Packages) -> Result<()> {
    run_stages(
        [n1, n2],
        &[
            ("the package on Debian 13 and 12", &|| install_cluster(n1, n2, packages)),
            ("a sealed job moves from Debian 12 to 13 and back", &|| check_moves(n1, n2)),
            ("the tarball", &|| check_tarball(n2, packages)),
        ],
    )
}

/// Installs the package. `n2` then loses its pasta, which Ubuntu 22.04 does not have either, and joins.
fn install_cluster(n1: &Machine, n2: &Machine, packages: &Packages) -> Result<()> {
    for machine in [n1, n2] {
        install_package(machine, &packages.debian)?;
    }
    n2.run("dpkg --purge passt > /dev/null; gpun doctor")?;
    n1.run("echo 'NO_PROXY=\"from the file\"' > /etc/default/gpunion")?;
    start_controller(n1)?;
    // A shell started this controller, not the service.
    n1.run("grep -qzx 'NO_PROXY=from the file' /proc/$(pgrep -ox gpunctld)/environ")?;
    n2.run(n1.run("gpun invite --apart")?.lines().last().context("there is no invitation")?)?;
    Ok(())
}

/// Checks that a sealed job continues on the other system, in both directions, and loses no line. It has a file of a
/// data folder open, and one of a scratch folder.
fn check_moves(n1: &Machine, n2: &Machine) -> Result<()> {
    n1.run(IMAGE_SCRIPT)?;
    // While n1 is drained, the job can only start on n2.
    n1.run(
        "gpun drain; useradd bob; install -d -o bob /var/tmp/bobs; cd /var/tmp/bobs\n\
         mkdir ../set ../hub; echo data > ../set/file; echo old > ../hub/file\n\
         runuser -u bob -- sbatch --workspace=sync --container-image=/opt/sh.tar --mem=200 -o out \\\n\
         --data=../set --data=../hub:scratch --wrap 'exec 3< ../set/file 4>> ../hub/file; echo began on $SLURMD_NODENAME\n\
         until [ -e /tmp/stop ]; do echo $((i += 1)); sleep 0.5; done; echo new >&4; cat - ../hub/file <&3 > result'",
    )?;
    wait_until_counting_on(n1, n2)?;
    n2.run("pgrep -f '^/usr/libexec/gpunion/pasta '")?;
    move_job(n1, n2, n1)?;
    ensure!(n1.run(PRINT_LABEL)?.starts_with("gpunion-runc"), "the job should have the label of n1's runc");
    move_job(n1, n1, n2)?;
    ensure!(n2.run(PRINT_LABEL)? == "unconfined\n", "the job should have lost its label");
    n1.run(
        "cd /var/tmp/bobs; runuser -u bob -- srun --overlap --jobid $(squeue -h -o %i) \\\n\
         sh -c 'nslookup -type=a localhost && : > /tmp/stop'",
    )?;
    n1.wait_until("test -z \"$(squeue -h)\"")?;
    let printed =
        n1.run("cd /var/tmp/bobs; grep -v : out | head -n 1; grep -v : out | awk 'NR > 1 && $0 != NR - 1'")?;
    ensure!(printed == "began on n2\n", "the job should have begun once, on n2, and lost no line");
    let result = n1.run("cat /var/tmp/bobs/result /var/tmp/hub/file")?;
    ensure!(result == "data\nold\nnew\nold\n", "the job should have kept its files open, and changed none at home");
    Ok(())
}

fn move_job(n1: &Machine, from: &Machine, to: &Machine) -> Result<()> {
    to.run("gpun resume")?;
    from.run("gpun drain --now")?;
    wait_until_counting_on(n1, to)
}

fn wait_until_counting_on(n1: &Machine, machine: &Machine) -> Result<()> {
    n1.wait_until(&format!("test \"$(squeue -h -o '%N %t')\" = '{} R'", machine.name))?;
    machine.wait_until(PRINT_LABEL)?;
    n1.wait_until("cd /var/tmp/bobs; before=$(wc -l < out); sleep 3; test $(wc -l < out) -gt $before")
}

/// Checks that the tarball takes the place of the Debian package, and that it can be installed again and removed.
fn check_tarball(n2: &Machine, packages: &Packages) -> Result<()> {
    n2.run("gpun leave; dpkg --purge gpunion > /dev/null; rm /var/tmp/gpunion.deb")?;
    n2.put(&packages.tarball, "/var/tmp/gpunion.tar")?;
    n2.run("cd /var/tmp; tar -xf gpunion.tar; cd gpunion-*/; ./install; ./install; gpun doctor")?;
    n2.run("sbatch --version | grep gpunion; cd /var/tmp/gpunion-*/; ./install --remove")?;
    n2.run("test ! -e /usr/lib/gpunion; test ! -e /usr/libexec/gpunion; test ! -L /usr/bin/sbatch")?;
    Ok(())
}
