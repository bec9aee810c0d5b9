//! Provides a container with its GPUs' driver, from the node's [`driver_copy`]. The device files are in
//! [`super::device`].

use std::fs;
use std::io;
use std::ops::BitOr;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::driver_copy::{self, LIBRARY_FOLDER, PROGRAM_FOLDER, VENDOR_FILES, VENDOR_FOLDER};
use super::hostroot::Bind;
use super::image_files::ImageFiles;
use super::linker_cache;
use crate::gpu::nvidia::NVIDIA_MAJOR;
use crate::launch::gpus::GpuSet;
use crate::launch::spec::{LaunchSpec, Root};
use crate::sys::cuda::library_folders;
use crate::sys::text::RawText;
use crate::sys::{Linux, Sys};

/// The folder in which NVIDIA's images expect the driver.
const DRIVER_IN_IMAGE: &str = "/usr/local/nvidia";

/// The folder in which a job without an image finds a driver that is not installed under the machine's own `/`.
const DRIVER_WITHOUT_IMAGE: &str = "/run/gpunion-driver";

/// EGL and Vulkan find all of the machine's GPUs, also those that they may not open, unless this file hides them.
const APPLICATION_PROFILE: &str = "/etc/nvidia/nvidia-application-profiles-rc.d/10-container.conf";

fn copies_folder(spec: &LaunchSpec) -> PathBuf {
    spec.share.join("drivers")
}

/// Returns the bind of the driver's folder, or `None` if the job has no GPU or sees the driver already.
pub(crate) fn bind_driver(spec: &LaunchSpec) -> io::Result<Option<Bind>> {
    let Some(gpus) = spec.equipped() else { return Ok(None) };
    let copy = driver_copy::ensure(&gpus.found, &copies_folder(spec));
    // A job that sees the driver can run without the copy, which is only for `kept_libraries`.
    let Some(target) = driver_folder(spec) else { return Ok(None) };
    Ok(Some(Bind::plain(&copy?, target, true)))
}

/// Returns where [`bind_driver`] provides the driver.
pub(crate) fn driver_folder(spec: &LaunchSpec) -> Option<&'static Path> {
    let is_visible = spec.equipped()?.found.root == Path::new("/");
    match spec.root {
        Root::Image(_) => Some(Path::new(DRIVER_IN_IMAGE)),
        Root::Host { .. } if is_visible => None,
        Root::Host { .. } => Some(Path::new(DRIVER_WITHOUT_IMAGE)),
    }
}

/// Returns a folder with the libraries of the driver version that the job has started with. It keeps them when the
/// machine's are upgraded, so the job can still be saved.
pub(crate) fn kept_libraries(spec: &LaunchSpec) -> Option<PathBuf> {
    Some(driver_copy::find(&spec.gpus.as_ref()?.found, &copies_folder(spec))?.join(LIBRARY_FOLDER))
}

/// Adds the driver that [`bind_driver`] provides at `driver` to the search paths in the job's environment.
pub(crate) fn add_to_search_paths(driver: &Path, env: &mut Vec<RawText>) {
    for (prefix, folder) in [("LD_LIBRARY_PATH=", LIBRARY_FOLDER), ("PATH=", PROGRAM_FOLDER)] {
        let folder = driver.join(folder).display().to_string();
        match env.iter_mut().find(|entry| entry.0.starts_with(prefix.as_bytes())) {
            // A leading colon would add the working directory to the search path.
            Some(entry) if entry.0.len() == prefix.len() => entry.0.extend(folder.bytes()),
            Some(entry) if entry.lossy()[prefix.len()..].split(':').any(|listed| listed == folder) => {}
            Some(entry) => entry.0.extend(format!(":{folder}").bytes()),
            // A shell uses its default `PATH` only if the variable is unset.
            None if prefix == "PATH=" => {}
            None => env.push(format!("{prefix}{folder}").into()),
        }
    }
}

/// Makes programs in the image at `rootfs` find the driver whatever their environment is: through links to its
/// libraries and vendor files, and through the linker's cache.
pub(super) fn add_to_image(driver: &Bind, rootfs: &Path, spec: &LaunchSpec) -> io::Result<()> {
    let image = ImageFiles::open(rootfs, (spec.identity.uid, spec.identity.gid))?;
    let library_folder =
        library_folders().map(|folder| Path::new("/").join(folder)).into_iter().find(|folder| image.has_folder(folder));
    let mut libraries = Vec::new();
    for entry in fs::read_dir(driver.source.join(LIBRARY_FOLDER))? {
        let name = entry?.file_name();
        let library = driver.target.join(LIBRARY_FOLDER).join(&name);
        if let Some(folder) = &library_folder {
            image.put_link(&folder.join(name), &library)?;
        }
        libraries.push(library.display().to_string());
    }
    for (folder, path) in VENDOR_FILES {
        let in_copy = Path::new(VENDOR_FOLDER).join(folder).join(path);
        if driver.source.join(&in_copy).exists() {
            image.put_link(&Path::new("/").join(folder).join(path), &driver.target.join(in_copy))?;
        }
    }
    if let Some(profile) = spec.equipped().and_then(|gpus| application_profile(&gpus.found)) {
        image.put_file(Path::new(APPLICATION_PROFILE), profile.as_bytes())?;
    }
    // A restored job has brought its cache along, and one of its processes may have that mapped.
    if libraries.is_empty() || spec.resume.is_some() {
        return Ok(());
    }
    let cache_path = Path::new(linker_cache::PATH);
    let cache = Linux.read_in_root(rootfs, cache_path).unwrap_or_default();
    match linker_cache::with_libraries(&cache, &libraries) {
        Some(extended) => image.put_file(cache_path, &extended),
        None => Ok(()),
    }
}

/// Returns the [`APPLICATION_PROFILE`] for these GPUs, if they are NVIDIA's. Its mask has a bit for each minor number.
fn application_profile(found: &GpuSet) -> Option<String> {
    let own_devices = found.units.iter().filter_map(|unit| unit.devices.first());
    let bits =
        own_devices.filter(|device| device.major == NVIDIA_MAJOR).filter_map(|device| 1_u32.checked_shl(device.minor));
    let mask = bits.reduce(BitOr::bitor)?;
    Some(json!({"rules": [{"pattern": [], "profile": ["EGLVisibleDGPUDevices", mask]}]}).to_string())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::process::Command;

    use super::*;
    use crate::gpu::character_device;
    use crate::launch::gpus::{GpuUnit, JobGpus};

    fn spec_with_driver(folder: &Path) -> LaunchSpec {
        let found = driver_copy::tests::install_like_debian(&folder.join("machine"));
        let gpus = JobGpus { found, permit: Err(String::new()), node_dir: PathBuf::new(), is_equipped: true };
        LaunchSpec { gpus: Some(gpus), share: folder.join("share"), ..crate::container::tests::spec() }
    }

    #[test]
    fn an_image_finds_the_driver_by_paths_links_and_the_linkers_cache() {
        let temp = tempfile::tempdir().unwrap();
        let spec = spec_with_driver(temp.path());
        let [host, image] = ["host", "image"].map(|name| temp.path().join(name));
        let within = image.join(host.strip_prefix("/").unwrap());
        for folder in [&host, &within, &image.join("usr")] {
            fs::create_dir_all(folder).unwrap();
        }
        symlink(&host, image.join("usr/lib")).unwrap();
        fs::write(within.join("libcuda.so.1"), "the image's stub").unwrap();

        let driver = Bind { target: DRIVER_IN_IMAGE.into(), ..bind_driver(&spec).unwrap().unwrap() };
        let mut env = vec!["PATH=/bin".into(), "LD_LIBRARY_PATH=".into()];
        add_to_search_paths(&driver.target, &mut env);
        assert_eq!(
            env,
            ["PATH=/bin:/usr/local/nvidia/bin", "LD_LIBRARY_PATH=/usr/local/nvidia/lib64"].map(RawText::from)
        );

        add_to_image(&driver, &image, &spec).unwrap();
        for name in ["libcuda.so", "libcuda.so.1", "libcuda.so.595.1", "libnvidia-ml.so.1", "libnvidia-ml.so.595.1"] {
            assert_eq!(fs::read_link(within.join(name)).unwrap(), Path::new("/usr/local/nvidia/lib64").join(name));
        }
        assert_eq!(fs::read_dir(&host).unwrap().count(), 0, "a link has led out of the image");
        for path in ["etc/vulkan/icd.d/nvidia_icd.json", "etc/OpenCL/vendors/nvidia.icd"] {
            let destination = fs::read_link(image.join(path)).unwrap();
            assert!(driver.source.join(destination.strip_prefix(DRIVER_IN_IMAGE).unwrap()).is_file(), "{path}");
        }
        let listed =
            Command::new("/sbin/ldconfig").args(["-p", "-C"]).arg(image.join("etc/ld.so.cache")).output().unwrap();
        assert!(String::from_utf8_lossy(&listed.stdout).contains("/usr/local/nvidia/lib64/libcuda.so.1\n"));
    }

    #[test]
    fn graphics_in_an_image_see_only_the_jobs_gpus() {
        // The minor number 1 stands twice for two MIG instances of one GPU. 226 is the major number of AMD's GPUs.
        for (major, minors, mask) in [(195, [1, 4, 1], Some(18)), (226, [0, 1, 2], None)] {
            let temp = tempfile::tempdir().unwrap();
            let mut spec = spec_with_driver(temp.path());
            let driver = bind_driver(&spec).unwrap().unwrap();
            let devices = minors.map(|minor| vec![character_device(String::new(), major, minor)]);
            spec.gpus.as_mut().unwrap().found.units =
                devices.map(|devices| GpuUnit { devices, ..GpuUnit::default() }).into();
            add_to_image(&driver, temp.path(), &spec).unwrap();

            let profile = fs::read_to_string(temp.path().join(&APPLICATION_PROFILE[1..])).ok();
            let expected = mask.map(|mask| format!(r#"["EGLVisibleDGPUDevices",{mask}]"#));
            assert_eq!(profile.is_some(), expected.is_some());
            assert!(profile.unwrap_or_default().contains(&expected.unwrap_or_default()));
        }
    }

    #[test]
    fn the_driver_is_kept_for_a_job_that_sees_the_machines_own() {
        let temp = tempfile::tempdir().unwrap();
        let mut spec = spec_with_driver(temp.path());
        spec.gpus.as_mut().unwrap().found.root = "/".into();
        assert!(bind_driver(&spec).unwrap().is_none());

        fs::remove_dir_all(temp.path().join("machine")).unwrap();
        assert_eq!(fs::read_to_string(kept_libraries(&spec).unwrap().join("libcuda.so.1")).unwrap(), "libcuda");
    }
}
