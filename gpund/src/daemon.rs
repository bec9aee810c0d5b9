//! The event loop: tells the node ([`gpun_node`]) what the controller, the supervisors and the clock say, and carries its acts
//! out.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gpun_core::checkpoint::EvictionNotice;
use gpun_core::command::JobEvent;
use gpun_core::job::Owner;
use gpun_core::layout::GPU;
use gpun_core::{JobId, TimeMs};
use gpun_node::agent::{Cause, Key, Stage, Warning};
use gpun_node::ledger::{self, Arrived, Notices, Record};
use gpun_node::phase::{ExitKind, Leaving, Phase, Running};
use gpun_node::{self, Act, Node, Now, shimlink};
use gpun_proto::pb::{self, FromNode, Guest, OwnerAnswer, from_node, owner_ask};
use nix::unistd::{SysconfVar, sysconf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch as watch_channel;
use tokio::sync::{Notify, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::checkpoint::vault::Vault;
use crate::container::helpers::{self, HelperLimits};
use crate::disk_use::DiskUse;
use crate::former_guests::FormerGuests;
use crate::gpu::monitor::Faults;
use crate::launch::attempts::Disk;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::launcher::Site;
use crate::network::controller::RegisteredTerms;
use crate::network::dashboard::Dashboard;
use crate::policy::sleep::SleepLock;
use crate::policy::{Lender, Offer};
use crate::porters::Porters;
use crate::sessions::Sessions;
use crate::shim::recover::{self, NodePlaces};
use crate::step::keeper::{Keeper, World};
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, clock, probe, processor, slot, tree};
use crate::watch::Watch;
use crate::{checkpoint, event, eviction, measure, notice};

pub use crate::event::Event;
#[doc(hidden)]
pub use crate::former::daemon::*;

/// Reports of what happens within this time go in one message.
const GATHER: Duration = Duration::from_millis(2);

/// The agent is asked at least this often: its clock also runs while the machine sleeps, the timer's does not.
const ASK_AT_LEAST: Duration = Duration::from_secs(30);

/// How long a controller counts as in reach after a stream's end. Each change of the owner's terms ends the stream.
const RECONNECT_WAIT: Duration = Duration::from_secs(5);

/// The node daemon: the shell around [`Node`].
pub struct Daemon {
    site: Site,
    cgroups: Cgroups,
    shim: PathBuf,
    disk: Disk,
    node: Node<Box<pb::Launch>>,
    orders: BTreeMap<Key, UnboundedSender<shimlink::ShimCommand>>,
    link: Option<UnboundedSender<FromNode>>,
    link_lost: Option<Instant>,
    registered: watch_channel::Sender<RegisteredTerms>,
    /// The version of reports that the controller reads.
    reads: u16,
    last_sent: Option<Instant>,
    news: UnboundedSender<Event>,
    clock_tick_ms: u64,
    steps: Keeper,
    sessions: Sessions,
    /// Held by who measures a job.
    measuring: Arc<Mutex<()>>,
    /// The owner's order, while the machine is not lent.
    owner: Option<eviction::EvictionOrder>,
    /// What of it the controller is to hear.
    taken_back: watch_channel::Sender<Option<EvictionNotice>>,
    lender: Lender,
    sleep_lock: SleepLock,
    former_guests: FormerGuests,
    disk_use: DiskUse,
    /// What of the owner's policy the controller is to hear.
    offer: watch_channel::Sender<Offer>,
    helper_limits: watch_channel::Sender<HelperLimits>,
    /// The users for whom a porter is to run.
    porters: watch_channel::Sender<Vec<Owner>>,
    job_ended: Arc<Notify>,
}

impl Daemon {
    /// A daemon that finds again what an earlier one left. Gives the channel of its events too.
    ///
    /// # Errors
    /// The node's folders can't be read.
    pub fn start(site: Site, shim: PathBuf, launches_max: usize) -> io::Result<(Self, UnboundedReceiver<Event>)> {
        let (news, events) = unbounded_channel();
        let disk = Disk::open(&site.node_dir)?;
        let (floor, found) = (disk.floor()?, disk.load()?);
        let started: Vec<Key> = found.iter().filter(|saved| saved.exit.is_none()).map(|saved| saved.key).collect();
        // Above all numbers of an earlier process, which cannot have sent a million messages a second.
        let first_message = probe::now().0.saturating_mul(1000);
        let ticks = sysconf(SysconfVar::CLK_TCK).ok().flatten().filter(|ticks| *ticks > 0).unwrap_or(100);
        let mut daemon = Self {
            lender: Lender::open(&site.node_dir, gpu_count(&site))?,
            sleep_lock: SleepLock::default(),
            former_guests: FormerGuests::default(),
            disk_use: DiskUse::default(),
            offer: watch_channel::Sender::default(),
            helper_limits: watch_channel::Sender::default(),
            site,
            cgroups: Cgroups::detect(&Linux)?,
            shim,
            disk,
            node: Node::new(launches_max, floor, found, first_message),
            orders: BTreeMap::new(),
            link: None,
            link_lost: None,
            registered: watch_channel::Sender::default(),
            reads: gpun_core::version::UNSAID,
            last_sent: None,
            news,
            clock_tick_ms: 1000 / ticks as u64,
            steps: Keeper::default(),
            sessions: Sessions::default(),
            measuring: Arc::default(),
            owner: None,
            taken_back: watch_channel::Sender::new(None),
            porters: watch_channel::Sender::default(),
            job_ended: Arc::default(),
        };
        daemon.node.ledger.processor = processor::found();
        daemon.node.ledger.view.answered_ms = daemon.disk.answered().unwrap_or_else(clock::boot_ms);
        let said = eviction::read(&daemon.site.node_dir)?;
        daemon.obey(said);
        daemon.sweep();
        let trash = daemon.disk.trash();
        // Apart from the agent: a job may have left more than can be removed soon.
        spawn_blocking(move || empty(&trash));
        for key in started {
            tracing::info!(job = %key, "found a job that was started");
            daemon.watch(key, None);
            let held = daemon.node.ledger.view.held.get(&key);
            if let Some((held, spec)) = held.zip(daemon.disk.job_dir(key).read_launch().ok()) {
                let came = daemon.node.ledger.entry(key).and_then(|entry| entry.started);
                daemon.lender.admit(&spec, &held.wish.gpus, came.unwrap_or_else(probe::now));
            }
        }
        daemon.look_at_policy();
        Ok((daemon, events))
    }

    /// Takes away what belongs to no attempt that is known. Failing, it is tried again at the next start.
    fn sweep(&self) {
        let places = NodePlaces { cgroup_parent: self.site.cgroup_parent(), runc_root: self.site.runc_root() };
        let keep = self.node.ledger.keys().into_iter().map(|key| format!("job_{key}")).collect();
        slot::release(|folder| folder.starts_with(&self.site.node_dir) && !folder.exists());
        match recover::sweep(&Linux, &places, &keep) {
            Ok(taken) => taken.iter().for_each(|what| tracing::warn!(what, "removed leftovers of an unknown job")),
            Err(error) => tracing::error!(%error, "what an earlier run left cannot be removed"),
        }
    }

    /// A sender of events for this daemon.
    pub fn events(&self) -> UnboundedSender<Event> {
        self.news.clone()
    }

    /// Returns what is notified when a job has ended, and may have left files in the [outbox](crate::outbox).
    pub fn job_ended(&self) -> Arc<Notify> {
        self.job_ended.clone()
    }

    /// Runs until it is asked to stop. Jobs are not touched by that.
    pub async fn run(mut self, mut events: UnboundedReceiver<Event>) {
        const TOGETHER: usize = 512;
        let mut batch = Vec::with_capacity(TOGETHER);
        // A machine that is apart runs nothing as a user of the cluster, whatever a controller says.
        if !self.site.apart {
            let socket = self.site.cluster_dir.join(gpun_proto::DEPOT_SOCKET);
            let porters = Porters { shim: self.shim.clone(), socket, node: self.site.node_name.clone() };
            tokio::spawn(porters.keep(self.porters.subscribe()));
        }
        let limits = self.helper_limits.subscribe();
        tokio::spawn(helpers::keep_limited(self.cgroups.clone(), self.site.cgroup_parent(), limits));
        loop {
            self.look_at_owner();
            let policy = self.look_at_policy();
            let asked = self.act();
            let sessions = self.look_at_sessions();
            let steps = self.look_at_steps();
            let sent = self.flush();
            let sleep_lock = self.update_sleep_lock();
            let wake = [policy, sleep_lock, asked, sessions, steps, sent]
                .into_iter()
                .flatten()
                .min()
                .unwrap_or(ASK_AT_LEAST)
                .min(ASK_AT_LEAST);
            tokio::select! {
                _ = events.recv_many(&mut batch, TOGETHER) => {}
                () = tokio::time::sleep(wake) => {}
            }
            for event in batch.drain(..) {
                match event {
                    Event::Stop => return,
                    Event::Link(news) => self.hear_controller(news),
                    Event::Job(key, news) => self.hear_job(key, news),
                    Event::Step(asked) => self.steps.ask(asked),
                    Event::Owner(asked) => self.hear_owner(asked),
                    Event::StepOver(key, step) => self.steps.over(key, step),
                }
            }
        }
    }

    /// What the controller is to hear of the machine's owner.
    pub fn taken_back(&self) -> watch_channel::Receiver<Option<EvictionNotice>> {
        self.taken_back.subscribe()
    }

    fn obey(&mut self, word: Option<eviction::EvictionOrder>) {
        self.node.ledger.view.leave = word.as_ref().and_then(|word| word.leave);
        self.node.ledger.view.leave_gpus = word.as_ref().map(|word| word.gpus.clone()).unwrap_or_default();
        self.owner = word;
    }

    /// What the controller is to hear of the owner's policy.
    pub fn offer(&self) -> watch_channel::Receiver<Offer> {
        self.offer.subscribe()
    }

    /// Returns where the link is to put what the controller has recorded.
    pub fn registered(&self) -> watch_channel::Sender<RegisteredTerms> {
        self.registered.clone()
    }

    /// True while a controller that is in reach still places jobs by the owner's former order or policy.
    fn is_registering(&self) -> bool {
        let is_in_reach = self.link.is_some() || self.link_lost.is_some_and(|lost| lost.elapsed() < RECONNECT_WAIT);
        let registered = self.registered.borrow();
        is_in_reach && (registered.taken_back != *self.taken_back.borrow() || registered.offer != *self.offer.borrow())
    }

    /// Obeys the policy, and has the controller told of it and of the owner's order.
    fn look_at_policy(&mut self) -> Option<Duration> {
        let again = self.lender.look(probe::now(), || self.site.gpus.used_by_others());
        self.node.ledger.view.sent_away.clone_from(self.lender.leaving());
        let taken_back = self.lender.notice(self.owner.as_ref().map(eviction::EvictionOrder::taken_back));
        self.taken_back.send_if_modified(|have| std::mem::replace(have, taken_back.clone()) != taken_back);
        self.offer.send_if_modified(|offer| self.lender.update(offer));
        let limits =
            HelperLimits::new(self.lender.cpu_cap(), self.lender.memory_cap(), &self.lender.memory_of_each_guest());
        self.helper_limits.send_if_modified(|have| std::mem::replace(have, limits) != limits);
        if self.lender.has_policy() {
            self.disk_use.update(&self.site.node_dir);
        }
        again
    }

    fn update_sleep_lock(&mut self) -> Option<Duration> {
        if self.lender.has_guests() {
            return self.sleep_lock.hold();
        }
        self.sleep_lock.release();
        None
    }

    fn hear_policy(&mut self, sent: &pb::OwnerPolicy, uid: u32) -> OwnerAnswer {
        let mut lender = match self.lender.under(&sent.policy, uid, probe::now()) {
            Ok(lender) => lender,
            Err(why) => return self.answer(why),
        };
        lender.look(probe::now(), || self.site.gpus.used_by_others());
        let mut answer = self.answer(String::new());
        lender.describe(&mut answer);
        if !sent.is_test {
            if let Err(error) = lender.keep() {
                return self.answer(format!("{} can't be written: {error}", self.site.node_dir.display()));
            }
            tracing::info!(uid, "the machine's owner sets a policy");
            self.lender = lender;
        }
        answer
    }

    fn hear_owner(&mut self, asked: event::OwnerRequest) {
        let gpus = gpu_count(&self.site);
        let mut refused = String::new();
        // An earlier event of this batch may have changed the order or the policy, and the answer must know that.
        self.look_at_policy();
        let word = match asked.ask {
            owner_ask::Ask::Look(_) => None,
            owner_ask::Ask::Policy(sent) => return drop(asked.answer.send(self.hear_policy(&sent, asked.uid))),
            owner_ask::Ask::Drain(drain) => {
                match eviction::EvictionOrder::new(drain, self.owner.as_ref(), gpus, asked.uid, probe::now()) {
                    Ok(word) => {
                        self.lender.count_broken(&word, self.owner.as_ref());
                        Some(Some(word))
                    }
                    Err(why) => {
                        refused = why;
                        None
                    }
                }
            }
            owner_ask::Ask::Resume(_) => {
                if let Err(error) = Faults::clear(&self.site.node_dir) {
                    tracing::error!(%error, "GPUs that have failed can't be offered again");
                }
                Some(None)
            }
            owner_ask::Ask::Shutdown(drain) => {
                tracing::info!(uid = asked.uid, "the machine shuts down; sending its jobs away");
                match eviction::EvictionOrder::new(drain, None, gpus, asked.uid, probe::now()) {
                    Ok(word) => self.obey(Some(word)),
                    Err(why) => refused = why,
                }
                None
            }
        };
        if let Some(word) = word {
            tracing::info!(uid = asked.uid, ?word, "the machine's owner speaks");
            match eviction::write(&self.site.node_dir, word.as_ref()) {
                Ok(()) => self.obey(word),
                // It would not be lent again by itself after a restart, so nobody shall rely on it.
                Err(error) => refused = format!("{} can't be written: {error}", self.site.node_dir.display()),
            }
        }
        // Whoever asked may have left.
        let _ = asked.answer.send(self.answer(refused));
    }

    fn answer(&self, refused: String) -> OwnerAnswer {
        let word = self.owner.as_ref();
        let guests = self
            .node
            .ledger
            .view
            .held
            .iter()
            .filter(|(_, held)| !matches!(held.stage, Stage::Ended { .. } | Stage::Ready));
        let mut answer = OwnerAnswer {
            refused,
            node: self.site.node_name.clone(),
            taken_ms: word.map_or(0, |word| word.since_ms),
            until_ms: word.and_then(|word| word.until_ms).unwrap_or(0),
            reason: word.map(|word| word.reason.clone()).unwrap_or_default(),
            guests: guests.filter_map(|(key, held)| self.guest(*key, &held.wish.gpus)).collect(),
            gpus: word.map(|word| word.gpus.iter().copied().collect()).unwrap_or_default(),
            is_registering: self.is_registering(),
            former_guests: self.former_guests.to_vec(),
            gpu_uuids: self.site.gpus.nvidia_uuids(),
            disk_bytes: self.disk_use.bytes,
            ..OwnerAnswer::default()
        };
        self.lender.describe(&mut answer);
        answer
    }

    fn guest(&self, key: Key, gpus: &BTreeSet<u32>) -> Option<Guest> {
        let spec = self.disk.job_dir(key).read_launch().ok()?;
        let started = self.node.ledger.entry(key).and_then(|entry| entry.started);
        let groups = self.cgroups.folders(&spec.cgroup());
        // The groups stay until the GPUs' driver has forgotten the job. The owner does not wait for that beyond the grace period.
        let is_late = self.owner.as_ref().is_some_and(|word| word.is_grace_over(probe::now()))
            && spec.gpus.is_some()
            && self.cgroups.processes(&Linux, &spec.cgroup()).is_empty();
        Some(Guest {
            job_id: key.job.0,
            attempt: key.attempt.0,
            uid: spec.user().0,
            user: spec.identity.user_name,
            since_ms: started.map_or(0, |at| at.0),
            cpus: spec.limits.cpu.map_or(0, |cpu| cpu.count),
            memory_mib: spec.limits.memory_mib.unwrap_or(0),
            devices: spec.limits.devices.iter().map(|path| path.display().to_string()).collect(),
            in_the_way: self.owner.as_ref().is_some_and(|word| word.gpus.is_empty() || !word.gpus.is_disjoint(gpus)),
            gone: started.is_some() && (!groups.iter().any(|group| group.exists()) || is_late),
            sent_away: false,
        })
    }

    /// Lends the machine again when the time is over for which its owner wanted it.
    fn look_at_owner(&mut self) {
        let until_ms = self.owner.as_ref().and_then(|word| word.until_ms);
        if until_ms.is_some_and(|until_ms| until_ms <= probe::now().0) {
            tracing::info!("the owner's time is over: the machine is lent again");
            if let Err(error) = eviction::write(&self.site.node_dir, None) {
                tracing::error!(%error, "owner.json can't be removed");
            }
            self.obey(None);
        }
    }

    /// Tells the node of an event and does what it wants.
    fn tell(&mut self, event: gpun_node::Event<Box<pb::Launch>>) {
        let acts = self.node.on(event, now());
        acts.into_iter().for_each(|act| self.carry_out(act));
    }

    fn hear_controller(&mut self, news: event::LinkEvent) {
        let answered_ms = self.node.ledger.view.answered_ms;
        match news {
            event::LinkEvent::Reads(version) => self.reads = version,
            event::LinkEvent::Up(out) => {
                self.link = Some(out);
                self.steps.nothing_taken();
                self.tell(gpun_node::Event::Linked);
            }
            event::LinkEvent::Down => {
                if self.link.take().is_some() {
                    self.link_lost = Some(Instant::now());
                }
                self.tell(gpun_node::Event::Unlinked);
            }
            event::LinkEvent::Answered(said_ms) => self.tell(gpun_node::Event::Answered(said_ms)),
            event::LinkEvent::Taken(number) => self.tell(gpun_node::Event::Taken(number)),
            event::LinkEvent::Measure(number, job) => self.measure(number, job),
            event::LinkEvent::Asked(asked) => self.answer_dashboard(asked),
            event::LinkEvent::Deferred(jobs) => self.node.ledger.defer(&jobs),
            event::LinkEvent::Sync(desired, launches) => {
                let as_of = desired.as_of;
                self.porters.send_if_modified(|have| std::mem::replace(have, desired.porters.clone()) != *have);
                self.tell(gpun_node::Event::Sync(desired, launches.into_iter().map(arrived).collect()));
                if self.node.desired().is_none_or(|have| have.as_of != as_of) {
                    tracing::warn!(as_of = as_of.0, "document is older than one that was obeyed; ignoring it");
                }
            }
        }
        // Before any job is resumed: its supervisor reads the lease there.
        if self.node.ledger.view.answered_ms != answered_ms {
            self.disk.write_answered(self.node.ledger.view.answered_ms);
        }
    }

    fn answer_dashboard(&self, asked: pb::NodeAsk) {
        let Some(link) = self.link.clone() else { return };
        let (cluster_dir, apart) = (self.site.cluster_dir.clone(), self.site.apart);
        let answer = Dashboard { news: self.events(), shim: self.shim.clone(), cluster_dir, apart }.answer(asked);
        tokio::spawn(
            async move { link.send(FromNode { message: Some(from_node::Message::Answer(answer.await)) }).is_ok() },
        );
    }

    /// Answers what a job uses. One job after the other is measured: whoever asks all the time takes one CPU at most.
    fn measure(&self, number: u64, job: JobId) {
        let Some(link) = self.link.clone() else { return };
        let key = self.node.ledger.keys().into_iter().filter(|key| key.job == job && self.node.runs(*key)).max();
        let dir = key.map(|key| self.disk.job_dir(key));
        let (cgroups, one_by_one, gpus) = (self.cgroups.clone(), self.measuring.clone(), self.site.gpus.clone());
        spawn_blocking(move || {
            let _turn = one_by_one.lock();
            let found = dir.and_then(|dir| Some(measure::with_gpus(&cgroups, &dir, &dir.read_launch().ok()?, &gpus)));
            let measured = pb::Measured { number, steps: found.unwrap_or_default() };
            // The controller asks again if the stream is gone.
            let _ = link.send(FromNode { message: Some(from_node::Message::Measured(measured)) });
        });
    }

    fn look_at_sessions(&mut self) -> Option<Duration> {
        let now = now();
        self.sessions.tell_ends(&self.node, (&self.disk, &self.site.node_name), now);
        let (readings, wake) = self.sessions.read(&self.node, (&self.disk, &self.cgroups), now.boot_ms);
        readings.into_iter().for_each(|(key, work)| self.tell(gpun_node::Event::Worked(key, work)));
        wake
    }

    fn look_at_steps(&mut self) -> Option<Duration> {
        let (node, disk) = (&self.node, &self.disk);
        let runs = |key: Key| node.runs(key);
        let dir = |key: Key| disk.job_dir(key);
        let world = World { runs: &runs, dir: &dir, shim: &self.shim, node: &self.site.node_name };
        let (reports, wake) = self.steps.look(node.desired(), &world, &self.news);
        for (key, step) in self.steps.take_broken() {
            let to = shimlink::Target::Step(step);
            self.carry_out(gpun_node::Act::Order(key, shimlink::ShimCommand::Signal { signal: libc::SIGKILL, to }));
        }
        if !reports.is_empty() {
            self.tell(gpun_node::Event::Reports(reports));
        }
        wake
    }

    fn hear_job(&mut self, key: Key, news: event::ShimEvent) {
        let event = match news {
            event::ShimEvent::Phase(Phase::Creating) => gpun_node::Event::Creating(key),
            event::ShimEvent::Phase(Phase::Running(running)) => {
                let since_ms = self.since_ms(&running);
                gpun_node::Event::Running { key, started: TimeMs(running.started_ms), since_ms }
            }
            event::ShimEvent::Phase(Phase::Ended(exit)) => {
                tracing::info!(job = %key, kind = ?exit.kind, code = exit.code, signal = exit.signal, reason = exit.reason, "ended");
                self.lender.dismiss(key);
                if let Some(held) = self.node.ledger.view.held.get(&key) {
                    self.former_guests.record(&exit, &held.done);
                }
                self.job_ended.notify_one();
                // The controller takes no step's end after its job's.
                self.steps.attempt_ended(key, &self.disk.job_dir(key));
                self.look_at_steps();
                gpun_node::Event::Ended(key, exit)
            }
            event::ShimEvent::Saved(saved) => {
                let started = self.node.ledger.entry(key).and_then(|entry| entry.started);
                let (started_ms, processor) = (started.map_or(0, |at| at.0), &self.node.ledger.processor);
                let Some(checkpoint) = ledger::checkpoint(&saved, started_ms, processor) else { return };
                gpun_node::Event::Kept(key, JobEvent::Saved(checkpoint))
            }
            event::ShimEvent::NotSaved(why) => {
                self.tell(gpun_node::Event::Kept(key, JobEvent::NotSaved { why }));
                gpun_node::Event::NotSaved(key)
            }
            event::ShimEvent::Paused(since_ms) => gpun_node::Event::Paused(key, since_ms),
            event::ShimEvent::Closed => {
                self.orders.remove(&key);
                gpun_node::Event::Closed(key)
            }
        };
        self.tell(event);
    }

    /// When the container's process 1 started, by the boot clock.
    fn since_ms(&self, running: &Running) -> u64 {
        let now_ms = clock::boot_ms();
        // 0: its supervisor could not tell, as it had ended already.
        let told = Some(running.init_start_ticks).filter(|ticks| *ticks > 0);
        told.map_or(now_ms, |ticks| ticks.saturating_mul(self.clock_tick_ms).min(now_ms))
    }

    /// Does all that is to be done now; gives how long until something else may be.
    fn act(&mut self) -> Option<Duration> {
        // An act may make the next one due, such as a launch that turns out to be impossible; each round does some.
        const ROUNDS_MAX: usize = 100;
        for _ in 0..ROUNDS_MAX {
            let now = now();
            let (acts, wake_ms) = self.node.turn(now);
            if acts.is_empty() {
                return wake_ms.map(|wake_ms| Duration::from_millis(wake_ms.saturating_sub(now.boot_ms).max(1)));
            }
            acts.into_iter().for_each(|act| self.carry_out(act));
        }
        tracing::error!(rounds = ROUNDS_MAX, "the agent still has work after the last round; pausing");
        Some(Duration::from_millis(100))
    }

    fn carry_out(&mut self, act: Act<Box<pb::Launch>>) {
        match act {
            Act::Launch(key, launch, record) => {
                if let Err((kind, reason)) = self.launch(key, &launch, &record) {
                    tracing::warn!(job = %key, reason, "not started");
                    self.tell(gpun_node::Event::NotLaunched(key, kind, reason));
                }
            }
            Act::Save(key, record) => {
                if let Err(error) = self.disk.write_record(key, &record) {
                    tracing::error!(job = %key, %error, "agent.json can't be written");
                }
            }
            Act::SaveEnd(key, exit, record) => {
                if let Err(error) = self.disk.write_end(key, &exit, &record) {
                    tracing::error!(job = %key, %error, "an attempt's end can't be written");
                }
            }
            Act::Order(key, order) => {
                let order = match order {
                    shimlink::ShimCommand::Notice { text } => {
                        shimlink::ShimCommand::Notice { text: notice::line(&text) }
                    }
                    other => other,
                };
                // A supervisor that is gone needs no orders: its end is on the way.
                if let Some(orders) = self.orders.get(&key) {
                    let _ = orders.send(order);
                }
            }
            Act::Forget(key, as_of) => self.forget(key, as_of),
        }
    }

    fn launch(&mut self, key: Key, launch: &pb::Launch, record: &Record) -> Result<(), (ExitKind, String)> {
        let spec = self.site.spec(launch).map_err(|error| (error.kind(), error.to_string()))?;
        let mut spec = LaunchSpec { kill_wait_s: u32::try_from(record.wish.kill_wait_s).unwrap_or(u32::MAX), ..spec };
        spec.moves.by_itself = record.wish.by_itself;
        self.lender.furnish(&mut spec, &launch.features);
        let on_node = |what: &'static str| {
            let node = self.site.node_name.clone();
            move |error: io::Error| {
                (ExitKind::NodeFailed, format!("the job's folder on node {node} can't be {what}: {error}"))
            }
        };
        JobDir::prepare(self.disk.job_dir(key).path(), &spec, &launch.script).map_err(on_node("made"))?;
        self.disk.write_record(key, record).map_err(on_node("written"))?;
        self.lender.admit(&spec, &record.wish.gpus, probe::now());
        self.watch(key, Some(self.shim.clone()));
        Ok(())
    }

    fn watch(&mut self, key: Key, start: Option<PathBuf>) {
        let (orders, receiver) = unbounded_channel();
        self.orders.insert(key, orders);
        let entry = self.node.ledger.entry(key);
        let oom_notice = entry.map(|entry| entry.notices.out_of_memory.clone()).unwrap_or_default();
        let watch = Watch { key, dir: self.disk.job_dir(key), start, oom_notice, news: self.news.clone() };
        tokio::spawn(watch.run(receiver));
    }

    fn forget(&mut self, key: Key, as_of: TimeMs) {
        self.lender.dismiss(key);
        if as_of > self.node.ledger.floor() {
            self.disk.write_floor(as_of);
        }
        let cause = self.node.ledger.view.held.get(&key).and_then(|held| held.done.cause);
        match self.disk.to_trash(key) {
            Ok(folder) => {
                self.tell(gpun_node::Event::Forgotten(key, as_of));
                if let Some(folder) = folder {
                    tokio::spawn(clean_up(key, folder, cause));
                }
            }
            Err(error) => {
                tracing::error!(job = %key, %error, "its folder can't be removed");
                self.tell(gpun_node::Event::NotForgotten(key));
            }
        }
    }

    /// Sends the reports that wait; gives how long until those that still do are due.
    fn flush(&mut self) -> Option<Duration> {
        if !self.node.has_message() {
            return None;
        }
        let since = self.last_sent.map(|sent| sent.elapsed());
        if let Some(wait) = since.and_then(|since| GATHER.checked_sub(since)).filter(|wait| !wait.is_zero()) {
            return Some(wait);
        }
        let link = self.link.as_ref()?;
        while let Some((number, mut reports)) = self.node.next_message() {
            reports.iter_mut().for_each(|report| report.lower_to(self.reads));
            let reports = reports.iter().map(gpun_proto::encode).collect();
            let message = from_node::Message::Reports(pb::Reports { number, reports, sent_ms: probe::now().0 });
            if link.send(FromNode { message: Some(message) }).is_err() {
                break;
            }
        }
        self.last_sent = Some(Instant::now());
        None
    }
}

fn gpu_count(site: &Site) -> u32 {
    site.gres.iter().filter(|gres| gres.name == GPU).fold(0, |sum: u32, gres| sum.saturating_add(gres.count))
}

/// What of a launch the node itself needs to know.
fn arrived(launch: pb::Launch) -> Arrived<Box<pb::Launch>> {
    let warn = launch.warn.as_ref();
    let notices = launch.notices.clone().unwrap_or_default();
    Arrived {
        key: Key::new(launch.job_id, launch.attempt),
        warning: warn.map(|warn| Warning { signal: warn.signal, before_s: warn.before_s, batch_only: warn.batch_only }),
        notices: Notices {
            cancelled: notices.cancelled,
            time_limit: notices.time_limit,
            out_of_memory: notices.out_of_memory,
            requeued: notices.requeued,
            node_fail: notices.node_fail,
            preempted: notices.preempted,
        },
        launch: Box::new(launch),
    }
}

/// Removes what earlier runs of the daemon left in the trash.
fn empty(trash: &Path) {
    match std::fs::read_dir(trash) {
        Ok(left) => left.flatten().for_each(|folder| remove(&folder.path())),
        Err(error) => tracing::warn!(path = %trash.display(), %error, "cannot read the trash"),
    }
}

/// Releases the checkpoints of a forgotten attempt, and removes its folder from the trash.
async fn clean_up(key: Key, folder: PathBuf, cause: Option<Cause>) {
    /// Each clean-up takes a thread and holds a job's environment, and all tasks of an array may end together.
    static TURNS: Semaphore = Semaphore::const_new(16);
    let _turn = TURNS.acquire().await;
    let _ = spawn_blocking(move || {
        give_back(key, &JobDir::new(&folder), cause);
        remove(&folder);
    })
    .await;
}

fn remove(folder: &Path) {
    if let Err(error) = tree::remove(folder) {
        tracing::warn!(path = %folder.display(), %error, "cannot remove a job's folder; the next start tries again");
    }
}

fn now() -> Now {
    Now { boot_ms: clock::boot_ms(), wall: probe::now() }
}

/// Gives back the checkpoints that an attempt knows, once its job has no more use for them: it has ended, or has two newer ones.
fn give_back(key: Key, dir: &JobDir, cause: Option<Cause>) {
    // Those of a sealed job are removed by its next node, and with the job.
    let (Ok(spec @ LaunchSpec { sealed: None, .. }), Ok(Some(exit))) = (dir.read_launch(), dir.read_exit()) else {
        return;
    };
    let of = |saved: Leaving| if let Leaving::Saved { manifest, .. } = saved { Some(manifest) } else { None };
    let (given, at) = (spec.resume_before.into_iter().chain(spec.resume), spec.resume_at);
    let mut old: Vec<String> = given.chain(checkpoint::kept(dir).into_iter().filter_map(of)).collect();
    let is_over = exit.kind == ExitKind::Exited && matches!(cause, None | Some(Cause::Cancelled | Cause::TimeLimit));
    let has_left = matches!(exit.leaving, Some(Leaving::Saved { .. }));
    if has_left {
        // It is the one before now.
        old.pop();
    }
    if old.is_empty() {
        return;
    }
    if has_left || (is_over && exit.leaving.is_none()) {
        let vault = Vault::open(&spec.means.vault);
        if let Err(error) = vault.and_then(|vault| old.iter().try_for_each(|manifest| vault.forget(manifest, at))) {
            tracing::warn!(job = %key, %error, "its old checkpoint can't be given back; it goes after a month");
        }
    }
}
