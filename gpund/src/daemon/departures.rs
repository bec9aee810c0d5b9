//! Announces the jobs that are about to move, tells their next nodes which chunks are stored, and copies their memory
//! ahead where there is time. [`gpun_node::moving`] has the rules.
//!
//! Nothing is stored. After a restart of the daemon, a move that has begun continues without this help.

use std::collections::BTreeMap;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use gpun_core::desired::Desired;
use gpun_host::log::Discard as _;
use gpun_node::agent::{Held, Key};
use gpun_node::moving::{ANNOUNCED_BYTES_MIN, JournalPosition, LEAD_MAX_S, MoveCause, OutgoingMove, lead_s};
use gpun_node::shimlink::ShimCommand;
use gpun_proto::pb::from_node::Message;
use gpun_proto::pb::{self, FromNode};
use tokio::task::{JoinHandle, spawn_blocking};

use super::Daemon;
use super::images::run_helper;
use crate::checkpoint::vault::journal::{JournalKind, JournalPiece};
use crate::checkpoint::{announce_last_checkpoint, handled_bytes};
use crate::container::helpers::HelperGroup;
use crate::launch::shim_mode::ShimMode;
use crate::sys::{clock, probe, raw};

/// How often a delayed return is checked.
const RETURN_INTERVAL: Duration = Duration::from_millis(100);

/// How often jobs are measured when the lending hours are about to end.
const HOURS_INTERVAL: Duration = Duration::from_secs(5);

/// The moves that this node has announced.
#[derive(Default)]
pub(super) struct Departures {
    moves: BTreeMap<Key, AnnouncedMove>,
    /// When the end of the lending hours is checked next, by the boot clock.
    hours_due_ms: u64,
}

struct AnnouncedMove {
    progress: OutgoingMove,
    copy: Option<CopyTask>,
}

/// The task that waits for the child which copies a job's memory. Dropping it kills the child.
struct CopyTask(JoinHandle<()>);

impl Drop for CopyTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Daemon {
    /// Announces or withdraws a move, if the command to the attempt's supervisor begins or ends one.
    pub(super) fn note_order(&mut self, key: Key, command: &ShimCommand) {
        match command {
            ShimCommand::Release { within_s } if *within_s > 0 => self.note_saving(key),
            ShimCommand::AskTraining(Some(_)) if self.is_sending_save_next(key) => self.note_saving(key),
            ShimCommand::Stay | ShimCommand::AskTraining(None) => self.withdraw_move(key),
            _ => {}
        }
    }

    /// Returns true for a sealed training that has been asked to save for a move.
    fn is_sending_save_next(&self, key: Key) -> bool {
        let is_moving = self.node.ledger.view.held.get(&key).is_some_and(Held::is_training_moving);
        is_moving && self.disk.job_dir(key).read_launch().is_ok_and(|spec| spec.sealed.is_some())
    }

    fn note_saving(&mut self, key: Key) {
        if let Some(announced) = self.departures.moves.get_mut(&key) {
            // An eviction ends the wait too. No further document may come that repeats the withheld order.
            if matches!(announced.progress.cause, MoveCause::Return { .. }) {
                self.node.allow_return(key);
            }
            announced.progress.cause = MoveCause::Saving;
            announced.copy = None;
        } else if self.movable_bytes(key).is_some() || self.is_sending_save_next(key) {
            self.announce_move(key, MoveCause::Saving);
        }
    }

    /// Removes from a document the orders to return home that wait for a copy of the job's memory.
    pub(super) fn delay_returns(&mut self, desired: &mut Desired) {
        if self.node.desired().is_some_and(|current| desired.as_of < current.as_of) {
            return;
        }
        for job in &mut desired.jobs {
            let key = Key { job: job.job, attempt: job.attempt };
            if job.returns {
                self.announce_return(key);
            }
            let cause = self.departures.moves.get(&key).map(|announced| announced.progress.cause);
            if matches!(cause, Some(MoveCause::Return { .. })) {
                if !job.returns {
                    self.withdraw_move(key);
                }
                job.returns = false;
            }
        }
    }

    fn announce_return(&mut self, key: Key) {
        let is_known = self.node.ledger.view.held.get(&key).is_none_or(|held| held.wish.returns);
        if is_known || self.departures.moves.contains_key(&key) {
            return;
        }
        // A session gets the same order when it falls asleep, and no node expects it then.
        let is_session = self.disk.job_dir(key).read_launch().is_ok_and(|spec| spec.moves.session);
        if !is_session && let Some(bytes) = self.movable_bytes(key) {
            self.announce_move(key, MoveCause::Return { until_ms: clock::boot_ms() + lead_s(bytes) * 1000 });
        }
    }

    /// Forgets the moves that are over, and begins those that are due. Returns when to call this again.
    pub(super) fn check_departures(&mut self) -> Option<Duration> {
        let now_ms = clock::boot_ms();
        let node = &mut self.node;
        self.departures.moves.retain(|key, _| node.ledger.view.held.contains_key(key));
        let mut return_wait = None;
        for (key, announced) in &mut self.departures.moves {
            if announced.progress.delays_return(now_ms) {
                return_wait = Some(RETURN_INTERVAL);
            } else if matches!(announced.progress.cause, MoveCause::Return { .. }) {
                announced.progress.cause = MoveCause::Saving;
                node.allow_return(*key);
            }
        }
        return_wait.into_iter().chain(self.check_end_of_hours(now_ms)).min()
    }

    fn check_end_of_hours(&mut self, now_ms: u64) -> Option<Duration> {
        let leave_at = self.offer.borrow().1;
        let left_s = leave_at.map(|time| time.since_s(probe::now())).filter(|left_s| *left_s <= LEAD_MAX_S);
        let Some(left_s) = left_s else {
            let for_hours = self.departures.moves.iter().filter(|(_, known)| known.progress.cause == MoveCause::Hours);
            let outdated: Vec<Key> = for_hours.map(|(key, _)| *key).collect();
            for key in outdated {
                self.withdraw_move(key);
            }
            return None;
        };
        if now_ms >= self.departures.hours_due_ms {
            self.departures.hours_due_ms = now_ms + HOURS_INTERVAL.as_millis() as u64;
            for key in self.node.ledger.keys() {
                if left_s > 0
                    && !self.departures.moves.contains_key(&key)
                    && self.movable_bytes(key).is_some_and(|bytes| left_s <= lead_s(bytes))
                {
                    self.announce_move(key, MoveCause::Hours);
                }
            }
        }
        Some(HOURS_INTERVAL)
    }

    /// Returns the memory that a dump would handle, if the attempt runs, may be saved and is large enough to announce.
    fn movable_bytes(&self, key: Key) -> Option<u64> {
        let spec = self.disk.job_dir(key).read_launch().ok()?;
        if !self.node.runs(key) || spec.moves.by_itself || spec.moves.nodes > 1 {
            return None;
        }
        let bytes = handled_bytes(&self.cgroups, &spec.cgroup());
        (bytes >= ANNOUNCED_BYTES_MIN).then_some(bytes)
    }

    fn announce_move(&mut self, key: Key, cause: MoveCause) {
        let progress = OutgoingMove::new(cause, clock::boot_ms());
        self.departures.moves.insert(key, AnnouncedMove { progress, copy: None });
        self.node.report_move(key, true);
        let dir = self.disk.job_dir(key);
        spawn_blocking(move || {
            if let Err(error) = announce_last_checkpoint(&dir) {
                tracing::debug!(job = %key, %error, "cannot name the chunks of the last checkpoint");
            }
        });
    }

    fn withdraw_move(&mut self, key: Key) {
        if self.departures.moves.remove(&key).is_some() {
            self.node.report_move(key, false);
        }
    }

    /// Announces all moves on a new stream.
    pub(super) fn repeat_moves(&mut self) {
        for key in self.departures.moves.keys() {
            self.node.report_move(*key, true);
        }
    }

    /// Answers the node that expects a job. The leader has checked that it does.
    pub(super) fn answer_chunk_names(&mut self, request: &pb::AskChunkNames) {
        let key = Key::new(request.job_id, request.attempt);
        let Some(announced) = self.departures.moves.get_mut(&key) else { return };
        if announced.copy.take_if(|copy| copy.0.is_finished()).is_some() {
            announced.progress.on_copy_stored();
        }
        let dir = self.disk.job_dir(key);
        let read = |kind, round, index| JournalPiece::read(dir.path(), kind, JournalPosition { round, index });
        let piece = read(JournalKind::Names, request.round, request.index).unwrap_or_default();
        announced.progress.on_work_reported(request.index.wrapping_add(request.fetched_bytes), clock::boot_ms());
        let is_saving = announced.progress.cause == MoveCause::Saving;
        if announced.progress.on_request(request.is_idle && piece.records.is_empty(), clock::boot_ms()) {
            let task = CopyTask(tokio::spawn(run_copy(key, self.copy_command(key))));
            self.departures.moves.entry(key).and_modify(|announced| announced.copy = Some(task));
        }
        // The places hold keys, which another node gets only once the job is leaving.
        let places = (is_saving && request.wants_places)
            .then(|| read(JournalKind::Places, request.places_round, request.places_index))
            .and_then(Result::ok)
            .map(|JournalPiece { start, records }| pb::ChunkPlaces { round: start.round, index: start.index, records });
        let answer = pb::ChunkNames {
            job_id: request.job_id,
            next_node: request.next_node,
            round: piece.start.round,
            index: piece.start.index,
            names: piece.records,
            places,
            is_saving,
            source_at: String::new(),
        };
        if let Some(link) = &self.link {
            link.send(FromNode { message: Some(Message::ChunkNames(answer)) }).ignore_closed();
        }
    }

    fn copy_command(&self, key: Key) -> io::Result<Command> {
        let mut command = Command::new(&self.shim);
        command.arg(ShimMode::CopyAhead.word()).arg(self.disk.job_dir(key).path());
        command.env_clear().current_dir("/").stdin(Stdio::null());
        raw::die_with_parent(&mut command);
        HelperGroup::Large.place(&mut command, &self.site.cgroup_parent())?;
        Ok(command)
    }
}

async fn run_copy(key: Key, command: io::Result<Command>) {
    match run_helper(command).await {
        Ok(()) => tracing::info!(job = key.job.0, "copied memory ahead"),
        Err(error) => tracing::warn!(job = key.job.0, %error, "cannot copy memory ahead; the move sends all of it"),
    }
}
