//! Requests about the order of the queue: priorities, the fair-share tree, and extensions of time limits.

use gpun_core::{
    Command, JobId, Outcome, Refusal, State, TimeMs,
    authz::{Call, Caller, Subject, Viewer, authorize, is_operator},
    command::{Act, Identity, JobChange, JobRef},
    job::{Job, JobState},
    session::Obstacle,
    view::ShareView,
};
use gpun_proto::{encode, pb};
use gpun_sched::Ranking;

use super::{
    Error, blocking,
    guard::require,
    read::listing::{Chunk, Listing},
    service::{Service, may_see},
};
use crate::log::propose::clock_now;

/// Most jobs, or branches of the fair-share tree, in one chunk.
const CHUNK_ENTRIES: usize = 1000;

/// The longest time limit that an extension can reach: a year, in seconds.
const LIMIT_MAX_S: u64 = 365 * 86_400;

impl Service {
    /// Lists the priorities of the jobs that are eligible to start. The first chunk also has the weights.
    pub(crate) async fn priorities(&self, caller: &Caller) -> Result<Listing<pb::ListPrioritiesReply>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let state = self.fresh_view().await?;
        let now = clock_now();
        let caller = caller.clone();
        // Ranking is slow, so it is done with the first chunk, on the listing's thread.
        let mut started = None;
        Ok(Listing::new(slot, move || {
            let weights = if started.is_none() { encode(state.weights()) } else { Vec::new() };
            let (ranking, jobs) = started.get_or_insert_with(|| {
                let listed = state.jobs().filter(|job| is_eligible(job, now) && may_see(&state, &caller, job));
                let jobs: Vec<_> = listed.cloned().collect();
                (Ranking::new(&state, now), jobs.into_iter())
            });
            let views = jobs.take(CHUNK_ENTRIES).flat_map(|job| ranking.views(&state, &job));
            let chunk = pb::ListPrioritiesReply { priorities: views.map(|view| encode(&view)).collect(), weights };
            Ok(if jobs.len() == 0 { Chunk::Last(chunk) } else { Chunk::Part(chunk) })
        }))
    }

    /// Lists the fair-share tree, with the names of all users. A lent machine gets only the branch of its lab.
    pub(crate) async fn shares(&self, caller: &Caller) -> Result<Listing<pb::ListSharesReply>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let state = self.fresh_view().await?;
        let users = self.users.clone();
        let caller = caller.clone();
        let mut remaining = None;
        Ok(Listing::new(slot, move || {
            let remaining = remaining.get_or_insert_with(|| visible_shares(&state, &caller).into_iter());
            let mut chunk = pb::ListSharesReply::default();
            for mut share in remaining.by_ref().take(CHUNK_ENTRIES) {
                if share.user.is_none()
                    && let Some(uid) = share.uid
                {
                    share.user = Some(users.owner(uid, uid).user);
                }
                chunk.shares.push(encode(&share));
            }
            Ok(if remaining.len() == 0 { Chunk::Last(chunk) } else { Chunk::Part(chunk) })
        }))
    }

    /// Raises a job's time limit as far towards `wanted_s` as possible. Returns the obstacle if it falls short.
    pub(crate) async fn extend(&self, caller: &Caller, id: JobId, wanted_s: u64) -> Result<Option<Obstacle>, Error> {
        /// Extensions take turns: two that each leave a waiting job one way to start could together leave it none.
        static EXTENSION_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        crate::audit::name("extend job");
        self.require_for_job(caller, Call::ControlJob, id)?;
        let _slot = self.listings.slot(caller.uid()).await?;
        let wanted_s = wanted_s.min(LIMIT_MAX_S);
        self.filter_extension(caller, id, wanted_s).await?;
        let _turn = EXTENSION_LOCK.lock().await;
        let state = self.fresh_view().await?;
        let plan = self.volatile.plan.load_full();
        let job = state.job(id).ok_or(Refusal::UnknownJob)?.clone();
        // The job may have moved while this call waited for its turn.
        require(&state, caller, Call::ControlJob, Subject::Job(&job))?;
        check_extendable(&job)?;
        refuse_drained_by_operator(&state, &job)?;
        if job.charge.is_some() && !is_operator(&state, caller.identity()) {
            // The user may have lost the job's quality of service since the submission.
            state.charged(&job.owner, &job.spec)?;
        }
        // The state machine does not know the plan, so it lets no user raise the limit of a running job; that is
        // proposed as root. A pending job is changed as the caller, so the change is refused if the job has started by
        // then.
        let who = if job.state == JobState::Pending { caller.identity().clone() } else { Identity::ROOT };
        let old_limit = job.time_limit;
        let (limit, mut obstacle) =
            blocking(move || gpun_sched::extension(&state, &plan, &job, wanted_s, clock_now())).await?;
        if limit != old_limit {
            let change = Box::new(JobChange { time_limit: Some(limit), ..JobChange::default() });
            let act = Act::UpdateJob { jobs: JobRef { job: id, tasks: None, component: None }, change };
            if let Outcome::Refused(refusal) = self.proposer.propose(Command::Act { who, act }).await? {
                return Err(refusal.into());
            }
        }
        if let Some(obstacle) = &mut obstacle {
            Viewer::new(&self.view(), caller).redact_obstacle(obstacle);
        }
        Ok(obstacle)
    }
}

fn is_eligible(job: &Job, now: TimeMs) -> bool {
    job.is_ready() && job.spec.begin.is_none_or(|begin| begin <= now)
}

/// Refuses the kinds and states of jobs that cannot be extended.
fn check_extendable(job: &Job) -> Result<(), Refusal> {
    if job.het.is_some() || job.array.is_some() {
        return Err(Refusal::Invalid { what: "more time for a part of an array or a heterogeneous job".to_owned() });
    }
    if job.state == JobState::Suspended {
        return Err(Refusal::Invalid { what: "more time for a suspended job".to_owned() });
    }
    if job.state.is_final() {
        return Err(Refusal::AlreadyDone);
    }
    Ok(())
}

fn visible_shares(state: &State, caller: &Caller) -> Vec<ShareView> {
    let mut shares = Ranking::new(state, clock_now()).shares(state);
    shares.retain(|share| {
        let is_account = share.user.is_none() && share.uid.is_none();
        let subject = if is_account { Subject::Account(&share.account) } else { Subject::Other };
        authorize(state, caller, Call::ListShares, subject).is_ok()
    });
    // The table of rights has left a lent machine only the row of its own lab.
    if caller.is_known_person() {
        let viewer = Viewer::new(state, caller);
        shares.retain(|share| viewer.sees_share(share));
    }
    shares
}

/// Refuses an extension on a node that an operator has drained. [`Obstacle::Owner`] would cover this too, but its text
/// blames the owner.
fn refuse_drained_by_operator(state: &State, job: &Job) -> Result<(), Refusal> {
    let mut nodes = job.run.iter().flat_map(|run| run.held()).filter_map(|alloc| state.node(alloc.node));
    match nodes.find(|node| node.drain.is_some()) {
        Some(node) => Err(Refusal::Invalid { what: format!("more time on the drained node {}", node.name) }),
        None => Ok(()),
    }
}

/// Returns whether a user who is not an operator asks for a higher priority than a pending job is shown with. The state
/// machine would accept that as an upper bound without effect.
pub(super) fn raises_priority(state: &State, who: &Identity, act: &Act) -> bool {
    let Act::UpdateJob { jobs, change } = act else { return false };
    let Some(wanted) = change.priority else { return false };
    if is_operator(state, who) {
        return false;
    }
    // Ranking is slow, and often no job needs it.
    let mut ranking = None;
    for job in state.jobs_meant(std::slice::from_ref(jobs)) {
        if job.state != JobState::Pending || job.fixed_priority().is_some() {
            continue;
        }
        let ranking = ranking.get_or_insert_with(|| Ranking::new(state, clock_now()));
        if wanted > ranking.priority(state, job) {
            return true;
        }
    }
    false
}
