//! What the runtime mounts from: places of the node's own.
//!
//! **What a user names is mounted as the user found it.** The runtime follows a bind's source as root, a moment after we looked at
//! it as the user. Whoever owns a folder on the way could put a symbolic link there in between and have a folder mounted that lies
//! behind one they cannot enter. So such a source is opened as the user, and what was opened is bound to a place first; the
//! runtime gets that place.
//!
//! **Each file system is mounted by itself.** A user namespace cannot take a part of a mount that has others below it, and a
//! container that has such a bind cannot be restored. Nor may it change whether a mount is read-only. An automounter's folder works
//! only as a whole, and stays so.
//!
//! The places are in a file system in memory that only the supervisor's mount namespace has: all is gone with it.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use super::hostroot::{Bind, automounts, mount_points};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::device::{Device, LINKS};
use crate::sys::identity::Identity;
use crate::sys::{Kind, Sys, ensure_dirs};

/// The places of one launch.
pub struct Places<'a> {
    sys: &'a dyn Sys,
    spec: &'a LaunchSpec,
    made: Cell<usize>,
}

/// The folder of all places.
fn folder(spec: &LaunchSpec) -> PathBuf {
    spec.sealed.as_ref().map_or_else(|| spec.share.join("places"), |sealed| sealed.stage.clone())
}

/// The folder of those that hold what a user names, and nothing else.
pub fn named(spec: &LaunchSpec) -> PathBuf {
    folder(spec).join("named")
}

impl<'a> Places<'a> {
    /// Makes room for them.
    ///
    /// # Errors
    /// The folder cannot be made or mounted on.
    pub fn open(sys: &'a dyn Sys, spec: &'a LaunchSpec) -> Result<Self, PrepareError> {
        let folder = folder(spec);
        ensure_dirs(sys, &folder).and_then(|()| sys.mount_memory(&folder)).map_err(on_node("cannot make", &folder))?;
        for part in [named(spec), folder.join("own")] {
            sys.make_dir(&part, 0o700, None).map_err(on_node("cannot make", &part))?;
        }
        Ok(Self { sys, spec, made: Cell::new(0) })
    }

    /// For a sealed job, whose runtime cannot enter the node's folders: gives the place of the root file system, and puts places instead
    /// of the folders that belong to a checkpoint. Those are the [`named`] ones then.
    ///
    /// # Errors
    /// A place cannot be made.
    pub fn stage(&self, dir: &JobDir, rootfs: &Path, binds: &mut [Bind]) -> Result<PathBuf, PrepareError> {
        for part in [folder(self.spec), named(self.spec), folder(self.spec).join("own")] {
            self.sys.own(&part, 0o711, (0, 0)).map_err(on_node("cannot open", &part))?;
        }
        for bind in binds.iter_mut().filter(|bind| !bind.read_only || bind.source.starts_with(dir.workspace())) {
            bind.source = self.part(&bind.source, true)?;
        }
        self.part(rootfs, false)
    }

    fn next(&self, by_user: bool, is_dir: bool) -> Result<PathBuf, PrepareError> {
        let number = self.made.replace(self.made.get() + 1);
        let part = if by_user { named(self.spec) } else { folder(self.spec).join("own") };
        let at = part.join(format!("{}{number}", if is_dir { "folder" } else { "file" }));
        let made = if is_dir { self.sys.make_dir(&at, 0o700, None) } else { self.sys.create(&at, b"", 0o600, None) };
        made.map_err(on_node("cannot make", &at))?;
        Ok(at)
    }

    /// Opens the sources of all binds that ask for it and puts places instead of them.
    ///
    /// # Errors
    /// A source cannot be reached as the user, or a place cannot be made.
    pub fn hold(&self, binds: &mut [Bind]) -> Result<(), PrepareError> {
        for bind in binds.iter_mut().filter(|b| b.pin) {
            let failed = |e| PrepareError::request(format!("cannot mount {}: {e}", bind.source.display()));
            let is_dir = matches!(self.sys.kind_as(&bind.source, &self.spec.identity).map_err(failed)?, Kind::Dir);
            let at = self.next(true, is_dir)?;
            self.sys.pin(&bind.source, &self.spec.identity, &at, bind.recursive).map_err(failed)?;
            bind.source = at;
        }
        Ok(())
    }

    /// A bind for each file system, with nothing mounted below its source and as writable as it is to be. In order.
    ///
    /// # Errors
    /// The node cannot mount something that is there.
    pub fn flatten(&self, binds: Vec<Bind>) -> Result<Vec<Bind>, PrepareError> {
        let table = Path::new("/proc/self/mountinfo");
        let table = self.sys.read(table).map_err(on_node("cannot read", table))?;
        let table = String::from_utf8_lossy(&table);
        let (mut mounted, automounts) = (mount_points(&table), automounts(&table));
        mounted.sort_by_cached_key(|at| (at.components().count(), at.clone()));
        mounted.dedup();
        let places = folder(self.spec);
        let mut flat = Vec::new();
        for bind in binds {
            let is_place = bind.source.starts_with(&places);
            let below: Vec<&PathBuf> =
                mounted.iter().filter(|at| at.starts_with(&bind.source) && **at != bind.source).collect();
            // The runtime mounts something in its own folder while it restores a container.
            let is_parted = !below.is_empty() || self.spec.runc_root.starts_with(&bind.source);
            let by_user = bind.source.starts_with(named(self.spec));
            if automounts.contains(&bind.source) {
                flat.push(self.whole(&bind.source, bind.target, bind.read_only)?);
                continue;
            }
            let source = if is_parted || (bind.read_only && !is_place) {
                self.part(&bind.source, by_user)?
            } else {
                bind.source.clone()
            };
            flat.push(self.finished(source, bind.target.clone(), bind.read_only)?);
            let is_automounted = |at: &Path| {
                automounts.iter().any(|above| above.starts_with(&bind.source) && at.starts_with(above) && at != above)
            };
            let shown = below.into_iter().filter(|at| bind.recursive && (is_place || !at.starts_with(&places)));
            for at in shown.filter(|at| !is_automounted(at)) {
                // One that hangs, or that only its user may look at, costs the job no more than its own files.
                let Ok(rest) = at.strip_prefix(&bind.source) else { continue };
                if self.sys.kind(at).is_err() {
                    continue;
                }
                flat.push(match automounts.contains(at) {
                    true => self.whole(at, bind.target.join(rest), bind.read_only)?,
                    false => self.finished(self.part(at, by_user)?, bind.target.join(rest), bind.read_only)?,
                });
            }
        }
        Ok(flat)
    }

    /// Binds one file system, or a part of it, to a place, without what is mounted below.
    fn part(&self, source: &Path, by_user: bool) -> Result<PathBuf, PrepareError> {
        let failed = on_node("cannot mount", source);
        let is_dir = match self.sys.kind(source) {
            Ok(kind) => kind == Kind::Dir,
            Err(e) => return Err(failed(e)),
        };
        let at = self.next(by_user, is_dir)?;
        self.sys.bind(source, &at).map_err(failed)?;
        Ok(at)
    }

    /// Binds a mount point with all that is mounted below it, now and later.
    fn whole(&self, source: &Path, target: PathBuf, read_only: bool) -> Result<Bind, PrepareError> {
        let (at, root) = (self.next(false, true)?, Identity { uid: 0, ..self.spec.identity.clone() });
        self.sys.pin(source, &root, &at, true).map_err(on_node("cannot mount", source))?;
        Ok(Bind { recursive: true, ..self.finished(at, target, read_only)? })
    }

    fn finished(&self, source: PathBuf, target: PathBuf, read_only: bool) -> Result<Bind, PrepareError> {
        if read_only {
            self.sys.make_read_only(&source).map_err(on_node("cannot mount", &source))?;
        }
        Ok(Bind::plain(&source, &target, read_only))
    }

    /// The kernel's view of the machine, read-only. A user namespace cannot mount one of its own for the host's network.
    ///
    /// # Errors
    /// It cannot be mounted.
    pub fn system(&self) -> Result<Bind, PrepareError> {
        let at = Path::new("/sys");
        self.finished(self.part(at, false)?, at.into(), true)
    }

    /// Device files that anyone in the container may open: the device's own group on the host is not the job's.
    ///
    /// # Errors
    /// One cannot be made.
    pub fn devices(&self, devices: &[Device]) -> Result<Vec<Bind>, PrepareError> {
        let made = devices.iter().enumerate().map(|(number, device)| {
            let at = folder(self.spec).join(format!("own/device{number}"));
            self.sys.make_device(&at, device).map_err(on_node("cannot make", &at))?;
            Ok(Bind::plain(&at, &device.path, false))
        });
        made.collect()
    }

    /// A whole `/dev` with these devices. A restore finds it whatever the GPUs are called there, which it would not with a bind of each.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn whole_dev(&self, devices: &[Device]) -> Result<Vec<Bind>, PrepareError> {
        let at = self.next(false, true)?.join("dev");
        let usual = Device::usual();
        let fill = || {
            ensure_dirs(self.sys, &at.join("pts"))?;
            // runc before 1.1.8 copies the mode of a mount point to its tmpfs, whatever its options say.
            self.sys.make_dir(&at.join("shm"), 0o1777, None)?;
            LINKS.iter().try_for_each(|(name, to)| self.sys.symlink(Path::new(to), &at.join(name)))?;
            for device in usual.iter().chain(devices.iter().filter(|device| !usual.contains(device))) {
                let file = at.join(device.path.strip_prefix("/dev").map_err(std::io::Error::other)?);
                ensure_dirs(self.sys, file.parent().unwrap_or(&at))?;
                self.sys.make_device(&file, device)?;
            }
            Ok(())
        };
        fill().map_err(on_node("cannot fill", &at))?;
        // The runtime hides files behind the container's `/dev/null`, and restores them from the machine's: the mounts' flags must agree.
        let null = Path::new("/dev/null");
        Ok(vec![self.finished(self.part(&at, false)?, "/dev".into(), true)?, Bind::plain(null, null, false)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::sys::record::Record;

    #[test]
    fn only_what_users_name_is_held_and_the_runtime_sees_the_place() {
        let sys = Record::with(&[("/data/p/x", ""), ("/tmp/out", "")]);
        let [data, out, usr] = ["/data/p", "/tmp/out", "/usr"].map(Path::new);
        let recursive = Bind { recursive: true, ..Bind::of_user(data, Path::new("/work"), false) };
        let mut binds = [Bind::plain(usr, usr, true), recursive, Bind::of_user(out, out, false)];
        let spec = spec();
        Places::open(&sys, &spec).unwrap().hold(&mut binds).unwrap();
        let sources = binds.each_ref().map(|b| b.source.to_string_lossy().into_owned());
        assert_eq!(sources, ["/usr", "/node/share/places/named/folder0", "/node/share/places/named/file1"]);
        let acts = sys.acts.borrow();
        let pins: Vec<&String> = acts.iter().filter(|a| a.starts_with("pin ")).collect();
        assert_eq!(
            pins,
            [
                "pin /data/p and below as 7001 at /node/share/places/named/folder0",
                "pin /tmp/out as 7001 at /node/share/places/named/file1",
            ]
        );
    }

    #[test]
    fn what_cannot_be_held_is_the_requests_fault() {
        let sys = Record::with(&[("/data/p/x", "")]);
        let data = Path::new("/data/p");
        *sys.fail.borrow_mut() = Some(("pin ".into(), libc::EACCES));
        let spec = spec();
        let places = Places::open(&sys, &spec).unwrap();
        let error = places.hold(&mut [Bind::of_user(data, data, false)]).unwrap_err();
        assert_eq!(error.kind, gpun_node::phase::ExitKind::LaunchFailed);
        assert!(error.reason.starts_with("cannot mount /data/p: Permission denied"), "{error}");
        let error = places.hold(&mut [Bind::of_user(Path::new("/none"), data, false)]).unwrap_err();
        assert!(error.reason.starts_with("cannot mount /none: "), "{error}");
    }

    #[test]
    fn each_file_system_has_a_bind_of_its_own() {
        let mounts = ["/", "/home", "/home/nfs", "/home/nfs/deep", "/home/gone", "/node/share/places", "/usr/local"];
        let table: String = mounts.iter().map(|at| format!("1 1 0:1 / {at} rw - ext4 x rw\n")).collect();
        let files = ["/home/nfs/deep/x", "/usr/local/x", "/node/runc/x", "/data/x"].map(|path| (path, ""));
        let files: Vec<_> = files.into_iter().chain([("/proc/self/mountinfo", table.as_str())]).collect();
        // source, read-only, with what is below → what is bound to places, and what the container gets.
        let home = ["/home", "/home/nfs", "/home/nfs/deep"];
        let rows: [(&str, bool, bool, &[&str], &[&str]); 5] = [
            ("/data", false, false, &[], &["/data"]),
            ("/data", true, false, &["/data"], &["/data"]),
            ("/home", false, true, &home, &home),
            ("/usr", true, false, &["/usr"], &["/usr"]),
            ("/node", false, true, &["/node"], &["/node"]),
        ];
        let spec = spec();
        for (source, read_only, recursive, bound, targets) in rows {
            let sys = Record::with(&files);
            let places = Places::open(&sys, &spec).unwrap();
            let bind = Bind { recursive, ..Bind::plain(Path::new(source), Path::new(source), read_only) };
            let flat = places.flatten(vec![bind]).unwrap();
            let acts = sys.acts.borrow();
            let binds = acts.iter().filter_map(|act| act.strip_prefix("bind ")?.split(' ').next());
            assert_eq!(binds.collect::<Vec<_>>(), bound, "{source}");
            assert_eq!(flat.iter().map(|bind| bind.target.to_str().unwrap()).collect::<Vec<_>>(), targets, "{source}");
            assert_eq!(acts.iter().any(|act| act.starts_with("read-only ")), read_only, "{source}");
        }
    }

    #[test]
    fn a_folder_that_is_closed_to_root_is_looked_at_as_the_user() {
        let sys = Record::with(&[("/projects/lab/run1/x", "")]);
        sys.squashed.borrow_mut().push("/projects/lab".into());
        let run = Path::new("/projects/lab/run1");
        let (spec, mut binds) = (spec(), [Bind::of_user(run, run, false)]);
        Places::open(&sys, &spec).unwrap().hold(&mut binds).unwrap();
        assert_eq!(binds[0].source, Path::new("/node/share/places/named/folder0"));
    }

    #[test]
    fn only_an_automounters_folder_stays_whole() {
        let (indirect, direct) = ("autofs x rw,fd=6,indirect", "autofs x rw,fd=7,direct");
        let mounts =
            [("/data", indirect), ("/data/a", "nfs4"), ("/s/on", indirect), ("/s/on/b", "nfs4"), ("/s/one", direct)];
        let table: String = mounts.iter().map(|(at, kind)| format!("1 1 0:1 / {at} rw - {kind}\n")).collect();
        let sys =
            Record::with(&[("/data/a/x", ""), ("/s/on/b/x", ""), ("/s/one/x", ""), ("/proc/self/mountinfo", &table)]);
        let whole = |at| Bind { recursive: true, ..Bind::plain(Path::new(at), Path::new(at), false) };
        let spec = spec();
        let flat = Places::open(&sys, &spec).unwrap().flatten(vec![whole("/data"), whole("/s")]).unwrap();
        let seen: Vec<_> = flat.iter().map(|bind| (bind.target.to_str().unwrap(), bind.recursive)).collect();
        assert_eq!(seen, [("/data", true), ("/s", false), ("/s/on", true), ("/s/one", false)]);
    }
}
