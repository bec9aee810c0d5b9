//! Shows what a long command is doing, in a single line on standard error.

use std::io::{IsTerminal, Write, stderr};

/// A status line that each update overwrites. It is only shown on a terminal, and is cleared when dropped.
pub(crate) struct Progress {
    is_enabled: bool,
}

impl Progress {
    /// Creates an empty status line.
    pub(crate) fn begin() -> Self {
        Self { is_enabled: stderr().is_terminal() }
    }

    /// Replaces the line with `text`.
    pub(crate) fn say(&self, text: &str) {
        if self.is_enabled {
            #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
            let _ = write!(stderr(), "\r\x1b[K{text}...");
        }
    }

    /// Clears the line.
    pub(crate) fn done(&self) {
        if self.is_enabled {
            #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
            let _ = write!(stderr(), "\r\x1b[K");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.done();
    }
}
