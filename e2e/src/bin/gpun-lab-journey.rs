//! Takes a lab from installed packages to a campus and back, and prints what that has cost its people.
//!
//! `cargo xtask survive "three commands"` runs this program in `e2e/sandbox`. It is not among the tests, because it
//! waits for a campus to give a desk up.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)] // Panicking is how a test fails.

use gpun_e2e::{
    COUNT, assert_counted,
    lab::{Lab, SEALED, guide},
};

const STUDENTS: [&str; 5] = ["frank@ws2", "gita@ws3", "ben@ws1", "ben@ws3", "ubuntu@ws3"];

fn main() {
    let mut lab = Lab::installed();
    let first = guide("share-your-lab");
    lab.follow(&first);
    each_student_gets_results(&lab, "own");
    a_drain_moves_a_job(&lab);

    lab.start_campus();
    let second = guide("join-a-campus");
    let (joining, leaving) = second.split_once("## 4. Leave").unwrap();
    lab.follow(joining);
    lab.operator = "root@head";
    each_student_gets_results(&lab, "campus");
    a_job_in_place_outlasts_the_campus(&lab);
    a_machine_leaves_alone_and_comes_back(&lab);
    lab.follow(leaving);
    each_student_gets_results(&lab, "again");

    let count = |text: &str, start: &str| text.lines().filter(|line| line.starts_with(start)).count();
    let root_commands: usize = ["ws1# ", "ws2# ", "ws3# "].iter().map(|prompt| count(&first, prompt)).sum();
    println!("\n| who | commands before the first job |\n| --- | --- |\n| root | {root_commands} |");
    assert_eq!(root_commands, 3);
    for student in STUDENTS {
        let commands = count(&first, &format!("{student}$ gpun "));
        println!("| {student} | {commands} |");
        assert!(commands <= 1);
    }
}

/// Each runs a job in place, and a sealed one that reads a data folder. Both need a GPU.
fn each_student_gets_results(lab: &Lab, round: &str) {
    for student in STUDENTS {
        lab.sh(student, &format!("mkdir -p ~/thesis ~/data; cd ~/thesis; echo {student} {round} > ~/data/file"));
        for (result, options) in [("in-place", String::new()), ("sealed", format!("{SEALED} --data=$HOME/data"))] {
            lab.sbatch(student, &format!("--wait --gres=gpu:1 {options}"), &format!("cat ../data/file > {result}"));
            let printed = lab.sh(student, &format!("test -O {result}; cat {result}"));
            assert_eq!(printed, format!("{student} {round}\n"));
        }
    }
}

fn a_drain_moves_a_job(lab: &Lab) {
    let job = lab.sbatch("gita@ws3", &format!("-o count {SEALED}"), &format!("trap \": > stop\" USR1; {COUNT}"));
    lab.wait_state(job, "RUNNING ws3");
    lab.wait("gita@ws3", "grep -sqx 3 count");
    lab.sh("root@ws3", "gpun drain --now");
    lab.wait_state(job, "RUNNING ws[12]");
    lab.wait("gita@ws3", &format!("scancel -b -s USR1 {job}; ! squeue -h -j {job} | grep -q ."));
    assert_counted(&lab.sh("gita@ws3", "grep -v : count"));
    lab.sh("root@ws3", "gpun resume");
}

fn a_job_in_place_outlasts_the_campus(lab: &Lab) {
    let file = "/var/lib/gpunion/gpunion.toml";
    lab.sh("root@head", &format!("sed -i '/^.cluster.$/a node_down_s = 20' {file}; gpun reload"));
    let job = lab.sbatch("gita@ws3", "-o cut-off", &format!("rm -f stop; {COUNT}"));
    lab.wait("gita@ws3", "grep -sqx 3 cut-off");
    let desk = &lab.machines.machines["ws3"];
    desk.cut();
    lab.wait("root@head", "sinfo -h -n ws3 -o %T | grep -q down");
    lab.sh(
        "gita@ws3",
        "lines=$(wc -l < cut-off); until [ $(wc -l < cut-off) -gt $((lines + 20)) ]; do sleep 0.1; done",
    );
    lab.sh("gita@ws3", ": > stop; until grep -q last cut-off; do sleep 0.1; done");
    lab.wait_state(job, "RUNNING");
    desk.mend();
    lab.wait_state(job, "COMPLETED");
    assert_counted(&lab.sh("gita@ws3", "cat cut-off"));
}

fn a_machine_leaves_alone_and_comes_back(lab: &Lab) {
    lab.sh("root@ws3", "gpun leave");
    lab.sh("root@ws3", &lab.sh("root@head", "gpun invite --lab vision --coordinator prof | tail -n 1"));
    let job = lab.sbatch("ubuntu@ws3", "--wait --gres=gpu:1", "true");
    assert_eq!(lab.sh("root@head", &format!("sacct -nXP -j {job} -o user")), "anna@vision\n");
}
