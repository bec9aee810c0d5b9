//! Controls srun's own terminal while a task has a pseudo-terminal (`--pty`).

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use gpun_proto::pb::WindowSize;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};

/// A guard that keeps the terminal in raw mode, in which every key is passed on. Dropping it restores the settings.
pub(crate) struct RawMode {
    original: Termios,
}

impl RawMode {
    /// Puts standard input into raw mode. Returns `None` if it is not a terminal.
    pub(crate) fn enter() -> Option<Self> {
        let input = io::stdin();
        let original = tcgetattr(input.as_fd()).ok()?;
        let mut raw = original.clone();
        cfmakeraw(&mut raw);
        tcsetattr(input.as_fd(), SetArg::TCSANOW, &raw).ok()?;
        Some(Self { original })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        #[expect(clippy::let_underscore_must_use, reason = "the terminal may have closed")]
        let _ = tcsetattr(io::stdin().as_fd(), SetArg::TCSADRAIN, &self.original);
    }
}

/// Returns the size of the terminal on standard input, or `None` if there is no terminal or it has no size.
#[expect(unsafe_code, reason = "neither the standard library nor nix asks for a window's size safely")]
pub(crate) fn window_size() -> Option<WindowSize> {
    let mut size = nix::libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the call writes one `winsize` to the pointer, and `size` outlives the call.
    let result = unsafe { nix::libc::ioctl(io::stdin().as_raw_fd(), nix::libc::TIOCGWINSZ, &raw mut size) };
    if result != 0 || size.ws_row == 0 {
        return None;
    }
    Some(WindowSize { rows: size.ws_row.into(), columns: size.ws_col.into() })
}
