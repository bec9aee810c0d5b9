//! Chooses among the copies of runc on this machine (ADR 0026).

use std::cmp::Reverse;
use std::path::PathBuf;
use std::sync::LazyLock;

use super::find_program;
use super::version::InstalledProgram;

/// The path of the package's runc, relative to the folder of gpund.
const BUNDLED: &str = "runc/runc";
/// The path at which `cargo xtask setup` puts the package's runc for a build from the sources.
const OWN: &str = "/opt/gpunion/runc/runc";

/// Returns the best runc. The choice holds for the life of this process.
pub fn find() -> Option<PathBuf> {
    static BEST: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        let bundled = std::env::current_exe().ok().map(|program| program.with_file_name(BUNDLED));
        let paths = [bundled, Some(OWN.into()), find_program("runc")].into_iter().flatten();
        best(paths.filter(|path| path.is_file()).map(InstalledProgram::ask_version))
    });
    BEST.clone()
}

/// Returns the first of those with the highest version. One that has all known security fixes precedes any other.
fn best(copies: impl Iterator<Item = InstalledProgram>) -> Option<PathBuf> {
    let rank = |copy: &InstalledProgram| (is_patched(&copy.version_output), version(&copy.version_output));
    copies.min_by_key(|copy| Reverse(rank(copy))).map(|copy| copy.path)
}

/// Returns true if the output of `--version` is that of a release with the fix of CVE-2026-41579, the latest known.
pub fn is_patched(output: &str) -> bool {
    match version(output) {
        Some([1, 3, patch]) => patch >= 6,
        Some([1, 5, 0]) => !["-rc.1", "-rc.2"].iter().any(|candidate| output.contains(&format!("1.5.0{candidate}"))),
        other => other >= Some([1, 4, 3]),
    }
}

/// Reads the output of `--version`. Another runtime that is installed under the name runc has no version.
pub fn version(output: &str) -> Option<[u32; 3]> {
    let mut numbers = output.strip_prefix("runc version ")?.split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next()?.parse().ok();
    Some([next()?, next()?, next()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_systems_runc_is_used_only_if_it_is_patched_or_newer_than_the_packages() {
        let current = "runc version 1.4.1\ncommit: 387147a-dirty\n";
        for (package, system, chosen) in [
            (current, "runc version 1.1.15+ds1\n", "package"),
            (current, "runc version 1.4.1-0ubuntu1\n", "package"),
            (current, "runc version 1.4.2\n", "system"),
            (current, "runc version 1.10.0-rc.1\n", "system"),
            (current, "runc version 1.3.5\n", "package"),
            (current, "runc version 1.3.6\n", "system"),
            ("runc version 1.4.3\n", "runc version 1.5.0-rc.2\n", "package"),
            (current, "crun version 1.21\n", "package"),
            (current, "", "package"),
            ("", "runc version 1.1.5+ds1\n", "system"),
        ] {
            let copies = [("package", package), ("system", system)]
                .map(|(path, output)| InstalledProgram { path: path.into(), version_output: output.to_owned() });
            assert_eq!(best(copies.into_iter()), Some(chosen.into()), "{system}");
        }
    }
}
