//! `gpun invite`: lets another machine join.

use std::net::SocketAddr;

use anyhow::{Context, ensure};
use clap::Args;
use gpun_compat::text::time;
use gpun_proto::{
    core::{Digest, command::Act, machine::Role},
    folders::CLUSTER_PUBLIC_FILE,
    pb,
    trust::PublicKey,
};

use crate::{
    catalog::examples,
    cluster, controller,
    machine::membership::{FOR_APART, FOR_CONTROLLER, Invitation, change},
    out::{Out, complain},
    random,
};

/// Print a command with which one other machine joins this cluster.
///
/// That machine is lent: it runs jobs, and its owner can take it back at any moment with `gpun drain --now`. Root there
/// can act only on the jobs that it runs. With --apart it needs neither the cluster's users nor their homes, and takes only
/// jobs with --workspace=sync, which reach nothing of the lab. Without it guests run there under their own user numbers, read
/// what those may read, and reach the machine's services. With --submit its users work there as they do here: use that only
/// for machines whose root you trust as much as your own. With --controller it also runs a controller, and gets the cluster's key.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun invite --apart --lab physics", "for the machine of a lab"),
    ("gpun invite", "for a machine that has the cluster's users and homes"),
    ("gpun invite --submit --for 1d", "for a login node"),
    ("gpun invite --controller", "twice: three controllers survive the loss of a machine"),
]))]
pub struct Options {
    /// That machine shares no users or files with the cluster, and takes only sealed jobs
    #[arg(long, conflicts_with_all = ["submit", "controller"])]
    apart: bool,
    /// Let users of that machine submit jobs and query the cluster
    #[arg(long)]
    submit: bool,
    /// Let that machine run one of the cluster's controllers; it may be a node already
    #[arg(long)]
    controller: bool,
    /// The account of the lab that owns that machine; what it lends raises the priority of that lab's jobs
    #[arg(long, value_name = "ACCOUNT", conflicts_with = "controller")]
    lab: Option<String>,
    /// How long the invitation is valid, such as 2d (default 1h)
    #[arg(long = "for", value_name = "TIME")]
    span: Option<String>,
}

/// How long an invitation holds, in seconds.
pub(crate) const VALID_S: u64 = 3600;

/// Makes an invitation.
///
/// # Errors
/// The caller is not root, or no controller answers.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let valid = args.span.as_deref().map_or(Some(VALID_S), time::span).and_then(|span| u32::try_from(span).ok());
    let valid_s = valid.filter(|span| *span > 0).context("--for: a time is a number with s, m, h or d, such as 2h")?;
    let role = match (args.controller, args.submit) {
        (true, _) => Role::Controller,
        (_, true) => Role::Submit,
        _ if args.apart => Role::Apart,
        _ => Role::Provider,
    };
    let public = cluster::dir().join(CLUSTER_PUBLIC_FILE);
    let cluster = PublicKey::read(&public)
        .with_context(|| format!("cannot read {}: invite from a machine with a controller", public.display()))?;
    let secret = random::bytes()?;
    let mut quick = controller::connect()?;
    let mut lab_option = String::new();
    if let Some(lab) = args.lab.as_deref().map(str::to_lowercase) {
        let accounts = controller::show_accounting(&mut quick)?.accounts;
        ensure!(
            accounts.iter().any(|account| account.name == lab),
            "--lab: there is no account {lab}; `sacctmgr add account {lab}` makes it"
        );
        lab_option = format!(" --lab {lab}");
    }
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
    let kind = match role {
        Role::Controller => FOR_CONTROLLER,
        Role::Apart => FOR_APART,
        Role::Provider | Role::Submit => "",
    };
    if role == Role::Provider {
        out.line("That machine needs the cluster's users and homes, and guests reach its files and services. For a lab that shares\nnothing with the cluster, use `gpun invite --apart`.\n");
    }
    out.line(&format!(
        "On the machine, as root, within {}:\n\n  gpun join {kind}{text}{lab_option}",
        span_text(valid_s)
    ));
    Ok(0)
}

pub(crate) fn span_text(seconds: u32) -> String {
    let (count, unit) = match seconds {
        s if s % 86_400 == 0 => (s / 86_400, "day"),
        s if s % 3600 == 0 => (s / 3600, "hour"),
        s if s % 60 == 0 => (s / 60, "minute"),
        s => (s, "second"),
    };
    if count == 1 { format!("one {unit}") } else { format!("{count} {unit}s") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_said_shortly() {
        let rows = [(3600, "one hour"), (172_800, "2 days"), (90, "90 seconds"), (120, "2 minutes")];
        rows.iter().for_each(|(seconds, text)| assert_eq!(span_text(*seconds), *text));
    }
}
