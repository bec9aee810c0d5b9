//! `gpun completion`: what a shell offers behind Tab, made from the option tables.

use anyhow::bail;
use clap::{Arg, ArgAction, Args, Command, ValueHint};
use clap_complete::Shell;
use gpun_compat::{
    option::{Support, Takes},
    scontrol::options,
};
use serde_json::json;

use crate::{
    catalog::{SlurmCommand, examples},
    out::Out,
};

/// Print a script with which a shell completes commands and options.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun completion bash >/etc/bash_completion.d/gpun", "for every user's bash"),
    ("source <(gpun completion zsh)", "for this zsh"),
    ("gpun completion fish >~/.config/fish/completions/gpun.fish", "for one user's fish"),
]))]
pub struct Options {
    /// bash, zsh or fish
    shell: String,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Prints the script.
///
/// # Errors
/// There is none for this shell.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let shell = args.shell.as_str();
    let script = script(match shell {
        "bash" => Shell::Bash,
        "zsh" => Shell::Zsh,
        "fish" => Shell::Fish,
        other => bail!("there is no completion for `{other}`: choose bash, zsh or fish"),
    });
    if args.json {
        out.line(&json!({ "shell": shell, "script": script }).to_string());
    } else {
        out.text(&script);
    }
    Ok(0)
}

/// One script for `gpun` and for each of Slurm's names.
fn script(shell: Shell) -> String {
    let catalog = super::catalog();
    let slurm: Vec<Command> = catalog.slurm.iter().map(describe).collect();
    let gpun = catalog.gpun.version(env!("CARGO_PKG_VERSION")).subcommands(slurm.clone());
    let mut script = Vec::new();
    for mut command in std::iter::once(gpun).chain(slurm) {
        let name = command.get_name().to_owned();
        clap_complete::generate(shell, &mut command, name, &mut script);
    }
    String::from_utf8_lossy(&script).into_owned()
}

/// A Slurm command's table in clap's terms, without the options that are refused. Nothing is parsed with it.
fn describe(command: &SlurmCommand) -> Command {
    let flags = (command.flags)();
    let options = flags.into_iter().filter(|flag| !matches!(flag.support, Support::Refused(_))).map(|flag| {
        let action = if flag.takes == Takes::Nothing { ArgAction::SetTrue } else { ArgAction::Set };
        let values = match flag.takes {
            Takes::Nothing => 0..=0,
            Takes::Value(_) => 1..=1,
            Takes::Optional(_) | Takes::Perhaps(_) => 0..=1,
        };
        Arg::new(flag.long).long(flag.long).short(flag.short).help(flag.help).action(action).num_args(values)
    });
    let operands = Arg::new("OPERAND").num_args(0..);
    let operands = match command.name {
        "scontrol" => operands.value_parser(options::KEYWORDS.iter().map(|(word, _)| *word).collect::<Vec<_>>()),
        _ => operands.value_hint(ValueHint::AnyPath),
    };
    Command::new(command.name).about("As in Slurm").disable_help_flag(true).args(options).arg(operands)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// What bash offers behind a line whose last word is being typed.
    fn offered(line: &[&str]) -> String {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(script(Shell::Bash).as_bytes()).unwrap();
        let driver = r#"source "$0"; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
            function=$(complete -p "${1##*/}" | sed 's/.*-F \([^ ]*\).*/\1/')
            "$function" "$1" "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}""#;
        let output =
            std::process::Command::new("bash").args(["-c", driver]).arg(file.path()).args(line).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    #[test]
    fn bash_offers_what_the_tables_say() {
        for (line, right) in [
            (&["sbatch", "--cpus-per-t"][..], "--cpus-per-task"),
            (&["sacct", "--starttim"], "--starttime"),
            (&["sacctmgr", "--readon"], "--readonly"),
            (&["gpun", "squeue", "--only-j"], "--only-job-state"),
            (&["gpun", "install-l"], "install-links"),
            (&["gpun", "install-links", "--j"], "--json"),
            (&["gpun", "down", "--keep"], "--keep-jobs"),
            (&["/opt/bin/scontrol", "requeueh"], "requeuehold"),
            (&["sbatch", "--resv-po"], ""),
        ] {
            assert_eq!(offered(line), right, "{line:?}");
        }
    }

    #[test]
    fn every_shell_offers_every_command_and_option() {
        let catalog = crate::command::catalog();
        for script in [Shell::Bash, Shell::Zsh, Shell::Fish].map(script) {
            for command in catalog.gpun.get_subcommands() {
                let options = command.get_arguments().filter_map(Arg::get_long);
                for word in options.chain([command.get_name()]) {
                    assert!(script.contains(word), "{command}: {word}");
                }
            }
            for name in catalog.slurm_names() {
                let flags = catalog.flags(name).unwrap_or_default();
                let mut offered = flags.iter().filter(|flag| !matches!(flag.support, Support::Refused(_)));
                assert!(script.contains(name) && offered.all(|flag| script.contains(flag.long)), "{name}");
            }
        }
    }
}
