//! A container that is started directly is the one that runc makes.

use std::fs;

use gpun_node::shimlink::Target;
use gpund::launch::spec::{CpuLimit, LaunchSpec, Limits};
use gpund::sys::Linux;
use gpund::sys::cgroup::Cgroups;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::Pid;

use crate::common::{Node, UID, out, until};

/// Prints what a job can learn of its confinement, without the numbers that differ between any two containers, and waits.
const LOOKS: &str = r#"#!/bin/sh
hostname; id
grep -hE '^(Umask|Uid|Gid|Groups|Cap|NoNew|Seccomp|Cpus_allowed)' /proc/1/status /proc/$$/status
grep ^NS /proc/1/status; grep -E '^Sig(Blk|Ign)' /proc/self/status
cat /proc/1/limits /proc/1/oom_score_adj /proc/self/uid_map /proc/self/gid_map /proc/self/setgroups
# runc 1.1.5 leaves the root a slave of the machine's mount, and later versions do not.
cut -d' ' -f4- /proc/self/mountinfo | sed -E '1s/ master:[0-9]+//; s/master:[0-9]+/slave/; s/ - / /; s/,(nr_)?inodes?[=0-9]*//' | sort
stat -c '%N %A %u:%g %t:%T' /dev/* | grep -v /dev/core
ls /proc/$$/fd
for file in /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/ptmx character block; do
    (: < $file) 2>&1 && echo $file opens
done
for number in 175 176 246 248 249 250 304 313 320 321 323 425; do
    perl -e 'syscall($ARGV[0] + 0, 0, 0, 0, 0, 0); print "$ARGV[0] $!\n"' $number
done
echo seen; exec sleep 1000
"#;

/// The files of both versions that hold a limit.
const LIMITS: [&str; 12] = [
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

/// Returns the job's output, its own namespaces, and the limits of the cgroups that contain its process 1.
fn confinement(node: &Node, spec: &LaunchSpec) -> Vec<String> {
    let _ = fs::remove_file(spec.stdio.stdout.as_path());
    let mut job = node.launch(spec, LOOKS);
    let pid = job.until_running().init_pid;
    assert_eq!(spec.runc_root.join(spec.container_id()).exists(), !spec.direct_start, "who has started it");
    until("it has looked", || out(spec).ends_with("seen\n"));
    let mut seen: Vec<String> = out(spec).lines().map(str::to_owned).collect();
    for kind in ["cgroup", "ipc", "mnt", "net", "pid", "user", "uts"] {
        let of = |process: &str| fs::read_link(format!("/proc/{process}/ns/{kind}")).unwrap();
        seen.push(format!("own {kind}: {}", of(&pid.to_string()) != of("self")));
    }
    let has_it = |folder: &std::path::PathBuf| {
        fs::read_to_string(folder.join("cgroup.procs")).is_ok_and(|all| all.lines().any(|one| one == pid.to_string()))
    };
    for folder in Cgroups::detect(&Linux).unwrap().folders(&spec.cgroup()).into_iter().filter(has_it) {
        for (file, text) in LIMITS.iter().filter_map(|file| Some((file, fs::read_to_string(folder.join(file)).ok()?))) {
            let mut lines: Vec<&str> = text.lines().collect();
            lines.sort_unstable();
            seen.push(format!("{file}: {}", lines.join(", ")));
        }
    }
    job.signal(libc::SIGKILL, Target::All);
    job.wait();
    node.assert_clean(spec);
    seen
}

fn compare(limits: &Limits) {
    let node = Node::new();
    for uid in [UID, 0] {
        let mut spec = LaunchSpec { limits: limits.clone(), direct_start: true, ..node.spec() };
        spec.identity.uid = uid;
        for (name, kind, number) in
            [("character", SFlag::S_IFCHR, makedev(1, 11)), ("block", SFlag::S_IFBLK, makedev(1, 3))]
        {
            let path = spec.work_dir.as_path().join(name);
            mknod(&path, kind, Mode::from_bits_truncate(0o644), number).unwrap();
        }
        let by_runtime = confinement(&node, &LaunchSpec { direct_start: false, ..spec.clone() });
        let direct = confinement(&node, &spec);
        let only = |one: &[String], other: &[String]| {
            one.iter().filter(|line| !other.contains(line)).cloned().collect::<Vec<_>>()
        };
        assert!(
            direct == by_runtime,
            "{uid}: direct {:#?}, runc {:#?}",
            only(&direct, &by_runtime),
            only(&by_runtime, &direct)
        );
        for line in [
            "/dev/ptmx opens",
            "character: Operation not permitted",
            "block: Operation not permitted",
            "250 Operation not",
        ] {
            assert!(direct.iter().any(|have| have.contains(line)), "no {line}: {direct:#?}");
        }
    }
}

#[test]
fn the_job_is_confined_as_by_runc() {
    let cpu = Some(CpuLimit { count: 1, quota: true, list: Some("0".into()) });
    compare(&Limits { cpu, memory_mib: Some(100), pids_max: Some(200), ..Limits::default() });
}

#[test]
fn with_cgroup_v2_the_job_is_confined_as_by_runc() {
    crate::common::only_cgroup_v2();
    compare(&Limits::default());
}

#[test]
fn a_job_does_not_inherit_the_daemons_cpu_affinity() {
    let node = Node::new();
    let this_thread = Pid::from_raw(0);
    let before = sched_getaffinity(this_thread).unwrap();
    let allowed: Vec<usize> = (0..CpuSet::count()).filter(|cpu| before.is_set(*cpu).unwrap()).collect();
    let mut one_cpu = CpuSet::new();
    one_cpu.set(allowed[0]).unwrap();
    sched_setaffinity(this_thread, &one_cpu).unwrap();
    for direct_start in [false, true] {
        let spec = LaunchSpec { direct_start, limits: Limits::default(), ..node.spec() };
        assert_eq!(node.launch(&spec, "#!/bin/sh\nnproc\n").wait().code, 0);
        let cpus: usize = out(&spec).trim().parse().unwrap();
        assert!(cpus >= allowed.len(), "direct start: {direct_start}; the job has {cpus} of the CPUs {allowed:?}");
    }
}

#[test]
fn what_cannot_start_directly_is_started_by_runc() {
    let node = Node::new();
    let spec = LaunchSpec { direct_start: true, ..node.spec() };
    for folder in Cgroups::detect(&Linux).unwrap().folder("pids", &spec.cgroup()).iter() {
        fs::create_dir_all(folder).unwrap();
    }
    let job = node.launch(&spec, "#!/bin/sh\necho once\n");
    let log = job.dir.path().join("shim.log");
    assert_eq!((job.wait().code, out(&spec).as_str()), (0, "once\n"));
    assert!(fs::read_to_string(log).unwrap().contains("no direct start"));
    node.assert_clean(&spec);
}
