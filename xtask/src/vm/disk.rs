//! Builds the base disks of the emulated machines, each a stock Debian, once into the cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell::{self, on_path};

use crate::context::Context;

pub(crate) const DEBIAN_12: &str = "bookworm";
pub(crate) const DEBIAN_13: &str = "trixie";

/// Options of mmdebstrap that install what Debian's installer does: the standard system utilities, and all recommended
/// packages. This includes AppArmor, which the kernel recommends.
const INSTALLER_OPTIONS: [&str; 2] = ["--variant=standard", "--aptopt=APT::Install-Recommends \"true\""];

/// The packages of a server, those that gpunion's package depends on or recommends, a file server, an automounter, and
/// a user database that jobs cannot read.
const PACKAGES: &str = "linux-image-cloud-amd64,systemd-resolved,openssh-server,busybox-static,runc,criu,iptables,nfs-kernel-server,\
                        autofs,libnss-extrausers,python3-joblib,python3-numpy,nftables,passt,ca-certificates";

/// The script that runs inside the new system. Unpacking the kernel modules saves the emulated processor seconds at
/// each boot.
const PREPARE: &str = "set -e
    echo '127.0.0.1 localhost' > /etc/hosts
    echo '/dev/nvme0n1 / ext4 rw 0 0' > /etc/fstab
    rm /etc/hostname /boot/initrd.img-*
    : > /etc/machine-id
    systemctl --quiet enable systemd-networkd systemd-network-generator
    systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer man-db.timer serial-getty@ttyS0.service
    find /usr/lib/modules -name '*.ko.xz' -exec unxz {} +
    depmod $(ls /usr/lib/modules)
    mkdir -p -m 700 /root/.ssh";

/// The programs that the host needs, each with its Debian package.
const HOST_TOOLS: [(&str, &str); 5] = [
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("qemu-img", "qemu-utils"),
    ("mmdebstrap", "mmdebstrap"),
    ("mke2fs", "e2fsprogs"),
    ("ssh", "openssh-client"),
];

/// The files that all machines of one suite start from.
pub(crate) struct Disk {
    pub image: PathBuf,
    pub kernel: PathBuf,
    /// The private ssh key for logging in as root.
    pub key: PathBuf,
}

/// Returns the cached disk. Builds it from this machine's Debian mirror if it is missing or its recipe has changed.
pub(crate) fn prepare(context: &Context, suite: &str) -> Result<Disk> {
    ensure!(std::env::consts::ARCH == "x86_64", "the machines are x86-64, and get the programs that are built here");
    let missing: Vec<&str> =
        HOST_TOOLS.iter().filter(|(program, _)| !on_path(program)).map(|(_, package)| *package).collect();
    ensure!(
        missing.is_empty(),
        "run this and try again:\n  apt-get install --no-install-recommends {}",
        missing.join(" ")
    );
    let folder = context.cache.join(format!("vm-{suite}"));
    let disk = Disk { image: folder.join("disk"), kernel: folder.join("vmlinuz"), key: folder.join("key") };
    let recipe = [&INSTALLER_OPTIONS.join(" "), PACKAGES, PREPARE].join("\n");
    let recipe_file = folder.join("recipe");
    if fs::read_to_string(&recipe_file).ok().as_ref() != Some(&recipe) {
        println!("==> a disk with Debian {suite} in {} (once, about 5 minutes)", folder.display());
        if folder.exists() {
            // A killed mmdebstrap may have left file systems mounted here, whose contents must not be removed.
            shell::run(Command::new("rm").args(["-rf", "--one-file-system"]).arg(&folder))?;
        }
        fs::create_dir_all(&folder)?;
        build_disk(&disk, suite, &folder.join("root"))?;
        // The recipe is written last, so that an interrupted build is repeated.
        fs::write(recipe_file, recipe)?;
    }
    Ok(disk)
}

/// Installs Debian into the scratch folder `root`, writes the files of `disk` from it, and removes the folder.
fn build_disk(disk: &Disk, suite: &str, root: &Path) -> Result<()> {
    let query = ["indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Created-By: Packages"];
    let sources = shell::read(Command::new("apt-get").args(query))?;
    // The security archive has only updates, from which no system can be installed.
    let mirror = sources.lines().find(|source| !source.contains("security"));
    let mirror = mirror.context("apt knows no Debian mirror here: run this on Debian, after `apt-get update`")?;
    let mut install = Command::new("mmdebstrap");
    install.args(["--quiet", "--mode=root", "--include", PACKAGES]).args(INSTALLER_OPTIONS);
    install.args(["--customize-hook", r#"chroot "$1" sh -c "$PREPARE""#]).env("PREPARE", PREPARE);
    shell::run(install.arg(suite).arg(root).arg(mirror))?;
    shell::run(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&disk.key))?;
    fs::copy(disk.key.with_extension("pub"), root.join("root/.ssh/authorized_keys"))?;
    fs::copy(root.join("vmlinuz"), &disk.kernel).context("the new system has no kernel")?;
    shell::run(Command::new("mke2fs").args(["-q", "-t", "ext4", "-d"]).arg(root).arg(&disk.image).arg("8G"))?;
    Ok(fs::remove_dir_all(root)?)
}
