//! The order of the queue: priorities and the fair tree.

use std::cell::OnceCell;

use gpun_core::{
    State,
    authz::is_operator,
    command::{Act, Identity},
    job::{Job, JobState},
};
use gpun_proto::{encode, pb};
use gpun_sched::Ranking;

use super::{
    Error,
    read::listing::{Chunk, Listing},
    service::Service,
};
use crate::{log::propose::clock_now, network::identity::Caller};

/// Jobs or branches in one chunk.
const CHUNK: usize = 1000;

impl Service {
    /// The priorities of the jobs that wait for their turn.
    ///
    /// # Errors
    /// As [`Service::jobs`].
    pub async fn priorities(&self, caller: &Caller) -> Result<Listing<pb::ListPrioritiesReply>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let (state, now, mut started) = (self.fresh_view().await?, clock_now(), None);
        Ok(Listing::new(slot, move || {
            let weights = if started.is_none() { encode(state.weights()) } else { Vec::new() };
            let (ranking, jobs) = started.get_or_insert_with(|| {
                let waits = |job: &Job| job.is_ready() && job.spec.begin.is_none_or(|begin| begin <= now);
                let jobs: Vec<_> = state.jobs().filter(|job| waits(job)).cloned().collect();
                (Ranking::new(&state, now), jobs.into_iter())
            });
            let views = jobs.take(CHUNK).flat_map(|job| ranking.views(&state, &job));
            let chunk = pb::ListPrioritiesReply { priorities: views.map(|view| encode(&view)).collect(), weights };
            Ok(if jobs.len() == 0 { Chunk::Last(chunk) } else { Chunk::Part(chunk) })
        }))
    }

    /// The fair tree, with the names of all users.
    ///
    /// # Errors
    /// As [`Service::jobs`].
    pub async fn shares(&self, caller: &Caller) -> Result<Listing<pb::ListSharesReply>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let (state, users, mut all) = (self.fresh_view().await?, self.users.clone(), None);
        Ok(Listing::new(slot, move || {
            let all = all.get_or_insert_with(|| Ranking::new(&state, clock_now()).shares(&state).into_iter());
            let named = all.take(CHUNK).map(|mut view| {
                view.user = view.user.or_else(|| view.uid.map(|uid| users.owner(uid, uid).user));
                encode(&view)
            });
            let chunk = pb::ListSharesReply { shares: named.collect() };
            Ok(if all.len() == 0 { Chunk::Last(chunk) } else { Chunk::Part(chunk) })
        }))
    }
}

/// True if a user asks for more than the priority that a job is shown with. The log would take that as a bound without effect.
pub fn raises_priority(state: &State, who: &Identity, act: &Act) -> bool {
    let Act::UpdateJob { jobs, change } = act else { return false };
    let Some(asked) = change.priority.filter(|_| !is_operator(state, who)) else { return false };
    let ranking = OnceCell::new();
    let has = |job: &Job| ranking.get_or_init(|| Ranking::new(state, clock_now())).priority(state, job);
    let mut meant = state.jobs_meant(std::slice::from_ref(jobs)).into_iter();
    meant.any(|job| job.state == JobState::Pending && job.fixed_priority().is_none() && asked > has(job))
}
