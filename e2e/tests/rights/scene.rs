//! Starts a controller's machine, a login node, a lent machine and a desk. Defines the jobs and the callers that the table of
//! rights distinguishes.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf};

use gpun_e2e::{Account, Campus, Site, User, processes, small_image};
use gpun_proto::CONTROLLER_SOCKET;
use nix::unistd::{Gid, Uid, setegid, seteuid};

pub(super) const ALICE: u32 = 61001;
pub(super) const OPERATOR: u32 = 61002;
/// The node on the controller's machine.
pub(super) const HOME: &str = "m1";
/// The node on the lent machine.
pub(super) const LAB: &str = "m3";
/// The node on the machine that is apart.
pub(super) const DESK: &str = "m4";
/// An account of the desk that does not sign in.
pub(super) const NOBODY: u32 = 65_534;
pub(super) const REST_ADDRESS: &str = "127.0.0.1:6820";

/// A sealed job sleeps for this many seconds plus its id, so that its process can be found by its command line.
const SEALED_SLEEP_S: u32 = 7_654_000;

/// How a caller reaches the cluster, which selects the column of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallerKind {
    /// A user on the controller's machine.
    User,
    /// A user on a machine that has joined with `--submit`.
    LoginNode,
    /// A user on the lent machine.
    LentMachine,
    /// A process in the sealed job with this id.
    SealedJob(u32),
    /// A client of the REST interface that has a token.
    Token,
    /// A browser that has logged in to the dashboard with a link from the controller's machine.
    Login,
    /// A browser that has logged in with a link from the lent machine.
    LentLogin,
    /// An account of the desk.
    Desk,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Caller {
    pub kind: CallerKind,
    pub uid: u32,
    /// The id was another person's when the scene's jobs were submitted.
    pub has_reused_id: bool,
}

/// A job that runs throughout the test.
#[derive(Debug)]
pub(super) struct Job {
    pub id: u32,
    pub uid: u32,
    pub node: &'static str,
    is_sealed: bool,
}

/// The cluster on which all calls are made.
pub(super) struct Scene {
    campus: Campus,
    /// Alice's plain jobs on [`HOME`] and on [`LAB`], root's on [`HOME`], a sealed job of each on [`LAB`], and
    /// Alice's from [`DESK`].
    pub jobs: Vec<Job>,
}

impl Caller {
    pub(super) fn is_signed_in(&self) -> bool {
        self.kind == CallerKind::Desk && self.uid != NOBODY && !self.has_reused_id
    }
}

impl Scene {
    /// Starts the machines and the jobs, and waits until all jobs run.
    pub(super) fn up() -> Self {
        let campus = Campus::empty();
        let [home, login, lab, desk] = &campus.0;
        home.begin_with(
            "[cluster]\nkill_wait_s = 2\ndef_mem_per_cpu = 200\n",
            &format!("rest_address = \"{REST_ADDRESS}\"\n"),
        );
        login.join(home, "--submit");
        lab.join(home, "--for=1h");
        // A token names its user, so the users need accounts.
        Account::new(home, "rights-user", ALICE);
        Account::new(home, "rights-operator", OPERATOR);
        home.sh(
            User::Root,
            "sacctmgr -i add account staff; sacctmgr -i add user rights-operator account=staff adminlevel=operator",
        );
        small_image(home);
        desk.join(home, "--apart");
        for user in [ALICE, OPERATOR].map(User::Guest) {
            home.sh(user, &desk.sh(user, "gpun signin | grep 'gpun signin'"));
        }
        let from_desk = desk.sbatch(User::Guest(ALICE), &["-t60", "-o", "/dev/null", "--wrap", "sleep 3000"]);

        let mut scene = Self { campus, jobs: Vec::new() };
        for (uid, node) in [(ALICE, HOME), (ALICE, LAB), (0, HOME)] {
            let id =
                scene.home().sbatch(User::Guest(uid), &["-w", node, "-t60", "-o", "/dev/null", "--wrap", "sleep 3000"]);
            scene.jobs.push(Job { id, uid, node, is_sealed: false });
        }
        for uid in [ALICE, 0] {
            let id =
                scene.submit_sealed(uid, "-o /dev/null", &format!("exec sleep $(({SEALED_SLEEP_S} + SLURM_JOB_ID))"));
            scene.jobs.push(Job { id, uid, node: LAB, is_sealed: true });
        }
        scene.jobs.push(Job { id: from_desk, uid: ALICE, node: DESK, is_sealed: false });
        for job in &scene.jobs {
            scene.home().wait_state(job.id, "RUNNING");
        }
        scene
    }

    pub(super) fn home(&self) -> &Site {
        &self.campus.0[0]
    }

    pub(super) fn lab(&self) -> &Site {
        &self.campus.0[2]
    }

    /// Submits a sealed job for the lab from the user's folder `pUID`.
    pub(super) fn submit_sealed(&self, uid: u32, options: &str, script: &str) -> u32 {
        fs::write(self.home().work().join("script"), format!("#!/bin/sh\n{script}\n")).unwrap();
        let sbatch =
            format!("sbatch --parsable -w {LAB} -t60 --workspace=sync --container-image=../e.tar {options} ../script");
        self.home().sh(User::Guest(uid), &format!("mkdir -p p{uid}; cd p{uid}; {sbatch}")).trim().parse().unwrap()
    }

    /// Returns Alice, the operator and root as each kind of caller, and then the sealed jobs.
    pub(super) fn callers(&self) -> Vec<Caller> {
        let mut callers = Vec::new();
        for kind in [
            CallerKind::User,
            CallerKind::LoginNode,
            CallerKind::LentMachine,
            CallerKind::Token,
            CallerKind::Login,
            CallerKind::LentLogin,
        ] {
            for uid in [ALICE, OPERATOR, 0] {
                callers.push(Caller { kind, uid, has_reused_id: false });
            }
        }
        callers.extend([ALICE, OPERATOR, NOBODY].map(|uid| Caller {
            kind: CallerKind::Desk,
            uid,
            has_reused_id: false,
        }));
        for job in self.jobs.iter().filter(|job| job.is_sealed) {
            callers.push(Caller { kind: CallerKind::SealedJob(job.id), uid: job.uid, has_reused_id: false });
        }
        callers
    }

    /// Gives Alice's id this name, and waits until the controller has taken her for that person.
    pub(super) fn give_alices_id_to(&self, name: &str) {
        let home = self.home();
        home.sh(User::Root, &format!("sed -i 's/^[^:]*:x:{ALICE}:/{name}:x:{ALICE}:/' /etc/passwd"));
        // No token is made for a name that is only in the controller's cache.
        home.wait("the name is known", || {
            (home.run(User::Guest(ALICE), "scontrol", &["token"]).code == 0).then_some(())
        });
    }

    /// Returns the machine from which a caller makes its calls.
    pub(super) fn site_of(&self, caller: &Caller) -> &Site {
        match caller.kind {
            CallerKind::User | CallerKind::Token | CallerKind::Login => self.home(),
            CallerKind::LoginNode => &self.campus.0[1],
            CallerKind::Desk => &self.campus.0[3],
            CallerKind::LentMachine | CallerKind::SealedJob(_) | CallerKind::LentLogin => self.lab(),
        }
    }

    /// Returns a caller's socket for gRPC, and the user id that the machine's kernel has for the caller.
    pub(super) fn controller_socket(&self, caller: &Caller) -> (PathBuf, u32) {
        let site = self.site_of(caller);
        let CallerKind::SealedJob(id) = caller.kind else { return (site.dir().join(CONTROLLER_SOCKET), caller.uid) };
        let pid = site.wait("the job sleeps", || processes(&[&format!("sleep\0{}", SEALED_SLEEP_S + id)]).pop());
        // The node's folder is closed to users, so the test reaches the socket by a hard link, as the job does.
        let socket = site.work().join(format!("job-{id}.sock"));
        fs::hard_link(site.dir().join(format!("nodes/{LAB}/guest-calls.sock")), &socket).unwrap();
        (socket, fs::metadata(format!("/proc/{pid}")).unwrap().uid())
    }
}

/// Runs `act` with this effective user and group id, which are what the peer of a Unix socket learns.
pub(super) fn as_uid<T>(uid: u32, act: impl FnOnce() -> T) -> T {
    struct BackToRoot;
    impl Drop for BackToRoot {
        fn drop(&mut self) {
            seteuid(Uid::from_raw(0)).unwrap();
            setegid(Gid::from_raw(0)).unwrap();
        }
    }
    let _paused = gpun_e2e::pause_traffic();
    let _back = BackToRoot;
    setegid(Gid::from_raw(uid)).unwrap();
    seteuid(Uid::from_raw(uid)).unwrap();
    act()
}
