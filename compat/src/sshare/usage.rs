//! Looks up what a group of jobs holds and has used, for `sshare` and `scontrol show assoc_mgr`.

use std::fmt::Display;

use gpun_core::accounting::{Limits, Tres, UsageGroup, book::BookView, budget::UsageReport, meter::Measure};

/// The resources that Slurm lists on every cluster, in its order.
const ALWAYS_LISTED: [Tres; 8] =
    [Tres::Cpu, Tres::Memory, Tres::Energy, Tres::Node, Tres::Billing, Tres::Disk, Tres::Vmem, Tres::Pages];

/// The usage of one group. All figures are 0 if the controller has sent none.
pub(super) struct Usage<'a> {
    report: Option<&'a UsageReport>,
    pub(super) is_hidden: bool,
    /// The names of the cluster's generic resources.
    gres: &'a [String],
}

impl<'a> Usage<'a> {
    pub(super) fn of(accounting: &'a BookView, group: &UsageGroup) -> Self {
        let position = accounting.usage.binary_search_by(|report| report.group.cmp(group)).ok();
        let is_hidden = accounting.hidden_usage.binary_search(group).is_ok();
        Self { report: position.map(|position| &accounting.usage[position]), is_hidden, gres: &accounting.gres }
    }

    /// Formats a figure of this usage. A hidden one is `?`, because 0 would show a spent budget as unused.
    pub(super) fn show(&self, figure: impl Display) -> String {
        if self.is_hidden { "?".to_owned() } else { figure.to_string() }
    }

    pub(super) fn running_jobs(&self) -> u64 {
        self.report.map_or(0, |report| report.jobs)
    }

    pub(super) fn submitted_jobs(&self) -> u64 {
        self.report.map_or(0, |report| report.submitted)
    }

    pub(super) fn held(&self, tres: &Tres) -> u64 {
        let mut held = self.report.into_iter().flat_map(|report| &report.held);
        held.find(|(other, _)| other == tres).map_or(0, |(_, amount)| *amount)
    }

    /// Returns what has been used of a resource or, with `None`, of run time.
    pub(super) fn used_s(&self, tres: Option<&Tres>) -> u64 {
        self.report.map_or(0, |report| amount_of(&report.used_s, tres))
    }

    /// Returns what the running jobs may still use of a resource.
    pub(super) fn reserved_s(&self, tres: &Tres) -> u64 {
        self.report.map_or(0, |report| amount_of(&report.reserved_s, Some(tres)))
    }

    /// Returns the resources to list: the cluster's, and any other that the group uses or that `limits` name.
    pub(super) fn resources(&self, limits: &Limits) -> Vec<Tres> {
        let mut all = ALWAYS_LISTED.to_vec();
        all.extend(self.gres.iter().map(|name| Tres::Gres { name: name.clone(), kind: None }));
        all.extend(limits.iter().filter_map(|(limit, _)| limit.tres.clone()));
        if let Some(report) = self.report {
            all.extend(report.held.iter().map(|(tres, _)| tres.clone()));
            all.extend(report.used_s.iter().filter_map(|(tres, _)| tres.clone()));
        }
        all.sort_unstable();
        all.dedup();
        all
    }
}

fn amount_of(amounts: &[(Measure, u64)], wanted: Option<&Tres>) -> u64 {
    amounts.iter().find(|(measure, _)| measure.as_ref() == wanted).map_or(0, |(_, amount)| *amount)
}
