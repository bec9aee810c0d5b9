//! Reads a shell script without running it: which commands it may run, and which of its caller's variables it uses.
//!
//! Every branch counts as taken. Functions, sourced files and other scripts are followed. What only a run could tell is
//! [`UNKNOWN`].

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    path::{Path, PathBuf},
    rc::Rc,
};

use tree_sitter::{Node, Parser};

/// Stands for the part of a word that is not known before the job runs. No real word contains it.
pub(super) const UNKNOWN: char = '\0';

/// These bound the work for a script that calls itself, or whose words double with each line.
const NODES_MAX: usize = 500_000;
const DEPTH_MAX: usize = 150;
const WORD_MAX_BYTES: usize = 4096;
const ITERATIONS_MAX: usize = 16;

/// The programs that run the command which follows their own options.
const LAUNCHERS: [&str; 7] = ["srun", "time", "env", "exec", "nohup", "timeout", "nice"];

/// The short options of those that take no value.
const LAUNCHER_FLAGS: &str = "EKOQXZiklsuv";

const PYTHON_READS: [&str; 3] = ["environ[", "environ.get(", "getenv("];

const SHELLS: [&str; 4] = ["bash", "sh", "dash", "zsh"];

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Command {
    /// Never empty.
    pub words: Vec<String>,
    /// The working folder, which may be [`UNKNOWN`].
    pub folder: PathBuf,
    /// The script may not reach the command, or expects that it can fail.
    pub is_optional: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reading {
    pub commands: Vec<Command>,
    /// The variables that the script may use before it has set them.
    pub used: BTreeSet<String>,
    /// The last value that the script gives each variable.
    pub assigned: BTreeMap<String, String>,
    /// All words that the script puts into variables and arrays.
    pub values: BTreeSet<String>,
    /// The script or its Python code speaks of a `.env` file.
    pub mentions_dotenv: bool,
}

/// What a script finds when it starts.
pub(super) struct Start<'a> {
    pub folder: &'a Path,
    /// The top folder of the repository that `folder` is in.
    pub repository: Option<&'a Path>,
    pub args: &'a [String],
    pub variables: &'a BTreeMap<String, String>,
    /// Returns the text of a file that the job will have.
    pub read_file: &'a dyn Fn(&Path) -> Option<String>,
}

pub(super) fn read(script: &str, start: &Start<'_>) -> Reading {
    let shell = Shell { folder: start.folder.to_owned(), args: start.args.to_vec(), ..Shell::default() };
    let mut reader =
        Reader { start, reading: Reading::default(), shell, is_optional: false, depth: 0, nodes_left: NODES_MAX };
    reader.note_python_variables(script);
    if is_for_shell(script) {
        reader.read_text(script);
    }
    reader.reading
}

pub(super) fn is_known(word: &str) -> bool {
    !word.contains(UNKNOWN)
}

/// Returns the last part of a word that may be a path.
pub(super) fn file_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

fn mentions_dotenv(text: &str) -> bool {
    text.contains("dotenv")
        || text.split(|sign: char| !sign.is_alphanumeric() && sign != '.').any(|word| word == ".env")
}

fn is_for_shell(script: &str) -> bool {
    let first_line = script.lines().next().and_then(|line| line.strip_prefix("#!"));
    first_line.is_none_or(|line| line.split_whitespace().any(|word| SHELLS.contains(&file_name(word))))
}

/// The state that a subshell copies.
#[derive(Clone, Default)]
struct Shell {
    folder: PathBuf,
    args: Vec<String>,
    variables: BTreeMap<String, Value>,
    functions: BTreeMap<String, Rc<str>>,
}

#[derive(Clone)]
struct Value {
    text: String,
    /// The assignment may not have run, so the caller's value may still count.
    is_optional: bool,
}

struct Reader<'a> {
    start: &'a Start<'a>,
    reading: Reading,
    shell: Shell,
    is_optional: bool,
    depth: usize,
    nodes_left: usize,
}

fn text_of<'a>(node: Node<'_>, source: &'a str) -> &'a str {
    source.get(node.byte_range()).unwrap_or_default()
}

fn parts_of(node: Node<'_>) -> Vec<Node<'_>> {
    node.named_children(&mut node.walk()).collect()
}

fn fields_of<'tree>(node: Node<'tree>, name: &str) -> Vec<Node<'tree>> {
    node.children_by_field_name(name, &mut node.walk()).collect()
}

fn unknown() -> String {
    UNKNOWN.to_string()
}

impl Reader<'_> {
    fn read_text(&mut self, text: &str) {
        self.reading.mentions_dotenv |= mentions_dotenv(text);
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        let mut parser = Parser::new();
        self.nodes_left = self.nodes_left.saturating_sub(text.len() / 16);
        if self.nodes_left == 0 || parser.set_language(&tree_sitter_bash::LANGUAGE.into()).is_err() {
            return;
        }
        if let Some(tree) = parser.parse(&text, None) {
            // A script that is not understood gives no reason to refuse its job.
            self.optionally(tree.root_node().has_error(), |reader| reader.visit(tree.root_node(), &text));
        }
    }

    fn optionally<T>(&mut self, is_optional: bool, action: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.is_optional;
        self.is_optional |= is_optional;
        let result = action(self);
        self.is_optional = outer;
        result
    }

    fn in_subshell(&mut self, action: impl FnOnce(&mut Self)) {
        self.nodes_left = self.nodes_left.saturating_sub(self.shell.variables.len() / 16);
        let outer = self.shell.clone();
        action(self);
        self.shell = outer;
    }

    /// Reads a statement or a word. Returns the value of a word.
    fn visit(&mut self, node: Node<'_>, source: &str) -> String {
        if self.depth >= DEPTH_MAX || self.nodes_left == 0 {
            return unknown();
        }
        self.nodes_left -= 1;
        self.depth += 1;
        let value = self.word_value(node, source).unwrap_or_else(|| {
            self.read_statement(node, source);
            unknown()
        });
        self.depth -= 1;
        if value.len() > WORD_MAX_BYTES { unknown() } else { value }
    }

    fn visit_parts(&mut self, node: Node<'_>, source: &str) {
        for part in parts_of(node) {
            self.visit(part, source);
        }
    }

    fn read_statement(&mut self, node: Node<'_>, source: &str) {
        let field = |name| node.child_by_field_name(name);
        match node.kind() {
            "command" => self.read_command(node, source),
            "variable_assignment" => {
                let mut value = field("value").map(|value| self.visit(value, source)).unwrap_or_default();
                let name = field("name").map_or("", |name| text_of(name, source));
                if node.child(1).is_some_and(|operator| operator.kind() == "+=") {
                    value = self.variable(name).unwrap_or_default() + &value;
                }
                self.assign(name, value);
            }
            "function_definition" => {
                if let Some((name, body)) = field("name").zip(field("body")) {
                    self.shell.functions.insert(text_of(name, source).to_owned(), text_of(body, source).into());
                }
            }
            "array" => {
                let elements = self.words(&parts_of(node), source);
                self.reading.values.extend(elements);
            }
            "for_statement" => self.read_loop(node, source),
            "list" => {
                // The failure of the first command of `a && b` still keeps the script from its work.
                let has_alternative = node.child(1).is_some_and(|operator| operator.kind() == "||");
                let is_test = node.child(0).is_some_and(|first| is_test(first, source));
                for (index, part) in parts_of(node).into_iter().enumerate() {
                    self.optionally(has_alternative || (is_test && index > 0), |reader| reader.visit(part, source));
                }
            }
            "if_statement" | "case_statement" | "while_statement" => {
                self.optionally(true, |reader| reader.visit_parts(node, source));
            }
            "subshell" => self.in_subshell(|reader| reader.visit_parts(node, source)),
            "unset_command" => {
                for name in parts_of(node) {
                    self.assign(text_of(name, source), String::new());
                }
            }
            _ => self.visit_parts(node, source),
        }
    }

    fn read_loop(&mut self, node: Node<'_>, source: &str) {
        let Some((name, body)) = node.child_by_field_name("variable").zip(node.child_by_field_name("body")) else {
            return;
        };
        let mut values = self.words(&fields_of(node, "value"), source);
        if !(1..=ITERATIONS_MAX).contains(&values.len()) {
            values = vec![unknown()];
        }
        for text in values {
            self.shell.variables.insert(text_of(name, source).to_owned(), Value { text, is_optional: false });
            self.visit(body, source);
        }
    }

    fn assign(&mut self, name: &str, text: String) {
        self.reading.values.insert(text.clone());
        self.reading.assigned.insert(name.to_owned(), text.clone());
        let earlier = self.shell.variables.get(name);
        let value = if self.is_optional {
            let other = earlier.map(|value| &value.text).or_else(|| self.start.variables.get(name));
            let is_ambiguous = other.is_some_and(|other| !other.is_empty() && *other != text);
            let is_optional = earlier.is_none_or(|value| value.is_optional);
            Value { text: if is_ambiguous { unknown() } else { text }, is_optional }
        } else {
            Value { text, is_optional: false }
        };
        self.shell.variables.insert(name.to_owned(), value);
    }

    /// Returns `None` for a variable that is not set.
    fn variable(&mut self, name: &str) -> Option<String> {
        if let Ok(position) = name.parse::<usize>() {
            // A batch script runs from a copy.
            return position
                .checked_sub(1)
                .map_or_else(|| Some(unknown()), |index| self.shell.args.get(index).cloned());
        }
        let own = self.shell.variables.get(name);
        if own.is_none_or(|value| value.is_optional) {
            self.reading.used.insert(name.to_owned());
        }
        match name {
            _ if own.is_some() => own.map(|value| value.text.clone()),
            "PWD" => Some(self.shell.folder.to_string_lossy().into_owned()),
            "SLURM_SUBMIT_DIR" => Some(self.start.folder.to_string_lossy().into_owned()),
            "@" | "*" => Some(self.shell.args.join(" ")),
            _ if name.starts_with("SLURM_") => Some(unknown()),
            _ => self.start.variables.get(name).cloned(),
        }
    }

    /// Returns `None` for a node that is no word.
    fn word_value(&mut self, node: Node<'_>, source: &str) -> Option<String> {
        let text = text_of(node, source);
        Some(match node.kind() {
            "word" | "number" => match text.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/')) {
                Some(rest) => self.variable("HOME").unwrap_or_else(unknown) + rest,
                None if text.contains(['*', '?']) => unknown(),
                None => text.replace('\\', ""),
            },
            "raw_string" => text.trim_matches('\'').to_owned(),
            "string" => self.string_value(node, source),
            "concatenation" | "command_name" => {
                parts_of(node).into_iter().map(|part| self.visit(part, source)).collect()
            }
            // A profile that is not read may set the variable.
            "variable_name" | "special_variable_name" => self.variable(text).unwrap_or_else(unknown),
            "simple_expansion" => self.visit(node.named_child(0)?, source),
            "expansion" => self.expansion_value(node, source),
            "command_substitution" => self.output_of(node, source),
            _ => return None,
        })
    }

    fn string_value(&mut self, node: Node<'_>, source: &str) -> String {
        let literal = |from, to| source.get(from..to).unwrap_or_default().replace("\\\"", "\"");
        let mut value = String::new();
        let mut position = node.start_byte() + 1;
        for part in parts_of(node).into_iter().filter(|part| part.kind() != "string_content") {
            // The grammar counts the blanks before an expansion as a part of it.
            let blanks = text_of(part, source).len() - text_of(part, source).trim_start().len();
            value += &literal(position, part.start_byte() + blanks);
            value += &self.visit(part, source);
            position = part.end_byte();
        }
        value + &literal(position, node.end_byte().saturating_sub(1))
    }

    /// Evaluates `${NAME}`, and the forms with a default or a check.
    fn expansion_value(&mut self, node: Node<'_>, source: &str) -> String {
        let parts = parts_of(node);
        let Some((name, rest)) = parts.split_first().filter(|(name, _)| name.kind().ends_with("variable_name")) else {
            self.visit_parts(node, source);
            return unknown();
        };
        let name = text_of(*name, source);
        let value = self.variable(name);
        let operand: String = rest.iter().map(|part| self.visit(*part, source)).collect();
        match node.child_by_field_name("operator").map(|operator| operator.kind()) {
            None | Some(":?" | "?") => value.unwrap_or_else(unknown),
            Some(operator @ (":-" | "-" | ":=" | "=")) => {
                let value = value.filter(|value| !value.is_empty()).unwrap_or(operand);
                if operator.ends_with('=') {
                    self.assign(name, value.clone());
                }
                value
            }
            Some(_) => unknown(),
        }
    }

    /// Reads `$(…)`, and returns its output if that is only a path.
    fn output_of(&mut self, node: Node<'_>, source: &str) -> String {
        let count = self.reading.commands.len();
        self.in_subshell(|reader| reader.visit_parts(node, source));
        let Some(last) = self.reading.commands[count..].last() else { return unknown() };
        let path = match last.words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["pwd"] => last.folder.clone(),
            ["git", "rev-parse", "--show-toplevel"] if let Some(top) = self.start.repository => top.to_owned(),
            ["realpath", path] | ["readlink", "-f", path] => last.folder.join(path),
            ["dirname", path] if is_known(path) => Path::new(path).parent().unwrap_or(Path::new("/")).to_owned(),
            _ => return unknown(),
        };
        path.to_string_lossy().into_owned()
    }

    fn words(&mut self, nodes: &[Node<'_>], source: &str) -> Vec<String> {
        let mut words = Vec::new();
        for &node in nodes {
            let value = self.visit(node, source);
            match text_of(node, source) {
                "\"$@\"" => words.extend_from_slice(&self.shell.args),
                text if text.starts_with('$') => words.extend(value.split_whitespace().map(str::to_owned)),
                _ => words.push(value),
            }
        }
        words
    }

    fn read_command(&mut self, node: Node<'_>, source: &str) {
        let named = [fields_of(node, "name"), fields_of(node, "argument")].concat();
        // The assignments before a command hold only for it.
        for part in parts_of(node).into_iter().filter(|part| !named.contains(part)) {
            self.visit(part.child_by_field_name("value").unwrap_or(part), source);
        }
        let words = self.words(&named, source);
        let words = without_launchers(&words);
        let Some((program, args)) = words.split_first() else { return };
        if let Some(body) = self.shell.functions.get(program).cloned() {
            return self.call(&body, args);
        }
        for file in words.iter().filter(|word| Path::new(word).extension().is_some_and(|kind| kind == "py")) {
            let text = (self.start.read_file)(&self.shell.folder.join(file)).unwrap_or_default();
            self.note_python_variables(&text);
        }
        let (folder, is_optional) = (self.shell.folder.clone(), self.is_optional);
        self.reading.commands.push(Command { words: words.to_vec(), folder, is_optional });
        match (program.as_str(), args) {
            ("cd" | "pushd", [folder]) => self.shell.folder.push(folder),
            ("shift", []) => self.shell.args = self.shell.args.iter().skip(1).cloned().collect(),
            ("read", names) => names.iter().for_each(|name| self.assign(name, unknown())),
            ("source" | ".", [file, args @ ..]) => self.read_file(file, args),
            ("eval", _) if args.iter().all(|word| is_known(word)) => self.read_text(&args.join(" ")),
            _ if SHELLS.contains(&file_name(program)) => self.in_subshell(|reader| reader.read_shell_call(args)),
            _ if program.contains('/') => self.in_subshell(|reader| reader.read_file(program, args)),
            _ => {}
        }
    }

    /// Notes the variables that Python code reads by a literal name.
    fn note_python_variables(&mut self, code: &str) {
        self.nodes_left = self.nodes_left.saturating_sub(code.len() / 256);
        self.reading.mentions_dotenv |= mentions_dotenv(code);
        for after in PYTHON_READS.iter().flat_map(|call| code.split(call).skip(1)) {
            if let Some(name) = after.strip_prefix(['"', '\'']).and_then(|rest| rest.split(['"', '\'']).next()) {
                self.variable(name);
            }
        }
    }

    fn read_shell_call(&mut self, args: &[String]) {
        let (options, operands) = args.split_at(args.iter().take_while(|word| word.starts_with('-')).count());
        let has_command = options.iter().any(|option| !option.starts_with("--") && option.contains('c'));
        match operands {
            [command, ..] if has_command => self.read_text(&command.replace(UNKNOWN, "$SLURM_JOB_ID")),
            [file, args @ ..] => self.read_file(file, args),
            [] => {}
        }
    }

    fn read_file(&mut self, file: &str, args: &[String]) {
        let path = self.shell.folder.join(file);
        if let Some(text) = (self.start.read_file)(&path).filter(|text| is_for_shell(text)) {
            let own_path = Value { text: path.to_string_lossy().into_owned(), is_optional: false };
            self.shell.variables.insert("BASH_SOURCE".to_owned(), own_path);
            self.call(&text, args);
        }
    }

    fn call(&mut self, text: &str, args: &[String]) {
        let outer = mem::replace(&mut self.shell.args, args.to_vec());
        self.read_text(text);
        self.shell.args = outer;
    }
}

/// Returns true for a statement whose only purpose is to decide whether the next one runs.
fn is_test(node: Node<'_>, source: &str) -> bool {
    let first_word = text_of(node, source).split_whitespace().next().unwrap_or_default();
    ["[", "[[", "!", "test", "command", "which", "type", "hash", "grep"].contains(&first_word)
}

/// Returns the command that `srun -n 2 time python` ends up running.
fn without_launchers(mut words: &[String]) -> &[String] {
    while words.first().is_some_and(|program| LAUNCHERS.contains(&file_name(program))) {
        words = &words[1..];
        while let Some(word) = words.first() {
            let is_option = word.starts_with(|first: char| first == '-' || first.is_ascii_digit());
            if !is_option && !word.contains(['=', ':']) {
                break;
            }
            let has_value =
                word.strip_prefix('-').is_some_and(|name| name.len() == 1 && !LAUNCHER_FLAGS.contains(name));
            words = words.get(1 + usize::from(has_value && word != "--")..).unwrap_or_default();
        }
    }
    words
}
