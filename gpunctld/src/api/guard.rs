//! Guards the [`Service`]. Handlers of gRPC, REST and the dashboard reach it only by naming their row in the table of
//! rights, so none can forget the check.

use std::sync::Arc;

use gpun_core::{
    Outcome, Refusal, State,
    authz::{Call, Caller, Denial, Subject, authorize},
    command::Act,
};

use super::{Error, access::Authenticator, service::Service};

/// A handle that hands out the service only after the caller's rights have been checked.
#[derive(Clone)]
pub struct GuardedService(Arc<Service>);

impl GuardedService {
    pub fn new(service: Service) -> Self {
        Self(Arc::new(service))
    }

    /// Returns the service if the caller may make this call about at least some subjects. The service itself checks
    /// each job or machine that the call concerns.
    pub fn permit(&self, caller: &Caller, call: Call) -> Result<&Arc<Service>, Error> {
        require(&self.0.store.view().view, caller, call, Subject::Any)?;
        Ok(&self.0)
    }

    /// Carries out an act. This needs no permit, because each kind of [`Act`] has its own row.
    pub async fn act(&self, caller: &Caller, act: Act, messages: &mut Vec<String>) -> Result<Outcome, Error> {
        self.0.act_with_messages(caller, act, messages).await
    }

    /// Returns the part of the service that an HTTP request may use before its caller is known.
    pub fn authenticator(&self) -> Authenticator<'_> {
        Authenticator::new(&self.0)
    }
}

/// Applies the table of rights. Where Slurm refuses the same call, the error is the refusal that has Slurm's wording.
pub fn require(state: &State, caller: &Caller, call: Call, subject: Subject<'_>) -> Result<(), Error> {
    match authorize(state, caller, call, subject) {
        Ok(()) => Ok(()),
        Err(Denial::NotOperator | Denial::WrongSubject) if caller.confined_to().is_none() => {
            Err(Refusal::AccessDenied.into())
        }
        Err(denial) => Err(Error::Denied(denial.explain(caller, call))),
    }
}
