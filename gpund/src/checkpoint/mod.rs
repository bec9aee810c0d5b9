//! Saves and restores a job. CRIU dumps its processes, and the dump goes into the vault with the job's private files.
//!
//! Each of these is a short process of its own, a child of the job's supervisor: the container's mounts exist only in that
//! one's mount namespace. The dump is of a frozen job, and leaves it frozen: what follows is its end, or nothing has happened.

mod carried;
mod connections;
mod criu;
mod foreign;
pub mod gpu;
mod held;
mod images;
mod in_depot;
mod labels;
mod notes;
mod ports;
pub(crate) mod room;
mod swrk;
mod unsavable;
pub mod vault;
mod view;
mod watches;
mod written;

use std::ffi::OsString;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use gpun_init::{Order, door};
use gpun_node::phase::Leaving;

use crate::container::hosts::RESOLVER_COPY;
use crate::container::{bundle, direct, editors, runtime_error};
use crate::launch::folder::{JobDir, NOTICE, STREAMS, write_json};
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::{AWAY, LaunchSpec};
use crate::step::away::{self, Standing};
use crate::sys::cgroup::Cgroups;
use crate::sys::process::{hold_init, is_in_vfork};
use crate::sys::{self, Held, Linux, Sys};
use room::Reservation;
use unsavable::Ending;
pub(crate) use unsavable::ended;
use vault::Vault;

/// The job's own folders that belong to a checkpoint: what the dump refers to and no other node has.
const PRIVATE: [&str; 7] = ["tmp", "vartmp", "upper", "workspace", "home", editors::FOLDER, "run"];

/// CRIU's lists of the files that are open or mapped, and of those among them that have lost their name.
const FILES: &str = "files.img";
const REMAPS: &str = "remap-fpath.img";

/// How `gpund-shim restore` ends when the job cannot continue on this node, and when on none. Its last line says why.
pub const NOT_HERE: i32 = 66;
/// See [`NOT_HERE`].
pub const NOWHERE: i32 = 67;

/// A dump that fails is tried so often.
const TRIES: u32 = 3;

/// Between two tries the job runs for so long.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// For how long one try looks for a moment at which no process is in `vfork`.
const VFORK_WAIT: Duration = Duration::from_secs(3);

/// How long process 1 may take to obey.
const OPEN_WAIT: Duration = Duration::from_millis(200);

fn result(dir: &JobDir) -> PathBuf {
    dir.path().join("saved.json")
}

/// Stops a job and dumps it. It is stopped afterwards, and its steps stand still as long as what is returned is held. A job that
/// `stays` leaves room in the vault for those that have to go.
///
/// # Errors
/// Why it cannot be saved, for its user. [`go_on`] lets it go on then.
pub fn dump(dir: &JobDir, within: Duration, stays: bool) -> io::Result<Standing> {
    dump_into(&Reservation::open(dir)?, dir, dump_time(within), stays).inspect_err(|_| discard(dir))
}

/// Returns how much of a grace its dump may take. The node kills the job when the grace is over, so a dump that is too slow gives up
/// just before, while it can still say why.
pub(crate) fn dump_time(grace: Duration) -> Duration {
    grace.saturating_sub((grace / 10).min(Duration::from_millis(500)))
}

/// Frees the disk of a dump that has failed. CRIU's log stays.
fn discard(dir: &JobDir) {
    for folder in [dir.images(), dir.checkpoint().join("all")] {
        // The next dump removes what stays.
        let _ = sys::tree::remove(&folder);
    }
}

fn dump_into(room: &Reservation<'_>, dir: &JobDir, within: Duration, stays: bool) -> io::Result<Standing> {
    let until = Instant::now() + within;
    let spec = dir.read_launch()?;
    let obstacle = |why: &str| io::Error::other(format!("the job cannot be saved: {why}"));
    let criu = spec.means.criu.as_ref().ok_or_else(|| obstacle("CRIU is not installed on this node"))?;
    if spec.moves.nodes > 1 {
        return Err(obstacle("it runs on several nodes"));
    }
    // A controller of an earlier version would not restore it.
    if spec.hold && spec.moves.nodes == 0 {
        return Err(obstacle("its srun or salloc is outside of it"));
    }
    if spec.resume.is_some() {
        open_init(dir, spec.identity.uid).map_err(|error| obstacle(&error.to_string()))?;
    }
    let no_vault = |error: io::Error| obstacle(&format!("the vault {}: {error}", spec.means.vault.at));
    let vault = Vault::open(&spec.means.vault).map_err(no_vault)?;
    let cgroups = Cgroups::detect(&Linux)?;
    let memory_bytes = cgroups.anonymous_bytes(&Linux, &spec.cgroup());
    let copy_bytes = if stays { room::copy_bytes(dir, &PRIVATE) } else { 0 };
    room.reserve(memory_bytes.saturating_add(copy_bytes)).map_err(|error| obstacle(&error.to_string()))?;
    vault.expect(memory_bytes, stays).map_err(no_vault)?;
    if stays {
        let bytes = memory_bytes.saturating_add(copy_bytes);
        in_depot::make_room(dir, &spec, &vault, bytes).map_err(|error| obstacle(&error.to_string()))?;
    }
    let mut ending = Ending::new(dir, &spec, &cgroups, !stays)?;
    ending.strangers()?;
    let standing = Standing::begin_or(dir, |step, files, error| ending.step(step, files, error));
    let mut standing = standing.map_err(|error| obstacle(&error.to_string()))?;
    let mut left = TRIES;
    loop {
        left -= 1;
        let off = match gpu::take_off(dir, &spec, &cgroups, until) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                let may_end = !gpu::is_off(dir) && Instant::now() < until;
                if !(may_end && ending.end(&gpu::users(&spec, &cgroups), &error.to_string())?) {
                    return Err(obstacle(&error.to_string()));
                }
                left = TRIES;
                continue;
            }
            other => other,
        };
        if off.is_ok() && gpu::is_off(dir) {
            // The job's GPU memory is in the host's memory now.
            let bytes = cgroups.anonymous_bytes(&Linux, &spec.cgroup()).saturating_add(copy_bytes);
            room.reserve(bytes).map_err(|error| obstacle(&error.to_string()))?;
        }
        let dumped = off.and_then(|()| {
            freeze(&cgroups, &spec.cgroup())?;
            dump_frozen(dir, &spec, criu, &mut standing, until)?;
            spec.equipped().map_or(Ok(()), |_| gpu::note(dir))?;
            notes::take(dir, &spec, &cgroups.processes(&Linux, &spec.cgroup()), stays, until)?;
            // Whoever restores it reads them without root's privileges.
            make_readable(&dir.images())
        });
        match dumped {
            // A command in it may have been speaking with the controller, or have begun to use a GPU.
            Err(error) if left > 0 && Instant::now() + TRY_AGAIN < until => {
                gpu::put_on(dir, until).map_err(|error| obstacle(&error.to_string()))?;
                cgroups.freeze(&Linux, &spec.cgroup(), false)?;
                std::thread::sleep(TRY_AGAIN);
                if ending.culprits(&log(dir, "dump.log"), &error.to_string())? {
                    left = TRIES;
                }
            }
            Err(error) => return Err(obstacle(&error.to_string())),
            Ok(()) => {
                let images = fs::read_dir(dir.images())?.flatten().filter_map(|file| Some(file.metadata().ok()?.len()));
                vault.expect(images.sum(), stays).map_err(no_vault)?;
                return Ok(standing);
            }
        }
    }
}

/// Freezes a job. CRIU hangs on a process that is stopped and frozen. So one that is stopped, as by Ctrl-Z, is continued and told to
/// stop again: it runs no instruction, and CRIU saves it as stopped.
pub(crate) fn freeze(cgroups: &Cgroups, group: &str) -> io::Result<()> {
    let stopped = cgroups.processes(&Linux, group).into_iter().filter(|pid| gpu::is_stopped(*pid));
    let stopped: Vec<(i32, Held)> = stopped.filter_map(|pid| Some((pid, Held::open(pid).ok()?))).collect();
    let members = freeze_outside_vfork(cgroups, group)?;
    for (_, process) in stopped.iter().filter(|(pid, _)| members.contains(pid)) {
        let _ = process.signal(libc::SIGCONT).and_then(|()| process.signal(libc::SIGSTOP));
    }
    Ok(())
}

/// Freezes a group, and returns its processes. CRIU hangs on a parent that waits in `vfork` for a frozen child, and shells start every
/// command that way. So the group is thawed for a moment until no process shares its parent's memory.
fn freeze_outside_vfork(cgroups: &Cgroups, group: &str) -> io::Result<Vec<i32>> {
    let begun = Instant::now();
    loop {
        // What its steps say next has to be final. CRIU waits longer for a process that is stuck.
        cgroups.freeze_and_wait(&Linux, group)?;
        let members = cgroups.processes(&Linux, group);
        if !members.iter().copied().any(is_in_vfork) {
            return Ok(members);
        }
        if begun.elapsed() > VFORK_WAIT {
            return Err(io::Error::other("one of its processes stays between vfork and exec"));
        }
        cgroups.freeze(&Linux, group, false)?;
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Lets a job go on that was to be saved, and its steps. Its programs have to be on their GPUs.
///
/// # Errors
/// Its control group can't be written.
pub fn go_on(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups) -> io::Result<()> {
    away::go_on(sys, dir).and(cgroups.freeze(sys, &spec.cgroup(), false))?;
    match dir.read_running()?.filter(|_| spec.resume.is_some()) {
        Some(running) => sys.order(running.init_pid, Order::Open(false)),
        None => Ok(()),
    }
}

/// CRIU looks at process 1 from within the job's user namespace. After a restore the kernel allows that only if anybody may.
fn open_init(dir: &JobDir, uid: u32) -> io::Result<()> {
    let running = dir.read_running()?.ok_or_else(|| io::Error::other("it does not run"))?;
    hold_init(&running)?.order(Order::Open(true))?;
    let begun = Instant::now();
    // Its files are root's until then.
    let is_open = || fs::metadata(format!("/proc/{}/stat", running.init_pid)).is_ok_and(|meta| meta.uid() == uid);
    while !is_open() && begun.elapsed() < OPEN_WAIT {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn dump_frozen(
    dir: &JobDir,
    spec: &LaunchSpec,
    criu: &Path,
    standing: &mut Standing,
    until: Instant,
) -> io::Result<()> {
    let obstacle = |why: &str| Err(io::Error::other(why.to_owned()));
    let folder = dir.checkpoint();
    sys::tree::remove(&folder)?;
    for part in ["img", "work"] {
        DirBuilder::new().recursive(true).mode(0o700).create(folder.join(part))?;
    }
    standing.write(&folder.join("img"))?;
    criu::provide(&Linux, dir, criu, &spec.identity)?;
    // Without what a restore has added.
    fs::write(dir.bundle().join(bundle::CRIU_OPTIONS), bundle::CRIU_OPTIONS_TEXT)?;
    let (mut command, _open) = if direct::was_used(spec) {
        swrk::dump(dir, spec).map(|(command, open)| (command, Some(open)))?
    } else {
        let mut command = Command::new(&spec.runc);
        command.stdin(Stdio::null()).arg("--root").arg(&spec.runc_root).arg("checkpoint").args(images(dir));
        command.args(["--leave-running", "--tcp-established", "--file-locks"]).arg(spec.container_id());
        (command, None)
    };
    let mut runtime = command.process_group(0).spawn()?;
    let Some(status) = sys::wait_until(&mut runtime, until)? else {
        // With CRIU, which would go on for a while.
        let _ = nix::sys::signal::killpg(nix::unistd::Pid::from_raw(runtime.id() as i32), nix::sys::signal::SIGKILL);
        runtime.wait()?;
        return obstacle("its memory was not written in time");
    };
    // Nothing else says that the images are complete.
    if status.success() { Ok(()) } else { obstacle(&problem(dir, "dump.log")) }
}

fn images(dir: &JobDir) -> Vec<String> {
    let at = |part: &str| dir.checkpoint().join(part).to_string_lossy().into_owned();
    vec!["--image-path".to_owned(), at("img"), "--work-path".to_owned(), at("work")]
}

/// CRIU's first error, which is the cause of the others. Without one, the runtime failed before or after CRIU.
fn problem(dir: &JobDir, name: &str) -> String {
    let text = log(dir, name);
    let error = text.lines().find(|line| is_error(line)).and_then(|line| Some(line.split_once("Error (")?.1));
    if let Some((_, said)) = error.and_then(|rest| rest.split_once("): ")) {
        let is_automounted = said.contains("has unreachable sharing");
        let cause = if is_automounted { "it sees a folder that an automounter has mounted; " } else { "" };
        return format!("{cause}CRIU says `{}`", said.trim());
    }
    match runtime_error::message(&dir.log_from(0)) {
        said if said.is_empty() => "neither the OCI runtime nor CRIU said why".to_owned(),
        said => format!("the OCI runtime says `{said}`"),
    }
}

fn log(dir: &JobDir, name: &str) -> String {
    String::from_utf8_lossy(&fs::read(dir.checkpoint().join("work").join(name)).unwrap_or_default()).into_owned()
}

/// Of a line of CRIU's log.
fn is_error(line: &str) -> bool {
    // It says the second also when all goes well.
    line.contains("Error (") && !line.contains("rlimit: Can't setup")
}

fn make_readable(folder: &Path) -> io::Result<()> {
    fs::set_permissions(folder, Permissions::from_mode(0o755))?;
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        fs::set_permissions(path, Permissions::from_mode(0o644))?;
    }
    Ok(())
}

/// Puts a dumped job, of which no process is left, into the vault.
///
/// # Errors
/// The vault cannot be written.
pub fn save(dir: &JobDir, at_ms: u64) -> io::Result<()> {
    let stored = store(dir, dir.path(), at_ms);
    // The chunks of a failed try would take the room of the job's files.
    in_depot::prune(dir, &dir.read_launch()?);
    stored
}

/// Stores the images and the private files that lie in a folder, and notes what came of it.
fn store(dir: &JobDir, base: &Path, at_ms: u64) -> io::Result<()> {
    sys::raw::keep_freed_memory();
    let has = |name: &&str| base.join(name).is_dir();
    let names = std::iter::once("checkpoint/img").chain(PRIVATE.into_iter().filter(has)).collect::<Vec<_>>();
    let spec = dir.read_launch()?;
    let of = |kept: Leaving| if let Leaving::Saved { manifest, .. } = kept { Some(manifest) } else { None };
    let before = kept(dir).into_iter().filter_map(of).next_back().or(spec.resume);
    let images = base.join("checkpoint/img");
    let (steps, gpus) = (away::saved(&images), gpu::needs(&images).map(Box::new));
    let stored =
        Vault::open(&spec.means.vault)?.store_and(base, &names, before.as_deref(), || sys::tree::remove(&images))?;
    let saved = Leaving::Saved { manifest: stored.manifest, bytes: stored.bytes, at_ms, steps, gpus };
    write_json(&result(dir), &saved, false)
}

/// Takes a checkpoint of a job that runs on. It stands still while its memory and its private files are copied on this machine.
///
/// # Errors
/// Why it cannot be saved, for its user.
pub fn keep(dir: &JobDir, within: Duration) -> io::Result<()> {
    keep_and_log(dir, within, |line| tracing::warn!("{line}"))
}

/// Does what [`keep`] does, and passes to `log` each failure that leaves the checkpoint itself whole.
///
/// # Errors
/// Why it cannot be saved, for its user.
pub fn keep_and_log(dir: &JobDir, within: Duration, log: fn(&str)) -> io::Result<()> {
    keep_in(&Reservation::open(dir)?, dir, within, log).inspect_err(|_| discard(dir))
}

fn keep_in(room: &Reservation<'_>, dir: &JobDir, within: Duration, log: fn(&str)) -> io::Result<()> {
    let spec = dir.read_launch()?;
    let at_ms = Linux.now_ms();
    let copied = dump_into(room, dir, within, true).and_then(|standing| copy_private(dir).map(|()| standing));
    // After an error its supervisor lets it go on.
    let standing = copied?;
    gpu::put_on(dir, Instant::now() + within)?;
    go_on(&Linux, dir, &spec, &Cgroups::detect(&Linux)?)?;
    drop(standing);
    let all = dir.checkpoint().join("all");
    DirBuilder::new().mode(0o700).create(all.join("checkpoint"))?;
    fs::rename(dir.checkpoint().join("img"), all.join("checkpoint/img"))?;
    let stored = store(dir, &all, at_ms);
    in_depot::prune(dir, &spec);
    stored?;
    in_depot::deposit_files(dir, &spec, &all, log);
    sys::tree::remove(&dir.checkpoint())
}

fn copy_private(dir: &JobDir) -> io::Result<()> {
    let all = dir.checkpoint().join("all");
    DirBuilder::new().mode(0o700).create(&all)?;
    let has = |name: &&str| dir.path().join(name).is_dir();
    let names = PRIVATE.into_iter().filter(has).map(|name| dir.path().join(name));
    let copied = Command::new("cp").args(["--archive", "--reflink=auto", "--"]).args(names).arg(&all).output()?;
    let said = String::from_utf8_lossy(&copied.stderr).into_owned();
    if copied.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("its files cannot be copied: {}", said.trim())))
    }
}

/// The checkpoints that were taken of a job while it ran, in its folder.
pub const KEPT: &str = "kept.json";

/// Those in [`KEPT`].
pub fn kept(dir: &JobDir) -> Vec<Leaving> {
    fs::read(dir.path().join(KEPT)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Gives a checkpoint back to the vault. One that cannot be given back goes after a month.
pub fn forget(spec: &LaunchSpec, manifest: &str) {
    let _ = Vault::open(&spec.means.vault).and_then(|vault| vault.forget(manifest, spec.resume_at));
}

/// The lengths of a sealed job's streams in the checkpoint that was fetched.
pub fn stream_lengths(dir: &JobDir) -> Vec<u64> {
    let run = dir.checkpoint().join("from/run");
    STREAMS.iter().map(|name| fs::metadata(run.join(name)).map_or(0, |meta| meta.len())).collect()
}

/// What [`save`] left.
pub fn saved(sys: &dyn Sys, dir: &JobDir) -> Option<Leaving> {
    serde_json::from_slice(&sys.read(&result(dir)).ok()?).ok()
}

/// Takes a job out of the vault. Its private files lie beside the images until the container is prepared.
///
/// # Errors
/// Something of it is missing or damaged.
pub fn fetch(dir: &JobDir) -> io::Result<()> {
    let spec = dir.read_launch()?;
    let Some(manifest) = &spec.resume else { return Ok(()) };
    sys::raw::keep_freed_memory();
    let (folder, inside) = (dir.checkpoint(), dir.checkpoint().join("from"));
    let begun = Instant::now();
    loop {
        sys::tree::remove(&folder)?;
        DirBuilder::new().recursive(true).mode(0o700).create(inside.join("checkpoint"))?;
        match Vault::open(&spec.means.vault)?.fetch(manifest, &inside, spec.resume_at) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut && begun.elapsed() < AWAY => {
                std::thread::sleep(Duration::from_secs(1));
            }
            other => break other?,
        }
    }
    in_depot::prune(dir, &spec);
    fs::rename(inside.join("checkpoint/img"), folder.join("img"))?;
    DirBuilder::new().mode(0o700).create(folder.join("work"))
}

/// Gives the job its private files, before its container is prepared.
///
/// # Errors
/// They cannot be moved.
pub fn furnish(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    let from = dir.checkpoint().join("from");
    for name in PRIVATE.into_iter().filter(|name| *name != "run" && sys.kind(&from.join(name)).is_ok()) {
        let at = dir.path().join(name);
        sys.remove_tree(&at)?;
        sys.rename(&from.join(name), &at)?;
    }
    Ok(())
}

/// Puts what the job sees of the node's own files in the place of what was prepared, and gives the runtime's arguments that let it
/// continue. [`restore`] starts the runtime with them.
///
/// # Errors
/// They cannot be moved.
pub fn put_back(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<Vec<String>> {
    let from = dir.checkpoint().join("from");
    // The folder itself is mounted already. Its `init` is the program with which the job started, whatever this node has.
    let run = dir.run();
    for name in sys
        .list(&from.join("run"))?
        .into_iter()
        .filter(|name| ![RESOLVER_COPY, NOTICE, door::STAY].contains(&name.as_str()))
    {
        sys.remove_tree(&run.join(&name)).or_else(|_| sys.remove_file(&run.join(&name)))?;
        sys.rename(&from.join("run").join(&name), &run.join(&name))?;
    }
    away::arrive(sys, dir, &spec.node_name)?;
    if !away::saved(&dir.images()).is_empty() {
        let begun =
            sys.run(Path::new("/proc/self/exe"), &[ShimMode::Steps.word(), dir.path().to_string_lossy().into_owned()])?;
        if let (false, said) = begun {
            return Err(io::Error::other(said));
        }
    }
    let criu = spec.means.criu.as_ref().ok_or_else(|| io::Error::other("CRIU is not installed on this node"))?;
    criu::provide(sys, dir, criu, &spec.identity)?;
    let mut arguments = vec!["--root".to_owned(), spec.runc_root.to_string_lossy().into_owned(), "restore".to_owned()];
    arguments.extend(images(dir));
    arguments.extend(["--detach", "--tcp-established", "--file-locks", "--bundle"].map(str::to_owned));
    arguments.push(dir.bundle().to_string_lossy().into_owned());
    arguments.extend(["--pid-file".to_owned(), dir.pid_file().to_string_lossy().into_owned()]);
    arguments.push(spec.container_id());
    Ok(arguments)
}

/// Fits a checkpoint to this machine, and becomes the runtime with these arguments. Comes back only if that fails: with
/// [`NOT_HERE`] or [`NOWHERE`], and why.
pub fn restore(dir: &JobDir, arguments: impl Iterator<Item = OsString>) -> (i32, io::Error) {
    let error = match dir.read_launch().and_then(|spec| notes::apply(dir, &spec).map(|()| spec)) {
        Ok(spec) => {
            let (uid, gid) = spec.user();
            let mut runtime = Command::new(&spec.runc);
            runtime.args(arguments).env("CRIU_CONFIG_FILE", notes::inherited(dir));
            runtime.env("GPUN_PIPE_OWNER", format!("{uid} {gid}")).exec()
        }
        Err(error) => error,
    };
    (if error.get_ref().is_some_and(|cause| cause.is::<written::Changed>()) { NOWHERE } else { NOT_HERE }, error)
}

/// Why the job could not go on, as CRIU or the runtime says.
pub fn restore_problem(dir: &JobDir) -> String {
    problem(dir, "restore.log")
}

/// Takes away what a restore that was broken off has mounted in the runtime's folder. Behind it is the root file system that all jobs
/// share: to remove the folder before would remove that.
pub fn unmount_remains(sys: &dyn Sys, spec: &LaunchSpec) {
    let _ = sys.unmount(&spec.runc_root.join(spec.container_id()).join("criu-root"));
}
