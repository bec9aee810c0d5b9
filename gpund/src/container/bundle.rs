//! The OCI bundle's `config.json`, pure: the same input gives the same bytes.
//!
//! It is kept small, since the runtime parses it twice and every mount costs about 0.1 ms: what the job itself needs
//! (arguments, environment, streams) goes to `gpun-init` in the task file instead.

use std::path::Path;

use serde_json::{Value, json};

use super::hostroot::Bind;
use crate::launch::spec::{LaunchSpec, Limits};
use crate::sys::device::Device;

/// The file in the bundle with options for CRIU.
pub const CRIU_OPTIONS: &str = "criu.conf";

/// What the configuration needs beyond the launch itself.
#[derive(Debug)]
pub struct Parts<'a> {
    /// The bundle.
    pub folder: &'a Path,
    /// The root file system's folder on the host.
    pub rootfs: &'a Path,
    /// Whether the root itself is read-only.
    pub read_only: bool,
    /// All binds, in order.
    pub binds: &'a [Bind],
    /// What the job may open beside the devices of every container.
    pub devices: &'a [Device],
    /// The host limits memory with swap.
    pub limit_swap: bool,
    /// The host's groups are version 2; there the container sees them under `/sys/fs/cgroup` for one mount, in
    /// version 1 it would take one for each controller.
    pub cgroup_v2: bool,
    /// Out-of-memory score of the container, when the daemon's own must not be inherited.
    pub oom_score_adj: Option<i32>,
}

/// A path or value cannot stand in `config.json`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("the path {0} is not UTF-8, which no OCI runtime can bind; rename it")]
pub struct NotUtf8(pub String);

/// `config.json`.
pub fn config(spec: &LaunchSpec, parts: &Parts<'_>) -> Result<Vec<u8>, NotUtf8> {
    let ((uid, gid), groups) = (spec.user(), &spec.identity.groups);
    // Empty sets: with no_new_privs nothing in the container can ever hold one. Root's own jobs do with files and processes
    // what root expects; mounting, devices, raw sockets and tracing have no place in a batch job.
    let held: &[&str] = if uid == 0 { &ROOT_CAPABILITIES } else { &[] };
    let mut process = json!({
        "user": {"uid": uid, "gid": gid, "additionalGids": groups},
        "args": ["/.gpun/init"],
        // HOME spares the runtime a search through the container's passwd file.
        "env": ["PATH=/usr/bin:/bin", "HOME=/"],
        "cwd": "/",
        "capabilities": {"bounding": held, "effective": held, "permitted": held, "inheritable": [], "ambient": []},
        "noNewPrivileges": true,
    });
    if let Some(score) = parts.oom_score_adj {
        process["oomScoreAdj"] = score.into();
    }
    let mut config = json!({
        "ociVersion": "1.0.2",
        "process": process,
        "root": {"path": text(parts.rootfs)?, "readonly": parts.read_only},
        "hostname": spec.node_name,
        "mounts": mounts(parts)?,
        "annotations": {"org.criu.config": text(&parts.folder.join(CRIU_OPTIONS))?},
        "linux": {
            "cgroupsPath": spec.cgroup(),
            "resources": resources(&spec.limits, parts),
            // No network namespace: a batch job uses the node's network, as in Slurm. For a sealed one the runtime is started in its own.
            "namespaces": [{"type": "pid"}, {"type": "mount"}, {"type": "ipc"}, {"type": "uts"}],
            "maskedPaths": ["/proc/kcore", "/proc/keys", "/proc/timer_list", "/proc/acpi", "/proc/scsi", "/sys/firmware"],
            "readonlyPaths": ["/proc/sys", "/proc/sysrq-trigger", "/proc/irq", "/proc/bus", "/proc/fs"],
        },
    });
    if spec.identity.uid != 0 {
        // Who is not the machine's root can neither read nor write these anyway.
        config["linux"]["maskedPaths"] = json!(["/proc/keys", "/proc/timer_list"]);
        config["linux"]["readonlyPaths"] = json!([]);
        isolate(&mut config, spec);
    }
    config["linux"]["seccomp"] = seccomp(spec.moves.by_itself || spec.moves.nodes > 1);
    Ok(config.to_string().into_bytes())
}

/// The text of [`CRIU_OPTIONS`].
pub(crate) const CRIU_OPTIONS_TEXT: &str = concat!(
    // The runtime makes the new node's control group, with its limits, and starts CRIU in it. CRIU would move the job back to a group
    // of the old node's name, which has no limits.
    "manage-cgroups=ignore\n",
    // Connections are saved by `leave::connections`. Somebody outside who calls while the job is frozen is no obstacle.
    "tcp-close\nskip-in-flight\n",
    // CRIU saves no deleted file of more than 1 MiB by itself, and none that has a second name, as a named semaphore has.
    "ghost-limit 1024G\nlink-remap\n",
);

/// A user namespace in which everybody is who they are outside, unless the job is sealed. It is one more wall; a checkpoint needs it where root is not
/// almighty; and in it the kernel counts the job's processes by themselves. That count is looked at before the work of a fork is
/// done, that of the control group after it: a thousand processes that fork in vain would else keep the kernel's locks busy, and
/// every other process that starts would wait for seconds.
fn isolate(config: &mut Value, spec: &LaunchSpec) {
    let maps = spec.slot().map_or_else(|| [(); 2].map(|()| vec![(0, 0, u32::MAX)]), |slot| slot.maps());
    let extent = |(inside, outside, size)| json!({"containerID": inside, "hostID": outside, "size": size});
    let [users, groups] = maps.map(|map| map.into_iter().map(extent).collect::<Value>());
    if let Some(kinds) = config["linux"]["namespaces"].as_array_mut() {
        kinds.push(json!({"type": "user"}));
    }
    config["linux"]["uidMappings"] = users;
    config["linux"]["gidMappings"] = groups;
    if let Some(max) = spec.limits.pids_max {
        config["process"]["rlimits"] = json!([{"type": "RLIMIT_NPROC", "soft": max, "hard": max}]);
    }
}

fn mounts(parts: &Parts<'_>) -> Result<Vec<Value>, NotUtf8> {
    let mut mounts = vec![
        json!({"destination": "/proc", "type": "proc", "source": "proc", "options": ["nosuid", "noexec", "nodev"]}),
        json!({"destination": "/dev", "type": "tmpfs", "source": "tmpfs",
               "options": ["nosuid", "strictatime", "mode=755", "size=64k"]}),
        json!({"destination": "/dev/pts", "type": "devpts", "source": "devpts",
               "options": ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"]}),
        // As large as the host's: the job's memory limit counts it.
        json!({"destination": "/dev/shm", "type": "tmpfs", "source": "shm",
               "options": ["nosuid", "noexec", "nodev", "mode=1777"]}),
    ];
    // The first bind is `/sys`.
    for bind in parts.binds {
        // systemd shares all mounts, so a bind is a slave of the host's. CRIU cannot restore several slaves of one mount.
        let options = if bind.recursive { ["rbind", "rslave"] } else { ["bind", "private"] };
        let mount = json!({"destination": text(&bind.target)?, "type": "bind", "source": text(&bind.source)?,
                           "options": options});
        // A `/dev` of the node's takes the place of the runtime's, below `pts` and `shm`.
        match mounts.iter_mut().find(|own| own["type"] == "tmpfs" && own["destination"] == mount["destination"]) {
            Some(own) => *own = mount,
            None => mounts.push(mount),
        }
    }
    if parts.cgroup_v2 {
        // Not of type `cgroup`: in a user namespace runc binds it all the same, without telling CRIU, and outside of one a new
        // mount resets the options of the whole machine's.
        mounts.push(json!({"destination": "/sys/fs/cgroup", "type": "bind", "source": "/sys/fs/cgroup",
                           "options": ["bind", "private", "nosuid", "noexec", "nodev", "ro"]}));
    }
    Ok(mounts)
}

/// The least memory limit of a container. runc 1.1.5 itself takes 1.5 to 2 MiB in it before the job starts, and more on
/// machines with many CPUs; this is Slurm's own least limit (`MinRAMSpace`).
const MEMORY_MIN_MIB: u64 = 30;

/// The limit of a container whose job has so many MiB.
pub(crate) fn memory_bytes(mib: u64) -> u64 {
    mib.max(MEMORY_MIN_MIB).saturating_mul(1 << 20)
}

fn device_type(device: &Device) -> &'static str {
    if device.is_block { "b" } else { "c" }
}

fn resources(limits: &Limits, parts: &Parts<'_>) -> Value {
    // The runtime itself allows null, zero, full, random, urandom, tty, ptmx and pts beside what is allowed here.
    let nothing = json!({"allow": false, "access": "rwm"});
    let given = parts.devices.iter().map(|device| {
        json!({"allow": true, "type": device_type(device), "major": device.major, "minor": device.minor, "access": "rw"})
    });
    let mut resources = json!({"devices": std::iter::once(nothing).chain(given).collect::<Vec<_>>()});
    if let Some(mib) = limits.memory_mib {
        let bytes = i64::try_from(memory_bytes(mib)).unwrap_or(i64::MAX);
        resources["memory"] = json!({"limit": bytes});
        if parts.limit_swap {
            // Memory and swap together: no swap beyond the limit.
            resources["memory"]["swap"] = bytes.into();
        }
    }
    if let Some(cpu) = &limits.cpu {
        let count = u64::from(cpu.count.max(1));
        let shares = (count * 1024).min(SHARES_MAX);
        resources["cpu"] = json!({"shares": shares});
        if parts.cgroup_v2 {
            resources["unified"] = json!({"cpu.weight": cpu_weight(shares).to_string()});
        }
        if cpu.quota {
            resources["cpu"]["period"] = 100_000.into();
            resources["cpu"]["quota"] = (count * 100_000).into();
        }
        if let Some(list) = &cpu.list {
            resources["cpu"]["cpus"] = list.as_str().into();
        }
    }
    if let Some(max) = limits.pids_max {
        resources["pids"] = json!({"limit": max});
    }
    resources
}

/// The kernel's upper limit for `cpu.shares`.
const SHARES_MAX: u64 = 262_144;

/// Converts the shares of cgroup v1 to the weight of cgroup v2, in proportion.
///
/// The weight is stated in the configuration because runc 1.3.2 changed to a formula that is not proportional.
fn cpu_weight(shares: u64) -> u64 {
    1 + shares.saturating_sub(2) * 9999 / (SHARES_MAX - 2)
}

/// What a job that root submitted may do beyond its files: those of other users, and becoming one.
const ROOT_CAPABILITIES: [&str; 9] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_NET_BIND_SERVICE",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
];

/// Denied with EPERM: what no capability guards fully and no batch job needs. Keyrings are not kept apart by namespaces;
/// the others are favourite ways into a kernel. CRIU cannot save an io_uring, so a job that may be saved is told that the kernel has
/// none, and its libraries do without.
fn seccomp(is_never_saved: bool) -> Value {
    // A call of an architecture that is not listed kills the process.
    let architectures: &[&str] = match std::env::consts::ARCH {
        "x86_64" => &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
        "aarch64" => &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
        _ => &[],
    };
    let mut filter = json!({
        "defaultAction": "SCMP_ACT_ALLOW",
        "architectures": architectures,
        "syscalls": [{
            "names": ["add_key", "keyctl", "request_key", "bpf", "userfaultfd", "kexec_load", "kexec_file_load",
                      "init_module", "finit_module", "delete_module", "open_by_handle_at"],
            "action": "SCMP_ACT_ERRNO",
        }],
    });
    if let Some(calls) = filter["syscalls"].as_array_mut().filter(|_| !is_never_saved) {
        calls.push(json!({"names": ["io_uring_setup"], "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSYS}));
    }
    filter
}

fn text(path: &Path) -> Result<&str, NotUtf8> {
    path.to_str().ok_or_else(|| NotUtf8(path.display().to_string()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::launch::spec::CpuLimit;

    pub fn made(spec: &LaunchSpec, binds: &[Bind], limit_swap: bool, cgroup_v2: bool) -> Value {
        let rootfs = Path::new("/share/roots/x");
        let parts = Parts { binds, limit_swap, cgroup_v2, ..parts(rootfs) };
        serde_json::from_slice(&config(spec, &parts).unwrap()).unwrap()
    }

    fn parts(rootfs: &Path) -> Parts<'_> {
        Parts {
            folder: Path::new("/bundle"),
            rootfs,
            read_only: true,
            binds: &[],
            devices: &[],
            limit_swap: true,
            cgroup_v2: false,
            oom_score_adj: None,
        }
    }

    #[test]
    fn the_job_is_the_user_without_any_privilege() {
        for uid in [7001, 0] {
            let mut spec = spec();
            spec.identity.uid = uid;
            spec.limits.pids_max = Some(9);
            let config = made(&spec, &[], true, false);
            assert_eq!(config["process"]["user"], json!({"uid": uid, "gid": 7001, "additionalGids": [7001, 7100]}));
            assert_eq!(config["process"]["noNewPrivileges"], true);
            let held = if uid == 0 { json!(ROOT_CAPABILITIES) } else { json!([]) };
            for (set, held) in [("bounding", &held), ("effective", &held), ("permitted", &held)] {
                assert_eq!(&config["process"]["capabilities"][set], held);
            }
            for set in ["inheritable", "ambient"] {
                assert_eq!(config["process"]["capabilities"][set], json!([]));
            }
            assert_eq!(config["linux"]["resources"]["devices"], json!([{"allow": false, "access": "rwm"}]));
            assert_eq!(config["linux"]["cgroupsPath"], "/n1/job_7");
            let kinds: Vec<&Value> =
                config["linux"]["namespaces"].as_array().unwrap().iter().map(|n| &n["type"]).collect();
            let (user, limits) = if uid == 0 { (&[][..], Value::Null) } else { (&["user"][..], json!(9)) };
            assert_eq!(kinds, [&["pid", "mount", "ipc", "uts"], user].concat());
            assert_eq!(config["process"]["rlimits"][0]["hard"], limits, "the kernel counts them before it forks");
            assert_eq!(config["linux"]["readonlyPaths"].as_array().unwrap().is_empty(), uid != 0);
        }
    }

    #[test]
    fn limits_are_what_was_asked_for() {
        let cpu = |count, quota, list: Option<&str>| CpuLimit { count, quota, list: list.map(str::to_owned) };
        let rows = [
            (Limits::default(), true, json!({})),
            (
                Limits {
                    cpu: Some(cpu(2, false, None)),
                    memory_mib: Some(100),
                    pids_max: Some(9),
                    ..Limits::default()
                },
                true,
                json!({"cpu": {"shares": 2048}, "memory": {"limit": 104_857_600, "swap": 104_857_600}, "pids": {"limit": 9}}),
            ),
            (
                Limits { cpu: Some(cpu(3, true, Some("0-2"))), memory_mib: Some(u64::MAX), ..Limits::default() },
                false,
                json!({"cpu": {"shares": 3072, "period": 100_000, "quota": 300_000, "cpus": "0-2"},
                       "memory": {"limit": i64::MAX}}),
            ),
            (Limits { cpu: Some(cpu(0, false, None)), ..Limits::default() }, true, json!({"cpu": {"shares": 1024}})),
            (Limits { memory_mib: Some(1), ..Limits::default() }, false, json!({"memory": {"limit": 31_457_280}})),
            (Limits { memory_mib: Some(31), ..Limits::default() }, false, json!({"memory": {"limit": 32_505_856}})),
            (
                Limits { cpu: Some(cpu(1000, false, None)), ..Limits::default() },
                true,
                json!({"cpu": {"shares": 262_144}}),
            ),
        ];
        for (limits, swap, mut expected) in rows {
            expected["devices"] = json!([{"allow": false, "access": "rwm"}]);
            let parts = Parts { limit_swap: swap, ..parts(Path::new("/")) };
            assert_eq!(resources(&limits, &parts), expected);
        }
    }

    #[test]
    fn a_job_may_open_its_own_devices_and_no_others() {
        let device = |path: &str, is_block, minor| Device { path: path.into(), is_block, major: 10, minor };
        let devices = [device("/dev/fuse", false, 229), device("/dev/x/disk", true, 1)];
        let parts = Parts { devices: &devices, ..parts(Path::new("/")) };
        let config: Value = serde_json::from_slice(&config(&spec(), &parts).unwrap()).unwrap();
        let rules = json!([
            {"allow": false, "access": "rwm"},
            {"allow": true, "type": "c", "major": 10, "minor": 229, "access": "rw"},
            {"allow": true, "type": "b", "major": 10, "minor": 1, "access": "rw"},
        ]);
        assert_eq!(config["linux"]["resources"]["devices"], rules);
    }

    #[test]
    fn binds_follow_the_kernels_own_mounts_in_order() {
        let bind = Bind::plain(Path::new("/s"), Path::new("/t"), true);
        let config = made(&spec(), &[bind], true, false);
        let mounts = config["mounts"].as_array().unwrap();
        assert_eq!(
            mounts.last().unwrap(),
            &json!({"destination": "/t", "type": "bind", "source": "/s", "options": ["bind", "private"]})
        );
        assert_eq!(mounts.len(), 5);
        assert!(made(&spec(), &[], true, true)["mounts"].to_string().contains("/sys/fs/cgroup"));
        use std::os::unix::ffi::OsStrExt;
        let source = Path::new(std::ffi::OsStr::from_bytes(b"/\xff"));
        let odd = Bind::plain(source, Path::new("/t"), false);
        let parts = Parts { binds: &[odd], ..parts(Path::new("/")) };
        assert!(super::config(&spec(), &parts).unwrap_err().to_string().contains("not UTF-8"));
    }
}
