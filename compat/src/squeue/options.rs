//! The command line of `squeue`.

use crate::{
    format::json::Syntax,
    names::job_state,
    option::{
        Command, GivenOption, List, Row, Show,
        Support::{Done, Harmless},
        Takes::{Nothing, Perhaps, Value},
        ValueError, list, man,
        rows::{common, define_row},
    },
    text::jobid::{self, Selector},
};

/// The parsed options of `squeue`. A list selects the jobs that match one of its entries; an empty list selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    pub accounts: Vec<String>,
    pub licenses: Vec<String>,
    /// Whether jobs in hidden partitions are listed too.
    pub all: bool,
    /// Whether each task of an array gets its own line.
    pub array: bool,
    /// Whether a pending job gets a line for each of its partitions, with its priority there.
    pub by_partition: bool,
    /// The value of `--clusters`, unparsed.
    pub clusters: Option<String>,
    /// The format of `-o`. At most one of `format` and `long_format` is set.
    pub format: Option<String>,
    /// The format of `-O`.
    pub long_format: Option<String>,
    /// The interval at which the listing is repeated.
    pub iterate_s: Option<u32>,
    /// The jobs to list. `None` selects all jobs, and an empty list selects none.
    pub jobs: Option<Vec<Selector>>,
    /// The syntax of the document that is printed instead of lines.
    pub document: Option<Syntax>,
    pub long: bool,
    pub me: bool,
    pub not_me: bool,
    pub names: Vec<String>,
    /// Whether sizes are shown in MiB instead of a fitting unit.
    pub noconvert: bool,
    pub no_header: bool,
    /// The nodes of `--nodelist`, expanded. A job must run on one of them.
    pub nodes: Vec<String>,
    pub only_job_state: bool,
    pub partitions: Vec<String>,
    pub qos: Vec<String>,
    pub reservation: Option<String>,
    pub sort: Option<String>,
    /// Whether to list the expected start times of pending jobs.
    pub start: bool,
    /// If set, steps are listed instead of jobs. An empty list selects all steps.
    pub steps: Option<Vec<Selector>>,
    pub states: job_state::Filter,
    /// User names or ids.
    pub users: Vec<String>,
    /// How many times `-v` was given.
    pub verbose: u32,
    /// A text such as the help, to print instead of a listing.
    pub show: Option<Show>,
    /// The list that `--helpstate`, `--helpformat` or `--helpFormat` asks for.
    pub list: Option<List>,
}

impl Options {
    /// Returns whether every listed job gets the same line as it would without any option.
    ///
    /// Only then can the controller format the lines itself, and send them instead of the much larger records.
    pub fn has_plain_lines(&self) -> bool {
        let Self { all, me, no_header, iterate_s, .. } = *self;
        *self == Self { all, me, no_header, iterate_s, ..Self::default() }
    }
}

define_row!(Options, man::SQUEUE);

fn set_jobs(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    // A missing or empty list selects every job.
    if given.value.is_empty() {
        return Ok(());
    }
    let mut selectors = Vec::new();
    for id in jobid::split(given.value) {
        selectors.push(jobid::parse(id).ok_or_else(|| ValueError::Plain(format!("Invalid job id: {id}")))?);
    }
    options.jobs = Some(selectors);
    Ok(())
}

fn set_states(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    options.states = job_state::Filter::parse(given.value)
        .map_err(|error| ValueError::Plain(format!("{error}\nValid job states include: {}", job_state::list())))?;
    Ok(())
}

fn set_iterate(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    let Ok(seconds @ 1..) = given.value.parse::<u32>() else {
        return Err(ValueError::Plain(format!("--iterate={}", given.value)));
    };
    options.iterate_s = Some(seconds);
    Ok(())
}

fn set_nodes(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    options.nodes = crate::text::hostlist::expand(given.value)
        .map_err(|_| ValueError::Plain(format!("'{}' invalid entry for --nodelist", given.value)))?;
    Ok(())
}

fn set_steps(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    let ids = jobid::split(given.value).filter(|id| !id.is_empty());
    let selectors: Option<Vec<Selector>> = ids.map(jobid::parse).collect();
    options.steps = Some(selectors.ok_or_else(|| ValueError::Plain(format!("Invalid job_step id: {}", given.value)))?);
    Ok(())
}

const NO_FEDERATION: &str = "there is one cluster";

/// How `squeue` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "squeue", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("Format", Some('O'), Value("fields"), &["SQUEUE_FORMAT2"], Done, |o, g| { (o.long_format, o.format) = (Some(g.value.to_owned()), None); Ok(()) }, "fields by name, name:[.][width][suffix], comma separated"),
    row("account", Some('A'), Value("names"), &["SQUEUE_ACCOUNT"], Done, |o, g| { o.accounts = list(g.value); Ok(()) }, "only jobs of these accounts"),
    row("all", Some('a'), Nothing, &["SQUEUE_ALL"], Done, |o, _| { o.all = true; Ok(()) }, "jobs in hidden partitions too"),
    row("array", Some('r'), Nothing, &["SQUEUE_ARRAY"], Done, |o, _| { o.array = true; Ok(()) }, "one line for each task of an array"),
    row("clusters", Some('M'), Value("names"), &["SQUEUE_CLUSTERS", "SLURM_CLUSTERS"], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "cluster to ask; only this one's own name"),
    row("expand-patterns", None, Nothing, &["SQUEUE_EXPAND_PATTERNS"], Harmless("file names are always shown expanded"), |_, _| Ok(()), "expand patterns in file names"),
    row("federation", None, Nothing, &["SQUEUE_FEDERATION"], Harmless(NO_FEDERATION), |_, _| Ok(()), "all clusters of the federation"),
    row("format", Some('o'), Value("format"), &["SQUEUE_FORMAT"], Done, |o, g| { (o.format, o.long_format) = (Some(g.value.to_owned()), None); Ok(()) }, "fields by letter, %[.][width]letter"),
    common!(help, None, show),
    row("helpFormat", None, Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::Names)); Ok(()) }, "list the names for --Format"),
    row("helpformat", None, Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::Letters)); Ok(()) }, "list the letters for --format"),
    row("helpstate", None, Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::States)); Ok(()) }, "list the names for --states"),
    row("hide", None, Nothing, &[], Done, |o, _| { o.all = false; Ok(()) }, "no jobs in hidden partitions"),
    row("iterate", Some('i'), Value("seconds"), &[], Done, set_iterate, "show again at this interval in seconds"),
    row("jobs", Some('j'), Perhaps("ids"), &[], Done, set_jobs, "only these jobs, such as 17,18_3"),
    common!(json, document),
    row("licenses", Some('L'), Value("names"), &["SQUEUE_LICENSES"], Done, |o, g| { o.licenses = list(g.value); Ok(()) }, "only jobs with these licences"),
    row("local", None, Nothing, &["SQUEUE_LOCAL"], Harmless(NO_FEDERATION), |_, _| Ok(()), "this cluster only"),
    row("long", Some('l'), Nothing, &[], Done, |o, _| { o.long = true; Ok(()) }, "more columns"),
    row("me", None, Nothing, &[], Done, |o, _| { o.me = true; Ok(()) }, "only my own jobs"),
    row("name", Some('n'), Value("names"), &["SQUEUE_NAMES"], Done, |o, g| { o.names = list(g.value); Ok(()) }, "only jobs of these names"),
    row("noconvert", None, Nothing, &[], Done, |o, _| { o.noconvert = true; Ok(()) }, "memory in mebibytes without units"),
    row("nodelist", Some('w'), Value("nodes"), &["SQUEUE_NODES"], Done, set_nodes, "only jobs on these nodes"),
    row("noheader", Some('h'), Nothing, &[], Done, |o, _| { o.no_header = true; Ok(()) }, "no header line"),
    row("notme", None, Nothing, &[], Done, |o, _| { o.not_me = true; Ok(()) }, "only jobs of others"),
    row("only-job-state", None, Nothing, &[], Done, |o, _| { o.only_job_state = true; Ok(()) }, "only ids and states"),
    row("partition", Some('p'), Value("names"), &["SQUEUE_PARTITION"], Done, |o, g| { o.partitions = list(g.value); Ok(()) }, "only jobs of these partitions"),
    row("priority", Some('P'), Nothing, &["SQUEUE_PRIORITY"], Done, |o, _| { o.by_partition = true; Ok(()) }, "one line for each partition of a pending job"),
    row("qos", Some('q'), Value("names"), &["SQUEUE_QOS"], Done, |o, g| { o.qos = list(g.value); Ok(()) }, "only jobs of these qualities of service"),
    row("reservation", Some('R'), Value("name"), &[], Done, |o, g| { o.reservation = Some(g.value.to_owned()); Ok(()) }, "only jobs of this reservation"),
    row("sibling", None, Nothing, &["SQUEUE_SIBLING"], Harmless(NO_FEDERATION), |_, _| Ok(()), "jobs on other clusters too"),
    row("sort", Some('S'), Value("letters"), &["SQUEUE_SORT"], Done, |o, g| { o.sort = Some(g.value.to_owned()); Ok(()) }, "sort by these letters of --format; - before one turns it round"),
    row("start", None, Nothing, &[], Done, |o, _| { o.start = true; Ok(()) }, "when waiting jobs are expected to start"),
    row("states", Some('t'), Value("names"), &["SQUEUE_STATES"], Done, set_states, "only jobs in these states, or all"),
    row("steps", Some('s'), Perhaps("ids"), &[], Done, set_steps, "steps that run; only these, or of these jobs"),
    common!(usage, None, show),
    row("user", Some('u'), Value("names"), &["SQUEUE_USERS"], Done, |o, g| { o.users = list(g.value); Ok(()) }, "only jobs of these users"),
    row("verbose", Some('v'), Nothing, &[], Done, |o, _| { o.verbose += 1; Ok(()) }, "say more"),
    common!(version, show),
    common!(yaml, document),
];

/// Parses the command line and the environment. The command line takes precedence.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &crate::option::Context<'_>,
) -> Result<Options, crate::option::OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply_env(&mut out, env, context)?;
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    if let Some(stray) = parsed.operands.first() {
        let mut error = crate::option::OptionError::new("squeue", &format!("Unrecognized option: {stray}"), 1);
        error.text.push_str(USAGE);
        return Err(error);
    }
    Ok(out)
}

/// The output of `squeue --usage`.
pub const USAGE: &str = "\
Usage: squeue [-A account] [--clusters names] [-i seconds] [--job jobid]
              [-n name] [-o format] [--only-job-state] [-p partitions]
              [--qos qos] [--reservation reservation] [--sort fields] [--start]
              [--step step_id] [-t states] [-u user_name] [--usage]
              [-L licenses] [-w nodes] [--federation] [--local] [--sibling]
              [--expand-patterns] [--json=data_parser] [--yaml=data_parser]
              [-ahjlrsv]
";
