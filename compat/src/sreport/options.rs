//! The options of `sreport`.

use gpun_core::accounting::Tres;

use crate::{
    option::{
        Command, Context, GivenOption, OptionError, Row, Show, Source,
        Support::{Done, Harmless},
        Takes::{Nothing, Value},
        ValueError, list, man,
        rows::{common, define_row},
    },
    sacctmgr::{limit, table::TableStyle},
};

/// How times are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeFormat {
    /// The unit's name and its length in seconds. `None` prints only the percentage.
    pub unit: Option<(&'static str, u32)>,
    /// Print the percentage of the total.
    pub percent: bool,
}

const SECONDS: Option<(&str, u32)> = Some(("Seconds", 1));
const MINUTES: Option<(&str, u32)> = Some(("Minutes", 60));
const HOURS: Option<(&str, u32)> = Some(("Hours", 3600));

impl Default for TimeFormat {
    fn default() -> Self {
        Self { unit: MINUTES, percent: false }
    }
}

/// Which resources are reported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Resources {
    /// CPUs, without a column for the resource's name.
    #[default]
    Usual,
    /// CPUs, memory, billing and all generic resources.
    All,
    Named(Vec<Tres>),
}

/// The parsed command line of `sreport`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The value of `--cluster`, unparsed.
    pub clusters: Option<String>,
    /// Omit the title and the headings.
    pub no_header: bool,
    pub resources: Resources,
    pub style: TableStyle,
    pub time: TimeFormat,
    /// The operands, which [`super::query::Query::read`] parses.
    pub words: Vec<String>,
    /// Print the help, the usage or the version, and do nothing else.
    pub show: Option<Show>,
}

define_row!(Options, man::SREPORT);

/// The syntax of the command line.
pub const COMMAND: Command<Options> =
    Command { program: "sreport", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("all_clusters", Some('a'), Nothing, &[], Harmless("there is one cluster"), |_, _| Ok(()), "all clusters"),
    row("cluster", Some('M'), Value("names"), &[], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "the cluster that is meant"),
    common!(@usual "federation", "there is one cluster", "all clusters of the federation"),
    common!(help, Some('h'), show),
    common!(@usual "local", "there is one cluster", "this cluster only"),
    row("noheader", Some('n'), Nothing, &[], Done, |o, _| { o.no_header = true; Ok(()) }, "no title and no header lines"),
    row("parsable", Some('p'), Nothing, &[], Done, |o, _| { o.style = TableStyle::Parsable; Ok(()) }, "a `|` behind each field"),
    row("parsable2", Some('P'), Nothing, &[], Done, |o, _| { o.style = TableStyle::Parsable2; Ok(()) }, "a `|` between fields"),
    row("quiet", Some('Q'), Nothing, &[], Harmless("only reports and errors are printed"), |_, _| Ok(()), "no messages but errors"),
    row("time", Some('t'), Value("format"), &[], Done, set_time_format, "Seconds, Minutes, Hours, Percent, SecPer, MinPer or HourPer"),
    row("tres", Some('T'), Value("names"), &["SREPORT_TRES"], Done, set_resources, "resources, such as cpu,mem,gres/gpu, or ALL"),
    common!(usage, None, show),
    row("verbose", Some('v'), Nothing, &[], Harmless("there is nothing more to say"), |_, _| Ok(()), "say more"),
    common!(version, show),
];

fn set_time_format(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    let formats = [
        ("minutes", MINUTES, false),
        ("seconds", SECONDS, false),
        ("hours", HOURS, false),
        ("percent", None, true),
        ("secper", SECONDS, true),
        ("minper", MINUTES, true),
        ("hourper", HOURS, true),
    ];
    let found = formats.into_iter().find(|(name, ..)| name.starts_with(&given.value.to_lowercase()));
    let (_, unit, percent) = found.ok_or_else(|| ValueError::Raw(format!("unknown time format {}\n", given.value)))?;
    options.time = TimeFormat { unit, percent };
    Ok(())
}

fn set_resources(options: &mut Options, given: &GivenOption<'_>) -> Result<(), ValueError> {
    const NO_VALID_TRES: &str = "No valid TRES given";
    if given.value.eq_ignore_ascii_case("all") {
        options.resources = Resources::All;
        return Ok(());
    }
    let mut named = Vec::new();
    for name in list(given.value) {
        match limit::tres(&name) {
            Some(tres @ (Tres::Cpu | Tres::Memory | Tres::Node | Tres::Billing | Tres::Gres { .. })) => {
                named.push(tres)
            }
            Some(_) => {
                let text = format!("{name} is not supported: reports have cpu, mem, node, billing and gres/NAME");
                return Err(ValueError::Plain(text));
            }
            None => return Err(ValueError::Fatal(NO_VALID_TRES.to_owned())),
        }
    }
    if named.is_empty() {
        return Err(ValueError::Fatal(NO_VALID_TRES.to_owned()));
    }
    options.resources = Resources::Named(named);
    Ok(())
}

/// Parses the command line and the environment. An error holds the text that `sreport` prints.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &Context<'_>,
) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options { words: parsed.operands, ..Options::default() };
    COMMAND.apply_env(&mut out, env, context)?;
    COMMAND.apply(&mut out, &parsed.options, Source::CommandLine, context)?;
    match out.words.first().map(|word| word.to_lowercase()).as_deref() {
        Some("help") => out.show = Some(Show::Help),
        Some("version") => out.show = Some(Show::Version),
        _ => {}
    }
    Ok(out)
}
