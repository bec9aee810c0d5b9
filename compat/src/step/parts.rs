//! Splits `srun A : B` into a complete command line for each part.

use super::srun::COMMAND;
use crate::option::{OptionError, getopt::FoundOption};

/// The options of a step that also hold for the later parts, as `srun -v` of Slurm 24.11 shows them.
/// [`crate::submit::components`] has the rules that `srun` shares with the other commands that allocate.
#[rustfmt::skip]
const INHERITED: [&str; 35] = [
    "chdir", "clusters", "disable-status", "epilog", "error", "exact", "export", "immediate", "input", "job-name",
    "jobid", "kill-on-bad-exit", "label", "mem", "mpi", "no-kill", "open-mode", "output", "overlap", "preserve-env",
    "priority", "prolog", "propagate", "quiet", "quit-on-interrupt", "reservation", "signal", "task-epilog",
    "task-prolog", "test-only", "time", "unbuffered", "verbose", "wait", "wckey",
];

/// Each pair has an inherited option, and another that replaces it because the two exclude each other.
const RIVALS: [(&str, &str); 5] = [
    ("mem", "mem-per-cpu"),
    ("mem", "mem-per-gpu"),
    ("overlap", "exclusive"),
    ("quiet", "verbose"),
    ("verbose", "quiet"),
];

/// Returns the arguments of each part, with the options that it inherits. A part without a program runs that of the
/// next part.
pub fn split(args: &[String]) -> Result<Vec<Vec<String>>, OptionError> {
    let mut parts: Vec<Vec<String>> = Vec::new();
    let mut inherited: Vec<FoundOption> = Vec::new();
    let mut first_without_program = 0;
    for own_args in COMMAND.components(args, true)? {
        let own = COMMAND.split(&own_args)?;
        inherited.retain(|earlier| !own.options.iter().any(|later| replaces(later, earlier)));
        let line = inherited.iter().map(spell).chain(own_args).collect();
        if !own.operands.is_empty() {
            for part in parts.iter_mut().skip(first_without_program) {
                part.extend_from_slice(&own.operands);
            }
            first_without_program = parts.len() + 1;
        }
        parts.push(line);
        inherited.extend(own.options.into_iter().filter(|option| INHERITED.contains(&name(option))));
    }
    Ok(parts)
}

fn name(option: &FoundOption) -> &'static str {
    COMMAND.rows[option.index].flag.long
}

fn replaces(later: &FoundOption, earlier: &FoundOption) -> bool {
    later.index == earlier.index || RIVALS.contains(&(name(earlier), name(later)))
}

fn spell(option: &FoundOption) -> String {
    match &option.value {
        Some(value) => format!("--{}={value}", name(option)),
        None => format!("--{}", name(option)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_inherits_options_from_the_left_and_its_program_from_the_right() {
        let rows = [
            ("-n2 a -l", "-n2 a -l"),
            ("-ln2 -o x a : b", "-ln2 -o x a : --label --output=x b"),
            ("-ox a : --out y b : c", "-ox a : --out y b : --output=y c"),
            ("a -l : -K b : c", "a -l : -K b : --kill-on-bad-exit c"),
            (
                "--mem=1 --overlap a : --mem-per-cpu=2 --exclusive b",
                "--mem=1 --overlap a : --mem-per-cpu=2 --exclusive b",
            ),
            ("-n1 : -n2 : a -x : -n3 : b : -n4", "-n1 a -x : -n2 a -x : a -x : -n3 b : b : -n4"),
        ];
        for (line, expected) in rows {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(split(&args).unwrap().join(&":".to_owned()).join(" "), expected);
        }
    }

    #[test]
    fn the_listed_options_exist() {
        for long in INHERITED.into_iter().chain(RIVALS.map(|(_, rival)| rival)) {
            assert!(COMMAND.rows.iter().any(|row| row.flag.long == long), "{long}");
        }
    }
}
