//! A terminal with a command in it, as a person has it before them.

use std::{
    fs::File,
    io::{Read, Write},
    os::unix::process::ExitStatusExt,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
};

use nix::pty::{Winsize, openpty};

use crate::{DEADLINE, poll};

/// The terminal and its command.
pub struct Terminal {
    child: Child,
    keys: File,
    path: String,
    shown: Arc<Mutex<Vec<u8>>>,
    /// What has been looked at.
    seen: usize,
}

impl Terminal {
    /// Starts a command with the terminal as its own.
    pub fn start(command: &Command, rows: u16, columns: u16) -> Self {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let pair = openpty(Some(&size), None).expect("a terminal");
        let path = nix::unistd::ttyname(&pair.slave).expect("its name").to_string_lossy().into_owned();
        // Others of the machine's users have no terminal of root's.
        nix::unistd::fchown(&pair.slave, Some(nix::unistd::Uid::from_raw(61001)), None).expect("given away");
        let mut own = Command::new("/usr/bin/setsid");
        own.args(["--ctty", "--wait", "/usr/bin/setpriv", "--reuid=61001", "--regid=61001", "--clear-groups"]);
        own.arg(command.get_program()).args(command.get_args()).env_clear();
        own.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        own.current_dir(command.get_current_dir().expect("a folder"));
        let side = || Stdio::from(pair.slave.try_clone().expect("a descriptor"));
        let child = own.stdin(side()).stdout(side()).stderr(side()).spawn().expect("started");
        drop(own);
        let mut screen = File::from(pair.master.try_clone().expect("a descriptor"));
        let shown = Arc::new(Mutex::new(Vec::new()));
        let all = shown.clone();
        thread::spawn(move || {
            let mut buffer = [0; 65536];
            while let Ok(read @ 1..) = screen.read(&mut buffer) {
                all.lock().expect("whole").extend_from_slice(&buffer[..read]);
            }
        });
        drop(pair.slave);
        Self { child, keys: File::from(pair.master), path, shown, seen: 0 }
    }

    /// Presses keys.
    pub fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).expect("keys");
    }

    /// Waits until a text appears behind what was waited for before.
    pub fn until(&mut self, text: &str) {
        let seen = self.seen;
        let found = poll(DEADLINE, || {
            let all = self.shown.lock().expect("whole");
            all[seen..].windows(text.len()).position(|part| part == text.as_bytes())
        });
        let found = found.unwrap_or_else(|| panic!("no `{text}` in {:?}", self.rest()));
        self.seen += found + text.len();
    }

    /// Everything that was shown and not yet waited for.
    pub fn rest(&self) -> String {
        String::from_utf8_lossy(&self.shown.lock().expect("whole")[self.seen..]).into_owned()
    }

    /// Changes the size of the window.
    pub fn resize(&self, rows: u16, columns: u16) {
        let size = [rows.to_string(), columns.to_string()];
        let mut stty = Command::new("/usr/bin/stty");
        let done = stty.args(["-F", &self.path, "rows", &size[0], "cols", &size[1]]).status().expect("stty");
        assert!(done.success());
    }

    /// Waits for the command's end; gives its exit status, 128 and its number for a signal.
    pub fn wait(mut self) -> i32 {
        let status = poll(DEADLINE, || self.child.try_wait().expect("asked"));
        let status = status.unwrap_or_else(|| panic!("the command does not end: {:?}", self.rest()));
        status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
    }
}
