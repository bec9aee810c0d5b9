//! Tests upgrades from the programs of releases, which `cargo xtask soak` builds.

use std::{sync::atomic::AtomicBool, thread};

use gpun_e2e::{COUNT, Campus, History, Site, Stop, User, assert_counted, program, released_gpun, small_image};

use crate::{
    cluster::controller_machines::{TOML, assert_each_job_exists_once, run_client, wait_for_more_jobs},
    cluster::controllers::send_signal,
    depot::lost_depot::{ALICE, finish_remembering, start_remembering},
};

fn upgrade(site: &Site) {
    site.gpun("down --keep-jobs");
    site.install(program("gpun"));
    site.gpun("up");
}

fn start_release(variable: &str) -> Campus {
    let campus = Campus::empty();
    for site in &campus.0 {
        site.install(released_gpun(variable));
    }
    // A node that is upgraded or cut off must not count as lost.
    campus.start(&TOML.replace("node_down_s = 10", "node_down_s = 300"));
    campus.wait_whole(3);
    campus
}

/// Starts a plain job on the machine's node that counts into the file `count` there.
fn start_counting(site: &Site) -> u32 {
    let job = site.sbatch(ALICE, &["-w", &site.name, "-o", "count", "--wrap", COUNT]);
    site.wait_more_lines("count", 1);
    job
}

fn finish_counting(site: &Site, job: u32) {
    site.wait_more_lines("count", 1);
    site.touch("stop");
    assert_eq!(site.wait_over(job), "COMPLETED");
    assert_counted(&site.read("count"));
}

#[test]
fn soak_only_a_rolling_upgrade_keeps_running_saved_and_sealed_jobs() {
    let campus = start_release("GPUN_LAST_RELEASE");
    let [first, second, third, login] = &campus.0;
    small_image(login);
    let running = start_counting(second);
    let (running_sealed, running_word) = start_remembering(login, "running", login);
    let saved = start_counting(third);
    let (saved_sealed, saved_word) = start_remembering(login, "saved", third);
    third.gpun("drain --now");
    login.wait_state(saved, "PENDING");
    login.wait_state(saved_sealed, "PENDING");

    let history = History::default();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop_clients = Stop(&stop);
        for site in &campus.0 {
            scope.spawn(|| run_client(site, &history, &stop));
        }
        upgrade(second);
        let pid = campus.leader(login).pid("ctl.pid");
        send_signal("-STOP", pid);
        wait_for_more_jobs(login, &history, "while the leader hangs");
        send_signal("-CONT", pid);
        upgrade(first);
        campus.split(&[campus.leader(login)]);
        wait_for_more_jobs(login, &history, "while the leader is cut off");
        campus.split(&[]);
        upgrade(third);
        third.gpun("resume");
        upgrade(login);
        campus.wait_whole(3);
        wait_for_more_jobs(login, &history, "after the upgrade");
    });

    finish_counting(second, running);
    finish_counting(third, saved);
    assert_eq!(finish_remembering(login, "running", running_sealed), running_word);
    assert_eq!(finish_remembering(login, "saved", saved_sealed), saved_word);
    let jobs = assert_each_job_exists_once(login, &history);
    for number in 1..=3 {
        login.gpun(&format!("controller lead {number}"));
        assert_eq!(assert_each_job_exists_once(login, &history), jobs);
    }
    assert_eq!(login.run(User::Root, "gpun", &["controller", "list"]).err, "", "a replica has differed");
    history.assert_linear();
}

#[test]
fn soak_only_an_earlier_release_is_refused_until_all_machines_have_stopped() {
    let campus = start_release("GPUN_EARLIER_RELEASE");
    let [_, second, _, login] = &campus.0;
    let job = start_counting(login);

    // An upgraded controller exits, and its node does not attach. The former release can still be installed there.
    second.gpun("down --keep-jobs");
    second.install(program("gpun"));
    second.try_gpun("up");
    second.wait("the controller refuses", || second.logs().find("another controller runs a release before 0.6"));
    second.gpun("down --keep-jobs");
    second.install(released_gpun("GPUN_EARLIER_RELEASE"));
    second.gpun("up");
    campus.wait_whole(3);

    // Upgraded controllers refuse a node of that release.
    let controllers = &campus.0[..3];
    for site in controllers {
        site.gpun("down --keep-jobs");
        site.install(program("gpun"));
    }
    Site::start_together(controllers);
    login.wait("the node is refused", || login.logs().find("node m4 runs a release before 0.6"));

    upgrade(login);
    campus.wait_whole(3);
    finish_counting(login, job);
}
