//! Shares what editors download between a user's sessions. In a session each editor's folder is the job's own, and
//! links in it lead to a *store* in the home.
//!
//! VS Code puts each version of its server into `cli/servers/VERSION/server`, and the running server's `pid.txt` and
//! `log.txt` beside that. Only `server` may be shared, and VS Code skips the download if `VERSION` exists, so no link
//! can be made in advance. Instead a downloaded server is copied into the store, and later sessions start with a link
//! to each stored one.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use gpun_init::ssh_files;
use rustix::process::getuid;

/// All sessions share these parts of an editor's folder: programs, extensions and settings.
const SHARED_PARTS: [&str; 3] = ["bin", "extensions", "data"];

/// The editors' stores, below the home.
const STORES_FOLDER: &str = ".local/share/gpunion/editors";

/// The most servers that a store keeps. VS Code itself keeps as many.
const SERVERS_MAX: usize = 5;

/// VS Code downloads into a folder with this suffix, and renames it when it is complete. Copies into the store do the
/// same.
const STAGING_SUFFIX: &str = ".staging";

/// An incomplete copy of this age was left by a session that has ended.
const STAGING_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

const SCAN_INTERVAL: Duration = Duration::from_secs(3);

struct EditorFolder {
    /// The editor's folder in the home, which is a mount of this job's own.
    own: PathBuf,
    store: PathBuf,
    /// The versions that have been copied, or could not be. So a home that is full is not filled again and again.
    tried: BTreeSet<OsString>,
}

/// Links the editors' folders of this job to their stores, and keeps storing new servers. Outside a session it does
/// nothing.
pub(crate) fn share(home: &Path, job: String) {
    let mut editors = Vec::new();
    for name in ssh_files::EDITORS {
        if is_own_mount(&home.join(name)) {
            editors.push(EditorFolder::new(home, name));
        }
    }
    if editors.is_empty() {
        return;
    }
    for editor in &editors {
        editor.link();
    }
    // If the thread cannot be started, each session downloads its own server.
    #[expect(
        clippy::let_underscore_must_use,
        reason = "without the shared copy, the editor downloads its server again"
    )]
    let _ = std::thread::Builder::new().spawn(move || {
        loop {
            std::thread::sleep(SCAN_INTERVAL);
            for editor in &mut editors {
                editor.store_new_servers(&job);
            }
        }
    });
}

/// Returns whether a folder is a mount point and belongs to the job's user, as an editor's folder in a session does.
fn is_own_mount(folder: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let folder = fs::canonicalize(folder).unwrap_or_default();
    let is_own = fs::metadata(&folder).is_ok_and(|metadata| metadata.uid() == getuid().as_raw());
    let mut mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    // The kernel writes a blank in a path as `\040`.
    is_own && mount_points.any(|point| Path::new(&point.replace("\\040", " ")) == folder)
}

impl EditorFolder {
    fn new(home: &Path, name: &str) -> Self {
        let store = home.join(STORES_FOLDER).join(name.trim_start_matches('.'));
        Self { own: home.join(name), store, tried: BTreeSet::new() }
    }

    fn own_servers(&self) -> PathBuf {
        self.own.join("cli/servers")
    }

    fn stored_servers(&self) -> PathBuf {
        self.store.join("servers")
    }

    /// Links the shared parts. If a link cannot be made, the editor installs that part anew.
    fn link(&self) {
        for name in SHARED_PARTS {
            let stored = self.store.join(name);
            #[expect(
                clippy::let_underscore_must_use,
                reason = "without the shared copy, the editor downloads its server again"
            )]
            let _ = fs::create_dir_all(&stored).and_then(|()| symlink(&stored, self.own.join(name)));
        }
        for version in names_in(&self.stored_servers()).filter(|name| !is_staging(name)) {
            let own = self.own_servers().join(&version);
            let stored = self.stored_servers().join(&version);
            if fs::create_dir_all(&own).and_then(|()| symlink(stored, own.join("server"))).is_err() {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "without the shared copy, the editor downloads its server again"
                )]
                let _ = fs::remove_dir(own);
            }
        }
    }

    fn store_new_servers(&mut self, job: &str) {
        for version in names_in(&self.own_servers()).filter(|name| !is_staging(name)) {
            let server = self.own_servers().join(&version).join("server");
            let is_downloaded = fs::symlink_metadata(&server).is_ok_and(|metadata| metadata.is_dir());
            if is_downloaded && self.tried.insert(version.clone()) {
                self.store_server(&server, &version, job);
            }
        }
    }

    /// Copies a server into the store, unless that has this version. The copy appears there only when it is complete.
    fn store_server(&self, server: &Path, version: &OsStr, job: &str) {
        let stored = self.stored_servers().join(version);
        if stored.exists() {
            return;
        }
        // The name is the job's, because other sessions may be copying into the store at the same time.
        let staging = self.stored_servers().join(format!("{job}{STAGING_SUFFIX}"));
        #[expect(
            clippy::let_underscore_must_use,
            reason = "without the shared copy, the editor downloads its server again"
        )]
        let _ = fs::remove_dir_all(&staging);
        // The rename also fails if another session has stored this version meanwhile.
        if copy_tree(server, &staging).and_then(|()| fs::rename(&staging, stored)).is_err() {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "without the shared copy, the editor downloads its server again"
            )]
            let _ = fs::remove_dir_all(&staging);
        }
        self.remove_old_servers();
    }

    /// Removes all but the newest servers from the store, and incomplete copies that were abandoned.
    fn remove_old_servers(&self) {
        let mut complete = Vec::new();
        for name in names_in(&self.stored_servers()) {
            let path = self.stored_servers().join(&name);
            let modified =
                fs::metadata(&path).and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
            if !is_staging(&name) {
                complete.push((modified, path));
            } else if modified.elapsed().is_ok_and(|age| age > STAGING_AGE_MAX) {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "without the shared copy, the editor downloads its server again"
                )]
                let _ = fs::remove_dir_all(path);
            }
        }
        complete.sort();
        for (_, path) in complete.iter().rev().skip(SERVERS_MAX) {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "without the shared copy, the editor downloads its server again"
            )]
            let _ = fs::remove_dir_all(path);
        }
    }
}

fn is_staging(name: &OsStr) -> bool {
    name.as_encoded_bytes().ends_with(STAGING_SUFFIX.as_bytes())
}

/// Returns the names in a folder. One that cannot be read counts as empty.
fn names_in(folder: &Path) -> impl Iterator<Item = OsString> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.file_name())
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let copy = to.join(entry.file_name());
        if kind.is_dir() {
            copy_tree(&entry.path(), &copy)?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(entry.path())?, copy)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_keeps_the_latest_complete_servers() {
        let home = tempfile::tempdir().unwrap();
        let mut editor = EditorFolder::new(home.path(), ".vscode-server");
        for (second, name) in ["9.staging", "old-1", "old-2", "old-3", "old-4", "old-5"].into_iter().enumerate() {
            let folder = editor.stored_servers().join(name);
            fs::create_dir_all(&folder).unwrap();
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(second as u64);
            fs::File::open(folder).unwrap().set_modified(modified).unwrap();
        }
        fs::create_dir(editor.stored_servers().join("8.staging")).unwrap();
        for version in ["new", "newer.staging"] {
            fs::create_dir_all(editor.own_servers().join(version).join("server/bin")).unwrap();
        }
        editor.store_new_servers("7");
        let stored: BTreeSet<OsString> = names_in(&editor.stored_servers()).collect();
        assert_eq!(stored, ["8.staging", "new", "old-2", "old-3", "old-4", "old-5"].map(OsString::from).into());
    }
}
