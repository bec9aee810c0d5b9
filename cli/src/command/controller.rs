//! `gpun controller`: the members of the consensus group, and copies of what they know.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{bail, ensure};
use clap::Args;
use gpun_proto::{folders, pb};
use serde_json::json;

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        backup, controllers,
        daemon::{self, Daemon},
        settings, start,
    },
    out::Out,
};

/// How long nodes may take to get a new key: two of their beats.
const KEY_WAIT: Duration = Duration::from_secs(12);

/// List, add, replace and remove controllers; back up and restore the cluster; change its key.
///
/// `list` shows which controller leads; LAG is the number of log entries that a member has yet to apply, and VERSION the
/// latest version of entries that it reads. The cluster works while a majority runs: three controllers survive the failure
/// of one, five that of two. `gpun invite --controller` adds one on another machine, and `add` one on this. `remove N`
/// removes any. `replace N`, on its machine, gives one that has lost its state a new number and a copy of the others' state.
///
/// `backup FILE` writes jobs, history, accounts, configuration and key into one file while the cluster runs. `restore
/// FILE` puts them into a folder without a state, and `gpun up` starts it. `rekey` gives the cluster a new key, after which
/// the one in earlier backups opens nothing; all controllers have to run for it.
///
/// `settings` shows where this machine's gpunion.toml differs from the cluster's settings, and then exits with 1. A file that
/// would undo a change made on another machine is refused; `settings --force` puts it into effect all the same.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun controller list --json", "for scripts"),
    ("gpun controller replace 2", "after its disk was exchanged"),
    ("gpun controller backup /backup/gpunion.tar", "each night"),
    ("gpun controller rekey", "after a backup got into the wrong hands"),
]))]
pub struct Options {
    /// list, add, remove, replace, backup, restore, rekey or settings
    action: String,
    /// The controller's number for remove and replace, the file for backup and restore
    #[arg(value_name = "N_OR_FILE")]
    operand: Option<String>,
    /// With settings: replace the cluster's settings with those of this machine's file
    #[arg(long)]
    force: bool,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Lists the members.
///
/// # Errors
/// Nobody answers, or there is no such action.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let action = &args.action;
    ensure!(!args.force || action == "settings", "--force is only for `gpun controller settings`");
    ensure!(
        !args.json || action != "settings",
        "`gpun controller settings` has no --json; it exits with 1 if the file differs"
    );
    match (action.as_str(), &args.operand) {
        ("list", None) => {}
        ("add", None) => return controllers::add(out),
        ("remove", Some(number)) => return controllers::remove(number, out),
        ("replace", Some(number)) => return replace(number, out),
        ("rekey", None) => return rekey(out),
        ("settings", None) if args.force => return settings::force(out),
        ("settings", None) => return settings::compare(out),
        ("backup", Some(file)) => return backup::save(Path::new(file), out),
        ("restore", Some(file)) => return backup::restore(Path::new(file), out),
        ("backup" | "restore", None) => bail!("`gpun controller {action}` needs a file's name"),
        ("remove" | "replace", None) => {
            bail!("`gpun controller {action}` needs a controller's number, as `gpun controller list` has it")
        }
        _ => bail!(
            "there is no action `{action}`: write list, add, remove N, replace N, backup FILE, restore FILE, rekey or settings"
        ),
    }
    let mut quick = controller::connect()?;
    let mut members = quick.show_members(&pb::ShowMembersRequest {})?.members;
    // A leader of an earlier version does not say.
    let contact = quick.show_contact(&pb::ShowContactRequest {}).ok().map(|contact| contact.controllers);
    let heard = |m: &pb::Member| contact.as_ref().map(|all| all.get(&m.id).copied().unwrap_or_default());
    let version = |m: &pb::Member| heard(m).map(|heard| heard.version).filter(|version| *version > 0);
    // The leader knows its own process only.
    let here = folders::controllers(&cluster::dir());
    for member in members.iter_mut().filter(|member| member.pid == 0 && here.contains(&member.id)) {
        let pid = Daemon::controller_of(&cluster::dir(), member.id).pid();
        member.pid = pid.and_then(|pid| u32::try_from(pid.as_raw()).ok()).unwrap_or(0);
    }
    let newest = members.iter().map(|member| member.last_log_index).max().unwrap_or(0);
    let lag = |member: &pb::Member| newest.saturating_sub(member.applied_index);
    if args.json {
        let list: Vec<_> = members
            .iter()
            .map(|m| {
                let mut fields = json!({
                    "id": m.id, "addr": m.address, "pid": m.pid, "leader": m.leader, "term": m.term,
                    "applied": m.applied_index, "lag": lag(m),
                });
                if let Some(heard) = heard(m) {
                    (fields["answers"], fields["version"]) = (json!(heard.answers), json!(version(m)));
                }
                fields
            })
            .collect();
        out.line(&json!({ "controllers": list }).to_string());
        return Ok(0);
    }
    out.line(&format!(
        "{:>4} {:<22} {:>8} {:<8} {:>6} {:>10} {:>6} VERSION",
        "ID", "ADDRESS", "PID", "ROLE", "TERM", "APPLIED", "LAG"
    ));
    for m in &members {
        let role = match heard(m) {
            _ if m.leader => "leader",
            Some(heard) if !heard.answers => "silent",
            _ => "follower",
        };
        let row = format!(
            "{:>4} {:<22} {:>8} {role:<8} {:>6} {:>10} {:>6} {:>7}",
            m.id,
            m.address,
            if m.pid == 0 { "-".to_owned() } else { m.pid.to_string() },
            m.term,
            m.applied_index,
            lag(m),
            version(m).map_or("-".to_owned(), |version| version.to_string())
        );
        out.line(&row);
    }
    Ok(0)
}

fn replace(number: &str, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let new = controllers::replace(&dir, number)?;
    // `gpun up` has stopped at the old one.
    start::start(&dir, None, &gpun_proto::host_name(), true, &mut Out::default())?;
    out.line(&format!("controller {number} has left"));
    controllers::say_added(&dir, new, out);
    Ok(0)
}

fn rekey(out: &mut Out) -> anyhow::Result<u8> {
    controller::connect()?.rekey(&pb::RekeyRequest {})?;
    out.line("The controllers have a new key. Make a new backup: one with the old key would lock the machines out.");
    out.flush();
    let begun = Instant::now();
    let late = loop {
        let mut quick = controller::connect()?;
        let nodes = quick.show_contact(&pb::ShowContactRequest {})?.nodes;
        let names = quick.show_members(&pb::ShowMembersRequest {})?.machines.into_iter().map(|one| one.name);
        let late: Vec<_> = names.filter(|name| nodes.get(name).is_none_or(|node| !node.has_key)).collect();
        if late.is_empty() || begun.elapsed() > KEY_WAIT {
            break late;
        }
        thread::sleep(daemon::PAUSE * 10);
    };
    out.line(&if late.is_empty() {
        "All machines trust the new key only.".to_owned()
    } else {
        format!("These machines trust the old key until they are back, or upgraded: {}", late.join(", "))
    });
    Ok(0)
}
