//! The node daemon's event loop.
//!
//! [`Node`] decides what happens to each job, and does no I/O. [`Daemon`] tells it what the controller, the supervisors
//! and the clock report, and carries out the actions that it returns.
//!
//! A single task owns all of this state. Other tasks, such as the link to the controller or the watcher of a
//! supervisor, send it an [`Event`]. After each batch of events the loop runs all of its checks. Each check returns how
//! long it can wait, and the loop sleeps for the shortest of these times, or until the next event.
//!
//! | module | duty |
//! | --- | --- |
//! | `controller` | messages from and to the controller |
//! | `jobs` | the node's actions, and what supervisors report |
//! | `images` | images that are fetched before their jobs are placed |
//! | `departures`, `arrivals` | the work of both nodes ahead of a move |
//! | `owner` | requests of the machine's owner |
//! | `policy` | the owner's standing policy |
//! | `grace` | how long saving the jobs would take, and those for which that is too long |
//! | `vault_room` | whether the vault has room for the jobs' checkpoints |
//! | `idle_gpus` | jobs that leave their GPUs idle |
//! | `stalls` | jobs that wait for room on the disk, or for the depot |
//! | `stored_jobs` | the checkpoints of jobs that have left |
//! | `gpu_claims` | the GPUs for which the owner waits |
//! | `cache_cap` | the owner's cap on images and data that are here already |
//! | `sessions` | jobs in which people work |
//! | `pytorch` | jobs that train without `--checkpoint=training` |
//! | `upkeep` | the owner's programs that check and reboot the machine |
//! | `cleanup` | leftovers of attempts that are over |

mod arrivals;
mod cache_cap;
mod cleanup;
mod controller;
mod departures;
mod former_guests;
mod gpu_claims;
mod grace;
mod idle_gpus;
mod images;
mod jobs;
mod measuring;
mod owner;
mod policy;
mod pytorch;
mod sessions;
mod stalls;
mod stored_jobs;
mod upkeep;
mod vault_room;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use gpun_core::checkpoint::EvictionNotice;
use gpun_core::job::Owner;
use gpun_core::layout::GPU;
use gpun_node::agent::Key;
use gpun_node::{Node, Now};
use gpun_proto::pb::{self, FromNode};
use nix::unistd::{SysconfVar, sysconf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::checkpoint::saving::waiting_save;
use crate::checkpoint::vault::spool::SPOOLS_FOLDER;
use crate::claims::ClaimStore;
use crate::container::helpers::{self, HelperLimits};
use crate::desk::Desk;
use crate::disk_use::DiskUse;
use crate::launch::attempts::AttemptStore;
use crate::launcher::NodeSettings;
use crate::network::controller::RegisteredTerms;
use crate::policy::sleep::SleepLock;
use crate::policy::{Lender, Offer};
use crate::step::manager::StepManager;
use crate::sync_agents::SyncAgents;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, clock, probe, processor};
use former_guests::FormerGuests;
use sessions::Sessions;

pub use crate::event::Event;

/// The longest sleep of the loop. The agent's clock runs while the machine is suspended, but the timer's does not.
const SLEEP_MAX: Duration = Duration::from_secs(30);

/// The most events that are handled between two rounds of checks.
const BATCH_MAX: usize = 512;

type NodeEvent = gpun_node::Event<Box<pb::Launch>>;

/// The node daemon: the I/O around a [`Node`].
pub struct Daemon {
    site: NodeSettings,
    cgroups: Cgroups,
    /// The path of the `gpund-shim` program.
    shim: PathBuf,
    disk: AttemptStore,
    node: Node<Box<pb::Launch>>,
    events: UnboundedSender<Event>,

    /// The channel to each supervisor that has not closed its connection for good.
    supervisors: BTreeMap<Key, jobs::SupervisorLink>,
    /// The pid after which each attempt's processes are numbered.
    last_pids: BTreeMap<Key, u64>,
    /// The unit of a process's start time in `/proc`.
    clock_tick_ms: u64,
    steps: StepManager,
    /// Only a machine that is apart has this.
    desk: Option<Arc<Desk>>,
    sessions: Sessions,
    pytorch: pytorch::PyTorchWatch,
    measuring: Arc<measuring::MeasuringTurns>,
    job_ended: Arc<Notify>,

    /// The stream to the controller, while there is one.
    link: Option<UnboundedSender<FromNode>>,
    link_lost: Option<Instant>,
    registered: watch::Sender<RegisteredTerms>,
    reports_sent: Option<Instant>,
    stalls: stalls::Stalls,
    /// Whether each attempt's GPUs were idle at its last report on the current stream.
    reported_idle_gpus: BTreeMap<Key, bool>,
    /// The users for whom a sync agent must run.
    sync_agents: watch::Sender<Vec<Owner>>,
    fetches: images::RunningFetches,
    departures: departures::Departures,
    arrivals: arrivals::Arrivals,

    claims: ClaimStore,
    /// The notice that the link passes on to the controller, from the owner's claims and policy.
    taken_back: watch::Sender<Option<EvictionNotice>>,
    lender: Lender,
    /// The part of the owner's policy that the link passes on to the controller.
    offer: watch::Sender<Offer>,
    helper_limits: watch::Sender<HelperLimits>,
    sleep_lock: SleepLock,
    former_guests: FormerGuests,
    disk_use: DiskUse,
    cache_use: DiskUse,
    /// The free space of the vault's disk.
    vault_room: DiskUse,
    stored_jobs: stored_jobs::StoredJobs,
    cache_cap: cache_cap::CacheCap,
    upkeep: upkeep::Upkeep,
    grace: grace::GraceWatch,
    gpu_claims: gpu_claims::GpuClaims,
}

impl Daemon {
    /// Creates a daemon that takes over the jobs of an earlier one. Returns it with the receiver for [`Daemon::run`].
    pub fn start(
        site: NodeSettings,
        shim: PathBuf,
        launches_max: usize,
    ) -> io::Result<(Self, UnboundedReceiver<Event>)> {
        let (events, receiver) = unbounded_channel();
        let disk = AttemptStore::open(&site.node_dir)?;
        let floor = disk.floor()?;
        let mut found = disk.load()?;
        for saved in &mut found {
            saved.exit.take_if(|exit| waiting_save::unsent(&disk.job_dir(saved.key), exit).is_some());
        }
        let unfinished: Vec<Key> = found.iter().filter(|saved| saved.exit.is_none()).map(|saved| saved.key).collect();
        // This is above every number of an earlier process, which cannot have sent a million messages a second.
        let first_message = probe::now().0.saturating_mul(1000);
        let mut daemon = Self {
            lender: Lender::open(&site.node_dir, gpu_count(&site))?,
            claims: ClaimStore::open(&site.node_dir),
            desk: site.apart.then(|| Arc::new(Desk::new(&site.cluster_dir, &site.node_dir))),
            steps: if site.apart { StepManager::for_desk() } else { StepManager::default() },
            site,
            cgroups: Cgroups::detect(&Linux)?,
            shim,
            disk,
            node: Node::new(launches_max, floor, found, first_message),
            events,
            supervisors: BTreeMap::new(),
            last_pids: BTreeMap::new(),
            clock_tick_ms: clock_tick_ms(),
            sessions: Sessions::default(),
            pytorch: pytorch::PyTorchWatch::default(),
            measuring: Arc::default(),
            job_ended: Arc::default(),
            link: None,
            link_lost: None,
            registered: watch::Sender::default(),
            reports_sent: None,
            stalls: stalls::Stalls::default(),
            reported_idle_gpus: BTreeMap::new(),
            sync_agents: watch::Sender::default(),
            fetches: BTreeMap::new(),
            departures: departures::Departures::default(),
            arrivals: arrivals::Arrivals::default(),
            taken_back: watch::Sender::new(None),
            offer: watch::Sender::default(),
            helper_limits: watch::Sender::default(),
            sleep_lock: SleepLock::default(),
            former_guests: FormerGuests::default(),
            disk_use: DiskUse::default(),
            cache_use: DiskUse::default(),
            vault_room: DiskUse::default(),
            stored_jobs: stored_jobs::StoredJobs::default(),
            cache_cap: cache_cap::CacheCap::default(),
            upkeep: upkeep::Upkeep::default(),
            grace: grace::GraceWatch::new(),
            gpu_claims: gpu_claims::GpuClaims::default(),
        };
        daemon.node.ledger.processor = processor::features();
        // The lease continues from the stored time, because a restart of the daemon is not an answer from a controller.
        daemon.node.ledger.view.answered_ms = daemon.disk.answered().unwrap_or_else(clock::boot_ms);
        daemon.remove_leftovers();
        let trash = daemon.disk.trash();
        // The loop does not wait for this, because a job may have left very many files.
        spawn_blocking(move || cleanup::empty_trash(&trash));
        let spools = daemon.site.node_dir.join(SPOOLS_FOLDER);
        spawn_blocking(move || arrivals::remove_spools(&spools));
        for key in unfinished {
            daemon.adopt(key);
        }
        daemon.refresh_claims();
        daemon.apply_policy();
        Ok((daemon, receiver))
    }

    /// Returns a sender of events for this daemon.
    pub fn events(&self) -> UnboundedSender<Event> {
        self.events.clone()
    }

    /// Returns a handle that is notified when a job has ended, and may have left files in the [outbox](crate::outbox).
    pub fn job_ended(&self) -> Arc<Notify> {
        self.job_ended.clone()
    }

    /// Subscribes to the notice that tells the controller which resources the owner has taken back.
    pub fn taken_back(&self) -> watch::Receiver<Option<EvictionNotice>> {
        self.taken_back.subscribe()
    }

    /// Subscribes to the part of the owner's policy that the controller needs.
    pub fn offer(&self) -> watch::Receiver<Offer> {
        self.offer.subscribe()
    }

    /// Returns the sender through which the link reports the terms that the controller has recorded.
    pub fn registered(&self) -> watch::Sender<RegisteredTerms> {
        self.registered.clone()
    }

    /// Runs until [`Event::Stop`] arrives. Jobs continue to run after that.
    pub async fn run(mut self, mut events: UnboundedReceiver<Event>) {
        let mut batch = Vec::with_capacity(BATCH_MAX);
        self.spawn_background_tasks();
        loop {
            let sleep = self.run_checks();
            tokio::select! {
                _ = events.recv_many(&mut batch, BATCH_MAX) => {}
                () = tokio::time::sleep(sleep) => {}
            }
            for event in batch.drain(..) {
                match event {
                    Event::Stop => return,
                    Event::Link(event) => self.on_link_event(event),
                    Event::Job(key, event) => self.on_shim_event(key, event),
                    Event::Step(request) => self.steps.ask(request),
                    Event::Owner(request) => self.on_owner_request(request),
                    Event::StepOver(key, step) => self.steps.over(key, step),
                    Event::ImageFetched(job) => self.on_image_fetched(job),
                    Event::DiskExhausted(is_exhausted) => self.stalls.is_disk_exhausted = is_exhausted,
                    Event::DiskFull(key, eviction) => self.evict_for_disk(key, eviction),
                    Event::RunsPyTorch(key) => self.tell_node(NodeEvent::RunsPyTorch(key)),
                }
            }
        }
    }

    /// Opens the socket on which the accounts of a machine that is apart describe their jobs.
    pub fn serve_desk(&self, gate: &gpun_proto::admission::ConnectionLimiter) -> io::Result<()> {
        if let Some(desk) = &self.desk {
            tokio::spawn(desk.clone().serve(desk.listen()?, gate.clone()));
        }
        Ok(())
    }

    fn spawn_background_tasks(&self) {
        let socket = self.site.cluster_dir.join(gpun_proto::DEPOT_SOCKET);
        let sync_agents = SyncAgents { shim: self.shim.clone(), socket, node: self.site.node_name.clone() };
        tokio::spawn(sync_agents.keep_for(self.desk.clone(), self.sync_agents.subscribe()));
        let limits = self.helper_limits.subscribe();
        let cpu_numbers = self.site.cpu_numbers.clone();
        tokio::spawn(helpers::keep_limited(self.cgroups.clone(), self.site.cgroup_parent(), cpu_numbers, limits));
    }

    /// Does everything that is due, and returns how long the loop may sleep. Later checks use the results of earlier
    /// ones, so the order matters.
    fn run_checks(&mut self) -> Duration {
        let waits = [
            self.refresh_claims(),
            self.apply_policy(),
            self.check_departures(),
            self.pause_for_disk(),
            self.run_agent(),
            self.check_arrivals(),
            self.check_sessions(),
            self.check_pytorch(),
            self.check_grace(),
            self.check_steps(),
            self.report_stalls(),
            self.report_idle_gpus(),
            self.send_reports(),
            self.update_sleep_lock(),
            self.check_health(),
            self.check_stored_jobs(),
        ];
        self.reboot_if_ordered();
        waits.into_iter().flatten().fold(SLEEP_MAX, Duration::min)
    }

    /// Passes an event to the node, and carries out the actions that it returns.
    fn tell_node(&mut self, event: NodeEvent) {
        for action in self.node.on(event, now()) {
            self.carry_out(action);
        }
    }
}

fn gpu_count(site: &NodeSettings) -> u32 {
    site.gres.iter().filter(|gres| gres.name == GPU).map(|gres| gres.count).fold(0, u32::saturating_add)
}

fn clock_tick_ms() -> u64 {
    let ticks_per_second = match sysconf(SysconfVar::CLK_TCK) {
        Ok(Some(ticks)) if ticks > 0 => ticks as u64,
        _ => 100,
    };
    1000 / ticks_per_second
}

fn now() -> Now {
    Now { boot_ms: clock::boot_ms(), wall: probe::now() }
}

/// Stores a value in a watch channel, and wakes the receivers only if it differs from the last one.
fn publish<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let has_changed = *current != value;
        *current = value;
        has_changed
    });
}
