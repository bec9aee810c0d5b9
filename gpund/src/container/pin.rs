//! Protects bind mounts from symlink races, by having the runtime mount from a staging area that only root controls.
//!
//! **A source that the user names is mounted as the user found it.** The runtime follows a bind's source as root, a
//! moment after the node has checked it as the user. The owner of a folder on the way could put a symbolic link there
//! in between, and so have a folder mounted that is behind one they cannot enter. Such a source is therefore opened
//! as the user, the opened file is bound into the staging area, and the runtime gets that path.
//!
//! **Each file system gets a bind of its own.** A user namespace cannot bind a part of a mount that has other mounts
//! below it, and a container with such a bind cannot be restored. Nor may a user namespace change whether a mount is
//! read-only. An automounter's folder is the exception: it works only as a whole.
//!
//! The staging area is a tmpfs in the supervisor's mount namespace, and vanishes with it.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};

use super::data::mounts::is_data;
use super::hostroot::{Bind, automounts, mount_points, read_mountinfo};
use super::job_tmp::JobTmp;
use super::target::MountPlacement;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::device::{Device, LINKS};
use crate::sys::identity::Identity;
use crate::sys::{FileKind, Sys, ensure_dirs, raw};

/// The staging area of one launch.
pub(crate) struct StagingArea<'a> {
    sys: &'a dyn Sys,
    spec: &'a LaunchSpec,
    /// The number in the name of the next mount point.
    next_number: Cell<usize>,
}

/// The two subfolders of the staging area. Checkpoints and the runtime's errors tell mounts apart by them.
#[derive(Clone, Copy)]
enum Section {
    /// Holds the sources that the user names. For a sealed job, it holds the folders that belong to a checkpoint.
    User,
    /// Holds the sources that the node chooses.
    Node,
}

impl Section {
    fn folder(self, spec: &LaunchSpec) -> PathBuf {
        match self {
            Self::User => staging_folder(spec).join("named"),
            Self::Node => staging_folder(spec).join("own"),
        }
    }
}

fn staging_folder(spec: &LaunchSpec) -> PathBuf {
    match &spec.sealed {
        Some(sealed) => sealed.stage.clone(),
        None => spec.share.join("places"),
    }
}

/// Returns the folder in which the sources that the user names are staged.
pub(crate) fn user_sources_folder(spec: &LaunchSpec) -> PathBuf {
    Section::User.folder(spec)
}

/// The mounts of the supervisor's namespace.
struct MountTable {
    /// All mount points, each before those below it.
    points: Vec<PathBuf>,
    automounts: Vec<PathBuf>,
}

impl MountTable {
    fn read(sys: &dyn Sys) -> Result<Self, PrepareError> {
        let mountinfo = read_mountinfo(sys)?;
        let mut points = mount_points(&mountinfo);
        points.sort_by_cached_key(|point| (point.components().count(), point.clone()));
        points.dedup();
        Ok(Self { points, automounts: automounts(&mountinfo) })
    }

    fn points_below(&self, folder: &Path) -> Vec<&PathBuf> {
        self.points.iter().filter(|point| point.starts_with(folder) && *point != folder).collect()
    }

    /// Returns true if `point` is below an automounter's folder that is in `folder`.
    fn is_automounted_within(&self, point: &Path, folder: &Path) -> bool {
        self.automounts.iter().any(|above| above.starts_with(folder) && point.starts_with(above) && point != above)
    }
}

impl<'a> StagingArea<'a> {
    /// Mounts an empty staging area.
    pub(crate) fn open(sys: &'a dyn Sys, spec: &'a LaunchSpec) -> Result<Self, PrepareError> {
        let folder = staging_folder(spec);
        ensure_dirs(sys, &folder).map_err(on_node("cannot create", &folder))?;
        sys.mount_memory(&folder).map_err(on_node("cannot create", &folder))?;
        for section in [Section::User.folder(spec), Section::Node.folder(spec)] {
            sys.make_dir(&section, 0o700, None).map_err(on_node("cannot create", &section))?;
        }
        Ok(Self { sys, spec, next_number: Cell::new(0) })
    }

    /// Opens the source of each bind that has [`Bind::pin`] as the user, and replaces it by its staged path.
    pub(super) fn pin_user_sources(&self, binds: &mut [Bind], job_tmp: &JobTmp) -> Result<(), PrepareError> {
        let user = &self.spec.identity;
        for bind in binds.iter_mut().filter(|bind| bind.pin) {
            if let Some(opened) = job_tmp.open(&bind.source) {
                let file = opened.map_err(|error| source_refused(bind, &error))?;
                let source = raw::descriptor_path(&file);
                let staged = self.new_mount_point(Section::User, source.is_dir())?;
                self.sys.bind(&source, &staged).map_err(|error| source_refused(bind, &error))?;
                bind.source = staged;
                continue;
            }
            let kind = self.sys.kind_as(&bind.source, user).map_err(|error| source_refused(bind, &error))?;
            let staged = self.new_mount_point(Section::User, kind == FileKind::Dir)?;
            self.sys.pin(&bind.source, user, &staged, bind.recursive).map_err(|error| source_refused(bind, &error))?;
            bind.source = staged;
        }
        Ok(())
    }

    /// Stages the node's folders below which the supervisor will mount something for the user. A mount in the folder
    /// itself would also change what the supervisor and the runtime find there, such as the cluster's own files.
    pub(super) fn stage_covers(&self, binds: &mut [Bind], placements: &[MountPlacement]) -> Result<(), PrepareError> {
        for (index, bind) in binds.iter_mut().enumerate() {
            let is_cover = placements
                .iter()
                .any(|placed| matches!(placed, MountPlacement::Below { cover, .. } if *cover == index));
            if is_cover && !bind.pin && !bind.recursive {
                bind.source = self.stage(&bind.source, Section::Node)?;
            }
        }
        Ok(())
    }

    /// Stages a sealed job's root file system and returns its staged path, because that job's runtime cannot enter the
    /// node's folders. The folders that belong to a checkpoint are staged too, in the [`user_sources_folder`] folder.
    /// So are the data folders, because a checkpoint copies none of the open files that are staged there.
    pub(crate) fn stage_sealed(
        &self,
        dir: &JobDir,
        rootfs: &Path,
        binds: &mut [Bind],
    ) -> Result<PathBuf, PrepareError> {
        for folder in [staging_folder(self.spec), Section::User.folder(self.spec), Section::Node.folder(self.spec)] {
            self.sys.own(&folder, 0o711, (0, 0)).map_err(on_node("cannot open", &folder))?;
        }
        for bind in binds {
            if !bind.read_only || bind.source.starts_with(dir.workspace()) || is_data(dir, bind) {
                bind.source = self.stage(&bind.source, Section::User)?;
            }
        }
        self.stage(rootfs, Section::Node)
    }

    /// Returns one bind for each file system that `binds` show, in order. Nothing is mounted below a returned source,
    /// except an automounter's, and the sources of read-only binds are read-only already.
    pub(crate) fn split_by_file_system(&self, binds: Vec<Bind>) -> Result<Vec<Bind>, PrepareError> {
        let table = MountTable::read(self.sys)?;
        let mut split = Vec::new();
        for bind in &binds {
            self.split_bind(bind, &table, &mut split)?;
        }
        Ok(split)
    }

    /// Appends to `split` the bind's own file system and, for a recursive bind, those that are mounted below it.
    fn split_bind(&self, bind: &Bind, table: &MountTable, split: &mut Vec<Bind>) -> Result<(), PrepareError> {
        if table.automounts.contains(&bind.source) {
            split.push(self.bind_automount(&bind.source, &bind.target, bind.read_only)?);
            return Ok(());
        }
        let staging = staging_folder(self.spec);
        let is_staged = bind.source.starts_with(&staging);
        let section =
            if bind.source.starts_with(user_sources_folder(self.spec)) { Section::User } else { Section::Node };
        let submounts = table.points_below(&bind.source);
        // The runtime mounts something in its own folder while it restores a container.
        let has_submounts = !submounts.is_empty() || self.spec.runc_root.starts_with(&bind.source);
        let source = if has_submounts || (bind.read_only && !is_staged) {
            self.stage(&bind.source, section)?
        } else {
            bind.source.clone()
        };
        split.push(self.finish_bind(&source, &bind.target, bind.read_only)?);
        if !bind.recursive {
            return Ok(());
        }
        for point in submounts {
            let exposes_staging = !is_staged && point.starts_with(&staging);
            let is_supervisors_own = point.starts_with(self.spec.node_dir().join("jobs"));
            if exposes_staging || is_supervisors_own || table.is_automounted_within(point, &bind.source) {
                continue;
            }
            let Ok(relative) = point.strip_prefix(&bind.source) else { continue };
            // A mount that hangs, or that only its user may look at, is left out. The job loses only that mount's
            // files.
            if self.sys.kind(point).is_err() {
                continue;
            }
            let target = bind.target.join(relative);
            if table.automounts.contains(point) {
                split.push(self.bind_automount(point, &target, bind.read_only)?);
            } else {
                split.push(self.finish_bind(&self.stage(point, section)?, &target, bind.read_only)?);
            }
        }
        Ok(())
    }

    /// Returns a read-only bind of the host's `/sys`. A user namespace cannot mount a sysfs for the host's network.
    pub(crate) fn bind_sysfs(&self) -> Result<Bind, PrepareError> {
        let sysfs = Path::new("/sys");
        self.finish_bind(&self.stage(sysfs, Section::Node)?, sysfs, true)
    }

    /// Makes a file for each device that anyone in the container may open, and returns their binds. The host's own
    /// file would not do, because the job is not in its group.
    pub(crate) fn bind_devices(&self, devices: &[Device]) -> Result<Vec<Bind>, PrepareError> {
        let mut binds = Vec::new();
        for (number, device) in devices.iter().enumerate() {
            let file = Section::Node.folder(self.spec).join(format!("device{number}"));
            self.sys.make_device(&file, device).map_err(on_node("cannot create", &file))?;
            binds.push(Bind::plain(&file, &device.path, false));
        }
        Ok(binds)
    }

    /// Makes a complete `/dev` with these devices and returns its binds. Unlike a bind for each device, it can be
    /// restored on a node whose GPUs have other names.
    pub(crate) fn bind_whole_dev(&self, devices: &[Device]) -> Result<Vec<Bind>, PrepareError> {
        let dev = self.new_mount_point(Section::Node, true)?.join("dev");
        self.fill_dev(&dev, devices).map_err(on_node("cannot fill", &dev))?;
        let dev_bind = self.finish_bind(&self.stage(&dev, Section::Node)?, Path::new("/dev"), true)?;
        // The runtime masks files with the container's `/dev/null` but restores the masks from the host's, so the flags
        // of both mounts must agree.
        let null = Path::new("/dev/null");
        Ok(vec![dev_bind, Bind::plain(null, null, false)])
    }

    fn fill_dev(&self, dev: &Path, devices: &[Device]) -> io::Result<()> {
        ensure_dirs(self.sys, &dev.join("pts"))?;
        // runc before 1.1.8 copies the mode of a mount point to its tmpfs, whatever its options say.
        self.sys.make_dir(&dev.join("shm"), 0o1777, None)?;
        for (name, destination) in LINKS {
            self.sys.symlink(Path::new(destination), &dev.join(name))?;
        }
        let usual = Device::usual();
        let additional = devices.iter().filter(|device| !usual.contains(device));
        for device in usual.iter().chain(additional) {
            let file = dev.join(device.path.strip_prefix("/dev").map_err(io::Error::other)?);
            ensure_dirs(self.sys, file.parent().unwrap_or(dev))?;
            self.sys.make_device(&file, device)?;
        }
        Ok(())
    }

    /// Makes an empty folder or file to mount on, and returns its path.
    fn new_mount_point(&self, section: Section, is_dir: bool) -> Result<PathBuf, PrepareError> {
        let number = self.next_number.replace(self.next_number.get() + 1);
        let prefix = if is_dir { "folder" } else { "file" };
        let path = section.folder(self.spec).join(format!("{prefix}{number}"));
        let made =
            if is_dir { self.sys.make_dir(&path, 0o700, None) } else { self.sys.create(&path, b"", 0o600, None) };
        made.map_err(on_node("cannot create", &path))?;
        Ok(path)
    }

    /// Binds `source` into the staging area as root, without the mounts below it, and returns the staged path.
    fn stage(&self, source: &Path, section: Section) -> Result<PathBuf, PrepareError> {
        let kind = self.sys.kind(source).map_err(on_node("cannot mount", source))?;
        let staged = self.new_mount_point(section, kind == FileKind::Dir)?;
        self.sys.bind(source, &staged).map_err(on_node("cannot mount", source))?;
        // The runtime could not bind it any more if the host mounted something below it meanwhile. Other jobs' mounts
        // must stay slaves, because their checkpoints are restored with the propagation that they had.
        if self.spec.has_node_folders() {
            self.sys.make_private(&staged).map_err(on_node("cannot mount", source))?;
        }
        Ok(staged)
    }

    /// Stages an automounter's folder with all present and future mounts below it, and returns its bind.
    fn bind_automount(&self, source: &Path, target: &Path, read_only: bool) -> Result<Bind, PrepareError> {
        let staged = self.new_mount_point(Section::Node, true)?;
        let root = Identity { uid: 0, ..self.spec.identity.clone() };
        self.sys.pin(source, &root, &staged, true).map_err(on_node("cannot mount", source))?;
        Ok(Bind { recursive: true, ..self.finish_bind(&staged, target, read_only)? })
    }

    /// Makes the mount at `source` read-only if required, and returns the bind for the runtime.
    fn finish_bind(&self, source: &Path, target: &Path, read_only: bool) -> Result<Bind, PrepareError> {
        if read_only {
            self.sys.make_read_only(source).map_err(on_node("cannot mount", source))?;
        }
        Ok(Bind::plain(source, target, read_only))
    }
}

fn source_refused(bind: &Bind, error: &io::Error) -> PrepareError {
    PrepareError::request(format!("cannot mount {}: {error}", bind.source.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::sys::record::RecordingSys;

    #[test]
    fn only_what_users_name_is_held_and_the_runtime_sees_the_place() {
        let sys = RecordingSys::with(&[("/data/p/x", ""), ("/tmp/out", "")]);
        let [data, out, usr] = ["/data/p", "/tmp/out", "/usr"].map(Path::new);
        let recursive = Bind { recursive: true, ..Bind::of_user(data, Path::new("/work"), false) };
        let mut binds = [Bind::plain(usr, usr, true), recursive, Bind::of_user(out, out, false)];
        let spec = spec();
        StagingArea::open(&sys, &spec).unwrap().pin_user_sources(&mut binds, &JobTmp::default()).unwrap();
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
        let sys = RecordingSys::with(&[("/data/p/x", "")]);
        let data = Path::new("/data/p");
        *sys.fail.borrow_mut() = Some(("pin ".into(), libc::EACCES));
        let spec = spec();
        let staging = StagingArea::open(&sys, &spec).unwrap();
        let error = staging.pin_user_sources(&mut [Bind::of_user(data, data, false)], &JobTmp::default()).unwrap_err();
        assert_eq!(error.kind, gpun_node::phase::ExitKind::LaunchFailed);
        assert!(error.reason.starts_with("cannot mount /data/p: Permission denied"), "{error}");
        let error = staging
            .pin_user_sources(&mut [Bind::of_user(Path::new("/none"), data, false)], &JobTmp::default())
            .unwrap_err();
        assert!(error.reason.starts_with("cannot mount /none: "), "{error}");
    }

    #[test]
    fn each_file_system_has_a_bind_of_its_own() {
        let mounts = ["/", "/home", "/home/nfs", "/home/nfs/deep", "/home/gone", "/node/share/places", "/usr/local"];
        let table: String = mounts.iter().map(|at| format!("1 1 0:1 / {at} rw - ext4 x rw\n")).collect();
        let files = ["/home/nfs/deep/x", "/usr/local/x", "/node/runc/x", "/data/x"].map(|path| (path, ""));
        let files: Vec<_> = files.into_iter().chain([("/proc/self/mountinfo", table.as_str())]).collect();
        // source, read-only, recursive → the paths that are staged, and the targets in the container.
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
            let sys = RecordingSys::with(&files);
            let staging = StagingArea::open(&sys, &spec).unwrap();
            let bind = Bind { recursive, ..Bind::plain(Path::new(source), Path::new(source), read_only) };
            let flat = staging.split_by_file_system(vec![bind]).unwrap();
            let acts = sys.acts.borrow();
            let binds = acts.iter().filter_map(|act| act.strip_prefix("bind ")?.split(' ').next());
            assert_eq!(binds.collect::<Vec<_>>(), bound, "{source}");
            assert_eq!(flat.iter().map(|bind| bind.target.to_str().unwrap()).collect::<Vec<_>>(), targets, "{source}");
            assert_eq!(acts.iter().any(|act| act.starts_with("read-only ")), read_only, "{source}");
        }
    }

    #[test]
    fn a_folder_that_is_closed_to_root_is_looked_at_as_the_user() {
        let sys = RecordingSys::with(&[("/projects/lab/run1/x", "")]);
        sys.squashed.borrow_mut().push("/projects/lab".into());
        let run = Path::new("/projects/lab/run1");
        let spec = spec();
        let mut binds = [Bind::of_user(run, run, false)];
        StagingArea::open(&sys, &spec).unwrap().pin_user_sources(&mut binds, &JobTmp::default()).unwrap();
        assert_eq!(binds[0].source, Path::new("/node/share/places/named/folder0"));
    }

    #[test]
    fn only_an_automounters_folder_stays_whole() {
        let indirect = "autofs x rw,fd=6,indirect";
        let direct = "autofs x rw,fd=7,direct";
        let mounts =
            [("/data", indirect), ("/data/a", "nfs4"), ("/s/on", indirect), ("/s/on/b", "nfs4"), ("/s/one", direct)];
        let table: String = mounts.iter().map(|(at, kind)| format!("1 1 0:1 / {at} rw - {kind}\n")).collect();
        let sys = RecordingSys::with(&[
            ("/data/a/x", ""),
            ("/s/on/b/x", ""),
            ("/s/one/x", ""),
            ("/proc/self/mountinfo", &table),
        ]);
        let whole = |at| Bind { recursive: true, ..Bind::plain(Path::new(at), Path::new(at), false) };
        let spec = spec();
        let flat =
            StagingArea::open(&sys, &spec).unwrap().split_by_file_system(vec![whole("/data"), whole("/s")]).unwrap();
        let seen: Vec<_> = flat.iter().map(|bind| (bind.target.to_str().unwrap(), bind.recursive)).collect();
        assert_eq!(seen, [("/data", true), ("/s", false), ("/s/on", true), ("/s/one", false)]);
    }
}
