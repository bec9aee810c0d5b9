//! Jobs that wait for others, for licences, or start together: by real commands and daemons.

use gpun_e2e::{Cluster, User};

const ALICE: User = User::Guest(61001);
const TOML: &str =
    "[cluster]\nname = \"together\"\nkill_wait_s = 2\nlicenses = \"matlab:2\"\n[[partition]]\nname = \"debug\"\n";

fn cluster() -> Cluster {
    Cluster::up(&["--nodes", "3", "--cpus", "4", "--mem", "4000"], TOML)
}

#[test]
fn dependencies_order_jobs() {
    let cluster = cluster();
    let log = |line: &str| format!("echo {line} >> log.txt");
    let gate = cluster.sbatch(ALICE, &["-H", "--wrap", &log("gate")]);
    let on = |kind: &str, job: u32, line: &str| {
        cluster
            .sbatch(ALICE, &["-d", &format!("{kind}:{job}"), "--wrap", &format!("{}; test {line} != bad", log(line))])
    };
    let bad = on("afterok", gate, "bad");
    let never = on("afterok", bad, "never");
    let anyway = on("afterany", bad, "anyway");
    let last = on("afternotok", bad, "last");
    assert_eq!(cluster.field(never, "%r %E").unwrap(), format!("Dependency afterok:{bad}(unfulfilled)"));
    let array = cluster.sbatch(ALICE, &["-a", "0-3", "-d", &format!("afterok:{anyway}"), "--wrap", "true"]);
    let behind = on("afterok", array, "behind");
    cluster.run(ALICE, "scontrol", &["release", &gate.to_string()]);
    for (job, state) in [(bad, "FAILED"), (anyway, "COMPLETED"), (last, "COMPLETED"), (behind, "COMPLETED")] {
        assert_eq!(cluster.wait_over(job), state, "{job}");
    }
    let log = cluster.read("log.txt");
    let lines: Vec<&str> = log.lines().collect();
    assert_eq!((lines[..2].to_vec(), lines.len()), (vec!["gate", "bad"], 5), "{log}");
    assert_eq!(cluster.field(never, "%r %E").unwrap(), format!("DependencyNeverSatisfied afterok:{bad}(failed)"));
    cluster.run(ALICE, "scontrol", &["update", &format!("jobid={never}"), "dependency="]);
    assert_eq!(cluster.wait_over(never), "COMPLETED");
    cluster.wait_clean();
}

#[test]
fn licences_are_counted() {
    let cluster = cluster();
    let wait = "while [ ! -e go ]; do sleep 0.02; done";
    let first = cluster.sbatch(ALICE, &["-L", "matlab:2", "--wrap", wait]);
    cluster.wait_state(first, "RUNNING");
    let second = cluster.sbatch(ALICE, &["-L", "matlab", "--wrap", "true"]);
    let other = cluster.sbatch(ALICE, &["--wrap", "true"]);
    assert_eq!(cluster.wait_over(other), "COMPLETED", "it needs no licence");
    assert_eq!(cluster.field(second, "%r").unwrap(), "Licenses");
    let shown = cluster.run(ALICE, "scontrol", &["-o", "show", "licenses"]).out;
    assert_eq!(shown, "LicenseName=matlab Total=2 Used=2 Free=0 Reserved=0 Remote=no\n");
    cluster.touch("go");
    assert_eq!((cluster.wait_over(first), cluster.wait_over(second)), ("COMPLETED".into(), "COMPLETED".into()));
    let refused = cluster.run(ALICE, "sbatch", &["-L", "matlab:3", "--wrap", "true"]);
    assert!(refused.err.contains("Invalid license specification"), "{}", refused.err);
    cluster.wait_clean();
}

#[test]
fn components_start_and_end_together() {
    let cluster = cluster();
    let wrap = "env > env.txt; while [ ! -e go ]; do sleep 0.02; done";
    let leader = cluster.sbatch(ALICE, &["-J", "x", "-n1", ":", "-J", "y", "-N2", "-n2", "--wrap", wrap]);
    // The leader's number stands for all components, the first of which is shown first.
    let wait = |state: &str| {
        cluster.wait(state, || (cluster.shown(leader, "JobState") == state).then_some(()));
    };
    wait("RUNNING");
    let listed = cluster.run(ALICE, "squeue", &["-h", "-o", "%i %j %T %D"]).out;
    assert_eq!(listed, format!("{leader}+0 x RUNNING 1\n{leader}+1 y RUNNING 2\n"));
    cluster.touch("go");
    wait("COMPLETED");
    cluster.wait("the second has ended too", || (cluster.shown(leader + 1, "JobState") == "COMPLETED").then_some(()));
    let env = cluster.read("env.txt");
    for line in ["SLURM_HET_SIZE=2".to_owned(), format!("SLURM_JOB_ID_HET_GROUP_1={}", leader + 1)] {
        assert!(env.lines().any(|have| have == line), "{line} is missing:\n{env}");
    }
    cluster.wait_clean();
}

/// Prints what the tasks of one program over two components see, and how it ends.
const STEPS: &str = "srun -l printenv SLURM_PROCID
srun --het-group=0,1 sh -c 'echo $SLURM_PROCID of $SLURM_NTASKS on $SLURMD_NODENAME in $SLURM_JOB_NODELIST of $SLURM_JOB_ID' | sort
srun --het-group=1 -l printenv SLURM_STEP_ID | sort
srun -l echo first : echo second | sort
srun --het-group=0,1 sh -c 'exit $SLURM_PROCID'; echo $?
srun --het-group=2 true; echo $?
";

#[test]
fn steps_run_in_any_components() {
    let cluster = cluster();
    let job = cluster.sbatch(ALICE, &["-o", "out", "-n1", "-w", "n1", ":", "-n2", "-N2", "--wrap", STEPS]);
    cluster.wait("it ends", || (cluster.shown(job, "JobState") == "COMPLETED").then_some(()));
    let right = format!(
        "0: 0\n\
        0 of 3 on n1 in n[1-3] of {job}\n1 of 3 on n2 in n[1-3] of {job}\n2 of 3 on n3 in n[1-3] of {job}\n\
        0: 2\n1: 2\n\
        0: first\n1: second\n2: second\n\
        srun: error: n2: task 1: Exited with exit code 1\nsrun: error: n3: task 2: Exited with exit code 2\n2\n\
        srun: error: Requested het-group offset exceeds highest hetjob index (2 > 1)\n1\n"
    );
    let (mut lines, out) = (right.lines().collect::<Vec<_>>(), cluster.read("out"));
    let mut printed: Vec<&str> = out.lines().collect();
    // Two tasks may end in any order.
    lines.sort_unstable();
    printed.sort_unstable();
    assert_eq!(printed, lines, "{out}");

    // Outside of a job all components are allocated for it, and released with it.
    let ran = cluster.run(ALICE, "srun", &["-l", "-n1", "sh", "-c", "exit 3", ":", "-n2", "-N2", "echo", "x"]);
    let mut printed: Vec<&str> = ran.out.lines().collect();
    printed.sort_unstable();
    assert_eq!((ran.code, printed), (3, vec!["1: x", "2: x"]), "{ran:?}");
    let line = "salloc -n1 : -n2 -N2 srun --het-group=0,1 -l printenv SLURM_JOB_NUM_NODES | sort";
    let ran = cluster.shell(ALICE, line).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&ran.stdout), "0: 3\n1: 3\n2: 3\n", "{ran:?}");
    cluster.wait_clean();
}
