//! Sums up the conditions under which the fits of an attempt can resume.

use gpun_core::training::FitNeeds;
use serde::{Deserialize, Serialize};

use super::FitReport;

/// The node's form of [`FitNeeds`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedNeeds {
    ranks: u32,
    ranks_on_node: u32,
    rank_counts: Vec<u32>,
    cuda_major: Option<u32>,
    capabilities: Option<(u32, u32)>,
}

impl ReportedNeeds {
    /// Returns the needs of the fit of `report`, which is one of the node's `reports`.
    pub(super) fn of(report: &FitReport, reports: &[FitReport]) -> Self {
        let ranks_on_node = reports.iter().filter(|other| other.fit == report.fit).count();
        Self {
            ranks: report.ranks.unwrap_or(0),
            ranks_on_node: u32::try_from(ranks_on_node).unwrap_or(u32::MAX),
            rank_counts: report.rank_counts.clone().unwrap_or_default(),
            cuda_major: report.cuda_major,
            capabilities: report.capabilities,
        }
    }

    /// Keeps only what `other` allows too. Finished fits count, because a script that starts again passes them.
    pub(super) fn narrow(&mut self, other: &Self) {
        self.rank_counts.retain(|count| self.ranks == other.ranks && other.rank_counts.contains(count));
        // At a fit's last save, some of its ranks may already report on their next fit.
        self.ranks_on_node = self.ranks_on_node.max(other.ranks_on_node);
        self.cuda_major = self.cuda_major.max(other.cuda_major);
        let ranges = self.capabilities.into_iter().chain(other.capabilities);
        self.capabilities = ranges.reduce(|left, right| (left.0.max(right.0), left.1.min(right.1)));
    }
}

impl From<ReportedNeeds> for FitNeeds {
    fn from(ReportedNeeds { ranks, ranks_on_node, rank_counts, cuda_major, capabilities }: ReportedNeeds) -> Self {
        Self { ranks, ranks_on_node, rank_counts, cuda_major, capabilities }
    }
}
