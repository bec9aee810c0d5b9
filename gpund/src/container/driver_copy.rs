//! Keeps a copy of the machine's NVIDIA driver for its jobs, which an upgrade of the machine's packages leaves alone.
//!
//! | folder in a copy | content |
//! | --- | --- |
//! | `lib64` | the libraries, and the links that give them their SONAMEs |
//! | `bin` | the [`PROGRAMS`] |
//! | `vendor` | the [`VENDOR_FILES`], each under its path in an image |
//!
//! A copy is named after the driver's version and the names of its files. So the next job gets a new one when the owner
//! has installed more of the driver's packages.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use serde_json::Value;

use crate::launch::gpus::{GpuKind, GpuSet};
use crate::sys::cuda::library_folders;
use crate::sys::tree;

pub(super) const LIBRARY_FOLDER: &str = "lib64";
pub(super) const PROGRAM_FOLDER: &str = "bin";
pub(super) const VENDOR_FOLDER: &str = "vendor";

/// The beginnings of the names of libraries that do not carry the driver's version.
const OTHERWISE_NUMBERED: [&str; 3] = ["libnvidia-nvvm70.", "libnvidia-api.", "libnvidia-egl-"];

const PROGRAMS: [&str; 4] = ["nvidia-smi", "nvidia-debugdump", "nvidia-cuda-mps-control", "nvidia-cuda-mps-server"];

/// The files by which EGL, Vulkan and OpenCL find the driver, and the data of OptiX. Each has the folder that holds it
/// in an image, and its path there. A machine may have it in any of [`VENDOR_SOURCES`].
pub(super) const VENDOR_FILES: [(&str, &str); 9] = [
    ("usr/share", "glvnd/egl_vendor.d/10_nvidia.json"),
    ("usr/share", "egl/egl_external_platform.d/10_nvidia_wayland.json"),
    ("usr/share", "egl/egl_external_platform.d/15_nvidia_gbm.json"),
    ("usr/share", "nvidia/nvoptix.bin"),
    ("etc", "vulkan/icd.d/nvidia_icd.json"),
    ("etc", "vulkan/icd.d/nvidia_icd.x86_64.json"),
    ("etc", "vulkan/icd.d/nvidia_icd.aarch64.json"),
    ("etc", "vulkan/implicit_layer.d/nvidia_layers.json"),
    ("etc", "OpenCL/vendors/nvidia.icd"),
];

const VENDOR_SOURCES: [&str; 3] = ["etc", "usr/local/share", "usr/share"];

/// The origin of a file in a copy.
enum Origin {
    /// This file of the machine.
    File(PathBuf),
    /// A link to the library of this name.
    Link(String),
}

/// The files of a copy, by their paths in it.
type DriverFiles = BTreeMap<PathBuf, Origin>;

/// Returns the copy in `drivers` for these GPUs, and makes it at its first use. It has no files for AMD's GPUs, because
/// ROCm comes with the image.
pub(super) fn ensure(found: &GpuSet, drivers: &Path) -> io::Result<PathBuf> {
    let (Some(version), Some(libraries)) = (nvidia_version(found), &found.libraries) else {
        return ensure_named(drivers, "none", &DriverFiles::new());
    };
    let Some(files) = list_files(&found.root, libraries, version) else {
        let why = format!("{} has no libcuda.so.{version}; if the driver was updated, reboot", libraries.display());
        return find(found, drivers).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, why));
    };
    let names = blake3::hash(format!("{:?}", files.keys()).as_bytes()).to_hex();
    ensure_named(drivers, &format!("{version}-{}", &names[..8]), &files)
}

/// Returns a copy in `drivers` of the driver version that these GPUs were found with, if there is one.
pub(super) fn find(found: &GpuSet, drivers: &Path) -> Option<PathBuf> {
    let prefix = format!("{}-", nvidia_version(found)?);
    let mut copies = fs::read_dir(drivers).ok()?.flatten();
    copies.find(|copy| copy.file_name().to_string_lossy().starts_with(&prefix)).map(|copy| copy.path())
}

fn nvidia_version(found: &GpuSet) -> Option<&str> {
    found.units.iter().find(|unit| unit.sort != GpuKind::Amd).map(|unit| unit.chip.driver.as_str())
}

/// Lists the driver that is installed below `root` and has its libcuda in `cuda_folder`. Returns `None` if the machine
/// no longer has this version.
fn list_files(root: &Path, cuda_folder: &Path, version: &str) -> Option<DriverFiles> {
    let mut files = DriverFiles::new();
    // Debian keeps a part of the libraries beside libcuda, and the others in the system's folder.
    add_libraries(cuda_folder, version, &mut files);
    for folder in library_folders() {
        add_libraries(&root.join(folder), version, &mut files);
    }
    let cuda = format!("libcuda.so.{version}");
    if !files.contains_key(&Path::new(LIBRARY_FOLDER).join(&cuda)) {
        return None;
    }
    for name in ["libcuda.so.1", "libcuda.so"] {
        files.insert(Path::new(LIBRARY_FOLDER).join(name), Origin::Link(cuda.clone()));
    }
    for name in PROGRAMS {
        if let Some(source) = find_file(root, &["usr/bin", "usr/sbin"], name) {
            files.insert(Path::new(PROGRAM_FOLDER).join(name), Origin::File(source));
        }
    }
    for (folder, path) in VENDOR_FILES {
        if let Some(source) = find_file(root, &VENDOR_SOURCES, path) {
            files.insert(Path::new(VENDOR_FOLDER).join(folder).join(path), Origin::File(source));
        }
    }
    Some(files)
}

fn find_file(root: &Path, folders: &[&str], path: &str) -> Option<PathBuf> {
    folders.iter().map(|folder| root.join(folder).join(path)).find(|file| file.is_file())
}

/// Adds the libraries of this driver version in `folder`, and the links to them. Names that are listed already stay,
/// because the last of the folders may hold the 32-bit libraries.
fn add_libraries(folder: &Path, version: &str, files: &mut DriverFiles) {
    let suffix = format!(".so.{version}");
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // This spares resolving the thousands of other links in the folder.
        if !name.contains("nv") && !name.contains("cuda") {
            continue;
        }
        let Ok(real) = fs::canonicalize(entry.path()) else { continue };
        let real_name = real.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_of_driver =
            real_name.ends_with(&suffix) || OTHERWISE_NUMBERED.iter().any(|prefix| real_name.starts_with(prefix));
        if is_of_driver && real.is_file() {
            files.entry(Path::new(LIBRARY_FOLDER).join(&real_name)).or_insert(Origin::File(real));
            files.entry(Path::new(LIBRARY_FOLDER).join(name)).or_insert(Origin::Link(real_name));
        }
    }
}

fn ensure_named(drivers: &Path, name: &str, files: &DriverFiles) -> io::Result<PathBuf> {
    let folder = drivers.join(name);
    make_folders(drivers)?;
    // Only one supervisor at a time builds a copy.
    let lock = File::open(drivers)?;
    lock.lock()?;
    if folder.exists() {
        return Ok(folder);
    }
    let unfinished = drivers.join("new");
    tree::remove(&unfinished)?;
    if let Err(error) = copy_files(files, &unfinished) {
        // The disk may be full, and the next try removes whatever is left.
        tree::remove(&unfinished).log_err();
        return Err(error);
    }
    // Later jobs trust any folder that has the final name, so its files must survive a power cut first.
    nix::unistd::syncfs(&lock)?;
    fs::rename(&unfinished, &folder)?;
    Ok(folder)
}

fn make_folders(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(path)
}

fn copy_files(files: &DriverFiles, folder: &Path) -> io::Result<()> {
    make_folders(&folder.join(LIBRARY_FOLDER))?;
    make_folders(&folder.join(PROGRAM_FOLDER))?;
    for (path, origin) in files {
        let target = folder.join(path);
        make_folders(target.parent().unwrap_or(folder))?;
        match origin {
            Origin::Link(library) => symlink(library, &target)?,
            Origin::File(source) => copy_file(source, &target)?,
        }
    }
    Ok(())
}

fn copy_file(source: &Path, target: &Path) -> io::Result<()> {
    fs::copy(source, target)?;
    if target.extension().is_some_and(|extension| extension == "json")
        && let Ok(mut manifest) = serde_json::from_slice::<Value>(&fs::read(target)?)
    {
        remove_library_folders(&mut manifest);
        fs::write(target, format!("{manifest:#}\n"))?;
    }
    Ok(())
}

/// Shortens each `library_path` in a vendor file to the library's name, because an image has other folders than the
/// machine.
fn remove_library_folders(manifest: &mut Value) {
    if let Some(Value::String(path)) = manifest.get_mut("library_path")
        && let Some(slash) = path.rfind('/')
    {
        path.replace_range(..=slash, "");
    }
    let children: Vec<&mut Value> = match manifest {
        Value::Object(members) => members.values_mut().collect(),
        Value::Array(items) => items.iter_mut().collect(),
        _ => return,
    };
    for child in children {
        remove_library_folders(child);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use gpun_node::phase::Chip;

    use super::*;
    use crate::launch::gpus::GpuUnit;

    /// The libraries that Debian's packages put beside libcuda, with their SONAMEs' numbers.
    const BESIDE_CUDA: [(&str, u32); 4] =
        [("libcuda", 1), ("libnvidia-ml", 1), ("libEGL_nvidia", 0), ("libnvcuvid", 1)];

    fn write(path: PathBuf, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(folder: &Path, path: &str) -> String {
        fs::read_to_string(folder.join(path)).unwrap()
    }

    /// Installs driver 595.1 below `root` as Debian does, beside other libraries, and returns a GPU that has it.
    pub(crate) fn install_like_debian(root: &Path) -> GpuSet {
        let system = root.join(&library_folders()[0]);
        let current = system.join("nvidia/current");
        for (name, number) in BESIDE_CUDA {
            let real = current.join(format!("{name}.so.595.1"));
            write(real.clone(), name);
            symlink(real, system.join(format!("{name}.so.{number}"))).unwrap();
        }
        for name in ["libnvidia-gpucomp.so.595.1", "libnvidia-egl-gbm.so.1", "libcuda.so.580.2", "libcudart.so.12"] {
            write(system.join(name), "64 bits");
        }
        write(root.join("usr/lib/libnvidia-gpucomp.so.595.1"), "32 bits");
        write(root.join("usr/bin/nvidia-smi"), "");
        write(root.join("usr/sbin/nvidia-cuda-mps-server"), "");
        write(root.join("etc/OpenCL/vendors/nvidia.icd"), "libnvidia-opencl.so.1\n");
        let manifest = r#"{"ICD": {"library_path": "/usr/lib64/libGLX_nvidia.so.0"}}"#;
        write(root.join("usr/share/vulkan/icd.d/nvidia_icd.json"), manifest);
        let unit = GpuUnit { chip: Chip { driver: "595.1".to_owned(), ..Chip::default() }, ..GpuUnit::default() };
        GpuSet { root: root.to_owned(), libraries: Some(current), units: vec![unit], ..GpuSet::default() }
    }

    fn names_in(folder: &Path) -> String {
        let mut names: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names.iter().map(|name| name.to_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_copy_has_one_version_of_the_driver_from_all_its_folders() {
        let temp = tempfile::tempdir().unwrap();
        let found = install_like_debian(&temp.path().join("machine"));
        let copy = ensure(&found, &temp.path().join("drivers")).unwrap();

        assert_eq!(
            names_in(&copy.join("lib64")),
            "libEGL_nvidia.so.0 libEGL_nvidia.so.595.1 libcuda.so libcuda.so.1 libcuda.so.595.1 libnvcuvid.so.1 \
             libnvcuvid.so.595.1 libnvidia-egl-gbm.so.1 libnvidia-gpucomp.so.595.1 libnvidia-ml.so.1 \
             libnvidia-ml.so.595.1"
        );
        assert_eq!(names_in(&copy.join("bin")), "nvidia-cuda-mps-server nvidia-smi");
        assert_eq!(read(&copy, "lib64/libnvidia-gpucomp.so.595.1"), "64 bits");
        assert_eq!(read(&copy, "lib64/libEGL_nvidia.so.0"), "libEGL_nvidia");
        assert!(read(&copy, "vendor/etc/vulkan/icd.d/nvidia_icd.json").contains(r#""libGLX_nvidia.so.0""#));
    }

    #[test]
    fn a_copy_follows_added_packages_and_outlives_an_upgrade() {
        let temp = tempfile::tempdir().unwrap();
        let drivers = temp.path().join("drivers");
        let found = install_like_debian(&temp.path().join("machine"));
        assert_eq!(find(&found, &drivers), None);
        let first = ensure(&found, &drivers).unwrap();
        assert_eq!(ensure(&found, &drivers).unwrap(), first);

        fs::write(found.root.join("usr/bin/nvidia-cuda-mps-control"), "").unwrap();
        assert!(ensure(&found, &drivers).unwrap().join("bin/nvidia-cuda-mps-control").exists());

        fs::remove_dir_all(&found.root).unwrap();
        for copy in [find(&found, &drivers).unwrap(), ensure(&found, &drivers).unwrap()] {
            assert_eq!(read(&copy, "lib64/libcuda.so.1"), "libcuda");
        }
        assert!(ensure(&found, &temp.path().join("empty")).unwrap_err().to_string().contains("reboot"));
    }
}
