//! Tests sealed jobs on machines that are apart: what a job can reach there, how it moves, and what the owner sees.
//!
//! A machine that is *apart* shares no users or files with the cluster. In these tests `home` is the machine `m1`,
//! which runs the controller and on which users submit jobs. Each `lab` is a machine that has joined as apart. Jobs are
//! submitted from the folder `p`, which is their workspace.

use std::{
    fs,
    io::Write,
    net::{TcpListener, TcpStream, UdpSocket},
    os::{
        linux::net::SocketAddrExt,
        unix::{
            fs::{PermissionsExt, symlink},
            net::{SocketAddr, UnixListener},
        },
    },
    path::PathBuf,
    process::Command,
    thread,
    time::{Duration, Instant, SystemTime},
};

use gpun_e2e::{COUNT, Campus, LinkDirection, Site, User, assert_counted, processes, rounds, small_image};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const TOML: &str = "[cluster]\nkill_wait_s = 2\ndef_mem_per_cpu = 200\n";
const ALICE: User = User::Guest(61001);

/// An address in the test's own network namespace that plays the part of the internet.
const INTERNET: &str = "203.0.113.9";

/// Starts a cluster on the first machine, and joins `labs` others as apart. Creates the image and alice's workspace.
fn start_campus(labs: usize) -> Campus {
    join_labs(Campus::empty(), labs)
}

fn join_labs(campus: Campus, labs: usize) -> Campus {
    let home = &campus.0[0];
    home.begin(TOML);
    for lab in &campus.0[1..=labs] {
        let said = lab.join(home, "--apart");
        assert!(said.contains("This machine is apart"), "{said}");
    }
    small_image(home);
    home.sh(ALICE, "mkdir p");
    campus
}

/// Submits a sealed job from the workspace, and returns its id. Its output goes to `p/out`, unless `options` has `-o`.
fn submit(home: &Site, user: User, options: &str, script: &str) -> u32 {
    fs::write(home.work().join("script"), format!("#!/bin/sh\n{script}\n")).unwrap();
    let line =
        format!("cd p; sbatch --parsable --workspace=sync --container-image=../e.tar -o out {options} ../script");
    home.sh(user, &line).trim().parse().unwrap()
}

/// Runs `gpun invite` with `options`, and returns the invitation that `gpun join` takes.
fn invite(home: &Site, options: &str) -> String {
    let said = home.gpun(format!("invite {options}").trim_end());
    assert!(said.contains("within one hour"), "{said}");
    said.split_whitespace().last().unwrap().to_owned()
}

/// Waits until a file in the work folder contains `text`.
#[track_caller]
fn wait_for_text(home: &Site, file: &str, text: &str) {
    home.wait(&format!("{file} contains {text:?}"), || home.read(file).contains(text).then_some(()));
}

/// Starts a thread that sends a greeting on every connection to `listener`.
fn spawn_greeter(listener: TcpListener) {
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(b"reached");
        }
    });
}

/// Starts a name server that answers every query with the address [`INTERNET`].
fn spawn_name_server(socket: UdpSocket) {
    /// The DNS header after the query's id: a response without an error, with one question and one answer.
    const HEADER: &[u8] = &[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    /// An A record for the name in the question, which is valid for 9 seconds.
    const RECORD: &[u8] = &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 203, 0, 113, 9];
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let id = &query[..2];
            let question = &query[12..length];
            socket.send_to(&[id, HEADER, question, RECORD].concat(), client).unwrap();
        }
    });
}

/// Defines the shell function `reach`, which prints those of its arguments that send a greeting from port 7000.
const REACH: &str =
    "reach() { for at; do [ \"$(sleep 3 | nc -w 3 $at 7000 2> /dev/null)\" ] && echo $at & done | sort; }";

#[test]
fn a_guest_reaches_the_internet_and_nothing_of_the_lab() {
    let campus = start_campus(1);
    let [home, lab, ..] = &campus.0;

    // The internet and the lab both have servers. The lab also has files and a socket that jobs must not find.
    home.sh(User::Root, &format!("PATH=$PATH:/usr/sbin; ip address add {INTERNET}/32 dev lo; touch /etc/of-the-lab"));
    fs::write("/etc/resolv.conf", "nameserver 127.0.0.53\n").unwrap();
    spawn_greeter(TcpListener::bind("0.0.0.0:7000").unwrap());
    spawn_greeter(lab.machine.within(|| TcpListener::bind("0.0.0.0:7000")).unwrap());
    spawn_name_server(lab.machine.within(|| UdpSocket::bind("127.0.0.53:53")).unwrap());
    let _abstract_socket =
        lab.machine.within(|| UnixListener::bind_addr(&SocketAddr::from_abstract_name("of-the-lab")?)).unwrap();
    lab.touch("of-the-lab");
    lab.sh(User::Root, "echo > private; chmod 640 private; grep -x 'apart = true' $GPUN_DIR/gpund.toml");
    lab.machine.run("ip address add 198.51.100.2/24 dev eth0");

    check_default_isolation(home, lab);
    check_offered_network_and_folder(home, lab);
    check_firewall_repair_and_running_job(home, lab);
    check_plain_jobs_are_kept_off(home);
    check_leaving_and_rejoining(home, lab);
}

/// Checks that without a policy, a job reaches only the internet and sees none of the lab's files, users or sockets.
fn check_default_isolation(home: &Site, lab: &Site) {
    let addresses = format!("127.0.0.1 169.254.77.1 10.77.2.2 198.51.100.2 10.77.2.1 10.77.0.1 {INTERNET}");
    let script = format!(
        "{REACH}; id -u; [ $(awk '{{ print $2; exit }}' /proc/self/uid_map) -gt 2000000000 ] || echo it is not mapped\n\
         touch /tmp/of-the-lab; ls -d /usr /sys/kernel /opt/*/bin/srun 2> /dev/null; grep -s ^daemon: /etc/passwd\n\
         find / -path /proc -prune -o -path /sys -prune -o -name of-the-lab -print 2> /dev/null\n\
         grep of-the-lab /proc/net/unix; reach {addresses}\n\
         nslookup -type=a some.name | grep -c {INTERNET}; srun sh -c 'echo a step'"
    );
    for (user, uid) in [(ALICE, 61001), (User::Root, 0)] {
        let job = submit(home, user, "", &script);
        assert_eq!(home.wait_over(job), "COMPLETED", "{}{}", home.read("p/out"), lab.logs());
        assert_eq!(
            home.read("p/out"),
            format!("{uid}\n/opt/gpunion/bin/srun\n/sys/kernel\n/tmp/of-the-lab\n{INTERNET}\n1\na step\n")
        );
        assert_eq!(home.shown(job, "BatchHost"), "m2");
    }

    // As a control, the lab's own programs do reach these things while the rules for guests are in force.
    lab.machine.run("grep of-the-lab /proc/net/unix");
    lab.machine.run("grep ^daemon: /etc/passwd");
    for address in addresses.split(' ').filter(|address| !address.starts_with("169.254.")) {
        lab.machine.within(|| TcpStream::connect((address, 7000))).expect(address);
    }
}

/// Checks that a job reaches the network that the owner's policy names, and may only read the folder that it offers.
fn check_offered_network_and_folder(home: &Site, lab: &Site) {
    let offer = format!("offer = {{ data = {:?} }}", lab.work());
    let neighbour = format!("10.77.2.1\n{INTERNET}\n");
    let own_address = format!("10.77.2.2\n{INTERNET}\n");

    // Each row has the job's user, the policy's `network`, and the addresses that the job reaches.
    let rows = [
        (ALICE, "10.77.2.1", &*neighbour),
        (ALICE, "10.77.2.0/24", &neighbour),
        (User::Root, "10.77.2.2", &own_address),
        (ALICE, "none", ""),
    ];
    for (user, network, reached) in rows {
        lab.sh(User::Root, &format!("echo 'network = \"{network}\"\n{offer}' | gpun policy edit -"));
        home.wait("m2 offers the folder", || (home.sh(ALICE, "sinfo -h -n m2 -o %f") == "data\n").then_some(()));
        let script = format!(
            "{REACH}; reach 10.77.2.1 10.77.2.2 {INTERNET}; cd /offers/data; ls | grep lab\n\
             cat of-the-lab && test -e private && ! cat private 2> /dev/null && ! touch x 2> /dev/null"
        );
        let job = submit(home, user, "-C data", &script);
        assert_eq!(
            (home.wait_over(job), home.read("p/out")),
            ("COMPLETED".to_owned(), format!("{reached}of-the-lab\n"))
        );
    }
}

/// Returns the output of `nft list OBJECTS` on a machine.
fn nft_list(site: &Site, objects: &str) -> Vec<u8> {
    site.machine.command().args(["nft", "list", objects]).output().unwrap().stdout
}

/// Checks that the node repairs its firewall rules while a job runs, and that the lab's users cannot reach that job.
fn check_firewall_repair_and_running_job(home: &Site, lab: &Site) {
    lab.sh(User::Root, "echo | gpun policy edit -");
    // The job listens on port 5000, which is 1388 in the hexadecimal of `/proc/net/tcp`.
    let listens = "nc -l -p 5000 -e true & until grep -q :1388 /proc/net/tcp*; do sleep 0.1; done";
    let job = submit(home, ALICE, "-o waits", &format!("{listens}; echo waits; sleep 1000"));
    wait_for_text(home, "p/waits", "waits");

    // The lab reloads its firewall, and then changes the node's table.
    lab.machine.run("nft flush ruleset");
    home.wait("the rules are back", || (!nft_list(lab, "tables").is_empty()).then_some(()));
    let table = String::from_utf8(nft_list(lab, "tables")).unwrap().replace("table ", "").trim().to_owned();
    let intact_rules = nft_list(lab, "ruleset");
    for change in [format!("flush table {table}"), format!("insert rule {table} guests accept")] {
        lab.machine.run(&format!("nft {change}"));
        home.wait(&format!("`nft {change}` is undone"), || (nft_list(lab, "ruleset") == intact_rules).then_some(()));
    }

    assert!(lab.machine.within(|| TcpStream::connect("127.0.0.1:5000")).is_err(), "the job has a port of the machine");
    // On the lab's machine, alice's uid belongs to somebody else.
    assert_ne!(lab.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    assert_eq!(home.state(job), "RUNNING");
    home.sh(ALICE, &format!("scancel {job}"));
    home.wait_over(job);
}

/// Checks that a plain job cannot use the lab's machine, and that its user is told what to do. Leaves `home` drained.
fn check_plain_jobs_are_kept_off(home: &Site) {
    let refusal = home.run(ALICE, "sbatch", &["-w", "m2", "--wrap", "true"]).err;
    assert!(refusal.contains("m2 does not have your home: add --workspace=sync"), "{refusal}");

    home.gpun("drain");
    let job = home.sbatch(ALICE, &["--wrap", "true"]);
    home.wait("`gpun why` suggests a sealed job", || {
        home.sh(ALICE, &format!("gpun why {job}")).contains("--workspace=sync").then_some(())
    });
}

/// Checks that the lab's machine cannot join as a shared one while it is marked as apart, and that it leaves cleanly.
fn check_leaving_and_rejoining(home: &Site, lab: &Site) {
    let join_as_shared = format!("join {} --name m2", invite(home, ""));
    assert!(lab.try_gpun(&join_as_shared).err.contains("is apart: run `gpun leave` first"));

    lab.gpun("leave");
    assert_eq!((nft_list(lab, "tables"), lab.leftovers()), Default::default());
    assert_eq!(lab.sh(User::Root, "find /run -maxdepth 1 -lname \"$GPUN_DIR/*\""), "");

    lab.sh(User::Root, "mkdir $GPUN_DIR; echo 'apart = true' > $GPUN_DIR/gpund.toml");
    assert!(lab.try_gpun(&join_as_shared).err.contains("has `apart = true`"));
    lab.join(home, "--apart");
}

/// Waits until a counting job runs on `site`, and checks its memory limit. Returns the job's map of user ids there.
fn wait_until_counting_on(site: &Site, home: &Site, job: u32) -> String {
    let running_there = format!("{} RUNNING", site.name);
    home.wait(&format!("the job runs on {}", site.name), || (home.field(job, "%N %T")? == running_there).then_some(()));
    home.wait_more_lines("p/out", 20);
    assert!(has_job_with_default_memory_limit(site), "the job has no memory limit on {}", site.name);
    home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} sh -c 'cat /proc/self/uid_map'"))
}

/// Returns whether a job's control group on `site` is limited to the 200 MiB that [`TOML`] sets.
fn has_job_with_default_memory_limit(site: &Site) -> bool {
    for group in site.leftovers().cgroups {
        for file in ["memory.max", "memory.limit_in_bytes"] {
            if fs::read_to_string(format!("{group}/{file}")).is_ok_and(|limit| limit == "209715200\n") {
                return true;
            }
        }
    }
    false
}

/// The number of rows of `calls.c` that every sealed job is allowed. The next is for profiling, and the rest are refused.
const ALLOWED_CALLS: usize = 10;

/// Checks which system calls a new process of a job may make, and that the machine's details are masked.
fn check_confinement(home: &Site, job: u32, may_profile: bool) {
    let in_job = |line: &str| home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} --chdir $PWD/p {line}"));
    let rows = in_job("./calls");
    assert_eq!(rows.lines().count(), 28, "{rows}");
    for (index, row) in rows.lines().enumerate() {
        let is_allowed = index < ALLOWED_CALLS + usize::from(may_profile);
        assert!(row.ends_with(if is_allowed { ": allowed" } else { ": refused" }), "{rows}");
    }
    assert_eq!(in_job("sh -c 'cat /proc/interrupts; ls /sys/firmware; ! touch /sys/firmware/x 2> /dev/null'"), "");
}

/// With `GPUN_LAST_RELEASE`, the job starts on a lab that has that release.
#[test]
fn soak_a_job_moves_between_both_kinds_of_machine_with_its_connection_and_its_files() {
    let campus = Campus::empty();
    let release = std::env::var_os("GPUN_LAST_RELEASE").map(|folder| PathBuf::from(folder).join("gpun"));
    if let Some(gpun) = &release {
        campus.0[1].install(gpun.clone());
    }
    let campus = join_labs(campus, 2);
    let [home, first, second, _] = &campus.0;

    // The labs accept no incoming connections, and use the system's runc as the released versions do.
    for lab in [first, second] {
        let settings = lab.dir().join("gpund.toml");
        fs::write(&settings, format!("runc = \"runc\"\n{}", fs::read_to_string(&settings).unwrap())).unwrap();
        lab.gpun("down --keep-jobs");
        lab.gpun("up");
        lab.machine.run("iptables -A INPUT -i eth0 -p tcp --syn -j DROP");
    }
    second.gpun("drain");
    second.sh(User::Root, "echo 'profiling = true' | gpun policy edit -");
    home.sh(User::Root, concat!("cc -static -pthread -o p/calls '", env!("CARGO_MANIFEST_DIR"), "/src/calls.c'"));

    // The job writes each number to its output, to a file, and through a connection to itself into another file.
    let script = format!(
        "echo start >> starts; nc -l -p 5000 -e sh -c 'cat > received' & until grep -q :1388 /proc/net/tcp*; do sleep 0.1; done\n\
         ({COUNT}) | while read -r line; do echo $line > /dev/stdout; echo $line >&2; echo $line >&3; done 3> written | nc 127.0.0.1 5000; wait"
    );
    let job = submit(home, ALICE, "", &script);
    let mut uid_maps = vec![wait_until_counting_on(first, home, job)];
    if release.is_none() {
        check_confinement(home, job, false);
    }

    // The job moves from a lab to the home machine, and then to the other lab. It needs nothing from the first lab.
    for (from, to) in [(first, home), (home, second)] {
        to.gpun("resume");
        let said = from.gpun("drain --now");
        assert!(!said.contains("starts again"), "{said}");
        first.power_off();
        uid_maps.push(wait_until_counting_on(to, home, job));
        check_confinement(home, job, to.name == second.name);
    }
    assert!(uid_maps.iter().any(|map| *map != uid_maps[0]), "{uid_maps:?}");

    // The job has started only once, and no copy of its count has a gap or a repeat.
    home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} --chdir $PWD/p sh -c ': > stop'"));
    assert_eq!(home.wait_over(job), "COMPLETED");
    assert_counted(&home.read("p/written"));
    let out: String = home.read("p/out").split_inclusive('\n').filter(|line| !line.contains(':')).collect();
    assert_eq!([out, home.read("p/received")], [home.read("p/written"), home.read("p/written")]);
    assert_eq!(home.read("p/starts"), "start\n");
}

#[test]
fn the_next_node_unpacks_a_jobs_memory_while_that_is_being_stored_and_a_power_cut_only_pauses_that() {
    let cut_power = |lab: &Site, job| {
        let mark = lab.dir().join(format!("nodes/m2/jobs/{job}.1/dump.flushed"));
        lab.wait("the dump is flushed", || mark.exists().then_some(()));
        lab.power_off();
        lab.gpun("up");
    };
    let sent_bytes = stream_memory("accept", cut_power, |campus, job| {
        // The first lab still has the memory, which has not changed, when the job returns.
        let [home, first, second, _] = &campus.0;
        home.gpun("drain");
        second.gpun("drain --now");
        let before = first.link_bytes(LinkDirection::Received);
        first.gpun("resume");
        wait_until_counting_on(first, home, job);
        let received_bytes = first.link_bytes(LinkDirection::Received) - before;
        assert!(received_bytes < 5_000_000, "{received_bytes}");
    });
    // The chunks that were on their way are sent again.
    assert!((20_000_000..30_000_000).contains(&sent_bytes), "{sent_bytes}");
}

#[test]
fn a_jobs_memory_passes_firewalls_that_drop_bulk_connections_and_gpun_down_waits_for_it() {
    assert!((1..100_000).contains(&stream_memory("drop", |lab, _| drop(lab.gpun("down")), |_, _| {})));
}

/// Moves a job between labs whose firewalls have this verdict on bulk connections. Returns what the first has sent on those.
///
/// `interrupt` gets the first lab and the job while that is being sent, and `then` is called after the move.
fn stream_memory(verdict: &str, interrupt: fn(&Site, u32), then: fn(&Campus, u32)) -> u64 {
    // The first packet has 52 bytes of headers, a `b` and a token.
    const MARK_BULK: &str = "meta l4proto tcp meta length 85 @th,256,8 0x62 ct mark set 7";
    let campus = start_campus(2);
    let [home, first, second, _] = &campus.0;
    for lab in [first, second] {
        let chain = format!("type filter hook output priority 0; {MARK_BULK}; ct mark 7 counter {verdict};");
        lab.machine.run(&format!("nft table ip lab {{ chain out {{ {chain} }}; }}"));
    }
    let settings = first.dir().join("gpund.toml");
    fs::write(&settings, format!("vault_mib_s = 2\n{}", fs::read_to_string(&settings).unwrap())).unwrap();
    first.gpun("down --keep-jobs");
    first.gpun("up");
    second.gpun("drain");

    // `dd` holds the bytes in its memory until they are read.
    let script = format!(
        "echo start >> starts; mkfifo /tmp/copy; md5sum < /tmp/copy > before &\n\
         head -c 20000000 /dev/urandom | tee /tmp/copy | dd bs=20000000 iflag=fullblock 2> /dev/null | \
         (until [ -s before ]; do sleep 0.1; done; ({COUNT}) < /dev/null; md5sum > after)"
    );
    let job = submit(home, ALICE, "", &script);
    wait_until_counting_on(first, home, job);
    second.gpun("resume");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The daemon may stop before the drain has seen that the machine is free.
            let ran = first.try_gpun("drain --now");
            assert!(ran.code == 0 || !ran.out.contains(" is yours"), "{ran:?}");
        });
        let find_drafts = format!("ls {}/nodes/*/arrivals/{job} 2> /dev/null || true", second.dir().display());
        home.wait("the next node has a draft", || second.sh(User::Root, &find_drafts).contains("draft-").then_some(()));
        interrupt(first, job);
    });
    wait_until_counting_on(second, home, job);
    then(&campus, job);

    home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} --chdir $PWD/p sh -c ': > stop'"));
    assert_eq!(home.wait_over(job), "COMPLETED");
    assert_eq!([home.read("p/starts"), home.read("p/after")], ["start\n".to_owned(), home.read("p/before")]);
    let rules = String::from_utf8(nft_list(first, "table ip lab")).unwrap();
    rules.split_whitespace().skip_while(|word| *word != "bytes").nth(1).unwrap().parse().unwrap()
}

/// Returns `/proc/PID/cgroup` of the first process whose command line contains `arguments`.
fn cgroups_of(arguments: &[&str]) -> Option<String> {
    let pid = *processes(arguments).first()?;
    fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()
}

/// Reads a file in the control group of the process with these arguments, with cgroup v1 or v2.
fn read_cgroup_file(arguments: &[&str], controller: &str, v1_file: &str, v2_file: &str) -> Option<String> {
    let groups = cgroups_of(arguments)?;
    let path = match groups.lines().find_map(|line| line.split_once(&format!(":{controller}:"))) {
        Some((_, group)) => format!("/sys/fs/cgroup/{controller}{group}/{v1_file}"),
        None => format!("/sys/fs/cgroup{}/{v2_file}", groups.rsplit_once("0::")?.1.trim_end()),
    };
    Some(fs::read_to_string(path).ok()?.trim_end().to_owned())
}

/// Waits until the process with these arguments is limited to CPU 0 and to `mib` MiB of memory.
#[track_caller]
fn wait_for_limits(home: &Site, arguments: &[&str], mib: u64) {
    home.wait(&format!("{arguments:?} has one CPU and {mib} MiB"), || {
        let memory = read_cgroup_file(arguments, "memory", "memory.limit_in_bytes", "memory.max")?;
        let cpus = read_cgroup_file(arguments, "cpuset", "cpuset.effective_cpus", "cpuset.cpus.effective")?;
        (memory == (mib << 20).to_string() && cpus == "0").then_some(())
    });
}

/// Sets a policy that lends one CPU and `mib` MiB of memory.
fn set_caps(lab: &Site, mib: u64) {
    lab.sh(User::Root, &format!("echo 'caps = {{ cpus = 1, memory = \"{mib}M\" }}' | gpun policy edit -"));
}

/// Helpers are the processes that work for a job outside its container, such as pasta, which connects its network.
#[test]
fn a_guests_helpers_keep_to_the_caps_and_outlive_its_lack_of_memory() {
    let campus = start_campus(1);
    let [home, lab, ..] = &campus.0;
    set_caps(lab, 700);
    let script = "echo kept > result; echo runs; until [ -e stop ]; do sleep 0.1; done; tail /dev/zero";
    let job = submit(home, ALICE, "-w m2", script);
    wait_for_text(home, "p/out", "runs");

    // The job has 200 MiB. The second cap leaves nothing, so the helpers get their minimum.
    for (cap_mib, helpers_mib) in [(700, 500), (200, 192)] {
        set_caps(lab, cap_mib);
        wait_for_limits(home, &["pasta", "--netns"], helpers_mib);
        wait_for_limits(home, &["/proc/self/exe", "courier"], helpers_mib);
    }

    // The job runs out of memory, and its result still arrives.
    home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} --chdir $PWD/p sh -c ': > stop' || true"));
    assert_eq!(home.wait_over(job), "OUT_OF_MEMORY");
    assert_eq!(home.read("p/result"), "kept\n");

    // A second job ends while the controller is stopped, so the process that sends its results has to wait.
    home.sh(ALICE, "rm p/stop");
    let job =
        submit(home, ALICE, "-w m2 -o second", "grep options /etc/resolv.conf > late; echo runs; exec sleep 4321");
    wait_for_text(home, "p/second", "runs");
    let controller = Pid::from_raw(home.pid("ctl.pid"));
    let sleeper = home.wait("the job sleeps", || processes(&["sleep", "4321"]).first().copied());
    kill(controller, Signal::SIGSTOP).unwrap();
    kill(Pid::from_raw(sleeper), Signal::SIGTERM).unwrap();
    wait_for_limits(home, &["gpund-shim", "send"], 200);

    kill(Pid::from_raw(processes(&["gpund-shim", "send"])[0]), Signal::SIGKILL).unwrap();
    home.wait("a killed sender runs again without the limit", || {
        cgroups_of(&["gpund-shim", "send"])?.contains("_m2/large_helpers").then_some(())
    });
    kill(controller, Signal::SIGCONT).unwrap();
    home.wait_over(job);
    assert_eq!(home.read("p/late"), "options edns0\n");
}

/// A path at which nodes look for pasta before they find the installed one.
const PASTA_OVERRIDE: &str = "/usr/local/sbin/pasta";

/// Mounts an empty file system on a folder, in the test's own mount namespace.
fn mount_empty(folder: &str) {
    assert!(Command::new("mount").args(["-t", "tmpfs", "-o", "mode=755", "empty", folder]).status().unwrap().success());
}

/// Makes nodes run a shell script instead of pasta.
fn replace_pasta(script: &str) {
    replace_program(PASTA_OVERRIDE, script);
}

/// Makes a shell script the only file in `/usr/local/sbin`, where `path` must be. The file appears atomically.
fn replace_program(path: &str, script: &str) {
    mount_empty("/usr/local/sbin");
    let temporary = format!("{path}.new");
    fs::write(&temporary, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(temporary, path).unwrap();
}

/// Submits a job that never runs, and returns whether some node could run it.
fn is_sealing_offered(home: &Site) -> bool {
    let line = "cd p; sbatch --workspace=sync --container-image=../e.tar --begin=now+1hour --wrap true";
    let ran = home.shell(ALICE, line).output().unwrap();
    assert!(ran.status.success() || String::from_utf8_lossy(&ran.stderr).contains("`gpun doctor`"), "{ran:?}");
    ran.status.success()
}

#[test]
fn a_node_offers_sealed_jobs_only_while_one_starts() {
    // With a broken pasta the node offers no sealed jobs, and the doctor says why.
    replace_pasta("echo no way out >&2; exit 1");
    let campus = start_campus(0);
    let home = &campus.0[0];
    assert!(!is_sealing_offered(home));
    let doctor = home.try_gpun("doctor");
    assert!(doctor.code == 1 && doctor.out.contains("cannot start pasta: no way out"), "{doctor:?}");
    assert!(
        doctor.out.ends_with("cannot run jobs with --workspace=sync.\nThis machine can save jobs.\n"),
        "{doctor:?}"
    );

    // A machine that joins is warned of everything that it cannot do.
    let lab = &campus.0[1];
    lab.sh(User::Root, "echo 'criu = \"/bin/false\"' > $GPUN_DIR/gpund.toml");
    let warnings = lab.try_gpun(&format!("join {} --name m2", invite(home, "--apart"))).err;
    for words in ["this machine cannot run jobs with --workspace=sync", "this machine cannot save jobs"] {
        assert!(warnings.contains(words), "{warnings}");
    }
    lab.gpun("leave");
    fs::create_dir(lab.dir()).unwrap();

    // This pasta can begin to fail although its file is unchanged, as after a change of its AppArmor profile.
    replace_pasta("[ ! -e /etc/refused ] && exec /usr/bin/pasta \"$@\"");
    home.wait("a new pasta is tried", || is_sealing_offered(home).then_some(()));
    fs::write("/etc/refused", "").unwrap();
    submit(home, ALICE, "", "true");
    home.wait("the job's failure withdraws the offer", || (!is_sealing_offered(home)).then_some(()));
    fs::remove_file("/etc/refused").unwrap();
    home.gpun("doctor");
    home.wait("the doctor's success restores the offer", || is_sealing_offered(home).then_some(()));
}

/// Waits until exactly `count` jobs have a network. Each such job has one pasta.
#[track_caller]
fn wait_for_connected_jobs(home: &Site, what: &str, count: usize) {
    home.wait(what, || (processes(&["pasta", "--netns"]).len() == count).then_some(()));
}

#[test]
fn each_job_has_ids_of_its_own_and_no_network_without_the_firewall() {
    /// The first id of slot 0. A slot is a range of 2^16 ids.
    const FIRST_ID: u32 = 2_013_265_920;
    mount_empty("/run");

    // The machine's own containers use all slots except pasta's and the three after it.
    let free_slots = [1, 2, 3].map(|slot| FIRST_ID + (slot << 16));
    fs::write("/etc/subuid", format!("carol:{}:{}\n", FIRST_ID + (4 << 16), 1000 << 16)).unwrap();
    fs::write("/etc/subgid", format!("carol:{}:{}\n", FIRST_ID + (1004 << 16), 1044 << 16)).unwrap();
    replace_program("/usr/local/sbin/nft", "[ ! -e /etc/refused ] && exec /usr/sbin/nft \"$@\"");
    let campus = start_campus(0);
    let home = &campus.0[0];

    // Three jobs get one free slot each.
    let mut maps = [1, 2, 3].map(|number| {
        submit(home, ALICE, &format!("-o {number}"), "xargs < /proc/self/uid_map; sleep 1000");
        home.wait("the job prints its map of ids", || {
            home.read_if(&format!("p/{number}")).filter(|map| map.ends_with('\n'))
        })
    });
    maps.sort();
    assert_eq!(maps, free_slots.map(|first| format!("0 {first} 65535\n")));
    home.sh(ALICE, "scancel 2 3");
    wait_for_connected_jobs(home, "one job is left", 1);

    // The firewall rules are lost, and the node cannot restore them because its `nft` fails.
    fs::write("/etc/refused", "").unwrap();
    home.machine.run("/usr/sbin/nft flush ruleset");
    wait_for_connected_jobs(home, "the job is disconnected", 0);
    let refused = submit(home, ALICE, "-o refused", "echo started");
    home.wait("the next job does not start", || (!is_sealing_offered(home)).then_some(()));
    assert!(!home.read("p/refused").contains("started"));
    home.sh(ALICE, &format!("scancel {refused}"));

    fs::remove_file("/etc/refused").unwrap();
    wait_for_connected_jobs(home, "the job is connected again", 1);
}

/// A script around pasta imitates AppArmor. It refuses what pasta's profile refuses, and clears the parent-death
/// signal.
#[test]
fn a_confined_pasta_starts_and_ends_with_its_supervisor() {
    mount_empty("/run");
    fs::write("/run/stub-resolv.conf", "nameserver 127.0.0.53\n").unwrap();
    let _ = fs::remove_file("/etc/resolv.conf");
    symlink("../run/stub-resolv.conf", "/etc/resolv.conf").unwrap();
    replace_pasta(
        "set -e; [ -p /dev/stderr ]; [ ! -L /etc/resolv.conf ]; grep -q 127.0.0.53 /etc/resolv.conf\n\
         case $* in *'--netns /run/user/0/netns/'*) exec setpriv --pdeathsig clear /usr/bin/pasta \"$@\";; esac",
    );
    let campus = start_campus(0);
    let home = &campus.0[0];

    submit(home, ALICE, "", "echo runs; sleep 1000");
    wait_for_text(home, "p/out", "runs");
    let [pasta] = processes(&["pasta", "--netns"])[..] else { panic!("there is not exactly one pasta") };
    let status = fs::read_to_string(format!("/proc/{pasta}/status")).unwrap();
    let supervisor = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()).unwrap();

    // The node's daemon is killed first, so that it cannot clean up after the supervisor.
    home.kill("nodes/m1/gpund.pid");
    kill(Pid::from_raw(supervisor), Signal::SIGKILL).unwrap();
    home.wait("pasta has ended", || processes(&["pasta", "--netns"]).is_empty().then_some(()));
}

const SEALED_SBATCH: &str = "sbatch -Q --container-image=../e.tar --workspace=sync";

/// Runs a shell line as alice, stopping at its first error, and returns how long it took.
fn time_shell(home: &Site, line: &str) -> Duration {
    let begun = Instant::now();
    home.sh(ALICE, &format!("set -e; {line}"));
    begun.elapsed()
}

/// Prints the ratio of two times as a figure of the soak.
fn print_ratio(name: &str, measured: Duration, baseline: Duration) {
    let measured = measured.as_secs_f64();
    let baseline = baseline.as_secs_f64();
    println!("soak: {name} = {:.2} ({measured:.3} s, {baseline:.3} s)", measured / baseline);
}

/// Returns the median time from a submission with the command `sbatch` until the job has written a file.
fn median_start_time(home: &Site, sbatch: &str) -> Duration {
    let mut times = Vec::new();
    for _ in 0..rounds(1, 21) {
        let submitted = SystemTime::now();
        time_shell(home, &format!("cd p; {sbatch} -W -o /dev/null --wrap 'echo $SLURM_JOB_ID > begun'"));
        let begun = fs::metadata(home.work().join("p/begun")).unwrap().modified().unwrap();
        times.push(begun.duration_since(submitted).unwrap());
    }
    times.sort();
    times[times.len() / 2]
}

/// Creates a folder with `files` files of `bytes` random bytes each, and syncs it.
fn create_random_files(home: &Site, folder: &str, files: usize, bytes: usize) {
    let total = files * bytes;
    time_shell(
        home,
        &format!("mkdir {folder}; cd {folder}; head -c {total} /dev/urandom | split -a 4 -b {bytes}; sync -f ."),
    );
}

/// Returns how long it takes to submit a held job with `folder` as its workspace.
fn time_upload(home: &Site, folder: &str) -> Duration {
    time_shell(home, &format!("cd {folder}; {SEALED_SBATCH} -H --wrap true"))
}

/// Submits a job that connects to `listener` with the command `sbatch`, and returns how long sending it `bytes` takes.
fn time_download(home: &Site, sbatch: &str, listener: &TcpListener, bytes: usize) -> Duration {
    time_shell(
        home,
        &format!("cd p; {sbatch} -o got --wrap 'nc {INTERNET} 7000 -e /bin/sh -c \"dd of=/dev/null bs=1M\"'"),
    );
    let (mut stream, _) = listener.accept().unwrap();
    let begun = Instant::now();
    stream.write_all(&vec![0; bytes]).unwrap();
    begun.elapsed()
}

/// Measures a sealed job's start, the upload of its workspace and its network, each against a baseline.
#[test]
fn soak_only_a_sealed_job_beside_a_plain_one() {
    let campus = start_campus(0);
    let home = &campus.0[0];

    let sealed_start = median_start_time(home, SEALED_SBATCH);
    let plain_start = median_start_time(home, "sbatch -Q");
    print_ratio("a sealed job's start over a plain one's", sealed_start, plain_start);

    let files = rounds(100, 10_000);
    create_random_files(home, "large", files, 100_000);
    // rsync must run first, because a file that was written just before its upload is uploaded again the next time.
    let rsync = time_shell(home, "rsync -a large/ copy; sync -f copy");
    print_ratio("a workspace over rsync, both until it is on disk", time_upload(home, "large"), rsync);
    print_ratio("the same unchanged over that rsync", time_upload(home, "large"), rsync);

    create_random_files(home, "few", files / 4, 1000);
    create_random_files(home, "many", files / 4 * 10, 1000);
    print_ratio("ten times the files", time_upload(home, "many"), time_upload(home, "few"));

    home.sh(User::Root, &format!("PATH=$PATH:/usr/sbin; ip address add {INTERNET}/32 dev lo; scancel -u 61001"));
    let listener = TcpListener::bind("0.0.0.0:7000").unwrap();
    let bytes = rounds(1, 2000) << 20;
    let sealed_download = time_download(home, SEALED_SBATCH, &listener, bytes);
    let plain_download = time_download(home, "sbatch -Q --container-image=../e.tar", &listener, bytes);
    print_ratio("a download through pasta over one without", sealed_download, plain_download);
}

#[test]
fn an_owner_who_is_not_root_is_told_of_every_guest_and_of_the_labs_earnings() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    let owner = User::Guest(65_534);
    home.begin(TOML);
    small_image(home);
    home.sh(ALICE, "mkdir p");

    // The machine joins for the account `vision`. Its owner is a member of `nogroup`.
    assert!(home.run(User::Root, "gpun", &["invite", "--lab", "vision"]).err.contains("no account vision"));
    home.sh(User::Root, "sacctmgr -i add account vision; gpun drain");
    lab.join(home, "--apart --lab vision");
    lab.sh(User::Root, "sed -i '1i owners = \"nogroup\"' $GPUN_DIR/gpund.toml");
    lab.gpun("down --keep-jobs");
    lab.gpun("up");

    // Two guests run there, of which only the first can be saved.
    for options in ["-o 1", "-o 2 --checkpoint=none"] {
        let job = submit(home, ALICE, options, COUNT);
        home.wait_more_lines(&format!("p/{job}"), 2);
    }

    // The owner sees the lab's earnings, but not the cluster's queue.
    let status = lab.sh(owner, "gpun status");
    assert!(status.contains("Lab vision has 0.0 lent") && status.contains("but not the vault, took"), "{status}");
    assert!(!status.contains("Jobs:") && home.gpun("status").contains("Jobs: 2 running"), "{status}");

    // Misspelt names in a policy are reported, and only root may leave the cluster.
    assert!(lab.sh(owner, "echo 'lab = \"visoin\"' | gpun policy edit - 2>&1").contains("no account visoin"));
    let said = lab.sh(owner, "printf 'lab = \"phisics\"\nusers = [\"alcie\"]' | gpun policy test -");
    assert!(said.contains("accounts were not checked: phisics") && said.contains("no user alcie"), "{said}");
    assert!(lab.run(owner, "gpun", &["leave"]).err.contains("sudo gpun leave"));

    // The guests are listed even without a controller.
    home.kill("ctl.pid");
    let status = lab.run(owner, "gpun", &["status"]).out;
    assert!(status.starts_with("m2 on this machine, lent") && status.matches(" 200M").count() == 2, "{status}");
    assert!(status.contains("HERE FOR") && status.matches(" 61001 ").count() == 2, "{status}");

    // A drain reports what has happened to each guest.
    home.gpun("up");
    let said = lab.sh(owner, "gpun drain --now");
    for words in ["was saved. It can continue", "has stopped here, and was not saved: checkpoints are turned off"] {
        assert_eq!(said.matches(words).count(), 1, "{said}");
    }
}

/// Waits until a counting job runs on `m1`, ends it, and checks that it has started only once.
fn assert_continues_at_home(home: &Site, job: u32) {
    home.wait("the job continues at home", || (home.field(job, "%N %T")? == "m1 RUNNING").then_some(()));
    home.wait_more_lines("p/out", 2);
    home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} --chdir $PWD/p sh -c ': > stop'"));
    assert_eq!((home.wait_over(job), home.read("p/starts")), ("COMPLETED".to_owned(), "start\n".to_owned()));
}

#[test]
fn an_owner_needs_no_network_and_the_guest_goes_back_to_its_checkpoint() {
    let campus = start_campus(1);
    let [home, lab, ..] = &campus.0;
    let job = submit(home, ALICE, "", &format!("echo start >> starts; {COUNT}"));
    home.wait_more_lines("p/out", 2);
    home.sh(ALICE, &format!("gpun checkpoint --wait {job}"));

    // The owner's commands work while the machine is disconnected.
    lab.machine.cut();
    let status = lab.try_gpun("status");
    assert!(status.out.starts_with("m2 on this machine, lent\n"), "{status:?}");
    assert!(status.err.contains("only this machine is shown"), "{status:?}");
    let said = lab.gpun("drain --now --grace 1s");
    assert!(said.ends_with("the cluster has not been notified.\n"), "{said}");
    assert!(said.starts_with("m2 is yours; 1 job was cleared in "), "{said}");
    assert_eq!(lab.leftovers().cgroups, [""; 0]);
    for line in ["echo 'lab = \"vision\"' | gpun policy edit -", "gpun resume", "gpun drain"] {
        let said = lab.sh(User::Root, line);
        assert!(said.ends_with("the cluster has not been notified.\n"), "{line}: {said}");
    }

    // The job continues from its checkpoint, so it does not record a second start.
    lab.machine.mend();
    assert_continues_at_home(home, job);
}

#[test]
fn a_guest_that_is_drained_without_a_network_is_sent_later() {
    let campus = start_campus(1);
    let [home, lab, ..] = &campus.0;
    let job = submit(home, ALICE, "", &format!("echo start >> starts; {COUNT}"));
    home.wait_more_lines("p/out", 2);
    lab.machine.cut();
    let said = lab.gpun("drain --now");
    assert!(said.starts_with("m2 is yours; 1 job was cleared in "), "{said}");

    // The job has no other checkpoint, so it would record a second start without this one.
    lab.machine.mend();
    assert_continues_at_home(home, job);
}

#[test]
fn the_dump_of_a_guest_outlasts_a_shutdown_without_a_network() {
    let campus = start_campus(1);
    let [home, lab, ..] = &campus.0;
    let job = submit(home, ALICE, "", &format!("echo start >> starts; {COUNT}"));
    home.wait_more_lines("p/out", 2);
    lab.machine.cut();
    let said = lab.stop_service("stopping");
    assert!(said.contains("is saved on this machine, and waits for the depot"), "{said}");

    // At its end, a shutdown sends SIGTERM to all processes.
    let jobs_folder = format!("{}/nodes/m2/jobs", lab.dir().display());
    for pid in processes(&[&jobs_folder]) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    }
    lab.wait("the supervisor and the saver have exited", || processes(&[&jobs_folder]).is_empty().then_some(()));
    lab.power_off();

    // The drain keeps the job from continuing on the same machine.
    home.sh(User::Root, "scontrol update nodename=m2 state=drain reason=test");
    lab.machine.mend();
    lab.gpun("up");
    assert_continues_at_home(home, job);
    lab.wait_clean();
}

#[test]
fn a_machine_with_the_only_copy_of_results_leaves_only_by_force() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    home.begin(&format!("{TOML}[depot]\nuser_gib = 0.02\n"));
    lab.join(home, "--apart");
    small_image(home);
    home.sh(ALICE, "mkdir p");

    // The job's result exceeds its user's quota in the depot, so it stays on the lab's machine.
    let job = submit(home, ALICE, "-w m2", "head -c 30000000 /dev/zero > large");
    home.wait_over(job);
    let refused = lab.run(User::Root, "gpun", &["leave"]).err;
    assert!(refused.contains("the only copy of files of job 1"), "{refused}");

    // This job's checkpoint can never be stored, because the machine is removed from the cluster first.
    lab.gpun("resume");
    submit(home, ALICE, "-w m2 -o count", COUNT);
    home.wait_more_lines("p/count", 2);
    home.gpun("machines remove m2");
    assert!(lab.gpun("leave --force").contains("has left the cluster"));
    assert_eq!((lab.leftovers(), processes(&["gpund-shim", "nodes/m2"])), Default::default());

    // Setting the node down a second time makes the controller give it up at once.
    home.sh(User::Root, &"scontrol update nodename=m2 state=down reason=gone;".repeat(2));
    home.wait("the first job's user is told", || home.read("p/out").contains("m2 has left the cluster").then_some(()));
    home.wait_state(job, "FAILED");
    lab.join(home, "--apart");
}
