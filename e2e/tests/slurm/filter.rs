//! Tests a site's `job_submit.lua` on a real cluster.

use std::{
    fs,
    process::{Child, Command, Stdio},
};

use gpun_core::{RequestId, spec::JobSpec};
use gpun_e2e::{Cluster, User, processes, program, submit};
use gpun_proto::{CONTROLLER_SOCKET, quick::BlockingClient};
use serde_json::{Value, json};

const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);
const FAILED: &str = "sbatch: error: Batch job submission failed: the site's job_submit.lua failed:";

/// The output of `filter/replay.sh` on Slurm 24.11.5, with `bench/job_submit.lua` and nodes like those below.
const RECORDED: &str = include_str!("filter/recorded.txt");

const SLURM_CONF: &str = "JobSubmitPlugins=lua\nDefMemPerCPU=200\n\
    NodeName=n1 CPUs=8 RealMemory=16000 Gres=gpu:a100:4 Feature=gpu\nNodeName=n2 CPUs=8 RealMemory=16000 Feature=cpu\n\
    PartitionName=debug Nodes=n[1-2] Default=YES MaxTime=1:00:00\nPartitionName=long Nodes=n[1-2] MaxTime=7-0\n";

/// Does what the job's comment says, and counts its calls.
const OBEDIENT: &str = r#"
calls = 0
function slurm_job_submit(job, partitions, uid)
    calls = calls + 1
    return load("local job = ... " .. (job.comment or ""))(job)
end
function slurm_job_modify(change, job, partitions, uid)
    if change.priority == slurm.INFINITE or change.time_limit ~= slurm.NO_VAL then
        slurm.log_user("job %d stays as it is", job.job_id)
        return slurm.ESLURM_DISABLED
    end
    change.admin_comment = "seen"
end
"#;

#[test]
fn an_imported_filter_accepts_changes_and_refuses_the_same_jobs_as_in_slurm() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("slurm.conf"), SLURM_CONF).unwrap();
    fs::write(folder.path().join("job_submit.lua"), include_str!("../../../bench/job_submit.lua")).unwrap();
    let imported = Command::new(program("gpun")).arg("import").arg(folder.path().join("slurm.conf")).output().unwrap();
    assert!(imported.status.success(), "{imported:?}");
    let cluster = Cluster::up(&[], &String::from_utf8(imported.stdout).unwrap());

    fs::write(cluster.work().join("replay.sh"), include_str!("filter/replay.sh")).unwrap();
    fs::write(cluster.work().join("recorded.txt"), RECORDED).unwrap();
    let replayed = cluster.sh(ALICE, "bash replay.sh < recorded.txt");
    for (ours, slurms) in replayed.split("\n$ ").zip(RECORDED.split("\n$ ")) {
        assert_eq!(ours, slurms);
    }
    assert_eq!(replayed, RECORDED);
}

#[test]
fn a_filter_guards_every_way_in_and_its_failures_harm_nobody_else() {
    let toml = "[cluster]\nname = \"filter\"\njob_submit = \"job_submit.lua\"\n[[partition]]\nname = \"debug\"\n";
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], toml);

    // A controller that lacks the script accepts no job, and needs no restart once it has it.
    let refused = cluster.run(ALICE, "sbatch", &["--wrap", "true"]);
    assert!(refused.code == 1 && refused.err.starts_with(&format!("{FAILED} cannot read ")), "{refused:?}");
    fs::write(cluster.dir().join("job_submit.lua"), OBEDIENT).unwrap();

    check_repeated_request(&cluster);
    check_what_the_script_reads(&cluster);
    check_updates(&cluster);
    check_changed_resources(&cluster);
    check_rest(&cluster);
    check_failures(&cluster);
}

/// Submits a held job for which the filter runs `lua`.
fn submit_with(cluster: &Cluster, user: User, lua: &str) -> u32 {
    cluster.sbatch(user, &["--hold", "--comment", lua, "--wrap", "true"])
}

fn check_repeated_request(cluster: &Cluster) {
    let mut client = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET)).unwrap();
    let comment = Some("return calls == 1 and slurm.SUCCESS or slurm.ERROR".to_owned());
    let spec = JobSpec { hold: true, work_dir: "/".to_owned(), comment, ..JobSpec::default() };
    for _ in 0..2 {
        assert_eq!(submit(&mut client, RequestId([1; 16]), &spec).unwrap(), Ok(1));
    }
    // A client that does not know the filter's report still gets a refusal with the reason.
    let refusal = submit(&mut client, RequestId([2; 16]), &spec).unwrap().unwrap_err();
    assert!(refusal.to_string().starts_with("Unspecified error"), "{refusal}");
}

fn check_what_the_script_reads(cluster: &Cluster) {
    let lua = "for id, other in pairs(slurm.jobs) do \
               job.name = id .. ':' .. other.partition .. ':' .. #other.script end \
               job.environment.SITE = io.popen('squeue -h -o %i'):read('l') print('noise') io.read()";
    let job = cluster.sbatch(ALICE, &["--comment", lua, "-o", "out", "--wrap", "echo $SLURM_JOB_NAME $SITE"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.read("out"), "1:debug:15 1\n");
}

fn check_updates(cluster: &Cluster) {
    let job = submit_with(cluster, ALICE, "job.time_limit = 5");
    let id = job.to_string();
    let released = cluster.run(ALICE, "scontrol", &["release", &id]);
    let wanted =
        format!("scontrol: error: job {id} stays as it is\nRequested operation is presently disabled for job {id}\n");
    assert!(released.code == 1 && released.err.starts_with(&wanted), "{released:?}");
    let extended = cluster.run(ALICE, "gpun", &["extend", &id, "10m"]);
    assert!(extended.code != 0 && extended.err.contains("stays as it is"), "{extended:?}");

    // The filter may set the operators' comment, but a user still may not.
    assert_eq!(cluster.run(ALICE, "scontrol", &["update", &format!("job={id}"), "AdminComment=mine"]).code, 1);
    cluster.sh(ALICE, &format!("scontrol update job={id} Name=new"));
    assert_eq!([cluster.shown(job, "JobName"), cluster.shown(job, "AdminComment")], ["new", "seen"]);
}

fn check_changed_resources(cluster: &Cluster) {
    let shrink = "job.num_tasks = 2 job.pn_min_memory = 100";
    let wrapped = "srun echo $SLURM_NTASKS $SLURM_MEM_PER_NODE";
    let job = cluster.sbatch(ALICE, &["-n4", "--mem=200", "--comment", shrink, "-o", "shrunk", "--wrap", wrapped]);
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.read("shrunk"), "2 100\n2 100\n");

    // As in Slurm, the step of `srun` keeps the user's own count of tasks.
    let fitting = cluster.run(ALICE, "srun", &["--mem=200", "--comment", shrink, "printenv", "SLURM_MEM_PER_NODE"]);
    assert!(fitting.code == 0 && fitting.out.starts_with("100\n"), "{fitting:?}");
    let too_large = cluster.run(ALICE, "srun", &["-n4", "--comment", shrink, "true"]);
    assert!(too_large.code == 1 && too_large.err.contains("More processors requested"), "{too_large:?}");
}

/// Submits a job through the REST interface for which the filter runs `lua`, and returns the answer.
fn post_with(cluster: &Cluster, lua: &str) -> Value {
    let job = json!({
        "script": "#!/bin/sh\ntrue", "current_working_directory": "/", "environment": ["A=1"], "hold": true,
        "comment": lua,
    });
    fs::write(cluster.work().join("body"), json!({"job": job}).to_string()).unwrap();
    let line = "curl -s --unix-socket $GPUN_DIR/rest.sock -H 'Content-Type: application/json' -d @body \
                http://any/slurm/v0.0.44/job/submit";
    serde_json::from_str(&cluster.sh(User::Root, line)).unwrap()
}

fn check_rest(cluster: &Cluster) {
    let accepted = post_with(cluster, "slurm.log_user('welcome')");
    assert_eq!(accepted["job_submit_user_msg"], "welcome", "{accepted}");
    let refused = post_with(cluster, "slurm.log_user('name a project') return slurm.ESLURM_ACCESS_DENIED");
    assert_eq!(refused["errors"][0]["error_number"], 2002, "{refused}");
    assert_eq!(refused["errors"][0]["description"], "Access/permission denied: name a project");
}

fn start_submission(cluster: &Cluster, user: User, lua: &str) -> Child {
    let mut sbatch = cluster.command(user, "sbatch");
    sbatch.args(["--comment", lua, "--wrap", "true"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
}

fn assert_fails_with(submission: Child, why: &str) {
    let output = submission.wait_with_output().unwrap();
    let wanted = format!("{FAILED} {why}; tell the cluster's administrator\n");
    assert_eq!((output.status.code(), String::from_utf8(output.stderr).unwrap()), (Some(1), wanted));
}

fn check_failures(cluster: &Cluster) {
    assert_fails_with(start_submission(cluster, ALICE, "os.exit(0)"), "its process ended without an answer");

    // The script computes the mark, so that only its program has it on the command line, and `sbatch` does not.
    let mark = "86399.125";
    let mut blocked = start_submission(cluster, ALICE, "io.popen('sleep ' .. 86399 + 1 / 8):read('a')");
    cluster.wait("the script blocks", || (!processes(&["sleep", mark]).is_empty()).then_some(()));
    submit_with(cluster, BOB, "");
    assert!(blocked.try_wait().unwrap().is_none(), "another user's job does not wait for the blocked script");

    let looping = start_submission(cluster, BOB, "string.find(string.rep('a', 99), string.rep('a*', 40) .. 'b')");
    for submission in [blocked, looping] {
        assert_fails_with(submission, "it took more than 5 seconds");
    }
    cluster.wait("the script's program is killed", || processes(&["sleep", mark]).is_empty().then_some(()));
    submit_with(cluster, ALICE, "");
}
