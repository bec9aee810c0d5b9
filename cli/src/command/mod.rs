//! The commands, each in its own file, and which of them is meant.

pub mod checkpoint;
pub mod checkpoints;
pub mod completion;
pub mod controller;
mod devices;
pub mod doctor;
pub mod down;
pub mod drain;
pub mod help;
pub mod import;
pub mod install_links;
pub mod invite;
pub mod join;
pub mod later;
pub mod leave;
pub mod machines;
pub mod man;
pub mod restore;
pub mod resume;
pub mod sacct;
pub mod sacctmgr;
pub mod salloc;
pub mod sattach;
pub mod sbatch;
pub mod sbcast;
pub mod scancel;
pub mod scontrol;
pub mod sdiag;
pub mod sinfo;
pub mod squeue;
pub mod srun;
pub mod sstat;
pub mod status;
mod top;
pub mod up;
pub mod why;

use std::{ffi::OsString, path::Path};

use gpun_compat::{option::Flag, step, submit};

use crate::{
    args::{Args, Usage},
    out::{Out, complain},
};

#[doc(hidden)]
pub use crate::former::command::*;

/// Slurm's command names, each of which may be a link to this program.
pub const SLURM_NAMES: [&str; 16] = [
    "sbatch", "squeue", "sinfo", "scancel", "scontrol", "srun", "salloc", "sattach", "sbcast", "sacct", "sacctmgr",
    "sprio", "sshare", "sstat", "sdiag", "sreport",
];

/// gpun's own commands.
pub const OWN: [&Usage; 21] = [
    &up::USAGE,
    &down::USAGE,
    &status::USAGE,
    &devices::USAGE,
    &top::USAGE,
    &doctor::USAGE,
    &drain::USAGE,
    &resume::RESUME,
    &checkpoint::USAGE,
    &checkpoints::LIST,
    &restore::RESTORE,
    &why::USAGE,
    &import::USAGE,
    &controller::USAGE,
    &invite::INVITE,
    &join::USAGE,
    &leave::LEAVE,
    &machines::USAGE,
    &install_links::USAGE,
    &completion::USAGE,
    &man::USAGE,
];

/// The options of a Slurm command; `None` for one that this version does not have yet.
pub fn flags(name: &str) -> Option<Vec<&'static Flag>> {
    Some(match name {
        "sacct" => gpun_compat::sacct::options::COMMAND.flags(),
        "sacctmgr" => sacctmgr::FLAGS.iter().collect(),
        "salloc" => submit::salloc::COMMAND.flags(),
        "sattach" => step::sattach::COMMAND.flags(),
        "sbatch" => submit::sbatch::COMMAND.flags(),
        "sbcast" => step::sbcast::COMMAND.flags(),
        "scancel" => gpun_compat::scancel::COMMAND.flags(),
        "scontrol" => gpun_compat::scontrol::options::COMMAND.flags(),
        "sdiag" => gpun_compat::sdiag::options::COMMAND.flags(),
        "sinfo" => gpun_compat::sinfo::options::COMMAND.flags(),
        "squeue" => gpun_compat::squeue::options::COMMAND.flags(),
        "srun" => step::srun::COMMAND.flags(),
        "sstat" => gpun_compat::sstat::options::COMMAND.flags(),
        _ => return None,
    })
}

/// Runs the command that the arguments mean, the program's name first; gives the exit status.
pub fn run(args: impl IntoIterator<Item = OsString>) -> u8 {
    // Slurm's texts are UTF-8 to us; what is not is shown with a replacement and refused by whoever looks it up.
    let mut args =
        args.into_iter().map(|arg| arg.into_string().unwrap_or_else(|arg| arg.to_string_lossy().into_owned()));
    let program = args.next().unwrap_or_default();
    let called = Path::new(&program).file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
    if SLURM_NAMES.contains(&called.as_str()) {
        return slurm(&called, &args.collect::<Vec<_>>());
    }
    let Some(name) = args.next() else {
        return help::run(&[], 2);
    };
    let rest: Vec<String> = args.collect();
    if SLURM_NAMES.contains(&name.as_str()) { slurm(&name, &rest) } else { own(&name, &rest) }
}

fn slurm(name: &str, args: &[String]) -> u8 {
    match name {
        "sacct" => sacct::run(args),
        "salloc" => salloc::run(args),
        "sattach" => sattach::run(args),
        "sbatch" => sbatch::run(args),
        "sbcast" => sbcast::run(args),
        "squeue" => squeue::run(args),
        "sdiag" => sdiag::run(args),
        "sinfo" => sinfo::run(args),
        "scancel" => scancel::run(args),
        "sacctmgr" => sacctmgr::run(args),
        "scontrol" => scontrol::run(args),
        "srun" => srun::run(args),
        "sstat" => sstat::run(args),
        _ => later::run(name, args),
    }
}

fn own(name: &str, args: &[String]) -> u8 {
    match name {
        "up" => with(&up::USAGE, args, up::run),
        "down" => with(&down::USAGE, args, down::run),
        "status" => with(&status::USAGE, args, status::run),
        "devices" => with(&devices::USAGE, args, devices::run),
        "top" => with(&top::USAGE, args, top::run),
        "doctor" => with(&doctor::USAGE, args, doctor::run),
        "drain" => with(&drain::USAGE, args, drain::run),
        "resume" => with(&resume::RESUME, args, resume::resume),
        "checkpoint" => with(&checkpoint::USAGE, args, checkpoint::run),
        "checkpoints" => with(&checkpoints::LIST, args, checkpoints::list),
        "restore" => with(&restore::RESTORE, args, restore::restore),
        "why" => with(&why::USAGE, args, why::run),
        "import" => with(&import::USAGE, args, import::run),
        "controller" => with(&controller::USAGE, args, controller::run),
        "invite" => with(&invite::INVITE, args, invite::invite),
        "join" => with(&join::USAGE, args, join::run),
        "leave" => with(&leave::LEAVE, args, leave::leave),
        "machines" => with(&machines::USAGE, args, machines::run),
        "install-links" => with(&install_links::USAGE, args, install_links::run),
        "man" => with(&man::USAGE, args, man::run),
        "completion" => with(&completion::USAGE, args, completion::run),
        "help" | "--help" | "-h" => help::run(args, 0),
        "version" | "--version" | "-V" => help::version(args),
        _ => {
            complain(&format!("gpun: there is no command `{name}`"));
            complain("Commands are listed by `gpun --help`.");
            2
        }
    }
}

/// Reads a command's arguments and runs it; what goes wrong is said with its causes.
fn with(usage: &Usage, args: &[String], run: impl FnOnce(&Args, &mut Out) -> anyhow::Result<u8>) -> u8 {
    let args = match usage.parse(args) {
        Ok(args) => args,
        Err(wrong) => {
            complain(&format!("{}: {wrong}", usage.command));
            complain(&format!("Options are listed by `{} --help`.", usage.command));
            return 2;
        }
    };
    let mut out = Out::default();
    if args.has("--help") {
        out.text(&usage.help());
        return out.finish(0);
    }
    match run(&args, &mut out) {
        Ok(status) => out.finish(status),
        Err(error) => {
            out.flush();
            complain(&format!("{}: {error:#}", usage.command));
            1
        }
    }
}
