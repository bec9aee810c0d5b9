//! Locates the clone, the cache and the build folder, and runs cargo.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use gpun_testkit::shell::command;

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
    pub(crate) fn locked(&self) -> &'static [&'static str] {
        if self.ci { &["--locked"] } else { &[] }
    }

    /// Returns the folder of the binaries that cargo builds in a profile.
    pub(crate) fn binaries(&self, profile: &str) -> PathBuf {
        self.target.join(if profile == "dev" { "debug" } else { profile })
    }
}

/// Returns an environment variable. An empty one counts as unset.
fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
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
}
