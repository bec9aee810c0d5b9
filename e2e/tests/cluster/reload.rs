//! Tests `gpun reload` with controllers on three machines.

use std::fs;

use gpun_e2e::{Campus, Cluster, Site, User};

use super::controller_machines::TOML;

fn append(site: &Site, text: &str) {
    let file = site.dir().join("gpunion.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + text).unwrap();
}

fn replace(site: &Site, old: &str, new: &str) {
    let file = site.dir().join("gpunion.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
}

#[track_caller]
fn assert_says(site: &Site, line: &str, code: i32, words: &str) {
    let ran = site.try_gpun(line);
    assert!(ran.code == code && format!("{}{}", ran.out, ran.err).contains(words), "{ran:?}");
}

#[test]
fn one_machines_file_sets_every_controller_without_a_restart() {
    let campus = Campus::up(TOML);
    let [first, second, third, login] = &campus.0;
    let pids = || [first, second, third].map(|site| fs::read_to_string(site.dir().join("ctl.pid")).unwrap());
    let pids_before = pids();
    assert_eq!(second.gpun("reload"), "Nothing to change.\n");

    // An error changes nothing and stops nothing.
    append(second, "[depot]\nuser_gb = 7\n");
    for line in ["reload", "down --keep-jobs"] {
        assert_says(second, line, 1, "unknown field `user_gb`");
    }
    replace(second, "user_gb", "user_gib");

    // Only the second machine has the proxy's socket, and the first has the depot.
    let socket = second.dir().join("login.sock").display().to_string();
    append(
        second,
        &format!("[login]\nsocket = '{socket}'\nproxy_user = '2000'\nheader = 'Who'\ncreate = '/bin/false'\n"),
    );
    replace(second, "[controller]\n", "[controller]\nrest_url = 'https://gpu.example.edu'\n");
    for line in ["reload --dry-run", "reload"] {
        assert_says(second, line, 0, "[depot] user_gib: not set -> 7");
    }
    login.wait("the depot has the new quota", || login.gpun("workspace usage").contains("7.0 GiB").then_some(()));
    for leader in [third, first] {
        login.wait("the lead moves", || {
            (first.try_gpun(&format!("controller lead {}", leader.number())).code == 0).then_some(())
        });
        let ask = format!("curl -s --unix-socket {socket} -H 'Who: carol' http://any/gpunion/v1/login || true");
        second.wait("the leader believes the proxy", || second.sh(User::Root, &ask).contains("carol").then_some(()));
        assert_says(login, "web", 0, "https://gpu.example.edu/");
    }

    // A machine's own keys are compared, and can be set in a file that is behind.
    assert_says(login, "status", 0, "[login] create is missing on controller 1");
    for site in [first, third] {
        append(site, "[login]\ncreate = '/bin/false'\n");
        assert_says(site, "reload", 0, "Changed on this machine:\n  [login] create");
    }
    assert!(!login.gpun("status").contains("[login]"));

    // Such a file changes the cluster only once it has the other machine's changes.
    append(third, "[[partition]]\nname = 'short'\n");
    assert_says(third, "reload", 1, "user_gib: 7 in the cluster, not set in the file");
    third.gpun("reload --pull");
    assert_says(third, "reload --dry-run", 0, "cluster:\n  [[partition]] short name: not set -> \"short\"\n");
    let refused = third.run(User::Guest(61001), "scontrol", &["reconfigure"]);
    assert_eq!(refused.err, "slurm_reconfigure error: Invalid user id\n");
    assert_eq!(third.gpun("scontrol reconfigure"), "");
    assert_eq!(login.sh(User::Root, "sinfo -h -o %R").trim(), "short");

    replace(third, "[controller]\n", "[controller]\nlog_batch_max = 5\n");
    replace(third, "[[node]]\n", "[[node]]\nfeatures = ['new']\n");
    assert_says(third, "reload", 0, "on this machine:\n  [controller] log_batch_max\n  [[node]] m3");
    replace(third, "[controller]\n", "[controller]\nmetrics_address = '127.0.0.1:9341'\n");
    assert_says(third, "reload", 0, "metrics_address is missing on controller 1");
    assert_eq!(pids(), pids_before);
}

#[test]
fn a_controller_restarts_while_the_directory_lacks_a_user_and_a_group() {
    let toml = "[cluster]\noperators = ['games']\n[[partition]]\nname = 'a'\nallow_groups = ['games']\n";
    let cluster = Cluster::up(&["--nodes", "1"], toml);
    let assert_prints = |line: &str, words: &str| {
        let printed = cluster.sh(User::Root, &format!("({line}) 2>&1"));
        assert!(printed.contains(words), "{line}: {printed}");
    };
    let games = cluster.sh(User::Root, "id -u games").trim().parse().unwrap();
    let is_operator = || cluster.run(User::Guest(games), "scontrol", &["update", "node=n1", "weight=2"]).code == 0;
    assert!(cluster.run(User::Guest(games), "gpun", &["reload"]).err.contains("run this as root"));

    cluster.sh(User::Root, "sed -i s/^games:/other:/ /etc/passwd /etc/group");
    for line in ["gpun down --keep-jobs && gpun up", "gpun reload", "gpun status"] {
        assert_prints(line, "`games`, who is not a user here");
    }
    assert!(!is_operator());
    cluster.sh(User::Root, "sed -i s/^other:/games:/ /etc/passwd /etc/group");
    cluster.wait("the operator has her rights again", || is_operator().then_some(()));
    assert_prints("gpun status", "id of group `games`: run `gpun reload`");
    assert!(!cluster.sh(User::Root, "gpun reload").contains("To correct"));

    let file = cluster.dir().join("gpunion.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("games", "gmaes")).unwrap();
    assert_prints("! gpun reload", "nothing was changed: cluster.operators names `gmaes`");
    fs::write(&file, text + "[[partition]]\nname = 'b'\nnodes = 'lx'\n").unwrap();
    // A folder in its place makes the write fail, as a full disk does.
    let trial = file.with_added_extension("trial");
    fs::create_dir(&trial).unwrap();
    assert_prints("! gpun reload", "nothing was changed: make room");
    fs::remove_dir(trial).unwrap();
    for line in ["gpun reload --dry-run", "gpun reload"] {
        assert_prints(line, "partition `b` match no node");
    }
}
