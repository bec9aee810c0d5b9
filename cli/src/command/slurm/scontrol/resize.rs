//! Writes the scripts with which a job that has given up nodes corrects its environment.

use std::fs;

use gpun_compat::text::{count::condensed, hostlist};
use gpun_proto::{
    core::{command::JobRef, view::JobView},
    quick::BlockingClient,
};

use crate::{
    controller,
    out::{Out, complain},
    slurm,
};

/// The scripts unset these variables, because they were computed for the job's former nodes.
const OUTDATED_VARIABLES: [&str; 3] = ["SLURM_NPROCS", "SLURM_NTASKS", "SLURM_TASKS_PER_NODE"];

/// The syntax with which a family of shells changes variables.
struct Shell {
    extension: &'static str,
    set: &'static str,
    separator: char,
    unset: &'static str,
}

const SHELLS: [Shell; 2] = [
    Shell { extension: "sh", set: "export", separator: '=', unset: "unset" },
    Shell { extension: "csh", set: "setenv", separator: ' ', unset: "unsetenv" },
];

/// Writes the scripts to the current folder, if the caller runs in one of `jobs`.
///
/// `scontrol` cannot change the variables of the shell that called it, so that shell has to source a script.
pub(crate) fn write_scripts(client: &mut BlockingClient, jobs: &JobRef, out: &mut Out) -> u8 {
    let Some(own_job) = slurm::variable("SLURM_JOB_ID") else { return 0 };
    let listed = match controller::list_jobs(client, &controller::request_jobs([jobs])) {
        Ok(listed) => listed,
        Err(error) => return slurm::failed("slurm_load_jobs error: ", &error),
    };
    let Some(view) = listed.jobs.iter().find(|view| view.job.id.to_string() == own_job) else { return 0 };
    let name = format!("slurm_job_{own_job}_resize");
    for Shell { extension, set, separator, unset } in SHELLS {
        let mut text = String::new();
        for (variable, value) in updated_variables(view) {
            text.push_str(&format!("{set} {variable}{separator}\"{value}\"\n"));
        }
        for variable in OUTDATED_VARIABLES {
            text.push_str(&format!("{unset} {variable}\n"));
        }
        if let Err(error) = fs::write(format!("{name}.{extension}"), text) {
            complain(&format!("scontrol: error: the job was shrunk, but writing {name}.{extension} failed: {error}"));
            return 1;
        }
    }
    out.line("To reset Slurm environment variables, execute");
    out.line(&format!("  For bash or sh shells:  . ./{name}.sh\n  For csh shells:         source ./{name}.csh"));
    0
}

fn updated_variables(view: &JobView) -> [(&'static str, String); 5] {
    let cpus: Vec<u32> = view.job.run.iter().flat_map(|run| &run.allocs).map(|alloc| alloc.cpus.len() as u32).collect();
    let nodes = hostlist::compress(&view.nodes);
    let count = view.nodes.len().to_string();
    [
        ("SLURM_NODELIST", nodes.clone()),
        ("SLURM_JOB_NODELIST", nodes),
        ("SLURM_NNODES", count.clone()),
        ("SLURM_JOB_NUM_NODES", count),
        ("SLURM_JOB_CPUS_PER_NODE", condensed(&cpus)),
    ]
}
