//! Runs the [queue of transfers](gpun_core::transfer) on the depot's clock and traffic.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use gpun_core::{
    NodeId, TimeMs,
    transfer::{TransferQueue, Urgency},
};
use gpun_depot::turn::STALLED_AFTER;
use gpun_proto::pb::{DepotTransfer, DepotTurn};
use parking_lot::{Condvar, Mutex};

use crate::jobs::JobKey;

/// The longest delay of the answer to a transfer that goes on waiting.
const ANSWER_DELAY: Duration = Duration::from_secs(1);

/// A sender that has not reported for this long hangs, or is cut off. It loses its place.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The queue of one direction.
pub(crate) struct Transfers {
    /// Returns the sum of all that has ever been transferred in that direction.
    traffic: fn() -> u64,
    began: Instant,
    table: Mutex<TransferTable>,
    freed: Condvar,
}

#[derive(Default)]
struct TransferTable {
    queue: TransferQueue<u64>,
    reports: BTreeMap<u64, Report>,
    last_number: u64,
}

struct Report {
    job: JobKey,
    transfer: DepotTransfer,
    at: Instant,
}

/// A transfer, which leaves the queue when this is dropped.
pub(crate) struct QueuedTransfer<'a> {
    transfers: &'a Transfers,
    number: u64,
    pub(crate) job: JobKey,
    node: NodeId,
}

impl TransferTable {
    fn turn_of(&self, number: u64) -> DepotTurn {
        let standing = self.queue.standing(&number);
        standing.map_or_else(DepotTurn::default, |standing| DepotTurn {
            may_send: standing.may_send,
            ahead: standing.ahead,
            remaining_s: standing.remaining_s,
        })
    }
}

impl Transfers {
    pub(crate) fn new(traffic: fn() -> u64) -> Self {
        Self { traffic, began: Instant::now(), table: Mutex::default(), freed: Condvar::new() }
    }

    fn now(&self) -> TimeMs {
        TimeMs(self.began.elapsed().as_millis() as u64)
    }

    /// Returns a transfer that enters the queue with its first report.
    pub(crate) fn begin(&self, job: JobKey, node: NodeId) -> QueuedTransfer<'_> {
        let mut table = self.table.lock();
        table.last_number += 1;
        QueuedTransfer { transfers: self, number: table.last_number, job, node }
    }

    pub(crate) fn of_job(&self, job: JobKey) -> Vec<DepotTransfer> {
        let table = self.table.lock();
        let of_job = table.reports.iter().filter(|(_, report)| report.job == job);
        let turn_of = |number, report: &Report| (report.at.elapsed() < STALLED_AFTER).then(|| table.turn_of(number));
        of_job.map(|(number, report)| DepotTransfer { turn: turn_of(*number, report), ..report.transfer }).collect()
    }
}

impl QueuedTransfer<'_> {
    /// Notes how far the transfer is, and returns its turn.
    pub(crate) fn report(&self, transfer: DepotTransfer, urgency: Urgency) -> DepotTurn {
        let mut table = self.transfers.table.lock();
        let TransferTable { queue, reports, .. } = &mut *table;
        for (silent, _) in reports.extract_if(.., |_, report| report.at.elapsed() > SILENCE_MAX) {
            queue.remove(&silent);
        }
        reports.insert(self.number, Report { job: self.job, transfer, at: Instant::now() });
        let now = self.transfers.now();
        queue.report(self.number, self.node, urgency, transfer.left_bytes, now);
        queue.grant((self.transfers.traffic)(), now);
        if transfer.turn.is_some_and(|known| !known.may_send) {
            self.transfers.freed.wait_while_for(&mut table, |table| !table.turn_of(self.number).may_send, ANSWER_DELAY);
        }
        table.turn_of(self.number)
    }
}

impl Drop for QueuedTransfer<'_> {
    fn drop(&mut self) {
        let mut table = self.transfers.table.lock();
        table.reports.remove(&self.number);
        table.queue.remove(&self.number);
        table.queue.grant((self.transfers.traffic)(), self.transfers.now());
        self.transfers.freed.notify_all();
    }
}
