//! Writes the `git` of a sealed job, which answers `git rev-parse` as it would at home when the job was submitted.
//!
//! A part of `.git` would not do: programs that find a repository expect its objects and its remotes too.

use std::path::{Path, PathBuf};

use gpun_depot::{git_index, list};
use gpun_proto::pb::{FileList, file_entry::Kind};

use super::setup::quoted;

/// `substitutes.sh` names this path too.
pub(super) const PROGRAM: &str = "/usr/local/bin/git";

/// Each repository costs two runs of git.
const REPOSITORIES_MAX: usize = 32;

/// Returns the program's text, if the workspace is in a repository or has one.
pub(super) fn substitute(workspace: &Path, files: &FileList) -> Option<String> {
    let folders = files.entries.iter().filter(|entry| entry.kind() == Kind::Folder);
    let inner = folders.map(|entry| workspace.join(list::path(entry))).filter(|folder| folder.join(".git").exists());
    let tops: Vec<PathBuf> =
        git_index::repository_top(workspace).map(Path::to_owned).into_iter().chain(inner).collect();
    if !(1..=REPOSITORIES_MAX).contains(&tops.len()) {
        return None;
    }
    let mut text = format!("{}\ngpun_recall() {{\n    case $1 in\n", include_str!("git.sh"));
    for top in tops {
        // Without a commit, `git rev-parse HEAD` fails at home too.
        let head = git_index::head(&top).unwrap_or_default();
        let [top, commit, short, branch] =
            [&*top.to_string_lossy(), &head.commit, &head.short_commit, &head.branch].map(quoted);
        text += &format!("        {top}) commit={commit} short={short} branch={branch} ;;\n");
    }
    Some(text + "        *) return 1 ;;\n    esac\n}\n\ngpun_git \"$@\"\n")
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt, process::Command};

    use gpun_depot::outgoing;

    use super::*;
    use crate::job::data::tests::Tree;

    #[test]
    fn the_job_gets_the_answers_of_home_and_its_own_repositories_are_left_to_git() {
        let tree = Tree::new("w/src/a=1 w/inner/b=1 bin/");
        let run = |line: &str| {
            let mut shell = Command::new("sh");
            let path = format!("{}:{}", tree.path("bin").display(), std::env::var("PATH").unwrap());
            let ran = shell.args(["-c", line]).env_clear().env("PATH", path).current_dir(tree.path("w")).output();
            let ran = ran.unwrap();
            (ran.status.success(), String::from_utf8_lossy(&ran.stdout).into_owned())
        };
        let commit = "git -c user.name=a -c user.email=a@b commit -q --allow-empty -m $PWD";
        assert!(run(&format!("git init -qb \"it's\"; {commit}; cd inner; git init -q; {commit}; git checkout -qd")).0);
        let lines = [
            "git rev-parse HEAD",
            "cd src; git rev-parse --show-toplevel",
            "git rev-parse --short HEAD; git rev-parse --verify --short=10 HEAD",
            "git rev-parse --abbrev-ref HEAD; git branch --show-current",
            "git -C inner rev-parse --show-toplevel HEAD; git -C inner branch --show-current",
            "git rev-parse --verify missing",
            "git init -q made; git -C made rev-parse --show-toplevel; git -C made rev-parse --verify HEAD",
        ];
        let files = outgoing::scan(&tree.path("w"), &FileList::default()).unwrap().list;
        let text = substitute(&tree.path("w"), &files).unwrap();
        let at_home = lines.map(run);

        assert!(run("rm -rf .git inner/.git made").0);
        fs::write(tree.path("text"), text).unwrap();
        // A program that this process has written may still be open in a child of another test.
        assert!(run("cp ../text ../bin/git").0);
        fs::set_permissions(tree.path("bin/git"), fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(lines.map(run), at_home);
    }
}
