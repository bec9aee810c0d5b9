//! Messages for the user of a running job. The client of an allocation prints them, and a batch job's first node writes
//! them to the script's standard error.

use minicbor::{Decode, Encode};

use crate::{
    Refusal,
    job::{Job, JobState},
    node::{Node, signature},
};

/// The longest message, in bytes.
const TEXT_MAX: usize = 1024;
/// The most messages that a job keeps. Their readers take them within milliseconds, so the oldest is dropped.
const KEPT_MAX: usize = 16;

/// One line for a job's user.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JobMessage {
    /// The position among the attempt's messages, counted from 1. Readers use it to show each message once.
    #[n(0)]
    pub number: u32,
    #[n(1)]
    pub text: String,
}

impl Job {
    /// Refuses a message that nobody would read, or that is not one short line of text.
    pub(crate) fn check_message(&self, text: &str) -> Result<(), Refusal> {
        if self.state.is_final() {
            return Err(Refusal::AlreadyDone);
        }
        if self.state != JobState::Running {
            return Err(Refusal::NotRunning);
        }
        if !self.runs_script() {
            return Err(Refusal::NotHetLeader);
        }
        if text.len() > TEXT_MAX || text.contains(char::is_control) {
            let what = format!("a message with control characters or more than {TEXT_MAX} bytes");
            return Err(Refusal::Invalid { what });
        }
        Ok(())
    }

    pub(crate) fn add_message(&mut self, text: &str) {
        let number = self.messages.last().map_or(1, |message| message.number.saturating_add(1));
        if self.messages.len() >= KEPT_MAX {
            self.messages.remove(0);
        }
        self.messages.push(JobMessage { number, text: text.to_owned() });
    }

    /// Returns the lines that `node` must write to the standard error of the job's script.
    pub(crate) fn messages_on(&self, node: &Node) -> Vec<JobMessage> {
        let is_script_node = self.run.as_ref().is_some_and(|run| run.script_node() == Some(node.id));
        if self.messages.is_empty() || !is_script_node || !self.has_batch_script() {
            return Vec::new();
        }
        let signature = signature(&node.name, &node.inventory.host_name);
        let mut lines = self.messages.clone();
        for line in &mut lines {
            line.text = format!("{signature}: error: {}", line.text);
        }
        lines
    }
}
