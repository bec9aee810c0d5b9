//! Who calls. A [`Caller`] is made from what the kernel says, or from a signature of the cluster.

use gpun_core::{State, command::Identity, job::Job};
use gpun_proto::{admission::Peer, known::User};

use crate::api::Error;

/// Whoever sent a request.
#[derive(Debug, Clone)]
pub struct Caller(User);

impl Caller {
    /// The user at the other end of a connection ([`gpun_proto::known`]).
    ///
    /// # Errors
    /// It is no user's connection; or a lent machine says who it is, which is believed only for [`Caller::on_own_jobs`].
    pub fn on(connection: Option<&Peer<User>>) -> Result<Self, Error> {
        let caller = Self::on_own_jobs(connection)?;
        match &caller.0.lent {
            Some(machine) => Err(Error::Denied(format!(
                "{machine} is a lent machine: only commands about the jobs that run on it work there"
            ))),
            None => Ok(caller),
        }
    }

    /// The same for calls that ask [`Caller::may_speak_of`] about each job.
    ///
    /// # Errors
    /// It is no user's connection.
    pub fn on_own_jobs(connection: Option<&Peer<User>>) -> Result<Self, Error> {
        let peer = connection.ok_or_else(|| Error::Nobody("the kernel does not say who is calling".to_owned()))?;
        Ok(Self(peer.info.clone()))
    }

    /// The user that a token or a login names, once its signature is checked ([`crate::api::access`]).
    pub(crate) fn signed(user: User) -> Self {
        Self(user)
    }

    /// With the lent machine that says so, if any.
    pub fn user(&self) -> &User {
        &self.0
    }

    /// As the log knows it.
    pub fn identity(&self) -> &Identity {
        &self.0.who
    }

    /// The user's number.
    pub fn uid(&self) -> u32 {
        self.0.who.uid
    }

    /// False for jobs that the caller's machine has nothing to do with, if its word is not enough.
    pub fn may_speak_of(&self, state: &State, job: &Job) -> bool {
        may_speak_of(state, &self.0, job)
    }

    /// False for jobs that the caller's machine never had, if its word is not enough.
    pub fn may_see(&self, state: &State, job: &Job) -> bool {
        let Some(machine) = &self.0.lent else { return true };
        let here = state.node_named(machine).map(|node| node.id);
        let was_here = here.is_some() && job.checkpoint.as_ref().is_some_and(|saved| saved.node == here);
        let runs_here = here.zip(job.run.as_ref()).is_some_and(|(node, run)| run.holds(node));
        // Its owner may ask where the evicted jobs went.
        (was_here || runs_here) && (self.0.who.uid == 0 || self.0.who.uid == job.owner.uid)
    }

    /// True for root on the lent machine of that name.
    pub fn is_root_of(&self, machine: &str) -> bool {
        self.0.who.uid == 0 && self.0.lent.as_deref() == Some(machine)
    }

    /// True if a lent machine says who calls.
    pub fn is_on_lent_machine(&self) -> bool {
        self.0.lent.is_some()
    }
}

/// A lent machine is trusted for the jobs that run there: its root controls them in any case.
pub fn may_speak_of(state: &State, user: &User, job: &Job) -> bool {
    let Some(machine) = &user.lent else { return true };
    let run = state.node_named(machine).zip(job.run.as_ref());
    user.who.uid == job.owner.uid && run.is_some_and(|(node, run)| run.holds(node.id))
}
