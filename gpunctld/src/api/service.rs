//! What a caller may ask, and what is answered. Where the protocol's structs are plain data, they are used as they are.

use std::sync::Arc;

use gpun_core::{
    Command, JobId, Outcome, Refusal, Shared, State,
    accounting::book::BookView,
    authz::{Call, Caller, Denial, Subject, authorize, authorize_act},
    command::{Act, Identity, JobRef},
    job::{Job, Owner},
    mirror::Table,
    node::Node,
    stats::StatsView,
    view::{ClusterView, NodeView, PartitionView, ReservationView, WhyView},
};
use gpun_proto::{decode, encode, pb, pieces::cut_reply};
use gpun_raft_store::Store;
use tokio::sync::mpsc;

use super::{
    Error,
    copies::{self, copy_state},
    guard::require,
    hold::Holds,
    names,
    read::{
        filter::Filter,
        lines,
        listing::{CHUNK_BYTES, Chunk, Listing, Listings},
        records, views,
    },
};
use crate::{
    keys::Keys,
    leader::{
        event::Event,
        retention,
        volatile::{About, Volatile},
    },
    log::{
        app::App,
        long,
        propose::{Proposer, clock_now},
    },
    users::Users,
};

/// What answers.
pub struct Service {
    /// The log and the state.
    pub store: Store<App>,
    /// The way into the log.
    pub proposer: Proposer,
    /// What the loop knows.
    pub volatile: Arc<Volatile>,
    /// Names of users.
    pub users: Arc<Users>,
    /// Long answers under way.
    pub listings: Listings,
    /// The controller itself.
    pub about: About,
    /// Where clients that hold allocations are told of.
    pub holds: Holds,
    /// Gives machines their certificates.
    pub keys: Arc<Keys>,
    /// Of tokens and logins.
    pub access: super::access::Access,
    /// The loop.
    pub events: mpsc::Sender<Event>,
}

/// The file that a job was submitted with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobFile {
    /// Its script.
    Script,
    /// Its environment.
    Environment,
}

/// Returns whether a job appears in the caller's lists.
pub fn may_see(state: &State, caller: &Caller, job: &Job) -> bool {
    authorize(state, caller, Call::ListJobs, Subject::Job(job)).is_ok()
}

/// Refuses a listing of which a lent machine or a sealed job may see none of the named jobs. An empty answer would say that they have
/// ended.
fn require_a_visible_job(state: &State, caller: &Caller, named: &[Vec<u8>]) -> Result<(), Error> {
    if caller.confined_to().is_none() || named.is_empty() {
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
    /// Changes something that exists.
    ///
    /// # Errors
    /// It was not written down. What the rules are against is an [`Outcome`].
    pub async fn act(&self, caller: &Caller, act: Act) -> Result<Outcome, Error> {
        if let Err(denial) = authorize_act(&self.store.view().view, caller, &act) {
            if caller.confined_to().is_some() {
                return Err(Error::Denied(denial.explain(caller, Call::of_act(&act))));
            }
            return Ok(Outcome::Refused(Refusal::AccessDenied));
        }
        let act = if names::are_in(&act) {
            match self.ask_users(move |users| names::fill_in(act, users)).await? {
                Ok(act) => act,
                Err(refusal) => return Ok(Outcome::Refused(refusal)),
            }
        } else {
            act
        };
        if super::queue::raises_priority(&self.view(), caller.identity(), &act) {
            return Ok(Outcome::Refused(Refusal::AccessDenied));
        }
        Ok(self.proposer.propose(Command::Act { who: caller.identity().clone(), act }).await?)
    }

    /// Jobs of the state.
    ///
    /// # Errors
    /// The caller has too many listings under way, or the state can't be read.
    pub async fn jobs(
        &self,
        caller: &Caller,
        request: pb::ListJobsRequest,
    ) -> Result<Listing<pb::ListJobsReply>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let (state, plan, users) = (self.fresh_view().await?, self.volatile.plan.load_full(), self.users.clone());
        let (who, mirror, caller) = (caller.identity().clone(), self.store.mirror(), caller.clone());
        let (mut found, now) = (None::<std::vec::IntoIter<Shared<Job>>>, clock_now());
        let next = move || {
            let mut chunk = pb::ListJobsReply::default();
            let jobs = match &mut found {
                Some(jobs) => jobs,
                none => {
                    let (filter, unknown_users) = Filter::new(&request, &who, &users, &state)?;
                    (chunk.now_ms, chunk.unknown_users) = (now.0, unknown_users);
                    chunk.is_confined = caller.confined_to().is_some();
                    if let Err(denial) = require_a_visible_job(&state, &caller, &request.jobs) {
                        chunk.denial = denial.to_string();
                    }
                    let wanted = filter.candidates(&state).filter(|job| filter.matches(job));
                    let wanted = wanted.filter(|job| may_see(&state, &caller, job)).cloned();
                    none.insert(wanted.collect::<Vec<_>>().into_iter())
                }
            };
            let views = jobs.by_ref().map(|job| views::job_view(&state, &plan, &job));
            if request.lines {
                chunk.lines = Some(lines::chunk(views, now));
                return Ok(if jobs.len() > 0 { Chunk::Part(chunk) } else { Chunk::Last(chunk) });
            }
            let mut bytes = 0;
            for mut view in views {
                if request.long {
                    long::put_back(&*mirror, &mut view.job)?;
                }
                let view = encode(&view);
                bytes += view.len();
                chunk.jobs.push(view);
                if bytes >= CHUNK_BYTES {
                    return Ok(Chunk::Part(chunk));
                }
            }
            Ok(Chunk::Last(chunk))
        };
        Ok(Listing::new(slot, next))
    }

    /// Lists the records for accounting that the caller may see.
    pub async fn records(
        &self,
        caller: &Caller,
        request: pb::ListRecordsRequest,
    ) -> Result<Listing<pb::ListRecordsReply>, Error> {
        require_a_visible_job(&self.view(), caller, &request.jobs)?;
        self.list_records(caller, request, records::Visibility::Of(caller.clone())).await
    }

    /// Lists the records of all jobs, for sums that name none of them.
    pub async fn records_for_sums(
        &self,
        caller: &Caller,
        request: pb::ListRecordsRequest,
    ) -> Result<Listing<pb::ListRecordsReply>, Error> {
        self.list_records(caller, request, records::Visibility::All).await
    }

    async fn list_records(
        &self,
        caller: &Caller,
        request: pb::ListRecordsRequest,
        visibility: records::Visibility,
    ) -> Result<Listing<pb::ListRecordsReply>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let state = self.fresh_view().await?;
        let plan = self.volatile.plan.load_full();
        let mut records =
            records::Listing::new(request, visibility, self.users.clone(), state, plan, self.store.mirror());
        Ok(Listing::new(slot, move || records.next()))
    }

    /// Nodes by name; all where none is named.
    ///
    /// # Errors
    /// The state can't be read.
    pub async fn nodes(&self, names: &[String]) -> Result<Vec<NodeView>, Error> {
        let state = self.fresh_view().await?;
        let mut nodes: Vec<_> = state.nodes().filter(|node| names.is_empty() || names.contains(&node.name)).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let planned = views::planned_nodes(&self.volatile.plan.load());
        let reserved = views::active_reservations(&state, clock_now());
        let view = |node: &Node| {
            let reservation = reserved.get(node.name.as_str()).copied();
            views::node_view(&state, &self.volatile, node, planned.contains(&node.id), reservation)
        };
        Ok(nodes.into_iter().map(|node| view(node)).collect())
    }

    /// Partitions by name; all where none is named.
    ///
    /// # Errors
    /// The state can't be read.
    pub async fn partitions(&self, names: &[String]) -> Result<Vec<PartitionView>, Error> {
        let state = self.fresh_view().await?;
        let mut wanted: Vec<_> =
            state.partitions().filter(|one| names.is_empty() || names.contains(&one.name)).collect();
        wanted.sort_by(|a, b| (a.rank, &a.name).cmp(&(b.rank, &b.name)));
        Ok(wanted.into_iter().map(|partition| views::partition_view(&state, partition)).collect())
    }

    /// All reservations.
    ///
    /// # Errors
    /// The state can't be read.
    pub async fn reservations(&self) -> Result<Vec<ReservationView>, Error> {
        Ok(views::reservation_views(&*self.fresh_view().await?))
    }

    /// The cluster and its settings.
    ///
    /// # Errors
    /// The state can't be read.
    pub async fn cluster(&self, with_history: bool) -> Result<ClusterView, Error> {
        let mut view = views::cluster_view(&*self.fresh_view().await?, &self.about, clock_now());
        if with_history {
            view.history = retention::size(&self.store).map_err(|error| Error::Internal(error.to_string()))?;
        }
        Ok(view)
    }

    /// What the controller has done since it began to lead, or since it was told to count anew.
    ///
    /// # Errors
    /// The caller wants it to count anew, and is no operator.
    pub fn stats(&self, caller: &Caller, reset: bool) -> Result<StatsView, Error> {
        let state = self.view();
        if reset {
            require(&state, caller, Call::ManageStats, Subject::Any)?;
            self.volatile.stats.reset(&state);
        }
        Ok(self.volatile.stats.view(&state))
    }

    /// Copies the whole state into a folder; gives its path.
    ///
    /// # Errors
    /// There is no room.
    pub async fn backup(&self) -> Result<String, Error> {
        let (store, folder) = (self.store.clone(), format!("{}/state/backup", self.about.cluster_dir));
        let copied = tokio::task::spawn_blocking(move || copy_state(&store, std::path::Path::new(&folder)));
        copied
            .await
            .map_err(|error| Error::Internal(error.to_string()))?
            .map_err(|error| Error::Full(error.to_string()))
    }

    /// The same copy, for a caller on another machine.
    ///
    /// # Errors
    /// As [`Service::backup`].
    pub async fn fetch_backup(&self, caller: &Caller) -> Result<Listing<pb::BackupPart>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let mut copy = copies::Reader::open(self.backup().await?.as_ref()).map_err(Error::internal)?;
        Ok(Listing::new(slot, move || copy.next().map_err(Error::internal)))
    }

    /// Accounts, and what the caller may see of them.
    ///
    /// # Errors
    /// The state can't be read.
    pub async fn accounting(&self, caller: &Caller) -> Result<BookView, Error> {
        let state = self.fresh_view().await?;
        let name = self.owner(caller.identity().clone()).await?.user;
        Ok(views::book_view(&state, caller.identity(), name))
    }

    /// Why jobs wait.
    ///
    /// # Errors
    /// As [`Service::jobs`].
    pub async fn why(&self, caller: &Caller, wanted: JobRef) -> Result<Vec<WhyView>, Error> {
        // It looks at every job, as a listing does.
        let _slot = self.listings.slot(caller.uid()).await?;
        self.why_views(wanted).await
    }

    /// Returns [`Service::why`] as a listing. The tasks of an array share their request in memory, but each encoded answer repeats it.
    pub async fn why_in_pieces(&self, caller: &Caller, wanted: JobRef) -> Result<Listing<pb::ReplyPiece>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let views = self.why_views(wanted).await?;
        let mut pieces = views.into_iter().flat_map(|view| cut_reply(pb::WhyReply { answers: vec![encode(&view)] }));
        Ok(Listing::new(slot, move || match pieces.next() {
            Some(piece) => Ok(Chunk::Part(piece)),
            None => Ok(Chunk::Last(pb::ReplyPiece::default())),
        }))
    }

    async fn why_views(&self, wanted: JobRef) -> Result<Vec<WhyView>, Error> {
        let (state, volatile) = (self.fresh_view().await?, self.volatile.clone());
        let answers = tokio::task::spawn_blocking(move || views::why(&state, &volatile.plan.load(), &wanted));
        answers.await.map_err(Error::internal)
    }

    /// What a job was submitted with; that of one that has ended and left the state only where `ended` says so.
    ///
    /// # Errors
    /// There is no such job, or the caller may not read it.
    pub async fn job_file(&self, caller: &Caller, id: JobId, file: JobFile, ended: bool) -> Result<Vec<u8>, Error> {
        let state = self.fresh_view().await?;
        let mirror = self.store.mirror();
        let job = match state.job(id).cloned() {
            None if ended => records::last_of(&*mirror, id)?,
            job => job,
        };
        let job = job.ok_or_else(|| Error::NotFound(format!("no job {id}")))?;
        if authorize(&state, caller, Call::InspectJob, Subject::Job(&job)).is_err() {
            return Err(Error::Denied(format!("the script of job {id} belongs to {}", job.owner.user)));
        }
        let digest = match file {
            JobFile::Script => job.script,
            JobFile::Environment => job.environment,
        };
        let bytes = mirror.get(Table::Blob as u8, &digest.0)?;
        bytes.ok_or_else(|| Error::internal("the script is missing from the store"))
    }

    /// Applies the table of rights to a job of the state. One that is not there is refused later, in the words of its call.
    pub(super) fn require_for_job(&self, caller: &Caller, call: Call, id: JobId) -> Result<(), Error> {
        let state = self.view();
        require(&state, caller, call, state.job(id).map_or(Subject::Any, |job| Subject::Job(job)))
    }

    pub(super) fn view(&self) -> State {
        self.store.view().view.clone()
    }

    /// A view that has everything acknowledged before this call.
    pub(super) async fn fresh_view(&self) -> Result<Arc<State>, Error> {
        Ok(Arc::new(self.store.linearizable_view().await?.view.clone()))
    }

    /// The owner record of a user.
    pub(super) async fn owner(&self, who: Identity) -> Result<Owner, Error> {
        match self.users.remembered(who.uid, who.gid) {
            Some(owner) => Ok(owner),
            None => self.ask_users(move |users| users.owner(who.uid, who.gid)).await,
        }
    }

    /// Asks the user directory, which may be slow, off the runtime's threads.
    pub(super) async fn ask_users<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Users) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let users = self.users.clone();
        super::blocking(move || ask(&users)).await
    }
}
