//! Follows the guides for a lab on machines with their own accounts, homes and addresses, and tries what the guides
//! leave out. The checks share the cluster, and each leaves all machines running and lent.

use gpun_e2e::{
    COUNT, assert_counted,
    lab::{Lab, SEALED, guide},
};

#[test]
fn a_lab_starts_with_three_commands_and_its_people_work_at_their_desks() {
    let mut lab = Lab::installed();
    lab.follow(&guide("share-your-lab"));
    a_job_in_place_is_what_it_is_elsewhere(&lab);
    a_job_in_place_outlasts_a_drain_and_runs_again_only_if_requeued(&lab);
    an_account_reaches_only_what_it_has_submitted(&lab);
    results_reach_a_desk_that_was_off_while_its_job_moved(&lab);

    lab.start_campus();
    a_machine_stays_while_its_lab_needs_it(&lab);
    let guide = guide("join-a-campus");
    let (joining, leaving) = guide.split_once("## 4. Leave").unwrap();
    let last_job = |lab: &Lab| lab.sbatch("frank@ws2", "--wait", "true");
    let before = last_job(&lab);
    lab.follow(joining);
    lab.operator = "root@head";
    let on_campus = last_job(&lab);
    a_lab_keeps_its_people_its_priority_and_its_say(&lab);
    lab.follow(leaving);
    lab.operator = "root@ws1";
    assert!(before < on_campus && on_campus < last_job(&lab), "a job would overwrite another's output");

    a_controller_cannot_choose_files_or_enter_a_job(&lab);
    a_sign_in_ends(&lab);
}

fn a_machine_stays_while_its_lab_needs_it(lab: &Lab) {
    let invite = |options: &str| lab.sh("root@head", &format!("gpun invite {options} | tail -n 1")).trim().to_owned();
    let (plain, join) = (invite("--apart"), invite("--lab vision --coordinator prof"));
    for who in ["root@ws1", "root@ws2"] {
        lab.refuses(who, &plain, "--coordinator");
    }
    lab.refuses("root@ws1", &join, "first run this command on ws2, ws3");
    for other in [join.replace("lab:vision", "lab:physics"), plain.replace("apart@", "lab:vision@")] {
        lab.refuses("root@ws2", &other, "invitation");
    }
    let job = lab.sbatch("frank@ws2", "-H", "true");
    lab.refuses("root@ws2", &join, &format!("on their way: job {job}."));
    lab.sh("frank@ws2", &format!("scancel {job}"));
    let job = lab.sbatch("frank@ws2", &format!("--wait {SEALED}"), "echo kept > ~/outside");
    lab.refuses("root@ws2", &join, "jobs of frank have files that did not come home");
    lab.sh("frank@ws2", &format!("gpun workspace usage | grep 'User frank holds'; gpun workspace discard {job}"));
    lab.sh("root@head", &join.replace("join", "invite --revoke"));
    lab.refuses("root@ws2", &join, "invitation");
}

fn a_lab_keeps_its_people_its_priority_and_its_say(lab: &Lab) {
    let listed = lab.sh("root@head", "sacctmgr -nP show assoc account=vision format=user | sort | xargs");
    assert_eq!(listed, "anna@vision ben@vision fmiller frank@vision gita@vision prof\n");
    lab.sh("frank@head", "mkdir p; cd p");
    lab.sh("gita@ws3", "mkdir p; cd p");
    lab.refuses("frank@head", &format!("sbatch -A vision {SEALED} --wrap true"), "Invalid account");

    let waiting = lab.sbatch("gita@ws3", &format!("-x ws[1-3] {SEALED}"), "true");
    lab.wait("gita@ws3", &format!("gpun why {waiting} | grep -q 'may use only the machines of vision'"));
    lab.refuses("frank@head", &format!("scontrol hold {waiting}"), "Invalid user id");
    lab.refuses("prof@head", &format!("scontrol update job={waiting} stdout=/tmp/x"), "Invalid user id");
    lab.sh("prof@head", &format!("scontrol hold {waiting}; scontrol update job={waiting} nice=5; scancel {waiting}"));
    lab.wait_state(waiting, "CANCELLED");

    let guest = lab.sbatch("frank@head", &format!("-w ws3 --gres=gpu:1 {SEALED}"), "sleep 600");
    lab.wait_state(guest, "RUNNING");
    lab.refuses("prof@head", &format!("scontrol hold {guest}"), "Invalid user id");
    lab.sbatch("gita@ws3", "--wait --gres=gpu:1", "true");
    lab.sh("frank@head", &format!("scancel {guest}"));
}

fn a_job_in_place_is_what_it_is_elsewhere(lab: &Lab) {
    // The controller's own machine takes all variables from the controller.
    let options = "-W -a 3 -J 'a b' -c 1 -t 5 --gres=gpu:1 -o %u-%x-%2a.out";
    let [on_controller, at_desk] = ["ben@ws1", "ben@ws3"].map(|who| {
        lab.sbatch(
            who,
            options,
            "env | cut -d= -f1 | sort; srun printenv USER HOME SLURM_JOB_NAME; echo $SLURM_JOB_NAME",
        );
        let of_srun =
            lab.sh(who, "srun --mem=100M env | cut -d= -f1 | sort; salloc -Q --mem=100M env | cut -d= -f1 | sort");
        lab.sh(who, "cat 'ben-a b-03.out'") + &of_srun
    });
    assert_eq!(at_desk, on_controller);

    let printed = lab.sh(
        "ubuntu@ws3",
        "gpun session start --mem=100M; gpun ssh $(squeue -h --me -o %i) id -un
         squeue -h --me -o %u; squeue -h -u $USER -o %u; sacct -nXP -o user; scancel -u $USER
         until [ -z \"$(squeue -h --me)\" ]; do sleep 0.1; done",
    );
    assert!(printed.ends_with("ubuntu\nanna\nanna\nanna\n"), "{printed}");
    lab.refuses("frank@ws2", "sbatch -w ws3 --wrap true", "uses your account and files on ws2");
}

fn a_job_in_place_outlasts_a_drain_and_runs_again_only_if_requeued(lab: &Lab) {
    let job = lab.sbatch("gita@ws3", "-o count", &format!("echo >> starts; {COUNT}"));
    lab.wait("gita@ws3", "grep -sqx 3 count");
    lab.refuses("root@ws3", "gpun leave", &format!("on their way: job {job}."));
    assert!(lab.sh("root@ws3", "gpun drain --now").contains("continues here"));
    lab.wait_state(job, "PENDING");
    lab.wait("gita@ws3", &format!("gpun why {job} | grep -q 'add --workspace=sync'"));
    lab.sh("root@ws3", "gpun resume");
    lab.wait_state(job, "RUNNING");
    lab.sh("gita@ws3", "touch stop");
    lab.wait_state(job, "COMPLETED");
    assert_counted(&lab.sh("gita@ws3", "cat count"));
    assert_eq!(lab.sh("gita@ws3", "wc -l < starts"), "1\n");

    // A checkpoint that the node's index lacks is not restored.
    let lost = lab.sbatch("gita@ws3", "", "echo >> lost; sleep 600");
    lab.wait("gita@ws3", "[ -s lost ]");
    lab.sh("root@ws3", &format!("gpun drain --now; rm /var/lib/gpunion/nodes/ws3/stored/{lost}; gpun resume"));
    lab.wait("gita@ws3", "[ $(wc -l < lost) = 2 ]");

    lab.sh("gita@ws3", &format!("scancel {lost}; rm count; scontrol requeue {job}"));
    lab.wait("gita@ws3", "grep -sqx 'last 0' count");
    lab.wait_state(job, "COMPLETED");
    lab.sh("root@ws1", &format!("scontrol requeue {job}"));
    lab.wait_state(job, "FAILED");
    assert!(lab.sh("gita@ws3", &format!("gpun why {job}")).contains("already run to its end"));
}

fn an_account_reaches_only_what_it_has_submitted(lab: &Lab) {
    let of_gita = lab.sbatch("gita@ws3", "-H", "true");
    lab.sh("ben@ws1", "mkdir p; cd p; echo secret > file");
    let of_ben = lab.sbatch("ben@ws1", &format!("-H {SEALED}"), "true");
    for (who, job) in [("frank@ws2", of_gita), ("ben@ws3", of_ben)] {
        for command in ["scancel", "scontrol release", "scontrol write batch_script"] {
            lab.refuses(who, &format!("{command} {job}"), "only the jobs that it has submitted");
        }
    }
    lab.refuses("ben@ws3", &format!("gpun workspace pull {of_ben}"), "not submitted from this account");
    lab.refuses("gita@ws3", "gpun signin --as other", &format!("has submitted job {of_gita} as gita"));
    assert!(lab.sh("ubuntu@ws2", "squeue").contains("gpun signin"));
    lab.refuses("ubuntu@ws2", "sbatch --wrap true", "run `gpun signin`");
    lab.refuses("ubuntu@ws2", "gpun signin --as gita", "already has a user gita");
    lab.sh("root@ws1", &format!("scancel {of_gita} {of_ben}"));
}

fn results_reach_a_desk_that_was_off_while_its_job_moved(lab: &Lab) {
    lab.sh("root@ws1", "gpun drain");
    let script = "echo begun; until [ -e /tmp/stop ]; do sleep 0.1; done; echo done > moved";
    let job = lab.sbatch(
        "frank@ws2",
        &format!("-x ws2 -o moved.out {SEALED}"),
        &format!("trap \"touch /tmp/stop\" USR1; {script}"),
    );
    lab.wait("frank@ws2", "grep -sq begun moved.out");
    lab.sh("root@ws2", "gpun down");
    lab.sh("root@ws1", "gpun resume");
    lab.sh("root@ws3", "gpun drain --now");
    lab.wait_state(job, "RUNNING ws1");
    lab.wait("root@ws1", &format!("scancel -b -s USR1 {job}; ! squeue -h -j {job} -t running | grep -q ."));
    // Results that wait for their desk do not keep the cluster from stopping.
    lab.sh("root@ws1", "gpun down; gpun up");
    lab.sh("root@ws2", "gpun up");
    lab.sh("root@ws3", "gpun resume");
    lab.wait("frank@ws2", "grep -sqx done moved");
    assert_eq!(lab.sh("frank@ws2", "grep -c begun moved.out; stat -c %U moved"), "1\nfrank\n");
}

/// The controller's root stands in for a controller that lies. `gpund/src/desk/launch.rs` has the other lies.
fn a_controller_cannot_choose_files_or_enter_a_job(lab: &Lab) {
    lab.sh("frank@ws2", "mkdir ~/private; echo mine > ~/private/file");
    for (options, change) in [
        ("", "stdout=/home/frank/private/file"),
        ("", "workdir=/home/frank/private"),
        (SEALED, "stdout=/home/frank/private/file"),
    ] {
        let job = lab.sbatch("frank@ws2", &format!("-H {options}"), "echo theirs | tee file");
        lab.refuses("frank@ws2", &format!("scontrol update job={job} {change}"), "submit it again");
        lab.sh("root@ws1", &format!("scontrol update job={job} {change}; scontrol release {job}"));
        // A delivery is tried for a minute before its failure is reported.
        let why = format!("gpun why {job} | grep -Eq 'not the one that it was submitted with|has not named'");
        lab.sh("frank@ws2", &format!("until {why}; do sleep 1; done"));
        assert_eq!(lab.sh("frank@ws2", "cat ~/private/*"), "mine\n");
    }
    let job = lab.sbatch("frank@ws2", "", "sleep 600");
    lab.wait_state(job, "RUNNING");
    for line in [format!("srun --overlap --jobid={job} true"), format!("gpun ssh {job} true")] {
        lab.refuses("root@ws1", &line, "only its own account");
    }
    lab.sh("frank@ws2", &format!("scancel {job}"));
}

fn a_sign_in_ends(lab: &Lab) {
    lab.sh("gita@ws3", "gpun signout");
    lab.sh("root@ws1", "gpun people revoke anna; gpun bar ben");
    lab.refuses("ben@ws3", "gpun signin --as ben2", "has barred you");
    lab.sh("root@ws1", "gpun bar --lift ben");
    for who in ["gita@ws3", "ubuntu@ws3", "ben@ws3"] {
        lab.refuses(who, "sbatch --wrap true", "has not signed in");
    }
    lab.sh("gita@ws3", "gpun signin --as gita");
    lab.refuses("ubuntu@ws3", "gpun signin --as anna", "already has a user anna");
    let code = lab.sh("ubuntu@ws3", "gpun signin | grep -o 'ws3-.*'");
    lab.sh("root@ws1", &format!("gpun signin --as anna {code}"));

    // A later account of that name on the controller's machine is somebody else.
    lab.sh("root@ws1", "echo gita:x:1020:1020::/home:/bin/sh >> /etc/passwd");
    lab.refuses("gita@ws1", "trap - EXIT; squeue", "gpun people rename gita");
    let of_frank = lab.sbatch("frank@ws2", "-H", "true");
    lab.sh("root@ws1", "gpun people rename gita gita2; gpun machines remove ws2");
    lab.wait_state(of_frank, "CANCELLED");
    lab.sh("gita@ws1", "trap - EXIT; squeue");
    let listed = lab.sh("root@ws1", "gpun signin --list");
    assert_eq!(listed, "The account ubuntu on ws3 acts as anna.\nThe account gita on ws3 acts as gita2.\n");
}
