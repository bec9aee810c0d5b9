//! Jobs with long command lines: shown whole, given whole to the job, and kept out of the controller's memory.

use std::fs;

use gpun_core::{Refusal, RequestId, spec::JobSpec};
use gpun_e2e::{Cluster, User, submit};
use gpun_proto::{CONTROLLER_SOCKET, quick::BlockingClient};
use nix::unistd::{Uid, seteuid};

const TOML: &str =
    "[cluster]\nname = \"memory\"\nkill_wait_s = 2\nmax_user_mib = 48\n[[partition]]\nname = \"debug\"\n";
const UID: u32 = 61001;
const USER: User = User::Guest(UID);

fn resident_kib(cluster: &Cluster) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid("ctl.pid"))).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("its memory");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

fn restart(cluster: &Cluster) {
    cluster.kill("ctl.pid");
    cluster.start();
}

#[test]
fn long_command_lines_are_kept_whole_but_not_in_memory() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], TOML);

    let script = "#!/bin/bash\necho $# ${@: -1}\nsrun -n1 true\nsrun -n1 false 2>/dev/null\ntouch ready\n\
        until [ -e go ]; do sleep 0.1; done\n";
    fs::write(cluster.work().join("job.sh"), script).expect("the folder takes a file");
    let words: Vec<String> = (0..20_000).map(|number| format!("word-{number}")).collect();
    let mut args = vec!["-o", "job.out", "job.sh"];
    args.extend(words.iter().map(String::as_str));
    let job = cluster.sbatch(USER, &args);
    let id = job.to_string();
    cluster.wait("the steps ran", || cluster.read_if("ready"));
    assert_eq!(cluster.read("job.out"), "20000 word-19999\n");

    let line = words.join(" ");
    let shown = |when: &str| {
        let ran = cluster.run(User::Root, "scontrol", &["show", "job", &id]);
        assert!(ran.out.contains(&format!("/job.sh {line}\n")), "{when}: scontrol shows the whole command");
        let ran = cluster.run(User::Root, "squeue", &["-h", "-t", "all", "-j", &id, "-o", "%o"]);
        assert!(ran.out.trim_end().ends_with(&line), "{when}: squeue shows the whole command");
        let ran = cluster.run(User::Root, "sacct", &["-n", "-P", "-X", "-j", &id, "-o", "submitline"]);
        assert_eq!(ran.out, format!("sbatch --parsable -o job.out job.sh {line}\n"), "{when}");
        let ran = cluster.run(User::Root, "sacct", &["-n", "-P", "-j", &id, "-o", "jobid,state,submitline"]);
        let steps: Vec<&str> = ran.out.lines().skip(2).collect();
        assert_eq!(
            steps,
            [format!("{id}.0|COMPLETED|srun -n1 true"), format!("{id}.1|FAILED|srun -n1 false")],
            "{when}"
        );
    };
    shown("while it runs");
    fs::write(cluster.work().join("go"), "").expect("the folder takes a file");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    shown("after its end");

    restart(&cluster);
    let before = resident_kib(&cluster);
    // The kernel notes who connects.
    seteuid(Uid::from_raw(UID)).expect("root may be anybody");
    let quick = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET));
    seteuid(Uid::from_raw(0)).expect("back to root");
    let mut quick = quick.expect("the controller answers");
    let mut submit = |number: u32| {
        let args = (0..100_000).map(|word| (number * 100_000 + word).to_string()).collect();
        let spec = JobSpec { hold: true, args, ..JobSpec::default() };
        submit(&mut quick, RequestId(u128::from(number).to_be_bytes()), &spec).expect("an answer")
    };
    let refusal = (10..200).map(&mut submit).find_map(Result::err);
    assert!(matches!(refusal, Some(Refusal::UserFull { .. })), "{refusal:?}");
    let held = cluster.run(User::Root, "squeue", &["-h", "-t", "PD", "-o", "%i"]).out.lines().count();
    assert!((40..70).contains(&held), "{held} jobs of a megabyte fit into 48 MiB");
    let ran = cluster.run(USER, "sbatch", &args);
    assert!(ran.code == 1 && ran.err.contains("Job violates accounting/QOS policy"), "{ran:?}");
    cluster.sbatch(User::Root, &["-H", "--wrap", "true"]);

    // With the arguments in memory these jobs took more than 300 MB, and as much after a restart.
    restart(&cluster);
    let grown = resident_kib(&cluster).saturating_sub(before);
    assert!(grown < 150 << 10, "{held} jobs take {grown} KiB");
}
