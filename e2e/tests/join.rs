//! A lab lends a machine of its own: it joins, runs jobs, and its root can do nothing else in the cluster.

use std::{fs, path::PathBuf, process::Command};

use gpun_e2e::{
    CONTROLLER, COUNT, Cluster, Leftovers, Machine, Network, User, assert_counted, assert_safe, assert_safe_eq,
    http::request, program,
};
use serde_json::json;

const ALICE: User = User::Guest(61001);

/// A machine that joins a cluster.
struct Lab {
    machine: Machine,
    dir: PathBuf,
}

impl Lab {
    fn shell(&self, uid: u32, line: &str) -> (bool, String) {
        let mut command = self.machine.command();
        let path = format!("{}/bin:/usr/bin:/bin:/usr/sbin:/sbin", self.dir.display());
        command.args(["setpriv", &format!("--reuid={uid}"), &format!("--regid={uid}"), "--clear-groups"]);
        command.args(["sh", "-c", &format!("exec 2>&1; {line}")]).env_clear().current_dir("/");
        command.env("PATH", path).env("GPUN_DIR", &self.dir).env("TZ", "UTC").env("HOME", "/");
        let ran = command.output().unwrap();
        (ran.status.success(), String::from_utf8_lossy(&ran.stdout).into_owned())
    }

    fn logs(&self) -> String {
        fs::read_to_string(self.dir.join("log/gpund-lab.log")).unwrap_or_default()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let mut command = Command::new(program("gpun"));
        let _ = command.args(["down", "--dir"]).arg(&self.dir).output();
        Leftovers::remove_cgroups(&self.dir);
    }
}

fn invitation(cluster: &Cluster, args: &[&str]) -> String {
    let invited = cluster.run(User::Root, "gpun", &[&["invite"], args].concat());
    assert_eq!(invited.code, 0, "{invited:?}");
    invited.out.split_once("gpun join ").unwrap().1.trim().to_owned()
}

#[test]
fn a_lab_lends_its_machine_and_takes_it_back() {
    let network = Network::new();
    let toml = format!(
        "[cluster]\nname = \"campus\"\n[controller]\nlink_address = \"{CONTROLLER}:6817\"\nrest_address = \"127.0.0.1:6820\"\n"
    );
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], &toml);
    let lab = Lab { machine: network.plug(1), dir: cluster.work().with_file_name("lab") };
    let refused = cluster.run(ALICE, "gpun", &["invite"]);
    assert!(refused.code == 1 && refused.err.contains("only root"), "{refused:?}");

    let token = invitation(&cluster, &[]);
    let join = |name: &str| {
        let line = format!(
            "{} join {token} --dir {} --name {name} --cpus 2 --mem 2000",
            program("gpun").display(),
            lab.dir.display()
        );
        lab.shell(0, &line)
    };
    let (joined, said) = join("n1");
    assert!(!joined && said.contains("already"), "the name is another's: {said}");
    let (joined, said) = join("lab");
    assert!(joined, "{said}\n{}\n{}", lab.logs(), cluster.logs());
    let known = cluster.run(ALICE, "gpun", &["machines"]).out;
    assert!(known.lines().any(|line| line.starts_with("lab ") && line.contains("provider")), "{known}");

    // A job with steps, commands of its own, and an srun from elsewhere.
    let script = "srun -n2 sh -c 'echo $SLURM_PROCID' | sort; squeue -h -o %i; sbatch --wrap true; scancel $OTHER; squeue -h -j $OTHER; true";
    let other = cluster.sbatch(ALICE, &["-w", "n1", "-o", "/dev/null", "--wrap", "sleep 1000"]);
    cluster.wait_state(other, "RUNNING");
    let export = format!("--export=ALL,OTHER={other}");
    let job = cluster.sbatch(ALICE, &["-w", "lab", "-n2", "-o", "out", &export, "--wrap", script]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}\n{}", lab.logs(), cluster.logs());
    let out = cluster.read("out");
    assert!(out.starts_with(&format!("0\n1\n{job}\n")), "{out}");
    for said in
        ["sbatch: error: Batch job submission failed: Access/permission denied", "scancel: error: Kill job error"]
    {
        assert!(out.contains(said), "{out}");
    }
    assert_safe_eq!(cluster.state(other), "RUNNING", "{out}");
    let ran = cluster.shell(ALICE, "srun -w lab -n1 head -c 3000000 /dev/zero | wc -c").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&ran.stdout), "3000000\n", "{ran:?}\n{}", lab.logs());

    // Its root may say that he is anybody, and learns nothing of other nodes.
    for uid in [0, 61001] {
        for line in
            ["squeue -h", &format!("scontrol show job {other}"), "sbatch --wrap true", "sacct -n", "gpun invite"]
        {
            let (_, said) = lab.shell(uid, line);
            assert_safe!(
                !said.contains("RUNNING") && !said.contains("Submitted") && !said.contains("gpun join"),
                "{line}: {said}"
            );
        }
        lab.shell(uid, &format!("scancel {other}"));
        lab.shell(uid, "gpun machines remove n1");
        for line in ["scontrol token", "curl -sf --unix-socket $GPUN_DIR/rest.sock http://any/slurm/v0.0.42/jobs"] {
            assert_safe!(!lab.shell(uid, line).0, "{line}");
        }
        let link = json!({"link": lab.shell(uid, "gpun web").1.split_once("#login=").unwrap().1.trim()});
        let jar = cluster.work().join("jar").display().to_string();
        let proof = request("POST http://127.0.0.1:6820/gpunion/v1/login", &["-c", &jar], Some(&link)).json;
        let proof = format!("X-Gpunion-Proof: {}", proof["proof"].as_str().unwrap());
        let get = |path: &str| {
            request(&format!("GET http://127.0.0.1:6820/gpunion/v1/{path}"), &["-b", &jar, "-H", &proof], None)
        };
        assert_safe_eq!(get("campus").json["queue"]["total"], 0);
        let statuses = ["jobs", &format!("jobs/{other}"), "machines/n1", "machines/lab"].map(|path| get(path).status);
        assert_safe_eq!(statuses, [403, 403, 403, if uid == 0 { 200 } else { 403 }]);
        lab.shell(uid, "scontrol update nodename=n1 state=drain reason=x");
    }
    assert_safe_eq!(cluster.state(other), "RUNNING");
    assert!(cluster.run(ALICE, "sinfo", &["-h", "-n", "n1", "-o", "%t"]).out.starts_with("mix"));
    cluster.run(ALICE, "scancel", &[&other.to_string()]);
    cluster.wait_over(other);

    // It leaves, and what runs there goes on elsewhere.
    let n1 = |state: &str| {
        let ran = cluster.run(User::Root, "scontrol", &["update", "nodename=n1", state, "reason=x"]);
        assert_eq!(ran.code, 0, "{ran:?}");
    };
    n1("state=drain");
    let job = cluster.sbatch(ALICE, &["--mem=100", "-o", "count", "--wrap", &format!("echo >> begun; {COUNT}")]);
    cluster.wait("it counts", || (cluster.read_if("count")?.lines().count() > 20).then_some(()));
    // Not while its only checkpoint is here, however often the owner asks.
    for _ in 0..2 {
        let (left, said) = lab.shell(0, "gpun leave");
        assert_safe!(!left && lab.dir.exists(), "{said}");
        assert!(said.contains(&format!("no other node has taken over job {job}")), "{said}");
    }
    n1("state=resume");
    cluster.wait_state(job, "RUNNING");
    let (left, said) = lab.shell(0, "gpun leave");
    assert!(left, "{said}\n{}\n{}", lab.logs(), cluster.logs());
    assert!(!lab.dir.exists());
    assert_eq!(Leftovers::node_cgroups(&lab.dir), [""; 0]);
    cluster.wait_more_lines("count", 20);
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_counted(&cluster.read("count"));
    assert_safe_eq!(cluster.read("begun").lines().count(), 1, "its checkpoint was lost");
    assert!(!cluster.run(ALICE, "gpun", &["machines"]).out.contains("lab"));
    let (joined, said) = join("lab");
    assert!(!joined && said.contains("used already"), "an invitation is for once: {said}");
    assert!(!cluster.run(ALICE, "sinfo", &["-h", "-N"]).out.contains("lab"), "the node went with its machine");
    let again = invitation(&cluster, &[]);
    let carol =
        "echo carol:x:61009:61009::/:/bin/sh >> /etc/passwd; echo carol:x:61009: >> /etc/group; SUDO_USER=carol";
    let line = format!("{carol} {} join {again} --dir {} --name lab", program("gpun").display(), lab.dir.display());
    let (joined, said) = lab.shell(0, &line);
    assert!(joined, "it may come back: {said}");

    // Without sizes it lends all but the reserve. The caller of sudo is its owner.
    let all = lab.shell(0, "nproc; awk '/^MemTotal/ { print int($2 / 1024) }' /proc/meminfo").1;
    let [cpus, memory_mib] = [0, 1].map(|line| all.lines().nth(line).unwrap().parse::<u64>().unwrap());
    let lent_mib = memory_mib - (memory_mib / 10).min(8 << 10);
    assert_eq!(cluster.sh(ALICE, "sinfo -h -n lab -o '%c %m'"), format!("{cpus} {lent_mib}\n"));
    assert!(lab.shell(61009, "gpun policy show").1.contains("reclaim = [\"gpu\"]"));
    assert_eq!([61001, 61009].map(|uid| lab.shell(uid, "gpun drain").0), [false, true]);
}

#[test]
fn people_work_on_a_login_node_as_on_the_controllers() {
    let network = Network::new();
    let toml = format!("[cluster]\nname = \"campus\"\n[controller]\nlink_address = \"{CONTROLLER}:6817\"\n");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], &toml);
    let lab = Lab { machine: network.plug(1), dir: cluster.work().with_file_name("lab") };
    let token = invitation(&cluster, &["--submit"]);
    let line =
        format!("{} join {token} --dir {} --name lab --cpus 1 --mem 500", program("gpun").display(), lab.dir.display());
    let (joined, said) = lab.shell(0, &line);
    assert!(joined, "{said}\n{}\n{}", lab.logs(), cluster.logs());
    let work = cluster.work().display().to_string();
    let (_, said) = lab.shell(61001, &format!("cd {work} && sbatch -w n1 -o there --wrap 'echo $SLURMD_NODENAME'"));
    let job: u32 = said.trim().strip_prefix("Submitted batch job ").expect(&said).parse().unwrap();
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.read("there"), "n1\n");
    assert_eq!(
        cluster.shown(job, "UserId").split('(').nth(1),
        Some("61001)"),
        "the kernel of that machine says who it is"
    );
    assert_eq!(lab.shell(61001, &format!("cd {work} && srun -w n1 -n1 echo far")), (true, "far\n".to_owned()));
    // From one moment to the next nobody believes it any more.
    assert_eq!(cluster.run(User::Root, "gpun", &["machines", "remove", "lab"]).code, 0);
    let (_, said) = lab.shell(61001, &format!("cd {work} && sbatch --wrap true"));
    assert_safe!(!said.contains("Submitted"), "{said}");
    cluster
        .wait("its node is shut out", || lab.logs().contains("does not belong to this cluster any more").then_some(()));
}

#[test]
fn a_guest_is_never_somebody_else() {
    const BOB: User = User::Guest(61002);
    const DORA: User = User::Guest(61003);
    let network = Network::new();
    let toml = format!("[controller]\nlink_address = \"{CONTROLLER}:6817\"\n");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "2000"], &toml);
    let lab = Lab { machine: network.plug(1), dir: cluster.work().with_file_name("lab") };
    // `/etc` is the test's own. The lab has other people under alice's and bob's numbers, and nobody under dora's.
    let system = fs::read_to_string("/etc/passwd").unwrap();
    let with = |names: &[&str]| {
        let lines = names.iter().zip(61001..).map(|(name, uid)| format!("{name}:x:{uid}:{uid}::/:/bin/sh\n"));
        lines.fold(system.clone(), |text, line| text + &line)
    };
    let labs_accounts = cluster.work().join("passwd");
    fs::write("/etc/passwd", with(&["alice", "bob", "dora"])).unwrap();
    fs::write(&labs_accounts, with(&["carol", "carl"])).unwrap();
    let in_lab = |line: String| {
        let (done, said) =
            lab.shell(0, &format!("unshare -m sh -c 'mount --bind {} /etc/passwd && {line}'", labs_accounts.display()));
        assert!(done, "{said}");
        said
    };
    let said = in_lab(format!(
        "{} join {} --name lab --cpus 4 --mem 2000",
        program("gpun").display(),
        invitation(&cluster, &[])
    ));
    assert!(said.contains("What this opens") && !said.contains("cannot save"), "{said}");
    assert_eq!(cluster.run(User::Root, "scontrol", &["update", "nodename=n1", "weight=10"]).code, 0);

    let line = "echo $SLURMD_NODENAME $(id -un) ${SLURM_RESTART_COUNT:-0} >> ran";
    let job =
        cluster.sbatch(ALICE, &["--no-requeue", "--mem=100", "-o", "count", "--wrap", &format!("{line}; {COUNT}")]);
    cluster.wait_more_lines("count", 1);
    assert_safe_eq!(cluster.read("ran"), "n1 alice 0\n");
    let bound = cluster.sbatch(ALICE, &["-w", "lab", "--mem=100", "-o", "/dev/null", "--wrap", line]);
    for job in [job, bound] {
        let why = cluster.run(ALICE, "gpun", &["why", &job.to_string()]).out;
        assert!(
            why.contains("Jobs of alice do not run on lab: user number 61001 belongs to somebody else there."),
            "{why}"
        );
    }
    for (user, right) in [(BOB, "n1 bob\n"), (DORA, "lab dora\n")] {
        let ran = cluster.shell(user, "srun --mem=100 sh -c 'echo $SLURMD_NODENAME $(id -un)'").output().unwrap();
        assert_safe_eq!(String::from_utf8_lossy(&ran.stdout), right, "{ran:?}");
    }
    for line in ["squeue", &format!("scancel {job}")] {
        let (done, said) = lab.shell(61001, line);
        assert_safe!(!done && said.contains("user number 61001 is carol on lab"), "{line}: {said}");
    }
    assert_safe_eq!((cluster.state(job), cluster.state(bound)), ("RUNNING".to_owned(), "PENDING".to_owned()));

    // The lab gives carol another number.
    fs::write(&labs_accounts, with(&["alice"])).unwrap();
    in_lab("gpun down --keep-jobs && gpun up".to_owned());
    cluster.touch("stop");
    assert_eq!([job, bound].map(|job| cluster.wait_over(job)), ["COMPLETED"; 2]);
    assert_eq!(cluster.read("ran"), "n1 alice 0\nlab alice 0\n");
}

/// The steps of `docs/from-slurm.md`.
#[test]
fn a_cluster_is_made_of_slurms_three_files() {
    let network = Network::new();
    let files = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        fs::write(files.path().join(name), text).unwrap();
        files.path().join(name).to_string_lossy().into_owned()
    };
    let conf = write(
        "slurm.conf",
        "ClusterName=old\nAccountingStorageEnforce=safe\nNodeName=lab CPUs=2 RealMemory=2000 Gres=fpga:1 Feature=ib\n\
         NodeName=other CPUs=4\nPartitionName=all Nodes=lab,other Default=YES\n",
    );
    write("gres.conf", "Name=fpga File=/dev/zero\n");
    let imported = Command::new(program("gpun")).args(["import", &conf, "--nodes", "none"]).output().unwrap();
    let toml =
        String::from_utf8(imported.stdout).unwrap() + &format!("[controller]\nlink_address = \"{CONTROLLER}:6817\"\n");
    let cluster = Cluster::up(&[], &toml);
    let qos = write("qos.txt", "Name|MaxWall\nshort|00:05:00\n");
    let dump =
        write("accounts.cfg", "Cluster - 'old'\nParent - 'root'\nUser - 'root':DefaultAccount='root':QOS='short'\n");
    for file in [qos, dump] {
        let loaded = cluster.run(User::Root, "sacctmgr", &["-i", "load", &file]);
        assert_eq!(loaded.code, 0, "{loaded:?}");
    }
    let lab = Lab { machine: network.plug(1), dir: cluster.work().with_file_name("lab") };
    let token = invitation(&cluster, &[]);
    let join = |name: &str| {
        lab.shell(
            0,
            &format!(
                "{} join {token} --dir {} --name {name} --import {conf}",
                program("gpun").display(),
                lab.dir.display()
            ),
        )
    };
    let (joined, said) = join("typo");
    assert!(!joined && said.contains("slurm.conf has no node typo"), "{said}");
    let (joined, said) = join("lab");
    assert!(joined, "{said}");
    assert_eq!(cluster.run(ALICE, "sinfo", &["-h", "-o", "%N %c %m %G %f"]).out, "lab 2 2000 fpga:1 ib\n");
    let job = cluster.sbatch(User::Root, &["--qos=short", "-t1", "--gres=fpga:1", "-o", "/dev/null", "--wrap", "true"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.run(ALICE, "sbatch", &["--wrap", "true"]).code, 1, "she has no association");
}
