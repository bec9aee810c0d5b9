//! Tests the whole node against a fake controller. The daemon, the supervisors and the containers are real.

use std::fs;
use std::time::{Duration, Instant};

use gpun_core::TimeLimit;
use gpun_core::command::{EndKind, JobEvent};
use gpun_core::job::{ExitStatus, SignalOrder, SignalScope};
use gpun_proto::pb;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{TestNode, wait_until};

/// A script that prints `run`, waits for the file `go`, and exits with code 4.
const WAITING_SCRIPT: &str = "#!/bin/sh\necho run\nwhile ! test -e go; do sleep 0.02; done\nexit 4\n";
const ENDLESS_SCRIPT: &str = "#!/bin/sh\necho run\nsleep 1000\n";

fn exit_status(code: u8, signal: u8) -> ExitStatus {
    ExitStatus { code, signal }
}

/// Creates the file `go`, for which [`WAITING_SCRIPT`] and similar scripts wait.
fn let_scripts_finish(cluster: &TestNode) {
    fs::write(cluster.work_dir().join("go"), "").unwrap();
}

/// Waits until the supervisor has recorded the end of the job's first attempt, which needs no daemon.
fn wait_for_exit_record(cluster: &TestNode, job: u32) {
    wait_until("the job's end is on disk", || cluster.job_dir(job, 1).join("exit.json").exists());
}

/// Waits until the node has attached to the controller at least `count` times.
fn wait_for_attachments(cluster: &TestNode, count: usize) {
    wait_until("the node is attached", || cluster.controller.session_count() >= count);
}

#[test]
fn a_job_runs_and_its_end_is_told() {
    let cluster = TestNode::new();
    cluster.controller.want(cluster.job(5, "#!/bin/sh\nid -u; hostname; exit 3\n"));
    let ended = cluster.controller.wait_for_end(5);
    assert_eq!((ended.how, ended.exit, &ended.text), (EndKind::Exited, exit_status(3, 0), &None));
    let events = cluster.controller.reports(5, 1);
    assert!(matches!(&events[..], [JobEvent::Launched { at }, JobEvent::Ended(end)] if *at <= end.at), "{events:?}");
    assert_eq!(cluster.output(5), "61001\nn1\n");
    cluster.assert_nothing_is_left();

    let inventory = cluster.controller.inventory().unwrap();
    assert_eq!((inventory.cpus, inventory.memory.0, inventory.stated), (8, 4000, true));
    wait_until("the node has reported its health twice", || cluster.controller.health_count() > 1);
}

#[test]
fn jobs_go_on_when_gpund_is_killed() {
    let mut cluster = TestNode::new();
    cluster.controller.want(cluster.job(5, WAITING_SCRIPT));
    cluster.controller.wait_for_launch(5);

    // The job survives both a crash and an orderly stop of gpund.
    cluster.kill_and_start();
    wait_for_attachments(&cluster, 2);
    cluster.stop(Signal::SIGTERM);
    assert!(cluster.job_dir(5, 1).exists());

    // The job ends while gpund is not running.
    let_scripts_finish(&cluster);
    wait_for_exit_record(&cluster, 5);
    assert!(!cluster.controller.reports(5, 1).iter().any(|event| matches!(event, JobEvent::Ended(_))));

    // The next gpund reports the end.
    cluster.start();
    assert_eq!(cluster.controller.wait_for_end(5).exit, exit_status(4, 0));
    assert_eq!(cluster.output(5), "run\n", "the job must run exactly once");
    cluster.assert_nothing_is_left();
}

#[test]
fn an_end_that_no_controller_heard_of_is_told_later() {
    let mut cluster = TestNode::new();
    cluster.controller.want(cluster.job(5, WAITING_SCRIPT));
    cluster.controller.wait_for_launch(5);

    // The job ends and gpund restarts while the controller is down.
    cluster.controller.stop();
    let_scripts_finish(&cluster);
    wait_for_exit_record(&cluster, 5);
    cluster.kill_and_start();

    cluster.controller.start();
    assert_eq!(cluster.controller.wait_for_end(5).exit, exit_status(4, 0));
    cluster.assert_nothing_is_left();
}

fn kill_supervisor(cluster: &TestNode, job: u32) {
    // Until its exec, a child of the supervisor has the same command line.
    let mut supervisors = Vec::new();
    wait_until("the job has exactly one supervisor", || {
        supervisors = cluster.processes_with_argument(&cluster.job_dir(job, 1));
        supervisors.len() == 1
    });
    kill(Pid::from_raw(supervisors[0]), Signal::SIGKILL).unwrap();
}

fn assert_attempt_is_lost(cluster: &TestNode, job: u32) {
    let ended = cluster.controller.wait_for_end(job);
    assert_eq!(ended.how, EndKind::Lost);
    assert!(ended.text.is_some_and(|text| text.contains("supervisor was killed")));
}

#[test]
fn a_killed_supervisor_is_a_lost_attempt_and_nothing_is_left() {
    let mut cluster = TestNode::new();
    cluster.controller.want(cluster.job(5, ENDLESS_SCRIPT));
    cluster.controller.want(cluster.job(6, ENDLESS_SCRIPT));
    cluster.controller.wait_for_launch(5);
    cluster.controller.wait_for_launch(6);

    kill_supervisor(&cluster, 5);
    assert_attempt_is_lost(&cluster, 5);

    // The second supervisor is killed while gpund is not running.
    cluster.stop(Signal::SIGKILL);
    kill_supervisor(&cluster, 6);
    cluster.start();
    assert_attempt_is_lost(&cluster, 6);
    cluster.assert_nothing_is_left();
}

#[test]
fn soak_the_time_limit_holds_with_no_controller_in_reach() {
    let mut cluster = TestNode::new();
    cluster.controller.set_kill_wait(10);
    let ignores_sigterm = "#!/bin/sh\ntrap 'echo term' TERM\necho run\nwhile :; do sleep 0.05; done\n";
    let mut wanted = cluster.job(5, ignores_sigterm);
    wanted.job.time_limit = TimeLimit::Seconds(1000);
    cluster.controller.want(wanted);
    cluster.controller.wait_for_launch(5);
    wait_until("the script has set its trap", || cluster.output(5) == "run\n");

    // The node records a changed limit on disk.
    cluster.controller.change_job(5, |job| job.time_limit = TimeLimit::Seconds(999));
    let record = cluster.job_dir(5, 1).join("agent.json");
    let far_limit = "\"limit_s\":999";
    let near_limit = "\"limit_s\":3";
    wait_until("the node has recorded the new limit", || {
        fs::read_to_string(&record).is_ok_and(|text| text.contains(far_limit))
    });

    // The test shortens the recorded limit only after the controller has stopped, so that it cannot pass before.
    cluster.controller.stop();
    cluster.stop(Signal::SIGKILL);
    fs::write(&record, fs::read_to_string(&record).unwrap().replace(far_limit, near_limit)).unwrap();
    cluster.controller.change_job(5, |job| job.time_limit = TimeLimit::Seconds(3));
    cluster.start();
    wait_for_exit_record(&cluster, 5);

    // The controller learns afterwards that the node has enforced the limit.
    cluster.controller.start();
    let ended = cluster.controller.wait_for_end(5);
    assert_eq!((ended.how, ended.exit), (EndKind::TimeLimit, exit_status(0, 9)));
    let JobEvent::Launched { at } = cluster.controller.reports(5, 1)[0] else {
        panic!("the first report is not the launch")
    };
    let ran_ms = ended.at.0 - at.0;
    assert!(ran_ms >= 12_900, "SIGTERM is due after 3 s and SIGKILL 10 s later, but the job ran {ran_ms} ms");
    println!("soak: delay of the kill after a time limit, ms = {}", ran_ms.saturating_sub(13_000));
    let out = cluster.output(5);
    assert!(out.contains(" DUE TO TIME LIMIT ***\n"), "{out}");
    assert_eq!(out.matches("term\n").count(), 1, "{out}");
    cluster.assert_nothing_is_left();
}

#[test]
fn a_cancelled_job_gets_one_term_and_may_end_in_order() {
    let mut cluster = TestNode::new();
    cluster.controller.set_kill_wait(1000);
    let script = "#!/bin/sh\ntrap 'echo term' TERM\necho run\nwhile ! test -e go; do sleep 0.02; done\nexit 5\n";
    cluster.controller.want(cluster.job(5, script));
    wait_until("the script has started", || cluster.output(5) == "run\n");
    cluster.controller.wait_for_launch(5);

    cluster.controller.cancel(5);
    wait_until("the script has received SIGTERM", || cluster.output(5).contains("term"));

    // Neither a restart of gpund nor a repeated document may send SIGTERM again.
    cluster.kill_and_start();
    wait_for_attachments(&cluster, 2);
    cluster.controller.sync();
    let_scripts_finish(&cluster);

    let ended = cluster.controller.wait_for_end(5);
    assert_eq!((ended.how, ended.exit), (EndKind::Ordered, exit_status(5, 0)));
    let out = cluster.output(5);
    let lines: Vec<&str> = out.lines().filter(|line| !line.contains("Terminated")).collect();
    assert!(matches!(lines[..], ["run", notice, "term"] if notice.starts_with("*** JOB 5 CANCELLED AT 20")), "{out}");
    cluster.assert_nothing_is_left();
}

fn repeat_document(cluster: &TestNode) {
    for _ in 0..20 {
        cluster.controller.sync();
    }
}

#[test]
fn the_same_document_again_changes_nothing() {
    let cluster = TestNode::new();
    cluster.controller.repeat_launches();
    cluster.controller.want(cluster.job(5, "#!/bin/sh\necho run >> runs\nwhile ! test -e go; do sleep 0.02; done\n"));

    // The document is repeated while the job starts, while it runs, and after its end.
    repeat_document(&cluster);
    cluster.controller.wait_for_launch(5);
    repeat_document(&cluster);
    let_scripts_finish(&cluster);
    cluster.controller.wait_for_end(5);
    repeat_document(&cluster);

    cluster.assert_nothing_is_left();
    assert_eq!(fs::read_to_string(cluster.work_dir().join("runs")).unwrap(), "run\n");
}

#[test]
fn what_is_not_wanted_any_more_is_killed_and_the_next_attempt_starts() {
    let cluster = TestNode::new();
    cluster.controller.want(cluster.attempt(5, 1, ENDLESS_SCRIPT));
    cluster.controller.wait_for_launch(5);
    wait_until("the script has started", || cluster.output(5) == "run\n");

    cluster.controller.want(cluster.attempt(5, 2, "#!/bin/sh\necho second\n"));
    assert_eq!(cluster.controller.wait_for_attempt_end(5, 2).exit, exit_status(0, 0));
    let first = cluster.controller.wait_for_attempt_end(5, 1);
    assert_eq!((first.how, first.exit), (EndKind::Ordered, exit_status(0, 9)));
    assert_eq!(cluster.output(5), "second\n");
    cluster.assert_nothing_is_left();
}

#[test]
fn what_cannot_be_started_is_said_in_words() {
    let cluster = TestNode::new();
    let mut no_image = cluster.job(5, "#!/bin/sh\n");
    no_image.launch.image = Some(pb::Image { path: "/not/there.tar".into(), ..pb::Image::default() });
    let mut no_user = cluster.job(6, "#!/bin/sh\n");
    no_user.launch.user = None;
    cluster.controller.want(no_image);
    cluster.controller.want(no_user);
    for (job, words) in [(5, "/not/there.tar"), (6, "has no user")] {
        let ended = cluster.controller.wait_for_end(job);
        assert_eq!(ended.how, EndKind::LaunchFailed, "{ended:?}");
        assert!(ended.text.as_ref().is_some_and(|text| text.contains(words)), "{ended:?}");
    }

    // Job 7 is cancelled before the node has its launch, which the test withholds by labelling it with another id.
    let mut without_launch = cluster.job(7, "#!/bin/sh\n");
    without_launch.launch.job_id = 1007;
    cluster.controller.want(without_launch);
    cluster.controller.cancel(7);
    assert_eq!(cluster.controller.wait_for_end(7).how, EndKind::Ordered);
    cluster.assert_nothing_is_left();
}

fn sigusr1_order(number: u32, scope: SignalScope) -> SignalOrder {
    SignalOrder { number, signal: Signal::SIGUSR1 as i32, scope, step: None }
}

#[test]
fn signals_and_the_warning_come_once_each() {
    let cluster = TestNode::new();
    let script = "#!/bin/sh\ntrap 'echo usr1' USR1\ntrap 'echo usr2' USR2\necho run\nwhile :; do sleep 0.02; done\n";
    let mut wanted = cluster.job(5, script);
    wanted.job.time_limit = TimeLimit::Seconds(2000);
    wanted.launch.warn = Some(pb::Warn { signal: Signal::SIGUSR2 as i32, before_s: 1000, batch_only: true });
    cluster.controller.want(wanted);
    wait_until("the script has started", || cluster.output(5) == "run\n");

    // The script receives the signals for the batch script and for all, but not the one for steps.
    cluster.controller.signal(5, sigusr1_order(1, SignalScope::Batch));
    wait_until("the first signal has arrived", || cluster.output(5).matches("usr1").count() == 1);
    cluster.controller.signal(5, sigusr1_order(2, SignalScope::Steps));
    cluster.controller.signal(5, sigusr1_order(3, SignalScope::All));
    cluster.controller.sync();
    wait_until("the second signal has arrived", || cluster.output(5).matches("usr1").count() == 2);
    assert!(!cluster.output(5).contains("usr2"), "the warning came too early");

    // The warning is due 1000 s before the limit. It comes once, although the limit changes twice.
    cluster.controller.change_job(5, |job| job.time_limit = TimeLimit::Seconds(1002));
    wait_until("the warning has arrived", || cluster.output(5).contains("usr2"));
    cluster.controller.change_job(5, |job| job.time_limit = TimeLimit::Seconds(3));
    assert_eq!(cluster.controller.wait_for_end(5).how, EndKind::TimeLimit);
    let out = cluster.output(5);
    assert_eq!((out.matches("usr1\n").count(), out.matches("usr2\n").count()), (2, 1), "{out}");
    cluster.assert_nothing_is_left();
}

#[test]
fn want_of_memory_is_told_to_the_user() {
    let cluster = TestNode::new();
    let mut wanted = cluster.job(5, "#!/bin/sh\nhead -c 300000000 /dev/zero | tail\n");
    if let Some(limits) = &mut wanted.launch.limits {
        limits.memory_mib = 40;
    }
    cluster.controller.want(wanted);
    assert_eq!(cluster.controller.wait_for_end(5).how, EndKind::OutOfMemory);
    let out = cluster.output(5);
    assert!(out.ends_with("out of memory\n"), "{out:?}");
    cluster.assert_nothing_is_left();
}

#[test]
fn one_daemon_a_node() {
    let cluster = TestNode::new();
    wait_for_attachments(&cluster, 1);
    assert_start_fails(&cluster, "node n1 is already running");

    // A daemon also refuses to start with a damaged credential, and with a malformed argument.
    let mut other = TestNode::without_node();
    let credential = other.root.path().join("nodes/n1/badge");
    let valid_credential = fs::read(&credential).unwrap();
    fs::write(&credential, "no badge").unwrap();
    assert_start_fails(&other, "nodes/n1/badge");

    other.arguments.push("--gres=gpu:x:many".into());
    fs::write(&credential, valid_credential).unwrap();
    assert_start_fails(&other, "gpu:x:many");
}

/// Runs `gpund`, and asserts that it fails with an error that contains `expected`.
fn assert_start_fails(cluster: &TestNode, expected: &str) {
    let output = cluster.command().output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(expected), "{stderr}");
}

#[test]
fn nobody_without_the_clusters_key_gives_a_node_orders() {
    let mut cluster = TestNode::new();
    wait_for_attachments(&cluster, 1);

    cluster.controller.stop();
    cluster.controller.become_impostor();
    let job = cluster.job(1, "#!/bin/sh\ntouch stolen\n");
    cluster.controller.want(job);
    cluster.controller.start();
    wait_until("the node has refused the impostor twice", || {
        cluster.log_text().matches("is not a controller of this cluster").count() >= 2
    });
    assert!(!cluster.job_dir(1, 1).exists() && !cluster.work_dir().join("stolen").exists());
}

/// Returns the next number of a linear congruential generator, whose sequence is the same in every run.
fn next_random(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *seed >> 33
}

#[test]
fn kill_9_of_gpund_at_any_moment_loses_no_end_and_starts_nothing_twice() {
    const JOBS: u32 = 40;
    let mut cluster = TestNode::new();
    let jobs: Vec<_> =
        (1..=JOBS).map(|job| cluster.job(job, &format!("#!/bin/sh\necho run >> {job}.runs\nexit {job}\n"))).collect();
    cluster.controller.want_all(jobs);

    let mut seed = 1;
    for _ in 0..25 {
        std::thread::sleep(Duration::from_millis(next_random(&mut seed) % 120));
        cluster.kill_and_start();
    }

    wait_until("all jobs have ended", || cluster.controller.wanted_count() == 0);
    for job in 1..=JOBS {
        let ended = cluster.controller.wait_for_end(job);
        assert_eq!((ended.how, ended.exit), (EndKind::Exited, exit_status(job as u8, 0)), "job {job}: {ended:?}");
        let runs = fs::read_to_string(cluster.work_dir().join(format!("{job}.runs"))).unwrap_or_default();
        assert_eq!(runs, "run\n", "job {job} must run exactly once");
    }
    cluster.assert_nothing_is_left();
}

#[test]
fn many_small_jobs_flow() {
    const JOBS: u32 = 60;
    let cluster = TestNode::new();
    wait_for_attachments(&cluster, 1);

    let before = Instant::now();
    let jobs: Vec<_> = (1..=JOBS).map(|job| cluster.job(job, "#!/bin/sh\n")).collect();
    cluster.controller.want_all(jobs);
    wait_until("all jobs have ended", || cluster.controller.wanted_count() == 0);
    println!("{JOBS} jobs in {:?}, {} messages", before.elapsed(), cluster.controller.report_message_count());
    for job in 1..=JOBS {
        assert_eq!(cluster.controller.wait_for_end(job).exit, exit_status(0, 0));
    }
    cluster.assert_nothing_is_left();
}
