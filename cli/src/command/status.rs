//! `gpun status`: the cluster at a glance.

use anyhow::ensure;
use clap::Args;
use gpun_compat::text::{gres, memory, printable::printable};
use gpun_proto::{
    core::{
        MemoryMib,
        job::JobState,
        node::Liveness,
        view::{ClusterView, NodeView},
    },
    folders::JOINED_FILE,
    pb,
    quick::Quick,
};
use serde_json::{Value, json};

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        daemon::Daemon,
        eviction,
        lab::{LabStanding, NO_LAB},
        reach::{Reach, ReachProbe},
    },
    out::Out,
};

/// Show the controller, the nodes with their use, and how many jobs run and wait.
///
/// On a lent machine its owner first sees whose jobs run there, also without a network, and then what lending has earned.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun status --json", "for scripts"),
]))]
pub struct Options {
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Asks and prints.
///
/// # Errors
/// Nobody answers.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    // Whose machine this is wants to know who is here, also when the controller is out of reach.
    let guests = if args.json { String::new() } else { eviction::guests() };
    if !guests.is_empty() {
        out.text(&format!("{guests}\n"));
        out.flush();
        if cluster::dir().join(JOINED_FILE).exists() {
            let reach = ReachProbe::start().finish();
            ensure!(reach == Reach::Answers, "no controller can be reached, so only this machine is shown");
        }
    }
    let mut quick = controller::connect().inspect_err(|error| {
        controller::hint(error);
        if let Some(why) = Daemon::controller(&cluster::dir()).why_it_ended() {
            crate::out::hint(&format!("the last one ended: {why}"));
        }
    })?;
    let cluster = controller::show_cluster_and_history(&mut quick)?;
    let (nodes, now_ms) = controller::list_nodes(&mut quick, Vec::new())?;
    let jobs = controller::list_jobs(&mut quick, &pb::ListJobsRequest::default())?.jobs;
    let (mut running, mut pending, mut held) = (0u64, 0u64, 0u64);
    for view in &jobs {
        let job = &view.job;
        let count = match &job.array {
            Some(gpun_proto::core::job::ArrayRole::Waiting { tasks }) => tasks.len(),
            _ => 1,
        };
        match job.state {
            JobState::Pending if job.priority == 0 => held += count,
            JobState::Pending => pending += count,
            JobState::Running | JobState::Suspended => running += count,
            _ => {}
        }
    }
    if args.json {
        let list: Vec<Value> = nodes.iter().map(node_json).collect();
        let jobs = json!({ "running": running, "pending": pending, "held": held });
        let dir = cluster::dir();
        out.line(
            &json!({
                "dir": dir, "cluster": cluster.settings.cluster_name, "version": cluster.version, "host": cluster.host,
                "started_ms": cluster.started.0, "now_ms": now_ms, "jobs": jobs, "nodes": list,
                "history": { "bytes": cluster.history.bytes, "oldest_ms": cluster.history.oldest.map(|at| at.0) },
            })
            .to_string(),
        );
        return Ok(0);
    }
    out.text(&text(&cluster, &nodes, now_ms));
    if sees_all_jobs(&mut quick) {
        out.line(&format!("Jobs: {running} running, {pending} waiting, {held} held"));
    }
    if let Some(history) = history_text(&cluster) {
        out.line(&history);
    }
    for node in eviction::local_nodes() {
        let policy = eviction::in_force(&node).policy;
        if let Some(lab) = &policy.lab {
            if let Some(standing) = LabStanding::ask(&mut quick, lab) {
                out.line(&standing.sentence(lab));
            }
        } else if !policy.text.is_empty() {
            out.line(NO_LAB);
        }
    }
    Ok(0)
}

/// False on a lent machine. That sees only some jobs, and is known by being refused the accounts.
fn sees_all_jobs(quick: &mut Quick) -> bool {
    !cluster::dir().join(JOINED_FILE).exists() || controller::show_accounting(quick).is_ok()
}

/// How much is kept of ended jobs, and for how long.
fn history_text(cluster: &ClusterView) -> Option<String> {
    let age_s = cluster.now.0.saturating_sub(cluster.history.oldest?.0) / 1000;
    let kept = cluster
        .settings
        .history_days
        .map_or_else(|| "kept for ever".to_owned(), |days| format!("kept for {days} days"));
    let size = match cluster.history.bytes >> 20 {
        0 => "less than 1 MiB".to_owned(),
        mib => format!("{mib} MiB"),
    };
    Some(format!("History: {size} of ended jobs, the oldest {} ago, {kept}", gpun_compat::text::time::long(age_s)))
}

/// One word for how a node is.
fn condition(view: &NodeView) -> &'static str {
    match (view.node.liveness, view.node.is_drained(), view.jobs) {
        (Liveness::Down, ..) => "down",
        (Liveness::Unknown, ..) => "unknown",
        (_, true, 0) => "drained",
        (_, true, _) => "draining",
        (_, false, 0) => "idle",
        _ => "busy",
    }
}

fn text(cluster: &ClusterView, nodes: &[NodeView], now_ms: u64) -> String {
    let up_s = now_ms.saturating_sub(cluster.started.0) / 1000;
    let up = gpun_compat::text::time::long(up_s);
    let mut out = format!(
        "Cluster {}: controller {} on {}, up {up}\n\n{:<16} {:<9} {:>5} {:>11} {:>17}  {:<20} {}\n",
        cluster.settings.cluster_name,
        cluster.version,
        cluster.host,
        "NODE",
        "STATE",
        "JOBS",
        "CPUS",
        "MEMORY",
        "GRES",
        "REASON"
    );
    for view in nodes {
        let inventory = &view.node.inventory;
        let mib = |MemoryMib(mib): MemoryMib| memory::exact(mib);
        let reason = view.node.down.clone().or(view.node.drain_mark()).map(|mark| mark.reason).unwrap_or_default();
        let line = format!(
            "{:<16} {:<9} {:>5} {:>11} {:>17}  {:<20} {reason}",
            view.node.name,
            condition(view),
            view.jobs,
            format!("{}/{}", view.cpus_taken, inventory.cpus),
            format!("{}/{}", mib(view.memory_taken), mib(inventory.memory)),
            gres_text(view),
        );
        out.push_str(&printable(line.trim_end()));
        out.push('\n');
    }
    out.push('\n');
    out
}

/// Taken of all, each kind.
fn gres_text(view: &NodeView) -> String {
    let taken = |name: &str, kind: Option<&str>| {
        let same = view.gres_taken.iter().filter(|taken| taken.name == name && taken.kind.as_deref() == kind);
        same.map(|taken| taken.indexes.len()).sum::<u64>()
    };
    let each = view.node.inventory.gres.iter().map(|gres| {
        let kind = gres.kind.as_deref();
        let name = kind.map_or_else(|| gres.name.clone(), |kind| format!("{}:{kind}", gres.name));
        format!("{name} {}/{}", taken(&gres.name, kind), gres.count)
    });
    each.collect::<Vec<_>>().join(", ")
}

fn node_json(view: &NodeView) -> Value {
    let inventory = &view.node.inventory;
    let has: Vec<gres::Gres> = inventory
        .gres
        .iter()
        .map(|gres| gres::Gres {
            name: gres.name.clone(),
            kind: gres.kind.clone(),
            count: u64::from(gres.count),
            bare: false,
        })
        .collect();
    json!({
        "name": view.node.name, "state": condition(view), "jobs": view.jobs,
        "cpus": inventory.cpus, "cpus_taken": view.cpus_taken,
        "memory_mib": inventory.memory.0, "memory_taken_mib": view.memory_taken.0,
        "gres": gres::show(&has), "gres_text": gres_text(view),
        "drain_reason": view.node.drain.as_ref().map(|mark| &mark.reason),
        "down_reason": view.node.down.as_ref().map(|mark| &mark.reason),
        "last_contact_ms": view.last_contact.map(|at| at.0),
    })
}
