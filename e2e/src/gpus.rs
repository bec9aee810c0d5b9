//! Machines with GPUs that exist only for the doubles of NVIDIA's libraries; see `e2e/gpu/README.md`.

use std::{
    fs,
    io::Write,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use crate::{Cluster, User};

/// A cluster with a node for each machine, and their hardware.
pub struct World {
    /// It ends first.
    pub cluster: Cluster,
    folder: tempfile::TempDir,
}

/// A file of `e2e/gpu`.
pub fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("gpu").join(name)
}

/// The UUID of the GPU that [`gpu`] describes.
pub fn uuid(minor: u32) -> String {
    format!("GPU-00000000-0000-0000-0000-{minor:012}")
}

/// The section of a GPU for a `machine.ini`; later lines may add to it. Its address is on that bus.
pub fn gpu(name: &str, memory_mib: u32, minor: u32, bus: u32) -> String {
    format!(
        "[gpu]\nuuid = {}\nname = NVIDIA {name}\nminor = {minor}\npci = 00000000:{bus:02X}:00.0\ndevice_id = 0x20B210DE\n\
         memory_mib = {memory_mib}\nutilisation = 0\ntemperature = 40\npower_mw = 70000\nevents = 0x1f\n",
        uuid(minor)
    )
}

impl World {
    /// Each machine has a name, more keys for its `[[node]]`, and its hardware: GPUs for a `machine.ini`, or AMD's topology.
    pub fn up(machines: &[(&str, &str, String)], cluster_toml: &str, machine_toml: &str) -> Self {
        // Jobs have a `/var/tmp` of their own.
        let folder = tempfile::Builder::new().prefix("gpe").tempdir_in("/srv").unwrap();
        let world = folder.path();
        let built = Command::new(source("build")).arg(world).output().unwrap();
        assert!(built.status.success(), "{built:?}");
        let mut toml = format!("[cluster]\nname = \"gpus\"\nkill_wait_s = 1\ndef_mem_per_cpu = 200\n{cluster_toml}\n");
        for (name, keys, hardware) in machines {
            let root = world.join("machines").join(name);
            fs::create_dir_all(root.join("dev")).unwrap();
            if hardware.contains("/properties") {
                install_amd(&root, hardware)
            } else {
                install_nvidia(world, &root, hardware)
            }
            toml += &format!("[[node]]\nname = \"{name}\"\ncpus = 8\nmem = 4000\ndriver_root = {root:?}\n{keys}\n");
        }
        let cluster = Cluster::up_on(&toml, &format!("writable = [{world:?}]\n{machine_toml}"));
        Self { cluster, folder }
    }

    /// A file of the world, such as the CUDA program `program`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The options for an image that has a shell and no more, and what starts a program in it. The C library comes from a mount.
    pub fn image(&self) -> ([String; 2], String) {
        let (world, libc) = (self.folder.path().display(), format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH));
        let options = [
            format!("--container-image={}", crate::small_image(&self.cluster)),
            format!("--container-mounts={world}:{world},{libc}:/libc:ro"),
        ];
        (options, "/libc/ld-linux*.so.? --library-path $LD_LIBRARY_PATH:/libc".to_owned())
    }

    /// Changes a machine's `machine.ini`.
    pub fn edit(&self, machine: &str, change: impl FnOnce(String) -> String) {
        let file = self.path(&format!("machines/{machine}/machine.ini"));
        fs::write(file.with_extension("new"), change(fs::read_to_string(&file).unwrap())).unwrap();
        fs::rename(file.with_extension("new"), file).unwrap();
    }

    /// Gives a machine one fault, such as `hang_in = lock`, in place of the one before.
    pub fn fault(&self, machine: &str, line: &str) {
        let _ = fs::remove_file(self.path(&format!("machines/{machine}/died")));
        self.edit(machine, |ini| format!("{line}\n{}", ini.split_once('\n').unwrap().1));
    }

    /// Has a GPU report an error.
    pub fn xid(&self, machine: &str, minor: u32, xid: u32) {
        let mut file =
            fs::File::options().append(true).create(true).open(self.path(&format!("machines/{machine}/xids"))).unwrap();
        file.write_all(format!("{} {xid}\n", uuid(minor)).as_bytes()).unwrap();
    }

    /// Runs a command of root's that has to succeed.
    pub fn gpun(&self, args: &[&str]) -> String {
        let ran = self.cluster.run(User::Root, "gpun", args);
        assert_eq!(ran.code, 0, "{args:?}: {ran:?}\n{}", self.cluster.logs());
        ran.out
    }

    /// Waits until such a command prints a text.
    #[track_caller]
    pub fn until(&self, args: &[&str], text: &str) -> String {
        let said = crate::poll(crate::DEADLINE, || Some(self.gpun(args)).filter(|out| out.contains(text)));
        said.unwrap_or_else(|| panic!("no {text:?} in {args:?}:\n{}\n{}", self.gpun(args), self.cluster.logs()))
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return eprintln!("calls:\n{}", fs::read_to_string(self.path("calls")).unwrap_or_default());
        }
        assert_eq!(fs::read_to_string(self.path("violations")).unwrap_or_default(), "");
    }
}

/// As after a boot: there is no device file.
fn install_nvidia(world: &Path, root: &Path, gpus: &str) {
    let ini = format!("# no fault\ndriver = 595.45.04\ncuda = 13020\nuvm_major = 509\n{gpus}");
    let version = ini.lines().filter_map(|line| line.strip_prefix("driver = ")).next_back().unwrap();
    let (libraries, capabilities) = (root.join("usr/lib"), root.join("proc/driver/nvidia-caps"));
    [&libraries, &capabilities].iter().for_each(|folder| fs::create_dir_all(folder).unwrap());
    for name in ["libcuda.so", "libnvidia-ml.so"] {
        let real = format!("{name}.{version}");
        fs::copy(world.join(format!("{name}.1")), libraries.join(&real)).unwrap();
        fs::set_permissions(libraries.join(&real), fs::Permissions::from_mode(0o755)).unwrap();
        symlink(real, libraries.join(format!("{name}.1"))).unwrap();
    }
    // As the driver numbers them.
    let rows = (0..2).flat_map(|gpu| (0..15).map(move |instance| (gpu, instance, 3 + 135 * gpu + 9 * instance)));
    let rows = rows
        .map(|(gpu, gi, minor)| format!("gpu{gpu}/gi{gi}/access {minor}\ngpu{gpu}/gi{gi}/ci0/access {}\n", minor + 1));
    fs::write(capabilities.join("mig-minors"), rows.collect::<String>()).unwrap();
    fs::write(
        root.join("proc/devices"),
        "Character devices:\n195 nvidia\n507 nvidia-caps-imex-channels\n508 nvidia-caps\n",
    )
    .unwrap();
    fs::write(root.join("machine.ini"), ini).unwrap();
}

fn install_amd(root: &Path, topology: &str) {
    mknod(&root.join("dev/kfd"), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(506, 0)).unwrap();
    for (path, pairs) in topology.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(' '))
    {
        let (file, words) = (root.join("sys/class/kfd/kfd/topology").join(path), pairs.split(' ').collect::<Vec<_>>());
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, words.chunks(2).map(|pair| pair.join(" ") + "\n").collect::<String>()).unwrap();
        for pair in words.chunks(2).filter(|pair| pair[0] == "drm_render_minor") {
            fs::create_dir_all(root.join(format!("sys/class/drm/renderD{}/device", pair[1]))).unwrap();
        }
    }
}
