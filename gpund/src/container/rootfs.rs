//! Builds a container's root file system, from the host's folders or from an image, and decides how each of its binds
//! is mounted.

use std::io;
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use sha2::{Digest, Sha256};

use super::home::UserFolders;
use super::hostroot::{self, Bind, HostFacts, HostPlan, ReachedPath, SYSTEM, SkeletonEntry};
use super::image_files::ImageFiles;
use super::restrict::{Restrictions, is_empty_cover};
use super::target::{ContainerView, MountPlacement};
use super::{
    RESERVED_FOLDERS, accounts, data, driver_error, editors, fetched_folder, gpus, hosts, image, order, other_folders,
    runtime_folder, scratch_folder, search_paths, ssh_client,
};
use crate::launch::entry::JobEntry;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::node_folders::FolderScope;
use crate::launch::spec::{ImageRoot, LaunchSpec, Stdio};
use crate::sys::text::{RawText, to_hex};
use crate::sys::{FileKind, Sys, ensure_dir, ensure_dirs};

/// A folder in which a login shell looks for programs, whatever the job's `PATH` was.
const LOGIN_SHELL_BIN: &str = "/usr/local/bin";

/// The file in the run folder which shows that the job did not begin with [`FolderScope::Unchosen`].
const CHOSEN_SCOPE_FILE: &str = "folders";

/// The sockets and caches of SSSD. A program that has looked up a user stays connected, and could not be saved.
const SSSD_FOLDER: &str = "/var/lib/sss";

/// A root file system that exists on the host, the binds that complete it, and the settings of the job that depend on
/// it.
pub(super) struct PreparedRoot {
    pub rootfs: PathBuf,
    pub read_only: bool,
    pub binds: Vec<Bind>,
    /// The placement of each bind, in the same order.
    pub placements: Vec<MountPlacement>,
    /// The arguments that precede the script.
    pub entrypoint: Vec<RawText>,
    pub env: Vec<RawText>,
    pub work_dir: RawText,
    /// The standard streams, by their paths in the container.
    pub stdio: Stdio,
    /// A line for the job's user about folders that the job does not see.
    pub warning: Option<String>,
}

/// Returns the bind of `/.gpun`. It must be the first bind, because an image's streams are bound below it. No mount of
/// the launch may be.
fn run_folder_bind(dir: &JobDir) -> Bind {
    Bind::plain(&dir.run(), Path::new(gpun_init::RUN_DIR), false)
}

/// Mounts the job's image, which must be unpacked, adds `mounts` to its binds, and provides the job's home and
/// working directory. `driver` is the one of `mounts` that holds the GPU's driver.
pub(super) fn from_image(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    image: &ImageRoot,
    mounts: Vec<Bind>,
    driver: Option<&Bind>,
    restrictions: &Restrictions<'_>,
) -> Result<PreparedRoot, PrepareError> {
    if image.in_depot.is_none()
        && let Ok(real) = sys.reach(&image.path, &spec.identity)
        && let Some(folder) = restrictions.hiding(&real)
    {
        let reason =
            format!("cannot use the image {}: this node hides {} from jobs", image.path.display(), folder.display());
        // A job that has begun may continue on another node.
        return Err(if spec.resume.is_some() { PrepareError::node(reason) } else { PrepareError::request(reason) });
    }
    let mut mounted = image::root(sys, dir, spec, image)?;
    // This adds links, so it must precede the checks of where links lead.
    if let Some(driver) = driver {
        gpus::add_to_image(driver, &mounted.rootfs, spec).map_err(driver_error)?;
    }
    check_reserved_folders(sys, &mounted.rootfs)?;
    let mut binds = vec![run_folder_bind(dir)];
    binds.extend(scratch_folder::provide(sys, dir, spec, &[])?);
    binds.extend(mounted.binds);
    binds.extend(mounts);
    restrictions.apply(&mut binds)?;
    // An image's links are untrusted and could redirect any bind, so the node's own binds are checked too.
    let view = ContainerView { sys, root: &|path| sys.kind(&below(&mounted.rootfs, path)), private: dir.path() };
    let mut placements = vec![MountPlacement::Runtime];
    while placements.len() < binds.len() {
        let index = placements.len();
        let placement = view.settle(&mut binds, &placements, index)?;
        if data::mounts::repeats_earlier(dir, &binds, index) {
            binds.remove(index);
        } else {
            placements.push(placement);
        }
    }
    data::mounts::make_mount_points(dir, spec, &mounted.rootfs, &binds)?;
    // A restored job has brought its folders and its environment along.
    if spec.resume.is_none() {
        let owner = (spec.identity.uid, spec.identity.gid);
        let files = ImageFiles::open(&mounted.rootfs, owner).map_err(on_node("cannot open", &mounted.rootfs))?;
        let folders = UserFolders { spec, image, files: &files, view: &view, binds: &binds };
        folders.provide_home(&mut mounted.env);
        data::environment::add_to_profile(&files, spec).map_err(on_node("cannot write in", &mounted.rootfs))?;
        // The user has chosen these paths, so a failure must not count against the node.
        data::substitutes::add(&files, dir, spec).warn_err("cannot write the substitutes of the job's script");
        ssh_client::add_to_image(&files, spec).map_err(on_node("cannot write in", &mounted.rootfs))?;
        // The runtime would make these folders for root, and the job could put nothing beside its mount.
        for parent in
            spec.mounts.iter().filter(|mount| mount.by_user).filter_map(|mount| mount.target.as_path().parent())
        {
            files.ensure_folder(parent).log_err();
        }
        // A folder that the user has named is not made. If it is misspelt, the job's results would vanish with it.
        if image.work_dir.is_none() {
            folders.provide(mounted.work_dir.as_path());
        }
    }
    Ok(PreparedRoot {
        rootfs: mounted.rootfs,
        read_only: image.read_only,
        binds,
        placements,
        entrypoint: mounted.entrypoint,
        env: mounted.env,
        work_dir: mounted.work_dir,
        stdio: mounted.stdio,
        warning: order::warning(sys, dir, spec),
    })
}

/// Refuses an image, or a restored job's changes to it, with a link in place of a folder that the container provides.
/// The runtime creates files in these folders as root, and a link could lead it into a mounted folder of the machine.
/// runc before 1.4.3 does not check `/dev` itself (CVE-2026-41579).
fn check_reserved_folders(sys: &dyn Sys, rootfs: &Path) -> Result<(), PrepareError> {
    for folder in RESERVED_FOLDERS {
        if matches!(sys.kind(&below(rootfs, Path::new(folder))), Ok(FileKind::Link(_) | FileKind::File)) {
            let why = format!("{folder} in the image is not a folder; build the image without it");
            return Err(PrepareError::request(why));
        }
    }
    Ok(())
}

/// Builds the root of a job without an image: a skeleton of mount points, onto which the host's folders and `mounts`
/// are bound.
pub(super) fn from_host(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    writable: &[PathBuf],
    mounts: Vec<Bind>,
    mut restrictions: Restrictions<'_>,
) -> Result<PreparedRoot, PrepareError> {
    let tmp = dir.entry(JobEntry::Tmp);
    let var_tmp = dir.entry(JobEntry::VarTmp);
    for private in [&tmp, &var_tmp] {
        ensure_dir(sys, private, 0o1777, None).map_err(on_node("cannot create", private))?;
    }
    let scope = settle_scope(sys, dir, spec)?;
    let mut facts = host_facts(sys, spec, writable, scope)?;
    let needed: Vec<&Path> =
        facts.folders.iter().chain(&facts.stream_folders).map(|folder| folder.real.as_path()).collect();
    let scratch = scratch_folder::provide(sys, dir, spec, &needed)?;
    facts.scratch = scratch;
    let mut unreachable = Vec::new();
    if scope == FolderScope::All {
        unreachable = add_other_folders(sys, spec, &mounts, &mut facts)?;
        restrictions.hidden.push(SSSD_FOLDER.into());
    }
    let mut plan = hostroot::plan(&facts, &tmp, &var_tmp);

    let mut wanted = std::mem::take(&mut plan.binds);
    for stream in stream_files(spec) {
        if plan.private_tmp.iter().any(|folder| stream.parent() == Some(folder)) {
            ensure_stream_file(sys, spec, stream)?;
            wanted.push(Bind::of_user(stream, stream, false));
        }
    }
    if matches!(sys.kind(Path::new("/etc/hosts")), Ok(FileKind::File)) {
        wanted.push(hosts::bind(sys, dir, spec)?);
    }
    hosts::link_resolver(sys, dir, &mut plan)?;
    wanted.extend(accounts::for_host(sys, dir, spec)?);
    wanted.extend(ssh_client::for_host(sys, dir, spec, &restrictions)?);
    wanted.extend(bind_cluster_commands(sys, dir, spec));
    wanted.extend(mounts);
    wanted.extend(editors::binds(sys, dir, spec)?);
    let runtime_bind = runtime_folder::provide(sys, dir, spec, &wanted)?;
    wanted.extend(runtime_bind);
    restrictions.apply(&mut wanted)?;

    let mut binds = vec![run_folder_bind(dir)];
    let mut placements = vec![MountPlacement::Runtime];
    for bind in wanted {
        let placement = add_host_bind(sys, dir, spec, bind, &mut binds, &placements, &mut plan)?;
        placements.push(placement);
    }
    let view = ContainerView { sys, root: &|path| plan.kind(path), private: dir.path() };
    let warning = search_paths::warning(&view, dir, spec, &binds, &unreachable);
    Ok(PreparedRoot {
        rootfs: ensure_skeleton(sys, dir, spec, &plan)?,
        read_only: true,
        binds,
        placements,
        entrypoint: Vec::new(),
        env: spec.env.clone(),
        work_dir: spec.work_dir.clone(),
        stdio: spec.stdio.clone(),
        warning,
    })
}

/// Returns how much of the node the job sees, and records that for its next node.
///
/// A job that began with [`FolderScope::Unchosen`], as those of earlier versions did, keeps that scope. Its checkpoint
/// may name files by paths that lead through a link in the other scopes.
fn settle_scope(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<FolderScope, PrepareError> {
    let scope = spec.folders.scope;
    if spec.resume.is_some() {
        let has_chosen_scope = sys.kind(&fetched_folder(dir).join("run").join(CHOSEN_SCOPE_FILE)).is_ok();
        return Ok(if has_chosen_scope { scope } else { FolderScope::Unchosen });
    }
    if scope != FolderScope::Unchosen {
        let file = dir.run().join(CHOSEN_SCOPE_FILE);
        sys.create(&file, b"", 0o644, None).map_err(on_node("cannot write", &file))?;
    }
    Ok(scope)
}

/// Adds the node's other folders to `facts`, as far as they leave room for `mounts`. Returns the mount points whose
/// file systems do not answer.
fn add_other_folders(
    sys: &dyn Sys,
    spec: &LaunchSpec,
    mounts: &[Bind],
    facts: &mut HostFacts,
) -> Result<Vec<PathBuf>, PrepareError> {
    let mountinfo = hostroot::read_mountinfo(sys)?;
    let mut left_out = facts.writable.clone();
    left_out.push(spec.node_dir().to_owned());
    left_out.extend(spec.cluster_dir().map(Path::to_owned));
    for bind in mounts.iter().chain(&facts.scratch) {
        left_out.extend(other_folders::folder_in_the_way(sys, &spec.identity, bind));
    }
    // The editors' folders must be mounts of their own, and nothing in an automounter's folder is.
    if spec.moves.session {
        left_out.extend(automounted_homes(spec, &mountinfo));
    }
    let found = other_folders::find(sys, &spec.identity, &mountinfo, &left_out);
    facts.others = found.binds;
    facts.links.extend(found.links);
    Ok(found.unreachable)
}

/// Appends `bind` to `binds` and returns its placement. Adds its mount point to the skeleton, unless an earlier bind
/// covers its target.
fn add_host_bind(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    bind: Bind,
    binds: &mut Vec<Bind>,
    placements: &[MountPlacement],
    plan: &mut HostPlan,
) -> Result<MountPlacement, PrepareError> {
    let kind = if bind.pin { sys.kind_as(&bind.source, &spec.identity) } else { sys.kind(&bind.source) };
    let is_dir = matches!(kind, Ok(FileKind::Dir));
    let user_controls_target = bind.pin
        || bind.source.starts_with(dir.entry(JobEntry::Editors))
        || (is_empty_cover(dir, &bind) && !is_fixed(sys, &bind.target, binds));
    let index = binds.len();
    binds.push(bind);
    let placement = if user_controls_target {
        let view = ContainerView { sys, root: &|path| plan.kind(path), private: dir.path() };
        view.settle(binds, placements, index)?
    } else {
        MountPlacement::Runtime
    };
    let target = &binds[index].target;
    if !binds[..index].iter().any(|earlier| target.starts_with(&earlier.target)) {
        plan.reserve(target, is_dir, user_controls_target);
    }
    Ok(placement)
}

/// Returns true if only root can exchange what the container has at `target` once `binds` are mounted.
fn is_fixed(sys: &dyn Sys, target: &Path, binds: &[Bind]) -> bool {
    let is_in_users_bind = binds.iter().any(|bind| bind.pin && target.starts_with(&bind.target));
    !is_in_users_bind && matches!(sys.only_root_changes(target), Ok(true))
}

/// Overlays the cluster's commands on the host's [`LOGIN_SHELL_BIN`], because many scripts begin with `#!/bin/bash -l`
/// and then call `srun`. A failure is not an error: the commands are still on the `PATH` of other scripts.
fn bind_cluster_commands(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Option<Bind> {
    let host_bin = Path::new(LOGIN_SHELL_BIN);
    let cluster_bin = spec.cluster_dir()?.join("bin");
    if ![host_bin, &cluster_bin].iter().all(|folder| matches!(sys.kind(folder), Ok(FileKind::Dir))) {
        return None;
    }
    let merged = dir.bundle().join("commands");
    ensure_dir(sys, &merged, 0o755, None).ok()?;
    // The cluster's commands are links to the program, and must not hide it.
    let is_installed_there =
        std::fs::read_link(cluster_bin.join("gpun")).is_ok_and(|path| path.parent() == Some(host_bin));
    let layers = if is_installed_there { [host_bin, &cluster_bin] } else { [&cluster_bin, host_bin] };
    sys.mount_together(&layers, &merged).ok()?;
    Some(Bind::plain(&merged, host_bin, true))
}

/// Returns the standard streams that have an absolute path outside `/dev`.
fn stream_files(spec: &LaunchSpec) -> impl Iterator<Item = &Path> {
    let streams = [&spec.stdio.stdin, &spec.stdio.stdout, &spec.stdio.stderr];
    streams.into_iter().map(RawText::as_path).filter(|path| path.is_absolute() && !path.starts_with("/dev"))
}

/// Creates a stream's file in the host's `/tmp` as the user, because a file must exist before it can be bound.
fn ensure_stream_file(sys: &dyn Sys, spec: &LaunchSpec, path: &Path) -> Result<(), PrepareError> {
    match sys.kind(path) {
        Ok(FileKind::File) => Ok(()),
        Ok(_) => Err(PrepareError::request(format!("{} is not a regular file; choose another output", path.display()))),
        Err(_) => sys
            .create_as(path, 0o666 & !spec.umask, &spec.identity)
            .map_err(|error| PrepareError::request(format!("cannot create {}: {error}", path.display()))),
    }
}

/// Collects what [`hostroot::plan`] needs to know about the host, except for the other folders and the scratch folder.
pub(super) fn host_facts(
    sys: &dyn Sys,
    spec: &LaunchSpec,
    writable: &[PathBuf],
    scope: FolderScope,
) -> Result<HostFacts, PrepareError> {
    let mut facts = HostFacts::default();
    for folder in stream_files(spec).filter_map(Path::parent) {
        facts.stream_folders.extend(reach_user_folder(sys, spec, folder));
    }
    for folder in [&spec.identity.home, &spec.work_dir] {
        facts.folders.extend(reach_user_folder(sys, spec, folder.as_path()));
    }
    // The mount table is read afterwards, because reaching a folder makes an automounter mount it.
    let mountinfo = hostroot::read_mountinfo(sys)?;
    facts.mount_points = hostroot::mount_points(&mountinfo);
    for name in SYSTEM {
        if let Ok(kind) = sys.kind(&Path::new("/").join(name)) {
            facts.system.push((name, kind));
        }
    }
    // Among the listed folders, a job gets only its own of the automounted homes.
    let automounted_homes = automounted_homes(spec, &mountinfo);
    for listed in writable {
        let folder = match scope {
            FolderScope::Unchosen => listed.clone(),
            FolderScope::Listed | FolderScope::All => follow_listed(sys, spec, listed, &mut facts),
        };
        let has_automounted_homes = automounted_homes.iter().any(|homes| homes.starts_with(&folder));
        // A link to `/tmp` leads to the job's own.
        let is_refused = folder != *listed && !hostroot::may_bind(&folder);
        if !has_automounted_homes && !is_refused && matches!(sys.kind(&folder), Ok(FileKind::Dir)) {
            facts.writable.push(folder);
        }
    }
    for listed in &spec.folders.read_only {
        let folder = follow_listed(sys, spec, listed, &mut facts);
        if matches!(sys.kind(&folder), Ok(FileKind::Dir)) {
            facts.read_only.push(folder);
        }
    }
    if let Some(listed) = &spec.folders.scratch {
        follow_listed(sys, spec, listed, &mut facts);
    }
    facts.work_dir = sys.reach(spec.work_dir.as_path(), &spec.identity).ok();
    Ok(facts)
}

fn automounted_homes(spec: &LaunchSpec, mountinfo: &str) -> Vec<PathBuf> {
    let mut folders = hostroot::automounts(mountinfo);
    folders.retain(|folder| folder.starts_with("/home") || spec.identity.home.as_path().starts_with(folder));
    folders
}

/// Returns a folder of `gpund.toml` without links. If that is another path, the job gets a link to it. A path that a
/// user could exchange is not returned, because root would bind whatever is there.
fn follow_listed(sys: &dyn Sys, spec: &LaunchSpec, listed: &Path, facts: &mut HostFacts) -> PathBuf {
    match sys.reach(listed, &spec.identity) {
        Ok(real) if real != listed && matches!(sys.only_root_changes(&real), Ok(true)) => {
            facts.links.push((listed.to_owned(), real.clone()));
            real
        }
        _ => listed.to_owned(),
    }
}

/// Resolves a folder that the job names, and chooses the folder to bind for it.
fn reach_user_folder(sys: &dyn Sys, spec: &LaunchSpec, path: &Path) -> Option<ReachedPath> {
    let mut reached = reach_nearest(sys, spec, path)?;
    // System folders are expected to hold only root's. If a user has a folder in one, the bind starts at the nearest
    // path that only root can exchange.
    if hostroot::is_system(&reached.real) {
        let fixed = reached.real.ancestors().find(|folder| matches!(sys.only_root_changes(folder), Ok(true)))?;
        reached.held = fixed.to_owned();
    }
    Some(reached)
}

/// Resolves `path` as the user, or else its nearest ancestor that exists. The missing folders can then be made from
/// inside the container.
fn reach_nearest(sys: &dyn Sys, spec: &LaunchSpec, path: &Path) -> Option<ReachedPath> {
    if !path.is_absolute() {
        return None;
    }
    for named in path.ancestors() {
        match sys.reach(named, &spec.identity) {
            Ok(real) => return Some(ReachedPath { named: named.into(), held: real.clone(), real }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(_) => return None,
        }
    }
    None
}

/// Returns the folder of the plan's skeleton. A shared skeleton is built once and kept for later jobs.
fn ensure_skeleton(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, plan: &HostPlan) -> Result<PathBuf, PrepareError> {
    let private = dir.bundle().join("rootfs");
    if !plan.shared {
        build_skeleton(sys, &private, plan).map_err(on_node("cannot create", &private))?;
        return Ok(private);
    }
    let key = to_hex(&Sha256::digest(format!("{:?}", plan.skeleton)));
    let roots = spec.share.join("roots");
    let shared = roots.join(&key[..16]);
    if sys.kind(&shared).is_ok() {
        return Ok(shared);
    }
    ensure_dirs(sys, &roots).map_err(on_node("cannot create", &roots))?;
    build_skeleton(sys, &private, plan).map_err(on_node("cannot create", &private))?;
    // The move fails if another job was quicker or `share` is on another file system. The job then keeps its own copy.
    match sys.rename(&private, &shared) {
        Ok(()) => Ok(shared),
        Err(_) => Ok(private),
    }
}

fn build_skeleton(sys: &dyn Sys, root: &Path, plan: &HostPlan) -> io::Result<()> {
    sys.remove_tree(root)?;
    sys.make_dir(root, 0o755, None)?;
    for (path, entry) in &plan.skeleton {
        let path = below(root, path);
        match entry {
            SkeletonEntry::Dir => sys.make_dir(&path, 0o755, None)?,
            SkeletonEntry::File => sys.create(&path, b"", 0o644, None)?,
            SkeletonEntry::Link(destination) => sys.symlink(destination, &path)?,
        }
    }
    Ok(())
}

/// Returns the host's path for a path in the container whose root file system is at `root`.
pub(super) fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}
