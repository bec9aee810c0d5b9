//! From a launch to a bundle that the runtime can start: files, root file system, configuration; and its removal.

pub(crate) mod accounts;
pub mod bundle;
pub mod device;
pub(crate) mod direct;
pub(crate) mod editors;
pub mod embed;
pub(crate) mod gpus;
pub mod helpers;
pub mod hostroot;
pub(crate) mod hosts;
pub mod image;
pub mod network;
pub(crate) mod pin;
pub(crate) mod runtime_error;
pub(crate) mod sealed;
pub mod target;

use std::io;
use std::path::{Path, PathBuf};

use gpun_init::{END_FILE_SIZE, Task};
use sha2::{Digest, Sha256};

use crate::launch::error::{self, PrepareError};
use crate::launch::folder::JobDir;
use crate::launch::spec::{ImageRoot, LaunchSpec, Root, Stdio};
use crate::sys::cgroup::Cgroups;
use crate::sys::text::{RawText, to_hex};
use crate::sys::{Kind, OWNED_LAYERS, Sys, ensure_dir, ensure_dirs};
use bundle::Parts;
use hostroot::{Bind, Entry, HostFacts, HostPlan, Reached, SYSTEM};
use pin::Places;
use target::{Inside, Landing};

#[doc(hidden)]
pub use crate::former::container::*;

/// The root file system, mounted or planned, and what it asks of the task.
struct Rooted {
    rootfs: PathBuf,
    read_only: bool,
    binds: Vec<Bind>,
    /// Where each of the binds lands.
    landings: Vec<Landing>,
    argv_front: Vec<RawText>,
    env: Vec<RawText>,
    work_dir: RawText,
    stdio: Stdio,
}

/// Makes everything that the runtime needs, in this order: a mount namespace for the shim, the root file system, the run
/// folder, and last `config.json`.
pub fn prepare(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups) -> Result<(), PrepareError> {
    if spec.identity.uid != 0 && !allows_user_namespaces(sys) {
        // The runtime would say "no space left on device".
        return Err(PrepareError::node(format!(
            "{} allows no user namespaces (user.max_user_namespaces = 0)",
            spec.node_name
        )));
    }
    // Whatever the runtime or we mount from here on is gone when the last process of the launch is, also by kill -9.
    sys.private_mounts().map_err(|e| PrepareError::node(format!("cannot make a mount namespace: {e}")))?;
    let bundle = dir.bundle();
    ensure_dir(sys, &bundle, 0o755, None).map_err(error::on_node("cannot make", &bundle))?;
    // Those of a sealed job lie in its workspace.
    let mut mounts = if spec.sealed.is_some() { Vec::new() } else { check_mounts(sys, spec)? };
    let no_driver = |error| PrepareError::node(format!("cannot give the job the GPU's driver: {error}"));
    let driver = gpus::bind(spec).map_err(no_driver)?;
    mounts.extend(driver.clone());
    // First: an image's streams lie below it, and no mount of the launch may.
    let own = Bind::plain(&dir.run(), Path::new(gpun_init::RUN_DIR), false);
    let mut rooted = match &spec.root {
        Root::Host { writable } => host_root(sys, dir, spec, writable, own, mounts)?,
        Root::Image(image) => image_root(sys, dir, spec, image, own, mounts)?,
    };
    let image = matches!(spec.root, Root::Image(_)).then_some(rooted.rootfs.as_path());
    driver.iter().try_for_each(|driver| gpus::announce(driver, &mut rooted.env, image)).map_err(no_driver)?;
    fill_run_folder(sys, dir, spec, &rooted)?;
    let places = Places::open(sys, spec)?;
    places.hold(&mut rooted.binds)?;
    if spec.sealed.is_some() {
        rooted.rootfs = places.stage(dir, &rooted.rootfs, &mut rooted.binds)?;
    }
    let attached = target::attach(sys, spec, rooted.binds, &rooted.landings)?;
    let mut binds = vec![places.system()?];
    binds.extend(places.flatten(attached)?);
    let devices = device::of_launch(sys, spec)?;
    binds.extend(if spec.equipped().is_some() { places.whole_dev(&devices)? } else { places.devices(&devices)? });
    let parts = Parts {
        rootfs: &rooted.rootfs,
        read_only: rooted.read_only,
        binds: &binds,
        devices: &devices,
        limit_swap: cgroups.can_limit_swap(sys),
        cgroup_v2: cgroups.is_v2(),
        folder: &bundle,
        oom_score_adj: Some(OOM_SCORE_ADJ),
    };
    sys.create(&bundle.join(bundle::CRIU_OPTIONS), bundle::CRIU_OPTIONS_TEXT.as_bytes(), 0o644, None)
        .map_err(error::on_node("cannot write in", &bundle))?;
    let config = bundle::config(spec, &parts).map_err(|e| PrepareError::request(e.to_string()))?;
    let path = bundle.join("config.json");
    sys.create(&path, &config, 0o600, None).map_err(error::on_node("cannot write", &path))
}

/// False where the kernel makes no user namespace, for root neither. Every job of a user has one.
pub(crate) fn allows_user_namespaces(sys: &dyn Sys) -> bool {
    !sys.read(Path::new("/proc/sys/user/max_user_namespaces")).is_ok_and(|most| most.trim_ascii() == b"0")
}

/// Arguments of the runtime that start the container.
pub fn runtime_args(dir: &JobDir, spec: &LaunchSpec) -> Vec<String> {
    // `run --detach` is create and start in one process: it spares a start of the Go runtime, 5 ms here.
    let mut args = vec!["--root".to_owned(), spec.runc_root.to_string_lossy().into_owned()];
    args.extend(["run", "--detach", "--bundle"].map(str::to_owned));
    args.push(dir.bundle().to_string_lossy().into_owned());
    args.push("--pid-file".to_owned());
    args.push(dir.pid_file().to_string_lossy().into_owned());
    args.push(spec.container_id());
    args
}

/// Removes all that [`prepare`] made, but for the launch itself and the logs.
pub fn remove_files(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    if matches!(spec.root, Root::Image(_)) {
        // Seen only from the shim's own mount namespace; from any other there is nothing to detach.
        let _ = sys.unmount(&dir.bundle().join("rootfs"));
        image::remove_remains(sys, spec)?;
    }
    let private = ["tmp", "vartmp", "workspace", "home", editors::FOLDER, "doors", "upper", "work", OWNED_LAYERS];
    for name in private.into_iter().chain(["run", "bundle", "checkpoint", crate::launch::parcel::PARCEL_FOLDER]) {
        sys.remove_tree(&dir.path().join(name))?;
    }
    // A supervisor that was killed may have been writing it under a longer name.
    let temporary = dir.running().with_added_extension("new");
    for path in sys.list(dir.path()).unwrap_or_default().iter().map(|name| dir.path().join(name)) {
        if path.as_os_str().as_encoded_bytes().starts_with(temporary.as_os_str().as_encoded_bytes()) {
            crate::sys::gone_is_fine(sys.remove_file(&path))?;
        }
    }
    if spec.sealed.is_some() {
        crate::sys::slot::release(|folder| folder == dir.path());
    }
    crate::sys::gone_is_fine(sys.remove_file(&dir.running()))
}

/// The highest value, so that a machine without memory loses its jobs before any program of its owner. A desktop's have up to 300.
pub(crate) const OOM_SCORE_ADJ: i32 = 1000;

/// `/.gpun`: root's folder, so the job cannot exchange what is in it; `exit` is its own.
fn fill_run_folder(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, rooted: &Rooted) -> Result<(), PrepareError> {
    let run = dir.run();
    let owner = (spec.identity.uid, spec.identity.gid);
    let failed = || error::on_node("cannot fill", &run);
    let init = match spec.slot() {
        // The kernel lets nobody in a user namespace look into a program that is nobody's there, CRIU neither.
        Some(slot) => {
            sys.read(&spec.init).and_then(|init| sys.create(&run.join("init"), &init, 0o111, Some(slot.root())))
        }
        None => sys.link(&spec.init, &run.join("init")),
    };
    match init {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        other => other.map_err(failed())?,
    }
    sys.own(&dir.script(), 0o500, owner).map_err(failed())?;
    sys.create(&run.join("exit"), &[0; END_FILE_SIZE], 0o600, Some(owner)).map_err(failed())?;
    if !spec.moves.notice.is_empty() {
        sys.create(&dir.notice(), crate::notice::line(&spec.moves.notice).as_bytes(), 0o644, None).map_err(failed())?;
    }
    let mut argv = Vec::new();
    if !spec.hold {
        argv.clone_from(&rooted.argv_front);
        argv.push(format!("{}/script", gpun_init::RUN_DIR).into());
        argv.extend(spec.args.iter().cloned());
    }
    let bytes = |list: &[RawText]| list.iter().map(|t| t.0.clone()).collect();
    let task = Task {
        signature: spec.signature().into_bytes(),
        argv: bytes(&argv),
        env: bytes(&rooted.env),
        work_dir: rooted.work_dir.0.clone(),
        stdin: rooted.stdio.stdin.0.clone(),
        stdout: rooted.stdio.stdout.0.clone(),
        stderr: rooted.stdio.stderr.0.clone(),
        append: spec.stdio.open_mode == crate::launch::spec::OpenMode::Append,
        umask: spec.umask,
        rlimits: spec.rlimits.iter().filter_map(|r| Some((r.number()?, r.soft))).collect(),
        hold: spec.hold,
        kill_wait_s: spec.kill_wait_s,
        ..Task::default()
    };
    sys.create(&run.join("task"), &task.encode(), 0o400, Some(owner)).map_err(failed())
}

fn host_root(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    writable: &[PathBuf],
    own: Bind,
    mounts: Vec<Bind>,
) -> Result<Rooted, PrepareError> {
    let (tmp, var_tmp) = (dir.path().join("tmp"), dir.path().join("vartmp"));
    for private in [&tmp, &var_tmp] {
        ensure_dir(sys, private, 0o1777, None).map_err(error::on_node("cannot make", private))?;
    }
    let facts = host_facts(sys, spec, writable)?;
    let mut plan = hostroot::plan(&facts, &tmp, &var_tmp);
    let mut wanted = std::mem::take(&mut plan.binds);
    for stream in streams(spec).filter(|p| plan.private_tmp.iter().any(|t| p.parent() == Some(t))) {
        make_stream(sys, spec, stream)?;
        wanted.push(Bind::of_user(stream, stream, false));
    }
    if matches!(sys.kind(Path::new("/etc/hosts")), Ok(Kind::File)) {
        wanted.push(hosts::bind(sys, dir, spec)?);
    }
    hosts::link_resolver(sys, dir, &mut plan)?;
    wanted.extend(accounts::for_host(sys, dir, spec)?);
    wanted.extend(commands(sys, dir, spec));
    wanted.extend(mounts);
    wanted.extend(editors::binds(sys, dir, spec)?);
    let (mut binds, mut landings) = (vec![own], vec![Landing::Runtime]);
    for mount in wanted {
        let by_user = mount.pin;
        let kind = if by_user { sys.kind_as(&mount.source, &spec.identity) } else { sys.kind(&mount.source) };
        let is_dir = matches!(kind, Ok(Kind::Dir));
        let lands_at_users = by_user || mount.source.starts_with(dir.path().join(editors::FOLDER));
        binds.push(mount);
        let landing = if lands_at_users {
            let root = |at: &Path| plan.kind(at);
            let inside = Inside { sys, root: &root, private: dir.path() };
            inside.settle(&mut binds, &landings, landings.len())?
        } else {
            Landing::Runtime
        };
        if let Some((last, before)) = binds.split_last()
            && !before.iter().any(|bind| last.target.starts_with(&bind.target))
        {
            plan.reserve(&last.target, is_dir, lands_at_users);
        }
        landings.push(landing);
    }
    Ok(Rooted {
        rootfs: skeleton(sys, dir, spec, &plan)?,
        read_only: true,
        binds,
        landings,
        argv_front: Vec::new(),
        env: spec.env.clone(),
        work_dir: spec.work_dir.clone(),
        stdio: spec.stdio.clone(),
    })
}

/// Where a login shell looks for programs, whatever the job's `PATH` was.
const IN_EVERY_PATH: &str = "/usr/local/bin";

/// The cluster's commands stand among the host's own there: many scripts begin with `#!/bin/bash -l`, and then call srun.
fn commands(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Option<Bind> {
    let there = Path::new(IN_EVERY_PATH);
    let of_cluster = spec.cluster_dir()?.join("bin");
    let are_folders = [there, &of_cluster].iter().all(|folder| matches!(sys.kind(folder), Ok(Kind::Dir)));
    let at = dir.bundle().join("commands");
    let shown = || {
        ensure_dir(sys, &at, 0o755, None)?;
        sys.mount_together(&[&of_cluster, there], &at)
    };
    // Without it they are still at the end of `PATH`.
    (are_folders && shown().is_ok()).then(|| Bind::plain(&at, there, true))
}

fn streams(spec: &LaunchSpec) -> impl Iterator<Item = &Path> {
    let all = [&spec.stdio.stdin, &spec.stdio.stdout, &spec.stdio.stderr];
    all.into_iter().map(RawText::as_path).filter(|p| p.is_absolute() && !p.starts_with("/dev"))
}

/// An output file in the host's `/tmp` is made beforehand, as a mount point needs it.
fn make_stream(sys: &dyn Sys, spec: &LaunchSpec, path: &Path) -> Result<(), PrepareError> {
    match sys.kind(path) {
        Ok(Kind::File) => Ok(()),
        Ok(_) => Err(PrepareError::request(format!("{} is not a plain file; choose another output", path.display()))),
        Err(_) => {
            let failed = |e| PrepareError::request(format!("cannot make {}: {e}", path.display()));
            sys.create_as(path, 0o666 & !spec.umask, &spec.identity).map_err(failed)
        }
    }
}

fn host_facts(sys: &dyn Sys, spec: &LaunchSpec, writable: &[PathBuf]) -> Result<HostFacts, PrepareError> {
    let system = SYSTEM.into_iter().filter_map(|n| Some((n, sys.kind(&Path::new("/").join(n)).ok()?)));
    let reach = |path: &Path| {
        let reached = nearest(sys, spec, path)?;
        // Only root's folders are under these names; where a user has one below them, it is mounted whole.
        let is_covered = hostroot::is_system(&reached.real);
        let held = |at: &&Path| matches!(sys.only_root_changes(at), Ok(true));
        let held = if is_covered { reached.real.ancestors().find(held)? } else { &reached.real }.to_owned();
        Some(Reached { held, ..reached })
    };
    let stream_folders = streams(spec).filter_map(Path::parent).filter_map(reach).collect();
    let folders = [&spec.identity.home, &spec.work_dir].into_iter().filter_map(|p| reach(p.as_path())).collect();
    // Only now: reaching a folder has an automounter mount it.
    let mountinfo = Path::new("/proc/self/mountinfo");
    let mounted = sys.read(mountinfo).map_err(error::on_node("cannot read", mountinfo))?;
    let mounted = String::from_utf8_lossy(&mounted);
    // Of automounted homes the job gets its own folders only: it cannot be saved while it sees a mount of the automounter's.
    let mut homes = hostroot::automounts(&mounted);
    homes.retain(|folder| folder.starts_with("/home") || spec.identity.home.as_path().starts_with(folder));
    let is_shown =
        |w: &&PathBuf| !homes.iter().any(|folder| folder.starts_with(w)) && matches!(sys.kind(w), Ok(Kind::Dir));
    Ok(HostFacts {
        system: system.collect(),
        mount_points: hostroot::mount_points(&mounted),
        writable: writable.iter().filter(is_shown).cloned().collect(),
        folders,
        stream_folders,
        work_dir: sys.reach(spec.work_dir.as_path(), &spec.identity).ok(),
    })
}

/// The path as the user reaches it, or the nearest folder above that is there: what is missing below it can then be
/// made from inside.
fn nearest(sys: &dyn Sys, spec: &LaunchSpec, path: &Path) -> Option<Reached> {
    path.is_absolute().then_some(())?;
    for named in path.ancestors() {
        match sys.reach(named, &spec.identity) {
            Ok(real) => return Some(Reached { named: named.into(), held: real.clone(), real }),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(_) => return None,
        }
    }
    None
}

/// Makes the skeleton, or finds one that an earlier job made.
fn skeleton(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, plan: &HostPlan) -> Result<PathBuf, PrepareError> {
    let own = dir.bundle().join("rootfs");
    let build = || build_skeleton(sys, &own, plan).map_err(error::on_node("cannot make", &own));
    if !plan.shared {
        build()?;
        return Ok(own);
    }
    let key = to_hex(&Sha256::digest(format!("{:?}", plan.skeleton)));
    let roots = spec.share.join("roots");
    let path = roots.join(&key[..16]);
    if sys.kind(&path).is_ok() {
        return Ok(path);
    }
    ensure_dirs(sys, &roots).map_err(error::on_node("cannot make", &roots))?;
    build()?;
    // Another job may have been quicker, or `share` may be another file system: then this one is the job's own.
    match sys.rename(&own, &path) {
        Ok(()) => Ok(path),
        Err(_) => Ok(own),
    }
}

fn build_skeleton(sys: &dyn Sys, root: &Path, plan: &HostPlan) -> io::Result<()> {
    sys.remove_tree(root)?;
    sys.make_dir(root, 0o755, None)?;
    for (at, entry) in &plan.skeleton {
        let at = root.join(at.strip_prefix("/").unwrap_or(at));
        match entry {
            Entry::Dir => sys.make_dir(&at, 0o755, None)?,
            Entry::File => sys.create(&at, b"", 0o644, None)?,
            Entry::Link(to) => sys.symlink(to, &at)?,
        }
    }
    Ok(())
}

fn image_root(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    image: &ImageRoot,
    own: Bind,
    mounts: Vec<Bind>,
) -> Result<Rooted, PrepareError> {
    let r = image::root(sys, dir, spec, image)?;
    let mut binds = vec![own];
    binds.extend(r.binds.into_iter().chain(mounts));
    // An image's links are a stranger's: also what the node itself binds may be led astray by them.
    let root = |at: &Path| sys.kind(&r.rootfs.join(at.strip_prefix("/").unwrap_or(at)));
    let inside = Inside { sys, root: &root, private: dir.path() };
    let mut landings = vec![Landing::Runtime];
    while landings.len() < binds.len() {
        landings.push(inside.settle(&mut binds, &landings, landings.len())?);
    }
    Ok(Rooted {
        rootfs: r.rootfs,
        read_only: image.read_only,
        binds,
        landings,
        argv_front: r.entrypoint,
        env: r.env,
        work_dir: r.work_dir,
        stdio: r.stdio,
    })
}

fn check_path(path: &Path) -> Result<(), &'static str> {
    let is_plain = path.is_absolute() && !path.components().any(|c| c == std::path::Component::ParentDir);
    if is_plain { Ok(()) } else { Err("both paths must be absolute and without `..`") }
}

/// Checks that something may be mounted there.
fn check_target(target: &Path) -> Result<(), &'static str> {
    if target == Path::new("/") || ["/proc", "/sys", "/dev", "/.gpun"].iter().any(|s| target.starts_with(s)) {
        return Err("the container has its own there; choose another target");
    }
    check_path(target)
}

/// The launch's own mounts, checked: the sources are there and the user's to see, the targets are no one else's.
fn check_mounts(sys: &dyn Sys, spec: &LaunchSpec) -> Result<Vec<Bind>, PrepareError> {
    let mut binds = Vec::new();
    for mount in &spec.mounts {
        let (source, target) = (mount.source.as_path(), mount.target.as_path());
        let bad = |why: &str| {
            let pair = format!("{}:{}", mount.source.lossy(), mount.target.lossy());
            PrepareError::request(format!("cannot mount {pair}: {why}"))
        };
        check_path(source).and(check_target(target)).map_err(bad)?;
        let found = match mount.by_user {
            true => sys.reach(source, &spec.identity).map(|real| Bind::of_user(&real, target, mount.read_only)),
            false => sys.kind(source).map(|_| Bind::plain(source, target, mount.read_only)),
        };
        match found {
            Err(e) if mount.optional && e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(bad(&e.to_string())),
            Ok(bind) => binds.push(bind),
        }
    }
    Ok(binds)
}

#[cfg(test)]
pub(crate) mod tests {
    use gpun_node::phase::ExitKind;

    use super::*;
    use crate::launch::spec::{Mount, OpenMode};

    use crate::sys::record::Record;

    /// A launch for tests.
    pub fn spec() -> LaunchSpec {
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

    fn host() -> Record {
        Record::with(&[
            ("/proc/self/mountinfo", MOUNTS),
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
        assert_eq!(task.argv, [b"/.gpun/script".to_vec(), b"x".to_vec()]);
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
            let (sys, mut spec) = (host(), spec());
            let table = format!("{MOUNTS}31 1 0:50 / {automounted} rw - autofs map rw,fd=7,indirect\n");
            sys.files.borrow_mut().insert("/proc/self/mountinfo".into(), Some(table.into_bytes()));
            spec.identity.home = home.into();
            let shown = host_facts(&sys, &spec, &writable).unwrap().writable;
            assert_eq!(shown, right.iter().map(PathBuf::from).collect::<Vec<_>>(), "{automounted} {home}");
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
            ("private mounts", ExitKind::NodeFailed, "cannot make a mount namespace"),
            ("bundle 755", ExitKind::NodeFailed, "cannot make /node/jobs/job_7.2/bundle"),
            ("link /node/gpun-init", ExitKind::NodeFailed, "cannot fill /node/jobs/job_7.2/run"),
            ("config.json", ExitKind::NodeFailed, "cannot write /node/jobs/job_7.2/bundle/config.json"),
        ];
        for (act, kind, reason) in rows {
            let sys = host();
            *sys.fail.borrow_mut() = Some((act.into(), libc::ENOSPC));
            let cgroups = Cgroups::detect(&sys).unwrap();
            let error = prepare(&sys, &JobDir::new("/node/jobs/job_7.2"), &spec(), &cgroups).unwrap_err();
            assert_eq!(error.kind, kind);
            assert!(error.reason.starts_with(reason) && error.reason.contains("No space"), "{error}");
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
        assert!(error.kind == ExitKind::NodeFailed && error.reason.contains("n1 allows no user namespaces"), "{error}");
    }
}
