//! Tests that a sealed job's training moves between machines that share no files, through the depot.

use std::fs;

use gpun_e2e::{Campus, LinkDirection, User, small_image};

use super::{ALICE, LAST_SAVED_AT, SAVED_AT, TOML, TrainingJob, number_after};

#[test]
fn a_sealed_training_resumes_after_a_drain_and_from_the_depot_if_its_machine_stays_off() {
    let campus = Campus::empty();
    let [home, first, second, _] = &campus.0;
    home.begin(&format!("{TOML}node_down_s = 10\n[depot]\nuser_gib = 0.02\n"));
    for lab in [first, second] {
        lab.join(home, "--apart");
    }
    first.sh(User::Root, "echo 'caps = { disk = \"200M\" }' | gpun policy edit -");
    for later in [second, home] {
        later.gpun("drain");
    }
    home.sh(ALICE, "mkdir p; echo '.gpun-*' > p/.gpunignore");
    let folder = home.work().join("p");
    fs::write(folder.join("fit.sh"), include_str!("fit.sh")).unwrap();
    let options =
        format!("--workspace=sync --container-image={} --checkpoint=training,signal,every=2s", small_image(home));
    // A save takes 45 % of the quota.
    let script = "echo run ${SLURM_RESTART_COUNT:-0}; RANDOM_BYTES=9700000 sh fit.sh sealed; echo after >> sealed.log";
    let submitted = home.sh(ALICE, &format!("cd p; sbatch --parsable {options} -o sealed.out --wrap '{script}'"));
    let job = TrainingJob { cluster: home, id: submitted.trim().parse().unwrap(), folder, name: "sealed" };
    job.wait_for_why(LAST_SAVED_AT);
    assert_eq!(job.node(), first.name);
    // The save that exists is part of the room for saves, which is nine tenths of what else the cap leaves.
    let room_file = first.dir().join(format!("nodes/m2/jobs/{}.1/run/training/state-room", job.id));
    let room_mib = || Some(fs::read_to_string(&room_file).ok()?.trim().parse::<u64>().ok()? >> 20);
    job.wait("its room is measured", || room_mib().filter(|mib| (175..=180).contains(mib)));

    let mut last_saved = 0;
    for _ in 0..10 {
        last_saved =
            job.wait("a periodic save", || number_after(&job.why(), LAST_SAVED_AT).filter(|step| *step > last_saved));
    }

    // A job that returns finds in the cache what it has sent when it left. A periodic save may have sent that before.
    let mut downloads = Vec::new();
    let mut drained_steps = vec![0];
    for has_outage in [true, false] {
        if has_outage {
            // The depot is away at the drain, and the machine then loses power with the only copy of the save.
            home.gpun("down --keep-jobs");
            first.gpun("drain --now");
            let flushed = first.dir().join(format!("nodes/m2/outbox/{}.1/synced", job.id));
            first.wait("the save is flushed", || flushed.exists().then_some(()));
            first.power_off();
            assert!(first.try_gpun("status").out.contains("has the only copy of work of job"));
            std::thread::scope(|scope| {
                // This command waits for the controller.
                scope.spawn(|| first.try_gpun("up"));
                let waits = || first.try_gpun("status").out.contains("waits on this machine for the depot");
                first.wait("the save waits", || waits().then_some(()));
                home.gpun("up");
            });
        } else {
            first.gpun("drain --now");
        }
        job.wait("it has left", || home.sh(ALICE, "squeue -h -o %T").contains("PENDING").then_some(()));
        let step = number_after(&job.why(), SAVED_AT).unwrap();
        let before = first.link_bytes(LinkDirection::Received);
        first.gpun("resume");
        job.wait_for_why(&format!("Its training resumed at step {step}."));
        downloads.push(first.link_bytes(LinkDirection::Received) - before);
        drained_steps.push(step);
        job.wait("a periodic save", || number_after(&job.why(), LAST_SAVED_AT).filter(|saved| *saved > step));
    }
    assert!(downloads.iter().any(|bytes| *bytes < 1 << 20), "{downloads:?}");

    // The owner switches the machine off as soon as the drain has returned.
    second.gpun("resume");
    first.gpun("drain --now");
    first.power_off();
    let drained_at = job.wait("it resumes on the second machine", || {
        number_after(&job.why(), "Its training resumed at step ").filter(|step| Some(step) > drained_steps.last())
    });
    assert_eq!(number_after(&job.why(), SAVED_AT), Some(drained_at));
    drained_steps.push(drained_at);
    assert_eq!(job.node(), second.name);
    job.wait("a periodic save", || number_after(&job.why(), LAST_SAVED_AT).filter(|step| *step > drained_at));

    // Saves that exceed the quota are not claimed, and do not cost the one before.
    home.sh(ALICE, &format!("cd p; : > sealed.large; gpun workspace push {}", job.id));
    let why = job.wait_for_why("the depot has no room");
    let reported = number_after(&why, LAST_SAVED_AT).expect(&why);
    second.power_off();
    home.gpun("resume");
    job.wait("it resumes at home", || {
        number_after(&job.why(), "Its training resumed at step ").filter(|step| *step > drained_at)
    });

    // This push ends the job, perhaps before its node has confirmed it. The job's completion shows that it arrived.
    home.sh(ALICE, &format!("cd p; : > sealed.stop; gpun workspace push {} || true", job.id));
    job.assert_completes();
    let starts = job.starts();
    assert!(
        starts.len() == 5 && starts[..4] == drained_steps && starts[4] >= reported,
        "{starts:?} {drained_steps:?} {reported}"
    );
    let until_loss = job.logged("step ").into_iter().take(reported as usize);
    assert!(until_loss.eq(1..=reported), "{}", job.read("log"));
    assert!(!job.folder.join(".gpun-training").exists());
    // The job's last lines name the save that had no room, and offer no other as a result.
    let out = job.read("out");
    assert!(out.lines().all(|line| !line.contains(".gpun-training") || line.contains("could not send")), "{out}");
    // Each run has appended to the output of the one before.
    assert!(out.contains("run 0\n") && out.lines().filter(|line| line.starts_with("run ")).count() > 1, "{out}");
}

#[test]
fn the_machine_is_free_before_a_sealed_save_is_sent_and_frozen_weights_are_sent_once() {
    const FROZEN_BYTES: u64 = 8 << 20;
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    home.begin(TOML);
    lab.join(home, "--apart");
    home.gpun("drain");
    home.sh(ALICE, "mkdir p");
    let sent_bytes = || lab.link_bytes(LinkDirection::Sent);
    let options = ["--workspace=sync", &format!("--container-image={}", small_image(home)), super::TRAINING_ONLY];
    let freeze = format!("mkdir -p $f; [ -e $f/weights ] || head -c {FROZEN_BYTES} /dev/urandom > $f/weights");
    let line = format!("f=$GPUN_TRAINING_STATE/frozen; {freeze}; sh fit.sh lora");
    let job = TrainingJob::submit(home, &home.work().join("p"), "lora", &options, &line);
    job.wait_for_why("is asked to save");
    job.save();
    let with_weights = sent_bytes();
    assert!(with_weights > FROZEN_BYTES);

    lab.machine.cut();
    let printed = lab.gpun("drain --now");
    assert!(printed.contains("is yours") && printed.contains("is still being sent"), "{printed}");
    lab.machine.mend();
    lab.gpun("resume");
    job.wait_for_why("Its training resumed at step ");
    job.save();
    assert!(sent_bytes() - with_weights < FROZEN_BYTES, "{with_weights} {}", sent_bytes());

    home.sh(ALICE, &format!("cd p; : > lora.stop; gpun workspace push {} || true", job.id));
    job.assert_completes();
    job.assert_no_step_lost_or_repeated();
}

#[test]
fn a_sealed_training_loses_no_step_under_a_quota_that_cannot_hold_its_memory_too() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    home.begin(&format!("{TOML}[depot]\nuser_gib = 0.05\n"));
    lab.join(home, "--apart");
    home.gpun("drain");
    home.sh(ALICE, "mkdir p");
    let options = ["--workspace=sync", &format!("--container-image={}", small_image(home)), "--checkpoint=best"];
    // A checkpoint of memory includes /tmp, and has 25 of the quota's 51 MiB.
    let line = "s=$GPUN_TRAINING_STATE; mkdir -p $s; head -c 26214400 /dev/urandom > /tmp/memory; \
                head -c 15728640 /dev/urandom > $s/weights; SAVE_BYTES=15728640 sh fit.sh tight";
    let job = TrainingJob::submit(home, &home.work().join("p"), "tight", &options, line);
    job.wait_for_why("is asked to save");
    for _ in 0..2 {
        let printed = lab.gpun("drain --now");
        job.wait("it has left", || home.sh(ALICE, "squeue -h -o %T").contains("PENDING").then_some(()));
        let step = number_after(&job.why(), SAVED_AT).expect(&printed);
        lab.gpun("resume");
        job.wait_for_why(&format!("Its training resumed at step {step}"));
    }
    home.sh(ALICE, &format!("cd p; : > tight.stop; gpun workspace push {} || true", job.id));
    job.assert_completes();
    assert_eq!(job.starts().len(), 3);
    job.assert_no_step_lost_or_repeated();
}
