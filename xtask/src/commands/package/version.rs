//! Names the version of a package.
//!
//! A release is the commit that gives the changelog's heading of the workspace's version its date. Any other build adds
//! the number of commits, by which apt sorts it, and its own commit.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use gpun_testkit::shell;

/// The variable from which `gpun_host::VERSION` is compiled.
pub(crate) const VARIABLE: &str = "GPUN_PACKAGE_VERSION";

/// Returns the version of the clone at `root`, in the notation of Semantic Versioning. `number` is the workspace's.
pub(crate) fn of_clone(root: &Path, number: &str) -> Result<String> {
    let git = |args: &[&str]| -> Result<String> {
        Ok(shell::output(Command::new("git").current_dir(root).args(args))?.trim().to_owned())
    };
    let count = git(&["rev-list", "--count", "HEAD"])?;
    let mut commit = git(&["rev-parse", "--short=8", "HEAD"])?;
    let is_modified = !git(&["status", "--porcelain", "--untracked-files=no"])?.is_empty();
    if is_modified {
        commit += ".modified";
    }
    if !is_dated(&fs::read_to_string(root.join("CHANGELOG.md"))?, number) {
        return Ok(format!("{number}-dev.{count}+{commit}"));
    }
    // A shallow clone may lack the parent.
    let was_dated = git(&["show", "HEAD~:CHANGELOG.md"]).is_ok_and(|changelog| is_dated(&changelog, number));
    Ok(if was_dated || is_modified { format!("{number}+{count}.{commit}") } else { number.to_owned() })
}

fn is_dated(changelog: &str, number: &str) -> bool {
    let heading = format!("## [{number}] - ");
    changelog.lines().filter_map(|line| line.strip_prefix(&heading)).any(|rest| rest.starts_with(char::is_numeric))
}

/// Returns a version in the notation of dpkg and rpm, in which only a tilde sorts before the release.
pub(crate) fn for_packages(version: &str) -> String {
    version.replace('-', "~")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dpkg_sorts_the_builds_of_a_history_in_its_order() {
        let clone = tempfile::tempdir().unwrap();
        let git = |args: &str| {
            let mut git = Command::new("git");
            git.current_dir(&clone).env("GIT_CONFIG_GLOBAL", "/dev/null");
            shell::output(git.args(["-c", "user.name=a", "-c", "user.email=a@b"]).args(args.split(' '))).unwrap()
        };
        git("init");
        let mut previous = "0.1.0".to_owned();
        // The workspace's version, the changelog's date, whether that is committed, and the result. `C` is the commit.
        for (number, date, is_committed, expected) in [
            ("0.6.0", "unreleased", true, "0.6.0-dev.1+C"),
            ("0.6.0", "unreleased", true, "0.6.0-dev.2+C"),
            ("0.6.0", "2027-02-01", true, "0.6.0"),
            ("0.6.0", "2027-02-02", false, "0.6.0+3.C.modified"),
            ("0.6.0", "2027-02-01", true, "0.6.0+4.C"),
            ("0.7.0", "unreleased", true, "0.7.0-dev.5+C"),
        ] {
            fs::write(clone.path().join("CHANGELOG.md"), format!("## [{number}] - {date}\n")).unwrap();
            if is_committed {
                git("add CHANGELOG.md");
                git("commit --allow-empty -m a");
            }
            let version = of_clone(clone.path(), number).unwrap();
            assert_eq!(version, expected.replace('C', git("rev-parse --short=8 HEAD").trim()));
            let debian = for_packages(&version);
            shell::run(Command::new("dpkg").args(["--compare-versions", &previous, "lt", &debian])).unwrap();
            previous = debian;
        }
    }
}
