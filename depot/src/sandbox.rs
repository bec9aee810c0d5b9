//! Confines the processes that use files for somebody who has an SSH key instead of a shell account (ADR 0056): her
//! commands, her sync agent, and the dashboard's.
//!
//! Each gets a root folder with her home, and the few things that it needs besides. A path or a link to anything else
//! leads nowhere, whenever it was made. Only the home can be written, nothing in it can be executed, and there is no
//! shell. So no option or configuration file can start a program of hers.

use std::{
    env,
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, OpenOptionsExt, symlink},
    },
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use gpun_proto::{
    CONTROLLER_SOCKET, pb,
    quick::{BlockingClient, CallError, Code},
};
use nix::{
    errno::Errno,
    libc,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
    sys::prctl,
    unistd::{Uid, getgid, getuid, pivot_root, setfsuid, setuid},
};

use crate::error::with_path;

pub const SYSTEM_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// The shell that the account appears to have. It does not exist in the sandbox.
pub const SHELL_IN_JOBS: &str = "/bin/bash";

/// Exists only in the sandbox. A variable would be passed on to jobs.
const MARKER_FILE: &str = "/.gpun-shell";
const FILES_OF_ALL: [&str; 5] = ["/dev/null", "/dev/random", "/dev/urandom", "/etc/ld.so.cache", "/etc/localtime"];
/// An `exec` keeps the process's id, so `self` stays right.
const FILES_OF_GPUNION: [&str; 9] = [
    crate::local_folder::ACTIVE_EXPORTS,
    "/dev/tty",
    "/etc/hosts",
    "/etc/resolv.conf",
    "/proc/self/fd",
    "/proc/self/fdinfo",
    "/proc/self/mountinfo",
    "/proc/self/status",
    "/proc/sys/kernel/random/boot_id",
];
/// Where the new root is put together. Any folder would do, because the sources are opened before it is covered.
const STAGE: &str = "/tmp";
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(15);

const NO_PROGRAMS: u64 = libc::MOUNT_ATTR_NOEXEC | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;
const NONE: Option<&str> = None;

pub fn is_confined() -> bool {
    Path::new(MARKER_FILE).exists()
}

/// Adds the likely cause to a failure to create a file. A folder that is a link to the outside seems to be in the way.
pub(crate) fn explain(error: io::Error) -> io::Error {
    use io::ErrorKind::{AlreadyExists, NotFound, ReadOnlyFilesystem};
    if matches!(error.kind(), AlreadyExists | NotFound | ReadOnlyFilesystem) && is_confined() {
        return io::Error::new(error.kind(), format!("{error}; this account cannot write outside of its home"));
    }
    error
}

/// What a process sees besides the home.
pub struct Sandbox {
    /// Folders and files that can only be read.
    data: Vec<PathBuf>,
    /// Programs, libraries, devices and the like, which keep the machine's rights.
    system_files: Vec<PathBuf>,
    /// Each link's path and target.
    links: Vec<(PathBuf, PathBuf)>,
    namespaces: CloneFlags,
}

impl Sandbox {
    fn with_files(mut system_files: Vec<PathBuf>) -> Self {
        system_files.extend(FILES_OF_ALL.map(PathBuf::from));
        Self { data: Vec::new(), system_files, links: Vec::new(), namespaces: CloneFlags::CLONE_NEWNS }
    }

    /// For a program of the system that copies files. It gets no network.
    pub fn for_transfer(program: &Path) -> io::Result<Self> {
        let mut sandbox = Self::with_files(with_libraries(program)?);
        sandbox.namespaces |= CloneFlags::CLONE_NEWNET;
        Ok(sandbox)
    }

    /// For a process of gpunion that uses only the home.
    pub fn for_home() -> Self {
        Self::with_files(FILES_OF_GPUNION.map(PathBuf::from).into())
    }

    /// For a process of gpunion that calls the cluster, and may send a workspace with the site's images and data.
    pub fn for_cluster(cluster_dir: &Path) -> io::Result<Self> {
        let mut sandbox = Self::for_home();
        sandbox.data.push(cluster_dir.to_owned());
        sandbox.data.extend(fetch_site_paths(cluster_dir).map_err(io::Error::other)?.into_iter().map(PathBuf::from));
        // It says which files of a workspace are tracked.
        if let Some(git) = find_program("git", SYSTEM_PATH) {
            sandbox.system_files.extend(with_libraries(&git)?);
        }
        Ok(sandbox)
    }

    /// Adds the static program that this process will become.
    pub fn with_program(mut self, program: &Path) -> Self {
        self.system_files.push(program.to_owned());
        self.links.push(("/proc/self/exe".into(), program.to_owned()));
        self
    }

    /// Confines this process, which must have one thread and the user's groups. A home that is not hers is left out.
    ///
    /// Root becomes the user. The user herself needs a user namespace, and can change its mounts until her next `exec`.
    pub fn enter(self, uid: Uid, name: &str, home: &Path) -> io::Result<()> {
        prctl::set_no_new_privs()?;
        if getuid().is_root() {
            // A file server may refuse root. This leaves the right to mount.
            setfsuid(uid);
        } else {
            enter_user_namespace().map_err(|error| {
                io::Error::other(format!(
                    "this machine refuses a user namespace ({error}): ask an operator to see \"SSH keys\" in the manual"
                ))
            })?;
        }
        unshare(self.namespaces)?;
        // A sandbox must not keep alive what the machine unmounts.
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        self.change_root(uid, home)?;
        fs::create_dir_all("/etc")?;
        fs::write("/etc/passwd", format!("{name}:x:{uid}:{}::{}:{SHELL_IN_JOBS}\n", getgid(), home.display()))?;
        File::create_new(MARKER_FILE)?;
        restrict(Path::new("/"), NO_PROGRAMS | libc::MOUNT_ATTR_RDONLY, 0)?;
        Ok(setuid(uid)?)
    }

    fn change_root(mut self, uid: Uid, home: &Path) -> io::Result<()> {
        let mut data: Vec<_> = self.data.into_iter().map(|path| (path, libc::MOUNT_ATTR_RDONLY)).collect();
        if is_own_home(uid, home) {
            data.push((home.to_owned(), 0));
        }
        let mut mounts = Vec::new();
        for (path, attributes) in data.into_iter().filter(|(path, _)| path.exists()) {
            // Jobs record real paths, which must mean the same inside and outside.
            let real = path.canonicalize()?;
            mounts.push((open_path(&real)?, real.clone(), attributes | NO_PROGRAMS));
            self.links.push((path, real));
        }
        for path in self.system_files.into_iter().filter(|path| path.exists()) {
            mounts.push((open_path(&path)?, path, 0));
        }
        mount(Some("tmpfs"), STAGE, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
        env::set_current_dir(STAGE)?;
        for (source, path, attributes) in mounts {
            bind(&source, path.strip_prefix("/").unwrap_or(&path), attributes).map_err(with_path(&path))?;
        }
        pivot_root(".", ".")?;
        umount2(".", MntFlags::MNT_DETACH)?;
        // Until now, a link would have led into the machine's own folders.
        for (link, target) in self.links.iter().filter(|(link, _)| link.symlink_metadata().is_err()) {
            fs::create_dir_all(link.parent().unwrap_or(link))?;
            symlink(target, link).map_err(with_path(link))?;
        }
        Ok(())
    }
}

pub fn is_own_home(uid: Uid, home: &Path) -> bool {
    open_path(home).and_then(|folder| folder.metadata()).is_ok_and(|folder| folder.uid() == uid.as_raw())
}

pub fn find_program(name: &str, search_path: &str) -> Option<PathBuf> {
    env::split_paths(search_path).map(|folder| folder.join(name)).find(|path| path.is_file())
}

fn fetch_site_paths(cluster_dir: &Path) -> Result<Vec<String>, CallError> {
    let mut client = BlockingClient::connect(&cluster_dir.join(CONTROLLER_SOCKET))?;
    client.set_timeout(Some(CONTROLLER_TIMEOUT))?;
    match client.list_ssh_keys(&pb::ListSshKeysRequest {}) {
        // This is a lent machine.
        Err(error) if error.code() == Some(Code::PermissionDenied) => Ok(Vec::new()),
        reply => Ok(reply?.site_paths),
    }
}

/// Returns a program, its loader and its libraries. It asks the loader for them, as `ldd` does.
fn with_libraries(program: &Path) -> io::Result<Vec<PathBuf>> {
    let listed = Command::new(program).env("LD_TRACE_LOADED_OBJECTS", "1").current_dir("/").output()?.stdout;
    let listed = String::from_utf8_lossy(&listed);
    let paths = listed.lines().filter_map(|line| line.split_once(" (0x")?.0.split_whitespace().last());
    Ok(paths.map(PathBuf::from).filter(|path| path.is_absolute()).chain([program.to_owned()]).collect())
}

fn enter_user_namespace() -> io::Result<()> {
    let uid = getuid();
    let gid = getgid();
    unshare(CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))
}

fn open_path(path: &Path) -> io::Result<File> {
    // An automounter acts only on a path that is opened as a folder.
    let kind = if path.is_dir() { libc::O_DIRECTORY } else { 0 };
    File::options().read(true).custom_flags(libc::O_PATH | kind).open(path).map_err(with_path(path))
}

fn bind(source: &File, target: &Path, attributes: u64) -> io::Result<()> {
    if source.metadata()?.is_dir() {
        fs::create_dir_all(target)?;
    } else if !target.exists() {
        fs::create_dir_all(target.parent().unwrap_or(target))?;
        File::create_new(target)?;
    }
    let source = format!("/proc/self/fd/{}", source.as_raw_fd());
    mount(Some(source.as_str()), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    restrict(target, attributes, libc::AT_RECURSIVE)
}

#[expect(unsafe_code, reason = "nix lacks mount_setattr, and a remount does not reach the mounts below its own")]
fn restrict(mount_point: &Path, attr_set: u64, flags: libc::c_int) -> io::Result<()> {
    let mount = open_path(mount_point)?;
    let attributes = libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let flags = flags | libc::AT_EMPTY_PATH;
    let size = size_of_val(&attributes);
    // SAFETY: the attributes have that size and live through the call.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), c"".as_ptr(), flags, &raw const attributes, size)
    })?;
    Ok(())
}
