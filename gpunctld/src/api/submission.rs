//! Submissions: who may submit for whom, what a request may hold, and how it comes into the log.

use gpun_compat::rest;
use gpun_core::{
    Command, Digest, JobId, Outcome, Refusal, RequestId,
    authz::{Call, Caller, Subject, authorize},
    bounds::check_submission,
    command::{Blob, Identity, Submit},
    job::Owner,
    spec::JobSpec,
};
use gpun_proto::encode;

use super::{
    Error,
    read::estimate::{Asked, Estimate, estimate},
    service::Service,
};
use crate::{log::propose::clock_now, users::Users};

/// A job, or several that start together, as a caller asks for it.
#[derive(Debug)]
pub struct Submission {
    /// The request, or its first component.
    pub spec: JobSpec,
    /// Further components.
    pub components: Vec<JobSpec>,
    /// The script.
    pub script: Vec<u8>,
    /// Variables, each ended by a NUL.
    pub environment: Vec<u8>,
    /// Whose job it is to be, where that is not the caller.
    pub user: Option<u32>,
    /// The group that it is to run as, where that is not the user's.
    pub group: Option<u32>,
}

impl Service {
    /// Takes a job. A request that comes twice makes one job.
    ///
    /// # Errors
    /// [`Error::Refused`], or it was not written down.
    pub async fn submit(&self, caller: &Caller, id: RequestId, submission: Submission) -> Result<JobId, Error> {
        let (asked, script, environment) = self.understand(caller, submission).await?;
        match self.write_down(id, asked, script, environment).await? {
            Outcome::Submitted { job } => Ok(job),
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Err(Error::internal("an unexpected outcome of a submission")),
        }
    }

    /// Takes a job that the controller itself has read from a request.
    ///
    /// # Errors
    /// As [`Service::submit`].
    pub async fn submit_read(&self, caller: &Caller, id: RequestId, job: rest::submit::Job) -> Result<JobId, Error> {
        let rest::submit::Job { mut spec, mut components, script, environment, user, group } = job;
        let numbers = move |users: &Users| (user.map(|name| users.uid(&name)), group.map(|name| users.group(&name)));
        let ((user, group), own) = (self.ask_users(numbers).await?, caller.identity());
        if user == Some(None) || group == Some(None) {
            return Err(Error::Invalid("the controller does not know the job's user or group".to_owned()));
        }
        // Clients name the caller too.
        let user = user.flatten().filter(|uid| *uid != own.uid);
        let group = group.flatten().filter(|gid| user.is_some() || *gid != own.gid);
        for spec in std::iter::once(&mut spec).chain(&mut components) {
            spec.submit_host = Some(self.about.host.clone());
        }
        self.submit(caller, id, Submission { spec, components, script, environment, user, group }).await
    }

    /// When the job would start if it were submitted now; none where it waits for something that no time is known of.
    ///
    /// # Errors
    /// As [`Service::submit`].
    pub async fn estimate(&self, caller: &Caller, submission: Submission) -> Result<Option<Estimate>, Error> {
        let (asked, ..) = self.understand(caller, submission).await?;
        // It plans for every job, which takes a thread for longer than a listing does.
        let _slot = self.listings.slot(asked.owner.uid).await?;
        let (state, last) = (self.view(), self.volatile.plan.load_full());
        let tried = tokio::task::spawn_blocking(move || estimate(&state, &last, asked, clock_now()));
        Ok(tried.await.map_err(Error::internal)??)
    }

    async fn understand(&self, caller: &Caller, mut wanted: Submission) -> Result<(Asked, Vec<u8>, Vec<u8>), Error> {
        for spec in std::iter::once(&mut wanted.spec).chain(&mut wanted.components) {
            // A digest from outside could name another user's script.
            spec.long = None;
        }
        let specs = std::iter::once(&wanted.spec).chain(&wanted.components);
        check_submission(specs, &wanted.script, &wanted.environment)?;
        let owner = self.run_as(caller, wanted.user, wanted.group).await?;
        let submitter = Some(caller.uid()).filter(|uid| *uid != owner.uid);
        let asked = Asked { owner, submitter, spec: wanted.spec, components: wanted.components };
        Ok((asked, wanted.script, wanted.environment))
    }

    /// Whose job it is: the caller's, or of whom the superuser names. A user without a named group has the user's own.
    async fn run_as(&self, caller: &Caller, user: Option<u32>, group: Option<u32>) -> Result<Owner, Error> {
        let own = caller.identity().clone();
        if user.is_none() && group.is_none() {
            return self.owner(own).await;
        }
        if authorize(&self.view(), caller, Call::ActAsAnother, Subject::Any).is_err() {
            return Err(Refusal::AccessDenied.into());
        }
        let who = self.ask_users(move |users| {
            let own = user.map(|uid| Identity { uid, gid: users.gid(uid).unwrap_or(uid) }).unwrap_or(own);
            Identity { gid: group.unwrap_or(own.gid), ..own }
        });
        self.owner(who.await?).await
    }

    async fn write_down(
        &self,
        request: RequestId,
        asked: Asked,
        script: Vec<u8>,
        environment: Vec<u8>,
    ) -> Result<Outcome, Error> {
        let Asked { owner, submitter, mut spec, mut components } = asked;
        let blob = |bytes: Vec<u8>| Blob { digest: Digest(*blake3::hash(&bytes).as_bytes()), bytes };
        let (script, environment) = (blob(script), blob(environment));
        let mut long = Vec::new();
        for spec in std::iter::once(&mut spec).chain(&mut components) {
            let parts = spec.take_long_parts().map(|parts| blob(encode(&parts)));
            spec.long = parts.as_ref().map(|parts| parts.digest);
            long.extend(parts);
        }
        let mut submit = Submit {
            request,
            owner,
            spec,
            script: script.digest,
            environment: environment.digest,
            blobs: Vec::new(),
            components,
            submitter,
        };
        let view = self.view();
        // A blob that the state has need not travel again; one that leaves it meanwhile is asked for with a refusal.
        let blobs = || [&script, &environment].into_iter().chain(&long);
        submit.blobs = blobs().filter(|blob| !view.has_blob(&blob.digest)).cloned().collect();
        let outcome = self.proposer.propose(Command::Submit(Box::new(submit.clone()))).await?;
        if outcome != Outcome::Refused(Refusal::BlobMissing) {
            return Ok(outcome);
        }
        submit.blobs = blobs().cloned().collect();
        Ok(self.proposer.propose(Command::Submit(Box::new(submit))).await?)
    }
}
