//! All commands of this program, for dispatch, help, links, completion and the manual.

use gpun_compat::option::Flag;

/// One of Slurm's commands.
pub struct SlurmCommand {
    pub name: &'static str,
    /// Its option table.
    pub flags: fn() -> Vec<&'static Flag>,
    /// Takes the arguments behind the name, and returns the exit status.
    pub run: fn(&[String]) -> u8,
}

/// Slurm's commands and gpun's own.
pub struct Catalog {
    pub slurm: &'static [SlurmCommand],
    /// `gpun`, with its own commands as subcommands.
    pub gpun: clap::Command,
}

impl Catalog {
    pub fn slurm_names(&self) -> Vec<&'static str> {
        self.slurm.iter().map(|command| command.name).collect()
    }

    /// The options of a Slurm command; `None` if there is no such command.
    pub fn flags(&self, name: &str) -> Option<Vec<&'static Flag>> {
        self.slurm.iter().find(|command| command.name == name).map(|command| (command.flags)())
    }
}

const EXAMPLES: &str = "Examples:";

/// The end of a command's help: command lines, each below a comment that says what it is for.
pub fn examples(rows: &[(&str, &str)]) -> String {
    rows.iter().fold(EXAMPLES.to_owned(), |text, (line, what)| format!("{text}\n  # {what}\n  {line}"))
}

/// The rows that were given to [`examples`].
pub fn examples_of(command: &clap::Command) -> Vec<(String, String)> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let rows = text.strip_prefix(EXAMPLES).unwrap_or_default().split("\n  # ").filter_map(|row| row.split_once("\n  "));
    rows.map(|(what, line)| (line.to_owned(), what.to_owned())).collect()
}
