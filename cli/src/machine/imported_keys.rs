//! Writes the keys that an import has found for this machine into its `gpund.toml`.
//!
//! They come from a slurm.conf that the machine's owner has named, never from a controller.

use std::path::Path;

use anyhow::Context;
use gpun_compat::slurmconf::partitions::Value;

use super::folder::{self, MACHINE_FILE};
use crate::out::complain;

/// A key of `gpund.toml` with its value.
pub(crate) type ImportedKey = (&'static str, Value);

/// Writes the keys, and prints each. A key that the file has already is left as it is.
pub(crate) fn write(command: &str, dir: &Path, keys: &[ImportedKey]) -> anyhow::Result<()> {
    for (key, value) in keys {
        if folder::machine_key(dir, key).is_some() {
            complain(&format!("{command}: {MACHINE_FILE} has {key} already, which stays as it is"));
            continue;
        }
        let value = to_toml(value);
        folder::set_machine_key(dir, key, &value).with_context(|| format!("cannot write {MACHINE_FILE}"))?;
        complain(&format!("{command}: {MACHINE_FILE} now has {key} = {value}"));
    }
    Ok(())
}

/// Returns the keys as lines of `gpund.toml`.
pub(crate) fn to_text(keys: &[ImportedKey]) -> String {
    let lines: Vec<String> = keys.iter().map(|(key, value)| format!("{key} = {}\n", to_toml(value))).collect();
    lines.concat()
}

fn to_toml(value: &Value) -> toml::Value {
    match value {
        Value::Text(text) => text.as_str().into(),
        Value::Flag(flag) => (*flag).into(),
        Value::Count(count) => i64::try_from(*count).unwrap_or(i64::MAX).into(),
        Value::List(items) => items.clone().into(),
    }
}

/// Returns whether the keys name programs that commonly call `scontrol` or `sacct` as root.
pub(crate) fn has_root_programs(keys: &[ImportedKey]) -> bool {
    keys.iter().any(|(key, _)| matches!(*key, "prolog" | "epilog" | "health_check"))
}

/// Removes the programs and folders that this machine lacks, so that a cluster's configuration can be tried anywhere.
/// They would otherwise fail every job.
pub(crate) fn drop_missing_programs(keys: &mut Vec<ImportedKey>) {
    keys.retain_mut(|(key, value)| match (*key, value) {
        ("prolog" | "epilog", Value::List(programs)) => {
            // A pattern may match nothing.
            programs.retain(|program| program.contains(['*', '?', '[']) || exists(key, program));
            !programs.is_empty()
        }
        ("reboot_program", Value::Text(line)) => exists(key, line.split(' ').next().unwrap_or_default()),
        (_, Value::Text(path)) => exists(key, path),
        _ => true,
    });
}

/// Returns whether a path exists, and warns if it does not.
fn exists(key: &str, path: &str) -> bool {
    let exists = Path::new(path).exists();
    if !exists {
        complain(&format!("gpun up: ignoring {key}: {path} does not exist on this machine"));
    }
    exists
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(paths: &[&str]) -> Value {
        Value::List(paths.iter().map(|path| (*path).to_owned()).collect())
    }

    #[test]
    fn existing_programs_are_written_and_the_owners_keys_stay() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(MACHINE_FILE), "epilog = \"/own\"\n").unwrap();
        let mut keys = vec![
            ("prolog", list(&["/no/prolog", "/bin/sh", "/no/*"])),
            ("epilog", list(&["/bin/sh"])),
            ("task_prolog", Value::Text("/no/task".to_owned())),
            ("reboot_program", Value::Text("/bin/true now".to_owned())),
            ("prolog_timeout_s", Value::Count(0)),
        ];
        drop_missing_programs(&mut keys);
        write("gpun up", dir.path(), &keys).unwrap();
        assert_eq!(
            std::fs::read_to_string(dir.path().join(MACHINE_FILE)).unwrap(),
            "prolog_timeout_s = 0\nreboot_program = \"/bin/true now\"\nprolog = [\"/bin/sh\", \"/no/*\"]\nepilog = \"/own\"\n"
        );
    }
}
