//! Chooses the command from the program's name and arguments. Each command has its own file.

mod as_user;
pub mod completion;
pub mod help;
mod key_shell;
pub(crate) mod man;
mod operator;
mod owner;
mod slurm;
mod user;

use std::{ffi::OsString, path::Path};

use clap::{Arg, ArgAction, FromArgMatches, Subcommand, builder::Styles};
use gpun_compat as compat;

use self::operator::{announce, audit, bar, install_links, invite, logs, people, reload, report, sim};
pub use self::operator::{controller, down, import, machines, status, up};
pub use self::owner::{doctor, drain, join};
use self::owner::{leave, policy, resume, slurm_hooks, take};
pub use self::slurm::{
    sacct, sacctmgr, salloc, sattach, sbatch, sbcast, scancel, scontrol, sdiag, sinfo, squeue, srun, sstat,
};
use self::slurm::{scrontab, seff, sprio, sreport, sshare};
pub use self::user::{checkpoint, why};
use self::user::{
    checkpoints, devices, extend, login, notebook, publish, rehearse, restore, session, signin, ssh, ssh_config, token,
    top, web, workspace,
};
use crate::{
    catalog::{Catalog, SlurmCommand},
    machine::trials,
    out::{Out, complain},
};

/// Slurm's commands. Each name may be a link to this program.
const SLURM: [SlurmCommand; 18] = [
    SlurmCommand { name: "sbatch", flags: || compat::submit::sbatch::COMMAND.flags(), run: sbatch::run },
    SlurmCommand { name: "squeue", flags: || compat::squeue::options::COMMAND.flags(), run: squeue::run },
    SlurmCommand { name: "sinfo", flags: || compat::sinfo::options::COMMAND.flags(), run: sinfo::run },
    SlurmCommand { name: "scancel", flags: || compat::scancel::COMMAND.flags(), run: scancel::run },
    SlurmCommand { name: "scontrol", flags: || compat::scontrol::options::COMMAND.flags(), run: scontrol::run },
    SlurmCommand { name: "srun", flags: || compat::step::srun::COMMAND.flags(), run: srun::run },
    SlurmCommand { name: "salloc", flags: || compat::submit::salloc::COMMAND.flags(), run: salloc::run },
    SlurmCommand { name: "sattach", flags: || compat::step::sattach::COMMAND.flags(), run: sattach::run },
    SlurmCommand { name: "sbcast", flags: || compat::step::sbcast::COMMAND.flags(), run: sbcast::run },
    SlurmCommand { name: "sacct", flags: || compat::sacct::options::COMMAND.flags(), run: sacct::run },
    SlurmCommand { name: "sacctmgr", flags: || sacctmgr::FLAGS.iter().collect(), run: sacctmgr::run },
    SlurmCommand { name: "sprio", flags: || compat::sprio::options::COMMAND.flags(), run: sprio::run },
    SlurmCommand { name: "sshare", flags: || compat::sshare::options::COMMAND.flags(), run: sshare::run },
    SlurmCommand { name: "sstat", flags: || compat::sstat::options::COMMAND.flags(), run: sstat::run },
    SlurmCommand { name: "sdiag", flags: || compat::sdiag::options::COMMAND.flags(), run: sdiag::run },
    SlurmCommand { name: "sreport", flags: || compat::sreport::options::COMMAND.flags(), run: sreport::run },
    SlurmCommand { name: "seff", flags: || compat::seff::COMMAND.flags(), run: seff::run },
    SlurmCommand { name: "scrontab", flags: || compat::scrontab::options::COMMAND.flags(), run: scrontab::run },
];

/// The names of Slurm's commands.
pub(crate) const SLURM_NAMES: [&str; SLURM.len()] = {
    let mut names = [""; SLURM.len()];
    let mut index = 0;
    while index < names.len() {
        names[index] = SLURM[index].name;
        index += 1;
    }
    names
};

// Values are kept as text and checked by the command: clap's errors have exit status 2, and an invalid value has 1.
#[derive(Subcommand)]
enum OwnCommand {
    Up(up::Options),
    Down(down::Options),
    Reload(reload::Options),
    Status(status::Options),
    Devices(devices::Options),
    Top(top::Options),
    Doctor(doctor::Options),
    Drain(drain::Options),
    Resume(resume::Options),
    Take(take::Options),
    SlurmProlog(slurm_hooks::PrologOptions),
    SlurmEpilog(slurm_hooks::EpilogOptions),
    Policy(policy::Options),
    Checkpoint(checkpoint::Options),
    Checkpoints(checkpoints::Options),
    Restore(restore::Options),
    Try(rehearse::Options),
    Why(why::Options),
    Session(session::Options),
    Ssh(ssh::Options),
    SshConfig(ssh_config::Options),
    Notebook(notebook::Options),
    Publish(publish::Options),
    Extend(extend::Options),
    Web(web::Options),
    Token(token::Options),
    Signin(signin::Options),
    Signout(signin::SignOutOptions),
    Report(report::Options),
    Sim(sim::Options),
    Workspace(workspace::Options),
    Login(login::Options),
    Import(import::Options),
    Controller(controller::Options),
    Invite(invite::Options),
    Join(join::Options),
    Leave(leave::Options),
    Announce(announce::Options),
    People(people::Options),
    Bar(bar::Options),
    Logs(logs::Options),
    Audit(audit::Options),
    Machines(machines::Options),
    InstallLinks(install_links::Options),
    Completion(completion::Options),
    Man(man::Options),
}

impl OwnCommand {
    fn run(&self, out: &mut Out) -> anyhow::Result<u8> {
        match self {
            Self::Up(options) => up::run(options, out),
            Self::Reload(options) => reload::run(options, out),
            Self::Down(options) => down::run(options, out),
            Self::Status(options) => status::run(options, out),
            Self::Devices(options) => devices::run(options, out),
            Self::Top(options) => top::run(options, out),
            Self::Doctor(options) => doctor::run(options, out),
            Self::Drain(options) => drain::run(options, out),
            Self::Resume(options) => resume::run(options, out),
            Self::Checkpoint(options) => checkpoint::run(options, out),
            Self::Checkpoints(options) => checkpoints::run(options, out),
            Self::Restore(options) => restore::run(options, out),
            Self::Try(options) => rehearse::run(options, out),
            Self::Take(options) => take::run(options, out),
            Self::SlurmProlog(options) => slurm_hooks::run_prolog(options, out),
            Self::SlurmEpilog(options) => slurm_hooks::run_epilog(options, out),
            Self::Policy(options) => policy::run(options, out),
            Self::Why(options) => why::run(options, out),
            Self::Session(options) => session::run(options, out),
            Self::Ssh(options) => ssh::run(options, out),
            Self::SshConfig(options) => ssh_config::run(options, out),
            Self::Notebook(options) => notebook::run(options, out),
            Self::Publish(options) => publish::run(options, out),
            Self::Extend(options) => extend::run(options, out),
            Self::Web(options) => web::run(options, out),
            Self::Signin(options) => signin::run(options, out),
            Self::Signout(options) => signin::sign_out(options, out),
            Self::Token(options) => token::run(options, out),
            Self::Report(options) => report::run(options, out),
            Self::Sim(options) => sim::run(options, out),
            Self::Workspace(options) => workspace::run(options, out),
            Self::Login(options) => login::run(options, out),
            Self::Import(options) => import::run(options, out),
            Self::Controller(options) => controller::run(options, out),
            Self::Invite(options) => invite::run(options, out),
            Self::Join(options) => join::run(options, out),
            Self::Leave(options) => leave::run(options, out),
            Self::Audit(options) => audit::run(options, out),
            Self::Logs(options) => logs::run(options, out),
            Self::Announce(options) => announce::run(options, out),
            Self::People(options) => people::run(options, out),
            Self::Bar(options) => bar::run(options, out),
            Self::Machines(options) => machines::run(options, out),
            Self::InstallLinks(options) => install_links::run(options, out),
            Self::Completion(options) => completion::run(options, out),
            Self::Man(options) => man::run(options, out),
        }
    }
}

/// Describes all commands. That takes time, so Slurm's commands run without it.
pub(crate) fn catalog() -> Catalog {
    let gpun = OwnCommand::augment_subcommands(clap::Command::new("gpun")).mut_subcommands(|command| {
        // A value may begin with a dash, and the last value of a repeated option counts.
        let command = command.args_override_self(true).mut_args(|arg| {
            let is_option_with_value = !arg.is_positional() && arg.get_action().takes_values();
            // The arguments of `gpun try` are those of sbatch.
            let is_command_line = arg.is_required_set() && arg.is_allow_hyphen_values_set();
            arg.allow_hyphen_values(is_option_with_value || is_command_line)
        });
        // Every command accepts `--json`, but only those that print JSON list it.
        let has_json = command.get_arguments().any(|arg| arg.get_id() == "json");
        if has_json {
            command
        } else {
            command.arg(Arg::new("json").long("json").action(ArgAction::SetTrue).hide(true))
        }
    });
    Catalog { slurm: &SLURM, gpun: gpun.disable_help_subcommand(true).styles(Styles::plain()) }
}

/// Runs the command that `args` selects, and returns its exit status. The first argument is the program's name.
pub fn run(args: impl IntoIterator<Item = OsString>) -> u8 {
    // Bytes that are not UTF-8 become replacement characters, so a later lookup of such a name fails with a message.
    let mut args =
        args.into_iter().map(|arg| arg.into_string().unwrap_or_else(|arg| arg.to_string_lossy().into_owned()));
    let program = args.next().unwrap_or_default();
    let program_name = Path::new(&program).file_name().unwrap_or_default().to_string_lossy();
    let args: Vec<String> = args.collect();
    if program_name == gpun_proto::AS_USER_PROGRAM {
        return as_user::run();
    }
    // An interactive login puts a dash before its shell's name.
    if program_name.trim_start_matches('-') == gpun_host::folders::KEY_SHELL {
        return key_shell::run(&args);
    }
    if let Some(command) = slurm_command(&program_name) {
        return (command.run)(&args);
    }
    let Some((name, rest)) = args.split_first() else { return help::run(&[], 2) };
    if let Some(command) = slurm_command(name) {
        return (command.run)(rest);
    }
    match name.as_str() {
        "help" | "--help" | "-h" => help::run(rest, 0),
        "version" | "--version" | "-V" => help::version(rest),
        trials::ENTRY_COMMAND => trials::enter(rest),
        _ if OwnCommand::has_subcommand(name) => run_own(name, &args),
        _ => help::refuse_unknown(name),
    }
}

fn slurm_command(name: &str) -> Option<&'static SlurmCommand> {
    SLURM.iter().find(|command| command.name == name)
}

fn parse(args: &[String]) -> Result<OwnCommand, clap::Error> {
    let line = std::iter::once("gpun").chain(args.iter().map(String::as_str));
    OwnCommand::from_arg_matches(&catalog().gpun.try_get_matches_from(line)?)
}

fn run_own(name: &str, args: &[String]) -> u8 {
    let mut out = Out::default();
    match parse(args).map(|command| command.run(&mut out)) {
        Ok(Ok(status)) => out.finish(status),
        Ok(Err(error)) => {
            out.flush();
            complain(&format!("gpun {name}: {error:#}"));
            1
        }
        Err(error) if error.use_stderr() => {
            // clap's plain text drops control characters. The ANSI form keeps them, and `complain` makes them visible.
            complain(error.render().ansi().to_string().trim_end());
            2
        }
        Err(help) => {
            out.text(&help.to_string());
            out.finish(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind::{
        DisplayHelp, InvalidSubcommand, InvalidValue, MissingRequiredArgument, TooManyValues, UnknownArgument,
    };

    use super::*;
    use crate::catalog::examples_of;

    fn words(line: &str) -> Vec<String> {
        let parts = line.split('\'').zip([false, true].into_iter().cycle());
        let words =
            parts.flat_map(|(part, is_quoted)| if is_quoted { vec![part] } else { part.split_whitespace().collect() });
        words.map(str::to_owned).collect()
    }

    #[test]
    fn every_spelling_is_read() {
        catalog().gpun.debug_assert();
        let rows: [(&str, &str, &[&str]); 10] = [
            ("up --dir a --dir=b", "dir", &["b"]),
            ("up --dir=", "dir", &[""]),
            ("up --gres a:1 --gres=b:2 --json --json", "gres", &["a:1", "b:2"]),
            ("up --nodes -1", "nodes", &["-1"]),
            ("import -oa f", "output", &["a"]),
            ("import f -o b -o a", "output", &["a"]),
            ("import -- --gres", "conf", &["--gres"]),
            ("drain --reason --now --json", "reason", &["--now"]),
            ("controller backup -", "operand", &["-"]),
            ("devices a --json b", "nodes", &["a", "b"]),
        ];
        for (line, id, right) in rows {
            let matches = catalog().gpun.try_get_matches_from(words(&format!("gpun {line}"))).unwrap();
            let values: Vec<&String> = matches.subcommand().unwrap().1.get_many(id).unwrap().collect();
            assert_eq!(values, right, "{line}");
        }
    }

    #[test]
    fn bad_lines_are_refused() {
        for (line, kind) in [
            ("upp", InvalidSubcommand),
            ("up --dri x", UnknownArgument),
            ("up -\u{e9}", UnknownArgument),
            ("up --dir", InvalidValue),
            ("up --stay=1", TooManyValues),
            ("why 1 2", UnknownArgument),
            ("why", MissingRequiredArgument),
            ("why -h", DisplayHelp),
        ] {
            assert_eq!(parse(&words(line)).err().map(|error| error.kind()), Some(kind), "{line}");
        }
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        for command in catalog().gpun.get_subcommands() {
            let examples = examples_of(command);
            assert!(!examples.is_empty(), "{command}");
            for (line, _) in examples {
                for call in line.split("gpun ").skip(1).filter_map(|rest| rest.split(['&', '|', '>', ')']).next()) {
                    assert!(parse(&words(call)).is_ok(), "{line}");
                }
            }
        }
    }
}
