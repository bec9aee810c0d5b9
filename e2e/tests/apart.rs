//! Nodes on machines of their own: steps across a network that has firewalls, and that breaks.

use std::{fs, net::UdpSocket, process::Stdio, time::Duration};

use gpun_e2e::{COUNT, Cluster, Machine, Network, User, assert_counted, assert_safe};

const TOML: &str = "[cluster]\nname = \"apart\"\nkill_wait_s = 2\nnode_down_s = 10\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);

/// Two machines with a node each. The first value goes last.
fn machines() -> (Cluster, [Machine; 2]) {
    let network = Network::new();
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let machines = [network.machine(&cluster, "n1", 1), network.machine(&cluster, "n2", 2)];
    (cluster, machines)
}

/// Writes all frames on the cable of this machine to standard output, and makes a file once it does.
const RECORD: &str = "import os, socket, sys
cable = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
cable.bind(('eth0', 0)); open(sys.argv[1], 'w')
while True: os.write(1, cable.recv(1 << 17))";

#[test]
fn scripts_and_the_streams_of_steps_cross_the_network_encrypted() {
    let (cluster, [machine, _other]) = machines();
    let frames = fs::File::create(cluster.work().join("frames")).unwrap();
    let mut recorder = machine.command();
    recorder.args(["python3", "-c", RECORD]).arg(cluster.work().join("records"));
    let mut recorder = recorder.stdout(frames).spawn().unwrap();
    cluster.wait("it records", || cluster.read_if("records"));
    cluster.sh(ALICE, "sbatch -W -w n1 --wrap 'echo private script'");
    let step = "echo private input | srun -w n1 sh -c 'cat; echo private command'";
    assert_eq!(cluster.sh(ALICE, step), "private input\nprivate command\n");
    UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"open text", (machine.address(), 9)).unwrap();
    cluster.wait("open text is recorded", || cluster.read("frames").contains("open text").then_some(()));
    recorder.kill().and_then(|()| recorder.wait()).unwrap();
    assert_safe!(!cluster.read("frames").contains("private "));

    let link = fs::read_to_string(cluster.dir().join("link.addr")).unwrap();
    for (version, is_spoken) in [("-tls1_3", true), ("-tls1_2", false)] {
        let said = cluster.sh(ALICE, &format!("openssl s_client {version} -connect {} 2>&1 || true", link.trim()));
        assert_eq!(said.contains("BEGIN CERTIFICATE"), is_spoken, "{said}");
    }
}

#[test]
fn a_node_behind_a_firewall_is_reached_through_the_controller() {
    let (cluster, [_, second]) = machines();
    second.run("iptables -A INPUT -i eth0 -p tcp --syn -j DROP");
    let line = "srun -N2 -l printenv SLURMD_NODENAME | sort";
    assert_eq!(cluster.sh(ALICE, line), "0: n1\n1: n2\n");
    cluster.sh(ALICE, "head -c 30M /dev/urandom > data");
    assert_eq!(cluster.sh(ALICE, "srun -w n2 -n1 cat < data | cmp data -"), "");
    assert_eq!(cluster.sh(ALICE, "srun -w n2 -n1 sh -c 'exit 3'; echo $?"), "3\n");

    // The way is made anew when the controller is back, and when the node's daemon is.
    let count = format!("exec srun -w n2 -n1 sh -c '{COUNT}'");
    let counted = fs::File::create(cluster.work().join("counted")).unwrap();
    let mut srun = cluster.shell(ALICE, &count).stdout(counted).stderr(Stdio::null()).spawn().unwrap();
    cluster.wait("it counts", || (cluster.read("counted").lines().count() > 10).then_some(()));
    cluster.kill("ctl.pid");
    cluster.start();
    cluster.wait_more_lines("counted", 50);
    second.take_daemon(&cluster, "n2");
    cluster.wait_more_lines("counted", 50);
    cluster.touch("stop");
    let ended = cluster.wait("it ends", || srun.try_wait().unwrap());
    assert!(ended.success(), "{ended:?}");
    assert_counted(&cluster.read("counted"));

    // An srun that is killed ends its step at once, as on a direct way.
    let job = cluster.sbatch(ALICE, &["-w", "n2", "--wrap", "sleep 1000"]);
    cluster.wait_state(job, "RUNNING");
    let line = format!("exec srun --jobid {job} sh -c 'touch there; exec sleep 1000'");
    let mut srun = cluster.shell(ALICE, &line).stderr(Stdio::null()).spawn().unwrap();
    cluster.wait("the step runs", || cluster.read_if("there"));
    srun.kill().unwrap();
    srun.wait().unwrap();
    let steps = || cluster.run(ALICE, "squeue", &["-h", "-s", "-o", "%i"]).out;
    cluster.wait("the step ends", || {
        (steps()
            == format!(
                "{job}.batch
"
            ))
        .then_some(())
    });
    cluster.run(ALICE, "scancel", &[&job.to_string()]);
    cluster.wait_clean();
}

/// A short break is not noticed. A long one ends the step, and the node ends what it still had as soon as it is back.
#[test]
fn a_cable_is_pulled_out_in_the_middle_of_a_step() {
    let (cluster, [_, second]) = machines();
    for goes_on in [true, false] {
        let line = "exec srun -N2 sh -c 'touch begun-$SLURM_PROCID; until [ -e go ]; do sleep 0.05; done'";
        let mut srun = cluster.shell(ALICE, line).stderr(Stdio::null()).spawn().unwrap();
        let begun = || ["begun-0", "begun-1"].iter().all(|file| cluster.read_if(file).is_some()).then_some(());
        cluster.wait("the step runs", begun);
        second.cut();
        if goes_on {
            std::thread::sleep(Duration::from_secs(1));
        } else {
            let is_down = || cluster.run(ALICE, "sinfo", &["-h", "-n", "n2", "-o", "%t"]).out.starts_with("down");
            cluster.wait("the node is given up", || is_down().then_some(()));
        }
        second.mend();
        if goes_on {
            cluster.touch("go");
        }
        let ended = cluster.wait("srun ends", || srun.try_wait().unwrap());
        assert_eq!(ended.success(), goes_on, "{ended:?}");
        cluster.wait_clean();
        assert_eq!(cluster.sh(ALICE, "srun -N2 -l printenv SLURM_PROCID | sort"), "0: 0\n1: 1\n", "both take jobs");
        for file in ["begun-0", "begun-1", "go"] {
            let _ = fs::remove_file(cluster.work().join(file));
        }
    }
}

/// Whoever is cut off cannot know whether his job was started elsewhere, and stops it before that.
#[test]
fn a_job_never_runs_twice_at_a_time() {
    let (cluster, [first, _]) = machines();
    assert_one_run_at_a_time(&cluster, || first.cut(), || first.mend());

    // An owner whose machine is cut off gets it back all the same.
    let job = cluster.sbatch(ALICE, &["--mem=100", "-w", "n1", "-o", "/dev/null", "--wrap", "touch there; sleep 1000"]);
    cluster.wait("it runs", || cluster.read_if("there"));
    first.cut();
    let ran = cluster.run(User::Root, "gpun", &["drain", "--kill", "--node", "n1"]);
    assert!(ran.out.starts_with("n1 is yours: free of 1 job"), "{ran:?}");
    let processes = std::process::Command::new("pgrep").args(["-f", "touch there; sleep 1000"]).output().unwrap();
    assert!(processes.stdout.is_empty(), "{processes:?}");
    first.mend();
    assert_eq!(cluster.run(ALICE, "scancel", &["-u", "61001"]).code, 0);
    let _ = job;
    cluster.wait_clean();
}

/// Starts a job on n1, and has it start elsewhere between `cut` and `mend`.
fn assert_one_run_at_a_time(cluster: &Cluster, cut: impl Fn(), mend: impl Fn()) {
    let beat = "while :; do echo ${SLURM_RESTART_COUNT:-0} >> beats; sleep 0.02; done";
    let job = cluster.sbatch(ALICE, &["--mem=100", "-o", "/dev/null", "--wrap", beat]);
    cluster.wait_state(job, "RUNNING");
    assert_eq!(cluster.field(job, "%N").as_deref(), Some("n1"));
    let beats = |run: &str| cluster.read_if("beats").map_or(0, |text| text.lines().filter(|line| *line == run).count());
    cluster.wait("it runs", || (beats("0") > 20).then_some(()));
    cut();
    cluster.wait("it runs elsewhere", || (beats("1") > 20).then_some(()));
    mend();
    let is_up = || cluster.run(ALICE, "sinfo", &["-h", "-n", "n1", "-o", "%t"]).out.starts_with("idle");
    cluster.wait("the node is back", || is_up().then_some(()));
    let seen = beats("1");
    cluster.wait("it still runs", || (beats("1") > seen + 50).then_some(()));
    let text = cluster.read("beats");
    assert_safe!(text.lines().is_sorted(), "the first run went on: {text}");
}

/// A firewall's refusal looks like that of a machine on which no controller runs.
#[test]
fn a_job_does_not_run_twice_behind_a_firewall_that_rejects() {
    let (cluster, [first, _]) = machines();
    let rule = |way: &str| first.run(&format!("iptables {way} OUTPUT -p tcp --syn -j REJECT --reject-with tcp-reset"));
    let reject = || {
        rule("-A");
        // The stream that is there lives until then.
        cluster.kill("ctl.pid");
        cluster.start();
    };
    assert_one_run_at_a_time(&cluster, reject, || rule("-D"));
}

#[test]
fn a_job_does_not_run_twice_while_its_nodes_daemon_is_dead() {
    let (cluster, _machines) = machines();
    assert_one_run_at_a_time(&cluster, || cluster.kill("run/gpund-n1.pid"), || cluster.start());
}

/// The supervisor pauses a job where a controller may run, and only there. The daemon resumes it.
#[test]
fn a_job_outlives_its_lease_while_the_daemons_are_down() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "1000"], TOML);
    let count = COUNT.replace("0.02", "0.1");
    let job = cluster.sbatch(ALICE, &["--no-requeue", "-o", "count", "--wrap", &count]);
    cluster.wait_more_lines("count", 1);
    assert_eq!(cluster.run(User::Root, "gpun", &["down", "--keep-jobs"]).code, 0);
    cluster.wait_more_lines("count", 100);

    let address = fs::read_to_string(cluster.dir().join("link.addr")).unwrap();
    let may_be_a_controller = std::net::TcpListener::bind(address.trim()).unwrap();
    let is_frozen = |group: &String| {
        let says = |file: &str, word: &str| {
            fs::read_to_string(format!("{group}/{file}")).is_ok_and(|text| text.contains(word))
        };
        says("freezer.state", "FROZEN") || says("cgroup.events", "frozen 1")
    };
    gpun_e2e::wait_until("it is paused", || cluster.leftovers().cgroups.iter().any(is_frozen).then_some(()));
    drop(may_be_a_controller);
    cluster.start();
    cluster.wait_more_lines("count", 5);
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_counted(&cluster.read("count"));
}

/// Labs rarely share a file server: the next machine gets the checkpoint from the one that saved it.
#[test]
fn a_job_moves_between_machines_that_share_no_vault() {
    let (cluster, _machines) = machines();
    let job = cluster.sbatch(ALICE, &["--mem=100", "-o", "count.out", "--wrap", COUNT]);
    for (node, next) in [("n1", "n2"), ("n2", "n1")] {
        cluster.wait_more_lines("count.out", 20);
        let ran = cluster.run(User::Root, "gpun", &["drain", "--now", "--node", node]);
        assert!(ran.out.contains(&format!("continues on {next}.")), "{ran:?}\n{}", cluster.logs());
        cluster.run(User::Root, "gpun", &["resume", "--node", node]);
    }
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    assert_counted(&cluster.read("count.out"));
    let lists = |node: &str| std::fs::read_dir(cluster.dir().join(format!("vault-{node}/lists"))).unwrap().count();
    assert!(lists("n1") > 0 && lists("n2") > 0, "each has its own");
    cluster.wait_clean();
}
