//! Invitations, and which cluster a machine belongs to.

use std::{fs, io::ErrorKind, path::Path};

use anyhow::{Context, bail};
use gpun_proto::{
    core::{Digest, command::Act, outcome::Outcome},
    folders::JOINED_FILE,
    quick::Quick,
    trust::PublicKey,
};

use crate::controller;

/// How much of an invitation is secret, in bytes.
pub(crate) const SECRET_BYTES: usize = 16;

/// What `gpun invite` prints and `gpun join` takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitation {
    /// Where controllers are, as `HOST:PORT`.
    pub controllers: Vec<String>,
    /// By this key the cluster's controllers are known.
    pub cluster: PublicKey,
    /// What has to be shown.
    pub secret: [u8; SECRET_BYTES],
}

impl Invitation {
    /// Reads what [`Invitation::to_text`] gives.
    pub fn parse(text: &str) -> Option<Self> {
        let (controllers, code) = text.trim().rsplit_once('/')?;
        let (cluster, secret) = code.split_at_checked(64)?;
        // As many digits as a digest has.
        let secret = Digest::from_hex(&format!("{secret}{}", "0".repeat(64 - 2 * SECRET_BYTES)))?;
        let controllers: Vec<String> = controllers.split(',').map(str::to_owned).collect();
        let invitation =
            Self { controllers, cluster: PublicKey::parse(cluster)?, secret: *secret.0.first_chunk::<SECRET_BYTES>()? };
        invitation.controllers.iter().all(|one| one.contains(':')).then_some(invitation)
    }

    /// One word.
    pub fn to_text(&self) -> String {
        let secret: String = self.secret.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{}/{}{secret}", self.controllers.join(","), self.cluster)
    }
}

/// Has the controller change who belongs to the cluster.
///
/// # Errors
/// It refuses, in words, or does not answer.
pub fn change(quick: &mut Quick, act: &Act) -> anyhow::Result<()> {
    match controller::act(quick, act)? {
        Outcome::Refused(gpun_proto::core::Refusal::AccessDenied) => {
            bail!("only root may change which machines there are")
        }
        Outcome::Refused(why) => bail!("{why}"),
        _ => Ok(()),
    }
}

/// Stands before an invitation for a controller.
pub(crate) const FOR_CONTROLLER: &str = "controller@";

/// Stands before an invitation for a machine that is apart.
pub(crate) const FOR_APART: &str = "apart@";

/// The controllers of the cluster that this machine has joined; none: it has its own.
///
/// # Errors
/// The file can't be read.
pub fn controllers(dir: &Path) -> anyhow::Result<Option<Vec<String>>> {
    let path = dir.join(JOINED_FILE);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text.lines().map(str::to_owned).collect())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitations_read_back() {
        let cluster = PublicKey([0xa5; 32]);
        let controllers = vec!["10.0.0.5:6817".to_owned(), "[fd00::1]:6817".to_owned()];
        let invitation = Invitation { controllers, cluster, secret: [7; SECRET_BYTES] };
        let text = invitation.to_text();
        assert_eq!(Invitation::parse(&format!(" {text}\n")), Some(invitation));
        for wrong in ["", "/", "a:1/", &text[..text.len() - 1], &text[1..].replace(':', ""), &format!("{text}0")] {
            assert_eq!(Invitation::parse(wrong), None, "{wrong}");
        }
    }
}
