//! Decides where and by whom a bind is mounted if a user can influence its target.
//!
//! The runtime makes a missing mount point as root, and follows links on the way. Below the bind of a host's folder,
//! that would put root's files into anybody's folder. Such a mount point is therefore never left to the runtime: the
//! supervisor opens or makes it as the user, and mounts there in its own mount namespace. The runtime then brings that
//! mount along with the bind that covers it.

use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};

use super::hostroot::Bind;
use super::is_reserved;
use crate::launch::error::PrepareError;
use crate::launch::spec::LaunchSpec;
use crate::sys::{AttachPoint, FileKind, Sys};

/// At most this many links are followed in one path, as in the kernel.
const LINKS_MAX: usize = 40;

/// Says who mounts a bind, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountPlacement {
    /// The runtime mounts it at its target, which leads through no link and which only root can exchange.
    Runtime,
    /// The supervisor mounts it below the source of another bind.
    Below {
        /// The index of that bind.
        cover: usize,
        /// The mount point, relative to that bind's source.
        path: PathBuf,
    },
}

/// Resolves paths on the host as the container will see them once its binds are mounted.
pub struct ContainerView<'a> {
    pub sys: &'a dyn Sys,
    /// Looks up a path of the container in its root file system, without any binds.
    pub root: &'a dyn Fn(&Path) -> io::Result<FileKind>,
    /// The job's folder on the host, which no user can enter.
    pub private: &'a Path,
}

impl ContainerView<'_> {
    /// Returns the placement of `binds[index]`, and resolves the links in its target. `placements` holds those of the
    /// earlier binds.
    ///
    /// Refuses a target that links lead into a reserved folder, and one that root would have to make in a user's
    /// folder.
    pub(crate) fn settle(
        &self,
        binds: &mut [Bind],
        placements: &[MountPlacement],
        index: usize,
    ) -> Result<MountPlacement, PrepareError> {
        let (earlier, rest) = binds.split_at_mut(index);
        let Some(bind) = rest.first_mut() else { return Ok(MountPlacement::Runtime) };
        let resolved =
            self.resolve(earlier, &bind.target).map_err(|error| target_refused(&bind.target, &error.to_string()))?;
        if is_reserved(&resolved) && resolved != bind.target {
            let why = "a link leads to a path that the container provides itself; choose another target";
            return Err(target_refused(&bind.target, why));
        }
        let named = std::mem::replace(&mut bind.target, resolved);
        self.place(earlier, placements, &bind.target).map_err(|why| target_refused(&named, why))
    }

    /// Returns the placement for a target without links, or the reason why it is refused.
    fn place(
        &self,
        earlier: &[Bind],
        placements: &[MountPlacement],
        target: &Path,
    ) -> Result<MountPlacement, &'static str> {
        // Only a bind that the runtime mounts can be the cover. The others become part of their own cover.
        let covering = earlier.iter().enumerate().rfind(|(index, bind)| {
            placements.get(*index) == Some(&MountPlacement::Runtime) && target.starts_with(&bind.target)
        });
        let Some((cover_index, cover)) = covering else { return Ok(MountPlacement::Runtime) };
        let path = target.strip_prefix(&cover.target).unwrap_or(Path::new("")).to_owned();
        let is_private_folder =
            cover.source.starts_with(self.private) && !matches!(self.sys.kind(&cover.source), Ok(FileKind::File));
        if path.as_os_str().is_empty() || is_private_folder {
            return Ok(MountPlacement::Runtime);
        }
        if !cover.read_only {
            return Ok(MountPlacement::Below { cover: cover_index, path });
        }
        match self.sys.only_root_changes(&cover.source.join(path)) {
            Ok(true) => Ok(MountPlacement::Runtime),
            Ok(false) => {
                Err("the folder is read-only in the container, and a user can change it; choose another target")
            }
            Err(_) => Err("it does not exist, and the folder is read-only in the container; choose another target"),
        }
    }

    /// Resolves the links in `path` as the container would. Missing parts are kept as they are named.
    pub(super) fn resolve(&self, binds: &[Bind], path: &Path) -> io::Result<PathBuf> {
        let mut resolved = PathBuf::from("/");
        let mut remaining = reversed_components(path);
        let mut links_followed = 0;
        while let Some(part) = remaining.pop() {
            match Path::new(&part).components().next() {
                Some(Component::RootDir) => resolved = "/".into(),
                Some(Component::ParentDir) => {
                    resolved.pop();
                }
                Some(Component::Normal(name)) => match self.kind(binds, &resolved.join(name)) {
                    Ok(FileKind::Link(destination)) if links_followed < LINKS_MAX => {
                        links_followed += 1;
                        remaining.extend(reversed_components(&destination));
                    }
                    Ok(FileKind::Link(_)) => return Err(io::Error::from_raw_os_error(libc::ELOOP)),
                    _ => resolved.push(name),
                },
                _ => {}
            }
        }
        Ok(resolved)
    }

    /// Looks up `path` in the last bind that covers it, or else in the root file system.
    pub(super) fn kind(&self, binds: &[Bind], path: &Path) -> io::Result<FileKind> {
        match binds.iter().rfind(|bind| path.starts_with(&bind.target)) {
            Some(bind) if bind.target == path => self.sys.kind(&bind.source),
            Some(bind) => self.sys.kind(&bind.source.join(path.strip_prefix(&bind.target).unwrap_or(path))),
            None => (self.root)(path),
        }
    }
}

fn reversed_components(path: &Path) -> Vec<OsString> {
    path.components().rev().map(|part| part.as_os_str().to_owned()).collect()
}

fn target_refused(target: &Path, why: &str) -> PrepareError {
    PrepareError::request(format!("cannot mount at {}: {why}", target.display()))
}

/// Mounts the binds that are placed [`MountPlacement::Below`] another, and returns the rest for the runtime. Their
/// covers become recursive.
pub fn attach(
    sys: &dyn Sys,
    spec: &LaunchSpec,
    binds: Vec<Bind>,
    placements: &[MountPlacement],
) -> Result<Vec<Bind>, PrepareError> {
    let mut updated = binds.clone();
    for (bind, placement) in binds.iter().zip(placements) {
        let MountPlacement::Below { cover, path } = placement else { continue };
        let Some(cover) = updated.get_mut(*cover) else { continue };
        cover.recursive = true;
        let point = AttachPoint { base: &cover.source, path, umask: spec.umask };
        sys.attach(&bind.source, bind.read_only, &point, &spec.identity).map_err(|error| {
            target_refused(
                &bind.target,
                &format!("{error}; the mount point is opened or created with your permissions"),
            )
        })?;
    }
    let mut left_to_runtime = Vec::new();
    for (index, bind) in updated.into_iter().enumerate() {
        if !matches!(placements.get(index), Some(MountPlacement::Below { .. })) {
            left_to_runtime.push(bind);
        }
    }
    Ok(left_to_runtime)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::record::RecordingSys;

    #[test]
    fn no_mount_point_is_left_to_the_runtime_below_a_users_folder() {
        let sys = RecordingSys::with(&[
            ("/home/bob/x", ""),
            ("/usr/share/zone", ""),
            ("/data/alice/x", ""),
            ("/image/etc/hosts", ""),
            ("/node/job/tmp/x", ""),
        ]);
        for (at, to) in [
            ("/image/localtime", "/usr/share/zone"),
            ("/image/trap", "home/bob"),
            ("/image/loop", "/loop"),
            ("/image/device", "/dev/pts"),
            ("/data/alice/link", "/home/bob"),
        ] {
            sys.links.borrow_mut().insert(at.into(), to.into());
        }
        sys.users.borrow_mut().push("/usr/share/theirs".into());
        let below = |cover: usize, path: &str| Ok(MountPlacement::Below { cover, path: path.into() });
        let rows: [(&str, &str, Result<MountPlacement, &str>); 14] = [
            ("/new/place", "/new/place", Ok(MountPlacement::Runtime)),
            ("/etc/hosts", "/etc/hosts", Ok(MountPlacement::Runtime)),
            ("/tmp/a", "/tmp/a", Ok(MountPlacement::Runtime)),
            ("/home/bob/.bash_login", "/home/bob/.bash_login", below(0, "bob/.bash_login")),
            ("/home", "/home", Ok(MountPlacement::Runtime)),
            ("/localtime", "/usr/share/zone", Ok(MountPlacement::Runtime)),
            ("/trap/.bash_login", "/home/bob/.bash_login", below(0, "bob/.bash_login")),
            ("/trap/../x", "/home/x", below(0, "x")),
            ("/mnt/link/y", "/home/bob/y", below(0, "bob/y")),
            ("/mnt/new", "/mnt/new", below(3, "new")),
            ("/usr/missing", "/usr/missing", Err("it does not exist")),
            ("/usr/share/theirs", "/usr/share/theirs", Err("a user can change it")),
            ("/loop", "/loop", Err("Too many levels")),
            ("/device/3", "/dev/pts/3", Err("provides itself")),
        ];
        let root = |at: &Path| sys.kind(&Path::new("/image").join(at.strip_prefix("/").unwrap()));
        let inside = ContainerView { sys: &sys, root: &root, private: Path::new("/node/job") };
        let plain = |source: &str, target: &str, ro| Bind::plain(Path::new(source), Path::new(target), ro);
        for (target, resolved, expected) in rows {
            let mut binds = vec![
                plain("/home", "/home", false),
                plain("/usr", "/usr", true),
                plain("/node/job/tmp", "/tmp", false),
                Bind::of_user(Path::new("/data/alice"), Path::new("/mnt"), false),
                Bind::of_user(Path::new("/etc/hostname"), Path::new(target), true),
            ];
            let placement = inside.settle(&mut binds, &vec![MountPlacement::Runtime; 4], 4);
            match (placement, expected) {
                (Ok(placement), Ok(expected)) => {
                    assert_eq!((placement, binds[4].target.as_path()), (expected, Path::new(resolved)), "{target}");
                }
                (Err(error), Err(expected)) => assert!(error.reason.contains(expected), "{target}: {error}"),
                (placement, _) => panic!("{target}: {placement:?}"),
            }
        }
    }

    #[test]
    fn attached_mounts_leave_the_runtimes_list_and_come_along_with_their_cover() {
        let sys = RecordingSys::default();
        let bind = |target: &str| Bind::of_user(Path::new("/node/pins/file0"), Path::new(target), true);
        let binds = vec![Bind::plain(Path::new("/home"), Path::new("/home"), false), bind("/home/a/f"), bind("/x")];
        let placements =
            [MountPlacement::Runtime, MountPlacement::Below { cover: 0, path: "a/f".into() }, MountPlacement::Runtime];
        let left = attach(&sys, &crate::container::tests::spec(), binds, &placements).unwrap();
        let targets: Vec<_> = left.iter().map(|bind| (bind.target.to_str().unwrap(), bind.recursive)).collect();
        assert_eq!(targets, [("/home", true), ("/x", false)]);
        assert_eq!(sys.acts.borrow().as_slice(), ["attach /node/pins/file0 ro at /home a/f as 7001"]);
    }
}
