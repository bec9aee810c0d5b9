//! Tests that private data is hidden on every path: commands, the REST interface, the dashboard and the metrics.

use std::net::TcpListener;

use gpun_e2e::{Account, Cluster, User, dashboard::Client, http::request};

const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

fn free_ports() -> [u16; 2] {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().port())
}

/// Returns all that a shell line prints, whether it succeeds or not.
fn printed(cluster: &Cluster, user: User, line: &str) -> String {
    cluster.sh(user, &format!("{line} 2>&1 || true"))
}

fn ask_rest(cluster: &Cluster, user: User, port: u16, path: &str) -> String {
    let token = cluster.sh(user, "scontrol token");
    let options = ["--oauth2-bearer", token.trim().trim_start_matches("SLURM_JWT=")];
    request(&format!("GET http://127.0.0.1:{port}/{path}"), &options, None).text
}

fn ask_dashboard(cluster: &Cluster, user: User, path: &str) -> String {
    Client::log_in(&cluster.sh(user, "gpun web")).get(path).text
}

#[test]
fn a_user_sees_nothing_of_another_users_jobs() {
    let [rest, metrics] = free_ports();
    let toml = format!(
        "[cluster]\nprivate_data = [\"jobs\", \"partitions\", \"usage\"]\n\
         [controller]\nrest_address = \"127.0.0.1:{rest}\"\nmetrics_address = \"127.0.0.1:{metrics}\"\n"
    );
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "1000"], &toml);
    // Tokens are made only for users whom the machine knows.
    let _accounts = [Account::new(&cluster, "alice", 61001), Account::new(&cluster, "bobby", 61002)];
    let running = cluster.sbatch(BOB, &["-J", "secret", "-o", "/dev/null", "--wrap", "sleep 1000"]);
    cluster.wait_state(running, "RUNNING");
    let waiting = cluster.sbatch(BOB, &["-J", "secret", "-o", "/dev/null", "--wrap", "true"]);
    let own = cluster.sbatch(ALICE, &["--nice=100000", "-o", "/dev/null", "--wrap", "true"]);

    // Bob is the control: the same question shows him what it hides from Alice.
    let bob = "bobby";
    for (line, mark) in [
        ("squeue".to_owned(), "secret"),
        ("squeue --json".to_owned(), "secret"),
        (format!("scontrol show job {running}"), "secret"),
        ("sacct -a".to_owned(), "secret"),
        (format!("sacct -j {running}"), "secret"),
        ("sprio -o %u".to_owned(), bob),
        ("sshare -a".to_owned(), bob),
        (format!("gpun why --json {waiting}"), "ahead_first"),
        (format!("scontrol write batch_script {running} -"), "sleep"),
    ] {
        cluster.wait(&line, || printed(&cluster, BOB, &line).contains(mark).then_some(()));
        let seen = printed(&cluster, ALICE, &line);
        assert!(!seen.contains(mark) && !seen.contains(bob), "{line}: {seen}");
    }
    let why = format!("gpun why --json {own}");
    cluster.wait("root sees who is ahead", || printed(&cluster, User::Root, &why).contains(bob).then_some(()));
    assert!(!printed(&cluster, ALICE, &why).contains(bob));
    assert!(printed(&cluster, ALICE, "sinfo").contains("Access/permission denied"));
    assert!(printed(&cluster, User::Root, "sinfo").contains("main"));

    for path in ["slurm/v0.0.42/jobs".to_owned(), format!("slurmdb/v0.0.42/job/{running}")] {
        let shows = [BOB, ALICE].map(|user| ask_rest(&cluster, user, rest, &path).contains("secret"));
        assert_eq!(shows, [true, false], "{path}");
    }
    for path in ["campus".to_owned(), format!("jobs/{running}")] {
        let shows = [BOB, ALICE].map(|user| ask_dashboard(&cluster, user, &path).contains("secret"));
        assert_eq!(shows, [true, false], "{path}");
    }

    let all = request(&format!("GET http://127.0.0.1:{metrics}/metrics"), &[], None).text;
    assert!(all.contains("slurm_jobs_running 1") && !all.contains("slurm_partition"), "{all}");
    let by_user = request(&format!("GET http://127.0.0.1:{metrics}/metrics/jobs-users-accts"), &[], None);
    assert!(by_user.status == 200 && !by_user.text.contains(bob), "{by_user:?}");
}

#[test]
fn private_usage_hides_past_jobs_but_not_the_queue() {
    let toml = "[cluster]\nprivate_data = [\"usage\"]\n";
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "1000"], toml);
    let job = cluster.sbatch(BOB, &["-J", "secret", "-o", "/dev/null", "--wrap", "sleep 1000"]);
    cluster.wait_state(job, "RUNNING");
    assert!(printed(&cluster, ALICE, "squeue").contains("secret"));
    cluster.sh(BOB, &format!("scancel {job}"));
    cluster.wait_state(job, "CANCELLED");
    assert_eq!([BOB, ALICE].map(|user| printed(&cluster, user, "sacct -a").contains("secret")), [true, false]);
}
