//! Tells a user which of a job's files are not at home, why, and how to get them.
//!
//! These lines end the job's errors and are printed by `gpun workspace pull` and `gpun workspace list`. Paths come
//! from another lab, so they are quoted, which escapes control characters.

use std::collections::BTreeMap;

use gpun_core::job::Job;
use gpun_depot::{
    KEPT_DAYS, error::DepotError, file_count, list, merge::unsafe_link_note, size, training::is_training_path,
};
use gpun_proto::pb::{DepotJobStatus, DepotUnsent, DepotUnsentFile, FileEntry};

use super::{
    JobContext, JobFiles,
    contents::{not_at_home, target_rules},
    record::{AttemptRecord, JobRecord},
    target::{Targets, WithheldFile, WithheldReason, replaced_folder},
};

/// The most lines of one kind. If more files wait, each line is about a folder.
pub(super) const LINES_MAX: usize = 20;

/// Most bytes of a path that a line shows.
const PATH_SHOWN_MAX_BYTES: usize = 300;

/// The lines on what a delivery leaves out.
#[derive(Default)]
pub(super) struct WithheldSummary {
    lines: Vec<String>,
    /// The lines until the job has ended. It still uses its saved training and its settings, so those are not missing.
    lines_before_end: Vec<String>,
}

/// Identifies the files that share a line. Lines are sorted by it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'a> {
    /// This field comes first, so that settings and the like are sorted last and their lines are the first to be cut.
    is_programs_own: bool,
    reason: WithheldReason,
    /// A file or a folder. It is empty if the files have no common folder.
    path: &'a [u8],
}

/// The files that one line is about.
#[derive(Default)]
struct FileGroup {
    files: u64,
    bytes: u64,
}

pub(super) fn quoted(path: &[u8]) -> String {
    format!("{:?}", list::as_path(&path[..path.len().min(PATH_SHOWN_MAX_BYTES)]))
}

/// Names the first of `count` files, and counts the others.
pub(super) fn first_and_more(first: &[u8], count: u64) -> String {
    match count {
        0 | 1 => quoted(first),
        _ => format!("{} and {}", quoted(first), file_count(count - 1).replacen(' ', " more ", 1)),
    }
}

impl WithheldSummary {
    pub(super) fn of(targets: &Targets, record: &JobRecord) -> Self {
        let mut withheld: Vec<&WithheldFile> = targets.withheld.iter().collect();
        let lines = Self::lines_on(&withheld, targets, record);
        withheld.retain(|file| !file.is_programs_own());
        Self { lines, lines_before_end: Self::lines_on(&withheld, targets, record) }
    }

    fn lines_on(withheld: &[&WithheldFile], targets: &Targets, record: &JobRecord) -> Vec<String> {
        let label = record.label();
        let mut lines: Vec<String> = targets.unsafe_links.iter().take(LINES_MAX).map(unsafe_link_note).collect();
        if targets.unsafe_links.len() > LINES_MAX {
            lines.push(format!("and {} more such links", targets.unsafe_links.len() - LINES_MAX));
        }
        if record.wants_all {
            return lines;
        }
        lines.extend(withheld_lines(withheld, label));
        let pull = format!("`gpun workspace pull --all {label}`");
        if !withheld.is_empty() {
            lines.push(format!("the depot keeps them for {KEPT_DAYS} days; fetch them with {pull}"));
        }
        // While files are unsent, an entry that the job lacks may be one of those.
        if let Some(first) = targets.postponed.first() {
            let files = first_and_more(first, targets.postponed.len() as u64);
            lines.push(if target_rules(record).has_unsent {
                format!("it deleted or changed {files}, but nothing is deleted here while files remain on its node")
            } else {
                format!(
                    "it deleted {files}, but nothing is deleted here while some files are left out; {pull} applies \
                     the deletions"
                )
            });
        }
        lines
    }
}

/// Returns a line for each withheld file, or for each withheld folder if there are many files.
fn withheld_lines(withheld: &[&WithheldFile], label: &str) -> Vec<String> {
    let names_each_file = withheld.iter().filter(|file| !file.is_programs_own()).count() <= LINES_MAX;
    let mut groups: BTreeMap<GroupKey<'_>, FileGroup> = BTreeMap::new();
    for file in withheld {
        let is_programs_own = file.is_programs_own();
        let path = if names_each_file && !is_programs_own { &file.path[..] } else { &file.path[..file.top_length] };
        let group = groups.entry(GroupKey { is_programs_own, reason: file.reason, path }).or_default();
        group.files += 1;
        group.bytes = group.bytes.saturating_add(file.size);
    }
    let mut lines = Vec::new();
    for (GroupKey { reason, path, .. }, group) in groups.iter().take(LINES_MAX) {
        let amount = format!("{}, {}", file_count(group.files), size(group.bytes));
        let subject = match group.files {
            _ if path.is_empty() => format!("a set of files ({amount})"),
            1 => format!("{} ({})", quoted(path), size(group.bytes)),
            _ => format!("{} ({amount})", quoted(path)),
        };
        let is_older =
            matches!(reason, WithheldReason::Earlier(_) | WithheldReason::PreviousRound | WithheldReason::Replaced(_))
                && !path.is_empty();
        let version = if is_older { "an earlier version of " } else { "" };
        lines.push(format!("{version}{subject} did not come home: {}", reason_text(*reason, label)));
    }
    if !names_each_file || groups.len() > LINES_MAX {
        let all = file_count(withheld.len() as u64);
        lines.push(format!("`gpun workspace list {label}` lists the {all} that did not come home"));
    }
    lines
}

fn reason_text(reason: WithheldReason, label: &str) -> String {
    match reason {
        WithheldReason::Ignored => ".gpunignore excludes it".to_owned(),
        WithheldReason::Protected => {
            format!("nothing comes back into .git or .ssh (`pull --all` renames .git to job-{label}.git)")
        }
        WithheldReason::LongPath => "its path is too long (`pull --all` gives it a shorter one)".to_owned(),
        WithheldReason::Training => "it is the state of its training".to_owned(),
        WithheldReason::InHome => format!("it is outside the workspace (`pull --all` puts it into job-{label}.home)"),
        WithheldReason::InImage => format!("it is outside the workspace (`pull --all` puts it into job-{label}.image)"),
        WithheldReason::PreviousRound => format!(
            "it is from the copy before the one with which the job started again (`pull --all` puts it into \
             job-{label}.previous-round)"
        ),
        WithheldReason::Replaced(attempt) => format!(
            "the job changed or deleted it after its move (`pull --all` puts it into job-{label}.{})",
            replaced_folder(attempt)
        ),
        WithheldReason::Earlier(run) => {
            let origin = if run.is_round {
                "which sent it after the copy or the checkpoint that the job went back to"
            } else {
                "an earlier run of the job"
            };
            let folder = run.folder_name();
            format!("it is from attempt {}, {origin} (`pull --all` puts it into job-{label}.{folder})", run.attempt)
        }
    }
}

impl JobFiles {
    /// Returns the lines on everything that is not at home.
    pub(super) fn status_lines(&mut self, context: JobContext<'_>) -> Result<Vec<String>, DepotError> {
        let plan = self.plan()?;
        let record = &self.record;
        let label = record.label();
        let mut lines = Vec::from_iter(self.start_after_loss_line());
        if let Some(why) = &record.needs_pull
            && !plan.is_at_home
        {
            lines.push(format!("not all of its results came home: {why}"));
            lines.push(format!(
                "the depot keeps them for {KEPT_DAYS} days; fetch them with `gpun workspace pull {label}`"
            ));
        }
        let withheld = if context.has_ended() { &plan.withheld.lines } else { &plan.withheld.lines_before_end };
        lines.extend(withheld.iter().cloned());
        lines.extend(self.loss_lines(context, plan.lost.as_ref()));
        for attempt in &record.attempts {
            lines.extend(self.attempt_lines(context, attempt));
        }
        if let Some(node) = self.node_of_unrecorded_attempt(context) {
            lines.push(self.lost_files_line(node));
        }
        if let Some(snapshot) = &record.snapshot
            && context.has_ended()
        {
            for path in &snapshot.environments {
                lines.push(format!("{} was not kept: it is a Python or conda environment", quoted(path)));
            }
        }
        let reason = context.job.and_then(|job| job.reason_text.clone());
        lines.extend(reason.filter(|text| text.ends_with(gpun_core::moves::MOVE_IS_LIKELY_CAUSE)));
        if let Some(job) = context.job.filter(|job| job.is_resumable() && !self.may_have_lost_snapshot(context)) {
            lines.push(if plan.has_lost_saves {
                "the depot has lost its last save".to_owned()
            } else {
                format!("its {}", gpun_compat::why::training::how_to_continue(job))
            });
        }
        if record.has_discarded_files {
            lines.push("some of its files never came home, because you discarded them".to_owned());
        }
        Ok(lines)
    }

    /// Returns a warning if `attempt` starts from older files, because some of the latest are still on the previous
    /// node.
    pub(super) fn incomplete_start_line(&self, attempt: u32) -> Option<String> {
        let earlier =
            self.record.find_attempt(self.record.snapshot_attempt).filter(|earlier| earlier.number < attempt)?;
        let first = earlier.unsent().flat_map(|unsent| &unsent.first).next()?;
        let count = earlier.unsent().fold(0_u64, |sum, unsent| sum.saturating_add(unsent.files));
        let how = if self.record.restarts_from_older { "from the last whole copy of its files, and so " } else { "" };
        Some(format!(
            "attempt {attempt} started {how}without the latest version of {}, which {} could not send: {}",
            first_and_more(&first.path, count),
            earlier.node,
            self.why_unsent(first, earlier)
        ))
    }

    /// Returns a line on the deletions that have waited for files which the user discards.
    pub(super) fn undone_deletions_line(&self) -> Option<String> {
        let postponed = self.lists().targets(&self.record).ok()?.postponed;
        let files = first_and_more(postponed.first()?, postponed.len() as u64);
        Some(format!("its changes to {files} were discarded, so the earlier version stays here"))
    }

    /// Returns the lines on the files of an attempt that its node still has, or that were lost there.
    fn attempt_lines(&self, context: JobContext<'_>, attempt: &AttemptRecord) -> Vec<String> {
        let label = self.record.label();
        let node = &attempt.node;
        let is_running = context.job.is_some_and(|job| job.holds_resources() && job.attempt.0 == attempt.number);
        if attempt.is_open() && context.state.node_named(node).is_some_and(|node| node.is_gone()) {
            return vec![format!(
                "{node} has left the cluster without sending all files of attempt {}",
                attempt.number
            )];
        }
        if attempt.is_abandoned {
            let why = format!("it kept them for {KEPT_DAYS} days, or reached its owner's disk limit");
            return vec![format!(
                "{node} has removed the files of attempt {} that it had not sent: {why}",
                attempt.number
            )];
        }
        if attempt.owes_snapshot && !is_running {
            if attempt.number == self.record.attempt && attempt.number == self.record.recalled_attempt {
                return vec![self.lost_files_line(node)];
            }
            let then = match self.awaited_node(context) {
                Some(_) if attempt.number == self.record.attempt => "they then come home automatically".to_owned(),
                _ => format!("`gpun workspace pull --all {label}` then fetches them"),
            };
            return vec![format!(
                "the last files of attempt {} are still on {node}, which tries to send them for {KEPT_DAYS} \
                 days; {then}",
                attempt.number
            )];
        }
        self.partial_deposit_lines(attempt)
    }

    /// Returns the lines on the files and output that an attempt's snapshot had to leave on its node.
    fn partial_deposit_lines(&self, attempt: &AttemptRecord) -> Vec<String> {
        let label = self.record.label();
        let node = &attempt.node;
        let mut lines = Vec::new();
        for unsent in attempt.unsent() {
            lines.extend(self.unsent_lines(unsent, attempt));
        }
        if attempt.unsent_output > 0 {
            lines.push(format!(
                "the last {} of its output are still on {node}: {}",
                size(attempt.unsent_output),
                self.no_room_text(attempt.unsent_output)
            ));
        }
        if !lines.is_empty() {
            let is_automatic = attempt.unsent_others.is_none() && self.record.attempt_with_unsent_results().is_some();
            let how = if is_automatic {
                "the files that fit then come home automatically".to_owned()
            } else {
                format!("`gpun workspace pull --all {label}` fetches the files that fit")
            };
            let smallest = attempt.unsent().find_map(|unsent| unsent.smallest);
            let remedy = if self.is_disk_short(smallest.unwrap_or(attempt.unsent_output)) {
                "The cluster's operators can make room in the depot"
            } else {
                "`gpun workspace usage` shows what uses your quota, and the operators can raise `user_gib`"
            };
            lines.push(format!(
                "{node} keeps them for {KEPT_DAYS} days, within its owner's disk limit. {remedy}; {how}"
            ));
        }
        lines
    }

    /// Returns true if it is the depot's disk that keeps a file of this size out, and not the user's quota.
    pub(super) fn is_disk_short(&self, bytes: u64) -> bool {
        self.store.user_room(self.key.uid).is_ok_and(|room| bytes > 0 && room.is_disk_short(bytes))
    }

    fn no_room_text(&self, bytes: u64) -> String {
        if self.is_disk_short(bytes) {
            return "the depot's disk is full".to_owned();
        }
        format!("the depot has no room (your quota is {})", size(self.store.quota.limit()))
    }

    fn unsent_lines(&self, unsent: &DepotUnsent, attempt: &AttemptRecord) -> Vec<String> {
        let node = &attempt.node;
        let mut lines = Vec::new();
        let is_of_save = |file: &&DepotUnsentFile| {
            self.record.saves_training && is_training_path(&file.path) && file.problem.is_empty()
        };
        if let Some(largest) = unsent.first.iter().filter(is_of_save).map(|file| file.size).max() {
            lines.push(format!(
                "the files of a save of its training are still on {node}: {}",
                self.no_room_text(largest)
            ));
        }
        for file in unsent.first.iter().filter(|file| !is_of_save(file)) {
            let why = self.why_unsent(file, attempt);
            lines.push(format!("{} ({}) is still on {node}: {why}", quoted(&file.path), size(file.size)));
        }
        if unsent.files > unsent.first.len() as u64 {
            lines.push(format!("in total, {} ({}) are still on {node}", file_count(unsent.files), size(unsent.bytes)));
        }
        lines
    }

    fn why_unsent(&self, file: &DepotUnsentFile, attempt: &AttemptRecord) -> String {
        let limit = self.store.quota.limit();
        if !file.problem.is_empty() {
            let folder = format!("nodes/{}/outbox/{}.{}", attempt.node, self.key.id, attempt.number);
            format!("{}; the machine's owner can find it in {folder} in the cluster's folder", file.problem)
        } else if file.size > limit {
            format!("it is larger than your quota of {} in the depot", size(limit))
        } else {
            self.no_room_text(file.size)
        }
    }

    /// Returns what `gpun workspace list` and `pull` show of the job.
    pub(crate) fn status(&mut self, context: JobContext<'_>) -> Result<DepotJobStatus, DepotError> {
        // Files may have been lost or put back since the plan was made. A running job's node sends them again.
        self.plan.take_if(|_| !context.job.is_some_and(Job::holds_resources));
        if let Some(why) = self.why_lists_are_lost() {
            return Ok(DepotJobStatus {
                job_id: self.key.id.0,
                lines: vec![self.lost_lists_line(&why)],
                label: self.label().to_owned(),
                folder: self.record.workspace().to_owned(),
                has_lost_saves: true,
                ..DepotJobStatus::default()
            });
        }
        let plan = self.plan()?;
        let mut lines = self.round_lines(context);
        if let Some(problem) = self.delivery_problem().filter(|_| self.record.needs_pull.is_none()) {
            lines.push(format!("its files cannot be brought home at present: {problem}"));
        }
        lines.extend(self.status_lines(context)?);
        let record = &self.record;
        let mut status = DepotJobStatus {
            job_id: self.key.id.0,
            label: record.label().to_owned(),
            folder: record.workspace().to_owned(),
            taken_ms: record.snapshot.as_ref().map_or(0, |snapshot| snapshot.taken_ms),
            depot_files: plan.depot_files,
            depot_bytes: plan.depot_bytes,
            lost_files: plan.lost.as_ref().map_or(0, |lost| lost.files),
            lines,
            notes: record.notes.clone(),
            is_incomplete: record.attempts.iter().any(AttemptRecord::is_open),
            lacks_older_checkpoint: context.job.is_some_and(|job| self.lacks_older_checkpoint(job)),
            has_lost_saves: plan.has_lost_saves || self.may_have_lost_snapshot(context),
            ..DepotJobStatus::default()
        };
        for unsent in record.attempts.iter().filter(|attempt| attempt.is_open()).flat_map(AttemptRecord::unsent) {
            status.node_files = status.node_files.saturating_add(unsent.files);
            status.node_bytes = status.node_bytes.saturating_add(unsent.bytes);
        }
        Ok(status)
    }

    /// Returns the files in the depot that are not at home, under the paths that they get there.
    pub(crate) fn waiting_files(&mut self) -> Result<Vec<FileEntry>, DepotError> {
        if !self.record.holds_files || self.why_lists_are_lost().is_some() {
            return Ok(Vec::new());
        }
        let mut lists = self.lists();
        let complete = self.deliverable(&mut lists)?.0.complete;
        Ok(not_at_home(&*lists.get(self.record.delivered_list())?, &complete).into_iter().cloned().collect())
    }
}
