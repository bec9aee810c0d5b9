//! A lab's three workstations, and a campus of a controller and another lab's machine. Each has its own accounts, homes
//! and address.

use std::fs;

use crate::{
    User,
    gpus::{build_hardware, gpu},
    guide::{CLONE, GuideMachines, LOAD_DRIVER},
    program, small_image,
};

/// The options of a sealed job. The default image needs the internet.
pub const SEALED: &str = "--workspace=sync --container-image=/usr/share/doc/e.tar";

pub struct Lab {
    pub machines: GuideMachines,
    /// Root of the machine that has the lab's queue at present.
    pub operator: &'static str,
    _hardware: tempfile::TempDir,
}

/// Returns a guide's text, adapted to these machines.
pub fn guide(name: &str) -> String {
    let text = fs::read_to_string(format!("{CLONE}/docs/guides/{name}.md")).unwrap();
    text.replace("--wait --workspace=sync", &format!("--quiet --wait {SEALED}")).replace("Submitted batch job 3\n", "")
}

impl Lab {
    /// Creates the machines, on which the package is installed and nothing runs.
    pub fn installed() -> Self {
        let names = ["ws1", "ws2", "ws3", "lab1", "head"];
        let model = |index| if names[index] == "lab1" { "H100" } else { "A100" };
        let with_gpus = [0, 1, 2, 3].map(|index| (names[index], "", gpu(model(index), 128, index as u32, 1)));
        let hardware = build_hardware(&with_gpus);
        let machines = GuideMachines::new(&names, LOAD_DRIVER);
        let folders = &machines.folders;
        folders.sh(User::Root, &format!("'{CLONE}/e2e/guides/prepare-lab' {:?} {:?}", program("."), hardware.path()));
        fs::copy(small_image(folders), folders.work().join("doc/e.tar")).unwrap();
        Self { machines, operator: "root@ws1", _hardware: hardware }
    }

    /// Starts a cluster on `head`, to which the lab `physics` lends `lab1`.
    pub fn start_campus(&mut self) {
        self.sh("root@head", "gpun up --address 10.77.5.2; gpun drain; sacctmgr -i add account physics");
        let printed = self.sh("root@head", "gpun invite --apart --lab physics");
        self.sh("root@lab1", &format!("{}{LOAD_DRIVER}", printed.lines().last().unwrap()));
    }

    /// Runs the commands in a guide's text, which must print what it shows.
    #[track_caller]
    pub fn follow(&mut self, text: &str) {
        let different = self.machines.follow(text);
        assert!(different.is_empty(), "these commands print something else than the guide shows: {different:#?}");
    }

    /// Runs a line that must succeed. `who` is `USER@MACHINE`.
    #[track_caller]
    pub fn sh(&self, who: &str, line: &str) -> String {
        let (user, machine) = who.split_once('@').unwrap();
        self.machines.run(machine, user, line)
    }

    #[track_caller]
    pub fn refuses(&self, who: &str, line: &str, why: &str) {
        let printed = self.sh(who, &format!("if {line}; then exit 1; fi"));
        assert!(printed.contains(why), "{line}: {printed}");
    }

    pub fn sbatch(&self, who: &str, options: &str, script: &str) -> u32 {
        let printed = self.sh(who, &format!("sbatch --parsable --mem=100M {options} --wrap '{script}'"));
        printed.lines().last().unwrap().parse().unwrap()
    }

    pub fn wait(&self, who: &str, condition: &str) {
        self.sh(who, &format!("until {condition}; do sleep 0.1; done"));
    }

    /// Waits until a job's state and node begin with `state`.
    pub fn wait_state(&self, job: u32, state: &str) {
        self.wait(self.operator, &format!("squeue -h -t all -j {job} -o '%T %N' | grep -q '^{state}'"));
    }
}
