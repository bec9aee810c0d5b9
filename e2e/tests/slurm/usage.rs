//! Tests the usage of steps: `sstat` shows it while they run, and `sacct` afterwards.

use gpun_e2e::{Cluster, Ran, User};

const TOML: &str = "[cluster]\nname = \"usage\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// A Python program whose child holds as many MiB as the argument says. In task 0, that child also keeps a CPU busy.
const PROGRAM: &str = "import os, sys, time
held = os.fork() == 0 and bytearray(int(sys.argv[1]) << 20)
open(f'up.{os.getpid()}', 'w').close()
while os.environ.get('SLURM_PROCID') == '0' and held: pass
time.sleep(1000)
";

/// Runs `sstat`. `args` is split at spaces.
fn sstat(cluster: &Cluster, user: User, args: &str) -> Ran {
    let args: Vec<&str> = args.split(' ').collect();
    cluster.run(user, "sstat", &args)
}

/// Splits the output of `sstat -P` into rows of fields.
fn parse_rows(output: &str) -> Vec<Vec<String>> {
    output.lines().map(|line| line.split('|').map(str::to_owned).collect()).collect()
}

/// Converts a size such as `2048K` or `30M` to MiB. Any other size counts as 0.
fn parse_mib(size: &str) -> u64 {
    match size.split_at(size.len() - 1) {
        (number, "K") => number.parse::<u64>().unwrap() >> 10,
        (number, "M") => number.parse().unwrap(),
        _ => 0,
    }
}

#[test]
fn running_steps_are_measured_on_all_nodes() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    std::fs::write(cluster.work().join("hold.py"), PROGRAM).unwrap();
    // The script itself holds 30 MiB, and the two tasks of its step hold 50 and 100 MiB.
    let script =
        "srun -n2 -N2 -l sh -c 'exec python3 hold.py $((50 * (SLURM_PROCID + 1)))' & python3 hold.py 30 & wait";
    let job = cluster.sbatch(ALICE, &["-N2", "-n2", "--mem=1000", "--wrap", script]);

    let args = format!("-a -n -P -o jobid,ntasks,maxrss,maxrsstask,maxrssnode,avecpu {job}");
    let steps = cluster.wait("both steps hold their memory, and the second has used a CPU", || {
        let ran = sstat(&cluster, ALICE, &args);
        assert_eq!(ran.code, 0, "{ran:?}");
        let rows = parse_rows(&ran.out);
        let [batch, step] = &rows[..] else { return None };
        let is_measured = parse_mib(&batch[2]) >= 30 && parse_mib(&step[2]) >= 100 && step[5] != "00:00:00";
        is_measured.then_some(rows)
    });
    assert_eq!(steps[0][..2], [format!("{job}.batch"), "1".to_owned()]);
    assert_eq!(steps[1][..2], [format!("{job}.0"), "2".to_owned()]);
    assert_eq!(steps[1][3..5], ["1", "n2"], "task 1 on n2 has the most memory");

    // The step has a task and its child on each node.
    let rows = parse_rows(&sstat(&cluster, ALICE, &format!("-i -n -P {job}.0")).out);
    let pid_counts: Vec<(&str, usize)> = rows.iter().map(|row| (row[1].as_str(), row[2].split(',').count())).collect();
    assert_eq!(pid_counts, [("n1", 2), ("n2", 2)]);

    let denied = sstat(&cluster, BOB, &format!("-n {job}"));
    assert_eq!(denied.out, "", "{denied:?}");
    assert!(denied.err.contains("Access/permission denied"), "{denied:?}");
    let unknown = sstat(&cluster, ALICE, "-n 999");
    assert_eq!((unknown.code, unknown.err.as_str()), (0, "sstat: error: couldn't get steps for job 999\n"));
    let missing = sstat(&cluster, ALICE, &format!("-n {job}.7"));
    assert_eq!(missing.err, format!("sstat: error: StepId={job}.7 not found running.\n"));
    cluster.run(ALICE, "scancel", &[&job.to_string()]);
    cluster.wait_clean();

    // The kernel's figures for the tasks that have ended give the mean, and the script's do not include them.
    let script = "srun -n2 -N2 python3 -c \"import os, time; held = b'x' * (int(os.environ['SLURM_PROCID']) * 100 << 20); \
        time.sleep(1.2)\"";
    let job = cluster.sbatch(ALICE, &["-N2", "-n2", "--mem=1000", "--wrap", script]);
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    cluster.wait_clean();
    let fields = "maxrss,averss,maxrsstask,maxrssnode,maxvmsize,maxdiskread,layout";
    let rows = parse_rows(&cluster.run(ALICE, "sacct", &["-nP", "-j", &job.to_string(), "-o", fields]).out);
    let [_, batch, step] = &rows[..] else { panic!("{rows:?}") };
    assert!(parse_mib(&batch[0]) < 100 && parse_mib(&step[0]) >= 100 && parse_mib(&step[4]) >= 100, "{rows:?}");
    assert!((50..100).contains(&parse_mib(&step[1])) && step[5].ends_with('M'), "{rows:?}");
    assert_eq!([&step[2], &step[3], &step[6]], ["1", "n2", "Cyclic"]);
}
