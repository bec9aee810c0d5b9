//! The only way from gRPC, REST and the dashboard to the [`Service`]: each handler has to name its row in the table of rights.

use std::sync::Arc;

use gpun_core::{
    Refusal, State,
    authz::{Call, Caller, Denial, Subject, authorize},
    command::Act,
};

use super::{Error, access::Authenticator, service::Service};

/// The service, for callers whose call has been checked.
#[derive(Clone)]
pub struct GuardedService(Arc<Service>);

impl GuardedService {
    pub fn new(service: Service) -> Self {
        Self(Arc::new(service))
    }

    /// Returns the service if the caller may make this call about anything. The service checks each job or machine that it is about.
    pub fn permit(&self, caller: &Caller, call: Call) -> Result<&Arc<Service>, Error> {
        require(&self.0.store.view().view, caller, call, Subject::Any)?;
        Ok(&self.0)
    }

    /// Makes a change. It needs no permit, because each kind of [`Act`] has its own row.
    pub async fn act(&self, caller: &Caller, act: Act) -> Result<gpun_core::Outcome, Error> {
        self.0.act(caller, act).await
    }

    /// Returns what an HTTP request may use before it is known who calls.
    pub fn authenticator(&self) -> Authenticator<'_> {
        Authenticator::new(&self.0)
    }
}

/// Applies the table of rights. Where Slurm refuses the same, the error is the refusal that has its words.
pub fn require(state: &State, caller: &Caller, call: Call, subject: Subject<'_>) -> Result<(), Error> {
    match authorize(state, caller, call, subject) {
        Ok(()) => Ok(()),
        Err(Denial::NotOperator | Denial::WrongSubject) if caller.confined_to().is_none() => {
            Err(Refusal::AccessDenied.into())
        }
        Err(denial) => Err(Error::Denied(denial.explain(caller, call))),
    }
}
