//! The depot's folder. Only root can enter it.
//!
//! | path | what |
//! | --- | --- |
//! | `users/UID/files/NAME` | what a user has sent: files and their lists |
//! | `users/UID/latest/KEY` | the name of the last list of a folder |
//! | `users/UID/jobs/JOB-TIME/` | `files/`, `vault/`, the streams and the note of a job, for as long as the state has it |
//! | `images/` | see [`super::images`] |
//! | `new/` | what is being written |

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Read, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Mutex,
    time::{Duration, Instant, SystemTime},
};

use gpun_core::{Digest, State, job::Job};
use gpun_depot::{client::BUFFER, list, size};
use gpun_proto::pb::FileList;

use super::lock;

/// What is younger may belong to a list that is being sent, or to a job that is being submitted.
pub const YOUNG: Duration = Duration::from_secs(3600);

/// What no job names is kept for so long after its last use.
pub const UNUSED: Duration = Duration::from_secs(30 * 86_400);

/// A user's files are counted again at most so often.
const COUNT_AGAIN: Duration = Duration::from_secs(5);

/// What the smallest file takes.
const BLOCK: u64 = 4096;

/// So many files are flushed one by one, and more with their whole disk.
const FEW: usize = 16;

/// The folder.
pub struct Shelf {
    root: PathBuf,
    user_max: u64,
    keep_free: u64,
    /// What each user has at most, and when that was last counted.
    used: Mutex<BTreeMap<u32, (u64, Instant)>>,
}

/// A file that is being written. Unless it is put in its place, it goes.
pub struct NewFile(PathBuf, pub File);

impl NewFile {
    /// Puts it in its place.
    pub fn keep(self, at: &Path) -> io::Result<()> {
        in_folder(at, || fs::rename(&self.0, at))
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Does something to a path, and makes its folder if that is missing.
pub fn in_folder<T>(path: &Path, act: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match act() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
            act()
        }
        done => done,
    }
}

/// What is in a folder, which may be missing.
pub fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The name that a file has on the shelf.
pub fn name_of(path: &Path) -> Option<Digest> {
    Digest::from_hex(path.file_name()?.to_str()?)
}

/// How long ago it was written or [touched](touch).
pub fn age(path: &Path) -> Duration {
    let written = fs::symlink_metadata(path).and_then(|meta| meta.modified());
    written.ok().and_then(|at| at.elapsed().ok()).unwrap_or_default()
}

/// Marks a file as used now.
pub fn touch(path: &Path) -> io::Result<()> {
    File::open(path)?.set_modified(SystemTime::now())
}

/// Reads a list of files.
pub fn read_list(path: &Path) -> io::Result<FileList> {
    let mut bytes = Vec::new();
    File::open(path)?.take(list::BYTES_MAX).read_to_end(&mut bytes)?;
    list::decode(&bytes)
}

/// The lists that a job names in its user's files.
pub fn lists_of(job: &Job) -> impl Iterator<Item = Digest> {
    let image = job.spec.image.as_ref().filter(|image| image.is_sent).map(|image| image.digest);
    job.spec.workspace.as_ref().and_then(|workspace| workspace.list).into_iter().chain(image)
}

fn bytes_below(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => entries(path).map(|path| bytes_below(&path)).sum(),
        Ok(meta) => meta.len().max(BLOCK),
        Err(_) => 0,
    }
}

impl Shelf {
    /// At that path, there or not.
    pub fn new(root: PathBuf, user_max: u64, keep_free: u64) -> Self {
        Self { root, user_max, keep_free, used: Mutex::default() }
    }

    /// The folder of images.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    fn user(&self, uid: u32) -> PathBuf {
        self.root.join(format!("users/{uid}"))
    }

    /// A file that a user has sent.
    pub fn file(&self, uid: u32, name: Digest) -> PathBuf {
        self.user(uid).join(format!("files/{name}"))
    }

    /// Holds the name of the last list of a user's folder.
    pub fn latest(&self, uid: u32, folder: &[u8]) -> PathBuf {
        self.user(uid).join(format!("latest/{}", blake3::hash(folder)))
    }

    /// A job's folder. Its number may be used again by a new cluster in this place.
    pub fn job(&self, job: &Job) -> PathBuf {
        self.user(job.owner.uid).join(format!("jobs/{}-{}", job.id, job.submitted.0))
    }

    /// Begins a file of that size.
    ///
    /// # Errors
    /// The disk has no room for it.
    pub fn begin(&self, bytes: u64) -> io::Result<NewFile> {
        let path = self.root.join(format!("new/{:x}", rand::random::<u128>()));
        let new = NewFile(path.clone(), in_folder(&path, || File::create_new(&path))?);
        self.check_room(&new.1, bytes).map(|()| new)
    }

    /// Checks that the disk of an open file has room for so many bytes.
    pub fn check_room(&self, file: &File, bytes: u64) -> io::Result<()> {
        let disk = nix::sys::statvfs::fstatvfs(file)?;
        if disk.blocks_available().saturating_mul(disk.fragment_size()) < bytes.saturating_add(self.keep_free) {
            return Err(io::Error::new(
                ErrorKind::StorageFull,
                "the depot's disk is full: tell the cluster's operators",
            ));
        }
        Ok(())
    }

    /// Writes so many bytes of a stream into a new file, and gives its name.
    pub fn receive(&self, from: &mut impl Read, bytes: u64) -> io::Result<(NewFile, Digest)> {
        let (mut new, mut hash, mut left) = (self.begin(bytes)?, blake3::Hasher::new(), bytes);
        let mut buffer = vec![0; bytes.min(BUFFER as u64) as usize];
        while left > 0 {
            let piece = &mut buffer[..left.min(BUFFER as u64) as usize];
            from.read_exact(piece)?;
            hash.update(piece);
            new.1.write_all(piece)?;
            left -= piece.len() as u64;
        }
        Ok((new, Digest(hash.finalize().into())))
    }

    /// Returns once these files would outlive a power cut.
    pub fn settle(&self, files: &[PathBuf]) -> io::Result<()> {
        if files.len() > FEW {
            return self.settle_all();
        }
        let folders: BTreeSet<&Path> = files.iter().filter_map(|file| file.parent()).collect();
        let mut all = files.iter().map(PathBuf::as_path).chain(folders);
        all.try_for_each(|path| gpun_proto::file::gone_is_fine(File::open(path).and_then(|file| file.sync_all())))
    }

    /// The same for all that was written.
    pub fn settle_all(&self) -> io::Result<()> {
        Ok(nix::unistd::syncfs(File::open(&self.root)?)?)
    }

    /// Counts a file against its user's quota.
    ///
    /// # Errors
    /// It is over, also without what none of the user's jobs needs.
    pub fn charge(&self, state: &State, uid: u32, bytes: u64) -> io::Result<()> {
        let add = |(used, _): &mut (u64, Instant)| {
            let sum = used.saturating_add(bytes.max(BLOCK));
            (sum <= self.user_max).then(|| *used = sum)
        };
        let (fits, counted) = lock(&self.used).get_mut(&uid).map(|known| (add(known), known.1)).unzip();
        if fits.flatten().is_some() {
            return Ok(());
        }
        if counted.is_none_or(|at| at.elapsed() > COUNT_AGAIN) {
            if counted.is_some() {
                self.sweep_user(uid, state.jobs().map(|job| &**job).filter(|job| job.owner.uid == uid), YOUNG)?;
            }
            let mut known = (bytes_below(&self.user(uid)), Instant::now());
            let fits = add(&mut known);
            lock(&self.used).insert(uid, known);
            if fits.is_some() {
                return Ok(());
            }
        }
        let why = format!(
            "a user may have {} in the depot (`user_gib` in gpunion.toml), and this is more",
            size(self.user_max)
        );
        Err(io::Error::new(ErrorKind::QuotaExceeded, why))
    }

    /// Removes what no job names, and nobody has used for long.
    pub fn sweep(&self, state: &State) -> io::Result<()> {
        let mut sealed: BTreeMap<u32, Vec<&Job>> = BTreeMap::new();
        for job in state.jobs().filter(|job| job.spec.is_sealed()) {
            sealed.entry(job.owner.uid).or_default().push(job);
        }
        for uid in entries(&self.root.join("users")).filter_map(|path| path.file_name()?.to_str()?.parse().ok()) {
            self.sweep_user(uid, sealed.remove(&uid).into_iter().flatten(), UNUSED)?;
        }
        entries(&self.root.join("new")).filter(|path| age(path) > YOUNG).try_for_each(fs::remove_file)
    }

    /// `unused`: how long the last list of a folder stays.
    fn sweep_user<'a>(&self, uid: u32, jobs: impl Iterator<Item = &'a Job>, unused: Duration) -> io::Result<()> {
        let (home, mut folders, mut lists) = (self.user(uid), HashSet::new(), BTreeSet::new());
        for job in jobs {
            folders.insert(self.job(job));
            lists.extend(lists_of(job));
        }
        // A job may have begun since that state, or this member is still catching up.
        let is_left = |folder: &PathBuf| !folders.contains(folder) && age(folder) > YOUNG;
        entries(&home.join("jobs")).filter(is_left).try_for_each(fs::remove_dir_all)?;
        for latest in entries(&home.join("latest")) {
            match age(&latest) > unused {
                true => fs::remove_file(latest)?,
                false => lists.extend(gpun_depot::client::name(&fs::read(latest)?).ok()),
            }
        }
        let mut named: HashSet<Digest> = lists.iter().copied().collect();
        for name in lists {
            match read_list(&self.file(uid, name)) {
                Ok(list) => named.extend(list::contents(&list)),
                // A submission may name anything.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {}
                Err(error) => return Err(error),
            }
        }
        let is_left = |file: &PathBuf| name_of(file).is_none_or(|name| !named.contains(&name)) && age(file) > YOUNG;
        entries(&home.join("files")).filter(is_left).try_for_each(fs::remove_file)
    }
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::FileEntry;
    use prost::Message;

    use super::*;

    #[test]
    fn files_go_when_no_list_names_them_and_a_quota_holds() {
        let (temp, state) = (tempfile::tempdir().unwrap(), State::default());
        let shelf = Shelf::new(temp.path().join("depot"), 10 * BLOCK, 0);
        let set_age = |path: &Path, age| File::open(path).unwrap().set_modified(SystemTime::now() - age).unwrap();
        let put = |bytes: &[u8], age| {
            shelf.charge(&state, 7, bytes.len() as u64).unwrap();
            let (new, name) = shelf.receive(&mut &*bytes, bytes.len() as u64).unwrap();
            new.keep(&shelf.file(7, name)).unwrap();
            set_age(&shelf.file(7, name), age);
            name
        };
        let (listed, left, young) = (put(b"listed", UNUSED), put(b"left", 2 * YOUNG), put(b"young", YOUNG / 2));
        let entry = FileEntry { path: b"a".into(), content: listed.0.into(), ..FileEntry::default() };
        let list = put(&FileList { entries: vec![entry] }.encode_to_vec(), UNUSED);
        let latest = shelf.latest(7, b"/w");
        in_folder(&latest, || fs::write(&latest, list.0)).unwrap();
        let there =
            || shelf.sweep(&state).map(|()| [listed, list, left, young].map(|name| shelf.file(7, name).exists()));
        assert_eq!(there().unwrap(), [true, true, false, true]);
        set_age(&latest, UNUSED + YOUNG);
        assert_eq!(there().unwrap(), [false, false, false, true]);

        assert_eq!(shelf.charge(&state, 7, 10 * BLOCK).unwrap_err().kind(), ErrorKind::QuotaExceeded);
        shelf.charge(&state, 8, 10 * BLOCK).unwrap();
        assert_eq!(shelf.begin(u64::MAX).err().unwrap().kind(), ErrorKind::StorageFull);
        assert_eq!(entries(&shelf.root.join("new")).count(), 0);
    }
}
