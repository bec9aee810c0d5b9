//! What a sealed job sees beside its image: its workspace, an empty home, files for names that are written for it, and Slurm's
//! commands with sockets that are this job's. Of the lab's files it has only what the owner offers.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use gpun_proto::step::{SOCKET_FOLDER, socket_name};
use gpun_proto::{CONTROLLER_SOCKET, SEALED_DIR};

use super::hostroot::Bind;
use super::{accounts, check_target, network};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Sealed};
use crate::sys::identity::Identity;
use crate::sys::text::RawText;
use crate::sys::{Sys, ensure_dir, ensure_dirs, gone_is_fine};

/// In the node's folder: the sockets on which the daemon hears its sealed jobs' calls, and their `srun`.
pub const SOCKETS: [&str; 2] = ["guest-calls.sock", "guest-steps.sock"];

/// The commands that a sealed job has. Those about other jobs are refused by the controller, in words.
const COMMANDS: [&str; 9] = ["srun", "sattach", "sbcast", "sbatch", "squeue", "scancel", "scontrol", "sinfo", "sacct"];

/// Its binds, in order, the launch's own mounts among them. The folders that a checkpoint has brought stay.
pub fn binds(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    sealed: &Sealed,
    rootfs: &Path,
) -> Result<Vec<Bind>, PrepareError> {
    let (owner, failed) = (sealed.slot.user(), || on_node("cannot fill", dir.path()));
    let (home, workspace) = (spec.identity.home.as_path(), spec.work_dir.as_path());
    let refused = |why: &str| PrepareError::request(format!("the workspace {}: {why}", workspace.display()));
    check_target(workspace).map_err(refused)?;
    let mut binds = Vec::new();
    if check_target(home).is_ok() && !home.starts_with(workspace) {
        ensure_dir(sys, &dir.path().join("home"), 0o755, Some(owner)).map_err(failed())?;
        binds.push(Bind::plain(&dir.path().join("home"), home, false));
    }
    binds.push(Bind::plain(&dir.workspace(), workspace, false));
    for mount in &spec.mounts {
        let (named, target) = (mount.source.as_path(), mount.target.as_path());
        let bad =
            |why: &str| PrepareError::request(format!("cannot mount {}:{}: {why}", named.display(), target.display()));
        check_target(target).map_err(bad)?;
        // No process of the job runs, so what is found stays. Its links would lead to the lab's files here.
        let found = |inside| {
            Some(
                fs::canonicalize(dir.workspace().join(inside))
                    .ok()?
                    .strip_prefix(fs::canonicalize(dir.workspace()).ok()?)
                    .ok()?
                    .to_owned(),
            )
        };
        let inside =
            named.strip_prefix(workspace).ok().and_then(found).ok_or_else(|| bad("it is not in the workspace"))?;
        binds.push(Bind::plain(&dir.workspace().join(inside), target, mount.read_only));
    }
    let offered =
        |(name, folder): &(String, String)| Bind::plain(folder.as_ref(), &Path::new("/offers").join(name), true);
    binds.extend(sealed.offers.iter().map(offered));
    let names = format!("{} {}", spec.node_name, spec.moves.first_node);
    let files = [
        ("hosts", format!("127.0.0.1\tlocalhost\n::1\tlocalhost\n127.0.1.1\t{}\n", names.trim_end())),
        // An older pasta forwards no DNS over TCP, so long answers must fit into UDP.
        ("resolv.conf", format!("nameserver {}\noptions edns0\n", network::RESOLVER)),
    ];
    for (name, text) in files {
        sys.create(&dir.bundle().join(name), text.as_bytes(), 0o644, None).map_err(failed())?;
        binds.push(Bind::plain(&dir.bundle().join(name), &Path::new("/etc").join(name), true));
    }
    let who = Identity { uid: sealed.slot.uid, gid: sealed.slot.gid, ..spec.identity.clone() };
    binds.extend(accounts::for_sealed(sys, dir, &who, rootfs)?);
    for stream in dir.streams().iter().filter(|stream| sys.kind(stream).is_err()) {
        sys.create(stream, b"", 0o600, Some(owner)).map_err(failed())?;
    }
    fill_doors(sys, dir, spec, sealed).map_err(failed())?;
    binds.push(Bind::plain(&dir.doors(), Path::new(SEALED_DIR), true));
    Ok(binds)
}

fn fill_doors(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, sealed: &Sealed) -> io::Result<()> {
    let doors = dir.doors();
    sys.remove_tree(&doors)?;
    ["bin", "lib", SOCKET_FOLDER].iter().try_for_each(|name| ensure_dirs(sys, &doors.join(name)))?;
    // A link, and no bind: an upgrade of the machine must not take away what a checkpoint refers to.
    sys.link(&fs::canonicalize(&sealed.gpun)?, &doors.join("lib/gpun"))?;
    for (name, command) in COMMANDS.into_iter().map(|name| (name, name)).chain([("gpun", "")]) {
        let script = format!("#!/bin/sh\nexec {SEALED_DIR}/lib/gpun {command} \"$@\"\n");
        sys.create(&doors.join("bin").join(name), script.as_bytes(), 0o755, None)?;
    }
    // By this file the commands know a cluster's folder.
    sys.create(&doors.join("gpunion.toml"), b"", 0o644, None)?;
    link_sockets(dir, spec)
}

/// Gives the job the daemon's present [`SOCKETS`].
///
/// # Errors
/// The job has no such folder yet, or no more.
pub fn link_sockets(dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    let names = [PathBuf::from(CONTROLLER_SOCKET), Path::new(SOCKET_FOLDER).join(socket_name(&spec.node_name))];
    for (socket, at) in SOCKETS.iter().zip(names.map(|name| dir.doors().join(name))) {
        gone_is_fine(fs::remove_file(&at))?;
        fs::hard_link(spec.node_dir().join(socket), at)?;
    }
    Ok(())
}

/// Has the job find its commands, also where the image has a `PATH` of its own.
pub fn announce(env: &mut Vec<RawText>) {
    if !env.iter().any(|entry| entry.0.starts_with(b"PATH=")) {
        env.push("PATH=/usr/local/bin:/usr/bin:/bin".into());
    }
    let folder = format!(":{SEALED_DIR}/bin");
    for path in env.iter_mut().filter(|entry| entry.0.starts_with(b"PATH=") && !entry.0.ends_with(folder.as_bytes())) {
        path.0.extend(folder.bytes());
    }
}
