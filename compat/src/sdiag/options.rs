//! `sdiag`: options.

use crate::{
    format::json::Syntax,
    option::{
        Command, OptionError, Row, Show,
        Support::{Done, Harmless},
        Takes::{Nothing, Value},
        man,
        rows::{common, define_row},
    },
};

/// What calls are sorted by.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Order {
    /// How many there were.
    #[default]
    Count,
    /// Their numbers.
    Number,
    /// What all took.
    Sum,
    /// What each took.
    Mean,
}

/// What was asked for.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Another cluster.
    pub cluster: Option<String>,
    /// JSON or YAML.
    pub document: Option<Syntax>,
    /// How calls are sorted.
    pub order: Order,
    /// Count anew.
    pub reset: bool,
    /// Print something else and do nothing.
    pub show: Option<Show>,
}

define_row!(Options, man::SDIAG);

/// How `sdiag` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "sdiag", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("all", Some('a'), Nothing, &[], Harmless("all is shown"), |_, _| Ok(()), "all of it, as without this"),
    row("cluster", Some('M'), Value("name"), &[], Done, |o, g| { o.cluster = Some(g.value.to_owned()); Ok(()) }, "the cluster that is meant"),
    common!(help, None, show),
    common!(json, document),
    row("reset", Some('r'), Nothing, &[], Done, |o, _| { o.reset = true; Ok(()) }, "count anew from now on; for operators"),
    row("sort-by-id", Some('i'), Nothing, &[], Done, |o, _| { o.order = Order::Number; Ok(()) }, "calls by their numbers"),
    row("sort-by-time", Some('t'), Nothing, &[], Done, |o, _| { o.order = Order::Sum; Ok(()) }, "calls by what all of them took"),
    row("sort-by-time2", Some('T'), Nothing, &[], Done, |o, _| { o.order = Order::Mean; Ok(()) }, "calls by what each of them took"),
    common!(usage, None, show),
    common!(version, show),
    common!(yaml, document),
];

/// Reads a command line.
///
/// # Errors
/// What is refused, as `sdiag` prints it.
pub fn parse(args: &[String], context: &crate::option::Context<'_>) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    Ok(out)
}
