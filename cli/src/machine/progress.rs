//! A line of progress on standard error.

use std::io::{IsTerminal, Write, stderr};

/// A line that is written over, on a terminal only.
pub struct Progress {
    on: bool,
}

impl Progress {
    /// Nothing yet.
    pub fn begin() -> Self {
        Self { on: stderr().is_terminal() }
    }

    /// What is done now.
    pub fn say(&self, text: &str) {
        if self.on {
            let _ = write!(stderr(), "\r\x1b[K{text}...");
        }
    }

    /// Clears the line.
    pub fn done(&self) {
        if self.on {
            let _ = write!(stderr(), "\r\x1b[K");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.done();
    }
}
