//! Runs a cluster on the machines of a [`Network`]: the controller and the depot at home, and a node in each lab.
//!
//! The labs share no vault, so every checkpoint has to cross the network. Each measurement and each trial gets a new
//! cluster, which has no chunks of earlier ones.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use gpun_testkit::disk::{FileSystem, LARGE_DISK_GIB};
use gpun_testkit::wait::wait_until;
use gpun_testkit::{processes, shell};

use super::machine::{LinkSpeed, Machine, Network};
use super::{DrainReport, LAB_FILE_SYSTEMS, USER, link_usual_libraries, make_python_image};

/// The folders in which a machine keeps jobs and checkpoints.
const STORAGE_FOLDERS: &str = "nodes vault depot";

/// The size of each disk of [`Storage::SmallDisks`].
const SMALL_DISK_GIB: u64 = 4;

/// The owner's grace. It is long enough that a slow move is measured and not cut short.
const GRACE: &str = "1800s";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum JobKind {
    /// Uses shared folders; its checkpoint goes from node to node
    Plain,
    /// Runs on machines that are apart; its checkpoint goes through the depot
    Sealed,
}

impl JobKind {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Sealed => "sealed",
        }
    }
}

/// The place of a machine's [`STORAGE_FOLDERS`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    /// Only for times that are compared with a baseline on the host's disk, because a loop device caches and copies
    /// everything twice.
    HostDisk,
    /// A disk for each machine, which only that machine sees. The labs have [`LAB_FILE_SYSTEMS`].
    OwnDisks,
    /// Like `OwnDisks`, but all have ext4 and [`LinkedCluster::fill_disk`] can fill them.
    SmallDisks,
}

#[derive(Clone, Copy)]
pub(super) struct ClusterPlan {
    pub kind: JobKind,
    pub link: LinkSpeed,
    pub storage: Storage,
}

/// The programs and the folder that all these clusters use.
pub(super) struct MoveSite {
    gpun: PathBuf,
    pub dir: PathBuf,
    /// The compiled `pages.c`.
    pub pages: PathBuf,
    pub copy_script: PathBuf,
    pub save_script: PathBuf,
    /// The image of sealed jobs.
    pub image: PathBuf,
}

impl MoveSite {
    /// Empties `dir`, and builds the job and its image there from `sources`.
    pub(super) fn prepare(gpun: &Path, sources: &Path, dir: &Path) -> Result<Self> {
        stop_leftover_cluster(gpun, &dir.join("cluster"))?;
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }
        fs::create_dir_all(dir)?;
        let pages = dir.join("pages");
        // A position-independent program leaves the low addresses free.
        let options = ["-O2", "-static-pie", "-Wall", "-Wextra", "-Werror", "-o"];
        shell::run(Command::new("cc").args(options).arg(&pages).arg(sources.join("pages.c")))?;
        let image = dir.join("image.tar");
        let image_root = dir.join("image-root");
        link_usual_libraries(&image_root)?;
        make_python_image(&image, Some(&image_root))?;
        Ok(Self {
            gpun: gpun.to_owned(),
            dir: dir.to_owned(),
            pages,
            copy_script: sources.join("copy_folder.py"),
            save_script: sources.join("save_noise.py"),
            image,
        })
    }

    /// Calls `scenario` with a new cluster, and removes that afterwards. After a failure, the job's folder and the logs
    /// are kept, and the error says where.
    pub(super) fn with_cluster<T>(
        &self,
        plan: ClusterPlan,
        scenario: impl FnOnce(&LinkedCluster) -> Result<T>,
    ) -> Result<T> {
        self.with_prepared_cluster(plan, |_| Ok(()), scenario)
    }

    /// Like [`Self::with_cluster`], but calls `prepare` once the folders exist, before the daemons start.
    pub(super) fn with_prepared_cluster<T>(
        &self,
        plan: ClusterPlan,
        prepare: impl FnOnce(&LinkedCluster) -> Result<()>,
        scenario: impl FnOnce(&LinkedCluster) -> Result<T>,
    ) -> Result<T> {
        let dir = self.dir.join("cluster");
        let cluster = LinkedCluster { site: self, plan, network: Network::create(plan.link)?, dir: dir.clone() };
        let result = cluster.start(prepare).and_then(|()| scenario(&cluster));
        let stopped = cluster.stop();
        drop(cluster);
        let result = result.and_then(|value| stopped.map(|()| value));
        if result.is_ok() {
            fs::remove_dir_all(dir)?;
            return result;
        }
        let kept = tempfile::Builder::new().prefix("failed-").tempdir_in(&self.dir)?.keep();
        fs::rename(dir, &kept)?;
        result.with_context(|| format!("see the output and the logs in {}", kept.display()))
    }
}

/// Stops the daemons that an interrupted run has left in `dir`.
pub(super) fn stop_leftover_cluster(gpun: &Path, dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let folder = entry?.path();
        if folder.join("gpunion.toml").is_file() {
            shell::run(Command::new(gpun).args(["down", "--dir"]).arg(folder))?;
        }
    }
    Ok(())
}

pub(super) struct LinkedCluster<'a> {
    pub site: &'a MoveSite,
    pub plan: ClusterPlan,
    pub network: Network,
    dir: PathBuf,
}

impl LinkedCluster<'_> {
    pub(super) fn machines(&self) -> [&Machine; 3] {
        [&self.network.labs[0], &self.network.labs[1], &self.network.home]
    }

    /// Returns the cluster's folder on a machine.
    pub(super) fn folder(&self, machine: &Machine) -> PathBuf {
        self.dir.join(machine.name)
    }

    pub(super) fn node_folder(&self, machine: &Machine) -> PathBuf {
        self.folder(machine).join("nodes").join(machine.name)
    }

    /// Returns the folder from which jobs are submitted.
    pub(super) fn work_folder(&self) -> PathBuf {
        self.dir.join("work")
    }

    pub(super) fn gpun(&self, machine: &Machine, arguments: &[&str]) -> Command {
        let mut command = machine.command(&self.site.gpun);
        command.args(arguments).env("GPUN_DIR", self.folder(machine));
        command
    }

    /// Runs `gpun` on a machine, and returns its output. Its warnings are shown only if it fails.
    pub(super) fn run_gpun(&self, machine: &Machine, arguments: &[&str]) -> Result<String> {
        shell::output(&mut self.gpun(machine, arguments)).with_context(|| format!("on {}", machine.name))
    }

    pub(super) fn run_at_home(&self, arguments: &[&str]) -> Result<String> {
        self.run_gpun(&self.network.home, arguments)
    }

    pub(super) fn write_node_settings(&self, machine: &Machine, writable: &[&Path]) -> Result<()> {
        Ok(fs::write(self.folder(machine).join("gpund.toml"), format!("find_gpus = false\nwritable = {writable:?}\n"))?)
    }

    pub(super) fn wait_until_labs_are_idle(&self) -> Result<()> {
        wait_until("both labs are idle", || {
            let states = self.run_at_home(&["sinfo", "--noheader", "--Node", "--format=%N %T."])?;
            Ok(self.network.labs.iter().all(|lab| states.contains(&format!("{} idle.", lab.name))).then_some(()))
        })
    }

    fn start(&self, prepare: impl FnOnce(&LinkedCluster) -> Result<()>) -> Result<()> {
        fs::create_dir_all(self.work_folder())?;
        std::os::unix::fs::chown(self.work_folder(), Some(USER), Some(USER))?;
        let [first_lab, second_lab] = LAB_FILE_SYSTEMS;
        for (machine, file_system) in self.machines().into_iter().zip([first_lab, second_lab, FileSystem::Ext4]) {
            fs::create_dir(self.folder(machine))?;
            self.write_node_settings(machine, &[&self.work_folder()])?;
            match self.plan.storage {
                Storage::HostDisk => {}
                Storage::OwnDisks => self.mount_own_disk(machine, file_system, LARGE_DISK_GIB)?,
                Storage::SmallDisks => self.mount_own_disk(machine, FileSystem::Ext4, SMALL_DISK_GIB)?,
            }
        }
        prepare(self)?;
        let home = &self.network.home;
        // The node at home only delivers the output of sealed jobs.
        let settings = format!(
            "[cluster]\nnode_down_s = 60\n\n[controller]\nlink_address = \"{}:6817\"\n\n\
             [[node]]\nname = \"home\"\ncpus = 1\nmem = 1\n",
            home.address
        );
        fs::write(self.folder(home).join("gpunion.toml"), settings)?;
        self.run_at_home(&["up"])?;
        let invite: &[&str] = match self.plan.kind {
            JobKind::Plain => &["invite"],
            JobKind::Sealed => &["invite", "--apart"],
        };
        for lab in &self.network.labs {
            let printed = self.run_at_home(invite)?;
            let invitation = printed.split_whitespace().last().context("gpun invite printed nothing")?;
            self.run_gpun(lab, &["join", invitation, "--name", lab.name])?;
        }
        Ok(())
    }

    fn run_in_folder(&self, machine: &Machine, script: &str) -> Result<()> {
        let script = format!("cd \"$0\"; {script}");
        shell::run(machine.command("sh").args(["-ec", &script]).arg(self.folder(machine)))
    }

    fn mount_own_disk(&self, machine: &Machine, file_system: FileSystem, size_gib: u64) -> Result<()> {
        file_system.mount_new(machine.command("mount"), &self.folder(machine).join("disk"), size_gib)?;
        let script =
            format!("for name in {STORAGE_FOLDERS}; do mkdir $name disk/$name; mount --bind disk/$name $name; done");
        self.run_in_folder(machine, &script)
    }

    /// Takes all free space of a machine that has [`Storage::SmallDisks`].
    pub(super) fn fill_disk(&self, machine: &Machine) -> Result<()> {
        // On ext4, `fallocate` keeps the blocks that it got before it failed.
        self.run_in_folder(
            machine,
            "mountpoint -q disk; fallocate -l 8G disk/filler 2> /dev/null || true
             [ \"$(stat -f -c %a disk)\" -lt 256 ] || { echo 'cannot fill the disk' >&2; exit 1; }",
        )
    }

    pub(super) fn free_disk(&self, machine: &Machine) -> Result<()> {
        self.run_in_folder(machine, "rm disk/filler")
    }

    /// Ends the job and the daemons, and removes the checkpoints. It also works after a failed start.
    fn stop(&self) -> Result<()> {
        // A node that stops would save a job that still runs after a failure.
        let mut result = self.run_at_home(&["scancel", &format!("--user={USER}")]).and_then(|_| {
            wait_until("the queue is empty", || Ok(self.run_at_home(&["squeue", "-h"])?.is_empty().then_some(())))
        });
        for machine in self.machines() {
            result = result.and(self.run_gpun(machine, &["down"]).map(drop));
            processes::kill(&machine.pids());
            for name in STORAGE_FOLDERS.split(' ') {
                let _ = fs::remove_dir_all(self.folder(machine).join(name));
            }
        }
        result
    }

    pub(super) fn other_lab(&self, lab: &Machine) -> &Machine {
        let [first, second] = &self.network.labs;
        if lab.name == first.name { second } else { first }
    }

    pub(super) fn drain_command(&self, lab: &Machine) -> Command {
        self.gpun(lab, &["drain", "--now", "--grace", GRACE])
    }

    pub(super) fn drain(&self, lab: &Machine) -> Result<DrainReport> {
        DrainReport::of(&mut self.drain_command(lab))
    }

    /// Returns the pids of the daemons of all machines.
    pub(super) fn daemons(&self) -> Vec<u32> {
        let mut pids = Vec::new();
        for machine in self.machines() {
            pids.extend(running(machine, "gpund"));
            pids.extend(running(machine, "gpunctld"));
        }
        pids
    }
}

/// Returns the pids of a machine's processes that were started under this file name.
pub(super) fn running(machine: &Machine, program: &str) -> Vec<u32> {
    let mut pids = machine.pids();
    pids.retain(|pid| processes::command_line(*pid).first().is_some_and(|first| Path::new(first).ends_with(program)));
    pids
}
