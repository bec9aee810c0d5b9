//! `gpun controller` manages the members of the consensus group, and backups of the cluster's state.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{bail, ensure};
use clap::Args;
use gpun_host::folders;
use gpun_proto::pb;
use serde_json::{Value, json};

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        backup, controllers,
        daemon::{self, Daemon},
        settings, start,
    },
    out::{Out, complain},
};

/// How long nodes may take to receive a new key. This covers two of their heartbeats.
const NEW_KEY_TIMEOUT: Duration = Duration::from_secs(12);

/// List, add, replace and remove controllers; back up and restore the cluster; change its key.
///
/// `list` shows which controller is the leader. LAG is the number of log entries that a member has yet to apply, and
/// VERSION is the latest version of entries that it can read. The cluster works while a majority is running: three
/// controllers survive one failure, and five survive two. `gpun invite --controller` adds a controller on another
/// machine, and `add` adds one on this machine. `remove N` removes any controller. If one has lost its state, run
/// `replace N` on its machine to give it a new number and a copy of the others' state. `lead N` makes
/// N the leader, for example before the leader's machine is rebooted.
///
/// `backup FILE` writes the jobs, history, accounts, configuration and key to one file while the cluster runs. `restore
/// FILE` unpacks them into a folder that has no state; then start the cluster with `gpun up`. `rekey` replaces the
/// cluster's key, so that the key in earlier backups no longer grants access. All controllers must be running for it.
///
/// `settings` shows where this machine's gpunion.toml differs from the cluster's settings, and exits with 1 if it does.
/// `gpun reload` applies the file, and `settings --force` does so even if that undoes another machine's change.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun controller list --json", "for scripts"),
    ("gpun controller replace 2", "after its disk was replaced"),
    ("gpun controller backup /backup/gpunion.tar", "each night"),
    ("gpun controller rekey", "after a backup got into the wrong hands"),
]))]
pub struct Options {
    /// list, add, remove, replace, lead, backup, restore, rekey or settings
    action: String,
    /// The controller's number for remove, replace and lead, the file for backup and restore
    #[arg(value_name = "N_OR_FILE")]
    operand: Option<String>,
    /// With settings: replace the cluster's settings with those of this machine's file
    #[arg(long)]
    force: bool,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let action = &args.action;
    ensure!(!args.force || action == "settings", "--force is only for `gpun controller settings`");
    ensure!(
        !args.json || action != "settings",
        "`gpun controller settings` has no --json; it exits with 1 if the file differs"
    );
    match (action.as_str(), &args.operand) {
        ("list", None) => list(args, out),
        ("add", None) => controllers::add(out),
        ("remove", Some(number)) => controllers::remove(number, out),
        ("replace", Some(number)) => replace(number, out),
        ("lead", Some(number)) => controllers::lead(number, out),
        ("rekey", None) => rekey(out),
        ("settings", None) if args.force => settings::force(out),
        ("settings", None) => settings::compare(out),
        ("backup", Some(file)) => backup::save(Path::new(file), out),
        ("restore", Some(file)) => backup::restore(Path::new(file), out),
        ("backup" | "restore", None) => bail!("`gpun controller {action}` needs a file name"),
        ("remove" | "replace" | "lead", None) => {
            bail!("`gpun controller {action}` needs a controller's number: see `gpun controller list`")
        }
        _ => bail!(
            "unknown action `{action}`: use list, add, remove N, replace N, lead N, backup FILE, restore FILE, \
             rekey or settings"
        ),
    }
}

/// A line of `gpun controller list`.
struct ControllerRow {
    member: pb::Member,
    /// The number of log entries that the member has yet to apply.
    lag: u64,
    /// The leader's view of the member. `None` if it has never answered this leader.
    contact: Option<pb::ControllerContact>,
    problem: Option<String>,
}

impl ControllerRow {
    /// Returns the latest version of log entries that the member reads, if it is known.
    fn version(&self) -> Option<u32> {
        self.contact.map(|contact| contact.version).filter(|version| *version > 0)
    }

    fn role(&self) -> &'static str {
        if self.member.leader {
            "leader"
        } else if self.contact.is_some_and(|contact| !contact.answers) {
            "silent"
        } else {
            "follower"
        }
    }

    fn to_json(&self) -> Value {
        let member = &self.member;
        let mut fields = json!({
            "id": member.id, "addr": member.address, "pid": member.pid, "leader": member.leader, "term": member.term,
            "applied": member.applied_index, "lag": self.lag,
        });
        if let Some(contact) = self.contact {
            fields["answers"] = json!(contact.answers);
            fields["version"] = json!(self.version());
            fields["problem"] = json!(self.problem);
        }
        fields
    }

    fn to_line(&self) -> String {
        let pb::Member { id, address, pid, term, applied_index, .. } = &self.member;
        let pid = if *pid == 0 { "-".to_owned() } else { pid.to_string() };
        let role = self.role();
        let version = self.version().map_or("-".to_owned(), |version| version.to_string());
        format!("{id:>4} {address:<22} {pid:>8} {role:<8} {term:>6} {applied_index:>10} {:>6} {version:>7}", self.lag)
    }
}

fn list(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let rows = fetch_rows()?;
    if args.json {
        let controllers: Vec<Value> = rows.iter().map(ControllerRow::to_json).collect();
        out.line(&json!({ "controllers": controllers }).to_string());
        return Ok(0);
    }
    out.line(&format!(
        "{:>4} {:<22} {:>8} {:<8} {:>6} {:>10} {:>6} VERSION",
        "ID", "ADDRESS", "PID", "ROLE", "TERM", "APPLIED", "LAG"
    ));
    for row in &rows {
        out.line(&row.to_line());
    }
    // The table already shows who does not answer.
    for row in rows.iter().filter(|row| row.contact.is_some_and(|contact| contact.answers)) {
        if let Some(problem) = &row.problem {
            complain(&format!("controller {}: {problem}", row.member.id));
        }
    }
    Ok(0)
}

fn fetch_rows() -> anyhow::Result<Vec<ControllerRow>> {
    let mut client = controller::connect()?;
    let members = client.show_members(&pb::ShowMembersRequest {})?.members;
    let contacts = client.show_contact(&pb::ShowContactRequest {}).ok();
    let dir = cluster::dir();
    let local_ids = folders::controllers(&dir);
    let last_log_index = members.iter().map(|member| member.last_log_index).max().unwrap_or(0);

    let mut rows = Vec::new();
    for mut member in members {
        // The leader knows only its own pid. Those of the other controllers on this machine are in their pid files.
        if member.pid == 0
            && local_ids.contains(&member.id)
            && let Some(pid) = Daemon::controller_of(&dir, member.id).pid()
        {
            member.pid = u32::try_from(pid.as_raw()).unwrap_or(0);
        }
        let lag = last_log_index.saturating_sub(member.applied_index);
        let contact =
            contacts.as_ref().map(|contacts| contacts.controllers.get(&member.id).copied().unwrap_or_default());
        let problem = contacts.as_ref().and_then(|contacts| contacts.problems.get(&member.id).cloned());
        rows.push(ControllerRow { member, lag, contact, problem });
    }
    Ok(rows)
}

fn replace(number: &str, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let new_number = controllers::replace(&dir, number)?;
    // An earlier `gpun up` has failed at the old controller, so the remaining daemons still have to be started.
    start::start(&dir, None, &gpun_proto::host_name(), true, &mut Out::default())?;
    out.line(&format!("controller {number} has left"));
    controllers::say_added(&dir, new_number, out);
    Ok(0)
}

fn rekey(out: &mut Out) -> anyhow::Result<u8> {
    controller::connect()?.rekey(&pb::RekeyRequest {})?;
    out.line(
        "The controllers have a new key. Make a new backup: restoring one with the old key would lock the machines \
         out.",
    );
    out.flush();
    let late = wait_for_new_key()?;
    if late.is_empty() {
        out.line("All machines now trust only the new key.");
    } else {
        out.line(&format!(
            "These machines still trust the old key until they reconnect or are upgraded: {}",
            late.join(", ")
        ));
    }
    Ok(0)
}

/// Waits until all machines have the new key, and returns the names of those that still lack it at the timeout.
fn wait_for_new_key() -> anyhow::Result<Vec<String>> {
    let started = Instant::now();
    loop {
        let mut client = controller::connect()?;
        let contacts = client.show_contact(&pb::ShowContactRequest {})?.nodes;
        let machines = client.show_members(&pb::ShowMembersRequest {})?.machines;
        let mut late: Vec<String> = machines.into_iter().map(|machine| machine.name).collect();
        late.retain(|name| contacts.get(name).is_none_or(|contact| !contact.has_key));
        if late.is_empty() || started.elapsed() > NEW_KEY_TIMEOUT {
            return Ok(late);
        }
        thread::sleep(daemon::POLL_INTERVAL * 10);
    }
}
