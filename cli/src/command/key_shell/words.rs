//! Splits a command line as a shell would, but knows only quotes, `~` and wildcards. rsync and scp rely on all three.

use std::ffi::OsString;

use anyhow::{Context, bail};
use glob::{MatchOptions, Pattern};

#[derive(Debug, Clone, Default)]
pub(super) struct Word {
    pub text: String,
    /// The text, in which the wildcards that were quoted are escaped.
    pattern: String,
    has_unquoted_tilde: bool,
}

impl Word {
    fn push_quoted(&mut self, letter: char) {
        self.text.push(letter);
        self.pattern.push_str(&Pattern::escape(&letter.to_string()));
    }

    fn replace_tilde(&self, text: &str, home: &str) -> String {
        let is_home = self.has_unquoted_tilde && (text == "~" || text.starts_with("~/"));
        if is_home { text.replacen('~', home, 1) } else { text.to_owned() }
    }

    pub(crate) fn with_home(&self, home: &str) -> String {
        self.replace_tilde(&self.text, home)
    }

    /// Returns the paths that the word's wildcards match, or else the word itself.
    pub(super) fn expand(&self, home: &str) -> Vec<OsString> {
        let mut words = Vec::new();
        if self.pattern != Pattern::escape(&self.text) {
            let options = MatchOptions { require_literal_leading_dot: true, ..MatchOptions::new() };
            let paths = glob::glob_with(&self.replace_tilde(&self.pattern, &Pattern::escape(home)), options);
            for path in paths.into_iter().flatten().flatten() {
                // To rsync, a slash at the end means a folder's content.
                words.push(if self.text.ends_with('/') { path.join("") } else { path }.into());
            }
        }
        if words.is_empty() {
            words.push(self.with_home(home).into());
        }
        words
    }
}

/// Returns the words of each command of a line. Commands are separated by `&&`.
pub(super) fn split(line: &str) -> anyhow::Result<Vec<Vec<Word>>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word: Option<Word> = None;
    let mut quote = None;
    let mut letters = line.chars().peekable();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (Some(open), _) if letter == open => quote = None,
            (Some('"'), '\\') => {
                let escaped = letters.next_if(|next| "\"\\$`".contains(*next));
                word.get_or_insert_default().push_quoted(escaped.unwrap_or(letter));
            }
            (None, '&') if letters.next_if_eq(&'&').is_some() => {
                words.extend(word.take());
                commands.push(std::mem::take(&mut words));
            }
            (None, ';') => {
                bail!("';' needs a shell, which this account lacks: use `cd FOLDER && COMMAND`, or quote it")
            }
            (None | Some('"'), '$' | '`') | (None, '&' | '|' | '<' | '>' | '(' | ')' | '\n') => {
                bail!("{letter:?} needs a shell, which this account lacks: put it in single quotes to pass it on")
            }
            (Some(_), _) => word.get_or_insert_default().push_quoted(letter),
            (None, '\\') => word.get_or_insert_default().push_quoted(letters.next().context("the line ends in \\")?),
            (None, '\'' | '"') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t') => words.extend(word.take()),
            (None, _) => {
                let word = word.get_or_insert_with(|| Word { has_unquoted_tilde: letter == '~', ..Word::default() });
                word.text.push(letter);
                // To `glob`, two stars mean a search through all folders.
                if letter != '*' || !word.pattern.ends_with('*') {
                    word.pattern.push(letter);
                }
            }
        }
    }
    if let Some(open) = quote {
        bail!("the line lacks a closing {open}");
    }
    words.extend(word);
    commands.push(words);
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    #[test]
    fn a_line_that_is_accepted_has_the_words_that_a_shell_finds() {
        let home = tempfile::tempdir().unwrap();
        for name in ["a", "ab", "a b", ".a"] {
            std::fs::write(home.path().join(name), "").unwrap();
        }
        let pieces = ["a", "b", " ", " ", "'", "\"", "\\", "\\$", ";", " ~/a", " ~/*b", " ~/a'*'", " ~/?", " ~ "];
        let mut random = StdRng::seed_from_u64(1);
        let mut accepted = 0;
        for _ in 0..500 {
            let rest: String = (0..6).map(|_| *pieces.choose(&mut random).unwrap()).collect();
            let Ok(commands) = split(&format!("x {rest}")) else { continue };
            let words = commands[0].iter().flat_map(|word| word.expand(home.path().to_str().unwrap()));
            let ours: String = words.map(|word| format!("<{}>", word.display())).collect();
            let mut shell = std::process::Command::new("/bin/sh");
            shell.env_clear().env("HOME", home.path()).args(["-c", &format!("printf '<%s>' x {rest}")]);
            assert_eq!(ours, String::from_utf8_lossy(&shell.output().unwrap().stdout), "{rest}");
            accepted += 1;
        }
        assert!(accepted > 100, "{accepted}");
    }
}
