//! Resets a job's connections to Unix sockets outside it, as [`super::connections`] does for TCP.
//!
//! CRIU refuses such a connection unless [`dump_options`] names the job's end. [`record`] finds in the images which of
//! them lead outside, and [`restore`] replaces those by sockets whose peer has closed. What the job had not read is lost.
//!
//! A connection to one of gpunion's own programs is left to fail the dump. It belongs to a command such as `squeue`,
//! which would fail after a reset, and has usually finished by the next try.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::{fs, io};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, getsockopt, socketpair, sockopt};

use super::connections::{self, SocketFields};
use crate::checkpoint::files::held::{OpenFiles, socket_inode};
use crate::checkpoint::files::view::ContainerView;
use crate::checkpoint::images::{FILES_IMAGE, Image, Message, file, unix};
use crate::sys::ProcessHandle;

const FIELDS: SocketFields = SocketFields { family: file::UNIX, inode: unix::INODE, signals: unix::SIGNALS };

/// Returns the options with which CRIU accepts the connections of these frozen processes. It ignores the option for a
/// connection within the job.
pub(crate) fn dump_options(pids: &[i32]) -> io::Result<String> {
    let mut options = String::new();
    let mut seen = BTreeSet::new();
    for &pid in pids {
        // A process that has exited holds nothing.
        let Ok(entries) = fs::read_dir(format!("/proc/{pid}/fd")) else { continue };
        for entry in entries.flatten() {
            let Some(inode) = fs::read_link(entry.path()).ok().and_then(|target| socket_inode(&target)) else {
                continue;
            };
            if let Ok(descriptor) = entry.file_name().to_string_lossy().parse()
                && seen.insert(inode)
                && may_reset(&ProcessHandle::open(pid)?.descriptor(descriptor)?.into())
            {
                #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
                let _ = writeln!(options, "external unix[{inode}]");
            }
        }
    }
    Ok(options)
}

/// Returns whether a socket of any kind is a connected Unix socket, and its peer is not one of gpunion's programs.
fn may_reset(socket: &UnixStream) -> bool {
    if socket.peer_addr().is_err() {
        return false;
    }
    let Ok(peer) = getsockopt(socket, sockopt::PeerCredentials) else { return false };
    let program = fs::read_link(format!("/proc/{}/exe", peer.pid())).unwrap_or_default();
    !program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"gpun"))
}

/// Returns the inodes of the sockets that a restore must reset: those that lead outside, and those whose reset by an
/// earlier restore the job has not noticed yet. CRIU would turn the latter into an orderly end.
pub(crate) fn record(open: &OpenFiles, images: &Path) -> io::Result<BTreeSet<u64>> {
    let files = Image::read(&images.join(FILES_IMAGE))?;
    let mut reset = leading_outside(&files);
    for inode in files.parts(file::UNIX).filter_map(|socket| socket.number(unix::INODE)) {
        let Some(held) = open.sockets.get(&inode) else { continue };
        let socket = ProcessHandle::open(held.pid)?.descriptor(held.descriptor)?;
        if connections::has_pending_error(socket.as_fd()) {
            reset.insert(inode);
        }
    }
    Ok(reset)
}

fn is_external(socket: &Message) -> bool {
    socket.number(unix::CRIU_FLAGS).is_some_and(|flags| flags & unix::EXTERNAL != 0)
}

/// Returns the inodes of the job's sockets whose peers the job does not hold.
fn leading_outside(files: &Image) -> BTreeSet<u64> {
    let mut peers = BTreeMap::new();
    for socket in files.parts(file::UNIX).filter(|socket| !is_external(socket)) {
        peers.insert(socket.number(unix::INODE).unwrap_or(0), socket.number(unix::PEER).unwrap_or(0));
    }
    peers.iter().filter(|(_, peer)| **peer != 0 && !peers.contains_key(peer)).map(|(inode, _)| *inode).collect()
}

/// Replaces the sockets with these inodes in the images. Returns each new one with the name by which CRIU asks for it.
pub(crate) fn restore(
    inodes: &BTreeSet<u64>,
    files: &mut Image,
    images: &Path,
    view: &ContainerView,
) -> io::Result<Vec<(String, OwnedFd)>> {
    files.records.retain(|record| !record.part(file::UNIX).is_some_and(|socket| is_external(&socket)));
    let mut new_sockets = BTreeMap::new();
    for socket in files.parts(file::UNIX) {
        if let Some(inode) = socket.number(unix::INODE).filter(|inode| inodes.contains(inode)) {
            new_sockets.insert(inode, view.as_user(|| reset_socket_like(&socket))?);
        }
    }
    connections::inherit(new_sockets, FIELDS, files, images)
}

/// Returns a socket of the saved one's type, whose peer has reset the connection.
fn reset_socket_like(saved: &Message) -> io::Result<OwnedFd> {
    let kind = SockType::try_from(saved.number(unix::TYPE).unwrap_or(0) as i32)?;
    let (ours, theirs) = socketpair(AddressFamily::Unix, kind, None, SockFlag::SOCK_CLOEXEC)?;
    // Closing a socket that has unread bytes resets the connection. The job would take an orderly end for complete.
    nix::unistd::write(&ours, b"x")?;
    drop(theirs);
    let flags = OFlag::from_bits_truncate(saved.number(unix::FLAGS).unwrap_or(0) as i32);
    fcntl(&ours, FcntlArg::F_SETFL(flags & OFlag::O_NONBLOCK))?;
    Ok(ours)
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    fn message(fields: &[(u64, u64)]) -> Message {
        let mut message = Message::default();
        for &(field, number) in fields {
            message.set_numbers(field, [number]);
        }
        message
    }

    #[test]
    fn a_socket_leads_outside_unless_the_job_holds_its_peer() {
        let mut files = Image::default();
        // A pair, a listener, a connection to the outside with its peer, and one that is not accepted yet.
        for (inode, peer, flags) in [(1, 2, 0), (2, 1, 0), (3, 0, 0), (4, 5, 0), (5, 0, unix::EXTERNAL), (6, 7, 0)] {
            let socket = message(&[(unix::INODE, inode), (unix::PEER, peer), (unix::CRIU_FLAGS, flags)]);
            let mut record = Message::default();
            record.set_bytes(file::UNIX, socket.encode());
            files.records.push(record);
        }
        assert_eq!(leading_outside(&files), BTreeSet::from([4, 6]));
    }

    #[test]
    fn a_replaced_socket_gives_an_error_and_not_an_end() {
        for kind in [libc::SOCK_STREAM, libc::SOCK_SEQPACKET] {
            let socket = reset_socket_like(&message(&[(unix::TYPE, kind as u64)])).unwrap();
            assert!(connections::has_pending_error(socket.as_fd()));
            assert_eq!(nix::unistd::read(&socket, &mut [0]), Err(Errno::ECONNRESET));
        }
        let socket = reset_socket_like(&message(&[(unix::TYPE, libc::SOCK_DGRAM as u64)])).unwrap();
        assert_eq!(nix::unistd::write(&socket, b"log"), Err(Errno::ECONNREFUSED));
        assert!(reset_socket_like(&message(&[(unix::TYPE, 99)])).is_err());
    }
}
