//! Checks that a container that the supervisor starts directly is confined exactly like one that runc starts.

use std::fs;
use std::path::Path;

use gpun_node::shimlink::Target;
use gpund::launch::spec::{CpuLimit, LaunchSpec, Limits};
use gpund::sys::Linux;
use gpund::sys::cgroup::Cgroups;
use gpund::sys::device::Device;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::Pid;

use crate::common::{TestNode, UID, mount_only_cgroup_v2, output_of, wait_until};

/// Prints what a job can learn of its confinement, and waits. It omits the numbers that differ between any two
/// containers.
const PROBE_SCRIPT: &str = r#"#!/bin/sh
hostname; id
grep -hE '^(Umask|Uid|Gid|Groups|Cap|NoNew|Seccomp|Cpus_allowed)' /proc/1/status /proc/$$/status
grep ^NS /proc/1/status; grep -E '^Sig(Blk|Ign)' /proc/self/status
cat /proc/1/limits /proc/1/oom_score_adj /proc/self/uid_map /proc/self/gid_map /proc/self/setgroups
# runc 1.1.5 leaves the root a slave of the machine's mount, and later versions do not.
cut -d' ' -f4- /proc/self/mountinfo | sed -E '1s/ master:[0-9]+//; s/master:[0-9]+/slave/; s/ - / /; s/,(nr_)?inodes?[=0-9]*//' | sort
stat -c '%N %A %u:%g %t:%T' /dev/* | grep -v /dev/core
ls /proc/$$/fd
for file in /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/ptmx /dev/fuse character block; do
    (: < $file) 2>&1 && echo $file opens
done
for number in 175 176 246 248 249 250 304 313 320 321 323 425; do
    perl -e 'syscall($ARGV[0] + 0, 0, 0, 0, 0, 0); print "$ARGV[0] $!\n"' $number
done
[ $$ -gt 2000 ] && echo its pids begin late
unshare --map-root-user --pid --fork --mount-proc echo it mounts a new /proc 2>&1
echo seen; exec sleep 1000
"#;

/// The files that hold a limit, in cgroup v1 and v2.
const LIMIT_FILES: [&str; 12] = [
    "cpu.cfs_period_us",
    "cpu.cfs_quota_us",
    "cpu.max",
    "cpu.shares",
    "cpu.weight",
    "cpuset.cpus",
    "devices.list",
    "memory.limit_in_bytes",
    "memory.max",
    "memory.memsw.limit_in_bytes",
    "memory.swap.max",
    "pids.max",
];

/// Runs [`PROBE_SCRIPT`], and returns lines that describe its confinement: its output, which namespaces are its own,
/// and the limits of the cgroups that contain its process 1.
fn observe_confinement(node: &TestNode, spec: &LaunchSpec) -> Vec<String> {
    let _ = fs::remove_file(spec.stdio.stdout.as_path());
    let mut job = node.launch(spec, PROBE_SCRIPT);
    let pid = job.wait_until_running().init_pid;
    let is_known_to_runc = spec.runc_root.join(spec.container_id()).exists();
    assert_eq!(is_known_to_runc, !spec.direct_start, "the job was not started in the requested way");
    wait_until("the script has printed everything", || output_of(spec).ends_with("seen\n"));

    let mut seen: Vec<String> = output_of(spec).lines().map(str::to_owned).collect();
    for kind in ["cgroup", "ipc", "mnt", "net", "pid", "user", "uts"] {
        let of_job = fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap();
        let of_test = fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
        seen.push(format!("own {kind}: {}", of_job != of_test));
    }
    for folder in Cgroups::detect(&Linux).unwrap().folders(&spec.cgroup()) {
        if cgroup_contains(&folder, pid) {
            seen.extend(describe_limits(&folder));
        }
    }

    job.signal(libc::SIGKILL, Target::All);
    job.wait();
    node.assert_clean(spec);
    seen
}

fn cgroup_contains(cgroup: &Path, pid: i32) -> bool {
    let Ok(processes) = fs::read_to_string(cgroup.join("cgroup.procs")) else { return false };
    processes.lines().any(|line| line == pid.to_string())
}

/// Returns a line for each of the [`LIMIT_FILES`] that the cgroup has.
fn describe_limits(cgroup: &Path) -> Vec<String> {
    let mut limits = Vec::new();
    for file in LIMIT_FILES {
        let Ok(text) = fs::read_to_string(cgroup.join(file)) else { continue };
        let mut lines: Vec<&str> = text.lines().collect();
        lines.sort_unstable();
        limits.push(format!("{file}: {}", lines.join(", ")));
    }
    limits
}

/// Returns the `lines` that `others` does not contain.
fn difference(lines: &[String], others: &[String]) -> Vec<String> {
    lines.iter().filter(|line| !others.contains(line)).cloned().collect()
}

/// Starts the same job in both ways, as the test user and as root, and compares what can be observed.
fn assert_same_confinement(limits: &Limits) {
    let node = TestNode::new();
    for uid in [UID, 0] {
        let mut spec = LaunchSpec { limits: limits.clone(), direct_start: true, ..node.spec() };
        spec.identity.uid = uid;
        spec.limits.shared_devices = vec![Device { path: "/dev/fuse".into(), is_block: false, major: 10, minor: 229 }];
        // The script tries to open these devices, which are not among those that a job may use.
        let devices = [("character", SFlag::S_IFCHR, makedev(1, 11)), ("block", SFlag::S_IFBLK, makedev(1, 3))];
        for (name, kind, number) in devices {
            let path = spec.work_dir.as_path().join(name);
            mknod(&path, kind, Mode::from_bits_truncate(0o644), number).unwrap();
        }

        let by_runtime = observe_confinement(&node, &LaunchSpec { direct_start: false, ..spec.clone() });
        let direct = observe_confinement(&node, &spec);
        assert!(
            direct == by_runtime,
            "{uid}: direct {:#?}, runc {:#?}",
            difference(&direct, &by_runtime),
            difference(&by_runtime, &direct)
        );

        // Equal observations would prove nothing if neither job were confined. System call 250 is `keyctl`, 321 `bpf`.
        for expected in [
            "/dev/ptmx opens",
            "character: Operation not permitted",
            "block: Operation not permitted",
            "250 Function not implemented",
            "321 Operation not",
            "/dev/fuse opens",
            "its pids begin late",
        ] {
            assert!(direct.iter().any(|line| line.contains(expected)), "{expected:?} is missing: {direct:#?}");
        }
        assert_eq!(direct.iter().any(|line| line == "it mounts a new /proc"), uid != 0, "{direct:#?}");
    }
}

#[test]
fn the_job_is_confined_as_by_runc() {
    let cpu = Some(CpuLimit { count: 1, quota: true, list: Some("0".into()) });
    assert_same_confinement(&Limits { cpu, memory_mib: Some(100), pids_max: Some(200), ..Limits::default() });
}

#[test]
fn with_cgroup_v2_the_job_is_confined_as_by_runc() {
    mount_only_cgroup_v2();
    assert_same_confinement(&Limits::default());
}

#[test]
fn a_job_does_not_inherit_the_daemons_cpu_affinity() {
    let node = TestNode::new();

    // The supervisor inherits the affinity of this thread, which stands in for the daemon.
    let this_thread = Pid::from_raw(0);
    let before = sched_getaffinity(this_thread).unwrap();
    let allowed: Vec<usize> = (0..CpuSet::count()).filter(|cpu| before.is_set(*cpu).unwrap()).collect();
    let mut one_cpu = CpuSet::new();
    one_cpu.set(allowed[0]).unwrap();
    sched_setaffinity(this_thread, &one_cpu).unwrap();

    for direct_start in [false, true] {
        let spec = LaunchSpec { direct_start, limits: Limits::default(), ..node.spec() };
        assert_eq!(node.launch(&spec, "#!/bin/sh\nnproc\n").wait().code, 0);
        let cpus: usize = output_of(&spec).trim().parse().unwrap();
        assert!(cpus >= allowed.len(), "direct start: {direct_start}; the job has {cpus} of the CPUs {allowed:?}");
    }
}

#[test]
fn what_cannot_start_directly_is_started_by_runc() {
    let node = TestNode::new();
    let spec = LaunchSpec { direct_start: true, ..node.spec() };
    // A direct start fails if the job's cgroup exists already.
    if let Some(folder) = Cgroups::detect(&Linux).unwrap().folder("pids", &spec.cgroup()) {
        fs::create_dir_all(folder).unwrap();
    }

    let job = node.launch(&spec, "#!/bin/sh\necho once\n");
    let log = job.dir.path().join("shim.log");
    assert_eq!((job.wait().code, output_of(&spec).as_str()), (0, "once\n"));
    assert!(fs::read_to_string(log).unwrap().contains("cannot start the job directly"));
    node.assert_clean(&spec);
}
