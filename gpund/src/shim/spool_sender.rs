//! Copies a training's spool to its state folder, once the job's processes have ended.
//!
//! The job controls both folders. So the copy has the user's rights, finds the state folder among the mounts of the
//! job's container, and follows no link below either folder. It can write only where the job itself could.
//!
//! An orphan has no container, and its state folder comes from [`super::spool_target`]. A later attempt may be using that
//! folder, so an orphan replaces no file, and brings back no save that has been removed.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use gpun_host::log::Discard as _;

use crate::container::spool;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::identity::Identity;
use crate::sys::{as_user, raw};

const ENTRIES_MAX: usize = 10_000;

/// A file is synced in pieces of this size, so that a slow file server can be told from one that hangs.
const PIECE_BYTES: u64 = 64 << 20;

/// How long one piece may take. An NFS server takes no writes for 90 s after its restart.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

/// The means to send the spool of one attempt.
pub(super) struct SpoolSender {
    spool: PathBuf,
    /// `None` for an orphan.
    container: Option<Container>,
    /// The state folder's path in the container, or else on the machine.
    state: PathBuf,
    user: Identity,
    umask: u32,
    /// Holes and hard links can make the files far longer than the room that they take.
    bytes_max: u64,
}

struct Container {
    /// The mount namespace, which would otherwise lose its mounts with its last process.
    _mounts: File,
    root: File,
}

impl SpoolSender {
    /// Prepares for the end of the running container whose process 1 is `init_pid`.
    pub(super) fn new(dir: &JobDir, spec: &LaunchSpec, init_pid: i32) -> io::Result<Self> {
        let container = Container {
            _mounts: File::open(format!("/proc/{init_pid}/ns/mnt"))?,
            root: File::open(format!("/proc/{init_pid}/root"))?,
        };
        let state = spec.training_folder_in_container().ok_or(io::ErrorKind::NotFound)?;
        Ok(Self { container: Some(container), ..Self::of_orphan(dir, spec, state)? })
    }

    pub(super) fn of_orphan(dir: &JobDir, spec: &LaunchSpec, state: PathBuf) -> io::Result<Self> {
        Ok(Self {
            spool: spool::folder(dir),
            container: None,
            state,
            user: spec.identity.clone(),
            umask: spec.umask,
            bytes_max: gpun_disk::account_of(dir.path())?.size.min(spec.limits.disk_max.unwrap_or(u64::MAX)),
        })
    }

    pub(super) fn send(self) -> io::Result<()> {
        let Self { spool, container, state, user, umask, bytes_max } = self;
        let spool = File::open(spool)?;
        let files = list_files(&spool, bytes_max)?;
        if files.is_empty() {
            return Ok(());
        }
        run_until_stalled(STALL_TIMEOUT, move |progress| {
            as_user(user.uid, user.gid, &user.groups, || {
                let state = match &container {
                    Some(container) => raw::open_in_root(&raw::descriptor_path(&container.root), &state)?,
                    None => open_without_links(&state)?,
                };
                let is_orphan = container.is_none();
                // This frees the job's `/dev/shm` for the machine's owner.
                drop(container);
                let copier = Copier { spool, state, umask, is_orphan, progress };
                files.iter().try_for_each(|path| copier.copy(path))
            })
        })
    }
}

fn open_without_links(folder: &Path) -> io::Result<File> {
    let opened = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(folder)?;
    if fs::read_link(raw::descriptor_path(&opened))? != folder {
        return Err(io::Error::other(format!("the path {} has a link in it", folder.display())));
    }
    Ok(opened)
}

/// Tells [`run_until_stalled`] that its work advances.
struct Progress(Sender<()>);

impl Progress {
    /// Fails if the work has been given up.
    fn report(&self) -> io::Result<()> {
        self.0.send(()).map_err(io::Error::other)
    }
}

/// Runs `work` in a thread, which is left behind if it reports no progress for `timeout`.
fn run_until_stalled(
    timeout: Duration,
    work: impl FnOnce(Progress) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let (sender, reports) = mpsc::channel();
    let thread = std::thread::Builder::new().spawn(move || work(Progress(sender)))?;
    loop {
        match reports.recv_timeout(timeout) {
            Ok(()) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            }
            Err(RecvTimeoutError::Timeout) => {
                let why = format!("the file system has not answered for {} s", timeout.as_secs());
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
        }
    }
}

/// Returns the relative paths of the spool's regular files, without those that are unfinished.
fn list_files(spool: &File, bytes_max: u64) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut folders = vec![PathBuf::from(".")];
    let mut entry_count = 0;
    let mut bytes: u64 = 0;
    while let Some(folder) = folders.pop() {
        let opened = raw::open_below(spool, &folder, libc::O_DIRECTORY)?;
        for entry in fs::read_dir(raw::descriptor_path(&opened))? {
            let entry = entry?;
            entry_count += 1;
            if entry_count > ENTRIES_MAX {
                return Err(io::Error::other(format!("its spool has more than {ENTRIES_MAX} entries")));
            }
            if entry.file_name().as_encoded_bytes().ends_with(b".part") {
                continue;
            }
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                folders.push(folder.join(entry.file_name()));
            } else if metadata.is_file() {
                bytes = bytes.saturating_add(metadata.len());
                files.push(folder.join(entry.file_name()));
            }
        }
    }
    if bytes > bytes_max {
        return Err(io::Error::other(format!("its spool has more than {}", gpun_depot::size(bytes_max))));
    }
    files.sort();
    Ok(files)
}

struct Copier {
    spool: File,
    state: File,
    umask: u32,
    is_orphan: bool,
    progress: Progress,
}

impl Copier {
    fn copy(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        if self.is_orphan && !self.is_awaited(path) {
            return self.progress.report();
        }
        let source = read_below(&self.spool, path)?;
        let opened = raw::open_or_make(&self.state, parent, true, self.umask)?;
        let folder = raw::descriptor_path(&opened);
        // Another node may be sending a file of the same name.
        let unfinished = folder.join(format!("{:016x}.part", rand::random::<u64>()));
        if let Err(error) = self.write(&source, &unfinished).and_then(|()| self.rename(&unfinished, &folder.join(name)))
        {
            fs::remove_file(&unfinished).log_err();
            return Err(error);
        }
        for folder in parent.ancestors().filter(|folder| !folder.as_os_str().is_empty()) {
            match read_below(&self.state, folder)?.sync_all() {
                // Some file systems cannot sync a folder.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                synced => synced?,
            }
        }
        Ok(())
    }

    /// Returns false if the file has arrived, or if its save's folder, `FIT/NUMBER`, is gone.
    fn is_awaited(&self, path: &Path) -> bool {
        let exists = |path: &Path| raw::open_below(&self.state, path, 0).is_ok();
        // The first component is `.`.
        let save: PathBuf = path.components().take(3).collect();
        let is_numbered = save.file_name().is_some_and(|name| name.as_encoded_bytes().iter().all(u8::is_ascii_digit));
        let is_removed = is_numbered && save != path && !exists(&save);
        !is_removed && !exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if !self.is_orphan {
            return fs::rename(from, to);
        }
        // NFS has no rename that refuses to replace a file.
        fs::hard_link(from, to)?;
        fs::remove_file(from)
    }

    fn write(&self, source: &File, target: &Path) -> io::Result<()> {
        let metadata = source.metadata()?;
        let mut target = File::options().write(true).create_new(true).mode(metadata.mode() & 0o777).open(target)?;
        for _ in 0..=metadata.len() / PIECE_BYTES {
            io::copy(&mut source.take(PIECE_BYTES), &mut target)?;
            target.sync_data()?;
            self.progress.report()?;
        }
        Ok(())
    }
}

fn read_below(folder: &File, path: &Path) -> io::Result<File> {
    let pinned = raw::open_below(folder, path, 0)?;
    File::open(raw::descriptor_path(&pinned))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    const UID: u32 = 7001;

    /// Returns a container's root with an empty `state`, and a `spool` that has these files.
    fn root_with(files: &[&str]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(root.path().join("state")).unwrap();
        chown(root.path().join("state"), Some(UID), None).unwrap();
        for name in files {
            let file = root.path().join("spool").join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, name).unwrap();
        }
        root
    }

    fn send(root: &Path, state: &Path) -> io::Result<()> {
        send_from(Some(Container { _mounts: File::open(root)?, root: File::open(root)? }), root, state)
    }

    fn send_from(container: Option<Container>, root: &Path, state: &Path) -> io::Result<()> {
        let sender = SpoolSender {
            spool: root.join("spool"),
            container,
            state: state.into(),
            user: Identity { uid: UID, ..crate::launch::testing::spec().identity },
            umask: 0o022,
            bytes_max: 2 * PIECE_BYTES,
        };
        sender.send()
    }

    #[test]
    fn only_finished_regular_files_are_sent_and_belong_to_the_user() {
        let temp = root_with(&["fit/7/weights", "8.part/weights", "weights.part"]);
        let root = temp.path();
        File::create(root.join("spool/long")).unwrap().set_len(PIECE_BYTES + 1).unwrap();
        symlink("long", root.join("spool/link")).unwrap();
        symlink("fit", root.join("spool/folder")).unwrap();
        nix::unistd::mkfifo(&root.join("spool/pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        send(root, Path::new("/state")).unwrap();
        assert_eq!(fs::read_dir(root.join("state")).unwrap().count(), 2);
        assert_eq!(fs::read_to_string(root.join("state/fit/7/weights")).unwrap(), "fit/7/weights");
        let long = fs::metadata(root.join("state/long")).unwrap();
        assert_eq!((long.len(), long.uid()), (PIECE_BYTES + 1, UID));
    }

    #[test]
    fn nothing_is_written_outside_the_container_without_the_right_or_beyond_the_bound() {
        let temp = root_with(&["fit/weights"]);
        let root = temp.path();
        let other = root_with(&[]);
        let outside = other.path().join("state");
        symlink(&outside, root.join("link")).unwrap();
        symlink(&outside, root.join("state/fit")).unwrap();
        for state in ["/link", "/state", "/"] {
            send(root, Path::new(state)).unwrap_err();
        }
        assert_eq!(fs::read_dir(outside).unwrap().count(), 0);

        File::create(root.join("spool/holes")).unwrap().set_len(1 << 40).unwrap();
        assert!(send(root, Path::new("/state")).unwrap_err().to_string().contains("more than 128"));
    }

    #[test]
    fn an_orphan_follows_no_link_replaces_no_file_and_brings_back_no_save() {
        let temp = root_with(&["fit/6/a", "fit/7/a", "fit/7/b", "fit/frozen/7/a"]);
        let root = &temp.path().canonicalize().unwrap();
        let fit = root.join("state/fit");
        as_user(UID, UID, &[], || fs::create_dir_all(fit.join("7"))).unwrap();
        fs::write(fit.join("7/a"), "newer").unwrap();
        symlink("state", root.join("link")).unwrap();
        send_from(None, root, &root.join("link")).unwrap_err();
        send_from(None, root, &root.join("state")).unwrap();
        let found = ["7/a", "7/b", "frozen/7/a"].map(|name| fs::read_to_string(fit.join(name)).unwrap());
        assert_eq!(found, ["newer", "fit/7/b", "fit/frozen/7/a"]);
        assert_eq!(fs::read_dir(fit.join("7")).unwrap().count(), 2);
        assert!(!fit.join("6").exists());
    }

    #[test]
    fn work_that_hangs_is_given_up_and_stops_when_it_wakes() {
        let (wake, woken) = mpsc::channel();
        let (tell, may_continue) = mpsc::channel();
        let outcome = run_until_stalled(Duration::from_millis(1), move |progress| {
            woken.recv().unwrap();
            tell.send(progress.report().is_ok()).map_err(io::Error::other)
        });
        assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::TimedOut);
        wake.send(()).unwrap();
        assert!(!may_continue.recv().unwrap());
    }
}
