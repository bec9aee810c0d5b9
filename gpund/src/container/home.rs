//! Provides a job that has an image with a home and a working directory that it can write.
//!
//! Both are folders of the job's own layer of the image, unless something is mounted there. So they need no mount that
//! a checkpoint would depend on.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;

use nix::fcntl::AtFlags;
use nix::unistd::{AccessFlags, faccessat};

use super::check_target;
use super::hostroot::Bind;
use super::image_files::ImageFiles;
use super::target::ContainerView;
use crate::launch::spec::{ImageRoot, LaunchSpec};
use crate::sys::identity::Identity;
use crate::sys::text::RawText;
use crate::sys::{as_user, raw};

pub(super) use gpun_core::project::SPARE_HOME;

const HOME_PREFIX: &[u8] = b"HOME=";

/// Returns the home that the user's line in an image's `/etc/passwd` names. A uid without an account has only `/`.
pub(super) fn account_home(user: &Identity) -> &Path {
    let home = user.home.as_path();
    if check_target(home).is_ok() { home } else { Path::new(SPARE_HOME) }
}

/// A mounted image with its binds, as the job's user will see it.
pub(super) struct UserFolders<'a> {
    pub spec: &'a LaunchSpec,
    pub image: &'a ImageRoot,
    pub files: &'a ImageFiles,
    pub view: &'a ContainerView<'a>,
    /// The binds, with the links in their targets resolved.
    pub binds: &'a [Bind],
}

impl UserFolders<'_> {
    /// Sets `HOME` in `env`, which is merged with the image's, to the first of these that the user can write: the
    /// image's home, the job's, the account's, and [`SPARE_HOME`]. The image's does not count if the job has a home
    /// mounted.
    pub(crate) fn provide_home(&self, env: &mut Vec<RawText>) {
        let mut candidates = Vec::new();
        if self.spec.sealed.is_none() && !self.image.mount_home {
            candidates.extend(home_in(env));
        }
        candidates.extend(home_in(&self.spec.env));
        candidates.push(account_home(&self.spec.identity).into());
        // All of them are made: the tasks of a step may bring the job's, and some programs look up the account's.
        candidates.retain(|home| self.provide(home.as_path()));
        let home = match candidates.into_iter().next() {
            Some(home) => home,
            None if self.provide(Path::new(SPARE_HOME)) => SPARE_HOME.into(),
            None => return,
        };
        env.retain(|entry| !entry.0.starts_with(HOME_PREFIX));
        env.push(RawText([HOME_PREFIX, home.as_bytes()].concat()));
    }

    /// Makes a folder of the image if it is missing, and hands it to the user if necessary. Nothing is changed below a
    /// bind. Returns true if the user can write to the folder afterwards.
    pub(crate) fn provide(&self, path: &Path) -> bool {
        if path.as_os_str().len() >= libc::PATH_MAX as usize || check_target(path).is_err() {
            return false;
        }
        let Ok(path) = self.view.resolve(self.binds, path) else { return false };
        if check_target(&path).is_err() {
            return false;
        }
        for bind in self.binds.iter().rev() {
            if let Ok(below) = path.strip_prefix(&bind.target) {
                return !bind.read_only && self.open_source(bind).is_ok_and(|source| self.can_write(&source, below));
            }
        }
        self.provide_in_image(&path).is_ok() && self.can_write(self.files.root(), &path) && !self.image.read_only
    }

    fn provide_in_image(&self, path: &Path) -> io::Result<()> {
        let folder = self.files.ensure_folder(path)?;
        if self.can_write(&folder, Path::new("")) {
            return Ok(());
        }
        let user = &self.spec.identity;
        let opened = raw::descriptor_path(&folder);
        chown(&opened, Some(user.uid), Some(user.gid))?;
        fs::set_permissions(&opened, Permissions::from_mode(folder.metadata()?.permissions().mode() | 0o700))
    }

    fn open_source(&self, bind: &Bind) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY);
        if bind.pin { self.as_user(|| options.open(&bind.source)) } else { options.open(&bind.source) }
    }

    /// Returns true if the user can reach `path` from the folder `base`, and create files in it.
    fn can_write(&self, base: &File, path: &Path) -> bool {
        let relative = Path::new(".").join(path.strip_prefix("/").unwrap_or(path));
        let access = AccessFlags::W_OK | AccessFlags::X_OK;
        self.as_user(|| Ok(faccessat(base, &relative, access, AtFlags::AT_EACCESS)?)).is_ok()
    }

    fn as_user<T>(&self, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let user = &self.spec.identity;
        as_user(user.uid, user.gid, &user.groups, action)
    }
}

fn home_in(env: &[RawText]) -> Option<RawText> {
    env.iter().find_map(|entry| entry.0.strip_prefix(HOME_PREFIX)).map(|home| RawText(home.to_vec()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;
    use crate::sys::{Linux, Sys};

    fn image_root() -> ImageRoot {
        let json =
            r#"{"path": "/i", "read_only": false, "entrypoint": false, "mount_home": false, "env_override": []}"#;
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn the_home_is_the_first_that_can_be_written() {
        // The image's home, the job's, the account's → the job's `HOME`, and the user's folder in the image.
        let rows = [
            ("", "/home/alice", "/home/alice", "/home/alice", Some("home/alice")),
            ("/home/jovyan", "/home/alice", "/home/alice", "/home/jovyan", Some("home/jovyan")),
            ("/link/new", "", "", "/link/new", Some("home/new")),
            ("", "/", "", SPARE_HOME, Some("var/tmp/home")),
            ("/proc/x", "relative", "/home/alice", "/home/alice", Some("home/alice")),
            ("/closed/x", "/file", "/", SPARE_HOME, Some("var/tmp/home")),
            ("", "/mounted", "", "/mounted", None),
            ("", "/mounted/missing", "/read-only", SPARE_HOME, Some("var/tmp/home")),
        ];
        for (of_image, of_job, of_account, expected, owned) in rows {
            let temp = tempfile::tempdir().unwrap();
            let [rootfs, host] = ["image", "host"].map(|name| temp.path().join(name));
            for (folder, mode) in [("", 0o755), ("home", 0o755), ("home/jovyan", 0o550), ("closed", 0o700)] {
                fs::create_dir_all(rootfs.join(folder)).unwrap();
                fs::set_permissions(rootfs.join(folder), Permissions::from_mode(mode)).unwrap();
            }
            fs::write(rootfs.join("file"), "").unwrap();
            symlink("/home", rootfs.join("link")).unwrap();
            fs::create_dir(&host).unwrap();
            chown(&host, Some(7001), None).unwrap();

            let mut spec = crate::container::tests::spec();
            spec.identity.home = of_account.into();
            spec.env = vec![format!("HOME={of_job}").into()];
            let mut env = if of_image.is_empty() { spec.env.clone() } else { vec![format!("HOME={of_image}").into()] };
            let folders = UserFolders {
                spec: &spec,
                image: &image_root(),
                files: &ImageFiles::open(&rootfs, (7001, 7001)).unwrap(),
                view: &ContainerView {
                    sys: &Linux,
                    root: &|path| Linux.kind(&rootfs.join(path.strip_prefix("/").unwrap())),
                    private: temp.path(),
                },
                binds: &[
                    Bind::plain(&host, Path::new("/mounted"), false),
                    Bind::plain(&host, Path::new("/read-only"), true),
                ],
            };
            folders.provide_home(&mut env);

            assert_eq!(env, [RawText::from(format!("HOME={expected}"))]);
            if let Some(folder) = owned {
                let meta = fs::metadata(rootfs.join(folder)).unwrap();
                assert_eq!((meta.uid(), meta.mode() & 0o700), (7001, 0o700), "{folder}");
            }
            assert_eq!(fs::read_dir(&host).unwrap().count(), 0, "something was made in a mounted folder");
        }
    }
}
