//! What `gpun report` and `gpun sim` read of the cluster, and how they hand out a picture.

use std::path::Path;

use anyhow::{Context, ensure};
use gpun_compat::text::moment;
use gpun_proto::{
    core::{TimeMs, history::Record, node::Inventory},
    pb,
    quick::Quick,
};

use crate::{controller, out::Out};

/// Without a start, so many days are looked at.
const DAYS: u64 = 30;

/// The cluster's machines and a period of its history.
pub struct Period {
    quick: Quick,
    pub machines: Vec<(String, Inventory)>,
    pub from: TimeMs,
    pub until: TimeMs,
}

impl Period {
    /// Without `start`, the last month, or as much of it as the cluster has a history.
    pub fn new(start: Option<&str>, end: Option<&str>) -> anyhow::Result<Self> {
        let mut quick = controller::connect()?;
        let (nodes, now_ms) = controller::list_nodes(&mut quick, Vec::new())?;
        let read = |option: &str, text: &str| {
            let seconds = moment::parse_past(text, (now_ms / 1000) as i64, &crate::zone::local());
            let seconds = seconds
                .ok()
                .with_context(|| format!("--{option} is `{text}`: write a moment such as 2026-01-31 or now-7days"))?;
            anyhow::Ok(TimeMs(0).plus_s(seconds.max(0).unsigned_abs()))
        };
        let until = end.map(|text| read("end", text)).transpose()?.unwrap_or(TimeMs(now_ms)).min(TimeMs(now_ms));
        let month_ago = TimeMs(until.0.saturating_sub(DAYS * 86_400_000));
        let from = match start {
            Some(text) => read("start", text)?,
            None => {
                let watched = nodes.iter().map(|view| view.node.watched_since).min().flatten();
                let oldest = controller::show_cluster_and_history(&mut quick)?.history.oldest;
                watched
                    .map(|since| oldest.map_or(since, |oldest| oldest.min(since)))
                    .filter(|first| *first < until)
                    .map_or(month_ago, |first| first.max(month_ago))
            }
        };
        ensure!(from < until, "the period is empty: --start has to be before --end, and before now");
        let machines = nodes.into_iter().map(|view| (view.node.name, (*view.node.inventory).clone())).collect();
        Ok(Self { quick, machines, from, until })
    }

    /// Every attempt since the beginning of the period. Later ones say what became of a job that moved within it.
    pub fn each(&mut self, mut each: impl FnMut(&Record)) -> anyhow::Result<()> {
        let request =
            pb::ListRecordsRequest { from_ms: self.from.0, until_ms: u64::MAX, duplicates: true, ..Default::default() };
        Ok(controller::each_records(&mut self.quick, &request, |chunk| chunk.records.iter().for_each(&mut each))?)
    }
}

/// Writes a picture. True if it went to standard output, which then takes nothing else.
pub fn put_picture(path: Option<&Path>, out: &mut Out, draw: impl FnOnce() -> String) -> anyhow::Result<bool> {
    match path {
        None => Ok(false),
        Some(path) if path == Path::new("-") => {
            out.text(&draw());
            Ok(true)
        }
        Some(path) => {
            std::fs::write(path, draw()).map(|()| false).with_context(|| format!("cannot write {}", path.display()))
        }
    }
}
