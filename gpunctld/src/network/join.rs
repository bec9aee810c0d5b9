//! Machines that want to belong to the cluster, and their certificates.

use std::{io, sync::Arc, time::Duration};

use gpun_core::{Command, Digest, Outcome, machine::Role};
use gpun_proto::{
    pb,
    step::{first_frame, frame},
    trust::{Authority, Far, PublicKey, Who},
};
use gpun_raft_store::Store;
use tokio::{io::AsyncWriteExt, time::timeout};

use crate::{
    api::members::take_number,
    config::offer,
    keys::Keys,
    log::{app::App, propose::Proposer},
};

/// How long a newcomer may take to say what it shows.
const HELLO_WAIT: Duration = Duration::from_secs(10);
/// Longest first frame, in bytes.
const HELLO_MAX_BYTES: usize = 1024;

/// Takes machines in, on the controller that leads.
pub struct Admission {
    /// The state.
    pub store: Store<App>,
    /// The way into the log.
    pub proposer: Proposer,
    /// Gives certificates.
    pub keys: Arc<Keys>,
    /// The cluster's name.
    pub cluster_name: String,
    /// [`crate::config::Config::shared`].
    pub settings: String,
}

/// Answers a newcomer.
///
/// # Errors
/// It is gone, or says nothing that can be answered.
pub async fn attend(admission: Option<Arc<Admission>>, stream: &mut Far) -> io::Result<()> {
    let asked: pb::Join = timeout(HELLO_WAIT, first_frame(stream, HELLO_MAX_BYTES)).await??;
    let answer = match admission {
        Some(admission) => {
            let joined = admission.join(asked).await;
            joined.unwrap_or_else(|refusal| pb::Joined { refusal, ..pb::Joined::default() })
        }
        None => pb::Joined { elsewhere: true, ..pb::Joined::default() },
    };
    stream.write_all(&frame(&answer)).await?;
    stream.shutdown().await
}

impl Admission {
    async fn join(&self, asked: pb::Join) -> Result<pb::Joined, String> {
        let key = key(&asked.key)?;
        let secret = Digest(*blake3::hash(&asked.secret).as_bytes());
        // The answer to a repeated request needs no invitation, and must not give the cluster's key away.
        let invitation = self.store.view().view.machines().invited.get(&secret).copied();
        match (invitation.map(|one| one.role == Role::Apart), asked.apart) {
            (Some(true), false) => {
                return Err("that invitation needs a later gpunion, and begins with apart@".to_owned());
            }
            (Some(false), true) => return Err("that is no invitation of `gpun invite --apart`".to_owned()),
            _ => {}
        }
        let join = Command::Join { secret, name: asked.name.clone(), key: Digest(key.0) };
        let role = match self.proposer.propose(join).await {
            Ok(Outcome::Joined { role }) => role,
            Ok(Outcome::Refused(refusal)) => return Err(refusal.to_string()),
            Ok(_) => return Err("the controller does not know what it did".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        tracing::info!(machine = asked.name, role = role.name(), "a machine belongs to the cluster from now on");
        let members = self.store.members().await.map_err(|error| error.to_string())?;
        let joined = pb::Joined {
            cluster_name: self.cluster_name.clone(),
            addresses: members.into_iter().map(|one| one.addr).collect(),
            role: role.name().to_owned(),
            ..pb::Joined::default()
        };
        let authority = self.keys.authority();
        if role != Role::Controller {
            return Ok(pb::Joined { certificate: certify(&authority, role, asked.name, key)?, ..joined });
        }
        if invitation.is_none_or(|invitation| invitation.role != Role::Controller) {
            return Err(gpun_core::Refusal::Invitation.to_string());
        }
        let number = take_number(&self.store, &self.proposer).await.map_err(|error| error.to_string())?;
        let settings = offer::for_new_controller(&self.settings, self.store.view().view.settings());
        Ok(pb::Joined { number, keys: authority.to_text(), settings, ..joined })
    }
}

/// A public key, as it comes over the wire.
///
/// # Errors
/// It is none, in words.
pub fn key(bytes: &[u8]) -> Result<PublicKey, String> {
    bytes.try_into().map(PublicKey).map_err(|_| "a machine's key has 32 bytes".to_owned())
}

/// The certificate of a machine that was taken in.
///
/// # Errors
/// It can't be made, in words.
pub fn certify(authority: &Authority, role: Role, name: String, key: PublicKey) -> Result<Vec<u8>, String> {
    let certificate = authority.certify(&Who { role, name, key }).map_err(|error| error.to_string())?;
    Ok(certificate.to_vec())
}
