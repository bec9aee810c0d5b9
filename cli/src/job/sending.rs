//! Shows on a terminal how far an upload to the depot has come.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use gpun_compat::text::printable::printable;
use gpun_depot::size;

use crate::machine::progress::Progress;

/// The least time before the line appears, and between two of its updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);

/// The most characters of a folder's name. A line that wraps could not be overwritten.
const NAME_MAX_CHARS: usize = 16;

/// How much of a folder has been read or sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Amount {
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// The number of files that are done, and that of all. `None` if they are not counted.
    pub files: Option<(u64, u64)>,
}

/// A status line for uploads. It is cleared when dropped.
pub(super) struct SendingLine {
    is_quiet: bool,
    /// `None` until the line has appeared.
    line: Option<Progress>,
    updated: Instant,
    /// The stage and folder to which the rate refers, and when they began.
    subject: String,
    began: Instant,
}

impl SendingLine {
    pub(super) fn new(is_quiet: bool) -> Self {
        let now = Instant::now();
        Self { is_quiet, line: None, updated: now, subject: String::new(), began: now }
    }

    /// Shows at once that a folder is being listed.
    pub(super) fn listing(&mut self, folder: &Path) {
        self.say(&subject("listing", folder));
    }

    pub(super) fn update(&mut self, verb: &str, folder: &Path, amount: Amount) {
        let subject = subject(verb, folder);
        if subject != self.subject {
            self.subject = subject;
            self.began = Instant::now();
        }
        if self.updated.elapsed() >= UPDATE_INTERVAL {
            let text = format!("{}: {}", self.subject, describe(amount, self.began.elapsed()));
            self.say(&text);
        }
    }

    fn say(&mut self, text: &str) {
        if !self.is_quiet {
            self.line.get_or_insert_with(Progress::begin).say(text);
        }
        self.updated = Instant::now();
    }
}

fn subject(verb: &str, folder: &Path) -> String {
    let name: String = folder.file_name().unwrap_or_default().to_string_lossy().chars().take(NAME_MAX_CHARS).collect();
    format!("{verb} {}", printable(&name))
}

fn describe(amount: Amount, elapsed: Duration) -> String {
    let mut text = match amount.files {
        Some((done, total)) => format!("{done}/{total} files, "),
        None => String::new(),
    };
    text.push_str(&format!("{}/{}", size(amount.done_bytes), size(amount.total_bytes)));
    if elapsed >= UPDATE_INTERVAL {
        let bytes_per_s = amount.done_bytes as f64 / elapsed.as_secs_f64();
        text.push_str(&format!(", {}/s", size(bytes_per_s as u64)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_has_files_and_bytes_and_a_rate_once_there_is_one() {
        let amount = Amount { done_bytes: 100 << 20, total_bytes: 2 << 30, files: Some((5, 90)) };
        assert_eq!(describe(amount, Duration::from_secs(4)), "5/90 files, 100.0 MiB/2.0 GiB, 25.0 MiB/s");
        assert_eq!(describe(Amount { files: None, ..amount }, Duration::ZERO), "100.0 MiB/2.0 GiB");
    }
}
