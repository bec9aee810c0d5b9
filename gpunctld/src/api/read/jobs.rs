//! Lists the jobs in the state, a chunk at a time, for `squeue` and its like.

use std::{sync::Arc, vec};

use gpun_core::{
    Shared, State, TimeMs,
    authz::{Caller, Viewer},
    job::Job,
};
use gpun_proto::{encode, pb};
use gpun_raft_store::MirrorRead;
use gpun_sched::Plan;

use super::{
    filter::JobFilter,
    lines,
    listing::{CHUNK_BYTES, Chunk},
    views::job_view,
};
use crate::{
    api::{
        Error,
        service::{may_see, require_a_visible_job},
    },
    log::long_parts,
    users::UserDirectory,
};

/// A listing of jobs in progress. All chunks are made from the same state and plan.
pub(crate) struct JobListing {
    pub request: pb::ListJobsRequest,
    pub caller: Caller,
    pub state: Arc<State>,
    pub plan: Arc<Plan>,
    pub users: Arc<UserDirectory>,
    pub mirror: Arc<dyn MirrorRead + Send + Sync>,
    pub now: TimeMs,
    /// The jobs that have not been sent yet. `None` until the first chunk selects them.
    pub remaining: Option<vec::IntoIter<Shared<Job>>>,
}

impl JobListing {
    /// Returns the next chunk. This blocks on the user directory and on the disk.
    pub(crate) fn next_chunk(&mut self) -> Result<Chunk<pb::ListJobsReply>, Error> {
        let mut chunk = pb::ListJobsReply::default();
        if self.remaining.is_none() {
            self.remaining = Some(self.select_jobs(&mut chunk)?.into_iter());
        }
        let jobs = self.remaining.get_or_insert_default();
        let views = jobs.by_ref().map(|job| job_view(&self.state, &self.plan, &job));
        if self.request.lines {
            chunk.lines = Some(lines::format_chunk(views, self.now));
            return Ok(if jobs.len() > 0 { Chunk::Part(chunk) } else { Chunk::Last(chunk) });
        }

        let mut bytes = 0;
        for mut view in views {
            if self.caller.desk_account().is_some() {
                Viewer::new(&self.state, &self.caller).redact_job(&mut view.job);
            }
            if self.request.long {
                long_parts::restore_long_parts(&*self.mirror, &mut view.job)?;
            }
            let encoded = encode(&view);
            bytes += encoded.len();
            chunk.jobs.push(encoded);
            if bytes >= CHUNK_BYTES {
                return Ok(Chunk::Part(chunk));
            }
        }
        Ok(Chunk::Last(chunk))
    }

    /// Returns the jobs to list, and fills in the fields that only the first chunk has.
    fn select_jobs(&self, first_chunk: &mut pb::ListJobsReply) -> Result<Vec<Shared<Job>>, Error> {
        let Self { request, caller, state, users, .. } = self;
        let (filter, unknown_users) = JobFilter::new(request, caller.identity(), users, state)?;
        first_chunk.now_ms = self.now.0;
        first_chunk.unknown_users = unknown_users;
        first_chunk.is_confined = !caller.is_known_person();
        if let Err(denial) = require_a_visible_job(state, caller, &request.jobs) {
            first_chunk.denial = denial.to_string();
        }
        let selected = filter.candidates(state).filter(|job| filter.matches(job) && may_see(state, caller, job));
        Ok(selected.cloned().collect())
    }
}
