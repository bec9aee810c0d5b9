//! A controller's machine, a login node and a lent machine, with the jobs and the callers that the table tells apart.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf};

use gpun_e2e::{Account, Campus, Site, User, processes, small_image};
use gpun_proto::CONTROLLER_SOCKET;
use nix::unistd::{Gid, Uid, setegid, seteuid};

pub const ALICE: u32 = 61001;
pub const OPERATOR: u32 = 61002;
pub const HOME: &str = "m1";
pub const LAB: &str = "m3";
pub const REST_ADDRESS: &str = "127.0.0.1:6820";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    User,
    LoginNode,
    LentMachine,
    /// With the job's number.
    SealedJob(u32),
    Token,
    Login,
    LentLogin,
}

#[derive(Debug, Clone, Copy)]
pub struct Actor {
    pub kind: Kind,
    pub uid: u32,
}

/// A job that runs throughout the test.
#[derive(Debug)]
pub struct Job {
    pub id: u32,
    pub uid: u32,
    pub node: &'static str,
    is_sealed: bool,
}

pub struct Scene {
    campus: Campus,
    pub jobs: Vec<Job>,
}

impl Scene {
    pub fn up() -> Self {
        let campus = Campus::empty();
        let [home, login, lab, _] = &campus.0;
        home.begin_with(
            "[cluster]\nkill_wait_s = 2\ndef_mem_per_cpu = 200\n",
            &format!("rest_address = \"{REST_ADDRESS}\"\n"),
        );
        login.join(home, "--submit");
        lab.join(home, "--for=1h");
        // Tokens name their users.
        Account::new(home, "rights-user", ALICE);
        Account::new(home, "rights-operator", OPERATOR);
        home.sh(
            User::Root,
            "sacctmgr -i add account staff; sacctmgr -i add user rights-operator account=staff adminlevel=operator",
        );
        small_image(home);

        let mut scene = Self { campus, jobs: Vec::new() };
        for (uid, node) in [(ALICE, HOME), (ALICE, LAB), (0, HOME)] {
            let id =
                scene.home().sbatch(User::Guest(uid), &["-w", node, "-t60", "-o", "/dev/null", "--wrap", "sleep 3000"]);
            scene.jobs.push(Job { id, uid, node, is_sealed: false });
        }
        for uid in [ALICE, 0] {
            let id = scene.submit_sealed(uid, "-o /dev/null", "exec sleep $((7654000 + SLURM_JOB_ID))");
            scene.jobs.push(Job { id, uid, node: LAB, is_sealed: true });
        }
        for job in &scene.jobs {
            scene.home().wait_state(job.id, "RUNNING");
        }
        scene
    }

    pub fn home(&self) -> &Site {
        &self.campus.0[0]
    }

    pub fn lab(&self) -> &Site {
        &self.campus.0[2]
    }

    /// Submits a sealed job for the lab from the user's folder `pUID`.
    pub fn submit_sealed(&self, uid: u32, options: &str, script: &str) -> u32 {
        fs::write(self.home().work().join("script"), format!("#!/bin/sh\n{script}\n")).unwrap();
        let sbatch =
            format!("sbatch --parsable -w {LAB} -t60 --workspace=sync --container-image=../e.tar {options} ../script");
        self.home().sh(User::Guest(uid), &format!("mkdir -p p{uid}; cd p{uid}; {sbatch}")).trim().parse().unwrap()
    }

    pub fn actors(&self) -> Vec<Actor> {
        let mut actors = Vec::new();
        for kind in [Kind::User, Kind::LoginNode, Kind::LentMachine, Kind::Token, Kind::Login, Kind::LentLogin] {
            for uid in [ALICE, OPERATOR, 0] {
                actors.push(Actor { kind, uid });
            }
        }
        for job in self.jobs.iter().filter(|job| job.is_sealed) {
            actors.push(Actor { kind: Kind::SealedJob(job.id), uid: job.uid });
        }
        actors
    }

    /// Returns the machine on which an actor calls.
    pub fn site_of(&self, actor: &Actor) -> &Site {
        match actor.kind {
            Kind::User | Kind::Token | Kind::Login => self.home(),
            Kind::LoginNode => &self.campus.0[1],
            Kind::LentMachine | Kind::SealedJob(_) | Kind::LentLogin => self.lab(),
        }
    }

    /// Returns an actor's socket for gRPC, and the user id that the machine's kernel has for the actor.
    pub fn controller_socket(&self, actor: &Actor) -> (PathBuf, u32) {
        let site = self.site_of(actor);
        let Kind::SealedJob(id) = actor.kind else { return (site.dir().join(CONTROLLER_SOCKET), actor.uid) };
        let pid = site.wait("the job sleeps", || processes(&[&format!("sleep\0{}", 7_654_000 + id)]).pop());
        // The job has a hard link to this socket too. The node's folder itself is closed to users.
        let socket = site.work().join(format!("job-{id}.sock"));
        fs::hard_link(site.dir().join(format!("nodes/{LAB}/guest-calls.sock")), &socket).unwrap();
        (socket, fs::metadata(format!("/proc/{pid}")).unwrap().uid())
    }
}

/// Runs `act` with this effective user and group id, which are what the peer of a Unix socket learns.
pub fn as_uid<T>(uid: u32, act: impl FnOnce() -> T) -> T {
    struct BackToRoot;
    impl Drop for BackToRoot {
        fn drop(&mut self) {
            seteuid(Uid::from_raw(0)).unwrap();
            setegid(Gid::from_raw(0)).unwrap();
        }
    }
    let _back = BackToRoot;
    setegid(Gid::from_raw(uid)).unwrap();
    seteuid(Uid::from_raw(uid)).unwrap();
    act()
}
