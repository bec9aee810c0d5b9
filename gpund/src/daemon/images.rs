//! Fetches the images, data folders and states of jobs that are not placed yet, as the desired document orders.
//! [`gpun_core::prefetch`] describes the method.
//!
//! Each fetch is a child process. Nothing is stored: a document that still lists a fetch has it run again, which is
//! quick if the image is there.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::ensure;
use gpun_core::JobId;
use gpun_core::prefetch::ImageFetch;
use gpun_depot::turn::transfers_in;
use gpun_host::log::Discard as _;
use gpun_proto::pb::DepotTransfer;
use tokio::task::JoinHandle;

use super::Daemon;
use crate::checkpoint::vault::spool::SPOOLS_FOLDER;
use crate::container::helpers::HelperGroup;
use crate::container::image::fetch::AheadOrder;
use crate::container::runtime_error::last_line;
use crate::event::Event;
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::DepotImage;
use crate::sys::{raw, tree};

pub(super) type RunningFetches = BTreeMap<JobId, RunningFetch>;

pub(super) struct RunningFetch {
    /// Waits for the child. Aborting it kills the child.
    task: JoinHandle<()>,
    /// The folder in which the child notes its progress.
    notes: PathBuf,
}

impl Drop for RunningFetch {
    fn drop(&mut self) {
        self.task.abort();
        tree::remove(&self.notes).log_err();
    }
}

impl Daemon {
    /// Starts the `wanted` fetches that do not run, and ends all others.
    pub(super) fn update_fetches(&mut self, wanted: &[ImageFetch]) {
        self.fetches.retain(|job, _| wanted.iter().any(|fetch| fetch.job == *job));
        for fetch in wanted {
            let job = fetch.job;
            if self.fetches.contains_key(&job) {
                continue;
            }
            let notes = self.site.node_dir.join(SPOOLS_FOLDER).join(format!("progress-{job}"));
            let command = self.fetch_command(fetch, &notes);
            let events = self.events();
            let task = tokio::spawn(async move {
                if let Err(error) = run_helper(command).await {
                    tracing::warn!(job = job.0, %error, "cannot fetch an image ahead; the job's launch tries again");
                }
                events.send(Event::ImageFetched(job)).ignore_closed();
            });
            self.fetches.insert(job, RunningFetch { task, notes });
        }
    }

    /// Ends all fetches if the owner has taken the whole machine back. The controller may be slow to say so, or away.
    pub(super) fn end_fetches_if_taken_back(&mut self) {
        if self.is_taken_back_whole() {
            self.update_fetches(&[]);
        }
    }

    pub(super) fn is_taken_back_whole(&self) -> bool {
        self.taken_back.borrow().as_ref().is_some_and(|notice| notice.gpus.is_empty())
    }

    pub(super) fn on_image_fetched(&mut self, job: JobId) {
        if self.fetches.remove(&job).is_some() {
            self.node.report_fetch(job);
        }
    }

    /// Describes each fetch. Only that of a large state has sizes.
    pub(super) fn downloads(&self) -> impl Iterator<Item = DepotTransfer> {
        self.fetches.iter().map(|(job, fetch)| {
            let of_any = DepotTransfer { job_id: job.0, is_download: true, ..DepotTransfer::default() };
            transfers_in(&fetch.notes).next().unwrap_or(of_any)
        })
    }

    fn fetch_command(&self, fetch: &ImageFetch, notes: &Path) -> io::Result<std::process::Command> {
        DirBuilder::new().recursive(true).mode(0o700).create(notes)?;
        let order = AheadOrder {
            share: self.site.share(),
            name: format!("of job {}", fetch.job),
            image: DepotImage { digest: fetch.digest.0, is_sent: fetch.is_sent },
            uid: fetch.uid,
            image_percent: Some(self.site.image_percent),
            image_cache: self.site.image_cache.into_iter().chain(self.owners_disk_cap()).min(),
            lists: fetch.lists.iter().map(|list| list.0).collect(),
        };
        let mut command = std::process::Command::new(&self.shim);
        command.arg(ShimMode::Prefetch.word()).arg(self.site.cluster_dir.join(gpun_proto::DEPOT_SOCKET));
        command.arg(fetch.job.to_string()).arg(serde_json::to_string(&order)?).arg(notes);
        command.env_clear().current_dir("/").stdin(Stdio::null());
        raw::die_with_parent(&mut command);
        HelperGroup::Large.place(&mut command, &self.site.cgroup_parent())?;
        Ok(command)
    }
}

/// Runs a child to its end. Dropping the future kills it.
pub(super) async fn run_helper(command: io::Result<std::process::Command>) -> anyhow::Result<()> {
    let output = tokio::process::Command::from(command?).kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "{}: {}", output.status, last_line(&String::from_utf8_lossy(&output.stderr)));
    Ok(())
}
