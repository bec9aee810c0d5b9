//! Copies a training's spool to its state folder, once the job's processes have ended.
//!
//! The job controls both folders. So the copy has the user's rights, finds the state folder among the mounts of the
//! job's container, and follows no link below either folder. It can write only where the job itself could.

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
    /// The container's mount namespace, which would otherwise lose its mounts with its last process.
    mounts: File,
    root: File,
    /// The state folder's path below `root`.
    state: PathBuf,
    user: Identity,
    umask: u32,
    /// Holes and hard links can make the files far longer than the room that they take.
    bytes_max: u64,
}

impl SpoolSender {
    /// Prepares for the end of the running container whose process 1 is `init_pid`.
    pub(super) fn new(dir: &JobDir, spec: &LaunchSpec, init_pid: i32) -> io::Result<Self> {
        Ok(Self {
            spool: spool::folder(dir),
            mounts: File::open(format!("/proc/{init_pid}/ns/mnt"))?,
            root: File::open(format!("/proc/{init_pid}/root"))?,
            state: spec.training_folder_in_container().ok_or(io::ErrorKind::NotFound)?,
            user: spec.identity.clone(),
            umask: spec.umask,
            bytes_max: gpun_disk::account_of(dir.path())?.size.min(spec.limits.disk_max.unwrap_or(u64::MAX)),
        })
    }

    pub(super) fn send(self) -> io::Result<()> {
        let Self { spool, mounts, root, state, user, umask, bytes_max } = self;
        let spool = File::open(spool)?;
        let files = list_files(&spool, bytes_max)?;
        if files.is_empty() {
            return Ok(());
        }
        run_until_stalled(STALL_TIMEOUT, move |progress| {
            as_user(user.uid, user.gid, &user.groups, || {
                let state = raw::open_in_root(&raw::descriptor_path(&root), &state)?;
                // This frees the job's `/dev/shm` for the machine's owner.
                drop((mounts, root));
                let copier = Copier { spool, state, umask, progress };
                files.iter().try_for_each(|path| copier.copy(path))
            })
        })
    }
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
    progress: Progress,
}

impl Copier {
    fn copy(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let source = read_below(&self.spool, path)?;
        let opened = raw::open_or_make(&self.state, parent, true, self.umask)?;
        let folder = raw::descriptor_path(&opened);
        // Another node may be sending a file of the same name.
        let unfinished = folder.join(format!("{:016x}.part", rand::random::<u64>()));
        if let Err(error) = self.write(&source, &unfinished).and_then(|()| fs::rename(&unfinished, folder.join(name))) {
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
        let sender = SpoolSender {
            spool: root.join("spool"),
            mounts: File::open(root)?,
            root: File::open(root)?,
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
