//! Locates the clone, the cache and the build folder, and runs cargo and other commands.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};

const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";

/// The folders and settings that every cargo call uses.
pub struct Context {
    /// The root of the clone.
    pub root: PathBuf,
    /// The folder for files that outlive the clone: `$XDG_CACHE_HOME/gpunion`, else `~/.cache/gpunion`.
    pub cache: PathBuf,
    /// The folder in which cargo builds.
    pub target: PathBuf,
    /// True in continuous integration (`CI=true`): the lock file is taken as it is, progress is sparse.
    pub ci: bool,
    /// The folder of the prebuilt `librocksdb.a`, once `setup` has found or made it.
    pub rocksdb: Option<PathBuf>,
    /// A folder whose `cc`, `c++` and `ar` are used instead of the machine's.
    pub compilers: Option<PathBuf>,
}

impl Context {
    /// Derives the folders and settings from environment variables.
    pub fn new() -> Result<Self> {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
        let root = manifest.parent().context("the xtask crate is not inside a workspace")?.to_path_buf();
        let ci = variable("CI").is_some_and(|value| value == "true");
        let cache = cache_folder(variable("XDG_CACHE_HOME"), variable("HOME"))?;
        let target = target_folder(variable("CARGO_TARGET_DIR"), ci, &cache, &root);
        let rocksdb = variable("ROCKSDB_LIB_DIR").map(PathBuf::from);
        Ok(Self { root, cache, target, ci, rocksdb, compilers: None })
    }

    /// Returns a cargo command that runs in the clone, with the target folder and the prebuilt RocksDB set.
    pub fn cargo(&self) -> Command {
        let mut command = command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        command.current_dir(&self.root).stdin(Stdio::null());
        command.env("CARGO_TARGET_DIR", &self.target);
        if self.ci {
            // A fresh clone in another folder cannot use the incremental cache, which takes time and gigabytes.
            command.env("CARGO_INCREMENTAL", "0");
            // Line tables slow down compiling and linking. A panic still names its line.
            command.env("CARGO_PROFILE_DEV_DEBUG", "false");
        }
        if let Some(folder) = &self.rocksdb {
            command.env("ROCKSDB_LIB_DIR", folder).env("ROCKSDB_STATIC", "1");
        }
        if let Some(folder) = &self.compilers {
            // rustc finds its linker on the PATH, also in the builds that gpund's build script starts.
            let mut path = folder.clone().into_os_string();
            path.push(":");
            path.push(std::env::var_os("PATH").unwrap_or_default());
            command.env("PATH", path).envs([("CC", "cc"), ("CXX", "c++"), ("AR", "ar")]);
        }
        command
    }

    /// Returns `--locked` in continuous integration, where a build must not change a dependency, and nothing elsewhere.
    pub fn locked(&self) -> &'static [&'static str] {
        if self.ci { &["--locked"] } else { &[] }
    }

    /// Returns the folder of the binaries that cargo builds. `profile` is its name, which is `debug` for `dev`.
    pub fn binaries(&self, profile: &str) -> PathBuf {
        self.target.join(profile)
    }
}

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
    match variable(LIBRARY_PATH).and_then(|path| users_libraries(&path, &xtask)) {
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

/// Returns an environment variable. An empty one counts as unset.
fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns whether `cargo run` sets this variable to describe itself or the package that it runs.
fn describes_a_package(name: &str) -> bool {
    name == "CARGO" || ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_"].iter().any(|prefix| name.starts_with(prefix))
}

fn cache_folder(xdg: Option<OsString>, home: Option<OsString>) -> Result<PathBuf> {
    // The XDG specification requires a relative path to be ignored.
    if let Some(xdg) = xdg.map(PathBuf::from)
        && xdg.is_absolute()
    {
        return Ok(xdg.join("gpunion"));
    }
    let home = home.context("neither HOME nor XDG_CACHE_HOME is set: set one, the RocksDB build is kept there")?;
    Ok(PathBuf::from(home).join(".cache").join("gpunion"))
}

fn target_folder(given: Option<OsString>, ci: bool, cache: &Path, root: &Path) -> PathBuf {
    match given {
        // Cargo resolves a relative path against its working folder, which is the clone's root here.
        Some(folder) => root.join(folder),
        None if ci => cache.join("target"),
        None => root.join("target"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_xdgs_or_homes() {
        let folder = |xdg: Option<&str>, home: Option<&str>| {
            cache_folder(xdg.map(Into::into), home.map(Into::into)).ok().map(|path| path.display().to_string())
        };
        assert_eq!(folder(Some("/x"), Some("/h")).as_deref(), Some("/x/gpunion"));
        assert_eq!(folder(Some("x"), Some("/h")).as_deref(), Some("/h/.cache/gpunion"));
        assert_eq!(folder(None, Some("/h")).as_deref(), Some("/h/.cache/gpunion"));
        assert_eq!(folder(None, None), None);
    }

    #[test]
    fn the_target_is_the_given_one_or_the_caches_in_ci() {
        let folder = |given: Option<&str>, ci| {
            let found = target_folder(given.map(Into::into), ci, Path::new("/cache"), Path::new("/clone"));
            found.display().to_string()
        };
        assert_eq!(folder(Some("/t"), true), "/t");
        assert_eq!(folder(Some("t"), false), "/clone/t");
        assert_eq!(folder(None, true), "/cache/target");
        assert_eq!(folder(None, false), "/clone/target");
    }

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
