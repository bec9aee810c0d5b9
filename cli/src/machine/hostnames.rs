//! Maps the names of this machine's virtual nodes to the loopback address in `/etc/hosts`, so that programs can connect
//! to the node that `squeue` names.

use std::{
    collections::BTreeSet,
    fs::OpenOptions,
    io::{self, Read, Seek, Write},
    path::Path,
};

use gpun_proto::HOSTS_MARK;

const HOSTS_FILE: &str = "/etc/hosts";

const NAMES_PER_LINE: usize = 16;

/// Replaces the names that the cluster in `dir` has in `/etc/hosts`. An empty list removes them all.
pub(crate) fn set(dir: &Path, names: &[&str]) -> io::Result<()> {
    // The file is changed in place, because running containers have this very inode mounted.
    let mut file = OpenOptions::new().read(true).write(true).open(HOSTS_FILE)?;
    // Several clusters on one machine share this file, and each holds only the lock of its own folder.
    file.lock()?;
    let mut old_text = String::new();
    file.read_to_string(&mut old_text)?;
    let new_text = replace_names(&old_text, dir, names);
    if new_text != old_text {
        file.rewind()?;
        file.write_all(new_text.as_bytes())?;
        file.set_len(new_text.len() as u64)?;
    }
    Ok(())
}

/// Returns the text of a hosts file with new lines for the cluster in `dir`, which are marked by a comment. A name that
/// another line already has is left out.
fn replace_names(hosts: &str, dir: &Path, names: &[&str]) -> String {
    let marker = format!("{HOSTS_MARK}{}", dir.display());
    let mut text: String = hosts.split_inclusive('\n').filter(|line| !line.trim_end().ends_with(&marker)).collect();
    let taken: BTreeSet<&str> = text.lines().flat_map(|line| without_comment(line).split_whitespace()).collect();
    let new_names: Vec<&str> = names.iter().copied().filter(|name| !taken.contains(name)).collect();
    if !new_names.is_empty() && !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    for chunk in new_names.chunks(NAMES_PER_LINE) {
        text.push_str(&format!("127.0.0.1 {} {marker}\n", chunk.join(" ")));
    }
    text
}

fn without_comment(line: &str) -> &str {
    line.split('#').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_and_go_and_nothing_else_changes() {
        let text = "127.0.0.1 localhost vm # n2\n10.0.0.3 n3";
        let dir = Path::new("/var/lib/gpunion");
        let with = replace_names(text, dir, &["n1", "n2", "n3", "vm"]);
        assert_eq!(with, format!("{text}\n127.0.0.1 n1 n2 # gpunion in /var/lib/gpunion\n"));
        assert_eq!(replace_names(&with, dir, &["n1", "n2", "n3"]), with);
        assert_eq!(replace_names(&with, Path::new("/other"), &["n1"]), with, "another cluster finds them there");
        assert_eq!(replace_names(&with, dir, &[]), format!("{text}\n"));
        assert_eq!(replace_names("", dir, &["a"]), "127.0.0.1 a # gpunion in /var/lib/gpunion\n");
    }
}
