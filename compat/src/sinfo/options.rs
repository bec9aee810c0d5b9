//! The command line of `sinfo`.

use crate::{
    format::json::Syntax,
    names::node_state,
    option::{
        Command, GivenOption, List, Row, Show,
        Support::{Done, Harmless},
        Takes::{Nothing, Value},
        ValueError, list, man,
        rows::{common, define_row},
    },
};

/// The parsed options of `sinfo`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Whether hidden partitions are listed too.
    pub all: bool,
    /// The value of `--clusters`, unparsed.
    pub clusters: Option<String>,
    /// The syntax of the document that is printed instead of lines.
    pub document: Option<Syntax>,
    /// Whether to list only nodes that do not respond.
    pub dead: bool,
    /// Whether nodes share a line only if every shown value is the same.
    pub exact: bool,
    /// The format of `-o`. At most one of `format` and `long_format` is set.
    pub format: Option<String>,
    /// The format of `-O`.
    pub long_format: Option<String>,
    /// The interval at which the listing is repeated.
    pub iterate_s: Option<u32>,
    pub long: bool,
    /// Whether each node gets its own line (`-N`).
    pub by_node: bool,
    pub noconvert: bool,
    pub no_header: bool,
    /// The nodes to list, expanded. `None` selects all.
    pub nodes: Option<Vec<String>>,
    /// The partitions to list. `None` selects all.
    pub partitions: Option<Vec<String>>,
    /// Whether to list why nodes are down or drained (`-R`).
    pub reasons: bool,
    /// Whether to list reservations instead of nodes (`-T`).
    pub reservations: bool,
    /// Whether to list only nodes that respond.
    pub responding: bool,
    pub sort: Option<String>,
    pub states: Option<node_state::Filter>,
    pub summarize: bool,
    /// How many times `-v` was given.
    pub verbose: u32,
    /// A text such as the help, to print instead of a listing.
    pub show: Option<Show>,
    /// The list that `--helpstate`, `--helpformat` or `--helpFormat` asks for.
    pub list: Option<List>,
}

define_row!(Options, man::SINFO);

fn set_iterate(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    let Ok(seconds @ 1..) = given.value.parse::<u32>() else {
        return Err(ValueError::Plain(format!("Error: invalid entry for --iterate={}", given.value)));
    };
    options.iterate_s = Some(seconds);
    Ok(())
}

fn set_nodes(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    let nodes = crate::text::hostlist::expand(given.value)
        .map_err(|_| ValueError::Plain(format!("'{}' invalid entry for --nodes", given.value)))?;
    options.nodes = Some(nodes);
    Ok(())
}

fn set_states(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    let filter = node_state::Filter::parse(given.value)
        .map_err(|error| ValueError::Plain(format!("{error}\nvalid states: {}", node_state::list())))?;
    options.states = Some(filter);
    Ok(())
}

const NO_FEDERATION: &str = "there is one cluster";

/// How `sinfo` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "sinfo", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("Format", Some('O'), Value("fields"), &[], Done, |o, g| { (o.long_format, o.format) = (Some(g.value.to_owned()), None); Ok(()) }, "fields by name, name:[.][width][suffix], comma separated"),
    row("Node", Some('N'), Nothing, &[], Done, |o, _| { o.by_node = true; Ok(()) }, "a line for each node"),
    row("all", Some('a'), Nothing, &["SINFO_ALL"], Done, |o, _| { o.all = true; Ok(()) }, "hidden partitions too"),
    row("clusters", Some('M'), Value("names"), &["SLURM_CLUSTERS"], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "cluster to ask; only this one's own name"),
    row("dead", Some('d'), Nothing, &[], Done, |o, _| { o.dead = true; Ok(()) }, "only nodes that do not answer"),
    row("exact", Some('e'), Nothing, &[], Done, |o, _| { o.exact = true; Ok(()) }, "group nodes only where all values are the same"),
    row("federation", None, Nothing, &["SINFO_FEDERATION"], Harmless(NO_FEDERATION), |_, _| Ok(()), "all clusters of the federation"),
    row("format", Some('o'), Value("format"), &["SINFO_FORMAT"], Done, |o, g| { (o.format, o.long_format) = (Some(g.value.to_owned()), None); Ok(()) }, "fields by letter, %[.][width]letter"),
    row("future", Some('F'), Nothing, &[], Harmless("there are no future nodes"), |_, _| Ok(()), "future nodes too"),
    common!(help, None, show),
    row("helpFormat", None, Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::Names)); Ok(()) }, "list the names for --Format"),
    row("helpformat", None, Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::Letters)); Ok(()) }, "list the letters for --format"),
    row("helpstate", None, Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::States)); Ok(()) }, "list the names for --states"),
    row("hide", None, Nothing, &[], Done, |o, _| { o.all = false; Ok(()) }, "no hidden partitions"),
    row("iterate", Some('i'), Value("seconds"), &[], Done, set_iterate, "show again at this interval in seconds"),
    common!(json, document),
    row("list-reasons", Some('R'), Nothing, &[], Done, |o, _| { o.reasons = true; Ok(()) }, "why nodes are down or drained"),
    row("local", None, Nothing, &["SINFO_LOCAL"], Harmless(NO_FEDERATION), |_, _| Ok(()), "this cluster only"),
    row("long", Some('l'), Nothing, &[], Done, |o, _| { o.long = true; Ok(()) }, "more columns"),
    row("noconvert", None, Nothing, &[], Done, |o, _| { o.noconvert = true; Ok(()) }, "memory in mebibytes without units"),
    row("nodes", Some('n'), Value("nodes"), &[], Done, set_nodes, "only these nodes"),
    row("noheader", Some('h'), Nothing, &[], Done, |o, _| { o.no_header = true; Ok(()) }, "no header line"),
    row("partition", Some('p'), Value("names"), &["SINFO_PARTITION"], Done, |o, g| { o.partitions = Some(list(g.value)); Ok(()) }, "only these partitions"),
    row("reservation", Some('T'), Nothing, &[], Done, |o, _| { o.reservations = true; Ok(()) }, "show reservations"),
    row("responding", Some('r'), Nothing, &[], Done, |o, _| { o.responding = true; Ok(()) }, "only nodes that answer"),
    row("sort", Some('S'), Value("letters"), &["SINFO_SORT"], Done, |o, g| { o.sort = Some(g.value.to_owned()); Ok(()) }, "sort by these letters of --format; - before one turns it round"),
    row("states", Some('t'), Value("names"), &[], Done, set_states, "only nodes in these states"),
    row("summarize", Some('s'), Nothing, &[], Done, |o, _| { o.summarize = true; Ok(()) }, "a line for each partition"),
    common!(usage, None, show),
    row("verbose", Some('v'), Nothing, &[], Done, |o, _| { o.verbose += 1; Ok(()) }, "say more"),
    common!(version, show),
    common!(yaml, document),
];

/// Parses the command line and the environment. As in Slurm, operands are ignored.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &crate::option::Context<'_>,
) -> Result<Options, crate::option::OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply_env(&mut out, env, context)?;
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    Ok(out)
}
