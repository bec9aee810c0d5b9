//! What a job's container gets for its GPUs beside the device files: the driver's libraries.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use super::hostroot::Bind;
use crate::launch::gpus::{Found, Sort};
use crate::launch::spec::{LaunchSpec, Root};
use crate::sys::cuda::library_folders;
use crate::sys::text::RawText;
use crate::sys::{gone_is_fine, raw, tree};

/// Where NVIDIA's images expect the driver.
const IN_IMAGES: &str = "/usr/local/nvidia";

/// Where a job without an image finds a driver that is not installed on the machine's own root.
const BESIDE_HOST: &str = "/run/gpunion-driver";

/// The bind of the driver's folder; `None` if the job has the driver already, or no GPU.
pub(crate) fn bind(spec: &LaunchSpec) -> io::Result<Option<Bind>> {
    let Some(found) = spec.equipped().map(|given| &given.found) else { return Ok(None) };
    let target = match spec.root {
        Root::Image(_) => IN_IMAGES,
        Root::Host { .. } if found.root == Path::new("/") => return Ok(None),
        Root::Host { .. } => BESIDE_HOST,
    };
    Ok(Some(Bind::plain(&gather(found, &spec.share.join("drivers"))?, Path::new(target), true)))
}

/// Has the job's programs find what [`bind`] gave.
pub(crate) fn announce(bind: &Bind, env: &mut Vec<RawText>, image: Option<&Path>) -> io::Result<()> {
    for (name, folder) in [("LD_LIBRARY_PATH=", "lib64"), ("PATH=", "bin")] {
        let folder = bind.target.join(folder).display().to_string();
        match env.iter_mut().find(|entry| entry.0.starts_with(name.as_bytes())) {
            // An empty element would be the working folder.
            Some(entry) if entry.0.len() == name.len() => entry.0.extend(folder.bytes()),
            Some(entry) => entry.0.extend(format!(":{folder}").bytes()),
            // Without any `PATH` a shell has one of its own.
            None if name == "PATH=" => {}
            None => env.push(format!("{name}{folder}").into()),
        }
    }
    // For programs that clear their environment. No link of the image leads out of it, and none of its programs runs.
    let open = |folder: &String| {
        raw::open_in_root(image?, Path::new(folder)).ok().filter(|at| at.metadata().is_ok_and(|meta| meta.is_dir()))
    };
    let Some(folder) = library_folders().iter().find_map(open) else { return Ok(()) };
    for entry in fs::read_dir(bind.source.join("lib64"))? {
        let name = entry?.file_name();
        let at = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(&name);
        // A folder of that name is the image's fault, and costs only this link.
        if gone_is_fine(fs::remove_file(&at)).is_ok() {
            symlink(bind.target.join("lib64").join(name), at)?;
        }
    }
    Ok(())
}

/// The folder with the files of one version of the driver, made at its first use. It is empty for AMD's GPUs: ROCm is the image's.
fn gather(found: &Found, drivers: &Path) -> io::Result<PathBuf> {
    let version = found.units.iter().find(|unit| unit.sort != Sort::Amd).map(|unit| unit.chip.driver.as_str());
    let folder = drivers.join(version.unwrap_or("none"));
    let make = |folder: &Path| DirBuilder::new().recursive(true).mode(0o755).create(folder);
    make(drivers)?;
    let one_at_a_time = fs::File::open(drivers)?;
    one_at_a_time.lock()?;
    if folder.exists() {
        return Ok(folder);
    }
    let new = drivers.join("new");
    tree::remove(&new)?;
    make(&new.join("lib64")).and_then(|()| make(&new.join("bin")))?;
    if let Some((version, from)) = version.zip(found.libraries.as_ref()) {
        copy_libraries(from, version, &new.join("lib64"))?;
        gone_is_fine(fs::copy(found.root.join("usr/bin/nvidia-smi"), new.join("bin/nvidia-smi")).map(drop))?;
    }
    nix::unistd::syncfs(&one_at_a_time)?;
    fs::rename(&new, &folder).map(|()| folder)
}

/// Copies the libraries of that version with the links that lead to them, which have their SONAMEs.
fn copy_libraries(from: &Path, version: &str, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let Ok(real) = fs::canonicalize(entry.path()) else { continue };
        let name = real.file_name().unwrap_or_default().to_string_lossy();
        if !name.ends_with(&format!(".so.{version}")) && !name.starts_with("libnvidia-nvvm70.") {
            continue;
        }
        if !to.join(&*name).exists() {
            fs::copy(&real, to.join(&*name))?;
        }
        if entry.file_name() != *name {
            symlink(&*name, to.join(entry.file_name()))?;
        }
    }
    let cuda = format!("libcuda.so.{version}");
    if !to.join(&cuda).exists() {
        return Err(io::Error::other(format!(
            "{} has no {cuda}; after an update of the driver, reboot",
            from.display()
        )));
    }
    let mut missing = ["libcuda.so.1", "libcuda.so"].into_iter().filter(|name| !to.join(name).exists());
    missing.try_for_each(|name| symlink(&cuda, to.join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_gets_links_to_one_version_of_the_driver_and_leads_none_out() {
        let temp = tempfile::tempdir().unwrap();
        let [host, image, driver] = ["host", "image", "driver"].map(|name| temp.path().join(name));
        let within = image.join(host.strip_prefix("/").unwrap());
        for folder in [&host, &within, &image.join("usr"), &driver.join("lib64")] {
            fs::create_dir_all(folder).unwrap();
        }
        for name in ["libcuda.so.595.1", "libcuda.so.580.2", "libnvidia-ml.so.595.1", "libc.so.6"] {
            fs::write(host.join(name), name).unwrap();
        }
        symlink("libnvidia-ml.so.595.1", host.join("libnvidia-ml.so.1")).unwrap();
        symlink(&host, image.join("usr/lib")).unwrap();
        fs::write(within.join("libcuda.so.1"), "the image's stub").unwrap();

        assert!(copy_libraries(&host, "610.3", &driver.join("lib64")).unwrap_err().to_string().contains("reboot"));
        copy_libraries(&host, "595.1", &driver.join("lib64")).unwrap();
        let mut env = vec!["PATH=/bin".into(), "LD_LIBRARY_PATH=".into()];
        announce(&Bind::plain(&driver, Path::new(IN_IMAGES), true), &mut env, Some(&image)).unwrap();
        assert_eq!(
            env,
            ["PATH=/bin:/usr/local/nvidia/bin", "LD_LIBRARY_PATH=/usr/local/nvidia/lib64"].map(RawText::from)
        );
        for name in ["libcuda.so", "libcuda.so.1", "libcuda.so.595.1", "libnvidia-ml.so.1", "libnvidia-ml.so.595.1"] {
            assert_eq!(fs::read_link(within.join(name)).unwrap(), Path::new("/usr/local/nvidia/lib64").join(name));
        }
        assert_eq!([&within, &host].map(|folder| fs::read_dir(folder).unwrap().count()), [5, 5]);
    }
}
