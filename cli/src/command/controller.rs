//! `gpun controller`: the members of the consensus group, and copies of what they know.

use std::path::Path;

use anyhow::bail;
use clap::Args;
use gpun_proto::pb;
use serde_json::json;

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{backup, controllers, daemon::Daemon},
    out::Out,
};

/// List, add and remove controllers; back up and restore the cluster.
///
/// `list` shows which controller leads; LAG is the number of log entries that a member has yet to apply. `add` starts one
/// more on this machine, and `remove N` removes one. The cluster works while a majority runs: three controllers survive
/// the failure of one, five that of two.
///
/// `backup FILE` writes jobs, history, accounts, configuration and key into one file while the cluster runs. `restore
/// FILE` puts them into a folder without a cluster, and `gpun up` starts it.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun controller list --json", "for scripts"),
    ("gpun controller add && gpun controller add", "from one controller to three"),
    ("gpun controller backup /backup/gpunion.tar", "each night"),
]))]
pub struct Options {
    /// list, add, remove, backup or restore
    action: String,
    /// The controller's number for remove, the file for backup and restore
    #[arg(value_name = "N_OR_FILE")]
    operand: Option<String>,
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
    match (action.as_str(), &args.operand) {
        ("list", None) => {}
        ("add", None) => return controllers::add(out),
        ("remove", Some(number)) => return controllers::remove(number, out),
        ("backup", Some(file)) => return backup::save(Path::new(file), out),
        ("restore", Some(file)) => return backup::restore(Path::new(file), out),
        ("backup" | "restore", None) => bail!("`gpun controller {action}` needs a file's name"),
        ("remove", None) => {
            bail!("`gpun controller remove` needs a controller's number, as `gpun controller list` has it")
        }
        _ => bail!("there is no action `{action}`: write list, add, remove N, backup FILE or restore FILE"),
    }
    let mut members = controller::connect()?.show_members(&pb::ShowMembersRequest {})?.members;
    // The leader knows its own process only.
    for member in members.iter_mut().filter(|member| member.pid == 0) {
        let pid = Daemon::controller_of(&cluster::dir(), member.id).pid();
        member.pid = pid.and_then(|pid| u32::try_from(pid.as_raw()).ok()).unwrap_or(0);
    }
    let newest = members.iter().map(|member| member.last_log_index).max().unwrap_or(0);
    let lag = |member: &pb::Member| newest.saturating_sub(member.applied_index);
    if args.json {
        let list: Vec<_> = members
            .iter()
            .map(|m| {
                json!({
                    "id": m.id, "addr": m.address, "pid": m.pid, "leader": m.leader, "term": m.term,
                    "applied": m.applied_index, "lag": lag(m),
                })
            })
            .collect();
        out.line(&json!({ "controllers": list }).to_string());
        return Ok(0);
    }
    out.line(&format!(
        "{:>4} {:<22} {:>8} {:<8} {:>6} {:>10} {:>6}",
        "ID", "ADDRESS", "PID", "ROLE", "TERM", "APPLIED", "LAG"
    ));
    for m in &members {
        let role = if m.leader { "leader" } else { "follower" };
        let row = format!(
            "{:>4} {:<22} {:>8} {role:<8} {:>6} {:>10} {:>6}",
            m.id,
            m.address,
            if m.pid == 0 { "-".to_owned() } else { m.pid.to_string() },
            m.term,
            m.applied_index,
            lag(m)
        );
        out.line(&row);
    }
    Ok(0)
}
