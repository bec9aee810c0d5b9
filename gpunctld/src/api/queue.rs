//! The order of the queue: priorities, the fair tree, and more time for a job that runs.

use std::cell::OnceCell;

use gpun_core::{
    Command, JobId, Outcome, Refusal, State,
    authz::{Call, Caller, Subject, authorize, is_operator},
    command::{Act, Identity, JobChange, JobRef},
    job::{Job, JobState},
    session::Obstacle,
    view::ShareView,
};
use gpun_proto::{encode, pb};
use gpun_sched::Ranking;

use super::{
    Error,
    guard::require,
    read::listing::{Chunk, Listing},
    service::Service,
};
use crate::log::propose::clock_now;

/// Jobs or branches in one chunk.
const CHUNK: usize = 1000;

/// The longest limit that an extension gives: a year, in seconds.
const LIMIT_MAX_S: u64 = 365 * 86_400;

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

    /// The fair tree, with the names of all users. A lent machine gets only the branch of its lab.
    ///
    /// # Errors
    /// As [`Service::jobs`].
    pub async fn shares(&self, caller: &Caller) -> Result<Listing<pb::ListSharesReply>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let (state, users, mut all) = (self.fresh_view().await?, self.users.clone(), None);
        let caller = caller.clone();
        Ok(Listing::new(slot, move || {
            let all = all.get_or_insert_with(|| visible_shares(&state, &caller).into_iter());
            let named = all.take(CHUNK).map(|mut view| {
                view.user = view.user.or_else(|| view.uid.map(|uid| users.owner(uid, uid).user));
                encode(&view)
            });
            let chunk = pb::ListSharesReply { shares: named.collect() };
            Ok(if all.len() == 0 { Chunk::Last(chunk) } else { Chunk::Part(chunk) })
        }))
    }

    /// Raises a job's limit towards `wanted_s`, and tells what stands against the rest.
    ///
    /// # Errors
    /// It is another user's job or has ended, or the change was not written down.
    pub async fn extend(&self, caller: &Caller, id: JobId, wanted_s: u64) -> Result<Option<Obstacle>, Error> {
        /// Two extensions that each leave a waiting job one way to start could together leave it none.
        static ONE_BY_ONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        self.require_for_job(caller, Call::ControlJob, id)?;
        let _slot = self.listings.slot(caller.uid()).await?;
        let _turn = ONE_BY_ONE.lock().await;
        let (state, last) = (self.fresh_view().await?, self.volatile.plan.load_full());
        let job = state.job(id).ok_or(Refusal::UnknownJob)?.clone();
        // The job may have moved while this call waited for its turn.
        require(&state, caller, Call::ControlJob, Subject::Job(&job))?;
        let what = match job.state {
            _ if job.het.is_some() || job.array.is_some() => {
                Some("more time for a part of an array or a heterogeneous job")
            }
            JobState::Suspended => Some("more time for a suspended job"),
            _ => None,
        };
        what.map_or(Ok(()), |what| Err(Refusal::Invalid { what: what.to_owned() }))?;
        if job.state.is_final() {
            return Err(Refusal::AlreadyDone.into());
        }
        refuse_drained_by_operator(&state, &job)?;
        if job.charge.is_some() && !is_operator(&state, caller.identity()) {
            // The user may have lost the job's quality of service since the submission.
            state.charged(&job.owner, &job.spec)?;
        }
        // The log lets no user raise the limit of a running job: it does not know the plan. So it also refuses a job that waits now
        // and has started by then.
        let who = if job.state == JobState::Pending { caller.identity().clone() } else { Identity::ROOT };
        let (before, wanted_s) = (job.time_limit, wanted_s.min(LIMIT_MAX_S));
        let found =
            tokio::task::spawn_blocking(move || gpun_sched::extension(&state, &last, &job, wanted_s, clock_now()));
        let (limit, obstacle) = found.await.map_err(Error::internal)?;
        if limit != before {
            let change = Box::new(JobChange { time_limit: Some(limit), ..JobChange::default() });
            let act = Act::UpdateJob { jobs: JobRef { job: id, tasks: None, component: None }, change };
            if let Outcome::Refused(refusal) = self.proposer.propose(Command::Act { who, act }).await? {
                return Err(refusal.into());
            }
        }
        Ok(obstacle)
    }
}

fn visible_shares(state: &State, caller: &Caller) -> Vec<ShareView> {
    let mut shares = Ranking::new(state, clock_now()).shares(state);
    shares.retain(|share| {
        let is_account = share.user.is_none() && share.uid.is_none();
        let subject = if is_account { Subject::Account(&share.account) } else { Subject::Other };
        authorize(state, caller, Call::ListShares, subject).is_ok()
    });
    shares
}

/// [`Obstacle::Owner`] covers this too, but its text names the owner.
fn refuse_drained_by_operator(state: &State, job: &Job) -> Result<(), Refusal> {
    let mut nodes = job.run.iter().flat_map(|run| run.held()).filter_map(|alloc| state.node(alloc.node));
    match nodes.find(|node| node.drain.is_some()) {
        Some(node) => Err(Refusal::Invalid { what: format!("more time on the drained node {}", node.name) }),
        None => Ok(()),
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
