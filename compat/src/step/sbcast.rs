//! `sbcast`: options.

use gpun_core::job_ref::JobRef;

use crate::option::{
    Bad, Command, Given, OptionError, Row, Show,
    Support::{Done, Harmless, Refused},
    Takes::{Nothing, Optional, Value},
    man,
    rows::{common, define_row},
};
use crate::text::jobid;

/// What was asked for.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Takes the place of a file that is there.
    pub force: bool,
    /// The job.
    pub job: Option<u32>,
    /// The task of an array or the component that is meant by `job`.
    pub job_part: Option<JobRef>,
    /// Only these nodes of the job.
    pub nodes: Option<String>,
    /// The copies have the times of the file.
    pub preserve: bool,
    /// Print something else and do nothing.
    pub show: Option<Show>,
    /// The file here.
    pub source: String,
    /// Its copies there.
    pub dest: String,
}

define_row!(Options, man::SBCAST);

/// `JOB`, with a component or a step behind it: both are on nodes of the job.
fn job(o: &mut Options, g: &Given<'_>) -> Result<(), Bad> {
    let named =
        jobid::parse_one(g.value).ok_or_else(|| Bad::Plain(format!("Invalid job id specified: {}", g.value)))?;
    (o.job, o.job_part) = (Some(named.job), named.part());
    Ok(())
}

/// How `sbcast` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "sbcast", rows: ROWS, bad_option_status: 1, options_first: false };

const OF_IMAGE: &str = "a program finds the libraries of its container";

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("compress", Some('C'), Optional("library"), &["SBCAST_COMPRESS"], Harmless("the copies are the same without it"), |_, _| Ok(()), "compress the file on its way"),
    row("exclude", None, Value("paths"), &[], Refused(OF_IMAGE), |_, _| Ok(()), "libraries that are not sent"),
    row("fanout", Some('F'), Value("number"), &["SBCAST_FANOUT"], Harmless("each node gets the file from here"), |_, _| Ok(()), "the same as --treewidth"),
    row("force", Some('f'), Nothing, &["SBCAST_FORCE"], Done, |o, _| { o.force = true; Ok(()) }, "replace an existing file"),
    common!(help, None, show),
    row("jobid", Some('j'), Value("job"), &["SLURM_JOB_ID"], Done, job, "the job whose nodes get the file"),
    row("nodelist", None, Value("nodes"), &[], Done, |o, g| { o.nodes = Some(g.value.to_owned()); Ok(()) }, "only these nodes of the job"),
    row("preserve", Some('p'), Nothing, &["SBCAST_PRESERVE"], Done, |o, _| { o.preserve = true; Ok(()) }, "keep the file's times"),
    row("send-libs", None, Optional("yes|no"), &[], Refused(OF_IMAGE), |_, _| Ok(()), "send a program's libraries too"),
    row("size", Some('s'), Value("bytes"), &["SBCAST_SIZE"], Harmless("the file goes in small pieces"), |_, _| Ok(()), "size of the pieces"),
    row("timeout", Some('t'), Value("seconds"), &["SBCAST_TIMEOUT"], Harmless("a node that falls silent is given up after a minute"), |_, _| Ok(()), "how long a node may be silent"),
    row("treewidth", None, Value("number"), &[], Harmless("each node gets the file from here"), |_, _| Ok(()), "how many nodes a node hands the file on to"),
    common!(usage, None, show),
    row("verbose", Some('v'), Nothing, &[], Harmless("what goes wrong is always told"), |_, _| Ok(()), "say more"),
    common!(version, show),
];

/// Reads a command line with its environment.
///
/// # Errors
/// What is refused, as `sbcast` prints it.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &crate::option::Context<'_>,
) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply_env(&mut out, env, context)?;
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    if out.show.is_some() {
        return Ok(out);
    }
    let refuse = |text: String, status| Err(OptionError { text, status });
    let [source, dest] = parsed.operands.as_slice() else {
        let have = parsed.operands.len();
        let text = format!("Need two file names, have {have} names\nTry \"sbcast --help\" for more information\n");
        return refuse(text, 1);
    };
    if dest.ends_with('/') {
        return refuse("sbcast: error: Target filename cannot be a directory.\n".to_owned(), 1);
    }
    (out.source, out.dest) = (source.clone(), dest.clone());
    Ok(out)
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn lines_are_read_as_slurm_reads_them() {
        let context = crate::option::Context { now_s: 0, zone: &TimeZone::UTC, is_root: false };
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
