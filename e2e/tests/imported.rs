//! A cluster that was imported from Slurm's files behaves as Slurm 24.11 does with them.

use std::{fs, process::Command};

use gpun_e2e::{Cluster, User, program};

const ALICE: User = User::Guest(61001);

fn imported(conf: &[u8]) -> Cluster {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("slurm.conf");
    fs::write(&path, conf).unwrap();
    let ran = Command::new(program("gpun")).arg("import").arg(path).output().unwrap();
    assert!(ran.status.success(), "{ran:?}");
    Cluster::up(&[], &String::from_utf8(ran.stdout).unwrap())
}

fn sleeper(cluster: &Cluster, options: &str) -> u32 {
    let options: Vec<&str> = options.split_whitespace().chain(["--wrap", "sleep 1000"]).collect();
    cluster.sbatch(ALICE, &options)
}

#[test]
fn memory_is_not_counted_where_slurm_did_not_count_it() {
    let cluster = imported(
        b"SelectTypeParameters=CR_Core # caf\xe9\r\nNodeName=a CPUs=8\r\nNodeName=b CPUs=8 RealMemory=1000\r\n\
          PartitionName=p Nodes=a Default=YES\r\nPartitionName=q Nodes=b\r\n",
    );
    let jobs = ["", "", "", "", "-p q --mem=800", "-p q --mem=800", "-p q"].map(|options| sleeper(&cluster, options));
    jobs.into_iter().for_each(|job| cluster.wait_state(job, "RUNNING"));
    let step = cluster.run(ALICE, "srun", &["--jobid", &jobs[4].to_string(), "--mem=100", "echo", "a"]);
    assert_eq!(step.out, "a\n", "{step:?}");
    assert_eq!(cluster.run(ALICE, "sbatch", &["-p", "q", "--mem=2000", "--wrap", "true"]).code, 1);
    let greedy = cluster.sbatch(ALICE, &["-p", "q", "--mem=50", "--wrap", "head -c 300M /dev/zero | tail -c 300M"]);
    assert_eq!(cluster.wait_over(greedy), "OUT_OF_MEMORY", "a job still has its limit");
}

#[test]
fn defaults_partitions_and_exit_codes_hold() {
    let cluster = imported(
        b"DefMemPerNode=4000\nRequeueExit=99\nRequeueExitHold=7\nSlurmdTimeout=0\n\
          NodeName=a CPUs=8 RealMemory=16000\nNodeName=b CPUs=8 RealMemory=16000 Gres=gpu:2\nNodeSet=s Nodes=a\n\
          PartitionName=one Nodes=a Default=YES\nPartitionName=p Nodes=s,b\nPartitionName=q\n\
          PartitionName=g Nodes=b DefMemPerCPU=500 Priority=7 DefCpuPerGPU=2\n",
    );
    let sinfo = cluster.run(ALICE, "sinfo", &["-h", "-o", "%R %D %p %I"]).out;
    assert_eq!(sinfo, "one 1 1 1\np 2 1 1\nq 0 1 1\ng 1 7 7\n");
    let refused = cluster.run(ALICE, "sbatch", &["-p", "q", "--wrap", "true"]);
    assert!(refused.err.contains("Requested node configuration is not available"), "{refused:?}");

    let ends = |code: &str, more: &str| cluster.sbatch(ALICE, &[more, "--wrap", &format!("exit {code}")]);
    let (again, held, over) = (ends("99", "--requeue"), ends("7", "--requeue"), ends("99", "--no-requeue"));
    cluster.wait("it waits again", || (cluster.field(again, "%T %r")? == "PENDING BeginTime").then_some(()));
    assert_eq!(cluster.shown(again, "Restarts"), "1");
    cluster.wait_state(held, "SPECIAL_EXIT");
    cluster.wait_state(over, "FAILED");

    let jobs = [0; 5].map(|_| sleeper(&cluster, ""));
    jobs[..4].iter().for_each(|job| cluster.wait_state(*job, "RUNNING"));
    cluster
        .wait("the fifth waits", || (cluster.field(jobs[4], "%T %m %r")? == "PENDING 4000M Resources").then_some(()));
    let (gpu, plain) = (sleeper(&cluster, "-p g -G1"), sleeper(&cluster, "-p g -G1 -c1"));
    [gpu, plain].into_iter().for_each(|job| cluster.wait_state(job, "RUNNING"));
    assert_eq!([gpu, plain].map(|job| cluster.field(job, "%C %m").unwrap()), ["2 500M", "1 500M"]);
}

#[test]
fn a_name_in_gpund_toml_that_does_not_exist_is_reported_at_the_start() {
    let cluster = Cluster::up_on("", "owners = \"no-such-group\"\nwritable = [\"/home\", \"/no/such/folder\"]\n");
    cluster.run(User::Root, "gpun", &["down"]);
    let said = cluster.run(User::Root, "gpun", &["up"]).err;
    for what in
        ["gpund.toml: owners: there is no group no-such-group", "gpund.toml: writable: /no/such/folder does not exist"]
    {
        assert!(said.contains(what) && cluster.logs().contains(what), "{what}\n{said}\n{}", cluster.logs());
    }
    assert!(!said.contains("cannot save jobs"), "{said}");
}
