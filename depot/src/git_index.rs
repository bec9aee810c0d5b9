//! Asks git which files it tracks, because its ignore patterns do not apply to those, and what is checked out.
//!
//! Git reads the index itself, in whichever format it has written it. A repository may come from anywhere, so the
//! settings by which `git ls-files` would run a program are overridden.

use std::{
    env, fs,
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Stdio},
};

pub use crate::ignore_rules::repository_top;
use crate::{error::if_present, ignore_rules::own_git_folder};

/// What a repository has checked out, as `git rev-parse` prints it.
#[derive(Debug, Default)]
pub struct Head {
    pub commit: String,
    pub short_commit: String,
    /// It is `HEAD` without a branch.
    pub branch: String,
}

/// Fails for a repository without a commit.
pub fn head(top: &Path) -> io::Result<Head> {
    let output = ask(top, top, &["rev-parse", "HEAD", "--abbrev-ref", "HEAD"])?;
    let text = String::from_utf8_lossy(&output);
    let (commit, branch) = text.trim().split_once('\n').unwrap_or_default();
    let short_commit = String::from_utf8_lossy(&ask(top, top, &["rev-parse", "--short", "HEAD"])?).trim().to_owned();
    Ok(Head { commit: commit.to_owned(), short_commit, branch: branch.to_owned() })
}

/// Returns the paths in the index of the repository at `top` that are below `folder`, relative to that folder.
pub(crate) fn tracked_paths(top: &Path, folder: &Path) -> io::Result<Vec<Vec<u8>>> {
    let git_folder = own_git_folder(top);
    if !git_folder.is_dir() {
        return Err(io::Error::other(format!("its repository {} is missing", git_folder.display())));
    }
    if if_present(fs::metadata(git_folder.join("index")))?.is_none() {
        return Ok(Vec::new());
    }
    let output = ask(top, folder, &["ls-files", "-z", "--cached"])?;
    Ok(output.split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(<[u8]>::to_vec).collect())
}

/// Runs git in `folder`, and returns its output.
fn ask(top: &Path, folder: &Path, args: &[&str]) -> io::Result<Vec<u8>> {
    // Anybody can make a repository in a folder such as `/tmp`, and must not choose which files are sent from below it.
    let owner = fs::symlink_metadata(top.join(".git"))?.uid();
    if owner != nix::unistd::geteuid().as_raw() && owner != fs::metadata(folder)?.uid() {
        return Err(io::Error::other("the repository belongs to another user"));
    }
    let output = match command_in(top, folder).args(args).output() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(io::Error::other("git is not installed")),
        output => output?,
    };
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let why = said.lines().last().map_or_else(|| output.status.to_string(), str::to_owned);
        return Err(io::Error::other(format!("`git {}` has failed: {why}", args[0])));
    }
    Ok(output.stdout)
}

fn command_in(top: &Path, folder: &Path) -> Command {
    let mut git = Command::new("git");
    // In a hook or an alias, these variables name another repository or index.
    for (name, _) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"GIT_")) {
        git.env_remove(name);
    }
    // A partial clone fetches the objects that it lacks, with a program that its settings name.
    git.env("GIT_NO_LAZY_FETCH", "1").env("GIT_ALLOW_PROTOCOL", "");
    git.args(["--no-pager", "-c", "core.fsmonitor=", "-c", "core.hooksPath=/dev/null"]);
    // If git searched for the repository, it could take files that a job has returned for a bare one.
    git.arg("--git-dir").arg(own_git_folder(top)).arg("--work-tree").arg(top);
    git.arg("-C").arg(folder);
    // A relative entry of `PATH` must not lead into the workspace.
    git.current_dir("/").stdin(Stdio::null());
    git
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::lchown;

    use gpun_proto::pb::FileList;

    use super::*;
    use crate::{
        list::tests::list,
        outgoing::{self, tests::sent},
        walk::tests::folder,
    };

    /// Makes the repository `r`, which tracks `a.json` and `d/b` although it ignores them, and runs a line in it.
    fn repository(line: &str) -> tempfile::TempDir {
        let temp = folder("r/ r/.gitignore=*.json|d/|.g* r/a.json=1 r/own.json=1 r/d/ r/d/b=1 r/d/own=1");
        let git = "git() { command git -c user.name=a -c user.email=a@b -c protocol.file.allow=always \"$@\"; }";
        let begin = "git init -q; git add -f .gitignore a.json d/b; git commit -qm a";
        let mut shell = Command::new("sh");
        shell.arg("-ec").arg(format!("{git}; {begin}; {line}")).current_dir(temp.path().join("r"));
        let output = shell.env_clear().env("PATH", env::var_os("PATH").unwrap()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        temp
    }

    #[test]
    fn what_git_tracks_is_sent_although_a_pattern_names_it() {
        let usual = ".gitignore a.json d d/b";
        // What is done in the repository, the workspace, and what is sent of that.
        let rows = [
            (":", "r", usual),
            ("git update-index --index-version 4 --split-index", "r", usual),
            ("git worktree add -q ../tree; : > ../tree/own.json", "tree", usual),
            ("mkdir w; : > w/x.json; : > w/own.json; git add -f w/x.json", "r/w", "x.json"),
            (
                "git init -q ../o; cd ../o; echo m > .gitignore; git submodule -q add -f ../r m; : > m/own",
                "o",
                ".gitignore .gitmodules m m/.gitignore m/a.json m/d m/d/b",
            ),
            ("git rm -q --cached a.json", "r", ".gitignore d d/b"),
            ("echo b > .gpunignore", "r", ".gitignore a.json d"),
            (": > d/.env; : > d/slurm-1.out; git add -f d/.env d/slurm-1.out", "r", usual),
        ];
        for (line, workspace, right) in rows {
            let temp = repository(line);
            let found = outgoing::scan(&temp.path().join(workspace), &FileList::default()).unwrap();
            assert_eq!((sent(&found).as_str(), found.git_problems.len()), (right, 0), "{line}");
        }
    }

    #[test]
    fn an_index_that_cannot_be_used_is_named_with_the_cause() {
        let rows = [
            ("echo damaged > .git/index", "`git ls-files` has failed"),
            ("rm -r .git; echo 'gitdir: ../moved' > .git", "moved is missing"),
        ];
        for (line, cause) in rows {
            let found = outgoing::scan(&repository(line).path().join("r"), &FileList::default()).unwrap();
            assert_eq!(sent(&found), "d", "{line}");
            assert!(matches!(&found.git_problems[..], [problem] if problem.contains(cause)), "{found:?}");
        }

        let temp = repository(":");
        let top = temp.path().join("r");
        assert_eq!(tracked_paths(&top, &top.join("d")).unwrap(), [b"b"]);
        lchown(top.join(".git"), Some(61001), None).unwrap();
        assert!(tracked_paths(&top, &top.join("d")).unwrap_err().to_string().contains("another user"));
    }

    #[test]
    fn a_repositorys_settings_run_no_program() {
        let temp = repository("git config core.fsmonitor \"touch $PWD/../ran; :\"; git ls-files; rm ../ran");
        let top = temp.path().join("r");
        assert_eq!(tracked_paths(&top, &top).unwrap().len(), 3);
        assert!(!temp.path().join("ran").exists());
    }

    #[test]
    fn a_returned_file_does_not_bring_the_ignored_repository_that_it_is_in() {
        let temp = repository("echo r > ../.gitignore; : > returned");
        let found = outgoing::scan(temp.path(), &list("r/ r/returned=1")).unwrap();
        assert_eq!(sent(&found), ".gitignore r r/d r/returned");
    }
}
