//! Measures the time from a batch job's submission to its result, for each kind of job.

use std::collections::BTreeMap;

use super::CampusJob;
use crate::message::Ms;

/// The kinds of batch jobs, by the best way in which their work can be kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// A training that the cluster can save.
    Training,
    /// Another program that resumes from files of its own.
    OwnFiles,
    /// A program whose memory can be saved.
    Memory,
    Unsavable,
}

const KINDS: usize = JobKind::Unsavable as usize + 1;

/// The times from submission to result. A job that is not complete counts until the end of the period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Turnaround([Option<(Ms, Ms)>; KINDS]);

impl Turnaround {
    /// `jobs` has each job with the time at which it completed or the period ended.
    pub(super) fn of<'a>(jobs: impl Iterator<Item = (&'a CampusJob, Ms)>) -> Self {
        let mut times: BTreeMap<JobKind, Vec<Ms>> = BTreeMap::new();
        for (job, ended) in jobs.filter(|(job, _)| job.patience.is_none()) {
            times.entry(kind_of(job)).or_default().push(ended.saturating_sub(job.submitted));
        }
        let mut turnaround = Self::default();
        for (kind, mut times) in times {
            times.sort_unstable();
            turnaround.0[kind as usize] = percentile(&times, 50).zip(percentile(&times, 95));
        }
        turnaround
    }

    /// Returns `None` if the campus has no such job.
    pub fn median(&self, kind: JobKind) -> Option<Ms> {
        self.0[kind as usize].map(|(median, _)| median)
    }

    pub fn p95(&self, kind: JobKind) -> Option<Ms> {
        self.0[kind as usize].map(|(_, p95)| p95)
    }
}

fn kind_of(job: &CampusJob) -> JobKind {
    match (job.files.training_step, job.files.own_interval, job.save_takes) {
        (Some(_), _, _) => JobKind::Training,
        (None, Some(_), _) => JobKind::OwnFiles,
        (None, None, Some(_)) => JobKind::Memory,
        (None, None, None) => JobKind::Unsavable,
    }
}

pub(super) fn percentile(sorted: &[Ms], percent: usize) -> Option<Ms> {
    sorted.get(sorted.len() * percent / 100).copied()
}
