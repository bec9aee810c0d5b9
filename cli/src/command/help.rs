//! `gpun --help`, which teaches, and versions.

use crate::{
    out::{Out, complain},
    slurm,
};

#[doc(hidden)]
pub use crate::former::command::help::*;

const FIRST_STEPS: &str = "\
gpun: share a campus's GPUs. The commands are Slurm's, and every job runs in a container.

First steps, on one machine:
  gpun up --nodes 2 --cpus 4 --mem 4000     a cluster of two virtual nodes on this machine
  export PATH=/var/lib/gpunion/bin:$PATH    sbatch, squeue and the others are links to gpun
  sbatch --wrap 'echo hello from $(hostname)'
  squeue; gpun why 1                        what runs, and why a job waits
  gpun down                                 stop it; no accepted job is lost";

const CLUSTER: &str = "\
The cluster is the folder that GPUN_DIR names; without it /etc/gpunion if that has a gpunion.toml,
else /var/lib/gpunion. `gpun COMMAND --help` describes a command.";

/// `gpun --version`.
pub fn version(args: &[String]) -> u8 {
    let mut out = Out::default();
    if args.iter().any(|arg| arg == "--json") {
        out.line(
            &serde_json::json!({ "version": env!("CARGO_PKG_VERSION"), "slurm": slurm::SLURM_SPOKEN }).to_string(),
        );
    } else {
        out.line(&format!("gpun {} (speaks Slurm {})", env!("CARGO_PKG_VERSION"), slurm::SLURM_SPOKEN));
    }
    out.finish(0)
}

/// `gpun --help`, or of one command.
pub fn run(args: &[String], status: u8) -> u8 {
    let (mut catalog, mut out) = (super::catalog(), Out::default());
    catalog.gpun.build();
    let help = match args.first() {
        None => {
            let slurm = catalog.slurm_names().join(" ");
            let template = format!(
                "{FIRST_STEPS}\n\nCommands of gpun:\n{{subcommands}}\n\nSlurm's commands, also as `gpun NAME`:\n  {slurm}\n\n{CLUSTER}"
            );
            catalog.gpun.help_template(template).render_help()
        }
        Some(name) => {
            let Some(command) = catalog.gpun.find_subcommand_mut(name) else {
                complain(&format!("gpun: there is no command `{name}`; try `{name} --help`"));
                return 2;
            };
            command.render_long_help()
        }
    };
    out.text(&help.to_string());
    out.finish(status)
}
