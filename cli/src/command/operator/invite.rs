//! `gpun invite` creates an invitation with which other machines can join the cluster.
//!
//! The invitation holds the controllers' addresses, the cluster's public key and a random secret. The controller stores
//! only a digest of the secret.

use std::{net::SocketAddr, num::NonZeroU32, path::Path};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_compat::text::time;
use gpun_host::folders::CLUSTER_PUBLIC_FILE;
use gpun_proto::{
    core::{
        accounting::{Book, Change, ROOT, change::AssociationKey},
        command::Act,
        machine::{Role, is_name},
    },
    desk::invitation_digest,
    pb,
    quick::BlockingClient,
    trust::PublicKey,
};

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        lab_cluster,
        membership::{self, FOR_APART, FOR_CONTROLLER, Invitation},
    },
    out::{Out, complain},
    people, random,
};

/// Print a command with which another machine joins this cluster.
///
/// The new machine is lent: it runs jobs, and its owner can take it back at any time with `gpun drain --now`. Its root
/// can act only on the jobs that it runs. With --apart it needs neither the cluster's users nor their homes, and takes
/// only jobs with --workspace=sync, which cannot reach anything in the lab. Its own accounts can submit after `gpun
/// signin`. That is the default in a cluster of `gpun up --lab`. Without --apart, guests run there under
/// their own user ids, can read whatever those ids may read, and can reach the machine's services. With --submit its
/// users work there as they do here: use that only for machines whose root you trust as much as your own. With
/// --controller it also runs a controller, and gets the cluster's key.
///
/// With --lab and --coordinator, the invitation is for all machines of a lab, which join apart. If they have a cluster
/// of their own, its people come along as members of the lab's account. They see the queue and use the depot, but run
/// jobs only on their lab's machines until they sign in as users of this cluster.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun invite --apart --lab physics", "for the machine of a lab"),
    ("gpun invite --lab vision --coordinator prof", "for a whole lab, with its people"),
    ("gpun invite", "for a machine that has the cluster's users and homes"),
    ("gpun invite --submit --for 1d", "for a login node"),
    ("gpun invite --apart --machines 40 --json", "one invitation for a classroom, for a tool such as Ansible"),
    ("gpun invite --controller", "run it twice: three controllers survive the loss of a machine"),
]))]
pub(crate) struct Options {
    /// Invite a machine that shares no users or files with the cluster, and takes only sealed jobs
    #[arg(long, conflicts_with_all = ["submit", "controller"])]
    apart: bool,
    /// Let users of that machine submit jobs and query the cluster
    #[arg(long)]
    submit: bool,
    /// Let that machine run one of the cluster's controllers; it may already be a node
    #[arg(long)]
    controller: bool,
    /// The account of the lab that owns that machine; lending raises the priority of that lab's jobs
    #[arg(long, value_name = "ACCOUNT", conflicts_with = "controller")]
    lab: Option<String>,
    /// Invite the whole lab. Its account is created, and this user may then change its members and cancel its jobs
    #[arg(long, value_name = "USER", requires = "lab", conflicts_with = "submit")]
    coordinator: Option<String>,
    /// How long the invitation is valid, such as 2d (default 1h, and 7d for a whole lab)
    #[arg(long = "for", value_name = "TIME")]
    span: Option<String>,
    /// How many machines can join with the invitation (default 1, and 20 for a whole lab)
    #[arg(long, value_name = "N", conflicts_with = "controller")]
    machines: Option<NonZeroU32>,
    /// End this invitation before its time; machines that have joined with it stay
    #[arg(long, value_name = "INVITATION", exclusive = true)]
    revoke: Option<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

impl Options {
    /// `is_lab` says that the cluster is a lab's own, whose machines share no users.
    fn role(&self, is_lab: bool) -> Role {
        if self.controller {
            Role::Controller
        } else if self.submit {
            Role::Submit
        } else if self.apart || self.coordinator.is_some() || is_lab {
            Role::Apart
        } else {
            Role::Provider
        }
    }

    /// Returns how long the invitation is valid, or `None` if `--for` is malformed, zero or too large.
    fn validity_s(&self) -> Option<u32> {
        let default_s = if self.coordinator.is_some() { 7 * LAB_VALIDITY_S } else { DEFAULT_VALIDITY_S };
        let Some(text) = &self.span else { return Some(default_s) };
        u32::try_from(time::span(text)?).ok().filter(|seconds| *seconds > 0)
    }
}

const DEFAULT_VALIDITY_S: u32 = 3600;

const LAB_VALIDITY_S: u32 = 86_400;
const LAB_MACHINES: u32 = 20;

const LOOPBACK_WARNING: &str = "gpun invite: the controller accepts connections only from this machine. To admit others, \
    run `gpun up --address HOST` with this machine's name or address, and invite again.";

const PROVIDER_NOTE: &str = "That machine needs the cluster's users and homes, and guests can reach its files and \
    services. For a lab that shares\nnothing with the cluster, use `gpun invite --apart`.\n";

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let valid_s = args.validity_s().context("--for: expected a number followed by s, m, h or d, such as 2h")?;
    let cluster_key = read_cluster_key(&cluster::dir())?;
    if let Some(text) = &args.revoke {
        out.line(if revoke(text, cluster_key)? {
            "No more machines can join with that invitation. `gpun machines` lists those that have joined."
        } else {
            "Nothing was revoked: that invitation is used up, has ended, or is mistyped."
        });
        return Ok(0);
    }
    let mut client = controller::connect()?;
    let role = args.role(controller::show_cluster(&mut client)?.settings.open_sign_in);
    let (mut lab_option, mut whole_lab) = (String::new(), String::new());
    match (args.lab.as_deref().map(str::to_lowercase), &args.coordinator) {
        (Some(lab), Some(coordinator)) => {
            add_lab(&mut client, &lab, coordinator)?;
            whole_lab = lab;
        }
        (Some(lab), None) => {
            check_lab_exists(&mut client, &lab)?;
            lab_option = format!(" --lab {lab}");
        }
        (None, _) => {}
    }
    let machines = args.machines.map_or(if whole_lab.is_empty() { 1 } else { LAB_MACHINES }, NonZeroU32::get);
    let (invitation, _) = create(&mut client, cluster_key, role, &whole_lab, valid_s, machines)?;
    let command = format!("gpun join {invitation}{lab_option}");
    if args.json {
        let fields = serde_json::json!({
            "invitation": invitation, "command": command, "role": role.name(), "machines": machines, "valid_s": valid_s,
        });
        out.line(&fields.to_string());
        return Ok(0);
    }
    if role == Role::Provider {
        out.line(PROVIDER_NOTE);
    }
    let place = match machines {
        1 => "the new machine".to_owned(),
        _ if whole_lab.is_empty() => format!("up to {machines} new machines"),
        _ => "each machine of the lab, and last on the one that keeps its queue,".to_owned(),
    };
    out.line(&format!("Run this as root on {place} within {}:\n\n  {command}", format_duration(valid_s)));
    Ok(0)
}

/// Prints the command for the other machines of a lab's own cluster, which is in `dir`.
pub(super) fn invite_lab(dir: &Path, out: &mut Out) -> anyhow::Result<()> {
    let mut client = controller::connect_to(dir, controller::QUERY_PATIENCE)?;
    let (invitation, controllers) =
        create(&mut client, read_cluster_key(dir)?, Role::Apart, "", LAB_VALIDITY_S, LAB_MACHINES)?;
    out.line(&format!(
        "\nRun this as root on each other machine of the lab within {} (`gpun invite` prints a new line):\n\n  gpun join {invitation}",
        format_duration(LAB_VALIDITY_S)
    ));
    out.flush();
    controllers.iter().take(1).for_each(|address| lab_cluster::warn_of_firewall(address));
    Ok(())
}

fn read_cluster_key(dir: &Path) -> anyhow::Result<PublicKey> {
    let key_file = dir.join(CLUSTER_PUBLIC_FILE);
    PublicKey::read(&key_file).with_context(|| {
        format!("cannot read {}: run `gpun invite` on a machine with a controller", key_file.display())
    })
}

/// Makes an invitation, which is for a whole lab unless `lab` is empty. Returns its text, and the controllers' addresses.
fn create(
    client: &mut BlockingClient,
    cluster: PublicKey,
    role: Role,
    lab: &str,
    valid_s: u32,
    machines: u32,
) -> anyhow::Result<(String, Vec<String>)> {
    let secret = random::bytes()?;
    let members = client.show_members(&pb::ShowMembersRequest {})?.members;
    let controllers: Vec<String> = members.into_iter().map(|member| member.address).collect();
    let act = match machines {
        1 => Act::Invite { secret: invitation_digest(&secret, lab), role, valid_s },
        _ => Act::InviteMany { secret: invitation_digest(&secret, lab), role, valid_s, machines },
    };
    membership::change(client, &act)?;

    if are_all_loopback(&controllers) {
        complain(LOOPBACK_WARNING);
    }
    let prefix = match role {
        _ if !lab.is_empty() => &membership::lab_prefix(lab),
        Role::Controller => FOR_CONTROLLER,
        Role::Apart => FOR_APART,
        Role::Provider | Role::Submit => "",
    };
    let invitation = Invitation { controllers, cluster, secret };
    Ok((format!("{prefix}{}", invitation.to_text()), invitation.controllers))
}

/// Ends an invitation, and returns whether it was open.
fn revoke(text: &str, cluster_key: PublicKey) -> anyhow::Result<bool> {
    let without_prefix = text.split_once('@').map_or(text, |(_, rest)| rest);
    let invitation = Invitation::parse(without_prefix)
        .context("--revoke: that is not an invitation: give the word that follows `gpun join`")?;
    ensure!(invitation.cluster == cluster_key, "--revoke: that invitation was not made with this cluster's key");
    let secret = invitation_digest(&invitation.secret, membership::split_lab(text).map_or("", |(lab, _)| lab));
    let expired = Act::Invite { secret, role: Role::Provider, valid_s: 0 };
    Ok(membership::count_changes(&mut controller::connect()?, &expired)? > 0)
}

fn check_lab_exists(client: &mut BlockingClient, lab: &str) -> anyhow::Result<()> {
    let accounts = controller::show_accounting(client)?.accounts;
    ensure!(
        accounts.iter().any(|account| account.name == lab),
        "--lab: there is no account {lab}; create it with `sacctmgr add account {lab}`, or add --coordinator USER"
    );
    Ok(())
}

/// Creates a lab's account unless it exists, and makes a user its member and coordinator.
fn add_lab(client: &mut BlockingClient, lab: &str, coordinator: &str) -> anyhow::Result<()> {
    ensure!(is_name(lab) && lab != ROOT, "--lab: {lab:?} is not a valid name: use letters, digits, '-', '_' and '.'");
    ensure!(people::uid_of(coordinator).is_some(), "--coordinator: this machine has no user {coordinator}");
    let book = Book::from_view(&controller::show_accounting(client)?);
    let (account, user) = (lab.to_owned(), coordinator.to_lowercase());
    let place = AssociationKey { account: account.clone(), user: Some(user.clone()), partition: None };
    let (description, organization) = (account.clone(), account.clone());
    let wanted = [
        (
            book.account(lab).is_none(),
            Change::AddAccount { name: account.clone(), description, organization, parent: None },
        ),
        (book.user(&user).is_none(), Change::AddUser { name: user.clone(), uid: None }),
        (book.at(&place).is_none(), Change::AddAssociation { place }),
        (true, Change::AddCoordinator { account, user }),
    ];
    let changes = wanted.into_iter().filter_map(|(is_missing, change)| is_missing.then_some(change));
    membership::change(client, &Act::Account(changes.collect()))
}

fn are_all_loopback(addresses: &[String]) -> bool {
    addresses.iter().all(|address| is_loopback(address))
}

/// Returns whether `HOST:PORT` is on the loopback. Names are not resolved, so of them only `localhost` is.
fn is_loopback(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(numeric) => numeric.ip().is_loopback(),
        Err(_) => address.starts_with("localhost:"),
    }
}

/// Formats a duration in the largest unit that divides it, such as `one hour` or `90 seconds`.
fn format_duration(seconds: u32) -> String {
    let units = [(86_400, "day"), (3600, "hour"), (60, "minute")];
    let (unit_s, unit) = units.into_iter().find(|(unit_s, _)| seconds.is_multiple_of(*unit_s)).unwrap_or((1, "second"));
    match seconds / unit_s {
        1 => format!("one {unit}"),
        count => format!("{count} {unit}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_said_shortly() {
        let rows = [(3600, "one hour"), (172_800, "2 days"), (90, "90 seconds"), (120, "2 minutes")];
        for (seconds, text) in rows {
            assert_eq!(format_duration(seconds), text);
        }
    }

    #[test]
    fn a_host_name_is_not_the_loopback() {
        let rows = [
            ("127.0.0.1:6817 [::1]:6818 localhost:6819", true),
            ("head.example.edu:6817", false),
            ("127.0.0.1:6817 head.example.edu:6817", false),
            ("127.0.0.1:6817 10.0.0.5:6817", false),
        ];
        for (line, expected) in rows {
            let addresses: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(are_all_loopback(&addresses), expected, "{line}");
        }
    }
}
