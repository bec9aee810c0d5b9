//! The list of this program's commands, from which dispatch, help, links, completion and the manual are derived.

use gpun_compat::option::Flag;

/// A command that imitates the Slurm command with the same name.
pub(crate) struct SlurmCommand {
    pub name: &'static str,
    /// Returns the command's option table.
    pub flags: fn() -> Vec<&'static Flag>,
    /// Runs the command with the arguments that follow its name, and returns the exit status.
    pub run: fn(&[String]) -> u8,
}

/// Slurm's commands and gpun's own.
pub(crate) struct Catalog {
    pub slurm: &'static [SlurmCommand],
    /// `gpun`, with its own commands as subcommands.
    pub gpun: clap::Command,
}

impl Catalog {
    pub(crate) fn slurm_names(&self) -> Vec<&'static str> {
        self.slurm.iter().map(|command| command.name).collect()
    }

    /// Returns the options of a Slurm command, or `None` if there is no such command.
    pub(crate) fn flags(&self, name: &str) -> Option<Vec<&'static Flag>> {
        self.slurm.iter().find(|command| command.name == name).map(|command| (command.flags)())
    }
}

const EXAMPLES_HEADING: &str = "Examples:";

/// Formats the examples at the end of a command's help. Each row is a command line and its purpose, which is printed
/// above it as a comment.
pub(crate) fn examples(rows: &[(&str, &str)]) -> String {
    let mut text = EXAMPLES_HEADING.to_owned();
    for (line, purpose) in rows {
        text.push_str(&format!("\n  # {purpose}\n  {line}"));
    }
    text
}

/// Recovers from a command's help the rows that were passed to [`examples`].
///
/// The manual needs the rows, and clap keeps only the formatted text.
pub(crate) fn examples_of(command: &clap::Command) -> Vec<(String, String)> {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let Some(body) = help.strip_prefix(EXAMPLES_HEADING) else { return Vec::new() };
    body.split("\n  # ")
        .filter_map(|example| example.split_once("\n  "))
        .map(|(purpose, line)| (line.to_owned(), purpose.to_owned()))
        .collect()
}
