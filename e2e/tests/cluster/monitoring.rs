//! Tests how a cluster is monitored: by `sdiag`, by Prometheus, and by `gpun up --stay`, which a service manager runs.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    process::Stdio,
};

use gpun_e2e::{Cluster, User};

const ALICE: User = User::Guest(61001);

/// Requests a path from a loopback port, and returns the whole HTTP response.
fn http_get(port: u16, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[track_caller]
fn assert_has_lines(text: &str, lines: &[&str]) {
    for expected in lines {
        assert!(text.lines().any(|line| line == *expected), "{expected} is missing:\n{text}");
    }
}

#[test]
fn the_log_of_a_test_cluster_is_never_at_rest_and_nothing_else_shows_it() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "100"], "");
    let applied = || {
        let list: serde_json::Value = serde_json::from_str(&cluster.sh(ALICE, "gpun controller list --json")).unwrap();
        list["controllers"][0]["applied"].as_u64().unwrap()
    };
    let records = || cluster.sh(User::Root, "sacctmgr -Pn show transactions; sacctmgr -Pn show accounts; sacct -an");
    let before = records();
    for _ in 0..3 {
        let last = applied();
        cluster.wait("the log grows", || (applied() > last).then_some(()));
    }
    assert_eq!(records(), before);
    assert_eq!(cluster.sbatch(ALICE, &["-H", "--wrap", "true"]), 1);
    cluster.sh(User::Root, "sacctmgr -i add account lab");
    assert_ne!(records(), before);
}

#[test]
fn its_figures_are_read_by_people_and_programs() {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let toml = format!("[controller]\nmetrics_address = \"127.0.0.1:{port}\"\n");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], &toml);
    let done = cluster.sbatch(ALICE, &["-o", "/dev/null", "--wrap", "true"]);
    assert_eq!(cluster.wait_over(done), "COMPLETED");
    cluster.sbatch(ALICE, &["-H", "-a", "1-3", "-o", "/dev/null", "--wrap", "true"]);

    let text = cluster.run(ALICE, "sdiag", &[]).out;
    let lines =
        ["Jobs submitted: 4", "Jobs started:   1", "Jobs completed: 1", "Jobs canceled:  0", "Jobs pending:   1"];
    assert_has_lines(&text, &lines);
    assert!(text.contains("REQUEST_SUBMIT_BATCH_JOB                ( 4003) count:2 "), "{text}");
    assert!(cluster.run(ALICE, "sdiag", &["--json"]).out.contains("\"jobs_submitted\": 4"));

    let metrics = http_get(port, "/metrics");
    let lines = [
        "slurm_jobs_pending 3",
        "slurm_jobs_started 1",
        "slurm_partition_cpus{partition=\"main\"} 2",
        "slurm_sdiag_jobs_submitted 4",
        "slurm_node_cpus{node=\"n1\"} 2",
        "slurm_partition_jobs_pending{partition=\"main\"} 3",
        "gpunion_controllers 1",
        "gpunion_controller_lag{controller=\"1\"} 0",
    ];
    assert_has_lines(&metrics, &lines);
    assert!(metrics.starts_with("HTTP/1.1 200 ") && http_get(port, "/etc/passwd").starts_with("HTTP/1.1 404 "));
    assert!(
        http_get(port, "/metrics/jobs-users-accts")
            .contains("slurm_user_jobs_pending{username=\"61001\",user=\"61001\"} 3")
    );

    assert_ne!(cluster.run(ALICE, "sdiag", &["-r"]).code, 0, "only operators may reset the statistics");
    assert_eq!(cluster.run(User::Root, "sdiag", &["-r"]).out, "Reset scheduling statistics\n");
    assert!(cluster.run(ALICE, "sdiag", &[]).out.contains("Jobs submitted: 0\n"));
}

#[test]
fn each_metric_of_the_example_alerts_is_served() {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let toml = format!("[controller]\nmetrics_address = \"127.0.0.1:{port}\"\n");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], &toml);
    let metrics = cluster.wait("the depot's files are counted", || {
        Some(http_get(port, "/metrics")).filter(|text| text.contains("\ngpunion_depot_bytes "))
    });
    let words = include_str!("../../../packaging/alerts.yml").split(|c: char| !c.is_alphanumeric() && c != '_');
    for name in words.filter(|word| word.starts_with("gpunion_") || word.starts_with("slurm_")) {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{name} is missing:\n{metrics}");
    }
    assert_has_lines(
        &metrics,
        &["gpunion_controller_up{controller=\"1\"} 1", "gpunion_node_out_of_service{node=\"n1\"} 0"],
    );
}

#[test]
fn what_dies_is_started_again() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], "");
    let mut command = cluster.command(User::Root, "gpun");
    let mut service = command.args(["up", "--stay"]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();

    for file in ["ctl.pid", "nodes/n1/gpund.pid"] {
        let before = cluster.pid(file);
        cluster.kill(file);
        cluster.wait(&format!("{file} has a new pid"), || {
            let text = std::fs::read_to_string(cluster.dir().join(file)).ok()?;
            let pid: i32 = text.trim().parse().ok()?;
            (pid != before).then_some(())
        });
    }
    let job = cluster.sbatch(ALICE, &["-o", "/dev/null", "--wrap", "true"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());

    assert_eq!(cluster.run(User::Root, "gpun", &["down"]).code, 0);
    let ended = cluster.wait("`gpun up --stay` ends with the cluster", || service.try_wait().unwrap());
    assert!(ended.success(), "{ended:?}");
}
