//! Tests the mail that users get about moves, holds, sleep and idle GPUs.

use std::{fs, os::unix::fs::PermissionsExt};

use gpun_e2e::{
    Account, Cluster, User,
    gpus::{World, gpu},
};
use tempfile::TempDir;

const ALICE: User = User::Guest(61001);

/// Appends each message to a file named after its job: its type, recipient and subject on a line each, and its body.
const RECORDER: &str = r#"#!/bin/sh
printf '%s\n%s\n%s\n%s\f' "$SLURM_JOB_MAIL_TYPE" "$3" "$2" "$(cat)" >> "${0%/*}/$SLURM_JOB_ID"
"#;

struct Inbox(TempDir);

impl Inbox {
    /// Returns an inbox, and the settings that send mail to it.
    fn create() -> (Self, String) {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("program");
        fs::write(&program, RECORDER).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        (Self(folder), format!("[mail]\nprogram = {program:?}\ndomain = 'example.edu'\n"))
    }

    /// Waits for a job's mail, checks that it has these types and that the last has these texts, and returns the last.
    #[track_caller]
    fn expect(&self, cluster: &Cluster, job: u32, types: &[&str], texts: &[&str]) -> String {
        let all = cluster.wait(&format!("job {job} has sent {types:?}"), || {
            let all = fs::read_to_string(self.0.path().join(job.to_string())).unwrap_or_default();
            (all.matches('\x0c').count() >= types.len()).then_some(all)
        });
        let mails: Vec<&str> = all.split_terminator('\x0c').collect();
        assert_eq!(Vec::from_iter(mails.iter().filter_map(|mail| mail.lines().next())), types, "{all}");
        let last = mails.last().copied().unwrap_or_default();
        println!("{last}\n");
        for text in texts {
            assert!(last.contains(text), "no {text:?}");
        }
        last.to_owned()
    }
}

/// Waits until the job has written `more` further lines, one each second.
fn wait_for_ticks(cluster: &Cluster, more: usize) {
    let count = || cluster.read("ticks").lines().count();
    let wanted = count() + more;
    cluster.wait("the job ticks", || (count() >= wanted).then_some(()));
}

#[test]
fn a_job_that_moves_begins_once_and_has_one_run_time() {
    let (inbox, toml) = Inbox::create();
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "2", "--mem", "4000"], &toml);
    let script = "until [ -e stop ]; do sleep 1; echo; done > ticks";
    let job = cluster.sbatch(ALICE, &["--mail-type=ALL", "--wrap", script]);
    wait_for_ticks(&cluster, 8);
    cluster.move_job(job);
    let texts = ["Name=wrap Moved, Run time ", "taken back by the owner", "continues from the point", "need not do"];
    inbox.expect(&cluster, job, &["Began", "Moved"], &texts);

    wait_for_ticks(&cluster, 1);
    cluster.sh(ALICE, &format!("gpun restore {job}"));
    inbox.expect(&cluster, job, &["Began", "Moved", "Rolled back"], &["goes back to a checkpoint"]);

    cluster.sh(ALICE, "touch stop");
    let end = inbox.expect(&cluster, job, &["Began", "Moved", "Rolled back", "Ended"], &["completed at "]);
    let (_, run_time) = end.split_once("Run time ").unwrap();
    assert!(run_time >= "00:00:07", "{end}");

    // A job that is not saved is requeued, as under Slurm.
    let options = ["--mail-type=ALL", "--requeue", "--checkpoint=none", "--wrap", "touch begun; sleep 1000"];
    let job = cluster.sbatch(ALICE, &options);
    cluster.wait("the script runs", || cluster.read_if("begun"));
    cluster.sh(ALICE, &format!("scontrol hold {job}"));
    cluster.move_job(job);
    inbox.expect(&cluster, job, &["Began", "Requeued"], &["It starts again", "--checkpoint"]);
}

#[test]
fn a_user_who_asked_for_no_mail_learns_of_a_hold_and_a_sleep() {
    let (inbox, toml) = Inbox::create();
    let toml = format!("[cluster]\nsession_idle_s = 2\n[controller]\nrest_url = 'https://gpu.example.edu'\n{toml}");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "4000"], &toml);
    let alice = Account::new(&cluster, "alice", 61001);
    let [quiet, array] = ["--mail-type=NONE", "--array=1-1000"]
        .map(|option| cluster.sbatch(ALICE, &[option, "--mail-user=a@b.org", "--begin=now+1hour", "--wrap", "true"]));
    cluster.sh(User::Root, &format!("scontrol hold {quiet} {array}"));

    let session = alice.session("");
    let texts = ["alice@example.edu", "is asleep", &format!("https://gpu.example.edu/#/jobs/{session}")];
    inbox.expect(&cluster, session, &["Asleep"], &texts);
    inbox.expect(&cluster, array, &["Held"], &["a@b.org", "held by an operator"]);
    inbox.expect(&cluster, quiet, &[], &[]);

    // The command that the notice names is accepted.
    alice.sh(&format!("scontrol update JobId={session} MailType=NONE"));
}

#[test]
fn mail_comes_before_a_job_is_ended_for_its_idle_gpu() {
    let (inbox, toml) = Inbox::create();
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1))], &toml, "gpu_idle_s = 30\ngpu_idle_ends = true");
    let cluster = &world.cluster;
    let job = cluster.sbatch(ALICE, &["--gpus=1", "--mail-type=FAIL", "--wrap", "sleep 1000"]);
    inbox.expect(cluster, job, &["Idle GPU will end it"], &["have been idle since", "It will be ended at"]);
    inbox.expect(cluster, job, &["Idle GPU will end it", "Failed"], &["has not used its GPUs for 30 s"]);
}
