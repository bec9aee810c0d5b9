//! Tests the system's `ssh`, `scp`, `sftp` and `rsync` against jobs, also while those jobs move.
//!
//! The host `gpun-N` is job N. OpenSSH reaches it through `gpun ssh --stdio`, which is called the *carrier* here.

use std::{
    fs,
    process::{Child, Stdio},
    thread,
    time::Duration,
};

use gpun_e2e::{
    Account, COUNT, Campus, Cluster, DEADLINE, Network, Terminal, User, assert_counted, processes, rounds, small_image,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use russh::{ChannelMsg, Sig, client, keys::PublicKeyOrCertificate};

const TOML: &str = "[cluster]\nname = \"ssh\"\nkill_wait_s = 2\n";

fn start_cluster(extra_args: &[&str]) -> Cluster {
    Cluster::up(&[&["--nodes", "2", "--cpus", "4", "--mem", "4000"], extra_args].concat(), TOML)
}

/// Moves a job to the other node, and checks that it continues there with all its processes.
#[track_caller]
fn move_intact(cluster: &Cluster, job: u32) {
    let said = cluster.move_job(job);
    assert!(said.contains(" continues on ") && !said.contains(", but "), "{said}{}", cluster.logs());
}

/// Waits for a command to end, and checks that it has succeeded.
#[track_caller]
fn wait_for_success(cluster: &Cluster, mut child: Child) {
    assert!(cluster.wait("the command ends", || child.try_wait().unwrap()).success());
}

/// A server that sends each client's data back in capitals. Its argument is a loopback port or the path of a socket.
const SHOUT_SERVER: &str = "import socket, sys\nat = sys.argv[1]\n\
    s = socket.create_server(('127.0.0.1', int(at))) if at.isdigit() else socket.create_server(at, family=socket.AF_UNIX)\n\
    while c := s.accept()[0]:\n    c.sendall(c.makefile('rb').read().upper()); c.close()\n";

/// A client that sends `hello` to a port or a socket until it gets an answer, and prints that answer.
const HELLO_CLIENT: &str = "import socket, sys, time\nat = sys.argv[1]\nfor _ in range(2000):\n    try:\n        \
    s = socket.socket(socket.AF_INET if at.isdigit() else socket.AF_UNIX)\n        \
    s.connect(('127.0.0.1', int(at)) if at.isdigit() else at); s.sendall(b'hello'); s.shutdown(1)\n        \
    if said := s.makefile().read(): print(said); break\n    except OSError: pass\n    time.sleep(0.05)\n";

/// An SSH client for the tests of signals, which OpenSSH's client neither sends nor reports.
struct SignallingClient;

impl client::Handler for SignallingClient {
    type Error = russh::Error;

    async fn check_server_key(&mut self, _: &PublicKeyOrCertificate) -> Result<bool, russh::Error> {
        Ok(true)
    }
}

/// Runs a command in job 1, and sends it `signals` at its first output. Returns the signal, if any, and the exit status
/// that the server reports.
async fn run_with_signals(account: Account<'_>, command: &str, mut signals: Vec<Sig>) -> String {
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
    // Each row has a command, the signals that it is sent, and how it ends.
    let rows = [
        // The channel stays open until `cat` has had the signal too.
        ("sleep 1000 | { echo ready; cat; }", vec![Sig::TERM], "TERM 143"),
        (
            "trap 'exit 3' USR2; echo ready; while :; do sleep 0.1; done",
            vec![Sig::Custom("NONE".to_owned()), Sig::Custom("USR2".to_owned())],
            "3",
        ),
        ("kill -VTALRM $$", vec![], "Custom(\"SIG@openssh.com\") 154"),
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for (command, signals, expected) in rows {
        let end = runtime
            .block_on(async { tokio::time::timeout(DEADLINE, run_with_signals(account, command, signals)).await });
        assert_eq!(end.as_deref(), Ok(expected), "{command}");
    }
}

/// Runs a shell line like [`Account::sh`]. If that or anything with its output hangs, it fails with a list of processes.
#[track_caller]
fn sh_in_time(account: Account<'_>, line: &str) -> String {
    // OpenSSH 9.2 overlooks a SIGTERM that arrives just before it waits for its sockets.
    let end_ssh = "end_ssh() { kill $! && while kill $! 2> /dev/null; do sleep 0.1; done; }";
    let line = format!("{end_ssh}; {line}").replace('\'', "'\\''");
    let piped = "{ bash -c \"$0\" 2>&1 >&3 | cat >&2; } 3>&1 | cat";
    account.sh(&format!(
        "timeout {} bash -o pipefail -c '{piped}' '{line}' || {{ ps -eHo pid,stat,wchan:20,args >&2; exit 1; }}",
        DEADLINE.as_secs()
    ))
}

/// Returns the line in which `ssh -v` reports a job's host key.
fn host_key(account: Account<'_>, job: u32) -> String {
    account.sh(&format!("ssh -v gpun-{job} true 2>&1 | grep 'Server host key'"))
}

#[test]
fn commands_files_and_forwardings_work_as_with_openssh() {
    let cluster = start_cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let bob = Account::new(&cluster, "bob", 61002);
    fs::write(cluster.work().join("alice/shout.py"), SHOUT_SERVER).unwrap();
    fs::write(cluster.work().join("alice/call.py"), HELLO_CLIENT).unwrap();
    alice.sh("MINE=kept sbatch --mem=500 --wrap 'sleep 1000'; mkdir -p tree/below; head -c 3M /dev/urandom > tree/below/big; ln -s below/big tree/link");
    let home = format!("{}/alice\n", cluster.work().display());
    let sftp_batch = "printf '%s\\n' 'mkdir /tmp/s' 'put tree/below/big /tmp/s/a' 'rename /tmp/s/a /tmp/s/b' 'ln -s b /tmp/s/c' 'chmod 640 /tmp/s/b' 'get /tmp/s/c got'";

    // Each row has a shell line and its output. Later rows use the files and servers of earlier ones.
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
        // This is more than all windows and buffers hold. It flows both ways at once, to a reader that begins late.
        ("head -c 40M /dev/zero | ssh gpun-1 cat | (sleep 1; wc -c)", "41943040\n"),
        ("scp -rp tree gpun-1:/tmp/a && scp -r gpun-1:/tmp/a back && diff -r tree back && echo same", "same\n"),
        ("scp -O tree/below/big gpun-1:/tmp/old && ssh gpun-1 cmp /tmp/old tree/below/big && echo same", "same\n"),
        (
            "rsync -a tree/ gpun-1:/tmp/r/ && rsync -ai tree/ gpun-1:/tmp/r/ && ssh gpun-1 readlink /tmp/r/link",
            "below/big\n",
        ),
        (
            &format!(
                "{sftp_batch} | sftp -b - gpun-1 > /dev/null && cmp got tree/below/big && ssh gpun-1 stat -c %a /tmp/s/b"
            ),
            "640\n",
        ),
        ("echo 'get /none' | sftp -b - gpun-1 2>&1 | tail -n 1 | tr -d '\\r'", "File \"/none\" not found.\n"),
        ("tar -c tree | ssh gpun-1 'tar -xC /tmp && diff -r tree /tmp/tree' && echo same", "same\n"),
        // Background processes outlive their connection.
        ("ssh gpun-1 'for at in 7001 /tmp/inside; do nohup python3 shout.py $at &> /dev/null & done'", ""),
        ("ssh -N -L 7002:localhost:7001 gpun-1 & python3 call.py 7002; end_ssh", "HELLO\n"),
        ("ssh -N -L $PWD/near:/tmp/inside gpun-1 & python3 call.py near; end_ssh", "HELLO\n"),
        (
            "ssh -R 7003:localhost:7001 -R /tmp/far:localhost:7001 gpun-1 'python3 call.py 7003; python3 call.py /tmp/far'",
            "HELLO\nHELLO\n",
        ),
        (
            "ssh -D 7004 gpun-1 'exec python3 -m http.server 7005 &> /dev/null' & \
             until curl -sf --socks5-hostname localhost:7004 localhost:7005/tree/below/big -o socks; do sleep 0.1; done; end_ssh; cmp socks got && echo same",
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
    for (line, expected) in rows {
        assert_eq!(sh_in_time(alice, line), expected, "{line}");
    }
    assert_signals_arrive(alice);
    cluster.wait("the steps of all connections have completed", || {
        let steps = alice.sh("sacct -nP -j 1 -o jobname,state | grep ssh | sort -u");
        (steps == "ssh|COMPLETED\n").then_some(())
    });

    // Bob cannot enter alice's job, and his own job has another host key.
    for (line, message) in [
        ("ssh gpun-1 id", "job 1 belongs to another user"),
        ("gpun ssh 1 id", "belongs to another user"),
        ("ssh gpun-9 id", "there is no job 9"),
    ] {
        let ran = bob.run(line);
        assert!(ran.code != 0 && ran.out.is_empty() && ran.err.contains(message), "{line}: {ran:?}");
    }
    let bobs_job = bob.session("");
    assert!(host_key(alice, 1) != host_key(bob, bobs_job), "two users have the same host key");
    bob.sh("gpun session stop");

    // A signal that is sent to the job's steps does not reach the SSH server.
    alice.sh("scancel --full --signal=USR1 2 || true; scancel --signal=USR1 1");
    assert_eq!(sh_in_time(alice, "ssh -N -L 7006:localhost:7001 gpun-1 & python3 call.py 7006; end_ssh"), "HELLO\n");

    alice.sh("scancel 1 2");
    cluster.wait_clean();
    assert!(alice.run("ssh gpun-1 id").err.contains("job 1 has ended (CANCELLED)"));
}

#[test]
fn an_image_needs_nothing_but_a_shell() {
    let cluster = start_cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session(&format!("--container-image={}", small_image(&cluster)));
    alice.sh(&format!("head -c 1M /dev/urandom > file; scp file gpun-{job}:/tmp/file"));
    move_intact(&cluster, job);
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
    let cluster = start_cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("-t 60");
    let mut terminal = Terminal::start(alice.shell(&format!("exec ssh gpun-{job}")).env("TERM", "xterm"), 30, 100);
    terminal.until(&format!("Job {job} runs on n1 until "));
    terminal.press("kept=$((6*7)); stty size; sh -c 'echo sleeps-$((1+1)); exec sleep 1000'\n");
    terminal.until("30 100");
    terminal.until("sleeps-2");

    // After a move the shell still has its variable, and the terminal still carries Ctrl-C and changes of size.
    move_intact(&cluster, job);
    terminal.until("continues on n2 where it was");
    terminal.resize(40, 120);
    terminal.press("\x03");
    terminal.until("^C");
    terminal.press("until stty size | grep '40 120'; do sleep 0.1; done; echo kept-$kept\n");
    terminal.until("kept-42");

    // The user is warned ten and two minutes before the time limit.
    for minutes in [9, 2] {
        alice.sh(&format!("scontrol update job={job} timelimit={minutes}"));
        terminal.until(&format!("Job {job} ends in "));
        terminal.until(&format!("For more time: gpun extend {job} 1h"));
    }

    alice.sh("gpun session stop");
    terminal.until(&format!("job {job} has ended (CANCELLED)"));
    assert_ne!(terminal.wait(), 0);
}

/// Waits until the output files of `ssh`, `srun` and `sattach` have all grown.
#[track_caller]
fn wait_until_all_count(cluster: &Cluster) {
    for client in ["ssh", "srun", "sattach"] {
        cluster.wait_more_lines(&format!("alice/{client}"), 5);
    }
}

/// Kills all controllers, and so the leader too, and waits until they have exited.
fn kill_controllers(cluster: &Cluster) {
    let dir = cluster.dir().to_string_lossy();
    for pid in processes(&["gpunctld", &dir]) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
    cluster.wait("the controllers have exited", || processes(&["gpunctld", &dir]).is_empty().then_some(()));
}

#[test]
fn soak_a_count_goes_on_through_moves_restarts_and_a_time_without_nodes() {
    let cluster = start_cluster(&["--controllers", "3"]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("");

    // `ssh` and `srun` each run a count in the job, and `sattach` watches that of `srun`.
    let ssh = alice.shell(&format!("ssh gpun-{job} '{COUNT}' > ssh")).spawn().unwrap();
    cluster.wait_more_lines("alice/ssh", 3);
    let srun = alice.shell(&format!("srun --overlap --jobid={job} sh -c '{COUNT}' > srun")).spawn().unwrap();
    cluster.wait_more_lines("alice/srun", 3);
    let sattach = alice.shell(&format!("sattach {job}.1 > sattach")).spawn().unwrap();

    // The number of moves is odd, so that the job ends up on n2.
    let moves = 1 + 2 * rounds(0, 1);
    for _ in 0..moves {
        wait_until_all_count(&cluster);
        move_intact(&cluster, job);
    }
    wait_until_all_count(&cluster);
    alice.sh(&format!("gpun checkpoint --wait {job}"));
    wait_until_all_count(&cluster);

    // The job is left without a node. In the soak, that lasts longer than any client or node waits for the other.
    cluster.sh(User::Root, "gpun drain --node n1; gpun drain --now --node n2");
    cluster.wait_state(job, "PENDING");
    thread::sleep(Duration::from_secs(rounds(0, 90) as u64));
    let late = alice.shell(&format!("ssh gpun-{job} true 2> late")).spawn().unwrap();
    cluster.wait("a new connection says why it waits", || {
        cluster.read("alice/late").contains("is waiting (").then_some(())
    });

    // The controllers are restarted while the job waits, and the node's daemon once the job runs again.
    kill_controllers(&cluster);
    cluster.start();
    cluster.sh(User::Root, "gpun resume --node n1");
    wait_until_all_count(&cluster);
    cluster.kill("run/gpund-n1.pid");
    cluster.start();
    wait_until_all_count(&cluster);

    cluster.touch("alice/stop");
    for client in [ssh, srun, sattach, late] {
        wait_for_success(&cluster, client);
    }
    assert_counted(&cluster.read("alice/ssh"));
    assert_counted(&cluster.read("alice/srun"));
    let watched = cluster.read("alice/sattach");
    assert!(cluster.read("alice/srun").ends_with(&watched), "sattach has a gap or a repeat: {watched}");
    // Step numbers do not start over after a move.
    assert_eq!(alice.sh(&format!("srun --overlap --jobid={job} printenv SLURM_STEP_ID")), "3\n");
}

#[test]
fn two_hundred_megabytes_go_each_way_during_a_drain() {
    let cluster = start_cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("");

    // The data is repeated until the job has moved, so that bytes are in flight in both directions during the drain.
    let data = "{ n=0; until [ $n -ge 10 ] && [ -e moved ]; do cat piece; n=$((n+1)); echo $n >> pieces; done; }";
    alice.sh("head -c 20M /dev/urandom > piece; mkfifo copy");
    let line = format!("cksum < copy > sent & {data} | tee copy | ssh gpun-{job} cat | cksum > back; wait");
    let copying = alice.shell(&line).spawn().unwrap();
    cluster.wait_more_lines("alice/pieces", 1);
    move_intact(&cluster, job);
    cluster.touch("alice/moved");
    wait_for_success(&cluster, copying);

    assert_eq!(cluster.read("alice/back"), cluster.read("alice/sent"));
    // `cksum` prints a checksum and the number of bytes.
    let bytes: u64 = cluster.read("alice/back").split_whitespace().nth(1).unwrap().parse().unwrap();
    assert!(bytes >= 200 << 20);
}

#[test]
fn a_client_that_reads_nothing_costs_its_connection_and_not_the_job() {
    let cluster = start_cluster(&[]);
    let alice = Account::new(&cluster, "alice", 61001);
    let job: u32 = alice.sh(&format!("sbatch --parsable --mem=500 -o count --wrap '{COUNT}'")).trim().parse().unwrap();
    let mut ssh = alice.shell(&format!("exec ssh gpun-{job} 'echo $$ > pid; exec yes' > /dev/null")).spawn().unwrap();
    cluster.wait("the command prints", || cluster.read("alice/pid").ends_with('\n').then_some(()));

    // The carrier stops reading, as on a laptop that was closed.
    let carrier = processes(&["ssh\0--stdio"])[0];
    cluster.sh(User::Root, &format!("kill -STOP {carrier}"));
    let said = cluster.move_job(job);
    assert!(said.contains("continues on n2, but an SSH connection could not be saved and was ended"), "{said}");

    // The old connection ends, but the job still counts and accepts a new one.
    cluster.sh(User::Root, &format!("kill -CONT {carrier}"));
    cluster.wait("ssh ends", || ssh.try_wait().unwrap());
    alice.sh(&format!("ssh gpun-{job} true; touch stop"));
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_counted(&cluster.read("alice/count"));
}

#[test]
fn the_controllers_relay_is_enough() {
    let network = Network::new();
    let cluster = start_cluster(&[]);
    let machines = [network.machine(&cluster, "n1", 1), network.machine(&cluster, "n2", 2)];
    let alice = Account::new(&cluster, "alice", 61001);
    let job = alice.session("");

    // The client has no network, and cannot see the nodes' sockets.
    let line = format!(
        "exec unshare --net --mount sh -c 'mount -t tmpfs none $GPUN_DIR/run && exec setpriv --reuid=61001 --regid=61001 --clear-groups ssh gpun-{job} \"$0\"' '{COUNT}' > count"
    );
    let ssh = cluster.shell(User::Root, &line).spawn().unwrap();
    cluster.wait_more_lines("count", 5);
    move_intact(&cluster, job);
    cluster.wait_more_lines("count", 5);
    cluster.touch("alice/stop");
    wait_for_success(&cluster, ssh);
    assert_counted(&cluster.read("count"));
    drop(machines);
}

#[test]
fn a_sealed_session_is_entered_and_moves_between_labs() {
    let campus = Campus::empty();
    let home = &campus.0[0];
    home.begin(&format!("{TOML}def_mem_per_cpu = 200\n"));
    for lab in &campus.0[1..=2] {
        lab.join(home, "--apart");
    }
    let alice = Account::new(home, "alice", 61001);
    let image = small_image(home);
    alice.sh(&format!("mkdir p; cd p; gpun session start --workspace=sync --container-image={image} -x {}", home.name));
    let lab = campus.0.iter().find(|lab| lab.name == home.shown(1, "BatchHost")).unwrap();

    // A connection survives the move to the other lab.
    let ssh = alice.shell(&format!("gpun ssh 1 'cd /tmp; {COUNT}' > count")).spawn().unwrap();
    home.wait_more_lines("alice/count", 5);
    let said = lab.sh(User::Root, "gpun drain --now");
    assert!(!said.contains("starts again") && !said.contains(", but "), "{said}");
    home.wait_more_lines("alice/count", 5);
    alice.sh("gpun ssh 1 touch /tmp/stop");
    wait_for_success(home, ssh);
    assert_counted(&home.read("alice/count"));

    // A login starts in the workspace, so the files that it writes are delivered at the end.
    alice.sh("gpun ssh 1 'echo x > thesis.tex'; gpun session stop 1");
    home.wait_over(1);
    assert_eq!(home.read("alice/p/thesis.tex"), "x\n");
}
