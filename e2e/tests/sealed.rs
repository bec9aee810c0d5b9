//! Machines that are apart: what a guest reaches there, and how it moves.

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
    process::Command,
    thread,
    time::{Instant, SystemTime},
};

use gpun_e2e::{COUNT, Campus, Site, User, assert_counted, processes, rounds, small_image};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const TOML: &str = "[cluster]\nkill_wait_s = 2\ndef_mem_per_cpu = 200\n";
const ALICE: User = User::Guest(61001);

/// An address of the test's own network, which stands for the internet.
const INTERNET: &str = "203.0.113.9";

/// The first machine is at home, and so many others are apart.
fn campus(labs: usize) -> Campus {
    let campus = Campus::empty();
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

fn submit(home: &Site, user: User, options: &str, script: &str) -> u32 {
    fs::write(home.work().join("script"), format!("#!/bin/sh\n{script}\n")).unwrap();
    let line =
        format!("cd p; sbatch --parsable --workspace=sync --container-image=../e.tar -o out {options} ../script");
    home.sh(user, &line).trim().parse().unwrap()
}

fn invitation(home: &Site, options: &str) -> String {
    let said = home.gpun(format!("invite {options}").trim_end());
    assert!(said.contains("within one hour"), "{said}");
    said.split_whitespace().last().unwrap().to_owned()
}

fn greet(listener: TcpListener) {
    thread::spawn(move || listener.incoming().flatten().for_each(|mut stream| drop(stream.write_all(b"reached"))));
}

/// Gives every name the address [`INTERNET`].
fn resolve(socket: UdpSocket) {
    thread::spawn(move || {
        let mut asked = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut asked) {
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 203, 0, 113, 9];
            let answer = [&asked[..2], &[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0], &asked[12..length], &record].concat();
            socket.send_to(&answer, from).unwrap();
        }
    });
}

/// Prints which of these addresses greet it.
const REACH: &str =
    "reach() { for at; do [ \"$(sleep 3 | nc -w 3 $at 7000 2> /dev/null)\" ] && echo $at & done | sort; }";

#[test]
fn a_guest_reaches_the_internet_and_nothing_of_the_lab() {
    let campus = campus(1);
    let [home, lab, ..] = &campus.0;
    home.sh(User::Root, &format!("PATH=$PATH:/usr/sbin; ip address add {INTERNET}/32 dev lo; touch /etc/of-the-lab"));
    fs::write("/etc/resolv.conf", "nameserver 127.0.0.53\n").unwrap();
    greet(TcpListener::bind("0.0.0.0:7000").unwrap());
    greet(lab.machine.within(|| TcpListener::bind("0.0.0.0:7000")).unwrap());
    resolve(lab.machine.within(|| UdpSocket::bind("127.0.0.53:53")).unwrap());
    let _open = lab.machine.within(|| UnixListener::bind_addr(&SocketAddr::from_abstract_name("of-the-lab")?)).unwrap();
    lab.touch("of-the-lab");
    lab.sh(User::Root, "echo > private; chmod 640 private; grep -x 'apart = true' $GPUN_DIR/gpund.toml");
    lab.machine.run("ip address add 198.51.100.2/24 dev eth0");

    let places = format!("127.0.0.1 169.254.77.1 10.77.2.2 198.51.100.2 10.77.2.1 10.77.0.1 {INTERNET}");
    let script = format!(
        "{REACH}; id -u; [ $(awk '{{ print $2; exit }}' /proc/self/uid_map) -gt 2000000000 ] || echo it is not mapped\n\
         touch /tmp/of-the-lab; ls -d /usr /sys/kernel /opt/*/bin/srun 2> /dev/null; grep -s ^daemon: /etc/passwd\n\
         find / -path /proc -prune -o -path /sys -prune -o -name of-the-lab -print 2> /dev/null\n\
         grep of-the-lab /proc/net/unix; reach {places}\n\
         nslookup -type=a some.name | grep -c {INTERNET}; srun sh -c 'echo a step'"
    );
    for (user, id) in [(ALICE, 61001), (User::Root, 0)] {
        let job = submit(home, user, "", &script);
        assert_eq!(home.wait_over(job), "COMPLETED", "{}{}", home.read("p/out"), lab.logs());
        assert_eq!(
            home.read("p/out"),
            format!("{id}\n/opt/gpunion/bin/srun\n/sys/kernel\n/tmp/of-the-lab\n{INTERNET}\n1\na step\n")
        );
        assert_eq!(home.shown(job, "BatchHost"), "m2");
    }
    // The lab's own programs reach all that, in spite of the guests' rules.
    lab.machine.run("grep of-the-lab /proc/net/unix");
    lab.machine.run("grep ^daemon: /etc/passwd");
    for place in places.split(' ').filter(|place| !place.starts_with("169.254.")) {
        lab.machine.within(|| TcpStream::connect((place, 7000))).expect(place);
    }

    let offer = format!("offer = {{ data = {:?} }}", lab.work());
    let neighbour = format!("10.77.2.1\n{INTERNET}\n");
    let own_address = format!("10.77.2.2\n{INTERNET}\n");
    let rows = [
        (ALICE, "10.77.2.1", &*neighbour),
        (ALICE, "10.77.2.0/24", &neighbour),
        (User::Root, "10.77.2.2", &own_address),
        (ALICE, "none", ""),
    ];
    for (user, network, reached) in rows {
        lab.sh(User::Root, &format!("echo 'network = \"{network}\"\n{offer}' | gpun policy edit -"));
        home.wait("it is offered", || (home.sh(ALICE, "sinfo -h -n m2 -o %f") == "data\n").then_some(()));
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

    // The lab reloads its firewall. Whoever has alice's number there is somebody else.
    lab.sh(User::Root, "echo | gpun policy edit -");
    let listens = "nc -l -p 5000 -e true & until grep -q :1388 /proc/net/tcp*; do sleep 0.02; done";
    let job = submit(home, ALICE, "-o waits", &format!("{listens}; echo waits; sleep 1000"));
    home.wait("it runs", || home.read("p/waits").contains("waits").then_some(()));
    lab.machine.run("nft flush ruleset");
    let tables = || lab.machine.command().args(["nft", "list", "tables"]).output().unwrap().stdout;
    home.wait("the rules are back", || (!tables().is_empty()).then_some(()));
    let table = String::from_utf8(tables()).unwrap().replace("table ", "").trim().to_owned();
    let rules = || lab.machine.command().args(["nft", "list", "ruleset"]).output().unwrap().stdout;
    let whole = rules();
    for change in [format!("flush table {table}"), format!("insert rule {table} guests accept")] {
        lab.machine.run(&format!("nft {change}"));
        home.wait(&change, || (rules() == whole).then_some(()));
    }
    assert!(lab.machine.within(|| TcpStream::connect("127.0.0.1:5000")).is_err(), "the job has a port of the machine");
    assert_ne!(lab.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    assert_eq!(home.state(job), "RUNNING");
    home.sh(ALICE, &format!("scancel {job}"));
    home.wait_over(job);

    let plain = home.run(ALICE, "sbatch", &["-w", "m2", "--wrap", "true"]).err;
    assert!(plain.contains("m2 does not have your home: add --workspace=sync"), "{plain}");
    home.gpun("drain");
    let plain = home.sbatch(ALICE, &["--wrap", "true"]);
    home.wait("it is told", || home.sh(ALICE, &format!("gpun why {plain}")).contains("--workspace=sync").then_some(()));

    let join_as_shared = format!("join {} --name m2", invitation(home, ""));
    assert!(lab.try_gpun(&join_as_shared).err.contains("is apart: `gpun leave` first"));
    lab.gpun("leave");
    assert_eq!((tables(), lab.leftovers()), Default::default());
    assert_eq!(lab.sh(User::Root, "find /run -maxdepth 1 -lname \"$GPUN_DIR/*\""), "");
    lab.sh(User::Root, "mkdir $GPUN_DIR; echo 'apart = true' > $GPUN_DIR/gpund.toml");
    assert!(lab.try_gpun(&join_as_shared).err.contains("says `apart = true`"));
    lab.join(home, "--apart");
}

#[test]
fn a_job_moves_between_both_kinds_of_machine_with_its_connection_and_its_files() {
    let campus = campus(2);
    let [home, first, second, _] = &campus.0;
    for lab in [first, second] {
        lab.machine.run("iptables -A INPUT -i eth0 -p tcp --syn -j DROP");
    }
    second.gpun("drain");
    let script = format!(
        "echo start >> starts; nc -l -p 5000 -e sh -c 'cat > received' & until grep -q :1388 /proc/net/tcp*; do sleep 0.02; done\n\
         ({COUNT}) | while read -r line; do echo $line > /dev/stdout; echo $line >&2; echo $line >&3; done 3> written | nc 127.0.0.1 5000; wait"
    );
    let job = submit(home, ALICE, "", &script);
    let counts_on = |site: &Site| {
        home.wait(&site.name, || (home.field(job, "%N %T")? == format!("{} RUNNING", site.name)).then_some(()));
        home.wait_more_lines("p/out", 20);
        let step = format!("srun -Q --overlap --jobid {job} sh -c 'cat /proc/self/uid_map'");
        let limits = site.leftovers().cgroups.into_iter().flat_map(|group| {
            ["memory.max", "memory.limit_in_bytes"].map(|file| fs::read_to_string(format!("{group}/{file}")))
        });
        assert!(limits.flatten().any(|limit| limit == "209715200\n"), "it has no memory limit on {}", site.name);
        home.sh(ALICE, &step)
    };
    let mut slots = vec![counts_on(first)];
    for (from, to) in [(first, home), (home, second)] {
        to.gpun("resume");
        let said = from.gpun("drain --now");
        assert!(!said.contains("starts again"), "{said}");
        first.power_off();
        slots.push(counts_on(to));
    }
    assert!(slots.iter().any(|slot| *slot != slots[0]), "{slots:?}");
    home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} --chdir $PWD/p sh -c ': > stop'"));
    assert_eq!(home.wait_over(job), "COMPLETED");
    assert_counted(&home.read("p/written"));
    let out: String = home.read("p/out").split_inclusive('\n').filter(|line| !line.contains(':')).collect();
    assert_eq!([out, home.read("p/received")], [home.read("p/written"), home.read("p/written")]);
    assert_eq!(home.read("p/starts"), "start\n");
}

/// Returns a file of the control group that the process with these arguments is in.
fn cgroup_file(arguments: &[&str], controller: &str, v1_file: &str, v2_file: &str) -> Option<String> {
    let groups = fs::read_to_string(format!("/proc/{}/cgroup", processes(arguments).first()?)).ok()?;
    let path = match groups.lines().find_map(|line| line.split_once(&format!(":{controller}:"))) {
        Some((_, group)) => format!("/sys/fs/cgroup/{controller}{group}/{v1_file}"),
        None => format!("/sys/fs/cgroup{}/{v2_file}", groups.rsplit_once("0::")?.1.trim_end()),
    };
    Some(fs::read_to_string(path).ok()?.trim_end().to_owned())
}

#[test]
fn a_guests_helpers_keep_to_the_caps_and_outlive_its_lack_of_memory() {
    let campus = campus(1);
    let [home, lab, ..] = &campus.0;
    let wait_for_limits = |arguments: &[&str], mib: u64| {
        home.wait(&format!("{arguments:?} has one CPU and {mib} MiB"), || {
            let memory = cgroup_file(arguments, "memory", "memory.limit_in_bytes", "memory.max")?;
            let cpus = cgroup_file(arguments, "cpuset", "cpuset.effective_cpus", "cpuset.cpus.effective")?;
            (memory == (mib << 20).to_string() && cpus == "0").then_some(())
        });
    };
    let set_cap = |mib: u64| {
        lab.sh(User::Root, &format!("echo 'caps = {{ cpus = 1, memory = \"{mib}M\" }}' | gpun policy edit -"));
    };
    set_cap(700);
    let script = "echo kept > result; echo runs; until [ -e stop ]; do sleep 0.1; done; tail /dev/zero";
    let job = submit(home, ALICE, "-w m2", script);
    home.wait("it runs", || home.read("p/out").contains("runs").then_some(()));
    // The job has 200 MiB. The second cap leaves nothing, so the helpers get their minimum.
    for (cap, left) in [(700, 500), (200, 192)] {
        set_cap(cap);
        wait_for_limits(&["pasta", "--netns"], left);
        wait_for_limits(&["/proc/self/exe", "courier"], left);
    }
    home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} --chdir $PWD/p sh -c ': > stop' || true"));
    assert_eq!(home.wait_over(job), "OUT_OF_MEMORY");
    assert_eq!(home.read("p/result"), "kept\n");

    // The outbox's sender waits for a controller that is stopped.
    home.sh(ALICE, "rm p/stop");
    let job =
        submit(home, ALICE, "-w m2 -o second", "grep options /etc/resolv.conf > late; echo runs; exec sleep 4321");
    home.wait("it runs", || home.read("p/second").contains("runs").then_some(()));
    let controller = Pid::from_raw(home.pid("ctl.pid"));
    let sleeper = home.wait("it sleeps", || processes(&["sleep", "4321"]).first().copied());
    kill(controller, Signal::SIGSTOP).unwrap();
    kill(Pid::from_raw(sleeper), Signal::SIGTERM).unwrap();
    wait_for_limits(&["gpund-shim", "send"], 200);
    kill(Pid::from_raw(processes(&["gpund-shim", "send"])[0]), Signal::SIGKILL).unwrap();
    home.wait("a killed sender runs again without the limit", || {
        let groups =
            fs::read_to_string(format!("/proc/{}/cgroup", processes(&["gpund-shim", "send"]).first()?)).ok()?;
        groups.contains("_m2/large_helpers").then_some(())
    });
    kill(controller, Signal::SIGCONT).unwrap();
    home.wait_over(job);
    assert_eq!(home.read("p/late"), "options edns0\n");
}

/// Nodes find this file before the machine's pasta.
const OWN_PASTA: &str = "/usr/local/sbin/pasta";

fn mount_empty(folder: &str) {
    assert!(Command::new("mount").args(["-t", "tmpfs", "-o", "mode=755", "empty", folder]).status().unwrap().success());
}

fn replace_pasta(script: &str) {
    replace_program(OWN_PASTA, script);
}

fn replace_program(path: &str, script: &str) {
    mount_empty("/usr/local/sbin");
    let new = format!("{path}.new");
    fs::write(&new, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(new, path).unwrap();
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
    replace_pasta("echo no way out >&2; exit 1");
    let campus = campus(0);
    let home = &campus.0[0];
    assert!(!is_sealing_offered(home));
    let ill = home.try_gpun("doctor");
    assert!(ill.code == 1 && ill.out.contains("pasta does not start: no way out"), "{ill:?}");
    assert!(ill.out.ends_with("cannot run jobs with --workspace=sync.\nThis machine can save jobs.\n"), "{ill:?}");

    let lab = &campus.0[1];
    lab.sh(User::Root, "echo 'criu = \"/bin/false\"' > $GPUN_DIR/gpund.toml");
    let warned = lab.try_gpun(&format!("join {} --name m2", invitation(home, "--apart"))).err;
    for words in ["this machine cannot run jobs with --workspace=sync", "this machine cannot save jobs"] {
        assert!(warned.contains(words), "{warned}");
    }
    lab.gpun("leave");
    fs::create_dir(lab.dir()).unwrap();

    // This one fails for a reason outside of its file, as after a change of its profile.
    replace_pasta("[ ! -e /etc/refused ] && exec /usr/bin/pasta \"$@\"");
    home.wait("a new pasta is tried", || is_sealing_offered(home).then_some(()));
    fs::write("/etc/refused", "").unwrap();
    submit(home, ALICE, "", "true");
    home.wait("the job's failure withdraws the offer", || (!is_sealing_offered(home)).then_some(()));
    fs::remove_file("/etc/refused").unwrap();
    home.gpun("doctor");
    home.wait("the doctor's success restores it", || is_sealing_offered(home).then_some(()));
}

#[test]
fn each_job_has_ids_of_its_own_and_no_network_without_the_firewall() {
    const FIRST_ID: u32 = 2_013_265_920;
    mount_empty("/run");
    // The lab's own containers leave three ranges, which follow the one of pasta.
    let free = [1, 2, 3].map(|slot| FIRST_ID + (slot << 16));
    fs::write("/etc/subuid", format!("carol:{}:{}\n", FIRST_ID + (4 << 16), 1000 << 16)).unwrap();
    fs::write("/etc/subgid", format!("carol:{}:{}\n", FIRST_ID + (1004 << 16), 1044 << 16)).unwrap();
    replace_program("/usr/local/sbin/nft", "[ ! -e /etc/refused ] && exec /usr/sbin/nft \"$@\"");
    let campus = campus(0);
    let home = &campus.0[0];
    let mut maps = [1, 2, 3].map(|number| {
        submit(home, ALICE, &format!("-o {number}"), "xargs < /proc/self/uid_map; sleep 1000");
        home.wait("it runs", || home.read_if(&format!("p/{number}")).filter(|map| map.ends_with('\n')))
    });
    maps.sort();
    assert_eq!(maps, free.map(|first| format!("0 {first} 65535\n")));
    home.sh(ALICE, "scancel 2 3");
    let connected = |count| (processes(&["pasta", "--netns"]).len() == count).then_some(());
    home.wait("one job is left", || connected(1));

    fs::write("/etc/refused", "").unwrap();
    home.machine.run("/usr/sbin/nft flush ruleset");
    home.wait("the job is disconnected", || connected(0));
    let refused = submit(home, ALICE, "-o refused", "echo started");
    home.wait("the next job does not start", || (!is_sealing_offered(home)).then_some(()));
    assert!(!home.read("p/refused").contains("started"));
    home.sh(ALICE, &format!("scancel {refused}"));
    fs::remove_file("/etc/refused").unwrap();
    home.wait("the job is connected again", || connected(1));
}

/// The script refuses what AppArmor's profile for pasta refuses, and clears the parent-death signal as AppArmor does.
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
    let campus = campus(0);
    let home = &campus.0[0];
    submit(home, ALICE, "", "echo runs; sleep 1000");
    home.wait("it runs", || home.read("p/out").contains("runs").then_some(()));
    let [pasta] = processes(&["pasta", "--netns"])[..] else { panic!("the job has one pasta") };
    let status = fs::read_to_string(format!("/proc/{pasta}/status")).unwrap();
    let supervisor = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()).unwrap();
    // Nobody is left to clean up.
    home.kill("nodes/m1/gpund.pid");
    kill(Pid::from_raw(supervisor), Signal::SIGKILL).unwrap();
    home.wait("pasta has ended", || processes(&["pasta", "--netns"]).is_empty().then_some(()));
}

/// Prints how long a sealed job's start, its workspace and its network take, beside what they are compared with.
#[test]
fn soak_a_sealed_job_beside_a_plain_one() {
    let campus = campus(0);
    let home = &campus.0[0];
    let seconds = |line: &str| {
        let begun = Instant::now();
        home.sh(ALICE, &format!("set -e; {line}"));
        begun.elapsed().as_secs_f64()
    };
    let tell =
        |name: &str, one: f64, other: f64| println!("soak: {name} = {:.2} ({one:.3} s, {other:.3} s)", one / other);
    let sbatch = "sbatch -Q --container-image=../e.tar --workspace=sync";

    let start = |sbatch: &str| {
        let once = |_| {
            let before = SystemTime::now();
            seconds(&format!("cd p; {sbatch} -W -o /dev/null --wrap 'echo $SLURM_JOB_ID > begun'"));
            let begun = fs::metadata(home.work().join("p/begun")).and_then(|file| file.modified()).unwrap();
            begun.duration_since(before).unwrap()
        };
        let mut all: Vec<_> = (0..rounds(1, 21)).map(once).collect();
        all.sort();
        all[all.len() / 2].as_secs_f64()
    };
    tell("a sealed job's start over a plain one's", start(sbatch), start("sbatch -Q"));

    let fill = |folder: &str, files: usize, bytes: usize| {
        let line = format!(
            "mkdir {folder}; cd {folder}; head -c {} /dev/urandom | split -a 4 -b {bytes}; sync -f .",
            files * bytes
        );
        seconds(&line);
    };
    let send = |folder: &str| seconds(&format!("cd {folder}; {sbatch} -H --wrap true"));
    let files = rounds(100, 10_000);
    fill("large", files, 100_000);
    // In this order: a file that was written just before it is sent is sent again the next time.
    let (rsync, first) = (seconds("rsync -a large/ copy; sync -f copy"), send("large"));
    tell("a workspace over rsync, both until it is on disk", first, rsync);
    tell("the same unchanged over that rsync", send("large"), rsync);
    fill("few", files / 4, 1000);
    fill("many", files / 4 * 10, 1000);
    tell("ten times the files", send("many"), send("few"));

    home.sh(User::Root, &format!("PATH=$PATH:/usr/sbin; ip address add {INTERNET}/32 dev lo; scancel -u 61001"));
    let (listener, bytes) = (TcpListener::bind("0.0.0.0:7000").unwrap(), rounds(1, 2000) << 20);
    let download = |sbatch: &str| {
        seconds(&format!("cd p; {sbatch} -o got --wrap 'nc {INTERNET} 7000 -e /bin/sh -c \"dd of=/dev/null bs=1M\"'"));
        let (mut stream, begun) = (listener.accept().unwrap().0, Instant::now());
        stream.write_all(&vec![0; bytes]).unwrap();
        begun.elapsed().as_secs_f64()
    };
    let plain = "sbatch -Q --container-image=../e.tar";
    tell("a download through pasta over one without", download(sbatch), download(plain));
}

#[test]
fn an_owner_who_is_not_root_is_told_of_every_guest_and_of_the_labs_earnings() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    let owner = User::Guest(65_534);
    home.begin(TOML);
    small_image(home);
    home.sh(ALICE, "mkdir p");
    assert!(home.run(User::Root, "gpun", &["invite", "--lab", "vision"]).err.contains("no account vision"));
    home.sh(User::Root, "sacctmgr -i add account vision; gpun drain");
    lab.join(home, "--apart --lab vision");
    lab.sh(User::Root, "sed -i '1i owners = \"nogroup\"' $GPUN_DIR/gpund.toml");
    lab.gpun("down --keep-jobs");
    lab.gpun("up");
    for options in ["-o 1", "-o 2 --checkpoint=none"] {
        let job = submit(home, ALICE, options, COUNT);
        home.wait_more_lines(&format!("p/{job}"), 2);
    }
    let status = lab.sh(owner, "gpun status");
    assert!(status.contains("Lab vision has 0.0 lent") && status.contains("files and images, took"), "{status}");
    assert!(!status.contains("Jobs:") && home.gpun("status").contains("Jobs: 2 running"), "{status}");
    assert!(lab.sh(owner, "echo 'lab = \"visoin\"' | gpun policy edit - 2>&1").contains("no account visoin"));
    let said = lab.sh(owner, "printf 'lab = \"phisics\"\nusers = [\"alcie\"]' | gpun policy test -");
    assert!(said.contains("accounts were not checked: phisics") && said.contains("no user alcie"), "{said}");
    assert!(lab.run(owner, "gpun", &["leave"]).err.contains("sudo gpun leave"));

    home.kill("ctl.pid");
    let status = lab.run(owner, "gpun", &["status"]).out;
    assert!(status.starts_with("m2 on this machine, lent") && status.matches(" 200M").count() == 2, "{status}");
    assert!(status.contains("HERE FOR") && status.matches(" 61001 ").count() == 2, "{status}");
    home.gpun("up");
    let said = lab.sh(owner, "gpun drain --now");
    for words in ["was saved, and can continue", "was ended without being saved: checkpoints are turned off"] {
        assert_eq!(said.matches(words).count(), 1, "{said}");
    }
}

#[test]
fn an_owner_needs_no_network_and_the_guest_goes_back_to_its_checkpoint() {
    let campus = campus(1);
    let [home, lab, ..] = &campus.0;
    let job = submit(home, ALICE, "", &format!("echo start >> starts; {COUNT}"));
    home.wait_more_lines("p/out", 2);
    home.sh(ALICE, &format!("gpun checkpoint --wait {job}"));
    lab.machine.cut();
    let status = lab.try_gpun("status");
    assert!(status.out.starts_with("m2 on this machine, lent\n"), "{status:?}");
    assert!(status.err.contains("only this machine is shown"), "{status:?}");
    let said = lab.gpun("drain --now --grace 1s");
    assert!(said.ends_with("the cluster has not heard of this.\n"), "{said}");
    assert!(said.starts_with("m2 is yours: free of 1 job after "), "{said}");
    assert_eq!(lab.leftovers().cgroups, [""; 0]);
    for line in ["echo 'lab = \"vision\"' | gpun policy edit -", "gpun resume", "gpun drain"] {
        let said = lab.sh(User::Root, line);
        assert!(said.ends_with("the cluster has not heard of this.\n"), "{line}: {said}");
    }
    lab.machine.mend();
    home.wait("it continues at home", || (home.field(job, "%N %T")? == "m1 RUNNING").then_some(()));
    home.wait_more_lines("p/out", 2);
    home.sh(ALICE, &format!("srun -Q --overlap --jobid {job} --chdir $PWD/p sh -c ': > stop'"));
    assert_eq!((home.wait_over(job), home.read("p/starts")), ("COMPLETED".to_owned(), "start\n".to_owned()));
}

#[test]
fn a_machine_with_the_only_copy_of_results_leaves_only_by_force() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    home.begin(&format!("{TOML}[depot]\nuser_gib = 0.02\n"));
    lab.join(home, "--apart");
    small_image(home);
    home.sh(ALICE, "mkdir p");
    let job = submit(home, ALICE, "-w m2", "head -c 30000000 /dev/zero > large");
    home.wait_over(job);
    let refused = lab.run(User::Root, "gpun", &["leave"]).err;
    assert!(refused.contains("the only copy of files of job 1"), "{refused}");

    // This job's checkpoint can never be stored, because the machine is shut out.
    lab.gpun("resume");
    submit(home, ALICE, "-w m2 -o count", COUNT);
    home.wait_more_lines("p/count", 2);
    home.gpun("machines remove m2");
    assert!(lab.gpun("leave --force").contains("has left the cluster"));
    assert_eq!((lab.leftovers(), processes(&["gpund-shim", "nodes/m2"])), Default::default());
    // The second time gives the node up at once.
    home.sh(User::Root, &"scontrol update nodename=m2 state=down reason=gone;".repeat(2));
    home.wait("its user is told", || home.read("p/out").contains("m2 has left the cluster").then_some(()));
    home.wait_state(job, "FAILED");
    lab.join(home, "--apart");
}
