//! `gpun status` shows the controller, the nodes and the number of jobs.

use anyhow::ensure;
use clap::Args;
use gpun_compat::text::{gres, memory, printable::printable, time};
use gpun_depot::size;
use gpun_disk::{Account, Need};
use gpun_host::folders::JOINED_FILE;
use gpun_proto::{
    core::{
        job::{ArrayRole, JobState},
        node::Liveness,
        view::{ClusterView, JobView, NodeView},
    },
    pb,
    quick::{BlockingClient, CallError},
};
use serde_json::{Value, json};

use crate::{
    catalog::examples,
    cluster, controller, gpus,
    machine::{
        daemon::Daemon,
        depot_state, eviction, handover,
        lab::{LabStanding, NO_LAB},
        reach::{Reach, ReachProbe},
        settings,
    },
    out::Out,
};

/// Show the controller, the nodes with their use, and how many jobs run and wait.
///
/// On a lent machine, the owner first sees whose jobs are running there, even without a network, and then what lending
/// has earned.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun status --json", "for scripts"),
]))]
pub struct Options {
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// The numbers of jobs that have not ended. Each task of an array counts as a job.
#[derive(Default)]
struct JobCounts {
    /// This includes suspended jobs.
    running: u64,
    pending: u64,
    held: u64,
}

impl JobCounts {
    fn of(jobs: &[JobView]) -> Self {
        let mut counts = Self::default();
        for JobView { job, .. } in jobs {
            let tasks = match &job.array {
                Some(ArrayRole::Waiting { tasks }) => tasks.len(),
                _ => 1,
            };
            match job.state {
                // A job has priority 0 only while it is held.
                JobState::Pending if job.priority == 0 => counts.held += tasks,
                JobState::Pending => counts.pending += tasks,
                JobState::Running | JobState::Suspended => counts.running += tasks,
                _ => {}
            }
        }
        counts
    }
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    if !args.json {
        print_guests(out)?;
    }
    let mut client = controller::connect().inspect_err(explain_connection_error)?;
    let cluster = controller::show_cluster_and_history(&mut client)?;
    let (nodes, now_ms) = controller::list_nodes(&mut client, Vec::new())?;
    let jobs = controller::list_jobs(&mut client, &pb::ListJobsRequest::default())?.jobs;
    let counts = JobCounts::of(&jobs);
    let depot = depot_state::primary_state(&cluster::dir());
    let depot_disk = depot.as_ref().ok().and_then(|depot| depot.disk);
    let copy = depot.as_ref().ok().filter(|depot| !depot.location.is_empty());
    let store = depot.as_ref().ok().and_then(|depot| Some((depot.keeper, depot.store.as_ref()?)));
    let node_disk = node_disk();
    if args.json {
        let mut status = status_json(&cluster, &nodes, &counts, now_ms);
        status["depot"] = copy.map_or(Value::Null, depot_state::json);
        status["depot_store"] =
            store.map_or(Value::Null, |(controller, store)| depot_state::store_json(controller, store));
        status["depot_disk"] = depot_disk.map_or(Value::Null, depot_state::disk_json);
        status["node_disk"] =
            node_disk.map_or(Value::Null, |disk| json!({ "bytes": disk.size, "room_bytes": disk.room(Need::Leave) }));
        status["settings_problems"] = settings::problems(&mut client).into();
        status["drains"] = eviction::local_nodes().iter().map(drain_json).collect();
        out.line(&status.to_string());
        return Ok(0);
    }

    if let Some(text) = cluster.announcement() {
        out.line(&format!("From the operators: {}\n", printable(text)));
    }
    out.text(&format_overview(&cluster, &nodes, now_ms));
    let problems = client.show_contact(&pb::ShowContactRequest {}).unwrap_or_default().problems;
    for (id, problem) in std::collections::BTreeMap::from_iter(problems) {
        out.line(&format!("Controller {id}: {problem}"));
    }
    for problem in settings::problems(&mut client) {
        out.line(&format!("Settings: {problem}"));
    }
    for line in gpus::fault_lines(&nodes) {
        out.line(&line);
    }
    if sees_all_jobs(&mut client) {
        out.line(&format!("Jobs: {} running, {} waiting, {} held", counts.running, counts.pending, counts.held));
    }
    let waiting = client.show_members(&pb::ShowMembersRequest {}).unwrap_or_default().waiting_deliveries;
    if let stranded @ 1.. = waiting.iter().filter(|job| job.is_stranded).count() {
        out.line(&format!("Stranded jobs, whose files cannot come home: {stranded}; `gpun machines` lists them"));
    }
    if let Some(history) = format_history(&cluster) {
        out.line(&history);
    }
    // Other errors mean that the caller may not ask.
    if let Err(gpun_depot::error::DepotError::Unavailable(why)) = &depot {
        out.line(&format!("Depot: unavailable ({why}); sealed jobs and their results wait for it"));
    }
    if let Some((controller, store)) = store {
        let is_recalling = depot.as_ref().is_ok_and(|depot| depot.is_recalling);
        out.line(&format!("Depot: on controller {controller}; {}", depot_state::describe_store(store, is_recalling)));
    }
    if let Some(disk) = depot_disk {
        out.line(&depot_state::disk_line(disk));
    }
    if let Some(disk) = node_disk {
        out.line(&format!("This machine's disk: room for {} of {}", size(disk.room(Need::Leave)), size(disk.size)));
    }
    print_lab_standings(&mut client, out);
    Ok(0)
}

/// Returns the disk on which this machine's nodes keep their jobs, or `None` if it has no node.
fn node_disk() -> Option<Account> {
    let dir = cluster::dir();
    let names = cluster::local_nodes(&dir).ok()?;
    gpun_disk::account_of(&dir.join("nodes").join(names.first()?)).ok()
}

/// Shows this machine's owner whose jobs run here. This comes first, so that it works while no controller can be
/// reached; on a machine that has joined, the command then fails.
fn print_guests(out: &mut Out) -> anyhow::Result<()> {
    let guests = eviction::guests();
    if guests.is_empty() {
        return Ok(());
    }
    out.text(&format!("{guests}\n"));
    out.flush();
    if has_joined() {
        let reach = ReachProbe::start().finish();
        ensure!(reach == Reach::Answers, "cannot reach a controller, so only this machine is shown");
        let dir = cluster::dir();
        for node in cluster::local_nodes(&dir).unwrap_or_default() {
            if let Some(line) = handover::only_copy_line(&dir, node) {
                out.text(&format!("{line}\n\n"));
            }
        }
    }
    Ok(())
}

fn has_joined() -> bool {
    cluster::dir().join(JOINED_FILE).exists()
}

fn explain_connection_error(error: &CallError) {
    controller::hint(error);
    if let Some(reason) = Daemon::controller(&cluster::dir()).why_it_ended() {
        crate::out::hint(&format!("the last controller exited: {reason}"));
    }
}

/// Prints what lending has earned the lab of each local node, or a reminder if the node's policy names no lab.
fn print_lab_standings(client: &mut BlockingClient, out: &mut Out) {
    for node in eviction::local_nodes() {
        let policy = eviction::in_force(&node).policy;
        if let Some(lab) = &policy.lab {
            if let Some(standing) = LabStanding::ask(client, lab) {
                out.line(&standing.sentence(lab));
            }
        } else if !policy.text.is_empty()
            && !controller::show_cluster(client).is_ok_and(|view| view.settings.open_sign_in)
        {
            out.line(NO_LAB);
        }
    }
}

/// Returns false on a lent machine, which sees only some of the jobs. Such a machine is recognised by the controller's
/// refusal to show it the accounts.
fn sees_all_jobs(client: &mut BlockingClient) -> bool {
    !has_joined() || controller::show_accounting(client).is_ok()
}

/// Says how large the history of ended jobs is, and how long it is kept. Returns `None` if it is empty.
fn format_history(cluster: &ClusterView) -> Option<String> {
    let oldest = cluster.history.oldest?;
    let age = time::long(cluster.now.0.saturating_sub(oldest.0) / 1000);
    let retention = match cluster.settings.history_days {
        Some(days) => format!("kept for {days} days"),
        None => "kept indefinitely".to_owned(),
    };
    let size = match cluster.history.bytes >> 20 {
        0 => "less than 1 MiB".to_owned(),
        mib => format!("{mib} MiB"),
    };
    Some(format!("History: {size} of ended jobs, the oldest {age} ago, {retention}"))
}

fn node_state(view: &NodeView) -> &'static str {
    let has_jobs = view.jobs > 0;
    match view.node.liveness {
        Liveness::Down => "down",
        Liveness::Unknown => "unknown",
        _ if view.node.is_drained() && has_jobs => "draining",
        _ if view.node.is_drained() => "drained",
        _ if has_jobs => "busy",
        _ => "idle",
    }
}

/// Formats the line about the controller and the table of nodes.
fn format_overview(cluster: &ClusterView, nodes: &[NodeView], now_ms: u64) -> String {
    let uptime = time::long(now_ms.saturating_sub(cluster.started.0) / 1000);
    let name = &cluster.settings.cluster_name;
    let mut text = format!("Cluster {name}: controller {} on {}, up {uptime}\n\n", cluster.version, cluster.host);
    text.push_str(&format!(
        "{:<16} {:<9} {:>5} {:>11} {:>17}  {:<20} REASON\n",
        "NODE", "STATE", "JOBS", "CPUS", "MEMORY", "GRES"
    ));
    for view in nodes {
        text.push_str(&printable(format_node(view).trim_end()));
        text.push('\n');
    }
    text.push('\n');
    text
}

fn format_node(view: &NodeView) -> String {
    let node = &view.node;
    let state = if view.maint && node_state(view) == "idle" { "maint" } else { node_state(view) };
    let cpus = format!("{}/{}", view.cpus_taken, node.inventory.cpus);
    let memory = format!("{}/{}", memory::exact(view.memory_taken.0), memory::exact(node.inventory.memory.0));
    let gres = format_gres_usage(view);
    let reason = node.down.clone().or(node.drain_mark()).map(|mark| mark.reason).unwrap_or_default();
    format!("{:<16} {state:<9} {:>5} {cpus:>11} {memory:>17}  {gres:<20} {reason}", node.name, view.jobs)
}

/// Formats how many of each generic resource are in use, such as `gpu:a100 1/4`.
fn format_gres_usage(view: &NodeView) -> String {
    let mut parts = Vec::new();
    for gres in &view.node.inventory.gres {
        let allocations = view.gres_taken.iter().filter(|taken| taken.name == gres.name && taken.kind == gres.kind);
        let in_use: u64 = allocations.map(|taken| taken.indexes.len()).sum();
        parts.push(match &gres.kind {
            Some(kind) => format!("{}:{kind} {in_use}/{}", gres.name, gres.count),
            None => format!("{} {in_use}/{}", gres.name, gres.count),
        });
    }
    parts.join(", ")
}

fn status_json(cluster: &ClusterView, nodes: &[NodeView], counts: &JobCounts, now_ms: u64) -> Value {
    let nodes: Vec<Value> = nodes.iter().map(node_json).collect();
    json!({
        "dir": cluster::dir(),
        "cluster": cluster.settings.cluster_name,
        "version": cluster.version,
        "host": cluster.host,
        "announcement": cluster.announcement(),
        "started_ms": cluster.started.0,
        "now_ms": now_ms,
        "jobs": { "running": counts.running, "pending": counts.pending, "held": counts.held },
        "nodes": nodes,
        "history": { "bytes": cluster.history.bytes, "oldest_ms": cluster.history.oldest.map(|at| at.0) },
    })
}

/// Describes how long a drain of a node on this machine would take.
fn drain_json(answer: &pb::OwnerAnswer) -> Value {
    json!({
        "node": answer.node, "ms": answer.drain_ms, "is_limit": answer.is_drain_ms_a_limit,
        "vault_warning": Some(&answer.vault_warning).filter(|warning| !warning.is_empty()),
    })
}

fn node_json(view: &NodeView) -> Value {
    let inventory = &view.node.inventory;
    let resources: Vec<gres::Gres> = inventory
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
        "name": view.node.name, "state": node_state(view), "jobs": view.jobs,
        "cpus": inventory.cpus, "cpus_taken": view.cpus_taken,
        "memory_mib": inventory.memory.0, "memory_taken_mib": view.memory_taken.0,
        "gres": gres::show(&resources), "gres_text": format_gres_usage(view),
        "drain_reason": view.node.drain.as_ref().map(|mark| &mark.reason),
        "down_reason": view.node.down.as_ref().map(|mark| &mark.reason),
        "last_contact_ms": view.last_contact.map(|at| at.0),
    })
}
