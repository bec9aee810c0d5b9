//! Generates the list in `docs/users/options.md` that says how each of Slurm's options is supported.

use std::fmt::Write as _;

use anyhow::Context;
use gpun_compat::option::{Flag, Support};

use super::slurm_options as slurm;
use crate::catalog::Catalog;

const BEGIN_MARK: &str = "<!-- options: made by `cargo xtask man` -->\n";
const END_MARK: &str = "<!-- end of options -->\n";

/// The commands that submit jobs, each with the options of their manual pages in Slurm 24.11.
const SUBMIT_COMMANDS: [(&str, &[&str]); 3] =
    [("sbatch", slurm::SBATCH), ("srun", slurm::SRUN), ("salloc", slurm::SALLOC)];

/// Returns `document` with a new list between its two marks. Fails if a mark is missing.
pub(crate) fn replace_in(document: &str, catalog: &Catalog) -> anyhow::Result<String> {
    let (before, rest) =
        document.split_once(BEGIN_MARK).with_context(|| format!("`{}` is missing", BEGIN_MARK.trim()))?;
    let (_, after) = rest.split_once(END_MARK).with_context(|| format!("`{}` is missing", END_MARK.trim()))?;
    Ok(format!("{before}{BEGIN_MARK}{}{END_MARK}{after}", format_list(catalog)))
}

fn format_list(catalog: &Catalog) -> String {
    let mut text = String::new();
    for (command, slurm_names) in SUBMIT_COMMANDS {
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = write!(text, "\n### {command}\n\n");
        text.push_str(&format_command(&catalog.flags(command).unwrap_or_default(), slurm_names));
    }
    text.push('\n');
    text
}

/// Lists a command's options in three groups: Slurm's that work, our own, and those that are ignored or refused.
fn format_command(flags: &[&Flag], slurm_names: &[&str]) -> String {
    let mut supported = Vec::new();
    let mut extensions = Vec::new();
    let mut table_rows = String::new();
    for flag in flags {
        let option = format!("`--{}`", flag.long);
        match flag.support {
            Support::Done if slurm_names.contains(&flag.long) => supported.push(option),
            Support::Done => extensions.push(option),
            Support::Harmless(reason) => table_rows += &format!("| {option} | accepted without effect: {reason} |\n"),
            Support::Refused(reason) => table_rows += &format!("| {option} | refused: {reason} |\n"),
        }
    }
    let mut text = format!("Done: {}.\n\n", supported.join(", "));
    if !extensions.is_empty() {
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = write!(text, "Besides Slurm's own: {}.\n\n", extensions.join(", "));
    }
    text.push_str("| option | what happens |\n| --- | --- |\n");
    text.push_str(&table_rows);
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::catalog;

    #[test]
    fn every_option_of_slurm_is_in_our_tables() {
        for (command, names) in SUBMIT_COMMANDS {
            assert!(names.len() > 90 && names.is_sorted(), "{command}");
            let flags = catalog().flags(command).unwrap();
            let missing: Vec<_> = names.iter().filter(|name| !flags.iter().any(|flag| flag.long == **name)).collect();
            assert!(missing.is_empty(), "{command} would take these for unknown options: {missing:?}");
        }
    }

    #[test]
    fn the_list_stands_between_its_marks() {
        let document = format!("a\n{BEGIN_MARK}what was there\n{END_MARK}b\n");
        let updated = replace_in(&document, &catalog()).unwrap();
        assert!(
            updated.starts_with(&format!("a\n{BEGIN_MARK}\n### sbatch\n"))
                && updated.ends_with(&format!("\n{END_MARK}b\n"))
        );
        assert_eq!(replace_in(&updated, &catalog()).unwrap(), updated);
        assert!(!updated.contains("what was there"));
        assert!(replace_in("a\nb\n", &catalog()).is_err());
    }
}
