//! Device files of jobs. Which ones there are is said by the node alone, never by a controller; here they become the numbers by
//! which the kernel knows them, and with which the container is allowed to open them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::launch::error::PrepareError;
use crate::launch::spec::LaunchSpec;
use crate::sys::Sys;
use crate::sys::device::Device;

/// What CUDA opens beside the GPUs. None of them gives access to a GPU by itself.
const NVIDIA_CONTROL: [&str; 3] = ["/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools"];

/// The devices for a job with these files: for NVIDIA's GPUs also the control devices that are there.
///
/// # Errors
/// A file is missing, so that the job has to run elsewhere.
pub fn of_job(sys: &dyn Sys, files: &[PathBuf]) -> Result<Vec<Device>, PrepareError> {
    let find = |path: &PathBuf| {
        let problem = |error| PrepareError::node(format!("cannot give the job {}: {error}", path.display()));
        sys.device(path).map_err(problem)
    };
    let mut devices = files.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    if files.iter().any(|path| is_nvidia_gpu(path)) {
        let control = NVIDIA_CONTROL.iter().map(Path::new).filter(|path| !files.iter().any(|file| file == path));
        devices.extend(control.filter_map(|path| sys.device(path).ok()));
    }
    Ok(devices)
}

/// All devices of a launch: those of its GPUs that were found, and those that are only named.
pub(crate) fn of_launch(sys: &dyn Sys, spec: &LaunchSpec) -> Result<Vec<Device>, PrepareError> {
    let mut all: Vec<Device> =
        spec.gpus.iter().flat_map(|given| &given.found.units).flat_map(|unit| unit.devices.clone()).collect();
    let named = spec.limits.devices.iter().filter(|path| all.iter().all(|device| device.path != **path));
    all.extend(of_job(sys, &named.cloned().collect::<Vec<_>>())?);
    let mut seen = BTreeSet::new();
    all.retain(|device| seen.insert(device.path.clone()));
    Ok(all)
}

fn is_nvidia_gpu(path: &Path) -> bool {
    let number = path.to_str().and_then(|path| path.strip_prefix("/dev/nvidia"));
    number.is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::record::Record;
    use gpun_node::phase::ExitKind;

    #[test]
    fn control_devices_come_with_nvidias_gpus_only() {
        let sys = Record::with(&[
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
    fn a_device_that_vanished_is_the_nodes_fault() {
        let error = of_job(&Record::default(), &["/dev/nvidia0".into()]).unwrap_err();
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
