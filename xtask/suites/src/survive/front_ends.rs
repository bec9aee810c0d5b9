//! Runs programs that submit to Slurm for their users, with tasks on two machines that have addresses of their own.
//!
//! The machine `home` is the login node, with OpenSSH and a registry. No machine has a route to the outside, so all that
//! the programs would download is fetched first. The scripts are in `e2e/programs/front-ends`.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use gpun_testkit::shell;

use super::install_from_conda_forge;
use super::linked_cluster::{ClusterPlan, JobKind, LinkedCluster, MoveSite, Storage};
use super::machine::LinkSpeed;

pub(super) struct FrontEnd {
    /// The argument that selects it in the scripts.
    name: &'static str,
    description: &'static str,
}

const FRONT_ENDS: [FrontEnd; 4] = [
    FrontEnd {
        name: "shell",
        description: "front end: a shell, with `ssh` to a second address, `useradd`, and two time limits",
    },
    FrontEnd { name: "torchx", description: "front end: TorchX, two replicas with their own logs" },
    FrontEnd {
        name: "dstack",
        description: "front end: dstack's Slurm back end with an image; no server, a script as runner",
    },
    FrontEnd { name: "skypilot", description: "front end: SkyPilot, a task with an image on two nodes" },
];

/// Returns the programs whose description contains `filter`.
pub(super) fn select(filter: &str) -> Vec<&'static FrontEnd> {
    FRONT_ENDS.iter().filter(|program| program.description.contains(filter)).collect()
}

/// Runs the programs, prints a table, and fails unless all have worked. They are installed in `tools`.
pub(super) fn run(site: &MoveSite, programs: &[&FrontEnd], sources: &Path, tools: &Path) -> Result<()> {
    if programs.is_empty() {
        return Ok(());
    }
    let scripts = sources.join("front-ends");
    // SkyPilot demands this version on the nodes.
    install_from_conda_forge(&tools.join("python"), &["python=3.10", "pip", "uv"])?;
    shell::run(Command::new(scripts.join("install")).arg(tools))?;

    println!("\n| program | result |\n| --- | --- |");
    let plan = ClusterPlan { kind: JobKind::Plain, link: LinkSpeed::Unshaped, storage: Storage::OwnDisks };
    let mut failures = 0;
    for FrontEnd { name, description } in programs {
        let outcome = site.with_prepared_cluster(plan, name_machines_and_user, |cluster| {
            let home = &cluster.network.home;
            let log = File::create(cluster.work_folder().join("log"))?;
            let mut login_node = home.command(scripts.join("login-node"));
            login_node.arg(name).arg(tools).arg(cluster.work_folder()).env("GPUN_DIR", cluster.folder(home));
            shell::run(login_node.stdout(log.try_clone()?).stderr(log))
        });
        match outcome {
            Ok(()) => println!("| {description} | works |"),
            Err(error) => {
                println!("| {description} | **fails**: {} |", format!("{error:#}").replace('\n', " "));
                failures += 1;
            }
        }
    }
    ensure!(failures == 0, "{failures} of {} programs have failed", programs.len());
    Ok(())
}

/// Gives each machine a name that the others resolve and a second address, and the jobs' user a shell and the work folder as a home.
fn name_machines_and_user(cluster: &LinkedCluster) -> Result<()> {
    let mut hosts = "127.0.0.1 localhost\n".to_owned();
    hosts.extend(cluster.machines().map(|machine| format!("{} {}\n", machine.address, machine.name)));
    for (index, machine) in cluster.machines().into_iter().enumerate() {
        machine.run_script(&format!("ip address add 192.0.2.{}/32 dev lo", index + 1))?;
        let folder = cluster.folder(machine);
        fs::write(folder.join("hosts"), &hosts)?;
        machine.run_script(&format!(
            "hostname {}; cd '{}'; sed '/^nobody:/s|[^:]*:[^:]*$|{}:/bin/bash|' /etc/passwd > passwd
             mount --bind hosts /etc/hosts; mount --bind passwd /etc/passwd",
            machine.name,
            folder.display(),
            cluster.work_folder().display()
        ))?;
    }
    Ok(())
}
