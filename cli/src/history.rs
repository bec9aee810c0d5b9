//! Reads a period of the cluster's history and writes pictures, for `gpun report` and `gpun sim`.

use std::{ops::Range, path::Path};

use anyhow::{Context, bail, ensure};
use gpun_compat::{figures::start_within_history, text::moment};
use gpun_proto::{
    core::{
        TimeMs, gpu_use::GpuUseView, history::AttemptRecord, node::Inventory, settings::PrivateData, view::NodeView,
    },
    decode, pb,
    quick::{BlockingClient, CallError},
};

use crate::{
    controller,
    out::{Out, complain},
};

/// The length of a period for which no start is given.
const DEFAULT_PERIOD_MS: u64 = 30 * 86_400_000;

/// Warns that the sums of a report lack what the caller may not see.
pub(crate) const PARTIAL_REPORT: &str =
    "some data of this cluster is private, so this report covers only what you may see: ask an operator for the whole";

/// Returns whether the controller hides from the caller something that reports sum up.
pub(crate) fn is_partial(client: &mut BlockingClient) -> Result<bool, CallError> {
    let private = controller::show_cluster(client)?.settings.private_data;
    let limits_reports = private.iter().any(|kind| *kind != PrivateData::Partitions);
    Ok(limits_reports && !controller::show_accounting(client)?.is_operator)
}

/// A period of the cluster's history, together with the cluster's machines.
pub(crate) struct Period {
    client: BlockingClient,
    pub machines: Vec<(String, Inventory)>,
    pub from: TimeMs,
    pub until: TimeMs,
    /// The start before it was moved to that of the cluster's history.
    asked_from: TimeMs,
    now_ms: u64,
}

impl Period {
    /// Resolves `--start` and `--end`. The period never reaches into the future.
    ///
    /// Without `start`, the period covers 30 days, or less if the cluster's history is shorter.
    pub(crate) fn new(start: Option<&str>, end: Option<&str>) -> anyhow::Result<Self> {
        let mut client = controller::connect()?;
        let (nodes, now_ms) = controller::list_nodes(&mut client, Vec::new())?;
        if is_partial(&mut client)? {
            complain(PARTIAL_REPORT);
        }
        let until = match end {
            Some(text) => parse_moment("end", text, now_ms)?.min(TimeMs(now_ms)),
            None => TimeMs(now_ms),
        };
        let asked_from = match start {
            Some(text) => parse_moment("start", text, now_ms)?,
            None => TimeMs(until.0.saturating_sub(DEFAULT_PERIOD_MS)),
        };
        let from = if start.is_some() { asked_from } else { start_within(&mut client, &nodes, asked_from..until)? };
        ensure!(from < until, "the period is empty: --start must be in the past and before --end");
        let machines = nodes.into_iter().map(|view| (view.node.name, (*view.node.inventory).clone())).collect();
        Ok(Self { client, machines, from, until, asked_from, now_ms })
    }

    /// Returns the measured use of the GPUs in the period, and in the baseline that these options name. Returns `None`
    /// if that is private.
    pub(crate) fn gpu_use(&mut self, start: Option<&str>, end: Option<&str>) -> anyhow::Result<Option<GpuUseView>> {
        let now = TimeMs(self.now_ms);
        let from = start.map(|text| parse_moment("baseline-start", text, now.0)).transpose()?;
        let until = end.map(|text| parse_moment("baseline-end", text, now.0)).transpose()?;
        ensure!(
            from.is_none_or(|from| from < until.unwrap_or(now).min(now)),
            "the baseline is empty: --baseline-start must be in the past and before --baseline-end"
        );
        let request = pb::ShowGpuUseRequest {
            from_ms: self.asked_from.0,
            until_ms: (self.until < now).then_some(self.until.0),
            baseline_from_ms: from.map(|time| time.0),
            baseline_until_ms: until.map(|time| time.0),
        };
        Ok(self.client.show_gpu_use(&request)?.view.map(|bytes| decode(&bytes)).transpose()?)
    }

    /// Calls `visit` for every attempt that a report about the period needs.
    pub(crate) fn for_each_record(&mut self, mut visit: impl FnMut(&AttemptRecord)) -> anyhow::Result<()> {
        let request = pb::ListRecordsRequest::for_report(self.from..self.until);
        controller::each_records(&mut self.client, &request, |chunk| {
            for record in &chunk.records {
                visit(record);
            }
        })?;
        Ok(())
    }
}

fn parse_moment(option: &str, text: &str, now_ms: u64) -> anyhow::Result<TimeMs> {
    let Ok(seconds) = moment::parse_past(text, (now_ms / 1000) as i64, &crate::zone::local()) else {
        bail!("--{option}: `{text}` is not a time such as 2026-01-31 or now-7days");
    };
    Ok(TimeMs(0).plus_s(seconds.max(0).unsigned_abs()))
}

/// Returns the start of `period`, or the start of the cluster's history if that is within the period.
pub(crate) fn start_within(
    client: &mut BlockingClient,
    nodes: &[NodeView],
    period: Range<TimeMs>,
) -> Result<TimeMs, CallError> {
    let oldest_record = controller::show_cluster_and_history(client)?.history.oldest;
    Ok(start_within_history(period, nodes.iter().map(|view| &view.node), oldest_record))
}

/// Writes the picture from `draw` to `path`, if there is one. The path `-` means standard output.
///
/// Returns whether the picture went to standard output. The caller must then print nothing else there.
pub(crate) fn write_picture(path: Option<&Path>, out: &mut Out, draw: impl FnOnce() -> String) -> anyhow::Result<bool> {
    let Some(path) = path else { return Ok(false) };
    if path == Path::new("-") {
        out.text(&draw());
        return Ok(true);
    }
    std::fs::write(path, draw()).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(false)
}
