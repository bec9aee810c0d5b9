//! Tests that the logs, at their default level, follow a job and name the cause of a failure.

use std::fs;

use gpun_e2e::{COUNT, Cluster, Disk, User};

const ALICE: User = User::Guest(61001);

fn wait_for_line(cluster: &Cluster, log: &str, words: [&str; 2]) {
    cluster.wait(&format!("{log} has {words:?}"), || {
        let text = fs::read_to_string(cluster.dir().join("log").join(log)).ok()?;
        text.lines().any(|line| words.iter().all(|word| line.contains(word))).then_some(())
    });
}

#[test]
fn an_operator_follows_a_job_through_a_move_and_a_change_of_leader() {
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "2", "--cpus", "1", "--mem", "200"], "");
    cluster.sh(User::Root, "gpun controller lead 1; scontrol update nodename=n2 state=drain reason=later");
    let job = cluster.sbatch(ALICE, &["--array=3", "-o", "out", "--wrap", COUNT]);
    cluster.wait_more_lines("out", 2);
    cluster.sh(User::Root, "gpun controller lead 2; scontrol update nodename=n2 state=resume");
    cluster.sh(User::Root, "gpun drain --now --node n1");
    cluster.wait_more_lines("out", 2);
    cluster.touch("stop");
    cluster.wait_over(job);

    let shown = cluster.sh(User::Root, &format!("gpun logs {job}_3"));
    let mut lines = shown.lines();
    for (daemon, words) in [
        ("controller 1", "submitted"),
        ("node n1", "the container runs"),
        ("node n1", "is_saved=true"),
        ("controller 2", "nodes=\"n2\""),
        ("node n2", "kind=Exited code=0 signal=0"),
    ] {
        assert!(lines.any(|line| line.starts_with(daemon) && line.contains(words)), "{daemon} {words}:\n{shown}");
    }
    let denied = cluster.run(ALICE, "gpun", &["logs", &job.to_string()]);
    assert!(denied.out.is_empty() && denied.err.contains("operators"), "{denied:?}");

    // The trail has what both leaders did, without a gap.
    let token = cluster.sh(User::Root, "sbatch -H --uid 61001 --wrap true > /dev/null; scontrol token username=daemon");
    let trail = cluster.sh(User::Root, "gpun audit --json");
    assert!(!trail.contains(token.trim().rsplit('.').next().unwrap()), "{trail}");
    let entries: Vec<serde_json::Value> = trail.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(entries.iter().zip(1..).all(|(entry, number)| entry["number"] == number), "{trail}");
    let host = gpun_proto::host_name();
    assert!(entries.iter().all(|entry| entry["via"] != "command" || entry["machine"] == host), "{trail}");
    let mut entries = entries.iter();
    for (action, user, subject_uid, outcome) in [
        ("drain node", Some("root"), None, "done"),
        ("make leader", Some("root"), None, "done"),
        ("resume node", Some("root"), None, "done"),
        ("take back node", None, None, "done"),
        ("read logs", Some("root"), Some(61001), "done"),
        ("read logs", Some("61001"), None, "refused"),
        ("submit job", Some("root"), Some(61001), "done"),
        ("issue token", Some("root"), Some(1), "done"),
    ] {
        let wanted = serde_json::json!([action, user, subject_uid, outcome]);
        let fields =
            |entry: &serde_json::Value| ["action", "user", "subject_uid", "outcome"].map(|name| entry[name].clone());
        assert!(entries.any(|entry| serde_json::json!(fields(entry)) == wanted), "{wanted}:\n{trail}");
    }
    let guests = cluster.sh(User::Root, "gpun audit --guests --machine n1");
    assert!(guests.contains(&format!("run job {job}_3: for ")), "{guests}");
    let events = cluster.sh(ALICE, "sacctmgr -Pn show events format=nodename,state,user");
    assert_eq!(events, "n2|DRAIN|root(0)\nn1|DRAIN|owner\n");

    cluster.kill("run/gpund-n1.pid");
    let partial = cluster.run(User::Root, "gpun", &["logs", &job.to_string()]);
    assert!(partial.code == 1 && partial.err.contains("node n1") && partial.out.contains("node n2"), "{partial:?}");
    cluster.start();
}

#[test]
fn the_logs_name_a_broken_disk_registry_and_certificate() {
    // Nothing listens there, because the test has a network of its own.
    let settings = "[depot]\nregistries = [\"http://127.0.0.1:5000\"]\n";
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "200"], settings);
    cluster.run(ALICE, "sbatch", &["--container-image=127.0.0.1:5000/lab/tool", "--wrap", "true"]);
    wait_for_line(&cluster, "gpunctld.log", ["127.0.0.1:5000", "refused"]);

    let disk = Disk::mount(&cluster.work().join("disk"), 16);
    cluster.sh(User::Root, &format!("mount --bind -o ro {:?} $GPUN_DIR/nodes/n1/jobs", disk.path()));
    let job = cluster.sbatch(ALICE, &["--wrap", "true"]);
    wait_for_line(&cluster, "gpund-n1.log", [&format!("job={job}."), "Read-only file system"]);
    cluster.sh(User::Root, "umount --lazy $GPUN_DIR/nodes/n1/jobs; scancel -u 61001");
    cluster.wait_over(job);

    // The certificate ends with its signature.
    let damage = "sed -Ei '/^certificate/s/.{16}$/0000000000000000/' $GPUN_DIR/nodes/n1/badge";
    cluster.sh(User::Root, &format!("{damage}; cat /proc/{}/cmdline > arguments", cluster.pid("run/gpund-n1.pid")));
    cluster.kill("run/gpund-n1.pid");
    let restart = "mapfile -d '' line < arguments; exec \"${line[@]}\" 2>> $GPUN_DIR/log/gpund-n1.log";
    let mut daemon = cluster.shell(User::Root, restart).spawn().unwrap();
    wait_for_line(&cluster, "gpunctld.log", ["TLS handshake", "certificate"]);
    daemon.kill().unwrap();
    daemon.wait().unwrap();
}
