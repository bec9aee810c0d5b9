//! Runs a command in a pseudo-terminal, so that a test can type and read as a person would.

use std::{
    fs::File,
    io::{Read, Write},
    os::{fd::OwnedFd, unix::process::ExitStatusExt},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
};

use nix::pty::{Winsize, openpty};

use crate::{DEADLINE, poll};

/// A pseudo-terminal, and the command that runs in it.
pub struct Terminal {
    child: Child,
    /// The master side of the terminal.
    keys: File,
    /// The path of the terminal's device file.
    path: String,
    /// All output so far, which a background thread collects.
    shown: Arc<Mutex<Vec<u8>>>,
    /// The offset in `shown` just after the text that [`Terminal::until`] last found.
    seen: usize,
}

impl Terminal {
    /// Starts a command as user 61001, with a new terminal as its controlling terminal. Only the program, arguments,
    /// explicit environment and folder of `command` are used.
    pub fn start(command: &Command, rows: u16, columns: u16) -> Self {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let pair = openpty(Some(&size), None).expect("a terminal");
        let path = nix::unistd::ttyname(&pair.slave).expect("its name").to_string_lossy().into_owned();
        // A real user's terminal belongs to that user, not to root.
        nix::unistd::fchown(&pair.slave, Some(nix::unistd::Uid::from_raw(61001)), None)
            .expect("the terminal's owner can be changed");
        let mut wrapper = Command::new("/usr/bin/setsid");
        wrapper.args(["--ctty", "--wait", "/usr/bin/setpriv", "--reuid=61001", "--regid=61001", "--clear-groups"]);
        wrapper.arg(command.get_program()).args(command.get_args()).env_clear();
        wrapper.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        wrapper.current_dir(command.get_current_dir().expect("a folder"));
        wrapper.stdin(stdio_of(&pair.slave)).stdout(stdio_of(&pair.slave)).stderr(stdio_of(&pair.slave));
        let child = wrapper.spawn().expect("the command starts");
        // `wrapper` holds copies of the slave side, which would keep the master from seeing the end of the output.
        drop(wrapper);
        let mut screen = File::from(pair.master.try_clone().expect("a descriptor"));
        let shown = Arc::new(Mutex::new(Vec::new()));
        let collected = shown.clone();
        thread::spawn(move || {
            let mut buffer = [0; 65536];
            while let Ok(read @ 1..) = screen.read(&mut buffer) {
                collected.lock().expect("the lock is not poisoned").extend_from_slice(&buffer[..read]);
            }
        });
        drop(pair.slave);
        Self { child, keys: File::from(pair.master), path, shown, seen: 0 }
    }

    /// Types `keys` into the terminal.
    pub fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).expect("keys");
    }

    /// Waits until `text` appears after the text that was last waited for.
    pub fn until(&mut self, text: &str) {
        let seen = self.seen;
        let found = poll(DEADLINE, || {
            let all = self.shown.lock().expect("the lock is not poisoned");
            all[seen..].windows(text.len()).position(|part| part == text.as_bytes())
        });
        let found = found.unwrap_or_else(|| panic!("no `{text}` in {:?}", self.rest()));
        self.seen += found + text.len();
    }

    /// Returns the output after the text that was last waited for.
    pub fn rest(&self) -> String {
        String::from_utf8_lossy(&self.shown.lock().expect("the lock is not poisoned")[self.seen..]).into_owned()
    }

    /// Changes the size of the window.
    pub fn resize(&self, rows: u16, columns: u16) {
        let size = [rows.to_string(), columns.to_string()];
        let mut stty = Command::new("/usr/bin/stty");
        let done = stty.args(["-F", &self.path, "rows", &size[0], "cols", &size[1]]).status().expect("stty");
        assert!(done.success());
    }

    /// Waits for the command to end. Returns its exit code, or 128 plus the number of the signal that ended it.
    pub fn wait(mut self) -> i32 {
        let status = poll(DEADLINE, || self.child.try_wait().expect("the child can be waited for"));
        let status = status.unwrap_or_else(|| panic!("the command does not end: {:?}", self.rest()));
        status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
    }
}

fn stdio_of(terminal: &OwnedFd) -> Stdio {
    Stdio::from(terminal.try_clone().expect("a descriptor"))
}
