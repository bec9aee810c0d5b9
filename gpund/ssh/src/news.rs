//! Writes messages to the job's terminals: a greeting at login, warnings before the time limit, and the node's notices.

use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gpun_init::ssh_files::{self, JobStay};

use crate::{node_file, terminal};

/// How often the node's files are read.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The remaining times at which the terminals are warned, in seconds.
const WARNINGS_S: [u64; 2] = [600, 120];

/// The files with the node's notices: how the job came here or why it ends, and which processes could not be saved.
const NOTICE_FILES: [&str; 2] = ["notice", ssh_files::ENDED];

fn read_node_file(name: &str) -> String {
    fs::read_to_string(node_file(name)).unwrap_or_default()
}

fn read_stay() -> Option<JobStay> {
    JobStay::decode(&read_node_file(ssh_files::STAY))
}

/// Returns the text that a login shell begins with.
pub(crate) fn greeting() -> String {
    let mut text = match read_stay() {
        Some(JobStay { job, node, end: Some((_, local_end)) }) => {
            format!("Job {job} runs on {node} until {local_end}. For more time: gpun extend {job} 1h\n")
        }
        Some(JobStay { job, node, end: None }) => format!("Job {job} runs on {node}, without a time limit.\n"),
        None => String::new(),
    };
    text.extend(NOTICE_FILES.map(read_node_file));
    text
}

/// Remembers what the terminals have been told, so that each message is written once.
pub(crate) struct Announcer {
    /// The texts of [`NOTICE_FILES`] at the last poll.
    notices: [String; 2],
    /// The least of [`WARNINGS_S`] that had been reached at the last poll.
    reached_s: Option<u64>,
}

impl Default for Announcer {
    fn default() -> Self {
        // Notices from before the server's start are left to the greeting.
        Self { notices: NOTICE_FILES.map(read_node_file), reached_s: None }
    }
}

impl Announcer {
    /// Reads the node's files, and writes what is new to all terminals.
    pub(crate) fn poll(&mut self) {
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let text = self.advance(NOTICE_FILES.map(read_node_file), read_stay(), now_s);
        if !text.is_empty() {
            terminal::write_to_all(&format!("\n{text}"));
        }
    }

    /// Takes the current state, and returns the text that is new since the last call.
    fn advance(&mut self, notices: [String; 2], stay: Option<JobStay>, now_s: u64) -> String {
        let mut text = String::new();
        for (current, previous) in notices.iter().zip(&self.notices) {
            text.push_str(current.strip_prefix(previous.as_str()).unwrap_or(current));
        }
        self.notices = notices;
        // While the job moves between two nodes, its end is not known.
        if let Some(stay) = stay
            && let Some(warning) = self.time_warning(stay, now_s)
        {
            text.push_str(&warning);
        }
        text
    }

    /// Returns a warning if the remaining time has fallen to another of [`WARNINGS_S`]. An extension rearms them.
    fn time_warning(&mut self, stay: JobStay, now_s: u64) -> Option<String> {
        let reached_before_s = self.reached_s.take();
        let (end_s, local_end) = stay.end?;
        let left_s = end_s.saturating_sub(now_s);
        let reached_s = WARNINGS_S.into_iter().filter(|warning_s| left_s <= *warning_s).min()?;
        self.reached_s = Some(reached_s);
        if reached_before_s.is_some_and(|before_s| before_s <= reached_s) {
            return None;
        }
        let job = stay.job;
        let minutes = left_s.div_ceil(60);
        Some(format!("Job {job} ends in {minutes} min, at {local_end}. For more time: gpun extend {job} 1h\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_thing_is_told_once() {
        let mut announcer = Announcer { notices: ["old\n".to_owned(), String::new()], reached_s: None };
        let warning = |minutes| format!("Job 7 ends in {minutes} min, at 17:12. For more time: gpun extend 7 1h\n");
        // Each row has the notice, the list of ended processes, the job's end, the time, and the expected message.
        let rows = [
            ("old\n", "", Some(1000), 399, String::new()),
            ("old\n", "", Some(1000), 400, warning(10)),
            ("old\n", "a\n", Some(1000), 401, "a\n".to_owned()),
            ("new\n", "a\nb\n", Some(1000), 879, "new\nb\n".to_owned()),
            ("new\n", "a\nb\n", Some(1000), 881, warning(2)),
            ("new\n", "a\nb\n", Some(1000), 2000, String::new()),
            ("new\n", "a\nb\n", Some(5000), 2000, String::new()),
            ("new\n", "a\nb\n", Some(5000), 4990, warning(1)),
            ("new\n", "a\nb\n", None, 4991, String::new()),
        ];
        for (notice, ended, end_s, now_s, expected) in rows {
            let stay = JobStay { job: 7, node: "n1".to_owned(), end: end_s.map(|at_s| (at_s, "17:12".to_owned())) };
            assert_eq!(
                announcer.advance([notice, ended].map(str::to_owned), Some(stay), now_s),
                expected,
                "at {now_s}"
            );
        }
    }
}
