//! Runs other programs, with errors that name the command.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};

const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";

/// Returns a command without the variables that `cargo run` has set for xtask.
///
/// A build script that watches one of them would run again in every second call. A job inherits them from `sbatch`, and
/// is warned of each folder in them that it cannot see.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(describes_a_package) {
            command.env_remove(&name);
        }
    }
    let xtask = std::env::current_exe().unwrap_or_default();
    match std::env::var_os(LIBRARY_PATH).and_then(|path| users_libraries(&path, &xtask)) {
        Some(path) => command.env(LIBRARY_PATH, path),
        None => command.env_remove(LIBRARY_PATH),
    };
    command
}

/// Returns a library path without the folders that cargo has added for the program `xtask`, or `None` if none is left.
fn users_libraries(path: &OsStr, xtask: &Path) -> Option<OsString> {
    let is_cargos = |folder: &Path| {
        let is_built = xtask.parent().is_some_and(|built| folder.starts_with(built));
        is_built || folder.iter().any(|name| name == "rustlib" || name == "toolchains")
    };
    let own = std::env::join_paths(std::env::split_paths(path).filter(|folder| !is_cargos(folder))).ok()?;
    (!own.is_empty()).then_some(own)
}

/// Runs a command with its output shown, and fails unless it succeeds.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot start {}", shown(command)))?;
    if !status.success() {
        bail!("{} failed: {status}", shown(command));
    }
    Ok(())
}

/// Runs a command that must succeed, and returns its standard output. Its standard error is shown.
pub fn read(command: &mut Command) -> Result<String> {
    let output =
        command.stderr(Stdio::inherit()).output().with_context(|| format!("cannot start {}", shown(command)))?;
    if !output.status.success() {
        bail!("{} failed: {}", shown(command), output.status);
    }
    String::from_utf8(output.stdout).with_context(|| format!("{} printed no UTF-8", shown(command)))
}

/// Like [`read`], but shows the standard error only in the error of a command that fails.
pub fn output(command: &mut Command) -> Result<String> {
    let ran = command.stdin(Stdio::null()).output().with_context(|| format!("cannot start {}", shown(command)))?;
    let [printed, errors] = [&ran.stdout, &ran.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if !ran.status.success() {
        bail!("{} failed: {}: {printed}{errors}", shown(command), ran.status);
    }
    Ok(printed.into_owned())
}

/// Formats a command for messages: the program's file name and the arguments, without quoting.
pub fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let program = program.file_name().unwrap_or(command.get_program());
    let words = std::iter::once(program).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// Returns whether a program of this name is on the PATH.
pub fn on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
}

/// Returns whether the process runs as root, and so may install packages, make cgroups and start containers.
pub fn is_root() -> bool {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

/// Returns whether `cargo run` sets this variable to describe itself or the package that it runs.
fn describes_a_package(name: &str) -> bool {
    name == "CARGO" || ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_"].iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_own_libraries_are_passed_on() {
        let of_cargo = "/var/tmp/a b/target/debug/deps:/var/tmp/a b/target/debug:/h/.rustup/toolchains/1.95/lib:\
                        /usr/lib/rustlib/x86_64-unknown-linux-gnu/lib";
        let xtask = Path::new("/var/tmp/a b/target/debug/xtask");
        assert_eq!(users_libraries(of_cargo.as_ref(), xtask), None);
        assert_eq!(users_libraries(format!("{of_cargo}:/opt/cuda/lib").as_ref(), xtask), Some("/opt/cuda/lib".into()));
    }

    #[test]
    fn only_what_describes_a_package_is_hidden_from_cargo() {
        for (name, hidden) in [
            ("CARGO", true),
            ("CARGO_PKG_NAME", true),
            ("CARGO_MANIFEST_DIR", true),
            ("CARGO_HOME", false),
            ("CARGO_TARGET_DIR", false),
            ("CARGO_BUILD_JOBS", false),
        ] {
            assert_eq!(describes_a_package(name), hidden, "{name}");
        }
    }
}
