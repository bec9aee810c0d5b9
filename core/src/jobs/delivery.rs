//! Keeps the signals and messages that a job has not received when it leaves its node.
//!
//! A node passes nothing on while it saves a job, and the controller may accept more until it learns of the end. The
//! report of that end therefore says how far the node got, and the next attempt begins with the rest.
//!
//! If the job goes back to an earlier checkpoint, only the messages from the time of the drain are repeated among those
//! that it had received.

use minicbor::{Decode, Encode};

use crate::{
    accounting::PreemptMode,
    job::{Job, SignalOrder, SignalScope},
};

const SIGTERM: i32 = 15;

/// The numbers of the last signal order and the last message that an attempt has received. 0 means none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Delivered {
    #[n(0)]
    pub signal: u32,
    #[n(1)]
    pub message: u32,
}

impl Job {
    /// Removes the signals that the next attempt must not get. Without a report of the node, that is all of them.
    pub(crate) fn drop_finished_signals(&mut self) {
        let last_delivered = self.delivered.map_or(u32::MAX, |delivered| delivered.signal);
        let had_grace_time = self.preempted.is_some_and(|preemption| preemption.mode != PreemptMode::Checkpoint);
        self.signals.retain(|order| order.number > last_delivered && !(had_grace_time && begins_grace_time(order)));
    }

    /// Leaves a new attempt with what the previous one has not received.
    pub(crate) fn carry_over_undelivered(&mut self) {
        let Some(delivered) = self.delivered.take() else {
            self.signals.clear();
            self.messages.clear();
            return;
        };
        // The client of an allocation reads the messages itself, wherever the job is.
        let has_script = self.has_batch_script();
        self.messages.retain(|message| has_script && message.number > delivered.message);
        if self.checkpoint.is_some() {
            return;
        }
        // The processes that the signals were meant for are gone, and new ones would have no handlers yet.
        let missed: Vec<String> = self.signals.drain(..).map(|order| order.signal.to_string()).collect();
        if has_script && !missed.is_empty() {
            let numbers = missed.join(", ");
            self.add_message(&format!("the job has started again, so these signals were not delivered: {numbers}"));
        }
    }
}

/// Returns whether an order is like the one with which a preemption warns the attempt that it ends.
fn begins_grace_time(order: &SignalOrder) -> bool {
    order.signal == SIGTERM && order.scope == SignalScope::Steps && order.step.is_none()
}
