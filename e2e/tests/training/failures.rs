//! Tests that the owner gets the machine, and that no report claims a save, when a training is not saved.

use super::{ALICE, LAST_SAVED_AT, TRAINING_ONLY, TrainingJob, drain, number_after, start_cluster};

/// A script whose reports are all invalid, until the file `hostile.honest` exists. Each would name step 777 or hold up
/// a drain if the node believed it.
const HOSTILE: &str = r#"
cd "$GPUN_TRAINING_DOOR/reports"
work=$OLDPWD
report() { echo "{\"protocol\":1,\"pid\":$1,\"fit\":\"f\",\"state\":\"training\"$2}"; }
report $$ ',"saved_step":777,"resumed_step":777' > "$work/valid"
ln -s "$work/valid" link.json
mkfifo pipe.json
mkdir folder.json
{ cat "$work/valid"; printf '%5000s' ''; } > long.tmp && mv long.tmp long.json
truncate -s 1G huge.json
head -c 30 "$work/valid" > torn.json
report 4000000 '' > dead.json
echo '1 leave' 2> /dev/null > ../request && echo 'it has written a request' >> "$work/hostile.log"
echo 'begins at 0' >> "$work/hostile.log"
until [ -e "$work/hostile.honest" ]; do sleep 0.1; done
cp "$work/valid" honest.tmp && mv honest.tmp honest.json
cd "$work"
until [ -e hostile.stop ]; do sleep 0.1; done
"#;

/// Checks that a text names no step after `saved`.
#[track_caller]
fn assert_claims_at_most(text: &str, saved: u64) {
    for (position, _) in text.match_indices("step ") {
        assert!(number_after(&text[position..], "step ").is_none_or(|step| step <= saved), "{saved}: {text}");
    }
}

#[test]
fn a_training_that_is_not_saved_at_a_drain_resumes_from_its_last_commit() {
    let cluster = start_cluster(2);
    let job = TrainingJob::start(&cluster, "unsaved", &[TRAINING_ONLY]);
    let saved = job.save();

    // A failed save ends neither the training nor the drain.
    job.create("fail");
    job.wait_for_steps();
    let refused = cluster.run(ALICE, "gpun", &["checkpoint", "--wait", &job.id.to_string()]);
    assert!(refused.code == 1 && refused.err.contains("the disk is full"), "{refused:?}");
    job.wait_for_steps();
    assert_claims_at_most(&job.wait_for_why("the disk is full"), saved);
    let printed = drain(&cluster, &job.node(), "--now --grace 1h");
    assert_claims_at_most(&printed, saved);
    assert_eq!(job.wait_for_restart(1), saved);
    job.remove("fail");

    // A step outlasts the grace.
    job.create("hang");
    job.wait("it hangs", || job.read("log").contains("hangs").then_some(()));
    let printed = drain(&cluster, &job.node(), "--now --grace 7s");
    job.remove("hang");
    assert_claims_at_most(&printed, saved);
    assert_eq!(job.wait_for_restart(2), saved);
    assert_claims_at_most(&job.why(), saved);
    job.finish();

    // A kill allows no save, so a periodic one counts.
    let job = TrainingJob::start(&cluster, "killed", &["--checkpoint=training,signal,every=1s"]);
    let reported = job.wait("a periodic save", || number_after(&job.why(), LAST_SAVED_AT).filter(|step| *step > 0));
    let printed = drain(&cluster, &job.node(), "--kill");
    let resumed = job.wait_for_restart(1);
    assert!(resumed >= reported, "{resumed} {reported}");
    assert_claims_at_most(&printed, resumed);
    job.finish();
    cluster.wait_clean();
}

#[test]
fn invalid_reports_claim_nothing_and_a_drain_waits_for_no_fit() {
    let cluster = start_cluster(2);
    let job = TrainingJob::submit(&cluster, cluster.work(), "hostile", &[TRAINING_ONLY], HOSTILE);
    job.wait("it has written its reports", || job.starts().pop());
    job.wait_for_why("No training has reported so far");
    let refused = cluster.run(ALICE, "gpun", &["checkpoint", "--wait", &job.id.to_string()]);
    assert!(refused.code == 1 && refused.err.contains("no training is running in it"), "{refused:?}");
    assert_claims_at_most(&job.why(), 0);

    let printed = drain(&cluster, &job.node(), "--now --grace 1h");
    assert!(!printed.contains("training was saved"), "{printed}");
    job.wait("it starts again", || job.starts().get(1).copied());

    // The same report counts in a plain file.
    job.create("honest");
    job.wait_for_why("Its training resumed at step 777.");
    job.finish();
    assert!(!job.read("log").contains("request"), "{}", job.read("log"));
    cluster.wait_clean();
}
