//! Serves metrics for Prometheus, under the names that Slurm 25.11 uses for its own. Only the leader serves them.

mod certificates;
mod depot;
mod disks;
mod gpus;
mod page;

use std::{collections::BTreeMap, convert::Infallible, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use gpun_core::{
    State,
    job::{ArrayRole, Hold, Job, JobState},
    node::{Liveness, Node},
    partition::Partition,
    settings::PrivateData,
    stats::StatsView,
};
use gpun_host::log::Discard as _;
use gpun_proto::pb::DepotCopyState;
use gpun_raft_store::Store;
use hyper::{Request, Response, StatusCode, header::CONTENT_TYPE, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use self::page::MetricsPage;
use super::{health, members::is_reachable, service::Service};
use crate::{leader::volatile::VolatileState, log::app::StateMachine};

/// Most connections that are served at the same time.
const CONNECTIONS_MAX: usize = 16;
/// How long a connection may last.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a connection could not be accepted.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The figures that take too long to find for a scrape to wait for them.
#[derive(Clone, Default)]
struct Sampled {
    depot_bytes: Option<u64>,
    certificates: certificates::Expiries,
}

/// Serves metrics at `address` until the future is dropped.
pub(crate) async fn serve(address: SocketAddr, service: Arc<Service>, depot_socket: PathBuf) {
    let listener = crate::network::http::listen(address, "metrics").await;
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let sampled = watch::Sender::new(Sampled::default());
    // The sampling ends when this set is dropped.
    let mut tasks = JoinSet::new();
    tasks.spawn(depot::count_files(depot_socket.clone(), sampled.clone()));
    tasks.spawn(certificates::watch_expiries(service.clone(), sampled.clone()));
    loop {
        let Ok(permit) = connections.clone().acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        let store = service.store.clone();
        let volatile = service.volatile.clone();
        let depot_socket = depot_socket.clone();
        let sampled = sampled.subscribe();
        let answer = service_fn(move |request: Request<_>| {
            let store = store.clone();
            let volatile = volatile.clone();
            let depot_socket = depot_socket.clone();
            let sampled = sampled.borrow().clone();
            let path = request.uri().path().to_owned();
            async move {
                let shows_depot = matches!(path.as_str(), "/metrics" | "/metrics/depot");
                let depot = if shows_depot { health::depot_state(depot_socket).await } else { None };
                Ok::<_, Infallible>(answer(&path, &store, &volatile, depot.as_ref(), &sampled))
            }
        });
        tokio::spawn(async move {
            let connection =
                http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), answer);
            // The timeout keeps a client that does not read from holding its permit.
            timeout(CONNECTION_TIMEOUT, connection).await.log_err();
            drop(permit);
        });
    }
}

fn answer(
    path: &str,
    store: &Store<StateMachine>,
    volatile: &VolatileState,
    depot: Option<&DepotCopyState>,
    sampled: &Sampled,
) -> Response<String> {
    let view = store.view();
    let text = render_page(path, &view.view, volatile, store, depot, sampled);
    let status = if text.is_some() { StatusCode::OK } else { StatusCode::NOT_FOUND };
    let mut response = Response::new(text.unwrap_or_else(|| "Not found. The metrics are at /metrics.\n".to_owned()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static("text/plain; version=0.0.4"));
    response
}

/// Returns the page at `path`, if there is one. `/metrics` has all metrics except those by user and account.
fn render_page(
    path: &str,
    state: &State,
    volatile: &VolatileState,
    store: &Store<StateMachine>,
    depot: Option<&DepotCopyState>,
    sampled: &Sampled,
) -> Option<String> {
    let mut page = MetricsPage::default();
    let stats = &volatile.stats.view(state);
    match path {
        "/metrics" => {
            write_jobs(&mut page, state);
            write_nodes(&mut page, state);
            disks::write_disks(&mut page, state, volatile);
            gpus::write_gpus(&mut page, state, volatile);
            write_partitions(&mut page, state);
            write_scheduler(&mut page, stats);
            write_controllers(&mut page, store);
            depot::write_depot(&mut page, depot, sampled.depot_bytes);
            certificates::write_certificates(&mut page, &sampled.certificates);
        }
        "/metrics/jobs" => write_jobs(&mut page, state),
        "/metrics/nodes" => write_nodes(&mut page, state),
        "/metrics/gpus" => gpus::write_gpus(&mut page, state, volatile),
        "/metrics/partitions" => write_partitions(&mut page, state),
        "/metrics/scheduler" => write_scheduler(&mut page, stats),
        "/metrics/jobs-users-accts" => write_users(&mut page, state),
        "/metrics/controllers" => write_controllers(&mut page, store),
        "/metrics/depot" => depot::write_depot(&mut page, depot, sampled.depot_bytes),
        _ => return None,
    }
    Some(page.into_text())
}

/// Counts a group of jobs by state, and sums up their resources.
#[derive(Default, Clone, Copy)]
struct JobTotals {
    all: u64,
    pending: u64,
    running: u64,
    suspended: u64,
    completing: u64,
    completed: u64,
    cancelled: u64,
    failed: u64,
    timeout: u64,
    out_of_memory: u64,
    node_fail: u64,
    held: u64,
    cpus: u64,
    memory_mib: u64,
    nodes: u64,
    /// The most nodes that any job asks for which is pending and not held.
    nodes_wanted: u64,
}

impl JobTotals {
    fn add(&mut self, job: &Job) {
        let count = match job.state {
            JobState::Pending => &mut self.pending,
            JobState::Running => &mut self.running,
            JobState::Suspended => &mut self.suspended,
            JobState::Completed => &mut self.completed,
            JobState::Cancelled => &mut self.cancelled,
            JobState::Timeout => &mut self.timeout,
            JobState::OutOfMemory => &mut self.out_of_memory,
            JobState::NodeFail => &mut self.node_fail,
            _ => &mut self.failed,
        };
        let tasks = match &job.array {
            Some(ArrayRole::Waiting { tasks }) => tasks.len(),
            _ => 1,
        };
        *count += tasks;
        self.all += tasks;
        match (job.state, job.hold) {
            (JobState::Pending, Hold::None) => self.nodes_wanted = self.nodes_wanted.max(job.spec.nodes_min().into()),
            (JobState::Pending, _) => self.held += tasks,
            _ => {}
        }
        let Some(run) = &job.run else { return };
        if !job.holds_resources() {
            return;
        }
        if job.is_over() {
            self.completing += 1;
        }
        self.nodes += run.allocs.len() as u64;
        for alloc in &run.allocs {
            self.cpus += alloc.cpus.len();
            self.memory_mib += alloc.memory.0;
        }
    }
}

/// A metric that exists for all jobs and for those of each partition, user and account: the suffix of its name, its
/// help text and its value.
type JobMetric = (&'static str, &'static str, fn(&JobTotals) -> u64);

const JOB_METRICS: [JobMetric; 15] = [
    ("", "Jobs in the queue, counting each task of an array", |totals| totals.all),
    ("_pending", "Pending jobs", |totals| totals.pending),
    ("_hold", "Pending jobs that are held", |totals| totals.held),
    ("_running", "Running jobs", |totals| totals.running),
    ("_suspended", "Suspended jobs", |totals| totals.suspended),
    ("_completing", "Jobs that are being cleaned up", |totals| totals.completing),
    ("_completed", "Completed jobs that are still in the queue", |totals| totals.completed),
    ("_cancelled", "Cancelled jobs that are still in the queue", |totals| totals.cancelled),
    ("_failed", "Failed jobs that are still in the queue", |totals| totals.failed),
    ("_timeout", "Jobs that timed out and are still in the queue", |totals| totals.timeout),
    ("_outofmemory", "Jobs that ran out of memory and are still in the queue", |totals| totals.out_of_memory),
    ("_node_failed", "Jobs that lost a node and are still in the queue", |totals| totals.node_fail),
    ("_cpus_alloc", "CPUs allocated to jobs", |totals| totals.cpus),
    ("_memory_alloc", "Memory allocated to jobs, in MiB", |totals| totals.memory_mib),
    ("_nodes_alloc", "Nodes allocated to jobs, counted once for each job", |totals| totals.nodes),
];

fn write_jobs(page: &mut MetricsPage, state: &State) {
    let mut all = JobTotals::default();
    for job in state.jobs() {
        all.add(job);
    }
    for (suffix, help, value_of) in JOB_METRICS {
        page.gauge(&format!("slurm_jobs{suffix}"), help, value_of(&all));
    }
    let started = state.jobs().filter(|job| job.state != JobState::Pending && job.attempt.0 > 0).count();
    page.gauge("slurm_jobs_started", "Started jobs that are still in the queue", started);
    page.gauge(
        "gpunion_jobs_stranded",
        "Sealed jobs whose files no machine can deliver",
        state.stranded_jobs().count(),
    );
}

/// Each count of nodes: its name, its help text and the nodes that it counts.
const NODE_COUNTS: [(&str, &str, fn(&Node) -> bool); 7] = [
    ("slurm_nodes", "Nodes", |_| true),
    ("slurm_nodes_idle", "Nodes without jobs", |node| is_up(node) && cpus_taken(node) == 0),
    ("slurm_nodes_alloc", "Nodes with all CPUs allocated", |node| is_up(node) && cpus_idle(node) == 0),
    ("slurm_nodes_mixed", "Nodes with some CPUs allocated", |node| {
        is_up(node) && cpus_taken(node) > 0 && cpus_idle(node) > 0
    }),
    ("slurm_nodes_down", "Nodes out of service", |node| !is_up(node)),
    ("slurm_nodes_drain", "Nodes that take no new jobs", Node::is_drained),
    ("gpunion_nodes_with_owner", "Nodes that their owners have taken back", |node| node.inventory.taken_back.is_some()),
];

/// A metric of a node: its name, its help text and its value.
type NodeMetric = (&'static str, &'static str, fn(&Node) -> u64);

const NODE_METRICS: [NodeMetric; 9] = [
    ("slurm_node_cpus", "CPUs of the node", |node| node.inventory.cpus.into()),
    ("slurm_node_cpus_alloc", "CPUs allocated to jobs", cpus_taken),
    ("slurm_node_cpus_idle", "Idle CPUs", cpus_idle),
    ("slurm_node_memory_bytes", "Memory of the node", |node| node.inventory.memory.0 << 20),
    ("slurm_node_memory_alloc_bytes", "Memory allocated to jobs", |node| node.taken.memory.0 << 20),
    ("gpunion_node_gpus", "GPUs of the node", gpu_count),
    ("gpunion_node_gpus_alloc", "GPUs allocated to jobs", gpus_taken),
    ("gpunion_node_gpu_problem", "1 if the node could not find or use some GPUs at its start", |node| {
        node.inventory.gpu_problem.is_some().into()
    }),
    ("gpunion_node_out_of_service", "1 if the node is down or drained, other than by its owner", |node| {
        health::is_out_of_service(node).into()
    }),
];

/// These metrics are summed over the nodes of each partition.
const PARTITION_SUMS: [NodeMetric; 2] = [
    ("slurm_partition_nodes", "Nodes of the partition", |_| 1),
    ("slurm_partition_cpus", "CPUs of its nodes", |node| node.inventory.cpus.into()),
];

fn is_up(node: &Node) -> bool {
    node.liveness == Liveness::Up
}

fn cpus_taken(node: &Node) -> u64 {
    node.taken.cpus.len()
}

fn cpus_idle(node: &Node) -> u64 {
    u64::from(node.inventory.cpus).saturating_sub(cpus_taken(node))
}

fn gpu_count(node: &Node) -> u64 {
    node.inventory.gres.iter().filter(|gres| gres.name == "gpu").map(|gres| gres.count).sum::<u32>().into()
}

fn gpus_taken(node: &Node) -> u64 {
    node.taken.gres.iter().filter(|gres| gres.name == "gpu").map(|gres| gres.indexes.len()).sum()
}

/// Returns whether any of these kinds of data is private. Anybody who can connect reads the metrics, so those that
/// would show such data are left out.
fn is_private(state: &State, kinds: &[PrivateData]) -> bool {
    kinds.iter().any(|kind| state.settings().private_data.contains(kind))
}

fn write_nodes(page: &mut MetricsPage, state: &State) {
    if is_private(state, &[PrivateData::Nodes]) {
        return;
    }
    for (name, help, is_counted) in NODE_COUNTS {
        page.gauge(name, help, state.nodes().filter(|node| is_counted(node)).count());
    }
    for (name, help, value_of) in NODE_METRICS {
        page.gauges_by(name, help, "node", state.nodes().map(|node| (node.name.as_str(), value_of(node))));
    }
}

fn write_partitions(page: &mut MetricsPage, state: &State) {
    if is_private(state, &[PrivateData::Partitions]) {
        return;
    }
    let mut by_partition: BTreeMap<&str, JobTotals> =
        state.partitions().map(|partition| (partition.name.as_str(), JobTotals::default())).collect();
    for job in state.jobs() {
        // A job that has not been placed counts in the first of its partitions.
        let name = match &job.run {
            Some(run) => Some(run.partition.as_str()),
            None => state.partitions_of(job).next().map(|partition| partition.name.as_str()),
        };
        if let Some(totals) = name.and_then(|name| by_partition.get_mut(name)) {
            totals.add(job);
        }
    }
    write_job_metrics(page, "slurm_partition_jobs", &["partition"], &by_partition);
    let wanted = by_partition.iter().map(|(name, totals)| (*name, totals.nodes_wanted));
    let help = "Largest number of nodes requested by a pending job that is not held";
    page.gauges_by("slurm_partition_jobs_max_job_nodes_nohold", help, "partition", wanted);
    page.gauge("slurm_partitions", "Partitions", by_partition.len());
    for (name, help, value_of) in PARTITION_SUMS {
        let sums =
            state.partitions().map(|partition| (partition.name.as_str(), sum_over_nodes(state, partition, value_of)));
        page.gauges_by(name, help, "partition", sums);
    }
}

fn sum_over_nodes(state: &State, partition: &Partition, value_of: fn(&Node) -> u64) -> u64 {
    match partition.named_nodes() {
        Some(names) => names.iter().filter_map(|name| state.node_named(name)).map(|node| value_of(node)).sum(),
        None => state.nodes().map(|node| value_of(node)).sum(),
    }
}

fn write_users(page: &mut MetricsPage, state: &State) {
    if is_private(state, &[PrivateData::Accounts, PrivateData::Jobs, PrivateData::Usage, PrivateData::Users]) {
        return;
    }
    let mut by_user: BTreeMap<&str, JobTotals> = BTreeMap::new();
    let mut by_account: BTreeMap<&str, JobTotals> = BTreeMap::new();
    for job in state.jobs() {
        by_user.entry(&job.owner.user).or_default().add(job);
        if let Some(account) = &job.spec.account {
            by_account.entry(account).or_default().add(job);
        }
    }
    // `username` is Slurm's label. `user` is kept because released versions have it.
    write_job_metrics(page, "slurm_user_jobs", &["username", "user"], &by_user);
    write_job_metrics(page, "slurm_account_jobs", &["account"], &by_account);
}

/// Writes each of the [`JOB_METRICS`] for each group of jobs. All `labels` have the group's name as their value.
fn write_job_metrics(page: &mut MetricsPage, prefix: &str, labels: &[&str], by_group: &BTreeMap<&str, JobTotals>) {
    for (suffix, help, value_of) in JOB_METRICS {
        let lines = by_group.iter().map(|(group, totals)| {
            let labels = labels.iter().map(|label| (*label, (*group).to_owned())).collect();
            (labels, value_of(totals))
        });
        page.gauges_with_labels(&format!("{prefix}{suffix}"), help, lines);
    }
}

fn write_scheduler(page: &mut MetricsPage, stats: &StatsView) {
    let cycles = &stats.cycles;
    let mean_us = cycles.sum_us.checked_div(cycles.count).unwrap_or(0);
    let mean_depth = cycles.looked_at.checked_div(cycles.count).unwrap_or(0);
    page.gauge("slurm_sched_mean_cycle", "Duration of a plan, in microseconds", mean_us);
    // In each pair, the first name is Slurm's. The second is kept because released versions have it.
    for name in ["slurm_schedule_cycle_last", "slurm_sched_last_cycle"] {
        page.gauge(name, "Duration of the last plan, in microseconds", cycles.last_us);
    }
    for name in ["slurm_schedule_cycle_max", "slurm_sched_max_cycle"] {
        page.gauge(name, "Duration of the longest plan, in microseconds", cycles.max_us);
    }
    page.gauge("slurm_schedule_cycle_cnt", "Plans that were made", cycles.count);
    page.gauge("slurm_sched_mean_depth_cycle", "Jobs considered by a plan", mean_depth);
    page.gauge("slurm_schedule_queue_len", "Jobs that were pending at the last plan", cycles.queue);
    page.counter("gpunion_placements_refused_total", "Planned starts that the state has refused", cycles.refused);
    page.gauge("slurm_server_thread_cnt", "Calls that are being answered", stats.under_way);
    page.counter("slurm_sdiag_jobs_submitted", "Jobs that were accepted", stats.jobs.submitted);
    page.counter("slurm_sdiag_jobs_started", "Jobs that were started", stats.jobs.started);
    page.counter("slurm_sdiag_jobs_completed", "Jobs that completed successfully", stats.jobs.completed);
    page.counter("slurm_sdiag_jobs_canceled", "Jobs that were cancelled", stats.jobs.cancelled);
    page.counter("slurm_sdiag_jobs_failed", "Jobs that failed", stats.jobs.failed);
}

fn write_controllers(page: &mut MetricsPage, store: &Store<StateMachine>) {
    let status = store.status();
    let newest = status.last_log_index.unwrap_or(0);
    page.gauge("gpunion_controllers", "Controllers of the cluster", status.members.len());
    page.gauge("gpunion_controller_leader", "Number of the leading controller", status.node_id);
    page.counter("gpunion_controller_term", "Leader elections", status.role.term);
    page.counter("gpunion_controller_log_index", "Entries of the log", newest);
    let mut lags = Vec::new();
    let mut healthy = Vec::new();
    for controller in &status.members {
        let id = controller.member.node_id;
        let index = if id == status.node_id { status.applied_index } else { controller.matched_index };
        let labels = vec![("controller", id.to_string())];
        healthy.push((labels.clone(), u8::from(is_reachable(store, id) && store.impairment_of(id).is_none())));
        lags.push((labels, newest.saturating_sub(index.unwrap_or(0))));
    }
    page.gauges_with_labels("gpunion_controller_up", "1 if a controller answers and could lead", healthy);
    page.gauges_with_labels("gpunion_controller_lag", "Entries that a controller has not received yet", lags);
    page.gauge(
        "gpunion_controller_disk_full",
        "1 if the disk that holds the state is full",
        u8::from(status.disk_full),
    );
}
