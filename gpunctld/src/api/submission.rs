//! Submits jobs: checks the request, decides whose job it is, and proposes it together with its files.

use std::time::Instant;

use gpun_compat::rest;
use gpun_core::{
    Command, Digest, JobId, Outcome, Refusal, RequestId,
    audit::AuditPerson,
    authz::{Call, Caller, Subject},
    bounds::check_submission,
    command::{Blob, Identity, Submit},
    job::Owner,
    spec::JobSpec,
};
use gpun_proto::{encode, pb};

use super::{
    Error, blocking, desks,
    read::estimate::{Estimate, JobRequest, advice_to_seal, estimate},
    service::Service,
};
use crate::{audit, filter::verdict::JobFiles, log::propose::clock_now, users::UserDirectory};

/// After advice to seal a job has been worked out, none is for this many times as long as that took. So it cannot slow
/// down a stream of submissions.
const ADVICE_PAUSE_FACTOR: u32 = 20;

/// A caller's request for a job, or for the components of a heterogeneous job.
#[derive(Debug)]
pub(crate) struct Submission {
    /// The job's request, or that of its first component.
    pub spec: JobSpec,
    /// The requests of the other components.
    pub components: Vec<JobSpec>,
    pub script: Vec<u8>,
    /// The variables, each terminated by a NUL.
    pub environment: Vec<u8>,
    /// The uid to run as. `None` means the caller.
    pub user: Option<u32>,
    /// The gid to run as. `None` means the user's own group.
    pub group: Option<u32>,
}

/// A submission that has passed the checks, and whose owner is known.
struct ValidSubmission {
    job: JobRequest,
    files: JobFiles,
}

impl Service {
    /// Submits a job, and adds to `messages` the lines that the site's filter has for the user, and any advice.
    /// Repeating a request with the same `id` creates no second job.
    pub(crate) async fn submit(
        &self,
        caller: &Caller,
        id: RequestId,
        submission: Submission,
        messages: &mut Vec<String>,
    ) -> Result<JobId, Error> {
        let mut submission = self.validate(caller, submission).await?;
        // The filter must not see a job twice: it may count jobs, or refuse this one because it now exists.
        let known = self.store.view().view.request(id);
        if let Some(job) = known {
            return Ok(job);
        }
        let ValidSubmission { job, files } = &mut submission;
        if let Some(origin) = &mut job.spec.desk {
            origin.permit = Some(id);
        }
        if let Err(error) = self.complete_submission(caller, job, files, messages).await {
            // An earlier try may have been applied meanwhile, and its user must not be told that there is no job.
            return self.fresh_view().await?.request(id).ok_or(error);
        }
        let advice = self.advice_to_seal(job).await?;
        match self.propose_submission(id, submission, messages).await? {
            Outcome::Submitted { job } => {
                messages.extend(advice);
                messages.extend(desks::expiry_warning(&self.view(), caller));
                Ok(job)
            }
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Err(Error::internal("unexpected outcome of a submission")),
        }
    }

    async fn advice_to_seal(&self, job: &JobRequest) -> Result<Option<String>, Error> {
        let state = self.view();
        let Some(sealed) = state.sealed_alternative(&job.spec).filter(|_| job.components.is_empty()) else {
            return Ok(None);
        };
        let started = Instant::now();
        let Ok(mut pause_end) = self.advice_pause_end.try_lock() else { return Ok(None) };
        if pause_end.is_some_and(|end| started < end) {
            return Ok(None);
        }
        let (plan, job) = (self.volatile.plan.load_full(), job.clone());
        let advice = blocking(move || advice_to_seal(&state, &plan, job, sealed, clock_now())).await?;
        *pause_end = Some(started + started.elapsed() * ADVICE_PAUSE_FACTOR);
        Ok(advice)
    }

    /// Submits a job that the controller has parsed from an HTTP request, where users and groups are names. A sealed
    /// job is submitted by `sbatch`, with `options`.
    pub(crate) async fn submit_parsed(
        &self,
        caller: &Caller,
        id: RequestId,
        mut job: rest::submit::Job,
        options: Vec<String>,
        messages: &mut Vec<String>,
    ) -> Result<JobId, Error> {
        let user = job.user.take();
        let group = job.group.take();
        let ids = self.ask_users(move |users| resolve_ids(users, user, group)).await?;
        let (mut user, mut group) = ids?;
        // Clients name the caller too, which must not count as acting for another user.
        let own = caller.identity();
        if user == Some(own.uid) {
            user = None;
        }
        if user.is_none() && group == Some(own.gid) {
            group = None;
        }
        let owner = self.run_as(caller, user, group).await?;
        if job.spec.is_sealed() {
            // A repeated request must not send the folders again, which may have changed or gone.
            let known = self.store.view().view.request(id);
            return match known {
                Some(known) => Ok(known),
                None => self.submit_sealed(&owner, sealed_submission(id, job, options), messages).await,
            };
        }
        let rest::submit::Job { mut spec, mut components, script, environment, .. } = job;
        for spec in std::iter::once(&mut spec).chain(&mut components) {
            spec.submit_host = Some(self.about.host.clone());
            self.describe_folder(&owner, spec).await;
        }
        self.submit(caller, id, Submission { spec, components, script, environment, user, group }, messages).await
    }

    /// Estimates when the job would start if it were submitted now. Returns `None` if it would wait for something whose
    /// time is unknown.
    pub(crate) async fn estimate(
        &self,
        caller: &Caller,
        submission: Submission,
        messages: &mut Vec<String>,
    ) -> Result<Option<Estimate>, Error> {
        let ValidSubmission { mut job, mut files } = self.validate(caller, submission).await?;
        self.complete_submission(caller, &mut job, &mut files, messages).await?;
        // An estimate plans every job, which occupies a thread for longer than a listing does.
        let _slot = self.listings.slot(job.owner.uid).await?;
        let state = self.view();
        let plan = self.volatile.plan.load_full();
        let request = job.clone();
        let estimated = blocking(move || estimate(&state, &plan, request, clock_now())).await?;
        if let Err(refusal) = &estimated
            && job.components.is_empty()
        {
            messages.extend(self.view().advice(&job.owner, &job.spec, refusal));
        }
        Ok(estimated?)
    }

    /// Checks a sealed job's way home. Adds what the request takes from a job that it resumes, and then what the site's
    /// filter changes.
    async fn complete_submission(
        &self,
        caller: &Caller,
        job: &mut JobRequest,
        files: &mut JobFiles,
        messages: &mut Vec<String>,
    ) -> Result<(), Error> {
        self.check_delivery(&job.owner, &mut job.spec).await?;
        self.prepare_resumption(job, files).await?;
        self.filter_submission(caller, job, files, messages).await
    }

    async fn validate(&self, caller: &Caller, mut submission: Submission) -> Result<ValidSubmission, Error> {
        for spec in std::iter::once(&mut submission.spec).chain(&mut submission.components) {
            // A digest from outside could name another user's script.
            spec.long = None;
            spec.is_filtered = false;
            spec.cron = None;
            spec.default_checkpoint = None;
            desks::record_desk(caller, spec);
        }
        if submission.spec.desk.is_some() && !submission.components.is_empty() {
            return Err(Error::Invalid("a heterogeneous job must be submitted on a login node".to_owned()));
        }
        let specs = std::iter::once(&submission.spec).chain(&submission.components);
        check_submission(specs, &submission.script, &submission.environment)?;
        let mut owner = self.run_as(caller, submission.user, submission.group).await?;
        if let Some(origin) = submission.spec.desk.as_mut().filter(|origin| origin.home.starts_with('/')) {
            owner.home = std::mem::take(&mut origin.home);
        }
        self.record_person(&owner, true).await?;
        // A request can name files in the depot without having sent them.
        if std::iter::once(&submission.spec).chain(&submission.components).any(|spec| spec.image.is_some()) {
            self.require_holder(owner.uid).await?;
        }
        let submitter = if caller.uid() == owner.uid { None } else { Some(caller.uid()) };
        let job = JobRequest { owner, submitter, spec: submission.spec, components: submission.components };
        Ok(ValidSubmission { job, files: JobFiles { script: submission.script, environment: submission.environment } })
    }

    /// Returns the job's owner: the caller, or the user and group that root names. A user named without a group gets
    /// that user's own group.
    async fn run_as(&self, caller: &Caller, user: Option<u32>, group: Option<u32>) -> Result<Owner, Error> {
        let own = caller.identity().clone();
        if user.is_none() && group.is_none() {
            let owner = self.owner(own).await?;
            // Her jobs would run without her name, groups and home, and no machine that knows her would start them.
            if let (None, Some(person)) = (owner.name(), self.view().present_person(owner.uid)) {
                return Err(Error::Invalid(format!(
                    "{} has no account on the leading controller's machine: ask an operator for one with the user id {} \
                     on each controller's machine",
                    person.name, owner.uid
                )));
            }
            return Ok(owner);
        }
        audit::name("submit job");
        audit::acts_as(AuditPerson::of_uid(&self.view(), user.unwrap_or(own.uid)));
        if audit::check(&self.view(), caller, Call::ActAsAnother, Subject::Any).is_err() {
            return Err(Refusal::AccessDenied.into());
        }
        let who = self.ask_users(move |users| {
            let mut who = match user {
                Some(uid) => Identity { uid, gid: users.primary_gid(uid).unwrap_or(uid) },
                None => own,
            };
            if let Some(gid) = group {
                who.gid = gid;
            }
            who
        });
        let owner = self.owner(who.await?).await?;
        audit::acts_as(AuditPerson::of_owner(&owner));
        Ok(owner)
    }

    /// Checks and filters a submission that the caller proposes as part of another command.
    pub(super) async fn check_and_filter(
        &self,
        caller: &Caller,
        id: RequestId,
        submission: Submission,
        messages: &mut Vec<String>,
    ) -> Result<Submit, Error> {
        let mut submission = self.validate(caller, submission).await?;
        self.filter_submission(caller, &mut submission.job, &mut submission.files, messages).await?;
        Ok(with_blobs(id, submission))
    }

    async fn propose_submission(
        &self,
        request: RequestId,
        submission: ValidSubmission,
        messages: &mut Vec<String>,
    ) -> Result<Outcome, Error> {
        let mut submit = with_blobs(request, submission);
        let blobs = std::mem::take(&mut submit.blobs);

        // Blobs that the state has already are left out. If one is removed meanwhile, the proposal is refused, and is
        // repeated with all of them.
        let view = self.view();
        submit.blobs = blobs.iter().filter(|blob| !view.has_blob(&blob.digest)).cloned().collect();
        let outcome = self.proposer.propose(Command::Submit(Box::new(submit.clone()))).await?;
        if let Outcome::Refused(refusal) = &outcome
            && submit.components.is_empty()
        {
            messages.extend(self.view().advice(&submit.owner, &submit.spec, refusal));
        }
        if outcome != Outcome::Refused(Refusal::BlobMissing) {
            return Ok(outcome);
        }
        submit.blobs = blobs;
        Ok(self.proposer.propose(Command::Submit(Box::new(submit))).await?)
    }
}

/// Returns what `sbatch` needs to submit a sealed job of the REST interface.
fn sealed_submission(id: RequestId, job: rest::submit::Job, options: Vec<String>) -> pb::SealedSubmission {
    pb::SealedSubmission {
        request_id: id.0.to_vec(),
        folder: job.spec.work_dir,
        options,
        script: job.script,
        variables: job.environment,
        ignores_directives: true,
        script_args: job.spec.args,
        rlimits: job.spec.rlimits.into_iter().map(|(resource, soft)| pb::Rlimit { resource, soft }).collect(),
        ..Default::default()
    }
}

/// Returns a submission for the log. The script, the environment and the long parts of each request become blobs.
fn with_blobs(request: RequestId, submission: ValidSubmission) -> Submit {
    let JobRequest { owner, submitter, mut spec, mut components } = submission.job;
    let mut blobs = vec![blob_of(submission.files.script), blob_of(submission.files.environment)];
    for spec in std::iter::once(&mut spec).chain(&mut components) {
        let parts = spec.take_long_parts().map(|parts| blob_of(encode(&parts)));
        spec.long = parts.as_ref().map(|parts| parts.digest);
        blobs.extend(parts);
    }
    Submit { request, owner, spec, script: blobs[0].digest, environment: blobs[1].digest, blobs, components, submitter }
}

fn blob_of(bytes: Vec<u8>) -> Blob {
    Blob { digest: Digest(*blake3::hash(&bytes).as_bytes()), bytes }
}

/// Returns the uid and the gid for those of the two names that are given.
fn resolve_ids(
    users: &UserDirectory,
    user: Option<String>,
    group: Option<String>,
) -> Result<(Option<u32>, Option<u32>), Error> {
    let uid = user.map(|name| users.uid_of_user(&name));
    let gid = group.map(|name| users.gid_of_group(&name));
    if uid == Some(None) || gid == Some(None) {
        return Err(Error::Invalid("the controller does not know the job's user or group".to_owned()));
    }
    Ok((uid.flatten(), gid.flatten()))
}
