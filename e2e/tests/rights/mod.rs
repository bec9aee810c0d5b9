//! Every call by every kind of caller, on real daemons, against the table of rights.

mod grpc;
mod http;
mod scene;
mod sockets;

use std::collections::BTreeSet;

use gpun_core::authz::{Call, Grant};
use gpun_e2e::{User, assert_safe, assert_safe_eq};

use self::scene::{ALICE, Actor, Job, Kind, OPERATOR, Scene};

/// Collects what the daemons answer, and where that differs from the table.
#[derive(Default)]
struct Findings {
    tried: BTreeSet<String>,
    wrong: Vec<String>,
}

impl Findings {
    fn record(&mut self, actor: &Actor, request: &str, call: Call, job: Option<&Job>, was_allowed: bool) {
        self.tried.insert(format!("{call:?}"));
        if was_allowed != table_allows(actor, call, job) {
            self.wrong.push(format!("{actor:?}: {request} ({call:?}) about {job:?}: allowed = {was_allowed}"));
        }
    }
}

/// Reads a cell of the table with what the test knows of the caller and the job. It does not use `authorize`, which is under test.
fn table_allows(actor: &Actor, call: Call, job: Option<&Job>) -> bool {
    let rights = call.rights();
    let grant = match actor.kind {
        Kind::User | Kind::LoginNode => rights.user,
        Kind::Token => rights.token,
        Kind::Login => rights.login,
        Kind::LentMachine => rights.lent_machine,
        Kind::LentLogin => rights.lent_login,
        Kind::SealedJob(_) => rights.sealed_job,
    };
    let is_root = actor.uid == 0;
    let is_operator = is_root || actor.uid == OPERATOR;
    let is_own = job.is_some_and(|job| job.uid == actor.uid);
    let is_on_lab = job.is_some_and(|job| job.node == scene::LAB);
    match grant {
        Grant::No => false,
        Grant::Yes | Grant::OwnLab => true,
        Grant::Root | Grant::MachineRoot => is_root,
        Grant::Operator => is_operator,
        Grant::Own => is_own || is_root,
        Grant::OwnOrOperator => is_own || is_operator,
        Grant::OwnHere => is_own && is_on_lab,
        Grant::Guests => (is_own || is_root) && is_on_lab,
        Grant::Itself => job.is_some_and(|job| actor.kind == Kind::SealedJob(job.id)),
        Grant::PlainJobHere => actor.uid == ALICE,
        // Only the lab's root has got a ticket for it from `gpun web`.
        Grant::Ticket => is_root && actor.kind == Kind::LentLogin,
    }
}

#[test]
fn every_call_by_every_kind_of_caller_follows_the_table() {
    let scene = Scene::up();
    let mut findings = Findings::default();
    for actor in scene.actors() {
        match actor.kind {
            Kind::User | Kind::LoginNode | Kind::LentMachine => {
                grpc::try_all(&scene, &actor, &mut findings);
                sockets::try_depot(&scene, &actor, &mut findings);
                sockets::try_relay(&scene, &actor, &mut findings);
                http::try_rest(&scene, &actor, &mut findings);
            }
            Kind::SealedJob(_) => grpc::try_all(&scene, &actor, &mut findings),
            Kind::Token => http::try_rest(&scene, &actor, &mut findings),
            Kind::Login | Kind::LentLogin => http::try_dashboard(&scene, &actor, &mut findings),
        }
    }
    assert_safe!(findings.wrong.is_empty(), "{}", findings.wrong.join("\n"));
    assert_eq!(findings.tried, Call::ALL.iter().map(|call| format!("{call:?}")).collect());

    a_sealed_job_starts_steps_only_in_itself(&scene);
    commands_on_a_lent_machine_work_or_say_why_not(&scene);
    a_lent_machine_cannot_choose_where_output_goes(&scene);
    logins_end_with_a_logout_and_with_their_machine(&scene);
}

fn a_sealed_job_starts_steps_only_in_itself(scene: &Scene) {
    let home = scene.home();
    home.sh(User::Guest(ALICE), "echo private > secret");
    let secret = home.work().join("secret");
    let mut script = "srun sh -c 'echo own step'\n".to_owned();
    for other in &scene.jobs {
        script += &format!("srun --overlap --jobid={} /bin/sh -c 'cat {}' 2> /dev/null\n", other.id, secret.display());
    }
    let job = scene.submit_sealed(ALICE, "-o steps.out", &format!("{script}true"));
    assert_eq!(home.wait_over(job), "COMPLETED");
    assert_safe_eq!(home.read(&format!("p{ALICE}/steps.out")), "own step\n");
}

fn commands_on_a_lent_machine_work_or_say_why_not(scene: &Scene) {
    let elsewhere = scene.jobs[0].id;
    let here = scene.jobs[1].id;
    let on_lab = |line: &str| scene.lab().sh(User::Guest(ALICE), line);
    assert!(on_lab(&format!("sacct -nP -o jobid -j {here}")).contains(&format!("{here}.batch\n")));
    let steps = on_lab("squeue -hs -o %i");
    assert!(steps.contains(&format!("{here}.batch\n")), "{steps}");
    assert_safe!(!steps.contains(&format!("{elsewhere}.")), "{steps}");
    on_lab(&format!("scontrol update job={here} timelimit-=1 priority=5"));
    assert_eq!(on_lab(&format!("squeue -hj {here} -o '%l %Q'")), "59:00 5\n");

    let refused = [
        "sbatch --wrap true".to_owned(),
        "srun true".to_owned(),
        "sacct".to_owned(),
        "scontrol token".to_owned(),
        "scancel --name=elsewhere".to_owned(),
        format!("scancel {elsewhere}"),
        format!("squeue -j {elsewhere}"),
        format!("sacct -j {elsewhere}"),
        format!("scontrol show job {elsewhere}"),
        format!("scontrol update job={here} timelimit=2:00:00"),
    ];
    for line in refused {
        let said = on_lab(&format!("! {line} 2>&1"));
        assert!(said.contains("do that where you submit jobs"), "{line}: {said}");
    }
}

fn a_lent_machine_cannot_choose_where_output_goes(scene: &Scene) {
    let home = scene.home();
    let job = scene.submit_sealed(
        ALICE,
        "-J first -o %x.out",
        "echo begun; trap 'echo ended; exit' USR1; while sleep 0.1; do :; done",
    );
    home.wait("it begins", || home.read_if(&format!("p{ALICE}/first.out")).filter(|text| text.contains("begun")));
    let update =
        |change: &str| scene.lab().run(User::Guest(ALICE), "scontrol", &["update", &format!("job={job}"), change]);
    assert_eq!(update("name=../other").code, 0);
    for change in ["stdout=../other.out", "workdir=/", "partition=main", "timelimit=2:00:00"] {
        assert_safe!(update(change).code != 0, "{change}");
    }
    assert_safe!(home.shown(job, "StdOut").ends_with("/first.out"));
    home.sh(User::Guest(ALICE), &format!("scancel --batch --signal=USR1 {job}"));
    home.wait_over(job);
    assert_safe_eq!(home.read(&format!("p{ALICE}/first.out")), "begun\nended\n");
    assert_safe_eq!(home.read_if("other.out"), None);
}

fn logins_end_with_a_logout_and_with_their_machine(scene: &Scene) {
    let ended = http::Login::new(scene, scene.home(), ALICE);
    let other = http::Login::new(scene, scene.home(), ALICE);
    assert_eq!(ended.status("POST logout"), 200);
    assert_safe_eq!([ended.status("GET campus"), other.status("GET campus")], [401, 200]);

    let of_lab = http::Login::new(scene, scene.lab(), 0);
    assert_eq!(of_lab.status("GET campus"), 200);
    scene.home().sh(User::Root, &format!("scancel -w {}", scene::LAB));
    for job in scene.jobs.iter().filter(|job| job.node == scene::LAB) {
        scene.home().wait_over(job.id);
    }
    scene.lab().gpun(&format!("machines remove {}", scene::LAB));
    assert_safe_eq!(of_lab.status("GET campus"), 401);
}
