//! Option tables and the reader of command lines.
//!
//! One row a flag, in one table a command: name, letter, kind of value, environment variables, help, and whether it is
//! done or refused with a message. Parser, help, usage, man page and completion all come from the same rows. A flag that is in
//! no table is an error, and so is one that is refused. Commands that submit name those without effect when asked with `-v`.

pub mod getopt;
pub mod help;
pub mod man;
pub(crate) mod rows;

use jiff::tz::TimeZone;

#[doc(hidden)]
pub use crate::former::option::*;

/// Whether a flag takes a value, and what the value is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takes {
    /// None.
    Nothing,
    /// Always one.
    Value(&'static str),
    /// Perhaps one; only glued to the flag (`--nice=5`).
    Optional(&'static str),
    /// Perhaps one, glued or as the next word if that is no option (`squeue -j`, `squeue -j 17`).
    Perhaps(&'static str),
}

/// What stands behind a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// It does what Slurm's manual says.
    Done,
    /// Accepted, and without effect on where or how a job runs. The text says why.
    Harmless(&'static str),
    /// Refused; the text says what to do instead.
    Refused(&'static str),
}

/// One flag.
#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// The long name, without dashes.
    pub long: &'static str,
    /// The letter.
    pub short: Option<char>,
    /// Its value.
    pub takes: Takes,
    /// Environment variables that stand for it; the first one set wins.
    pub env: &'static [&'static str],
    /// One line for `--help`.
    pub help: &'static str,
    /// What the man page adds to `help`; may be empty.
    pub man: &'static str,
    /// Done or refused.
    pub support: Support,
}

impl Flag {
    /// The name for messages: `--name`.
    pub fn dashed(&self) -> String {
        format!("--{}", self.long)
    }
}

/// What an option's value may depend on besides itself. Nothing here is read from the system.
#[derive(Debug, Clone)]
pub struct Context<'a> {
    /// The time, in seconds since 1970.
    pub now_s: i64,
    /// The zone in which times are meant.
    pub zone: &'a TimeZone,
    /// Whether the caller is the superuser.
    pub is_root: bool,
}

/// An option was refused: what goes to standard error, and the exit status.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct OptionError {
    /// The whole text with prefixes and line ends.
    pub text: String,
    /// The exit status.
    pub status: i32,
}

impl OptionError {
    /// `PROGRAM: error: TEXT` with this exit status.
    pub fn new(program: &str, text: &str, status: i32) -> Self {
        Self { text: text.lines().map(|l| format!("{program}: error: {l}\n")).collect(), status }
    }
}

/// Why an option's value was refused, and which of Slurm's formats reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bad {
    /// The value is invalid: `Invalid --NAME specification`.
    Value,
    /// As [`Bad::Value`], with a line of its own before it that has no prefix.
    ValueAfter(String),
    /// Another text; the usual exit status of an option error.
    Text(String),
    /// Another text with exit status 1.
    Plain(String),
    /// Another text behind `fatal:` with exit status 1.
    Fatal(String),
    /// The whole text, without any prefix, with exit status 1.
    Raw(String),
}

/// Where a value came from; later ones win.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A line of the script.
    Script,
    /// The environment.
    Environment,
    /// The command line.
    CommandLine,
}

/// The value of an option as the row sees it.
#[derive(Debug)]
pub struct Given<'a> {
    /// The value; empty where there is none.
    pub value: &'a str,
    /// Where it came from.
    pub source: Source,
    /// The flag.
    pub flag: &'a Flag,
    /// The rest.
    pub context: &'a Context<'a>,
}

/// A flag and what it does to the options `T` of its command.
pub struct Row<T> {
    /// The flag.
    pub flag: Flag,
    /// Puts the value into the options.
    pub set: fn(&mut T, &Given<'_>) -> Result<(), Bad>,
}

/// How a command's line is read.
pub struct Command<T: 'static> {
    /// Its name, for messages.
    pub program: &'static str,
    /// Its flags.
    pub rows: &'static [Row<T>],
    /// Exit status of an option error.
    pub bad_option_status: i32,
    /// Options end at the first operand, as for commands that run a script with arguments.
    pub options_first: bool,
}

impl<T> Command<T> {
    /// The flags alone.
    pub fn flags(&self) -> Vec<&'static Flag> {
        self.rows.iter().map(|r| &r.flag).collect()
    }

    /// Cuts a command line, without the program's name, into options and operands.
    ///
    /// # Errors
    /// What `getopt_long` of the GNU C library says.
    pub fn split(&self, args: &[String]) -> Result<getopt::Parsed, OptionError> {
        getopt::parse(&self.flags(), args, self.options_first).map_err(|e| OptionError {
            text: format!("{0}: {e}\nTry \"{0} --help\" for more information\n", self.program),
            status: self.bad_option_status,
        })
    }

    /// Cuts a command line at each `:`: the components of a heterogeneous job. It stands behind the options, or behind the program of
    /// each component where `has_programs`; any other belongs to the last program.
    ///
    /// # Errors
    /// What `getopt_long` says.
    pub fn components(&self, args: &[String], has_programs: bool) -> Result<Vec<Vec<String>>, OptionError> {
        let (mut parts, mut rest) = (Vec::new(), args);
        loop {
            let operands = self.split(rest)?.operands.len();
            let begin = rest.len().saturating_sub(operands);
            let cut = rest.iter().skip(begin).position(|word| word == ":");
            let Some(cut) = cut.filter(|cut| has_programs || *cut == 0) else {
                parts.push(rest.to_vec());
                return Ok(parts);
            };
            let (part, more) = rest.split_at(begin + cut);
            parts.push(part.to_vec());
            rest = more.get(1..).unwrap_or_default();
        }
    }

    /// Puts the environment's values into the options. `lookup` answers for one variable.
    ///
    /// # Errors
    /// The first value that is refused.
    pub fn apply_env(
        &self,
        into: &mut T,
        lookup: &dyn Fn(&str) -> Option<String>,
        context: &Context<'_>,
    ) -> Result<(), OptionError> {
        for row in self.rows {
            if let Some(value) = row.flag.env.iter().find_map(|name| lookup(name)) {
                self.apply_row(row, into, &value, Source::Environment, context)?;
            }
        }
        Ok(())
    }

    /// Puts options into `into`, in order.
    ///
    /// # Errors
    /// The first value that is refused.
    pub fn apply(
        &self,
        into: &mut T,
        options: &[getopt::Found],
        source: Source,
        context: &Context<'_>,
    ) -> Result<(), OptionError> {
        for found in options {
            if let Some(row) = self.rows.get(found.index) {
                self.apply_row(row, into, found.value.as_deref().unwrap_or(""), source, context)?;
            }
        }
        Ok(())
    }

    /// What `-v` prints: a line for each option without effect that was given or is in the environment.
    pub fn without_effect(&self, given: &[getopt::Found], env: &dyn Fn(&str) -> Option<String>) -> String {
        let line = |(index, Row { flag, .. }): (usize, &Row<T>)| {
            let Support::Harmless(why) = flag.support else { return None };
            let is_said =
                given.iter().any(|found| found.index == index) || flag.env.iter().any(|name| env(name).is_some());
            is_said.then(|| format!("{}: {} has no effect: {why}\n", self.program, flag.dashed()))
        };
        self.rows.iter().enumerate().filter_map(line).collect()
    }

    fn apply_row(
        &self,
        row: &Row<T>,
        into: &mut T,
        value: &str,
        source: Source,
        context: &Context<'_>,
    ) -> Result<(), OptionError> {
        let flag = &row.flag;
        if let Support::Refused(why) = flag.support {
            return Err(OptionError::new(self.program, &format!("{} is not supported: {why}", flag.dashed()), 1));
        }
        (row.set)(into, &Given { value, source, flag, context }).map_err(|bad| self.report(flag, bad))
    }

    pub(crate) fn report(&self, flag: &Flag, bad: Bad) -> OptionError {
        let invalid = || {
            OptionError::new(self.program, &format!("Invalid {} specification", flag.dashed()), self.bad_option_status)
        };
        match bad {
            Bad::Value => invalid(),
            Bad::ValueAfter(line) => {
                let e = invalid();
                OptionError { text: format!("{line}\n{}", e.text), ..e }
            }
            Bad::Text(text) => OptionError::new(self.program, &text, self.bad_option_status),
            Bad::Plain(text) => OptionError::new(self.program, &text, 1),
            Bad::Raw(text) => OptionError { text, status: 1 },
            Bad::Fatal(text) => OptionError { text: format!("{}: fatal: {text}\n", self.program), status: 1 },
        }
    }
}

/// A request to print something instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Show {
    /// `--help`.
    Help,
    /// `--usage`.
    Usage,
    /// `--version`.
    Version,
}

/// A list to print instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum List {
    /// State names.
    States,
    /// Letters of `-o`.
    Letters,
    /// Names of `-O`.
    Names,
}

/// A list by commas.
pub(super) fn list(value: &str) -> Vec<String> {
    value.split(',').filter(|p| !p.is_empty()).map(str::to_owned).collect()
}
