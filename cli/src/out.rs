//! Writes to standard output and standard error without panicking. Standard output is buffered, and is silently
//! discarded once its reader has gone.

use std::io::{self, IsTerminal, Write};

use gpun_compat::text::printable::printable_lines;

/// The exit status after the reader of standard output has gone. A shell reports it for SIGPIPE.
pub(crate) const BROKEN_PIPE_STATUS: u8 = 141;
/// The buffer is written once it holds this many bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// A command's buffered standard output. Dropping it does not flush it, so call [`Out::finish`].
#[derive(Debug, Default)]
pub struct Out {
    buffer: Vec<u8>,
    is_reader_gone: bool,
}

impl Out {
    /// Returns an output that discards everything.
    pub(crate) fn sink() -> Self {
        Self { buffer: Vec::new(), is_reader_gone: true }
    }

    pub fn text(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    /// Appends `text` and a newline.
    pub fn line(&mut self, text: &str) {
        self.text(text);
        self.text("\n");
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        if !self.is_reader_gone {
            self.buffer.extend_from_slice(bytes);
            if self.buffer.len() >= BUFFER_BYTES {
                self.flush();
            }
        }
    }

    /// Appends a whole document that a user wrote, such as a script. A file or a pipe gets it unchanged, and a terminal
    /// gets it without control characters.
    ///
    /// Control characters would let one user forge output on another user's terminal.
    pub fn document(&mut self, bytes: &[u8]) {
        if io::stdout().is_terminal() {
            self.text(&printable_lines(&String::from_utf8_lossy(bytes)));
        } else {
            self.bytes(bytes);
        }
    }

    pub(crate) fn flush(&mut self) {
        let buffer = std::mem::take(&mut self.buffer);
        let mut stdout = io::stdout().lock();
        self.is_reader_gone |= stdout.write_all(&buffer).and_then(|()| stdout.flush()).is_err();
    }

    /// Returns whether a write has failed, after which there is no point in producing more output.
    pub(crate) fn is_gone(&self) -> bool {
        self.is_reader_gone
    }

    /// Flushes the buffer. Returns `status`, or [`BROKEN_PIPE_STATUS`] if a write has failed.
    pub(crate) fn finish(mut self, status: u8) -> u8 {
        if !self.buffer.is_empty() {
            self.flush();
        }
        if self.is_reader_gone { BROKEN_PIPE_STATUS } else { status }
    }
}

/// Prints `text` and a newline to standard error, without control characters. A failure to write is ignored.
pub(crate) fn complain(text: &str) {
    #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
    let _ = io::stderr().write_all(format!("{}\n", printable_lines(text)).as_bytes());
}

/// Prints a line that explains what Slurm's own message does not. It is meant for people, so it is only printed to a
/// terminal.
pub(crate) fn hint(text: &str) {
    if io::stderr().is_terminal() {
        complain(&format!("hint: {text}"));
    }
}
