//! Finds the settings of an image that is a bare file system, in the files where enroot and Apptainer keep them.
//!
//! | made by | environment | working directory |
//! | --- | --- | --- |
//! | enroot | the lines of `/etc/environment` | the `cd` in `/etc/rc` |
//! | Apptainer | the scripts in `/.singularity.d/env` | none |
//!
//! Apptainer's scripts are untrusted and are not run. [`evaluate`] carries out their assignments, with quotes and
//! variables. It skips what would need a command to run: `$(...)`, `source`, and all that depends on a condition.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::iter::Peekable;
use std::path::Path;
use std::str::Chars;

use gpun_host::log::Discard as _;
use gpund_sys::raw;

use super::manifest::Image;

const SCRIPTS_FOLDER: &str = "/.singularity.d/env";
const ENROOT_ENTRYPOINT: &str = "/etc/rc";

/// At most this much is read of a file, and of all scripts together.
const TEXT_MAX_BYTES: usize = 256 << 10;

/// The most bytes that all variables in a script may expand to together.
const EXPANSION_MAX_BYTES: usize = 1 << 20;

/// The most quotes and braces within each other.
const NESTING_MAX: u32 = 16;

/// The `PATH` with which the scripts begin.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the settings of the unpacked file system at `root`, as an image without digest and layers.
pub(super) fn describe(root: &Path) -> Image {
    let mut image = Image::default();
    if let Ok(names) = script_names(root) {
        // A script is never empty, so that the job gets the default `PATH`.
        image.env_script.push('\n');
        for name in names {
            let script = read_text(root, &format!("{SCRIPTS_FOLDER}/{name}"));
            if image.env_script.len() + script.len() < TEXT_MAX_BYTES {
                image.env_script += &script;
                image.env_script.push('\n');
            }
        }
        return image;
    }
    image.env = parse_environment_file(&read_text(root, "/etc/environment"));
    if let Some(work_dir) = enroot_work_dir(&read_text(root, ENROOT_ENTRYPOINT)) {
        image.work_dir = work_dir.to_owned();
    }
    image
}

/// Returns the names of the image's scripts in their order. Those that begin with `99-` set up Apptainer itself.
fn script_names(root: &Path) -> io::Result<BTreeSet<String>> {
    let folder = raw::open_inside(&File::open(root)?, Path::new(SCRIPTS_FOLDER))?;
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(raw::descriptor_path(&folder))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.ends_with(".sh") && !name.starts_with("99-") {
            names.insert(name);
        }
    }
    Ok(names)
}

/// Reads a file of the image, whose links do not lead out of it. One that cannot be read counts as empty.
fn read_text(root: &Path, path: &str) -> String {
    let mut bytes = Vec::new();
    if let Ok(file) = raw::open_in_root(root, Path::new(path)) {
        file.take(TEXT_MAX_BYTES as u64).read_to_end(&mut bytes).log_err();
    }
    // No variable or path can hold a NUL.
    String::from_utf8_lossy(&bytes).replace('\0', "")
}

/// Parses lines of `NAME=value`. A value may be in quotes, and nothing in it is expanded.
fn parse_environment_file(text: &str) -> Vec<String> {
    let mut variables = BTreeMap::new();
    for line in text.lines() {
        if let Some((name, value)) = split_assignment(line.trim_start()) {
            let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
            variables.insert(name, unquoted.unwrap_or(value));
        }
    }
    variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}

/// Returns the folder to which an `/etc/rc` of enroot changes, or `None` for any other script.
fn enroot_work_dir(script: &str) -> Option<&str> {
    let (folder, _) = script.lines().find_map(|line| line.strip_prefix("cd \"")?.split_once("\" && unset OLDPWD"))?;
    folder.starts_with('/').then_some(folder)
}

fn split_assignment(text: &str) -> Option<(&str, &str)> {
    text.split_once('=').filter(|(name, _)| is_name(name))
}

fn is_name(text: &str) -> bool {
    text.starts_with(|sign: char| !sign.is_ascii_digit()) && text.chars().all(is_name_sign)
}

fn ends_bare_word(sign: char) -> bool {
    matches!(sign, ' ' | '\t' | '\r' | '\n' | ';' | '&' | '|')
}

fn is_name_sign(sign: char) -> bool {
    sign.is_ascii_alphanumeric() || sign == '_'
}

/// Returns the variables that Apptainer's scripts export, as `NAME=value`. The scripts see the job's environment,
/// except for the search paths of the submitting machine.
pub fn evaluate(script: &str, job_env: &[String]) -> Vec<String> {
    let mut shell = Shell {
        text: script.chars().peekable(),
        variables: BTreeMap::new(),
        expansion_bytes_left: EXPANSION_MAX_BYTES,
    };
    for (name, value) in job_env.iter().filter_map(|entry| split_assignment(entry)) {
        if name != "LD_LIBRARY_PATH" {
            let variable = Variable { value: Value::Known(value.to_owned()), is_exported: true, is_assigned: false };
            shell.variables.insert(name.to_owned(), variable);
        }
    }
    let path = Variable { value: Value::Known(DEFAULT_PATH.to_owned()), is_exported: true, is_assigned: true };
    shell.variables.insert("PATH".to_owned(), path);
    shell.run();
    let mut exported = Vec::new();
    for (name, variable) in shell.variables {
        if let Variable { value: Value::Known(value), is_exported: true, is_assigned: true } = variable {
            exported.push(format!("{name}={value}"));
        }
    }
    exported
}

#[derive(Default)]
enum Value {
    #[default]
    Unset,
    /// Only a command could tell the value.
    Unknown,
    Known(String),
}

#[derive(Default)]
struct Variable {
    value: Value,
    is_exported: bool,
    /// The script has given it its value.
    is_assigned: bool,
}

/// A word without its quotes, and with its variables expanded.
#[derive(Default)]
struct Word {
    text: String,
    /// A part is missing, because only a command could tell it.
    is_unknown: bool,
}

impl Word {
    fn unknown() -> Self {
        Self { text: String::new(), is_unknown: true }
    }

    fn append(&mut self, part: &Self) {
        self.text += &part.text;
        self.is_unknown |= part.is_unknown;
    }
}

/// The surroundings of a word, which decide where it ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Within {
    Statement,
    DoubleQuotes,
    Braces,
}

/// The operator after a statement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Separator {
    /// A new line or `;`.
    Sequence,
    /// `&&`.
    And,
    /// `||`, `|` or `&`.
    Other,
}

/// A reader of the assignments in a shell script.
struct Shell<'a> {
    text: Peekable<Chars<'a>>,
    variables: BTreeMap<String, Variable>,
    expansion_bytes_left: usize,
}

impl Shell<'_> {
    fn run(&mut self) {
        let mut open_blocks = 0;
        let mut is_certain = true;
        while self.text.peek().is_some() {
            let (words, separator) = self.statement();
            if words.is_empty() {
                continue;
            }
            open_blocks = open_blocks_after(open_blocks, &words);
            let has_run = open_blocks == 0 && is_certain && self.carry_out(&words);
            is_certain = separator == Separator::Sequence || (separator == Separator::And && has_run);
        }
    }

    /// Carries out an `export`, an `unset` or assignments. Returns false for any other statement.
    fn carry_out(&mut self, words: &[Word]) -> bool {
        let Some((command, arguments)) = words.split_first() else { return false };
        match command.text.as_str() {
            "export" => {
                for word in arguments {
                    self.assign(word);
                    let name = word.text.split('=').next().unwrap_or_default();
                    if is_name(name) {
                        self.variables.entry(name.to_owned()).or_default().is_exported = true;
                    }
                }
            }
            "unset" => {
                for word in arguments {
                    self.variables.remove(&word.text);
                }
            }
            _ if words.iter().all(|word| split_assignment(&word.text).is_some()) => {
                for word in words {
                    self.assign(word);
                }
            }
            _ => return false,
        }
        true
    }

    /// Sets a variable if the word is `NAME=value`. An unknown value does not replace a known one.
    fn assign(&mut self, word: &Word) {
        let Some((name, value)) = split_assignment(&word.text) else { return };
        let variable = self.variables.entry(name.to_owned()).or_default();
        if !word.is_unknown {
            variable.value = Value::Known(value.to_owned());
            variable.is_assigned = true;
        } else if matches!(variable.value, Value::Unset) {
            variable.value = Value::Unknown;
        }
    }

    fn statement(&mut self) -> (Vec<Word>, Separator) {
        let mut words = Vec::new();
        while let Some(&sign) = self.text.peek() {
            match sign {
                ' ' | '\t' | '\r' => {
                    self.text.next();
                }
                '#' => {
                    self.read_while(|sign| sign != '\n');
                }
                '\n' | ';' => {
                    self.text.next();
                    break;
                }
                '&' | '|' => {
                    let is_and = self.read_while(|sign| matches!(sign, '&' | '|')) == "&&";
                    return (words, if is_and { Separator::And } else { Separator::Other });
                }
                _ => {
                    let word = self.word(Within::Statement, 0);
                    if word.is_unknown || !word.text.is_empty() {
                        words.push(word);
                    }
                }
            }
        }
        (words, Separator::Sequence)
    }

    fn word(&mut self, within: Within, nesting: u32) -> Word {
        if nesting > NESTING_MAX {
            return Word::unknown();
        }
        let mut word = Word::default();
        while let Some(sign) = self.text.next_if(|&sign| within != Within::Statement || !ends_bare_word(sign)) {
            match sign {
                '"' if within == Within::DoubleQuotes => break,
                '}' if within == Within::Braces => break,
                '"' => word.append(&self.word(Within::DoubleQuotes, nesting + 1)),
                '\'' if within != Within::DoubleQuotes => word.text += &self.read_through('\''),
                '`' => {
                    self.read_through('`');
                    word.is_unknown = true;
                }
                '$' => word.append(&self.expansion(nesting)),
                '\\' => match self.text.next() {
                    None | Some('\n') => {}
                    Some(next) if within == Within::DoubleQuotes && !"$`\"\\".contains(next) => {
                        word.text.extend(['\\', next]);
                    }
                    Some(next) => word.text.push(next),
                },
                _ => word.text.push(sign),
            }
        }
        word
    }

    /// Reads what follows a `$`.
    fn expansion(&mut self, nesting: u32) -> Word {
        if self.text.next_if_eq(&'(').is_some() {
            self.skip_command();
            return Word::unknown();
        }
        let has_braces = self.text.next_if_eq(&'{').is_some();
        let name = self.read_while(is_name_sign);
        if has_braces {
            return self.expansion_in_braces(&name, nesting);
        }
        if name.is_empty() {
            return Word { text: "$".to_owned(), is_unknown: false };
        }
        self.value_of(&name).unwrap_or_default()
    }

    /// Reads the rest of `${NAME}`, `${NAME:-word}` or `${NAME:+word}`. The colon may be missing.
    fn expansion_in_braces(&mut self, name: &str, nesting: u32) -> Word {
        let value = self.value_of(name);
        if self.text.next_if_eq(&'}').is_some() {
            return value.unwrap_or_default();
        }
        let empty_is_unset = self.text.next_if_eq(&':').is_some();
        let operator = self.text.next();
        let operand = self.word(Within::Braces, nesting + 1);
        let value = value.filter(|value| !empty_is_unset || value.is_unknown || !value.text.is_empty());
        match (operator, value) {
            (Some('-'), Some(value)) => value,
            (Some('-'), None) => operand,
            (Some('+'), Some(value)) if !value.is_unknown => operand,
            (Some('+'), None) => Word::default(),
            _ => Word::unknown(),
        }
    }

    /// Returns a variable's value, or `None` if it is not set.
    fn value_of(&mut self, name: &str) -> Option<Word> {
        match &self.variables.get(name)?.value {
            Value::Unset => None,
            Value::Known(text) if text.len() <= self.expansion_bytes_left => {
                self.expansion_bytes_left -= text.len();
                Some(Word { text: text.clone(), is_unknown: false })
            }
            Value::Known(_) | Value::Unknown => Some(Word::unknown()),
        }
    }

    /// Skips the rest of `$(...)`.
    fn skip_command(&mut self) {
        let mut open = 1_usize;
        while open > 0 {
            match self.text.next() {
                Some('(') => open += 1,
                Some(')') => open -= 1,
                Some(_) => {}
                None => return,
            }
        }
    }

    fn read_while(&mut self, is_wanted: impl Fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.text.next_if(|&sign| is_wanted(sign))).collect()
    }

    /// Returns the text before the next `end`, and skips that too.
    fn read_through(&mut self, end: char) -> String {
        let text = self.read_while(|sign| sign != end);
        self.text.next();
        text
    }
}

/// Returns how many conditions, loops and functions are open after a statement.
fn open_blocks_after(mut open: usize, words: &[Word]) -> usize {
    let mut is_command = true;
    for word in words {
        match word.text.as_str() {
            text if text == "{" || text.ends_with("(){") => open += 1,
            "if" | "case" | "for" | "while" | "until" if is_command => open += 1,
            "fi" | "esac" | "done" | "}" if is_command => open = open.saturating_sub(1),
            "then" | "else" | "do" => {}
            _ => is_command = false,
        }
    }
    open
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a script exports, without the default `PATH`.
    fn exported(script: &str) -> String {
        let job = ["HOME=/home/a", "LANG=de", "PATH=/host", "LD_LIBRARY_PATH=/host"].map(str::to_owned);
        let mut variables = evaluate(script, &job);
        variables.retain(|entry| *entry != format!("PATH={DEFAULT_PATH}"));
        variables.join(" | ")
    }

    #[test]
    fn assignments_are_carried_out_and_commands_are_not() {
        let rows = [
            ("#!/bin/sh\n# it's a comment\n  export A=1 B='x y' # more", "A=1 | B=x y"),
            ("export PATH=\"/bin\"\nexport PATH=/opt/bin:$PATH", "PATH=/opt/bin:/bin"),
            ("export A=\"${A:-\"it's \\\"a\\\"\"}\"\nexport LANG=\"${LANG:-\"C\"}\"", "A=it's \"a\" | LANG=de"),
            ("export LD_LIBRARY_PATH=/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}", "LD_LIBRARY_PATH=/lib"),
            ("export CACHE=${HOME}/.cache EMPTY=$NOTHING", "CACHE=/home/a/.cache | EMPTY="),
            ("A=1; B=$A\\\n2; export B; LANG=C; C=3 command", "B=12 | LANG=C"),
            ("export A=1 B=2\nunset A", "B=2"),
            ("A=$(id -u); export B=$A/x C=`id` PATH=$(pwd):$PATH D=${HOME%a} E=5", "E=5"),
            ("if true; then if true; then export A=1; fi\nexport B=2\nfi\nexport C=3", "C=3"),
            ("f() {\nexport A=1\n}\nfor x in done; do export B=2; done; export C=3", "C=3"),
            ("test -d /x && export A=1\nexport B=2 && export C=3 || export D=4", "B=2 | C=3"),
            (". /opt/conda.sh\nexport A=\"never closed", "A=never closed"),
        ];
        for (script, expected) in rows {
            assert_eq!(exported(script), expected, "{script}");
        }
    }

    #[test]
    fn the_variables_of_a_docker_image_are_read_as_apptainer_writes_them() {
        let script = r#"export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:-"/usr/local/nvidia/lib"}"
export NVIDIA_REQUIRE_CUDA="${NVIDIA_REQUIRE_CUDA:-"cuda>=12.4 brand=tesla,driver<471"}"
export EMPTY="${EMPTY:-""}"
export BARE="${BARE:-}"
"#;
        let expected = "BARE= | EMPTY= | LD_LIBRARY_PATH=/usr/local/nvidia/lib | \
                        NVIDIA_REQUIRE_CUDA=cuda>=12.4 brand=tesla,driver<471";
        assert_eq!(exported(script), expected);
    }

    #[test]
    fn a_script_takes_bounded_memory_and_stack() {
        assert!(exported(&format!("export A=x\n{}", "A=$A$A\n".repeat(100))).len() <= 2 * EXPANSION_MAX_BYTES);
        assert_eq!(exported(&format!("export A={}", "\"${A:-".repeat(50_000))), "");
    }

    #[test]
    fn enroots_files_give_environment_and_working_directory() {
        let file = "PATH=\"/bin\"\n# A=0\nA=1\nA=cuda>=12.4 brand=\"x\" $B\nnot a variable\n1X=2\n";
        assert_eq!(parse_environment_file(file), ["A=cuda>=12.4 brand=\"x\" $B", "PATH=/bin"]);
        assert_eq!(enroot_work_dir("# label\ncd \"/my work\" && unset OLDPWD || exit 1\n"), Some("/my work"));
        assert_eq!(enroot_work_dir("cd \"/etc\"\n"), None);
    }

    #[test]
    fn no_file_of_the_node_is_read_through_a_link() {
        let outside = tempfile::tempdir().unwrap();
        fs::create_dir(outside.path().join("env")).unwrap();
        for name in ["environment", "env/10-node.sh"] {
            fs::write(outside.path().join(name), "SECRET=1\n").unwrap();
        }
        let root = tempfile::tempdir().unwrap();
        for name in ["etc", ".singularity.d"] {
            std::os::unix::fs::symlink(outside.path(), root.path().join(name)).unwrap();
        }
        assert_eq!(describe(root.path()), Image::default());
    }
}
