//! The command line of `sacct`, and the time window that follows from it.

use gpun_core::job::Job;

use crate::{
    format::{columns::LineEnding, json::Syntax},
    names::job_state::{self, Name},
    option::{
        Command, GivenOption, OptionError, Row, Show,
        Support::{Done, Harmless, Refused},
        Takes::{Nothing, Optional, Value},
        ValueError, list, man,
        rows::{common, define_row},
    },
    text::{
        jobid::{self, Selector},
        moment, time,
    },
};

/// The parsed options of `sacct`. A list selects the jobs that match one of its entries; an empty list selects all.
#[derive(Debug, Clone, Default)]
pub struct Options {
    pub all_users: bool,
    pub accounts: Vec<String>,
    /// The numbers of associations, as `AssocID` shows them.
    pub associations: Vec<u32>,
    pub wckeys: Vec<String>,
    /// Whether each pending task of an array gets its own line.
    pub array: bool,
    /// Whether to print the batch script instead of fields.
    pub batch_script: bool,
    /// Whether to print the batch script's environment instead of fields.
    pub env_vars: bool,
    /// Whether `--completion` asks for the job completion log, which gpunion does not keep.
    pub completion: bool,
    /// The value of `--clusters`, unparsed.
    pub clusters: Option<String>,
    /// The text between fields with `-p` and `-P`.
    pub delimiter: Option<String>,
    /// Whether to list every attempt of a job, not only the last.
    pub duplicates: bool,
    /// The value of `--starttime`, in seconds since 1970.
    pub start_s: Option<i64>,
    /// The value of `--endtime`, in seconds since 1970.
    pub end_s: Option<i64>,
    /// Whether the patterns in file names are expanded.
    pub expand_patterns: bool,
    /// Group names or numbers.
    pub groups: Vec<String>,
    /// The smallest and the largest node count to select.
    pub nodes_range: Option<(u32, u32)>,
    /// The smallest and the largest CPU count to select.
    pub cpus_range: Option<(u32, u32)>,
    /// Unlike the other lists, this selects only jobs that requested all of these features.
    pub constraints: Vec<String>,
    /// The syntax of the document that is printed instead of lines.
    pub json: Option<Syntax>,
    /// The jobs and steps to list. `None` selects all.
    pub jobs: Option<Vec<Selector>>,
    /// The shortest time limit to select, in minutes.
    pub limit_min: Option<u32>,
    /// The longest time limit to select, in minutes.
    pub limit_max: Option<u32>,
    pub format: Option<String>,
    pub no_header: bool,
    /// Whether sizes stay in the unit in which they are stored.
    pub noconvert: bool,
    /// The unit of sizes: one of `KMGTP`.
    pub unit: Option<char>,
    /// The nodes of `--nodelist`, expanded.
    pub nodes: Vec<String>,
    pub names: Vec<String>,
    /// If set, fields are separated by a delimiter instead of being aligned.
    pub parsable: Option<LineEnding>,
    pub partitions: Vec<String>,
    pub qos: Vec<String>,
    pub states: Vec<Name>,
    /// Whether times outside the window are clamped to it.
    pub truncate: bool,
    /// User names or numbers.
    pub users: Vec<String>,
    /// Whether to list jobs without their steps.
    pub allocations: bool,
    /// A text such as the help, to print instead of a listing.
    pub show: Option<Show>,
    pub list: Option<List>,
}

/// The list that `--helpformat`, `--helpstate` or `--helpreason` prints instead of jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum List {
    Fields,
    States,
    Reasons,
}

/// The fields of `--brief`.
pub(crate) const BRIEF: &str = "jobid,state,exitcode";
/// The default fields.
pub(crate) const DEFAULT_FIELDS: &str = "jobid,jobname,partition,account,alloccpus,state,exitcode";
/// The fields of `--long`.
pub(crate) const LONG: &str = "jobid,jobidraw,jobname,partition,maxvmsize,maxvmsizenode,maxvmsizetask,avevmsize,maxrss,maxrssnode,\
    maxrsstask,averss,maxpages,maxpagesnode,maxpagestask,avepages,mincpu,mincpunode,mincputask,avecpu,ntasks,alloccpus,\
    elapsed,state,exitcode,avecpufreq,reqcpufreqmin,reqcpufreqmax,reqcpufreqgov,reqmem,consumedenergy,maxdiskread,\
    maxdiskreadnode,maxdiskreadtask,avediskread,maxdiskwrite,maxdiskwritenode,maxdiskwritetask,avediskwrite,reqtres,\
    alloctres,tresusageinave,tresusageinmax,tresusageinmaxnode,tresusageinmaxtask,tresusageinmin,tresusageinminnode,\
    tresusageinmintask,tresusageintot,tresusageoutmax,tresusageoutmaxnode,tresusageoutmaxtask,tresusageoutave,\
    tresusageouttot";

define_row!(Options, man::SACCT);

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses one job, array task, component or step. Unlike other commands, `sacct` accepts no ranges of tasks.
///
/// Returns `None` for a well-formed id that no job can have, such as 0.
fn parse_selector(text: &str) -> Result<Option<Selector>, ValueError> {
    let (id, step) = match text.split_once('.') {
        Some((id, step)) => (id, Some(step)),
        None => (text, None),
    };
    let digits = id.bytes().take_while(u8::is_ascii_digit).count();
    let (number, rest) = id.split_at_checked(digits).unwrap_or((id, ""));
    // `jobid::parse` does not say what is wrong, and Slurm has a separate message for each of these mistakes.
    if number.is_empty() {
        return Err(ValueError::Fatal(format!("Bad job/step specified: {text}")));
    }
    if rest.strip_prefix('_').is_some_and(|task| !is_number(task)) {
        return Err(ValueError::Fatal(format!("Bad job array element specified: {number}")));
    }
    if rest.strip_prefix('+').is_some_and(|offset| !is_number(offset)) {
        return Err(ValueError::Fatal(format!("Bad hetjob offset specified: {number}")));
    }
    if step.is_some_and(|step| !matches!(step, "batch" | "extern" | "interactive" | "TBD") && !is_number(step)) {
        return Err(ValueError::Fatal(format!("Bad step specified: {number}")));
    }
    if !rest.is_empty() && !rest.starts_with(['_', '+']) {
        return Err(ValueError::Fatal(format!("Bad job/step specified: {text}")));
    }
    Ok(jobid::parse(text))
}

fn add_jobs(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    // The list is created even if no id enters it, so that `-j 0` selects no job instead of all.
    let wanted = options.jobs.get_or_insert_default();
    for part in given.value.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        wanted.extend(parse_selector(part)?);
    }
    Ok(())
}

fn add_states(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    for part in given.value.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let state =
            job_state::find(part).map_err(|_| ValueError::Fatal(format!("unrecognized job state value '{part}'")))?;
        options.states.push(state);
    }
    Ok(())
}

fn parse_time(given: &GivenOption<'_>) -> Result<Option<i64>, ValueError> {
    let at = moment::parse_past(given.value, given.context.now_s, given.context.zone);
    at.map(Some).map_err(|error| ValueError::Raw(format!("{error}\n")))
}

/// Parses `N-M`, or `N` for exactly that count. `what` names the counted thing in the error.
fn parse_range(text: &str, what: &str) -> Result<Option<(u32, u32)>, ValueError> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    Ok(Some((parse_range_bound(min, what)?, parse_range_bound(max, what)?)))
}

fn parse_range_bound(text: &str, what: &str) -> Result<u32, ValueError> {
    text.parse().map_err(|_| ValueError::Plain(format!("Invalid numeric value \"{text}\" for requested {what} range.")))
}

/// Parses a time limit into whole minutes. Returns `None` for an unlimited one.
fn parse_minutes(given: &GivenOption<'_>) -> Result<Option<u32>, ValueError> {
    let limit = time::Limit::parse(given.value)
        .map_err(|_| ValueError::Fatal("Invalid time limit specification".to_owned()))?;
    Ok(limit.seconds().map(|seconds| u32::try_from(seconds / 60).unwrap_or(u32::MAX)))
}

fn set_unit(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    let text = given.value;
    let first = text.chars().next().map(|letter| letter.to_ascii_uppercase());
    let Some(unit @ ('K' | 'M' | 'G' | 'T' | 'P')) = first else {
        return Err(ValueError::Raw(format!(
            "sacct: error: Invalid unit type '{text}'. Possible options are 'KMGTP'\nsacct: fatal: Invalid unit type\n"
        )));
    };
    options.unit = Some(unit);
    Ok(())
}

fn set_nodes(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    options.nodes =
        crate::text::hostlist::expand(given.value).map_err(|_| ValueError::Plain("Invalid argument".to_owned()))?;
    Ok(())
}

fn set_associations(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    let ids: Result<Vec<u32>, _> = list(given.value).iter().map(|id| id.parse()).collect();
    options.associations =
        ids.map_err(|_| ValueError::Plain(format!("Invalid association id in \"{}\"", given.value)))?;
    Ok(())
}

fn check_whole_hetjob(_: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    match given.value {
        "" | "yes" | "no" => Ok(()),
        other => Err(ValueError::Plain(format!("Invalid --whole-hetjob value \"{other}\". Valid values: [yes|no]."))),
    }
}

const ONE_CLUSTER: &str = "there is one cluster";

/// How `sacct` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "sacct", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("accounts", Some('A'), Value("names"), &[], Done, |o, g| { o.accounts = list(g.value); Ok(()) }, "only jobs of these accounts"),
    row("allclusters", Some('L'), Nothing, &[], Harmless(ONE_CLUSTER), |_, _| Ok(()), "jobs of all clusters"),
    row("allocations", Some('X'), Nothing, &[], Done, |o, _| { o.allocations = true; Ok(()) }, "jobs without their steps"),
    row("allusers", Some('a'), Nothing, &[], Done, |o, _| { o.all_users = true; Ok(()) }, "everyone's jobs; what root sees without it"),
    row("array", None, Nothing, &[], Done, |o, _| { o.array = true; Ok(()) }, "one line for each waiting task of an array"),
    row("associations", Some('x'), Value("ids"), &[], Done, set_associations, "only jobs of these associations"),
    row("batch-script", Some('B'), Nothing, &[], Done, |o, _| { o.batch_script = true; Ok(()) }, "print the batch script of a job; with --jobs"),
    row("brief", Some('b'), Nothing, &[], Done, |o, _| { o.format = Some(BRIEF.to_owned()); Ok(()) }, "id, state and exit code only"),
    row("clusters", Some('M'), Value("names"), &["SLURM_CLUSTERS"], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "cluster to ask; only this one's own name, or all"),
    row("completion", Some('c'), Nothing, &[], Done, |o, _| { o.completion = true; Ok(()) }, "ask the log of job completion, which is not kept here"),
    row("constraints", None, Value("features"), &[], Done, |o, g| { o.constraints = list(g.value); Ok(()) }, "only jobs that asked for all of these features"),
    row("delimiter", None, Value("text"), &[], Done, |o, g| { o.delimiter = Some(g.value.to_owned()); Ok(()) }, "between fields with -p and -P; | if not given"),
    row("duplicates", Some('D'), Nothing, &[], Done, |o, _| { o.duplicates = true; Ok(()) }, "every attempt of a job, not only the last"),
    row("endtime", Some('E'), Value("time"), &[], Done, |o, g| { o.end_s = parse_time(g)?; Ok(()) }, "jobs before this time; now if not given"),
    row("env-vars", None, Nothing, &[], Done, |o, _| { o.env_vars = true; Ok(()) }, "print the environment of a job's batch script; with --jobs"),
    row("expand-patterns", None, Nothing, &[], Done, |o, _| { o.expand_patterns = true; Ok(()) }, "patterns in file names filled in"),
    row("federation", None, Nothing, &["SACCT_FEDERATION"], Harmless(ONE_CLUSTER), |_, _| Ok(()), "jobs of the federation"),
    row("file", Some('f'), Value("file"), &[], Refused("the history is kept by the controller; there is no file to read"), |_, _| Ok(()), "read a log file of job completion"),
    row("format", Some('o'), Value("fields"), &["SACCT_FORMAT"], Done, |o, g| { o.format = Some(g.value.to_owned()); Ok(()) }, "fields, comma separated, each with %[-]width"),
    row("gid", Some('g'), Value("groups"), &[], Done, |o, g| { o.groups = list(g.value); Ok(()) }, "only jobs of these groups"),
    row("group", None, Value("groups"), &[], Done, |o, g| { o.groups = list(g.value); Ok(()) }, "as --gid"),
    common!(help, Some('h'), show),
    row("helpformat", Some('e'), Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::Fields)); Ok(()) }, "list the fields"),
    row("helpreason", None, Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::Reasons)); Ok(()) }, "list the reasons"),
    row("helpstate", None, Nothing, &[], Done, |o, _| { o.list = o.list.or(Some(List::States)); Ok(()) }, "list the states"),
    row("jobs", Some('j'), Value("ids"), &[], Done, add_jobs, "only these jobs, tasks or steps, such as 17,18_3,19.batch"),
    common!(json, json),
    row("local", None, Nothing, &["SACCT_LOCAL"], Harmless(ONE_CLUSTER), |_, _| Ok(()), "this cluster only"),
    row("long", Some('l'), Nothing, &[], Done, |o, _| { o.format = Some(LONG.to_owned()); Ok(()) }, "many fields"),
    row("name", None, Value("names"), &[], Done, |o, g| { o.names = list(g.value); Ok(()) }, "only jobs of these names"),
    row("ncpus", Some('I'), Value("range"), &[], Done, |o, g| { o.cpus_range = parse_range(g.value, "cpu")?; Ok(()) }, "only jobs that ran on this many CPUs, such as 4 or 4-8"),
    row("nnodes", Some('i'), Value("range"), &[], Done, |o, g| { o.nodes_range = parse_range(g.value, "node")?; Ok(()) }, "only jobs that ran on this many nodes, such as 2 or 2-4"),
    row("noconvert", None, Nothing, &[], Done, |o, _| { o.noconvert = true; Ok(()) }, "sizes in the unit they have"),
    row("nodelist", Some('N'), Value("nodes"), &[], Done, set_nodes, "only jobs on any of these nodes"),
    row("noheader", Some('n'), Nothing, &[], Done, |o, _| { o.no_header = true; Ok(()) }, "no header lines"),
    row("parsable", Some('p'), Nothing, &[], Done, |o, _| { o.parsable = Some(LineEnding::Delimiter); Ok(()) }, "a delimiter behind each field"),
    row("parsable2", Some('P'), Nothing, &[], Done, |o, _| { o.parsable = Some(LineEnding::Nothing); Ok(()) }, "a delimiter between fields"),
    row("partition", Some('r'), Value("names"), &[], Done, |o, g| { o.partitions = list(g.value); Ok(()) }, "only jobs of these partitions"),
    row("qos", Some('q'), Value("names"), &[], Done, |o, g| { o.qos = list(g.value); Ok(()) }, "only jobs of these qualities of service"),
    row("starttime", Some('S'), Value("time"), &[], Done, |o, g| { o.start_s = parse_time(g)?; Ok(()) }, "jobs after this time; today if not given"),
    row("state", Some('s'), Value("names"), &[], Done, add_states, "only jobs in these states at some time between start and end"),
    row("timelimit-max", Some('K'), Value("time"), &[], Done, |o, g| { o.limit_max = parse_minutes(g)?; Ok(()) }, "greatest time limit; with --timelimit-min"),
    row("timelimit-min", Some('k'), Value("time"), &[], Done, |o, g| { o.limit_min = parse_minutes(g)?; Ok(()) }, "least time limit; alone, exactly this one"),
    row("truncate", Some('T'), Nothing, &[], Done, |o, _| { o.truncate = true; Ok(()) }, "times outside the window become its bounds"),
    row("uid", Some('u'), Value("users"), &[], Done, |o, g| { o.users = list(g.value); Ok(()) }, "only jobs of these users"),
    row("units", None, Value("unit"), &[], Done, set_unit, "sizes in this unit, one of KMGTP"),
    common!(usage, Some('U'), show),
    row("user", None, Value("users"), &[], Done, |o, g| { o.users = list(g.value); Ok(()) }, "as --uid"),
    row("verbose", Some('v'), Nothing, &[], Harmless("there is nothing more to say"), |_, _| Ok(()), "say more"),
    common!(version, show),
    row("wckeys", Some('W'), Value("names"), &[], Done, |o, g| { o.wckeys = list(g.value); Ok(()) }, "only jobs with these keys"),
    row("whole-hetjob", None, Optional("yes|no"), &[], Done, check_whole_hetjob, "all components of a heterogeneous job; always so where its leader is named"),
    common!(yaml, json),
];

/// Cuts a getopt error after its first line, because `sacct` and `sstat` print no hint about `--help`.
pub(crate) fn without_help_hint(error: OptionError) -> OptionError {
    let text = error.text.lines().next().map_or_else(String::new, |line| format!("{line}\n"));
    OptionError { text, ..error }
}

/// Parses the command line and the environment. The command line takes precedence.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &crate::option::Context<'_>,
) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args).map_err(without_help_hint)?;
    let mut out = Options::default();
    COMMAND.apply_env(&mut out, env, context)?;
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    if !parsed.operands.is_empty() {
        let mut text = "Unknown arguments:".to_owned();
        for operand in &parsed.operands {
            text.push_str(&format!("\n {operand}"));
        }
        return Err(OptionError::new("sacct", &text, 1));
    }
    Ok(out)
}

/// The span of time that `sacct` looks at, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    pub from_s: i64,
    pub until_s: i64,
}

impl Options {
    /// Returns whether a job passes those filters that a request for records cannot express.
    pub fn selects(&self, job: &Job) -> bool {
        let spec = &job.spec;
        let has_feature =
            |feature: &String| spec.features.iter().chain(spec.feature_sets.iter().flatten()).any(|own| own == feature);
        let has_association = job.association().is_some_and(|id| self.associations.contains(&id.0));
        let has_key = spec.wckey.as_ref().is_some_and(|key| self.wckeys.contains(key));
        self.constraints.iter().all(has_feature)
            && (self.associations.is_empty() || has_association)
            && (self.wckeys.is_empty() || has_key)
    }

    /// Returns the window, with Slurm's defaults for missing bounds. `midnight_s` is the start of today.
    ///
    /// `None` means all time, which applies if jobs are named without states or bounds. If the start is after the
    /// end, the error holds both, for the caller's message.
    pub fn window(&self, now_s: i64, midnight_s: i64) -> Result<Option<Window>, Window> {
        let has_jobs = self.jobs.is_some();
        let has_states = !self.states.is_empty();
        if has_jobs && !has_states && self.start_s.is_none() && self.end_s.is_none() {
            return Ok(None);
        }
        let from_s = match self.start_s {
            Some(start_s) => start_s,
            None if has_jobs => 0,
            None if has_states => self.end_s.unwrap_or(now_s),
            None => midnight_s,
        };
        let until_s = match self.end_s {
            Some(end_s) => end_s,
            None if has_states => self.start_s.unwrap_or(now_s),
            None => now_s,
        };
        if from_s > until_s {
            return Err(Window { from_s, until_s });
        }
        // With `--state`, the bounds are equal by default. The window is widened to one second, so it is not empty.
        Ok(Some(Window { from_s, until_s: until_s.max(from_s.saturating_add(1)) }))
    }
}

/// The output of `sacct --usage`.
pub const USAGE: &str = "\
Usage: sacct [options]
	Use --help for help
";

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    /// 2026-12-01T04:46:10Z.
    const NOW: i64 = 1_796_100_370;
    const MIDNIGHT: i64 = 1_796_083_200;

    fn read(line: &str) -> Result<Options, OptionError> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let context = crate::option::Context { now_s: NOW, zone: &TimeZone::UTC, is_root: false };
        parse(&args, &|_| None, &context)
    }

    #[test]
    fn what_is_wrong_is_said_as_slurm_says_it() {
        for (line, want) in [
            ("-j abc", "sacct: fatal: Bad job/step specified: abc\n"),
            ("-j 17.abc", "sacct: fatal: Bad step specified: 17\n"),
            ("-j 17_[1-2]", "sacct: fatal: Bad job array element specified: 17\n"),
            ("-j 17_", "sacct: fatal: Bad job array element specified: 17\n"),
            ("-j 17+", "sacct: fatal: Bad hetjob offset specified: 17\n"),
            ("-s FOO", "sacct: fatal: unrecognized job state value 'FOO'\n"),
            ("-R x", "sacct: invalid option -- 'R'\n"),
            ("--nosuch", "sacct: unrecognized option '--nosuch'\n"),
            ("-j", "sacct: option requires an argument -- 'j'\n"),
            ("-S bad", "Invalid time specification (pos=0): bad\n"),
            ("-k x", "sacct: fatal: Invalid time limit specification\n"),
            ("-i x", "sacct: error: Invalid numeric value \"x\" for requested node range.\n"),
            ("-I x", "sacct: error: Invalid numeric value \"x\" for requested cpu range.\n"),
            (
                "--units=Z",
                "sacct: error: Invalid unit type 'Z'. Possible options are 'KMGTP'\nsacct: fatal: Invalid unit type\n",
            ),
            ("foo", "sacct: error: Unknown arguments:\nsacct: error:  foo\n"),
            ("-N n[1", "sacct: error: Invalid argument\n"),
            ("--whole-hetjob=foo", "sacct: error: Invalid --whole-hetjob value \"foo\". Valid values: [yes|no].\n"),
        ] {
            let error = read(line).expect_err(line);
            assert_eq!((error.text.as_str(), error.status), (want, 1), "{line}");
        }
    }

    #[test]
    fn keys_and_associations_select_jobs() {
        let mut job = gpun_core::testing::job();
        job.spec.make_mut().wckey = Some("k".to_owned());
        job.charge = Some(gpun_core::accounting::Charge { association: Some(gpun_core::AssocId(7)), qos: None });
        for (line, is_selected) in [("", true), ("-W j,k -x 6,7", true), ("-W j", false), ("-x 6", false)] {
            assert_eq!(read(line).unwrap().selects(&job), is_selected, "{line}");
        }
        assert!(read("-x abc").is_err());
    }

    #[test]
    fn several_lists_of_jobs_are_one() {
        let asked = read("-j 1,2_3 -j 4.batch -j 0,,5+1").unwrap();
        let jobs = asked.jobs.unwrap();
        assert_eq!(jobs.iter().map(|selector| selector.job).collect::<Vec<_>>(), [1, 2, 4, 5]);
        assert_eq!((jobs[2].step.as_deref(), jobs[3].component), (Some("batch"), Some(1)));
        assert!(read("-j ,").unwrap().jobs.unwrap().is_empty());
    }

    #[test]
    fn windows_are_slurms() {
        let at = |text: &str| moment::parse(text, NOW, &TimeZone::UTC).unwrap();
        for (line, want) in [
            ("", Some((MIDNIGHT, NOW))),
            ("-j 1", None),
            ("-j 1 -S 2026-11-01", Some((at("2026-11-01"), NOW))),
            ("-j 1 -s R", Some((0, NOW))),
            ("-j 1 -E now-1hour", Some((0, NOW - 3600))),
            ("-s R", Some((NOW, NOW + 1))),
            ("-s F -S 2026-11-01", Some((at("2026-11-01"), at("2026-11-01") + 1))),
            ("-s F -S 2026-11-01 -E now", Some((at("2026-11-01"), NOW))),
            ("-s F -E 2026-11-01", Some((at("2026-11-01"), at("2026-11-01") + 1))),
            ("-S 03:00", Some((MIDNIGHT + 3 * 3600, NOW))),
            ("-S noon -E 23:59", Some((MIDNIGHT + 12 * 3600, MIDNIGHT + 86_340))),
            ("-S 0102", Some((at("2026-01-02"), NOW))),
        ] {
            let got = read(line).unwrap().window(NOW, MIDNIGHT);
            assert_eq!(got, Ok(want.map(|(from_s, until_s)| Window { from_s, until_s })), "{line}");
        }
        let turned = read("-E 2020-01-01").unwrap().window(NOW, MIDNIGHT);
        assert_eq!(turned, Err(Window { from_s: MIDNIGHT, until_s: at("2020-01-01") }));
    }

    proptest::proptest! {
        #[test]
        fn any_job_is_answered(text in "[0-9_.+a-z\\[\\]%-]{0,12}") {
            let _ = read(&format!("-j x{text}"));
            let _ = read(&format!("-j 1{text}"));
        }
    }
}
