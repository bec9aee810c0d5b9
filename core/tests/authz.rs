//! Tests permissions: who may do which act to whose job, and what users may change in their own jobs.

use crate::build::*;
use gpun_core::{
    Command, Digest, JobId, Outcome, Refusal, TimeLimit,
    authz::{Call, Caller, Denial, Grant, Subject, authorize, authorize_act},
    command::{Act, Identity, JobChange, NodeChange},
    depot::{PinnedImage, Workspace},
    job::Hold,
    machine::Role,
    node::Inventory,
    partition::Partition,
    spec::JobSpec,
};

/// Each act on a fresh job of Alice's in a state that allows it.
fn acts() -> Vec<(&'static str, Act, bool)> {
    let job = gpun_core::JobId(1);
    vec![
        ("cancel", Act::Cancel(one(job)), false),
        ("signal", signal(job), true),
        ("hold", Act::Hold { jobs: one(job), as_user: false }, false),
        ("uhold", Act::Hold { jobs: one(job), as_user: true }, false),
        ("release", Act::Release(one(job)), false),
        ("requeue", Act::Requeue { jobs: one(job), hold: false }, true),
        ("update", update(job, JobChange { comment: Some("x".into()), ..JobChange::default() }), false),
    ]
}

#[test]
fn jobs_are_for_their_owner_and_for_operators() {
    for (name, act, running) in acts() {
        for (who, allowed) in [(ALICE, true), (BOB, false), (OPERATOR, true), (ROOT, true)] {
            let mut world = World::new();
            let job = world.submit(tasks(1));
            if running {
                world.place(job, &["n1"]);
            }
            let want = if allowed { Ok(1) } else { Err(Refusal::AccessDenied) };
            assert_eq!(world.act(&who, act.clone()), want, "{name} by {}", who.uid);
        }
    }
}

#[test]
fn nodes_and_partitions_are_for_operators() {
    let acts = [
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Drain { reason: "x".into() } },
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Down { reason: "x".into() } },
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Idle },
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Undrain },
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Set(Box::default()) },
        Act::UpdatePartition { name: "batch".into(), change: Box::default() },
    ];
    for act in acts {
        for (who, allowed) in [(ALICE, false), (OPERATOR, true), (ROOT, true)] {
            let want = if allowed { Ok(1) } else { Err(Refusal::AccessDenied) };
            assert_eq!(World::new().act(&who, act.clone()), want, "{act:?} by {}", who.uid);
        }
    }
}

#[test]
fn a_user_may_lower_but_not_raise() {
    let none = JobChange::default;
    let rows: [(&str, JobChange, bool); 11] = [
        ("shorter", JobChange { time_limit: Some(TimeLimit::Seconds(30)), ..none() }, true),
        ("longer, as the partition lets it", JobChange { time_limit: Some(TimeLimit::Seconds(600)), ..none() }, true),
        ("longer than the partition lets it", JobChange { time_limit: Some(TimeLimit::Seconds(601)), ..none() }, false),
        ("endless", JobChange { time_limit: Some(TimeLimit::Infinite), ..none() }, false),
        ("a lower priority", JobChange { priority: Some(50), ..none() }, true),
        ("a higher priority", JobChange { priority: Some(2_000), ..none() }, false),
        ("a deadline", JobChange { deadline: Some(START.plus_s(9_000)), ..none() }, false),
        ("nicer", JobChange { nice: Some(5), ..none() }, true),
        ("less nice", JobChange { nice: Some(-1), ..none() }, false),
        ("a name", JobChange { name: Some("x".into()), ..none() }, true),
        ("fewer tasks", JobChange { ntasks: Some(1), ..none() }, true),
    ];
    for (name, change, allowed) in rows {
        for (who, allowed) in [(ALICE, allowed), (OPERATOR, true), (BOB, false)] {
            let mut world = World::new();
            let limited = Partition { max_time: TimeLimit::Seconds(600), ..Partition::all_nodes("batch") };
            world.configure(settings(), vec![limited]);
            let job = world.submit(tasks(2));
            let usual = JobChange { priority: Some(1_000), ..none() };
            world.act(&OPERATOR, update(job, usual)).expect("changed");
            let want = if allowed { Ok(1) } else { Err(Refusal::AccessDenied) };
            assert_eq!(world.act(&who, update(job, change.clone())), want, "{name} by {}", who.uid);
        }
    }
}

/// A submission that asks for an operator's privileges is treated as Slurm 24.11 treats it through `sbatch` and
/// `slurmrestd`.
#[test]
fn a_submission_overtakes_nobody() {
    const USUAL: u32 = 1_000_000_000;
    let open = |priority| (priority, Hold::None);
    let commented = JobSpec { admin_comment: Some("x".into()), ..tasks(1) };
    // Each row has a request, a user's priority and hold (or the refusal), and an operator's priority and hold.
    type Row = (JobSpec, Result<(u32, Hold), Refusal>, (u32, Hold));
    let rows: [Row; 10] = [
        (JobSpec { priority: Some(u32::MAX - 1), ..tasks(1) }, Ok(open(USUAL)), open(u32::MAX - 1)),
        (JobSpec { priority: Some(1), ..tasks(1) }, Ok(open(USUAL)), open(1)),
        (JobSpec { priority: Some(0), ..tasks(1) }, Ok((0, Hold::User)), (0, Hold::Admin)),
        (JobSpec { nice: -1, ..tasks(1) }, Err(Refusal::Nice), open(USUAL + 1)),
        (JobSpec { nice: -1, hold: true, ..tasks(1) }, Err(Refusal::Nice), (0, Hold::User)),
        (JobSpec { nice: 100, ..tasks(1) }, Ok(open(USUAL - 100)), open(USUAL - 100)),
        (commented, Err(Refusal::AccessDenied), open(USUAL)),
        // Only operators may change these later, but anybody may submit with them.
        (JobSpec { contiguous: true, ntasks_per_node: Some(1), ..tasks(1) }, Ok(open(USUAL)), open(USUAL)),
        (JobSpec { oversubscribe: Some(true), ..tasks(1) }, Ok(open(USUAL)), open(USUAL)),
        (JobSpec { deadline: Some(START.plus_s(9_000)), ..tasks(1) }, Ok(open(USUAL)), open(USUAL)),
    ];
    for (spec, by_user, by_operator) in rows {
        for (owner, submitter, want) in [
            (&ALICE, None, by_user.clone()),
            (&OPERATOR, None, Ok(by_operator)),
            (&ALICE, Some(ROOT.uid), Ok(by_operator)),
            (&OPERATOR, Some(BOB.uid), by_user),
        ] {
            // As the only request, and as a further component.
            for offset in [0, 1] {
                let mut world = World::new();
                let mut submit = world.submission(owner, if offset == 0 { spec.clone() } else { tasks(1) });
                submit.components = vec![spec.clone(); offset as usize];
                submit.submitter = submitter;
                let got = match world.apply(Command::Submit(Box::new(submit))) {
                    Outcome::Submitted { job } => {
                        let job = world.job(JobId(job.0 + offset));
                        Ok((job.priority, job.hold))
                    }
                    Outcome::Refused(refusal) => Err(refusal),
                    other => panic!("{other:?}"),
                };
                assert_eq!(got, want, "{spec:?} of {} by {submitter:?}, component {offset}", owner.uid);
            }
        }
    }
}

#[test]
fn a_priority_is_no_release() {
    let mut world = World::new();
    let job = world.submit(JobSpec { hold: true, ..tasks(1) });
    let change = JobChange { priority: Some(5), ..JobChange::default() };
    assert_eq!(world.act(&BOB, update(job, change.clone())), Err(Refusal::AccessDenied));
    assert_eq!(world.act(&ALICE, update(job, change.clone())), Err(Refusal::JobHeld));
    assert_eq!(world.act(&OPERATOR, update(job, change)), Ok(1));
    assert_eq!(world.job(job).hold, Hold::None);
}

#[test]
fn the_limit_of_a_running_job_is_raised_by_operators() {
    let mut world = World::new();
    let job = world.submit(tasks(1));
    world.place(job, &["n1"]);
    let longer = JobChange { time_limit: Some(TimeLimit::Seconds(61)), ..JobChange::default() };
    assert_eq!(world.act(&ALICE, update(job, longer.clone())), Err(Refusal::AccessDenied));
    assert_eq!(world.act(&OPERATOR, update(job, longer)), Ok(1));
}

/// Each case says who holds the job, who then releases it, and whether it is released afterwards.
#[test]
fn only_an_operator_ends_an_operators_hold() {
    let user = Act::Hold { jobs: one(gpun_core::JobId(1)), as_user: true };
    let admin = Act::Hold { jobs: one(gpun_core::JobId(1)), as_user: false };
    let zero = update(gpun_core::JobId(1), JobChange { priority: Some(0), ..JobChange::default() });
    let rows: Vec<(Vec<(&Identity, &Act)>, Hold, bool)> = vec![
        (vec![(&ALICE, &admin)], Hold::User, true),
        (vec![(&OPERATOR, &admin)], Hold::Admin, false),
        (vec![(&ROOT, &admin)], Hold::Admin, false),
        (vec![(&OPERATOR, &user)], Hold::User, true),
        (vec![(&OPERATOR, &admin), (&ALICE, &admin)], Hold::Admin, false),
        (vec![(&OPERATOR, &admin), (&ALICE, &zero)], Hold::Admin, false),
        (vec![(&ALICE, &admin), (&OPERATOR, &admin)], Hold::Admin, false),
        (vec![(&ALICE, &zero)], Hold::User, true),
        (vec![(&OPERATOR, &zero)], Hold::Admin, false),
    ];
    for (holds, want, user_may_release) in rows {
        let mut world = World::new();
        let job = world.submit(tasks(1));
        for (who, act) in &holds {
            world.act(who, (*act).clone()).expect("held");
        }
        assert_eq!((world.job(job).hold, world.job(job).priority), (want, 0), "{holds:?}");
        let released = world.act(&ALICE, Act::Release(one(job)));
        assert_eq!(released.is_ok(), user_may_release, "{holds:?}");
        world.act(&OPERATOR, Act::Release(one(job))).expect("an operator may");
        assert_eq!(world.job(job).hold, Hold::None);
        assert!(world.job(job).priority > 0);
    }
}

#[test]
fn scripts_are_read_by_those_who_may() {
    let mut world = World::new();
    let job = world.submit(tasks(1));
    for (who, may) in [(ALICE, true), (BOB, false), (OPERATOR, true), (ROOT, true)] {
        assert_eq!(gpun_core::authz::may_read_script(&world.state, &who, world.job(job)), may, "{}", who.uid);
    }
}

#[test]
fn the_default_identity_has_no_privilege() {
    use gpun_core::{State, authz::is_operator, command::Identity, job::Owner};
    assert!(is_operator(&State::default(), &Identity::ROOT) && !is_operator(&State::default(), &Identity::default()));
    assert_eq!((Owner::default().uid, Owner::default().gid), (Identity::NOBODY.uid, Identity::NOBODY.gid));
}

/// Returns a cluster with the lent machine `lab`, on which a plain and two sealed jobs of Alice run.
fn lab_with_jobs() -> (World, [JobId; 3]) {
    let mut world = World::new();
    let admit = Act::Admit { name: "lab".into(), role: Role::Provider, key: Digest([5; 32]) };
    assert_eq!(world.act(&ROOT, admit), Ok(1));
    world.register("lab", Inventory { has_depot: true, seals: true, ..cpus(8) });
    world.register("login", Inventory { has_depot: true, ..cpus(1) });
    let plain = JobSpec { name: "first".into(), time_limit: Some(TimeLimit::Seconds(600)), ..tasks(1) };
    let workspace = Some(Box::new(Workspace { porter: "login".into(), list: Some(digest(5)), bytes: 6 }));
    let image = PinnedImage { digest: digest(4), bytes: 5, architectures: Vec::new(), is_sent: true, is_there: true };
    let sealed = JobSpec {
        workspace,
        image: Some(Box::new(image)),
        container_image: Some("/image.tar".into()),
        nodes_max: Some(1),
        ..plain.clone()
    };
    let jobs = [plain, sealed.clone(), sealed].map(|spec| world.submit(spec));
    for job in jobs {
        world.place(job, &["lab"]);
    }
    (world, jobs)
}

#[test]
fn a_sealed_job_speaks_only_for_itself() {
    let (world, jobs) = lab_with_jobs();
    // A node of version 20 does not name the job.
    for (job, wanted) in [(Some(jobs[1]), [false, true, false]), (None, [false, true, true])] {
        let caller = Caller::SealedJob { user: ALICE, machine: "lab".into(), job };
        let may_enter = |job| authorize(&world.state, &caller, Call::EnterJob, Subject::Job(world.job(job))).is_ok();
        assert_eq!(jobs.map(may_enter), wanted);
        assert_eq!(jobs.map(|job| authorize_act(&world.state, &caller, &Act::Cancel(one(job))).is_ok()), wanted);
    }
}

#[test]
fn a_lent_machine_changes_only_what_is_listed() {
    let (world, [plain, sealed, _]) = lab_with_jobs();
    let caller = Caller::LentMachine { user: ALICE, machine: "lab".into() };
    let none = JobChange::default;
    let rows = [
        (JobChange { comment: Some("x".into()), name: Some("y".into()), ..none() }, true),
        (JobChange { time_limit: Some(TimeLimit::Seconds(300)), ..none() }, true),
        (JobChange { time_limit: Some(TimeLimit::Seconds(601)), ..none() }, false),
        (JobChange { nice: Some(-1), ..none() }, false),
        (JobChange { comment: Some("x".into()), account: Some("lab".into()), ..none() }, false),
        (JobChange { std_out: Some("../x".into()), ..none() }, false),
    ];
    for (change, is_allowed) in rows {
        for job in [plain, sealed] {
            assert_eq!(
                authorize_act(&world.state, &caller, &update(job, change.clone())).is_ok(),
                is_allowed,
                "{change:?}"
            );
        }
    }
}

#[test]
fn a_sealed_job_keeps_the_name_in_its_paths() {
    let (mut world, [plain, sealed, _]) = lab_with_jobs();
    for name in ["../second", "../third"] {
        for job in [plain, sealed] {
            assert_eq!(
                world.act(&ALICE, update(job, JobChange { name: Some(name.into()), ..JobChange::default() })),
                Ok(1)
            );
            assert_eq!(world.job(job).spec.name, name);
        }
        assert_eq!([plain, sealed].map(|job| world.job(job).name_in_paths()), [name, "first"]);
    }
}

#[test]
fn nobody_of_a_removed_machine_may_do_anything() {
    let world = World::new();
    let callers = [
        Caller::LoginNode { user: ROOT, machine: "gone".into() },
        Caller::LentMachine { user: ROOT, machine: "gone".into() },
        Caller::SealedJob { user: ROOT, machine: "gone".into(), job: None },
        Caller::DashboardLogin { user: ROOT, lent_machine: Some("gone".into()) },
    ];
    for caller in callers {
        for call in Call::ALL {
            assert_eq!(authorize(&world.state, &caller, *call, Subject::Any), Err(Denial::RemovedMachine));
        }
    }
}

fn word_in_manual(grant: Grant) -> &'static str {
    match grant {
        Grant::No => "-",
        Grant::Yes => "yes",
        Grant::Root => "root",
        Grant::Operator => "operators",
        Grant::Own => "own",
        Grant::OwnOrOperator => "own, operators",
        Grant::OwnHere => "own, here",
        Grant::Guests => "guests",
        Grant::Itself => "itself",
        Grant::MachineRoot => "its root",
        Grant::OwnLab => "its lab",
        Grant::PlainJobHere => "with a job here",
        Grant::Ticket => "its owner",
    }
}

#[test]
fn the_manual_prints_the_table_of_rights() {
    let mut table = String::new();
    for call in Call::ALL {
        let row = call.rights();
        let cells =
            [row.user, row.token, row.login, row.lent_machine, row.lent_login, row.sealed_job].map(word_in_manual);
        table += &format!("| {} | {} |\n", call.description(), cells.join(" | "));
    }
    let manual = include_str!("../../docs/security.md");
    assert!(manual.contains(&format!("--- |\n{table}\n")), "docs/security.md should have these rows:\n{table}");
}
