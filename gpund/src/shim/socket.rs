//! The supervisor's loop. It sleeps in `poll` until a child ends, gpund sends a request, or the lease is due.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use gpun_node::phase::Phase;
use gpun_node::shimlink::{Event, Request};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::supervisor::Supervisor;
use crate::launch::folder::JobDir;
use crate::sys::{self, Sys, gone_is_fine};

/// A line from gpund longer than this is refused.
pub(crate) const LINE_MAX: usize = 64 << 10;

/// One connection of gpund.
pub(crate) struct Client {
    stream: UnixStream,
    got: Vec<u8>,
}

impl Client {
    /// False: it does not read, and is dropped. An event is far smaller than a socket's buffer.
    fn tell(&mut self, event: &Event) -> bool {
        let mut line = serde_json::to_vec(event).unwrap_or_default();
        line.push(b'\n');
        self.stream.write_all(&line).is_ok()
    }

    /// The complete lines that have come. None: it is gone.
    fn requests(&mut self) -> Option<Vec<Vec<u8>>> {
        let mut buffer = [0; 4096];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return None,
                Ok(n) => self.got.extend_from_slice(&buffer[..n]),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
            if self.got.len() > LINE_MAX {
                return None;
            }
        }
        let mut lines = Vec::new();
        while let Some(end) = self.got.iter().position(|&b| b == b'\n') {
            let mut line: Vec<u8> = self.got.drain(..=end).collect();
            line.pop();
            lines.push(line);
        }
        Some(lines)
    }
}

/// Runs a launch to its end. `listener` is `shim.sock`, `children` is [`sys::child_signal_fd`].
pub fn run(
    supervisor: &mut Supervisor<'_>,
    listener: &UnixListener,
    children: &OwnedFd,
    log_start: u64,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let mut clients: Vec<Client> = Vec::new();
    supervisor.start(log_start);
    while !matches!(supervisor.phase(), Phase::Ended(_)) {
        let (has_paused, longest) = supervisor.hold_lease();
        if has_paused {
            broadcast(&mut clients, supervisor);
        }
        let longest = longest.min(supervisor.look_beside()).min(supervisor.check_memory());
        let ready = wait(children.as_fd(), listener.as_fd(), &clients, longest)?;
        accept(listener, &mut clients, supervisor);
        if ready {
            supervisor.shuts_down |= sys::raw::hears_shutdown(children);
            let mut changed = false;
            while let Some(child) = sys::reap() {
                changed |= supervisor.child_ended(child);
            }
            if changed && !matches!(supervisor.phase(), Phase::Ended(_)) {
                broadcast(&mut clients, supervisor);
            }
        }
        serve(supervisor, &mut clients);
    }
    // Who connected at the last moment hears the end as well.
    accept(listener, &mut clients, supervisor);
    broadcast(&mut clients, supervisor);
    drop(clients);
    supervisor.remove_files();
    Ok(())
}

/// Sleeps until something is readable, for so long at most; says whether a child ended.
fn wait(children: BorrowedFd<'_>, listener: BorrowedFd<'_>, clients: &[Client], longest: Duration) -> io::Result<bool> {
    let mut fds = vec![PollFd::new(children, PollFlags::POLLIN), PollFd::new(listener, PollFlags::POLLIN)];
    fds.extend(clients.iter().map(|c| PollFd::new(c.stream.as_fd(), PollFlags::POLLIN)));
    match poll(&mut fds, PollTimeout::try_from(longest).unwrap_or(PollTimeout::MAX)) {
        Ok(_) => Ok(fds[0].any().unwrap_or(true)),
        Err(nix::errno::Errno::EINTR) => Ok(true),
        Err(e) => Err(e.into()),
    }
}

fn accept(listener: &UnixListener, clients: &mut Vec<Client>, supervisor: &Supervisor<'_>) {
    while let Ok((stream, _)) = listener.accept() {
        let nonblocking = stream.set_nonblocking(true).is_ok();
        let mut client = Client { stream, got: Vec::new() };
        let ended = matches!(supervisor.phase(), Phase::Ended(_));
        let mut told = || supervisor.state().iter().all(|event| client.tell(event));
        if nonblocking && (ended || told()) {
            clients.push(client);
        }
    }
}

fn broadcast(clients: &mut Vec<Client>, supervisor: &mut Supervisor<'_>) {
    let mut events = supervisor.state();
    events.append(&mut supervisor.news);
    clients.retain_mut(|client| events.iter().all(|event| client.tell(event)));
}

fn serve(supervisor: &mut Supervisor<'_>, clients: &mut Vec<Client>) {
    clients.retain_mut(|client| {
        let Some(lines) = client.requests() else { return false };
        lines.iter().all(|line| match serde_json::from_slice::<Request>(line) {
            Ok(Request { seq, act }) => {
                let (usage, error) = match supervisor.act(act) {
                    Ok(usage) => (usage, None),
                    Err(e) => (None, Some(e)),
                };
                client.tell(&Event::Done { seq, error, usage })
            }
            Err(e) => client.tell(&Event::Done { seq: 0, error: Some(format!("not a request: {e}")), usage: None }),
        })
    });
}

/// Removes the launch's socket: there is nobody behind it any more.
pub fn remove_socket(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    gone_is_fine(sys.remove_file(&dir.path().join(crate::launch::shim_client::SOCKET)))
}
