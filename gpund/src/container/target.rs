//! Where the binds that a user can influence land in the container.
//!
//! The runtime makes a missing mount point as root, and follows links on the way. Below a bind of a host's folder that would
//! put root's files into anybody's folder, so such a place is never left to it: it is opened, and made if it is missing, as
//! the user, and the mount is attached there in the supervisor's mount namespace. The runtime takes it along with the bind
//! that it lies on.

use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};

use super::hostroot::Bind;
use crate::launch::error::PrepareError;
use crate::launch::spec::LaunchSpec;
use crate::sys::{Kind, Sys};

/// Most links on the way to one path, as in the kernel.
const LINKS_MAX: usize = 40;

/// Folders of the container's own, where no user's mount belongs.
const RESERVED: [&str; 4] = ["/proc", "/sys", "/dev", "/.gpun"];

/// Where a mount is put.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Landing {
    /// The runtime mounts it at the bind's target, which leads through no link and which only root can exchange.
    Runtime,
    /// It is attached below what another bind shows.
    Below {
        /// The number of that bind.
        cover: usize,
        /// The path below its source.
        path: PathBuf,
    },
}

/// The container's file system as the binds make it.
pub struct Inside<'a> {
    /// The system.
    pub sys: &'a dyn Sys,
    /// What the root file system has at a path of the container.
    pub root: &'a dyn Fn(&Path) -> io::Result<Kind>,
    /// The job's folder on the host, which no user can enter.
    pub private: &'a Path,
}

impl Inside<'_> {
    /// Settles where the bind with that number lands; those before it are settled. Its target becomes a path without links.
    ///
    /// # Errors
    /// It would lie where a user must not mount, or where root would have to make its place in a user's folder.
    pub fn settle(&self, binds: &mut [Bind], landings: &[Landing], number: usize) -> Result<Landing, PrepareError> {
        let (before, rest) = binds.split_at_mut(number);
        let Some(bind) = rest.first_mut() else { return Ok(Landing::Runtime) };
        let named = bind.target.clone();
        let refuse = |why: &str| Err(PrepareError::request(format!("cannot mount at {}: {why}", named.display())));
        let target = match self.resolve(before, &bind.target) {
            Ok(target) => target,
            Err(error) => return refuse(&error.to_string()),
        };
        let reserved = target == Path::new("/") || RESERVED.iter().any(|own| target.starts_with(own));
        if reserved && target != bind.target {
            return refuse("a link there leads to what the container has of its own; choose another target");
        }
        bind.target = target;
        // What is attached itself shows on the bind below it.
        let is_mounted = |(number, below): &(usize, &Bind)| {
            landings.get(*number) == Some(&Landing::Runtime) && bind.target.starts_with(&below.target)
        };
        let Some((cover, below)) = before.iter().enumerate().rev().find(is_mounted) else {
            return Ok(Landing::Runtime);
        };
        let path = bind.target.strip_prefix(&below.target).unwrap_or(Path::new("")).to_owned();
        let is_jobs_own =
            below.source.starts_with(self.private) && !matches!(self.sys.kind(&below.source), Ok(Kind::File));
        if path.as_os_str().is_empty() || is_jobs_own {
            return Ok(Landing::Runtime);
        }
        if !below.read_only {
            return Ok(Landing::Below { cover, path });
        }
        match self.sys.only_root_changes(&below.source.join(path)) {
            Ok(true) => Ok(Landing::Runtime),
            Ok(false) => {
                refuse("the folder is read-only in the container, and a user can change it; choose another target")
            }
            Err(_) => refuse("it does not exist, and the folder is read-only in the container; choose another target"),
        }
    }

    /// The path without links, each followed as it would be inside. What is missing is taken as it is named.
    fn resolve(&self, binds: &[Bind], path: &Path) -> io::Result<PathBuf> {
        let parts =
            |path: &Path| path.components().rev().map(|part| part.as_os_str().to_owned()).collect::<Vec<OsString>>();
        let (mut at, mut left, mut links) = (PathBuf::from("/"), parts(path), 0);
        while let Some(part) = left.pop() {
            match Path::new(&part).components().next() {
                Some(Component::RootDir) => at = "/".into(),
                Some(Component::ParentDir) => drop(at.pop()),
                Some(Component::Normal(name)) => match self.kind(binds, &at.join(name)) {
                    Ok(Kind::Link(to)) if links < LINKS_MAX => {
                        links += 1;
                        left.extend(parts(&to));
                    }
                    Ok(Kind::Link(_)) => return Err(io::Error::from_raw_os_error(libc::ELOOP)),
                    _ => at.push(name),
                },
                _ => {}
            }
        }
        Ok(at)
    }

    fn kind(&self, binds: &[Bind], at: &Path) -> io::Result<Kind> {
        match binds.iter().rev().find(|bind| at.starts_with(&bind.target)) {
            Some(bind) if bind.target == at => self.sys.kind(&bind.source),
            Some(bind) => self.sys.kind(&bind.source.join(at.strip_prefix(&bind.target).unwrap_or(at))),
            None => (self.root)(at),
        }
    }
}

/// Attaches what is not the runtime's to mount, and leaves the rest in `binds`.
///
/// # Errors
/// The user may not open or make the place of a mount.
pub fn attach(
    sys: &dyn Sys,
    spec: &LaunchSpec,
    binds: Vec<Bind>,
    landings: &[Landing],
) -> Result<Vec<Bind>, PrepareError> {
    let mut left = binds.clone();
    for (bind, landing) in binds.iter().zip(landings) {
        let Landing::Below { cover, path } = landing else { continue };
        let Some(below) = left.get_mut(*cover) else { continue };
        below.recursive = true;
        let place = crate::sys::Place { base: &below.source, path, umask: spec.umask };
        sys.attach(&bind.source, bind.read_only, &place, &spec.identity).map_err(|error| {
            let why = format!("cannot mount at {}: {error}; its place is made as you", bind.target.display());
            PrepareError::request(why)
        })?;
    }
    let is_left = |(number, _): &(usize, Bind)| !matches!(landings.get(*number), Some(Landing::Below { .. }));
    Ok(left.into_iter().enumerate().filter(is_left).map(|(_, bind)| bind).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::record::Record;

    #[test]
    fn no_mount_point_is_left_to_the_runtime_below_a_users_folder() {
        let sys = Record::with(&[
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
        let below = |cover: usize, path: &str| Ok(Landing::Below { cover, path: path.into() });
        let rows: [(&str, &str, Result<Landing, &str>); 14] = [
            ("/new/place", "/new/place", Ok(Landing::Runtime)),
            ("/etc/hosts", "/etc/hosts", Ok(Landing::Runtime)),
            ("/tmp/a", "/tmp/a", Ok(Landing::Runtime)),
            ("/home/bob/.bash_login", "/home/bob/.bash_login", below(0, "bob/.bash_login")),
            ("/home", "/home", Ok(Landing::Runtime)),
            ("/localtime", "/usr/share/zone", Ok(Landing::Runtime)),
            ("/trap/.bash_login", "/home/bob/.bash_login", below(0, "bob/.bash_login")),
            ("/trap/../x", "/home/x", below(0, "x")),
            ("/mnt/link/y", "/home/bob/y", below(0, "bob/y")),
            ("/mnt/new", "/mnt/new", below(3, "new")),
            ("/usr/missing", "/usr/missing", Err("it does not exist")),
            ("/usr/share/theirs", "/usr/share/theirs", Err("a user can change it")),
            ("/loop", "/loop", Err("Too many levels")),
            ("/device/3", "/dev/pts/3", Err("of its own")),
        ];
        let root = |at: &Path| sys.kind(&Path::new("/image").join(at.strip_prefix("/").unwrap()));
        let inside = Inside { sys: &sys, root: &root, private: Path::new("/node/job") };
        let plain = |source: &str, target: &str, ro| Bind::plain(Path::new(source), Path::new(target), ro);
        for (target, resolved, expected) in rows {
            let mut binds = vec![
                plain("/home", "/home", false),
                plain("/usr", "/usr", true),
                plain("/node/job/tmp", "/tmp", false),
                Bind::of_user(Path::new("/data/alice"), Path::new("/mnt"), false),
                Bind::of_user(Path::new("/etc/hostname"), Path::new(target), true),
            ];
            let landing = inside.settle(&mut binds, &vec![Landing::Runtime; 4], 4);
            match (landing, expected) {
                (Ok(landing), Ok(expected)) => {
                    assert_eq!((landing, binds[4].target.as_path()), (expected, Path::new(resolved)), "{target}");
                }
                (Err(error), Err(expected)) => assert!(error.reason.contains(expected), "{target}: {error}"),
                (landing, _) => panic!("{target}: {landing:?}"),
            }
        }
    }

    #[test]
    fn attached_mounts_leave_the_runtimes_list_and_come_along_with_their_cover() {
        let sys = Record::default();
        let bind = |target: &str| Bind::of_user(Path::new("/node/pins/file0"), Path::new(target), true);
        let binds = vec![Bind::plain(Path::new("/home"), Path::new("/home"), false), bind("/home/a/f"), bind("/x")];
        let landings = [Landing::Runtime, Landing::Below { cover: 0, path: "a/f".into() }, Landing::Runtime];
        let left = attach(&sys, &crate::container::tests::spec(), binds, &landings).unwrap();
        let targets: Vec<_> = left.iter().map(|bind| (bind.target.to_str().unwrap(), bind.recursive)).collect();
        assert_eq!(targets, [("/home", true), ("/x", false)]);
        assert_eq!(sys.acts.borrow().as_slice(), ["attach /node/pins/file0 ro at /home a/f as 7001"]);
    }
}
