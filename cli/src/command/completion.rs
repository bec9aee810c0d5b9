//! `gpun completion` generates a shell completion script from the option tables.

use anyhow::bail;
use clap::{Arg, ArgAction, Args, Command, ValueHint};
use clap_complete::Shell;
use gpun_compat::{
    option::{Flag, Support, Takes},
    scontrol::options,
};
use serde_json::json;

use crate::{
    catalog::{SlurmCommand, examples},
    out::Out,
};

/// Print a shell completion script for the commands and options.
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

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let shell = match args.shell.as_str() {
        "bash" => Shell::Bash,
        "zsh" => Shell::Zsh,
        "fish" => Shell::Fish,
        other => bail!("there is no completion for `{other}`: choose bash, zsh or fish"),
    };
    let script = generate_script(shell);
    if args.json {
        out.line(&json!({ "shell": args.shell, "script": script }).to_string());
    } else {
        out.text(&script);
    }
    Ok(0)
}

/// Returns a single script that completes `gpun` and each of Slurm's commands.
fn generate_script(shell: Shell) -> String {
    let catalog = super::catalog();
    let slurm_commands: Vec<Command> = catalog.slurm.iter().map(to_clap_command).collect();
    let gpun = catalog.gpun.version(gpun_host::VERSION).subcommands(slurm_commands.clone());
    let mut script = Vec::new();
    for mut command in std::iter::once(gpun).chain(slurm_commands) {
        let name = command.get_name().to_owned();
        clap_complete::generate(shell, &mut command, name, &mut script);
    }
    String::from_utf8_lossy(&script).into_owned()
}

/// Converts a Slurm command's option table, without its refused options. The result is never used for parsing.
fn to_clap_command(command: &SlurmCommand) -> Command {
    let flags = (command.flags)();
    let accepted = flags.into_iter().filter(|flag| !matches!(flag.support, Support::Refused(_)));
    let operands = Arg::new("OPERAND").num_args(0..);
    let operands = if command.name == "scontrol" {
        let keywords: Vec<_> = options::KEYWORDS.iter().map(|(word, _)| *word).collect();
        operands.value_parser(keywords)
    } else {
        operands.value_hint(ValueHint::AnyPath)
    };
    Command::new(command.name)
        .about("As in Slurm")
        .disable_help_flag(true)
        .args(accepted.map(to_clap_arg))
        .arg(operands)
}

fn to_clap_arg(flag: &Flag) -> Arg {
    let (action, value_count) = match flag.takes {
        Takes::Nothing => (ArgAction::SetTrue, 0..=0),
        Takes::Value(_) => (ArgAction::Set, 1..=1),
        Takes::Optional(_) | Takes::Perhaps(_) => (ArgAction::Set, 0..=1),
    };
    Arg::new(flag.long).long(flag.long).short(flag.short).help(flag.help).action(action).num_args(value_count)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Returns the completions that bash offers for the last word of `line`.
    fn offered(line: &[&str]) -> String {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(generate_script(Shell::Bash).as_bytes()).unwrap();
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
        for (line, expected) in [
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
            assert_eq!(offered(line), expected, "{line:?}");
        }
    }

    #[test]
    fn every_shell_offers_every_command_and_option() {
        let catalog = crate::command::catalog();
        for script in [Shell::Bash, Shell::Zsh, Shell::Fish].map(generate_script) {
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
