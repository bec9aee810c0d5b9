//! The options of `sbcast`, which copies a file to the nodes of a job.

use gpun_core::job_ref::JobRef;

use crate::option::{
    Command, Context, GivenOption, OptionError, Row, SetResult, Show, Source,
    Support::{Done, Harmless, Refused},
    Takes::{Nothing, Optional, Value},
    ValueError, man,
    rows::{common, define_row, ignore},
};
use crate::text::jobid;

/// The options and operands of `sbcast`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Replace an existing file.
    pub force: bool,
    pub job: Option<u32>,
    /// Set if `job` names an array task or a component, whose own id only the controller knows.
    pub job_part: Option<JobRef>,
    /// A hostlist that limits the copies to some nodes of the job.
    pub nodes: Option<String>,
    /// Give the copies the timestamps of the source.
    pub preserve: bool,
    /// Print this instead of copying.
    pub show: Option<Show>,
    /// The path of the local file.
    pub source: String,
    /// The path of the copy on each node.
    pub dest: String,
}

define_row!(Options, man::SBCAST);

/// Parses `--jobid`. A step may follow the id; it is ignored, since it runs on the job's nodes.
fn job(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    let selector = jobid::parse_one(given.value)
        .ok_or_else(|| ValueError::Plain(format!("Invalid job id specified: {}", given.value)))?;
    options.job = Some(selector.job);
    options.job_part = selector.part();
    Ok(())
}

/// The command-line syntax of `sbcast`.
pub const COMMAND: Command<Options> =
    Command { program: "sbcast", rows: ROWS, bad_option_status: 1, options_first: false };

const NO_LIBRARIES: &str = "a program finds the libraries of its container";

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("compress", Some('C'), Optional("library"), &["SBCAST_COMPRESS"], Harmless("the copies are the same without it"), ignore, "compress the file on its way"),
    row("exclude", None, Value("paths"), &[], Refused(NO_LIBRARIES), ignore, "libraries that are not sent"),
    row("fanout", Some('F'), Value("number"), &["SBCAST_FANOUT"], Harmless("each node gets the file from here"), ignore, "the same as --treewidth"),
    row("force", Some('f'), Nothing, &["SBCAST_FORCE"], Done, |o, _| { o.force = true; Ok(()) }, "replace an existing file"),
    common!(help, None, show),
    row("jobid", Some('j'), Value("job"), &["SLURM_JOB_ID"], Done, job, "the job whose nodes get the file"),
    row("nodelist", None, Value("nodes"), &[], Done, |o, g| { o.nodes = Some(g.value.to_owned()); Ok(()) }, "only these nodes of the job"),
    row("preserve", Some('p'), Nothing, &["SBCAST_PRESERVE"], Done, |o, _| { o.preserve = true; Ok(()) }, "keep the file's times"),
    row("send-libs", None, Optional("yes|no"), &[], Refused(NO_LIBRARIES), ignore, "send a program's libraries too"),
    row("size", Some('s'), Value("bytes"), &["SBCAST_SIZE"], Harmless("the file goes in small pieces"), ignore, "size of the pieces"),
    row("timeout", Some('t'), Value("seconds"), &["SBCAST_TIMEOUT"], Harmless("a node that falls silent is given up after a minute"), ignore, "how long a node may be silent"),
    row("treewidth", None, Value("number"), &[], Harmless("each node gets the file from here"), ignore, "how many nodes a node hands the file on to"),
    common!(usage, None, show),
    row("verbose", Some('v'), Nothing, &[], Harmless("what goes wrong is always told"), ignore, "say more"),
    common!(version, show),
];

/// Parses the environment and then the command line, which overrides it.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &Context<'_>,
) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut options = Options::default();
    COMMAND.apply_env(&mut options, env, context)?;
    COMMAND.apply(&mut options, &parsed.options, Source::CommandLine, context)?;
    if options.show.is_some() {
        return Ok(options);
    }
    let [source, dest] = parsed.operands.as_slice() else {
        let count = parsed.operands.len();
        let text = format!("Need two file names, have {count} names\nTry \"sbcast --help\" for more information\n");
        return Err(OptionError { text, status: 1 });
    };
    if dest.ends_with('/') {
        return Err(OptionError::new(COMMAND.program, "Target filename cannot be a directory.", 1));
    }
    options.source = source.clone();
    options.dest = dest.clone();
    Ok(options)
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn lines_are_read_as_slurm_reads_them() {
        let context = Context { now_s: 0, zone: &TimeZone::UTC, is_root: false };
        let env = |name: &str| (name == "SLURM_JOB_ID").then(|| "7".to_owned());
        let read = |line: &str| {
            let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            parse(&args, &env, &context).map(|o| (o.job, o.force, o.preserve, o.source, o.dest)).map_err(|e| e.text)
        };
        let right = |job, force, preserve| Ok((Some(job), force, preserve, "a".to_owned(), "/tmp/b".to_owned()));
        let need = |count| {
            Err(format!("Need two file names, have {count} names\nTry \"sbcast --help\" for more information\n"))
        };
        for (line, said) in [
            ("a /tmp/b", right(7, false, false)),
            ("-fp -t0 -s 1k -F4 -C a /tmp/b", right(7, true, true)),
            ("-j 9+1.0 a /tmp/b", right(9, false, false)),
            ("a", need(1)),
            ("a b c", need(3)),
            ("a /tmp/", Err("sbcast: error: Target filename cannot be a directory.\n".to_owned())),
        ] {
            assert_eq!(read(line), said, "{line}");
        }
    }
}
