//! Writes a manual page in the roff format of man(7).
//!
//! The texts that are passed in are plain, with two kinds of markup: what is between backquotes is set in bold, and an
//! empty line begins a new paragraph.

/// The date in the footer of each page.
const RELEASE_DATE: &str = "2026-12-01";
/// The length at which running text is wrapped in the roff source.
const WRAP_WIDTH: usize = 100;

/// A manual page that is being built.
#[derive(Debug)]
pub(super) struct Page {
    /// The page's name, such as `sbatch`.
    pub name: String,
    /// The section of the manual, such as 1 for commands.
    pub section: u8,
    text: String,
}

impl Page {
    /// Starts a page with its title and its NAME section.
    pub(super) fn new(name: &str, section: u8, about: &str) -> Self {
        let version = env!("CARGO_PKG_VERSION");
        let title = name.to_uppercase();
        let mut page = Self { name: name.to_owned(), section, text: String::new() };
        page.push_line(".\\\" Made by `cargo xtask man` from the option tables: change those, not this file.");
        page.push_line(&format!(
            ".TH \"{title}\" {section} \"{RELEASE_DATE}\" \"gpunion {version}\" \"gpunion manual\""
        ));
        // Hyphenation is turned off, because a hyphenated option would read as a different one.
        page.push_line(".nh");
        page.push_line(".ad l");
        page.heading("NAME");
        page.push_line(&format!("{} \\- {}", escape(name), escape(about)));
        page
    }

    /// Returns the page's path below the manual's folder, such as `man1/sbatch.1`.
    pub(super) fn file(&self) -> String {
        format!("man{0}/{1}.{0}", self.section, self.name)
    }

    /// Returns the roff source of the page.
    pub(crate) fn finish(self) -> String {
        self.text
    }

    /// Begins a section.
    pub(crate) fn heading(&mut self, title: &str) {
        self.push_line(&format!(".SH {}", escape(title)));
    }

    /// Begins a subsection.
    pub(crate) fn subheading(&mut self, title: &str) {
        self.push_line(&format!(".SS {}", escape(title)));
    }

    /// Adds paragraphs of running text.
    pub(super) fn text(&mut self, text: &str) {
        for (index, paragraph) in paragraphs(text).enumerate() {
            if index > 0 || !self.ends_with_heading() {
                self.push_line(".PP");
            }
            self.push_wrapped(paragraph);
        }
    }

    /// Adds a term with an indented description. Both may contain backquotes.
    pub(super) fn item(&mut self, term: &str, text: &str) {
        self.push_line(".TP");
        self.push_line(&protect_line_start(&to_roff(term)));
        for (index, paragraph) in paragraphs(text).enumerate() {
            if index > 0 {
                self.push_line(".IP");
            }
            self.push_wrapped(paragraph);
        }
    }

    /// Adds indented lines that are neither wrapped nor marked up.
    pub(super) fn code(&mut self, lines: &str) {
        if !self.ends_with_heading() {
            self.push_line(".PP");
        }
        self.push_line(".nf");
        self.push_line(".RS 4");
        for line in lines.lines() {
            self.push_line(&protect_line_start(&escape(line)));
        }
        self.push_line(".RE");
        self.push_line(".fi");
    }

    /// Adds a section that `clap_mangen` has written, and converts its apostrophes and backquotes.
    pub(crate) fn append_roff(&mut self, section: &str) {
        // The lines before the heading define the string `Aq` for an apostrophe, which is replaced here.
        for line in section.lines().skip_while(|line| !line.starts_with(".SH")) {
            let line = line.trim_end().replace("\\*(Aq", "\\(aq");
            let line = embolden(&line, str::to_owned);
            self.push_line(if line.is_empty() { ".sp" } else { &line });
        }
    }

    fn ends_with_heading(&self) -> bool {
        self.text.lines().last().is_some_and(|line| line.starts_with(".S"))
    }

    /// Adds a paragraph in wrapped lines. A line never ends inside bold text, which is converted line by line.
    fn push_wrapped(&mut self, paragraph: &str) {
        let mut line = String::new();
        for word in paragraph.split_whitespace() {
            let is_full = !line.is_empty() && line.len() + 1 + word.len() > WRAP_WIDTH;
            if is_full && line.matches('`').count().is_multiple_of(2) {
                let full = std::mem::take(&mut line);
                self.push_line(&protect_line_start(&to_roff(&full)));
            }
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
        if !line.is_empty() {
            self.push_line(&protect_line_start(&to_roff(&line)));
        }
    }

    fn push_line(&mut self, line: &str) {
        self.text.push_str(line);
        self.text.push('\n');
    }
}

fn paragraphs(text: &str) -> impl Iterator<Item = &str> {
    text.split("\n\n").map(str::trim).filter(|paragraph| !paragraph.is_empty())
}

/// Converts text to roff, with what is between backquotes in bold.
fn to_roff(text: &str) -> String {
    embolden(text, escape)
}

/// Sets what is between backquotes in bold. Every piece of the text, bold or not, is passed through `convert`.
fn embolden(text: &str, convert: fn(&str) -> String) -> String {
    let mut roff = String::new();
    for (index, piece) in text.split('`').enumerate() {
        if index % 2 == 1 {
            roff.push_str(&format!("\\fB{}\\fR", convert(piece)));
        } else {
            roff.push_str(&convert(piece));
        }
    }
    roff
}

/// Escapes the characters that roff or a terminal's fonts would change.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            '\\' => out.push_str("\\e"),
            '-' => out.push_str("\\-"),
            '\'' => out.push_str("\\(aq"),
            '`' => out.push_str("\\(ga"),
            '^' => out.push_str("\\(ha"),
            '~' => out.push_str("\\(ti"),
            other => out.push(other),
        }
    }
    out
}

/// Keeps roff from reading a line of text that begins with a dot or an apostrophe as a request.
fn protect_line_start(line: &str) -> String {
    if line.starts_with('.') || line.starts_with('\'') { format!("\\&{line}") } else { line.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_becomes_roff() {
        for (text, roff) in [
            ("a `-n 4` b", "a \\fB\\-n 4\\fR b"),
            ("it's C:\\x ^~", "it\\(aqs C:\\ex \\(ha\\(ti"),
            (".profile is read", "\\&.profile is read"),
            ("'quoted'", "\\(aqquoted\\(aq"),
        ] {
            assert_eq!(protect_line_start(&to_roff(text)), roff, "{text}");
        }
    }

    #[test]
    fn paragraphs_are_folded_outside_bold_words() {
        let mut page = Page::new("x", 1, "a test");
        page.heading("DESCRIPTION");
        page.text(&format!("{} `a b c d e f g` h\n\nsecond", "word ".repeat(18)));
        let text = page.finish();
        let body: Vec<&str> = text.lines().skip_while(|l| *l != ".SH DESCRIPTION").skip(1).collect();
        assert_eq!(body.len(), 4, "{body:?}");
        assert_eq!((body[1], body[2], body[3]), ("h", ".PP", "second"));
    }
}
