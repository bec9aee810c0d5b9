//! Takes one round of a sealed training's move, beside a plain copy of as many bytes over the same link.

use std::fs::{self, File};
use std::io::{self, Read};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use gpun_testkit::shell;
use gpun_testkit::wait::wait_until;

use super::bare::copy_over_link;
use super::measure::daemon_bytes;
use super::sync_disks;
use crate::survive::linked_cluster::{ClusterPlan, JobKind, LinkedCluster, MoveSite, Storage};
use crate::survive::machine::{LinkSpeed, Network};
use crate::survive::pages_job::{fetch_image_on_labs, sbatch_command};

pub(super) struct TrainingRound {
    pub copy_s: f64,
    /// The seconds from the save's commit until the script has started again.
    pub pause_s: f64,
    /// The bytes that the next node has received, with their headers.
    pub received_bytes: u64,
    pub daemon_bytes: u64,
}

pub(super) fn measure(site: &MoveSite, mib: u64, link: LinkSpeed) -> Result<TrainingRound> {
    let copy_s = copy_plainly(site, mib, link)?;
    site.with_cluster(ClusterPlan { kind: JobKind::Sealed, link, storage: Storage::HostDisk }, |cluster| {
        let [source, next] = &cluster.network.labs;
        fetch_image_on_labs(cluster)?;
        cluster.run_gpun(next, &["drain"])?;
        fs::copy(&site.save_script, cluster.work_folder().join("save_noise.py"))?;
        let mut sbatch = sbatch_command(cluster);
        sbatch.args(["--quiet", "--exclude=home", "--output=out", "--mem=512", "--checkpoint=training,every=never"]);
        shell::run(sbatch.arg("--wrap").arg(format!("exec python3 save_noise.py {mib}")))?;
        wait_until("the training runs", || Ok(output(cluster).contains("ready").then_some(())))?;
        cluster.run_gpun(next, &["resume"])?;
        wait_until("the node knows of the training", || {
            let id = cluster.run_at_home(&["squeue", "--noheader", "--format=%i"])?;
            Ok(cluster.run_at_home(&["why", id.trim()])?.contains("is asked to save").then_some(()))
        })?;

        sync_disks()?;
        let received_before = next.received_bytes()?;
        cluster.drain(source)?;
        // A slow link takes longer than `wait_until` allows.
        while !cluster.run_at_home(&["squeue", "--noheader"])?.is_empty() {
            thread::sleep(Duration::from_secs(1));
        }
        let printed = output(cluster);
        let pause = printed.lines().find_map(|line| line.strip_prefix("pause "));
        let pause_s = pause.with_context(|| format!("the training has not resumed: {printed}"))?.parse()?;
        let received_bytes = next.received_bytes()? - received_before;
        Ok(TrainingRound { copy_s, pause_s, received_bytes, daemon_bytes: daemon_bytes(cluster) })
    })
}

fn output(cluster: &LinkedCluster) -> String {
    fs::read_to_string(cluster.work_folder().join("out")).unwrap_or_default()
}

fn copy_plainly(site: &MoveSite, mib: u64, link: LinkSpeed) -> Result<f64> {
    let folder = tempfile::tempdir_in(&site.dir)?;
    let from = folder.path().join("from");
    fs::create_dir(&from)?;
    io::copy(&mut File::open("/dev/urandom")?.take(mib << 20), &mut File::create(from.join("weights"))?)?;
    sync_disks()?;
    copy_over_link(site, &Network::create(link)?, &from, &folder.path().join("to"))
}
