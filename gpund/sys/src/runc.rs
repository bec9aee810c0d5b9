//! Chooses among the copies of runc on this machine (ADR 0026).

use std::path::PathBuf;

use super::find_program;

/// The path of the package's runc, relative to the folder of gpund.
const BUNDLED: &str = "runc/runc";
/// The path at which `cargo xtask setup` puts the package's runc for a build from the sources.
const OWN: &str = "/opt/gpunion/runc/runc";

/// Returns the package's runc, which is the tested one and has our AppArmor profile, or else the system's.
pub fn find() -> Option<PathBuf> {
    let bundled = std::env::current_exe().ok().map(|program| program.with_file_name(BUNDLED));
    bundled.into_iter().chain([OWN.into()]).find(|path| path.is_file()).or_else(|| find_program("runc"))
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
    fn each_series_has_its_first_patched_version() {
        for (output, expected) in [
            ("runc version 1.1.15+ds1\n", false),
            ("runc version 1.3.5\n", false),
            ("runc version 1.3.6\n", true),
            ("runc version 1.4.1\ncommit: 387147a-dirty\n", false),
            ("runc version 1.4.3\n", true),
            ("runc version 1.5.0-rc.2\n", false),
            ("runc version 1.10.0-rc.1\n", true),
            ("crun version 1.21\n", false),
        ] {
            assert_eq!(is_patched(output), expected, "{output}");
        }
    }
}
