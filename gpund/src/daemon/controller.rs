//! Handles what the controller sends, and sends it the node's reports. The connection itself belongs to
//! [`crate::network::controller`].

use std::time::Duration;

use gpun_core::JobId;
use gpun_core::desired::Desired;
use gpun_host::log::Discard as _;
use gpun_node::agent::{Key, Warning};
use gpun_node::ledger::{Arrived, Notices};
use gpun_proto::pb::from_node::Message;
use gpun_proto::pb::{self, FromNode};
use tokio::time::Instant;

use super::{Daemon, NodeEvent, publish};
use crate::event::LinkEvent;
use crate::measure;
use crate::network::dashboard::Dashboard;
use crate::sys::probe;

/// The shortest time between two sends of reports. Reports that arise within it share a message.
const REPORT_INTERVAL: Duration = Duration::from_millis(2);

impl Daemon {
    pub(super) fn on_link_event(&mut self, event: LinkEvent) {
        let answered_ms = self.node.ledger.view.answered_ms;
        match event {
            LinkEvent::Up(link) => {
                self.link = Some(link);
                // Ends of steps that were sent on the last stream may have been lost with it.
                self.steps.nothing_taken();
                self.grace.forget_reports();
                self.stalls.reported.clear();
                self.reported_idle_gpus.clear();
                self.tell_node(NodeEvent::Linked);
                self.repeat_moves();
            }
            LinkEvent::Down => {
                if self.link.take().is_some() {
                    self.link_lost = Some(Instant::now());
                }
                self.tell_node(NodeEvent::Unlinked);
            }
            LinkEvent::Answered(sent_ms) => self.tell_node(NodeEvent::Answered(sent_ms)),
            LinkEvent::Taken(number) => self.tell_node(NodeEvent::Taken(number)),
            LinkEvent::Measure(number, job) => self.answer_measurement(number, job),
            LinkEvent::Asked(request) => self.answer_dashboard(request),
            LinkEvent::AskChunkNames(request) => self.answer_chunk_names(&request),
            LinkEvent::ChunkNames(answer) => self.on_chunk_names(&answer),
            LinkEvent::NeededLists(answer) => self.on_needed_lists(answer),
            LinkEvent::Deferred(jobs) => self.node.ledger.defer(&jobs),
            LinkEvent::Sync(desired, launches) => self.on_desired(desired, launches),
        }
        // Supervisors read the lease from this file, so it is written before any job is resumed.
        if self.node.ledger.view.answered_ms != answered_ms {
            self.disk.write_answered(self.node.ledger.view.answered_ms);
        }
    }

    fn on_desired(&mut self, mut desired: Desired, launches: Vec<pb::Launch>) {
        let as_of = desired.as_of;
        publish(&self.sync_agents, desired.porters.clone());
        let fetches = desired.fetches.clone();
        let arrivals = desired.arrivals.clone();
        // An order to give way must not overtake the latest input.
        self.check_input(|_| true);
        self.delay_returns(&mut desired);
        self.tell_node(NodeEvent::Sync(desired, launches.into_iter().map(to_arrived).collect()));
        if self.node.desired().is_none_or(|current| current.as_of != as_of) {
            tracing::warn!(as_of = as_of.0, "ignoring a document that is older than the last one applied");
            return;
        }
        self.update_fetches(&fetches);
        self.update_arrivals(&arrivals);
    }

    fn answer_dashboard(&self, request: pb::NodeAsk) {
        let Some(link) = self.link.clone() else { return };
        let dashboard = Dashboard {
            news: self.events(),
            shim: self.shim.clone(),
            cluster_dir: self.site.cluster_dir.clone(),
            node_dir: self.site.node_dir.clone(),
            apart: self.site.apart,
        };
        tokio::spawn(async move {
            let answer = dashboard.answer(request).await;
            link.send(FromNode { message: Some(Message::Answer(answer)) }).ignore_closed();
        });
    }

    /// Tells the controller which resources a job uses.
    fn answer_measurement(&self, number: u64, job: JobId) {
        let Some(link) = self.link.clone() else { return };
        let key = self.node.ledger.keys().into_iter().filter(|key| key.job == job && self.node.runs(*key)).max();
        let dir = key.map(|key| self.disk.job_dir(key));
        let cgroups = self.cgroups.clone();
        let measuring = self.measuring.clone();
        let gpus = self.site.gpus.clone();
        let answer = move || {
            let mut measured = pb::Measured { number, steps: Vec::new() };
            if let Some(dir) = dir
                && let Ok(spec) = dir.read_launch()
            {
                measured.steps = measure::with_gpus(&cgroups, &dir, &spec, &gpus);
            }
            // The controller asks again if the stream has closed.
            link.send(FromNode { message: Some(Message::Measured(measured)) }).ignore_closed();
        };
        tokio::spawn(async move { measuring.run(job, answer).await });
    }

    /// Sends the waiting reports. If it is too early for that, returns the time that is left.
    pub(super) fn send_reports(&mut self) -> Option<Duration> {
        if !self.node.has_message() {
            return None;
        }
        if let Some(sent) = self.reports_sent {
            let wait = REPORT_INTERVAL.saturating_sub(sent.elapsed());
            if !wait.is_zero() {
                return Some(wait);
            }
        }
        let link = self.link.as_ref()?;
        while let Some((number, reports)) = self.node.next_message() {
            let reports = reports.iter().map(gpun_proto::encode).collect();
            let message = Message::Reports(pb::Reports { number, reports, sent_ms: probe::now().0 });
            if link.send(FromNode { message: Some(message) }).is_err() {
                break;
            }
        }
        self.reports_sent = Some(Instant::now());
        None
    }
}

/// Extracts the fields of a launch that the node reads. The node hands the launch itself back unopened.
fn to_arrived(launch: pb::Launch) -> Arrived<Box<pb::Launch>> {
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
            over_budget: notices.over_budget,
            deadline: notices.deadline,
            taken_back: notices.taken_back,
            resumable: notices.resumable,
            broken_by_move: notices.broken_by_move,
        },
        launch: Box::new(launch),
    }
}
