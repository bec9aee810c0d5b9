//! A real Slurm owns a machine with two GPUs, and lends what it leaves idle to three sealed jobs.
//!
//! Fifty Slurm jobs come and go, while the machine's daemon is killed once and an administrator drains once. Each Slurm
//! job watches its GPUs for guests' processes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::wait::wait_until;
use gpun_testkit::{processes, shell};
use xtask::clients;
use xtask::context::Context;

use super::gpu_cluster::{GpuCluster, LabMachine, driver_root, remove_earlier_run};
use super::sealed_job::SealedJob;
use super::{USER, make_python_image};

pub(super) const DESCRIPTION: &str = "Slurm as the owner";

const ROUNDS: usize = 10;
const KILL_ROUND: usize = 3;
const DRAIN_ROUND: usize = 6;

/// The jobs of a round, each with its tenths of a second. Each round begins with another one.
const SLURM_JOBS: [(&str, u32); 5] = [
    ("--gres=gpu:2 --mem=500", 10),
    ("--gres=gpu:1 --mem=500", 25),
    ("--cpus-per-task=1 --mem=100", 5),
    ("--gres=gpu:1 --cpus-per-task=2 --mem=2000", 15),
    ("--exclusive --mem=0", 5),
];

/// Runs the scenario in a cluster of its own. All its files are in `dir`, which is emptied first.
pub(super) fn run(context: &Context, gpun: &Path, dir: &Path) -> Result<()> {
    println!("\n==> {DESCRIPTION}");
    clients::prepare(context)?;
    remove_earlier_run(gpun, dir)?;
    let cluster = GpuCluster::with_two_gpus(gpun, dir, &context.root.join("e2e/gpu"))?;
    let (image_root, image, project) = (dir.join("image-root"), dir.join("python.tar"), dir.join("project"));
    cluster.copy_world_into(&image_root)?;
    make_python_image(&image, Some(&image_root))?;
    fs::create_dir(&project)?;
    fs::copy(cluster.world()?.join("program"), project.join("guest"))?;
    chown(&project, Some(USER), Some(USER))?;

    let result = cluster.run(|| {
        let slurm = Slurm::start(&context.root, &dir.join("slurm"), &cluster)?;
        let guests: Vec<SealedJob> = (0..3).map(|_| submit_guest(&cluster, &project, &image)).collect::<Result<_>>()?;
        let drain_ms = play_rounds(&slurm, &cluster.labs[0])?;
        slurm.check_jobs()?;
        guests.iter().try_for_each(|guest| check_guest(&cluster, guest))?;
        cluster.check_driver_calls()?;
        slurm.report_delays(drain_ms)
    });
    result.with_context(|| format!("not all holds; Slurm's and the guests' files are in {}", dir.display()))
}

fn submit_guest<'a>(cluster: &'a GpuCluster, project: &Path, image: &Path) -> Result<SealedJob<'a>> {
    let mut sbatch =
        cluster.home.command(&["sbatch", "--parsable", "--gres=gpu:1", "--mem=500", "--workspace=sync"])?;
    sbatch.arg("--container-image").arg(image).arg("--wrap=./guest 16");
    SealedJob::submit(&cluster.home, sbatch.current_dir(project).uid(USER).gid(USER).env_remove("HOME"))
}

/// Returns the milliseconds that the guests' dumps take without Slurm.
fn play_rounds(slurm: &Slurm, lab: &LabMachine) -> Result<u128> {
    let mut drain_ms = 0;
    for round in 0..ROUNDS {
        wait_until("a guest uses what Slurm leaves idle", || Ok(slurm.has_guests()?.then_some(())))?;
        println!("==> round {} of {ROUNDS}", round + 1);
        if round == KILL_ROUND {
            processes::kill(&[lab.daemon_pid()?]);
        }
        if round == DRAIN_ROUND {
            let started = Instant::now();
            lab.cluster.run_gpun(&["take", "true"])?;
            drain_ms = started.elapsed().as_millis();
            lab.cluster.run_gpun(&["drain", "--now", "--reason=fan broken"])?;
        }
        for (options, tenths) in SLURM_JOBS.iter().cycle().skip(round).take(SLURM_JOBS.len()) {
            slurm.run(&format!("sbatch --output=out/%j {options} job \"$PWD\" {tenths}"))?;
        }
        wait_until("Slurm's jobs end", || Ok(slurm.run("squeue --noheader")?.is_empty().then_some(())))?;
        if round == DRAIN_ROUND {
            let status = lab.cluster.run_gpun(&["status"])?;
            ensure!(status.contains("fan broken") && !slurm.has_guests()?, "an epilog has ended the drain:\n{status}");
            lab.lend()?;
        }
    }
    Ok(drain_ms)
}

/// Ends a guest, and checks that it has printed each step once.
fn check_guest(cluster: &GpuCluster, guest: &SealedJob) -> Result<()> {
    let state = || cluster.home.run_gpun(&["squeue", "--noheader", "--format=%T", "--jobs", &guest.id]);
    wait_until(&format!("job {} runs", guest.id), || Ok((state()?.trim() == "RUNNING").then_some(())))?;
    cluster.home.run_gpun(&["scancel", &guest.id])?;
    wait_until(&format!("job {} ends", guest.id), || Ok(guest.has_ended()?.then_some(())))?;
    let output = guest.output();
    let steps: Vec<u32> =
        output.lines().filter_map(|line| line.strip_prefix("step ")?.split(' ').next()?.parse().ok()).collect();
    let is_whole = !steps.is_empty() && steps.iter().copied().eq(1..=steps.len() as u32);
    ensure!(is_whole && !output.contains("starts again"), "job {} has lost work", guest.id);
    Ok(())
}

/// A Slurm whose programs, settings and logs are in one folder. It stops when this is dropped.
struct Slurm(PathBuf);

impl Slurm {
    /// Starts a Slurm that owns the first lab's machine.
    fn start(repository: &Path, folder: &Path, cluster: &GpuCluster) -> Result<Self> {
        shell::run(Command::new(repository.join("e2e/programs/slurm-owner/prepare")).arg(folder))?;
        let lab = &cluster.labs[0];
        let mut environment = File::options().append(true).open(folder.join("environment"))?;
        writeln!(environment, "export GPUN={:?} GPUN_DIR={:?}", lab.cluster.gpun, lab.cluster.dir)?;
        writeln!(environment, "export MACHINE_INI={:?}", driver_root(cluster.world()?, lab.name).join("machine.ini"))?;

        let slurm = Self(folder.to_owned());
        slurm.run(
            "munged --force --socket=$PWD/munge.socket --key-file=$PWD/munge.key --pid-file=$PWD/munged.pid \
             --log-file=$PWD/munged.log --seed-file=$PWD/munged.seed && slurmctld && \
             slurmd -N centre1 -d $PWD/root/usr/sbin/slurmstepd",
        )?;
        wait_until("Slurm's node is up", || Ok(slurm.node_state().is_ok_and(|state| state == "idle").then_some(())))?;
        Ok(slurm)
    }

    fn run(&self, line: &str) -> Result<String> {
        shell::read(shell::command("sh").args(["-c", &format!(". ./environment && {line}")]).current_dir(&self.0))
    }

    fn node_state(&self) -> Result<String> {
        Ok(self.run("sinfo --noheader --format=%T")?.trim().to_owned())
    }

    fn has_guests(&self) -> Result<bool> {
        Ok(!self.run("./guests-on 0 1")?.is_empty())
    }

    fn check_jobs(&self) -> Result<()> {
        let records = fs::read_to_string(self.0.join("completed"))?;
        let (completed, others): (Vec<&str>, Vec<&str>) =
            records.lines().partition(|job| job.contains("JobState=COMPLETED"));
        ensure!(others.is_empty(), "Slurm's jobs have failed, or found a guest on their GPU:\n{}", others.join("\n"));
        ensure!(completed.len() == ROUNDS * SLURM_JOBS.len(), "only {} of Slurm's jobs have run", completed.len());
        ensure!(self.node_state()? == "idle", "Slurm's node is not idle:\n{}", self.run("sinfo -R")?);
        Ok(())
    }

    fn report_delays(&self, drain_ms: u128) -> Result<()> {
        let prologs = fs::read_to_string(self.0.join("prologs"))?;
        let parse =
            |line: &str| line.split_once(' ').and_then(|(moved, ms)| Some((moved.parse().ok()?, ms.parse().ok()?)));
        let prologs: Vec<(i32, u32)> = prologs.lines().filter_map(parse).collect();
        println!("\n| Slurm's job | jobs | median delay | longest |\n| --- | --- | --- | --- |");
        for (kind, moves_guests) in [("has no guest in its way", false), ("waits for guests", true)] {
            let mut delays: Vec<u32> =
                prologs.iter().filter(|(moved, _)| (*moved > 0) == moves_guests).map(|(_, ms)| *ms).collect();
            delays.sort_unstable();
            let longest = delays.last().with_context(|| format!("no job {kind}"))?;
            println!("| {kind} | {} | {} ms | {longest} ms |", delays.len(), delays[delays.len() / 2]);
        }
        println!(
            "\nThe guests' dumps alone took {drain_ms} ms. No GPU had both kinds of job, and no guest lost a step."
        );
        Ok(())
    }
}

impl Drop for Slurm {
    fn drop(&mut self) {
        if let Err(error) = self.run("scancel --user=root; kill $(cat slurmd.pid slurmctld.pid munged.pid)") {
            eprintln!("cannot stop Slurm: {error:#}");
        }
    }
}
