//! Tests that a cluster imported from Slurm's files behaves as Slurm 24.11 does with them.

use std::{fs, process::Command};

use gpun_e2e::{Cluster, User, program};

const ALICE: User = User::Guest(61001);

/// Starts a cluster with the settings that `gpun import` makes from this `slurm.conf`.
fn start_imported(conf: &[u8]) -> Cluster {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("slurm.conf");
    fs::write(&path, conf).unwrap();
    let ran = Command::new(program("gpun")).arg("import").arg(path).output().unwrap();
    assert!(ran.status.success(), "{ran:?}");
    Cluster::up(&[], &String::from_utf8(ran.stdout).unwrap())
}

fn submit_sleeper(cluster: &Cluster, options: &str) -> u32 {
    let options: Vec<&str> = options.split_whitespace().chain(["--wrap", "sleep 1000"]).collect();
    cluster.sbatch(ALICE, &options)
}

#[test]
fn memory_is_not_counted_where_slurm_did_not_count_it() {
    let cluster = start_imported(
        b"SelectTypeParameters=CR_Core # caf\xe9\r\nNodeName=a CPUs=8\r\nNodeName=b CPUs=8 RealMemory=1000\r\n\
          PartitionName=p Nodes=a Default=YES\r\nPartitionName=q Nodes=b\r\n",
    );

    // The jobs all run at once, although their nodes have too little memory for them together.
    let jobs =
        ["", "", "", "", "-p q --mem=800", "-p q --mem=800", "-p q"].map(|options| submit_sleeper(&cluster, options));
    for job in jobs {
        cluster.wait_state(job, "RUNNING");
    }
    let step = cluster.run(ALICE, "srun", &["--jobid", &jobs[4].to_string(), "--mem=100", "echo", "a"]);
    assert_eq!(step.out, "a\n", "{step:?}");

    // A job can neither ask for more memory than the node has, nor use more than it has asked for.
    assert_eq!(cluster.run(ALICE, "sbatch", &["-p", "q", "--mem=2000", "--wrap", "true"]).code, 1);
    let greedy = cluster.sbatch(ALICE, &["-p", "q", "--mem=50", "--wrap", "head -c 300M /dev/zero | tail -c 300M"]);
    assert_eq!(cluster.wait_over(greedy), "OUT_OF_MEMORY", "a job still has its limit");
}

#[test]
fn defaults_partitions_and_exit_codes_hold() {
    let cluster = start_imported(
        b"DefMemPerNode=4000\nRequeueExit=99\nRequeueExitHold=7\nSlurmdTimeout=0\n\
          NodeName=a CPUs=8 RealMemory=16000\nNodeName=b CPUs=8 RealMemory=16000 Gres=gpu:2\nNodeSet=s Nodes=a\n\
          PartitionName=one Nodes=a Default=YES\nPartitionName=p Nodes=s,b\nPartitionName=q\n\
          PartitionName=g Nodes=b DefMemPerCPU=500 Priority=7 DefCpuPerGPU=2\n",
    );
    let sinfo = cluster.run(ALICE, "sinfo", &["-h", "-o", "%R %D %p %I"]).out;
    assert_eq!(sinfo, "one 1 1 1\np 2 1 1\nq 0 1 1\ng 1 7 7\n");
    let refused = cluster.run(ALICE, "sbatch", &["-p", "q", "--wrap", "true"]);
    assert!(refused.err.contains("Requested node configuration is not available"), "{refused:?}");

    // Exit code 99 requeues a job and 7 holds it, unless the job forbids requeueing.
    let requeued = cluster.sbatch(ALICE, &["--requeue", "--wrap", "exit 99"]);
    let held = cluster.sbatch(ALICE, &["--requeue", "--wrap", "exit 7"]);
    let failed = cluster.sbatch(ALICE, &["--no-requeue", "--wrap", "exit 99"]);
    cluster.wait("the job is requeued", || (cluster.field(requeued, "%T %r")? == "PENDING BeginTime").then_some(()));
    assert_eq!(cluster.shown(requeued, "Restarts"), "1");
    cluster.wait_state(held, "SPECIAL_EXIT");
    cluster.wait_state(failed, "FAILED");

    // With the cluster's default memory, four jobs fill node `a`.
    let jobs = [0; 5].map(|_| submit_sleeper(&cluster, ""));
    for job in &jobs[..4] {
        cluster.wait_state(*job, "RUNNING");
    }
    cluster.wait("the fifth job waits for memory", || {
        (cluster.field(jobs[4], "%T %m %r")? == "PENDING 4000M Resources").then_some(())
    });

    // Partition `g` has its own defaults for memory and for CPUs per GPU.
    let default_cpus = submit_sleeper(&cluster, "-p g -G1");
    let one_cpu = submit_sleeper(&cluster, "-p g -G1 -c1");
    cluster.wait_state(default_cpus, "RUNNING");
    cluster.wait_state(one_cpu, "RUNNING");
    assert_eq!([default_cpus, one_cpu].map(|job| cluster.field(job, "%C %m").unwrap()), ["2 500M", "1 500M"]);
}

#[test]
fn a_name_in_gpund_toml_that_does_not_exist_is_reported_at_the_start() {
    let cluster = Cluster::up_on("", "owners = \"no-such-group\"\nwritable = [\"/home\", \"/no/such/folder\"]\n");
    cluster.run(User::Root, "gpun", &["down"]);
    let warnings = cluster.run(User::Root, "gpun", &["up"]).err;
    for expected in
        ["gpund.toml: owners: there is no group no-such-group", "gpund.toml: writable: /no/such/folder does not exist"]
    {
        assert!(
            warnings.contains(expected) && cluster.logs().contains(expected),
            "{expected}\n{warnings}\n{}",
            cluster.logs()
        );
    }
    assert!(!warnings.contains("cannot save jobs"), "{warnings}");
}

#[test]
fn defaults_of_steps_and_limits_at_submission_hold() {
    let cluster = start_imported(
        b"MpiDefault=pmi2\nKillOnBadExit=1\nWaitTime=1\nEnforcePartLimits=ALL\nReturnToService=0\n\
          NodeName=a CPUs=2 RealMemory=1000\nPartitionName=p Nodes=a Default=YES MaxTime=60 MaxCPUsPerNode=2\n",
    );
    let config = cluster.sh(ALICE, "scontrol show config | tr -d ' '");
    for line in ["MpiDefault=pmi2", "KillOnBadExit=1", "WaitTime=1sec", "EnforcePartLimits=ALL", "ReturnToService=0"] {
        assert!(config.lines().any(|shown| shown == line), "{line}\n{config}");
    }
    assert_eq!(cluster.sh(ALICE, "sinfo -h -o %B"), "2\n");
    let refused = cluster.run(ALICE, "sbatch", &["-t", "61", "--wrap", "true"]);
    assert!(refused.err.contains("Requested time limit is invalid"), "{refused:?}");

    assert_eq!(cluster.sh(ALICE, "srun bash -c 'echo ${PMI_SIZE-none}'"), "1\n");
    assert_eq!(cluster.sh(ALICE, "srun --mpi=none bash -c 'echo ${PMI_SIZE-none}'"), "none\n");
    // Each default by itself ends the second task, once the first has exited.
    let rows =
        [("--wait=0", 3, "task 0: Exited with exit code 3"), ("--kill-on-bad-exit=0", 0, "First task exited 1s")];
    for (other_default_off, code, message) in rows {
        let script = format!("[ $SLURM_PROCID = 0 ] && exit {code}; sleep 100; echo survived");
        let ran = cluster.run(ALICE, "srun", &["-n2", "--mpi=none", other_default_off, "bash", "-c", &script]);
        assert!(ran.out.is_empty() && ran.err.contains(message), "{other_default_off}: {ran:?}");
    }
}
