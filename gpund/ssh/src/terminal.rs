//! Pseudo-terminals. Both of their sides are in the job, so they are saved with it.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use russh::Pty;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use rustix::termios::{self, InputModes, LocalModes, OptionalActions, SpecialCodeIndex, Termios, Winsize};
use tokio::io::Interest;
use tokio::net::unix::pipe;

/// The flags with which a terminal is opened. Without `NOCTTY` it could become the server's own, and Ctrl-C would end
/// the server.
const OPEN_FLAGS: OFlags = OFlags::NOCTTY.union(OFlags::CLOEXEC);

/// The master side of a pseudo-terminal.
pub(crate) struct Terminal {
    master: pipe::Receiver,
    /// A duplicate of `master`, for writing.
    writer: pipe::Sender,
    /// The path of the slave side, which programs use.
    pub path: PathBuf,
}

impl Terminal {
    /// Opens a terminal with those of the client's `modes` that are supported.
    pub(crate) fn open(modes: &[(Pty, u32)]) -> io::Result<Self> {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        unlockpt(&master)?;
        rustix::io::ioctl_fionbio(&master, true)?;
        let mut settings = termios::tcgetattr(&master)?;
        for &(mode, value) in modes {
            apply_mode(&mut settings, mode, value);
        }
        termios::tcsetattr(&master, OptionalActions::Now, &settings)?;
        let path = ptsname(&master, Vec::new())?.to_string_lossy().into_owned().into();
        let writer = pipe::Sender::from_owned_fd_unchecked(master.try_clone()?)?;
        Ok(Self { master: pipe::Receiver::from_owned_fd_unchecked(master)?, writer, path })
    }

    pub(crate) fn open_slave(&self) -> io::Result<OwnedFd> {
        Ok(rustix::fs::open(&self.path, OFlags::RDWR | OPEN_FLAGS, Mode::empty())?)
    }

    pub(crate) fn resize(&self, columns: u32, rows: u32) {
        let ws_col = u16::try_from(columns).unwrap_or(u16::MAX);
        let ws_row = u16::try_from(rows).unwrap_or(u16::MAX);
        #[expect(clippy::let_underscore_must_use, reason = "the terminal may have closed")]
        let _ = termios::tcsetwinsize(&self.master, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 });
    }

    /// Waits for output of the programs, and reads it. Fails once no program has the terminal open.
    pub(crate) async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let ready = self.master.ready(Interest::READABLE).await?;
            match self.master.try_read(buffer) {
                // After a hang-up `ready` returns at once for ever, so trying again would spin.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !ready.is_read_closed() => {}
                read => return read,
            }
        }
    }

    /// Reads output of the programs without waiting.
    pub(crate) fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        // tokio's `try_read` would miss output of which its reactor has not been notified yet.
        Ok(rustix::io::read(&self.master, buffer)?)
    }

    /// Writes input for the programs, as if it were typed.
    pub(crate) async fn write(&self, mut input: &[u8]) -> io::Result<()> {
        while !input.is_empty() {
            let ready = self.writer.ready(Interest::WRITABLE).await?;
            match self.writer.try_write(input) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !ready.is_write_closed() => {}
                written => input = &input[written?..],
            }
        }
        Ok(())
    }
}

fn apply_mode(settings: &mut Termios, mode: Pty, value: u32) {
    // For a special character, 255 means that it is disabled. Linux writes that as 0.
    let character = if value < 255 { value as u8 } else { 0 };
    let is_on = value != 0;
    match mode {
        Pty::VINTR => settings.special_codes[SpecialCodeIndex::VINTR] = character,
        Pty::VQUIT => settings.special_codes[SpecialCodeIndex::VQUIT] = character,
        Pty::VERASE => settings.special_codes[SpecialCodeIndex::VERASE] = character,
        Pty::VKILL => settings.special_codes[SpecialCodeIndex::VKILL] = character,
        Pty::VEOF => settings.special_codes[SpecialCodeIndex::VEOF] = character,
        Pty::VSUSP => settings.special_codes[SpecialCodeIndex::VSUSP] = character,
        Pty::IUTF8 => settings.input_modes.set(InputModes::IUTF8, is_on),
        Pty::IXON => settings.input_modes.set(InputModes::IXON, is_on),
        Pty::ECHO => settings.local_modes.set(LocalModes::ECHO, is_on),
        _ => {}
    }
}

/// Ends all lines with CR LF, so that they look right whatever mode a terminal is in.
pub(crate) fn with_crlf(text: &str) -> String {
    text.replace('\n', "\r\n")
}

/// Writes to every terminal of the job, including those of editors and notebooks. A terminal that is full is skipped.
pub(crate) fn write_to_all(text: &str) {
    let Ok(entries) = fs::read_dir("/dev/pts") else { return };
    let text = with_crlf(text);
    for entry in entries.flatten().filter(|entry| entry.file_name() != "ptmx") {
        if let Ok(terminal) =
            rustix::fs::open(entry.path(), OFlags::WRONLY | OFlags::NONBLOCK | OPEN_FLAGS, Mode::empty())
        {
            #[expect(clippy::let_underscore_must_use, reason = "the terminal may have closed")]
            let _ = rustix::io::write(terminal, text.as_bytes());
        }
    }
}
