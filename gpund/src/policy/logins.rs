//! Whether a person works at the machine, as logind knows it.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::sys::program;

/// Between two questions.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Keeps the answer up to date in a thread, until it is dropped.
pub fn watch() -> Arc<AtomicBool> {
    let answer = Arc::new(AtomicBool::new(false));
    let wanted = Arc::downgrade(&answer);
    let ask = move || {
        while wanted.upgrade().map(|answer| answer.store(has_person(&sessions()), Ordering::Relaxed)).is_some() {
            std::thread::sleep(ASK_EVERY);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("logins".to_owned()).spawn(ask) {
        tracing::error!(%error, "logins cannot be watched");
    }
    answer
}

fn loginctl(arguments: &[&str]) -> Option<String> {
    let ran = Command::new(program("loginctl")?).args(arguments).stdin(Stdio::null()).output().ok()?;
    String::from_utf8(ran.stdout).ok()
}

fn list() -> Option<String> {
    loginctl(&["list-sessions", "--no-legend"])
}

/// True if the machine has a logind to ask.
pub fn is_possible() -> bool {
    program("loginctl").is_some() && std::path::Path::new("/run/systemd/seats").exists()
}

/// The properties of each session.
fn sessions() -> Vec<String> {
    let show = |line: &str| loginctl(&["show-session", line.split_whitespace().next()?]);
    list().unwrap_or_default().lines().filter_map(show).collect()
}

fn has_person(sessions: &[String]) -> bool {
    sessions.iter().any(|properties| {
        let has = |any: &[&str]| properties.lines().any(|line| any.contains(&line));
        has(&["Class=user", "Class=user-early"])
            && has(&["Type=tty", "Type=x11", "Type=wayland"])
            && !has(&["State=closing", "IdleHint=yes"])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_person_who_is_not_idle_counts() {
        let rows = [
            ("Class=user Type=tty State=active IdleHint=no", true),
            ("Class=user Type=wayland State=online IdleHint=no", true),
            ("Class=user Type=x11 State=active IdleHint=yes", false),
            ("Class=user Type=tty State=closing IdleHint=no", false),
            ("Class=greeter Type=wayland State=active IdleHint=no", false),
            ("Class=manager Type=unspecified State=active IdleHint=no", false),
            ("Class=background Type=unspecified State=active IdleHint=no", false),
        ];
        for (session, right) in rows {
            assert_eq!(has_person(&[session.replace(' ', "\n")]), right, "{session}");
        }
    }
}
