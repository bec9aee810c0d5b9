//! Looks up the major and minor numbers of a job's device files, by which the container is allowed to open them.
//!
//! Only the node decides which devices there are, never a controller. A job has those of its generic resources. A plain
//! job also has the *shared* ones, such as `/dev/fuse`, as far as its user may open them on the machine.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use crate::launch::error::PrepareError;
use crate::launch::gpus::{GpuKind, GpuUnit};
use crate::launch::node_folders::FolderScope;
use crate::launch::spec::LaunchSpec;
use crate::sys::Sys;
use crate::sys::device::{Device, LINKS, USUAL};
use crate::sys::identity::Identity;
use crate::sys::text::RawText;

/// The devices that CUDA opens besides the GPUs. None of them grants access to a GPU by itself.
const NVIDIA_CONTROL: [&str; 3] = ["/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools"];

/// The shared devices that need not be named: for FUSE, for the network of a rootless container, and for RDMA.
const USUALLY_SHARED: [&str; 3] = ["/dev/fuse", "/dev/net/tun", "/dev/infiniband"];

// The bits of one class of users in a file's mode.
const READ_AND_WRITE: u32 = 0o6;
const SEARCH: u32 = 0o1;

/// Returns true if `gpund.toml` may name this path in `devices`.
pub(crate) fn may_be_shared(path: &Path) -> bool {
    name_in_dev(path).is_some() && !path.components().any(|part| part == Component::ParentDir)
}

/// Returns the entry of `/dev` that is or contains `path`.
fn name_in_dev(path: &Path) -> Option<&str> {
    path.strip_prefix("/dev").ok()?.iter().next()?.to_str()
}

/// Returns the files and folders of all shared devices, given the `further` ones of `gpund.toml`. An owner who
/// does not show the machine's other folders shares only the devices that are named there.
pub(crate) fn shared_paths(further: &[PathBuf], scope: FolderScope) -> Vec<PathBuf> {
    let mut provided = vec!["pts", "shm"];
    provided.extend(USUAL.map(|(name, _, _)| name));
    provided.extend(LINKS.map(|(name, _)| name));
    let mut paths = if scope == FolderScope::All { USUALLY_SHARED.map(PathBuf::from).to_vec() } else { Vec::new() };
    for path in further {
        if may_be_shared(path) && name_in_dev(path).is_some_and(|name| !provided.contains(&name)) {
            paths.push(path.clone());
        }
    }
    paths
}

/// Returns the devices at `paths`, or directly in those folders, that `user` may read and write. The devices of the
/// `reserved` files are left out, under whatever name.
pub(crate) fn shared_with(user: &Identity, paths: &[PathBuf], reserved: &[&Path]) -> Vec<Device> {
    let reserved: Vec<Device> = reserved.iter().filter_map(|file| Device::find(file).ok()).collect();
    let mut files = BTreeSet::new();
    for path in paths {
        match fs::read_dir(path) {
            Ok(entries) => files.extend(entries.flatten().map(|entry| entry.path())),
            Err(_) => files.extend([path.clone()]),
        }
    }
    let mut devices = Vec::new();
    for file in files {
        if let Ok(device) = Device::find(&file)
            && !reserved.iter().any(|other| other.has_same_numbers(&device))
            && may_open(user, &file)
        {
            devices.push(device);
        }
    }
    devices
}

/// Judges by modes alone, because opening a device may have effects.
fn may_open(user: &Identity, file: &Path) -> bool {
    grants(user, file, READ_AND_WRITE) && file.ancestors().skip(1).all(|folder| grants(user, folder, SEARCH))
}

fn grants(user: &Identity, path: &Path, wanted: u32) -> bool {
    let Ok(metadata) = fs::metadata(path) else { return false };
    permission_bits(user, metadata.mode(), (metadata.uid(), metadata.gid())) & wanted == wanted
}

/// Returns the three bits of a file's mode that apply to `user`.
fn permission_bits(user: &Identity, mode: u32, (uid, gid): (u32, u32)) -> u32 {
    if user.uid == uid {
        (mode >> 6) & 0o7
    } else if user.gid == gid || user.groups.contains(&gid) {
        (mode >> 3) & 0o7
    } else {
        mode & 0o7
    }
}

/// Looks up these device files. If one is an NVIDIA GPU, adds the control devices that exist. A missing file is the
/// node's fault, so the job can run elsewhere.
pub fn of_job(sys: &dyn Sys, files: &[PathBuf]) -> Result<Vec<Device>, PrepareError> {
    let mut devices = Vec::new();
    for path in files {
        match sys.device(path) {
            Ok(device) => devices.push(device),
            Err(error) => return Err(PrepareError::node(format!("cannot give the job {}: {error}", path.display()))),
        }
    }
    if files.iter().any(|path| is_nvidia_gpu(path)) {
        for control in NVIDIA_CONTROL.map(Path::new) {
            if !files.iter().any(|file| file == control) {
                devices.extend(sys.device(control).ok());
            }
        }
    }
    Ok(devices)
}

/// Returns each device of a launch once: those of its discovered GPUs, those that it names only by path, and the shared
/// ones. `env` is the job's environment, merged with its image's.
pub(crate) fn of_launch(sys: &dyn Sys, spec: &LaunchSpec, env: &[RawText]) -> Result<Vec<Device>, PrepareError> {
    let mut devices = Vec::new();
    for unit in spec.gpus.iter().flat_map(|gpus| &gpus.found.units) {
        devices.extend_from_slice(&unit.devices);
    }
    // Only an equipped job's `/dev` may differ from node to node.
    if let Some(gpus) = spec.equipped() {
        let may_display = spec.sealed.is_none() && spec.env.iter().chain(env).any(asks_for_display);
        // A MIG instance cannot render.
        for unit in gpus.found.units.iter().filter(|unit| matches!(unit.sort, GpuKind::Nvidia | GpuKind::Virtual)) {
            if may_display {
                devices.extend(for_display(sys, &gpus.found.root));
            }
            devices.extend(for_rendering(sys, &gpus.found.root, unit));
        }
    }
    let mut only_named = spec.limits.devices.clone();
    only_named.retain(|path| devices.iter().all(|device| device.path != *path));
    devices.extend(of_job(sys, &only_named)?);
    if spec.sealed.is_none() {
        devices.extend_from_slice(&spec.limits.shared_devices);
    }
    // Several GPUs list the same control devices.
    let mut seen = BTreeSet::new();
    devices.retain(|device| seen.insert(device.path.clone()));
    Ok(devices)
}

/// Returns true for an `NVIDIA_DRIVER_CAPABILITIES` that includes `display`.
fn asks_for_display(variable: &RawText) -> bool {
    let Some(list) = variable.0.strip_prefix(b"NVIDIA_DRIVER_CAPABILITIES=") else { return false };
    list.split(|&byte| byte == b',').any(|name| name == b"display" || name == b"all")
}

/// Returns the device that Vulkan needs to present to a window, if the machine below `root` has its kernel module.
/// Rendering off screen works without it.
///
/// It is one device for the screens of all GPUs, and the driver does not check which GPUs its caller may open. So it is
/// not for sealed jobs.
fn for_display(sys: &dyn Sys, root: &Path) -> Option<Device> {
    // The machine's own file appears only when a program first needs it, and a job could not make it.
    sys.kind(&root.join("sys/module/nvidia_modeset")).ok()?;
    Some(Device { path: "/dev/nvidia-modeset".into(), is_block: false, major: 195, minor: 254 })
}

/// Returns the devices with which EGL and Vulkan render on an NVIDIA GPU, if the machine below `root` has their kernel
/// module. `/dev/dri/cardN` is not among them, because it controls the owner's screens.
fn for_rendering(sys: &dyn Sys, root: &Path, unit: &GpuUnit) -> Vec<Device> {
    let mut devices = Vec::new();
    let drm = root.join("sys/bus/pci/devices").join(&unit.pci).join("drm");
    for name in sys.list(&drm).unwrap_or_default() {
        if name.starts_with("renderD")
            && let Some((major, minor)) = read_numbers(sys, &drm.join(&name).join("dev"))
        {
            devices.push(Device { path: Path::new("/dev/dri").join(name), is_block: false, major, minor });
        }
    }
    devices
}

/// Reads a file of sysfs that has the form `MAJOR:MINOR`.
fn read_numbers(sys: &dyn Sys, file: &Path) -> Option<(u32, u32)> {
    let text = String::from_utf8(sys.read(file).ok()?).ok()?;
    let (major, minor) = text.trim().split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn is_nvidia_gpu(path: &Path) -> bool {
    let number = path.to_str().and_then(|path| path.strip_prefix("/dev/nvidia"));
    number.is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::gpus::{GpuSet, JobGpus};
    use crate::launch::spec::Sealed;
    use crate::sys::record::RecordingSys;
    use crate::sys::slot::Slot;
    use gpun_node::phase::ExitKind;

    #[test]
    fn control_devices_come_with_nvidias_gpus_only() {
        let sys = RecordingSys::with(&[
            ("/dev/nvidia0", "c 195 0"),
            ("/dev/nvidia12", "c 195 12"),
            ("/dev/nvidiactl", "c 195 255"),
            ("/dev/nvidia-uvm", "c 511 0"),
            ("/dev/nvidia-modeset", "c 195 254"),
            ("/dev/disk", "b 8 0"),
        ]);
        let rows: [(&[&str], &[&str]); 6] = [
            (&[], &[]),
            (&["/dev/nvidia12"], &["c 195 12", "c 195 255", "c 511 0"]),
            (&["/dev/nvidia0", "/dev/nvidia12"], &["c 195 0", "c 195 12", "c 195 255", "c 511 0"]),
            (&["/dev/nvidia0", "/dev/nvidiactl"], &["c 195 0", "c 195 255", "c 511 0"]),
            (&["/dev/nvidia-modeset"], &["c 195 254"]),
            (&["/dev/disk"], &["b 8 0"]),
        ];
        for (files, right) in rows {
            let files: Vec<PathBuf> = files.iter().map(PathBuf::from).collect();
            let kind = |device: &Device| if device.is_block { 'b' } else { 'c' };
            let show = |device: &Device| format!("{} {} {}", kind(device), device.major, device.minor);
            let found: Vec<String> = of_job(&sys, &files).unwrap().iter().map(show).collect();
            assert_eq!(found, right, "{files:?}");
        }
    }

    #[test]
    fn a_job_renders_on_its_own_gpus_and_reaches_no_screen() {
        let sys = RecordingSys::with(&[
            ("/sys/module/nvidia_modeset/version", ""),
            ("/sys/bus/pci/devices/0000:01:00.0/drm/card0/dev", "226:0\n"),
            ("/sys/bus/pci/devices/0000:01:00.0/drm/renderD128/dev", "226:128\n"),
            ("/sys/bus/pci/devices/0000:02:00.0/drm/card1/dev", "226:1\n"),
            ("/sys/bus/pci/devices/0000:02:00.0/drm/renderD129/dev", "226:129\n"),
        ]);
        let [display, render] = ["/dev/nvidia-modeset 195:254", "/dev/dri/renderD129 226:129"];
        // The machine's root, the kind of GPU, the kind of job, the capabilities that it asks for → its devices.
        let rows: [(&str, GpuKind, &str, &str, &[&str]); 7] = [
            ("/", GpuKind::Nvidia, "plain", "compute,graphics", &[render]),
            ("/", GpuKind::Nvidia, "plain", "compute,display", &[display, render]),
            ("/", GpuKind::Nvidia, "plain", "all", &[display, render]),
            ("/", GpuKind::Nvidia, "sealed", "all", &[render]),
            ("/", GpuKind::Nvidia, "not equipped", "all", &[]),
            ("/", GpuKind::Mig, "plain", "all", &[]),
            ("/headless", GpuKind::Nvidia, "plain", "all", &[]),
        ];
        for (root, sort, job, capabilities, expected) in rows {
            let is_equipped = job != "not equipped";
            let unit = GpuUnit { pci: "0000:02:00.0".to_owned(), sort, ..GpuUnit::default() };
            let found = GpuSet { root: root.into(), units: vec![unit], ..GpuSet::default() };
            let gpus = JobGpus { found, permit: Err(String::new()), node_dir: PathBuf::new(), is_equipped };
            let sealed = (job == "sealed").then(|| Sealed {
                slot: Slot { first: 1 << 30, uid: 7001, gid: 7001 },
                stage: PathBuf::new(),
                gpun: PathBuf::new(),
                offers: Vec::new(),
                project: Default::default(),
            });
            let spec = LaunchSpec { gpus: Some(gpus), sealed, ..crate::container::tests::spec() };
            let env = [RawText::from(format!("NVIDIA_DRIVER_CAPABILITIES={capabilities}"))];
            let mut given = Vec::new();
            for Device { path, major, minor, .. } in of_launch(&sys, &spec, &env).unwrap() {
                given.push(format!("{} {major}:{minor}", path.display()));
            }
            assert_eq!(given, expected, "{sort:?} {job} {capabilities}");
        }
    }

    #[test]
    fn a_shared_device_is_only_for_those_who_may_open_it_on_the_machine() {
        let user = crate::container::tests::spec().identity;
        // The mode, the owner and the group → the bits of user 7001, who is also in group 7100.
        for (mode, owners, expected) in [
            (0o666, (0, 0), 0o6),
            (0o660, (0, 0), 0),
            (0o660, (0, 7100), 0o6),
            (0o646, (0, 7001), 0o4),
            (0o600, (7001, 0), 0o6),
        ] {
            assert_eq!(permission_bits(&user, mode, owners), expected, "{mode:o} {owners:?}");
        }
    }

    #[test]
    fn a_folder_shares_its_devices_except_those_of_generic_resources() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let user = crate::container::tests::spec().identity;
        let folder = tempfile::tempdir_in("/tmp").unwrap();
        symlink("/dev/zero", folder.path().join("uverbs0")).unwrap();
        symlink("/dev/full", folder.path().join("uverbs1")).unwrap();
        fs::write(folder.path().join("text"), "").unwrap();
        let paths = [folder.path().to_owned(), "/dev/none".into()];
        for (mode, expected) in [(0o755, vec![5]), (0o700, Vec::new())] {
            fs::set_permissions(folder.path(), fs::Permissions::from_mode(mode)).unwrap();
            let devices = shared_with(&user, &paths, &[Path::new("/dev/full")]);
            assert_eq!(devices.iter().map(|device| device.minor).collect::<Vec<_>>(), expected, "{mode:o}");
        }
    }

    #[test]
    fn further_devices_are_below_dev_and_not_the_containers_own() {
        let named = ["/dev/kvm", "/dev/dri/", "/dev", "dev/x", "/etc/x", "/dev/../etc", "/dev/null", "/dev/shm/x"];
        let paths = shared_paths(&named.map(PathBuf::from), FolderScope::All);
        assert_eq!(paths[USUALLY_SHARED.len()..], ["/dev/kvm", "/dev/dri"].map(PathBuf::from));
    }

    #[test]
    fn a_machine_that_shows_no_other_folders_shares_only_the_devices_that_its_owner_names() {
        let named = [PathBuf::from("/dev/infiniband")];
        for scope in [FolderScope::Unchosen, FolderScope::Listed] {
            assert!(shared_paths(&[], scope).is_empty(), "{scope:?}");
            assert_eq!(shared_paths(&named, scope), named, "{scope:?}");
        }
        assert_eq!(shared_paths(&[], FolderScope::All), USUALLY_SHARED.map(PathBuf::from));
    }

    #[test]
    fn a_sealed_job_has_no_shared_device() {
        let fuse = Device { path: "/dev/fuse".into(), is_block: false, major: 10, minor: 229 };
        let sealed = crate::container::bundle::tests::sealed_spec();
        for (mut spec, count) in [(crate::container::tests::spec(), 1), (sealed, 0)] {
            spec.limits.shared_devices = vec![fuse.clone()];
            assert_eq!(of_launch(&RecordingSys::default(), &spec, &[]).unwrap().len(), count);
        }
    }

    #[test]
    fn a_device_that_vanished_is_the_nodes_fault() {
        let error = of_job(&RecordingSys::default(), &["/dev/nvidia0".into()]).unwrap_err();
        assert_eq!(error.kind, ExitKind::NodeFailed);
        assert!(error.reason.starts_with("cannot give the job /dev/nvidia0: "), "{error}");
    }

    #[test]
    fn only_devices_are_devices() {
        let null = Device::find(Path::new("/dev/null")).unwrap();
        assert_eq!((null.is_block, null.major, null.minor), (false, 1, 3));
        for (path, words) in [("/dev", "not a device"), ("/etc/passwd", "not a device"), ("/dev/none", "No such file")]
        {
            let error = Device::find(Path::new(path)).unwrap_err();
            assert!(error.to_string().contains(words), "{path}: {error}");
        }
    }
}
