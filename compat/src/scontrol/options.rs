//! `scontrol`: options, keywords and entities.

use crate::{
    format::json::Syntax,
    option::{
        Command, Row, Show,
        Support::{Done, Harmless, Refused},
        Takes::{Nothing, Value},
        man,
        rows::{common, define_row},
    },
};

/// The parsed command line of `scontrol`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Show hidden partitions and their jobs too.
    pub all: bool,
    /// The value of `--clusters`, unparsed.
    pub clusters: Option<String>,
    /// Print JSON or YAML instead of text.
    pub document: Option<Syntax>,
    /// How many times `-d` was given.
    pub details: u32,
    pub one_line: bool,
    /// Print no messages except errors.
    pub quiet: bool,
    /// How many times `-v` was given.
    pub verbose: u32,
    /// Print the help, the usage or the version, and do nothing else.
    pub show: Option<Show>,
    /// The keyword and its arguments.
    pub words: Vec<String>,
}

define_row!(Options, man::SCONTROL);

const NO_FEDERATION: &str = "there is one cluster";

/// The syntax of the command line.
pub const COMMAND: Command<Options> =
    Command { program: "scontrol", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("all", Some('a'), Nothing, &["SCONTROL_ALL"], Done, |o, _| { o.all = true; Ok(()) }, "hidden partitions and jobs too"),
    row("clusters", Some('M'), Value("name"), &["SLURM_CLUSTERS"], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "cluster; only this one's own name"),
    row("details", Some('d'), Nothing, &[], Done, |o, _| { o.details += 1; Ok(()) }, "more about each record"),
    row("federation", None, Nothing, &["SCONTROL_FEDERATION"], Harmless(NO_FEDERATION), |_, _| Ok(()), "all clusters of the federation"),
    row("future", Some('F'), Nothing, &["SCONTROL_FUTURE"], Harmless("there are no future nodes"), |_, _| Ok(()), "future nodes too"),
    common!(help, Some('h'), show),
    row("hide", None, Nothing, &[], Done, |o, _| { o.all = false; Ok(()) }, "no hidden partitions"),
    common!(json, document),
    row("local", None, Nothing, &["SCONTROL_LOCAL"], Harmless(NO_FEDERATION), |_, _| Ok(()), "this cluster only"),
    row("oneliner", Some('o'), Nothing, &[], Done, |o, _| { o.one_line = true; Ok(()) }, "one line a record"),
    row("quiet", Some('Q'), Nothing, &[], Done, |o, _| { o.quiet = true; Ok(()) }, "no messages but errors"),
    row("sibling", None, Nothing, &["SCONTROL_SIBLING"], Harmless(NO_FEDERATION), |_, _| Ok(()), "jobs on other clusters too"),
    row("uid", Some('u'), Value("user"), &[], Refused("changes are made as the caller"), |_, _| Ok(()), "change as this user"),
    common!(usage, None, show),
    row("verbose", Some('v'), Nothing, &[], Done, |o, _| { o.verbose += 1; Ok(()) }, "say more"),
    common!(version, show),
    common!(yaml, document),
];

/// Parses the command line and the environment. An error holds the text that `scontrol` prints.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &crate::option::Context<'_>,
) -> Result<Options, crate::option::OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply_env(&mut out, env, context)?;
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    out.words = parsed.operands;
    Ok(out)
}

/// A word and the length of its shortest accepted abbreviation.
type Abbreviable = (&'static str, usize);

/// The keywords of `scontrol`. Unimplemented ones are listed too, so that the error message can name them as such.
pub const KEYWORDS: &[Abbreviable] = &[
    ("all", 3),
    ("cancel_reboot", 3),
    ("cluster", 2),
    ("completing", 2),
    ("create", 2),
    ("delete", 3),
    ("details", 3),
    ("errnumstr", 2),
    ("exit", 3),
    ("fsdampeningfactor", 2),
    ("help", 2),
    ("hide", 2),
    ("hold", 3),
    ("holdu", 5),
    ("listjobs", 5),
    ("listpids", 5),
    ("liststeps", 5),
    ("notify", 1),
    ("oneliner", 1),
    ("pidinfo", 3),
    ("ping", 3),
    ("power", 4),
    ("quiet", 4),
    ("quit", 4),
    ("reboot", 3),
    ("reconfigure", 3),
    ("release", 3),
    ("requeue", 3),
    ("requeuehold", 8),
    ("resume", 3),
    ("schedloglevel", 3),
    ("setdebug", 4),
    ("setdebugflags", 9),
    ("show", 2),
    ("shutdown", 2),
    ("suspend", 2),
    ("takeover", 2),
    ("token", 2),
    ("top", 2),
    ("uhold", 2),
    ("update", 1),
    ("verbose", 4),
    ("version", 4),
    ("wait_job", 1),
    ("write", 1),
];

/// The entities that may follow `scontrol show`.
pub(crate) const ENTITIES: &[Abbreviable] = &[
    ("aliases", 2),
    ("assoc_mgr", 2),
    ("bbstat", 2),
    ("burstbuffer", 2),
    ("cache", 3),
    ("config", 1),
    ("daemons", 1),
    ("dwstat", 2),
    ("federation", 2),
    ("hostlist", 5),
    ("hostlistsorted", 9),
    ("hostnames", 5),
    ("jobs", 1),
    ("licenses", 2),
    ("nodes", 1),
    ("partitions", 1),
    ("reservations", 1),
    ("slurmd", 5),
    ("steps", 2),
    ("topology", 1),
];

/// Returns the keyword that `word` spells or abbreviates, ignoring case.
pub fn keyword(word: &str) -> Option<&'static str> {
    look_up(KEYWORDS, word)
}

/// Returns the entity that `word` spells or abbreviates. Kinds of records are in the singular, as in messages.
pub fn entity(word: &str) -> Option<&'static str> {
    look_up(ENTITIES, word).map(|entity| match entity {
        "jobs" => "job",
        "nodes" => "node",
        "partitions" => "partition",
        "reservations" => "reservation",
        "steps" => "step",
        other => other,
    })
}

/// Looks `word` up, ignoring case. An exact match wins over the first entry that it abbreviates.
fn look_up(words: &[Abbreviable], word: &str) -> Option<&'static str> {
    let word = word.to_ascii_lowercase();
    if let Some((name, _)) = words.iter().find(|(name, _)| *name == word) {
        return Some(name);
    }
    let (name, _) = words.iter().find(|(name, min_len)| word.len() >= *min_len && name.starts_with(&word))?;
    Some(name)
}

/// Messages about a wrong command line. Each goes to standard error, and the exit status is 1.
pub mod message {
    pub fn invalid_keyword(word: &str) -> String {
        format!("invalid keyword: {word}\n")
    }

    pub fn invalid_entity(word: &str) -> String {
        format!("invalid entity:{word} for keyword:show \n")
    }

    /// Returns the message for a keyword that lacks arguments.
    pub fn too_few(keyword: &str) -> String {
        match keyword {
            "update" => "too few arguments for update keyword\n".to_owned(),
            _ => format!("too few arguments for keyword:{keyword}\n"),
        }
    }

    /// Returns the message for a keyword that has too many arguments.
    pub fn too_many(keyword: &str) -> String {
        format!("too many arguments for keyword:{keyword}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_may_be_shortened() {
        for (word, want) in [
            ("show", Some("show")),
            ("SHOW", Some("show")),
            ("sho", Some("show")),
            ("hold", Some("hold")),
            ("holdu", Some("holdu")),
            ("requeue", Some("requeue")),
            ("requeuehold", Some("requeuehold")),
            ("u", Some("update")),
            ("foo", None),
            ("", None),
        ] {
            assert_eq!(keyword(word), want, "{word}");
        }
        for (word, want) in [
            ("jo", Some("job")),
            ("j", Some("job")),
            ("jobs", Some("job")),
            ("JobId", None),
            ("hostname", Some("hostnames")),
            ("hostnames", Some("hostnames")),
            ("hostlist", Some("hostlist")),
            ("hostlistsorted", Some("hostlistsorted")),
            ("host", None),
            ("part", Some("partition")),
            ("res", Some("reservation")),
            ("lic", Some("licenses")),
            ("c", Some("config")),
            ("s", None),
            ("foo", None),
        ] {
            assert_eq!(entity(word), want, "{word}");
        }
    }
}
