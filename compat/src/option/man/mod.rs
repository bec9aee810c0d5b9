//! What manual pages say of an option beyond its line for `--help`: how its value is written, what holds without it, and
//! what it has to do with others. In our own words. `word` in backquotes becomes bold, an empty line begins a paragraph.
//!
//! The texts stand apart from the tables so that those stay one row a flag; [`of`] puts them together when the tables are compiled.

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

/// Long names of options with their texts.
pub type Texts = &'static [(&'static str, &'static str)];

/// The text of an option; empty where there is none.
pub const fn of(texts: Texts, long: &str) -> &'static str {
    let mut rest = texts;
    while let [(name, text), more @ ..] = rest {
        if is_same(name.as_bytes(), long.as_bytes()) {
            return text;
        }
        rest = more;
    }
    ""
}

/// The text of the first table, or of the second where that has none.
pub const fn of_either(first: Texts, second: Texts, long: &str) -> &'static str {
    let text = of(first, long);
    if text.is_empty() { of(second, long) } else { text }
}

const fn is_same(a: &[u8], b: &[u8]) -> bool {
    match (a, b) {
        ([], []) => true,
        ([x, a @ ..], [y, b @ ..]) => *x == *y && is_same(a, b),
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

    /// What needs no more words than its line for `--help`.
    const PLAIN: &[&str] = &["help", "usage", "version", "verbose"];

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
            let needs_words = |flag: &&&Flag| flag.support == Support::Done && !PLAIN.contains(&flag.long);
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
