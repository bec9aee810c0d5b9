//! Lists the cluster's machines, and admits those that root adds without an invitation, as `gpun up` does.

use gpun_core::{
    Command, Digest, Outcome,
    authz::{Caller, Viewer},
    command::Act,
    machine::Role,
};
use gpun_proto::pb;

use super::{Error, service::Service};
use crate::network::join::{certify, parse_public_key};

impl Service {
    /// Returns the admitted machines that the caller may see, sorted by name.
    pub(crate) fn machines(&self, caller: &Caller) -> Vec<pb::Machine> {
        let view = self.view();
        let viewer = Viewer::new(&view, caller);
        let visible = view.machines().members.iter().filter(|(name, _)| viewer.sees_node(name));
        let machines = visible.map(|(name, machine)| pb::Machine {
            name: name.clone(),
            role: machine.role.name().to_owned(),
            since_ms: machine.since.0,
        });
        machines.collect()
    }

    /// Admits a machine and returns its certificate.
    pub(crate) async fn admit(&self, caller: &Caller, request: pb::AdmitRequest) -> Result<pb::AdmitReply, Error> {
        let pb::AdmitRequest { name, role, key: key_bytes } = request;
        let role = match Role::named(&role) {
            // A controller holds the cluster's key and signs its own certificate, so none is issued here.
            Some(Role::Controller) | None => {
                return Err(Error::Invalid("a machine's role must be `submit` or `provider`".to_owned()));
            }
            Some(role) => role,
        };
        let public = parse_public_key(&key_bytes).map_err(Error::Invalid)?;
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
