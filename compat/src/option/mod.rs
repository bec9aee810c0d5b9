//! Option tables, and the parser that applies them to a command line.
//!
//! Each command has one table, with one [`Row`] for each flag: its name, letter, kind of value, environment variables,
//! help text, level of [`Support`], and a setter that stores the value. The parser, `--help`, `--usage`, the manual
//! page and shell completion are all generated from these rows.
//!
//! A flag that is not in the table is an error, and so is one that the table refuses. With `-v`, the commands that
//! submit jobs also list the flags that were accepted but have no effect.

pub mod getopt;
pub mod help;
pub mod man;
pub(crate) mod rows;

use jiff::tz::TimeZone;

/// Whether a flag takes a value. The string is the value's placeholder in `--help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takes {
    Nothing,
    /// The value is required.
    Value(&'static str),
    /// The value is optional, and must be attached to the flag (`--nice=5`).
    Optional(&'static str),
    /// The value is optional. It is attached, or is the next word unless that is an option (`squeue -j 17`).
    Perhaps(&'static str),
}

/// How far a flag is implemented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The flag does what Slurm's manual says.
    Done,
    /// The flag is accepted, but does not affect where or how a job runs. The text says why.
    Harmless(&'static str),
    /// The flag is an error. The text says what to do instead.
    Refused(&'static str),
}

/// The description of a command-line flag, from which its parser and its documentation are generated.
#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// The long name, without dashes.
    pub long: &'static str,
    pub short: Option<char>,
    pub takes: Takes,
    /// Environment variables that can replace the flag. The first one that is set wins.
    pub env: &'static [&'static str],
    /// The flag's line in `--help`.
    pub help: &'static str,
    /// The text that the manual page adds to `help`. May be empty.
    pub man: &'static str,
    pub support: Support,
}

impl Flag {
    /// Returns `--name`, as messages spell the flag.
    pub fn dashed(&self) -> String {
        format!("--{}", self.long)
    }
}

/// The facts that the meaning of a value may depend on. The caller supplies them, since this crate does no I/O.
#[derive(Debug, Clone)]
pub struct Context<'a> {
    /// The current time, in seconds since 1970.
    pub now_s: i64,
    /// The zone in which dates and times of day are read.
    pub zone: &'a TimeZone,
    /// Whether the caller is the superuser.
    pub is_root: bool,
}

/// A refused command line: the text for standard error, and the exit status.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct OptionError {
    /// The complete text, with prefixes and line ends.
    pub text: String,
    pub status: i32,
}

impl OptionError {
    /// Returns an error that prints each line of `text` as `PROGRAM: error: LINE`.
    pub fn new(program: &str, text: &str, status: i32) -> Self {
        let text = text.lines().map(|line| format!("{program}: error: {line}\n")).collect();
        Self { text, status }
    }
}

/// Why an option's value was refused, and which of Slurm's formats reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueError {
    /// Prints `Invalid --NAME specification`, and exits with [`Command::bad_option_status`].
    Value,
    /// Like [`ValueError::Value`], but first prints this line without a prefix.
    ValueAfter(String),
    /// Prints this text after `error:`, and exits with [`Command::bad_option_status`].
    Text(String),
    /// Prints this text after `error:`, and exits with status 1.
    Plain(String),
    /// Prints this text after `fatal:`, and exits with status 1.
    Fatal(String),
    /// Prints exactly this text, and exits with status 1.
    Raw(String),
}

/// The result of a row's setter.
pub(crate) type SetResult = Result<(), ValueError>;

/// Looks up an environment variable.
pub type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The origin of a value. Later variants override earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A directive in the batch script.
    Script,
    Environment,
    CommandLine,
}

/// An occurrence of an option, as its row's setter receives it.
#[derive(Debug)]
pub struct GivenOption<'a> {
    /// Empty if the flag has no value.
    pub value: &'a str,
    pub source: Source,
    pub flag: &'a Flag,
    pub context: &'a Context<'a>,
}

/// A flag, and its effect on the options `T` of its command.
pub struct Row<T> {
    pub flag: Flag,
    /// Checks a value and stores it in the options.
    pub set: fn(&mut T, &GivenOption<'_>) -> Result<(), ValueError>,
}

/// The syntax of a command whose options are collected in a `T`.
pub struct Command<T: 'static> {
    /// The command's name, which begins its messages.
    pub program: &'static str,
    pub rows: &'static [Row<T>],
    /// The exit status for an unknown flag and for most invalid values.
    pub bad_option_status: i32,
    /// Whether options end at the first operand, as for commands that run a script with arguments.
    pub options_first: bool,
}

impl<T> Command<T> {
    /// Returns the flags of all rows, in order.
    pub fn flags(&self) -> Vec<&'static Flag> {
        self.rows.iter().map(|row| &row.flag).collect()
    }

    /// Splits a command line, without the program's name, into options and operands. Errors are worded as by
    /// `getopt_long` of the GNU C library.
    pub fn split(&self, args: &[String]) -> Result<getopt::ParsedArgs, OptionError> {
        getopt::parse(&self.flags(), args, self.options_first).map_err(|error| OptionError {
            text: format!("{0}: {error}\nTry \"{0} --help\" for more information\n", self.program),
            status: self.bad_option_status,
        })
    }

    /// Splits a command line into the components of a heterogeneous job, which are separated by `:`.
    ///
    /// With `has_programs`, each component has a program, and ends at the first `:` among its operands. Otherwise `:`
    /// separates only if it follows the options directly; any other is an argument of the last program.
    pub fn components(&self, args: &[String], has_programs: bool) -> Result<Vec<Vec<String>>, OptionError> {
        let mut components = Vec::new();
        let mut rest = args;
        loop {
            let operand_count = self.split(rest)?.operands.len();
            let first_operand = rest.len().saturating_sub(operand_count);
            match rest.iter().skip(first_operand).position(|word| word == ":") {
                Some(offset) if has_programs || offset == 0 => {
                    let (component, from_separator) = rest.split_at(first_operand + offset);
                    components.push(component.to_vec());
                    rest = from_separator.get(1..).unwrap_or_default();
                }
                _ => {
                    components.push(rest.to_vec());
                    return Ok(components);
                }
            }
        }
    }

    /// Applies the flags' environment variables to `into`, in the order of the table. `lookup` returns the value of a
    /// variable. Stops at the first refused value.
    pub(crate) fn apply_env(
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

    /// Does what [`Self::apply_env`] does, by the rule of `sbatch`, `salloc` and `srun`: the variable of a flag without
    /// a value counts only if it is empty, `yes` or a number other than 0.
    pub(crate) fn apply_job_env(
        &self,
        into: &mut T,
        lookup: &dyn Fn(&str) -> Option<String>,
        context: &Context<'_>,
    ) -> Result<(), OptionError> {
        let is_switch =
            |name: &str| self.rows.iter().any(|row| row.flag.takes == Takes::Nothing && row.flag.env.contains(&name));
        self.apply_env(into, &|name| lookup(name).filter(|value| turns_on(value) || !is_switch(name)), context)
    }

    /// Applies `options` to `into`, in order. Stops at the first refused value.
    pub fn apply(
        &self,
        into: &mut T,
        options: &[getopt::FoundOption],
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

    /// Returns the text that `-v` prints: a line for each option without effect that is in `given` or in the
    /// environment.
    pub(crate) fn without_effect(&self, given: &[getopt::FoundOption], env: &dyn Fn(&str) -> Option<String>) -> String {
        let mut text = String::new();
        for (index, Row { flag, .. }) in self.rows.iter().enumerate() {
            let Support::Harmless(why) = flag.support else { continue };
            if given.iter().any(|found| found.index == index) || flag.env.iter().any(|name| env(name).is_some()) {
                text.push_str(&format!("{}: {} has no effect: {why}\n", self.program, flag.dashed()));
            }
        }
        text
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
        (row.set)(into, &GivenOption { value, source, flag, context }).map_err(|error| self.report(flag, error))
    }

    /// Formats the refusal of a value of `flag` as Slurm prints it.
    pub(crate) fn report(&self, flag: &Flag, error: ValueError) -> OptionError {
        match error {
            ValueError::Value => self.invalid_specification(flag),
            ValueError::ValueAfter(line) => {
                let invalid = self.invalid_specification(flag);
                OptionError { text: format!("{line}\n{}", invalid.text), ..invalid }
            }
            ValueError::Text(text) => OptionError::new(self.program, &text, self.bad_option_status),
            ValueError::Plain(text) => OptionError::new(self.program, &text, 1),
            ValueError::Raw(text) => OptionError { text, status: 1 },
            ValueError::Fatal(text) => OptionError { text: format!("{}: fatal: {text}\n", self.program), status: 1 },
        }
    }

    /// Formats the refusal of a combination of options. Such errors bring their own text, so no flag is named.
    pub(crate) fn report_combination(&self, error: ValueError) -> OptionError {
        self.report(&self.rows[0].flag, error)
    }

    fn invalid_specification(&self, flag: &Flag) -> OptionError {
        OptionError::new(self.program, &format!("Invalid {} specification", flag.dashed()), self.bad_option_status)
    }
}

fn turns_on(value: &str) -> bool {
    value.is_empty() || value.eq_ignore_ascii_case("yes") || value.parse::<i64>().is_ok_and(|number| number != 0)
}

/// Information that a command prints instead of doing its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Show {
    Help,
    Usage,
    Version,
}

/// A list of valid values that a command prints instead of doing its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum List {
    /// The names of the states.
    States,
    /// The field letters of `-o`.
    Letters,
    /// The field names of `-O`.
    Names,
}

/// Splits a value at commas, and drops empty items.
pub(super) fn list(value: &str) -> Vec<String> {
    value.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}
