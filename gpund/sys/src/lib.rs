//! Access to the machine: system calls, control groups, clocks and devices.
//!
//! The operations that a container needs form one trait, [`Sys`]. [`Linux`] implements it for real. Tests use a double
//! that records the calls and can make any of them fail.
//!
//! This crate is internal to gpund, which re-exports it as `sys`.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod budget;
pub mod cgroup;
pub mod clock;
pub mod confine;
pub mod cuda;
pub mod device;
pub mod ebpf;
pub mod firewall;
pub mod fuse;
pub mod identity;
pub mod layer;
mod linux;
pub mod overlay;
pub mod pmix;
pub mod probe;
pub mod process;
pub mod processor;
pub mod raw;
pub mod record;
pub mod runc;
pub mod slot;
pub mod text;
pub mod tree;
pub mod unlinked;
pub mod version;
pub mod volume;

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_init::Order;

use budget::Budget;
use device::Device;
use identity::Identity;

pub use confine::reset_cpu_affinity;
pub use gpun_host::file::ignore_not_found;
pub use linux::{Linux, wait_for_orders};
pub use overlay::OWNED_LAYERS;
pub use raw::{
    ProcessHandle, ReapedChild, as_user, become_session_leader, become_subreaper, child_signal_fd, has_xattr, reap,
    set_xattr,
};

/// The uid and gid of a new file or folder. With `None` it belongs to this process.
pub type Owner = Option<(u32, u32)>;

/// The type of a file. A link is not followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileKind {
    Dir,
    /// A symbolic link to this path.
    Link(PathBuf),
    /// Anything else, including devices, sockets and pipes.
    File,
}

/// The parameters of an overlayfs mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    /// The folder that holds the lower folders.
    pub layers: PathBuf,
    /// The names of the lower folders in `layers`, topmost first.
    pub lower: Vec<String>,
    /// The folder that receives all writes.
    pub upper: PathBuf,
    /// The kernel's working folder, on the file system of `upper`. The lower folders are prepared beside it.
    pub work: PathBuf,
    /// The mount point.
    pub target: PathBuf,
    /// The uid and gid in the container that own `/` and the files of `image_user`. Their own files in the lower
    /// folders appear as those of `image_user`. With `None` all files keep their owners.
    pub owner: Option<(u32, u32)>,
    /// The uid and gid for which the image was made.
    pub image_user: (u32, u32),
    /// The slot into which all owners are then shifted.
    pub slot: Option<slot::Slot>,
}

/// A mount point that a user has chosen, for [`Sys::attach`].
#[derive(Clone, Copy, Debug)]
pub struct AttachPoint<'a> {
    /// A folder that the node has chosen.
    pub base: &'a Path,
    /// The mount point, relative to `base`.
    pub path: &'a Path,
    /// The umask for the folders and the file that have to be made.
    pub umask: u32,
}

/// The operations on the machine that starting and ending a job needs. Errors are the kernel's own.
///
/// A method that takes an [`Identity`] checks permissions as that user.
pub trait Sys {
    /// Reads at most 16 MiB of a file. Fails if the path is a link.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Writes to an existing file in one call, as the kernel's control files require.
    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;
    /// Reads at most 16 MiB of a file, resolving its path as if `root` were `/`.
    fn read_in_root(&self, root: &Path, path: &Path) -> io::Result<Vec<u8>>;
    /// Opens a plain file or a folder for reading.
    fn open_as(&self, path: &Path, who: &Identity) -> io::Result<File>;
    /// Creates a file in `dir` that has no name, and vanishes when it is closed.
    fn unnamed_file(&self, dir: &Path) -> io::Result<File>;
    /// Waits for the exclusive lock on a file, which is created if necessary. Closing the file releases the lock.
    fn lock_file(&self, path: &Path) -> io::Result<File>;
    /// Locks a layer's use file until this process ends. See `gpund_store::image::collect`.
    fn hold_layer(&self, used: &Path) -> io::Result<()>;
    /// Unpacks a layer into an empty folder. See [`layer::unpack`].
    fn unpack(&self, layer: &mut dyn Read, into: &Path, budget: &Budget) -> io::Result<()>;
    /// Copies an unpacked layer onto a folder. See [`layer::copy_layer`].
    fn copy_layer(&self, layer: &Path, onto: &Path) -> io::Result<()>;
    /// Creates a file. An existing one is replaced, never followed or written into.
    fn create(&self, path: &Path, bytes: &[u8], mode: u32, owner: Owner) -> io::Result<()>;
    /// Makes a folder with this mode. Fails with `AlreadyExists` if the path exists.
    fn make_dir(&self, path: &Path, mode: u32, owner: Owner) -> io::Result<()>;
    /// Makes a symbolic link at `at` that leads to `to`.
    fn symlink(&self, to: &Path, at: &Path) -> io::Result<()>;
    /// Makes a hard link, or a copy where the file system allows no link.
    fn link(&self, from: &Path, at: &Path) -> io::Result<()>;
    /// Changes the owner and the mode. A link is followed.
    fn own(&self, path: &Path, mode: u32, owner: (u32, u32)) -> io::Result<()>;
    /// Changes the mode. A link is followed.
    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Returns the type of a file, without following a link.
    fn kind(&self, path: &Path) -> io::Result<FileKind>;
    /// Returns the type of a file as that user sees it. A file server may show root less (`root_squash`).
    fn kind_as(&self, path: &Path, _who: &Identity) -> io::Result<FileKind> {
        self.kind(path)
    }

    /// Returns the entry for a uid in the machine's user directory, as a line of `/etc/passwd`.
    fn passwd_line(&self, _uid: u32) -> Option<String> {
        None
    }

    /// Returns the name for a gid in the machine's user directory.
    fn group_name(&self, _gid: u32) -> Option<String> {
        None
    }

    /// See [`Device::find`].
    fn device(&self, path: &Path) -> io::Result<Device>;
    /// Returns the names in a folder, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Returns the names of the subfolders, in any order.
    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Removes an empty folder or a control group.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a folder and everything below it, without following links. A missing folder is not an error.
    fn remove_tree(&self, path: &Path) -> io::Result<()>;
    /// Returns the canonical path, if that user may reach it.
    fn reach(&self, path: &Path, who: &Identity) -> io::Result<PathBuf>;
    /// Moves this thread into a new mount namespace. The host's mounts and unmounts still propagate into it.
    fn private_mounts(&self) -> io::Result<()>;
    /// Opens `path` as that user and binds the opened file to `at`. A link at the end is not followed. Fails if the
    /// path is not canonical any more, because somebody has exchanged a folder in it.
    fn pin(&self, path: &Path, who: &Identity, at: &Path, recursive: bool) -> io::Result<()>;
    /// Binds `path` to `at`, without the mounts below it.
    fn bind(&self, path: &Path, at: &Path) -> io::Result<()>;
    /// Keeps what the host mounts later from appearing below the mount at `at`.
    fn make_private(&self, at: &Path) -> io::Result<()> {
        raw::make_private(at)
    }

    /// Makes a mount and all mounts below it read-only.
    fn make_read_only(&self, at: &Path) -> io::Result<()>;
    /// Mounts an empty tmpfs that only root can enter.
    fn mount_memory(&self, at: &Path) -> io::Result<()>;
    /// Makes a device file that everybody may open.
    fn make_device(&self, at: &Path, device: &Device) -> io::Result<()>;
    /// Binds `source` to a mount point that is opened or made as that user, through no link.
    fn attach(&self, source: &Path, read_only: bool, point: &AttachPoint<'_>, who: &Identity) -> io::Result<()>;
    /// Creates an empty file as that user. Fails with `AlreadyExists` if the path exists.
    fn create_as(&self, path: &Path, mode: u32, who: &Identity) -> io::Result<()>;
    /// Makes a folder as that user, whatever this process's umask is. Fails with `AlreadyExists` if the path exists.
    fn make_dir_as(&self, path: &Path, mode: u32, who: &Identity) -> io::Result<()>;
    /// Returns true if only root can put something else at `path`. Fails if the path does not exist.
    fn only_root_changes(&self, path: &Path) -> io::Result<bool>;
    /// Mounts the union of several folders read-only. Of files with the same name, the first folder's is visible.
    fn mount_together(&self, folders: &[&Path], target: &Path) -> io::Result<()>;
    /// Mounts an overlay. This process's working directory is `/` afterwards.
    fn mount_overlay(&self, overlay: &Overlay) -> io::Result<()>;
    /// Detaches the mount at `path`, even if it is busy.
    fn unmount(&self, path: &Path) -> io::Result<()>;
    /// Starts a program that dies with this process, and returns its pid. Its output goes to this process's standard
    /// error.
    fn spawn(&self, program: &Path, args: &[String]) -> io::Result<i32>;
    /// Runs a program to its end. Returns whether it succeeded, and its standard error.
    fn run(&self, program: &Path, args: &[String]) -> io::Result<(bool, String)>;
    /// Sends a signal to a child. It must not have been reaped yet, or its pid may belong to another process.
    fn kill(&self, pid: i32, signal: i32) -> io::Result<()>;
    /// Sends SIGKILL to every process that `list` returns. Calls `list` again to spare a process that has reused a pid.
    fn kill_all(&self, list: &dyn Fn() -> Vec<i32>);
    /// Sends an order to a container's process 1.
    fn order(&self, pid: i32, order: Order) -> io::Result<()>;
    /// Sleeps.
    fn pause(&self, time: Duration);
    /// Returns the Unix time in milliseconds. The wall clock is read only at the first call, so setting it later
    /// changes no duration.
    fn now_ms(&self) -> u64;
}

/// Waits for a child until `deadline`, and then kills it and returns `None`. A killed child is not reaped, because it
/// may hang in the kernel.
pub fn wait_until(child: &mut Child, deadline: Instant) -> io::Result<Option<ExitStatus>> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if Instant::now() >= deadline {
            child.kill()?;
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Writes a line to standard error. `eprintln!` would panic if that is a file on a full disk.
pub fn log_line(line: &str) {
    writeln!(io::stderr(), "{line}").log_err();
}

/// Makes a folder unless it exists.
pub fn ensure_dir(sys: &dyn Sys, path: &Path, mode: u32, owner: Owner) -> io::Result<()> {
    match sys.make_dir(path, mode, owner) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Makes a folder and its missing ancestors, with mode 0755.
pub fn ensure_dirs(sys: &dyn Sys, path: &Path) -> io::Result<()> {
    match sys.make_dir(path, 0o755, None) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => match path.parent() {
            Some(parent) => {
                ensure_dirs(sys, parent)?;
                ensure_dir(sys, path, 0o755, None)
            }
            None => Err(error),
        },
        other => other,
    }
}

/// Follows `path` for as long as its last part is a link, but at most 16 times.
pub fn behind_links(sys: &dyn Sys, path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..16 {
        let Ok(FileKind::Link(destination)) = sys.kind(&path) else { break };
        path = match path.parent() {
            Some(parent) => parent.join(destination),
            None => destination,
        };
    }
    path
}

/// Finds a program in the system's usual folders. `PATH` is ignored.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let usual = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];
    usual.iter().map(|dir| Path::new(dir).join(name)).find(|path| path.is_file())
}
