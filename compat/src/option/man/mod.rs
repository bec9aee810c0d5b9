//! The texts that manual pages add to an option's line in `--help`: the syntax of its value, its default, and how it
//! interacts with other options.
//!
//! The texts are our own. A `word` in backquotes is printed in bold, and an empty line begins a paragraph. They are
//! kept apart from the option tables so that each row stays on one line; [`of`] looks them up at compile time.

mod accounting;
mod allocation;
mod query;
mod share;
mod step;
mod submission;

pub use accounting::{SACCT, SACCTMGR};
pub use allocation::ALLOCATION;
pub use query::{SCANCEL, SCONTROL, SDIAG, SINFO, SQUEUE};
pub use share::{SPRIO, SREPORT, SSHARE};
pub use step::{SATTACH, SBCAST, SSTAT, STEP};
pub use submission::SUBMISSION;

/// Pairs of an option's long name and its manual text.
pub type Texts = &'static [(&'static str, &'static str)];

/// Returns the text of the option `long`, or an empty string if it has none.
pub const fn of(texts: Texts, long: &str) -> &'static str {
    let mut rest = texts;
    while let [(name, text), more @ ..] = rest {
        if bytes_equal(name.as_bytes(), long.as_bytes()) {
            return text;
        }
        rest = more;
    }
    ""
}

/// Returns the option's text from `first`, or else from `second`.
pub(crate) const fn of_either(first: Texts, second: Texts, long: &str) -> &'static str {
    let text = of(first, long);
    if text.is_empty() { of(second, long) } else { text }
}

/// Compares two slices, since `==` on slices is not available in a `const fn`.
const fn bytes_equal(a: &[u8], b: &[u8]) -> bool {
    match (a, b) {
        ([], []) => true,
        ([x, a @ ..], [y, b @ ..]) => *x == *y && bytes_equal(a, b),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Flag, Support};
    use super::*;
    use crate::{
        sacct, scancel, scontrol, sdiag, sinfo, sprio, squeue, sreport, sshare, sstat,
        step::{sattach, sbcast, srun},
        submit::{salloc, sbatch},
    };

    /// Options for which the line in `--help` is enough.
    const SELF_EXPLANATORY: &[&str] = &["help", "usage", "version", "verbose"];

    #[test]
    fn every_option_has_words_and_every_word_an_option() {
        for (program, flags, texts) in [
            ("sbatch", sbatch::COMMAND.flags(), SUBMISSION),
            ("squeue", squeue::options::COMMAND.flags(), SQUEUE),
            ("sinfo", sinfo::options::COMMAND.flags(), SINFO),
            ("scancel", scancel::COMMAND.flags(), SCANCEL),
            ("scontrol", scontrol::options::COMMAND.flags(), SCONTROL),
            ("sdiag", sdiag::options::COMMAND.flags(), SDIAG),
            ("sacct", sacct::options::COMMAND.flags(), SACCT),
            ("srun", srun::COMMAND.flags(), STEP),
            ("salloc", salloc::COMMAND.flags(), ALLOCATION),
            ("sattach", sattach::COMMAND.flags(), SATTACH),
            ("sbcast", sbcast::COMMAND.flags(), SBCAST),
            ("sprio", sprio::options::COMMAND.flags(), SPRIO),
            ("sshare", sshare::options::COMMAND.flags(), SSHARE),
            ("sreport", sreport::options::COMMAND.flags(), SREPORT),
            ("sstat", sstat::options::COMMAND.flags(), SSTAT),
        ] {
            let needs_words = |flag: &&&Flag| flag.support == Support::Done && !SELF_EXPLANATORY.contains(&flag.long);
            let without: Vec<_> = flags.iter().filter(needs_words).filter(|flag| flag.man.is_empty()).collect();
            assert!(without.is_empty(), "{program}: no words in compat/src/option/man for {without:?}");
            for (name, text) in texts {
                let flag = flags.iter().find(|flag| flag.long == *name);
                assert_eq!(flag.map(|flag| flag.man), Some(*text), "{program}: {name}");
            }
        }
    }

    #[test]
    fn words_are_whole_sentences() {
        for texts in [
            SUBMISSION, ALLOCATION, SATTACH, SBCAST, SSTAT, SQUEUE, SINFO, SCANCEL, SCONTROL, SDIAG, SACCT, SACCTMGR,
            SPRIO, SSHARE, SREPORT,
        ] {
            assert!(texts.is_sorted_by(|a, b| a.0 < b.0), "sorted, each once");
            for (name, text) in texts {
                assert!(
                    text.ends_with('.') && text.starts_with(|c: char| c.is_uppercase() || c == '`'),
                    "{name}: {text}"
                );
                assert!(
                    text.matches('`').count().is_multiple_of(2) && text.is_ascii() && !text.contains("  "),
                    "{name}"
                );
            }
        }
    }
}
