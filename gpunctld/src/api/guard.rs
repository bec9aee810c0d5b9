//! Guards the [`Service`]. Handlers of gRPC, REST and the dashboard reach it only by naming their row in the table of
//! rights, so none can forget the check.

use std::sync::Arc;

use gpun_core::{
    Outcome, Refusal, State,
    authz::{Call, Caller, Denial, Subject},
    command::Act,
    desks::DeskAccount,
};

use super::{Error, access::Authenticator, blocking, service::Service};
use crate::{audit, log::propose::Proposer, person};

/// A handle that hands out the service only after the caller's rights have been checked.
#[derive(Clone)]
pub(crate) struct GuardedService(Arc<Service>);

impl GuardedService {
    pub(crate) fn new(service: Arc<Service>) -> Self {
        Self(service)
    }

    /// Returns what [`audit::serve`] needs.
    pub(crate) fn proposer(&self) -> &Proposer {
        &self.0.proposer
    }

    /// Brings the state's records about a caller up to date. This comes before her rights are checked.
    pub(crate) async fn identify(&self, caller: &Caller) -> Result<(), Error> {
        self.0.identify(caller).await
    }

    /// Returns as whom an account of a desk acts. A lab's own cluster signs a newcomer in.
    pub(crate) async fn welcome(&self, account: DeskAccount) -> Caller {
        self.0.welcome(account).await
    }

    /// Returns the service if the caller may make this call about at least some subjects. The service itself checks
    /// each job or machine that the call concerns.
    pub(crate) fn permit(&self, caller: &Caller, call: Call) -> Result<&Arc<Service>, Error> {
        require(&self.0.store.view().view, caller, call, Subject::Any)?;
        Ok(&self.0)
    }

    /// Carries out an act. This needs no permit, because each kind of [`Act`] has its own row.
    pub(crate) async fn act(&self, caller: &Caller, act: Act, messages: &mut Vec<String>) -> Result<Outcome, Error> {
        self.0.act_with_messages(caller, act, messages).await
    }

    /// Returns the part of the service that an HTTP request may use before its caller is known.
    pub(crate) fn authenticator(&self) -> Authenticator<'_> {
        Authenticator::new(&self.0)
    }
}

impl Service {
    pub(super) async fn identify(&self, caller: &Caller) -> Result<(), Error> {
        let state = self.view();
        let who = caller.identity().clone();
        if who.uid == 0 {
            return Ok(());
        }
        let user = self.owner(who.clone()).await?;
        self.record_person(&user, caller.confined_to().is_none()).await?;
        if matches!(caller, Caller::DashboardLogin { .. }) || caller.bound_account().is_some() {
            super::access::refuse_if_expired(user.user.clone()).await?;
        }
        if !person::is_special(&state, &who) && !person::may_need_corrections(&state, &user.user, who.uid) {
            return Ok(());
        }
        let corrections = blocking(move || person::look_up_corrections(&state, &who)).await?;
        for command in corrections.commands {
            let uid = caller.uid();
            let why = match self.proposer.propose(command).await {
                Ok(Outcome::Refused(refusal)) => refusal.to_string(),
                Err(error) => error.to_string(),
                Ok(_) => {
                    tracing::info!(uid, "a user id has another name than was recorded; rights follow the name");
                    continue;
                }
            };
            if corrections.has_others_rights {
                return Err(Error::Unavailable(format!(
                    "user id {uid} has a former user's rights, which cannot be withdrawn now: {why}"
                )));
            }
            tracing::debug!(uid, why, "cannot record a user's id; retrying at her next call");
        }
        Ok(())
    }
}

/// Applies the table of rights. Where Slurm refuses the same call, the error is the refusal that has Slurm's wording.
pub(crate) fn require(state: &State, caller: &Caller, call: Call, subject: Subject<'_>) -> Result<(), Error> {
    match audit::check(state, caller, call, subject) {
        Ok(()) => Ok(()),
        Err(Denial::NotOperator | Denial::WrongSubject) if caller.confined_to().is_none() => {
            Err(Refusal::AccessDenied.into())
        }
        Err(denial) => Err(Error::Denied(denial.explain(caller, call))),
    }
}
