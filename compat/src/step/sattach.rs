//! The options of `sattach`, which connects to the input and output of a running step.

use gpun_core::job_ref::JobRef;

use crate::option::{
    Command, Context, OptionError, Row, Show, Source,
    Support::{Done, Harmless},
    Takes::{Nothing, Value},
    ValueError, man,
    rows::{common, define_row, ignore},
};
use crate::text::jobid;

/// The options and the operand of `sattach`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Begin each line of output with its task's number.
    pub label: bool,
    /// Only print which tasks run on which node.
    pub layout: bool,
    /// Attach to the terminal of the first task.
    pub pty: bool,
    /// The number of the only task whose standard output is shown, or `none`. `None` means all tasks.
    pub output: Option<String>,
    /// Like `output`, for standard error.
    pub error: Option<String>,
    /// Print this instead of attaching.
    pub show: Option<Show>,
    pub job: u32,
    /// Set if `job` names an array task or a component, whose own id only the controller knows.
    pub job_part: Option<JobRef>,
    pub step: u32,
}

define_row!(Options, man::SATTACH);

/// The command-line syntax of `sattach`.
pub const COMMAND: Command<Options> =
    Command { program: "sattach", rows: ROWS, bad_option_status: 1, options_first: false };

/// The line that ends the text of an error about the operand. It belongs on standard output.
pub const USAGE: &str = "Usage: sattach [options] <jobid.stepid>\n";

fn parse_task_filter(value: &str) -> Result<Option<String>, ValueError> {
    match value {
        "all" => Ok(None),
        "none" => Ok(Some("none".to_owned())),
        number => number.parse::<u32>().map(|number| Some(number.to_string())).map_err(|_| ValueError::Value),
    }
}

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("error-filter", None, Value("task"), &[], Done, |o, g| { o.error = parse_task_filter(g.value)?; Ok(()) }, "show only this task's standard error; or none"),
    common!(help, Some('h'), show),
    row("input-filter", None, Value("task"), &[], Harmless("keys go to the terminal of --pty"), ignore, "the task that reads what is typed"),
    row("label", Some('l'), Nothing, &[], Done, |o, _| { o.label = true; Ok(()) }, "begin every line of output with the number of its task"),
    row("layout", None, Nothing, &[], Done, |o, _| { o.layout = true; Ok(()) }, "show which tasks are on which node, and end"),
    row("output-filter", None, Value("task"), &[], Done, |o, g| { o.output = parse_task_filter(g.value)?; Ok(()) }, "show only this task's standard output; or none"),
    row("pty", None, Nothing, &[], Done, |o, _| { o.pty = true; Ok(()) }, "take over the keys and the window of a step's terminal"),
    row("quiet", Some('Q'), Nothing, &[], Harmless("only errors are printed"), ignore, "say less"),
    common!(usage, Some('u'), show),
    row("verbose", Some('v'), Nothing, &[], Harmless("what goes wrong is always told"), ignore, "say more"),
    common!(version, show),
];

/// Parses a command line, whose only operand is `JOB.STEP`.
pub fn parse(args: &[String], context: &Context<'_>) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut options = Options::default();
    COMMAND.apply(&mut options, &parsed.options, Source::CommandLine, context)?;
    if options.show.is_some() {
        return Ok(options);
    }
    let [operand] = parsed.operands.as_slice() else { return Err(usage_error("too many parameters")) };
    if let Some(selector) = jobid::parse_one(operand)
        && let Some(step) = &selector.step
        && let Ok(step) = step.parse()
    {
        return Ok(Options { job: selector.job, job_part: selector.part(), step, ..options });
    }
    Err(usage_error("Failed to parse stepid from command line options"))
}

fn usage_error(reason: &str) -> OptionError {
    OptionError { text: format!("sattach: error: {reason}\n{USAGE}"), status: 1 }
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn lines_are_read_as_slurm_reads_them() {
        let context = Context { now_s: 0, zone: &TimeZone::UTC, is_root: false };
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
