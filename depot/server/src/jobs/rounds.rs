//! Keeps the periodic snapshots of a running job, which are called *rounds*. See ADR 0035.
//!
//! The depot tells the node the interval, and the node keeps the time. A round has the job's files as they were at one
//! instant, unless it is *incomplete*: it leaves out files that the job was saving, or that have no room. For the user's
//! folder, the depot then puts their earlier versions in their place, and deletes nothing. But the job would start
//! again from the last complete round, because that mixture has never existed.
//!
//! The files that the latest round has replaced are kept too, while there is room. If the job starts again and cannot
//! use the latest files, because it was between two that belong together, its user can pull those.
//!
//! A pull takes half-written files too. So the node sends a round before it, and the job would start again from that.
//!
//! A round that brings more than logs suggests that the program saves itself. The leader is told, so that a job without
//! periodic checkpoints starts again from its files, and does not go back to the checkpoint of an old move.
//!
//! The state of a training is treated differently. Once the node says that its saves are whole, the earlier ones are
//! removed. They never outdate a checkpoint here, because the leader compares that with the save that the node reports.

use std::time::{Duration, Instant};

use gpun_core::{Digest, depot::DepotEvent, interval::WorkspaceInterval};
use gpun_depot::{
    attempt::is_log_name,
    client::name,
    error::DepotError,
    list,
    training::{is_training_path, without_training},
};
use gpun_proto::pb::{DepotAdmission, DepotOccasion, DepotSnapshot, FileEntry, FileList};

use super::{
    DepositTicket, JobContext, JobFiles,
    contents::{Garbage, ListReader, not_at_home, target_rules},
    record::{EarlierFiles, JobRecord, snapshot_of_results},
    status::first_and_more,
    target::{is_setting, only_in, shown_home_path, targets, with_older_entries},
    unix_ms,
};

/// A round that is older when a pull's snapshot begins was not sent for it. Nodes allow half of this time.
const ROUND_BEFORE_PULL_MAX: Duration = Duration::from_secs(120);

impl JobContext<'_> {
    /// Returns the interval of the job's rounds, if it runs and has any.
    pub(crate) fn interval(&self) -> Option<WorkspaceInterval> {
        let job = self.job.filter(|job| job.holds_resources())?;
        let node = self.state.node(job.run.as_ref()?.script_node()?)?;
        self.state.workspace_interval_on(job, node)
    }

    pub(super) fn brings_rounds_home(&self) -> bool {
        self.interval().is_some_and(|interval| interval.comes_home)
    }
}

impl JobFiles {
    /// Returns the news for the leader if the job had better start from its latest round than from its checkpoint.
    pub(crate) fn outdated_checkpoint(&self, context: JobContext<'_>) -> Option<DepotEvent> {
        let job = context.job.filter(|job| job.holds_resources() && job.attempt.0 == self.record.attempt)?;
        let checkpoint = job.checkpoint.as_ref().filter(|checkpoint| !checkpoint.is_outdated)?;
        let node = context.state.node(job.run.as_ref()?.script_node()?)?;
        let is_outdated = self.record.has_saved_itself && context.state.relies_on_own_files(job, node);
        is_outdated.then_some(DepotEvent::CheckpointOutdated(job.id, checkpoint.manifest))
    }

    /// Tells a node that begins a round what the depot has from the rounds before.
    pub(crate) fn describe_latest(&self, attempt: u32, admission: &mut DepotAdmission) {
        admission.restart = self.record.restart_list().to_vec();
        let Some(snapshot) = &self.record.snapshot else { return };
        admission.home.clone_from(&snapshot.home);
        let has_unsent = self.record.find_attempt(attempt).is_some_and(|attempt| attempt.has_unsent());
        if self.record.snapshot_attempt == attempt && self.record.is_from_round() && !has_unsent {
            admission.fingerprint.clone_from(&snapshot.fingerprint);
        }
    }

    /// Notes a round that has found nothing changed. Only times are affected, so the record is not written.
    pub(crate) fn note_unchanged(&mut self, ticket: DepositTicket) {
        if self.record.snapshot_attempt != ticket.attempt || !self.record.is_from_round() {
            return;
        }
        self.record.round_ms = unix_ms();
        self.record.whole_round_ms = self.record.round_ms;
        if let Some(snapshot) = &mut self.record.snapshot {
            snapshot.taken_ms = self.record.round_ms;
        }
    }

    /// Lets a pull wait anew for the node, which could not answer it during a round.
    pub(super) fn renew_request(&mut self) {
        if let Some(requested) = &mut self.activity.requested {
            *requested = Instant::now();
        }
    }

    /// Returns the list of the files that the latest round has replaced, if they may give way to other jobs' files.
    /// They may not once they are offered to the user, or while a snapshot that is being sent may count on them.
    pub(crate) fn spare_round(&self) -> Option<Digest> {
        if self.activity.open_uploads > 0 || !self.record.offered_previous_round().is_empty() {
            return None;
        }
        name(&self.record.previous_round.as_ref()?.list).ok()
    }

    /// Removes the files that the latest round has replaced. Returns false if the depot has none.
    pub(crate) fn drop_previous_round(&mut self, context: JobContext<'_>) -> Result<bool, DepotError> {
        let Some(previous) = self.record.previous_round.take() else { return Ok(false) };
        let list: Digest = name(&previous.list)?;
        self.save_and_collect(context, Garbage::NamedIn(list))?;
        Ok(true)
    }

    /// Returns true if the latest snapshot is a round's, and the job's user wants those at home.
    pub(super) fn is_round_due_at_home(&self, context: JobContext<'_>) -> bool {
        self.record.is_from_round() && context.brings_rounds_home()
    }

    /// Notes which files at home are versions that rounds have brought. The next round replaces those without keeping a
    /// copy, or each checkpoint that a program writes would take its user's space for two weeks.
    pub(super) fn note_interim_files(&mut self, merged_to: &[u8]) -> Result<(), DepotError> {
        let mut lists = self.lists();
        let others = only_in(&*lists.get(self.record.delivered_list())?, &[&*lists.get(&self.record.interim)?]);
        let interim = only_in(&*lists.get(merged_to)?, &[&others]);
        self.record.interim = self.store_list(&interim)?;
        Ok(())
    }

    /// Keeps those files of the latest round that are not at home, because the job goes back to an older checkpoint.
    pub(super) fn archive_round(&mut self) -> Result<(), DepotError> {
        let attempt = self.record.snapshot_attempt;
        let mut record = self.record.clone();
        record.previous_round = None;
        let lists = self.lists().job_lists(&record)?.without_earlier_versions();
        let all = targets(&lists, target_rules(&record)).complete;
        let left = only_in(&all, &[&lists.base, &lists.delivered]);
        record.earlier.retain(|earlier| !earlier.is_round || earlier.attempt != attempt);
        if !left.entries.is_empty() {
            record.earlier.push(EarlierFiles { attempt, list: self.store_list(&left)?, is_round: true });
            record.holds_files = true;
        }
        self.record = record;
        Ok(())
    }

    /// Returns the line for an attempt that starts from a round of an earlier one.
    pub(super) fn restart_line(&self, attempt: u32) -> Option<String> {
        if !self.record.is_from_round() {
            return None;
        }
        let node = self.node_of(self.record.snapshot_attempt)?;
        if self.record.restarts_from_older {
            return Some(format!(
                "attempt {attempt} started with the last whole copy of its files, because the latest that {node} had \
                 sent lacked some"
            ));
        }
        let age = age_text(self.record.round_ms);
        let mut line =
            format!("attempt {attempt} started with the files that {node} had last sent, {age} before that start");
        if let Some(files) = self.held_files() {
            line += &format!(", but without the latest version of {files}, which it was writing then");
        }
        Some(line)
    }

    /// Names the files that the latest round lacks because the job was writing them.
    fn held_files(&self) -> Option<String> {
        let held = self.record.snapshot.as_ref()?.held.as_ref()?;
        Some(first_and_more(&held.first.first()?.path, held.files))
    }

    /// Returns the lines on the rounds of a running job.
    pub(super) fn round_lines(&self, context: JobContext<'_>) -> Vec<String> {
        let Some(interval) = context.interval() else { return Vec::new() };
        let every = span_text(interval.every_s);
        let destination =
            if interval.comes_home && self.delivery_problem().is_none() { "home" } else { "to the depot" };
        let last = match self.record.whole_round_ms {
            0 => "no whole copy has been sent yet".to_owned(),
            whole_ms => format!("that last succeeded {} ago", age_text(whole_ms)),
        };
        let mut lines = vec![format!("its files are sent {destination} every {every}; {last}")];
        if let Some(files) = self.held_files() {
            let use_of_copy = if self.record.restarts_from_older { ", and is no copy to start again from" } else { "" };
            lines.push(format!("it was writing {files} at the last try, which therefore deleted nothing{use_of_copy}"));
        }
        lines
    }
}

/// Makes a round's snapshot complete from the one before, and notes what it replaces. The caller then stores it.
pub(super) fn add_round(
    lists: &mut ListReader<'_>,
    record: &mut JobRecord,
    attempt: u32,
    snapshot: &mut DepotSnapshot,
) -> Result<(), DepotError> {
    let older = record.snapshot.clone().unwrap_or_else(|| snapshot_of_results(record.delivered_list().to_vec(), 0));
    let has_unsent = record.find_attempt(attempt).is_some_and(|attempt| attempt.unsent().next().is_some());
    let is_incomplete = has_unsent || snapshot.may_lack_files;
    if is_incomplete {
        let has_whole_training = snapshot.has_whole_training;
        let pairs = [
            (&mut snapshot.results, &older.results),
            (&mut snapshot.workspace, &older.workspace),
            (&mut snapshot.restart, &older.restart),
            (&mut snapshot.home, &older.home),
        ];
        for (list_name, older_name) in pairs {
            let mut older_list = FileList::clone(&*lists.get(older_name)?);
            // Otherwise a job that always has a file open would fill the quota with the saves that it has deleted.
            if has_whole_training {
                older_list = without_training(&older_list);
            }
            let completed = with_older_entries(&*lists.get(list_name)?, &older_list);
            *list_name = lists.add_derived(completed);
        }
    }
    // The node reports a training's save as done once that is whole, and the leader then relies on it.
    record.restarts_from_older = is_incomplete && !snapshot.has_whole_training;
    if record.restarts_from_older {
        keep_restart(lists, record, snapshot)?;
    }
    let older = DepotSnapshot { restart: record.restart_list().to_vec(), ..older };
    let mut in_workspace = saved_files(&*lists.get(&older.restart)?, &*lists.get(&snapshot.restart)?);
    in_workspace.retain(|file| !record.saves_training || !is_training_path(&file.path));
    let in_home = saved_files(&*lists.get(&older.home)?, &*lists.get(&snapshot.home)?);
    record.has_saved_itself |=
        !in_workspace.is_empty() || in_home.iter().any(|file| !is_setting(&shown_home_path(&file.path)));

    let latest = lists.get(&snapshot.workspace)?;
    let base = lists.get(&record.base)?;
    let mut replaced = only_in(&*lists.get(&older.workspace)?, &[&latest, &base]);
    if record.saves_training {
        replaced = without_training(&replaced);
    }
    record.previous_round = None;
    if record.snapshot.is_some() && !replaced.entries.is_empty() {
        record.previous_round = Some(EarlierFiles { attempt, list: lists.add_derived(replaced), is_round: true });
    }
    record.round_ms = unix_ms();
    if !has_unsent && !record.restarts_from_older {
        record.whole_round_ms = record.round_ms;
    }
    Ok(())
}

/// Makes the job start from the same files after `snapshot` as before it.
pub(super) fn keep_restart(
    lists: &mut ListReader<'_>,
    record: &JobRecord,
    snapshot: &mut DepotSnapshot,
) -> Result<(), DepotError> {
    if let Some(older) = &record.snapshot {
        snapshot.restart.clone_from(&older.restart);
        snapshot.home.clone_from(&older.home);
    } else {
        // The list that was sent from home is among the user's files, and a snapshot's lists must be the job's own.
        let base = FileList::clone(&*lists.get(&record.base)?);
        snapshot.restart = lists.add_derived(base);
        snapshot.home.clear();
    }
    Ok(())
}

/// Returns the new and changed files that may hold a program's state: all but logs that have grown.
fn saved_files(older: &FileList, latest: &FileList) -> Vec<FileEntry> {
    let before = list::by_path(older);
    let mut saved = Vec::new();
    for file in not_at_home(older, latest) {
        let has_grown = before.get(file.path.as_slice()).is_none_or(|old| old.size < file.size);
        if !(has_grown && is_log_name(list::split_path(&file.path).1)) {
            saved.push(file.clone());
        }
    }
    saved
}

impl JobRecord {
    /// Returns true if `ticket` is a pull's, and the job has rounds or one has come just before it.
    pub(super) fn has_round_before_pull(&self, context: JobContext<'_>, ticket: DepositTicket) -> bool {
        let age = Duration::from_millis(unix_ms().saturating_sub(self.round_ms));
        let is_recent =
            age < ticket.opened.elapsed() + ROUND_BEFORE_PULL_MAX && ticket.attempt == self.snapshot_attempt;
        ticket.occasion == DepotOccasion::Requested && (is_recent || context.interval().is_some())
    }

    pub(super) fn is_from_round(&self) -> bool {
        self.snapshot.is_some() && self.snapshot_occasion() == DepotOccasion::Periodic
    }

    /// Returns the list of the files that the latest round has replaced, once a later attempt has begun. Otherwise the
    /// name is empty.
    pub(super) fn offered_previous_round(&self) -> &[u8] {
        match &self.previous_round {
            Some(previous) if previous.attempt < self.attempt => &previous.list,
            _ => &[],
        }
    }
}

fn age_text(time_ms: u64) -> String {
    span_text(unix_ms().saturating_sub(time_ms) / 1000)
}

fn span_text(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}
