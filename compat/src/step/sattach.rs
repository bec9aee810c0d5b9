//! `sattach`: options.

use gpun_core::job_ref::JobRef;

use crate::option::{
    Bad, Command, OptionError, Row, Show,
    Support::{Done, Harmless},
    Takes::{Nothing, Value},
    man,
    rows::{common, define_row},
};
use crate::text::jobid;

/// What was asked for.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Lines carry their task's number.
    pub label: bool,
    /// Say only where the tasks are.
    pub layout: bool,
    /// The first task has a terminal, which is shown here.
    pub pty: bool,
    /// Only this task's standard output is shown; `none`: no task's.
    pub output: Option<String>,
    /// The same for standard error.
    pub error: Option<String>,
    /// Print something else and do nothing.
    pub show: Option<Show>,
    /// The job.
    pub job: u32,
    /// The task of an array or the component that is meant by `job`.
    pub job_part: Option<JobRef>,
    /// The step.
    pub step: u32,
}

define_row!(Options, man::SATTACH);

/// How `sattach` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "sattach", rows: ROWS, bad_option_status: 1, options_first: false };

fn task(value: &str) -> Result<Option<String>, Bad> {
    match value {
        "all" => Ok(None),
        "none" => Ok(Some("none".to_owned())),
        number => number.parse::<u32>().map(|number| Some(number.to_string())).map_err(|_| Bad::Value),
    }
}

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("error-filter", None, Value("task"), &[], Done, |o, g| { o.error = task(g.value)?; Ok(()) }, "show only this task's standard error; or none"),
    common!(help, Some('h'), show),
    row("input-filter", None, Value("task"), &[], Harmless("keys go to the terminal of --pty"), |_, _| Ok(()), "the task that reads what is typed"),
    row("label", Some('l'), Nothing, &[], Done, |o, _| { o.label = true; Ok(()) }, "begin every line of output with the number of its task"),
    row("layout", None, Nothing, &[], Done, |o, _| { o.layout = true; Ok(()) }, "show which tasks are on which node, and end"),
    row("output-filter", None, Value("task"), &[], Done, |o, g| { o.output = task(g.value)?; Ok(()) }, "show only this task's standard output; or none"),
    row("pty", None, Nothing, &[], Done, |o, _| { o.pty = true; Ok(()) }, "take over the keys and the window of a step's terminal"),
    row("quiet", Some('Q'), Nothing, &[], Harmless("only errors are printed"), |_, _| Ok(()), "say less"),
    common!(usage, Some('u'), show),
    row("verbose", Some('v'), Nothing, &[], Harmless("what goes wrong is always told"), |_, _| Ok(()), "say more"),
    common!(version, show),
];

/// Reads a command line.
///
/// # Errors
/// What is refused, as `sattach` prints it.
pub fn parse(args: &[String], context: &crate::option::Context<'_>) -> Result<Options, OptionError> {
    const USAGE: &str = "Usage: sattach [options] <jobid.stepid>\n";
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    if out.show.is_some() {
        return Ok(out);
    }
    let refuse = |what: &str| Err(OptionError { text: format!("sattach: error: {what}\n{USAGE}"), status: 1 });
    let [step] = parsed.operands.as_slice() else { return refuse("too many parameters") };
    let numbers = jobid::parse_one(step).and_then(|named| Some((named.step.as_ref()?.parse().ok()?, named)));
    let Some((step, named)) = numbers else { return refuse("Failed to parse stepid from command line options") };
    (out.job, out.job_part, out.step) = (named.job, named.part(), step);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn lines_are_read_as_slurm_reads_them() {
        let context = crate::option::Context { now_s: 0, zone: &TimeZone::UTC, is_root: false };
        let read = |line: &str| {
            let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            parse(&args, &context).map(|o| (o.job, o.step, o.label, o.output)).map_err(|error| error.text)
        };
        let bad = |what: &str| Err(format!("sattach: error: {what}\nUsage: sattach [options] <jobid.stepid>\n"));
        let unparsed = "Failed to parse stepid from command line options";
        for (line, said) in [
            ("7.0", Ok((7, 0, false, None))),
            ("-l --output-filter=3 7.12", Ok((7, 12, true, Some("3".to_owned())))),
            ("--output-filter all 7.1", Ok((7, 1, false, None))),
            ("7", bad(unparsed)),
            ("7.x", bad(unparsed)),
            ("", bad("too many parameters")),
            ("7.0 8.0", bad("too many parameters")),
        ] {
            assert_eq!(read(line), said, "{line}");
        }
    }
}
