//! Handles the requests of nodes: an attempt's image and files, its output, and its snapshots.

use std::{
    collections::HashSet,
    path::PathBuf,
    time::{Duration, Instant},
};

use gpun_core::{
    Digest, JobId, Shared, State, TimeMs, depot::DepotEvent, job::Job, node::Node, prefetch::ATTEMPT_AHEAD,
};
use gpun_depot::{error::DepotError, list};
use gpun_proto::pb::{
    DepotAdmission, DepotAnswer, DepotAppend, DepotAttempt, DepotJob, DepotNeeds, DepotOccasion, DepotSnapshot,
    DepotStart, depot_admission::Verdict,
};

use super::{POLL_INTERVAL, Session, SessionScope, denied};
use crate::{
    disk::account::{Demand, UserRoom},
    files::if_usable,
    jobs::{Admission, DepositTicket, JobContext, JobFiles, JobKey, WantedRoom},
    quota::{BLOCK_BYTES, StateKind},
};

/// How long this member's state may be behind what a node knows.
const STATE_LAG_MAX: Duration = Duration::from_secs(5);

/// How many bytes a snapshot may add.
struct SnapshotRoom {
    for_results: u64,
    for_others: u64,
    is_disk_short: bool,
}

impl Session<'_> {
    /// Returns the state once `is_ready` holds for it. `what` names the awaited fact in the error.
    fn await_state(&self, what: &str, is_ready: impl Fn(&State) -> bool) -> Result<State, DepotError> {
        let begun = Instant::now();
        loop {
            let state = self.depot.cluster.state();
            if is_ready(&state) {
                return Ok(state);
            }
            if begun.elapsed() > STATE_LAG_MAX {
                return Err(DepotError::Unavailable(format!("the depot has not heard of {what} yet")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the job of the connection, if the caller's machine runs that attempt now.
    fn running(&self, state: &State) -> Result<Shared<Job>, DepotError> {
        if let SessionScope::Running(about) = self.scope
            && let Some(job) = state.job(JobId(about.job_id))
            && let Some(run) = job.run.as_ref().filter(|run| !run.released && job.attempt.0 == about.attempt)
            && run.held().filter_map(|alloc| state.node(alloc.node)).any(|node| self.speaks_for(state, &node.name))
        {
            return Ok(job.clone());
        }
        Err(denied("the job is not running on this machine"))
    }

    /// Returns the job of the connection, if that names no attempt and the caller's machine has been ordered to fetch
    /// the job's image ahead. The machine may then read the image, the data, and the job's encrypted save or checkpoint,
    /// until the job ends or starts elsewhere.
    pub(super) fn fetched_ahead(&self, state: &State) -> Option<Shared<Job>> {
        self.own_order_to_fetch(state).map(|(job, _)| job.clone())
    }

    pub(super) fn own_order_to_fetch<'s>(&self, state: &'s State) -> Option<(&'s Shared<Job>, &'s Node)> {
        let SessionScope::Running(about) = self.scope else { return None };
        (about.attempt == ATTEMPT_AHEAD.0).then(|| self.order_to_fetch(state, JobId(about.job_id)))?
    }

    /// Returns a job, and the caller's node that has been ordered to fetch it ahead.
    pub(super) fn order_to_fetch<'s>(&self, state: &'s State, id: JobId) -> Option<(&'s Shared<Job>, &'s Node)> {
        let job = state.job(id).filter(|job| !job.state.is_final())?;
        let node = state.nodes().find(|node| {
            let is_ordered = node.open_fetches().any(|fetch| fetch.job == id);
            is_ordered
                && (job.run.is_none() || state.attempt_on(id, node.id).is_some() || state.expects(node, id))
                && self.speaks_for(state, &node.name)
        })?;
        Some((job, node))
    }

    /// Returns the job of the connection, if that names no attempt and the caller's machine expects the job. The
    /// machine may then read the encrypted chunks of the job's checkpoints.
    pub(super) fn expected_job(&self, state: &State) -> Option<Shared<Job>> {
        let SessionScope::Running(about) = self.scope else { return None };
        if about.attempt != ATTEMPT_AHEAD.0 {
            return None;
        }
        let job = state.job(JobId(about.job_id)).filter(|job| job.spec.is_sealed())?;
        let node =
            state.nodes().find(|node| node.arrival_of(job.id).is_some() && self.speaks_for(state, &node.name))?;
        state.open_arrival(node.id, job.id).map(|_| job.clone())
    }

    /// Returns the job whose image the connection may read, if it is the one with this digest.
    fn reader_of_image(&self, state: &State, digest: Digest) -> Result<Shared<Job>, DepotError> {
        match self.fetched_ahead(state) {
            Some(job) if job.spec.image.as_ref().is_some_and(|image| image.digest == digest) => Ok(job),
            Some(_) => Err(denied("the job has another image")),
            None => self.running(state),
        }
    }

    /// Returns the path of a part of the image, data or state that is fetched ahead for `job`.
    fn locate_ahead(&mut self, job: &Job, name: Digest) -> Result<PathBuf, DepotError> {
        if self.image_blobs.contains(&name) {
            return Ok(self.depot.images.blob_path(name));
        }
        let store = &self.depot.store;
        if let Some(folder) = self.offered_packs.folder_of(name) {
            return Ok(JobKey::of(job).folder(store).join(folder).join(name.to_string()));
        }
        if self.sent_contents.is_none()
            && let Some(image) = job.spec.image.as_ref().filter(|image| image.is_sent)
        {
            self.sent_contents = Some(self.contents_of_sent_image(job, image.digest)?);
        }
        if self.sent_contents.as_ref().is_some_and(|sent| sent.contains(&name)) {
            return Ok(store.file(job.owner.uid, name));
        }
        self.data_file(job, name)?.ok_or_else(|| denied("the file is no part of the job's image or data"))
    }

    /// Returns the files of an image that the job's user has sent, and its list.
    fn contents_of_sent_image(&self, job: &Job, image: Digest) -> Result<HashSet<Digest>, DepotError> {
        let store = &self.depot.store;
        let image_list = if_usable(store.read_list(&store.file(job.owner.uid, image)))?.unwrap_or_default();
        let mut contents = HashSet::from([image]);
        contents.extend(list::contents(&image_list));
        Ok(contents)
    }

    pub(super) fn running_sealed(&self, state: &State) -> Result<Shared<Job>, DepotError> {
        let job = self.running(state)?;
        if job.spec.is_sealed() { Ok(job) } else { Err(denied("the job is not sealed")) }
    }

    /// Makes a running attempt the subject of the connection.
    pub(super) fn open_running(&mut self, about: DepotJob) -> Result<(), DepotError> {
        self.set_scope(SessionScope::Running(about));
        if about.attempt == ATTEMPT_AHEAD.0 {
            let state = self.await_state("the order", |state| {
                let Some(job) = state.job(JobId(about.job_id)) else { return false };
                job.state.is_final()
                    || state.nodes().flat_map(|node| &node.fetches).any(|fetch| fetch.job == job.id)
                    || state.nodes().any(|node| node.arrival_of(job.id).is_some())
            })?;
            if self.fetched_ahead(&state).is_none() && self.expected_job(&state).is_none() {
                return Err(denied("this machine has no order to fetch the job's image"));
            }
            return Ok(());
        }
        let state = self.await_state("the job", |state| {
            state.job(JobId(about.job_id)).is_some_and(|job| job.attempt.0 >= about.attempt)
        })?;
        self.running(&state)?;
        Ok(())
    }

    /// Lets the node fetch an image. If the depot has lost the job's own image, it asks the sync agent or the registry
    /// for it again, and the node must retry.
    pub(super) fn open_image(&mut self, digest: Digest) -> Result<(), DepotError> {
        let job = self.reader_of_image(&self.depot.cluster.state(), digest)?;
        match job.spec.image.as_ref().filter(|image| image.digest == digest) {
            Some(image) if image.is_sent => return self.await_sent_image(&job, digest),
            Some(_) => self.await_registry_image(&job, digest)?,
            None if job.spec.is_sealed() => return Err(denied("the job has another image")),
            // A step of a plain job may have its own. Grants are stored by user id.
            None => self.depot.cluster.require_holder(job.owner.uid)?,
        }
        self.image_blobs = self.depot.images.open(job.owner.uid, digest)?;
        Ok(())
    }

    /// Checks that the depot has an image file that the user has sent. If not, it asks the sync agent for it.
    fn await_sent_image(&self, job: &Job, image: Digest) -> Result<(), DepotError> {
        if self.depot.store.files.exists(&self.depot.store.file(job.owner.uid, image)) {
            return Ok(());
        }
        self.depot.jobs.with_job(job, |files| {
            files.request_image(image);
            Ok(())
        })?;
        self.depot.jobs.notify(job.owner.uid);
        Err(DepotError::Unavailable("the job's image is being sent to the depot again".to_owned()))
    }

    /// Checks that an image from a registry is complete. If it cannot be fetched any more, the job is held.
    fn await_registry_image(&self, job: &Job, digest: Digest) -> Result<(), DepotError> {
        let progress = self.depot.images.progress_for(&self.depot.cluster.state(), job, digest);
        if progress.done {
            return Ok(());
        }
        if progress.failed {
            let why = format!(
                "its image is missing; submit another job with it, so that the depot gets your login, then run \
                 `scontrol release {}`: {}",
                job.id, progress.problem
            );
            self.depot.cluster.tell(&DepotEvent::Held(job.id, why))?;
        }
        Err(DepotError::Unavailable("the depot is fetching the image again".to_owned()))
    }

    /// Returns the path of contents that the connection's job may read: a blob of its image, a file that was sent for
    /// it, a file of its data, or else a file in its own folder. The last two may not exist.
    pub(super) fn locate_for_node(&mut self, name: Digest) -> Result<PathBuf, DepotError> {
        let state = self.depot.cluster.state();
        if let Some(job) = self.fetched_ahead(&state) {
            return self.locate_ahead(&job, name);
        }
        let job = self.running(&state)?;
        if self.image_blobs.contains(&name) {
            return Ok(self.depot.images.blob_path(name));
        }
        let store = &self.depot.store;
        let sent_image = job.spec.image.as_ref().filter(|image| image.is_sent).map(|image| image.digest);
        if sent_image == Some(name) {
            self.await_sent_image(&job, name)?;
        }
        if self.sent_contents.is_none() {
            self.sent_contents = Some(self.contents_sent_for(&job, sent_image)?);
        }
        let of_user = store.file(job.owner.uid, name);
        if self.sent_contents.as_ref().is_some_and(|sent| sent.contains(&name)) && store.files.exists(&of_user) {
            return Ok(of_user);
        }
        let own = JobKey::of(&job).folder(store).join(format!("files/{name}"));
        if store.files.exists(&own) {
            return Ok(own);
        }
        Ok(self.data_file(&job, name)?.unwrap_or(own))
    }

    /// Returns the user's files that belong to a job: its workspace and `sent_image`, each with its list.
    fn contents_sent_for(&self, job: &Job, sent_image: Option<Digest>) -> Result<HashSet<Digest>, DepotError> {
        let mut contents = self.depot.jobs.with_job(job, |files| Ok(files.sent_contents()?))?;
        if let Some(image) = sent_image {
            contents.extend(self.contents_of_sent_image(job, image)?);
        }
        Ok(contents)
    }

    /// Begins the connection's attempt.
    pub(super) fn begin(&mut self, lengths: &[u64]) -> Result<DepotStart, DepotError> {
        let state = self.depot.cluster.state();
        let job = self.running_sealed(&state)?;
        if let Some(list) = self.depot.list_of_former_holder(&state, &job) {
            return Err(self.explain_missing(list));
        }
        let copied_ms = self.copy_time_of_array(&job)?;
        self.depot.jobs.hand_over_training(&state, &self.depot.settings, &job)?;
        let begun = self.with_job(&state, JobKey::of(&job), |files, context| {
            files.set_copy_time(copied_ms);
            files.begin(context, &job, lengths)?;
            Ok(files.start_reply())
        });
        // The sync agent is woken after a failure too, because the attempt may be waiting for it to send the workspace.
        self.depot.jobs.notify(job.owner.uid);
        begun
    }

    /// Returns when the copy was taken that a task has inherited from its array, or else 0.
    fn copy_time_of_array(&self, job: &Job) -> Result<u64, DepotError> {
        let Some(array) = job.array_id() else { return Ok(0) };
        let Some(list) = job.spec.workspace.as_ref().and_then(|workspace| workspace.list) else { return Ok(0) };
        let key = JobKey { id: array, ..JobKey::of(job) };
        Ok(self.depot.jobs.with(key, |files| Ok(files.copy_time(list)))?.unwrap_or(0))
    }

    /// Adds output to a running attempt, or to the attempt whose snapshot is being deposited.
    pub(super) fn append(&mut self, more: &DepotAppend) -> Result<DepotAnswer, DepotError> {
        let state = self.depot.cluster.state();
        let (key, attempt) = match self.scope {
            SessionScope::Deposit(key, ticket) => (key, ticket.attempt),
            _ => self.running_sealed(&state).map(|job| (JobKey::of(&job), job.attempt.0))?,
        };
        // An empty request only asks for the lengths, and is answered however full the depot is.
        let _room =
            if more.bytes.is_empty() { None } else { Some(self.depot.admit(key.uid, more.bytes.len() as u64)?) };
        let answer = self.with_job(&state, key, |files, context| {
            files.append_output(attempt, more)?;
            let every_s = context.interval().map_or(0, |interval| interval.every_s);
            Ok(DepotAnswer { every_s, ..files.running_answer() })
        })?;
        if !more.bytes.is_empty() {
            self.depot.jobs.notify(key.uid);
        }
        Ok(answer)
    }

    /// Tells a node whether to send a snapshot now, later or never. If now, the snapshot becomes the connection's
    /// subject.
    pub(super) fn open_deposit(&mut self, asked: DepotAttempt) -> Result<DepotAdmission, DepotError> {
        self.set_scope(SessionScope::User);
        let ticket = DepositTicket { attempt: asked.attempt, occasion: asked.occasion(), opened: Instant::now() };
        let mut admission =
            DepotAdmission { quota: self.depot.store.quota.limit(), takes_packs: true, ..DepotAdmission::default() };
        admission.set_verdict(Verdict::Done);
        let (state, key) = match self.authorize_deposit(asked) {
            // The node has nothing to send, so it need not ask again.
            Err(DepotError::Denied(_)) if ticket.occasion == DepotOccasion::NotStarted => return Ok(admission),
            authorized => authorized?,
        };
        let decided = self.with_job(&state, key, |files, context| {
            let may_end_here = matches!(ticket.occasion, DepotOccasion::Evicted | DepotOccasion::Ended);
            admission.may_restart = may_end_here && !context.has_ended();
            admission.is_save_obsolete = files.is_save_obsolete(ticket);
            admission.lengths = files.lengths_for(ticket.attempt);
            if ticket.occasion == DepotOccasion::Periodic {
                files.describe_latest(ticket.attempt, &mut admission);
            }
            files.admit(context, ticket)
        })?;
        let verdict = match decided {
            Admission::Send => Verdict::Send,
            Admission::SendIfRoom(wanted) if self.has_room(&state, key, ticket, wanted)? => Verdict::Send,
            Admission::SendIfRoom(_) => Verdict::Later,
            Admission::Done => Verdict::Done,
        };
        if verdict == Verdict::Send {
            self.depot.jobs.with(key, |files| {
                files.open_upload();
                Ok(())
            })?;
            self.scope = SessionScope::Deposit(key, ticket);
        }
        self.depot.jobs.notify(key.uid);
        admission.set_verdict(verdict);
        Ok(admission)
    }

    /// Finds the job of a deposit, and checks that the caller's machine has run that attempt.
    pub(super) fn authorize_deposit(&self, asked: DepotAttempt) -> Result<(State, JobKey), DepotError> {
        let mut state = self.depot.cluster.state();
        let id = JobId(asked.job_id);
        let submitted = match (asked.submitted_ms, state.job(id)) {
            (0, Some(job)) => job.submitted,
            (submitted_ms, _) => TimeMs(submitted_ms),
        };
        let key = JobKey { uid: asked.uid, id, submitted };
        let is_sealed = JobContext::new(&state, key, &self.depot.settings).job.is_some_and(|job| job.spec.is_sealed());
        if !is_sealed && !self.depot.store.files.exists(&key.folder(&self.depot.store)) {
            return Err(unknown_attempt());
        }
        // Whether the job has ended, or runs again, decides what is needed of it.
        if matches!(asked.occasion(), DepotOccasion::Ended | DepotOccasion::EndedUnsynced | DepotOccasion::Rescued) {
            state = self.await_state("the job's end", |state| {
                state.job(id).is_none_or(|job| job.attempt.0 != asked.attempt || !job.holds_resources())
            })?;
        }
        self.with_job(&state, key, |files, context| {
            if let Some(job) = context.job
                && job.attempt.0 == asked.attempt
                && asked.occasion() != DepotOccasion::NotStarted
                && context.node().is_some_and(|node| self.speaks_for(&state, node))
            {
                files.recover_attempt(context, job)?;
            }
            match files.node_of(asked.attempt) {
                Some(node) if self.speaks_for(&state, node) => Ok(()),
                _ => Err(unknown_attempt()),
            }
        })?;
        Ok((state, key))
    }

    /// Returns true if it is certain that none of the files that a job's nodes still have would fit into the depot now.
    pub(super) fn lacks_room_for_unsent(&self, state: &State, key: JobKey) -> Result<bool, DepotError> {
        let Some(rounds) = self.with_job(state, key, |files, context| Ok(files.rounds_awaiting_room(context)))? else {
            return Ok(false);
        };
        for (ticket, wanted) in rounds {
            if self.has_room(state, key, ticket, wanted)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns true if the smallest unsent file fits now. While results are unsent, only they are considered.
    fn has_room(
        &self,
        state: &State,
        key: JobKey,
        ticket: DepositTicket,
        wanted: WantedRoom,
    ) -> Result<bool, DepotError> {
        let limit = self.depot.store.quota.limit();
        let for_result = charged_size(wanted.for_result, limit);
        let for_other = charged_size(wanted.for_other, limit);
        let Some(smallest) = for_result.or(for_other) else { return Ok(false) };
        let room = self.snapshot_room(state, key, ticket, smallest)?;
        let available = if for_result.is_some() { room.for_results } else { room.for_others };
        Ok(smallest <= available)
    }

    /// Returns the room of a user. If `wanted` bytes do not fit beside the share of results, things give way first.
    fn free_room(&self, uid: u32, wanted: u64) -> Result<UserRoom, DepotError> {
        let store = &self.depot.store;
        let in_quota = self.depot.quota_room_beside(uid, wanted, UserRoom::results_share(store.quota.limit()));
        self.depot.make_disk_room(Demand::Parts(UserRoom::with_results_share(wanted.min(in_quota))))?;
        Ok(store.user_room(uid)?)
    }

    fn snapshot_room(
        &self,
        state: &State,
        key: JobKey,
        ticket: DepositTicket,
        wanted: u64,
    ) -> Result<SnapshotRoom, DepotError> {
        let room = self.free_room(key.uid, wanted)?;
        let access = self.with_job(state, key, |files, context| Ok(files.reserve_access(context, ticket)))?;
        Ok(SnapshotRoom {
            for_results: if access.for_results { room.for_results() } else { room.for_others() },
            for_others: if access.for_others { room.for_results() } else { room.for_others() },
            is_disk_short: room.is_disk_short(wanted),
        })
    }

    pub(super) fn room_for_checkpoint(&self, wanted: u64) -> Result<DepotNeeds, DepotError> {
        let job = self.running_sealed(&self.depot.cluster.state())?;
        let share = UserRoom::results_share(self.depot.store.quota.limit());
        self.make_room_for_checkpoint(JobKey::of(&job), wanted.saturating_add(share))?;
        let room = self.free_room(job.owner.uid, wanted)?;
        Ok(DepotNeeds {
            room: room.for_results(),
            room_for_others: room.for_others(),
            is_disk_short: room.is_disk_short(wanted),
            ..DepotNeeds::default()
        })
    }

    /// Gives the room of a job's checkpoints to its next one, unless the quota has these bytes besides.
    pub(super) fn make_room_for_checkpoint(&self, key: JobKey, bytes: u64) -> Result<(), DepotError> {
        if self.depot.store.quota.used(key.uid).is_none() {
            self.depot.quota_room(key.uid, 0);
        }
        if self.depot.store.quota.has_room(key.uid, bytes) {
            return Ok(());
        }
        self.with_job(&self.depot.cluster.state(), key, JobFiles::replace_checkpoints)
    }

    pub(super) fn deposit_scope(&self) -> Result<(JobKey, DepositTicket), DepotError> {
        match self.scope {
            SessionScope::Deposit(key, ticket) => Ok((key, ticket)),
            _ => Err(denied("the connection is not admitted for a snapshot")),
        }
    }

    /// Returns the contents of a snapshot that the node must send, and how much room they have.
    pub(super) fn needs(&mut self, snapshot: &DepotSnapshot) -> Result<DepotNeeds, DepotError> {
        let (key, ticket) = self.deposit_scope()?;
        let state = self.depot.cluster.state();
        let mut lacking = self.with_job(&state, key, |files, context| files.needs(context, ticket, snapshot))?;
        let wanted = lacking.iter().fold(0_u64, |sum, (_, size)| sum.saturating_add((*size).max(BLOCK_BYTES)));
        let save_bytes = self.make_room_for_save(&state, snapshot, &lacking)?;
        let used = self.depot.store.quota.used(key.uid);
        let mut room = self.snapshot_room(&state, key, ticket, wanted)?;
        if room.for_others < wanted
            && self.with_job(&state, key, |files, context| files.drop_previous_round(context))?
        {
            room = self.snapshot_room(&state, key, ticket, wanted)?;
        }
        if room.for_others < wanted
            && self.with_job(&state, key, |files, context| files.drop_outlasted_files(context))?
        {
            room = self.snapshot_room(&state, key, ticket, wanted)?;
        }
        // Without the save, nothing is replaced.
        if save_bytes > room.for_others {
            self.count_replaced_states(key);
            room = self.snapshot_room(&state, key, ticket, wanted)?;
        }
        // Making room may have removed the user's copy of a file that the job has moved.
        if self.depot.store.quota.used(key.uid) < used {
            lacking = self.with_job(&state, key, |files, context| files.needs(context, ticket, snapshot))?;
        }
        let names = lacking.into_iter().flat_map(|(content, _)| content.0).collect();
        Ok(DepotNeeds {
            names,
            room: room.for_results,
            room_for_others: room.for_others,
            is_disk_short: room.is_disk_short,
            ..DepotNeeds::default()
        })
    }

    /// Gives the save in a snapshot the room of the job's earlier saves, and if need be of its checkpoints. Returns how
    /// many bytes of it the depot lacks.
    fn make_room_for_save(
        &mut self,
        state: &State,
        snapshot: &DepotSnapshot,
        lacking: &[(Digest, u64)],
    ) -> Result<u64, DepotError> {
        let (key, ticket) = self.deposit_scope()?;
        let store = &self.depot.store;
        // This counts the user's folder, which must come before any exemption.
        store.user_room(key.uid)?;
        let (bytes, replaces_checkpoints) = self.with_job(state, key, |files, context| {
            let Some(save) = files.next_save(context, ticket, snapshot, lacking)? else { return Ok((0, false)) };
            let may_fill = files.reserve_access(context, ticket).for_others;
            let fits = || {
                let room = store.user_room(key.uid);
                room.map(|room| save.lacking_bytes <= if may_fill { room.for_results() } else { room.for_others() })
            };
            files.set_replaced(StateKind::Save, save.replaced_bytes);
            if !fits()? {
                files.drop_leftovers(context, snapshot)?;
            }
            let replaces_checkpoints = !fits()? && save.outdates_checkpoints;
            if replaces_checkpoints {
                files.replace_checkpoints(context)?;
            }
            Ok((save.lacking_bytes, replaces_checkpoints))
        })?;
        self.replaces_checkpoints |= replaces_checkpoints;
        Ok(bytes)
    }

    /// Takes back what [`Self::make_room_for_save`] has given.
    pub(super) fn count_replaced_states(&mut self, key: JobKey) {
        let quota = &self.depot.store.quota;
        quota.set_replaced(key.uid, key.id, StateKind::Save, 0);
        if std::mem::take(&mut self.replaces_checkpoints) {
            quota.set_replaced(key.uid, key.id, StateKind::Checkpoint, 0);
        }
    }

    /// Ends the deposit of a periodic snapshot that would equal the last.
    pub(super) fn deposit_nothing(&mut self) -> Result<(), DepotError> {
        let (key, ticket) = self.deposit_scope()?;
        self.depot.jobs.with(key, |files| {
            files.note_unchanged(ticket);
            Ok(())
        })?;
        self.set_scope(SessionScope::User);
        self.report_outdated_checkpoint(key)
    }

    /// Tells the leader if a job's files are worth more than its checkpoint. After a failure, the next round does that.
    fn report_outdated_checkpoint(&self, key: JobKey) -> Result<(), DepotError> {
        let state = self.depot.cluster.state();
        if let Some(news) = self.with_job(&state, key, |files, context| Ok(files.outdated_checkpoint(context)))?
            && let Err(error) = self.depot.cluster.tell(&news)
        {
            tracing::debug!(%error, "cannot tell the leader that a checkpoint is outdated");
        }
        Ok(())
    }

    /// Records a snapshot whose contents have been sent, and ends the deposit.
    pub(super) fn deposit(&mut self, snapshot: &DepotSnapshot) -> Result<(), DepotError> {
        let (key, ticket) = self.deposit_scope()?;
        let state = self.depot.cluster.state();
        self.with_job(&state, key, |files, context| {
            files.deposit(context, ticket, snapshot)?;
            if self.replaces_checkpoints && files.restarts_from(snapshot) {
                tracing::info!(job = key.id.0, "removing a job's checkpoints, whose room a newer save has taken");
                files.remove_vault()?;
            }
            Ok(())
        })?;
        self.set_scope(SessionScope::User);
        self.depot.jobs.notify(key.uid);
        if ticket.occasion == DepotOccasion::Periodic {
            self.report_outdated_checkpoint(key)?;
        }
        // The node removes its files upon this answer, and the depot may have moved while they were being flushed.
        self.depot.check_open()
    }
}

/// Returns the bytes that a file would count for, or `None` if there is no file or it exceeds the whole quota.
fn charged_size(size: Option<u64>, quota: u64) -> Option<u64> {
    let size = size?;
    (size <= quota).then(|| size.max(BLOCK_BYTES))
}

fn unknown_attempt() -> DepotError {
    denied("the depot has no record of this attempt of the job on this machine")
}
