//! Tests what a student without a shell and an operator see of a maintenance.

use gpun_e2e::{
    Account, Cluster, User,
    browser::Browser,
    dashboard::{Client, MARKUP, ORIGIN, REST_TOML, login_link},
};
use serde_json::json;

/// Messages of the server, and what a reader without a shell sees of them.
const MESSAGES: [(&str, &str); 8] = [
    ("With --time=25:00 it would start now.", ""),
    ("`gpun workspace pull 3` fetches what it can, and lists the rest.", ""),
    ("they stay for 14 days; fetch them with `gpun workspace pull --all 3`", "they stay for 14 days"),
    ("there is no such image, or it needs `gpun login example.edu:5000`", "there is no such image"),
    ("not sent: a.txt (`gpun workspace show` shows why)", "not sent: a.txt"),
    ("put it back, then run `scontrol release 3`: a is missing", "put it back: a is missing"),
    ("It is full. `sbatch --resume=3 ... x` helps; the rest stays.", "It is full. The rest stays."),
    ("the operators can raise `user_gib`", "the operators can raise `user_gib`"),
];

#[track_caller]
fn view(browser: &Browser, page: &str, texts: &[&str]) {
    browser.open(&format!("{ORIGIN}/#/{page}"));
    browser.until(texts);
    for width in [1280, 390] {
        browser.resize(width, 900);
        browser.screenshot_whole_page(&format!("maintenance-{}-{width}", page.replace('/', "-")));
    }
    gpun_e2e::wait_until("the page fits a phone", || {
        (browser.eval("document.documentElement.scrollWidth <= innerWidth") == true).then_some(())
    });
}

#[test]
fn a_maintenance_is_announced_and_explained() {
    let cluster = Cluster::up(&["--nodes", "3", "--cpus", "2", "--mem", "2000"], REST_TOML);
    let alice = Account::new(&cluster, "alice", 61001);
    let accounts = std::fs::read_to_string("/etc/passwd").unwrap();
    std::fs::write("/etc/passwd", accounts.replace("alice:/bin/bash", "alice:/usr/sbin/nologin")).unwrap();
    cluster.sh(
        User::Root,
        "scontrol create reservation=drivers starttime=now+5hours duration=240 flags=maint users=root nodes=n[1-2] && \
         scontrol update nodename=n3 state=drain reason='broken fan'",
    );
    assert_eq!(cluster.run(User::Root, "gpun", &["announce", MARKUP]).code, 0);
    assert_eq!(alice.run("gpun announce --clear").code, 1);
    assert_eq!(cluster.run(User::Root, "gpun", &["announce", "\x1b[2J"]).code, 1);
    alice.sh("sbatch -t 600 --wrap true && sbatch -H --wrap true");
    cluster.kill("ctl.pid");
    cluster.start();
    assert!(alice.sh("gpun status").contains(&format!("From the operators: {MARKUP}\n")));
    let causes = [
        "2 of 3 nodes are reserved during its time limit.",
        "Reservation drivers is for maintenance, and lasts from ",
        "; a time limit of 4 h ",
        "The reason for n3: broken fan.",
    ];
    cluster.wait("`gpun why` names the causes", || {
        let why = alice.sh("gpun why 1");
        causes.iter().all(|cause| why.contains(cause)).then_some(())
    });

    let browser = Browser::start(9515);
    browser.open(&login_link(&alice.sh("gpun web")));
    browser.until(&[MARKUP]);
    view(&browser, "campus", &["Maintenance of n[1-2] from ", "drivers (maintenance)"]);
    view(&browser, "jobs/1", &causes);
    view(&browser, "jobs/2", &["It is held."]);
    let text = browser.text();
    assert!(!["scontrol", "My machine", "Health"].iter().any(|word| text.contains(word)), "{text}");
    let module = "import(new URL('shell.js', document.querySelector('script').src))";
    for (message, shown) in MESSAGES {
        assert_eq!(browser.eval(&format!("{module}.then(shell => shell.forReader({}))", json!(message))), shown);
    }

    let client = Client::log_in(&alice.sh("gpun web"));
    assert_eq!(client.post("notebooks/2/shorten", &json!({})).text.trim(), "null");
    let shortened = client.post("notebooks/1/shorten", &json!({}));
    assert!(shortened.text.contains("runs for only 4 h "), "{shortened:?}");
    assert_eq!(cluster.wait_over(1), "COMPLETED");

    browser.open(&login_link(&cluster.sh(User::Root, "gpun web")));
    browser.until(&["Health", MARKUP]);
    view(&browser, "health", &["leader", "In service", "Room on its disk", "broken fan"]);
    view(&browser, "people", &["alice", "61001"]);
    view(&browser, "audit", &["create reservation drivers", "log in"]);
    cluster.sh(User::Root, "gpun announce --clear && scancel 2 && scontrol delete reservation=drivers");
    cluster.wait("the notices are removed", || {
        (browser.eval("document.getElementById('notices').textContent") == "").then_some(())
    });
    assert_eq!(browser.errors(), Vec::<String>::new());
}
