//! Splits command lines as `getopt_long` of the GNU C library does.
//!
//! The parser understands `-n4`, `-n 4`, `-HJ x`, `--x=y`, `--x y`, unique prefixes of long names, options between
//! operands, and `--`. Slurm's commands use that function, so existing scripts rely on all of these forms.

use super::{Flag, Takes};

type RemainingArgs<'a> = std::iter::Peekable<std::slice::Iter<'a, String>>;

/// Undocumented long names that Slurm's commands still accept, each with its documented name.
///
/// All commands share this list. It is searched last, because some commands have a real option such as `--nodes`.
const LEGACY_NAMES: &[(&str, &str)] = &[
    ("accounts", "account"),
    ("cpu_bind", "cpu-bind"),
    ("nodes", "nodelist"),
    ("ntasks-per-tres", "ntasks-per-gpu"),
    ("partitions", "partition"),
    ("tasks", "ntasks-per-node"),
    ("tasks-per-node", "ntasks-per-node"),
    ("users", "user"),
];

/// Long names that a prefix means only if it fits no other, so that scripts keep their abbreviations of older options.
const YIELDING_NAMES: &[&str] = &["gpus-min", "workspace-every"];

/// An option that was found on a command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundOption {
    /// The index of its row in the table.
    pub index: usize,
    pub value: Option<String>,
}

/// The options and the operands of a command line, each in their original order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ParsedArgs {
    pub options: Vec<FoundOption>,
    pub operands: Vec<String>,
}

/// A syntax error. The texts are those of the GNU C library, without the program's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GetoptError {
    #[error("unrecognized option '{0}'")]
    Unrecognized(String),
    #[error("invalid option -- '{0}'")]
    InvalidLetter(char),
    #[error("option requires an argument -- '{0}'")]
    LetterNeedsValue(char),
    #[error("option '--{0}' requires an argument")]
    NeedsValue(String),
    #[error("option '--{0}' doesn't allow an argument")]
    NoValue(String),
    /// The name is a prefix of several long options.
    #[error("option '{given}' is ambiguous; possibilities:{possibilities}")]
    Ambiguous {
        /// The prefix, with its dashes.
        given: String,
        /// The matching options, each quoted and preceded by a space.
        possibilities: String,
    },
}

/// Splits `args` into options and operands. With `options_first`, the first operand ends the options.
pub fn parse(flags: &[&Flag], args: &[String], options_first: bool) -> Result<ParsedArgs, GetoptError> {
    let mut parsed = ParsedArgs::default();
    let mut rest = args.iter().peekable();
    while let Some(arg) = rest.next() {
        if arg == "--" {
            parsed.operands.extend(rest.cloned());
            break;
        }
        if let Some(long) = arg.strip_prefix("--") {
            parsed.options.push(parse_long_option(flags, arg, long, &mut rest)?);
        } else if arg.len() > 1 && arg.starts_with('-') {
            parse_short_options(flags, arg.get(1..).unwrap_or(""), &mut rest, &mut parsed.options)?;
        } else {
            parsed.operands.push(arg.clone());
            if options_first {
                parsed.operands.extend(rest.cloned());
                break;
            }
        }
    }
    Ok(parsed)
}

/// Parses `arg`, which is `--` followed by `long`. Takes its value from `rest` if necessary.
fn parse_long_option(
    flags: &[&Flag],
    arg: &str,
    long: &str,
    rest: &mut RemainingArgs<'_>,
) -> Result<FoundOption, GetoptError> {
    let (name, attached) = match long.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (long, None),
    };
    let index = find_long(flags, name, arg)?;
    let flag = flags[index];
    let value = match (flag.takes, attached) {
        (Takes::Nothing, Some(_)) => return Err(GetoptError::NoValue(flag.long.to_owned())),
        (Takes::Value(_), None) => {
            Some(rest.next().ok_or_else(|| GetoptError::NeedsValue(flag.long.to_owned()))?.clone())
        }
        (Takes::Perhaps(_), None) => take_optional_value(rest),
        (_, attached) => attached,
    };
    Ok(FoundOption { index, value })
}

/// Takes the next word, unless it is an option.
fn take_optional_value(rest: &mut RemainingArgs<'_>) -> Option<String> {
    rest.next_if(|word| !word.starts_with('-')).cloned()
}

/// Returns the index of the flag that `name` means: by its exact name, else by a prefix, else by a legacy name.
/// `arg` is the whole argument, for messages.
fn find_long(flags: &[&Flag], name: &str, arg: &str) -> Result<usize, GetoptError> {
    if let Some(exact) = flags.iter().position(|flag| flag.long == name) {
        return Ok(exact);
    }
    let mut candidates: Vec<usize> = (0..flags.len())
        .filter(|&index| !flags[index].long.is_empty() && flags[index].long.starts_with(name))
        .collect();
    if candidates.len() > 1 {
        candidates.retain(|&index| !YIELDING_NAMES.contains(&flags[index].long));
    }
    candidates.sort_by_key(|&index| flags[index].long);
    let Some(&first) = candidates.first() else {
        return find_legacy(flags, name).ok_or_else(|| GetoptError::Unrecognized(arg.to_owned()));
    };
    // Flags that share a letter are synonyms, so a prefix of them is not ambiguous.
    let letter = flags[first].short;
    let are_synonyms = letter.is_some() && candidates.iter().all(|&index| flags[index].short == letter);
    if candidates.len() == 1 || are_synonyms {
        return Ok(first);
    }
    Err(GetoptError::Ambiguous {
        given: arg.split('=').next().unwrap_or(arg).to_owned(),
        possibilities: candidates.iter().map(|&index| format!(" '--{}'", flags[index].long)).collect(),
    })
}

fn find_legacy(flags: &[&Flag], name: &str) -> Option<usize> {
    let (_, documented) = LEGACY_NAMES.iter().find(|(legacy, _)| *legacy == name)?;
    flags.iter().position(|flag| flag.long == *documented)
}

/// Parses the letters after a single dash. The first flag that takes a value consumes the remaining letters.
fn parse_short_options(
    flags: &[&Flag],
    letters: &str,
    rest: &mut RemainingArgs<'_>,
    options: &mut Vec<FoundOption>,
) -> Result<(), GetoptError> {
    let mut chars = letters.chars();
    while let Some(letter) = chars.next() {
        let index =
            flags.iter().position(|flag| flag.short == Some(letter)).ok_or(GetoptError::InvalidLetter(letter))?;
        let takes = flags[index].takes;
        let attached = chars.as_str();
        let value = match takes {
            Takes::Nothing => None,
            _ if !attached.is_empty() => Some(attached.to_owned()),
            Takes::Optional(_) => None,
            Takes::Perhaps(_) => take_optional_value(rest),
            Takes::Value(_) => Some(rest.next().ok_or(GetoptError::LetterNeedsValue(letter))?.clone()),
        };
        options.push(FoundOption { index, value });
        if takes != Takes::Nothing {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::option::Support;

    const fn flag(long: &'static str, short: Option<char>, takes: Takes) -> Flag {
        Flag { long, short, takes, env: &[], help: "", man: "", support: Support::Done }
    }

    const FLAGS: &[Flag] = &[
        flag("hold", Some('H'), Takes::Nothing),
        flag("job-name", Some('J'), Takes::Value("name")),
        flag("nice", None, Takes::Optional("n")),
        flag("nodes", Some('N'), Takes::Value("n")),
        flag("no-kill", Some('k'), Takes::Optional("off")),
        flag("verbose", Some('v'), Takes::Nothing),
        flag("version", Some('V'), Takes::Nothing),
        flag("ntasks", Some('n'), Takes::Value("n")),
        flag("list", Some('l'), Takes::Perhaps("ids")),
    ];

    fn run(line: &str, options_first: bool) -> Result<String, String> {
        let args: Vec<String> = line.split(' ').filter(|w| !w.is_empty()).map(|w| w.replace('_', " ")).collect();
        let flags: Vec<&Flag> = FLAGS.iter().collect();
        let p = parse(&flags, &args, options_first).map_err(|e| e.to_string())?;
        let options: Vec<String> = p
            .options
            .iter()
            .map(|f| match &f.value {
                Some(v) => format!("{}={v}", flags[f.index].long),
                None => flags[f.index].long.to_owned(),
            })
            .collect();
        Ok(format!("{} | {}", options.join(" "), p.operands.join(" ")))
    }

    #[test]
    fn lines_are_read_as_getopt_long_reads_them() {
        for (line, want) in [
            ("-n4", "ntasks=4 | "),
            ("-n 4", "ntasks=4 | "),
            ("-N1-4", "nodes=1-4 | "),
            ("--ntasks=4", "ntasks=4 | "),
            ("--ntasks 4", "ntasks=4 | "),
            ("--nt=4", "ntasks=4 | "),
            ("--j x", "job-name=x | "),
            ("-HJ x -v", "hold job-name=x verbose | "),
            ("-vvv", "verbose verbose verbose | "),
            ("--nice", "nice | "),
            ("--nice 5", "nice | 5"),
            ("--nice=5", "nice=5 | "),
            ("--nice=", "nice= | "),
            ("-koff", "no-kill=off | "),
            ("-k off", "no-kill | off"),
            ("-J -n", "job-name=-n | "),
            ("a -H b", "hold | a b"),
            ("-- -H", " | -H"),
            ("-", " | -"),
            ("--job-name= x", "job-name= | x"),
            ("-l 7", "list=7 | "),
            ("-l7", "list=7 | "),
            ("-l -H", "list hold | "),
            ("--list 7 8", "list=7 | 8"),
            ("--list", "list | "),
        ] {
            assert_eq!(run(line, false).as_deref(), Ok(want), "{line}");
        }
        assert_eq!(run("-H job.sh --bogus -n", true).as_deref(), Ok("hold | job.sh --bogus -n"));
        assert_eq!(run("-H -- job.sh -n", true).as_deref(), Ok("hold | job.sh -n"));
    }

    #[test]
    fn errors_are_those_of_the_c_library() {
        for (line, want) in [
            ("--bogus=1", "unrecognized option '--bogus=1'"),
            ("-Z", "invalid option -- 'Z'"),
            ("-HZ", "invalid option -- 'Z'"),
            ("-n", "option requires an argument -- 'n'"),
            ("--job-name", "option '--job-name' requires an argument"),
            ("--hold=x", "option '--hold' doesn't allow an argument"),
            ("--ho=x", "option '--hold' doesn't allow an argument"),
            ("--ver", "option '--ver' is ambiguous; possibilities: '--verbose' '--version'"),
            ("--no", "option '--no' is ambiguous; possibilities: '--no-kill' '--nodes'"),
        ] {
            assert_eq!(run(line, false), Err(want.to_owned()), "{line}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_line_is_answered(line in "[\\-HJnNkvVé=x ]{0,30}", first in proptest::bool::ANY) {
            let _ = run(&line, first);
        }
    }
}
