//! `cargo xtask released` checks that programs which were written against the last release's crates still compile.
//!
//! The release's own tests and tools stand for such programs. rustc checks each against the libraries of this tree's
//! build, without cargo and without generating code. The only errors allowed are those that [`GROWN`] explains.

mod growth;
mod libraries;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use gpun_testkit::shell;
use serde_json::Value;

use self::growth::Growth;
use self::libraries::Libraries;
use super::soak::unpack_release;
use super::{build, setup};
use crate::context::Context;
use crate::metadata::{array_field, string_field};
use crate::rocksdb::Archive;

/// The commit of release 0.5.
pub const LAST_RELEASE: &str = "979107db";

/// The public types that have gained fields or variants since [`LAST_RELEASE`].
///
/// Only a record of the log or the wire may grow. The changelog's first section must name each, in backticks.
const GROWN: &[Growth] = &[
    Growth::Fields("gpun_core::spec::JobSpec"),
    Growth::Fields("gpun_core::node::Inventory"),
    Growth::Fields("gpun_core::settings::Settings"),
    Growth::Fields("gpun_core::share::Bill"),
    Growth::Fields("gpun_core::preempt::Preemption"),
    Growth::Fields("gpun_core::lending::LendingTerms"),
    Growth::Fields("gpun_core::lending::SealedAccess"),
    Growth::Fields("gpun_core::command::PartEndReport"),
    Growth::Fields("gpun_core::command::Placement"),
    Growth::Fields("gpun_core::mirror::Meta"),
    Growth::Fields("gpun_core::moves::Move"),
    Growth::Fields("gpun_core::prefetch::ImageFetch"),
    Growth::Fields("gpun_core::training::PartTraining"),
    Growth::Fields("gpun_node::phase::ExitRecord"),
    Growth::Fields("gpun_sim::campus::Machine"),
    Growth::Fields("gpun_proto::pb::DepotAdmission"),
    Growth::Fields("gpun_proto::pb::DepotAnswer"),
    Growth::Fields("gpun_proto::pb::DepotCopyState"),
    Growth::Fields("gpun_proto::pb::DepotJobStatus"),
    Growth::Fields("gpun_proto::pb::FileEntry"),
    Growth::Fields("gpun_proto::pb::HoldReply"),
    Growth::Fields("gpun_proto::pb::Launch"),
    Growth::Fields("gpun_proto::pb::OwnerAnswer"),
    Growth::Variants("gpun_core::Command"),
    Growth::Variants("gpun_core::authz::Caller"),
    Growth::Variants("gpun_core::command::JobEvent"),
    Growth::Variants("gpun_core::depot::DepotEvent"),
    Growth::Variants("gpun_core::mirror::Table"),
    Growth::Variants("gpun_node::shimlink::Event"),
    Growth::Variants("gpun_proto::pb::as_user::Task"),
    Growth::Variants("gpun_proto::pb::depot_ask::Ask"),
    Growth::Variants("gpun_proto::pb::node_ask::Ask"),
    Growth::Variants("gpun_proto::pb::owner_ask::Ask"),
    Growth::Variants("gpun_proto::caller::Opening"),
];

/// The packages whose libraries and programs are checked. Of the others, only tests, benches and examples are.
const TOOLS: [&str; 4] = ["gpun-sim", "gpun-study", "gpun-bench", "gpun-fuzz"];

/// The end-to-end tests use the commands and internal crates, and would double the time.
const SKIPPED: &str = "gpun-e2e";

/// An internal crate that the tools use. It may change freely, so they get the release's own.
const TESTKIT: &str = "gpun_testkit";

#[derive(Args)]
pub struct Options {
    /// The release whose tests and tools are compiled
    #[arg(default_value = LAST_RELEASE)]
    commit: String,
}

pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    setup::prepare(context, Archive::Quick)?;
    build::everything(context, "dev")?;
    check(context, &options.commit)
}

/// Checks the release `commit` against the debug build, which must be up to date.
pub fn check(context: &Context, commit: &str) -> Result<()> {
    let source = unpack_release(context, commit)?.source;
    let output = tempfile::tempdir()?;
    let mut compiler = Compiler { context, libraries: Libraries::of_build(context)?, output: output.path() };
    let mut problems = growth::missing_from_changelog(GROWN, &fs::read_to_string(context.root.join("CHANGELOG.md"))?);

    let defaults = output.path().join("defaults.rs");
    fs::write(&defaults, growth::program_that_needs_defaults(GROWN))?;
    let mut rustc = compiler.command();
    let errors =
        errors_of(rustc.args(["--edition=2024", "--crate-type=lib", "--out-dir"]).arg(output.path()).arg(defaults))?;
    problems.extend(errors.iter().map(|error| string_field(error, "rendered").to_owned()));

    let mut targets = list_targets(context, &source)?;
    if let Some(testkit) = targets.iter().find(|target| target.name == TESTKIT) {
        compiler.use_instead(testkit)?;
    }
    targets.retain(Target::is_checked);
    ensure!(!targets.is_empty(), "{commit} has no tests or tools");
    for error in compiler.check_all(&targets)? {
        if !growth::explains(GROWN, &error) {
            problems.push(string_field(&error, "rendered").to_owned());
        }
    }
    // A module that several programs share reports its errors in each.
    problems.sort();
    problems.dedup();
    ensure!(
        problems.is_empty(),
        "{}\nprograms that were written against {commit} no longer compile. Keep the old item, and put new data into \
         a new type. If a record of the log or the wire must grow, give it `Default`, and name it in CHANGELOG.md and \
         in GROWN in {}",
        problems.join("\n"),
        file!()
    );
    println!("{} tests and tools of {commit} compile against this tree's crates", targets.len());
    Ok(())
}

/// A library, program, test, bench or example of the release.
struct Target {
    package: String,
    package_dir: PathBuf,
    /// The names of the package's programs, whose paths cargo gives to its tests.
    programs: Vec<String>,
    name: String,
    kind: String,
    edition: String,
    root_file: PathBuf,
    needs_features: bool,
}

impl Target {
    fn is_checked(&self) -> bool {
        let is_user = match self.kind.as_str() {
            "test" | "bench" | "example" => self.package != SKIPPED,
            "lib" | "bin" => TOOLS.contains(&self.package.as_str()),
            _ => false,
        };
        is_user && !self.needs_features
    }
}

fn list_targets(context: &Context, source: &Path) -> Result<Vec<Target>> {
    let mut cargo = context.cargo();
    cargo.args(["metadata", "--format-version=1", "--no-deps", "--manifest-path"]).arg(source.join("Cargo.toml"));
    let metadata: Value = serde_json::from_str(&shell::read(&mut cargo)?)?;
    let kind_of = |target: &Value| target["kind"][0].as_str().unwrap_or_default().to_owned();
    let mut targets = Vec::new();
    for package in array_field(&metadata, "packages") {
        let programs = array_field(package, "targets").filter(|target| kind_of(target) == "bin");
        let programs: Vec<String> = programs.map(|target| string_field(target, "name").to_owned()).collect();
        for target in array_field(package, "targets") {
            targets.push(Target {
                package: string_field(package, "name").to_owned(),
                package_dir: Path::new(string_field(package, "manifest_path")).with_file_name(""),
                programs: programs.clone(),
                name: string_field(target, "name").replace('-', "_"),
                kind: kind_of(target),
                edition: string_field(target, "edition").to_owned(),
                root_file: string_field(target, "src_path").into(),
                needs_features: array_field(target, "required-features").next().is_some(),
            });
        }
    }
    Ok(targets)
}

/// Calls rustc as cargo would for `cargo check`.
struct Compiler<'a> {
    context: &'a Context,
    libraries: Libraries,
    output: &'a Path,
}

impl Compiler<'_> {
    fn command(&self) -> Command {
        let mut rustc = shell::command(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
        rustc.current_dir(&self.context.root).args(["--emit=metadata", "--error-format=json", "--cap-lints=allow"]);
        rustc.args(self.libraries.arguments());
        rustc
    }

    fn output_of(&self, target: &Target) -> PathBuf {
        self.output.join(format!("lib{}-{}-{}.rmeta", target.name, target.package, target.kind))
    }

    /// Returns the errors of a target, as rustc's JSON.
    fn check(&self, target: &Target) -> Result<Vec<Value>> {
        let mut rustc = self.command();
        rustc.args(["--crate-name", &target.name, "--edition", &target.edition]).arg(&target.root_file);
        // Without its own metadata, a tool's library would collide with this tree's of the same name.
        rustc.arg("-Cmetadata=released").arg("-o").arg(self.output_of(target));
        rustc.arg(if target.kind == "lib" { "--crate-type=lib" } else { "--test" });
        rustc.env("CARGO_MANIFEST_DIR", &target.package_dir).env("CARGO_TARGET_TMPDIR", self.output);
        rustc.env("CARGO_PKG_NAME", &target.package).env("CARGO_PKG_VERSION", env!("CARGO_PKG_VERSION"));
        for program in &target.programs {
            rustc.env(format!("CARGO_BIN_EXE_{program}"), program);
        }
        errors_of(&mut rustc)
    }

    /// Lets later targets use a library of the release instead of this tree's.
    fn use_instead(&mut self, library: &Target) -> Result<()> {
        let errors = self.check(library)?;
        let rendered: String = errors.iter().map(|error| string_field(error, "rendered")).collect();
        ensure!(errors.is_empty(), "the release's {} does not compile:\n{rendered}", library.name);
        self.libraries.replace(&library.name, self.output_of(library));
        Ok(())
    }

    /// Checks the targets on all processors, and returns their errors.
    fn check_all(&self, targets: &[Target]) -> Result<Vec<Value>> {
        let next = AtomicUsize::new(0);
        let work = || -> Result<Vec<Value>> {
            let mut errors = Vec::new();
            while let Some(target) = targets.get(next.fetch_add(1, Ordering::Relaxed)) {
                errors.extend(self.check(target)?);
            }
            Ok(errors)
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..thread::available_parallelism()?.get()).map(|_| scope.spawn(work)).collect();
            let mut errors = Vec::new();
            for worker in workers {
                errors.extend(worker.join().map_err(|_| anyhow!("a thread that calls rustc panicked"))??);
            }
            Ok(errors)
        })
    }
}

/// Runs rustc and returns its errors, without the closing count. Fails if rustc ends without naming one.
fn errors_of(rustc: &mut Command) -> Result<Vec<Value>> {
    let ran = rustc.output().context("cannot start rustc")?;
    let printed = String::from_utf8_lossy(&ran.stderr);
    let mut errors: Vec<Value> = printed.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    errors.retain(|error| error["level"] == "error" && !string_field(error, "message").starts_with("aborting due to"));
    // Any other status is a crash, after which errors may be missing.
    let expected = i32::from(!errors.is_empty());
    ensure!(ran.status.code() == Some(expected), "rustc failed: {}: {printed}", ran.status);
    Ok(errors)
}
