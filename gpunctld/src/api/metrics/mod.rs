//! What Prometheus asks for, with the names that Slurm 25.11 gave its own metrics. Whoever leads serves them.

mod gpus;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fmt::{Display, Write as _},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use gpun_core::{
    State,
    job::{ArrayRole, Hold, Job, JobState},
    node::{Liveness, Node},
    stats::StatsView,
};
use gpun_raft_store::{Status, Store};
use hyper::{Request, Response, StatusCode, header::CONTENT_TYPE, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};

use crate::{leader::volatile::Volatile, log::app::App};

/// Who comes at the same time.
const VISITORS_MAX: usize = 16;
/// How long each may take.
const VISIT_WAIT: Duration = Duration::from_secs(10);
/// Between two tries to listen: the controller that led before may not have closed yet.
const LISTEN_RETRY: Duration = Duration::from_millis(500);

/// Answers at that address for as long as it lives.
pub async fn serve(address: SocketAddr, store: Store<App>, volatile: Arc<Volatile>) {
    let listener = crate::network::http::listen(address, "metrics").await;
    let visitors = Arc::new(Semaphore::new(VISITORS_MAX));
    loop {
        let Ok(place) = visitors.clone().acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            sleep(LISTEN_RETRY).await;
            continue;
        };
        let (store, volatile) = (store.clone(), volatile.clone());
        let answer = service_fn(move |request: Request<_>| {
            let answer = answer(&request, &store, &volatile);
            async move { Ok::<_, Infallible>(answer) }
        });
        tokio::spawn(async move {
            let visit = http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), answer);
            // Who does not read has no place here.
            let _ = timeout(VISIT_WAIT, visit).await;
            drop(place);
        });
    }
}

fn answer<B>(request: &Request<B>, store: &Store<App>, volatile: &Volatile) -> Response<String> {
    let view = store.view();
    let text = page(request.uri().path(), &view.view, volatile, &store.status());
    let status = if text.is_some() { StatusCode::OK } else { StatusCode::NOT_FOUND };
    let mut response = Response::new(text.unwrap_or_else(|| "There is /metrics.\n".to_owned()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static("text/plain; version=0.0.4"));
    response
}

/// A page of metrics; `/metrics` has all but those for each user.
fn page(path: &str, state: &State, volatile: &Volatile, status: &Status) -> Option<String> {
    let (mut page, stats) = (Page::default(), &volatile.stats.view(state));
    match path {
        "/metrics" => {
            jobs(&mut page, state);
            nodes(&mut page, state);
            gpus::all(&mut page, state, volatile);
            partitions(&mut page, state);
            scheduler(&mut page, stats);
            controllers(&mut page, status);
        }
        "/metrics/jobs" => jobs(&mut page, state),
        "/metrics/nodes" => nodes(&mut page, state),
        "/metrics/gpus" => gpus::all(&mut page, state, volatile),
        "/metrics/partitions" => partitions(&mut page, state),
        "/metrics/scheduler" => scheduler(&mut page, stats),
        "/metrics/jobs-users-accts" => users(&mut page, state),
        "/metrics/controllers" => controllers(&mut page, status),
        _ => return None,
    }
    Some(page.0)
}

/// Metrics as text.
#[derive(Default)]
struct Page(String);

impl Page {
    fn put(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.put(name, "gauge", help, value);
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.put(name, "counter", help, value);
    }

    /// One for each, told apart by a label.
    fn each<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        values: impl Iterator<Item = (&'a str, V)>,
    ) {
        self.labelled(name, help, values.map(|(of, value)| (vec![(label, of.to_owned())], value)));
    }

    /// One for each, told apart by several labels.
    fn labelled<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        values: impl Iterator<Item = (Vec<(&'a str, String)>, V)>,
    ) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} gauge");
        for (labels, value) in values {
            let quoted = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let labels: Vec<String> = labels.iter().map(|(label, of)| format!("{label}=\"{}\"", quoted(of))).collect();
            let _ = writeln!(self.0, "{name}{{{}}} {value}", labels.join(","));
        }
    }
}

/// What some jobs are and have.
#[derive(Default, Clone, Copy)]
struct Share {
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
    /// The most nodes that one job asks for which waits and is not held.
    nodes_wanted: u64,
}

impl Share {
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
        let Some(run) = job.run.as_ref().filter(|_| job.holds_resources()) else { return };
        self.completing += u64::from(job.is_over());
        self.nodes += run.allocs.len() as u64;
        for alloc in &run.allocs {
            self.cpus += alloc.cpus.len();
            self.memory_mib += alloc.memory.0;
        }
    }
}

/// What is said of all jobs, and of those of each partition, user and account: the end of its name, its help, and its value.
type Figure = (&'static str, &'static str, fn(&Share) -> u64);

const FIGURES: [Figure; 15] = [
    ("", "Jobs in the queue, each task of an array as one", |share| share.all),
    ("_pending", "Jobs that wait", |share| share.pending),
    ("_hold", "Jobs that wait because they are held", |share| share.held),
    ("_running", "Jobs that run", |share| share.running),
    ("_suspended", "Jobs that are suspended", |share| share.suspended),
    ("_completing", "Jobs that are being cleaned up", |share| share.completing),
    ("_completed", "Jobs that ended well, as long as they are in the queue", |share| share.completed),
    ("_cancelled", "Jobs that were cancelled, likewise", |share| share.cancelled),
    ("_failed", "Jobs that failed, likewise", |share| share.failed),
    ("_timeout", "Jobs that ran into their time limit, likewise", |share| share.timeout),
    ("_outofmemory", "Jobs that ran out of memory, likewise", |share| share.out_of_memory),
    ("_node_failed", "Jobs that lost a node, likewise", |share| share.node_fail),
    ("_cpus_alloc", "CPUs that jobs have", |share| share.cpus),
    ("_memory_alloc", "Memory that jobs have, in MiB", |share| share.memory_mib),
    ("_nodes_alloc", "Nodes that jobs have, counted for each job", |share| share.nodes),
];

fn jobs(page: &mut Page, state: &State) {
    let mut all = Share::default();
    state.jobs().for_each(|job| all.add(job));
    FIGURES.iter().for_each(|(name, help, of)| page.gauge(&format!("slurm_jobs{name}"), help, of(&all)));
    let started = state.jobs().filter(|job| job.state != JobState::Pending && job.attempt.0 > 0).count();
    page.gauge("slurm_jobs_started", "Jobs that were started, as long as they are in the queue", started);
}

fn nodes(page: &mut Page, state: &State) {
    let all: Vec<_> = state.nodes().collect();
    let is_up = |node: &Node| node.liveness == Liveness::Up;
    let taken = |node: &Node| node.taken.cpus.len();
    let count = |wanted: &dyn Fn(&Node) -> bool| all.iter().filter(|node| wanted(node)).count();
    page.gauge("slurm_nodes", "Nodes", all.len());
    page.gauge("slurm_nodes_idle", "Nodes without jobs", count(&|node| is_up(node) && taken(node) == 0));
    let full = |node: &Node| taken(node) >= u64::from(node.inventory.cpus);
    page.gauge("slurm_nodes_alloc", "Nodes of which jobs have all CPUs", count(&|node| is_up(node) && full(node)));
    let mixed = count(&|node| is_up(node) && taken(node) > 0 && !full(node));
    page.gauge("slurm_nodes_mixed", "Nodes of which jobs have some CPUs", mixed);
    page.gauge("slurm_nodes_down", "Nodes out of service", count(&|node| !is_up(node)));
    page.gauge("slurm_nodes_drain", "Nodes that take no new jobs", count(&|node| node.is_drained()));
    let with_owner = count(&|node| node.inventory.taken_back.is_some());
    page.gauge("gpunion_nodes_with_owner", "Nodes that their owners have taken back", with_owner);
    let mut each = |name: &str, help: &str, of: &dyn Fn(&Node) -> u64| {
        page.each(name, help, "node", all.iter().map(|node| (node.name.as_str(), of(node))));
    };
    each("slurm_node_cpus", "CPUs of the node", &|node| node.inventory.cpus.into());
    each("slurm_node_cpus_alloc", "CPUs that jobs have", &taken);
    each("slurm_node_cpus_idle", "CPUs that no job has", &|node| {
        u64::from(node.inventory.cpus).saturating_sub(taken(node))
    });
    each("slurm_node_memory_bytes", "Memory of the node", &|node| node.inventory.memory.0 << 20);
    each("slurm_node_memory_alloc_bytes", "Memory that jobs have", &|node| node.taken.memory.0 << 20);
    let gpus =
        |node: &Node| node.inventory.gres.iter().filter(|one| one.name == "gpu").map(|one| one.count).sum::<u32>();
    each("gpunion_node_gpus", "GPUs of the node", &|node| gpus(node).into());
    each("gpunion_node_gpus_alloc", "GPUs that jobs have", &|node| {
        let taken = node.taken.gres.iter().filter(|one| one.name == "gpu");
        taken.map(|one| one.indexes.len()).sum()
    });
}

fn partitions(page: &mut Page, state: &State) {
    let mut shares: BTreeMap<&str, Share> =
        state.partitions().map(|partition| (partition.name.as_str(), Share::default())).collect();
    for job in state.jobs() {
        let placed = job.run.as_ref().map(|run| run.partition.as_str());
        let first = || state.partitions_of(job).next().map(|partition| partition.name.as_str());
        if let Some(share) = placed.or_else(first).and_then(|name| shares.get_mut(name)) {
            share.add(job);
        }
    }
    table(page, "slurm_partition_jobs", &["partition"], &shares);
    let wanted = shares.iter().map(|(name, share)| (*name, share.nodes_wanted));
    let help = "The most nodes that a job asks for which waits and is not held";
    page.each("slurm_partition_jobs_max_job_nodes_nohold", help, "partition", wanted);
    page.gauge("slurm_partitions", "Partitions", shares.len());
    let mut each = |name: &str, help: &str, of: fn(&Node) -> u64| {
        let sums = state.partitions().map(|partition| {
            let sum: u64 = match partition.named_nodes() {
                Some(names) => names.iter().filter_map(|name| state.node_named(name)).map(|node| of(node)).sum(),
                None => state.nodes().map(|node| of(node)).sum(),
            };
            (partition.name.as_str(), sum)
        });
        page.each(name, help, "partition", sums);
    };
    each("slurm_partition_nodes", "Nodes of the partition", |_| 1);
    each("slurm_partition_cpus", "CPUs of its nodes", |node| node.inventory.cpus.into());
}

fn users(page: &mut Page, state: &State) {
    let mut by_user: BTreeMap<&str, Share> = BTreeMap::new();
    let mut by_account: BTreeMap<&str, Share> = BTreeMap::new();
    for job in state.jobs() {
        by_user.entry(&job.owner.user).or_default().add(job);
        if let Some(account) = &job.spec.account {
            by_account.entry(account).or_default().add(job);
        }
    }
    table(page, "slurm_user_jobs", &["username", "user"], &by_user);
    table(page, "slurm_account_jobs", &["account"], &by_account);
}

/// All `labels` have the same value.
fn table(page: &mut Page, prefix: &str, labels: &[&str], shares: &BTreeMap<&str, Share>) {
    for (what, help, of) in FIGURES {
        let labelled = |name: &str| labels.iter().map(|label| (*label, name.to_owned())).collect();
        page.labelled(&format!("{prefix}{what}"), help, shares.iter().map(|(name, share)| (labelled(name), of(share))));
    }
}

fn scheduler(page: &mut Page, stats: &StatsView) {
    let cycles = &stats.cycles;
    let mean = |sum: u64| sum.checked_div(cycles.count).unwrap_or(0);
    page.gauge("slurm_sched_mean_cycle", "What a plan takes, in microseconds", mean(cycles.sum_us));
    // Of each two names the first is Slurm's, and the second that of released versions.
    for name in ["slurm_schedule_cycle_last", "slurm_sched_last_cycle"] {
        page.gauge(name, "What the last plan took, in microseconds", cycles.last_us);
    }
    for name in ["slurm_schedule_cycle_max", "slurm_sched_max_cycle"] {
        page.gauge(name, "What the longest plan took, in microseconds", cycles.max_us);
    }
    page.gauge("slurm_schedule_cycle_cnt", "Plans that were made", cycles.count);
    page.gauge("slurm_sched_mean_depth_cycle", "Jobs that a plan looks at", mean(cycles.looked_at));
    page.gauge("slurm_schedule_queue_len", "Jobs that waited at the last plan", cycles.queue);
    page.gauge("slurm_server_thread_cnt", "Calls that are being answered", stats.under_way);
    page.counter("slurm_sdiag_jobs_submitted", "Jobs that were accepted", stats.jobs.submitted);
    page.counter("slurm_sdiag_jobs_started", "Jobs that were started", stats.jobs.started);
    page.counter("slurm_sdiag_jobs_completed", "Jobs that ended well", stats.jobs.completed);
    page.counter("slurm_sdiag_jobs_canceled", "Jobs that were cancelled", stats.jobs.cancelled);
    page.counter("slurm_sdiag_jobs_failed", "Jobs that failed", stats.jobs.failed);
}

fn controllers(page: &mut Page, status: &Status) {
    let newest = status.last_log_index.unwrap_or(0);
    page.gauge("gpunion_controllers", "Controllers of the cluster", status.members.len());
    page.gauge("gpunion_controller_leader", "The number of the one that leads", status.node_id);
    page.counter("gpunion_controller_term", "How often one was elected", status.role.term);
    page.counter("gpunion_controller_log_index", "Entries of the log", newest);
    let lag = status.members.iter().map(|one| {
        let has = if one.member.node_id == status.node_id { status.applied_index } else { one.matched_index };
        (one.member.node_id.to_string(), newest.saturating_sub(has.unwrap_or(0)))
    });
    let lag: Vec<_> = lag.collect();
    let values = lag.iter().map(|(number, lag)| (number.as_str(), *lag));
    page.each("gpunion_controller_lag", "Entries that a controller has yet to get", "controller", values);
    page.gauge("gpunion_controller_disk_full", "1 if the disk of the state is full", u8::from(status.disk_full));
}
