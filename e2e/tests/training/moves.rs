//! Tests that a training loses no step when its job has to leave a node.

use std::{fs, os::unix::fs::PermissionsExt, time::Instant};

use gpun_e2e::{
    COUNT, Cluster, User,
    gpus::{World, gpu},
};

use super::{ALICE, LAST_SAVED_AT, SAVED_AT, TOML, TRAINING_ONLY, TrainingJob, drain, number_after, start_cluster};
use crate::moves::gpu_moves::certify;

/// Checks that a job resumes at the step that a report of its move has named, and that `gpun why` says so.
#[track_caller]
pub(super) fn assert_resumes_as_printed(job: &TrainingJob<'_>, restart: usize, printed: &str) {
    let step = job.wait_for_restart(restart);
    assert_eq!(number_after(printed, SAVED_AT), Some(step), "{printed}");
    job.wait_for_why(&format!("Its training resumed at step {step}."));
    job.assert_no_step_lost_or_repeated();
}

#[test]
fn a_training_on_one_node_resumes_from_its_save_or_continues_from_memory() {
    let cluster = start_cluster(2);
    let job = TrainingJob::start(&cluster, "restarted", &[TRAINING_ONLY]);
    let printed = drain(&cluster, &job.node(), "--now");
    assert_resumes_as_printed(&job, 1, &printed);
    let history = cluster.sh(ALICE, &format!("sacct -D -X -n -P -j {} -o State,SystemComment", job.id));
    assert_eq!(number_after(&history, SAVED_AT), Some(job.starts()[1]), "{history}");
    assert!(job.state_folder().exists());
    job.finish();
    job.assert_no_step_lost_or_repeated();
    job.wait("its state is removed", || (!job.state_folder().exists()).then_some(()));

    // With memory checkpoints the script does not start again, and the fit answers at the next node's control
    // directory.
    let named_state = cluster.work().join("mine");
    let export = format!("--export=ALL,GPUN_TRAINING_STATE={}", named_state.display());
    let job = TrainingJob::start(&cluster, "restored", &["--checkpoint=training", &export]);
    let printed = drain(&cluster, &job.node(), "--now");
    assert!(printed.contains("continues on"), "{printed}");
    job.wait_for_steps();
    let step = job.save();
    job.finish();
    assert_eq!(job.starts(), [0]);
    job.assert_no_step_lost_or_repeated();
    cluster.wait_clean();
    assert!(named_state.join(format!("restored/{step}")).exists(), "a folder that the user has named stays");
}

#[test]
fn a_training_on_two_nodes_resumes_whichever_is_drained() {
    let cluster = start_cluster(3);
    let job =
        TrainingJob::submit(&cluster, cluster.work(), "two", &["--checkpoint=training", "-N2"], "srun sh fit.sh two 2");
    job.wait_for_steps();
    for (index, position) in ["head", "tail"].into_iter().enumerate() {
        let nodes = cluster.field(job.id, "%N").unwrap();
        let node = cluster.sh(ALICE, &format!("scontrol show hostnames '{nodes}' | {position} -n 1"));
        let printed = drain(&cluster, node.trim(), "--now");
        assert_resumes_as_printed(&job, index + 1, &printed);
    }
    assert!(job.read("out").contains("starts again on n["), "{}", job.read("out"));
    job.finish();
    job.assert_no_step_lost_or_repeated();
    job.wait("its state is removed", || (!job.state_folder().exists()).then_some(()));
    cluster.wait_clean();
}

#[test]
fn a_training_survives_a_withdrawn_drain_a_preemption_and_its_time_limit() {
    let partitions = "[[partition]]\nname = \"urgent\"\npriority_tier = 2\n[[partition]]\nname = \"low\"\n";
    let toml = format!("{TOML}[preempt]\nby = \"partition\"\nmode = \"checkpoint\"\n{partitions}");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "1000"], &toml);

    // A second fit is in a long step. It holds up the drain while the first has saved and waits.
    cluster.touch("slow.hang");
    // It does not run again, because `gpun why` describes the fit that has started last.
    let line = "{ [ -e slow.stop ] || sh fit.sh slow; echo ended >> slow.log; } & sh fit.sh low";
    let job = TrainingJob::submit(&cluster, cluster.work(), "low", &[TRAINING_ONLY, "-p", "low"], line);
    job.wait_for_steps();
    job.wait("the second fit hangs", || cluster.read("slow.log").contains("hangs").then_some(()));
    let mut draining = cluster.shell(User::Root, "gpun drain --now --grace 1h --node n1").spawn().unwrap();
    job.wait("the first fit waits", || job.logged("waits at ").pop());
    cluster.sh(User::Root, "gpun resume --node n1");
    draining.wait().unwrap();
    job.wait_for_steps();
    assert_eq!(job.starts(), [0]);
    cluster.touch("slow.stop");
    fs::remove_file(cluster.work().join("slow.hang")).unwrap();
    job.wait("the second fit ends", || cluster.read("slow.log").contains("ended").then_some(()));

    let urgent = cluster.sbatch(ALICE, &["-p", "urgent", "-o", "/dev/null", "--wrap", COUNT]);
    cluster.wait_state(urgent, "RUNNING");
    let why = job.why();
    let restarted_after = Instant::now();
    cluster.touch("stop");
    assert_resumes_as_printed(&job, 1, &why);
    let preempted_at = job.starts()[1];

    // The state of a job that has not completed stays, so a requeue resumes from the save before the limit.
    let id = job.id;
    let limit_s = restarted_after.elapsed().as_secs() + 10;
    cluster.sh(ALICE, &format!("scontrol update jobid={id} timelimit=0:{limit_s}"));
    assert_eq!(cluster.wait_over(id), "TIMEOUT");
    let saved = number_after(&job.wait_for_why(LAST_SAVED_AT), LAST_SAVED_AT).unwrap();
    assert!(saved > preempted_at, "{saved} {preempted_at}");
    cluster.sh(User::Root, &format!("scontrol requeuehold {id} && scontrol update jobid={id} timelimit=60"));
    cluster.sh(User::Root, &format!("scontrol release {id}"));
    assert_eq!(job.wait_for_restart(2), saved);
    job.finish();
    cluster.wait_clean();
}

#[test]
fn a_training_resumes_at_once_if_only_another_model_of_gpu_is_free() {
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1)), ("n2", "", gpu("L40S", 128, 1, 1))], "", "");
    certify(&world, &["n1", "n2"]);
    let folder = world.path("work");
    fs::create_dir(&folder).unwrap();
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o777)).unwrap();
    let line = format!("{} 1 & sh fit.sh gpu; kill $!", world.path("program").display());
    let job = TrainingJob::submit(&world.cluster, &folder, "gpu", &["--checkpoint=training", "--gpus=1"], &line);
    job.wait_for_steps();
    job.wait("the GPU computes", || job.read("out").contains("step 1 ").then_some(()));

    // The first node stays drained, so the job cannot wait for a GPU that could restore its memory.
    let first = job.node();
    let printed = world.gpun(&["drain", "--now", "--node", &first]);
    assert_resumes_as_printed(&job, 1, &printed);
    assert_ne!(job.node(), first);
    job.finish();
    world.cluster.wait_clean();
}
