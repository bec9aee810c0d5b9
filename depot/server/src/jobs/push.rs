//! Passes changes that were made at home on to a running job, for `gpun workspace push`.
//!
//! 1. The user's client gets the list that was last at home, compares the folder with it, and sends what differs.
//! 2. The depot records the two versions of those paths, and offers them to the node.
//! 3. The node merges them into the workspace, and reports the paths that the job has changed itself.
//! 4. The depot enters the others into all of the job's lists. The job then seems to have been sent those versions, so
//!    no delivery brings them back.
//!
//! No delivery begins meanwhile. If the report is lost, or the job goes back to an earlier checkpoint, the depot no
//! longer knows which versions the job was given. It then reads that from the next snapshot ([`misaligned`]).

use std::{
    collections::HashSet,
    path::Path,
    time::{Duration, Instant},
};

use gpun_core::job::Job;
use gpun_depot::{client::name, error::DepotError, list, merge::Diversions};
use gpun_proto::pb::{
    DepotOccasion, DepotPush, DepotPushOrder, DepotPushOutcome, DepotPushReport, DepotPushState, DepotUnsentFile,
    FileList, depot_push::Step,
};

use super::{
    JobContext, JobFiles,
    push_lists::{Paths, PushVersions, misaligned, set_paths, to_list},
    record::{PushRecord, snapshot_of_results},
    refresh::{EntriesByPath, by_path, is_folder},
    snapshots::bound_file,
};

/// How long periodic deliveries wait while the client compares the folder and sends.
const COMPARING_WAIT: Duration = Duration::from_secs(120);

/// How long a push waits for the node to take it. Nodes ask every second, unless they are sending files.
const OFFERED_WAIT: Duration = Duration::from_secs(30);

/// How long a push waits for the node's report.
const MERGING_WAIT: Duration = Duration::from_secs(600);

/// How many pushes a record remembers.
const PUSHES_MAX: usize = 32;

/// How many refused files a report names.
const NAMED_MAX: usize = 50;

/// A push that a client has begun.
pub(super) struct PushRequest {
    stage: PushStage,
    /// When the stage began.
    since: Instant,
    /// The files that the depot itself has refused.
    refused: Vec<DepotUnsentFile>,
}

enum PushStage {
    Comparing,
    Offered,
    Merging,
    Over(Result<DepotPushReport, String>),
}

impl PushRequest {
    fn is_current(&self) -> bool {
        match self.stage {
            PushStage::Comparing => self.since.elapsed() < COMPARING_WAIT,
            PushStage::Offered => self.since.elapsed() < OFFERED_WAIT,
            PushStage::Merging => self.since.elapsed() < MERGING_WAIT,
            PushStage::Over(_) => false,
        }
    }

    fn advance(&mut self, stage: PushStage) {
        self.stage = stage;
        self.since = Instant::now();
    }
}

fn waiting_for(what: String) -> DepotPushState {
    DepotPushState { waits_for: what, ..DepotPushState::default() }
}

fn report_of(written: u64, deleted: u64, mut refused: Vec<DepotUnsentFile>) -> DepotPushReport {
    let refused_files = refused.len() as u64;
    refused.truncate(NAMED_MAX);
    for file in &mut refused {
        bound_file(file);
    }
    DepotPushReport { written, deleted, refused_files, refused }
}

/// Returns true if a path is one of `tops`, or below one.
fn is_within(path: &[u8], tops: &HashSet<Vec<u8>>) -> bool {
    list::ancestors(path).chain([path]).any(|part| tops.contains(part))
}

impl JobFiles {
    /// Handles one request of the user's client. A state without anything in it makes the client begin again.
    pub(crate) fn push(&mut self, context: JobContext<'_>, request: DepotPush) -> Result<DepotPushState, DepotError> {
        // A job may end because of what it was pushed, so the report comes before the check that it runs.
        if request.step() == Step::Wait
            && let Some(push) = self.activity.push.take_if(|push| matches!(push.stage, PushStage::Over(_)))
            && let PushStage::Over(outcome) = push.stage
        {
            let report = outcome.map_err(DepotError::Denied)?;
            return Ok(DepotPushState { report: Some(report), ..DepotPushState::default() });
        }
        let job = match self.running_job(context) {
            Ok(job) => job,
            Err(_) if request.step() == Step::Wait => {
                let why = "it has left its node, and may not have got the changes".to_owned();
                return Err(DepotError::Denied(why));
            }
            Err(why) => return Err(DepotError::Denied(why)),
        };
        let node = context.node().unwrap_or_default();
        match request.step() {
            Step::Open => self.open_push(job),
            Step::Send => self.offer_push(job, node, request),
            Step::Wait => self.await_node(node),
        }
    }

    /// Returns the job if it can take a push, or else why not and what to do.
    fn running_job<'a>(&self, context: JobContext<'a>) -> Result<&'a Job, String> {
        let Some(job) = context.job.filter(|job| !job.state.is_final()) else {
            return Err("it has ended; a new job gets the folder as it is then".to_owned());
        };
        let is_launched = job.holds_resources() && job.run.as_ref().is_some_and(|run| run.launched.is_some());
        if is_launched && self.record.attempt == job.attempt.0 {
            return Ok(job);
        }
        let why = if job.spec.workspace.as_ref().is_some_and(|workspace| workspace.list.is_none()) {
            "it has not taken its copy of the folder yet, so it will get these changes without a push"
        } else if job.holds_resources() {
            "it is starting; push again when it runs"
        } else if job.checkpoint.is_some() {
            "it is saved and waits for a node, and its programs must find their files as they left them; push again \
             when it runs"
        } else if self.record.attempt > 0 {
            "it waits to start again; push again when it runs"
        } else {
            "it waits, with the copy that was taken at its submission; push when it runs, or cancel it and submit it \
             again"
        };
        Err(why.to_owned())
    }

    /// Returns true while the node may be changing the workspace, so that the list that was last at home is in doubt.
    pub(super) fn is_push_with_node(&self) -> bool {
        self.current_push().is_some_and(|stage| !matches!(stage, PushStage::Comparing))
    }

    pub(super) fn is_pushing(&self) -> bool {
        self.current_push().is_some()
    }

    pub(crate) fn is_push_offered(&self) -> bool {
        matches!(self.current_push(), Some(PushStage::Offered))
    }

    fn current_push(&self) -> Option<&PushStage> {
        self.activity.push.as_ref().filter(|push| push.is_current()).map(|push| &push.stage)
    }

    fn open_push(&mut self, job: &Job) -> Result<DepotPushState, DepotError> {
        if self.is_push_with_node() {
            return Ok(waiting_for("another push into the job".to_owned()));
        }
        if self.record.delivery.is_some() {
            if let Some(problem) = self.delivery_problem() {
                let pull = format!("`gpun workspace pull {}`", self.label());
                return Err(DepotError::Denied(format!(
                    "its files cannot be brought home: {problem}; then run {pull}, and push again"
                )));
            }
            return Ok(waiting_for("a delivery of the job's files".to_owned()));
        }
        self.align_with_pushes()?;
        self.activity.push =
            Some(PushRequest { stage: PushStage::Comparing, since: Instant::now(), refused: Vec::new() });
        Ok(DepotPushState {
            before: self.record.delivered_list().to_vec(),
            folder: self.record.workspace().to_owned(),
            data_folders: job.spec.data_folders().iter().map(|folder| folder.path.clone()).collect(),
            ..DepotPushState::default()
        })
    }

    /// Records the user's changes, and offers them to the node.
    fn offer_push(&mut self, job: &Job, node: &str, request: DepotPush) -> Result<DepotPushState, DepotError> {
        // A file that has come home since the client's scan would look like an edit that turns it back.
        if request.before != self.record.delivered_list() || self.record.delivery.is_some() || self.is_push_with_node()
        {
            return Ok(DepotPushState::default());
        }
        let before = by_path(&*self.lists().get(&request.before)?);
        let written = by_path(&FileList { entries: request.written });
        for path in written.keys() {
            let folder = list::split_path(path).0;
            let has_folder = folder.is_empty() || before.contains_key(folder) || written.contains_key(folder);
            if !has_folder || path.len() > list::PATH_MAX {
                return Err(DepotError::Invalid("a file of the push has no folder, or too long a path".to_owned()));
            }
        }
        let mut paths = self.deletions_to_push(&before, request.deleted)?;
        paths.extend(written.keys().cloned());
        let refused = self.leave_out_unpushable(job, &mut paths, &written);
        let mut after = before.clone();
        set_paths(&mut after, &paths, &written);
        let versions = PushVersions::between(before, after);
        if versions.changed().is_empty() {
            self.activity.push = None;
            return Ok(DepotPushState { report: Some(report_of(0, 0, refused)), ..DepotPushState::default() });
        }

        let after = to_list(versions.after);
        list::check(&after)?;
        for entry in list::files(&after) {
            let content = name(&entry.content)?;
            self.adopt(content)?;
            if self.store.files.size(&self.own_path(content)) != Some(entry.size) {
                return Err(DepotError::Missing("the depot lacks a file of the push; try again".to_owned()));
            }
        }
        let push = PushRecord {
            before: self.store_list(&to_list(versions.before))?,
            after: self.store_list(&after)?,
            is_in_doubt: true,
        };
        self.record.pushes.retain(|earlier| earlier.before != push.before || earlier.after != push.after);
        if self.record.pushes.len() >= PUSHES_MAX {
            self.record.pushes.remove(0);
        }
        self.record.pushes.push(push);
        self.save()?;
        self.activity.push = Some(PushRequest { stage: PushStage::Offered, since: Instant::now(), refused });
        self.await_node(node)
    }

    /// Returns those of the deleted paths that came from home. A result stays in the job, which may need it although
    /// its user has tidied up at home.
    fn deletions_to_push(&self, before: &EntriesByPath, deleted: Vec<Vec<u8>>) -> Result<Paths, DepotError> {
        let mut lists = self.lists();
        let mut from_home = vec![by_path(&*lists.get(&self.record.base)?)];
        for push in &self.record.pushes {
            from_home.push(by_path(&*lists.get(&push.after)?));
        }
        let mut paths: Paths = deleted.into_iter().collect();
        paths.retain(|path| {
            let Some(old) = before.get(path) else { return false };
            from_home.iter().filter_map(|sent| sent.get(path)).any(|sent| list::has_same_contents(sent, old))
        });
        Ok(paths)
    }

    /// Removes the paths that are not the user's to push, and returns the files among them that the user has written.
    fn leave_out_unpushable(&self, job: &Job, paths: &mut Paths, written: &EntriesByPath) -> Vec<DepotUnsentFile> {
        let diversions = Diversions::new(&self.record.diversions);
        let set_aside = self.record.diversions.iter().filter(|diversion| !diversions.is_shared(&diversion.path));
        let mut foreign: HashSet<Vec<u8>> = set_aside.map(|diversion| diversions.home_path(&diversion.path)).collect();
        let output_files = self.record.streams.iter().map(|stream| &stream.path);
        for absolute in output_files.chain(job.spec.data_folders().iter().map(|folder| &folder.path)) {
            if let Ok(inside) = Path::new(absolute).strip_prefix(self.record.workspace()) {
                foreign.insert(inside.as_os_str().as_encoded_bytes().to_vec());
            }
        }
        let mut refused = Vec::new();
        paths.retain(|path| {
            let is_diverted = diversions.home_path(path) != *path;
            if is_diverted && written.get(path).is_some_and(|entry| !is_folder(entry)) {
                let problem = "the job has a version of its own".to_owned();
                refused.push(DepotUnsentFile { path: path.clone(), size: 0, problem });
            }
            !(is_diverted || is_within(path, &foreign) || list::has_protected_part(path))
        });
        refused
    }

    fn await_node(&mut self, node: &str) -> Result<DepotPushState, DepotError> {
        let is_sending = self.activity.open_uploads > 0;
        let Some(push) = &mut self.activity.push else { return Ok(DepotPushState::default()) };
        match push.stage {
            PushStage::Comparing | PushStage::Over(_) => return Ok(DepotPushState::default()),
            PushStage::Offered if is_sending => push.since = Instant::now(),
            PushStage::Offered | PushStage::Merging => {}
        }
        if push.is_current() {
            return Ok(waiting_for(format!("{node} to take the changes")));
        }
        Err(DepotError::Denied(format!(
            "{node} has not taken the changes: it is not responding, is saving the job, or started it with an earlier \
             version of gpunion; try again"
        )))
    }

    /// Hands the offered push to the job's node. Without one, the order is empty.
    pub(crate) fn take_push(&mut self) -> DepotPushOrder {
        if self.is_push_offered()
            && let Some(request) = &mut self.activity.push
            && let Some(push) = self.record.pushes.last()
        {
            request.advance(PushStage::Merging);
            return DepotPushOrder { before: push.before.clone(), after: push.after.clone() };
        }
        DepotPushOrder::default()
    }

    /// Records the node's report. One that comes too late is dropped, and its push stays in doubt.
    pub(crate) fn push_done(&mut self, mut outcome: DepotPushOutcome) -> Result<(), DepotError> {
        let order = outcome.order.take().unwrap_or_default();
        let is_latest =
            self.record.pushes.last().is_some_and(|push| push.before == order.before && push.after == order.after);
        if !is_latest || !matches!(self.current_push(), Some(PushStage::Merging)) || self.record.delivery.is_some() {
            return Ok(());
        }
        let Some(mut request) = self.activity.push.take() else { return Ok(()) };
        let ending = if outcome.problem.is_empty() {
            Ok(self.enter_push(&order, outcome.refused, std::mem::take(&mut request.refused))?)
        } else {
            let mut failure = DepotUnsentFile { problem: outcome.problem, ..DepotUnsentFile::default() };
            bound_file(&mut failure);
            Err(format!("its node could not finish the push: {}; try again", failure.problem))
        };
        request.advance(PushStage::Over(ending));
        self.activity.push = Some(request);
        Ok(())
    }

    /// Enters the paths that the job has got into all of its lists.
    fn enter_push(
        &mut self,
        order: &DepotPushOrder,
        refused_by_node: Vec<DepotUnsentFile>,
        mut refused: Vec<DepotUnsentFile>,
    ) -> Result<DepotPushReport, DepotError> {
        let versions = self.push_versions(&order.before, &order.after)?;
        let mut taken = versions.changed();
        for file in refused_by_node {
            if taken.remove(&file.path) && versions.is_file(&file.path) {
                refused.push(file);
            }
        }
        let delivered = self.record.delivered_list().to_vec();
        // Without a snapshot, a job that starts again would get the files of its submission.
        let mut snapshot = match &self.record.snapshot {
            Some(snapshot) => snapshot.clone(),
            None => snapshot_of_results(delivered.clone(), self.record.copied_ms),
        };
        for list_name in [&mut snapshot.results, &mut snapshot.workspace, &mut snapshot.restart] {
            *list_name = self.store_with_paths(list_name, &taken, &versions.after)?;
        }
        self.record.delivered = self.store_with_paths(&delivered, &taken, &versions.after)?;
        if self.record.snapshot.replace(snapshot).is_none() {
            self.record.snapshot_attempt = self.record.attempt;
            self.record.set_snapshot_occasion(DepotOccasion::Requested);
        }
        if let Some(push) = self.record.pushes.last_mut() {
            push.is_in_doubt = false;
        }
        self.save()?;

        taken.retain(|path| versions.is_file(path));
        let written = taken.iter().filter_map(|path| versions.after.get(path)).filter(|new| !is_folder(new)).count();
        Ok(report_of(written as u64, (taken.len() - written) as u64, refused))
    }

    fn push_versions(&self, before: &[u8], after: &[u8]) -> Result<PushVersions, DepotError> {
        let mut lists = self.lists();
        Ok(PushVersions { before: by_path(&*lists.get(before)?), after: by_path(&*lists.get(after)?) })
    }

    /// Stores a list in which `paths` have these versions, and returns its name.
    fn store_with_paths(&self, list: &[u8], paths: &Paths, versions: &EntriesByPath) -> Result<Vec<u8>, DepotError> {
        let mut entries = by_path(&*self.lists().get(list)?);
        set_paths(&mut entries, paths, versions);
        self.store_list(&to_list(entries))
    }

    /// Corrects the list that was last at home by the latest snapshot, in the paths of pushes that are in doubt. No
    /// delivery may be under way.
    pub(super) fn align_with_pushes(&mut self) -> Result<(), DepotError> {
        if !self.record.is_unaligned {
            return Ok(());
        }
        // A checkpoint's files may have been copied before a push, and be sent after it.
        let may_be_older = self.record.has_gone_back || self.record.snapshot_occasion() == DepotOccasion::Checkpoint;
        let mut pushes = Vec::new();
        let mut in_doubt = Paths::new();
        for push in &self.record.pushes {
            let versions = self.push_versions(&push.before, &push.after)?;
            if push.is_in_doubt || may_be_older {
                in_doubt.extend(versions.changed());
            }
            pushes.push(versions);
        }
        if !in_doubt.is_empty()
            && let Some(snapshot) = &self.record.snapshot
        {
            let of_job = by_path(&*self.lists().get(&snapshot.workspace)?);
            let delivered = by_path(&*self.lists().get(self.record.delivered_list())?);
            let paths = misaligned(&in_doubt, &pushes, &delivered, &of_job);
            if !paths.is_empty() {
                self.record.delivered = self.store_with_paths(self.record.delivered_list(), &paths, &of_job)?;
                for (push, versions) in self.record.pushes.iter_mut().zip(&pushes) {
                    push.is_in_doubt |= !versions.changed().is_disjoint(&paths);
                }
            }
        }
        self.record.is_unaligned = false;
        Ok(self.save()?)
    }
}
