//! Tests that a machine's owner waits neither for a file server nor for the dump of a large training.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Child, Stdio},
};

use gpun_e2e::{Cluster, User, small_image};

use super::{
    ALICE, LAST_SAVED_AT, SAVED_AT, TOML, TrainingJob, drain, moves::assert_resumes_as_printed, number_after,
    start_cluster,
};

const BEST: &str = "--checkpoint=best";

fn start_spooling<'a>(cluster: &'a Cluster, options: &[&str], line: &str) -> TrainingJob<'a> {
    cluster.touch("fit.spool");
    let job = TrainingJob::submit(cluster, cluster.work(), "fit", options, line);
    job.wait_for_steps();
    job
}

/// Starts a command of root, and returns it when it has printed `count` lines, with those lines.
fn read_lines(cluster: &Cluster, line: &str, count: usize) -> (Child, Vec<String>) {
    let mut child = cluster.shell(User::Root, line).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.as_mut().unwrap()).lines().take(count).map(Result::unwrap).collect();
    (child, lines)
}

/// Keeps a node from sending its spool until the returned child is waited for, by a lease on the spool's first file.
fn delay_spool(cluster: &Cluster, node: &str) -> Child {
    let lease = r#"$SIG{IO} = "IGNORE"; $| = 1; open F, ">a"; fcntl F, 1024, 1 or die; print "held\n"; <STDIN>"#;
    let line = format!("cd {:?}/nodes/{node}/jobs/*/run/training/spool && perl -e '{lease}'", cluster.dir());
    let (child, lines) = read_lines(cluster, &line, 1);
    assert_eq!(lines, ["held"]);
    child
}

#[test]
fn the_machine_is_free_before_any_spool_is_sent_and_the_save_counts_after_all() {
    let cluster = start_cluster(2);
    let job = start_spooling(&cluster, &[BEST, "-N2"], "srun sh fit.sh fit 2");
    assert_eq!(job.node(), "n1");
    let kept = job.save();
    job.wait_for_steps();

    let [mut first, mut second] = ["n1", "n2"].map(|node| delay_spool(&cluster, node));
    let (mut draining, lines) = read_lines(&cluster, "exec gpun drain --now --grace 1h --node n2", 2);
    assert!(lines[0].starts_with("n2 is yours") && lines[1].contains("is still being sent"), "{lines:?}");
    draining.kill().unwrap();
    draining.wait().unwrap();
    let step = job.logged("step ").pop().unwrap();
    assert!(!job.state_folder().join(format!("fit-0/{step}")).exists());

    cluster.kill("run/gpund-n2.pid");
    cluster.start();
    cluster.sh(User::Root, "gpun resume --node n2");
    first.wait().unwrap();
    let why = job.wait_for_why(SAVED_AT);
    assert_eq!((number_after(&why, SAVED_AT), job.starts()), (Some(kept), vec![0]), "{why}");
    second.wait().unwrap();
    assert_eq!(job.wait_for_restart(1), step);
    assert_resumes_as_printed(&job, 1, &job.why());
    let history = cluster.sh(ALICE, &format!("sacct -D -X -n -P -j {} -o SystemComment", job.id));
    assert_eq!(number_after(&history, SAVED_AT), Some(step), "{history}");

    // The shard of only one node arrives.
    let shards = job.state_folder().join("fit-1");
    cluster.sh(ALICE, &format!("chmod 500 {shards:?}"));
    let printed = drain(&cluster, "n1", "--now");
    let failure = format!("n2 cannot copy the save to {}: Permission denied", job.state_folder().display());
    assert!(printed.contains(&failure), "{printed}");
    job.wait("its output says so", || job.read("out").contains(&failure).then_some(()));
    assert_eq!((number_after(&printed, SAVED_AT), job.wait_for_restart(2)), (Some(step), step), "{printed}");
    cluster.sh(ALICE, &format!("chmod 700 {shards:?}"));
    job.finish();
    cluster.wait_clean();
}

#[test]
fn a_spool_is_sent_when_its_machine_is_back_after_a_power_cut() {
    let cluster = start_cluster(1);
    let job = start_spooling(&cluster, &[super::TRAINING_ONLY], "sh fit.sh fit");
    let mut delay = delay_spool(&cluster, "n1");
    let (mut draining, _) = read_lines(&cluster, "exec gpun drain --now --grace 1h --node n1", 2);
    draining.kill().unwrap();
    draining.wait().unwrap();
    cluster.power_off();
    delay.wait().unwrap();
    let step = job.logged("step ").pop().unwrap();
    assert!(!job.state_folder().join(format!("fit-0/{step}")).exists());

    cluster.start();
    cluster.sh(User::Root, "gpun resume --node n1");
    assert_eq!(job.wait_for_restart(1), step);
    job.finish();
    cluster.wait_clean();
}

#[test]
fn a_small_training_continues_from_memory_with_a_new_spool_and_a_large_one_is_not_dumped() {
    let cluster = start_cluster(2);
    let grow = r#"perl -e '$m = "x"; $m x= 1100 << 20; open F, ">fit.grown"; sleep'"#;
    let line = format!("{{ until rm fit.grow 2> /dev/null; do sleep 0.1; done; {grow}; }} & sh fit.sh fit");
    let job = start_spooling(&cluster, &[BEST, "--mem=2500"], &line);
    let printed = drain(&cluster, &job.node(), "--now");
    assert!(printed.contains("continues on"), "{printed}");
    job.wait_for_steps();
    let step = number_after(&job.why(), LAST_SAVED_AT).unwrap();
    assert_eq!(fs::read_to_string(job.state_folder().join(format!("fit-0/{step}"))).unwrap(), format!("{step}\n"));

    cluster.sh(ALICE, "touch fit.grow");
    job.wait("it has grown", || job.file("grown").exists().then_some(()));
    let printed = drain(&cluster, &job.node(), "--now --grace 1h");
    assert_resumes_as_printed(&job, 1, &printed);
    job.finish();
    cluster.wait_clean();
}

#[test]
fn the_spool_of_a_job_in_an_image_is_sent_at_its_time_limit() {
    let cluster = Cluster::up(&["--nodes", "1", "--mem", "1000"], &TOML.replace("kill_wait_s = 2", "kill_wait_s = 60"));
    let image = format!("--container-image={}", small_image(&cluster));
    let mount = format!("--container-mounts={}:/w", cluster.work().display());
    let job = start_spooling(&cluster, &["--checkpoint=best,total=1h", "-t10", &image, &mount], "cd /w; sh fit.sh fit");
    let mut delay = delay_spool(&cluster, "n1");
    cluster.sh(User::Root, &format!("scontrol update jobid={} timelimit=0:1", job.id));
    job.wait("it is being sent", || cluster.sh(User::Root, "gpun status").contains("still being sent").then_some(()));
    cluster.sh(User::Root, &format!("scontrol update jobid={} timelimit=10", job.id));
    delay.wait().unwrap();
    job.wait_for_restart(1);
    job.finish();
    job.assert_no_step_lost_or_repeated();
    cluster.wait_clean();
}

#[test]
fn the_output_names_the_last_time_limit_and_a_save_that_has_not_arrived() {
    let cluster = Cluster::up(&["--nodes", "1", "--mem", "1000"], &TOML.replace("kill_wait_s = 2", "kill_wait_s = 60"));
    let job = start_spooling(&cluster, &["--checkpoint=best,total=1h", "-t10"], "sh fit.sh fit");
    cluster.sh(ALICE, &format!("mkdir -p -m 500 {:?}", job.state_folder().join("fit-0")));
    // The fit must miss the request that comes shortly before the limit.
    job.create("hang");
    job.wait("it hangs", || job.read("log").contains("hangs").then_some(()));
    cluster.sh(User::Root, &format!("scontrol update jobid={} timelimit=0:1", job.id));
    let request = cluster.dir().join(format!("nodes/n1/jobs/{}.1/run/training/request", job.id));
    job.wait("it has to leave", || fs::read_to_string(&request).ok().filter(|line| line.contains("leave")));
    job.remove("hang");
    let out = job.wait("it has ended", || Some(job.read("out")).filter(|out| out.contains("DUE TO TIME LIMIT")));
    assert_eq!(out.matches("DUE TO TIME LIMIT").count(), 1, "{out}");
    assert!(out.contains("the last save of its training does not count") && out.contains("n1 cannot copy"), "{out}");
    cluster.wait_clean();
}
