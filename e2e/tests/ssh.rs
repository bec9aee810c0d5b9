//! The system's `ssh`, `scp`, `sftp` and `rsync` into jobs, also while these move.

use std::{
    fs,
    process::{Child, Stdio},
};

use gpun_e2e::{
    Account, COUNT, Campus, Cluster, Network, Terminal, User, assert_counted, assert_safe, assert_safe_eq, rounds,
    small_image,
};
use russh::{ChannelMsg, Sig, client, keys::PublicKeyOrCertificate};

const TOML: &str = "[cluster]\nname = \"ssh\"\nkill_wait_s = 2\n";

fn cluster(more: &[&str]) -> Cluster {
    Cluster::up(&[&["--nodes", "2", "--cpus", "4", "--mem", "4000"], more].concat(), TOML)
}

#[track_caller]
fn moves_whole(cluster: &Cluster, job: u32) {
    let said = cluster.move_job(job);
    assert_safe!(said.contains(" continues on ") && !said.contains(", but "), "{said}{}", cluster.logs());
}

#[track_caller]
fn ends_well(cluster: &Cluster, mut child: Child) {
    assert!(cluster.wait("the command ends", || child.try_wait().unwrap()).success());
}

/// Answers each caller with what it has said, in capitals: at a port of the loopback, or at a path.
const SHOUT: &str = "import socket, sys\nat = sys.argv[1]\n\
    s = socket.create_server(('127.0.0.1', int(at))) if at.isdigit() else socket.create_server(at, family=socket.AF_UNIX)\n\
    while c := s.accept()[0]:\n    c.sendall(c.makefile('rb').read().upper()); c.close()\n";

/// Says `hello` there, as soon as somebody answers, and prints the answer.
const CALL: &str = "import socket, sys, time\nat = sys.argv[1]\nfor _ in range(2000):\n    try:\n        \
    s = socket.socket(socket.AF_INET if at.isdigit() else socket.AF_UNIX)\n        \
    s.connect(('127.0.0.1', int(at)) if at.isdigit() else at); s.sendall(b'hello'); s.shutdown(1)\n        \
    if said := s.makefile().read(): print(said); break\n    except OSError: pass\n    time.sleep(0.05)\n";

/// OpenSSH's client neither sends signals nor shows them.
struct SignallingClient;

impl client::Handler for SignallingClient {
    type Error = russh::Error;

    async fn check_server_key(&mut self, _: &PublicKeyOrCertificate) -> Result<bool, russh::Error> {
        Ok(true)
    }
}

/// Runs a command in job 1, sends the signals at its first output, and returns what the server says of its end.
async fn end_after_signals(account: Account<'_>, command: &str, mut signals: Vec<Sig>) -> String {
    let mut carrier = tokio::process::Command::from(account.shell("exec gpun ssh --stdio 1"));
    let mut carrier = carrier.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let stream = tokio::io::join(carrier.stdout.take().unwrap(), carrier.stdin.take().unwrap());
    let mut ssh = client::connect_stream(client::Config::default().into(), stream, SignallingClient).await.unwrap();
    ssh.authenticate_none("alice").await.unwrap();
    let mut channel = ssh.channel_open_session().await.unwrap();
    channel.exec(true, command).await.unwrap();
    let mut end = String::new();
    while let Some(message) = channel.wait().await {
        match message {
            ChannelMsg::Data { .. } => {
                for signal in signals.drain(..) {
                    channel.signal(signal).await.unwrap();
                }
            }
            ChannelMsg::ExitSignal { signal_name, .. } => end += &format!("{signal_name:?} "),
            ChannelMsg::ExitStatus { exit_status } => end += &exit_status.to_string(),
            _ => {}
        }
    }
    ssh.disconnect(russh::Disconnect::ByApplication, "", "").await.unwrap();
    carrier.wait().await.unwrap();
    end
}

fn assert_signals_arrive(account: Account<'_>) {
    let custom = |name: &str| Sig::Custom(name.to_owned());
    let rows = [
        // The channel stays open until `cat` has had the signal too.
        ("sleep 1000 | { echo ready; cat; }", vec![Sig::TERM], "TERM 143"),
        ("trap 'exit 3' USR2; echo ready; while :; do sleep 0.1; done", vec![custom("NONE"), custom("USR2")], "3"),
        ("kill -VTALRM $$", vec![], "Custom(\"SIG@openssh.com\") 154"),
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for (command, signals, right) in rows {
        assert_eq!(runtime.block_on(end_after_signals(account, command, signals)), right, "{command}");
    }
}

#[test]
fn commands_files_and_forwardings_work_as_with_openssh() {
    let cluster = cluster(&[]);
    let (alice, bob) = (Account::new(&cluster, "alice", 61001), Account::new(&cluster, "bob", 61002));
    fs::write(cluster.work().join("alice/shout.py"), SHOUT).unwrap();
    fs::write(cluster.work().join("alice/call.py"), CALL).unwrap();
    alice.sh("MINE=kept sbatch --mem=500 --wrap 'sleep 1000'; mkdir -p tree/below; head -c 3M /dev/urandom > tree/below/big; ln -s below/big tree/link");
    let home = format!("{}/alice\n", cluster.work().display());
    let batch = "printf '%s\\n' 'mkdir /tmp/s' 'put tree/below/big /tmp/s/a' 'rename /tmp/s/a /tmp/s/b' 'ln -s b /tmp/s/c' 'chmod 640 /tmp/s/b' 'get /tmp/s/c got'";
    let rows = [
        (
            "ssh gpun-1 'echo $SLURM_JOB_ID $MINE $(id -un) ${GPUN_SSH_KEY-none}; exit 7' 2> /dev/null; echo $?",
            "1 kept alice none\n7\n",
        ),
        ("ssh gpun-1 'kill -KILL $$'; echo $?", "137\n"),
        ("gpun ssh 1 pwd", &home),
        ("ssh gpun-1 'find /.gpun/ssh.d -type s -exec dirname {} + | uniq | xargs stat -c \"%a %U\"'", "700 alice\n"),
        ("gpun ssh gpun-1 'echo a; echo b >&2' 2>&1 > /dev/null", "b\n"),
        ("echo typed | ssh gpun-1 tr a-z A-Z", "TYPED\n"),
        // More than all windows and buffers hold, in both directions at once, to a reader that begins late.
        ("head -c 40M /dev/zero | ssh gpun-1 cat | (sleep 1; wc -c)", "41943040\n"),
        ("scp -rp tree gpun-1:/tmp/a && scp -r gpun-1:/tmp/a back && diff -r tree back && echo same", "same\n"),
        ("scp -O tree/below/big gpun-1:/tmp/old && ssh gpun-1 cmp /tmp/old tree/below/big && echo same", "same\n"),
        (
            "rsync -a tree/ gpun-1:/tmp/r/ && rsync -ai tree/ gpun-1:/tmp/r/ && ssh gpun-1 readlink /tmp/r/link",
            "below/big\n",
        ),
        (
            &format!(
                "{batch} | sftp -b - gpun-1 > /dev/null && cmp got tree/below/big && ssh gpun-1 stat -c %a /tmp/s/b"
            ),
            "640\n",
        ),
        ("echo 'get /none' | sftp -b - gpun-1 2>&1 | tail -n 1 | tr -d '\\r'", "File \"/none\" not found.\n"),
        ("tar -c tree | ssh gpun-1 'tar -xC /tmp && diff -r tree /tmp/tree' && echo same", "same\n"),
        // What is left behind outlives its connection.
        ("ssh gpun-1 'for at in 7001 /tmp/inside; do nohup python3 shout.py $at &> /dev/null & done'", ""),
        ("ssh -N -L 7002:localhost:7001 gpun-1 & python3 call.py 7002; kill $!", "HELLO\n"),
        ("ssh -N -L $PWD/near:/tmp/inside gpun-1 & python3 call.py near; kill $!", "HELLO\n"),
        (
            "ssh -R 7003:localhost:7001 -R /tmp/far:localhost:7001 gpun-1 'python3 call.py 7003; python3 call.py /tmp/far'",
            "HELLO\nHELLO\n",
        ),
        (
            "ssh -D 7004 gpun-1 'exec python3 -m http.server 7005 &> /dev/null' & \
             until curl -sf --socks5-hostname localhost:7004 localhost:7005/tree/below/big -o socks; do sleep 0.1; done; kill $!; cmp socks got && echo same",
            "same\n",
        ),
        (
            "ssh-keygen -qt ed25519 -N '' -C mine -f key; ssh-agent sh -c 'ssh-add -q key; ssh -A gpun-1 ssh-add -l' | cut -d' ' -f3",
            "mine\n",
        ),
        ("ssh -o PreferredAuthentications=publickey -i key gpun-1 echo in", "in\n"),
        (
            "ssh -fNM -S master gpun-1 &> /dev/null; ssh -S master gpun-1 echo shared; ssh -S master -O exit gpun-1 2> /dev/null",
            "shared\n",
        ),
        // The host key is the same in another job.
        (
            "sbatch -Q --mem=100 --wrap 'sleep 1000'; ssh -o StrictHostKeyChecking=yes gpun-2 'echo $SLURM_JOB_ID'",
            "2\n",
        ),
    ];
    for (line, right) in rows {
        assert_eq!(alice.sh(line), right, "{line}");
    }
    assert_signals_arrive(alice);
    cluster.wait("all connections have ended well", || {
        let steps = alice.sh("sacct -nP -j 1 -o jobname,state | grep ssh | sort -u");
        (steps == "ssh|COMPLETED\n").then_some(())
    });
    for (line, words) in [
        ("ssh gpun-1 id", "job 1 is another user's"),
        ("gpun ssh 1 id", "another user's"),
        ("ssh gpun-9 id", "there is no job 9"),
    ] {
        let ran = bob.run(line);
        assert_safe!(ran.code != 0 && ran.out.is_empty() && ran.err.contains(words), "{line}: {ran:?}");
    }
    let bobs = bob.session("");
    let host_key =
        |who: Account<'_>, job: u32| who.sh(&format!("ssh -v gpun-{job} true 2>&1 | grep 'Server host key'"));
    assert_safe!(host_key(alice, 1) != host_key(bob, bobs), "two users have one host key");
    bob.sh("gpun session stop");
    // A signal for the steps is not for the server.
    alice.sh("scancel --full --signal=USR1 2 || true; scancel --signal=USR1 1");
    assert_eq!(alice.sh("ssh -N -L 7006:localhost:7001 gpun-1 & python3 call.py 7006; kill $!"), "HELLO\n");
    alice.sh("scancel 1 2");
    cluster.wait_clean();
    assert!(alice.run("ssh gpun-1 id").err.contains("job 1 has ended (CANCELLED)"));
}

#[test]
fn an_image_needs_nothing_but_a_shell() {
    let cluster = cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session(&format!("--container-image={}", small_image(&cluster)));
    alice.sh(&format!("head -c 1M /dev/urandom > file; scp file gpun-{job}:/tmp/file"));
    moves_whole(&cluster, job);
    assert_eq!(
        alice.sh(&format!(
            "scp gpun-{job}:/tmp/file back; cmp file back && ssh gpun-{job} 'echo $SHELL; test -e /usr; echo $?'"
        )),
        "/bin/sh\n1\n"
    );
    assert!(alice.sh(&format!("ssh -tt gpun-{job} tty")).starts_with("/dev/pts/"));
}

#[test]
fn a_shell_has_a_terminal_that_moves_and_is_told_of_the_end() {
    let cluster = cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("-t 60");
    let mut terminal = Terminal::start(alice.shell(&format!("exec ssh gpun-{job}")).env("TERM", "xterm"), 30, 100);
    terminal.until(&format!("Job {job} runs on n1 until "));
    terminal.press("kept=$((6*7)); stty size; sh -c 'echo sleeps-$((1+1)); exec sleep 1000'\n");
    terminal.until("30 100");
    terminal.until("sleeps-2");
    moves_whole(&cluster, job);
    terminal.until("continues on n2 where it was");
    terminal.resize(40, 120);
    terminal.press("\x03");
    terminal.until("^C");
    terminal.press("until stty size | grep '40 120'; do sleep 0.1; done; echo kept-$kept\n");
    terminal.until("kept-42");
    for minutes in [9, 2] {
        alice.sh(&format!("scontrol update job={job} timelimit={minutes}"));
        terminal.until(&format!("Job {job} ends in "));
        terminal.until(&format!("For more time: gpun extend {job} 1h"));
    }
    alice.sh("gpun session stop");
    terminal.until(&format!("job {job} has ended (CANCELLED)"));
    assert_ne!(terminal.wait(), 0);
}

#[test]
fn a_count_goes_on_through_moves_restarts_and_a_time_without_nodes() {
    let cluster = cluster(&["--controllers", "3"]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("");
    let ssh = alice.shell(&format!("ssh gpun-{job} '{COUNT}' > ssh")).spawn().unwrap();
    cluster.wait_more_lines("alice/ssh", 3);
    let srun = alice.shell(&format!("srun --overlap --jobid={job} sh -c '{COUNT}' > srun")).spawn().unwrap();
    cluster.wait_more_lines("alice/srun", 3);
    let sattach = alice.shell(&format!("sattach {job}.1 > sattach")).spawn().unwrap();
    let all_count = || ["ssh", "srun", "sattach"].map(|name| cluster.wait_more_lines(&format!("alice/{name}"), 5));
    for _ in 0..3 {
        all_count();
        moves_whole(&cluster, job);
    }
    all_count();
    alice.sh(&format!("gpun checkpoint --wait {job}"));
    all_count();
    cluster.sh(User::Root, "gpun drain --node n1; gpun drain --now --node n2");
    cluster.wait_state(job, "PENDING");
    // Longer than any client or node waits for the other.
    std::thread::sleep(std::time::Duration::from_secs(rounds(0, 90) as u64));
    let late = alice.shell(&format!("ssh gpun-{job} true 2> late")).spawn().unwrap();
    cluster.wait("it says why it waits", || cluster.read("alice/late").contains("waits (").then_some(()));
    // Every daemon, and so the leader too.
    gpun_e2e::processes(&["gpunctld", &cluster.dir().to_string_lossy()]).into_iter().for_each(|pid| {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
    });
    cluster.wait("the controllers are gone", || {
        gpun_e2e::processes(&["gpunctld", &cluster.dir().to_string_lossy()]).is_empty().then_some(())
    });
    cluster.start();
    cluster.sh(User::Root, "gpun resume --node n1");
    all_count();
    cluster.kill("run/gpund-n1.pid");
    cluster.start();
    all_count();
    cluster.touch("alice/stop");
    [ssh, srun, sattach, late].into_iter().for_each(|child| ends_well(&cluster, child));
    ["alice/ssh", "alice/srun"].into_iter().for_each(|name| assert_counted(&cluster.read(name)));
    let watched = cluster.read("alice/sattach");
    assert_safe!(cluster.read("alice/srun").ends_with(&watched), "sattach has a gap or a repeat: {watched}");
    // The numbers of steps go on after moves.
    assert_eq!(alice.sh(&format!("srun --overlap --jobid={job} printenv SLURM_STEP_ID")), "3\n");
}

#[test]
fn two_hundred_megabytes_go_each_way_during_a_drain() {
    let cluster = cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("");
    // It is sent again until the job has moved, so the drain meets bytes under way in both directions.
    let data = "{ n=0; until [ $n -ge 10 ] && [ -e moved ]; do cat piece; n=$((n+1)); echo $n >> pieces; done; }";
    alice.sh("head -c 20M /dev/urandom > piece; mkfifo copy");
    let line = format!("cksum < copy > sent & {data} | tee copy | ssh gpun-{job} cat | cksum > back; wait");
    let copying = alice.shell(&line).spawn().unwrap();
    cluster.wait_more_lines("alice/pieces", 1);
    moves_whole(&cluster, job);
    cluster.touch("alice/moved");
    ends_well(&cluster, copying);
    assert_safe_eq!(cluster.read("alice/back"), cluster.read("alice/sent"));
    assert!(cluster.read("alice/back").split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() >= 200 << 20);
}

#[test]
fn a_client_that_reads_nothing_costs_its_connection_and_not_the_job() {
    let cluster = cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job: u32 = alice.sh(&format!("sbatch --parsable --mem=500 -o count --wrap '{COUNT}'")).trim().parse().unwrap();
    let mut ssh = alice.shell(&format!("exec ssh gpun-{job} 'echo $$ > pid; exec yes' > /dev/null")).spawn().unwrap();
    cluster.wait("it prints", || cluster.read("alice/pid").ends_with('\n').then_some(()));
    // As on a laptop that was closed.
    let carrier = gpun_e2e::processes(&["ssh\0--stdio"])[0];
    cluster.sh(User::Root, &format!("kill -STOP {carrier}"));
    let said = cluster.move_job(job);
    assert_safe!(said.contains("continues on n2, but an SSH connection could not be saved and was ended"), "{said}");
    cluster.sh(User::Root, &format!("kill -CONT {carrier}"));
    cluster.wait("ssh ends", || ssh.try_wait().unwrap());
    alice.sh(&format!("ssh gpun-{job} true; touch stop"));
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_counted(&cluster.read("alice/count"));
}

#[test]
fn the_controllers_relay_is_enough() {
    let network = Network::new();
    let cluster = cluster(&[]);
    let machines = [network.machine(&cluster, "n1", 1), network.machine(&cluster, "n2", 2)];
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("");
    // No network, and none of the nodes' sockets.
    let line = format!(
        "exec unshare --net --mount sh -c 'mount -t tmpfs none $GPUN_DIR/run && exec setpriv --reuid=61001 --regid=61001 --clear-groups ssh gpun-{job} \"$0\"' '{COUNT}' > count"
    );
    let ssh = cluster.shell(User::Root, &line).spawn().unwrap();
    cluster.wait_more_lines("count", 5);
    moves_whole(&cluster, job);
    cluster.wait_more_lines("count", 5);
    cluster.touch("alice/stop");
    ends_well(&cluster, ssh);
    assert_counted(&cluster.read("count"));
    drop(machines);
}

#[test]
fn a_sealed_session_is_entered_and_moves_between_labs() {
    let campus = Campus::empty();
    let home = &campus.0[0];
    home.begin(&format!("{TOML}def_mem_per_cpu = 200\n"));
    campus.0[1..=2].iter().for_each(|lab| drop(lab.join(home, "--apart")));
    let (alice, image) = (Account::new(home, "alice", 61001), small_image(home));
    alice.sh(&format!("mkdir p; cd p; gpun session start --workspace=sync --container-image={image} -x {}", home.name));
    let lab = campus.0.iter().find(|lab| lab.name == home.shown(1, "BatchHost")).unwrap();
    let ssh = alice.shell(&format!("gpun ssh 1 'cd /tmp; {COUNT}' > count")).spawn().unwrap();
    home.wait_more_lines("alice/count", 5);
    let said = lab.sh(User::Root, "gpun drain --now");
    assert_safe!(!said.contains("starts again") && !said.contains(", but "), "{said}");
    home.wait_more_lines("alice/count", 5);
    alice.sh("gpun ssh 1 touch /tmp/stop");
    ends_well(home, ssh);
    assert_counted(&home.read("alice/count"));

    // A login starts in the workspace, so what it writes comes home.
    alice.sh("gpun ssh 1 'echo x > thesis.tex'; gpun session stop 1");
    home.wait_over(1);
    assert_eq!(home.read("alice/p/thesis.tex"), "x\n");
}
