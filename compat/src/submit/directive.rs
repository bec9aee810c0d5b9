//! Extracts the `#SBATCH` directives from a batch script.
//!
//! Directives come before the first line that is neither blank nor a comment. Together they form one argument list,
//! which is then parsed like a command line. Within a directive, a `#` outside quotes begins a comment, quotes may be
//! single or double, and a backslash escapes the next character, even inside quotes.
//!
//! `#PBS` and `#BSUB` lines are translated into options of `sbatch` where there is an equivalent. They override
//! `#SBATCH` lines.

/// Why a script was refused before it was submitted. The texts are Slurm's, without the `sbatch: error: ` that precedes
/// each of their lines.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScriptError {
    #[error("Batch script is empty!")]
    Empty,
    #[error("Batch script contains only whitespace!")]
    Blank,
    /// The first line does not begin with `#!`.
    #[error(
        "This does not look like a batch script.  The first\nline must start with #! followed by the path to an interpreter.\nFor instance: #!/bin/sh"
    )]
    NoInterpreter,
    #[error("Batch script contains DOS line breaks (\\r\\n)\ninstead of expected UNIX line breaks (\\n).")]
    DosLineBreaks,
    #[error("The Slurm controller does not allow scripts that\ncontain a NULL character '\\0'.")]
    Nul,
    /// A quote is opened and never closed. Printed as `sbatch: fatal:`.
    #[error("{file}: line {line}: Unmatched `{quote}` in [{rest}]")]
    Unmatched {
        /// The script's name, as given.
        file: String,
        /// The line's number, counted from 1.
        line: usize,
        quote: char,
        /// The rest of the line, from the word with the quote.
        rest: String,
    },
    /// A lone colon, which may separate components only on a command line. Printed as `sbatch: fatal:`.
    #[error("{file}: line {line}: Unexpected `:` in [{rest}]")]
    Colon {
        /// The script's name, as given.
        file: String,
        /// The line's number, counted from 1.
        line: usize,
        /// The rest of the line, from the colon.
        rest: String,
    },
    /// A line of another batch system that has no translation.
    ///
    /// Slurm ignores such a line. It is refused here, because the job would differ from what its script requests.
    #[error("line {line}: {text} has no equivalent here: write a #SBATCH line, or use --ignore-pbs")]
    Foreign {
        /// The line's number, counted from 1.
        line: usize,
        /// The option or resource that has no translation.
        text: String,
    },
}

impl ScriptError {
    /// Returns the text for standard error, with a prefix on each line.
    pub fn report(&self, program: &str) -> String {
        let level = match self {
            Self::Unmatched { .. } | Self::Colon { .. } => "fatal",
            _ => "error",
        };
        self.to_string().lines().map(|line| format!("{program}: {level}: {line}\n")).collect()
    }

    /// Returns the exit status of `sbatch` for this error.
    pub fn status(&self) -> i32 {
        1
    }
}

/// The arguments that a script's directives contain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directives {
    /// The arguments of all `#SBATCH` lines, in order, up to the first `#SBATCH hetjob`.
    pub args: Vec<String>,
    /// The arguments of each further component of a heterogeneous job.
    pub further: Vec<Vec<String>>,
    /// Whether a component was begun with the deprecated `#SBATCH packjob`.
    pub old_separator: bool,
    /// The `#PBS` and `#BSUB` lines, translated into arguments of `sbatch`. They are applied after `args`.
    pub foreign: Vec<String>,
}

/// Checks that a script is not blank, begins with `#!`, and contains neither DOS line breaks nor NUL bytes.
pub fn check(script: &[u8]) -> Result<(), ScriptError> {
    if script.is_empty() {
        return Err(ScriptError::Empty);
    }
    if script.iter().all(u8::is_ascii_whitespace) {
        return Err(ScriptError::Blank);
    }
    if !script.starts_with(b"#!") {
        return Err(ScriptError::NoInterpreter);
    }
    if script.windows(2).any(|pair| pair == b"\r\n") {
        return Err(ScriptError::DosLineBreaks);
    }
    if script.contains(&0) {
        return Err(ScriptError::Nul);
    }
    Ok(())
}

/// Checks a script and returns its directives.
///
/// `file` is the script's name, for messages. Invalid UTF-8 in directives is replaced. With `ignore_pbs`, `#PBS` and
/// `#BSUB` lines are treated as comments.
pub fn extract(script: &[u8], file: &str, ignore_pbs: bool) -> Result<Directives, ScriptError> {
    check(script)?;
    let mut directives = Directives::default();
    for (index, line) in script.split(|byte| *byte == b'\n').enumerate().skip(1) {
        let trimmed = line.trim_ascii_start();
        if trimmed.is_empty() {
            continue;
        }
        if !trimmed.starts_with(b"#") {
            break;
        }
        let location = ScriptLocation { file, line: index + 1 };
        // `#GPUN` lines hold options that Slurm lacks. Slurm takes them for comments, so the script runs there too.
        if let Some(rest) = line.strip_prefix(b"#SBATCH").or_else(|| line.strip_prefix(b"#GPUN")) {
            directives.push(split_words(&String::from_utf8_lossy(rest), &location)?);
        } else if !ignore_pbs && let Some((rest, table)) = strip_foreign_prefix(line) {
            let words = split_words(&String::from_utf8_lossy(rest), &location)?;
            translate(&words, table, &location, &mut directives.foreign)?;
        }
    }
    Ok(directives)
}

impl Directives {
    /// Adds the words of one directive to the current component, or begins a new component.
    fn push(&mut self, words: Vec<String>) {
        if let Some(separator @ ("hetjob" | "packjob")) = words.first().map(String::as_str) {
            self.old_separator |= separator == "packjob";
            self.further.push(Vec::new());
        } else {
            self.further.last_mut().unwrap_or(&mut self.args).extend(words);
        }
    }
}

/// Returns the rest of a `#PBS` or `#BSUB` line, and the table that translates it.
fn strip_foreign_prefix(line: &[u8]) -> Option<(&[u8], TranslationTable)> {
    match line.strip_prefix(b"#PBS") {
        Some(rest) => Some((rest, PBS)),
        None => Some((line.strip_prefix(b"#BSUB")?, BSUB)),
    }
}

/// The line of a script that an error refers to.
struct ScriptLocation<'a> {
    file: &'a str,
    line: usize,
}

/// Splits options as a directive's are. Returns `None` for a quote that is not closed, or a lone colon.
pub(crate) fn words(text: &str) -> Option<Vec<String>> {
    split_words(text, &ScriptLocation { file: "", line: 0 }).ok()
}

/// Splits one directive into words.
fn split_words(text: &str, location: &ScriptLocation<'_>) -> Result<Vec<String>, ScriptError> {
    let ScriptLocation { file, line } = *location;
    let mut words = Vec::new();
    // Slurm's messages quote the rest of the line including the whitespace before the word.
    let mut rest = text;
    loop {
        let trimmed = rest.trim_start_matches([' ', '\t', '\r', '\u{b}', '\u{c}']);
        if trimmed.is_empty() || trimmed.starts_with('#') {
            return Ok(words);
        }
        let word = read_word(trimmed).map_err(|quote| ScriptError::Unmatched {
            file: file.to_owned(),
            line,
            quote,
            rest: rest.to_owned(),
        })?;
        if word.text == ":" && !word.is_quoted {
            return Err(ScriptError::Colon { file: file.to_owned(), line, rest: rest.to_owned() });
        }
        // An empty word, such as `""`, is dropped.
        if !word.text.is_empty() {
            words.push(word.text);
        }
        rest = trimmed.get(word.source_len..).unwrap_or("");
    }
}

struct DirectiveWord {
    /// The word without its quotes and backslashes.
    text: String,
    /// How many bytes of the directive it occupies.
    source_len: usize,
    /// Whether it contained a quote or a backslash.
    is_quoted: bool,
}

/// Reads the word at the start of `source`. The error is a quote that is never closed.
fn read_word(source: &str) -> Result<DirectiveWord, char> {
    let mut word = DirectiveWord { text: String::new(), source_len: source.len(), is_quoted: false };
    let mut open_quote = None;
    let mut chars = source.char_indices();
    while let Some((offset, c)) = chars.next() {
        match (c, open_quote) {
            ('\\', _) => {
                word.is_quoted = true;
                if let Some((_, escaped)) = chars.next() {
                    word.text.push(escaped);
                }
            }
            ('"' | '\'', None) => {
                word.is_quoted = true;
                open_quote = Some(c);
            }
            (c, Some(quote)) if c == quote => open_quote = None,
            (c, None) if c == '#' || c.is_ascii_whitespace() => {
                word.source_len = offset;
                break;
            }
            (c, _) => word.text.push(c),
        }
    }
    match open_quote {
        None => Ok(word),
        Some(quote) => Err(quote),
    }
}

/// How an option of another batch system becomes an option of `sbatch`.
#[derive(Clone, Copy)]
enum Translation {
    /// The value is passed unchanged to this option.
    Renamed(&'static str),
    /// The option takes no value, and becomes this flag.
    Flag(&'static str),
    /// The option and its value are dropped.
    IgnoredValue,
    /// The option takes no value, and is dropped.
    IgnoredFlag,
    /// The value is the resource list of `#PBS -l name=value,...`.
    Resources,
    /// The value is a time limit of the form `[hours:]minutes`.
    HoursMinutes,
}

impl Translation {
    fn takes_value(self) -> bool {
        !matches!(self, Self::Flag(_) | Self::IgnoredFlag)
    }
}

type TranslationTable = &'static [(&'static str, Translation)];

const PBS: TranslationTable = &[
    ("-N", Translation::Renamed("--job-name")),
    ("-A", Translation::Renamed("--account")),
    ("-q", Translation::Renamed("--partition")),
    ("-o", Translation::Renamed("--output")),
    ("-e", Translation::Renamed("--error")),
    ("-p", Translation::Renamed("--priority")),
    ("-a", Translation::Renamed("--begin")),
    ("-J", Translation::Renamed("--array")),
    ("-t", Translation::Renamed("--array")),
    ("-l", Translation::Resources),
    ("-h", Translation::Flag("--hold")),
    ("-j", Translation::IgnoredValue),
    ("-S", Translation::IgnoredValue),
    ("-V", Translation::IgnoredFlag),
];

const BSUB: TranslationTable = &[
    ("-J", Translation::Renamed("--job-name")),
    ("-q", Translation::Renamed("--partition")),
    ("-P", Translation::Renamed("--account")),
    ("-o", Translation::Renamed("--output")),
    ("-e", Translation::Renamed("--error")),
    ("-i", Translation::Renamed("--input")),
    ("-n", Translation::Renamed("--ntasks")),
    ("-W", Translation::HoursMinutes),
    ("-x", Translation::Flag("--exclusive")),
    ("-H", Translation::Flag("--hold")),
];

/// Appends the arguments of `sbatch` that are equivalent to `words`.
fn translate(
    words: &[String],
    table: TranslationTable,
    location: &ScriptLocation<'_>,
    args: &mut Vec<String>,
) -> Result<(), ScriptError> {
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let (flag, translation) = table
            .iter()
            .find(|(flag, translation)| word == flag || (translation.takes_value() && word.starts_with(flag)))
            .ok_or_else(|| untranslatable(word, location))?;
        let mut value = word.strip_prefix(flag).unwrap_or_default();
        if value.is_empty() && translation.takes_value() {
            value = words.next().ok_or_else(|| untranslatable(word, location))?;
        }
        match translation {
            Translation::Renamed(long) => args.push(format!("{long}={value}")),
            Translation::Flag(long) => args.push((*long).to_owned()),
            Translation::IgnoredValue | Translation::IgnoredFlag => {}
            Translation::HoursMinutes => {
                // `--time` would read two fields as minutes and seconds, so a third is added.
                let seconds = if value.contains(':') { ":00" } else { "" };
                args.push(format!("--time={value}{seconds}"));
            }
            Translation::Resources => {
                translate_pbs_resources(value, args).map_err(|part| untranslatable(&part, location))?;
            }
        }
    }
    Ok(())
}

fn untranslatable(text: &str, location: &ScriptLocation<'_>) -> ScriptError {
    ScriptError::Foreign { line: location.line, text: text.to_owned() }
}

/// Translates a list such as `nodes=2:ppn=4,walltime=1:00:00,mem=1gb`. The error is the part that has no equivalent.
fn translate_pbs_resources(text: &str, args: &mut Vec<String>) -> Result<(), String> {
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (name, value) = part.split_once('=').ok_or_else(|| part.to_owned())?;
        match name {
            "walltime" | "cput" => args.push(format!("--time={value}")),
            "mem" => args.push(format!("--mem={value}")),
            "ncpus" => args.push(format!("--cpus-per-task={value}")),
            "file" => args.push(format!("--tmp={value}")),
            "nodes" | "select" => {
                let mut pieces = value.split(':');
                args.push(format!("--nodes={}", pieces.next().unwrap_or("")));
                for piece in pieces {
                    match piece.split_once('=') {
                        Some(("ppn" | "mpiprocs", tasks)) => args.push(format!("--ntasks-per-node={tasks}")),
                        Some(("mem", size)) => args.push(format!("--mem={size}")),
                        _ => return Err(piece.to_owned()),
                    }
                }
            }
            _ => return Err(part.to_owned()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(body: &str) -> Result<Vec<String>, String> {
        let script = format!("#!/bin/bash\n{body}");
        extract(script.as_bytes(), "job.sh", false).map(|d| d.args).map_err(|e| e.report("sbatch"))
    }

    #[test]
    fn directives_are_cut_into_words() {
        for (body, want) in [
            ("#SBATCH --job-name=foo\n#SBATCH --ntasks 2\nhostname\n", &["--job-name=foo", "--ntasks", "2"][..]),
            ("#SBATCH -J foo -N 2\n", &["-J", "foo", "-N", "2"]),
            ("#GPUN --checkpoint=every=30m\n#SBATCH -J foo\n", &["--checkpoint=every=30m", "-J", "foo"]),
            ("#SBATCH\t-J\tfoo  \n", &["-J", "foo"]),
            ("#SBATCH --comment=\"a b  c\"\n", &["--comment=a b  c"]),
            ("#SBATCH --comment='it is \"quoted\"'\n", &["--comment=it is \"quoted\""]),
            ("#SBATCH -J \"fo\"'o b'ar\n", &["-J", "foo bar"]),
            ("#SBATCH -J my\\ job\n", &["-J", "my job"]),
            ("#SBATCH -J fo\\\"o\n", &["-J", "fo\"o"]),
            ("#SBATCH -J \"fo\\\"o\"\n", &["-J", "fo\"o"]),
            ("#SBATCH -J 'fo\\o'\n", &["-J", "foo"]),
            ("#SBATCH -J foo\\\n", &["-J", "foo"]),
            ("#SBATCH -J \"\"\n", &["-J"]),
            ("#SBATCH -J foo #comment\n", &["-J", "foo"]),
            ("#SBATCH -J foo#bar\n", &["-J", "foo"]),
            ("#SBATCH -J 'foo # bar'\n", &["-J", "foo # bar"]),
            ("#SBATCH -J ':'\n", &["-J", ":"]),
            ("#SBATCH -o a:b -d after:1:2\n", &["-o", "a:b", "-d", "after:1:2"]),
            ("#SBATCH-J foo\n", &["-J", "foo"]),
            ("#SBATCHX -J foo\n", &["X", "-J", "foo"]),
            ("#SBATCH -J\n#SBATCH -n2\n", &["-J", "-n2"]),
            (
                "# c\n#SBATCH -J foo\n\n## more\n#SBATCH -n 2\n   \n  # x\n#SBATCH -t 3\nhostname\n",
                &["-J", "foo", "-n", "2", "-t", "3"],
            ),
            ("#SBATCH -J foo\nhostname\n#SBATCH -n 2\n", &["-J", "foo"]),
            ("##SBATCH -J foo\n# SBATCH -n 2\n #SBATCH -t 1\n\t#SBATCH -t 1\n#sbatch -t 1\n", &[]),
            ("#SBATCH -J $USER\n", &["-J", "$USER"]),
            ("#SBATCH -D /home/u/work with space\n", &["-D", "/home/u/work", "with", "space"]),
            ("#SBATCH --time 1:00:00", &["--time", "1:00:00"]),
            ("#SBATCH -J jöb\n", &["-J", "jöb"]),
            ("", &[]),
        ] {
            assert_eq!(args(body), Ok(want.iter().map(|s| (*s).to_owned()).collect()), "{body}");
        }
    }

    #[test]
    fn bad_directives_name_the_line() {
        for (body, want) in [
            ("#SBATCH -J \"foo\n", "sbatch: fatal: job.sh: line 2: Unmatched `\"` in [ \"foo]\n"),
            ("\n#SBATCH -J 'foo\n", "sbatch: fatal: job.sh: line 3: Unmatched `'` in [ 'foo]\n"),
            ("#SBATCH -n2 : -n3\n", "sbatch: fatal: job.sh: line 2: Unexpected `:` in [ : -n3]\n"),
        ] {
            assert_eq!(args(body), Err(want.to_owned()), "{body}");
        }
        let het =
            extract(b"#!/bin/sh\n#SBATCH -n1\n#SBATCH hetjob\n#SBATCH -n2\n#SBATCH packjob\n", "f", false).unwrap();
        let further: Vec<Vec<&str>> = het.further.iter().map(|one| one.iter().map(String::as_str).collect()).collect();
        assert_eq!((het.args, further, het.old_separator), (vec!["-n1".to_owned()], vec![vec!["-n2"], vec![]], true));
    }

    #[test]
    fn scripts_are_checked() {
        let dos = "sbatch: error: Batch script contains DOS line breaks (\\r\\n)\nsbatch: error: instead of expected UNIX line breaks (\\n).\n";
        let none = "sbatch: error: This does not look like a batch script.  The first\nsbatch: error: line must start with #! followed by the path to an interpreter.\nsbatch: error: For instance: #!/bin/sh\n";
        for (script, want) in [
            (&b""[..], Some("sbatch: error: Batch script is empty!\n")),
            (b"\n", Some("sbatch: error: Batch script contains only whitespace!\n")),
            (b" \t", Some("sbatch: error: Batch script contains only whitespace!\n")),
            (b"#SBATCH -J foo\nhostname\n", Some(none)),
            (b"x", Some(none)),
            (b" #!/bin/sh\n", Some(none)),
            (b"\xef\xbb\xbf#!/bin/sh\n", Some(none)),
            (b"#!/bin/bash\r\n#SBATCH -J foo\r\nhostname\r\n", Some(dos)),
            (b"#!/bin/bash\nhostname\r\n", Some(dos)),
            (
                b"#!/bin/bash\nhostname\0\n",
                Some(
                    "sbatch: error: The Slurm controller does not allow scripts that\nsbatch: error: contain a NULL character '\\0'.\n",
                ),
            ),
            (b"#!/bin/bash", None),
            (b"#!\nhostname\n", None),
            (b"#!/usr/bin/env python3\nprint(1)\n", None),
        ] {
            assert_eq!(check(script).err().map(|e| e.report("sbatch")).as_deref(), want, "{script:?}");
        }
    }

    #[test]
    fn other_systems_are_translated() {
        let foreign = |body: &str| extract(format!("#!/bin/sh\n{body}\n").as_bytes(), "j", false).map(|d| d.foreign);
        for (body, want) in [
            ("#PBS -N pbsjob\n#PBS -l walltime=00:05:00", &["--job-name=pbsjob", "--time=00:05:00"][..]),
            (
                "#PBS -A opt -l nodes=2:ppn=3,walltime=10:00",
                &["--account=opt", "--nodes=2", "--ntasks-per-node=3", "--time=10:00"],
            ),
            ("#PBS -q long -j oe -V", &["--partition=long"]),
            ("#BSUB -J foo -n 2 -W 10", &["--job-name=foo", "--ntasks=2", "--time=10"]),
            ("#BSUB -W 1:30", &["--time=1:30:00"]),
        ] {
            assert_eq!(foreign(body), Ok(want.iter().map(|s| (*s).to_owned()).collect()), "{body}");
        }
        assert!(foreign("#PBS -Z").is_err());
        assert!(foreign("#PBS -l bogus=3").is_err());
        assert_eq!(extract(b"#!/bin/sh\n#PBS -Z\n", "j", true), Ok(Directives::default()));
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_are_answered(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..200)) {
            let _ = extract(&bytes, "f", false);
        }

        #[test]
        fn any_directive_is_answered(text in "[\"'\\\\#: a-zP\\-=éü\t]{0,40}") {
            let _ = args(&format!("#SBATCH {text}\n#PBS {text}\n"));
        }
    }
}
