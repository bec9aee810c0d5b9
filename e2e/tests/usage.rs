//! What jobs use, while they run: `sstat`.

use gpun_e2e::{Cluster, User};

const TOML: &str = "[cluster]\nname = \"usage\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// Holds as many MiB as its argument says, in a child; the first task computes too.
const PROGRAM: &str = "import os, sys, time
held = os.fork() == 0 and bytearray(int(sys.argv[1]) << 20)
open(f'up.{os.getpid()}', 'w').close()
while os.environ.get('SLURM_PROCID') == '0' and held: pass
time.sleep(1000)
";

#[test]
fn running_steps_are_measured_on_all_nodes() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    std::fs::write(cluster.work().join("hold.py"), PROGRAM).unwrap();
    let script =
        "srun -n2 -N2 -l sh -c 'exec python3 hold.py $((50 * (SLURM_PROCID + 1)))' & python3 hold.py 30 & wait";
    let job = cluster.sbatch(ALICE, &["-N2", "-n2", "--mem=1000", "--wrap", script]);
    let ask = |who, args: &str| {
        let args: Vec<&str> = args.split(' ').collect();
        cluster.run(who, "sstat", &args)
    };
    let format = format!("-a -n -P -o jobid,ntasks,maxrss,maxrsstask,maxrssnode,avecpu {job}");
    let steps = cluster.wait("all hold their memory", || {
        let ran = ask(ALICE, &format);
        assert_eq!(ran.code, 0, "{ran:?}");
        let lines: Vec<Vec<String>> =
            ran.out.lines().map(|line| line.split('|').map(str::to_owned).collect()).collect();
        let mib = |line: &Vec<String>| match line[2].split_at(line[2].len() - 1) {
            (number, "K") => number.parse::<u64>().unwrap() >> 10,
            (number, "M") => number.parse().unwrap(),
            _ => 0,
        };
        let holds = lines.len() == 2 && mib(&lines[0]) >= 30 && mib(&lines[1]) >= 100;
        (holds && lines[1][5] != "00:00:00").then_some(lines)
    });
    assert_eq!(steps[0][..2], [format!("{job}.batch"), "1".to_owned()]);
    assert_eq!(steps[1][..2], [format!("{job}.0"), "2".to_owned()]);
    assert_eq!(steps[1][3..5], ["1", "n2"], "the second task has more, on the other node");

    let pids = ask(ALICE, &format!("-i -n -P {job}.0")).out;
    let pids: Vec<(&str, usize)> = pids
        .lines()
        .map(|line| line.split('|').collect::<Vec<_>>())
        .map(|line| (line[1], line[2].split(',').count()))
        .collect();
    assert_eq!(pids, [("n1", 2), ("n2", 2)]);

    let denied = ask(BOB, &format!("-n {job}"));
    assert_eq!(denied.out, "", "{denied:?}");
    assert!(denied.err.contains("Access/permission denied"), "{denied:?}");
    let unknown = ask(ALICE, "-n 999");
    assert_eq!((unknown.code, unknown.err.as_str()), (0, "sstat: error: couldn't get steps for job 999\n"));
    let missing = ask(ALICE, &format!("-n {job}.7"));
    assert_eq!(missing.err, format!("sstat: error: StepId={job}.7 not found running.\n"));
    cluster.run(ALICE, "scancel", &[&job.to_string()]);
    cluster.wait_clean();
}
