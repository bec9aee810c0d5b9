//! What the job's terminals are told: at a login, before the end of its time, and when the node has something to say.

use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gpun_init::door::{self, Stay};

use crate::{of_node, terminal};

/// How often the node's files are read.
pub const LOOK_EVERY: Duration = Duration::from_secs(1);

/// So many seconds before the end the terminals are warned.
const WARNINGS_S: [u64; 2] = [600, 120];

/// The node's lines: how the job came here or why it ends, and which processes could not be saved.
const NOTICES: [&str; 2] = ["notice", door::ENDED];

fn read(name: &str) -> String {
    fs::read_to_string(of_node(name)).unwrap_or_default()
}

/// What a login shell begins with.
pub fn greeting() -> String {
    let stay = Stay::decode(&read(door::STAY)).map(|Stay { job, node, end }| match end {
        Some((_, shown)) => format!("Job {job} runs on {node} until {shown}. For more time: gpun extend {job} 1h\n"),
        None => format!("Job {job} runs on {node}, without a time limit.\n"),
    });
    stay.into_iter().chain(NOTICES.map(read)).collect()
}

/// What was told.
pub struct Watch {
    notices: [String; 2],
    /// The least of [`WARNINGS_S`] that was passed at the last look.
    passed_s: Option<u64>,
}

impl Default for Watch {
    fn default() -> Self {
        Self { notices: NOTICES.map(read), passed_s: None }
    }
}

impl Watch {
    /// Writes what is new to all terminals.
    pub fn look(&mut self) {
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let text = self.next(NOTICES.map(read), Stay::decode(&read(door::STAY)), now_s);
        if !text.is_empty() {
            terminal::write_to_all(&format!("\n{text}"));
        }
    }

    fn next(&mut self, notices: [String; 2], stay: Option<Stay>, now_s: u64) -> String {
        let new =
            notices.iter().zip(&self.notices).map(|(now, before)| now.strip_prefix(before.as_str()).unwrap_or(now));
        let mut text: String = new.collect();
        self.notices = notices;
        // Between two nodes nothing is known.
        let Some(Stay { job, end, .. }) = stay else { return text };
        let left = end.map(|(at_s, shown)| (at_s.saturating_sub(now_s), shown));
        let passed_s = left.as_ref().and_then(|(left_s, _)| WARNINGS_S.into_iter().filter(|at_s| left_s <= at_s).min());
        let before_s = std::mem::replace(&mut self.passed_s, passed_s);
        if let Some((left_s, shown)) = left.filter(|_| passed_s.unwrap_or(u64::MAX) < before_s.unwrap_or(u64::MAX)) {
            let minutes = left_s.div_ceil(60);
            text += &format!("Job {job} ends in {minutes} min, at {shown}. For more time: gpun extend {job} 1h\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_thing_is_told_once() {
        let mut watch = Watch { notices: ["old\n".to_owned(), String::new()], passed_s: None };
        let warning = |minutes| format!("Job 7 ends in {minutes} min, at 17:12. For more time: gpun extend 7 1h\n");
        // The notice, the ended processes, the end, the time; what is told.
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
        for (notice, ended, end_s, now_s, right) in rows {
            let stay = Stay { job: 7, node: "n1".to_owned(), end: end_s.map(|at_s| (at_s, "17:12".to_owned())) };
            assert_eq!(watch.next([notice, ended].map(str::to_owned), Some(stay), now_s), right, "at {now_s}");
        }
    }
}
