//! What a stock Linux machine does otherwise than a bare one. The sandbox shares all mounts, as systemd does.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use gpun_e2e::{COUNT, Cluster, Leftovers, Ran, User, assert_counted, assert_safe, assert_safe_eq};

const ALICE: User = User::Guest(61001);

fn cluster() -> Cluster {
    Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], "[cluster]\nkill_wait_s = 2\n")
}

fn gpun(cluster: &Cluster, args: &[&str]) -> Ran {
    let ran = cluster.run(User::Root, "gpun", args);
    assert_eq!(ran.code, 0, "{args:?}: {ran:?}\n{}", cluster.logs());
    ran
}

/// Makes a program in the work folder.
fn program(cluster: &Cluster, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
    let path = cluster.work().join(name);
    fs::write(&path, bytes).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Restarts the daemons with this `gpund.toml`, and returns what `gpun up` warns of.
fn configure(cluster: &Cluster, toml: &str) -> String {
    fs::write(cluster.dir().join("gpund.toml"), toml).unwrap();
    gpun(cluster, &["down", "--keep-jobs"]);
    gpun(cluster, &["up"]).err
}

/// Starts a job that counts into the file `name`, and notes each of its starts.
fn count(cluster: &Cluster, user: User, name: &str, starter: &str) -> u32 {
    let line = format!("echo >> {name}.begun; {starter} sh -c '({COUNT}) & wait'");
    let job = cluster.sbatch(user, &["--mem=200", "-o", name, "--wrap", &line]);
    cluster.wait_more_lines(name, 5);
    job
}

/// Stops such a job, and checks that it ran once and lost nothing.
fn assert_whole(cluster: &Cluster, job: u32, name: &str) {
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_safe_eq!(cluster.read(&format!("{name}.begun")), "\n", "{}", cluster.logs());
    assert_counted(&cluster.read(name));
}

/// A shell starts each command with `vfork`, and a busy one is often frozen before the command's `exec`.
#[test]
fn a_shell_that_starts_commands_without_a_pause_is_saved() {
    let cluster = cluster();
    let job = cluster.sbatch(ALICE, &["--wrap", "echo > begun; while :; do /bin/true; done"]);
    cluster.wait("it runs", || cluster.read_if("begun"));
    for _ in 0..10 {
        gpun(&cluster, &["checkpoint", "--wait", &job.to_string()]);
    }
}

/// The memory limit of a control group on n2, and how many processes are in it.
fn group_on_n2(cluster: &Cluster, group: &str) -> Option<(u64, usize)> {
    let end = format!("_n2/{group}");
    cluster.leftovers().cgroups.iter().filter(|folder| folder.ends_with(&end)).find_map(|folder| {
        let read = |file| fs::read_to_string(Path::new(folder).join(file)).ok();
        let limit = read("memory.max").or_else(|| read("memory.limit_in_bytes"))?.trim().parse().ok()?;
        Some((limit, read("cgroup.procs")?.lines().count()))
    })
}

#[test]
fn jobs_of_users_and_of_root_move_and_keep_their_limits() {
    let cluster = cluster();
    gpun(&cluster, &["drain", "--node", "n2"]);
    let roots = count(&cluster, User::Root, "root", "");
    let alices = count(&cluster, ALICE, "alice", "srun --mem=100");
    gpun(&cluster, &["resume", "--node", "n2"]);
    gpun(&cluster, &["drain", "--now", "--node", "n1"]);
    // Root's shell and process 1; the task, and the child that counts.
    for (name, group, mib) in [("root", format!("job_{roots}"), 200), ("alice", format!("job_{alices}/step_0"), 100)] {
        cluster.wait_more_lines(name, 5);
        let (limit, _) =
            cluster.wait(&group, || group_on_n2(&cluster, &group).filter(|(_, processes)| *processes >= 3));
        assert_safe_eq!(limit, mib << 20);
    }
    let old = cluster.leftovers().cgroups.into_iter().filter(|folder| folder.contains("_n1/"));
    assert_safe_eq!(old.collect::<Vec<_>>(), [""; 0], "nothing is in the groups of the node that it left");
    assert_whole(&cluster, roots, "root");
    assert_whole(&cluster, alices, "alice");
}

#[test]
fn a_job_opens_its_pipes_by_name_after_a_move() {
    let cluster = cluster();
    gpun(&cluster, &["drain", "--node", "n2"]);
    let count = COUNT.replace("echo $i;", "echo $i > /dev/stdout;");
    let job =
        cluster.sbatch(ALICE, &["--mem=200", "-o", "out", "--wrap", &format!("echo >> out.begun; ({count}) | cat")]);
    cluster.wait_more_lines("out", 5);
    gpun(&cluster, &["resume", "--node", "n2"]);
    gpun(&cluster, &["drain", "--now", "--node", "n1"]);
    cluster.wait_more_lines("out", 5);
    assert_whole(&cluster, job, "out");
}

#[test]
fn jobs_with_steps_move_after_an_upgrade_whether_they_ran_or_were_saved() {
    let cluster = cluster();
    // The jobs' `srun` is of an earlier version: another file than the one that `gpun up` puts there.
    let earlier = cluster.work().join("earlier");
    assert!(Command::new("strip").arg("-o").arg(&earlier).arg(gpun_e2e::program("gpun")).status().unwrap().success());
    fs::rename(earlier, cluster.dir().join("bin/gpun")).unwrap();
    gpun(&cluster, &["drain", "--node", "n2"]);
    let saved = count(&cluster, ALICE, "saved", "srun");
    assert_eq!(cluster.run(User::Root, "scontrol", &["hold", &saved.to_string()]).code, 0);
    gpun(&cluster, &["drain", "--now", "--node", "n1"]);
    gpun(&cluster, &["resume", "--node", "n1"]);
    let running = count(&cluster, ALICE, "running", "srun");

    configure(&cluster, "");
    assert_eq!(cluster.run(User::Root, "scontrol", &["release", &saved.to_string()]).code, 0);
    for (from, to) in [("n1", "n2"), ("n2", "n1")] {
        ["saved", "running"].into_iter().for_each(|name| cluster.wait_more_lines(name, 5));
        gpun(&cluster, &["resume", "--node", to]);
        gpun(&cluster, &["drain", "--now", "--node", from]);
    }
    ["saved", "running"].into_iter().for_each(|name| cluster.wait_more_lines(name, 5));
    assert_whole(&cluster, saved, "saved");
    assert_whole(&cluster, running, "running");
}

#[test]
fn a_job_finds_name_servers_a_disk_and_32_bit_calls() {
    // As systemd-resolved has it. `/etc` is the test's own.
    assert!(Command::new("mount").args(["-t", "tmpfs", "run", "/run"]).status().unwrap().success());
    fs::create_dir_all("/run/systemd/resolve").unwrap();
    fs::write("/run/systemd/resolve/stub-resolv.conf", "nameserver 127.0.0.53\n").unwrap();
    let _ = fs::remove_file("/etc/resolv.conf");
    symlink("../run/systemd/resolve/stub-resolv.conf", "/etc/resolv.conf").unwrap();
    let cluster = cluster();
    let line = format!("cat /etc/resolv.conf > before; {COUNT}; cat /etc/resolv.conf > after");
    let job = cluster.sbatch(ALICE, &["--mem=100", "-o", "out", "--wrap", &line]);
    cluster.wait_more_lines("out", 5);
    fs::write("/run/systemd/resolve/stub-resolv.conf", "nameserver 10.0.0.53\n").unwrap();
    gpun(&cluster, &["drain", "--now", "--node", &cluster.field(job, "%N").unwrap()]);
    cluster.wait_more_lines("out", 5);
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!([cluster.read("before"), cluster.read("after")], ["nameserver 127.0.0.53\n", "nameserver 10.0.0.53\n"]);

    let disk = nix::sys::statvfs::statvfs(cluster.dir()).unwrap();
    let told = cluster.run(ALICE, "sinfo", &["-h", "-n", "n1", "-o", "%d"]).out;
    assert_eq!(told.trim(), ((disk.blocks() * disk.fragment_size()) >> 20).to_string());

    // exit(7) by `int 0x80`. A machine without 32-bit calls ends it otherwise, and so must a job.
    let call = "import ctypes, mmap\ncode = mmap.mmap(-1, 64, prot=7)\ncode.write(bytes.fromhex('b801000000bb07000000cd80'))\n\
                ctypes.CFUNCTYPE(None)(ctypes.addressof(ctypes.c_char.from_buffer(code)))()\n";
    program(&cluster, "call", format!("#!/usr/bin/python3\n{call}"));
    let status = |line: &str| cluster.shell(ALICE, &format!("{line} 2> /dev/null; echo $?")).output().unwrap().stdout;
    assert_eq!(status("srun --mem=100 ./call"), status("./call"));
}

#[test]
fn the_doctor_tries_the_machines_runc_and_criu() {
    let cluster = cluster();
    let doctor = || cluster.run(User::Root, "gpun", &["doctor"]);
    let well = doctor();
    assert!(well.code == 0 && well.out.ends_with("This machine can save jobs.\n"), "{well:?}");
    assert!(well.out.contains("sealed move: a sealed job was saved, and continued"), "{well:?}");
    let at = |check: &str| well.out.lines().find(|line| line.contains(check)).unwrap().rsplit(' ').next().unwrap();
    let (runc, criu) = (at("runc: "), at("CRIU: "));

    // runc 1.4 takes no --criu, and this CRIU has another name and place.
    let refusing = |word: &str| {
        let script =
            format!("#!/bin/sh\ncase \"$*\" in *{word}*) echo no {word} here >&2; exit 1;; esac\nexec {runc} \"$@\"\n");
        program(&cluster, &format!("runc{word}"), script)
    };
    let calls = cluster.work().join("calls");
    let noting =
        format!("#!/bin/sh\ncase $0 in */doctor/*) echo $0 >> {};; esac\nexec {criu} \"$@\"\n", calls.display());
    let noting = program(&cluster, "criu-4", noting);
    assert_eq!(configure(&cluster, &format!("runc = {:?}\ncriu = {noting:?}\n", refusing("--criu"))), "");
    assert_eq!(doctor().code, 0);
    assert!(
        ["/doctor/from/", "/doctor/to/"].iter().all(|node| cluster.read("calls").contains(node)),
        "it saves and restores"
    );

    for (word, said) in [("--leave-running", "cannot be saved"), ("restore", "cannot continue here")] {
        configure(&cluster, &format!("runc = {:?}\n", refusing(word)));
        let ill = doctor();
        assert!(
            ill.code == 1 && ill.out.contains(&format!("{said}: the OCI runtime says `no {word} here`")),
            "{ill:?}"
        );
    }
    let old = program(&cluster, "old", "#!/bin/sh\necho Version: 3.17.1\n");
    let warned = configure(&cluster, &format!("criu = {old:?}\n"));
    assert!(["cannot save jobs", "3.17.1", "install-criu"].iter().all(|words| warned.contains(words)), "{warned}");
    for trial in ["doctor", "doctor-sealed"].map(|name| cluster.dir().join(name)) {
        assert_eq!((trial.exists(), Leftovers::node_cgroups(&trial)), (false, Vec::new()));
    }
}

#[test]
fn a_shutdown_is_a_drain_that_ends_with_it() {
    let cluster = cluster();
    // The owner has n2, and still has it afterwards.
    gpun(&cluster, &["drain", "--node", "n2", "--reason", "mine"]);
    let job = count(&cluster, ALICE, "out", "");
    let stop_service = |system_state: &str| {
        program(&cluster, "systemctl", format!("#!/bin/sh\necho {system_state}\n"));
        let mut stop = cluster.command(User::Root, "gpun");
        let ran = stop.args(["down", "--service"]).env("PATH", cluster.work()).env("MAINPID", "1").output().unwrap();
        assert!(String::from_utf8_lossy(&ran.stdout).contains("is down"), "{ran:?}");
    };
    assert_eq!(gpun(&cluster, &["down", "--service"]).out, "", "a service that has ended by itself stops nothing");

    // A restart of the service, as at an upgrade.
    stop_service("running");
    cluster.wait_more_lines("out", 5);
    cluster.start();
    assert_eq!(cluster.shown(job, "Restarts"), "0");

    stop_service("stopping");
    assert_safe!(cluster.leftovers().cgroups.is_empty(), "the job is still here");
    cluster.power_off();
    cluster.start();
    cluster.wait_more_lines("out", 5);
    assert_whole(&cluster, job, "out");
    assert_eq!(cluster.run(ALICE, "sinfo", &["-h", "-N", "-o", "%N %E"]).out, "n1 none\nn2 mine\n");
}
