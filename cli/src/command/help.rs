//! `gpun --help`, `gpun --version`, and the answer to an unknown command.

use crate::{
    catalog::Catalog,
    out::{Out, complain},
    slurm,
};

const INTRODUCTION: &str = "gpun: share a campus's GPUs. The commands are Slurm's, and every job runs in a container.";

/// A section of `gpun --help`: the commands for one kind of reader.
struct Audience {
    heading: &'static str,
    /// Command lines to begin with, each with its purpose.
    first_steps: &'static [(&'static str, &'static str)],
    commands: &'static [&'static str],
}

const AUDIENCES: [Audience; 3] = [
    Audience {
        heading: "For users, who run jobs",
        first_steps: &[
            ("sbatch --wrap 'echo hello'", "submit a job, as with Slurm"),
            ("squeue --me", "list your jobs"),
            ("gpun why JOB", "see why a job is waiting"),
        ],
        commands: &[
            "why",
            "status",
            "devices",
            "top",
            "session",
            "ssh",
            "ssh-config",
            "notebook",
            "publish",
            "extend",
            "try",
            "checkpoint",
            "checkpoints",
            "restore",
            "workspace",
            "signin",
            "signout",
            "login",
            "web",
            "token",
            "completion",
        ],
    },
    Audience {
        heading: "For owners, who lend a machine",
        first_steps: &[
            ("sudo gpun join INVITATION", "lend this machine; an operator makes the invitation"),
            ("sudo gpun drain --now", "take it back; the jobs move elsewhere"),
            ("sudo gpun resume", "lend it again"),
        ],
        commands: &["join", "doctor", "policy", "drain", "take", "resume", "slurm-prolog", "slurm-epilog", "leave"],
    },
    Audience {
        heading: "For operators, who run the cluster",
        first_steps: &[
            ("sudo gpun up --nodes 2 --cpus 4 --mem 4000", "start a cluster of two virtual nodes on this machine"),
            ("export PATH=/var/lib/gpunion/bin:$PATH", "find sbatch and the others, which are links to gpun"),
            ("sudo gpun down", "stop it; no accepted job is lost"),
        ],
        commands: &[
            "up",
            "down",
            "reload",
            "import",
            "invite",
            "machines",
            "announce",
            "people",
            "bar",
            "logs",
            "audit",
            "controller",
            "report",
            "sim",
            "install-links",
            "man",
        ],
    },
];

/// How similar a command's name must be to an unknown one to be suggested, by the Jaro measure from 0 to 1.
const SUGGESTION_SIMILARITY: f64 = 0.8;

const CLUSTER: &str = "\
The cluster's folder is $GPUN_DIR if that is set, else /etc/gpunion if it has a gpunion.toml,
else /var/lib/gpunion. `gpun COMMAND --help` describes a command.";

/// Prints the version, and returns the exit status.
pub fn version(args: &[String]) -> u8 {
    let mut out = Out::default();
    if args.iter().any(|arg| arg == "--json") {
        out.line(&serde_json::json!({ "version": gpun_host::VERSION, "slurm": slurm::SLURM_SPOKEN }).to_string());
    } else {
        out.line(&format!("gpun {} (speaks Slurm {})", gpun_host::VERSION, slurm::SLURM_SPOKEN));
    }
    out.finish(0)
}

/// Prints the help of the command that `args` names, or the overview if it names none. Returns `status` on success.
pub fn run(args: &[String], status: u8) -> u8 {
    let mut catalog = super::catalog();
    catalog.gpun.build();
    let help = match args.first() {
        None => overview(&catalog),
        Some(name) if catalog.flags(name).is_some() => {
            complain(&format!("gpun: `{name}` is one of Slurm's commands; try `{name} --help`"));
            return 2;
        }
        Some(name) => match catalog.gpun.find_subcommand_mut(name) {
            Some(command) => command.render_long_help().to_string(),
            None => return refuse_unknown(name),
        },
    };
    let mut out = Out::default();
    out.text(&help);
    out.finish(status)
}

/// Says that there is no command `name`, and suggests the most similar one. Returns the exit status.
pub(super) fn refuse_unknown(name: &str) -> u8 {
    let suggestion = match most_similar_command(name) {
        Some(similar) => format!("; did you mean `gpun {similar}`?"),
        None => String::new(),
    };
    complain(&format!("gpun: there is no command `{name}`{suggestion}\nRun `gpun --help` for a list of commands."));
    2
}

fn most_similar_command(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase();
    let own_commands = AUDIENCES.iter().flat_map(|audience| audience.commands.iter().copied());
    let scored = own_commands.chain(super::SLURM_NAMES).map(|command| (strsim::jaro(&name, command), command));
    let (similarity, command) = scored.max_by(|left, right| left.0.total_cmp(&right.0))?;
    (similarity >= SUGGESTION_SIMILARITY).then_some(command)
}

fn overview(catalog: &Catalog) -> String {
    let mut text = format!("{INTRODUCTION}\n\n");
    text += &format!("Slurm's commands, also as `gpun NAME`:\n  {}\n\n", catalog.slurm_names().join(" "));
    for audience in &AUDIENCES {
        text += &format!("{}:\n", audience.heading);
        for name in audience.commands {
            let about = catalog.gpun.find_subcommand(name).and_then(clap::Command::get_about);
            text += &format!("  {name:<14} {}\n", about.map(ToString::to_string).unwrap_or_default());
        }
        text += "\n  First steps:\n";
        for (line, purpose) in audience.first_steps {
            text += &format!("    {line:<43} {purpose}\n");
        }
        text += "\n";
    }
    text + CLUSTER + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_listed_for_one_audience() {
        let mut listed: Vec<&str> = AUDIENCES.iter().flat_map(|audience| audience.commands).copied().collect();
        let catalog = crate::command::catalog();
        let mut existing: Vec<&str> = catalog.gpun.get_subcommands().map(clap::Command::get_name).collect();
        listed.sort_unstable();
        existing.sort_unstable();
        assert_eq!(listed, existing);
    }

    #[test]
    fn a_mistyped_command_gets_a_suggestion() {
        let rows = [
            ("drian", Some("drain")),
            ("Status", Some("status")),
            ("sqeue", Some("squeue")),
            ("sessions", Some("session")),
            ("nosuch", None),
            ("", None),
        ];
        for (typed, suggestion) in rows {
            assert_eq!(most_similar_command(typed), suggestion, "{typed}");
        }
    }
}
