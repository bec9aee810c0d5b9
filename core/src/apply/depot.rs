//! Applies the depot's news about images and workspaces, and decides which jobs may be sealed.

use super::Applier;
use crate::{
    Digest, JobId, Refusal, State, TimeMs,
    advice::way_to_seal,
    checkpoint::WHY_MAX,
    depot::{DataFolder, DepotEvent, StoreClaim, Undelivered},
    handover::HandoverStep,
    history,
    job::{EndCause, EndOrder, Job, JobState, Reason},
    partition::Partition,
    spec::JobSpec,
    version,
};

/// A job keeps one reason for each machine that has declined.
const DECLINE_MAX_CHARS: usize = 120;

impl Applier<'_> {
    /// Applies news from the depot, and returns how many records changed. News that is repeated or late changes nothing.
    pub(super) fn apply_depot_news(&mut self, news: &DepotEvent) -> u32 {
        let now = self.now;
        match news {
            DepotEvent::Image(digest) => self.mark_image_present(*digest),
            DepotEvent::Copied(id, list, bytes) => self.change_job_if(*id, Job::awaits_copy, |job| {
                if let Some(workspace) = &mut job.spec.make_mut().workspace {
                    workspace.list = Some(*list);
                    workspace.bytes = *bytes;
                }
            }),
            DepotEvent::Delivered(id) => self.change_job_if(*id, has_files_left, |job| job.undelivered = None),
            DepotEvent::Kept(id, why) => {
                let may_be_kept = if self.version >= version::DEPARTURES { has_files_left } else { Job::is_returning };
                self.change_job_if(*id, may_be_kept, |job| job.undelivered = Some(Undelivered::Kept(shorten(why))))
            }
            DepotEvent::Held(id, why) => self.change_job_if(*id, is_starting, |job| {
                job.forget_copy();
                hold_at_start(job, why, now);
            }),
            DepotEvent::FolderLost(id, folder, why) => self.change_job_if(*id, is_starting, |job| {
                replace_folder(job, folder);
                hold_at_start(job, why, now);
            }),
            DepotEvent::CheckpointOutdated(id, manifest) => {
                self.change_job_if(*id, |job| has_run_past(job, *manifest), outdate_checkpoint)
            }
            DepotEvent::TrainingDiscarded(id) => self.change_job_if(*id, Job::is_resumable, Job::give_up_saves),
            DepotEvent::Keeper(primary) => {
                if primary.follows(self.state.meta.depot_keeper) {
                    self.state.meta.depot_keeper = Some(*primary);
                }
                0
            }
            DepotEvent::ClaimStore(claim) if claim.holds_after(self.state.meta.store_claim) => {
                self.state.meta.store_claim = Some(*claim);
                1
            }
            DepotEvent::Commit(owner, manifest) if self.state.accepts_commit(*owner, *manifest) => {
                self.state.depot_catalogs.insert(*owner, *manifest);
                self.dirty.depot_catalogs.insert(*owner);
                1
            }
            DepotEvent::ClaimStore(_) | DepotEvent::Commit(..) => 0,
            DepotEvent::Handover(id, step) => self.advance_handover(*id, step),
            DepotEvent::Failed(id, why) => self.fail_for_depot(*id, why),
        }
    }

    /// Notes that the state is that of a backup, so that the depot's store may have later commits.
    pub(super) fn begin_store_epoch(&mut self) {
        if let Some(claim) = &mut self.state.meta.store_claim {
            *claim = StoreClaim::after(Some(*claim), claim.controller, claim.cluster, self.now).in_new_epoch();
        }
    }

    /// Applies a step unless it is outdated. Returns the number of jobs changed, 0 or 1.
    fn advance_handover(&mut self, id: JobId, step: &HandoverStep) -> u32 {
        let Some(job) = self.state.job(id).filter(|job| !job.is_settled()) else { return 0 };
        let is_current = match step {
            HandoverStep::Ask(node) => job.asked_node().is_none() && self.state.may_take_over(job, node),
            HandoverStep::Decline(node, _) => job.asked_node() == Some(node),
            HandoverStep::Accept(node) => job.asked_node() == Some(node) && self.state.may_take_over(job, node),
            HandoverStep::End => self.state.delivery_absence(job).is_none() && job.handover.is_some(),
        };
        if !is_current {
            return 0;
        }
        let now = self.now;
        self.change_job(id, |job| match step {
            HandoverStep::Ask(node) => job.handover.get_or_insert_default().ask(node, now),
            HandoverStep::Decline(_, why) => {
                job.handover.get_or_insert_default().decline(why.chars().take(DECLINE_MAX_CHARS).collect(), now)
            }
            HandoverStep::Accept(node) => {
                job.handover = Some(Box::default());
                if let Some(workspace) = &mut job.spec.make_mut().workspace {
                    workspace.porter.clone_from(node);
                }
            }
            HandoverStep::End => job.handover = Some(Box::default()),
        });
        1
    }

    /// Ends a removed machine's right to deliver, so that it does not pass to the next machine of that name.
    pub(super) fn end_deliveries_of(&mut self, machine: &str) {
        if self.version < version::HANDOVERS {
            return;
        }
        let jobs = self.state.jobs().filter(|job| job.delivering_node() == Some(machine));
        for id in jobs.map(|job| job.id).collect::<Vec<_>>() {
            self.change_job(id, |job| job.handover.get_or_insert_default().is_removed = true);
        }
    }

    /// Fails a job whose image or files will not arrive. Returns the number of jobs changed, 0 or 1.
    fn fail_for_depot(&mut self, id: JobId, why: &str) -> u32 {
        let now = self.now;
        let has_record = self.state.job(id).is_some_and(|job| job.is_over() && has_files_left(job));
        let changed = self.change_job_if(id, depends_on_depot, |job| {
            let reason = if job.awaits_depot() { Reason::LaunchFailure } else { job.reason };
            job.finish(now, JobState::Failed, reason);
            job.exit.code = job.exit.code.max(1);
            job.undelivered = None;
            job.reason_text = Some(shorten(why));
        });
        if has_record
            && self.version >= version::LATE_FAILURES
            && let Some(job) = self.state.job(id)
        {
            history::write_late_failure(self.state, job, self.mirror);
        }
        changed
    }

    /// Tells the jobs that wait for an image that the depot has it, and returns their number.
    fn mark_image_present(&mut self, digest: Digest) -> u32 {
        let waiting = self.state.derived.awaiting_images.range((digest, JobId(0))..=(digest, JobId(u32::MAX)));
        let waiting: Vec<JobId> = waiting.map(|(_, id)| *id).collect();
        for &id in &waiting {
            self.change_job(id, |job| {
                if let Some(image) = &mut job.spec.make_mut().image {
                    image.is_there = true;
                }
            });
        }
        waiting.len() as u32
    }

    /// Changes a job if it exists and passes `test`. Returns the number of jobs changed, 0 or 1.
    fn change_job_if(&mut self, id: JobId, test: impl Fn(&Job) -> bool, edit: impl FnOnce(&mut Job)) -> u32 {
        if !self.state.job(id).is_some_and(|job| test(job)) {
            return 0;
        }
        self.change_job(id, edit);
        1
    }

    /// Makes the leader send a new desired document to the node that runs a job's sync agent.
    ///
    /// That document lists the users who need a sync agent, and the job need not run on that node.
    pub(super) fn touch_sync_agent_node(&mut self, job: &Job) {
        for name in job.delivering_node().into_iter().chain(job.asked_node()) {
            if let Some(&node) = self.state.derived.node_names.get(name) {
                self.touch_node(node);
            }
        }
    }
}

fn outdate_checkpoint(job: &mut Job) {
    if let Some(checkpoint) = &mut job.checkpoint {
        checkpoint.is_outdated = true;
    }
}

fn hold_at_start(job: &mut Job, why: &str, now: TimeMs) {
    job.reason_text = Some(shorten(why));
    job.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: true }, since: now });
}

/// Gives a job's data folder new contents, under each of the paths that the folder has.
fn replace_folder(job: &mut Job, new: &DataFolder) {
    let Some(workspace) = &mut job.spec.make_mut().workspace else { return };
    let lost = workspace.folders.iter().find(|folder| folder.path == new.path).map(|folder| folder.list);
    for folder in workspace.folders.iter_mut().filter(|folder| Some(folder.list) == lost) {
        folder.list = new.list;
        folder.bytes = new.bytes;
    }
}

fn shorten(why: &str) -> String {
    why.chars().take(2 * WHY_MAX).collect()
}

/// Returns whether a job is placed, but its script has not started.
fn is_starting(job: &Job) -> bool {
    job.holds_resources() && job.end_order.is_none() && job.run.as_ref().is_some_and(|run| run.launched.is_none())
}

/// Returns whether a job runs, and its last checkpoint has this manifest.
fn has_run_past(job: &Job, manifest: Digest) -> bool {
    let is_last = job.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.manifest == manifest);
    is_last && job.holds_resources() && job.end_order.is_none()
}

/// Returns whether a job has ended and its results are still in the depot.
fn has_files_left(job: &Job) -> bool {
    job.state.is_final() && !job.holds_resources() && job.undelivered.is_some()
}

fn depends_on_depot(job: &Job) -> bool {
    job.awaits_depot() || has_files_left(job)
}

fn refuse(why: impl Into<String>) -> Result<(), Refusal> {
    Err(Refusal::Sealing { why: why.into() })
}

/// Refuses a sealed job that could never run or deliver its results, and a plain job that could only run on machines
/// that are apart.
pub(super) fn admit_sealing(state: &State, spec: &JobSpec, partition: &Partition) -> Result<(), Refusal> {
    match &spec.workspace {
        Some(workspace) => admit_sealed_job(state, spec, partition, &workspace.porter),
        None => admit_plain_job(state, spec, partition),
    }
}

fn admit_sealed_job(state: &State, spec: &JobSpec, partition: &Partition, submit_node: &str) -> Result<(), Refusal> {
    if spec.nodes_min() > 1 || spec.nodes_max != Some(1) || spec.client.is_some() {
        return refuse("a job with --workspace=sync is a batch job on one node");
    }
    if spec.image.is_none() {
        return refuse("a job with --workspace=sync needs an image");
    }
    if !state.node_named(submit_node).is_some_and(|node| spec.desk.is_some() || state.can_run_sync_agent(node)) {
        return refuse(format!("{submit_node} cannot bring results home: it is lent, or runs an earlier version"));
    }
    let mut candidates =
        state.nodes_of(partition).filter(|node| spec.node_list.is_empty() || spec.node_list.contains(&node.name));
    if !spec.hold && !candidates.any(|node| node.inventory.seals) {
        return refuse(
            "none of its nodes can run a job with --workspace=sync: they must be in its partition, and `gpun doctor` \
             on a node says what is missing",
        );
    }
    Ok(())
}

fn admit_plain_job(state: &State, spec: &JobSpec, partition: &Partition) -> Result<(), Refusal> {
    // The controller cannot seal the job itself: the client has to send the folder, and then submits again.
    if partition.seals && spec.client.is_none() && !spec.needs_home {
        return Err(Refusal::WorkspaceWanted);
    }
    if spec.desk.is_some() {
        return Ok(());
    }
    let advice = way_to_seal(spec);
    if let Some(name) = unavoidable_apart_node(state, spec) {
        return refuse(format!("{name} does not have your home: {advice}"));
    }
    let mut nodes = state.nodes_of(partition).peekable();
    if nodes.peek().is_some() && nodes.all(|node| node.inventory.apart) {
        return refuse(format!("no node of partition {} has your home: {advice}", partition.name));
    }
    Ok(())
}

/// Returns a node that is apart and that the job requires, or the first of its choices if all of them are apart.
fn unavoidable_apart_node<'a>(state: &State, spec: &'a JobSpec) -> Option<&'a String> {
    let (required, choice) = spec.named_nodes();
    if let Some(name) = required.iter().find(|name| is_apart(state, name)) {
        return Some(name);
    }
    if choice.iter().all(|name| is_apart(state, name)) { choice.first() } else { None }
}

fn is_apart(state: &State, node: &str) -> bool {
    state.node_named(node).is_some_and(|node| node.inventory.apart)
}
