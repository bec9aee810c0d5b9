//! Provides Apptainer, a SIF file and Podman for the programs that start containers by themselves.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use gpun_testkit::{Cluster, shell};

use super::{install_from_conda_forge, setup};

/// Runs its further arguments with a `/dev/fuse` that is open to all users, as it is on a machine with udev. The file
/// is made at `$0`, and the machine's own stays as it is.
const WITH_OPEN_FUSE: &str = r#"rm -f "$0"; mknod -m 666 "$0" c 10 229 && mount --bind "$0" /dev/fuse && exec "$@""#;

/// Installs Podman, and Apptainer in the folder `apptainer`. Converts the output of `docker save` at `image` into a SIF
/// file beside it.
pub(super) fn prepare(apptainer: &Path, image: &Path) -> Result<()> {
    setup::install_podman()?;
    install_from_conda_forge(apptainer, &["apptainer"])?;
    let mut build = Command::new(apptainer.join("bin/apptainer"));
    build.env("PATH", format!("{}/bin:/usr/bin:/bin", apptainer.display()));
    build.args(["--silent", "build", "--disable-cache"]).arg(image.with_extension("sif"));
    shell::run(build.arg(format!("docker-archive:{}", image.display())))
}

/// Starts the cluster like [`Cluster::up`], in a mount namespace in which users can open `/dev/fuse`.
pub(super) fn start_cluster(cluster: &Cluster, options: &[&str]) -> Result<()> {
    println!("\n==> gpun up --nodes 2 --dir {} {}", cluster.dir.display(), options.join(" "));
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", WITH_OPEN_FUSE]).arg(cluster.dir.with_file_name("fuse"));
    shell::run(command.arg(&cluster.gpun).args(["up", "--nodes", "2", "--dir"]).arg(&cluster.dir).args(options))
}
