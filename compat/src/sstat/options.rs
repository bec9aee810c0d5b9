//! The command line of `sstat`.

use crate::{
    format::columns::LineEnding,
    option::{
        Command, OptionError, Row, Show,
        Support::{Done, Harmless},
        Takes::{Nothing, Value},
        ValueError, man,
        rows::{common, define_row},
    },
    sacct::options::without_help_hint,
    text::jobid::{self, Selector},
};

/// The parsed options of `sstat`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Whether to show all steps of a job that is named without a step.
    pub all_steps: bool,
    pub format: Option<String>,
    /// The jobs and steps to show.
    pub jobs: Vec<Selector>,
    pub no_header: bool,
    /// Whether sizes are shown in bytes.
    pub noconvert: bool,
    /// If set, fields are separated by a delimiter instead of being aligned.
    pub parsable: Option<LineEnding>,
    /// Whether each node of a step gets its own line, with its processes.
    pub pids: bool,
    /// Whether to print the names of the fields instead of a listing.
    pub list: bool,
    /// A text such as the help, to print instead of a listing.
    pub show: Option<Show>,
}

/// The default fields.
pub(crate) const DEFAULT_FIELDS: &str = "jobid,maxvmsize,maxvmsizenode,maxvmsizetask,avevmsize,maxrss,maxrssnode,maxrsstask,averss,maxpages,\
    maxpagesnode,maxpagestask,avepages,mincpu,mincpunode,mincputask,avecpu,ntasks,avecpufreq,reqcpufreqmin,reqcpufreqmax,\
    reqcpufreqgov,consumedenergy,maxdiskread,maxdiskreadnode,maxdiskreadtask,avediskread,maxdiskwrite,maxdiskwritenode,\
    maxdiskwritetask,avediskwrite,tresusageinave,tresusageinmax,tresusageinmaxnode,tresusageinmaxtask,tresusageinmin,\
    tresusageinminnode,tresusageinmintask,tresusageintot,tresusageoutave,tresusageoutmax,tresusageoutmaxnode,\
    tresusageoutmaxtask,tresusageoutmin,tresusageoutminnode,tresusageoutmintask,tresusageouttot";
/// The fields of `--pidformat`.
pub(crate) const PIDS: &str = "jobid,nodelist,pids";

define_row!(Options, man::SSTAT);

/// Parses a list of jobs and steps. The error names the first invalid entry.
fn parse_selectors(text: &str) -> Result<Vec<Selector>, String> {
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts.map(|part| jobid::parse(part).ok_or_else(|| format!("Bad job/step specified: {part}"))).collect()
}

/// How `sstat` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "sstat", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("allsteps", Some('a'), Nothing, &[], Done, |o, _| { o.all_steps = true; Ok(()) }, "all steps of a job, and its batch script"),
    row("format", Some('o'), Value("fields"), &[], Done, |o, g| { o.format = Some(g.value.to_owned()); Ok(()) }, "fields, comma separated, each with %[-]width"),
    common!(help, Some('h'), show),
    row("helpformat", Some('e'), Nothing, &[], Done, |o, _| { o.list = true; Ok(()) }, "list the fields"),
    row("jobs", Some('j'), Value("ids"), &[], Done, |o, g| { o.jobs.extend(parse_selectors(g.value).map_err(ValueError::Fatal)?); Ok(()) }, "these jobs or steps, such as 17,18.0,19.batch"),
    row("noconvert", None, Nothing, &[], Done, |o, _| { o.noconvert = true; Ok(()) }, "sizes in bytes"),
    row("noheader", Some('n'), Nothing, &[], Done, |o, _| { o.no_header = true; Ok(()) }, "no header lines"),
    row("parsable", Some('p'), Nothing, &[], Done, |o, _| { o.parsable = Some(LineEnding::Delimiter); Ok(()) }, "a delimiter behind each field"),
    row("parsable2", Some('P'), Nothing, &[], Done, |o, _| { o.parsable = Some(LineEnding::Nothing); Ok(()) }, "a delimiter between fields"),
    row("pidformat", Some('i'), Nothing, &[], Done, |o, _| { o.pids = true; Ok(()) }, "the processes of each step, node by node"),
    common!(usage, None, show),
    row("verbose", Some('v'), Nothing, &[], Harmless("there is nothing more to say"), |_, _| Ok(()), "say more"),
    common!(version, show),
];

/// Parses the command line.
pub fn parse(args: &[String], context: &crate::option::Context<'_>) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args).map_err(without_help_hint)?;
    let mut out = Options::default();
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    // Jobs may be named without --jobs.
    for operand in &parsed.operands {
        let named = parse_selectors(operand);
        out.jobs.extend(named.map_err(|why| OptionError { text: format!("sstat: fatal: {why}\n"), status: 1 })?);
    }
    if out.jobs.is_empty() && out.show.is_none() && !out.list {
        return Err(OptionError::new("sstat", "You didn't give me any jobs to stat.", 1));
    }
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
            let named = |one: &Selector| (one.job, one.step.clone().unwrap_or_default());
            parse(&args, &context).map(|o| o.jobs.iter().map(named).collect::<Vec<_>>()).map_err(|error| error.text)
        };
        let step = |job, step: &str| (job, step.to_owned());
        for (line, said) in [
            ("-j 7", Ok(vec![step(7, "")])),
            ("-j 7.0,8.batch -a 9", Ok(vec![step(7, "0"), step(8, "batch"), step(9, "")])),
            ("--helpformat", Ok(Vec::new())),
            ("", Err("sstat: error: You didn't give me any jobs to stat.\n".to_owned())),
            ("-j x", Err("sstat: fatal: Bad job/step specified: x\n".to_owned())),
            ("7 y", Err("sstat: fatal: Bad job/step specified: y\n".to_owned())),
            ("--foo", Err("sstat: unrecognized option '--foo'\n".to_owned())),
        ] {
            assert_eq!(read(line), said, "{line}");
        }
    }
}
