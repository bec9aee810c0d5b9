//! Launches scripts in real containers, and checks what they can see and do, how they end, and what they leave behind.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::Path;

use gpun_node::phase::ExitKind;
use gpun_node::shimlink::{ShimCommand, Target};
use gpund::launch::spec::{CpuLimit, LaunchSpec, OpenMode, Rlimit, Root};
use gpund::sys::Linux;
use gpund::sys::cgroup::Cgroups;
use gpund::sys::text::to_hex;
use nix::mount::{MsFlags, mount, umount};
use sha2::{Digest, Sha256};

use crate::common::{TestNode, UID, bind_mount, output_of, reason_of, wait_until, write_executable};

/// A change to the default launch of [`TestNode::spec`].
type SpecChange = fn(&mut LaunchSpec);

#[test]
fn exit_codes_and_signals_are_the_scripts() {
    let node = TestNode::new();
    let rows = [
        ("#!/bin/sh\nexit 0\n", 0, 0),
        ("#!/bin/sh\nexit 7\n", 7, 0),
        ("#!/bin/sh\nexit 255\n", 255, 0),
        ("#!/bin/sh\nkill -SEGV $$\n", 0, 11),
        ("#!/bin/sh\nkill -9 $$\n", 0, 9),
    ];
    for (script, code, signal) in rows {
        let spec = node.spec();
        let (exit, _) = node.run(&spec, script);
        assert_eq!((exit.kind, exit.code, exit.signal, exit.oom), (ExitKind::Exited, code, signal, false), "{script}");
        assert!(exit.started_ms > 0 && exit.ended_ms >= exit.started_ms);
    }
}

#[test]
fn the_job_is_the_user_and_nobody_more() {
    let node = TestNode::new();
    let spec = node.spec();
    let script = "#!/bin/sh\nid -u; id -g; id -G; pwd; umask; hostname; grep -E '^(Cap|NoNew|SigBlk|SigIgn)' /proc/self/status\n\
                  cat /proc/1/cmdline | tr '\\0' '\\n'; ls -l /proc/self/fd | grep -c -e '->'; echo $PPID; ps -o sid= -p $$; echo $$\n";
    let (exit, out) = node.run(&spec, script);
    assert_eq!((exit.code, exit.signal), (0, 0), "{out}");

    let lines: Vec<&str> = out.lines().collect();
    let [uid, gid, groups, work_dir, umask, hostname, rest @ ..] = &lines[..] else { panic!("{out}") };
    assert_eq!(*uid, UID.to_string());
    assert_eq!(*gid, UID.to_string());
    assert_eq!(*groups, format!("{UID} 7100"));
    assert_eq!(*work_dir, spec.work_dir.lossy());
    assert_eq!(*umask, "0022");
    assert_eq!(*hostname, "n1");

    let mut rest = rest.iter().copied();
    for name in ["SigBlk", "SigIgn", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(rest.next().unwrap(), format!("{name}:\t0000000000000000"));
    }
    assert_eq!(rest.next(), Some("NoNewPrivs:\t1"));
    assert_eq!(rest.next(), Some("/.gpun/init"));
    assert_eq!(rest.next(), Some("4"), "only the three streams and the folder that ls reads may be open");
    assert_eq!(rest.next(), Some("1"), "the script's parent must be process 1");
    let session = rest.next().unwrap().trim();
    assert_eq!(rest.next(), Some(session), "the script must lead its own session");
}

#[test]
fn a_job_has_its_own_processes_and_shared_memory_and_only_roots_has_capabilities() {
    let node = TestNode::new();
    let in_memory = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
    let script = format!(
        "#!/bin/sh\ngrep ^CapEff /proc/self/status; xargs < /proc/self/uid_map; awk '/^Uid/ {{ print $2 }}' /proc/1/status\n\
         ls {} 2> /dev/null; readlink /proc/self/ns/user /proc/self/ns/ipc /proc/self/ns/pid /proc/self/ns/net\n",
        in_memory.path().display()
    );
    for (uid, capability_count) in [(UID, 0), (0, 9)] {
        let mut spec = node.spec();
        spec.identity.uid = uid;
        let (_, out) = node.run(&spec, &script);

        // `ls` prints no line, because the job does not see the node's `/dev/shm`.
        let lines: Vec<&str> = out.lines().collect();
        let [effective, uid_map, uid_of_init, namespaces @ ..] = &lines[..] else { panic!("{out}") };
        let effective = u64::from_str_radix(effective.trim_start_matches("CapEff:\t"), 16).unwrap();
        assert_eq!(effective.count_ones(), capability_count, "{out}");
        assert_eq!(*uid_of_init, uid.to_string(), "{out}");
        assert!(uid_map.starts_with("0 0 "), "{out}");

        // The namespaces are those of users, IPC, processes and the network, in this order.
        let shared: Vec<bool> = namespaces.iter().map(|name| is_namespace_of_node(name)).collect();
        assert_eq!(shared, [uid == 0, false, false, true], "{out}");
    }
}

/// Returns true if this process is in the namespace `name`, such as `net:[4026531840]`.
fn is_namespace_of_node(name: &str) -> bool {
    let kind = name.split(':').next().unwrap();
    fs::read_link(format!("/proc/self/ns/{kind}")).unwrap().as_os_str() == name
}

#[test]
fn a_root_submitter_has_the_files_of_all_and_nothing_of_the_kernels() {
    let node = TestNode::new();
    let mut spec = node.spec();
    spec.identity.uid = 0;
    spec.identity.gid = 0;
    spec.identity.groups = vec![0];
    let script = "#!/bin/sh\nid -u\n\
        (echo 1 > /proc/sys/kernel/panic) 2>/dev/null || echo no kernel\n\
        mknod /tmp/disk b 8 0 2>/dev/null || echo no device\n\
        mount -t tmpfs x /mnt 2>/dev/null || echo no mount\n\
        test -w /usr || test -w /etc || test -w /opt || echo no system\n\
        touch /usr/x 2>/dev/null && echo wrote\n\
        touch theirs && chown 7001 theirs && stat -c %u theirs\n";
    // The work directory belongs to the test user, so the last line writes into another user's folder.
    let (exit, out) = node.run(&spec, script);
    assert_eq!((exit.code, exit.signal), (0, 0));
    assert_eq!(out, "0\nno kernel\nno device\nno mount\nno system\n7001\n");
}

#[test]
fn the_hosts_root_is_read_only_and_tmp_is_private() {
    let node = TestNode::new();
    let mut spec = node.spec();
    let marker = format!("/tmp/{}", node.name);
    fs::write(&marker, "host").unwrap();
    let script = format!(
        "#!/bin/sh\nfor d in / /usr /etc /opt /run /var /.gpun; do (touch $d/x) 2>/dev/null && echo wrote $d; done\n\
         test -e {marker} && echo sees the tmp of the host\n\
         touch {marker} /var/tmp/x /dev/shm/x && echo tmp works\n\
         echo home > $HOME/file; echo work > file\n\
         test -e /sys/kernel && test -e /proc/1 && test -c /dev/null && echo kernel\n\
         (cat /dev/mem || cat /dev/vda) 2>/dev/null | head -c1\n\
         readlink /bin\n"
    );
    spec.env.push(format!("HOME={}", spec.identity.home.lossy()).into());

    let (exit, out) = node.run(&spec, &script);
    fs::remove_file(&marker).unwrap();
    assert_eq!((exit.code, out.as_str()), (0, "tmp works\nkernel\nusr/bin\n"));
    assert_eq!(fs::read_to_string(spec.identity.home.as_path().join("file")).unwrap(), "home\n");
    assert_eq!(fs::read_to_string(spec.work_dir.as_path().join("file")).unwrap(), "work\n");
}

#[test]
fn what_cannot_be_executed_is_said_as_slurm_says_it() {
    let node = TestNode::new();
    let rows = [
        ("#!/no/such/interp\n", 2, "execve(): bad interpreter(/no/such/interp): No such file or directory"),
        ("#!/bin/sh\r\necho hi\r\n", 2, "execve(): bad interpreter(/bin/sh\r): No such file or directory"),
        ("#!/etc/passwd\n", 13, "execve(): /.gpun/slurmd/slurmd_script: Permission denied"),
    ];
    for (script, code, message) in rows {
        let spec = node.spec();
        let (exit, out) = node.run(&spec, script);
        assert_eq!((exit.code, exit.signal), (code, 0), "{script:?}");
        assert_eq!(out, format!("slurmstepd-n1: error: {message}\n"));
    }
}

#[test]
fn streams_and_work_directory_behave_as_in_slurm() {
    let node = TestNode::new();

    // A missing input file fails the job.
    let mut spec = node.spec();
    spec.stdio.stdin = "/no/such/input".into();
    let (exit, _) = node.run(&spec, "#!/bin/sh\necho hi\n");
    assert_eq!((exit.kind, exit.code, exit.signal), (ExitKind::Exited, 0, 53));
    let reason = "could not open stdin file /no/such/input: No such file or directory";
    assert_eq!(exit.reason.as_deref(), Some(reason));

    // A missing work directory is replaced by /tmp, with a warning.
    let mut spec = node.spec();
    spec.work_dir = "/no/such/dir".into();
    let (exit, out) = node.run(&spec, "#!/bin/sh\npwd\n");
    assert_eq!(exit.code, 0);
    let warning =
        "slurmstepd-n1: error: couldn't chdir to `/no/such/dir': No such file or directory: going to /tmp instead";
    assert_eq!(out, format!("{warning}\n/tmp\n"));

    // What the script leaves there ends with the job, which therefore fails.
    let mut spec = node.spec();
    spec.work_dir = "/no/such/dir".into();
    let (exit, out) = node.run(&spec, "#!/bin/sh\necho result > out.dat\n");
    assert!(exit.code == 1 && out.contains("such as /tmp/out.dat, is removed"), "{exit:?}: {out}");

    // A work directory that is made for the output file is used.
    let mut spec = node.spec();
    let made = spec.identity.home.as_path().join("run7");
    spec.work_dir = made.as_path().into();
    spec.stdio.stdout = made.join("out").as_path().into();
    spec.stdio.stderr = made.join("out").as_path().into();
    let (exit, out) = node.run(&spec, "#!/bin/sh\necho result > out.dat\n");
    assert_eq!((exit.code, out.as_str()), (0, ""));
    assert_eq!(fs::read_to_string(made.join("out.dat")).unwrap(), "result\n");

    // TMPDIR is created if its parent exists. One that cannot be used is replaced by /tmp.
    let instead = "slurmstepd-n1: error: Setting TMPDIR to /tmp\n/tmp\n";
    for (folder, expected) in [
        ("/tmp/mine", "/tmp/mine\n".to_owned()),
        ("/tmp", "/tmp\n".to_owned()),
        (
            "/tmp/a/b",
            format!("slurmstepd-n1: error: Unable to create TMPDIR [/tmp/a/b]: No such file or directory\n{instead}"),
        ),
        ("/etc/passwd", format!("slurmstepd-n1: error: TMPDIR [/etc/passwd] is not a directory\n{instead}")),
    ] {
        let mut spec = node.spec();
        spec.env.push(format!("TMPDIR={folder}").into());
        let (exit, out) = node.run(&spec, "#!/bin/sh\necho $TMPDIR; test -w $TMPDIR\n");
        assert_eq!((exit.code, out), (0, expected));
    }

    // Standard error can have its own file, whose missing folders are created. Appending keeps earlier output.
    let mut spec = node.spec();
    let work = spec.work_dir.as_path().to_owned();
    spec.stdio.stderr = work.join("new/dir/err").as_path().into();
    spec.stdio.open_mode = OpenMode::Append;
    fs::write(work.join("out"), "before\n").unwrap();
    chown(work.join("out"), Some(UID), Some(UID)).unwrap();
    fs::write(work.join("in"), "input\n").unwrap();
    spec.stdio.stdin = work.join("in").as_path().into();
    let (exit, out) = node.run(&spec, "#!/bin/sh\ncat; echo err >&2\n");
    assert_eq!((exit.code, out.as_str()), (0, "before\ninput\n"));
    assert_eq!(fs::read_to_string(work.join("new/dir/err")).unwrap(), "err\n");

    // A file in the host's /tmp is reached although /tmp is private.
    let mut spec = node.spec();
    let path = format!("/tmp/{}.out", node.name);
    spec.stdio.stdout = path.as_str().into();
    spec.stdio.stderr = path.as_str().into();
    let (exit, out) = node.run(&spec, "#!/bin/sh\necho there\n");
    fs::remove_file(&path).unwrap();
    assert_eq!((exit.code, out.as_str()), (0, "there\n"));
}

#[test]
fn arguments_environment_and_limits_reach_the_script() {
    let node = TestNode::new();
    let mut spec = node.spec();
    spec.args = vec!["a b".into(), "".into(), vec![0xff].into()];
    spec.env.push(b"RAW=\xfe".to_vec().into());
    spec.umask = 0o077;
    spec.rlimits = vec![Rlimit { name: "NOFILE".into(), soft: 77 }];
    let script = "#!/bin/sh\nprintf '%s|' \"$@\"; printf '%s|' \"$RAW\"; env | grep -v TASK_PID | sort | tr '\\n' '|'; umask; ulimit -n\n";

    let exit = node.launch(&spec, script).wait();
    node.assert_clean(&spec);
    assert_eq!(exit.code, 0);

    let out = fs::read(spec.stdio.stdout.as_path()).unwrap();
    let mut expected = b"a b||\xff|\xfe|PATH=/usr/bin:/bin|PWD=".to_vec();
    expected.extend_from_slice(spec.work_dir.as_bytes());
    expected.extend_from_slice(b"|RAW=\xfe|SLURM_JOB_ID=1|0077\n77\n");
    assert_eq!(String::from_utf8_lossy(&out), String::from_utf8_lossy(&expected));
}

#[test]
fn fifty_megabytes_come_out_byte_exact() {
    let node = TestNode::new();
    let spec = node.spec();
    let script = "#!/bin/sh\nhead -c 52428800 /dev/urandom | tee /var/tmp/copy\nsha256sum < /var/tmp/copy > sum\n";
    let exit = node.launch(&spec, script).wait();
    assert_eq!((exit.code, exit.signal), (0, 0));

    let bytes = fs::read(spec.stdio.stdout.as_path()).unwrap();
    assert_eq!(bytes.len(), 52_428_800);
    let sum = to_hex(&Sha256::digest(&bytes));
    assert!(fs::read_to_string(spec.work_dir.as_path().join("sum")).unwrap().starts_with(&sum));
    node.assert_clean(&spec);
}

#[test]
fn term_ignored_then_kill() {
    let node = TestNode::new();
    let spec = node.spec();
    let mut job =
        node.launch(&spec, "#!/bin/sh\ntrap 'echo got TERM' TERM\necho ready\nwhile :; do sleep 0.05; done\n");
    job.wait_until_running();
    wait_until("the script has started", || output_of(&spec).contains("ready"));
    job.signal(libc::SIGTERM, Target::Script);
    wait_until("the script has received SIGTERM", || output_of(&spec).contains("got TERM"));
    job.kill();
    let exit = job.wait();
    node.assert_clean(&spec);
    assert_eq!((exit.kind, exit.code, exit.signal), (ExitKind::Exited, 0, 9));
}

#[test]
fn signals_go_to_the_script_its_group_or_all() {
    let node = TestNode::new();
    // The script starts one child in its own process group, and another in a new session.
    let script = "#!/bin/sh\ntrap 'echo script' USR1\n\
        sh -c 'trap \"echo group\" USR1; echo ready; while :; do sleep 0.02; done' &\n\
        setsid sh -c 'trap \"echo session\" USR1; echo ready; while :; do sleep 0.02; done' &\n\
        while :; do sleep 0.02; done\n";
    let rows = [(Target::Script, "script"), (Target::Group, "group script"), (Target::All, "group script session")];
    for (to, expected) in rows {
        let spec = node.spec();
        let mut job = node.launch(&spec, script);
        job.wait_until_running();
        wait_until("both children have their traps", || output_of(&spec).matches("ready").count() == 2);
        job.signal(libc::SIGUSR1, to);
        wait_until("the signal has arrived", || signal_receivers(&spec).len() >= expected.len());
        assert_eq!(signal_receivers(&spec), expected, "{to:?}");

        job.kill();
        assert_eq!(job.wait().signal, 9);
        node.assert_clean(&spec);
    }
}

/// Returns the words that the traps of a job's shells have printed, sorted and separated by spaces.
fn signal_receivers(spec: &LaunchSpec) -> String {
    let output = output_of(spec);
    let mut words: Vec<&str> = output.split_whitespace().collect();
    // The shells also print how their `sleep` commands died.
    words.retain(|word| ["script", "group", "session"].contains(word));
    words.sort_unstable();
    words.join(" ")
}

#[test]
fn what_the_script_leaves_is_killed_and_a_notice_reaches_its_output() {
    let node = TestNode::new();
    let spec = node.spec();
    let mut job = node.launch(
        &spec,
        "#!/bin/sh\nsetsid sh -c 'trap \"\" TERM HUP; while :; do sleep 1; done' &\n(sleep 1000 &)\ntrap 'exit 4' USR1\necho ready\n\
         while :; do sleep 0.02; done\n",
    );
    job.wait_until_running();
    wait_until("the script has started", || output_of(&spec).contains("ready"));

    job.client.send(ShimCommand::Notice { text: "slurmstepd: error: *** JOB ***\n".into() }).unwrap();
    wait_until("the notice is in the output", || output_of(&spec).contains("*** JOB ***"));

    job.signal(libc::SIGUSR1, Target::Script);
    let exit = job.wait();
    node.assert_clean(&spec);
    assert_eq!((exit.code, exit.signal), (4, 0));
}

#[test]
fn a_fork_bomb_is_held_and_killed() {
    let node = TestNode::new();
    let mut spec = node.spec();
    spec.limits.pids_max = Some(100);
    // A shell exits when it cannot fork, so the fork bomb runs in a subshell and not in the script itself.
    let script = "#!/bin/bash\necho ready\nb() { b | b & }; while :; do b; done 2>/dev/null &\nexec sleep 1000\n";
    let mut job = node.launch(&spec, script);
    job.wait_until_running();
    wait_until("the script has started", || output_of(&spec).contains("ready"));

    wait_until("the job has many processes", || process_count(&spec) > 50);
    assert!(process_count(&spec) <= 100);

    job.kill();
    let exit = job.wait();
    node.assert_clean(&spec);
    assert_eq!((exit.kind, exit.signal), (ExitKind::Exited, 9));
}

/// Returns the number of processes in the job's cgroup.
fn process_count(spec: &LaunchSpec) -> usize {
    let folder = Cgroups::detect(&Linux).unwrap().folder("pids", &spec.cgroup()).unwrap();
    fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default().lines().count()
}

#[test]
fn over_its_memory_is_told() {
    let node = TestNode::new();
    let mut spec = node.spec();
    spec.limits.memory_mib = Some(48);
    let (exit, _) = node.run(&spec, "#!/bin/bash\nx=$(head -c 400000000 /dev/zero | tr '\\0' x)\necho ${#x}\n");
    assert!(exit.oom, "{exit:?}");
    assert_ne!((exit.code, exit.signal), (0, 0));
    assert!(exit.usage.user_us + exit.usage.sys_us > 0);
}

#[test]
fn cpu_and_memory_limits_are_the_cgroups() {
    let node = TestNode::new();
    let mut spec = node.spec();
    spec.limits.cpu = Some(CpuLimit { count: 2, quota: true, list: Some("0".into()) });
    spec.limits.memory_mib = Some(64);
    let mut job = node.launch(&spec, "#!/bin/sh\ncat /proc/self/cgroup; nproc; echo ready; sleep 1000\n");
    job.wait_until_running();
    wait_until("the script has started", || output_of(&spec).contains("ready"));

    let cgroups = Cgroups::detect(&Linux).unwrap();
    let rows = if cgroups.is_v2() {
        vec![("cpu", "cpu.max", "200000 100000"), ("cpuset", "cpuset.cpus", "0"), ("memory", "memory.max", "67108864")]
    } else {
        vec![
            ("cpu", "cpu.cfs_quota_us", "200000"),
            ("cpu", "cpu.shares", "2048"),
            ("cpuset", "cpuset.cpus", "0"),
            ("memory", "memory.limit_in_bytes", "67108864"),
            ("pids", "pids.max", "200"),
        ]
    };
    for (controller, file, expected) in rows {
        let path = cgroups.folder(controller, &spec.cgroup()).unwrap().join(file);
        assert_eq!(fs::read_to_string(path).unwrap().trim(), expected, "{file}");
    }

    // Scripts read their job's id from the name of their cgroup.
    assert!(output_of(&spec).contains(&format!("/job_{}\n", spec.job_id)), "{}", output_of(&spec));
    assert!(output_of(&spec).contains("\n1\nready"), "the job must be bound to one CPU: {}", output_of(&spec));
    job.kill();
    assert_eq!(job.wait().signal, 9);
    node.assert_clean(&spec);
}

#[test]
fn a_job_that_fills_the_nodes_disk_still_reports_its_end() {
    let node = TestNode::new();
    let jobs = node.root.path().join("jobs");
    fs::create_dir(&jobs).unwrap();
    mount(Some("tmpfs"), &jobs, Some("tmpfs"), MsFlags::empty(), Some("size=4m")).unwrap();
    let spec = node.spec();

    // The script fills the disk only when told to, because the runtime writes a few files of its own at the start.
    let script = "#!/bin/sh\nuntil [ -e /tmp/go ]; do sleep 0.01; done\n\
                  head -c 20000000 /dev/zero > /tmp/x || echo full\nexit 5\n";
    let mut job = node.launch(&spec, script);
    job.wait_until_running();
    fs::write(node.job_folder(&spec).join("tmp/go"), "").unwrap();
    let exit = job.wait();
    let recorded = fs::read_to_string(node.job_folder(&spec).join("exit.json")).unwrap();
    umount(&jobs).unwrap();

    assert!(output_of(&spec).ends_with("full\n"), "{}", output_of(&spec));
    assert_eq!((exit.kind, exit.code, exit.signal), (ExitKind::Exited, 5, 0), "{exit:?}");
    assert!(recorded.contains("\"code\":5"));
}

#[test]
fn what_cannot_be_launched_says_why() {
    let node = TestNode::new();
    let rows: [(SpecChange, ExitKind, &str); 5] = [
        (|spec| spec.limits.devices.push("/dev/none".into()), ExitKind::NodeFailed, "cannot give the job /dev/none"),
        (
            |spec| {
                spec.runc = "/no/such/runc".into();
                spec.direct_start = false;
            },
            ExitKind::NodeFailed,
            "cannot start the OCI runtime /no/such/runc",
        ),
        (|spec| spec.init = "/no/such/init".into(), ExitKind::NodeFailed, "cannot fill"),
        (|spec| spec.mounts.push(bind_mount("/no/such", "/mnt/x")), ExitKind::LaunchFailed, "cannot mount /no/such"),
        (|spec| spec.mounts.push(bind_mount("/opt", "/proc/x")), ExitKind::LaunchFailed, "cannot mount /opt:/proc/x"),
    ];
    for (change, kind, reason) in rows {
        let mut spec = node.spec();
        change(&mut spec);
        let (exit, _) = node.run(&spec, "#!/bin/sh\n");
        assert_eq!(exit.kind, kind, "{exit:?}");
        assert!(reason_of(&exit).contains(reason), "{exit:?}");
    }
}

/// Another node would do no better with a bad request. So the job must run, or fail with a reason that blames the
/// request and not the node.
#[test]
fn no_request_is_taken_for_a_fault_of_the_node() {
    let node = TestNode::new();

    // These jobs start. Each row has a label, the change, and the end of the job's output.
    let runs: [(&str, SpecChange, &str); 10] = [
        ("memory", |spec| spec.limits.memory_mib = Some(1), "ran\n"),
        ("CPUs", |spec| spec.limits.cpu = Some(CpuLimit { count: u32::MAX, quota: false, list: None }), "ran\n"),
        ("folder", |spec| spec.work_dir = "/etc/passwd".into(), "going to /tmp instead\nran\n"),
        ("folder below a file", |spec| spec.work_dir = "/etc/passwd/x".into(), "going to /tmp instead\nran\n"),
        ("home", |spec| spec.identity.home = "relative".into(), "ran\n"),
        ("argument", |spec| spec.args = vec!["a".repeat(200_000).as_str().into()], "Argument list too long\n"),
        (
            "variable",
            |spec| spec.env.push(format!("A={}", "a".repeat(200_000)).as_str().into()),
            "Argument list too long\n",
        ),
        (
            "environment",
            |spec| spec.env.extend((0..100).map(|n| format!("A{n}={}", "a".repeat(100_000)).as_str().into())),
            "Argument list too long\n",
        ),
        ("large user number", |spec| spec.identity.uid = 3_000_000_000, ""),
        ("input", |spec| spec.stdio.stdin = "/etc/passwd/x".into(), ""),
    ];
    for (what, change, last_output) in runs {
        let mut spec = node.spec();
        change(&mut spec);
        let (exit, out) = node.run(&spec, "#!/bin/sh\necho ran\n");
        assert_eq!(exit.kind, ExitKind::Exited, "{what}: {exit:?}");
        assert!(out.ends_with(last_output), "{what}: {out} {exit:?}");
    }

    // A job also starts with any resource limit at zero.
    for name in ["AS", "CORE", "CPU", "DATA", "FSIZE", "MEMLOCK", "NOFILE", "NPROC", "RSS", "STACK"] {
        let mut spec = node.spec();
        spec.rlimits = vec![Rlimit { name: name.into(), soft: 0 }];
        let (exit, _) = node.run(&spec, "#!/bin/sh\necho ran\n");
        assert_eq!(exit.kind, ExitKind::Exited, "{name}: {exit:?}");
    }

    // runc 1.4 starts the job of a user who has a large number and no name, and runc 1.1 refuses it.
    let mut spec = node.spec();
    spec.identity.uid = 3_000_000_000;
    spec.identity.user_name = "3000000000".into();
    let (exit, _) = node.run(&spec, "#!/bin/sh\necho ran\n");
    let is_refused = exit.reason.as_ref().is_some_and(|reason| reason.contains("uids and gids must be in range"));
    assert_eq!(exit.kind, if is_refused { ExitKind::LaunchFailed } else { ExitKind::Exited }, "{exit:?}");

    // These launches fail. Each row has a label, the change, and a part of the reason.
    let refused: [(&str, SpecChange, &str); 6] = [
        ("target in the system", |spec| spec.mounts.push(bind_mount("/opt", "/usr/none")), "it does not exist"),
        ("folder on a file", |spec| spec.mounts.push(bind_mount("/opt", "/etc/passwd")), "not a directory"),
        ("target below a file", |spec| spec.mounts.push(bind_mount("/opt", "/etc/passwd/x")), "it does not exist"),
        (
            "target below another that is a file",
            |spec| spec.mounts.extend([bind_mount("/etc/passwd", "/x/file"), bind_mount("/opt", "/x/file/below")]),
            "not a directory",
        ),
        ("long target", |spec| spec.mounts.push(bind_mount("/opt", &overlong_path("/data"))), "name too long"),
        ("long output in /tmp", |spec| spec.stdio.stdout = overlong_path("/tmp").as_str().into(), "name too long"),
    ];
    for (what, change, reason) in refused {
        let mut spec = node.spec();
        change(&mut spec);
        let (exit, _) = node.run(&spec, "#!/bin/sh\n");
        assert_eq!(exit.kind, ExitKind::LaunchFailed, "{what}: {exit:?}");
        assert!(reason_of(&exit).to_lowercase().contains(reason), "{what}: {exit:?}");
    }
}

/// Returns a path in `folder` whose last name is longer than file systems allow.
fn overlong_path(folder: &str) -> String {
    format!("{folder}/{}", "a".repeat(300))
}

/// `/var/run` is a link in the container's root file system, and so is `/bin` on many machines.
#[test]
fn a_target_behind_a_link_changes_nothing_on_the_host() {
    let node = TestNode::new();
    let name = &node.name;
    let on_host = Path::new("/run").join(name);
    fs::write(&on_host, "host").unwrap();
    let mut spec = node.spec();
    spec.mounts.push(bind_mount("/etc/hostname", &format!("/var/run/{name}")));
    spec.mounts.push(bind_mount("/opt", &format!("/var/run/{name}.d/opt")));

    let (exit, out) = node.run(&spec, &format!("#!/bin/sh\ncat /run/{name}; ls -d /var/run/{name}.d/*\n"));
    let text = fs::read_to_string(&on_host).unwrap();
    fs::remove_file(&on_host).unwrap();

    assert_eq!(text, "host", "a job replaced a file of the host");
    assert!(!on_host.with_extension("d").exists(), "a job made a folder on the host");
    assert_eq!(exit.code, 0, "{exit:?}");
    assert_eq!(out, format!("{}/var/run/{name}.d/opt\n", fs::read_to_string("/etc/hostname").unwrap()));
}

/// Makes the launch use a runtime that first runs the shell `commands`, and then the real runtime.
///
/// The commands thus run at the worst moment: after all of the supervisor's checks, and before the runtime mounts.
fn run_before_runtime(spec: &mut LaunchSpec, wrapper: &Path, commands: &str) {
    write_executable(wrapper, &format!("#!/bin/sh\n{commands}\nexec {} \"$@\"\n", spec.runc.display()));
    spec.runc = wrapper.to_owned();
    spec.direct_start = false;
}

/// The user replaces a folder by a link to one that they cannot enter, just before the runtime mounts it. The job must
/// get the original folder.
#[test]
fn an_exchanged_folder_gives_no_access() {
    let node = TestNode::new();
    let closed = node.root.path().join("closed");
    let secret = closed.join("secret");
    fs::create_dir_all(&secret).unwrap();
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).unwrap();
    fs::write(secret.join("key"), "hidden").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o777)).unwrap();

    // The replaced folder is first the work directory, and then the source of a mount.
    for by_mount in [false, true] {
        let mut spec = node.spec();
        let work = spec.work_dir.as_path().to_owned();
        let moved = work.with_extension("moved");
        let data = node.user_dir(if by_mount { "data" } else { "unused" });
        if by_mount {
            spec.mounts.push(bind_mount(data.to_str().unwrap(), "/mnt/data"));
        }
        let replaced = if by_mount { &data } else { &work };
        let exchange = format!(
            "mv {folder} {moved}; ln -s {secret} {folder}",
            folder = replaced.display(),
            moved = moved.display(),
            secret = secret.display()
        );
        run_before_runtime(&mut spec, &node.root.path().join(format!("runc-{by_mount}")), &exchange);
        fs::write(replaced.join("mine"), "").unwrap();

        let in_job = if by_mount { "/mnt/data" } else { work.to_str().unwrap() };
        let script = format!("#!/bin/sh\nls {in_job} > /var/tmp/seen; cat /var/tmp/seen; cat {in_job}/key\nexit 3\n");
        let exit = node.launch(&spec, &script).wait();
        node.assert_clean(&spec);

        // If the link has replaced the work directory, the output is in that directory's new location.
        let output_folder = if by_mount { &work } else { &moved };
        let out = fs::read_to_string(output_folder.join("out")).unwrap();
        assert!(out.contains("mine") && !out.contains("hidden"), "{exit:?}: {out}");
        assert_eq!(exit.code, 3, "{exit:?}");
    }
}

/// The path of a job's output leads through a link of the user's, which changes just before the runtime mounts. If the
/// runtime followed it, it would create the missing target as root, in anybody's folder.
#[test]
fn an_exchanged_link_makes_nothing_in_other_folders() {
    let node = TestNode::new();
    let homes = node.root.path().join("homes");
    let mine = node.user_dir("mine");
    let bob = homes.join("bob");
    fs::create_dir_all(&bob).unwrap();
    for folder in ["first", "second"] {
        fs::create_dir(mine.join(folder)).unwrap();
        chown(mine.join(folder), Some(UID), Some(UID)).unwrap();
    }
    let link = mine.join("first/output");
    symlink(mine.join("first"), mine.join("work")).unwrap();
    symlink(mine.join("second"), &link).unwrap();

    let mut spec = node.spec();
    spec.root = Root::Host { writable: vec![homes] };
    spec.work_dir = mine.join("work").as_path().into();
    spec.stdio.stdout = mine.join("work/output/out").as_path().into();
    spec.stdio.stderr = spec.stdio.stdout.clone();
    let planted = bob.join("planted");
    let exchange = format!("ln -sfn {} {}", planted.display(), link.display());
    run_before_runtime(&mut spec, &node.root.path().join("runc-exchange"), &exchange);

    node.launch(&spec, "#!/bin/sh\ntrue\n").wait();
    node.assert_clean(&spec);
    assert_eq!(fs::read_link(link).unwrap(), planted, "the link was not replaced");
    assert_eq!(fs::read_dir(bob).unwrap().count(), 0, "root created something in another user's folder");
}

/// Whoever controls process 1 could change the mounts of its container, in which the node's own processes look for
/// terminals.
#[test]
fn nobody_but_root_controls_process_1() {
    let node = TestNode::new();
    let script = "#!/bin/sh\nreadlink /proc/1/root; head -c1 /proc/1/mem; cat /proc/1/environ; cat /.gpun/init\n\
                  readlink /proc/$$/root\n";
    let (exit, out) = node.run(&node.spec(), script);
    assert_eq!(exit.code, 0, "{exit:?}");
    assert_eq!(out.matches("Permission denied").count(), 3, "{out}");
    assert!(out.ends_with("/\n") && out.lines().count() == 4, "{out}");
}
