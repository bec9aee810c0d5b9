//! Terminals. Both of their sides are in the job, so they are saved with it.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use russh::Pty;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use rustix::termios::{self, InputModes, LocalModes, OptionalActions, SpecialCodeIndex as Key, Winsize};
use tokio::io::Interest;
use tokio::net::unix::pipe;

/// Without `NOCTTY` a terminal could become the server's own, and Ctrl-C would end the server.
const OPEN: OFlags = OFlags::NOCTTY.union(OFlags::CLOEXEC);

/// The server's side of a terminal.
pub struct Terminal {
    master: pipe::Receiver,
    keys: pipe::Sender,
    /// The other side.
    pub path: PathBuf,
}

impl Terminal {
    /// With the settings of the client's terminal.
    pub fn open(modes: &[(Pty, u32)]) -> io::Result<Self> {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        unlockpt(&master)?;
        rustix::io::ioctl_fionbio(&master, true)?;
        let mut settings = termios::tcgetattr(&master)?;
        for (mode, value) in modes {
            // 255 stands for no key.
            let mut bind = |key: Key| {
                settings.special_codes[key] = u8::try_from(*value).ok().filter(|key| *key < 255).unwrap_or(0)
            };
            match mode {
                Pty::VINTR => bind(Key::VINTR),
                Pty::VQUIT => bind(Key::VQUIT),
                Pty::VERASE => bind(Key::VERASE),
                Pty::VKILL => bind(Key::VKILL),
                Pty::VEOF => bind(Key::VEOF),
                Pty::VSUSP => bind(Key::VSUSP),
                Pty::IUTF8 => settings.input_modes.set(InputModes::IUTF8, *value != 0),
                Pty::IXON => settings.input_modes.set(InputModes::IXON, *value != 0),
                Pty::ECHO => settings.local_modes.set(LocalModes::ECHO, *value != 0),
                _ => {}
            }
        }
        termios::tcsetattr(&master, OptionalActions::Now, &settings)?;
        let path = ptsname(&master, Vec::new())?.to_string_lossy().into_owned().into();
        let keys = pipe::Sender::from_owned_fd_unchecked(master.try_clone()?)?;
        Ok(Self { master: pipe::Receiver::from_owned_fd_unchecked(master)?, keys, path })
    }

    /// Opens the other side.
    pub fn other_side(&self) -> io::Result<OwnedFd> {
        Ok(rustix::fs::open(&self.path, OFlags::RDWR | OPEN, Mode::empty())?)
    }

    pub fn resize(&self, columns: u32, rows: u32) {
        let [ws_col, ws_row] = [columns, rows].map(|count| u16::try_from(count).unwrap_or(u16::MAX));
        let _ = termios::tcsetwinsize(&self.master, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 });
    }

    /// What programs have written; an error once none has the terminal open.
    pub async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let ready = self.master.ready(Interest::READABLE).await?;
            match self.master.try_read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !ready.is_read_closed() => {}
                read => return read,
            }
        }
    }

    /// The same, without waiting.
    pub fn read_now(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::read(&self.master, buffer)?)
    }

    /// Types keys.
    pub async fn write(&self, mut keys: &[u8]) -> io::Result<()> {
        while !keys.is_empty() {
            let ready = self.keys.ready(Interest::WRITABLE).await?;
            match self.keys.try_write(keys) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !ready.is_write_closed() => {}
                written => keys = &keys[written?..],
            }
        }
        Ok(())
    }
}

/// Text for a terminal, whatever mode it is in.
pub fn lines(text: &str) -> String {
    text.replace('\n', "\r\n")
}

/// Writes to every terminal of the job, those of editors and notebooks too. One that takes nothing is passed over.
pub fn write_to_all(text: &str) {
    for entry in fs::read_dir("/dev/pts").into_iter().flatten().flatten().filter(|entry| entry.file_name() != "ptmx") {
        let opened = rustix::fs::open(entry.path(), OFlags::WRONLY | OFlags::NONBLOCK | OPEN, Mode::empty());
        let _ = opened.and_then(|terminal| rustix::io::write(terminal, lines(text).as_bytes()));
    }
}
