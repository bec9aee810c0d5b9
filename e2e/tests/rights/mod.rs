//! Makes every call as every kind of caller on real daemons, and compares what is allowed with the table of rights.
//! After each call, `trail` checks that it is in the audit trail, or is not.
//!
//! `scene` starts the machines, and the jobs that the calls are about. `grpc`, `http` and `sockets` each make the calls
//! of one interface, and record in [`Findings`] whether they were allowed. All callers share the scene, so no call may
//! end one of its jobs or remove a machine. The checks that change the scene come last.

mod grpc;
mod http;
mod scene;
mod sockets;
mod trail;

use std::collections::BTreeSet;

use gpun_core::authz::{Call, Grant};
use gpun_e2e::{Ran, User};

use self::scene::{ALICE, Caller, CallerKind, Job, OPERATOR, Scene};

/// Collects the calls that were tried, and the answers that differ from the table.
struct Findings {
    trail: trail::Trail,
    /// The names of the table's rows for which a call was made.
    tried: BTreeSet<String>,
    mismatches: Vec<String>,
}

impl Findings {
    /// Records the result of `request`, which the row `call` of the table governs.
    fn record(&mut self, caller: &Caller, request: &str, call: Call, job: Option<&Job>, was_allowed: bool) {
        self.tried.insert(format!("{call:?}"));
        if was_allowed != table_allows(caller, call, job) {
            self.mismatches.push(format!("{caller:?}: {request} ({call:?}) about {job:?}: allowed = {was_allowed}"));
        }
        if let Some(mismatch) = self.trail.mismatch(caller, request, call, job, was_allowed) {
            self.mismatches.push(format!("{caller:?}: {request} ({call:?}, {was_allowed}) about {job:?}: {mismatch}"));
        }
    }
}

/// Returns whether the table allows a call, from what the test knows about the caller and the job. It does not use
/// `authorize`, which is under test.
fn table_allows(caller: &Caller, call: Call, job: Option<&Job>) -> bool {
    let rights = call.rights();
    if caller.kind == CallerKind::Desk {
        return match if caller.is_signed_in() { call.grant_at_desk() } else { rights.lent_machine } {
            Grant::Yes => true,
            Grant::Own => job.is_some_and(|job| job.uid == caller.uid && job.node == scene::DESK),
            // The scene is a campus, and no lab's own cluster.
            Grant::OwnLab => !caller.is_signed_in(),
            _ => false,
        };
    }
    let grant = match caller.kind {
        CallerKind::User | CallerKind::LoginNode => rights.user,
        CallerKind::Token => rights.token,
        CallerKind::Login => rights.login,
        CallerKind::LentMachine | CallerKind::Desk => rights.lent_machine,
        CallerKind::LentLogin => rights.lent_login,
        CallerKind::SealedJob(_) => rights.sealed_job,
    };
    let is_root = caller.uid == 0;
    let is_operator = is_root || caller.uid == OPERATOR;
    let is_own = !caller.has_reused_id && job.is_some_and(|job| job.uid == caller.uid);
    let is_on_lab = job.is_some_and(|job| job.node == scene::LAB);
    match grant {
        _ if caller.has_reused_id && matches!(call, Call::UseOwnFiles | Call::PinImage) => false,
        Grant::No => false,
        Grant::Yes | Grant::OwnLab => true,
        Grant::Root | Grant::MachineRoot => is_root,
        Grant::Operator => is_operator,
        Grant::Own => is_own || is_root,
        Grant::OwnOrOperator => is_own || is_operator,
        Grant::OwnHere => is_own && is_on_lab,
        Grant::Guests => (is_own || is_root) && is_on_lab,
        Grant::Itself => job.is_some_and(|job| caller.kind == CallerKind::SealedJob(job.id)),
        Grant::PlainJobHere => caller.uid == ALICE,
        // `gpun web` issues a ticket for the machine only to the lab's root.
        Grant::Ticket => is_root && caller.kind == CallerKind::LentLogin,
    }
}

#[test]
fn every_call_by_every_kind_of_caller_follows_the_table() {
    let scene = Scene::up();
    let mut findings = Findings { trail: trail::Trail::new(&scene), tried: BTreeSet::new(), mismatches: Vec::new() };
    for caller in scene.callers() {
        try_all(&scene, &caller, &mut findings);
    }
    try_with_a_reused_id(&scene, &mut findings);
    assert!(findings.mismatches.is_empty(), "{}", findings.mismatches.join("\n"));
    assert_eq!(findings.tried, Call::ALL.iter().map(|call| format!("{call:?}")).collect());

    users_and_owners_see_their_part_of_the_trail(&scene);
    a_sealed_job_starts_steps_only_in_itself(&scene);
    commands_on_a_lent_machine_work_or_say_why_not(&scene);
    a_lent_machine_cannot_choose_where_output_goes(&scene);
    logins_end_with_a_logout_and_with_their_machine(&scene);
}

fn try_all(scene: &Scene, caller: &Caller, findings: &mut Findings) {
    findings.trail.read_new(caller);
    match caller.kind {
        CallerKind::User | CallerKind::LoginNode | CallerKind::LentMachine | CallerKind::Desk => {
            grpc::try_all(scene, caller, findings);
            sockets::try_depot(scene, caller, findings);
            sockets::try_relay(scene, caller, findings);
            // A desk has no socket for REST.
            if caller.kind != CallerKind::Desk {
                http::try_rest(scene, caller, findings);
            }
        }
        CallerKind::SealedJob(_) => grpc::try_all(scene, caller, findings),
        CallerKind::Token => http::try_rest(scene, caller, findings),
        CallerKind::Login | CallerKind::LentLogin => http::try_dashboard(scene, caller, findings),
    }
}

/// Makes all calls as a newcomer who has Alice's id. Afterwards the id is hers again, and so is all that she had.
fn try_with_a_reused_id(scene: &Scene, findings: &mut Findings) {
    let alices_login = http::Login::new(scene, scene.home(), ALICE);
    scene.give_alices_id_to("newcomer");
    assert_eq!(alices_login.status("GET jobs"), 401);
    for caller in scene.callers() {
        if caller.uid == ALICE && !matches!(caller.kind, CallerKind::SealedJob(_)) {
            try_all(scene, &Caller { has_reused_id: true, ..caller }, findings);
        }
    }
    scene.give_alices_id_to("rights-user");
}

fn users_and_owners_see_their_part_of_the_trail(scene: &Scene) {
    let [alices, on_lab, roots] = [0, 1, 2].map(|index| scene.jobs[index].id);
    let own = scene.home().sh(User::Guest(ALICE), "gpun audit");
    let has_line = |words: &[&str]| own.lines().any(|line| words.iter().all(|word| line.contains(word)));
    assert!(has_line(&["rights-operator", &format!("read script, job {alices} of rights-user")]), "{own}");
    assert!(!has_line(&["rights-operator", &format!("job {roots} of root")]), "{own}");
    // Of the person who had her id for a while, she sees only the attempts on her jobs.
    assert!(has_line(&["newcomer", "refused", "read script"]) && !has_line(&["newcomer", "issue token"]), "{own}");

    let guests = scene.lab().sh(User::Root, "gpun audit --guests");
    assert!(guests.contains(&format!("run job {on_lab}:")) && !guests.contains(&format!("job {alices}:")), "{guests}");
    assert_ne!(scene.lab().run(User::Root, "gpun", &["audit", "--guests", "--machine", scene::HOME]).code, 0);
}

/// Checks that a sealed job cannot read a file outside its workspace by starting a step in another job.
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
    assert_eq!(home.read(&format!("p{ALICE}/steps.out")), "own step\n");
}

fn commands_on_a_lent_machine_work_or_say_why_not(scene: &Scene) {
    let elsewhere = scene.jobs[0].id;
    let here = scene.jobs[1].id;
    let lab = scene.lab();
    let alice = User::Guest(ALICE);

    // Alice can see and change her job on this machine.
    assert!(lab.sh(alice, &format!("sacct -nP -o jobid -j {here}")).contains(&format!("{here}.batch\n")));
    let steps = lab.sh(alice, "squeue -hs -o %i");
    assert!(steps.contains(&format!("{here}.batch\n")), "{steps}");
    assert!(!steps.contains(&format!("{elsewhere}.")), "{steps}");
    lab.sh(alice, &format!("scontrol update job={here} timelimit-=1 priority=5"));
    assert_eq!(lab.sh(alice, &format!("squeue -hj {here} -o '%l %Q'")), "59:00 5\n");

    // Each of these commands fails, and tells her where to run it.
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
        let output = lab.sh(alice, &format!("! {line} 2>&1"));
        assert!(output.contains("do that where you submit jobs"), "{line}: {output}");
    }
}

/// Runs `scontrol update` for a job as Alice on the lent machine.
fn update_from_lab(scene: &Scene, job: u32, change: &str) -> Ran {
    scene.lab().run(User::Guest(ALICE), "scontrol", &["update", &format!("job={job}"), change])
}

fn a_lent_machine_cannot_choose_where_output_goes(scene: &Scene) {
    let home = scene.home();
    let job = scene.submit_sealed(
        ALICE,
        "-J first -o %x.out",
        "echo begun; trap 'echo ended; exit' USR1; while sleep 0.1; do :; done",
    );
    home.wait("the job begins", || home.read(&format!("p{ALICE}/first.out")).contains("begun").then_some(()));

    // The lab may rename the job, but the output file keeps the name that `%x` had at first.
    assert_eq!(update_from_lab(scene, job, "name=../other").code, 0);
    for change in ["stdout=../other.out", "workdir=/", "partition=main", "timelimit=2:00:00"] {
        assert!(update_from_lab(scene, job, change).code != 0, "{change}");
    }
    assert!(home.shown(job, "StdOut").ends_with("/first.out"));

    home.sh(User::Guest(ALICE), &format!("scancel --batch --signal=USR1 {job}"));
    home.wait_over(job);
    assert_eq!(home.read(&format!("p{ALICE}/first.out")), "begun\nended\n");
    assert_eq!(home.read_if("other.out"), None);
}

/// Checks that a logout ends one login, and that removing the lent machine ends its logins. The scene cannot be used
/// afterwards.
fn logins_end_with_a_logout_and_with_their_machine(scene: &Scene) {
    let ended = http::Login::new(scene, scene.home(), ALICE);
    let other = http::Login::new(scene, scene.home(), ALICE);
    assert_eq!(ended.status("POST logout"), 200);
    assert_eq!([ended.status("GET campus"), other.status("GET campus")], [401, 200]);

    let of_lab = http::Login::new(scene, scene.lab(), 0);
    assert_eq!(of_lab.status("GET campus"), 200);
    scene.home().sh(User::Root, &format!("scancel -w {}", scene::LAB));
    for job in scene.jobs.iter().filter(|job| job.node == scene::LAB) {
        scene.home().wait_over(job.id);
    }
    scene.lab().gpun(&format!("machines remove {}", scene::LAB));
    assert_eq!(of_lab.status("GET campus"), 401);
}
