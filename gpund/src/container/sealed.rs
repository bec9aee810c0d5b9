//! Provides what a sealed job sees besides its image: its workspace, an empty home, its data folders, generated files
//! for host and user names, and Slurm's commands with their sockets. Of the lab's files it sees only those that the
//! owner offers.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use gpun_disk::{Need, is_same_disk};
use gpun_proto::step::{SOCKET_FOLDER, socket_name};
use gpun_proto::{CONTROLLER_SOCKET, SEALED_DIR};
use gpund_store::room::{self, NodeStores};

use super::hostroot::Bind;
use super::{accounts, check_target, data, mount_refused, network};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Mount, Sealed};
use crate::sys::text::RawText;
use crate::sys::{Sys, ensure_dir, ensure_dirs, ignore_not_found};

/// The daemon's two sockets for sealed jobs, in the node's folder: one for calls to the controller, one for `srun`.
pub(crate) const SOCKETS: [&str; 2] = ["guest-calls.sock", "guest-steps.sock"];

/// The commands that a sealed job has. The controller refuses those that concern other jobs, and says why.
const COMMANDS: [&str; 9] = ["srun", "sattach", "sbcast", "sbatch", "squeue", "scancel", "scontrol", "sinfo", "sacct"];

/// Makes a sealed job's files and returns its binds in order, including the launch's own mounts. Folders that a
/// checkpoint has brought are kept.
pub(crate) fn binds(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    sealed: &Sealed,
    rootfs: &Path,
) -> Result<Vec<Bind>, PrepareError> {
    let owner = sealed.slot.user();
    let home = spec.identity.home.as_path();
    let workspace = spec.work_dir.as_path();
    check_target(workspace)
        .map_err(|why| PrepareError::request(format!("the workspace {}: {why}", workspace.display())))?;

    let mut binds = Vec::new();
    if check_target(home).is_ok() && !home.starts_with(workspace) {
        let empty_home = dir.files().join("home");
        ensure_dir(sys, &empty_home, 0o755, Some(owner)).map_err(on_node("cannot fill", dir.path()))?;
        binds.push(Bind::plain(&empty_home, home, false));
    }
    binds.push(Bind::plain(&dir.workspace(), workspace, false));
    binds.extend(data::mounts::binds(sys, dir, spec)?);
    for mount in &spec.mounts {
        binds.push(bind_from_workspace(dir, workspace, mount)?);
    }
    for (name, folder) in &sealed.offers {
        binds.push(Bind::plain(folder.as_ref(), &Path::new("/offers").join(name), true));
    }
    binds.extend(bind_network_files(sys, dir, spec).map_err(on_node("cannot fill", dir.path()))?);
    binds.extend(accounts::for_image(sys, dir, spec, rootfs)?);
    for stream in &dir.streams() {
        if sys.kind(stream).is_err() {
            sys.create(stream, b"", 0o600, Some(owner)).map_err(on_node("cannot fill", dir.path()))?;
        }
    }
    fill_command_folder(sys, dir, spec, sealed).map_err(on_node("cannot fill", dir.path()))?;
    binds.push(Bind::plain(&dir.socket_dir(), Path::new(SEALED_DIR), true));
    Ok(binds)
}

/// Returns the bind for one of the launch's mounts. Its source must be in the workspace, which the job sees at
/// `workspace`.
fn bind_from_workspace(dir: &JobDir, workspace: &Path, mount: &Mount) -> Result<Bind, PrepareError> {
    let target = mount.target.as_path();
    check_target(target).map_err(|why| mount_refused(mount, why))?;
    let Some(source) = resolve_in_workspace(dir, workspace, mount.source.as_path()) else {
        return Err(mount_refused(mount, "it is not in the workspace"));
    };
    Ok(Bind::plain(&source, target, mount.read_only))
}

/// Returns the host's path for `named`, or `None` if it is missing or outside the workspace. On the host, the
/// workspace's links could lead to the lab's files. No process of the job runs yet, so the answer stays true.
fn resolve_in_workspace(dir: &JobDir, workspace: &Path, named: &Path) -> Option<PathBuf> {
    let relative = named.strip_prefix(workspace).ok()?;
    let real = fs::canonicalize(dir.workspace().join(relative)).ok()?;
    let real_workspace = fs::canonicalize(dir.workspace()).ok()?;
    Some(dir.workspace().join(real.strip_prefix(real_workspace).ok()?))
}

/// Writes the job's `/etc/hosts` and `/etc/resolv.conf`, and returns their binds.
fn bind_network_files(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<Vec<Bind>> {
    let names = format!("{} {}", spec.node_name, spec.moves.first_node);
    let files = [
        ("hosts", format!("127.0.0.1\tlocalhost\n::1\tlocalhost\n127.0.1.1\t{}\n", names.trim_end())),
        // An older pasta forwards no DNS over TCP, so even long answers must fit into UDP.
        ("resolv.conf", format!("nameserver {}\noptions edns0\n", network::RESOLVER)),
    ];
    let mut binds = Vec::new();
    for (name, text) in files {
        let file = dir.bundle().join(name);
        sys.create(&file, text.as_bytes(), 0o644, None)?;
        binds.push(Bind::plain(&file, &Path::new("/etc").join(name), true));
    }
    Ok(binds)
}

/// Fills the folder that the job sees as [`SEALED_DIR`] with the commands and their sockets.
fn fill_command_folder(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, sealed: &Sealed) -> io::Result<()> {
    let folder = dir.socket_dir();
    sys.remove_tree(&folder)?;
    for name in ["bin", "lib", SOCKET_FOLDER] {
        ensure_dirs(sys, &folder.join(name))?;
    }
    let gpun = fs::canonicalize(&sealed.gpun)?;
    let claim = NodeStores::of_job(spec).fetch_claim(Need::Start);
    // From another disk, the link becomes a copy.
    if !is_same_disk(&gpun, &folder) {
        claim.reserve(fs::metadata(&gpun)?.len()).map_err(|error| room::explain("a copy of gpun", error))?;
    }
    // Unlike a bind, a hard link survives an upgrade of the machine, and a checkpoint refers to this file.
    sys.link(&gpun, &folder.join("lib/gpun"))?;
    for command in COMMANDS {
        write_wrapper(sys, &folder.join("bin").join(command), command)?;
    }
    write_wrapper(sys, &folder.join("bin/gpun"), "")?;
    // The commands recognise a cluster's folder by this file.
    sys.create(&folder.join("gpunion.toml"), b"", 0o644, None)?;
    link_sockets(dir, spec)
}

/// Writes a script that runs `gpun` with this subcommand, which may be empty.
fn write_wrapper(sys: &dyn Sys, path: &Path, command: &str) -> io::Result<()> {
    let script = format!("#!/bin/sh\nexec {SEALED_DIR}/lib/gpun {command} \"$@\"\n");
    sys.create(path, script.as_bytes(), 0o755, None)
}

/// Links the daemon's current [`SOCKETS`] into the job's command folder. Fails if that folder does not exist yet, or
/// has been removed.
///
/// A daemon that restarts makes new sockets, so it calls this for the jobs that are running.
pub(crate) fn link_sockets(dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    let names = [PathBuf::from(CONTROLLER_SOCKET), Path::new(SOCKET_FOLDER).join(socket_name(&spec.node_name))];
    for (socket, name) in SOCKETS.iter().zip(names) {
        let link = dir.socket_dir().join(name);
        ignore_not_found(fs::remove_file(&link))?;
        fs::hard_link(spec.node_dir().join(socket), link)?;
    }
    Ok(())
}

/// Appends the commands' folder to `PATH`, which the image may have replaced.
pub(crate) fn add_commands_to_path(env: &mut Vec<RawText>) {
    if !env.iter().any(|entry| entry.0.starts_with(b"PATH=")) {
        env.push("PATH=/usr/local/bin:/usr/bin:/bin".into());
    }
    let suffix = format!(":{SEALED_DIR}/bin");
    for entry in env {
        if entry.0.starts_with(b"PATH=") && !entry.0.ends_with(suffix.as_bytes()) {
            entry.0.extend(suffix.bytes());
        }
    }
}
