//! Runs a cluster on this machine whose GPUs belong to labs. Each lab joins with `gpun invite --apart`, and has a
//! disk and a daemon of its own.
//!
//! The GPUs are the test doubles of `e2e/gpu/`. Their *world* is the folder that describes the hardware.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::disk::{FileSystem, OwnDisk, remove_with_disks};
use gpun_testkit::wait::wait_until;
use gpun_testkit::{Cluster, processes, shell};

use super::linked_cluster::stop_leftover_cluster;
use super::{LAB_FILE_SYSTEMS, USER};

const LAB_NAMES: [&str; 3] = ["lab1", "lab2", "lab3"];

/// The hardware of a lab.
#[derive(Clone, Copy)]
struct Hardware {
    gpus: usize,
    model: &'static str,
    device_id: u32,
    driver: &'static str,
    /// The flags of its `/proc/cpuinfo`. `None` means those of this machine.
    processor: Option<&'static str>,
}

const ONE_A100: Hardware =
    Hardware { gpus: 1, model: "A100", device_id: 0x20B2_10DE, driver: "595.45.04", processor: None };

const UNLIKE_HARDWARE: [Hardware; 3] = [
    Hardware { gpus: 4, processor: Some("avx avx2 sse4a"), ..ONE_A100 },
    Hardware {
        gpus: 4,
        model: "RTX 4090",
        device_id: 0x2684_10DE,
        driver: "590.48.01",
        processor: Some("avx avx2 avx_vnni"),
    },
    Hardware {
        gpus: 4,
        model: "RTX A5000",
        device_id: 0x2231_10DE,
        driver: "580.95.05",
        processor: Some("avx avx2 avx512f"),
    },
];

/// Runs its arguments with another `/proc/cpuinfo`, which is `$0`. A container may mount `/proc` only if some mount shows all of it.
const WITH_CPUINFO: &str = r#"mount --mkdir --bind /proc "$0.proc" && mount --bind "$0" /proc/cpuinfo && exec "$@""#;

/// The node `home` has no GPU, so it only delivers results. A lost node is noticed after 30 s instead of five minutes.
const HOME_SETTINGS: &str = "[cluster]\nnode_down_s = 30\n\n[[node]]\nname = \"home\"\ncpus = 1\nmem = 1000\n";

pub(super) struct GpuCluster {
    /// The machine of the controller and the depot, on which users submit.
    pub home: Cluster,
    pub labs: Vec<LabMachine>,
    /// `None` means that the labs have no GPUs.
    world: Option<PathBuf>,
}

/// A lent machine.
pub(super) struct LabMachine {
    pub name: &'static str,
    pub cluster: Cluster,
    hardware: Hardware,
}

impl GpuCluster {
    /// Returns a cluster of two labs with equal GPUs, whose doubles are built in `dir` from their sources in `doubles`. No
    /// daemon runs yet.
    pub(super) fn prepare(gpun: &Path, dir: &Path, doubles: &Path) -> Result<Self> {
        Self::without_gpus(gpun, dir).with_world(dir, doubles)
    }

    /// Works like [`Self::prepare`] for labs with two GPUs each.
    pub(super) fn with_two_gpus(gpun: &Path, dir: &Path, doubles: &Path) -> Result<Self> {
        Self::of_labs(gpun, dir, &[Hardware { gpus: 2, ..ONE_A100 }; 2]).with_world(dir, doubles)
    }

    /// Works like [`Self::prepare`] for three labs that differ in processor, GPU model and driver.
    pub(super) fn unlike(gpun: &Path, dir: &Path, doubles: &Path) -> Result<Self> {
        Self::of_labs(gpun, dir, &UNLIKE_HARDWARE).with_world(dir, doubles)
    }

    /// Returns a cluster whose labs have room for several jobs that need only CPUs. No daemon runs yet.
    pub(super) fn without_gpus(gpun: &Path, dir: &Path) -> Self {
        Self::of_labs(gpun, dir, &[ONE_A100; 2])
    }

    fn of_labs(gpun: &Path, dir: &Path, hardware: &[Hardware]) -> Self {
        let cluster = |name| Cluster { gpun: gpun.to_owned(), dir: dir.join(name) };
        let labs = LAB_NAMES.into_iter().zip(hardware);
        let labs = labs.map(|(name, &hardware)| LabMachine { name, cluster: cluster(name), hardware }).collect();
        Self { home: cluster("home"), labs, world: None }
    }

    fn with_world(self, dir: &Path, doubles: &Path) -> Result<Self> {
        let world = dir.join("world");
        fs::create_dir_all(&world)?;
        shell::run(Command::new(doubles.join("build")).arg(&world))?;
        for (number, lab) in self.labs.iter().enumerate() {
            install_driver(&world, lab, number * lab.hardware.gpus)?;
        }
        Ok(Self { world: Some(world), ..self })
    }

    /// Has a lab offer folders under these names, and waits until the controller knows.
    pub(super) fn offer(&self, lab: &LabMachine, folders: &[(&str, &Path)]) -> Result<()> {
        let policy = lab.cluster.dir.with_extension("policy");
        let offers: Vec<String> = folders.iter().map(|(name, folder)| format!("{name} = {folder:?}")).collect();
        fs::write(&policy, format!("offer = {{ {} }}\n", offers.join(", ")))?;
        shell::read(lab.cluster.command(&["gpun", "policy", "edit", "-"])?.stdin(File::open(policy)?))?;
        wait_until(&format!("{} offers its folders", lab.name), || {
            let features = self.home.run_gpun(&["sinfo", "-h", "-n", lab.name, "-o", "%f"])?;
            Ok(folders.iter().all(|(name, _)| features.contains(name)).then_some(()))
        })
    }

    pub(super) fn world(&self) -> Result<&Path> {
        self.world.as_deref().context("the labs have no GPUs")
    }

    /// Copies the hardware's description into an image's root, because a sealed job cannot see the world itself. The
    /// job's GPU memory is then a file of its container, and the node's NVML does not list it.
    pub(super) fn copy_world_into(&self, image_root: &Path) -> Result<()> {
        let copy = image_root.join(self.world()?.strip_prefix("/")?);
        for &LabMachine { name, .. } in &self.labs {
            fs::create_dir_all(driver_root(&copy, name))?;
            fs::copy(
                driver_root(self.world()?, name).join("machine.ini"),
                driver_root(&copy, name).join("machine.ini"),
            )?;
        }
        fs::create_dir(copy.join("gpus"))?;
        Ok(fs::set_permissions(copy.join("gpus"), Permissions::from_mode(0o777))?)
    }

    /// Gives each machine a disk, starts the daemons, and calls `scenario`. Afterwards only the logs are left, in
    /// `MACHINE.logs`.
    pub(super) fn run(&self, scenario: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut disks = vec![OwnDisk::mount(&self.home.dir, FileSystem::Ext4)?];
        for (lab, file_system) in self.labs.iter().zip(LAB_FILE_SYSTEMS.into_iter().cycle()) {
            disks.push(OwnDisk::mount(&lab.cluster.dir, file_system)?);
        }
        let result = self.start().and_then(|()| scenario());
        let stopped = self.stop();
        drop(disks);
        result.and(stopped)
    }

    fn start(&self) -> Result<()> {
        fs::write(self.home.dir.join("gpunion.toml"), HOME_SETTINGS)?;
        fs::write(self.home.dir.join("gpund.toml"), "find_gpus = false\n")?;
        self.home.run_gpun(&["up"])?;
        for lab in &self.labs {
            println!("==> {} joins", lab.name);
            let printed = self.home.run_gpun(&["invite", "--apart"])?;
            let invitation = printed.split_whitespace().last().context("gpun invite printed nothing")?;
            match &self.world {
                Some(world) => lab.join_with_gpu(invitation, world)?,
                None => lab.join(invitation, "find_gpus = false\n", &["--cpus", "8", "--mem", "12000"])?,
            }
        }
        Ok(())
    }

    /// Stops all daemons, and keeps their logs. It also works after a failed start.
    fn stop(&self) -> Result<()> {
        // A lab that leaves would save the jobs that still run after a failure.
        let mut result = self.home.run_gpun(&["scancel", &format!("--user={USER}")]).map(drop);
        for lab in &self.labs {
            result = result.and(lab.leave());
        }
        result.and(self.home.down()).and(keep_logs(&self.home))
    }

    /// Returns the lab on which a job runs.
    pub(super) fn lab_of(&self, job_id: &str) -> Result<&LabMachine> {
        let node = self.home.run_gpun(&["squeue", "--noheader", "--format=%N", "--jobs", job_id])?;
        let lab = self.labs.iter().find(|lab| lab.name == node.trim());
        lab.with_context(|| format!("job {job_id} runs on no lab's machine: squeue printed {node:?}"))
    }

    /// Fails if the doubles have noticed a wrong use of the driver.
    pub(super) fn check_driver_calls(&self) -> Result<()> {
        let violations = fs::read_to_string(self.world()?.join("violations")).unwrap_or_default();
        ensure!(violations.is_empty(), "the GPU driver was called wrongly:\n{violations}");
        Ok(())
    }
}

impl LabMachine {
    fn join(&self, invitation: &str, settings: &str, size: &[&str]) -> Result<()> {
        fs::write(self.cluster.dir.join("gpund.toml"), settings)?;
        self.cluster.run_gpun(&[&["join", invitation, "--name", self.name], size].concat())?;
        Ok(())
    }

    /// Joins, and passes `gpun doctor --gpu`.
    fn join_with_gpu(&self, invitation: &str, world: &Path) -> Result<()> {
        // The job of `gpun doctor --gpu` is not sealed, and uses the world itself.
        let memory = (self.hardware.gpus * 4000).to_string();
        self.join(
            invitation,
            &format!("writable = [{world:?}]\ntest_gpus = false\n"),
            &["--cpus", "4", "--mem", &memory],
        )?;

        // `gpun join` has no option for the driver's root. The file that it writes ends with the node's table.
        let mut settings = File::options().append(true).open(self.cluster.dir.join("gpunion.toml"))?;
        writeln!(settings, "driver_root = {:?}", driver_root(world, self.name))?;
        self.cluster.run_gpun(&["down"])?;
        self.power_on()?;
        shell::run(self.cluster.command(&["gpun", "doctor", "--gpu"])?.current_dir("/"))
    }

    fn leave(&self) -> Result<()> {
        if !self.cluster.dir.join("log").exists() {
            return Ok(());
        }
        let kept = keep_logs(&self.cluster);
        self.cluster.run_gpun(&["leave", "--force"]).and(kept)
    }

    /// Takes the machine back, and lends it again once its job has left.
    pub(super) fn drain(&self) -> Result<()> {
        self.take_back()?;
        self.lend()
    }

    /// Drains the machine as its owner does, and waits until its jobs have left.
    pub(super) fn take_back(&self) -> Result<()> {
        print!("{}", self.cluster.run_gpun(&["drain", "--now"])?);
        Ok(())
    }

    /// Works like [`Self::take_back`], without the owner's messages.
    pub(super) fn take_back_quietly(&self) -> Result<()> {
        self.cluster.run_gpun(&["drain", "--now"]).map(drop)
    }

    pub(super) fn lend(&self) -> Result<()> {
        self.cluster.run_gpun(&["resume"])?;
        Ok(())
    }

    pub(super) fn daemon_pid(&self) -> Result<u32> {
        Ok(fs::read_to_string(self.cluster.dir.join(format!("run/gpund-{}.pid", self.name)))?.trim().parse()?)
    }

    /// Kills the daemon, the supervisors and the jobs at once.
    pub(super) fn power_off(&self) -> Result<()> {
        let daemon = self.daemon_pid()?;
        // The daemon is killed first, so that it cannot report the end of its jobs.
        let mut pids = vec![daemon];
        pids.extend(processes::descendants(daemon));
        processes::kill(&pids);
        Ok(())
    }

    pub(super) fn power_on(&self) -> Result<()> {
        let Some(flags) = self.hardware.processor else { return self.cluster.run_gpun(&["up"]).map(drop) };
        let cpuinfo = self.cluster.dir.with_extension("cpuinfo");
        fs::write(&cpuinfo, format!("model name : processor of {}\nflags : {flags}\n", self.name))?;
        let mut up = shell::command("unshare");
        up.args(["--mount", "sh", "-c", WITH_CPUINFO]).arg(cpuinfo).arg(&self.cluster.gpun).arg("up");
        shell::output(up.env("GPUN_DIR", &self.cluster.dir)).map(drop)
    }
}

/// Copies a machine's logs from its disk to the host's.
fn keep_logs(machine: &Cluster) -> Result<()> {
    shell::run(Command::new("cp").arg("-R").arg(machine.dir.join("log")).arg(machine.dir.with_extension("logs")))
}

/// Stops the daemons that an interrupted run has left in `dir`, and removes that folder with its disks.
pub(super) fn remove_earlier_run(gpun: &Path, dir: &Path) -> Result<()> {
    stop_leftover_cluster(gpun, dir)?;
    remove_with_disks(dir)
}

pub(super) fn driver_root(world: &Path, machine_name: &str) -> PathBuf {
    world.join("machines").join(machine_name)
}

/// Adds a machine to the world. The minor numbers of its GPUs must be unique there.
fn install_driver(world: &Path, lab: &LabMachine, first_minor: usize) -> Result<()> {
    let Hardware { gpus, model, device_id, driver, .. } = lab.hardware;
    let root = driver_root(world, lab.name);
    let libraries = root.join("usr/lib");
    fs::create_dir_all(&libraries)?;
    for library in ["libcuda.so", "libnvidia-ml.so"] {
        let soname = format!("{library}.1");
        let file_name = format!("{library}.{driver}");
        fs::copy(world.join(&soname), libraries.join(&file_name))?;
        symlink(file_name, libraries.join(soname))?;
    }
    let mut hardware = format!("driver = {driver}\ncuda = 13020\nuvm_major = 509\n");
    for (bus, minor) in (1..=gpus).zip(first_minor..) {
        hardware += &format!(
            "\n[gpu]\nuuid = GPU-00000000-0000-0000-0000-{minor:012}\nname = NVIDIA {model}\nminor = {minor}\n\
             pci = 00000000:{bus:02}:00.0\ndevice_id = {device_id:#X}\nmemory_mib = 128\nutilisation = 0\n"
        );
    }
    Ok(fs::write(root.join("machine.ini"), hardware)?)
}
