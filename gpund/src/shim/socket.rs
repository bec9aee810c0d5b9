//! The supervisor's loop. It sleeps in `poll` until a child ends, gpund sends a request, or a check is due.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_node::shimlink::{Event, KnownExits, Request, ShimCommand};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::round_pause::{PAUSE, RESUME};
use super::supervisor::Supervisor;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::sys::{self, Sys, ignore_not_found};

/// The most bytes of unhandled requests. A client that sends more is disconnected.
const INPUT_MAX: usize = 64 << 10;

/// How long an epilog waits for the controller to record the script's end.
const EPILOG_WAIT: Duration = Duration::from_secs(10);

/// A connection from gpund or from a round, in non-blocking mode.
struct Client {
    stream: UnixStream,
    /// The start of a line that is not complete yet.
    input: Vec<u8>,
    has_paused_job: bool,
}

impl Client {
    /// Sends an event. That fails only if the client has left or does not read, because an event is far smaller than a
    /// socket's buffer.
    fn send(&mut self, event: &Event) -> io::Result<()> {
        let mut line = serde_json::to_vec(event).unwrap_or_default();
        line.push(b'\n');
        self.stream.write_all(&line)
    }

    fn send_all(&mut self, events: &[Event]) -> io::Result<()> {
        events.iter().try_for_each(|event| self.send(event))
    }

    /// Returns the complete lines that have arrived, or `None` if the client must be dropped.
    fn read_lines(&mut self) -> Option<Vec<Vec<u8>>> {
        let mut buffer = [0; 4096];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return None,
                Ok(length) => self.input.extend_from_slice(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
            if self.input.len() > INPUT_MAX {
                return None;
            }
        }
        let mut lines = Vec::new();
        while let Some(end) = self.input.iter().position(|&byte| byte == b'\n') {
            let mut line: Vec<u8> = self.input.drain(..=end).collect();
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
    while !supervisor.has_ended() {
        let lease = supervisor.check_lease();
        if lease.has_paused {
            broadcast(&mut clients, supervisor);
        }
        let timeout = lease.wait.min(supervisor.check_sidecars()).min(supervisor.check_memory());
        let timeout = timeout.min(supervisor.check_last_processes()).min(supervisor.check_trainings());
        let timeout = timeout.min(supervisor.check_replication()).min(supervisor.check_disk());
        let timeout = timeout.min(supervisor.check_dumper()).min(supervisor.check_resumption());
        let mut news = std::mem::take(&mut supervisor.pending_events);
        news.extend(supervisor.take_training_news());
        clients.retain_mut(|client| client.send_all(&news).is_ok());
        let is_signalled = wait(children.as_fd(), listener.as_fd(), &clients, timeout)?;
        accept(listener, &mut clients, supervisor);
        if is_signalled {
            supervisor.is_shutting_down |= sys::raw::read_shutdown_signal(children);
            let has_changed = reap_children(supervisor);
            if has_changed && !supervisor.has_ended() {
                broadcast(&mut clients, supervisor);
            }
        }
        serve(supervisor, &mut clients);
    }
    let mut exits = KnownExits::default();
    if let Some(announcement) = supervisor.epilog_announcement() {
        accept(listener, &mut clients, supervisor);
        exits = await_epilog_order(&mut clients, &announcement).unwrap_or_default();
    }
    supervisor.conclude(exits);
    let removal = supervisor.remove_training_state();
    // A client that connected at the last moment is sent the end as well.
    accept(listener, &mut clients, supervisor);
    broadcast(&mut clients, supervisor);
    drop(clients);
    supervisor.remove_files();
    if let Some(removal) = removal {
        // The thread has logged its own failure.
        removal.join().log_err();
    }
    Ok(())
}

/// Announces the epilog, and waits for [`ShimCommand::RunEpilog`]. Returns `None` if gpund is down or too slow. Other
/// requests are dropped, because the job is over.
fn await_epilog_order(clients: &mut Vec<Client>, announcement: &Event) -> Option<KnownExits> {
    clients.retain_mut(|client| client.send(announcement).is_ok());
    let deadline = Instant::now() + EPILOG_WAIT;
    while !clients.is_empty() {
        let left = PollTimeout::try_from(deadline.checked_duration_since(Instant::now())?).ok()?;
        let mut fds: Vec<_> =
            clients.iter().map(|client| PollFd::new(client.stream.as_fd(), PollFlags::POLLIN)).collect();
        // After an interruption the reads find nothing, and the loop waits again.
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the caller looks at each source again, also after a signal"
        )]
        let _ = poll(&mut fds, left);
        let mut lines = Vec::new();
        clients.retain_mut(|client| {
            let Some(more) = client.read_lines() else { return false };
            lines.extend(more);
            true
        });
        for line in lines {
            if let Ok(Request { act: ShimCommand::RunEpilog(exits), .. }) = serde_json::from_slice::<Request>(&line) {
                return Some(exits);
            }
        }
    }
    None
}

/// Sleeps until a descriptor is readable, or `timeout` has passed. Returns true if a signal may have arrived.
fn wait(children: BorrowedFd<'_>, listener: BorrowedFd<'_>, clients: &[Client], timeout: Duration) -> io::Result<bool> {
    let mut fds = vec![PollFd::new(children, PollFlags::POLLIN), PollFd::new(listener, PollFlags::POLLIN)];
    fds.extend(clients.iter().map(|client| PollFd::new(client.stream.as_fd(), PollFlags::POLLIN)));
    match poll(&mut fds, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)) {
        Ok(_) => Ok(fds[0].any().unwrap_or(true)),
        Err(nix::errno::Errno::EINTR) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Collects all children that have exited. Returns true if the job's state may have changed.
fn reap_children(supervisor: &mut Supervisor<'_>) -> bool {
    let mut has_changed = false;
    while let Some(child) = sys::reap() {
        has_changed |= supervisor.child_ended(child);
    }
    has_changed
}

/// Accepts the waiting connections, and sends each the job's state. The end is left to the last broadcast.
fn accept(listener: &UnixListener, clients: &mut Vec<Client>, supervisor: &Supervisor<'_>) {
    while let Ok((stream, _)) = listener.accept() {
        if stream.set_nonblocking(true).is_err() {
            continue;
        }
        let mut client = Client { stream, input: Vec::new(), has_paused_job: false };
        if supervisor.has_ended() || client.send_all(&supervisor.greeting()).is_ok() {
            clients.push(client);
        }
    }
}

/// Sends the job's state and the pending events to all clients, and drops those that do not read.
fn broadcast(clients: &mut Vec<Client>, supervisor: &mut Supervisor<'_>) {
    let mut events = supervisor.state_events();
    events.append(&mut supervisor.pending_events);
    clients.retain_mut(|client| client.send_all(&events).is_ok());
}

/// Answers the requests that have arrived, and drops clients that have left.
fn serve(supervisor: &mut Supervisor<'_>, clients: &mut Vec<Client>) {
    clients.retain_mut(|client| {
        let Some(lines) = client.read_lines() else { return false };
        lines.iter().all(|line| {
            let event = answer(supervisor, line, client);
            client.send(&event).is_ok()
        })
    });
    if !clients.iter().any(|client| client.has_paused_job) {
        supervisor.end_round_pause();
    }
}

fn answer(supervisor: &mut Supervisor<'_>, line: &[u8], client: &mut Client) -> Event {
    if line == PAUSE {
        let error = supervisor.pause_for_round().err();
        client.has_paused_job = error.is_none();
        return Event::Done { seq: 0, error, usage: None };
    }
    if line == RESUME {
        let has_lasted = std::mem::take(&mut client.has_paused_job) && supervisor.end_round_pause();
        return Event::Done { seq: 0, error: (!has_lasted).then(|| "the pause has ended early".into()), usage: None };
    }
    let Request { seq, act } = match serde_json::from_slice(line) {
        Ok(request) => request,
        Err(error) => return Event::Done { seq: 0, error: Some(format!("not a request: {error}")), usage: None },
    };
    match supervisor.act(act) {
        Ok(usage) => Event::Done { seq, error: None, usage },
        Err(error) => Event::Done { seq, error: Some(error), usage: None },
    }
}

/// Removes the supervisor's socket, once nothing listens on it any more.
pub fn remove_socket(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    ignore_not_found(sys.remove_file(&dir.entry(JobEntry::Socket)))
}
