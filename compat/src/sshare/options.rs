//! The command line of `sshare`.

use crate::{
    format::{columns::LineEnding, json::Syntax},
    option::{
        Command, Context, OptionError, Row, Show, Source,
        Support::{Done, Harmless},
        Takes::{Nothing, Value},
        list, man,
        rows::{common, define_row},
    },
};

/// The parsed options of `sshare`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The accounts to list, in lower case. An empty list selects all.
    pub accounts: Vec<String>,
    /// Whether to list all users.
    pub all: bool,
    /// The value of `--clusters`, unparsed.
    pub clusters: Option<String>,
    /// The syntax of the document that is printed instead of lines.
    pub document: Option<Syntax>,
    pub format: Option<String>,
    /// Whether to print the names of the fields instead of a listing.
    pub list: bool,
    pub long: bool,
    pub no_header: bool,
    /// Whether the lines of accounts are left out.
    pub only_users: bool,
    /// If set, fields are separated by a delimiter instead of being aligned.
    pub parsable: Option<LineEnding>,
    /// Whether the default format includes each association's partition.
    pub partition: bool,
    /// The users to list. An empty list selects the caller.
    pub users: Vec<String>,
    /// A text such as the help, to print instead of a listing.
    pub show: Option<Show>,
}

define_row!(Options, man::SSHARE);

/// How `sshare` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "sshare", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("accounts", Some('A'), Value("names"), &[], Done, |o, g| { o.accounts.extend(list(&g.value.to_lowercase())); Ok(()) }, "only these accounts"),
    row("all", Some('a'), Nothing, &[], Done, |o, _| { o.all = true; Ok(()) }, "all users"),
    row("clusters", Some('M'), Value("names"), &[], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "the cluster that is meant"),
    row("format", Some('o'), Value("fields"), &[], Done, |o, g| { o.format = Some(g.value.to_owned()); Ok(()) }, "fields, comma separated, each with %[-]width"),
    common!(help, Some('h'), show),
    row("helpformat", Some('e'), Nothing, &[], Done, |o, _| { o.list = true; Ok(()) }, "list the fields"),
    common!(json, document),
    row("long", Some('l'), Nothing, &[], Done, |o, _| { o.long = true; Ok(()) }, "more fields"),
    row("noheader", Some('n'), Nothing, &[], Done, |o, _| { o.no_header = true; Ok(()) }, "no header lines"),
    row("parsable", Some('p'), Nothing, &[], Done, |o, _| { o.parsable = Some(LineEnding::Delimiter); Ok(()) }, "a `|` behind each field"),
    row("parsable2", Some('P'), Nothing, &[], Done, |o, _| { o.parsable = Some(LineEnding::Nothing); Ok(()) }, "a `|` between fields"),
    row("partition", Some('m'), Nothing, &[], Done, |o, _| { o.partition = true; Ok(()) }, "the partition of each association"),
    common!(usage, None, show),
    row("users", Some('u'), Value("names"), &[], Done, |o, g| { o.users.extend(list(g.value)); Ok(()) }, "these users"),
    row("Users", Some('U'), Nothing, &[], Done, |o, _| { o.only_users = true; Ok(()) }, "only the lines of users"),
    row("verbose", Some('v'), Nothing, &[], Harmless("there is nothing more to say"), |_, _| Ok(()), "say more"),
    common!(version, show),
    common!(yaml, document),
];

/// Parses the command line. Operands are refused, although Slurm ignores them.
pub fn parse(args: &[String], context: &Context<'_>) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    if let Some(word) = parsed.operands.first() {
        return Err(OptionError::new("sshare", &format!("Unrecognized option: {word}"), 1));
    }
    let mut out = Options::default();
    COMMAND.apply(&mut out, &parsed.options, Source::CommandLine, context)?;
    Ok(out)
}
