//! Nodes that register, fall silent or are set down, and what becomes of their jobs.

use super::Applier;
use crate::{
    JobId, NodeId, Refusal, Shared,
    job::{EndCause, EndOrder},
    machine::is_name,
    node::{Inventory, Liveness, Node, NodeMark},
    run::{PartEvent, Run},
    settings::StayDown,
    step::StepPartEnd,
    version,
};

/// The reason of a node that was given up for its silence.
const NOT_RESPONDING: &str = "Not responding";

/// Returns whether a node that registers has to wait for an operator. A machine that joins again never does.
fn stays_down(node: &Node, rule: Option<StayDown>) -> bool {
    let Some(mark) = &node.down else { return false };
    if node.liveness != Liveness::Down || node.dismissed {
        return false;
    }
    match rule {
        None => false,
        Some(StayDown::Marked) => mark.reason != NOT_RESPONDING,
        Some(StayDown::All) => true,
    }
}

impl Applier<'_> {
    /// Adds a node or updates its inventory, and marks it as up unless the settings keep it down.
    pub(super) fn register_node(&mut self, name: String, mut inventory: Inventory) -> Result<NodeId, Refusal> {
        // The inventory is what the node claims. The role with which its machine was admitted overrules that.
        inventory.apart |= self.state.machines.is_apart(&name);
        inventory.lab.take_if(|lab| !is_name(lab));
        if let Some(disks) = &mut inventory.disks {
            disks.mounts.truncate(crate::local_folder::MOUNTS_MAX);
        }
        inventory.bound_processor();
        if name.is_empty() || inventory.cpus == 0 {
            return Err(Refusal::Invalid { what: "a node's name or number of CPUs".to_owned() });
        }
        let id = match self.state.derived.node_names.get(&name) {
            Some(id) => *id,
            None => self.add_node(name),
        };
        self.state.count_lab(self.state.node(id).and_then(|node| node.inventory.lab.clone()), -1);
        self.state.count_lab(inventory.lab.clone(), 1);
        let inventory_before = self.state.node(id).map(|node| node.inventory.clone());
        let mut is_lent_again = false;
        let stay_down = self.stay_down_rule(id);
        if let Some(node) = self.state.nodes.get_mut(&id) {
            let node = node.make_mut();
            is_lent_again = node.inventory.taken_back.is_some() && inventory.taken_back.is_none();
            node.complete_reboot(&inventory, NOT_RESPONDING);
            let returns = !stays_down(node, stay_down);
            node.register(inventory);
            node.dismissed = false;
            if self.version >= version::SHARES {
                node.watched_since.get_or_insert(self.now);
            }
            node.silent = false;
            if returns {
                if node.liveness != Liveness::Up {
                    node.since = self.now;
                }
                node.liveness = Liveness::Up;
                node.down = None;
            }
        }
        if let Some(before) = inventory_before {
            self.drain_if_renumbered(id, &before);
        }
        self.dirty.nodes.insert(id);
        self.open_node_to_all_users(id);
        if is_lent_again {
            self.call_jobs_home(id);
        }
        Ok(id)
    }

    /// Returns the rule by which a node stays down. A lent machine falls silent whenever its owner switches it off, so
    /// only an operator's mark keeps it down.
    fn stay_down_rule(&self, id: NodeId) -> Option<StayDown> {
        let is_lent = self.state.node(id).is_some_and(|node| self.state.machines.is_lent(&node.name));
        match self.state.settings.stay_down {
            Some(StayDown::All) if is_lent && self.version >= version::PROJECTS => Some(StayDown::Marked),
            rule => rule,
        }
    }

    /// Drains a node that now offers a running job's CPU or slice under another number, because a second job could get
    /// it.
    fn drain_if_renumbered(&mut self, id: NodeId, before: &Inventory) {
        let Some(node) = self.state.node(id) else { return };
        let runs = node.taken.jobs.iter().filter_map(|job| self.state.job(*job)?.run.as_ref());
        // A job from before the machine's boot no longer runs.
        let runs = runs.filter(|run| run.placed >= node.inventory.boot_time);
        let has_slices = runs.clone().flat_map(|run| &run.slices).any(|slice| slice.node == id);
        let is_recut = has_slices && node.inventory.shard_layout() != before.shard_layout();
        let is_renumbered =
            runs.flat_map(Run::held).any(|alloc| alloc.node == id && node.inventory.renumbers_any(before, &alloc.cpus));
        if (is_renumbered || is_recut) && node.drain.is_none() {
            let what = if is_renumbered { "CPUs" } else { "shards" };
            let reason = format!("its {what} changed while jobs ran; resume it when they have ended");
            let mark = NodeMark { reason, uid: 0, since: self.now };
            self.change_node(id, |node| node.drain = Some(mark));
        }
    }

    /// Creates the record of a new node, with an empty inventory.
    fn add_node(&mut self, name: String) -> NodeId {
        let id = NodeId(self.state.meta.next_node.0 + 1);
        self.state.meta.next_node = id;
        self.state.derived.node_names.insert(name.clone(), id);
        let node = Node {
            id,
            name,
            inventory: Shared::default(),
            liveness: Liveness::Unknown,
            down: None,
            drain: None,
            since: self.now,
            last_busy: None,
            silent: false,
            taken: Default::default(),
            comment: String::new(),
            extra: String::new(),
            failing: false,
            stated: None,
            available_features: None,
            dismissed: false,
            departures: Vec::new(),
            watched_since: None,
            cached: Vec::new(),
            expected_moves: Vec::new(),
            arrivals: Vec::new(),
            fetches: Vec::new(),
            reboot: None,
        };
        self.state.nodes.insert(id, Shared::new(node));
        id
    }

    /// Treats a node as lost, and returns how many jobs it had. They return to the queue if they may, and fail
    /// otherwise.
    ///
    /// `mark` is an operator's reason. `None` means that the node has fallen silent, which its jobs in place outlast.
    pub(super) fn lose_node(&mut self, id: NodeId, mut mark: Option<NodeMark>) -> Result<u32, Refusal> {
        let now = self.now;
        let node = self.state.nodes.get_mut(&id).ok_or(Refusal::UnknownNode)?.make_mut();
        let is_silent = mark.is_none();
        if is_silent {
            node.silent = true;
            // A node that was drained or set down does not leave without notice.
            if self.version >= version::SHARES && node.takes_jobs() {
                node.note_departure(now);
            }
            // A node that an operator set down keeps that reason when it also stops answering.
            if node.liveness == Liveness::Down {
                mark = node.down.take();
            }
        }
        node.liveness = Liveness::Down;
        node.since = now;
        node.down = Some(mark.unwrap_or_else(|| NodeMark { reason: NOT_RESPONDING.to_owned(), uid: 0, since: now }));
        let mut jobs = node.taken.jobs.clone();
        jobs.retain(|job| !(is_silent && self.state.outlasts_silence(*job)));
        self.dirty.nodes.insert(id);
        for &job in &jobs {
            if self.is_script_node(job, id) || (self.nodes_report_parts() && self.state.attempt_on(job, id).is_some()) {
                self.lose_part(job, id);
            } else {
                self.withdraw_node(job, id);
            }
        }
        Ok(jobs.len() as u32)
    }

    /// Sets a node down at an operator's request.
    ///
    /// A node that is in contact has to end its jobs and report that before their resources are free. Otherwise a job
    /// could run twice. It is given up if it falls silent ([`crate::Command::NodeLost`]) or is set down a second time.
    pub(super) fn set_down(&mut self, id: NodeId, mark: NodeMark) -> Result<(), Refusal> {
        let node = self.state.nodes.get_mut(&id).ok_or(Refusal::UnknownNode)?;
        if node.liveness != Liveness::Up {
            self.lose_node(id, Some(mark))?;
            return Ok(());
        }
        let node = node.make_mut();
        node.liveness = Liveness::Down;
        node.silent = false;
        node.since = self.now;
        node.down = Some(mark);
        let jobs = node.taken.jobs.clone();
        self.dirty.nodes.insert(id);
        for job in jobs {
            if self.is_script_node(job, id) {
                self.end_for_lost_node(job);
            } else {
                self.withdraw_node(job, id);
            }
        }
        Ok(())
    }

    /// Marks a job's part on `node` as lost. The other nodes still have to end their parts, unless the job continues
    /// without this node.
    fn lose_part(&mut self, id: JobId, node: NodeId) {
        let now = self.now;
        if !self.is_script_node(id, node) && self.survives_node_loss(id) {
            self.withdraw_node(id, node);
            return;
        }
        self.take_back_unconfirmed_result(id, node);
        let ends_all_parts = !self.nodes_report_parts();
        let awaits_components = self.awaits_other_components(id);
        self.change_job(id, |job| {
            if let Some(run) = &mut job.run {
                run.apply_event(node, PartEvent::Lost, now);
            }
            if job.end_order.is_none() {
                job.order_requeue_or_fail(now);
            }
            if ends_all_parts || !job.awaits_reports(awaits_components) {
                job.end_run(now);
            }
        });
    }

    /// Removes a node from a job that can continue without it. Any other job is ordered to end, and keeps the node
    /// until it has.
    fn withdraw_node(&mut self, id: JobId, node: NodeId) {
        if !self.survives_node_loss(id) {
            self.end_for_lost_node(id);
            return;
        }
        self.change_job(id, |job| {
            if let Some(run) = &mut job.run {
                run.remove_node(node);
            }
        });
        if self.version >= version::ALLOCATIONS {
            self.end_steps_on_node(id, node, StepPartEnd::LOST);
        }
    }

    /// Returns whether a job was submitted with `--no-kill`, has other nodes and is not being ended.
    fn survives_node_loss(&self, id: JobId) -> bool {
        let Some(job) = self.state.job(id) else { return false };
        if job.spec.no_kill != Some(true) {
            return false;
        }
        if !self.nodes_report_parts() {
            return true;
        }
        let has_other_nodes = job.run.iter().flat_map(Run::held).nth(1).is_some();
        job.end_order.is_none() && has_other_nodes
    }

    /// Orders the end of a job that has lost one of its nodes.
    fn end_for_lost_node(&mut self, id: JobId) {
        let now = self.now;
        // The whole of a heterogeneous job ends with one of its components.
        let id = self.state.job(id).and_then(|job| job.het).map_or(id, |het| het.leader);
        let nodes_report_parts = self.nodes_report_parts();
        self.change_job(id, |job| {
            if job.end_order.is_some() {
                return;
            }
            job.order_requeue_or_fail(now);
            if !nodes_report_parts {
                let requeues = !job.state.is_final();
                let cause = if requeues { EndCause::Requeue { hold: false } } else { EndCause::Cancelled { uid: 0 } };
                job.end_order = Some(EndOrder { cause, since: now });
            }
        });
    }
}
