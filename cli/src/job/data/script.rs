//! Finds in a shell script what a sealed job may lack: paths outside the workspace, and ignored folders.
//!
//! The script is not parsed, only split into words. The caller checks each path against the disk.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use gpun_compat::text::shell::commands;

/// The ways in which a script begins a path in the home.
const HOME_PREFIXES: [&str; 3] = ["~/", "$HOME/", "${HOME}/"];

/// Returns the paths that begin with `/`, `../` or the home, which is written as `~/`. A path with a variable or a
/// pattern is cut back to its last whole folder. Folders that the script makes are left out.
pub(super) fn outside_paths(script: &str) -> BTreeSet<String> {
    let mut named = BTreeSet::new();
    let mut made = BTreeSet::new();
    for command in commands(script) {
        let words = command.iter().filter(|word| !word.contains("://"));
        let paths = words.flat_map(|word| word.split(['=', ',', '<', ':'])).filter_map(outside_path);
        match command.first().map(String::as_str) {
            Some("mkdir") => made.extend(paths),
            Some("echo" | "printf" | "ssh" | "module" | "ml") => {}
            _ => named.extend(paths),
        }
    }
    named.retain(|path| !made.iter().any(|folder| Path::new(path).starts_with(folder)));
    named
}

/// Returns true if a script names a path in this folder of the workspace, and does not make the folder.
pub(super) fn expects_folder(script: &str, folder: &Path) -> bool {
    let mut mkdirs = commands(script).into_iter().filter(|words| words.first().is_some_and(|first| first == "mkdir"));
    if mkdirs.any(|words| words.iter().any(|word| is_inside(word, folder))) {
        return false;
    }
    // `commands` leaves out the targets of redirections, which count here.
    let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut words =
        lines.flat_map(|line| line.split(|sign: char| sign.is_whitespace() || "=<>;|&()\"'".contains(sign)));
    words.any(|word| word.contains('/') && is_inside(word, folder))
}

/// Returns the paths in this folder of the workspace that are arguments of a script's commands.
pub(super) fn arguments_in(script: &str, folder: &Path) -> Vec<PathBuf> {
    let commands = commands(script);
    let reading = commands.iter().filter(|words| !only_writes(words));
    let words = reading.flatten().flat_map(|word| word.split(['=', '<', '"', '\'']));
    words.filter(|word| is_inside(word, folder)).map(PathBuf::from).collect()
}

pub(super) fn only_writes(command: &[String]) -> bool {
    command.first().is_some_and(|program| ["echo", "mkdir", "rm", "tee", "touch"].contains(&program.as_str()))
}

fn is_inside(word: &str, folder: &Path) -> bool {
    Path::new(word.trim_start_matches("./")).starts_with(folder)
}

fn outside_path(word: &str) -> Option<String> {
    let path = match HOME_PREFIXES.iter().find_map(|prefix| word.strip_prefix(prefix)) {
        Some(below) => format!("~/{below}"),
        None if word.starts_with('/') || word.starts_with("../") => word.to_owned(),
        None => return None,
    };
    match path.split_once(['$', '*', '?', '{', '[']) {
        Some((fixed, _)) => Some(fixed.rsplit_once('/')?.0.to_owned()).filter(|folder| !folder.is_empty()),
        None => Some(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_a_script_reads_are_found() {
        let rows = [
            ("python train.py --data=/data/a --more \"$HOME/b\" ../c", "../c /data/a ~/b"),
            ("DATA=${HOME}/sets/$NAME/x; cat </in/*.csv", "/in ~/sets"),
            ("#!/opt/sh\n#SBATCH -o /logs/a\ntrain # was /old", ""),
            ("export PATH=$HOME/.local/bin:/x:$PATH", "/x ~/.local/bin"),
            ("mkdir -p ~/out\ntrain --to ~/out/a > /logs/b", ""),
            ("echo /a; curl https://host/b; cat $DIR/c d/e /$X", ""),
        ];
        for (script, right) in rows {
            assert_eq!(Vec::from_iter(outside_paths(script)).join(" "), right, "{script}");
        }
    }
}
