//! Hides other users' data from those who are not operators, as far as [`crate::settings::Settings::private_data`]
//! asks for it.
//!
//! This narrows what the table of rights allows. It concerns only what is read, so it never changes how an entry of the
//! log is applied.

use super::{Caller, is_operator, is_within_reach};
use crate::{
    Digest, JobId, Shared, State,
    accounting::{AdminLevel, Association, ROOT, UsageGroup, User, book::BookView},
    job::Job,
    reservation::Reservation,
    session::Obstacle,
    settings::PrivateData,
    view::{Cause, NodeView, ShareView, WhyView},
};

/// A caller who reads the state.
#[derive(Clone, Copy)]
pub struct Viewer<'a> {
    state: &'a State,
    caller: &'a Caller,
    /// The kinds of data that are private for this caller. An operator has none.
    private: &'a [PrivateData],
}

impl<'a> Viewer<'a> {
    pub fn new(state: &'a State, caller: &'a Caller) -> Self {
        let mut private = state.settings().private_data.as_slice();
        // A lent machine can name any user, so nobody is an operator there.
        if !private.is_empty() && caller.confined_to().is_none() && is_operator(state, caller.identity()) {
            private = &[];
        }
        Self { state, caller, private }
    }

    /// Returns whether this kind of data is private, and the viewer is not an operator.
    pub fn is_barred_from(&self, kind: PrivateData) -> bool {
        self.private.contains(&kind)
    }

    /// Returns whether the job is public, the viewer's own, or in an account that the viewer coordinates.
    pub(super) fn sees_job(&self, job: &Job) -> bool {
        !self.is_barred_from(PrivateData::Jobs) || self.answers_for(job)
    }

    /// Returns whether the viewer may see what a job has used. Reports of usage are sums of the jobs' records.
    pub fn sees_usage_of_job(&self, job: &Job) -> bool {
        !self.is_barred_from(PrivateData::Usage) || self.answers_for(job)
    }

    fn answers_for(&self, job: &Job) -> bool {
        self.state.owns(self.caller.uid(), job)
            || job.spec.account.as_deref().is_some_and(|account| self.coordinates(account))
    }

    /// Returns whether the viewer may see a node. A lent machine sees itself, which its owner's commands need.
    pub fn sees_node(&self, name: &str) -> bool {
        !self.is_barred_from(PrivateData::Nodes) || self.caller.confined_to() == Some(name)
    }

    /// Returns whether the viewer may see the labs' totals of [`crate::gpu_use`].
    pub fn sees_gpu_use(&self) -> bool {
        !self.is_barred_from(PrivateData::Usage) && !self.is_barred_from(PrivateData::Nodes)
    }

    /// Returns whether [`Self::sees_node`] can hold for any node.
    pub fn sees_any_node(&self) -> bool {
        self.sees_node(self.caller.confined_to().unwrap_or_default())
    }

    /// Returns whether the reservation is public, or open to the viewer or to one of the viewer's accounts.
    pub fn sees_reservation(&self, reservation: &Reservation) -> bool {
        if !self.is_barred_from(PrivateData::Reservations) {
            return true;
        }
        let Some(uid) = self.trusted_uid() else { return false };
        reservation.admits(uid, None)
            || self.own_accounts().into_iter().any(|account| reservation.admits(uid, Some(account)))
    }

    /// Returns whether the viewer may see a row of the fair-share tree.
    pub fn sees_share(&self, share: &ShareView) -> bool {
        if share.uid == Some(self.caller.uid()) {
            return true;
        }
        if share.user.is_none() && share.uid.is_none() {
            return self.sees_usage(&share.account, None);
        }
        // The row of a user without an association has no name yet.
        self.sees_usage(&share.account, Some(share.user.as_deref().unwrap_or_default()))
    }

    /// Returns whether the viewer may see what a user has used in an account. `None` means the account as a whole.
    fn sees_usage(&self, account: &str, user: Option<&str>) -> bool {
        if !self.is_barred_from(PrivateData::Usage) {
            return self.sees_association(account, user);
        }
        user.is_some_and(|user| self.is_named(user)) || self.coordinates(account)
    }

    /// Removes the digests of a job's files for a desk that has not submitted it. With them, the desk's root could fetch
    /// what a user who has signed in there has sent from elsewhere.
    pub fn redact_job(&self, job: &mut Shared<Job>) {
        if !job.spec.is_sealed() || is_within_reach(self.caller, job) {
            return;
        }
        const HIDDEN: Digest = Digest([0; 32]);
        let spec = job.make_mut().spec.make_mut();
        if let Some(workspace) = &mut spec.workspace {
            workspace.list = workspace.list.map(|_| HIDDEN);
            workspace.folders.iter_mut().for_each(|folder| folder.list = HIDDEN);
        }
        if let Some(image) = spec.image.as_mut().filter(|image| image.is_sent) {
            image.digest = HIDDEN;
        }
    }

    /// Removes from a node's view what it says about hidden jobs and reservations.
    pub fn redact_node(&self, view: &mut NodeView) {
        // These have digests. See [`Self::redact_job`].
        if self.is_barred_from(PrivateData::Jobs) || self.caller.desk_account().is_some() {
            view.node.fetches.clear();
            view.node.cached.clear();
        }
        if self.is_barred_from(PrivateData::Jobs) {
            for reading in &mut view.readings {
                // A lent machine can name any user, so it gets no job's figures.
                reading.jobs.retain(|(id, _)| self.trusted_uid().is_some() && self.sees_job_with_id(*id));
            }
        }
        view.reservation.take_if(|name| self.state.reservation(name).is_some_and(|held| !self.sees_reservation(held)));
        if self.is_barred_from(PrivateData::Partitions) {
            view.partitions.clear();
        }
    }

    /// Removes hidden jobs from an explanation. It still says that they are in the way.
    pub fn redact_why(&self, view: &mut WhyView) {
        self.redact_job(&mut view.job.job);
        if !self.is_barred_from(PrivateData::Jobs) {
            return;
        }
        view.ahead_first.retain(|(id, _, _)| self.sees_job_with_id(*id));
        for cause in &mut view.causes {
            let what = match &*cause {
                Cause::WaitsFor { jobs, .. } if !jobs.iter().all(|id| self.sees_job_with_id(*id)) => {
                    "running jobs of other users have what it needs"
                }
                Cause::Behind { job } if !self.sees_job_with_id(*job) => "a job of another user goes first",
                _ => continue,
            };
            *cause = Cause::Limit { what: what.to_owned() };
        }
    }

    /// Replaces the id of a hidden job by [`Obstacle::HIDDEN_JOB`].
    pub fn redact_obstacle(&self, obstacle: &mut Obstacle) {
        if let Obstacle::Waiting(id) = obstacle
            && self.is_barred_from(PrivateData::Jobs)
            && !self.sees_job_with_id(*id)
        {
            *id = Obstacle::HIDDEN_JOB;
        }
    }

    /// Removes hidden accounts, users and associations.
    pub fn redact_book(&self, view: &mut BookView) {
        if self.private.is_empty() {
            return;
        }
        view.accounts.retain(|account| self.sees_association(&account.name, None));
        view.associations.retain(|row| self.sees_association(&row.account, row.user.as_deref()));
        let book = self.state.book();
        view.active.retain(|(id, _)| book.association(*id).is_some_and(|row| self.sees_jobs_of(row)));
        view.usage.retain(|report| self.sees_usage_of(&report.group));
        let associations = view.associations.iter().map(|row| UsageGroup::Association(row.id));
        let groups = associations.chain(view.qos.iter().map(|qos| UsageGroup::Qos(qos.id)));
        view.hidden_usage = groups.filter(|group| !self.sees_usage_of(group)).collect();
        view.hidden_usage.sort_unstable();
        if !self.is_barred_from(PrivateData::Users) && !self.is_barred_from(PrivateData::Accounts) {
            return;
        }
        // `sacctmgr add user` has to know whether a user exists, so a coordinator gets all names.
        let is_coordinator = self.own_user().is_some_and(|user| !user.coordinates.is_empty());
        if self.is_barred_from(PrivateData::Users) && !is_coordinator {
            view.users.retain(|user| self.is_named(&user.name));
        }
        for user in &mut view.users {
            if !self.is_named(&user.name) {
                *user = Shared::new(self.redacted_user(user));
            }
        }
    }

    /// Returns another user's record without the accounts in which the viewer may not see that user.
    fn redacted_user(&self, user: &User) -> User {
        let mut shown = user.clone();
        shown.default_account.take_if(|account| !self.sees_association(account, Some(&user.name)));
        shown.coordinates.retain(|account| self.sees_association(account, Some(&user.name)));
        if self.is_barred_from(PrivateData::Users) {
            shown.admin = AdminLevel::None;
            shown.default_wckey = None;
        }
        shown
    }

    fn sees_usage_of(&self, group: &UsageGroup) -> bool {
        match group {
            UsageGroup::Association(id) => {
                let association = self.state.book().association(*id);
                association.is_some_and(|row| self.sees_usage(&row.account, row.user.as_deref()))
            }
            UsageGroup::QosAccount(_, account) => self.sees_usage(account, None),
            UsageGroup::QosUser(_, uid) => {
                let is_public = !self.is_barred_from(PrivateData::Usage) && !self.is_barred_from(PrivateData::Users);
                is_public || self.trusted_uid() == Some(*uid)
            }
            UsageGroup::Qos(_) => !self.is_barred_from(PrivateData::Usage),
        }
    }

    fn sees_job_with_id(&self, id: JobId) -> bool {
        self.state.job(id).is_some_and(|job| self.sees_job(job))
    }

    /// Returns whether the viewer may know how many jobs an association has.
    fn sees_jobs_of(&self, association: &Association) -> bool {
        let user = association.user.as_deref();
        if !self.is_barred_from(PrivateData::Jobs) {
            return self.sees_association(&association.account, user);
        }
        user.is_some_and(|user| self.is_named(user)) || self.coordinates(&association.account)
    }

    fn sees_association(&self, account: &str, user: Option<&str>) -> bool {
        if self.is_barred_from(PrivateData::Accounts) && !self.deals_with(account) {
            return false;
        }
        match user {
            Some(user) if self.is_barred_from(PrivateData::Users) => self.is_named(user) || self.coordinates(account),
            _ => true,
        }
    }

    /// Returns whether the viewer is in the account or in one below it, or coordinates it or one below it.
    fn deals_with(&self, account: &str) -> bool {
        let book = self.state.book();
        let coordinated = self.own_user().into_iter().flat_map(|user| &user.coordinates).map(String::as_str);
        let mut own = self.own_accounts().into_iter().chain(coordinated);
        account == ROOT
            || self.coordinates(account)
            || own.any(|name| book.line(name).any(|above| above.name == account))
    }

    fn coordinates(&self, account: &str) -> bool {
        self.trusted_uid().is_some_and(|uid| self.state.book().coordinates(uid, account))
    }

    fn is_named(&self, name: &str) -> bool {
        self.own_user().is_some_and(|user| user.name == name)
    }

    fn own_accounts(&self) -> Vec<&'a str> {
        let Some(user) = self.own_user() else { return Vec::new() };
        self.state.book().associations_of(&user.name).map(|association| association.account.as_str()).collect()
    }

    fn own_user(&self) -> Option<&'a User> {
        self.state.book().user_of(self.trusted_uid()?).map(|user| &**user)
    }

    /// Returns the viewer's uid, unless only a lent machine or a sealed job claims it.
    fn trusted_uid(&self) -> Option<u32> {
        self.caller.is_known_person().then(|| self.caller.uid())
    }
}
