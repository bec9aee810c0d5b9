//! Answers users' requests, whichever protocol they arrive by.
//!
//! This file has the queries and [`Service::act`]; the other modules of `api` add methods for their own topics. Callers
//! have passed [`super::guard`] for the call as a whole, and the methods here check single jobs. Messages of the
//! protocol that are plain data are used as they are.

use std::{path::Path, sync::Arc};

use gpun_compat::audit::describe;
use gpun_core::{
    JobId, Outcome, Refusal, State,
    accounting::book::BookView,
    authz::{Call, Caller, Denial, Subject, Viewer, authorize, authorize_act},
    command::{Act, Identity, JobRef},
    job::{Job, Owner},
    mirror::Table,
    stats::StatsView,
    view::{ClusterView, NodeView, PartitionView, ReservationView, WhyView},
};
use gpun_proto::{decode, encode, pb, pieces::cut_reply};
use gpun_raft_store::Store;
use tokio::sync::mpsc;

use super::{
    Error,
    backup::{BackupReader, copy_error, copy_state},
    blocking,
    guard::require,
    keep_alive::KeepAliveCalls,
    names,
    read::{
        cluster,
        jobs::JobListing,
        listing::{Chunk, Listing, Listings, Slot},
        records::{self, RecordListing, Visibility},
        views,
    },
};
use crate::{
    audit,
    filter::pool::FilterPool,
    keys::Keys,
    leader::{
        event::LoopEvent,
        retention,
        volatile::{ControllerInfo, VolatileState},
    },
    log::{
        app::StateMachine,
        propose::{Proposer, clock_now},
    },
    users::UserDirectory,
};

/// The parts of the leader that requests work with.
pub(crate) struct Service {
    pub store: Store<StateMachine>,
    pub proposer: Proposer,
    /// The last plan, node health and statistics, as published by the leader's loop.
    pub volatile: Arc<VolatileState>,
    pub users: Arc<UserDirectory>,
    /// Limits the long answers that are in progress.
    pub listings: Listings,
    /// Until then, no submission gets the advice to seal its job.
    pub(crate) advice_pause_end: tokio::sync::Mutex<Option<std::time::Instant>>,
    /// Facts about this controller, such as its host and cluster folder.
    pub about: ControllerInfo,
    /// Runs the site's `job_submit.lua`.
    pub filter: FilterPool,
    pub keep_alive: KeepAliveCalls,
    pub keys: Arc<Keys>,
    pub access: super::access::HttpAuth,
    pub(crate) sign_in_codes: super::desks::SignInCodes,
    /// Sends events to the leader's loop.
    pub events: mpsc::Sender<LoopEvent>,
}

/// A file that a job was submitted with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobFile {
    Script,
    Environment,
}

/// Returns whether a job appears in the caller's lists.
pub(crate) fn may_see(state: &State, caller: &Caller, job: &Job) -> bool {
    authorize(state, caller, Call::ListJobs, Subject::Job(job)).is_ok()
}

/// Refuses a listing if the caller, a lent machine or a sealed job, may see none of the named jobs. An empty answer
/// would wrongly suggest that they have ended.
pub(super) fn require_a_visible_job(state: &State, caller: &Caller, named: &[Vec<u8>]) -> Result<(), Error> {
    if caller.is_known_person() || named.is_empty() {
        return Ok(());
    }
    let named: Vec<JobRef> =
        named.iter().map(|job| decode(job)).collect::<Result<_, _>>().map_err(Error::unreadable)?;
    if state.jobs_meant(&named).into_iter().any(|job| may_see(state, caller, job)) {
        return Ok(());
    }
    Err(Error::Denied(Denial::WrongSubject.explain(caller, Call::ListJobs)))
}

impl Service {
    /// Checks the caller's rights and proposes an act.
    ///
    /// A refusal by the cluster's rules is an [`Outcome`], not an error. Only confined callers get [`Error::Denied`].
    pub(crate) async fn act(&self, caller: &Caller, act: Act) -> Result<Outcome, Error> {
        self.act_with_messages(caller, act, &mut Vec::new()).await
    }

    /// Does what [`Service::act`] does, and adds the lines that the site's filter has for the user to `messages`.
    pub(crate) async fn act_with_messages(
        &self,
        caller: &Caller,
        act: Act,
        messages: &mut Vec<String>,
    ) -> Result<Outcome, Error> {
        audit::identify(caller, Call::of_act(&act));
        let asked = describe::as_one(&describe::act(&self.view(), &act));
        let result = self.try_act(caller, act, messages).await;
        let refusal = match &result {
            Err(error @ (Error::Denied(_) | Error::Refused(Refusal::AccessDenied))) => error.to_string(),
            Ok(Outcome::Refused(refusal @ Refusal::AccessDenied)) => refusal.to_string(),
            _ => return result,
        };
        asked.into_iter().for_each(audit::note);
        audit::refuse(refusal);
        result
    }

    async fn try_act(&self, caller: &Caller, act: Act, messages: &mut Vec<String>) -> Result<Outcome, Error> {
        if let Err(denial) = authorize_act(&self.store.view().view, caller, &act) {
            // The same act may be allowed where the user submits jobs, which Slurm's message would not tell them.
            if caller.confined_to().is_some() || denial == Denial::Barred {
                return Err(Error::Denied(denial.explain(caller, Call::of_act(&act))));
            }
            return Ok(Outcome::Refused(Refusal::AccessDenied));
        }
        if let Act::ChangePerson { uid, name, .. } = &act {
            authorize(&self.view(), caller, Call::of_act(&act), Subject::Any).map_err(|_| Refusal::AccessDenied)?;
            self.record_holder(*uid, name).await?;
        }
        let act = if names::need_lookup(&act) {
            match self.ask_users(move |users| names::resolve(act, users)).await? {
                Ok(act) => act,
                Err(refusal) => return Ok(Outcome::Refused(refusal)),
            }
        } else {
            act
        };
        // The state machine would accept the higher priority as an upper bound, and report a success without effect.
        if super::queue::raises_priority(&self.view(), caller.identity(), &act) {
            return Ok(Outcome::Refused(Refusal::AccessDenied));
        }
        let revoked = if let Act::RevokeTokens { name } = &act { Some(name.clone()) } else { None };
        let outcome = self.propose_filtered(caller, act, messages).await?;
        if let Some(name) = revoked
            && !matches!(outcome, Outcome::Refused(_))
        {
            messages.extend(self.revoke_at_proxies(&name).await);
        }
        Ok(outcome)
    }

    /// Lists the jobs in the state that match the request and that the caller may see.
    pub(crate) async fn jobs(
        &self,
        caller: &Caller,
        request: pb::ListJobsRequest,
    ) -> Result<Listing<pb::ListJobsReply>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        // The listing calls `require_a_visible_job` itself, and puts the denial into its first chunk.
        let mut listing = JobListing {
            state: self.fresh_view().await?,
            plan: self.volatile.plan.load_full(),
            users: self.users.clone(),
            mirror: self.store.mirror(),
            caller: caller.clone(),
            now: clock_now(),
            request,
            remaining: None,
        };
        Ok(Listing::new(slot, move || listing.next_chunk()))
    }

    /// Lists the records for accounting that the caller may see.
    pub(crate) async fn records(
        &self,
        caller: &Caller,
        request: pb::ListRecordsRequest,
    ) -> Result<Listing<pb::ListRecordsReply>, Error> {
        require_a_visible_job(&self.view(), caller, &request.jobs)?;
        let (slot, mut records) = self.open_records(caller, request, Visibility::Of(caller.clone())).await?;
        Ok(Listing::new(slot, move || records.next_chunk()))
    }

    /// Prepares to read records. [`Visibility::All`] is for sums that name no job. Keep the slot while they are read.
    pub(crate) async fn open_records(
        &self,
        caller: &Caller,
        request: pb::ListRecordsRequest,
        visibility: Visibility,
    ) -> Result<(Slot, RecordListing), Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let state = self.fresh_view().await?;
        let plan = self.volatile.plan.load_full();
        Ok((slot, RecordListing::new(request, visibility, self.users.clone(), state, plan, self.store.mirror())))
    }

    /// Returns the named nodes, or all if `names` is empty, sorted by name.
    pub(crate) async fn nodes(&self, caller: &Caller, names: &[String]) -> Result<Vec<NodeView>, Error> {
        cluster::nodes(&*self.fresh_view().await?, &self.volatile, caller, names)
    }

    /// Returns the named partitions, or all if `names` is empty, in the order of the configuration.
    pub(crate) async fn partitions(&self, caller: &Caller, names: &[String]) -> Result<Vec<PartitionView>, Error> {
        cluster::partitions(&*self.fresh_view().await?, caller, names)
    }

    pub(crate) async fn reservations(&self, caller: &Caller) -> Result<Vec<ReservationView>, Error> {
        Ok(cluster::reservations(&*self.fresh_view().await?, caller))
    }

    /// Returns the cluster's settings and facts about this controller.
    pub(crate) async fn cluster(&self, caller: &Caller, with_details: bool) -> Result<ClusterView, Error> {
        let state = self.fresh_view().await?;
        let mut view = views::cluster_view(&state, &self.about, clock_now());
        cluster::redact_settings(&state, caller, &mut view);
        // The details need a look at the disk and at every node, so they are added only on request.
        if with_details {
            view.more.push((ClusterView::GRES_TYPES.to_owned(), views::gres_names(&state).join(",")));
            view.history = retention::history_size(&self.store).map_err(Error::internal)?;
        }
        Ok(view)
    }

    /// Returns the statistics since this controller became leader, or since the last reset. Only operators may reset
    /// them.
    pub(crate) fn stats(&self, caller: &Caller, reset: bool) -> Result<StatsView, Error> {
        let state = self.view();
        if reset {
            audit::name("reset statistics");
            require(&state, caller, Call::ManageStats, Subject::Any)?;
            self.volatile.stats.reset(&state);
        }
        let mut view = self.volatile.stats.view(&state);
        cluster::redact_stats(&state, caller, &mut view);
        Ok(view)
    }

    /// Copies the whole state into a new folder, and returns its path.
    pub(crate) async fn backup(&self) -> Result<String, Error> {
        audit::name("make backup");
        let store = self.store.clone();
        let folder = format!("{}/state/backup", self.about.cluster_dir);
        let copied = blocking(move || copy_state(&store, Path::new(&folder))).await?;
        copied.map_err(copy_error)
    }

    /// Makes a backup and streams its files, for a caller on another machine.
    pub(crate) async fn fetch_backup(&self, caller: &Caller) -> Result<Listing<pb::BackupPart>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let mut copy = BackupReader::open(self.backup().await?.as_ref()).map_err(Error::internal)?;
        Ok(Listing::new(slot, move || copy.next().map_err(Error::internal)))
    }

    /// Returns the accounts, together with the caller's name and whether the caller is an operator.
    pub(crate) async fn accounting(&self, caller: &Caller) -> Result<BookView, Error> {
        let state = self.fresh_view().await?;
        let name = self.owner(caller.identity().clone()).await?.user;
        Ok(views::book_view(&state, caller.identity(), name))
    }

    /// Explains why the referenced jobs wait, as far as the caller may see them.
    pub(crate) async fn why(&self, caller: &Caller, wanted: JobRef) -> Result<Vec<WhyView>, Error> {
        // An explanation looks at every job, so it counts as a listing.
        let _slot = self.listings.slot(caller.uid()).await?;
        self.why_views(caller, wanted).await
    }

    /// Returns [`Service::why`] as a listing. The tasks of an array share their request in memory, but each encoded
    /// answer repeats it.
    pub(crate) async fn why_in_pieces(
        &self,
        caller: &Caller,
        wanted: JobRef,
    ) -> Result<Listing<pb::ReplyPiece>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let views = self.why_views(caller, wanted).await?;
        let mut pieces = views.into_iter().flat_map(|view| cut_reply(pb::WhyReply { answers: vec![encode(&view)] }));
        Ok(Listing::new(slot, move || match pieces.next() {
            Some(piece) => Ok(Chunk::Part(piece)),
            None => Ok(Chunk::Last(pb::ReplyPiece::default())),
        }))
    }

    async fn why_views(&self, caller: &Caller, wanted: JobRef) -> Result<Vec<WhyView>, Error> {
        let state = self.fresh_view().await?;
        let volatile = self.volatile.clone();
        let viewer = caller.clone();
        let is_disk_full = self.store.is_disk_full();
        let mut answers = blocking(move || {
            let mut answers = views::why(&state, &volatile.plan.load(), Viewer::new(&state, &viewer), &wanted);
            if is_disk_full {
                views::explain_full_disk(&mut answers);
            }
            cluster::redact_explanations(&state, &viewer, &mut answers);
            answers
        })
        .await?;
        self.explain_sync_agent(caller, &mut answers).await;
        Ok(answers)
    }

    /// Returns a file that a job was submitted with. With `search_history`, a job that has left the state is found too.
    pub(crate) async fn job_file(
        &self,
        caller: &Caller,
        id: JobId,
        file: JobFile,
        search_history: bool,
    ) -> Result<Vec<u8>, Error> {
        audit::name(if file == JobFile::Script { "read script" } else { "read environment" });
        let state = self.fresh_view().await?;
        let mirror = self.store.mirror();
        let job = match state.job(id).cloned() {
            None if search_history => records::last_recorded_job(&*mirror, id)?,
            job => job,
        };
        let job = job.filter(|job| may_see(&state, caller, job));
        let job = job.ok_or_else(|| Error::NotFound(format!("no job {id}")))?;
        if let Err(denial) = audit::check(&state, caller, Call::InspectJob, Subject::Job(&job)) {
            if caller.desk_account().is_some() {
                return Err(Error::Denied(denial.explain(caller, Call::InspectJob)));
            }
            return Err(Error::Denied(format!("the script of job {id} belongs to {}", job.owner.user)));
        }
        let digest = match file {
            JobFile::Script => job.script,
            JobFile::Environment => job.environment,
        };
        let bytes = mirror.get(Table::Blob as u8, &digest.0)?;
        bytes.ok_or_else(|| Error::internal("the script is missing from the store"))
    }

    /// Applies the table of rights to a job in the state. An unknown job is not an error here, because each call
    /// refuses it later in its own words.
    pub(super) fn require_for_job(&self, caller: &Caller, call: Call, id: JobId) -> Result<(), Error> {
        let state = self.view();
        require(&state, caller, call, state.job(id).map_or(Subject::Any, |job| Subject::Job(job)))
    }

    pub(super) fn view(&self) -> State {
        self.store.view().view.clone()
    }

    /// Returns a state that includes every change acknowledged before this call.
    pub(super) async fn fresh_view(&self) -> Result<Arc<State>, Error> {
        Ok(Arc::new(self.store.linearizable_view().await?.view.clone()))
    }

    /// Returns a user's owner record, from the cache if possible.
    pub(super) async fn owner(&self, who: Identity) -> Result<Owner, Error> {
        match self.users.cached_owner(who.uid, who.gid) {
            Some(owner) => Ok(owner),
            None => self.ask_users(move |users| users.owner(who.uid, who.gid)).await,
        }
    }

    /// Queries the user directory, which may be slow, outside the runtime's worker threads.
    pub(super) async fn ask_users<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&UserDirectory) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let users = self.users.clone();
        blocking(move || ask(&users)).await
    }
}
