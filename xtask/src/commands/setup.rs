//! `cargo xtask setup` installs what the build and the tests need beyond cargo's dependencies.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, bail};
use clap::Args;
use gpun_testkit::shell::{self, is_root, on_path};

use crate::context::Context;
use crate::rocksdb::{self, Archive};
use crate::{axe, clients, conda, runner};

#[derive(Args)]
pub struct Options {}

/// How to tell whether a package is installed.
enum Presence {
    /// This program is on the PATH or in `/usr/sbin`. It need not come from the package.
    Program(&'static str),
    /// This file exists.
    File(&'static str),
    /// Both libclang and its headers are found.
    Libclang,
    /// The system's Python can create virtual environments.
    PythonVenv,
}

/// A Debian package. Its `purpose` is printed when it is missing.
struct Package {
    name: &'static str,
    presence: Presence,
    purpose: &'static str,
}

/// The path at which `packaging/install-criu` installs CRIU, and at which the node daemon looks for it.
pub const CRIU: &str = "/opt/gpunion/criu/criu";

/// The folder in which the node daemon looks for the package's runc if it does not run from the package.
pub const RUNC_FOLDER: &str = "/opt/gpunion/runc";

const GARAGE: &str = "garage=2.2.0=he16cf4b_0[sha256=57da8bd12c48db813a0874949e30238f90bcf53194957f5cee1d37f8624e84c9]";

pub(crate) const COPY_RUNC_SCRIPT: &str = "packaging/copy-runc";

const ROCKSDB_PACKAGES: &[Package] = &[
    Package { name: "libclang-dev", presence: Presence::Libclang, purpose: "bindgen reads RocksDB's header with it" },
    Package {
        name: "clang",
        presence: Presence::Program("clang++"),
        purpose: "compiles RocksDB for debug builds, quickly",
    },
    Package { name: "g++", presence: Presence::Program("c++"), purpose: "compiles RocksDB and links it" },
];

/// The packages that a cluster needs.
const PACKAGES: &[Package] = &[
    Package { name: "make", presence: Presence::Program("make"), purpose: "builds small C test helpers" },
    Package { name: "runc", presence: Presence::Program("runc"), purpose: "runs every job's container" },
    Package { name: "patchelf", presence: Presence::Program("patchelf"), purpose: "prepares the package's runc" },
    Package {
        name: "iptables",
        presence: Presence::Program("iptables-restore"),
        purpose: "CRIU locks a job's network with it; tests cut the network with it",
    },
    Package { name: "passt", presence: Presence::Program("pasta"), purpose: "gives a sealed job its network" },
    Package { name: "e2fsprogs", presence: Presence::Program("mke2fs"), purpose: "makes a job's file system" },
    Package { name: "nftables", presence: Presence::Program("nft"), purpose: "closes the lab to sealed jobs" },
];

/// The packages that only the tests and the linters need. They are most of the download.
const TEST_PACKAGES: &[Package] = &[
    Package {
        name: "docker-registry",
        presence: Presence::Program("docker-registry"),
        purpose: "the tests fetch images from it",
    },
    Package { name: "openssh-client", presence: Presence::Program("ssh"), purpose: "`gpun ssh` runs it" },
    Package { name: "openssh-server", presence: Presence::Program("sshd"), purpose: "the tests log in with a key" },
    Package { name: "git", presence: Presence::Program("git"), purpose: "tells `sbatch` which files it tracks" },
    Package { name: "curl", presence: Presence::Program("curl"), purpose: "the tests send HTTP requests with it" },
    Package { name: "rsync", presence: Presence::Program("rsync"), purpose: "a workspace's speed is compared with it" },
    Package {
        name: "iproute2",
        presence: Presence::Program("ip"),
        purpose: "the tests give nodes networks of their own",
    },
    Package {
        name: "busybox-static",
        presence: Presence::Program("busybox"),
        purpose: "the tests make a container image of it",
    },
    Package { name: "bubblewrap", presence: Presence::Program("bwrap"), purpose: "the tests run it in a job" },
    Package {
        name: "fuse-overlayfs",
        presence: Presence::Program("fuse-overlayfs"),
        purpose: "the tests mount with FUSE in a job",
    },
    Package { name: "strace", presence: Presence::Program("strace"), purpose: "the tests trace a job with it" },
    Package {
        name: "lmod",
        presence: Presence::File("/usr/share/lmod/lmod/libexec/lmod"),
        purpose: "the tests load modules with it",
    },
    Package { name: "screen", presence: Presence::Program("screen"), purpose: "the tests run it in a job" },
    Package { name: "openmpi-bin", presence: Presence::Program("mpirun.openmpi"), purpose: "the tests run its mpirun" },
    Package { name: "mpich", presence: Presence::Program("mpirun.mpich"), purpose: "the tests run its mpirun" },
    Package {
        name: "chromium-driver",
        presence: Presence::Program("chromedriver"),
        purpose: "the tests use the dashboard in Chromium",
    },
    Package { name: "npm", presence: Presence::Program("npm"), purpose: "installs the linters of the dashboard" },
    Package { name: "cppcheck", presence: Presence::Program("cppcheck"), purpose: "lints the tests' C" },
    Package { name: "shellcheck", presence: Presence::Program("shellcheck"), purpose: "lints shell scripts" },
    Package {
        name: "python3-venv",
        presence: Presence::PythonVenv,
        purpose: "the tests run Python programs that drive Slurm",
    },
];

pub fn run(context: &mut Context, _options: &Options) -> Result<()> {
    for_tests(context, Archive::Quick)?;
    clients::prepare(context)?;
    if let Some(folder) = &context.rocksdb {
        println!("rocksdb: {}", folder.display());
    }
    println!("setup: everything is there");
    Ok(())
}

/// Installs what the build and a cluster need. The other commands call it first.
///
/// This function prints only to standard error, so that the output of `cargo xtask env` stays valid shell code.
pub fn prepare(context: &mut Context, archive: Archive) -> Result<()> {
    install_packages()?;
    if !Path::new(CRIU).is_file() && !has_current_criu() {
        eprintln!("setup: CRIU 4 is missing: saves running jobs");
        if !is_root() {
            bail!("only root may install it; run this and try again:\n  sudo packaging/install-criu");
        }
        shell::run(Command::new(context.root.join("packaging/install-criu")).stdout(std::io::stderr()))?;
    }
    install_packages_runc(context)?;
    rocksdb::prepare(context, archive)
}

/// Installs the runc that the package brings, so that the tests and the benchmarks use it too.
fn install_packages_runc(context: &Context) -> Result<()> {
    let folder = Path::new(RUNC_FOLDER);
    if std::env::consts::ARCH != conda::ARCH || !is_root() {
        return Ok(());
    }
    if !on_path("micromamba") {
        if !folder.exists() {
            eprintln!("setup: jobs run with the system's runc; with micromamba on the PATH they get the package's");
        }
        return Ok(());
    }
    let mut specs = conda::read_pins(context)?;
    specs.retain(|spec| spec.starts_with("runc=") || spec.starts_with("libseccomp="));
    let script = context.root.join(COPY_RUNC_SCRIPT);
    conda::make_once(folder, &(specs.join("\n") + &fs::read_to_string(&script)?), || {
        eprintln!("setup: installing the package's runc into {RUNC_FOLDER}");
        let environment = folder.join("environment");
        conda::install(&environment, &specs)?;
        shell::run(Command::new(&script).arg(&environment).arg(folder))?;
        Ok(fs::remove_dir_all(environment)?)
    })
}

/// Installs the S3 service against which the depot is tested.
fn install_garage(context: &Context) -> Result<()> {
    let folder = context.target.join(gpun_testkit::garage::FOLDER);
    if std::env::consts::ARCH != conda::ARCH || !on_path("micromamba") {
        if !folder.exists() {
            eprintln!("setup: the tests that need Garage are skipped; on x86-64, micromamba on the PATH installs it");
        }
        return Ok(());
    }
    conda::make_once(&folder, GARAGE, || {
        eprintln!("setup: installing Garage, an S3 service for the tests");
        let environment = folder.join("environment");
        conda::install(&environment, &[GARAGE.to_owned()])?;
        fs::rename(environment.join("bin"), folder.join("bin"))?;
        Ok(fs::remove_dir_all(environment)?)
    })
}

/// Installs the Debian packages that the build and a cluster need.
pub fn install_packages() -> Result<()> {
    install_missing(ROCKSDB_PACKAGES.iter().chain(PACKAGES))
}

/// Provides RocksDB for a debug build, and nothing else.
pub(crate) fn only_rocksdb(context: &mut Context) -> Result<()> {
    install_missing(ROCKSDB_PACKAGES)?;
    rocksdb::prepare(context, Archive::Quick)
}

/// Installs the programs other than Python that `cargo xtask survive` runs.
pub fn install_real_programs() -> Result<()> {
    let purpose = "it is drained";
    install_missing(&[
        Package { name: "nodejs", presence: Presence::Program("node"), purpose },
        Package { name: "r-base-core", presence: Presence::Program("Rscript"), purpose },
        Package { name: "openmpi-bin", presence: Presence::Program("mpirun.openmpi"), purpose },
    ])
}

/// Installs `rpmbuild` for `cargo xtask package`.
pub(crate) fn install_rpmbuild() -> Result<()> {
    install_missing(&[Package { name: "rpm", presence: Presence::Program("rpmbuild"), purpose: "packs the RPM" }])
}

/// Installs pdsh for `cargo xtask survive`.
pub fn install_pdsh() -> Result<()> {
    install_missing(&[Package { name: "pdsh", presence: Presence::Program("pdsh"), purpose: "DeepSpeed calls it" }])
}

/// Installs `mkfs.xfs` for `cargo xtask survive`.
pub fn install_xfsprogs() -> Result<()> {
    install_missing(&[Package { name: "xfsprogs", presence: Presence::Program("mkfs.xfs"), purpose: "a lab has XFS" }])
}

/// Installs Podman for `cargo xtask survive`.
pub fn install_podman() -> Result<()> {
    install_missing(&[Package { name: "podman", presence: Presence::Program("podman"), purpose: "it runs in a job" }])
}

fn install_missing<'a>(packages: impl IntoIterator<Item = &'a Package>) -> Result<()> {
    let missing: Vec<&Package> = packages.into_iter().filter(|package| !package.presence.is_installed()).collect();
    if missing.is_empty() { Ok(()) } else { install(&missing) }
}

/// Returns whether a usable `criu` is on the PATH. Version 3.17, which Debian 12 installs with runc, fails on current
/// kernels and does not count.
fn has_current_criu() -> bool {
    let output = Command::new("criu").arg("--version").stdin(Stdio::null()).output();
    output.is_ok_and(|output| output.status.success() && !output.stdout.starts_with(b"Version: 3."))
}

/// Does what [`prepare`] does, and also installs the tests' packages and the test runner.
pub fn for_tests(context: &mut Context, archive: Archive) -> Result<()> {
    install_missing(TEST_PACKAGES)?;
    axe::prepare(context)?;
    install_garage(context)?;
    prepare(context, archive)?;
    runner::prepare(context)
}

fn install(missing: &[&Package]) -> Result<()> {
    for package in missing {
        eprintln!("setup: {} is missing: {}", package.name, package.purpose);
    }
    let names: Vec<&str> = missing.iter().map(|package| package.name).collect();
    let command = format!("apt-get install --yes --no-install-recommends {}", names.join(" "));
    if !on_path("apt-get") {
        bail!(
            "this machine has no apt: install what the packages {} hold, in its own way, and try again",
            names.join(", ")
        );
    }
    if !is_root() {
        bail!("only root may install packages; run this and try again:\n  sudo {command}");
    }
    eprintln!("setup: {command}");
    shell::run(&mut apt(&["update", "--quiet"]))?;
    shell::run(apt(&["install", "--yes", "--no-install-recommends", "--quiet"]).args(&names))?;
    // Debian starts servers that listen on the whole network. The tests do not need them: they start their own.
    for (package, units) in [("docker-registry", &["docker-registry"][..]), ("openssh-server", &["ssh", "ssh.socket"])]
    {
        if names.contains(&package) && Path::new("/run/systemd/system").exists() {
            shell::run(Command::new("systemctl").args(["disable", "--now", "--quiet"]).args(units))?;
        }
    }
    let absent = missing.iter().filter(|package| !package.presence.is_installed());
    let absent: Vec<&str> = absent.map(|package| package.name).collect();
    if !absent.is_empty() {
        bail!(
            "apt installed {}, and still it is not found: see PACKAGES in xtask/src/commands/setup.rs",
            absent.join(", ")
        );
    }
    Ok(())
}

fn apt(arguments: &[&str]) -> Command {
    let mut command = Command::new("apt-get");
    command.args(arguments).env("DEBIAN_FRONTEND", "noninteractive");
    command.stdin(Stdio::null()).stdout(std::io::stderr());
    command
}

impl Presence {
    fn is_installed(&self) -> bool {
        match self {
            Self::Program(name) => on_path(name) || Path::new("/usr/sbin").join(name).is_file(),
            Self::File(path) => Path::new(path).is_file(),
            Self::PythonVenv => {
                let mut python = Command::new("/usr/bin/python3");
                python.args(["-c", "import ensurepip, venv"]).stdin(Stdio::null()).stderr(Stdio::null());
                python.status().is_ok_and(|status| status.success())
            }
            Self::Libclang => std::env::var_os("LIBCLANG_PATH").is_some() || has_libclang(Path::new("/usr")),
        }
    }
}

/// Returns whether libclang is installed below `usr`. The library alone is not enough: bindgen also needs the
/// compiler's own headers (`stdbool.h`), which are in `lib/clang/VERSION/include` beside it.
fn has_libclang(usr: &Path) -> bool {
    let debian = entries_with_prefix(&usr.join("lib"), "llvm-").into_iter().map(|llvm| llvm.join("lib"));
    let others = ["lib64", "lib"].map(|lib| usr.join(lib));
    debian.chain(others).any(|lib| {
        let headers = entries_with_prefix(&lib.join("clang"), "")
            .into_iter()
            .any(|version| version.join("include/stdbool.h").is_file());
        headers && !entries_with_prefix(&lib, "libclang").is_empty()
    })
}

fn entries_with_prefix(folder: &Path, prefix: &str) -> Vec<std::path::PathBuf> {
    let found = fs::read_dir(folder).into_iter().flatten().flatten();
    found.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libclang_counts_with_its_headers_only() {
        let usr = tempfile::tempdir().expect("a temporary folder");
        let lib = usr.path().join("lib/llvm-14/lib");
        let headers = lib.join("clang/14.0.6/include");
        fs::create_dir_all(&headers).expect("a folder");
        fs::write(lib.join("libclang-14.so.1"), "").expect("a file");
        assert!(!has_libclang(usr.path()), "the library alone");
        fs::write(headers.join("stdbool.h"), "").expect("a file");
        assert!(has_libclang(usr.path()));
        fs::remove_file(lib.join("libclang-14.so.1")).expect("removed");
        assert!(!has_libclang(usr.path()), "the headers alone");
    }

    #[test]
    fn every_package_is_said_to_be_for_something() {
        assert!(
            PACKAGES
                .iter()
                .chain(ROCKSDB_PACKAGES)
                .chain(TEST_PACKAGES)
                .all(|package| !package.purpose.is_empty() && !package.name.contains(' '))
        );
    }
}
