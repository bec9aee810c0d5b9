//! Tests that a long command line is shown in full and passed to its job in full, but is not kept in the controller's
//! memory.

use std::fs;

use gpun_core::{Refusal, RequestId, spec::JobSpec};
use gpun_e2e::{Cluster, User, submit};
use gpun_proto::{CONTROLLER_SOCKET, quick::BlockingClient};
use nix::unistd::{Uid, seteuid};

const TOML: &str =
    "[cluster]\nname = \"memory\"\nkill_wait_s = 2\nmax_user_mib = 48\n[[partition]]\nname = \"debug\"\n";
const UID: u32 = 61001;
const USER: User = User::Guest(UID);

/// Returns the controller's resident memory.
fn resident_kib(cluster: &Cluster) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid("ctl.pid"))).expect("the controller runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("the status has VmRSS");
    line.trim().trim_end_matches(" kB").parse().expect("VmRSS is a number")
}

fn restart_controller(cluster: &Cluster) {
    cluster.kill("ctl.pid");
    cluster.start();
}

/// Checks that the job is shown with all of `line`, its arguments, and that its two steps are shown with theirs.
fn check_shown_in_full(cluster: &Cluster, job: u32, line: &str, when: &str) {
    let id = job.to_string();
    let ran = cluster.run(User::Root, "scontrol", &["show", "job", &id]);
    assert!(ran.out.contains(&format!("/job.sh {line}\n")), "{when}: scontrol shows the whole command");
    let ran = cluster.run(User::Root, "squeue", &["-h", "-t", "all", "-j", &id, "-o", "%o"]);
    assert!(ran.out.trim_end().ends_with(line), "{when}: squeue shows the whole command");
    let ran = cluster.run(User::Root, "sacct", &["-n", "-P", "-X", "-j", &id, "-o", "submitline"]);
    assert_eq!(ran.out, format!("sbatch --parsable -o job.out job.sh {line}\n"), "{when}");

    let ran = cluster.run(User::Root, "sacct", &["-n", "-P", "-j", &id, "-o", "jobid,state,submitline"]);
    // The first two lines are the job and its batch step.
    let steps: Vec<&str> = ran.out.lines().skip(2).collect();
    assert_eq!(steps, [format!("{id}.0|COMPLETED|srun -n1 true"), format!("{id}.1|FAILED|srun -n1 false")], "{when}");
}

/// Connects to the controller as [`UID`]. The kernel tells the controller the effective user id at `connect`.
fn connect_as_user(cluster: &Cluster) -> BlockingClient {
    let _paused = gpun_e2e::pause_traffic();
    seteuid(Uid::from_raw(UID)).expect("root can become any user");
    let client = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET));
    seteuid(Uid::from_raw(0)).expect("the test can become root again");
    client.expect("the controller accepts the connection")
}

/// Submits held jobs with about a megabyte of arguments each, and returns the first refusal.
fn submit_until_refused(client: &mut BlockingClient) -> Option<Refusal> {
    for number in 10..200_u32 {
        let args = (0..100_000_u32).map(|word| (number * 100_000 + word).to_string()).collect();
        let spec = JobSpec { hold: true, args, ..JobSpec::default() };
        let request = RequestId(u128::from(number).to_be_bytes());
        if let Err(refusal) = submit(client, request, &spec).expect("the controller answers") {
            return Some(refusal);
        }
    }
    None
}

#[test]
fn long_command_lines_are_kept_whole_but_not_in_memory() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], TOML);

    // A job with 20,000 arguments receives them all.
    let script = "#!/bin/bash\necho $# ${@: -1}\nsrun -n1 true\nsrun -n1 false 2>/dev/null\ntouch ready\n\
        until [ -e go ]; do sleep 0.1; done\n";
    fs::write(cluster.work().join("job.sh"), script).expect("the work folder is writable");
    let words: Vec<String> = (0..20_000).map(|number| format!("word-{number}")).collect();
    let mut args = vec!["-o", "job.out", "job.sh"];
    args.extend(words.iter().map(String::as_str));
    let job = cluster.sbatch(USER, &args);
    cluster.wait("both steps have run", || cluster.read_if("ready"));
    assert_eq!(cluster.read("job.out"), "20000 word-19999\n");

    let line = words.join(" ");
    check_shown_in_full(&cluster, job, &line, "while the job runs");
    cluster.touch("go");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    check_shown_in_full(&cluster, job, &line, "after the job's end");

    // The user's jobs fill `max_user_mib`. Then the user is refused, but root can still submit.
    restart_controller(&cluster);
    let before_kib = resident_kib(&cluster);
    let mut client = connect_as_user(&cluster);
    let refusal = submit_until_refused(&mut client);
    assert!(matches!(refusal, Some(Refusal::UserFull { .. })), "{refusal:?}");
    let held = cluster.run(User::Root, "squeue", &["-h", "-t", "PD", "-o", "%i"]).out.lines().count();
    assert!((40..70).contains(&held), "{held} jobs of a megabyte fit into 48 MiB");
    let ran = cluster.run(USER, "sbatch", &args);
    assert!(ran.code == 1 && ran.err.contains("Job violates accounting/QOS policy"), "{ran:?}");
    cluster.sbatch(User::Root, &["-H", "--wrap", "true"]);

    // If the controller kept the arguments in memory, these jobs would take more than 300 MB, also after a restart.
    restart_controller(&cluster);
    let grown_kib = resident_kib(&cluster).saturating_sub(before_kib);
    assert!(grown_kib < 150 << 10, "{held} jobs take {grown_kib} KiB");
}
