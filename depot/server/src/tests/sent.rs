//! Says which files of a folder a job must get and which it may get, for the random trials. Git itself matches the
//! patterns.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::Command,
};

use super::{operations::FoundFile, world::World};

type Files = BTreeMap<PathBuf, FoundFile>;

/// The paths that git tracks or deliveries have written.
#[derive(Default)]
pub(super) struct ExemptPaths {
    tracked: BTreeSet<PathBuf>,
    surely_returned: BTreeSet<PathBuf>,
    /// A delivery that finds the job's version at home changes nothing, so it cannot be told whether it has returned that.
    possibly_returned: BTreeSet<PathBuf>,
}

/// Returns a command for the repository whose top is the user's home, above the workspace.
fn git(world: &World) -> Command {
    let mut git = Command::new("git");
    git.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    git.arg("--git-dir").arg(world.path("home/.git")).current_dir(world.workspace());
    git
}

fn printed_paths(command: &mut Command) -> BTreeSet<PathBuf> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().split_terminator('\0').map(PathBuf::from).collect()
}

/// Returns the files of the workspace that these ignore files do not name. A later one takes precedence.
fn not_ignored_by(world: &World, ignore_files: &[&str]) -> BTreeSet<PathBuf> {
    let mut git = git(world);
    git.env("GIT_INDEX_FILE", world.path("no-index")).args(["--work-tree=.", "ls-files", "-z", "--others"]);
    printed_paths(git.args(ignore_files.iter().map(|file| format!("--exclude-from={file}"))))
}

fn has_same_contents(one: Option<&FoundFile>, other: &FoundFile) -> bool {
    match (one, other) {
        (Some(FoundFile::Plain { lines, .. }), FoundFile::Plain { .. }) => lines == other.lines(),
        _ => one == Some(other),
    }
}

impl ExemptPaths {
    /// Makes a repository that tracks these files of the workspace.
    pub(crate) fn track(world: &World, tracked: BTreeSet<PathBuf>) -> Self {
        printed_paths(git(world).args(["--work-tree=..", "init", "-q", "--template="]));
        printed_paths(git(world).args(["--work-tree=..", "update-index", "--add", "--"]).args(&tracked));
        Self { tracked, ..Self::default() }
    }

    /// Follows a delivery, given the user's folder before and after it, and the job's workspace.
    pub(crate) fn note_delivery(&mut self, before: &Files, after: &Files, of_job: &Files) {
        let leads_out = FoundFile::Link("/outside".into());
        self.surely_returned.retain(|path| of_job.get(path).is_some_and(|file| *file != leads_out));
        self.possibly_returned.extend(of_job.keys().cloned());
        for path in before.keys().filter(|path| !after.contains_key(*path) && !of_job.contains_key(*path)) {
            self.possibly_returned.remove(path);
        }
        for (path, _) in after.iter().filter(|(path, file)| !has_same_contents(before.get(*path), file)) {
            self.surely_returned.insert(path.clone());
            self.possibly_returned.insert(path.clone());
        }
    }

    /// Checks the files that a job has got of the user's folder. Returns those that it has only by an exemption.
    pub(crate) fn check_sent<'a>(&self, world: &World, at_home: &Files, sent: &'a Files) -> Vec<&'a Path> {
        let not_ignored = not_ignored_by(world, &[".gitignore", ".gpunignore"]);
        let allowed = not_ignored_by(world, &[".gpunignore"]);
        for (path, file) in at_home {
            let is_sent_if_in = |returned: &BTreeSet<PathBuf>| {
                let is_exempt = self.tracked.contains(path) || returned.contains(path);
                not_ignored.contains(path) || (is_exempt && allowed.contains(path))
            };
            match sent.get(path) {
                Some(copy) => {
                    assert!(is_sent_if_in(&self.possibly_returned), "{path:?} is sent");
                    assert_eq!(copy, file, "{path:?}");
                }
                None => assert!(!is_sent_if_in(&self.surely_returned), "{path:?} is not sent"),
            }
        }
        sent.keys().filter(|path| !not_ignored.contains(*path)).map(PathBuf::as_path).collect()
    }

    pub(crate) fn is_tracked(&self, path: &Path) -> bool {
        self.tracked.contains(path)
    }
}
