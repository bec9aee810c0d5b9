//! The parts of a job's page that say what it runs, where it was saved, and how it has used its GPUs over time.

use std::{collections::BTreeMap, iter::successors};

use axum::extract::Path;
use futures_util::future::join_all;
use gpun_core::{
    JobId, NodeId, State, TimeMs,
    authz::Call,
    gpu_history::{GpuHistory, GpuPoint, NODES_MAX},
    history::AttemptRecord,
    job::{Job, NodeAlloc},
    node::Liveness,
};
use gpun_proto::{
    decode,
    pb::{self, node_answer::Answer, node_ask::Ask},
};
use serde::Serialize;

use super::{Browser, Json, JsonResult, LoggedIn};
use crate::{
    api::{Error, service::JobFile},
    log::propose::clock_now,
};

const SCRIPT_SHOWN_MAX_BYTES: usize = 256 << 10;
/// Most attempts whose GPU use is shown. A recurring job has any number of them.
const ATTEMPTS_SHOWN_MAX: usize = 32;

/// The folder, image, environment and data of a job.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct JobSetup<'a> {
    pub folder: &'a str,
    pub is_sealed: bool,
    pub has_script: bool,
    /// The image as the user named it.
    pub image: Option<&'a str>,
    /// The SHA-256 to which that name was resolved, in hexadecimal.
    pub image_digest: Option<String>,
    pub environment: Option<&'a str>,
    pub data: Vec<&'a str>,
}

/// A checkpoint from which a job can continue.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct KeptCheckpoint<'a> {
    pub at: u64,
    pub node: Option<&'a str>,
    /// The job's run time until then.
    pub ran_s: u64,
    pub bytes: u64,
}

/// The answer to `GET jobs/ID/script`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct JobScript {
    pub text: String,
    /// The text is only the beginning of the script.
    pub is_cut: bool,
}

/// The answer to `GET jobs/ID/gpus`. Each value holds from its time until the next, and null means that it is unknown.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct GpuTimeline {
    pub times: Vec<u64>,
    pub end: u64,
    /// The mean utilisation of a GPU.
    pub percent: Vec<Option<u32>>,
    /// The most memory that the job had on one GPU.
    pub memory_mib: Vec<Option<u32>>,
    /// If the job had more nodes than are measured, this is the number of those that are.
    pub measured_nodes: Option<usize>,
}

pub(super) fn setup_of(job: &Job) -> JobSetup<'_> {
    let workspace = job.spec.workspace.as_deref();
    let environment = workspace.and_then(|workspace| workspace.environment.as_ref()).map(|used| used.path.as_str());
    let folders = workspace.into_iter().flat_map(|workspace| &workspace.folders).map(|folder| folder.path.as_str());
    JobSetup {
        folder: &job.spec.work_dir,
        is_sealed: job.spec.is_sealed(),
        has_script: job.has_batch_script() && !job.spec.session,
        image: job.spec.container_image.as_deref(),
        image_digest: job.spec.image.as_ref().map(|image| image.digest.to_string()),
        environment,
        data: folders.filter(|path| Some(*path) != environment).collect(),
    }
}

/// Returns whether any of these attempts was given a GPU, whole or in shards.
pub(super) fn has_had_gpus(records: &[AttemptRecord]) -> bool {
    let runs = records.iter().filter_map(|record| record.view.job.run.as_ref());
    runs.flat_map(|run| &run.allocs).any(NodeAlloc::has_gpus)
}

/// Returns a job's checkpoints. The one from which it would continue is first.
pub(super) fn checkpoints_of<'a>(state: &'a State, job: &Job) -> Vec<KeptCheckpoint<'a>> {
    let mut kept = Vec::new();
    for checkpoint in successors(job.checkpoint.as_ref(), |checkpoint| checkpoint.before.as_deref()) {
        let node = checkpoint.node.and_then(|id| state.node(id)).map(|node| node.name.as_str());
        kept.push(KeptCheckpoint { at: checkpoint.at.as_s(), node, ran_s: checkpoint.ran_s, bytes: checkpoint.bytes });
    }
    kept
}

pub(super) async fn script(request: LoggedIn, Path(id): Path<u32>) -> JsonResult {
    let browser = request.permit(Call::InspectJob)?;
    let mut bytes = browser.service.job_file(&browser.caller, JobId(id), JobFile::Script, true).await?;
    let is_cut = bytes.len() > SCRIPT_SHOWN_MAX_BYTES;
    bytes.truncate(SCRIPT_SHOWN_MAX_BYTES);
    Ok(Json::of(&JobScript { text: String::from_utf8_lossy(&bytes).into_owned(), is_cut }))
}

/// Joins the histories in a job's records with those that its nodes have of the present attempt.
pub(super) async fn gpus(request: LoggedIn, Path(id): Path<u32>) -> JsonResult {
    let browser = request.permit(Call::InspectJob)?;
    let (records, view) = browser.find_attempts(id).await?;
    crate::audit::name("read use of GPUs");
    if !browser.is_allowed(Call::InspectJob, &view.job) {
        return Err(Error::Denied(format!("Job {id} belongs to {}.", view.job.owner.user)));
    }
    let mut attempts = Vec::new();
    let mut measured_nodes = None;
    for record in records.iter().rev().take(ATTEMPTS_SHOWN_MAX) {
        let job = &*record.view.job;
        let Some(run) = &job.run else { continue };
        let mut parts = run.gpu_histories.clone();
        // The record of an earlier attempt may still have parts that count as running.
        if job.attempt == view.job.attempt && view.job.holds_resources() {
            let running = run.parts_with_gpu_history().into_iter();
            let asked = running.map(|(node, start)| browser.live_gpu_history(job, node, start));
            parts.extend(join_all(asked).await.into_iter().flatten());
        }
        if run.allocs.len() > NODES_MAX {
            measured_nodes = Some(NODES_MAX);
        }
        attempts.push(AttemptGpuUse { parts, end_s: job.ended.unwrap_or_else(clock_now).as_s() });
    }
    Ok(Json::of(&GpuTimeline { measured_nodes, ..timeline_of(&attempts) }))
}

impl Browser {
    /// Asks a node for the history of its running part, which began at `start`.
    async fn live_gpu_history(&self, job: &Job, node: NodeId, start: TimeMs) -> Option<GpuHistory> {
        let state = self.service.view();
        let node = state.node(node).filter(|node| node.liveness == Liveness::Up)?;
        let ask = Ask::GpuHistory(pb::ReadGpuHistory { job_id: job.id.0, attempt: job.attempt.0 });
        let Ok(Answer::GpuHistory(bytes)) = self.service.ask_node(node, ask).await else { return None };
        let mut history: GpuHistory = decode(&bytes).ok()?;
        history.sanitize();
        Some(GpuHistory { start, ..history })
    }
}

/// The histories of an attempt's nodes.
struct AttemptGpuUse {
    parts: Vec<GpuHistory>,
    /// The attempt's end, or the present. A history's last step usually reaches beyond it.
    end_s: u64,
}

/// Makes one series of all attempts. It has a value wherever a step of any node begins or ends.
fn timeline_of(attempts: &[AttemptGpuUse]) -> GpuTimeline {
    let mut points_by_time: BTreeMap<u64, Vec<GpuPoint>> = BTreeMap::new();
    for attempt in attempts {
        for time_s in attempt.parts.iter().flat_map(step_borders_s) {
            if time_s < attempt.end_s {
                points_by_time.insert(time_s, attempt.parts.iter().filter_map(|part| point_at(part, time_s)).collect());
            } else {
                // The next attempt may have begun in the same second.
                points_by_time.entry(attempt.end_s).or_default();
            }
        }
    }
    let mut timeline = GpuTimeline::default();
    if let Some((end_s, _)) = points_by_time.pop_last() {
        timeline.end = end_s;
    }
    for (time_s, points) in points_by_time {
        let percents: Vec<u32> = points.iter().filter_map(|point| point.percent).map(u32::from).collect();
        timeline.times.push(time_s);
        timeline.percent.push(percents.iter().sum::<u32>().checked_div(percents.len() as u32));
        timeline.memory_mib.push(points.iter().map(|point| point.memory_mib).max());
    }
    timeline
}

/// Returns when each step of a history begins, and when the last one ends.
fn step_borders_s(history: &GpuHistory) -> Vec<u64> {
    let indexes = 0..=history.points.len() as u64;
    indexes.map(|index| history.start.as_s().saturating_add(index.saturating_mul(history.step_s))).collect()
}

fn point_at(history: &GpuHistory, time_s: u64) -> Option<GpuPoint> {
    let index = time_s.checked_sub(history.start.as_s())?.checked_div(history.step_s)?;
    *history.points.get(usize::try_from(index).ok()?)?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history in which each point has ten MiB for each percent.
    fn history(start_s: u64, step_s: u64, percents: &[u8]) -> GpuHistory {
        let points =
            percents.iter().map(|&percent| GpuPoint { percent: Some(percent), memory_mib: u32::from(percent) * 10 });
        GpuHistory { start: TimeMs(start_s * 1000), step_s, points: points.map(Some).collect() }
    }

    /// Writes a timeline as `time:percent/memory`, followed by its end.
    fn text(timeline: &GpuTimeline) -> String {
        let mut words = Vec::new();
        for (index, time) in timeline.times.iter().enumerate() {
            words.push(match timeline.percent[index].zip(timeline.memory_mib[index]) {
                Some((percent, mib)) => format!("{time}:{percent}/{mib}"),
                None => format!("{time}:-"),
            });
        }
        words.push(timeline.end.to_string());
        words.join(" ")
    }

    #[test]
    fn nodes_are_joined_and_attempts_follow_each_other() {
        let attempt = |parts: &[GpuHistory], end_s| AttemptGpuUse { parts: parts.to_vec(), end_s };
        let rows = [
            (vec![attempt(&[], 50)], "0"),
            (vec![attempt(&[history(10, 5, &[1, 2])], 17)], "10:1/10 15:2/20 17"),
            (
                vec![attempt(&[history(10, 5, &[2, 4]), history(12, 10, &[8])], 99)],
                "10:2/20 12:5/80 15:6/80 20:8/80 22",
            ),
            (
                vec![attempt(&[history(30, 5, &[3])], 99), attempt(&[history(10, 5, &[1])], 14)],
                "10:1/10 14:- 30:3/30 35",
            ),
            (vec![attempt(&[history(14, 5, &[3])], 99), attempt(&[history(10, 5, &[1])], 14)], "10:1/10 14:3/30 19"),
            // A lent machine can report any length of a step.
            (vec![attempt(&[history(10, u64::MAX, &[1, 2])], 20)], "10:1/10 20"),
            (vec![attempt(&[history(10, 0, &[1, 2])], 20)], "10"),
        ];
        for (attempts, expected) in rows {
            assert_eq!(text(&timeline_of(&attempts)), expected);
        }
    }
}
