//! Tests which letters a job gets, and the run times in them.

use crate::build::*;
use gpun_core::{
    Command, JobId,
    checkpoint::{Checkpoint, CheckpointOptions},
    command::{Act, ENTRY_VERSION, EndKind, JobEvent, PartEndReport},
    mail::{MailEvent, MailOptions},
    node::Inventory,
    notice::IdleGpuReport,
    partition::Partition,
    settings::Settings,
    spec::JobSpec,
    training::{LeaveAnswer, PartTraining, TrainingSave},
    version,
};

fn asking() -> JobSpec {
    let on = vec![MailEvent::Begin, MailEvent::End, MailEvent::Requeue];
    JobSpec { mail: Some(MailOptions { on, ..MailOptions::default() }), ..tasks(1) }
}

fn refusing() -> JobSpec {
    JobSpec { mail: Some(MailOptions { is_off: true, ..MailOptions::default() }), ..tasks(1) }
}

fn world_with_mail() -> World {
    let mut world = World::new();
    world.configure(Settings { mail: true, launch_faults_max: 2, ..settings() }, vec![Partition::all_nodes("batch")]);
    world.register("n1", Inventory { saves_trainings: true, ..cpus(4) });
    world
}

/// Returns the report that `word` names. Each save holds 100 s of its run.
fn report_named(world: &World, attempt: u32, word: &str) -> JobEvent {
    let now = world.now;
    let saved = Checkpoint { manifest: digest(attempt as u8), at: now, ran_s: 100, ..small_checkpoint() };
    match word {
        "save" => JobEvent::Saved(saved),
        "drain" => released_with(now, saved),
        "drain-training" => {
            let saved = Some(TrainingSave { step: attempt.into(), fits: 1, ran_s: 100, bytes: 1, took_ms: 1 });
            let part = PartTraining { live_fits: 1, saved, leave: Some(LeaveAnswer::Saved), ..PartTraining::default() };
            JobEvent::Ended(PartEndReport {
                training: Some(Box::new(part)),
                ..ended(now, EndKind::Released, BY_SIGKILL)
            })
        }
        "kill" => JobEvent::Ended(ended(now, EndKind::Released, BY_SIGKILL)),
        "lose" => JobEvent::Ended(ended(now, EndKind::Lost, BY_SIGKILL)),
        "unrestored" => JobEvent::Ended(ended(now, EndKind::RestoreFailed, BY_SIGKILL)),
        "exit" => JobEvent::Ended(ended(now, EndKind::Exited, EXIT_OK)),
        "doze" => JobEvent::Idle,
        "idle" => JobEvent::GpusIdle(Some(IdleGpuReport { idle_s: u32::MAX, ends_in_s: None })),
        "doomed" => JobEvent::GpusIdle(Some(IdleGpuReport { idle_s: 50, ends_in_s: Some(50) })),
        "busy" => JobEvent::GpusIdle(None),
        other => panic!("unknown event {other}"),
    }
}

fn apply_event(world: &mut World, job: JobId, word: &str) {
    let attempt = world.job(job).attempt.0;
    let (who, act) = match word {
        "hold" => (OPERATOR, Act::Hold { jobs: one(job), as_user: false }),
        "uhold" => (OPERATOR, Act::Hold { jobs: one(job), as_user: true }),
        "own-hold" => (ALICE, Act::Hold { jobs: one(job), as_user: false }),
        "own-requeuehold" => (ALICE, Act::Requeue { jobs: one(job), hold: true }),
        "release" => (OPERATOR, Act::Release(one(job))),
        "cancel" => return world.cancel(job),
        "place" => return world.place(job, &["n1"]),
        "run" => {
            world.place(job, &["n1"]);
            world.launch("n1", job, attempt + 1);
            world.advance(100);
            return;
        }
        _ => {
            world.report("n1", job, attempt, report_named(world, attempt, word));
            return;
        }
    };
    world.act(&who, act).unwrap();
}

/// Removes a job's letters, and returns the event and the seconds of each.
fn take_letters(world: &mut World, job: JobId) -> Vec<String> {
    let mut texts = Vec::new();
    for letter in &world.job(job).post.letters {
        texts.push(match letter.notice {
            Some(notice) => format!("{notice:?} {}", letter.seconds),
            None => format!("{:?} {}", letter.occasion, letter.seconds),
        });
    }
    world.apply_ok(Command::TakeLetters { job, through: u32::MAX });
    texts
}

#[test]
fn letters_say_what_happened_to_the_whole_job() {
    let session = |spec| JobSpec { session: true, ..spec };
    let options = CheckpointOptions { training: true, ..CheckpointOptions::default() };
    let training = JobSpec { checkpoint: Some(options), ..asking() };
    let rows = [
        (asking(), "run drain run drain run exit", "Begin 0, Moved 100, Moved 200, End 300"),
        (training, "run drain-training run drain-training run exit", "Begin 0, Moved 100, Moved 200, End 300"),
        (asking(), "run drain cancel", "Begin 0, Moved 100, End 100"),
        (asking(), "run save lose run exit", "Begin 0, RolledBack 100, End 200"),
        (asking(), "run kill run exit", "Begin 0, Requeue 100, Begin 0, End 100"),
        (asking(), "run drain place unrestored run exit", "Begin 0, Moved 100, End 200"),
        (asking(), "run drain place unrestored place unrestored run", "Begin 0, Moved 100, Requeue 100, Begin 0"),
        (session(asking()), "run doze drain release run exit", "Begin 0, Asleep 100, End 200"),
        (session(tasks(1)), "run doze drain hold", "Asleep 100, Held 100"),
        (session(refusing()), "run idle doze drain hold", ""),
        (tasks(1), "run drain run kill run exit", ""),
        (tasks(1), "hold hold release uhold", "Held 0, Held 0"),
        (tasks(1), "run lose run lose", "Held 0"),
        (tasks(1), "run hold drain", "Held 100"),
        (tasks(1), "run hold exit", ""),
        (tasks(1), "own-hold release run own-hold kill release run own-requeuehold kill", ""),
        (tasks(1), "run idle idle doomed doomed idle busy idle", "IdleGpus 100, IdleGpusEnd 100, IdleGpus 100"),
    ];
    for (spec, events, wanted) in rows {
        let mut world = world_with_mail();
        let job = world.submit(spec);
        let mut letters = Vec::new();
        for word in events.split(' ') {
            apply_event(&mut world, job, word);
            letters.extend(take_letters(&mut world, job));
        }
        assert_eq!(letters.join(", "), wanted, "{events}");
    }
}

#[test]
fn a_node_that_repeats_itself_leaves_room_for_the_last_letter() {
    let mut world = world_with_mail();
    let job = world.submit(asking());
    for word in format!("run {}exit", "idle busy ".repeat(20)).split(' ') {
        apply_event(&mut world, job, word);
    }
    assert_eq!(take_letters(&mut world, job), ["Begin 0", "IdleGpus 100", "End 100"]);
}

#[test]
fn entries_of_earlier_versions_know_no_notices() {
    for (version, letter) in [(version::BROWSER, "Requeue 100"), (ENTRY_VERSION, "Moved 100")] {
        let mut world = world_with_mail();
        let job = world.submit(asking());
        apply_event(&mut world, job, "run");
        world.report_as_of(version, "n1", job, report_named(&world, 1, "drain"));
        assert_eq!(take_letters(&mut world, job), ["Begin 0", letter]);
    }
}
