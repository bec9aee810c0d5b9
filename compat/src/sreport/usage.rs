//! Sums the records of jobs for a report. Memory grows with the number of users, accounts and job sizes, not with the
//! number of jobs.

use std::{collections::BTreeMap, ops::Range};

use gpun_core::{
    TimeMs,
    accounting::{Book, ROOT, Tres, book::BookView},
    history::{AttemptEnd, AttemptRecord},
    job::NodeAlloc,
    node::Node,
    reservation::{Reservation, ReservationFlag},
    run::Run,
};

use super::{
    options::{Options, Resources},
    query::{Query, ReportKind},
};
use crate::sacctmgr::limit;

/// For each resource of the report, its amount multiplied by the seconds for which it was used.
pub(super) type ResourceSeconds = Vec<u64>;

/// Adds `more` to `sum`, which may still be empty.
pub(super) fn add_times(sum: &mut ResourceSeconds, more: &[u64]) {
    sum.resize(more.len(), 0);
    for (total, added) in sum.iter_mut().zip(more) {
        *total = total.saturating_add(*added);
    }
}

/// The cluster's supply of one resource.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Capacity {
    pub count: u64,
    /// `count` multiplied by the seconds of the period that have elapsed.
    pub reported: u64,
    /// The part of `reported` that falls into maintenance reservations.
    pub planned_down: u64,
}

/// The sums of one report.
pub struct Usage<'a> {
    pub(super) query: &'a Query,
    pub(super) cluster: &'a str,
    pub(super) resources: Vec<Tres>,
    /// The capacity of each of `resources`.
    pub(super) capacity: Vec<Capacity>,
    /// The usage by account and user, for all reports except [`ReportKind::Sizes`].
    pub(super) used: BTreeMap<(String, String), ResourceSeconds>,
    /// For [`ReportKind::Sizes`]: time or number of jobs, by account and size.
    pub(super) sizes: BTreeMap<(String, u64), u64>,
    book: Book,
    nodes_from: TimeMs,
    now: TimeMs,
}

impl<'a> Usage<'a> {
    /// Returns empty sums, to which the caller adds nodes and jobs.
    pub fn new(options: &Options, query: &'a Query, accounting: &'a BookView, now: TimeMs) -> Self {
        let resources = match &options.resources {
            Resources::Usual => vec![Tres::Cpu],
            Resources::Named(named) => named.clone(),
            Resources::All => {
                let gres = accounting.gres.iter().filter_map(|name| limit::tres(&format!("gres/{name}")));
                [Tres::Cpu, Tres::Memory, Tres::Billing].into_iter().chain(gres).collect()
            }
        };
        Self {
            query,
            cluster: &accounting.cluster,
            capacity: vec![Capacity::default(); resources.len()],
            resources,
            used: BTreeMap::new(),
            sizes: BTreeMap::new(),
            book: Book::from_view(accounting),
            nodes_from: TimeMs(0),
            now,
        }
    }

    /// Leaves out the nodes' time before the cluster's history began. Call this before [`Usage::add_node`].
    pub fn count_nodes_from(&mut self, start: TimeMs) {
        self.nodes_from = start;
    }

    /// Counts a node for the rest of the period, because the history of nodes is not kept.
    pub fn add_node(&mut self, node: &Node, reservations: &[Reservation]) {
        let mut maintenance = Vec::new();
        for reservation in reservations {
            if reservation.has(ReservationFlag::Maint) && reservation.nodes.contains(&node.name) {
                maintenance.push((reservation.start, reservation.end));
            }
        }
        maintenance.sort_unstable();
        // Reservations may overlap, so each one counts only from where the earlier ones end.
        let mut maintenance_s = 0;
        let mut counted_until = self.nodes_from;
        for (start, end) in maintenance {
            maintenance_s += self.seconds_in_period(start.max(counted_until).as_s()..end.as_s());
            counted_until = counted_until.max(end);
        }
        let elapsed_s = self.seconds_in_period(self.nodes_from.as_s()..u64::MAX);
        for (tres, capacity) in self.resources.iter().zip(&mut self.capacity) {
            let count = node_amount(node, tres);
            capacity.count = capacity.count.saturating_add(count);
            capacity.reported = capacity.reported.saturating_add(count.saturating_mul(elapsed_s));
            capacity.planned_down = capacity.planned_down.saturating_add(count.saturating_mul(maintenance_s));
        }
    }

    /// Counts one attempt of a job. Users, groups and partitions are selected by the controller.
    pub fn add(&mut self, record: &AttemptRecord) {
        let job = &record.view.job;
        let Some(run) = &job.run else { return };
        let Some(ran_s) = self.ran_s(record, run) else { return };
        let account = job.spec.account.as_deref().unwrap_or(ROOT);
        let wanted = &self.query.accounts;
        if !wanted.is_empty() && !self.path(account).iter().any(|name| wanted.contains(name)) {
            return;
        }
        if self.query.kind == ReportKind::Sizes {
            let size = self.resources.first().map_or(0, |tres| run_amount(run, tres));
            let sum = self.sizes.entry((account.to_owned(), size)).or_default();
            *sum = sum.saturating_add(if self.query.job_count { 1 } else { size.saturating_mul(ran_s) });
        } else {
            let times: ResourceSeconds =
                self.resources.iter().map(|tres| run_amount(run, tres).saturating_mul(ran_s)).collect();
            add_times(self.used.entry((account.to_owned(), job.owner.user.clone())).or_default(), &times);
        }
    }

    /// Returns the accounts from `root` down to `account`. An account that does not exist counts as a child of `root`.
    pub(super) fn path(&self, account: &str) -> Vec<String> {
        let mut path: Vec<String> = self.book.line(account).map(|ancestor| ancestor.name.clone()).collect();
        if path.is_empty() {
            path = vec![account.to_owned(), ROOT.to_owned()];
            // `root` itself does not exist until accounting is set up.
            path.dedup();
        }
        path.reverse();
        path
    }

    /// Returns how many seconds of `span` are in the period and have elapsed.
    fn seconds_in_period(&self, span: Range<u64>) -> u64 {
        let period = &self.query.period;
        span.end.min(period.end).min(self.now.as_s()).saturating_sub(span.start.max(period.start))
    }

    /// Returns how long `run` was active in the period, or `None` if it is entirely outside.
    fn ran_s(&self, record: &AttemptRecord, run: &Run) -> Option<u64> {
        let job = &record.view.job;
        let suspended_since = job.suspension.as_ref().and_then(|suspension| suspension.since);
        let suspended_s = job.suspension.as_ref().map_or(0, |suspension| suspension.total_ms / 1000);
        let start_s = run.launched.unwrap_or(run.placed).as_s();
        // The record of an attempt whose node was lost may have no end. It must not count as still running.
        let is_over = record.end != AttemptEnd::WithJob;
        let fallback_end = if is_over { job.end_order.map_or(run.placed, |order| order.since) } else { self.now };
        let end_s = suspended_since.or(job.ended).unwrap_or(fallback_end).as_s();
        let in_period_s = self.seconds_in_period(start_s..end_s);
        if in_period_s == 0 && !self.query.period.contains(&start_s) {
            return None;
        }
        // Only the sum of the earlier suspensions is known, so it is spread evenly over the run.
        let total_s = end_s.saturating_sub(start_s);
        let active_s = total_s.saturating_sub(suspended_s);
        Some(in_period_s.saturating_mul(active_s).checked_div(total_s).unwrap_or(0))
    }
}

/// Returns the amount of a resource that a run holds on all its nodes.
fn run_amount(run: &Run, tres: &Tres) -> u64 {
    run.allocs.iter().map(|alloc| alloc_amount(alloc, tres)).sum()
}

fn node_amount(node: &Node, tres: &Tres) -> u64 {
    match tres {
        Tres::Cpu | Tres::Billing => node.inventory.cpus.into(),
        Tres::Memory => node.inventory.memory.0,
        Tres::Gres { name, kind } => node.gres_count(name, kind.as_deref()).into(),
        other => u64::from(*other == Tres::Node),
    }
}

fn alloc_amount(alloc: &NodeAlloc, tres: &Tres) -> u64 {
    match tres {
        Tres::Cpu | Tres::Billing => alloc.cpus.len(),
        Tres::Memory => alloc.memory.0,
        Tres::Gres { name, kind } => {
            let same = alloc.gres.iter().filter(|gres| gres.name == *name && (kind.is_none() || gres.kind == *kind));
            same.map(|gres| gres.indexes.len()).sum()
        }
        other => u64::from(*other == Tres::Node),
    }
}
