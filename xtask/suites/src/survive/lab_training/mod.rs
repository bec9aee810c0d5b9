//! Tests and measures trainings between machines that have their own addresses and host names, and the `/etc/hosts`
//! that Debian's installer writes. The labs' links have 1 Gbit/s, and their shared folder is as slow.

mod drains;
mod job;
mod large;
mod launcher;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use gpun_testkit::shell;
use gpun_testkit::wait::wait_until;

use self::drains::Training;
use super::TestSite;
use super::bench::Selection;
use super::linked_cluster::{ClusterPlan, JobKind, LinkedCluster, MoveSite, Storage};
use super::machine::LinkSpeed;
use super::training::{PROGRAMS_DIR, print_table};

const LINK_BYTES_PER_S: u64 = 125_000_000;

#[derive(Clone, Copy)]
pub(super) enum LabTest {
    Drained(Training),
    Large(JobKind),
    Launcher,
}

const ROWS: [(&str, LabTest); 9] = [
    ("training in two labs: Trainer with DDP", LabTest::Drained(Training::TwoRanks("sharded_trainer_job.py ddp"))),
    ("training in two labs: Trainer with FSDP2", LabTest::Drained(Training::TwoRanks("sharded_trainer_job.py fsdp2"))),
    ("training in two labs: Trainer with ZeRO-3", LabTest::Drained(Training::TwoRanks("sharded_trainer_job.py zero3"))),
    ("training in two labs: Lightning with FSDP2", LabTest::Drained(Training::TwoRanks("sharded_lightning_job.py"))),
    ("training in two labs: `trl sft` with LoRA", LabTest::Drained(Training::Lora)),
    ("training in two labs: from two ranks to one and back", LabTest::Drained(Training::RangeOfNodes)),
    ("training in two labs: DeepSpeed's launcher, through pdsh and ssh", LabTest::Launcher),
    ("training with a large state: plain", LabTest::Large(JobKind::Plain)),
    ("training with a large state: sealed", LabTest::Large(JobKind::Sealed)),
];

/// Returns the rows whose description contains `filter`.
pub(super) fn select(filter: &str) -> Vec<(&'static str, LabTest)> {
    ROWS.into_iter().filter(|(description, _)| description.contains(filter)).collect()
}

pub(super) struct LabSite<'a> {
    pub site: &'a TestSite,
    pub moves: &'a MoveSite,
    pub repository: &'a Path,
}

impl LabSite<'_> {
    /// Runs each row in a new cluster, prints a table, and fails unless all hold.
    pub(super) fn run(&self, rows: &[(&str, LabTest)], selection: &Selection) -> Result<()> {
        ensure!(shell::on_path("bindfs"), "the labs' slow shared folder needs bindfs: install that package");
        fs::create_dir_all(&self.site.models)?;
        print_table(rows.iter().copied(), &self.moves.dir, |test| match test {
            LabTest::Drained(training) => {
                self.with_cluster(JobKind::Plain, Storage::OwnDisks, |cluster| training.check(self, cluster))
            }
            LabTest::Launcher => {
                self.with_cluster(JobKind::Plain, Storage::OwnDisks, |cluster| launcher::check(self, cluster))
            }
            LabTest::Large(kind) => large::measure(self, kind, selection),
        })
    }

    fn python(&self) -> Command {
        let mut python = Command::new(self.site.packages.join("bin/python"));
        python.arg("-B").env("OMP_NUM_THREADS", "1").env("HF_HUB_CACHE", &self.site.models);
        python
    }

    fn programs(&self) -> PathBuf {
        self.repository.join(PROGRAMS_DIR)
    }

    fn with_cluster<T>(
        &self,
        kind: JobKind,
        storage: Storage,
        scenario: impl FnOnce(&LinkedCluster) -> Result<T>,
    ) -> Result<T> {
        let plan = ClusterPlan { kind, link: LinkSpeed::Gigabit, storage };
        self.moves.with_prepared_cluster(
            plan,
            |cluster| self.prepare(cluster),
            |cluster| {
                if kind == JobKind::Sealed {
                    self.offer_packages(cluster)?;
                }
                scenario(cluster)
            },
        )
    }

    fn prepare(&self, cluster: &LinkedCluster) -> Result<()> {
        let work = cluster.work_folder();
        shell::run(Command::new("cp").arg("-r").arg(self.programs()).arg(&work))?;
        for lab in &cluster.network.labs {
            let hosts = cluster.folder(lab).join("hosts");
            fs::write(&hosts, format!("127.0.0.1\tlocalhost\n127.0.1.1\t{}\n", lab.name))?;
            shell::run(lab.command("mount").arg("--bind").arg(hosts).arg("/etc/hosts"))?;
            shell::run(lab.command("hostname").arg(lab.name))?;
            if cluster.plan.kind == JobKind::Plain {
                cluster.write_node_settings(lab, &[&work, &self.site.packages, &self.site.models])?;
                let mut bindfs = lab.command("bindfs");
                bindfs.args(["read", "write"].map(|way| format!("--{way}-rate={LINK_BYTES_PER_S}")));
                shell::run(bindfs.args(["--multithreaded", "-o", "big_writes,nonempty"]).arg(&work).arg(&work))?;
            }
        }
        Ok(())
    }

    /// Lets sealed jobs with `--constraint=torch` find the Python packages in `/offers/torch`.
    fn offer_packages(&self, cluster: &LinkedCluster) -> Result<()> {
        let policy = self.moves.dir.join("policy.toml");
        fs::write(&policy, format!("offer = {{ torch = {:?} }}\n", self.site.import_folder()?))?;
        for lab in &cluster.network.labs {
            shell::read(cluster.gpun(lab, &["policy", "edit", "-"]).stdin(File::open(&policy)?))?;
        }
        wait_until("both labs offer PyTorch", || {
            let features = cluster.run_at_home(&["sinfo", "--noheader", "--Node", "--format=%f"])?;
            Ok((features.matches("torch").count() >= cluster.network.labs.len()).then_some(()))
        })
    }
}
