//! Finds out whether a person is working at the machine.
//!
//! logind lists the sessions, but its idle hint is not enough: it is never set for SSH without a terminal, nor by some
//! desktops. So a locked desktop counts as idle too, and a text session is in use only while it is new, somebody types
//! in it, or its processes compute.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::sys::find_program;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The time over which a text session's use of the CPU is measured, and for which a key stroke counts.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(30);

/// A session computes if it takes more than one CPU divided by this.
const BUSY_SHARE: u32 = 20;

/// Holds the description of a login that is in use, or `None` if no login is.
pub(super) type LoginWatch = watch::Receiver<Option<String>>;

/// Starts a thread that keeps the returned value up to date, until that is dropped.
pub(super) fn watch() -> LoginWatch {
    let (sender, receiver) = watch::channel(None);
    let started = std::thread::Builder::new().name("logins".to_owned()).spawn(move || {
        let mut meters = BTreeMap::new();
        while sender.send(login_in_use(&mut meters)).is_ok() {
            std::thread::sleep(POLL_INTERVAL);
        }
    });
    if let Err(error) = started {
        tracing::error!(%error, "cannot start the thread that watches logins");
    }
    receiver
}

/// Returns whether the machine has a logind to ask.
pub(crate) fn has_logind() -> bool {
    Path::new("/run/systemd/seats").exists() && find_program("loginctl").is_some()
}

fn loginctl(arguments: &[&str]) -> Option<String> {
    let output = Command::new(find_program("loginctl")?).args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the description of a login that is in use. `meters` keeps the CPU use of each text session between calls.
fn login_in_use(meters: &mut BTreeMap<String, CpuMeter>) -> Option<String> {
    let Some(list) = loginctl(&["list-sessions", "--no-legend"]) else {
        return Some("assumed, because `loginctl` fails".to_owned());
    };
    let ids: Vec<&str> = list.lines().filter_map(|line| line.split_whitespace().next()).collect();
    meters.retain(|id, _| ids.contains(&id.as_str()));
    let mut in_use = None;
    for id in ids {
        let Some(session) = loginctl(&["show-session", id]).map(LoginSession) else { continue };
        let is_in_use = match session.state() {
            LoginState::Idle => false,
            LoginState::AtDesktop => true,
            LoginState::Text => is_text_session_active(&session.cgroup(), meters.entry(id.to_owned()).or_default()),
        };
        if is_in_use {
            in_use = Some(format!("{} in session {id} of `loginctl`", session.property("Name")));
        }
    }
    in_use
}

/// The output of `loginctl show-session`.
struct LoginSession(String);

#[derive(Debug, PartialEq, Eq)]
enum LoginState {
    /// The person is away, or the session belongs to no person.
    Idle,
    AtDesktop,
    /// A console or SSH session. Its processes decide whether it is in use.
    Text,
}

impl LoginSession {
    fn property(&self, name: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    fn state(&self) -> LoginState {
        let is_person = matches!(self.property("Class"), "user" | "user-early") && self.property("State") != "closing";
        let is_away = self.property("IdleHint") == "yes" || self.property("LockedHint") == "yes";
        match self.property("Type") {
            _ if !is_person || is_away => LoginState::Idle,
            "x11" | "wayland" => LoginState::AtDesktop,
            "tty" => LoginState::Text,
            _ => LoginState::Idle,
        }
    }

    fn cgroup(&self) -> PathBuf {
        format!("/sys/fs/cgroup/user.slice/user-{}.slice/{}", self.property("User"), self.property("Scope")).into()
    }
}

/// Returns whether a text session computes or gets input. One that cannot be measured, as with cgroup v1, counts as
/// active.
fn is_text_session_active(cgroup: &Path, meter: &mut CpuMeter) -> bool {
    let stat = fs::read_to_string(cgroup.join("cpu.stat")).unwrap_or_default();
    let Some(used_us) = stat.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok()) else {
        return true;
    };
    let pids = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    meter.is_busy(Instant::now(), Duration::from_micros(used_us))
        || pids.lines().filter_map(time_since_input).any(|since| since < ACTIVITY_WINDOW)
}

/// Returns how long ago a process's terminal was last read.
fn time_since_input(pid: &str) -> Option<Duration> {
    let input = fs::read_link(format!("/proc/{pid}/fd/0")).ok()?;
    if !["/dev/pts/", "/dev/tty"].iter().any(|start| input.to_string_lossy().starts_with(start)) {
        return None;
    }
    fs::metadata(input).ok()?.accessed().ok()?.elapsed().ok()
}

/// A session's use of the CPU. It counts as busy until its first window is over.
#[derive(Default)]
struct CpuMeter {
    /// When the present window began, and the CPU time until then.
    window: Option<(Instant, Duration)>,
    was_idle: bool,
}

impl CpuMeter {
    /// Takes the CPU time that the session has `used` in all, and returns whether this window or the last was busy.
    fn is_busy(&mut self, now: Instant, used: Duration) -> bool {
        let (since, used_before) = *self.window.get_or_insert((now, used));
        let computes = used.saturating_sub(used_before) > ACTIVITY_WINDOW / BUSY_SHARE;
        if now.duration_since(since) >= ACTIVITY_WINDOW {
            self.window = Some((now, used));
            self.was_idle = !computes;
        }
        computes || !self.was_idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_person_who_is_not_idle_counts() {
        use LoginState::{AtDesktop, Idle, Text};
        let rows = [
            ("Class=user Type=tty State=active IdleHint=no", Text),
            ("Class=user Type=wayland State=online IdleHint=no", AtDesktop),
            ("Class=user Type=wayland State=active IdleHint=no LockedHint=yes", Idle),
            ("Class=user Type=x11 State=active IdleHint=yes", Idle),
            ("Class=user Type=tty State=closing IdleHint=no", Idle),
            ("Class=greeter Type=wayland State=active IdleHint=no", Idle),
            ("Class=manager Type=unspecified State=active IdleHint=no", Idle),
            ("Class=background Type=unspecified State=active IdleHint=no", Idle),
        ];
        for (session, expected) in rows {
            assert_eq!(LoginSession(session.replace(' ', "\n")).state(), expected, "{session}");
        }
    }

    #[test]
    fn a_session_is_busy_while_it_is_new_or_computes() {
        // Each row has the time in seconds, the CPU time used until then, and whether the session is busy.
        let rows = [(0, 50, true), (29, 50, true), (30, 51, false), (40, 53, true), (60, 53, true), (90, 54, false)];
        let start = Instant::now();
        let mut meter = CpuMeter::default();
        for (second, used_s, expected) in rows {
            assert_eq!(
                meter.is_busy(start + Duration::from_secs(second), Duration::from_secs(used_s)),
                expected,
                "{second}"
            );
        }
    }

    #[test]
    fn a_terminal_that_was_just_read_keeps_its_session_in_use() {
        let terminal = nix::pty::openpty(None, None).unwrap();
        let input = fs::File::from(terminal.slave);
        let mut shell = Command::new("sleep").arg("1000").stdin(input.try_clone().unwrap()).spawn().unwrap();
        let cgroup = tempfile::tempdir().unwrap();
        fs::write(cgroup.path().join("cpu.stat"), "usage_usec 0\n").unwrap();
        fs::write(cgroup.path().join("cgroup.procs"), shell.id().to_string()).unwrap();
        let is_active = [Duration::ZERO, 2 * ACTIVITY_WINDOW].map(|ago| {
            input.set_times(fs::FileTimes::new().set_accessed(std::time::SystemTime::now() - ago)).unwrap();
            is_text_session_active(cgroup.path(), &mut CpuMeter { window: None, was_idle: true })
        });
        shell.kill().and_then(|()| shell.wait()).unwrap();
        assert_eq!(is_active, [true, false]);
    }
}
