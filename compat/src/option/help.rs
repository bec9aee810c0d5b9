//! Generates the texts of `--help` and `--usage` from an option table.

use super::{Flag, Support, Takes};

/// The column at which `--help` begins the description of a flag.
const DESCRIPTION_COLUMN: usize = 30;

/// The width at which `--usage` wraps its lines.
const USAGE_WIDTH: usize = 80;

/// Returns the text of `--help`, with an entry for each flag that is not refused.
pub fn help(program: &str, synopsis: &str, flags: &[&Flag]) -> String {
    let mut text = format!("Usage: {program} {synopsis}\n\nOptions:\n");
    for flag in flags.iter().filter(|flag| is_accepted(flag)) {
        let syntax = help_syntax(flag);
        if syntax.len() >= DESCRIPTION_COLUMN {
            text.push_str(&format!("{syntax}\n{:DESCRIPTION_COLUMN$}{}\n", "", flag.help));
        } else {
            text.push_str(&format!("{syntax:DESCRIPTION_COLUMN$}{}\n", flag.help));
        }
    }
    text
}

/// Returns the text of `--usage`: the syntax of each flag that is not refused, then `operands`.
pub fn usage(program: &str, operands: &str, flags: &[&Flag]) -> String {
    let mut words: Vec<String> = flags.iter().filter(|flag| is_accepted(flag)).map(|flag| usage_syntax(flag)).collect();
    if !operands.is_empty() {
        words.push(operands.to_owned());
    }
    let indent = " ".repeat("Usage: ".len() + program.len());
    let mut lines = vec![format!("Usage: {program}")];
    for word in words {
        match lines.last_mut() {
            Some(last) if last.len() + 1 + word.len() <= USAGE_WIDTH => {
                last.push(' ');
                last.push_str(&word);
            }
            _ => lines.push(format!("{indent} {word}")),
        }
    }
    lines.join("\n") + "\n"
}

fn is_accepted(flag: &Flag) -> bool {
    !matches!(flag.support, Support::Refused(_))
}

/// Returns the left column of `--help`, such as `  -J, --job-name=name`.
fn help_syntax(flag: &Flag) -> String {
    let short = match flag.short {
        Some(letter) => format!("-{letter}, "),
        None => "    ".to_owned(),
    };
    let value = match flag.takes {
        Takes::Nothing => String::new(),
        Takes::Value(value) => format!("={value}"),
        Takes::Optional(value) | Takes::Perhaps(value) => format!("[={value}]"),
    };
    format!("  {short}--{}{value}", flag.long)
}

/// Returns a flag as `--usage` lists it, such as `[-J name]`.
fn usage_syntax(flag: &Flag) -> String {
    let long = flag.long;
    match (flag.takes, flag.short) {
        (Takes::Nothing, Some(letter)) => format!("[-{letter}]"),
        (Takes::Nothing, None) => format!("[--{long}]"),
        (Takes::Value(value), Some(letter)) => format!("[-{letter} {value}]"),
        (Takes::Value(value), None) => format!("[--{long}={value}]"),
        (Takes::Optional(value) | Takes::Perhaps(value), _) => format!("[--{long}[={value}]]"),
    }
}
