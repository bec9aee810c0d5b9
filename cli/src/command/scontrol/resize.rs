//! The scripts with which a job that has given up nodes corrects its variables.

use std::fs;

use gpun_compat::text::{count::condensed, hostlist};
use gpun_proto::{
    core::{command::JobRef, view::JobView},
    quick::Quick,
};

use crate::{
    controller,
    out::{Out, complain},
    slurm,
};

/// These were counted for the nodes that the job had.
const OUTDATED: [&str; 3] = ["SLURM_NPROCS", "SLURM_NTASKS", "SLURM_TASKS_PER_NODE"];

/// Writes them to the present folder if the caller runs in one of these jobs; gives the exit status.
pub fn write_scripts(quick: &mut Quick, jobs: &JobRef, out: &mut Out) -> u8 {
    let Some(own) = slurm::variable("SLURM_JOB_ID") else { return 0 };
    let found = match controller::list_jobs(quick, &controller::request_jobs([jobs])) {
        Ok(found) => found,
        Err(error) => return slurm::failed("slurm_load_jobs error: ", &error),
    };
    let Some(view) = found.jobs.iter().find(|view| view.job.id.to_string() == own) else { return 0 };
    let name = format!("slurm_job_{own}_resize");
    for (shell, set, sign, unset) in [("sh", "export", '=', "unset"), ("csh", "setenv", ' ', "unsetenv")] {
        let set = variables(view).map(|(name, value)| format!("{set} {name}{sign}\"{value}\"\n"));
        let text = set.concat() + &OUTDATED.map(|name| format!("{unset} {name}\n")).concat();
        if let Err(error) = fs::write(format!("{name}.{shell}"), text) {
            complain(&format!("scontrol: error: the job has shrunk, but {name}.{shell} cannot be written: {error}"));
            return 1;
        }
    }
    out.line("To reset Slurm environment variables, execute");
    out.line(&format!("  For bash or sh shells:  . ./{name}.sh\n  For csh shells:         source ./{name}.csh"));
    0
}

fn variables(view: &JobView) -> [(&'static str, String); 5] {
    let cpus: Vec<u32> = view.job.run.iter().flat_map(|run| &run.allocs).map(|alloc| alloc.cpus.len() as u32).collect();
    let (nodes, count) = (hostlist::compress(&view.nodes), view.nodes.len().to_string());
    [
        ("SLURM_NODELIST", nodes.clone()),
        ("SLURM_JOB_NODELIST", nodes),
        ("SLURM_NNODES", count.clone()),
        ("SLURM_JOB_NUM_NODES", count),
        ("SLURM_JOB_CPUS_PER_NODE", condensed(&cpus)),
    ]
}
