//! The names of the nodes that `gpun up` makes on this machine lead to it: programs connect to the node that `squeue` names.

use std::{
    collections::BTreeSet,
    fs::OpenOptions,
    io::{self, Read, Seek, Write},
    path::Path,
};

use gpun_proto::HOSTS_MARK;

const FILE: &str = "/etc/hosts";

/// Names on a line.
const TOGETHER: usize = 16;

/// The names of the cluster in `dir`; none: those that it has are taken out.
///
/// # Errors
/// The file can't be written.
pub fn set(dir: &Path, names: &[&str]) -> io::Result<()> {
    let mut file = OpenOptions::new().read(true).write(true).open(FILE)?;
    // In place: containers have this very file.
    file.lock()?;
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    let new = edited(&text, dir, names);
    if new != text {
        file.rewind()?;
        file.write_all(new.as_bytes())?;
        file.set_len(new.len() as u64)?;
    }
    Ok(())
}

fn edited(text: &str, dir: &Path, names: &[&str]) -> String {
    let mark = format!("{HOSTS_MARK}{}", dir.display());
    let mut out: String = text.split_inclusive('\n').filter(|line| !line.trim_end().ends_with(&mark)).collect();
    let words = |line: &str| line.split('#').next().unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    let known: BTreeSet<String> = out.lines().flat_map(|line| -> Vec<String> { words(line) }).collect();
    let new: Vec<&str> = names.iter().copied().filter(|name| !known.contains(*name)).collect();
    if !new.is_empty() && !out.is_empty() && !out.ends_with('\n') {
        out.push('\n');
    }
    out.extend(new.chunks(TOGETHER).map(|names| format!("127.0.0.1 {} {mark}\n", names.join(" "))));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_and_go_and_nothing_else_changes() {
        let text = "127.0.0.1 localhost vm # n2\n10.0.0.3 n3";
        let dir = Path::new("/var/lib/gpunion");
        let with = edited(text, dir, &["n1", "n2", "n3", "vm"]);
        assert_eq!(with, format!("{text}\n127.0.0.1 n1 n2 # gpunion in /var/lib/gpunion\n"));
        assert_eq!(edited(&with, dir, &["n1", "n2", "n3"]), with);
        assert_eq!(edited(&with, Path::new("/other"), &["n1"]), with, "another cluster finds them there");
        assert_eq!(edited(&with, dir, &[]), format!("{text}\n"));
        assert_eq!(edited("", dir, &["a"]), "127.0.0.1 a # gpunion in /var/lib/gpunion\n");
    }
}
