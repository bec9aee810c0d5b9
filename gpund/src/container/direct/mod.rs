//! Starts a bundle without the OCI runtime, in a tenth of its time. The container is the one that runc makes of the same `config.json`,
//! and runc restores it. ADR 0019 has the reasons.

pub(crate) mod config;
mod filters;
pub(super) mod groups;
mod root;

use std::convert::Infallible;
use std::ffi::CString;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::sched::CloneFlags;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::{self, Gid, Pid};

use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Root};
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, Sys, confine};
use config::{Capability, Config, Extent, Rlimit};

/// Whether a launch is tried directly. Images, devices and containers within a job are left to the runtime.
pub fn suits(spec: &LaunchSpec) -> bool {
    let is_plain = matches!(spec.root, Root::Host { .. }) && spec.sealed.is_none() && spec.part.is_none();
    let has_devices = spec.gpus.is_some() || !spec.limits.devices.is_empty();
    // runc refuses higher numbers, and could not restore the job.
    let who = &spec.identity;
    let has_low_ids = [who.uid, who.gid].iter().chain(&who.groups).all(|id| i32::try_from(*id).is_ok());
    spec.direct_start
        && cfg!(target_arch = "x86_64")
        && is_plain
        && !has_devices
        && has_low_ids
        && spec.resume.is_none()
}

/// Whether a container that runs was started directly: the runtime does not know it.
pub fn was_used(spec: &LaunchSpec) -> bool {
    suits(spec) && !spec.runc_root.join(spec.container_id()).exists()
}

/// Reads the configuration of a prepared container.
pub(crate) fn read(dir: &JobDir) -> io::Result<Config> {
    Ok(serde_json::from_slice(&Linux.read(&dir.bundle().join("config.json"))?)?)
}

/// Starts a prepared container as a child of this process, which must have one thread. Returns the pid of its process 1.
///
/// # Errors
/// Nothing of the job has run then, and the runtime can still start it.
pub fn start(dir: &JobDir, cgroups: &Cgroups) -> io::Result<i32> {
    let config = read(dir)?;
    let filter = filters::calls(&config.linux.seccomp).map_err(io::Error::other)?;
    let spaces = config.linux.spaces();
    if !spaces.contains(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS) {
        return Err(io::Error::other("it would change the machine's mounts or name"));
    }
    let folders = groups::make(&Linux, cgroups, &config.linux.cgroups_path, &config.linux.resources)?;
    let (mut ours, mut theirs) = UnixStream::pair()?;
    let Some(pid) = confine::fork_into(spaces)? else {
        drop(ours);
        let Err(error) = become_init(&config, &filter, &mut theirs);
        let _ = write!(theirs, "{error}");
        confine::exit()
    };
    drop(theirs);
    let started = admit(pid, &config, &folders).and_then(|()| {
        ours.write_all(b"!")?;
        // Its end is closed by exec.
        let mut said = String::new();
        ours.read_to_string(&mut said)?;
        if said.is_empty() { Ok(pid) } else { Err(io::Error::other(said)) }
    });
    if started.is_err() {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL).and_then(|()| waitpid(Pid::from_raw(pid), None));
    }
    started
}

/// Does for the waiting child what only a process outside of its namespaces can.
fn admit(pid: i32, config: &Config, groups: &[PathBuf]) -> io::Result<()> {
    let write = |path: PathBuf, text: String| Linux.write(&path, text.as_bytes()).map_err(about(&path));
    let process = PathBuf::from(format!("/proc/{pid}"));
    groups.iter().try_for_each(|group| write(group.join("cgroup.procs"), pid.to_string()))?;
    for (file, map) in [("uid_map", &config.linux.uid_mappings), ("gid_map", &config.linux.gid_mappings)] {
        let line = |Extent { inside, outside, size }: &Extent| format!("{inside} {outside} {size}\n");
        if !map.is_empty() {
            write(process.join(file), map.iter().map(line).collect())?;
        }
    }
    if let Some(score) = config.process.oom_score_adj {
        write(process.join("oom_score_adj"), score.to_string())?;
    }
    let mut limits = config.process.rlimits.iter();
    limits.try_for_each(|Rlimit::Processes { soft, hard }| confine::limit_processes(pid, *soft, *hard))
}

/// In the child. Comes back only if the program cannot be executed.
fn become_init(config: &Config, filter: &[libc::sock_filter], parent: &mut UnixStream) -> io::Result<Infallible> {
    // If the supervisor dies first, this ends too. It holds the supervisor's lock until it can be found in the job's groups.
    parent.read_exact(&mut [0])?;
    unistd::dup2_stdin(std::fs::File::open("/dev/null")?)?;
    unistd::dup2_stdout(io::stderr())?;
    confine::leave_parent()?;
    root::enter(config)?;
    unistd::sethostname(&config.hostname)?;
    let process = &config.process;
    unistd::chdir(&process.cwd)?;
    let (user, sets) = (&process.user, &process.capabilities);
    confine::bound_capabilities(Capability::bits(&sets.bounding))?;
    unistd::setgroups(&user.additional_gids.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    unistd::setgid(user.gid.into())?;
    unistd::setuid(user.uid.into())?;
    confine::keep_capabilities(Capability::bits(&sets.effective), Capability::bits(&sets.permitted))?;
    if process.no_new_privileges {
        nix::sys::prctl::set_no_new_privs()?;
    }
    confine::filter_calls(filter)?;
    let texts = |list: &[String]| list.iter().map(|text| CString::new(text.as_str())).collect::<Result<Vec<_>, _>>();
    let (args, env) = (texts(&process.args)?, texts(&process.env)?);
    Ok(unistd::execve(args.first().ok_or(io::ErrorKind::InvalidInput)?, &args, &env)?)
}

/// Adds a path to an error.
fn about(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::container::bundle::tests::made;
    use crate::container::tests::spec;

    pub fn config(spec: &LaunchSpec) -> Config {
        serde_json::from_value(made(spec, &[], true, true)).unwrap()
    }

    #[test]
    fn a_configuration_that_asks_for_more_is_left_to_the_runtime() {
        let rows: [(&str, &str, Value); 8] = [
            ("", "hooks", json!({})),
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
