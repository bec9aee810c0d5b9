//! Steps with many tasks on many nodes, and what becomes of one when something of it is killed.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    net::TcpStream,
    os::{fd::FromRawFd, unix::fs::PermissionsExt},
    process::Stdio,
};

use gpun_e2e::{Cluster, User};
use gpun_proto::step::{SOCKET_FOLDER, socket_name};
use nix::{
    libc,
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const TOML: &str = "[cluster]\nname = \"many\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);

fn out(cluster: &Cluster, line: &str) -> String {
    let ran = cluster.shell(ALICE, line).output().expect("a shell");
    assert!(ran.status.success(), "{line}: {}\n{}", String::from_utf8_lossy(&ran.stderr), cluster.logs());
    String::from_utf8(ran.stdout).expect("text")
}

#[test]
fn no_line_is_lost_or_mixed() {
    let cluster = Cluster::up(&["--nodes", "4", "--cpus", "64", "--mem", "4000"], TOML);
    let lines =
        out(&cluster, "srun -N4 -n256 -l sh -c 'for i in 1 2 3 4 5 6 7 8 9; do echo $i of $SLURM_PROCID; done'");
    let seen: BTreeSet<(u32, u32)> = lines
        .lines()
        .map(|line| {
            let (label, text) = line.split_once(": ").expect("a label");
            let (number, task) = text.split_once(" of ").expect("a whole line");
            assert_eq!(label.trim(), task, "{line}");
            (task.parse().unwrap(), number.parse().unwrap())
        })
        .collect();
    assert_eq!((lines.lines().count(), seen.len()), (256 * 9, 256 * 9));

    let script = "#!/bin/bash\nfor i in $(seq 200); do srun -n1 --overlap echo $i & done; wait\n";
    let job = cluster.sbatch_script(ALICE, &["-n8", "--mem=2000", "-o", "steps", "-e", "waits"], script.as_bytes());
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    let steps: BTreeSet<String> = cluster.read("steps").lines().map(str::to_owned).collect();
    assert_eq!(steps, (1..=200).map(|i| i.to_string()).collect(), "{}{}", cluster.read("waits"), cluster.logs());

    let sums = out(
        &cluster,
        "srun --mem=100 bash -c 'mkfifo pipe; sha256sum < pipe > there & head -c 200M /dev/urandom | tee pipe; wait' | sha256sum; cat there",
    );
    let sums: BTreeSet<&str> = sums.lines().collect();
    assert_eq!(sums.len(), 1, "{sums:?}");
    cluster.wait_clean();
}

/// A node on another machine has no socket on this one.
#[test]
fn steps_cross_the_network() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    for node in ["n1", "n2"] {
        fs::remove_file(cluster.dir().join(SOCKET_FOLDER).join(socket_name(node))).expect("the node's socket");
    }
    let said = out(&cluster, "echo in | srun -N2 -l sh -c 'cat; echo $SLURM_NODEID; exit 0'");
    let mut lines: Vec<_> = said.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["0: 0", "0: in", "1: 1", "1: in"]);
    assert_eq!(out(&cluster, "srun -N2 -n4 sh -c 'exit $SLURM_PROCID' || echo $?"), "3\n");
    // The task waits for its child: as in Slurm, what outlives a task may be ended before it prints.
    let sums = "srun --mem=100 bash -c 'mkfifo pipe; sha256sum < pipe >&2 & head -c 50M /dev/urandom | tee pipe; wait' 2>there | sha256sum > here; diff here there";
    assert_eq!(out(&cluster, sums), "");
    let job = cluster.sbatch_script(ALICE, &["-N2", "-o", "inner"], b"#!/bin/bash\nsrun -l hostname | sort\n");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.read("inner"), "0: n1\n1: n2\n");
    cluster.wait_clean();
}

#[test]
fn a_file_reaches_all_nodes_of_a_job() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    // The nodes of this cluster see the same /tmp only where they share it: here each has its job's own.
    let script = "#!/bin/bash\nexec 2>&1\nhead -c 3000000 /dev/urandom > data; chmod 640 data; touch -d @1000 data\n\
        sbcast -p data /tmp/copy; echo $?\nsrun -l stat -c '%a %Y %s' /tmp/copy | sort\n\
        srun sha256sum < /dev/null /tmp/copy data | cut -c1-64 | sort -u | wc -l\n\
        sbcast data /tmp/copy 2>&1 | sort; echo ${PIPESTATUS[0]}\nsbcast -f data /tmp/copy; echo $?\n\
        sbcast data /none/copy 2>&1 | sort; echo ${PIPESTATUS[0]}\nsbcast none /tmp/x; echo $?\nsbcast data data/; echo $?\n";
    let job = cluster.sbatch_script(ALICE, &["-N2", "--ntasks-per-node=1", "-o", "said"], script.as_bytes());
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    let each = |what: &str| ["n1", "n2"].map(|n| format!("sbcast: error: REQUEST_FILE_BCAST({n}): {what}\n")).concat();
    let right = [
        "0\n0: 640 1000 3000000\n1: 640 1000 3000000\n1\n",
        &each("File exists"),
        "17\n0\n",
        &each("No such file or directory"),
        "2\nsbcast: error: Can't open `none`: No such file or directory\n255\n",
        "sbcast: error: Target filename cannot be a directory.\n1\n",
    ];
    assert_eq!(cluster.read("said"), right.concat());
    cluster.wait_clean();
}

/// Cuts a process's connections to other machines, as a network does that breaks; gives how many.
#[allow(unsafe_code)] // There is no other way to another process's socket.
fn cut(pid: u32) -> usize {
    // SAFETY: all arguments are integers; the descriptor is new.
    let process = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) } as i32;
    if process < 0 {
        return 0;
    }
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
    let numbers = descriptors.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok());
    let cut = numbers.filter(|number| {
        // SAFETY: the same.
        let copy = unsafe { libc::syscall(libc::SYS_pidfd_getfd, process, *number, 0) } as i32;
        if copy < 0 {
            return false;
        }
        // SAFETY: nobody else has the copy.
        let socket = unsafe { TcpStream::from_raw_fd(copy) };
        let nowhere = libc::sockaddr { sa_family: libc::AF_UNSPEC as u16, sa_data: [0; 14] };
        let size = size_of::<libc::sockaddr>() as u32;
        // SAFETY: the address lives through the call. For a socket that is connected it means a reset.
        socket.peer_addr().is_ok() && unsafe { libc::connect(copy, &raw const nowhere, size) } == 0
    });
    let count = cut.count();
    // SAFETY: it was opened above.
    unsafe { libc::close(process) };
    count
}

/// Nothing is lost or comes twice, however often the network breaks.
#[test]
fn a_step_outlives_its_connections() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let away = |node| fs::remove_file(cluster.dir().join(SOCKET_FOLDER).join(socket_name(node)));
    out(&cluster, "head -c 50M /dev/urandom > data");
    let count = "i=0; while [ $i -lt 200 ]; do i=$((i+1)); echo $i; sleep 0.01; done; exit 3";
    let lines = [
        (format!("exec srun -N2 -o count-%t sh -c '{count}'"), 3, "count-1"),
        ("exec srun -n1 cat < data > copy".to_owned(), 0, "copy"),
        (format!("exec srun -N2 -o late-%t sh -c '{count}'"), 3, "late-1"),
    ];
    let mut restarted = false;
    for (line, status, file) in &lines {
        for node in ["n1", "n2"] {
            let _ = away(node);
        }
        let errors = File::create(cluster.work().join("errors")).unwrap();
        let mut srun = cluster.shell(ALICE, line).stderr(errors).spawn().expect("a shell");
        let (mut cuts, mut seen) = (0, 0);
        let ended = cluster.wait(line, || {
            // Each connection brings something before it is cut.
            let size = fs::metadata(cluster.work().join(file)).map_or(0, |meta| meta.len());
            if size > seen {
                (seen, cuts) = (size, cuts + cut(srun.id()));
            }
            if *file == "late-1" && cuts > 0 && !restarted {
                // The daemon finds its port again.
                cluster.kill("run/gpund-n2.pid");
                cluster.start();
                restarted = true;
            }
            srun.try_wait().unwrap()
        });
        assert_eq!(ended.code(), Some(*status), "{line}\n{}", cluster.read("errors"));
        assert!(cuts > 1, "{line}: {cuts}");
    }
    let counted: String = (1..=200).map(|i| format!("{i}\n")).collect();
    for file in ["count-0", "count-1", "late-0", "late-1"] {
        assert_eq!(cluster.read(file), counted, "{file}");
    }
    assert_eq!(out(&cluster, "cmp data copy"), "");
    cluster.wait_clean();
}

/// Processes of this node's whose command line has these words.
fn of_node(cluster: &Cluster, node: &str, words: &str) -> Vec<i32> {
    let folder = cluster.dir().join("nodes").join(node);
    let processes = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let is_meant = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        line.contains(words) && line.contains(&*folder.to_string_lossy())
    };
    processes.filter(is_meant).collect()
}

/// Whatever of a step on two nodes is killed, it ends, or goes on to its end; and nothing is left of it.
#[test]
fn a_step_survives_or_ends_whatever_is_killed() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    // What is killed, and whether the step goes on.
    for (what, goes_on) in
        [("srun", false), ("step", false), ("supervisor", false), ("gpund", true), ("controller", true)]
    {
        let line = "exec srun -N2 sh -c 'touch begun-$SLURM_PROCID; until [ -e go ]; do sleep 0.05; done'";
        let mut srun = cluster.shell(ALICE, line).stderr(Stdio::null()).spawn().expect("a shell");
        let begun = || ["begun-0", "begun-1"].iter().all(|file| cluster.read_if(file).is_some()).then_some(());
        cluster.wait("the step runs", begun);
        let hit = |pids: Vec<i32>| {
            assert!(!pids.is_empty(), "{what}");
            pids.into_iter().for_each(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL).expect("killed"));
        };
        match what {
            "srun" => srun.kill().expect("killed"),
            "step" => hit(of_node(&cluster, "n2", "gpund-shim step ")),
            "supervisor" => hit(of_node(&cluster, "n2", "gpund-shim /")),
            "gpund" => cluster.kill("run/gpund-n2.pid"),
            _ => cluster.kill("ctl.pid"),
        }
        cluster.start();
        if goes_on {
            cluster.touch("go");
        }
        let ended = cluster.wait(&format!("srun ends after {what}"), || srun.try_wait().unwrap());
        assert_eq!(ended.success(), goes_on, "{what}: {ended:?}");
        cluster.wait_clean();
        for file in ["begun-0", "begun-1", "go"] {
            let _ = fs::remove_file(cluster.work().join(file));
        }
    }
}

/// A step's process waits for its job's container. Whatever happens meanwhile, its task runs once or never, and nothing is left.
#[test]
fn a_step_that_waits_for_its_container_runs_at_most_once() {
    let hooks = tempfile::tempdir().unwrap();
    let (prolog, open) = (hooks.path().join("prolog"), hooks.path().join("open"));
    fs::write(&prolog, format!("#!/bin/sh\nuntil rm {} 2>/dev/null; do sleep 0.02; done\n", open.display())).unwrap();
    fs::set_permissions(&prolog, fs::Permissions::from_mode(0o755)).unwrap();
    let cluster = Cluster::up_on(&format!("{TOML}[[node]]\nname = \"n1\"\n"), &format!("prolog = {prolog:?}\n"));
    let waiting = || of_node(&cluster, "n1", "gpund-shim step ");
    for what in ["nothing", "step", "gpund", "job"] {
        let line = format!("exec srun sh -c 'echo ran >> {what}'");
        let mut srun = cluster.shell(ALICE, &line).stderr(Stdio::null()).spawn().expect("a shell");
        let step = cluster.wait("the step's process is there", || waiting().pop());
        match what {
            "step" => kill(Pid::from_raw(step), Signal::SIGKILL).expect("killed"),
            "gpund" => cluster.kill("run/gpund-n1.pid"),
            "job" => assert_eq!(cluster.run(ALICE, "scancel", &["--me"]).code, 0),
            _ => {}
        }
        cluster.wait("it is gone", || (what == "nothing" || !waiting().contains(&step)).then_some(()));
        cluster.start();
        fs::write(&open, "").unwrap();
        let ended = cluster.wait(&format!("srun ends after {what}"), || srun.try_wait().unwrap());
        cluster.wait_clean();
        let ran = (what != "job").then_some("ran\n");
        assert_eq!((ended.success(), cluster.read_if(what).as_deref()), (ran.is_some(), ran), "{what}");
    }
}
