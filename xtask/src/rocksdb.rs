//! Compiles RocksDB once into the cache, for all clones and profiles.
//!
//! The bundled C++ takes about ten minutes on two cores, and cargo would compile it again for every target folder and
//! profile. This module instead builds a tiny crate that depends only on `librocksdb-sys`, with the version and the
//! features that the lock file resolves to. Every later cargo call links that archive (`ROCKSDB_LIB_DIR`,
//! `ROCKSDB_STATIC`). The bindings are still generated from the header of the same version, so header and archive
//! always agree.
//!
//! Most of the ten minutes go into reading the same headers 343 times. The build therefore uses a copy of the crate
//! whose list of sources is replaced by a few *units*, each of which includes many source files. The crate's own build
//! script compiles them with the same flags in about half the time.
//!
//! Debug builds use an archive that is not optimised. Clang builds it in less than half the time, and RocksDB is not
//! what limits the speed of those builds.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use gpun_testkit::shell;

use crate::context::Context;
use crate::metadata::Metadata;
use crate::parts::seconds;

const PACKAGE: &str = "librocksdb-sys";
const ARCHIVE: &str = "librocksdb.a";
/// The file in which `librocksdb-sys` lists the sources that its build script compiles.
const SOURCE_LIST: &str = "rocksdb_lib_sources.txt";
/// A listed source that must be left out, because the build script adds its own version of it.
const GENERATED_SOURCE: &str = "util/build_version.cc";
/// The compiler for unoptimised archives, for which it needs two thirds of GCC's time.
const CLANG: &str = "clang++";
/// Larger units need more memory. With 24 files, one compiler process takes at most 1.7 GB.
const FILES_PER_UNIT: usize = 24;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

/// The optimisation level of the RocksDB archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Archive {
    /// Not optimised, for debug builds.
    Quick,
    /// Optimised, for releases and measurements.
    Optimised,
}

impl Archive {
    /// Returns the archive that a release build or a debug build needs.
    pub fn of(is_release: bool) -> Self {
        if is_release { Self::Optimised } else { Self::Quick }
    }
}

/// Identifies an archive in the cache. Each combination of these fields needs a build of its own.
#[derive(Debug, PartialEq, Eq)]
struct CacheKey {
    archive: Archive,
    version: String,
    features: Vec<String>,
    arch: &'static str,
}

impl CacheKey {
    fn of(metadata: &Metadata, archive: Archive) -> Option<Self> {
        let (version, features) = metadata.resolved(PACKAGE)?;
        Some(Self { archive, version, features: significant_features(features), arch: std::env::consts::ARCH })
    }

    fn folder_name(&self) -> String {
        let features = if self.features.is_empty() { "plain".to_owned() } else { self.features.join("+") };
        let quick = if self.archive == Archive::Quick { "-quick" } else { "" };
        format!("rocksdb-{}-{features}-{}{quick}", self.version, self.arch)
    }

    /// Returns the `Cargo.toml` of the tiny crate whose build produces this archive.
    fn manifest(&self) -> String {
        let features = self.features.iter().map(|feature| format!("{feature:?}")).collect::<Vec<_>>().join(", ");
        let level = if self.archive == Archive::Quick { 0 } else { 2 };
        format!(
            "[package]\nname = \"rocksdb-prebuilt\"\nversion = \"0.0.0\"\nedition = \"2024\"\n\n[workspace]\n\n\
             [dependencies]\n{PACKAGE} = {{ path = \"{PACKAGE}\", default-features = false, features = [{features}] }}\n\n\
             [profile.release]\nopt-level = {level}\n"
        )
    }
}

/// Returns the features that affect the archive, sorted. It drops those that another feature implies (as `lz4` implies
/// `lz4-sys`), and `static`, which concerns compression libraries that cargo links later.
fn significant_features(mut features: Vec<String>) -> Vec<String> {
    features.retain(|name| !name.ends_with("-sys") && name != "static" && name != "default");
    features.sort();
    features
}

/// Finds the archive in the cache or builds it, and makes every later cargo call link it. If the cache has an optimised
/// archive, that one is used even where a quick one would do.
pub fn prepare(context: &mut Context, archive: Archive) -> Result<()> {
    if context.rocksdb.is_some() {
        return Ok(());
    }
    let metadata = Metadata::load(context)?;
    let (Some(optimised), Some(key)) = (CacheKey::of(&metadata, Archive::Optimised), CacheKey::of(&metadata, archive))
    else {
        eprintln!("rocksdb: no crate depends on {PACKAGE}, nothing to prebuild");
        return Ok(());
    };
    let mut folder = context.cache.join(optimised.folder_name());
    if !folder.join(ARCHIVE).is_file() {
        folder = context.cache.join(key.folder_name());
    }
    if !folder.join(ARCHIVE).is_file() {
        let source = metadata.folder(PACKAGE).with_context(|| format!("cargo does not say where {PACKAGE} is"))?;
        build_once(context, &key, &source, &folder)?;
    }
    context.rocksdb = Some(folder);
    Ok(())
}

/// Builds the archive into `folder`, under a lock that keeps concurrent runs from building it twice.
fn build_once(context: &Context, key: &CacheKey, source: &Path, folder: &Path) -> Result<()> {
    fs::create_dir_all(&context.cache).with_context(|| format!("cannot make {}", context.cache.display()))?;
    let lock_path = context.cache.join(format!("{}.lock", key.folder_name()));
    let lock = File::create(&lock_path).with_context(|| format!("cannot make {}", lock_path.display()))?;
    if lock.try_lock().is_err() {
        eprintln!("rocksdb: another run is building it, waiting ({})", lock_path.display());
        lock.lock().with_context(|| format!("cannot lock {}", lock_path.display()))?;
    }
    // The run that held the lock may have built it in the meantime.
    if folder.join(ARCHIVE).is_file() {
        return Ok(());
    }
    let work = context.cache.join(format!("{}.build", key.folder_name()));
    let archive = compile(context, key, source, &work)?;
    install(&archive, folder)?;
    fs::remove_dir_all(&work).with_context(|| format!("cannot remove {}", work.display()))
}

/// Builds the archive in the scratch folder `work` from the crate in `source`, and returns the archive's path.
fn compile(context: &Context, key: &CacheKey, source: &Path, work: &Path) -> Result<PathBuf> {
    let estimate = if key.archive == Archive::Quick { "about 2 minutes" } else { "about 4 minutes" };
    eprintln!("rocksdb: building {} once into {}, {} on 2 cores", key.version, context.cache.display(), estimate);
    fs::create_dir_all(work.join("src")).with_context(|| format!("cannot make {}", work.display()))?;
    fs::write(work.join("Cargo.toml"), key.manifest())?;
    fs::write(work.join("src/lib.rs"), "use librocksdb_sys as _;\n")?;
    // With the workspace's lock file, the archive is built from the versions that the workspace resolves to.
    fs::copy(context.root.join("Cargo.lock"), work.join("Cargo.lock")).context("cannot copy Cargo.lock")?;
    let copy = work.join(PACKAGE);
    shell::run(Command::new("cp").arg("-RT").arg(source).arg(&copy))?;
    let units = combine_sources(&copy)?;
    let target = work.join("target");
    let mut command = context.cargo();
    command.current_dir(work).env("CARGO_TARGET_DIR", &target).env("CXXFLAGS", "-w");
    // The crate compiles nothing if this variable names an archive, such as one of another compiler.
    command.env_remove("ROCKSDB_LIB_DIR");
    if key.archive == Archive::Quick && context.compilers.is_none() && shell::on_path(CLANG) {
        command.env("CXX", CLANG);
    }
    command.args(["build", "--release", "--quiet"]);
    let child = command.spawn().with_context(|| format!("cannot start {}", shell::shown(&command)))?;
    wait_with_progress(child, &target, units)?;
    find_output(&target, ARCHIVE).with_context(|| format!("the build left no {ARCHIVE} under {}", target.display()))
}

/// Replaces the crate's list of sources by units that include them in the same order. Returns the number of units.
fn combine_sources(package: &Path) -> Result<usize> {
    let list = package.join(SOURCE_LIST);
    let text = fs::read_to_string(&list).with_context(|| format!("cannot read {}", list.display()))?;
    let files: Vec<&str> = text.split_whitespace().filter(|file| *file != GENERATED_SOURCE).collect();
    let mut units = Vec::new();
    for (number, files) in files.chunks(FILES_PER_UNIT).enumerate() {
        let unit = format!("unit_{number:02}.cc");
        let includes: String = files.iter().map(|file| format!("#include \"{file}\"\n")).collect();
        fs::write(package.join("rocksdb").join(&unit), includes).with_context(|| format!("cannot write {unit}"))?;
        units.push(unit);
    }
    fs::write(&list, units.join("\n")).with_context(|| format!("cannot write {}", list.display()))?;
    Ok(units.len())
}

/// Waits for the build, and prints its progress at intervals.
fn wait_with_progress(mut child: Child, target: &Path, units: usize) -> Result<()> {
    let started = Instant::now();
    let mut last_report = started;
    loop {
        if let Some(status) = child.try_wait()? {
            if !status.success() {
                bail!("RocksDB did not build: {status}; is libclang-dev installed? (`cargo xtask setup` does it)");
            }
            eprintln!("rocksdb: built in {}", seconds(started.elapsed()));
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(500));
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            let built = count_objects(target);
            eprintln!("rocksdb: {built} of {units} parts after {}", seconds(started.elapsed()));
        }
    }
}

/// Copies the archive into the new folder `folder`, which appears atomically.
fn install(archive: &Path, folder: &Path) -> Result<()> {
    let name = folder.file_name().context("the cache folder has no name")?.to_string_lossy();
    let staged = folder.with_file_name(format!("{name}.new"));
    fs::create_dir_all(&staged).with_context(|| format!("cannot make {}", staged.display()))?;
    let mut copy = File::create(staged.join(ARCHIVE))?;
    copy.write_all(&fs::read(archive).with_context(|| format!("cannot read {}", archive.display()))?)?;
    copy.sync_all()?;
    fs::rename(&staged, folder).with_context(|| format!("cannot put {} in place", folder.display()))
}

/// Returns the `OUT_DIR` of each build of `librocksdb-sys` below `target`.
fn output_dirs(target: &Path) -> impl Iterator<Item = PathBuf> {
    let builds = fs::read_dir(target.join("release/build").join(PACKAGE)).into_iter().flatten().flatten();
    builds.map(|entry| entry.path().join("out"))
}

fn find_output(target: &Path, name: &str) -> Option<PathBuf> {
    output_dirs(target).map(|folder| folder.join(name)).find(|path| path.is_file())
}

fn count_objects(target: &Path) -> usize {
    let files = output_dirs(target).filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten();
    // The compiler creates an empty object file first, and fills it only at the end.
    let written = files.filter(|entry| entry.metadata().is_ok_and(|file| file.len() > 0));
    written.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "o")).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> CacheKey {
        let features = vec!["bindgen-runtime".to_owned(), "lz4".to_owned()];
        CacheKey { archive: Archive::Optimised, version: "0.19.0+11.8.1".to_owned(), features, arch: "x86_64" }
    }

    #[test]
    fn what_makes_another_archive_names_the_folder() {
        assert_eq!(key().folder_name(), "rocksdb-0.19.0+11.8.1-bindgen-runtime+lz4-x86_64");
        let plain = CacheKey { archive: Archive::Quick, features: vec![], ..key() };
        assert_eq!(plain.folder_name(), "rocksdb-0.19.0+11.8.1-plain-x86_64-quick");
    }

    #[test]
    fn features_that_others_imply_make_no_other_archive() {
        let resolved = ["static", "lz4-sys", "lz4", "default", "bindgen-runtime"].map(str::to_owned);
        assert_eq!(significant_features(resolved.to_vec()), key().features);
    }

    #[test]
    fn the_generated_crate_has_the_same_features() {
        let manifest: toml::Table = key().manifest().parse().expect("a manifest is TOML");
        let dependency = &manifest["dependencies"][PACKAGE];
        assert_eq!(dependency["path"].as_str(), Some(PACKAGE));
        assert_eq!(dependency["default-features"].as_bool(), Some(false));
        let features: Vec<_> = dependency["features"].as_array().expect("a list").iter().collect();
        assert_eq!(features.len(), 2);
        assert!(manifest.contains_key("workspace"), "the crate must not join a workspace above it");
    }

    #[test]
    fn units_include_every_source_once_and_in_order() {
        let scratch = tempfile::tempdir().expect("a temporary folder");
        fs::create_dir(scratch.path().join("rocksdb")).expect("a folder");
        let names: Vec<_> = (0..50).map(|number| format!("db/file_{number}.cc")).collect();
        let list = format!("{}\n{GENERATED_SOURCE}\n", names.join("\n"));
        fs::write(scratch.path().join(SOURCE_LIST), list).expect("the list");
        assert_eq!(combine_sources(scratch.path()).expect("combined"), 3);
        let units = fs::read_to_string(scratch.path().join(SOURCE_LIST)).expect("the new list");
        let read = |unit: &str| fs::read_to_string(scratch.path().join("rocksdb").join(unit)).expect("a unit");
        let included: String = units.lines().map(read).collect();
        let expected: String = names.iter().map(|name| format!("#include \"{name}\"\n")).collect();
        assert_eq!(included, expected);
    }

    #[test]
    fn the_archive_is_found_and_put_in_place_whole() {
        let scratch = tempfile::tempdir().expect("a temporary folder");
        let target = scratch.path().join("target");
        assert_eq!(find_output(&target, ARCHIVE), None);
        let out = target.join("release/build/librocksdb-sys/0f/out");
        fs::create_dir_all(&out).expect("a folder");
        fs::write(out.join("a.o"), "object").expect("a file");
        fs::write(out.join("b.o"), "").expect("a file that the compiler is not done with");
        fs::write(out.join(ARCHIVE), "archive").expect("a file");
        assert_eq!(count_objects(&target), 1);
        let folder = scratch.path().join("rocksdb-x");
        install(&find_output(&target, ARCHIVE).expect("the archive"), &folder).expect("installed");
        assert_eq!(fs::read_to_string(folder.join(ARCHIVE)).expect("the archive"), "archive");
        assert!(!scratch.path().join("rocksdb-x.new").exists());
    }

    #[test]
    fn a_given_folder_is_taken_as_it_is() {
        let nowhere = PathBuf::from("/nowhere");
        let mut context = Context {
            root: nowhere.clone(),
            cache: nowhere.clone(),
            target: nowhere.clone(),
            ci: false,
            rocksdb: Some(nowhere.clone()),
            compilers: None,
        };
        prepare(&mut context, Archive::Quick).expect("nothing to do");
        assert_eq!(context.rocksdb, Some(nowhere));
    }
}
