//! The direct start: the supervisor creates a container from its `config.json` without the OCI runtime.
//!
//! A site turns it on with `direct_start = true`, because it takes a tenth of runc's time. The container is the one
//! that runc makes of the same file, and runc restores its checkpoints.
//!
//! This is a second runtime that runs as root, so it must not grow. It refuses every field or value that it does not
//! implement, and runc then starts the job. ADR 0019 describes it, and ADR 0023 says why it is not the default.

pub(crate) mod config;
mod filters;
pub(super) mod groups;
mod root;

use std::convert::Infallible;
use std::ffi::{CString, NulError};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use nix::sched::CloneFlags;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::{self, Gid, Pid};

use super::pids;
use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Root};
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, Sys, confine};
use config::{Capability, Config, Extent, Process, Rlimit};

/// Returns whether the supervisor tries a direct start for this launch. Images, the devices of generic resources,
/// restores and steps' own containers are left to the runtime.
pub(crate) fn suits(spec: &LaunchSpec) -> bool {
    let is_plain = matches!(spec.root, Root::Host { .. }) && spec.sealed.is_none() && spec.part.is_none();
    let has_devices = spec.gpus.is_some() || !spec.limits.devices.is_empty();
    // runc refuses higher numbers, and could not restore the job.
    let identity = &spec.identity;
    let has_low_ids = [identity.uid, identity.gid].iter().chain(&identity.groups).all(|id| i32::try_from(*id).is_ok());
    spec.direct_start
        && cfg!(target_arch = "x86_64")
        && is_plain
        && !has_devices
        && has_low_ids
        && spec.resume.is_none()
}

/// Returns whether a running container was started directly, in which case the runtime has no record of it.
pub(crate) fn was_used(spec: &LaunchSpec) -> bool {
    suits(spec) && !spec.runc_root.join(spec.container_id()).exists()
}

/// Reads the configuration of a prepared container.
pub(crate) fn read(dir: &JobDir) -> io::Result<Config> {
    Ok(serde_json::from_slice(&Linux.read(&dir.bundle().join("config.json"))?)?)
}

/// Starts a prepared container as a child of this process, which must have one thread. Returns the pid of its
/// process 1.
///
/// # Errors
/// After an error nothing of the job has run, so the caller can still have the runtime start it.
pub(crate) fn start(dir: &JobDir, cgroups: &Cgroups) -> io::Result<i32> {
    let config = read(dir)?;
    let filter = filters::seccomp_program(&config.linux.seccomp).map_err(io::Error::other)?;
    let namespaces = config.linux.spaces();
    // Without these, the child would change the mounts and the host name of its parent.
    if !namespaces.contains(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS) {
        return Err(io::Error::other("the container has no mount or UTS namespace of its own"));
    }
    let cgroup_folders = groups::create(&Linux, cgroups, &config.linux.cgroups_path, &config.linux.resources)?;
    let (mut to_child, mut to_parent) = UnixStream::pair()?;
    let Some(pid) = confine::fork_into(namespaces)? else {
        drop(to_child);
        let Err(error) = become_init(&config, &filter, &mut to_parent);
        #[expect(clippy::let_underscore_must_use, reason = "a forked child must not take the log's locks")]
        let _ = write!(to_parent, "{error}");
        confine::exit()
    };
    drop(to_parent);
    let started = configure_child(pid, &config, &cgroup_folders).and_then(|()| release_child(&mut to_child));
    if let Err(error) = started {
        let child = Pid::from_raw(pid);
        if kill(child, Signal::SIGKILL).is_ok() {
            waitpid(child, None).log_err();
        }
        return Err(error);
    }
    Ok(pid)
}

/// Sets up the parts of the waiting child that only a process outside its namespaces can set: its cgroups, its id
/// maps and its limits.
fn configure_child(pid: i32, config: &Config, cgroup_folders: &[PathBuf]) -> io::Result<()> {
    for folder in cgroup_folders {
        write_text(&folder.join("cgroup.procs"), &pid.to_string())?;
    }
    let process = PathBuf::from(format!("/proc/{pid}"));
    write_id_map(&process.join("uid_map"), &config.linux.uid_mappings)?;
    write_id_map(&process.join("gid_map"), &config.linux.gid_mappings)?;
    if let Some(score) = config.process.oom_score_adj {
        write_text(&process.join("oom_score_adj"), &score.to_string())?;
    }
    for Rlimit::Processes { soft, hard } in &config.process.rlimits {
        confine::limit_processes(pid, *soft, *hard)?;
    }
    Ok(())
}

fn write_id_map(path: &Path, extents: &[Extent]) -> io::Result<()> {
    if extents.is_empty() {
        return Ok(());
    }
    let mut text = String::new();
    for Extent { inside, outside, size } in extents {
        text += &format!("{inside} {outside} {size}\n");
    }
    write_text(path, &text)
}

fn write_text(path: &Path, text: &str) -> io::Result<()> {
    Linux.write(path, text.as_bytes()).map_err(with_path(path))
}

/// Lets the waiting child continue, and waits until it has executed its program or has reported an error.
fn release_child(child: &mut UnixStream) -> io::Result<()> {
    child.write_all(b"!")?;
    // A successful `exec` closes the child's end without a message.
    let mut message = String::new();
    child.read_to_string(&mut message)?;
    if message.is_empty() { Ok(()) } else { Err(io::Error::other(message)) }
}

/// Turns the child into the container's process 1. Returns only if that fails.
fn become_init(config: &Config, filter: &[libc::sock_filter], parent: &mut UnixStream) -> io::Result<Infallible> {
    // If the supervisor dies before it releases the child, this read fails and the child exits. The child holds the
    // supervisor's lock until it can be found in the job's cgroups.
    parent.read_exact(&mut [0])?;
    unistd::dup2_stdin(std::fs::File::open("/dev/null")?)?;
    unistd::dup2_stdout(io::stderr())?;
    confine::leave_parent()?;
    if let Some(last_pid) = config.last_pid {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "this takes the place of the configuration's hook, which ignores a failure too"
        )]
        let _ = write_text(Path::new(pids::COUNTER_FILE), &last_pid.to_string());
    }
    root::enter(config)?;
    unistd::sethostname(&config.hostname)?;

    let process = &config.process;
    unistd::chdir(&process.cwd)?;
    drop_privileges(process)?;
    // Without capabilities, the kernel accepts a filter only after `no_new_privs` is set.
    confine::filter_calls(filter)?;

    let args = c_strings(&process.args)?;
    let env = c_strings(&process.env)?;
    let program = args.first().ok_or(io::ErrorKind::InvalidInput)?;
    unistd::execve(program, &args, &env).map_err(Into::into)
}

/// Takes on the job's identity and capabilities.
fn drop_privileges(process: &Process) -> io::Result<()> {
    let capabilities = &process.capabilities;
    // The order matters: the bounding set and the groups can be changed only before `setuid` drops root's rights.
    confine::bound_capabilities(Capability::bits(&capabilities.bounding))?;
    let groups: Vec<Gid> = process.user.additional_gids.iter().copied().map(Gid::from_raw).collect();
    unistd::setgroups(&groups)?;
    unistd::setgid(process.user.gid.into())?;
    unistd::setuid(process.user.uid.into())?;
    confine::keep_capabilities(Capability::bits(&capabilities.effective), Capability::bits(&capabilities.permitted))?;
    if process.no_new_privileges {
        nix::sys::prctl::set_no_new_privs()?;
    }
    Ok(())
}

fn c_strings(texts: &[String]) -> Result<Vec<CString>, NulError> {
    texts.iter().map(|text| CString::new(text.as_str())).collect()
}

/// Returns a function that adds `path` to an error's message.
fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::container::bundle::tests::made;
    use crate::container::tests::spec;

    pub(super) fn config(spec: &LaunchSpec) -> Config {
        serde_json::from_value(made(spec, &[], true, true)).unwrap()
    }

    #[test]
    fn a_configuration_that_asks_for_more_is_left_to_the_runtime() {
        let rows: [(&str, &str, Value); 12] = [
            ("/linux/resources", "unified", json!({"io.weight": "1"})),
            ("", "hooks", json!({})),
            ("/hooks", "poststop", json!([])),
            ("/linux/resources", "devices", json!([])),
            (
                "/linux/resources",
                "devices",
                json!([{"allow": false, "access": "rwm"}, {"allow": true, "access": "rw"}]),
            ),
            ("/process", "apparmorProfile", json!("x")),
            ("/process/capabilities", "ambient", json!(["CAP_KILL"])),
            ("/linux/namespaces/0", "path", json!("/proc/1/ns/pid")),
            ("/linux/namespaces/0", "type", json!("network")),
            ("/linux/resources/devices/0", "allow", json!(true)),
            ("/linux/seccomp", "defaultAction", json!("SCMP_ACT_ERRNO")),
            ("/linux/seccomp/syscalls/0", "args", json!([])),
        ];
        for uid in [0, 7001] {
            let mut spec = spec();
            spec.identity.uid = uid;
            assert_eq!(config(&spec).linux.spaces().contains(CloneFlags::CLONE_NEWUSER), uid != 0);
            for (at, name, value) in &rows {
                let mut more = made(&spec, &[], true, true);
                more.pointer_mut(at).unwrap()[name] = value.clone();
                assert!(serde_json::from_value::<Config>(more).is_err(), "{at}/{name}");
            }
        }
    }
}
