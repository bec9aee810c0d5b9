//! The display of a step with `srun --x11`: a socket in the job's `/tmp`, whose connections lead to srun.
//!
//! The display moves with its job. Its connections lead out of the job, so they cannot be saved: a job that has to
//! leave its node loses them, and any other checkpoint fails while one is open.
//!
//! X11 programs look for a display in three places, and all users of a node share two of them. The first is an abstract
//! socket name, which the step's process occupies whenever the tasks can run. The second is the socket in `/tmp`. The
//! third is a TCP port, which the form of `DISPLAY` rules out.
//!
//! Programs use the display's first screen. A node on which the display's number is in use cannot restore the job.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_init::RUN_DIR;
use gpun_proto::pb::from_step::Message as ToSrun;
use gpun_proto::pb::{FromStep, X11Message, x11_message::Event};
use gpun_proto::x11::{CONNECTIONS_MAX, Cookie, FAMILY_WILD, Tunnel, authority_entry, message, socket_path};
use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, UnixAddr, bind, listen, socket};
use nix::sys::stat::{Mode, fchmod};
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::Sender;

use super::placed::ContainerInit;
use super::task::PipeFolder;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::{ignore_not_found, raw};

/// The numbers of displays in jobs. They are above those that X servers and sshd choose.
const DISPLAY_NUMBERS: std::ops::Range<u32> = 2000..59_000;

/// How many numbers a new display tries.
const NUMBER_TRIES: usize = 100;

/// The time after which a failed `accept` is tried again.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The part of a display that a checkpoint stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDisplay {
    pub number: u32,
    /// The number of the latest connection. Numbers are not used again, because srun's messages may still name them.
    pub last_connection: u32,
}

/// Returns the path of the file that exists if the job's latest dump was begun because the job has to leave.
fn leaving_marker(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::Steps).join("leaving")
}

/// Tells a job's steps whether they may close their X11 connections for the dump that follows.
pub(crate) fn announce_dump(dir: &JobDir, is_leaving: bool) -> io::Result<()> {
    let marker = leaving_marker(dir);
    // A job that never had a step has no such folder.
    ignore_not_found(if is_leaving { fs::write(marker, b"") } else { fs::remove_file(marker) })
}

/// The folder of displays in a container. The job controls it, so it is changed only with its user's rights.
struct SocketFolder {
    folder: File,
    user: (u32, u32),
}

impl SocketFolder {
    fn open(spec: &LaunchSpec, init: &ContainerInit) -> io::Result<Self> {
        let root = init.open_root()?;
        let (uid, gid) = spec.user();
        let folder = raw::as_user(uid, gid, &[], || raw::open_or_make(&root, Path::new("tmp/.X11-unix"), true, 0o022))?;
        Ok(Self { folder, user: (uid, gid) })
    }

    fn entry(&self, number: u32) -> PathBuf {
        format!("/proc/self/fd/{}/X{number}", self.folder.as_raw_fd()).into()
    }

    fn listen(&self, number: u32) -> io::Result<UnixListener> {
        let listener = new_socket()?;
        // The socket's file is created with this mode.
        fchmod(&listener, Mode::S_IRUSR | Mode::S_IWUSR)?;
        let address = UnixAddr::new(&self.entry(number))?;
        raw::as_user(self.user.0, self.user.1, &[], || Ok(bind(listener.as_raw_fd(), &address)?))?;
        listen(&listener, Backlog::MAXCONN)?;
        UnixListener::from_std(listener.into())
    }

    fn remove(&self, number: u32) -> io::Result<()> {
        raw::as_user(self.user.0, self.user.1, &[], || ignore_not_found(fs::remove_file(self.entry(number))))
    }
}

fn new_socket() -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?)
}

/// Occupies the display's name in the abstract namespace. The socket does not listen, so programs then try the file.
fn reserve_abstract_name(number: u32) -> io::Result<OwnedFd> {
    // A checkpoint may come from an untrusted machine, and must not take the name of this machine's own display.
    if !DISPLAY_NUMBERS.contains(&number) {
        return Err(io::Error::other("no job's display has this number"));
    }
    let reservation = new_socket()?;
    bind(reservation.as_raw_fd(), &UnixAddr::new_abstract(socket_path(number).as_bytes())?)?;
    Ok(reservation)
}

/// A display's socket in the job's `/tmp`. Its file is removed when this is dropped.
struct DisplaySocket {
    folder: SocketFolder,
    number: u32,
    listener: UnixListener,
}

impl Drop for DisplaySocket {
    fn drop(&mut self) {
        // A socket that stays is removed with the job's `/tmp`.
        self.folder.remove(self.number).log_err();
    }
}

/// Waits for a program to connect. Never returns without a socket.
async fn accept(socket: Option<&DisplaySocket>) -> io::Result<UnixStream> {
    let Some(socket) = socket else { return std::future::pending().await };
    Ok(socket.listener.accept().await?.0)
}

/// A step's display.
pub(super) struct Display {
    pub state: SavedDisplay,
    _abstract_name: OwnedFd,
    /// `None` until a job is restored, and if the socket cannot be created then.
    socket: Option<DisplaySocket>,
    tunnel: Tunnel,
    /// A copy of the tunnel's descriptor, which is only waited for. tokio's `AsyncFd` would need unsafe code.
    changes: pipe::Receiver,
    /// A connection of which srun has not been told yet.
    accepted: Option<UnixStream>,
    /// The channel of the tasks' output, which is read only while srun keeps up.
    pub to_srun: Option<Sender<FromStep>>,
}

impl Display {
    /// Creates a display. Its number is random, so that it is most likely free on any node to which the job moves.
    pub(super) fn create(spec: &LaunchSpec, init: &ContainerInit) -> io::Result<Self> {
        if spec.sealed.is_some() {
            return Err(io::Error::other("a job with --workspace=sync has no X11 forwarding"));
        }
        let explain =
            |error: io::Error| io::Error::other(format!("cannot create a display in /tmp/.X11-unix: {error}"));
        let folder = SocketFolder::open(spec, init).map_err(explain)?;
        for _ in 0..NUMBER_TRIES {
            let number = rand::random_range(DISPLAY_NUMBERS);
            match reserve_abstract_name(number).and_then(|name| Ok((name, folder.listen(number)?))) {
                Ok((name, listener)) => {
                    let socket = DisplaySocket { folder, number, listener };
                    return Self::new(SavedDisplay { number, last_connection: 0 }, name, Some(socket));
                }
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                Err(error) => return Err(explain(error)),
            }
        }
        Err(explain(io::Error::other("no free number was found")))
    }

    /// Occupies the display of a step whose job is about to be restored. [`Display::listen_again`] must follow.
    ///
    /// If this fails, the tasks must not run on this node: whoever has the name would receive their windows.
    pub(super) fn reserve(saved: SavedDisplay) -> io::Result<Self> {
        let number = saved.number;
        let name = reserve_abstract_name(number)
            .map_err(|error| io::Error::other(format!("cannot reserve its X11 display :{number}: {error}")))?;
        Self::new(saved, name, None)
    }

    /// Creates the socket in the restored job's `/tmp`.
    pub(super) fn listen_again(&mut self, spec: &LaunchSpec, init: &ContainerInit) -> io::Result<()> {
        let number = self.state.number;
        let folder = SocketFolder::open(spec, init)?;
        folder.remove(number)?;
        let listener = folder.listen(number)?;
        self.socket = Some(DisplaySocket { folder, number, listener });
        Ok(())
    }

    fn new(state: SavedDisplay, abstract_name: OwnedFd, socket: Option<DisplaySocket>) -> io::Result<Self> {
        let tunnel = Tunnel::new()?;
        let changes = pipe::Receiver::from_owned_fd_unchecked(tunnel.as_fd().try_clone_to_owned()?)?;
        Ok(Self { state, _abstract_name: abstract_name, socket, tunnel, changes, accepted: None, to_srun: None })
    }

    /// Writes the step's Xauthority file, and returns the variables by which a task finds it and the display.
    pub(super) fn publish(&self, folder: &mut PipeFolder, step: u32, cookie: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        if cookie.len() != size_of::<Cookie>() {
            return Err(io::Error::other("srun sent an X11 cookie of the wrong length"));
        }
        let number = self.state.number;
        let name = format!("xauthority{step}");
        folder.file(&name, &authority_entry(FAMILY_WILD, b"", &number.to_string(), cookie))?;
        // With a plain `:NUMBER`, a program that cannot reach the socket tries a TCP port of the node.
        let display = format!("DISPLAY=unix/:{number}");
        Ok(vec![display.into_bytes(), format!("XAUTHORITY={RUN_DIR}/steps/{name}").into_bytes()])
    }

    pub(super) fn receive(&mut self, message: X11Message) {
        self.tunnel.receive(message);
    }

    /// Prepares for a dump. Returns the messages for srun about closed connections, or why the job cannot be saved.
    pub(super) fn close_for_dump(&mut self, dir: &JobDir) -> Result<Vec<X11Message>, &'static str> {
        let is_in_use = self.accepted.is_some() || self.tunnel.connection_count() > 0;
        if is_in_use && !leaving_marker(dir).exists() {
            return Err("a program is connected to its X11 display");
        }
        self.accepted = None;
        Ok(self.tunnel.close_all())
    }

    /// Sends one message to srun, or waits until there may be one. The future can be dropped without a loss.
    async fn turn(&mut self) -> Option<()> {
        let permit = self.to_srun.clone()?.reserve_owned().await.ok()?;
        if let Some(message) = self.open_accepted().or_else(|| self.tunnel.next_message()) {
            permit.send(FromStep { message: Some(ToSrun::X11(message)) });
            return Some(());
        }
        drop(permit);
        tokio::select! {
                    ready = self.changes.readable() => {
                        ready.ok()?;
                        // This clears the readiness. The next turn tries every socket.
                        #[expect(clippy::let_underscore_must_use, reason = "this error only clears the readiness")]
        let _ = self.changes.try_io(|| Err::<(), io::Error>(ErrorKind::WouldBlock.into()));
                    }
                    accepted = accept(self.socket.as_ref()) => match accepted {
                        Ok(stream) => self.accepted = Some(stream),
                        Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
                    },
                }
        Some(())
    }

    /// Adds the accepted connection to the tunnel, or closes it if there are too many. Returns the message for srun.
    fn open_accepted(&mut self) -> Option<X11Message> {
        let stream = self.accepted.take()?.into_std().ok()?;
        if self.tunnel.connection_count() >= CONNECTIONS_MAX {
            return None;
        }
        let number = self.state.last_connection.checked_add(1)?;
        self.tunnel.add(number, stream).ok()?;
        self.state.last_connection = number;
        Some(message(number, Event::Opened(true)))
    }
}

/// Does the next piece of a display's work. Never returns for a step without a display, or once srun is gone.
pub(super) async fn serve(display: &mut Option<Display>) {
    if let Some(display) = display
        && display.turn().await.is_some()
    {
        return;
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net;

    use super::*;

    fn saved(number: u32) -> SavedDisplay {
        SavedDisplay { number, last_connection: 0 }
    }

    #[tokio::test]
    async fn a_saved_display_is_reserved_only_if_nobody_has_its_name() {
        let display = DISPLAY_NUMBERS.rev().find_map(|number| Display::reserve(saved(number)).ok()).unwrap();
        let address = net::SocketAddr::from_abstract_name(socket_path(display.state.number)).unwrap();
        assert_eq!(net::UnixListener::bind_addr(&address).unwrap_err().kind(), ErrorKind::AddrInUse);
        // Programs try the socket file after this error.
        assert_eq!(net::UnixStream::connect_addr(&address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        assert!(Display::reserve(display.state).is_err());
        assert!(Display::reserve(saved(DISPLAY_NUMBERS.end)).is_err());
    }
}
