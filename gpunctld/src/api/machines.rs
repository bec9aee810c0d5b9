//! Machines that root takes in from where the controller is: those of `gpun up`.

use gpun_core::{Command, Digest, Outcome, authz::Caller, command::Act, machine::Role};
use gpun_proto::pb;

use super::{Error, service::Service};
use crate::network::join::{certify, key};

impl Service {
    /// The machines that were taken in, by name.
    pub fn machines(&self) -> Vec<pb::Machine> {
        let view = self.view();
        let machines = view.machines().members.iter().map(|(name, one)| pb::Machine {
            name: name.clone(),
            role: one.role.name().to_owned(),
            since_ms: one.since.0,
        });
        machines.collect()
    }

    /// Takes a machine in, and gives it its certificate.
    ///
    /// # Errors
    /// The machine can't be taken in.
    pub async fn admit(&self, caller: &Caller, request: pb::AdmitRequest) -> Result<pb::AdmitReply, Error> {
        let pb::AdmitRequest { name, role, key: public } = request;
        let role = Role::named(&role).filter(|role| *role != Role::Controller);
        let role = role.ok_or_else(|| Error::Invalid("a machine's role is `submit` or `provider`".to_owned()))?;
        let public = key(&public).map_err(Error::Invalid)?;
        let authority = self.keys.authority();
        let act = Act::Admit { name: name.clone(), role, key: Digest(public.0) };
        match self.proposer.propose(Command::Act { who: caller.identity().clone(), act }).await? {
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Ok(pb::AdmitReply {
                certificate: certify(&authority, role, name, public).map_err(Error::Internal)?,
                cluster: authority.public().0.to_vec(),
            }),
        }
    }
}
