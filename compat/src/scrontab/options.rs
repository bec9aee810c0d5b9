//! The options of `scrontab`.

use crate::option::{
    Command, Context, OptionError, Row, SetResult, Show, Source,
    Support::{Done, Harmless},
    Takes::{Nothing, Value},
    ValueError,
    rows::{common, define_row, ignore},
};

/// The operation on a user's table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Edit,
    List,
    Remove,
    /// Replace the table by this file. `-` means standard input.
    Install(String),
}

/// The parsed command line of `scrontab`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// `None` means to edit the table on a terminal, and to read it from standard input otherwise.
    pub action: Option<Action>,
    /// The name or id of the table's user. `None` means the caller.
    pub user: Option<String>,
    /// A text such as the help, to print instead.
    pub show: Option<Show>,
}

impl Options {
    /// Refuses a second action. Slurm does the last one, so that `-l -r` removes a table without listing it.
    fn choose(&mut self, action: Action) -> SetResult {
        if self.action.as_ref().is_some_and(|earlier| *earlier != action) {
            return Err(ValueError::Plain("give only one of -e, -l, -r and a file".to_owned()));
        }
        self.action = Some(action);
        Ok(())
    }
}

define_row!(Options, &[]);

/// The syntax of the command line.
pub const COMMAND: Command<Options> =
    Command { program: "scrontab", rows: ROWS, bad_option_status: 1, options_first: false };

#[rustfmt::skip]
static ROWS: &[Row<Options>] = &[
    row("edit", Some('e'), Nothing, &[], Done, |o, _| o.choose(Action::Edit), "edit the table; the default on a terminal"),
    common!(help, Some('h'), show),
    row("list", Some('l'), Nothing, &[], Done, |o, _| o.choose(Action::List), "print the table"),
    row("remove", Some('r'), Nothing, &[], Done, |o, _| o.choose(Action::Remove), "remove the table; runs that have begun continue"),
    common!(usage, None, show),
    row("user", Some('u'), Value("name"), &[], Done, |o, g| { o.user = Some(g.value.to_owned()); Ok(()) }, "this user's table: operators may list it, and root may change it"),
    row("verbose", Some('v'), Nothing, &[], Harmless("there is nothing more to say"), ignore, "say more"),
    common!(version, show),
];

/// Parses the command line.
pub fn parse(args: &[String], context: &Context<'_>) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut options = Options::default();
    COMMAND.apply(&mut options, &parsed.options, Source::CommandLine, context)?;
    for file in parsed.operands {
        options.choose(Action::Install(file)).map_err(|error| COMMAND.report_combination(error))?;
    }
    Ok(options)
}
