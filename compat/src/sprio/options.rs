//! The command line of `sprio`.

use super::report;
use crate::{
    format::{SortField, sort_fields},
    option::{
        Command, Context, GivenOption, OptionError, Row, Show, Source,
        Support::{Done, Harmless},
        Takes::{Nothing, Perhaps, Value},
        ValueError, list, man,
        rows::{common, define_row},
    },
    text::jobid,
};

/// The parsed options of `sprio`. An empty list selects all jobs.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The value of `--clusters`, unparsed.
    pub clusters: Option<String>,
    pub format: Option<String>,
    pub jobs: Vec<u32>,
    /// Whether to print the letters of `--format` instead of a listing.
    pub list: bool,
    pub long: bool,
    pub no_header: bool,
    /// Whether factors are shown from 0 to 1, before they are weighted.
    pub normalized: bool,
    pub partitions: Vec<String>,
    /// The sort order. If it is empty, jobs are listed by id.
    pub sort: Vec<SortField>,
    /// User names or ids.
    pub users: Vec<String>,
    /// Whether to print the weights instead of the jobs.
    pub weights: bool,
    /// A text such as the help, to print instead of a listing.
    pub show: Option<Show>,
}

define_row!(Options, man::SPRIO);

/// How `sprio` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "sprio", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("clusters", Some('M'), Value("names"), &["SLURM_CLUSTERS"], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "the cluster that is meant"),
    common!(@usual "federation", "there is one cluster", "all clusters of the federation"),
    row("format", Some('o'), Value("format"), &["SPRIO_FORMAT"], Done, |o, g| { o.format = Some(g.value.to_owned()); Ok(()) }, "columns, each as %[[.]width]letter"),
    common!(help, None, show),
    row("helpformat", None, Nothing, &[], Done, |o, _| { o.list = true; Ok(()) }, "list the letters of --format"),
    row("jobs", Some('j'), Perhaps("ids"), &[], Done, add_jobs, "only these jobs, such as 17,18"),
    common!(@usual "local", "there is one cluster", "this cluster only"),
    row("long", Some('l'), Nothing, &[], Done, |o, _| { o.long = true; Ok(()) }, "all columns"),
    row("noheader", Some('h'), Nothing, &[], Done, |o, _| { o.no_header = true; Ok(()) }, "no header line"),
    row("norm", Some('n'), Nothing, &[], Done, |o, _| { o.normalized = true; Ok(()) }, "factors from 0 to 1, before they are weighted"),
    row("partition", Some('p'), Value("names"), &[], Done, |o, g| { o.partitions = list(g.value); Ok(()) }, "only these partitions"),
    common!(@usual "sibling", "there is one cluster", "jobs on other clusters too"),
    row("sort", Some('S'), Value("letters"), &[], Done, set_sort, "the order, such as -y,i"),
    common!(usage, None, show),
    row("user", Some('u'), Value("names"), &[], Done, |o, g| { o.users = list(g.value); Ok(()) }, "only the jobs of these users"),
    row("verbose", Some('v'), Nothing, &[], Harmless("there is nothing more to say"), |_, _| Ok(()), "say more"),
    common!(version, show),
    row("weights", Some('w'), Nothing, &[], Done, |o, _| { o.weights = true; Ok(()) }, "the weight of each factor"),
];

fn add_jobs(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    for part in jobid::split(given.value).filter(|part| !part.is_empty()) {
        let named = jobid::parse(part).ok_or_else(|| ValueError::Plain(format!("Invalid job id: {part}")))?;
        // The components of a heterogeneous job have consecutive ids.
        options.jobs.push(named.job.saturating_add(named.component.unwrap_or(0)));
    }
    Ok(())
}

fn set_sort(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    options.sort = sort_fields(given.value);
    match options.sort.iter().find(|field| report::by_letter(field.letter).is_none()) {
        Some(field) => Err(ValueError::Plain(format!("Invalid sort specification: {}", field.letter))),
        None => Ok(()),
    }
}

/// Parses the command line and the environment. `env` returns the value of a variable.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &Context<'_>,
) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply_env(&mut out, env, context)?;
    COMMAND.apply(&mut out, &parsed.options, Source::CommandLine, context)?;
    match parsed.operands.first() {
        Some(word) => Err(OptionError::new("sprio", &format!("Unrecognized option: {word}"), 1)),
        None => Ok(out),
    }
}
