//! Admits machines that show an invitation, and issues their certificates.
//!
//! A node gets a certificate for the key that it sends. A new controller gets the cluster's key itself, with its number
//! and the settings.

use std::{io, sync::Arc, time::Duration};

use gpun_core::{
    Command, Digest, Outcome, Refusal,
    desks::{LabJoin, SignIn},
    machine::Role,
};
use gpun_proto::{
    desk::invitation_digest,
    pb,
    step::{first_frame, frame},
    trust::{Authority, MachineIdentity, PublicKey, RemoteStream},
};
use gpun_raft_store::Store;
use tokio::{io::AsyncWriteExt, time::timeout};

use crate::{
    api::members::reserve_controller_number,
    audit::{self, Ending},
    config::live::LiveConfig,
    keys::Keys,
    log::{app::StateMachine, propose::Proposer},
};

/// How long a machine may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for [`gpun_core::desks::BROUGHT_ACCOUNTS_MAX`] accounts.
const REQUEST_MAX_BYTES: usize = 32 << 10;

/// The leader's service for machines that join.
pub(crate) struct Admission {
    pub store: Store<StateMachine>,
    pub proposer: Proposer,
    pub keys: Arc<Keys>,
    pub cluster_name: String,
    pub config: Arc<LiveConfig>,
}

/// Answers one request to join. `admission` is `None` if this member does not lead: the machine must ask another.
pub(crate) async fn serve(
    admission: Option<Arc<Admission>>,
    stream: &mut RemoteStream,
    origin: &str,
) -> io::Result<()> {
    let request: pb::Join = timeout(REQUEST_TIMEOUT, first_frame(stream, REQUEST_MAX_BYTES)).await??;
    let answer = match admission {
        Some(admission) => {
            let ending_of = |joined: &Result<_, String>| joined.as_ref().err().map(Ending::failed);
            let served = audit::serve(&admission.proposer, origin, "join", admission.join(request), ending_of).await;
            let joined = served.unwrap_or_else(|error| Err(error.to_string()));
            joined.unwrap_or_else(|refusal| pb::Joined { refusal, ..pb::Joined::default() })
        }
        None => pb::Joined { elsewhere: true, ..pb::Joined::default() },
    };
    stream.write_all(&frame(&answer)).await?;
    stream.shutdown().await
}

impl Admission {
    /// Admits a machine. The error is the refusal that its user is shown.
    async fn join(&self, request: pb::Join) -> Result<pb::Joined, String> {
        let key = parse_public_key(&request.key)?;
        let secret = invitation_digest(&request.secret, &request.lab);
        // This is `None` for a repeated request, because the first one has used the invitation up.
        let invited_as = self.store.view().view.machines().invited.get(&secret).map(|invitation| invitation.role);
        if let Some(role) = invited_as {
            check_apart(role, &request)?;
        }
        let command = join_command(&request, secret, key)?;
        let role = match self.proposer.propose(command).await {
            Ok(Outcome::Joined { role }) => role,
            Ok(Outcome::Done { .. }) => Role::Apart,
            Ok(Outcome::Refused(Refusal::RecordExists { what })) if what.starts_with("user ") => {
                return Err(format!(
                    "the cluster has a {what} who did not come from your lab's cluster: have an operator remove her \
                     with `gpun people remove`, or invite your lab under another name"
                ));
            }
            Ok(Outcome::Refused(refusal @ Refusal::RecordExists { .. })) => {
                return Err(format!(
                    "{refusal}: choose another with --name, or, if this machine replaces it, have an operator run \
                     `gpun machines remove {}` first",
                    request.name
                ));
            }
            Ok(Outcome::Refused(refusal)) => return Err(refusal.to_string()),
            Ok(_) => return Err("the request to join had an unexpected outcome".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        tracing::info!(machine = request.name, role = role.name(), "machine joined the cluster");
        let members = self.store.members().await.map_err(|error| error.to_string())?;
        let joined = pb::Joined {
            cluster_name: self.cluster_name.clone(),
            addresses: members.into_iter().map(|member| member.addr).collect(),
            role: role.name().to_owned(),
            ..pb::Joined::default()
        };
        let authority = self.keys.authority();
        if role != Role::Controller {
            return Ok(pb::Joined { certificate: certify(&authority, role, request.name, key)?, ..joined });
        }
        // A repeated request is accepted without an invitation, so it must not be answered with the cluster's key.
        if invited_as != Some(Role::Controller) {
            return Err(gpun_core::Refusal::Invitation.to_string());
        }
        let number = reserve_controller_number(&self.store, &self.proposer).await.map_err(|error| error.to_string())?;
        let settings = self.config.file().for_new_controller(&self.store.view().view);
        Ok(pb::Joined { number, keys: authority.to_text(), settings, ..joined })
    }
}

/// `secret` has been derived from the request's lab, so only an invitation for that lab lets a machine bring people.
fn join_command(request: &pb::Join, secret: Digest, key: PublicKey) -> Result<Command, String> {
    if request.lab.is_empty() || request.accounts.is_empty() {
        return Ok(Command::Join { secret, name: request.name.clone(), key: Digest(key.0) });
    }
    let origin = Digest(parse_public_key(&request.origin)?.0);
    let mut join = LabJoin::new(secret, &request.name, Digest(key.0), &request.lab, origin);
    join.next_job = request.next_job;
    join.accounts = request.accounts.iter().map(|one| (one.uid, one.name.clone(), one.user.clone())).collect();
    Ok(Command::SignIn(Box::new(SignIn::WithLab(join))))
}

/// Checks that the machine and its invitation agree on whether it joins as one that is apart.
///
/// The check comes before the proposal, so a mismatch does not use the invitation up.
fn check_apart(invited_as: Role, request: &pb::Join) -> Result<(), String> {
    let is_invited_apart = invited_as == Role::Apart;
    if is_invited_apart && !request.apart {
        return Err("this invitation must begin with apart@: copy the whole line".to_owned());
    }
    if !is_invited_apart && request.apart {
        return Err("this invitation was not made with `gpun invite --apart`".to_owned());
    }
    Ok(())
}

/// Returns true if the state lists a machine with this name, role and key. A certificate outlasts a dismissal.
pub(super) fn is_admitted(store: &Store<StateMachine>, machine: &MachineIdentity) -> bool {
    store.view().view.machines().has(&machine.name, machine.role, Digest(machine.key.0))
}

/// Parses a machine's public key from the wire.
pub(crate) fn parse_public_key(bytes: &[u8]) -> Result<PublicKey, String> {
    bytes.try_into().map(PublicKey).map_err(|_| "a machine's key must have 32 bytes".to_owned())
}

/// Issues the certificate of a machine that has been admitted.
pub(crate) fn certify(authority: &Authority, role: Role, name: String, key: PublicKey) -> Result<Vec<u8>, String> {
    let certificate = authority.certify(&MachineIdentity { role, name, key }).map_err(|error| error.to_string())?;
    Ok(certificate.to_vec())
}
