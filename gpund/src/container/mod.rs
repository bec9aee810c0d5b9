//! Turns a launch into an OCI bundle that the runtime can start, and removes it afterwards.
//!
//! [`prepare`] runs as root in the job's supervisor. It first enters a mount namespace of its own, so that all mounts
//! vanish with the launch's last process. Then it works in this order:
//!
//! 1. It builds the root file system, from the host's folders ([`hostroot`]) or from an [`image`], and lists the binds.
//! 2. It fills the run folder, which the job sees as `/.gpun`.
//! 3. It replaces each source that a user could exchange by a mount that only root controls (`pin`).
//! 4. It mounts the binds whose targets lie in users' folders ([`target`]), and leaves the others to the runtime.
//! 5. It writes `config.json` ([`bundle`]).
//!
//! A source that the job names is opened with its user's rights. A sealed job's sources are resolved as root instead,
//! and must be in its workspace.

pub(crate) mod accounts;
pub(crate) mod allowed_calls;
mod bpf;
pub mod bundle;
pub(crate) mod data;
pub mod device;
pub(crate) mod direct;
mod driver_copy;
pub(crate) mod editors;
pub mod embed;
pub(crate) mod gpus;
pub mod helpers;
mod home;
pub mod hostroot;
pub(crate) mod hosts;
pub mod image;
mod image_files;
mod job_namespaces;
mod job_tmp;
mod linker_cache;
pub mod network;
pub(crate) mod order;
mod other_folders;
pub(crate) mod pids;
pub(crate) mod pin;
mod restrict;
mod rootfs;
pub(crate) mod runtime_error;
pub(crate) mod runtime_folder;
pub(crate) mod saved_order;
pub(crate) mod scratch_folder;
pub(crate) mod sealed;
pub(crate) mod search_paths;
pub(crate) mod spool;
pub(crate) mod ssh_client;
pub mod target;
pub(crate) mod training;
mod training_state;

use std::io;
use std::path::{Component, Path, PathBuf};

use gpun_host::log::Discard as _;
use gpun_init::{END_FILE_SIZE, Task};

use crate::launch::entry::JobEntry;
use crate::launch::error::{self, PrepareError};
use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Mount, OpenMode, Root};
use crate::sys::cgroup::Cgroups;
use crate::sys::text::RawText;
use crate::sys::{Sys, ensure_dir, ignore_not_found, slot, volume};
use bundle::BundleParts;
use hostroot::Bind;
use job_tmp::JobTmp;
use pin::StagingArea;
use restrict::Restrictions;
pub(crate) use restrict::answering_folders;
use rootfs::PreparedRoot;

/// The highest possible score, so that a machine without memory kills its jobs before any program of its owner. The
/// programs of a desktop have up to 300.
pub(crate) const OOM_SCORE_ADJ: i32 = 1000;

/// Folders that the container provides itself. Nothing that a user names may be mounted in them.
const RESERVED_FOLDERS: [&str; 4] = ["/proc", "/sys", "/dev", "/.gpun"];

/// The files and folders in a job's folder that [`remove_files`] removes.
const TEMPORARY_ENTRIES: [JobEntry; 20] = [
    JobEntry::Unordered,
    JobEntry::Salt,
    JobEntry::FirstAddresses,
    JobEntry::Tmp,
    JobEntry::VarTmp,
    JobEntry::RunUser,
    JobEntry::Scratch,
    JobEntry::Workspace,
    JobEntry::Home,
    JobEntry::Editors,
    JobEntry::CommandsAndSockets,
    JobEntry::ImageLayer,
    JobEntry::DataChanges,
    JobEntry::OverlayWork,
    JobEntry::OwnedLayers,
    JobEntry::Run,
    JobEntry::Bundle,
    JobEntry::Checkpoint,
    JobEntry::Fallback,
    JobEntry::Upload,
];

/// Makes everything that the runtime needs, and moves the calling thread into a new mount namespace.
pub fn prepare(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups) -> Result<(), PrepareError> {
    if spec.identity.uid != 0 && !allows_user_namespaces(sys) {
        // The runtime would only say "no space left on device".
        let reason = format!("{} does not allow user namespaces (user.max_user_namespaces = 0)", spec.node_name);
        return Err(PrepareError::node(reason));
    }
    enter_mount_namespace(sys)?;
    let bundle_dir = dir.bundle();
    ensure_dir(sys, &bundle_dir, 0o755, None).map_err(error::on_node("cannot create", &bundle_dir))?;

    saved_order::share_with_step(dir, spec)
        .map_err(error::on_node("cannot mount the job's folders for", dir.path()))?;
    let mut root = prepare_root(sys, dir, spec)?;
    saved_order::restore(sys, dir, spec)
        .map_err(error::on_node("cannot restore the order of the files in", dir.path()))?;
    fill_run_folder(sys, dir, spec, &root)?;

    let staging = StagingArea::open(sys, spec)?;
    staging.pin_user_sources(&mut root.binds, &JobTmp::of(dir, spec))?;
    if spec.sealed.is_some() {
        root.rootfs = staging.stage_sealed(dir, &root.rootfs, &mut root.binds)?;
    } else {
        staging.stage_covers(&mut root.binds, &root.placements)?;
    }
    let mut left_to_runtime = target::attach(sys, spec, root.binds, &root.placements)?;
    left_to_runtime.extend(bundle::cgroup_v1_binds(sys, spec, cgroups));
    let mut binds = vec![staging.bind_sysfs()?];
    binds.extend(staging.split_by_file_system(left_to_runtime)?);
    if matches!(spec.root, Root::Host { .. }) {
        binds = hostroot::remove_covered(binds);
    }
    let devices = device::of_launch(sys, spec, &root.env)?;
    if spec.equipped().is_some() {
        binds.extend(staging.bind_whole_dev(&devices)?);
    } else {
        binds.extend(staging.bind_devices(&devices)?);
    }

    let parts = BundleParts {
        rootfs: &root.rootfs,
        read_only: root.read_only,
        binds: &binds,
        devices: &devices,
        limit_swap: cgroups.can_limit_swap(sys),
        cgroup_v2: cgroups.is_v2(),
        folder: &bundle_dir,
        oom_score_adj: Some(OOM_SCORE_ADJ),
    };
    write_configuration(sys, dir, spec, &parts)
}

/// Builds the root file system and lists its binds, including the launch's own mounts and the GPU's driver.
fn prepare_root(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<PreparedRoot, PrepareError> {
    let restrictions = Restrictions::of(sys, dir, spec);
    // The sources of a sealed job's mounts are in its workspace; `sealed::binds` checks them.
    let mut mounts = if spec.sealed.is_some() { Vec::new() } else { check_mounts(sys, dir, spec, &restrictions)? };
    let driver = gpus::bind_driver(spec).map_err(driver_error)?;
    mounts.extend(driver.clone());
    mounts.extend(training::provide(sys, dir, spec)?);
    let mut root = match &spec.root {
        Root::Host { writable } => rootfs::from_host(sys, dir, spec, writable, mounts, restrictions)?,
        Root::Image(image) => rootfs::from_image(sys, dir, spec, image, mounts, driver.as_ref(), &restrictions)?,
    };
    if let Some(driver) = &driver {
        gpus::add_to_search_paths(&driver.target, &mut root.env);
    }
    spec.add_training_variables(&mut root.env);
    spec.add_slice_variables(&mut root.env);
    training_state::check(sys, dir, spec, &mut root)?;
    training_state::write_folder_list(sys, dir, spec, &root)?;
    Ok(root)
}

fn driver_error(error: io::Error) -> PrepareError {
    let reason = format!("cannot give the job the GPU driver: {error}");
    if error::is_shortage(&error) { PrepareError::shortage(reason) } else { PrepareError::node(reason) }
}

/// Writes CRIU's options, and then `config.json`.
fn write_configuration(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    parts: &BundleParts<'_>,
) -> Result<(), PrepareError> {
    sys.create(&parts.folder.join(bundle::CRIU_OPTIONS), bundle::CRIU_OPTIONS_TEXT.as_bytes(), 0o644, None)
        .map_err(error::on_node("cannot write in", parts.folder))?;
    let mut config = bundle::config_value(spec, parts).map_err(|error| PrepareError::request(error.to_string()))?;
    if spec.part.is_some() {
        job_namespaces::join(dir, &mut config)
            .map_err(|error| PrepareError::node(format!("cannot join the job's namespaces: {error}")))?;
    }
    let path = parts.folder.join("config.json");
    sys.create(&path, config.to_string().as_bytes(), 0o600, None).map_err(error::on_node("cannot write", &path))
}

/// Returns false if the kernel refuses user namespaces, even to root. Every job that is not root's needs one.
pub(crate) fn allows_user_namespaces(sys: &dyn Sys) -> bool {
    !sys.read(Path::new("/proc/sys/user/max_user_namespaces")).is_ok_and(|limit| limit.trim_ascii() == b"0")
}

/// Returns the folder where the private folders of a fetched checkpoint wait until the container is prepared.
pub(crate) fn fetched_folder(dir: &JobDir) -> PathBuf {
    dir.checkpoint().join("from")
}

/// Has all later mounts, including the runtime's, vanish with the launch's last process, even after `kill -9`.
pub(crate) fn enter_mount_namespace(sys: &dyn Sys) -> Result<(), PrepareError> {
    sys.private_mounts().map_err(|error| PrepareError::node(format!("cannot create a mount namespace: {error}")))
}

/// Returns the arguments with which the runtime starts the container.
pub(crate) fn runtime_args(dir: &JobDir, spec: &LaunchSpec) -> Vec<String> {
    // `run --detach` creates and starts in one process, which saves a start of the Go runtime (about 5 ms).
    let mut args = vec!["--root".to_owned(), spec.runc_root.to_string_lossy().into_owned()];
    args.extend(["run", "--detach", "--bundle"].map(str::to_owned));
    args.push(dir.bundle().to_string_lossy().into_owned());
    args.push("--pid-file".to_owned());
    args.push(dir.pid_file().to_string_lossy().into_owned());
    args.push(spec.container_id());
    args
}

/// Removes everything that [`prepare`] made, and frees a sealed job's slot. The launch's own file and the logs stay.
pub(crate) fn remove_files(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    if matches!(spec.root, Root::Image(_)) {
        // The overlay exists only in the supervisor's mount namespace. In any other there is nothing to unmount.
        ignore_not_found(sys.unmount(&dir.bundle().join("rootfs"))).log_err();
        data::mounts::unmount(sys, dir, spec);
        image::remove_remains(sys, spec)?;
    }
    saved_order::remove(sys, dir)?;
    scratch_folder::remove(sys, dir)?;
    volume::remove(dir.path())?;
    for entry in TEMPORARY_ENTRIES {
        sys.remove_tree(&dir.entry(entry))?;
    }
    // A supervisor that was killed may have left the record of the running job under a temporary name.
    let temporary_prefix = dir.running().with_added_extension("new");
    for name in sys.list(dir.path()).unwrap_or_default() {
        let path = dir.path().join(name);
        if path.as_os_str().as_encoded_bytes().starts_with(temporary_prefix.as_os_str().as_encoded_bytes()) {
            ignore_not_found(sys.remove_file(&path))?;
        }
    }
    if spec.sealed.is_some() {
        slot::release(|folder| folder == dir.path());
    }
    ignore_not_found(sys.remove_file(&dir.running()))
}

/// The name under which a script runs. Scripts look for `slurmd` in `$0` to learn that they are a spooled copy.
///
/// It is a copy of [`JobDir::script`]. Earlier daemons write that name, and a checkpoint may hold no link in `/.gpun`.
const RUNNING_SCRIPT: &str = "slurmd_script";

/// The subfolder of the run folder from which a script runs, since some look only at the folder in `$0`.
const SCRIPT_FOLDER: &str = "slurmd";

/// Fills the folder that the job sees as `/.gpun`. The folder belongs to root, so the job cannot exchange the files in
/// it. The job may write to `exit`.
fn fill_run_folder(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, root: &PreparedRoot) -> Result<(), PrepareError> {
    let run = dir.run();
    write_run_files(sys, dir, spec, root).map_err(error::on_node("cannot fill", &run))
}

fn write_run_files(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, root: &PreparedRoot) -> io::Result<()> {
    let run = dir.run();
    let owner = (spec.identity.uid, spec.identity.gid);
    match provide_init(sys, spec, &run.join("init")) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        other => other?,
    }
    sys.own(&dir.script(), 0o500, owner)?;
    let script = if spec.hold { None } else { Some(copy_script(sys, dir, owner)?) };
    // The file gets its full size now, so that a full disk cannot lose the exit record.
    sys.create(&run.join("exit"), &[0; END_FILE_SIZE], 0o600, Some(owner))?;
    let mut notice =
        if spec.moves.notice.is_empty() { String::new() } else { crate::notice::expand(&spec.moves.notice) };
    notice.push_str(root.warning.as_deref().unwrap_or_default());
    notice.extend(scratch_folder::warning(sys, dir, spec));
    if !notice.is_empty() {
        sys.create(&dir.notice(), notice.as_bytes(), 0o644, None)?;
    }
    data::environment::write_activation_script(sys, dir, spec)?;
    ssh_client::write_rules(sys, dir, spec)?;
    let own_tmp = dir.entry(JobEntry::Tmp);
    if root.binds.iter().any(|bind| bind.target == Path::new("/tmp") && bind.source != own_tmp) {
        sys.create(&run.join(gpun_init::KEPT_TMP_FILE), &[], 0o644, None)?;
    }
    sys.create(&run.join("task"), &script_task(spec, root, script.as_deref()).encode(), 0o400, Some(owner))
}

/// Makes the copy of the script that runs, and returns its path in the container.
///
/// A Python script stays outside [`SCRIPT_FOLDER`], because the saves of its trainings are found by its path. The
/// Python package reads every script there too.
fn copy_script(sys: &dyn Sys, dir: &JobDir, owner: (u32, u32)) -> io::Result<PathBuf> {
    let script = sys.read(&dir.script())?;
    let mut copy = PathBuf::from(RUNNING_SCRIPT);
    sys.create(&dir.run().join(&copy), &script, 0o500, Some(owner))?;
    let interpreter = script.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if !String::from_utf8_lossy(interpreter).contains("python") {
        ensure_dir(sys, &dir.run().join(SCRIPT_FOLDER), 0o755, None)?;
        copy = Path::new(SCRIPT_FOLDER).join(copy);
        sys.create(&dir.run().join(&copy), &script, 0o500, Some(owner))?;
    }
    Ok(Path::new(gpun_init::RUN_DIR).join(copy))
}

/// Puts `gpun-init` at `path`: a hard link, or for a sealed job a copy that belongs to the job's root.
fn provide_init(sys: &dyn Sys, spec: &LaunchSpec, path: &Path) -> io::Result<()> {
    match spec.slot() {
        // Nobody in a user namespace, not even CRIU, may inspect an unreadable program whose owner is not mapped there.
        Some(slot) => sys.create(path, &sys.read(&spec.init)?, 0o111, Some(slot.root())),
        None => sys.link(&spec.init, path),
    }
}

/// Returns the task that tells process 1 how to run the job's script.
fn script_task(spec: &LaunchSpec, root: &PreparedRoot, script: Option<&Path>) -> Task {
    let mut argv = Vec::new();
    if let Some(script) = script {
        argv.clone_from(&root.entrypoint);
        argv.push(script.into());
        argv.extend(spec.args.iter().cloned());
    }
    Task {
        signature: spec.signature().into_bytes(),
        argv: to_byte_strings(&argv),
        env: to_byte_strings(&root.env),
        work_dir: root.work_dir.0.clone(),
        stdin: root.stdio.stdin.0.clone(),
        stdout: root.stdio.stdout.0.clone(),
        stderr: root.stdio.stderr.0.clone(),
        append: spec.stdio.open_mode == OpenMode::Append,
        umask: spec.umask,
        rlimits: spec.rlimits.iter().filter_map(|limit| Some((limit.number()?, limit.soft))).collect(),
        hold: spec.hold,
        kill_wait_s: spec.kill_wait_s,
        is_root: image::remaps_root(spec),
        filter: allowed_calls::filter(spec).unwrap_or_default(),
        ..spec.task_with_hooks()
    }
}

fn to_byte_strings(texts: &[RawText]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.0.clone()).collect()
}

fn check_path(path: &Path) -> Result<(), &'static str> {
    let is_plain = path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
    if is_plain { Ok(()) } else { Err("both paths must be absolute and without `..`") }
}

/// Returns true for `/` and for paths in the folders that the container provides itself.
fn is_reserved(target: &Path) -> bool {
    target == Path::new("/") || RESERVED_FOLDERS.iter().any(|folder| target.starts_with(folder))
}

/// Checks that a user may mount something at `target`.
fn check_target(target: &Path) -> Result<(), &'static str> {
    if is_reserved(target) {
        return Err("the container provides that path itself; choose another target");
    }
    check_path(target)
}

/// Returns the binds for the launch's own mounts. Checks that each source exists, that the user can reach those that
/// the user names and that they are not hidden, and that no target is reserved.
fn check_mounts(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    restrictions: &Restrictions<'_>,
) -> Result<Vec<Bind>, PrepareError> {
    let mut binds = Vec::new();
    for mount in &spec.mounts {
        let source = mount.source.as_path();
        let target = mount.target.as_path();
        check_path(source).map_err(|why| mount_refused(mount, why))?;
        check_target(target).map_err(|why| mount_refused(mount, why))?;
        let bind = if mount.by_user {
            sys.reach(source, &spec.identity)
                .or_else(|error| JobTmp::of(dir, spec).find(source).ok_or(error))
                .map(|real| Bind::of_user(&real, target, mount.read_only))
        } else {
            sys.kind(source).map(|_| Bind::plain(source, target, mount.read_only))
        };
        match bind {
            Ok(bind) => match restrictions.hiding(&bind.source) {
                Some(folder) if mount.by_user => {
                    return Err(mount_refused(mount, &format!("this node hides {} from jobs", folder.display())));
                }
                _ => binds.push(bind),
            },
            Err(error) if mount.optional && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(mount_refused(mount, &error.to_string())),
        }
    }
    Ok(binds)
}

fn mount_refused(mount: &Mount, why: &str) -> PrepareError {
    PrepareError::request(format!("cannot mount {}:{}: {why}", mount.source.lossy(), mount.target.lossy()))
}

#[cfg(test)]
pub(crate) mod tests {
    use gpun_node::phase::ExitKind;

    use super::rootfs::host_facts;
    use super::*;
    use crate::launch::node_folders::FolderScope;
    use crate::launch::spec::Stdio;
    use crate::sys::record::RecordingSys;

    /// Returns a launch for tests.
    pub(crate) fn spec() -> LaunchSpec {
        LaunchSpec {
            attempt: 2,
            work_dir: "/data/p".into(),
            args: vec!["x".into()],
            env: vec!["A=1".into()],
            stdio: Stdio {
                stdin: "/dev/null".into(),
                stdout: "/data/p/out".into(),
                stderr: "/data/p/out".into(),
                open_mode: OpenMode::Append,
            },
            umask: 0o027,
            rlimits: vec![crate::launch::spec::Rlimit { name: "NOFILE".into(), soft: 9 }],
            root: Root::Host { writable: vec!["/home".into(), "/scratch".into()] },
            ..crate::launch::testing::spec()
        }
    }

    pub(crate) const MOUNTS: &str = "1 1 0:1 / / rw - ext4 x rw\n30 25 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";

    fn host() -> RecordingSys {
        RecordingSys::with(&[
            ("/proc/self/mountinfo", MOUNTS),
            ("/node/jobs/job_7.2/run/script", "#!/bin/sh"),
            ("/usr/bin/sh", ""),
            ("/etc/passwd", ""),
            ("/home/alice/x", ""),
            ("/data/p/x", ""),
            ("/node/share/roots/x", ""),
            ("/sys/x", ""),
        ])
    }

    #[test]
    fn nothing_is_mounted_before_the_mount_namespace_and_the_configuration_comes_last() {
        let sys = host();
        let dir = JobDir::new("/node/jobs/job_7.2");
        let cgroups = Cgroups::detect(&sys).unwrap();
        prepare(&sys, &dir, &spec(), &cgroups).unwrap();
        let acts = sys.acts.borrow().clone();
        assert_eq!(acts[0], "private mounts");
        assert_eq!(acts[1], "mkdir /node/jobs/job_7.2/bundle 755");
        assert_eq!(acts.last().unwrap(), "create /node/jobs/job_7.2/bundle/config.json 600 None");
        let at =
            |text: &str| acts.iter().position(|a| a.contains(text)).unwrap_or_else(|| panic!("no {text}: {acts:#?}"));
        assert!(at("run/exit 600 Some((7001, 7001))") < at("config.json"));
        assert!(acts.contains(&"create /node/jobs/job_7.2/run/task 400 Some((7001, 7001))".to_owned()));
        assert!(acts.contains(&"own /node/jobs/job_7.2/run/script 500 (7001, 7001)".to_owned()));

        let files = sys.files.borrow();
        let read = |name: &str| files[Path::new("/node/jobs/job_7.2").join(name).as_path()].clone().unwrap();
        let task = Task::decode(&read("run/task")).unwrap();
        assert_eq!(task.argv, [b"/.gpun/slurmd/slurmd_script".to_vec(), b"x".to_vec()]);
        assert_eq!((task.append, task.umask, task.rlimits), (true, 0o027, vec![(libc::RLIMIT_NOFILE, 9)]));
        let config = String::from_utf8(read("bundle/config.json")).unwrap();
        assert!(config.contains("\"oomScoreAdj\":1000"), "jobs are killed before the machine's own programs");
        assert!(config.contains("\"/data/p\"") && config.contains("\"/home\"") && !config.contains("/scratch"));
        assert!(!config.contains("A=1"), "the environment is not for everybody who can read the bundle");
    }

    #[test]
    fn below_a_system_folder_a_users_folder_is_mounted_where_only_root_can_exchange_it() {
        let sys = host();
        sys.files.borrow_mut().insert("/opt/alice/work/x".into(), None);
        sys.users.borrow_mut().push("/opt/alice/work".into());
        let spec = LaunchSpec { work_dir: "/opt/alice/work".into(), ..spec() };
        let cgroups = Cgroups::detect(&sys).unwrap();
        prepare(&sys, &JobDir::new("/node/jobs/job_7.2"), &spec, &cgroups).unwrap();
        let acts = sys.acts.borrow();
        let pins: Vec<_> = acts.iter().filter(|act| act.starts_with("pin /opt")).collect();
        assert_eq!(pins, ["pin /opt/alice as 7001 at /node/share/places/named/folder0"]);
    }

    #[test]
    fn of_automounted_homes_a_job_gets_only_its_own() {
        let writable = [PathBuf::from("/home"), PathBuf::from("/data")];
        for (automounted, home, right) in [
            ("/home", "/home/alice", &["/data"][..]),
            ("/home", "/root", &["/data"]),
            ("/data/p", "/data/p/alice", &["/home"]),
            ("/data", "/home/alice", &["/home", "/data"]),
        ] {
            let sys = host();
            let mut spec = spec();
            let table = format!("{MOUNTS}31 1 0:50 / {automounted} rw - autofs map rw,fd=7,indirect\n");
            sys.files.borrow_mut().insert("/proc/self/mountinfo".into(), Some(table.into_bytes()));
            spec.identity.home = home.into();
            let shown = host_facts(&sys, &spec, &writable, FolderScope::Listed).unwrap().writable;
            assert_eq!(shown, right.iter().map(PathBuf::from).collect::<Vec<_>>(), "{automounted} {home}");
        }
    }

    #[test]
    fn the_other_folders_are_shown_only_to_a_job_that_began_with_them() {
        // The node's scope, and the run folder's file in the job's checkpoint → whether the job sees `/sw`.
        let rows = [
            (FolderScope::Unchosen, None, false),
            (FolderScope::Listed, None, false),
            (FolderScope::All, None, true),
            (FolderScope::All, Some("folders"), true),
            (FolderScope::All, Some("task"), false),
            (FolderScope::Unchosen, Some("folders"), false),
        ];
        for (scope, fetched, is_shown) in rows {
            let sys = host();
            let dir = JobDir::new("/node/jobs/job_7.2");
            sys.files.borrow_mut().insert("/sw/bin/x".into(), None);
            let mut spec = spec();
            spec.folders.scope = scope;
            if let Some(name) = fetched {
                sys.files.borrow_mut().insert(fetched_folder(&dir).join("run").join(name), None);
                spec.resume = Some("manifest".to_owned());
            }
            let root = prepare_root(&sys, &dir, &spec).unwrap();
            assert_eq!(
                root.binds.iter().any(|bind| bind.target == Path::new("/sw")),
                is_shown,
                "{scope:?} {fetched:?}"
            );
        }
    }

    #[test]
    fn a_container_without_a_script_is_held() {
        let sys = host();
        let dir = JobDir::new("/node/jobs/job_7.2");
        prepare(&sys, &dir, &LaunchSpec { hold: true, ..spec() }, &Cgroups::detect(&sys).unwrap()).unwrap();
        let task = sys.files.borrow()[Path::new("/node/jobs/job_7.2/run/task")].clone().unwrap();
        let task = Task::decode(&task).unwrap();
        assert_eq!((task.hold, task.argv.len()), (true, 0));
    }

    #[test]
    fn each_act_that_fails_says_what_and_where() {
        let rows = [
            ("private mounts", ExitKind::NodeFailed, "cannot create a mount namespace"),
            ("bundle 755", ExitKind::NodeFailed, "cannot create /node/jobs/job_7.2/bundle"),
            ("link /node/gpun-init", ExitKind::NodeFailed, "cannot fill /node/jobs/job_7.2/run"),
            ("config.json", ExitKind::NodeFailed, "cannot write /node/jobs/job_7.2/bundle/config.json"),
        ];
        for (act, kind, reason) in rows {
            let sys = host();
            *sys.fail.borrow_mut() = Some((act.into(), libc::EIO));
            let cgroups = Cgroups::detect(&sys).unwrap();
            let error = prepare(&sys, &JobDir::new("/node/jobs/job_7.2"), &spec(), &cgroups).unwrap_err();
            assert_eq!(error.kind, kind);
            assert!(error.reason.starts_with(reason) && error.reason.contains("os error 5"), "{error}");
        }
    }

    #[test]
    fn mounts_are_checked_before_anything_is_mounted() {
        let mount = |source: &str, target: &str, optional| Mount {
            source: source.into(),
            target: target.into(),
            read_only: true,
            optional,
            by_user: true,
        };
        let rows = [
            (mount("/data/p", "/mnt/p", false), None),
            (mount("/none", "/mnt/p", true), None),
            (mount("/none", "/mnt/p", false), Some("cannot mount /none")),
            (mount("/home/alice", "/mnt/p", true), Some("this node hides /home")),
            (mount("data", "/mnt/p", true), Some("must be absolute")),
            (mount("/data/p", "/mnt/../etc", false), Some("without `..`")),
            (mount("/data/p", "/", false), Some("choose another target")),
            (mount("/data/p", "/proc/1", false), Some("choose another target")),
            (mount("/data/p", "/.gpun/exit", false), Some("choose another target")),
        ];
        for (mount, expected) in rows {
            let sys = host();
            let mut spec = spec();
            spec.mounts = vec![mount.clone()];
            spec.folders.hidden = vec!["/home".into()];
            let cgroups = Cgroups::detect(&sys).unwrap();
            let result = prepare(&sys, &JobDir::new("/node/jobs/job_7.2"), &spec, &cgroups);
            match (result, expected) {
                (Ok(()), None) => {}
                (Err(e), Some(text)) => {
                    assert!(e.reason.contains(text) && e.kind == ExitKind::LaunchFailed, "{e}");
                }
                (result, _) => panic!("{result:?} for {mount:?}"),
            }
        }
    }

    #[test]
    fn a_machine_without_user_namespaces_says_so() {
        let sys = host();
        sys.files.borrow_mut().insert("/proc/sys/user/max_user_namespaces".into(), Some(b"0\n".to_vec()));
        let cgroups = Cgroups::detect(&sys).unwrap();
        let error = prepare(&sys, &JobDir::new("/node/jobs/job_7.2"), &spec(), &cgroups).unwrap_err();
        assert!(
            error.kind == ExitKind::NodeFailed && error.reason.contains("n1 does not allow user namespaces"),
            "{error}"
        );
    }
}
