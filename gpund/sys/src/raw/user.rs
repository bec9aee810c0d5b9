//! Acting as another user, and user namespaces.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::ptr;

use gpun_host::log::Discard as _;

use super::check;
use crate::slot::Extent;

/// Runs `action` with a user's rights over files. Only this thread is affected.
///
/// Unless the user is root, all effective capabilities are dropped meanwhile. The kernel itself drops only those over
/// files. With the one over other processes, a user's path could lead through `/proc/PID/cwd` into a folder that is
/// closed to the user.
pub fn as_user<T>(uid: u32, gid: u32, groups: &[u32], action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let mut held = Capabilities::default();
    capabilities(libc::SYS_capget, &mut held)?;
    // SAFETY: getgroups fills a buffer of the stated length. The raw setgroups changes only this thread, as setfsuid
    // and setfsgid do.
    let _restore = unsafe {
        let count = check(libc::getgroups(0, ptr::null_mut()))?;
        let mut old_groups = vec![0; count as usize];
        check(libc::getgroups(count, old_groups.as_mut_ptr()))?;
        if libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) < 0 {
            return Err(io::Error::last_os_error());
        }
        let fsgid = libc::setfsgid(gid) as u32;
        let fsuid = libc::setfsuid(uid) as u32;
        SavedIdentity { fsuid, fsgid, groups: old_groups, capabilities: held }
    };
    // setfsuid and setfsgid report no errors, so their effect is checked.
    // SAFETY: with -1, setfsuid and setfsgid change nothing and return the current value.
    let has_switched = unsafe { libc::setfsuid(u32::MAX) as u32 == uid && libc::setfsgid(u32::MAX) as u32 == gid };
    let dropped = if uid == 0 {
        Ok(())
    } else {
        capabilities(libc::SYS_capset, &mut held.map(|[_, permitted, inheritable]| [0, permitted, inheritable]))
    };
    if !has_switched {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    dropped?;
    action()
}

/// Lets an action of [`as_user`] mark mounts with fanotify. The capability for that gives no right over files.
pub fn regain_admin() -> io::Result<()> {
    const CAP_SYS_ADMIN: u32 = 21;
    let mut held = Capabilities::default();
    capabilities(libc::SYS_capget, &mut held)?;
    held[0][0] |= 1 << CAP_SYS_ADMIN;
    capabilities(libc::SYS_capset, &mut held)
}

/// A thread's identity towards files. Dropping it restores that identity, even after a panic.
struct SavedIdentity {
    fsuid: u32,
    fsgid: u32,
    groups: Vec<libc::gid_t>,
    capabilities: Capabilities,
}

impl Drop for SavedIdentity {
    fn drop(&mut self) {
        // The capabilities come first, because `setgroups` needs one. This cannot fail: they are still permitted.
        capabilities(libc::SYS_capset, &mut self.capabilities).log_err();
        // SAFETY: the arguments are integers and a live slice; they are the values that held before.
        unsafe {
            libc::setfsuid(self.fsuid);
            libc::setfsgid(self.fsgid);
            libc::syscall(libc::SYS_setgroups, self.groups.len(), self.groups.as_ptr());
        }
    }
}

/// The kernel's capability sets (version 3): effective, permitted and inheritable, first the low halves and then the
/// high ones.
type Capabilities = [[u32; 3]; 2];

/// Reads (`capget`) or sets (`capset`) this thread's capabilities.
pub(crate) fn capabilities(call: libc::c_long, sets: &mut Capabilities) -> io::Result<()> {
    const VERSION_3: u32 = 0x2008_0522;
    let mut header = [VERSION_3, 0];
    // SAFETY: the pid 0 in the header means this thread; both arrays have the kernel's layout and live through the
    // call.
    check(unsafe { libc::syscall(call, header.as_mut_ptr(), sets.as_mut_ptr()) } as libc::c_int).map(drop)
}

/// Selects the network namespace that [`new_namespaces`] returns.
#[derive(Clone, Copy)]
pub enum NetworkNamespace {
    /// A new one, which belongs to the new user namespace.
    New,
    /// This thread's.
    Inherited,
}

/// Descriptors that keep two namespaces alive.
pub struct Namespaces {
    pub user: OwnedFd,
    pub network: OwnedFd,
}

/// Makes a user namespace with these maps of users and of groups.
pub fn new_namespaces(maps: &[Vec<Extent>; 2], network: NetworkNamespace) -> io::Result<Namespaces> {
    let flags = match network {
        NetworkNamespace::New => libc::CLONE_NEWUSER | libc::CLONE_NEWNET,
        NetworkNamespace::Inherited => libc::CLONE_NEWUSER,
    };
    // A child holds the namespaces until they are open. It ends when its input is closed.
    let mut command = Command::new("/bin/cat");
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    // SAFETY: between fork and exec only unshare(2) is called, which touches no memory of ours.
    unsafe { command.pre_exec(move || check(libc::unshare(flags)).map(drop)) };
    let mut child = command.spawn()?;
    let namespaces = map_and_open_namespaces(child.id(), maps);
    drop(child.stdin.take());
    child.wait()?;
    namespaces
}

fn map_and_open_namespaces(pid: u32, [users, groups]: &[Vec<Extent>; 2]) -> io::Result<Namespaces> {
    std::fs::write(format!("/proc/{pid}/uid_map"), format_id_map(users))?;
    std::fs::write(format!("/proc/{pid}/gid_map"), format_id_map(groups))?;
    Ok(Namespaces {
        user: File::open(format!("/proc/{pid}/ns/user"))?.into(),
        network: File::open(format!("/proc/{pid}/ns/net"))?.into(),
    })
}

/// Formats a map for `/proc/PID/uid_map`, without the empty extents that the kernel would refuse.
fn format_id_map(map: &[Extent]) -> String {
    let extents = map.iter().filter(|(.., count)| *count > 0);
    extents.map(|(inside, outside, count)| format!("{inside} {outside} {count}\n")).collect()
}

/// Makes the command's child root of the user namespace, without other groups. The namespace must stay open until the
/// child has started.
pub fn as_root_of(command: &mut Command, user_namespace: &OwnedFd) {
    let namespace = user_namespace.as_raw_fd();
    // SAFETY: the closure makes only system calls, in a child with one thread.
    unsafe {
        command.pre_exec(move || {
            check(libc::setgroups(0, ptr::null()))?;
            check(libc::setns(namespace, libc::CLONE_NEWUSER))?;
            check(libc::setresgid(0, 0, 0))?;
            check(libc::setresuid(0, 0, 0)).map(drop)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_comes_no_further_through_other_processes() {
        let mut other = Command::new("sleep").arg("1000").spawn().unwrap();
        let look = || std::fs::read_link(format!("/proc/{}/cwd", other.id())).map_err(|error| error.kind());
        let as_user = |uid| as_user(uid, uid, &[], || look().map_err(io::Error::from)).map_err(|error| error.kind());
        let seen = [look(), as_user(7001), look(), as_user(0)];
        other.kill().unwrap();
        other.wait().unwrap();
        let here = Ok(std::env::current_dir().unwrap());
        assert_eq!(seen, [here.clone(), Err(io::ErrorKind::PermissionDenied), here.clone(), here]);
    }
}
