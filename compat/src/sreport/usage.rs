//! Adds up records. The sums grow with the number of users, accounts and job sizes, not with the number of jobs.

use std::{collections::BTreeMap, ops::Range};

use gpun_core::{
    TimeMs,
    accounting::{Book, ROOT, Tres, book::BookView},
    history::{AttemptEnd, Record},
    job::NodeAlloc,
    node::Node,
    reservation::{Flag, Reservation},
    run::Run,
};

use super::{
    options::{Options, Resources},
    query::{Kind, Query},
};
use crate::sacctmgr::limit;

/// An amount times seconds, for each resource of the report.
pub(super) type Times = Vec<u64>;

/// Adds `more` to `sum`, which may still be empty.
pub(super) fn add_times(sum: &mut Times, more: &[u64]) {
    sum.resize(more.len(), 0);
    sum.iter_mut().zip(more).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
}

/// What the cluster has of one resource.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Capacity {
    pub count: u64,
    /// The count times the seconds of the period that have passed.
    pub reported: u64,
    /// The part of that in reservations for maintenance.
    pub planned_down: u64,
}

/// The sums of one report.
pub struct Usage<'a> {
    pub(super) query: &'a Query,
    pub(super) cluster: &'a str,
    pub(super) resources: Vec<Tres>,
    pub(super) capacity: Vec<Capacity>,
    /// By account and user.
    pub(super) used: BTreeMap<(String, String), Times>,
    /// For [`Kind::Sizes`]: time or number of jobs, by account and size.
    pub(super) sizes: BTreeMap<(String, u64), u64>,
    book: Book,
    now: TimeMs,
}

impl<'a> Usage<'a> {
    /// Without any job or node.
    pub fn new(asked: &Options, query: &'a Query, accounting: &'a BookView, now: TimeMs) -> Self {
        let resources = match &asked.resources {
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
            now,
        }
    }

    /// Counts a node for the whole period, because the history of nodes is not kept.
    pub fn add_node(&mut self, node: &Node, reservations: &[Reservation]) {
        let holds = |one: &&Reservation| one.has(Flag::Maint) && one.nodes.contains(&node.name);
        let mut closed: Vec<_> = reservations.iter().filter(holds).map(|one| (one.start, one.end)).collect();
        closed.sort_unstable();
        // Reservations may overlap.
        let (mut closed_s, mut counted) = (0, TimeMs(0));
        for (start, end) in closed {
            closed_s += self.within_s(start.max(counted).as_s()..end.as_s());
            counted = counted.max(end);
        }
        let passed_s = self.within_s(0..u64::MAX);
        for (tres, capacity) in self.resources.iter().zip(&mut self.capacity) {
            let count = of_node(node, tres);
            capacity.count = capacity.count.saturating_add(count);
            capacity.reported = capacity.reported.saturating_add(count.saturating_mul(passed_s));
            capacity.planned_down = capacity.planned_down.saturating_add(count.saturating_mul(closed_s));
        }
    }

    /// Counts one attempt of a job. Users, groups and partitions are selected by the controller.
    pub fn add(&mut self, record: &Record) {
        let job = &record.view.job;
        let Some(run) = &job.run else { return };
        let Some(ran_s) = self.ran_s(record, run) else { return };
        let account = job.spec.account.as_deref().unwrap_or(ROOT);
        let wanted = &self.query.accounts;
        if !wanted.is_empty() && !self.path(account).iter().any(|name| wanted.contains(name)) {
            return;
        }
        let amount = |tres| run.allocs.iter().map(|alloc| of_alloc(alloc, tres)).sum::<u64>();
        if self.query.kind == Kind::Sizes {
            let size = self.resources.first().map_or(0, amount);
            let sum = self.sizes.entry((account.to_owned(), size)).or_default();
            *sum = sum.saturating_add(if self.query.job_count { 1 } else { size.saturating_mul(ran_s) });
        } else {
            let times: Times = self.resources.iter().map(|tres| amount(tres).saturating_mul(ran_s)).collect();
            add_times(self.used.entry((account.to_owned(), job.owner.user.clone())).or_default(), &times);
        }
    }

    /// The accounts from `root` down to this one. An account that does not exist is directly below `root`.
    pub(super) fn path(&self, account: &str) -> Vec<String> {
        let mut path: Vec<String> = self.book.line(account).map(|one| one.name.clone()).collect();
        if path.is_empty() {
            path = vec![account.to_owned(), ROOT.to_owned()];
            path.dedup();
        }
        path.reverse();
        path
    }

    /// How many of these seconds are in the period and have passed.
    fn within_s(&self, span: Range<u64>) -> u64 {
        let period = &self.query.period;
        span.end.min(period.end).min(self.now.as_s()).saturating_sub(span.start.max(period.start))
    }

    /// How long a run ran in the period; none if it is wholly outside.
    fn ran_s(&self, record: &Record, run: &Run) -> Option<u64> {
        let job = &record.view.job;
        let (since, paused_ms) = job.suspension.as_ref().map_or((None, 0), |one| (one.since, one.total_ms));
        let start_s = run.launched.unwrap_or(run.placed).as_s();
        // The record of an attempt whose node was lost may have no end. It must not count as still running.
        let is_over = record.end != AttemptEnd::WithJob;
        let last = if is_over { job.end_order.map_or(run.placed, |order| order.since) } else { self.now };
        let end_s = since.or(job.ended).unwrap_or(last).as_s();
        let (within_s, whole_s) = (self.within_s(start_s..end_s), end_s.saturating_sub(start_s));
        // Only the sum of the earlier suspensions is known, so it is spread evenly over the run.
        let ran_s = within_s.saturating_mul(whole_s.saturating_sub(paused_ms / 1000)).checked_div(whole_s);
        (within_s > 0 || self.query.period.contains(&start_s)).then_some(ran_s.unwrap_or(0))
    }
}

fn of_node(node: &Node, tres: &Tres) -> u64 {
    match tres {
        Tres::Cpu | Tres::Billing => node.inventory.cpus.into(),
        Tres::Memory => node.inventory.memory.0,
        Tres::Gres { name, kind } => node.gres_count(name, kind.as_deref()).into(),
        other => u64::from(*other == Tres::Node),
    }
}

fn of_alloc(alloc: &NodeAlloc, tres: &Tres) -> u64 {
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
