//! `cargo xtask vm` installs the package on emulated Debian machines, and follows the manual there.
//!
//! Each scenario has two new machines: `n1` is the controller, and `n2` is a lent machine. A scenario is a series of
//! stages. Each stage builds on the users, jobs and settings that the earlier ones left, so their order matters. This
//! file has the stages of the campus, whose file server is `n1`.

mod lab;
mod mixed;

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use gpun_testkit::shell::is_root;

use super::package;
use crate::context::Context;
use crate::vm::{disk, machine::Machine};

#[derive(Args)]
pub struct Options {
    /// The cargo profile of the package; `release` takes much longer to build
    #[arg(long, default_value = "dev")]
    profile: String,
    /// Run only this scenario
    #[arg(long, value_name = "SCENARIO")]
    only: Option<Scenario>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// A sealed job moves between Debian 12 and Debian 13
    Mixed,
    /// Two Debian 13 machines share users and a file server
    Campus,
    /// Two Debian 13 machines with their own accounts start a cluster, and join another
    Lab,
}

/// Sets a machine up as on a campus. The user alice comes from a database that jobs cannot read, as users from LDAP do.
/// Her home and her lab's folder are closed to others, and come from a file server that squashes root. An automounter
/// manages `/home` and `/data`.
const CAMPUS_SCRIPT: &str = "\
sed -i -E 's/^(passwd|group):.*/& extrausers/' /etc/nsswitch.conf
echo 'alice:x:7001:7001::/home/alice:/bin/bash' > /var/lib/extrausers/passwd
printf 'alice:x:7001:\\nlab:x:7100:alice\\n' > /var/lib/extrausers/group
printf '/home /etc/auto.home\\n/data /etc/auto.home\\n' > /etc/auto.master
echo '* 10.77.0.1:/srv/home/&' > /etc/auto.home
systemctl restart autofs
mkdir /projects
echo '10.77.0.1:/srv/projects /projects nfs _netdev 0 0' >> /etc/fstab
systemctl daemon-reload
mount /projects";

const FILE_SERVER_SCRIPT: &str = "\
mkdir -p /srv/home/public /srv/projects
install -d -o 7001 -g 7001 -m 700 /srv/home/alice
install -d -o 7001 -g 7100 -m 2770 /srv/projects/lab /srv/projects/lab/run
echo automounted > /srv/home/public/data
echo '/srv 10.77.0.0/24(rw,root_squash,no_subtree_check)' > /etc/exports
systemctl restart nfs-server
exportfs -r";

/// Builds `/opt/sh.tar`, a container image that contains only a shell.
const IMAGE_SCRIPT: &str = r#"cd "$(mktemp -d)"; mkdir bin; cp /bin/busybox bin/sh; tar -cf layer.tar bin
printf '{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:%.64s"]}}' "$(sha256sum layer.tar)" > config
config=$(sha256sum config | cut -c-64).json; mv config "$config"
echo '[{"Config":"'"$config"'","RepoTags":["sh:1"],"Layers":["layer.tar"]}]' > manifest.json
tar -cf /opt/sh.tar manifest.json "$config" layer.tar"#;

/// A job script that counts into the file named by its argument until `/opt/stop` exists. It records each of its
/// starts.
const COUNT_SCRIPT: &str = r#"#!/bin/sh
echo start >> "$1.starts"
i=0; until [ -e /opt/stop ]; do echo $((i += 1)); sleep 0.5; done > "$1""#;

/// The files into which alice's script, a step of hers and root's script count. These are the local paths on `n1`,
/// which do not go through NFS.
const COUNT_FILES: [&str; 3] = ["/srv/home/alice/count", "/srv/projects/lab/run/count", "/srv/projects/root/count"];

pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    if !is_root() {
        bail!("making the machines' disk needs root: run this e.g. in `sudo -E bash`");
    }
    // The disks come first, so that a missing tool is reported before the long build.
    let debian_13 = disk::prepare(context, disk::DEBIAN_13)?;
    let runs = |scenario| options.only.is_none_or(|only| only == scenario);
    let debian_12 = runs(Scenario::Mixed).then(|| disk::prepare(context, disk::DEBIAN_12)).transpose()?;
    let packages = package::build(context, &options.profile)?;
    if let Some(debian_12) = &debian_12 {
        let [n1, n2] = boot(context, &debian_13, debian_12)?;
        mixed::run(&n1, &n2, &packages)?;
    }
    if runs(Scenario::Lab) {
        let [n1, n2] = boot(context, &debian_13, &debian_13)?;
        lab::run(&n1, &n2, &packages.debian)?;
    }
    if runs(Scenario::Campus) {
        let [n1, n2] = boot(context, &debian_13, &debian_13)?;
        run_campus(&n1, &n2, &packages.debian, &context.root.join("e2e/programs"))?;
    }
    println!("\nvm: every job was moved, and none lost a line");
    Ok(())
}

/// Boots two new machines.
fn boot(context: &Context, n1_disk: &disk::Disk, n2_disk: &disk::Disk) -> Result<[Machine; 2]> {
    let folder = context.cache.join("vm");
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder)?;
    println!("\n==> two machines boot; their consoles are in {}", folder.display());
    let n1 = Machine::start(n1_disk, &folder, 1)?;
    let n2 = Machine::start(n2_disk, &folder, 2)?;
    n1.wait_for_boot(1)?;
    n2.wait_for_boot(1)?;
    Ok([n1, n2])
}

/// Runs named stages until one fails, and then shows the machines' logs.
fn run_stages(machines: [&Machine; 2], stages: &[(&'static str, &dyn Fn() -> Result<()>)]) -> Result<()> {
    for (name, stage) in stages {
        println!("\n==> {name}");
        if let Err(error) = stage() {
            for machine in machines {
                let _ = machine.run("tail -n 20 /var/lib/gpunion/log/*; journalctl -n 20 -u gpunion");
            }
            return Err(error.context(*name));
        }
    }
    Ok(())
}

fn run_campus(n1: &Machine, n2: &Machine, package: &Path, programs: &Path) -> Result<()> {
    run_stages(
        [n1, n2],
        &[
            ("a campus", &|| set_up_campus(n1, n2)),
            ("the package, and a cluster of two", &|| install_cluster(n1, n2, package)),
            ("what a job finds", &|| check_job_environment(n1)),
            ("a guest is never somebody else", &|| check_uid_conflict(n1, n2)),
            ("real programs move to other libraries", &|| check_move_to_other_libraries(n1, n2, programs)),
            ("the owner needs the memory", &|| check_memory_pressure(n1, n2)),
            ("only an exported folder counts as shared", &|| check_local_folders(n1, n2)),
            ("the owner takes the machine back", &|| check_drain(n1, n2)),
            ("the lent machine reboots", &|| check_reboot(n1, n2)),
            ("the lent machine leaves", &|| check_leave(n1, n2)),
            ("it comes back as a lab that shares nothing", &|| check_apart(n1, n2)),
        ],
    )
}

fn set_up_campus(n1: &Machine, n2: &Machine) -> Result<()> {
    n1.run(FILE_SERVER_SCRIPT)?;
    for machine in [n1, n2] {
        machine.run("grep -x 'pasta (enforce)' /sys/kernel/security/apparmor/profiles")?;
        for script in [
            CAMPUS_SCRIPT,
            IMAGE_SCRIPT,
            &format!("cat > /opt/count <<'END'\n{COUNT_SCRIPT}\nEND\nchmod +x /opt/count"),
        ] {
            machine.run(script)?;
        }
    }
    Ok(())
}

/// Installs the package on both machines, starts a cluster on `n1`, and lets `n2` join it.
fn install_cluster(n1: &Machine, n2: &Machine, package: &Path) -> Result<()> {
    for machine in [n1, n2] {
        install_package(machine, package)?;
    }
    start_controller(n1)?;
    let invitation = n1.run("gpun invite")?;
    n2.run(invitation.lines().find(|line| line.contains("gpun join")).context("there is no invitation")?)?;
    n2.run("systemctl is-enabled gpunion")?;
    Ok(())
}

/// Installs the package, and checks that the machine saves jobs with the package's CRIU although it has another.
fn install_package(machine: &Machine, package: &Path) -> Result<()> {
    machine.put(package, "/var/tmp/gpunion.deb")?;
    let report = machine
        .run("DEBIAN_FRONTEND=noninteractive apt-get -qq install /var/tmp/gpunion.deb > /dev/null; gpun doctor")?;
    ensure!(report.contains("/usr/libexec/gpunion/criu/criu"), "the doctor should have used the package's CRIU");
    Ok(())
}

/// Starts a cluster on `n1` that other machines can join.
fn start_controller(n1: &Machine) -> Result<()> {
    n1.run("gpun up --address 10.77.0.1:6817\nsystemctl enable --now gpunion")?;
    Ok(())
}

/// Returns a script that runs `line` as alice, in her home.
fn as_alice(line: &str) -> String {
    format!("runuser -l alice <<'END'\nset -e\n{line}\nEND")
}

/// Checks that a job on `n2` has its user's groups, name server, limits and automounts, and can start steps.
fn check_job_environment(n1: &Machine) -> Result<()> {
    let script = "id; grep ^nameserver /etc/resolv.conf; ulimit -Hl; cat /data/public/data; \
                  srun -Q --container-image=/opt/sh.tar sh -c \"echo in an image\"; srun -Q --mem=50 echo a later step; \
                  unshare -rmpf --mount-proc sh -c \": < /dev/fuse && echo in namespaces of its own\"";
    let printed = n1.run(&as_alice(&format!("sbatch --quiet --wait -w n2 -o out --wrap '{script}'; cat out")))?;
    let expected = "uid=7001(alice) gid=7001(alice) groups=7001(alice),7100(lab)\nnameserver 127.0.0.53\nunlimited\nautomounted\n\
                 in an image\na later step\nin namespaces of its own\n";
    ensure!(printed.ends_with(expected), "the job should have printed:\n{expected}");
    // `/data/public` stays mounted, so the next moves from n2 also show that an automounted folder does not stop a save.
    Ok(())
}

/// Checks that bob's job does not run on `n2`, where his uid is carol's, and that carol cannot act as bob.
fn check_uid_conflict(n1: &Machine, n2: &Machine) -> Result<()> {
    n1.run("useradd --uid 7002 bob")?;
    n2.run("useradd --uid 7002 carol")?;
    n1.run("cd /tmp; runuser -u bob -- sbatch -w n2 -J bobs -o /dev/null --wrap true")?;
    n1.wait_until("gpun why $(squeue -h -n bobs -o %i) | grep 'belongs to somebody else'")?;
    n1.run("gpun why $(squeue -h -n bobs -o %i); scancel -n bobs")?;
    n2.run("runuser -u carol -- squeue 2>&1 | grep 'is carol on n2'")?;
    Ok(())
}

/// Checks that real programs survive a move between machines whose system files differ. From this stage on, `n2` has a
/// different C library, shells and Python than `n1`, as after an update.
fn check_move_to_other_libraries(n1: &Machine, n2: &Machine, programs: &Path) -> Result<()> {
    n2.run(
        "for file in /usr/lib/*-linux-gnu/libc.so.6 /usr/bin/bash /usr/bin/dash $(readlink -f /usr/bin/python3); do\n\
         cp -p $file $file.new; echo updated >> $file.new; mv $file.new $file; done",
    )?;
    for name in ["real.py", "small.py"] {
        n1.put(&programs.join(name), &format!("/srv/home/alice/{name}"))?;
    }
    n1.run(&as_alice(
        "sbatch --mem=400 --wrap 'for kind in connections address linked deleted; do python3 small.py $kind > $kind 2>&1 & done; wait'\n\
         sbatch --mem=400 -o joblib --wrap 'STEPS=200 python3 real.py parallel'",
    ))?;
    n1.wait_until(
        "cd /srv/home/alice; for file in connections address linked deleted joblib; do grep -q 5 $file; done",
    )?;
    let printed = n1.run("gpun drain --now --grace 5m")?;
    ensure!(!printed.contains("starts again"), "a job could not be saved or restored");
    n1.wait_until("test -z \"$(squeue -h -t PD,CF)\" && grep -q ^result /srv/home/alice/joblib")?;
    n1.run("gpun resume; touch /srv/home/alice/stop")?;
    n1.wait_until("test -z \"$(squeue -h)\"")?;
    let ends = n1.run(
        "cd /srv/home/alice; tail -qn1 connections address linked deleted joblib; cat *.begun; grep -vc ^step joblib",
    )?;
    // The result is 4 * (0 + … + 199) * (0 + … + 2^20 - 1).
    let expected = format!("{}result {}\n....1\n", "whole\n".repeat(4), 4 * 19_900 * ((1_u64 << 39) - (1 << 19)));
    ensure!(ends == expected, "the jobs should have printed:\n{expected}");
    Ok(())
}

/// A Python program that takes a percentage of the machine's memory (first argument), and holds it for a number of
/// seconds (second argument).
const TAKE_MEMORY_SCRIPT: &str = "import os, sys, time
held = b'x' * (os.sysconf('SC_PHYS_PAGES') * 4096 * int(sys.argv[1]) // 100)
os.write(1, b'held\\n')
time.sleep(int(sys.argv[2]))";

/// Checks that a guest's job yields when the owner needs the memory. The job holds 70 % in ten processes. The owner's
/// program then takes 40 %, with the OOM score that a desktop assigns to its programs.
fn check_memory_pressure(n1: &Machine, n2: &Machine) -> Result<()> {
    n2.run(&format!(
        "cat > /opt/take.py <<'END'\n{TAKE_MEMORY_SCRIPT}\nEND\necho 'quiet = \"1s\"' | gpun policy edit -"
    ))?;
    n1.run(&as_alice(
        "sbatch -w n2 --mem=1600 -o held --wrap 'for i in $(seq 10); do python3 /opt/take.py 7 9999 & done; wait'",
    ))?;
    n1.wait_until("test $(grep -c held /srv/home/alice/held) = 10")?;
    n2.run("systemd-inhibit --list | grep 'gpunion.*sleep.*block'; gpun drain; gpun status")?;
    n2.run("systemd-run --quiet --wait --pipe -p OOMScoreAdjust=200 python3 /opt/take.py 40 5")?;
    n1.wait_until("test \"$(squeue -h -o %t)\" = PD")?;
    n1.run("gpun why $(squeue -h -o %i); scancel -u alice")?;
    n2.wait_until("! systemd-inhibit --list | grep gpunion")?;
    n2.run("gpun resume")?;
    Ok(())
}

/// Checks that a job from the file server's own disk runs on `n2` only if its folder is exported.
fn check_local_folders(n1: &Machine, n2: &Machine) -> Result<()> {
    n2.run("ln -s /projects /srv/projects")?;
    n1.run("gpun drain; install -d -o alice /opt/desk")?;
    n1.run(&as_alice(
        "for folder in /opt/desk /srv/projects/lab; do cd $folder; sbatch -o host --wrap hostname; done",
    ))?;
    n1.wait_until("grep -x n2 /srv/projects/lab/host && gpun why $(squeue -h -t PD -o %i) | grep 'local disk'")?;
    n1.run("gpun resume")?;
    n1.wait_until("grep -x n1 /opt/desk/host && test -z \"$(squeue -h)\"")
}

/// Starts the three counting jobs on `n2`, and checks that draining it moves them to `n1`.
fn check_drain(n1: &Machine, n2: &Machine) -> Result<()> {
    // While n1 is drained, the jobs can only start on n2.
    n1.run("gpun drain; install -d -m 777 /srv/projects/root")?;
    n1.run(&as_alice(
        "sbatch --mem=200 /opt/count count\ncd /projects/lab/run; sbatch --mem=200 --wrap 'srun /opt/count count'",
    ))?;
    n1.run("cd /projects/root; sbatch --mem=200 /opt/count count")?;
    wait_until_counting_on(n1, n2)?;
    n1.run("gpun resume")?;
    n2.run("gpun drain --now")?;
    wait_until_counting_on(n1, n1)?;
    n2.run("gpun resume")?;
    Ok(())
}

/// Checks that the counting jobs move to `n1` when `n2` reboots, and that `n2` rejoins by itself.
fn check_reboot(n1: &Machine, n2: &Machine) -> Result<()> {
    move_to_lent(n1, n2)?;
    n2.reboot()?;
    wait_until_counting_on(n1, n1)?;
    n2.wait_for_boot(2)?;
    n1.wait_until("sinfo -h -n n2 -o %T | grep -x idle")?;
    n2.run("gpun status")?;
    Ok(())
}

/// Checks that `gpun leave` moves the counting jobs to `n1` and leaves nothing on `n2`. Then ends the jobs.
fn check_leave(n1: &Machine, n2: &Machine) -> Result<()> {
    move_to_lent(n1, n2)?;
    n2.run("gpun leave")?;
    let left = n2.run(
        "ls -d /var/lib/gpunion /sys/fs/cgroup/gpun_* 2> /dev/null || true; pgrep -l '^gpun' || true\n\
         grep gpunion /proc/mounts /etc/hosts || true; systemctl is-enabled gpunion || true",
    )?;
    ensure!(left == "disabled\n", "gpun leave left something behind");
    wait_until_counting_on(n1, n1)?;
    n1.run("touch /opt/stop")?;
    n1.wait_until("test -z \"$(squeue -h)\"")?;
    n1.run("sacct -D -X -o JobID,User,State,NodeList")?;
    Ok(())
}

/// Lets `n2` join as a lab that shares neither users nor files, and moves a sealed job of bob's from there to `n1`. His
/// uid is carol's on `n2`, and his folder exists only on `n1`.
fn check_apart(n1: &Machine, n2: &Machine) -> Result<()> {
    n2.run(n1.run("gpun invite --apart")?.lines().last().context("there is no invitation")?)?;
    n2.run("echo 'caps = { cpus = 1, memory = \"700M\" }' | gpun policy edit -")?;
    n1.run(
        "install -d -o bob /var/tmp/bobs; cd /var/tmp/bobs; echo data > input\n\
         runuser -u bob -- sbatch --workspace=sync --container-image=/opt/sh.tar --mem=200 -J bobs -o out --wrap \\\n\
         'echo $(id -un) on $SLURMD_NODENAME; until [ -e /tmp/stop ]; do echo $((i += 1)); sleep 0.5; done; cat input > result'",
    )?;
    let output_grows = "cd /var/tmp/bobs; before=$(wc -l < out); sleep 3; test $(wc -l < out) -gt $before";
    n1.wait_until(output_grows)?;
    n2.run("pgrep -f '^/usr/libexec/gpunion/pasta '")?;
    check_helper_limits(n2)?;
    // Remove the AppArmor profile that the job's label names from n1. Debian 12 lacks it too.
    n2.run("grep runc /proc/$(pgrep -f '^/.gpun/init')/attr/current")?;
    n1.run("apparmor_parser --remove /etc/apparmor.d/gpunion-runc")?;
    n2.run("test -z \"$(pgrep -u carol)\"; test ! -e /var/tmp/bobs; gpun drain --now")?;
    n1.wait_until("test \"$(squeue -h -o '%N %t')\" = 'n1 R'")?;
    n1.wait_until(output_grows)?;
    n1.run(
        "cd /var/tmp/bobs; runuser -u bob -- srun --overlap --jobid $(squeue -h -o %i) \\\n\
         sh -c 'nslookup -type=a localhost && : > /tmp/stop'",
    )?;
    n1.wait_until("test -z \"$(squeue -h)$(pgrep pasta)\"")?;
    let printed = n1.run(
        "cd /var/tmp/bobs; grep -v : out | head -n 1; stat -c %U result; cat result; grep -v : out | awk 'NR > 1 && $0 != NR - 1'",
    )?;
    ensure!(
        printed == "bob on n2\nbob\ndata\n",
        "bob's job should have begun on n2, lost no line, and brought its result"
    );
    // The ssh connection that carries these commands counts as a login.
    n2.run("gpun resume; printf 'reclaim = \"login\"\\nquiet = \"1s\"' | gpun policy edit -")?;
    n1.wait_until("sinfo -h -n n2 -o %E | grep -x 'somebody works at it'")?;
    n2.run("gpun status | grep 'root in session'")?;
    // The connection stays open, but without a terminal or activity, so the machine is lent again.
    n1.wait_until("sinfo -h -n n2 -o %T | grep -x idle")?;
    let left =
        n2.run("gpun leave > /dev/null; nft list tables | grep gpunion || true; ls /run | grep gpunion-slot || true")?;
    ensure!(left.is_empty(), "gpun leave left something behind");
    Ok(())
}

/// Checks the limits of a sealed job's helpers. The job has 200 MiB of the 700 that are lent. Its pasta and the
/// uploader of its output share the remaining memory and the lent CPU.
fn check_helper_limits(n2: &Machine) -> Result<()> {
    n2.wait_until("test $(cat /sys/fs/cgroup/gpun_*_n2/helpers/memory.max) = 524288000")?;
    for helper in ["^[/a-z]*pasta", "^/proc/self/exe courier"] {
        n2.run(&format!(
            "pid=$(pgrep -f '{helper}')\ngrep -x '0::/gpun_.*_n2/helpers' /proc/$pid/cgroup\n\
             grep -x 'Cpus_allowed_list:.0' /proc/$pid/status"
        ))?;
    }
    Ok(())
}

fn move_to_lent(n1: &Machine, n2: &Machine) -> Result<()> {
    n1.run("gpun drain --now")?;
    wait_until_counting_on(n1, n2)?;
    n1.run("gpun resume")?;
    Ok(())
}

/// Waits until all counting jobs run on `machine`. Checks that each has its memory limit, started only once and lost no
/// line.
fn wait_until_counting_on(n1: &Machine, machine: &Machine) -> Result<()> {
    let print_limits = "for group in /sys/fs/cgroup/gpun_*/job_*; do grep -q 'populated 1' $group/cgroup.events; cat $group/memory.max; done";
    machine.wait_until("test $(pgrep -cf '^/bin/sh .* count$') = 3")?;
    ensure!(machine.run(print_limits)? == "209715200\n".repeat(COUNT_FILES.len()), "a job is without its memory limit");
    for file in COUNT_FILES {
        n1.wait_until(&format!("before=$(wc -l < {file}); sleep 2; test $(wc -l < {file}) -gt $before"))?;
        n1.run(&format!("test $(cat {file}.starts) = start; awk '$0 != NR {{ exit 1 }} END {{ print NR }}' {file}"))?;
    }
    Ok(())
}
