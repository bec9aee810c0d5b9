//! Takes the snapshots of a job's files that nodes deposit.
//!
//! A deposit is a *round* of three requests. The node asks whether the snapshot is wanted ([`JobFiles::admit`]). It
//! sends the lists, and learns which contents the depot lacks ([`JobFiles::needs`]). It sends those that fit into the
//! quota, and then the snapshot itself ([`JobFiles::deposit`]). Files without room stay on the node and are recorded as
//! *unsent*. A later round brings them, once the sync agent has made room.
//!
//! The node may belong to another lab. Its lists, sizes and texts are checked or cut before they are used.

use std::{collections::HashSet, path::PathBuf, time::Instant};

use gpun_core::{Digest, job::Job};
use gpun_depot::training::is_training_path;
use gpun_depot::{client::name, error::DepotError, list};
use gpun_proto::pb::{DepotOccasion, DepotSnapshot, DepotUnsent, DepotUnsentFile, FileList};

use super::{
    JobContext, JobFiles,
    contents::{Garbage, ListReader, target_rules},
    output::output_files,
    record::{AttemptRecord, EarlierFiles, JobRecord, is_last},
    rounds::{add_round, keep_restart},
    target::{only_in, targets},
};
use crate::files::if_usable;

/// The bounds on the texts in a snapshot: how many paths it may name, and how many bytes each may have.
const NAMED_MAX: usize = 20;
const TEXT_MAX_BYTES: usize = 300;

/// A snapshot that a node is allowed to send.
#[derive(Clone, Copy)]
pub(crate) struct DepositTicket {
    pub attempt: u32,
    pub occasion: DepotOccasion,
    pub opened: Instant,
}

/// The depot's decision on whether a node should send a snapshot.
pub(crate) enum Admission {
    Send,
    /// The depot has had an earlier round. Another is worthwhile only if one of these files fits.
    SendIfRoom(WantedRoom),
    /// The depot wants nothing more of this attempt.
    Done,
}

/// Says which files of a snapshot may use the part of the quota that is reserved for results.
pub(crate) struct ReserveAccess {
    pub for_results: bool,
    pub for_others: bool,
}

/// The sizes of the smallest files that are still on a node.
#[derive(Clone, Copy)]
pub(crate) struct WantedRoom {
    pub for_result: Option<u64>,
    pub for_other: Option<u64>,
}

#[derive(Default)]
struct FoundContents {
    present: Vec<PathBuf>,
    /// The name and size of each content that the depot does not have.
    lacking: Vec<(Digest, u64)>,
}

impl JobFiles {
    /// Returns the node that has run an attempt.
    pub(crate) fn node_of(&self, attempt: u32) -> Option<&str> {
        self.record.find_attempt(attempt).map(|attempt| attempt.node.as_str())
    }

    pub(crate) fn is_latest_attempt(&self, attempt: u32) -> bool {
        self.record.attempt == attempt
    }

    /// Records the job's present attempt, which has run, if the depot has lost its record or made it in version 20.
    pub(crate) fn recover_attempt(&mut self, context: JobContext<'_>, job: &Job) -> Result<(), DepotError> {
        if self.record.attempt < job.attempt.0 {
            self.record.attempt = job.attempt.0;
            self.note_repeated_output(job);
            self.begin_streams(job, &[], output_files(context.state, job))?;
        }
        if self.record.find_attempt(job.attempt.0).is_none() {
            self.add_attempt(context);
            self.save()?;
        }
        Ok(())
    }

    /// Decides whether a node is to send a snapshot of a recorded attempt.
    pub(crate) fn admit(&mut self, context: JobContext<'_>, ticket: DepositTicket) -> Result<Admission, DepotError> {
        let is_periodic = ticket.occasion == DepotOccasion::Periodic;
        if is_periodic && ticket.attempt != self.record.attempt {
            return Ok(Admission::Done);
        }
        let is_superseded = self.record.snapshot_attempt > ticket.attempt;
        let is_discarded = self.record.is_discarded;
        let is_requested = self.activity.requested.is_some();
        let is_save_obsolete = self.is_save_obsolete(ticket);
        let Some(attempt) = self.record.find_attempt_mut(ticket.attempt) else { return Ok(Admission::Done) };
        let has_deposited = attempt.ended_as.is_some();
        let may_bring_more = !has_deposited || (attempt.has_unsent() && is_last(ticket.occasion));
        if attempt.is_abandoned || !may_bring_more {
            return Ok(Admission::Done);
        }
        if ticket.occasion == DepotOccasion::Abandoned {
            attempt.is_abandoned = true;
            self.save()?;
            return Ok(Admission::Done);
        }
        if ticket.occasion == DepotOccasion::NotStarted || is_discarded || (attempt.is_continued && is_superseded) {
            attempt.close();
            self.save()?;
            return Ok(Admission::Done);
        }
        let wanted = wanted_room(attempt);
        // The next snapshot leaves that save out, so its node need not wait for room for it.
        let awaits_obsolete_save = is_save_obsolete
            && attempt.unsent().flat_map(|unsent| &unsent.first).any(|file| is_training_path(&file.path));
        if context.has_ended() && !self.record.is_released && self.lists().job_lists(&self.record).is_ok() {
            // This removes the ended job's checkpoints, which makes room for its results.
            self.save_and_collect(context, Garbage::Delivered)?;
        }
        // The node may remove its files after this snapshot, so it must send again what the store has lost.
        if !is_periodic {
            self.store.scrub_below(&self.folder.join("files"))?;
        }
        let needs_room = has_deposited && !is_requested && !awaits_obsolete_save;
        Ok(if needs_room { Admission::SendIfRoom(wanted) } else { Admission::Send })
    }

    /// Returns true once the job has started again without the save of this attempt.
    pub(crate) fn is_save_obsolete(&self, ticket: DepositTicket) -> bool {
        self.record.saves_training && !self.record.is_latest_state(ticket.attempt, ticket.occasion)
    }

    /// Returns the next round of each node that has files of an ended job, if room is all that these rounds wait for.
    pub(crate) fn rounds_awaiting_room(&self, context: JobContext<'_>) -> Option<Vec<(DepositTicket, WantedRoom)>> {
        if !context.has_ended() || self.node_of_unrecorded_attempt(context).is_some() {
            return None;
        }
        let mut rounds = Vec::new();
        for attempt in self.record.attempts.iter().filter(|attempt| attempt.is_open()) {
            let has_unreadable = attempt.unsent().flat_map(|unsent| &unsent.first).any(|file| !file.problem.is_empty());
            if attempt.ended_as.is_none() || has_unreadable {
                return None;
            }
            let ticket =
                DepositTicket { attempt: attempt.number, occasion: attempt.ended_as(), opened: Instant::now() };
            rounds.push((ticket, wanted_room(attempt)));
        }
        Some(rounds)
    }

    /// Decides which files of a snapshot may fill the whole quota.
    ///
    /// Files that do not come home by themselves must leave room for the results of other jobs, unless the user has
    /// asked for them or the job restarts from them.
    pub(crate) fn reserve_access(&self, context: JobContext<'_>, ticket: DepositTicket) -> ReserveAccess {
        let is_latest = self.record.is_latest_state(ticket.attempt, ticket.occasion);
        let restarts = !context.has_ended() && is_last(ticket.occasion) && ticket.occasion != DepotOccasion::Saved;
        let is_timed = matches!(ticket.occasion, DepotOccasion::Checkpoint | DepotOccasion::Periodic);
        let are_results_due = is_latest && !is_timed;
        ReserveAccess {
            for_results: are_results_due || self.record.wants_all,
            for_others: (is_latest && restarts) || self.record.wants_all,
        }
    }

    /// Returns the lengths from which a node continues the output of an attempt, if that is still the job's output.
    pub(crate) fn lengths_for(&self, attempt: u32) -> Vec<u64> {
        if attempt == self.record.attempt { self.node_lengths() } else { Vec::new() }
    }

    pub(crate) fn open_upload(&mut self) {
        self.activity.open_uploads += 1;
    }

    pub(crate) fn close_upload(&mut self) {
        self.activity.open_uploads = self.activity.open_uploads.saturating_sub(1);
    }

    /// Takes the node's copy of the list that was sent from home, if the depot has lost its own.
    fn recover_base(&mut self, snapshot: &DepotSnapshot) -> Result<(), DepotError> {
        let is_lost = !self.has_content(name(&self.record.base)?);
        // The node must have sent the list itself, or it could name one of the user's other files.
        if is_lost && if_usable(self.store.read_list(&self.own_path(name(&snapshot.base)?)))?.is_some() {
            self.record.base.clone_from(&snapshot.base);
        }
        Ok(())
    }

    /// Returns the contents of a snapshot that the depot needs and lacks, with their sizes.
    pub(crate) fn needs(
        &mut self,
        context: JobContext<'_>,
        ticket: DepositTicket,
        snapshot: &DepotSnapshot,
    ) -> Result<Vec<(Digest, u64)>, DepotError> {
        self.recover_base(snapshot)?;
        if ticket.attempt == self.record.attempt && ticket.occasion != DepotOccasion::Rescued {
            self.give_up_lost_lists()?;
        }
        let mut lists = self.lists();
        let record = record_with(&mut lists, &self.record, context, ticket, snapshot)?;
        let lacking = self.find_contents(&mut lists, context, &record, snapshot)?.lacking;
        if is_last(ticket.occasion) && ticket.attempt == self.record.attempt {
            let restart = lists.get(&snapshot.restart)?;
            self.expect_save(ticket.attempt, &restart);
        }
        Ok(lacking)
    }

    /// Looks for the contents of a snapshot that a record with it needs.
    fn find_contents(
        &self,
        lists: &mut ListReader<'_>,
        context: JobContext<'_>,
        record: &JobRecord,
        snapshot: &DepotSnapshot,
    ) -> Result<FoundContents, DepotError> {
        let mut of_snapshot = HashSet::new();
        for list_name in [&snapshot.results, &snapshot.workspace, &snapshot.restart, &snapshot.home] {
            of_snapshot.extend(list::stored(&*lists.get(list_name)?));
        }
        let sent: HashSet<Digest> = list::contents(&*lists.get(&record.base)?).collect();
        let mut found = FoundContents::default();
        for (content, size) in lists.needed_contents(record, context.has_ended())? {
            if !of_snapshot.contains(&content) {
                continue;
            }
            let path = if sent.contains(&content) { self.locate(content) } else { self.own_path(content) };
            match self.store.files.size(&path) {
                Some(stored) if stored == size => found.present.push(path),
                // The limit `results_gib` is applied to the sizes in the lists, so a node must not understate them.
                Some(_) => return Err(DepotError::Invalid("a file list has a wrong size".to_owned())),
                None => found.lacking.push((content, size)),
            }
        }
        Ok(found)
    }

    /// Records a snapshot, and returns when it and the attempt's output are on disk.
    pub(crate) fn deposit(
        &mut self,
        context: JobContext<'_>,
        ticket: DepositTicket,
        snapshot: &DepotSnapshot,
    ) -> Result<(), DepotError> {
        let had_deposited = self.record.find_attempt(ticket.attempt).is_some_and(|attempt| attempt.ended_as.is_some());
        let is_late_round = ticket.occasion == DepotOccasion::Periodic && ticket.attempt != self.record.attempt;
        if self.record.is_discarded || is_late_round || (had_deposited && !is_last(ticket.occasion)) {
            return Ok(());
        }
        self.recover_base(snapshot)?;
        let mut lists = self.lists();
        let mut record = record_with(&mut lists, &self.record, context, ticket, snapshot)?;
        let found = self.find_contents(&mut lists, context, &record, snapshot)?;
        if !found.lacking.is_empty() {
            return Err(DepotError::Missing("the depot lacks contents that the snapshot names".to_owned()));
        }
        // Contents of a round that broke off were put, but never flushed.
        self.store.files.flush(&found.present)?;
        self.flush_output()?;
        lists.store_derived()?;
        // The same lists may have brought contents again that were lost.
        self.plan.take_if(|plan| plan.lost.is_some());

        if unsent_amount(&record, ticket.attempt) != unsent_amount(&self.record, ticket.attempt) {
            self.activity.last_progress = Some(Instant::now());
        }
        if !had_deposited && record.is_latest_state(ticket.attempt, ticket.occasion) {
            record.needs_pull = None;
            // A delivery that keeps failing must stay visible while rounds succeed.
            if ticket.occasion != DepotOccasion::Periodic {
                self.activity.files_problem = None;
            }
            if ticket.occasion == DepotOccasion::EndedUnsynced {
                let node = self.node_of(ticket.attempt).unwrap_or_default();
                record.needs_pull = Some(format!("{node} restarted before they were safe on its disk, so check them"));
            }
        }
        self.record = record;
        if ticket.occasion == DepotOccasion::Periodic {
            self.renew_request();
        } else {
            // A snapshot that was opened before a pull's request is too old to answer it.
            self.activity.requested.take_if(|requested| *requested <= ticket.opened);
        }
        self.save_and_collect(context, Garbage::All)
    }

    /// Returns true if this is the latest snapshot, and the job would start again from it.
    pub(crate) fn restarts_from(&self, snapshot: &DepotSnapshot) -> bool {
        !self.record.restarts_from_older
            && self.record.snapshot.as_ref().is_some_and(|latest| latest.taken_ms == snapshot.taken_ms)
    }
}

/// Returns a copy of `record` to which `snapshot` has been applied. Nothing is written.
fn record_with(
    lists: &mut ListReader<'_>,
    record: &JobRecord,
    context: JobContext<'_>,
    ticket: DepositTicket,
    snapshot: &DepotSnapshot,
) -> Result<JobRecord, DepotError> {
    // These three lists must be named. Only that of the job's home may be left out.
    for list in [&snapshot.results, &snapshot.workspace, &snapshot.restart] {
        name(list)?;
    }
    let mut snapshot = bounded(snapshot);
    let mut record = record.clone();
    let is_partial = snapshot.unsent_results.is_some() || snapshot.unsent_others.is_some();
    if let Some(attempt) = record.find_attempt_mut(ticket.attempt) {
        attempt.unsent_results = snapshot.unsent_results.take();
        attempt.unsent_others = snapshot.unsent_others.take();
        attempt.unsent_output = snapshot.unsent_output;
        if is_last(ticket.occasion) {
            attempt.owes_snapshot = false;
            attempt.set_ended_as(ticket.occasion);
        }
    }
    if !record.is_latest_state(ticket.attempt, ticket.occasion) {
        add_earlier(lists, &mut record, ticket.attempt, &snapshot)?;
        return Ok(record);
    }
    if ticket.occasion == DepotOccasion::Periodic {
        add_round(lists, &mut record, ticket.attempt, &mut snapshot)?;
    } else if record.has_round_before_pull(context, ticket) {
        let pulled_home = snapshot.home.clone();
        keep_restart(lists, &record, &mut snapshot)?;
        // The snapshot has one list of the job's home, which `pull --all` needs as it is now.
        if record.wants_all {
            snapshot.home = pulled_home;
        }
    } else {
        record.restarts_from_older = is_partial && !context.has_ended();
        if record.restarts_from_older {
            keep_restart(lists, &record, &mut snapshot)?;
        }
    }
    if is_last(ticket.occasion) {
        record.previous_round.take_if(|previous| previous.attempt == ticket.attempt);
    }
    if ticket.occasion == DepotOccasion::Checkpoint {
        record.has_saved_itself = false;
    }
    record.drop_files_before_resumption(context);
    record.is_unaligned = !record.pushes.is_empty();
    record.snapshot = Some(snapshot);
    record.snapshot_attempt = ticket.attempt;
    record.set_snapshot_occasion(ticket.occasion);
    Ok(record)
}

/// Adds to a record those files of a snapshot that are nowhere else, as files of an attempt that the job did not
/// continue from.
pub(super) fn add_earlier(
    reader: &mut ListReader<'_>,
    record: &mut JobRecord,
    attempt: u32,
    snapshot: &DepotSnapshot,
) -> Result<(), DepotError> {
    let mut lists = reader.job_lists(record)?.without_earlier_versions();
    // The attempt's own last snapshot is about to be replaced, so it does not count as another place.
    let is_own_last = record.snapshot_attempt == attempt && is_last(record.snapshot_occasion());
    let latest = if is_own_last { FileList::default() } else { targets(&lists, target_rules(record)).complete };
    reader.put_snapshot(&mut lists, snapshot)?;
    let all = targets(&lists, target_rules(record)).complete;
    let left = only_in(&all, &[&lists.base, &lists.delivered, &latest]);
    record.earlier.retain(|earlier| earlier.is_round || earlier.attempt != attempt);
    if !left.entries.is_empty() {
        record.earlier.push(EarlierFiles { attempt, list: reader.add_derived(left), is_round: false });
        record.holds_files = true;
    }
    Ok(())
}

/// Returns the number of an attempt's unsent files, and the bytes of its unsent output.
fn unsent_amount(record: &JobRecord, attempt: u32) -> Option<(u64, u64)> {
    let attempt = record.find_attempt(attempt)?;
    Some((attempt.unsent().fold(0, |sum, unsent| sum.saturating_add(unsent.files)), attempt.unsent_output))
}

fn wanted_room(attempt: &AttemptRecord) -> WantedRoom {
    // Nodes send output in pieces of 1 MiB, so room for one piece is enough to advance.
    let output = (attempt.unsent_output > 0).then_some(attempt.unsent_output.min(1 << 20));
    let result = attempt.unsent_results.as_ref().and_then(|unsent| unsent.smallest);
    WantedRoom {
        for_result: output.into_iter().chain(result).min(),
        for_other: attempt.unsent_others.as_ref().and_then(|unsent| unsent.smallest),
    }
}

/// Cuts the texts of a snapshot, which another lab has written, to the size that a record holds.
fn bounded(snapshot: &DepotSnapshot) -> DepotSnapshot {
    let mut snapshot = DepotSnapshot { base: Vec::new(), ..snapshot.clone() };
    snapshot.environments.truncate(NAMED_MAX);
    for path in &mut snapshot.environments {
        path.truncate(TEXT_MAX_BYTES);
    }
    snapshot.fingerprint.truncate(blake3::OUT_LEN);
    for unsent in [&mut snapshot.unsent_results, &mut snapshot.unsent_others, &mut snapshot.held].into_iter().flatten()
    {
        bound_unsent(unsent);
    }
    snapshot
}

fn bound_unsent(unsent: &mut DepotUnsent) {
    unsent.first.truncate(NAMED_MAX);
    for file in &mut unsent.first {
        bound_file(file);
    }
}

pub(super) fn bound_file(file: &mut DepotUnsentFile) {
    file.path.truncate(TEXT_MAX_BYTES);
    file.problem = file.problem.chars().filter(|character| !character.is_control()).take(TEXT_MAX_BYTES).collect();
}
