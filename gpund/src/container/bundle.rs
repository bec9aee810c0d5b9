//! Generates the OCI bundle's `config.json`. [`config`] does no I/O: the same input results in the same bytes.
//!
//! The file is kept small, because the runtime parses it twice and each mount costs about 0.1 ms. The job's arguments,
//! environment and streams reach `gpun-init` through the task file instead.

use std::path::Path;

use serde_json::{Value, json};

use super::hostroot::Bind;
use super::pids;
use crate::launch::spec::{LaunchSpec, Limits};
use crate::sys::Sys;
use crate::sys::cgroup::Cgroups;
use crate::sys::device::Device;
use crate::sys::slot::Extent;

/// The name of the file in the bundle that holds CRIU's options.
pub(crate) const CRIU_OPTIONS: &str = "criu.conf";

/// The content of [`CRIU_OPTIONS`].
pub(crate) const CRIU_OPTIONS_TEXT: &str = concat!(
    // The runtime makes the new node's control group, with its limits, and starts CRIU in it. CRIU would move the job
    // back to a group with the old node's name, which has no limits.
    "manage-cgroups=ignore\n",
    // The `checkpoint` module saves connections itself. A peer that connects while the job is frozen is no obstacle.
    "tcp-close\nskip-in-flight\n",
    // By default CRIU refuses a deleted file of more than 1 MiB, and one that has a second name, like a named
    // semaphore.
    "ghost-limit 1024G\nlink-remap\n",
);

/// The folders at which a container may see the machine's cgroups: the first with v2, and both with v1.
pub(crate) const CGROUP_FOLDERS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/devices"];

/// The paths that are masked for a sealed job. containerd masks the same.
pub(crate) const MASKED_FOR_GUESTS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// The paths that earlier versions have masked for every job but root's.
pub(crate) const MASKED_FOR_USERS: [&str; 2] = ["/proc/keys", "/proc/timer_list"];

/// The inputs of the configuration besides the launch itself.
#[derive(Debug)]
pub struct BundleParts<'a> {
    /// The bundle's folder.
    pub folder: &'a Path,
    /// The root file system's folder on the host.
    pub rootfs: &'a Path,
    /// Whether the root file system itself is read-only.
    pub read_only: bool,
    /// All binds, in the order in which they are mounted.
    pub binds: &'a [Bind],
    /// The devices that the job may open besides those of every container.
    pub devices: &'a [Device],
    /// Whether the host can limit memory and swap together.
    pub limit_swap: bool,
    /// Whether the host has cgroup v2. Only then does the container see all of `/sys/fs/cgroup`, because v1 would cost
    /// a mount for each controller.
    pub cgroup_v2: bool,
    /// The container's out-of-memory score. With `None` it inherits the daemon's.
    pub oom_score_adj: Option<i32>,
}

/// A path cannot be written to `config.json`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("the path {0} is not UTF-8, which no OCI runtime can bind; rename it")]
pub struct NotUtf8(pub String);

/// Returns the content of `config.json`.
pub fn config(spec: &LaunchSpec, parts: &BundleParts<'_>) -> Result<Vec<u8>, NotUtf8> {
    Ok(config_value(spec, parts)?.to_string().into_bytes())
}

pub(super) fn config_value(spec: &LaunchSpec, parts: &BundleParts<'_>) -> Result<Value, NotUtf8> {
    let mut config = json!({
        "ociVersion": "1.0.2",
        "process": process(spec, parts),
        "root": {"path": to_utf8(parts.rootfs)?, "readonly": parts.read_only},
        "hostname": spec.node_name,
        "mounts": mounts(spec, parts)?,
        "hooks": pids::hooks(spec),
        "annotations": {"org.criu.config": to_utf8(&parts.folder.join(CRIU_OPTIONS))?},
        "linux": {
            "cgroupsPath": spec.cgroup(),
            "resources": resources(&spec.limits, parts),
            // There is no network namespace: a batch job uses the node's network, as in Slurm. For a sealed job, the
            // runtime itself is started in the job's network.
            "namespaces": [{"type": "pid"}, {"type": "mount"}, {"type": "ipc"}, {"type": "uts"}],
            "maskedPaths": ["/proc/kcore", "/proc/keys", "/proc/timer_list", "/proc/acpi", "/proc/scsi", "/sys/firmware"],
            "readonlyPaths": ["/proc/sys", "/proc/sysrq-trigger", "/proc/irq", "/proc/bus", "/proc/fs"],
        },
    });
    if spec.identity.uid != 0 {
        // Only the machine's root could write to these paths anyway.
        config["linux"]["readonlyPaths"] = json!([]);
        config["linux"]["maskedPaths"] = json!(masked_for_user(spec));
        add_user_namespace(&mut config, spec);
    }
    config["linux"]["seccomp"] = seccomp(spec);
    Ok(config)
}

/// Returns true if the job is made so that Apptainer, Podman and their like work in it. Root's job is not: it has no
/// user namespace, so parts of its `/proc` have to stay covered.
fn may_start_containers(spec: &LaunchSpec) -> bool {
    spec.sealed.is_none() && spec.identity.uid != 0
}

/// Returns the files that are hidden from a job that is not root's. The kernel mounts no further `/proc` in a container
/// that has any.
///
/// A plain job's restore hides nothing, but the checkpoint of an earlier version brings these covers along. They must be named for
/// the job to be saved again.
fn masked_for_user(spec: &LaunchSpec) -> &'static [&'static str] {
    match (&spec.sealed, &spec.resume) {
        (Some(_), _) => &MASKED_FOR_GUESTS,
        (None, Some(_)) => &MASKED_FOR_USERS,
        (None, None) => &[],
    }
}

/// Returns the read-only binds without which Podman starts no container on a machine with cgroup v1. crun checks the
/// type of the first folder, and runc looks for the second.
pub(super) fn cgroup_v1_binds(sys: &dyn Sys, spec: &LaunchSpec, cgroups: &Cgroups) -> Vec<Bind> {
    let folders = CGROUP_FOLDERS.map(Path::new);
    if cgroups.is_v2() || !may_start_containers(spec) || folders.iter().any(|folder| sys.kind(folder).is_err()) {
        return Vec::new();
    }
    folders.map(|folder| Bind::plain(folder, folder, true)).into()
}

fn process(spec: &LaunchSpec, parts: &BundleParts<'_>) -> Value {
    let (uid, gid) = spec.user();
    // With empty sets and `no_new_privs`, nothing in the container can ever gain a capability.
    let held: &[&str] = if uid == 0 { &ROOT_CAPABILITIES } else { &[] };
    let mut process = json!({
        "user": {"uid": uid, "gid": gid, "additionalGids": spec.identity.groups},
        "args": ["/.gpun/init"],
        // HOME saves the runtime a search through the container's passwd file.
        "env": ["PATH=/usr/bin:/bin", "HOME=/"],
        "cwd": "/",
        "capabilities": {"bounding": held, "effective": held, "permitted": held, "inheritable": [], "ambient": []},
        "noNewPrivileges": true,
    });
    if let Some(score) = parts.oom_score_adj {
        process["oomScoreAdj"] = score.into();
    }
    process
}

/// Adds a user namespace. It maps every id to itself, unless the job is sealed.
///
/// The namespace is one more barrier, and a checkpoint needs it on machines where root's rights are restricted. It also
/// makes the kernel count the job's processes separately for `RLIMIT_NPROC`. That limit is checked before the work of a
/// fork, and the control group's only afterwards. Without it, a thousand processes that fork in vain would keep the
/// kernel's locks busy, and every other process would need seconds to start.
fn add_user_namespace(config: &mut Value, spec: &LaunchSpec) {
    const SAME_IDS: Extent = (0, 0, u32::MAX);
    let [users, groups] = match spec.slot() {
        Some(slot) => slot.maps(),
        None => [vec![SAME_IDS], vec![SAME_IDS]],
    };
    if let Some(namespaces) = config["linux"]["namespaces"].as_array_mut() {
        namespaces.push(json!({"type": "user"}));
    }
    config["linux"]["uidMappings"] = id_mappings(&users);
    config["linux"]["gidMappings"] = id_mappings(&groups);
    if let Some(max) = spec.limits.pids_max {
        config["process"]["rlimits"] = json!([{"type": "RLIMIT_NPROC", "soft": max, "hard": max}]);
    }
}

fn id_mappings(map: &[Extent]) -> Value {
    map.iter().map(|(inside, outside, size)| json!({"containerID": inside, "hostID": outside, "size": size})).collect()
}

fn mounts(spec: &LaunchSpec, parts: &BundleParts<'_>) -> Result<Vec<Value>, NotUtf8> {
    let shm_options: &[&str] = if spec.sealed.is_some() {
        &["nosuid", "noexec", "nodev", "mode=1777"]
    } else {
        &["nosuid", "nodev", "mode=1777"]
    };
    let mut mounts = vec![
        json!({"destination": "/proc", "type": "proc", "source": "proc", "options": ["nosuid", "noexec", "nodev"]}),
        json!({"destination": "/dev", "type": "tmpfs", "source": "tmpfs",
               "options": ["nosuid", "strictatime", "mode=755", "size=64k"]}),
        json!({"destination": "/dev/pts", "type": "devpts", "source": "devpts",
               "options": ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"]}),
        // `/dev/shm` has no size limit of its own, because the job's memory limit counts it.
        json!({"destination": "/dev/shm", "type": "tmpfs", "source": "shm", "options": shm_options}),
    ];
    // `/sys` is not listed above, because it is the first bind.
    for bind in parts.binds {
        // systemd shares all mounts, so a bind is a slave of the host's. CRIU cannot restore several slaves of one
        // mount.
        let options = if bind.recursive { ["rbind", "rslave"] } else { ["bind", "private"] };
        let mount = json!({"destination": to_utf8(&bind.target)?, "type": "bind", "source": to_utf8(&bind.source)?,
                           "options": options});
        // A bind of `/dev` replaces the tmpfs at its position, so that `pts` and `shm` are still mounted on top of it.
        match mounts.iter_mut().find(|old| old["type"] == "tmpfs" && old["destination"] == mount["destination"]) {
            Some(tmpfs) => *tmpfs = mount,
            None => mounts.push(mount),
        }
    }
    if parts.cgroup_v2 {
        // The type `cgroup` does not work. In a user namespace runc binds the folder anyway, without telling CRIU.
        // Outside of one, a new mount resets the options of the whole machine's hierarchy.
        mounts.push(json!({"destination": "/sys/fs/cgroup", "type": "bind", "source": "/sys/fs/cgroup",
                           "options": ["bind", "private", "nosuid", "noexec", "nodev", "ro"]}));
    }
    Ok(mounts)
}

/// The lowest memory limit of a container, which is also Slurm's (`MinRAMSpace`). runc 1.1.5 itself uses 1.5 to 2 MiB
/// of the limit before the job starts, and more on machines with many CPUs.
const MEMORY_MIN_MIB: u64 = 30;

/// Returns the container's memory limit in bytes, for a job that has `mib` MiB.
pub(crate) fn memory_bytes(mib: u64) -> u64 {
    mib.max(MEMORY_MIN_MIB).saturating_mul(1 << 20)
}

fn device_type(device: &Device) -> &'static str {
    if device.is_block { "b" } else { "c" }
}

fn resources(limits: &Limits, parts: &BundleParts<'_>) -> Value {
    // The runtime also allows null, zero, full, random, urandom, tty, ptmx and pts.
    let mut device_rules = vec![json!({"allow": false, "access": "rwm"})];
    for device in parts.devices {
        device_rules.push(json!({"allow": true, "type": device_type(device), "major": device.major,
                                 "minor": device.minor, "access": "rw"}));
    }
    let mut resources = json!({"devices": device_rules});
    if let Some(mib) = limits.memory_mib {
        let bytes = i64::try_from(memory_bytes(mib)).unwrap_or(i64::MAX);
        resources["memory"] = json!({"limit": bytes});
        if parts.limit_swap {
            // The value limits memory and swap together, so swapping gains the job nothing.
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

/// The capabilities of root's jobs: they may handle other users' files and processes, and become another user.
/// Mounting, devices, raw sockets and tracing have no place in a batch job.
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

/// Returns a filter that denies calls that no capability guards fully and no batch job needs. Namespaces do not
/// separate keyrings, and the other calls are favourite ways to attack a kernel. A sealed job also gets the filter of
/// [`super::allowed_calls`].
fn seccomp(spec: &LaunchSpec) -> Value {
    const ARCH_REQ_XCOMP_PERM: u32 = 0x1023;
    // A call of an architecture that is not listed kills the process.
    let architectures: &[&str] = match std::env::consts::ARCH {
        "x86_64" => &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
        "aarch64" => &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
        _ => &[],
    };
    let forbidden = [
        "bpf",
        "userfaultfd",
        "kexec_load",
        "kexec_file_load",
        "init_module",
        "finit_module",
        "delete_module",
        "open_by_handle_at",
    ];
    // A container runtime in the job does without a keyring only if the kernel seems to have none.
    let mut absent = vec!["add_key", "keyctl", "request_key"];
    // CRIU cannot save an io_uring. A job that may be saved is told that the kernel has none, so its libraries do
    // without.
    let is_never_saved = spec.moves.by_itself || spec.moves.nodes > 1;
    if !is_never_saved {
        absent.push("io_uring_setup");
    }
    let mut calls = vec![
        json!({"names": forbidden, "action": "SCMP_ACT_ERRNO"}),
        json!({"names": absent, "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSYS}),
    ];
    // Nor can it save a socket of Multipath TCP, which Go's servers use if the kernel has it.
    if !is_never_saved {
        let is_multipath = json!({"index": 2, "value": libc::IPPROTO_MPTCP, "op": "SCMP_CMP_EQ"});
        let errno = libc::EPROTONOSUPPORT;
        calls.push(json!({"names": ["socket"], "action": "SCMP_ACT_ERRNO", "errnoRet": errno, "args": [is_multipath]}));
    }
    // It saves neither the registers of AMX nor the permission to use them. Libraries that are refused it use AVX-512.
    if !is_never_saved && cfg!(target_arch = "x86_64") {
        let asks_for_amx = json!({"index": 0, "value": ARCH_REQ_XCOMP_PERM, "op": "SCMP_CMP_EQ"});
        let errno = libc::EINVAL;
        calls.push(
            json!({"names": ["arch_prctl"], "action": "SCMP_ACT_ERRNO", "errnoRet": errno, "args": [asks_for_amx]}),
        );
    }
    json!({"defaultAction": "SCMP_ACT_ALLOW", "architectures": architectures, "syscalls": calls})
}

fn to_utf8(path: &Path) -> Result<&str, NotUtf8> {
    path.to_str().ok_or_else(|| NotUtf8(path.display().to_string()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::launch::spec::{CpuLimit, Sealed};
    use crate::sys::record::RecordingSys;
    use crate::sys::slot::Slot;

    /// Returns the launch of a sealed job.
    pub(crate) fn sealed_spec() -> LaunchSpec {
        let slot = Slot { first: 1 << 30, uid: 7001, gid: 7001 };
        let sealed = Sealed {
            slot,
            stage: "/stage".into(),
            gpun: "/gpun".into(),
            offers: Vec::new(),
            project: Default::default(),
        };
        LaunchSpec { sealed: Some(sealed), ..spec() }
    }

    pub(crate) fn made(spec: &LaunchSpec, binds: &[Bind], limit_swap: bool, cgroup_v2: bool) -> Value {
        let rootfs = Path::new("/share/roots/x");
        let parts = BundleParts { binds, limit_swap, cgroup_v2, ..parts(rootfs) };
        serde_json::from_slice(&config(spec, &parts).unwrap()).unwrap()
    }

    fn parts(rootfs: &Path) -> BundleParts<'_> {
        BundleParts {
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
    fn a_users_plain_job_may_start_containers_and_a_sealed_one_keeps_every_restriction() {
        let sys = RecordingSys::with(&[("/sys/fs/cgroup/devices/tasks", "")]);
        let v1 = Cgroups::parse("30 25 0:26 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n");
        let v2 = Cgroups::parse(crate::container::tests::MOUNTS);
        let restored = LaunchSpec { resume: Some(String::new()), ..spec() };
        let mut of_root = spec();
        of_root.identity.uid = 0;
        // The launch → the number of masked paths and of binds for cgroup v1, and whether `/dev/shm` runs no programs.
        let rows =
            [(spec(), 0, 2, false), (restored, 2, 2, false), (of_root, 6, 0, false), (sealed_spec(), 12, 0, true)];
        for (spec, masked, cgroup_binds, is_strict) in rows {
            let config = made(&spec, &[], true, false);
            assert_eq!(config["linux"]["maskedPaths"].as_array().unwrap().len(), masked);
            let binds = cgroup_v1_binds(&sys, &spec, &v1);
            assert_eq!(binds.iter().filter(|bind| bind.read_only).count(), cgroup_binds);
            assert!(cgroup_v1_binds(&sys, &spec, &v2).is_empty());
            let calls = &config["linux"]["seccomp"]["syscalls"];
            assert!(calls[1]["names"].as_array().unwrap().contains(&json!("keyctl")), "{calls}");
            assert_eq!(super::super::allowed_calls::filter(&spec).is_some(), is_strict);
            assert_eq!(config["mounts"][3]["options"].as_array().unwrap().contains(&json!("noexec")), is_strict);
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
            let parts = BundleParts { limit_swap: swap, ..parts(Path::new("/")) };
            assert_eq!(resources(&limits, &parts), expected);
        }
    }

    #[test]
    fn a_job_may_open_its_own_devices_and_no_others() {
        let device = |path: &str, is_block, minor| Device { path: path.into(), is_block, major: 10, minor };
        let devices = [device("/dev/fuse", false, 229), device("/dev/x/disk", true, 1)];
        let parts = BundleParts { devices: &devices, ..parts(Path::new("/")) };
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
        let parts = BundleParts { binds: &[odd], ..parts(Path::new("/")) };
        assert!(super::config(&spec(), &parts).unwrap_err().to_string().contains("not UTF-8"));
    }
}
