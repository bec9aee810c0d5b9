//! The command line of `sdiag`.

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

/// The order of the statistics of calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Order {
    /// By the number of calls, highest first.
    #[default]
    Count,
    /// By message type or uid, lowest first.
    Number,
    /// By total time, highest first.
    Sum,
    /// By average time, highest first.
    Mean,
}

/// The parsed options of `sdiag`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The value of `--cluster`, unparsed.
    pub cluster: Option<String>,
    /// The syntax of the document that is printed instead of lines.
    pub document: Option<Syntax>,
    pub order: Order,
    /// Whether to reset the counters.
    pub reset: bool,
    /// A text such as the help, to print instead of the statistics.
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

/// Parses the command line.
pub fn parse(args: &[String], context: &crate::option::Context<'_>) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    Ok(out)
}
