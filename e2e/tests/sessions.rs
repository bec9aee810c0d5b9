//! Sessions: their time, their sleep, what of them cannot be saved, and their web apps.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use gpun_e2e::{Account, COUNT, Cluster, User, assert_counted, assert_safe, assert_safe_eq, program};

fn cluster(toml: &str) -> Cluster {
    Cluster::up(&["--nodes", "2", "--cpus", "2", "--mem", "4000"], &format!("[cluster]\nkill_wait_s = 2\n{toml}"))
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    assert_safe!(parts.iter().all(|part| text.contains(part)), "not {parts:?} in: {text}");
}

#[test]
fn a_session_gets_the_time_that_costs_nobody_anything() {
    let cluster = cluster("[[partition]]\nname = \"day\"\nmax_time = \"8:00:00\"\n");
    let (alice, bob) = (Account::new(&cluster, "alice", 61001), Account::new(&cluster, "bob", 61002));
    let said = alice.sh("gpun session start --mem=100 -t 1:00:00 -J thesis");
    assert_says(
        &said,
        &["Session 1 runs on n1 until ", "ssh gpun-1", "vscode://vscode-remote/ssh-remote+gpun-1/", "gpun extend 1"],
    );
    assert_says(&alice.sh("gpun session list"), &["gpun-1  thesis  runs on n1 until "]);
    assert_says(&bob.sh("gpun session list"), &["You have no session"]);
    let extend = |who: Account<'_>, more: &str, code: i32, words: &str, limit: &str| {
        let ran = who.run(&format!("gpun extend 1 {more}"));
        assert_says(&format!("{}{}", ran.out, ran.err), &[words]);
        assert_safe_eq!((ran.code, cluster.shown(1, "TimeLimit")), (code, limit.to_owned()), "{ran:?}");
    };
    extend(alice, "30", 1, "a time is a number with s, m, h or d", "01:00:00");
    extend(bob, "1h", 1, "job 1: ", "01:00:00");
    extend(alice, "1H", 0, "Job 1 now runs on n1 until ", "02:00:00");
    bob.sh("sbatch -w n1 -c 2 --mem=100 -t 10 --wrap true");
    extend(alice, "1h", 1, "gets no more time, and runs on n1 until", "02:00:00");
    extend(alice, "1h", 1, "then job 2, which waits, is to start", "02:00:00");
    bob.sh("scancel 2");
    extend(alice, "1d", 1, "gets only 06:00:00 more", "08:00:00");
    assert_ne!(
        alice.run("scontrol update job=1 timelimit=1:00:00 && scontrol update job=1 timelimit=2:00:00").code,
        0,
        "as in Slurm"
    );
    for line in
        ["gpun session start -N2", "gpun session start -a 1-2", "gpun session start script", "gpun session stop 2"]
    {
        assert_eq!(alice.run(line).code, 1, "{line}");
    }
    assert_eq!(bob.run("gpun session stop 1").code, 1);
    assert_eq!(alice.sh("gpun session stop"), "Session 1 is stopped.\n");
    cluster.wait_clean();
}

#[test]
fn an_idle_session_sleeps_and_the_next_connection_wakes_it_where_it_was() {
    let cluster = cluster("session_idle_s = 3\n");
    let alice = Account::new(&cluster, "alice", 61001);
    let batch = cluster.sbatch(User::Guest(61001), &["--mem=100", "--wrap", "sleep 1000"]);
    let connected = alice.session("");
    let mut ssh = alice.shell(&format!("exec ssh -N gpun-{connected}")).spawn().unwrap();
    let computing = alice.session("");
    alice.sh(&format!("ssh gpun-{computing} 'while :; do :; done &> /dev/null &'"));
    let idle = alice.session("-t 60");
    alice.sh(&format!(
        "ssh gpun-{idle} 'echo note > /tmp/note; sleep 1001 &> /dev/null & unshare -Ur sleep 1002 &> /dev/null &'"
    ));
    let sleeps = |job: u32| {
        cluster
            .wait("it sleeps", || alice.sh(&format!("gpun why {job}")).contains(" sleeps: it was idle").then_some(()))
    };
    let attempts = |job: u32| alice.sh(&format!("sacct -nXD -j {job}")).lines().count();
    sleeps(idle);
    // They are older, and have had all that time to be taken for idle.
    let before = [batch, connected, computing].map(attempts);
    assert_says(&alice.sh("gpun session list"), &[&format!("gpun-{idle}  session  sleeps, with ")]);
    assert_says(
        &cluster.read(&format!("alice/session-{idle}.out")),
        &["has been idle", &format!("`ssh gpun-{idle}` wakes it")],
    );
    for _ in 0..2 {
        let ran = alice
            .run(&format!("ssh gpun-{idle} 'cat /tmp/note; pgrep -fc \"^sleep 1001\"; pgrep -fc \"^sleep 1002\"'"));
        assert_safe_eq!(ran.out, "note\n1\n0\n", "{ran:?}");
        assert_says(&ran.err, &["was asleep, and wakes up"]);
        sleeps(idle);
    }
    assert_safe_eq!([batch, connected, computing].map(attempts), before);
    assert_safe_eq!([batch, connected, computing].map(|job| cluster.state(job)), ["RUNNING"; 3]);
    ssh.kill().and_then(|()| ssh.wait()).unwrap();
    sleeps(connected);
    alice.sh(&format!("gpun session stop {idle}"));
}

/// Each has something that CRIU does not save: a connection to a process outside of the job, a traced child, or a descriptor of an unknown kind.
const UNSAVABLE: &str = "import ctypes, os, socket, sys, time\nlibc = ctypes.CDLL(None)\nlibc.prctl(15, sys.argv[1].encode())\n\
    if sys.argv[1] == 'caller':\n    s = socket.socket(socket.AF_UNIX); s.connect('outside')\n\
    elif sys.argv[1] == 'tracer':\n    child = os.fork() or time.sleep(1000)\n    libc.ptrace(0x4206, child, 0, 0)\n\
    else:\n    libc.mq_open(b'/queue', os.O_CREAT, 0o600, None)\n\
    print(flush=True); time.sleep(1000)\n";

#[test]
fn what_cannot_be_saved_is_ended_and_named_and_the_rest_moves() {
    let cluster = cluster("");
    let alice = Account::new(&cluster, "alice", 61001);
    fs::write(cluster.work().join("alice/unsavable.py"), UNSAVABLE).unwrap();
    let outside = std::os::unix::net::UnixListener::bind(cluster.work().join("alice/outside")).unwrap();
    let _accepted = std::thread::spawn(move || outside.accept());
    cluster.sh(User::Root, "chmod 777 alice/outside");
    let job = alice.session("");
    let mut ssh = alice.shell(&format!("ssh gpun-{job} '{COUNT}' > count")).spawn().unwrap();
    let python = |name| format!("python3 unsavable.py {name}");
    let rows = [
        ("sleep", "unshare -Ur sh -c \"echo; exec sleep 1000\"".to_owned()),
        ("caller", python("caller")),
        ("queue", python("queue")),
        ("tracer", python("tracer")),
    ];
    for (name, line) in rows {
        alice.sh(&format!("ssh gpun-{job} '{line} > {name} 2>&1 &'"));
        cluster.wait("it is ready", || cluster.read(&format!("alice/{name}")).ends_with('\n').then_some(()));
        if name == "caller" {
            assert_ne!(
                alice.run(&format!("gpun checkpoint --wait {job}")).code,
                0,
                "nothing is ended for a job that stays"
            );
        }
        let named = format!("`{name}` could not be saved and was ended");
        assert_says(&cluster.move_job(job), &[" continues on ", &named]);
        assert_says(&alice.sh(&format!("gpun why {job}")), &[&named]);
        assert_says(&alice.sh(&format!("echo exit | ssh -tt gpun-{job}")), &[&named]);
    }
    cluster.touch("alice/stop");
    assert!(ssh.wait().unwrap().success());
    assert_counted(&cluster.read("alice/count"));
}

#[test]
fn a_session_that_goes_back_says_how_far() {
    let cluster = cluster("");
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("");
    alice.sh(&format!("ssh gpun-{job} 'echo early > /tmp/note'; gpun checkpoint --wait {job}"));
    let ssh = alice
        .shell(&format!("ssh gpun-{job} 'echo late > /tmp/note; {COUNT}' > count"))
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    cluster.wait_more_lines("alice/count", 3);
    assert_says(&cluster.sh(User::Root, "gpun drain --kill --node n1"), &["goes back ", " s to a checkpoint on n2"]);
    assert_says(&String::from_utf8_lossy(&ssh.wait_with_output().unwrap().stderr), &[&format!("job {job} goes back ")]);
    assert_says(&alice.sh(&format!("gpun why {job}")), &["goes back "]);
    assert_says(&alice.sh(&format!("echo 'cat /tmp/note; exit' | ssh -tt gpun-{job}")), &["goes back ", "early"]);
}

#[test]
fn two_sessions_with_one_home_keep_their_editors_apart() {
    let cluster = cluster("");
    let alice = Account::new(&cluster, "alice", 61001);
    alice.sh("mkdir .vscode-server; echo other > .vscode-server/pid; mkdir elsewhere; ln -s elsewhere .cursor-server");
    let jobs = [alice.session(""), alice.session("")];
    let in_job = |job: u32, line: &str| alice.sh(&format!("ssh gpun-{job} 'cd ~/.vscode-server; {line}'"));
    assert_eq!(jobs.map(|job| cluster.shown(job, "BatchHost")), ["n1"; 2]);
    for job in jobs {
        let first = in_job(
            job,
            "test ! -e pid && echo $SLURM_JOB_ID | tee pid ../.cursor-server/pid > extensions/$SLURM_JOB_ID; touch /tmp/watched; tail -f pid /tmp/watched &> log & echo $$",
        );
        assert!(first.trim().parse::<u32>().unwrap() > 2000, "process numbers go on from a random place: {first}");
    }
    let said = cluster.move_job(jobs[0]);
    assert_safe_eq!(said.matches(" continues on n2.").count(), 2, "{said}");
    for job in jobs {
        assert_safe_eq!(in_job(job, "cat pid ../.cursor-server/pid; ls extensions/"), format!("{job}\n{job}\n1\n2\n"));
    }
    assert_eq!(cluster.read("alice/.vscode-server/pid"), "other\n");

    // As VS Code installs its server. A later session finds the server, and not its process number.
    in_job(
        jobs[0],
        "mkdir -p cli/servers/Stable-1.staging/server/bin; cd cli/servers; cp /bin/echo Stable-1.staging/server/bin; \
         mv Stable-1.staging Stable-1; echo 77 > Stable-1/pid.txt",
    );
    let stored = cluster.work().join("alice/.local/share/gpunion/editors/vscode-server/servers/Stable-1");
    cluster.wait("the server is stored", || stored.exists().then_some(()));
    assert_eq!(in_job(alice.session(""), "cd cli/servers/Stable-1; ls; server/bin/echo runs"), "server\nruns\n");
}

/// Tells what it was asked; `/count` counts until the file `stop` exists, on a connection that is upgraded.
const APP: &str = r#"import http.server, os, time
wide = "Set-Cookie: wide=1; Domain=apps.localhost; Path=/\r\n"
class App(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print(self.path, file=open("asked", "a"))
        if self.path != "/count":
            self.wfile.write(f"HTTP/1.0 200 OK\r\n{wide if self.path == '/wide' else ''}\r\n{os.environ['SLURM_JOB_ID']} {self.path} {self.headers['Cookie']}".encode())
            return
        self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        count = 0
        while not os.path.exists("stop"):
            count += 1; self.wfile.write(b"%d\n" % count); time.sleep(0.02)
        self.wfile.write(b"last %d\n" % count)
http.server.ThreadingHTTPServer(("127.0.0.1", 7000), App).serve_forever()
"#;

/// A process that is killed with the test.
struct Started(Child);

impl Started {
    /// Waits for a line that holds `text`, and gives it.
    fn until(mut command: Command, text: &str) -> (Self, String) {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let line = lines.find(|line| line.contains(text)).expect(text);
        std::thread::spawn(|| lines.count());
        (Self(child), line.trim().to_owned())
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn start_app(cluster: &Cluster, alice: Account<'_>) -> u32 {
    fs::write(cluster.work().join("alice/app.py"), APP).unwrap();
    let job = alice.session("");
    alice.sh(&format!(
        "ssh gpun-{job} 'python3 app.py &> /dev/null & until curl -s localhost:7000; do sleep 0.1; done; rm asked'"
    ));
    job
}

#[test]
fn an_app_is_open_only_to_browsers_that_had_a_link_and_follows_its_job() {
    let cluster = cluster("");
    let (alice, bob) = (Account::new(&cluster, "alice", 61001), Account::new(&cluster, "bob", 61002));
    cluster.sh(
        User::Root,
        "openssl req -x509 -newkey ed25519 -nodes -keyout key -out certificate -subj /CN=apps -addext 'subjectAltName=DNS:*.apps.localhost' 2>&1",
    );
    let gate = || {
        // As on a login node, it does not have the cluster's key.
        let mut gate = cluster.command_of(User::Root, "unshare".as_ref());
        gate.args(["--mount", "sh", "-c", "mount --bind /dev/null $GPUN_DIR/cluster.key && exec \"$0\" \"$@\""]);
        gate.arg(program("gpun-gate")).args([
            "--url=https://*.apps.localhost",
            "--listen=127.0.0.1:443",
            "--certificate=certificate",
            "--key=key",
        ]);
        Started::until(gate, "listens").0
    };
    let (first_gate, job) = (gate(), start_app(&cluster, alice));
    let link = |who: Account<'_>, args: &str| who.sh(&format!("gpun publish {args} | grep enter")).trim().to_owned();
    let curl = |who: Account<'_>, args: &str| {
        who.sh(&format!("curl -sL --cacert ../certificate -b jar -c jar -w ' %{{http_code}}' {args}"))
    };
    let (demo, first) = ("https://demo-alice.apps.localhost", link(alice, &format!("{job} 7000 --name Demo")));
    assert!(first.starts_with(demo), "{first}");
    assert_safe_eq!(curl(alice, &first), format!("{job} / None 200"));
    let cookie = alice.sh("grep -o '__Host-gpun.*' jar | tr '\\t' =");
    link(alice, &format!("{job} 7000 --name other"));
    let upgrade = "-H 'Connection: upgrade' -H 'Upgrade: websocket'";
    let refused = [
        (bob, first.clone()),
        (bob, format!("{demo}/stranger")),
        (bob, format!("{upgrade} {demo}/count")),
        (bob, format!("-H 'Cookie: {}' https://other-alice.apps.localhost/", cookie.trim())),
        (alice, format!("{upgrade} -H 'Origin: https://evil-bob.apps.localhost' {demo}/count")),
    ];
    for (who, args) in refused {
        assert_safe!(curl(who, &args).ends_with(" 403"), "{args}");
    }
    assert_safe_eq!(cluster.read("alice/asked"), "/\n", "nothing else has reached the job");
    let head = alice.sh(&format!("curl -si --cacert ../certificate -b jar {demo}/wide"));
    assert_safe!(head.contains("wide=1; Path=/\r\n"), "{head}");
    assert_says(&bob.run(&format!("gpun publish {job} 7000")).err, &["another user's"]);

    let line = format!(
        "openssl s_client -quiet -connect localhost:443 2> /dev/null <<< $'GET /count HTTP/1.1\\r\\nHost: demo-alice.apps.localhost\\r\\nConnection: upgrade\\r\\nUpgrade: websocket\\r\\nCookie: {}\\r\\n\\r' > socket",
        cookie.trim()
    );
    let mut socket = alice.shell(&line).spawn().unwrap();
    cluster.wait_more_lines("alice/socket", 10);
    cluster.sh(User::Root, "gpun drain --node n2; gpun drain --now --node n1");
    std::thread::scope(|scope| {
        let held = scope.spawn(|| curl(alice, &format!("-H 'Cookie: own=1; {}' {demo}/held", cookie.trim())));
        cluster.sh(User::Root, "gpun resume --node n2");
        assert_safe_eq!(held.join().unwrap(), format!("{job} /held own=1 200"));
    });
    cluster.wait_more_lines("alice/socket", 5);
    cluster.touch("alice/stop");
    socket.wait().unwrap();
    assert_counted(cluster.read("alice/socket").split_once("\r\n\r\n").unwrap().1);

    drop(first_gate);
    let _gate = gate();
    assert!(curl(alice, demo).ends_with(" 200"), "a restart shuts nobody out");
    assert_says(&curl(alice, &link(alice, &format!("{job} 7001"))), &["Nothing listens at 7001", " 502"]);
    let other = link(alice, &format!("{job} 7000 --name other"));
    alice.sh(&format!("gpun publish {job} 7000 --name other --stop"));
    assert_safe!(curl(alice, &other).ends_with(" 403"));
    alice.sh("rm stop socket");
    let mut socket = alice.shell(&line).spawn().unwrap();
    cluster.wait_more_lines("alice/socket", 10);
    alice.sh(&format!("gpun publish {job} 7000 --name demo --stop"));
    cluster.wait("its WebSocket is closed", || socket.try_wait().unwrap());
    curl(alice, &link(alice, &format!("{job} 7000 --name demo")));
    alice.sh("gpun session stop");
    cluster.wait_clean();
    assert_eq!(curl(alice, demo), format!("Job {job} has ended.\n 410"));
}

#[test]
fn without_the_sites_proxy_a_command_serves_the_app_and_a_request_wakes_its_session() {
    let cluster = cluster("session_idle_s = 2\n");
    let alice = Account::new(&cluster, "alice", 61001);
    // Guests can't enter every target folder.
    let gate = cluster.dir().join("bin/gpun-gate");
    fs::remove_file(&gate).ok();
    fs::copy(program("gpun-gate"), gate).unwrap();
    let job = start_app(&cluster, alice);
    assert_says(&alice.run("gpun notebook").err, &["has no jupyter-lab in its PATH"]);
    cluster.wait("it sleeps", || alice.sh("gpun session list").contains("sleeps").then_some(()));
    let (_command, link) = Started::until(alice.shell(&format!("exec gpun publish {job} 7000")), "/enter/");
    assert!(link.starts_with(&format!("http://job{job}port7000-alice.localhost:")), "{link}");
    assert_eq!(alice.sh(&format!("curl -sL -b jar {link}")), format!("{job} / None"));
}
