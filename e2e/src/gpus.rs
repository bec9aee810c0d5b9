//! Runs clusters whose GPUs are simulated by test doubles of NVIDIA's libraries. `e2e/gpu/README.md` describes them.

use std::{
    fs,
    io::Write,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use crate::{Cluster, User};

/// A cluster with a node for each machine, and the folder that describes their simulated hardware.
///
/// On drop, it fails the test if the doubles have noticed a wrong use of the driver.
pub struct World {
    /// Declared before `folder`, so that the cluster stops before its hardware is removed.
    pub cluster: Cluster,
    folder: tempfile::TempDir,
}

/// Returns the path of a file in `e2e/gpu`.
pub fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("gpu").join(name)
}

/// Returns the UUID of the GPU that [`gpu`] describes for this minor number.
pub fn uuid(minor: u32) -> String {
    format!("GPU-00000000-0000-0000-0000-{minor:012}")
}

/// Returns the section of a `machine.ini` for one GPU on the PCI bus `bus`. Lines that are appended extend the section.
pub fn gpu(name: &str, memory_mib: u32, minor: u32, bus: u32) -> String {
    format!(
        "[gpu]\nuuid = {}\nname = NVIDIA {name}\nminor = {minor}\npci = 00000000:{bus:02X}:00.0\ndevice_id = 0x20B210DE\n\
         memory_mib = {memory_mib}\nutilisation = 0\ntemperature = 40\npower_mw = 70000\nevents = 0x1f\n",
        uuid(minor)
    )
}

/// Builds the doubles for machines as [`World::up`] takes them. Each has its `driver_root` in `machines/NAME` of the result.
pub fn build_hardware(machines: &[(&str, &str, String)]) -> tempfile::TempDir {
    // The world cannot be in `/var/tmp`, because each job has a private one.
    let folder = tempfile::Builder::new().prefix("gpe").tempdir_in("/srv").unwrap();
    let world = folder.path();
    let built = Command::new(source("build")).arg(world).output().unwrap();
    assert!(built.status.success(), "{built:?}");
    for (name, _, hardware) in machines {
        let root = world.join("machines").join(name);
        fs::create_dir_all(root.join("dev")).unwrap();
        if hardware.contains("/properties") {
            install_amd(&root, hardware)
        } else {
            install_nvidia(world, &root, hardware)
        }
    }
    folder
}

impl World {
    /// Builds the doubles, and starts a cluster on them.
    ///
    /// Each of `machines` is a name, extra keys for its `[[node]]`, and its hardware. The hardware is either GPU
    /// sections for a `machine.ini`, or an AMD topology.
    pub fn up(machines: &[(&str, &str, String)], cluster_toml: &str, machine_toml: &str) -> Self {
        let folder = build_hardware(machines);
        let world = folder.path();
        let mut toml = format!("[cluster]\nname = \"gpus\"\nkill_wait_s = 1\ndef_mem_per_cpu = 200\n{cluster_toml}\n");
        for (name, keys, _) in machines {
            let root = world.join("machines").join(name);
            toml += &format!("[[node]]\nname = \"{name}\"\ncpus = 8\nmem = 4000\ndriver_root = {root:?}\n{keys}\n");
        }
        // The doubles in a job keep its GPU memory as files in the world, so jobs must be able to write there.
        // A node's own trial would keep every test off the GPUs at first.
        let cluster = Cluster::up_on(&toml, &format!("writable = [{world:?}]\ntest_gpus = false\n{machine_toml}"));
        Self { cluster, folder }
    }

    /// Returns the path of a file in the world's folder, such as the CUDA program `program`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Builds an image that has only a shell. Returns the options that run a job in it, and the command prefix that
    /// starts a program there with the host's C library, which the options mount.
    pub fn image(&self) -> ([String; 2], String) {
        let world = self.folder.path().display();
        let libc = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
        let options = [
            format!("--container-image={}", crate::small_image(&self.cluster)),
            format!("--container-mounts={world}:{world},{libc}:/libc:ro"),
        ];
        (options, "/libc/ld-linux*.so.? --library-path $LD_LIBRARY_PATH:/libc".to_owned())
    }

    /// Replaces a machine's `machine.ini` by the result of `change`, atomically because the doubles may be reading it.
    pub fn edit(&self, machine: &str, change: impl FnOnce(String) -> String) {
        let file = self.path(&format!("machines/{machine}/machine.ini"));
        fs::write(file.with_extension("new"), change(fs::read_to_string(&file).unwrap())).unwrap();
        fs::rename(file.with_extension("new"), file).unwrap();
    }

    /// Injects a fault, such as `hang_in = lock`, into a machine's driver. It replaces the previous fault, which is the
    /// first line of `machine.ini`.
    pub fn fault(&self, machine: &str, line: &str) {
        // While this file exists, `die_in` and `die_after` do not happen again.
        let _ = fs::remove_file(self.path(&format!("machines/{machine}/died")));
        self.edit(machine, |ini| format!("{line}\n{}", ini.split_once('\n').unwrap().1));
    }

    /// Replaces a machine's libraries by a newer version while the old kernel module stays loaded, as an unattended
    /// upgrade does.
    pub fn upgrade_driver(&self, machine: &str) {
        let libraries = self.path(&format!("machines/{machine}/usr/lib"));
        for entry in fs::read_dir(&libraries).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
        install_libraries(self.folder.path(), &libraries, "610.1");
        self.fault(machine, "nvml_init = 18");
    }

    /// Makes a GPU report an Xid error.
    pub fn xid(&self, machine: &str, minor: u32, xid: u32) {
        let mut file =
            fs::File::options().append(true).create(true).open(self.path(&format!("machines/{machine}/xids"))).unwrap();
        file.write_all(format!("{} {xid}\n", uuid(minor)).as_bytes()).unwrap();
    }

    /// Runs `gpun` as root, checks that it succeeds, and returns its standard output.
    pub fn gpun(&self, args: &[&str]) -> String {
        let ran = self.cluster.run(User::Root, "gpun", args);
        assert_eq!(ran.code, 0, "{args:?}: {ran:?}\n{}", self.cluster.logs());
        ran.out
    }

    /// Repeats [`World::gpun`] until its output contains `text`, and returns that output.
    #[track_caller]
    pub fn until(&self, args: &[&str], text: &str) -> String {
        let printed = crate::poll(crate::DEADLINE, || Some(self.gpun(args)).filter(|out| out.contains(text)));
        printed.unwrap_or_else(|| panic!("no {text:?} in {args:?}:\n{}\n{}", self.gpun(args), self.cluster.logs()))
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("calls:\n{}", fs::read_to_string(self.path("calls")).unwrap_or_default());
            return;
        }
        assert_eq!(fs::read_to_string(self.path("violations")).unwrap_or_default(), "");
    }
}

/// Installs the doubles as a machine's NVIDIA driver. As after a boot, the device files do not exist yet.
fn install_nvidia(world: &Path, root: &Path, gpus: &str) {
    // The first line is the one that `World::fault` replaces. A `driver` line in `gpus` overrides the default.
    let ini = format!("# no fault\ndriver = 595.45.04\ncuda = 13020\nuvm_major = 509\n{gpus}");
    let version = ini.lines().filter_map(|line| line.strip_prefix("driver = ")).next_back().unwrap();
    let libraries = root.join("usr/lib");
    let capabilities = root.join("proc/driver/nvidia-caps");
    fs::create_dir_all(&libraries).unwrap();
    fs::create_dir_all(&capabilities).unwrap();
    install_libraries(world, &libraries, version);
    fs::write(capabilities.join("mig-minors"), mig_minors()).unwrap();
    fs::write(
        root.join("proc/devices"),
        "Character devices:\n195 nvidia\n507 nvidia-caps-imex-channels\n508 nvidia-caps\n",
    )
    .unwrap();
    fs::write(root.join("machine.ini"), ini).unwrap();
}

/// Copies the doubles into the folder `libraries`, under the names of a driver's version.
fn install_libraries(world: &Path, libraries: &Path, version: &str) {
    for name in ["libcuda.so", "libnvidia-ml.so"] {
        let real = format!("{name}.{version}");
        fs::copy(world.join(format!("{name}.1")), libraries.join(&real)).unwrap();
        fs::set_permissions(libraries.join(&real), fs::Permissions::from_mode(0o755)).unwrap();
        symlink(real, libraries.join(format!("{name}.1"))).unwrap();
    }
}

/// Returns the minor numbers of the MIG capabilities of two GPUs, numbered as the real driver does.
fn mig_minors() -> String {
    let mut table = String::new();
    for gpu in 0..2 {
        for instance in 0..15 {
            let minor = 3 + 135 * gpu + 9 * instance;
            table += &format!("gpu{gpu}/gi{instance}/access {minor}\n");
            table += &format!("gpu{gpu}/gi{instance}/ci0/access {}\n", minor + 1);
        }
    }
    table
}

/// Creates the files of AMD's driver. Each line of `topology` is a path in KFD's topology folder, followed by that
/// file's keys and values. Lines that begin with `#` are comments.
fn install_amd(root: &Path, topology: &str) {
    mknod(&root.join("dev/kfd"), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(506, 0)).unwrap();
    for line in topology.lines().filter(|line| !line.starts_with('#')) {
        let Some((path, pairs)) = line.split_once(' ') else { continue };
        let file = root.join("sys/class/kfd/kfd/topology").join(path);
        let words: Vec<&str> = pairs.split(' ').collect();
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, words.chunks(2).map(|pair| pair.join(" ") + "\n").collect::<String>()).unwrap();
        for pair in words.chunks(2).filter(|pair| pair[0] == "drm_render_minor") {
            fs::create_dir_all(root.join(format!("sys/class/drm/renderD{}/device", pair[1]))).unwrap();
        }
    }
}
