//! Handles the requests of users: images, the folders that they send, and the work of their sync agents and pulls.

use std::{
    io,
    time::{Duration, Instant},
};

use gpun_core::{Digest, JobId, State, authz::is_within_reach, depot::DepotEvent, job::Job};
use gpun_depot::{
    KEPT_DAYS,
    client::name,
    error::DepotError,
    list,
    name::{Name, registry},
    returned::NEXT_JOB,
};
use gpun_host::log::Discard as _;
use gpun_proto::{
    encode,
    pb::{
        DepotAnswer, DepotDone, DepotEnter, DepotJobStatus, DepotJobStatuses, DepotMerged, DepotPin, DepotPull,
        DepotPullState, DepotSize, DepotTask, DepotTerms, FileList, depot_task::What,
    },
};
use prost::Message;

use super::{POLL_INTERVAL, Session, SessionScope, denied};
use crate::{
    desks,
    disk::account::Demand,
    images,
    jobs::{Claimant, JobContext, JobFiles, JobKey, Work},
    quota::BLOCK_BYTES,
    registry::Login,
    returned, settings,
};

/// How long one request of a pull waits. The client then shows its user what it is waiting for, and asks again.
const PULL_WAIT: Duration = Duration::from_secs(1);

/// Once an answer has this many bytes, no further job's tasks are added to it.
const TASKS_MAX_BYTES: usize = 4 << 20;

/// The room that is made for an image's manifests and configurations, which usually take a few KiB.
const MANIFESTS_BYTES: u64 = 1 << 20;

fn with_tasks(tasks: Vec<DepotTask>) -> DepotAnswer {
    DepotAnswer { tasks, ..DepotAnswer::default() }
}

impl Session<'_> {
    /// Returns the default image and the limits that `sbatch` must observe.
    pub(super) fn terms(&self) -> DepotAnswer {
        let settings = self.depot.settings.get();
        let terms = DepotTerms {
            default_image: settings.default_image.clone(),
            bytes_max: settings::bytes(settings.workspace_gib),
            files_max: settings.workspace_files,
            user_bytes_max: self.depot.store.quota.limit(),
            env_image: settings.env_image.clone().unwrap_or_default(),
        };
        DepotAnswer { terms: Some(terms), ..DepotAnswer::default() }
    }

    pub(super) fn pin_image(&self, pin: DepotPin) -> Result<DepotAnswer, DepotError> {
        let uid = self.caller.uid();
        let name = Name::parse(&pin.name).map_err(DepotError::Invalid)?;
        let login = Login { user: pin.user, password: pin.password };
        self.depot.make_disk_room(Demand::Whole(MANIFESTS_BYTES))?;
        let pinned = self.depot.images.pin(uid, &name, login, &images::architectures(&self.depot.cluster.state()));
        // A registry that does not answer is reported at once, and not as something that the client should wait for.
        let pinned = pinned.map_err(|error| DepotError::Denied(error.to_string()))?;
        let warning = pinned.warning.unwrap_or_default();
        Ok(DepotAnswer { pinned: encode(&pinned.image), warning, ..DepotAnswer::default() })
    }

    pub(super) fn log_in(&self, pin: DepotPin) -> Result<(), DepotError> {
        let login = Login { user: pin.user, password: pin.password };
        let checked = self.depot.images.log_in(self.caller.uid(), &registry(&pin.name), &login);
        checked.map_err(|error| DepotError::Denied(error.to_string()))
    }

    pub(super) fn image_progress(&self, digest: Digest) -> DepotAnswer {
        DepotAnswer { progress: Some(self.depot.images.progress(self.caller.uid(), digest)), ..DepotAnswer::default() }
    }

    /// Returns the last list that the caller has sent of a folder. An upload begins with this request.
    pub(super) fn latest_list(&mut self, folder: &[u8]) -> Option<Digest> {
        let uid = self.caller.uid();
        self.begin_upload(uid);
        let folder = self.folder_key(folder);
        self.folder = Some(list::as_path(&folder).to_owned());
        let latest = self.depot.store.latest(uid, &folder);
        // The client sends only what this list lacks. The new file time keeps the collector from removing the rest.
        let files = &self.depot.store.files;
        files.touch(&latest).and_then(|()| name(&files.read(&latest)?)).ok()
    }

    /// Makes a list the latest of a user's folder, and keeps its contents for the job that is about to be submitted.
    pub(super) fn enter_users_list(&mut self, enter: &DepotEnter) -> Result<(), DepotError> {
        let uid = self.caller.uid();
        let store = &self.depot.store;
        let list_name = name(&enter.list)?;
        self.depot.charge(uid, BLOCK_BYTES, 0)?;
        // The pin comes before the check, so that no later sweep removes a file that has passed it.
        store.files.write(&store.pin(uid, list_name), b"")?;
        store.check_contents(uid, &store.read_list(&store.file(uid, list_name))?)?;
        let latest = store.latest(uid, &self.folder_key(&enter.folder));
        Ok(store.files.write(&latest, &enter.list)?)
    }

    /// Finds a sealed job of the caller's, in the state or else among the folders that the depot keeps.
    pub(super) fn own_job(&self, state: &State, job_id: u32) -> Result<JobKey, DepotError> {
        let uid = self.caller.uid();
        if let Some(job) = state.job(JobId(job_id)).filter(|job| job.owner.uid == uid && job.spec.is_sealed()) {
            if !is_within_reach(&self.caller, job) {
                return Err(denied(&format!("job {job_id} was not submitted from this account: do that where it was")));
            }
            return Ok(JobKey::of(job));
        }
        let stored = self.depot.jobs.keys_of(uid)?.into_iter().rfind(|key| key.id.0 == job_id);
        match stored {
            // A record of version 20 does not say where the job's folder is.
            Some(key) if self.depot.jobs.with(key, |files| Ok(!files.label().is_empty() && self.reaches(files)))? => {
                Ok(key)
            }
            _ => {
                if let Some(job) = state.job(JobId(job_id)).filter(|job| job.owner.uid != uid) {
                    let action = gpun_compat::audit::describe::on_job("reach files in depot", job);
                    self.audit_refusal(gpun_core::authz::Call::UseOwnFiles, Some(action), "only the job's user may");
                }
                Err(no_such_job(&job_id.to_string()))
            }
        }
    }

    /// Makes one of the caller's jobs the subject of the connection, so that its files can be fetched.
    pub(super) fn open_own_job(&mut self, job_id: u32) -> Result<(), DepotError> {
        let key = self.own_job(&self.depot.cluster.state(), job_id)?;
        self.set_scope(SessionScope::OwnJob(key));
        Ok(())
    }

    /// Lets other sync agents and pulls take the tasks of the jobs that this connection has claimed.
    pub(super) fn release_claims(&mut self) {
        self.leased = None;
        for key in std::mem::take(&mut self.claimed) {
            self.depot
                .jobs
                .with(key, |files| {
                    files.release_claim();
                    Ok(())
                })
                .warn_err("cannot release a job for its next delivery");
            self.depot.jobs.notify(key.uid);
        }
    }

    /// Calls `check` until it returns a result or `timeout` has passed, but at least once.
    ///
    /// `check` is called whenever the state or the files of the caller's jobs change, and once a second besides.
    fn await_result<T>(
        &mut self,
        timeout: Duration,
        mut check: impl FnMut(&mut Self, &State) -> Result<Option<T>, DepotError>,
    ) -> Result<Option<T>, DepotError> {
        let started = Instant::now();
        let mut file_changes = 0;
        let mut last_checked = None;
        while started.elapsed() < timeout || last_checked.is_none() {
            let current = Some((self.depot.cluster.version(), file_changes, started.elapsed().as_secs()));
            if last_checked != current {
                last_checked = current;
                self.depot.check_open()?;
                if let Some(result) = check(self, &self.depot.cluster.state())? {
                    return Ok(Some(result));
                }
            }
            file_changes = self.depot.jobs.wait(self.caller.uid(), file_changes, POLL_INTERVAL);
        }
        Ok(None)
    }

    /// Claims a job's tasks, or tells the leader that it has none left.
    fn take_tasks(&mut self, state: &State, key: JobKey, claimant: Claimant) -> Result<Vec<DepotTask>, DepotError> {
        if self.may_have_unknown_lease(state, key) {
            return Ok(Vec::new());
        }
        match self.with_job(state, key, |files, context| files.next_work(context, claimant))? {
            Work::Tasks(tasks) => {
                self.claimed.push(key);
                return Ok(tasks);
            }
            Work::Tell(news) => self.depot.cluster.tell(&news)?,
            Work::Nothing => {}
        }
        Ok(Vec::new())
    }

    /// Waits for tasks for the caller's sync agent on `node`. The answer has none if none arose in time.
    pub(super) fn claim(&mut self, node: &str) -> Result<DepotAnswer, DepotError> {
        self.release_claims();
        self.agent_node = Some(node.to_owned());
        let claimant = Claimant { is_pull: false, has_same_folder: None };
        let tasks = self.await_result(self.depot.cluster.idle_wait(), |session, state| {
            let tasks = session.take_sync_agent_tasks(state, node, claimant)?;
            Ok((!tasks.is_empty()).then_some(tasks))
        })?;
        Ok(with_tasks(tasks.unwrap_or_default()))
    }

    /// Claims the tasks of all of the caller's jobs whose sync agent is on `node`, as far as they fit into one answer.
    fn take_sync_agent_tasks(
        &mut self,
        state: &State,
        node: &str,
        claimant: Claimant,
    ) -> Result<Vec<DepotTask>, DepotError> {
        let mut tasks = Vec::new();
        let mut bytes = 0;
        for job in state.ported(node, self.caller.uid()) {
            if !is_within_reach(&self.caller, job) {
                continue;
            }
            let taken = if job.delivering_node() == Some(node) {
                self.take_tasks(state, JobKey::of(job), claimant)
            } else {
                Ok(Vec::from_iter(self.verification_task(state, job)))
            };
            match taken {
                Ok(of_job) => {
                    bytes += of_job.iter().map(Message::encoded_len).sum::<usize>();
                    tasks.extend(of_job);
                }
                Err(error @ DepotError::Unavailable(_)) => return Err(error),
                // A damaged job must not hold up the user's others. It is reported when it is overdue.
                Err(error) => tracing::debug!(job = %job.id, %error, "cannot prepare a job's delivery"),
            }
            if bytes > TASKS_MAX_BYTES {
                break;
            }
        }
        Ok(tasks)
    }

    /// Records a sync agent's report that a delivery is on disk at home.
    pub(super) fn merged(&mut self, merged: DepotMerged) -> Result<(), DepotError> {
        let state = self.depot.cluster.state();
        let key = self.own_job(&state, merged.job_id)?;
        self.with_job(&state, key, |files, context| files.merged(context, merged))
    }

    /// Records a sync agent's report on a task, and tells the leader if the job is affected.
    pub(super) fn done(&mut self, mut done: DepotDone) -> Result<(), DepotError> {
        let Some(DepotTask { job_id, what: Some(what), .. }) = done.task.take() else {
            return Err(DepotError::Invalid("the report names no task".to_owned()));
        };
        let state = self.depot.cluster.state();
        let key = self.own_job(&state, job_id)?;
        let news = match what {
            What::Verify(_) if self.agent_node.is_none() => {
                self.checked_folder = Some((key, done.problem.is_empty()));
                None
            }
            What::Verify(_) => self.verification_done(&state, key, done.problem),
            _ => self.with_job(&state, key, |files, context| files.done(context, what, done))?,
        };
        let Some(news) = news else {
            return Ok(());
        };
        let version = self.depot.cluster.version();
        self.depot.cluster.tell(&news)?;
        // The job stays claimed until this member's state has the news, or its copy would be taken a second time.
        self.await_result(PULL_WAIT, |session, _| Ok((session.depot.cluster.version() != version).then_some(())))?;
        Ok(())
    }

    /// Returns the paths that jobs have returned to the folder of one of the caller's jobs, or of [`NEXT_JOB`].
    pub(super) fn returned_paths(&self, job_id: u32) -> Result<FileList, DepotError> {
        let folder = match &self.folder {
            Some(folder) if job_id == NEXT_JOB => Some(folder.clone()),
            _ => {
                let state = self.depot.cluster.state();
                let key = self.own_job(&state, job_id)?;
                let job = state.job(key.id).filter(|job| JobKey::of(job) == key);
                job.map(|job| desks::folder_key(&desks::name(job.desk()), job.spec.work_dir.as_ref()))
            }
        };
        let Some(folder) = folder else { return Ok(FileList::default()) };
        Ok(returned::paths_below(&self.depot.store, self.caller.uid(), &folder)?)
    }

    /// Advances a pull by one request. The answer has tasks to do, a text on what the pull waits for, or the final
    /// status.
    pub(super) fn pull(&mut self, pull: DepotPull) -> Result<DepotPullState, DepotError> {
        self.release_claims();
        let state = self.depot.cluster.state();
        let key = self.own_job(&state, pull.job_id)?;
        if pull.all {
            self.with_job(&state, key, |files, _| files.want_all())?;
        }
        // A request makes the pull wait for the node, which is pointless if none of the node's files would fit.
        if pull.refresh && !self.lacks_room_for_unsent(&state, key)? {
            self.with_job(&state, key, |files, context| {
                files.request_snapshot(context);
                Ok(())
            })?;
        }
        let has_same_folder = self.checked_folder.and_then(|(checked, is_same)| (checked == key).then_some(is_same));
        let claimant = Claimant { is_pull: true, has_same_folder };
        let mut waiting = DepotPullState::default();
        let advanced = self.await_result(PULL_WAIT, |session, state| {
            let pulled = session.advance_pull(state, key, claimant)?;
            if pulled.waits_for.is_empty() {
                return Ok(Some(pulled));
            }
            waiting = pulled;
            Ok(None)
        })?;
        Ok(advanced.unwrap_or(waiting))
    }

    fn advance_pull(&mut self, state: &State, key: JobKey, claimant: Claimant) -> Result<DepotPullState, DepotError> {
        let mut pulled = DepotPullState::default();
        if let Some(node) = self.with_job(state, key, |files, context| Ok(files.answering_node(context)))? {
            pulled.waits_for = format!("{node} to send the job's files");
            return Ok(pulled);
        }
        let may_be_leased = self.may_have_unknown_lease(state, key);
        pulled.tasks = self.take_tasks(state, key, claimant)?;
        if pulled.tasks.is_empty() {
            self.with_job(state, key, |files, context| {
                if may_be_leased || files.is_claimed() || files.has_delivery_due()? {
                    pulled.waits_for = "another delivery of the job's files".to_owned();
                } else {
                    pulled.status = Some(files.pull_status(context)?);
                }
                Ok(())
            })?;
        }
        Ok(pulled)
    }

    /// Returns the statuses of the caller's jobs that `job_name` names: a job's number, an array's number, or
    /// `ARRAY_TASK`. An empty name selects all ended jobs that still have files in the depot or on a node.
    pub(super) fn statuses(&self, job_name: &str) -> Result<DepotJobStatuses, DepotError> {
        let state = self.depot.cluster.state();
        let named = job_name.split('_').next().and_then(|number| number.parse().ok());
        if let Some(catalogs) = &self.depot.store.catalogs {
            // A person is waiting, and the jobs' locks may be held by requests to a store that does not answer.
            catalogs.objects().check_readable()?;
            // `gpun checkpoint` asks about a running job again and again.
            if !named.and_then(|job_id| state.job(JobId(job_id))).is_some_and(|job| job.holds_resources()) {
                catalogs.scrub(&self.depot.store.user(self.caller.uid()))?;
            }
        }
        let mut keys = self.depot.jobs.keys_of(self.caller.uid())?;
        // A job that has not begun has no folder, and is found only in the state.
        if let Some(job_id) = named
            && let Ok(key) = self.own_job(&state, job_id)
            && !keys.contains(&key)
        {
            keys.push(key);
        }
        let mut statuses = DepotJobStatuses::default();
        for key in keys {
            let status = self.with_job(&state, key, |files, context| {
                if self.reaches(files) { status_if_selected(files, context, key, job_name) } else { Ok(None) }
            })?;
            let transfers = [self.depot.upload_queue.of_job(key), self.depot.download_queue.of_job(key)].concat();
            statuses.jobs.extend(status.map(|status| DepotJobStatus { transfers, ..status }));
        }
        if statuses.jobs.is_empty() && !job_name.is_empty() {
            // For a desk, this says if the job was submitted elsewhere.
            if let (Some(_), Ok(job_id)) = (self.caller.desk_account(), job_name.parse()) {
                self.own_job(&state, job_id)?;
            }
            return Err(no_such_job(job_name));
        }
        Ok(statuses)
    }

    /// Removes the caches of one user, or of everybody and the images, and returns how much that has freed. Fails if a
    /// collector has stopped.
    pub(super) fn free(&self, only_uid: Option<u32>) -> Result<DepotSize, DepotError> {
        let store = &self.depot.store;
        let folder = only_uid.map_or_else(|| store.root().to_owned(), |uid| store.user(uid));
        let before = store.files.bytes_below(&folder);
        self.depot.remove_caches(only_uid);
        store.collect_objects(&folder)?;
        let size = before.saturating_sub(store.files.bytes_below(&folder));
        let stoppages = store.stoppages.describe(only_uid);
        if stoppages.is_empty() {
            return Ok(DepotSize { size });
        }
        Err(io::Error::other(format!("freed {}, but {}", gpun_depot::size(size), stoppages.join("\n"))).into())
    }

    pub(super) fn discard(&mut self, job_id: u32) -> Result<(), DepotError> {
        let state = self.depot.cluster.state();
        let key = self.own_job(&state, job_id)?;
        let had_training = self.with_job(&state, key, |files, context| {
            let had_training = files.has_saved_training()? && context.job.is_some_and(Job::is_resumable);
            files.discard(context)?;
            Ok(had_training)
        })?;
        if had_training {
            self.depot.cluster.tell(&DepotEvent::TrainingDiscarded(key.id))?;
        }
        self.depot.jobs.notify(key.uid);
        Ok(())
    }
}

/// Returns a job's status if `job_name` selects it. The waiting files are listed only for a job that is named.
fn status_if_selected(
    files: &mut JobFiles,
    context: JobContext<'_>,
    key: JobKey,
    job_name: &str,
) -> Result<Option<DepotJobStatus>, DepotError> {
    let label = files.label();
    let is_named = label == job_name || label.split('_').next() == Some(job_name) || key.id.to_string() == job_name;
    let is_selected = if job_name.is_empty() { files.must_be_kept() && context.has_ended() } else { is_named };
    if label.is_empty() || !is_selected {
        return Ok(None);
    }
    let mut status = files.status(context)?;
    if is_named {
        status.files = files.waiting_files()?;
    }
    Ok(Some(status))
}

fn no_such_job(name: &str) -> DepotError {
    denied(&format!(
        "the depot has no job {name} of yours: it is not sealed or has not started, all its files came home a while \
         ago, or it ended more than {KEPT_DAYS} days ago"
    ))
}
