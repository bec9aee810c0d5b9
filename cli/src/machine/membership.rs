//! Parses invitations, changes which machines belong to a cluster, and finds the cluster that this machine has joined.

use std::{fs, io::ErrorKind, path::Path};

use anyhow::{Context, bail};
use gpun_host::folders::JOINED_FILE;
use gpun_proto::{
    core::{command::Act, outcome::Outcome},
    quick::BlockingClient,
    trust::PublicKey,
};
use hex::FromHex;

use crate::controller;

/// The length of an invitation's secret.
pub(crate) const SECRET_BYTES: usize = 16;

/// An invitation to join a cluster, which `gpun invite` prints and `gpun join` takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Invitation {
    /// The controllers' addresses, as `HOST:PORT`.
    pub controllers: Vec<String>,
    /// The key by which the joining machine recognises the cluster's controllers.
    pub cluster: PublicKey,
    /// The secret with which the joining machine proves that it was invited.
    pub secret: [u8; SECRET_BYTES],
}

impl Invitation {
    /// Parses the format of [`Invitation::to_text`].
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (controllers, code) = text.trim().rsplit_once('/')?;
        // The cluster's public key has 32 bytes, and so 64 hexadecimal digits.
        let (cluster, secret) = code.split_at_checked(64)?;
        let secret = <[u8; SECRET_BYTES]>::from_hex(secret).ok()?;
        let controllers: Vec<String> = controllers.split(',').map(str::to_owned).collect();
        if !controllers.iter().all(|address| address.contains(':')) {
            return None;
        }
        Some(Self { controllers, cluster: PublicKey::parse(cluster)?, secret })
    }

    /// Formats the invitation as a single word: the addresses, a slash, and then the key and the secret in hexadecimal.
    pub(crate) fn to_text(&self) -> String {
        let secret = hex::encode(self.secret);
        format!("{}/{}{secret}", self.controllers.join(","), self.cluster)
    }
}

/// Asks the controller to change which machines belong to the cluster, and turns a refusal into an error.
pub(crate) fn change(client: &mut BlockingClient, act: &Act) -> anyhow::Result<()> {
    count_changes(client, act).map(drop)
}

/// Like [`change`], and returns how many records have changed.
pub(crate) fn count_changes(client: &mut BlockingClient, act: &Act) -> anyhow::Result<u32> {
    match controller::act(client, act)? {
        Outcome::Refused(gpun_proto::core::Refusal::AccessDenied) => {
            bail!("only root can add or remove machines")
        }
        Outcome::Refused(refusal) => bail!("{refusal}"),
        Outcome::Done { count } => Ok(count),
        _ => Ok(0),
    }
}

/// Returns whether a call has failed because this machine was removed from the cluster.
pub(crate) fn is_removed(error: &impl ToString) -> bool {
    error.to_string().contains(gpun_proto::core::machine::IS_REMOVED)
}

/// The prefix of an invitation for a new controller.
pub(crate) const FOR_CONTROLLER: &str = "controller@";

/// The prefix of an invitation for a machine that will run sealed jobs only.
pub(crate) const FOR_APART: &str = "apart@";

/// Begins the prefix `lab:NAME@` of an invitation with which a lab's machines join apart, and bring its people.
const FOR_LAB: &str = "lab:";

pub(crate) fn lab_prefix(lab: &str) -> String {
    format!("{FOR_LAB}{lab}@")
}

/// Splits an invitation for a lab into the lab's name and the rest.
pub(crate) fn split_lab(text: &str) -> Option<(&str, &str)> {
    text.trim().strip_prefix(FOR_LAB)?.split_once('@')
}

/// Returns the controllers' addresses for the cluster that this machine has joined, or `None` if the machine has a
/// controller of its own.
pub(crate) fn controllers(dir: &Path) -> anyhow::Result<Option<Vec<String>>> {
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
