//! A test double for [`Sys`]: a small file system in memory, a log of all operations, and failures on demand.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_init::Order;

use super::budget::Budget;
use super::device::Device;
use super::identity::Identity;
use super::{AttachPoint, FileKind, Overlay, Owner, Sys};

/// Records operations as lines of text. Reads are answered from `files`, in which a folder also exists if anything
/// below it does.
#[derive(Default)]
pub struct RecordingSys {
    /// The content of each file, and `None` for each folder.
    pub files: RefCell<BTreeMap<PathBuf, Option<Vec<u8>>>>,
    /// The operations that would change something, in order.
    pub acts: RefCell<Vec<String>>,
    /// Makes the operations whose line contains this text fail with this errno.
    pub fail: RefCell<Option<(String, i32)>>,
    /// The symbolic links with their destinations.
    pub links: RefCell<BTreeMap<PathBuf, PathBuf>>,
    /// The paths that a user could exchange.
    pub users: RefCell<Vec<PathBuf>>,
    /// The folders that their users can look into, but root cannot.
    pub squashed: RefCell<Vec<PathBuf>>,
    /// The names of users and groups in the machine's directory, by id.
    pub directory: RefCell<BTreeMap<u32, String>>,
    /// The pids that were killed. They vanish from `cgroup.procs` files.
    pub killed: RefCell<Vec<i32>>,
}

impl RecordingSys {
    /// Returns a double that has these files, each given as path and content.
    pub fn with(files: &[(&str, &str)]) -> Self {
        let record = Self::default();
        for (path, text) in files {
            record.files.borrow_mut().insert(path.into(), Some(text.as_bytes().to_vec()));
        }
        record
    }

    fn act(&self, what: String) -> io::Result<()> {
        self.acts.borrow_mut().push(what.clone());
        match &*self.fail.borrow() {
            Some((text, errno)) if what.contains(text) => Err(io::Error::from_raw_os_error(*errno)),
            _ => Ok(()),
        }
    }

    fn exists(&self, path: &Path) -> bool {
        self.files.borrow().keys().any(|known| known.starts_with(path))
    }
}

impl Sys for RecordingSys {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let bytes = self.files.borrow().get(path).cloned().flatten().ok_or(io::ErrorKind::NotFound)?;
        // A killed process has no command line any more.
        if self.killed.borrow().iter().any(|pid| path == Path::new(&format!("/proc/{pid}/cmdline"))) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if path.ends_with("cgroup.procs") {
            let killed = self.killed.borrow();
            let text = String::from_utf8_lossy(&bytes).into_owned();
            let left: Vec<&str> =
                text.lines().filter(|line| !killed.iter().any(|pid| pid.to_string() == **line)).collect();
            return Ok(left.join("\n").into_bytes());
        }
        Ok(bytes)
    }

    fn read_in_root(&self, root: &Path, path: &Path) -> io::Result<Vec<u8>> {
        self.read(&root.join(path.strip_prefix("/").unwrap_or(path)))
    }

    fn open_as(&self, path: &Path, _: &Identity) -> io::Result<File> {
        self.act(format!("open {}", path.display()))?;
        Err(io::ErrorKind::NotFound.into())
    }

    fn unnamed_file(&self, _: &Path) -> io::Result<File> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn lock_file(&self, _: &Path) -> io::Result<File> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn hold_layer(&self, used: &Path) -> io::Result<()> {
        self.act(format!("hold {}", used.display()))
    }

    fn unpack(&self, _: &mut dyn Read, into: &Path, _: &Budget) -> io::Result<()> {
        self.act(format!("unpack {}", into.display()))
    }

    fn copy_layer(&self, layer: &Path, onto: &Path) -> io::Result<()> {
        self.act(format!("copy {} {}", layer.display(), onto.display()))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.act(format!("write {} {}", path.display(), String::from_utf8_lossy(bytes)))
    }

    fn create(&self, path: &Path, bytes: &[u8], mode: u32, owner: Owner) -> io::Result<()> {
        self.act(format!("create {} {mode:o} {owner:?}", path.display()))?;
        self.files.borrow_mut().insert(path.into(), Some(bytes.to_vec()));
        Ok(())
    }

    fn make_dir(&self, path: &Path, mode: u32, _: Owner) -> io::Result<()> {
        if self.exists(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.act(format!("mkdir {} {mode:o}", path.display()))?;
        self.files.borrow_mut().insert(path.into(), None);
        Ok(())
    }

    fn symlink(&self, to: &Path, at: &Path) -> io::Result<()> {
        self.act(format!("symlink {} {}", to.display(), at.display()))
    }

    fn link(&self, from: &Path, at: &Path) -> io::Result<()> {
        self.act(format!("link {} {}", from.display(), at.display()))
    }

    fn own(&self, path: &Path, mode: u32, owner: (u32, u32)) -> io::Result<()> {
        self.act(format!("own {} {mode:o} {owner:?}", path.display()))
    }

    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.act(format!("chmod {} {mode:o}", path.display()))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.act(format!("rename {} {}", from.display(), to.display()))
    }

    fn kind(&self, path: &Path) -> io::Result<FileKind> {
        if self.squashed.borrow().iter().any(|folder| path.starts_with(folder) && path != folder) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if let Some(to) = self.links.borrow().get(path) {
            return Ok(FileKind::Link(to.clone()));
        }
        match self.files.borrow().get(path) {
            Some(Some(_)) => Ok(FileKind::File),
            _ if self.exists(path) => Ok(FileKind::Dir),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn kind_as(&self, path: &Path, _: &Identity) -> io::Result<FileKind> {
        let squashed = self.squashed.take();
        let kind = self.kind(path);
        self.squashed.replace(squashed);
        kind
    }

    fn passwd_line(&self, uid: u32) -> Option<String> {
        self.directory.borrow().get(&uid).map(|name| format!("{name}:x:{uid}:{uid}::/home/{name}:/bin/zsh"))
    }

    fn group_name(&self, gid: u32) -> Option<String> {
        self.directory.borrow().get(&gid).cloned()
    }

    fn device(&self, path: &Path) -> io::Result<Device> {
        // A device is a file with a text such as `c 195 0`.
        let text = String::from_utf8_lossy(&self.read(path)?).into_owned();
        let mut words = text.split(' ');
        let is_block = words.next() == Some("b");
        let mut number = || words.next().and_then(|word| word.parse().ok()).ok_or(io::ErrorKind::InvalidData);
        Ok(Device { path: path.into(), is_block, major: number()?, minor: number()? })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let files = self.files.borrow();
        let below = files
            .keys()
            .filter_map(|known| known.strip_prefix(dir).ok())
            .filter_map(|relative| relative.components().next());
        let mut names: Vec<String> = below.map(|part| part.as_os_str().to_string_lossy().into_owned()).collect();
        names.dedup();
        if names.is_empty() && !self.exists(dir) { Err(io::ErrorKind::NotFound.into()) } else { Ok(names) }
    }

    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = self.list(dir)?;
        Ok(names.into_iter().filter(|name| matches!(self.kind(&dir.join(name)), Ok(FileKind::Dir))).collect())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        if !self.exists(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        // A control group is busy while it has processes or subgroups.
        if self.read(&path.join("cgroup.procs")).is_ok_and(|pids| !pids.is_empty()) || !self.list_dirs(path)?.is_empty()
        {
            return Err(io::Error::from_raw_os_error(libc::EBUSY));
        }
        self.act(format!("rmdir {}", path.display()))?;
        self.files.borrow_mut().retain(|known, _| !known.starts_with(path));
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.act(format!("rm {}", path.display()))?;
        self.files.borrow_mut().remove(path);
        Ok(())
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        self.act(format!("rm -r {}", path.display()))?;
        self.files.borrow_mut().retain(|known, _| !known.starts_with(path));
        Ok(())
    }

    fn reach(&self, path: &Path, _: &Identity) -> io::Result<PathBuf> {
        if self.exists(path) { Ok(path.into()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    fn private_mounts(&self) -> io::Result<()> {
        self.act("private mounts".into())
    }

    fn pin(&self, path: &Path, who: &Identity, at: &Path, recursive: bool) -> io::Result<()> {
        let all = if recursive { " and below" } else { "" };
        self.act(format!("pin {}{all} as {} at {}", path.display(), who.uid, at.display()))
    }

    fn bind(&self, path: &Path, at: &Path) -> io::Result<()> {
        self.act(format!("bind {} {}", path.display(), at.display()))
    }

    fn make_private(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn make_read_only(&self, at: &Path) -> io::Result<()> {
        self.act(format!("read-only {}", at.display()))
    }

    fn mount_memory(&self, at: &Path) -> io::Result<()> {
        self.act(format!("memory {}", at.display()))
    }

    fn make_device(&self, at: &Path, device: &Device) -> io::Result<()> {
        self.act(format!("device {} {}:{}", at.display(), device.major, device.minor))
    }

    fn attach(&self, source: &Path, read_only: bool, point: &AttachPoint<'_>, who: &Identity) -> io::Result<()> {
        let base = point.base.display();
        let path = point.path.display();
        let mode = if read_only { "ro" } else { "rw" };
        self.act(format!("attach {} {mode} at {base} {path} as {}", source.display(), who.uid))
    }

    fn create_as(&self, path: &Path, mode: u32, who: &Identity) -> io::Result<()> {
        self.act(format!("create {} {mode:o} as {}", path.display(), who.uid))?;
        self.files.borrow_mut().insert(path.into(), Some(Vec::new()));
        Ok(())
    }

    fn make_dir_as(&self, path: &Path, mode: u32, who: &Identity) -> io::Result<()> {
        if self.exists(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.act(format!("mkdir {} {mode:o} as {}", path.display(), who.uid))?;
        self.files.borrow_mut().insert(path.into(), None);
        Ok(())
    }

    fn only_root_changes(&self, path: &Path) -> io::Result<bool> {
        let theirs = self.users.borrow().iter().any(|users| path.starts_with(users));
        if theirs { Ok(false) } else { self.kind(path).map(|_| true) }
    }

    fn mount_together(&self, folders: &[&Path], target: &Path) -> io::Result<()> {
        let folders: Vec<String> = folders.iter().map(|folder| folder.display().to_string()).collect();
        self.act(format!("show {} at {}", folders.join(" and "), target.display()))
    }

    fn mount_overlay(&self, overlay: &Overlay) -> io::Result<()> {
        self.act(format!("overlay {} at {}", overlay.lower.join(":"), overlay.target.display()))
    }

    fn unmount(&self, path: &Path) -> io::Result<()> {
        self.act(format!("unmount {}", path.display()))
    }

    fn spawn(&self, program: &Path, args: &[String]) -> io::Result<i32> {
        self.act(format!("spawn {} {}", program.display(), args.join(" ")))?;
        Ok(100)
    }

    fn run(&self, program: &Path, args: &[String]) -> io::Result<(bool, String)> {
        self.act(format!("run {} {}", program.display(), args.join(" ")))?;
        Ok((true, String::new()))
    }

    fn kill(&self, pid: i32, signal: i32) -> io::Result<()> {
        self.act(format!("kill -{signal} {pid}"))?;
        // A call that fails leaves the process alive.
        self.killed.borrow_mut().push(pid);
        Ok(())
    }

    fn kill_all(&self, list: &dyn Fn() -> Vec<i32>) {
        for pid in list() {
            self.kill(pid, libc::SIGKILL).log_err();
        }
    }

    fn order(&self, pid: i32, order: Order) -> io::Result<()> {
        self.act(format!("order {order:?} {pid}"))
    }

    fn pause(&self, _: Duration) {}
    fn now_ms(&self) -> u64 {
        1_000
    }
}
