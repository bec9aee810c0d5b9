//! Tests that a training reaches its end: past its time limit, after a crash, and in a later job.

use std::{fs, os::unix::fs::PermissionsExt};

use gpun_e2e::{
    Cluster, User,
    gpus::{World, gpu},
    small_image,
};

use super::{ALICE, TOML, TRAINING_ONLY, TrainingJob, drain};

/// The cluster forgets an ordinary job at once, and gives batch jobs `best`.
fn start_cluster() -> Cluster {
    start_cluster_with_age(2)
}

fn start_cluster_with_age(min_job_age_s: u32) -> Cluster {
    let toml =
        format!("{TOML}min_job_age_s = {min_job_age_s}\n[[partition]]\nname = \"main\"\ncheckpoint = \"best\"\n");
    Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], &toml.replace("kill_wait_s = 2", "kill_wait_s = 60"))
}

/// Submits the same fit in `job`'s folder again, with these options.
fn submit_again<'a>(job: &TrainingJob<'a>, options: &[&str]) -> TrainingJob<'a> {
    TrainingJob::submit(job.cluster, &job.folder, job.name, options, &format!("sh fit.sh {}", job.name))
}

/// Waits until the cluster has forgotten a job that has ended after all earlier ones.
fn wait_for_purge(cluster: &Cluster) {
    let id = cluster.sbatch(ALICE, &["-o", "/dev/null", "--wrap", "true"]).to_string();
    cluster.wait("it is forgotten", || (cluster.run(ALICE, "scontrol", &["show", "job", &id]).code != 0).then_some(()));
}

#[test]
fn a_crashed_training_is_kept_whatever_its_script_returns_and_a_later_job_finishes_it() {
    let cluster = start_cluster();
    let line = "sh fit.sh crash & echo $! > crash.pid; while [ ! -e crash.now ]; do sleep 0.1; done; kill -9 $!; wait";
    let first = TrainingJob::submit(&cluster, cluster.work(), "crash", &[TRAINING_ONLY], line);
    first.wait_for_steps();
    let saved = first.save();
    first.create("now");
    assert_eq!(cluster.wait_over(first.id), "COMPLETED");
    let id = first.id;
    assert!(first.read("out").contains(&format!("`scontrol requeue {id}`")), "{}", first.read("out"));
    wait_for_purge(&cluster);
    assert!(first.why().contains(&format!("`sbatch --resume={id} ...`")), "{}", first.why());

    // A run that ends before its training begins removes nothing either.
    let resume = format!("--resume={id}");
    let broken = cluster.sbatch(ALICE, &[&resume, "-o", "/dev/null", "--wrap", "echo finished"]);
    cluster.wait_state(broken, "COMPLETED");
    let refused = cluster.run(User::Guest(61002), "sbatch", &[&resume, "--wrap", "true"]);
    assert!(refused.err.contains(&format!("you have no job {id} to resume")), "{}", refused.err);

    wait_for_purge(&cluster);
    let log = first.read("log").replace("after\n", "");
    fs::write(first.file("log"), log).unwrap();
    let last = submit_again(&first, &[&resume]);
    assert_eq!(last.wait_for_restart(1), saved);
    last.finish();
    assert!(!first.state_folder().exists());
    assert!(!last.read("out").contains("can be continued"), "{}", last.read("out"));
}

#[test]
fn a_sealed_training_passes_its_limit_by_itself_and_then_in_another_job() {
    let cluster = start_cluster();
    cluster.sh(ALICE, "mkdir p");
    let image = format!("--container-image={}", small_image(&cluster));
    let sealed = ["--workspace=sync", image.as_str()];
    let options = [&sealed[..], &["--checkpoint=best,total=1h", "-t", "10"]].concat();
    let first = TrainingJob::submit(&cluster, &cluster.work().join("p"), "long", &options, "sh fit.sh long");
    let id = first.id;
    first.wait_for_why("is asked to save");
    first.wait("its first line", || first.read("out").contains("its files come home every 5 min").then_some(()));

    cluster.sh(ALICE, &format!("scontrol update jobid={id} timelimit=0:3"));
    first.wait("it is saved at two limits", || {
        (cluster.shown(id, "Restarts").parse::<u32>().unwrap() >= 2).then_some(())
    });
    cluster.sh(User::Root, &format!("scontrol update jobid={id} timelimit=10"));
    first.wait_for_why("is asked to save");
    let why = first.why();
    assert!(why.contains("it reached its time limit") && !why.contains("failed") && !why.contains("lost"), "{why}");
    drain(&cluster, &first.node(), "--now");
    first.wait_for_why("is asked to save");
    cluster.sh(ALICE, &format!("scancel {id}"));
    assert_eq!(cluster.wait_over(id), "CANCELLED");
    first.assert_no_step_lost_or_repeated();
    assert!(first.read("out").contains(&format!("`sbatch --resume={id} ...`")), "{}", first.read("out"));

    let runs = first.starts().len();
    let resume = format!("--resume={id}");
    first.create("stop");
    let second = submit_again(&first, &[&sealed[..], &[resume.as_str()]].concat());
    second.assert_completes();
    assert!(second.starts()[runs] >= second.starts()[runs - 1].max(1), "{:?}", second.starts());
    let listed = cluster.sh(ALICE, "gpun workspace list");
    assert!(!listed.contains(".gpun-training"), "{listed}");
}

#[test]
fn a_job_that_trains_nothing_passes_its_limit_and_notices_nothing_else_of_best() {
    let cluster = start_cluster_with_age(600);
    assert_best_is_not_noticed(&cluster);
    assert_limits_are_passed(&cluster);
}

fn assert_limits_are_passed(cluster: &Cluster) {
    let count = "echo begins at $n; while :; do echo $((n += 1)) > new; mv new state; sleep 0.1; done";
    let resuming = format!("n=0; [ -e state ] && read n < state; {count}");
    let from_zero = format!("n=0; {count}");
    let handler = "trap \"sleep 0.3; echo saving; echo 1 > state; exit 1\" TERM; echo begins at $n";
    let piped = format!("n=0; [ -e state ] && read n < state; ({handler}; while :; do sleep 0.1; done) | tee");
    let own_files = "--checkpoint=best,signal,total=1h";
    let sealed = format!("{own_files} --workspace=sync --container-image={}", small_image(cluster));
    // Each row has a job's options and script, how many of its runs begin at 0, and why it ends by itself.
    let rows = [
        ("--checkpoint=total=1h", &from_zero, 1, None),
        (own_files, &resuming, 1, None),
        (&sealed, &resuming, 1, None),
        (own_files, &piped, 1, None),
        (own_files, &from_zero, 2, Some("may begin from zero each time")),
        (own_files, &"echo begins at 0; sleep 1000".to_owned(), 1, Some("that run saved nothing")),
    ];
    let mut jobs = Vec::new();
    for (number, (options, script, ..)) in rows.iter().enumerate() {
        let submit = format!("mkdir {number}; cd {number}; sbatch --parsable -o out -t 10 {options} --wrap '{script}'");
        let id: u32 = cluster.sh(ALICE, &submit).trim().parse().unwrap();
        cluster.wait("it begins", || cluster.read_if(&format!("{number}/out")).filter(|out| out.contains("begins at")));
        cluster.sh(ALICE, &format!("scontrol update jobid={id} timelimit=0:4"));
        jobs.push(id);
    }
    for (number, (id, (options, _, starts, why))) in jobs.into_iter().zip(rows).enumerate() {
        if let Some(why) = why {
            assert_eq!(cluster.wait_over(id), "TIMEOUT");
            let said = cluster.sh(ALICE, &format!("gpun why {id}"));
            assert!(said.contains(why), "{said}");
        } else {
            cluster.wait(options, || (cluster.shown(id, "Restarts").parse::<u32>().unwrap() >= 2).then_some(()));
            cluster.sh(ALICE, &format!("scancel {id}"));
            assert_eq!(cluster.wait_over(id), "CANCELLED");
        }
        let output = cluster.read(&format!("{number}/out"));
        assert_eq!(output.matches("begins at 0\n").count(), starts, "{options}: {output}");
    }
}

fn assert_best_is_not_noticed(cluster: &Cluster) {
    let script = "python3 -c 'import random; print(1)'; exit 3";
    let plain = cluster.sbatch(ALICE, &["-o", "plain.out", "--wrap", script]);
    let asking = cluster.sbatch(ALICE, &["--checkpoint=best", "-N", "2", "-o", "asking.out", "--wrap", "true"]);
    cluster.wait("both end", || {
        cluster
            .sh(ALICE, &format!("sacct -nX -o State -j {plain},{asking}"))
            .split_whitespace()
            .eq(["FAILED", "COMPLETED"])
            .then_some(())
    });
    assert_eq!(cluster.read("plain.out"), "1\n");
    assert!(!cluster.work().join(".gpun-training").exists());
    let line =
        format!("gpun: job {asking}: if it has to move, it starts again, because it has several nodes; a training");
    assert!(cluster.read("asking.out").starts_with(&line), "{}", cluster.read("asking.out"));
}

#[test]
fn a_training_with_a_range_resumes_with_the_free_gpus_that_can_run_it() {
    let gpus = |minors: &[u32], capability: &str| -> String {
        minors
            .iter()
            .map(|minor| format!("{}capability = {capability}\n", gpu("A100", 128, *minor, minor + 1)))
            .collect()
    };
    let machines = [("n1", "", gpus(&[0, 1], "9.0")), ("n2", "", gpus(&[2], "8.6")), ("n3", "", gpus(&[3], "6.1"))];
    let world = World::up(&machines, "", "");
    let folder = world.path("work");
    fs::create_dir(&folder).unwrap();
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o777)).unwrap();
    let program = include_str!("fit.sh").replace(",$fields}", r#",\"rank_counts\":[1,2],$fields}"#);
    fs::write(folder.join("fit.sh"), program).unwrap();
    let script = "echo $SLURM_JOB_NODELIST $SLURM_NNODES $SLURM_JOB_NUM_NODES \
        $SLURM_GPUS_ON_NODE $SLURM_GPUS_PER_NODE >> range.sizes
        ranks=$((SLURM_NNODES * SLURM_GPUS_ON_NODE))
        srun --overcommit -n $ranks sh fit.sh range $ranks";
    let options = [TRAINING_ONLY, "-N1-2", "--gpus-per-node=2", "--gpus-min=1"];
    let job = TrainingJob::submit(&world.cluster, &folder, "range", &options, script);
    job.wait_for_steps();

    world.gpun(&["drain", "--now", "--node", "n1"]);
    job.wait_for_restart(1);
    world.gpun(&["drain", "--now", "--node", "n2"]);
    let why = job.wait_for_why("sm_80 or later");
    let sizes = "1 node with 1 GPU, or 1 node with 2 GPUs, or 2 nodes with 1 GPU each";
    assert!(why.contains(&format!("only on {sizes}, because its ranks must divide its global batch.")), "{why}");

    // The command that it names lets the job use the old GPU too.
    assert!(why.contains(&format!("scontrol update job={} ReqNodeList=NODES", job.id)), "{why}");
    world.cluster.sh(ALICE, &format!("scontrol hold {0} && scontrol update job={0} ReqNodeList=n2,n3", job.id));
    world.gpun(&["resume", "--node", "n2"]);
    job.wait("n2 is back", || world.cluster.sh(ALICE, "sinfo -h -n n2 -o %t").contains("idle").then_some(()));
    world.cluster.sh(ALICE, &format!("scontrol release {}", job.id));
    job.wait_for_restart(2);
    job.finish();
    job.assert_no_step_lost_or_repeated();
    assert_eq!(job.read("sizes"), "n1 1 1 2 2\nn2 1 1 1 1\nn[2-3] 2 2 1 1\n");
}
