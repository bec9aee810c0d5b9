//! `gpun invite` and `gpun machines`: other machines are let into the cluster, and out of it.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use gpun_compat::text::{moment, time};
use gpun_proto::{
    core::{Digest, command::Act, machine::Role, outcome::Outcome},
    folders::CLUSTER_PUBLIC_FILE,
    pb,
    quick::Quick,
    trust::PublicKey,
};
use jiff::tz::TimeZone;
use rand::{TryRngCore, rngs::OsRng};

use crate::{
    args::{Args, Opt, Usage},
    cluster, controller,
    out::{Out, complain},
};

/// Of `gpun invite`.
pub const INVITE: Usage = Usage {
    command: "gpun invite",
    operands: "",
    count: (0, 0),
    about: "Prints a command that brings another machine into this cluster, once.\n\
            Such a machine is lent: it runs jobs, and its owner takes it back at any moment with `gpun drain --now`. Root there can\n\
            do nothing in the cluster but with the jobs that it runs. With --submit people work there as here: use it for machines\n\
            whose root you trust as much as your own.",
    options: &[
        Opt { name: "--submit", value: None, help: "users of that machine may submit jobs and ask for all" },
        Opt { name: "--for", value: Some("TIME"), help: "how long the invitation holds, such as 2d (1h)" },
    ],
    examples: &[("gpun invite", "for the machine of a lab"), ("gpun invite --submit --for 1d", "for a login node")],
};

/// Of `gpun machines`.
pub const USAGE: Usage = Usage {
    command: "gpun machines",
    operands: "[remove NAME]",
    count: (0, 2),
    about: "Lists the machines that belong to the cluster.\n\
            `remove` shuts one out at once, wherever it is: it gets no more jobs and is not listened to. Those that run there start\n\
            elsewhere when the node has been silent for as long as any other. On the machine itself `gpun leave` is kinder.",
    options: &[],
    examples: &[("gpun machines remove lab-gpu3", "its root can't be trusted any more")],
};

/// How long an invitation holds, in seconds.
const VALID_S: u64 = 3600;

/// How much of an invitation is secret, in bytes.
const SECRET_BYTES: usize = 16;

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

/// Makes an invitation.
///
/// # Errors
/// The caller is not root, or no controller answers.
pub fn invite(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let valid = args.get("--for").map_or(Some(VALID_S), time::span).and_then(|span| u32::try_from(span).ok());
    let valid_s = valid.filter(|span| *span > 0).context("--for: a time is a number with s, m, h or d, such as 2h")?;
    let role = if args.has("--submit") { Role::Submit } else { Role::Provider };
    let public = cluster::dir().join(CLUSTER_PUBLIC_FILE);
    let cluster = PublicKey::read(&public)
        .with_context(|| format!("cannot read {}: invite from a machine with a controller", public.display()))?;
    let mut secret = [0; SECRET_BYTES];
    OsRng.try_fill_bytes(&mut secret).context("the system gives no random numbers")?;
    let mut quick = controller::connect()?;
    let members = quick.show_members(&pb::ShowMembersRequest {})?.members;
    let controllers: Vec<String> = members.into_iter().map(|one| one.address).collect();
    let secret_digest = Digest(*blake3::hash(&secret).as_bytes());
    change(&mut quick, &Act::Invite { secret: secret_digest, role, valid_s })?;
    if controllers.iter().filter_map(|one| one.parse::<SocketAddr>().ok()).all(|one| one.ip().is_loopback()) {
        complain(
            "gpun invite: the controller listens for machines only on this one. For others, write its address in the network into \
             gpunion.toml, such as\n\n  [controller]\n  link_address = \"10.0.0.5:6817\"\n\nthen `gpun down --keep-jobs` and `gpun up`, \
             and invite again.",
        );
    }
    let text = Invitation { controllers, cluster, secret }.to_text();
    out.line(&format!("On the machine, as root, within {}:\n\n  gpun join {text}", span_text(valid_s)));
    Ok(0)
}

fn span_text(seconds: u32) -> String {
    let (count, unit) = match seconds {
        s if s % 86_400 == 0 => (s / 86_400, "day"),
        s if s % 3600 == 0 => (s / 3600, "hour"),
        s if s % 60 == 0 => (s / 60, "minute"),
        s => (s, "second"),
    };
    if count == 1 { format!("one {unit}") } else { format!("{count} {unit}s") }
}

/// Lists the machines, or removes one.
///
/// # Errors
/// No controller answers, or the caller may not.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let mut quick = controller::connect()?;
    match (args.operands.first().map(String::as_str), args.operands.get(1)) {
        (None, _) => {
            let machines = quick.show_members(&pb::ShowMembersRequest {})?.machines;
            let widest = machines.iter().map(|one| one.name.len()).max().unwrap_or(0).max(4);
            out.line(&format!("{:<widest$} {:<10} SINCE", "NAME", "ROLE"));
            let zone = TimeZone::system();
            for one in machines {
                let since = moment::show((one.since_ms / 1000) as i64, 0, &zone, &moment::Style::Standard);
                out.line(&format!("{:<widest$} {:<10} {since}", one.name, one.role));
            }
        }
        (Some("remove"), Some(name)) => {
            change(&mut quick, &Act::Dismiss { name: name.clone() })?;
            out.line(&format!("{name} does not belong to the cluster any more"));
        }
        (Some("remove"), None) => bail!("`gpun machines remove` needs a name, as `gpun machines` has it"),
        (Some(other), _) => bail!("there is no action `{other}`: write nothing, or remove NAME"),
    }
    Ok(0)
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

    #[test]
    fn spans_are_said_shortly() {
        let rows = [(3600, "one hour"), (172_800, "2 days"), (90, "90 seconds"), (120, "2 minutes")];
        rows.iter().for_each(|(seconds, text)| assert_eq!(span_text(*seconds), *text));
    }
}
